"""Volume snapshots: the index, tar export and import, retention, and the snapshot service."""

from __future__ import annotations

import asyncio
import contextlib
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
from msgspec.structs import replace
from rpc_network import RpcNetwork

from colla.capture.protocol import (
    DIRECTORY,
    FILE,
    PAGE_BYTES,
    SYMLINK,
    FileEntry,
    PageWrite,
    PathDeletion,
    encode,
)
from colla.core.contract.roles import Role
from colla.core.contract.views import MemberInfo
from colla.core.objects.names import ObjectNameBody
from colla.core.services.requests import RemoveService
from colla.model.errors import CollaError
from colla.model.service import AllowedNodes, EncryptedSecret, Service, SignedSpecification
from colla.model.volume import NO_POSITION, VolumePosition, VolumeReplicaStatus
from colla.node.backups.committed_state import READ_CHANGES, CommittedStateReader
from colla.node.links.peer_rpc import PeerRpc
from colla.node.volumes import import_service
from colla.node.volumes.import_service import IMPORT_FILES, ImportCall, ImportService
from colla.node.volumes.retention import DAY_S, HOUR_S, WEEK_S
from colla.node.volumes.snapshots.index import SnapshotIndex, decode_index
from colla.node.volumes.snapshots.names import (
    SnapshotMetadata,
    VolumeSnapshot,
    list_snapshots,
    next_sequence,
    select_expired,
)
from colla.node.volumes.snapshots.rpc import (
    MANAGE_VOLUME,
    READ_VOLUME,
    SnapshotRequest,
    VolumeReadRequest,
    VolumeRequest,
)
from colla.node.volumes.snapshots.service import SnapshotService
from colla.node.volumes.snapshots.tar import SECRETS_FILE, VolumeArchive, write_archive
from colla.node.volumes.snapshots.tree_stream import validated_changes
from colla.node.volumes.volume_replica import StorageRole

NOISE = Random(1).randbytes(3 << 20)
ODD = b"data/\xff\n\\" + b"x" * 200
TOP = FileEntry(b"data", DIRECTORY, 0o700, 999, 70)


