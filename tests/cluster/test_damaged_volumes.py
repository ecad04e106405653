"""Random bad sectors in the volume of real nodes, judged by what a client and the commands show.

This is a sample of the campaign in `tests/unit/volumes/test_bad_sectors.py`. `COLLA_SECTOR_SEED` chooses
other sectors, and `-s` shows what each has cost.
"""

import asyncio
import hashlib
import json
import os
import signal
import tarfile
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace
from support.cluster.file_cluster import find_server, find_store, wait_for_standbys
from support.cluster.hardware_faults import prefix_volume_servers
from support.cluster.real_nodes import RealNode, sees_nodes
from support.cluster.wiki_cluster import DEFAULT_CONTRIBUTION, WikiCluster, signal_all, wiki_cluster
from support.programs import file_program
from support.volumes.bad_sectors import (
    SECTOR_BYTES,
    UNAVAILABLE_REASON,
    FaultyDisk,
    SectorFault,
    count_sectors,
)
from support.volumes.capture_methods import CAN_MOUNT
from support.volumes.sector_trials import Layout
from support.waiting import LIMIT_S, eventually

from colla.core.contract.config import VolumeConfig
from colla.model.service import VolumeSpec
from colla.volume_format.rows import CONTENT_FILE, STORE_FILE
from colla.volumes.replica.rebuild import salvage_store
from colla.volumes.replica.store_recovery import LASTING_ERRORS_S
from colla.volumes.storage.write_log import LOG_SUFFIX

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.partition,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not CAN_MOUNT, reason="only root can mount here"),
    pytest.mark.skipif(bool(UNAVAILABLE_REASON), reason=UNAVAILABLE_REASON),
]

LOG_FILE = f"{STORE_FILE}-wal"
PHOTO_BYTES = 20 * SECTOR_BYTES
PHOTOS_PER_UPLOAD = 3
FORCED_FAILOVER = "colla failover wiki --force"


def make_photo(number: int) -> bytes:
    return file_program.make_data(number, PHOTO_BYTES)


