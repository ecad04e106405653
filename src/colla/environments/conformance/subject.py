"""The test harness of the conformance suite: an environment server, a sample service, and their events.

`EnvironmentUnderTest` starts the server, collects its events, and waits for them with a timeout. It knows
nothing about how the environment is implemented.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, TypeVar, assert_never

import aiohttp
import msgspec

from colla.environments.executor_side import EnvironmentClient
from colla.environments.protocol import (
    Endpoint,
    EnvironmentEvent,
    EnvironmentFault,
    Handshake,
    Occurrence,
    ReplicaExited,
    ReplicaReady,
    ReplicaSpec,
    ReplicaStatus,
    TcpEndpoint,
    UnixEndpoint,
)
from colla.model.service import Specification

PATIENCE_S: Final = 30.0
"""The longest time that any operation of the environment may take."""
ANSWER_S: Final = 10.0
PAGE: Final = "<h1>here</h1>"
APP: Final = """\
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        found = self.path.partition("?")[0] == "/"
        body = b"<h1>here</h1>" if found else b"missing"
        self.send_response(200 if found else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *arguments):
        pass
print("listening soon", flush=True)
http.server.ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""
"""The sample program for environments that run commands. It serves `/` and returns 404 for all else."""

EventType = TypeVar("EventType", bound=Occurrence)


class Sample(msgspec.Struct, frozen=True):
    """A service to test with. It must return 200 for `GET /` and 404 for paths that end in `/nothing`.

    `config` holds the other fields of its specification, such as `{"command": [...], "env": {...}}`.
    """

    folder: Path
    config: dict[str, Any] = {}


def replica_spec(folder: Path, **more: Any) -> ReplicaSpec:
    """Build a `ReplicaSpec` with a random ID for the service in a directory.

    Keyword arguments set fields of `ReplicaSpec` or of its `Specification`. An unknown one raises
    `TypeError`.
    """
    outer = {name: more.pop(name) for name in ReplicaSpec.__struct_fields__ if name in more}
    if unknown := more.keys() - set(Specification.__struct_fields__):
        raise TypeError(f"unknown fields of ReplicaSpec or Specification: {sorted(unknown)}")
    # msgspec matches the keys of a dict with stored field names, and attributes with attribute names.
    specification = SimpleNamespace(**{"name": "sample", "environment": "any"} | more)
    known = {"replica": secrets.token_hex(16), "artifact": str(folder), "specification": specification}
    return msgspec.convert(SimpleNamespace(**known | outer), ReplicaSpec, from_attributes=True)


