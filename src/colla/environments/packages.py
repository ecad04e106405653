"""Installs the Python wheels that a service ships into cached virtual environments.

`model.wheelhouse` describes the shipped format. uv installs only wheels, offline, and checks each against its
hash. It runs in the sandbox if there is one, so even a malformed wheel cannot touch other files. No package
code runs outside the sandbox. There is one directory per lock file and interpreter:

    DIR/python/KEY/env/       the virtual environment, read-only for the program
    DIR/python/KEY/complete   written last; without it the directory is rebuilt

Invariant: an environment that a replica uses is never removed. Of the others, the newest `UNUSED_CACHED_MAX`
are kept.
"""

from __future__ import annotations

import asyncio
import os
import platform
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Final

import msgspec

from colla.environments import sandbox
from colla.environments.protocol import EnvironmentFault
from colla.environments.runtime import RuntimeFolder, fault, private_folder, remove_tree
from colla.environments.sandbox import Bubblewrap
from colla.model.ids import digest
from colla.model.wheelhouse import FOLDER, LOCK_BYTES_MAX, LockedWheel, Target, read_lock
from colla.uv_program import UV_HINT, find_uv

BUILD_S_MAX: Final = 300.0
UNPACKED_BYTES_MAX: Final = 4 << 30
"""The maximum unpacked size of all wheels of one service."""
FILES_MAX: Final = 200_000
UNUSED_KEPT_MAX: Final = 4
"""How many unused environments stay cached, so that a restarted service finds its packages installed."""
SAID_CHARS_MAX: Final = 600
LAYOUT: Final = b"1"
"""Change this when environments are built differently, so that older ones are rebuilt."""


class Bundle(msgspec.Struct, frozen=True):
    """The wheels and lock file of a service that fit this node, and their cache key."""

    house: Path
    lock: Path
    wheels: tuple[LockedWheel, ...]
    key: str


def read_bundle(artifact: Path, contained: bool) -> Bundle | None:
    """Select the service's wheels that fit this node, or return None if it ships no Python packages.

    Args:
        contained: Whether the environment will be built in bubblewrap, which is part of the cache key.
    Raises:
        EnvironmentCallError: No lock file fits this node, or one is malformed.
    """
    house = artifact / FOLDER
    if not house.is_dir():
        return None
    here = Target.of(sys.version_info[:2], sys.platform, platform.machine())
    locks = sorted(path for path in house.iterdir() if Target.of_lock(path.name) is not None)
    for lock in sorted(locks, key=lambda path: path.name != here.lock):
        wheels = _read_lock(lock)
        if lock.name == here.lock or all(wheel.fits_everywhere for wheel in wheels):
            key = digest(
                b"\0".join(
                    [
                        LAYOUT,
                        lock.read_bytes(),
                        os.fsencode(sandbox.interpreter()),
                        str(here).encode(),
                        b"%d" % contained,
                    ]
                )
            )
            return Bundle(house, lock, tuple(wheels), key.hex()[:32])
    known = ", ".join(str(Target.of_lock(lock.name)) for lock in locks) or "nothing"
    raise fault(
        "packages_do_not_fit",
        f"The service's Python packages are for {known}, but this node has {here}.",
        f"Add {here.python} to `versions` and {here.platform} to `platforms` in [python] in colla.toml, and deploy again.",
    )


def _read_lock(lock: Path) -> list[LockedWheel]:
    try:
        with lock.open("rb") as file:
            data = file.read(LOCK_BYTES_MAX + 1)
        if len(data) > LOCK_BYTES_MAX:
            raise ValueError(f"it has more than {LOCK_BYTES_MAX} bytes")
        return read_lock(data.decode())
    except (OSError, ValueError) as error:
        raise fault(
            "packages_malformed", f"The package lock file {lock.name} cannot be read: {error}.", "Deploy the service again."
        ) from None


