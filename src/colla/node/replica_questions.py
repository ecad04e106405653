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
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, Literal

import msgspec

from colla.client.types import ExecOutputReport, LogLineReport, ReplicaStatsReport
from colla.core.node import Core
from colla.core.services.catalogue import may_change
from colla.core.services.messages import Capacity
from colla.core.talk.happenings import TraceCommand
from colla.environments.protocol import ExecRequest, LogLine
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import NodeId, ReplicaId, ServiceId
from colla.node.links import LinkError, Links, LinkStream
from colla.node.replicas import Ending, Replicas

QUESTION_STREAM: Final = "question"
QUESTION_BYTES_MAX: Final = 64 << 10
LINE_BYTES_MAX: Final = 256 << 10
LINES_MAX: Final = 1000
"""Limit on the past log lines that one node returns per replica."""
ANSWERS_MAX: Final = {"logs": 16, "stats": 16, "exec": 8, "endings": 16, "room": 16}
"""Limit on the concurrent requests from other nodes, per method."""
ANSWER_S: Final = 5.0
"""How long a node may take to start responding and to send its past log lines."""
BRIEF_S: Final = 2.0
"""The timeout for requests that a node can answer from memory."""
QUEUE_LINES: Final = 256
"""How many lines are buffered for a reader before backpressure applies."""
LOOK_AGAIN_S: Final = 2.0
"""How often a followed log stream checks for new replicas."""


class Question(msgspec.Struct, frozen=True, omit_defaults=True):
    """A request to one node about its replicas of a service."""

    service: ServiceId
    what: Literal["logs", "stats", "exec", "endings", "room"]
    lines: int = 0
    follow: bool = False
    command: tuple[str, ...] = ()
    timeout_s: float = 0.0
    container: str = ""


class Line(msgspec.Struct, frozen=True, omit_defaults=True):
    """One JSON line of an RPC response.

    `live` marks the end of the past lines in a followed log. `error` says why the response failed.
    """

    log: LogLineReport | None = None
    stats: ReplicaStatsReport | None = None
    output: ExecOutputReport | None = None
    live: bool = False
    problem: str = ""
    ending: Ending | None = None
    room: Capacity | None = None


