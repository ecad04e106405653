"""The node daemon, which wires the core, storage, network, environments, gateway and API together.

This module owns the startup order: storage, links, core, environments, gateway, API. Shutdown runs in reverse
order. It also holds the operations that span several components, such as changing the contribution, and the
periodic tasks. `colla up` runs `run_node`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import time
from pathlib import Path
from random import SystemRandom

import msgspec

import colla
from colla.access.forwards import Forwards
from colla.client.home import PID_NAME, put_aside
from colla.core.contract.bounds import Config
from colla.core.contract.codec import UnknownMessage
from colla.core.contract.effects import Notice
from colla.core.contract.events import (
    AddressesChanged,
    DialSlow,
    LinkClosed,
    LinkOpened,
    MessageReceived,
    ObjectDamaged,
    PeerFound,
    StopRequested,
)
from colla.core.contract.views import Identity
from colla.core.members.requests import Depart
from colla.core.node import Contribute, Contributed, Core
from colla.core.services.keeping.requests import HandOverData
from colla.environments.runtime import raise_open_files
from colla.model.contribution import Contribution, check_contribution
from colla.model.errors import CollaError
from colla.model.ids import GroupId, NodeId, ServiceId
from colla.node import last_seconds
from colla.node.api import ROUTES
from colla.node.api.routes import Api
from colla.node.attached_programs import AttachedPrograms
from colla.node.bundle_door import BUNDLE_STREAM, BundleDoor
from colla.node.chores import Chores
from colla.node.data import DATA_STREAM, Data, Surroundings, Upload
from colla.node.durable_files import has_room, unless_full
from colla.node.files import Files
from colla.node.findings import DISK_FULL, Damages
from colla.node.group_folder import Joining, add_founding
from colla.node.history.errands import HISTORY_STREAM
from colla.node.history.historian import Historian
from colla.node.house_door import NodePasses
from colla.node.last_seconds import LastSeconds
from colla.node.lid import watch_lid
from colla.node.links import LinkStream
from colla.node.links.addresses import host_names
from colla.node.links.discovery import Discovery
from colla.node.links.iroh_links import IrohLinks
from colla.node.links.relays import Relaying
from colla.node.links.router_port import RouterPort
from colla.node.logs import Notices
from colla.node.memory import keep_trimming, limit_arenas
from colla.node.object_store import Damage, ObjectStore, serve_objects
from colla.node.object_store.store import Scrubber
from colla.node.object_store.transfer import OBJECT_STREAM, Fetches
from colla.node.page import Page
from colla.node.record_store import RecordStore
from colla.node.replica_doors import GroupDoor, WaysDoor, group_access
from colla.node.replica_questions import QUESTION_STREAM, ReplicaQuestions
from colla.node.replicas import Replicas
from colla.node.runner import Asking, NodePerformer, Runner, boot_s, now
from colla.node.service_access import TUNNEL_STREAM, GatewayDoors, NodeResolver, NodeTunnels
from colla.node.settings import MEMBER_KEY, KeptSettings, read_key, read_node_key

log = logging.getLogger(__name__)

DATABASE = "group.db"
SEATS = "seats"
OWN_OBJECTS_BYTES = 32 * 1024**3
"""Disk space for the member's own objects, in addition to the space contributed to the group."""
ADDRESS_CHECK_S = 5.0
DISCOVERY_CHECK_S = 30.0
CONTACT_S = 10.0
ROOM_CHECK_S = 2.0
NAMES_LOOK_S = 0.5
NAMES_WAIT_S = 60.0
"""The time after which a started node can be expected to know all members."""
RESEAL_EVERY_S = 30.0
ENVIRONMENTS_WAIT_S = 5.0
LEAVE_WAIT_S = 30.0
DEPART_WAIT_S = 10.0


