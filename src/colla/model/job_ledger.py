"""The job ledger: which scheduled times of a service's jobs are used up, and how the latest runs ended.

This module has the ledger's format and the pure functions that change it. `core/services/job_consensus.py`
makes the nodes agree on each version. The types are part of the wire and storage format.

Invariants:
- A scheduled time that is spent stays spent, and only a time that is not spent can be claimed.
- At most one run of a job is in the state `running`.
- Applying the same report twice changes nothing, so a request can be repeated after a timeout.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from colla.model.ids import KEY, NodeId
from colla.model.service import JOBS_MAX
from colla.model.volume import Count

JOB_VOTERS_MAX: Final = 3
RUNS_KEPT: Final = 20
"""How many runs of each job the history holds."""
HISTORIES_MAX: Final = 2 * JOBS_MAX
"""Removed jobs are remembered too, so that adding one again cannot repeat a run."""
SPENT_RANGES_MAX: Final = 4
DETAIL_CHARS_MAX: Final = 120
RUN_RENEW_S = 10.0
"""How often a node renews a run."""
RUN_LEASE_S = 30.0
"""A node kills a run after this long without a renewal."""
RUN_TAKEOVER_S = 40.0
"""How long other nodes wait, by their own monotonic clocks, before they declare a run lost.

The difference from `RUN_LEASE_S` is the time that killing the command may take.
"""
LOST_DETAIL: Final = "its node went offline or restarted, so it may have run in part"

_Time = Annotated[int, Meta(ge=0, le=2**47)]
JobRunState = Literal["running", "succeeded", "failed", "lost", "skipped"]


class JobRun(msgspec.Struct, frozen=True, array_like=True):
    """One run of a job, or one scheduled time that was skipped.

    Attributes:
        token: A random number that identifies the attempt. Only the task that drew it may start the command.
        scheduled_s: The scheduled time as Unix time in seconds, or 0 if a user started the run.
        started_ms: Unix time in milliseconds by the clock of `node`, like `finished_ms`.
        renewals: How often `node` has renewed its lease on the run.
        detail: Why the run failed or was skipped, as a clause. It never quotes the command's output.
        is_overlap: Whether it was skipped because the previous run was still in progress.
    """

    token: Count
    scheduled_s: _Time
    node: Annotated[NodeId, KEY]
    started_ms: _Time
    state: JobRunState = "running"
    renewals: Count = 0
    finished_ms: _Time = 0
    exit_code: Annotated[int, Meta(ge=-255, le=255)] | None = None
    detail: Annotated[str, Meta(max_length=DETAIL_CHARS_MAX, pattern=r"^[ -~]*$")] = ""
    is_overlap: bool = False


class JobHistory(msgspec.Struct, frozen=True, array_like=True):
    """What the ledger holds about one job.

    Attributes:
        spent: Sorted (first, last) ranges of Unix times that must not run again. A single high-water mark
            would let one run on a node whose clock is a year ahead stop the job for a year.
        runs: The latest runs, oldest first.
    """

    name: Annotated[str, Meta(max_length=32)]
    spent: Annotated[tuple[tuple[Count, Count], ...], Meta(max_length=SPENT_RANGES_MAX)] = ()
    runs: Annotated[tuple[JobRun, ...], Meta(max_length=RUNS_KEPT)] = ()

    @property
    def running(self) -> JobRun | None:
        """The run that is in progress, if there is one."""
        return next((run for run in self.runs if run.state == "running"), None)

    def is_spent(self, scheduled_s: int) -> bool:
        """Return whether this scheduled time must not run, because it or times around it were claimed."""
        return any(first <= scheduled_s <= last for first, last in self.spent)

    def find(self, token: int) -> JobRun | None:
        """Return the run with this token, or None if it was never recorded or is too old."""
        return next((run for run in self.runs if run.token == token), None)


class JobLedger(msgspec.Struct, frozen=True, array_like=True):
    """One version of a service's job ledger.

    Attributes:
        epoch: The epoch of `Service.job_origin`, which grows when a user forces a new start.
        number: Counts the versions of that epoch from 0.
        voters: The nodes that decide the next version. The first one breaks a tie.
        jobs: The histories, with the least recently changed one first.
    """

    epoch: Count
    number: Count
    voters: Annotated[tuple[Annotated[NodeId, KEY], ...], Meta(min_length=1, max_length=JOB_VOTERS_MAX)]
    jobs: Annotated[tuple[JobHistory, ...], Meta(max_length=HISTORIES_MAX)] = ()

    def get_history(self, job: str) -> JobHistory:
        """Return the history of a job, which is empty if it has never run."""
        return next((history for history in self.jobs if history.name == job), JobHistory(job))

    def has_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Return whether `nodes` includes most voters, or exactly half of them with the first one.

        Source: dynamic-linear voting (Jajodia and Mutchler, 1990).
        """
        twice = 2 * sum(voter in nodes for voter in self.voters)
        return twice > len(self.voters) or (twice == len(self.voters) and self.voters[0] in nodes)


def record_run(ledger: JobLedger, job: str, run: JobRun) -> JobLedger:
    """Return the ledger with a claim, a renewal, a result or a skip, or unchanged if that is not allowed.

    A claim is a new `running` run. It needs a time that is not spent, and no other run in progress. A skip
    does not spend its time, so that a node with a fast clock cannot keep the others from running the job.
    """
    history = ledger.get_history(job)
    known = history.find(run.token)
    spent = history.spent
    if known is not None:
        is_result = run.state != "running" and known.state in ("running", "lost") and run != known
        if not (is_result or (known.state == "running" and run.renewals > known.renewals)):
            return ledger
        runs = [run if recorded_run is known else recorded_run for recorded_run in history.runs]
    elif run.scheduled_s and history.is_spent(run.scheduled_s):
        return ledger
    elif run.state == "running" and not run.renewals and history.running is None:
        spent = _add_spent_time(spent, run.scheduled_s) if run.scheduled_s else spent
        runs = [
            *(
                recorded_run
                for recorded_run in history.runs
                if not 0 < recorded_run.scheduled_s == run.scheduled_s
            ),
            run,
        ]
    elif run.state == "skipped" and all(
        recorded_run.scheduled_s != run.scheduled_s for recorded_run in history.runs
    ):
        runs = [*history.runs, run]
    else:
        return ledger
    if len(runs) > RUNS_KEPT:
        del runs[runs[0].state == "running"]
    others = (other_history for other_history in ledger.jobs if other_history.name != job)
    return replace(ledger, jobs=(*others, JobHistory(job, spent, tuple(runs)))[-HISTORIES_MAX:])


def _add_spent_time(spent: tuple[tuple[int, int], ...], at_s: int) -> tuple[tuple[int, int], ...]:
    """Add a time, and join the two closest ranges if there are too many. That only ever spends more."""
    ranges = sorted([*spent, (at_s, at_s)])
    if len(ranges) > SPENT_RANGES_MAX:
        at = min(range(len(ranges) - 1), key=lambda at: ranges[at + 1][0] - ranges[at][1])
        ranges[at : at + 2] = [(ranges[at][0], ranges[at + 1][1])]
    return tuple(ranges)


def to_detail(text: str) -> str:
    """Return `text` in the form that `JobRun.detail` allows: short, and printable ASCII."""
    return "".join(character if " " <= character <= "~" else "?" for character in text[:DETAIL_CHARS_MAX])
