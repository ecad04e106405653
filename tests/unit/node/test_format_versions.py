"""Every stored format declares its version, and data in a newer format is refused and left unchanged."""

from __future__ import annotations

import contextlib
import json
import sqlite3
import tarfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import pytest
import zstandard

from colla.capture import protocol
from colla.capture.file_tree import FileTree, VolumeScope
from colla.capture.materialize import VolumeMaterializer
from colla.client.app_catalog import CATALOGS_DIRECTORY, AppCatalogStore
from colla.model.contribution import NO_CONTRIBUTION
from colla.model.errors import CollaError
from colla.node.daemon import NodeDaemon
from colla.node.group_directory import create_group
from colla.node.object_store import materializer
from colla.node.record_store import RecordStore
from colla.node.settings import SETTINGS_VERSION, read_settings
from colla.node.sqlite_salvage import WriteAheadLog
from colla.node.volumes.snapshots import packs
from colla.node.volumes.snapshots.tar import VolumeArchive, write_archive
from colla.node.volumes.store import VolumeStore


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@contextlib.contextmanager
def refused_as_too_new(directory: Path, version: int = 2) -> Iterator[None]:
    before = read_files(directory)
    with pytest.raises(CollaError, match=rf"format version {version}.*Upgrade colla") as caught:
        yield
    assert caught.value.code == "format_too_new"
    assert read_files(directory) == before


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return create_group(tmp_path, "choir", "hashing", "anna", "attic", NO_CONTRIBUTION, lan_discovery=False)


async def test_newer_data_directory_is_refused(directory: Path) -> None:
    assert (directory / "format-version").read_text() == "1\n"
    (directory / "format-version").write_text("2\n")
    (directory / "node.key").write_text("a key in a new format")
    with refused_as_too_new(directory):
        await NodeDaemon.open(directory)


def test_unreadable_directory_version_is_not_taken_for_version_1(directory: Path) -> None:
    (directory / "format-version").write_text("two")
    with pytest.raises(CollaError, match="format-version cannot be read"):
        read_settings(directory)


async def test_newer_settings_are_refused(directory: Path) -> None:
    assert (directory / "settings.toml").read_text().startswith("format_version = ")
    (directory / "settings.toml").write_text(f"format_version = {SETTINGS_VERSION + 1}\nnew_key = true\n")
    with refused_as_too_new(directory, SETTINGS_VERSION + 1):
        await NodeDaemon.open(directory)


def test_newer_volume_replica_is_refused(tmp_path: Path) -> None:
    VolumeStore(tmp_path / "store.db").close()
    with contextlib.closing(sqlite3.connect(tmp_path / "store.db")) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (2,)
        database.executescript("PRAGMA user_version = 3; UPDATE metadata SET value = 'new'")
    with refused_as_too_new(tmp_path, 3):
        VolumeStore(tmp_path / "store.db")


async def test_newer_record_database_is_not_repaired(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "group.db")) as database:
        database.execute("PRAGMA user_version = 2")
    monkeypatch.setattr(WriteAheadLog, "has_lost_writes", lambda _: True)
    store = RecordStore.open(tmp_path / "group.db", lambda _: None)
    with refused_as_too_new(tmp_path):
        store.load()
    await store.close()


def test_newer_snapshot_is_refused(tmp_path: Path) -> None:
    index = msgspec.msgpack.decode(zstandard.decompress(packs.encode_index(packs.SnapshotIndex())))
    assert index["format_version"] == 1
    with refused_as_too_new(tmp_path, 3):
        packs.decode_index(zstandard.compress(msgspec.msgpack.encode({"format_version": 3, "packs": "new"})))


def test_newer_encrypted_object_is_refused() -> None:
    with pytest.raises(CollaError) as caught:
        materializer._read_index(msgspec.msgpack.encode([2, "a new layout"]))
    assert caught.value.code == "manifest_too_new"


async def test_newer_export_is_refused(tmp_path: Path) -> None:
    async def tree() -> AsyncIterator[protocol.FileChange]:
        yield protocol.FileEntry(b"data", protocol.DIRECTORY, 0o755)

    path = tmp_path / "export.tar"
    await write_archive(path, tree(), {}, ["/data"])
    with tarfile.open(path) as archive:
        assert [member.pax_headers for member in archive] == [{"comment": "colla export format 1"}]
    path.write_bytes(path.read_bytes().replace(b"export format 1", b"export format 2"))
    with refused_as_too_new(tmp_path):
        VolumeArchive(path, ["/data"], keep_owners=False)


def test_newer_list_of_deployed_files_is_refused(tmp_path: Path) -> None:
    volume, deployed = tmp_path / "volume", tmp_path / "deployed"
    volume.mkdir()
    deployed.mkdir()

    def deploy(content: str) -> None:
        (deployed / "code").write_text(content)
        with contextlib.closing(FileTree(str(volume))) as tree:
            materializer = VolumeMaterializer(tree, VolumeScope(["app"], []))
            materializer.scan()
            materializer.finish({}, str(deployed))

    deploy("first")
    path = volume / ".colla/deployed"
    fingerprints = json.loads(path.read_bytes())
    assert fingerprints.pop("format_version") == 1
    path.write_text(json.dumps(fingerprints))
    deploy("second")
    assert (volume / "app/code").read_text() == "second", "a list without a version is version 1"
    path.write_text(json.dumps({"format_version": 2}))
    before = read_files(volume)
    with pytest.raises(OSError, match="newer colla"):
        deploy("third")
    assert read_files(volume) == before


def test_newer_app_catalog_is_refused(tmp_path: Path) -> None:
    source = tmp_path / "catalog.json"
    source.write_text(json.dumps({"app": {"compose": ""}}))
    AppCatalogStore(tmp_path).add(str(source))
    (path,) = (tmp_path / CATALOGS_DIRECTORY).iterdir()
    assert json.loads(path.read_bytes())["format_version"] == 1
    path.write_text(json.dumps({"format_version": 2}))
    with refused_as_too_new(tmp_path):
        AppCatalogStore(tmp_path).add(str(source))
