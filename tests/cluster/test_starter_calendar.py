"""The starter calendar's page edits events, also by keyboard, and no recurrence rule can hang it."""

import ast
import asyncio
import itertools
import json
import re
import subprocess
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from playwright.async_api import Locator, Route, expect
from support.dashboard.dashboard_browser import DashboardBrowser, needs_browser, open_browser
from support.programs.recipe_process import RecipeProcess, run_recipe

from colla.project.starter_apps import get_recipe_directory

pytestmark = pytest.mark.nightly

# Clocks go forward on March 10, 2030 in New York, and on March 31 in Berlin.
SPRING = {"start": "2030-03-01T00:00Z", "end": "2030-04-30T00:00Z", "zone": "Europe/Berlin"}
CHOIR = "DTSTART;TZID=Europe/Berlin:20300319T190000\nDURATION:PT2H\nRRULE:FREQ=WEEKLY;COUNT=4"
FOREIGN_LINES = """ATTENDEE;CN="Doe, Jo";PARTSTAT=ACCEPTED:mailto:jo@example.org
CATEGORIES:Music,Club\\, old
DESCRIPTION;LANGUAGE=en:One\\, two\\;\\nC:\\\\new 100%2C
URL:https://example.org/?a=1,2;b
X-APPLE-STRUCTURED-LOCATION;VALUE=URI;X-TITLE=Hall:geo:52.5,13.4
X-OTHER:a\\,b;c
BEGIN:VALARM
ACTION:DISPLAY
DESCRIPTION:Go
TRIGGER:-PT15M
END:VALARM"""
QUERY = """<calendar-query xmlns="urn:ietf:params:xml:ns:caldav"><prop xmlns="DAV:"><getetag/></prop>
<filter><comp-filter name="VCALENDAR"><comp-filter name="VEVENT">
<time-range start="20300301T000000Z" end="20300430T000000Z"/>
</comp-filter></comp-filter></filter></calendar-query>"""
TAB_STOPS_MAX = 60
LIST_PACKAGES = """
import importlib.metadata
for module, packages in importlib.metadata.packages_distributions().items():
    print(module, *packages)
"""


def join_numbers(first: int, last: int) -> str:
    return ",".join(map(str, range(first, last + 1)))


HOSTILE_RULES = {
    "secondly": "RRULE:FREQ=SECONDLY",
    "minutely": "RRULE:FREQ=MINUTELY;BYHOUR=3",
    "hourly": "RRULE:FREQ=HOURLY",
    "each-second-of-a-day": f"RRULE:FREQ=DAILY;BYMINUTE={join_numbers(0, 59)};BYSECOND={join_numbers(0, 59)}",
    "never-that-date": "RRULE:FREQ=DAILY;BYMONTH=2;BYYEARDAY=1",
    "no-second-match": "RRULE:FREQ=SECONDLY;BYSETPOS=2",
    "no-second-match-hourly": "RRULE:FREQ=HOURLY;BYSETPOS=2",
    "never-that-weekday": "RRULE:FREQ=HOURLY;INTERVAL=168;BYDAY=MO",
    "many-positions": f"RRULE:FREQ=YEARLY;BYSETPOS={join_numbers(2, 366)}",
    "excluded": "RRULE:FREQ=HOURLY\nEXRULE:FREQ=HOURLY",
}
REFUSED_RULES = {
    "february-30": "RRULE:FREQ=DAILY;BYMONTH=2;BYMONTHDAY=30",
    "many-values": f"RRULE:FREQ=DAILY;BYMONTHDAY={join_numbers(32, 9000)}",
}
"""vobject refuses these before they are stored."""


@dataclass
class CalendarClient:
    """Uses the calendar through CalDAV, as a phone does, and through the requests of its page."""

    session: aiohttp.ClientSession

    async def send(self, method: str, path: str, **more: Any) -> tuple[int, str]:
        async with self.session.request(method, path, **more) as response:
            return response.status, await response.text()

    async def put(self, name: str, lines: str, zone: str = "", status: int = 201) -> None:
        text = (
            f"BEGIN:VCALENDAR\nVERSION:2.0\nPRODID:-//test//EN\n{zone}BEGIN:VEVENT\nUID:{name}\n"
            f"SUMMARY:{name}\nDTSTAMP:20300101T000000Z\n{lines}\nEND:VEVENT\nEND:VCALENDAR\n"
        )
        assert (await self.send("PUT", f"/group/calendar/{name}.ics", data=text))[0] == status

    async def import_file(self, content: str | bytes) -> list[str]:
        """Return the title, the outcome and any reason for each entry."""
        entries: list[dict[str, str]] = []
        while True:
            status, text = await self.send("POST", f"/.web/import?first={len(entries)}", data=content)
            assert status == 200, text
            entries += json.loads(text)["entries"]
            if len(entries) == json.loads(text)["total"]:
                return [f"{entry['title']}: {entry.get('reason', entry['outcome'])}" for entry in entries]

    async def read_lines(self, href: str) -> list[str]:
        text = (await self.send("GET", f"/group/calendar/{href}"))[1]
        return text.replace("\r\n ", "").splitlines()

    async def list_events(self) -> list[dict[str, Any]]:
        async with self.session.get("/.web/events", params=SPRING, raise_for_status=True) as response:
            return await response.json()

    async def list_dates(self) -> list[str]:
        """Return the start in UTC and the title of each occurrence."""
        lines = []
        for event in await self.list_events():
            assert "problem" not in event
            for shown in event["occurrences"]:
                start = shown["start"][5:].replace("T", " ")
                if (parsed := datetime.fromisoformat(shown["start"])).tzinfo:
                    start = f"{parsed.astimezone(UTC):%m-%d %H:%MZ}"
                lines.append(f"{start} {shown['form']['title']}")
        return sorted(lines)

    async def change(self, day: str = "", status: int = 204, **change: Any) -> None:
        """Change the only stored event, or its occurrence on `day`."""
        (event,) = await self.list_events()
        if day:
            (shown,) = (shown for shown in event["occurrences"] if day in shown["start"])
            change["recurrence_id"] = shown["recurrence_id"]
        body = event["address"] | {"zone": SPRING["zone"]} | change
        answer = await self.send("POST", "/.web/events", json=body)
        assert answer[0] == status, answer


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecipeProcess]:
    with run_recipe("calendar", tmp_path_factory.mktemp("calendar")) as running:
        yield running


