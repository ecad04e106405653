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

from colla.core.contract.context import Context
from colla.core.volumes.messages import VolumeConfiguration, VoterSet, VoterStatus, VoterWatermark
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, ServiceId
from colla.model.service import Service, VolumeOrigin
from colla.model.volume import NO_POSITION, VolumeBallot


def is_eligible_voter(context: Context, service: ServiceId, node: NodeId) -> bool:
    """Return whether the node may store the service's volume or vote in its elections.

    The service's owner must allow the node, and the node must not belong to a guest.
    """
    role = context.membership.role_of(node)
    return (
        role is not None
        and role.allows_agent(AgentKind.REPOSITORY)
        and context.is_allowed_node(service, node)
    )


def may_bootstrap(origin: VolumeOrigin, node: NodeId) -> bool:
    """Return whether `node` is the one that the last deploy or forced failover chose to start the volume."""
    return node == origin.bootstrap_node


def unconfirmed_before_bootstrap(
    context: Context, service: Service, statuses: Mapping[NodeId, VoterStatus]
) -> list[NodeId]:
    """Return the nodes that must still confirm that they know no configuration before a volume is
    bootstrapped.

    If the bootstrap node has restarted since it was named and has no configuration, it may have created one
    and then lost its disk. It must not start again with an empty volume.
    """
    entry, first = (
        context.presence.entry(service.origin.bootstrap_node),
        statuses.get(service.origin.bootstrap_node),
    )
    if (entry and entry.announcement.began_ms == service.origin.began_ms) or (first and first.configuration):
        return []
    nodes = (one.id for one in context.membership.nodes())
    return [node for node in nodes if node not in statuses and is_eligible_voter(context, service.id, node)]


def includes_tie_breaker(voter_set: VoterSet, acks: Collection[NodeId]) -> bool:
    """Return whether `acks` includes the first voter, which decides a tie between two halves."""
    return voter_set.voters[0] in acks


def has_quorum(voter_set: VoterSet, acks: Collection[NodeId]) -> bool:
    """Return whether `acks` holds a majority of `voter_set`, or exactly half including the tie-breaker.

    A witness counts as a voter. Other nodes in `acks` are ignored.

    Source: dynamic-linear voting (Jajodia and Mutchler, 1990).
    """
    twice, voter_count = 2 * sum(node in acks for node in voter_set.voting), len(voter_set.voting)
    return twice > voter_count or (twice == voter_count and includes_tie_breaker(voter_set, acks))


def required_voter_sets(configuration: VolumeConfiguration) -> list[VoterSet]:
    """Return the voter sets that must each reach a quorum.

    During a reconfiguration these are the new and the old set. A set in `available` mode needs no quorum.
    """
    return [voter_set for voter_set in configuration.voter_sets if voter_set.consistency == "consistent"]


def has_joint_quorum(configuration: VolumeConfiguration, acks: Collection[NodeId]) -> bool:
    """Return whether `acks` is a quorum of every required voter set in the configuration.

    Such a quorum can elect a primary, renew its lease, or commit a configuration.
    """
    return all(has_quorum(voter_set, acks) for voter_set in required_voter_sets(configuration))


def newest_configuration(
    statuses: Iterable[VoterStatus], epoch: int | None = None
) -> VolumeConfiguration | None:
    """Return the newest configuration in the statuses, committed or not, or None if there is none.

    If `epoch` is given, only configurations of that epoch are considered.
    """
    configurations = [
        one.configuration
        for one in statuses
        if one.configuration and epoch in (None, one.configuration.ballot.epoch)
    ]
    return max(configurations, key=lambda configuration: configuration.version, default=None)


def node_with_newest_state(promises: Mapping[NodeId, VoterStatus], me: NodeId) -> NodeId:
    """Return the node with the highest position, whose state has all confirmed writes. Ties go to `me`."""
    return max(promises, key=lambda node: (promises[node].contents.position, node == me))


def is_fenced_off(ballot: VolumeBallot, promised: VolumeBallot) -> bool:
    """Return whether a voter that promised `promised` must reject messages of `ballot`, because it is
    lower.
    """
    return ballot < promised


def is_lease_binding(until_s: float, now_s: float) -> bool:
    """Return whether the primary may still rely on a voter's lease, so that the voter must not promise to
    others.
    """
    return now_s < until_s


def lease_start_s(configuration: VolumeConfiguration, acked_s: Mapping[NodeId, float]) -> float:
    """Return the send time of the latest lease renewal that a quorum acknowledged, or -inf if there is none.

    Args:
        acked_s: For each node, the send time (boot clock, in seconds) of the latest renewal that it
            acknowledged.
    """
    for sent_s in sorted(acked_s.values(), reverse=True):
        if has_joint_quorum(configuration, [node for node, at_s in acked_s.items() if at_s >= sent_s]):
            return sent_s
    return -inf


