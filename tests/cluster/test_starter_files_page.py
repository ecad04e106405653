"""The page of the starter app `files` uploads, finds and restores documents, for touch, keys and readers."""

import asyncio
import io
import os
import shutil
import uuid
import wave
import zipfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote, urljoin

import aiohttp
import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import TestServer
from PIL import Image
from playwright.async_api import Locator, Route, expect
from support.dashboard.dashboard_browser import AXE, PAINTED, SERIOUS, needs_browser, open_browser
from support.dashboard.file_share_page import HEIC, JARGON, WIDTH, FileSharePage, open_phone
from support.programs.random_trees import make_tree, read_tree
from support.programs.recipe_process import RecipeProcess, run_recipe
from support.waiting import eventually
from yarl import URL

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.asyncio(loop_scope="module"),
    needs_browser,
]

ODD_NAME = "<i>Zoë & 100% #1+.txt"
BEN = "<b>ben"
LOCK = (
    '<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype>'
    "<owner>drive</owner></lockinfo>"
)
WAIT_MS = 120_000
GUIDE = Path(__file__).parents[2] / "docs/how-to/install-apps.md"
LOSE_FIRST_RESPONSES = """() => {
    const send = fetch
    window.lost = new Set()
    window.fetch = async (address, options) => {
        const response = await send(address, options)
        if (options.method !== 'PUT' || lost.has(address)) return response
        lost.add(address)
        throw new TypeError('The connection is lost.')
    }
}"""


@dataclass
class SharedFolder:
    """A folder of one test, which Ben changes through WebDAV while Anna looks at the page."""

    name: str
    url: str
    ben: aiohttp.ClientSession

    async def send(self, method: str, path: str, **more: Any) -> bytes:
        async with self.ben.request(method, self.url + quote(path), **more) as response:
            assert response.ok, await response.text()
            return await response.read()

    async def save(self, path: str, *contents: bytes) -> None:
        for content in contents:
            await self.send("PUT", path, data=content)


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecipeProcess]:
    with run_recipe("files", tmp_path_factory.mktemp("files")) as process:
        yield process


@pytest_asyncio.fixture(loop_scope="module")
async def folder(app: RecipeProcess) -> AsyncIterator[SharedFolder]:
    name = f"Team{uuid.uuid4().hex[:6]}"
    async with aiohttp.ClientSession(headers={"X-Remote-User": BEN}) as ben:
        folder = SharedFolder(name, f"{app.url}/{name}/", ben)
        await folder.send("MKCOL", "")
        yield folder
        async with ben.get(f"{app.url}/?trash", raise_for_status=True) as response:
            items = await response.json()
        if items:
            async with ben.delete(f"{app.url}/?trash={items[0]['id']}&older", raise_for_status=True):
                pass


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def phone(app: RecipeProcess) -> AsyncIterator[FileSharePage]:
    """Yield Anna's phone. A proxy names her, because Playwright adds no header to a download."""

    async def forward(request: web.Request) -> web.Response:
        url = URL(app.url + request.raw_path, encoded=True)
        headers = {**request.headers, "X-Remote-User": "anna"}
        body = await request.read() or None
        async with session.request(request.method, url, headers=headers, data=body) as response:
            fields = {name: value for name, value in response.headers.items() if name != "Transfer-Encoding"}
            return web.Response(status=response.status, headers=fields, body=await response.read())

    proxy = web.Application(client_max_size=8 << 20)
    proxy.router.add_route("*", "/{path:.*}", forward)
    async with (
        aiohttp.ClientSession(auto_decompress=False) as session,
        TestServer(proxy) as server,
        open_browser() as browser,
    ):
        await browser.tab.goto(str(server.make_url("/")))
        async with open_phone(browser, locale="de", timezone_id="Japan") as phone:
            yield phone


@pytest_asyncio.fixture(loop_scope="module")
async def page(phone: FileSharePage, folder: SharedFolder) -> AsyncIterator[FileSharePage]:
    """Show the folder in a new tab, which is much quicker than a new browser."""
    await phone.tab.evaluate("localStorage.clear()")
    async with await phone.tab.context.new_page() as tab:
        await tab.goto(f"{phone.tab.url}{folder.name}/")
        yield FileSharePage(tab)


