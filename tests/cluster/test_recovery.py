"""Anna loses all her nodes, and recovers with one file and the dashboard: real nodes, restic and Chromium."""

import asyncio
import contextlib
import json
import os
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import msgspec
import pytest
from support.cluster.real_nodes import FAILURE, RealNode, everything, sees_nodes
from support.dashboard.dashboard_browser import DashboardBrowser, needs_browser, open_dashboard
from support.waiting import eventually

from colla.api.backups import BackupListRequest
from colla.api.invites import InviteRequest
from colla.api.members import RemovalRequest
from colla.core.members.administrators import format_file_id
from colla.node.backups.recovery import ESCROW_FILE
from demo import wiki

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    needs_browser,
    pytest.mark.skipif(not shutil.which("restic"), reason="restic is not installed"),
]

PROGRAMS = everything(("process",))
RESTORE = ("join", "--no-lan", "--gateway-port", "0", "--node-name", "laptop")


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[dict[str, RealNode]]:
    """Anna's `desk`, which has founded the group, her future `laptop`, and Ben's `attic`."""
    found = {name: RealNode(tmp_path, name) for name in ("desk", "laptop", "attic")}
    with contextlib.ExitStack() as stack:
        for node in found.values():
            node.home_in_environment = node.marks_commands = True
            stack.callback(lambda node=node: print(node.log_tail(15)))
            stack.callback(node.cut_power)
        found["desk"].create_group("club", "hashing", PROGRAMS)
        await found["desk"].up()
        yield found


async def deploy_wiki(node: RealNode, name: str, *options: str) -> None:
    (directory := node.home.parent / "program").mkdir(exist_ok=True)
    shutil.copy(wiki.__file__, directory / "app.py")
    await node.run_colla("deploy", directory, "--name", name, "--volume", "/data", *options)


async def request_rows(node: RealNode, name: str, text: str | None = None) -> list[str] | None:
    """Read the rows of a wiki, or add `text`. Return None unless it responds."""
    url = f"http://{(await node.ask(lambda client: client.get_node())).gateway}/sentences"
    headers = {"Host": f"{name}.localhost"}
    async with aiohttp.request("POST" if text else "GET", url, headers=headers, data=text) as response:
        return (await response.text()).split() if response.status == 200 else None


async def back_up(node: RealNode, name: str, address: str) -> None:
    """Enable backups, check that no key has to be kept, and wait for the first one."""
    result = await node.run_colla("backup", "enable", name, "--to", address)
    assert "Your recovery file opens the backups" in result.text and not result.stdout
    await wait_for_backup(node, name)


async def wait_for_backup(node: RealNode, name: str) -> None:
    """Wait until the schedule has made a backup of the service on this node."""

    async def is_done() -> bool:
        schedules = await node.ask(lambda client: client.list_backup_schedules())
        return any(
            (schedule.service, schedule.last_node, schedule.running_on) == (name, node.name, "")
            for schedule in schedules
        )

    await eventually(is_done, f"{node.name} has backed up {name}", limit_s=240)


async def choose_file(browser: DashboardBrowser, button: str, file: Path) -> None:
    async with browser.tab.expect_file_chooser() as chooser:
        await browser.button(button).click()
    await (await chooser.value).set_files(file)


async def save_file(browser: DashboardBrowser, button: str, file: Path, outcome: str) -> None:
    async with browser.tab.expect_download() as download:
        await browser.button(button).click()
    await (await download.value).save_as(file)
    await browser.wait_for_text("the file does not work yet")
    await browser.check_accessibility(f"recovery-{file.stem}")
    await choose_file(browser, "Choose the saved file", file)
    await browser.wait_for_text(outcome)


async def opens_with_restic(file: Path, repository: Path | str) -> bool:
    """Return whether plain restic opens the repository with the password in the recovery file."""
    password = json.loads(await asyncio.to_thread(file.read_text))["backup_key"]
    process = await asyncio.create_subprocess_exec(
        *("restic", "--no-cache", "--no-lock", "-r", str(repository), "cat", "config"),
        env=os.environ | {"RESTIC_PASSWORD": password},
        stderr=asyncio.subprocess.PIPE,
    )
    errors = (await process.communicate())[1]
    if re.search(rb"Fatal: open \S+/keys/\w+: no such file", errors):
        # The node has removed a key between restic's listing and its read. That can happen once per key.
        return await opens_with_restic(file, repository)
    assert process.returncode == 0 or b"wrong password" in errors, errors
    return process.returncode == 0


