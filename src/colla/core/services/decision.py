"""What a master should do about one service now, and where its next replica should go. Pure; the supervisor carries it out.

Replicas that a master knows are, in this order of judgement,

    ordered   told to stop already; they count for nothing
    outgoing  of an old version, on a draining node, or ill for too long: they serve until they are replaced
    doubtful  their node has not been heard for `spare_after_s`: neither healthy nor gone
    staying   everything else: starting, or ready

A gone replica is replaced at once. A doubtful one may get one spare per service. An outgoing one is replaced before it stops; of an
old version one at a time; where no other executor is free, one stops first, and at least one keeps serving where two or more are
wanted, unless no more than one could be had for long. A surplus is trimmed when it was stable for long, only with executors that
acknowledged this ballot, never counting doubtful ones as healthy.

Of a service that keeps data one program runs, and there are no spares. Its successor may be prepared while a draining node still serves:
the pen lets it start only after the other has stopped, and settles it too when two run.

An executor that cannot run the service is *unfit*, with the first hard constraint it violates: judged by what its owner announced, who
has the last word (`replicas`). Among the fit ones replicas spread first over members, then over sites; then whoever holds the object,
is less loaded and is present longer scores higher. `choose` takes one at random among the best three of those that spread equally well,
so that masters which decide at the same moment do not all choose the same executor.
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
    """One replica as the master sees it. `acknowledged`: its executor obeys the master's present ballot.

    `serving`: it answers requests as far as is known. `rank`: where placement would have it (the last go first).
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
        return self.old or self.leaving or self.ill


class Situation(msgspec.Struct, frozen=True):
    """All that the decision depends on. `free`: some executor could take one more replica now; `hopeful`: one could
    soon, which failed or did not answer just now. `short_for_long`: the number was not reached for so long that no more
    executors are to be expected.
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
    """`starts` replicas that are missing or to be replaced, `spares` for doubtful ones, nodes where to stop now.

    `surplus`: more healthy ones than wanted, whether or not they may be trimmed yet; `missing`: below the number.
    """

    starts: int = 0
    spares: int = 0
    stops: tuple[NodeId, ...] = ()
    trims: tuple[NodeId, ...] = ()
    surplus: int = 0
    missing: int = 0


def decide(situation: Situation) -> Decision:
    """See the module's docstring."""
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
    # Where one is stopping, the data are warmest: it is worth waiting for that place.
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
    """How many successors of outgoing replicas to start now: all for draining nodes, else one at a time."""
    if room <= 0 or not outgoing:
        return 0
    leaving = min(room, sum(1 for item in outgoing if item.leaving))
    # More new ones than stopped old ones: the next old one stops first.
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
    """Which outgoing replicas to stop now, those that serve nobody first, then draining ones, then old ones."""
    # Whoever has not acknowledged this ballot may follow another master, and an order to a doubtful node is lost.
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
    # No executor will be free: one has to stop first, where it can start again. A draining node could not take it back.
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


# Where the next replica should go.


class Candidate(msgspec.Struct, frozen=True):
    """One present executor as the master knows it. `capacity` is None until the executor reported any."""

    node: NodeId
    member: MemberId
    contribution: Contribution
    environments: tuple[str, ...]
    capacity: Capacity | None
    holds: bool
    present_s: float


class Verdict(msgspec.Struct, frozen=True):
    """What placement thinks of one executor. `reason` is for people; `spread` counts replicas (member, site)."""

    node: NodeId
    fit: bool
    score: float
    reason: str
    spread: tuple[int, int] = (0, 0)


def unfit_reason(candidate: Candidate, specification: SignedSpecification, owner_name: str) -> str:
    """The hard constraint that the executor violates, as a sentence's end for people; empty when it is fit.

    `owner_name` is how people call the service's owner: see `refuses`.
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
    """A verdict for every candidate, the best first. `placed` are the executors that keep a replica of the service."""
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
    """The larger share that is taken: of memory, or of CPU if all were busy (0 to 1)."""
    if capacity is None:
        return 0.5
    cpu = capacity.cpus_reserved / capacity.cpus if capacity.cpus > 0 else 1.0
    memory = capacity.memory_reserved_bytes / capacity.memory_bytes if capacity.memory_bytes > 0 else 1.0
    return min(1.0, max(cpu, memory))


def choose(verdicts: Sequence[Verdict], rng: Random, best_choices: int) -> Verdict | None:
    """One of the best `best_choices` fit ones that spread as well as the very best; None when nobody is fit."""
    equal = spreading_best(verdicts)
    return rng.choice(equal[:best_choices]) if equal else None


def spreading_best(verdicts: Sequence[Verdict]) -> list[Verdict]:
    """The fit ones that spread as well as the very best."""
    fit = [verdict for verdict in verdicts if verdict.fit]
    return [verdict for verdict in fit if verdict.spread == fit[0].spread]


def share_taken(capacity: Capacity | None, specification: SignedSpecification) -> float:
    """How much of what is free at a fit executor one replica takes (0 to 1), by what is scarcest."""
    if capacity is None:
        return 0.0
    return max(
        1 / max(1, capacity.replicas_max - capacity.replicas),
        specification.limits.memory_bytes / max(1, capacity.memory_bytes - capacity.memory_reserved_bytes),
    )
