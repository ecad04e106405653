"""Prepares the mounts of a pod's containers, and measures how much they write.

Compose volumes live in the service's volume directory if it has one, and are otherwise deleted with the
replica. Invariants: mounts are prepared only while no container runs, and no symlink from an image, volume or
artifact is followed, because the engine would mount whatever it points to.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import subprocess
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from colla.environments.container_image import Image
from colla.environments.household.plan import ALONE, kept_folders, volume_name, within
from colla.environments.protocol import ReplicaSpec
from colla.environments.runtime import check_artifact
from colla.model.service import VOLUMES, Mount, Program, with_secrets

WRITTEN_BYTES_MAX: Final = 4 << 30
"""How much a replica's containers may write in total outside their volumes."""
FILE_BYTES_MIN: Final = 4096
"""The size that is charged for an empty file, which still takes an inode."""
TEXT_BYTES_MAX: Final = 1 << 20
"""The maximum size of files with secrets, and of an image's user list."""
LINKS_MAX: Final = 40


def bind(source: Path, target: str, read_only: bool) -> dict[str, Any]:
    """Return the description of a bind mount in the format of Podman's API."""
    options = ["bind", "nodev", "nosuid", "z", "ro" if read_only else "rw"]
    return {"type": "bind", "source": str(source), "destination": target, "options": options}


class Files:
    """Creates the host files and directories that are mounted into one pod.

    `root_host_id` is the user ID of container root as this process sees it. All methods raise `OSError`.
    """

    def __init__(self, spec: ReplicaSpec, scratch: Path, memory: Path, first_id: int) -> None:
        self._spec, self._scratch, self._memory, self._first_id = spec, scratch, memory, first_id
        self._artifact = check_artifact(spec.artifact)
        kept = kept_folders(spec)
        # A nested path would be a volume subpath that `plan.has_volume_subpath` does not detect.
        outer = tuple(f"{one}/" for one in (VOLUMES, *kept)) if spec.specification.programs else ()
        self._kept = {volume_name(ALONE, shown): shown for shown in kept if not shown.startswith(outer)}
        self._made: set[Path] = set()
        self._content: dict[object, Path] = {}
        self._copied_bytes = 0

    def mounts(self, program: Program, etc: dict[str, str]) -> list[dict[str, Any]]:
        """Create the sources of a container's mounts, and return the mounts in the format of Podman's API.

        Args:
            etc: Additional files to mount in /etc, as name -> content.
        """
        found = {}
        for name, text in etc.items():
            path = self._scratch / f"{program.name}.{name}"
            path.write_text(text)
            self._give(path, (0, 0), 0o644)
            found[f"/etc/{name}"] = bind(path, f"/etc/{name}", program.read_only)
        for mount in program.mounts:
            if mount.kind == "tmpfs":
                options = [
                    "nodev",
                    "nosuid",
                    "notmpcopyup",
                    f"mode={0o1777 if mount.mode is None else mount.mode:o}",
                ]
                options += [f"size={mount.size_bytes}"] if mount.size_bytes else []
                options += ["ro" if mount.read_only else "rw"]
                found[mount.target] = {
                    "type": "tmpfs",
                    "source": "tmpfs",
                    "destination": mount.target,
                    "options": options,
                }
            else:
                source = self._volume(mount) if mount.kind == "volume" else self._copy_content(mount)
                found[mount.target] = bind(source, mount.target, mount.read_only)
        return list(found.values())

    def _volume(self, mount: Mount) -> Path:
        path = Path(self._spec.kept or self._scratch)
        for part in self._kept.get(mount.source, f"{VOLUMES}/{mount.source}").split("/")[1:]:
            path /= part
            if path.is_symlink():
                raise OSError(f"the volume {mount.source} is a symbolic link, which is not allowed")
            if not path.exists():
                path.mkdir()
                self._made.add(path)
                self._give(path, (0, 0), 0o755)
        return path

    def _copy_content(self, mount: Mount) -> Path:
        """Copy a mount's content from the artifact. Mounts of identical content share one copy."""
        key = (mount.source, mount.filled, mount.mode, mount.owner)
        if key not in self._content:
            source = within(self._artifact, mount.source)
            path = (self._memory if mount.filled else self._scratch) / f"content-{len(self._content)}"
            self._content[key] = path
            if mount.filled:
                self._fill(source, path)
                self._give(path, mount.owner, _plain_mode(source))
            else:
                self._copy(source, path, mount.owner)
            if mount.mode is not None:
                path.chmod(mount.mode)
        return self._content[key]

    def _fill(self, source: Path, path: Path) -> None:
        text = _text(source)
        longest = max(map(len, self._spec.secrets.values()), default=0)
        held = sum(file.stat().st_size for file in self._memory.iterdir())
        if held + len(text) + text.count("{{secret:") * longest >= TEXT_BYTES_MAX:
            raise OSError(f"files that contain secrets may total at most {TEXT_BYTES_MAX >> 20} MiB")
        path.write_bytes(with_secrets(text, self._spec.secrets).encode(errors="surrogateescape"))

    def _copy(self, source: Path, path: Path, owner: tuple[int, int]) -> None:
        """Copy recursively from the artifact, which has no owners, and assign `owner`."""
        if source.is_symlink():
            path.symlink_to(source.readlink())
            self._give(path, owner, None)
            return
        self._count(source.stat().st_size)
        if source.is_dir():
            path.mkdir(exist_ok=True)
            for entry in source.iterdir():
                self._copy(entry, path / entry.name, owner)
        else:
            shutil.copyfile(source, path)
        self._give(path, owner, _plain_mode(source))

    def _count(self, size_bytes: int) -> None:
        self._copied_bytes += max(size_bytes, FILE_BYTES_MIN)
        if self._copied_bytes > WRITTEN_BYTES_MAX:
            raise OSError(f"the initial content of its mounts exceeds {WRITTEN_BYTES_MAX >> 30} GiB")

    def _give(self, path: Path, owner: tuple[int, int], mode: int | None) -> None:
        os.lchown(path, self._first_id + owner[0], self._first_id + owner[1])
        if mode is not None:
            path.chmod(mode)

    def seed(self, programs: Iterable[tuple[Program, Image]], root_of: Callable[[str], Path]) -> None:
        """Fill empty volumes with the image's content at their mount points, including owners and modes.

        Outer volumes are seeded first. `mount_root` returns the host path of a container's root file system.
        """
        wanted = [
            (self._volume(mount), mount, program.name, program.user or image.user)
            for program, image in programs
            for mount in program.mounts
            if mount.kind == "volume" and not mount.no_copy
        ]
        for path, mount, name, user in sorted(wanted, key=lambda one: (len(one[0].parts), not one[1].seed)):
            if self._is_empty(path):
                try:
                    self._seed(path, mount, user, root_of(name))
                except OSError:
                    shutil.rmtree(path)  # A partial seed would otherwise be persisted forever.
                    raise

    def _is_empty(self, path: Path) -> bool:
        return path.is_dir() and all(
            entry in self._made and self._is_empty(entry) for entry in path.iterdir()
        )

    def _seed(self, path: Path, mount: Mount, user: str, root: Path) -> None:
        if mount.seed:
            self._copy(within(self._artifact, mount.seed), path, _ids(root, user))
        elif (source := resolved(root, mount.target)).is_dir():
            self._count(size_of([source], WRITTEN_BYTES_MAX))
            copied = subprocess.run(["cp", "-aT", source, path], capture_output=True, errors="replace")
            if copied.returncode:
                raise OSError(f"{mount.target} cannot be copied from the image: {copied.stderr[-300:]}")
        elif path.stat().st_uid == self._first_id:
            self._give(path, _ids(root, user), 0o755)


