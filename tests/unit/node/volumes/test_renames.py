"""Renames reach the standbys, their warm caches and the snapshots, and move no content."""

from __future__ import annotations

import asyncio
import os
import shutil
import stat
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from random import Random, randbytes

import pytest
from capture_methods import only_tracking
from volume_replicas import SERVICE, Tree, VolumeHost, apply_changes, file, real_capture, three_hosts
from waiting import eventually

if sys.platform != "linux":
    pytest.skip("changes are captured on Linux", allow_module_level=True)

from colla.capture import protocol, stat_cache
from colla.capture.attribute_files import NO_ATTRIBUTES, NOTES, decode_records, is_attribute_file
from colla.node.volumes import warm_cache
from colla.node.volumes.ingest.change_ingest import ChangeIngest
from colla.node.volumes.replication import segments as replication
from colla.node.volumes.storage.store import VolumeStore

pytestmark = pytest.mark.extended

# These patterns also match inside one directory only, so that renaming it moves entries across them.
EXCLUDED = ("cache", "a/cache")
BACKGROUND = ("slow", "b/slow")
Listing = dict[str, tuple[bytes | str | None, tuple[tuple[bytes, bytes], ...], object]]
"""Each path's content, link target or None; its extended attributes; and what identifies its hard links."""


@pytest.fixture
async def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[VolumeHost]]:
    for name, value in {"BYTES_MIN": 1, "REFRESH_INTERVAL_S": 0.02}.items():
        monkeypatch.setattr(warm_cache, name, value)
    monkeypatch.setattr(stat_cache, "sync_file_system", lambda tree: None)
    async with three_hosts(tmp_path) as made:
        await made[0].become_primary(*made[1:])
        yield made


async def wait_for_warm_cache(host: VolumeHost) -> Path:
    cache = host.data._warm_caches[SERVICE]
    await eventually(lambda: cache._cached and cache._cached[1] == host.volume_replica.head)
    return cache._root


def list_directory(top: Path) -> Listing:
    listing: Listing = {}
    for path in top.rglob("*"):
        found = path.lstat()
        if stat.S_ISLNK(found.st_mode):
            described = (str(path.readlink()), (), path)
        else:
            xattrs = tuple((name.encode(), os.getxattr(path, name)) for name in os.listxattr(path))
            described = (path.read_bytes() if path.is_file() else None, xattrs, found.st_ino)
        listing[str(path.relative_to(top))] = described
    return listing


def list_stored(tree: Tree) -> Listing:
    records = {}
    for path in filter(is_attribute_file, tree):
        records |= decode_records(tree[path][1])
    assert records.keys() <= tree.keys()
    listing: Listing = {}
    for path, (entry, data) in tree.items():
        if path.startswith(b"data/"):
            record = records.get(path, NO_ATTRIBUTES)
            content = data if entry.kind == protocol.FILE else entry.target.decode() or None
            listing[path.decode().removeprefix("data/")] = (content, record.xattrs, record.link or path)
    return listing


def omit(listing: Listing, patterns: tuple[str, ...]) -> Listing:
    """Leave out the paths below `patterns`, and name each group of hard links after its first path."""
    prefixes = tuple(f"{pattern}/" for pattern in patterns)
    leaders: dict[object, str] = {}
    return {
        path: (content, xattrs, leaders.setdefault(group, path))
        for path, (content, xattrs, group) in sorted(listing.items())
        if not f"{path}/".startswith(prefixes)
    }


def choose_operation(rng: Random, plain: Path) -> Callable[[Path], object]:
    paths = sorted(path.relative_to(plain) for path in plain.rglob("*"))
    parent = rng.choice([Path(), Path(), *(path for path in paths if (plain / path).is_dir())])
    new = parent / rng.choice(["a", "b", "c", "cache", "slow"])
    old, other = rng.choices(paths or [new], k=2)
    content = rng.randbytes(rng.choice([1, 5000, 70_000]))
    offset = rng.randrange(80_000)

    def patch(top: Path) -> None:
        with (top / old).open("r+b") as opened:
            os.pwrite(opened.fileno(), content, offset)

    def swap(top: Path) -> None:
        for source, target in (old, "aside"), (other, old), ("aside", other):
            (top / source).rename(top / target)

    weights = {
        lambda top: (top / old).rename(top / new): 10,
        swap: 4,
        patch: 4,
        lambda top: (top / new).mkdir(): 5,
        lambda top: (top / new).write_bytes(content): 5,
        lambda top: (top / old).is_file() and os.link(top / old, top / new): 3,
        lambda top: os.truncate(top / old, offset): 1,
        lambda top: os.setxattr(top / old, "user.tag", content[:4]): 2,
        lambda top: (top / new).symlink_to("no/where"): 1,
        lambda top: (top / old).unlink(): 2,
        lambda top: shutil.rmtree(top / old): 1,
    }
    return rng.choices(list(weights), list(weights.values()))[0]


