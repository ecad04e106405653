"""In the node's image, the user ID of a connection proves nothing, because the host's processes share it."""

from __future__ import annotations

from random import Random

import pytest
from aiohttp import web

from colla.gateway.port_forward import PortForwardManager
from colla.gateway.stages.authorize import LOGIN_PATH
from colla.model.errors import CollaError

pytestmark = pytest.mark.usefixtures("in_node_image")


async def greet(*_: object) -> web.Response:
    return web.Response(text="private")


@pytest.mark.parametrize("host", ["localhost", "blog.localhost"])
async def test_the_nodes_own_user_needs_a_login(open_access, group, host):
    await group.add(greet)
    access = await open_access(dashboard=greet)
    for path in ("/", LOGIN_PATH):
        async with access.ask(path, host=host) as answer:
            assert answer.headers.get("X-Colla-Error") == "login_required"
    code = access.gateway.authenticator.create_login_code()
    async with access.ask(f"{LOGIN_PATH}?code={code}", host=host) as answer:
        session = answer.headers["Set-Cookie"].partition(";")[0]
    async with access.ask(host=host, headers={"Cookie": session}) as answer:
        assert await answer.text() == "private"


@pytest.mark.parametrize("open_forward", [PortForwardManager.open, PortForwardManager.open_shared])
async def test_no_port_is_forwarded(group, open_forward):
    await group.add(greet)
    forwards = PortForwardManager(group, group, Random(1))
    with pytest.raises(CollaError, match="container image"):
        await open_forward(forwards, "blog")
    assert not forwards.all
