"""The core of a node: its subsystems, their dispatch order, and the entry points `start` and `step`.

The real runtime and the simulator call only `start` and `step`. Events go to the methods that declare them
with `@handles` (`contract/dispatch.py`). If several subsystems handle one event, they run in the order of
`Core.subsystems`: membership, presence, services, objects, and then messaging. An effect's outcome goes to
the callback that was registered with its id (`Outbox.take_callback`).

Only handshake messages are accepted from peers that have not been admitted. Requests that write records wait
until the node has synced with a peer after its start, because its disk may have been restored from an old
copy. A node that starts with `disk_full` is read-only, and therefore makes no promises.

Invariant: each step, including all messages that the node sends to itself, finishes before the next begins.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from colla.core.alerts import dismissals, notification_log, problems, set_aside
from colla.core.alerts.conditions import ConditionEvaluator
from colla.core.alerts.dismissals import DismissalRegistry
from colla.core.alerts.notifier import AlertNotifier
from colla.core.alerts.problems import ProblemRegistry
from colla.core.alerts.set_aside import SetAsideRegistry
from colla.core.alerts.subscriptions import SubscriptionRegistry, register_alerts
from colla.core.contract.codec import NO_PROOF, LivenessProof, MessageCodec, PeerMessage, Timer
from colla.core.contract.config import CoreConfig
from colla.core.contract.context import Context, LocalNodeState
from colla.core.contract.dispatch import SINGLE_HANDLER_TYPES, build_dispatch_table, handles
from colla.core.contract.effects import (
    DialPeer,
    DurableState,
    Effect,
    Notify,
    RequestRefusal,
    Respond,
    SendToPeer,
    StoreLocalEntry,
)
from colla.core.contract.events import (
    ContributionChanged,
    CoreEvent,
    CoreRequest,
    DiskSpeedChanged,
    EffectOutcome,
    EnvironmentsChanged,
    InternalEvent,
    MembershipChanged,
    MessageReceived,
    MulticastReceived,
    RecordsChanged,
    RecordSetWritable,
    RecordsMerged,
    RequestReceived,
    RuntimesChanged,
    SessionEnded,
    SiteChosen,
    StopRequested,
    TimerDue,
    WriteRequest,
)
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant, IterationSchedule
from colla.core.contract.views import NodeIdentity
from colla.core.domains.registry import DomainRegistry, register_domains
from colla.core.members.access_tokens import AccessTokens, register_access_tokens
from colla.core.members.admission import ADMISSION_MESSAGES, AdmissionController
from colla.core.members.facts import BODY_TYPES as MEMBERSHIP_BODY_TYPES
from colla.core.members.facts import validate_membership_record
from colla.core.members.join_tokens import list_contacts
from colla.core.members.membership import Membership, MembershipAdmin, NewMemberTracker
from colla.core.members.new_nodes import NewNodeTracker
from colla.core.members.public_relays import PublicRelayRegistry, register_public_relays
from colla.core.members.python_changes import list_dependent_services
from colla.core.members.recovery_uses import RecoveryUseTracker
from colla.core.members.releases import ReleaseRegistry, register_releases
from colla.core.members.requests import MemberRequests
from colla.core.messaging.group_events import GroupEvents, register_events
from colla.core.messaging.mailbox import Mailbox, register_messages
from colla.core.objects.copies import CopyCounter, CopyPlacer, LocalObjects, ObjectGarbageCollector
from colla.core.objects.names import ObjectNames, register_names
from colla.core.objects.repository import DiskShares, ObjectReferences, RepositoryAgent
from colla.core.objects.requests import ObjectRequests
from colla.core.objects.service_objects import ServiceObjects
from colla.core.presence.anomalies import ClockSkewDetector
from colla.core.presence.failure_detector import HolePunchCoordinator
from colla.core.presence.flush_meter import FlushMeter
from colla.core.presence.last_seen import GroupAgent
from colla.core.presence.messages import PresenceUpdate
from colla.core.presence.presence import Presence
from colla.core.presence.upgrade_lock import UpgradeLock
from colla.core.records.anti_entropy import AntiEntropyScheduler, AntiEntropySessions
from colla.core.records.gossip import Multicast, RecordsPush, RecordWriter
from colla.core.records.record_set import AuthorLimits, RecordSet
from colla.core.records.topic import RecordQuota, subjects_quota
from colla.core.services.authorship import VersionSigner
from colla.core.services.ballots import ServiceReactivator
from colla.core.services.catalog import ServiceCatalog
from colla.core.services.catalog_editor import CatalogEditor
from colla.core.services.catalog_records import register_catalog
from colla.core.services.confirmations import ConfirmationWriter
from colla.core.services.default_size import DefaultSizeWatch
from colla.core.services.discovery import UserAgent
from colla.core.services.dispatcher import Dispatcher
from colla.core.services.executor import Executor
from colla.core.services.job_runs import JobRunRegistry, register_job_runs
from colla.core.services.manual_snapshots import ManualSnapshotRegistry, register_manual_snapshots
from colla.core.services.messages import REQUIRED_SENDER_AGENT
from colla.core.services.ownership_watch import OwnershipWatch
from colla.core.services.release_phase import ReleasePhaseCoordinator
from colla.core.services.requests import ServiceRequests
from colla.core.services.secrets import KeyDistributor, SecretKeyring
from colla.core.services.switchover import MoveRequester
from colla.core.services.variable_keys import VariableKeyFetcher
from colla.core.volumes.controller import VolumeSubsystem
from colla.core.volumes.status import VolumeStatusCollector
from colla.model.contribution import AgentKind, Contribution
from colla.model.errors import CollaError, InvariantViolationError, disk_full_error
from colla.model.ids import MemberId, NodeId, ObjectId
from colla.model.node_platform import UNKNOWN_PLATFORM, NodePlatform
from colla.model.record import TOPIC_CATALOG, TOPIC_MEMBERSHIP
from colla.model.runtimes import InstalledRuntimes
from colla.model.service import Service

START_ENTRY = "start"
SELF_MESSAGES_MAX = 10_000
"""The most messages that a node may send to itself in one step. Exceeding it indicates a bug."""


class SetContribution(CoreRequest, frozen=True):
    """A request to change the resources and functions that this node offers to the group (its contribution).

    It works even if no other node is online. The response is `ContributionApplied`.

    Attributes:
        restarts_uptime: Whether the owner has just said whether the node is usually on, even if as before.
    """

    contribution: Contribution
    restarts_uptime: bool = False


class ContributionApplied(msgspec.Struct, frozen=True):
    """The response to `SetContribution`.

    Attributes:
        contribution: The resources and functions that this node now offers to the group.
        replicas_left: How many of this node's replicas must still move or stop.
    """

    contribution: Contribution
    replicas_left: int


class WriteWaitExpired(Timer, frozen=True):
    """Timer that rejects an API request that has waited too long to change the group's replicated state.

    After a start, a node must synchronize with a peer before it writes, in case its disk was restored from an
    old copy. `request` is the id of the waiting request.
    """

    request: int


class Core:
    """All the protocol logic of one node, as a deterministic state machine that performs no input or output.

    The real runtime and the simulator call `start` once, and then `step` for each event, such as a message or
    a timer. Both return effects: instructions such as sending a message or writing to disk, which the caller
    carries out.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        config: CoreConfig,
        rng: Random,
        durable: DurableState,
        held: Sequence[tuple[ObjectId, int]],
        contribution: Contribution,
        environments: tuple[str, ...] = (),
        version: str = "",
        partial_objects: Sequence[ObjectId] = (),
        *,
        disk_full: bool = False,
        previous_start_number: int = 0,
        platform: NodePlatform = UNKNOWN_PLATFORM,
    ) -> None:
        """Build the subsystems and restore their state from `durable`.

        Args:
            held: The objects on this node's disk, with their sizes in bytes.
            previous_start_number: The start number of this process's previous core, which may not have
                reached the disk.
        """
        self.identity = identity
        self.config = config
        self.own = LocalNodeState(contribution, environments, disk_full, platform)
        self.trace = StepTrace(config.trace_entries_max)
        self._waiting: dict[int, CoreRequest] = {}
        start_number = (
            max(int.from_bytes(durable.local_entries.get(START_ENTRY, b"")), previous_start_number) + 1
        )
        self.outbox = Outbox(start_number, disk_full=disk_full)
        self.outbox.persist(StoreLocalEntry(START_ENTRY, start_number.to_bytes(4)))
        self._build_replicated_state(rng, durable, version)
        self.context: Context = Context(
            identity,
            config,
            rng,
            self.outbox,
            durable,
            self.membership,
            self.presence,
            self.record_set,
            self.catalog,
            self.own,
            self.presence,
            self.admission.find_peer_protocol,
        )
        self._flush_meter = FlushMeter(self.context)
        self._build_agents(
            LocalObjects(held, partial_objects, volume_bytes=lambda: self.volumes.disk_bytes())
        )
        self._handlers = build_dispatch_table(self.subsystems)
        messages = [kind for kind in self._handlers if issubclass(kind, PeerMessage)]
        self.codec = MessageCodec(messages, config.frame_bytes_max)

    def _build_replicated_state(self, rng: Random, durable: DurableState, version: str) -> None:
        """Build the subsystems for the group's shared state: records, membership, catalog and presence."""
        identity = self.identity
        config = self.config
        outbox = self.outbox
        self.record_set = record_set = register_topics(
            RecordSet(identity, config.records, rng, outbox, durable), config
        )
        self.membership = Membership(
            identity.group, record_set, record_set.quarantine, config.records.protocol_version
        )
        per_member_max = config.membership.nodes_per_member_max
        record_set.limit_authors(
            AuthorLimits(
                lambda author: self.membership.is_within_node_limit(author, per_member_max),
                self.membership.nodes_sharing_quota,
                config.quotas.member_bytes,
            )
        )
        self.catalog = ServiceCatalog(
            record_set,
            self.membership,
            record_set.quarantine,
            lambda needed: self.context.is_protocol_unused(needed),
        )
        self.names = ObjectNames(record_set, self.membership, self.catalog, record_set.quarantine)
        self.signer = VersionSigner(self.identity, self.membership)
        self.catalog_editor = CatalogEditor(
            self.catalog, self.membership, self.names.current_frontiers, self.signer
        )
        self.sessions = AntiEntropySessions(identity, config.records, rng, outbox, record_set)
        # A forwarding node can forge the origin, so multicast may carry only self-authenticating messages.
        carried = MessageCodec((RecordsPush, PresenceUpdate), config.frame_bytes_max)
        self.multicast = Multicast(identity, config.records, rng, outbox, carried)
        self.writes = RecordWriter(
            identity,
            config.records,
            outbox,
            record_set,
            self.multicast,
            lambda: self.context.online_peers(),
            lambda node: self.context.disk_full(node),
        )
        self.administering = MembershipAdmin(identity.node, self.membership, record_set.log_positions)
        self.admission = AdmissionController(
            identity,
            config.membership,
            outbox,
            self.membership,
            self.administering,
            record_set,
            self.writes,
            lambda: self.own.contribution.has_agent(AgentKind.GROUP) and not self.own.disk_full,
            lambda: list_contacts(identity.node, self.membership, self.presence),
            config.records.protocol_version,
        )
        self.presence = Presence(
            identity,
            config.presence,
            rng,
            outbox,
            self.membership,
            partial(self.multicast.send, unbarriered=True),
            self.own,
            durable.local_entries,
            version,
            IterationSchedule(config.iterations, config.iterations.presence_at_s, rng),
            config.records.protocol_version,
        )
        self.introductions = HolePunchCoordinator(
            identity.node, config.presence, outbox, self.membership, self.presence, self.admission
        )

    def _build_agents(self, holdings: LocalObjects) -> None:
        """Build the subsystems that do work for the group and for this node's member."""
        context = self.context
        config = self.config
        outbox = self.outbox
        writes = self.writes
        self.releases = ReleaseRegistry(context, writes)
        self.upgrade_lock = UpgradeLock(context, list_dependent_services)
        released = self.releases.list_objects
        references = ObjectReferences(self.record_set, self.membership, self.catalog, self.names, released)
        self.holdings = holdings
        shares = self.shares = DiskShares(context, references, holdings)
        placing = CopyPlacer(config.copies, outbox, context.can_reach, context.node_name)
        counting = CopyCounter(context.me, config.copies, outbox, holdings, context.repositories_for)
        upkeep = ObjectGarbageCollector(config.copies, outbox, holdings)
        self.meetings = meetings = AntiEntropyScheduler(context, self.record_set, self.sessions, writes)
        serving = self._build_service_subsystems(holdings, shares)
        self.repository = RepositoryAgent(context, references, holdings, placing, counting, upkeep, shares)
        self.programs = ServiceObjects(context, self.record_set, self.names, writes)
        self.objects = ObjectRequests(
            context, holdings, self.names, placing, counting, writes, shares, self.programs
        )
        self.group = GroupAgent(context)
        self.clocks = ClockSkewDetector(context)
        self._build_administration()
        self.domains = DomainRegistry(context, self.catalog, writes)
        self.confirmations = ConfirmationWriter(context, self.record_set, self.catalog, writes)
        self.mailbox = Mailbox(context, self.record_set, writes)
        self.group_events = GroupEvents(context, self.record_set, writes)
        # This is the dispatch order. The core comes last: it announces a shutdown and runs deferred requests.
        self.subsystems: tuple[object, ...] = (
            holdings,
            self.membership,
            *self._build_arrival_trackers(),
            self.admission,
            self.presence,
            self.introductions,
            self.multicast,
            self.sessions,
            meetings,
            writes,
            self.catalog,
            self.confirmations,
            self.administration,
            self.access_tokens,
            self.releases,
            self.public_relays,
            self.upgrade_lock,
            self.domains,
            self.names,
            self.programs,
            placing,
            counting,
            *serving,
            shares,
            self.repository,
            self.repository.receiver,
            self.group,
            self.clocks,
            self.objects,
            self.mailbox,
            self.group_events,
            *self._build_alert_subsystems(),
            self,
        )

    def _build_administration(self) -> None:
        """Build the subsystems through which members change the group."""
        context = self.context
        writes = self.writes
        self.administration = MemberRequests(
            context,
            self.membership,
            self.admission,
            self.administering,
            self.record_set,
            writes,
            self.presence,
        )
        self.access_tokens = AccessTokens(context, self.membership, writes)
        self.public_relays = PublicRelayRegistry(context, writes)

    def _build_arrival_trackers(self) -> tuple[object, ...]:
        """Build the subsystems that track new members and nodes, and return them in dispatch order."""
        self.newcomers = NewMemberTracker(self.context, self.membership, self.record_set)
        self.new_nodes = NewNodeTracker(self.context, self.membership)
        self.recovery_uses = RecoveryUseTracker(self.context, self.membership)
        return self.newcomers, self.new_nodes, self.recovery_uses

    def _build_alert_subsystems(self) -> tuple[object, ...]:
        """Build the subsystems that send alerts, and return them in dispatch order."""
        self.subscriptions = SubscriptionRegistry(self.context, self.writes)
        self.problems = ProblemRegistry(self.context, self.writes)
        self.ownership = OwnershipWatch(self.context, self.catalog)
        conditions = ConditionEvaluator(
            self.context,
            self.user,
            self.problems,
            self.domains,
            self.ownership,
            self.access_tokens,
            self.set_aside,
            self.releases,
        )
        self.alerts = AlertNotifier(
            self.context, self.subscriptions, conditions, self.dismissals, self.writes
        )
        return self.ownership, self.subscriptions, self.problems, self.dismissals, conditions, self.alerts

    def _build_service_subsystems(self, holdings: LocalObjects, shares: DiskShares) -> tuple[object, ...]:
        """Build the subsystems that manage services, and return them in dispatch order."""
        context = self.context
        self.keyring = SecretKeyring(context)
        self.volume_status = VolumeStatusCollector(context)
        self.user = UserAgent(context, self.volume_status)
        self.executor = Executor(
            context,
            shares,
            self.keyring,
            lambda: self.volumes,
            lambda changes, now: self.release_phases.on_replicas_changed(changes, now),
        )
        self.dispatcher = Dispatcher(context, self.volume_status)
        masters = (self.dispatcher.master_of, self.executor.master_of)
        key_distributor = KeyDistributor(context, self.keyring, masters, self.user.look_for_master)
        self.dismissals = DismissalRegistry(context, self.membership, self.writes)
        self.set_aside = SetAsideRegistry(context, self.writes, self.dismissals)
        self.volumes: VolumeSubsystem = VolumeSubsystem(
            context,
            self.executor,
            holdings.count_bytes_besides_volumes,
            key_distributor.send_to_standby,
            self.set_aside.publish,
        )
        self.moves = MoveRequester(context, self.catalog, self.user, self.executor, self.volumes)
        self.jobs = JobRunRegistry(context, self.catalog, self.writes, self.sessions)
        self.manual_snapshots = ManualSnapshotRegistry(context, self.catalog, self.writes)
        self.release_phases: ReleasePhaseCoordinator = ReleasePhaseCoordinator(
            context,
            self.writes,
            self.keyring,
            self.dispatcher.rank_release_nodes,
            self.executor.check_release_command,
            self.executor.get_replica,
        )
        return (
            ServiceRequests(context, self.catalog_editor, self.writes, self.keyring, self.volumes),
            VariableKeyFetcher(context, self.keyring),
            ServiceReactivator(context, self.catalog_editor, self.writes),
            self.user,
            self.executor,
            self.volumes,
            self.volume_status,
            self.dispatcher,
            self.moves,
            key_distributor,
            self.release_phases,
            self.jobs,
            self.manual_snapshots,
            DefaultSizeWatch(context, self.writes),
        )

    # State that the runtime and the API read.

    @property
    def contribution(self) -> Contribution:
        return self.own.contribution

    @property
    def environments(self) -> tuple[str, ...]:
        return self.own.environments

    @property
    def joined(self) -> bool:
        """Whether this node belongs to the group, according to its own copy of the membership list."""
        return self.membership.node(self.identity.node) is not None

    def node_name(self, node: NodeId) -> str:
        """Return the name of a current or former node, or a prefix of its id if the node is unknown."""
        return self.context.node_name(node)

    def display_name(self, service: Service) -> str:
        """Return the name by which users address the service.

        That is its plain name, or `NAME--OWNER` if it does not hold that name, as when another member's
        service has the same one.
        """
        return service.format_name(self.member_name(service.owner))

    def member_name(self, member: MemberId) -> str:
        """Return the name of a current or former member, or a prefix of the id if the member is unknown."""
        return self.membership.member_name(member)

    # Entry points.

    def start(self, now: Instant) -> list[Effect]:
        """Start all subsystems. Call this once, before any `step`.

        Returns:
            The first effects (instructions such as dialing a peer or setting a timer) for the caller to carry
            out.
        """
        self.own.role = self.membership.role_of(self.identity.node)
        self.newcomers.refresh(now)
        self.catalog.start(now)
        self.meetings.start(now)
        self.own.stable = self.group.uptime.begin(now, is_usually_on=self.own.configured.is_usually_on)
        self._dispatch_internal(self.presence.start(now), now)
        self.executor.start(now)
        self.volumes.start(now)
        self.dispatcher.start(now)
        self.moves.start(now)
        self.release_phases.start(now)
        self.jobs.start(now)
        self.repository.schedule_check(now)
        self.group.start(now)
        self.confirmations.review(now)
        self.mailbox.start(now)
        self.group_events.start(now)
        self.alerts.start(now)
        return self._finish(now)

    def step(self, event: CoreEvent, now: Instant) -> list[Effect]:
        """Handle one event, such as a message, a timer or an API request, and return the resulting effects.

        Effects are instructions, such as sending a message or writing to disk, that the caller must carry out
        in order.

        Raises:
            InvariantViolationError: The core has a bug. The error includes a trace of the latest steps.
        """
        try:
            self._handle_event(event, now)
            effects = self._finish(now)
        except InvariantViolationError as error:
            raise InvariantViolationError(str(error), self.trace.format()) from error
        self.trace.add(now, event, effects)
        return effects

    def _handle_event(self, event: CoreEvent, now: Instant) -> None:
        match event:
            case MessageReceived(peer=peer, message=message, proof=proof):
                self._message(peer, message, proof, now)
            case TimerDue(timer=timer, late_s=late_s):
                self.jobs.on_timer_fired(late_s, now)
                self._dispatch(type(timer), timer, late_s, now)
            case RequestReceived(id=request_id, request=request):
                self._request(request_id, request, now)
            case _:
                self._dispatch(type(event), *astuple(event), now)
                if (
                    isinstance(event, EffectOutcome)
                    and (callback := self.outbox.take_callback(event)) is not None
                ):
                    callback(event, now)

    def _finish(self, now: Instant) -> list[Effect]:
        """Deliver this node's messages to itself until none remain, and return all other effects."""
        effects: list[Effect] = []
        loops = 0
        while True:
            self._dispatch_record_changes(now)
            if self._flush_meter.observe(now):
                self._dispatch(DiskSpeedChanged, now)
            drained = self.outbox.drain()
            if not drained:
                return effects
            for effect in drained:
                if (
                    self.own.disk_full
                    and isinstance(effect, SendToPeer)
                    and type(effect.message) in REQUIRED_SENDER_AGENT
                ):
                    continue  # A read-only node advertises neither dispatcher nor executor.
                if isinstance(effect, SendToPeer) and effect.to == self.identity.node:
                    loops += 1
                    if loops > SELF_MESSAGES_MAX:
                        raise InvariantViolationError(
                            "the subsystems of this node signal each other in an endless loop"
                        )
                    self._message(effect.to, effect.message, NO_PROOF, now)
                    continue
                if self._is_pointless_dial(effect, now):
                    continue
                if isinstance(effect, SendToPeer):
                    proof = self.presence.echo_tracker.make_proof(effect.to, now)
                    effect = replace(effect, proof=proof)
                effects.append(effect)
                # Node events and API responses may also have to be published as group events.
                if isinstance(effect, Notify):
                    self.group_events.on_node_event(effect.notice, now)
                elif isinstance(effect, Respond):
                    self.group_events.on_response(effect.id, effect.result, now)

    def _is_pointless_dial(self, effect: Effect, now: Instant) -> bool:
        """Return whether the effect would open a link that the peer rejects. A message opens one too."""
        if isinstance(effect, DialPeer):
            return not self.admission.may_contact(effect.node, now)
        if isinstance(effect, SendToPeer) and not self.admission.may_contact(effect.to, now):
            # A rejection is sent on a link that the handshake has already forgotten.
            return not isinstance(effect.message, ADMISSION_MESSAGES)
        return False

    # Dispatch.

    def _dispatch(self, kind: type, *arguments: Any) -> None:
        """Call each handler of `kind`, dispatching the internal events it returns before the next runs."""
        if kind not in self._handlers and issubclass(kind, SINGLE_HANDLER_TYPES):
            raise InvariantViolationError(f"no handler for {kind.__name__}: {arguments!r}")
        for method in self._handlers.get(kind, ()):
            self._dispatch_internal(method(*arguments), arguments[-1])

    def _dispatch_internal(self, internal_events: Sequence[InternalEvent] | None, now: Instant) -> None:
        for internal_event in internal_events or ():
            self._dispatch(type(internal_event), *astuple(internal_event), now)

    def _message(self, peer: NodeId, message: PeerMessage, proof: LivenessProof, now: Instant) -> None:
        if not isinstance(message, ADMISSION_MESSAGES):
            if not self.admission.is_accepted(peer):
                return
            if peer != self.identity.node:
                # Any message from a peer shows that the peer is alive.
                self.presence.on_frame(peer, proof, now)
                agent = REQUIRED_SENDER_AGENT.get(type(message))
                role = self.membership.role_of(peer)
                if agent is not None and role is not None and not role.allows_agent(agent):
                    return
        self._dispatch(type(message), peer, message, now)

    @handles(MulticastReceived)
    def _carried(self, origin: NodeId, message: PeerMessage, now: Instant) -> None:
        self._dispatch(type(message), origin, message, now)

    @handles(RecordsMerged)
    def _on_records_merged(self, changes: object, now: Instant) -> None:
        self._dispatch_record_changes(now)

    def _dispatch_record_changes(self, now: Instant) -> None:
        while changes := self.record_set.take_changes():
            self._dispatch(RecordsChanged, changes, now)

    @handles(StopRequested)
    def _on_stop_requested(self, now: Instant) -> Sequence[InternalEvent]:
        """Announce the shutdown to peers, after all other subsystems have handled it."""
        return self.presence.announce_shutdown(now)

    # Requests.

    def _request(self, request_id: int, request: CoreRequest, now: Instant) -> None:
        if self.own.disk_full and request.needs_disk():
            full = disk_full_error()
            self.outbox.put(Respond(request_id, RequestRefusal(full.code, full.message, full.hint)))
            return
        if isinstance(request, WriteRequest) and not self.record_set.is_writable(request.record_topic):
            self._defer_request(request_id, request, now)
            return
        self.group_events.on_request(request_id, request, now)
        try:
            self._dispatch(type(request), request_id, request, now)
        except CollaError as error:
            self.outbox.put(Respond(request_id, RequestRefusal(error.code, error.message, error.hint)))

    def _defer_request(self, request_id: int, request: CoreRequest, now: Instant) -> None:
        """Queue the request until this node is allowed to write."""
        if len(self._waiting) >= self.config.requests_pending_max:
            refusal = RequestRefusal(
                "busy", "Too many requests are waiting for this node to start.", "Try again soon."
            )
            self.outbox.put(Respond(request_id, refusal))
            return
        self._waiting[request_id] = request
        self.outbox.wake_in(self.config.request_timeout_s, WriteWaitExpired(request_id), now)

    @handles(WriteWaitExpired)
    def _on_write_wait_expired(self, timer: WriteWaitExpired, late_s: float, now: Instant) -> None:
        if self._waiting.pop(timer.request, None) is not None:
            why = "This node has not reached any other node since it started."
            self.outbox.put(
                Respond(timer.request, RequestRefusal("not_ready", why, "Try again in a few seconds."))
            )

    @handles(SessionEnded)
    def _on_session_ended(
        self, peer: NodeId, topics: object, equal: bool, complete: bool, now: Instant
    ) -> list[InternalEvent]:
        return [RecordSetWritable()] if complete else []

    @handles(RecordSetWritable)
    def _on_record_set_writable(self, now: Instant) -> None:
        """Run the requests that were waiting for permission to write."""
        if self.record_set.is_writable(TOPIC_CATALOG):
            released = self._waiting
            self._waiting = {}
            for request_id, request in released.items():
                self._request(request_id, request, now)

    # This node's contribution.

    @handles(SetContribution)
    def _on_set_contribution(self, request_id: int, request: SetContribution, now: Instant) -> None:
        """Apply the owner's new contribution, without involving any other node."""
        self.own.configured = request.contribution
        if request.restarts_uptime:
            self.group.restart_uptime(now)
        self._dispatch(ContributionChanged, now)
        left = self.executor.count_leaving_replicas()
        self.outbox.put(Respond(request_id, ContributionApplied(request.contribution, left)))

    @handles(MembershipChanged)
    def _on_membership_changed(self, now: Instant) -> list[InternalEvent]:
        """Update the owner's role, which determines the agents that this node may run."""
        before = self.own.contribution
        self.own.role = self.membership.role_of(self.identity.node)
        return [] if self.own.contribution == before else [ContributionChanged()]

    @handles(RuntimesChanged)
    def _on_runtimes_changed(self, runtimes: InstalledRuntimes, now: Instant) -> list[InternalEvent]:
        self.own.runtimes = runtimes
        return [ContributionChanged()]

    @handles(SiteChosen)
    def _on_site_chosen(self, site: str, now: Instant) -> list[InternalEvent]:
        self.own.chosen_site = site
        return [ContributionChanged()]

    @handles(EnvironmentsChanged)
    def _on_environments_changed(
        self,
        kinds: tuple[str, ...],
        isolation: tuple[tuple[str, str], ...],
        unbounded: tuple[str, ...],
        untracked: tuple[str, ...],
        now: Instant,
    ) -> list[InternalEvent]:
        self.own.attach(kinds, isolation, unbounded, untracked)
        return [ContributionChanged()]


