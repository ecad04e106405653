"""The wasm environment with valid and faulty modules, and its CGI interface."""

from __future__ import annotations

import asyncio
import secrets
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from waiting import eventually

from colla.environments.conformance.subject import make_replica_spec
from colla.environments.wasm_runner import (
    VARIABLES_BYTES_MAX,
    InvalidCgiOutputError,
    build_cgi_variables,
    parse_cgi_output,
)

pytest.importorskip("wasmtime", reason="wasmtime is not installed")

from wasmtime import wat2wasm

from colla.environments import wasm_runner
from colla.environments.process import ProcessReplica
from colla.environments.protocol import EnvironmentCallError, ReplicaSpec
from colla.environments.runtime import ReplicaPaths, ReplicaRecord, RuntimeDirectory
from colla.environments.wasm import WasmDriver
from colla.environments.wasm_runner import WasmInstanceRunner, WasmRunnerConfig, max_concurrent_instances

IMPORTS = """
 (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
 (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
 (import "wasi_snapshot_preview1" "environ_sizes_get" (func $sizes (param i32 i32) (result i32)))
 (import "wasi_snapshot_preview1" "environ_get" (func $environ (param i32 i32) (result i32)))
 (import "wasi_snapshot_preview1" "path_open"
  (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
 (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
 (memory (export "memory") 2)
 (data (i32.const 1024) "Content-Type: text/plain\\n\\n")
 (func $say (param $fd i32) (param $at i32) (param $length i32)
  (i32.store (i32.const 0) (local.get $at)) (i32.store (i32.const 4) (local.get $length))
  (drop (call $write (local.get $fd) (i32.const 0) (i32.const 1) (i32.const 8))))
"""
HEAD = "(call $say (i32.const 1) (i32.const 1024) (i32.const 26))"
MODULES = {
    # Writes its variables, as they lie in memory: NUL-separated.
    "variables": f"""{HEAD}
      (drop (call $sizes (i32.const 16) (i32.const 20)))
      (drop (call $environ (i32.const 2048) (i32.const 8192)))
      (call $say (i32.const 1) (i32.const 8192) (i32.load (i32.const 20)))""",
    # Writes back what it is sent.
    "echo": f"""{HEAD}
      (i32.store (i32.const 32) (i32.const 8192)) (i32.store (i32.const 36) (i32.const 4096))
      (drop (call $read (i32.const 0) (i32.const 32) (i32.const 1) (i32.const 40)))
      (call $say (i32.const 1) (i32.const 8192) (i32.load (i32.const 40)))""",
    "silent": "",
    "loops": "(loop $on (br $on))",
    "traps": f"{HEAD} (unreachable)",
    "fails": f"{HEAD} (call $exit (i32.const 3))",
    "complains": f"{HEAD} (call $say (i32.const 2) (i32.const 1024) (i32.const 12))",
    # Grow memory until that fails, and print the number of 64 KiB pages.
    "greedy": f"""{HEAD}
      (loop $on (br_if $on (i32.ne (memory.grow (i32.const 16)) (i32.const -1))))
      (i32.store (i32.const 64) (memory.size)) (call $say (i32.const 1) (i32.const 64) (i32.const 4))""",
    "talkative": f"{HEAD} (loop $on (call $say (i32.const 1) (i32.const 0) (i32.const 65536)) (br $on))",
    # Try to create a file in the bundle, and print the errno (0 would be success).
    "writes": f"""{HEAD}
      (i32.store8 (i32.const 96) (i32.const 120))
      (i32.store (i32.const 64) (call $open (i32.const 3) (i32.const 0)
              (i32.const 96) (i32.const 1) (i32.const 9)
        (i64.const 64) (i64.const 64) (i32.const 0) (i32.const 80)))
      (call $say (i32.const 1) (i32.const 64) (i32.const 4))""",
}


def module(body: str) -> bytes:
    return bytes(wat2wasm(f'(module {IMPORTS} (func (export "_start") {body}))'))


@pytest.fixture
def directory(tmp_path: Path) -> RuntimeDirectory:
    return RuntimeDirectory(tmp_path / "run")


@pytest.fixture
def driver(directory: RuntimeDirectory) -> WasmDriver:
    return WasmDriver("instance", directory)


def spec_of(tmp_path: Path, data: bytes, **more: Any) -> ReplicaSpec:
    artifact = tmp_path / f"bundle-{secrets.token_hex(4)}"
    artifact.mkdir()
    (artifact / "app.wasm").write_bytes(data)
    return make_replica_spec(artifact, name="garden", replica=secrets.token_hex(16), **more)


