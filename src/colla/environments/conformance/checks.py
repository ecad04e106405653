"""What every execution environment has to do: each check states the rule that it holds, as its docstring.

A check is asked of an environment only if it claims the `capability`. Checks that are `alone` end the program, and each gets one of its own.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import stat
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, closing, suppress
from pathlib import Path
from typing import Any, Final, Literal

import aiohttp
import msgspec
import psutil

from colla.environments.bridge.changes import FILE, FOLDER, READY, Ended, Entry, Pages, ready_name
from colla.environments.conformance.node_side import NodeSide
from colla.environments.conformance.subject import ANSWER_S, PATIENCE_S, Subject
from colla.environments.protocol import (
    BODY_BYTES_MAX,
    CALLS,
    CAPABILITIES,
    PROTOCOL_VERSION,
    EnvironmentFault,
    EnvironmentInfo,
    ExecOutput,
    ExecRequest,
    LogLine,
    Problem,
    ReplicaExited,
    ReplicaReady,
    ReplicaSpec,
    ReplicaStarted,
    UnixEndpoint,
)
from colla.model.ids import ReplicaId
from colla.model.public_json import to_public
from colla.model.service import HealthCheck, Keeps, Limits

Body = Callable[[Subject], Awaitable[None]]


class NotHere(Exception):
    """The environment does not claim this, or it cannot be tried here: the check says nothing about it."""


class Check(msgspec.Struct, frozen=True):
    """One rule. Checks that are `alone` end the program, and each gets one of its own."""

    name: str
    rule: str
    run: Body
    capability: str = ""
    alone: bool = False


class Outcome(msgspec.Struct, frozen=True):
    """How one check ended; `why` tells what went wrong, or why it says nothing."""

    name: str
    rule: str
    verdict: Literal["passed", "failed", "not here"]
    why: str = ""


CHECKS: Final[list[Check]] = []


def rule(capability: str = "", *, alone: bool = False) -> Callable[[Body], Body]:
    """Adds a check. `capability` is what an environment must claim for it to be asked."""

    def add(body: Body) -> Body:
        CHECKS.append(Check(body.__name__, " ".join((body.__doc__ or "").split()), body, capability, alone))
        return body

    return add


def expect(found: object, wanted: object, what: str) -> None:
    """Raise `AssertionError` that says what differs."""
    if found != wanted:
        raise AssertionError(f"{what}: {found!r} instead of {wanted!r}")


def require(true: object, what: str) -> None:
    """Raise `AssertionError(what)` unless it is true."""
    if not true:
        raise AssertionError(what)


async def refused(asked: Awaitable[object], code: str) -> EnvironmentFault:
    """The fault that the call ends with. Raises `AssertionError` when it succeeds, or has another code."""
    try:
        answer = await asked
    except EnvironmentFault as error:
        expect(error.code, code, f"the code of the refusal ({error.message})")
        require(error.message, f"the refusal {code} has no message for people")
        return error
    raise AssertionError(f"it answered {answer!r} instead of refusing with {code}")


# -- how it introduces itself, and speaks HTTP ----------------------------------------------------------------


@rule()
async def handshake(subject: Subject) -> None:
    """It prints one handshake, keeps the same in program.json while it lives, and serves the socket that this names."""
    told = subject.handshake
    require(told.colla_environment >= PROTOCOL_VERSION, f"it speaks version {told.colla_environment}")
    expect(told.kind, subject.client.info.kind, "the kind in the handshake")
    require(Path(told.socket).is_absolute(), f"{told.socket} is no absolute path")
    os.kill(told.pid, 0)


@rule()
async def info(subject: Subject) -> None:
    """Its info has a common version, claims only capabilities that exist, and names the limits that it really enforces."""
    _, _, raw = await subject.ask("GET", "/v1/info")
    told = msgspec.json.decode(raw, type=EnvironmentInfo)
    require(PROTOCOL_VERSION in told.protocol_versions, f"no common version in {told.protocol_versions}")
    require(told.kind and told.version and told.instance, "kind, version or instance is empty")
    unknown = [name for name in told.capabilities if name not in CAPABILITIES and not name.startswith("x-")]
    require(not unknown, f"no capabilities of the protocol (begin your own with x-): {', '.join(unknown)}")
    require(told.artifact_kinds, "it names no artifact kinds")
    expect(told.config_schema.get("type"), "object", "the type of the configuration's schema")


@rule()
async def health(subject: Subject) -> None:
    """It says that it is healthy."""
    told = await subject.client.health()
    require(told.healthy, f"it says that it is not: {told.message}")


@rule()
async def private(subject: Subject) -> None:
    """Nobody but its owner can reach its socket, the replicas' sockets or the folder in which they are."""
    spec = subject.spec()
    await subject.ready(spec)
    paths = [subject.runtime, Path(subject.handshake.socket)]
    for status in await subject.client.list():
        paths += [Path(path)] if (path := getattr(status.endpoint, "path", "")) else []
    for path in paths:
        open_to = stat.S_IMODE(path.stat().st_mode) & 0o077
        folder = stat.S_IMODE(path.parent.stat().st_mode) & 0o077
        require(not open_to or not folder, f"{path} is open to others ({oct(open_to)})")
    await subject.client.delete(spec.replica_id)


