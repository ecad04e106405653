"""The volume store, compared with a simple in-memory model and given invalid or corrupt data."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import msgspec
import pytest
from link_streams import stream_pair
from volume_replicas import Tree, apply_changes, file

from colla.capture import protocol
from colla.capture.protocol import (
    DIRECTORY,
    FILE,
    SYMLINK,
    FileChange,
    FileEntry,
    MalformedMessageError,
    PageWrite,
    PathDeletion,
    PathRename,
    VolumeInventory,
)
from colla.model.volume import NO_POSITION
from colla.node.volumes.replication import wire
from colla.node.volumes.storage import store as stores
from colla.node.volumes.storage.chunks import VolumeChunk
from colla.node.volumes.storage.store import (
    EMPTY_VERSION,
    ChunkWrite,
    CorruptStoreError,
    PageSpan,
    VolumeStore,
    VolumeVersion,
    diff_inventories,
)

CAPACITY_BYTES = 1 << 30
BLOCKS = [
    bytes(65536),
    b"\1" * 65536,
    Random(0).randbytes(65536),
    Random(1).randbytes(9000).ljust(65536, b"\0"),
]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[VolumeStore]:
    with closing(VolumeStore(tmp_path / "store.db")) as made:
        yield made


def random_changes(rng: Random, tree: Tree) -> list[FileChange]:
    above = rng.choice([b"", *(path + b"/" for path, (entry, _) in tree.items() if entry.kind == DIRECTORY)])
    path = above + rng.choice([b"a", b"a.", b"a0", b"\xff\n'"])
    sources = [source for source in tree if not path.startswith(source + b"/")]
    if sources and path not in tree and rng.random() < 0.4:
        return [PathRename(path, rng.choice(sources))]
    if rng.random() < 0.35:
        return [
            rng.choice(
                [
                    PathDeletion(path),
                    FileEntry(path, DIRECTORY, uid=999),
                    FileEntry(path, SYMLINK, target=b"/etc"),
                ]
            )
        ]
    size = rng.choice([0, 1, 4096, 5000, 65536, 70000, 140000])
    if rng.random() < 0.5:
        # Whole blocks become chunks. So few contents make files and versions share them.
        return file(path, b"".join(rng.choices(BLOCKS, k=3))[:size])
    found: list[FileChange] = [FileEntry(path, FILE, 0o4755, mtime_ns=rng.randrange(-1, 2), size=size)]
    for page in range(-(-size // 4096)):
        if rng.random() < 0.4:
            found.append(PageWrite(path, page, bytes([rng.randrange(3)]) * min(4096, size - page * 4096)))
    return found


def read_inventory(store: VolumeStore, version: VolumeVersion) -> VolumeInventory:
    list(store.fill_inventory(version, inventory := VolumeInventory(), invalidate_corrupt=False))
    return inventory


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
def test_retained_versions_are_readable_and_diffable(
    store: VolumeStore, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:
        monkeypatch.setattr(stores, "SORTED_MAX", 3)
        monkeypatch.setattr(stores, "BATCH_ROWS", 5)
    rng = Random(seed)
    wanted = {EMPTY_VERSION: {}}
    empty_bytes = store.used_bytes
    for _ in range(60):
        tree = wanted[store.metadata.head]
        for _ in range(rng.randint(1, 4)):
            store.write(batch := random_changes(rng, tree), CAPACITY_BYTES)
            tree = apply_changes(tree, batch)
            store.collect_garbage([version.number for version in wanted])
        if rng.random() < 0.2:
            store.discard()
            continue
        wanted = {version: retained for version, retained in wanted.items() if rng.random() < 0.8}
        wanted |= {EMPTY_VERSION: {}, store.commit(NO_POSITION): tree}
        old, new = sorted(rng.choices(list(wanted), k=2), key=lambda version: version.number)
        assert (
            apply_changes(
                wanted[old], store.load_changes(new.number, store.plan_changes(old.number, new.number))
            )
            == wanted[new]
        )
        back = diff_inventories(had := read_inventory(store, new), read_inventory(store, old))
        assert apply_changes(wanted[new], store.load_changes(old.number, back)) == wanted[old]
        for path, (_, data) in wanted[new].items():
            blocks = [data[at : at + 65536] for at in range(0, len(data), 65536)]
            assert had.hashes.get(path, b"") == b"".join(map(protocol.hash_block, blocks))
    assert sorted(path.name for path in store.path.parent.iterdir()) == ["store.db", "store.db-wal"]
    last = store.clear()
    while store.collect_garbage([last.number]):
        pass
    assert store.used_bytes == empty_bytes


@pytest.mark.parametrize(
    "lie",
    [
        [FileEntry(b"link", SYMLINK, target=b"/etc"), FileEntry(b"link/passwd", FILE)],
        [FileEntry(b"no/folder", FILE)],
        [PageWrite(b"nothing", 0, b"x")],
        [FileEntry(b"f", FILE, size=1), PageWrite(b"f", 1, b"x")],
        [FileEntry(b"f", FILE, size=9), PageWrite(b"f", 0, b"x")],
        [FileEntry(b"f", FILE, size=protocol.FILE_BYTES_MAX)],
        [PathRename(b"new", b"nothing")],
        [FileEntry(b"f", FILE), FileEntry(b"g", FILE), PathRename(b"g", b"f")],
        [FileEntry(b"f", FILE), PathRename(b"f", b"f")],
        [FileEntry(b"f", FILE), PathRename(b"no/folder", b"f")],
        [FileEntry(b"f", FILE), FileEntry(b"link", SYMLINK, target=b"/etc"), PathRename(b"link/f", b"f")],
        [FileEntry(b"d", DIRECTORY), PathRename(b"d/inside", b"d")],
        [FileEntry(b"d", DIRECTORY), FileEntry(b"d/" + b"f" * 2046, FILE), PathRename(b"dd", b"d")],
    ],
)
def test_invalid_tree_changes_are_rejected_atomically(store: VolumeStore, lie: list[FileChange]) -> None:
    with pytest.raises(MalformedMessageError):
        store.write(lie, CAPACITY_BYTES)
    assert (
        store.commit(NO_POSITION) == EMPTY_VERSION and not read_inventory(store, store.open_version).entries
    )


@pytest.mark.parametrize(
    ("plan", "size"),
    [
        ([PageSpan(b"f", 0, 1 << 40, b"f")], 0),
        ([PageSpan(b"f", -1, 1)], 1),
        ([PageSpan(b"f", 0, 2)], 1),
        ([PageSpan(b"f", 0, 1, b"f", 1)], 1),
        ([PageSpan(b"f", 1 << 30, 1, b"f", 1 << 30)], 1),
        ([], 3 << 20),
        ([protocol.encode(PathDeletion(b"../x"))[4:]], 0),
        ([protocol.encode(PathRename(b"../x", b"x"))[4:]], 0),
        ([protocol.encode(PathRename(b"x", b"../x"))[4:]], 0),
        ([protocol.encode(protocol.StartWorkload())[4:]], 0),
        ("no plan", 0),
    ],
)
def test_invalid_replication_piece_is_rejected(store: VolumeStore, plan: object, size: int) -> None:
    with pytest.raises(MalformedMessageError):
        wire.decode_part(
            store, wire.SegmentPart(wire.compress(msgspec.msgpack.encode(plan)), wire.compress(bytes(size)))
        )


@pytest.mark.parametrize("limit", ["RENAMED_ENTRIES_MAX", "INVENTORY_BYTES_MAX"])
def test_work_of_renames_is_bounded(store: VolumeStore, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    store.write([FileEntry(b"d", DIRECTORY), FileEntry(b"d/f", FILE)], CAPACITY_BYTES)
    monkeypatch.setattr(stores, limit, 7)
    with pytest.raises(MalformedMessageError):
        store.write([PathRename(b"long", b"d"), PathRename(b"d", b"long")] * 2, CAPACITY_BYTES)


def shuffle_tree(rng: Random, tree: Tree) -> list[FileChange | PathRename]:
    """Return a change that is mostly a rename. Its few names collide, also with the temporary ones."""
    above = rng.choice([b"", *(path + b"/" for path, (entry, _) in tree.items() if entry.kind == DIRECTORY)])
    path = above + rng.choice([b"0", b"0.", b"\xff"])
    sources = [source for source in tree if not (path + b"/").startswith(source + b"/")]
    if not sources or rng.random() < 0.3:
        return rng.choice([[FileEntry(path, DIRECTORY, uid=rng.randrange(9))], file(path, rng.randbytes(9))])
    source = rng.choice(sources)
    if path not in tree:
        return [PathRename(path, source)]
    is_swap = not source.startswith(path + b"/") and rng.random() < 0.8
    vacate = PathRename(source, path) if is_swap else PathDeletion(path)
    return [PathRename(b"aside", source), vacate, PathRename(path, b"aside")]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(2))
def test_receiver_reaches_any_version_across_renames(store: VolumeStore, tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    trees: dict[VolumeVersion, Tree] = {}
    tree: Tree = {}
    base = EMPTY_VERSION
    with closing(VolumeStore(tmp_path / "other" / "store.db")) as other:
        for _ in range(100):
            for _ in range(rng.randint(1, 6)):
                store.write(batch := shuffle_tree(rng, tree), CAPACITY_BYTES)
                tree = apply_changes(tree, batch)
            trees[store.commit(NO_POSITION)] = tree
            store.collect_garbage([base.number, *(version.number for version in list(trees)[-6:])])
            wanted = rng.choice(list(trees)[-6:])
            changes = store.load_changes(wanted.number, store.plan_changes(base.number, wanted.number))
            had = {data for _, data in trees.get(base, {}).values()}
            assert not any(change.data in had for change in changes if isinstance(change, PageWrite))
            other.write(changes, CAPACITY_BYTES)
            received = other.commit(NO_POSITION)
            other.collect_garbage([received.number])
            assert received.totals == wanted.totals
            listed = read_inventory(other, received).entries.values()
            assert received.totals.listed_bytes == sum(map(protocol.measure_listed_bytes, listed))
            contents = other.load_changes(received.number, other.plan_contents(received.number))
            assert apply_changes({}, contents) == trees[wanted]
            base = wanted


def test_snapshot_shares_a_renamed_file_until_it_is_deleted(store: VolumeStore) -> None:
    store.write(file(b"old", content := BLOCKS[2] + b"a page of its own"), CAPACITY_BYTES)
    snapshot = store.commit(NO_POSITION)
    for change, old_bytes in (PathRename(b"new", b"old"), 0), (PathDeletion(b"new"), len(content)):
        store.write([change], CAPACITY_BYTES)
        store.collect_garbage([snapshot.number, store.commit(NO_POSITION).number])
        assert old_bytes <= sum(store.measure_old_content([snapshot.number]).values()) < old_bytes + 2000
        assert store.read(snapshot.number, b"old", 0, len(content)) == content


def test_small_changes_do_not_scan_the_store(store: VolumeStore) -> None:
    store.write([change for number in range(500) for change in file(b"%d" % number, b"x")], CAPACITY_BYTES)
    base = store.commit(NO_POSITION)
    instructions = []
    store._db.set_progress_handler(lambda: instructions.append(100), 100)
    store.write([PathDeletion(b"1"), PathRename(b"1", b"2"), *file(b"new", b"y")], CAPACITY_BYTES)
    list(store.plan_changes(base.number, store.commit(NO_POSITION).number))
    assert store.find_page((b"1", 0, protocol.hash_page(b"x"))) == b"x"
    assert sum(instructions) < 3000


def test_sparse_file_counts_by_its_data_in_either_form(store: VolumeStore) -> None:
    def write(*changes: FileChange) -> int:
        store.write(changes, CAPACITY_BYTES)
        return store.commit(NO_POSITION).totals.size_bytes - protocol.DENSE_BYTES

    far = 1 << 20
    assert write(FileEntry(b"a", FILE, size=16 << 30)) == 0
    assert write(PageWrite(b"a", 0, BLOCKS[2]), PageWrite(b"a", far, BLOCKS[3])) == 3 * 4096
    assert write(PageWrite(b"a", far + 9, BLOCKS[2][:4096])) == 4 * 4096
    assert len(list(diff_inventories(VolumeInventory(), read_inventory(store, store.metadata.head)))) == 3
    assert write(FileEntry(b"a", FILE, size=far * 4096 + 10)) == 10
    assert write(PathDeletion(b"a")) == -protocol.DENSE_BYTES


def test_missing_row_is_detected_as_corruption(store: VolumeStore) -> None:
    store.write([*file(b"f", b"x" * 9000), PageWrite(b"f", 0, b"y" * 4096)], CAPACITY_BYTES)
    version = store.commit(NO_POSITION)
    store._db.execute("DELETE FROM items WHERE page = 1")
    with pytest.raises(CorruptStoreError):
        read_inventory(store, version)


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM items WHERE page = 16",
        "UPDATE items SET page = 32 WHERE page = 16",
        "UPDATE items SET value = CAST(zeroblob(16) || substr(value, 17) AS BLOB) WHERE page = 16",
        "DELETE FROM items WHERE page >= 0",
        "UPDATE items SET number = 9 WHERE page < 0",
        "UPDATE items SET owner = 9 WHERE page = 16",
        "UPDATE items SET owner = x'67' WHERE page < 0",
        "DELETE FROM chunks",
        "UPDATE chunks SET page_hashes = zeroblob(256)",
    ],
)
def test_damaged_chunk_row_is_detected_as_corruption(store: VolumeStore, damage: str) -> None:
    store.write(file(b"f", BLOCKS[1] + BLOCKS[2] + BLOCKS[0]), CAPACITY_BYTES)
    version = store.commit(NO_POSITION)
    store._db.execute(damage)
    with pytest.raises(CorruptStoreError):
        read_inventory(store, version)
        store.read(version.number, b"f", 16, 4096)


def write_as_pages(store: VolumeStore, batch: list[FileChange]) -> None:
    """Write one page at a time, which gives the rows of a version 1 store."""
    for change in batch:
        pages = range(0, len(change.data), 4096) if isinstance(change, PageWrite) else ()
        single = [
            PageWrite(change.path, change.first_page + at // 4096, change.data[at : at + 4096])
            for at in pages
        ]
        store.write(single or [change], CAPACITY_BYTES)


def count_chunk_rows(store: VolumeStore) -> int:
    return store._query_value("SELECT count(*) FROM items WHERE page >= 0 AND length(value) = 32")


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(2))
def test_digest_ignores_the_form_of_the_rows(store: VolumeStore, tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    tree = {}
    versions = {}
    path = tmp_path / "pages" / "store.db"
    with closing(VolumeStore(path)) as pages:
        for number in range(40):
            batch = random_changes(rng, tree) if number % 8 else file(b"%d" % number, rng.randbytes(140_000))
            tree = apply_changes(tree, batch)
            store.write(batch, CAPACITY_BYTES)
            write_as_pages(pages, batch)
            versions[version := pages.commit(NO_POSITION)] = tree
            assert version.totals == store.commit(NO_POSITION).totals
        assert count_chunk_rows(store) and not count_chunk_rows(pages)
        for version, tree in versions.items():
            read_inventory(pages, version)
            changes = pages.load_changes(version.number, pages.plan_changes(0, version.number))
            assert apply_changes({}, changes) == tree


def test_a_plan_leaves_out_the_unchanged_pages_of_a_split_chunk(store: VolumeStore) -> None:
    store.write(whole := file(b"table", BLOCKS[2]), CAPACITY_BYTES)
    old = store.commit(NO_POSITION)
    store.write([PageWrite(b"table", 3, b"\1" * 4096), PageWrite(b"table", 9, bytes(4096))], CAPACITY_BYTES)
    new = store.commit(NO_POSITION)
    spans = [PageSpan(b"table", page, 4096, b"table") for page in (3, 9)]
    assert list(store.plan_changes(old.number, new.number)) == [whole[0], *spans]
    assert list(store.plan_changes(new.number, old.number))[1:] == [PageSpan(b"table", 0, 65536, b"table")]


def test_staged_chunks_are_bounded_and_collected_only_while_unused(store: VolumeStore) -> None:
    used, *unused = (VolumeChunk.from_data(Random(number).randbytes(65536)) for number in range(4))
    store.stage([used, *unused], CAPACITY_BYTES, CAPACITY_BYTES)
    assert store.commit(NO_POSITION) == EMPTY_VERSION and not store.collect_garbage([0])
    store.write([FileEntry(b"f", FILE, size=65536), ChunkWrite(b"f", 0, used.hash)], CAPACITY_BYTES)
    store.stage(unused[:1], CAPACITY_BYTES, 2 * 65536)
    assert sum(chunk.hash in store.chunks for chunk in unused) == 2
    store.collect_garbage([0], including_staged=True)
    assert not any(chunk.hash in store.chunks for chunk in unused)
    assert store.read(store.commit(NO_POSITION).number, b"f", 0, 65536) == used.data


@pytest.mark.parametrize(("size", "first", "known"), [(65536, 0, False), (9000, 0, True), (1 << 20, 1, True)])
def test_chunk_that_is_unknown_or_does_not_fit_is_rejected(
    store: VolumeStore, size: int, first: int, known: bool
) -> None:
    chunk = VolumeChunk.from_data(BLOCKS[2])
    changes = [FileEntry(b"f", FILE, size=size), ChunkWrite(b"f", first, chunk.hash)]
    with pytest.raises(MalformedMessageError):
        store.write(changes, CAPACITY_BYTES, [chunk] if known else [])


async def test_streams_share_upload_limit_and_commit_overtakes_initial_sync() -> None:
    upload = wire.UploadLimiter(lambda: 1_000_000)
    clock = asyncio.get_running_loop().time
    began_s = clock()
    copies = asyncio.gather(*(upload.send(stream_pair()[0], bytes(200_000)) for _ in range(2)))
    await asyncio.sleep(0)
    await upload.send(stream_pair()[0], b"a commit")
    assert not copies.done()
    await copies
    assert clock() - began_s >= 0.39 - wire.BURST_S
