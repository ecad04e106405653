"""The group's files: putting them into the group, getting them back, sealing them for members; and what of that is under way.

A put stores the files on this computer, lets copies be made, and names the object once as many copies are durable as
there can be; interrupted at any point, the same put goes on there. A get brings the object here from whoever holds
it, verifies all of it and writes it where the person wants it, whole or not at all; damage that is found on the way
is mended from the other holders first.

Invariants: a transfer belongs to the node, not to whoever asked for it: it goes on when the asking program ends, and
who asks for the same again waits for the one that runs; at most `TRANSFERS_MAX` run at a time. A content key is
wrapped for every computer of every recipient, since each has a key of its own, and the putting member is always a
recipient.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from colla.core.contract.events import Event, ObjectStored, RemnantLeft
from colla.core.contract.views import Identity, MembershipView
from colla.core.node import Core
from colla.core.objects.names import (
    NOTHING,
    RECIPIENTS_MAX,
    Entry,
    Named,
    Sealing,
    Version,
    clean_path,
    no_such_object,
    service_of,
    wrap_info,
)
from colla.core.objects.requests import (
    CopiesFound,
    CountCopies,
    NameObject,
    ObjectNamed,
    ObjectPlaced,
    PlaceObject,
    RemoveName,
)
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ObjectId
from colla.model.sealing import EPHEMERAL_BYTES, DecryptionKey, UnsealError, wrap
from colla.model.service import Hidden, WrappedKey
from colla.node.object_store import (
    ChunkNotHeld,
    CorruptChunk,
    FetchFailed,
    ObjectIncomplete,
    ObjectStore,
    Progress,
    Stored,
)
from colla.node.object_store.store import Checked, Exclude, Scrubber
from colla.node.object_store.transfer import Fetches
from colla.node.runner import Asking

TRANSFERS_MAX = 32
ID_CHARS_MAX = 64
FOLLOWERS_MAX = 32
NO_OBJECT = ObjectId(b"")
LEFT_OUT = (".git", ".hg", ".svn", ".venv", "__pycache__", ".DS_Store")
PLACE_TIMEOUT_S = 24 * 3600.0
HOLDERS_MAX = 64
"""Computers that are asked for an object, one after the other."""
MENDS_MAX = 3
"""So often a get fetches again what turned out damaged on this disk while it was written out."""
STORING, COPYING, FETCHING, WRITING, CHECKING = "storing", "copying", "fetching", "writing", "checking"


@dataclass(slots=True, eq=False)
class Transfer:
    """One put, get or check under way. `phase`: storing, copying, fetching, writing or checking; bytes are those of the phase."""

    id: str
    """Of whoever asked first; whoever asked for the same again follows it by a name of its own (`also`)."""
    kind: str
    name: str
    phase: str
    done_bytes: int = 0
    total_bytes: int = 0
    object: ObjectId = NO_OBJECT
    also: dict[str, None] = field(default_factory=dict)
    task: asyncio.Task[Any] | None = field(default=None, repr=False)

    def enter(self, phase: str, total_bytes: int = 0) -> None:
        """The next phase begins."""
        self.phase, self.done_bytes, self.total_bytes = phase, 0, total_bytes

    def progressed(self, progress: Progress) -> None:
        """The phase has come so far."""
        self.done_bytes, self.total_bytes = progress.done_bytes, progress.total_bytes


class Transfers:
    """All transfers of a node."""

    def __init__(self) -> None:
        self._running: dict[Hashable, Transfer] = {}

    def running(self) -> list[Transfer]:
        """Those under way, the oldest first."""
        return list(self._running.values())

    def find(self, transfer_id: str) -> Transfer:
        """Raises `CollaError("not_found")` when it is over, or never was."""
        for transfer in self._running.values():
            if transfer.id == transfer_id or transfer_id in transfer.also:
                return transfer
        raise CollaError("not_found", "There is no such transfer under way.", "Perhaps it is over.")

    async def run(
        self,
        what: Hashable,
        transfer: Transfer,
        work: Callable[[Transfer], Awaitable[Any]],
    ) -> Any:
        """Do the work, or wait for the same (`what`) that runs already. Raises `CollaError` (`busy`, `stopped`, …)."""
        running = self._running.get(what)
        if running is None:
            if len(self._running) >= TRANSFERS_MAX:
                raise CollaError("busy", "Too many transfers are under way.", "Try again when one is over.")
            running = transfer
            running.id = running.id[:ID_CHARS_MAX] or secrets.token_hex(8)
            self._running[what] = running
            running.task = asyncio.ensure_future(self._carry(what, work(running)))
        elif transfer.id and len(running.also) < FOLLOWERS_MAX:
            running.also[transfer.id[:ID_CHARS_MAX]] = None
        assert running.task is not None
        try:
            return await asyncio.shield(running.task)
        except asyncio.CancelledError:
            if running.task.cancelled():
                raise CollaError(
                    "stopped", "It was stopped.", "Ask again: it goes on where it stopped."
                ) from None
            raise

    async def stop(self, transfer_id: str) -> None:
        """Stop a transfer; asked for again, it goes on where it stopped. Raises `CollaError("not_found")`."""
        task = self.find(transfer_id).task
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    async def close(self) -> None:
        """The node ends: stop everything."""
        tasks = [one.task for one in self._running.values() if one.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _carry(self, what: Hashable, work: Awaitable[Any]) -> Any:
        try:
            return await work
        finally:
            del self._running[what]


class Keys:
    """Wraps and opens content keys on one node."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._key = DecryptionKey(identity.secret.seed)

    def recipients(
        self, membership: MembershipView, names: Sequence[str], me: MemberId
    ) -> tuple[MemberId, ...]:
        """The members of these names, and the one who asks. Raises `CollaError` (`unknown_member`)."""
        by_name = {member.name: member.id for member in membership.members()}
        for name in names:
            if name not in by_name:
                raise CollaError(
                    "unknown_member", f"There is no member called {name!r}.", "`colla member ls` lists them."
                )
        return tuple(sorted({me: None, **{by_name[name]: None for name in names}}))

    def seal_for(
        self,
        membership: MembershipView,
        object_id: ObjectId,
        content_key: bytes,
        members: tuple[MemberId, ...] | None,
    ) -> Sealing:
        """The content key for all computers of `members` (None: of the whole group).

        Raises `CollaError` (`too_many_recipients`).
        """
        nodes = [one.id for one in membership.nodes() if members is None or one.member in members]
        if len(nodes) > RECIPIENTS_MAX:
            raise CollaError(
                "too_many_recipients",
                f"An object can be sealed for {RECIPIENTS_MAX} computers; these members have {len(nodes)}.",
                "Name fewer members, or put it unsealed: only members can get it anyway.",
            )
        info = wrap_info(self._identity.group, object_id)
        keys = tuple(
            WrappedKey(node, wrap(node, content_key, info, os.urandom(EPHEMERAL_BYTES))) for node in nodes
        )
        return Sealing(members is None, members or (), keys)

    def open(self, sealing: Sealing, object_id: ObjectId) -> bytes | None:
        """The content key, if one is wrapped for this computer."""
        info = wrap_info(self._identity.group, object_id)
        for key in sealing.keys:
            if key.node == self._identity.node:
                try:
                    return self._key.unwrap(key.wrapped, info)
                except UnsealError:
                    return None
        return None

    def lacking(self, membership: MembershipView, sealing: Sealing) -> list[NodeId]:
        """Computers of recipients that have no key yet."""
        having = dict.fromkeys(key.node for key in sealing.keys)
        wanted = [one for one in membership.nodes() if sealing.to_group or one.member in sealing.members]
        return [one.id for one in wanted if one.id not in having]


