"""Create `.venv` from `requirements.lock` on a machine that has only Python and make.

This script runs on the system Python (3.14 or newer) and uses only the standard library. Every package,
including `uv`, is pinned by hash in the lock file. The project is installed last, in editable mode, and is
built offline by the locked hatchling. `make install` gets a small environment of its own instead.

`uv` does not read pip's configuration, so pip's index, certificate and proxy settings are passed to it as
environment variables. If uv still fails, pip installs the same lock file. Decision 0002 says why the lock is
not a `uv.lock`.
"""

from __future__ import annotations

import argparse
import ast
import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
VENV = ROOT / ".venv"
BUILDER_VENV = ROOT / "dist" / "install" / "venv"
BUILDER_PACKAGES = ("blake3", "msgspec", "patchelf", "pip", "psutil", "uv")
"""What `bundle.py` imports or runs."""
LOCK = ROOT / "requirements.lock"
LOCK_ENTRY = re.compile(r"^((\S+)==.*\n(?:    --hash=.*\n)+)((?:    #.*\n)*)", re.MULTILINE)
STAMP_NAME = ".installed"
PYTHONS = ("3.14", "3.15")
"""The versions of CPython for which every locked package has a wheel. Others are tried too."""
IS_FREE_THREADED = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
PRINT_VERSION = """import sys
print(sys.implementation.name, "%d.%d" % sys.version_info[:2] + getattr(sys, "abiflags", ""))"""
# uv has no exit status for this. The lock file pins uv, and thereby its wording.
NO_WHEEL = re.compile(r"\b([\w.-]{1,99})(?:\{[^{}]{1,999}\})?==(\S{1,99}) has no (?:usable )?wheels")
PIP_MIN_FOR_OTHER_PYTHON = (22, 3)  # The first version with `pip --python`.
# Nothing is built from source, because a build would fetch its dependencies without hashes.
FROM_LOCK = ("--require-hashes", "--only-binary", ":all:")

# The pip option, the matching uv variable, and uv's separator for multiple values.
PIP_TO_UV = (
    ("index-url", "UV_DEFAULT_INDEX", " "),
    ("extra-index-url", "UV_INDEX", " "),
    ("find-links", "UV_FIND_LINKS", ","),
    ("trusted-host", "UV_INSECURE_HOST", " "),
    ("no-index", "UV_NO_INDEX", " "),
    ("cert", "SSL_CERT_FILE", " "),
    ("client-cert", "SSL_CLIENT_CERT", " "),
    ("proxy", "ALL_PROXY", " "),
    ("timeout", "UV_HTTP_TIMEOUT", " "),
)
# The lock file is resolved from one complete index. A directory or partial mirror has only some files of a
# release, and a lock file made from it would reject the others.
ONLY_FOR_INSTALLING = ("extra-index-url", "find-links", "no-index")


class UnsuitablePythonError(Exception):
    """The locked packages cannot be installed with this Python. The message is a clause that says why."""


