"""The warning about a volume at one site ends only when its backups leave that site, or are disabled."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from colla.model.ids import NodeId, ServiceId
from colla.node.api.backups import list_missing_backup_warnings
from colla.node.backups.schedule import BackupPlan, BackupTarget
from colla.node.backups.service import BackupService

DESK, ATTIC, CABIN, OFFLINE = (NodeId(bytes([number]) * 32) for number in range(4))
SITES = {DESK: "home", ATTIC: "home", CABIN: "lake", OFFLINE: ""}
DAY_S = 86400.0


@pytest.mark.parametrize(
    ("repository", "writer", "interval_s", "warns"),
    [
        (f"node:{ATTIC.hex()}", DESK, DAY_S, True),
        (f"node:{OFFLINE.hex()}", DESK, DAY_S, True),
        (f"node:{CABIN.hex()}", DESK, DAY_S, False),
        ("/mnt/disk", DESK, DAY_S, True),
        ("/mnt/disk", CABIN, DAY_S, False),
        ("/mnt/disk", DESK, 0.0, False),
        ("sftp:nas.local:/backups", DESK, DAY_S, True),
        ("s3:https://s3.example.org/wiki", DESK, DAY_S, False),
    ],
    ids=["same site", "unknown site", "other site", "directory", "far directory", "disabled", "LAN", "S3"],
)
async def test_a_backup_counts_only_at_another_site(
    tmp_path: Path, repository: str, writer: NodeId, interval_s: float, warns: bool
) -> None:
    service = Mock(id=ServiceId(bytes(16)), trashed_ms=0)
    core = Mock()
    core.catalog.services.return_value = [service]
    core.membership.owner_of.return_value = service.owner
    core.membership.members.return_value = []
    core.context.site_of = SITES.get
    core.context.require_member.return_value = bytes(32)
    core.names.entries.return_value = []
    backups = BackupService(tmp_path, lambda: core, *(Mock() for _ in range(7)))
    plan = BackupPlan(BackupTarget(repository, "key"), interval_s, 1, writer, bytes(32))
    await backups.store.save(service.id, plan)
    volume = Mock(replicas=[Mock(node=DESK, role="voter")])
    call = Mock(core=core, node=Mock(backups=backups), submit=AsyncMock(return_value=volume))
    warnings = await list_missing_backup_warnings(call)
    assert [warning.code for warning in warnings] == (["backup_at_same_site"] if warns else [])
