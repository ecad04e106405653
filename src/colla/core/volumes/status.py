"""Collects the status of a volume from the online nodes, and explains it to users.

No queries are sent while a volume is healthy. Only a master that must place the program, a gateway that finds
no replica, and users trigger them. The results are informational and grant no right to write.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

import msgspec

from colla.core.contract.codec import Timer
from colla.core.contract.context import Context
from colla.core.contract.dispatch import handles
from colla.core.contract.effects import Respond
from colla.core.contract.events import InternalEvent, VolumeStatusReceived
from colla.core.contract.time import NEVER, Instant
from colla.core.volumes import mode_switch, placement, quorum
from colla.core.volumes.ballots import has_excessive_ballot, is_excessive
from colla.core.volumes.messages import (
    ReplicationLag,
    VolumeConfiguration,
    VolumeStatusQuery,
    VolumeStatusReply,
    VoterSet,
    VoterStatus,
)
from colla.core.volumes.mode_switch import format_node_names
from colla.core.volumes.remedies import find_remedy
from colla.core.volumes.requests import DescribeVolume
from colla.core.volumes.rivals import explain_cut_off, explain_silence
from colla.model import finding_kinds as kinds
from colla.model.errors import CollaError
from colla.model.finding_kinds import FindingKind
from colla.model.findings import Finding, Fix, FixAction, advise_more_nodes, warn_about_service
from colla.model.ids import NodeId, ServiceId
from colla.model.service import VOLUME_REPLICAS_MAX, Service
from colla.model.text import ELSEWHERE
from colla.model.volume import (
    NEARLY_FULL,
    NO_POSITION,
    REASON_CHARS_MAX,
    Consistency,
    VolumeBallot,
    VolumeBlocker,
    VolumeReplicaStatus,
    VolumeStatus,
    halted_warning,
    nearly_full_warning,
)

GUARANTEE_NOT_IN_FORCE = (
    "the guarantee that no acknowledged write is lost is not yet in force: min_replicas is 1."
)
SPARE_PROTOCOL = 20
"""An older node would not wait for the primary to be suspected before it takes over as a spare."""
SPARE_VOTERS_MIN = 3
"""With fewer voters, no third node can tell a spare that the primary is alive."""
STANDBY_BLOCKERS = ("too_few_disks", "standby_behind", "unreplicated")


def eligible_online_nodes(context: Context, service: ServiceId) -> list[NodeId]:
    """Return the online nodes that are allowed to store or vote on the service's volume."""
    return [node for node in context.presence.present() if quorum.is_eligible_voter(context, service, node)]


def list_announced_primaries(context: Context, service: Service, now: Instant) -> list[VolumeBallot]:
    """Return the ballots under which other online nodes announce that they serve this `available` volume.

    Announcements are gossiped, so they also arrive from a primary that no neighbor of this node reaches.
    """
    entries = filter(None, map(context.presence.entry, eligible_online_nodes(context, service.id)))
    return [
        ballot
        for entry in entries
        for served, ballot in entry.announcement.primaries
        if served == service.id
        and ballot.epoch == service.origin.epoch
        and ballot.node == entry.node != context.me
        and not is_excessive(ballot, now)
    ]


def is_draining(context: Context, node: NodeId) -> bool:
    """Return whether the node has announced that it is draining or leaving.

    Such a node may already be asleep, so others wait for it only if a quorum needs it.
    """
    entry = context.presence.entry(node)
    return entry is not None and entry.announcement.contribution.draining


def has_links_to_quorum(context: Context, configuration: VolumeConfiguration, node: NodeId) -> bool:
    """Return False if missing links keep `node` from a quorum that the online voters would otherwise form."""
    online = list(filter(context.presence.is_present, configuration.voting))
    linked = [voter for voter in online if context.presence.has_link(node, voter)]
    return quorum.has_joint_quorum(configuration, linked) or not quorum.has_joint_quorum(
        configuration, online
    )


def find_possible_writers(
    context: Context, status: VolumeStatus, excluded: Collection[NodeId]
) -> list[NodeId]:
    """Return those of the `excluded` nodes that could go on acknowledging writes that no allowed node gets.

    A node cannot learn of its exclusion while it is cut off. In `available` mode it can then serve alone. In
    `consistent` mode it needs a quorum, and `min_replicas` disks that are all on excluded nodes.

    Args:
        status: The volume's status from just before the exclusion.
        excluded: The nodes that are about to be removed or disallowed.
    """
    allowed = [
        node for node in status.silent_nodes if quorum.is_eligible_voter(context, status.service, node)
    ]
    writers = [node for node in allowed if node in excluded]
    if status.consistency == "available" or not status.voter_sets:
        return writers
    voter_sets = [VoterSet(voters, "consistent", witness) for voters, witness in status.voter_sets]
    if not all(quorum.has_quorum(voter_set, status.silent_nodes) for voter_set in voter_sets):
        return []
    disks = [
        node
        for node in status.silent_nodes
        if (node in excluded or node not in allowed)
        and any(node in voter_set.voters for voter_set in voter_sets)
    ]
    return [node for node in writers if node in disks] if len(disks) >= status.min_replicas else []


