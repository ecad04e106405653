"""Real escape and resource exhaustion attempts by WebAssembly modules."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("wasmtime", reason="wasmtime is not installed")

import aiohttp
from wasmtime import wat2wasm

from colla.environments import wasm_runner
from colla.environments.conformance.subject import make_replica_spec
from colla.environments.protocol import EnvironmentCallError, WorkloadApiAccess
from colla.environments.runtime import ReplicaPaths, ReplicaRecord, RuntimeDirectory
from colla.environments.wasm import WasmDriver
from colla.environments.wasm_runner import WasmInstanceRunner, WasmRunnerConfig
from colla.model.service import ResourceLimits

MEMORY_BYTES = 32 << 20
SECRET = b"nobody else's business"
NOT_CAPABLE = 76
NO_ENTRY = 44
BAD_DESCRIPTOR = 8
NOT_PERMITTED = 63
WASI = {
    "fd_write": "i32 i32 i32 i32",
    "fd_read": "i32 i32 i32 i32",
    "fd_fdstat_get": "i32 i32",
    "environ_sizes_get": "i32 i32",
    "environ_get": "i32 i32",
    "path_open": "i32 i32 i32 i32 i32 i64 i64 i32 i32",
    "path_unlink_file": "i32 i32 i32",
    "path_symlink": "i32 i32 i32 i32 i32",
    "path_rename": "i32 i32 i32 i32 i32 i32",
    "path_create_directory": "i32 i32 i32",
    "path_link": "i32 i32 i32 i32 i32 i32 i32",
    "sock_accept": "i32 i32 i32",
    "sock_recv": "i32 i32 i32 i32 i32 i32",
}
IMPORTS = "\n".join(
    f'(import "wasi_snapshot_preview1" "{name}" (func ${name} (param {kinds}) (result i32)))'
    for name, kinds in WASI.items()
)
# Stdin is stored at offset 4096 and its length at 40. $say writes the bytes at $at, and $number a 4-byte
# integer.
BEGIN = f"""{IMPORTS}
 (memory (export "memory") 4)
 (func $say (param $at i32) (param $length i32)
  (i32.store (i32.const 0) (local.get $at)) (i32.store (i32.const 4) (local.get $length))
  (drop (call $fd_write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8))))
 (func $number (param $value i32)
  (i32.store (i32.const 16) (local.get $value)) (call $say (i32.const 16) (i32.const 4)))
 (func $hear
  (i32.store (i32.const 32) (i32.const 4096)) (i32.store (i32.const 36) (i32.const 4096))
  (drop (call $fd_read (i32.const 0) (i32.const 32) (i32.const 1) (i32.const 40))))
