"""How many files one reads when following something that colla does: a `colla deploy`, and the repair after a death.

The real thing runs and its calls are recorded; nothing here knows which function calls which. The rule:

1. From the end back to the beginning, a step of the agents is on the way if what it asked for (a message, a timer, a launch) led
   to the next one, and so is whoever carries that outside of the agents.
2. There one reads the functions that are handed what came in, and those on the stack when what leads on went out, however small.
3. One also reads what had given one of these a value by then, if it has three statements or more: for less, the name is enough.

A repair is watched in the simulator, in several worlds of which the longest way counts, and only its agents; a deploy from the
command line through the API and the agents of a real node to the replica, and back. How frames travel between computers, and what an
environment program does inside, are ways of their own.

    tools/ways.py deploy            the way: a line per file, in the order in which they are first passed
    tools/ways.py repair --most 15  the same; ends with 1 when there are more
"""

from __future__ import annotations

import argparse
import ast
import asyncio
import contextlib
import functools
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
BEGIN_S = 30.0
"""A node answers within this time."""

# All that this knows of colla by name. Where these are defined does not matter; a `folder/` before one says which is meant.
AGENTS, OUTBOX = "Core", "Outbox"
THINGS = ("Event", "Effect", "Message", "Timer")
READY, ANSWER = "ReplicaReady", "Answer"
GROUP = "SimGroup"
NODE, FOUND, GIVES, CLIENT, ERROR = "Node", "found_group", "gives_all", "Client", "CollaError"
COMMAND = "colla.cli.app"

SUSPENDING = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
YIELDS = opcode.opmap["YIELD_VALUE"]
ASKS = ("asyncio/streams.py", "open_unix_connection")
"""Where a request over HTTP goes out, and below what one comes in."""
ANSWERS = "aiohttp/web_protocol.py"


@cache
def named(name: str) -> Any:
    """The class or function of this name, in whatever module it is defined now. Raises `LookupError`."""
    folder, _, bare = name.rpartition("/")
    modules = []
    for path in sorted((PACKAGE / folder).rglob("*.py")):
        text = path.read_text("utf-8")
        mentioned = f"class {bare}" in text or f"def {bare}(" in text
        if mentioned and any(getattr(one, "name", "") == bare for one in ast.parse(text).body):
            modules.append(".".join(path.relative_to(SOURCE).with_suffix("").parts))
    if len(modules) != 1:
        raise LookupError(
            f"{name} is defined in {modules or 'no module'}: change its name at the top of {__file__}"
        )
    return getattr(importlib.import_module(modules[0]), bare)


# -- recording ------------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class Call:
    """One call of a function. `given`: the events, effects and messages among its arguments; `gave`: it returned a value."""

    code: CodeType
    number: int
    parent: Call | None
    step: Step | None
    given: tuple[Any, ...]
    gave: bool = False
    calls: list[Call] = field(default_factory=list)

    def stack(self) -> Iterator[Call]:
        """This call and those around it."""
        call: Call | None = self
        while call is not None:
            yield call
            call = call.parent


@dataclass(eq=False, slots=True)
class Step:
    """One event that a node's agents took. `puts`: what they asked for meanwhile, each with the call that did."""

    core: Any
    event: Any
    puts: list[tuple[Any, Call]] = field(default_factory=list)