@rule()
async def json_everywhere(subject: Subject) -> None:
    """Answers are application/json, streams application/x-ndjson, and errors a Problem with code and message."""
    for path in ("/v1/info", "/v3/health", "/v3/replicas"):
        status, kind, _ = await subject.ask("GET", path)
        expect((status, kind), (200, "application/json"), f"GET {path}")
    wrong = [
        ("GET", "/v3/replicas/" + "0" * 32, None, 404),
        ("GET", "/v3/nothing", None, 404),
        ("POST", "/v3/replicas", b"{", 400),
        ("POST", "/v3/replicas", b'{"spec": 7}', 400),
        ("POST", "/v3/replicas", b"[]", 400),
    ]
    for method, path, body, wanted in wrong:
        status, kind, raw = await subject.ask(method, path, body)
        expect((status, kind), (wanted, "application/json"), f"{method} {path} with {body!r}")
        problem = msgspec.json.decode(raw, type=Problem)
        require(problem.code and problem.message, f"{method} {path}: a problem without code or message")


@rule()
async def bounded_bodies(subject: Subject) -> None:
    """A body above 1 MiB is refused, without being kept."""
    body = b'{"spec": "' + b"x" * (BODY_BYTES_MAX + 1) + b'"}'
    try:
        status, _, _ = await subject.ask("POST", "/v3/replicas", body)
    except OSError:
        return  # It hung up while the body came, which refuses it as well.
    require(status in (400, 413), f"it answered {status}")


@rule()
async def newer_fields(subject: Subject) -> None:
    """Fields that it does not know are ignored: they are what a newer agent says."""
    spec = subject.spec()
    asked = to_public({"spec": spec, "allow_unsandboxed": True})
    asked["from_the_future"] = asked["spec"]["from_the_future"] = {"a": 1}
    status, _, raw = await subject.ask("POST", "/v3/replicas", msgspec.json.encode(asked))
    expect(status, 200, f"the status ({raw.decode(errors='replace')})")
    await subject.client.delete(spec.replica_id)


@rule()
async def what_is_not_claimed(subject: Subject) -> None:
    """A call whose capability it does not claim is refused as not supported or unknown, or answered; it never breaks it."""
    claimed = subject.client.info.capabilities
    for call in CALLS.values():
        if call.capability and call.capability not in claimed:
            path = call.path.replace("{replica}", "0" * 32)
            status, _, raw = await subject.ask(call.method, path, b"{}" if call.body else None)
            if status >= 400:
                code = msgspec.json.decode(raw, type=Problem).code
                allowed = ("not_supported", "call_unknown", "replica_unknown", "body_malformed")
                require(code in allowed, f"{call.name} is refused with {code}, not with not_supported")
    require((await subject.client.health()).healthy, "it is not healthy any more")


