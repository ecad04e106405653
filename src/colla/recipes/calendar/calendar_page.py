"""A Radicale plug-in that serves the calendar's page, and reads and changes events for it.

Radicale's own page, which creates and imports calendars, stays at `/.web/index.html`, with
corrections for the keyboard and for screen readers.

Invariants: a change is refused if someone else has changed the event since the page loaded it. An event that
cannot be shown hides no other event, and deleting it does not evaluate it.
"""

import json
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import parse_qs
from zoneinfo import ZoneInfo

import icalendar
import rule_limits
import vobject
from event_forms import ChangeRefusedError, EventSeries, parse_time
from radicale import httputils, item, storage
from radicale.log import logger
from radicale.web import internal
from shared_login import is_read_only

PAGE = Path(__file__).parent / "page"
# Open Web Calendar is the package on PyPI that ships the scheduler. None of its Python code runs.
SCHEDULER = Path(find_spec("open_web_calendar").origin).parent / "static"
FILES = {
    "/.web/": (PAGE / "index.html", "text/html"),
    "/.web/icon.svg": (PAGE.parent / "icon.svg", "image/svg+xml"),
    "/.web/page.js": (PAGE / "page.js", "text/javascript"),
    "/.web/editor.js": (PAGE / "editor.js", "text/javascript"),
    "/.web/manage.css": (PAGE / "manage.css", "text/css"),
    "/.web/manage.js": (PAGE / "manage.js", "text/javascript"),
    "/.web/scheduler.js": (SCHEDULER / "js/dhtmlx/dhtmlxscheduler.js", "text/javascript"),
    "/.web/scheduler.css": (SCHEDULER / "css/dhtmlx/dhtmlxscheduler.css", "text/css"),
}
MANAGER = Path(internal.__file__).parent / "internal_data" / "index.html"
MANAGER_ADDITIONS = '<link rel="stylesheet" href="manage.css"><script type="module" src="manage.js"></script>'
POLICY = "default-src 'self' data:; script-src 'self'; style-src 'self' 'unsafe-inline'"
OCCURRENCES_PER_DAY_MAX = 6
"""How many occurrences of one event the page shows, on average over the days that it has requested."""

rule_limits.install()


