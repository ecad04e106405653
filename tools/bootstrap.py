"""Create `.venv` from `requirements.lock` on a machine that has only Python and make.

This script runs on the system Python (3.11 or newer) and uses only the standard library. Every package,
including `uv`, is pinned by hash in the lock file. The project is installed last, in editable mode, and is
built offline by the locked hatchling.

`uv` does not read pip's configuration, so pip's index, certificate and proxy settings are passed to it as
environment variables. If uv still fails, pip installs the same lock file. Decision 0002 says why the lock is
not a `uv.lock`.
"""

from __future__ import annotations

import argparse
import ast
import os
import re
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
VENV = ROOT / ".venv"
LOCK = ROOT / "requirements.lock"
STAMP = VENV / ".installed"
PYTHON_MIN = (3, 11)
PIP_MIN_FOR_OTHER_PYTHON = (22, 3)  # The first version with `pip --python`.
# Nothing is built from source, because a build would fetch its dependencies without hashes.
FROM_LOCK = ("--require-hashes", "--only-binary", ":all:")
SCRIPTS = VENV / ("Scripts" if os.name == "nt" else "bin")
PYTHON = str(SCRIPTS / "python")
UV = str(SCRIPTS / "uv")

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


def main() -> None:
    """Run `install`, which creates or updates `.venv`, or `lock`, which resolves `requirements.lock`
    again.
    """
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("what", choices=["install", "lock"])
    parser.add_argument("--upgrade", action="store_true", help="with lock: use the newest allowed versions")
    chosen = parser.parse_args()
    os.chdir(ROOT)
    try:
        if chosen.what == "install":
            install()
        else:
            lock(upgrade=chosen.upgrade)
    except subprocess.CalledProcessError as error:
        sys.exit(f"make: failed with exit status {error.returncode}: {' '.join(error.cmd)}")


def install() -> None:
    """Sync `.venv` with the lock file, and write the stamp file last."""
    STAMP.unlink(missing_ok=True)
    pip = make_venv()
    install_uv(pip)
    environment = uv_environment(pip, without=())
    sync = ["--quiet", *FROM_LOCK, "--python", PYTHON, str(LOCK)]
    log("installing the packages in requirements.lock")
    if subprocess.run([UV, "pip", "sync", *sync], env=environment).returncode != 0:
        log("uv failed (see above); retrying with pip")
        run([*pip, "install", "--quiet", "--no-deps", *FROM_LOCK, "-r", str(LOCK)])
    own = ["--no-deps", "--no-build-isolation", "--offline", "--python", PYTHON, "--editable", str(ROOT)]
    run([UV, "pip", "install", "--quiet", *own], environment)
    # A node that has to compile its modules keeps 5 MB more for as long as it runs.
    run([PYTHON, "-P", "-c", "import colla.node.__main__, colla.environments.__main__"])
    STAMP.touch()


def lock(*, upgrade: bool) -> None:
    """Resolve `requirements.lock` for all supported platforms and Python versions.

    Locked versions are kept unless `upgrade` is set. This needs uv in `.venv`.
    """
    command = [UV, "pip", "compile", "--quiet", "pyproject.toml", "--all-extras"]
    command += ["--group", "dev", "--group", "build"]
    command += ["--universal", "--python-version", ".".join(map(str, PYTHON_MIN)), "--generate-hashes"]
    command += ["--no-emit-index-url", "--no-emit-find-links", "--custom-compile-command", "make lock"]
    command += ["--output-file", LOCK.name, *(["--upgrade"] if upgrade else [])]
    run(command, uv_environment([PYTHON, "-m", "pip"], without=ONLY_FOR_INSTALLING))


def make_venv() -> list[str]:
    """Create `.venv` unless a working one exists, and return the pip command for it.

    Some distributions omit `ensurepip`. The system's pip is used there.
    """
    works = [PYTHON, "-c", f"import sys; sys.exit(sys.version_info < {PYTHON_MIN})"]
    if not (Path(PYTHON).exists() and succeeds(works)):
        log(f"creating .venv with Python {sysconfig.get_python_version()} ({sys.executable})")
        run([sys.executable, "-m", "venv", "--clear", "--without-pip", str(VENV)])
    own_pip = [PYTHON, "-m", "pip"]
    if succeeds([*own_pip, "--version"]) or succeeds([PYTHON, "-m", "ensurepip", "--default-pip"]):
        return own_pip
    version = subprocess.run(
        [sys.executable, "-m", "pip", "--version"], capture_output=True, text=True
    ).stdout
    found = re.match(r"pip (\d+)\.(\d+)", version)
    if found and (int(found[1]), int(found[2])) >= PIP_MIN_FOR_OTHER_PYTHON:
        return [sys.executable, "-m", "pip", "--python", PYTHON]
    sys.exit(
        f"make: {sys.executable} has neither ensurepip nor a pip of at least 22.3, so packages cannot be"
        " installed.\nInstall what your distribution splits off (Debian, Ubuntu: `apt install python3-venv`)"
        " and run make again, or name another Python: `make PYTHON=/path/to/python3`."
    )


def install_uv(pip: list[str]) -> None:
    """Install the locked version of uv with pip and verify its hashes, unless it is already installed."""
    entry = re.search(r"^uv==(\S+).*\n(?:    --hash=.*\n)+", LOCK.read_text("utf-8"), re.MULTILINE)
    if entry is None:
        sys.exit(
            "make: requirements.lock has no entry for uv, which installs the rest; restore the file from git"
        )
    have = (
        subprocess.run([UV, "--version"], capture_output=True, text=True).stdout if Path(UV).exists() else ""
    )
    if have.split()[1:2] == [entry[1]]:
        return
    log(f"installing uv {entry[1]} into .venv")
    only_uv = VENV / "uv.lock"
    only_uv.write_text(entry[0], "utf-8")
    run([*pip, "install", "--quiet", "--no-deps", *FROM_LOCK, "-r", str(only_uv)])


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
        environment["UV_CACHE_DIR"] = str(VENV / "cache")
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
