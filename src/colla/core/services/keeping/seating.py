"""Pure functions that choose which nodes store a volume and which of them vote. The primary applies the plan.

Stable nodes are preferred, then nodes that can run the program, nodes that already have a volume replica, and
nodes of other members and at other sites. A new node starts as a non-voter and gets a vote when it has caught
up. An offline node loses its vote but keeps its data.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from colla.core.contract.setting import Setting
from colla.core.services.decision import SITE_LABEL, Candidate, unfit_reason
from colla.core.services.keeping.messages import COPIES_MAX, Charter, Seating
from colla.model.contribution import AgentKind, refuses
from colla.model.ids import MemberId, NodeId, digest
from colla.model.keeping import Writes
from colla.model.service import Service

CONSISTENT_FROM = 3
"""The fewest voters with which `consistent` writes continue after any one voter fails."""


class Prospect(msgspec.Struct, frozen=True):
    """A node that is online, or was a moment ago, and is considered for a volume replica.

    It is `willing` if it accepts the data, `can_run` if it can run the program, and `staying` if it is not
    about to leave. `has_configuration` means that it has a configuration from this primary, and `caught_up`
    that it also has the data. `tie_break_hash` orders otherwise equal candidates.
    """

    node: NodeId
    member: MemberId
    site: str = ""
    steady: bool = True
    willing: bool = True
    able: bool = True
    staying: bool = True
    known: bool = False
    warm: bool = False
    lot: bytes = b""


class Plan(msgspec.Struct, frozen=True):
    """The voters and non-voters of a volume's next configuration.

    `invited` is a node that becomes the witness once it has a configuration. `complete` is true if the plan
    waits for no node.
    """

    seating: Seating
    copies: tuple[NodeId, ...]
    invited: NodeId | None
    complete: bool


def prospect(setting: Setting, service: Service, node: NodeId) -> Prospect | None:
    """Return the node as a placement candidate, based on its last announcement, or None if it is not
    eligible.
    """
    entry, member = setting.presence.entry(node), setting.membership.owner_of(node)
    role = setting.membership.role_of(node)
    if entry is None or member is None or role is None:
        return None
    if not role.lets_carry(AgentKind.REPOSITORY) or not service.entrusted_to(node, member):
        return None
    said, owner = entry.announcement, setting.membership.member(service.owner)
    gives, owner_name = said.contribution, owner.name if owner is not None else ""
    candidate = Candidate(node, member, gives, said.environments, None, True, 0.0)
    runs = gives.carries(AgentKind.EXECUTOR)
    able = runs and not unfit_reason(candidate, service.specification, owner_name)
    staying = not (gives.paused or gives.draining or said.disk_full)
    stores = (runs or gives.carries(AgentKind.REPOSITORY)) and gives.disk_bytes > 0
    willing = staying and stores and refuses(gives, member, service.specification, owner_name, None) is None
    site, lot = gives.label(SITE_LABEL), digest(service.id + node)
    return Prospect(node, member, site, said.steady, willing, able, staying, lot=lot)


def prospects(setting: Setting, service: Service) -> list[Prospect]:
    """Return all online nodes that are eligible to store or vote on the service's volume."""
    return [one for node in setting.presence.present() if (one := prospect(setting, service, node))]


def first_seat(here: Sequence[Prospect], me: NodeId) -> NodeId:
    """Return the node on which a new volume starts.

    If no node can store data yet, one of them holds the empty volume until another can.
    """
    best = max(
        here, key=lambda one: (one.willing, one.able, one.steady, one.node == me, one.lot), default=None
    )
    return best.node if best is not None else me


def fitting_writes(here: Sequence[Prospect], seats: int) -> Writes:
    """Return the consistency mode for a volume whose owner specified none.

    It is `consistent` if at least three stable nodes can be voters, and otherwise `available`.
    """
    voters = min(seats, sum(one.willing and one.steady for one in here))
    return "consistent" if voters >= CONSISTENT_FROM else "available"


def may_vote(one: Prospect, willing: Sequence[Prospect]) -> bool:
    """Return whether the candidate may vote.

    Unstable nodes, such as laptops, vote only if no node is stable.
    """
    return one.steady or not any(other.steady for other in willing)


def plan(
    charter: Charter,
    here: Sequence[Prospect],
    seats: int,
    writes: Writes,
    awaited: int,
    *,
    primary_keeps_vote: bool = False,
) -> Plan:
    """Plan the next configuration, starting from one in which no voter change is in progress.

    Args:
        awaited: How many volume replicas are offline but are not to be replaced yet.
        primary_keeps_vote: Whether a primary that votes now stays a voter even if it is unwilling. The
            node that is to replace it then gets the data, but no vote yet.
    """
    holder, now = charter.ballot.node, charter.seating
    willing = [one for one in here if one.willing]
    chosen = _choose(charter, willing, seats, awaited)
    # A node that is being replaced keeps its vote until its successor has caught up.
    ready = [
        one
        for one in dict.fromkeys((*chosen, *willing))
        if one.node in now.voters or (one.warm and one in chosen)
    ]
    pinned = [holder] if primary_keeps_vote and holder in now.voters else []
    voters = list(dict.fromkeys((*pinned, *(one.node for one in ready if may_vote(one, ready)))))[:seats]
    voters = voters or [one.node for one in here if one.node in now.voters] or [holder]
    order = (holder, *now.voters, *voters)
    voters.sort(key=order.index)
    coming = [one for one in chosen if not one.warm]
    witness = _witness(now, here, voters) if writes == "consistent" and len(voters) == 2 else None
    seating = Seating(tuple(voters), writes, witness.node if witness and witness.known else None)
    spare = [one.node for one in here] if len(chosen) >= seats and not coming else []
    kept = (holder, *(one.node for one in chosen), *(node for node in charter.keeping if node not in spare))
    copies = [node for node in dict.fromkeys(kept) if node not in voters][:COPIES_MAX]
    invited = witness.node if witness and not witness.known else None
    return Plan(seating, tuple(copies), invited, not coming and invited is None)


def _choose(charter: Charter, willing: Sequence[Prospect], seats: int, awaited: int) -> list[Prospect]:
    keeping, chosen = charter.keeping, list[Prospect]()

    def rank(one: Prospect) -> tuple[tuple[int, ...], bytes]:
        seated = (
            one.node != charter.ballot.node,
            one.node not in charter.seating.voters,
            one.node not in keeping,
        )
        same_member = sum(other.member == one.member for other in chosen)
        same_site = sum(bool(one.site) and other.site == one.site for other in chosen)
        return (not one.steady, not one.able, *seated, not one.warm, same_member, same_site), one.lot

    left = list(willing)
    if awaited and sum(one.node in keeping for one in willing) + awaited >= seats:
        left = [one for one in willing if one.node in keeping]
    while left and len(chosen) < seats:
        chosen.append(min(left, key=rank))
        left.remove(chosen[-1])
    return chosen


def _witness(now: Seating, here: Sequence[Prospect], voters: Sequence[NodeId]) -> Prospect | None:
    could = [one for one in here if one.steady and one.staying and one.node not in voters]
    return min(could, key=lambda one: (one.node != now.witness, not one.known, one.lot), default=None)