def file(path: bytes, content: bytes) -> list:
    step = 5 * PAGE_BYTES
    pages = [
        PageWrite(path, at // PAGE_BYTES, content[at : at + step]) for at in range(0, len(content), step)
    ]
    entry = FileEntry(path, FILE, 0o640, 999, 70, 1_700_000_000_123_456_789, len(content))
    return [entry, *(page for page in pages if page.data.strip(b"\0"))]


EDGE_CASE_TREE = [
    TOP,
    FileEntry(b"data/empty", DIRECTORY, 0o1777),
    FileEntry(b"data/link", SYMLINK, 0o777, target=b"/etc/\xfe"),
    *file(b"data/nothing", b""),
    *file(ODD, b"my diary"),
    *file(b"data/large", NOISE + b"end"),
    *file(b"data/holes", bytes(200_000) + b"middle" + bytes(200_000)),
]


async def as_stream(changes):
    for change in changes:
        yield change


async def collect_tree(tree) -> dict:
    found = {}
    async for change in validated_changes(tree):
        if isinstance(change, FileEntry):
            content = found[change] = bytearray(change.size)
        else:
            start = change.first_page * PAGE_BYTES
            content[start : start + len(change.data)] = change.data
    return found


def test_index_bomb_is_rejected_with_bounded_memory():
    secret = EncryptedSecret("A", b"", (), b"", 0, b"", (b"ab",) * 2_000_000)
    encoded = msgspec.msgpack.encode(SnapshotIndex((secret,)))
    tracemalloc.start()
    try:
        with pytest.raises(CollaError, match="cannot be used"):
            decode_index(encoded)
        assert tracemalloc.get_traced_memory()[1] < 1.5 * len(encoded)
    finally:
        tracemalloc.stop()


async def test_export_is_readable_by_tar_and_round_trips(tmp_path):
    target = tmp_path / "out.tar"
    forged = file(SECRETS_FILE, b'{"KEY": "by the program"}')
    assert (await write_archive(target, as_stream(EDGE_CASE_TREE + forged), {"KEY": "sesame"}, ["/data"]))[
        0
    ] == 4
    assert target.stat().st_mode & 0o777 == 0o600
    await asyncio.to_thread(
        subprocess.run, ["tar", "xf", target, "--no-same-owner", "-C", tmp_path], check=True
    )
    assert (tmp_path / os.fsdecode(ODD)).read_bytes() == b"my diary" and (tmp_path / "data/empty").is_dir()
    archive = VolumeArchive(target, ["/data"], keep_owners=True)
    assert archive.secrets == {"KEY": "sesame"}
    assert await collect_tree(archive.read_tree()) == await collect_tree(as_stream(EDGE_CASE_TREE))
    archive.close()
    with pytest.raises(CollaError, match="already exists"):
        await write_archive(target, as_stream([]), {}, ["/data"])


@pytest.mark.parametrize(
    "lie",
    [
        FileEntry(b"data/link/passwd", FILE),
        FileEntry(b"data/link", DIRECTORY),
        FileEntry(b"data/..", DIRECTORY),
        PageWrite(b"data/nothing", 0, b"x"),
        PathDeletion(b"data"),
    ],
)
async def test_export_rejects_unsafe_entries_and_leaves_no_partial_file(tmp_path, lie):
    with pytest.raises(CollaError, match="cannot be used"):
        await write_archive(tmp_path / "out.tar", as_stream([*EDGE_CASE_TREE[:4], lie]), {}, ["/data"])
    assert not list(tmp_path.iterdir())


async def test_export_confines_paths_and_strips_setuid_bits(
    tmp_path,
):
    planted = [
        *file(b".bashrc", b"evil"),
        FileEntry(b".colla", SYMLINK, target=b"/"),
        TOP,
        FileEntry(b"data/sh", FILE, 0o6755),
    ]
    await write_archive(tmp_path / "out.tar", as_stream(planted), {}, ["/data"])
    with tarfile.open(tmp_path / "out.tar") as tar:
        assert [name for name in tar.getnames() if not name.startswith(".colla/")] == ["data", "data/sh"]
        assert (
            tar.getmember("data/sh").mode == 0o755 and tar.extractfile(tar.getmembers()[0]).read() == b"evil"
        )
    VolumeArchive(tmp_path / "out.tar", ["/data"], keep_owners=True).close()


@pytest.mark.parametrize("said", [{"comment": "x" * (2 << 20)}, {"mtime": "1e99999"}], ids=["long", "late"])
def test_tar_with_extreme_headers_is_rejected(tmp_path, said):
    info = tarfile.TarInfo("data/a")
    info.pax_headers = said
    with tarfile.open(tmp_path / "a.tgz", "w:gz") as tar:
        tar.addfile(info)
    with pytest.raises(CollaError, match=r"invalid size|out of range"):
        VolumeArchive(tmp_path / "a.tgz", ["/data"], keep_owners=False)


async def test_handmade_tar_can_be_imported(tmp_path):
    (tmp_path / "var/db").mkdir(parents=True)
    (tmp_path / "var/db/a").write_text("same")
    (tmp_path / "var/db/b").hardlink_to(tmp_path / "var/db/a")
    await asyncio.to_thread(
        subprocess.run, ["tar", "czf", "own.tgz", "--owner=1000", "./var/db"], cwd=tmp_path, check=True
    )
    archive = VolumeArchive(tmp_path / "own.tgz", ["/var/db"], keep_owners=False)
    found = {
        (entry.path, entry.uid, bytes(content))
        for entry, content in (await collect_tree(archive.read_tree())).items()
        if not entry.path.startswith(b".colla")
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
        ("other/a", None, "is outside the volume"),
        ("data/../a", None, "is outside the volume"),
        (".colla/a", None, "none of"),
        ("data/a", 1024, "truncated"),
        ("data/a", 9, "not a tar"),
    ],
)
def test_invalid_or_truncated_tar_is_rejected(tmp_path, name, length, why):
    made = io.BytesIO()
    info = tarfile.TarInfo(name)
    info.size = 1
    with tarfile.open(fileobj=made, mode="w") as tar:
        tar.addfile(info, io.BytesIO(b"x"))
    (tmp_path / "a.tar").write_bytes(made.getvalue()[:length])
    with pytest.raises(CollaError, match=why):
        VolumeArchive(tmp_path / "a.tar", ["/data"], keep_owners=False)


def make_snapshot(at_s: int, trigger="hourly") -> VolumeSnapshot:
    named = ObjectNameBody(str(at_s), at_s.to_bytes(32), 10, 0, 0, False)
    return VolumeSnapshot(named, b"", SnapshotMetadata(at_s, trigger, 1, NO_POSITION, bytes(16)))


def add_hourly_snapshots(snapshots: list[VolumeSnapshot], first_s: int, count: int) -> list[VolumeSnapshot]:
    for at_s in range(first_s, first_s + count * HOUR_S, HOUR_S):
        snapshots = [make_snapshot(at_s), *snapshots]
        expired = select_expired(snapshots)
        snapshots = [snapshot for snapshot in snapshots if snapshot not in expired]
    return snapshots


def test_retention_keeps_hourly_daily_and_weekly_snapshots():
    snapshots = add_hourly_snapshots([], 30, 6 * 7 * 24)
    now_s = snapshots[0].metadata.at_s
    ages = [now_s - snapshot.metadata.at_s for snapshot in snapshots]
    for step, count in ((HOUR_S, 24), (DAY_S, 7), (WEEK_S, 4)):
        assert all(any(0 <= age - back * step <= step for age in ages) for back in range(count + 1))
    assert len(snapshots) < 40 and max(ages) <= 5 * WEEK_S + HOUR_S


