"""Translates between iCalendar (RFC 5545) and the form in which the page edits an event.

A form has the fields `title`, `location`, `notes`, `start`, `end` and `repeat`. A time is a wall-clock time,
or a date for an all-day event, whose `end` is the day after it. It is in the reader's zone, except that a
series uses its own zone, on which the days of its rule depend. `repeat` is None, or has a `rule` (the RRULE
without its end), `until` (the last date) and `count`. The page can only read `zone` and `is_canceled`.

Invariants: a change names only the fields that someone has edited, and all other properties stay as they are.
A repeating event keeps its wall-clock time when daylight saving time begins or ends.
"""

from copy import deepcopy
from datetime import UTC, date, datetime, time, timedelta

import icalendar
import recurring_ical_events
from dateutil.rrule import rrulestr
from icalendar.timezone import tzid_from_dt

TEXTS = {"title": "SUMMARY", "location": "LOCATION", "notes": "DESCRIPTION"}
RECURRENCE_PROPERTIES = ("RRULE", "RDATE", "EXRULE", "EXDATE")
DAY = timedelta(days=1)


class ChangeRefusedError(Exception):
    """A change is impossible. The message tells the person at the page why."""


def parse_time(text):
    """Return the date or the datetime that an ISO 8601 text denotes."""
    return (datetime if "T" in text else date).fromisoformat(text)


def to_wall_clock(moment, zone):
    """Return what a clock in `zone` shows at `moment`, as a naive datetime. A date counts as its midnight."""
    if not isinstance(moment, datetime):
        return datetime.combine(moment, time())
    if moment.tzinfo and zone:
        moment = moment.astimezone(zone)
    return moment.replace(tzinfo=None)


def from_wall_clock(wall_clock, model):
    """Return a naive datetime as a value of the kind of `model`: a date, or a time in the same zone."""
    return wall_clock.replace(tzinfo=model.tzinfo) if isinstance(model, datetime) else wall_clock.date()


def get_zone(moment):
    """Return the time zone of a value, or None for a date or a floating time."""
    return getattr(moment, "tzinfo", None)


def list_values(event, name):
    """Return all values of a property that can occur several times."""
    values = event.get(name, [])
    return values if isinstance(values, list) else [values]


def replace_property(event, name, value):
    """Give a property one new value, or remove it if the value is empty."""
    event.pop(name, None)
    if value:
        event.add(name, value)