class StepTrace:
    """A ring buffer of a node's latest events and their effects, for reporting invariant violations.

    Source: Dask's "stories".
    """

    def __init__(self, entries_max: int) -> None:
        self._entries: deque[tuple[float, CoreEvent, tuple[Effect, ...]]] = deque(maxlen=entries_max)

    def add(self, now: Instant, event: CoreEvent, effects: Sequence[Effect]) -> None:
        """Remember one handled event and the instructions (effects) that it produced, dropping the oldest
        entry if full.
        """
        self._entries.append((now.boot_s, event, tuple(effects)))

    def format(self) -> str:
        """Return the recorded steps as text, oldest first."""
        lines: list[str] = []
        for at_s, event, effects in self._entries:
            lines.append(f"{at_s:.3f} {event!r}")
            lines.extend(f"      -> {effect!r}" for effect in effects)
        return "\n".join(lines)


def register_topics(record_set: RecordSet, config: CoreConfig) -> RecordSet:
    """Register every category (topic) of the group's replicated records, with its validation and quota.

    Nodes synchronize topics in the order of registration, so the lists of members and services arrive first.

    Returns:
        `record_set`, the node's store of those records.
    """
    quotas = config.quotas
    membership = RecordQuota(numbers_max=quotas.membership_records, earliest_logs=True)
    record_set.register(
        TOPIC_MEMBERSHIP, validate_membership_record, quota=membership, body_types=MEMBERSHIP_BODY_TYPES
    )
    register_catalog(record_set, subjects_quota(quotas, quotas.services))
    register_access_tokens(record_set, quotas)
    register_domains(record_set, quotas)
    register_names(
        record_set,
        subjects_quota(quotas, quotas.names),
        subjects_quota(quotas, quotas.names + quotas.service_keys),
    )
    register_messages(record_set, config.messaging, quotas)
    register_events(record_set, config.group_events, quotas)
    register_releases(record_set)
    register_public_relays(record_set)
    register_alerts(
        record_set,
        {
            notification_log.KIND_LOG: notification_log.NotificationLogBody,
            problems.KIND_PROBLEM: problems.ProblemBody,
            problems.KIND_BACKUP_DEADLINE: problems.BackupDeadlineBody,
            set_aside.KIND_SET_ASIDE: set_aside.SetAsideBody,
            dismissals.KIND_DISMISSAL: dismissals.DismissalBody,
        },
    )
    register_manual_snapshots(record_set, quotas)
    register_job_runs(record_set, quotas)
    return record_set