class Recorder:
    """Records calls of the package in all threads that begin after `begin`, while it is `on`."""

    def __init__(self, *, agents_only: bool = False) -> None:
        """`agents_only`: what is around the agents is no part of the program."""
        self.on = False
        self._agents_only = agents_only
        self.steps: list[Step] = []
        self.requests: list[Call] = []
        """Who sent a request over HTTP, and (`answers`) who was given one."""
        self.answers: list[Call] = []
        self.handed: dict[int, list[Call]] = {}
        self._number = 0
        self._live: dict[FrameType, Call] = {}
        self._within: ContextVar[Call | None] = ContextVar("within", default=None)
        """Tasks and threads inherit it: they were begun by this call."""
        self._door = named(AGENTS).step.__code__
        self._outbox = named(OUTBOX)
        self._things = tuple(named(name) for name in THINGS)

    def begin(self) -> None:
        """Listen to this thread, and to those that it begins."""
        threading.setprofile(self._heard)
        sys.setprofile(self._heard)

    def end(self) -> None:
        """Listen no more."""
        self.on = False
        threading.setprofile(None)
        sys.setprofile(None)

    def _heard(self, frame: FrameType, what: str, value: Any) -> None:
        if not self.on or what not in ("call", "return"):
            return
        code = frame.f_code
        if not code.co_filename.startswith(str(PACKAGE)):
            if what == "call" and code.co_name == ASKS[1] and code.co_filename.endswith(ASKS[0]):
                caller = self._around(frame)
                # The node lives in the main thread, and asks its environments there; the command asks in its own.
                if caller is not None and threading.current_thread() is not threading.main_thread():
                    self.requests.append(caller)
        elif any(code is getattr(callback, "__code__", None) for callback in gc.callbacks):
            return  # The garbage collector calls it, wherever it happens to run.
        elif what == "call":
            if frame not in self._live:
                self._called(frame, code)
            self._within.set(self._live.get(frame))
        elif frame in self._live:
            call = self._live[frame]
            self._within.set(call.parent)
            if not (code.co_flags & SUSPENDING and code.co_code[frame.f_lasti] == YIELDS):
                del self._live[frame]
                call.gave = value is not None
                self._put(frame, call)

    def _around(self, frame: FrameType) -> Call | None:
        """The call of the package that is nearest around this one."""
        outer = frame.f_back
        while outer is not None and outer not in self._live:
            outer = outer.f_back
        if outer is not None:
            return self._live[outer]
        # What a thread is given to do stands in the function that gave it.
        live = list(self._live.values()) if threading.current_thread() is not threading.main_thread() else []
        return self._within.get() or next((one for one in live if frame.f_code in one.code.co_consts), None)

    def _called(self, frame: FrameType, code: CodeType) -> None:
        parent = self._around(frame)
        values = frame.f_locals
        arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        given = tuple(values[name] for name in arguments if isinstance(values.get(name), self._things))
        self._number += 1
        step = parent.step if parent is not None else None
        if code is self._door:
            step = Step(values["self"], given[0])
            self.steps.append(step)
        if step is None and self._agents_only:
            return
        call = self._live[frame] = Call(code, self._number, parent, step, given)
        if parent is not None:
            parent.calls.append(call)
        elif _is_below(frame, ANSWERS):
            self.answers.append(call)
        for thing in given:
            self.handed.setdefault(id(thing), []).append(call)

    def _put(self, frame: FrameType, call: Call) -> None:
        """Whether a call of the outbox left something in it."""
        outbox = frame.f_locals.get("self")
        if call.step is None or type(outbox) is not self._outbox:
            return
        waiting = next(value for value in vars(outbox).values() if isinstance(value, list))
        known = call.step.puts
        if waiting and not (known and known[-1][0] is waiting[-1]):
            known.append((waiting[-1], call))


def _is_below(frame: FrameType, file: str) -> bool:
    outer: FrameType | None = frame
    while outer is not None and not outer.f_code.co_filename.endswith(file):
        outer = outer.f_back
    return outer is not None


# -- following ------------------------------------------------------------------------------------------------