def _plain_mode(path: Path) -> int:
    return 0o755 if path.stat().st_mode & 0o100 else 0o644


def _text(path: Path) -> str:
    with path.open("rb") as file:
        return file.read(TEXT_BYTES_MAX).decode(errors="surrogateescape")


def resolved(root: Path, path: str) -> Path:
    """Resolve `path` as if `root` were the root directory, so that no symlink leads outside it."""
    here, left, links = root, path.split("/"), 0
    while left:
        part = left.pop(0)
        if part == "..":
            here = here if here == root else here.parent
        elif (here / part).is_symlink():
            links += 1
            if links > LINKS_MAX:
                raise OSError(f"{path} in the image is a symbolic link loop")
            target = (here / part).readlink()
            here, left = root if target.is_absolute() else here, [*str(target).split("/"), *left]
        else:
            here /= part
    return here


def _ids(root: Path, user: str) -> tuple[int, int]:
    """Return the uid and gid for `USER[:GROUP]`.

    An unknown name maps to root; the engine rejects it later.
    """
    name, _, group = user.partition(":")
    uid, gid = (_entry(root, "/etc/passwd", name) or ["", "", name, "0"])[2:4]
    if group:
        gid = (_entry(root, "/etc/group", group) or ["", "", group])[2]
    numbers = [int(text) if text.isdecimal() and len(text) < 7 else 0 for text in (uid, gid)]
    return numbers[0], numbers[1]


def _entry(root: Path, table: str, name: str) -> list[str]:
    """Return the fields of a user or group in an image's passwd or group file, or [] if it is missing."""
    file = resolved(root, table)
    lines = (line.split(":") for line in (_text(file) if file.is_file() else "").splitlines())
    return next((line for line in lines if len(line) > 3 and name in (line[0], line[2])), [])


def size_of(folders: Iterable[Path], bytes_max: int) -> int:
    """Return the disk usage of the directories in bytes.

    The scan stops early and returns more than `bytes_max` once the limit is exceeded or paths are too deep.
    """
    total, pending = 0, [str(folder) for folder in folders]
    while pending:
        try:
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    with suppress(FileNotFoundError):
                        total += max(entry.stat(follow_symlinks=False).st_blocks * 512, FILE_BYTES_MIN)
                        if entry.is_dir(follow_symlinks=False):
                            pending.append(entry.path)
                    if total > bytes_max:
                        return total
        except OSError as error:
            if error.errno == errno.ENAMETOOLONG:
                return bytes_max + 1
            # Otherwise the directory was removed or replaced meanwhile.
    return total


def free_bytes(folder: Path) -> int:
    """Return the free space of a directory's file system, counting each free inode as `FILE_BYTES_MIN`."""
    disk = os.statvfs(folder)
    return disk.f_bfree * disk.f_frsize + disk.f_ffree * FILE_BYTES_MIN


def nameless_bytes(pids: Iterable[int]) -> int:
    """Return the disk usage of deleted files that these processes still hold open."""
    found = {}
    for pid in pids:
        with suppress(OSError):  # The process exited or closed the file.
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(OSError):
                    file = descriptor.stat()
                    if stat.S_ISREG(file.st_mode) and not file.st_nlink:
                        found[file.st_dev, file.st_ino] = file.st_blocks * 512
    return sum(found.values())
