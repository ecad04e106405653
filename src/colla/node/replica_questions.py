"""Questions to the computers that run replicas: what those write, what they use, how they failed, commands beside them; and what room is left, which any member may know.

A question travels on a stream of its own to a node that runs a replica of the service, and is answered in lines of
JSON; the answers of several are merged here. Who may change a service (its owner, an administrator) may ask; commands
need the leave of the computer's owner, too, and that owner may ask about all that runs there. Back-pressure goes the
whole way: a reader that is slow slows the streams, and what a replica writes meanwhile is bounded on its computer's
disk, where the oldest lines go first. Who hangs up ends the answer, and with it the command.
No command runs before its trace is on this computer's disk.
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
"""Lines of the past that one computer tells."""
ANSWERS_MAX: Final = {"logs": 16, "stats": 16, "exec": 8, "endings": 16, "room": 16}
"""Questions of others that a node answers at the same time."""
ANSWER_S: Final = 5.0
"""How long a computer has to begin, and to tell its past."""
BRIEF_S: Final = 2.0
"""How long a computer has for what it knows by heart."""
QUEUE_LINES: Final = 256
"""Lines that wait for a reader, before the streams wait."""
LOOK_AGAIN_S: Final = 2.0
"""How often a follower looks for replicas that came."""


class Question(msgspec.Struct, frozen=True, omit_defaults=True):
    """What is asked of one computer about its replicas of a service."""

    service: ServiceId
    what: Literal["logs", "stats", "exec", "endings", "room"]
    lines: int = 0
    follow: bool = False
    command: tuple[str, ...] = ()
    timeout_s: float = 0.0
    container: str = ""


class Line(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of an answer. `live` ends the past of logs that go on; `problem` tells why there is no answer, or no more."""

    log: LogLineReport | None = None
    stats: ReplicaStatsReport | None = None
    output: ExecOutputReport | None = None
    live: bool = False
    problem: str = ""
    ending: Ending | None = None
    room: Capacity | None = None


