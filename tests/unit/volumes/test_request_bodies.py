"""Request bodies on their way to a stateful program: finding the files, spooling, 507 and relaxed reads."""

import asyncio
import io
import math
import shutil
import threading
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from random import Random, randbytes
from unittest.mock import Mock

import pytest
from support.node.link_streams import PIPE_BYTES_MAX, MemoryStream, stream_pair
from support.volumes.fake_server import FakeServer
from support.volumes.volume_replicas import DEFINITION, SERVICE, FakeSidecar, VolumeHost, file, three_hosts
from support.waiting import eventually

from colla.capture.protocol import (
    DIRECTORY,
    FILE,
    ConsistencyPoint,
    FileCopy,
    FileEntry,
    FlushBarrierAck,
    FlushBarrierFailed,
    PathDeletion,
)
from colla.core.contract.effects import SetOutputGate
from colla.gateway.identity_proxy import IdentityProxyStream, RequestSummary
from colla.gateway.output_gate import OutputGateStream, ReplicationWaiter
from colla.model.ids import ServiceId
from colla.model.volume import GateState
from colla.volume_format.pages import BLOCK_BYTES, hash_block
from colla.volumes.ingest import lag
from colla.volumes.replica import spools
from colla.volumes.replication import chunk_transfer
from colla.volumes.storage.store import RESERVE_BYTES
from colla.volumes.uploads import request_bodies
from colla.volumes.uploads.request_bodies import BlockExtractor, VolumeRequestPolicy

FILM = randbytes(1_500_000)
PHOTO = randbytes(200_000)
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
CHUNKED_PUT = "PUT /f HTTP/1.1\r\nTransfer-Encoding: chunked"
FORM = (
    b'--xyz\r\nContent-Disposition: form-data; name="text"\r\n\r\n%b\r\n'
    b'--xyz\r\nContent-Disposition: form-data; name="a"; filename="film"\r\n\r\n%b\r\n'
    b'--xyz\r\nContent-Disposition: form-data; name="b"; filename="photo"\r\n\r\n%b\r\n--xyz--\r\n'
) % (b"t" * 300_000, FILM, PHOTO)


def blocks_of(*contents: bytes) -> list[bytes]:
    return [data[at : at + BLOCK_BYTES] for data in contents for at in range(0, len(data), BLOCK_BYTES)]


@pytest.mark.parametrize(
    ("method", "headers", "body", "files"),
    [
        ("PUT", {}, FILM, [FILM]),
        ("PUT", {}, b"text" * 99_000, [b"text" * 99_000]),
        ("POST", {"content-type": "application/x-www-form-urlencoded"}, FILM, [FILM]),
        ("POST", {"Content-Type": 'multipart/form-data; boundary="xyz"'}, FORM, [FILM, PHOTO]),
        ("PATCH", {"Upload-Offset": "65000"}, FILM, [FILM[536:]]),
        ("PUT", {"Content-Range": "bytes 131073-9999999/*"}, FILM, [FILM[65535:]]),
        ("POST", {"Content-Type": "application/json"}, b'"%b"' % FILM.hex().encode(), []),
        ("PUT", {"Content-Encoding": "gzip"}, FILM, []),
        ("POST", {"Content-Type": "application/x-git-receive-pack-request"}, FILM, []),
        ("POST", {"Content-Type": "multipart/form-data; boundary=xyz"}, b"--xyz" + FILM, []),
    ],
    ids=range(10),
)
def test_files_in_a_body_are_cut_as_they_will_be_on_disk(
    method: str, headers: dict[str, str], body: bytes, files: list[bytes]
) -> None:
    for seed in range(6):
        rng = Random(seed)
        runs = []
        at = 0
        extractor = BlockExtractor(RequestSummary(method, list(headers.items()), len(body), False))
        while at < len(body):
            end = at + rng.choice([1, 3, 5000, 262_144, 700_000])
            runs += extractor.feed(body[at:end], is_last=end >= len(body))
            at = end
        assert blocks_of(*runs) == blocks_of(*files)