class PutOrder(msgspec.Struct, frozen=True):
    """What to put where. `name` empty: only stored, for a service. `sealed_for` None: not sealed; empty: for the group.

    `expected`: as in `NameObject`. `exclude` leaves files of a folder out.
    """

    path: Path
    name: str = ""
    sealed_for: tuple[str, ...] | None = None
    replace: bool = False
    expected: ObjectId | None = None
    exclude: Exclude | None = None
    transfer: str = ""


class PutDone(msgspec.Struct, frozen=True):
    """The object and on how many computers it is; `records`: on how many its name is written."""

    stored: Stored
    placed: ObjectPlaced
    records: int = 0


class GetOrder(msgspec.Struct, frozen=True):
    """What to get and where to write it. `object`: that version of the name; empty: the current one."""

    name: str
    target: Path
    object: ObjectId = NOTHING
    replace: bool = False
    transfer: str = ""


class Files:
    """Carries out what people and programs ask of the group's files."""

    def __init__(
        self,
        core: Callable[[], Core],
        objects: ObjectStore,
        fetches: Fetches,
        scrubber: Scrubber,
        asking: Asking,
        post: Callable[[Event], None],
    ) -> None:
        self.transfers = Transfers()
        self._core = core
        self._objects = objects
        self._fetches = fetches
        self._scrubber = scrubber
        self._ask = asking.ask
        self._post = post
        self._keys = Keys(core().identity)

    async def close(self) -> None:
        """Stop what is under way; it can go on after the next start."""
        await self.transfers.close()

    # -- putting --------------------------------------------------------------------------------------------

    async def put(self, order: PutOrder) -> PutDone:
        """Store, copy and name. Raises `CollaError`: as `ObjectStore.put`, `Names.name`, and `no_capacity`."""
        if order.name:
            self._core().names.check(order.name, self._me(), order.expected, replace=order.replace)
        if (service := service_of(order.name)) is not None:
            self._core().programs.check(service, clean_path(order.name))
        if order.sealed_for is not None:
            self._members(order.sealed_for)
        what = ("put", order.path, order.name, order.sealed_for)
        transfer = Transfer(order.transfer, "put", order.name or order.path.name, STORING)
        done: PutDone = await self.transfers.run(what, transfer, lambda running: self._put(order, running))
        return done

    async def _put(self, order: PutOrder, transfer: Transfer) -> PutDone:
        service = service_of(order.name)
        stored = await self._objects.put(
            order.path,
            transfer.progressed,
            sealed=order.sealed_for is not None or service is not None,
            exclude=order.exclude,
        )
        with self._objects.pinned(stored.object):
            transfer.object = stored.object
            transfer.enter(COPYING, stored.size)
            self._post(ObjectStored(stored.object, stored.size))
            placed: ObjectPlaced = await self._ask(
                PlaceObject(stored.object, stored.size, service), PLACE_TIMEOUT_S
            )
            if not order.name:
                return PutDone(stored, placed)
            if not placed.copies:
                raise no_room(placed)
            sealing = self._sealing(stored, order.sealed_for)
            named = Named(
                clean_path(order.name),
                stored.object,
                stored.size,
                stored.content_bytes,
                stored.files,
                stored.folder,
                sealing,
            )
            key = Hidden(stored.key.hex()) if service is not None else None
            written: ObjectNamed = await self._ask(NameObject(named, order.expected, order.replace, key))
        return PutDone(stored, placed, written.copies)

    def _sealing(self, stored: Stored, sealed_for: tuple[str, ...] | None) -> Sealing | None:
        if sealed_for is None:
            return None
        members = self._members(sealed_for)
        return self._keys.seal_for(self._core().membership, stored.object, stored.key, members)

    def _members(self, names: tuple[str, ...]) -> tuple[MemberId, ...] | None:
        return self._keys.recipients(self._core().membership, names, self._me()) if names else None

    # -- getting --------------------------------------------------------------------------------------------

    async def get(self, order: GetOrder) -> Version:
        """Bring the object here and write it to `target`; returns what was got.

        Raises `CollaError`: `not_found`, `not_recipient`, `target_exists`, `fetch_failed`, `object_lost`,
        `quota_exceeded`, `disk_full`.
        """
        version = self.version(order.name, order.object)
        key = self._content_key(order.name, version)
        transfer = Transfer(
            order.transfer, "get", order.name, FETCHING, total_bytes=_named(version).stored_bytes
        )
        what = ("get", version.object, order.target)
        await self.transfers.run(what, transfer, lambda running: self._get(order, version, key, running))
        return version

    async def _get(self, order: GetOrder, version: Version, key: bytes, transfer: Transfer) -> None:
        def wrote(count: int) -> None:
            transfer.done_bytes += count

        with self._objects.pinned(version.object):
            for attempt in range(MENDS_MAX):
                await self._bring(version, transfer)
                transfer.enter(WRITING, _named(version).size_bytes)
                try:
                    await self._objects.give(
                        version.object, order.target, replace=order.replace, key=key, on_bytes=wrote
                    )
                except (ChunkNotHeld, CorruptChunk, ObjectIncomplete):
                    if attempt + 1 == MENDS_MAX:
                        raise
                    transfer.enter(FETCHING, _named(version).stored_bytes)
                else:
                    return

    async def read(self, name: str, object_id: ObjectId) -> AsyncIterator[bytes]:
        """The content of a named single file, opened if it is sealed. Raises as `get`, and `not_a_file`."""
        version = self.version(name, object_id)
        key = self._content_key(name, version)
        if _named(version).folder:
            raise CollaError(
                "not_a_file", f"{name!r} is a folder.", "Get it into a folder: `colla object get`."
            )
        with self._objects.pinned(version.object):
            await self._bring(version, Transfer("", "get", name, FETCHING))
            pieces = (
                self._objects.read_sealed(version.object, key) if key else self._objects.read(version.object)
            )
            async for piece in pieces:
                yield piece

    async def _bring(self, version: Version, transfer: Transfer) -> None:
        """Fetch what is missing of the object here."""
        await self.bring(version.object, version.node, transfer.progressed)

    async def bring(
        self,
        object_id: ObjectId,
        author: NodeId,
        progressed: Callable[[Progress], None] = lambda progress: None,
    ) -> None:
        """Fetch what is missing of an object that `author` put. Raises `CollaError`: `fetch_failed`, `object_lost`, `disk_full`."""
        if self._objects.has(object_id):
            return
        found: CopiesFound = await self._ask(CountCopies((object_id,)))
        core = self._core()
        likely = (*found.holders.get(object_id, ()), *core.setting.repositories_for(object_id))
        holders = list(dict.fromkeys((*likely, author, *core.presence.present())))[:HOLDERS_MAX]

        try:
            fetched = await self._fetches.fetch(object_id, holders, progressed)
        except BaseException as error:
            self._post(RemnantLeft(object_id))
            nothing_came = isinstance(error, FetchFailed) and not any(one.chunks for one in error.holders)
            if nothing_came and not found.holders.get(object_id):
                raise core.repository.loss(object_id) from error
            raise
        self._post(ObjectStored(object_id, fetched.size))

    def version(self, name: str, object_id: ObjectId = NOTHING) -> Version:
        """What the name leads to, or the version of it that led to `object_id`. Raises `CollaError("not_found")`."""
        entry = self.entry(name)
        versions = (entry.current, *entry.conflicts, *entry.earlier)
        for version in versions if object_id else (entry.current,):
            if version.named is not None and object_id in (version.object, b""):
                return version
        raise no_such_object(name)

    def entry(self, name: str) -> Entry:
        """All versions of a name. Raises `CollaError("not_found")`."""
        path = clean_path(name)
        entry = self._core().names.find(path)
        if entry is None:
            raise no_such_object(path)
        return entry

    def readable(self, version: Version) -> bool:
        """Whether this computer can open it."""
        try:
            self._content_key("", version)
        except CollaError:
            return version.named is None
        return True

    def _content_key(self, name: str, version: Version) -> bytes:
        if _named(version).under is not None:
            return self._core().programs.content_key(_named(version))
        sealing = _named(version).sealing
        if sealing is None:
            return b""
        key = self._keys.open(sealing, version.object)
        if key is None:
            hint = "Ask who put it to share it with you."
            raise CollaError("not_recipient", f"{name!r} is sealed for others.", hint)
        return key

    # -- names ----------------------------------------------------------------------------------------------

    async def remove(
        self, name: str, *, replace: bool = False, expected: ObjectId | None = None
    ) -> ObjectNamed:
        """Let the name lead nowhere; what it led to is forgotten in time. Raises as `Names.remove`."""
        done: ObjectNamed = await self._ask(RemoveName(name, expected, replace))
        return done

    async def count(self, objects: list[ObjectId]) -> dict[ObjectId, tuple[NodeId, ...]]:
        """Who of the present computers holds these objects."""
        if not objects:
            return {}
        found: CopiesFound = await self._ask(CountCopies(tuple(dict.fromkeys(objects))))
        return found.holders

    async def share(self, name: str, members: tuple[str, ...]) -> ObjectNamed:
        """Let further members (none named: the whole group) open a sealed object. Raises `CollaError`."""
        version = self.version(name)
        named = _named(version)
        if named.under is not None:
            raise CollaError(
                "not_allowed", f"{name!r} is a service's own.", "Get it, and put it under another name."
            )
        if named.sealing is None:
            raise CollaError("not_encrypted", f"{name!r} is not sealed: every member can get it.")
        key = self._content_key(name, version)
        to: tuple[MemberId, ...] | None = None
        if members and not named.sealing.to_group:
            to = tuple(sorted({*named.sealing.members, *(self._members(members) or ())}))
        return await self._reseal(version, key, to, replace=True)

    async def reseal_for_newcomers(self) -> int:
        """Give the keys of this member's sealed objects to recipients' computers that came later; how many objects.

        Of several present computers of one member the first by its id does it.
        """
        core = self._core()
        me = self._me()
        mine = [node for node in core.presence.present() if core.membership.owner_of(node) == me]
        if mine[:1] != [core.identity.node]:
            return 0
        done = 0
        for entry in list(core.names.entries()):
            named = entry.current.named
            if named is None or named.sealing is None or entry.current.member != me or entry.conflicts:
                continue
            key = self._keys.open(named.sealing, named.object)
            if key is not None and self._keys.lacking(core.membership, named.sealing):
                to = None if named.sealing.to_group else named.sealing.members
                await self._reseal(entry.current, key, to)
                done += 1
        return done

    async def _reseal(
        self, version: Version, key: bytes, members: tuple[MemberId, ...] | None, *, replace: bool = False
    ) -> ObjectNamed:
        named = _named(version)
        sealing = self._keys.seal_for(self._core().membership, named.object, key, members)
        order = NameObject(msgspec.structs.replace(named, sealing=sealing), named.object, replace)
        done: ObjectNamed = await self._ask(order)
        return done

    # -- checking -------------------------------------------------------------------------------------------

    async def check(self, transfer_id: str = "") -> Checked:
        """Read every stored chunk of this computer now; what is damaged is fetched again from others."""
        transfer = Transfer(transfer_id, "check", "", CHECKING, total_bytes=self._objects.total_bytes())

        async def work(running: Transfer) -> Checked:
            checked = await self._scrubber.check_all(running.progressed)
            await self._objects.sweep()
            return checked

        done: Checked = await self.transfers.run("check", transfer, work)
        return done

    # -- inside ---------------------------------------------------------------------------------------------

    def _me(self) -> MemberId:
        core = self._core()
        me = core.membership.owner_of(core.identity.node)
        if me is None:
            raise CollaError("not_a_member", "This computer does not belong to the group.", "Join it first.")
        return me


def no_room(placed: ObjectPlaced) -> CollaError:
    """Nobody keeps a copy (`no_capacity`)."""
    why = "; ".join(dict.fromkeys(placed.reasons)) or "no computer that is here keeps objects"
    return CollaError(
        "no_capacity",
        f"Nobody in the group could keep it: {why}.",
        "Let a computer give more of its disk: `colla node contribute --disk`.",
    )


def _named(version: Version) -> Named:
    if version.named is None:
        raise no_such_object("")
    return version.named


def is_left_out(path: str) -> bool:
    """Whether a file of a deployed folder stays at home: histories, environments and caches are no part of a service."""
    return any(part in LEFT_OUT for part in path.split("/"))