def is_durable(voter_set: VoterSet, acks: Collection[NodeId]) -> bool:
    """Return whether a write stored on the nodes in `acks` is certain to be found by the next primary.

    With a witness, all voters must store it, because any single voter plus the witness forms a quorum.
    """
    if voter_set.witness is not None:
        return all(node in acks for node in voter_set.voters)
    return has_quorum(voter_set, acks)


def durable_segment(configuration: VolumeConfiguration, stored: Mapping[NodeId, int]) -> int:
    """Return the highest segment number of this ballot that can no longer be lost.

    Args:
        stored: The highest segment number that each node has stored.
    Returns:
        The segment number, or -1 if not even the ballot's initial state is durable.
    """
    for number in sorted(stored.values(), reverse=True):
        acks = [node for node, reached in stored.items() if reached >= number]
        if all(is_durable(voter_set, acks) for voter_set in required_voter_sets(configuration)):
            return number
    return -1


def viable_voter_set(proposed: VoterSet, responsive: Collection[NodeId]) -> VoterSet | None:
    """Return `proposed` with a responsive tie-breaker, or None if `responsive` cannot commit writes in it.

    Joint consensus needs a quorum of the new voter set as soon as a change begins. A change to a voter set
    that depends on a dead node would therefore block both writes and elections.
    """
    if proposed.consistency != "consistent":
        return proposed
    tie_breaker = next((node for node in proposed.voters if node in responsive), proposed.voters[0])
    viable = replace(proposed, voters=tuple(dict.fromkeys((tie_breaker, *proposed.voters))))
    return viable if is_durable(viable, responsive) else None


def may_finish_reconfiguration(voter_set: VoterSet, other: VoterSet, acks: Collection[NodeId]) -> bool:
    """Return whether a joint configuration may be reduced to `voter_set`, dropping the set `other`.

    Args:
        acks: The nodes that have all writes from before the reconfiguration began.
    """
    if voter_set.witness is not None and other.witness is not None:
        # With a witness in both sets, every confirmed write is on the nodes that are voters in both.
        acks = [*acks, *other.voters]
    return is_durable(voter_set, acks)


def has_stale_disk(node: NodeId, status: VoterStatus, watermarks: Iterable[VoterWatermark]) -> bool:
    """Return whether the voter has less than it was once known to have, as after a restore from an old disk.

    Such a voter may have forgotten promises too, so its vote does not count.

    `watermarks` hold the progress that each voter was known to have reached. A voter without any
    configuration also counts as stale.
    """
    if status.configuration is None:
        return True
    accepted, stored = status.configuration.version, status.contents.position
    return any(
        mark.node == node and (accepted < mark.accepted or stored < mark.stored) for mark in watermarks
    )


def may_rejoin(configuration: VolumeConfiguration, node: NodeId, *, leased: bool) -> bool:
    """Return whether a node without any stored configuration may accept this one.

    If the node is a voter in it, the node has lost its disk, and perhaps a higher promise. It may then accept
    only if the primary holds a lease from other voters (`leased`), which shows that the primary is still
    current.
    """
    return leased or node not in configuration.voting


def can_recover_corrupt_primary(
    configuration: VolumeConfiguration, statuses: Mapping[NodeId, VoterStatus]
) -> bool:
    """Return whether an election may count the vote of the last primary although its data were corrupted.

    This holds if all voting nodes responded and another node has everything that the primary had. The
    primary's promises are intact, so there is nothing to wait for, even if no quorum exists without it.
    """
    node = configuration.ballot.node
    primary, trusted = statuses.get(node), trusted_voters(statuses)
    if primary is None or primary.configuration != configuration or primary.contents.position != NO_POSITION:
        return False
    had = max((mark.stored for mark in primary.watermarks if mark.node == node), default=NO_POSITION)
    is_recoverable = any(one.contents.position >= had > NO_POSITION for one in statuses.values())
    return is_recoverable and all(one in (node, *trusted) for one in configuration.voting)


def trusted_voters(statuses: Mapping[NodeId, VoterStatus]) -> list[NodeId]:
    """Return the nodes whose votes count, because their disks were neither lost nor restored from a backup.

    Such a loss shows when a node reports less progress than any of `statuses` remembers for it.
    """
    watermarks = [mark for status in statuses.values() for mark in status.watermarks]
    return [node for node, status in statuses.items() if not has_stale_disk(node, status, watermarks)]
