"""Commands on services: deploy, look, change, understand."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from colla.cli.command import (
    LOOK_S,
    SERVICES_PANEL,
    WAIT_S,
    Here,
    Lookout,
    ServiceArgument,
    TimeoutOption,
    VerboseOption,
    WaitOption,
    YesOption,
    command,
    understood,
    wait_for_replicas,
)
from colla.cli.output import (
    Progress,
    copies_text,
    count_text,
    duration_text,
    list_text,
    moment_text,
    parse_pairs,
    parse_size,
    short_id,
    size_text,
)
from colla.cli.secret import read_values
from colla.client.client import Client
from colla.client.types import (
    BIN_DAYS,
    DeployRequest,
    PutAnswer,
    RoomRequest,
    ServiceReport,
    WhyLineReport,
    WhyReport,
    WrittenAnswer,
)
from colla.http_head import probe
from colla.model.errors import CollaError
from colla.model.service import REPLICAS_MAX

if TYPE_CHECKING:
    from colla.client.compose.reading import Circumstances
    from colla.client.deploying import DeployPlan, Said

WATCH_S = 1.0
"""Many a program opens its port first, and fails a moment later."""
VISIT_S = 3.0
REASON_WORDS = {
    "1 replicas": "1 copy",
    "replicas": "copies",
    "replica": "copy",
    "its node": "its computer",
    "its ballot": "who asked",
    "the object": "the files",
}
NO_SECRETS: Mapping[str, str] = MappingProxyType({})
ReplicasOption = Annotated[
    int | None,
    typer.Option(
        "--copies",
        "--replicas",
        "-r",
        min=1,
        max=REPLICAS_MAX,
        help="How many: 3 of a web site, 1 of a program, or as now.",
    ),
]
SecretsOption = Annotated[
    Path | None,
    typer.Option("--secrets", help="A file with lines NAME=VALUE: secrets, set before it starts."),
]
WHO_HELP = "A member, or node:NAME; or mine; or any."
RunsOnOption = Annotated[
    list[str] | None, typer.Option("--runs-on", help=f"Who may run it; repeat it. {WHO_HELP}")
]
EnvironmentOption = Annotated[
    str | None,
    typer.Option(
        "--environment", help="static, process, wasm, container or one that was added; else recognised."
    ),
]
KeepOption = Annotated[
    list[str] | None,
    typer.Option(
        "--keep",
        metavar="FOLDER",
        help="Keep what the program writes there: /data, or one of its own; repeat it.",
    ),
]
WritesOption = Annotated[
    str, typer.Option("--writes", help="consistent (the default from three computers on) or available.")
]
MemoryOption = Annotated[str, typer.Option("--memory", help="How much it may use, as 512M or 2G.")]
InternetOption = Annotated[
    bool | None,
    typer.Option(
        "--internet/--no-internet", help="It reaches the Internet, and runs only where owners allow that."
    ),
]
PublicOption = Annotated[
    bool | None, typer.Option("--public/--private", help="Contributed gateways may show it to everybody.")
]
DomainOption = Annotated[
    list[str] | None, typer.Option("--domain", help="A domain it answers to; repeat it.")
]
WatchOption = Annotated[
    float,
    typer.Option(
        "--watch", min=0.0, help="So many seconds a program has to go on before it counts as started."
    ),
]
DeployedArgument = Annotated[
    Path,
    typer.Argument(help="The folder of the service, a .wasm module, an image archive, or a Compose file."),
]


async def deploy(
    here: Here,
    path: DeployedArgument,
    name: Annotated[str | None, typer.Option("--name", help="Its name; else the folder's.")] = None,
    replicas: ReplicasOption = None,
    environment: EnvironmentOption = None,
    run: Annotated[str | None, typer.Option("--command", help="What starts the program.")] = None,
    env: Annotated[
        list[str] | None, typer.Option("--env", help="KEY=VALUE for the program; repeat it.")
    ] = None,
    secrets: SecretsOption = None,
    who: RunsOnOption = None,
    keep: KeepOption = None,
    writes: WritesOption = "",
    memory: MemoryOption = "",
    internet: InternetOption = None,
    inactive: Annotated[
        bool, typer.Option("--inactive", help="Create or change it, but do not activate it.")
    ] = False,
    public: PublicOption = None,
    domain: DomainOption = None,
    health: Annotated[
        str | None, typer.Option("--health", help="A path that answers when the program is well.")
    ] = None,
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
    watch: WatchOption = WATCH_S,
) -> None:
    """Deploy a folder: create the service, or change the one of this name that is yours, and activate it.

    A folder with an index.html is a web site; one with a Procfile, or an application in Python, Node.js or PHP, is a program;
    what has to be built (Vite, MkDocs, Hugo, a Dockerfile) is built here; a .wasm file is a WebAssembly module (WASI,
    answering by CGI); an archive of `podman save` or `docker save` is a container; a Compose file, or a folder with one,
    is one service of several containers. A colla.toml in the folder says the rest: name, environment,
    command, replicas, env, secrets, runs_on, uses, public, domains, limits, health, keeps.
    """
    from colla.client.deploying import Said

    values = read_values([], None, secrets) if secrets is not None else {}
    said = Said(
        name=name,
        environment=environment,
        command=run,
        replicas=replicas,
        activate=not inactive,
        public=public,
        domains=tuple(domain or ()),
        env=understood(parse_pairs, env or [], "--env"),
        health_path=health,
        runs_on=tuple(who or ()),
        keep=tuple(keep or ()),
        writes=writes,
        memory_bytes=understood(parse_size, memory, "--memory") if memory else 0,
        internet=internet,
    )
    await _deploy_path(here, path, said, values, timeout if wait and not inactive else None, watch)


async def _deploy_path(
    here: Here, path: Path, said: Said, values: dict[str, str], wait_s: float | None, watch_s: float
) -> None:
    from colla.client.compose import find_compose
    from colla.client.deploying import plan_deploy

    otherwise = said.command or said.environment not in (None, "container")
    if (file := find_compose(path)) and (file == path or not otherwise):
        from colla.client.compose.reading import Circumstances

        known = Circumstances(msgspec.structs.replace(said, env=said.env | values), secret=tuple(values))
        await deploy_compose(here, file, known, wait_s, watch_s)
        return
    plan = plan_deploy(path, said)
    for text in plan.warnings:
        here.out.warn(text)
    async with here.client() as client:
        await _deploy(here, client, plan, wait_s, values, watch_s)


async def _deploy(
    here: Here,
    client: Client,
    plan: DeployPlan,
    wait_s: float | None,
    secrets: Mapping[str, str] = NO_SECRETS,
    watch_s: float = WATCH_S,
) -> None:
    from colla.client.deploying import prepared

    began = time.monotonic()
    out = here.out
    with out.progress(f"{plan.specification.name}: {plan.recognised}; storing its files") as progress:
        before = await _existing(client, plan.specification.name)
        if plan.proposal and not (before and before.specification.keeps):
            out.warn(plan.proposal)
        if before is not None:
            await _warn_of_unkept(here, client, before)
        if wait_s is not None:
            await client.check_room(RoomRequest(plan.specification))
        # Building and unpacking take a while, and nobody else waits for this loop.

        def tell(text: str) -> None:
            progress.update(f"{plan.specification.name}: {text}")

        with prepared(plan, tell) as ready:
            if ready.note:
                out.note(ready.note)
            plan = plan.keeping(ready.volumes)
            if wait_s is not None:
                await client.check_room(RoomRequest(plan.specification, ready.size_bytes()))
            stored = await client.put(ready.folder)
        progress.update(f"{plan.specification.name}: telling the group")
        held = before.replicas_wanted if before is not None else None
        request = plan.request_for(stored.object, stored.size_bytes, held)
        written = await _tell_group(client, request, secrets)
        report = await client.service(written.name)
        if written.warning:
            out.warn(written.warning)
        _warn_of_no_dispatcher(here, report)
        if report.secrets_missing or report.dispatcher_missing:
            wait_s = None
        if wait_s is not None:
            changed = before is not None and report.version != before.version
            old = {each.replica for each in before.locations} if before is not None and changed else set()
            # Unless a time is said, as long as its first start may take.
            wait_s += report.specification.start_s(report.object_bytes) if wait_s == WAIT_S else 0.0
            try:
                report = await _wait(here, client, report, progress, wait_s, old, watch_s, plan.path)
            except CollaError as error:
                if before is None or not old or error.code not in ("does_not_start", "no_capacity"):
                    raise
                raise await _gone_back(client, before, error) from None
    if out.json:
        out.answer(report)
        return
    for reason in stored.reasons if stored.copies < stored.wanted else ():
        out.warn(f"{stored.copies} of {stored.wanted} copies of its files are stored: {reason}")
    _say_deployed(here, written, stored, report, None if wait_s is None else time.monotonic() - began)


async def deploy_compose(
    here: Here, path: Path, known: Circumstances, wait_s: float | None, watch_s: float = WATCH_S
) -> None:
    """Deploy a Compose file as one household."""
    from colla.cli.compose import composed

    async with (
        here.client() as client,
        composed(here, client, path, known, waiting=wait_s is not None) as (plan, secrets),
    ):
        await _deploy(here, client, plan, wait_s, secrets, watch_s)


async def _tell_group(client: Client, request: DeployRequest, secrets: Mapping[str, str]) -> WrittenAnswer:
    """Create or change the service; one that is new starts once its secrets are set."""
    if not secrets:
        return await client.deploy(request)
    written = await client.deploy(msgspec.structs.replace(request, activate=False))
    await client.set_secrets(written.name, secrets)
    if request.activate:
        await client.activate(written.name)
    return written


async def _existing(client: Client, name: str) -> ServiceReport | None:
    try:
        return await client.service(name)
    except CollaError as error:
        if error.code != "not_found":
            raise
        return None


def _say_deployed(
    here: Here, written: WrittenAnswer, stored: PutAnswer, report: ServiceReport, took_s: float | None
) -> None:
    what = "created" if written.created else "changed"
    here.out.note(
        f"{written.name} is {what}: {size_text(stored.size_bytes)}, {copies_text(stored.copies)} of "
        f"its files, known to {count_text(written.copies, 'computer')}."
    )
    if took_s is not None:
        running = copies_text(len(report.locations))
        verb = "answers" if len(report.locations) == 1 else "answer"
        here.out.note(f"{running} {verb} after {took_s:.1f} s, on {_places(report)}.")
    if report.secrets_missing:
        missing = " ".join(report.secrets_missing)
        here.out.warn(f"It starts when its secrets are set: colla secret set {report.name} {missing}")
    if report.active:
        here.out.say(report.url)


def _warn_of_no_dispatcher(here: Here, report: ServiceReport) -> None:
    if report.dispatcher_missing:
        here.out.warn(
            f"No computer that is here and may run {report.name} looks after services: nothing starts or repairs it. "
            f"Let one do so (`colla contribute --give all`), or name others (`colla runs-on {report.name} MEMBER`)."
        )


def _runs_on_text(report: ServiceReport) -> str:
    return "any member" if report.runs_on == ("any",) else list_text(report.runs_on)


def _places(report: ServiceReport) -> str:
    return list_text(sorted(each.node_name for each in report.locations))


async def _wait(
    here: Here,
    client: Client,
    report: ServiceReport,
    progress: Progress,
    wait_s: float,
    old: set[str],
    watch_s: float = 0.0,
    folder: Path | None = None,
) -> ServiceReport:
    """Wait for the replicas; say what is missing when fewer than wanted can run."""

    wanted = report.replicas_wanted
    if len(await client.computers()) == 1:
        wanted = 1  # Nothing is amiss in a group of one computer: the others start when more have joined.

    def show(running: int) -> None:
        progress.update(f"{report.name}: {running} of {copies_text(wanted)} answering")

    show(0)
    lookout = Lookout(client, report, folder)
    found = await wait_for_replicas(client, report.name, wanted, wait_s, show, old, lookout)
    running = sum(each.replica not in old for each in found.locations)
    if running == 0:
        raise CollaError(
            "timeout",
            f"No {'new ' * bool(old)}copy of {report.name} answers after {wait_s:.0f} s.",
            f"`colla why {report.name}` and `colla logs {report.name}` say why. The group goes on trying.",
        )
    if watch_s and report.specification.environment != "static":
        progress.update(f"{report.name}: it answers; seeing whether it goes on")
        await _watch(here, client, found, lookout, watch_s)
    if wanted < report.replicas_wanted:
        here.out.note("One copy for now; more start by themselves when other computers have joined.")
    elif running < wanted:
        here.out.warn(
            f"{running} of {found.replicas_wanted} copies of {report.name} answer. "
            f"`colla why {report.name}` says what is missing; the group goes on trying."
        )
    return found


async def _watch(here: Here, client: Client, report: ServiceReport, lookout: Lookout, watch_s: float) -> None:
    """Be its first visitor, and stay for a while. Raises as `Lookout.look`."""
    from colla.client.causes import cause_of

    until_s, lookout.served, specification = time.monotonic() + watch_s, True, report.specification
    has_pages = not specification.raw and (specification.ports or not specification.programs)
    fails = has_pages and await _first_page_fails(report.url)
    while True:
        await asyncio.sleep(LOOK_S)
        await lookout.look()
        if time.monotonic() >= until_s:
            break
    if fails:
        written = [line.text async for line in client.logs(report.name) if line.number]
        cause = cause_of("", written, specification)
        here.out.warn(f"{report.name} runs, but its first page fails. {cause.text} {cause.hint}")
        for line in cause.lines:
            here.out.note(f"  | {line}")
    await _warn_of_unkept(here, client, report)


async def _first_page_fails(url: str) -> bool:
    """Whether the program answers with an error of its own, or breaks off. Who is slow has not failed."""
    host = url.split("/")[2]
    try:
        async with asyncio.timeout(VISIT_S):
            connect = asyncio.open_connection("127.0.0.1", int(host.rpartition(":")[2]))
            return await probe(connect, "/", ("Host", host)) in (500, 502)
    except OSError:
        return False


async def _warn_of_unkept(here: Here, client: Client, report: ServiceReport) -> None:
    if report.specification.environment == "process" and report.locations:
        from colla.client.causes import unkept_text

        if files := next((one.unkept for one in await client.stats(report.name) if one.unkept), ()):
            here.out.warn(unkept_text(report.name, files))


async def _gone_back(client: Client, before: ServiceReport, error: CollaError) -> CollaError:
    """Where the version before had to stop for one that failed, bring it back; the error, with what goes on."""
    first, *more = error.message.split("\n")
    if first.endswith(" goes on."):
        more.append(
            f"A copy that is lost now is not replaced; `colla rollback {before.name}` goes back for good."
        )
        return CollaError(error.code, "\n".join([first, *more]), error.hint)
    request = DeployRequest(
        before.specification, before.object, before.object_bytes, before.replicas_wanted, after_failure=True
    )
    if before.specification.keeps:
        more.append(f"If it has spoiled the data before it failed: colla rollback {before.name} --data")
    try:
        await client.deploy(request)
    except CollaError as refusal:
        fate = f"could not be brought back: {refusal}"
    else:
        fate = f"goes on (it is started again, as version {(await client.service(before.name)).version})."
    return CollaError(
        error.code, "\n".join([f"{first.rstrip('.')}; version {before.version} {fate}", *more]), error.hint
    )


async def services(here: Here) -> None:
    """List the services of the group."""
    async with here.client() as client:
        found = await client.services()
    here.out.rows(
        found,
        ("SERVICE", "OWNER", "IS", "COPIES", "KIND", "VERSION", "SIZE", "URL"),
        lambda each: (
            each.name,
            each.owner,
            "active" if each.active else "inactive",
            _replicas_text(each),
            each.specification.environment,
            str(each.version),
            size_text(each.object_bytes),
            each.url,
        ),
    )


def _replicas_text(report: ServiceReport) -> str:
    return f"{len(report.locations)}/{report.replicas_wanted}" if report.active else "–"


async def show(here: Here, name: ServiceArgument, verbose: VerboseOption = False) -> None:
    """Show one service: what it is, and where its copies run."""
    async with here.client() as client:
        report = await client.service(name)
    if here.out.json:
        here.out.answer(report)
        return
    plain, size = here.out.plain(verbose), size_text(report.object_bytes)
    here.out.pairs(
        (
            ("service", report.name),
            *(() if plain else (("id", report.id),)),
            ("owner", report.owner),
            ("is", "active" if report.active else "in the bin" if report.erased_at_s else "inactive"),
            ("kind", report.specification.environment),
            ("version", str(report.version)),
            ("size", size) if plain else ("object", f"{short_id(report.object)} ({size})"),
            ("public", "yes" if report.specification.public else "no"),
            ("domains", list_text(report.specification.domains)),
            *((("lacks secrets", list_text(report.secrets_missing)),) if report.secrets_missing else ()),
            ("may run it", _runs_on_text(report)),
            *(() if plain else (("master", report.master or "–"),)),
            ("copies" if plain else "replicas", _replicas_text(report)),
            *(
                (f"on {each.node_name}", "answers" if plain else short_id(each.replica))
                for each in report.locations
            ),
            ("url", report.url),
        )
    )
    for kind in report.conflicts:
        here.out.warn(f"Two changes of its {kind} met; the later one holds.")


async def activate(
    here: Here, name: ServiceArgument, wait: WaitOption = True, timeout: TimeoutOption = WAIT_S
) -> None:
    """Activate a service: the group keeps its copies running from now on."""
    async with here.client() as client:
        written = await client.activate(name)
        await _report_change(here, client, written, f"{written.name} is active", timeout if wait else None)


async def deactivate(here: Here, name: ServiceArgument) -> None:
    """Deactivate a service: its copies stop, the service stays and can be activated again."""
    async with here.client() as client:
        written = await client.deactivate(name)
    here.out.result(written, f"{written.name} is inactive; its copies stop.")


async def scale(
    here: Here,
    name: ServiceArgument,
    replicas: Annotated[
        int, typer.Argument(min=1, metavar="COPIES", max=REPLICAS_MAX, help="How many copies.")
    ],
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Ask for another number of copies. A service that keeps data runs once: then these are the copies of its data."""
    async with here.client() as client:
        written = await client.scale(name, replicas)
        text = f"{written.name} shall have {copies_text(replicas)}"
        await _report_change(here, client, written, text, timeout if wait else None)


