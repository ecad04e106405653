"""The framework for commands: registration with Typer, global options, and waiting for replicas.

A command is an `async` function whose first parameter is a `CommandContext`. Its other parameters are its
arguments and options. `register_command` adds `--group`, `--home` and `--json`, and runs the function
with `cli.context.run_command`.

Every wait polls for a condition and has a timeout. To keep start-up fast, modules that are slow to import are
imported in the function that needs them.
"""

import dataclasses
import inspect
import math
import re
import time
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import msgspec
import typer
from typer.core import TyperCommand, TyperGroup

from colla.api import paths as directories
from colla.api.members import GroupChangeResponse
from colla.api.paths import IDENTITY_NAME
from colla.api.release_phase import ReleasePhaseInfo
from colla.api.services import (
    NodePlacementInfo,
    PlacementCheckRequest,
    ReplicaFailureInfo,
    ServiceInfo,
    WhyResponse,
)
from colla.cli.completion import complete_services
from colla.cli.context import CommandContext, poll_until, run_command
from colla.cli.guesses import advise_on_extra_arguments, advise_on_unknown_command, expand_alias
from colla.cli.help_text import format_help
from colla.cli.output import CommandOutput, format_stored_on, parse_duration
from colla.client.client import Client
from colla.model.contribution import TRANSIENT_REFUSALS
from colla.model.errors import CollaError
from colla.model.findings import Finding
from colla.model.pod_health import WARNINGS_MAX
from colla.model.service import BUSY_START_S_MAX
from colla.model.service_state import list_container_warnings
from colla.platforms.process_identity import ProcessIdentity

WAIT_S = 60.0
COMMANDS_WITH_ARGUMENTS = ("run", "exec")
"""The commands whose arguments are a service, and then another program's command line."""


GLOBAL_OPTIONS_PANEL = "Global options"

