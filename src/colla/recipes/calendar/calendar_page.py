"""A Radicale plug-in that serves the calendar's page, and reads, changes and imports events for it.

Radicale's own page, which creates calendars and imports contacts, stays at `/.web/index.html`, with
corrections for the keyboard and for screen readers.

Invariants: a change is refused if someone else has changed the event since the page loaded it. An event that
cannot be shown hides no other event, and deleting it does not evaluate it. An import replaces no event.
"""

import json
import time
from datetime import datetime
from hashlib import sha256
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qs
from zoneinfo import ZoneInfo

import icalendar
import rule_limits
from calendar_files import Entry, UnreadableError, combine, parse_entry, remove_extras, split_file
from event_forms import ChangeRefusedError, EventSeries, parse_time
from page_files import FILES, serve_file
from radicale import httputils, item, storage
from radicale.log import logger
from radicale.types import WSGIResponse
from radicale.web import internal
from shared_login import is_read_only

IMPORT_BATCH_S = 4
"""How long one request of an import holds the lock. The page then asks for the rest."""
OCCURRENCES_PER_DAY_MAX = 6
"""How many occurrences of one event the page shows, on average over the days that it has requested."""

rule_limits.install()


class StaleChangeError(Exception):
    """Someone else has changed the event. `current` has its `address` and `form`, unless it is gone."""

    def __init__(self, current: dict[str, Any] | None) -> None:
        self.current = current


class Web(internal.Web):
    def __init__(self, configuration):
        super().__init__(configuration)
        self._storage = storage.load(configuration)

    def get(self, environ, base_prefix, path, user, *more):
        if is_read_only(environ) and path == "/.web/index.html":
            return httputils.redirect(f"{base_prefix}/.web/")
        if path in FILES:
            return serve_file(path, environ.get("QUERY_STRING", ""), is_read_only(environ))
        if path not in ("/.web/events", "/.web/export"):
            return super().get(environ, base_prefix, path, user, *more)
        if not user:
            return httputils.NOT_ALLOWED
        if path == "/.web/export":
            return self._export(user)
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
        return build_json_response([describe_event(stored, start, end, zone) for stored in found])

    def post(self, environ, base_prefix, path, user, *more):
        if not user or path not in ("/.web/events", "/.web/import"):
            return httputils.NOT_ALLOWED
        body = httputils.read_raw_request_body(self.configuration, environ)
        try:
            if path == "/.web/import":
                (first,) = parse_qs(environ.get("QUERY_STRING", "")).get("first", ["0"])
                return build_json_response(self._import_batch(user, body, int(first)))
            with self._storage.acquire_lock("w", user):
                self._store_change(user, json.loads(body))
        except StaleChangeError as error:
            return build_json_response(error.current, 409)
        except (ChangeRefusedError, UnreadableError) as error:
            return 409, {"Content-Type": "text/plain"}, str(error), None
        return 204, {}, None, None

    def _export(self, user: str) -> WSGIResponse:
        """Return one file with all calendars that the page shows."""
        with self._storage.acquire_lock("r", user):
            items = [
                stored for calendar in self._list_calendars(user).values() for stored in calendar.get_all()
            ]
        meta = {"D:displayname": "Group calendar"}
        merged: Any = SimpleNamespace(tag="VCALENDAR", get_all=lambda: items, get_meta=meta.get)
        headers = {"Content-Type": "text/calendar", "Cache-Control": "no-store"}
        return 200, headers, storage.BaseCollection.serialize(merged), None

    def _import_batch(self, user: str, content: bytes, first: int) -> dict[str, Any]:
        """Import a file's entries from number `first` on, until the time is up, and describe each outcome."""
        entries, is_complete = split_file(content)
        outcomes = []
        with self._storage.acquire_lock("w", user):
            calendars = self._list_calendars(user)
            default = choose_default(calendars, user)
            known = {stored.uid: stored for calendar in calendars.values() for stored in calendar.get_all()}
            deadline_s = time.monotonic() + IMPORT_BATCH_S
            for entry in entries[first:]:
                outcomes.append(entry.describe() | self._import_entry(entry, default, known))
                if time.monotonic() > deadline_s:
                    break
        return {"entries": outcomes, "total": len(entries), "is_complete": is_complete}

    def _import_entry(self, entry: Entry, default: Any, known: dict[str, Any]) -> dict[str, str]:
        try:
            parsed, omitted = parse_entry(entry)
            try:
                new = self._build_item(default, parsed)
            except Exception:  # An alarm, a picture or an attachment is no reason to lose the event.
                omitted += remove_extras(parsed)
                new = self._build_item(default, parsed)
            if stored := known.get(new.uid):
                # Both have passed through Radicale, which writes some values in its own way.
                combined = combine(
                    *(icalendar.Calendar.from_ical(version.serialize()) for version in (stored, new))
                )
                if combined is None:
                    return {"outcome": "present"}
                new = self._build_item(stored.collection, combined)
        except (UnreadableError, ChangeRefusedError) as error:
            return {"outcome": "skipped", "reason": str(error).rstrip(".")}
        except Exception as error:  # The libraries raise errors of many types for what a file can hold.
            return {"outcome": "skipped", "reason": f"it is not valid iCalendar ({str(error)[:200]})"}
        href = stored.href if stored else f"{sha256(new.uid.encode()).hexdigest()[:32]}.ics"
        known[new.uid], _ = (stored.collection if stored else default).upload(href, new)
        if new.component_name != "VEVENT":
            return {"outcome": "task"}
        if omitted:
            return {
                "outcome": "incomplete",
                "reason": f"a detail was unusable. Left out: {', '.join(omitted)}",
            }
        return {"outcome": "added"}

    def _store_change(self, user, change):
        """Create, change or delete an event.

        Args:
            change: Has the browser's `zone`, and the edited `fields` of a form or `deleted`. A new event has
                a `uid`, so that saving it again after a lost response makes no second event. A stored event
                has its `calendar`, `href` and `etag`, and a `recurrence_id` to affect only one occurrence.
        Raises:
            ChangeRefusedError: Nothing was stored.
            StaleChangeError: Nothing was stored, because the `etag` is out of date.
        """
        calendars = self._list_calendars(user)
        zone = ZoneInfo(change["zone"])
        if "uid" in change:
            self._create_event(choose_default(calendars, user), change["uid"], change["fields"], zone)
            return
        calendar = calendars.get(change["calendar"])
        href = change["href"]
        stored = calendar and find_item(calendar, href)
        if stored is None:
            raise StaleChangeError(None)
        if stored.etag != change["etag"]:
            raise StaleChangeError(describe_current(stored, change.get("recurrence_id"), zone))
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
        calendar.upload(href, self._build_item(calendar, series.calendar))

    def _create_event(self, calendar, uid, fields, zone):
        """Store a new event. A repeated request must not undo what someone has changed since the first."""
        href = f"{uid}.ics"
        series = EventSeries.create(uid, zone)
        series.change_series(fields)
        new = self._build_item(calendar, series.calendar)
        stored = find_item(calendar, href)
        if stored is None:
            calendar.upload(href, new)
        elif parse_series(stored, zone).describe_series() != parse_series(new, zone).describe_series():
            raise ChangeRefusedError("This event is already in the calendar. Open it there to change it.")

    def _build_item(self, calendar, content):
        """Check an event as Radicale checks an upload, because it later skips a file that fails the check."""
        (parsed,) = item.read_components(content.to_ical().decode())
        limit = self.configuration.get("server", "max_vevent_rrule_occurrence")
        try:
            item.check_and_sanitize_items([parsed], limit, tag="VCALENDAR")
        except ValueError as error:
            raise ChangeRefusedError(f"The calendar cannot store this event: {error}.") from error
        new = item.Item(collection=calendar, vobject_item=parsed)
        new.prepare()
        if len(new.serialize().encode()) > self.configuration.get("server", "max_resource_size"):
            raise ChangeRefusedError("The calendar cannot store an event that is larger than 10 MB.")
        return new

    def _list_calendars(self, user):
        """Return the calendars that can hold events, by path. Phones also create lists of reminders."""
        return {
            collection.path: collection
            for collection in self._storage.discover(f"/{user}/", "1")
            if collection.tag == "VCALENDAR"
            and "VEVENT" in (collection.get_meta("C:supported-calendar-component-set") or "VEVENT")
        }


