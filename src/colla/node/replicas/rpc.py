"""RPCs to the nodes that run a service's replicas: logs, stats, exec, failures and free capacity.

Each request uses its own stream and is answered in JSON lines. This module merges the responses of several
nodes. Any member may query capacity. The other calls are limited to the service's owner and administrators,
except that a node's owner may query everything on that node. Exec also needs the consent of the node's owner.

Backpressure is end to end: a slow reader slows the streams, while the replica's log stays bounded on its node
by dropping the oldest lines. A disconnect ends the response and any running command. No command runs before
its audit entry is on the executing node's disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import platform
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Final, Literal

import msgspec

from colla.api.services import ReplicaStatsInfo, ServiceExecOutput, ServiceLogLine
from colla.core.members.join_tokens import RELAY_PREFIX
from colla.core.messaging.group_events import AuditExec
from colla.core.node import Core
from colla.core.services.catalog import may_change
from colla.core.services.messages import ExecutorCapacity
from colla.core.services.readiness import INDIRECT_LINKS_MAX, ReadinessReport
from colla.environments.protocol import ReplicaExecRequest, ReplicaLogLine, TerminalInput
from colla.fair_pool import FairPool
from colla.model.errors import DECODE_ERRORS, CollaError
from colla.model.ids import NodeId, ReplicaId, ServiceId
from colla.model.service import Service
from colla.model.wheelhouse import WheelTarget
from colla.node.links import LinkError, Links, LinkStream
from colla.node.replicas.manager import ReplicaFailureRecord, ReplicaManager
from colla.node.runner import now
from colla.tasks import spawn_awaited, spawn_linked

REPLICA_RPC_STREAM: Final = "question"
TERMINAL_STREAM: Final = "terminal"
"""The kind of stream that `node/api/terminals.py` serves."""
REQUEST_BYTES_MAX: Final = 64 << 10
LINE_BYTES_MAX: Final = 256 << 10
LINES_MAX: Final = 1000
"""Limit on the past log lines that one node returns per replica."""
CONCURRENT_REQUESTS_MAX: Final = {
    "logs": 16,
    "stats": 16,
    "exec": 8,
    "job": 8,
    "failures": 16,
    "capacity": 16,
    "readiness": 16,
    "release": 16,
}
"""Limit on the concurrent requests from other nodes, per method. Members share it fairly."""
RESPONSE_TIMEOUT_S: Final = 5.0
"""How long a node may take to start responding and to send its past log lines."""
QUICK_TIMEOUT_S: Final = 2.0
"""The timeout for requests that a node can answer from memory."""
JOB_START_TIMEOUT_S: Final = 20.0
QUEUE_LINES: Final = 256
"""How many lines are buffered for a reader before backpressure applies."""
REPLICA_POLL_S: Final = 2.0
"""How often a followed log stream checks for new replicas."""


class ReplicaRpcRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """A request to one node about its replicas of a service.

    Attributes:
        method: The operation. `failures` lists recent failures, and `capacity` reports free capacity.
            `readiness` concerns all services, and ignores `service`.
        lines: For `logs`, how many past lines to send per replica. For `release`, which returns the output of
            the latest release phase, the number of the last line that the caller has.
        follow: For `logs`, whether to stream new lines too.
        command: For `exec`, the command, which may run for `timeout_s` seconds.
        container: For `exec`, the container to run in, or empty for the main one.
        job: For `job`, the name of the scheduled job to start.
    """

    service: ServiceId
    method: Literal["logs", "stats", "exec", "failures", "capacity", "readiness", "release", "job"]
    lines: int = 0
    follow: bool = False
    command: tuple[str, ...] = ()
    timeout_s: float = 0.0
    container: str = ""
    job: str = ""


class ReplicaRpcFrame(msgspec.Struct, frozen=True, omit_defaults=True):
    """One JSON line of a node's response about its replicas. Apart from `error_code`, one field is set.

    Attributes:
        output: A chunk of the output of an `exec` command.
        live: Marks the end of the past lines in a followed log.
        error: Why the request failed.
        failure: A recent failure of a replica.
        capacity: The node's free resources for a new version of the service.
        readiness: Which services the node could take over.
        error_code: The `CollaError.code` of `error`.
        job_run: The token of the run that `job` has started.
    """

    log: ServiceLogLine | None = None
    stats: ReplicaStatsInfo | None = None
    output: ServiceExecOutput | None = None
    live: bool = False
    error: str = ""
    failure: ReplicaFailureRecord | None = None
    capacity: ExecutorCapacity | None = None
    readiness: ReadinessReport | None = None
    error_code: str = ""
    job_run: int | None = None


class ReplicaRpc:
    """The client and server for RPCs about replicas: logs, stats, exec, failures and capacity."""

    def __init__(
        self,
        core: Callable[[], Core],
        links: Links,
        replicas: ReplicaManager,
        submit: Callable[[AuditExec], Awaitable[object]],
        start_job: Callable[[ServiceId, str], Awaitable[int]],
    ) -> None:
        self._submit, self._start_job = submit, start_job
        self.run_inputs: dict[str, asyncio.Queue[TerminalInput]] = {}
        """The input of each `colla run` that a client of this node has started, by the client's ID for it."""
        self.read_release_output: Callable[[ServiceId, int], Sequence[ServiceLogLine]] = lambda *_: ()
        """Returns the stored output of a release phase. The daemon sets it."""
        self._core = core
        self._links = links
        self._replicas = replicas
        self._pools = {
            method: FairPool(limit, idle_s=math.inf) for method, limit in CONCURRENT_REQUESTS_MAX.items()
        }

    # -- client ---------------------------------------------------------------------------------------------

    async def stream_logs(
        self,
        service: ServiceId,
        lines: int,
        *,
        follow: bool,
        unready: Sequence[NodeId] = (),
        failed: Sequence[NodeId] = (),
    ) -> AsyncIterator[ServiceLogLine]:
        """Yield the last `lines` log lines of all replicas in time order, then new ones if `follow`.

        Args:
            unready: Additional nodes to query, whose replicas are still starting.
            failed: Nodes to ask for the last output of failed replicas.
        """
        queue: asyncio.Queue[tuple[NodeId, ReplicaRpcFrame | None]] = asyncio.Queue(QUEUE_LINES)
        rpc_request = ReplicaRpcRequest(service, "logs", min(lines, LINES_MAX), follow)
        readers: dict[NodeId, asyncio.Task[None]] = {}
        try:
            self._query_new_nodes(rpc_request, readers, queue, unready)
            backlog = await self._collect_backlog(readers, queue)
            for node, failures in (await self.fetch_failures(service, failed)).items():
                backlog += [
                    line
                    for one in failures
                    for line in _format_failure_lines(self._core().node_name(node), one)
                ]
            release_lines = self._follow_release_output(service)
            backlog += await release_lines()
            for entry in sorted(backlog, key=lambda entry: entry.at_s)[max(0, len(backlog) - lines) :]:
                yield entry
            while follow:
                with contextlib.suppress(TimeoutError):
                    node, line = await asyncio.wait_for(queue.get(), REPLICA_POLL_S)
                    if line is None:
                        readers.pop(node)
                    elif line.log is not None:
                        yield line.log
                for entry in await release_lines():
                    yield entry
                self._query_new_nodes(msgspec.structs.replace(rpc_request, lines=LINES_MAX), readers, queue)
        finally:
            for reading in readers.values():
                reading.cancel()
            await asyncio.gather(*readers.values(), return_exceptions=True)

    async def fetch_release_output(self, service: Service, after: int) -> list[ServiceLogLine]:
        """Return the lines of the service's latest release phase whose number is greater than `after`.

        The result is empty if the phase's node refuses or does not respond within five seconds.
        """
        lines, node = list[ServiceLogLine](), service.release.node
        if self._core().presence.is_present(node):
            with contextlib.suppress(TimeoutError, CollaError):
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    async for frame in self._call(node, ReplicaRpcRequest(service.id, "release", after)):
                        lines += [frame.log] if frame.log and len(lines) < LINES_MAX else []
        return lines

    def _follow_release_output(self, service: ServiceId) -> Callable[[], Awaitable[list[ServiceLogLine]]]:
        """Return a function that returns the release output that it has not returned yet."""
        seen, after, due_s = None, 0, 0.0

        async def fetch_new() -> list[ServiceLogLine]:
            nonlocal seen, after, due_s
            if (found := self._core().catalog.service(service)) is None or not found.release.id:
                return []
            phase = found.release
            if phase == seen and (phase.state != "pending" or now().boot_s < due_s):
                return []
            after = after if seen and (seen.id, seen.node) == (phase.id, phase.node) else 0
            seen, due_s = phase, now().boot_s + REPLICA_POLL_S / 2
            lines = await self.fetch_release_output(found, after)
            after = lines[-1].number if lines else after
            return lines

        return fetch_new

    async def fetch_failures(
        self, service: ServiceId, nodes: Sequence[NodeId]
    ) -> dict[NodeId, list[ReplicaFailureRecord]]:
        """Ask each of `nodes` how its replicas of the service failed, and return the reports by node.

        A node reports at most two failures: the first and the last of the version that failed most recently.
        The list is empty for a node that refuses or does not respond within two seconds.
        """
        responses = await asyncio.gather(
            *(self._quick_call(node, ReplicaRpcRequest(service, "failures")) for node in nodes)
        )
        return {
            node: [line.failure for line in lines if line.failure]
            for node, lines in zip(nodes, responses, strict=True)
        }

    async def fetch_capacity(self, service: ServiceId, node: NodeId) -> ExecutorCapacity | None:
        """Ask `node` which resources it has free to run a new version of the service.

        Returns None if the node refuses or does not respond within two seconds.
        """
        return next(
            (line.capacity for line in await self._quick_call(node, ReplicaRpcRequest(service, "capacity"))),
            None,
        )

    async def fetch_readiness(self, node: NodeId) -> ReadinessReport | None:
        """Ask `node` which services it could take over.

        Returns None if the node does not respond within two seconds.
        """
        lines = await self._quick_call(node, ReplicaRpcRequest(ServiceId(b""), "readiness"))
        return next((line.readiness for line in lines), None)

    def _report_readiness(self) -> ReadinessReport:
        core = self._core()
        entries = filter(None, map(core.presence.entry, core.presence.present()))
        relays = {
            url.rstrip("/"): one.announcement.node
            for one in entries
            if (url := one.announcement.contribution.relay)
        }
        indirect = []
        for peer in core.context.online_peers():
            path = self._links.path(peer)
            if path is None or path.direct:
                continue
            if path.forwarded:
                indirect.append((peer, path.forwarder or NodeId(b"")))
            elif relay := relays.get(path.address.removeprefix(RELAY_PREFIX).rstrip("/")):
                indirect.append((peer, relay))
        return msgspec.structs.replace(
            core.executor.report_readiness(now()),
            platform=WheelTarget.from_platform(
                sys.version_info[:2], sys.platform, platform.machine()
            ).platform,
            indirect_links=tuple(indirect[:INDIRECT_LINKS_MAX]),
        )

    async def _quick_call(self, node: NodeId, rpc_request: ReplicaRpcRequest) -> list[ReplicaRpcFrame]:
        lines: list[ReplicaRpcFrame] = []
        with contextlib.suppress(TimeoutError, CollaError):
            async with asyncio.timeout(QUICK_TIMEOUT_S):
                async for line in self._call(node, rpc_request):
                    lines = [*lines[:1], line]
        return lines

    async def fetch_stats(self, service: ServiceId) -> tuple[ReplicaStatsInfo, ...]:
        """Return the resource usage of each replica, omitting nodes that do not respond."""

        async def one(node: NodeId) -> list[ReplicaStatsInfo]:
            with contextlib.suppress(TimeoutError, CollaError):
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    lines = self._call(node, ReplicaRpcRequest(service, "stats"))
                    return [line.stats async for line in lines if line.stats]
            return []

        found = await asyncio.gather(*map(one, self._list_replica_nodes(service)))
        return tuple(report for reports in found for report in reports)

    async def exec_command(
        self,
        service: ServiceId,
        command: tuple[str, ...],
        timeout_s: float,
        node_name: str,
        container: str = "",
    ) -> AsyncIterator[ServiceExecOutput]:
        """Run a command in a replica and yield its output, followed by its exit code or an error.

        Args:
            node_name: The node to run on, or "" for any node that has a replica.
        Raises:
            CollaError: `not_running` if there is no such replica, or `bad_command` if the command is empty or
                too long.
        """
        rpc_request = ReplicaRpcRequest(
            service, "exec", command=command, timeout_s=timeout_s, container=container
        )
        if not command or len(msgspec.json.encode(rpc_request)) >= REQUEST_BYTES_MAX:
            raise CollaError(
                "bad_command", "The command is empty or too long.", "Put a long command into a script file."
            )
        node = self.choose_node(service, node_name)
        ended = False
        try:
            async for line in self._call(node, rpc_request):
                if line.output is not None:
                    ended = line.output.exit_code is not None
                    yield line.output
            if not ended:
                raise CollaError(
                    "unreachable",
                    "The node stopped responding.",
                    "The command may have run in part. Check its effects before you repeat it.",
                )
        except CollaError as error:
            yield ServiceExecOutput(self._core().node_name(node), error=str(error))

    async def start_job(self, service: ServiceId, job: str) -> tuple[NodeId, int]:
        """Have a node with a replica start a scheduled job now, and return that node and the run's token.

        Raises:
            CollaError: `not_running`, `unreachable`, or the reason why the node refused.
        """
        node, token = self.choose_node(service, ""), None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(JOB_START_TIMEOUT_S):
                async for line in self._call(node, ReplicaRpcRequest(service, "job", job=job)):
                    token = line.job_run
        if token is None:
            hint = "The job may have started. Run `colla job history SERVICE` to find out."
            raise CollaError("unreachable", "The node stopped responding.", hint)
        return node, token

    def _allows_exec(self, node: NodeId) -> bool:
        entry = self._core().presence.entry(node)
        is_local = node == self._core().identity.node
        return is_local or (entry is not None and entry.announcement.contribution.allows_exec)

    def choose_node(self, service: ServiceId, node_name: str) -> NodeId:
        """Return the named node, or any node with a replica, preferring one that would run a command."""
        for node in sorted(self._list_replica_nodes(service), key=lambda one: not self._allows_exec(one)):
            if node_name in ("", self._core().node_name(node)):
                return node
        what = f"on {node_name}" if node_name else "anywhere"
        raise CollaError(
            "not_running",
            f"No replica of the service is running {what}.",
            "Run `colla ps` to see where its replicas run.",
        )

    def _list_replica_nodes(self, service: ServiceId) -> list[NodeId]:
        """Return the nodes that run replicas of the service, this node first."""
        core = self._core()
        me = core.identity.node
        others = [location.node for location in core.user.locations(service) if location.node != me]
        return list(dict.fromkeys([me, *others] if self._replicas.list_for_service(service) else others))

    def _query_new_nodes(
        self,
        rpc_request: ReplicaRpcRequest,
        readers: dict[NodeId, asyncio.Task[None]],
        queue: asyncio.Queue[tuple[NodeId, ReplicaRpcFrame | None]],
        more: Sequence[NodeId] = (),
    ) -> None:
        for node in (*self._list_replica_nodes(rpc_request.service), *more):
            if node not in readers:
                readers[node] = spawn_linked(self._read_into_queue(node, rpc_request, queue))

    async def _read_into_queue(
        self,
        node: NodeId,
        rpc_request: ReplicaRpcRequest,
        queue: asyncio.Queue[tuple[NodeId, ReplicaRpcFrame | None]],
    ) -> None:
        try:
            async for line in self._call(node, rpc_request):
                await queue.put((node, line))
        except CollaError as error:
            name = self._core().node_name(node)
            note = ServiceLogLine(
                node=name, replica="", number=0, at_s=0.0, stream="note", text=error.message
            )
            await queue.put((node, ReplicaRpcFrame(log=note)))
        await queue.put((node, None))

    async def _collect_backlog(
        self,
        readers: dict[NodeId, asyncio.Task[None]],
        queue: asyncio.Queue[tuple[NodeId, ReplicaRpcFrame | None]],
    ) -> list[ServiceLogLine]:
        """Collect past log lines until every node has sent its backlog or the timeout expires."""
        backlog: list[ServiceLogLine] = []
        waited = dict.fromkeys(readers)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                while waited:
                    node, line = await queue.get()
                    if line is not None and line.log is not None:
                        backlog.append(line.log)
                    elif line is None or line.live:
                        waited.pop(node, None)
                    if line is None:
                        readers.pop(node)
        return backlog

    async def _call(self, node: NodeId, rpc_request: ReplicaRpcRequest) -> AsyncIterator[ReplicaRpcFrame]:
        """Send a request to a local or remote node and yield its response frames.

        Raises:
            CollaError: `unreachable`, or the reason why the node rejected the request.
        """
        if node == self._core().identity.node:
            async for line in self._handle_locally(node, rpc_request):
                yield line
            return
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                stream = await self._links.open_stream(node, REPLICA_RPC_STREAM)
        except (LinkError, TimeoutError) as error:
            reason = str(error) or "timed out"
            raise CollaError(
                "unreachable",
                f"The node is not responding: {reason}.",
                "Check that it is online with `colla node ls`, then try again.",
            ) from None
        try:
            await stream.write(msgspec.json.encode(rpc_request) + b"\n")
            async for raw in read_lines(stream, LINE_BYTES_MAX):
                line = msgspec.json.decode(raw, type=ReplicaRpcFrame)
                if line.error:
                    raise CollaError(line.error_code or "failed", line.error)
                yield line
        except (LinkError, ValueError, *DECODE_ERRORS) as error:
            raise CollaError(
                "unreachable",
                f"The node stopped responding: {error}.",
                "Check that it is online with `colla node ls`, then try again.",
            ) from None
        finally:
            await stream.abort()

    # -- server ---------------------------------------------------------------------------------------------

    async def serve(self, peer: NodeId, stream: LinkStream) -> None:
        """Answer another node's request about local replicas: logs, stats, exec, failures or capacity.

        Any member may ask for the capacity. The other requests are refused unless `peer` belongs to the
        service's owner or an administrator, and exec also needs the consent of this node's owner. If the peer
        disconnects, the response and any running command end.
        """
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                raw = await anext(read_lines(stream, REQUEST_BYTES_MAX), b"")
            rpc_request = msgspec.json.decode(raw, type=ReplicaRpcRequest)
        except (LinkError, TimeoutError, ValueError, *DECODE_ERRORS):
            await stream.abort()  # The request was missing or malformed.
            return
        writer_task = spawn_awaited(self._write_response(stream, peer, rpc_request))
        # The client sends nothing more, so this read completes only when it disconnects.
        disconnect_task = spawn_awaited(stream.read(1))
        try:
            await asyncio.wait({writer_task, disconnect_task}, return_when=asyncio.FIRST_COMPLETED)
            if writer_task.done() and not writer_task.cancelled():  # An eviction cancels the task.
                writer_task.result()
        finally:
            for each in (writer_task, disconnect_task):
                each.cancel()
            await asyncio.gather(writer_task, disconnect_task, return_exceptions=True)
            await stream.abort()

    async def _write_response(self, stream: LinkStream, peer: NodeId, rpc_request: ReplicaRpcRequest) -> None:
        with contextlib.suppress(LinkError):
            try:
                if refusal := self._rejection_reason(peer, rpc_request):
                    raise CollaError("not_allowed", refusal)
                with self.hold_slot(peer, rpc_request.method):
                    async for line in self._handle_locally(peer, rpc_request):
                        await stream.write(msgspec.json.encode(line) + b"\n")
            except CollaError as error:
                frame = ReplicaRpcFrame(error=str(error), error_code=error.code)
                await stream.write(msgspec.json.encode(frame) + b"\n")
            await stream.finish()
            # Wait for the peer to read everything and disconnect, which cancels this task.
            await asyncio.sleep(RESPONSE_TIMEOUT_S)

    def _rejection_reason(self, peer: NodeId, rpc_request: ReplicaRpcRequest) -> str:
        core, is_exec = self._core(), rpc_request.method == "exec"
        service, member = core.catalog.service(rpc_request.service), core.membership.owner_of(peer)
        owns = (
            service is not None and member is not None and may_change(core.membership, member, service.owner)
        )
        if rpc_request.method == "job":
            # A job's command is part of the specification, so starting it needs no consent to exec.
            is_delegate = service and member and may_change(core.membership, member, *service.delegates)
            return "" if owns or is_delegate else "Only those who may change the service may start its jobs."
        if not owns and (rpc_request.method not in ("capacity", "readiness") or member is None):
            if is_exec:
                return "Only the service's owner and administrators may run commands in its replicas."
            return "Only the service's owner and administrators may read its logs and stats from other nodes."
        if is_exec and not core.contribution.allows_exec:
            return (
                "The owner of this node does not allow others to run commands in replicas. To allow it, run "
                f"`colla node contribute --exec` on {core.node_name(core.identity.node)}."
            )
        return ""

    @contextlib.contextmanager
    def hold_slot(self, peer: NodeId, method: str) -> Iterator[None]:
        """Count an authorized request against its member's share. An eviction cancels the calling task."""
        task = asyncio.current_task()
        assert task is not None
        slot = self._pools[method].acquire((self._core().membership.owner_of(peer),), task.cancel)
        if slot is None:
            what = "is running too many commands" if method == "exec" else "is handling too many requests"
            raise CollaError("busy", f"This node {what} at once. Try again later.")
        try:
            yield
        finally:
            slot.release()

    async def _handle_locally(
        self, caller: NodeId, rpc_request: ReplicaRpcRequest
    ) -> AsyncIterator[ReplicaRpcFrame]:
        """Yield the response frames for this node's replicas. Raises `CollaError` on failure."""
        core = self._core()
        name = core.node_name(core.identity.node)
        if rpc_request.method == "capacity":
            yield ReplicaRpcFrame(capacity=core.executor.capacity_for_update(rpc_request.service))
            return
        if rpc_request.method == "readiness":
            yield ReplicaRpcFrame(readiness=self._report_readiness())
            return
        if rpc_request.method == "release":
            service = core.catalog.service(rpc_request.service)
            release_id = service.release.id if service else 0
            for stored in await asyncio.to_thread(self.read_release_output, rpc_request.service, release_id):
                if stored.number > rpc_request.lines:
                    yield ReplicaRpcFrame(log=stored)
            return
        if rpc_request.method == "failures":
            for failure in self._replicas.list_failures(rpc_request.service):
                yield ReplicaRpcFrame(failure=failure)
            return
        if rpc_request.method == "job":
            yield ReplicaRpcFrame(job_run=await self._start_job(rpc_request.service, rpc_request.job))
            return
        found = self._replicas.list_for_service(rpc_request.service)
        capable = [
            (replica, client) for replica, client in found if rpc_request.method in client.info.capabilities
        ]
        if rpc_request.method == "exec" and not found:
            raise CollaError(
                "not_running",
                "The service no longer has a replica on this node.",
                "Run `colla ps` to see where its replicas run.",
            )
        if rpc_request.method == "exec" and not capable:
            raise CollaError(
                "not_supported",
                "The service's execution environment does not support exec.",
                "Use `colla logs SERVICE` to inspect the service instead.",
            )
        for replica, client in capable:
            match rpc_request.method:
                case "exec":
                    await self._submit(AuditExec(caller, rpc_request.service, rpc_request.command))
                    request = ReplicaExecRequest(
                        command=rpc_request.command,
                        timeout_s=rpc_request.timeout_s,
                        container=rpc_request.container,
                    )
                    async for output in client.exec(replica, request):
                        yield ReplicaRpcFrame(output=ServiceExecOutput(name, output.text, output.exit_code))
                    return  # During an update, the node can have a second replica.
                case "stats":
                    used = await client.stats(replica)
                    figures = (used.cpu_seconds, used.memory_bytes, used.processes, used.unpersisted_files)
                    yield ReplicaRpcFrame(stats=ReplicaStatsInfo(name, replica.hex(), *figures))
                case "logs":
                    buffered = [line async for line in client.logs(replica)]
                    for line in buffered[max(0, len(buffered) - min(rpc_request.lines, LINES_MAX)) :]:
                        yield _make_log_frame(name, replica, line)
                    if rpc_request.follow:
                        yield ReplicaRpcFrame(live=True)
                        after = buffered[-1].number if buffered else 0
                        async for line in client.logs(replica, follow=True, after=after):
                            yield _make_log_frame(name, replica, line)


def _format_failure_lines(name: str, failure: ReplicaFailureRecord) -> list[ServiceLogLine]:
    texts = (*failure.lines, f"[colla] version {failure.version}: {failure.text}")
    return [ServiceLogLine(name, failure.replica.hex(), 0, failure.at_s, "stderr", text) for text in texts]


def _make_log_frame(name: str, replica: ReplicaId, line: ReplicaLogLine) -> ReplicaRpcFrame:
    return ReplicaRpcFrame(
        log=ServiceLogLine(name, replica.hex(), line.number, line.at, line.stream, line.text)
    )


async def read_lines(stream: LinkStream, bytes_max: int) -> AsyncIterator[bytes]:
    """Yield the lines of a stream. Raises `ValueError` if one exceeds `bytes_max`, or `LinkError`."""
    rest = b""
    while data := await stream.read(64 << 10):
        *whole, rest = (rest + data).split(b"\n")
        if len(rest) > bytes_max:
            raise ValueError("a line is too long")
        for line in whole:
            yield line
