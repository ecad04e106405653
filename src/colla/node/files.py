"""Stores, retrieves and shares the group's objects on behalf of users and services.

A put stores the files locally, requests copies on other nodes, and binds the name once as many copies as
possible are durable. If it is interrupted, repeating it resumes it. A get fetches the object from its
holders, verifies it and writes the target atomically. Local corruption found along the way is repaired from
other holders first.

Invariants:
- A transfer belongs to the node. It continues if the client disconnects, and an identical request joins it.
- At most `TRANSFERS_MAX` transfers run at a time.
- A content key is wrapped for every node of every recipient, because each node has its own key. The member
  who puts an object is always a recipient.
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
"""The maximum number of nodes that are asked for an object."""
MENDS_MAX = 3
"""How many times a get is attempted if local chunks turn out to be corrupt while the target is written."""
STORING, COPYING, FETCHING, WRITING, CHECKING = "storing", "copying", "fetching", "writing", "checking"


@dataclass(slots=True, eq=False)
class Transfer:
    """The progress of one running put, get or check of objects.

    `phase` is storing, copying, fetching, writing or checking. The byte counts refer to the current phase.
    """

    id: str
    """The ID that the first requester chose. The IDs of later, identical requests are in `alias_ids`."""
    kind: str
    name: str
    phase: str
    done_bytes: int = 0
    total_bytes: int = 0
    object: ObjectId = NO_OBJECT
    also: dict[str, None] = field(default_factory=dict)
    task: asyncio.Task[Any] | None = field(default=None, repr=False)

    def enter(self, phase: str, total_bytes: int = 0) -> None:
        """Start the next phase and reset the byte counts."""
        self.phase, self.done_bytes, self.total_bytes = phase, 0, total_bytes

    def progressed(self, progress: Progress) -> None:
        """Update the byte counts of the current phase."""
        self.done_bytes, self.total_bytes = progress.done_bytes, progress.total_bytes


class Transfers:
    """Tracks a node's running object transfers and merges identical requests."""

    def __init__(self) -> None:
        self._running: dict[Hashable, Transfer] = {}

    def running(self) -> list[Transfer]:
        """Return the running transfers, oldest first."""
        return list(self._running.values())

    def find(self, transfer_id: str) -> Transfer:
        """Return the running transfer with this ID. Raises `CollaError` (`not_found`) if there is none."""
        for transfer in self._running.values():
            if transfer.id == transfer_id or transfer_id in transfer.also:
                return transfer
        raise CollaError("not_found", "No transfer with this ID is running.", "It may have finished already.")

    async def run(
        self,
        what: Hashable,
        transfer: Transfer,
        work: Callable[[Transfer], Awaitable[Any]],
    ) -> Any:
        """Run `work(transfer)` and return its result, or join the running transfer with the same `dedup_key`.

        Raises:
            CollaError: `busy` if too many transfers are running, `stopped` if it is stopped, or an error of
                `work`.
        """
        running = self._running.get(what)
        if running is None:
            if len(self._running) >= TRANSFERS_MAX:
                raise CollaError("busy", "Too many transfers are running on this node.", "Try again when one has finished.")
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
                    "stopped", "The transfer was stopped.", "Repeat the request to resume it."
                ) from None
            raise

    async def stop(self, transfer_id: str) -> None:
        """Cancel a transfer. Repeating its request resumes it.

        Raises `CollaError` (`not_found`) for an unknown ID.
        """
        task = self.find(transfer_id).task
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    async def close(self) -> None:
        """Cancel all transfers and wait for them to end."""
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
    """Wraps the content keys of encrypted objects for recipients, and unwraps them with this node's key."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._key = DecryptionKey(identity.secret.seed)

    def recipients(
        self, membership: MembershipView, names: Sequence[str], me: MemberId
    ) -> tuple[MemberId, ...]:
        """Return the sorted IDs of the named members plus `me`. Raises `CollaError` (`unknown_member`)."""
        by_name = {member.name: member.id for member in membership.members()}
        for name in names:
            if name not in by_name:
                raise CollaError(
                    "unknown_member", f"There is no member named {name!r}.", "Run `colla member ls` to list the members."
                )
        return tuple(sorted({me: None, **{by_name[name]: None for name in names}}))

    def seal_for(
        self,
        membership: MembershipView,
        object_id: ObjectId,
        content_key: bytes,
        members: tuple[MemberId, ...] | None,
    ) -> Sealing:
        """Encrypt `content_key` for every node of `members`, or of the whole group if `members` is None.

        Raises:
            CollaError: `too_many_recipients` if there are more than `RECIPIENTS_MAX` such nodes.
        """
        nodes = [one.id for one in membership.nodes() if members is None or one.member in members]
        if len(nodes) > RECIPIENTS_MAX:
            raise CollaError(
                "too_many_recipients",
                f"An object can be encrypted for at most {RECIPIENTS_MAX} nodes, but these members have {len(nodes)}.",
                "Specify fewer recipients, or store it unencrypted. Only group members can get it either way.",
            )
        info = wrap_info(self._identity.group, object_id)
        keys = tuple(
            WrappedKey(node, wrap(node, content_key, info, os.urandom(EPHEMERAL_BYTES))) for node in nodes
        )
        return Sealing(members is None, members or (), keys)

    def open(self, sealing: Sealing, object_id: ObjectId) -> bytes | None:
        """Return the object's content key, or None if no valid key is wrapped for this node."""
        info = wrap_info(self._identity.group, object_id)
        for key in sealing.keys:
            if key.node == self._identity.node:
                try:
                    return self._key.unwrap(key.wrapped, info)
                except UnsealError:
                    return None
        return None

    def lacking(self, membership: MembershipView, sealing: Sealing) -> list[NodeId]:
        """Return the recipients' nodes for which the content key has not been wrapped yet."""
        having = dict.fromkeys(key.node for key in sealing.keys)
        wanted = [one for one in membership.nodes() if sealing.to_group or one.member in sealing.members]
        return [one.id for one in wanted if one.id not in having]