async def visit(page: FileSharePage, path: str) -> None:
    await page.tab.goto(urljoin(page.tab.url, f"/{path}"))


def make_photo() -> bytes:
    Image.new("RGB", (400, 300), "teal").save(stored := io.BytesIO(), "JPEG")
    return stored.getvalue()


def make_song() -> bytes:
    with wave.open(stored := io.BytesIO(), "wb") as song:
        song.setparams((1, 1, 8000, 0, "NONE", ""))
        song.writeframes(bytes(8000 * 120))
    return stored.getvalue()


def has_content(path: Path, content: bytes) -> bool:
    return path.read_bytes() == content


async def wait_for_names(page: FileSharePage, *names: str) -> None:
    await expect(page.tab.locator("#entries > a > span")).to_have_text(list(names), timeout=WAIT_MS)


async def choose_action(page: FileSharePage, name: str, action: str) -> None:
    """Load the page anew, select a file and tap one of its actions."""
    await page.tab.reload()
    await page.tap("Select")
    await page.tile(name).tap()
    await page.tap(action)


async def rename(page: FileSharePage, name: str, new_name: str) -> None:
    await choose_action(page, name, "Rename")
    await page.tab.get_by_label("New name").fill(new_name)
    await page.answer("Rename")


async def test_the_list_shows_sizes_and_local_times_and_is_remembered(
    app: RecipeProcess, folder: SharedFolder, page: FileSharePage
) -> None:
    await folder.save("report.odt", bytes(1500))
    await folder.save(".hidden", bytes(2000))
    await folder.save(ODD_NAME, b"odd")
    os.utime(app.log.with_name("data") / folder.name / "report.odt", (0, 1_700_000_000))
    await page.tab.reload()
    assert await page.tile("report.odt").inner_text() == "report.odt"
    await page.tap("Show as list")
    await page.tab.reload()
    row = await page.tile("report.odt").inner_text()
    assert row.splitlines() == ["report.odt", "1,5 kB", "15.11.2023, 07:13"]
    await page.tap("Sort by size")
    await wait_for_names(page, ODD_NAME, "report.odt", ".hidden")
    await page.tap("Show as grid")
    assert await page.tile("report.odt").inner_text() == "report.odt"


async def test_a_file_in_the_list_is_renamed_moved_downloaded_and_deleted(
    folder: SharedFolder, page: FileSharePage
) -> None:
    await folder.save("draft.txt", b"We agreed.")
    await page.tap("Show as list")
    await rename(page, "draft.txt", ODD_NAME)
    await wait_for_names(page, ODD_NAME)
    await page.tap("Select")
    await page.move_to_new_folder(ODD_NAME, "Año #2")
    assert await folder.send("GET", f"Año #2/{ODD_NAME}") == b"We agreed."
    await page.tab.get_by_role("button", name="Move here").wait_for(state="hidden")
    assert await page.download(ODD_NAME) == b"We agreed."
    await page.move_to_trash(ODD_NAME)


async def test_a_search_leads_to_the_file_and_to_its_folder(
    folder: SharedFolder, page: FileSharePage
) -> None:
    await folder.send("MKCOL", "<u>Lab #1")
    await folder.save(f"<u>Lab #1/{ODD_NAME}", b"Use 7 mL.")

    async def search(words: str) -> Locator:
        await page.tap("Search")
        await page.tab.get_by_role("searchbox").fill(words)
        return page.tab.get_by_role("listitem").filter(has_text=folder.name)

    await (await search("#1+ zoe")).get_by_role("link", name="› <u>Lab #1").tap()
    await page.tile(ODD_NAME).and_(page.tab.locator(":focus")).wait_for()
    await visit(page, f"{folder.name}/")
    await (await search("#1+ zoe")).get_by_role("link", name=ODD_NAME).tap()
    await page.tab.locator("dialog pre", has_text="Use 7 mL.").wait_for()
    await page.tap("Close")
    await search("no such name")
    await page.tab.get_by_text("No file or folder has such a name.").wait_for()


