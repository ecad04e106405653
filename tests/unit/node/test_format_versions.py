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

from colla.client.shelf import FOLDER, Shelf
from colla.environments.bridge import changes
from colla.environments.bridge.laid_folders import Laying
from colla.environments.bridge.tree import Scope, Tree
from colla.model.contribution import GIVES_NOTHING
from colla.model.errors import CollaError
from colla.node.damaged_database import Log
from colla.node.data.versions import Store
from colla.node.group_folder import found_group
from colla.node.history import packs
from colla.node.history.archive import Archive, write_archive
from colla.node.object_store import materialiser
from colla.node.real_node import Node
from colla.node.record_store import RecordStore
from colla.node.settings import read_settings


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@contextlib.contextmanager
def refused_as_too_new(directory: Path) -> Iterator[None]:
    before = read_files(directory)
    with pytest.raises(CollaError, match=r"format version 2.*Upgrade colla") as caught:
        yield
    assert caught.value.code == "format_too_new"
    assert read_files(directory) == before


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return found_group(tmp_path, "choir", "hashing", "anna", "attic", GIVES_NOTHING, lan_discovery=False)


async def test_newer_data_directory_is_refused(directory: Path) -> None:
    assert (directory / "format-version").read_text() == "1\n"
    (directory / "format-version").write_text("2\n")
    (directory / "node.key").write_text("a key in a new format")
    with refused_as_too_new(directory):
        await Node.open(directory)


def test_unreadable_directory_version_is_not_taken_for_version_1(directory: Path) -> None:
    (directory / "format-version").write_text("two")
    with pytest.raises(CollaError, match="format-version cannot be read"):
        read_settings(directory)


async def test_newer_settings_are_refused(directory: Path) -> None:
    assert (directory / "settings.toml").read_text().startswith("format_version = ")
    (directory / "settings.toml").write_text("format_version = 2\nnew_key = true\n")
    with refused_as_too_new(directory):
        await Node.open(directory)


def test_newer_volume_replica_is_refused(tmp_path: Path) -> None:
    Store(tmp_path / "seat.db").close()
    with contextlib.closing(sqlite3.connect(tmp_path / "seat.db")) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (1,)
        database.executescript("PRAGMA user_version = 2; UPDATE cover SET value = 'new'")
    with refused_as_too_new(tmp_path):
        Store(tmp_path / "seat.db")


async def test_newer_record_database_is_not_repaired(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "group.db")) as database:
        database.execute("PRAGMA user_version = 2")
    monkeypatch.setattr(Log, "lost_writes", lambda _: True)
    store = RecordStore.open(tmp_path / "group.db", lambda _: None)
    with refused_as_too_new(tmp_path):
        store.load()
    await store.close()


def test_newer_snapshot_is_refused(tmp_path: Path) -> None:
    index = msgspec.msgpack.decode(zstandard.decompress(packs.encode_index(packs.Index())))
    assert index["format_version"] == 1
    with refused_as_too_new(tmp_path):
        packs.decode_index(zstandard.compress(msgspec.msgpack.encode({"format_version": 2, "packs": "new"})))


def test_newer_encrypted_object_is_refused() -> None:
    with pytest.raises(CollaError) as caught:
        materialiser._read_index(msgspec.msgpack.encode([2, "a new layout"]))
    assert caught.value.code == "manifest_too_new"


async def test_newer_export_is_refused(tmp_path: Path) -> None:
    async def tree() -> AsyncIterator[changes.Change]:
        yield changes.Entry(b"data", changes.FOLDER, 0o755)

    path = tmp_path / "export.tar"
    await write_archive(path, tree(), {}, ["/data"])
    with tarfile.open(path) as archive:
        assert [member.pax_headers for member in archive] == [{"comment": "colla export format 1"}]
    path.write_bytes(path.read_bytes().replace(b"export format 1", b"export format 2"))
    with refused_as_too_new(tmp_path):
        Archive(path, ["/data"], owners=False)


def test_newer_list_of_deployed_files_is_refused(tmp_path: Path) -> None:
    volume, deployed = tmp_path / "volume", tmp_path / "deployed"
    volume.mkdir()
    deployed.mkdir()

    def deploy(content: str) -> None:
        (deployed / "code").write_text(content)
        with contextlib.closing(Tree(str(volume))) as tree:
            materializer = Laying(tree, Scope(["app"], []))
            materializer.survey()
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
    Shelf(tmp_path).add(str(source))
    (path,) = (tmp_path / FOLDER).iterdir()
    assert json.loads(path.read_bytes())["format_version"] == 1
    path.write_text(json.dumps({"format_version": 2}))
    with refused_as_too_new(tmp_path):
        Shelf(tmp_path).add(str(source))
