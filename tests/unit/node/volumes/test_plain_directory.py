"""A volume behaves like a plain directory on a disk of its size. The test's process is the program."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from capture_methods import only_tracking, serve_volume
from waiting import eventually

if sys.platform != "linux":
    pytest.skip("changes are captured on Linux", allow_module_level=True)

from colla.capture.file_tree import CaptureLedger, FileTree, VolumeScope
from colla.capture.protocol import CapturedChange, CaptureMessage
from colla.environments.conformance.capture_receiver import InMemoryCaptureReceiver
from colla.model.volume import add_reserve

MIB = 1 << 20
SIZE_BYTES = 10 * MIB


class CapturedVolume:
    """A volume of `SIZE_BYTES` whose capture engine runs in the test's process.

    Its disk use may not exceed its size and reserve.
    """

    def __init__(self, live: Path, method: str, closing: contextlib.ExitStack) -> None:
        (live / "data").mkdir(parents=True)
        self.live = live
        self.node = InMemoryCaptureReceiver()
        self.point_count = 0
        self._batch: list[CapturedChange] = []
        self._closing = closing
        self._tree = closing.enter_context(contextlib.closing(FileTree(str(live))))
        self._view = closing.enter_context(serve_volume(live, method, spare_bytes=0))
        self.data = self._view.root / "data"
        self.connect()

    def connect(self) -> None:
        scope = VolumeScope(["data"], [])
        bytes_max = add_reserve(SIZE_BYTES)
        self.engine = self._view.create_engine(self._tree, scope, CaptureLedger(), bytes_max, self._send)
        self._closing.callback(self.engine.close)
        self.commit()

    def _send(self, message: CaptureMessage) -> None:
        if isinstance(message, CapturedChange):
            self._batch.append(message)
        else:
            self.node.apply(self._batch)
            self._batch = []
            self.point_count += 1

    def commit(self) -> dict[str, bytes]:
        """Reach a consistency point, and return the files that the node then has."""
        assert any(self.engine.capture_batch() for _ in range(20))
        return {
            path.removeprefix(b"data/").decode(): bytes(content)
            for path, content in self.node.contents.items()
            if path.startswith(b"data/")
        }

    def find_server(self) -> psutil.Process:
        processes = psutil.process_iter(["cmdline"])
        return next(found for found in processes if f'"{self.live}"' in " ".join(found.info["cmdline"] or ()))

    def list_kept_files(self) -> list[str]:
        """Reach a consistency point, and return the files that take disk space outside the volume."""
        self.commit()
        kept = [str(path) for path in self.live.glob(".colla-*")]
        for link in Path(f"/proc/{self.find_server().pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                kept += [target for target in [str(link.readlink())] if "/data/" in target]
        return kept


@pytest.fixture
def volume(tmp_path: Path, method: str) -> Iterator[CapturedVolume]:
    with contextlib.ExitStack() as closing:
        yield CapturedVolume(tmp_path / "live", method, closing)


# -- deleted files ------------------------------------------------------------------------------------------


@only_tracking
@pytest.mark.parametrize("ending", ["delete", "delete while open", "replace", "reconnect"])
async def test_deleted_file_returns_its_space(volume, ending):
    path = volume.data / "journal"
    with path.open("w+b", buffering=0) as file:
        file.write(b"a" * MIB)
        volume.commit()
        if ending == "delete while open":
            path.unlink()
            volume.commit()
        if ending == "reconnect":
            volume.engine.close()
    if ending == "replace":
        (volume.data / "new").touch()
        (volume.data / "new").rename(path)
    else:
        path.unlink(missing_ok=True)
    if ending == "reconnect":
        volume.connect()
    await eventually(lambda: not volume.list_kept_files())


@only_tracking
def test_deleted_file_counts_for_as_long_as_it_can_be_opened(volume):
    path = volume.data / "file"
    path.write_bytes(bytes(12 * MIB))
    handle = os.open(path, os.O_PATH)
    path.unlink()
    for _ in range(2):
        assert Path(f"/proc/self/fd/{handle}").stat().st_size == 12 * MIB
        os.close(os.open(f"/proc/self/fd/{handle}", os.O_RDONLY))
    with path.open("wb") as file:
        with pytest.raises(OSError) as refusal:
            os.posix_fallocate(file.fileno(), 0, 12 * MIB)
        assert refusal.value.errno == errno.ENOSPC
        os.close(handle)
        os.posix_fallocate(file.fileno(), 0, 12 * MIB)