@rule()
async def one_program_per_folder(subject: Subject) -> None:
    """A second program in the same runtime folder ends by itself with an error, and the first one goes on."""
    instance = subject.client.info.instance
    second = await asyncio.create_subprocess_exec(
        *subject.program,
        "--runtime",
        str(subject.runtime),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        async with asyncio.timeout(PATIENCE_S):
            code = await second.wait()
    except TimeoutError:
        second.kill()
        await second.wait()
        raise AssertionError("the second program goes on beside the first") from None
    require(code != 0, "the second program says that all went well")
    other = await subject.another_client()
    expect(other.info.instance, instance, "the instance that answers")
    await other.detach()


@rule()
async def consent(subject: Subject) -> None:
    """An environment without isolation says so, and starts nothing unless the owner of the computer agreed."""
    told = subject.client.info
    expect(bool(told.needs_consent), told.isolation == "none", "whether it asks for the owner's consent")
    if told.needs_consent:
        client = await subject.another_client()
        client.allow_unsandboxed = False
        await refused(client.start(subject.spec()), "consent_needed")
        await client.detach()


# -- the life of a replica ------------------------------------------------------------------------------------


NOWHERE: Final = "/for/the/check/nothing"
"""A page and a program that there are not, so that the checks need none of the sample."""
START_TIMES = 3.0
"""A start period of so many usual starts is enough to answer at least once."""


@rule("prepare")
async def prepare(subject: Subject) -> None:
    """Preparing tells its progress, ends with `done`, and may be repeated."""
    for _ in range(2):
        last = await subject.client.prepare(subject.sample.folder)
        require(last.done, f"the last line of progress is {last}")


@rule()
async def start_answer_stop(subject: Subject) -> None:
    """A started replica becomes ready, answers on its endpoint, and leaves nothing behind when it is stopped."""
    spec = subject.spec()
    endpoint = await subject.ready(spec)
    status, _ = await subject.get(endpoint)
    expect(status, 200, "the status of GET /")
    seen = await subject.status(spec)
    expect(
        (seen.phase, seen.service, seen.endpoint), ("ready", spec.specification.name, endpoint), "its status"
    )
    require(seen.ready_at is not None and seen.ready_at >= seen.started_at, "it was ready before its start")
    stopped = await subject.client.stop(spec.replica_id, 5.0)
    require(stopped.exit is not None and stopped.phase == "exited", f"its phase is {stopped.phase}")
    expect(stopped.exit and stopped.exit.reason, "stopped", "the reason of its end")
    expect((await subject.event(spec.replica, ReplicaExited)).exit, stopped.exit, "the event's exit")
    require(await subject.is_silent(endpoint), "it still answers")
    if isinstance(endpoint, UnixEndpoint):
        require(not await asyncio.to_thread(Path(endpoint.path).exists), f"{endpoint.path} is still there")
    await subject.client.delete(spec.replica_id)


@rule()
async def start_is_idempotent(subject: Subject) -> None:
    """Starting the same replica again, also at the same time or after its end, gives the same answer and one replica."""
    spec = subject.spec()
    first, second = await asyncio.gather(subject.client.start(spec), subject.client.start(spec))
    expect(second, first, "the second answer")
    await subject.ready(spec)
    await subject.client.stop(spec.replica_id, 1.0)
    expect(await subject.client.start(spec), first, "the answer after its end")
    started = [event for event in subject.events if event.replica == spec.replica]
    expect(sum(isinstance(event, ReplicaStarted) for event in started), 1, "how often it started")
    expect((await subject.status(spec)).phase, "exited", "its phase")
    await subject.client.delete(spec.replica_id)


@rule()
async def another_specification(subject: Subject) -> None:
    """The same id with another specification is refused with `replica_differs`."""
    spec = subject.spec()
    await subject.ready(spec)
    other = msgspec.structs.replace(subject.spec(name="another"), replica=spec.replica)
    error = await refused(subject.client.start(other), "replica_differs")
    require(not error.retryable, "it says that the same may succeed later")
    await subject.client.delete(spec.replica_id)


@rule()
async def bad_specifications(subject: Subject) -> None:
    """Specifications that make no sense are refused by a code, and nothing is started."""
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"replica": "xyz"}, "replica_malformed"),
        ({"replica": "A" * 32}, "replica_malformed"),
        ({"replica": "../" * 10 + "ab"}, "replica_malformed"),
        ({"artifact": "relative/folder"}, "artifact_relative"),
        ({"artifact": "/there/is/no/such/folder"}, "artifact_missing"),
        ({"health": HealthCheck(path="/ HTTP/1.1\r\nX: y")}, "health_path_malformed"),
        ({"health": HealthCheck(timeout_s=0)}, "health_check_malformed"),
        ({"limits": Limits(memory_bytes=0)}, "limits_malformed"),
    ]
    before = set(await subject.listed())
    for change, code in wrong:
        await refused(subject.client.start(subject.spec(**change)), code)
    expect(set(await subject.listed()), before, "the replicas afterwards")