class Way:
    """What is passed, found by going back from the end."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._passed: dict[Call, None] = {}
        self._followed: set[tuple[int, int]] = set()

    def step(self, step: Step, last: Call | None = None) -> None:
        """Pass this step until that call put what leads on, and all that led to it."""
        key = (id(step), last.number if last is not None else 0)
        if key in self._followed:
            return
        self._followed.add(key)
        until = last.number if last is not None else sys.maxsize
        on_stack = list(last.stack()) if last is not None else []
        for thing in _things_in(step.event):
            self._read(self._given(thing, step, until), until)
        self._read(on_stack, until)
        # Agents of one node talk to each other within a step.
        heard = {id(thing) for call in on_stack for thing in call.given}
        for effect, call in step.puts:
            if call.number < until and id(getattr(effect, "message", None)) in heard:
                self._read(self._given(effect.message, step, until), until)
                self.step(step, call)
        self._cause(step)

    def shell(self, calls: Iterable[Call]) -> None:
        """Pass calls outside of the agents, with those around them."""
        for call in calls:
            self._read((one for one in call.stack()), sys.maxsize)

    def _given(self, thing: Any, step: Step | None, until: int) -> list[Call]:
        calls = self._recorder.handed.get(id(thing), ())
        return [one for call in calls if call.step is step and call.number <= until for one in call.stack()]

    def _read(self, calls: Iterable[Call], until: int) -> None:
        """These calls, and whatever gave them a value by then."""
        left = list(calls)
        while left:
            call = left.pop()
            self._passed[call] = None
            for one in call.calls:
                gave = one.gave and one.number <= until and statements(one.code) >= STATEMENTS_MIN
                if gave and one not in self._passed:
                    left.append(one)

    def _cause(self, step: Step) -> None:
        """What led to the event: the last effect before it that has its message, its timer or its id."""
        self.shell(self._recorder.handed.get(id(step.event), ())[:1] if step.event else ())
        steps = self._recorder.steps
        for earlier in reversed(steps[: steps.index(step)]):
            for effect, call in reversed(earlier.puts):
                if leads_to(effect, step.event) and (earlier.core is step.core or hasattr(effect, "message")):
                    self.shell(one for one in self._recorder.handed.get(id(effect), ()) if one.step is None)
                    self.step(earlier, call)
                    return

    def files(self) -> dict[str, list[str]]:
        """The files below `src/colla` in the order in which they are first passed, each with its functions."""
        # What runs for long (the runner) is passed when it calls the next one on the way, not when it began.
        moment: dict[Call, int] = {}
        for call in sorted(self._passed, key=lambda call: -call.number):
            moment[call] = min((moment[one] for one in call.calls if one in moment), default=call.number)
        files: dict[str, dict[str, None]] = {}
        for call in sorted(self._passed, key=lambda call: (moment[call], call.number)):
            if statements(call.code):
                path = str(Path(call.code.co_filename).relative_to(PACKAGE))
                files.setdefault(path, {})[call.code.co_qualname] = None
        return {path: list(functions) for path, functions in files.items()}


def _things_in(event: Any) -> list[Any]:
    return [event, *(getattr(event, name) for name in ("message", "timer") if hasattr(event, name))]


def leads_to(effect: Any, event: Any) -> bool:
    """Whether the event comes of this effect."""
    for name in ("message", "timer", "id", "replica"):
        if hasattr(event, name):
            return bool(getattr(effect, name, None) == getattr(event, name))
    return False


@cache
def statements(code: CodeType) -> int:
    """How many a function has, its docstring aside; 0 for what is no function of its own (a lambda, a comprehension)."""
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


# -- the two ways -----------------------------------------------------------------------------------------------


@cache
@functools.cache
def repair() -> Way:
    """From the heartbeats that are missed to the master's hearing that another replica runs: the longest of some worlds.

    In some the master's own check comes before the group has agreed on the loss, and passes a third fewer files. A change
    that only shifts moments must not look like a shorter way.
    """
    return max(map(_repair, SEEDS), key=lambda way: len(way.files()))


def _repair(seed: int) -> Way:
    group = named(GROUP)(seed=seed)
    group.grow(5)
    group.run(5.0)
    service = group.deploy("web", replicas=3)
    group.until(lambda: group.running(service) == 3, 30.0)
    group.run(15.0)
    master, running = group.master_of(service), group.running_on(service)
    lost = next(one for one in running if one is not master)
    # With two of five gone nobody starts a spare on mere doubt: the loss is found, then repaired.
    idle = next(one for one in group.computers if one is not master and one not in running)
    recorder = Recorder(agents_only=True)
    recorder.begin()
    recorder.on = True
    group.crash(lost, idle)
    group.until(lambda: group.running(service) == 3, 30.0)
    group.run(0.5)
    recorder.end()
    way = Way(recorder)
    way.step(*end(recorder, master.core))
    return way


def end(recorder: Recorder, master: Any) -> tuple[Step, Call | None]:
    """The step in which the master hears of the replica that became ready last; and who hears, if it is on the same node."""
    ready = [step for step in recorder.steps if type(step.event).__name__ == READY][-1]
    reports = [effect for effect, _ in ready.puts if hasattr(effect, "message")]
    for step in recorder.steps:
        if step.core is master and any(leads_to(report, step.event) for report in reports):
            return step, None
    return ready, recorder.handed[id(reports[0].message)][-1]


@cache
@functools.cache
def deploy() -> Way:
    """From the command to the master's hearing that the replica runs."""
    recorder, said = Recorder(), io.StringIO()
    recorder.begin()
    with (
        tempfile.TemporaryDirectory(prefix="colla-") as home,
        contextlib.redirect_stdout(said),
        contextlib.redirect_stderr(said),
    ):
        core = asyncio.run(_deploy(recorder, Path(home)))
    recorder.end()
    if core is None:
        raise SystemExit(f"nothing was deployed:\n{said.getvalue()}")
    way = Way(recorder)
    way.shell(recorder.requests)
    way.shell(recorder.answers)
    way.step(*end(recorder, core))
    for step in recorder.steps:
        for effect, call in step.puts:
            if type(effect).__name__ == ANSWER:
                way.step(step, call)
    return way


