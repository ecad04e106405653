"""When each of the owner's nodes runs a backup, and when runs count as missed."""

from __future__ import annotations

from msgspec.structs import replace

from colla.model.ids import NodeId
from colla.node.backups import schedule
from colla.node.backups.schedule import BackupPlan, BackupRunStatus, BackupTarget, RunStatuses

HOUR_S, DAY_S, START_S = 3600.0, 86400.0, 1_800_000_000.0
A, B, C = NODES = [NodeId(bytes([number]) * 32) for number in (1, 2, 3)]
PLAN = BackupPlan(BackupTarget("/backups", "the key"), DAY_S, int(START_S * 1000), B, bytes(32))


def list_starters(runs: RunStatuses, after_s: float, online: list[NodeId] = NODES) -> list[NodeId]:
    now_s = START_S + after_s
    return [
        node
        for rank, node in enumerate(schedule.rank_nodes(PLAN, runs, NODES, now_s))
        if node in online
        and schedule.is_run_due(PLAN, runs, node, rank, [one for one in online if one != node], now_s)
    ]


def test_the_enabling_node_starts_and_then_the_node_with_the_latest_backup() -> None:
    assert list_starters({}, 0) == [B]
    runs = {B: BackupRunStatus(succeeded_s=START_S - DAY_S), C: BackupRunStatus(succeeded_s=START_S)}
    assert list_starters(runs, DAY_S - 1) == []
    assert list_starters(runs, DAY_S) == [C]


def test_a_run_that_was_due_during_sleep_is_made_up_once() -> None:
    assert list_starters({B: BackupRunStatus(succeeded_s=START_S)}, 9.5 * DAY_S, [B]) == [B]
    assert list_starters({B: BackupRunStatus(succeeded_s=START_S + 9.5 * DAY_S)}, 9.6 * DAY_S) == []


def test_another_node_takes_over_from_one_that_is_lost_even_during_its_run() -> None:
    runs = {B: BackupRunStatus(is_running=True, succeeded_s=START_S)}
    assert list_starters(runs, DAY_S + HOUR_S - 1, [A, C]) == []
    assert list_starters(runs, DAY_S + HOUR_S, [A, C]) == [A]
    assert list_starters(runs, 3 * DAY_S) == [B], "the others wait for a node that is still running"


def test_a_failed_run_is_retried_after_a_pause() -> None:
    runs = {B: BackupRunStatus(failed_s=START_S)}
    assert list_starters(runs, schedule.RETRY_S - 1) == []
    assert list_starters(runs, schedule.RETRY_S) == [B]


def test_a_time_from_a_wrong_clock_does_not_put_off_backups_or_hide_missed_ones() -> None:
    runs = {A: BackupRunStatus(succeeded_s=START_S + 400 * DAY_S, checked_s=START_S + 400 * DAY_S)}
    assert list_starters(runs, 0) == [B]
    assert schedule.count_missed_runs(PLAN, runs, START_S + DAY_S) == 2
    assert schedule.find_last_check_s(runs, START_S) == 0


def test_missed_runs_are_counted_from_the_latest_backup() -> None:
    runs = {A: BackupRunStatus(succeeded_s=START_S, failed_s=START_S + DAY_S)}
    counts = [schedule.count_missed_runs(PLAN, runs, START_S + days * DAY_S) for days in (0.9, 1.9, 2.0)]
    assert counts == [0, 1, 2]


def test_a_backup_is_overdue_when_the_next_is_due_but_not_after_a_laptops_night() -> None:
    hourly, weekly = (BackupPlan(PLAN.target, hours * 3600.0, 1, B, bytes(32)) for hours in (1, 168))
    assert schedule.find_grace_s(hourly, has_stable_node=True) == 3600
    assert schedule.find_grace_s(hourly, has_stable_node=False) == DAY_S
    assert schedule.find_grace_s(weekly, has_stable_node=True) == DAY_S


def test_a_disabled_plan_never_runs() -> None:
    disabled = replace(PLAN, interval_s=0.0)
    assert not schedule.is_run_due(disabled, {}, B, 0, [], START_S + DAY_S)
    assert schedule.count_missed_runs(disabled, {}, START_S + 9 * DAY_S) == 0


def test_a_later_success_clears_the_problem_of_another_node() -> None:
    failed = BackupRunStatus(failed_s=START_S, problem="no space")
    assert schedule.find_problem({A: failed}, START_S) == (A, failed)
    assert schedule.find_problem({A: failed, B: BackupRunStatus(succeeded_s=START_S + 1)}, START_S) is None


def test_a_plan_does_not_show_its_key() -> None:
    assert "the key" not in repr(PLAN)
