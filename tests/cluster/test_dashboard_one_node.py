"""The dashboard's actions that need containers, an S3 server or a network of their own, in Chromium.

Each test has a node of its own, checks the effect through the API or the service, and runs axe-core.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import oci
import pytest
from container_cluster import private_lan
from dashboard_browser import needs_browser, open_browser
from dashboard_group import GUESTBOOK, DashboardGroup, deploy_guestbook, publish_guestbook, sign_guestbook
from msgspec.structs import replace
from namespaces import INTERNET
from real_nodes import RealNode, everything, fetch_front_page, get_replica_locations
from registry import registry
from s3_server import CREDENTIALS, serve_s3
from waiting import eventually

from colla.api import types
from colla.client.client import Client
from colla.client.jobs import list_jobs
from colla.client.variables import fetch_variables
from colla.core.members.join_tokens import decode_join_token, encode_join_token
from colla.model.contribution import NO_CONTRIBUTION
from colla.model.service import VolumeSpec

pytestmark = [pytest.mark.cluster, pytest.mark.nightly, needs_browser]
CADDY = Path(sys.prefix) / "caddy" / "bin" / "caddy"
PUBLIC_ADDRESS = f"{INTERNET}.1"
SHOP = """
services:
  web:
    image: busybox
    command: httpd -f -p 8080 -h /www
    ports: ["8080:8080"]
    environment: {ROLE: web, DATABASE: "shop:${SERVICE_PASSWORD_DB}@db"}
    stop_grace_period: 1s
  mailer:
    image: busybox
    command: sleep 3600
    environment: {ROLE: mailer}
    stop_grace_period: 1s
"""


@asynccontextmanager
async def one_node(base: Path, environment: str) -> AsyncIterator[DashboardGroup]:
    """Start a browser and the node `attic`, which runs one environment and allows terminals."""
    attic = RealNode(base, "attic", ("env", f"XDG_DATA_HOME={base}"))
    attic.create_group("club", "hashing", replace(everything((environment,)), exec=True))
    try:
        await attic.up()
        async with open_browser() as browser:
            try:
                yield DashboardGroup({"attic": attic}, browser.tab)
            except BaseException:
                print(await browser.tab.locator("body").inner_text(), attic.log_tail(), sep="\n")
                raise
    finally:
        attic.cut_power()


@pytest.fixture
def podman(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give Podman private storage and the test registry."""
    if problem := oci.problem():
        pytest.skip(problem)
    with registry(tmp_path) as settings:
        for name, value in (settings | oci.podman_settings(tmp_path / "podman")).items():
            monkeypatch.setenv(name, value)
        yield
    subprocess.run(["podman", "rm", "--all", "--force", "--time", "0"], check=True, capture_output=True)


