"""Agreement on a service's job ledger, so that each scheduled time is claimed at most once (decision 0096).

The ledger is a chain of versions. The voters named in version n decide version n + 1 with single-decree
Paxos, and any node that may run the service can propose it. Version 0 has one voter, the node on which the
service first got a job (`Service.job_origin`). Each version may name other voters, so the quorum follows the
nodes that are online.

Invariants:
- All nodes that know version n of an epoch know the same one. This depends on no clock and on no failure
  detector, only on voters keeping what they have written to disk.
- A request is answered with a decided version, after this node has stored it.
- A service that never had a job costs no timer, message or disk write.

Sources: Lamport, "Paxos Made Simple" (2001); Lamport, Malkhi and Zhou, "Reconfiguring a State Machine"
    (2010), with a window of one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, assert_never

import msgspec
from msgspec.structs import replace

from colla.core.contract.codec import PeerMessage, Timer
from colla.core.contract.context import Context
from colla.core.contract.dispatch import handles
from colla.core.contract.effects import DropLocalEntry, RequestRefusal, Respond, StoreLocalEntry
from colla.core.contract.events import CatalogChanged, ContributionChanged, CoreRequest, ReplicaReady
from colla.core.contract.outbox import DeadlineTimer
from colla.core.contract.time import NEVER, TIMER_SLACK_S, Instant
from colla.model.errors import DECODE_ERRORS, CollaError
from colla.model.ids import NodeId, ReplicaId, ServiceId
from colla.model.job_ledger import (
    JOB_VOTERS_MAX,
    LOST_DETAIL,
    RUN_TAKEOVER_S,
    JobLedger,
    JobRun,
    record_run,
)
from colla.model.location import Replica, ReplicaPhase
from colla.model.rendezvous import rank_nodes_by_hash, spread_nodes
from colla.model.volume import COUNT_MAX, NO_VOLUME_BALLOT, Count, VolumeBallot

LEDGER_ENTRY_PREFIX: Final = "jobs/"
LEDGER_FORMAT_VERSION: Final = 2
REVIEW_INTERVAL_S: Final = 10.0
"""How often voters compare their versions, replace offline voters and look for lost runs."""
ROUND_S = 1.0
"""The shortest backoff after which a proposal is repeated. Up to the same time is added at random."""
ROUND_S_MAX = 4.0
"""The longest such backoff, before the random addition."""
RECORD_TIMEOUT_S = 8.0
FETCH_TIMEOUT_S = 2.0
LEDGER_REQUESTS_MAX: Final = 64
"""The most requests that wait for one service's ledger."""
PEERS_ASKED: Final = 3
"""How many random nodes are asked per review for a newer version, if this node reaches no quorum."""


class JobLedgerMessage(PeerMessage, frozen=True):
    """The base class of the messages about a ledger. The sender knows version `number` of `epoch`."""

    service: ServiceId
    epoch: Count
    number: Count


class JobLedgerQuery(JobLedgerMessage, frozen=True):
    """Asks for a newer version. With `wants_reply`, a node that has none says so.

    `runs_service` tells the other voters whether the sender has a ready replica of the service.
    """

    wants_reply: bool = False
    runs_service: bool = False


class JobLedgerUpdate(JobLedgerMessage, frozen=True):
    """Carries a decided version, or None in reply to a node that is up to date."""

    ledger: JobLedger | None = None


class JobLedgerPrepare(JobLedgerMessage, frozen=True):
    """Phase 1a of Paxos, for the next version."""

    ballot: VolumeBallot


class JobLedgerPromise(JobLedgerMessage, frozen=True):
    """Phase 1b, with the proposal that the voter accepted last. A higher `ballot` is a refusal."""

    ballot: VolumeBallot
    accepted_ballot: VolumeBallot = NO_VOLUME_BALLOT
    accepted: JobLedger | None = None


class JobLedgerAccept(JobLedgerMessage, frozen=True):
    """Phase 2a: the proposal for the next version."""

    ballot: VolumeBallot
    proposal: JobLedger


class JobLedgerAccepted(JobLedgerMessage, frozen=True):
    """Phase 2b: the voter has stored the proposal of `ballot`."""

    ballot: VolumeBallot


AnyLedgerMessage = (
    JobLedgerQuery
    | JobLedgerUpdate
    | JobLedgerPrepare
    | JobLedgerPromise
    | JobLedgerAccept
    | JobLedgerAccepted
)