def change_both(rng: Random, data: Path, plain: Path) -> None:
    for _ in range(rng.randint(1, 12)):
        operation = choose_operation(rng, plain)
        errors = []
        for top in data, plain:
            try:
                operation(top)
            except OSError as error:
                errors.append(error.errno)
        assert errors[:1] == errors[1:]


@only_tracking
@pytest.mark.parametrize("seed", range(2))
async def test_random_renames_match_a_plain_directory(hosts, tmp_path, monkeypatch, method, seed) -> None:
    primary, standby, lagging = hosts
    rng = Random(seed)
    (plain := tmp_path / "plain").mkdir()
    store = standby.volume_replica.store
    snapshots = {}
    is_connected = asyncio.Event()
    primary.on_write = lambda to, _: is_connected.wait() if to is lagging else asyncio.sleep(0)
    # A comparison would repair the result of a wrong segment or batch.
    monkeypatch.setattr(replication, "send_inventory", None)
    notices = []
    monkeypatch.setattr(ChangeIngest, "_notice", lambda _, text: notices.append(text))
    unchecked = EXCLUDED + BACKGROUND
    async with real_capture(primary, BACKGROUND, method=method, exclude=EXCLUDED) as (data, replicate):
        for number in range(1, 49):
            await asyncio.to_thread(change_both, rng, data, plain)
            await replicate()
            await primary.wait_replicated_to(standby)
            expected = omit(list_directory(plain), unchecked)
            assert omit(list_stored(await standby.tree()), BACKGROUND) == expected
            if number % 8 == 0:
                snapshots[standby.volume_replica.head] = expected
                standby.volume_replica.pins[standby.volume_replica.head.number] += 1
                is_connected.set()
                await primary.wait_replicated_to(lagging)
                is_connected.clear()
                assert omit(list_stored(await lagging.tree()), BACKGROUND) == expected

        async def has_background_files() -> bool:
            return omit(list_stored(await standby.tree()), ()) == omit(list_directory(plain), EXCLUDED)

        is_connected.set()
        await eventually(has_background_files)
    await primary.wait_replicated_to(standby, lagging)
    assert all(NOTES["link"] in text for text in notices), notices
    stored = list_stored(await primary.tree())
    contents = {path: content for path, (content, _, _) in stored.items() if not isinstance(content, str)}
    for host in standby, lagging:
        cached = list_directory(await wait_for_warm_cache(host) / "data")
        assert {path: content for path, (content, _, _) in cached.items()} == contents
    standby.volume_replica._recent.clear()
    await standby.volume_replica.collect_garbage()
    for version, expected in snapshots.items():
        batches = standby.volume_replica.read(version, store.plan_changes(0, version.number))
        tree = apply_changes({}, [change async for batch in batches for change in batch])
        assert omit(list_stored(tree), BACKGROUND) == expected


@only_tracking
@pytest.mark.parametrize(
    ("source", "target"),
    [("album", "trip"), ("album", "new/trip"), ("album/video", "film"), ("slow/album", "slow/trip")],
)
async def test_rename_moves_no_content(hosts, monkeypatch, method, source, target) -> None:
    primary, standby, _ = hosts
    sizes = {"video": 16 << 20} | {f"{number}.txt": 3000 for number in range(20)}
    async with real_capture(primary, BACKGROUND, method=method) as (data, replicate):
        (album := data / source.removesuffix("/video")).mkdir(parents=True)
        for name, size in sizes.items():
            await asyncio.to_thread((album / name).write_bytes, randbytes(size))
        await eventually(lambda: standby.volume_replica.head.totals.size_bytes > sum(sizes.values()))
        await replicate()
        await primary.wait_replicated_to(*hosts)
        for host in hosts[1:]:
            await wait_for_warm_cache(host)
        databases = [host.volume_replica.store._db for host in hosts]
        rows_before = [database.total_changes for database in databases]
        sent_before = primary.sent_bytes
        read_paths = []
        read = VolumeStore.read
        monkeypatch.setattr(VolumeStore, "read", lambda *call: read_paths.append(call[2]) or read(*call))

        await asyncio.to_thread(os.renames, data / source, data / target)
        await replicate()
        await primary.wait_replicated_to(*hosts)
        cache = await wait_for_warm_cache(standby)

        for database, before in zip(databases, rows_before, strict=True):
            assert database.total_changes - before < 2 * len(sizes) + 150
        assert primary.sent_bytes - sent_before < 4000
        assert all(map(is_attribute_file, read_paths))
        is_equal = omit(list_directory(cache / "data"), ()) == omit(list_directory(data), ())
        assert is_equal


async def test_renamed_file_that_the_warm_cache_has_lost_is_never_patched(hosts) -> None:
    primary, standby, _ = hosts
    program = await primary.launch()
    await program.commit(*file(b"old", randbytes(9000)))
    await primary.wait_replicated_to(standby)
    root = await wait_for_warm_cache(standby)
    cache = standby.data._warm_caches[SERVICE]
    async with cache._lock:
        (root / "old").unlink()
        await program.commit(protocol.PathRename(b"new", b"old"), protocol.PageWrite(b"new", 0, bytes(4096)))
        await primary.wait_replicated_to(standby)
    assert await cache.promote() is None