async def test_an_earlier_version_is_downloaded_and_put_back(
    folder: SharedFolder, page: FileSharePage
) -> None:
    await folder.save(ODD_NAME, b"first", b"the second", b"third")
    await folder.send("LOCK", ODD_NAME, data=LOCK)
    await choose_action(page, ODD_NAME, "Versions")
    await page.tab.get_by_text(f"{BEN} has locked this file").wait_for()
    rows = page.tab.get_by_role("listitem").filter(has_text=f"Replaced by {BEN} on")
    assert await rows.count() == 2
    assert "will not be kept" not in await page.read_text("versions")
    async with page.tab.expect_download() as download:
        await rows.filter(has_text="10 bytes").get_by_role("link", name="Download").tap()
    assert (await (await download.value).path()).read_bytes() == b"the second"
    await rows.filter(has_text="5 bytes").get_by_role("button", name="Put back").tap()
    await page.answer("Close")
    await page.tile("(restored)").wait_for()
    assert await folder.send("GET", ODD_NAME.replace(".txt", " (restored).txt")) == b"first"
    assert await folder.send("GET", ODD_NAME) == b"third"


async def test_the_page_says_when_a_version_would_not_be_kept(
    app: RecipeProcess, folder: SharedFolder, page: FileSharePage
) -> None:
    await folder.save("film.bin", b"")
    film = app.log.with_name("data") / folder.name / "film.bin"
    os.truncate(film, 1 << 40)  # A sparse file takes no space.
    await choose_action(page, "film.bin", "Versions")
    await page.tab.get_by_text("The current version will not be kept").wait_for()
    film.unlink()


async def test_versions_do_not_bury_deleted_files_in_the_trash(
    folder: SharedFolder, page: FileSharePage
) -> None:
    for name in ("a.txt", "b.txt"):
        await folder.save(name, b"deleted")
        await folder.send("DELETE", name)
    await folder.save("autosave.txt", *(b"%d" % number for number in range(103)))
    rows = page.tab.get_by_role("listitem")
    await page.tap("Trash")
    await expect(rows.locator("b")).to_have_text(["b.txt", "a.txt"], timeout=WAIT_MS)
    await page.tap("Put back all")
    await page.answer("Put back")
    await page.tab.get_by_text("2 items are back.").wait_for()
    await page.tab.get_by_text("Earlier versions of files (102)").tap()
    assert await rows.count() == 100
    await page.tap("Show more")
    assert await rows.count() == 102
    await page.tap("Close")
    await wait_for_names(page, "a.txt", "autosave.txt", "b.txt")


async def test_every_change_of_a_locked_file_says_who_has_the_lock(
    folder: SharedFolder, page: FileSharePage, tmp_path: Path
) -> None:
    await folder.send("MKCOL", "Locked")
    await folder.save("Locked/report.odt", b"report")
    await folder.send("LOCK", "Locked/", data=LOCK)
    await visit(page, f"{folder.name}/Locked/")

    async def check_refusal(change: str) -> None:
        await page.tab.get_by_text(f"{BEN} has locked “Locked”").wait_for()
        text = await page.read_text(f"locked-{change}")
        assert "423" not in text.replace(folder.name, "") and "<pre>" not in text and "URL" not in text
        await page.tap("OK")

    await choose_action(page, "report.odt", "Delete")
    await check_refusal("delete")
    await rename(page, "report.odt", "other.odt")
    await check_refusal("rename")
    await page.tap("New folder")
    await page.tab.get_by_label("Name of the folder").fill("Drafts")
    await page.answer("Create")
    await check_refusal("folder")
    (tmp_path / "scan.bin").write_bytes(b"scan")
    await page.choose([tmp_path / "scan.bin"])
    await check_refusal("upload")
    await choose_action(page, "report.odt", "Move")
    await visit(page, f"{folder.name}/")
    await page.tap("Move here")
    await page.answer("Move")
    await check_refusal("move")