def _manual_failover_hint(service: Service) -> str:
    return f"run `colla failover {service.name} --force`"


def explain_no_quorum(context: Context, service: Service, missing: Iterable[NodeId]) -> VolumeBlocker:
    """Return the blocker for a quorum that lacks the `missing` nodes."""
    return VolumeBlocker("no_quorum", _describe_no_quorum(context, service, missing))


def _describe_no_quorum(context: Context, service: Service, missing: Iterable[NodeId]) -> str:
    """Return the message for a lost quorum, naming the `missing` nodes.

    A crashed node cannot be distinguished from a network partition, so the message covers both cases.
    """
    hint = _manual_failover_hint(service)
    eligible = [node for node in missing if quorum.is_eligible_voter(context, service.id, node)]
    names = format_node_names(context, eligible)
    if not names:
        return f"a computer that it needs was removed or excluded. To continue from another copy, {hint}"
    if all(map(context.presence.is_present, eligible)):
        # The nodes are on, and may only be slow or restarting. A forced failover could lose their writes.
        return f"too few of its volume replicas respond (silent, but not known to be offline: {names})"
    return (
        f"no quorum of its volume replicas is online (missing: {names}). Switch the missing nodes on. If "
        f"they are only unreachable, they may still be running the service. If they are lost, {hint}"
    )[:REASON_CHARS_MAX]


def _explain_damage(
    context: Context,
    service: Service,
    configuration: VolumeConfiguration | None,
    statuses: Mapping[NodeId, VoterStatus],
) -> VolumeBlocker:
    """Return the blocker for an election that damaged volume replicas prevent."""
    damaged = [node for node, status in statuses.items() if status.contents.is_damaged]
    offline = [
        node
        for node in (configuration.data_nodes if configuration else ())
        if not context.presence.is_present(node) and quorum.is_eligible_voter(context, service.id, node)
    ]
    cause = f"the disk of {format_node_names(context, damaged)} has damaged its volume"
    if offline:
        cause += f". To use another copy, switch on {format_node_names(context, offline)}"
    hint = (
        f". To continue with what is left, {_manual_failover_hint(service)}. If it has a backup, you can "
        f"instead run `colla backup restore {service.name} --name NEW_NAME`"
    )
    return VolumeBlocker("volume_damaged", cause[: REASON_CHARS_MAX - len(hint)] + hint)


def too_few_disks_message(context: Context, service: Service, reasons: Mapping[NodeId, str]) -> str:
    """Return the message for a primary that has its lease, but too few standbys that store its writes.

    Args:
        reasons: Why each other volume replica does not store them, or "" if it is offline.
    """
    causes = "; ".join(
        f"{context.node_name(node)}: {why}" if why else f"switch on {context.node_name(node)}"
        for node, why in reasons.items()
        if quorum.is_eligible_voter(context, service.id, node)
    )
    text = (
        "each write needs two disks and a quorum, but too few other nodes store its volume "
        f"({causes or 'add a node with `colla invite`'})"
    )
    hint = f". To continue on one disk, {_manual_failover_hint(service)}"
    return text[: REASON_CHARS_MAX - len(hint)] + hint


def _list_nodes_that_may_have_switched(
    context: Context,
    service: Service,
    configuration: VolumeConfiguration,
    statuses: Mapping[NodeId, VoterStatus],
) -> list[NodeId]:
    """Return the nodes that must respond before an `available` configuration can be trusted.

    A switch to `consistent` mode does not wait for a disallowed node, so one that is allowed again cannot
    tell from its own configuration whether it may serve without a quorum.
    """
    if service.consistency == "available" and not mode_switch.is_automatic(service):
        return []
    if any(status.configuration is not None and not status.was_excluded for status in statuses.values()):
        return []
    return _list_silent(context, service, configuration.data_nodes, statuses)


def _list_silent(
    context: Context, service: Service, nodes: Iterable[NodeId], statuses: Mapping[NodeId, VoterStatus]
) -> list[NodeId]:
    """Return those of `nodes` that have not responded, and are not excluded."""
    return [
        node
        for node in dict.fromkeys(nodes)
        if node not in statuses and quorum.is_eligible_voter(context, service.id, node)
    ]


