"""Quorum, lease and fencing rules for volumes, as pure functions.

Each rule is a separate function so that mutation tests can disable it.

Sources: dynamic-linear voting (Jajodia and Mutchler, 1990), Raft's joint consensus (Ongaro, 2014), and a
    configuration that is versioned outside the log (Schultz et al., "Design and Analysis of a Logless Dynamic
    Reconfiguration Protocol", 2021).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from math import inf

from msgspec.structs import replace

from colla.core.contract.setting import Setting
from colla.core.services.keeping.messages import Charter, Mark, Seating, Standing
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, ServiceId
from colla.model.keeping import NOWHERE, PenBallot
from colla.model.service import Origin, Service


def counts(setting: Setting, service: ServiceId, node: NodeId) -> bool:
    """Return whether the node may store or vote on the volume: it is an allowed node and not a guest's."""
    role = setting.membership.role_of(node)
    return role is not None and role.lets_carry(AgentKind.REPOSITORY) and setting.entrusted(service, node)


def may_found(origin: Origin, node: NodeId) -> bool:
    """Return whether the node may create the epoch's first configuration, because the origin record
    names it.
    """
    return node == origin.first


def unheard_before_birth(
    setting: Setting, service: Service, standings: Mapping[NodeId, Standing]
) -> list[NodeId]:
    """Return the nodes that must still confirm that they know no configuration before a volume is
    bootstrapped.

    If the bootstrap node has restarted since it was named and has no configuration, it may have created one
    and then lost its disk. It must not start again with an empty volume.
    """
    entry, first = setting.presence.entry(service.origin.first), standings.get(service.origin.first)
    if (entry and entry.announcement.began_ms == service.origin.began_ms) or (first and first.charter):
        return []
    nodes = (one.id for one in setting.membership.nodes())
    return [node for node in nodes if node not in standings and counts(setting, service.id, node)]


def breaks_tie(seating: Seating, have: Collection[NodeId]) -> bool:
    """Return whether `acks` includes the first voter, which decides a tie between two halves."""
    return seating.voters[0] in have


def is_enough(seating: Seating, have: Collection[NodeId]) -> bool:
    """Return whether `acks` holds a majority of `voter_set`, or exactly half including the tie-breaker.

    A witness counts as a voter. Other nodes in `acks` are ignored.

    Source: dynamic-linear voting (Jajodia and Mutchler, 1990).
    """
    twice, all_of_them = 2 * sum(node in have for node in seating.voting), len(seating.voting)
    return twice > all_of_them or (twice == all_of_them and breaks_tie(seating, have))


def binding(charter: Charter) -> list[Seating]:
    """Return the voter sets that must each reach a quorum.

    During a reconfiguration these are the new and the old set. A set in `available` mode needs no quorum.
    """
    return [seating for seating in charter.seatings if seating.writes == "consistent"]


def are_enough(charter: Charter, have: Collection[NodeId]) -> bool:
    """Return whether `acks` is a quorum of every required voter set in the configuration.

    Such a quorum can elect a primary, renew its lease, or commit a configuration.
    """
    return all(is_enough(seating, have) for seating in binding(charter))


def newest_charter(standings: Iterable[Standing], epoch: int | None = None) -> Charter | None:
    """Return the newest configuration in the statuses, committed or not, or None if there is none.

    If `epoch` is given, only configurations of that epoch are considered.
    """
    charters = [one.charter for one in standings if one.charter and epoch in (None, one.charter.ballot.epoch)]
    return max(charters, key=lambda charter: charter.place, default=None)


def newest_state(promises: Mapping[NodeId, Standing], me: NodeId) -> NodeId:
    """Return the node with the highest position, whose state has all confirmed writes. Ties go to `me`."""
    return max(promises, key=lambda node: (promises[node].contents.position, node == me))


def is_fenced_off(ballot: PenBallot, promised: PenBallot) -> bool:
    """Return whether a voter that promised `promised` must reject messages of `ballot`, because it is
    lower.
    """
    return ballot < promised


def is_bound(until_s: float, now_s: float) -> bool:
    """Return whether the primary may still rely on a voter's lease, so that the voter must not promise to
    others.
    """
    return now_s < until_s


