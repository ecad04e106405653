"""Commands on what services keep: see it, go back, take it away, decide where the group cannot."""

from __future__ import annotations

import re
import time
from datetime import date, datetime, timedelta
from pathlib import Path
from typing import Annotated, Any

import typer

from colla.cli.command import (
    SERVICES_PANEL,
    WAIT_S,
    Here,
    ServiceArgument,
    YesOption,
    command,
    commands,
    until,
)
from colla.cli.output import count_text, duration_text, list_text, moment_text, parse_duration, size_text
from colla.client.client import Client
from colla.client.types import CutReport, DataReport, SeatReport, ServiceReport
from colla.model.errors import CollaError

WRITES = {
    "consistent": "consistent: an answer waits until enough computers have what it confirms",
    "available": "available: it goes on when cut off; a sudden death may cost the last moment",
}
CAPTURES = {"sqlite": "commit by commit", "freeze": "by short pauses of the program"}
ROLES = {"voter": "data, votes", "non_voter": "data", "witness": "votes only", "former": "former"}
OCCASIONS = {
    "hourly": "hourly",
    "update": "before an update",
    "restore": "before a restore",
    "import": "before a restore, with secrets",
}
MOMENT = re.compile(r"(?:(\d{4}-\d\d-\d\d|yesterday)[ T]?)?(?:(\d\d?):(\d\d)(?::(\d\d))?)?")
AT_HELP = "A cut or branch by its name, or a time: 14:05, yesterday, '2027-01-31 18:00', 3h."
AtOption = Annotated[str, typer.Option("--at", metavar="WHEN", help=AT_HELP)]
StateArgument = Annotated[
    str, typer.Argument(metavar="NAME@WHEN", help=f"The service, and which state. {AT_HELP}")
]


def parse_moment(text: str, now_s: float) -> float:
    """The end of the day, minute or second that is named in local time, or so long ago; as Unix time. Raises `ValueError`."""
    found = MOMENT.fullmatch(text)
    if found is None:
        if text.isdigit():
            raise ValueError("a number alone is no time")
        return now_s - parse_duration(text.removesuffix(" ago"))
    day, hour, minute, second = found.groups()
    now = datetime.fromtimestamp(now_s)
    on = date.fromisoformat(day) if day and day != "yesterday" else now.date() - timedelta(days=bool(day))
    moment = datetime(
        on.year, on.month, on.day, int(hour or 23), int(minute or 59), int(second or 59), 999_999
    )
    to_come = not day and moment.replace(second=0, microsecond=0) > now
    return (moment - timedelta(days=to_come)).timestamp()


def chosen(report: DataReport, at: str) -> tuple[str, str]:
    """The name of the state that `at` means, and words for it. Raises `CollaError("not_found")`."""
    for branch in report.branches:
        if branch.name == at:
            return at, f"{at} of {moment_text(branch.at_s)}"
    listed = f"`colla data {report.service}` lists what there is."
    cuts = [cut for cut in report.history if cut.name == at]
    if not cuts:
        try:
            moment_s = parse_moment(at, time.time())
        except ValueError:
            text = f"{at!r} is no cut or branch of {report.service}, nor a time like 14:05."
            raise CollaError("not_found", text, listed) from None
        cuts = [cut for cut in report.history if cut.at_s <= moment_s]
    if not cuts:
        begins = f"begins {moment_text(report.history[-1].at_s)}" if report.history else "is still empty"
        raise CollaError("not_found", f"The history of {report.service} {begins}.", listed)
    return cuts[0].name, f"the state of {moment_text(cuts[0].at_s)} ({cuts[0].name})"


def _split(named: str, at: str = "") -> tuple[str, str]:
    name, _, state = named.partition("@")
    if state and at:
        raise CollaError("bad_usage", "Two states are named.", "Say NAME@WHEN or --at WHEN.")
    return name, state or at


def _aside_text(cut: CutReport | None) -> str:
    if cut is None or not cut.writes_since:
        return "What it has now is kept as a branch."
    return f"That puts aside about {count_text(cut.writes_since, 'write')} of the program, kept as a branch."


