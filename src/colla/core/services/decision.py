"""Pure functions that decide which replicas to start or stop, and where. The supervisor executes the result.

A master classifies each replica by the first category that applies:

- Stop ordered: it was already told to stop, and is not counted.
- Outgoing: it is outdated, on a draining node, or unhealthy for too long. It serves until it is replaced.
- Suspect: its node has been silent for `spare_after_s`, so it is neither healthy nor lost.
- Staying: any other replica, whether starting or ready.

A lost replica is replaced at once. Suspect replicas may get one spare per service. An outgoing replica is
replaced before it stops, and outdated ones are replaced one at a time (a rolling update). If no executor is
free, one replica stops first; where two or more are desired, at least one keeps serving, unless no more than
one has been available for a long time. A surplus is removed only after it has been stable for a long time,
only on executors that acknowledged the current ballot, and without counting suspect replicas as healthy.

A service with a volume runs one replica and has no spares. Its successor may be prepared while a draining
node still serves. The primary lease lets the successor start only after the old replica has stopped, and also
resolves the case in which two run.

Placement filters and then scores, like the Kubernetes scheduler. An executor is unfit if its announced
contribution violates a hard constraint; the executor itself makes the final check (`replicas`). Among fit
executors, replicas spread first over members and then over sites. After that, an executor scores higher if it
has the service's object, a lower load and a longer uptime. `choose_executor` picks randomly among the best
three with equal spread, so that masters that decide at the same time do not all pick the same executor.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import msgspec

from colla.core.services.messages import Capacity
from colla.model.contribution import Contribution, refuses
from colla.model.ids import MemberId, NodeId
from colla.model.service import SignedSpecification

SITE_LABEL = "site"
SPREAD_MEMBER = 4.0
SPREAD_SITE = 2.0
HOLDS_OBJECT = 1.0
FREE = 1.0
PRESENCE = 0.5
LONG_PRESENCE_S = 3600.0


class Judged(msgspec.Struct, frozen=True):
    """One replica as its master sees it.

    `acknowledged` is true if its executor follows the master's current ballot, and `serving` if it handles
    requests as far as the master knows. `rank` is its node's position in the placement order; the highest
    rank is stopped first.
    """

    node: NodeId
    ready: bool
    serving: bool
    acknowledged: bool
    doubtful: bool = False
    ordered: bool = False
    old: bool = False
    leaving: bool = False
    ill: bool = False
    rank: int = 0
    launched: bool = True

    @property
    def outgoing(self) -> bool:
        """Whether the replica must be replaced because it is outdated, draining or unhealthy."""
        return self.old or self.leaving or self.ill


class Situation(msgspec.Struct, frozen=True):
    """All inputs of `plan_replicas` for one service.

    `has_free_executor` is true if an executor could take another replica now. `expects_free_executor` is true
    if one that just failed or did not respond may do so soon. `short_for_long` is true if replicas have been
    missing for so long that no more executors are expected.
    """

    wanted: int
    replicas: tuple[Judged, ...]
    offers: int
    free: bool
    may_spare: bool
    trim_now: bool
    hopeful: bool = False
    short_for_long: bool = False
    keeps: bool = False


class Decision(msgspec.Struct, frozen=True):
    """The actions that bring a service to its desired number of replicas.

    `starts` counts the replicas to start because others are missing or outgoing, and `spares` those to start
    for suspect replicas. `stops` and `trims` are the nodes whose outgoing and surplus replicas stop now.
    `surplus` counts healthy replicas above the desired number, even if they may not be stopped yet, and
    `missing` counts the shortfall.
    """

    starts: int = 0
    spares: int = 0
    stops: tuple[NodeId, ...] = ()
    trims: tuple[NodeId, ...] = ()
    surplus: int = 0
    missing: int = 0


def decide(situation: Situation) -> Decision:
    """Return how many replicas of a service to start and which ones to stop now.

    The module docstring describes the rules.
    """
    if situation.keeps:
        return _decide_for_data(situation)
    alive = [item for item in situation.replicas if not item.ordered]
    outgoing = [item for item in alive if item.outgoing]
    staying = [item for item in alive if not item.outgoing]
    sound = [item for item in staying if not item.doubtful]
    doubtful = len(staying) - len(sound)
    healthy = [item for item in sound if item.ready and item.acknowledged]
    filling = [item for item in outgoing if item.serving and not item.doubtful]
    wanted, coming = situation.wanted, len(sound) + situation.offers

    absent = max(0, wanted - coming - doubtful - len(filling))
    replacements = _replacements(situation, outgoing, sound, wanted - coming - doubtful - absent, absent)
    spares = 0
    uncertain = wanted - coming - len(filling) - absent
    if doubtful and situation.may_spare and uncertain > 0 and coming + doubtful <= wanted:
        spares = 1

    surplus = max(0, len(healthy) - wanted)
    stops = _outgoing_stops(situation, outgoing, healthy, filling, absent + replacements)
    trims: tuple[NodeId, ...] = ()
    if surplus and situation.trim_now:
        worst_first = sorted(healthy, key=lambda item: (-item.rank, item.node))
        trims = tuple(item.node for item in worst_first[:surplus])
    return Decision(
        starts=absent + replacements,
        spares=spares,
        stops=stops,
        trims=trims,
        surplus=surplus,
        missing=max(0, wanted - len(healthy) - len(filling)),
    )


def _decide_for_data(situation: Situation) -> Decision:
    alive = [item for item in situation.replicas if not item.ordered]
    staying = [item for item in alive if not item.leaving]
    heard = [item for item in alive if item.acknowledged and not item.doubtful]
    runs = any(item.launched and not item.outgoing for item in heard)
    stops = [item.node for item in heard if item.ill or (not item.launched and (runs or item.leaving))]
    # A node whose replica is stopping has the most recent data, so wait until it is free.
    stopping = any(
        item.ordered and not (item.leaving or item.doubtful or item.ill) for item in situation.replicas
    )
    starts = not (staying or situation.offers or stopping)
    return Decision(
        starts=int(starts), stops=tuple(stops), missing=int(not any(item.serving for item in heard))
    )


def _replacements(
    situation: Situation, outgoing: Sequence[Judged], sound: Sequence[Judged], room: int, absent: int
) -> int:
    """Return how many replacements to start now: all for draining nodes, and otherwise one at a time."""
    if room <= 0 or not outgoing:
        return 0
    leaving = min(room, sum(1 for item in outgoing if item.leaving))
    # If more new replicas have started than old ones have stopped, the next old one stops first.
    overlap = len(sound) + len(outgoing) > situation.wanted
    stopping = overlap or any(item.ordered for item in situation.replicas)
    under_way = absent > 0 or situation.offers > 0 or stopping or any(not item.ready for item in sound)
    others = 1 if room > leaving and not under_way else 0
    return leaving + others


def _outgoing_stops(
    situation: Situation,
    outgoing: Sequence[Judged],
    healthy: Sequence[Judged],
    filling: Sequence[Judged],
    starting: int,
) -> tuple[NodeId, ...]:
    """Return the nodes of the outgoing replicas to stop now: non-serving first, then draining, then
    outdated.
    """
    # An executor that has not acknowledged this ballot may follow another master, and an order to a suspect
    # node would be lost.
    stoppable = [item for item in outgoing if item.acknowledged and not item.doubtful]
    stoppable.sort(key=lambda item: (item.serving, not item.ill, not item.leaving, item.rank, item.node))
    excess = len(healthy) + len(filling) - situation.wanted
    chosen: list[NodeId] = []
    for item in stoppable:
        if not item.serving:
            replaced = len(healthy) + situation.offers >= situation.wanted or not situation.free
            if replaced:
                chosen.append(item.node)
        elif excess > 0:
            excess -= 1
            chosen.append(item.node)
    if chosen or not starting or situation.free or situation.hopeful or situation.offers:
        return tuple(chosen)
    # No executor will become free, so stop one replica to restart it in place. A draining node could not
    # restart it.
    stopping = any(item.ordered for item in situation.replicas)
    unready = any(not item.outgoing and not item.ready for item in situation.replicas if not item.ordered)
    serving = len(healthy) + len(filling)
    least = 0 if situation.short_for_long else min(1, situation.wanted - 1)
    if stopping or unready or serving - 1 < least:
        return ()
    for item in stoppable:
        if item.serving and not item.leaving:
            return (item.node,)
    return ()


# Placement.


class Candidate(msgspec.Struct, frozen=True):
    """An online executor that is considered for a replica. `capacity` is None until it has reported one."""

    node: NodeId
    member: MemberId
    contribution: Contribution
    environments: tuple[str, ...]
    capacity: Capacity | None
    holds: bool
    present_s: float


class Verdict(msgspec.Struct, frozen=True):
    """The result of evaluating one executor for a replica.

    `reason` is an explanation for users. `spread` counts the service's replicas on nodes of the same member
    and at the same site.
    """

    node: NodeId
    fit: bool
    score: float
    reason: str
    spread: tuple[int, int] = (0, 0)


def unfit_reason(candidate: Candidate, specification: SignedSpecification, owner_name: str) -> str:
    """Return the first hard constraint that the executor violates, as a clause for users, or "" if it is fit.

    `owner_name` is the name of the service's owner, which is checked against the executor's deny list.
    """
    gives, limits = candidate.contribution, specification.limits
    labels = [f"{key}={value}" for key, value in specification.labels.items() if gives.label(key) != value]
    capacity = candidate.capacity
    if gives.paused:
        return "its owner paused it"
    if gives.draining:
        return "it is draining"
    if specification.environment not in gives.environments:
        return f"its owner does not give the environment {specification.environment}"
    if specification.environment not in candidate.environments:
        return f"the environment {specification.environment} is not attached there"
    if labels:
        return f"it lacks the label {labels[0]}"
    refused = refuses(gives, candidate.member, specification, owner_name, None)
    if refused is not None:
        return refused.reason
    if gives.cpus <= 0:
        return "it gives no CPU"
    if capacity is None:
        return ""
    if capacity.replicas >= capacity.replicas_max:
        return f"it runs {capacity.replicas} replicas and its owner allows no more"
    if capacity.memory_reserved_bytes + limits.memory_bytes > capacity.memory_bytes:
        free_mib = (capacity.memory_bytes - capacity.memory_reserved_bytes) // 2**20
        return f"too little memory is free ({free_mib} MiB)"
    if not candidate.holds and specification.object_bytes > capacity.disk_free_bytes:
        return "too little disk is free"
    return ""


def judge(
    candidates: Sequence[Candidate],
    specification: SignedSpecification,
    owner_name: str,
    placed: Sequence[Candidate],
) -> list[Verdict]:
    """Return a verdict for each candidate executor, best first.

    Args:
        owner_name: The name of the service's owner.
        placed: The executors that already have a replica of the service.
    """
    verdicts = []
    for candidate in candidates:
        reason = unfit_reason(candidate, specification, owner_name)
        if reason:
            verdicts.append(Verdict(candidate.node, False, 0.0, reason))
            continue
        verdicts.append(_judge_fit(candidate, placed))
    return sorted(verdicts, key=lambda v: (not v.fit, v.spread, -v.score, v.node))


def _judge_fit(candidate: Candidate, placed: Sequence[Candidate]) -> Verdict:
    site = candidate.contribution.label(SITE_LABEL)
    same_member = sum(1 for other in placed if other.member == candidate.member)
    same_site = sum(1 for other in placed if site and other.contribution.label(SITE_LABEL) == site)
    load = _load(candidate.capacity)
    long = min(1.0, candidate.present_s / LONG_PRESENCE_S)
    score = HOLDS_OBJECT * candidate.holds + FREE * (1.0 - load) + PRESENCE * long
    score -= SPREAD_MEMBER * same_member + SPREAD_SITE * same_site
    parts = [
        f"{same_member} more of this member" if same_member else "no other of this member",
        f"{same_site} more at this site" if same_site else "",
        "holds the object" if candidate.holds else "has to fetch the object",
        f"{100 * load:.0f} % taken",
    ]
    reason = ", ".join(part for part in parts if part)
    return Verdict(candidate.node, True, round(score, 3), reason, (same_member, same_site))


def _load(capacity: Capacity | None) -> float:
    """Return the reserved fraction (0 to 1) of memory or of CPU, whichever is higher."""
    if capacity is None:
        return 0.5
    cpu = capacity.cpus_reserved / capacity.cpus if capacity.cpus > 0 else 1.0
    memory = capacity.memory_reserved_bytes / capacity.memory_bytes if capacity.memory_bytes > 0 else 1.0
    return min(1.0, max(cpu, memory))


def choose(verdicts: Sequence[Verdict], rng: Random, best_choices: int) -> Verdict | None:
    """Pick randomly among the top `best_choices` fit executors with the best spread, or return None.

    `verdicts` must be sorted best first.
    """
    equal = spreading_best(verdicts)
    return rng.choice(equal[:best_choices]) if equal else None


def spreading_best(verdicts: Sequence[Verdict]) -> list[Verdict]:
    """Return the fit executors that tie for the best spread. `verdicts` must be sorted best first."""
    fit = [verdict for verdict in verdicts if verdict.fit]
    return [verdict for verdict in fit if verdict.spread == fit[0].spread]


def share_taken(capacity: Capacity | None, specification: SignedSpecification) -> float:
    """Return the fraction (0 to 1) of a fit executor's scarcest free resource that one replica would use."""
    if capacity is None:
        return 0.0
    return max(
        1 / max(1, capacity.replicas_max - capacity.replicas),
        specification.limits.memory_bytes / max(1, capacity.memory_bytes - capacity.memory_reserved_bytes),
    )
