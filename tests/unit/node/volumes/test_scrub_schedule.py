"""A restart of the node does not repeat the store's scrub."""

from __future__ import annotations

import asyncio

import pytest
from volume_replicas import three_hosts
from waiting import eventually

from colla.node.volumes.replica import scrubber
from colla.node.volumes.storage.scrub_schedule import SCRUB_INTERVAL_S


async def test_scrub_keeps_its_schedule_across_restarts(tmp_path, monkeypatch) -> None:
    delays = [0.0]
    timeout = asyncio.timeout
    monkeypatch.setattr(scrubber, "VERIFY_AFTER_S", 0.0)
    async with three_hosts(tmp_path) as (host, _, _):
        await host.become_primary()
        await eventually((host.volume_replica.directory / scrubber.SCRUB_MARKER).exists)
        await host.data.close()
        monkeypatch.setattr(
            asyncio, "timeout", lambda delay_s: delays.append(delay_s or 0.0) or timeout(delay_s)
        )
        monkeypatch.setattr(
            type(host.volume_replica.scrubber), "verify", lambda *_: pytest.fail("scrubbed again")
        )
        host.start()
        await host.become_primary()
        await eventually(lambda: max(delays) > SCRUB_INTERVAL_S / 2)
