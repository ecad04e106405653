"""The starter wiki fits a phone, shows text as typed, and keeps every edit when two people save at once."""

from __future__ import annotations

import asyncio
import base64
import html
import os
import re
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import aiohttp
import pytest
from dashboard_browser import needs_browser, open_browser
from playwright.async_api import Locator
from recipe_process import run_recipe

pytestmark = pytest.mark.nightly

ROUNDS = 20
PIXEL = base64.b64decode("R0lGODlhAQABAIAAAAAAAP///yH5BAEAAAAALAAAAAABAAEAAAIBRAA7")


@pytest.fixture(scope="module")
def wiki(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_recipe("wiki", tmp_path_factory.mktemp("wiki")) as app:
        yield app.url


@pytest.fixture
async def people(wiki: str) -> AsyncIterator[dict[str, aiohttp.ClientSession]]:
    def sign_in(name: str) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            wiki, headers={"X-Remote-User": name}, cookie_jar=aiohttp.CookieJar(unsafe=True)
        )

    async with sign_in("anna") as anna, sign_in("ben") as ben:
        yield {"anna": anna, "ben": ben}


def read_form(page: str) -> dict[str, str]:
    """Return the values that the editor on a page would submit."""
    form = dict(re.findall(r'name="(csrfmiddlewaretoken|current_revision|title)" value="([^"]*)"', page))
    (content,) = re.findall(r'(?s)<textarea name="content"[^>]*>(.*?)</textarea>', page)
    return form | {"content": html.unescape(content).strip(), "save": "1"}


async def read_page(person: aiohttp.ClientSession, path: str) -> str:
    async with person.get(path, raise_for_status=True) as response:
        return await response.text()


async def open_form(person: aiohttp.ClientSession, path: str) -> dict[str, str]:
    return read_form(await read_page(person, path))


async def submit(person: aiohttp.ClientSession, path: str, form: dict[str, str]) -> dict[str, str] | None:
    """Return None if the wiki acknowledges the form, or else the form that it asks to review."""
    async with person.post(path, data=form, allow_redirects=False, raise_for_status=True) as response:
        return None if response.status == 302 else read_form(await response.text())


@pytest.mark.parametrize("pages", [("minutes", "minutes"), ("cakes", "games")])
async def test_two_people_who_save_at_once_both_keep_their_edits(
    people: dict[str, aiohttp.ClientSession], pages: tuple[str, str]
) -> None:
    anna = people["anna"]
    for page in set(pages):
        form = await open_form(anna, "/_create/") | {"title": page, "slug": page, "content": "Notes"}
        assert await submit(anna, "/_create/", form) is None
    paths = {name: f"/{page}/_edit/" for name, page in zip(people, pages, strict=True)}

    for number in range(ROUNDS):
        forms = {name: await open_form(people[name], path) for name, path in paths.items()}
        for name, form in forms.items():
            form["content"] += f"\r\n{name} {number}"
        reviews = await asyncio.gather(*(submit(people[name], paths[name], forms[name]) for name in people))
        assert reviews.count(None) == len(set(pages)), "only one of two saves of a page is acknowledged"
        for name, review in zip(people, reviews, strict=True):
            assert review is None or await submit(people[name], paths[name], review) is None

    for name, path in paths.items():
        lines = (await open_form(anna, path))["content"].splitlines()
        assert [line for line in lines if name in line] == [f"{name} {number}" for number in range(ROUNDS)]


async def test_an_image_that_is_uploaded_during_an_edit_does_not_hide_a_conflict(
    people: dict[str, aiohttp.ClientSession],
) -> None:
    anna = people["anna"]
    ben = people["ben"]
    path = "/trip/_edit/"
    form = await open_form(anna, "/_create/") | {"title": "trip", "slug": "trip", "content": "Notes"}
    assert await submit(anna, "/_create/", form) is None
    draft = await open_form(anna, path)
    assert await submit(ben, path, await open_form(ben, path) | {"content": "Notes\r\nben"}) is None

    upload = aiohttp.FormData()
    upload.add_field("csrfmiddlewaretoken", draft["csrfmiddlewaretoken"])
    upload.add_field("unsaved_article_title", "trip")
    upload.add_field("unsaved_article_content", "Notes\r\nanna")
    upload.add_field("image", PIXEL, filename="pixel.gif")
    async with anna.post(f"{path}?f=form0", data=upload, raise_for_status=True) as response:
        assert response.history, "the wiki has accepted the image"
        draft = read_form(await response.text())

    review = await submit(anna, path, draft)
    assert review is not None
    assert set(review["content"].split()) == {"Notes", "anna", "ben"}

    # A new size of the image makes the formatting write to the database.
    async with anna.post("/trip/_preview/", data=review | {"content": "[image:1 size:large]"}) as preview:
        assert 'src="/.media/cache/' in await preview.text()