Call = Callable[[str], Awaitable[tuple[int, bytes]]]


@pytest.fixture
async def start(driver: WasmDriver, directory: RuntimeDirectory, tmp_path: Path) -> AsyncIterator[Any]:
    started: list[ProcessReplica] = []

    async def launch(data: bytes, **more: Any) -> tuple[ProcessReplica, ReplicaPaths]:
        spec = spec_of(tmp_path, data, **more)
        driver.check(spec, allow_unsandboxed=False)
        place = directory.replica_paths(spec.replica_id)
        place.create(ReplicaRecord(spec=spec, started_at=time.time()))
        replica = await driver.launch(spec, place)
        started.append(replica)
        await replica.wait_until_listening()
        return replica, place

    yield launch
    for replica in started:
        await replica.stop("SIGTERM", 2.0)
        await replica.wait_for_exit()


async def http_request(place: ReplicaPaths, path: str = "/", **more: Any) -> tuple[int, bytes]:
    async with (
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(place.endpoint))) as session,
        session.request(more.pop("method", "GET"), f"http://garden{path}", **more) as answer,
    ):
        return answer.status, await answer.read()


@pytest.mark.extended
async def test_a_request_reaches_the_module(start: Any) -> None:
    _, place = await start(module(MODULES["variables"]), env={"COLOUR": "green"}, secrets={"TASTE": "sour"})
    status, body = await http_request(place, "/some%20path?q=1", headers={"X-A": "b"})
    assert status == 200
    env = dict(line.split("=", 1) for line in body.decode().split("\0") if "=" in line)
    assert env["PATH_INFO"] == "/some path"
    assert env["QUERY_STRING"] == "q=1"
    assert env["HTTP_X_A"] == "b"
    assert env["COLOUR"] == "green" and env["TASTE"] == "sour"
    assert env["COLLA_SERVICE"] == "garden"
    assert "PATH" not in env and "HOME" not in env, "nothing of the host's own environment"
    assert await http_request(place, method="HEAD") == (200, b"")


@pytest.mark.extended
async def test_bodies_go_in_and_out(start: Any) -> None:
    _, place = await start(module(MODULES["echo"]))
    assert await http_request(place, method="POST", data=b"hello") == (200, b"hello")
    status, _ = await http_request(place, method="POST", data=bytes(wasm_runner.REQUEST_BYTES_MAX + 1))
    assert status == 413


@pytest.mark.extended
async def test_trap_fails_only_its_request(start: Any) -> None:
    replica, place = await start(module(MODULES["traps"]))
    assert (await http_request(place))[0] == 500
    assert (await http_request(place))[0] == 500
    assert replica.stats().processes


@pytest.mark.extended
async def test_stderr_is_logged(start: Any, driver: WasmDriver) -> None:
    _, place = await start(module(MODULES["complains"]))
    assert (await http_request(place))[0] == 200
    await eventually(lambda: any("Content-Type" in line.text for line in driver.logs(place, 0)))


@pytest.mark.extended
async def test_running_replica_is_adopted(start: Any, driver: WasmDriver) -> None:
    replica, place = await start(module(MODULES["echo"]))
    record = place.read_record()
    assert record is not None
    found = await driver.adopt(record.spec, place, replica.handle)
    assert found is not None
    assert await http_request(place, method="POST", data=b"again") == (200, b"again")


@pytest.fixture
def instances(driver: WasmDriver, tmp_path: Path) -> Callable[..., Awaitable[WasmInstanceRunner]]:
    """Return a function that loads a module in this process, with one instance per call."""

    async def load(
        data: bytes, memory_bytes: int | None = 64 << 20, request_s: float = 30.0
    ) -> WasmInstanceRunner:
        artifact = tmp_path / secrets.token_hex(4)
        artifact.mkdir()
        path = artifact / "app.wasm"
        path.write_bytes(data)
        compiled = await driver._cache.get_or_compile(path)
        made = WasmInstanceRunner(
            WasmRunnerConfig(
                module=str(compiled),
                name="app.wasm",
                directory=str(artifact),
                arguments=(),
                env={},
                memory_bytes=memory_bytes,
                processes=1,
                request_s=request_s,
            )
        )
        made.start_epoch_ticker()
        return made

    return load


