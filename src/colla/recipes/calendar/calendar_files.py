"""Reads an iCalendar file (RFC 5545) as the objects that CalDAV stores, one for each UID (RFC 4791, 4.1).

The libraries refuse a whole file for one bad line, so this module cuts the file into its components first.

Invariants: no entry affects another. A file always gives the same UIDs. A time is never guessed.
"""

import codecs
import re
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from hashlib import sha256
from typing import Any
from zoneinfo import available_timezones

import icalendar
import recurring_ical_events
import rule_limits
import x_wr_timezone
from event_forms import RECURRENCE_PROPERTIES, from_wall_clock, get_zone, list_values, replace_property
from icalendar.timezone.windows_to_olson import WINDOWS_TO_OLSON

KINDS = ("VEVENT", "VTODO", "VJOURNAL")
DATE_PROPERTIES = ("DTSTART", "DTEND", "DUE", "RECURRENCE-ID", "RDATE", "EXDATE")
TIME_PROPERTIES = (*DATE_PROPERTIES, "DURATION", "RRULE", "EXRULE")
ESSENTIAL_PROPERTIES = (*TIME_PROPERTIES, "UID", "SEQUENCE", "SUMMARY", "LOCATION", "DESCRIPTION", "STATUS")
ZONES = {name.lower(): name for name in available_timezones()} | {
    name.lower(): standard for name, standard in WINDOWS_TO_OLSON.items()
}
CONTROL_CODES = bytes([*range(1, 9), *range(11, 32), 127])
"""Pasted text has these, which RFC 5545 forbids. A zero stays, so that UTF-16 is refused and not misread."""
ZONE_PARAMETER = re.compile(r';TZID=("[^"]*"|[^;]*)', re.IGNORECASE)
PLACEHOLDER = "X-COLLA-PLACEHOLDER"
"""Marks a main event that only lists single invitations. It holds the SEQUENCE, so an edit voids it."""


class UnreadableError(Exception):
    """A file or an entry cannot be imported. The message tells the person at the page why."""


@dataclass
class Block:
    """The unfolded lines of a component. Bytes that are not UTF-8 are surrogates."""

    kind: str
    lines: list[str] = field(default_factory=list)
    is_complete: bool = False

    def find(self, name: str) -> str:
        """Return the first raw value of one of the component's own properties, or an empty text."""
        depth = 0
        for line in self.lines:
            found = get_name(line)
            depth += {"BEGIN": 1, "END": -1}.get(found, 0)
            if found == name and depth == 1:
                head, _, value = line.partition(":")
                return (line.rpartition('":')[2] if '"' in head else value).strip()
        return ""

    def compute_digest(self) -> str:
        """Hash the content without DTSTAMP, which many programs set to the time of the export."""
        lines = (line for line in self.lines if get_name(line) != "DTSTAMP")
        return sha256("\n".join(lines).encode(errors="surrogateescape")).hexdigest()[:32]


@dataclass
class Entry:
    """The components with one UID, and the properties and time zones of the calendar around them."""

    uid: str
    header: Block
    zones: dict[str, Block]
    blocks: list[Block] = field(default_factory=list)

    def describe(self) -> dict[str, str]:
        """Return the `title` and the first `day` (YYYYMMDD), which even a broken entry may have."""
        block = min(self.blocks, key=lambda block: bool(block.find("RECURRENCE-ID")))
        title = re.sub(r"\\([,;\\])", r"\1", block.find("SUMMARY")).encode(errors="surrogateescape")
        day = re.search(r"\d{8}", block.find("DTSTART"))
        return {"title": title.decode(errors="replace") or "Untitled", "day": day[0] if day else ""}


def get_name(line: str) -> str:
    return line.partition(":")[0].partition(";")[0].strip().upper()