async def test_the_editor_keeps_a_text_that_it_cannot_save_and_says_why(
    folder: SharedFolder, page: FileSharePage
) -> None:
    async def check_refusal(name: str, method: str, body: str, reason: str) -> None:
        await folder.save(name, b"Agenda")
        await visit(page, f"{folder.name}/?view={name}")
        await page.tap("Edit")
        await folder.send(method, name, data=body)
        await page.tab.get_by_label("Text of the file").fill("Anna’s text")
        await page.tap("Save")
        alert = page.tab.get_by_role("alert").filter(has_text=reason)
        assert not JARGON.findall(await alert.inner_text())
        await page.tab.keyboard.press("Escape")
        await page.answer("Cancel")
        assert await page.tab.get_by_label("Text of the file").input_value() == "Anna’s text"

    page.tab.on("dialog", lambda question: question.accept())
    await check_refusal("locked.txt", "LOCK", LOCK, f"{BEN} has locked “locked.txt”")
    await check_refusal("shared.txt", "PUT", "Ben’s text", "Somebody else has saved this file")
    assert await folder.send("GET", "shared.txt") == "Ben’s text".encode()
    assert await list_violations(page, "editor-conflict") == []
    await page.tap("Save")
    await page.tab.get_by_text("Saved.", exact=True).wait_for()
    assert await folder.send("GET", "shared.txt") == "Anna’s text".encode()


async def test_the_editor_does_not_call_an_unanswered_save_unsaved(
    folder: SharedFolder, page: FileSharePage
) -> None:
    async def lose_response(route: Route) -> None:
        await route.fetch()
        await route.abort()

    await folder.save("a.txt", b"Agenda")
    await visit(page, f"{folder.name}/?view=a.txt")
    await page.tap("Edit")
    await page.tab.get_by_label("Text of the file").fill("Minutes")
    await page.tab.route("**/a.txt", lose_response, times=1)
    for words in ("the result is unknown", "may not be saved"):
        await page.tap("Save")
        await page.tab.get_by_role("alert").filter(has_text=words).wait_for()
        assert await folder.send("GET", "a.txt") == b"Minutes"
    await page.tap("Save")
    await page.tab.get_by_text("Saved.", exact=True).wait_for()


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le"])
async def test_a_text_that_is_not_utf_8_cannot_be_edited(
    folder: SharedFolder, page: FileSharePage, encoding: str
) -> None:
    await folder.save("members.csv", "Müller;5\r\n".encode(encoding))
    await visit(page, f"{folder.name}/?view=members.csv")
    await page.tab.get_by_text("This text is not in UTF-8").wait_for()
    await expect(page.tab.get_by_role("button", name="Edit")).to_have_count(0)


@pytest.mark.parametrize("added", ["", "Zoë;7\n"])
async def test_the_editor_changes_only_what_was_typed(
    folder: SharedFolder, page: FileSharePage, added: str
) -> None:
    text = '\ufeffMüller;"two\nlines"\r\nOde;5\r\n'
    await folder.save("members.csv", text.encode())
    await visit(page, f"{folder.name}/?view=members.csv")
    await page.tap("Edit")
    field = page.tab.get_by_label("Text of the file")
    await field.fill((await field.input_value()).replace("5", "6") + added)
    await page.tap("Save")
    await page.tab.get_by_text("Saved.", exact=True).wait_for()
    expected = text.replace("5", "6") + added.replace("\n", "\r\n")
    assert await folder.send("GET", "members.csv") == expected.encode()