async def runs_on(
    here: Here, name: ServiceArgument, who: Annotated[list[str], typer.Argument(help=WHO_HELP)]
) -> None:
    """Say who may run a service of yours, and so read its secrets and its requests.

    Your own computers always may. Who was named before is replaced. With `any`, every member can read it.
    """
    async with here.client() as client:
        report = await client.service((await client.runs_on(name, who)).name)
    here.out.result(report, f"{report.name} may be run, and its secrets read, by {_runs_on_text(report)}.")
    _warn_of_no_dispatcher(here, report)


async def _report_change(
    here: Here, client: Client, written: WrittenAnswer, text: str, wait_s: float | None
) -> None:
    report = await client.service(written.name)
    if wait_s is not None and report.active:
        with here.out.progress(f"{text}; waiting for its copies") as progress:
            report = await _wait(here, client, report, progress, wait_s, set())
    here.out.result(
        report,
        f"{text}; it runs on {_places(report)}." if wait_s is not None and report.active else f"{text}.",
    )


async def eliminate(
    here: Here,
    name: ServiceArgument,
    erase: Annotated[bool, typer.Option("--erase", help="Erase its data and their history now.")] = False,
    yes: YesOption = False,
) -> None:
    """Remove a service for good. One that keeps folders lies in the bin for 30 days first, from where `activate` brings it back."""
    async with here.client() as client:
        report = await client.service(name)
        keeps = report.specification.keeps is not None
        how = f"? Its data are kept for {BIN_DAYS} days." if keeps else " for good?"
        if keeps and erase:
            how = " for good, with all its data and their history?"
        here.confirm(f"Remove {report.name} of {report.owner}{how}", yes, f"{report.name} was not removed.")
        written = await client.eliminate(name, erase=erase)
        if keeps and not erase:
            here.out.note(
                f"Its data stay in the bin until {moment_text((await client.service(name)).erased_at_s)}. "
                f"`colla activate {name}` brings it back; `colla eliminate {name} --erase` erases them now."
            )
    here.out.result(written, f"{written.name} is removed, known to {count_text(written.copies, 'computer')}.")


