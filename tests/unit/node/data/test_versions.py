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
from seats import Tree, applied, file

from colla.environments.bridge import changes
from colla.environments.bridge.changes import (
    FILE,
    FOLDER,
    LINK,
    Change,
    Entry,
    Gone,
    Inventory,
    Malformed,
    Pages,
)
from colla.model.keeping import NOWHERE
from colla.node.data import versions as stores
from colla.node.data import wire
from colla.node.data.versions import EMPTY, Ruined, Span, Store, Version, compared

ROOM = 1 << 30


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with closing(Store(tmp_path / "seat.db")) as made:
        yield made


def some_changes(dice: Random, tree: Tree) -> list[Change]:
    above = dice.choice([b"", *(path + b"/" for path, (entry, _) in tree.items() if entry.kind == FOLDER)])
    path = above + dice.choice([b"a", b"a.", b"a0", b"\xff\n'"])
    if dice.random() < 0.35:
        return [dice.choice([Gone(path), Entry(path, FOLDER, uid=999), Entry(path, LINK, target=b"/etc")])]
    size = dice.choice([0, 1, 4096, 5000, 65536, 70000, 140000])
    found: list[Change] = [Entry(path, FILE, 0o4755, mtime_ns=dice.randrange(-1, 2), size=size)]
    for page in range(-(-size // 4096)):
        if dice.random() < 0.4:
            found.append(Pages(path, page, bytes([dice.randrange(3)]) * min(4096, size - page * 4096)))
    return found


def listed(store: Store, version: Version) -> Inventory:
    list(store.listing(version, inventory := Inventory(), own=False))
    return inventory


@pytest.mark.parametrize("seed", range(4))
def test_every_wanted_state_stays_and_is_reached_from_every_other(
    store: Store, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:
        monkeypatch.setattr(stores, "SORTED_MAX", 3)
        monkeypatch.setattr(stores, "ROWS_AT_ONCE", 5)
    dice, wanted = Random(seed), {EMPTY: {}}
    for _ in range(60):
        tree = wanted[store.cover.head]
        for _ in range(dice.randint(1, 4)):
            store.write(batch := some_changes(dice, tree), ROOM)
            tree = applied(tree, batch)
            store.collect([version.number for version in wanted])
        if dice.random() < 0.2:
            store.discard()
            continue
        wanted = {version: one for version, one in wanted.items() if dice.random() < 0.8}
        wanted |= {EMPTY: {}, store.seal(NOWHERE): tree}
        old, new = sorted(dice.choices(list(wanted), k=2), key=lambda version: version.number)
        assert (
            applied(wanted[old], store.filled(new.number, store.plan(old.number, new.number))) == wanted[new]
        )
        back = compared(had := listed(store, new), listed(store, old))
        assert applied(wanted[new], store.filled(old.number, back)) == wanted[old]
        for path, (_, data) in wanted[new].items():
            blocks = [data[at : at + 65536] for at in range(0, len(data), 65536)]
            assert had.hashes.get(path, b"") == b"".join(map(changes.hash_of, blocks))
    assert sorted(path.name for path in store.path.parent.iterdir()) == ["seat.db", "seat.db-wal"]
    last = store.clear()
    while store.collect([last.number]):
        pass
    assert store.used_bytes <= 10 * 4096


@pytest.mark.parametrize(
    "lie",
    [
        [Entry(b"link", LINK, target=b"/etc"), Entry(b"link/passwd", FILE)],
        [Entry(b"no/folder", FILE)],
        [Pages(b"nothing", 0, b"x")],
        [Entry(b"f", FILE, size=1), Pages(b"f", 1, b"x")],
        [Entry(b"f", FILE, size=9), Pages(b"f", 0, b"x")],
        [Entry(b"f", FILE, size=changes.FILE_BYTES_MAX)],
    ],
)
def test_what_is_no_tree_is_refused_whole(store: Store, lie: list[Change]) -> None:
    with pytest.raises(Malformed):
        store.write(lie, ROOM)
    assert store.seal(NOWHERE) == EMPTY and not listed(store, store.open_version).entries


@pytest.mark.parametrize(
    ("plan", "size"),
    [
        ([Span(b"f", 0, 1 << 40, b"f")], 0),
        ([Span(b"f", -1, 1)], 1),
        ([Span(b"f", 0, 2)], 1),
        ([], 3 << 20),
        ([changes.encode(Gone(b"../x"))[4:]], 0),
        ([changes.encode(changes.Go())[4:]], 0),
        ("no plan", 0),
    ],
)
def test_a_lying_piece_is_refused(store: Store, plan: object, size: int) -> None:
    with pytest.raises(Malformed):
        wire.unpacked(
            store, wire.Piece(wire.squeezed(msgspec.msgpack.encode(plan)), wire.squeezed(bytes(size)))
        )


def test_a_lost_row_is_not_taken_for_zeros(store: Store) -> None:
    store.write(file(b"f", b"x" * 9000), ROOM)
    version = store.seal(NOWHERE)
    store._db.execute("DELETE FROM items WHERE page = 1")
    with pytest.raises(Ruined):
        listed(store, version)


async def test_streams_share_the_upload_limit_and_a_commit_passes_a_first_copy() -> None:
    upload, clock = wire.Upload(lambda: 1_000_000), asyncio.get_running_loop().time
    began_s = clock()
    copies = asyncio.gather(*(upload.send(stream_pair()[0], bytes(200_000)) for _ in range(2)))
    await asyncio.sleep(0)
    await upload.send(stream_pair()[0], b"a commit")
    assert not copies.done()
    await copies
    assert clock() - began_s >= 0.39 - wire.BURST_S
