"""Selecting a snapshot by name or by time."""

from __future__ import annotations

from datetime import datetime

import pytest

from colla.api.volumes import SnapshotInfo, VolumeStatusResponse
from colla.cli.snapshots import parse_time, resolve_state
from colla.model.errors import CollaError


def at(text: str) -> float:
    return datetime.fromisoformat(f"2027-02-{text}").timestamp()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("14:05", "10 14:05:59"),
        ("14:06", "09 14:06:59"),
        ("9:00:00", "10 09:00:00"),
        ("yesterday", "09 23:59:59"),
        ("yesterday 00:30", "09 00:30:59"),
        ("2027-02-01 18:00", "01 18:00:59"),
        ("3h ago", "10 11:05:20"),
    ],
)
def test_a_time_means_its_most_recent_occurrence(text: str, expected: str) -> None:
    assert int(parse_time(text, at("10 14:05:20"))) == at(expected)


def test_a_time_selects_the_last_snapshot_before_it() -> None:
    snapshots = tuple(
        SnapshotInfo(f"cut-{hour}", at(f"01 {hour}:00:30"), "hourly", 1, 0, 0) for hour in (15, 14)
    )
    report = VolumeStatusResponse("wiki", "consistent", (), "", 0, 0, snapshots=snapshots)
    assert {
        resolve_state(report, time_text)[0]
        for time_text in ("2027-02-01 14:00", "2027-02-01 14:59", "cut-14")
    } == {"cut-14"}
    for wrong, why in (
        ("2027-02-01 13:59", "oldest snapshot"),
        ("14", "neither a snapshot"),
        ("25:00", "neither a snapshot"),
    ):
        with pytest.raises(CollaError, match=why):
            resolve_state(report, wrong)