def split_file(content: bytes) -> tuple[list[Entry], bool]:
    """Return the entries of a file, and whether the file has its last line.

    Raises:
        UnreadableError: It is not an iCalendar file.
    """
    # Some programs fold a line in the middle of a character, so unfolding comes before decoding.
    content = b"\n".join(filter(None, content.removeprefix(codecs.BOM_UTF8).splitlines()))
    text = re.sub(rb"\n[ \t]", b"", content).translate(None, CONTROL_CODES).decode(errors="surrogateescape")
    header = Block("VCALENDAR")
    zones: dict[str, Block] = {}
    found: list[Entry] = []
    block = None
    for line in text.split("\n"):
        name, _, kind = line.lstrip("\ufeff").strip().upper().partition(":")
        if name in ("BEGIN", "END"):
            line = f"{name}:{kind}"
        if line == "BEGIN:VCALENDAR":
            header = Block(kind)
            zones = {}
            block = None
        elif name == "BEGIN" and kind in (*KINDS, "VTIMEZONE"):
            block = Block(kind)
            if kind in KINDS:
                found.append(Entry("", header, zones, [block]))
        (block or header).lines.append(line)
        if line == "END:VCALENDAR":
            header.is_complete = True
        elif block and line == f"END:{block.kind}":
            block.is_complete = True
            if block.kind == "VTIMEZONE":
                zones[clean_zone_name(block.find("TZID"))] = block
            block = None
    if not found and "BEGIN:VCALENDAR" not in header.lines:
        raise UnreadableError(
            "It is not an iCalendar file in UTF-8. Export the calendar as .ics, and unpack a .zip first."
        )
    return group_by_uid(found), header.is_complete


def group_by_uid(singles: list[Entry]) -> list[Entry]:
    """Join each series with its overrides. Different events that wrongly share a UID each get their own."""
    entries: dict[str, Entry] = {}
    revisions: dict[tuple[str, str], str] = {}
    for single in singles:
        (block,) = single.blocks
        uid = block.find("UID") or block.compute_digest()
        if not block.find("RECURRENCE-ID"):
            identity = f"{block.kind} {block.find('DTSTART')} {block.find('SUMMARY')}"
            if revisions.setdefault((uid, block.find("SEQUENCE")), identity) != identity:
                uid = block.compute_digest()
        entries.setdefault(uid, Entry(uid, single.header, single.zones)).blocks.append(block)
    return list(entries.values())


def clean_zone_name(name: str) -> str:
    return name.replace("\\", "").strip('" ')


def resolve_zone(name: str, zones: dict[str, Block], definitions: dict[str, str]) -> str:
    """Return the TZID to store, and add its VTIMEZONE to `definitions` unless it is a standard zone.

    A zone of the file's own is named after its rules. Outlook gives different zones the same name, while
    icalendar and an export keep only the first definition of each name.

    Raises:
        UnreadableError: The zone is unknown.
    """
    if name.lower() in ZONES:
        return ZONES[name.lower()]
    if name in zones:
        rules = [line for line in zones[name].lines[1:] if get_name(line) not in ("TZID", "TZNAME")]
        rules = [re.sub(r"^DTSTART;VALUE=DATE:(\d{8})$", r"DTSTART:\1T000000", line) for line in rules]
        label = re.sub(r"[^\w/+-]+", " ", name.partition(" #")[0], flags=re.ASCII).strip("/ ")
        unique = f"{label or 'Zone'} #{Block('VTIMEZONE', sorted(rules)).compute_digest()[:8]}"
        definitions[unique] = "\r\n".join(["BEGIN:VTIMEZONE", f"TZID:{unique}", *rules])
        return unique
    # Thunderbird and Evolution put a prefix before the standard name.
    parts = name.lower().split("/")
    for ending in ("/".join(parts[-count:]) for count in (3, 2, 1)):
        if ending in ZONES:
            return ZONES[ending]
    raise UnreadableError(f"the file does not define its time zone {name!r}")


def rewrite_lines(entry: Entry, definitions: dict[str, str]) -> Iterator[str]:
    """Yield the entry's lines, with time zones that both icalendar and vobject know."""
    for line in (line for block in entry.blocks for line in block.lines):
        name = get_name(line)
        if name in TIME_PROPERTIES:
            head, _, value = line.rpartition(":")
            value = "".join(value.split()).upper()  # Exchange writes BYDAY=MO, TU.
            if not value:
                continue
            if zone := ZONE_PARAMETER.search(head):
                head = head.replace(zone[0], "")
                if "T" in value and not value.endswith("Z"):
                    head += f';TZID="{resolve_zone(clean_zone_name(zone[1]), entry.zones, definitions)}"'
            line = f"{head}:{value}"
        elif name.startswith("X-") and (zone := ZONE_PARAMETER.search(line.rpartition(":")[0])):
            known = clean_zone_name(zone[1])
            if known in entry.zones:
                line = line.replace(zone[0], f';TZID="{resolve_zone(known, entry.zones, definitions)}"', 1)
        yield line