@rule()
async def unknown_replica(subject: Subject) -> None:
    """Whatever is asked about a replica that it does not know is refused with `replica_unknown`."""
    nobody = ReplicaId(secrets.token_bytes(16))
    client = subject.client
    await refused(client.inspect(nobody), "replica_unknown")
    await refused(client.stop(nobody, 1.0), "replica_unknown")
    await refused(client.wait(nobody, 0.1), "replica_unknown")
    await refused(client.recover(nobody, "x"), "replica_unknown")
    await client.delete(nobody)


@rule()
async def recover_by_handle(subject: Subject) -> None:
    """The handle finds the replica again; another handle does not."""
    spec = subject.spec()
    started = await subject.client.start(spec)
    expect(await subject.client.recover(spec.replica_id, started.handle), started, "what was recovered")
    await refused(subject.client.recover(spec.replica_id, started.handle + "x"), "replica_unknown")
    await subject.client.delete(spec.replica_id)


@rule()
async def delete_forgets(subject: Subject) -> None:
    """Deleting ends a running replica and forgets it; it may be repeated."""
    spec = subject.spec()
    endpoint = await subject.ready(spec)
    require(spec.replica in await subject.listed(), "it is not listed while it runs")
    await subject.client.delete(spec.replica_id)
    require(spec.replica not in await subject.listed(), "it is listed after its deletion")
    require(await subject.is_silent(endpoint), "it still answers")
    await refused(subject.client.inspect(spec.replica_id), "replica_unknown")
    await subject.client.delete(spec.replica_id)


@rule()
async def replicas_are_apart(subject: Subject) -> None:
    """Two replicas answer on endpoints of their own, and the end of one leaves the other alone."""
    specs = [subject.spec() for _ in range(2)]
    endpoints = [await subject.ready(spec) for spec in specs]
    require(endpoints[0] != endpoints[1], "both have the same endpoint")
    await subject.client.stop(specs[0].replica_id, 5.0)
    expect((await subject.get(endpoints[1]))[0], 200, "the answer of the other one")
    for spec in specs:
        await subject.client.delete(spec.replica_id)


@rule()
async def wait(subject: Subject) -> None:
    """Waiting answers when the replica ends, or when the time is over."""
    spec = subject.spec()
    await subject.ready(spec)
    expect((await subject.client.wait(spec.replica_id, 0.01)).phase, "ready", "its phase")
    waiting = asyncio.create_task(subject.client.wait(spec.replica_id, 30.0))
    await subject.client.stop(spec.replica_id, 5.0)
    expect((await waiting).phase, "exited", "its phase")
    await subject.client.delete(spec.replica_id)


@rule()
async def start_period(subject: Subject) -> None:
    """A replica whose health check does not succeed within its start period ends with `never_listened`."""
    usual = subject.spec()
    await subject.client.start(usual)
    usual_s = (await subject.event(usual.replica, ReplicaReady)).start_to_ready_s
    await subject.client.delete(usual.replica_id)
    period_s = max(1.5, START_TIMES * usual_s)
    for longer in (1, 4, 16):
        # On a busy computer the program may need longer than before until it answers at all.
        health = HealthCheck(path=NOWHERE, start_period_s=longer * period_s, timeout_s=0.5)
        spec = subject.spec(health=health)
        await subject.client.start(spec)
        ended = (await subject.event(spec.replica, ReplicaExited)).exit
        expect(ended.reason, "never_listened", f"the reason of its end ({ended.message})")
        expect((await subject.status(spec)).ready_at, None, "when it was ready")
        await subject.client.delete(spec.replica_id)
        if "404" in ended.message:
            return
    raise AssertionError(f"the message does not tell what was answered: {ended.message}")


@rule()
async def limits_that_hold(subject: Subject) -> None:
    """It claims for a replica only limits that were asked for and that it enforces on this computer."""
    spec = subject.spec(limits=Limits(memory_bytes=512 << 20, processes=200))
    await subject.client.start(spec)
    claimed = (await subject.status(spec)).limits_enforced
    possible = [name for name in subject.client.info.limits_enforced if name != "cpus"]
    require(set(claimed) <= set(possible), f"it claims {claimed}, of which {possible} are possible")
    await subject.client.delete(spec.replica_id)


