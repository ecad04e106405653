"""The starter apps install from PyPI into a group with default settings, and a member uses each of them."""

from __future__ import annotations

import asyncio
import io
import os
import pty
import shutil
import subprocess
import sys
import wave
from collections.abc import Iterator
from typing import Any

import aiohttp
import pytest
from dashboard_browser import DashboardBrowser, needs_browser, open_browser
from real_nodes import NODE_MARKER_ENV, RealNode
from waiting import eventually

from colla.project.starter_apps import read_recipes

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(shutil.which("bwrap") is None, reason="bubblewrap is not installed"),
    needs_browser,
]

EVENT = (
    "BEGIN:VCALENDAR\r\nVERSION:2.0\r\nPRODID:-//test//EN\r\nBEGIN:VEVENT\r\nUID:picnic\r\n"
    "DTSTAMP:20300101T000000Z\r\nDTSTART:20300602T120000Z\r\nSUMMARY:Picnic\r\nEND:VEVENT\r\nEND:VCALENDAR\r\n"
)
ANONYMOUS_REQUEST = """
import http.client, sys
for port in {int(line.split()[1][-4:], 16) for line in open("/proc/net/tcp") if " 0A " in line}:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request("GET", sys.argv[1], headers={"Authorization": "Basic Z3JvdXA6eA=="})
        print(connection.getresponse().status)
    except (OSError, http.client.HTTPException):
        print('not-http')
"""
"""Sends a request that names no user to each port in the sandbox, as another service's request arrives."""


async def colla(
    node: RealNode, *words: str, program: tuple[str, ...] = ("-m", "colla"), code: int = 0
) -> str:
    """Run a command on a terminal, press Enter at every prompt, and return its output."""
    keys, terminal = pty.openpty()
    with os.fdopen(keys, "wb", 0) as typing, os.fdopen(terminal) as stdin:
        typing.write(b"\n" * 4)
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, *program, *words],
            stdin=stdin,
            env=os.environ | {NODE_MARKER_ENV: str(node.home), "COLLA_HOME": str(node.home)},
            capture_output=True,
            text=True,
        )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def attic(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealNode]:
    node = RealNode(tmp_path_factory.mktemp("apps"), "attic")
    node.directory = node.home / "club"
    try:
        asyncio.run(
            colla(node, "group", "create", "club", "--member", "anna", "--no-lan", "--gateway-port", "0")
        )
        yield node
    finally:
        node.cut_power()


async def send(node: RealNode, app: str, method: str, path: str, **more: Any) -> tuple[int, bytes]:
    """Send a request to an app through the node's gateway, and return the status and the body."""
    gateway = (await node.ask(lambda client: client.get_node())).gateway
    headers = {"Host": f"{app}.localhost"} | more.pop("headers", {})
    async with (
        aiohttp.ClientSession() as session,
        session.request(method, f"http://{gateway}{path}", headers=headers, **more) as response,
    ):
        return response.status, await response.read()


async def open_app(browser: DashboardBrowser, node: RealNode, app: str) -> None:
    await browser.tab.goto((await node.ask(lambda client: client.get_service(app))).url)


def make_song() -> bytes:
    song = io.BytesIO()
    with wave.open(song, "wb") as writer:
        writer.setparams((1, 1, 8000, 0, "NONE", ""))
        writer.writeframes(bytes(range(0, 250, 10)) * 320 * 60)
    return song.getvalue()


