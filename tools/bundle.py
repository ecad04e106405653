"""`make bundle`: pack colla, its dependencies and this Python into one self-installing file.

Only packages from the lock file are fetched. `installer.sh` unpacks the bundle as a virtual environment that
contains its own Python (`python/`). Libraries are found through relative RPATHs, so no environment variable
has to reach a sandbox. The build is reproducible. See docs/decisions/0041-self-installing-invites.md.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import importlib.metadata
import io
import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import tomllib
from pathlib import Path

import bootstrap
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import colla
from colla.client.bundle import CHECKOUT_BUNDLE
from colla.environments.sandbox import interpreter

ROOT = Path(__file__).resolve().parent.parent
PYTHON = f"python{sysconfig.get_python_version()}"
# Tests, GUI modules, build tools, and modules that link to libraries under the GPL or a similar license.
EXCLUDED = shutil.ignore_patterns(
    *(
        "__pycache__",
        "site-packages",
        "dist-packages",
        "sitecustomize.py",
        "config-3*",
        "ensurepip",
        "lib2to3",
    ),
    *("test", "tests", "_test*", "xx*", "_xx*", "idlelib", "tkinter", "_tkinter*", "turtle*", "pydoc_data"),
    *("readline.*", "_gdbm.*", "_dbm.*", "nis.*", "_crypt.*", "curses", "_curses*"),
)
UNUSED_SUFFIXES = (".pyc", ".pyi", ".pyx", ".pxd", ".c", ".h")
SYSTEM_LIBRARIES = re.compile(r"ld-linux|lib(c|m|dl|rt|util|pthread|resolv|gcc_s)\.so")
PACKED_AT_S = 1_700_000_000
LAUNCHER = """#!/bin/sh
unset PYTHONHOME PYTHONPATH
exec "$(dirname "$(readlink -f "$0")")/python" -P -m colla "$@"
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("file", type=Path, nargs="?", default=CHECKOUT_BUNDLE)
    target: Path = parser.parse_args().file
    if platform.libc_ver()[0] != "glibc":
        sys.exit(
            "make: bundles can be built only on Linux with glibc. Members can still install colla as you did."
        )
    print("make: packing colla with its own Python", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="colla-bundle-") as name:
        directory = Path(name)
        copy_python(directory / "python")
        copy_packages(directory)
        glibc = glibc_needed(directory)
        content = pack(directory, glibc)
    target.parent.mkdir(parents=True, exist_ok=True)
    # Replace the file atomically, because a node may be serving it.
    target.with_suffix(".new").write_bytes(content)
    target.with_suffix(".new").replace(target)
    print(
        f"{target}: {len(content) / 1e6:.0f} MB, for Linux {platform.machine()} with glibc {glibc} or newer"
    )


def copy_python(prefix: Path) -> None:
    """Copy the interpreter, its standard library and their shared libraries, and make them relocatable."""
    libraries = prefix / sys.platlibdir
    standard = Path(sysconfig.get_path("stdlib"))
    shutil.copytree(standard, libraries / PYTHON, ignore=EXCLUDED)
    # Run ldd on the originals, because the copies may not find libraries that lie beside the originals.
    modules = [standard / each.relative_to(libraries / PYTHON) for each in find_binaries(prefix)]
    for name, path in sorted(set(re.findall(r"(\S+) => (/.+) \(0x", run("ldd", interpreter(), *modules)))):
        if not SYSTEM_LIBRARIES.search(name):
            shutil.copy(path, libraries / Path(name).name)
            copy_license(Path(path), prefix / "licences")
    (prefix / "bin").mkdir()
    shutil.copy(interpreter(), prefix / "bin" / PYTHON)
    for name in ("python", "python3"):
        (prefix / "bin" / name).symlink_to(PYTHON)
    for binary in find_binaries(prefix):
        strip(binary)
        relative_path = os.path.relpath(libraries, binary.parent)
        run(Path(sys.executable).with_name("patchelf"), "--set-rpath", f"$ORIGIN/{relative_path}", binary)


def copy_license(library: Path, directory: Path) -> None:
    """Copy the license of a system library, if dpkg knows its package."""
    if shutil.which("dpkg-query"):
        asked = ["dpkg-query", "--search", f"*/{library.resolve().name}"]
        package = subprocess.run(asked, capture_output=True, text=True).stdout.partition(":")[0]
        if (license := Path("/usr/share/doc", package, "copyright")).is_file():
            directory.mkdir(exist_ok=True)
            shutil.copy(license, directory / package)


