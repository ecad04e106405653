"""Events that applications publish, and events about the group's members and services.

Applications publish under their own topic names (`ApplicationEventBody`). A `GroupEvent` is published by the
one responsible node: the master of a service, the executor of a replica, the admitting node, or the node on
which a member made the change. Node events that concern the whole group become such records too. The two
kinds are separate record streams, so a noisy application cannot push the group's history out of retention.
"""

from __future__ import annotations

import re
import shlex
from collections import deque
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from colla.core.contract.bounds import HappeningsConfig, QuotaConfig
from colla.core.contract.codec import Timer
from colla.core.contract.effects import Answer, DropCell, Durable, Notice, Refusal, StoreCell
from colla.core.contract.events import Change, MembershipChanged, RecordsChanged, Request, SessionEnded
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Outbox
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import RecordChange
from colla.core.members.requests import (
    Depart,
    GiveRole,
    RemoveMember,
    RenameComputer,
    RenameMember,
    RetireComputer,
)
from colla.core.records.book import RecordBook
from colla.core.records.spreading import Writes
from colla.core.records.topic import Quota, Retention
from colla.core.services.keeping.requests import TakeOver
from colla.core.services.requests import (
    AdoptService,
    CreateService,
    EliminateService,
    EntrustService,
    ModifyService,
    SetActive,
    SetReplicas,
)
from colla.core.talk.journal import HeldRequests, Journal, author_of
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import KEY_BYTES, RANDOM_ID_BYTES, MemberId, NodeId, ServiceId, random_id, short
from colla.model.record import TOPIC_EVENTS, TOPIC_HAPPENINGS, TOPIC_MESSAGES, Key, Record, encode_body

KIND_PUBLISHED, KIND_HAPPENED = "published", "happened"
GROUP_TOPIC = "group"
"""The topic name under which subscribers receive the group's own events. Applications may not use it."""
TOPIC_PATTERN = re.compile(r"[a-z0-9]([a-z0-9._-]*[a-z0-9])?")
NAME_CHARS_MAX, TEXT_CHARS_MAX = 256, 4096
"""Limits for received events. This version writes shorter ones (`GroupEventsConfig`)."""
TOLD_TO_ALL = {
    "admitted": "joined",
    "inherited": "role_changed",
    "repaired": "repaired",
    "missing_replicas": "missing",
    "missing_secrets": "missing",
    "took_over": "took_over",
    "reactivated": "reactivated",
    "replica_ready": "runs",
    "replica_stopped": "stopped",
    "refused": "refused",
    "unkept": "unkept",
    "keys_given": "keys_given",
    "branched": "branched",
}
"""Maps the kinds of node events that concern the whole group to the kinds of the resulting group events."""
ALWAYS_TOLD = ("keys_given", "exec")
"""Event kinds that belong to the audit log and are never rate-limited."""
SUBSCRIBER_CELL_PREFIX = "subscriber/"
PLACE_BYTES = 8
TRACE_CELL_PREFIX = "trace/"
SUBSCRIBER_CHARS_MAX = 64

_NO_OR_KEY = Meta(max_length=KEY_BYTES)


class Published(msgspec.Struct, frozen=True, array_like=True):
    """An event that an application published.

    `data` is JSON text, and `service` is the publisher or empty.
    """

    topic: Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
    data: bytes
    service: Annotated[ServiceId, Meta(max_length=RANDOM_ID_BYTES)] = ServiceId(b"")


class Happened(msgspec.Struct, frozen=True, array_like=True):
    """An event about the group's members, nodes or services.

    `kind` is stable and `text` is for users. The ids say what the event concerns, and may be empty.
    """

    kind: Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
    text: Annotated[str, Meta(max_length=TEXT_CHARS_MAX)]
    service: Annotated[ServiceId, Meta(max_length=RANDOM_ID_BYTES)] = ServiceId(b"")
    node: Annotated[NodeId, _NO_OR_KEY] = NodeId(b"")
    member: Annotated[MemberId, _NO_OR_KEY] = MemberId(b"")


class Trace(msgspec.Struct, frozen=True, array_like=True):
    """An event in the audit log, with the node that reported it and the Unix time in milliseconds."""

    at_ms: int
    author: NodeId
    event: Happened