class PhotoAlbum:
    """The owner of an app with photos, each of which is named after the seed of its content.

    Attributes:
        photos: The photos whose upload was acknowledged, and whose loss the owner has not accepted.
        at_risk: The photos of which no node that is awake has an intact copy.
        may_lose_commits: Whether the only node that is awake has a damaged log.
    """

    def __init__(self, cluster: WikiCluster, disk: FaultyDisk, layout: Layout, chance: Random) -> None:
        self.cluster = cluster
        self.disk = disk
        self.layout = layout
        self.chance = chance
        self.desktop = cluster.nodes[0]
        self.awake = cluster.nodes if layout is Layout.THREE else [self.desktop]
        self.photos: list[int] = []
        self.at_risk: set[int] = set()
        self.may_lose_commits = False
        self._has_accepted_loss = False
        self._uploads = 0

    async def _apply(self, *operations: object) -> list[object]:
        """Repeat the operations until the app responds. Force a failover if `colla status` asks for that."""

        async def send() -> list[object] | None:
            response = await self.cluster.ask(self.desktop, "POST", "/", json=operations)
            if response.status == 200:
                return json.loads(response.text)[1]
            if FORCED_FAILOVER in (status := await self.read_status()):
                assert self.may_lose_commits and f"disk of {self.desktop.name}" in status
                await self.desktop.run_colla("failover", "wiki", "--force", "--yes")
                self._has_accepted_loss = True
            return None

        return await eventually(send, "the app responds", LIMIT_S + LASTING_ERRORS_S)

    async def read_status(self) -> str:
        return (await self.desktop.run_colla("status", code=None)).text

    async def upload(self, count: int = PHOTOS_PER_UPLOAD) -> None:
        numbers = range(self._uploads + 1, self._uploads + 1 + count)
        self._uploads += count
        writes = [("write", f"photo-{number}.jpg", 0, PHOTO_BYTES, number) for number in numbers]

        async def write() -> bool:
            return await self._apply(*writes) == [PHOTO_BYTES] * len(writes)

        await eventually(write, "the photos are uploaded")
        self.photos += numbers

    async def list_unreadable(self) -> set[int]:
        """Read all photos until only those at risk fail. None may have other bytes, or vanish in silence."""
        unreadable: set[int] = set()

        async def read() -> bool:
            results = await self._apply(*(("read", f"photo-{number}.jpg") for number in self.photos))
            unreadable.clear()
            for number, result in zip(list(self.photos), results, strict=True):
                if result == "ENOENT" and self._has_accepted_loss:
                    self.photos.remove(number)
                elif result != hashlib.sha1(make_photo(number)).hexdigest():
                    assert result in ("EIO", "ENOTCONN", "ECONNABORTED"), f"photo {number} gives {result}"
                    unreadable.add(number)
            return unreadable <= self.at_risk

        await eventually(read, "all photos with an intact copy can be read")
        return unreadable

    def damage(self, node: RealNode, name: str, fault: SectorFault, photo: int) -> None:
        """Damage a random sector of a file. In the content file, that sector belongs to `photo`."""
        path = find_store(node).with_name(name)
        sector = self.chance.randrange(count_sectors(path))
        is_alone = self.layout is not Layout.THREE
        if name == CONTENT_FILE:
            offset = self.chance.randrange(0, PHOTO_BYTES, SECTOR_BYTES)
            sector = path.read_bytes().index(make_photo(photo)[offset:][:SECTOR_BYTES]) // SECTOR_BYTES
            if is_alone and fault is not SectorFault.ONE_EIO:
                self.at_risk.add(photo)
        self.may_lose_commits = is_alone and name == LOG_FILE and fault is not SectorFault.ONE_EIO
        print("DAMAGE", self.layout, node.name, name, sector, fault)
        self.disk.damage(path, sector, fault, self.chance)

    async def read_from_each_disk(self) -> None:
        """Read all photos on each node after a crash, which empties its caches."""
        for node in self.awake:
            await asyncio.to_thread(node.cut_power)
            await node.up()
            if self.layout is Layout.THREE:
                await wait_for_standbys(self.cluster)
                await self.list_unreadable()  # Only a service that runs again can be moved.
                await node.ask(lambda client, node=node: client.move_service("wiki", node.name))
            assert await self.list_unreadable() == self.at_risk
            assert any("bad_sectors" in mapped.path for mapped in find_server(node).memory_maps())

    async def crash_with_logged_photo(self) -> None:
        """Cut the desktop's power while only its write log has the last photo."""

        async def try_crash() -> bool:
            await self.upload(1)
            await asyncio.to_thread(self.desktop.cut_power)
            with salvage_store(find_store(self.desktop), self.cluster.base / "rows.db") as found:
                name = b"photo-%d.jpg" % self.photos[-1]
                is_logged = any(name in record.changes for record in found.write_log.records)
            if not is_logged:  # A checkpoint has come first.
                await self.desktop.up()
            return is_logged

        await eventually(try_crash, "a photo is only in the write log")

    async def check_warning(self, photo: int) -> None:
        async def is_named() -> bool:
            status = await self.read_status()
            return f"disk of {self.desktop.name}" in status and f"photo-{photo}.jpg" in status

        await eventually(is_named, "the status names the disk and the photo")

    async def check_snapshot(self, name: str, photos: list[int]) -> None:
        archive = self.cluster.base / f"{name}.tar"
        await self.desktop.run_colla("volume", "export", f"wiki@{name}", archive)
        with tarfile.open(archive) as tar:
            files = {Path(item.name).name: tar.extractfile(item).read() for item in tar if item.isfile()}
        assert all(files[f"photo-{number}.jpg"] == make_photo(number) for number in photos)

    async def survive(self, names: list[str], fault: SectorFault) -> None:
        """Damage the file `names[i]` of the i-th node that is awake, and check what that costs."""
        await self.upload()
        await self.wait_for_copies()
        snapshot = f"before-{self._uploads}"
        await self.desktop.run_colla("snapshot", "create", f"wiki@{snapshot}")
        copied = list(self.photos)
        sleepers = [
            process for node in self.cluster.running_except(*self.awake) for process in node.find_processes()
        ]
        signal_all(sleepers, signal.SIGSTOP)
        await eventually(lambda: sees_nodes(self.desktop, len(self.awake)), "the laptop is offline")
        if sleepers:
            # A desktop that goes off together with a laptop must assume that the latter ran the app since.
            await asyncio.sleep(2 * VolumeConfig().voter_timeout_s)
        await self.upload()
        for node, name, photo in zip(self.awake, names, self.chance.sample(self.photos, 3), strict=False):
            self.damage(node, name, fault, photo)
        await self.list_unreadable()
        await self.read_from_each_disk()
        for photo in self.at_risk:
            await self.check_warning(photo)
        signal_all(sleepers, signal.SIGCONT)
        if sleepers:
            self.at_risk -= set(copied)
        await self.wait_for_recovery(snapshot, copied)

    async def wait_for_recovery(self, snapshot: str, copied: list[int]) -> None:
        """Delete the photo that no node has. The others, and a snapshot without it, must be intact."""
        lost = await self.list_unreadable()
        print("COST", f"photos lost: {len(lost)}, forced failover: {self._has_accepted_loss}")
        for photo in lost:
            assert await self._apply(("unlink", f"photo-{photo}.jpg")) == [None]
            self.photos.remove(photo)
        await self.upload()
        await self.wait_for_copies()
        if lost.isdisjoint(copied) and not self._has_accepted_loss:
            await self.check_snapshot(snapshot, copied)
        self.at_risk.clear()
        self._has_accepted_loss = False
        await self.list_unreadable()

    async def wait_for_copies(self) -> None:
        await self.cluster.wait_until_connected()
        await self.cluster.wait_for_volume(
            self.desktop,
            lambda volume: (
                [copy.online and copy.has_data and not copy.lag_writes for copy in volume.replicas]
                == [True] * len(self.cluster.nodes)
            ),
        )


