"""Logs, stats and exec for replicas across nodes, with the permissions that each needs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
from link_streams import MemoryStream, stream_pair

from colla.api.services import ReplicaStatsInfo, ServiceExecOutput
from colla.core.contract.roles import Role
from colla.core.contract.views import MemberInfo
from colla.environments.protocol import ReplicaExecOutput, ReplicaExecRequest, ReplicaLogLine, ReplicaStats
from colla.model.contribution import Contribution
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ReplicaId, ServiceId
from colla.model.release_phase import ReleasePhase
from colla.node.links import LinkError
from colla.node.replicas.rpc import ReplicaRpc, ReplicaRpcRequest

SERVICE, REPLICA = ServiceId(b"s" * 16), ReplicaId(b"r" * 16)
ANNA, BEN = MemberId(b"anna"), MemberId(b"ben")
LETS_EXEC = Contribution(exec=True)


class FakeEnvironment:
    """An environment with one replica that logs a line at each given time, then the lines put in `more`."""

    info = SimpleNamespace(capabilities=("logs", "stats", "exec"))

    def __init__(self, *times: float) -> None:
        self.times = times
        self.more: asyncio.Queue[str] = asyncio.Queue()
        self.followed = asyncio.Event()
        self.left = asyncio.Event()

    async def logs(
        self, replica: ReplicaId, follow: bool = False, after: int = 0
    ) -> AsyncIterator[ReplicaLogLine]:
        if not follow:
            for number, at in enumerate(self.times, 1):
                yield ReplicaLogLine(number=number, at=at, stream="stdout", text=f"at {at}")
            return
        self.followed.set()
        try:
            while True:
                after += 1
                yield ReplicaLogLine(number=after, at=99.0, stream="stdout", text=await self.more.get())
        finally:
            self.left.set()

    async def stats(self, replica: ReplicaId) -> ReplicaStats:
        return ReplicaStats(replica=replica.hex(), cpu_seconds=1.5, memory_bytes=7, processes=2)

    async def exec(self, replica: ReplicaId, request: ReplicaExecRequest) -> AsyncIterator[ReplicaExecOutput]:
        yield ReplicaExecOutput(text=" ".join(request.command))
        yield ReplicaExecOutput(exit_code=3)


class FakeCluster:
    """Named nodes, each with an owner and optionally a replica of Anna's service."""

    def __init__(self) -> None:
        self.owners: dict[NodeId, MemberId] = {}
        self.asking: dict[str, ReplicaRpc] = {}
        self.programs: dict[NodeId, FakeEnvironment] = {}
        self.serving: list[asyncio.Task[None]] = []

    def add(
        self,
        name: str,
        owner: MemberId,
        program: FakeEnvironment | None = None,
        gives: Contribution = LETS_EXEC,
    ) -> None:
        me = NodeId(name.encode())
        self.owners[me] = owner
        if program is not None:
            self.programs[me] = program
        core: Any = SimpleNamespace(
            identity=SimpleNamespace(node=me),
            node_name=lambda node: node.decode(),
            contribution=gives,
            presence=SimpleNamespace(entry=lambda node: None),
            catalog=SimpleNamespace(
                service=lambda service: (
                    SimpleNamespace(owner=ANNA, release=ReleasePhase()) if service == SERVICE else None
                )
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
            list_for_service=lambda service: [(REPLICA, self.programs[me])] if me in self.programs else []
        )
        self.asking[name] = ReplicaRpc(lambda: core, links, replicas, self.trace, AsyncMock())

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
async def group() -> AsyncIterator[FakeCluster]:
    made = FakeCluster()
    yield made
    # Every handler must end by itself once its client is gone.
    await asyncio.gather(*made.serving)


async def test_logs_of_all_replicas_are_merged_by_time(group: FakeCluster) -> None:
    group.add("a", ANNA, FakeEnvironment(1.0, 4.0))
    group.add("b", BEN, FakeEnvironment(2.0, 3.0, 5.0))
    told = [line async for line in group.asking["a"].stream_logs(SERVICE, 4, follow=False)]
    assert [(line.node, line.at_s) for line in told] == [("b", 2.0), ("b", 3.0), ("a", 4.0), ("b", 5.0)]


async def test_following_logs_streams_lines_until_client_leaves(group: FakeCluster) -> None:
    there = FakeEnvironment(1.0)
    group.add("a", ANNA)
    group.add("b", BEN, there)
    following = group.asking["a"].stream_logs(SERVICE, 10, follow=True)
    assert (await anext(following)).text == "at 1.0"
    coming = asyncio.ensure_future(anext(following))
    await there.followed.wait()
    there.more.put_nowait("news")
    assert (await coming).text == "news"
    await following.aclose()  # type: ignore[attr-defined]
    await there.left.wait()


async def test_unauthorized_log_request_gets_explanation(group: FakeCluster) -> None:
    group.add("a", ANNA, FakeEnvironment(1.0))
    group.add("b", BEN, FakeEnvironment(2.0))
    told = [line async for line in group.asking["b"].stream_logs(SERVICE, 10, follow=False)]
    (note,) = [line for line in told if line.stream == "note"]
    assert note.node == "a" and "owner and administrators may read" in note.text
    assert [line.text for line in told if line is not note] == ["at 2.0"], "what runs here is shown anyway"


async def test_stats_skip_unreachable_nodes(group: FakeCluster) -> None:
    group.add("a", ANNA, FakeEnvironment())
    group.add("b", BEN, FakeEnvironment())
    group.programs[NodeId(b"gone")] = FakeEnvironment()
    used = await group.asking["a"].fetch_stats(SERVICE)
    assert used == tuple(ReplicaStatsInfo(name, REPLICA.hex(), 1.5, 7, 2) for name in ("a", "b"))


async def run(group: FakeCluster, asker: str, where: str = "") -> list[ServiceExecOutput]:
    return [output async for output in group.asking[asker].exec_command(SERVICE, ("ls", "-l"), 5.0, where)]


async def test_exec_runs_on_requested_node(group: FakeCluster) -> None:
    group.add("a", ANNA, FakeEnvironment())
    group.add("b", BEN, FakeEnvironment())
    for where, node in (("", "a"), ("b", "b")):
        assert await run(group, "a", where) == [
            ServiceExecOutput(node, "ls -l"),
            ServiceExecOutput(node, exit_code=3),
        ]
    with pytest.raises(CollaError, match="No replica of the service is running on c"):
        await run(group, "a", "c")


async def test_exec_needs_permission_of_service_and_node_owner(group: FakeCluster) -> None:
    group.add("a", ANNA)
    group.add("b", BEN, FakeEnvironment(), Contribution())
    (refused,) = await run(group, "a")
    assert "does not allow others to run commands" in refused.error
    group.add("c", MemberId(b"cem"))
    (refused,) = await run(group, "c")
    assert "owner and administrators may run commands" in refused.error


async def test_malformed_request_closes_stream(group: FakeCluster) -> None:
    group.add("a", ANNA)
    for nonsense in (b"{}\n", b"x" * 70_000, b'{"service":"","method":"all"}\n'):
        near, far = stream_pair()
        await near.write(nonsense)
        await group.asking["a"].serve(NodeId(b"b"), far)
        with pytest.raises(LinkError):
            await near.read(1)


async def test_exec_is_refused_if_audit_record_fails(group: FakeCluster) -> None:
    group.add("a", ANNA)
    group.add("b", BEN, FakeEnvironment())
    (output,) = [line async for line in group.asking["a"].exec_command(SERVICE, ("untraced",), 5.0, "")]
    assert "disk is full" in output.error and not output.text


async def test_rejected_requests_do_not_count_against_the_owner(group: FakeCluster) -> None:
    group.add("a", ANNA)
    group.add("b", ANNA, FakeEnvironment(1.0))
    group.add("c", BEN)
    streams = [await group.open_stream(NodeId(b"c"), NodeId(b"b")) for _ in range(20)]
    for stream in streams:
        await stream.write(msgspec.json.encode(ReplicaRpcRequest(SERVICE, "stats")) + b"\n")
        assert b"Only the service's owner" in await stream.read(1000)
    found = await group.asking["a"].fetch_stats(SERVICE)
    for stream in streams:
        await stream.abort()
    assert len(found) == 1


async def test_remote_errors_keep_their_code(group: FakeCluster) -> None:
    group.add("a", ANNA)
    group.add("b", ANNA)
    group.add("c", BEN)
    for asker, code in (("a", "not_running"), ("c", "not_allowed")):
        with pytest.raises(CollaError) as raised:
            await anext(group.asking[asker]._call(NodeId(b"b"), ReplicaRpcRequest(SERVICE, "exec")))
        assert raised.value.code == code


async def test_a_command_runs_once_on_a_node_with_two_replicas(group: FakeCluster) -> None:
    program = FakeEnvironment()
    group.add("a", ANNA, program)
    replicas: Any = group.asking["a"]._replicas
    replicas.list_for_service = lambda _: [(REPLICA, program), (ReplicaId(b"n" * 16), program)]
    outputs = [one async for one in group.asking["a"].exec_command(SERVICE, ("migrate",), 5.0, "")]
    assert [(one.text, one.exit_code) for one in outputs] == [("migrate", None), ("", 3)]
