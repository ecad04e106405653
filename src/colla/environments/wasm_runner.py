"""The process of a WebAssembly replica: serves HTTP with one instance of the module per request.

The process environment's shim starts `python -m colla.environments.wasm_runner` and owns the listener, log
and limits. The configuration is in the variable COLLA_RUNNER, because command lines are visible to all users.
The runner forks one worker per available CPU, and each runs a bounded number of instances in threads. An
instance sees only its variables, the request body on stdin, and the artifact read-only at `/`. Its memory and
tables are limited exactly, its time by wasmtime epochs, and its output by the file size limit.

With the arguments MODULE TARGET, the program compiles a module instead, which guarantees the same engine
options for compiling and running. It works only on Linux, because requests and responses are passed in memfd
files; callbacks from foreign threads would cost twice as much as a whole instance.
"""

from __future__ import annotations

import asyncio
import base64
import os
import re
import resource
import signal
import socket
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from aiohttp import web
from wasmtime import Config, Engine, ExitTrap, Linker, Module, Store, Trap, WasiConfig, WasmtimeError

from colla.environments.memory_file import create_memory_file
from colla.http.server import RedactingServer
from colla.tasks import start_thread

REQUEST_BYTES_MAX: Final = 8 << 20
RESPONSE_BYTES_MAX: Final = 16 << 20
STDERR_BYTES_MAX: Final = 16 << 10
"""How much of one request's stderr is copied to the log."""
REQUEST_S_DEFAULT: Final = 300.0
"""It is below the gateway's default, because an instance keeps running after its client has left."""
EPOCH_S: Final = 0.05
INSTANCE_BYTES_MIN: Final = 32 << 20
"""Concurrency is limited so that each instance has this much memory, unless the replica has less."""
INSTANCES_AT_ONCE_MAX: Final = 8
TABLES_MAX: Final = 8
TABLE_ELEMENTS_MAX: Final = 1 << 20
"""The limit for all tables of an instance. Each element takes 8 bytes outside its memory limit."""
WAITING_MAX: Final = 256
"""The maximum number of pending requests. Further requests get status 503."""
PROCESSES_MAX: Final = 4
EX_SOFTWARE: Final = 70
CONFIG_VARIABLE: Final = "COLLA_RUNNER"
LISTENER: Final = 3
"""The descriptor of the inherited listening socket (systemd's LISTEN_FDS)."""
COMPILE_S_MAX: Final = 120
COMPILE_BYTES_MAX: Final = 4 << 30
"""The address space limit of the compiler process."""
WASI: Final = "wasi_snapshot_preview1"


class WasmRunnerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the process that serves HTTP requests for one WebAssembly replica.

    Each request runs in a fresh instance of the module. The settings are passed as Base64 JSON in a variable.

    Attributes:
        module: The path of the compiled module.
        name: The module's file name, which it sees as `argv[0]`.
        directory: The directory with the service's files, which the module can read at `/`.
        arguments: The module's remaining command-line arguments.
        env: The module's environment variables.
        memory_bytes: The memory limit for all instances of this replica together.
        processes: The number of worker processes.
        request_s: The time limit for one request, in seconds.
    """

    module: str
    name: str
    directory: str
    arguments: tuple[str, ...]
    env: dict[str, str]
    memory_bytes: int
    processes: int
    request_s: float = REQUEST_S_DEFAULT

    def encode(self) -> str:
        return base64.urlsafe_b64encode(msgspec.json.encode(self)).decode()


def max_concurrent_instances(memory_bytes: int, processes: int) -> int:
    """Return how many requests each of `processes` workers may run at once, each in a WebAssembly instance.

    The number is chosen so that each instance gets at least 32 MiB of the replica's `memory_bytes`, but is
    always between 1 and 8.
    """
    return max(1, min(INSTANCES_AT_ONCE_MAX, memory_bytes // processes // INSTANCE_BYTES_MIN))


class WasmInstanceRunner:
    """Runs a fresh instance of a compiled WebAssembly module for each call. Calls are thread-safe."""

    def __init__(self, config: WasmRunnerConfig) -> None:
        """Load the compiled module. Raises `WasmtimeError` if that fails."""
        self._config = config
        self._engine = make_engine()
        linker = Linker(self._engine)
        linker.define_wasi()
        self._prepared = linker.instantiate_pre(Module.deserialize_file(self._engine, config.module))
        concurrency = max_concurrent_instances(config.memory_bytes, config.processes) * config.processes
        self._memory_bytes = config.memory_bytes // concurrency

    def start_epoch_ticker(self) -> None:
        """Start the background thread that lets wasmtime interrupt modules that exceed their time limit.

        The thread periodically increments the engine's counter (its epoch), in which deadlines are expressed.
        """

        def tick() -> None:
            while True:
                time.sleep(EPOCH_S)
                self._engine.increment_epoch()

        start_thread(tick, "epochs", restart=True)

    def call(self, env: dict[str, str], body: bytes) -> tuple[bytes, str]:
        """Run the module once with these variables and `body` on stdin. Its stderr is copied to the log.

        Returns:
            The module's stdout, and why it failed ("" if it succeeded).
        """
        files = [create_memory_file(name) for name in ("in", "out", "err")]
        store = Store(self._engine)
        try:
            if body:
                os.write(files[0], body)
                os.lseek(files[0], 0, os.SEEK_SET)
            store.set_wasi(self._wasi(env, files))
            store.set_limits(
                memory_size=self._memory_bytes,
                table_elements=TABLE_ELEMENTS_MAX // TABLES_MAX,
                instances=1,
                memories=1,
                tables=TABLES_MAX,
            )
            store.set_epoch_deadline(int(self._config.request_s / EPOCH_S))
            problem = self._run(store)
            stderr = os.pread(files[2], STDERR_BYTES_MAX, 0)
            if stderr:
                os.write(2, stderr if stderr.endswith(b"\n") else stderr + b"\n")
            return os.pread(files[1], RESPONSE_BYTES_MAX + 1, 0), problem
        finally:
            store.close()
            for file in files:
                os.close(file)

    def _wasi(self, env: dict[str, str], files: list[int]) -> WasiConfig:
        wasi = WasiConfig()
        wasi.argv = [self._config.name, *self._config.arguments]
        wasi.env = list((self._config.env | env).items())
        paths = [f"/proc/self/fd/{file}" for file in files]
        wasi.stdin_file, wasi.stdout_file, wasi.stderr_file = paths
        wasi.preopen_dir(self._config.directory, "/", False)
        return wasi

    def _run(self, store: Store) -> str:
        try:
            instance = self._prepared.instantiate(store)
            start = instance.exports(store)["_start"]
            start(store)  # type: ignore[operator]
        except ExitTrap as end:
            return f"the module exited with code {end.code}" if end.code else ""
        except (Trap, WasmtimeError) as error:
            reason = str(error).strip().splitlines()
            return reason[-1][:200] if reason else type(error).__name__
        return ""


class WasmHttpHandler:
    """Serves HTTP requests in one worker process by running module instances in a thread pool."""

    def __init__(self, instances: WasmInstanceRunner, concurrency: int, request_s: float) -> None:
        self._instances = instances
        self._request_s = request_s
        self._threads = ThreadPoolExecutor(concurrency, "instance")
        self._concurrency = concurrency
        self._waiting = 0
        self._stuck = 0

    async def handle_request(self, request: web.BaseRequest) -> web.StreamResponse:
        """Run the module for one HTTP request, and return its response or an error response."""
        body = b""
        if request.body_exists:
            body = await request.content.read(REQUEST_BYTES_MAX + 1)
            while not request.content.at_eof() and len(body) <= REQUEST_BYTES_MAX:
                body += await request.content.read(REQUEST_BYTES_MAX + 1 - len(body))
            if len(body) > REQUEST_BYTES_MAX:
                return _plain(413, f"413: the request body exceeds {REQUEST_BYTES_MAX >> 20} MiB")
        if self._waiting >= WAITING_MAX:
            return _plain(503, "503: too many requests at once")
        try:
            env = build_cgi_variables(
                request.method,
                request.path,
                request.rel_url.raw_query_string,
                f"HTTP/{request.version.major}.{request.version.minor}",
                request.host,
                request.headers.items(),
                len(body),
            )
        except ValueError as error:
            return _plain(431, f"431: {error}")
        self._waiting += 1
        try:
            return _response(request.method, await self._run_instance(env, body))
        except TimeoutError:
            return _plain(504, f"504: no response within {self._request_s:g} s")
        except InvalidCgiOutputError as error:
            print(f"a request failed: {error}", file=sys.stderr, flush=True)
            return _plain(500, "500: the program did not return a valid response")
        finally:
            self._waiting -= 1

    async def _run_instance(self, env: dict[str, str], body: bytes) -> CgiResponse:
        call = asyncio.get_running_loop().run_in_executor(self._threads, self._instances.call, env, body)
        # Epochs interrupt a module that computes, but not one that sleeps in a WASI call.
        done, _ = await asyncio.wait(
            [call], timeout=(self._waiting // self._concurrency + 2) * self._request_s
        )
        if not done:
            self._stuck += 1
            if self._stuck >= self._concurrency:
                print("all instances are stuck, so this replica exits", file=sys.stderr, flush=True)
                os._exit(EX_SOFTWARE)
            call.add_done_callback(lambda _: self._on_stuck_instance_done())
            raise TimeoutError
        output, problem = call.result()
        if len(output) > RESPONSE_BYTES_MAX or (problem and len(output) == RESPONSE_BYTES_MAX):
            raise InvalidCgiOutputError(f"the program wrote more than {RESPONSE_BYTES_MAX >> 20} MiB")
        if "interrupt" in problem:
            raise TimeoutError
        if problem:
            raise InvalidCgiOutputError(problem)
        return parse_cgi_output(output)

    def _on_stuck_instance_done(self) -> None:
        self._stuck -= 1


def _response(method: str, cgi_response: CgiResponse) -> web.Response:
    body = b"" if method == "HEAD" or cgi_response.status in (204, 304) else cgi_response.body
    response = web.Response(status=cgi_response.status, body=body)
    response.headers.clear()
    for name, value in cgi_response.headers:
        response.headers.add(name, value)
    if method == "HEAD":
        response.headers["Content-Length"] = str(len(cgi_response.body))
    return response


def _plain(status: int, text: str) -> web.Response:
    return web.Response(status=status, text=text + "\n")


async def _serve(config: WasmRunnerConfig, instances: WasmInstanceRunner, listener: socket.socket) -> None:
    """Serve requests until SIGTERM, and then finish those in progress."""
    loop = asyncio.get_running_loop()
    ending = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, ending.set)
    concurrency = max_concurrent_instances(config.memory_bytes, config.processes)
    server = RedactingServer(
        WasmHttpHandler(instances, concurrency, config.request_s).handle_request, access_log=None
    )
    # Since Python 3.13, `create_unix_server` looks up and later deletes the path, which is the environment's.
    serving = await loop.create_server(server, sock=listener)
    await ending.wait()
    serving.close()
    server.pre_shutdown()
    await server.shutdown(config.request_s)


def _run_worker(config: WasmRunnerConfig) -> int:
    instances = WasmInstanceRunner(config)
    instances.start_epoch_ticker()
    listener = socket.socket(fileno=os.dup(LISTENER))
    listener.setblocking(False)
    asyncio.run(_serve(config, instances, listener))
    return 0


def _run_workers(config: WasmRunnerConfig) -> int:
    """Fork the workers and wait. If one exits unexpectedly, stop all and let the executor decide."""
    children = []
    for _ in range(config.processes):
        child = os.fork()
        if child == 0:
            os._exit(_run_worker_guarded(config))
        children.append(child)
    stop_requested = False

    def forward_signal(number: int, _frame: object) -> None:
        nonlocal stop_requested
        stop_requested = True
        for child in children:
            os.kill(child, number)

    signal.signal(signal.SIGTERM, forward_signal)
    signal.signal(signal.SIGINT, forward_signal)
    code = 0
    while children:
        ended, status = os.wait()
        children.remove(ended)
        code = max(code, 0 if stop_requested else abs(os.waitstatus_to_exitcode(status)) or EX_SOFTWARE)
        if not stop_requested:
            forward_signal(signal.SIGTERM, None)
    return code


def _run_worker_guarded(config: WasmRunnerConfig) -> int:
    try:
        return _run_worker(config)
    except (WasmtimeError, OSError) as error:
        print(f"the module cannot be served: {error}", file=sys.stderr, flush=True)
        return EX_SOFTWARE


# -- the Common Gateway Interface (RFC 3875): requests as variables, and output as responses --


# A module's output is validated strictly, because it becomes the head of an HTTP response.


HEAD_BYTES_MAX: Final = 64 << 10
HEADERS_MAX: Final = 128
VARIABLES_BYTES_MAX: Final = 128 << 10
_FIELD = re.compile(r"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}):[ \t]*+([^\x00-\x08\x0a-\x1f\x7f]*)")
_STATUS = re.compile(r"([2-5]\d\d)(?:[ ](.*))?")
_ENDS = re.compile(rb"\r?\n\r?\n")
HOP_BY_HOP_HEADERS: Final = frozenset(
    (
        "connection",
        "keep-alive",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "content-length",
    )
)
"""The headers that belong to the connection, which only the HTTP server may set."""


class InvalidCgiOutputError(Exception):
    """A module failed, or its output is not a valid CGI response. The message says why."""


class CgiResponse(NamedTuple):
    """The HTTP status, headers and body that were parsed from a module's output."""

    status: int
    headers: tuple[tuple[str, str], ...]
    body: bytes


