"""How a command is declared and run: shared options, help with examples, waiting, errors, exit codes.

A command is an `async` function whose first parameter is `Here`; what follows are its own arguments and
options. The
decorator adds `--group`, `--home` and `--json`, runs it, and turns errors into a message, a hint and an exit
code.

Exit codes: 0 done; 1 refused or failed; 2 used wrongly; 3 no node of the group runs on this computer; 4 what
was named is
not there; 5 it did not happen in time; 130 interrupted (Ctrl-C or SIGTERM).

Invariants: everything is waited for by asking whether it has come true, never by time alone, and nothing for
ever. A command shall
begin at once: what only some need and takes long to import is imported where it is used.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, TypeVar, get_type_hints

import typer
from typer.core import TyperCommand, TyperGroup

from colla.api import paths as directories
from colla.api.types import (
    GroupChangeResponse,
    NodePlacementInfo,
    PlacementCheckRequest,
    ReplicaFailureInfo,
    ServiceInfo,
    WhyResponse,
)
from colla.cli.completion import complete_services
from colla.cli.help_text import format_help
from colla.cli.output import Output, stored_on_text
from colla.client.client import Client
from colla.model.errors import CollaError

OK, FAILED, WRONG_USE, NOT_RUNNING, NOT_THERE, TOO_LATE, INTERRUPTED = 0, 1, 2, 3, 4, 5, 130
EXIT_CODES = {
    "not_running": NOT_RUNNING,
    "no_group": NOT_THERE,
    "unknown_group": NOT_THERE,
    "not_found": NOT_THERE,
    "service_unknown": NOT_THERE,
    "directory_missing": NOT_THERE,
    "timeout": TOO_LATE,
    "bad_usage": WRONG_USE,
    "which_group": WRONG_USE,
}
DEBUG_VARIABLE = "COLLA_DEBUG"
WAIT_S = 60.0

T = TypeVar("T")
Given = TypeVar("Given")

SHARED_PANEL = "Global options"

GroupOption = Annotated[
    str | None,
    typer.Option(
        "--group",
        "-g",
        help="The group to use, if this computer is in several.",
        rich_help_panel=SHARED_PANEL,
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
        rich_help_panel=SHARED_PANEL,
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON.", rich_help_panel=SHARED_PANEL)]

SHARED: dict[str, tuple[object, object]] = {
    "group": (None, GroupOption),
    "home": (None, HomeOption),
    "json": (False, JsonOption),
}

ServiceArgument = Annotated[
    str, typer.Argument(metavar="SERVICE", help="The name of the service.", autocompletion=complete_services)
]
NewNameArgument = Annotated[str, typer.Argument(metavar="NEW_NAME", help="The new name.")]
ReasonOption = Annotated[str, typer.Option("--reason", help="The reason, which all members can read.")]
WaitOption = Annotated[
    bool, typer.Option("--wait/--no-wait", help="Wait until the replicas are ready (the default).")
]
TimeoutOption = Annotated[
    float, typer.Option("--timeout", metavar="SECONDS", min=0.0, help="The maximum time to wait.")
]
VerboseOption = Annotated[bool, typer.Option("--verbose", "-v", help="Show internal details.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


class Here:
    """What a command knows of where it is called."""

    def __init__(self, home: Path, group: str | None, output: Output) -> None:
        self.home = home
        self.group = group
        self.out = output

    def directory(self) -> Path:
        """The group's folder. Raises `CollaError` as `colla.api.paths.find_group`."""
        return directories.find_group(self.home, self.group)

    def directories(self) -> list[Path]:
        """The folders that a command means that can be for all groups: the named one, or every one.

        Raises `CollaError` as `folder`, but not for there being several.
        """
        found = directories.list_group_directories(self.home)
        return [self.directory()] if self.group is not None or not found else found

    def client(self) -> Client:
        """A client of this computer's node, to be opened with `async with`."""
        return Client(self.directory())

    def confirm(self, question: str, yes: bool, unchanged: str = "Nothing was changed.") -> None:
        """Go on only if the person wants it; `yes` says so beforehand. Raises
        `CollaError("not_confirmed")`.
        """
        if not yes and not self.out.ask(question, default=False):
            raise CollaError("not_confirmed", unchanged, "Confirm the prompt, or pass --yes.")


