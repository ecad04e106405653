"""Real nodes with full or slow disks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from computers import Computer, deploy, everything, located, page, sees
from hardware import fill, own_disk, slow_disk
from patience import eventually

from colla.client import types
from colla.core.contract.bounds import Config
from colla.model.errors import CollaError

pytestmark = [pytest.mark.extended, pytest.mark.cluster]
FULL = "This computer's disk is full"


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[Computer, Computer]]:
    attic, cellar = Computer(tmp_path, "attic"), Computer(tmp_path, "cellar")
    attic.found("choir", "hashing", everything())
    yield attic, cellar
    attic.unplug()
    cellar.unplug()


@pytest.fixture
def site(tmp_path: Path) -> Path:
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "index.html").write_text("we sing")
    return tmp_path / "site"


async def begin(attic: Computer, cellar: Computer, site: Path) -> None:
    """Start both nodes, and run `web` on `attic`, the only one that has an environment."""
    await attic.up()
    await deploy(attic, site, "web", 1)
    invited = await attic.ask(lambda client: client.invite(types.InviteRequest()))
    cellar.prepare(invited.ticket, everything(()))
    await cellar.up()
    await eventually(lambda: page(cellar, "web"), "the site is served")


async def says_full(computer: Computer) -> bool:
    return any(FULL in warning for warning in (await computer.ask(lambda client: client.status())).warnings)


@pytest.mark.partition  # It needs namespaces.
async def test_a_full_disk_leaves_the_node_readable(pair: tuple[Computer, Computer], site: Path) -> None:
    attic, cellar = pair

    async def refused() -> CollaError | None:
        fill(attic)
        try:
            await attic.ask(lambda client: client.publish("songs", "la" * 500))
        except CollaError as error:
            return error
        return None

    with own_disk(attic):
        await begin(attic, cellar, site)
        await eventually(refused, "the disk takes no more")
        await deploy(cellar, site, "later", 1)
        await eventually(lambda: attic.ask(lambda client: client.service("later")), "it hears what is new")
        assert FULL in str(await refused()) and await says_full(attic)
        for computer in pair:
            await eventually(lambda one=computer: sees(one, 2), "both are here")
            await eventually(lambda one=computer: page(one, "web"), "its replica serves on")

        await attic.stop()
        ballast = fill(attic)
        await attic.up()
        await cellar.ask(lambda client: client.contribute(everything()))
        await eventually(lambda: page(attic, "later"), "started on the full disk, its gateway finds others")

        ballast.unlink()
        await eventually(lambda: attic.ask(lambda client: client.scale("web", 2)), "it writes again")
        assert not await says_full(attic)


async def test_a_slow_disk_costs_no_copy_and_holds_up_no_look_up(
    pair: tuple[Computer, Computer], site: Path
) -> None:
    attic, cellar = pair
    marks = [slow_disk(computer) for computer in pair]
    await begin(attic, cellar, site)
    for replicas, mark in enumerate(marks, 2):
        mark.touch()
        writing = asyncio.create_task(attic.ask(lambda client, count=replicas: client.scale("web", count)))
        # Keep the disk blocked for longer than the timeout for copies.
        await asyncio.wait([writing], timeout=1.5 * Config().records.copies_timeout_s)
        for computer in pair:
            await eventually(lambda one=computer: one.ask(lambda client: client.why("web")), "it is told why")
            assert list(await located(computer, "web")) == ["attic"]
        mark.unlink()
        assert (await writing).copies == 2
