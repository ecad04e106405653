"""How a node combines the masters' forecasts of what would happen if a node failed."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from colla.api.types import FailureForecastInfo
from colla.core.services.messages import FailureForecast
from colla.model.errors import CollaError
from colla.model.volume import VolumeContents, VolumePosition, VolumeReplicaStatus, VolumeStatus
from colla.node.api import services, volumes


@pytest.mark.parametrize(("share", "crowded"), [(0.5, False), (0.6, True)])
async def test_capacity_is_summed_and_silent_master_affects_only_its_service(monkeypatch, share, crowded):
    there = SimpleNamespace(id="00", name="web", locations=[SimpleNamespace(node=b"attic".hex())])
    monkeypatch.setattr(services, "list_services", AsyncMock(return_value=[there] * 3))
    said = SimpleNamespace(forecast=FailureForecast((), ((b"cellar", share),)))
    call = SimpleNamespace(
        core=SimpleNamespace(node_name=bytes.decode),
        submit=AsyncMock(side_effect=[said, said, CollaError("no_master", "Nobody.")]),
    )
    told = [
        (one.candidate_nodes, one.capacity_contended, one.blocked_by)
        for one in await services._collect_master_forecasts(call, b"attic")
    ]
    assert told == [(("cellar",), crowded, "")] * 2 + [((), False, "no_response")]


@pytest.mark.parametrize(
    ("writes", "volume_replicas", "dead", "fate"),
    [
        ("consistent", "a:voter b:voter c:voter", "a", ("bc", "", "none")),
        ("consistent", "a:voter b:voter c:witness", "a", ("b", "", "none")),
        ("consistent", "a:voter b:voter c:copy", "a", ("", "quorum", "")),
        ("consistent", "a:voter b:voter", "b", ("a", "", "none")),
        ("consistent", "b:voter a:voter", "b", ("", "quorum", "")),
        ("consistent", "a:voter b:voter away:voter", "b", ("", "quorum", "")),
        ("available", "a:voter b:copy", "a", ("b", "", "last_writes")),
        ("available", "a:voter b:former", "a", ("", "data", "")),
        ("available", "a:voter b:voter", "c", None),
    ],
)
async def test_forecast_accounts_for_volume_quorum(writes, volume_replicas, dead, fate):
    has = VolumeContents(VolumePosition(number=5))
    pairs = [volume_replica.split(":") for volume_replica in volume_replicas.split()]
    told = tuple(VolumeReplicaStatus(node, role, None if node == "away" else has) for node, role in pairs)
    ask = AsyncMock(return_value=VolumeStatus(b"", writes, "a", has.position, told))
    call = SimpleNamespace(core=SimpleNamespace(node_name=str, display_name=str), submit=ask)
    said = FailureForecastInfo("wiki", candidate_nodes=("b", "c", "d")) if dead == "a" else None
    found = await volumes.forecast_volume_failover(call, SimpleNamespace(id=b""), dead, said)
    assert (
        found and ("".join(found.remaining_nodes + found.candidate_nodes), found.blocked_by, found.data_loss)
    ) == fate