@pytest.fixture
async def calendar(app: RecipeProcess) -> AsyncIterator[CalendarClient]:
    async with aiohttp.ClientSession(app.url, headers={"X-Remote-User": "anna"}) as session:
        client = CalendarClient(session)
        yield client
        listing = (await client.send("PROPFIND", "/group/calendar/", headers={"Depth": "1"}))[1]
        for path in re.findall(r"/group/calendar/[^<]+", listing):
            assert (await client.send("DELETE", path))[0] < 300


@pytest.fixture
async def phone(app: RecipeProcess) -> AsyncIterator[DashboardBrowser]:
    """Yield a browser of a phone's size in Berlin on March 19, 2030, which confirms every question."""
    async with open_browser() as browser:
        tab = browser.tab
        await tab.context.set_extra_http_headers({"X-Remote-User": "anna"})
        devtools = await tab.context.new_cdp_session(tab)
        await devtools.send("Emulation.setTimezoneOverride", {"timezoneId": SPRING["zone"]})
        await tab.clock.set_fixed_time(datetime(2030, 3, 19, 10, tzinfo=UTC))
        await browser.set_screen("light", 375)
        tab.on("dialog", lambda question: question.accept())
        await tab.goto(app.url)
        yield browser


def build_times(start: str, end: str) -> dict[str, str]:
    return {"start": f"2030-{start}", "end": f"2030-{end}"}


def build_repeat(rule: str, until: str | None = None, count: int | None = None) -> dict[str, Any]:
    return {"repeat": {"rule": rule, "until": until, "count": count}}


async def edit(phone: DashboardBrowser, title: str, number: int, scope: str) -> None:
    await phone.tab.locator(".dhx_cal_data").get_by_text(title).nth(number).click()
    await phone.button(scope).click()


async def finish(phone: DashboardBrowser, button: str = "Save") -> None:
    await phone.button(button).click()
    await phone.tab.locator("#editor").wait_for(state="hidden")


@needs_browser
async def test_a_phone_creates_a_series_and_changes_one_date_and_all(
    calendar: CalendarClient, phone: DashboardBrowser
) -> None:
    tab = phone.tab
    await phone.button("New event").click()
    await phone.fill({"Title": "Choir", "Start time": "19:00"})
    await tab.get_by_label("Repeat").select_option("Weekly")
    await tab.get_by_label("Until").select_option("A date")
    await phone.fill({"Last date": "2030-04-09"})
    await finish(phone)
    assert await calendar.list_dates() == [
        "03-19 18:00Z Choir",
        "03-26 18:00Z Choir",
        "04-02 17:00Z Choir",
        "04-09 17:00Z Choir",
    ]
    (event,) = await calendar.list_events()
    assert "TZID:Europe/Berlin" in await calendar.read_lines(event["address"]["href"])

    await edit(phone, "Choir", 1, "Change only this date")
    await phone.fill({"Title": "Concert"})
    await finish(phone)
    await edit(phone, "Choir", 0, "Change only this date")
    await finish(phone, "Delete")
    await edit(phone, "Concert", 0, "Change the whole series")
    await phone.fill({"Title": "Singing", "Start date": "2030-03-21", "Start time": "20:00"})
    await finish(phone)
    assert await calendar.list_dates() == ["03-28 19:00Z Concert", "04-04 18:00Z Singing"]

    await edit(phone, "Concert", 0, "Change the whole series")
    await finish(phone, "Delete")
    assert await calendar.list_events() == []


@needs_browser
@pytest.mark.parametrize(
    ("rule", "shown", "days"),
    [
        ("FREQ=MONTHLY;BYDAY=3TU", "MONTHLY", ["03-19", "04-16"]),
        ("FREQ=MONTHLY;BYDAY=TU,WE;BYSETPOS=5", "custom", ["03-19", "04-16"]),
        ("FREQ=WEEKLY;INTERVAL=2;BYDAY=SU,TU;WKST=SU;COUNT=3", "WEEKLY", ["03-19", "03-31", "04-02"]),
        ("FREQ=WEEKLY;UNTIL=20300402T225959Z", "WEEKLY", ["03-19", "03-26"]),
    ],
)
async def test_a_new_time_keeps_the_rule_and_the_zone_of_another_app(
    calendar: CalendarClient, phone: DashboardBrowser, rule: str, shown: str, days: list[str]
) -> None:
    await calendar.put("call", f"DTSTART;TZID=America/New_York:20300319T190000\nRRULE:{rule}")
    await phone.tab.reload()
    await edit(phone, "call", 0, "Change the whole series")
    await phone.wait_for_text("These times are in the time zone America/New_York.")
    assert await phone.tab.get_by_label("Repeat").input_value() == shown
    await phone.fill({"Start time": "08:00"})
    await finish(phone)
    assert await calendar.list_dates() == [f"{day} 12:00Z call" for day in days]