async def logs(
    here: Here,
    name: ServiceArgument,
    lines: Annotated[int, typer.Option("--lines", "-n", min=0, max=1000, help="The newest so many.")] = 200,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on showing what is written.")] = False,
    container: Annotated[
        str, typer.Option("--container", "-c", help="Of those lines, only this container's.")
    ] = "",
) -> None:
    """Show what the service's copies wrote, wherever they run, in the order of time.

    Its owner and administrators see all of it, others what the copy on their own computer wrote.
    """
    seen = False
    async with here.client() as client:
        async for line in client.logs(name, lines, follow=follow):
            if container and line.stream != "note" and not line.text.startswith(f"{container} | "):
                continue
            if here.out.json:
                here.out.answer(line)
            elif line.stream == "note":
                here.out.note(f"{line.node}: {line.text}")
                continue
            else:
                clock = time.strftime("%H:%M:%S", time.localtime(line.at_s))
                here.out.row((clock, line.node, line.text))
            seen = True
        report = await client.service(name) if not seen else None
    if report is not None and not here.out.json:
        runs = f"Its copies run on {_places(report)}." if report.locations else "No copy runs."
        here.out.note(f"Nothing was written. {runs}")


async def stats(here: Here, name: ServiceArgument) -> None:
    """Show what each copy of the service uses, wherever it runs."""
    async with here.client() as client:
        reports = await client.stats(name)
    here.out.rows(
        reports,
        ("COMPUTER", "COPY", "CPU", "MEMORY", "PROCESSES"),
        lambda report: (
            report.node,
            short_id(report.replica),
            "–" if report.cpu_s is None else f"{report.cpu_s:.1f} s",
            "–" if report.memory_bytes is None else size_text(report.memory_bytes),
            "–" if report.processes is None else str(report.processes),
        ),
    )


