"""Limits the work that one recurrence rule can cause, wherever this process evaluates it.

Radicale, vobject, icalendar and the page all expand rules with dateutil, also the rules of time zones.
dateutil searches until the year 9999 for an occurrence, and Radicale holds its storage lock meanwhile. The
limits therefore replace parts of dateutil, which has no option for them.

Invariants: a rule that exceeds a limit ends there without an error, so that queries for other events still
succeed. The limits count steps and not time, so every node finds the same occurrences.
"""

from bisect import bisect_left, bisect_right
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import islice
from typing import Any

from dateutil import rrule
from radicale import item as radicale_item
from radicale.item import filter as radicale_filter

OCCURRENCES_MAX = 10_000
"""Radicale's own limit for a query. A daily event reaches it after 27 years."""
STEPS_MAX = 1_000_000
"""A step is about the test of one day. This covers 50 years of a daily rule and 2,400 of a yearly one."""
STEPS_PER_PERIOD = 50
VALUES_PER_STEP = 8
ONSETS_MAX = 1_000
"""How often one rule of a time zone can change the clocks. Outlook's yearly rules begin in 1601."""

_truncated_rules = ContextVar("truncated_rules", default=None)
_iterate_without_limits = rrule.rrule._iter
_find_time_range = radicale_item.find_time_range


class RuleLimitError(Exception):
    """A rule has exceeded a limit."""


@contextmanager
def require_complete_rules():
    """Raise `RuleLimitError` at the end of the block if a rule has ended early in it."""
    truncated = []
    token = _truncated_rules.set(truncated)
    try:
        yield
    finally:
        _truncated_rules.reset(token)
    if truncated:
        raise RuleLimitError


def _limit_steps(list_days):
    """Wrap a method that dateutil calls once for each period of a rule, even if the period yields nothing."""

    def list_days_within_limit(search, *day):
        days, start, end = list_days(search, *day)
        search.steps += STEPS_PER_PERIOD + (end - start) * search.steps_per_day
        if search.steps > STEPS_MAX:
            raise RuleLimitError
        return days, start, end

    return list_days_within_limit


class LimitedSearch(rrule._iterinfo):
    """The state of one pass through a rule, with a count of its steps."""

    def __init__(self, rule):
        super().__init__(rule)
        values = sum(len(part) for part in vars(rule).values() if isinstance(part, tuple))
        self.steps = 0
        self.steps_per_day = 1 + len(rule._bysetpos or ()) + values // VALUES_PER_STEP

    ydayset = _limit_steps(rrule._iterinfo.ydayset)
    mdayset = _limit_steps(rrule._iterinfo.mdayset)
    wdayset = _limit_steps(rrule._iterinfo.wdayset)
    ddayset = _limit_steps(rrule._iterinfo.ddayset)


def _iterate_within_limits(rule):
    count = 0
    try:
        # A rule that repeats within an hour can test every second of a day in one period.
        if rule._freq > rrule.HOURLY or len(rule._byminute) > 1 or len(rule._bysecond) > 1:
            raise RuleLimitError
        for occurrence in _iterate_without_limits(rule):
            if count == OCCURRENCES_MAX:
                raise RuleLimitError
            count += 1
            yield occurrence
    except RuleLimitError:
        rule._len = count  # dateutil's cache reads this when a rule ends.
        if (truncated := _truncated_rules.get()) is not None:
            truncated.append(rule)


def _find_last_onset(rules, time, inc=False):
    """Replace `before`, which a time zone calls for each conversion of a time."""
    onsets = rules._cache  # Iterating over the rules fills this list.
    if len(onsets) < ONSETS_MAX and (not onsets or onsets[-1] <= time):
        for onset in islice(rules, ONSETS_MAX):
            if onset > time:
                break
    position = (bisect_right if inc else bisect_left)(onsets, time)
    return onsets[position - 1] if position else None


def _find_open_time_range(calendar: Any, tag: str) -> tuple[int, int]:
    """Give an event whose rule ends early no end, so that the page names it in the months that it misses."""
    # Some programs copy a series' rule to a changed date. Radicale would then overlook the series' own start.
    if any({"recurrence-id", "rrule"} <= part.contents.keys() for part in calendar.components()):
        return radicale_filter.TIMESTAMP_MIN, radicale_filter.TIMESTAMP_MAX
    try:
        with require_complete_rules():
            first_s, last_s = _find_time_range(calendar, tag)
    except RuleLimitError:
        return first_s, radicale_filter.TIMESTAMP_MAX
    return first_s, last_s


def install():
    """Apply the limits to this process."""
    rrule._iterinfo = LimitedSearch
    rrule.rrule._iter = _iterate_within_limits
    rrule.rrulebase.before = _find_last_onset
    radicale_item.find_time_range = _find_open_time_range
    # Radicale's own test for rules that never match misses some of them, and has no limit itself.
    radicale_filter.probe_rrule_satisfiable = lambda rule, start: True
