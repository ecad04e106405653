"""The primary of a volume: lease renewal, the confirmed position, the output gate, and reconfiguration.

Changing the voters takes two configurations, as in Raft's joint consensus. The first holds both the old and
the new voter set. The second holds only the new set, and is issued when a quorum of both sets has accepted
the first and the new voters have all earlier writes.

Invariants: no reconfiguration begins before a quorum has accepted the previous configuration under this
ballot, and the confirmed position never decreases.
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
    """What the primary knows about one other node. Times are in seconds of the boot clock.

    `acked_s` is the send time of the latest lease renewal that the node acknowledged. The node has lacked
    `missing_segment` since `behind_since_s`.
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
    """The state of this node as a volume's primary, for one ballot.

    The local volume replica must already be primary for the ballot of `configuration`.
    """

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
        """The last segment that had been written when the current configuration was issued."""
        self._proposed_s = inf
        """Since when a voter change has waited for the new voters to respond; infinite if none waits."""
        self._peers: dict[NodeId, Peer] = {}
        self._fed: tuple[NodeId, ...] = ()
        self._along: list[NodeId] = []
        """The standbys that were caught up when the last response was sent."""
        self._woke = (NEVER, NEVER)
        """When this node last resumed from a sleep or stall, and until when it waits for acknowledgments
        because of that.
        """
        self._invited: NodeId | None = None
        self.heir: NodeId | None = None
        """The node that will become primary next, and therefore needs a volume replica."""
        self.settled = False
        """Whether the configuration matches the desired placement."""
        self._beat_s = now.boot_s
        self.stirred = True
        """Whether something has changed that may affect the placement of volume replicas."""
        for node in charter.listed:
            self.meet(node, now)

    @property
    def number(self) -> int:
        """The number of the last segment in this node's own log."""
        return self._reign.number

    # Event handlers.

    def meet(self, node: NodeId, now: Instant) -> None:
        """Start sending lease renewals to the node.

        An unlisted node gets them until it knows the configuration.
        """
        room = len(self._peers) < 2 * LISTED_MAX or node in self.charter.listed
        if node != self._setting.me and node not in self._peers and room:
            self._peers[node] = Peer(now.boot_s, behind_s=now.boot_s)
            self.hurry(now)

    def hurry(self, now: Instant) -> None:
        """Make the next lease renewal due at once."""
        self._beat_s = now.boot_s

    def echoed(self, node: NodeId, echo: PenEcho, now: Instant) -> None:
        """Record a node's acknowledgment of a lease renewal, unless it is stale or for another ballot."""
        peer, sent_s = self._peers.get(node), self.began_s + echo.sent_ms / 1000
        if peer is None or echo.lot != self.ballot.lot or not peer.echoed_s <= sent_s <= now.boot_s:
            return
        said = (echo.revision, echo.follows, echo.trouble, echo.leaving)
        self.stirred |= said != (peer.revision, peer.follows, peer.trouble, peer.leaving)
        self.stirred |= self._proposed_s < inf
        peer.revision, peer.follows, peer.trouble, peer.leaving = said
        peer.heard_s, peer.echoed_s = now.boot_s, sent_s

    def kept(self, node: NodeId, number: int, now: Instant) -> None:
        """Record that the node has stored this ballot's segments up to `number`."""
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
        """Count responses that acknowledged writes to clients, and return whether the count is urgent.

        The count is urgent for the ballot's first responses, and for the first after a standby fell behind.
        It is then persisted and sent at once, because it decides whether users are notified if this state
        becomes a branch.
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

    # Periodic work.

    def advance(
        self, service: Service, unwilling: Callable[[], str], leaving: bool, busy: bool, now: Instant
    ) -> float:
        """Reconfigure, renew the lease and update the standbys as needed.

        Args:
            storage_refusal: Returns why this node does not want to store the volume, or "".
            leaving: Whether this node is about to stop.
            busy: Whether this node has a replica of the program.
        Returns:
            The boot clock time, in seconds, by which to call this method again.
        """
        config, gap_s = self._config, now.boot_s - self._beaten_s
        if gap_s > config.lease_s:
            self._woke = (now.boot_s, now.boot_s + min(gap_s, config.gather_s))
            for peer in self._peers.values():
                # No renewals were sent during the gap, so it does not count as the peer's silence.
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
                # The node may return with a different disk.
                peer.kept, peer.behind_s = -1, min(peer.behind_s, now.boot_s)

    def lay(self, now: Instant) -> None:
        """Tell all peers that this primary has permanently stopped serving under its ballot."""
        self._seat.laid(self.ballot)
        self._seat.note(self._news(now), now, at_once=True)
        for node in filter(self._is_here, self._peers):
            self._setting.outbox.send(node, PenLaid(self._seat.service, self.ballot), unbarriered=True)

    # Reconfiguration.

    def _accepted(self, revision: int) -> list[NodeId]:
        nodes = [node for node, peer in self._peers.items() if peer.revision >= revision]
        return nodes + [self._setting.me] * (self._seat.revision(self.ballot) >= revision)

    @property
    def is_accepted(self) -> bool:
        """Whether a quorum has stored the current configuration (during a change, of both voter sets)."""
        return rules.are_enough(self.charter, self._accepted(self.charter.revision))

    @property
    def is_agreed(self) -> bool:
        """Whether no reconfiguration is in progress and a quorum has accepted the current configuration."""
        return self.charter.before is None and self.is_accepted

    @property
    def has_become_consistent(self) -> bool:
        """Whether the volume has switched to `consistent` mode during this ballot.

        The primary then needs a new ballot, so that later writes outweigh anything that an isolated volume
        replica writes alone.
        """
        return not self._reign.consistent and self.charter.consistent and self.is_agreed

    def _kept(self) -> dict[NodeId, int]:
        return {node: peer.kept for node, peer in self._peers.items()} | {self._setting.me: self.number}

    def is_warm(self, node: NodeId, now: Instant) -> bool:
        """Return whether the node is responding and lags behind the primary by less than `lag_max_s`."""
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
        # An earlier primary may have completed a reconfiguration that it began, without this node knowing.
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
        # In `available` mode, both sides of a partition may write, but only one may switch to `consistent`.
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
        # A reconfiguration cannot finish without a lease, and an unfinished one makes the next election need
        # more voters.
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
            return True  # With a witness, every write waits for this voter.
        return now.boot_s - peer.heard_s >= self._config.vote_s

    # The output gate.

    def _lease_from_s(self) -> float:
        echoed_s = {node: peer.echoed_s for node, peer in self._peers.items() if peer.revision >= 0}
        return rules.lease_from_s(self.charter, echoed_s | {self._setting.me: self._beaten_s})

    def door(self, service: Service, now: Instant) -> Door:
        """Update the confirmed segment and the lease expiry, and return the resulting output gate state."""
        kept = self._kept()
        warm = [kept[node] for node in self._fed if self.is_warm(node, now)]
        if rules.are_enough(self.charter, self._accepted(0)):
            # Even if this node alone is a quorum, wait for a second disk as long as a standby keeps up.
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
        """Return whether this node has just woken up and must first hear from its peers before it serves.

        In `available` mode no lease protects the primary, so only the peers can tell that no other node took
        over.
        """
        woke_s, until_s = self._woke
        if now.boot_s >= until_s or self.charter.consistent:
            return False
        unheard = [node for node, peer in self._peers.items() if peer.echoed_s < woke_s - GRAIN_S]
        return bool(unheard) and (len(unheard) == len(self._peers) or any(map(self._is_here, unheard)))

    def lags(self, now: Instant) -> tuple[Lag, ...]:
        """Return the replication lag of every other node that stores the volume."""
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
