"""The starter apps install from PyPI into a group with default settings, and a member uses each of them."""

import asyncio
import io
import json
import os
import pty
import shutil
import subprocess
import sys
import zipfile
from collections.abc import AsyncIterator, Iterator
from datetime import date
from pathlib import Path, PurePosixPath
from typing import Any

import aiohttp
import pytest
from playwright.async_api import Page
from support.cluster.lying_node import join_as_guest
from support.cluster.real_nodes import NODE_MARKER_ENV, RealNode, everything, get_replica_locations
from support.dashboard.dashboard_browser import CHROMIUM, DashboardBrowser, needs_browser, open_browser
from support.dashboard.file_share_page import (
    HEIC,
    WIDTH,
    FileSharePage,
    check_file_share,
    fill_file_share,
    open_phone,
)
from support.network.namespaces import Network
from support.sandboxes import needs_bubblewrap
from support.waiting import eventually

from colla.api.invites import InviteRequest
from colla.environments.shim.disk_monitor import DiskLimitMonitor
from colla.project.starter_apps import read_recipes

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    needs_bubblewrap,
    pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="ffmpeg is not installed"),
    needs_browser,
]

TRASH = ".deleted-files"
EVENT = (
    "BEGIN:VCALENDAR\r\nVERSION:2.0\r\nPRODID:-//test//EN\r\nBEGIN:VEVENT\r\nUID:{name}\r\n"
    "DTSTAMP:20300101T000000Z\r\nDTSTART:{day}15T120700Z\r\n{more}\r\nEND:VEVENT\r\nEND:VCALENDAR\r\n"
)
ALARM = "BEGIN:VALARM\r\nACTION:DISPLAY\r\nDESCRIPTION:Go\r\nTRIGGER:-PT15M\r\nEND:VALARM"
CALDAV_CLIENT = """
import caldav, datetime, sys
(calendar,) = caldav.DAVClient(sys.argv[1], username="me", password=sys.argv[2]).principal().calendars()
calendar.save_event(dtstart=datetime.date.today(), summary=sys.argv[3])
print(*sorted(event.icalendar_component["SUMMARY"] for event in calendar.events()))
"""
"""Does what a phone does: finds the calendar from the server's address, adds an event, and lists all."""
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


async def run_on_terminal(node: RealNode, *words: str, code: int = 0) -> str:
    """Run a command on a terminal, press Enter at every prompt, and return its output."""
    node.home_in_environment = True
    keys, terminal = pty.openpty()
    with os.fdopen(keys, "wb", 0) as typing, os.fdopen(terminal) as stdin:
        typing.write(b"\n" * 10)
        done = await asyncio.to_thread(
            subprocess.run,
            node.build_command(*words, prefix=()),
            stdin=stdin,
            env=os.environ | {NODE_MARKER_ENV: str(node.home)},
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
            run_on_terminal(
                node, "group", "create", "club", "--member", "anna", "--no-lan", "--gateway-port", "0"
            )
        )
        yield node
    finally:
        node.cut_power()