async def _deploy(recorder: Recorder, home: Path) -> Any:
    """Let a node live for a while and deploy there. Returns its agents, or None when a command failed."""
    site = home / "web"
    site.mkdir()
    (site / "index.html").write_text("Hello")
    gives = named(GIVES)(2.0, 1 << 30, 1 << 30, ("static",))
    folder = named(FOUND)(
        home / "home", "friends", "hashing", "ana", "n0", gives, gateway_port=0, lan_discovery=False
    )
    node = await named(NODE).open(folder)
    running = asyncio.create_task(node.run())
    program: Callable[..., int | None] = importlib.import_module(COMMAND).program("deploy")
    line = ["deploy", str(site), "--replicas", "1", "--home", str(home / "home"), "--name"]
    failed: int | None = None
    try:
        async with asyncio.timeout(BEGIN_S):
            await _serves(folder)
        # A node that has just begun listens for a while before it masters anything; with the first service that is over.
        for name in ("first", "second"):
            recorder.on = name == "second"
            failed = failed or await asyncio.to_thread(program, [*line, name], standalone_mode=False)
    finally:
        recorder.on = False
        node.stop_wanted.set()
        await running
    return None if failed else node.core


async def _serves(folder: Path) -> None:
    """Wait until the node answers, and can run a web site."""
    while True:
        with contextlib.suppress(named(ERROR)):
            async with named(CLIENT)(folder) as client:
                if "static" in (await client.node()).environments:
                    return
        await asyncio.sleep(0.05)


WAYS: dict[str, Callable[[], Way]] = {"deploy": deploy, "repair": repair}


def passed(way: str) -> list[str]:
    """The files on this way, below `src/colla`, in the order in which they are first passed."""
    return list(WAYS[way]().files())


def main(arguments: list[str] | None = None) -> int:
    """The command; returns its exit code."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("way", choices=sorted(WAYS))
    parser.add_argument("--most", type=int, help="how many files it may pass")
    options = parser.parse_args(arguments)
    files = WAYS[options.way]().files()
    for path, functions in files.items():
        print(f"{path}: {', '.join(functions)}")
    print(f"{len(files)} files, {sum(map(len, files.values()))} functions")
    return int(options.most is not None and len(files) > options.most)


if __name__ == "__main__":
    # The checkout in which this stands, whichever is installed.
    sys.path.insert(0, str(SOURCE))
    raise SystemExit(main())