def _cut(report: DataReport, name: str) -> CutReport | None:
    return next((cut for cut in report.history if cut.name == name), None)


async def _until_it_answers(here: Here, client: Client, before: ServiceReport, *, anew: bool = True) -> None:
    old = {each.replica for each in before.locations} if anew else set()

    def answers(now: ServiceReport) -> bool:
        replicas = {each.replica for each in now.locations}
        return not now.active or bool(replicas and not replicas & old)

    # Failures on the way are no news: they may be what the restore has just mended.
    if not answers(await until(lambda: client.service(before.name), answers, WAIT_S, 0.2)):
        here.out.warn(
            f"It does not answer yet: `colla why {before.name}` and `colla logs {before.name}` say why."
        )


async def show(here: Here, name: ServiceArgument) -> None:
    """Show where a service's data are, how far copies are behind, its history and branches."""
    async with here.client() as client:
        report = await client.data(name)
    out = here.out
    if out.json:
        out.answer(report)
        return
    capture = ": ".join(filter(None, (CAPTURES.get(report.capture, report.capture), report.capture_why)))
    pairs = {
        "keeps": list_text(report.folders),
        "size": f"{size_text(report.size_bytes)} of {size_text(report.bytes_max)} at most",
        "written on": report.holder or "no computer now",
        "writes": WRITES[report.writes],
        "copied": capture,
        "history": f"{count_text(len(report.history), 'cut')} in {size_text(report.history_bytes)}",
        "in the bin": f"until {moment_text(report.erased_at_s)}" if report.erased_at_s else "",
    }
    out.pairs((key, value) for key, value in pairs.items() if value)
    tables: dict[tuple[str, ...], list[tuple[str, ...]]] = {
        ("COMPUTER", "SEAT", "STANDS", "DISK"): [
            (
                one.computer,
                ROLES[one.role],
                _standing(report, one),
                size_text(one.disk_bytes) if one.here else "–",
            )
            for one in report.seats
        ],
        ("CUT", "MADE", "WHY", "VERSION", "SIZE"): [
            (
                one.name,
                moment_text(one.at_s),
                OCCASIONS[one.occasion],
                str(one.version),
                size_text(one.size_bytes),
            )
            for one in report.history
        ],
        ("BRANCH", "MADE", "WHY", "ON", "SIZE", "KEPT"): [
            (
                one.name,
                moment_text(one.at_s),
                one.why,
                list_text(one.computers),
                size_text(one.size_bytes),
                f"until {moment_text(one.until_s)}" if one.until_s else "until you drop it",
            )
            for one in report.branches
        ],
    }
    for columns, rows in tables.items():
        if rows:
            out.say("")
            out.table(columns, rows)
    for text in filter(None, (report.trouble, *report.advice)):
        out.warn(text)


def _standing(report: DataReport, seat: SeatReport) -> str:
    if not seat.here or seat.trouble:
        return seat.trouble or "away"
    if seat.computer == report.holder:
        return "holds the pen"
    if seat.role == "witness" or not seat.has_data:
        return "here" if seat.role == "witness" else "has nothing yet"
    if seat.role == "former" or not report.holder:
        return f"as of {moment_text(seat.written_at_s)}"
    behind = f"{count_text(seat.behind_writes, 'write')} behind, for {duration_text(seat.behind_s)}"
    return behind if seat.behind_writes else "has everything"


