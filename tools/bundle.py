"""`make bundle`: colla, its packages and the Python that runs this, as one file that installs itself (`installer.sh`).

The packages are those of the lock, and nothing else is fetched. Installed, it is a virtual environment with its
Python inside (`python/`), whose libraries are found by paths relative to the files that need them; so no variable of the
environment has to reach a sandbox. The same inputs give the same bytes. Why: docs/decisions/0041-an-invitation-installs.md.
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
from colla.client.bundle import IN_CHECKOUT
from colla.environments.sandbox import interpreter

ROOT = Path(__file__).resolve().parent.parent
PYTHON = f"python{sysconfig.get_python_version()}"
# Tests, windows, what builds packages, and modules whose libraries are under the GPL or its like.
LEFT_OUT = shutil.ignore_patterns(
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
NOT_RUN = (".pyc", ".pyi", ".pyx", ".pxd", ".c", ".h")
OF_EVERY_LINUX = re.compile(r"ld-linux|lib(c|m|dl|rt|util|pthread|resolv|gcc_s)\.so")
PACKED_AT_S = 1_700_000_000
LAUNCHER = """#!/bin/sh
unset PYTHONHOME PYTHONPATH
exec "$(dirname "$(readlink -f "$0")")/python" -P -m colla "$@"
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("file", type=Path, nargs="?", default=IN_CHECKOUT)
    target: Path = parser.parse_args().file
    if platform.libc_ver()[0] != "glibc":
        sys.exit(
            "make: bundles are made on Linux with glibc only. colla works without: friends install it as you did."
        )
    print("make: packing colla with its own Python", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="colla-bundle-") as name:
        folder = Path(name)
        copy_python(folder / "python")
        copy_packages(folder)
        glibc = glibc_needed(folder)
        content = pack(folder, glibc)
    target.parent.mkdir(parents=True, exist_ok=True)
    # A node may be handing out the one that is there.
    target.with_suffix(".new").write_bytes(content)
    target.with_suffix(".new").replace(target)
    print(
        f"{target}: {len(content) / 1e6:.0f} MB, for Linux {platform.machine()} with glibc {glibc} or newer"
    )


def copy_python(prefix: Path) -> None:
    """The interpreter, its standard library and the libraries that they need, able to run wherever they are put."""
    libraries = prefix / sys.platlibdir
    standard = Path(sysconfig.get_path("stdlib"))
    shutil.copytree(standard, libraries / PYTHON, ignore=LEFT_OUT)
    # Asked of the originals: the copies may not find what lay beside those.
    modules = [standard / each.relative_to(libraries / PYTHON) for each in binaries(prefix)]
    for name, path in sorted(set(re.findall(r"(\S+) => (/.+) \(0x", run("ldd", interpreter(), *modules)))):
        if not OF_EVERY_LINUX.search(name):
            shutil.copy(path, libraries / Path(name).name)
            copy_licence(Path(path), prefix / "licences")
    (prefix / "bin").mkdir()
    shutil.copy(interpreter(), prefix / "bin" / PYTHON)
    for name in ("python", "python3"):
        (prefix / "bin" / name).symlink_to(PYTHON)
    for binary in binaries(prefix):
        strip(binary)
        way = os.path.relpath(libraries, binary.parent)
        run(Path(sys.executable).with_name("patchelf"), "--set-rpath", f"$ORIGIN/{way}", binary)


def copy_licence(library: Path, folder: Path) -> None:
    """That of a library of the system, where the system says which it is."""
    if shutil.which("dpkg-query"):
        asked = ["dpkg-query", "--search", f"*/{library.resolve().name}"]
        package = subprocess.run(asked, capture_output=True, text=True).stdout.partition(":")[0]
        if (licence := Path("/usr/share/doc", package, "copyright")).is_file():
            folder.mkdir(exist_ok=True)
            shutil.copy(licence, folder / package)


def copy_packages(folder: Path) -> None:
    """colla with all its extras, laid out as in a virtual environment."""
    packages = folder / "lib" / PYTHON / "site-packages"
    # Not copied from .venv: there, packages that only tests need write over others.
    names = needed()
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
    programs = folder / "bin"
    programs.mkdir()
    (packages / "bin" / "uv").rename(programs / "uv")
    # Scripts name the path of this checkout, and the lists of files have their hashes.
    shutil.rmtree(packages / "bin")
    for file in list(packages.rglob("*")):
        if file.name == "RECORD" or file.suffix in NOT_RUN:
            file.unlink()
    for binary in binaries(packages):
        strip(binary)
    shutil.copy(ROOT / "LICENSE", folder)
    (programs / "python").symlink_to(f"../python/bin/{PYTHON}")
    (programs / "colla").write_text(LAUNCHER, "utf-8")
    (programs / "colla").chmod(0o755)


def needed() -> set[str]:
    """What colla and its extras depend on, what that depends on, and so on."""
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


def binaries(folder: Path) -> list[Path]:
    """The programs and libraries below it."""
    found = []
    for path in sorted(folder.rglob("*")):
        if path.is_file() and not path.is_symlink():
            with path.open("rb") as file:
                if file.read(4) == b"\x7fELF":
                    found.append(path)
    return found


def strip(binary: Path) -> None:
    """Without the program `strip` the bundle is only larger."""
    binary.chmod(0o755)
    if shutil.which("strip"):
        run("strip", "--strip-unneeded", binary)


def glibc_needed(folder: Path) -> str:
    """The newest version of glibc that any file asks for."""
    asked = (re.findall(rb"\0GLIBC_2\.(\d+)", binary.read_bytes()) for binary in binaries(folder))
    return f"2.{max(int(minor) for minors in asked for minor in minors)}"


def pack(folder: Path, glibc: str) -> bytes:
    """The installer with the folder behind it."""

    def plain(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid, entry.gid, entry.uname, entry.gname, entry.mtime = 0, 0, "", "", PACKED_AT_S
        entry.mode = 0o755 if entry.mode & 0o100 else 0o644
        return entry

    unpacked = io.BytesIO()
    with tarfile.open(fileobj=unpacked, mode="w") as tar:
        tar.add(folder, ".", filter=plain)
    archive = gzip.compress(unpacked.getbuffer(), 6, mtime=0)
    sha256 = hashlib.sha256(archive).hexdigest()
    script = (ROOT / "tools" / "installer.sh").read_text("ascii")
    for word, value in {
        "SYSTEM": f"Linux {platform.machine()}",
        "GLIBC": glibc,
        "NAME": f"{colla.__version__}-{sha256[:8]}",
        "SHA256": sha256,
        "ARCHIVE_BYTES": len(archive),
        "ROOM_MB": (unpacked.tell() + len(archive)) // 10**6,
    }.items():
        script = script.replace(f"@{word}@", str(value))
    # This number counts itself, so it takes the room of the word that stood for it.
    word = "@BUNDLE_BYTES@"
    return script.replace(word, str(len(script) + len(archive)).ljust(len(word))).encode() + archive


def run(*words: str | Path) -> str:
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout


if __name__ == "__main__":
    main()