def build_json_response(value: object, status: int = 200) -> WSGIResponse:
    return status, {"Content-Type": "application/json", "Cache-Control": "no-store"}, json.dumps(value), None


def choose_default(calendars: dict[str, Any], user: str) -> Any:
    """Return the calendar that gets new events. Raises `ChangeRefusedError` if there is none."""
    if not calendars:
        raise ChangeRefusedError("There is no calendar for it. Create one under Manage calendars.")
    return calendars.get(f"{user}/calendar") or next(iter(calendars.values()))


def find_item(calendar, href):
    return dict(calendar.get_multi([href])).get(href)


def overlaps(stored, start, end):
    first_s, last_s = stored.time_range
    return first_s <= end.timestamp() and last_s >= start.timestamp()


def parse_series(stored, zone):
    return EventSeries(icalendar.Calendar.from_ical(stored.serialize()), zone)


def get_address(stored: Any) -> dict[str, str]:
    return {"calendar": stored.collection.path, "href": stored.href, "etag": stored.etag}


def describe_current(stored: Any, recurrence_id: str | None, zone: ZoneInfo) -> dict[str, Any] | None:
    """Return the address and the form of an event or of one occurrence, or None if that is gone."""
    series = parse_series(stored, zone)
    if recurrence_id is None:
        return {"address": get_address(stored), "form": series.describe_series()}
    event = series.find_occurrence(parse_time(recurrence_id))
    if event is None:
        return None
    address = get_address(stored) | {"recurrence_id": event["RECURRENCE-ID"].dt.isoformat()}
    return {"address": address, "form": series.describe_occurrence(event)}


def describe_event(stored, start, end, zone):
    """Return a stored event with its form and its `occurrences` between two times, or with a `problem`."""
    address = get_address(stored)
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
