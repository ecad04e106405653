"""The act in which clients write to a wiki while its primary is killed repeatedly, and no write may
be lost.
"""

from __future__ import annotations

import asyncio
import itertools
import shutil
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

import aiohttp

from colla.model.errors import CollaError
from demo import wiki
from demo.cluster import REPAIR_TIMEOUT_S, DemoCluster
from demo.metrics import WikiWriteStats

WIKI = "wiki"
PEOPLE = ("Ana", "Ben", "Cleo")
KILLS, VOLUME_REPLICAS = 3, 3
WRITES_BETWEEN_KILLS = 30
PAUSE_S = 0.2

T = TypeVar("T")


async def write_during_failovers(cluster: DemoCluster) -> WikiWriteStats:
    """Deploy the wiki, kill its primary `KILLS` times under writes, and count the lost acknowledged writes.

    The killed nodes stay off until the count is complete.
    """
    directory = cluster.root / "services" / WIKI
    directory.mkdir()
    shutil.copy(wiki.__file__, directory)
    await cluster.laptop.run_colla(
        "deploy", str(directory), "--command", "python3 wiki.py", "--volume", "/data"
    )
    cluster.screen.print_line(
        "Three clients write to a SQLite wiki. Join them: "
        f"http://{WIKI}.localhost:{cluster.gateway.rpartition(':')[2]}/",
        "bold cyan",
    )
    acknowledged: list[str] = []
    async with aiohttp.ClientSession(
        f"http://{cluster.gateway}", headers={"Host": f"{WIKI}.localhost"}
    ) as browser:
        writers = [asyncio.create_task(_write_forever(browser, name, acknowledged)) for name in PEOPLE]
        try:
            for _ in range(KILLS):
                await _kill_primary(cluster, browser, acknowledged)
            await _wait_for_more_writes(acknowledged)
        finally:
            for writer in writers:
                if not writer.cancel():
                    writer.result()
            await asyncio.wait(writers)
        stored = set(await _poll_until("the wiki to respond", lambda: _read_sentences(browser)))
    return WikiWriteStats(len(acknowledged), sum(sentence not in stored for sentence in acknowledged), KILLS)


async def _kill_primary(
    cluster: DemoCluster, browser: aiohttp.ClientSession, acknowledged: list[str]
) -> None:
    await _wait_for_more_writes(acknowledged)
    primary = await _poll_until(
        f"{VOLUME_REPLICAS} volume replicas of the wiki", lambda: _find_primary(cluster)
    )
    killed_s = await cluster.kill(primary)
    await _poll_until("the wiki to respond again", lambda: _read_sentences(browser))
    text = f"Killed the primary {primary}. The wiki responds again after {time.time() - killed_s:.1f} s."
    cluster.screen.print_line(text, "bold green")
    await cluster.wait_for_replicas(killed_s)


async def _write_forever(browser: aiohttp.ClientSession, name: str, acknowledged: list[str]) -> None:
    for number in itertools.count(1):
        sentence = f"This is {name}'s sentence {number}."
        async with browser.post("/", data=sentence) as response:
            if response.status == 200:
                acknowledged.append(sentence)
        await asyncio.sleep(PAUSE_S)


async def _read_sentences(browser: aiohttp.ClientSession) -> list[str]:
    async with browser.get("/sentences") as response:
        return (await response.text()).split("\n") if response.status == 200 else []


async def _find_primary(cluster: DemoCluster) -> str:
    """Return the primary's name if all voters are online and have data, and otherwise an empty string."""
    async with cluster.laptop.open_client() as client:
        report = await client.get_volume(WIKI)
    ready = [
        volume_replica.online and volume_replica.has_data
        for volume_replica in report.replicas
        if volume_replica.role == "voter"
    ]
    return report.primary if ready == [True] * VOLUME_REPLICAS else ""


async def _wait_for_more_writes(acknowledged: list[str]) -> None:
    target = len(acknowledged) + WRITES_BETWEEN_KILLS

    async def has_enough() -> bool:
        return len(acknowledged) >= target

    await _poll_until("more acknowledged writes", has_enough)


async def _poll_until(description: str, probe: Callable[[], Awaitable[T]]) -> T:
    deadline = time.monotonic() + REPAIR_TIMEOUT_S
    while not (found := await probe()):
        if time.monotonic() > deadline:
            raise CollaError(
                "timeout", f"Timed out after {REPAIR_TIMEOUT_S:.0f} s waiting for {description}."
            )
        await asyncio.sleep(PAUSE_S)
    return found