async def test_changes_keep_what_other_clients_wrote(calendar: CalendarClient) -> None:
    await calendar.put("choir", f"{CHOIR}\n{FOREIGN_LINES}")
    before = await calendar.read_lines("choir.ics")
    await calendar.change(fields={"title": "Choir"})
    after = await calendar.read_lines("choir.ics")
    assert {*before} - {*after} == {"SUMMARY:choir", "DTSTAMP:20300101T000000Z"}

    await calendar.change("04-02", fields=build_times("04-03T10:00", "04-03T11:00"))
    await calendar.change(fields=build_times("03-19T18:00", "03-19T20:00"))
    after = await calendar.read_lines("choir.ics")
    names = tuple(re.findall(r"(?m)^(?!BEGIN|END)[A-Z-]+", FOREIGN_LINES))
    assert [after.count(line) for line in before if line.startswith(names)] == [2] * len(names)
    assert "RECURRENCE-ID;TZID=Europe/Berlin:20300402T180000" in after
    assert await calendar.list_dates() == [
        "03-19 17:00Z Choir",
        "03-26 17:00Z Choir",
        "04-03 08:00Z Choir",
        "04-09 16:00Z Choir",
    ]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        (build_times("03-19", "03-20"), ["03-19 choir", "04-02 Concert", "04-09 choir"]),
        (
            build_times("03-12T08:00", "03-12T09:00"),
            ["03-12 07:00Z choir", "03-19 07:00Z choir", "04-02 06:00Z Concert"],
        ),
        (
            build_repeat("FREQ=WEEKLY;BYDAY=TH", count=3),
            ["03-21 18:00Z choir", "04-04 17:00Z Concert"],
        ),
        (build_repeat("FREQ=WEEKLY", until="2030-03-30"), ["03-19 18:00Z choir", "04-02 17:00Z Concert"]),
        ({"repeat": None}, ["03-19 18:00Z choir"]),
    ],
    ids=["all-day", "earlier", "weekday", "shorter", "once"],
)
async def test_deleted_and_changed_dates_follow_their_series(
    calendar: CalendarClient, fields: dict[str, Any], expected: list[str]
) -> None:
    await calendar.put("choir", CHOIR)
    await calendar.change("03-26", deleted=True)
    await calendar.change("04-02", fields={"title": "Concert"})
    await calendar.change(fields=fields)
    assert await calendar.list_dates() == expected


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        (":20300326T180000Z", ["03-26 18:00Z", "04-09 17:00Z"]),
        (":20300326T190000", ["03-26 19:00:00", "04-09 19:00:00"]),
        (";VALUE=DATE:20300326", ["03-26", "04-09"]),
        (";TZID=W. Europe Standard Time:20300326T190000", ["03-26 18:00Z", "04-09 17:00Z"]),
        (";TZID=Our town:20300326T190000", ["03-26 18:00Z", "04-09 17:00Z"]),
    ],
    ids=["utc", "floating", "all-day", "outlook", "own-zone"],
)
async def test_an_event_that_begins_to_repeat_keeps_its_local_time(
    calendar: CalendarClient, start: str, expected: list[str]
) -> None:
    zone = (
        build_zone(start[6:].partition(":")[0], "FREQ=YEARLY;BYDAY=-1SU;BYMONTH=3") if "TZID" in start else ""
    )
    await calendar.put("gym", f"DTSTART{start}", zone)
    await calendar.change(fields=build_repeat("FREQ=WEEKLY", until="2030-04-09"))
    await calendar.change("04-02", deleted=True)
    await calendar.change("04-09", fields={"notes": "Bring a towel."})
    assert await calendar.list_dates() == [f"{day} gym" for day in expected]


def build_zone(name: str, summer_rule: str) -> str:
    return (
        f"BEGIN:VTIMEZONE\nTZID:{name}\nBEGIN:STANDARD\nDTSTART:16010101T030000\nTZOFFSETFROM:+0200\n"
        "TZOFFSETTO:+0100\nRRULE:FREQ=YEARLY;BYDAY=-1SU;BYMONTH=10\nEND:STANDARD\nBEGIN:DAYLIGHT\n"
        f"DTSTART:16010101T020000\nTZOFFSETFROM:+0100\nTZOFFSETTO:+0200\nRRULE:{summer_rule}\n"
        "END:DAYLIGHT\nEND:VTIMEZONE\n"
    )


async def test_a_refused_change_stores_nothing(calendar: CalendarClient) -> None:
    await calendar.put("choir", CHOIR)
    before = await calendar.read_lines("choir.ics")
    await calendar.change("03-26", 409, deleted=True, etag='"stale"')
    for fields in (
        build_times("03-19T18:00", "03-19T17:00"),
        build_repeat("FREQ=WEEKLY", until="2030-03-01"),
        build_repeat("FREQ=SECONDLY"),
    ):
        await calendar.change(status=409, fields=fields)
    assert await calendar.read_lines("choir.ics") == before


async def test_a_series_can_lose_its_last_date(calendar: CalendarClient) -> None:
    await calendar.put("choir", CHOIR)
    for day in ("03-19", "03-26", "04-02", "04-09"):
        await calendar.change(day, deleted=True)
    assert await calendar.list_dates() == []


async def test_old_series_are_within_the_limits(calendar: CalendarClient) -> None:
    await calendar.put("birthday", "DTSTART;VALUE=DATE:16040305\nRRULE:FREQ=YEARLY")
    await calendar.put("pills", "DTSTART:20100101T080000Z\nRRULE:FREQ=DAILY;UNTIL=20300301T080000Z")
    assert await calendar.list_dates() == ["03-01 08:00Z pills", "03-05 birthday"]


