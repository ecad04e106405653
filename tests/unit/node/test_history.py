"""Volume snapshots: packs, tar export and import, retention, and the snapshot service."""

from __future__ import annotations

import asyncio
import io
import os
import subprocess
import tarfile
import tracemalloc
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import zstandard
from msgspec.structs import replace

from colla.core.contract.roles import Role
from colla.core.contract.views import MemberInfo
from colla.core.objects.names import Named
from colla.core.services.requests import EliminateService
from colla.environments.bridge.changes import (
    BLOCK_BYTES,
    FILE,
    FOLDER,
    LINK,
    PAGE_BYTES,
    Entry,
    Gone,
    Pages,
    encode,
)
from colla.model.errors import CollaError
from colla.model.keeping import NOWHERE, SeatStatus
from colla.model.service import RunsOn, SealedSecret, Service, SignedSpecification
from colla.node.history import packs
from colla.node.history.archive import SECRETS, Archive, write_archive
from colla.node.history.cuts import DAY_S, HOUR_S, WEEK_S, Cut, Note, surplus
from colla.node.history.errands import Errand, Part, Reply, Talk
from colla.node.history.historian import Historian
from colla.node.history.trees import checked
from colla.node.object_store import ObjectStore

NOISE = Random(1).randbytes(3 << 20)
ODD = b"data/\xff\n\\" + b"x" * 200
TOP = Entry(b"data", FOLDER, 0o700, 999, 70)