Body = Callable[..., Awaitable[None]]


class WrappedHelpCommand(TyperCommand):
    """A command whose help wraps at word boundaries."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(format_help(self, ctx))


class CommandGroup(TyperGroup):
    """A group of commands whose help wraps at word boundaries."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(format_help(self, ctx))


def command(
    app: typer.Typer,
    panel: str,
    *,
    examples: tuple[str, ...] = (),
    name: str | None = None,
    summary: str = "",
    shared: Iterable[str] = SHARED,
) -> Callable[[Body], Body]:
    """Return a decorator that registers a function as a command of `app`. Its docstring is the help text.

    Args:
        panel: The section of the parent's help that lists the command.
        examples: Example command lines. The default is the lines below `Examples:` in the docstring.
        summary: The text in the parent's help. The default is the first sentence of the docstring.
        shared: The global options that the command accepts.
    """

    def declare(body: Body) -> Body:
        text, _, documented = (inspect.getdoc(body) or "").partition("\n\nExamples:\n")
        lines = [f"  $ {example.strip()}" for example in examples or documented.splitlines()]
        app.command(
            name=name or body.__name__.replace("_", "-"),
            cls=WrappedHelpCommand,
            help=_flowing(text),
            short_help=summary or _first_sentence(text),
            epilog="\n".join(["Examples:", *lines]),
            rich_help_panel=panel,
        )(_entry(body, shared))
        return body

    return declare


def commands(about: str, default: str = "") -> typer.Typer:
    """Create a command group. If no subcommand is given, it runs `default` or else prints its help."""

    class GroupWithDefault(CommandGroup):
        def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
            omitted = not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names)
            # Shell completion must still offer the subcommands after the bare group name.
            completing = ctx.resilient_parsing and not args
            return super().parse_args(ctx, [default, *args] if omitted and not completing else args)

    cls = GroupWithDefault if default else CommandGroup
    return typer.Typer(cls=cls, help=about, no_args_is_help=True, rich_markup_mode="rich")


def understood(parse: Callable[[Given], T], given: Given, option: str) -> T:
    """What `parse` makes of what was given. Raises `typer.BadParameter` where it raises `ValueError`."""
    try:
        return parse(given)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def node_stopped(what: str = "The node stopped.") -> CollaError:
    """Why a stream that goes on until Ctrl-C has ended."""
    return CollaError("not_running", what, "Start it with `colla up -d`.")


def report_group_change(here: Here, answer: GroupChangeResponse, text: str) -> None:
    """Print `text`, how many nodes have stored the change, and the warnings in `answer`."""
    here.out.result(answer, f"{text} {stored_on_text(answer.durable_nodes)}")
    for warning in () if here.out.json else answer.warnings:
        here.out.warn(warning)


def _flowing(text: str) -> str:
    """Paragraphs that the terminal breaks, not the source."""
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in text.split("\n\n"))


def _first_sentence(text: str) -> str:
    return re.split(r"(?<=[.:])\s", _flowing(text), maxsplit=1)[0].removesuffix(":")


def _entry(body: Body, names: Iterable[str]) -> Callable[..., None]:
    """The function that typer calls: with the shared options, and every error understood."""
    hints = get_type_hints(body, include_extras=True)
    own: list[inspect.Parameter] = []
    bundles: dict[str, type[Any]] = {}
    for parameter in list(inspect.signature(body).parameters.values())[1:]:
        hint = hints[parameter.name]
        if isinstance(hint, type) and dataclasses.is_dataclass(hint):
            bundles[parameter.name] = hint
            own += _fields(hint)
        else:
            own.append(parameter.replace(annotation=hint, kind=inspect.Parameter.KEYWORD_ONLY))
    shared = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
        for name, (default, annotation) in SHARED.items()
        if name in names
    ]

    def entry(json: bool, group: str | None = None, home: Path | None = None, **given: Any) -> None:
        here = Here(directories.find_data_directory(home), group, Output(json=json))
        for name, bundle in bundles.items():
            given[name] = bundle(
                **{field.name: given.pop(field.name) for field in dataclasses.fields(bundle)}
            )
        code = run(here, lambda: body(here, **given))
        if code:
            raise typer.Exit(code)

    entry.__name__ = body.__name__
    entry.__annotations__ = {parameter.name: parameter.annotation for parameter in (*own, *shared)}
    entry.__signature__ = inspect.Signature([*own, *shared])  # type: ignore[attr-defined]
    return entry