class ProxiedProgram:
    """An identity proxy with the volume's request policy, in front of connections that the test serves."""

    def __init__(self, host: VolumeHost, sidecar: FakeSidecar) -> None:
        self.host = host
        self.sidecar = sidecar
        self.reads = "relaxed"
        self.is_anonymous = False
        self.connections: list[MemoryStream] = []
        self.ingest = host.data.get_ingest(SERVICE, sidecar.replica)

    async def send(self, head: str, body: bytes = b"") -> IdentityProxyStream:
        async def connect(wait: ReplicationWaiter) -> OutputGateStream:
            ours, theirs = stream_pair()
            self.connections.append(theirs)
            return OutputGateStream(ours, wait, self.ingest.find_gate_blocker)

        transfer = self.host.data.get_chunk_transfer(SERVICE)
        policy = VolumeRequestPolicy(self.ingest, transfer, connect, lambda: self.reads)
        prepare = partial(policy.prepare, is_anonymous=self.is_anonymous)
        client = IdentityProxyStream(await policy.connect(), lambda head: head, policy.connect, prepare)
        await client.write(f"{head}\r\n\r\n".encode() + body)
        return client

    async def receive_body(self, ending: bytes) -> bytes:
        received = b""
        while not received.endswith(ending):
            received += await self.connections[-1].read(1 << 20)
        return received.partition(b"\r\n\r\n")[2]


Group = tuple[ProxiedProgram, VolumeHost, VolumeHost]


@pytest.fixture
async def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Group]:
    monkeypatch.setattr(chunk_transfer, "STALLED_S", 600.0)
    async with three_hosts(tmp_path) as (a, b, _):
        await a.become_primary(b)
        sidecar = await a.launch()
        await sidecar.commit(*file(b"note", b"first"))
        await eventually(lambda: a.data.get_chunk_transfer(SERVICE)._queues)
        yield ProxiedProgram(a, sidecar), a, b


def put(size_bytes: int) -> str:
    return f"PUT /f HTTP/1.1\r\nContent-Length: {size_bytes}"


def resume(size_bytes: int, offset: int = 0) -> str:
    return f"PATCH /f HTTP/1.1\r\nUpload-Offset: {offset}\r\nContent-Length: {size_bytes}"


async def has_all(host: VolumeHost, content: bytes) -> bool:
    names = list(map(hash_block, blocks_of(content)))
    return not await host.volume_replica.run(lambda: host.volume_replica.store.chunks.find_missing(names))


@pytest.mark.parametrize(
    ("step_s", "is_anonymous", "blocks"),
    [(600, False, [4, 8, 11]), (0, False, [4, 4, 4, 4, 4, 3]), (600, True, [4, 4, 4, 4, 4, 3])],
)
async def test_only_the_steps_of_a_fast_identified_body_grow(
    group: Group, monkeypatch: pytest.MonkeyPatch, step_s: float, is_anonymous: bool, blocks: list[int]
) -> None:
    program, _, b = group
    program.is_anonymous = is_anonymous
    steps = []
    append = request_bodies.SpooledUpload._append
    monkeypatch.setattr(request_bodies, "FAST_STEP_S", step_s)
    monkeypatch.setattr(
        request_bodies.SpooledUpload, "_append", lambda self, data: (steps.append(data), append(self, data))
    )
    await upload(program, FILM)
    assert [len(blocks_of(step)) for step in steps] == blocks and await has_all(b, FILM)


async def test_program_gets_a_body_only_after_a_standby_has_its_files(group: Group) -> None:
    program, a, b = group
    client = await program.send(put(len(FILM)), FILM[:-1])
    assert len(program.connections) == 1 and program.connections[0].incoming.broken
    await client.write(FILM[-1:])
    assert await has_all(b, FILM) and await program.receive_body(FILM[-20:]) == FILM
    a.sent_bytes = 0
    await program.sidecar.commit(*file(b"film", FILM))
    assert a.sent_bytes < 3000 and not program.ingest.volume_replica.spools[0].size_bytes
    await client.abort()