async def why(here: Here, name: ServiceArgument, verbose: VerboseOption = False) -> None:
    """Explain why the copies run where they run and what is missing; with --verbose, what happened."""
    async with here.client() as client:
        report = await client.why(name, advice=True)
        if report.serving:
            await _warn_of_unkept(here, client, await client.service(name))
    if here.out.json:
        here.out.answer(report)
    elif here.out.plain(verbose):
        _show_why_plainly(here, report)
    else:
        _show_why(here, report)
    for line in () if here.out.json else report.data:
        here.out.say(f"{line[0].upper()}{line[1:]}.")
    if not here.out.json:
        _show_failures(here, report)
    for text in report.advice:
        here.out.note(text)


def _show_failures(here: Here, report: WhyReport) -> None:
    """The first of each cause."""
    first = {(one.version, one.cause): one for one in reversed(report.failures)}
    for one in reversed(first.values()):
        here.out.note(
            f"Version {one.version} failed on {one.node} {duration_text(one.age_s)} ago. {one.ending}"
        )
        for line in one.lines:
            here.out.note(f"  | {line}")
        here.out.note(f"{one.cause} {one.hint}")


def _show_why_plainly(here: Here, report: WhyReport) -> None:
    here.out.say(_running_text(report, copies_text(report.wanted)))
    here.out.table(
        ("COMPUTER", "VERDICT", "REASON"),
        [(line.node, line.verdict, _plain_reason(line)) for line in report.lines],
    )
    if report.history:
        here.out.say(f"`colla why {report.service} --verbose` tells what happened.", "dim")