def build_cgi_variables(
    method: str,
    path: str,
    query: str,
    version: str,
    host: str,
    headers: Iterable[tuple[str, str]],
    body_bytes: int,
) -> dict[str, str]:
    """Return the CGI meta-variables for a request (RFC 3875, section 4.1).

    `path` must be percent-decoded and `query` must not be. Raises `ValueError` if the variables are too long.
    """
    name, _, port = host.partition(":")
    result = {
        "GATEWAY_INTERFACE": "CGI/1.1",
        "SERVER_SOFTWARE": "colla",
        "SERVER_PROTOCOL": version,
        "SERVER_NAME": name or "localhost",
        "SERVER_PORT": port or "80",
        "REQUEST_METHOD": method,
        "SCRIPT_NAME": "",
        "PATH_INFO": path,
        "QUERY_STRING": query,
        "REMOTE_ADDR": "127.0.0.1",
    }
    if body_bytes:
        result["CONTENT_LENGTH"] = str(body_bytes)
    for field, value in headers:
        variable = field.upper().replace("-", "_")
        # `Proxy` would become HTTP_PROXY, which many programs take for their configuration (httpoxy, 2016).
        if variable == "PROXY" or field.lower() in HOP_BY_HOP_HEADERS:
            continue
        if variable == "CONTENT_TYPE":
            result["CONTENT_TYPE"] = value
            continue
        known = result.get(f"HTTP_{variable}")
        separator = "; " if variable == "COOKIE" else ", "
        result[f"HTTP_{variable}"] = value if known is None else f"{known}{separator}{value}"
    result = {name: text.replace("\0", "") for name, text in result.items()}
    if sum(len(name) + len(text) for name, text in result.items()) > VARIABLES_BYTES_MAX:
        raise ValueError("the request's headers are too long")
    return result


