"""Primary election for a volume: a pre-vote, Paxos phase 1, and a transfer of the newest state.

As in Raft, the pre-vote changes no state, so a node that cannot win does not disrupt a healthy primary. The
candidate chooses a ballot only when a quorum would promise. After any later failure, it starts again with a
pre-vote.

Invariant: the state is chosen among volume replicas that are fenced at this ballot and form a quorum of the
newest configuration in any response.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

import msgspec
from msgspec.structs import replace

from colla.core.contract.effects import FetchState, HoldPen
from colla.core.contract.setting import Setting
from colla.core.contract.time import GRAIN_S, NEVER, Instant
from colla.core.services.keeping import branches, rules
from colla.core.services.keeping.inquiry import entitled, is_going, lacking_text
from colla.core.services.keeping.messages import (
    COPIES_MAX,
    Charter,
    PenAsk,
    PenPromise,
    Reign,
    Seating,
    Standing,
)
from colla.core.services.keeping.seat import Seat
from colla.model.ids import NodeId
from colla.model.keeping import COUNT_MAX, NOWHERE, PenBallot, Position
from colla.model.service import Service

LOT_BITS = 32
ASKS = "asks the computers that keep its data for the pen"


class Grant(msgspec.Struct, frozen=True):
    """The result of a won election: the ballot's first configuration, and the node whose state is adopted."""

    charter: Charter
    source: NodeId
    standing: Standing
    with_first: bool