async def test_chunked_body_is_precopied_while_it_passes(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, _, b = group
    monkeypatch.setattr(lag, "LARGE_BODY_LAG_S", 3600.0)
    client = await program.send(CHUNKED_PUT, b"2\r\n%b\r\n" % FILM[:2])
    assert await program.receive_body(FILM[:2] + b"\r\n")
    rest = b"%x\r\n%b\r\n0\r\n\r\n" % (len(FILM) - 2, FILM[2:])
    assert program.ingest.lag_since_s == math.inf
    await client.write(rest)
    await eventually(lambda: program.ingest.lag_since_s < math.inf)
    await eventually(lambda: has_all(b, FILM))
    await client.abort()


@pytest.mark.parametrize("is_anonymous", [False, True])
async def test_resumable_upload_is_precopied_while_it_passes(group: Group, is_anonymous: bool) -> None:
    program, _, b = group
    program.is_anonymous = is_anonymous
    client = await program.send(resume(len(FILM)), FILM[:200_000])
    assert program.connections[-1].incoming.buffer.endswith(FILM[:200_000])
    await client.abort()
    client = await program.send(resume(len(FILM) - 200_000, 200_000))
    receiving = asyncio.ensure_future(program.receive_body(FILM[-20:]))
    await client.write(FILM[200_000:])
    assert await receiving == FILM[200_000:] and not program.ingest.volume_replica.spools
    await eventually(lambda: has_all(b, FILM[: 3 * BLOCK_BYTES] + FILM[4 * BLOCK_BYTES :]))
    await client.abort()


async def test_upload_of_a_range_is_spooled(group: Group) -> None:
    program, _, _ = group
    client = await program.send(f"{put(len(FILM))}\r\nContent-Range: bytes 1-1500000/*", FILM[:-1])
    assert len(program.connections) == 1 and not program.connections[0].incoming.buffer
    await client.abort()


@pytest.mark.parametrize("short", ["volume", "primary", "standbys"])
async def test_resumable_upload_is_refused_at_its_head_unless_it_fits(group: Group, short: str) -> None:
    program, a, _ = group
    if short == "volume":
        a.bytes_max = 20_000_000
    elif short == "primary":
        a.contributed_bytes = 20_000_000
        await a.data.space_limiter.measure_usage()
    else:
        a.volume_replica.space.get_quorum_available_bytes = lambda: 20_000_000
    client = await program.send(resume(30_000_000))
    assert (await client.read(999)).startswith(b"HTTP/1.1 507")
    assert len(program.connections) == 1 and not program.connections[0].incoming.buffer


async def test_resumable_upload_may_fill_the_volume(group: Group) -> None:
    program, a, _ = group
    a.bytes_max = 350_000
    client = await program.send(resume(300_000), FILM[:200_000])
    await program.receive_body(FILM[199_980:200_000])
    await program.sidecar.commit(*file(b"film", FILM[:200_000]))
    await client.write(FILM[200_000:300_000])
    assert program.connections[-1].incoming.buffer == FILM[200_000:300_000]
    await client.abort()


async def test_response_before_the_end_of_the_body_reaches_the_client(group: Group) -> None:
    program, _, _ = group
    client = await program.send(put(len(FILM)), FILM)
    await program.connections[-1].write(OK)
    response = asyncio.ensure_future(client.read(999))
    await program.sidecar.send(FlushBarrierAck((await program.sidecar.line.receive()).number))
    assert (await response).startswith(b"HTTP/1.1 200") and not program.ingest.volume_replica.spools
    await client.abort()


async def test_body_that_does_not_fit_gets_507_before_the_program_sees_it(group: Group) -> None:
    program, a, _ = group
    a.bytes_max = 2_000_000
    assert (await (await program.send(put(2_000_000))).read(999)).startswith(b"HTTP/1.1 507")
    assert not program.connections[-1].incoming.buffer
    # A small body always passes.
    a.bytes_max = 1
    await program.send(put(60_000), FILM[:60_000])
    assert await program.receive_body(FILM[59_980:60_000])


def put_from(address: str, size_bytes: int = len(FILM)) -> str:
    return f"{put(size_bytes)}\r\nX-Forwarded-For: {address}"


@pytest.mark.parametrize("limit", ["volume", "contribution", "disk"])
@pytest.mark.parametrize("addresses", [["a"], ["a"] * 5, list("abcde")], ids=["one", "many", "many clients"])
async def test_unfinished_uploads_do_not_hold_the_space_of_others(
    group: Group, monkeypatch: pytest.MonkeyPatch, addresses: list[str], limit: str
) -> None:
    program, a, _ = group
    stalled: list[IdentityProxyStream] = []
    files: list[io.BytesIO] = []

    def measure_spools() -> int:
        return sum(spool.tell() for spool in files if not spool.closed)

    def measure_store() -> int:
        return sum(path.stat().st_size for path in a.volume_replica.directory.glob("store.db*"))

    def create_spool(dir: Path) -> io.BytesIO:
        files.append(io.BytesIO())
        return files[-1]

    monkeypatch.setattr(request_bodies.tempfile, "TemporaryFile", create_spool)
    if limit == "volume":
        a.bytes_max = 1_600_000
    elif limit == "contribution":
        a.contributed_bytes = a.volume_replica.disk_bytes + 6_000_000
    else:
        a.contributed_bytes = 12_000_000  # The reserves grow with it.
        disk_bytes = RESERVE_BYTES + 6_000_000 + measure_store()

        def measure_disk(path: Path) -> Mock:
            """Only the primary's disk is small. A slow run measures it again, after chunks were staged."""
            is_primary = Path(path).is_relative_to(a.volume_replica.directory.parent)
            free_bytes = disk_bytes - measure_store() - measure_spools() if is_primary else 1 << 40
            return Mock(total=0, free=free_bytes)

        monkeypatch.setattr(shutil, "disk_usage", measure_disk)
        await a.data.space_limiter.measure_usage()
    for address in addresses:
        stalled.append(await program.send(put_from(address), FILM[:-1]))
        assert measure_spools() <= 3_200_000
    for head, body in [(put(len(FILM)), FILM), (CHUNKED_PUT, b"%x\r\n%b\r\n" % (len(PHOTO), PHOTO))]:
        client = await program.send(head, body)
        assert program.connections[-1].incoming.buffer
        await client.abort()
    if len(stalled) > 1:
        await stalled[0].write(FILM[-1:])
        assert (await stalled[0].read(999)).startswith(b"HTTP/1.1 503")
    for client in stalled:
        await client.abort()
    await eventually(lambda: not measure_spools())
    assert not program.ingest.volume_replica.spools


@pytest.mark.parametrize("short", ["primary", "standbys"])
async def test_upload_is_refused_at_its_head_unless_all_its_copies_fit(group: Group, short: str) -> None:
    program, a, _ = group
    if short == "primary":
        a.contributed_bytes = 3 * len(FILM)
    else:
        a.volume_replica.space.get_quorum_available_bytes = lambda: len(FILM) - 1
    client = await program.send(put(len(FILM)), b"")
    assert (await client.read(999)).startswith(b"HTTP/1.1 507")
    await client.abort()


async def test_upload_waits_for_the_space_that_an_upload_to_a_neighbor_has(group: Group) -> None:
    program, a, _ = group
    a.contributed_bytes = 5 * len(FILM)
    neighbor = a.data.get_volume_replica(ServiceId(bytes(len(SERVICE))))
    await neighbor.open(create=True)
    neighbor.spools.append(spools.Spool("client", Mock(), unanswered_bytes=len(FILM)))
    client = await program.send(put(len(FILM)), FILM[:-1])
    ending = asyncio.ensure_future(client.write(FILM[-1:]))
    await asyncio.wait([ending], timeout=0.5)
    assert not ending.done()
    neighbor.spools.clear()
    await ending
    assert await program.receive_body(FILM[-20:]) == FILM
    await client.abort()


async def test_client_cannot_evict_the_slower_upload_of_another(group: Group) -> None:
    program, a, _ = group
    a.bytes_max = 1_600_000
    slow = await program.send(put_from("192.0.2.1"), FILM[:-1])
    fast = [await program.send(put_from(f"2001:db8::{number}"), FILM[:1_000_000]) for number in range(4)]
    await slow.write(FILM[-1:])
    assert program.connections[-1].incoming.buffer and await program.receive_body(FILM[-20:]) == FILM
    # The client of an evicted upload learns of it without sending more.
    assert b"upload_evicted" in await fast[0].read(999) and not await fast[0].read(999)
    for client in (slow, *fast):
        await client.abort()


@pytest.mark.parametrize("first_upload", ["is stored", "is discarded", "is aborted", "is ignored"])
async def test_second_of_two_uploads_gets_507_only_if_the_first_takes_its_space(
    group: Group, monkeypatch: pytest.MonkeyPatch, first_upload: str
) -> None:
    program, a, _ = group
    a.bytes_max = 2_000_000
    first, second = [await program.send(put(len(FILM)), FILM[:-1]) for _ in range(2)]
    await first.write(FILM[-1:])
    connection = program.connections[-1]
    assert await program.receive_body(FILM[-20:]) == FILM
    finishing = asyncio.ensure_future(second.write(FILM[-1:]))
    await eventually(lambda: program.ingest.volume_replica.spools[-1].size_bytes == len(FILM))
    if first_upload == "is aborted":
        await first.abort()
    elif first_upload == "is ignored":
        monkeypatch.setattr(spools, "RESERVATION_S", 0.0)
    else:
        await connection.write(OK)
        response = asyncio.ensure_future(first.read(999))
        barrier = await program.sidecar.line.receive()
        changes = file(b"film", FILM) if first_upload == "is stored" else []
        await program.sidecar.send(*changes, ConsistencyPoint(), FlushBarrierAck(barrier.number))
        assert (await response).startswith(b"HTTP/1.1 200")
    await finishing
    if first_upload == "is stored":
        assert program.connections[-1] is connection and (await second.read(999)).startswith(b"HTTP/1.1 507")
    else:
        assert await program.receive_body(FILM[-20:]) == FILM
    for client in (first, second):
        await client.abort()
    assert not program.ingest.volume_replica.spools


async def test_body_that_the_program_answers_without_reading_can_be_evicted(group: Group) -> None:
    program, a, _ = group
    a.bytes_max = 1_600_000
    unread = await program.send(put(len(FILM)), FILM)
    await program.connections[-1].write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
    response = asyncio.ensure_future(unread.read(999))
    await program.sidecar.send(FlushBarrierAck((await program.sidecar.line.receive()).number))
    await response
    await eventually(lambda: len(program.connections[-1].incoming.buffer) >= PIPE_BYTES_MAX)
    others = [await program.send(put(len(FILM)), body) for body in (FILM[:-1], FILM)]
    assert program.connections[-1].incoming.buffer
    with pytest.raises(ConnectionError):
        await unread.read(999)
    for client in (unread, *others):
        await client.abort()


async def test_upload_fails_once_its_node_is_no_longer_primary(group: Group) -> None:
    program, a, _ = group
    client = await program.send(put(len(FILM)), FILM[:500_000])
    a.data.perform(SetOutputGate(SERVICE, GateState(lost=True)))
    with pytest.raises(ConnectionResetError):
        await client.write(FILM[500_000:])
    assert len(program.connections) == 1 and not program.ingest.volume_replica.spools
    # A gateway on the same node ignores a failed write and waits for the response.
    with pytest.raises(ConnectionResetError):
        await client.read(999)


@pytest.mark.parametrize(
    ("head", "reads", "written_bytes", "has_lease", "skips"),
    [
        ("GET / HTTP/1.1", "relaxed", len(FILM), True, True),
        ("HEAD / HTTP/1.1", "relaxed", len(FILM), True, True),
        ("GET / HTTP/1.1", "committed", len(FILM), True, False),
        ("GET / HTTP/1.1", "strict", len(FILM), True, False),
        ("GET / HTTP/1.1", "relaxed", 9000, True, False),
        ("GET / HTTP/1.1", "relaxed", len(FILM), False, False),
        ("DELETE / HTTP/1.1", "relaxed", len(FILM), True, False),
        ("GET / HTTP/1.1\r\nUpgrade: websocket", "relaxed", len(FILM), True, False),
    ],
)
@pytest.mark.guarantee("Prompt responses to `GET` and `HEAD` do not wait")
async def test_only_relaxed_reads_skip_the_gate_and_only_with_lag_and_a_lease(
    group: Group,
    monkeypatch: pytest.MonkeyPatch,
    head: str,
    reads: str,
    written_bytes: int,
    has_lease: bool,
    skips: bool,
) -> None:
    program, a, _ = group
    monkeypatch.setattr(lag, "BULK_LAG_S", 0.0)
    monkeypatch.setattr(lag, "CAPTURE_LAG_S", 0.0)
    await a.feed()
    write = await program.sidecar.answer(*file(b"film", FILM[:written_bytes]))
    await eventually(lambda: a.acked[a.node].number == 2)
    program.reads = reads
    client = await program.send(head)
    if not has_lease:
        gate = a.volume_replica.gate
        a.data.perform(SetOutputGate(SERVICE, GateState(gate.ballot, gate.confirmed, -math.inf, None)))
    await program.connections[-1].write(OK)
    response = asyncio.ensure_future(client.read(999))
    if skips:
        assert (await response).startswith(b"HTTP/1.1 200")
    else:
        # A response that waits at the gate asks for a flush barrier.
        await program.sidecar.line.receive()
        assert not response.done()
    assert not write.done()
    for waiting in (write, response):
        waiting.cancel()
    await client.abort()


@pytest.mark.parametrize("source", [b"album", b"album/1"])
async def test_a_rename_of_any_size_is_a_small_write(
    group: Group, monkeypatch: pytest.MonkeyPatch, source: bytes
) -> None:
    program, a, _ = group
    monkeypatch.setattr(lag, "BULK_LAG_S", 0.0)
    await a.feed()
    photos = [FileEntry(b"album/%d" % number, FILE) for number in range(300)]
    await program.sidecar.send(FileEntry(b"album", DIRECTORY), *photos, ConsistencyPoint())
    await eventually(lambda: a.acked[a.node].number == 2)
    program.sidecar.die()
    await a.data.on_replica_ended(program.sidecar.replica)
    server = await FakeServer.launch(a)
    await server.rename(source, b"moved")
    await eventually(lambda: a.acked[a.node].number == 3)
    assert server.ingest.lag_since_s == math.inf


async def test_volume_lags_until_a_standby_has_stored_a_renamed_directory(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, a, _ = group
    monkeypatch.setattr(lag, "BULK_LAG_S", 0.0)
    await a.feed()
    first = await program.sidecar.answer(*file(b"photo", FILM[:9]))
    await eventually(lambda: a.acked[a.node].number == 2)
    for number, count in (3, 1), (4, 300):  # A single small file is a small write.
        assert program.ingest.lag_since_s == math.inf
        for path in (b"moved%d" % number for number in range(count)):
            await program.sidecar.send(FileEntry(path, FILE, size=9), FileCopy(path, b"photo"))
        await program.sidecar.send(ConsistencyPoint())
        await eventually(lambda number=number: a.acked[a.node].number == number)
    assert program.ingest.lag_since_s < math.inf
    first.cancel()


@pytest.mark.parametrize("fault", ["the gate closes for a moment", "the capture fails"])
async def test_program_cannot_acknowledge_a_body_that_the_node_cut_short(
    group: Group, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    program, a, _ = group
    gate = a.volume_replica.gate
    if fault == "the capture fails":
        monkeypatch.setattr(request_bodies, "LARGE_BODY_BYTES", 1)
        monkeypatch.setattr(request_bodies, "STREAM_BARRIER_INTERVAL_S", -1.0)
    client = await program.send(put(len(FILM)), FILM)
    received = program.connections[-1].incoming
    if fault == "the capture fails":
        await program.sidecar.send(
            FlushBarrierFailed((await program.sidecar.line.receive()).number, "failed")
        )
    else:
        a.data.perform(SetOutputGate(SERVICE, GateState(gate.ballot, gate.confirmed, -math.inf, None)))
        await received.read(1 << 20)
    await eventually(lambda: received.broken or received.ended)
    a.data.perform(SetOutputGate(SERVICE, gate))
    # Many programs take a clean end of the stream for the end of the body, and report success.
    assert not received.ended
    with pytest.raises(ConnectionError):
        await client.read(999)
    assert not program.ingest.volume_replica.spools


async def test_half_close_during_a_response_does_not_cut_the_body_short(group: Group) -> None:
    program, _, _ = group
    client = await program.send(put(len(FILM)), FILM)
    await program.connections[-1].write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
    response = asyncio.ensure_future(client.read(999))
    await program.sidecar.send(FlushBarrierAck((await program.sidecar.line.receive()).number))
    await response
    await client.finish()
    assert not program.connections[-1].incoming.ended
    assert await program.receive_body(FILM[-20:]) == FILM
    await client.abort()


async def test_client_that_expects_100_continue_gets_it_once(group: Group) -> None:
    program, _, _ = group
    client = await program.send(put(len(FILM)) + "\r\nexpect: 100-Continue")
    interim = asyncio.ensure_future(client.read(999))
    await eventually(interim.done)
    assert interim.result() == b"HTTP/1.1 100 Continue\r\n\r\n"
    await client.write(FILM)
    assert b"expect" not in (await program.connections[-1].read(999)).partition(b"\r\n\r\n")[0]
    await client.abort()


async def test_spool_is_closed_once_and_not_on_the_event_loop(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When two threads close one file at the same time, Python may raise `ValueError` in one of them."""
    threads = []

    class RecordingFile(io.BytesIO):
        def close(self) -> None:
            threads.append(threading.current_thread())
            super().close()

    monkeypatch.setattr(request_bodies.tempfile, "TemporaryFile", lambda dir: RecordingFile())
    program, a, _ = group
    client = await program.send(put(len(FILM)), FILM[:500_000])
    (spool,) = a.volume_replica.spools
    await client.abort()
    await spool.evict()
    assert len(threads) == 1
    assert threading.current_thread() not in threads


@pytest.mark.parametrize("parameters", ["boundary*0=a; boundary*=b", "boundary*=idna''%ff"])
def test_hostile_content_type_is_harmless(parameters: str) -> None:
    headers = [("Content-Type", f"multipart/form-data; {parameters}")]
    BlockExtractor(RequestSummary("POST", headers, len(FILM), False)).feed(FILM, is_last=True)


def test_search_for_files_ends_at_a_part_without_a_head() -> None:
    # Otherwise each of these delimiters would cost a search of 16 KiB on the event loop.
    body = b"\r\n--xyz" * 3000 + b"\r\n" + FORM
    headers = [("Content-Type", "multipart/form-data; boundary=xyz")]
    assert not BlockExtractor(RequestSummary("POST", headers, len(body), False)).feed(body, is_last=True)


async def keep_snapshot(group: Group, tight: VolumeHost, spare_bytes: int) -> None:
    """Give a node an unprotected snapshot of 12 MB, and about this much space beyond its headroom."""
    program, a, b = group
    await a.wait_replicated_to(a, b)
    tight.definition = DEFINITION
    await tight.data.histories.update(SERVICE)
    names = [b"old%d" % number for number in range(12)]
    for name in names:
        await program.sidecar.commit(*file(name, randbytes(1_000_000)))
    await a.wait_replicated_to(a, b)
    await eventually(lambda: tight.volume_replica.committed.position == a.volume_replica.head.position)
    await tight.data.get_history(SERVICE).retain("update")
    await program.sidecar.commit(*map(PathDeletion, names))
    await a.wait_replicated_to(a, b)

    async def is_reclaimable() -> bool:
        return (await tight.data.space_limiter.measure_usage()).volumes[
            SERVICE
        ].reclaimable_bytes > 11_000_000

    await eventually(is_reclaimable)
    await tight.data.space_limiter.consumers[SERVICE].drop_waste()
    tight.contributed_bytes = (
        ((await tight.data.space_limiter.measure_usage()).used_bytes + spare_bytes) * 32 // 29
    )
    assert await has_snapshot(tight)


async def has_snapshot(host: VolumeHost) -> bool:
    await host.data.space_limiter.restore_headroom()
    return any(entry.reason == "update" for entry in host.data.get_history(SERVICE).entries)


async def upload(program: ProxiedProgram, content: bytes, kind: str = "plain") -> None:
    """Send a body, which the program reads completely and does not write."""
    count = len(program.connections)
    is_chunked = kind == "chunked"
    heads = {"plain": put(len(content)), "chunked": CHUNKED_PUT, "resumable": resume(len(content))}
    client = await program.send(heads[kind])

    async def send() -> None:
        for block in blocks_of(content):
            await client.write(b"%x\r\n%b\r\n" % (len(block), block) if is_chunked else block)
        await client.write(b"0\r\n\r\n" if is_chunked else b"")

    sending = asyncio.ensure_future(send())
    await eventually(lambda: len(program.connections) == count + 2)
    received = await program.receive_body(b"\r\n0\r\n\r\n" if is_chunked else content[-20:])
    assert is_chunked or received == content
    await sending
    await program.host.data.get_chunk_transfer(SERVICE).wait_precopied()
    await client.abort()


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["plain", "chunked", "resumable"])
@pytest.mark.parametrize("who", ["primary", "standby"])
async def test_snapshot_gives_way_to_an_anonymous_body_only_when_it_is_written(
    group: Group, who: str, kind: str
) -> None:
    program, a, b = group
    tight = a if who == "primary" else b
    await keep_snapshot(group, tight, 1_000_000)
    program.is_anonymous = True
    content = randbytes(3_000_000)
    await upload(program, content, kind)
    assert await has_snapshot(tight)
    await program.sidecar.commit(*file(b"film", content))
    await a.wait_replicated_to(b)
    assert not await has_snapshot(tight)


@pytest.mark.extended
@pytest.mark.parametrize("who", ["primary", "standby"])
async def test_anonymous_body_gives_way_to_a_neighbor_before_a_snapshot_does(group: Group, who: str) -> None:
    program, a, b = group
    tight = a if who == "primary" else b
    await keep_snapshot(group, tight, 16_000_000)
    program.is_anonymous = True
    neighbor = ServiceId(bytes(len(SERVICE)))
    space_limiter = tight.data.space_limiter
    before = space_limiter.usage
    content = randbytes(64 * BLOCK_BYTES)
    stalled = await program.send(put(len(content) + 1), content)
    await eventually(lambda: has_all(b, content))
    assert await space_limiter.free_space(neighbor, before.free_bytes - 500_000)
    assert await has_snapshot(tight)
    if tight is a:
        assert b"upload_evicted" in await stalled.read(999)
    await stalled.abort()


@pytest.mark.parametrize("kind", ["plain", "chunked", "resumable"])
async def test_anonymous_bodies_are_precopied_up_to_a_bound_on_what_is_not_written(
    group: Group, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    program, a, b = group
    monkeypatch.setattr(chunk_transfer, "ANONYMOUS_BYTES_MAX", 16 * BLOCK_BYTES)
    program.is_anonymous = True

    async def is_precopied(content: bytes) -> bool:
        await upload(program, content, kind)
        return await has_all(b, content)

    contents = [randbytes(8 * BLOCK_BYTES) for _ in range(6)]
    assert await is_precopied(contents[0]) and await is_precopied(contents[1])
    a.sent_bytes = 0
    assert not await is_precopied(contents[2]) and a.sent_bytes < BLOCK_BYTES
    await program.sidecar.commit(*file(b"film", contents[0]))
    assert await is_precopied(contents[3]) and not await is_precopied(contents[4])
    program.is_anonymous = False
    assert await is_precopied(contents[4])
    program.is_anonymous = True
    monkeypatch.setattr(chunk_transfer, "ANONYMOUS_STAGED_S", 0)
    await upload(program, contents[5], kind)
    assert len(a.data.get_chunk_transfer(SERVICE)._anonymous_chunks) <= 8


async def test_anonymous_body_continues_without_its_spool_when_the_bound_is_reached(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, a, _ = group
    program.is_anonymous = True
    client = await program.send(put(len(FILM)), FILM[:500_000])
    assert a.volume_replica.spools[0].size_bytes == 500_000
    monkeypatch.setattr(chunk_transfer, "ANONYMOUS_BYTES_MAX", 0)
    sending = asyncio.ensure_future(client.write(FILM[500_000:-1]))
    await eventually(lambda: len(program.connections) == 2)
    assert await program.receive_body(FILM[-20:-1]) == FILM[:-1]
    await sending
    await client.write(FILM[-1:])
    assert await program.connections[-1].read(9) == FILM[-1:] and not a.volume_replica.spools
    await client.abort()


async def test_program_can_refuse_an_anonymous_body_beyond_the_bound_at_its_head(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, _, _ = group
    program.is_anonymous = True
    monkeypatch.setattr(chunk_transfer, "ANONYMOUS_BYTES_MAX", 0)
    client = await program.send(f"{put(len(FILM))}\r\nExpect: 100-continue")
    assert b"100-continue" in program.connections[-1].incoming.buffer
    await program.connections[-1].write(OK.replace(b"200 OK", b"401 Unauthorized"))
    response = asyncio.ensure_future(client.read(999))
    await program.sidecar.send(FlushBarrierAck((await program.sidecar.line.receive()).number))
    assert (await response).startswith(b"HTTP/1.1 401")
    await client.abort()


async def test_anonymous_bodies_that_replace_each_other_do_not_use_up_the_bound(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, a, b = group
    monkeypatch.setattr(chunk_transfer, "ANONYMOUS_BYTES_MAX", 24 * BLOCK_BYTES)
    program.is_anonymous = True
    for blocks in (5, 5, 5, 5, 20):
        await upload(program, content := randbytes(blocks * BLOCK_BYTES))
        assert await has_all(b, content)
        await program.sidecar.commit(*file(b"film", content))
        await a.wait_replicated_to(a, b)
        await a.volume_replica.drop_recent_versions()
        await a.volume_replica.collect_garbage()


@pytest.mark.parametrize("is_anonymous", [False, True])
async def test_length_that_a_stranger_claims_causes_no_advice(group: Group, is_anonymous: bool) -> None:
    program, a, _ = group
    program.is_anonymous = is_anonymous
    a.contributed_bytes = 20_000_000
    await a.data.space_limiter.measure_usage()
    client = await program.send(put(30_000_000))
    response = await client.read(999)
    assert b"disk_full" in response
    assert (
        bool(a.data.space_limiter.get_refused_bytes(SERVICE)) == (b"colla status" in response) != is_anonymous
    )
    await client.abort()
