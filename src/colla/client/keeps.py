"""What people say that a service keeps, in `[volume]` and on the command line, made into `Keeps`.

A folder is named as the program sees it: `/data`; or, relative to the deployed folder, `instance`, or `.` for all of it;
or in its home, `~/.config`.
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
"""Where a program from a folder finds its own files."""
HOME = "/home"
"""What `~` is called."""
KERNELS = ("proc", "sys", "dev")
SANDBOXES = ("usr", "bin", "sbin", "lib", "lib64", "etc", "run", "tmp", "scratch")
"""Folders at the top that are the kernel's, and those that a program from a folder is only shown."""
WRITES = ("consistent", "available")
USUAL = Keeps()


class KeepsSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """`[volume]`."""

    data: str | tuple[str, ...] = msgspec.field(default="/data", name="paths")
    writes: str = msgspec.field(default="", name="consistency")
    seats: int | None = msgspec.field(default=None, name="replicas")
    ignore: tuple[str, ...] = msgspec.field(default=(), name="exclude")
    bytes_max: str | int | None = msgspec.field(default=None, name="size")

    @property
    def folders(self) -> tuple[str, ...]:
        return (self.data,) if isinstance(self.data, str) else self.data

    @property
    def unsaid(self) -> tuple[str, ...]:
        """The fields of `Keeps` about which nothing is said, by their public names."""
        values = {"consistency": self.writes, "replicas": self.seats, "max_size_bytes": self.bytes_max}
        return tuple(name for name, value in values.items() if not value)


def how_to_keep(folder: str) -> str:
    """The option, and the line of colla.toml, that keep this folder."""
    return (
        f'Deploy it with --volume {shlex.quote(folder)} or begin colla.toml with: volume.paths = "{folder}"'
    )


def overruled(
    settings: KeepsSettings | None, folders: Sequence[str], writes: str, copies: int | None
) -> KeepsSettings:
    """`[volume]`, with what the caller says: more folders, `writes`, and copies as seats. It may name no folder."""
    settings = settings or KeepsSettings(data=())
    return msgspec.structs.replace(
        settings,
        data=(*settings.folders, *folders),
        writes=writes or settings.writes,
        seats=copies or settings.seats,
    )


def keeps_of(settings: KeepsSettings, environment: str, deployed: Path) -> Keeps:
    """What a service of that kind, from that folder, keeps then. Raises `CollaError("bad_volume")`."""
    if environment in ("static", "wasm"):
        what = "A web site of files" if environment == "static" else "A WebAssembly module"
        raise CollaError("bad_volume", f"{what} writes no files.", "Leave --volume and [volume] out.")
    if settings.writes not in ("", *WRITES):
        hint = "Say `consistent` (nothing confirmed is ever lost) or `available` (goes on when cut off)."
        raise CollaError("bad_volume", f"{settings.writes!r} is no way to write.", hint)
    if settings.writes and not settings.folders:
        raise CollaError("bad_volume", "--consistency is about what a service keeps.", "Add --volume FOLDER.")
    for folder in settings.folders:
        if not folder.startswith("/") and (deployed / folder).is_file():
            hint = f"Keep the folder that it lies in: --volume {PurePosixPath(folder).parent}"
            raise CollaError("bad_volume", f"{folder} is a file; folders are kept.", hint)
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
        hint = "Name 1 to 16 folders in letters, digits and . _ - + @, and 1 to 7 volume replicas."
        raise CollaError("bad_volume", f"That cannot be kept: {error}.", hint) from None


def _as_seen(folder: str, environment: str) -> str:
    in_image = environment == "container"
    if not folder or ".." in PurePosixPath(folder).parts or (in_image and not folder.startswith("/")):
        inside = "" if in_image else ", or one inside the deployed folder, as `instance`"
        hint = f"Name it as the program sees it, as `/data`{inside}."
        raise CollaError("bad_volume", f"{folder!r} is no folder that can be kept.", hint)
    if folder.partition("/")[0] == "~":
        folder = HOME + folder[1:]
    seen = posixpath.normpath(posixpath.join(APP, folder))
    if seen.split("/")[1] in ("", *KERNELS, *(() if in_image else SANDBOXES)):
        hint = "Let the program write elsewhere, as to /data, and keep that."
        raise CollaError("bad_volume", f"{seen} belongs to the computer, not to the program.", hint)
    return seen
