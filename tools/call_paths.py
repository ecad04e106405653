"""Count the files that a reader visits to follow a `colla deploy`, or a repair after a crash.

The real code runs under a profiler, so this tool needs no call graph. The rules are:

1. Going backward from the end, a step of the agents is on the path if one of its effects (a message, a timer,
   a launch) caused the next step. So is the code outside the agents that carries that effect.
2. Within a step, the path includes the functions that received the input, and those on the stack when the
   effect was emitted, however small.
3. It also includes functions that had returned a value to one of those by then, if they have at least three
   statements. For shorter ones, the name is enough.

A repair is traced in the simulator, in the agents only, and the longest path of several seeds counts. A
deploy is traced on a real node from the command line through the API and the agents to the replica, and back.
The transport between nodes and the internals of environments are separate paths.

    tools/call_paths.py deploy                 print one line per file, in the order of first visit
    tools/call_paths.py repair --max-files 15  the same, but exit with 1 if there are more than 15 files
"""

from __future__ import annotations

import argparse
import ast
import asyncio
import contextlib
import gc
import importlib
import inspect
import io
import opcode
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
SOURCE = ROOT / "src"
PACKAGE = SOURCE / "colla"
STATEMENTS_MIN = 3

SEEDS = range(1, 7)
STARTUP_TIMEOUT_S = 120.0
"""How long a node may take to start responding. The profiler makes the start many times slower."""

# The only names of colla that this tool depends on. They may be defined in any module; a `directory/` prefix
# disambiguates.
AGENTS, OUTBOX = "Core", "Outbox"
PAYLOAD_TYPES = ("CoreEvent", "Effect", "PeerMessage", "Timer")
READY, RESPOND = "ReplicaReady", "Respond"
NODE, CREATE_GROUP, CONTRIBUTE_ALL = "NodeDaemon", "node/create_group", "full_contribution"
CLIENT, ERROR = "Client", "CollaError"
COMMAND = "colla.cli.app"

SUSPENDING = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
YIELDS = opcode.opmap["YIELD_VALUE"]
REQUEST_SENDER = ("asyncio/streams.py", "open_unix_connection")
"""The function that sends an HTTP request. The next constant is the file that receives one."""
REQUEST_HANDLER = "aiohttp/web_protocol.py"


@cache
def find_definition(name: str) -> Any:
    """Return the class or function with this name.

    Raise `LookupError` unless exactly one module defines it.
    """
    directory, _, bare = name.rpartition("/")
    modules = []
    for path in sorted((PACKAGE / directory).rglob("*.py")):
        text = path.read_text("utf-8")
        mentioned = f"class {bare}" in text or f"def {bare}(" in text
        if mentioned and any(getattr(one, "name", "") == bare for one in ast.parse(text).body):
            modules.append(".".join(path.relative_to(SOURCE).with_suffix("").parts))
    if len(modules) != 1:
        raise LookupError(
            f"{name} is defined in {modules or 'no module'}: change its name at the top of {__file__}"
        )
    return getattr(importlib.import_module(modules[0]), bare)


# -- recording -----------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class RecordedCall:
    """One function call. `given` holds the events, effects and messages among its arguments."""

    code: CodeType
    number: int
    parent: RecordedCall | None
    step: RecordedStep | None
    given: tuple[Any, ...]
    returned_value: bool = False
    calls: list[RecordedCall] = field(default_factory=list)

    def stack(self) -> Iterator[RecordedCall]:
        """Yield this call and its callers."""
        call: RecordedCall | None = self
        while call is not None:
            yield call
            call = call.parent


@dataclass(eq=False, slots=True)
class RecordedStep:
    """One event that a node's agents handled, with each resulting effect and the call that emitted it."""

    core: Any
    event: Any
    effects: list[tuple[Any, RecordedCall]] = field(default_factory=list)


