"""Safety invariants that are checked while a simulation runs and must hold under any fault.

- An executor never obeys a lower ballot after a higher one, or a ballot that is not on its disk.
- A dispatcher never acts as master with a ballot that is not on its disk or that it claimed before a restart.
- A node never runs two replicas of one service.
- An executor never launches a service that its node knows to be removed, and a removed service never
  reappears.
- An executor never launches a service that its owner's contribution settings forbid.
- A log's frontier never covers a record that the node lacks (checked periodically).
- A node never holds a record that its author did not write (checked periodically).
- A write acknowledged as durable on n nodes survives the loss of fewer than n disks (checked at the end).

The checkers observe the ground truth (messages, disks, running replicas) and do their own bookkeeping, so
that they share no bug with the agents. A violation immediately raises `SafetyViolationError` with the seed,
the replay command and the nodes' recent history.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec

from colla.core.contract.bounds import Config
from colla.core.contract.codec import Message
from colla.core.contract.effects import (
    Answer,
    DropCell,
    Effect,
    LaunchReplica,
    Notify,
    Persist,
    Send,
    StoreCell,
    StoreRecord,
)
from colla.core.contract.events import Event, MessageReceived
from colla.core.objects.names import KIND_ENDED
from colla.core.records.book import slot_of
from colla.core.records.topic import log_name
from colla.core.services.catalogue import KIND_GONE
from colla.core.services.messages import Claim, Offer, OfferAnswer, StopAnswer, StopOrder
from colla.core.services.requests import Written
from colla.model.contribution import AgentKind, Contribution
from colla.model.ids import LogId, MemberId, NodeId, ReplicaId, ServiceId
from colla.model.keys import verify
from colla.model.location import NO_BALLOT, Ballot
from colla.model.record import (
    TOPIC_CATALOGUE,
    TOPIC_EVENTS,
    TOPIC_HAPPENINGS,
    TOPIC_MESSAGES,
    TOPIC_RECEIPTS,
    Key,
    Record,
    parse_record,
)
from colla.model.service import SignedSpecification
from colla.sim.computer import Computer, Observer
from colla.sim.group import SimGroup

LOOK_EVERY_S = 2.0
"""The interval of the checks that are too expensive to run after every step, in virtual seconds."""
OBEYED_CELLS = "obeyed-ballot/"
CLAIMED_CELLS = "claimed-ballot/"
JUDGED: tuple[type[Message], ...] = (OfferAnswer, StopAnswer, Offer, StopOrder, Claim)
"""The messages that reveal which ballot a node obeys or uses as master. Most others are heartbeats."""


class Violation(AssertionError):
    """A safety invariant was violated during a simulation."""


@dataclass(slots=True)
class Acknowledged:
    """A write that was acknowledged as durable on `copies` nodes.

    `disk_losses` is the number of disks that the whole group had lost at that time.
    """

    records: list[Record]
    copies: int
    wiped: int


@dataclass(slots=True)
class Account:
    """The safety checker's own bookkeeping about one host."""

    obeyed: dict[ServiceId, Ballot] = field(default_factory=dict)
    offers: dict[tuple[NodeId, int], Ballot] = field(default_factory=dict)
    stops: dict[tuple[NodeId, ReplicaId], Ballot] = field(default_factory=dict)
    gone: dict[ServiceId, None] = field(default_factory=dict)
    unacknowledged: dict[ServiceId, list[list[Record]]] = field(default_factory=dict)
    """The pending writes of each service, oldest first.

    Cleared when the core restarts, because they are never acknowledged then.
    """
    claimed: dict[ServiceId, Ballot] = field(default_factory=dict)
    """The ballots that the currently running core has claimed."""
    agents: object = None
    wiped: int = 0