def test_retention_keeps_pre_update_snapshots_for_some_weeks():
    update = make_snapshot(10, "update")
    snapshots = add_hourly_snapshots([update], 30, 4 * 7 * 24)
    assert update in snapshots
    assert update not in add_hourly_snapshots(snapshots, 30 + 4 * WEEK_S, 3 * 7 * 24)


@pytest.mark.parametrize("jump_s", [52 * WEEK_S, -52 * WEEK_S])
def test_no_snapshot_expires_soon_after_a_clock_jump_and_few_do_later(jump_s):
    before = add_hourly_snapshots([], 100 * WEEK_S, 6 * 7 * 24)
    assert add_hourly_snapshots(before, 106 * WEEK_S + jump_s, 5)[5:] == before
    later = add_hourly_snapshots(before, 106 * WEEK_S + jump_s, 6)
    assert later[6:26] == before[:20] and len(before) - 3 <= len(later) < len(before) + 6


def test_a_clock_that_keeps_jumping_does_not_postpone_pruning_forever():
    snapshots = []
    for hour in range(300):
        snapshots = add_hourly_snapshots(snapshots, hour * HOUR_S + hour % 2 * 52 * WEEK_S, 1)
    assert len(snapshots) <= 100


def test_snapshots_are_ordered_by_sequence_across_clock_jumps_failovers_and_new_volumes():
    taken = []
    entries = []
    # Each has a date, the number of its position, and how many earlier ones its primary knows.
    for at_s, number, known in [(900, 10, 0), (500, 10, 1), (800, 20, 2), (100, 21, 0), (50, 1, 4)]:
        snapshot = make_snapshot(at_s)
        position = VolumePosition(number=number)
        sequence = next_sequence(taken[:known], position)
        taken.append(replace(snapshot, metadata=SnapshotMetadata(at_s, "hourly", 1, position, b"", sequence)))
        binding = replace(snapshot.binding, note=msgspec.msgpack.encode(taken[-1].metadata))
        entries.append(Mock(current=Mock(binding=binding), conflicts=()))
    listed = list_snapshots(Mock(entries=lambda _: entries), b"wiki")
    assert [snapshot.metadata.at_s for snapshot in listed] == [50, 100, 800, 500, 900]


@pytest.mark.parametrize("jump_s", [52 * WEEK_S, -52 * WEEK_S])
async def test_after_a_clock_jump_maintenance_takes_a_snapshot_and_deletes_none(tmp_path, jump_s):
    taken = [make_snapshot(100 * WEEK_S - hours * HOUR_S) for hours in range(20)]
    bindings = [
        replace(snapshot.binding, note=msgspec.msgpack.encode(snapshot.metadata)) for snapshot in taken
    ]
    service = Mock(id=b"wiki", trashed_ms=0, specification=Mock(volume=Mock(max_size_bytes=10**6)))
    core = Mock(catalog=Mock(services=lambda: [service]), context=Mock(online_peers=list))
    core.names.entries.return_value = [
        Mock(current=Mock(binding=binding), conflicts=()) for binding in bindings
    ]
    core.clocks.find_skewed.return_value = {}
    data = Mock(services=lambda: [b"wiki"], get_volume_replica=lambda _: Mock(role=StorageRole.PRIMARY))
    objects = AsyncMock()
    requests = AsyncMock()
    snapshots = SnapshotService(tmp_path, lambda: core, data, None, objects, Mock(), requests, print, print)
    snapshots._take_snapshot = AsyncMock()
    snapshots.start_reconciling = Mock()
    await snapshots.run_maintenance(100 * WEEK_S + jump_s, 0)
    snapshots._take_snapshot.assert_awaited_once()
    objects.remove.assert_not_awaited()


@pytest.mark.parametrize(
    "hindrance", [None, "early", "voter offline", "wrong clock", "just woke", "not ours"]
)
async def test_trash_is_emptied_only_when_safe(tmp_path, hindrance):
    service = SimpleNamespace(id=b"wiki", trashed_ms=1000, owner=b"anna")
    core = Mock()
    core.catalog = Mock(services=lambda: [service], service=lambda _: service)
    core.context = Mock(require_member=lambda: b"anna", online_peers=lambda: [b"cellar"])
    core.membership.member().has_permission.return_value = hindrance != "not ours"
    core.clocks.find_skewed.return_value = {b"cellar": "behind"} if hindrance == "wrong clock" else {}
    core.presence.is_present.return_value = hindrance != "voter offline"
    ask = AsyncMock(return_value=Mock(replicas=[VolumeReplicaStatus(b"cellar", "voter", None)]))
    snapshot_service = SnapshotService(
        tmp_path, lambda: core, Mock(services=tuple), None, None, Mock(), Mock(submit=ask), print, print
    )
    for awake_s in (0, 60 if hindrance == "just woke" else HOUR_S):
        await snapshot_service.run_maintenance((29 if hindrance == "early" else 31) * DAY_S, awake_s)
    assert (RemoveService(b"wiki") in [call.args[0] for call in ask.call_args_list]) == (hindrance is None)