@pytest.mark.extended
async def test_memory_is_bounded_exactly(instances: Any) -> None:
    made = await instances(module(MODULES["greedy"]), 64 << 20)
    output, problem = made.call({}, b"")
    assert not problem
    pages = int.from_bytes(output[-4:], "little")
    # Two instances at once share 64 MiB; it grew by sixteen pages at a time.
    assert max_concurrent_instances(64 << 20, 1) == 2
    assert (32 << 20) - 16 * 65536 < pages * 65536 <= 32 << 20


@pytest.mark.extended
async def test_time_is_bounded(instances: Any) -> None:
    made = await instances(module(MODULES["loops"]), request_s=0.3)
    _, problem = await asyncio.to_thread(made.call, {}, b"")
    assert "interrupt" in problem


@pytest.mark.extended
async def test_the_bundle_cannot_be_written_to(instances: Any, tmp_path: Path) -> None:
    made = await instances(module(MODULES["writes"]))
    output, _ = made.call({}, b"")
    assert int.from_bytes(output[-4:], "little") != 0
    assert [path.name for path in tmp_path.rglob("x")] == []  # noqa: ASYNC240


@pytest.mark.extended
async def test_response_size_is_bounded(driver: WasmDriver, tmp_path: Path) -> None:
    """This needs a subprocess, because the limit applies to every file that the process writes."""
    path = tmp_path / "app.wasm"
    path.write_bytes(module(MODULES["talkative"]))
    compiled = await driver._cache.get_or_compile(path)
    config = WasmRunnerConfig(
        module=str(compiled),
        name="app.wasm",
        directory=str(tmp_path),
        arguments=(),
        env={},
        memory_bytes=64 << 20,
        processes=1,
        request_s=0.5,
    )
    program = """
import resource, sys, colla.environments.wasm_runner as runner, msgspec, base64
resource.setrlimit(resource.RLIMIT_FSIZE, (runner.RESPONSE_BYTES_MAX, runner.RESPONSE_BYTES_MAX))
config = msgspec.json.decode(base64.urlsafe_b64decode(sys.argv[1]), type=runner.WasmRunnerConfig)
instances = runner.WasmInstanceRunner(config)
instances.start_epoch_ticker()
output, problem = instances.call({}, b"")
print(len(output), problem)
"""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, config.encode(), stdout=asyncio.subprocess.PIPE
    )
    said, _ = await process.communicate()
    size, _, problem = said.decode().partition(" ")
    assert int(size) == wasm_runner.RESPONSE_BYTES_MAX
    assert "interrupt" in problem


@pytest.mark.extended
async def test_exit_codes(instances: Any) -> None:
    made = await instances(module(MODULES["fails"]))
    output, problem = made.call({}, b"")
    assert (output, problem) == (b"Content-Type: text/plain\n\n", "the module exited with code 3")
    assert (await instances(module(MODULES["silent"]))).call({}, b"") == (b"", "")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"hello", "module_malformed"),
        (b"\0asm\x0d\0\1\0", "module_is_component"),
        (b"\0asm\1\0\0\0broken", "module_not_compiled"),
        (bytes(wat2wasm('(module (func (export "run")))')), "module_not_compiled"),
        (
            bytes(wat2wasm('(module (import "env" "f" (func)) (func (export "_start")))')),
            "module_not_compiled",
        ),
    ],
)
async def test_invalid_module_is_rejected(
    driver: WasmDriver, directory: RuntimeDirectory, tmp_path: Path, data: bytes, code: str
) -> None:
    spec = spec_of(tmp_path, data)
    with pytest.raises(EnvironmentCallError) as failed:
        driver.check(spec, allow_unsandboxed=False)
        await driver.launch(spec, directory.replica_paths(spec.replica_id))
    assert failed.value.code == code
    assert not list((directory.path / "compiled").iterdir())


@pytest.mark.extended
async def test_a_module_is_compiled_once(driver: WasmDriver, tmp_path: Path) -> None:
    artifact = tmp_path / "bundle"
    artifact.mkdir()
    path = artifact / "app.wasm"
    path.write_bytes(module(MODULES["echo"]))
    first, second = await asyncio.gather(
        driver._cache.get_or_compile(path), driver._cache.get_or_compile(path)
    )
    assert first == second
    made_ns = first.stat().st_ino
    assert (await driver._cache.get_or_compile(path)).stat().st_ino == made_ns


