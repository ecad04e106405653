"""Events: what applications publish, and what happens to the group's members and services.

Applications publish under topic names of their own (`Published`); what happens to the group is told by the one node that is
responsible (`Happened`): the master of a service, the executor of a replica, the node that admitted somebody, the node at
which a member changed a service. What it tells people on its own screen as a notice it tells everybody as a record. Both are
streams of records, in two topics, so that a talkative application pushes nothing of the group's history out.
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
"""The name under which subscribers find the group's own events; no application may use it."""
TOPIC_PATTERN = re.compile(r"[a-z0-9]([a-z0-9._-]*[a-z0-9])?")
NAME_CHARS_MAX, TEXT_CHARS_MAX = 256, 4096
"""Of what others write; what this version writes itself is shorter (`HappeningsConfig`)."""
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
"""Kinds of notices that concern the whole group, and of the events that they become."""
ALWAYS_TOLD = ("keys_given", "exec")
"""Kinds of events that are traces: none is left out for coming too often."""
SUBSCRIBER_CELL_PREFIX = "subscriber/"
PLACE_BYTES = 8
TRACE_CELL_PREFIX = "trace/"
SUBSCRIBER_CHARS_MAX = 64

_NO_OR_KEY = Meta(max_length=KEY_BYTES)


class Published(msgspec.Struct, frozen=True, array_like=True):
    """An application's event. `data` is JSON text; `service` names the service that published it, or is empty."""

    topic: Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
    data: bytes
    service: Annotated[ServiceId, Meta(max_length=RANDOM_ID_BYTES)] = ServiceId(b"")


class Happened(msgspec.Struct, frozen=True, array_like=True):
    """An event of the group: `kind` is stable, `text` is for people, the rest names whom it concerns, or is empty."""

    kind: Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
    text: Annotated[str, Meta(max_length=TEXT_CHARS_MAX)]
    service: Annotated[ServiceId, Meta(max_length=RANDOM_ID_BYTES)] = ServiceId(b"")
    node: Annotated[NodeId, _NO_OR_KEY] = NodeId(b"")
    member: Annotated[MemberId, _NO_OR_KEY] = MemberId(b"")


class Trace(msgspec.Struct, frozen=True, array_like=True):
    """An event that people may ask for much later, and which computer told it when (Unix time)."""

    at_ms: int
    author: NodeId
    event: Happened


_published = msgspec.msgpack.Decoder(Published)
_happened = msgspec.msgpack.Decoder(Happened)


# What the API asks. Finding waits: `wait_s` is how long, at most, an empty answer is held back until there is something to find.


class PublishEvent(Change, frozen=True):
    """Publish an event under a topic's name. `data` is JSON text. Answer: `EventPublished`."""

    writes: ClassVar[str] = TOPIC_MESSAGES

    topic: str
    data: bytes
    service: ServiceId = ServiceId(b"")


class EventPublished(msgspec.Struct, frozen=True):
    """The event is durable on `copies` nodes."""

    event: bytes
    copies: int


class FindEvents(Request, frozen=True):
    """Events behind a place, or behind where a subscriber is; of some topics or all. Answer: `EventsFound`.

    A new subscriber begins at the end, or with `past` at the beginning of what is kept.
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
    """One event. `data` is JSON text for an application's, empty for the group's; `kind` and `text` the other way."""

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
    """The events in order; `place` is where to go on. `last`: no more can be found now."""

    events: tuple[FoundEvent, ...]
    place: int
    last: bool


class TakeEvents(Request, frozen=True):
    """The subscriber has taken everything up to that place. Answer: `Subscriber`."""

    subscriber: str
    place: int

    def needs_disk(self) -> bool:
        return True


class ForgetSubscriber(Request, frozen=True):
    """Drop a subscriber's cursor. Answer: `Subscriber`, as it was."""

    subscriber: str

    def needs_disk(self) -> bool:
        return True


class Subscriber(msgspec.Struct, frozen=True):
    """Where a subscriber is."""

    name: str
    place: int


class TraceCommand(Request, frozen=True):
    """That computer is about to have a command run beside a replica here. Answer: None, once the trace is on the disk."""

    asker: NodeId
    service: ServiceId
    command: tuple[str, ...]

    def needs_disk(self) -> bool:
        return True


class FollowingDue(Timer, frozen=True):
    """A request for events was held back for long enough. Stale once it is answered."""

    request: int


