"""What a follower and its node say to each other: changes of kept files, inventories, marks. Standard library only.

**One tree.** All that a service keeps is one tree. A path is bytes, relative, with `/` between its names; `place_of` says where a
kept folder lies in it. Below `OWN` are the follower's own notes: kept like the rest, and of no interest to people.

**Changes** (`Entry`, `Pages`, `Gone`) are applied in their order. A *batch* is all changes up to a `Cut`: only there is the tree a
state that the program could have left. A batch may be of any size, stay open for a minute, name a page several times (the last
counts) and bring pages as they are already (the follower compares by blocks): who passes it on leaves those out. What has come of
a batch when the connection ends is thrown away.

**A connection.** The node connects to the socket that the environment's call `follow` names; a new connection ends the one before.

    follower: Hello(laid=False), its inventory, Listed       the program has not started, and waits for this
    node:     the changes that make it equal (`differences`), Go()       or only Go(fresh=True): there is no state yet
 or
    follower: Hello(laid=True)                               the program runs, or has ended; node or follower began anew
    node:     the inventory of the newest state that it has logged, Listed

    then, follower: batches against that state (after `fresh`: against an empty tree), `Condition` whenever that changes
          node: Mark(n) at any time        follower: Marked(n)
          follower, when the program has ended: a last batch, Ended

A node that has made the root anew may have put files into its folder `READY`, each under its `ready_name`. Among the changes before
`Go`, `Hashes` after an `Entry` say that this file is there and has these hashes: it is renamed, neither copied nor read.

The first batch of a connection comes unasked, also if it is empty. The node reads on while it stops the program: the replica ends
only after `Ended` (for a node that is not connected the follower waits `LINGER_S`). When a connection ends without `Ended`, the node
connects again as long as the replica lives, and repeats its mark. A node that reads slowly slows the follower, never the program.

The follower runs with the program's rights: what it says is hostile input. `decode` checks each message by itself (lengths, no `..`);
whether it fits the tree (the parent is a folder and no link, pages lie within the file, the sum of sizes) is for who applies it.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

PAGE_BYTES: Final = 4096
BLOCK_BYTES: Final = 16 * PAGE_BYTES
"""Files are compared by one hash for each block; the last block is as short as the file leaves it."""
HASH_BYTES: Final = 16
DATA_BYTES_MAX: Final = 1 << 20
"""Of one `Pages` or `Hashes`."""
PATH_BYTES_MAX: Final = 2048
NAME_BYTES_MAX: Final = 255
TEXT_BYTES_MAX: Final = 4095
"""Of a link's target, and of words for people."""
FRAME_BYTES_MAX: Final = DATA_BYTES_MAX + PATH_BYTES_MAX + 64
FILE_BYTES_MAX: Final = 1 << 44
ENTRIES_MAX: Final = 500_000
"""Of one tree."""
LISTED_BYTES_MAX: Final = 256 << 20
"""Names and hashes of one inventory."""
LINGER_S: Final = 2.0
FILE, FOLDER, LINK = 0, 1, 2
"""Kinds. Sockets, pipes and devices are not kept; each name of a file with several is a file of its own."""
OWN: Final = b".colla"
READY: Final = b".colla-ready"
APP, HOME = "app", "home"


class Malformed(ValueError):
    """The other side said what it must not."""


def place_of(folder: str) -> str:
    """Where a kept folder lies in the tree: `/var/db` at `var/db`; `.` at `app`, `media` at `app/media`; `~/.x` at `home/.x`."""
    names = [name for name in folder.split("/") if name not in ("", ".")]
    if folder.startswith("/"):
        return "/".join(names)
    return "/".join([HOME, *names[1:]] if names[:1] == ["~"] else [APP, *names])


def ready_name(path: bytes) -> str:
    """What a file is called in `READY`."""
    return hashlib.sha256(path).hexdigest()


# -- changes --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Entry:
    """This is at `path` now; its parent is a folder already. Something of another kind goes first, with all below it. A file that was
    there keeps its content, cut off or filled with zeros to `size`; a new one is all zeros."""

    path: bytes
    kind: int
    mode: int = 0o644
    uid: int = 0
    """As numbered in a container; 0 for programs that have only one user. So is `gid`."""
    gid: int = 0
    mtime_ns: int = 0
    """Of files only, as is `size`. Pages that follow do not change it."""
    size: int = 0
    target: bytes = b""
    """Of a link: any bytes, never to be followed."""


@dataclass(frozen=True, slots=True)
class Pages:
    """Content of a file from page `first` (counted from 0) on: whole pages, but that the file's last is as short as its size leaves it.
    Never beyond the size; the file's `Entry` came before in the same batch."""

    path: bytes
    first: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Gone:
    """Nothing is at `path` any more, nor below it. No fault if nothing was."""

    path: bytes