@rule()
async def labels(subject: Subject) -> None:
    """Each replica is listed with the labels that it was started with, whatever they say."""
    spec = subject.spec(labels={"version": "3", "of": 'café "\n'})
    await subject.client.start(spec)
    expect((await subject.listed())[spec.replica].labels, spec.labels, "its labels")
    await subject.client.delete(spec.replica_id)


@rule("capture")
async def follow(subject: Subject) -> None:
    """A program that keeps data starts only once they are laid, also from files that lie ready. Its follower answers marks, compares by hash with whoever comes
    anew, and says when the program has ended. The folder outlives the replica, and goes only if that is asked for."""
    kept, note = subject.base / "kept", b"data/note"
    (kept / READY.decode()).mkdir(mode=0o700, parents=True)
    (kept / READY.decode() / ready_name(note)).write_bytes(b"here")
    for asked in (False, True):
        node = NodeSide(PATIENCE_S)
        node.apply([Entry(b"data", FOLDER, 0o755), Entry(note, FILE, size=4), Pages(note, 0, b"here")])
        spec = subject.spec(kept=str(kept), keeps=Keeps())
        await subject.client.start(spec)
        socket = await subject.client.follow(spec.replica_id)
        expect((await subject.client.wait(spec.replica_id, STILL_S)).phase, "starting", "its phase before")
        with closing(node):
            await asyncio.to_thread(node.connect, socket, ready=not asked)
            await subject.event(spec.replica, ReplicaReady)
            expect(await asyncio.to_thread(node.mark), "", "the problem of a mark")
            expect(node.pages_bytes, 4, "bytes that have changed, those that were laid included")
        node.contents[note][:] = b"lost"
        with closing(node):
            await asyncio.to_thread(node.connect, socket)
            await asyncio.gather(
                asyncio.to_thread(node.hear_until, Ended), subject.client.stop(spec.replica_id, 5.0)
            )
        expect(node.contents.get(note), b"here", "what it has sent to a node that had something else")
        await refused(subject.client.follow(spec.replica_id), "not_running")
        await subject.client.delete(spec.replica_id, data=asked)
        expect(kept.exists(), not asked, "whether the folder is left")


@rule("freeze")
async def freeze(subject: Subject) -> None:
    """A program that is held still answers nobody, and goes on when the caller hangs up or the time is over."""
    spec = subject.spec()
    endpoint = await subject.ready(spec)
    async with aclosing(subject.client.freeze(spec.replica_id, 1.0)) as told:
        require((await anext(told)).still, "it does not say that its program is still")
        asking = asyncio.create_task(subject.get(endpoint))
        done, _ = await asyncio.wait([asking], timeout=STILL_S)
        require(not done, "its program answers while it is held still")
    expect((await asking)[0], 200, "its answer afterwards")
    expect(
        [line.still async for line in subject.client.freeze(spec.replica_id, STILL_S)],
        [True, False],
        "what it tells",
    )
    expect((await subject.get(endpoint))[0], 200, "its answer once the time is over")
    await subject.client.delete(spec.replica_id)


@rule("stats")
async def stats(subject: Subject) -> None:
    """What a running replica uses is above zero."""
    spec = subject.spec()
    await subject.ready(spec)
    told = await subject.client.stats(spec.replica_id)
    expect(told.replica, spec.replica, "whose figures these are")
    require((told.memory_bytes or 1) > 0 and (told.processes or 1) > 0, f"it uses nothing: {told}")
    await subject.client.delete(spec.replica_id)
    await refused(subject.client.stats(spec.replica_id), "replica_unknown")


@rule("signal")
async def signals(subject: Subject) -> None:
    """SIGTERM ends a replica, and SIGHUP to one that is unknown is refused."""
    spec = subject.spec()
    await subject.ready(spec)
    await subject.client.signal(spec.replica_id, "SIGTERM")
    ended = await subject.client.wait(spec.replica_id, 10.0)
    if ended.phase != "exited":
        raise NotHere("the sample does not end by SIGTERM")
    await subject.client.delete(spec.replica_id)
    await refused(subject.client.signal(spec.replica_id, "SIGHUP"), "replica_unknown")