class SafetyChecks(Observer):
    """An observer that checks all safety invariants for one group. Create it before injecting faults."""

    def __init__(self, group: SimGroup, *, dear: bool = True) -> None:
        """Attach the checker to `group`. `periodic` also enables the expensive periodic checks."""
        self.group = group
        self.checked = 0
        self.faults_expected = False
        """Whether the scenario deliberately injects unreadable records, so that quarantining one is no
        violation.
        """
        self.acknowledged: list[Acknowledged] = []
        self._accounts: dict[str, Account] = {}
        self._records: dict[LogId, dict[bytes, Record]] = {}
        """Every record written to each log: those on disk when the checker started, and those persisted
        since.
        """
        for computer in group.computers:
            for signed in computer.disk.snapshot().records.values():
                record = parse_record(signed)
                self._records.setdefault(record.log.id, {})[record.digest] = record
        group.observers.append(self)
        if dear:
            group.world.after(LOOK_EVERY_S, self._look)

    # -- HostObserver ---------------------------------------------------------------------------------------

    def will_step(self, computer: Computer, event: Event) -> None:
        if not isinstance(event, MessageReceived):
            return
        account, message = self._account(computer), event.message
        if isinstance(message, Offer):
            account.offers[event.peer, message.offer] = message.ballot
        elif isinstance(message, StopOrder):
            account.stops[event.peer, message.replica] = message.ballot

    def stepped(self, computer: Computer, event: Event, effects: list[Effect]) -> None:
        self.checked += 1
        for effect in effects:
            if isinstance(effect, LaunchReplica):
                self._may_launch(computer, effect)
            elif (
                isinstance(effect, Notify)
                and effect.notice.kind == "record_quarantined"
                and not self.faults_expected
            ):
                self._violated(f"records cannot be read: {effect.notice.text}", computer)

    def performed(self, computer: Computer, effect: Effect) -> None:
        if isinstance(effect, Send) and type(effect.message) not in JUDGED:
            return
        account = self._account(computer)
        match effect:
            case Send(to=to, message=OfferAnswer() as answer) if answer.accepted:
                self._obeys(
                    computer, answer.service, account.offers.get((to, answer.offer), NO_BALLOT), "offer"
                )
            case Send(to=to, message=StopAnswer() as answer) if not answer.code:
                # A slow disk delays responses, so this one may belong to an order older than the latest.
                ballot = min(account.stops.get((to, answer.replica), NO_BALLOT), answer.ballot)
                self._obeys(computer, answer.service, ballot, "stop order")
            case Send(message=Offer() | StopOrder() | Claim() as order):
                self._rules(computer, account, order.service, order.ballot)
            case LaunchReplica():
                self._one_replica(computer, effect)
            case Persist():
                self._persists(computer, account, effect)
            case Answer(result=Written(service=service, copies=copies)):
                self._written(account, service, copies)
            case _:
                pass

    def _account(self, computer: Computer) -> Account:
        account = self._accounts.get(computer.name)
        if account is None:
            account = self._accounts[computer.name] = Account()
        if account.wiped != computer.wiped:
            # The disk was replaced, so the promises stored on the old one no longer bind the node.
            account = self._accounts[computer.name] = Account(wiped=computer.wiped)
        if computer.process is not None and account.agents is not computer.process.core:
            account.agents = computer.process.core
            account.unacknowledged.clear()
            account.claimed.clear()
        return account

    def _violated(self, why: str, *computers: Computer) -> None:
        raise Violation(self.group.describe(f"safety violated: {why}", list(computers)))

    # -- ballots --------------------------------------------------------------------------------------------

    def _obeys(self, computer: Computer, service: ServiceId, ballot: Ballot, what: str) -> None:
        if ballot == NO_BALLOT:
            return
        obeyed = self._account(computer).obeyed
        highest = obeyed.get(service, NO_BALLOT)
        if ballot < highest:
            text = f"{computer.name} obeys a {what} of {ballot} after {highest}"
            self._violated(text, computer, self.group.of(ballot.node))
        obeyed[service] = ballot
        if self._on_disk(computer, OBEYED_CELLS, service) < ballot and not _is_over(computer, service):
            self._violated(f"{computer.name} obeys a {what} of {ballot}, which is not on its disk", computer)

    def _rules(self, computer: Computer, account: Account, service: ServiceId, ballot: Ballot) -> None:
        if self._on_disk(computer, CLAIMED_CELLS, service) < ballot and not _is_over(computer, service):
            self._violated(f"{computer.name} rules by {ballot}, which is not on its disk", computer)
        if account.claimed.get(service, NO_BALLOT) < ballot:
            self._violated(
                f"{computer.name} rules by {ballot}, which it claimed in an earlier life", computer
            )

    def _on_disk(self, computer: Computer, cells: str, service: ServiceId) -> Ballot:
        cell = computer.disk.cell(cells + service.hex())
        return NO_BALLOT if cell is None else _ballot(cell)

    def _persists(self, computer: Computer, account: Account, effect: Persist) -> None:
        own: dict[ServiceId, list[Record]] = {}
        for write in effect.writes:
            match write:
                case StoreRecord(record=signed):
                    record = parse_record(signed)
                    if record.log.node == computer.node and self._genuine(record):
                        self._records.setdefault(record.log.id, {})[record.digest] = record
                        if record.log.topic == TOPIC_CATALOGUE:
                            own.setdefault(ServiceId(record.key.subject), []).append(record)
                case StoreCell(name=name, value=value) if name.startswith(OBEYED_CELLS):
                    before = computer.disk.cell(name)
                    if before is not None and _ballot(value) < _ballot(before):
                        self._violated(f"{computer.name} lowers {name} to {_ballot(value)}", computer)
                case StoreCell(name=name, value=value) if name.startswith(CLAIMED_CELLS):
                    service = ServiceId(bytes.fromhex(name.removeprefix(CLAIMED_CELLS)))
                    account.claimed[service] = _ballot(value)
                case DropCell(name=name) if name.startswith((OBEYED_CELLS, CLAIMED_CELLS)):
                    service = ServiceId(bytes.fromhex(name.partition("/")[2]))
                    if not _is_over(computer, service):
                        self._violated(f"{computer.name} forgets {name} of a service that exists", computer)
                case _:
                    pass
        for service, records in own.items():
            account.unacknowledged.setdefault(service, []).append(records)

    # -- replicas -------------------------------------------------------------------------------------------

    def _may_launch(self, computer: Computer, effect: LaunchReplica) -> None:
        core, specification = computer.core, effect.specification
        if core.catalogue.eliminated(effect.service):
            text = f"{computer.name} launches {specification.name}, which it knows to be eliminated"
            self._violated(text, computer)
        owner = core.membership.owner_of(computer.node)
        why = refusal_of(core.contribution, owner, specification, self.group, accepted=True)
        if why:
            self._violated(f"{computer.name} launches {specification.name} though {why}", computer)

    def _one_replica(self, computer: Computer, effect: LaunchReplica) -> None:
        others = [
            running
            for running in computer.environment.replicas.values()
            if running.service == effect.service and running.replica != effect.replica
        ]
        if others:
            text = f"{computer.name} starts a second replica of {effect.specification.name}"
            self._violated(text, computer)

    # -- periodic checks ------------------------------------------------------------------------------------

    def _look(self) -> None:
        self.group.world.after(LOOK_EVERY_S, self._look)
        for computer in self.group.up():
            self.look_at(computer)

    def look_at(self, computer: Computer) -> None:
        """Run the expensive checks (master ballots, removed services, log frontiers) on a host that is up."""
        account, catalogue = self._account(computer), computer.core.catalogue
        for service in computer.core.dispatcher.masters():
            self._rules(computer, account, service, computer.core.dispatcher.ballot_of(service) or NO_BALLOT)
        for service in account.gone:
            if catalogue.service(service) is not None or not catalogue.eliminated(service):
                self._violated(
                    f"{computer.name} has {service.hex()[:10]} again, which was eliminated", computer
                )
        for service in self.group.services:
            # A removal counts only once it is flushed, because a crash could undo it until then.
            if (
                service not in account.gone
                and catalogue.eliminated(service)
                and _is_flushed(computer, service)
            ):
                account.gone[service] = None
        self._frontiers(computer)

    def _frontiers(self, computer: Computer) -> None:
        book = computer.core.book
        for topic in book.topics:
            held_of: dict[LogId, list[Record]] = {}
            for record in book.all_records(topic):
                held_of.setdefault(record.log.id, []).append(record)
            names = {frontier.log: frontier.number for frontier in book.summary((topic,))}
            for log, held in held_of.items():
                forged = [one for one in held if one.digest not in self._records.get(log, {})]
                if forged and forged[0].log.node in self._authors():
                    text = f"{computer.name} holds record {forged[0].number} of {forged[0].log.topic}"
                    self._violated(f"{text}, which its author never wrote down", computer)
                frontier = names.get(log_name(held[0].log), 0)
                kept = _kept_of(topic, computer.config)
                existing = list(self._records.get(log, {}).values())
                if kept:
                    # A stream retains only its newest records. An author may retain fewer of its own, and
                    # declares that in `seen`.
                    floor = max(one.number for one in [*existing, *held]) - kept
                    claims = [seen.number for one in existing for seen in one.seen if seen.log == log]
                    existing = [one for one in existing if one.number > max([floor, *claims])]
                # The frontier does not cover a superseded record, even if its successor has not arrived yet:
                # a peer that already had the successor sent only the live records up to this frontier.
                lost = missing(missing(existing, held, frontier), existing, frontier, replaced_only=True)
                if lost and not self._forked(log):
                    text = (
                        f"{computer.name} claims a log of {topic} up to {frontier} but lacks {lost[0].number}"
                    )
                    self._violated(text, computer)

    def _genuine(self, record: Record) -> bool:
        """Return whether the record's signature is valid, verified independently of the agents' code."""
        signed = self.group.group + record.signed.payload
        return verify(record.log.node, signed, record.signed.signature)

    def _authors(self) -> dict[NodeId, str]:
        """Return the nodes whose writes this checker observes, with their host names."""
        return {computer.node: computer.name for computer in self.group.computers}

    def _forked(self, log: LogId) -> bool:
        """Return whether restoring an old disk forked this log, so that two records share a number."""
        records = self._records.get(log, {}).values()
        return len({record.number for record in records}) < len(records)

    # -- acknowledged writes --------------------------------------------------------------------------------

    def _written(self, account: Account, service: ServiceId, copies: int) -> None:
        waiting = account.unacknowledged.get(service)
        if waiting:
            records = waiting.pop(0)
            if copies >= 2:
                self.acknowledged.append(Acknowledged(records, copies, self._wiped()))

    def _wiped(self) -> int:
        return sum(computer.wiped for computer in self.group.computers)

    def check_writes(self) -> int:
        """Check that no acknowledged write was lost, and return the number of writes checked.

        Call this once all hosts are back and have synchronized. A write is skipped if as many disks were lost
        since as it had copies.

        Raises:
            SafetyViolationError: An acknowledged record is missing from every node that is up.
        """
        checked = 0
        books = [computer.core.book for computer in self.group.up()]
        held = [record for book in books for record in book.all_records(TOPIC_CATALOGUE)]
        for write in self.acknowledged:
            if self._wiped() - write.wiped >= write.copies:
                continue
            checked += 1
            for record in write.records:
                of_log = [other for other in held if other.log.id == record.log.id]
                if missing([record], of_log, record.number):
                    text = (
                        f"record {record.number} about {record.key} was acknowledged on {write.copies} nodes"
                    )
                    self._violated(f"{text} and is lost", self.group.of(record.log.node))
        return checked