class RecordJobRun(CoreRequest, frozen=True):
    """A request to apply `record_run` to the ledger. It may be repeated.

    Response: a decided `JobLedger`, in which the caller looks up whether the report was accepted. After the
    refusal `no_quorum`, the report may still be decided later.
    """

    service: ServiceId
    job: str
    run: JobRun

    def needs_disk(self) -> bool:
        return True


class FetchJobLedger(CoreRequest, frozen=True):
    """A request for the newest `JobLedger` that the online nodes report within two seconds."""

    service: ServiceId


class HandOverJobVotes(CoreRequest, frozen=True):
    """A request to give up this node's votes before it stops or sleeps, or to vote again after sleep.

    Response: None, once that is done or futile.
    """

    leaving: bool = True


class JobLedgersDue(Timer, frozen=True):
    """Timer for the earliest deadline of any ledger. `epoch` identifies it to the `DeadlineTimer`."""

    epoch: int


class StoredJobVoter(msgspec.Struct, frozen=True):
    """What a node stores per service: the newest version that it knows, and its vote on the next one."""

    ledger: JobLedger
    promised: VolumeBallot = NO_VOLUME_BALLOT
    accepted_ballot: VolumeBallot = NO_VOLUME_BALLOT
    accepted: JobLedger | None = None
    format_version: int = LEDGER_FORMAT_VERSION


@dataclass
class LedgerProposal:
    """One attempt of this node to decide the next version. `ledger` is None until phase 2."""

    ballot: VolumeBallot
    promises: dict[NodeId, JobLedgerPromise] = field(default_factory=dict)
    ledger: JobLedger | None = None
    accepts: dict[NodeId, None] = field(default_factory=dict)


class WaitingLedgerRequest(NamedTuple):
    """A request and its deadline on the boot clock. `unanswered` holds the nodes that a fetch waits for."""

    request: RecordJobRun | FetchJobLedger
    deadline_s: float
    unanswered: dict[NodeId, None]