async def test_an_upload_asks_before_it_replaces_a_file(
    folder: SharedFolder, page: FileSharePage, tmp_path: Path
) -> None:
    await folder.save("Budget.odt", b"old")
    for choice, report in (
        ("Cancel", "Nothing was uploaded."),
        ("Keep both", "Uploaded 1 file. “Budget.odt” is stored as “Budget (2).odt”."),
        ("Replace", "Uploaded 1 file."),
    ):
        assert await folder.send("GET", "Budget.odt") == b"old"
        (tmp_path / "Budget.odt").write_text(choice)
        await page.choose([tmp_path / "Budget.odt"])
        await page.answer(choice)
        await page.tab.get_by_text(report, exact=True).wait_for()
    await wait_for_names(page, "Budget (2).odt", "Budget.odt")
    assert await folder.send("GET", "Budget (2).odt") == b"Keep both"
    assert await folder.send("GET", "Budget.odt") == b"Replace"
    await rename(page, "Budget.odt", "Plan.bak")
    await wait_for_names(page, "Budget (2).odt", "Plan.bak")
    await choose_action(page, "Plan.bak", "Versions")
    async with page.tab.expect_download() as download:
        await page.tab.get_by_role("link", name="Download Version").tap()
    assert (await (await download.value).path()).read_bytes() == b"old"


async def test_an_upload_into_a_renamed_folder_does_not_create_it_again(
    app: RecipeProcess, folder: SharedFolder, page: FileSharePage, tmp_path: Path
) -> None:
    film = tmp_path / "film.bin"
    film.write_bytes(bytes(5 << 20))
    await page.upload_partly(film)
    await folder.send("MOVE", "", headers={"Destination": f"/{folder.name}-new"})
    await page.resume()
    await page.tab.get_by_text("“film.bin” was not uploaded. The folder does not exist").wait_for()
    await page.tab.get_by_text("There is nothing at this address.").wait_for()
    await visit(page, f"{folder.name}-new/")
    await page.tab.get_by_text("This folder is empty.").wait_for()
    await folder.ben.request(
        "MOVE", f"{app.url}/{folder.name}-new", headers={"Destination": f"/{folder.name}-last"}
    )
    await page.choose([film])
    await page.tab.get_by_text("Somebody has moved or deleted the folder.").wait_for()
    data = app.log.with_name("data")
    assert [*data.glob(f"{folder.name}*"), *data.glob(".*/draft-*")] == [data / f"{folder.name}-last"]


async def test_an_upload_needs_no_answer_about_a_file_that_has_just_gone(
    folder: SharedFolder, page: FileSharePage, tmp_path: Path
) -> None:
    async def delete_first(route: Route) -> None:
        await folder.send("DELETE", "a.txt")
        await route.continue_()

    await folder.save("a.txt", b"old")
    (tmp_path / "a.txt").write_text("new")
    await page.tab.route(lambda url: url.endswith("?versions"), delete_first)
    await page.upload([tmp_path / "a.txt"])
    assert await folder.send("GET", "a.txt") == b"new"

    (tmp_path / "b.txt").write_text("b")
    await page.tab.route(lambda url: "?upload=" in url, lambda route: route.fulfill(status=500))
    await page.choose([tmp_path / "b.txt"])
    await page.tab.get_by_text("“b.txt” may not have been uploaded.").wait_for()
    await page.tab.get_by_text("The upload has ended.").wait_for()


async def test_an_upload_survives_the_loss_of_every_first_response(
    folder: SharedFolder, page: FileSharePage, tmp_path: Path
) -> None:
    film = tmp_path / "film.bin"
    film.write_bytes(os.urandom(5 << 20))
    await page.tab.evaluate(LOSE_FIRST_RESPONSES)
    await page.upload([film])
    assert await page.tab.evaluate("lost.size") == 2
    assert await folder.send("GET", "film.bin") == film.read_bytes()


@pytest.mark.parametrize("seed", range(3))
async def test_a_dropped_tree_is_downloaded_as_it_was(
    app: RecipeProcess, folder: SharedFolder, page: FileSharePage, tmp_path: Path, seed: int
) -> None:
    tree = make_tree(tmp_path / "Club", seed)
    file_count = sum(content is not None for content in tree.values())
    await page.drop(tmp_path / "Club")
    await page.tab.get_by_text(f"Uploaded {file_count} files.").wait_for()
    with zipfile.ZipFile(io.BytesIO(await page.download("Club"))) as archive:
        archive.extractall(tmp_path / "back")
    assert read_tree(tmp_path / "back") == tree
    stored = app.log.with_name("data") / folder.name / "Club"
    assert read_tree(stored, with_times=True) == read_tree(tmp_path / "Club", with_times=True)

    await page.drop(tmp_path / "Club")
    await page.answer("Skip")
    await page.tab.get_by_text(f"Skipped {file_count} files.", exact=True).wait_for()
    assert read_tree(stored) == tree


