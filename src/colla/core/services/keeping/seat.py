"""This node's volume replica as a voter: its promises, its primary, and its one pending storage operation.

Invariants: a promise is durable, and the volume replica fenced, before the promise is sent. A configuration
is durable before it is acknowledged. A state's lineage is durable before the state itself. Data that
replication would overwrite are first saved as a branch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

import msgspec
from msgspec.structs import replace

from colla.core.contract.effects import FenceSeat, FollowPen, PutAside, SeatEffect, StoreCell
from colla.core.contract.events import Outcome, SeatFailed, SeatStood
from colla.core.contract.setting import Setting
from colla.core.contract.time import NEVER, Instant
from colla.core.services.keeping import branches, rules
from colla.core.services.keeping.messages import (
    REIGNS_MAX,
    Charter,
    Line,
    Mark,
    PenBeat,
    PenEcho,
    PenRefusal,
    Reign,
    Standing,
)
from colla.model.ids import NodeId, ServiceId
from colla.model.keeping import (
    COUNT_MAX,
    NO_PEN,
    NOWHERE,
    SENTENCE_CHARS_MAX,
    PenBallot,
    Position,
    SeatContents,
)

CELL_PREFIX = "pen/"


class PenCell(msgspec.Struct, frozen=True, array_like=True):
    """The voter's durable metadata, which is stored apart from the volume's data.

    `lineages` describes the current state and the state that is being received. `dismissed_ms` is when
    replication to this node ended because it was surplus or had no space, and `trashed_ms` is when the volume
    stopped being needed. Both are Unix time in milliseconds, or 0.
    """

    promised: PenBallot = NO_PEN
    charter: Charter | None = None
    lines: tuple[Line, ...] = ()
    marks: tuple[Mark, ...] = ()
    dismissed_ms: int = 0
    binned_ms: int = 0


class Seat:
    """This node's volume replica of one service, acting as a Paxos acceptor and as a standby.

    `on_changed` is called whenever a storage operation or a metadata write has finished.
    """

    def __init__(
        self,
        setting: Setting,
        service: ServiceId,
        cell: PenCell,
        changed: Callable[[Instant], None],
        now: Instant,
    ) -> None:
        self._setting = setting
        self._config = setting.config.keeping
        self._changed = changed
        self.service = service
        self.cell = self.durable = self._stored = cell
        self._stored_s = NEVER
        self.contents = SeatContents()
        self.surveyed = False
        """Whether storage has reported the contents since the core started."""
        self.fenced = False
        """Whether the volume replica is fenced, so that `contents` is exact and will not change."""
        self.follows = False
        self._doing: int | None = None
        self._trouble, self._trouble_s = "", NEVER
        # Leases acknowledged before this start are forgotten, but they can only have gone to the promised
        # node.
        self._lease = (cell.promised.node, now.boot_s + self._config.start_bound_s)
        self._asked, self._asked_s = NO_PEN, NEVER
        self._objected = self._laid = NO_PEN
        self._aside = NOWHERE
        self._beat: PenBeat | None = None
        self._echoed: PenEcho | None = None
        self.heard_s = NEVER
        """The boot clock time of the last lease renewal from any primary, including this node."""
        self.fence()

    # Storage.

    @property
    def busy(self) -> bool:
        """Whether a storage operation is in progress."""
        return self._doing is not None

    def do(
        self, effect: Callable[[ServiceId, int], SeatEffect], then: Callable[[str, Instant], None]
    ) -> None:
        """Start the storage operation that `effect` builds from a service id and an effect id.

        `then` is called with the failure reason, or with "" on success. It is not called if the volume
        replica was fenced again in the meantime.
        """

        def ended(outcome: Outcome, now: Instant) -> None:
            if outcome.id != self._doing:
                return
            self._doing = None
            if isinstance(outcome, SeatStood):
                self.contents, self.surveyed = outcome.contents, True
            then((outcome.why or "it failed") if isinstance(outcome, SeatFailed) else "", now)
            self._changed(now)

        self._doing = self._setting.outbox.new_id(ended)
        self._setting.outbox.put(effect(self.service, self._doing))

    def fence(self) -> None:
        """Stop accepting writes from any node, and let the last promised node read the state."""

        def done(why: str, now: Instant) -> None:
            self.fenced = not why
            self.failed(why, now)

        self.fenced = self.follows = False
        self.do(partial(FenceSeat, reader=self.cell.promised.node), done)

    def failed(self, why: str, now: Instant) -> None:
        """Record a storage failure, which suspends use of the volume replica for a while.

        An empty `why` is ignored.
        """
        if why:
            self._trouble, self._trouble_s = why[:SENTENCE_CHARS_MAX], now.boot_s

    def trouble(self, now: Instant) -> str:
        """Return the reason of the last storage failure while its backoff lasts, and otherwise ""."""
        return self._trouble if now.boot_s - self._trouble_s < self._config.trouble_s else ""

    def store(self, cell: PenCell, now: Instant) -> None:
        """Set the voter's metadata and persist it if it changed. Later effects wait until it is durable."""

        def done(outcome: Outcome, now: Instant) -> None:
            self.durable = cell
            self._changed(now)

        self.cell = cell
        if cell != self._stored:
            self._stored, self._stored_s = cell, now.boot_s
            write = StoreCell(CELL_PREFIX + self.service.hex(), msgspec.msgpack.encode(cell))
            self._setting.outbox.persist(write, then=done)

    # The stored state.

    def _line_of(self, ballot: PenBallot) -> Line:
        return next((line for line in self.cell.lines if line[-1].ballot == ballot), ())

    @property
    def line(self) -> Line:
        """The lineage of the state that the local volume replica currently has."""
        at = self.contents.position
        if at == NOWHERE:
            return ()
        *ancestors, last = self._line_of(at.ballot) or (Reign(at.ballot, 0),)
        return (*ancestors, replace(last, number=at.number))

    def expect(self, line: Line) -> None:
        """Add the lineage of a state that the fenced volume replica is about to receive.

        The caller must call `store` before the state arrives.
        """
        lines = {one[-1].ballot: one[-REIGNS_MAX:] for one in (self.line, line) if one}
        self.cell = replace(self.cell, lines=tuple(lines.values()))

    def revision(self, ballot: PenBallot) -> int:
        """Return the revision of the durable configuration if it belongs to `ballot`, and otherwise -1."""
        charter = self.durable.charter
        return charter.revision if charter is not None and charter.ballot == ballot else -1

    def mark(self, heard: Iterable[Mark]) -> None:
        """Merge the observed progress of voting nodes into the watermarks, keeping the highest values."""
        most = {node: Mark(node) for node in self.cell.charter.voting} if self.cell.charter else {}
        keeping = (
            [node for one in self.cell.charter.seatings for node in one.voters] if self.cell.charter else []
        )
        for one in (*self.cell.marks, *heard):
            if (known := most.get(one.node)) is not None:
                kept = max(known.kept, one.kept) if one.node in keeping else NOWHERE
                most[one.node] = Mark(one.node, max(known.accepted, one.accepted), kept)
        self.cell = replace(self.cell, marks=tuple(most.values()))

    def note(self, beat: PenBeat, now: Instant, *, at_once: bool = False) -> None:
        """Record the voter progress and response counts from a lease renewal of the accepted ballot.

        They are persisted periodically, or immediately if `at_once` is true or the ballot's first response
        was sent.
        """
        charter, reign, ballot = self.cell.charter, beat.reign, beat.reign.ballot
        known = self._line_of(ballot)
        if charter is None or not known:
            return
        if beat.revision == charter.revision:
            self.mark(
                Mark(node, *(Position(ballot, count) if count >= 0 else NOWHERE for count in counts))
                for node, counts in zip(charter.voting, beat.heard, strict=False)
            )
        lines = tuple((*line[:-1], reign) if line is known else line for line in self.cell.lines)
        self.cell = replace(self.cell, lines=lines)
        first = reign.answers and not known[-1].answers
        if at_once or first or now.boot_s - self._stored_s >= self._config.note_s:
            self.store(self.cell, now)

    def standing(self, awake_s: float, now: Instant) -> Standing:
        """Return the status that this voter reports to other nodes.

        Args:
            awake_s: The boot clock time at which this node started or last woke up.
        """
        cell, bound_to = self.cell, self.leased_to(now)
        if bound_to is None and now.boot_s - self._asked_s < self._config.courtesy_s:
            bound_to = self._asked.node
        current = self.heard_s >= awake_s or now.boot_s - awake_s >= self._config.gather_s
        return Standing(cell.promised, cell.charter, self.contents, self.line, cell.marks, bound_to, current)

    # Promises.

    def leased_to(self, now: Instant) -> NodeId | None:
        """Return the other node that may still be serving on a lease that this voter acknowledged, or
        None.
        """
        node, until_s = self._lease
        return node if node and node != self._setting.me and rules.is_bound(until_s, now.boot_s) else None

    def ask(self, ballot: PenBallot, now: Instant) -> None:
        """Promise the ballot, unless it is too low, has been given up, or another node's lease is still
        valid.
        """
        if (
            ballot >= self.cell.promised
            and ballot != self._laid
            and self.leased_to(now) in (None, ballot.node)
        ):
            self._asked, self._asked_s = ballot, now.boot_s
            self._promise(ballot, now)

    def _promise(self, ballot: PenBallot, now: Instant) -> None:
        if ballot != self.cell.promised:
            self._beat = None
            self.store(replace(self.cell, promised=ballot), now)
            self.fence()

    def laid(self, ballot: PenBallot) -> None:
        """Release the lease of `ballot`, because its primary has stepped down."""
        if ballot == self.cell.promised:
            self._laid, self._lease, self._asked_s = ballot, (ballot.node, NEVER), NEVER

    @property
    def is_laid(self) -> bool:
        """Whether the primary of the last promised ballot is known to have stepped down."""
        return self._laid == self.cell.promised

    # Replication.

    @property
    def complaint(self) -> str:
        """Why this node has asked the primary to replace it, or "" if it has not."""
        listed = self.cell.charter is not None and self._setting.me in self.cell.charter.keeping
        return self._echoed.trouble if listed and self._beat and self._echoed else ""

    def refuses(self, ballot: PenBallot) -> bool:
        """Send a `Nack` and return True if `ballot` is lower than this voter's promise."""
        if not rules.is_fenced_off(ballot, self.cell.promised):
            return False
        charter = self.cell.charter
        outdone = ballot == self._objected or (charter is not None and charter.ballot > ballot)
        self._setting.outbox.send(ballot.node, PenRefusal(self.service, ballot, outdone))
        return True

    def hear(self, beat: PenBeat, now: Instant) -> None:
        """Record a lease renewal that was not rejected, and extend the lease. `follow_primary` acts on it."""
        ballot = beat.reign.ballot
        self._promise(ballot, now)
        if self._beat is None or (beat.sent_ms, beat.revision) >= (self._beat.sent_ms, self._beat.revision):
            self._beat, self.heard_s = beat, now.boot_s
        if ballot != self._laid:
            self._lease = (ballot.node, now.boot_s + self._config.bound_s)

    def follow(self, unwilling: Callable[[int], str], leaving: bool, lacks_keys: bool, now: Instant) -> None:
        """Take the next step that the latest lease renewal requires, and acknowledge the renewal.

        Args:
            storage_refusal: Given a size in bytes, returns why this node does not want to store it, or "".
        """
        beat, me = self._beat, self._setting.me
        if beat is None:
            self._retire(now)
        if beat is None or not self._accept(beat, now):
            return
        ballot, charter = beat.reign.ballot, self.cell.charter
        trouble = self.trouble(now) or unwilling(beat.size_bytes)
        if charter is not None and charter.ballot == ballot:
            self.note(beat, now)
            # A voter that wants to leave keeps serving until it is replaced.
            votes = any(me in seating.voters for seating in charter.seatings)
            wanted = me in charter.keeping and (votes or not trouble)
            if self.follows and not wanted:
                self.fence()
            elif (
                self.fenced
                and not self.busy
                and not self.trouble(now)
                and self.give_way(self._line_of(ballot), now)
            ):
                self._open(ballot, wanted, me in charter.keeping, now)
        echo = PenEcho(
            self.service,
            ballot.lot,
            beat.sent_ms,
            self.revision(ballot),
            self.follows,
            trouble,
            leaving,
            lacks_keys,
        )
        if echo != self._echoed and self.durable.promised == ballot:
            self._echoed = echo
            self._setting.outbox.send(ballot.node, echo, unbarriered=True)

    def _retire(self, now: Instant) -> None:
        """Finish an interrupted removal from the configuration, because a removed node gets no more
        renewals.
        """
        charter = self.cell.charter
        if charter is None or self._setting.me in (*charter.keeping, self.cell.promised.node):
            return
        truth = self._line_of(charter.ballot)
        if truth and self.fenced and not (self.busy or self.trouble(now)) and self.give_way(truth, now):
            self._open(charter.ballot, False, False, now)

    def _accept(self, beat: PenBeat, now: Instant) -> bool:
        """Accept the renewal's configuration if it is new.

        Returns False if that cannot be decided yet, or if the local state should survive instead of the
        primary's.
        """
        ballot, charter, had, me = beat.reign.ballot, beat.charter, self.cell.charter, self._setting.me
        if charter is None or (had is not None and had.ballot == ballot and had.revision >= charter.revision):
            return True
        if had is None and not rules.may_rejoin(charter, me, leased=beat.leased):
            return True
        if had is None or had.ballot != ballot:
            if not self.fenced or self.busy:
                return False
            line = (*beat.ancestors, beat.reign)
            # A primary that asked this voter for a promise has already compared their states.
            stays = branches.was_passed_over if charter.consistent else branches.outweighs
            if self._asked != ballot and stays(self.line, line):
                self.laid(ballot)
                self._objected = ballot
                self._promise(PenBallot(ballot.epoch, min(ballot.term + 1, COUNT_MAX), me), now)
                self.refuses(ballot)
                return False
            self.expect(line)
        dismissed_ms = 0 if me in charter.keeping else self.cell.dismissed_ms
        self.cell = replace(self.cell, charter=charter, dismissed_ms=dismissed_ms)
        # A node gets a vote only after it has a configuration, so a voter without one has lost its disk.
        self.mark([Mark(me, kept=Position(ballot, 0))] if had is None else [])
        self.note(beat, now)
        self.store(self.cell, now)
        return True

    def _open(self, ballot: PenBallot, wanted: bool, listed: bool, now: Instant) -> None:
        def done(why: str, now: Instant) -> None:
            self.follows, self.fenced = not why, bool(why)
            self.failed(why, now)

        gives = self._setting.own.contribution
        stays = listed and (gives.paused or gives.draining)
        if wanted:
            self.fenced = False
            if self.cell.dismissed_ms:
                self.store(replace(self.cell, dismissed_ms=0), now)
            self.do(partial(FollowPen, ballot=ballot), done)
        elif not stays and not self.cell.dismissed_ms and self.contents.position != NOWHERE:
            self.store(replace(self.cell, dismissed_ms=now.wall_ms), now)

    def give_way(self, truth: Line, now: Instant) -> bool:
        """Return whether the fenced local state may be overwritten by the state `winner`.

        If it may not, start saving the local state as a branch.
        """
        at = self.contents.position
        loss = None if truth and truth[-1].ballot == at.ballot else branches.loss(self.line, truth)
        if loss is None or at == self._aside or any(one.position == at for one in self.contents.branches):
            return True

        def done(why: str, now: Instant) -> None:
            self.failed(why, now)
            if why:
                return
            self._aside = at
            service, me = self._setting.catalogue.service(self.service), self._setting.me
            if loss.matters and service is not None:
                text = (
                    f"{service.name}: what {self._setting.name(me)} had is kept as a branch, since {loss.why}. "
                    f"`colla data {service.name}` shows it"
                )
                self._setting.outbox.notify("branched", text, service=self.service, node=me)

        until_ms = 0 if loss.matters else now.later(self._config.aside_s).wall_ms
        self.do(partial(PutAside, why=loss.why, answers=loss.answers, until_ms=until_ms), done)
        return False
