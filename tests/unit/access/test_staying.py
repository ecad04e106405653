"""Replicas of a program remember: a visitor stays with one, and waits for its successor."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from aiohttp import web
from virtual_time import now_s

from colla.access.forwards import Forwards
from colla.access.interface import ITS_MEMBER


def saying(text: str, after_s: float = 0.0):
    async def answer(request: web.Request) -> web.Response:
        await asyncio.sleep(after_s + float(request.query.get("s", 0)))
        return web.Response(text=text + request.headers.get("Cookie", ""))

    return answer


async def text(access, *words, **options) -> str:
    async with access.ask(*words, **options) as answer:
        return await answer.text()


async def test_no_request_goes_to_another_however_slow_or_many_they_are(access, group):
    replicas = [await group.add(saying(name)) for name in "abc"]
    group.locate_only(*replicas, remembers=True)
    await asyncio.gather(*(text(access, f"/?s={seconds}") for seconds in range(12)))
    assert sorted(len(one.requests) for one in replicas) == [0, 0, 12]


async def test_a_cookie_leads_back_from_any_gateway_and_the_program_never_sees_it(open_access, group):
    near, far = await group.add(saying("near")), await group.add(saying("far "), near=1.0)
    group.locate_only(far, remembers=True)
    async with (await open_access()).ask() as answer:
        cookie = {"Cookie": answer.headers["Set-Cookie"].partition(";")[0] + "; own=1"}
    group.locate_only(near, far, remembers=True)
    other = await open_access()
    assert [await text(other), await text(other, headers=cookie), await text(other)] == [
        "near",
        "far own=1",
        "near",
    ]


@pytest.mark.parametrize("fault", ["refuse", "hang_open"])
async def test_who_had_to_move_stays_with_the_next(access, group, fault):
    near, far = await group.add(saying("near")), await group.add(saying("far"), near=1.0)
    group.locate_only(near, far, remembers=True)
    near.fault = fault
    assert await text(access, method="POST") == "far"
    near.fault = ""
    await asyncio.sleep(30)
    assert await text(access) == "far"


async def test_a_connection_that_breaks_is_no_death(access, group):
    async def breaking(request: web.Request) -> web.Response:
        request.transport.abort()
        return web.Response()

    near, far = await group.add(breaking), await group.add(saying("far"), near=1.0)
    group.locate_only(near, far, remembers=True)
    async with access.ask() as answer:
        assert answer.status == 502 and not far.requests


@pytest.mark.parametrize(("fault", "method"), [("refuse", "POST"), ("hang_open", "POST"), ("", "GET")])
async def test_a_request_waits_for_the_successor(access, group, fault, method):
    dead, successor = await group.add(saying("never", 1000)), await group.add(saying("next"))
    dead.fault = fault
    group.locate_only(dead, remembers=True, wanted=1)
    asking = asyncio.create_task(text(access, method=method))
    await asyncio.sleep(3.0)
    group.locate_only(remembers=True, wanted=1)
    await asyncio.sleep(1.7)
    group.locate_only(successor, remembers=True, wanted=1)
    assert await asking == "next"


async def test_but_for_five_seconds_only(access, group):
    group.locate_only(remembers=True, wanted=1)
    began = now_s()
    async with access.ask() as answer:
        assert answer.status == 503 and 5.0 <= now_s() - began < 5.5


async def test_connections_of_a_forward_stay_too(group):
    replicas = [await group.add(saying(name)) for name in "abc"]
    group.locate_only(*replicas, remembers=True)
    forwards = Forwards(group, group, Random(1))
    for _ in range(12):
        await (await forwards.reach("blog", ITS_MEMBER)).abort()
    assert sorted(one.opened for one in replicas) == [0, 0, 12]
