"""The protocol by which dispatchers agree on masters: claims, state for secondaries, handover and gossip.

A new master announces its claim to all online dispatchers. When two masters meet, only the one with the lower
ballot decides: it either continues with a ballot above the other's (more ready replicas win, then proximity)
or steps down. This way, both never yield at once.

A higher ballot learned through gossip only triggers a query. If a dispatcher or an executor rejects this
master because of a higher ballot, that ballot's node is queried too, and the ballot is outbid once no node
masters the service with it. An excessive ballot is believed only when it comes from its own node.

Periodic traffic grows with the number of node pairs, not services. Secondaries receive the master's state on
every change. Every `gossip_interval_s`, two random dispatchers compare their known masters, which repairs
lost claims.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from colla.core.contract.codec import Message
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.services.election import Candidacies, ElectionRule
from colla.core.services.mastery import NOBODY, Masteries, Mastery
from colla.core.services.messages import (
    Bequest,
    Claim,
    ClaimAnswer,
    HandOver,
    MasterAnswer,
    MasterDelta,
    MasterKnowledge,
    MasterQuery,
    Mastership,
    MastershipAnswer,
    MasterSummary,
    MasteryEntry,
    digest_of,
)
from colla.model.ids import NodeId, ServiceId
from colla.model.location import NO_BALLOT, Ballot

MEETING_INTERVAL_S = 1.0
"""The minimum interval, in seconds and per service, between claims sent to a competing master."""


class Agreement:
    """Exchanges claims, secondary state, handovers and gossip with other dispatchers."""

    def __init__(
        self,
        setting: Setting,
        rule: Callable[[], ElectionRule],
        masteries: Masteries,
        candidacies: Candidacies,
    ) -> None:
        self._setting = setting
        self._config = setting.config.election
        self._rule = rule
        self._masteries = masteries
        self._candidacies = candidacies
        self._told: dict[NodeId, bytes] = {}
        self._heard: dict[NodeId, tuple[bytes, tuple[MasteryEntry, ...]]] = {}

    # Services that this node masters.

    def tell_all(self, mastery: Mastery, now: Instant) -> None:
        """Choose secondaries, and announce this node's new ballot to all dispatchers allowed for the
        service.
        """
        self._choose_secondaries(mastery, now)
        for node in self._setting.dispatchers_for(mastery.service):
            self._send_claim(node, mastery, now)

    def presence_changed(self, appeared: Sequence[NodeId], now: Instant) -> None:
        """Choose secondaries again, and send this node's masterships to dispatchers that just came online."""
        for mastery in self._masteries.mine.values():
            self._choose_secondaries(mastery, now)
        dispatchers = self._setting.dispatchers()
        for node in appeared:
            if node in dispatchers and node != self._setting.me:
                self._send_mine(node, now)

    def flush(self, now: Instant) -> None:
        """Send the master's state to the secondaries of each service whose state has changed."""
        for mastery in self._masteries.mine.values():
            replicas = tuple(mastery.replicas[node].replica for node in sorted(mastery.replicas))
            if mastery.shown != replicas:
                mastery.shown = replicas
                mastery.revision += 1
            if mastery.told_revision != mastery.revision:
                mastery.told_revision = mastery.revision
                for node in mastery.secondaries:
                    self._send_knowledge(node, mastery, now)

    def interval(self, now: Instant) -> None:
        """Send each secondary the services that this node still masters, and start any handovers that are
        due.
        """
        shared: dict[NodeId, list[MasteryEntry]] = {node: [] for node in self._told}
        for mastery in self._masteries.mine.values():
            for node in mastery.secondaries:
                shared.setdefault(node, []).append(_entry(mastery))
        for node in sorted(shared):
            self._send_mastership(node, shared[node], now)
            if not shared[node]:
                del self._told[node]
        for mastery in self._masteries.mine.values():
            heir = self._rule().heir(mastery.service, now.boot_s)
            if heir is not None and now.boot_s - mastery.handed_s >= self._config.handover_interval_s:
                self._hand_over(heir, mastery, self._setting.catalogue.fingerprint(), now)

    def resign(self, now: Instant) -> None:
        """Hand each mastered service over to its first secondary, so that no failure detection is needed."""
        for mastery in self._masteries.mine.values():
            if mastery.secondaries:
                self._hand_over(mastery.secondaries[0], mastery, b"", now)

    def gossip(self, now: Instant) -> None:
        """Send a digest of the known masters to a random dispatcher for comparison."""
        others = [node for node in self._setting.dispatchers() if node != self._setting.me]
        if others:
            peer = self._setting.rng.choice(others)
            self._send(peer, MasterSummary(digest_of(self._entries(peer))))

    def clear(self) -> None:
        """Forget which mastership lists were sent to and received from peers."""
        self._told.clear()
        self._heard.clear()

    # Conflicts between two masters.

    def claim(self, peer: NodeId, message: Claim, now: Instant) -> None:
        """Handle another dispatcher's claim to master a service."""
        counts = self._setting.hears_me(peer, now) and message.ballot.node == peer
        mine = self._masteries.mine.get(message.service)
        entitled = self._setting.may_master(message.service, peer)
        if mine is not None and counts and entitled and message.ballot < mine.beyond:
            mine.denied.pop(peer, None)
            self._meet(peer, message, mine, now)
            return
        if counts:
            self._masteries.claimed(message.service, message.ballot, now)
        answer = ClaimAnswer(
            message.service,
            self._ballot(message.service),
            mine is not None,
            counts,
        )
        self._send(peer, answer)

    def claim_answered(self, peer: NodeId, message: ClaimAnswer, now: Instant) -> None:
        """Handle the response to this node's claim: repeat an uncounted claim, or outbid an abandoned
        ballot.
        """
        mine = self._masteries.mine.get(message.service)
        if mine is None:
            return
        if not message.counted:
            self._send_claim(peer, mine, now)
            return
        if not message.mastering:
            mine.denied[peer] = None
        rules_no_more = message.ballot.node == peer and not message.mastering
        if self._overcomes(mine, message.ballot, now, rules_no_more=rules_no_more):
            self._candidacies.claim_above(mine, message.ballot)

    def known_higher(self, entries: Sequence[tuple[ServiceId, Ballot]], now: Instant) -> None:
        """Handle ballots reported by a peer that may outrank this node's mastership.

        This node outbids such a ballot if its owner no longer masters the service, and otherwise sends its
        own claim to that owner.
        """
        for service, ballot in entries:
            mine = self._masteries.mine.get(service)
            if mine is not None and self._overcomes(mine, ballot, now):
                self._candidacies.claim_above(mine, ballot)

    def obeyed(self, service: ServiceId, ballot: Ballot, now: Instant) -> bool:
        """Step down if an executor follows a higher ballot, and return whether this node stepped down.

        This node does not step down if that ballot's node has denied being master or is not authorized.
        """
        mine = self._masteries.mine.get(service)
        if mine is None or ballot.excessive or not mine.ballot < ballot < mine.beyond:
            return False
        if ballot.node in mine.denied or not self._setting.may_master(service, ballot.node):
            self.known_higher([(service, ballot)], now)
            return False
        self._yield(mine, ballot.node, "an executor obeys another master", now)
        self._masteries.hearsay(service, ballot, now)
        self._question(service, ballot.node)
        return True

    def _meet(self, peer: NodeId, message: Claim, mine: Mastery, now: Instant) -> None:
        """Resolve a conflict with another master. More ready replicas win, then proximity.

        The master with the lower ballot makes the decision.
        """
        if message.ballot <= mine.ballot:
            self._send_claim(peer, mine, now)
            return
        theirs = (message.running, message.ballot.proximity, message.ballot.node)
        wins = (mine.running(), mine.ballot.proximity, mine.ballot.node) > theirs
        fought = now.boot_s - mine.reclaimed_s < self._config.reclaim_interval_s
        if wins and not fought and mine.handed_to != peer and not message.ballot.excessive:
            mine.reclaimed_s = now.boot_s
            self._candidacies.claim_above(mine, message.ballot)
            return
        self._masteries.claimed(message.service, message.ballot, now)
        self._send(peer, ClaimAnswer(message.service, message.ballot, False, True))
        self._yield(mine, peer, f"{self._setting.name(peer)} masters it", now)

    def _overcomes(self, mine: Mastery, ballot: Ballot, now: Instant, *, rules_no_more: bool = False) -> bool:
        """Return whether to claim above `ballot`, because it is higher and no node masters with it
        anymore.
        """
        if ballot.excessive or not mine.ballot < ballot < mine.beyond:
            return False
        other = ballot.node
        gone = other == self._setting.me or other not in self._setting.dispatchers_for(mine.service)
        if gone or rules_no_more or other in mine.denied:
            if now.boot_s - mine.reclaimed_s < self._config.reclaim_interval_s:
                return False
            mine.reclaimed_s = now.boot_s
            return True
        if now.boot_s - mine.met_s >= MEETING_INTERVAL_S:
            mine.met_s = now.boot_s
            self._send_claim(other, mine, now)
        return False

    def _yield(self, mine: Mastery, successor: NodeId, why: str, now: Instant) -> None:
        """Step down, and tell the new master on which nodes this node started replicas."""
        self.bequeath(mine.service, successor, mine.placed(), now)
        self._masteries.step_down(mine, why, now)

    # Messages from other masters and dispatchers.

    def query(self, peer: NodeId, message: MasterQuery, now: Instant) -> None:
        """Tell a dispatcher how long ago this node last had contact with the service's master."""
        mastery = self._masteries.of(message.service)
        heard_age_s = -1.0
        if mastery is not None and mastery.is_mine:
            heard_age_s = 0.0
            # The peer may still consider itself a secondary and this node silent.
            self._send_knowledge(peer, mastery, now)
        elif mastery is not None:
            heard_age_s = self._masteries.master_silence_s(mastery, peer, now)
        ballot = self._ballot(message.service)
        self._send(peer, MasterAnswer(message.service, ballot, heard_age_s))

    def mastership(self, peer: NodeId, message: Mastership, now: Instant) -> list[ServiceId]:
        """Handle a master's periodic list of the services for which this node is a secondary.

        Returns:
            The services that the master has released, which may need an election.
        """
        before_digest, before = self._heard.get(peer, (b"", ()))
        entries = message.entries
        unknown = not self._setting.hears_me(peer, now)
        if not entries and message.digest == before_digest:
            entries = before
        elif message.digest != digest_of(entries):
            unknown = True
        if unknown:
            self._send(peer, MastershipAnswer(True, (), ()))
            return []
        entries = tuple(entry for entry in entries if entry.ballot.node == peer)
        self._heard[peer] = (message.digest, entries)
        wants, refused = self._compare(peer, entries, now)
        listed = {entry.service for entry in entries}
        released = [
            e
            for e in before
            if e.service not in listed and self._masteries.released(e.service, e.ballot, now)
        ]
        # Without heartbeats, this response is the only liveness proof between the two nodes.
        if wants or refused or not self._setting.config.presence.heartbeats:
            self._send(peer, MastershipAnswer(False, tuple(wants), tuple(refused)))
        return [entry.service for entry in released]

    def mastership_answered(self, peer: NodeId, message: MastershipAnswer, now: Instant) -> None:
        """Handle a secondary's report that it lacks state or knows higher ballots."""
        mine = self._masteries.mine
        if message.unknown:
            self._told.pop(peer, None)
            entries = [_entry(mastery) for mastery in mine.values() if peer in mastery.secondaries]
            self._send_mastership(peer, entries, now)
        for service in message.wants:
            if service in mine and self._setting.may_master(service, peer):
                self._send_knowledge(peer, mine[service], now)
        self.known_higher([(entry.service, entry.ballot) for entry in self._of(peer, message.refused)], now)

    def knowledge(self, peer: NodeId, message: MasterKnowledge, now: Instant) -> None:
        """Store the state that a master sent to this node as its secondary."""
        if message.ballot.node != peer or message.service in self._masteries.mine:
            return
        if self._setting.hears_me(peer, now):
            self._masteries.learn(message, now)
        else:
            self._ask_knowledge(peer, [message.service], now)

    def summary(self, peer: NodeId, message: MasterSummary, now: Instant) -> None:
        """Compare a gossip digest with the local one, and send the known masters if they differ."""
        entries = self._entries(peer)
        if message.digest == digest_of(entries):
            return
        self._send_mine(peer, now)
        window = self._config.entries_per_message_max
        first = self._setting.rng.randrange(len(entries)) if len(entries) > window else 0
        chosen = tuple(entries[first : first + window])
        self._send(peer, MasterDelta(chosen, False, True))

    def delta(self, peer: NodeId, message: MasterDelta, now: Instant) -> list[ServiceId]:
        """Merge the masters that another dispatcher knows, and return the services to review."""
        if message.mine and not self._setting.hears_me(peer, now):
            self._send(peer, MasterSummary(b""))
            return []
        touched: list[ServiceId] = []
        better: list[MasteryEntry] = []
        wants: list[ServiceId] = []
        for entry in self._of(peer, message.entries):
            service = entry.service
            mine, known = self._masteries.mine.get(service), self._ballot(service)
            if entry.ballot < known:
                better.append(MasteryEntry(service, known))
                if mine is not None and message.mine:
                    self._send_claim(peer, mine, now)
            elif mine is not None:
                if known < entry.ballot < mine.beyond:
                    # The response will show whether the peer rejects this master.
                    self._send_claim(peer, mine, now)
            elif self._note(peer, message, entry, now):
                touched.append(service)
                mastery = self._masteries.of(service) if message.mine else None
                secondary = mastery is not None and self._masteries.is_secondary(mastery)
                if mastery is not None and secondary and self._is_outdated(mastery, entry):
                    # This node may no longer be a secondary, because it missed updates while it was offline.
                    wants.append(service)
        if wants:
            self._ask_knowledge(peer, wants, now)
        if message.reply:
            listed = {entry.service for entry in message.entries}
            better += [entry for entry in self._entries(peer) if entry.service not in listed]
            chosen = tuple(better[: self._config.entries_per_message_max])
            if chosen:
                self._send(peer, MasterDelta(chosen, False, False))
        return touched

    def _note(self, peer: NodeId, message: MasterDelta, entry: MasteryEntry, now: Instant) -> bool:
        if message.mine and entry.ballot.node == peer:
            return self._masteries.claimed(entry.service, entry.ballot, now)
        service, vacant = entry.service, self._masteries.master(entry.service, now) == NOBODY
        news = vacant and self._masteries.hearsay(service, entry.ballot, now)
        if news or NO_BALLOT < self._ballot(service) < entry.ballot:
            self._question(service, entry.ballot.node)
        return news

    def _question(self, service: ServiceId, node: NodeId) -> None:
        """Ask a node that others report as master to confirm. If it is master, it responds with its state."""
        if node != self._setting.me and node in self._setting.dispatchers_for(service):
            self._send(node, MasterQuery(service))

    def _of(self, peer: NodeId, entries: Sequence[MasteryEntry]) -> list[MasteryEntry]:
        """Return the entries for the services that `peer` is authorized to master."""
        return [entry for entry in entries if self._setting.may_master(entry.service, peer)]

    def _compare(
        self, peer: NodeId, entries: Sequence[MasteryEntry], now: Instant
    ) -> tuple[list[ServiceId], list[MasteryEntry]]:
        """Return the services whose state this node lacks, and those for which it knows a higher ballot."""
        wants: list[ServiceId] = []
        refused: list[MasteryEntry] = []
        for entry in self._of(peer, entries):
            mastery = self._masteries.of(entry.service)
            if mastery is None:
                continue
            if mastery.is_mine:
                self._send_claim(peer, mastery, now)
            elif not self._masteries.claimed(entry.service, entry.ballot, now):
                refused.append(MasteryEntry(entry.service, mastery.ballot))
            elif self._is_outdated(mastery, entry):
                wants.append(entry.service)
        return wants, refused

    def _is_outdated(self, mastery: Mastery, entry: MasteryEntry) -> bool:
        """Return whether this node lacks the master's latest state revision."""
        return mastery.knowledge is None or mastery.knowledge.revision != entry.revision

    # Handover.

    def handed_over(self, peer: NodeId, message: HandOver, now: Instant) -> Mastery | None:
        """Validate a master's handover request, and return the mastership to claim, or None to ignore it."""
        mastery = self._masteries.of(message.service)
        if (
            mastery is not None
            and not mastery.is_mine
            and self._setting.hears_me(peer, now)
            and message.ballot.node == peer
            and message.ballot >= mastery.ballot
            and message.fingerprint in (b"", self._setting.catalogue.fingerprint())
        ):
            return mastery
        return None

    def bequeath(
        self, service: ServiceId, successor: NodeId, nodes: tuple[NodeId, ...], now: Instant
    ) -> None:
        """Tell the service's new master on which `nodes` this node started replicas while it was master."""
        if nodes and successor not in (NOBODY, self._setting.me):
            self._send(successor, Bequest(service, nodes))

    def bequest(self, peer: NodeId, message: Bequest, now: Instant) -> tuple[NodeId, ...]:
        """Return the hinted nodes if this node masters the service.

        Otherwise forward the hint to the master, once.
        """
        master = self._masteries.master(message.service, now)
        if master == self._setting.me:
            return message.nodes
        if not message.passed_on and master not in (NOBODY, peer):
            self._send(master, Bequest(message.service, message.nodes, passed_on=True))
        return ()

    # Sending.

    def _choose_secondaries(self, mastery: Mastery, now: Instant) -> None:
        chosen = self._rule().secondaries(mastery.service, mastery.secondaries, now.boot_s)
        if chosen == mastery.secondaries:
            return
        dropped = [node for node in mastery.secondaries if node not in chosen]
        mastery.secondaries = chosen
        mastery.revision += 1
        for node in dropped:
            self._send_knowledge(node, mastery, now)

    def _ballot(self, service: ServiceId) -> Ballot:
        """Return the highest ballot known for the service."""
        mastery = self._masteries.of(service)
        return mastery.ballot if mastery is not None else NO_BALLOT

    def _entries(self, peer: NodeId) -> list[MasteryEntry]:
        """Return the confirmed ballot of each active service that both nodes may master, sorted by
        service.
        """
        entries = []
        for mastery in self._masteries.all():
            if not self._setting.may_master(mastery.service, peer):
                continue
            if mastery.is_mine:
                entries.append(MasteryEntry(mastery.service, mastery.ballot))
            elif mastery.known is not None and mastery.known.ballot == mastery.ballot:
                entries.append(MasteryEntry(mastery.service, mastery.known.ballot))
        return entries

    def _hand_over(self, heir: NodeId, mastery: Mastery, fingerprint: bytes, now: Instant) -> None:
        mastery.handed_to, mastery.handed_s = heir, now.boot_s
        self._send(heir, HandOver(mastery.service, mastery.ballot, fingerprint))

    def _send_mine(self, node: NodeId, now: Instant) -> None:
        may_master, mine = self._setting.may_master, self._masteries.mine.values()
        entries = [_entry(mastery) for mastery in mine if may_master(mastery.service, node)]
        step = self._config.entries_per_message_max
        for first in range(0, len(entries), step):
            chosen = tuple(entries[first : first + step])
            self._send(node, MasterDelta(chosen, True, False))

    def _send_claim(self, node: NodeId, mastery: Mastery, now: Instant) -> None:
        if node != self._setting.me:
            self._send(node, Claim(mastery.service, mastery.ballot, mastery.running()))

    def _send_knowledge(self, node: NodeId, mastery: Mastery, now: Instant) -> None:
        knowledge = MasterKnowledge(
            mastery.service,
            mastery.ballot,
            mastery.revision,
            mastery.secondaries,
            mastery.shown,
        )
        self._send(node, knowledge)

    def _ask_knowledge(self, node: NodeId, services: Sequence[ServiceId], now: Instant) -> None:
        self._send(node, MastershipAnswer(False, tuple(services), ()))

    def _send_mastership(self, node: NodeId, entries: list[MasteryEntry], now: Instant) -> None:
        told = digest_of(entries)
        carried = () if self._told.get(node) == told else tuple(sorted(entries))
        self._told[node] = told
        self._send(node, Mastership(told, carried))

    def _send(self, node: NodeId, message: Message) -> None:
        self._setting.outbox.send(node, message)


def _entry(mastery: Mastery) -> MasteryEntry:
    return MasteryEntry(mastery.service, mastery.ballot, mastery.revision)
