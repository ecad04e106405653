"""A Windows computer as a member of a group of Linux nodes, under Wine (decision 0084).

The tests share one computer and one group, because installing takes minutes. The last ones take it apart.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import pytest
import pytest_asyncio
import wine
from real_nodes import RealNode, make_group, sees_nodes
from waiting import eventually
from wine import WindowsNode

from colla.client.bundle import read_bundle_header
from colla.model.errors import CollaError

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(wine.UNAVAILABLE_REASON), reason=wine.UNAVAILABLE_REASON),
]


class MixedGroup(NamedTuple):
    laptop: WindowsNode
    servers: list[RealNode]
    bundle: Path
    joined: wine.WindowsResult


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def group(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[MixedGroup]:
    base = tmp_path_factory.mktemp("windows")
    bundle = await asyncio.to_thread(wine.build_windows_bundle, base / "dist")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COLLA_BUNDLE", str(bundle))
        servers = await make_group(base, "hashing", 2, ("static", "process"))
        try:
            async with wine.windows_computer(base) as laptop:
                joined = await laptop.join(servers[0], "--contribute", "all", "--label", "os=windows")
                await eventually(lambda: sees_nodes(laptop, 3), "the laptop sees all")
                yield MixedGroup(laptop, servers, bundle, joined)
        finally:
            for server in servers:
                server.cut_power()


async def test_invite_installs_colla_and_joins(group: MixedGroup) -> None:
    laptop, version = group.laptop, read_bundle_header(group.bundle).version
    assert "The node laptop is running in the group circle (member: zoe)." in group.joined.stdout
    assert "3 of 3 nodes online" in (await laptop.colla("status")).stdout
    assert json.loads((await laptop.colla("version", "--json")).stdout)["nodes"] == {"circle": version}
    # The copy with which this computer invites others has no join token, and the invite is not passed on.
    assert (laptop.programs / version / "bundle.exe").read_bytes() == group.bundle.read_bytes()
    with pytest.raises(CollaError, match="invite file"):
        read_bundle_header(laptop.invite_file)
    assert "UPnP" not in laptop.log_tail(1000)