def parse_cgi_output(output: bytes) -> CgiResponse:
    """Parse a module's stdout as a CGI response: headers, an empty line, and the body.

    Raises:
        InvalidCgiOutputError: The output is malformed.
    """
    end = _ENDS.search(output, 0, HEAD_BYTES_MAX)
    if end is None:
        what = "nothing" if not output else "no empty line after its headers"
        raise InvalidCgiOutputError(f"the program wrote {what}")
    lines = output[: end.start()].decode("latin-1").split("\n")
    if len(lines) > HEADERS_MAX:
        raise InvalidCgiOutputError("the program wrote too many headers")
    status = 0
    headers = []
    typed = False
    location = False
    for line in lines:
        field = _FIELD.fullmatch(line.removesuffix("\r"))
        if field is None:
            raise InvalidCgiOutputError(f"the program wrote a malformed header: {line[:80]!r}")
        name = field[1]
        value = field[2].strip(" \t")
        lowered = name.lower()
        if lowered == "status":
            status_match = _STATUS.fullmatch(value)
            if status_match is None:
                raise InvalidCgiOutputError(f"the program wrote a malformed status: {value[:80]!r}")
            status = int(status_match[1])
        elif lowered not in HOP_BY_HOP_HEADERS:
            headers.append((name, value))
            typed |= lowered == "content-type"
            location |= lowered == "location"
    body = output[end.end() :]
    if not status:
        status = 302 if location else 200
    if body and not typed:
        raise InvalidCgiOutputError("the program wrote a body and no Content-Type")
    return CgiResponse(status, tuple(headers), body)