class PutOrder(msgspec.Struct, frozen=True):
    """The parameters for storing a file or directory as an object.

    Attributes:
        name: The object's name in the group. If it is empty, the object is stored without one, for a service.
        encrypted_for: The recipients' names. Empty means the whole group, and None means no encryption.
        expected: The object that the name must currently refer to. See `NameObject`.
        exclude: Selects files of a directory to skip.
    """

    path: Path
    name: str = ""
    sealed_for: tuple[str, ...] | None = None
    replace: bool = False
    expected: ObjectId | None = None
    exclude: Exclude | None = None
    transfer: str = ""


class PutDone(msgspec.Struct, frozen=True):
    """The result of a put: the stored object, its copies, and how many nodes have persisted its name."""

    stored: Stored
    placed: ObjectPlaced
    records: int = 0


class GetOrder(msgspec.Struct, frozen=True):
    """The parameters for writing a named object to `target`.

    `object` selects a version; empty means current.
    """

    name: str
    target: Path
    object: ObjectId = NOTHING
    replace: bool = False
    transfer: str = ""


class Files:
    """Performs put, get, share, remove and check requests on the group's named objects."""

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
        """Cancel all running transfers. They can be resumed after a restart."""
        await self.transfers.close()

    # -- putting --------------------------------------------------------------------------------------------

    async def put(self, order: PutOrder) -> PutDone:
        """Store a file or directory as an object, replicate it to other nodes, and bind its name.

        Raises:
            CollaError: `no_capacity` if no node accepts a copy, or an error of `ObjectStore.put` or
                `ObjectNames.bind`.
        """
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
        """Fetch a named object, write it to `options.target`, and return the version that was written.

        Raises:
            CollaError: `not_found`, `not_recipient`, `target_exists`, `fetch_failed`, `object_lost`,
                `quota_exceeded` or `disk_full`.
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
        """Yield the decrypted contents of a named single-file object, fetching it first if needed.

        Raises:
            CollaError: `not_a_file` if the object is a directory, or the same errors as `get`.
        """
        version = self.version(name, object_id)
        key = self._content_key(name, version)
        if _named(version).folder:
            raise CollaError(
                "not_a_file", f"{name!r} is a directory, not a single file.", "Download it to a directory with `colla object get`."
            )
        with self._objects.pinned(version.object):
            await self._bring(version, Transfer("", "get", name, FETCHING))
            pieces = (
                self._objects.read_sealed(version.object, key) if key else self._objects.read(version.object)
            )
            async for piece in pieces:
                yield piece

    async def _bring(self, version: Version, transfer: Transfer) -> None:
        """Fetch the chunks of this version that are missing locally."""
        await self.bring(version.object, version.node, transfer.progressed)

    async def bring(
        self,
        object_id: ObjectId,
        author: NodeId,
        progressed: Callable[[Progress], None] = lambda progress: None,
    ) -> None:
        """Fetch any missing chunks of an object from other nodes, including `author`, which stored it first.

        Raises:
            CollaError: `fetch_failed`, `object_lost` or `disk_full`.
        """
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
        """Return the current version of `name` or, if `object_id` is given, the version that refers to it.

        Raises:
            CollaError: `not_found` if there is no such version.
        """
        entry = self.entry(name)
        versions = (entry.current, *entry.conflicts, *entry.earlier)
        for version in versions if object_id else (entry.current,):
            if version.named is not None and object_id in (version.object, b""):
                return version
        raise no_such_object(name)

    def entry(self, name: str) -> Entry:
        """Return all versions of an object name. Raises `CollaError` (`not_found`) if the name is unknown."""
        path = clean_path(name)
        entry = self._core().names.find(path)
        if entry is None:
            raise no_such_object(path)
        return entry

    def readable(self, version: Version) -> bool:
        """Return whether this version needs no key or this node has its key."""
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
            hint = "Ask the member who stored it to share it with you."
            raise CollaError("not_recipient", f"{name!r} is encrypted, and this node is not one of its recipients.", hint)
        return key

    # -- names ----------------------------------------------------------------------------------------------

    async def remove(
        self, name: str, *, replace: bool = False, expected: ObjectId | None = None
    ) -> ObjectNamed:
        """Remove an object name. The object is garbage collected later. Raises like `ObjectNames.remove`."""
        done: ObjectNamed = await self._ask(RemoveName(name, expected, replace))
        return done

    async def count(self, objects: list[ObjectId]) -> dict[ObjectId, tuple[NodeId, ...]]:
        """Return, for each object, the online nodes that hold a copy."""
        if not objects:
            return {}
        found: CopiesFound = await self._ask(CountCopies(tuple(dict.fromkeys(objects))))
        return found.holders

    async def share(self, name: str, members: tuple[str, ...]) -> ObjectNamed:
        """Add recipients to an encrypted object. If `members` is empty, share it with the whole group.

        Raises:
            CollaError: The object is unknown, is not encrypted, belongs to a service, or cannot be decrypted
                here.
        """
        version = self.version(name)
        named = _named(version)
        if named.under is not None:
            raise CollaError(
                "not_allowed", f"{name!r} belongs to a service and cannot be shared.", "Download it and store it under another name."
            )
        if named.sealing is None:
            raise CollaError("not_encrypted", f"{name!r} is not encrypted, so every member can already get it.")
        key = self._content_key(name, version)
        to: tuple[MemberId, ...] | None = None
        if members and not named.sealing.to_group:
            to = tuple(sorted({*named.sealing.members, *(self._members(members) or ())}))
        return await self._reseal(version, key, to, replace=True)

    async def reseal_for_newcomers(self) -> int:
        """Wrap the keys of this member's encrypted objects for recipient nodes that joined later.

        Only the member's online node with the lowest ID does this.

        Returns:
            The number of objects that were updated.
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
        """Verify every chunk stored on this node now. Corrupt chunks are fetched again from other nodes."""
        transfer = Transfer(transfer_id, "check", "", CHECKING, total_bytes=self._objects.total_bytes())

        async def work(running: Transfer) -> Checked:
            checked = await self._scrubber.check_all(running.progressed)
            await self._objects.sweep()
            return checked

        done: Checked = await self.transfers.run("check", transfer, work)
        return done

    # -- helpers --------------------------------------------------------------------------------------------

    def _me(self) -> MemberId:
        core = self._core()
        me = core.membership.owner_of(core.identity.node)
        if me is None:
            raise CollaError("not_a_member", "This node is not a member of the group.", "Join the group first.")
        return me


def no_room(placed: ObjectPlaced) -> CollaError:
    """Build the `no_capacity` error for an object of which no node accepted a copy."""
    why = "; ".join(dict.fromkeys(placed.reasons)) or "no online node stores objects"
    return CollaError(
        "no_capacity",
        f"No node in the group could store the object: {why}.",
        "Contribute more disk space on a node with `colla node contribute --disk`.",
    )


def _named(version: Version) -> Named:
    if version.named is None:
        raise no_such_object("")
    return version.named


def is_left_out(path: str) -> bool:
    """Return whether a deploy skips this path because it is version control data, a virtualenv or a cache."""
    return any(part in LEFT_OUT for part in path.split("/"))