def _wait_for_possible_successors(
    context: Context,
    service: Service,
    configuration: VolumeConfiguration,
    statuses: Mapping[NodeId, VoterStatus],
) -> VolumeBlocker | None:
    """Return a blocker unless every node that could have continued from `configuration` has responded.

    A voter that goes to sleep loses its vote, so the node that was awake last waits for nobody.

    Source: Skeen, "Determining the Last Process to Fail" (1985).
    """
    promised = (status.promised for status in statuses.values())
    candidates = (ballot.node for ballot in promised if ballot > configuration.ballot)
    primary = configuration.ballot.node
    rivals = statuses[primary].rivals if primary in statuses else ()
    awaited = dict.fromkeys((primary, *configuration.voting, *rivals, *candidates))
    silent = _list_silent(context, service, awaited, statuses)
    if not silent:
        unreadable = [node for node in awaited if node in statuses and statuses[node].is_unreadable]
        fault = "is full" if all(map(context.disk_full, unreadable)) else "does not work"
        text = f"its latest data may be on a disk that {fault} ({format_node_names(context, unreadable)})"
        return VolumeBlocker("may_have_run_elsewhere", text[:REASON_CHARS_MAX]) if unreadable else None
    names = format_node_names(context, silent)
    online = eligible_online_nodes(context, service.id)
    if all(node in online and context.can_reach(node) and not context.disk_full(node) for node in silent):
        return VolumeBlocker("newer_data_offline", f"waiting for {names}, which may have newer data")
    if cut_off := [node for node, status in statuses.items() if status.is_cut_off]:
        return explain_cut_off(context, cut_off[0], silent)
    text = f"its latest data may be on a computer that is off or out of reach ({names})"
    return VolumeBlocker("may_have_run_elsewhere", text[:REASON_CHARS_MAX])


def list_awaited_checks(
    context: Context, service: Service, statuses: Mapping[NodeId, VoterStatus]
) -> list[NodeId]:
    """Return the nodes that are checking their stores, and without which no primary may be elected.

    A quorum has every acknowledged write. In `available` mode, such a write may be on one node only.
    """
    checking = [node for node, status in statuses.items() if status.is_checking]
    if not checking:
        return []
    configuration = quorum.newest_configuration(statuses.values(), service.origin.epoch)
    if configuration is None:
        return [node for node in checking if quorum.may_bootstrap(service.origin, node)]
    if not configuration.consistent:
        return [node for node in checking if quorum.may_have_newer_data(statuses[node], statuses.values())]
    unheard = [node for node in eligible_online_nodes(context, service.id) if node not in statuses]
    if quorum.has_joint_quorum(configuration, [*quorum.trusted_voters(statuses), *unheard]):
        return []
    return [node for node in checking if node in configuration.voting]


def explain_checks(context: Context, nodes: Iterable[NodeId]) -> VolumeBlocker:
    """Return the blocker for a volume that waits until `nodes` have checked their stores."""
    names = format_node_names(context, nodes)
    text = f"its data is being checked on {names}, after a crash or a copy of colla's directory"
    return VolumeBlocker("checking", text[:REASON_CHARS_MAX])


def find_election_blocker(
    context: Context, service: Service, statuses: Mapping[NodeId, VoterStatus]
) -> VolumeBlocker | None:
    """Return why the online nodes cannot elect a primary for a volume, or None if they can.

    Typical reasons are a missing quorum, a full disk, or a disk that has lost data.

    Args:
        statuses: What each responding node has reported about its copy.
    """
    if awaited := list_awaited_checks(context, service, statuses):
        return explain_checks(context, awaited)
    online = eligible_online_nodes(context, service.id)
    configuration = quorum.newest_configuration(statuses.values(), service.origin.epoch)
    if configuration is None:
        if quorum.would_bootstrap_from_damage(context, service.origin, statuses):
            return _explain_damage(context, service, None, statuses)
        first = service.origin.bootstrap_node
        needed = (
            quorum.unconfirmed_before_bootstrap(context, service, statuses) if first in online else [first]
        )
        absent = [node for node in needed if node not in online]
        return explain_no_quorum(context, service, absent) if absent else None
    if quorum.has_only_damaged_copies(statuses.values()):
        return _explain_damage(context, service, configuration, statuses)
    missing = [
        node
        for node in dict.fromkeys((*configuration.voting, configuration.ballot.node))
        if node not in online
    ]
    if not configuration.consistent:
        holders = [node for node, status in statuses.items() if status.contents.position != NO_POSITION]
        if missing and not holders:
            return explain_no_quorum(context, service, missing)
        if unheard := _list_nodes_that_may_have_switched(context, service, configuration, statuses):
            return explain_no_quorum(context, service, unheard)
        current = [statuses[node] for node in holders if statuses[node].is_current]
        awaited_rivals = [_list_silent(context, service, status.rivals, statuses) for status in current]
        if not holders or not all(awaited_rivals):
            return None
        blocker = _wait_for_possible_successors(context, service, configuration, statuses)
        return explain_silence(context, awaited_rivals[0]) if blocker and current else blocker
    return _find_quorum_blocker(context, service, configuration, statuses, missing)