_published = msgspec.msgpack.Decoder(Published)
_happened = msgspec.msgpack.Decoder(Happened)


# API requests. `wait_s` is the longest time that a long poll waits for a first result.


class PublishEvent(Change, frozen=True):
    """Request to publish an application event with JSON `data` under `topic`.

    The response is `EventPublished`.
    """

    writes: ClassVar[str] = TOPIC_MESSAGES

    topic: str
    data: bytes
    service: ServiceId = ServiceId(b"")


class EventPublished(msgspec.Struct, frozen=True):
    """The id of a published event, and the number of nodes that durably store it."""

    event: bytes
    copies: int


class FindEvents(Request, frozen=True):
    """Request for the events after position `after`, or after a subscriber's cursor. The response is
    `EventPage`.

    Empty `topics` means all topics. A new subscriber starts at the end, or with `from_start` at the oldest
    retained event. If there is no event, the request waits up to `wait_s` seconds.
    """

    after: int = 0
    subscriber: str = ""
    topics: tuple[str, ...] = ()
    past: bool = False
    limit: int = 256
    wait_s: float = 0.0

    def needs_disk(self) -> bool:
        return bool(self.subscriber)


class FoundEvent(msgspec.Struct, frozen=True):
    """One event with its journal position.

    Application events have JSON `data`; group events have `kind` and `text`.
    """

    place: int
    id: bytes
    topic: str
    author: NodeId
    member: MemberId
    at_ms: int
    data: bytes
    kind: str
    text: str
    service: ServiceId
    about_node: NodeId
    about_member: MemberId


class EventsFound(msgspec.Struct, frozen=True):
    """A page of events in order.

    The next page starts after `position`; `last` means that none is left for now.
    """

    events: tuple[FoundEvent, ...]
    place: int
    last: bool


class TakeEvents(Request, frozen=True):
    """Request to advance a subscriber's cursor to `position`. The response is `SubscriberPosition`."""

    subscriber: str
    place: int

    def needs_disk(self) -> bool:
        return True


class ForgetSubscriber(Request, frozen=True):
    """Request to delete a subscriber's cursor. The response is its last `SubscriberPosition`."""

    subscriber: str

    def needs_disk(self) -> bool:
        return True


class Subscriber(msgspec.Struct, frozen=True):
    """The journal position up to which a subscriber has acknowledged events."""

    name: str
    place: int


class TraceCommand(Request, frozen=True):
    """Request to audit a command that the node `requester` is about to run in a local replica.

    The response is None, and is sent once the audit record is on disk.
    """

    asker: NodeId
    service: ServiceId
    command: tuple[str, ...]

    def needs_disk(self) -> bool:
        return True


class FollowingDue(Timer, frozen=True):
    """Timer that ends a long poll for events. It is stale if the request was already answered."""

    request: int