class JobLedgerReplica:
    """This node's copy of one service's ledger, and its roles as voter and proposer."""

    def __init__(
        self,
        context: Context,
        list_local: Callable[[], Sequence[Replica]],
        service: ServiceId,
        stored: StoredJobVoter,
        now: Instant,
    ) -> None:
        self._context = context
        self._list_local = list_local
        self.service = service
        self._stored = stored
        self._running_voters: list[NodeId] = []
        """The other voters that have last said that they run the service."""
        self.is_leaving = False
        self.wants_review = False
        """Whether this node should propose other voters and lost runs, even though no request needs it."""
        self._waiting: dict[int, WaitingLedgerRequest] = {}
        self._proposal: LedgerProposal | None = None
        self._term = 0
        self._retry_s = NEVER
        self._pause_s = ROUND_S
        self._seen_s: dict[tuple[int, int], float] = {}
        """(token, renewals) of each running run -> when this node first saw it, on the boot clock."""
        self._note_running_runs(now)

    @property
    def ledger(self) -> JobLedger:
        """The newest decided version that this node knows."""
        return self._stored.ledger

    @property
    def has_quorum(self) -> bool:
        """Whether enough voters appear to be able to vote. No safety rule depends on this."""
        return self.ledger.has_quorum(list(filter(self._can_vote, self.ledger.voters)))

    @property
    def missing_voters(self) -> list[NodeId]:
        """The voters that appear to be unreachable or to have a full disk."""
        return [node for node in self.ledger.voters if not self._can_vote(node)]

    @property
    def runs_service(self) -> bool:
        """Whether this node has a ready replica of the service."""
        return any(
            replica.service == self.service and replica.phase == ReplicaPhase.READY
            for replica in self._list_local()
        )

    def _can_vote(self, node: NodeId) -> bool:
        return self._context.can_reach(node) and not self._context.disk_full(node)

    @property
    def may_vote(self) -> bool:
        """Whether this node still has its votes. It is false after they were found corrupt on disk."""
        return self._stored.promised.epoch < COUNT_MAX

    @property
    def is_first_voter(self) -> bool:
        """Whether this node is the first reachable voter, which does what no replica's node has to do."""
        return next(filter(self._can_vote, self.ledger.voters), None) == self._context.me

    @property
    def is_handing_over(self) -> bool:
        """Whether this node is leaving, still votes, and could give its vote to another node."""
        me = self._context.me
        return (
            self.is_leaving
            and me in self.ledger.voters
            and self.has_quorum
            and me not in self._choose_voters()
        )

    @property
    def _version(self) -> tuple[ServiceId, int, int]:
        return self.service, self.ledger.epoch, self.ledger.number

    # Learning.

    def store(self, stored: StoredJobVoter, now: Instant) -> None:
        """Replace the durable state. Later messages and responses wait until it is on disk."""
        if stored.ledger != self.ledger:
            self._proposal = None
            self._term = 0
            self._retry_s = NEVER
            self._pause_s = ROUND_S
            self.wants_review = False
        self._stored = stored
        entry = StoreLocalEntry(LEDGER_ENTRY_PREFIX + self.service.hex(), msgspec.msgpack.encode(stored))
        self._context.outbox.persist(entry)
        self._note_running_runs(now)

    def _note_running_runs(self, now: Instant) -> None:
        keys = [(run.token, run.renewals) for history in self.ledger.jobs if (run := history.running)]
        self._seen_s = {key: self._seen_s.get(key, now.boot_s) for key in keys}

    def _send(self, nodes: Sequence[NodeId], message: JobLedgerMessage) -> None:
        for node in dict.fromkeys(nodes):
            if self._context.presence.is_present(node):
                self._context.outbox.send(node, message)

    def _query(self, nodes: Sequence[NodeId], wants_reply: bool = False) -> None:
        if nodes:
            self._send(nodes, JobLedgerQuery(*self._version, wants_reply, self.runs_service))

    def _note_running_voter(self, peer: NodeId, runs_service: bool) -> None:
        if peer in self.ledger.voters and runs_service != (peer in self._running_voters):
            others = [
                voter for voter in self._running_voters if voter != peer and voter in self.ledger.voters
            ]
            self._running_voters = [*others, peer] if runs_service else others
            self.wants_review = self.wants_review or self.is_first_voter

    def review(self) -> None:
        """Compare versions with other nodes, and let the first voter propose what has become necessary."""
        me = self._context.me
        voters = self.ledger.voters
        asked = [node for node in voters if node != me and (me in voters or not self.ledger.number)]
        if not self.has_quorum:
            peers = self._context.online_peers()
            asked += self._context.rng.sample(peers, min(len(peers), PEERS_ASKED))
        self._query(asked)
        self.wants_review = self.is_first_voter

    def on_message(self, peer: NodeId, message: AnyLedgerMessage, now: Instant) -> None:
        """Handle a message of this ledger's epoch. Any member may read, but only trusted nodes may write."""
        number = self.ledger.number
        is_trusted = peer in self.ledger.voters or self._context.may_master(self.service, peer)
        if isinstance(message, JobLedgerQuery):
            self._note_running_voter(peer, message.runs_service)
        if isinstance(message, JobLedgerUpdate):
            for waiting in self._waiting.values():
                waiting.unanswered.pop(peer, None)
            newer = message.ledger
            if is_trusted and newer and newer.epoch == self.ledger.epoch and newer.number > number:
                self.store(StoredJobVoter(newer), now)
        elif message.number < number:
            if isinstance(message, JobLedgerQuery | JobLedgerPrepare | JobLedgerAccept):
                self._send([peer], JobLedgerUpdate(*self._version, self.ledger))
            if self._proposal and self._proposal.ledger is None and peer in self.ledger.voters:
                self._send([peer], JobLedgerPrepare(*self._version, self._proposal.ballot))
        elif message.number > number or isinstance(message, JobLedgerQuery):
            if isinstance(message, JobLedgerQuery) and message.wants_reply:
                self._send([peer], JobLedgerUpdate(*self._version))
            if message.number > number and is_trusted:
                self._query([peer])
        elif is_trusted and not self._context.own.disk_full:
            self._on_paxos_message(peer, message, now)

    # Paxos.

    def _on_paxos_message(
        self,
        peer: NodeId,
        message: JobLedgerPrepare | JobLedgerPromise | JobLedgerAccept | JobLedgerAccepted,
        now: Instant,
    ) -> None:
        self._term = max(self._term, message.ballot.term)
        is_voter = self._context.me in self.ledger.voters
        proposal = self._proposal
        is_for_proposal = proposal and proposal.ballot == message.ballot and peer in self.ledger.voters
        match message:
            case JobLedgerPrepare(ballot=ballot):
                if is_voter:
                    if ballot > self._stored.promised:
                        self.store(replace(self._stored, promised=ballot), now)
                    stored = self._stored
                    vote = stored.promised, stored.accepted_ballot, stored.accepted
                    self._send([peer], JobLedgerPromise(*self._version, *vote))
            case JobLedgerAccept(ballot=ballot, proposal=ledger):
                is_next = (ledger.epoch, ledger.number) == (self.ledger.epoch, self.ledger.number + 1)
                if is_voter and is_next and ballot >= self._stored.promised:
                    self.store(StoredJobVoter(self.ledger, ballot, ballot, ledger), now)
                    self._send([peer], JobLedgerAccepted(*self._version, ballot))
            case JobLedgerPromise():
                if proposal and is_for_proposal and proposal.ledger is None:
                    proposal.promises[peer] = message
                    if self.ledger.has_quorum(proposal.promises):
                        self._begin_phase_2(proposal, now)
            case JobLedgerAccepted():
                if proposal and is_for_proposal and proposal.ledger is not None:
                    proposal.accepts[peer] = None
                    if self.ledger.has_quorum(proposal.accepts):
                        self._announce(proposal.ledger, now)
            case _:
                assert_never(message)

    def _begin_phase_2(self, proposal: LedgerProposal, now: Instant) -> None:
        # A proposal that any of these voters has accepted may already be decided, so it must be repeated.
        earlier = max(proposal.promises.values(), key=lambda promise: promise.accepted_ballot).accepted
        proposal.ledger = earlier or replace(self._build_wanted(now), number=self.ledger.number + 1)
        self._send(self.ledger.voters, JobLedgerAccept(*self._version, proposal.ballot, proposal.ledger))

    def _announce(self, decided: JobLedger, now: Instant) -> None:
        # All nodes learn of new voters, because any of them may have to find the ledger after a failover.
        told = self._context.online_peers() if decided.voters != self.ledger.voters else decided.voters
        self.store(StoredJobVoter(decided), now)
        self.wants_review = decided.number == 1  # After a forced failover, it still has a single voter.
        others = [node for node in told if node != self._context.me]
        self._send(others, JobLedgerUpdate(*self._version, decided))

    # What to propose.

    def _mark_lost_runs(self, now: Instant) -> JobLedger:
        ledger = self.ledger
        for history in self.ledger.jobs:
            run = history.running
            if run and now.boot_s - self._seen_s[run.token, run.renewals] >= RUN_TAKEOVER_S:
                ledger = record_run(ledger, history.name, replace(run, state="lost", detail=LOST_DETAIL))
        return ledger

    def _build_wanted(self, now: Instant) -> JobLedger:
        ledger = self._mark_lost_runs(now)
        runs_here = False
        for request, _, _ in self._waiting.values():
            if isinstance(request, RecordJobRun):
                ledger = record_run(ledger, request.job, request.run)
                runs_here = runs_here or request.run.state == "running"
        return replace(ledger, voters=self._choose_voters(runs_here))

    def _choose_voters(self, runs_here: bool = False) -> tuple[NodeId, ...]:
        """Choose among the nodes that will probably stay online. One that runs the service breaks a tie."""
        context = self._context
        current = self.ledger.voters
        stays = not (self.is_leaving or context.own.leaving)
        stable: dict[NodeId, bool] = {}
        peers = context.online_peers()
        for node in rank_nodes_by_hash(self.service, [context.me, *peers] if stays else list(peers)):
            entry = context.presence.entry(node)
            if entry and context.can_reach(node) and context.may_master(self.service, node):
                offer = context.own.contribution if node == context.me else entry.announcement.contribution
                if offer.is_voting and not (offer.paused or offer.draining or context.disk_full(node)):
                    stable[node] = entry.announcement.stable
        chosen = [node for node in stable if stable[node]] or list(stable)
        running = list(self._running_voters)
        if self.runs_service:
            running.append(context.me)
        preferred = (
            *([context.me] if runs_here else []),
            *(voter for voter in current if voter in running),
            *current,
            *chosen,
        )
        return (
            tuple(spread_nodes(sorted(chosen, key=preferred.index), context.site_of)[:JOB_VOTERS_MAX])
            or current
        )

    # Requests.

    def add_request(self, request_id: int, request: RecordJobRun | FetchJobLedger, now: Instant) -> None:
        """Queue a request, which `advance` answers. Raises `CollaError` (`busy`)."""
        if len(self._waiting) >= LEDGER_REQUESTS_MAX:
            raise CollaError("busy", "Too many requests are waiting for these jobs.", "Try again soon.")
        is_fetch = isinstance(request, FetchJobLedger)
        asked = self._context.online_peers() if is_fetch or not self.has_quorum else []
        self._query(asked, is_fetch)
        deadline_s = now.boot_s + (FETCH_TIMEOUT_S if is_fetch else RECORD_TIMEOUT_S)
        self._waiting[request_id] = WaitingLedgerRequest(request, deadline_s, dict.fromkeys(asked))

    def refuse_all(self) -> None:
        """Refuse the waiting requests, because the service has been removed."""
        for request_id in self._waiting:
            refusal = RequestRefusal("not_found", "The service was removed.", "Run `colla ls` to list them.")
            self._context.outbox.put(Respond(request_id, refusal))

    def advance(self, now: Instant) -> list[float]:
        """Answer the requests that are settled or late, propose if needed, and return the next deadlines."""
        current = self._mark_lost_runs(now)
        soon_s = now.boot_s + TIMER_SLACK_S
        for request_id, (request, deadline_s, unanswered) in list(self._waiting.items()):
            result: JobLedger | RequestRefusal | None = None
            if isinstance(request, FetchJobLedger):
                result = self.ledger if not unanswered or soon_s >= deadline_s else None
            elif record_run(current, request.job, request.run) == current:
                result = self.ledger
            elif soon_s >= deadline_s:
                text = "Too few of the nodes that vote on the service's jobs responded."
                result = RequestRefusal("no_quorum", text, "Run `colla job ls SERVICE` to see which ones.")
            if result is not None:
                del self._waiting[request_id]
                self._context.outbox.put(Respond(request_id, result))
        deadlines = [waiting.deadline_s for waiting in self._waiting.values()]
        has_work = (
            any(isinstance(waiting.request, RecordJobRun) for waiting in self._waiting.values())
            or self.is_handing_over
            or (self.wants_review and self._build_wanted(now) != self.ledger)
        )
        if not has_work or self._context.own.disk_full or self.ledger.number >= COUNT_MAX:
            self.wants_review = False
            return deadlines
        if soon_s >= self._retry_s:
            self._propose(now)
        return [*deadlines, self._retry_s]

    def _propose(self, now: Instant) -> None:
        rng = self._context.rng
        self._retry_s = now.boot_s + self._pause_s * (1 + rng.random())
        if self.has_quorum:
            self._pause_s = min(2 * self._pause_s, ROUND_S_MAX)
            self._term = min(max(self._term, self._stored.promised.term) + 1, COUNT_MAX)
            # The nonce keeps a proposer that has restarted from using one ballot for two proposals.
            ballot = VolumeBallot(0, self._term, self._context.me, rng.randrange(COUNT_MAX))
            self._proposal = LedgerProposal(ballot)
            self._send(self.ledger.voters, JobLedgerPrepare(*self._version, ballot))