def _find_quorum_blocker(
    context: Context,
    service: Service,
    configuration: VolumeConfiguration,
    statuses: Mapping[NodeId, VoterStatus],
    missing: Sequence[NodeId],
) -> VolumeBlocker | None:
    """Return why a `consistent` volume has no quorum without the `missing` nodes, or None if it has one."""
    if quorum.can_recover_corrupt_primary(configuration, statuses):
        return None
    online = eligible_online_nodes(context, service.id)
    trusted = quorum.trusted_voters(statuses)
    obstacles = {
        "the disk is full on {}. Free some space": [node for node in online if context.disk_full(node)],
        "the disk of {} has lost data. Wait until all other volume replicas are online": [
            node for node, status in statuses.items() if status.configuration is None
        ],
        # This may be no loss, because a standby's storage reports the latest writes up to a second late.
        "some confirmed writes are not yet reported by {}. Wait until all volume replicas are online": [
            node for node in statuses if node not in trusted
        ],
        "its volume is on {}, where it is no longer allowed to run. Allow it again": [
            node for node in missing if context.presence.is_present(node)
        ],
    }
    if quorum.has_joint_quorum(
        configuration, [node for node in online if not any(node in some for some in obstacles.values())]
    ):
        return None
    if any(status.contents.is_damaged and node in configuration.voting for node, status in statuses.items()):
        return _explain_damage(context, service, configuration, statuses)
    offline = [
        node
        for node in missing
        if not context.presence.is_present(node) and quorum.is_eligible_voter(context, service.id, node)
    ]
    switch_on = f", or switch on {format_node_names(context, offline)}" if offline else ""
    for text, nodes in obstacles.items():
        if voting := [node for node in nodes if node in configuration.voting]:
            cause = text.format(format_node_names(context, voting))
            detail = f"{cause}{switch_on}. To continue without them, {_manual_failover_hint(service)}"
            return VolumeBlocker("no_quorum", detail)
    return explain_no_quorum(context, service, missing)


class StatusQueryTimeout(Timer, frozen=True):
    """A timer that stops waiting for nodes to report a volume's status, and uses the responses so far.

    `nonce` is the id of the query.
    """

    nonce: int


class StatusQueryRound(msgspec.Struct):
    """A query in progress that asks all eligible online nodes about their copies of a service's volume.

    `queried` lists the nodes that were asked, and `answers` holds their responses so far. `request` is the id
    of the API request that waits for the result, or None for a background refresh.
    """

    service: ServiceId
    queried: list[NodeId]
    request: int | None
    answers: dict[NodeId, VolumeStatusReply] = {}


