"""Takes, prunes and restores volume snapshots, serves snapshot RPCs, and purges the trash.

Invariants:
- A snapshot gets its name only after each of its objects is stored by at least one repository.
- A service's snapshots are stored one at a time, and each captures the state at the time of its request.
- A node whose clock disagrees with the others neither prunes nor purges.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final

import msgspec

from colla.client.types import BIN_DAYS, ApiError
from colla.core.contract.effects import Notice
from colla.core.contract.events import Event, ObjectStored
from colla.core.node import Core
from colla.core.objects.names import Named, service_of
from colla.core.objects.requests import NameObject, ObjectPlaced, PlaceObject
from colla.core.services.catalogue import may_change
from colla.core.services.keeping.requests import DescribeData
from colla.core.services.requests import EliminateService
from colla.environments.bridge.changes import Change
from colla.model import legacy_names
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ObjectId, ServiceId
from colla.model.keeping import DataStatus
from colla.model.service import Hidden, Service
from colla.node.chores import Chores
from colla.node.data import Data
from colla.node.durable_files import disk_errors, remove_tree
from colla.node.files import PLACE_TIMEOUT_S, Files, no_room
from colla.node.history import packs
from colla.node.history.cuts import DAY_S, HOUR_S, Cut, Note, Occasion, cuts_of, free_path, surplus
from colla.node.history.errands import ANSWER_S, HISTORY_STREAM, Errand, Reply, Talk, check_asker, unreachable
from colla.node.history.trees import Tree, checked, unsound
from colla.node.links import LinkError, Links, LinkStream
from colla.node.object_store import ObjectStore, Stored
from colla.node.runner import Asking, now

log = logging.getLogger(__name__)

LOOK_S: Final = 60.0
CUT_WAIT_S: Final = 15.0
"""How long a request waits for its snapshot. A larger snapshot continues to be stored in the background."""
CUTS_WAITING_MAX: Final = 4
"""The limit per service."""
ERRANDS_MAX: Final = 8
"""The limit on concurrent RPCs per peer."""
VERSION_LOOK_S: Final = 0.05
SIZE_TIMES: Final = 2
"""A service's snapshots may use this many times its volume size limit."""
OVERDUE_S: Final = HOUR_S
"""How long a node must be in contact with the others before it purges a service, since it may have missed a
restore from the trash.
"""


def erased_at_s(service: Service) -> float:
    """Return the Unix time from which a service in the trash may be purged, or 0 if it is not in the
    trash.
    """
    return service.binned_ms / 1000 + BIN_DAYS * DAY_S if service.binned_ms else 0.0


