"""Upgrades of an ordinary user's node that runs as a systemd unit, in a virtual machine.

The tests share one machine and run in the order of this file, because a boot takes a minute.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence

import pytest
import pytest_asyncio
import virtual_machine
from machine_group import DIRECTORY, UNIT, MachineGroup, machine_group
from release_bundles import CONVERTS_FORMATS, CRASHES_ON_IMPORT, HANGS, SourceEdit, derive_bundle
from virtual_machine import HOST_NAME
from waiting import eventually

from colla.host.bundle import read_bundle_header
from colla.model.service import VolumeSpec

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.timeout(1200),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(bool(virtual_machine.problem()), reason=virtual_machine.problem()),
]

UNIT_STATE = f"systemctl --user show --property=MainPID,NRestarts,ActiveState {UNIT}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def joined(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[MachineGroup]:
    async with machine_group(tmp_path_factory.mktemp("machine")) as group:
        for node in group.nodes:
            await node.ask(lambda client: client.set_upgrade_policy("never"))
        await group.accept_invite()
        await group.deploy_wiki(VolumeSpec(consistency="consistent"))
        await group.nodes[0].ask(lambda client: client.set_allowed_nodes("wiki", ["any"]))
        await group.move_primary_to_machine()
        yield group


@pytest.fixture
def group(joined: MachineGroup, request: pytest.FixtureRequest) -> Iterator[MachineGroup]:
    failures = request.session.testsfailed
    yield joined
    if request.session.testsfailed > failures:
        joined.print_logs()


async def publish(group: MachineGroup, version: str, edits: Sequence[SourceEdit]) -> None:
    """Publish a release, and wait until Ben is asked about it."""
    release = await asyncio.to_thread(derive_bundle, group.bundle, group.base / "release.sh", version, edits)
    await group.nodes[0].ask(lambda client: client.publish_release([release]))

    async def is_offered() -> bool:
        status = await group.query("upgrade")
        return (status["phase"], status["offered_version"]) == ("offered", version)

    await eventually(is_offered, f"{version} is offered")


async def get_announced_version(group: MachineGroup) -> str:
    await group.wait_for_machine()
    nodes = await group.nodes[0].ask(lambda client: client.list_nodes())
    return next(node.version for node in nodes if node.name == HOST_NAME)


async def test_a_broken_release_rolls_back(group: MachineGroup) -> None:
    before = await group.shell(f"{UNIT_STATE}; colla --version")
    await publish(group, "9.1", CRASHES_ON_IMPORT)
    async with group.background_writes(group.nodes[:1], 0.5):
        done = await asyncio.to_thread(group.machine.attempt, "colla upgrade --accept")
        await group.wait_for_more_notes(3)
    assert done.returncode == 1 and "rolled back" in done.stderr and "on purpose" in done.stderr
    assert await group.shell(f"{UNIT_STATE}; colla --version") == before
    assert await get_announced_version(group) == read_bundle_header(group.bundle).version
    assert await group.find_lost_notes(group.nodes[0]) == []


async def test_an_upgrade_succeeds(group: MachineGroup) -> None:
    before = await group.shell(UNIT_STATE)
    await publish(group, "9.2", CONVERTS_FORMATS)
    async with group.background_writes(group.nodes[:1], 0.5):
        assert "now runs colla 9.2" in await group.shell("colla upgrade --accept")
        await group.wait_for_more_notes(3)
    assert await group.shell(f"{UNIT_STATE}; colla --version") == f"{before}colla 9.2\n"
    assert await get_announced_version(group) == "9.2"
    await group.move_primary_to_machine()
    assert await group.find_lost_notes(group.nodes[0]) == []


async def test_a_power_cut_during_the_start_check_leaves_the_previous_program(group: MachineGroup) -> None:
    await publish(group, "9.3", (*CONVERTS_FORMATS, *HANGS))
    await group.shell(f"""
        colla upgrade --accept --no-wait
        until [ -e {DIRECTORY}/check/child.json ]; do sleep 1; done""")
    await asyncio.to_thread(group.machine.cut_power)
    await group.wait_for_machine(online=False)
    await asyncio.to_thread(group.machine.boot)
    assert await get_announced_version(group) == "9.2"

    async def has_rolled_back() -> bool:
        done = await asyncio.to_thread(group.machine.attempt, "colla upgrade")
        return "had not started after 120 s" in done.stdout

    await eventually(has_rolled_back, "the second attempt has timed out", 400)
    assert await get_announced_version(group) == "9.2"
    assert await group.find_lost_notes(group.nodes[0]) == []