class VolumeStatusCollector:
    """Asks other nodes about their copies of a volume, and caches the answers for a short time.

    The scheduler uses this to place a service near its data (`node_selection.VolumeView`), and gateways and
    users to learn why a volume is unavailable.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._config = context.config.volumes
        self._rounds: dict[int, StatusQueryRound] = {}
        self._cache: dict[ServiceId, tuple[float, dict[NodeId, VolumeStatusReply]]] = {}

    # Queries for masters and gateways. Each refreshes a stale cache, which later emits
    # `VolumeStatusReceived`.

    def rank_nodes(self, service: Service, now: Instant) -> list[NodeId] | None:
        """Return the nodes on which the service's program could start without copying its volume, best first.

        Nodes that lack the links to a quorum are left out, and those whose check nobody awaits come last.
        Voters come first, and among them those with space to take over, then those that hold the
        program's egress, stable ones, those that can mount volumes, the primary, those that may have the
        newest data, and fast disks. For a volume that does not exist yet, the result is the node that was
        chosen to create it. If no recent status is cached, this starts a query and returns None;
        `VolumeStatusReceived` follows.
        """
        answers = self._answers(service.id, now)
        if answers is None:
            return None
        statuses = {node: answer.status for node, answer in answers.items()}
        configuration = quorum.newest_configuration(statuses.values(), service.origin.epoch)
        if configuration is None:
            return [service.origin.bootstrap_node]
        awaited = list_awaited_checks(self._context, service, statuses)
        return sorted(
            (
                node
                for node in configuration.data_nodes
                if node in answers and has_links_to_quorum(self._context, configuration, node)
            ),
            key=lambda node: (
                node in awaited or not statuses[node].is_checking,
                node in configuration.voter_set.voters,
                answers[node].confirmed is not None or answers[node].status.contents.space == "ample",
                placement.holds_egress(self._context, service, node),
                self._context.is_stable(node),
                placement.can_track(self._context, service, node),
                answers[node].confirmed is not None,
                node in awaited,
                answers[node].status.contents.position,
                -self._context.slow_flush_s(node),
            ),
            reverse=True,
        )

    def resumable_nodes(self, service: Service, now: Instant) -> list[NodeId]:
        """Return the draining nodes that would restart the service's program, by the cached status."""
        answers = self._answers(service.id, now) or {}
        return [
            node for node, answer in answers.items() if answer.resumable and self._context.can_reach(node)
        ]

    def list_spare_nodes(self, service: Service, silent: NodeId, now: Instant) -> list[NodeId]:
        """Return the voters on which a spare may wait while the primary, `silent`, is not yet offline.

        There are none unless a pre-vote protects that primary, which excludes `available` mode, and the other
        voters could elect a new one. As in `rank_nodes`, a missing status is queried.
        """
        if service.consistency != "consistent":
            return []
        answers = self._answers(service.id, now) or {}
        statuses = {node: answer.status for node, answer in answers.items() if node != silent}
        configuration = quorum.newest_configuration(statuses.values(), service.origin.epoch)
        if configuration is None or configuration.ballot.node != silent:
            return []
        is_protected = all(
            voter_set.consistency == "consistent" and len(voter_set.voting) >= SPARE_VOTERS_MIN
            for voter_set in configuration.voter_sets
        )
        if not (is_protected and quorum.has_joint_quorum(configuration, statuses)):
            return []
        voters = (node for node in configuration.voter_set.voters if node in statuses)
        return [node for node in voters if self._context.speaks(node, SPARE_PROTOCOL)]

    def get_status(
        self, service: Service, now: Instant, *, ask: bool, since_s: float = NEVER
    ) -> VolumeStatus | None:
        """Return the cached status of the service's volume, or None if there is no recent one.

        Args:
            ask: Whether to refresh an old or missing status in the background.
            since_s: A status from before this time (boot clock) does not count.
        """
        answers = self._answers(service.id, now, ask=ask)
        if answers is None or self._cache[service.id][0] < since_s:
            return None
        return self._build_status(service.id, answers)

    def is_blocked(self, service: Service, now: Instant, *, ask: bool) -> bool:
        """Return whether the volume waits for a missing node or for a person. A check ends by itself.

        The result is False if no recent status is cached. `ask` is as for `get_status`.
        """
        answers = self._answers(service.id, now, ask=ask)
        if not answers or any(not answers[node].gate_blocker for node in _claimed_primaries(answers)):
            return False
        statuses = {node: answer.status for node, answer in answers.items()}
        if blocker := find_election_blocker(self._context, service, statuses):
            return blocker.code not in ("checking", "newer_data_offline")
        configuration = quorum.newest_configuration(statuses.values(), service.origin.epoch)
        if configuration is None:
            return False
        online_disks = sum(map(self._context.presence.is_present, configuration.data_nodes))
        return online_disks < configuration.required_disks

    def is_refresh_due(self, service: ServiceId, now: Instant) -> bool:
        """Return whether the cached status is old or missing, and no refresh is under way."""
        at_s, _ = self._cache.get(service, (NEVER, {}))
        return now.boot_s - at_s >= self._config.renew_interval_s and not any(
            status_round.service == service and status_round.request is None
            for status_round in self._rounds.values()
        )

    def _answers(
        self, service: ServiceId, now: Instant, *, ask: bool = True
    ) -> dict[NodeId, VolumeStatusReply] | None:
        at_s, answers = self._cache.get(service, (NEVER, {}))
        if ask and self.is_refresh_due(service, now):
            self._ask(service, None, self._config.status_timeout_s, now)
        if now.boot_s - at_s >= self._config.lease_s:
            return None
        return {node: answer for node, answer in answers.items() if self._context.presence.is_present(node)}

    # Querying.

    @handles(DescribeVolume)
    def on_describe(self, request_id: int, request: DescribeVolume, now: Instant) -> None:
        """Start collecting a service's volume status from all eligible online nodes, for an API request.

        The request is answered with `VolumeStatus` when all have responded, or on timeout. This also works
        for a removed service.

        Raises:
            CollaError: `not_a_member` or `not_found`.
        """
        self._context.require_member()
        catalog = self._context.catalog
        if catalog.service(request.service) is None and not catalog.is_removed(request.service):
            raise CollaError("not_found", "There is no such service.", "Run `colla ls` to list the services.")
        wait_s = self._config.describe_timeout_s
        self._ask(request.service, request_id, wait_s, now)

    def _ask(self, service: ServiceId, request: int | None, wait_s: float, now: Instant) -> None:
        context = self._context
        outbox = self._context.outbox
        eligible = eligible_online_nodes(context, service)
        asked = list(filter(context.can_reach, eligible))
        nonce = outbox.new_id()
        primaries = _claimed_primaries(self._cache.get(service, (NEVER, {}))[1])
        self._rounds[nonce] = StatusQueryRound(service, asked, request)
        for node in asked:
            query = VolumeStatusQuery(
                service, nonce, tuple(primaries[:VOLUME_REPLICAS_MAX]) if len(primaries) > 1 else ()
            )
            outbox.send(node, query, unbarriered=True)
        outbox.wake_in(wait_s, StatusQueryTimeout(nonce), now)

    @handles(VolumeStatusReply)
    def on_response(self, peer: NodeId, answer: VolumeStatusReply, now: Instant) -> list[InternalEvent]:
        status_round = self._rounds.get(answer.nonce)
        if status_round is None or status_round.service != answer.service or peer not in status_round.queried:
            return []
        if has_excessive_ballot(answer, now):
            return []
        status_round.answers[peer] = answer
        silent = [node for node in status_round.queried if node not in status_round.answers]
        can_finish_early = status_round.request is None and answer.status.configuration is not None
        if not all(can_finish_early and is_draining(self._context, node) for node in silent):
            return []
        events = self._finish_round(answer.nonce, now)
        if silent:
            # A draining node may yet offer to resume the program.
            self._rounds[answer.nonce] = status_round
        return events

    @handles(StatusQueryTimeout)
    def on_timeout(self, timer: StatusQueryTimeout, late_s: float, now: Instant) -> list[InternalEvent]:
        return self._finish_round(timer.nonce, now) if timer.nonce in self._rounds else []

    def _finish_round(self, nonce: int, now: Instant) -> list[InternalEvent]:
        ended = self._rounds.pop(nonce)
        since_s = now.boot_s - self._config.lease_s
        self._cache = {service: cache for service, cache in self._cache.items() if cache[0] > since_s}
        answers = dict(ended.answers)
        self._cache[ended.service] = (now.boot_s, answers)
        if ended.request is not None:
            status = self._build_status(ended.service, answers)
            status = msgspec.structs.replace(
                status,
                silent_nodes=self._list_silent_nodes(ended, status.consistency, answers),
            )
            self._context.outbox.put(Respond(ended.request, status, unbarriered=True))
        return [VolumeStatusReceived()]

    # Status for users.

    def _list_silent_nodes(
        self, ended: StatusQueryRound, consistency: Consistency, answers: Mapping[NodeId, VolumeStatusReply]
    ) -> tuple[NodeId, ...]:
        configuration = quorum.newest_configuration(answer.status for answer in answers.values())
        if configuration is None:
            nodes = [info.id for info in self._context.membership.nodes()]
        elif consistency == "consistent":
            nodes = list(configuration.voting)
        else:
            former = [node for answer in answers.values() for node in answer.former_replicas]
            nodes = [*configuration.data_nodes, *former]
        # An online node that could not be asked, for lack of a link, still receives gossip.
        return tuple(
            node
            for node in dict.fromkeys(nodes)
            if node not in ended.answers
            and (node in ended.queried or not self._context.presence.is_present(node))
        )

    def _build_status(self, service_id: ServiceId, answers: dict[NodeId, VolumeStatusReply]) -> VolumeStatus:
        service = self._context.catalog.service(service_id)
        statuses = {node: answer.status for node, answer in answers.items()}
        configuration = quorum.newest_configuration(statuses.values())
        primary = next(iter(_claimed_primaries(answers)), NodeId(b""))
        primary_response = answers.get(primary, VolumeStatusReply(service_id, 0))
        nodes_with_data = sorted(
            node
            for node, status in statuses.items()
            if status.contents.position != NO_POSITION
            or status.contents.branches
            or status.contents.is_damaged
        )
        # A removed or disallowed node may still be in the configuration, but it no longer counts.
        listed = (
            node
            for node in (configuration.all_nodes if configuration else ())
            if service is None or quorum.is_eligible_voter(self._context, service_id, node)
        )
        nodes = dict.fromkeys((*listed, *nodes_with_data))
        volume_replicas = _describe_replicas(nodes, configuration, answers, primary_response.lags)
        if configuration:
            writes = configuration.voter_set.consistency
        elif service:
            writes = service.consistency
        else:
            writes = "consistent"
        status = VolumeStatus(
            service_id, writes, primary, primary_response.confirmed or NO_POSITION, volume_replicas
        )
        if service is None or service.specification.volume is None:
            deleted_ms = max((answer.deleted_ms for answer in answers.values()), default=0)
            return msgspec.structs.replace(status, deleted_ms=deleted_ms)
        problem = self._find_problem(service, statuses, primary_response if primary else None)
        required = quorum.required_voter_sets(configuration) if configuration else []
        in_force = configuration is not None and mode_switch.is_in_force(service, configuration)
        min_replicas = _find_min_replicas(configuration, statuses) if configuration and in_force else 1
        warn = VolumeWarnings(self._context, service)
        is_single_disk = primary_response.is_single_disk and not problem
        single_disk = _describe_single_disk(self._context, primary) if is_single_disk else ""
        status = self._add_uptime_facts(service, status, answers)
        findings = warn.about_single_disk(single_disk, status) if single_disk else []
        if configuration is not None and not problem:
            findings += warn.about_voters(configuration, nodes_with_data)
        for replica in volume_replicas:
            findings += warn.about_halt(self._context.node_name(replica.node), replica.blocker)
        findings += warn.about_size(status.used_bytes / max(1, service.specification.volume.max_size_bytes))
        if configuration is not None and not in_force:
            findings += warn.about_mode(configuration, primary_response, len(status.stable_nodes))
        elif configuration is not None and min_replicas < service.desired_min_replicas:
            findings += warn.about_min_replicas(configuration)
        host = primary or (configuration.ballot.node if configuration else service.origin.bootstrap_node)
        holds_egress = placement.holds_egress(self._context, service, host)
        if not holds_egress:
            findings += warn.about_egress(self._context, host)
        status = msgspec.structs.replace(
            status,
            consistency="available" if configuration and not in_force else writes,
            blocker=problem,
            findings=tuple(findings),
            voter_sets=tuple((voter_set.voters, voter_set.witness) for voter_set in required),
            min_replicas=min_replicas,
            single_disk_warning=single_disk,
            catch_up=primary_response.catch_up if problem else None,
            is_cut_off=_is_cut_off(problem, primary, statuses),
            holds_egress=holds_egress,
        )
        remedy = find_remedy(self._context, _format_service_name(self._context, service), status)
        return msgspec.structs.replace(status, remedy=remedy)

    def _find_problem(
        self, service: Service, statuses: Mapping[NodeId, VoterStatus], primary: VolumeStatusReply | None
    ) -> VolumeBlocker | None:
        if primary is None:
            return find_election_blocker(self._context, service, statuses)
        blocker = primary.gate_blocker
        checking = [node for node, status in statuses.items() if status.is_checking]
        # The primary knows only that such a standby stores nothing, and would advise a forced failover.
        if checking and blocker and blocker.code in STANDBY_BLOCKERS and primary.catch_up is None:
            return explain_checks(self._context, checking)
        return blocker

    def _add_uptime_facts(
        self, service: Service, status: VolumeStatus, answers: Mapping[NodeId, VolumeStatusReply]
    ) -> VolumeStatus:
        context = self._context
        holders = [replica.node for replica in status.replicas if replica.role in ("voter", "non_voter")]
        candidates = placement.online_candidates(context, service)
        able = dict.fromkeys((*holders, *(candidate.node for candidate in candidates if candidate.willing)))
        recent = [node for answer in answers.values() for node in answer.laptop_copies]
        full = [replica.node for replica in status.replicas if replica.lacks_space]
        standbys = [node for node in holders if node != status.primary and node not in full]
        return msgspec.structs.replace(
            status,
            stable_nodes=tuple(node for node in able if not context.is_often_off(node)),
            laptop_copies=tuple(node for node in standbys if node in recent),
        )