class CallRecorder:
    """A profiler that records calls in the package while `enabled`, in threads started after `start`."""

    def __init__(self, *, agents_only: bool = False) -> None:
        """With `agents_only`, calls outside the agents are ignored."""
        self.enabled = False
        self._agents_only = agents_only
        self.steps: list[RecordedStep] = []
        self.requests: list[RecordedCall] = []
        """The calls that sent an HTTP request. The next attribute holds those that handled one."""
        self.handlers: list[RecordedCall] = []
        self.calls_by_payload: dict[int, list[RecordedCall]] = {}
        self._number = 0
        self._live: dict[FrameType, RecordedCall] = {}
        self._within: ContextVar[RecordedCall | None] = ContextVar("within", default=None)
        """The current call. Tasks and threads inherit it as their parent."""
        self._entry_point = find_definition(AGENTS).step.__code__
        self._outbox = find_definition(OUTBOX)
        self._payload_types = tuple(find_definition(name) for name in PAYLOAD_TYPES)

    def start(self) -> None:
        """Start profiling this thread and the threads that it starts."""
        threading.setprofile(self._on_profile_event)
        sys.setprofile(self._on_profile_event)

    def stop(self) -> None:
        """Stop profiling."""
        self.enabled = False
        threading.setprofile(None)
        sys.setprofile(None)

    def _on_profile_event(self, frame: FrameType, what: str, value: Any) -> None:
        if not self.enabled or what not in ("call", "return"):
            return
        code = frame.f_code
        if not code.co_filename.startswith(str(PACKAGE)):
            if (
                what == "call"
                and code.co_name == REQUEST_SENDER[1]
                and code.co_filename.endswith(REQUEST_SENDER[0])
            ):
                caller = self._enclosing_call(frame)
                # The node calls its environments from the main thread. The command runs in another thread.
                if caller is not None and threading.current_thread() is not threading.main_thread():
                    self.requests.append(caller)
        elif any(code is getattr(callback, "__code__", None) for callback in gc.callbacks):
            return  # The garbage collector may call this at any point.
        elif what == "call":
            if frame not in self._live:
                self._record_call(frame, code)
            self._within.set(self._live.get(frame))
        elif frame in self._live:
            call = self._live[frame]
            self._within.set(call.parent)
            if not (code.co_flags & SUSPENDING and code.co_code[frame.f_lasti] == YIELDS):
                del self._live[frame]
                call.returned_value = value is not None
                self._record_effect(frame, call)

    def _enclosing_call(self, frame: FrameType) -> RecordedCall | None:
        """Return the nearest enclosing call in the package."""
        outer = frame.f_back
        while outer is not None and outer not in self._live:
            outer = outer.f_back
        if outer is not None:
            return self._live[outer]
        # A thread's target is defined inside the function that submitted it.
        live = list(self._live.values()) if threading.current_thread() is not threading.main_thread() else []
        return self._within.get() or next((one for one in live if frame.f_code in one.code.co_consts), None)

    def _record_call(self, frame: FrameType, code: CodeType) -> None:
        parent = self._enclosing_call(frame)
        values = frame.f_locals
        arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        given = tuple(values[name] for name in arguments if isinstance(values.get(name), self._payload_types))
        self._number += 1
        step = parent.step if parent is not None else None
        if code is self._entry_point:
            step = RecordedStep(values["self"], given[0])
            self.steps.append(step)
        if step is None and self._agents_only:
            return
        call = self._live[frame] = RecordedCall(code, self._number, parent, step, given)
        if parent is not None:
            parent.calls.append(call)
        elif _is_below(frame, REQUEST_HANDLER):
            self.handlers.append(call)
        for payload in given:
            self.calls_by_payload.setdefault(id(payload), []).append(call)

    def _record_effect(self, frame: FrameType, call: RecordedCall) -> None:
        """Record the effect that a call to the outbox added, if any."""
        outbox = frame.f_locals.get("self")
        if call.step is None or type(outbox) is not self._outbox:
            return
        waiting = next(value for value in vars(outbox).values() if isinstance(value, list))
        known = call.step.effects
        if waiting and not (known and known[-1][0] is waiting[-1]):
            known.append((waiting[-1], call))


def _is_below(frame: FrameType, file: str) -> bool:
    outer: FrameType | None = frame
    while outer is not None and not outer.f_code.co_filename.endswith(file):
        outer = outer.f_back
    return outer is not None


# -- tracing the path --