def main() -> None:
    """Create or update an environment, or resolve `requirements.lock` again."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("what", choices=["install", "install-builder", "lock"])
    parser.add_argument("--replace", action="store_true", help="replace an environment of another Python")
    parser.add_argument("--upgrade", action="store_true", help="with lock: use the newest allowed versions")
    chosen = parser.parse_args()
    os.chdir(ROOT)
    venv = BUILDER_VENV if chosen.what == "install-builder" else VENV
    try:
        if chosen.what == "lock":
            lock(upgrade=chosen.upgrade)
        else:
            make_venv(venv, replace=chosen.replace)
            install(venv)
    except UnsuitablePythonError as error:
        sys.exit(advise_other_python(error, venv))
    except subprocess.CalledProcessError as error:
        sys.exit(f"make: failed with exit status {error.returncode}: {' '.join(error.cmd)}")


def install(venv: Path) -> None:
    """Sync an environment with the lock file, unless its stamp file shows that nothing has changed."""
    python = locate_program(venv, "python")
    uv = locate_program(venv, "uv")
    version = read_python_version(python)
    inputs = b"".join(file.read_bytes() for file in (LOCK, ROOT / "pyproject.toml", Path(__file__)))
    state = f"{version} {hashlib.sha256(inputs).hexdigest()}\n"
    stamp = venv / STAMP_NAME
    if stamp.exists():
        if stamp.read_text("ascii") == state:
            return
        stamp.write_text("outdated\n", "ascii")
    pip = find_pip(python)
    install_uv(pip, uv)
    environment = uv_environment(pip, without=())
    requirements = LOCK.read_text("utf-8") if venv == VENV else select_entries(*BUILDER_PACKAGES)
    log(f"installing the locked packages into {venv.relative_to(ROOT)}")
    target = f"{version.replace('cpython', 'Python')} on {sysconfig.get_platform()}"
    if not install_wheels([uv, "pip", "sync", "--python", python, "-"], requirements, environment, target):
        log("uv failed (see above); retrying with pip")
        install_with_pip(pip, requirements)
    if venv == VENV:
        own = ["--no-deps", "--no-build-isolation", "--offline", "--python", python, "--editable", str(ROOT)]
        run([uv, "pip", "install", "--quiet", *own], environment)
        # A node that has to compile its modules keeps 5 MB more for as long as it runs.
        run([python, "-P", "-c", "import colla.node.__main__, colla.environments.__main__"])
    stamp.write_text(state, "ascii")


def install_wheels(command: list[str], requirements: str, environment: dict[str, str], target: str) -> bool:
    """Run a `uv pip` command with entries of the lock file as its input, and return whether it succeeded.

    Raises:
        UnsuitablePythonError: A package has no wheel for the Python that `target` describes.
    """
    done = subprocess.run(
        [*command, "--quiet", "--color=never", *FROM_LOCK],
        input=requirements,
        env={**environment, "UV_NO_WRAP": "1"},
        stderr=subprocess.PIPE,
        encoding="utf-8",
    )
    if done.returncode and (missing := NO_WHEEL.search(done.stderr)):
        raise UnsuitablePythonError(f"{missing[1]} {missing[2]} has no wheel for {target}")
    sys.stderr.write(done.stderr)
    return done.returncode == 0


def advise_other_python(error: UnsuitablePythonError, venv: Path) -> str:
    """Return one sentence that ends with the command that repeats make with a Python other than `venv`'s."""
    sentence = f"make: {error}, so use another Python that README.md supports:"
    make = " ".join(["make", *os.environ.get("MAKE_GOALS", "").split()])
    unsuitable = read_python_version(locate_program(venv, "python"))
    versions = [version for version in reversed(PYTHONS) if f"cpython {version}" != unsuitable]
    for version in versions:
        python = shutil.which(f"python{version}")
        is_supported = python and read_python_version(python) == f"cpython {version}"
        if is_supported and succeeds([python, "-m", "ensurepip", "--version"]):
            return f"{sentence} {make} PYTHON={shlex.quote(python)}"
    if shutil.which("micromamba"):
        fetch = f"micromamba create -y -p ./dist/python -c conda-forge python={versions[0]}"
        return f"{sentence} {fetch} && {make} PYTHON=dist/python/bin/python3"
    uv = shlex.quote(os.path.relpath(locate_program(venv, "uv")))
    find = f"{uv} python find --system --managed-python {versions[0]}"
    return f'{sentence} {uv} python install {versions[0]} && {make} PYTHON="$({find})"'


def lock(*, upgrade: bool) -> None:
    """Resolve `requirements.lock` for all supported platforms and Python versions.

    Locked versions are kept unless `upgrade` is set. This needs uv in `.venv`.
    """
    command = [locate_program(VENV, "uv"), "pip", "compile", "--quiet", "pyproject.toml", "--all-extras"]
    command += ["--group", "dev", "--group", "build"]
    command += ["--universal", "--python-version", PYTHONS[0], "--generate-hashes"]
    command += ["--no-emit-index-url", "--no-emit-find-links", "--custom-compile-command", "make lock"]
    command += ["--output-file", LOCK.name, *(["--upgrade"] if upgrade else [])]
    run(command, uv_environment([locate_program(VENV, "python"), "-m", "pip"], without=ONLY_FOR_INSTALLING))


def make_venv(venv: Path, *, replace: bool) -> None:
    """Create an environment with this Python, unless there is one.

    A working environment of another Python is kept, unless `replace` is set, it was never complete, or its
    Python is too old for colla.
    """
    python = locate_program(venv, "python")
    has_this_python = Path(python).resolve() == Path(sys.executable).resolve()
    may_differ = not replace and (venv / STAMP_NAME).exists() and not is_too_old(python)
    if (has_this_python or may_differ) and read_python_version(python):
        return
    log(f"creating {venv.relative_to(ROOT)} with Python {sysconfig.get_python_version()} ({sys.executable})")
    run([sys.executable, "-m", "venv", "--clear", "--without-pip", str(venv)])


def is_too_old(python: str) -> bool:
    """Return whether `python` is older than every version in `PYTHONS`. It is False if that does not run."""
    found = re.search(r" 3\.(\d+)", read_python_version(python))
    oldest_minor = int(PYTHONS[0].removeprefix("3."))
    return found is not None and int(found[1]) < oldest_minor


def locate_program(venv: Path, name: str) -> str:
    return str(venv / ("Scripts" if os.name == "nt" else "bin") / name)


