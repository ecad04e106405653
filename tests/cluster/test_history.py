"""Rollback, export and restore of volumes on real nodes, through the CLI and the dashboard.

Anna's wiki runs on `attic` or on her friends' nodes. She works on `laptop`, which contributes nothing and so
never stores the volume.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shutil
import sqlite3
import sys
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import aiohttp
import pytest
from book_club import CHROMIUM, Club
from computers import Computer, everything, sees
from patience import eventually
from playwright.async_api import async_playwright
from typer.testing import CliRunner

from colla.cli.app import program
from colla.cli.demo import wiki
from colla.client import types
from colla.model.contribution import GIVES_NOTHING

pytestmark = pytest.mark.cluster
GIVES = everything(("process",))
AXE = Path(sys.prefix) / "axe.min.js"


class Scene:
    def __init__(self, base: Path) -> None:
        self.base, self.folder = base, base / "wiki"
        self.computers = {name: Computer(base, name) for name in ("attic", "laptop")}
        self.attic, self.laptop = self.computers.values()
        self.folder.mkdir()
        shutil.copy(wiki.__file__, self.folder / "app.py")

    async def join(self, name: str, member: str, gives=GIVES) -> Computer:
        computer = self.computers.setdefault(name, Computer(self.base, name))
        invited = await self.attic.ask(
            lambda client: client.invite(types.InviteRequest(my_computer=member == "anna"))
        )
        computer.prepare(invited.ticket, gives, member)
        await computer.up()
        for one in self.computers.values():
            await eventually(lambda one=one: sees(one, len(self.computers)))
        return computer

    async def colla(self, line: str, at: str = "laptop", code: int = 0, typed: str = "") -> str:
        words = [*line.split(), "--home", str(self.computers[at].home)]
        result = await asyncio.to_thread(CliRunner().invoke, program(words[0]), words, typed)
        print(f"$ colla {line}\n{result.output}")
        assert result.exit_code == code, result.output
        return result.output

    async def deploy(self, more: str = "") -> None:
        await self.colla(f"deploy {self.folder} {more}")

    async def data(self) -> types.DataReport:
        return await self.laptop.ask(lambda client: client.data("wiki"))

    async def until(self, holds) -> types.DataReport:
        async def probe():
            return report if holds(report := await self.data()) else None

        return await eventually(probe)

    async def seated(self, count: int) -> types.DataReport:
        return await self.until(
            lambda now: sum(one.has_data and one.role == "voter" for one in now.seats) == count
        )

    async def _ask(self, method: str, name: str, text: str | None = None) -> list[str] | None:
        gateway = (await self.laptop.ask(lambda client: client.node())).gateway
        async with aiohttp.request(
            method, f"http://{gateway}/sentences", headers={"Host": f"{name}.localhost"}, data=text
        ) as answer:
            return [await answer.text()] if answer.status == 200 else None

    async def read(self, name: str = "wiki") -> list[str]:
        return (await eventually(lambda: self._ask("GET", name), f"{name} answers"))[0].split()

    async def write(self, *words: str) -> None:
        await self.read()
        for word in words:
            assert await self._ask("POST", "wiki", word)


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    made = Scene(tmp_path)
    try:
        made.attic.found("book-club", "hashing", GIVES)
        await made.attic.up()
        await made.join("laptop", "anna", GIVES_NOTHING)
        yield made
    finally:
        for computer in made.computers.values():
            computer.unplug()
            print(computer.log_tail(20))


def unpacked(archive: Path) -> tuple[list[str], dict[str, str]]:
    """Return the sentences and the secrets in an exported archive, read without colla."""
    database = archive.with_suffix(".db")
    with tarfile.open(archive) as tar:
        for name in tar.getnames():
            if name.startswith("data/wiki.db"):
                Path(f"{database}{name.removeprefix('data/wiki.db')}").write_bytes(
                    tar.extractfile(name).read()
                )
        secrets = (
            json.load(tar.extractfile("colla-secrets.json")) if "colla-secrets.json" in tar.getnames() else {}
        )
    with contextlib.closing(sqlite3.connect(database)) as opened:
        return [text for (text,) in opened.execute("SELECT text FROM sentences")], secrets


async def test_an_update_is_rolled_back_with_its_data_and_that_is_undone(scene: Scene) -> None:
    await scene.deploy("--volume /data")
    assert "never updated" in await scene.colla("rollback wiki", code=1)
    await scene.write("one")
    await scene.deploy("--env NEW=1")
    await scene.write("two", "three")
    assert "The later changes (about" in await scene.colla("rollback wiki --with-volume", code=1)
    branch = (await scene.colla("rollback wiki --with-volume --yes")).split("@")[-1].partition("`")[0]
    assert await scene.read() == ["one"]
    assert "NEW" not in await scene.colla("inspect wiki --json")
    shown = await scene.colla("volume inspect wiki") + await scene.colla("snapshot ls wiki")
    assert all(
        text in shown
        for text in (branch, "voter\tprimary", "before an update", "on one disk only", "change capture")
    )
    await scene.colla(f"snapshot restore wiki@{branch} --yes")
    await scene.colla(f"volume export wiki {scene.base}/now.tar")
    assert unpacked(scene.base / "now.tar")[0] == await scene.read() == ["one", "two", "three"]
    await scene.colla(f"snapshot rm wiki@{branch} --yes")
    await scene.until(lambda now: branch not in [one.name for one in now.branches])


async def test_a_manual_snapshot_is_restored_after_a_restart(scene: Scene) -> None:
    await scene.deploy("--volume /data")
    await scene.write("one")
    snapshot = json.loads(await scene.colla("snapshot create wiki --json"))["snapshot"]
    assert re.search(f"{snapshot}.*manual", await scene.colla("snapshot ls wiki"))
    await scene.write("two")
    before = await scene.laptop.ask(lambda client: client.service("wiki"))
    await scene.colla("restart wiki")
    after = await scene.laptop.ask(lambda client: client.service("wiki"))
    assert after.locations[0].replica != before.locations[0].replica
    assert after.specification == before.specification and await scene.read() == ["one", "two"]
    assert "never updated" in await scene.colla("rollback wiki", code=1)
    assert (await scene.colla("volume ls")).startswith("wiki\tattic\t1/1")
    await scene.colla(f"snapshot restore wiki@{snapshot} --yes")
    assert await scene.read() == ["one"]


@pytest.mark.nightly
async def test_secrets_go_with_the_data_through_tar_and_bin(scene: Scene) -> None:
    async def key(name: str = "wiki") -> str:
        return (await scene.laptop.ask(lambda client: client.secret_values(name)))["KEY"]

    tar = scene.base / "wiki.tar"
    await scene.deploy("--volume /data")
    await scene.colla("secret set wiki KEY", typed="first")
    await scene.write("one")
    await scene.colla("rm wiki --yes")
    assert "wiki" in await scene.colla("trash ls") and "wiki" not in await scene.colla("ls")
    assert "in the bin" in await scene.colla(f"deploy {scene.folder}", code=1)
    await scene.colla(f"volume export wiki {tar}")
    assert unpacked(tar) == (["one"], {"KEY": "first"})
    await scene.colla("trash restore wiki")
    assert (await scene.read(), await key()) == (["one"], "first")
    (seat,) = scene.attic.folder.glob(f"seats/{json.loads(await scene.colla('inspect wiki --json'))['id']}")
    await scene.colla("rm wiki --purge --yes")
    await eventually(lambda: not seat.exists(), "the seat is erased")

    await scene.deploy("--volume /data")
    await scene.colla("secret set wiki KEY", typed="second")
    await scene.write("other")
    undo = (await scene.colla(f"volume restore wiki --from {tar} --yes")).split("@")[-1].partition("`")[0]
    assert (await scene.read(), await key()) == (["one"], "first")
    await scene.colla(f"snapshot clone wiki@{undo}")
    assert (await scene.read("wiki-old"), await key("wiki-old"), await scene.read()) == (
        ["other"],
        "second",
        ["one"],
    )
    await scene.colla(f"snapshot restore wiki --at {undo} --yes")
    assert (await scene.read(), await key()) == (["other"], "second")


@pytest.mark.nightly
async def test_an_update_that_spoils_the_data_and_dies_is_rolled_back(scene: Scene) -> None:
    await scene.deploy("--volume /data")
    await scene.write("one")
    await scene.deploy("--env NEW=1")
    await scene.write("two")
    await scene.colla("rollback wiki")
    assert await scene.read() == ["one", "two"]
    (scene.folder / "app.py").write_text(
        "import os; open(os.environ['COLLA_DATA'] + '/wiki.db', 'w').write('spoilt' * 9999); 1 / 0"
    )
    assert "colla rollback wiki --with-volume" in await scene.colla(f"deploy {scene.folder}", code=1)
    await scene.until(lambda now: now.size_bytes > 50_000)
    await scene.colla("rollback wiki --with-volume --yes")
    assert await scene.read() == ["one", "two"]


@pytest.mark.nightly
async def test_large_data_travel_whole_and_are_in_the_history_once(scene: Scene) -> None:
    film = Random(1).randbytes(20 << 20)
    (scene.base / "film").write_bytes(film)
    with tarfile.open(scene.base / "in.tar", "w") as tar:
        tar.add(scene.base / "film", "data/film")
    await scene.deploy("--volume /data --inactive")
    await scene.colla(f"volume restore wiki --from {scene.base}/in.tar --yes")
    await scene.deploy("--env NEW=1")
    await scene.write("one")
    await scene.deploy("--env NEW=2")
    report = await scene.until(lambda now: sum(one.occasion == "update" for one in now.history) == 2)
    assert len(film) < report.history_bytes < 1.01 * len(film)
    for name, state in (("now", "wiki"), ("cut", "wiki@0s")):
        await scene.colla(f"volume export {state} {scene.base}/{name}.tar")
        with tarfile.open(scene.base / f"{name}.tar") as tar:
            assert tar.extractfile("data/film").read() == film


@pytest.mark.nightly
async def test_a_person_takes_over_and_the_history_outlives_all_seats(scene: Scene) -> None:
    await scene.join("cellar", "ben")
    shed = await scene.join("shed", "eve")
    await scene.deploy("--volume /data --consistency consistent --replicas 2 --allow node:cellar")
    await scene.write("my-diary")
    writer = (await scene.laptop.ask(lambda client: client.service("wiki"))).locations[0].node
    await scene.deploy("--env NEW=1")
    await scene.until(lambda now: now.history)
    for at in ("cellar", "shed"):
        for line in (
            f"volume export wiki {scene.base}",
            "snapshot restore wiki --at 0s --yes",
            "snapshot clone wiki",
            "snapshot create wiki",
            "snapshot rm wiki@0s --yes",
            "rollback wiki",
            "volume failover wiki --force --yes",
        ):
            await scene.colla(line, at, code=1)
    assert "nothing to take over" in await scene.colla("volume failover wiki --force", code=1)
    await scene.until(lambda now: sorted(one.role for one in now.seats) == ["voter", "voter", "witness"])
    loft = await scene.join("loft", "anna")
    await scene.colla("volume scale wiki 3")
    await scene.seated(3)
    await scene.until(lambda now: len(now.seats) == 3 and not now.trouble)
    await asyncio.gather(*(asyncio.to_thread(scene.computers[one].unplug) for one in ("attic", "cellar")))
    await scene.until(lambda now: "take-over" in now.trouble)
    said = await scene.colla("volume failover wiki --force --yes")
    assert "loft has the writes up to" in said and "attic" in said and "will be missing" in said
    assert await scene.read() == ["my-diary"]
    assert [one.lacks for one in await scene.laptop.ask(lambda client: client.what_if("loft"))] == ["data"]
    loft.unplug()
    await eventually(lambda: sees(scene.laptop, 2))
    await scene.colla(f"volume export wiki {scene.base}/last.tar --at 0s")
    assert unpacked(scene.base / "last.tar")[0] == ["my-diary"]
    service = (await shed.ask(lambda client: client.service("wiki"))).id
    name = f".services/{service}/.history/{writer[:16]}/0"
    assert "is sealed for" in await scene.colla(f"object get {name} {scene.base}/stolen", "shed", code=1)


@pytest.mark.nightly
@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
async def test_the_page_shows_the_data_goes_back_and_foretells_a_death(scene: Scene) -> None:
    await scene.join("cellar", "ben")
    await scene.join("kitchen-pi", "cleo")
    await scene.deploy("--volume /data")
    await scene.write("one")
    await scene.until(lambda now: now.history and now.history[0].occasion == "hourly")
    await scene.deploy("--env NEW=1")
    await scene.write("two")
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=CHROMIUM, args=["--no-sandbox", "--no-proxy-server", "--disable-gpu"]
        )
        tab, errors = await browser.new_page(locale="en-GB", viewport={"width": 1040, "height": 900}), []
        tab.set_default_timeout(0)
        tab.on("pageerror", lambda error: errors.append(str(error)))
        club = Club(scene.computers, tab)

        async def press(name: str, then: str, *, sure: bool = False) -> None:
            await tab.get_by_role("button", name=name).first.click()
            if sure:
                await tab.locator(".danger").click()
            await tab.get_by_text(then).first.wait_for()

        await club.visit("service/wiki", "laptop")
        await press("Go back", "It is as it was", sure=True)
        assert await scene.read() == ["one"]
        await tab.get_by_role("list", name="Put aside").wait_for()
        await tab.get_by_text("It answers, from").wait_for()
        await tab.get_by_text("has everything").nth(1).wait_for()
        await tab.screenshot(path=scene.base / "data.png", full_page=True)
        if AXE.exists():
            await tab.evaluate(AXE.read_text("utf-8") + ";0")
            assert not await tab.evaluate(
                "async () => (await axe.run({preload: false})).violations.filter(one => ['serious', 'critical'].includes(one.impact)).map(one => one.id)"
            )
        await press("Undo", "That is undone.")
        assert await scene.read() == ["one", "two"]
        await club.look("dark", 375)
        await press("Look into it", "It runs beside")
        assert await tab.evaluate("document.documentElement.scrollWidth") <= 375
        await tab.screenshot(path=scene.base / "phone.png", full_page=True)
        assert await scene.read("wiki-old") == ["one"]
        await club.look("light", 1040)
        await club.visit("service/wiki-old", "laptop")
        await press("Remove it", "There is nothing called", sure=True)

        holder = (await scene.seated(3)).holder
        await club.visit("", "laptop")
        await tab.get_by_text("Any one of these computers may go.").wait_for()
        await press(f"{holder}: What if", "Nothing that was saved is lost.")
        foretold = await tab.locator(".forecast li").inner_text()
        await tab.screenshot(path=scene.base / "home.png", full_page=True, animations="disabled")
        scene.computers[holder].unplug()
        assert await scene.read() == ["one", "two"]
        assert (await scene.until(lambda now: now.holder)).holder in foretold
        await press("Bring it back", "started wiki-old")
        await browser.close()
    assert not errors
