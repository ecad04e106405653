"""Logs, stats and exec for replicas across nodes, with the permissions that each needs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from link_streams import MemoryStream, stream_pair

from colla.client.types import ExecOutputReport, ReplicaStatsReport
from colla.core.contract.roles import Role
from colla.core.contract.views import MemberInfo
from colla.environments.protocol import ExecOutput, ExecRequest, LogLine, ReplicaStats
from colla.model.contribution import Contribution
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ReplicaId, ServiceId
from colla.node.links import LinkError
from colla.node.replica_questions import ReplicaQuestions

SERVICE, REPLICA = ServiceId(b"s" * 16), ReplicaId(b"r" * 16)
ANNA, BEN = MemberId(b"anna"), MemberId(b"ben")
LETS_EXEC = Contribution(exec=True)


class Program:
    """An environment with one replica that logs a line at each given time, then the lines put in `more`."""

    info = SimpleNamespace(capabilities=("logs", "stats", "exec"))

    def __init__(self, *times: float) -> None:
        self.times = times
        self.more: asyncio.Queue[str] = asyncio.Queue()
        self.followed = asyncio.Event()
        self.left = asyncio.Event()

    async def logs(self, replica: ReplicaId, follow: bool = False, after: int = 0) -> AsyncIterator[LogLine]:
        if not follow:
            for number, at in enumerate(self.times, 1):
                yield LogLine(number=number, at=at, stream="stdout", text=f"at {at}")
            return
        self.followed.set()
        try:
            while True:
                after += 1
                yield LogLine(number=after, at=99.0, stream="stdout", text=await self.more.get())
        finally:
            self.left.set()

    async def stats(self, replica: ReplicaId) -> ReplicaStats:
        return ReplicaStats(replica=replica.hex(), cpu_seconds=1.5, memory_bytes=7, processes=2)

    async def exec(self, replica: ReplicaId, request: ExecRequest) -> AsyncIterator[ExecOutput]:
        yield ExecOutput(text=" ".join(request.command))
        yield ExecOutput(code=3)


class Group:
    """Named nodes, each with an owner and optionally a replica of Anna's service."""

    def __init__(self) -> None:
        self.owners: dict[NodeId, MemberId] = {}
        self.asking: dict[str, ReplicaQuestions] = {}
        self.programs: dict[NodeId, Program] = {}
        self.serving: list[asyncio.Task[None]] = []

    def add(
        self, name: str, owner: MemberId, program: Program | None = None, gives: Contribution = LETS_EXEC
    ) -> None:
        me = NodeId(name.encode())
        self.owners[me] = owner
        if program is not None:
            self.programs[me] = program
        core: Any = SimpleNamespace(
            identity=SimpleNamespace(node=me),
            node_name=lambda node: node.decode(),
            contribution=gives,
            catalogue=SimpleNamespace(
                service=lambda service: SimpleNamespace(owner=ANNA) if service == SERVICE else None
            ),
            membership=SimpleNamespace(
                owner_of=self.owners.get, member=lambda member: MemberInfo(member, "", Role.MEMBER, 1)
            ),
            user=SimpleNamespace(
                locations=lambda service: [SimpleNamespace(node=one) for one in self.programs]
            ),
        )
        links: Any = SimpleNamespace(open_stream=lambda node, kind: self.open_stream(me, node))
        replicas: Any = SimpleNamespace(
            of=lambda service: [(REPLICA, self.programs[me])] if me in self.programs else []
        )
        self.asking[name] = ReplicaQuestions(lambda: core, links, replicas, self.trace)

    async def trace(self, request: Any) -> None:
        if "untraced" in request.command:
            raise CollaError("disk_full", "The disk is full.")

    async def open_stream(self, asker: NodeId, node: NodeId) -> MemoryStream:
        if node.decode() not in self.asking:
            raise LinkError("nobody is there")
        near, far = stream_pair()
        self.serving.append(asyncio.create_task(self.asking[node.decode()].serve(asker, far)))
        return near