@pytest.fixture
async def guest(attic: RealNode, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[RealNode]:
    async with join_as_guest(attic, tmp_path_factory.mktemp("guest")) as node:
        yield node
    await run_on_terminal(attic, "member", "rm", "gil", "--yes")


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


async def save_screenshot(browser: DashboardBrowser, name: str) -> None:
    if directory := os.environ.get("COLLA_SCREENSHOTS"):
        await browser.tab.screenshot(path=Path(directory) / f"{name}.png")


async def add_wiki_page(home: Page) -> None:
    # In a tab of its own, because Chromium logs an error for a pattern in django-wiki's form, and ignores it.
    tab = await home.context.new_page()
    await tab.goto(home.url)
    await tab.get_by_role("link", name="New page").click()
    await tab.locator(".markItUpContainer").wait_for()
    await tab.get_by_label("Title").press_sequentially("Our recipes")
    await tab.get_by_role("button", name="Create Article").click()
    await tab.locator("h1", has_text="Our recipes").wait_for()
    for page in ("All pages", "History", "Wiki"):
        await tab.get_by_role("link", name=page, exact=True).click()
        await tab.get_by_text("Our recipes").locator("visible=true").first.wait_for()
    await tab.close()


async def use_wiki(browser: DashboardBrowser, attic: RealNode) -> None:
    """Install the wiki with three clicks from the dashboard's home page, and edit its first page."""
    tab = browser.tab
    await browser.open(attic)
    await tab.get_by_role("link", name="Add an app").first.click()
    await tab.locator(".app-catalog .app-icon img").nth(2).wait_for()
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
    await add_wiki_page(tab)
    await edit_wiki_page(tab, "Sunday")
    await browser.button("More").click()
    await tab.get_by_role("link", name="Changes").click()
    await browser.wait_for_text("(#2) by anna")


async def edit_wiki_page(tab: Page, day: str) -> None:
    await tab.get_by_role("link", name="Edit").first.click()
    # The editor's script moves the text area, which would lose the focus while it is being filled.
    await tab.locator(".markItUpContainer").wait_for()
    await tab.locator("textarea[name=content]").fill(f"The picnic is on **{day}**.")
    await tab.get_by_role("button", name="Save changes").first.click()
    await tab.locator("strong", has_text=day).wait_for()


async def save_event(tab: Page, title: str) -> None:
    """Type a title into the calendar's open editor, and wait until the calendar shows the stored event."""
    await tab.get_by_label("Title").fill(title)
    await tab.get_by_role("button", name="Save").click()
    await tab.locator(".dhx_cal_data").get_by_text(title).first.wait_for()


async def use_calendar(browser: DashboardBrowser, attic: RealNode) -> None:
    assert "CalDAV Account" in await run_on_terminal(attic, "app", "install", "calendar")
    tab = browser.tab

    async def put(name: str, more: str) -> None:
        event = EVENT.format(name=name, day=f"{date.today():%Y%m}", more=more)
        assert (await send(attic, "calendar", "PUT", f"/group/calendar/{name}.ics", data=event))[0] < 300

    await put("picnic", f"SUMMARY:Lunch\r\n{ALARM}")
    await put("swim", "SUMMARY:<i>Swim</i>\r\nRRULE:FREQ=DAILY;COUNT=3")
    await put("gym", "SUMMARY:Gym")
    await open_app(browser, attic, "calendar")
    await tab.get_by_text("Lunch").click()
    await save_event(tab, "Picnic")
    stored = (await send(attic, "calendar", "GET", "/group/calendar/picnic.ics"))[1]
    assert b"BEGIN:VALARM" in stored and b"T120700Z" in stored, "a new title changes nothing else"
    assert await tab.get_by_text("<i>Swim</i>").count() == 3, "an event repeats, and its title is not HTML"

    await tab.get_by_text("Gym").click()
    await put("gym", "SUMMARY:Yoga")
    await browser.fill({"Place": "Hall"})
    await browser.button("Save").click()
    await tab.locator("#editor").wait_for(state="hidden")
    await tab.get_by_text("Yoga").click()
    tab.once("dialog", lambda question: question.accept())
    await browser.button("Delete").click()
    await tab.locator(".dhx_cal_data").get_by_text("Yoga").wait_for(state="detached")
    assert (await send(attic, "calendar", "GET", "/group/calendar/gym.ics"))[0] == 404
    await save_screenshot(browser, "calendar")

    await tab.get_by_role("link", name="Manage calendars").click()
    await browser.wait_for_text("Group calendar")


async def use_files(browser: DashboardBrowser, attic: RealNode) -> None:
    await run_on_terminal(attic, "app", "install", "files")

    async def list_volume() -> list[str]:
        words = ("exec", "files", "--", "find", "/data", "-mindepth", "1", "-printf", "%P ")
        return sorted((await run_on_terminal(attic, *words)).split())

    await open_app(browser, attic, "files")
    await fill_file_share(browser)
    await check_file_share(browser)
    uploads = await list_volume()
    expected = [TRASH, "Photos", "Photos/beach.jpg", "hill.HEIC", "party.mp4", "scan.bin", "song.mp3"]
    assert uploads == expected, "the volume holds no thumbnails and no index"
    assert (await send(attic, "files", "PUT", "/half.jpg?upload=1&size=8&offset=0", data=b"half"))[0] == 202
    assert await list_volume() != uploads
    await run_on_terminal(attic, "restart", "files")
    assert await list_volume() == uploads, "an unfinished upload leaves nothing"

    for text in (b"draft", b"<script>document.title = 'ran'</script>We agreed."):
        assert (await send(attic, "files", "PUT", "/page.html", data=text))[0] in (201, 204)
    assert b"page.html" in (await send(attic, "files", "PROPFIND", "/", headers={"Depth": "1"}))[1]
    assert (await send(attic, "files", "GET", "/page.html", headers={"Range": "bytes=1-6"})) == (
        206,
        b"script",
    )
    with zipfile.ZipFile(io.BytesIO((await send(attic, "files", "GET", "/Photos/?zip"))[1])) as archive:
        assert [Path(name).name for name in archive.namelist()] == ["beach.jpg"]
    # In a tab of its own, because the browser may log the blocked script as an error.
    other = await browser.tab.context.new_page()
    await other.goto(f"{browser.tab.url}page.html")
    assert await other.title() != "ran"


USES = {
    "calendar": (use_calendar, "/.web/events?start=2020-01-01T00:00Z&end=2200-01-01T00:00Z", b"Picnic"),
    "files": (use_files, "/page.html", b"We agreed."),
    "wiki": (use_wiki, "/", b"Sunday"),
}
"""For each app: how it is installed and used, and a path at which that leaves some content."""


@pytest.mark.parametrize("app", read_recipes())
async def test_a_starter_app_works_keeps_its_data_and_refuses_strangers(
    attic: RealNode, guest: RealNode, app: str
) -> None:
    use, path, content = USES[app]
    async with open_browser() as browser:
        await use(browser, attic)
    assert (await attic.ask(lambda client: client.get_service(app))).specification.environment == "process"

    await run_on_terminal(attic, "restart", app)
    status, body = await send(attic, app, "GET", path)
    assert status == 200 and content in body, "the data outlives the replica"
    statuses = (
        await run_on_terminal(attic, "exec", app, "--", "python3", "-c", ANONYMOUS_REQUEST, path)
    ).split()
    assert {"401", "403"} & {*statuses} and "200" not in statuses, "a request without a user is refused"
    assert (await send(guest, app, "DELETE", path))[0] != 200, "a guest cannot empty it"
    assert content not in (await send(guest, app, "GET", path))[1]
    await run_on_terminal(attic, "service", "set", app, "--audience", "gil")

    async def is_admitted() -> bool:
        return content in (await send(guest, app, "GET", path))[1]

    await eventually(is_admitted, "a guest whom the app names finds its data")
    await run_on_terminal(attic, "rm", app, "--purge", "--yes")


@pytest.fixture(scope="module")
def album(attic: RealNode) -> RealNode:
    """Return a node that runs the file share as `album`, with space for 24 MiB."""
    asyncio.run(run_on_terminal(attic, "app", "install", "files", "--name", "album"))
    asyncio.run(run_on_terminal(attic, "volume", "set", "album", "--size", "24M"))
    return attic


async def run_in_album(album: RealNode, script: str) -> list[str]:
    return (await run_on_terminal(album, "exec", "album", "--", "sh", "-c", f"cd /data && {script}")).split()


async def wait_for_files(album: RealNode, *names: str) -> None:
    """Wait until the volume holds these files, and no hidden ones."""

    async def has_them() -> bool:
        return sorted(await run_in_album(album, "find -type f -printf '%P '")) == sorted(names)

    await eventually(has_them, f"the volume holds only {names}")


def make_file(path: Path, size_mib: int) -> Path:
    path.write_bytes(os.urandom(size_mib << 20))
    return path


async def begin_upload(album: RealNode, name: str, size_mib: int) -> int:
    """Announce an upload as another phone does, send none of it, and return the status."""
    return (await send(album, "album", "PUT", f"/{name}?upload=1&size={size_mib << 20}&offset=0"))[0]


async def count_drafts(album: RealNode) -> int:
    return len(await run_in_album(album, "find -name 'draft-*'"))


@pytest.fixture
async def empty_album(album: RealNode) -> RealNode:
    await run_in_album(album, "find -mindepth 1 -delete")
    return album


@pytest.fixture
async def page(empty_album: RealNode) -> AsyncIterator[FileSharePage]:
    async with open_browser() as browser:
        await open_app(browser, empty_album, "album")
        async with open_phone(browser) as phone:
            yield phone


async def test_thumbnails_cause_no_warning(album: RealNode, page: FileSharePage) -> None:
    await send(album, "album", "PUT", "/first.heic", data=HEIC.read_bytes())
    await send(album, "album", "GET", "/first.heic?th")
    (scratch,) = {path.parent for path in album.home.rglob("scratch/tmp") if any(path.iterdir())}
    # The replica's own monitor scans only every 15 s, and no event says that it has found nothing.
    monitor = DiskLimitMonitor({"scratch": [str(scratch)], "scratch_bytes_max": 1 << 30}, lambda: 0)
    for number in range(5):
        await send(album, "album", "PUT", f"/{number}.heic", data=HEIC.read_bytes())
        await page.tab.reload()
        await page.check_thumbnail(f"{number}.heic")
        assert monitor.measure() is None
    assert monitor.unpersisted_dir == ""


async def test_the_oldest_thumbnails_are_removed(empty_album: RealNode) -> None:
    album = empty_album
    await send(album, "album", "PUT", "/a.heic", data=HEIC.read_bytes())
    await send(album, "album", "GET", "/a.heic?th")
    await run_in_album(album, "find /tmp/ -name '*.jpg' -exec truncate -s 300M {} +")
    assert await run_in_album(album, "find /tmp/ -size +1M")
    await run_in_album(album, "for number in $(seq 100); do ln a.heic b$number.heic; done")
    for number in range(1, 101):
        assert (await send(album, "album", "GET", f"/b{number}.heic?th"))[0] == 200
    assert await run_in_album(album, "find /tmp/ -size +1M") == []
    assert len(await run_in_album(album, "find /tmp/ -name '*.jpg'")) == 100
    assert (await send(album, "album", "GET", "/a.heic?th"))[1].startswith(b"\xff\xd8"), "it is made again"


async def test_an_upload_shows_its_progress_and_survives_an_outage(
    album: RealNode, page: FileSharePage, tmp_path: Path
) -> None:
    film = make_file(tmp_path / "film.bin", 16)
    await page.upload_partly(film)
    await page.read_text("progress")
    await page.tab.get_by_text("Uploading film.bin: 25%").wait_for()
    await page.tab.context.set_offline(True)
    await page.resume()
    await page.tab.get_by_text("The upload was interrupted").wait_for()
    await page.read_text("offline")
    await page.tab.context.set_offline(False)
    await page.tab.get_by_text("Uploaded 1 file.").wait_for()
    await page.read_text("done")
    assert await page.download("film.bin") == film.read_bytes()


async def test_an_upload_that_is_a_little_too_large_blocks_no_other(
    album: RealNode, page: FileSharePage, tmp_path: Path
) -> None:
    async with page.tab.expect_response(lambda response: response.status == 507):
        await page.choose([make_file(tmp_path / "<i>film.bin", 25)])
    assert await run_in_album(album, "find -type f") == []
    await page.tab.get_by_text("“<i>film.bin” was not uploaded. There is not enough space").wait_for()
    await page.read_text("too-large")
    await page.upload([make_file(tmp_path / "clip.bin", 23)])


async def test_an_upload_whose_space_is_taken_meanwhile_is_removed_and_can_be_repeated(
    album: RealNode, page: FileSharePage, tmp_path: Path
) -> None:
    film = make_file(tmp_path / "film.bin", 16)
    await page.upload_partly(film)
    assert (await send(album, "album", "PUT", "/other", data=io.BytesIO(os.urandom(12 << 20))))[0] == 201
    await page.resume()
    await wait_for_files(album, "other")
    await page.tab.get_by_text("“film.bin” was not uploaded. There is not enough space").wait_for()
    await page.tile("film.bin").wait_for(state="detached")
    await page.read_text("full")
    await page.tap("OK")
    await send(album, "album", "DELETE", "/other?permanent")
    await page.upload([film])
    assert await page.download("film.bin") == film.read_bytes()


async def test_an_upload_is_removed_when_its_page_is_left(
    album: RealNode, page: FileSharePage, tmp_path: Path
) -> None:
    await page.upload_partly(make_file(tmp_path / "film.bin", 16))
    page.tab.on("dialog", lambda question: question.accept())
    await page.tab.reload()
    await wait_for_files(album)


async def test_one_of_two_uploads_at_once_gets_the_space_until_it_is_deleted(empty_album: RealNode) -> None:
    statuses = await asyncio.gather(*(begin_upload(empty_album, name, 16) for name in "ab"))
    assert sorted(statuses) == [202, 507]
    assert await begin_upload(empty_album, "small", 4) == 202
    await send(empty_album, "album", "DELETE", f"/{'ab'[statuses.index(202)]}?upload=1")
    assert await count_drafts(empty_album) == 1
    assert await begin_upload(empty_album, "next", 16) == 202


@pytest.mark.parametrize(("age", "next_mib"), [("3 minutes", 16), ("2 hours", 1)])
async def test_an_upload_from_a_vanished_phone_is_removed(
    empty_album: RealNode, age: str, next_mib: int
) -> None:
    assert await begin_upload(empty_album, "lost", 16) == 202
    await run_in_album(empty_album, f"touch -d '-{age}' {TRASH}/draft-*")
    assert await begin_upload(empty_album, "later", next_mib) == 202
    assert await count_drafts(empty_album) == 1


async def put_files(album: RealNode, *paths: str, size_kib: int = 1) -> None:
    """Upload files that start with their own paths."""
    for path in paths:
        for folder in reversed(PurePosixPath(path).parents[:-1]):
            assert (await send(album, "album", "MKCOL", f"/{folder}"))[0] in (201, 405)
        content = io.BytesIO(path.encode().ljust(size_kib << 10))
        assert (await send(album, "album", "PUT", f"/{path}", data=content))[0] == 201


async def list_trash(album: RealNode) -> dict[str, str]:
    """Return the ID of each item in the trash by its former path, newest first."""
    return {row["path"]: row["id"] for row in json.loads((await send(album, "album", "GET", "/?trash"))[1])}


async def save_layouts(page: FileSharePage, name: str) -> None:
    await page.read_text(name)
    if directory := os.environ.get("COLLA_SCREENSHOTS"):
        for theme, width in (("dark", 1040), ("light", 1040), ("dark", WIDTH), ("light", WIDTH)):
            await page.tab.set_viewport_size({"width": width, "height": 740})
            await page.tab.emulate_media(color_scheme=theme)
            await page.tab.screenshot(path=Path(directory) / f"files-{name}-{theme}-{width}.png")


async def test_a_phone_puts_deleted_files_back_and_empties_the_trash(
    album: RealNode, page: FileSharePage, tmp_path: Path
) -> None:
    photo = make_file(tmp_path / "<i>Zoë & 100% #1.bin", 1)
    await put_files(album, "Trip/Day1/notes.txt", "list.txt")
    await page.upload([photo])
    assert "30 days" in await page.ask_to_delete("Zoë")
    await save_layouts(page, "trash-question")
    await page.tap("Cancel")
    await page.tap("Select")
    assert await list_trash(album) == {}
    for name in (photo.name, "Trip", "list.txt"):
        await page.move_to_trash(name)
    await page.upload([photo])
    await save_layouts(page, "trash-button")

    await page.tap("Trash")
    await page.tap(f"Put back {photo.name}")
    await page.tab.get_by_text("it is now “<i>Zoë & 100% #1 (restored).bin”").wait_for()
    await save_layouts(page, "trash")
    await page.tap("Put back all")
    await page.tap("Put back")
    await page.tab.get_by_text("The trash is empty.").wait_for()
    await page.tap("Close")
    assert await page.download("(restored)") == photo.read_bytes()
    assert await run_in_album(album, "cat Trip/Day1/notes.txt list.txt") == [
        "Trip/Day1/notes.txt",
        "list.txt",
    ]

    for name in ("(restored)", "Trip", "list.txt"):
        await page.move_to_trash(name)
    await page.tap("Trash")
    await page.tap("Delete Trip")
    await page.tap("Delete for good")
    await page.tab.get_by_text("Deleted for good.").wait_for()
    assert len(await list_trash(album)) == 2
    await put_files(album, "late")
    await send(album, "album", "DELETE", "/late")
    await page.tap("Empty trash")
    await page.tap("Delete for good")
    await page.tab.get_by_role("button", name="Put back late").wait_for()
    assert list(await list_trash(album)) == ["late"], "what the page had not shown stays"


@pytest.mark.parametrize(("size_mib", "other_mib"), [(3, 0), (1, 19)], ids=["too large", "volume too full"])
async def test_a_deletion_that_skips_the_trash_says_so_first(
    album: RealNode, page: FileSharePage, size_mib: int, other_mib: int
) -> None:
    await put_files(album, "film.bin", size_kib=size_mib << 10)
    await put_files(album, "other", size_kib=other_mib << 10)
    assert (await send(album, "album", "DELETE", "/film.bin"))[0] == 409
    await page.tab.reload()
    assert "you cannot put it back" in await page.ask_to_delete("film.bin")
    await save_layouts(page, "trash-skipped")
    await page.tap("Delete for good")
    await wait_for_files(album, "other")


async def test_the_oldest_files_leave_the_trash_to_free_space(
    album: RealNode, page: FileSharePage, tmp_path: Path
) -> None:
    await put_files(album, "first", "second", "third", size_kib=1024)
    for name in ("first", "second"):
        await send(album, "album", "DELETE", f"/{name}")
    await page.tab.reload()
    assert "the oldest item in the trash will be deleted" in await page.ask_to_delete("third")
    await page.tap("Move to trash")
    await page.tile("third").wait_for(state="detached")
    assert await begin_upload(album, "huge", 25) == 507
    assert list(await list_trash(album)) == ["third", "second"]
    await page.upload([make_file(tmp_path / "clip.bin", 23)])
    await wait_for_files(album, "clip.bin")


async def test_every_deletion_is_a_rename_and_outlasts_a_restart(empty_album: RealNode) -> None:
    album = empty_album
    await put_files(album, "a/dav", "a/post", "a/list", "a/elsewhere", "a/rest", "b")
    (inode,) = await run_in_album(album, "stat -c %i b")
    for method, path, body in (
        ("DELETE", "/a/dav", None),
        ("POST", "/a/post?delete", None),
        ("POST", "/?delete", ["/a/list"]),
        ("POST", "/b?delete", ["/a/elsewhere"]),
        ("DELETE", "/", None),
    ):
        assert (await send(album, "album", method, path, json=body))[0] == 200
    assert await run_in_album(album, "ls") == []
    assert await run_in_album(album, f"find {TRASH} -inum {inode}")
    await run_on_terminal(album, "restart", "album")
    items = await list_trash(album)
    assert list(items) == ["b", "a", "a/elsewhere", "a/list", "a/post", "a/dav"]
    assert (await send(album, "album", "POST", f"/?trash={items['a/dav']}"))[0] == 200
    assert (await send(album, "album", "POST", f"/?trash={items['a/dav']}"))[0] == 404
    assert await run_in_album(album, "cat a/*") == ["a/dav"]


async def test_an_unfinished_upload_does_not_go_to_the_trash(empty_album: RealNode) -> None:
    await put_files(empty_album, "trip/kept")
    assert await begin_upload(empty_album, "trip/half", 16) == 202
    assert (await send(empty_album, "album", "DELETE", "/trip"))[0] == 200
    await send(empty_album, "album", "POST", f"/?trash={(await list_trash(empty_album))['trip']}")
    assert await run_in_album(empty_album, "find trip -type f") == ["trip/kept"]


async def test_the_trash_is_reached_only_through_its_own_requests(empty_album: RealNode) -> None:
    album = empty_album
    await put_files(album, "secret", "shown")
    await send(album, "album", "DELETE", "/secret")
    item = (await list_trash(album))["secret"]
    for listing in ("/?ls", "/?search=deleted", "/?tar", "/?zip"):
        status, body = await send(album, "album", "GET", listing)
        assert status == 200 and TRASH.encode() not in body, listing
    assert TRASH.encode() not in (await send(album, "album", "PROPFIND", "/", headers={"Depth": "1"}))[1]

    content = f"{TRASH}/{item}/content"
    await run_in_album(album, f"ln -s {TRASH} inside && ln -s /tmp outside && touch /tmp/kept")
    for method, address in (
        ("GET", f"/{content}"),
        ("GET", f"/x/..%2F{content}"),
        ("PUT", f"/{content}"),
        ("DELETE", f"/{content}?permanent"),
        ("DELETE", f"/{TRASH}"),
        ("DELETE", f"/inside/{item}"),
        ("DELETE", "/outside/kept"),
        ("PUT", f"/{content}?upload=1&size=0&offset=0"),
        ("GET", f"/?zip&name={TRASH}"),
        ("POST", "/?trash=../shown"),
        ("DELETE", "/?trash=.."),
    ):
        assert (await send(album, "album", method, address))[0] in (401, 403, 404), (method, address)
    for method, address in (
        ("GET", "/?trash"),
        ("POST", f"/?trash={item}"),
        ("DELETE", f"/?trash={item}"),
        ("DELETE", f"/.page/icon.svg?trash={item}"),
    ):
        script = ANONYMOUS_REQUEST.replace('"GET"', f'"{method}"')
        output = await run_on_terminal(album, "exec", "album", "--", "python3", "-c", script, address)
        assert "403" in output and "200" not in output, method
    assert await run_in_album(album, f"cat {content} shown /tmp/kept") == ["secret", "shown"]


@pytest.fixture
async def lan(tmp_path: Path) -> AsyncIterator[tuple[list[RealNode], list[str]]]:
    """Yield three nodes on one LAN, and the command prefix that runs a program on a phone there."""
    with Network() as network:
        nodes = [RealNode(tmp_path, name, network.add(name)) for name in ("attic", "hall", "loft")]
        try:
            nodes[0].create_group("club", "hashing", everything(("process",)))
            await nodes[0].up()
            for node in nodes[1:]:
                invite = await nodes[0].ask(lambda client: client.create_invite(InviteRequest()))
                node.prepare_to_join(invite.join_token, everything(("process",)), node.name)
                await node.up()
            yield nodes, network.add("phone")
        finally:
            for node in nodes:
                node.cut_power()


async def sync_calendar(phone: list[str], token: dict[str, Any], title: str) -> list[str]:
    """Add an event with a CalDAV client on the phone, and return the titles of all events."""
    words = [sys.executable, "-c", CALDAV_CLIENT, token["addresses"]["calendar"], token["password"], title]
    return (await asyncio.to_thread(subprocess.check_output, [*phone, *words], text=True)).split()


async def upload_during_failover(browser: DashboardBrowser, host: RealNode, film: Path) -> None:
    """Cut the power of `host` during an upload, which must finish under its name. Then delete the file."""
    async with open_phone(browser) as page:
        await page.upload_partly(film)
        host.cut_power()
        async with page.tab.expect_response(lambda response: response.status == 410) as refusal:
            await page.resume()
        await (await refusal.value).finished()  # The new replica does not know the upload.
        await page.read_text("failover")
        await page.tab.get_by_text("Uploaded 1 file.").wait_for()
        assert await page.download(film.name) == await asyncio.to_thread(film.read_bytes)
        await page.tab.evaluate(f"fetch('{film.name}?permanent', {{method: 'DELETE'}})")


@pytest.mark.partition
@pytest.mark.parametrize("app", ["calendar", "files", "wiki"])
async def test_a_phone_uses_a_starter_app_before_and_after_a_failover(
    lan: tuple[list[RealNode], list[str]], tmp_path: Path, app: str
) -> None:
    nodes, phone = lan
    print(await run_on_terminal(nodes[0], "app", "install", app))

    async def is_safe() -> bool:
        reports = await nodes[0].ask(lambda client: client.get_fault_tolerance())
        return [report.outcome for report in reports] == ["survives"]

    await eventually(is_safe, "the app would survive the loss of any node")
    hosts = await get_replica_locations(nodes[0], app)
    host = next(node for node in nodes if node.name in hosts)
    gateway = next(node for node in nodes if node is not host)
    await run_on_terminal(gateway, "node", "contribute", "--gateway", "lan:8642")
    token = json.loads(
        await run_on_terminal(
            gateway, "token", "create", "my-phone", "--expires", "52w", "--unencrypted", "--json"
        )
    )
    program = tmp_path / "chromium"
    program.write_text(f'#!/bin/sh\nexec {" ".join(phone)} {CHROMIUM} "$@"\n')
    program.chmod(0o755)

    async def has_moved() -> bool:
        return bool({*await get_replica_locations(gateway, app)} - {host.name})

    async with open_browser(program=program) as browser:
        tab = browser.tab
        await browser.set_screen("light", 375)
        await tab.goto(token["link"])
        await tab.get_by_role("link", name=app).click()
        if app == "calendar":
            await browser.button("New event").click()
            await tab.get_by_label("Repeat").select_option("Weekly")
            await save_screenshot(browser, "calendar-editor-phone")
            await save_event(tab, "Picnic")
            assert await sync_calendar(phone, token, "Bins") == ["Bins", "Picnic"]
        elif app == "wiki":
            await edit_wiki_page(tab, "Sunday")
        else:
            await fill_file_share(browser)
            await upload_during_failover(browser, host, make_file(tmp_path / "film.bin", 16))

        host.cut_power()
        await eventually(has_moved, "another node runs the app")
        await tab.reload()
        if app == "calendar":
            await browser.wait_for_text("Bins")
            assert await sync_calendar(phone, token, "Zoo") == ["Bins", "Picnic", "Zoo"]
            await tab.get_by_text("Picnic").first.click()
            await browser.button("Change the whole series").click()
            await save_event(tab, "Lunch")
        elif app == "wiki":
            await browser.wait_for_text("The picnic is on Sunday.")
            await edit_wiki_page(tab, "Monday")
        else:
            await check_file_share(browser)
        await save_screenshot(browser, f"{app}-phone")
