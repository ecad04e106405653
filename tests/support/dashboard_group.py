"""A real group of three nodes with three sites and a browser, for dashboard tests and `make screenshots`."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace
from playwright.async_api import Page, async_playwright
from real_nodes import RealNode, deploy, everything, get_replica_locations, sees_nodes
from waiting import eventually

from colla.api import types

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
MEMBERS = {"attic": "anna", "cellar": "ben", "kitchen-pi": "cleo"}
SITES = ("books", "photos", "recipes")
PAGES = {
    "overview": "",
    "service": "service/books",
    "members": "members",
    "settings": "settings",
    "deploy": "deploy",
}
SCREENS = (("light", 1040), ("dark", 1040), ("light", 375))


@dataclass
class DashboardGroup:
    """The nodes of a group by name, and the browser tab that shows their dashboard."""

    nodes: dict[str, RealNode]
    tab: Page

    async def visit(self, place: str, at: str = "attic") -> None:
        """Open the dashboard route `place` on the node named `at`."""
        port = (await self.nodes[at].ask(lambda client: client.get_node())).gateway.rpartition(":")[2]
        await self.tab.goto("about:blank")
        await self.tab.goto(f"http://localhost:{port}/#/{place}")
        await self.tab.locator("h1").wait_for()

    async def set_screen(self, theme: str, width: int, height: int = 760) -> None:
        """Set the color scheme and the viewport size in pixels."""
        await self.tab.emulate_media(color_scheme=theme)
        await self.tab.set_viewport_size({"width": width, "height": height})

    async def wait_for_placement(self, service: str, count: int) -> set[str]:
        """Wait until the service runs on exactly `count` nodes, and return their names."""

        async def found() -> set[str] | None:
            places = set(await get_replica_locations(self.nodes["attic"], service))
            return places if len(places) == count else None

        return await eventually(found, f"{service} runs on {count}")


def make_site(base: Path, name: str) -> Path:
    """Create a static site whose front page contains only `name`."""
    (base / name).mkdir()
    (base / name / "index.html").write_text(name)
    return base / name


@asynccontextmanager
async def dashboard_group(base: Path) -> AsyncIterator[DashboardGroup]:
    """Start the group. Each member deploys one site, which runs on the nodes of the other two members."""
    # Releases must not be installed in the developer's account.
    nodes = {name: RealNode(base, name, ("env", f"XDG_DATA_HOME={base}")) for name in MEMBERS}
    attic, *others = nodes.values()
    try:
        attic.create_group("book-club", "hashing", everything())
        await attic.up()
        for node in others:
            invitation = await attic.ask(lambda client: client.create_invite(types.InviteRequest()))
            node.prepare_to_join(invitation.join_token, everything(), MEMBERS[node.name])
        await asyncio.gather(*(node.up() for node in others))
        async with async_playwright() as playwright:
            options = ["--no-sandbox", "--no-proxy-server", "--disable-gpu"]
            browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=options)
            context = await browser.new_context(
                permissions=["clipboard-read", "clipboard-write"], locale="en-GB"
            )
            # The test's overall timeout allows for a busy machine, but Playwright's timeout does not.
            context.set_default_timeout(0)
            club = DashboardGroup(nodes, await context.new_page())
            for node, name in zip(nodes.values(), SITES, strict=True):
                await eventually(lambda one=node: sees_nodes(one, len(nodes)))
                not_own = replace(everything(), denied_members=(MEMBERS[node.name],))
                await node.ask(lambda client, gives=not_own: client.contribute(gives))
                await deploy(node, make_site(base, name), name, 2)
                await club.wait_for_placement(name, 2)
                await node.ask(lambda client: client.contribute(everything()))
            yield club
            await browser.close()
    finally:
        for node in nodes.values():
            node.cut_power()