"""
HEARD = "(i32.const 4096) (i32.load (i32.const 40))"
MODULES = {
    # Open the path from stdin, following symlinks, and print the errno and the contents.
    "opens": f"""(local $error i32) (call $hear)
      (local.set $error (call $path_open (i32.const 3) (i32.const 1) {HEARD} (i32.const 0)
        (i64.const 2) (i64.const 0) (i32.const 0) (i32.const 64)))
      (call $number (local.get $error))
      (if (i32.eqz (local.get $error)) (then
        (i32.store (i32.const 48) (i32.const 65536)) (i32.store (i32.const 52) (i32.const 4096))
        (drop (call $fd_read (i32.load (i32.const 64)) (i32.const 48) (i32.const 1) (i32.const 56)))
        (call $say (i32.const 65536) (i32.load (i32.const 56)))))""",
    # How many of the first thousand descriptors are open.
    "descriptors": """(local $fd i32) (local $open i32)
      (loop $on
        (local.set $open (i32.add (local.get $open)
          (i32.eqz (call $fd_fdstat_get (local.get $fd) (i32.const 64)))))
        (local.set $fd (i32.add (local.get $fd) (i32.const 1)))
        (br_if $on (i32.lt_u (local.get $fd) (i32.const 1000))))
      (call $number (local.get $open))""",
    # Try every operation that would modify the bundle, with the name from stdin.
    "changes": f"""(call $hear)
      (call $number (call $path_open (i32.const 3) (i32.const 0) {HEARD} (i32.const 1)
        (i64.const 64) (i64.const 64) (i32.const 0) (i32.const 64)))
      (call $number (call $path_open (i32.const 3) (i32.const 0) {HEARD} (i32.const 8)
        (i64.const 64) (i64.const 64) (i32.const 0) (i32.const 64)))
      (call $number (call $path_unlink_file (i32.const 3) {HEARD}))
      (call $number (call $path_create_directory (i32.const 3) (i32.const 4096) (i32.const 2)))
      (call $number (call $path_rename (i32.const 3) {HEARD} (i32.const 3) (i32.const 4096) (i32.const 2)))
      (call $number (call $path_link (i32.const 3) (i32.const 0)
              {HEARD} (i32.const 3) (i32.const 4096) (i32.const 2)))
      (call $number (call $path_symlink {HEARD} (i32.const 3) (i32.const 4096) (i32.const 2)))""",
    "sockets": """
      (call $number (call $sock_accept (i32.const 3) (i32.const 0) (i32.const 64)))
      (call $number (call $sock_recv (i32.const 3) (i32.const 32) (i32.const 1)
              (i32.const 0) (i32.const 64) (i32.const 68)))
      (call $number (call $sock_recv (i32.const 9) (i32.const 32) (i32.const 1)
              (i32.const 0) (i32.const 64) (i32.const 68)))""",
    "variables": """(call $say (i32.const 128) (i32.const 26))
      (drop (call $environ_sizes_get (i32.const 64) (i32.const 68)))
      (drop (call $environ_get (i32.const 4096) (i32.const 65536)))
      (call $say (i32.const 65536) (i32.load (i32.const 68)))""",
    "grows": """
      (loop $on (br_if $on (i32.ne (memory.grow (i32.const 16)) (i32.const -1))))
      (call $number (memory.size))""",
    "tables": """
      (loop $on (br_if $on (i32.ne (table.grow $table (ref.null func) (i32.const 65536)) (i32.const -1))))
      (call $number (table.size $table))""",
    "recurses": "(call $deeper (i64.const 0))",
    "computes": "(loop $on (br $on))",
    # Two hundred times 64 KiB on stderr.
    "shouts": """(local $count i32)
      (i32.store (i32.const 0) (i32.const 65536)) (i32.store (i32.const 4) (i32.const 65536))
      (loop $on
        (drop (call $fd_write (i32.const 2) (i32.const 0) (i32.const 1) (i32.const 8)))
        (local.set $count (i32.add (local.get $count) (i32.const 1)))
        (br_if $on (i32.lt_u (local.get $count) (i32.const 200))))
      (memory.fill (i32.const 65536) (i32.const 10) (i32.const 65536))
      (call $say (i32.const 128) (i32.const 26))""",
}
HEAD = '(data (i32.const 128) "Content-Type: text/plain\\0a\\0a")'
MORE = {
    "tables": "(table $table 1 funcref)",
    "recurses": """(func $deeper (param $n i64) (call $deeper (i64.add (local.get $n) (i64.const 1)))
      (drop (i64.const 1)))""",
    "variables": HEAD,
    "shouts": HEAD,
}


def module(name: str) -> bytes:
    more = MORE.get(name, "")
    return bytes(wat2wasm(f'(module {BEGIN} {more} (func (export "_start") {MODULES[name]}))'))


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> RuntimeDirectory:
    return RuntimeDirectory(tmp_path_factory.mktemp("wasm") / "run")


@pytest.fixture(scope="module")
def driver(directory: RuntimeDirectory) -> WasmDriver:
    return WasmDriver("instance", directory)


CGI = ("HTTP_", "SERVER_", "REQUEST_", "GATEWAY_", "SCRIPT_", "PATH_INFO", "QUERY_STRING", "REMOTE_ADDR")
ReplicaOutput = tuple[bytes, list[str]]
Call = Callable[..., Awaitable[tuple[bytes, str]]]


@pytest.fixture
def call(driver: WasmDriver, tmp_path: Path) -> Call:
    """Return a function that runs a module once, with a secret file beside its bundle."""
    (tmp_path / "secret").write_bytes(SECRET)
    bundle = tmp_path / "bundle"
    bundle.mkdir()

    async def run(data: bytes, body: bytes = b"", request_s: float = 30.0) -> tuple[bytes, str]:
        path = bundle / "app.wasm"
        path.write_bytes(data)
        config = WasmRunnerConfig(
            module=str(await driver._cache.get_or_compile(path)),
            name="app.wasm",
            directory=str(bundle),
            arguments=(),
            env={},
            memory_bytes=MEMORY_BYTES,
            processes=1,
            request_s=request_s,
        )
        instances = WasmInstanceRunner(config)
        instances.start_epoch_ticker()
        return await asyncio.to_thread(instances.call, {}, body)

    return run


def numbers(output: bytes) -> list[int]:
    return [int.from_bytes(output[at : at + 4], "little") for at in range(0, len(output), 4)]


@pytest.mark.standard
async def test_module_opens_only_bundle_files(call: Call, tmp_path: Path) -> None:
    bundle = tmp_path / "bundle"
    (bundle / "page").write_bytes(b"public")
    (bundle / "subdir").mkdir()
    links = {
        "link": tmp_path / "secret",
        "climbing": Path("../secret"),
        "up": Path(".."),
        "host": Path("/"),
        "subdir/deep": Path("../../secret"),
        "chain": Path("link"),
        "inside": Path("page"),
    }
    for name, target in links.items():
        (bundle / name).symlink_to(target)
    opener = module("opens")
    for path in ("page", "./subdir/../page", "inside"):
        output, _ = await call(opener, path.encode())
        assert output[4:] == b"public", path
    outside = ["../secret", "subdir/../../secret", str(tmp_path / "secret"), "/etc/passwd", *links]
    outside += ["up/secret", "host/etc/passwd", "host/proc/self/environ", "//etc/passwd", ".."]
    for path in outside:
        if path == "inside":
            continue
        output, problem = await call(opener, path.encode())
        assert numbers(output)[0] in (NOT_CAPABLE, NO_ENTRY, NOT_PERMITTED) and not output[4:], path
        assert not problem


async def test_no_extra_descriptors_are_open(call: Call) -> None:
    """Only the three standard streams and the bundle directory are open."""
    output, _ = await call(module("descriptors"))
    assert numbers(output) == [4]


async def test_bundle_is_read_only(call: Call, tmp_path: Path) -> None:
    page = tmp_path / "bundle" / "page"
    page.write_bytes(b"public")
    for name in (b"page", b"new", b"../secret"):
        output, _ = await call(module("changes"), name)
        assert len(numbers(output)) == 7 and 0 not in numbers(output)
    assert page.read_bytes() == b"public"
    assert sorted(path.name for path in page.parent.iterdir()) == ["app.wasm", "page"]
    assert (tmp_path / "secret").read_bytes() == SECRET


async def test_module_has_no_sockets(call: Call) -> None:
    output, _ = await call(module("sockets"))
    assert len(numbers(output)) == 3 and 0 not in numbers(output)
    foreign = '(module (import "env" "socket" (func (param i32) (result i32))) (func (export "_start")))'
    with pytest.raises(EnvironmentCallError, match=r"it imports env\.socket"):
        await call(bytes(wat2wasm(foreign)))


@pytest.mark.parametrize("wish", [{"uses": ("our-api",)}, {"uses": ("network:internet",)}])
def test_egress_is_rejected_rather_than_ignored(
    driver: WasmDriver, tmp_path: Path, wish: dict[str, Any]
) -> None:
    (tmp_path / "app.wasm").write_bytes(module("descriptors"))
    spec = make_replica_spec(tmp_path, name="garden", replica=secrets.token_hex(16), **wish)
    with pytest.raises(EnvironmentCallError, match="cannot open connections"):
        driver.check(spec, allow_unsandboxed=False)


async def test_memory_and_tables_are_bounded(call: Call) -> None:
    """Tables do not count as linear memory, and one with four billion elements would take 32 GiB."""
    output, _ = await call(module("grows"))
    assert 0 < numbers(output)[0] * 65536 <= MEMORY_BYTES
    output, _ = await call(module("tables"))
    assert 0 < numbers(output)[0] <= wasm_runner.TABLE_ELEMENTS_MAX // wasm_runner.TABLES_MAX
    for greedy in ('(memory (export "memory") 65536)', "(table 4000000000 funcref)", "(table 0 funcref)" * 9):
        began_s = time.monotonic()
        _, problem = await call(bytes(wat2wasm(f'(module {greedy} (func (export "_start")))')))
        assert "exceed" in problem, (greedy, problem, time.monotonic() - began_s)


async def test_time_and_depth_are_bounded(call: Call) -> None:
    _, problem = await call(module("recurses"))
    assert "stack" in problem
    _, problem = await call(module("computes"), request_s=0.2)
    assert "interrupt" in problem


@pytest.fixture
def run_replica(
    driver: WasmDriver, directory: RuntimeDirectory, tmp_path: Path
) -> Callable[..., Awaitable[ReplicaOutput]]:
    """Return a function that runs a module as a replica and returns its response and its log."""

    async def run(data: bytes, **more: Any) -> ReplicaOutput:
        (tmp_path / "app.wasm").write_bytes(data)
        limits = ResourceLimits(memory_bytes=64 << 20, cpus=1.0)
        spec = make_replica_spec(
            tmp_path, name="garden", replica=secrets.token_hex(16), limits=limits, **more
        )
        driver.check(spec, allow_unsandboxed=False)
        place = directory.replica_paths(spec.replica_id)
        place.create(ReplicaRecord(spec=spec, started_at=time.time()))
        replica = await driver.launch(spec, place)
        try:
            await replica.wait_until_listening()
            body = await http_get(place)
        finally:
            await replica.stop("SIGTERM", 0.2)
            await replica.wait_for_exit()
        # Output may reach the log after the response, but not after the exit.
        return body, [line.text for line in driver.logs(place, 0)]

    return run


async def http_get(place: ReplicaPaths) -> bytes:
    async with (
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(place.endpoint))) as session,
        session.get("http://garden/") as answer,
    ):
        assert answer.status == 200
        return await answer.read()


async def test_module_gets_no_host_variables_or_workload_api(
    run_replica: Callable[..., Awaitable[ReplicaOutput]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """WASI cannot open sockets, so a module does not get the workload API's token."""
    monkeypatch.setenv("OWNERS_SECRET", SECRET.decode())
    group = WorkloadApiAccess(socket="/run/nobody.sock", token="a-token")
    body, _ = await run_replica(module("variables"), env={"COLOUR": "green"}, workload_api=group)
    names = {line.partition(b"=")[0].decode() for line in body.split(b"\0") if line}
    own = {"COLOUR", "COLLA_SERVICE", "COLLA_REPLICA"}
    assert own <= names and all(name.startswith(CGI) for name in names - own)
    assert b"a-token" not in body and SECRET not in body


async def test_excessive_stderr_is_truncated(
    run_replica: Callable[..., Awaitable[ReplicaOutput]],
) -> None:
    body, lines = await run_replica(module("shouts"))
    assert body == b"" and 0 < sum(map(len, lines)) <= wasm_runner.STDERR_BYTES_MAX


async def test_isolation_is_declared(driver: WasmDriver) -> None:
    info = driver.info
    assert (info.isolation, info.network_modes, info.needs_consent) == ("webassembly", ("isolated",), "")
    assert info.not_contained == ()
    assert not {"check_command", "exec"} & set(info.capabilities), "they would run beside the runner, outside"
    assert "memory_bytes" in info.limits_enforced
    assert not {"processes"} & set(info.limits_enforced), "it has none: nothing is claimed"