class Happenings:
    """Events as this node's programs ask for them: published, found, followed by subscribers; and those that it tells itself."""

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
        """Events whose places a crash prevented get them now."""
        self._take((), now)

    def _take(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """Records changed, or frontiers moved: answer who waits for what came."""
        if self.journal.take(changes).placed:
            for request_id, request in self._held.all():
                found = self._find(request)
                if found.events:
                    self._held.release(request_id)
                    self._answer(request_id, found)

    @hears(RecordsChanged)
    def records_changed(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """These keys have other records than before."""
        concerned = [change for change in changes if change.topic in self.TOPICS]
        if concerned:
            self._take(concerned, now)

    @hears(SessionEnded)
    def session_ended(self, *session: Any) -> None:
        """Frontiers may have moved without any record that is new, and writing may be allowed."""
        now = session[-1]
        self._take((), now)
        self._flush(now)

    @hears(MembershipChanged)
    def membership_changed(self, now: Instant) -> None:
        """Authors may count that did not."""
        self._take((), now)

    # Requests.

    @hears(FindEvents)
    def find(self, request_id: int, request: FindEvents, now: Instant) -> None:
        """Answer when there is something to find, or its time is over."""
        if request.subscriber:
            self.subscribers.place(request.subscriber, 0 if request.past else self.journal.last)
        found = self._find(request)
        if found.events or not self._held.hold(request_id, request, request.wait_s, now):
            self._answer(request_id, found)

    @hears(FollowingDue)
    def following_due(self, timer: FollowingDue, late_s: float, now: Instant) -> None:
        """A request was held for long enough."""
        request = self._held.release(timer.request)
        if request is not None:
            self._answer(timer.request, self._find(request))

    @hears(TakeEvents)
    def taken(self, request_id: int, request: TakeEvents, now: Instant) -> None:
        """A subscriber goes on."""
        name = request.subscriber
        place = self.subscribers.taken(name, request.place, self.journal.last)
        self._answer(request_id, Subscriber(name, place))

    @hears(ForgetSubscriber)
    def forget(self, request_id: int, request: ForgetSubscriber, now: Instant) -> None:
        """A subscriber comes no more."""
        name = request.subscriber
        place = self.subscribers.all().get(name, 0)
        self.subscribers.forget(name)
        self._answer(request_id, Subscriber(name, place))

    @hears(PublishEvent)
    def publish(self, request_id: int, request: PublishEvent, now: Instant) -> None:
        """Raises `CollaError`: `bad_topic`, `too_large`."""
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
            # A request that is held may outlive its subscriber: then there is nothing to find for it.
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

    # Traces.

    @hears(TraceCommand)
    def trace_command(self, request_id: int, request: TraceCommand, now: Instant) -> None:
        """The group is told the program; its arguments, which may hold passwords, stay on this computer."""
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
        """Those that this computer keeps of itself, and those of others that are still among the group's events."""
        found = self._traces.all()
        for place, record in self.journal.after(0):
            one = self._read(place, record)
            if one is not None and one.kind in ALWAYS_TOLD and one.author != self._setting.me:
                event = Happened(one.kind, one.text, one.service, one.about_node, one.about_member)
                found.append(Trace(one.at_ms, one.author, event))
        return found

    def unkept(self) -> dict[ServiceId, dict[NodeId, str]]:
        """What computers have told, since a service was last updated, of its writing where nothing is kept."""
        for place, record in self.journal.after(self._unkept_place):
            one = self._read(place, record)
            if one is not None and one.kind == "unkept" and self._setting.catalogue.service(one.service):
                self._unkept.setdefault(one.service, {})[one.author] = one.text
            elif one is not None and one.kind in ("updated", "eliminated"):
                self._unkept.pop(one.service, None)
        self._unkept_place = self.journal.last
        return self._unkept

    # What the group tells.

    def noticed(self, notice: Notice, now: Instant) -> None:
        """This node told its people something: perhaps it concerns everybody."""
        kind = self._telling.kind_of(notice, now)
        if kind:
            event = event_of_notice(self._setting, kind, notice)
            if kind in ALWAYS_TOLD:
                self._traces.keep(Trace(now.wall_ms, self._setting.me, event))
            self._tell(event, now)

    def requested(self, request_id: int, request: Any, now: Instant) -> None:
        """A member changes the group or a service at this node: when it is done, everybody hears of it."""
        change = event_of_request(self._setting, request) if self._config.group_told else None
        if isinstance(request, Depart) and change is not None:
            # Who is gone tells nothing more.
            self._tell(change, now)
        elif change is not None:
            self._changing[request_id] = change

    def answered(self, request_id: int, result: Any, now: Instant) -> None:
        """This node answered a request: what it changed is done, or was refused."""
        change = self._changing.pop(request_id, None)
        if change is not None and not isinstance(result, Refusal):
            self._tell(change, now)

    def _flush(self, now: Instant) -> None:
        """Tell what waited for the permission to write."""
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
    """The event in a held record; None for kinds that this version does not know, in the topic where they stand."""
    what = (record.log.topic, record.key.kind)
    if what == (TOPIC_EVENTS, KIND_PUBLISHED):
        return _published.decode(record.body)
    if what == (TOPIC_HAPPENINGS, KIND_HAPPENED):
        return _happened.decode(record.body)
    return None


def check_topic(topic: str, chars_max: int) -> str:
    """Return the name of an application's topic, or raise `CollaError("bad_topic")`."""
    if topic == GROUP_TOPIC or len(topic) > chars_max or TOPIC_PATTERN.fullmatch(topic) is None:
        raise CollaError(
            "bad_topic",
            f"{topic!r} cannot name a topic of events.",
            f"Use 1 to {chars_max} lower-case letters, digits, dots and hyphens, as in 'shop.orders', but not 'group'.",
        )
    return topic


class Subscribers:
    """Durable cursors: up to which place of the journal each subscriber of this node has taken the events.

    A subscriber is a name that a program chooses. It begins at the end (or, if it asks, with all that is still kept), and
    goes on where it was for as long as it is not forgotten. A cursor moves only when the program says that it has taken what
    it got: a program that crashes before gets it again.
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
        """Every subscriber and its place."""
        return dict(self._places)

    @property
    def greatest(self) -> int:
        """The greatest place of any cursor; 0 when there is none."""
        return max(self._places.values(), default=0)

    def place(self, name: str, first: int) -> int:
        """Where the subscriber goes on; a new one begins behind `first`.

        Raises `CollaError`: `bad_subscriber` for a name that cannot be, `busy` when there are too many.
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
        """The subscriber has taken everything up to that place; returns where it stands. A cursor never goes back.

        Raises `CollaError("not_found")`.
        """
        known = self._known(name)
        if known < place <= last:
            self._put(name, place)
        return self._places[name]

    def forget(self, name: str) -> None:
        """Drop the cursor. Raises `CollaError("not_found")`."""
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
    """The newest traces of this computer, of each kind, in cells: everyday events push none of them out."""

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
        """Oldest first."""
        return list(self._kept.values())

    def keep(self, trace: Trace) -> None:
        """One more, perhaps for the oldest of its kind."""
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
    """Which notices of this node are events of the group, and how often one may be told.

    A notice of who is responsible for a matter (the master of a service, the executor of a replica, the node
    that admitted somebody) concerns everybody: it becomes a record, told by that one node. What flaps is told a few times at
    once and then once in a while, so that it does not push everything else out of what is kept: each kind has a bucket for
    each service, or node.
    """

    def __init__(self, config: HappeningsConfig) -> None:
        self._config = config
        self._buckets: dict[tuple[str, bytes], tuple[float, float]] = {}

    def kind_of(self, notice: Notice, now: Instant) -> str:
        """The kind of the event that the notice becomes; empty when it is none, or was told too often."""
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


# What members ask of this node, and what its rooms tell it, in words for the whole group.


CREATED = "created"


def event_of_request(setting: Setting, request: Any) -> Happened | None:
    """The event that this request of the API becomes once it is done; None when it changes nothing of the kind."""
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
    """The event of that kind that a notice of this node becomes."""
    # What names no node is about the one that tells it.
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
    """A service that was just created has an id now."""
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
    """Let the book hold events, the newest of each log; the group's and the applications' apart."""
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
    """Raise `ValueError` when an application's event breaks the rules. Bodies of other kinds are kept and forwarded."""
    if record.key.kind == KIND_PUBLISHED and _published.decode(record.body).topic == GROUP_TOPIC:
        raise ValueError("no application speaks for the group")


def check_happened(record: Record) -> None:
    """Raise `ValueError` when an event of the group breaks the rules."""
    if record.key.kind == KIND_HAPPENED:
        _happened.decode(record.body)