def lease_from_s(charter: Charter, echoed_s: Mapping[NodeId, float]) -> float:
    """Return the send time of the latest lease renewal that a quorum acknowledged, or -inf if there is none.

    Args:
        acked_s: For each node, the send time (boot clock, in seconds) of the latest renewal that it
            acknowledged.
    """
    for sent_s in sorted(echoed_s.values(), reverse=True):
        if are_enough(charter, [node for node, at_s in echoed_s.items() if at_s >= sent_s]):
            return sent_s
    return -inf


def is_stored(seating: Seating, have: Collection[NodeId]) -> bool:
    """Return whether a write stored on the nodes in `acks` is certain to be found by the next primary.

    With a witness, all voters must store it, because any single voter plus the witness forms a quorum.
    """
    if seating.witness is not None:
        return all(node in have for node in seating.voters)
    return is_enough(seating, have)


def stored_number(charter: Charter, kept: Mapping[NodeId, int]) -> int:
    """Return the highest segment number of this ballot that can no longer be lost.

    Args:
        stored: The highest segment number that each node has stored.
    Returns:
        The segment number, or -1 if not even the ballot's initial state is durable.
    """
    for number in sorted(kept.values(), reverse=True):
        have = [node for node, reached in kept.items() if reached >= number]
        if all(is_stored(seating, have) for seating in binding(charter)):
            return number
    return -1


def viable_voter_set(proposed: Seating, responsive: Collection[NodeId]) -> Seating | None:
    """Return `proposed` with a responsive tie-breaker, or None if `responsive` cannot commit writes in it.

    Joint consensus needs a quorum of the new voter set as soon as a change begins. A change to a voter set
    that depends on a dead node would therefore block both writes and elections.
    """
    if proposed.writes != "consistent":
        return proposed
    tie_breaker = next((node for node in proposed.voters if node in responsive), proposed.voters[0])
    viable = replace(proposed, voters=tuple(dict.fromkeys((tie_breaker, *proposed.voters))))
    return viable if is_stored(viable, responsive) else None


def may_stand_alone(seating: Seating, other: Seating, have: Collection[NodeId]) -> bool:
    """Return whether a joint configuration may be reduced to `voter_set`, dropping the set `other`.

    Args:
        acks: The nodes that have all writes from before the reconfiguration began.
    """
    if seating.witness is not None and other.witness is not None:
        # With a witness in both sets, every confirmed write is on the nodes that are voters in both.
        have = [*have, *other.voters]
    return is_stored(seating, have)


def has_old_disk(node: NodeId, standing: Standing, marks: Iterable[Mark]) -> bool:
    """Return whether the voter has less than it was once known to have, as after a restore from an old disk.

    Such a voter may have forgotten promises too, so its vote does not count.
    """
    if standing.charter is None:
        return True
    accepted, kept = standing.charter.place, standing.contents.position
    return any(mark.node == node and (accepted < mark.accepted or kept < mark.kept) for mark in marks)


def may_rejoin(charter: Charter, node: NodeId, *, leased: bool) -> bool:
    """Return whether a node without any stored configuration may accept this one.

    If the node is a voter in it, the node has lost its disk, and perhaps a higher promise. It may then accept
    only if the primary holds a lease from other voters (`leased`), which shows that the primary is still
    current.
    """
    return leased or node not in charter.voting


def is_made_good(charter: Charter, standings: Mapping[NodeId, Standing]) -> bool:
    """Return whether an election may count the vote of the last primary although its data were corrupted.

    This holds if all voting nodes responded and another node has everything that the primary had. The
    primary's promises are intact, so there is nothing to wait for, even if no quorum exists without it.
    """
    node = charter.ballot.node
    holder, counted = standings.get(node), sound(standings)
    if holder is None or holder.charter != charter or holder.contents.position != NOWHERE:
        return False
    had = max((mark.kept for mark in holder.marks if mark.node == node), default=NOWHERE)
    is_kept = any(one.contents.position >= had > NOWHERE for one in standings.values())
    return is_kept and all(one in (node, *counted) for one in charter.voting)


def sound(standings: Mapping[NodeId, Standing]) -> list[NodeId]:
    """Return the nodes whose votes count, because no node's watermarks show that they have a stale disk."""
    marks = [mark for standing in standings.values() for mark in standing.marks]
    return [node for node, standing in standings.items() if not has_old_disk(node, standing, marks)]