COSTLY_PAGES = {
    "time": "`" * 8000,
    "recursion": "- " * 2000 + "item",
    "memory": "[a] " * 3000 + "\r\n\r\n[a]: http://example.org/" + "x" * 1_000_000,
}


@pytest.mark.parametrize("page", COSTLY_PAGES)
async def test_a_page_that_cannot_be_formatted_is_shown_as_text_and_can_be_repaired(
    people: dict[str, aiohttp.ClientSession], page: str
) -> None:
    anna = people["anna"]
    content = f"needle <script>\r\n\r\n{COSTLY_PAGES[page]}"
    form = await open_form(anna, "/_create/") | {"title": page, "slug": page, "content": content}
    assert await submit(anna, "/_create/", form) is None

    for view in await asyncio.gather(*(read_page(anna, f"/{page}/") for _ in range(10))):
        assert "shown as plain text" in view
        assert "needle &lt;script&gt;" in view
    assert "<strong>needle</strong> &lt;script&gt;" in await read_page(anna, "/_search/?q=Needle")
    form = await open_form(anna, f"/{page}/_edit/")
    async with anna.post(f"/{page}/_preview/", data=form, raise_for_status=True) as preview:
        assert "shown as plain text" in await preview.text()

    assert await submit(anna, f"/{page}/_edit/", form | {"content": "*repaired*"}) is None
    assert "<em>repaired</em>" in await read_page(anna, f"/{page}/")


async def test_edits_that_are_too_costly_to_compare_are_both_kept(
    people: dict[str, aiohttp.ClientSession],
) -> None:
    anna = people["anna"]
    path = "/lists/_edit/"
    texts = ["\r\n".join(f"{'0' * 150}{end}" for _ in range(5000)) for end in "xy"]
    form = await open_form(anna, "/_create/") | {"title": "lists", "slug": "lists", "content": "Notes"}
    assert await submit(anna, "/_create/", form) is None
    form = await open_form(anna, path)
    assert await submit(anna, path, form | {"content": texts[0]}) is None

    review = await submit(anna, path, form | {"content": texts[1]})
    assert review is not None
    assert review["content"].count("0x") == review["content"].count("0y") == 5000
    assert await submit(anna, path, review | {"content": texts[1]}) is None
    revision = (await open_form(anna, path))["current_revision"]
    assert (await read_page(anna, f"/_revision/diff/{revision}/")).count("0y") == 5000


@needs_browser
async def test_the_text_begins_at_the_top_of_a_phone_and_no_page_is_wider(wiki: str) -> None:
    async with open_browser() as browser:
        tab = browser.tab
        await tab.context.set_extra_http_headers({"X-Remote-User": "anna"})
        await browser.set_screen("light", 375, 700)
        await tab.goto(wiki)
        box = await tab.get_by_text("Welcome to").bounding_box()
        assert box and box["y"] < 700 / 5
        for path in ("", "_edit/", "_history/", "_dir/", "_search/?q=Welcome", "_plugin/globalhistory/"):
            response = await tab.goto(f"{wiki}/{path}")
            assert response and response.ok, path
            assert await tab.evaluate("document.documentElement.scrollWidth") <= 375, path


@asynccontextmanager
async def show_text(
    wiki: str, anna: aiohttp.ClientSession, text: str, button: str = "Save changes"
) -> AsyncIterator[Locator]:
    """Type `text` into a new page on a phone, press `button`, and yield the formatted text."""
    slug = f"page-{uuid.uuid4().hex}"
    form = await open_form(anna, "/_create/") | {"title": "Notes", "slug": slug}
    assert await submit(anna, "/_create/", form) is None
    async with open_browser() as browser:
        await browser.tab.context.set_extra_http_headers({"X-Remote-User": "anna"})
        # In a tab of its own, because Chromium logs an error for a pattern in django-wiki's form.
        tab = await browser.tab.context.new_page()
        await tab.set_viewport_size({"width": 390, "height": 740})
        await tab.goto(f"{wiki}/{slug}/_edit/")
        await tab.locator(".markItUpContainer textarea").fill(text)
        await tab.get_by_role("button", name=button).first.click()
        frame = tab.frame_locator("[name=previewWindow]") if button == "Preview" else tab
        await frame.locator(".wiki-article").wait_for()
        if screenshots := os.environ.get("COLLA_SCREENSHOTS"):
            await tab.wait_for_load_state()
            await tab.screenshot(
                path=f"{screenshots}/wiki-{slug}.png", animations="disabled", caret="initial"
            )
        yield frame.locator(".wiki-article")


