"""The workload API paginates a service's own object names, and its socket works in deep directories."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import pytest

from colla.model.ids import ReplicaId, ServiceId
from colla.node import workload_api
from colla.node.workload_api import WorkloadApiServer, build_workload_access

OWN, OTHER = ServiceId(b"\1" * 16), ServiceId(b"\2" * 16)


def make_api(core: Any = None, replicas: Any = None) -> WorkloadApiServer:
    unused: Any = SimpleNamespace(submit=None, has_hosted_replica=lambda service: False)
    return WorkloadApiServer(lambda: core, replicas, unused, unused, unused, unused, unused)


class FakeNames:
    """Fake object names in sorted order. `c.txt` was removed but still has a conflicting version."""

    def entries(self, prefix: str) -> Any:
        for service in (OWN, OTHER):
            for name in ("a.txt", "b/c.txt", "b/d.txt", "c.txt", "e.txt"):
                path = f".services/{service.hex()}/{name}"
                named = SimpleNamespace(object=b"\3" * 32, size_bytes=1) if name != "c.txt" else None
                if path.startswith(prefix):
                    yield SimpleNamespace(path=path, current=SimpleNamespace(binding=named, written_s=1.0))


@pytest.mark.parametrize("page", [1, 2, 3, 4, 100])
async def test_pagination_lists_every_name_once(page: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workload_api, "KEYS_PER_PAGE_MAX", page)
    api = make_api(core=SimpleNamespace(names=FakeNames()))
    found: list[str] = []
    pages = 0
    more = True
    while more:
        request = SimpleNamespace(query={"start_after": found[-1]} if found else {})
        answer = await api._group_names(cast(Any, request), ReplicaId(b"\4" * 16), OWN)
        told = json.loads(cast(bytes, answer.body))
        found += [one["key"] for one in told["keys"]]
        more, pages = told.get("more", False), pages + 1
    assert found == ["a.txt", "b/c.txt", "b/d.txt", "e.txt"]
    assert pages == -(-len(found) // page)


@pytest.mark.parametrize("deep", [False, True])
async def test_socket_opens_in_deep_directory(deep: bool, tmp_path: Path) -> None:
    """A socket path is limited to about 100 bytes, but a data directory's path may be longer."""
    directory = tmp_path / "/".join(["a-rather-long-name"] * 8) if deep else tmp_path
    directory.mkdir(parents=True, exist_ok=True)
    api = make_api(replicas=SimpleNamespace(directory=directory, find_by_token=lambda token: None))
    socket = build_workload_access(directory).socket
    await api.open()
    try:
        connector = aiohttp.UnixConnector(socket)
        async with (
            aiohttp.ClientSession(connector=connector) as session,
            session.get("http://group/v1") as told,
        ):
            assert told.status in (403, 404)
    finally:
        await api.close()
        if deep:
            shutil.rmtree(Path(socket).parent)