class Happenings:
    """Handles requests to publish, list and subscribe to events, and publishes this node's group events."""

    TOPICS = (TOPIC_EVENTS, TOPIC_HAPPENINGS)

    def __init__(self, setting: Setting, book: RecordBook, writes: Writes) -> None:
        self._unkept: dict[ServiceId, dict[NodeId, str]] = {}
        self._unkept_place = 0
        self._setting = setting
        self._book = book
        self._writes = writes
        outbox, durable = setting.outbox, setting.durable
        self._config = setting.config.happenings
        self.subscribers = Subscribers(self._config.subscribers_max, outbox, durable)
        self.journal = Journal(
            "events",
            self.TOPICS,
            book,
            lambda record: author_of(setting.membership, record) is not None,
            outbox,
            durable,
            self.subscribers.greatest,
        )
        self._held: HeldRequests[FindEvents] = HeldRequests(self._config, outbox, FollowingDue)
        self._telling = Telling(self._config)
        self._traces = OwnTraces(self._config, outbox, durable)
        self._untold: deque[Happened] = deque(maxlen=self._config.told_pending_max)
        self._changing: dict[int, Happened] = {}

    def start(self, now: Instant) -> None:
        """Assign journal positions to events that a crash left without one."""
        self._take((), now)

    def _take(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """Update the journal after records or frontiers changed, and respond to long polls that now have
        results.
        """
        if self.journal.take(changes).placed:
            for request_id, request in self._held.all():
                found = self._find(request)
                if found.events:
                    self._held.release(request_id)
                    self._answer(request_id, found)

    @hears(RecordsChanged)
    def records_changed(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """Add new event records to the journal, and wake the long polls."""
        concerned = [change for change in changes if change.topic in self.TOPICS]
        if concerned:
            self._take(concerned, now)

    @hears(SessionEnded)
    def session_ended(self, *session: Any) -> None:
        """Update the journal and publish queued events, since a session may move frontiers and allow
        writes.
        """
        now = session[-1]
        self._take((), now)
        self._flush(now)

    @hears(MembershipChanged)
    def membership_changed(self, now: Instant) -> None:
        """Update the journal, since records of more authors may be valid now."""
        self._take((), now)

    # Requests.

    @hears(FindEvents)
    def find(self, request_id: int, request: FindEvents, now: Instant) -> None:
        """Respond with the matching events, waiting up to `wait_s` seconds if there is none yet."""
        if request.subscriber:
            self.subscribers.place(request.subscriber, 0 if request.past else self.journal.last)
        found = self._find(request)
        if found.events or not self._held.hold(request_id, request, request.wait_s, now):
            self._answer(request_id, found)

    @hears(FollowingDue)
    def following_due(self, timer: FollowingDue, late_s: float, now: Instant) -> None:
        """Respond to a long poll that has timed out."""
        request = self._held.release(timer.request)
        if request is not None:
            self._answer(timer.request, self._find(request))

    @hears(TakeEvents)
    def taken(self, request_id: int, request: TakeEvents, now: Instant) -> None:
        """Advance a subscriber's cursor, and respond with its position."""
        name = request.subscriber
        place = self.subscribers.taken(name, request.place, self.journal.last)
        self._answer(request_id, Subscriber(name, place))

    @hears(ForgetSubscriber)
    def forget(self, request_id: int, request: ForgetSubscriber, now: Instant) -> None:
        """Delete a subscriber's cursor, and respond with its last position."""
        name = request.subscriber
        place = self.subscribers.all().get(name, 0)
        self.subscribers.forget(name)
        self._answer(request_id, Subscriber(name, place))

    @hears(PublishEvent)
    def publish(self, request_id: int, request: PublishEvent, now: Instant) -> None:
        """Write an application event, and respond when it is durable.

        Raises:
            CollaError: `bad_topic` or `too_large`.
        """
        check_topic(request.topic, self._config.topic_chars_max)
        if len(request.data) > self._config.data_bytes_max:
            limit = (
                f"It may have {self._config.data_bytes_max // 1024} KiB; larger things are shared as objects."
            )
            raise CollaError("too_large", "The event's data is too long.", limit)
        event = random_id(self._setting.rng)
        items = [
            (
                Key(KIND_PUBLISHED, event),
                encode_body(Published(request.topic, request.data, request.service)),
            )
        ]
        self._writes.answer(
            request_id, TOPIC_EVENTS, items, lambda copies: EventPublished(event, copies), now
        )

    def _find(self, request: FindEvents) -> EventsFound:
        place = request.after
        if request.subscriber:
            # A long poll may outlive its subscriber, in which case it returns nothing.
            place = self.subscribers.all().get(request.subscriber, self.journal.last)
        limit = max(1, min(request.limit, self._config.found_max))
        found: list[FoundEvent] = []
        size = 0
        for at, record in self.journal.after(place):
            event = self._read(at, record)
            if event is None or (request.topics and event.topic not in request.topics):
                continue
            size += len(event.data)
            if len(found) >= limit or (found and size > self._config.found_bytes_max):
                return EventsFound(tuple(found), found[-1].place, last=False)
            found.append(event)
        return EventsFound(tuple(found), self.journal.last, last=True)

    def _read(self, place: int, record: Record) -> FoundEvent | None:
        quarantine = self._book.quarantine
        return quarantine.read("the event", record.key.subject, lambda: self._found(place, record), None)

    def _found(self, place: int, record: Record) -> FoundEvent | None:
        event, member = event_of(record), author_of(self._setting.membership, record)
        if event is None or member is None:
            return None
        published = event if isinstance(event, Published) else Published(GROUP_TOPIC, b"")
        happened = event if isinstance(event, Happened) else Happened("", "")
        return FoundEvent(
            place=place,
            id=record.key.subject,
            topic=published.topic,
            author=record.log.node,
            member=member,
            at_ms=record.stamp.wall_ms,
            data=published.data,
            kind=happened.kind,
            text=happened.text,
            service=event.service,
            about_node=happened.node,
            about_member=happened.member,
        )

    def _answer(self, request_id: int, result: Any) -> None:
        self._setting.outbox.put(Answer(request_id, result))

    # The audit log.

    @hears(TraceCommand)
    def trace_command(self, request_id: int, request: TraceCommand, now: Instant) -> None:
        """Record an exec in the audit log, and publish it as a group event.

        The group sees only the program name. The arguments may contain passwords and stay on this node.
        """
        setting = self._setting
        member = setting.membership.owner_of(request.asker) or MemberId(b"")
        who = f"{_member(setting, member)} on {setting.name(request.asker)}"
        where = f"beside {_service(setting, request.service)} on {setting.name(setting.me)}"
        brief, whole = (
            f"{who} ran {where}: {shlex.join(words)}" for words in (request.command[:1], request.command)
        )
        event = Happened("exec", brief, request.service, request.asker, member)
        self._traces.keep(Trace(now.wall_ms, setting.me, replace(event, text=whole)))
        self._tell(event, now)
        self._answer(request_id, None)

    def traces(self) -> list[Trace]:
        """Return this node's audit log, plus the audited events of other nodes that are still retained."""
        found = self._traces.all()
        for place, record in self.journal.after(0):
            one = self._read(place, record)
            if one is not None and one.kind in ALWAYS_TOLD and one.author != self._setting.me:
                event = Happened(one.kind, one.text, one.service, one.about_node, one.about_member)
                found.append(Trace(one.at_ms, one.author, event))
        return found

    def unkept(self) -> dict[ServiceId, dict[NodeId, str]]:
        """Return the nodes' warnings, since each service's last update, that it writes outside its volume."""
        for place, record in self.journal.after(self._unkept_place):
            one = self._read(place, record)
            if one is not None and one.kind == "unkept" and self._setting.catalogue.service(one.service):
                self._unkept.setdefault(one.service, {})[one.author] = one.text
            elif one is not None and one.kind in ("updated", "eliminated"):
                self._unkept.pop(one.service, None)
        self._unkept_place = self.journal.last
        return self._unkept

    # Publishing group events.

    def noticed(self, notice: Notice, now: Instant) -> None:
        """Publish a node event as a group event if it concerns the whole group and is within the rate
        limit.
        """
        kind = self._telling.kind_of(notice, now)
        if kind:
            event = event_of_notice(self._setting, kind, notice)
            if kind in ALWAYS_TOLD:
                self._traces.keep(Trace(now.wall_ms, self._setting.me, event))
            self._tell(event, now)

    def requested(self, request_id: int, request: Any, now: Instant) -> None:
        """Prepare the group event for an API request that changes the group or a service.

        It is published on success.
        """
        change = event_of_request(self._setting, request) if self._config.group_told else None
        if isinstance(request, Depart) and change is not None:
            # A node cannot publish after it has left, so publish now.
            self._tell(change, now)
        elif change is not None:
            self._changing[request_id] = change

    def answered(self, request_id: int, result: Any, now: Instant) -> None:
        """Publish the event that was prepared for a request, unless the request was rejected."""
        change = self._changing.pop(request_id, None)
        if change is not None and not isinstance(result, Refusal):
            self._tell(change, now)

    def _flush(self, now: Instant) -> None:
        """Publish the queued group events while writes are possible."""
        setting = self._setting
        while self._untold and self._book.writable(TOPIC_HAPPENINGS):
            event = with_service(self._setting, self._untold[0])
            try:
                self._writes.submit(
                    TOPIC_HAPPENINGS,
                    [(Key(KIND_HAPPENED, random_id(setting.rng)), encode_body(event))],
                    now,
                )
            except CollaError:
                return
            self._untold.popleft()

    def _tell(self, event: Happened, now: Instant) -> None:
        text = event.text[: self._config.text_chars_max]
        self._untold.append(replace(event, text=text))
        self._flush(now)


def event_of(record: Record) -> Published | Happened | None:
    """Decode the event in a stored record. Return None if its kind is unknown in its topic."""
    what = (record.log.topic, record.key.kind)
    if what == (TOPIC_EVENTS, KIND_PUBLISHED):
        return _published.decode(record.body)
    if what == (TOPIC_HAPPENINGS, KIND_HAPPENED):
        return _happened.decode(record.body)
    return None


def check_topic(topic: str, chars_max: int) -> str:
    """Return `topic` if applications may use it as a topic name, or else raise `CollaError("bad_topic")`."""
    if topic == GROUP_TOPIC or len(topic) > chars_max or TOPIC_PATTERN.fullmatch(topic) is None:
        raise CollaError(
            "bad_topic",
            f"{topic!r} cannot name a topic of events.",
            f"Use 1 to {chars_max} lower-case letters, digits, dots and hyphens, as in 'shop.orders', but not 'group'.",
        )
    return topic


class Subscribers:
    """Durable cursors that record up to which journal position each local subscriber has acknowledged events.

    A subscriber is a name that an application chooses, and it exists until it is removed. Its cursor moves
    only on acknowledgment, so delivery is at least once: an application that crashes earlier receives the
    events again.
    """

    def __init__(self, subscribers_max: int, outbox: Outbox, durable: Durable) -> None:
        self._subscribers_max = subscribers_max
        self._outbox = outbox
        self._places: dict[str, int] = {
            name.removeprefix(SUBSCRIBER_CELL_PREFIX): int.from_bytes(durable.cells[name])
            for name in sorted(durable.cells)
            if name.startswith(SUBSCRIBER_CELL_PREFIX)
        }

    def all(self) -> dict[str, int]:
        """Return the cursor position of every subscriber, by name."""
        return dict(self._places)

    @property
    def greatest(self) -> int:
        """The highest position of any cursor, or 0 if there is none."""
        return max(self._places.values(), default=0)

    def place(self, name: str, first: int) -> int:
        """Return the subscriber's position, creating its cursor at position `first` if it is new.

        Raises:
            CollaError: `bad_subscriber` for an invalid name, or `busy` if there are too many subscribers.
        """
        known = self._places.get(name)
        if known is not None:
            return known
        if not 1 <= len(name) <= SUBSCRIBER_CHARS_MAX or not name.isprintable():
            raise CollaError(
                "bad_subscriber",
                f"The name of a subscriber has 1 to {SUBSCRIBER_CHARS_MAX} printable characters.",
                "Choose one that stays the same whenever your program runs.",
            )
        if len(self._places) >= self._subscribers_max:
            raise CollaError(
                "busy",
                "This computer has too many subscribers.",
                "Forget those that no program uses any more.",
            )
        self._put(name, first)
        return first

    def taken(self, name: str, place: int, last: int) -> int:
        """Advance a cursor to `position` and return its new position. It never moves backward or beyond
        `last`.

        Raises:
            CollaError: `not_found` if there is no such subscriber.
        """
        known = self._known(name)
        if known < place <= last:
            self._put(name, place)
        return self._places[name]

    def forget(self, name: str) -> None:
        """Delete a subscriber's cursor, or raise `CollaError("not_found")`."""
        self._known(name)
        del self._places[name]
        self._outbox.persist(DropCell(SUBSCRIBER_CELL_PREFIX + name))

    def _known(self, name: str) -> int:
        if name not in self._places:
            raise CollaError("not_found", f"There is no subscriber called {name!r} on this computer.")
        return self._places[name]

    def _put(self, name: str, place: int) -> None:
        self._places[name] = place
        self._outbox.persist(StoreCell(SUBSCRIBER_CELL_PREFIX + name, place.to_bytes(PLACE_BYTES)))


class OwnTraces:
    """This node's latest audit records of each kind, stored locally so that other events cannot displace
    them.
    """

    def __init__(self, config: HappeningsConfig, outbox: Outbox, durable: Durable) -> None:
        self._config = config
        self._outbox = outbox
        self._kept: dict[int, Trace] = {}
        for name in sorted(name for name in durable.cells if name.startswith(TRACE_CELL_PREFIX)):
            try:
                number = int(name.removeprefix(TRACE_CELL_PREFIX), 16)
                self._kept[number] = msgspec.msgpack.decode(durable.cells[name], type=Trace)
            except (ValueError, *UNDECODABLE):
                outbox.notify("trace_damaged", "A line of this computer's audit cannot be read any more.")
                outbox.persist(DropCell(name))

    def all(self) -> list[Trace]:
        """Return all audit records, oldest first."""
        return list(self._kept.values())

    def keep(self, trace: Trace) -> None:
        """Persist an audit record, and drop the oldest of its kind beyond the limit."""
        event, number = trace.event, max(self._kept, default=0) + 1
        self._kept[number] = trace = replace(
            trace, event=replace(event, text=event.text[: self._config.trace_chars_max])
        )
        self._outbox.persist(StoreCell(f"{TRACE_CELL_PREFIX}{number:016x}", msgspec.msgpack.encode(trace)))
        alike = [at for at, one in self._kept.items() if one.event.kind == event.kind]
        for old in alike[: -self._config.traces_kept]:
            del self._kept[old]
            self._outbox.persist(DropCell(f"{TRACE_CELL_PREFIX}{old:016x}"))


class Telling:
    """Decides which node events become group events, and rate-limits them.

    A node event concerns the whole group if it comes from the responsible node: the master of a service, the
    executor of a replica, or the admitting node. A token bucket for each kind and service or node stops a
    flapping condition from pushing other events out of retention.
    """

    def __init__(self, config: HappeningsConfig) -> None:
        self._config = config
        self._buckets: dict[tuple[str, bytes], tuple[float, float]] = {}

    def kind_of(self, notice: Notice, now: Instant) -> str:
        """Return the kind of group event to publish for `node_event`, or "" if there is none or it is
        rate-limited.
        """
        kind = TOLD_TO_ALL.get(notice.kind, "") if self._config.group_told else ""
        if not kind or kind in ALWAYS_TOLD:
            return kind
        about = (kind, bytes(notice.service or notice.node))
        left, at_s = self._buckets.pop(about, (float(self._config.told_at_once_max), now.boot_s))
        left = min(
            float(self._config.told_at_once_max), left + (now.boot_s - at_s) / self._config.told_again_s
        )
        enough = left >= 1.0
        self._buckets[about] = (left - 1.0 if enough else left, now.boot_s)
        while len(self._buckets) > self._config.told_about_max:
            del self._buckets[next(iter(self._buckets))]
        return kind if enough else ""


# Turning API requests and node events into group events.


CREATED = "created"


def event_of_request(setting: Setting, request: Any) -> Happened | None:
    """Return the group event to publish when an API request succeeds, or None if the request causes none."""
    me = setting.membership.owner_of(setting.me)
    if me is None:
        return None
    return _change_of_service(setting, me, request) or _change_of_group(setting, me, request)


def _change_of_service(setting: Setting, me: MemberId, request: Any) -> Happened | None:
    who = _member(setting, me)
    match request:
        case CreateService(specification=specification):
            return Happened(CREATED, f"{who} created {specification.name}", member=me)
        case ModifyService(service=service, specification=specification):
            before = _service(setting, service)
            if before == specification.name:
                return Happened("updated", f"{who} updated {before}", service, member=me)
            return Happened("renamed", f"{who} renamed {before} to {specification.name}", service, member=me)
        case SetActive(service=service, active=False) if request.binned_ms:
            return Happened(
                "deactivated", f"{who} put {_service(setting, service)} into the bin", service, member=me
            )
        case SetActive(service=service, active=active):
            done = "activated" if active else "deactivated"
            return Happened(done, f"{who} {done} {_service(setting, service)}", service, member=me)
        case SetReplicas(service=service, replicas=replicas):
            text = f"{who} asked for {replicas} replicas of {_service(setting, service)}"
            return Happened("scaled", text, service, member=me)
        case EliminateService(service=service):
            return Happened(
                "eliminated", f"{who} eliminated {_service(setting, service)}", service, member=me
            )
        case EntrustService(service=service, runs_on=runs_on):
            whom = "any member" if runs_on.anybody else "named computers only"
            return Happened(
                "entrusted", f"{who} lets {whom} run {_service(setting, service)}", service, member=me
            )
        case TakeOver(service=service, node=node):
            text = f"{who} let {setting.name(node)} go on with the data of {_service(setting, service)}"
            return Happened("data_taken_over", text, service, node, me)
        case AdoptService(service=service, owner=owner):
            text = f"{_service(setting, service)} belongs to {_member(setting, owner)} now"
            return Happened("adopted", text, service, member=owner)
        case _:
            return None


def _change_of_group(setting: Setting, me: MemberId, request: Any) -> Happened | None:
    who = _member(setting, me)
    match request:
        case GiveRole(member=member, role=role):
            text = f"{who} made {_member(setting, member)} {role.value}"
            return Happened("role_changed", text, member=member)
        case RemoveMember(member=member, reason=reason):
            why = f": {reason}" if reason else ""
            return Happened("removed", f"{who} removed {_member(setting, member)}{why}", member=member)
        case RetireComputer(node=node):
            return Happened("retired", f"{who} retired {setting.name(node)}", node=node)
        case RenameMember(member=member, name=name):
            return Happened("renamed", f"{_member(setting, member)} is called {name} now", member=member)
        case RenameComputer(node=node, name=name):
            return Happened("renamed", f"{setting.name(node)} is called {name} now", node=node)
        case Depart():
            node = setting.me
            return Happened("left", f"{who} left with {setting.name(node)}", node=node, member=me)
        case _:
            return None


def event_of_notice(setting: Setting, kind: str, notice: Notice) -> Happened:
    """Build the group event of the given `kind` for one of this node's events."""
    # A node event that names no node is about this node.
    about = notice.node or setting.me
    node, service = setting.name(about), _service(setting, notice.service)
    owner = setting.membership.owner_of(about)
    match kind:
        case "joined":
            others = [
                info for info in setting.membership.nodes() if info.member == owner and info.id != about
            ]
            who = _member(setting, owner) if owner is not None else "somebody"
            text = f"{who} added the computer {node}" if others else f"{who} joined with {node}"
        case "role_changed":
            text = f"{_member(setting, owner or MemberId(b''))} is administrator now, since none was left"
        case "runs":
            text = f"{service} runs on {node}"
        case "stopped":
            text = f"{notice.text} (on {node})"
        case "refused":
            text = f"{node} refused {notice.text}"
        case "took_over":
            text = f"{node} looks after {service} now"
        case _:
            text = f"{service}: {notice.text}" if notice.service else notice.text
    concerned = owner if notice.node or kind == "role_changed" else None
    return Happened(kind, text, notice.service, notice.node, concerned or MemberId(b""))


def with_service(setting: Setting, event: Happened) -> Happened:
    """Return `event` with the id of the service filled in, if it reports a service that was just created."""
    if event.kind != CREATED or event.service:
        return event
    name = event.text.rpartition(" ")[2]
    ours = [one.id for one in setting.catalogue.services() if one.name == name and one.owner == event.member]
    return replace(event, service=ours[0]) if ours else event


def _member(setting: Setting, member: MemberId) -> str:
    info = setting.membership.member(member)
    return info.name if info is not None else short(member)


def _service(setting: Setting, service: ServiceId) -> str:
    known = setting.catalogue.service(service)
    return known.name if known is not None else short(service)


def register_events(book: RecordBook, config: HappeningsConfig, quotas: QuotaConfig) -> None:
    """Register the separate streams of group events and application events in the record set."""
    book.register(
        TOPIC_HAPPENINGS,
        check_happened,
        retention=Retention(config.group_kept, config.group_bytes),
        quota=Quota(body_bytes_max=quotas.group_events_body_bytes),
    )
    book.register(
        TOPIC_EVENTS,
        check_published,
        retention=Retention(config.events_kept, config.events_bytes),
        quota=Quota(body_bytes_max=quotas.events_body_bytes),
    )


def check_published(record: Record) -> None:
    """Raise `ValueError` if an application event is malformed or uses the group's topic. Other kinds pass."""
    if record.key.kind == KIND_PUBLISHED and _published.decode(record.body).topic == GROUP_TOPIC:
        raise ValueError("no application speaks for the group")


def check_happened(record: Record) -> None:
    """Raise `ValueError` if a group event's record is malformed. Other kinds pass."""
    if record.key.kind == KIND_HAPPENED:
        _happened.decode(record.body)
