"""The rules of the pen, one small function each, so that each can be left out on purpose and be missed. Pure.

Sources: dynamic-linear voting (Jajodia and Mutchler, 1990), Raft's joint consensus (Ongaro, 2014), and a list of seats that is
versioned beside the log (Schultz et al., "Design and Analysis of a Logless Dynamic Reconfiguration Protocol", 2021).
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
    """Whether the computer has any say about these data: its member is no guest, and the owner lets it run the service."""
    role = setting.membership.role_of(node)
    return role is not None and role.lets_carry(AgentKind.REPOSITORY) and setting.entrusted(service, node)


def may_found(origin: Origin, node: NodeId) -> bool:
    """Birth: the first list of an epoch is made by the computer that a person's record names."""
    return node == origin.first


def unheard_before_birth(
    setting: Setting, service: Service, standings: Mapping[NodeId, Standing]
) -> list[NodeId]:
    """Who has yet to say that it knows of no list. A first seat that has started anew since it was named, and has none, may have
    made one and lost its disk: it must not begin again with empty folders.
    """
    entry, first = setting.presence.entry(service.origin.first), standings.get(service.origin.first)
    if (entry and entry.announcement.began_ms == service.origin.began_ms) or (first and first.charter):
        return []
    nodes = (one.id for one in setting.membership.nodes())
    return [node for node in nodes if node not in standings and counts(setting, service.id, node)]


def breaks_tie(seating: Seating, have: Collection[NodeId]) -> bool:
    """Of two halves, that with the first seat counts."""
    return seating.voters[0] in have


def is_enough(seating: Seating, have: Collection[NodeId]) -> bool:
    """More than half of those who vote, or the half that counts."""
    twice, all_of_them = 2 * sum(node in have for node in seating.voting), len(seating.voting)
    return twice > all_of_them or (twice == all_of_them and breaks_tie(seating, have))


def binding(charter: Charter) -> list[Seating]:
    """Of whom enough are needed: while the seats change, of the old and of the new ones. For `available` writes, of nobody."""
    return [seating for seating in charter.seatings if seating.writes == "consistent"]


def are_enough(charter: Charter, have: Collection[NodeId]) -> bool:
    """Whether these can grant the pen, renew its lease, or accept a charter."""
    return all(is_enough(seating, have) for seating in binding(charter))


def newest_charter(standings: Iterable[Standing], epoch: int | None = None) -> Charter | None:
    """The list by which is judged, whether or not enough have accepted it."""
    charters = [one.charter for one in standings if one.charter and epoch in (None, one.charter.ballot.epoch)]
    return max(charters, key=lambda charter: charter.place, default=None)


def newest_state(promises: Mapping[NodeId, Standing], me: NodeId) -> NodeId:
    """Whose state a new holder takes over: it has all that was ever confirmed."""
    return max(promises, key=lambda node: (promises[node].contents.position, node == me))


def is_fenced_off(ballot: PenBallot, promised: PenBallot) -> bool:
    """The fence: a seat takes nothing of a ballot below its promise."""
    return ballot < promised


def is_bound(until_s: float, now_s: float) -> bool:
    """A seat promises nobody else while the holder may still count on its echo."""
    return now_s < until_s


def lease_from_s(charter: Charter, echoed_s: Mapping[NodeId, float]) -> float:
    """When the newest beat was sent that enough seats have echoed."""
    for sent_s in sorted(echoed_s.values(), reverse=True):
        if are_enough(charter, [node for node, at_s in echoed_s.items() if at_s >= sent_s]):
            return sent_s
    return -inf


def is_stored(seating: Seating, have: Collection[NodeId]) -> bool:
    """Whether what these keep is found by whoever gets the pen. Beside a witness any one voter may be all who tells."""
    if seating.witness is not None:
        return all(node in have for node in seating.voters)
    return is_enough(seating, have)


def stored_number(charter: Charter, kept: Mapping[NodeId, int]) -> int:
    """Up to which number the segments of this ballot cannot be lost any more; -1 while not even its beginning is safe."""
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
    """Whether a change may end in `seating`, if these have all that was written before it began."""
    if seating.witness is not None and other.witness is not None:
        # Nothing was confirmed without those who are voters in both.
        have = [*have, *other.voters]
    return is_stored(seating, have)


def has_old_disk(node: NodeId, standing: Standing, marks: Iterable[Mark]) -> bool:
    """Whether the seat has less than it was heard to have. It may have forgotten promises too: its vote does not count."""
    if standing.charter is None:
        return True
    accepted, kept = standing.charter.place, standing.contents.position
    return any(mark.node == node and (accepted < mark.accepted or kept < mark.kept) for mark in marks)


def may_rejoin(charter: Charter, node: NodeId, *, leased: bool) -> bool:
    """Whether a seat without any list may accept this one. If it votes there it has lost its disk, and perhaps a higher promise with
    it: only a lease that others gave shows that this holder is still the one.
    """
    return leased or node not in charter.voting


def is_made_good(charter: Charter, standings: Mapping[NodeId, Standing]) -> bool:
    """Whether all who vote are here, and another has all that the last holder had before its data were damaged. Its promises are
    whole, so nothing is to be waited for, even where nobody is enough without it.
    """
    node = charter.ballot.node
    holder, counted = standings.get(node), sound(standings)
    if holder is None or holder.charter != charter or holder.contents.position != NOWHERE:
        return False
    had = max((mark.kept for mark in holder.marks if mark.node == node), default=NOWHERE)
    is_kept = any(one.contents.position >= had > NOWHERE for one in standings.values())
    return is_kept and all(one in (node, *counted) for one in charter.voting)


def sound(standings: Mapping[NodeId, Standing]) -> list[NodeId]:
    """Those whose votes count, by all that any of them has heard."""
    marks = [mark for standing in standings.values() for mark in standing.marks]
    return [node for node, standing in standings.items() if not has_old_disk(node, standing, marks)]