def parse_entry(entry: Entry) -> tuple[icalendar.Calendar, list[str]]:
    """Return an entry as a calendar object, and the names of the invalid details that were left out.

    Raises:
        UnreadableError: The entry is broken, or its times are unclear.
    """
    if not all(block.is_complete for block in entry.blocks):
        raise UnreadableError("its last line is missing from the file")
    definitions: dict[str, str] = {}
    lines = list(rewrite_lines(entry, definitions))
    head = ["BEGIN:VCALENDAR", "VERSION:2.0", "PRODID:-//colla//calendar//EN", *definitions.values()]
    try:
        content = "\r\n".join([*head, *lines, "END:VCALENDAR", ""]).encode()
    except UnicodeEncodeError:
        raise UnreadableError("its text is not in UTF-8. Save the file with that encoding") from None
    calendar = icalendar.Calendar.from_ical(content)
    omitted = [name for part in list_parts(calendar) for name in remove_invalid_details(part)]
    # Google and Apple name one zone for the whole file. A single time in UTC is right without it.
    zone = ZONES.get(entry.header.find("X-WR-TIMEZONE").lower())
    if zone and any("RRULE" in part or not get_zone(part.DTSTART) for part in calendar.events):
        calendar = x_wr_timezone.to_standard(calendar, zone)
    newest = {}
    for part in sorted(list_parts(calendar), key=lambda part: int(part.get("SEQUENCE", 0))):
        replace_property(part, "UID", entry.uid.replace("\\", ""))
        if entry.header.find("METHOD").upper() == "CANCEL":
            replace_property(part, "STATUS", "CANCELLED")
        newest[get_recurrence_id(part)] = part
    set_parts(calendar, list(newest.values()))
    for event in calendar.events:
        repair_times(event)
        # The rule of an occurrence that is older than its series shows whether the series has replaced it.
        is_older = int(event.get("SEQUENCE", 0)) < int(newest.get(None, {}).get("SEQUENCE", 0))
        if "RECURRENCE-ID" in event and not is_older:
            repair_occurrence(event, is_alone=len(newest) == 1)
        repair_rules(event, has_overrides=len(newest) > 1)
    add_placeholder(calendar)
    check_repetition(calendar)
    return calendar, sorted(set(omitted))


def remove_extras(calendar: icalendar.Calendar) -> list[str]:
    """Keep only the times and the texts that the page shows, and return the names of what was removed."""
    removed = set()
    for part in list_parts(calendar):
        for name in part.keys() - ESSENTIAL_PROPERTIES - {PLACEHOLDER}:
            del part[name]
            removed.add(name)
        removed.update(inner.name for inner in part.subcomponents)
        part.subcomponents.clear()
    return sorted(removed - {"DTSTAMP"})


def list_parts(calendar: icalendar.Calendar) -> list[Any]:
    return [part for part in calendar.subcomponents if part.name in KINDS]


def set_parts(calendar: icalendar.Calendar, parts: list[Any]) -> None:
    zones = {zone["TZID"]: zone for zone in calendar.timezones}
    calendar.subcomponents = [*zones.values(), *parts]


def get_recurrence_id(part: Any) -> date | None:
    return part["RECURRENCE-ID"].dt if "RECURRENCE-ID" in part else None


def remove_invalid_details(part: Any) -> Iterator[str]:
    """Remove each property that is broken or wrongly repeated, and yield its name.

    Raises:
        UnreadableError: The event's time depends on that property.
    """
    for name, _ in part.errors:
        if name in TIME_PROPERTIES:
            raise UnreadableError(f"its {name} is not valid")
        part.pop(name or "", None)
        yield name or "a broken line"
    for name in part.singletons:
        first, *others = list_values(part, name) or [None]
        if others and name != "RRULE":
            part[name] = first
            if any(other != first for other in others):
                if name in TIME_PROPERTIES:
                    raise UnreadableError(f"it has more than one {name}")
                yield f"a second {name}"


def repair_times(event: Any) -> None:
    """Make the event's start and end fit each other. Raises `UnreadableError` if they cannot."""
    if "DTSTART" not in event:
        raise UnreadableError("it has no start")
    start = event["DTSTART"].dt
    if "DTEND" in event:
        event.pop("DURATION", None)  # Thunderbird writes both.
        end = event["DTEND"].dt
        if isinstance(start, datetime) != isinstance(end, datetime):
            raise UnreadableError("only one of its start and its end has a time of day")
        if get_zone(start) and not get_zone(end):
            replace_property(event, "DTEND", end.replace(tzinfo=start.tzinfo))
        elif get_zone(end) and not get_zone(start):
            replace_property(event, "DTSTART", start.replace(tzinfo=end.tzinfo))
    if event.end < event.start:
        raise UnreadableError("it ends before it starts")


