"""A family in one home follows its warnings until none is left, and its laptops bring none back."""

import asyncio
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from support.cluster.real_nodes import RealNode, everything, sees_nodes
from support.dashboard.dashboard_browser import needs_browser, open_dashboard
from support.sandboxes import needs_bubblewrap
from support.waiting import eventually

from colla.api.invites import InviteRequest
from colla.client.client import Client
from colla.core.contract.config import VolumeConfig
from demo import wiki

AT_HOME = replace(everything(("process",)), labels=(("site", "home"),))
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.skipif(not shutil.which("restic"), reason="restic is not installed"),
    needs_bubblewrap,
]


@pytest.fixture
async def family(tmp_path: Path) -> AsyncIterator[list[RealNode]]:
    """Anna's desktop, her laptop and Ben's laptop."""
    desk, *laptops = nodes = [RealNode(tmp_path, name) for name in ("desk", "sofa", "bag")]
    try:
        desk.home_in_environment = True
        desk.create_group("family", "hashing", AT_HOME, "anna")
        await desk.up()
        for laptop, member in zip(laptops, ("anna", "ben"), strict=True):
            async with desk.client() as client:
                invite = await client.create_invite(InviteRequest(own_node=member == "anna"))
            laptop.prepare_to_join(invite.join_token, replace(AT_HOME, usually_on=False), member)
            await laptop.up()
        await eventually(lambda: sees_nodes(desk, 3))
        yield nodes
    finally:
        for node in nodes:
            print(node.log_tail(10))
            node.cut_power()


async def deploy_notes(node: RealNode, directory: Path) -> None:
    await asyncio.to_thread(directory.mkdir)
    shutil.copy(wiki.__file__, directory / "app.py")
    await node.run_colla("deploy", directory, "--volume", "/data")


async def follow(node: RealNode, start: str, shown_by: str = "status", **placeholders: object) -> None:
    """Run the suggested command that begins with `start`."""
    command = re.findall(f"`colla ({start}[^`]*)`", (await node.run_colla(shown_by)).text)[0]
    await node.run_colla(*(placeholders.get(word, word) for word in command.split()))


async def wait_for_warnings(node: RealNode, *codes: str) -> None:
    async def probe() -> bool:
        health = await node.ask(Client.get_health)
        found = sorted(cause.code for cause in health.causes if cause.status in ("warning", "problem"))
        print(node.name, found)
        return found == sorted(codes) and all(service.state.is_serving for service in health.services)

    await eventually(probe, f"the warnings of {node.name} are {codes}")


async def wait_for_backups(node: RealNode, **expected: bool) -> None:
    """Wait until exactly these services have a schedule. Each value says whether it has a backup too."""

    async def probe() -> bool:
        schedules = await node.ask(Client.list_backup_schedules)
        return {found.service: found.last_verified_s > 0 for found in schedules} == expected

    await eventually(probe, f"the backups are {expected}")


async def test_the_status_stays_quiet_while_laptops_sleep(family: list[RealNode], tmp_path: Path) -> None:
    desk, sofa, bag = family
    await deploy_notes(desk, tmp_path / "notes")
    await follow(desk, "dismiss new-node")
    await follow(desk, "backup enable --all --to member:ben")
    await follow(desk, "group recovery export", FILE=tmp_path / "family.recovery")
    await follow(desk, "dismiss nearby-backup")
    await wait_for_backups(desk, notes=True)
    for node in family:
        await wait_for_warnings(node)

    bag.cut_power()
    await deploy_notes(desk, tmp_path / "later")
    await wait_for_backups(desk, notes=True, later=False)
    await wait_for_warnings(desk)
    sofa.cut_power()
    await eventually(lambda: sees_nodes(desk, 1))
    # A desktop that goes off together with a laptop must assume that the laptop has run the apps since.
    await asyncio.sleep(2 * VolumeConfig().voter_timeout_s)
    await wait_for_warnings(desk)
    await desk.stop()
    await desk.up()
    await wait_for_warnings(desk)

    await bag.up()
    await sofa.up()
    await wait_for_backups(desk, notes=True, later=True)
    for node in family:
        await wait_for_warnings(node)
    await follow(desk, "dismiss nearby-backup --undo", "dismiss")
    await wait_for_warnings(sofa, "backup_at_same_site")


async def test_backups_of_all_services_respect_single_choices(family: list[RealNode], tmp_path: Path) -> None:
    desk = family[0]

    async def change(*words: object) -> dict[str, str]:
        await desk.run_colla("backup", *words)
        schedules = await desk.ask(Client.list_backup_schedules)
        return {schedule.service: Path(schedule.repository).name for schedule in schedules}

    for name in ("a", "b", "c"):
        await deploy_notes(desk, tmp_path / name)
    await change("enable", "a", "--to", tmp_path / "own")
    assert await change("enable", "--all", "--to", tmp_path / "old") == {"a": "own", "b": "old", "c": "old"}
    await change("disable", "b")
    assert await change("enable", "--all", "--to", tmp_path / "new") == {"a": "own", "c": "new"}
    assert await change("disable", "--all") == {"a": "own"}
    assert not (await desk.ask(Client.get_default_backup_schedule)).interval_s


@needs_browser
async def test_buttons_end_the_warnings(family: list[RealNode], tmp_path: Path) -> None:
    desk, sofa, bag = family

    async def read_key() -> str:
        return (await desk.ask(lambda client: client.get_secret_values("wiki")))["SECRET_KEY"]

    await sofa.stop()
    await bag.stop()
    await desk.run_colla("app", "install", "wiki", "--yes")
    keys = [await read_key()]
    await desk.run_colla("node", "rm", sofa.name, "--yes")
    await follow(desk, "secret set wiki SECRET_KEY --generate")
    assert "Secrets of" not in (await desk.run_colla("status")).text
    keys.append(await read_key())
    await desk.run_colla("node", "rm", bag.name, "--yes")
    await desk.run_colla("group", "recovery", "export", tmp_path / "family.recovery")
    assert "--to DIRECTORY" in (await desk.run_colla("status")).text
    async with open_dashboard(desk) as browser:
        tab = browser.tab
        await browser.set_screen("light", 375)
        await browser.confirm("Make new secrets")
        await tab.get_by_role("link", name="Open backups").click()
        await browser.fill({"Repository": str(tmp_path / "disk")})
        await browser.button("Turn on backups").click()
        await browser.button("Turn off for all apps").wait_for()
        await tab.go_back()
        for text in ("only one node", "A fire or a theft"):
            warning = tab.locator(".warning", has_text=text)
            await warning.get_by_role("button", name="Dismiss").click()
            await warning.get_by_role("group").get_by_role("button", name="Dismiss").click()
            await warning.wait_for(state="detached")
        await wait_for_warnings(desk)
        await tab.get_by_text("2 accepted risks").click()
        await tab.locator("li", has_text="its backups go").get_by_role("button", name="Warn me again").click()
        await browser.wait_for_text("A fire or a theft")
    assert len({*keys, await read_key()}) == 3
