"""Properties of the job ledger's rules, and of cron schedules around changes of daylight saving time."""

from __future__ import annotations

from collections import Counter
from datetime import datetime
from itertools import islice

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from colla.cron import iterate_times
from colla.model.ids import NodeId
from colla.model.job_ledger import JobLedger, JobRun, record_run
from colla.model.service import JobSpec

NODE = NodeId(bytes(32))
EMPTY = JobLedger(1, 0, (NODE,))
YEAR_S = 365 * 86400


def run_once(ledger: JobLedger, at_s: int) -> JobLedger:
    for state in ("running", "succeeded"):
        ledger = record_run(ledger, "job", JobRun(at_s, at_s, NODE, 0, state))
    return ledger


@settings(max_examples=40, deadline=None)
@given(st.randoms(use_true_random=True))
def test_no_time_is_claimed_twice_in_any_order_of_reports(rng) -> None:
    ledger = EMPTY
    claims = Counter[int]()
    runs = [JobRun(0, 1, NODE, 0)]
    for token in range(1, 200):
        run = JobRun(token, rng.randrange(1, 40 + token), NODE, 0, rng.choice(["running", "skipped"]))
        if rng.random() < 0.5:
            state = rng.choice(["running", "failed", "lost", "succeeded"])
            run = msgspec.structs.replace(rng.choice(runs[-2:]), state=state, renewals=rng.randrange(2))
        before = ledger.get_history("job")
        ledger = record_run(ledger, "job", run)
        history = ledger.get_history("job")
        if history.running and (not before.running or before.running.token != history.running.token):
            claims[run.scheduled_s] += 1
            runs.append(run)
        assert record_run(ledger, "job", run) == ledger
        assert sum(run.state == "running" for run in history.runs) <= 1
    assert set(claims.values()) == {1} and all(map(history.is_spent, claims))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(ledger), type=JobLedger) == ledger


def test_runs_by_a_clock_that_was_a_year_ahead_do_not_stop_the_job() -> None:
    ledger = EMPTY
    for at_s in (*range(60, 3000, 60), *range(YEAR_S, YEAR_S + 3000, 60), *range(6000, 9000, 60)):
        ledger = run_once(ledger, at_s)
        assert ledger.get_history("job").runs[-1].scheduled_s == at_s
    assert run_once(ledger, YEAR_S + 60) == ledger


@pytest.mark.parametrize(
    ("schedule", "start", "expected"),
    [
        # In Berlin, 2:30 does not exist on 28 March 2027, and occurs twice on 31 October.
        ("30 2 * * *", "03-27T00:00", ["03-27T01:30", "03-28T01:00", "03-29T00:30"]),
        ("30 2 * * *", "10-30T00:00", ["10-30T00:30", "10-31T00:30", "11-01T01:30"]),
        ("30 2 * * *", "10-31T01:29", ["11-01T01:30"]),
        ("15,45 2 * * *", "03-28T00:00", ["03-28T01:00", "03-29T00:15"]),
        ("30 * * * *", "10-30T23:45", ["10-31T00:30", "10-31T01:30", "10-31T02:30"]),
        ("@daily", "06-01T00:00", ["06-01T22:00"]),
    ],
)
def test_daylight_saving_time(schedule: str, start: str, expected: list[str]) -> None:
    def parse(text: str) -> float:
        return datetime.fromisoformat(f"2027-{text}Z").timestamp()

    job = JobSpec(schedule, ("x",), "Europe/Berlin")
    wanted = list(map(parse, expected))
    assert list(islice(iterate_times(job, parse(start)), len(wanted))) == wanted
    # A node finds the same times whenever it looks, also during the change.
    for after_s in range(int(parse(start)), int(wanted[-1]), 1740):
        assert next(iterate_times(job, after_s)) == min(time_s for time_s in wanted if time_s > after_s)