def _fields(bundle: type[Any]) -> list[inspect.Parameter]:
    """Options that several commands share are the fields of a dataclass; each is an option of the command."""
    hints = get_type_hints(bundle, include_extras=True)
    return [
        inspect.Parameter(
            field.name, inspect.Parameter.KEYWORD_ONLY, default=field.default, annotation=hints[field.name]
        )
        for field in dataclasses.fields(bundle)
    ]


def run(here: Here, body: Callable[[], Awaitable[None]]) -> int:
    """Run a command's body; the exit code tells how it went."""

    async def outer() -> None:
        # As Ctrl-C: what is half done is undone, and what was opened is closed.
        running = asyncio.current_task()
        if running is not None and threading.current_thread() is threading.main_thread():
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
        await body()

    try:
        asyncio.run(outer())
    except CollaError as error:
        here.out.fail(error)
        return EXIT_CODES.get(error.code, FAILED)
    except (KeyboardInterrupt, asyncio.CancelledError):
        return INTERRUPTED
    except BrokenPipeError:
        # Whoever read our output wants no more of it, as `head` does; nothing may be written at exit either.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return OK
    except (typer.Exit, typer.BadParameter, typer.Abort):
        raise
    except OSError as error:
        _raise_if_debugging(error)
        name = f" ({error.filename})" if error.filename else ""
        here.out.fail(CollaError("failed", f"{error.strerror or error}{name}.", _debug_hint()))
        return FAILED
    except Exception as error:
        _raise_if_debugging(error)
        text = f"Internal error (this is a bug in colla): {type(error).__name__}: {error}"
        here.out.fail(CollaError("fault", text, _debug_hint()))
        return FAILED
    return OK


def _raise_if_debugging(error: Exception) -> None:
    if os.environ.get(DEBUG_VARIABLE):
        raise error


def _debug_hint() -> str:
    return f"Run the command again with {DEBUG_VARIABLE}=1 to see the traceback."


ASK_S = 0.05
"""Between two questions to our own node, which answers from memory."""
SETTLED_S = 10.0
"""With fewer replicas than wanted, and no change for so long, the rest is not going to come."""


async def until(
    ask: Callable[[], Awaitable[T]], good: Callable[[T], bool], timeout_s: float, interval_s: float = ASK_S
) -> T:
    """Ask until the answer is good or the time is over; returns the last answer."""
    deadline = time.monotonic() + timeout_s
    while True:
        answer = await ask()
        if good(answer) or time.monotonic() >= deadline:
            return answer
        await asyncio.sleep(interval_s)


LOOK_S = 0.25
REFUSED_S, UNATTACHED_S = 3.0, 15.0
"""For so long all computers must refuse before that is believed; an environment may take longer to start."""
BACKING_OFF_S = 65.0
"""A failure so long ago may still be why nothing runs."""
FOR_NOW = (
    "failed",
    "backing_off",
    "no_answer",
    "not_ready",
    "unknown_service",
    "old_version",
    "already_here",
)