def read_python_version(python: str) -> str:
    """Return a text such as "cpython 3.14" or "cpython 3.14t", which is empty if `python` does not run."""
    if not shutil.which(python):
        return ""
    return subprocess.run([python, "-c", PRINT_VERSION], capture_output=True, text=True).stdout.strip()


def find_pip(python: str) -> list[str]:
    """Return the pip command for an environment's Python, after installing pip if necessary.

    Some distributions omit `ensurepip`. The system's pip is used there.
    """
    own_pip = [python, "-m", "pip"]
    if succeeds([*own_pip, "--version"]) or succeeds([python, "-m", "ensurepip", "--default-pip"]):
        return own_pip
    version = subprocess.run(
        [sys.executable, "-m", "pip", "--version"], capture_output=True, text=True
    ).stdout
    found = re.match(r"pip (\d+)\.(\d+)", version)
    if found and (int(found[1]), int(found[2])) >= PIP_MIN_FOR_OTHER_PYTHON:
        return [sys.executable, "-m", "pip", "--python", python]
    sys.exit(
        f"make: {sys.executable} has neither ensurepip nor a pip of at least 22.3, so packages cannot be"
        " installed.\nInstall what your distribution splits off (Debian, Ubuntu: `apt install python3-venv`)"
        " and run make again, or name another Python: `make PYTHON=/path/to/python3`."
    )


def select_entries(*names: str) -> str:
    """Return the lock file's entries for these packages, with their markers and hashes."""
    return "".join(text for text, name, _ in LOCK_ENTRY.findall(LOCK.read_text("utf-8")) if name in names)


def install_uv(pip: list[str], uv: str) -> None:
    """Install the locked version of uv with pip and verify its hashes, unless it is already installed."""
    entry = select_entries("uv")
    if not entry:
        sys.exit(
            "make: requirements.lock has no entry for uv, which installs the rest; restore the file from git"
        )
    version = entry.split()[0].removeprefix("uv==")
    have = (
        subprocess.run([uv, "--version"], capture_output=True, text=True).stdout if Path(uv).exists() else ""
    )
    if have.split()[1:2] != [version]:
        log(f"installing uv {version}")
        install_with_pip(pip, entry)


def install_with_pip(pip: list[str], requirements: str) -> None:
    """Install entries of the lock file. Raise `CalledProcessError` if pip fails."""
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "requirements.txt")
        file.write_text(requirements, "utf-8")
        run([*pip, "install", "--quiet", "--no-deps", *FROM_LOCK, "-r", str(file)])


def uv_environment(pip: list[str], without: tuple[str, ...]) -> dict[str, str]:
    """Return the environment variables for uv, with pip's configuration and a writable cache.

    Variables that the user has set are kept. The pip options in `without` are not passed on.
    """
    environment = dict(os.environ)
    configured = pip_configuration(pip)
    for option, variable, separator in PIP_TO_UV:
        if option not in without and configured.get(option):
            environment.setdefault(variable, separator.join(configured[option].split()))
    # pip treats all indexes equally. The hashes prevent dependency confusion.
    environment.setdefault("UV_INDEX_STRATEGY", "unsafe-best-match")
    if not ({"UV_CACHE_DIR", "XDG_CACHE_HOME"} & environment.keys() or is_home_writable()):
        environment["UV_CACHE_DIR"] = str(ROOT / "dist" / "uv-cache")
    return environment


def pip_configuration(pip: list[str]) -> dict[str, str]:
    """Return pip's settings. The environment overrides `[install]`, which overrides `[global]`."""
    listing = subprocess.run([*pip, "config", "list"], capture_output=True, text=True).stdout
    found: dict[str, str] = {}
    for section in ("global", "install", ":env:"):
        for option, value in re.findall(rf"^{re.escape(section)}\.([a-z-]+)=(.+)$", listing, re.MULTILINE):
            found[option] = str(ast.literal_eval(value))
    return found


def is_home_writable() -> bool:
    """Return whether uv can create its cache in the user's home directory.

    This attempts a write, because even root cannot write to a read-only disk.
    """
    home = os.environ.get("HOME", "") if os.name != "nt" else str(Path.home())
    if not (home and Path(home).is_dir()):
        return False
    try:
        cache = Path(home, ".cache")
        cache.mkdir(exist_ok=True)
        with tempfile.TemporaryFile(dir=cache):
            return True
    except OSError:
        return False


def succeeds(command: list[str]) -> bool:
    """Return whether `command` succeeds, discarding its output."""
    return subprocess.run(command, capture_output=True).returncode == 0


def run(command: list[str], environment: dict[str, str] | None = None) -> None:
    """Run `command` and show its output. Raise `CalledProcessError` if it fails."""
    subprocess.run(command, check=True, env={**(environment or os.environ), "PIP_USER": "0"})


def log(what: str) -> None:
    print(f"make: {what}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