@needs_browser
@pytest.mark.parametrize("button", ["Preview", "Save changes"])
async def test_line_breaks_lists_and_links_appear_as_they_were_typed(
    wiki: str, people: dict[str, aiohttp.ClientSession], button: str
) -> None:
    text = (
        "milk\neggs\n\nPack:\n- [ ] tent\n- [x] map\n\nThen:\n1. drive\n2. walk\n\nBorn in\n1984. Yes.\n\n"
        "[[Home]] [[home|back]] [[Nowhere]] `[[code]]`\n\n```\na\n- [ ] [[b]]\n```"
    )
    async with show_text(wiki, people["anna"], text, button) as page:
        assert {
            "lines": await page.locator("p").first.inner_text(),
            "boxes": [await box.is_checked() for box in await page.get_by_role("checkbox").all()],
            "steps": await page.locator("ol li").all_inner_texts(),
            "links": await page.locator("a[href='/']").all_inner_texts(),
            "missing": await page.locator("a.wiki-broken").all_inner_texts(),
            "code": [code.strip() for code in await page.locator("code").all_inner_texts()],
        } == {
            "lines": "milk\neggs",
            "boxes": [False, True],
            "steps": ["drive", "walk"],
            "links": ["Home", "back"],
            "missing": ["Nowhere"],
            "code": ["[[code]]", "a\n- [ ] [[b]]"],
        }


@needs_browser
async def test_a_link_to_a_missing_page_creates_it_and_then_leads_to_it(
    wiki: str, people: dict[str, aiohttp.ClientSession]
) -> None:
    titles = ["Crème brûlée", "Anna's Q&A?", "2027", "買い物", "旅行", "Admin"]
    text = " ".join(f"[[{title}]]" for title in [*titles, "CREME  brulee"])
    async with show_text(wiki, people["anna"], text) as page:
        tab = page.page
        start = tab.url
        assert await page.locator("a.wiki-broken").count() == len(titles) + 1
        addresses = []
        for title in titles:
            await page.get_by_role("link", name=title, exact=True).click()
            await tab.locator(".markItUpContainer").wait_for()
            await tab.get_by_role("button", name="Create article").click()
            await tab.get_by_role("heading", name=title, exact=True).wait_for()
            addresses.append(tab.url)
            await tab.goto(start)
        links = await page.locator("a:not(.wiki-broken)").evaluate_all("links => links.map(a => a.href)")
        assert links == [*addresses, f"{wiki}/creme-brulee/"]


@needs_browser
async def test_links_and_checklists_carry_no_script(
    wiki: str, people: dict[str, aiohttp.ClientSession]
) -> None:
    attack = '"><img src=x onerror=alert(1)>'
    text = (
        f"[[{attack}]] [[Home|{attack}]] [[javascript:alert(1)]] [[//example.org]]\n"
        '[[Home]]{: onclick="alert(1)" href="javascript:alert(1)"}\n\n'
        '- [x] <input type="checkbox" autofocus onfocus="alert(1)" form="article_edit_form">\n'
        '- [ ] <input type="image" src="x" formaction="javascript:alert(1)"> <input type="password">'
    )
    async with show_text(wiki, people["anna"], text) as page:
        names = await page.locator("*").evaluate_all("all => all.flatMap(one => one.getAttributeNames())")
        assert set(names) <= {"class", "href", "type", "checked", "disabled"}
        assert await page.locator("input:not([type=checkbox]):visible").count() == 0
        assert set(await page.locator("[href]").evaluate_all("links => links.map(a => a.origin)")) == {wiki}
        await page.get_by_role("link", name=attack).first.click()
        assert await page.page.get_by_label("Title").input_value() == attack


async def test_a_pasted_title_fills_in_the_address(
    wiki: str, people: dict[str, aiohttp.ClientSession]
) -> None:
    async with show_text(wiki, people["anna"], "Notes") as page:
        tab = page.page
        await tab.goto(f"{wiki}/_create/")
        await tab.evaluate("new Promise(resolve => jQuery(resolve))")
        await tab.fill("#id_title", "Shopping list")
        assert await tab.input_value("#id_slug") == "shopping-list"


async def test_pictures_and_spreadsheets_can_be_attached(people: dict[str, aiohttp.ClientSession]) -> None:
    anna = people["anna"]
    path = "/_plugin/attachments/"
    for name in ("cat.png", "costs.xlsx"):
        token = re.findall(r'name="csrfmiddlewaretoken" value="([^"]*)"', await read_page(anna, path))[0]
        form = aiohttp.FormData({"csrfmiddlewaretoken": token, "save": "1"})
        form.add_field("file", b"content", filename=name)
        async with anna.post(path, data=form) as response:
            assert f"{name} was successfully added" in await response.text()
