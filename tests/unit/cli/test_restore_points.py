"""Which restore point a time selects."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from colla.api.volumes import RestorePointInfo, VolumeRestoreResponse
from colla.cli.restore_points import (
    StateContents,
    choose_point,
    describe_outcome,
    find_point,
    suggest_fuller_state,
)
from colla.model.errors import CollaError

FRIENDS = RestorePointInfo(
    id="point-00000001",
    service="wiki",
    service_id="11",
    owner="anna",
    node="shed",
    reason="primary",
    at_s=200.0,
    written_at_s=100.0,
    protected_until_s=0.0,
    version=1,
    size_bytes=8,
    digest="aa",
    is_confirmed=True,
    is_own=False,
    is_local=False,
    can_restore=True,
    restores_in_place=False,
)


def test_a_time_selects_by_the_last_write_and_not_by_when_the_point_was_taken() -> None:
    emptied = replace(FRIENDS, digest="00", at_s=300.0, written_at_s=201.0)
    assert choose_point([emptied, FRIENDS], 150.0) == FRIENDS
    assert choose_point([emptied, FRIENDS], 250.0) == emptied
    assert choose_point([emptied, FRIENDS], 50.0) is None


def test_a_node_cannot_win_by_claiming_a_later_write() -> None:
    own = replace(FRIENDS, node="attic", is_own=True)
    invented = replace(FRIENDS, node="den", digest="ee", written_at_s=190.0, is_confirmed=False)
    imitated = replace(FRIENDS, node="den", written_at_s=190.0)
    assert choose_point([invented, own], 1000.0) == own
    assert choose_point([invented, imitated, FRIENDS, own], 1000.0) == own


def test_equal_data_comes_with_the_program_of_that_time() -> None:
    updated = replace(FRIENDS, at_s=300.0, version=2)
    assert choose_point([updated, FRIENDS], 199.0) == FRIENDS
    assert choose_point([updated, FRIENDS], 201.0) == updated


def test_another_service_with_the_same_name_is_not_selected_silently() -> None:
    planted = replace(FRIENDS, service_id="22", digest="ee", at_s=400.0, written_at_s=300.0)
    with pytest.raises(CollaError, match="Several services"):
        choose_point([planted, FRIENDS], 1000.0)
    assert choose_point([planted, FRIENDS], 250.0) == FRIENDS
    with pytest.raises(CollaError, match="Several services"):
        choose_point([replace(planted, is_own=True), replace(FRIENDS, is_confirmed=False)], 1000.0)


def test_a_node_cannot_win_by_copying_the_id_of_a_restore_point() -> None:
    copied = replace(FRIENDS, node="den", at_s=900.0)
    with pytest.raises(CollaError, match="den, shed"):
        find_point([copied, FRIENDS], FRIENDS.id)
    local = replace(FRIENDS, is_local=True)
    assert find_point([copied, local], FRIENDS.id) == local


def test_the_user_chooses_between_the_nodes_of_other_members() -> None:
    """Every node knows the digests of snapshots, so a forged restore point can look confirmed."""
    forged = replace(FRIENDS, id="point-eeeeeeee", node="den", at_s=900.0)
    with pytest.raises(CollaError, match="wiki@point-eeeeeeee on den, wiki@point-00000001 on shed"):
        choose_point([forged, FRIENDS], 1000.0)


def test_the_newest_full_state_on_an_own_node_is_suggested() -> None:
    states = [
        StateContents("wiki@old", 1.0, 0, 21),
        StateContents("wiki@full", 2.0, 0, 20),
        StateContents("wiki@rest", 3.0, 0, 1),
        StateContents("wiki@invented", 4.0, 0, 1000, supplier="den"),
        StateContents("wiki@later", 6.0, 0, 20),
    ]
    (warning,) = suggest_fuller_state(StateContents("wiki@empty", 5.0, 0), states)
    assert "20 keys instead of 0" in warning and "`colla restore wiki@full`" in warning
    assert suggest_fuller_state(states[0], states) == []


def test_only_the_keys_that_were_written_count_as_restored() -> None:
    outcome = VolumeRestoreResponse("wiki", "", key_count=3)
    assert "8 B of data and 3 of 20 keys" in describe_outcome(replace(FRIENDS, key_count=20), outcome)