async def wait_until_closed(file: Path, repository: Path | str) -> None:
    async def is_closed() -> bool:
        return not await opens_with_restic(file, repository)

    await eventually(is_closed, "the repository has lost the file's key", limit_s=240)


async def list_codes(node: RealNode) -> list[str]:
    return [finding.code for finding in (await node.ask(lambda client: client.get_status())).findings]


def destroy(node: RealNode) -> None:
    node.cut_power()
    shutil.rmtree(node.home)


@pytest.mark.parametrize("starts_empty", [False, True])
async def test_the_only_administrator_recovers_while_a_friends_node_survives(
    nodes: dict[str, RealNode], tmp_path: Path, starts_empty: bool
) -> None:
    desk, laptop, attic = nodes.values()
    old = tmp_path / "old.recovery"
    new = tmp_path / "new.recovery"
    invite = await desk.ask(lambda client: client.create_invite(InviteRequest()))
    attic.prepare_to_join(invite.join_token, PROGRAMS, "ben")
    await attic.up()
    await eventually(lambda: sees_nodes(desk, 2))
    await deploy_wiki(desk, "wiki", "--runs-on", "mine", "--env", "MODE=club")
    await desk.ask(lambda client: client.set_secrets("wiki", {"EARLY": "set-before-the-file"}))
    async with open_dashboard(desk) as browser:
        await browser.tab.get_by_role("link", name="Recovery", exact=True).click()
        await save_file(browser, "Save a recovery file", old, "The recovery file works")
    await desk.ask(lambda client: client.set_secrets("wiki", {"LATE": "set-after-the-file"}))
    await eventually(lambda: request_rows(desk, "wiki", "the-minutes"))
    await back_up(desk, "wiki", "member:ben")
    (hosted,) = await attic.ask(lambda client: client.list_hosted_repositories())
    destroy(desk)

    laptop.directory = laptop.home / "club"
    await laptop.run_colla(*RESTORE, old, "--contribute", "all", "--environments", "process")
    async with open_dashboard(laptop) as browser:
        await browser.wait_for_text("Your recovery is not finished")
        await browser.check_accessibility("recovery-home")
        await browser.tab.get_by_role("link", name="Continue the recovery").click()
        await browser.wait_for_text("can read the secrets and variables of wiki")
        await browser.wait_for_text("The backups of wiki go on from this computer")
        shown = (await laptop.run_colla("secret", "ls", "wiki", "--show")).output
        assert "set-before-the-file" in shown and "set-after-the-file" in shown
        assert "Ask the member" not in (await laptop.run_colla("status", code=None)).text
        await browser.button("Restore wiki: Is down").wait_for()
        if starts_empty:
            # She forces a failover first, and that is backed up too. Only her lost node had the program.
            await laptop.ask(lambda client: client.force_failover("wiki", "laptop"))
            await deploy_wiki(laptop, "wiki")
            await eventually(lambda: request_rows(laptop, "wiki", "an-empty-wiki"))
            await laptop.run_colla("backup", "run", "wiki")
            await browser.button("Look again").click()
            await browser.wait_for_text("From before a forced failover")
            await browser.button("Restore wiki: Still exists").wait_for()
        await browser.tab.get_by_role("button", name="Restore wiki").first.click()
        await browser.wait_for_text("This replaces the current wiki")
        assert not await browser.button("Save a new recovery file").count()
        await browser.check_accessibility("recovery-steps")
        await browser.button("Restore backup").click()
        await browser.wait_for_text("It is running. Its backups go on")
        assert await eventually(lambda: request_rows(laptop, "wiki")) == ["the-minutes"]

        await browser.button("Remove desk").click()
        await browser.tab.get_by_label("Yes. It was lost").check()
        await browser.wait_for_text("It still opens the current secrets")
        await browser.check_accessibility("recovery-removal")
        await browser.confirm_removal()
        await save_file(browser, "Save a new recovery file", new, "The recovery is finished")
        await browser.wait_for_text("Your recovery file")
        await browser.check_accessibility("recovery-finished")

    await wait_for_backup(laptop, "wiki")
    assert "set-after-the-file" in (await laptop.run_colla("secret", "ls", "wiki", "--show")).output
    assert not {"recovery_unfinished", "administrator", "backup_plan_unshared"} & set(
        await list_codes(laptop)
    )
    await wait_until_closed(old, hosted.path)
    assert await opens_with_restic(new, hosted.path)
    escrow = msgspec.msgpack.decode((laptop.directory / "backups" / ESCROW_FILE).read_bytes())
    assert list(map(format_file_id, escrow)) == [json.loads(new.read_text())["id"]]


