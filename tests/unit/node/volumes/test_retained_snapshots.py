"""Snapshots as retained versions: creation, backfill, replacement of volume replicas, pruning, collection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest
from volume_replicas import SERVICE, FakeSidecar, Tree, VolumeHost, apply_changes, file, three_hosts
from waiting import eventually

from colla.capture.protocol import DIRECTORY, FileEntry, PageWrite, PathDeletion
from colla.core.contract.effects import DropVolumeReplica, FenceVolume
from colla.core.contract.events import VolumeReplicaFailed
from colla.model.errors import CollaError
from colla.model.volume import NO_POSITION, VolumeReplicaStatus, VolumeStatus
from colla.node.volumes import retained_snapshots
from colla.node.volumes.chunks import ChunkTable
from colla.node.volumes.snapshots import placement
from colla.node.volumes.store import VolumeStore
from colla.node.volumes.volume_replica import StorageRole
from colla.tasks import race, run_all

PHOTOS = [Random(number).randbytes(1_000_000) for number in range(5)]


class SnapshotGroup:
    """Volume replicas, with the lists of members and of named snapshots that the core would have."""

    program: FakeSidecar

    def __init__(self, hosts: list[VolumeHost]) -> None:
        self.hosts = hosts
        self.current = list(hosts)
        self.offline = []
        self.named: dict[bytes, Tree] = {}

    @property
    def status(self) -> VolumeStatus:
        replicas = tuple(
            VolumeReplicaStatus(
                host.node,
                "voter" if host in self.current else "former",
                None if host in self.offline else host.volume_replica.contents,
            )
            for host in self.hosts
        )
        return VolumeStatus(SERVICE, "consistent", self.current[0].node, NO_POSITION, replicas)

    def add_host(self, name: str) -> VolumeHost:
        self.hosts.append(VolumeHost(self.hosts[0].directory.with_name(name), self.hosts[0].hosts))
        return self.hosts[-1]

    async def set_replicas(self, *hosts: VolumeHost) -> None:
        """Make these the volume replicas, with the first one as primary, and wait until they are in sync."""
        for host in self.hosts:
            await host.do(FenceVolume, b"")
        self.current = list(hosts)
        await hosts[0].become_primary(*hosts[1:])
        await hosts[0].wait_replicated_to(*hosts)
        self.program = await hosts[0].launch()

    async def commit(self, *batch) -> None:
        await self.program.commit(*batch)
        await self.current[0].wait_replicated_to(*(node for node in self.current if node not in self.offline))

    async def take_snapshot(self) -> bytes:
        """Return the digest of the new snapshot."""
        primary = self.current[0]
        tree = self.program.tree
        async with primary.data.read_view(SERVICE) as view:
            await placement.retain_on_replicas(snapshots_of(primary), view.version, self.status)
        self.named[view.version.totals.digest] = tree
        return view.version.totals.digest

    async def reconcile(self, awake_s: float = 0.0, rounds: int = 2) -> None:
        allowed = [host.node for host in self.hosts]
        for host in self.hosts * rounds:
            if host not in self.offline and host.volume_replica.exists:
                await placement.reconcile(snapshots_of(host), set(self.named), self.status, allowed, awake_s)

    async def forget_old_versions(self) -> None:
        for host in self.hosts:
            if host.volume_replica.exists:
                host.volume_replica._recent.clear()
                host.volume_replica.mark_committed(host.volume_replica.head.position)
                await host.volume_replica.collect_garbage(including_staged=True)

    async def check(self, *hosts: VolumeHost) -> None:
        for host in hosts:
            for digest, tree in self.named.items():
                assert await read_snapshot(host, digest) == tree

    async def miss_snapshots(self) -> VolumeHost:
        """Take two snapshots while the third volume replica is offline, and return it after it caught up."""
        a, b, c = self.current
        self.offline = [c]
        await a.feed(b)
        await self.commit(*file(b"small", b"first"), *file(b"gone", PHOTOS[1][:200_000]))
        assert await self.take_snapshot()
        await self.commit(PathDeletion(b"gone"), PageWrite(b"db", 3, b"x" * 4096), FileEntry(b"d", DIRECTORY))
        assert await self.take_snapshot()
        await self.commit(*file(b"small", b"third"), *file(b"d", b"now a file"))
        self.offline = []
        await a.feed(b, c)
        await a.wait_replicated_to(c)
        await self.forget_old_versions()
        return c


def snapshots_of(host: VolumeHost) -> retained_snapshots.RetainedSnapshots:
    return host.data.get_snapshots(SERVICE)


async def read_snapshot(host: VolumeHost, digest: bytes) -> Tree:
    async with host.data.read_snapshot(SERVICE, digest) as view:
        return apply_changes({}, [change async for change in view.changes()])


@pytest.fixture
async def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SnapshotGroup]:
    monkeypatch.setattr(retained_snapshots, "BACKFILL_SHARE", 1.0)
    monkeypatch.setattr(placement, "FURTHER_COPIES_WAIT_S", None)
    monkeypatch.setattr(placement, "QUERY_TIMEOUT_S", None)
    defects: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: defects.append(context))
    async with three_hosts(tmp_path) as hosts:
        made = SnapshotGroup(hosts)
        await made.set_replicas(*hosts)
        await made.commit(*file(b"photo", PHOTOS[0]), *file(b"db", PHOTOS[4][:300_000]))
        await made.commit(
            *(PageWrite(b"db", page, PHOTOS[3][page : page + 4096]) for page in range(0, 70, 8))
        )
        yield made
    assert not defects


async def test_snapshot_costs_no_content_and_survives_collection_and_a_restart(group: SnapshotGroup) -> None:
    a, b, _ = group.hosts
    sent_bytes = a.sent_bytes
    disk_bytes = b.volume_replica.disk_bytes
    assert await group.take_snapshot()
    assert a.sent_bytes - sent_bytes < 1000 and b.volume_replica.disk_bytes - disk_bytes <= 8192
    await group.commit(PathDeletion(b"photo"), *file(b"db", b"new"))
    await group.forget_old_versions()
    for host in group.hosts:
        await host.data.close()
        host.start()
    await group.check(*group.hosts)


async def test_snapshot_without_a_standby_is_retained_and_sent_later(group: SnapshotGroup) -> None:
    a, b, c = group.hosts
    group.offline = [b, c]
    digest = await group.take_snapshot()
    assert [snapshots_of(host).digests for host in group.hosts] == [(digest,), (), ()]
    group.offline = []
    await group.reconcile()
    await group.check(a, b, c)


@pytest.mark.extended
async def test_snapshot_of_a_standby_outlives_the_next_primary(group: SnapshotGroup) -> None:
    a, b, c = group.hosts
    await b.do(FenceVolume, b"")
    async with b.data.read_view(SERVICE) as view:
        await placement.retain_on_replicas(snapshots_of(b), view.version, group.status)
    group.named[view.version.totals.digest] = group.program.tree
    await group.set_replicas(c, a, b)
    await group.commit(PathDeletion(b"photo"))
    await group.forget_old_versions()
    await group.reconcile()
    await group.check(a, b, c)


async def test_returning_standby_receives_only_differences(group: SnapshotGroup) -> None:
    c = await group.miss_snapshots()
    holders = await placement.find_holders(snapshots_of(c), group.status)
    assert [len(holders.get_nodes(digest)) for digest in group.named] == [2, 2]
    sent_bytes = sum(host.sent_bytes for host in group.hosts)
    head = c.volume_replica.head
    await group.reconcile()
    assert sum(host.sent_bytes for host in group.hosts) - sent_bytes < 200_000 + 2 * 65536 + 20_000
    assert c.volume_replica.head == head
    await group.commit(PathDeletion(b"photo"), PageWrite(b"db", 3, b"y" * 4096))
    await group.forget_old_versions()
    assert await c.tree() == group.program.tree
    await c.data.close()
    c.start()
    await group.check(c)


@pytest.mark.extended
async def test_snapshots_survive_the_replacement_of_every_volume_replica(group: SnapshotGroup) -> None:
    for number in range(3):
        await group.commit(*file(b"photo", PHOTOS[number][:150_000]), *file(b"%d" % number, b"note"))
        assert await group.take_snapshot()
        await group.commit(PathDeletion(b"photo"))
        lost, *others = group.current
        await group.set_replicas(*others, group.add_host(f"new{number}"))
        group.offline.append(lost)
        await group.forget_old_versions()
        await group.reconcile()
    await group.forget_old_versions()
    await group.check(*group.hosts[3:])


@pytest.mark.extended
async def test_former_volume_replica_keeps_snapshots_until_it_has_handed_them_over(
    group: SnapshotGroup,
) -> None:
    a, b, c = group.hosts
    assert await group.take_snapshot()
    await group.commit(*file(b"photo", b"replaced"))
    await group.set_replicas(b, d := group.add_host("d"))
    await group.set_replicas(d, e := group.add_host("e"))
    group.offline = [a, b]
    await c.do(DropVolumeReplica, False)
    await group.forget_old_versions()
    await group.reconcile(rounds=3)
    await group.check(d, e)
    assert not snapshots_of(c).digests


@pytest.mark.extended
async def test_interrupted_backfill_is_not_listed_and_resumes(group: SnapshotGroup, monkeypatch) -> None:
    c = await group.miss_snapshots()
    apply_part = snapshots_of(c)._apply_part

    async def apply_and_disconnect(sender, part) -> None:
        await apply_part(sender, part)
        raise ConnectionError

    with monkeypatch.context() as patch:
        patch.setattr(snapshots_of(c), "_apply_part", apply_and_disconnect)
        await group.reconcile()
    assert not snapshots_of(c).digests and c.volume_replica.role is StorageRole.STANDBY
    await group.commit(*file(b"small", b"fourth"))
    await group.reconcile()
    await group.check(c)


@pytest.mark.extended
async def test_offers_from_strangers_and_with_wrong_content_are_refused(group: SnapshotGroup) -> None:
    c = await group.miss_snapshots()
    b = group.hosts[1]
    first, second = b.volume_replica.snapshots
    snapshots_of(c).named = set(group.named)
    assert not await snapshots_of(b).offer(c.node, first)
    snapshots_of(c).allowed_nodes = [b.node]
    send = snapshots_of(b)._send
    snapshots_of(b)._send = lambda channel, receiver, _: send(channel, receiver, second)
    assert not await snapshots_of(b).offer(c.node, first)
    assert not snapshots_of(c).digests
    snapshots_of(b)._send = send
    assert await snapshots_of(b).offer(c.node, first)


async def test_snapshot_is_lost_only_if_every_volume_replica_denies_it(group: SnapshotGroup) -> None:
    a, b, c = group.hosts
    digest = await group.take_snapshot()
    for host in (a, b):
        await snapshots_of(host).release([digest])
    group.offline = [c]
    holders = await placement.find_holders(snapshots_of(a), group.status)
    assert not holders.get_nodes(digest) and not holders.is_lost(digest)
    group.offline = []
    await snapshots_of(c).release([digest])
    assert (await placement.find_holders(snapshots_of(a), group.status)).is_lost(digest)


@pytest.mark.extended
async def test_space_is_freed_an_hour_after_a_snapshot_loses_its_name(group: SnapshotGroup) -> None:
    await group.miss_snapshots()
    await group.reconcile()
    await group.commit(PathDeletion(b"photo"), PathDeletion(b"db"))
    group.named.clear()
    for awake_s, count in ((10, 2), (3000, 2), (3610, 0)):
        await group.reconcile(awake_s)
        assert [len(snapshots_of(host).digests) for host in group.hosts] == [count] * 3
    await group.forget_old_versions()
    assert all(host.volume_replica.disk_bytes < 100_000 for host in group.hosts)


@pytest.mark.extended
async def test_full_node_prunes_its_oldest_snapshot_before_it_fails_a_write(group: SnapshotGroup) -> None:
    a, b, _ = group.hosts
    oldest = await group.take_snapshot()
    await group.commit(*file(b"photo", PHOTOS[1]))
    newer = await group.take_snapshot()
    await group.forget_old_versions()
    for host in (a, b):
        host.contributed_bytes = host.volume_replica.disk_bytes + 500_000
    await group.commit(*file(b"photo", PHOTOS[2]))
    await group.reconcile()
    assert [snapshots_of(host).digests for host in group.hosts] == [(newer,), (newer,), (oldest, newer)]
    assert "snapshot_pruned" in b.notices and await read_snapshot(b, newer) == group.named[newer]


@pytest.mark.extended
async def test_full_node_keeps_snapshots_that_take_no_space(group: SnapshotGroup) -> None:
    a = group.hosts[0]
    digest = await group.take_snapshot()
    await group.commit(*file(b"another", PHOTOS[1]))
    await group.forget_old_versions()
    a.contributed_bytes = a.volume_replica.disk_bytes
    held = await group.program.answer(*file(b"too much", PHOTOS[2][:70_000]))
    await eventually(lambda: a.events_of(VolumeReplicaFailed))
    held.cancel()
    assert snapshots_of(a).digests == (digest,)


@pytest.mark.extended
async def test_backfill_without_space_does_not_disturb_replication(group: SnapshotGroup) -> None:
    c = await group.miss_snapshots()
    c.contributed_bytes = c.volume_replica.disk_bytes + 100_000
    await group.reconcile()
    assert not snapshots_of(c).digests and c.volume_replica.role is StorageRole.STANDBY
    await group.commit(*file(b"small", b"fourth"))


@pytest.mark.extended
async def test_snapshots_beyond_twice_the_size_limit_are_pruned(group: SnapshotGroup) -> None:
    for photo in PHOTOS[1:4]:
        assert await group.take_snapshot()
        await group.commit(*file(b"photo", photo))
    group.hosts[1].bytes_max = 1_400_000
    await group.reconcile()
    assert [len(snapshots_of(host).digests) for host in group.hosts] == [3, 2, 3]


async def race_collection(group: SnapshotGroup) -> None:
    """Collect garbage without pause during writes, staging, snapshots, branches and backfills."""
    c = await group.miss_snapshots()
    a = group.hosts[0]
    rng = Random(1)
    branches = {}

    async def collect_forever() -> None:
        while True:
            for host in group.hosts:
                host.volume_replica._recent.clear()
                await host.volume_replica.collect_garbage(including_staged=True)

    async def work() -> None:
        for _ in range(4):
            content = rng.choice(PHOTOS)[: rng.choice([70_000, 400_000])]
            await a.data.get_chunk_transfer(SERVICE).precopy(content)
            await group.commit(
                *file(b"photo", content), PageWrite(b"db", rng.randrange(60), rng.randbytes(4096))
            )
            if rng.random() < 0.5:
                branches[await c.volume_replica.save_branch("test")] = group.program.tree
            else:
                assert await group.take_snapshot()
            await group.commit(PathDeletion(b"photo"))

    await race(collect_forever(), run_all(work(), group.reconcile()))
    await group.reconcile()
    await group.forget_old_versions()
    await group.check(*group.hosts)
    assert branches and {name: await c.tree(name) for name in branches} == branches


@pytest.mark.extended
async def test_collection_races_with_snapshots_branches_and_staging(group: SnapshotGroup) -> None:
    await race_collection(group)


@pytest.mark.extended
@pytest.mark.parametrize("mutation", ["chunk in use", "snapshot's rows"])
async def test_collecting_what_a_snapshot_uses_is_detected(
    group: SnapshotGroup, monkeypatch, mutation
) -> None:
    assert await group.take_snapshot()
    await group.commit(PathDeletion(b"photo"))
    collect = VolumeStore.collect_garbage

    def delete_chunks_outside_the_head(self: ChunkTable, *_: object) -> bool:
        self._db.execute(
            "DELETE FROM chunks WHERE hash NOT IN (SELECT substr(value, 1, 16) FROM items WHERE died IS NULL)"
        )
        return False

    def ignore_snapshots(self: VolumeStore, wanted, **options) -> bool:
        with monkeypatch.context() as patch:
            patch.setattr(self, "snapshots", ())
            return collect(self, {self.metadata.head.number}, **options)

    if mutation == "chunk in use":
        monkeypatch.setattr(ChunkTable, "delete_unreferenced", delete_chunks_outside_the_head)
    else:
        monkeypatch.setattr(VolumeStore, "collect_garbage", ignore_snapshots)
    await group.forget_old_versions()
    with pytest.raises(CollaError, match="corrupt"):
        await group.check(group.hosts[2])


async def test_a_node_that_may_not_store_the_volume_cannot_list_its_snapshots(
    group: SnapshotGroup,
) -> None:
    await group.commit(*file(b"diary", b"dear diary"))
    digest = await group.take_snapshot()
    primary, standby, _ = group.hosts
    guest = group.add_host("guest")
    primary.disallowed_nodes.append(guest.node)
    assert await snapshots_of(standby).query(primary.node) == (digest,)
    with pytest.raises(OSError):
        await snapshots_of(guest).query(primary.node)
