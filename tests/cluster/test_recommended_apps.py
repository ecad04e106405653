"""A recommended app says what it needs, installs and fails over.

The catalog and the image are stand-ins, unless `.ci/app` names a real app in `COLLA_REAL_APP`.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
from functools import partial
from pathlib import Path

import container_cluster
import oci
import pytest
import registry
from container_cluster import ContainerNode
from dashboard_browser import needs_browser, open_browser
from real_nodes import RealNode, everything, get_replica_locations
from stored_files import find_stored_files
from waiting import eventually

from colla.api.apps import AppCheckRequest
from colla.model.volume_layout import VolumeLayout

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.skipif(bool(container_cluster.problem()), reason=container_cluster.problem()),
]
REAL_APP = os.environ.get("COLLA_REAL_APP", "")
START_TIMEOUT_S = 1200 if REAL_APP else 300
USERS = (7041, 7042, 7043)
TEMPLATE = b"""
services:
  vaultwarden:
    image: vaultwarden/server:latest
    environment: [SERVICE_FQDN_VAULTWARDEN_80]
    volumes: ['vaultwarden-data:/data']
"""


def publish_stand_in(variables: dict[str, str], script: str) -> dict[str, str]:
    """Put a script in Vaultwarden's place in the registry of `variables`, and return them with a catalog."""
    registry.publish("server", script)
    settings = Path(variables["CONTAINERS_REGISTRIES_CONF"])
    catalog = settings.with_name("catalog.json")
    catalog.write_text(json.dumps({"vaultwarden": {"compose": base64.b64encode(TEMPLATE).decode()}}))
    return variables | {"COLLA_COOLIFY_CATALOG": str(catalog)}


async def wait_until_serving(client: ContainerNode, app: str, nodes: list[ContainerNode]) -> ContainerNode:
    """Wait until one of `nodes` runs the app and its home page works, and return that node."""

    async def find_node() -> ContainerNode | None:
        names = list(await get_replica_locations(client, app))
        async with client.browser() as browser, browser.get(await client.url(app)) as response:
            return next((node for node in nodes if response.status == 200 and names == [node.name]), None)

    return await eventually(find_node, f"{app} serves its home page", START_TIMEOUT_S)


@pytest.mark.timeout(3300)
async def test_app_installs_and_fails_over() -> None:
    app = REAL_APP or "vaultwarden"
    async with container_cluster.container_cluster(*USERS, one_member=False, is_isolated=False) as cluster:
        script = "trap 'exit 0' TERM; echo vault > /data/index.html; httpd -f -p 80 -h /data & wait"
        cluster.variables = {} if REAL_APP else publish_stand_in(cluster.variables, script)
        owner, *friends = cluster.nodes

        async def lack_limits() -> bool:
            check = await owner.ask(lambda client: client.check_app(AppCheckRequest(1)))
            return sum("cannot limit containers" in node.text for node in check.nodes) == len(friends)

        await eventually(lack_limits, "the check finds that no cgroup is delegated to the friends' users")
        install = ("app", "install", app, "--internet", "--timeout", str(START_TIMEOUT_S))
        refusal = await cluster.colla(owner, *install, "--runs-on", "mine", code=1, with_stderr=True)
        assert "--runs-on excludes it" in refusal and "nothing was downloaded" in refusal
        for node in cluster.nodes:
            await cluster.colla(node, "node", "contribute", "--egress", "--allow-member", "anna")

        async def can_all_run_it() -> bool:
            check = await owner.ask(lambda client: client.check_app(AppCheckRequest(1)))
            return all(node.can_run and node.allows_internet for node in check.nodes)

        await eventually(can_all_run_it)
        output = await cluster.colla(owner, *install, "--consistency", "consistent", with_stderr=True)
        assert "home2 can run it" in output
        await wait_until_serving(owner, app, cluster.nodes)

        specification = (await owner.ask(lambda client: client.get_service(app))).specification
        directory = next(iter(VolumeLayout(specification).directories))
        source = oci.write_directory(owner.user_directory / "import", {"marker": b"kept"})
        await cluster.colla(owner, "volume", "import", app, str(source), "--to", f"{directory}/ci")

        async def has_three_voters() -> bool:
            replicas = (await owner.ask(lambda client: client.get_volume(app))).replicas
            return sum(replica.role == "voter" and replica.has_data for replica in replicas) == 3

        await eventually(has_three_voters, "three nodes store the volume", START_TIMEOUT_S)
        primary = await wait_until_serving(owner, app, cluster.nodes)
        await asyncio.to_thread(primary.cut_power)
        survivors = [node for node in cluster.nodes if node is not primary]
        successor = await wait_until_serving(survivors[0], app, survivors)
        assert [file.content for file in find_stored_files(successor.home, "marker")] == [b"kept"]