class CallPath:
    """The calls on a path, found by tracing backward from its end."""

    def __init__(self, recorder: CallRecorder) -> None:
        self._recorder = recorder
        self._passed: dict[RecordedCall, None] = {}
        self._followed: set[tuple[int, int]] = set()

    def step(self, step: RecordedStep, last: RecordedCall | None = None) -> None:
        """Add this step up to the call `last`, which emitted the next effect, and all its causes."""
        key = (id(step), last.number if last is not None else 0)
        if key in self._followed:
            return
        self._followed.add(key)
        until = last.number if last is not None else sys.maxsize
        on_stack = list(last.stack()) if last is not None else []
        for payload in _payloads_in(step.event):
            self._read(self._given(payload, step, until), until)
        self._read(on_stack, until)
        # Agents on one node exchange messages within a step.
        heard = {id(payload) for call in on_stack for payload in call.given}
        for effect, call in step.effects:
            if call.number < until and id(getattr(effect, "message", None)) in heard:
                self._read(self._given(effect.message, step, until), until)
                self.step(step, call)
        self._add_cause(step)

    def add_shell_calls(self, calls: Iterable[RecordedCall]) -> None:
        """Add calls outside the agents, with their callers."""
        for call in calls:
            self._read((one for one in call.stack()), sys.maxsize)

    def _given(self, payload: Any, step: RecordedStep | None, until: int) -> list[RecordedCall]:
        calls = self._recorder.calls_by_payload.get(id(payload), ())
        return [one for call in calls if call.step is step and call.number <= until for one in call.stack()]

    def _read(self, calls: Iterable[RecordedCall], until: int) -> None:
        """Add these calls, and those that returned a value to them up to call number `until`."""
        left = list(calls)
        while left:
            call = left.pop()
            self._passed[call] = None
            for one in call.calls:
                returned_value = (
                    one.returned_value
                    and one.number <= until
                    and count_statements(one.code) >= STATEMENTS_MIN
                )
                if returned_value and one not in self._passed:
                    left.append(one)

    def _add_cause(self, step: RecordedStep) -> None:
        """Add the cause of the step's event: the latest earlier effect with the same message, timer or id."""
        self.add_shell_calls(
            self._recorder.calls_by_payload.get(id(step.event), ())[:1] if step.event else ()
        )
        steps = self._recorder.steps
        for earlier in reversed(steps[: steps.index(step)]):
            for effect, call in reversed(earlier.effects):
                if leads_to(effect, step.event) and (earlier.core is step.core or hasattr(effect, "message")):
                    self.add_shell_calls(
                        one for one in self._recorder.calls_by_payload.get(id(effect), ()) if one.step is None
                    )
                    self.step(earlier, call)
                    return

    def files(self) -> dict[str, list[str]]:
        """Return the functions on the path by file (relative to `src/colla`), in the order of first visit."""
        # A long-running call, such as the runner, is ordered by when it calls the next function on the path.
        moment: dict[RecordedCall, int] = {}
        for call in sorted(self._passed, key=lambda call: -call.number):
            moment[call] = min((moment[one] for one in call.calls if one in moment), default=call.number)
        files: dict[str, dict[str, None]] = {}
        for call in sorted(self._passed, key=lambda call: (moment[call], call.number)):
            if count_statements(call.code):
                path = str(Path(call.code.co_filename).relative_to(PACKAGE))
                files.setdefault(path, {})[call.code.co_qualname] = None
        return {path: list(functions) for path, functions in files.items()}


def _payloads_in(event: Any) -> list[Any]:
    return [event, *(getattr(event, name) for name in ("message", "timer") if hasattr(event, name))]


def leads_to(effect: Any, event: Any) -> bool:
    """Return whether this effect caused the event."""
    for name in ("message", "timer", "id", "replica"):
        if hasattr(event, name):
            return bool(getattr(effect, name, None) == getattr(event, name))
    return False


@cache
def count_statements(code: CodeType) -> int:
    """Return the number of statements in a function, without its docstring; 0 for lambdas and
    comprehensions.
    """
    return _functions(code.co_filename).get(code.co_firstlineno, 0)


@cache
def _functions(path: str) -> dict[int, int]:
    found = {}
    for one in ast.walk(ast.parse(Path(path).read_text("utf-8"))):
        if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef):
            first = min([one.lineno, *(decorator.lineno for decorator in one.decorator_list)])
            body = one.body[1:] if ast.get_docstring(one) is not None else one.body
            found[first] = sum(isinstance(part, ast.stmt) for line in body for part in ast.walk(line))
    return found


# -- the two call paths --


@cache
def repair() -> CallPath:
    """Return the longest path, over several seeds, from missed heartbeats to the report of a new replica.

    With some seeds the master's own check precedes the group's agreement on the loss, which visits a third
    fewer files. A change that only shifts timing must not look like a shorter path.
    """
    return max(map(_repair, SEEDS), key=lambda call_path: len(call_path.files()))


