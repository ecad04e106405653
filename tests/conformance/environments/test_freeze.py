"""Freezing for stateful services: the program is suspended while its shim keeps running."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing
from pathlib import Path

import pytest

from colla.environments.cgroups import CgroupManager
from colla.environments.conformance.subject import make_replica_spec
from colla.environments.process import ProcessDriver
from colla.environments.protocol import EnvironmentCallError, FreezeRequest, ReplicaSpec
from colla.environments.runtime import ReplicaPaths, ReplicaRecord, RuntimeDirectory
from colla.environments.server import EnvironmentDriver
from colla.model.service import ResourceLimits

COUNT = "i=0; (while :; do echo >> $HOME/child; done) & while :; do i=$((i+1)); echo $i > $HOME/count; done"
"""Two processes that write continuously."""
UNIFIED = Path("/sys/fs/cgroup/unified")


def freeze_methods() -> dict[str, CgroupManager]:
    """Return each freeze method that this machine supports."""
    found = {"signals": CgroupManager({}, 0)}
    here = CgroupManager.find()
    if here.freezer is not None:
        found[f"version {here.version}"] = here
    if here.version == 1 and (UNIFIED / "cgroup.procs").exists():
        # systemd mounts cgroup v2 beside v1 without controllers, which is enough for freezing.
        found["version 2"] = CgroupManager({}, 2, UNIFIED)
    return found


@pytest.mark.parametrize("way", freeze_methods())
@pytest.mark.parametrize("isolation", ["none", "bubblewrap"])
async def test_freeze_suspends_program_but_not_shim(way, isolation, bubblewrap, tmp_path):
    if isolation == "bubblewrap" and bubblewrap:
        pytest.skip(bubblewrap)
    directory = RuntimeDirectory(tmp_path / "run")
    driver = ProcessDriver("instance", directory, isolation)
    driver._groups = freeze_methods()[way]
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "file").touch()
    spec = make_replica_spec(
        tmp_path / "app",
        name="garden",
        replica="ab" * 16,
        command=("/bin/sh", "-c", COUNT),
        limits=ResourceLimits(),
    )
    kept = directory.replica_paths(spec.replica_id).scratch / "home"
    replica = await launched(driver, directory.replica_paths(spec.replica_id), spec)
    try:
        while not (kept / "count").exists() or not (kept / "child").exists():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for _ in range(3):
            async with aclosing(replica.freeze(FreezeRequest(duration_s=1.0))) as told:
                assert (await anext(told)).frozen
                assert read_progress(kept) == await read_progress_later(kept), "it writes on"
                with pytest.raises(EnvironmentCallError):
                    await anext(replica.freeze(FreezeRequest(duration_s=0.1)))
                assert read_progress(kept) == await read_progress_later(kept), (
                    "whoever is refused lets it go on"
                )
            assert read_progress(kept) != await read_progress_later(kept), "it does not go on"
        # The shim thaws the program if the caller does not.
        began_s = time.monotonic()
        assert [line.frozen async for line in replica.freeze(FreezeRequest(duration_s=0.2))] == [True, False]
        assert 0.2 <= time.monotonic() - began_s < 5.0
        assert read_progress(kept) != await read_progress_later(kept)
        # A frozen replica can still be stopped.
        held = replica.freeze(FreezeRequest(duration_s=1.0))
        assert (await anext(held)).frozen
        await replica.stop("SIGTERM", 0.0)
        await held.aclose()
    finally:
        await replica.stop("SIGTERM", 0.0)
        await replica.wait_for_exit()
    assert read_progress(kept) == await read_progress_later(kept), "something of it still runs"
    assert not any(
        path.exists() for path in driver._groups.get_cgroup(f"colla-{spec.replica}").all_directories
    )


async def launched(driver: EnvironmentDriver, place: ReplicaPaths, spec: ReplicaSpec):
    place.create(ReplicaRecord(spec=spec, started_at=0.0))
    return await driver.launch(spec, place)


def read_progress(kept: Path) -> tuple[str, int]:
    return (kept / "count").read_text(), (kept / "child").stat().st_size


async def read_progress_later(kept: Path) -> tuple[str, int]:
    await asyncio.sleep(0.05)
    return read_progress(kept)