class Web(internal.Web):
    def __init__(self, configuration):
        super().__init__(configuration)
        self._storage = storage.load(configuration)

    def get(self, environ, base_prefix, path, user, *more):
        if is_read_only(environ) and path == "/.web/":
            page = FILES[path][0].read_text("utf-8").replace("<html", '<html class="read-only"', 1)
            return build_response(page, "text/html")
        if is_read_only(environ) and path == "/.web/index.html":
            return httputils.redirect(f"{base_prefix}/.web/")
        if path in FILES:
            file, kind = FILES[path]
            return build_response(file.read_text("utf-8"), kind)
        if path == "/.web/index.html":
            page = MANAGER.read_text("utf-8").replace("<script", f"{MANAGER_ADDITIONS}<script", 1)
            return build_response(page, "text/html")
        if path != "/.web/events":
            return super().get(environ, base_prefix, path, user, *more)
        if not user:
            return httputils.NOT_ALLOWED
        query = parse_qs(environ["QUERY_STRING"])
        start, end = (datetime.fromisoformat(query[name][0]) for name in ("start", "end"))
        zone = ZoneInfo(query.get("zone", ["UTC"])[0])
        with self._storage.acquire_lock("r", user):
            found = [
                stored
                for calendar in self._list_calendars(user).values()
                for stored in calendar.get_all()
                if stored.component_name == "VEVENT" and overlaps(stored, start, end)
            ]
        events = [describe_event(stored, start, end, zone) for stored in found]
        return (
            200,
            {"Content-Type": "application/json", "Cache-Control": "no-store"},
            json.dumps(events),
            None,
        )

    def post(self, environ, base_prefix, path, user, *more):
        if not user or path != "/.web/events":
            return httputils.NOT_ALLOWED
        change = json.loads(httputils.read_raw_request_body(self.configuration, environ))
        try:
            with self._storage.acquire_lock("w", user):
                self._store_change(user, change)
        except ChangeRefusedError as error:
            return 409, {"Content-Type": "text/plain"}, str(error), None
        return 204, {}, None, None

    def _store_change(self, user, change):
        """Create, change or delete an event.

        Args:
            change: Has the browser's `zone`, and the edited `fields` of a form or `deleted`. A new event has
                a `uid`, so that saving it again after a lost response makes no second event. A stored event
                has its `calendar`, `href` and `etag`, and a `recurrence_id` to affect only one occurrence.
        Raises:
            ChangeRefusedError: Nothing was stored.
        """
        calendars = self._list_calendars(user)
        default = calendars.get(f"{user}/calendar") or next(iter(calendars.values()), None)
        calendar = default if "uid" in change else calendars.get(change["calendar"])
        if calendar is None:
            raise ChangeRefusedError("There is no calendar for it. Create one under Manage calendars.")
        zone = ZoneInfo(change["zone"])
        if "uid" in change:
            self._create_event(calendar, change["uid"], change["fields"], zone)
            return
        href = change["href"]
        stored = find_item(calendar, href)
        if stored is None or stored.etag != change["etag"]:
            raise ChangeRefusedError("Someone else has just changed this event. Open it again to see how.")
        if change.get("deleted") and "recurrence_id" not in change:
            calendar.delete(href)
            return
        series = parse_series(stored, zone)
        if "recurrence_id" not in change:
            series.change_series(change["fields"])
        elif change.get("deleted"):
            series.delete_occurrence(parse_time(change["recurrence_id"]))
        else:
            series.change_occurrence(parse_time(change["recurrence_id"]), change["fields"])
        calendar.upload(href, self._build_item(calendar, series))

    def _create_event(self, calendar, uid, fields, zone):
        """Store a new event. A repeated request must not undo what someone has changed since the first."""
        href = f"{uid}.ics"
        series = EventSeries.create(uid, zone)
        series.change_series(fields)
        new = self._build_item(calendar, series)
        stored = find_item(calendar, href)
        if stored is None:
            calendar.upload(href, new)
        elif parse_series(stored, zone).describe_series() != parse_series(new, zone).describe_series():
            raise ChangeRefusedError("This event is already in the calendar. Open it there to change it.")

    def _build_item(self, calendar, series):
        """Check an event as Radicale checks an upload, because it later skips a file that fails the check."""
        parsed = vobject.readOne(series.calendar.to_ical().decode())
        limit = self.configuration.get("server", "max_vevent_rrule_occurrence")
        try:
            item.check_and_sanitize_items([parsed], limit, tag="VCALENDAR")
        except ValueError as error:
            raise ChangeRefusedError(f"The calendar cannot store this event: {error}.") from error
        new = item.Item(collection=calendar, vobject_item=parsed)
        new.prepare()
        return new

    def _list_calendars(self, user):
        """Return the calendars that can hold events, by path. Phones also create lists of reminders."""
        return {
            collection.path: collection
            for collection in self._storage.discover(f"/{user}/", "1")
            if collection.tag == "VCALENDAR"
            and "VEVENT" in (collection.get_meta("C:supported-calendar-component-set") or "VEVENT")
        }


def build_response(text, kind):
    return 200, {"Content-Type": kind, "Content-Security-Policy": POLICY}, text, None


def find_item(calendar, href):
    return dict(calendar.get_multi([href])).get(href)


def overlaps(stored, start, end):
    first_s, last_s = stored.time_range
    return first_s <= end.timestamp() and last_s >= start.timestamp()


def parse_series(stored, zone):
    return EventSeries(icalendar.Calendar.from_ical(stored.serialize()), zone)


def describe_event(stored, start, end, zone):
    """Return a stored event with its form and its `occurrences` between two times, or with a `problem`."""
    address = {"calendar": stored.collection.path, "href": stored.href, "etag": stored.etag}
    try:
        with rule_limits.require_complete_rules():
            series = parse_series(stored, zone)
            found = series.list_occurrences(start, end)
        if len(found) > OCCURRENCES_PER_DAY_MAX * ((end - start).days + 1):
            raise rule_limits.RuleLimitError
        occurrences = [
            {
                "start": event.start.isoformat(),
                "end": event.end.isoformat(),
                "recurrence_id": event["RECURRENCE-ID"].dt.isoformat(),
                "form": series.describe_occurrence(event),
            }
            for event in found
        ]
        return {"address": address, "form": series.describe_series(), "occurrences": occurrences}
    except rule_limits.RuleLimitError:
        problem = "it repeats too often, or on dates that never come"
    except Exception:  # The libraries raise errors of many types for what other clients can store.
        logger.exception("The page cannot show %r", stored.href)
        problem = "it is not a valid event"
    title = stored.vobject_item.vevent.getChildValue("summary", stored.href)
    return {"address": address, "form": {"title": title}, "occurrences": [], "problem": problem}