async def test_a_chosen_folder_brings_all_files_and_says_what_it_lacks(
    app: RecipeProcess, folder: SharedFolder, page: FileSharePage, tmp_path: Path
) -> None:
    files = {
        path: content for path, content in make_tree(tmp_path / "Club", 3).items() if content is not None
    }
    async with page.tab.expect_file_chooser() as chooser:
        await page.tap("Upload a folder")
    await (await chooser.value).set_files(tmp_path / "Club")
    report = page.tab.get_by_text(f"Uploaded {len(files)} files.")
    assert "Browsers leave out empty folders" in await report.inner_text()
    stored = read_tree(app.log.with_name("data") / folder.name / "Club")
    assert {path: content for path, content in stored.items() if content is not None} == files


async def test_a_move_goes_on_after_a_taken_name_and_says_what_has_moved(
    folder: SharedFolder, page: FileSharePage
) -> None:
    await folder.send("MKCOL", "Old")
    for path in ("a.txt", "b.txt", "c.txt", "Old/b.txt"):
        await folder.save(path, path.encode())
    await page.tab.reload()
    await page.tap("Select")
    for name in ("a.txt", "b.txt", "c.txt"):
        await page.tile(name).tap()
    async with page.tab.expect_download() as download:
        await page.tap("Download")
    assert zipfile.ZipFile(await (await download.value).path()).namelist() == ["a.txt", "b.txt", "c.txt"]
    await page.tap("Move")
    await page.tile("Old").tap()
    await wait_for_names(page, "b.txt")
    await page.tap("Move here")
    await page.answer("Move")
    assert "“b.txt” is taken" in await page.tab.get_by_role("dialog", name="Moved: 2 of 3 items").inner_text()
    await wait_for_names(page, "a.txt", "b.txt", "c.txt")
    assert await folder.send("GET", "Old/b.txt") == b"Old/b.txt"


async def test_a_change_without_a_response_is_reported_as_unknown(
    folder: SharedFolder, page: FileSharePage
) -> None:
    async def cut_off(route: Route) -> None:
        await route.abort()

    await folder.save("a.txt", b"a")
    await page.tab.route(lambda url: "by_hand" in url, cut_off)
    await rename(page, "a.txt", "b.txt")
    await page.tab.get_by_text("the result is unknown").wait_for()


async def test_a_folder_that_a_drive_has_deleted_is_put_back_with_its_files(
    folder: SharedFolder, page: FileSharePage
) -> None:
    for path in ("Trip", "Trip/Day 1"):
        await folder.send("MKCOL", path)
    for path in ("Trip/plan.txt", "Trip/Day 1/notes.txt"):
        await folder.save(path, b"text")
    for path in ("Trip/Day 1/notes.txt", "Trip/Day 1/", "Trip/plan.txt", "Trip/"):
        await folder.send("DELETE", path)
    await page.tap("Trash")
    await expect(page.tab.locator("li b")).to_have_text(["Trip"], timeout=WAIT_MS)
    await page.tap("Put back Trip")
    await page.tab.get_by_text("with 2 files.").wait_for()
    assert await folder.send("GET", "Trip/Day 1/notes.txt") == b"text"


async def test_back_from_a_photo_shows_its_album(folder: SharedFolder, page: FileSharePage) -> None:
    await folder.send("MKCOL", "Album")
    await folder.save("Album/1.jpg", make_photo())
    await folder.save("Album/2.heic", HEIC.read_bytes())
    await page.tab.reload()
    await page.tile("Album").tap()
    await page.tile("1.jpg").tap()
    await page.tap("Next")
    converted = page.tab.get_by_alt_text("2.heic")
    await eventually(lambda: converted.evaluate("image => image.naturalWidth"), "the photo appears")
    await page.tab.go_back()
    await page.tab.get_by_role("dialog").wait_for(state="detached")
    await wait_for_names(page, "1.jpg", "2.heic")
    await page.tile("1.jpg").tap()
    async with page.tab.expect_response(lambda response: response.url.endswith("?ls")):
        await page.tap("Close")
    await page.tab.go_back()
    await wait_for_names(page, "Album")