def _plain_reason(line: WhyLineReport) -> str:
    """Reasons come from other computers, in the words of the code; that of a refusal begins with its code."""
    reason = re.sub(r"^[a-z_]+: ", "", line.reason) if line.verdict == "refused" else line.reason
    for inner, plain in REASON_WORDS.items():
        reason = re.sub(rf"(?<!\S){inner}(?![\w-])", plain, reason)
    return reason


def _running_text(report: WhyReport, wanted: str) -> str:
    missing = "" if report.running >= report.wanted else f"; {report.wanted - report.running} missing"
    return f"{report.service}: {report.running} of {wanted} running{missing}."


def _show_why(here: Here, report: WhyReport) -> None:
    out = here.out
    if out.terminal:
        running = _running_text(report, count_text(report.wanted, "replica"))
        out.say(f"{running} Master: {report.master or 'none known'} (term {report.term}).")
    out.table(
        ("COMPUTER", "VERDICT", "REASON", "SCORE"),
        [(line.node, line.verdict, line.reason, f"{line.score:.2f}") for line in report.lines],
    )
    if out.terminal and report.history:
        out.say("")
        for text in report.history:
            out.say(f"  {text}", "dim")


def add(app: typer.Typer) -> None:
    """Declare these commands."""

    def declare(body: object, *examples: str, name: str | None = None, hidden: bool = False) -> None:
        command(app, SERVICES_PANEL, examples=examples, name=name, hidden=hidden)(body)  # type: ignore[arg-type]

    declare(
        deploy,
        "colla deploy ./site",
        "colla deploy ./shop --name shop --copies 5 --env MODE=live",
        "colla deploy . --command 'python3 app.py' --health /up",
        "colla deploy ./wiki --keep /data",
        "colla deploy ./draft --inactive",
    )
    declare(services, "colla services", "colla services --json | jq '.[].url'")
    declare(show, "colla show blog")
    declare(activate, "colla activate blog")
    declare(deactivate, "colla deactivate blog")
    declare(runs_on, "colla runs-on shop ben node:attic", "colla runs-on shop mine", "colla runs-on blog any")
    declare(scale, "colla scale blog 5")
    declare(eliminate, "colla eliminate blog", "colla eliminate blog --yes")
    declare(eliminate, "colla rm blog", name="rm", hidden=True)
    declare(logs, "colla logs shop -n 20", "colla logs shop --follow")
    declare(stats, "colla stats shop")
    declare(why, "colla why blog", "colla why blog --verbose")