@pytest.mark.parametrize("name", [*REFUSED_RULES, "zone-secondly", "zone-hourly"])
async def test_an_impossible_rule_is_not_stored(calendar: CalendarClient, name: str) -> None:
    await calendar.put("choir", CHOIR)
    if name in REFUSED_RULES:
        await calendar.put(name, f"DTSTART:20300305T120000Z\n{REFUSED_RULES[name]}", status=400)
    else:
        lines = f"DTSTART;TZID={name}:20200305T120000\nRRULE:FREQ=DAILY;UNTIL=20310101T000000Z"
        await calendar.put(name, lines, build_zone(name, f"FREQ={name[5:].upper()}"), status=400)
    assert (await calendar.send("GET", f"/group/calendar/{name}.ics"))[0] == 404
    (choir,) = await calendar.list_events()
    assert len(choir["occurrences"]) == 4


@pytest.mark.parametrize("name", HOSTILE_RULES)
async def test_a_hostile_rule_hides_no_other_event_and_can_be_deleted(
    calendar: CalendarClient, name: str
) -> None:
    await calendar.put("choir", CHOIR)
    await calendar.put(name, f"DTSTART:20300305T120000Z\n{HOSTILE_RULES[name]}")
    status, found = await calendar.send("REPORT", "/group/calendar/", data=QUERY, headers={"Depth": "1"})
    assert status == 207 and "choir.ics" in found
    events = {event["form"]["title"]: event for event in await calendar.list_events()}
    assert len(events["choir"]["occurrences"]) == 4
    assert "repeats too often" in events[name]["problem"]
    deletion = events[name]["address"] | {"zone": "UTC", "deleted": True}
    assert (await calendar.send("POST", "/.web/events", json=deletion))[0] == 204
    assert len(await calendar.list_events()) == 1


@needs_browser
async def test_the_page_offers_to_delete_an_event_that_it_cannot_show(
    calendar: CalendarClient, phone: DashboardBrowser
) -> None:
    await calendar.put("choir", CHOIR)
    await calendar.put("ages", "DTSTART;VALUE=DATE:20200101\nDTEND;VALUE=DATE:35000101")
    await calendar.put("tick", "DTSTART:20200305T120000Z\nRRULE:FREQ=SECONDLY")
    await phone.tab.reload()
    await phone.wait_for_text("choir")
    await phone.wait_for_text("ages")
    await phone.button("Delete tick").click()
    await phone.tab.get_by_text("is not shown").wait_for(state="detached")
    assert (await calendar.send("GET", "/group/calendar/tick.ics"))[0] == 404


async def wait_for_focus(target: Locator) -> None:
    await target.and_(target.page.locator(":focus-visible")).wait_for()


async def tab_to(target: Locator) -> None:
    """Press Tab until `target` has the focus, and check that the focus can be seen."""
    await target.wait_for()
    for _ in range(TAB_STOPS_MAX):
        if await target.evaluate("element => element === document.activeElement"):
            assert await target.evaluate("element => getComputedStyle(element).outlineStyle") != "none"
            return
        await target.page.keyboard.press("Tab")
    pytest.fail(f"Tab does not reach {target}.")


async def press(target: Locator, key: str = "Enter") -> None:
    await tab_to(target)
    await target.page.keyboard.press(key)


def find_event(phone: DashboardBrowser, title: str) -> Locator:
    return phone.tab.locator("[data-event-id]", has_text=title)


async def wait_for_redraw(event: Locator) -> None:
    """Have the page load its events again, as it does every minute, and wait until it has replaced one."""
    element = await event.element_handle()
    await event.page.evaluate("dispatchEvent(new Event('focus'))")
    await element.wait_for_element_state("hidden")


@needs_browser
@pytest.mark.parametrize("view", ["Month", "Week", "List"])
async def test_the_keyboard_opens_changes_and_deletes_events(
    calendar: CalendarClient, phone: DashboardBrowser, view: str
) -> None:
    keyboard = phone.tab.keyboard
    await calendar.put("fair", "DTSTART;VALUE=DATE:20300321")
    await calendar.put("night", "DTSTART:20300322T210000Z\nDURATION:PT5H")
    await phone.tab.reload()
    await tab_to(find_event(phone, "fair"))
    await press(phone.button(view))
    await tab_to(find_event(phone, "night").last)
    await press(find_event(phone, "fair"), "Space")
    await wait_for_focus(phone.button("Cancel"))
    await wait_for_redraw(find_event(phone, "fair"))
    await keyboard.press("Escape")
    await wait_for_focus(find_event(phone, "fair"))
    await wait_for_redraw(find_event(phone, "fair"))
    await wait_for_focus(find_event(phone, "fair"))

    await press(phone.button("New event"))
    await keyboard.type("Lunch\n")
    await wait_for_focus(phone.button("New event"))
    await press(
        phone.tab.get_by_title("Lunch, Tuesday, 19 March 2030 at " + ("11:00" if view == "Week" else "12:00"))
    )
    await tab_to(phone.tab.get_by_label("Title"))
    await keyboard.type("Picnic\n")
    await wait_for_focus(find_event(phone, "Picnic"))
    await keyboard.press("Enter")
    await press(phone.button("Delete"))
    await wait_for_focus(phone.tab.get_by_role("group", name="2030"))
    assert await calendar.list_dates() == ["03-21 fair", "03-22 21:00Z night"]


@needs_browser
async def test_the_keyboard_reaches_other_months_and_dates_of_a_series(
    calendar: CalendarClient, phone: DashboardBrowser
) -> None:
    await calendar.put("choir", CHOIR)
    await press(phone.button("Next"))
    await phone.wait_for_text("April 2030")
    await wait_for_focus(phone.button("Next"))
    await press(phone.tab.get_by_title("choir, Tuesday, 9 April 2030 at 19:00"))
    await press(phone.button("Change only this date"))
    await press(phone.tab.get_by_label("Place"), "H")
    await phone.tab.keyboard.press("Enter")
    await wait_for_focus(phone.tab.get_by_title("choir, Tuesday, 9 April 2030 at 19:00"))
    await press(phone.button("Today"))
    await phone.wait_for_text("March 2030")
    await press(phone.button("Previous"))
    await phone.wait_for_text("February 2030")


