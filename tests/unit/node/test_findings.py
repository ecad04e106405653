"""The files of running replicas are verified periodically in the background."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
from hardware import flip
from patience import eventually

from colla.core.contract.effects import Notice
from colla.core.contract.events import Event, ReplicaExited
from colla.model.ids import ReplicaId, ServiceId
from colla.node import findings
from colla.node.object_store import ObjectStore
from colla.node.replicas import Known, Replicas

REPLICA = ReplicaId(b"r" * 16)


async def test_a_changed_file_ends_its_replica_and_an_added_one_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(findings, "SERVED_PAUSE_S", 0.001)
    monkeypatch.setattr(findings, "SERVED_SHARE", 1.0)
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "page").write_text("we sing")
    store = await ObjectStore.open(tmp_path / "objects", 1 << 30, print)
    told: list[Event | Notice] = []
    files = (await store.put(tmp_path / "site")).object
    served = await store.materialise(files, tmp_path / "artifacts" / "static" / files.hex())
    replicas = cast(Any, Replicas(tmp_path, store, told.append, lambda: False))
    replicas._clients["static"], replicas._endpoints[REPLICA] = AsyncMock(), None
    replicas._known[REPLICA] = Known("static", ServiceId(b"s" * 16), 1, files.hex())
    verifying = asyncio.create_task(findings.Damages(told.append).keep_verifying(replicas))
    try:
        served.chmod(0o755)
        (served / "added").touch()
        assert not await replicas.verify()
        flip(served / "page", 0)
        await eventually(lambda: len(told) == 2)
        assert isinstance(told[0], ReplicaExited) and not served.exists()
    finally:
        verifying.cancel()
        await store.close()