# -- compiling -----------------------------------------------------------------------------------------------


def make_engine() -> Engine:
    """Create the wasmtime engine. Compiling and running must use identical options."""
    config = Config()
    config.epoch_interruption = True
    return Engine(config)


def check_imports(module: Module) -> None:
    """Raise `ValueError` if the module imports anything besides WASI or does not export `_start`."""
    foreign = sorted(
        {f"{imported.module}.{imported.name}" for imported in module.imports if imported.module != WASI}
    )
    if foreign:
        raise ValueError(f"it imports {', '.join(foreign[:3])}, but only WASI preview 1 is available")
    if not any(export.name == "_start" for export in module.exports):
        raise ValueError("it exports no _start: compile it as a program (command), not as a library")


def compile_module(source: str, target: str) -> int:
    """Compile the module at `source` to machine code at `target`, under CPU and memory limits.

    Returns:
        The exit code. On failure, the reason is the last line on stderr.
    """
    resource.setrlimit(resource.RLIMIT_CPU, (COMPILE_S_MAX, COMPILE_S_MAX))
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_AS, (COMPILE_BYTES_MAX, COMPILE_BYTES_MAX))
    try:
        module = Module.from_file(make_engine(), source)
        check_imports(module)
    except (WasmtimeError, ValueError, MemoryError) as error:
        print(" ".join(str(error).split()), file=sys.stderr)
        return 1
    Path(target).write_bytes(module.serialize())
    return 0


def main(arguments: list[str]) -> int:
    """Serve a WebAssembly replica's HTTP requests until SIGTERM, or compile a module. Return the exit code.

    With two `arguments`, this compiles the first path to the second. With none, it reads its settings from
    the variable `COLLA_RUNNER` and serves on the inherited socket.
    """
    if arguments:
        return compile_module(*arguments)
    encoded = os.environ.pop(CONFIG_VARIABLE)
    config = msgspec.json.decode(base64.urlsafe_b64decode(encoded), type=WasmRunnerConfig)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # This also limits memfd files: an instance that writes more gets EFBIG (Python ignores SIGXFSZ).
    resource.setrlimit(resource.RLIMIT_FSIZE, (RESPONSE_BYTES_MAX, RESPONSE_BYTES_MAX))
    return _run_workers(config) if config.processes > 1 else _run_worker_guarded(config)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