async def test_prune_failure_does_not_block_new_snapshot(tmp_path):
    core = Mock(catalog=Mock(services=lambda: [Mock(id=b"wiki", trashed_ms=0)]))
    data = Mock(services=lambda: [b"wiki"], get_volume_replica=lambda _: Mock(role=StorageRole.PRIMARY))
    snapshot_service = SnapshotService(tmp_path, lambda: core, data, None, None, Mock(), Mock(), print, print)
    snapshot_service._prune = AsyncMock(side_effect=CollaError("busy", "No."))
    snapshot_service._snapshot_if_due = AsyncMock()
    await snapshot_service.run_maintenance(DAY_S, 0)
    snapshot_service._snapshot_if_due.assert_awaited_once()


def connect_to_primary(caller: bytes, role: Role, data) -> tuple[PeerRpc, Mock]:
    """Return the caller's RPC client, and the core of `primary`. Ben may run Anna's service `wiki`."""
    runs_on = AllowedNodes(members=(b"ben".hex(),))
    core = Mock(identity=Mock(node=b"primary"))
    wiki = SignedSpecification(
        "wiki", "process", runs_on=runs_on, owner=b"anna", version=1, object=b"", object_bytes=0
    )
    core.catalog.service.return_value = Service(b"wiki", wiki, True, 1)
    core.membership = Mock(owner_of=lambda node: node, member=lambda member: MemberInfo(member, "", role, 0))
    data.services.return_value = [b"wiki"]
    rpc = (network := RpcNetwork()).add(core)
    SnapshotService(None, lambda: core, data, None, None, rpc, Mock(), print, print)
    ImportService(lambda: core, data, rpc)
    CommittedStateReader(lambda: core, data, rpc, Mock())
    return network.add(Mock(identity=Mock(node=caller))), core


@pytest.mark.parametrize(
    ("method", "sent"),
    [
        (READ_VOLUME, VolumeReadRequest(b"wiki")),
        (MANAGE_VOLUME, SnapshotRequest(b"wiki", "replace")),
        (MANAGE_VOLUME, SnapshotRequest(b"wiki", "drop")),
        (IMPORT_FILES, VolumeRequest(b"wiki")),
        (READ_CHANGES, VolumeRequest(b"wiki")),
    ],
)
@pytest.mark.parametrize(
    ("asker", "role"), [(b"ben", Role.MEMBER), (b"eve", Role.ADMINISTRATOR), (b"anna", Role.GUEST)]
)
async def test_serving_node_enforces_authorization(asker, role, method, sent):
    rpc, _ = connect_to_primary(asker, role, Mock())
    with pytest.raises(CollaError, match=r"allowed to run wiki|may not manage the volume of wiki"):
        await rpc.call(b"primary", method, sent, None)


@pytest.mark.parametrize(
    ("chunks", "reason"),
    [
        ([], "incomplete"),
        ([encode(TOP)], "incomplete"),
        ([b"\xff" * 20, b""], "cannot be used|Invalid request"),
        ([encode(PathDeletion(b"data")), b""], "neither a file entry nor|unexpected PathDeletion"),
    ],
)
async def test_truncated_or_malformed_contents_and_inventories_are_errors(chunks, reason):
    async def upload():
        for chunk in chunks:
            yield chunk

    rpc, _ = connect_to_primary(b"anna", Role.MEMBER, Mock(replace=lambda _, tree, why: collect_tree(tree)))
    for method, sent in (
        (MANAGE_VOLUME, SnapshotRequest(b"wiki", "replace")),
        (READ_CHANGES, VolumeRequest(b"wiki")),
    ):
        with pytest.raises(CollaError, match=reason):
            await rpc.call(b"primary", method, sent, None, upload())


async def test_each_call_of_an_import_is_authorized(monkeypatch):
    local_import = contextlib.nullcontext(AsyncMock(return_value=b"verdicts"))
    monkeypatch.setattr(import_service, "open_local_import", lambda *_: local_import)
    rpc, core = connect_to_primary(b"anna", Role.MEMBER, Mock())
    async with ImportService(None, None, rpc).open(b"primary", b"wiki") as perform:
        assert await perform(ImportCall()) == b"verdicts"
        core.membership.owner_of = lambda _: None
        with pytest.raises(CollaError, match="may not manage the volume"):
            await perform(ImportCall())