class ReplicaQuestions:
    """Asks, and answers what others ask."""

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

    # -- asking ---------------------------------------------------------------------------------------------

    async def logs(
        self,
        service: ServiceId,
        lines: int,
        *,
        follow: bool,
        unready: Sequence[NodeId] = (),
        failed: Sequence[NodeId] = (),
    ) -> AsyncIterator[LogLineReport]:
        """The newest lines of all replicas in the order of their times, then with `follow` those to come.

        Also of those that start on `unready`, and the last lines of those that have `failed` there.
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
        """How its replicas failed on these computers; nothing of those that do not say."""
        answers = await asyncio.gather(*(self._briefly(node, Question(service, "endings")) for node in nodes))
        return {
            node: [line.ending for line in lines if line.ending]
            for node, lines in zip(nodes, answers, strict=True)
        }

    async def room(self, service: ServiceId, node: NodeId) -> Capacity | None:
        """What a new version of the service would find on that computer; None if it does not say."""
        return next((line.room for line in await self._briefly(node, Question(service, "room"))), None)

    async def _briefly(self, node: NodeId, question: Question) -> list[Line]:
        lines: list[Line] = []
        with contextlib.suppress(TimeoutError, CollaError):
            async with asyncio.timeout(BRIEF_S):
                async for line in self._answer_of(node, question):
                    lines = [*lines[:1], line]
        return lines

    async def stats(self, service: ServiceId) -> tuple[ReplicaStatsReport, ...]:
        """What each replica uses now; those whose computer does not say are left out."""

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
        """What the command writes, then its code or the problem, on the computer called `where` (empty: any with a replica).

        Raises `CollaError`: `not_running`, and `bad_command` when the question is too long.
        """
        question = Question(service, "exec", command=command, timeout_s=timeout_s, container=container)
        if not command or len(msgspec.json.encode(question)) >= QUESTION_BYTES_MAX:
            raise CollaError("bad_command", "The command is missing or too long.", "Put it into a file.")
        node = self._choose(service, where)
        ended = False
        try:
            async for line in self._answer_of(node, question):
                if line.output is not None:
                    ended = line.output.code is not None
                    yield line.output
            if not ended:
                raise CollaError("unreachable", "It stopped answering.")
        except CollaError as error:
            yield ExecOutputReport(self._core().node_name(node), problem=str(error))

    def _choose(self, service: ServiceId, where: str) -> NodeId:
        """This computer first."""
        for node in self._nodes(service):
            if where in ("", self._core().node_name(node)):
                return node
        what = f"on {where}" if where else "anywhere"
        raise CollaError("not_running", f"No replica of it runs {what}.", "`colla ps` says where they run.")

    def _nodes(self, service: ServiceId) -> list[NodeId]:
        """Where replicas of it run, this computer first."""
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
        """What is told until each is live or has ended, or takes too long."""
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
        """The lines of one computer, this one or another. Raises `CollaError`: `unreachable`, or why it does not answer."""
        if node == self._core().identity.node:
            async for line in self._answer(node, question):
                yield line
            return
        try:
            async with asyncio.timeout(ANSWER_S):
                stream = await self._links.open_stream(node, QUESTION_STREAM)
        except (LinkError, TimeoutError) as error:
            why = str(error) or "no answer in time"
            raise CollaError("unreachable", f"It does not answer: {why}.") from None
        try:
            await stream.write(msgspec.json.encode(question) + b"\n")
            async for raw in _lines(stream, LINE_BYTES_MAX):
                line = msgspec.json.decode(raw, type=Line)
                if line.problem:
                    raise CollaError("not_allowed", line.problem)
                yield line
        except (LinkError, ValueError, *UNDECODABLE) as error:
            raise CollaError("unreachable", f"It stopped answering: {error}.") from None
        finally:
            await stream.abort()

    # -- answering ------------------------------------------------------------------------------------------

    async def serve(self, peer: NodeId, stream: LinkStream) -> None:
        """Answer one question of a peer, for as long as it listens."""
        try:
            async with asyncio.timeout(ANSWER_S):
                raw = await anext(_lines(stream, QUESTION_BYTES_MAX), b"")
            question = msgspec.json.decode(raw, type=Question)
        except (LinkError, TimeoutError, ValueError, *UNDECODABLE):
            await stream.abort()  # It asked nothing that can be answered.
            return
        self._answering[question.what] += 1
        telling = asyncio.ensure_future(self._tell(stream, peer, question))
        # Nothing more is said by who asks: the end of that direction, or of the link, means that nobody listens.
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
            # Until the peer has it all and hangs up.
            await asyncio.sleep(ANSWER_S)

    def _refusal(self, peer: NodeId, question: Question) -> str:
        core, executes = self._core(), question.what == "exec"
        service, member = core.catalogue.service(question.service), core.membership.owner_of(peer)
        owns = (
            service is not None and member is not None and may_change(core.membership, member, service.owner)
        )
        if not owns and (question.what != "room" or member is None):
            if executes:
                return "Only the service's owner and administrators run commands beside its replicas."
            return (
                "Only the service's owner and administrators see what its replicas write and use elsewhere."
            )
        if executes and not core.contribution.lets_exec:
            return "The owner of this computer does not let others run commands beside replicas."
        if self._answering[question.what] > ANSWERS_MAX[question.what]:
            what = "runs too many commands" if executes else "answers too many questions"
            return f"This computer {what} at once."
        return ""

    async def _answer(self, asker: NodeId, question: Question) -> AsyncIterator[Line]:
        """About the replicas of this computer. Raises `CollaError`."""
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
            raise CollaError("not_running", "No replica of it runs here any more.")
        if question.what == "exec" and not able:
            raise CollaError("not_supported", "Its environment runs no commands beside replicas.")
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
    """The lines of a stream. Raises `ValueError` when one is longer than `bytes_max`, `LinkError`."""
    rest = b""
    while data := await stream.read(64 << 10):
        *whole, rest = (rest + data).split(b"\n")
        if len(rest) > bytes_max:
            raise ValueError("a line is too long")
        for line in whole:
            yield line