@pytest.mark.parametrize("layout", Layout)
async def test_bad_sectors_cost_at_most_what_was_in_them(tmp_path: Path, layout: Layout) -> None:
    chance = Random(layout + os.environ.get("COLLA_SECTOR_SEED", ""))
    contributions = {
        Layout.LONE: [DEFAULT_CONTRIBUTION],
        Layout.LAPTOP: [DEFAULT_CONTRIBUTION, replace(DEFAULT_CONTRIBUTION, usually_on=False)],
        Layout.THREE: [DEFAULT_CONTRIBUTION] * 3,
    }
    with FaultyDisk(tmp_path) as disk:
        async with wiki_cluster(tmp_path, 0, track_unsynced=False) as cluster:
            for contribution in contributions[layout]:
                node = await cluster.add(contribution)
                node.prefix += disk.prefix
                prefix_volume_servers(node, disk.prefix)
                await node.up()
            await cluster.deploy_wiki(VolumeSpec(), program=file_program.__file__)
            album = PhotoAlbum(cluster, disk, layout, chance)
            await album.upload()
            await album.wait_for_copies()
            for node in album.awake:  # A stop moves the rows from the log into the database.
                await node.stop()
                await node.up()
            names = chance.sample([CONTENT_FILE, CONTENT_FILE, STORE_FILE, LOG_FILE], 4)
            for turn, fault in enumerate(SectorFault):
                await album.survive(names[turn:] + names[:turn], fault)
            logs = [node.log_tail(100_000) for node in cluster.nodes]
            assert not any("Traceback" in log for log in logs)
            assert all(
                "volume_repaired" in log or "volume_corrupt" in log for log in logs[: len(album.awake)]
            )


async def test_lone_node_waits_for_its_owner_only_if_its_write_log_is_damaged(tmp_path: Path) -> None:
    with FaultyDisk(tmp_path) as disk:
        async with wiki_cluster(tmp_path, 0, track_unsynced=False) as cluster:
            node = await cluster.add(DEFAULT_CONTRIBUTION)
            await node.up()
            await cluster.deploy_wiki(VolumeSpec(), program=file_program.__file__)
            album = PhotoAlbum(cluster, disk, Layout.LONE, Random(0))
            await album.crash_with_logged_photo()
            await node.up()
            assert not await album.list_unreadable()

            await album.crash_with_logged_photo()
            *earlier, _ = album.photos
            disk.damage(Path(f"{find_store(node)}{LOG_SUFFIX}"), 0, SectorFault.ZEROS, album.chance)
            album.may_lose_commits = True
            await node.up()
            # The album gives up a photo only after the status has named the disk and asked for the failover.
            assert not await album.list_unreadable()
            assert album.photos == earlier

            album.may_lose_commits = False
            await album.crash_with_logged_photo()
            await node.up()
            assert not await album.list_unreadable()
            assert len(album.photos) > len(earlier)
            assert "Traceback" not in node.log_tail(100_000)
