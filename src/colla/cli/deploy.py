"""`colla deploy`: uploads a service, waits for its replicas, and reverts an update that fails to start."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from colla.api.types import (
    DeployRequest,
    ObjectPutResponse,
    PlacementCheckRequest,
    ServiceChangeResponse,
    ServiceInfo,
)
from colla.cli.command import (
    LOOK_S,
    WAIT_S,
    Here,
    Lookout,
    TimeoutOption,
    WaitOption,
    understood,
    wait_for_replicas,
)
from colla.cli.output import (
    Progress,
    count_text,
    list_text,
    parse_pairs,
    parse_size,
    replicas_text,
    size_text,
)
from colla.cli.secret import read_values
from colla.client.client import Client
from colla.http_head import probe
from colla.model.errors import CollaError
from colla.model.service import REPLICAS_MAX

if TYPE_CHECKING:
    from colla.client.compose.context import ComposeInputs
    from colla.client.deploy_plan import DeployOptions, DeployPlan

WATCH_S = 1.0
"""Many a program opens its port first, and fails a moment later."""
VISIT_S = 3.0
NO_SECRETS: Mapping[str, str] = MappingProxyType({})
ReplicasOption = Annotated[
    int | None,
    typer.Option(
        "--replicas",
        "-r",
        metavar="COUNT",
        min=1,
        max=REPLICAS_MAX,
        help="The number of replicas. Default: the current number, or 3 for a new website and 1 for a new "
        "program. A stateful service runs one replica, and this option sets its number of volume replicas.",
    ),
]
SecretsOption = Annotated[
    Path | None,
    typer.Option(
        "--secrets", metavar="FILE", help="Set secrets from a file of NAME=VALUE lines before the start."
    ),
]
ALLOW_HELP = "A member, node:NAME, `mine` (only your nodes) or `any`."
RunsOnOption = Annotated[
    list[str] | None,
    typer.Option(
        "--allow", metavar="WHO", help=f"Restrict who may run the service. {ALLOW_HELP} Repeatable."
    ),
]
EnvironmentOption = Annotated[
    str | None,
    typer.Option(
        "--environment",
        help="The execution environment: static, process, wasm, container or a custom one. "
        "Default: detected from the files.",
    ),
]
VolumeOption = Annotated[
    list[str] | None,
    typer.Option(
        "--volume",
        metavar="DIRECTORY",
        help="Persist and replicate this directory: /data, or a directory of the program. Repeatable.",
    ),
]
ConsistencyOption = Annotated[
    str,
    typer.Option(
        "--consistency",
        metavar="MODE",
        help="`consistent` holds responses until writes are replicated (the default with three or more "
        "nodes). `available` keeps running without a quorum but can lose recent writes.",
    ),
]
MemoryOption = Annotated[
    str, typer.Option("--memory", metavar="SIZE", help="The memory limit, such as 512M or 2G.")
]
InternetOption = Annotated[
    bool | None,
    typer.Option(
        "--internet/--no-internet",
        help="Let the service reach the Internet. It then runs only on nodes that allow egress.",
    ),
]
PublicOption = Annotated[
    bool | None, typer.Option("--public/--private", help="Let public gateways serve the service to anyone.")
]
DomainOption = Annotated[
    list[str] | None, typer.Option("--domain", help="A domain name for the service. Repeatable.")
]
WatchOption = Annotated[
    float,
    typer.Option(
        "--watch", metavar="SECONDS", min=0.0, help="How long a program must stay up to count as started."
    ),
]
DeployedArgument = Annotated[
    Path, typer.Argument(help="A directory, a .wasm module, an image archive or a Compose file.")
]


async def deploy(
    here: Here,
    path: DeployedArgument,
    name: Annotated[
        str | None, typer.Option("--name", help="The service name. Default: the directory's name.")
    ] = None,
    replicas: ReplicasOption = None,
    environment: EnvironmentOption = None,
    run: Annotated[str | None, typer.Option("--command", help="The command that starts the program.")] = None,
    env: Annotated[
        list[str] | None,
        typer.Option("--env", metavar="KEY=VALUE", help="Set an environment variable. Repeatable."),
    ] = None,
    secrets: SecretsOption = None,
    who: RunsOnOption = None,
    keep: VolumeOption = None,
    writes: ConsistencyOption = "",
    memory: MemoryOption = "",
    internet: InternetOption = None,
    inactive: Annotated[
        bool, typer.Option("--inactive", help="Create or update the service without activating it.")
    ] = False,
    public: PublicOption = None,
    domain: DomainOption = None,
    health: Annotated[
        str | None,
        typer.Option("--healthcheck", metavar="PATH", help="The URL path to request as a health check."),
    ] = None,
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
    watch: WatchOption = WATCH_S,
) -> None:
    """Create or update a service, and activate it.

    colla detects what PATH contains. A directory with an index.html is a website. A directory with a Procfile
    or a Python, Node.js or PHP application is a program. Projects with a build step (Vite, MkDocs, Hugo, a
    Dockerfile) are built on this computer first. A .wasm file is a WASI module that serves requests through
    CGI. An archive from `podman save` or `docker save` is a container. A Compose file, or a directory that
    contains one, becomes one service with several containers.

    Further settings are read from colla.toml in the directory. Options override that file.

    Examples:
        colla deploy ./site
        colla deploy ./shop --name shop --replicas 5 --env MODE=live
        colla deploy . --command 'python3 app.py' --healthcheck /up
        colla deploy ./wiki --volume /data
        colla deploy ./draft --inactive
    """
    from colla.client.deploy_plan import DeployOptions

    values = read_values([], None, secrets) if secrets is not None else {}
    said = DeployOptions(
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
        volume_paths=tuple(keep or ()),
        consistency=writes,
        memory_bytes=understood(parse_size, memory, "--memory") if memory else 0,
        internet=internet,
    )
    await _deploy_path(here, path, said, values, timeout if wait and not inactive else None, watch)


async def _deploy_path(
    here: Here, path: Path, said: DeployOptions, values: dict[str, str], wait_s: float | None, watch_s: float
) -> None:
    from colla.client.compose import find_compose
    from colla.client.deploy_plan import plan_deploy

    otherwise = said.command or said.environment not in (None, "container")
    if (file := find_compose(path)) and (file == path or not otherwise):
        from colla.client.compose.context import ComposeInputs

        known = ComposeInputs(
            msgspec.structs.replace(said, env=said.env | values), secret_names=tuple(values)
        )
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
    from colla.client.deploy_plan import stage_plan

    began = time.monotonic()
    out = here.out
    with out.progress(f"{plan.specification.name}: {plan.description}; uploading files") as progress:
        before = await _existing(client, plan.specification.name)
        if plan.proposal and not (before and before.specification.volume):
            out.warn(plan.proposal)
        if before is not None:
            await warn_of_lost_files(here, client, before)
        if wait_s is not None:
            await client.check_placement(PlacementCheckRequest(plan.specification))
        # Building and unpacking take a while, and nobody else waits for this loop.

        def tell(text: str) -> None:
            progress.update(f"{plan.specification.name}: {text}")

        with stage_plan(plan, tell) as ready:
            if ready.note:
                out.note(ready.note)
            plan = plan.with_image_volumes(ready.volumes)
            if wait_s is not None:
                await client.check_placement(
                    PlacementCheckRequest(plan.specification, ready.measure_size_bytes())
                )
            stored = await client.put_object(ready.directory)
        progress.update(f"{plan.specification.name}: publishing the new version")
        held = before.desired_replicas if before is not None else None
        request = plan.build_request(stored.object, stored.size_bytes, held)
        written = await _tell_group(client, request, secrets)
        report = await client.get_service(written.name)
        if written.warning:
            out.warn(written.warning)
        warn_of_no_dispatcher(here, report)
        if report.secrets_missing or report.dispatcher_missing:
            wait_s = None
        if wait_s is not None:
            changed = before is not None and report.version != before.version
            old = {each.replica for each in before.locations} if before is not None and changed else set()
            # Unless a time is said, as long as its first start may take.
            wait_s += report.specification.start_timeout_s(report.object_bytes) if wait_s == WAIT_S else 0.0
            try:
                report = await wait_until_ready(
                    here, client, report, progress, wait_s, old, watch_s, plan.path
                )
            except CollaError as error:
                if before is None or not old or error.code not in ("does_not_start", "no_capacity"):
                    raise
                raise await _gone_back(client, before, error) from None
    if out.json:
        out.answer(report)
        return
    for reason in stored.reasons if stored.copies < stored.desired_copies else ():
        out.warn(f"Only {stored.copies} of {stored.desired_copies} copies of the files are stored: {reason}")
    _say_deployed(here, written, stored, report, None if wait_s is None else time.monotonic() - began)


async def deploy_compose(
    here: Here, path: Path, known: ComposeInputs, wait_s: float | None, watch_s: float = WATCH_S
) -> None:
    """Deploy a Compose file as one household."""
    from colla.cli.compose import composed

    async with (
        here.client() as client,
        composed(here, client, path, known, waiting=wait_s is not None) as (plan, secrets),
    ):
        await _deploy(here, client, plan, wait_s, secrets, watch_s)


async def _tell_group(
    client: Client, request: DeployRequest, secrets: Mapping[str, str]
) -> ServiceChangeResponse:
    """Create or change the service; one that is new starts once its secrets are set."""
    if not secrets:
        return await client.deploy(request)
    written = await client.deploy(msgspec.structs.replace(request, activate=False))
    await client.set_secrets(written.name, secrets)
    if request.activate:
        await client.activate(written.name)
    return written


async def _existing(client: Client, name: str) -> ServiceInfo | None:
    try:
        return await client.get_service(name)
    except CollaError as error:
        if error.code != "not_found":
            raise
        return None


def _say_deployed(
    here: Here,
    written: ServiceChangeResponse,
    stored: ObjectPutResponse,
    report: ServiceInfo,
    took_s: float | None,
) -> None:
    here.out.note(
        f"{'Created' if written.created else 'Updated'} {written.name} ({size_text(stored.size_bytes)}). "
        f"Its files are stored on {count_text(stored.copies, 'node')}."
    )
    if took_s is not None:
        running = replicas_text(len(report.locations))
        here.out.note(f"{running} ready after {took_s:.1f} s, on {node_names_text(report)}.")
    if report.secrets_missing:
        missing = " ".join(report.secrets_missing)
        here.out.warn(
            f"The service starts once its secrets are set: `colla secret set {report.name} {missing}`"
        )
    if report.active:
        here.out.say(report.url)


def warn_of_no_dispatcher(here: Here, report: ServiceInfo) -> None:
    """Warn if no node can start or repair the service."""
    if report.dispatcher_missing:
        here.out.warn(
            f"No online node that may run {report.name} is a dispatcher, so nothing starts or repairs it. "
            "Run `colla node contribute --contribute all` on such a node, or allow more members with "
            f"`colla service allow {report.name} MEMBER`."
        )


def node_names_text(report: ServiceInfo) -> str:
    """Return the names of the nodes that run the service, separated by commas."""
    return list_text(sorted(each.node_name for each in report.locations))


async def wait_until_ready(
    here: Here,
    client: Client,
    report: ServiceInfo,
    progress: Progress,
    wait_s: float,
    old: set[str],
    watch_s: float = 0.0,
    directory: Path | None = None,
) -> ServiceInfo:
    """Wait for the replicas; say what is missing when fewer than wanted can run."""

    wanted = report.desired_replicas
    if len(await client.list_nodes()) == 1:
        wanted = 1  # Nothing is amiss in a group of one computer: the others start when more have joined.

    def show(running: int) -> None:
        progress.update(f"{report.name}: {running} of {replicas_text(wanted)} ready")

    show(0)
    lookout = Lookout(client, report, directory)
    found = await wait_for_replicas(client, report.name, wanted, wait_s, show, old, lookout)
    running = sum(each.replica not in old for each in found.locations)
    if running == 0:
        raise CollaError(
            "timeout",
            f"No {'new ' * bool(old)}replica of {report.name} is ready after {wait_s:.0f} s.",
            f"The group keeps trying. Run `colla why {report.name}` or `colla logs {report.name}` "
            "for details.",
        )
    if watch_s and report.specification.environment != "static":
        progress.update(f"{report.name}: ready; checking that it stays up")
        await _watch(here, client, found, lookout, watch_s)
    if wanted < report.desired_replicas:
        here.out.note("One replica runs for now. More will start automatically when other nodes join.")
    elif running < wanted:
        here.out.warn(
            f"Only {running} of {found.desired_replicas} replicas of {report.name} are ready. "
            f"The group keeps trying. Run `colla why {report.name}` for details."
        )
    return found


async def _watch(here: Here, client: Client, report: ServiceInfo, lookout: Lookout, watch_s: float) -> None:
    """Be its first visitor, and stay for a while. Raises as `Lookout.look`."""
    from colla.client.diagnosis import diagnose_failure

    until_s, lookout.served, specification = time.monotonic() + watch_s, True, report.specification
    has_pages = not specification.raw_tcp and (specification.ports or not specification.containers)
    fails = has_pages and await _first_page_fails(report.url)
    while True:
        await asyncio.sleep(LOOK_S)
        await lookout.look()
        if time.monotonic() >= until_s:
            break
    if fails:
        written = [line.text async for line in client.stream_logs(report.name) if line.number]
        cause = diagnose_failure("", written, specification)
        here.out.warn(
            f"{report.name} is running, but its home page returns an error. {cause.text} {cause.hint}"
        )
        for line in cause.lines:
            here.out.verbatim_note(f"  | {line}")
    await warn_of_lost_files(here, client, report)


async def _first_page_fails(url: str) -> bool:
    """Whether the program answers with an error of its own, or breaks off. Who is slow has not failed."""
    host = url.split("/")[2]
    try:
        async with asyncio.timeout(VISIT_S):
            connect = asyncio.open_connection("127.0.0.1", int(host.rpartition(":")[2]))
            return await probe(connect, "/", ("Host", host)) in (500, 502)
    except OSError:
        return False


async def warn_of_lost_files(here: Here, client: Client, report: ServiceInfo) -> None:
    """Warn if the program has written files outside its volume, which are lost when it moves."""
    if report.specification.environment == "process" and report.locations:
        from colla.client.diagnosis import format_unpersisted_warning

        if files := next(
            (one.unpersisted_files for one in await client.get_stats(report.name) if one.unpersisted_files),
            (),
        ):
            here.out.warn(format_unpersisted_warning(report.name, files))


async def _gone_back(client: Client, before: ServiceInfo, error: CollaError) -> CollaError:
    """Where the version before had to stop for one that failed, bring it back; the error, with
    what goes on.
    """
    first, *more = error.message.split("\n")
    if first.endswith(" is still running."):
        more.append(
            f"Lost replicas are not replaced until you deploy a fix or run `colla rollback {before.name}`."
        )
        return CollaError(error.code, "\n".join([first, *more]), error.hint)
    request = DeployRequest(
        before.specification, before.object, before.object_bytes, before.desired_replicas, after_failure=True
    )
    if before.specification.volume:
        more.append(
            f"If the failed version damaged the volume, run `colla rollback {before.name} --with-volume`."
        )
    try:
        await client.deploy(request)
    except CollaError as refusal:
        fate = f"could not be restored: {refusal}"
    else:
        fate = f"is restarting as version {(await client.get_service(before.name)).version}."
    return CollaError(
        error.code, "\n".join([f"{first.rstrip('.')}; version {before.version} {fate}", *more]), error.hint
    )
