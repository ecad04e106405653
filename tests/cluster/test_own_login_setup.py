"""A real node: an app with its own login is closed to strangers whenever its data may not be set up."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import msgspec
import pytest
from dashboard_browser import needs_browser, open_dashboard
from free_ports import pick_port
from msgspec.structs import replace
from real_nodes import FAILURE, RealNode, make_group
from sandboxes import needs_bubblewrap
from waiting import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.nightly, pytest.mark.timeout(600), needs_bubblewrap]

PROGRAM = """
import os, pathlib, wsgiref.simple_server
pathlib.Path("/data/started").touch()
def answer(environ, begin):
    begin("200 OK", [])
    return [environ.get("HTTP_X_COLLA_MEMBER", "anonymous").encode()]
wsgiref.simple_server.make_server("", int(os.environ["PORT"]), answer).serve_forever()
"""
DOMAIN = "vault.example.org"


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[RealNode]:
    (project := tmp_path / "vault").mkdir()
    (project / "app.py").write_text(PROGRAM)
    (made,) = await make_group(tmp_path, "hashing", 1, ("process",))
    try:
        await made.run_colla(
            "deploy", project, "--command", "python3 app.py", "--volume", "/data", "--own-login"
        )
        yield made
    finally:
        made.cut_power()


async def post(address: str, host: str, **headers: str) -> str | int:
    """Return as whom the app saw the request, or the status of an error."""
    async with aiohttp.request("POST", f"http://{address}/", headers={"Host": host, **headers}) as response:
        return await response.text() if response.ok else response.status


async def wait_until_open(address: str, host: str, **headers: str) -> None:
    async def is_open() -> bool:
        return await post(address, host, **headers) == "anonymous"

    await eventually(is_open, "the app gets an anonymous request")


async def get_state(node: RealNode, name: str = "vault") -> str:
    return (await node.ask(lambda client: client.get_service(name))).specification.own_login


async def test_a_domain_opens_after_the_setup_and_closes_with_older_data(
    node: RealNode, tmp_path: Path
) -> None:
    public = f"127.0.0.1:{pick_port()}"
    await node.run_colla("node", "contribute", "--gateway", public)
    await node.ask(lambda client: client.create_snapshot("vault", "fresh"))
    deployed = await node.run_colla("deploy", tmp_path / "vault", "--public", "--domain", DOMAIN)
    assert await post(public, DOMAIN) == await post(public, "vault.localhost") == 404
    await node.run_colla("deploy", tmp_path / "vault", "--unset", "own-login", code=FAILURE)
    assert "`colla service set vault --own-login ready" in deployed.text
    await node.run_colla("service", "set", "vault", "--own-login", "ready")
    await wait_until_open(public, DOMAIN)

    await node.ask(lambda client: client.create_snapshot("vault", "used"))
    await node.run_colla("restore", "vault@used", "--yes")
    assert await get_state(node) == "ready"
    clone = await node.ask(lambda client: client.clone_volume("vault"))
    assert await get_state(node, clone.name) == "setup"
    restored = await node.run_colla("restore", "vault@fresh", "--yes")
    assert "may not be set up" in restored.text
    assert await post(public, DOMAIN) == 404


@needs_browser
async def test_the_dashboard_ends_the_setup_and_an_extension_then_passes(node: RealNode) -> None:
    own = (await node.ask(lambda client: client.get_node())).gateway
    extension = {"Origin": "moz-extension://1234"}
    assert await post(own, "vault.localhost", **extension) == 403
    async with open_dashboard(node) as browser:
        await browser.tab.get_by_role("link", name="Finish set-up vault").click()
        await browser.wait_for_text("travel unencrypted")
        await browser.check_accessibility("own-login-setup")
        await browser.confirm("Set-up is done")
        await browser.button("Offer it from this computer").wait_for()
        assert await browser.tab.get_by_text(".local:").count() == 0
        await wait_until_open(own, "vault.localhost", **extension)
        assert await post(own, "vault.localhost", Origin="https://evil.example") == 403
        assert await post(own, "vault.localhost", Via="1.1 proxy", **extension) == 403

        # This node has no LAN. `test_phones.py` checks what a real gateway reports.
        info = await node.ask(lambda client: client.get_own_login("vault"))
        offered = msgspec.to_builtins(replace(info, lan_gateways=("attic",), findings=info.findings[:1]))
        await browser.tab.route("**/own-login", lambda route: route.fulfill(json=offered))
        await browser.wait_for_text(info.lan_url)
        await browser.check_accessibility("own-login-ready")
        await browser.tab.unroute("**/own-login")
        await browser.confirm("Close it to these apps")
        await browser.button("Set-up is done").wait_for()
        assert await post(own, "vault.localhost", **extension) == 403
        await browser.button("It has no login").click()
        await browser.button("It has its own login").wait_for()

        for app, is_proposed in (("vaultwarden", True), ("bookstack", False)):
            await browser.open(node, f"app/{app}")
            assert await browser.tab.get_by_label("It has its own login").is_checked() == is_proposed