class PythonPackages:
    """Builds and caches the Python virtual environments of the process environment's services."""

    def __init__(self, folder: RuntimeFolder, bubblewrap: Bubblewrap | None) -> None:
        self._folder = private_folder(folder.path / "python")
        self._bubblewrap = bubblewrap
        self._locks: dict[str, asyncio.Lock] = {}
        self._holders: dict[str, str] = {}
        """The cache key of the environment that each replica uses."""

    def bundle(self, artifact: Path) -> Bundle | None:
        """Return the artifact's wheels that fit this node, or None if it has none. See `read_bundle`."""
        return read_bundle(artifact, self._bubblewrap is not None)

    def path(self, bundle: Bundle) -> Path:
        """Return the path of the bundle's virtual environment, which may not exist yet."""
        return self._folder / bundle.key / "env"

    def made(self, bundle: Bundle) -> bool:
        """Return whether the bundle's virtual environment is completely built."""
        return (self._folder / bundle.key / "complete").exists()

    async def make(self, bundle: Bundle) -> Path:
        """Build the bundle's virtual environment unless it is cached, and return its path.

        Raises:
            EnvironmentCallError: uv is missing, the wheels are invalid or too large, or the installation
                failed.
        """
        async with self._locks.setdefault(bundle.key, asyncio.Lock()):
            complete = self._folder / bundle.key / "complete"
            if not complete.exists():
                await asyncio.to_thread(self._build, bundle)
            complete.touch()
        return self.path(bundle)

    def hold(self, replica: str, bundle: Bundle) -> None:
        """Protect the bundle's environment from eviction while the replica uses it."""
        self._holders[replica] = bundle.key

    def release(self, replica: str) -> None:
        """Unpin the environment of a replica that has exited, and evict old unused environments."""
        if self._holders.pop(replica, None) is not None:
            self.tidy()

    def tidy(self) -> None:
        """Delete all but the `UNUSED_CACHED_MAX` most recently used environments that are not in use."""
        held = set(self._holders.values()) | {key for key, lock in self._locks.items() if lock.locked()}
        unused = [path for path in self._folder.iterdir() if path.name not in held]
        for path in sorted(unused, key=_used_at, reverse=True)[UNUSED_KEPT_MAX:]:
            self._locks.pop(path.name, None)
            remove_tree(path)

    # --- building an environment ---

    def _build(self, bundle: Bundle) -> None:
        uv = find_uv()
        if uv is None:
            raise fault(
                "uv_missing",
                "The service needs Python packages, but uv is not installed on this node.",
                UV_HINT,
            )
        _check_size(bundle)
        place = self._folder / bundle.key
        remove_tree(place)
        for part in (place, place / "env", place / "home", place / "tmp"):
            private_folder(part)
        try:
            self._run_uv(uv, bundle, place)
        except BaseException:
            remove_tree(place)
            raise
        for part in (place / "home", place / "tmp"):
            remove_tree(part)
        (place / "complete").touch()

    def _run_uv(self, uv: str, bundle: Bundle, place: Path) -> None:
        """Run uv twice: to create an empty environment, and to install the wheels into it."""
        env, house, lock, tmp, before = place / "env", bundle.house, bundle.lock, place / "tmp", list[str]()
        variables = {
            "HOME": str(place / "home"),
            "TMPDIR": str(tmp),
            "PATH": "/usr/bin:/bin",
            "LANG": "C.UTF-8",
        }
        if self._bubblewrap is not None:
            artifact = house.parent
            before = self._bubblewrap.installer(artifact, place, env, Path(uv))
            env, uv = Path(sandbox.PACKAGES), sandbox.INSTALLER
            house, lock, tmp = (
                Path(sandbox.APP) / path.relative_to(artifact) for path in (house, lock, house)
            )
            tmp = Path("/tmp")
            variables |= {"HOME": f"{sandbox.SCRATCH}/home", "TMPDIR": "/tmp"}
            before += [word for name, value in variables.items() for word in ("--setenv", name, value)]
        common = [
            "--offline",
            "--no-config",
            "--cache-dir",
            str(tmp / "cache"),
            "--quiet",
            "--color",
            "never",
        ]
        made = ["venv", "--allow-existing", "--no-project", "--python", str(sandbox.interpreter()), str(env)]
        install = [
            "pip",
            "install",
            "--no-index",
            "--find-links",
            str(house),
            "--require-hashes",
            "--no-deps",
        ]
        install += ["--no-build", "--link-mode", "copy", "--python", str(env / "bin" / "python")]
        if self._bubblewrap is not None:
            # Compiling starts the environment's own interpreter, which may run code of a package.
            install.append("--compile-bytecode")
        for arguments in ([*made], [*install, "--requirements", str(lock)]):
            _run([*before, uv, *arguments, *common], variables)


def _check_size(bundle: Bundle) -> None:
    """Raise `EnvironmentCallError` if a wheel is unreadable or the wheels exceed the unpacked limits."""
    size = files = 0
    for wheel in bundle.wheels:
        try:
            with zipfile.ZipFile(bundle.house / wheel.file) as archive:
                size += sum(one.file_size for one in archive.infolist())
                files += len(archive.infolist())
        except (OSError, zipfile.BadZipFile) as error:
            raise fault(
                "packages_malformed", f"The wheel {wheel.file} cannot be read: {error}.", "Deploy the service again."
            ) from None
        if size > UNPACKED_BYTES_MAX or files > FILES_MAX:
            message = f"The service's Python packages exceed {UNPACKED_BYTES_MAX} bytes or {FILES_MAX} files."
            raise fault("packages_too_large", message, "Use fewer or smaller packages.")


def _run(command: list[str], variables: dict[str, str]) -> None:
    # `ulimit -f` counts blocks of 512 bytes. `nice` gives other work on this node priority.
    bounded = f'ulimit -f {UNPACKED_BYTES_MAX // 512}; exec nice -n 10 "$@"'
    try:
        done = subprocess.run(
            ["/bin/sh", "-c", bounded, "sh", *command],
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=BUILD_S_MAX,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise _failed(f"installing took longer than {BUILD_S_MAX:.0f} s") from None
    except OSError as error:
        raise _failed(str(error)) from None
    if done.returncode != 0:
        raise _failed(
            " ".join((done.stderr or done.stdout).split())[-SAID_CHARS_MAX:]
            or f"uv exited with code {done.returncode}"
        )


def _failed(why: str) -> EnvironmentFault:
    return fault("packages_failed", f"The service's Python packages could not be installed: {why}.", "Deploy the service again.")


def _used_at(path: Path) -> float:
    try:
        return (path / "complete").stat().st_mtime
    except OSError:
        return 0.0