class EventSeries:
    """One stored calendar object: a main event, and the overrides of single occurrences if it repeats.

    Args:
        calendar: An `icalendar.Calendar`, which the methods change in place.
        viewer_zone: The browser's time zone.
    """

    def __init__(self, calendar, viewer_zone):
        self.calendar = calendar
        self._viewer_zone = viewer_zone
        # An invitation to one occurrence consists of an override alone.
        self._main = min(calendar.events, key=lambda event: "RECURRENCE-ID" in event)

    @classmethod
    def create(cls, uid, viewer_zone):
        """Return an event whose fields a change has yet to fill."""
        calendar = icalendar.Calendar(version="2.0", prodid="-//colla//calendar//EN")
        event = icalendar.Event(uid=uid)
        event.start = date.today()
        calendar.add_component(event)
        return cls(calendar, viewer_zone)

    @property
    def repeats(self):
        return "RECURRENCE-ID" not in self._main and ("RRULE" in self._main or "RDATE" in self._main)

    @property
    def _overrides(self):
        return [event for event in self.calendar.events if event is not self._main]

    def list_occurrences(self, start, end):
        """Return the occurrences that overlap a span, each as an event of its own."""
        return recurring_ical_events.of(self.calendar).between(start, end)

    def find_occurrence(self, recurrence_id: date) -> icalendar.Event | None:
        """Return the occurrence that the rule put at `recurrence_id`, even if its time of day has changed."""
        if not self.repeats:
            return None
        zone = get_zone(self._main.start)
        wanted = to_wall_clock(recurrence_id, zone)
        nearby = self._overrides + self.list_occurrences(wanted - DAY, wanted + DAY)
        starts = [(to_wall_clock(event["RECURRENCE-ID"].dt, zone), event) for event in nearby]
        same_day = [(start, event) for start, event in starts if start.date() == wanted.date()]
        exact = [event for start, event in same_day if start == wanted]
        if exact or len({start for start, _ in same_day}) != 1:
            return next(iter(exact), None)
        return same_day[0][1]

    def describe_series(self):
        """Return the form for the main event, with the name of the `zone` that its times are in."""
        return self.describe_occurrence(self._main) | {"repeat": self._describe_repeat()}

    def describe_occurrence(self, event):
        """Return the form for one occurrence, which has no `repeat`."""
        zone = self._choose_zone(event)
        form = {field: str(event.get(name, "")) for field, name in TEXTS.items()}
        for field, moment in (("start", event.start), ("end", event.end)):
            if isinstance(event.start, datetime):
                form[field] = to_wall_clock(moment, zone).isoformat(timespec="minutes")
            else:
                form[field] = moment.isoformat()
        form["is_canceled"] = str(event.get("STATUS", "")).upper() == "CANCELLED"
        return form | {"zone": zone and tzid_from_dt(datetime.now(zone))}

    def change_series(self, fields):
        """Apply the fields of a form to the main event, and to the overrides that had the same values.

        Raises:
            ChangeRefusedError: The event would end before it starts, or its repetition would have no date.
        """
        main = self._main
        old = deepcopy(main)
        repeat = fields.get("repeat", self._describe_repeat())
        if fields.get("repeat") and not self.repeats:
            # In another zone, the rule could mean other days, so a new series gets the zone of its form.
            form = self.describe_occurrence(main)
            fields = {"start": form["start"], "end": form["end"]} | fields
        self._apply(main, fields)
        if "repeat" in fields and not repeat:
            for name in RECURRENCE_PROPERTIES:
                main.pop(name, None)
            self._remove(self._overrides)
        elif self.repeats or repeat:
            if "repeat" in fields or "start" in fields:
                if repeat and repeat["rule"]:
                    self._set_rule(repeat)
                self._move_exceptions(old)
            for override in self._overrides:
                shared = [field for field, name in TEXTS.items() if override.get(name) == old.get(name)]
                if inherited := {field: fields[field] for field in shared if field in fields}:
                    self._apply(override, inherited)

    def change_occurrence(self, recurrence_id, fields):
        """Apply the fields of a form to the occurrence that the rule puts at `recurrence_id`.

        Raises:
            ChangeRefusedError: The event would end before it starts, or an override of the series has a
                `RANGE`.
        """
        original_start = self._to_series_time(recurrence_id)
        override = self._find_override(original_start)
        if override is None:
            override = deepcopy(self._main)
            for name in RECURRENCE_PROPERTIES:
                override.pop(name, None)
            override.add("RECURRENCE-ID", original_start)
            set_times(override, original_start, original_start + self._main.duration)
            self.calendar.add_component(override)
        self._apply(override, fields)

    def delete_occurrence(self, recurrence_id):
        """Exclude the occurrence that the rule puts at `recurrence_id`.

        Raises:
            ChangeRefusedError: An override of the series has a `RANGE`.
        """
        original_start = self._to_series_time(recurrence_id)
        self._remove([self._find_override(original_start)])
        self._main.add("EXDATE", [original_start])
        mark_as_changed(self._main)

    def _choose_zone(self, event):
        """Return the zone of an event's form, or None for a floating time, which is local everywhere."""
        if not isinstance(event.start, datetime):
            return self._viewer_zone
        if not self.repeats and event.start.tzinfo:
            return self._viewer_zone
        return event.start.tzinfo

    def _to_series_time(self, moment):
        start = self._main.start
        return from_wall_clock(to_wall_clock(moment, get_zone(start)), start)

    def _find_override(self, original_start):
        if any("RANGE" in event["RECURRENCE-ID"].params for event in self._overrides):
            raise ChangeRefusedError("Single dates of this series can only change in the app that made it.")
        for event in self._overrides:
            if self._to_series_time(event["RECURRENCE-ID"].dt) == original_start:
                return event
        return None

    def _remove(self, events):
        parts = self.calendar.subcomponents
        parts[:] = [part for part in parts if not any(part is event for event in events)]

    def _apply(self, event, fields):
        for field, name in TEXTS.items():
            if field in fields:
                replace_property(event, name, fields[field])
        if "notes" in fields:
            event.pop("X-ALT-DESC", None)  # Outlook would show this HTML copy of the old notes.
        if "start" in fields:
            start = parse_time(fields["start"])
            end = parse_time(fields["end"])
            if end < start:
                raise ChangeRefusedError("The event ends before it starts.")
            if isinstance(start, datetime):
                zone = self._choose_zone(event)
                start = start.replace(tzinfo=zone)
                end = end.replace(tzinfo=zone)
                if get_zone(event.start) and not fields.get("repeat"):
                    start = start.astimezone(event.start.tzinfo)
                    end = end.astimezone(event.start.tzinfo)
                if zone and get_zone(event.end) not in (None, get_zone(event.start)):
                    end = end.astimezone(event.end.tzinfo)  # A flight ends in another zone.
            set_times(event, start, end)
        mark_as_changed(event)

    def _describe_repeat(self):
        if not self.repeats:
            return None
        rules = list_values(self._main, "RRULE")
        if len(rules) != 1:
            return {"rule": "", "until": None, "count": None}
        rule = icalendar.vRecur(rules[0])
        (count,) = rule.pop("COUNT", [None])
        (until,) = rule.pop("UNTIL", [None])
        if isinstance(until, datetime):
            start = self._main.start
            # Some clients end a series one second before the first occurrence that it no longer has.
            until = to_wall_clock(until, get_zone(start))
            is_before_start = until.time() < to_wall_clock(start, None).time()
            until = until.date() - DAY if is_before_start else until.date()
        return {"rule": rule.to_ical().decode(), "until": until and until.isoformat(), "count": count}

    def _set_rule(self, repeat):
        """Replace the rule, and move the start to its first match, as RFC 5545 requires."""
        main = self._main
        first = next(iter(rrulestr(repeat["rule"], dtstart=to_wall_clock(main.start, None))), None)
        if first is None:
            raise ChangeRefusedError("No date matches this repetition.")
        start = from_wall_clock(first, main.start)
        if start != main.start:
            set_times(main, start, start + main.duration)
        rule = icalendar.vRecur.from_ical(repeat["rule"])
        if repeat["count"]:
            rule["COUNT"] = [repeat["count"]]
        elif repeat["until"]:
            last = datetime.combine(date.fromisoformat(repeat["until"]), time(23, 59, 59))
            if last < first:
                raise ChangeRefusedError("The repetition ends before its first date.")
            until = from_wall_clock(last, start)
            rule["UNTIL"] = [until.astimezone(UTC) if get_zone(until) else until]
        replace_property(main, "RRULE", rule)

    def _move_exceptions(self, old):
        """Keep deleted, changed and added dates attached to a series whose start or rule has changed.

        They are identified by their original start, so they would otherwise come back or appear twice.
        """
        main = self._main
        old_zone = get_zone(old.start)
        old_start = to_wall_clock(old.start, old_zone)
        shift = to_wall_clock(main.start, None) - old_start
        clock_shift = datetime.combine(old_start, (old_start + shift).time()) - old_start
        dates = self._build_rule_dates()

        def move(moment, taken=()):
            """Return the occurrence on the same day, or else the one that has moved with the start."""
            before = to_wall_clock(moment, old_zone)
            matches = (start for start in (before + clock_shift, before + shift) if start in dates)
            return next((start for start in matches if start not in taken), before + clock_shift)

        def move_list(name, move_one):
            values = [entry.dt for line in list_values(main, name) for entry in line.dts]
            main.pop(name, None)
            for value in values:
                # A period has its own start and end.
                main.add(name, [value if isinstance(value, tuple) else self._to_series_time(move_one(value))])
            return {move_one(value) for value in values if not isinstance(value, tuple)}

        def keep_day(moment):
            return to_wall_clock(moment, old_zone) + clock_shift

        added = move_list("RDATE", keep_day)
        taken = added | {keep_day(event["RECURRENCE-ID"].dt) for event in self._overrides}
        move_list("EXDATE", lambda moment: move(moment, taken))
        for override in self._overrides:
            before = override["RECURRENCE-ID"].dt
            moved = keep_day(before)
            if moved not in dates and moved not in added:
                moved = move(before, taken)
                taken.add(moved)
            after = self._to_series_time(moved)
            if moved not in dates and moved not in added:
                main.add("RDATE", [after])  # The rule has lost this date, but somebody's changes to it stay.
            if override.start == before and override.duration == old.duration:
                set_times(override, after, after + main.duration)
            reach = override.pop("RECURRENCE-ID").params.get("RANGE")
            override.add("RECURRENCE-ID", after, {"RANGE": reach} if reach else None)
            mark_as_changed(override)

    def _build_rule_dates(self):
        """Return a container of the wall-clock times at which the rule occurs."""
        repeat = self._describe_repeat()
        start = to_wall_clock(self._main.start, None)
        if not repeat["rule"]:
            return [start]
        until = repeat["until"] and datetime.combine(date.fromisoformat(repeat["until"]), time.max)
        return rrulestr(repeat["rule"], dtstart=start, cache=True).replace(count=repeat["count"], until=until)


def set_times(event, start, end):
    event.pop("DURATION", None)
    replace_property(event, "DTSTART", start)
    replace_property(event, "DTEND", end)


def mark_as_changed(event):
    event.sequence += 1
    event.DTSTAMP = event.LAST_MODIFIED = datetime.now(UTC)
