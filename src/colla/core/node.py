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

from colla.core.contract.bounds import Config
from colla.core.contract.codec import NO_PROOF, Codec, Message, Proof, Timer
from colla.core.contract.effects import Answer, Durable, Effect, Notify, Refusal, Send, StoreCell
from colla.core.contract.events import (
    BookOpened,
    CarriedHere,
    Change,
    Conclusion,
    ContributionChanged,
    EnvironmentsChanged,
    Event,
    MembershipChanged,
    MessageReceived,
    Outcome,
    RecordsChanged,
    RecordsMerged,
    Request,
    Requested,
    SessionEnded,
    StopRequested,
    TimerDue,
)
from colla.core.contract.hearing import ONE_HEARS, hears, table
from colla.core.contract.outbox import Outbox
from colla.core.contract.setting import Own, Setting
from colla.core.contract.time import Instant, Rhythm
from colla.core.contract.views import Identity
from colla.core.members.admission import ADMISSION_MESSAGES, Admission
from colla.core.members.facts import check_record
from colla.core.members.membership import Administering, Membership, Newcomers
from colla.core.members.passes import Passes, register_passes
from colla.core.members.requests import MemberRequests
from colla.core.members.tickets import contacts
from colla.core.objects.copies import CopyCounting, CopyPlacing, Holdings, Upkeep
from colla.core.objects.names import Names, register_names
from colla.core.objects.programs import Programs
from colla.core.objects.repository import DiskShares, References, RepositoryAgent
from colla.core.objects.requests import ObjectRequests
from colla.core.presence.last_seen import GroupAgent
from colla.core.presence.messages import News
from colla.core.presence.neighbours import Introductions
from colla.core.presence.oddities import Clocks
from colla.core.presence.presence import Presence
from colla.core.records.book import RecordBook
from colla.core.records.sessions import Meetings, Sessions
from colla.core.records.spreading import Multicast, RecordsNews, Writes
from colla.core.records.topic import Quota, subjects_quota
from colla.core.services.ballots import Reactivation
from colla.core.services.catalogue import Catalogue, register_catalogue
from colla.core.services.dispatcher import Dispatcher
from colla.core.services.executor import Executor
from colla.core.services.keeping.inquiry import Inquiry
from colla.core.services.keeping.keeper import Keeping
from colla.core.services.locating import UserAgent
from colla.core.services.messages import SAID_BY
from colla.core.services.requests import ServiceRequests
from colla.core.services.secrets import Confidant, Keyring
from colla.core.talk.happenings import Happenings, register_events
from colla.core.talk.letters import Mailbox, register_messages
from colla.model.contribution import AgentKind, Contribution
from colla.model.errors import CollaError, InvariantViolation, full_disk
from colla.model.ids import MemberId, NodeId, ObjectId
from colla.model.record import TOPIC_CATALOGUE, TOPIC_MEMBERSHIP
from colla.model.service import Service

START_CELL = "start"
LOOPS_MAX = 10_000
"""The most messages that a node may send to itself in one step. Exceeding it indicates a bug."""


class Contribute(Request, frozen=True):
    """A request to change this node's contribution.

    It needs no other node. Response: `ContributionApplied`.
    """

    contribution: Contribution


class Contributed(msgspec.Struct, frozen=True):
    """The response to `SetContribution`: the new contribution, and how many replicas are still on
    this node.
    """

    contribution: Contribution
    replicas_left: int


class WaitingDue(Timer, frozen=True):
    """A timer that fires when a request has waited too long for permission to write."""

    request: int