class ReplicaQuestions:
    """The client and server for RPCs about replicas: logs, stats, exec, failures and capacity."""

    def __init__(
        self,
        core: Callable[[], Core],
        links: Links,
        replicas: Replicas,
        ask: Callable[[TraceCommand], Awaitable[object]],
    ) -> None:
        self._ask = ask
        self._core = core
        self._links = links
        self._replicas = replicas
        self._answering: Counter[str] = Counter()

    # -- client ---------------------------------------------------------------------------------------------

    async def logs(
        self,
        service: ServiceId,
        lines: int,
        *,
        follow: bool,
        unready: Sequence[NodeId] = (),
        failed: Sequence[NodeId] = (),
    ) -> AsyncIterator[LogLineReport]:
        """Yield the last `lines` log lines of all replicas in time order, then new ones if `follow`.

        Args:
            unready: Additional nodes to query, whose replicas are still starting.
            failed: Nodes to ask for the last output of failed replicas.
        """
        queue: asyncio.Queue[tuple[NodeId, Line | None]] = asyncio.Queue(QUEUE_LINES)
        question = Question(service, "logs", min(lines, LINES_MAX), follow)
        asked: dict[NodeId, asyncio.Task[None]] = {}
        try:
            self._ask_new(question, asked, queue, unready)
            past = await self._past(asked, queue)
            for node, endings in (await self.endings(service, failed)).items():
                past += [line for one in endings for line in _last_lines(self._core().node_name(node), one)]
            for told in sorted(past, key=lambda told: told.at_s)[max(0, len(past) - lines) :]:
                yield told
            while follow:
                with contextlib.suppress(TimeoutError):
                    node, line = await asyncio.wait_for(queue.get(), LOOK_AGAIN_S)
                    if line is None:
                        asked.pop(node)
                    elif line.log is not None:
                        yield line.log
                self._ask_new(msgspec.structs.replace(question, lines=LINES_MAX), asked, queue)
        finally:
            for reading in asked.values():
                reading.cancel()
            await asyncio.gather(*asked.values(), return_exceptions=True)

    async def endings(self, service: ServiceId, nodes: Sequence[NodeId]) -> dict[NodeId, list[Ending]]:
        """Return the service's recent replica failures on each node; empty for nodes that do not respond."""
        answers = await asyncio.gather(*(self._briefly(node, Question(service, "endings")) for node in nodes))
        return {
            node: [line.ending for line in lines if line.ending]
            for node, lines in zip(nodes, answers, strict=True)
        }

    async def room(self, service: ServiceId, node: NodeId) -> Capacity | None:
        """Return the capacity that `node` has for a new version of the service, or None without a
        response.
        """
        return next((line.room for line in await self._briefly(node, Question(service, "room"))), None)

    async def _briefly(self, node: NodeId, question: Question) -> list[Line]:
        lines: list[Line] = []
        with contextlib.suppress(TimeoutError, CollaError):
            async with asyncio.timeout(BRIEF_S):
                async for line in self._answer_of(node, question):
                    lines = [*lines[:1], line]
        return lines

    async def stats(self, service: ServiceId) -> tuple[ReplicaStatsReport, ...]:
        """Return the resource usage of each replica, omitting nodes that do not respond."""

        async def one(node: NodeId) -> list[ReplicaStatsReport]:
            with contextlib.suppress(TimeoutError, CollaError):
                async with asyncio.timeout(ANSWER_S):
                    lines = self._answer_of(node, Question(service, "stats"))
                    return [line.stats async for line in lines if line.stats]
            return []

        found = await asyncio.gather(*map(one, self._nodes(service)))
        return tuple(report for reports in found for report in reports)

    async def run(
        self, service: ServiceId, command: tuple[str, ...], timeout_s: float, where: str, container: str = ""
    ) -> AsyncIterator[ExecOutputReport]:
        """Run a command in a replica and yield its output, followed by its exit code or an error.

        Args:
            node_name: The node to run on, or "" for any node that has a replica.
        Raises:
            CollaError: `not_running` if there is no such replica, or `bad_command` if the command is empty or
                too long.
        """
        question = Question(service, "exec", command=command, timeout_s=timeout_s, container=container)
        if not command or len(msgspec.json.encode(question)) >= QUESTION_BYTES_MAX:
            raise CollaError("bad_command", "The command is empty or too long.", "Put a long command into a script file.")
        node = self._choose(service, where)
        ended = False
        try:
            async for line in self._answer_of(node, question):
                if line.output is not None:
                    ended = line.output.code is not None
                    yield line.output
            if not ended:
                raise CollaError("unreachable", "The node stopped responding.")
        except CollaError as error:
            yield ExecOutputReport(self._core().node_name(node), problem=str(error))

    def _choose(self, service: ServiceId, where: str) -> NodeId:
        """Return the named node, or any node with a replica, preferring this node."""
        for node in self._nodes(service):
            if where in ("", self._core().node_name(node)):
                return node
        what = f"on {where}" if where else "anywhere"
        raise CollaError("not_running", f"No replica of the service is running {what}.", "Run `colla ps` to see where its replicas run.")

    def _nodes(self, service: ServiceId) -> list[NodeId]:
        """Return the nodes that run replicas of the service, this node first."""
        core = self._core()
        me = core.identity.node
        others = [location.node for location in core.user.locations(service) if location.node != me]
        return list(dict.fromkeys([me, *others] if self._replicas.of(service) else others))

    def _ask_new(
        self,
        question: Question,
        asked: dict[NodeId, asyncio.Task[None]],
        queue: asyncio.Queue[tuple[NodeId, Line | None]],
        more: Sequence[NodeId] = (),
    ) -> None:
        for node in (*self._nodes(question.service), *more):
            if node not in asked:
                asked[node] = asyncio.create_task(self._read(node, question, queue))

    async def _read(
        self, node: NodeId, question: Question, queue: asyncio.Queue[tuple[NodeId, Line | None]]
    ) -> None:
        try:
            async for line in self._answer_of(node, question):
                await queue.put((node, line))
        except CollaError as error:
            name = self._core().node_name(node)
            note = LogLineReport(node=name, replica="", number=0, at_s=0.0, stream="note", text=error.message)
            await queue.put((node, Line(log=note)))
        await queue.put((node, None))

    async def _past(
        self, asked: dict[NodeId, asyncio.Task[None]], queue: asyncio.Queue[tuple[NodeId, Line | None]]
    ) -> list[LogLineReport]:
        """Collect past log lines until every node has sent its backlog or the timeout expires."""
        past: list[LogLineReport] = []
        waited = dict.fromkeys(asked)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                while waited:
                    node, line = await queue.get()
                    if line is not None and line.log is not None:
                        past.append(line.log)
                    elif line is None or line.live:
                        waited.pop(node, None)
                    if line is None:
                        asked.pop(node)
        return past

    async def _answer_of(self, node: NodeId, question: Question) -> AsyncIterator[Line]:
        """Send a request to a local or remote node and yield its response frames.

        Raises:
            CollaError: `unreachable`, or the reason why the node rejected the request.
        """
        if node == self._core().identity.node:
            async for line in self._answer(node, question):
                yield line
            return
        try:
            async with asyncio.timeout(ANSWER_S):
                stream = await self._links.open_stream(node, QUESTION_STREAM)
        except (LinkError, TimeoutError) as error:
            why = str(error) or "timed out"
            raise CollaError("unreachable", f"The node is not responding: {why}.") from None
        try:
            await stream.write(msgspec.json.encode(question) + b"\n")
            async for raw in _lines(stream, LINE_BYTES_MAX):
                line = msgspec.json.decode(raw, type=Line)
                if line.problem:
                    raise CollaError("not_allowed", line.problem)
                yield line
        except (LinkError, ValueError, *UNDECODABLE) as error:
            raise CollaError("unreachable", f"The node stopped responding: {error}.") from None
        finally:
            await stream.abort()

    # -- server ---------------------------------------------------------------------------------------------

    async def serve(self, peer: NodeId, stream: LinkStream) -> None:
        """Read one request from a peer's stream and respond until done or until the peer disconnects."""
        try:
            async with asyncio.timeout(ANSWER_S):
                raw = await anext(_lines(stream, QUESTION_BYTES_MAX), b"")
            question = msgspec.json.decode(raw, type=Question)
        except (LinkError, TimeoutError, ValueError, *UNDECODABLE):
            await stream.abort()  # The request was missing or malformed.
            return
        self._answering[question.what] += 1
        telling = asyncio.ensure_future(self._tell(stream, peer, question))
        # The client sends nothing more, so this read completes only when it disconnects.
        hearing = asyncio.ensure_future(stream.read(1))
        try:
            await asyncio.wait({telling, hearing}, return_when=asyncio.FIRST_COMPLETED)
            if telling.done():
                telling.result()
        finally:
            self._answering[question.what] -= 1
            for each in (telling, hearing):
                each.cancel()
            await asyncio.gather(telling, hearing, return_exceptions=True)
            await stream.abort()

    async def _tell(self, stream: LinkStream, peer: NodeId, question: Question) -> None:
        with contextlib.suppress(LinkError):
            try:
                if refusal := self._refusal(peer, question):
                    raise CollaError("not_allowed", refusal)
                async for line in self._answer(peer, question):
                    await stream.write(msgspec.json.encode(line) + b"\n")
            except CollaError as error:
                await stream.write(msgspec.json.encode(Line(problem=str(error))) + b"\n")
            await stream.finish()
            # Wait for the peer to read everything and disconnect, which cancels this task.
            await asyncio.sleep(ANSWER_S)

    def _refusal(self, peer: NodeId, question: Question) -> str:
        core, executes = self._core(), question.what == "exec"
        service, member = core.catalogue.service(question.service), core.membership.owner_of(peer)
        owns = (
            service is not None and member is not None and may_change(core.membership, member, service.owner)
        )
        if not owns and (question.what != "room" or member is None):
            if executes:
                return "Only the service's owner and administrators may run commands in its replicas."
            return (
                "Only the service's owner and administrators may read its logs and stats from other nodes."
            )
        if executes and not core.contribution.lets_exec:
            return "The owner of this node does not allow others to run commands in replicas."
        if self._answering[question.what] > ANSWERS_MAX[question.what]:
            what = "is running too many commands" if executes else "is handling too many requests"
            return f"This node {what} at once."
        return ""

    async def _answer(self, asker: NodeId, question: Question) -> AsyncIterator[Line]:
        """Yield the response frames for this node's replicas. Raises `CollaError` on failure."""
        core = self._core()
        name = core.node_name(core.identity.node)
        if question.what == "room":
            yield Line(room=core.executor.room_for(question.service))
            return
        if question.what == "endings":
            for ending in self._replicas.endings(question.service):
                yield Line(ending=ending)
            return
        found = self._replicas.of(question.service)
        able = [(replica, client) for replica, client in found if question.what in client.info.capabilities]
        if question.what == "exec" and not found:
            raise CollaError("not_running", "The service no longer has a replica on this node.")
        if question.what == "exec" and not able:
            raise CollaError("not_supported", "The service's execution environment does not support exec.")
        for replica, client in able:
            match question.what:
                case "exec":
                    await self._ask(TraceCommand(asker, question.service, question.command))
                    request = ExecRequest(
                        command=question.command, timeout_s=question.timeout_s, program=question.container
                    )
                    async for output in client.exec(replica, request):
                        yield Line(output=ExecOutputReport(name, output.text, output.code))
                case "stats":
                    used = await client.stats(replica)
                    figures = (used.cpu_seconds, used.memory_bytes, used.processes, used.unkept)
                    yield Line(stats=ReplicaStatsReport(name, replica.hex(), *figures))
                case "logs":
                    kept = [line async for line in client.logs(replica)]
                    for line in kept[max(0, len(kept) - min(question.lines, LINES_MAX)) :]:
                        yield _log(name, replica, line)
                    if question.follow:
                        yield Line(live=True)
                        after = kept[-1].number if kept else 0
                        async for line in client.logs(replica, follow=True, after=after):
                            yield _log(name, replica, line)


def _last_lines(name: str, ending: Ending) -> list[LogLineReport]:
    texts = (*ending.lines, f"[colla] version {ending.version}: {ending.text}")
    return [LogLineReport(name, ending.replica.hex(), 0, ending.at_s, "stderr", text) for text in texts]


def _log(name: str, replica: ReplicaId, line: LogLine) -> Line:
    return Line(log=LogLineReport(name, replica.hex(), line.number, line.at, line.stream, line.text))


async def _lines(stream: LinkStream, bytes_max: int) -> AsyncIterator[bytes]:
    """Yield the lines of a stream. Raises `ValueError` if one exceeds `bytes_max`, or `LinkError`."""
    rest = b""
    while data := await stream.read(64 << 10):
        *whole, rest = (rest + data).split(b"\n")
        if len(rest) > bytes_max:
            raise ValueError("a line is too long")
        for line in whole:
            yield line