def _format_service_name(context: Context, service: Service) -> str:
    owner = context.membership.member(service.owner)
    return service.format_name(owner.name) if owner else service.name


class VolumeWarnings:
    """Words the findings about one service's volume. Each method returns an empty list if all is well."""

    def __init__(self, context: Context, service: Service) -> None:
        self._service = service
        self._name = _format_service_name(context, service)
        self._add_node = advise_more_nodes(service.specification.runs_on)

    def _warn(self, kind: FindingKind, clause: str, *fixes: Fix, hint: str = "") -> list[Finding]:
        return [warn_about_service(self._name, kind, f"{self._name}: {clause}.", *fixes, hint=hint)]

    def _note(self, kind: FindingKind, clause: str) -> list[Finding]:
        return [Finding("ok", kind.code, f"{self._name}: {clause}.", service=self._name)]

    def about_single_disk(self, clause: str, status: VolumeStatus) -> list[Finding]:
        """Warn that new writes are on one disk. Another node helps only if a second replica is wanted."""
        has_stable_standby = any(node != status.primary for node in status.stable_nodes)
        if status.consistency == "available" and status.laptop_copies and not has_stable_standby:
            return self._note(kinds.SINGLE_DISK, f"{clause}, until a laptop has caught up")
        fix = Fix("scale_volume", value="2") if self._service.volume_replicas < 2 else self._add_node
        return self._warn(kinds.SINGLE_DISK, clause, fix)

    def about_halt(self, node_name: str, blocker: VolumeBlocker | None) -> list[Finding]:
        """Warn if a node reports that its volume replica has violated an invariant."""
        return (
            [halted_warning(self._name, node_name, blocker)] if blocker and blocker.code == "halted" else []
        )

    def about_egress(self, context: Context, node: NodeId) -> list[Finding]:
        """Warn that `node`, which runs the program, cannot hold its traffic to the Internet."""
        name = context.node_name(node)
        text = (
            f"{name} cannot hold back what the app sends to the Internet, so another server may learn of a "
            "write that a failover then undoes"
        )
        if not context.speaks(node, placement.EGRESS_GATE_PROTOCOL):
            return self._warn(kinds.EGRESS_NOT_HELD, text, Fix("upgrade_node", node=name))
        hint = f"That needs a container or bubblewrap. Run `colla doctor`{ELSEWHERE}on {name}."
        return self._warn(kinds.EGRESS_NOT_HELD, text, hint=hint)

    def about_size(self, share: float) -> list[Finding]:
        """Warn if `share`, the used fraction of the size limit, is high."""
        return [nearly_full_warning(self._name, share)] if share >= NEARLY_FULL else []

    def about_voters(
        self, configuration: VolumeConfiguration, nodes_with_data: list[NodeId]
    ) -> list[Finding]:
        """Warn if the voters are too few for a failover, or for a change of mode that the owner requested."""
        found = []
        voting = configuration.voter_set.voting
        disks = [node for node in configuration.data_nodes if node in nodes_with_data]
        wanted = mode_switch.wanted_mode(self._service, configuration)
        if configuration.voter_set.consistency == "consistent" and wanted == "available":
            text = "the consistency mode changes to available once a quorum of its volume replicas is online"
            found += self._warn(kinds.MODE_CHANGE_PENDING, text, Fix("show_nodes"))
        if configuration.required_disks > 1 and len(configuration.voter_set.voters) == 2:
            text = "it has two voters and needs both for each write, so it stops if either fails"
            hint = "Add a volume replica, or set min_replicas = 1 under [volume]."
            found += self._warn(kinds.TWO_VOTERS, text, self._add_node, hint=hint)
        elif configuration.consistent and len(voting) < placement.CONSISTENT_VOTERS_MIN and len(disks) > 1:
            text = "automatic failover needs three nodes that accept the service and are usually online"
            found += self._warn(kinds.NO_AUTOMATIC_FAILOVER, text, self._add_node, Fix("make_available"))
        return found

    def about_min_replicas(self, configuration: VolumeConfiguration) -> list[Finding]:
        """Say why a `consistent` volume may acknowledge writes from one disk against its owner's settings."""
        count = placement.count_copies_for_two_disks(self._service)
        if len(configuration.full_replicas) < count:
            when = f"{count} nodes have stored the volume"
            fix = self._add_node
        else:
            when = "a second node has caught up"
            fix = Fix("show_nodes")
        return self._warn(kinds.GUARANTEE_PENDING, f"{GUARANTEE_NOT_IN_FORCE} It rises to 2 once {when}", fix)

    def about_mode(
        self, configuration: VolumeConfiguration, primary: VolumeStatusReply, stable_count: int
    ) -> list[Finding]:
        """Say why a volume is not in `consistent` mode, unless its owner chose `available`."""
        if self._service.consistency == "available" and not mode_switch.is_automatic(self._service):
            return []
        action: FixAction | None
        if primary.switch_blocker:
            why = primary.switch_blocker
            action = primary.switch_fix
        elif primary.confirmed is None:
            why = "it has no primary"
            action = "explain_service"
        elif configuration.consistent:
            why = mode_switch.UNDER_WAY
            action = None
        else:
            why = "a majority of its volume replicas must be online and up to date"
            action = "show_nodes"
        count = str(placement.CONSISTENT_VOTERS_MIN) if action == "scale_volume" else ""
        text = f"{GUARANTEE_NOT_IN_FORCE} Its volume becomes consistent automatically, but {why}"
        is_small = stable_count < placement.CONSISTENT_VOTERS_MIN and not configuration.consistent
        if is_small and mode_switch.is_automatic(self._service):
            return self._note(kinds.GUARANTEE_PENDING, text)
        return self._warn(kinds.GUARANTEE_PENDING, text, *([Fix(action, value=count)] if action else []))