class JobLedgers:
    """The subsystem that holds this node's copies of the ledgers of all services that have had a job."""

    def __init__(self, context: Context, list_local: Callable[[], Sequence[Replica]]) -> None:
        self._context = context
        self._list_local = list_local
        self.replicas: dict[ServiceId, JobLedgerReplica] = {}
        self._timer = DeadlineTimer(context.outbox, JobLedgersDue)
        self._review_s = NEVER
        self._handovers: list[int] = []

    def start(self, now: Instant) -> None:
        """Load the stored ledgers."""
        entries = self._context.durable.local_entries
        for name in sorted(name for name in entries if name.startswith(LEDGER_ENTRY_PREFIX)):
            service = ServiceId(bytes.fromhex(name.removeprefix(LEDGER_ENTRY_PREFIX)))
            try:
                stored = msgspec.msgpack.decode(entries[name], type=StoredJobVoter)
            except DECODE_ERRORS:
                stored = None
            if stored is None or stored.format_version != LEDGER_FORMAT_VERSION:
                # This node has forgotten its votes, so it must learn a version from others before it votes.
                known = self._context.catalog.service(service)
                never = VolumeBallot(COUNT_MAX)
                origin = known.job_origin if known and known.job_origin.epoch else None
                first = (origin.epoch, 0, (origin.bootstrap_node,)) if origin else (0, 0, (self._context.me,))
                stored = StoredJobVoter(JobLedger(*first), never)
            self.replicas[service] = JobLedgerReplica(self._context, self._list_local, service, stored, now)
        # The first review waits, so that a node that has just started first learns who is online.
        self._review_s = now.boot_s + REVIEW_INTERVAL_S
        self.on_catalog_changed(
            [*self.replicas, *(service.id for service in self._context.catalog.services())], now
        )

    @handles(CatalogChanged)
    def on_catalog_changed(self, services: Sequence[ServiceId], now: Instant) -> None:
        """Begin a ledger for each new job origin, and drop the ledgers of removed services."""
        for service in services:
            known = self._context.catalog.service(service)
            replica = self.replicas.get(service)
            if replica and self._context.catalog.is_removed(service):
                self.replicas.pop(service).refuse_all()
                self._context.outbox.persist(DropLocalEntry(LEDGER_ENTRY_PREFIX + service.hex()))
            elif known and known.job_origin.epoch not in (0, replica.ledger.epoch if replica else 0):
                origin = known.job_origin
                jobs = replica.ledger.jobs if replica else ()
                stored = StoredJobVoter(JobLedger(origin.epoch, 0, (origin.bootstrap_node,), jobs))
                if jobs and origin.bootstrap_node == self._context.me:
                    # Each node fills version 0 from its own copy, which may be old. This node has fetched the
                    # newest one, so it makes any proposer continue from that.
                    stored = replace(stored, accepted=replace(stored.ledger, number=1))
                replica = replica or JobLedgerReplica(self._context, self._list_local, service, stored, now)
                self.replicas[service] = replica
                replica.store(stored, now)
                replica.review()
        self._advance(now)

    @handles(ReplicaReady)
    def on_replica_ready(self, replica: ReplicaId, now: Instant) -> None:
        """Tell the other voters at once, because the node that has deployed may be about to go offline."""
        for local_replica in self._list_local() if self.replicas else ():
            if local_replica.id == replica and local_replica.service in self.replicas:
                self.replicas[local_replica.service].review()
                self._advance(now)

    @handles(ContributionChanged)
    def on_contribution_changed(self, now: Instant) -> None:
        """Give up this node's votes at once if it is drained, paused or about to sleep."""
        own = self._context.own
        if own.leaving or own.contribution.draining or own.contribution.paused:
            for replica in self.replicas.values():
                replica.wants_review = self._context.me in replica.ledger.voters
            self._advance(now)

    @handles(
        JobLedgerQuery,
        JobLedgerUpdate,
        JobLedgerPrepare,
        JobLedgerPromise,
        JobLedgerAccept,
        JobLedgerAccepted,
    )
    def on_message(self, peer: NodeId, message: AnyLedgerMessage, now: Instant) -> None:
        """Pass a message to its ledger. It is dropped if the two nodes do not know the same job origin."""
        replica = self.replicas.get(message.service)
        if replica is not None and replica.ledger.epoch == message.epoch:
            replica.on_message(peer, message, now)
            self._advance(now)

    @handles(RecordJobRun, FetchJobLedger)
    def on_request(self, request_id: int, request: RecordJobRun | FetchJobLedger, now: Instant) -> None:
        """Queue a request. Raises `CollaError`: `no_quorum` if the service has no ledger, or `busy`."""
        if (replica := self.replicas.get(request.service)) is None:
            text = "No node votes on the jobs of this service."
            raise CollaError("no_quorum", text, "Run `colla failover SERVICE --force`.")
        replica.add_request(request_id, request, now)
        self._advance(now)

    @handles(HandOverJobVotes)
    def on_hand_over(self, request_id: int, request: HandOverJobVotes, now: Instant) -> None:
        """Propose voters without this node, and respond when they are decided."""
        for replica in self.replicas.values():
            replica.is_leaving = request.leaving
        self._handovers.append(request_id)
        self._advance(now)

    @handles(JobLedgersDue)
    def on_timer(self, timer: JobLedgersDue, late_s: float, now: Instant) -> None:
        """Review the ledgers periodically, and repeat or end what has timed out."""
        if not self._timer.consume(timer.epoch):
            return
        if now.boot_s + TIMER_SLACK_S >= self._review_s:
            self._review_s = now.boot_s + REVIEW_INTERVAL_S
            for replica in self.replicas.values():
                replica.review()
        self._advance(now)

    def _advance(self, now: Instant) -> None:
        deadlines = [at_s for replica in self.replicas.values() for at_s in replica.advance(now)]
        if self.replicas:
            self._timer.set(min([self._review_s, *deadlines]), now)
        while self._handovers and not any(
            ledger_replica.is_handing_over for ledger_replica in self.replicas.values()
        ):
            self._context.outbox.put(Respond(self._handovers.pop(), None))