def _kept_of(topic: str, config: Config) -> int:
    """Return how many records each log of a stream topic retains, or 0 if the topic is not a stream."""
    return {
        TOPIC_MESSAGES: config.messaging.letters_kept,
        TOPIC_RECEIPTS: config.messaging.receipts_kept,
        TOPIC_EVENTS: config.happenings.events_kept,
        TOPIC_HAPPENINGS: config.happenings.group_kept,
    }.get(topic, 0)


def _is_flushed(computer: Computer, service: ServiceId) -> bool:
    """Return whether every catalog record that the node holds about the service is flushed to disk."""
    held = computer.disk.snapshot().records
    about = [
        record for record in computer.core.book.all_records(TOPIC_CATALOGUE) if record.key.subject == service
    ]
    return all(held.get((TOPIC_CATALOGUE, slot_of(record.signed))) == record.signed for record in about)


def _is_over(computer: Computer, service: ServiceId) -> bool:
    """Return whether the node knows that the service was removed, so that it may delete its ballots."""
    return computer.core.catalogue.eliminated(service)


def _ballot(cell: bytes) -> Ballot:
    return msgspec.msgpack.decode(cell, type=Ballot)


def missing(
    existing: Iterable[Record], held: list[Record], through: int, *, replaced_only: bool = False
) -> list[Record]:
    """Return the records of one log that a node should have but neither holds nor has superseded.

    Args:
        existing: The records that were written to the log.
        held: The node's records of that log.
        through: The highest record number to consider.
        replaced_only: Use `held` only to find superseded records, so that all others are returned.
    """
    digests = {} if replaced_only else {record.digest: None for record in held}
    return [
        record
        for record in existing
        if record.number <= through and record.digest not in digests and not _replaced(record, held)
    ]