def _describe_replicas(
    nodes: Iterable[NodeId],
    configuration: VolumeConfiguration | None,
    answers: Mapping[NodeId, VolumeStatusReply],
    lags: Sequence[ReplicationLag],
) -> tuple[VolumeReplicaStatus, ...]:
    trusted = quorum.trusted_voters({node: answer.status for node, answer in answers.items()})
    found = []
    for node in nodes:
        answer = answers.get(node)
        lag = next(
            (reported_lag for reported_lag in lags if reported_lag.node == node), ReplicationLag(node, 0, 0)
        )
        found.append(
            VolumeReplicaStatus(
                node,
                _role(configuration, node),
                answer.status.contents if answer else None,
                lag.transactions,
                lag.ms / 1000,
                answer.trouble if answer else None,
                node in trusted,
                answer is not None and answer.is_storing,
            )
        )
    return tuple(found)


def _is_cut_off(
    blocker: VolumeBlocker | None, primary: NodeId, statuses: Mapping[NodeId, VoterStatus]
) -> bool:
    if blocker is None or blocker.code != "may_have_run_elsewhere":
        return False
    # A primary has this blocker for no other reason.
    return bool(primary) or any(status.is_cut_off for status in statuses.values())


def _find_min_replicas(configuration: VolumeConfiguration, statuses: Mapping[NodeId, VoterStatus]) -> int:
    """Return the lowest `min_replicas` that a responding voter knows, because any may become the primary."""
    known = (status.configuration for node, status in statuses.items() if node in configuration.voting)
    return min(candidate.required_disks for candidate in (configuration, *known) if candidate is not None)


def _describe_single_disk(context: Context, primary: NodeId) -> str:
    return f"new writes are stored on only one disk, on {context.node_name(primary)}"


def _claimed_primaries(answers: Mapping[NodeId, VolumeStatusReply]) -> list[NodeId]:
    """Return the nodes that claim to be primary, highest ballot first."""
    held = [(answer.confirmed, node) for node, answer in answers.items() if answer.confirmed is not None]
    return [node for _, node in sorted(held, reverse=True)]


def _role(
    configuration: VolumeConfiguration | None, node: NodeId
) -> Literal["voter", "non_voter", "witness", "former"]:
    if configuration is None or node not in configuration.all_nodes:
        return "former"
    if node in configuration.voter_set.voters:
        return "voter"
    return "non_voter" if node in configuration.data_nodes else "witness"