class Asking:
    """This node's campaign to become the primary of one volume.

    `awake_s` is the boot clock time at which the node started or last woke up.
    """

    def __init__(self, setting: Setting, seat: Seat, awake_s: float, now: Instant) -> None:
        self._setting = setting
        self._config = setting.config.keeping
        self._seat = seat
        self._awake_s = awake_s
        self.began_s = now.boot_s
        self.why = ASKS
        """What the election is waiting for, as text for users."""
        self.excused_s = now.boot_s
        """The boot clock time at which the election was last blocked by something that would block any other
        candidate too.
        """
        self.failures = 0
        self._urgent = False
        self._seen = NOWHERE
        """The version of the configuration seen in the pre-vote.

        The node that reported it may be slow to respond again.
        """
        self._answers: dict[NodeId, tuple[PenPromise, float]] = {}
        self._begin(None, now)

    def _begin(self, ballot: PenBallot | None, now: Instant, pause_s: float = 0.0) -> None:
        self.ballot = ballot
        self.held = False
        self.grant: Grant | None = None
        self._attempt = self._setting.rng.getrandbits(LOT_BITS)
        self._since_s = self.next_s = now.boot_s + pause_s
        self._all_asked_s = NEVER
        self._asked = [node for node, (one, _) in self._answers.items() if one.standing.charter is not None]
        self._answers = {}

    def _again(self, now: Instant) -> None:
        self._begin(None, now, self._config.ask_s * (1 + 2 * self._setting.rng.random()))

    def answered(self, peer: NodeId, promise: PenPromise, now: Instant) -> None:
        """Record a voter's response, if it belongs to the current attempt."""
        if promise.attempt == self._attempt and self.grant is None:
            self._answers[peer] = (promise, now.boot_s)

    def hurry(self, now: Instant) -> None:
        """Make the next round of `Prepare` messages due at once, as when a node appears or the primary steps
        down.
        """
        self.next_s, self._all_asked_s = now.boot_s, NEVER

    def advance(self, service: Service, now: Instant, *, urgent: bool, runs: bool) -> None:
        """Send the messages that are due and evaluate the responses. Sets `result` when the election is won.

        Args:
            urgent: Whether a local program needs the primary lease.
            runs: Whether the program is still running from an earlier lease.
        """
        if urgent and not self._urgent:
            self.began_s = self.excused_s = self.next_s = now.boot_s
        self._urgent = urgent
        if self.ballot is not None and self._is_beaten(self.ballot, service, now):
            self._again(now)
        self._ask(service, now)
        if self.grant is not None:
            self.excused_s = now.boot_s
        elif now.boot_s >= self._since_s and self._seat.surveyed:
            self._judge(service, runs, now)

    def _is_beaten(self, ballot: PenBallot, service: Service, now: Instant) -> bool:
        if self._seat.cell.promised != ballot or ballot.epoch != service.origin.epoch:
            return True
        higher = any(one.standing.promised > ballot for one, _ in self._answers.values())
        return self.grant is None and (higher or now.boot_s - self._since_s > self._config.give_up_s / 2)

    def _ask(self, service: Service, now: Instant) -> None:
        if now.boot_s + GRAIN_S < self.next_s:
            return
        config = self._config
        eager = self.ballot is not None or now.boot_s - self.began_s < config.give_up_s
        self.next_s = now.boot_s + (
            config.ask_s if eager else config.beat_s if self._urgent else config.idle_beat_s
        )
        here = [node for node in entitled(self._setting, service.id) if node != self._setting.me]
        if self.ballot is None and now.boot_s - self._all_asked_s >= config.give_up_s:
            # This node's configuration may be stale, so ask every eligible node.
            self._all_asked_s, self._asked = now.boot_s, here
        if self.ballot is not None:
            self._seat.ask(self.ballot, now)
        charter = rules.newest_charter(self._standings(now).values())
        listed = (*(charter.listed if charter else ()), service.origin.first)
        for node in here:
            answer = self._answers.get(node)
            concerned = (
                answer is None or answer[0].standing.charter is not None or self._all_asked_s == now.boot_s
            )
            if node in listed or (node in self._asked and concerned):
                self._setting.outbox.send(node, PenAsk(service.id, self._attempt, self.ballot, self._urgent))

    def _standings(self, now: Instant) -> dict[NodeId, Standing]:
        since_s, present = now.boot_s - self._config.lease_s, self._setting.presence.is_present
        found = {
            node: one.standing
            for node, (one, at_s) in self._answers.items()
            if at_s >= since_s and present(node)
        }
        promised = self._seat.cell.promised
        holder = found.get(promised.node)
        if (
            self._seat.is_laid
            and holder is not None
            and (holder.promised, holder.bound_to) == (promised, promised.node)
        ):
            # The primary sent this before it stepped down, and may not respond again.
            del found[promised.node]
        return found | {self._setting.me: self._seat.standing(self._awake_s, now)}

    def _judge(self, service: Service, runs: bool, now: Instant) -> None:
        me, seat, standings = self._setting.me, self._seat, self._standings(now)
        charter = rules.newest_charter(standings.values(), service.origin.epoch)
        if self.ballot is None:
            willing = {node: one for node, one in standings.items() if one.bound_to in (None, me)}
        else:
            given = [node for node, (one, _) in self._answers.items() if one.given] + [me] * seat.fenced
            willing = {node: one for node, one in standings.items() if node in given}
        excuse = self._excuse(service, charter, standings, runs, now)
        self.why = excuse or ASKS
        if excuse:
            self.excused_s = now.boot_s
        if excuse or me not in willing or not self._suffice(charter, standings, willing, now):
            return
        place = NOWHERE if charter is None else charter.place
        if self.ballot is not None and place < self._seen:
            return
        if self.ballot is None:
            epoch, self._seen = service.origin.epoch, place
            term = max(
                (one.promised.term for one in standings.values() if one.promised.epoch == epoch), default=0
            )
            self._begin(
                PenBallot(epoch, min(term + 1, COUNT_MAX), me, self._setting.rng.getrandbits(LOT_BITS)), now
            )
            self._ask(service, now)
        elif charter is None:
            former = rules.newest_charter(standings.values())
            copies = tuple(node for node in (former.keeping if former else ()) if node != me)[:COPIES_MAX]
            founded = Charter(self.ballot, 0, Seating((me,), service.writes), None, copies)
            self.grant = Grant(founded, me, willing[me], True)
        else:
            source = branches.weightiest(willing, me)
            newest = rules.newest_state(willing, me)
            if charter.consistent and not branches.was_passed_over(
                willing[source].line, willing[newest].line
            ):
                source = newest
            copies = charter.copies if me in charter.keeping else (me, *charter.copies)[:COPIES_MAX]
            charter = replace(charter, ballot=self.ballot, revision=0, copies=copies)
            self.grant = Grant(charter, source, willing[source], charter.seating.voters[0] in willing)

    def _excuse(
        self,
        service: Service,
        charter: Charter | None,
        standings: dict[NodeId, Standing],
        runs: bool,
        now: Instant,
    ) -> str:
        """Return why no node on this side of a partition could become primary now, or "" if one could."""
        setting = self._setting
        for node, one in standings.items() if self.ballot is None else ():
            if node != setting.me and one.bound_to == node:
                return f"waits for the pen, which {setting.name(node)} holds"
        if charter is None and rules.may_found(service.origin, setting.me):
            unheard = self.ballot is None and rules.unheard_before_birth(setting, service, standings)
            return lacking_text(setting, service, standings) if unheard else ""
        patient = not runs or now.boot_s - self._awake_s < self._config.start_bound_s
        return lacking_text(setting, service, standings, gathers=patient)

    def _suffice(
        self,
        charter: Charter | None,
        standings: dict[NodeId, Standing],
        willing: Collection[NodeId],
        now: Instant,
    ) -> bool:
        setting, config, waited_s = self._setting, self._config, now.boot_s - self._since_s
        here = entitled(setting, self._seat.service)
        if charter is not None:
            # Do not wait for a node that has handed over and may be asleep. The voters already wait for a
            # primary's lease.
            here = [node for node in here if node in charter.voting or not is_going(setting, node)]
        # Any further response may reveal that this node or another was restored from an old disk.
        patience_s = config.beat_s if self._seat.heard_s == NEVER else config.ask_s
        if waited_s + GRAIN_S < patience_s and any(
            node in here and node not in self._answers for node in self._asked
        ):
            return False
        lonely = len(standings) == 1 and len(setting.membership.nodes()) > 1
        if lonely and now.boot_s - self._awake_s < config.start_bound_s:
            return False
        if charter is None:
            service = setting.catalogue.service(self._seat.service)
            if service is None or not rules.may_found(service.origin, setting.me):
                return False
            return self.ballot is not None or not rules.unheard_before_birth(setting, service, standings)
        sound = [node for node in rules.sound(standings) if node in willing]
        if charter.consistent:
            promising = {node: standings[node] for node in willing}
            return rules.are_enough(charter, sound) or rules.is_made_good(charter, promising)
        needed = [node for node, one in standings.items() if one.charter is not None]
        needed += charter.keeping if waited_s < config.lease_s else [charter.ballot.node]
        if any(node in here and node not in willing and not setting.disk_full(node) for node in needed):
            return False
        has_state = any(standings[node].contents.position != NOWHERE for node in willing)
        return has_state or all(node in sound for node in charter.seating.voters)

    def continues(self, grant: Grant) -> bool:
        """Return whether no other node has written since this node was primary, so its program may keep
        running.
        """
        ballot = self._seat.contents.position.ballot
        return ballot.node == self._setting.me and grant.standing.contents.position.ballot == ballot

    def take(self, grant: Grant, now: Instant) -> None:
        """Take the next step toward becoming primary: save a branch, fetch the state, or start the new
        ballot.
        """
        seat, wanted = self._seat, grant.standing.contents.position
        if seat.busy or not seat.fenced:
            return

        def fetched(why: str, now: Instant) -> None:
            if why:
                self.why = f"its data did not come from {self._setting.name(grant.source)}: {why}"
                self.failures += 1
                self._again(now)

        def held(why: str, now: Instant) -> None:
            self.held, seat.fenced = not why and self.grant is grant, bool(why)
            seat.failed(why, now)

        if seat.contents.position == wanted:
            charter, line = grant.charter, seat.line
            seat.expect(
                (*line, Reign(charter.ballot, wanted.number, 0, 0, charter.consistent, grant.with_first))
            )
            seat.store(replace(seat.cell, charter=charter, dismissed_ms=0), now)
            ancestors = tuple(Position(one.ballot, one.number) for one in line)
            seat.fenced = False
            seat.do(partial(HoldPen, ballot=charter.ballot, ancestors=ancestors), held)
        elif seat.give_way(grant.standing.line, now):
            self.why = f"fetches its data from {self._setting.name(grant.source)}"
            seat.expect(grant.standing.line)
            seat.store(seat.cell, now)
            seat.do(partial(FetchState, source=grant.source, position=wanted), fetched)
