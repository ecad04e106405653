"""A Radicale plug-in that connects DHTMLX Scheduler, a calendar for browsers, to Radicale's storage.

Radicale's own page, which creates and imports calendars, stays at `/.web/index.html`.

Invariants: a change keeps the properties that the page does not show, such as alarms. It is refused if
someone else has changed the event since the page loaded it, or if the event repeats.
"""

import json
import uuid
from datetime import UTC, date, datetime
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import parse_qs

import icalendar
import recurring_ical_events
import vobject
from radicale import httputils, item, storage
from radicale.web import internal

PAGE = Path(__file__).parent / "page"
# Open Web Calendar is the package on PyPI that ships the scheduler. None of its Python code runs.
SCHEDULER = Path(find_spec("open_web_calendar").origin).parent / "static"
FILES = {
    "/.web/": (PAGE / "index.html", "text/html"),
    "/.web/icon.svg": (PAGE.parent / "icon.svg", "image/svg+xml"),
    "/.web/page.js": (PAGE / "page.js", "text/javascript"),
    "/.web/scheduler.js": (SCHEDULER / "js/dhtmlx/dhtmlxscheduler.js", "text/javascript"),
    "/.web/scheduler.css": (SCHEDULER / "css/dhtmlx/dhtmlxscheduler.css", "text/css"),
}
POLICY = "default-src 'self' data:; script-src 'self'; style-src 'self' 'unsafe-inline'"
TEXTS = {"text": "SUMMARY", "location": "LOCATION", "notes": "DESCRIPTION"}


class Web(internal.Web):
    def __init__(self, configuration):
        super().__init__(configuration)
        self._storage = storage.load(configuration)

    def get(self, environ, base_prefix, path, user, *more):
        if path in FILES:
            file, kind = FILES[path]
            return (
                200,
                {"Content-Type": kind, "Content-Security-Policy": POLICY},
                file.read_text("utf-8"),
                None,
            )
        if path != "/.web/events":
            return super().get(environ, base_prefix, path, user, *more)
        if not user:
            return httputils.NOT_ALLOWED
        query = parse_qs(environ["QUERY_STRING"])
        start, end = (datetime.fromisoformat(query[name][0]) for name in ("start", "end"))
        with self._storage.acquire_lock("r", user):
            calendars = self._list_calendars(user)
            events = [event for calendar in calendars.values() for event in list_events(calendar, start, end)]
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
        with self._storage.acquire_lock("w", user):
            calendars = self._list_calendars(user)
            default = calendars.get(f"{user}/calendar") or next(iter(calendars.values()), None)
            calendar = calendars.get(change["calendar"]) if "href" in change else default
            if calendar is None:
                return refuse("There is no calendar for it. Create one under Manage calendars.")
            href = change.get("href", f"{uuid.uuid4()}.ics")
            old = None
            if "href" in change:
                old = dict(calendar.get_multi([href]))[href]
                if old is None or old.etag != change["etag"]:
                    return refuse("Someone else has just changed this event. Open it again to see how.")
                if is_repeating(old):
                    return refuse("This event repeats. Change it in the calendar app of a phone or computer.")
            if change.get("deleted"):
                calendar.delete(href)
            else:
                new = item.Item(
                    collection=calendar, vobject_item=vobject.readOne(edit_event(old, href, change))
                )
                new.prepare()
                calendar.upload(href, new)
        return 204, {}, None, None

    def _list_calendars(self, user):
        """Return the calendars that can hold events, by path. Phones also create lists of reminders."""
        return {
            collection.path: collection
            for collection in self._storage.discover(f"/{user}/", "1")
            if collection.tag == "VCALENDAR"
            and "VEVENT" in (collection.get_meta("C:supported-calendar-component-set") or "VEVENT")
        }


def refuse(reason):
    return 409, {"Content-Type": "text/plain"}, reason, None


def is_repeating(stored):
    events = stored.vobject_item.vevent_list
    return any(name in event.contents for event in events for name in ("rrule", "rdate", "recurrence-id"))


def list_events(calendar, start, end):
    """Yield each occurrence of the calendar's events between two times, in the form that the page reads."""
    for stored in calendar.get_all():
        first_s, last_s = stored.time_range
        if stored.component_name != "VEVENT" or first_s > end.timestamp() or last_s < start.timestamp():
            continue
        parsed = icalendar.Calendar.from_ical(stored.serialize())
        for event in recurring_ical_events.of(parsed, skip_bad_series=True).between(start, end):
            yield {
                "calendar": calendar.path,
                "href": stored.href,
                "etag": stored.etag,
                "repeats": is_repeating(stored),
                "start": event.start.isoformat(),
                "end": event.end.isoformat(),
                **{field: str(event.get(name, "")) for field, name in TEXTS.items()},
            }


def edit_event(stored, href, change):
    """Return the iCalendar text of a stored event, or of a new one, with the fields in `change` replaced."""
    if stored is None:
        parsed = icalendar.Calendar(version="2.0", prodid="-//colla//calendar//EN")
        parsed.add_component(icalendar.Event(uid=href.removesuffix(".ics")))
    else:
        parsed = icalendar.Calendar.from_ical(stored.serialize())
    (event,) = parsed.events
    for field, name in TEXTS.items():
        event.pop(name, None)
        if change[field]:
            event.add(name, change[field])
    if "start" in change:
        kind = datetime if "T" in change["start"] else date
        start = kind.fromisoformat(change["start"])
        end = kind.fromisoformat(change["end"])
        event.start = start
        event.end = end
    event.sequence += 1
    event.DTSTAMP = event.LAST_MODIFIED = datetime.now(UTC)
    return parsed.to_ical().decode()