async def test_a_member_who_was_alone_recovers_from_the_repository(
    nodes: dict[str, RealNode], tmp_path: Path
) -> None:
    desk, laptop, _ = nodes.values()
    old = tmp_path / "old.recovery"
    new = tmp_path / "new.recovery"
    disk = tmp_path / "disk"
    await desk.run_colla("group", "recovery", "export", old)
    await deploy_wiki(desk, "wiki")
    await desk.ask(lambda client: client.set_secrets("wiki", {"LATE": "set-after-the-file"}))
    await eventually(lambda: request_rows(desk, "wiki", "the-minutes"))
    await back_up(desk, "wiki", str(disk))
    destroy(desk)

    failed = await laptop.run_colla(*RESTORE, old, "--timeout", "1", code=FAILURE)
    assert "colla group create club" in failed.text
    laptop.create_group("club", "hashing", PROGRAMS)
    await laptop.up()
    async with open_dashboard(laptop) as browser:
        await browser.tab.get_by_role("link", name="Use your recovery file.").click()
        await choose_file(browser, "Use a recovery file", old)
        await browser.wait_for_text("This node knows of no backups")
        await browser.fill({"Where the backups are": str(disk)})
        await browser.button("Look there").click()
        await browser.button("Restore wiki: No longer exists").wait_for()
        await browser.check_accessibility("recovery-alone")
        # She installs the app again first, and its backup in the same repository is the newest.
        await deploy_wiki(laptop, "wiki")
        await laptop.run_colla("backup", "enable", "wiki", "--to", disk, "--yes")
        await wait_for_backup(laptop, "wiki")
        newest, lost = await laptop.ask(lambda client: client.list_backups(BackupListRequest("wiki")))
        assert newest.service_id != lost.service_id

        await browser.tab.get_by_role("link", name="Restore from a backup").click()
        await browser.button("Restore wiki: From before it was installed again").click()
        assert await browser.tab.get_by_label("Backup", exact=True).input_value() == lost.id
        await browser.check_accessibility("restore-backup")
        await laptop.run_colla("node", "contribute", "--environments", "static")
        await browser.button("Restore backup").click()
        await browser.wait_for_text("It is not running yet: ")
        await laptop.run_colla("node", "contribute", "--environments", "process")
        await browser.wait_for_text("It is running. Its backups go on")
        await browser.wait_for_text("Already restored")
        assert await eventually(lambda: request_rows(laptop, "wiki")) == ["the-minutes"]
        assert "set-after-the-file" in (await laptop.run_colla("secret", "ls", "wiki", "--show")).output

        await browser.tab.get_by_role("link", name="Recovery", exact=True).click()
        await save_file(browser, "Save a new recovery file", new, "The recovery is finished")
        await browser.wait_for_text("It still opens the backups")
        await wait_for_backup(laptop, "wiki")
        assert await opens_with_restic(new, disk)

        await browser.confirm("Revoke")
        await browser.wait_for_text("It still opens the current secrets and variables of wiki")
    await wait_until_closed(new, disk)
    assert "no_recovery_file" in await list_codes(laptop)
    assert "warning" not in (await laptop.run_colla("backup", "run", "wiki")).output


async def retire_desk(nodes: dict[str, RealNode], file: Path, disk: Path) -> str:
    """Save a file and a backup on `desk`, and replace it with `attic`. Return the ID of the file."""
    desk, _, attic = nodes.values()
    exported = await desk.run_colla("group", "recovery", "export", file, "--json")
    await deploy_wiki(desk, "wiki")
    await eventually(lambda: request_rows(desk, "wiki", "the-minutes"))
    await back_up(desk, "wiki", str(disk))
    invite = await desk.ask(lambda client: client.create_invite(InviteRequest(own_node=True)))
    attic.prepare_to_join(invite.join_token, PROGRAMS)
    await attic.up()
    await eventually(lambda: has_backup_plan(attic))
    await desk.run_colla("group", "leave", "--yes", "--force")
    await eventually(lambda: request_rows(attic, "wiki"))
    # Enabling backups updates the repository's keys at once, so a wrong removal cannot come later.
    await attic.run_colla("backup", "enable", "wiki", "--to", disk)
    assert await opens_with_restic(file, disk)
    return json.loads(exported.stdout)["id"]