def _replaced(record: Record, held: list[Record]) -> bool:
    """Return whether a later record in `held` overwrites this record or is a tombstone for it."""
    for later in held:
        ends_family = later.key.kind == KIND_ENDED and record.key.subject.startswith(later.key.subject)
        if ends_family and later.number > record.number:
            return True
        if later.number <= record.number or later.key.subject != record.key.subject:
            continue
        if later.log.topic == TOPIC_CATALOGUE and later.key == Key(KIND_GONE, record.key.subject):
            return True
        if later.key == record.key and any(
            seen.log == record.log.id and seen.number >= record.number for seen in later.seen
        ):
            return True
    return False


def refusal_of(
    gives: Contribution,
    owner: MemberId | None,
    specification: SignedSpecification,
    group: SimGroup,
    *,
    accepted: bool = False,
) -> str:
    """Return why a node's contribution settings forbid a new replica of a service, or "" if they allow it.

    Args:
        owner: The member who owns the node.
        accepted: Whether the node has already accepted the replica. A draining node refuses new replicas, but
            may still start an accepted one, which then moves.
    """
    names = {person.id: person.name for person in group.people}
    if gives.paused:
        return "it is paused"
    if gives.draining and not accepted:
        return "it is draining"
    if not gives.carries(AgentKind.EXECUTOR):
        return "it carries no executor"
    if specification.environment not in gives.environments:
        return "it does not give the environment"
    if gives.own_only and specification.owner != owner:
        return "it runs only its owner's services"
    allowed = (specification.owner.hex(), names.get(specification.owner, ""))
    if gives.members and specification.owner.hex() not in gives.members:
        return "it does not run this member's services"
    if any(member in gives.denied_members for member in allowed):
        return "it refuses this member's services"
    if gives.only_labels and not any(label in gives.only_labels for label in specification.labels.items()):
        return "it runs only services with other labels"
    if any(label in gives.denied_labels for label in specification.labels.items()):
        return "it refuses services with this label"
    return ""