@pytest.fixture
def public_address(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Move the test into a network namespace that has `PUBLIC_ADDRESS`, so that no real port is opened."""
    if not CADDY.exists() or os.geteuid() != 0:
        pytest.skip("needs root and Caddy")
    monkeypatch.setenv("PATH", f"{CADDY.parent}:{os.environ['PATH']}")
    with private_lan():
        steps = f"address add {PUBLIC_ADDRESS}/24 dev home0\nroute add default via {INTERNET}.254"
        subprocess.run(["ip", "-batch", "-"], input=steps, text=True, check=True)
        yield


async def deploy_shop(attic: RealNode, directory: Path) -> None:
    oci.write_directory(directory, {"compose.yaml": SHOP.encode()})
    deploying = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "colla", "deploy", directory, "--replicas", "1"),
        env=os.environ | {"COLLA_HOME": str(attic.home)},
        stdin=subprocess.DEVNULL,
    )
    assert await deploying.wait() == 0


@pytest.mark.usefixtures("podman")
async def test_variables_terminals_and_jobs_reach_the_chosen_container(tmp_path: Path) -> None:
    async with one_node(tmp_path, "container") as club:
        tab, attic, menu = club.tab, club.nodes["attic"], club.tab.get_by_label("Container", exact=True)
        await deploy_shop(attic, tmp_path / "shop")
        before = await get_replica_locations(attic, "shop")
        await club.visit("service/shop/variables")
        await club.fill({"Variable name": "QUEUE", "Value": "letters"})
        await menu.select_option("mailer")
        await club.button("Set variable").click()
        await club.button("Edit QUEUE").click()
        assert await menu.input_value() == "mailer"
        # A pod's value is stored as a secret, whose placeholder must not be offered as the value.
        assert await tab.get_by_label("Value", exact=True).input_value() == ""
        await club.wait_for_text("Stored as the secret ENV_SET_QUEUE")
        await club.button("Edit DATABASE").click()
        assert await tab.get_by_label("Value", exact=True).input_value() == ""
        await club.button("Edit ROLE").last.click()
        assert await tab.get_by_label("Value", exact=True).input_value() == "web"
        variables = await attic.ask(lambda client: fetch_variables(client, "shop"))
        assert [one.container for one in variables if one.name == "QUEUE"] == ["mailer"]
        await club.check_accessibility("container-variables")

        async def has_restarted() -> bool:
            now = (await attic.ask(lambda client: client.get_service("shop"))).locations
            return bool(now) and before["attic"] not in [one.replica for one in now]

        await eventually(has_restarted, "the new variable is in effect")
        await club.visit("service/shop/terminal")
        await menu.wait_for()
        await club.check_accessibility("container-terminal")
        for container, expected in (("mailer", "<mailer/letters>"), ("", "<web/>")):
            await menu.select_option(container)
            await club.button("Open terminal").click()
            await club.wait_for_text("Connected to attic.")
            await tab.keyboard.type('echo "<$ROLE/$QUEUE>"\n')
            await tab.frame_locator("iframe").locator(".xterm-rows").get_by_text(expected).wait_for()
            await club.button("Close terminal").click()

        await club.visit("service/shop/jobs")
        for name, container, outcome in (("there", "mailer", "Succeeded"), ("main", "", "Failed")):
            await club.fill({"Name": name, "Schedule": "0 7 1 1 *", "Command": "sh -c '[ $ROLE = mailer ]'"})
            await menu.select_option(container)
            await club.button("Add job").click()
            await club.button(f"Run now: {name}").click()
            await club.wait_for_text(outcome)
        jobs = (await attic.ask(lambda client: list_jobs(client, "shop"))).jobs
        assert {one.name: (one.job.container, one.runs[0].exit_code) for one in jobs} == {
            "there": ("mailer", 0),
            "main": ("", 1),
        }
        await club.check_accessibility("container-jobs")


async def test_a_missing_secret_is_set_and_the_service_starts(tmp_path: Path) -> None:
    async with one_node(tmp_path, "process") as club:
        attic = club.nodes["attic"]
        await publish_guestbook(attic, tmp_path / "first", "first", GUESTBOOK, secrets=("API_TOKEN",))
        await club.visit(f"service/{GUESTBOOK}/variables")
        await club.wait_for_text("Required, but not set")
        await club.check_accessibility("missing-secret")
        await club.button("Set API_TOKEN").click()
        await club.tab.keyboard.type("sesame\n")
        await club.button("Replace API_TOKEN").wait_for()
        assert await attic.ask(lambda client: client.get_secret_values(GUESTBOOK)) == {"API_TOKEN": "sesame"}
        page = await eventually(lambda: fetch_front_page(attic, GUESTBOOK), "the service has started")
        assert '"API_TOKEN": "sesame"' in page


@pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed")
async def test_a_volume_is_backed_up_to_s3(tmp_path: Path) -> None:
    key_id, secret = CREDENTIALS.values()
    with serve_s3(tmp_path / "s3") as port:
        async with one_node(tmp_path, "process") as club:
            tab, attic, address = club.tab, club.nodes["attic"], f"s3:http://127.0.0.1:{port}/club/diary"
            await deploy_guestbook(club, tmp_path / "first", "first", volume=VolumeSpec(replicas=1))
            await sign_guestbook(club, "Monday")
            await club.visit(f"service/{GUESTBOOK}/backups")
            await club.fill({"Repository": address, "Access key ID": key_id, "Secret access key": secret})
            await club.check_accessibility("s3-backups")
            await club.button("Turn on backups").click()
            recovery_key = await tab.locator(".copyable code").inner_text()
            await club.button("I have saved it").click()
            await club.button("Restore").first.wait_for()
            query = types.BackupListRequest(
                GUESTBOOK, types.BackupRepository(address, recovery_key, credentials=CREDENTIALS)
            )
            assert len(await attic.ask(lambda client: client.list_backups(query))) == 1
            assert (tmp_path / "s3" / "club" / "diary" / "config").exists()

            # The credentials are never shown again, so empty fields must keep them.
            await club.visit(f"service/{GUESTBOOK}/backups")
            await tab.get_by_text("Change the schedule").click()
            assert await tab.get_by_label("Secret access key").input_value() == ""
            await tab.get_by_label("How often").select_option(label="Every hour")
            await club.button("Save schedule").click()
            await tab.locator("dd", has_text="Every hour").wait_for()
            assert (await attic.ask(Client.list_backup_schedules))[0].interval_s == 3600
            await tab.locator("dd", has_text="Running on").wait_for(state="detached")
            await club.button("Back up now").click()
            await club.wait_for_text("Backed up ")
            assert len(await attic.ask(lambda client: client.list_backups(query))) == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
async def test_an_unreachable_node_stores_a_plain_file_and_connects_back(tmp_path: Path) -> None:
    with private_lan():
        async with one_node(tmp_path, "static") as club:
            tab, flyer = club.tab, {"name": "flyer.txt", "mimeType": "text/plain", "buffer": b"Come along"}
            await club.visit("files")
            await tab.get_by_label("File", exact=True).set_input_files(flyer)
            await tab.get_by_label("Encrypt it").uncheck()
            await club.button("Upload").click()
            await club.wait_for_text("flyer.txt is stored on")
            (stored,) = await club.nodes["attic"].ask(Client.list_objects)
            assert (stored.name, stored.encrypted) == ("flyer.txt", False)

            await club.visit("members")
            await tab.get_by_label("A guest").check()
            await club.button("Create invite").click()
            await club.button("Enter a connect-back code").click()
            assert await tab.evaluate("document.activeElement.name") == "code"
            await club.check_accessibility("unreachable-invite")

            # The invitee gets an address at which nothing listens, so only the inviter can connect.
            command = await tab.locator(".credential code").inner_text()
            token = decode_join_token(command.split()[1])
            contacts = tuple(replace(one, addresses=("192.168.77.2:9",)) for one in token.contacts)
            shed = RealNode(tmp_path, "shed")
            shed.prepare_to_join(encode_join_token(replace(token, contacts=contacts)), NO_CONTRIBUTION)

            async def find_code() -> types.ConnectBackInfo | None:
                return (await shed.ask(Client.get_node)).connect_back

            shed.start()
            try:
                await club.fill({"Code from the invited node": (await eventually(find_code)).code})
                await club.button("Connect").click()
                await club.wait_for_text("shed has joined.")
            finally:
                shed.cut_power()
            members = await club.nodes["attic"].ask(Client.list_members)
            assert {one.name: one.role for one in members} == {"anna": "administrator", "ben": "guest"}


async def is_open(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection(PUBLIC_ADDRESS, port)
    except ConnectionRefusedError:
        return False
    writer.close()
    return True


@pytest.mark.usefixtures("public_address")
async def test_the_checks_of_a_domain_have_buttons_that_open_its_ports(tmp_path: Path) -> None:
    async with one_node(tmp_path, "process") as club:
        attic = club.nodes["attic"]
        await deploy_guestbook(club, tmp_path / "first", "first", raw_tcp=True, public=True)
        domain = types.DomainAddRequest("club.example", ("attic",), dns="zone")
        await attic.ask(lambda client: client.add_domain(domain))
        published = types.PortPublishRequest("2222", GUESTBOOK)
        await attic.ask(lambda client: client.publish_port(domain.name, published))
        await club.visit("settings/domains")
        await club.confirm("Allow HTTPS")
        await club.wait_for_text(PUBLIC_ADDRESS)
        assert await is_open(443)

        await club.button("Run checks").click()
        await club.button("Allow public ports").wait_for()
        await club.check_accessibility("domain-consents")
        for label, port in (("Allow public ports", 2222), ("Be a name server", 53)):
            assert await club.button(label).count() == 1 and not await is_open(port), label
            await club.confirm(label)
            await eventually(lambda port=port: is_open(port), f"port {port} is open")
        contribution = (await attic.ask(Client.get_node)).contribution
        assert (contribution.https, contribution.public_ports, contribution.name_server) == (True,) * 3
        async with aiohttp.request("GET", f"http://{PUBLIC_ADDRESS}:2222/") as response:
            assert '"edition": "first"' in await response.text()