class Core:
    """The deterministic state machine of one node, composed of all its subsystems."""

    def __init__(
        self,
        identity: Identity,
        config: Config,
        rng: Random,
        durable: Durable,
        held: Sequence[tuple[ObjectId, int]],
        contribution: Contribution,
        environments: tuple[str, ...] = (),
        version: str = "",
        remnants: Sequence[ObjectId] = (),
        *,
        disk_full: bool = False,
        start_before: int = 0,
    ) -> None:
        """Build the subsystems and restore their state from `durable`.

        Args:
            held: The objects on this node's disk, with their sizes in bytes.
            previous_start_number: The start number of this process's previous core, which may not have
                reached the disk.
        """
        self.identity = identity
        self.config = config
        self.own = Own(contribution, environments, disk_full)
        self.story = Story(config.story_entries_max)
        self._waiting: dict[int, Request] = {}
        start_number = max(int.from_bytes(durable.cells.get(START_CELL, b"")), start_before) + 1
        self.outbox = Outbox(start_number, disk_full=disk_full)
        self.outbox.persist(StoreCell(START_CELL, start_number.to_bytes(4)))
        self._know(rng, durable, version)
        self.setting = Setting(
            identity,
            config,
            rng,
            self.outbox,
            durable,
            self.membership,
            self.presence,
            self.book,
            self.catalogue,
            self.own,
            self.presence,
        )
        self._work(Holdings(held, remnants))
        self._hear = table(self.rooms)
        messages = [kind for kind in self._hear if issubclass(kind, Message)]
        self.codec = Codec(messages, config.frame_bytes_max)

    def _know(self, rng: Random, durable: Durable, version: str) -> None:
        """Build the subsystems for the state that all nodes share: records, membership, catalog and
        presence.
        """
        identity, config, outbox = self.identity, self.config, self.outbox
        self.book = book = with_topics(RecordBook(identity, config.records, rng, outbox, durable), config)
        self.membership = Membership(identity.group, book, book.quarantine)
        per_member_max = config.membership.computers_per_member_max
        book.judge_authors(lambda author: self.membership.has_room(author, per_member_max))
        book.bound_members(self.membership.nodes_beside, config.quotas.member_bytes)
        self.catalogue = Catalogue(
            book, self.membership, book.quarantine, lambda service: self.names.reached(service)
        )
        self.names: Names = Names(book, self.membership, self.catalogue, book.quarantine)
        self.sessions = Sessions(identity, config.records, rng, outbox, book)
        # A forwarding node can forge the origin, so multicast may carry only self-authenticating messages.
        carried = Codec((RecordsNews, News), config.frame_bytes_max)
        self.multicast = Multicast(identity, config.records, rng, outbox, carried)
        self.writes = Writes(
            identity,
            config.records,
            outbox,
            book,
            self.multicast,
            lambda: self.setting.others(),
            lambda node: self.setting.disk_full(node),
        )
        self.administering = Administering(identity.node, self.membership, book.highest_of)
        self.admission = Admission(
            identity,
            config.membership,
            outbox,
            self.membership,
            self.administering,
            book,
            self.writes,
            lambda: self.own.contribution.carries(AgentKind.GROUP) and not self.own.disk_full,
            lambda: contacts(identity.node, self.membership, self.presence),
        )
        self.presence = Presence(
            identity,
            config.presence,
            rng,
            outbox,
            self.membership,
            partial(self.multicast.spread, unbarriered=True),
            self.own,
            durable.cells,
            version,
            Rhythm(config.iterations, config.iterations.presence_at_s, rng),
        )
        self.introductions = Introductions(
            identity.node, config.presence, outbox, self.membership, self.presence, self.admission
        )

    def _work(self, holdings: Holdings) -> None:
        """Build the subsystems that do work for the group and for this node's member."""
        setting, config, outbox, writes = self.setting, self.config, self.outbox, self.writes
        references = References(self.book, self.membership, self.catalogue, self.names)
        self.holdings = holdings
        shares = DiskShares(setting, references, holdings)
        self.newcomers = Newcomers(setting, self.membership, self.book)
        placing = CopyPlacing(config.copies, outbox, self.presence.is_present, setting.name)
        counting = CopyCounting(setting.me, config.copies, outbox, holdings, setting.repositories_for)
        upkeep = Upkeep(config.copies, outbox, holdings)
        meetings = Meetings(setting, self.book, self.sessions, writes)
        self.meetings = meetings
        serving = self._serve(holdings, shares)
        self.repository = RepositoryAgent(setting, references, holdings, placing, counting, upkeep, shares)
        self.programs = Programs(setting, self.book, self.names, writes)
        self.objects = ObjectRequests(
            setting, holdings, self.names, placing, counting, writes, shares, self.programs
        )
        self.group = GroupAgent(setting)
        self.clocks = Clocks(setting)
        self.administration = MemberRequests(
            setting, self.membership, self.admission, self.administering, self.book, writes, self.presence
        )
        self.passes = Passes(setting, self.membership, writes)
        self.mailbox = Mailbox(setting, self.book, writes)
        self.happenings = Happenings(setting, self.book, writes)
        # This is the dispatch order. The core itself comes last: it announces a shutdown and runs deferred
        # requests.
        self.rooms = (
            holdings,
            self.membership,
            self.newcomers,
            self.admission,
            self.presence,
            self.introductions,
            self.multicast,
            self.sessions,
            meetings,
            writes,
            self.catalogue,
            self.administration,
            self.passes,
            self.names,
            self.programs,
            placing,
            counting,
            *serving,
            shares,
            self.repository,
            self.repository.keeping,
            self.group,
            self.clocks,
            self.objects,
            self.mailbox,
            self.happenings,
            self,
        )

    def _serve(self, holdings: Holdings, shares: DiskShares) -> tuple[object, ...]:
        """Build the subsystems that manage services, and return them in dispatch order."""
        setting = self.setting
        self.keyring = Keyring(setting)
        self.user = UserAgent(setting)
        self.executor = Executor(setting, shares, self.keyring, lambda: self.keeping)
        self.inquiry = Inquiry(setting)
        self.dispatcher = Dispatcher(setting, self.inquiry)
        masters = (self.dispatcher.master_of, self.executor.master_of)
        confidant = Confidant(setting, self.keyring, masters, self.user.look_for_master)
        self.keeping: Keeping = Keeping(
            setting, self.executor, lambda: sum(holdings.given().values()), confidant.give_seat
        )
        holdings.beside_bytes = self.keeping.disk_bytes
        return (
            ServiceRequests(setting, self.catalogue, self.writes),
            Reactivation(setting, self.catalogue, self.writes),
            self.user,
            self.executor,
            self.keeping,
            self.inquiry,
            self.dispatcher,
            confidant,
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
        """Whether the local membership records list this node."""
        return self.membership.node(self.identity.node) is not None

    def node_name(self, node: NodeId) -> str:
        """Return the node's name, or a prefix of its id if the node is unknown."""
        return self.setting.name(node)

    def shown_name(self, service: Service) -> str:
        """Return the name under which the service resolves: its short name, or `name--member`."""
        return service.name if service.short else f"{service.name}--{self.member_name(service.owner)}"

    def member_name(self, member: MemberId) -> str:
        """Return the name of a current or former member, or a prefix of the id if the member is unknown."""
        info = self.membership.member(member) or self.membership.former_member(member)
        return info.name if info is not None else member.hex()[:10]

    # Entry points.

    def start(self, now: Instant) -> list[Effect]:
        """Start all subsystems and return the initial effects. Call this once, before any `step`."""
        self.own.role = self.membership.role_of(self.identity.node)
        self.newcomers.look(now)
        self.meetings.start(now)
        self.own.steady = self.group.hours.begin(now)
        self._conclude(self.presence.start(now), now)
        self.executor.start(now)
        self.keeping.start(now)
        self.dispatcher.start(now)
        self.repository.look_soon(now)
        self.group.start(now)
        self.mailbox.start(now)
        self.happenings.start(now)
        return self._finish(now)

    def step(self, event: Event, now: Instant) -> list[Effect]:
        """Handle one event and return the effects that the runtime must perform, in order.

        Raises:
            InvariantViolationError: The core has a bug. The error includes a trace of the latest steps.
        """
        try:
            self._take(event, now)
            effects = self._finish(now)
        except InvariantViolation as error:
            raise InvariantViolation(str(error), self.story.tell()) from error
        self.story.add(now, event, effects)
        return effects

    def _take(self, event: Event, now: Instant) -> None:
        match event:
            case MessageReceived(peer=peer, message=message, proof=proof):
                self._message(peer, message, proof, now)
            case TimerDue(timer=timer, late_s=late_s):
                self._tell(type(timer), timer, late_s, now)
            case Requested(id=request_id, request=request):
                self._request(request_id, request, now)
            case _:
                self._tell(type(event), *astuple(event), now)
                if isinstance(event, Outcome) and (asker := self.outbox.asker(event)) is not None:
                    asker(event, now)

    def _finish(self, now: Instant) -> list[Effect]:
        """Deliver this node's messages to itself until none remain, and return all other effects."""
        effects: list[Effect] = []
        loops = 0
        while True:
            self._tell_changes(now)
            drained = self.outbox.drain()
            if not drained:
                return effects
            for effect in drained:
                if self.own.disk_full and isinstance(effect, Send) and type(effect.message) in SAID_BY:
                    continue  # A read-only node advertises neither dispatcher nor executor.
                if isinstance(effect, Send) and effect.to == self.identity.node:
                    loops += 1
                    if loops > LOOPS_MAX:
                        raise InvariantViolation("the rooms of one node talk to each other without end")
                    self._message(effect.to, effect.message, NO_PROOF, now)
                    continue
                if isinstance(effect, Send):
                    proof = self.presence.echoes.proof(effect.to, now)
                    effect = replace(effect, proof=proof)
                effects.append(effect)
                # Node events and API responses may also have to be published as group events.
                if isinstance(effect, Notify):
                    self.happenings.noticed(effect.notice, now)
                elif isinstance(effect, Answer):
                    self.happenings.answered(effect.id, effect.result, now)

    # Dispatch.

    def _tell(self, kind: type, *about: Any) -> None:
        """Call each handler of `kind`, dispatching the internal events that it returns before the
        next runs.
        """
        if kind not in self._hear and issubclass(kind, ONE_HEARS):
            raise InvariantViolation(f"nobody hears {kind.__name__}: {about!r}")
        for method in self._hear.get(kind, ()):
            self._conclude(method(*about), about[-1])

    def _conclude(self, conclusions: Sequence[Conclusion] | None, now: Instant) -> None:
        for one in conclusions or ():
            self._tell(type(one), *astuple(one), now)

    def _message(self, peer: NodeId, message: Message, proof: Proof, now: Instant) -> None:
        if not isinstance(message, ADMISSION_MESSAGES):
            if not self.admission.accepted(peer):
                return
            if peer != self.identity.node:
                # Any message from a peer shows that the peer is alive.
                self.presence.heard(peer, proof, now)
                agent, role = SAID_BY.get(type(message)), self.membership.role_of(peer)
                if agent is not None and role is not None and not role.lets_carry(agent):
                    return
        self._tell(type(message), peer, message, now)

    @hears(CarriedHere)
    def _carried(self, origin: NodeId, message: Message, now: Instant) -> None:
        self._tell(type(message), origin, message, now)

    @hears(RecordsMerged)
    def _merged(self, changes: object, now: Instant) -> None:
        self._tell_changes(now)

    def _tell_changes(self, now: Instant) -> None:
        while changes := self.book.take_changes():
            self._tell(RecordsChanged, changes, now)

    @hears(StopRequested)
    def _stop(self, now: Instant) -> Sequence[Conclusion]:
        """Announce the shutdown to peers, after all other subsystems have handled it."""
        return self.presence.stopping(now)

    # Requests.

    def _request(self, request_id: int, request: Request, now: Instant) -> None:
        if self.own.disk_full and request.needs_disk():
            full = full_disk()
            self.outbox.put(Answer(request_id, Refusal(full.code, full.message, full.hint)))
            return
        if isinstance(request, Change) and not self.book.writable(request.writes):
            self._wait(request_id, request, now)
            return
        self.happenings.requested(request_id, request, now)
        try:
            self._tell(type(request), request_id, request, now)
        except CollaError as error:
            self.outbox.put(Answer(request_id, Refusal(error.code, error.message, error.hint)))

    def _wait(self, request_id: int, request: Request, now: Instant) -> None:
        """Queue the request until this node is allowed to write."""
        if len(self._waiting) >= self.config.requests_pending_max:
            refusal = Refusal("busy", "Too many requests wait for this node to start.", "Try again soon.")
            self.outbox.put(Answer(request_id, refusal))
            return
        self._waiting[request_id] = request
        self.outbox.wake_in(self.config.request_timeout_s, WaitingDue(request_id), now)

    @hears(WaitingDue)
    def _waited(self, timer: WaitingDue, late_s: float, now: Instant) -> None:
        if self._waiting.pop(timer.request, None) is not None:
            why = "This computer has met nobody since it started."
            self.outbox.put(Answer(timer.request, Refusal("not_ready", why, "Try again in a few seconds.")))

    @hears(SessionEnded)
    def _met(
        self, peer: NodeId, topics: object, equal: bool, complete: bool, now: Instant
    ) -> list[Conclusion]:
        return [BookOpened()] if complete else []

    @hears(BookOpened)
    def _opened(self, now: Instant) -> None:
        """Run the requests that were waiting for permission to write."""
        if self.book.writable(TOPIC_CATALOGUE):
            released, self._waiting = self._waiting, {}
            for request_id, request in released.items():
                self._request(request_id, request, now)

    # This node's contribution.

    @hears(Contribute)
    def _contribute(self, request_id: int, request: Contribute, now: Instant) -> None:
        """Apply the owner's new contribution, without involving any other node."""
        self.own.given = request.contribution
        self._tell(ContributionChanged, now)
        left = len(self.executor.replicas())
        self.outbox.put(Answer(request_id, Contributed(request.contribution, left)))

    @hears(MembershipChanged)
    def _judge(self, now: Instant) -> list[Conclusion]:
        """Update the owner's role, which determines the agents that this node may run."""
        before = self.own.contribution
        self.own.role = self.membership.role_of(self.identity.node)
        return [] if self.own.contribution == before else [ContributionChanged()]

    @hears(EnvironmentsChanged)
    def _attach(
        self,
        kinds: tuple[str, ...],
        isolation: tuple[tuple[str, str], ...],
        unbounded: tuple[str, ...],
        now: Instant,
    ) -> list[Conclusion]:
        self.own.attach(kinds, isolation, unbounded)
        return [ContributionChanged()]


class Story:
    """A ring buffer of a node's latest events and their effects, for reporting invariant violations.

    Source: Dask's "stories".
    """

    def __init__(self, entries_max: int) -> None:
        self._entries: deque[tuple[float, Event, tuple[Effect, ...]]] = deque(maxlen=entries_max)

    def add(self, now: Instant, event: Event, effects: Sequence[Effect]) -> None:
        """Record one step."""
        self._entries.append((now.boot_s, event, tuple(effects)))

    def tell(self) -> str:
        """Return the recorded steps as text, oldest first."""
        lines: list[str] = []
        for at_s, event, effects in self._entries:
            lines.append(f"{at_s:.3f} {event!r}")
            lines.extend(f"      -> {effect!r}" for effect in effects)
        return "\n".join(lines)


def with_topics(book: RecordBook, config: Config) -> RecordBook:
    """Register all topics of a group in the record set, and return it.

    Anti-entropy syncs topics in this order, so membership and the catalog arrive first.
    """
    quotas = config.quotas
    membership = Quota(numbers_max=quotas.membership_records, earliest_logs=True)
    book.register(TOPIC_MEMBERSHIP, check_record, quota=membership)
    register_catalogue(book, subjects_quota(quotas, quotas.services))
    register_passes(book, quotas)
    register_names(
        book, subjects_quota(quotas, quotas.names), subjects_quota(quotas, quotas.names + quotas.service_keys)
    )
    register_messages(book, config.messaging, quotas)
    register_events(book, config.happenings, quotas)
    return book