def test_command_selects_the_module(driver: WasmDriver, tmp_path: Path) -> None:
    spec = spec_of(tmp_path, module(""))
    (Path(spec.artifact) / "other.wasm").write_bytes(module(""))
    with pytest.raises(EnvironmentCallError, match="2 modules"):
        driver.check(spec, allow_unsandboxed=False)
    for command, fits in ((("other.wasm",), True), (("../app.wasm",), False), (("none.wasm",), False)):
        named = make_replica_spec(spec.artifact, name="s", replica=spec.replica, command=command)
        if fits:
            driver.check(named, allow_unsandboxed=False)
        else:
            with pytest.raises(EnvironmentCallError, match="no module"):
                driver.check(named, allow_unsandboxed=False)


def test_isolation_and_limits_are_declared(driver: WasmDriver) -> None:
    assert driver.info.isolation == "webassembly"
    assert "memory_bytes" in driver.info.limits_enforced
    assert not driver.info.needs_consent


def cgi_variables(headers: list[tuple[str, str]], body_bytes: int = 0) -> dict[str, str]:
    return build_cgi_variables(
        "GET", "/a b", "q=1%20", "HTTP/1.1", "site.localhost:8642", headers, body_bytes
    )


def test_request_is_passed_as_cgi_variables() -> None:
    env = cgi_variables(
        [("Accept", "text/html"), ("Content-Type", "text/plain"), ("X-Colla-Member", "ana")], 5
    )
    assert env["REQUEST_METHOD"] == "GET"
    assert env["PATH_INFO"] == "/a b"
    assert env["QUERY_STRING"] == "q=1%20"
    assert env["SERVER_NAME"] == "site.localhost"
    assert env["SERVER_PORT"] == "8642"
    assert env["CONTENT_TYPE"] == "text/plain"
    assert env["CONTENT_LENGTH"] == "5"
    assert env["HTTP_ACCEPT"] == "text/html"
    assert env["HTTP_X_COLLA_MEMBER"] == "ana"


def test_repeated_headers_are_joined() -> None:
    env = cgi_variables([("Accept", "a"), ("Accept", "b"), ("Cookie", "x=1"), ("Cookie", "y=2")])
    assert env["HTTP_ACCEPT"] == "a, b"
    assert env["HTTP_COOKIE"] == "x=1; y=2"


@pytest.mark.parametrize("name", ["Proxy", "Connection", "Transfer-Encoding", "Content-Length"])
def test_unsafe_headers_are_dropped(name: str) -> None:
    assert cgi_variables([(name, "evil")]) == cgi_variables([])


def test_too_many_headers() -> None:
    with pytest.raises(ValueError, match="too long"):
        cgi_variables([("X", "a" * VARIABLES_BYTES_MAX)])


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
def test_cgi_response_is_parsed(line_end: bytes) -> None:
    lines = [b"Status: 404 Not Found", b"Content-Type: text/plain", b"X-A:  b ", b"", b"gone\n\nfor good"]
    answer = parse_cgi_output(line_end.join(lines))
    assert answer.status == 404
    assert answer.headers == (("Content-Type", "text/plain"), ("X-A", "b"))
    assert answer.body == b"gone\n\nfor good"


def test_location_alone_is_a_redirect() -> None:
    answer = parse_cgi_output(b"Location: /there\n\n")
    assert (answer.status, answer.body) == (302, b"")


def test_framing_headers_are_dropped() -> None:
    answer = parse_cgi_output(b"Content-Type: a/b\nContent-Length: 1\nTransfer-Encoding: chunked\n\nabc")
    assert answer.headers == (("Content-Type", "a/b"),)


@pytest.mark.parametrize(
    ("output", "why"),
    [
        (b"", "wrote nothing"),
        (b"<h1>hello</h1>", "no empty line"),
        (b"no header\n\nbody", "malformed header"),
        (b"X-A: b\x00c\n\n", "malformed header"),
        (b"X-A: b\rSet-Cookie: x\n\n", "malformed header"),
        (b"Status: 99\n\n", "malformed status"),
        (b"Status: 100 Continue\n\n", "malformed status"),
        (b"X-A: b\n\nbody", "no Content-Type"),
        (b"X: y\n" * 200 + b"\n", "too many headers"),
    ],
)
def test_malformed_cgi_output_is_rejected(output: bytes, why: str) -> None:
    with pytest.raises(InvalidCgiOutputError, match=why):
        parse_cgi_output(output)
