"""In a browser, Anna restores her wiki after a purge and a takeover, and Ben frees its space."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from dashboard_browser import DashboardBrowser, needs_browser, open_dashboard
from playwright.async_api import Locator
from waiting import eventually
from wiki_club import ORIGINAL, Club, read_archive, start_club

pytestmark = [pytest.mark.cluster, pytest.mark.nightly, needs_browser]


@pytest.fixture
async def club(tmp_path: Path) -> AsyncIterator[Club]:
    async with start_club(tmp_path) as started:
        yield started


def find_point(browser: DashboardBrowser, detail: str) -> Locator:
    """Return the oldest listed restore point whose details contain `detail`."""
    return browser.tab.locator("li", has_text=detail).last


async def press_restore(point: Locator) -> str:
    """Open the confirmation of a restore point, and return its question."""
    await point.get_by_role("button", name="Restore").click()
    return await point.get_by_role("group").inner_text()


async def test_the_dashboard_restores_exports_and_frees_restore_points(club: Club, tmp_path: Path) -> None:
    attic = club.nodes["attic"]
    shed = await club.join("shed", "ben")
    await club.create_wiki()
    await club.colla("laptop", "rm wiki --purge --yes")
    await club.wait_until_purged()
    await club.wait_for_point("attic", node="shed", reason="removal")
    assert "purged your service" not in await club.colla("shed", "status")

    async with open_dashboard(attic) as browser:
        tab = browser.tab
        await browser.wait_for_text("ida on laptop purged your service wiki")
        await browser.check_accessibility("purge-warning")
        await tab.get_by_role("link", name="Show restore points").click()
        point = find_point(browser, "Before its removal · on shed")
        question = await press_restore(point)
        assert "as a new service" in question and "shed supplies the program" in question
        await browser.check_accessibility("restore-points")
        await point.get_by_role("button", name="Restore").click()
        await browser.wait_for_text("Restored wiki.")
        await browser.wait_for_text("of data and 0 stored keys, from")
        await browser.check_accessibility("restore-outcome")
        await club.wait_for_page("attic", ORIGINAL)
        assert "purged your service" not in await club.colla("attic", "status")

        # Ida takes the restored service. Anna finds her own state of it from its page.
        await club.colla("laptop", "service set wiki --owner ida")
        await club.wait_for_point("attic", node="attic", reason="transfer", restores_in_place=False)
        await eventually(lambda: club.request("laptop", data=b"vandalized"))
        await browser.open(attic, "service/wiki/restore")
        await tab.get_by_role("link", name="Show restore points").click()
        point = find_point(browser, "Before a change of owner · on attic")
        assert "supplies the program" not in await press_restore(point)
        await point.get_by_role("button", name="Restore").click()
        await browser.wait_for_text("Restored wiki-old.")
        await club.wait_for_page("attic", ORIGINAL, "wiki-old")

        # Once the service is hers again, the same restore point replaces its data, on other allowed nodes.
        await club.colla("laptop", "service set wiki --owner anna")
        await club.wait_for_point("attic", node="attic", reason="transfer", restores_in_place=True)
        await club.colla("attic", "service runs-on wiki mine")
        await club.wait_for_page("attic", "first sesame vandalized")
        await browser.open(attic, "restore-points/wiki")
        assert "data, program and secrets" in await press_restore(point)
        await point.get_by_role("button", name="Restore").click()
        await browser.wait_for_text("Get the later data back")
        await club.wait_for_page("attic", ORIGINAL)
        await browser.wait_for_text("owned by ida")
        await browser.check_accessibility("restore-points-restored")

        # Ben cannot restore the purged service, but its space on his computer is his.
        purged = (await club.list_points("shed", reason="removal"))[-1]["service_id"]
        await browser.open(shed, "restore-points")
        card = tab.locator("section", has_text="This computer keeps them for anna").last
        await card.get_by_text("on this computer, together with").wait_for()
        assert await browser.button("Restore").count() == 0
        async with tab.expect_download() as download:
            await card.get_by_role("button", name="Export").first.click()
        await (await download.value).save_as(tmp_path / "wiki.tar")
        contents = read_archive(tmp_path / "wiki.tar").values()
        assert b"precious" in contents and not any(b"sesame" in content for content in contents)
        await card.get_by_role("button", name="Free the space").click()
        await browser.check_accessibility("restore-points-free")
        await card.get_by_role("group", name="anna may need").get_by_text("Free the space").click()
        await browser.wait_for_text("were deleted from this computer")
        assert await club.list_points("shed", service_id=purged) == []
        assert {found["node"] for found in await club.list_points("attic", service_id=purged)} == {"attic"}