def plain_sample(folder: Path, needs_command: bool) -> Sample:
    """Write a sample service that works both as a static site and as a Python program, and return it."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "index.html").write_text(PAGE)
    (folder / "app.py").write_text(APP)
    return Sample(folder, {"command": ("python3", "app.py")} if needs_command else {})


class Subject:
    """An environment server that runs in its own directory for the conformance checks."""

    def __init__(self, program: tuple[str, ...], base: Path, sample: Sample | None = None) -> None:
        """Prepare the harness without starting the server.

        Args:
            program: The server's command, without `--runtime DIR`.
            base: An empty directory for all files that the checks create.
        """
        self.program = program
        self.base = base
        self.runtime = base / "runtime"
        self._sample = sample
        self.client: EnvironmentClient
        self.events: list[EnvironmentEvent] = []
        self._news = asyncio.Event()
        self._problem: EnvironmentFault | None = None
        self._collecting: asyncio.Task[None] | None = None

    # --- the server ---

    async def open(self) -> None:
        """Start the server or attach to it, and begin collecting its events.

        Raises `EnvironmentCallError`.
        """
        self._problem = None
        self.client = await self.another_client()
        self._collecting = asyncio.create_task(self._collect(self.client))

    async def another_client(self) -> EnvironmentClient:
        """Return an additional client for the server, starting the server if it is not running."""
        return await EnvironmentClient.launch(
            "under test", self.runtime, allow_unsandboxed=True, program=self.program
        )

    async def let_go(self) -> None:
        """Disconnect as an exiting agent would. The server keeps running."""
        if self._collecting is not None:
            self._collecting.cancel()
            await asyncio.gather(self._collecting, return_exceptions=True)
            self._collecting = None
        await self.client.detach()

    async def close(self) -> None:
        """Shut down the server and its replicas, and delete the test directory."""
        await self.let_go()
        last = await self.another_client()
        await last.shut_down(grace_s=0.2)
        shutil.rmtree(self.base, ignore_errors=True)

    @property
    def handshake(self) -> Handshake:
        """The handshake that the running server wrote to `program.json`."""
        return msgspec.json.decode((self.runtime / "program.json").read_bytes(), type=Handshake)

    async def _collect(self, client: EnvironmentClient) -> None:
        try:
            async for event in client.events():
                self.events.append(event)
                self._tell()
        except EnvironmentFault as problem:
            self._problem = problem
            self._tell()

    def _tell(self) -> None:
        self._news.set()
        self._news = asyncio.Event()

    # --- replicas ----------------------------------------------------------------------------------------

    @property
    def sample(self) -> Sample:
        """The sample service. A default one is created on first use if none was given."""
        if self._sample is None:
            required = self.client.info.config_schema.get("required", ())
            self._sample = plain_sample(self.base / "sample", "command" in required)
        return self._sample

    def spec(self, **more: Any) -> ReplicaSpec:
        """Build a `ReplicaSpec` for the sample with a random ID. Keyword arguments override its fields."""
        return replica_spec(self.sample.folder, **(self.sample.config | more))

    async def ready(self, spec: ReplicaSpec) -> Endpoint:
        """Start a replica, wait until it is ready, and return its endpoint."""
        started = await self.client.start(spec)
        await self.event(spec.replica, ReplicaReady)
        return started.endpoint

    async def status(self, spec: ReplicaSpec) -> ReplicaStatus:
        """Return the replica's status as the environment reports it."""
        return await self.client.inspect(spec.replica_id)

    async def listed(self) -> dict[str, ReplicaStatus]:
        """Return the status of all replicas, keyed by replica ID."""
        return {status.replica: status for status in await self.client.list()}

    async def event(self, replica: str, wanted: type[EventType]) -> EventType:
        """Wait for and return the replica's first event of the given type.

        Raises:
            AssertionError: The replica exited first, or the wait timed out.
        """

        def found() -> EventType | None:
            for event in self.events:
                if event.replica == replica and isinstance(event, wanted):
                    return event
                if event.replica == replica and isinstance(event, ReplicaExited):
                    raise AssertionError(f"the replica exited while waiting for {wanted.__name__}: {event.exit}")
            return None

        return await self.until(found, f"no {wanted.__name__} of replica {replica}")

    async def until(self, found: Callable[[], EventType | None], otherwise: str) -> EventType:
        """Call `found` after each event until it returns a value, and return that value.

        Raises:
            AssertionError: The event stream failed, or the wait timed out.
        """
        try:
            async with asyncio.timeout(PATIENCE_S):
                while True:
                    news = self._news
                    if (result := found()) is not None:
                        return result
                    if self._problem is not None:
                        raise AssertionError(f"the event stream failed: {self._problem}")
                    await news.wait()
        except TimeoutError:
            raise AssertionError(f"{otherwise} within {PATIENCE_S:g} s") from None

    # --- bare HTTP ---------------------------------------------------------------------------------------

    async def ask(
        self, method: str, path: str, body: bytes | None = None, **headers: str
    ) -> tuple[int, str, bytes]:
        """Send a raw HTTP request to the environment server, and return the status, media type and body."""
        return await ask(UnixEndpoint(path=self.handshake.socket), method, path, body, headers)

    async def get(self, endpoint: Endpoint, path: str = "/") -> tuple[int, bytes]:
        """Send a GET request to a replica, and return the status and body.

        Raises `OSError` if unreachable.
        """
        status, _, body = await ask(endpoint, "GET", path, None, {})
        return status, body

    async def is_silent(self, endpoint: Endpoint) -> bool:
        """Return whether an HTTP request to the endpoint fails to get a response."""
        try:
            await self.get(endpoint)
        except (OSError, aiohttp.ClientError):
            return True
        return False


async def ask(
    endpoint: Endpoint, method: str, path: str, body: bytes | None, headers: dict[str, str]
) -> tuple[int, str, bytes]:
    """Send one HTTP request on a new connection, and return the status, media type and body."""
    connector: aiohttp.BaseConnector
    match endpoint:
        case UnixEndpoint():
            connector, address = aiohttp.UnixConnector(endpoint.path), "replica"
        case TcpEndpoint():
            connector, address = aiohttp.TCPConnector(), f"{endpoint.host}:{endpoint.port}"
        case _:
            assert_never(endpoint)
    async with (
        aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=ANSWER_S)) as session,
        session.request(method, f"http://{address}{path}", data=body, headers=headers) as response,
    ):
        return response.status, response.content_type, await response.read()