@needs_browser
async def test_an_event_from_another_zone_is_shown_and_edited_in_that_of_the_reader(
    calendar: CalendarClient, phone: DashboardBrowser
) -> None:
    await calendar.put("call", "DTSTART;TZID=America/New_York:20300319T200000\nDURATION:PT1H")
    await phone.tab.reload()
    await find_event(phone, "call").click()
    assert await phone.tab.get_by_label("Start date").input_value() == "2030-03-20"
    assert await phone.tab.get_by_label("Start time").input_value() == "01:00"
    await phone.fill({"Start time": "15:00"})
    await finish(phone)
    await phone.tab.get_by_title("call, Wednesday, 20 March 2030 at 15:00").wait_for()
    lines = await calendar.read_lines("call.ics")
    assert "DTSTART;TZID=America/New_York:20300320T100000" in lines
    assert "DTEND;TZID=America/New_York:20300320T110000" in lines


@needs_browser
async def test_the_upload_of_radicales_page_imports_and_asks_for_no_user_name(
    app: RecipeProcess, calendar: CalendarClient, tmp_path: Path
) -> None:
    await calendar.put("choir", CHOIR)
    exported = tmp_path / "calendar.ics"
    exported.write_text((await calendar.send("GET", "/group/calendar/"))[1].replace("choir", "club"))

    async def identify_by_cookie(route: Route) -> None:
        """Do what the gateway does for a phone."""
        headers = await route.request.all_headers()
        if "cookie" in headers:
            await route.continue_(headers=headers | {"X-Remote-User": "anna"})
        else:
            await route.fulfill(status=403)

    async with open_browser() as browser:
        tab = browser.tab
        await tab.context.add_cookies([{"name": "token", "value": "anna", "url": app.url}])
        await tab.route("**/*", identify_by_cookie)
        async with tab.expect_response(lambda response: response.request.method == "PROPFIND") as probe:
            await tab.goto(f"{app.url}/.web/index.html")
        assert (await probe.value).ok, "the page would ask for a name"
        await press(tab.get_by_title("Upload an addressbook or calendar"))
        await tab.get_by_label("File:").set_input_files(exported)
        await browser.wait_for_text("Added 1 event.")
        await tab.unroute_all()
        await tab.context.set_extra_http_headers({"X-Remote-User": "anna"})
        await browser.check_accessibility("calendar-manage-import")
    assert "03-19 18:00Z club" in await calendar.list_dates()


def build_event(name: str, lines: str, uid: str | None = None) -> str:
    return f"BEGIN:VEVENT\nUID:{name if uid is None else uid}\nSUMMARY:{name}\n{lines}\nEND:VEVENT\n"


def build_file(*parts: str) -> str:
    return f"BEGIN:VCALENDAR\nVERSION:2.0\nPRODID:-//test//EN\n{''.join(parts)}END:VCALENDAR\n"


def build_invitation(day: str) -> str:
    return build_event("talk", f"RECURRENCE-ID:2030{day}T100000Z\nDTSTART:2030{day}T110000Z\nDURATION:PT1H")


NOON = "DTSTART:20300320T120000Z"
LUNCH = build_file(build_event("Büfett", NOON))
OWN_ZONE = build_zone("Customized Time Zone", "FREQ=YEARLY;BYDAY=-1SU;BYMONTH=3")
UNUSUAL_FILES: dict[str, tuple[str | bytes, list[str]]] = {
    "byte-order-mark": ("\ufeff" + LUNCH, ["03-20 12:00Z Büfett"]),
    "control-code": (LUNCH.replace("SUMMARY:", "SUMMARY:\v"), ["03-20 12:00Z Büfett"]),
    "fold-in-a-letter": (LUNCH.encode().replace(b"\xc3", b"\xc3\r\n "), ["03-20 12:00Z Büfett"]),
    "invitations": (
        build_file(build_invitation("0305"), build_invitation("0312")),
        ["03-05 11:00Z talk", "03-12 11:00Z talk"],
    ),
    "until-2099": (
        build_file(build_event("a", "DTSTART:20300428T080000Z\nRRULE:FREQ=DAILY;UNTIL=20991231T000000Z")),
        ["04-28 08:00Z a", "04-29 08:00Z a"],
    ),
    "until-that-day": (
        build_file(build_event("a", f"{NOON}\nRRULE:FREQ=DAILY;BYDAY=WE, TH;UNTIL=20300320")),
        ["03-20 12:00Z a"],
    ),
    "no-uid": (
        build_file(build_event("a", NOON, ""), build_event("b", NOON, "")),
        ["03-20 12:00Z a", "03-20 12:00Z b"],
    ),
    "one-uid": (
        build_file(build_event("a", NOON, "1"), build_event("b", NOON, "1")),
        ["03-20 12:00Z a", "03-20 12:00Z b"],
    ),
    "revisions": (
        build_file(build_event("new", f"{NOON}\nSEQUENCE:2", "1"), build_event("old", NOON, "1")),
        ["03-20 12:00Z new"],
    ),
    "copied-rule": (
        build_file(
            build_event("a", "DTSTART;VALUE=DATE:20300320\nRRULE:FREQ=YEARLY", "1"),
            build_event(
                "b", "DTSTART;VALUE=DATE:20320320\nRECURRENCE-ID;VALUE=DATE:20320320\nRRULE:FREQ=YEARLY", "1"
            ),
        ),
        ["03-20 a"],
    ),
    "windows-zone": (
        build_file(build_event("a", "DTSTART;TZID=Eastern Standard Time:20300320T120000")),
        ["03-20 16:00Z a"],
    ),
    "zone-of-the-file": (
        build_file("X-WR-TIMEZONE:Asia/Tokyo\n", build_event("a", "DTSTART:20300320T120000")),
        ["03-20 03:00Z a"],
    ),
    "two-zones-of-one-name": (
        "".join(
            build_file(build_event(name, "DTSTART;TZID=Customized Time Zone:20300320T120000"), zone)
            for name, zone in (
                ("a", OWN_ZONE),
                ("b", OWN_ZONE.replace("+0200", "+0600").replace("+0100", "+0500")),
            )
        ),
        ["03-20 07:00Z b", "03-20 11:00Z a"],
    ),
    "broken-alarm": (
        build_file(build_event("a", f"{NOON}\nBEGIN:VALARM\nTRIGGER;VALUE=TIME:120000\nEND:VALARM")),
        ["03-20 12:00Z a"],
    ),
}