async def restore(
    here: Here,
    name: ServiceArgument,
    at: AtOption = "",
    archive: Annotated[
        Path | None, typer.Option("--from", metavar="FILE", help="A tar, as `export` writes it.")
    ] = None,
    yes: YesOption = False,
) -> None:
    """Let a service go on from an earlier state, a branch or a tar. What it has now is kept, so this can be undone."""
    name, at = _split(name, at)
    if bool(at) == (archive is not None):
        raise CollaError(
            "bad_usage", "Say one of --at WHEN and --from FILE.", f"`colla data {name}` lists what there is."
        )
    async with here.client() as client:
        report = await client.data(name)
        state, words = chosen(report, at) if at else ("", str(archive))
        here.out.note(f"{name} would go on from {words}. {_aside_text(_cut(report, state))}")
        here.confirm("Restore it?", yes)
        before = await client.service(name)
        with here.out.progress(f"{name}: restoring"):
            done = await (client.import_data(name, archive) if archive else client.restore_data(name, state))
            await _until_it_answers(here, client, before)
    if done.warning:
        here.out.warn(done.warning)
    secrets = f", with the secrets {list_text(done.secrets)} of then" if done.secrets else ""
    undo = f"\nTo undo it: colla data restore {name} --at {done.undo}" if done.undo else ""
    here.out.result(done, f"{name} goes on from {words}{secrets}.{undo}")


async def export(
    here: Here,
    name: ServiceArgument,
    target: Annotated[Path | None, typer.Argument(metavar="[FILE]", help="Else NAME-DATE.tar, here.")] = None,
    at: AtOption = "",
) -> None:
    """Write a service's data to a plain tar, while it runs. Its secrets are in it, in clear."""
    name, at = _split(name, at)
    target = target or Path()
    if target.is_dir():
        target /= f"{name}-{time.strftime('%Y-%m-%d-%H%M%S')}.tar"
    async with here.client() as client:
        report = await client.data(name)
        with here.out.progress(f"{name}: writing {target}"):
            done = await client.export_data(name, target, chosen(report, at)[0] if at else "")
    if not at and not report.holder and (away := [one.computer for one in report.seats if not one.here]):
        here.out.warn(f"It is the newest state that is here; {list_text(away)} may have a newer one.")
    if done.secrets_missing:
        here.out.warn(
            f"The secrets {list_text(done.secrets_missing)} are not in it: export on the owner's computer on which they were set."
        )
    secrets = f", and {count_text(len(done.secrets), 'secret')} in clear" if done.secrets else ""
    here.out.result(
        done, f"{target}: {count_text(done.files, 'file')}, {size_text(done.size_bytes)}{secrets}."
    )


async def open_(
    here: Here,
    named: StateArgument,
    at: AtOption = "",
    called: Annotated[str, typer.Option("--name", help="Its name; else NAME-old.")] = "",
) -> None:
    """Run an earlier state or a branch beside the service, to look into it and copy things over.

    It is a service of its own, for members only, and reaches neither other services nor the Internet.
    """
    name, at = _split(named, at)
    async with here.client() as client:
        state, words = chosen(await client.data(name), at) if at else ("", "a copy of what it has now")
        with here.out.progress(f"{name}: starting {words}"):
            beside = await client.service((await client.open_data(name, state, called)).name)
            await _until_it_answers(here, client, beside, anew=False)
    here.out.note(
        f"{beside.name} runs beside {name}. When you are done: colla eliminate {beside.name} --erase"
    )
    here.out.result(beside, beside.url)


async def drop(here: Here, named: StateArgument, yes: YesOption = False) -> None:
    """Delete a branch or a cut for good."""
    name, at = _split(named)
    if not at:
        raise CollaError("bad_usage", f"Say which, as in {name}@BRANCH.", f"`colla data {name}` lists them.")
    async with here.client() as client:
        state, words = chosen(await client.data(name), at)
        here.confirm(f"Delete {words} for good?", yes)
        await client.drop_data(name, state)
    here.out.result({"dropped": state}, f"{state} of {name} is deleted.")