@dataclass(frozen=True, slots=True)
class Cut:
    """The end of a batch."""

    pause_us: int = 0
    """How long the program stood still for it."""


Change = Entry | Pages | Gone


# -- the rest of the talk -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Hello:
    """The follower's first word."""

    laid: bool


@dataclass(frozen=True, slots=True)
class Hashes:
    """In an inventory, after a file's `Entry`: the hashes of its next blocks."""

    path: bytes
    data: bytes


@dataclass(frozen=True, slots=True)
class Listed:
    """The end of an inventory."""


@dataclass(frozen=True, slots=True)
class Go:
    """The program may start. `fresh`: whatever the folders hold is thrown away, and they begin as artifact or image has them."""

    fresh: bool = False


@dataclass(frozen=True, slots=True)
class Mark:
    """Asks for all that the program has written by now. Numbers grow within a connection."""

    number: int


@dataclass(frozen=True, slots=True)
class Marked:
    """All that was written when this mark came, and each before it, is in the batches that have ended. Not so if there is a `problem`
    (for people: more than may be kept, say): who waits for these marks fails with it."""

    number: int
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Condition:
    """For people: how the data are captured. May come in the middle of a batch."""

    how: str
    """`sqlite`: commit by commit, without a pause; else `cuts`."""
    why: str = ""
    trouble: str = ""
    """What the owner has to be told, with what to do; empty when all is well."""


@dataclass(frozen=True, slots=True)
class Ended:
    """The program has ended, and the batch before this was the last. Answers every mark."""


Message = Change | Cut | Hello | Hashes | Listed | Go | Mark | Marked | Condition | Ended

# -- as bytes: a length, the number of the kind, its numbers and the lengths of its texts, then these ----------

LENGTH: Final = struct.Struct("<I")
_FIELDS: Final[dict[type[Message], str]] = {
    Entry: "yBHIIqQy", Pages: "yQy", Gone: "y", Cut: "Q", Hello: "?", Hashes: "yy", Listed: "", Go: "?", Mark: "Q",
    Marked: "Qt", Condition: "ttt", Ended: "",
}  # fmt: skip
"""Letters of `struct`; y for bytes, t for text. New kinds go last."""
_KINDS: Final = list(_FIELDS)
_HEADS: Final = {
    kind: struct.Struct("<B" + letters.replace("y", "I").replace("t", "I"))
    for kind, letters in _FIELDS.items()
}


def encode(message: Message) -> bytes:
    """One frame, its `LENGTH` included."""
    kind = type(message)
    numbers, tails = [_KINDS.index(kind)], []
    for name, letter in zip(kind.__match_args__, _FIELDS[kind], strict=True):
        value = getattr(message, name)
        if letter in "yt":
            tails.append(value.encode(errors="replace")[:TEXT_BYTES_MAX] if letter == "t" else value)
            value = len(tails[-1])
        numbers.append(value)
    head = _HEADS[kind].pack(*numbers)
    return b"".join((LENGTH.pack(len(head) + sum(map(len, tails))), head, *tails))


def decode(body: bytes) -> Message:
    """The message in a frame without its `LENGTH`. Raises `Malformed`."""
    try:
        kind = _KINDS[body[0]]
        values = list(_HEADS[kind].unpack_from(body)[1:])
    except (IndexError, struct.error):
        raise Malformed("a message of no known kind") from None
    at = _HEADS[kind].size
    for index, letter in enumerate(_FIELDS[kind]):
        if letter in "yt":
            if values[index] > (TEXT_BYTES_MAX if letter == "t" else DATA_BYTES_MAX):
                raise Malformed("a message that is too long")
            tail, at = body[at : at + values[index]], at + values[index]
            values[index] = _printable(tail) if letter == "t" else tail
    message = kind(*values)
    if at != len(body) or not _is_sound(message):
        raise Malformed(f"a malformed {kind.__name__}")
    return message


def _printable(text: bytes) -> str:
    return "".join(letter if letter.isprintable() else "?" for letter in text.decode(errors="replace"))


def is_path(path: bytes) -> bool:
    """Whether it names something in a tree."""
    if len(path) > PATH_BYTES_MAX or b"\0" in path:
        return False
    return all(name not in (b"", b".", b"..") and len(name) <= NAME_BYTES_MAX for name in path.split(b"/"))