def copy_packages(directory: Path) -> None:
    """Install colla and all its extras in the layout of a virtual environment."""
    packages = directory / "lib" / PYTHON / "site-packages"
    # Do not copy from .venv, where test-only packages overwrite others.
    names = find_dependencies()
    entries = re.finditer(
        r"^(\S+)==.*\n(?:    --hash=.*\n)+", bootstrap.LOCK.read_text("utf-8"), re.MULTILINE
    )
    install = [
        bootstrap.UV,
        "pip",
        "install",
        "--quiet",
        "--no-deps",
        *bootstrap.FROM_LOCK,
        "--link-mode=copy",
    ]
    subprocess.run(
        [*install, "--python", sys.executable, "--target", packages, "-r", "-"],
        input="".join(entry[0] for entry in entries if entry[1] in names).encode(),
        env=bootstrap.uv_environment([sys.executable, "-m", "pip"], without=()),
        check=True,
    )
    shutil.copytree(ROOT / "src" / "colla", packages / "colla", ignore=shutil.ignore_patterns("__pycache__"))
    programs = directory / "bin"
    programs.mkdir()
    (packages / "bin" / "uv").rename(programs / "uv")
    # Scripts contain the path of this checkout, and RECORD files contain the hashes of those scripts.
    shutil.rmtree(packages / "bin")
    for file in list(packages.rglob("*")):
        if file.name == "RECORD" or file.suffix in UNUSED_SUFFIXES:
            file.unlink()
    for binary in find_binaries(packages):
        strip(binary)
    shutil.copy(ROOT / "LICENSE", directory)
    (programs / "python").symlink_to(f"../python/bin/{PYTHON}")
    (programs / "colla").write_text(LAUNCHER, "utf-8")
    (programs / "colla").chmod(0o755)


def find_dependencies() -> set[str]:
    """Return the names of the transitive dependencies of colla and its extras."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    lists = (project["dependencies"], *project["optional-dependencies"].values())
    wanted = [Requirement(text) for texts in lists for text in texts]
    for requirement in wanted:
        for more in map(Requirement, importlib.metadata.requires(requirement.name) or ()):
            extras = ("", *requirement.extras)
            applies = more.marker is None or any(more.marker.evaluate({"extra": each}) for each in extras)
            if applies and more not in wanted:
                wanted.append(more)
    return {canonicalize_name(requirement.name) for requirement in wanted}


def find_binaries(directory: Path) -> list[Path]:
    """Return the ELF files below the directory."""
    found = []
    for path in sorted(directory.rglob("*")):
        if path.is_file() and not path.is_symlink():
            with path.open("rb") as file:
                if file.read(4) == b"\x7fELF":
                    found.append(path)
    return found


def strip(binary: Path) -> None:
    """Strip a binary if `strip` is installed. Without it, the bundle is only larger."""
    binary.chmod(0o755)
    if shutil.which("strip"):
        run("strip", "--strip-unneeded", binary)


def glibc_needed(directory: Path) -> str:
    """Return the newest glibc version that any binary requires."""
    asked = (re.findall(rb"\0GLIBC_2\.(\d+)", binary.read_bytes()) for binary in find_binaries(directory))
    return f"2.{max(int(minor) for minors in asked for minor in minors)}"


def pack(directory: Path, glibc: str) -> bytes:
    """Return the installer script followed by the compressed archive of the directory."""

    def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid, entry.gid, entry.uname, entry.gname, entry.mtime = 0, 0, "", "", PACKED_AT_S
        entry.mode = 0o755 if entry.mode & 0o100 else 0o644
        return entry

    unpacked = io.BytesIO()
    with tarfile.open(fileobj=unpacked, mode="w") as tar:
        tar.add(directory, ".", filter=normalize)
    archive = gzip.compress(unpacked.getbuffer(), 6, mtime=0)
    sha256 = hashlib.sha256(archive).hexdigest()
    script = (ROOT / "tools" / "installer.sh").read_text("ascii")
    for word, value in {
        "SYSTEM": f"Linux {platform.machine()}",
        "GLIBC": glibc,
        "NAME": f"{colla.__version__}-{sha256[:8]}",
        "SHA256": sha256,
        "ARCHIVE_BYTES": len(archive),
        "REQUIRED_MB": (unpacked.tell() + len(archive)) // 10**6,
    }.items():
        script = script.replace(f"@{word}@", str(value))
    # The size includes this number, so it is padded to the width of its placeholder.
    word = "@BUNDLE_BYTES@"
    return script.replace(word, str(len(script) + len(archive)).ljust(len(word))).encode() + archive


def run(*words: str | Path) -> str:
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout


if __name__ == "__main__":
    main()
