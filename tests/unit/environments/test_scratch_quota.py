"""Temporary files may grow to the volume's free size, on free disk space only."""

from __future__ import annotations

from pathlib import Path

from colla.environments.shim.scratch_quota import DISK_FREE_BYTES_MIN, ScratchQuota
from colla.node.volumes.replica.budget import DISK_MARGIN_BYTES_MAX, HEADROOM_BYTES_MAX


def test_a_small_volume_leaves_the_fixed_quota(tmp_path: Path) -> None:
    quota = ScratchQuota(4, 0)
    assert quota.check(4, [tmp_path], lambda: 1) is None
    assert (quota.check(5, [tmp_path], lambda: 1), quota.bytes_max) == ("bytes", 4)


def test_a_temporary_file_may_stay_while_it_is_copied_into_the_volume(tmp_path: Path) -> None:
    quota = ScratchQuota(4, 0)
    assert quota.check(9, [tmp_path], lambda: 10) is None
    assert quota.check(9, [tmp_path], lambda: 1) is None
    assert quota.check(11, [tmp_path], lambda: 1) == "bytes"
    assert quota.check(0, [tmp_path], lambda: 1) is None
    assert quota.check(9, [tmp_path], lambda: 1) == "bytes"


def test_only_the_excess_needs_free_disk_space(tmp_path: Path) -> None:
    quota = ScratchQuota(4, 1 << 60)
    assert quota.check(4, [tmp_path], lambda: 10) is None
    assert quota.check(5, [tmp_path], lambda: 10) == "disk"


def test_a_program_ends_well_before_a_full_disk_makes_snapshots_give_way() -> None:
    assert DISK_FREE_BYTES_MIN > 2 * (DISK_MARGIN_BYTES_MAX + HEADROOM_BYTES_MAX)