def _is_sound(message: Message) -> bool:
    if isinstance(message, Entry | Pages | Gone | Hashes) and not is_path(message.path):
        return False
    if isinstance(message, Entry):
        return (
            message.kind in (FILE, FOLDER, LINK)
            and message.mode <= 0o7777
            and message.size <= (FILE_BYTES_MAX if message.kind == FILE else 0)
            and bool(message.target) == (message.kind == LINK)
            and len(message.target) <= TEXT_BYTES_MAX
            and b"\0" not in message.target
        )
    if isinstance(message, Pages):
        return bool(message.data) and message.first * PAGE_BYTES < FILE_BYTES_MAX
    return not isinstance(message, Hashes) or len(message.data) % HASH_BYTES == 0


class Frames:
    """Makes messages of bytes as they come."""

    def __init__(self) -> None:
        self._rest = bytearray()

    def feed(self, data: bytes) -> list[Message]:
        """Those that are complete now. Raises `Malformed`."""
        self._rest += data
        messages = []
        while len(self._rest) >= LENGTH.size:
            end = LENGTH.size + LENGTH.unpack_from(self._rest)[0]
            if end > FRAME_BYTES_MAX:
                raise Malformed("a frame that is too long")
            if end > len(self._rest):
                break
            messages.append(decode(bytes(self._rest[LENGTH.size : end])))
            del self._rest[:end]
        return messages


# -- inventories ----------------------------------------------------------------------------------------------


def hash_of(block: bytes | memoryview) -> bytes:
    """Of one block. It is made of those of its pages, so that a seat, which has these, compares without reading."""
    return joined_hash([page_hash(block[at : at + PAGE_BYTES]) for at in range(0, len(block), PAGE_BYTES)])


def page_hash(page: bytes | memoryview) -> bytes:
    """Of one page; a short one is filled with zeros."""
    return hashlib.sha256(bytes(page).ljust(PAGE_BYTES, b"\0")).digest()[:HASH_BYTES]


def joined_hash(page_hashes: list[bytes]) -> bytes:
    """Of the block whose pages have these."""
    return hashlib.sha256(b"".join(page_hashes)).digest()[:HASH_BYTES]


def blocks_in(size: int) -> int:
    """How many blocks a file of so many bytes has."""
    return -(-size // BLOCK_BYTES)


class Inventory:
    """What a tree holds: its entries, and for each file the hashes of its blocks in a row. One that is missing differs from any."""

    def __init__(self) -> None:
        self.entries: dict[bytes, Entry] = {}
        self.hashes: dict[bytes, bytes] = {}
        self._coming: dict[bytes, bytearray] = {}
        self._taken_bytes = 0

    def messages(self) -> Iterator[Message]:
        """As it is told, `Listed` included."""
        for path in sorted(self.entries):
            yield self.entries[path]
            hashes = self.hashes.get(path, b"")
            for at in range(0, len(hashes), DATA_BYTES_MAX):
                yield Hashes(path, hashes[at : at + DATA_BYTES_MAX])
        yield Listed()

    def take(self, message: Message) -> bool:
        """Hear the next message of one that is told; whether that was the last. Raises `Malformed`."""
        if isinstance(message, Entry):
            self.entries[message.path] = message
            self._taken_bytes += len(message.path) + len(message.target)
        elif isinstance(message, Hashes) and message.path in self.entries:
            self._coming.setdefault(message.path, bytearray()).extend(message.data)
            self._taken_bytes += len(message.data)
        elif isinstance(message, Listed):
            while self._coming:
                path, hashes = self._coming.popitem()
                self.hashes[path] = bytes(hashes)
        else:
            raise Malformed(f"{type(message).__name__} in an inventory")
        if len(self.entries) > ENTRIES_MAX or self._taken_bytes > LISTED_BYTES_MAX:
            raise Malformed("an inventory that is too long")
        return isinstance(message, Listed)


def differences(
    had: Inventory, wanted: Inventory, read: Callable[[bytes, int, int], bytes]
) -> Iterator[Change]:
    """The changes that make a tree `had` into `wanted`, whose content is `read(path, offset, bytes)`."""
    for path in sorted(had.entries.keys() - wanted.entries.keys(), reverse=True):
        yield Gone(path)
    for path, entry in sorted(wanted.entries.items()):
        old, new = had.hashes.get(path, b""), wanted.hashes.get(path, b"")
        places = (
            slice(block * HASH_BYTES, (block + 1) * HASH_BYTES) for block in range(blocks_in(entry.size))
        )
        differing = [block for block, at in enumerate(places) if not new[at] or old[at] != new[at]]
        if differing or entry != had.entries.get(path):
            yield entry
        for block in differing:
            offset = block * BLOCK_BYTES
            yield Pages(path, offset // PAGE_BYTES, read(path, offset, min(BLOCK_BYTES, entry.size - offset)))