class Historian:
    """Takes, prunes, reads and restores volume snapshots, and purges expired services from the trash.

    Methods raise `CollaError`.
    """

    def __init__(
        self,
        folder: Path,
        core: Callable[[], Core],
        data: Data,
        objects: ObjectStore,
        files: Files,
        links: Links,
        asking: Asking,
        post: Callable[[Event], None],
        tell: Callable[[Notice], None],
    ) -> None:
        """`directory` holds temporary files while a snapshot is being packed."""
        self._folder, self._core, self._data = folder, core, data
        self._objects, self._files, self._links = objects, files, links
        self._ask, self._post, self._tell = asking.ask, post, tell
        self._chores = Chores()
        self._turns: dict[ServiceId, asyncio.Lock] = {}
        self._waiting: Counter[ServiceId] = Counter()
        self._serving: Counter[NodeId] = Counter()
        self._failed: dict[ServiceId, tuple[float, str]] = {}
        self._overdue_s: dict[ServiceId, float] = {}

    async def close(self) -> None:
        """Cancel the snapshots that are still being stored."""
        await self._chores.end()

    # -- periodic maintenance -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Remove leftover temporary files, then run maintenance every minute until canceled."""
        await asyncio.to_thread(remove_tree, self._folder)
        while True:
            await asyncio.sleep(LOOK_S)
            await self.look(time.time(), time.monotonic())

    async def look(self, wall_s: float, awake_s: float) -> None:
        """Prune old snapshots, take hourly snapshots that are due, and purge expired services from the trash.

        Args:
            wall_s: The current Unix time.
            awake_s: A monotonic time that does not advance while the computer is suspended.
        """
        overdue_s, self._overdue_s = self._overdue_s, {}
        for service in self._core().catalogue.services():
            try:
                writes = service.id in self._data.services() and self._data.seat(service.id).role == "writes"
                if writes and not self._waiting[service.id]:
                    try:
                        await self._thin(service, wall_s)
                    except CollaError as error:
                        log.warning("pruning the snapshots of %s failed; retrying in a minute: %s", service.name, error)
                    await self._cut_if_due(service, wall_s)
                if 0 < erased_at_s(service) <= wall_s and await self._may_erase(service):
                    self._overdue_s[service.id] = since_s = overdue_s.get(service.id, awake_s)
                    if awake_s - since_s >= OVERDUE_S:
                        await self._ask(EliminateService(service.id))
            except CollaError as error:
                log.warning("volume maintenance for %s failed; retrying in a minute: %s", service.name, error)

    async def _cut_if_due(self, service: Service, wall_s: float) -> None:
        last = next((cut.note for cut in self.cuts(service.id) if cut.note.at_s <= wall_s), None)
        tried_s = (last.at_s if last else 0.0, self._failed.get(service.id, (0.0, ""))[0])
        if any(at_s // HOUR_S == wall_s // HOUR_S for at_s in tried_s):
            return
        status: DataStatus = await self._ask(DescribeData(service.id))
        if status.confirmed.number and (last is None or last.position != status.confirmed):
            await self._cut(service, "hourly")

    async def _thin(self, service: Service, wall_s: float) -> None:
        core, keeps = self._core(), service.specification.keeps
        if keeps is not None and not self._doubts_clock():
            for cut in surplus(cuts_of(core.names, service.id), wall_s, SIZE_TIMES * keeps.bytes_max):
                await self._files.remove(cut.named.path, replace=True)

    def _doubts_clock(self) -> bool:
        core = self._core()
        wrong = core.clocks.wrong(now())
        return core.identity.node in wrong or 2 * len(wrong) > len(core.setting.others())

    async def _may_erase(self, service: Service) -> bool:
        """Return whether purging is allowed, and every node that could know of a restore is online."""
        core = self._core()
        if not may_change(core.membership, core.setting.member(), service.owner) or self._doubts_clock():
            return False
        status: DataStatus = await self._ask(DescribeData(service.id))
        seats = [
            seat.node for seat in status.seats if seat.role != "former" and core.membership.node(seat.node)
        ]
        knowing = seats or [one.id for one in core.membership.nodes()]
        return all(map(core.presence.is_present, knowing)) and core.catalogue.service(service.id) == service

    # -- taking snapshots -----------------------------------------------------------------------------------

    async def _cut(self, service: Service, occasion: Occasion) -> str:
        """Take a snapshot and return its name, or "" if it is still being stored."""
        if self._waiting[service.id] >= CUTS_WAITING_MAX:
            raise CollaError(
                "busy", f"Earlier snapshots of {service.name} are still being stored.", "Try again later."
            )
        held = contextlib.AsyncExitStack()
        snapshot = await held.enter_async_context(self._data.snapshot(service.id))
        note = Note(time.time(), occasion, service.specification.version, snapshot.position)
        self._waiting[service.id] += 1

        async def store() -> Cut | CollaError:
            try:
                async with held, self._turns.setdefault(service.id, asyncio.Lock()):
                    cut = await self._store(service, note, snapshot.changes(), snapshot.size_bytes)
            except CollaError as error:
                text = f"The latest snapshot of {service.name} could not be stored. {error}"
                self._failed[service.id] = (note.at_s, text)
                self._tell(Notice("snapshot_failed", text, service.id))
                return error
            finally:
                self._waiting[service.id] -= 1
            self._failed.pop(service.id, None)
            return cut

        storing = self._chores.spawn(store())
        # An import waits without a timeout, because only this snapshot has the secrets that it replaces.
        await asyncio.wait([storing], timeout=None if occasion == "import" else CUT_WAIT_S)
        made = storing.result() if storing.done() else None
        if isinstance(made, CollaError):
            raise made
        return made.name if made else ""

    async def _store(self, service: Service, note: Note, tree: Tree, size_bytes: int) -> Cut:
        scratch, placed = self._folder / service.id.hex(), list[ObjectId]()

        async def place(path: Path, *, sealed: bool = False) -> Stored:
            stored = await self._objects.put(path, sealed=sealed)
            stack.enter_context(self._objects.pinned(stored.object))
            self._post(ObjectStored(stored.object, stored.size))
            copies: ObjectPlaced = await self._ask(
                PlaceObject(stored.object, stored.size, service.id), PLACE_TIMEOUT_S
            )
            if not copies.copies:
                raise no_room(copies)
            # An unnamed object is garbage collected after an hour unless a node queries it.
            await self._files.count(placed)
            placed.append(stored.object)
            return stored

        async def place_pack(path: Path) -> ObjectId:
            return (await place(path)).object

        with disk_errors(scratch), contextlib.ExitStack() as stack:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            stack.callback(scratch.unlink, missing_ok=True)
            index = await packs.Packing(await self._reusable(service), scratch, place_pack).run(
                tree, size_bytes
            )
            index = msgspec.structs.replace(index, secrets=service.secrets)
            await asyncio.to_thread(lambda: scratch.write_bytes(packs.encode_index(index)))
            stored = await place(scratch, sealed=True)
            me = self._core().identity.node
            named = Named(
                free_path(self._core().names, service.id, me),
                stored.object,
                stored.size,
                size_bytes,
                len(index.entries),
                folder=False,
                needs=tuple((pack.object, pack.size_bytes) for pack in index.packs),
                note=msgspec.msgpack.encode(note),
            )
            await self._ask(NameObject(named, replace=True, content_key=Hidden(stored.key.hex())))
        return Cut(named, me, note)

    async def _reusable(self, service: Service) -> dict[bytes, tuple[packs.Pack, packs.Block]]:
        cuts = self.cuts(service.id)
        try:
            before = await self.index(cuts[0]) if cuts else packs.Index()
        except CollaError as error:
            log.warning(
                "storing a full snapshot of %s because the previous snapshot cannot be read: %s", service.name, error
            )
            return {}
        holders = await self._files.count([pack.object for pack in before.packs])
        return await asyncio.to_thread(
            packs.reusable, before, {one for one, nodes in holders.items() if nodes}
        )

    # -- reading snapshots ----------------------------------------------------------------------------------

    def cuts(self, service: ServiceId) -> list[Cut]:
        """Return the service's snapshots, newest first."""
        return cuts_of(self._core().names, service)

    async def index(self, cut: Cut) -> packs.Index:
        """Fetch, decrypt and decode the snapshot's index, which lists its files and blocks."""
        packed = bytearray()
        async for piece in self._files.read(cut.named.path, cut.named.object):
            packed += piece
            if len(packed) > packs.INDEX_BYTES_MAX:
                raise unsound("the snapshot index is too large")
        service = self._core().catalogue.service(service_of(cut.named.path) or ServiceId(b""))
        keeps = service.specification.keeps if service else None
        return await asyncio.to_thread(packs.decode_index, bytes(packed), keeps.bytes_max if keeps else 0)

    async def _tree(self, service: ServiceId, state: str) -> AsyncIterator[Change]:
        cut = next((one for one in self.cuts(service) if one.name == state), None)
        if cut is None:
            async with self._data.snapshot(service, state) as snapshot:
                async for change in snapshot.changes():
                    yield change
            return
        index = await self.index(cut)
        with contextlib.ExitStack() as stack:
            for pack in index.packs:
                stack.enter_context(self._objects.pinned(pack.object))
                await self._files.bring(pack.object, cut.node)
            async for change in packs.Unpacking(index, self._objects).tree():
                yield change

    # -- RPCs -----------------------------------------------------------------------------------------------

    async def read(self, node: NodeId, service: ServiceId, state: str) -> AsyncIterator[Change]:
        """Yield the contents of a snapshot or branch, read through `node`.

        An empty name reads the current volume.
        """
        errand = Errand(service, "read", state)
        async with contextlib.AsyncExitStack() as stack:
            if node == self._core().identity.node:
                await self._admit(node, errand)
                tree = self._tree(service, state)
            else:
                tree = (await self._begin(node, errand, stack)).hear_tree()
            async for change in tree:
                yield change

    async def send(self, node: NodeId, errand: Errand, tree: Tree | None = None) -> Reply:
        """Execute `request` on `node`, which may be this node, and return the response.

        Args:
            tree: The new volume contents, for a `replace` request that names no snapshot.
        """
        if node == self._core().identity.node:
            return await self._carry_out(await self._admit(node, errand), errand, tree)
        async with contextlib.AsyncExitStack() as stack:
            talk = await self._begin(node, errand, stack)
            if tree is not None:
                await talk.say_tree(tree)
            long = errand.what == "replace" or errand.occasion == "import"
            return await talk.hear(Reply, DAY_S if long else CUT_WAIT_S + ANSWER_S)

    async def _begin(self, node: NodeId, errand: Errand, stack: contextlib.AsyncExitStack) -> Talk:
        name = self._core().node_name(node)
        try:
            stream = await self._links.open_stream(node, HISTORY_STREAM)
        except LinkError as error:
            raise unreachable(name, str(error)) from None
        stack.push_async_callback(stream.abort)
        talk = Talk(stream, name)
        await talk.say(errand)
        await talk.hear(Reply)
        return talk

    async def serve(self, peer: NodeId, stream: LinkStream) -> None:
        """Serve one snapshot RPC on a stream that `peer` opened."""
        talk = Talk(stream, self._core().node_name(peer))
        self._serving[peer] += 1
        try:
            await talk.end(await self._reply(peer, talk))
        except CollaError as error:
            log.info("snapshot RPC failed: %s", error.message)
        finally:
            self._serving[peer] -= 1
            await stream.abort()

    async def _reply(self, peer: NodeId, talk: Talk) -> Reply:
        try:
            errand = await talk.hear(Errand)
            if self._serving[peer] > ERRANDS_MAX:
                raise CollaError("busy", "The node is handling too many volume requests.", "Try again in a moment.")
            service = await self._admit(peer, errand)
            await talk.say(Reply())
            if errand.what != "read":
                return await self._carry_out(service, errand, None if errand.state else talk.hear_tree())
            await talk.say_tree(self._tree(service.id, errand.state))
        except CollaError as error:
            return Reply(
                error=ApiError(legacy_names.RPC_ERROR_CODES.reversed()[error.code], error.message, error.hint)
            )
        return Reply()

    async def _admit(self, asker: NodeId, errand: Errand) -> Service:
        for _ in range(round(ANSWER_S / 2 / VERSION_LOOK_S)):
            service = self._core().catalogue.service(errand.service)
            if service is not None and service.specification.version >= errand.version:
                check_asker(self._core(), service, asker, touches=errand.what not in ("capture", "cut"))
                return service
            await asyncio.sleep(VERSION_LOOK_S)
        raise CollaError(
            "not_ready", "The node that has the volume has not received this version of the service yet.", "Try again."
        )

    async def _carry_out(self, service: Service, errand: Errand, tree: Tree | None) -> Reply:
        if errand.what == "cut":
            return Reply(await self._cut(service, errand.occasion))
        if errand.what == "replace":
            why = "before a restore"
            return Reply(
                await self._data.replace(
                    service.id, checked(tree or self._tree(service.id, errand.state)), why
                )
            )
        if errand.what == "drop":
            await self._data.drop_branch(service.id, errand.state)
            return Reply()
        report, trouble = self._data.condition(service.id), self._failed.get(service.id, (0.0, ""))[1]
        return Reply(report.how, report.why, report.trouble or trouble) if report else Reply(trouble=trouble)