@pytest.mark.parametrize("name", UNUSUAL_FILES)
async def test_an_unusual_file_is_imported_once(calendar: CalendarClient, name: str) -> None:
    content, dates = UNUSUAL_FILES[name]
    await calendar.import_file(content)
    assert await calendar.list_dates() == dates
    exported = (await calendar.send("GET", "/.web/export"))[1]
    for again in (content, exported):
        assert {line.partition(": ")[2] for line in await calendar.import_file(again)} == {"present"}
    for event in await calendar.list_events():
        await calendar.send("DELETE", f"/group/calendar/{event['address']['href']}")
    await calendar.import_file(exported)
    assert await calendar.list_dates() == dates


async def test_an_import_names_each_event_that_it_skips(calendar: CalendarClient) -> None:
    await calendar.put("choir", CHOIR)
    problems = {
        "ended": (f"{NOON}\nRRULE:FREQ=DAILY;UNTIL=20300301T000000Z", "ends before its first date"),
        "backward": (f"{NOON}\nDTEND:20300319T120000Z", "ends before it starts"),
        "timeless": ("LOCATION:Hall", "no start"),
        "garbled": ("DTSTART:tomorrow", "DTSTART is not valid"),
        "nowhere": ("DTSTART;TZID=Atlantis:20300320T120000", "time zone 'Atlantis'"),
        "tick": (f"{NOON}\nRRULE:FREQ=SECONDLY", "repeats too often"),
        "latin": (f"{NOON}\nLOCATION:Küche", "not in UTF-8"),
        "choir": (NOON, "another version"),
    }
    events = [build_event(name, lines) for name, (lines, _) in problems.items()]
    content = build_file(*events, build_event("good", NOON), "BEGIN:VEVENT\nSUMMARY:cut\n").encode("cp1252")
    *skipped, good, cut = await calendar.import_file(content)
    for line, (name, (_, reason)) in zip(skipped, problems.items(), strict=True):
        assert line.startswith(name) and reason in line
    assert (good, cut) == ("good: added", "cut: its last line is missing from the file")
    assert len(await calendar.list_dates()) == 5
    status, text = await calendar.send("POST", "/.web/import", data=b"Subject,Start Date")
    assert status == 409 and "not an iCalendar file" in text


async def test_later_invitations_and_their_series_join_the_first(calendar: CalendarClient) -> None:
    for day in ("0305", "0312", "0319"):
        assert await calendar.import_file(build_file(build_invitation(day))) == ["talk: added"]
    dates = ["03-05 11:00Z talk", "03-12 11:00Z talk", "03-19 11:00Z talk"]
    assert await calendar.list_dates() == dates
    await calendar.import_file(
        build_file(build_event("talk", "DTSTART:20300305T100000Z\nRRULE:FREQ=WEEKLY;COUNT=4"))
    )
    assert await calendar.list_dates() == [*dates, "03-26 10:00Z talk"]


async def test_a_series_beyond_the_limit_is_named_and_does_not_vanish(calendar: CalendarClient) -> None:
    await calendar.put("pills", "DTSTART:20000101T080000Z\nRRULE:FREQ=DAILY;UNTIL=20991231T000000Z")
    (event,) = await calendar.list_events()
    assert "repeats too often" in event["problem"]


@needs_browser
async def test_the_page_imports_and_exports(
    calendar: CalendarClient, phone: DashboardBrowser, tmp_path: Path
) -> None:
    ended = build_event("<b>Yoga</b>", f"{NOON}\nRRULE:FREQ=DAILY;UNTIL=20300301T000000Z")
    file = tmp_path / "calendar.ics"
    file.write_text(build_file(build_event("choir", CHOIR), ended), "utf-8-sig")
    for result in ("Added 1 event.", "Added 0 events. 1 was already in the calendar."):
        async with phone.tab.expect_file_chooser() as chooser:
            await phone.button("Import").click()
        await (await chooser.value).set_files(file)
        await phone.wait_for_text(result)
        await phone.wait_for_text("“<b>Yoga</b>” (20 Mar 2030): its repetition ends before its first date")
        if "already" in result:
            await phone.check_accessibility("calendar-import")
        await phone.button("Close").click()
        await expect(find_event(phone, "choir")).to_have_count(2)
    async with phone.tab.expect_download() as download:
        await phone.button("Export").click()
    assert "SUMMARY:choir" in (await (await download.value).path()).read_text()

    await phone.tab.route("**/import?*", lambda route: route.abort())
    await phone.tab.locator("#files").set_input_files(file)
    await expect(phone.tab.get_by_role("status")).to_have_text(re.compile("^The calendar did not answer"))


