"""A real group of three nodes with three sites and a browser, for dashboard tests and `make screenshots`."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from computers import Computer, deploy, everything, located, sees
from msgspec.structs import replace
from patience import eventually
from playwright.async_api import Page, async_playwright

from colla.client import types

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
PEOPLE = {"attic": "anna", "cellar": "ben", "kitchen-pi": "cleo"}
SITES = ("books", "photos", "recipes")
PAGES = {"home": "", "service": "service/books", "people": "people", "mine": "mine", "add": "add"}
LOOKS = (("light", 1040), ("dark", 1040), ("light", 375))


@dataclass
class Club:
    """The nodes of a group by name, and the browser tab that shows their dashboard."""

    computers: dict[str, Computer]
    tab: Page

    async def visit(self, place: str, at: str = "attic") -> None:
        """Open the dashboard route `place` on the node named `at`."""
        port = (await self.computers[at].ask(lambda client: client.node())).gateway.rpartition(":")[2]
        await self.tab.goto("about:blank")
        await self.tab.goto(f"http://localhost:{port}/#/{place}")
        await self.tab.locator("h1").wait_for()

    async def look(self, theme: str, width: int, height: int = 760) -> None:
        """Set the color scheme and the viewport size in pixels."""
        await self.tab.emulate_media(color_scheme=theme)
        await self.tab.set_viewport_size({"width": width, "height": height})

    async def places(self, service: str, count: int) -> set[str]:
        """Wait until the service runs on exactly `count` nodes, and return their names."""

        async def found() -> set[str] | None:
            places = set(await located(self.computers["attic"], service))
            return places if len(places) == count else None

        return await eventually(found, f"{service} runs on {count}")


def site(base: Path, name: str) -> Path:
    """Create a static site whose front page contains only `name`."""
    (base / name).mkdir()
    (base / name / "index.html").write_text(name)
    return base / name


@asynccontextmanager
async def book_club(base: Path) -> AsyncIterator[Club]:
    """Start the group. Each member deploys one site, which runs on the nodes of the other two members."""
    computers = {name: Computer(base, name) for name in PEOPLE}
    attic, *others = computers.values()
    try:
        attic.found("book-club", "hashing", everything())
        await attic.up()
        for computer in others:
            invitation = await attic.ask(lambda client: client.invite(types.InviteRequest()))
            computer.prepare(invitation.ticket, everything(), PEOPLE[computer.name])
        await asyncio.gather(*(computer.up() for computer in others))
        async with async_playwright() as playwright:
            options = ["--no-sandbox", "--no-proxy-server", "--disable-gpu"]
            browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=options)
            context = await browser.new_context(
                permissions=["clipboard-read", "clipboard-write"], locale="en-GB"
            )
            # The test's overall timeout allows for a busy machine, but Playwright's timeout does not.
            context.set_default_timeout(0)
            club = Club(computers, await context.new_page())
            for computer, name in zip(computers.values(), SITES, strict=True):
                await eventually(lambda one=computer: sees(one, len(computers)))
                not_own = replace(everything(), denied_members=(PEOPLE[computer.name],))
                await computer.ask(lambda client, gives=not_own: client.contribute(gives))
                await deploy(computer, site(base, name), name, 2)
                await club.places(name, 2)
                await computer.ask(lambda client: client.contribute(everything()))
            yield club
            await browser.close()
    finally:
        for computer in computers.values():
            computer.unplug()