async def test_a_second_visit_fetches_no_asset_and_no_thumbnail(
    folder: SharedFolder, page: FileSharePage
) -> None:
    await folder.save("beach.jpg", make_photo())
    for _ in range(2):
        await visit(page, f"{folder.name}/")
        await page.tile("beach.jpg").locator("img").evaluate("image => image.decode()")
    loads = await page.tab.evaluate("performance.getEntriesByType('resource').map(load => load.toJSON())")
    fetched = [URL(load["name"]) for load in loads if load["transferSize"]]
    assert [url.query_string for url in fetched if url.name != "icon.svg"] == ["ls"]
    scripts = [load for load in loads if load["name"].endswith((".js", ".css"))]
    assert scripts and all(load["encodedBodySize"] < load["decodedBodySize"] * 0.6 for load in scripts)


async def test_a_keyboard_selects_and_renames_a_file(folder: SharedFolder, page: FileSharePage) -> None:
    async def press(role: Any, name: str, key: str) -> None:
        """Press Tab until a control has the focus, and then press `key`."""
        control = page.tab.get_by_role(role, name=name).first
        await control.wait_for()
        for _ in range(40):
            if await control.evaluate("control => control === document.activeElement"):
                return await page.tab.keyboard.press(key)
            await page.tab.keyboard.press("Tab")
        raise AssertionError(f"Tab does not reach {name}.")

    await folder.save("draft.txt", b"draft")
    await page.tab.reload()
    await press("button", "Show as list", " ")
    await press("button", "Select", "Enter")
    await press("checkbox", "draft.txt", " ")
    await page.tab.get_by_role("checkbox", checked=True).wait_for()
    await press("button", "Versions", "Enter")
    await page.tab.get_by_text("This file has no earlier versions.").wait_for()
    await page.tab.keyboard.press("Escape")
    await press("button", "Rename", "Enter")
    await page.tab.keyboard.type("final\n")
    await wait_for_names(page, "final.txt")


async def list_violations(page: FileSharePage, view: str) -> list[Any]:
    """Return what axe-core finds serious in each theme, on a phone and on a desktop."""
    tab = page.tab
    if not await tab.evaluate("'axe' in window"):
        await tab.evaluate(AXE.read_text("utf-8") + ";0")
    violations = []
    for theme, width in (("dark", 1040), ("light", 1040), ("dark", WIDTH), ("light", WIDTH)):
        await tab.set_viewport_size({"width": width, "height": 740})
        await tab.emulate_media(color_scheme=theme)
        await tab.evaluate(PAINTED)
        if directory := os.environ.get("COLLA_SCREENSHOTS"):
            await tab.screenshot(path=Path(directory) / f"files-{view}-{theme}-{width}.png")
        violations += [(view, theme, width, *found) for found in await tab.evaluate(SERIOUS)]
        assert await tab.evaluate("document.documentElement.scrollWidth") <= width, view
    return violations