@needs_browser
async def test_only_all_day_events_look_so_and_canceled_ones_say_it(
    calendar: CalendarClient, phone: DashboardBrowser
) -> None:
    await calendar.put("party", "DTSTART;TZID=Europe/Berlin:20300322T220000\nDURATION:PT3H")
    await calendar.put("call", "DTSTART;TZID=America/New_York:20300319T180000\nDURATION:PT2H")
    await calendar.put("fair", "DTSTART;VALUE=DATE:20300321\nDTEND;VALUE=DATE:20300321")
    await calendar.put("deadline", "DTSTART;TZID=Europe/Berlin:20300324T000000")
    await calendar.put("picnic", "DTSTART:20300320T080000Z\nDURATION:PT2H\nSTATUS:CANCELLED")
    await phone.tab.reload()
    for view in ("Month", "Week", "List"):
        await phone.button(view).click()
        await wait_for_redraw(find_event(phone, "picnic"))
        await expect(find_event(phone, "picnic")).to_contain_text("Canceled: picnic")
        await expect(find_event(phone, "party").first).to_contain_text(re.compile("22:00 – (Sat )?01:00"))
        assert await find_event(phone, "deadline").evaluate("element => element.offsetHeight") < 100
        await phone.check_accessibility(f"calendar-times-{view}")
    await expect(phone.tab.locator(".dhx_cal_agenda_event_line_time")).to_have_text(
        ["Tue 23:00 – Wed 01:00"] * 2
        + ["09:00 – 11:00", "All day"]
        + ["Fri 22:00 – Sat 01:00"] * 2
        + ["00:00"]
    )


@needs_browser
async def test_changes_to_different_fields_are_combined(
    calendar: CalendarClient, phone: DashboardBrowser
) -> None:
    await calendar.put("choir", CHOIR)
    await phone.tab.reload()
    await edit(phone, "choir", 1, "Change only this date")
    await calendar.change(fields={"notes": "Bring music.", **build_times("03-19T18:00", "03-19T20:00")})
    await phone.fill({"Title": "Concert"})
    await finish(phone)
    assert (await calendar.list_dates())[:3] == [
        "03-19 17:00Z choir",
        "03-26 17:00Z Concert",
        "04-02 16:00Z choir",
    ]
    assert (await calendar.read_lines("choir.ics")).count("DESCRIPTION:Bring music.") == 2


@needs_browser
async def test_a_conflict_keeps_what_was_typed(calendar: CalendarClient, phone: DashboardBrowser) -> None:
    tab = phone.tab
    await calendar.put("lunch", NOON)
    await tab.reload()
    await find_event(phone, "lunch").click()
    await calendar.change(
        fields={"title": "Brunch", "location": "Park", **build_times("03-20T11:00", "03-20T12:00")}
    )
    await phone.fill({"Title": "Picnic", "Notes": "Bring cups.", "Start time": "14:00"})
    await phone.button("Save").click()
    await phone.wait_for_text("Their title: “Brunch”")
    await phone.wait_for_text("Their time: 20 Mar 2030, 11:00")
    await phone.check_accessibility("calendar-conflict")
    assert await calendar.list_dates() == ["03-20 10:00Z Brunch"]
    await finish(phone)
    assert await calendar.list_dates() == ["03-20 13:00Z Picnic"]
    assert {"LOCATION:Park", "DESCRIPTION:Bring cups."} <= {*await calendar.read_lines("lunch.ics")}

    await find_event(phone, "Picnic").click()
    await calendar.change(fields={"location": "Beach"})
    await phone.button("Delete").click()
    await phone.wait_for_text("Check it before you delete it.")
    await expect(tab.get_by_label("Place")).to_have_value("Beach")
    await calendar.change(deleted=True)
    await phone.fill({"Title": "Swim"})
    await phone.button("Save").click()
    await phone.wait_for_text("Save adds it as a new event.")
    await finish(phone)
    assert await calendar.list_dates() == ["03-20 13:00Z Swim"]


@needs_browser
async def test_a_second_visit_fetches_no_asset(app: RecipeProcess) -> None:
    async with open_browser() as browser:
        tab = browser.tab
        await tab.context.set_extra_http_headers({"X-Remote-User": "anna"})
        for url in (app.url, "about:blank", app.url):
            await tab.goto(url)
        await browser.button("New event").wait_for()
        sizes = await tab.evaluate(
            "performance.getEntriesByType('resource').map(e => [e.name, e.transferSize])"
        )
    assets = {name: size for name, size in sizes if re.search(r"\.(js|css)\b", name)}
    assert len(assets) >= 4 and not any(assets.values()), assets


async def test_a_repeated_query_opens_no_event_again(app: RecipeProcess, calendar: CalendarClient) -> None:
    await calendar.put("choir", CHOIR)
    dates = await calendar.list_dates()
    cache = app.log.parent / "data/collection-root/group/calendar/.Radicale.cache/item/choir.ics"
    cache.unlink()
    assert await calendar.list_dates() == dates
    assert not cache.exists(), "Radicale writes this file whenever it reads the event and misses it"


async def test_of_simultaneous_saves_only_the_stored_one_succeeds(calendar: CalendarClient) -> None:
    await calendar.put("choir", CHOIR)
    (event,) = await calendar.list_events()
    titles = [f"Title {number}" for number in range(8)]
    changes = [event["address"] | {"zone": "UTC", "fields": {"title": title}} for title in titles]
    answers = await asyncio.gather(*(calendar.send("POST", "/.web/events", json=body) for body in changes))
    statuses = [status for status, _ in answers]
    assert sorted(statuses) == [204] + [409] * 7
    assert f"SUMMARY:{titles[statuses.index(204)]}" in await calendar.read_lines("choir.ics")