def repair_occurrence(event: Any, is_alone: bool) -> None:
    """Remove the rules that some programs copy from a series to an occurrence, unless they stand for it."""
    if is_alone and "RANGE" in event["RECURRENCE-ID"].params and event.keys() & {"RRULE", "RDATE"}:
        del event["RECURRENCE-ID"]
        return
    for name in RECURRENCE_PROPERTIES:
        event.pop(name, None)


def repair_rules(event: Any, has_overrides: bool) -> None:
    """Give the end of each rule the type that RFC 5545 requires, and remove a rule that has no date.

    Raises:
        UnreadableError: A rule is for another calendar system, or ends before the event starts.
    """
    start = event.start
    for rule in list_values(event, "RRULE"):
        if "RSCALE" in rule:
            raise UnreadableError("it repeats by the rules of another calendar system (RSCALE)")
        if "UNTIL" not in rule:
            continue
        (until,) = rule["UNTIL"]
        if not isinstance(until, datetime):
            until = datetime.combine(until, time(23, 59, 59))
        if not get_zone(until) or not get_zone(start):
            until = from_wall_clock(until.replace(tzinfo=None, year=min(until.year, 9996)), start)
        rule["UNTIL"] = [until.astimezone(UTC) if get_zone(until) else until]
        if until < start:
            if not has_overrides and "RDATE" not in event:
                raise UnreadableError("its repetition ends before its first date, so it never takes place")
            event.pop("RRULE", None)
            if "RECURRENCE-ID" not in event:
                event.add("EXDATE", [start])


def add_placeholder(calendar: icalendar.Calendar) -> None:
    """Give several occurrences without their series a main event, without which Radicale stores only one."""
    events = calendar.events
    if len(events) < 2 or any("RECURRENCE-ID" not in event for event in events):
        return
    first = min(events, key=lambda event: event["RECURRENCE-ID"].to_ical())
    main = deepcopy(first)
    start = main.pop("RECURRENCE-ID").dt
    main.pop("DURATION", None)
    replace_property(main, "DTSTART", start)
    replace_property(main, "DTEND", start + first.duration)
    for event in events:
        main.add("RDATE", [get_recurrence_id(event)])
    main.sequence = min(event.sequence for event in events)
    main.add(PLACEHOLDER, str(main.sequence))
    set_parts(calendar, [main, *events])


def check_repetition(calendar: icalendar.Calendar) -> None:
    """Raise `UnreadableError` if the dates of a series take too long to compute."""
    for event in calendar.events:
        if "RRULE" in event:
            try:
                with rule_limits.require_complete_rules():
                    recurring_ical_events.of(calendar).between(event.start, timedelta(days=1))
            except rule_limits.RuleLimitError:
                raise UnreadableError("it repeats too often, or on dates that never come") from None


def summarize(calendar: icalendar.Calendar) -> dict[date | None, list[object]]:
    """Return what people see of each component by its RECURRENCE-ID, leaving out a placeholder."""
    summary = {}
    for part in list_parts(calendar):
        if str(part.get(PLACEHOLDER)) == str(part.get("SEQUENCE", 0)):
            continue
        seen: list[object] = [
            str(part.get(name, "")) for name in ("SUMMARY", "LOCATION", "DESCRIPTION", "STATUS")
        ]
        seen += [part[name].dt for name in ("DTSTART", "DTEND", "DUE", "DURATION") if name in part]
        seen += [rule.to_ical() for rule in list_values(part, "RRULE")]
        for name in ("RDATE", "EXDATE"):
            seen.append({value.dt for line in list_values(part, name) for value in line.dts})
        summary[get_recurrence_id(part)] = seen
    return summary


def combine(stored: icalendar.Calendar, imported: icalendar.Calendar) -> icalendar.Calendar | None:
    """Return stored single invitations with the further dates that were imported, or None if there are none.

    Raises:
        UnreadableError: The import would change what is stored.
    """
    old = summarize(stored)
    new = summarize(imported)
    if all(old.get(key) == seen for key, seen in new.items()):
        return None
    if None in old or new.keys() <= old.keys():
        raise UnreadableError("the calendar has another version of it. Delete that one to import this one")
    parts = [part for part in list_parts(stored) if get_recurrence_id(part) in old]
    parts += [part for part in list_parts(imported) if get_recurrence_id(part) in new.keys() - old.keys()]
    stored.subcomponents += imported.timezones
    set_parts(stored, parts)
    add_placeholder(stored)
    return stored