def _repair(seed: int) -> CallPath:
    group = importlib.import_module("sim.group").SimGroup(seed=seed)
    group.grow(5)
    group.run(5.0)
    service = group.deploy("web", replicas=3)
    group.run_until(lambda: group.count_serving(service) == 3, 30.0)
    group.run(15.0)
    master, running = group.get_master(service), group.get_serving_hosts(service)
    lost = next(one for one in running if one is not master)
    # With two of five nodes down, no spare starts on suspicion alone. The loss is detected first and then
    # repaired.
    idle = next(one for one in group.hosts if one is not master and one not in running)
    recorder = CallRecorder(agents_only=True)
    recorder.start()
    recorder.enabled = True
    group.crash(lost, idle)
    group.run_until(lambda: group.count_serving(service) == 3, 30.0)
    group.run(0.5)
    recorder.stop()
    call_path = CallPath(recorder)
    call_path.step(*find_last_step(recorder, master.core))
    return call_path


def find_last_step(recorder: CallRecorder, master: Any) -> tuple[RecordedStep, RecordedCall | None]:
    """Return the step in which the master learns of the last ready replica, and the call if it is local."""
    ready = [step for step in recorder.steps if type(step.event).__name__ == READY][-1]
    reports = [effect for effect, _ in ready.effects if hasattr(effect, "message")]
    for step in recorder.steps:
        if step.core is master and any(leads_to(report, step.event) for report in reports):
            return step, None
    return ready, recorder.calls_by_payload[id(reports[0].message)][-1]


@cache
def deploy() -> CallPath:
    """Return the path from the deploy command until the master learns that the replica runs."""
    recorder, output = CallRecorder(), io.StringIO()
    recorder.start()
    with (
        tempfile.TemporaryDirectory(prefix="colla-") as home,
        contextlib.redirect_stdout(output),
        contextlib.redirect_stderr(output),
    ):
        core = asyncio.run(_deploy(recorder, Path(home)))
    recorder.stop()
    if core is None:
        raise SystemExit(f"nothing was deployed:\n{output.getvalue()}")
    call_path = CallPath(recorder)
    call_path.add_shell_calls(recorder.requests)
    call_path.add_shell_calls(recorder.handlers)
    call_path.step(*find_last_step(recorder, core))
    for step in recorder.steps:
        for effect, call in step.effects:
            if type(effect).__name__ == RESPOND:
                call_path.step(step, call)
    return call_path


async def _deploy(recorder: CallRecorder, home: Path) -> Any:
    """Start a node and deploy to it. Return its core, or None if a command failed."""
    site = home / "web"
    site.mkdir()
    (site / "index.html").write_text("Hello")
    contribution = find_definition(CONTRIBUTE_ALL)(2.0, 1 << 30, 1 << 30, ("static",))
    directory = find_definition(CREATE_GROUP)(
        home / "home", "friends", "hashing", "ana", "n0", contribution, gateway_port=0, lan_discovery=False
    )
    node = await find_definition(NODE).open(directory)
    running = asyncio.create_task(node.run())
    program: Callable[..., int | None] = importlib.import_module(COMMAND).build_cli("deploy")
    line = ["deploy", str(site), "--replicas", "1", "--home", str(home / "home"), "--name"]
    failed: int | None = None
    try:
        async with asyncio.timeout(STARTUP_TIMEOUT_S):
            await _wait_until_ready(directory)
        # A new node waits before it becomes master of anything. The first deploy absorbs that delay.
        for name in ("first", "second"):
            recorder.enabled = name == "second"
            failed = failed or await asyncio.to_thread(program, [*line, name], standalone_mode=False)
    finally:
        recorder.enabled = False
        node.stop_requested.set()
        await running
    return None if failed else node.core


async def _wait_until_ready(directory: Path) -> None:
    """Wait until the node responds and can run a static site."""
    while True:
        with contextlib.suppress(find_definition(ERROR)):
            async with find_definition(CLIENT)(directory) as client:
                if "static" in (await client.get_node()).environments:
                    return
        await asyncio.sleep(0.05)


CALL_PATHS: dict[str, Callable[[], CallPath]] = {"deploy": deploy, "repair": repair}


def list_files(name: str) -> list[str]:
    """Return the files on a call path, relative to `src/colla`, in the order of first visit."""
    return list(CALL_PATHS[name]().files())


def main(arguments: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("name", choices=sorted(CALL_PATHS))
    parser.add_argument("--max-files", type=int, help="the maximum number of files on the path")
    options = parser.parse_args(arguments)
    files = CALL_PATHS[options.name]().files()
    for path, functions in files.items():
        print(f"{path}: {', '.join(functions)}")
    print(f"{len(files)} files, {sum(map(len, files.values()))} functions")
    return int(options.max_files is not None and len(files) > options.max_files)


if __name__ == "__main__":
    # Use this checkout, whichever version is installed.
    sys.path[:0] = [str(SOURCE), str(ROOT)]
    raise SystemExit(main())