async def test_a_repeated_creation_does_not_undo_a_later_save(calendar: CalendarClient) -> None:
    fields = {"title": "Lunch", **build_times("03-19T12:00", "03-19T13:00")}
    creation = {"uid": "lunch", "zone": SPRING["zone"], "fields": fields}
    for _ in range(2):
        assert (await calendar.send("POST", "/.web/events", json=creation))[0] == 204
    await calendar.change(fields={"title": "Picnic"})
    assert (await calendar.send("POST", "/.web/events", json=creation))[0] == 409
    assert await calendar.list_dates() == ["03-19 11:00Z Picnic"]


def list_routes(app: RecipeProcess) -> set[str]:
    """Return every path that the recipe or Radicale's dispatch names, and the files of Radicale's page.

    Neither has a table of routes. They compare the path with constants, so this collects those.
    """
    (radicale,) = app.python.parent.parent.glob("lib/*/site-packages/radicale")
    sources = [*get_recipe_directory("calendar").glob("*.py"), *radicale.glob("app/*.py")]
    nodes = (node for path in [*sources, *radicale.glob("web/*.py")] for node in ast.walk(parse_source(path)))
    texts = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    page = radicale / "web" / "internal_data"
    files = {f"/.web/{path.relative_to(page)}" for path in page.rglob("*.*")}
    return files | {text for text in texts if re.fullmatch(r"/(?!/)[\w./-]*", text)}


def parse_source(path: Path) -> ast.Module:
    return ast.parse(path.read_text("utf-8"))


def read_stored_files(app: RecipeProcess) -> dict[Path, bytes]:
    """Return the events, contacts and settings in the volume, without Radicale's caches and lock."""
    paths = (path for path in (app.log.parent / "data").rglob("*") if path.is_file())
    caches = {".Radicale.cache", ".Radicale.lock"}
    return {path: path.read_bytes() for path in paths if caches.isdisjoint(path.parts)}


async def test_no_get_changes_an_event_or_a_setting(app: RecipeProcess, calendar: CalendarClient) -> None:
    # Any first request makes Radicale create the empty calendar and address book, which this one has done.
    await calendar.put("choir", CHOIR)
    (event,) = await calendar.list_events()
    deletion = event["address"] | {"zone": "UTC", "deleted": "true"}
    routes = list_routes(app)
    assert {"/.web/events", "/.web/page.js", "/.web/index.html", "/.mobileconfig"} <= routes
    routes |= {"/group/", "/group/calendar/", "/group/calendar/choir.ics", "/group/new/", "/ben/"}
    before = read_stored_files(app)
    assert {"choir.ics", ".Radicale.props"} <= {path.name for path in before}
    for method, path in itertools.product(("GET", "HEAD"), sorted(routes)):
        request = calendar.session.request(method, path, params=SPRING | deletion, data=json.dumps(deletion))
        async with request as response:
            assert response.status < 500, (method, path)
        assert read_stored_files(app) == before, (method, path)
    assert (await calendar.send("POST", "/.web/events", json=deletion))[0] == 204
    assert read_stored_files(app) != before


@needs_browser
async def test_axe_finds_nothing_serious(calendar: CalendarClient, phone: DashboardBrowser) -> None:
    tab = phone.tab
    await calendar.put("choir", CHOIR)
    await calendar.put("Spring fair", "DTSTART;VALUE=DATE:20300321\nDTEND;VALUE=DATE:20300324")
    await calendar.put("Lunch with the neighbors", "DTSTART:20300320T110000Z\nDURATION:PT1H")
    await calendar.put("tick", "DTSTART:20200305T120000Z\nRRULE:FREQ=SECONDLY")
    await tab.reload()
    for view in ("Month", "Week", "List"):
        await tab.get_by_role("button", name=view, exact=True).click()
        await wait_for_redraw(find_event(phone, "Lunch"))
        await phone.check_accessibility(f"calendar-{view}")
    await find_event(phone, "choir").first.click()
    await phone.check_accessibility("calendar-scope")
    await phone.button("Change the whole series").click()
    await phone.check_accessibility("calendar-editor")
    await phone.button("Cancel").click()
    await phone.button("Connect a phone").click()
    await phone.check_accessibility("calendar-connect")


@needs_browser
async def test_axe_finds_nothing_serious_where_calendars_are_managed(phone: DashboardBrowser) -> None:
    tab = phone.tab
    await tab.get_by_role("link", name="Manage").click()
    await phone.wait_for_text("Group calendar")
    await phone.check_accessibility("calendar-manage")
    for task in ("Upload", "Create", "Edit", "Delete"):
        await press(tab.get_by_title(task).locator("visible=true").first)
        await phone.check_accessibility(f"calendar-manage-{task}")
        await press(tab.get_by_role("button", name=re.compile("Cancel|Close")))
    await press(tab.get_by_role("link", name="Calendar", exact=True))
    await phone.wait_for_text("March 2030")


async def test_every_installed_package_is_imported(app: RecipeProcess, calendar: CalendarClient) -> None:
    await calendar.put("choir", CHOIR)
    await calendar.change(fields={"title": "Choir"})
    listing = await asyncio.to_thread(subprocess.check_output, [app.python, "-c", LIST_PACKAGES], text=True)
    packages = dict(line.split(maxsplit=1) for line in listing.splitlines())
    imported = re.findall(r"(?m)^import '(\w+)", app.log.read_text())
    unused = {*packages.values()} - {packages.get(module) for module in imported}
    assert unused == {"open-web-calendar"}, "the page serves two files of this package"


async def test_a_phone_saves_a_series_whose_changed_date_repeats_its_rule(calendar: CalendarClient) -> None:
    content, dates = UNUSUAL_FILES["copied-rule"]
    assert (await calendar.send("PUT", "/group/calendar/1.ics", data=content))[0] == 201
    assert await calendar.list_dates() == dates