class Restraint(Observer):
    """An observer that counts replica launches, master takeovers and false failure detections.

    A broken mechanism can preserve safety and liveness and still cause needless churn. Churn is not an error
    in itself, because a partition justifies all of it, so this class never raises on its own. A test that
    knows which faults it injected calls `assert_at_most`.
    """

    def __init__(self, group: SimGroup) -> None:
        self.group = group
        self.reset()
        group.observers.append(self)

    def reset(self) -> None:
        """Clear all counts."""
        self.launches: list[str] = []
        """One description per replica launched. Repeated launches of the same replica are not counted."""
        self.takeovers: list[str] = []
        self.false_absences: list[str] = []
        """One description per report that a node is offline while it was up and reachable from the
        reporter.
        """

    def allow(self, *, launches: int = 0, takeovers: int = 0, false_absences: int = 0) -> None:
        """Raise `SimulationFailedError` if any count since the last `reset` exceeds its limit."""
        for what, done, most in (
            ("launches", self.launches, launches),
            ("takeovers", self.takeovers, takeovers),
            ("false absences", self.false_absences, false_absences),
        ):
            if len(done) > most:
                self.group.fail(f"no restraint: {len(done)} {what}, {most} at most: " + "; ".join(done))

    def performed(self, computer: Computer, effect: Effect) -> None:
        now_s = self.group.world.now_s
        match effect:
            case LaunchReplica(replica=replica, specification=specification):
                if replica not in computer.environment.replicas:
                    self.launches.append(f"{specification.name} on {computer.name} at {now_s:.1f}")
            case Notify(notice=notice) if notice.kind == "took_over":
                self.takeovers.append(f"{computer.name} at {now_s:.1f}")
            case Notify(notice=notice) if notice.kind == "node_absent":
                absent = self.group.of(notice.node)
                if absent.up and self.group.network.connected(absent, computer):
                    self.false_absences.append(f"{computer.name} of {absent.name} at {now_s:.1f}")
            case _:
                pass
