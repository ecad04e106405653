"""The dashboard's actions on services and on the group, in Chromium, against one real group."""

from __future__ import annotations

from pathlib import Path

import pytest
from dashboard_browser import needs_browser, open_dashboard
from dashboard_group import make_site
from real_nodes import RealNode, deploy, everything, fetch_front_page
from waiting import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.nightly, needs_browser]


async def test_a_service_is_rolled_back(tmp_path: Path) -> None:
    attic = RealNode(tmp_path, "attic")
    attic.create_group("book-club", "hashing", everything())
    try:
        await attic.up()
        for content in ("first", "second"):
            await deploy(attic, make_site(tmp_path, content), "blog", 1)
        async with open_dashboard(attic, "service/blog") as browser:
            await browser.wait_for_text("Desired replicas")
            await browser.check_accessibility("service")
            await browser.tab.get_by_role("link", name="Versions").click()
            await browser.confirm("Roll back")
            await browser.wait_for_text("was restored")
            await browser.check_accessibility("versions")
            await browser.open(attic, "settings")
            await browser.wait_for_text("Resource limits")
            await browser.check_accessibility("settings")

        async def serves_first() -> bool:
            return await fetch_front_page(attic, "blog") == "first"

        await eventually(serves_first)
    finally:
        attic.cut_power()
