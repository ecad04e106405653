"""A program that believes itself at one address is used at another."""

from __future__ import annotations

import pytest
from aiohttp import web

from colla.access.http1 import AnswerHead
from colla.access.translation import Translation

HOME, PHONE = "https://blog.example.org", "http://192.168.1.5:20001"
PAGE = (
    r'<a href="{at}/a"><img srcset="{at}/1 2x, {at}/2 3x"><script>x={{"api":"{escaped}\/api",'
    r'"draft":"<a href=\"https:\/\/blog.example.org\">"}}</script><input value="https://blog.example.org">'
    r'<a href="https://blog.example.org.evil/">see https://blog.example.org'
)


def page_at(address: str) -> str:
    return PAGE.format(at=address, escaped=address.replace("/", "\\/"))


@pytest.mark.parametrize("times", [1, 2000])
async def test_the_program_sees_its_home_and_the_browser_what_it_asked_for(access, group, times):
    seen = {}

    async def program(request: web.Request) -> web.Response:
        seen.update(request.headers)
        headers = {"Location": f"{HOME}/in?next={HOME}/"}
        return web.Response(text=page_at(HOME) * times, content_type="text/html", headers=headers)

    group.locate_only(await group.add(program), home=HOME)
    asked = f"http://blog.localhost:{access.port}"
    headers = {"Origin": asked, "Referer": f"{asked}/form", "Accept": "text/html"}
    async with access.ask(method="POST", headers=headers) as answer:
        assert answer.headers["Location"] == f"{asked}/in?next={HOME}/"
        assert await answer.text() == page_at(asked) * times
    assert (seen["Host"], seen["Origin"], seen["Referer"]) == ("blog.example.org", HOME, f"{HOME}/form")
    assert (seen["X-Forwarded-Host"], seen["X-Forwarded-Proto"]) == ("blog.example.org", "https")
    async with access.ask() as answer:
        assert await answer.text() == page_at(HOME) * times, "what a program fetches stays as it is"


def test_a_page_may_be_cut_anywhere():
    page = page_at(HOME).encode()
    for at in range(len(page)):
        one = Translation(HOME, PHONE)
        assert one.page(page[:at], last=False) + one.page(page[at:], last=True) == page_at(PHONE).encode()


@pytest.mark.parametrize("origin", [HOME, PHONE + "0", PHONE + "@evil.example", "https://evil.example"])
def test_another_site_never_looks_like_the_home(origin):
    assert not Translation(HOME, PHONE).request([("Origin", origin)])[0][1].startswith(HOME)


def test_a_phone_can_keep_the_cookie():
    head = AnswerHead(200, "", [("Set-Cookie", "a=1; Domain=blog.example.org; Secure; HttpOnly")])
    assert Translation(HOME, PHONE).answer(head) == [("Set-Cookie", "a=1; HttpOnly")]
    assert Translation(HOME, "https://other.example").answer(head) == [
        ("Set-Cookie", "a=1; Secure; HttpOnly")
    ]


@pytest.mark.parametrize("link", [HOME, ""])
async def test_absolute_links_are_found_behind_a_redirect(access, group, link):
    async def program(request: web.Request) -> web.Response:
        if request.path == "/":
            raise web.HTTPFound(f"{HOME}/login")
        return web.Response(text=f'<a href="{link}/a">')

    group.locate_only(await group.add(program), home=HOME)
    assert await access.gateway.links_home("blog") == bool(link)
