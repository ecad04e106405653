"""Runs the saved scenario files with both election methods, checking safety and eventual consistency."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from sim.scenario import load_scenario, run_scenario

FILES = sorted((Path(__file__).parent / "files").glob("*.toml"))
SEEDS = {
    "admitting-node-clock-ahead": 9792,
    "orders-for-removed-service": 7021,
    "responses-delayed-by-slow-disk": 8554,
    "removal-not-persisted": 18634,
    "admitted-by-removed-node": 25092,
    "offer-accepted-before-ballot-is-durable": 38188,
    "announcement-number-reused-after-disk-loss": 35917,
    "surplus-replica-on-the-only-hub": 388,
}
"""The seeds that exposed the original bugs, for scenarios that depend on randomness."""


@pytest.mark.parametrize(
    ("file", "seed"), [pytest.param(file, SEEDS.get(file.stem, 1), id=file.stem) for file in FILES]
)
def test_scenario_file_passes(file, seed, election):
    scenario = msgspec.structs.replace(load_scenario(file), election=election)
    outcome = run_scenario(
        scenario, seed, f"python -m lab run {file} --seed {seed} --election {election.value}"
    )
    assert not outcome.failed, outcome.report
    assert sum(outcome.actions.values()) >= len(scenario.actions) / 2, "most acts must find something to do"
