"""Converts the volume settings from colla.toml and the command line into a `VolumeSpec`.

Users name a directory as the program sees it. The path is absolute (`/data`), relative to the deployed
directory (`instance`, or `.` for all of it), or in the program's home directory (`~/.config`).
"""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

import msgspec

from colla.client.sizes import parse_size
from colla.model.errors import CollaError
from colla.model.public_json import from_public
from colla.model.service import Keeps

APP = "/app"
"""The path at which a program that is deployed from a directory sees its own files."""
HOME = "/home"
"""The path that `~` expands to."""
KERNELS = ("proc", "sys", "dev")
SANDBOXES = ("usr", "bin", "sbin", "lib", "lib64", "etc", "run", "tmp", "scratch")
"""The top-level directories that the sandbox provides. Like the kernel's, they cannot be volumes."""
WRITES = ("consistent", "available")
USUAL = Keeps()


class KeepsSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `[volume]` section of colla.toml."""

    data: str | tuple[str, ...] = msgspec.field(default="/data", name="paths")
    writes: str = msgspec.field(default="", name="consistency")
    seats: int | None = msgspec.field(default=None, name="replicas")
    ignore: tuple[str, ...] = msgspec.field(default=(), name="exclude")
    bytes_max: str | int | None = msgspec.field(default=None, name="size")

    @property
    def folders(self) -> tuple[str, ...]:
        """The persistent directories as a tuple, even if `paths` is a single string."""
        return (self.data,) if isinstance(self.data, str) else self.data

    @property
    def unsaid(self) -> tuple[str, ...]:
        """The public names of the `VolumeSpec` fields that these settings leave unspecified."""
        values = {"consistency": self.writes, "replicas": self.seats, "max_size_bytes": self.bytes_max}
        return tuple(name for name, value in values.items() if not value)


def how_to_keep(folder: str) -> str:
    """Return a hint with the CLI flag and the colla.toml line that make `directory` persistent."""
    return (
        f'Deploy it with --volume {shlex.quote(folder)} or add this at the top of colla.toml: volume.paths = "{folder}"'
    )


def overruled(
    settings: KeepsSettings | None, folders: Sequence[str], writes: str, copies: int | None
) -> KeepsSettings:
    """Return the `[volume]` settings combined with command-line options. The result may have no paths.

    The given directories are added. `consistency` and `replicas` (of the volume) override the file's values
    if they are set.
    """
    settings = settings or KeepsSettings(data=())
    return msgspec.structs.replace(
        settings,
        data=(*settings.folders, *folders),
        writes=writes or settings.writes,
        seats=copies or settings.seats,
    )


def keeps_of(settings: KeepsSettings, environment: str, deployed: Path) -> Keeps:
    """Validate the volume settings and return the `VolumeSpec`, with absolute paths and defaults applied.

    Args:
        environment: The service's execution environment.
        deployed: The local directory that is being deployed.
    Raises:
        CollaError: `bad_volume` if a setting is invalid or the environment does not support volumes.
    """
    if environment in ("static", "wasm"):
        what = "A static site" if environment == "static" else "A WebAssembly module"
        raise CollaError("bad_volume", f"{what} cannot have a volume, because it writes no files.", "Remove --volume and [volume].")
    if settings.writes not in ("", *WRITES):
        hint = "Use `consistent` (never loses acknowledged writes) or `available` (keeps running during a network partition)."
        raise CollaError("bad_volume", f"{settings.writes!r} is not a valid consistency mode.", hint)
    if settings.writes and not settings.folders:
        raise CollaError("bad_volume", "--consistency applies only to a service with a volume.", "Add --volume DIRECTORY.")
    for folder in settings.folders:
        if not folder.startswith("/") and (deployed / folder).is_file():
            hint = f"Use the directory that contains it: --volume {PurePosixPath(folder).parent}"
            raise CollaError("bad_volume", f"{folder} is a file, but a volume path must be a directory.", hint)
    max_size_bytes = USUAL.bytes_max if settings.bytes_max is None else parse_size(str(settings.bytes_max))
    if not max_size_bytes:
        hint = 'Write a positive number with a unit, for example: size = "10G"'
        raise CollaError("bad_volume", f"The volume size {settings.bytes_max!r} is not valid.", hint)
    named = list(dict.fromkeys(_as_seen(folder, environment) for folder in settings.folders))
    said = {
        "paths": [one for one in named if not any(one.startswith(f"{other}/") for other in named)],
        "consistency": settings.writes or USUAL.writes,
        "replicas": USUAL.seats if settings.seats is None else settings.seats,
        "exclude": [posixpath.normpath(path) for path in settings.ignore],
        "max_size_bytes": max_size_bytes,
    }
    try:
        return from_public(said, Keeps)
    except msgspec.ValidationError as error:
        hint = "Specify 1 to 16 directories (using letters, digits and . _ - + @) and 1 to 7 volume replicas."
        raise CollaError("bad_volume", f"The volume settings are invalid: {error}.", hint) from None


def _as_seen(folder: str, environment: str) -> str:
    in_image = environment == "container"
    if not folder or ".." in PurePosixPath(folder).parts or (in_image and not folder.startswith("/")):
        inside = "" if in_image else ", or a path inside the deployed directory, such as `instance`"
        hint = f"Use the path that the program sees, such as `/data`{inside}."
        raise CollaError("bad_volume", f"{folder!r} is not a valid volume path.", hint)
    if folder.partition("/")[0] == "~":
        folder = HOME + folder[1:]
    seen = posixpath.normpath(posixpath.join(APP, folder))
    if seen.split("/")[1] in ("", *KERNELS, *(() if in_image else SANDBOXES)):
        hint = "Make the program write to another directory, such as /data, and use that as the volume."
        raise CollaError("bad_volume", f"{seen} is a system directory and cannot be a volume.", hint)
    return seen