@pytest.fixture
async def group() -> AsyncIterator[Group]:
    made = Group()
    yield made
    # Every handler must end by itself once its client is gone.
    await asyncio.gather(*made.serving)


async def test_the_newest_lines_of_all_replicas_come_in_the_order_of_their_times(group: Group) -> None:
    group.add("a", ANNA, Program(1.0, 4.0))
    group.add("b", BEN, Program(2.0, 3.0, 5.0))
    told = [line async for line in group.asking["a"].logs(SERVICE, 4, follow=False)]
    assert [(line.node, line.at_s) for line in told] == [("b", 2.0), ("b", 3.0), ("a", 4.0), ("b", 5.0)]


async def test_who_follows_hears_what_comes_and_who_leaves_ends_the_answer(group: Group) -> None:
    there = Program(1.0)
    group.add("a", ANNA)
    group.add("b", BEN, there)
    following = group.asking["a"].logs(SERVICE, 10, follow=True)
    assert (await anext(following)).text == "at 1.0"
    coming = asyncio.ensure_future(anext(following))
    await there.followed.wait()
    there.more.put_nowait("news")
    assert (await coming).text == "news"
    await following.aclose()  # type: ignore[attr-defined]
    await there.left.wait()


async def test_strangers_are_told_why_they_hear_nothing(group: Group) -> None:
    group.add("a", ANNA, Program(1.0))
    group.add("b", BEN, Program(2.0))
    told = [line async for line in group.asking["b"].logs(SERVICE, 10, follow=False)]
    (note,) = [line for line in told if line.stream == "note"]
    assert note.node == "a" and "owner and administrators see" in note.text
    assert [line.text for line in told if line is not note] == ["at 2.0"], "what runs here is shown anyway"


async def test_figures_of_those_that_answer(group: Group) -> None:
    group.add("a", ANNA, Program())
    group.add("b", BEN, Program())
    group.programs[NodeId(b"gone")] = Program()
    used = await group.asking["a"].stats(SERVICE)
    assert used == tuple(ReplicaStatsReport(name, REPLICA.hex(), 1.5, 7, 2) for name in ("a", "b"))


async def run(group: Group, asker: str, where: str = "") -> list[ExecOutputReport]:
    return [output async for output in group.asking[asker].run(SERVICE, ("ls", "-l"), 5.0, where)]


async def test_a_command_runs_beside_the_replica_that_was_named(group: Group) -> None:
    group.add("a", ANNA, Program())
    group.add("b", BEN, Program())
    for where, node in (("", "a"), ("b", "b")):
        assert await run(group, "a", where) == [
            ExecOutputReport(node, "ls -l"),
            ExecOutputReport(node, code=3),
        ]
    with pytest.raises(CollaError, match="No replica of it runs on c"):
        await run(group, "a", "c")


async def test_a_command_needs_the_leave_of_both_owners(group: Group) -> None:
    group.add("a", ANNA)
    group.add("b", BEN, Program(), Contribution())
    (refused,) = await run(group, "a")
    assert "does not let others run commands" in refused.problem
    group.add("c", MemberId(b"cem"))
    (refused,) = await run(group, "c")
    assert "owner and administrators run commands" in refused.problem


async def test_whoever_asks_nothing_is_hung_up(group: Group) -> None:
    group.add("a", ANNA)
    for nonsense in (b"{}\n", b"x" * 70_000, b'{"service":"","what":"all"}\n'):
        near, far = stream_pair()
        await near.write(nonsense)
        await group.asking["a"].serve(NodeId(b"b"), far)
        with pytest.raises(LinkError):
            await near.read(1)


async def test_no_command_runs_without_its_trace(group: Group) -> None:
    group.add("a", ANNA)
    group.add("b", BEN, Program())
    (output,) = [line async for line in group.asking["a"].run(SERVICE, ("untraced",), 5.0, "")]
    assert "disk is full" in output.problem and not output.text