@needs_browser
async def test_dashboard_shows_needs_and_the_log_of_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with registry.registry(tmp_path) as variables:
        variables = publish_stand_in(variables, "echo opening the vault; echo 'Error: locked'; exit 3")
        for name, value in (variables | oci.podman_settings(tmp_path / "podman")).items():
            monkeypatch.setenv(name, value)
        attic = RealNode(tmp_path, "attic")
        attic.create_group("club", "hashing", everything(("container",)))
        try:
            await attic.up()
            async with open_browser() as browser:
                await browser.open(attic, "deploy")
                await browser.tab.get_by_role("link", name="nextcloud").locator("img").wait_for()
                assert await browser.tab.get_by_text("recommended").count() == 0
                await browser.check_accessibility("recommended-apps")
                await browser.tab.get_by_role("link", name="immich").click()
                await browser.wait_for_text("have not run this app")
                await browser.wait_for_text("attic cannot run it: not enough free memory")
                await browser.wait_for_text("would hold only 0.2 GiB")  # A sixth of the contribution.
                assert await browser.tab.get_by_label("Allow Internet access").is_visible()
                await browser.check_accessibility("app-needs")
                await browser.open(attic, "app/vaultwarden")
                await browser.wait_for_text("attic can run it")
                await browser.button("Install").click()
                await browser.tab.locator("pre", has_text="opening the vault").wait_for()
                await browser.wait_for_text("password from `colla secret ls vaultwarden --show`")
                await browser.check_accessibility("app-failed")
            await attic.run_colla("rm", "vaultwarden", "--purge", "--yes")
        finally:
            attic.cut_power()


@needs_browser
async def test_installing_offers_to_raise_the_contribution(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attic = RealNode(tmp_path, "attic")
    answer = partial(asyncio.to_thread, attic.run_on_terminal)

    async def read_contribution_mib() -> tuple[int, int]:
        contribution = (await attic.ask(lambda client: client.get_node())).contribution
        return contribution.memory_bytes >> 20, contribution.disk_bytes >> 20

    with registry.registry(tmp_path) as variables:
        variables = publish_stand_in(variables, "trap 'exit 0' TERM; httpd -f -p 80 -h /data & wait")
        for name, value in (variables | oci.podman_settings(tmp_path / "podman")).items():
            monkeypatch.setenv(name, value)
        attic.create_group("club", "hashing", everything(("container",)))
        try:
            await attic.up()
            await attic.run_colla("node", "contribute", "--memory", "200MiB")
            install = ("app", "install", "vaultwarden", "--no-internet")
            await attic.run_colla(*install, "--yes", code=1)
            assert "Raise" not in await answer(*install, "--memory", "900GiB", keys="\n\n", code=1)
            assert "Raise that to 256 MiB" in await answer(*install, keys="n\n", code=1)
            assert await read_contribution_mib() == (200, 1024)

            # Enter accepts only the increase without which the app cannot run.
            assert "1 GiB of disk. Raise" in await answer(*install, keys="\n" * 6)
            assert await read_contribution_mib() == (256, 1024)

            project = oci.write_directory(tmp_path / "second", {"compose.yaml": TEMPLATE})
            await answer("deploy", project, "--memory", "200MiB", keys="\n" * 6)
            assert await read_contribution_mib() == (512, 1024)

            async with open_browser() as browser:
                await browser.open(attic, "app/vaultwarden")
                assert await browser.tab.get_by_label("768 MiB of memory").is_checked()
                await browser.tab.get_by_label("GiB of disk").check()
                await browser.tab.locator("[name=service]").fill("third")
                await browser.check_accessibility("app-increase")
                await browser.button("Install").click()
                await browser.tab.locator("h1 em.good").wait_for()
            memory_mib, disk_mib = await read_contribution_mib()
            assert memory_mib == 768
            assert disk_mib > 1024
            third = await attic.ask(lambda client: client.get_service("third"))
            assert third.specification.volume and third.specification.volume.max_size_bytes >= 1 << 30
            await attic.run_colla("down")  # A power cut would leave the volumes mounted.
        finally:
            attic.cut_power()
