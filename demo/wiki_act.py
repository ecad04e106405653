"""The act in which people write into a wiki while its computers die, one after the other; then it counts."""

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
from demo.measured import Sentences
from demo.stage import REPAIR_TIMEOUT_S, Stage

WIKI = "wiki"
PEOPLE = ("Ana", "Ben", "Cleo")
DEATHS, VOLUME_REPLICAS = 3, 3
SENTENCES_BETWEEN = 30
PAUSE_S = 0.2

T = TypeVar("T")


async def write_through_deaths(stage: Stage) -> Sentences:
    """Deploy the wiki, and unplug whoever runs it, three times. The dead stay dead until all is counted."""
    directory = stage.root / "offers" / WIKI
    directory.mkdir()
    shutil.copy(wiki.__file__, directory)
    await stage.laptop.colla("deploy", str(directory), "--command", "python3 wiki.py", "--volume", "/data")
    stage.screen.line(
        f"write along at http://{WIKI}.localhost:{stage.gateway.rpartition(':')[2]}/", "bold cyan"
    )
    confirmed: list[str] = []
    async with aiohttp.ClientSession(
        f"http://{stage.gateway}", headers={"Host": f"{WIKI}.localhost"}
    ) as browser:
        people = [asyncio.create_task(_write(browser, name, confirmed)) for name in PEOPLE]
        try:
            for _ in range(DEATHS):
                await _death(stage, browser, confirmed)
            await _more(confirmed)
        finally:
            for person in people:
                if not person.cancel():
                    person.result()
            await asyncio.wait(people)
        there = set(await _until("the wiki answers", lambda: _read(browser)))
    return Sentences(len(confirmed), sum(sentence not in there for sentence in confirmed), DEATHS)


async def _death(stage: Stage, browser: aiohttp.ClientSession, confirmed: list[str]) -> None:
    await _more(confirmed)
    writer = await _until(f"{VOLUME_REPLICAS} computers keep the wiki", lambda: _writer(stage))
    blow_s = await stage.unplug(writer)
    await _until("the wiki answers again", lambda: _read(browser))
    text = f"the wiki goes on after {time.time() - blow_s:.1f} s; {len(confirmed)} sentences confirmed so far"
    stage.screen.line(text, "bold green")
    await stage.full_number(blow_s)


async def _write(browser: aiohttp.ClientSession, name: str, confirmed: list[str]) -> None:
    for number in itertools.count(1):
        sentence = f"This is {name}'s sentence {number}."
        async with browser.post("/", data=sentence) as answer:
            if answer.status == 200:
                confirmed.append(sentence)
        await asyncio.sleep(PAUSE_S)


async def _read(browser: aiohttp.ClientSession) -> list[str]:
    async with browser.get("/sentences") as answer:
        return (await answer.text()).split("\n") if answer.status == 200 else []


async def _writer(stage: Stage) -> str:
    """Who holds the pen, if all seats are on living computers."""
    async with stage.laptop.client() as client:
        report = await client.get_volume(WIKI)
    good = [
        volume_replica.online and volume_replica.has_data
        for volume_replica in report.replicas
        if volume_replica.role == "voter"
    ]
    return report.primary if good == [True] * VOLUME_REPLICAS else ""


async def _more(confirmed: list[str]) -> None:
    enough = len(confirmed) + SENTENCES_BETWEEN

    async def written() -> bool:
        return len(confirmed) >= enough

    await _until("more sentences are confirmed", written)


async def _until(what: str, probe: Callable[[], Awaitable[T]]) -> T:
    deadline = time.monotonic() + REPAIR_TIMEOUT_S
    while not (found := await probe()):
        if time.monotonic() > deadline:
            raise CollaError("timeout", f"Waited in vain until {what}.")
        await asyncio.sleep(PAUSE_S)
    return found