def file(path: bytes, content: bytes) -> list:
    step = 5 * PAGE_BYTES
    pages = [Pages(path, at // PAGE_BYTES, content[at : at + step]) for at in range(0, len(content), step)]
    entry = Entry(path, FILE, 0o640, 999, 70, 1_700_000_000_123_456_789, len(content))
    return [entry, *(one for one in pages if one.data.strip(b"\0"))]


AWKWARD = [
    TOP,
    Entry(b"data/empty", FOLDER, 0o1777),
    Entry(b"data/link", LINK, 0o777, target=b"/etc/\xfe"),
    *file(b"data/nothing", b""),
    *file(ODD, b"my diary"),
    *file(b"data/large", NOISE + b"end"),
    *file(b"data/holes", bytes(200_000) + b"middle" + bytes(200_000)),
]


async def flowing(changes):
    for change in changes:
        yield change


async def whole(tree) -> dict:
    found = {}
    async for change in checked(tree):
        if isinstance(change, Entry):
            content = found[change] = bytearray(change.size)
        else:
            start = change.first * PAGE_BYTES
            content[start : start + len(change.data)] = change.data
    return found


@pytest.fixture
async def store(tmp_path):
    opened = await ObjectStore.open(tmp_path / "objects", 1 << 30, print)
    yield opened
    await opened.close()


@pytest.fixture
def pack(store, tmp_path, monkeypatch):
    """Return a function that packs a tree incrementally and checks that it unpacks unchanged."""
    monkeypatch.setattr(packs, "PACK_BYTES", 2 << 20)

    async def put(path):
        content = path.read_bytes()
        assert b"my diary" not in content and NOISE[:32] not in content
        return (await store.put(path)).object

    async def packed(changes, before=None):
        old = packs.reusable(before or packs.Index(), [one.object for one in store.list_objects()])
        index = await packs.Packing(old, tmp_path / "scratch", put).run(flowing(changes), 0)
        index = packs.decode_index(packs.encode_index(index))
        assert await whole(packs.Unpacking(index, store).tree()) == await whole(flowing(changes))
        return index

    return packed


async def test_a_cut_costs_what_has_changed(pack):
    first = await pack(AWKWARD)
    second = await pack([*AWKWARD, *file(b"data/again", b"?" + NOISE[1:])], first)
    (new,) = set(second.packs) - set(first.packs)
    assert len(first.packs) == 2 and new.size_bytes < BLOCK_BYTES + 100


async def test_no_cut_rests_on_a_pack_that_is_lost_or_mostly_useless(pack, store):
    first = await pack(AWKWARD)
    await store.delete(first.packs[0].object)
    little = [TOP, *file(b"data/large", NOISE[:BLOCK_BYTES])]
    shrunk = await pack(little, await pack(AWKWARD, first))
    assert (await pack(little, shrunk)).packs[0].size_bytes < 2 * BLOCK_BYTES < shrunk.packs[0].size_bytes


async def test_small_packs_do_not_pile_up(pack, monkeypatch):
    monkeypatch.setattr(packs, "SMALL_MAX", 2)
    index, changes, counts = None, [TOP], []
    for number in range(5):
        changes += file(b"data/%d" % number, b"%d" % number)
        index = await pack(changes, index)
        counts.append(len(index.packs))
    assert counts == [1, 2, 3, 1, 2]


@pytest.mark.parametrize(
    "lie", [{"pack": 1}, {"offset": 99}, {"place": 2**40}, {"hash": bytes(packs.HASH_BYTES)}]
)
async def test_a_liars_index_is_refused(pack, store, lie):
    index = await pack([TOP, *file(ODD, b"text")])
    index.entries[1].blocks[0] = replace(index.entries[1].blocks[0], **lie)
    with pytest.raises(CollaError, match="cannot be used"):
        await whole(packs.Unpacking(packs.decode_index(packs.encode_index(index)), store).tree())


def of_blocks(count: int) -> packs.Index:
    blocks = dict.fromkeys(range(count), packs.Block(bytes(packs.HASH_BYTES), 0, 0, 0, 1))
    return packs.Index((packs.Pack(bytes(32), 1, bytes(32)),), (packs.Listed(b"", blocks),))


@pytest.mark.parametrize("many", ["blocks", "entries", "secrets"])
def test_a_liars_index_is_refused_before_it_takes_many_times_its_length(many):
    if many == "blocks":
        index = of_blocks(400_000)
    elif many == "entries":
        index = packs.Index(entries=(packs.Listed(b"", {}),) * 1_000_000)
    else:
        index = packs.Index(secrets=(SealedSecret("A", b"", (), b"", 0, b"", (b"ab",) * 2_000_000),))
    plain = msgspec.msgpack.encode(index)
    packed = zstandard.compress(plain)
    tracemalloc.start()
    try:
        with pytest.raises(CollaError, match="cannot be used"):
            packs.decode_index(packed)
        assert tracemalloc.get_traced_memory()[1] < 1.5 * len(plain)
    finally:
        tracemalloc.stop()


def test_a_service_that_may_keep_more_may_have_a_longer_index():
    index = of_blocks(400_000)
    assert packs.decode_index(packs.encode_index(index), 400_000 * BLOCK_BYTES) == index


async def test_an_export_is_read_by_tar_and_comes_back_as_it_was(tmp_path):
    target = tmp_path / "out.tar"
    forged = file(SECRETS, b'{"KEY": "by the program"}')
    assert (await write_archive(target, flowing(AWKWARD + forged), {"KEY": "sesame"}, ["/data"]))[0] == 4
    assert target.stat().st_mode & 0o777 == 0o600
    await asyncio.to_thread(
        subprocess.run, ["tar", "xf", target, "--no-same-owner", "-C", tmp_path], check=True
    )
    assert (tmp_path / os.fsdecode(ODD)).read_bytes() == b"my diary" and (tmp_path / "data/empty").is_dir()
    archive = Archive(target, ["/data"], owners=True)
    assert archive.secrets == {"KEY": "sesame"}
    assert await whole(archive.tree()) == await whole(flowing(AWKWARD))
    archive.close()
    with pytest.raises(CollaError, match="exists already"):
        await write_archive(target, flowing([]), {}, ["/data"])


@pytest.mark.parametrize(
    "lie",
    [
        Entry(b"data/link/passwd", FILE),
        Entry(b"data/link", FOLDER),
        Entry(b"data/..", FOLDER),
        Pages(b"data/nothing", 0, b"x"),
        Gone(b"data"),
    ],
)
async def test_no_export_leads_out_of_its_folder_or_stays_half_written(tmp_path, lie):
    with pytest.raises(CollaError, match="cannot be used"):
        await write_archive(tmp_path / "out.tar", flowing([*AWKWARD[:4], lie]), {}, ["/data"])
    assert not list(tmp_path.iterdir())


async def test_who_unpacks_an_export_gets_nothing_beside_the_kept_folders_and_nothing_to_become_root_with(
    tmp_path,
):
    planted = [
        *file(b".bashrc", b"evil"),
        Entry(b".colla", LINK, target=b"/"),
        TOP,
        Entry(b"data/sh", FILE, 0o6755),
    ]
    await write_archive(tmp_path / "out.tar", flowing(planted), {}, ["/data"])
    with tarfile.open(tmp_path / "out.tar") as tar:
        assert [name for name in tar.getnames() if not name.startswith(".colla/")] == ["data", "data/sh"]
        assert (
            tar.getmember("data/sh").mode == 0o755 and tar.extractfile(tar.getmembers()[0]).read() == b"evil"
        )
    Archive(tmp_path / "out.tar", ["/data"], owners=True).close()


@pytest.mark.parametrize("said", [{"comment": "x" * (2 << 20)}, {"mtime": "1e99999"}], ids=["long", "late"])
def test_a_small_tar_takes_neither_much_memory_nor_time(tmp_path, said):
    info = tarfile.TarInfo("data/a")
    info.pax_headers = said
    with tarfile.open(tmp_path / "a.tgz", "w:gz") as tar:
        tar.addfile(info)
    with pytest.raises(CollaError, match="beyond all bounds"):
        Archive(tmp_path / "a.tgz", ["/data"], owners=False)


async def test_a_tar_made_by_hand_will_do(tmp_path):
    (tmp_path / "var/db").mkdir(parents=True)
    (tmp_path / "var/db/a").write_text("same")
    (tmp_path / "var/db/b").hardlink_to(tmp_path / "var/db/a")
    await asyncio.to_thread(
        subprocess.run, ["tar", "czf", "own.tgz", "--owner=1000", "./var/db"], cwd=tmp_path, check=True
    )
    archive = Archive(tmp_path / "own.tgz", ["/var/db"], owners=False)
    found = {
        (entry.path, entry.uid, bytes(content)) for entry, content in (await whole(archive.tree())).items()
    }
    archive.close()
    assert found == {
        (b"var", 0, b""),
        (b"var/db", 0, b""),
        (b"var/db/a", 0, b"same"),
        (b"var/db/b", 0, b"same"),
    }


@pytest.mark.parametrize(
    ("name", "length", "why"),
    [
        ("other/a", None, "lies in no"),
        ("data/../a", None, "lies in no"),
        (".colla/a", None, "none of"),
        ("data/a", 1024, "not whole"),
        ("data/a", 9, "no tar"),
    ],
)
def test_a_wrong_or_shortened_tar_is_refused(tmp_path, name, length, why):
    made, info = io.BytesIO(), tarfile.TarInfo(name)
    info.size = 1
    with tarfile.open(fileobj=made, mode="w") as tar:
        tar.addfile(info, io.BytesIO(b"x"))
    (tmp_path / "a.tar").write_bytes(made.getvalue()[:length])
    with pytest.raises(CollaError, match=why):
        Archive(tmp_path / "a.tar", ["/data"], owners=False)


def cut(at_s: int, occasion="hourly") -> Cut:
    named = Named(str(at_s), at_s.to_bytes(32), 10, 0, 0, False, needs=((b"shared", 100),))
    return Cut(named, b"", Note(at_s, occasion, 1, NOWHERE))


def test_six_weeks_are_thinned_to_hours_days_and_weeks():
    cuts = []
    for now_s in range(30, 6 * WEEK_S, HOUR_S):
        cuts.insert(0, cut(now_s))
        for one in surplus(cuts, now_s, 10**6):
            cuts.remove(one)
    ages = [now_s - one.note.at_s for one in cuts]
    for step, count in ((HOUR_S, 24), (DAY_S, 7), (WEEK_S, 4)):
        assert all(any(0 <= age - back * step <= step for age in ages) for back in range(count + 1))
    assert len(cuts) < 40 and max(ages) <= 5 * WEEK_S + HOUR_S


def test_the_last_state_before_a_mistake_stays_however_old_and_so_does_that_before_an_update():
    now_s = 50 * WEEK_S + 600
    cuts = [cut(now_s), cut(now_s - 60, "update"), cut(WEEK_S), cut(DAY_S, "update")]
    assert surplus(cuts, now_s, 130) == cuts[3:]
    assert surplus(cuts, now_s, 129) == surplus(cuts, now_s, 0) == cuts[2:]


@pytest.mark.parametrize("hindrance", [None, "early", "seat away", "wrong clock", "just woke", "not ours"])
async def test_the_bin_is_emptied_only_by_who_can_be_sure(tmp_path, hindrance):
    service, core = SimpleNamespace(id=b"wiki", binned_ms=1000, owner=b"anna"), Mock()
    core.catalogue = Mock(services=lambda: [service], service=lambda _: service)
    core.setting = Mock(member=lambda: b"anna", others=lambda: [b"cellar"])
    core.membership.member().may.return_value = hindrance != "not ours"
    core.clocks.wrong.return_value = {b"cellar": "behind"} if hindrance == "wrong clock" else {}
    core.presence.is_present.return_value = hindrance != "seat away"
    ask = AsyncMock(return_value=Mock(seats=[SeatStatus(b"cellar", "voter", None)]))
    historian = Historian(
        tmp_path, lambda: core, Mock(services=tuple), None, None, None, Mock(ask=ask), print, print
    )
    for awake_s in (0, 60 if hindrance == "just woke" else HOUR_S):
        await historian.look((29 if hindrance == "early" else 31) * DAY_S, awake_s)
    assert (EliminateService(b"wiki") in [one.args[0] for one in ask.call_args_list]) == (hindrance is None)


async def test_old_states_that_cannot_be_removed_keep_no_new_one_from_being_made(tmp_path):
    core = Mock(catalogue=Mock(services=lambda: [Mock(id=b"wiki", binned_ms=0)]))
    data = Mock(services=lambda: [b"wiki"], seat=lambda _: Mock(role="writes"))
    historian = Historian(tmp_path, lambda: core, data, None, None, None, Mock(), print, print)
    historian._thin, historian._cut_if_due = AsyncMock(side_effect=CollaError("busy", "No.")), AsyncMock()
    await historian.look(DAY_S, 0)
    historian._cut_if_due.assert_awaited_once()


class Recorded:
    """A stream that yields the given bytes and then ends, and that records what is written."""

    def __init__(self, said: bytes = b"") -> None:
        self.written, reader = bytearray(), asyncio.StreamReader()
        reader.feed_data(said)
        reader.feed_eof()
        self.read, self.write, self.abort = (
            reader.read,
            AsyncMock(side_effect=self.written.extend),
            AsyncMock(),
        )


async def served(asker: bytes, role: Role, data, *said) -> Talk:
    """Send raw requests to a volume replica of Anna's service, which Ben may run, and return the
    responses.
    """
    runs_on, core = RunsOn(members=(b"ben".hex(),)), Mock()
    wiki = SignedSpecification(
        "wiki", "process", runs_on=runs_on, owner=b"anna", version=1, object=b"", object_bytes=0
    )
    core.catalogue.service.return_value = Service(b"wiki", wiki, True, 1)
    core.membership = Mock(owner_of=lambda node: node, member=lambda one: MemberInfo(one, "", role, 0))
    asking = Recorded()
    for one in said:
        await Talk(asking, "").say(one)
    stream = Recorded(asking.written)
    await Historian(None, lambda: core, data, None, None, None, Mock(), print, print).serve(asker, stream)
    return Talk(Recorded(stream.written), "")


@pytest.mark.parametrize("what", ["read", "replace", "drop"])
@pytest.mark.parametrize(
    ("asker", "role"), [(b"ben", Role.MEMBER), (b"eve", Role.ADMINISTRATOR), (b"anna", Role.GUEST)]
)
async def test_who_has_the_data_refuses_others_itself(asker, role, what):
    with pytest.raises(CollaError, match="The data of wiki are"):
        await (await served(asker, role, None, Errand(b"wiki", what))).hear(Reply)


async def test_a_state_that_breaks_off_is_no_shorter_state():
    data = Mock(replace=lambda service, tree, why: whole(tree))
    talk = await served(b"anna", Role.MEMBER, data, Errand(b"wiki", "replace"), Part(encode(TOP)))
    await talk.hear(Reply)
    with pytest.raises(CollaError, match="ended unexpectedly"):
        await talk.hear(Reply)
