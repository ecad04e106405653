"""Installs an app from a catalog through the dashboard and the CLI, and from an uploaded Compose file."""

import asyncio
import base64
import json
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from playwright.async_api import async_playwright
from support.cluster.real_nodes import RealNode, everything, fetch_front_page
from support.dashboard.dashboard_group import CHROMIUM, DashboardGroup
from support.environments import oci
from support.waiting import eventually

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(
        bool(oci.problem()) or CHROMIUM is None, reason=oci.problem() or "chromium is not installed"
    ),
]
SERVE = """trap 'exit 0' TERM; echo "$SAYS" >> /www/index.html; httpd -f -p 80 -h /www & wait"""
PAD = """
services:
  pad:
    image: localhost/taken
    environment:
      - SERVICE_FQDN_PAD_80
      - 'SAYS=<a href="$SERVICE_FQDN_PAD/">${TITLE:-Pad} $SERVICE_PASSWORD_DB</a>'
    volumes: ['pads:/www']
    depends_on: [db]
  db:
    image: localhost/taken
    environment: [SERVICE_FQDN_DB_80, SAYS=db $SERVICE_PASSWORD_DB]
"""


async def run(*words: object) -> str:
    done = await asyncio.to_thread(subprocess.run, list(map(str, words)), capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture
async def club(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[DashboardGroup]:
    for name, value in oci.podman_settings(tmp_path / "podman").items():
        monkeypatch.setenv(name, value)
    await run(
        "podman",
        "load",
        "-i",
        oci.write_archive(tmp_path / "image.tar", oci.image(["sh", "-c", SERVE], port=80)),
    )
    attic = RealNode(tmp_path, "attic")
    errors = []
    attic.create_group("club", "hashing", everything(("container",)))
    try:
        await attic.up()
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(
                executable_path=CHROMIUM, args=["--no-sandbox", "--no-proxy-server", "--disable-gpu"]
            )
            tab = await browser.new_page()
            tab.set_default_timeout(0)
            tab.on("pageerror", lambda error: errors.append(error))
            yield DashboardGroup({"attic": attic}, tab)
    finally:
        attic.cut_power()
        await run("podman", "rm", "--all", "--force", "--time", "0")
    assert not errors


async def catalog(request: web.BaseRequest) -> web.Response:
    return web.json_response(
        {"pad": {"compose": base64.b64encode(PAD.encode()).decode(), "slogan": "Write together."}}
    )


async def wait_for_app_link(club: DashboardGroup) -> None:
    """Wait for the link to the app, and fail if an error appears instead."""
    await club.tab.get_by_role("link", name="Open").or_(club.tab.get_by_role("alert")).wait_for()
    assert await club.tab.get_by_role("alert").all_inner_texts() == []


async def test_catalog_apps_and_uploaded_compose_files_install(club: DashboardGroup, tmp_path: Path) -> None:
    tab = club.tab
    attic = club.nodes["attic"]

    async with RawTestServer(catalog) as server:
        await club.visit("deploy")
        await tab.get_by_text("Add another catalog").click()
        await tab.get_by_label("Catalog URL").fill(str(server.make_url("/apps.json")))
        await tab.get_by_role("button", name="Add catalog").click()
        await tab.get_by_text("Write together.").wait_for()
    await club.visit("")
    await tab.get_by_role("link", name="Add an app").first.click()
    await tab.get_by_text("Write together.").click()
    await tab.get_by_role("button", name="Install").click()
    await wait_for_app_link(club)
    password = await tab.locator("dd code").text_content()
    await tab.goto(await tab.get_by_role("link", name="Open").get_attribute("href"))
    assert await tab.inner_text("body") == f"Pad {password}"
    assert await fetch_front_page(attic, "81.pad") == f"db {password}\n"

    async def advised() -> bool:
        return "--domain" in (await attic.run_colla("why", "pad")).output

    await eventually(advised, "why proposes a domain")

    # The container `db` has written its page outside a volume.
    await attic.run_colla("app", "install", "pad", "--yes", "--env", "TITLE=Notes", "--grant", "discard")
    both = await eventually(lambda: fetch_front_page(attic, "pad"), "the new version answers")
    assert f"Pad {password}" in both and f"Notes {password}" in both, "its data and its password stayed"

    dropped = {
        "services": {"a": {"image": "localhost/taken", "mem_limit": "64m", "environment": ["SAYS=${WORD:?}"]}}
    }
    (tmp_path / "note.yaml").write_text(json.dumps(dropped))
    await club.visit("deploy")
    await tab.locator("input[multiple]").set_input_files(tmp_path / "note.yaml")
    await tab.locator("form button.primary").click()
    await tab.get_by_label("WORD").fill("tulip")
    await tab.locator("form button.primary").click()
    await wait_for_app_link(club)
    assert await fetch_front_page(attic, "note") == "tulip\n"

    dropped["services"]["a"] |= {"environment": [], "command": "sh -c 'exit 7'"}
    (tmp_path / "broken.yaml").write_text(json.dumps(dropped))
    await club.visit("deploy")
    await tab.locator("input[multiple]").set_input_files(tmp_path / "broken.yaml")
    await tab.locator("form button.primary").click()
    assert "code 7" in await tab.get_by_role("alert").inner_text()