async def use_wiki(browser: DashboardBrowser, attic: RealNode) -> None:
    """Install the wiki with three clicks from the dashboard's home page, and edit its first page."""
    tab = browser.tab
    await browser.open(attic)
    await tab.get_by_role("link", name="Add an app").first.click()
    await tab.locator(".app-catalog .app-icon img").nth(3).wait_for()
    await browser.check_accessibility("app-catalog")
    await tab.get_by_role("link", name="A Markdown wiki").click()
    await browser.button("Install").wait_for()
    await browser.check_accessibility("starter-app")
    await browser.button("Install").click()
    link = tab.get_by_role("link", name="Open")
    await link.or_(tab.get_by_role("alert")).wait_for(timeout=0)
    assert await tab.get_by_role("alert").all_inner_texts() == []

    await tab.get_by_role("link", name="Home").click()
    await tab.locator(".app.running img").wait_for()
    await browser.check_accessibility("home")
    await tab.goto(await tab.get_by_role("link", name="Open wiki").get_attribute("href"))
    await tab.get_by_role("link", name="Edit").first.click()
    # The editor's script moves the text area, which would lose the focus while it is being filled.
    await tab.locator(".markItUpContainer").wait_for()
    await tab.locator("textarea[name=content]").fill("The picnic is on **Sunday**.")
    await tab.get_by_role("button", name="Save changes").first.click()
    await tab.locator("strong", has_text="Sunday").wait_for()
    await tab.get_by_role("link", name="Changes").last.click()
    await browser.wait_for_text("by anna")


async def use_calendar(browser: DashboardBrowser, attic: RealNode) -> None:
    assert "CalDAV account" in await colla(attic, "app", "install", "calendar")
    await open_app(browser, attic, "calendar")
    await browser.wait_for_text("Group calendar")
    kind = {"Content-Type": "text/calendar"}
    assert (await send(attic, "calendar", "PUT", "/group/calendar/picnic.ics", data=EVENT, headers=kind))[
        0
    ] == 201


async def use_files(browser: DashboardBrowser, attic: RealNode) -> None:
    await colla(attic, "app", "install", "files")
    for text in (b"draft", b"<script>document.title = 'ran'</script>"):
        assert (await send(attic, "files", "PUT", "/page.html", data=text))[0] in (201, 204)
    assert b"page.html" in (await send(attic, "files", "PROPFIND", "/", headers={"Depth": "1"}))[1]
    await open_app(browser, attic, "files")
    upload = {"name": "minutes.txt", "mimeType": "text/plain", "buffer": b"We agreed."}
    await browser.tab.locator("#op_up2k input[type=file]:not([webkitdirectory])").last.set_input_files(upload)
    await browser.tab.locator("#modal-ok").click()

    async def is_uploaded() -> bool:
        return await send(attic, "files", "GET", "/minutes.txt") == (200, b"We agreed.")

    await eventually(is_uploaded, "the browser's upload has arrived")
    await browser.tab.goto(browser.tab.url.partition("#")[0] + "page.html")
    assert "<script>" in await browser.tab.inner_text("body") and await browser.tab.title() != "ran"


async def use_media(browser: DashboardBrowser, attic: RealNode) -> None:
    await colla(attic, "app", "install", "media")
    song = make_song()
    assert (await send(attic, "media", "PUT", "/song.wav", data=song))[0] == 201
    part = await send(attic, "media", "GET", "/song.wav", headers={"Range": "bytes=1000-1999"})
    assert part == (206, song[1000:2000])
    await open_app(browser, attic, "media")
    await browser.tab.locator("#ggrid a", has_text="song.wav").click()
    await eventually(lambda: browser.tab.evaluate("mp.au?.currentTime > 0"), "the browser plays the song")


USES = {
    "calendar": (use_calendar, "/group/calendar/picnic.ics", b"SUMMARY:Picnic"),
    "files": (use_files, "/minutes.txt", b"We agreed."),
    "media": (use_media, "/song.wav", b"WAVE"),
    "wiki": (use_wiki, "/", b"Sunday"),
}
"""For each app: how it is installed and used, and a path at which that leaves some content."""


@pytest.mark.parametrize("app", read_recipes())
async def test_a_starter_app_works_keeps_its_data_and_refuses_strangers(attic: RealNode, app: str) -> None:
    use, path, content = USES[app]
    async with open_browser() as browser:
        await use(browser, attic)
    assert (await attic.ask(lambda client: client.get_service(app))).specification.environment == "process"

    await colla(attic, "restart", app)
    status, body = await send(attic, app, "GET", path)
    assert status == 200 and content in body, "the data outlives the replica"
    statuses = (await colla(attic, "exec", app, "--", "python3", "-c", ANONYMOUS_REQUEST, path)).split()
    assert {"401", "403"} & {*statuses} and "200" not in statuses, "a request without a user is refused"
    await colla(attic, "rm", app, "--purge", "--yes")
