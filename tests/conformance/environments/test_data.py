"""What services that keep data need: a program that stands still while its bridge goes on."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing
from pathlib import Path

import pytest

from colla.environments.conformance.subject import replica_spec
from colla.environments.control_groups import ControlGroups
from colla.environments.process import ProcessDriver
from colla.environments.program import Driver
from colla.environments.protocol import EnvironmentFault, FreezeRequest, ReplicaSpec
from colla.environments.runtime import Place, Record, RuntimeFolder
from colla.model.service import Limits

COUNT = "i=0; (while :; do echo >> $HOME/child; done) & while :; do i=$((i+1)); echo $i > $HOME/count; done"
"""Two processes that write without a pause."""
UNIFIED = Path("/sys/fs/cgroup/unified")


def ways() -> dict[str, ControlGroups]:
    """Each way to hold a program still that this computer has."""
    found = {"signals": ControlGroups({}, 0)}
    here = ControlGroups.find()
    if here.freezer is not None:
        found[f"version {here.version}"] = here
    if here.version == 1 and (UNIFIED / "cgroup.procs").exists():
        # Beside version 1, as systemd mounts it: without controllers, and with all that freezing takes.
        found["version 2"] = ControlGroups({}, 2, UNIFIED)
    return found


@pytest.mark.parametrize("way", ways())
@pytest.mark.parametrize("isolation", ["none", "bubblewrap"])
async def test_a_program_stands_still_and_its_bridge_goes_on(way, isolation, bubblewrap, tmp_path):
    if isolation == "bubblewrap" and bubblewrap:
        pytest.skip(bubblewrap)
    folder = RuntimeFolder(tmp_path / "run")
    driver = ProcessDriver("instance", folder, isolation)
    driver._groups = ways()[way]
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "file").touch()
    spec = replica_spec(
        tmp_path / "app",
        name="garden",
        replica="ab" * 16,
        command=("/bin/sh", "-c", COUNT),
        limits=Limits(),
    )
    kept = folder.place(spec.replica_id).scratch / "home"
    replica = await launched(driver, folder.place(spec.replica_id), spec)
    try:
        while not (kept / "count").exists() or not (kept / "child").exists():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for _ in range(3):
            async with aclosing(replica.freeze(FreezeRequest(for_s=1.0))) as told:
                assert (await anext(told)).still
                assert seen(kept) == await later(kept), "it writes on"
                with pytest.raises(EnvironmentFault):
                    await anext(replica.freeze(FreezeRequest(for_s=0.1)))
                assert seen(kept) == await later(kept), "whoever is refused lets it go on"
            assert seen(kept) != await later(kept), "it does not go on"
        # Whoever forgets it: the bridge does not.
        began_s = time.monotonic()
        assert [line.still async for line in replica.freeze(FreezeRequest(for_s=0.2))] == [True, False]
        assert 0.2 <= time.monotonic() - began_s < 5.0
        assert seen(kept) != await later(kept)
        # It ends also while it is still.
        held = replica.freeze(FreezeRequest(for_s=1.0))
        assert (await anext(held)).still
        await replica.stop("SIGTERM", 0.0)
        await held.aclose()
    finally:
        await replica.stop("SIGTERM", 0.0)
        await replica.until_exit()
    assert seen(kept) == await later(kept), "something of it still runs"
    assert not any(path.exists() for path in driver._groups.group(f"colla-{spec.replica}").all)


async def launched(driver: Driver, place: Place, spec: ReplicaSpec):
    place.create(Record(spec=spec, started_at=0.0))
    return await driver.launch(spec, place)


def seen(kept: Path) -> tuple[str, int]:
    return (kept / "count").read_text(), (kept / "child").stat().st_size


async def later(kept: Path) -> tuple[str, int]:
    await asyncio.sleep(0.05)
    return seen(kept)