class Node:
    """A running node of one group, with all of its components. Create it with `NodeDaemon.open`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.settings = KeptSettings(folder)
        group = GroupId(bytes.fromhex(self.settings.now.group))
        self.identity = Identity(group, read_node_key(folder, self.settings.now))
        self.notices = Notices()
        self.damages = Damages(self.notices.tell)
        self.runner = Runner()
        self.asking = Asking(self.runner)
        self.started_s = time.time()
        self.stop_wanted = asyncio.Event()
        self.keep_replicas = False
        self.put_aside = False
        self._opened = False
        self._whereabouts = AddressesChanged(())
        self._whereabouts_changed = asyncio.Event()
        self._chores = Chores()
        self._stack = contextlib.AsyncExitStack()

    @classmethod
    async def open(cls, folder: Path) -> Node:
        """Load the group directory, open the storage and bind the node's UDP port.

        Raises:
            CollaError: If the settings, keys or database cannot be read, or the port cannot be bound.
        """
        node = cls(folder)
        async with contextlib.AsyncExitStack() as stack:
            await node._open_disk(stack)
            await node._open_agents(stack)
            node._open_doors(stack)
            node._opened = True
            node._stack = stack.pop_all()
        return node

    async def _open_disk(self, stack: contextlib.AsyncExitStack) -> None:
        self.store = await asyncio.to_thread(RecordStore.open, self.folder / DATABASE, self.notices.tell)
        stack.push_async_callback(self.store.close)
        quota_bytes = self.settings.now.contribution.disk_bytes + OWN_OBJECTS_BYTES
        self.objects = await ObjectStore.open(self.folder / "objects", quota_bytes, self._damaged)
        stack.push_async_callback(self.objects.close)
        self.scrubber = Scrubber(self.objects, self.folder / "objects")

    async def _open_agents(self, stack: contextlib.AsyncExitStack) -> None:
        settings, post = self.settings, self.runner.post
        self.links = await IrohLinks.bind(self.identity.secret, settings.now.port, b"colla/1", self)
        stack.push_async_callback(self.links.close)
        self.links.tell_address(settings.now.contribution.address)
        self.router = RouterPort(self.links.port, "UDP", self.identity.secret.seed, self.links.tell_opening)
        stack.push_async_callback(self.router.close)
        if settings.now.router:
            self.router.start()
        if settings.now.port != self.links.port:
            settings.change(port=self.links.port)
        self.data = self._make_data()
        stack.push_async_callback(self.data.close)
        run_folder = self.folder / last_seconds.RUN_FOLDER
        self.replicas = Replicas(
            run_folder,
            self.objects,
            post,
            lambda: self.core.contribution.unsandboxed,
            lambda kind: next((each.command for each in settings.now.programs if each.kind == kind), ()),
            lambda token: group_access(run_folder, token),
            self.identity.secret.seed,
            data=self.data,
            cpus_given=lambda member: self.core.executor.cpus_for(member),
        )
        self.core = self._make_core()
        self.fetches = Fetches(
            self.identity.node, self.objects, lambda node: self.links.open_stream(node, OBJECT_STREAM)
        )
        self.performer = NodePerformer(
            post,
            self.core.codec,
            self.links,
            self.store,
            self.objects,
            self.fetches,
            self.replicas,
            self.asking,
            self.notices,
            lambda node: self.core.node_name(node),
            self.data.perform,
        )
        stack.push_async_callback(self.performer.close)

    def _make_data(self) -> Data:
        def tell(notice: Notice) -> None:
            if known := self.core.catalogue.service(notice.service):
                notice = msgspec.structs.replace(notice, text=f"{known.specification.name}: {notice.text}")
            self.notices.tell(notice)

        def bytes_max(service: ServiceId) -> int:
            known = self.core.catalogue.service(service)
            return known.specification.keeps.bytes_max if known and known.specification.keeps else 0

        around = Surroundings(
            self.identity.node,
            self.runner.post,
            lambda node: self.links.open_stream(node, DATA_STREAM),
            tell,
            boot_s,
            bytes_max,
            lambda: self.core.contribution.disk_bytes - sum(self.core.holdings.given().values()),
            Upload(lambda: self.core.contribution.upload_bytes_per_s),
        )
        return Data(self.folder / SEATS, around, self.asking.ask)

    def _open_doors(self, stack: contextlib.AsyncExitStack) -> None:
        """Create the servers and clients through which users and workloads reach the node and the group."""

        def core() -> Core:
            return self.core  # A restart replaces the core, so look it up on each use.

        links, replicas, asking = self.links, self.replicas, self.asking
        self.files = Files(core, self.objects, self.fetches, self.scrubber, asking, self.runner.post)
        resolver = NodeResolver(core, links, asking)
        self.tunnels = tunnels = NodeTunnels(core, links, replicas.endpoint_of, self.data)
        self.forwards = Forwards(resolver, tunnels, SystemRandom())
        passes = NodePasses(core, multicast=self.settings.now.lan_discovery)
        self.gateway = GatewayDoors(resolver, tunnels, self.notices.tell, Page(ROUTES, self).answer, passes)
        self.relaying = Relaying(core, links, self.settings)
        self.questions = ReplicaQuestions(core, links, replicas, asking.ask)
        self.group_door = GroupDoor(core, replicas, asking, self.notices, self.files, resolver, self.data)
        self.historian = Historian(
            self.folder / "packing",
            core,
            self.data,
            self.objects,
            self.files,
            links,
            asking,
            self.runner.post,
            self.notices.tell,
        )
        self.ways_door = WaysDoor(
            core, replicas, self.forwards.reach, lambda: host_names(links.my_addresses()), self.data
        )
        self.bundle_door = BundleDoor(core, links, self.settings)
        self.programs = AttachedPrograms(self.settings, replicas, self.contribute)
        self.joining = Joining(self.settings, read_key(self.folder, MEMBER_KEY).seed, asking.ask)
        self.api = Api(self.folder, ROUTES, self)
        doors = (self.gateway, self.forwards, self.relaying, self.group_door, self.ways_door, self.api)
        for part in (self.files, self.historian, self.bundle_door, *doors):
            stack.push_async_callback(part.close)

    def _make_core(self, *, disk_full: bool = False, start_before: int = 0) -> Core:
        listed = self.objects.list_objects()
        durable = self.store.load()
        founding = add_founding(self.folder, self.identity.group, durable, self.notices.tell)
        core = Core(
            self.identity,
            Config(),
            SystemRandom(),
            durable,
            [(item.object, item.size) for item in listed if item.complete],
            self.settings.now.contribution,
            self.replicas.kinds(),
            colla.__version__,
            [item.object for item in listed if not item.complete],
            disk_full=disk_full,
            start_before=start_before,
        )
        if founding:
            core.outbox.persist(*founding)
        return core

    def _agents_failed(self, why: CollaError) -> None:
        self.data.fence_all()
        self.asking.refuse_all(why)
        self.notices.tell(Notice("agents_restarted", str(why)))

    def _restart_core(self) -> Core:
        """Create a new core from the state on disk. It is read-only if the disk is full.

        Until this call, the old core's views stay readable, so running services remain reachable.

        Raises:
            CollaError: If the disk fails for another reason.
        """
        disk_full = not has_room(self.folder)
        # The new core does not know the open links. Closing them makes the peers repeat their handshake.
        self.links.close_all("the node is restarting")
        self.core = self._make_core(disk_full=disk_full, start_before=self.core.outbox.start_number)
        if disk_full:
            self.notices.tell(Notice("disk_full", f"{DISK_FULL.text} {DISK_FULL.hint}"))
        self.replicas.tell_kinds()
        self.runner.post(self._whereabouts)
        return self.core

    # -- lifecycle ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run until `stop_requested` is set, then notify the group and close all components."""
        spawn, settings = self._chores.spawn, self.settings.now
        gives = settings.contribution
        last: LastSeconds | None = None
        try:
            await self.group_door.open()
            await self.ways_door.open()
            await self.replicas.set_kinds(gives.environments)
            await self.replicas.attached(ENVIRONMENTS_WAIT_S)
            for work in (self._watch_addresses(), keep_trimming(), self.scrubber.run(), self._reseal()):
                spawn(work)
            running = asyncio.create_task(
                self.runner.run(self.core, self.performer, self._restart_core, self._agents_failed),
                name="runner",
            )
            spawn(self.replicas.let_rest(self._on_call))
            spawn(self.replicas.prepare_ahead(lambda: self.core.executor.expected(now())))
            spawn(self.programs.await_sandbox())
            spawn(self._meet_contacts())
            spawn(self._discover())
            spawn(self.historian.run())
            spawn(self._watch_room())
            spawn(watch_lid(lambda: bool(self.core.keeping.keepers), self._hand_over))
            spawn(self.damages.keep_verifying(self.replicas))
            spawn(self.bundle_door.run())
            await self.gateway.open_own(settings.gateway_port, fixed=settings.gateway_port_fixed)
            await self.gateway.contribute(gives.gateway)
            await self.relaying.start(gives.relay)
            spawn(self._settle_names())
            await self.api.start()
            if settings.ticket:
                spawn(self.joining.run(lambda: self.core.joined))
            log.info("node %s of group %s is up", settings.node_name, settings.group_name)
            stopping = asyncio.create_task(self.stop_wanted.wait())
            await asyncio.wait({stopping, running}, return_when=asyncio.FIRST_COMPLETED)
            stopping.cancel()
            if running.done():
                running.result()
            last = LastSeconds()
            log.info("the node is stopping")
            if self.core.keeping.keepers and not self.keep_replicas:
                await last.wait_for(
                    "the volume handover",
                    self.asking.ask(HandOverData()),
                    self.core.config.keeping.hand_over_s,
                )
            await last.wait_for("in-flight requests", self._close_doors(), last_seconds.DOORS_BY_S)
            await last.wait_for(
                "the shutdown announcement and pending disk writes", self._goodbye(running), last_seconds.GOODBYE_BY_S
            )
        finally:
            await self._close(last or LastSeconds())

    async def _close(self, last: LastSeconds) -> None:
        self._chores.cancel()
        self.notices.close()
        grace_s = last.left_s(last_seconds.REPLICAS_BY_S)
        await last.wait_for(
            f"replicas to stop ({', '.join(self.replicas.kinds())})",
            self.replicas.close(keep_replicas=self.keep_replicas, grace_s=grace_s),
            last_seconds.ENVIRONMENTS_BY_S,
        )
        await last.wait_for("transfers to abort", self._chores.settle(), last_seconds.ENVIRONMENTS_BY_S)
        await last.wait_for("connections and files to close", self._stack.aclose(), last_seconds.FILES_BY_S)

    async def _close_doors(self) -> None:
        # End the event streams first. Closing the API would otherwise wait for them and delay the goodbye to
        # the group.
        self.notices.close()
        self.asking.refuse_all(
            CollaError("not_running", "The node is shutting down.", "Start it with `colla up`.")
        )
        await asyncio.gather(self.api.close(), self.gateway.close())

    async def _goodbye(self, running: asyncio.Task[None]) -> None:
        self.runner.post(StopRequested())
        # The core repeats its goodbye briefly, in case a datagram is lost.
        await asyncio.wait({running}, timeout=Config().goodbye_s)
        self.runner.stop()
        await running
        await self.runner.flush()

    # -- operations of the owner ----------------------------------------------------------------------------

    async def contribute(self, contribution: Contribution) -> Contributed:
        """Apply a new contribution immediately to the settings, the core and the environments.

        Raises:
            CollaError: `bad_contribution`, `bad_gateway`, `port_in_use` or `disk_full`. The stored
                contribution is then unchanged.
        """
        contribution = self._with_ids(contribution)
        for name in contribution.mere_names:
            if name not in self.settings.now.contribution.mere_names:
                hint = "Run `colla member ls` to list the members. You can add others after they have joined."
                raise CollaError("bad_contribution", f"There is no member named {name!r}.", hint)
        check_contribution(contribution)
        self.programs.check_given(contribution)
        await self.gateway.contribute(contribution.gateway)
        await self.relaying.contribute(contribution.relay)
        self.links.tell_address(contribution.address)
        self.settings.change(contribution=contribution)
        self.objects.quota_bytes = contribution.disk_bytes + OWN_OBJECTS_BYTES
        answer: Contributed = await self.asking.ask(Contribute(contribution))
        await self.replicas.set_kinds(contribution.environments)
        return answer

    def _with_ids(self, contribution: Contribution) -> Contribution:
        return contribution.calling({one.name: one.id.hex() for one in self.core.membership.members()})

    async def _settle_names(self) -> None:
        """Replace member names in the settings with ids as soon as those members are known.

        Names occur if the file was edited by hand or was written before the node joined.
        """
        waited_s = 0.0
        while (gives := self.settings.now.contribution).mere_names:
            try:
                if self._with_ids(gives) != gives:
                    await self.contribute(gives)
                elif waited_s >= NAMES_WAIT_S:
                    hint = "Set the members again with `colla node contribute --allow-member` or `--deny-member`."
                    raise CollaError("bad_contribution", "The group has no such member.", hint)
            except CollaError as error:
                text = f"The settings refer to {', '.join(gives.mere_names)}. {error}"
                self.notices.tell(Notice("member_unknown", text))
                return
            await asyncio.sleep(NAMES_LOOK_S)
            waited_s += NAMES_LOOK_S if self.core.joined else 0.0

    async def leave(self, *, at_once: bool = False, anyway: bool = False) -> None:
        """Drain this node, hand over its volumes, leave the group and request shutdown.

        Args:
            skip_drain: Do not wait for replicas to move to other nodes.
            force: Leave even if the group loses its last administrator.
        Raises:
            CollaError: `last_administrator`, unless `force` is set.
        """
        if self.core.joined:
            self.core.administering.leave(now(), anyway=anyway)
        if not at_once and self.core.setting.others():
            await LastSeconds().wait_for("replicas to move to other nodes", self._drain(), LEAVE_WAIT_S)
        if self.core.keeping.keepers:
            # Hand over first, because the group ignores a node that has left.
            await LastSeconds().wait_for("the volume handover", self._hand_over(True), LEAVE_WAIT_S)
        if self.core.joined:
            # The node leaves even if this fails. The others then see an offline node and can remove it.
            await LastSeconds().wait_for(
                "the group to be notified", self.asking.ask(Depart(anyway)), DEPART_WAIT_S
            )
        self.stop_wanted.set()

    async def _hand_over(self, leaving: bool) -> None:
        await self.asking.ask(HandOverData(leaving), self.core.config.keeping.hand_over_s)

    async def _drain(self) -> None:
        await self.asking.ask(Contribute(msgspec.structs.replace(self.core.contribution, draining=True)))
        await self.replicas.emptied(LEAVE_WAIT_S)

    # -- periodic tasks -------------------------------------------------------------------------------------

    def _on_call(self, kind: str) -> bool:
        """Return whether an active single-replica service uses this environment kind.

        Such an environment stays running, because its startup would lengthen a failover.
        """
        services = self.core.catalogue.services()
        return any(
            one.active and one.replicas == 1 and one.specification.environment == kind for one in services
        )

    async def _watch_addresses(self) -> None:
        while True:
            self._whereabouts_changed.clear()
            whereabouts = AddressesChanged(self.links.my_addresses(), self.links.reachable())
            if whereabouts != self._whereabouts:
                self._whereabouts = whereabouts
                self.runner.post(whereabouts)
            # The links report their own changes immediately, but network interfaces must be polled.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ADDRESS_CHECK_S):
                    await self._whereabouts_changed.wait()

    async def _watch_room(self) -> None:
        """Restart a read-only core when the disk has free space again."""
        while True:
            await asyncio.sleep(ROOM_CHECK_S)
            reading = self.core
            try:
                room = reading.own.disk_full and await asyncio.to_thread(has_room, self.folder)
            except CollaError as error:
                log.warning("checking free disk space failed: %s", error)
                continue
            if room and self.core is reading and not self.runner.resting:
                text = "This node's disk has free space again, so its agents are restarting."
                self.notices.tell(Notice("disk_space_recovered", text))
                self.asking.refuse_all(CollaError("not_ready", text, "Try again."))
                self.data.fence_all()
                self.runner.begin_again()

    async def _meet_contacts(self) -> None:
        """Keep dialing the peers from the join token until this node has joined."""
        peers = self.settings.now.peers
        while peers:
            for peer in peers:
                self._found(NodeId(bytes.fromhex(peer.node)), peer.addresses)
            if self.core.joined:
                return
            await asyncio.sleep(CONTACT_S)

    async def _discover(self) -> None:
        if not self.settings.now.lan_discovery:
            return
        discovery = Discovery(self.identity.group, self.identity.node, self.links.port, self._found)
        try:
            while True:
                await discovery.refresh()
                await asyncio.sleep(DISCOVERY_CHECK_S)
        finally:
            await discovery.close()

    def _found(self, node: NodeId, addresses: tuple[str, ...]) -> None:
        self.runner.post(PeerFound(node, addresses))

    async def _reseal(self) -> None:
        """Periodically share the keys of this member's encrypted objects with their recipients' new nodes."""
        while True:
            await asyncio.sleep(RESEAL_EVERY_S)
            # This fails before the node has joined or synced. The next round retries.
            with contextlib.suppress(CollaError):
                await self.files.reseal_for_newcomers()

    def _damaged(self, damage: Damage) -> None:
        self.damages.found(damage)
        if not self._opened:
            # The corruption was found while opening the store, so the core will not count these objects as
            # held.
            return
        for object_id in damage.objects:
            self.runner.post(ObjectDamaged(object_id, damage.why))

    # -- callbacks from the links (`LinkEvents`) ------------------------------------------------------------

    def link_opened(self, peer: NodeId, addresses: tuple[str, ...]) -> None:
        """Notify the core that a link to `peer` has opened."""
        self.runner.post(LinkOpened(peer, addresses))

    def link_closed(self, peer: NodeId, reason: str) -> None:
        """Notify the core that the link to `peer` has closed."""
        self.runner.post(LinkClosed(peer, reason))

    def frame_received(self, peer: NodeId, frame: bytes) -> None:
        """Decode a frame and pass it to the core. A malformed frame closes the link."""
        try:
            message, proof = self.core.codec.open(frame)
        except UnknownMessage as error:
            log.info("ignoring an unknown message from %s, which may run a newer version: %s", peer.hex()[:10], error)
        except ValueError as error:
            log.warning("disconnecting %s after a malformed frame: %s", peer.hex()[:10], error)
            self.links.close_link(peer, "malformed frame")
        else:
            self.runner.post(MessageReceived(peer, message, proof))

    def dial_slow(self, peer: NodeId) -> None:
        """Notify the core that dialing `peer` is taking unusually long."""
        self.runner.post(DialSlow(peer))

    def addresses_changed(self) -> None:
        """Trigger an immediate check of this node's addresses."""
        self._whereabouts_changed.set()

    def stream_opened(self, peer: NodeId, kind: str, stream: LinkStream) -> None:
        """Dispatch an incoming stream to the handler for its kind, or abort it if there is none."""
        if kind == OBJECT_STREAM:
            self._chores.spawn(serve_objects(stream, self.objects))
        elif kind == TUNNEL_STREAM:
            self._chores.spawn(self.tunnels.serve(peer, stream))
        elif kind == DATA_STREAM:
            self._chores.spawn(self.data.serve(peer, stream))
        elif kind == HISTORY_STREAM:
            self._chores.spawn(self.historian.serve(peer, stream))
        elif kind == BUNDLE_STREAM:
            self._chores.spawn(self.bundle_door.serve(stream))
        elif kind == QUESTION_STREAM:
            self._chores.spawn(self.questions.serve(peer, stream))
        else:
            self._chores.spawn(stream.abort())


async def run_node(folder: Path) -> int:
    """Run the node of a group directory until it is stopped, and return the exit code.

    SIGTERM, SIGINT and the API stop the node.

    Raises:
        CollaError: If the node cannot start.
    """
    limit_arenas()
    raise_open_files()
    node = await Node.open(folder)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, node.stop_wanted.set)
    wanted = asyncio.create_task(node.stop_wanted.wait())
    wanted.add_done_callback(lambda _: last_seconds.end_process_soon(folder))
    with unless_full():
        (folder / PID_NAME).write_text(f"{os.getpid()}\n")
    try:
        await node.run()
    finally:
        (folder / PID_NAME).unlink(missing_ok=True)
    if node.put_aside:
        put_aside(folder)
    return 0