GroupOption = Annotated[
    str | None,
    typer.Option(
        "--group",
        "-g",
        help="The group to use, if this computer is in several.",
        rich_help_panel=GLOBAL_OPTIONS_PANEL,
    ),
]
HomeOption = Annotated[
    Path | None,
    typer.Option(
        "--home",
        metavar="DIRECTORY",
        help=(
            f"The data directory. Default: ${directories.DATA_DIRECTORY_VARIABLE}, or the platform's "
            "data directory."
        ),
        envvar=directories.DATA_DIRECTORY_VARIABLE,
        rich_help_panel=GLOBAL_OPTIONS_PANEL,
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON.", rich_help_panel=GLOBAL_OPTIONS_PANEL)]

GLOBAL_OPTIONS: dict[str, tuple[object, object]] = {
    "group": (None, GroupOption),
    "home": (None, HomeOption),
    "json": (False, JsonOption),
}

ServiceArgument = Annotated[
    str, typer.Argument(metavar="SERVICE", help="The name of the service.", autocompletion=complete_services)
]


def parse_wait(value: str | float) -> float:
    """Parse an option that takes seconds or a duration such as `5m`. Raises `typer.BadParameter`."""
    try:
        return parse_duration(str(value))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


ReasonOption = Annotated[str, typer.Option("--reason", help="The reason, which all members can read.")]
WaitOption = Annotated[
    bool, typer.Option("--wait/--no-wait", help="Wait until the replicas are ready (the default).")
]
TimeoutOption = Annotated[
    float,
    typer.Option("--timeout", metavar="DURATION", parser=parse_wait, help="The maximum time to wait."),
]
VerboseOption = Annotated[bool, typer.Option("--verbose", "-v", help="Show internal details.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


CommandHandler = Callable[..., Awaitable[None]]


class WrappedHelpCommand(TyperCommand):
    """A command whose help wraps at word boundaries."""

    allow_extra_args = True  # `parse_args` rejects them with advice.

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse `args`. If they include another program's command, an unknown option gets a hint.

        The error for a missing option or argument says what it is, and shows an example.
        """
        takes_command = any(param.metavar == "COMMAND" and param.nargs == -1 for param in self.params)
        if takes_command and self.name in COMMANDS_WITH_ARGUMENTS:
            args = self._separate_command(args)
        try:
            extra = super().parse_args(ctx, list(args))
        except Exception as error:  # Typer does not export `NoSuchOption` and `MissingParameter`.
            if type(error).__name__ == "MissingParameter":
                missing: Any = error
                example = (self.epilog or "").partition("$ ")[2].partition("\n")[0]
                missing.message = f"{missing.param.help or ''}\nExample: {example}"
            if takes_command and type(error).__name__ == "NoSuchOption":
                ctx.fail(f"{str(error).rstrip('.')}. If it belongs to COMMAND, put `--` before COMMAND.")
            raise
        if extra and not ctx.resilient_parsing:
            advice = advise_on_extra_arguments(ctx.command_path.partition(" ")[2], args)
            ctx.fail(f"Got unexpected extra argument(s) {' '.join(extra)!r}. {advice}".rstrip())
        return extra

    def _separate_command(self, args: list[str]) -> list[str]:
        """Put `--` before the word after SERVICE, so that later options are its own, as in `docker run`."""
        with_value = [
            name for param in self.params if not getattr(param, "is_flag", True) for name in param.opts
        ]
        words = iter(enumerate(args))
        has_service = False
        for at, word in words:
            if word == "--":
                break
            if word in with_value:
                next(words, None)
            elif not word.startswith("-"):
                if has_service:
                    # A quoted line for the shell is the whole command, so what follows it is colla's.
                    return args if " " in word else [*args[:at], "--", *args[at:]]
                has_service = True
        return args

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(format_help(self, ctx))


class CommandGroup(TyperGroup):
    """A group of commands whose help wraps at word boundaries, and that answers a guess with a command."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Return the command that `args` name. If there is none, fail with those that the user may mean."""
        if ctx.parent is None:
            args = expand_alias(args)
        if args[0] not in self.commands and not ctx.resilient_parsing:
            advice = advise_on_unknown_command(ctx.command_path.split()[1:], args)
            ctx.fail(f"No such command {args[0]!r}. {advice}")
        return super().resolve_command(ctx, args)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(format_help(self, ctx))


def register_command(
    app: typer.Typer,
    panel: str,
    *,
    examples: tuple[str, ...] = (),
    name: str | None = None,
    shared: Iterable[str] = GLOBAL_OPTIONS,
) -> Callable[[CommandHandler], CommandHandler]:
    """Return a decorator that registers a function as a command of `app`. Its docstring is the help text.

    Args:
        panel: The section of the parent's help that lists the command.
        examples: Example command lines. The default is the lines below `Examples:` in the docstring.
        shared: The global options that the command accepts.
    """

    def declare(handler: CommandHandler) -> CommandHandler:
        text, _, documented = (inspect.getdoc(handler) or "").partition("\n\nExamples:\n")
        lines = [f"  $ {example.strip()}" for example in examples or documented.splitlines()]
        app.command(
            name=name or handler.__name__.replace("_", "-"),
            cls=WrappedHelpCommand,
            help=_unwrap_paragraphs(text),
            short_help=_extract_first_sentence(text),
            epilog="\n".join(["Examples:", *lines]),
            rich_help_panel=panel,
        )(_wrap_handler(handler, shared))
        return handler

    return declare


def create_command_group(help_text: str, default: str = "") -> typer.Typer:
    """Create a CLI command that has subcommands, such as `colla invite`.

    Args:
        default: The subcommand to run if the user names none. If empty, the help is printed instead.
    """

    class GroupWithDefault(CommandGroup):
        def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
            omitted = not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names)
            # Shell completion must still offer the subcommands after the bare group name.
            completing = ctx.resilient_parsing and not args
            return super().parse_args(ctx, [default, *args] if omitted and not completing else args)

    cls = GroupWithDefault if default else CommandGroup
    return typer.Typer(cls=cls, help=help_text, no_args_is_help=True, rich_markup_mode="rich")


def parse_option[RawValue, T](parse: Callable[[RawValue], T], value: RawValue, option: str) -> T:
    """Return `parse(value)`, and report a `ValueError` as an invalid value of the flag `option`.

    Raises:
        typer.BadParameter: If `parse` raises `ValueError`.
    """
    try:
        return parse(value)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def node_stopped_error(message: str = "The node stopped.") -> CollaError:
    """Return the error for a stream that ended because the local node stopped."""
    return CollaError("not_running", message, "Start it with `colla up -d`.")


async def reject_if_removed(client: Client) -> None:
    """Raise `CollaError` (`not_a_member`) on a removed node, whose view of the group is out of date."""
    if (await client.get_node()).is_removed:
        for removal in (await client.get_health()).causes:
            raise CollaError("not_a_member", removal.text, removal.advice)


def report_group_change(context: CommandContext, response: GroupChangeResponse, text: str) -> None:
    """Print the result of a command that changed the group's state, such as renaming a member.

    This prints the success message `text`, how many nodes have stored the change, and any warnings. With
    `--json`, it prints only `response`.
    """
    context.out.print_result(response, f"{text} {format_stored_on(response.durable_nodes)}")
    for warning in () if context.out.json else response.findings:
        context.out.warn(warning)


def _unwrap_paragraphs(text: str) -> str:
    """Join the lines of each paragraph, so that the text can be wrapped to the terminal's width."""
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in text.split("\n\n"))


def _extract_first_sentence(text: str) -> str:
    return re.split(r"[.:](?:\s|$)", _unwrap_paragraphs(text), maxsplit=1)[0] + "."


def _wrap_handler(handler: CommandHandler, names: Iterable[str]) -> Callable[..., None]:
    """Return the synchronous function that Typer calls. It adds the global options in `names`."""
    hints = get_type_hints(handler, include_extras=True)
    own: list[inspect.Parameter] = []
    option_groups: dict[str, type[Any]] = {}
    for parameter in list(inspect.signature(handler).parameters.values())[1:]:
        hint = hints[parameter.name]
        if isinstance(hint, type) and dataclasses.is_dataclass(hint):
            option_groups[parameter.name] = hint
            own += _expand_option_group(hint)
        else:
            own.append(parameter.replace(annotation=hint, kind=inspect.Parameter.KEYWORD_ONLY))
    shared = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
        for name, (default, annotation) in GLOBAL_OPTIONS.items()
        if name in names
    ]

    def entry(json: bool, group: str | None = None, home: Path | None = None, **arguments: Any) -> None:
        context = CommandContext(directories.find_data_directory(home), group, CommandOutput(json=json))
        for name, option_group in option_groups.items():
            arguments[name] = option_group(
                **{field.name: arguments.pop(field.name) for field in dataclasses.fields(option_group)}
            )
        code = run_command(context, lambda: handler(context, **arguments))
        if code:
            raise typer.Exit(code)

    entry.__name__ = handler.__name__
    entry.__annotations__ = {parameter.name: parameter.annotation for parameter in (*own, *shared)}
    entry.__signature__ = inspect.Signature([*own, *shared])  # type: ignore[attr-defined]
    return entry


def _expand_option_group(option_group: type[Any]) -> list[inspect.Parameter]:
    """Return one parameter per field of a dataclass of options that several commands share."""
    hints = get_type_hints(option_group, include_extras=True)
    return [
        inspect.Parameter(
            field.name, inspect.Parameter.KEYWORD_ONLY, default=field.default, annotation=hints[field.name]
        )
        for field in dataclasses.fields(option_group)
    ]


STALL_TIMEOUT_S = 10.0
"""Stop waiting for the remaining replicas when the set of ready replicas is unchanged for this long."""


FAILURE_CHECK_INTERVAL_S = 0.25
REFUSAL_GRACE_S = 3.0
"""How long all nodes must refuse a replica before the rollout fails."""
ENVIRONMENT_START_GRACE_S = 15.0
"""Replaces `REFUSAL_GRACE_S` while an environment may still be starting or capacity figures may be stale."""
RESTART_BACKOFF_MAX_S = 65.0
"""A failure of up to this age may be the reason why a node is still backing off."""
STALE_REFUSALS = ("no_memory", "no_disk", "replicas_max", "no_volume_replica", "environment_missing")
"""The refusal codes that get the longer grace period."""


class RolloutMonitor:
    """Watches a service while a new version starts, so that a command can fail early instead of timing out.

    The command calls `check` while it waits for replicas.

    Args:
        report: The service, at the version that was just requested.
        directory: The local directory of the deployed files, used to explain failures.
        release: The ID of the deploy's release phase, or 0.
        on_preparing: Receives what a replica is waiting for, such as the last writes of its predecessor.
        on_warning: Receives the first few warnings about containers, while no earlier version serves.
    """

    def __init__(
        self,
        client: Client,
        report: ServiceInfo,
        directory: Path | None = None,
        release: int = 0,
        *,
        on_preparing: Callable[[str], None] | None,
        on_warning: Callable[[Finding], None] | None,
    ) -> None:
        self._client = client
        self._report = report
        self._directory = directory
        self._release = release
        self._started_s = self._checked_s = self._last_viable_s = time.monotonic()
        self.was_ready = False
        self._starting_s = 0.0
        """For how many seconds a replica has been seen on its way. The group decides when its time is up."""
        self._on_preparing = on_preparing
        self._on_warning = on_warning
        self._warnings: list[Finding] = []

    async def check(self) -> None:
        """Ask the node how the new version's replicas are doing, and raise an error if they cannot start.

        A failure that is specific to one node raises only once no other node may still succeed. This does
        nothing if the last check was less than `FAILURE_CHECK_INTERVAL_S` ago, or if the service's status is
        unavailable.

        Raises:
            CollaError: `does_not_start` if replicas fail, or `no_capacity` if no node accepts one.
        """
        if time.monotonic() - self._checked_s < FAILURE_CHECK_INTERVAL_S:
            return
        phase = await self.fetch_unfinished_phase()
        if (why := await self._explain()) is None:
            return
        now = time.monotonic()
        if self._is_advancing(why):
            self._starting_s += now - self._checked_s
        self._checked_s = now
        self._report_warnings(why)
        version = self._report.version
        refusing = [line.node for line in why.nodes if line.status == "refused"]
        since_s = (
            now
            - self._started_s
            + (RESTART_BACKOFF_MAX_S if refusing and version not in why.serving_versions else REFUSAL_GRACE_S)
        )
        failures = [item for item in why.failures if item.version == version and item.age_s <= since_s]
        if failures and phase is not None and phase.has_fallback:
            return  # The group decides whether the update has failed.
        # What the node itself could not provide, such as files or keys, may still arrive.
        exited = [item for item in failures if item.code != "node_failed"]
        for item in exited:
            if not item.node_specific:
                raise self._build_start_error(item, why)
        # This very command may have supplied it, so the node gets one more attempt.
        repeated = [
            item for item in failures if item.node in refusing and item.age_s <= now - self._started_s
        ]
        failed = {item.node for item in (*exited, *repeated)}
        others = [line for line in why.nodes if line.node not in failed]
        for line in others:
            if self._on_preparing and line.code in ("preparing", "starting"):
                self._on_preparing(f"{line.node} is {line.reason}")
        if version in why.serving_versions or any(_may_still_start(line, bool(failed)) for line in others):
            self._last_viable_s = now
        elif (exited and not others) or (failed and now - self._last_viable_s >= REFUSAL_GRACE_S):
            raise self._build_start_error((exited or repeated)[0], why)
        elif now - self._last_viable_s >= REFUSAL_GRACE_S:
            await self._check_capacity(why, now - self._last_viable_s)

    def _is_advancing(self, why: WhyResponse) -> bool:
        """Return whether a replica is starting, or waits for something that is under way."""
        codes = [line.code for line in why.nodes]
        # Without a quorum, a replica could wait for its volume forever.
        has_volume = self._report.specification.volume is not None
        is_blocked = has_volume and not (why.state.is_changing or why.state.is_progressing)
        return "starting" in codes or ("preparing" in codes and not is_blocked)

    async def is_older_version_serving(self) -> bool:
        """Return whether the service's master reports a serving replica of an earlier version."""
        why = await self._explain()
        return why is not None and any(version < self._report.version for version in why.serving_versions)

    def _report_warnings(self, why: WhyResponse) -> None:
        if not self._on_warning or any(version != self._report.version for version in why.serving_versions):
            return
        for finding in list_container_warnings(self._report.name, why.state):
            if finding not in self._warnings and len(self._warnings) < WARNINGS_MAX:
                self._warnings.append(finding)
                self._on_warning(finding)

    def extend_timeout(self, timeout_s: float) -> float:
        """Return a timeout that the user chose, or the default plus the time that the start has needed."""
        if timeout_s != WAIT_S:
            return timeout_s
        report = self._report
        starting_s = min(self._starting_s, report.desired_replicas * BUSY_START_S_MAX)
        return timeout_s + report.specification.start_timeout_s(report.object_bytes) + starting_s

    async def fetch_unfinished_phase(self) -> ReleasePhaseInfo | None:
        """Return the deploy's release phase if the group has not seen the version serve yet.

        Raises:
            CollaError: `does_not_start` if the group has given up the version.
        """
        phase = await self._client.get_release_phase(self._report.name) if self._release else None
        if phase is None or phase.id != self._release or phase.state == "passed":
            return None
        if phase.state != "failed":
            return phase
        why = await self._explain()
        if why is not None and (
            failures := [failure for failure in why.failures if failure.version == phase.version]
        ):
            raise self._build_start_error(failures[0], why)
        text = f"{self._report.name}: version {phase.version} was not released. {phase.reason}"
        raise CollaError("does_not_start", text, f"Run `colla logs {self._report.name}` for its output.")

    async def _explain(self) -> WhyResponse | None:
        try:
            return await self._client.explain_placement(self._report.name)
        except CollaError as error:
            if error.code not in ("no_master", "timeout", "not_found"):
                raise
            return None

    async def _check_capacity(self, why: WhyResponse, refused_s: float) -> None:
        from colla.project.diagnosis import no_capacity_error

        await self._client.check_placement(PlacementCheckRequest(self._report.specification))
        if any(line.code == "environment_missing" for line in why.nodes) and await self._is_node_starting():
            self._last_viable_s = time.monotonic()
            return
        if refused_s >= ENVIRONMENT_START_GRACE_S or not any(
            refusal.code in STALE_REFUSALS for refusal in why.nodes
        ):
            raise no_capacity_error(self._report.specification, why.nodes)

    async def _is_node_starting(self) -> bool:
        """Return whether an environment of the local node is starting, which can take a minute."""
        return any(report.is_starting for report in await self._client.list_environments())

    def _build_start_error(self, failure: ReplicaFailureInfo, why: WhyResponse) -> CollaError:
        if self._directory is not None and self._report.specification.environment == "process":
            from colla.project.file_diagnosis import refine_exec_failure

            failure = refine_exec_failure(failure, self._directory)
        what = "started and then failed" if self.was_ready else "failed to start"
        older = [version for version in why.serving_versions if version != failure.version]
        still_running = f"; version {max(older)} is still running" if older else ""
        cause = failure.cause.rstrip(".")
        cause = cause[0].lower() + cause[1:] if cause.startswith(("It", "Th")) else cause
        first = f"{self._report.name}: version {failure.version} {what}: {cause}{still_running}."
        lines = (
            first,
            f"On {failure.node}: {failure.exit_summary}",
            *(f"  | {line}" for line in failure.log_lines),
        )
        return CollaError("does_not_start", "\n".join(lines), failure.hint)


def _may_still_start(line: NodePlacementInfo, failed_elsewhere: bool) -> bool:
    if failed_elsewhere:
        # Count only nodes that are starting it now. An older version is not stopped for one that has failed.
        return line.status == "chosen" or line.code in ("preparing", "starting")
    return line.code in TRANSIENT_REFUSALS if line.status == "refused" else line.status != "ineligible"


async def wait_for_replicas(
    client: Client,
    name: str,
    desired: int,
    timeout_s: float,
    on_progress: Callable[[int], None],
    old_replicas: set[str],
    monitor: RolloutMonitor,
) -> ServiceInfo:
    """Wait until `desired` replicas of the service `name` are ready and none of `old_replicas` remains.

    The wait also ends, without an error, after `timeout_s` seconds, or once some new replicas are ready and
    nothing has changed for `STALL_TIMEOUT_S`. The caller must therefore inspect the result.

    Args:
        timeout_s: The default, `WAIT_S`, is extended while a replica is preparing or starting.
        on_progress: Receives the number of new replicas whenever the ready replicas change.
        old_replicas: The IDs of the replicas that are being replaced.
        monitor: Detects that the replicas cannot start.

    Returns:
        The service's last status.

    Raises:
        CollaError: `does_not_start` or `no_capacity`, from `monitor`.
    """
    changed_s = time.monotonic()
    seen: tuple[str, ...] = ()

    def is_done(report: ServiceInfo) -> bool:
        nonlocal changed_s, seen
        replicas = tuple(sorted(item.replica for item in report.locations))
        if replicas != seen:
            seen = replicas
            changed_s = time.monotonic()
            on_progress(sum(replica not in old_replicas for replica in replicas))
        if old_replicas.intersection(replicas):
            return False
        return len(replicas) >= desired or (bool(replicas) and time.monotonic() - changed_s > STALL_TIMEOUT_S)

    async def fetch() -> ServiceInfo:
        await monitor.check()
        report = await client.get_service(name)
        replicas = {item.replica for item in report.locations}
        # A replica of the old version that became ready after `old_replicas` was listed is not among them.
        if replicas and replicas.isdisjoint(old_replicas) and await monitor.is_older_version_serving():
            return msgspec.structs.replace(report, locations=())
        return report

    began_s = time.monotonic()

    def is_over(report: ServiceInfo) -> bool:
        return is_done(report) or time.monotonic() - began_s >= monitor.extend_timeout(timeout_s)

    return await poll_until(fetch, is_over, math.inf)


async def wait_for_exit(process: ProcessIdentity | None, timeout_s: float) -> bool:
    """Wait for a process to exit. Return False if it still runs after `timeout_s` seconds."""

    async def check_running() -> bool:
        return process is not None and process.is_alive()

    return not await poll_until(check_running, lambda alive: not alive, timeout_s)


def read_node_identity(directory: Path) -> ProcessIdentity | None:
    """Return the process that the node of a group directory recorded at its start, which may have ended."""
    try:
        return msgspec.json.decode((directory / IDENTITY_NAME).read_bytes(), type=ProcessIdentity)
    except OSError, msgspec.DecodeError:
        return None


def identify_node(directory: Path, pid: int) -> ProcessIdentity | None:
    """Return the process of a node that has just reported `pid` through its API, or None if it has ended.

    The node's own record comes first, because in another PID namespace the pid means another process.
    """
    recorded = read_node_identity(directory)
    return recorded if recorded is not None and recorded.pid == pid else ProcessIdentity.of(pid)
