"""What the client of the demo saw, and the demo's result: reading its log as it grows, counting, the table.
Pure but for reading and printing.

A request fails when its answer is wrong, missing or later than `LATE_S`. It counts only where a replica lived
while it was open: `Dark`
intervals, in which everything was off, are left out and reported by themselves. The targets are those of the
project for real processes of
this kind; a missed target is shown, a failed request or a lost service fails the demo.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec

from colla.cli.output import CommandOutput
from demo.asker import Asked

SITE, APP = "site", "app"
LATE_S = {SITE: 2.0, APP: 5.0}
"""A program's visitors stay with their copy until its computer is doubted; for files a second one is asked at
once.
"""
FAILURES_SHOWN = 3


class Dark(msgspec.Struct):
    """An interval in which nothing could answer; `until_s` is infinite as long as it lasts."""

    from_s: float
    until_s: float = float("inf")


class Tally(msgspec.Struct, frozen=True):
    """Requests of one interval. `examples` are some of the failures, in words."""

    sent: int = 0
    failed: int = 0
    p50_ms: float = 0.0
    p99_ms: float = 0.0
    longest_ms: float = 0.0
    replicas: int = 0
    examples: tuple[str, ...] = ()


class RequestLog:
    """The log file, read on as it grows."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._position = 0
        self._rest = b""
        self.asked: list[Asked] = []

    def read(self) -> int:
        """Take what is new; returns how many requests ended so far."""
        if self._path.exists():
            with self._path.open("rb") as stream:
                stream.seek(self._position)
                data = stream.read()
            self._position += len(data)
            *lines, self._rest = (self._rest + data).split(b"\n")
            self.asked += [msgspec.json.decode(line, type=Asked) for line in lines if line]
        return len(self.asked)


def failure(asked: Asked) -> str:
    """Why the request counts as failed, or ""."""
    if asked.error:
        return asked.error
    return f"answered after {asked.took_s:.1f} s" if asked.took_s > LATE_S[asked.service] else ""


def in_the_dark(asked: Asked, dark: Sequence[Dark]) -> bool:
    """Whether the request was open while nothing could answer."""
    end_s = asked.at_s + asked.took_s
    return any(asked.at_s < each.until_s and end_s > each.from_s for each in dark)


def tally(asked: Sequence[Asked], from_s: float, until_s: float, dark: Sequence[Dark] = ()) -> Tally:
    """Count the requests sent within the interval, those in the dark left out."""
    counted = [each for each in asked if from_s <= each.at_s < until_s and not in_the_dark(each, dark)]
    if not counted:
        return Tally()
    took = sorted(each.took_s * 1000 for each in counted)
    failures = [(each, why) for each in counted if (why := failure(each))]
    return Tally(
        sent=len(counted),
        failed=len(failures),
        p50_ms=quantile(took, 0.50),
        p99_ms=quantile(took, 0.99),
        longest_ms=took[-1],
        replicas=len({each.replica for each in counted if each.replica}),
        examples=tuple(f"{each.service}: {why}" for each, why in failures[:FAILURES_SHOWN]),
    )


def quantile(ordered: Sequence[float], share: float) -> float:
    """The smallest value that at least this share of the ordered values does not exceed."""
    rank = -(-len(ordered) * share // 1)
    return ordered[max(0, int(rank) - 1)]


class Act(msgspec.Struct):
    """One act: seconds after its blow, None where it does not apply."""

    name: str
    began_s: float
    ended_s: float = 0.0
    detected_s: float | None = None
    taken_over_s: float | None = None
    full_s: float | None = None
    target_s: float | None = None


def tally_acts(acts: Sequence[Act], log: RequestLog, dark: Sequence[Dark]) -> list[Tally]:
    """What the client saw in each act: from its beginning to that of the next one."""
    ends = [act.began_s for act in acts[1:]] + [float("inf")]
    return [tally(log.asked, act.began_s, end_s, dark) for act, end_s in zip(acts, ends, strict=True)]


def show(out: CommandOutput, acts: Sequence[Act], tallies: Sequence[Tally], whole: Tally, dark_s: float) -> None:
    """Print the table and the sums."""
    rows = [_row(act, each) for act, each in zip(acts, tallies, strict=True)]
    columns = ("ACT", "DETECTED", "TAKEN OVER", "FULL NUMBER", "TARGET", "SENT", "FAILED", "P99", "LONGEST")
    out.print_table(columns, rows)
    out.print_text("")
    out.print_text(
        f"{whole.sent} requests, {whole.failed} failed, answered by {whole.replicas} replicas; half within "
        f"{whole.p50_ms:.0f} ms, 99 % within {whole.p99_ms:.0f} ms, the longest took "
        f"{whole.longest_ms:.0f} ms."
    )
    if dark_s:
        out.print_text(
            f"Not counted: {dark_s:.1f} s in which every computer was off, until the first replica "
            "lived again."
        )
    for text in whole.examples:
        out.print_text(f"  failed: {text}", "red")


def _row(act: Act, each: Tally) -> tuple[str, ...]:
    return (
        act.name,
        seconds(act.detected_s),
        seconds(act.taken_over_s),
        seconds(act.full_s),
        "–" if act.target_s is None else f"≤ {act.target_s:.0f} s",
        str(each.sent),
        str(each.failed),
        f"{each.p99_ms:.0f} ms",
        f"{each.longest_ms:.0f} ms",
    )


def seconds(value: float | None) -> str:
    """`2.4 s`, `kept` for no time at all, or a dash."""
    return "–" if value is None else f"{value:.1f} s" if value else "kept"


def missed(acts: Sequence[Act]) -> list[str]:
    """The acts that took longer than their target, in words."""
    return [
        f"{act.name}: {act.full_s:.1f} s instead of {act.target_s:.0f} s"
        for act in acts
        if act.full_s is not None and act.target_s is not None and act.full_s > act.target_s
    ]


class Sentences(msgspec.Struct, frozen=True):
    """What the wiki confirmed while so many of its computers died, and how much of that it lacked
    in the end.
    """

    confirmed: int = 0
    lost: int = 0
    deaths: int = 0

    def __str__(self) -> str:
        there = self.confirmed - self.lost
        return (
            f"The wiki's computer died {self.deaths} times: {self.confirmed} sentences confirmed, {there} "
            f"there, {self.lost} lost."
        )


class Result(msgspec.Struct, frozen=True):
    """What the demo with `--json` answers."""

    acts: tuple[Act, ...]
    tallies: tuple[Tally, ...]
    whole: Tally
    dark_s: float
    missed: tuple[str, ...]
    took_s: float
    sentences: Sentences = Sentences()


def dark_seconds(dark: Sequence[Dark]) -> float:
    """How long nothing could answer, in all."""
    return sum(each.until_s - each.from_s for each in dark)
