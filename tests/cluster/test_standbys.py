"""Real standbys have what they need, say when they do not, and give a recovering program time."""

from __future__ import annotations

import hashlib
import inspect
import shutil
from pathlib import Path

import pytest
from real_nodes import deploy
from waiting import eventually
from wheels import make_wheel
from wiki_cluster import WikiCluster, fail_power, wiki_cluster

from colla.model.service import VolumeSpec
from colla.model.wheelhouse import LockedWheel, WheelTarget, write_lock
from demo import wiki

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.nightly]

RECOVERING = """
import os, pathlib, time
dirty = pathlib.Path(os.environ["COLLA_DATA"], "dirty")
end_s = time.monotonic() + 25 * dirty.exists()
dirty.touch()
while time.monotonic() < end_s:
    {step}
exec({program!r})
"""


async def wait_for_summaries(cluster: WikiCluster, text: str, count: int = 1) -> None:
    async def is_reported() -> bool:
        reports = await cluster.nodes[0].ask(lambda client: client.get_fault_tolerance())
        return sum(text in one.summary for one in reports) == count

    await eventually(is_reported, f"the report says {text!r}")


async def test_standby_keeps_the_packages_of_six_services(tmp_path: Path) -> None:
    async with wiki_cluster(tmp_path, 1, track_unsynced=False) as cluster:
        (first,), names = cluster.nodes, [f"app{number}" for number in range(6)]
        for name in names:
            wheel = make_wheel(tmp_path / name / "wheelhouse", name, {f"{name}.py": ""})
            locked = LockedWheel(name, "1.0", hashlib.sha256(wheel.read_bytes()).hexdigest(), wheel.name)
            wheel.with_name(WheelTarget("3.11", "linux", "x86_64").lock).write_text(write_lock([locked]))
            command = ("/bin/sh", "-c", f"python3 -m {name} && exec python3 -m http.server $PORT")
            await deploy(
                first,
                tmp_path / name,
                name,
                1,
                environment="process",
                command=command,
                runtimes={"python": ">=3"},
            )
            await cluster.get_until_ok(first, "/", name)
        standby = await cluster.add()
        await standby.up()
        await wait_for_summaries(cluster, "survives", 6)
        assert standby.log_tail(1000).count("installing 1 Python packages") == 6
        await fail_power(first)
        for name in names:
            await cluster.get_until_ok(standby, "/", name)
        assert standby.log_tail(1000).count("installing 1 Python packages") == 6


async def test_standby_names_a_program_that_it_lacks(tmp_path: Path) -> None:
    async with wiki_cluster(tmp_path, 2, track_unsynced=False) as cluster:
        (tmp_path / "app").mkdir()
        shutil.copy(wiki.__file__, tmp_path / "app")
        command = ("/bin/sh", "-c", "no-such-database & exec python3 -m http.server $PORT")
        await deploy(cluster.nodes[0], tmp_path / "app", "app", 1, environment="process", command=command)
        await wait_for_summaries(cluster, "The program no-such-database is not installed.")


@pytest.mark.parametrize("step", ["time.sleep(0.1)", "pass"])
async def test_program_that_recovers_slowly_comes_back(tmp_path: Path, step: str) -> None:
    program = tmp_path / "recovering.py"
    program.write_text(RECOVERING.format(step=step, program=inspect.getsource(wiki)))
    async with wiki_cluster(tmp_path, 3, track_unsynced=False) as cluster:
        await cluster.deploy_wiki(VolumeSpec(), program=str(program))
        await cluster.write_until_confirmed(cluster.nodes[0])
        await wait_for_summaries(cluster, "survives")
        await fail_power(await cluster.wait_for_primary(3))
        survivor = cluster.running_nodes[0]
        await eventually(lambda: cluster.write(survivor), "the wiki is back", 240.0)
        assert not await cluster.find_lost_notes(survivor)
