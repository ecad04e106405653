"""What the pen's holder does: it beats, reckons what is confirmed and for how long it may answer, and changes the seats.

A change of who votes takes two charters: one with the old and the new seating, and, when enough of both have accepted that and the
new seats have all that was written before, one with the new seating alone.

Invariants: no change begins before enough have accepted the charter before it under this ballot; what is confirmed never shrinks.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import msgspec
from msgspec.structs import replace

from colla.core.contract.effects import FeedSeats
from colla.core.contract.setting import Setting
from colla.core.contract.time import GRAIN_S, NEVER, Instant
from colla.core.contract.views import PresencePhase
from colla.core.services.keeping import rules, seating
from colla.core.services.keeping.inquiry import cut_off_text
from colla.core.services.keeping.messages import (
    COPIES_MAX,
    LISTED_MAX,
    Charter,
    Lag,
    PenBeat,
    PenEcho,
    PenLaid,
    Seating,
)
from colla.core.services.keeping.seat import Seat
from colla.model.ids import NodeId
from colla.model.keeping import COUNT_MAX, Door, Position
from colla.model.service import Service


class Peer(msgspec.Struct):
    """Another computer as the holder knows it. `echoed_s`: when the newest beat that it echoed was sent. Since `behind_s` it
    has lacked the segment `owed`.
    """

    heard_s: float
    echoed_s: float = NEVER
    revision: int = -1
    follows: bool = False
    trouble: str = ""
    leaving: bool = False
    kept: int = -1
    owed: int = 0
    behind_s: float = inf


class Writing:
    """One reign of this computer, whose seat holds the pen of `charter` already."""

    def __init__(self, setting: Setting, seat: Seat, charter: Charter, now: Instant) -> None:
        self._setting = setting
        self._config = setting.config.keeping
        self._seat = seat
        self.charter = charter
        self.ballot = charter.ballot
        self._ancestors, self._reign = seat.line[:-1], seat.line[-1]
        self.confirmed = -1
        self.began_s = self.leased_s = self._beaten_s = self._changed_s = now.boot_s
        self._changed_at = self.number
        """What was written when the charter was given out."""
        self._proposed_s = inf
        """Since when a voter change has waited for the new voters to respond; infinite if none waits."""
        self._peers: dict[NodeId, Peer] = {}
        self._fed: tuple[NodeId, ...] = ()
        self._along: list[NodeId] = []
        """Who kept up when the last answer left."""
        self._woke = (NEVER, NEVER)
        """When this computer last came back from standing still, and until when it waits for news because of that."""
        self._invited: NodeId | None = None
        self.heir: NodeId | None = None
        """Who is to get the pen, and therefore a copy."""
        self.settled = False
        """Whether the seats are as they should be."""
        self._beat_s = now.boot_s
        self.stirred = True
        """Whether something has happened that may bear on who should have seats."""
        for node in charter.listed:
            self.meet(node, now)

    @property
    def number(self) -> int:
        """The last segment in this computer's own log."""
        return self._reign.number

    # What it hears.

    def meet(self, node: NodeId, now: Instant) -> None:
        """Beat that computer too; if it is not listed, until it knows that."""
        room = len(self._peers) < 2 * LISTED_MAX or node in self.charter.listed
        if node != self._setting.me and node not in self._peers and room:
            self._peers[node] = Peer(now.boot_s, behind_s=now.boot_s)
            self.hurry(now)

    def hurry(self, now: Instant) -> None:
        """Beat at once."""
        self._beat_s = now.boot_s

    def echoed(self, node: NodeId, echo: PenEcho, now: Instant) -> None:
        peer, sent_s = self._peers.get(node), self.began_s + echo.sent_ms / 1000
        if peer is None or echo.lot != self.ballot.lot or not peer.echoed_s <= sent_s <= now.boot_s:
            return
        said = (echo.revision, echo.follows, echo.trouble, echo.leaving)
        self.stirred |= said != (peer.revision, peer.follows, peer.trouble, peer.leaving)
        self.stirred |= self._proposed_s < inf
        peer.revision, peer.follows, peer.trouble, peer.leaving = said
        peer.heard_s, peer.echoed_s = now.boot_s, sent_s

    def kept(self, node: NodeId, number: int, now: Instant) -> None:
        """A seat has the segments of this ballot up to that one."""
        if node == self._setting.me:
            self._reign = replace(self._reign, number=max(number, self.number))
            self._seat.contents = replace(self._seat.contents, position=Position(self.ballot, self.number))
        elif node in self._fed:
            self.stirred |= self._peers[node].kept < 0
            self._peers[node].kept = number
        for peer in self._peers.values():
            if peer.kept >= self.number:
                peer.behind_s = inf
            elif peer.kept >= peer.owed:
                peer.owed, peer.behind_s = self.number, now.boot_s

    def answered(self, answers: int, now: Instant) -> bool:
        """Returns whether these are the first answers of the reign, or the first since a seat fell behind. Disks should know of
        those at once: they decide whether a person is told, should this state become a branch.
        """
        along = [node for node in self._fed if self.is_warm(node, now)]
        first = not self._reign.answers or any(node not in along for node in self._along)
        self._along = along
        answers = min(self._reign.answers + answers, COUNT_MAX)
        self._reign = replace(self._reign, answers=answers, answered=max(0, self.confirmed))
        if first:
            self.hurry(now)
            self._seat.note(self._news(now), now, at_once=True)
        return first

    # What it does.

    def advance(
        self, service: Service, unwilling: Callable[[], str], leaving: bool, busy: bool, now: Instant
    ) -> float:
        """Returns when to look again at the latest. `unwilling`, `leaving`: as other seats echo it. `busy`: with a program."""
        config, gap_s = self._config, now.boot_s - self._beaten_s
        if gap_s > config.lease_s:
            self._woke = (now.boot_s, now.boot_s + min(gap_s, config.gather_s))
            for peer in self._peers.values():
                # Nobody was asked meanwhile, so nobody was silent.
                peer.heard_s = min(now.boot_s, peer.heard_s + gap_s)
        if self.charter.before is not None:
            self._end_change(now)
        elif self.stirred or now.boot_s + GRAIN_S >= self._beat_s:
            self._plan(service, unwilling, leaving, busy, now)
        if now.boot_s + GRAIN_S >= self._beat_s:
            self._beat(now)
            self._beat_s = now.boot_s + (config.beat_s if busy or not self.settled else config.idle_beat_s)
        self._feed(now)
        return self._beat_s

    def _is_here(self, node: NodeId) -> bool:
        return self._setting.presence.is_present(node) and rules.counts(
            self._setting, self._seat.service, node
        )

    def _news(self, now: Instant) -> PenBeat:
        charter, seat = self.charter, self._seat
        reached = {node: (peer.revision, peer.kept) for node, peer in self._peers.items()}
        reached[self._setting.me] = (seat.revision(self.ballot), self.number)
        heard, sent_ms = (
            tuple(reached[node] for node in charter.voting),
            int((now.boot_s - self.began_s) * 1000),
        )
        return PenBeat(seat.service, self._reign, sent_ms, charter.revision, seat.contents.size_bytes, heard)

    def _beat(self, now: Instant) -> None:
        charter, beat = self.charter, self._news(now)
        self._beaten_s = self._seat.heard_s = now.boot_s
        self._seat.note(beat, now)
        wanted = (*charter.listed, self._invited, self.heir)
        for node, peer in list(self._peers.items()):
            knows, here = peer.revision == charter.revision, self._is_here(node)
            if node not in wanted and (knows or not here):
                del self._peers[node]
            elif here:
                told = beat
                if not knows:
                    leased = now.boot_s < self._lease_from_s() + self._config.lease_s
                    told = replace(beat, charter=charter, ancestors=self._ancestors, leased=leased)
                self._setting.outbox.send(node, told, unbarriered=True)

    def _feed(self, now: Instant) -> None:
        keeping = self.charter.keeping
        fed = tuple(
            node
            for node, peer in self._peers.items()
            if peer.follows and node in keeping and self._is_here(node)
        )
        if fed == self._fed:
            return
        self._fed = fed
        self._setting.outbox.put(FeedSeats(self._seat.service, self.ballot, fed))
        for node, peer in self._peers.items():
            if node not in fed:
                # It may come back with another disk.
                peer.kept, peer.behind_s = -1, min(peer.behind_s, now.boot_s)

    def lay(self, now: Instant) -> None:
        """Tell the seats that the door is closed for good."""
        self._seat.laid(self.ballot)
        self._seat.note(self._news(now), now, at_once=True)
        for node in filter(self._is_here, self._peers):
            self._setting.outbox.send(node, PenLaid(self._seat.service, self.ballot), unbarriered=True)

    # The seats.

    def _accepted(self, revision: int) -> list[NodeId]:
        nodes = [node for node, peer in self._peers.items() if peer.revision >= revision]
        return nodes + [self._setting.me] * (self._seat.revision(self.ballot) >= revision)

    @property
    def is_accepted(self) -> bool:
        """Whether a quorum has stored the current configuration (during a change, of both voter sets)."""
        return rules.are_enough(self.charter, self._accepted(self.charter.revision))

    @property
    def is_agreed(self) -> bool:
        """Whether no change is under way, and enough know that."""
        return self.charter.before is None and self.is_accepted

    @property
    def has_become_consistent(self) -> bool:
        """Then a new ballot is due, so that what is written from now on outweighs whatever a stray seat may write alone."""
        return not self._reign.consistent and self.charter.consistent and self.is_agreed

    def _kept(self) -> dict[NodeId, int]:
        return {node: peer.kept for node, peer in self._peers.items()} | {self._setting.me: self.number}

    def is_warm(self, node: NodeId, now: Instant) -> bool:
        """Whether that seat answers, and has all but the last moments."""
        peer = self._peers.get(node)
        if peer is None or peer.kept < 0 or now.boot_s - peer.heard_s > self._config.lease_s:
            return False
        return now.boot_s - peer.behind_s < self._config.warm_s

    def _give_out(self, charter: Charter, now: Instant) -> None:
        self.charter = replace(charter, revision=charter.revision + 1)
        self._changed_s, self._changed_at = now.boot_s, self.number
        self._reign = replace(self._reign, consistent=self._reign.consistent and charter.consistent)
        self._seat.store(replace(self._seat.cell, charter=self.charter), now)
        self.settled, self.stirred = False, True
        for node in charter.listed:
            self.meet(node, now)
        self.hurry(now)

    def _end_change(self, now: Instant) -> None:
        charter = self.charter
        new, old = charter.seatings
        accepted = self.is_accepted
        have = [node for node, number in self._kept().items() if number >= self._changed_at]
        if accepted and rules.may_stand_alone(new, old, have):
            self._give_out(replace(charter, before=None), now)
            return
        since_s = now.boot_s - self._config.lease_s
        failing = any(
            peer.heard_s < since_s or (node in new.voters and not peer.follows)
            for node, peer in self._peers.items()
            if node in new.voting
        )
        # A change that an earlier holder began may have been ended by it, unknown to this one.
        harmless = charter.revision > 0 or not charter.consistent
        if (
            failing
            and self._changed_s < since_s
            and (harmless or (accepted and rules.may_stand_alone(old, new, have)))
        ):
            copies = tuple(node for node in charter.keeping if node not in old.voters)[:COPIES_MAX]
            self._give_out(replace(charter, seating=old, before=None, copies=copies), now)

    def _plan(
        self, service: Service, unwilling: Callable[[], str], leaving: bool, busy: bool, now: Instant
    ) -> None:
        charter, config = self.charter, self._config
        if not self.is_agreed:
            return
        self.stirred = False
        here = self._prospects(service, unwilling, leaving, now)
        away = [
            node for node in charter.keeping if node in self._peers and all(one.node != node for one in here)
        ]
        awaited = sum(now.boot_s - self._peers[node].heard_s < config.replace_s for node in away)
        quick = self._seat.contents.size_bytes <= config.quick_copy_bytes
        # Both sides of a cut may write while writes are available: only one of them may make them consistent.
        most = 2 * sum(one.warm for one in here) > min(service.seats, len(charter.keeping))
        writes = service.writes if most or charter.consistent else charter.seating.writes
        # A primary that is drained or paused votes until its successor has taken over. Otherwise the
        # service would depend on a tie-breaker that is not the primary, and would stop if that node died.
        contribution = self._setting.own.contribution
        moving = (contribution.draining or contribution.paused) and (busy or self.heir is not None)
        plan = seating.plan(
            charter,
            here,
            service.seats,
            writes,
            0 if quick else awaited,
            primary_keeps_vote=moving and not leaving,
        )
        copies = tuple(node for node in plan.copies if rules.counts(self._setting, service.id, node))
        # A proposed witness must keep getting lease renewals until the configuration lists it.
        self._invited = plan.invited or plan.seating.witness
        if self.heir is not None and self.heir not in (*copies, *plan.seating.voters):
            copies = (self.heir, *copies)[:COPIES_MAX]
        if plan.invited is not None:
            self.meet(plan.invited, now)
        self.settled = plan.complete
        if plan.seating != charter.seating:
            self._propose_change(plan.seating, copies, now)
            return
        self._proposed_s = inf
        if sorted(copies) != sorted(charter.copies):
            self._give_out(replace(charter, copies=copies), now)

    def _propose_change(self, proposed: Seating, non_voters: tuple[NodeId, ...], now: Instant) -> None:
        """Begin a voter change once a quorum of the new voters has acknowledged a fresh lease renewal.

        The failure detector takes seconds to notice a dead node, so being listed as online is not enough.
        """
        charter = self.charter
        # Without a lease no change can end, and one that has begun makes the next election need more voters.
        if self._lease_from_s() + self._config.lease_s <= now.boot_s:
            self._proposed_s = inf
            return
        if self._proposed_s == inf:
            self._proposed_s = now.boot_s
            self.hurry(now)
        responsive = [
            node for node, peer in self._peers.items() if peer.echoed_s >= self._proposed_s - GRAIN_S
        ]
        viable = rules.viable_voter_set(proposed, [self._setting.me, *responsive])
        if viable is None:
            self.settled = False
            return
        self._proposed_s = inf
        others = [
            node for node in dict.fromkeys((*non_voters, *charter.keeping)) if node not in viable.voters
        ]
        self._give_out(
            replace(charter, seating=viable, before=charter.seating, copies=tuple(others[:COPIES_MAX])), now
        )

    def _prospects(
        self, service: Service, unwilling: Callable[[], str], leaving: bool, now: Instant
    ) -> list[seating.Prospect]:
        found = []
        for node in dict.fromkeys((*self.charter.voting, *self._setting.presence.present())):
            one, peer = seating.prospect(self._setting, service, node), self._peers.get(node)
            if one is None or (peer is not None and self._is_gone(node, peer, now)):
                continue
            if node == self._setting.me:
                willing, staying = one.willing and not unwilling(), one.staying and not leaving
                one = replace(one, willing=willing, staying=staying, known=True, warm=True)
            elif peer is not None:
                willing, staying = one.willing and not peer.trouble, one.staying and not peer.leaving
                known = peer.revision >= 0 or node in self.charter.voting
                one = replace(
                    one, willing=willing, staying=staying, known=known, warm=self.is_warm(node, now)
                )
            found.append(one)
        return found

    def _is_gone(self, node: NodeId, peer: Peer, now: Instant) -> bool:
        entry, now_seated = self._setting.presence.entry(node), self.charter.seating
        if entry is None or entry.phase is PresencePhase.LEFT:
            return True
        if (
            entry.phase is PresencePhase.ABSENT
            and now_seated.witness is not None
            and node in now_seated.voters
        ):
            return True  # Every write waits for it.
        return now.boot_s - peer.heard_s >= self._config.vote_s

    # The door.

    def _lease_from_s(self) -> float:
        echoed_s = {node: peer.echoed_s for node, peer in self._peers.items() if peer.revision >= 0}
        return rules.lease_from_s(self.charter, echoed_s | {self._setting.me: self._beaten_s})

    def door(self, service: Service, now: Instant) -> Door:
        """Reckon anew what is confirmed, and until when the program may answer."""
        kept = self._kept()
        warm = [kept[node] for node in self._fed if self.is_warm(node, now)]
        if rules.are_enough(self.charter, self._accepted(0)):
            # Also where this computer alone would be enough, a second disk is waited for while one keeps up.
            stored = min(rules.stored_number(self.charter, kept), self.number, max(warm, default=self.number))
            self.confirmed = max(self.confirmed, stored)
        until_s, closed = max(0.0, self._lease_from_s() + self._config.lease_s), ""
        if now.boot_s < until_s:
            self.leased_s = now.boot_s
        if now.boot_s >= max(until_s, self.began_s + self._config.lease_s):
            since_s = now.boot_s - self._config.lease_s
            silent = [
                node
                for node in self.charter.voting
                if node in self._peers and self._peers[node].echoed_s <= since_s
            ]
            closed = cut_off_text(self._setting, service, silent)
        elif self.confirmed < 0:
            closed = "its data are being brought to enough computers"
        elif self._is_drowsy(now):
            closed = "this computer has slept, and asks whether others went on meanwhile"
        alone = not warm and not self.charter.consistent
        return Door(self.ballot, self.confirmed, until_s, closed, alone=alone)

    def _is_drowsy(self, now: Instant) -> bool:
        """Where no lease says so, only the seats can tell that nobody took the pen while this computer stood still."""
        woke_s, until_s = self._woke
        if now.boot_s >= until_s or self.charter.consistent:
            return False
        unheard = [node for node, peer in self._peers.items() if peer.echoed_s < woke_s - GRAIN_S]
        return bool(unheard) and (len(unheard) == len(self._peers) or any(map(self._is_here, unheard)))

    def lags(self, now: Instant) -> tuple[Lag, ...]:
        keeping = self.charter.keeping
        return tuple(
            Lag(
                node,
                max(0, self.number - max(0, peer.kept)),
                int(1000 * max(0.0, now.boot_s - peer.behind_s)),
            )
            for node, peer in self._peers.items()
            if node in keeping
        )