# -- what runs beside a program, and what it is given ---------------------------------------------------------


START_PERIOD_S: Final = 1.5
STILL_S: Final = 0.2


@rule("exec")
async def commands(subject: Subject) -> None:
    """A command that cannot be run is refused or ends with a code other than 0, and the replica goes on."""
    spec = subject.spec()
    await subject.ready(spec)
    try:
        outputs = await _outputs(subject, spec.replica_id)
    except EnvironmentFault as error:
        require(error.message, "the refusal has no message for people")
    else:
        codes = [output.code for output in outputs]
        require(codes and codes[-1], f"it did not end with a code other than 0, but so: {outputs[-1:]}")
        require(not any(code is not None for code in codes[:-1]), f"it ended more than once: {codes}")
    expect((await subject.status(spec)).phase, "ready", "the phase of the replica after that")
    await subject.client.delete(spec.replica_id)
    await refused(_outputs(subject, spec.replica_id), "replica_unknown")


async def _outputs(subject: Subject, replica: ReplicaId) -> list[ExecOutput]:
    request = ExecRequest(command=(NOWHERE,), timeout_s=10.0)
    return [output async for output in subject.client.exec(replica, request)]


@rule("check_command")
async def command_that_checks(subject: Subject) -> None:
    """A replica whose command that checks its health never succeeds ends with `never_listened`."""
    spec = subject.spec(health=HealthCheck(command=(NOWHERE,), start_period_s=START_PERIOD_S, timeout_s=0.5))
    await subject.client.start(spec)
    ended = (await subject.event(spec.replica, ReplicaExited)).exit
    expect(ended.reason, "never_listened", f"the reason of its end ({ended.message})")
    await subject.client.delete(spec.replica_id)


@rule("secrets")
async def secrets_stay_secret(subject: Subject) -> None:
    """A secret is in no file of the environment and in no command line, unless it says beforehand who keeps it."""
    if kept := subject.client.info.secrets_kept:
        raise NotHere(f"it says so: {kept}")
    secret = secrets.token_hex(16)
    spec = subject.spec(secrets={"COLLA_CHECK_SECRET": secret})
    await subject.ready(spec)
    expect(list(_files_with(subject.base, secret)), [], "files with the secret")
    shown = [process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"])]
    require(not any(secret in word for words in shown for word in words), "it is in a command line")
    await subject.client.delete(spec.replica_id)


def _files_with(folder: Path, secret: str) -> Iterator[str]:
    for path in sorted(folder.rglob("*")):
        with suppress(FileNotFoundError):  # What was there a moment ago may be gone.
            if path.is_file() and not path.is_symlink() and secret.encode() in path.read_bytes():
                yield str(path.relative_to(folder))


# -- events and log lines -------------------------------------------------------------------------------------


QUIET_S_MAX: Final = 10.0
"""A stream on which nothing happens sends an empty line at least this often."""


@rule()
async def events_are_numbered(subject: Subject) -> None:
    """Events count up from 1 within one instance, and are told again from any number on to who comes back."""
    spec = subject.spec()
    await subject.ready(spec)
    await subject.client.stop(spec.replica_id, 1.0)
    await subject.event(spec.replica, ReplicaExited)
    numbers = [event.number for event in subject.events]
    expect(numbers, list(range(1, len(numbers) + 1)), "the numbers of the events")
    expect({event.instance for event in subject.events}, {subject.client.info.instance}, "their instance")
    other = await subject.another_client()
    try:
        async with asyncio.timeout(ANSWER_S):
            again = []
            async for event in other.events():
                again.append(event)
                if len(again) == len(numbers):
                    break
        expect(again, subject.events[: len(again)], "the events told again")
    finally:
        await other.detach()
    await subject.client.delete(spec.replica_id)


@rule("logs")
async def logs(subject: Subject) -> None:
    """Lines are numbered upwards, may be asked for from a number on, and a follower's stream ends with the replica."""
    spec = subject.spec()
    await subject.ready(spec)
    following = asyncio.create_task(_all_lines(subject, spec, follow=True))
    kept = await _all_lines(subject, spec)
    numbers = [line.number for line in kept]
    require(numbers == sorted(set(numbers)) and 0 not in numbers, f"the numbers are {numbers}")
    if kept:
        after = [line async for line in subject.client.logs(spec.replica_id, after=kept[0].number)]
        require(kept[0] not in after, "a line came again that is not after the number")
    await subject.client.stop(spec.replica_id, 1.0)
    async with asyncio.timeout(ANSWER_S):
        followed = await following
    expect(followed[: len(kept)], kept, "the lines that the follower got")
    await subject.client.delete(spec.replica_id)


@rule("logs")
async def slow_readers(subject: Subject) -> None:
    """A follower that does not read holds up nobody, and a quiet stream sends empty lines to show that it lives."""
    spec = subject.spec()
    await subject.ready(spec)
    url = f"http://environment/v3/replicas/{spec.replica}/logs?follow=1"
    async with (
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(subject.handshake.socket)) as session,
        session.get(url) as response,
    ):
        expect((response.status, response.content_type), (200, "application/x-ndjson"), "the stream")
        require((await subject.client.health()).healthy, "it does not answer beside a stream")
        try:
            async with asyncio.timeout(QUIET_S_MAX):
                while (await response.content.readline()).strip():
                    continue
        except TimeoutError:
            raise AssertionError(f"a quiet stream said nothing for {QUIET_S_MAX:g} s") from None
        require(not response.content.at_eof(), "the stream ended while the replica runs")
    await subject.client.delete(spec.replica_id)