class Lookout:
    """Looks for what makes it vain to wait for the version in `report`, which was asked for just now."""

    def __init__(self, client: Client, report: ServiceInfo, directory: Path | None = None) -> None:
        self._client, self._report, self._directory = client, report, directory
        self._began_s = self._looked_s = self._hoped_s = time.monotonic()
        self.served = False

    async def look(self) -> None:
        """Raises `CollaError`: `does_not_start`, `no_capacity`."""
        if time.monotonic() - self._looked_s < LOOK_S:
            return
        try:
            why = await self._client.explain_placement(self._report.name)
        except CollaError as error:
            if error.code not in ("no_master", "timeout", "not_found"):
                raise
            return
        now = self._looked_s = time.monotonic()
        version, refusing = (
            self._report.version,
            [line.node for line in why.nodes if line.status == "refused"],
        )
        since_s = (
            now
            - self._began_s
            + (BACKING_OFF_S if refusing and version not in why.serving_versions else REFUSED_S)
        )
        failures = [one for one in why.failures if one.version == version and one.age_s <= since_s]
        # Environments speak in sentences. What the node says by itself, of files or keys that did not come,
        # may pass.
        ended = [one for one in failures if one.log_lines or one.exit_summary[:1].isupper()]
        for one in ended:
            if not one.node_specific:
                raise self._does_not_start(one, why)
        failed = {one.node for one in failures if one in ended or one.node in refusing}
        others = [line for line in why.nodes if line.node not in failed]
        if version in why.serving_versions or any(_gives_hope(line, bool(failed)) for line in others):
            self._hoped_s = now
        elif (ended and not others) or (failed and now - self._hoped_s >= REFUSED_S):
            raise self._does_not_start((ended or failures)[0], why)
        elif now - self._hoped_s >= REFUSED_S:
            await self._check_room(why, now - self._hoped_s)

    async def _check_room(self, why: WhyResponse, refused_s: float) -> None:
        from colla.client.diagnosis import no_capacity_error

        await self._client.check_placement(PlacementCheckRequest(self._report.specification))
        # What a master knows of free room may be old.
        said = " ".join(line.reason for line in why.nodes)
        if refused_s >= UNATTACHED_S or not any(word in said for word in ("free", "allows", "attached")):
            raise no_capacity_error(
                self._report.specification, [(line.node, line.reason) for line in why.nodes]
            )

    def _does_not_start(self, failure: ReplicaFailureInfo, why: WhyResponse) -> CollaError:
        if self._directory is not None and self._report.specification.environment == "process":
            from colla.client.file_diagnosis import refine_exec_failure

            failure = refine_exec_failure(failure, self._directory)
        what = "started and then failed" if self.served else "failed to start"
        older = [version for version in why.serving_versions if version != failure.version]
        goes_on = f"; version {max(older)} is still running" if older else ""
        cause = failure.cause.rstrip(".")
        cause = cause[0].lower() + cause[1:] if cause.startswith(("It", "Th")) else cause
        first = f"{self._report.name}: version {failure.version} {what}: {cause}{goes_on}."
        lines = (
            first,
            f"On {failure.node}: {failure.exit_summary}",
            *(f"  | {line}" for line in failure.log_lines),
        )
        return CollaError("does_not_start", "\n".join(lines), failure.hint)


def _gives_hope(line: NodePlacementInfo, failed_elsewhere: bool) -> bool:
    if failed_elsewhere:
        # Only who tries right now: an older version makes no room for one that was seen to fail.
        return line.status == "chosen" or line.reason.startswith(("preparing", "starting"))
    return line.reason.startswith(FOR_NOW) if line.status == "refused" else line.status != "ineligible"


async def wait_for_replicas(
    client: Client,
    name: str,
    wanted: int,
    timeout_s: float,
    show: Callable[[int], None],
    old: set[str],
    lookout: Lookout,
) -> ServiceInfo:
    """Wait until `wanted` replicas answer, none of them in `old`, or until no more seem to come.

    Returns the last report, with fewer replicas when the time is over or nothing changed for `SETTLED_S`.
    Raises as `Lookout.look`.
    """
    changed_s = time.monotonic()
    seen: tuple[str, ...] = ()

    def good(report: ServiceInfo) -> bool:
        nonlocal changed_s, seen
        replicas = tuple(sorted(each.replica for each in report.locations))
        if replicas != seen:
            seen, changed_s = replicas, time.monotonic()
            show(sum(replica not in old for replica in replicas))
        if old.intersection(replicas):
            return False
        return len(replicas) >= wanted or (bool(replicas) and time.monotonic() - changed_s > SETTLED_S)

    async def ask() -> ServiceInfo:
        await lookout.look()
        return await client.get_service(name)

    return await until(ask, good, timeout_s)


async def wait_for_end(pid: int, timeout_s: float) -> bool:
    """Whether the process ends in time."""

    async def running() -> bool:
        return is_running(pid)

    return not await until(running, lambda alive: not alive, timeout_s)


def is_running(pid: int) -> bool:
    """Whether a process of this id lives; one that has ended and is not waited for does not."""
    import psutil

    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