async def has_backup_plan(node: RealNode) -> bool:
    schedules = await node.ask(lambda client: client.list_backup_schedules())
    return any(schedule.interval_s and schedule.repository for schedule in schedules)


@pytest.mark.parametrize("end", ["revoked", "stolen"])
async def test_the_file_of_a_retired_node_opens_later_backups_until_it_is_ended(
    nodes: dict[str, RealNode], tmp_path: Path, end: str
) -> None:
    attic = nodes["attic"]
    file = tmp_path / "old.recovery"
    later = tmp_path / "later"
    file_id = await retire_desk(nodes, file, tmp_path / "disk")
    await attic.run_colla("backup", "enable", "wiki", "--to", later)
    assert await opens_with_restic(file, later)
    if end == "revoked":
        await attic.run_colla("invite", "revoke", file_id)
    else:
        asked = await attic.run_colla("node", "rm", "desk", code=FAILURE)
        assert "The recovery file from desk can no longer add a computer" in asked.text
        await attic.run_colla("node", "rm", "desk", "--yes")
    await wait_until_closed(file, later)


async def test_the_file_of_a_retired_node_restores_a_backup_and_ends_with_the_recovery(
    nodes: dict[str, RealNode], tmp_path: Path
) -> None:
    _, laptop, attic = nodes.values()
    old = tmp_path / "old.recovery"
    new = tmp_path / "new.recovery"
    disk = tmp_path / "disk"
    file_id = await retire_desk(nodes, old, disk)
    invite = await attic.ask(lambda client: client.create_invite(InviteRequest()))
    laptop.directory = laptop.home / "club"
    options = ("--with-invite", "--contribute", "all", "--environments", "process")
    await laptop.run_colla(*RESTORE, old, *options, stdin=invite.join_token)
    await eventually(lambda: has_backup_plan(laptop))
    await laptop.run_colla("backup", "restore", "wiki", "--name", "copy")
    assert await eventually(lambda: request_rows(laptop, "copy")) == ["the-minutes"]

    async with open_dashboard(laptop) as browser:
        await browser.tab.get_by_role("link", name="Continue the recovery").click()
        await browser.wait_for_text("That revokes the file that you used")
        await browser.check_accessibility("recovery-revokes")
    asked = await laptop.run_colla("group", "recovery", "export", new, code=FAILURE)
    assert f"revokes the file {file_id}" in asked.text and not new.exists()
    await laptop.run_colla("group", "recovery", "export", new, "--yes")
    status = await laptop.ask(lambda client: client.get_recovery())
    assert status.progress is None
    assert [file.id for file in status.files] == [json.loads(new.read_text())["id"]]
    await wait_until_closed(old, disk)
    assert await opens_with_restic(new, disk)


async def test_a_file_opens_the_backups_after_the_membership_has_ended(
    nodes: dict[str, RealNode], tmp_path: Path
) -> None:
    _, laptop, attic = nodes.values()
    file = tmp_path / "old.recovery"
    disk = tmp_path / "disk"
    await retire_desk(nodes, file, disk)
    invite = await attic.ask(lambda client: client.create_invite(InviteRequest(role="administrator")))
    laptop.prepare_to_join(invite.join_token, PROGRAMS, "ben")
    await laptop.up()
    member = (await attic.ask(lambda client: client.get_node())).member_name

    async def is_announced() -> bool:
        plan = await laptop.ask(lambda client: client.plan_member_removal(member, RemovalRequest()))
        return any("still opens their backups" in finding.text for finding in plan.findings)

    await eventually(lambda: sees_nodes(laptop, 2))
    await eventually(is_announced)
    left = await attic.run_colla("group", "leave", "--yes", "--force")
    assert "Your recovery file would no longer add a computer" in left.text
    await laptop.run_colla("join", file)
    restore = ("backup", "restore", "--from", disk, "--name", "copy")
    await asyncio.to_thread(laptop.run_on_terminal, *restore, keys="y\n")
    assert await eventually(lambda: request_rows(laptop, "copy")) == ["the-minutes"]
