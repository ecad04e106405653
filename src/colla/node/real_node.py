"""A real node: joins agents, runner, links, disk, environments, doors and API to one process.

Owns their order of life: the disk first, then links, agents, environments, gateway and API; the other way round at
the end. What concerns several of them is here too: what the owner decides, and what is to be done now and then.
`run_node` is what `colla up` runs.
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
"""What a member's own puts may take beside what the owner gives to the group."""
ADDRESS_CHECK_S = 5.0
DISCOVERY_CHECK_S = 30.0
CONTACT_S = 10.0
ROOM_CHECK_S = 2.0
NAMES_LOOK_S = 0.5
NAMES_WAIT_S = 60.0
"""By then a computer that started has heard of all members."""
RESEAL_EVERY_S = 30.0
ENVIRONMENTS_WAIT_S = 5.0
LEAVE_WAIT_S = 30.0
DEPART_WAIT_S = 10.0


class Node:
    """One node of this computer. Make it with `Node.open`."""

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
        """Read the folder, open the disk, bind the ports. Raises `CollaError` that says what to do."""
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
        """Everything through which people and programs reach the node, and it the group."""

        def core() -> Core:
            return self.core  # Agents that start again are new ones.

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
        """Until now the views of the old agents stood: what runs here was found, though nothing could change.

        On a full disk the new ones only read. Raises `CollaError` while it fails otherwise.
        """
        disk_full = not has_room(self.folder)
        # The new agents know of no link that is open: whoever was linked greets them anew.
        self.links.close_all("the node starts again")
        self.core = self._make_core(disk_full=disk_full, start_before=self.core.outbox.start_number)
        if disk_full:
            self.notices.tell(Notice("disk_full", f"{DISK_FULL.text} {DISK_FULL.hint}"))
        self.replicas.tell_kinds()
        self.runner.post(self._whereabouts)
        return self.core

    # -- life -----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Live until `stop_wanted`; then say goodbye and close everything."""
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
            log.info("the node stops")
            if self.core.keeping.keepers and not self.keep_replicas:
                await last.wait_for(
                    "data to be handed over",
                    self.asking.ask(HandOverData()),
                    self.core.config.keeping.hand_over_s,
                )
            await last.wait_for("requests that are under way", self._close_doors(), last_seconds.DOORS_BY_S)
            await last.wait_for(
                "the goodbye, and the disk", self._goodbye(running), last_seconds.GOODBYE_BY_S
            )
        finally:
            await self._close(last or LastSeconds())

    async def _close(self, last: LastSeconds) -> None:
        self._chores.cancel()
        self.notices.close()
        grace_s = last.left_s(last_seconds.REPLICAS_BY_S)
        await last.wait_for(
            f"what runs here to end ({', '.join(self.replicas.kinds())})",
            self.replicas.close(keep_replicas=self.keep_replicas, grace_s=grace_s),
            last_seconds.ENVIRONMENTS_BY_S,
        )
        await last.wait_for("transfers to break off", self._chores.settle(), last_seconds.ENVIRONMENTS_BY_S)
        await last.wait_for("links and files to close", self._stack.aclose(), last_seconds.FILES_BY_S)

    async def _close_doors(self) -> None:
        # Followers wait for ever: closing the API waits for them in vain, while the group is told of nothing.
        self.notices.close()
        self.asking.refuse_all(
            CollaError("not_running", "This computer's node stops.", "Start it with `colla up`.")
        )
        await asyncio.gather(self.api.close(), self.gateway.close())

    async def _goodbye(self, running: asyncio.Task[None]) -> None:
        self.runner.post(StopRequested())
        # The agents repeat their goodbye for a moment, in case that a datagram is lost.
        await asyncio.wait({running}, timeout=Config().goodbye_s)
        self.runner.stop()
        await running
        await self.runner.flush()

    # -- what the owner decides -----------------------------------------------------------------------------

    async def contribute(self, contribution: Contribution) -> Contributed:
        """Take the owner's decision: to the settings, the agents and the environments, at once.

        Raises `CollaError` (`bad_contribution`, `bad_gateway`, `port_in_use`, `disk_full`), and then nothing has changed.
        """
        contribution = self._with_ids(contribution)
        for name in contribution.mere_names:
            if name not in self.settings.now.contribution.mere_names:
                hint = "`colla member ls` lists them; name others when they have joined."
                raise CollaError("bad_contribution", f"There is no member called {name!r}.", hint)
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
        """Members that the settings call by name (they were edited, or made before joining) become ids, once they are known."""
        waited_s = 0.0
        while (gives := self.settings.now.contribution).mere_names:
            try:
                if self._with_ids(gives) != gives:
                    await self.contribute(gives)
                elif waited_s >= NAMES_WAIT_S:
                    hint = "Say anew whom you mean: `colla node contribute --allow-member`, `--deny-member`."
                    raise CollaError("bad_contribution", "Nobody is called so.", hint)
            except CollaError as error:
                text = f"The settings name {', '.join(gives.mere_names)}. {error}"
                self.notices.tell(Notice("member_unknown", text))
                return
            await asyncio.sleep(NAMES_LOOK_S)
            waited_s += NAMES_LOOK_S if self.core.joined else 0.0

    async def leave(self, *, at_once: bool = False, anyway: bool = False) -> None:
        """Let the replicas move to other computers (for a while, or not), tell the group, then stop.

        Raises `CollaError("last_administrator")`, unless it shall be `anyway`.
        """
        if self.core.joined:
            self.core.administering.leave(now(), anyway=anyway)
        if not at_once and self.core.setting.others():
            await LastSeconds().wait_for("what runs here to move to others", self._drain(), LEAVE_WAIT_S)
        if self.core.keeping.keepers:
            # Once it has left, nothing counts that it says.
            await LastSeconds().wait_for("data to be handed over", self._hand_over(True), LEAVE_WAIT_S)
        if self.core.joined:
            # The owner leaves in any case; others then see a computer that is down, and may retire it.
            await LastSeconds().wait_for(
                "the group to be told", self.asking.ask(Depart(anyway)), DEPART_WAIT_S
            )
        self.stop_wanted.set()

    async def _hand_over(self, leaving: bool) -> None:
        await self.asking.ask(HandOverData(leaving), self.core.config.keeping.hand_over_s)

    async def _drain(self) -> None:
        await self.asking.ask(Contribute(msgspec.structs.replace(self.core.contribution, draining=True)))
        await self.replicas.emptied(LEAVE_WAIT_S)

    # -- what is to be done now and then --------------------------------------------------------------------

    def _on_call(self, kind: str) -> bool:
        """Whether a service of this kind runs only once: after a death people would wait for its environment to start here."""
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
            # What links learn is told at once; interfaces that come and go tell nobody.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ADDRESS_CHECK_S):
                    await self._whereabouts_changed.wait()

    async def _watch_room(self) -> None:
        """Agents that only read give way to others when the disk has room again."""
        while True:
            await asyncio.sleep(ROOM_CHECK_S)
            reading = self.core
            try:
                room = reading.own.disk_full and await asyncio.to_thread(has_room, self.folder)
            except CollaError as error:
                log.warning("looking for room: %s", error)
                continue
            if room and self.core is reading and not self.runner.resting:
                text = "This computer's disk has room again; its agents start anew."
                self.notices.tell(Notice("disk_space_recovered", text))
                self.asking.refuse_all(CollaError("not_ready", text, "Try again."))
                self.data.fence_all()
                self.runner.begin_again()

    async def _meet_contacts(self) -> None:
        """While no record says that this node belongs, the contacts of its ticket are all that it knows."""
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
        """Computers of recipients that came later get the keys of what this member sealed for them."""
        while True:
            await asyncio.sleep(RESEAL_EVERY_S)
            # Not joined, or not met anybody yet: the next time is soon enough.
            with contextlib.suppress(CollaError):
                await self.files.reseal_for_newcomers()

    def _damaged(self, damage: Damage) -> None:
        self.damages.found(damage)
        if not self._opened:
            # Found while the disk is opened: such objects do not count as held when the agents start.
            return
        for object_id in damage.objects:
            self.runner.post(ObjectDamaged(object_id, damage.why))

    # -- what links report (`LinkEvents`) -------------------------------------------------------------------

    def link_opened(self, peer: NodeId, addresses: tuple[str, ...]) -> None:
        self.runner.post(LinkOpened(peer, addresses))

    def link_closed(self, peer: NodeId, reason: str) -> None:
        self.runner.post(LinkClosed(peer, reason))

    def frame_received(self, peer: NodeId, frame: bytes) -> None:
        try:
            message, proof = self.core.codec.open(frame)
        except UnknownMessage as error:
            log.info("ignoring what %s says, a newer version perhaps: %s", peer.hex()[:10], error)
        except ValueError as error:
            log.warning("dropping %s: %s", peer.hex()[:10], error)
            self.links.close_link(peer, "malformed frame")
        else:
            self.runner.post(MessageReceived(peer, message, proof))

    def dial_slow(self, peer: NodeId) -> None:
        self.runner.post(DialSlow(peer))

    def addresses_changed(self) -> None:
        self._whereabouts_changed.set()

    def stream_opened(self, peer: NodeId, kind: str, stream: LinkStream) -> None:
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
    """Run the node of this folder until SIGTERM or SIGINT; returns the exit code. Raises `CollaError`."""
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