async def take_over(
    here: Here,
    name: ServiceArgument,
    on: Annotated[
        str, typer.Option("--on", metavar="COMPUTER", help="Else the one that has the newest state.")
    ] = "",
    yes: YesOption = False,
) -> None:
    """Let a service go on without the computers that it waits for. Only you can know that they are off, and not just cut off."""
    async with here.client() as client:
        report = await client.data(name)
        on = on or next((one.computer for one in report.seats if one.newest), "")
        if not on:
            hint = f"Switch one on. Or begin empty, with --on COMPUTER, and then: colla data restore {name}"
            raise CollaError("not_found", f"No computer that is here has the data of {name}.", hint)
        if report.trouble or not report.holder:
            here.out.note(_risk_text(report, on))
            here.confirm(f"Go on from what {on} has?", yes)
        written = await client.take_over(name, on)
        with here.out.progress(f"{name}: starting on {on}"):
            await until(
                lambda: client.data(name), lambda now: bool(now.holder) or not now.trouble, WAIT_S, 0.2
            )
            await _until_it_answers(here, client, await client.service(name), anew=False)
    here.out.result(written, f"{name} goes on from what {on} has.")


def _risk_text(report: DataReport, on: str) -> str:
    at_s = next((one.written_at_s for one in report.seats if one.computer == on and one.has_data), None)
    has = "nothing: the service would begin empty"
    if at_s is not None:
        has = f"what was written until {moment_text(at_s)}, {duration_text(max(0.0, time.time() - at_s))} ago"
    others = list_text(
        [one.computer for one in report.seats if not one.here and one.role != "witness"], "others"
    )
    later = [cut for cut in report.history if cut.writes_since == 0 and cut.at_s > (at_s or 0.0)]
    return (
        f"{on} has {has}. Whatever {others} confirmed after that will be missing. "
        "If that disk comes back, it is kept as a branch, and never merged."
        + (f" The history has a cut of {moment_text(later[0].at_s)}." if later else "")
    )


async def bin_(here: Here) -> None:
    """List the removed services whose data are still kept."""
    async with here.client() as client:
        found = await client.binned()
    here.out.rows(
        found,
        ("SERVICE", "OWNER", "KEPT UNTIL"),
        lambda one: (one.name, one.owner, moment_text(one.erased_at_s)),
    )
    how = "`colla activate NAME` brings one back; `colla eliminate NAME --erase` erases it now."
    here.out.note(how if found else "The bin is empty.")


async def rollback(
    here: Here,
    name: ServiceArgument,
    data: Annotated[
        bool, typer.Option("--data", help="Also the data, as they were before the update.")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Bring back the version before the last update. The data stay as they are, unless --data; a second rollback undoes the first."""
    async with here.client() as client:
        report = await client.data(name) if data else None
        if report and (cut := _cut(report, report.cut_before)):
            here.out.note(
                f"{name} would be version {cut.version}, with its data of {moment_text(cut.at_s)}. {_aside_text(cut)}"
            )
            here.confirm("Roll both back?", yes)
        before = await client.service(name)
        with here.out.progress(f"{name}: rolling back"):
            done = await client.rollback(name, data=data)
            await _until_it_answers(here, client, before)
    if done.warning:
        here.out.warn(done.warning)
    kept = "; its data are untouched" if before.specification.keeps else ""
    aside = f", with its data.\nWhat was written since: colla data open {name}@{done.branch}"
    here.out.result(done, f"{name} is as version {done.version} was{aside if data else kept + '.'}")


def add(app: typer.Typer) -> None:
    """Declare these commands."""
    about = "What a service keeps: see it (`colla data NAME`), go back, take it away."
    data_app = commands(about, "show")
    app.add_typer(data_app, name="data", rich_help_panel=SERVICES_PANEL)

    def declare(name: str, body: Any, *examples: str) -> None:
        lines = tuple(f"colla data {name} {example}".strip() for example in examples)
        command(data_app, SERVICES_PANEL, name=name, examples=lines)(body)

    declare("show", show, "wiki")
    declare("restore", restore, "wiki --at 14:05", "wiki --at branch-2-40-9f3c", "wiki --from wiki.tar")
    declare("export", export, "wiki", "wiki monday.tar --at 2027-02-01")
    declare("open", open_, "wiki@yesterday", "wiki@branch-2-40-9f3c")
    declare("drop", drop, "wiki@branch-2-40-9f3c")
    declare("take-over", take_over, "wiki")
    declare("bin", bin_, "")
    command(app, SERVICES_PANEL, examples=("colla rollback wiki", "colla rollback wiki --data"))(rollback)