async def _all_lines(subject: Subject, spec: ReplicaSpec, *, follow: bool = False) -> list[LogLine]:
    return [line async for line in subject.client.logs(spec.replica_id, follow=follow)]


# -- what becomes of replicas when the agent or the program ends, or is killed --------------------------------


POLL_S: Final = 0.02


@rule(alone=True)
async def the_agent_restarts(subject: Subject) -> None:
    """When the agent goes, its replicas go on, and the next agent finds the program, the replicas and all events."""
    spec = subject.spec()
    endpoint = await subject.ready(spec)
    before, told = await subject.status(spec), list(subject.events)
    instance = subject.client.info.instance
    await subject.let_go()
    expect((await subject.get(endpoint))[0], 200, "its answer while there is no agent")
    subject.events.clear()
    await subject.open()
    expect(subject.client.info.instance, instance, "the instance of the program")
    expect(await subject.status(spec), before, "the replica's status")
    await subject.event(spec.replica, ReplicaReady)
    expect(subject.events[: len(told)], told, "the events told again")


@rule(alone=True)
async def the_program_is_killed(subject: Subject) -> None:
    """When the program is killed, the next one knows every replica: with `recover` they go on, else they are reported as ended."""
    running, ended = subject.spec(), subject.spec()
    endpoint = await subject.ready(running)
    await subject.ready(ended)
    await subject.client.stop(ended.replica_id, 1.0)
    before, instance = await subject.status(running), subject.client.info.instance
    await _end_program(subject, signal.SIGKILL)
    now = await subject.listed()
    require(subject.client.info.instance != instance, "the new program has the old instance")
    expect(set(now), {running.replica, ended.replica}, "the replicas that it knows")
    expect(now[ended.replica].phase, "exited", "the phase of the one that had ended")
    if "recover" in subject.client.info.capabilities:
        await _expect_going_on(subject, running)
        after = await subject.status(running)
        expect((after.handle, after.endpoint), (before.handle, before.endpoint), "handle and endpoint")
        started = [event for event in subject.events if event.replica == running.replica]
        recovered = [event for event in started if isinstance(event, ReplicaStarted) and event.recovered]
        expect(len(recovered), 1, "how often it was told as recovered")
    else:
        status = await subject.client.wait(running.replica_id, PATIENCE_S)
        expect(status.phase, "exited", "the phase of the one that ran")
        require(await subject.is_silent(endpoint), "it is reported as ended and still answers")


@rule(alone=True)
async def the_program_is_terminated(subject: Subject) -> None:
    """SIGTERM ends the program alone, soon; with `recover` its replicas go on."""
    spec = subject.spec()
    await subject.ready(spec)
    await _end_program(subject, signal.SIGTERM)
    if "recover" in subject.client.info.capabilities:
        await _expect_going_on(subject, spec)
    else:
        expect((await subject.client.wait(spec.replica_id, PATIENCE_S)).phase, "exited", "its phase")


