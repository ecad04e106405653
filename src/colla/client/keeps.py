"""What people say that a service keeps, in `[keeps]` and on the command line, made into `Keeps`.

A folder is named as the program sees it: `/data`; or, relative to the deployed folder, `instance`, or `.` for all of it;
or in its home, `~/.config`.
"""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

import msgspec

from colla.model.errors import CollaError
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
    """`[keeps]`."""

    data: str | tuple[str, ...] = "/data"
    writes: str = ""
    seats: int | None = None
    ignore: tuple[str, ...] = ()
    bytes_max: int | None = None

    @property
    def folders(self) -> tuple[str, ...]:
        return (self.data,) if isinstance(self.data, str) else self.data

    @property
    def unsaid(self) -> tuple[str, ...]:
        """The fields of `Keeps` about which nothing is said."""
        return tuple(name for name in ("writes", "seats", "bytes_max") if not getattr(self, name))


def how_to_keep(folder: str) -> str:
    """The option, and the line of colla.toml, that keep this folder."""
    return f'Deploy it with --keep {shlex.quote(folder)} or begin colla.toml with: keeps.data = "{folder}"'


def overruled(
    settings: KeepsSettings | None, folders: Sequence[str], writes: str, copies: int | None
) -> KeepsSettings:
    """`[keeps]`, with what the caller says: more folders, `writes`, and copies as seats. It may name no folder."""
    settings = settings or KeepsSettings(data=())
    return msgspec.structs.replace(
        settings,
        data=(*settings.folders, *folders),
        writes=writes or settings.writes,
        seats=copies or settings.seats,
    )


def keeps_of(settings: KeepsSettings, environment: str, deployed: Path) -> Keeps:
    """What a service of that kind, from that folder, keeps then. Raises `CollaError("bad_keeps")`."""
    if environment in ("static", "wasm"):
        what = "A web site of files" if environment == "static" else "A WebAssembly module"
        raise CollaError("bad_keeps", f"{what} writes no files.", "Leave --keep and [keeps] out.")
    if settings.writes not in ("", *WRITES):
        hint = "Say `consistent` (nothing confirmed is ever lost) or `available` (goes on when cut off)."
        raise CollaError("bad_keeps", f"{settings.writes!r} is no way to write.", hint)
    if settings.writes and not settings.folders:
        raise CollaError("bad_keeps", "--writes is about what a service keeps.", "Add --keep FOLDER.")
    for folder in settings.folders:
        if not folder.startswith("/") and (deployed / folder).is_file():
            hint = f"Keep the folder that it lies in: --keep {PurePosixPath(folder).parent}"
            raise CollaError("bad_keeps", f"{folder} is a file; folders are kept.", hint)
    named = list(dict.fromkeys(_as_seen(folder, environment) for folder in settings.folders))
    said = {
        "folders": [one for one in named if not any(one.startswith(f"{other}/") for other in named)],
        "writes": settings.writes or USUAL.writes,
        "seats": USUAL.seats if settings.seats is None else settings.seats,
        "ignore": [posixpath.normpath(path) for path in settings.ignore],
        "bytes_max": settings.bytes_max or USUAL.bytes_max,
    }
    try:
        return msgspec.convert(said, Keeps)
    except msgspec.ValidationError as error:
        hint = "Name 1 to 16 folders in letters, digits and . _ - + @, and 1 to 7 seats."
        raise CollaError("bad_keeps", f"That cannot be kept: {error}.", hint) from None


def _as_seen(folder: str, environment: str) -> str:
    in_image = environment == "container"
    if not folder or ".." in PurePosixPath(folder).parts or (in_image and not folder.startswith("/")):
        inside = "" if in_image else ", or one inside the deployed folder, as `instance`"
        hint = f"Name it as the program sees it, as `/data`{inside}."
        raise CollaError("bad_keeps", f"{folder!r} is no folder that can be kept.", hint)
    if folder.partition("/")[0] == "~":
        folder = HOME + folder[1:]
    seen = posixpath.normpath(posixpath.join(APP, folder))
    if seen.split("/")[1] in ("", *KERNELS, *(() if in_image else SANDBOXES)):
        hint = "Let the program write elsewhere, as to /data, and keep that."
        raise CollaError("bad_keeps", f"{seen} belongs to the computer, not to the program.", hint)
    return seen