async def test_axe_finds_nothing_serious(folder: SharedFolder, page: FileSharePage, tmp_path: Path) -> None:
    tab = page.tab
    await folder.send("MKCOL", "Photos")
    await folder.save("beach.jpg", make_photo())
    await folder.save("song.wav", make_song())
    await folder.save("Minutes of the meeting about the long and winding name.txt", b"Draft", b"We agreed.")
    await folder.save("old.odt", b"old")
    await folder.send("DELETE", "old.odt")
    await tab.emulate_media(reduced_motion="reduce")
    await tab.reload()
    violations = []

    async def check(view: str, shown: Locator) -> None:
        await shown.first.wait_for()
        violations.extend(await list_violations(page, view))

    await check("grid", page.tile("beach.jpg"))
    await page.tap("Show as list")
    await check("list", tab.locator("time"))
    await page.tap("Search")
    await tab.get_by_role("searchbox").fill("ng")
    await check("search", tab.get_by_role("listitem"))
    await page.answer("Close")
    await page.tile("beach.jpg").tap()
    await check("viewer", tab.locator("dialog img"))
    await visit(page, f"{folder.name}/")
    await page.tile("song.wav").tap()
    await check("player", tab.locator("audio"))
    await visit(page, f"{folder.name}/")
    await page.tile("Minutes").tap()
    await check("text", tab.locator("dialog pre"))
    await page.tap("Edit")
    await check("editor", tab.get_by_label("Text of the file"))
    await visit(page, f"{folder.name}/")
    await page.tap("Network drive")
    await check("drive", tab.get_by_text("rclone mount"))
    await page.answer("OK")
    (tmp_path / "beach.jpg").write_bytes(make_photo())
    await page.choose([tmp_path / "beach.jpg"])
    await check("replace", tab.get_by_text("exists already"))
    await page.answer("Keep both")
    await check("uploaded", page.tile("beach (2).jpg"))
    await visit(page, f"{folder.name}/Missing/")
    await check("missing", tab.get_by_text("There is nothing at this address."))
    await visit(page, f"{folder.name}/")
    await page.tap("Trash")
    await tab.get_by_text("Earlier versions of files").tap()
    await check("trash", tab.get_by_role("listitem"))
    await page.tap("Empty trash")
    await check("question", tab.get_by_text("Nobody can put"))
    await choose_action(page, "Minutes", "Versions")
    await check("versions", tab.get_by_role("listitem"))
    await page.answer("Close")
    await check("select", tab.get_by_role("checkbox", checked=True))
    await page.tap("Rename")
    await check("rename", tab.get_by_label("New name"))
    await tab.get_by_label("New name").fill("beach.jpg")
    await page.answer("Rename")
    await check("refusal", tab.get_by_text("Could not rename"))
    assert not violations, "\n".join(map(str, violations))


@pytest.mark.skipif(
    not (shutil.which("rclone") and os.access("/dev/fuse", os.W_OK)), reason="rclone or FUSE is missing"
)
async def test_the_pages_command_mounts_a_drive_that_keeps_trees_and_dates(
    app: RecipeProcess, folder: SharedFolder, page: FileSharePage, tmp_path: Path
) -> None:
    async def run(script: str) -> None:
        shell = await asyncio.create_subprocess_shell(
            script, cwd=tmp_path, env=os.environ | {"HOME": str(tmp_path)}
        )
        assert await shell.wait() == 0, script

    await page.tap("Network drive")
    command = await page.tab.locator("dialog pre").inner_text()
    assert command.partition("--webdav-vendor")[2] in GUIDE.read_text("utf-8").replace("\\\n    ", "")
    tree = make_tree(tmp_path / "Club", 4)
    dated = read_tree(tmp_path / "Club", with_times=True)
    stored = app.log.with_name("data") / folder.name
    mounted = tmp_path / "files" / folder.name
    await folder.save("news.txt", b"old")
    await run(f"{command} --log-file {tmp_path}/log")
    try:
        await run(f"cp -r --preserve=timestamps Club {mounted} && grep old {mounted}/news.txt")
        await folder.save("news.txt", b"new")
        await eventually(
            lambda: read_tree(stored / "Club", with_times=True) == dated, "the files arrive with their dates"
        )
        await eventually(
            lambda: asyncio.to_thread(has_content, mounted / "news.txt", b"new"), "the drive shows a save"
        )
        await run(f"cp -r --preserve=timestamps {mounted}/Club back && rm -r {mounted}/Club")
    finally:
        await run("fusermount3 -uz files || fusermount -uz files")
    assert read_tree(tmp_path / "back", with_times=True) == dated
    assert "ERROR" not in (tmp_path / "log").read_text()
    await page.answer("OK")
    await page.put_back("Club")
    assert read_tree(stored / "Club") == tree