@rule(alone=True)
async def shut_down_leaves_nothing(subject: Subject) -> None:
    """Shutting down stops every replica and the program, and takes its handshake away."""
    specs = [subject.spec() for _ in range(3)]
    endpoints = [await subject.ready(spec) for spec in specs]
    pid = subject.handshake.pid
    await subject.client.shut_down(grace_s=5.0)
    await _until_gone(pid)
    for endpoint in endpoints:
        require(await subject.is_silent(endpoint), f"{endpoint} still answers")
    left = await asyncio.to_thread((subject.runtime / "program.json").exists)
    require(not left, "program.json is still there")


@rule(alone=True)
async def a_long_runtime_folder(subject: Subject) -> None:
    """A runtime folder may be deeper than the path of a Unix socket can be."""
    await subject.let_go()
    await (await subject.another_client()).shut_down()
    subject.runtime = subject.base / ("d" * 90) / ("e" * 90) / "runtime"
    await subject.open()
    require(len(os.fsencode(subject.handshake.socket)) <= 107, f"{subject.handshake.socket} is too long")
    spec = subject.spec()
    expect((await subject.get(await subject.ready(spec)))[0], 200, "its answer")


async def _expect_going_on(subject: Subject, spec: ReplicaSpec) -> None:
    seen = await subject.status(spec)
    expect(seen.phase, "ready", f"its phase ({seen.exit})")
    expect((await subject.get(seen.endpoint))[0], 200, "its answer")
    await subject.until(
        lambda: next(
            (event for event in subject.events if isinstance(event, ReplicaStarted) and event.recovered), None
        ),
        "it was not told as recovered",
    )


async def _end_program(subject: Subject, number: signal.Signals) -> None:
    """The next call brings another program to life."""
    pid = subject.handshake.pid
    os.kill(pid, number)
    await _until_gone(pid)


async def _until_gone(pid: int) -> None:
    try:
        async with asyncio.timeout(PATIENCE_S):
            while _lives(pid):  # noqa: ASYNC110 - no child of ours: nothing tells its end
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise AssertionError(f"the program {pid} did not end within {PATIENCE_S:g} s") from None


def _lives(pid: int) -> bool:
    """Whether it runs; what only waits to be reaped does not."""
    with suppress(OSError):
        return ") Z" not in Path(f"/proc/{pid}/stat").read_text()
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, 0)
        return not Path("/proc/self/stat").exists()
    return False


# -- running them ---------------------------------------------------------------------------------------------


CHECK_S_MAX: Final = 3 * PATIENCE_S


async def run_check(check: Check, subject: Subject) -> Outcome:
    """How one check ends on a subject that is open."""
    claimed = subject.client.info.capabilities
    if check.capability and check.capability not in claimed:
        return Outcome(check.name, check.rule, "not here", f"it does not claim {check.capability}")
    try:
        async with asyncio.timeout(CHECK_S_MAX):
            await check.run(subject)
    except NotHere as why:
        return Outcome(check.name, check.rule, "not here", str(why))
    except TimeoutError:
        return Outcome(check.name, check.rule, "failed", f"it took longer than {CHECK_S_MAX:g} s")
    except (AssertionError, EnvironmentFault, OSError, aiohttp.ClientError) as error:
        return Outcome(check.name, check.rule, "failed", str(error) or repr(error))
    return Outcome(check.name, check.rule, "passed")


async def run_checks(make: Callable[[Path], Subject]) -> AsyncIterator[Outcome]:
    """The outcome of every check. `make` gives a subject in an empty folder; raises `EnvironmentFault` when it cannot begin."""
    with tempfile.TemporaryDirectory(prefix="colla-check-") as name:
        shared = make(Path(name) / "shared")
        shared.base.mkdir()
        await shared.open()
        try:
            for check in CHECKS:
                if not check.alone:
                    yield await run_check(check, shared)
        finally:
            await shared.close()
        alone = [check for check in CHECKS if check.alone]
        subjects = [make(Path(name) / check.name) for check in alone]
        # Beside each other, since most of their time is spent on waiting.
        for outcome in await asyncio.gather(*map(run_alone, alone, subjects)):
            yield outcome


async def run_alone(check: Check, subject: Subject) -> Outcome:
    """One check on a program of its own, which ends with it."""
    subject.base.mkdir()
    await subject.open()
    try:
        return await run_check(check, subject)
    finally:
        await subject.close()
