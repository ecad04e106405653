"""The troubles of a Compose app's containers, as its owner sees them from another node (decision 0057)."""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from support.cluster.real_nodes import (
    RealNode,
    everything,
    fetch_front_page,
    get_replica_locations,
    sees_nodes,
)
from support.environments import oci, registry
from support.waiting import eventually

from colla.api.invites import InviteRequest

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(oci.problem()), reason=oci.problem() or "podman works"),
    pytest.mark.asyncio(loop_scope="module"),
]

SERVE = "echo up > /www/index.html; httpd -f -p 80 -h /www & wait"
IDLE = "sleep 9999 & wait"
NO_CURL = {"test": "curl -f http://localhost", "interval": "2s"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def laptop(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[RealNode]:
    """A node that runs no containers, in a group with one that does."""
    base = tmp_path_factory.mktemp("pods")
    with registry.registry(base) as settings, pytest.MonkeyPatch.context() as patch:
        for name, value in (settings | oci.podman_settings(base / "podman")).items():
            patch.setenv(name, value)
        attic = RealNode(base, "attic")
        node = RealNode(base, "laptop")
        attic.create_group("club", "hashing", everything(("container",)))
        try:
            await attic.up()
            invite = await attic.ask(lambda client: client.create_invite(InviteRequest(own_node=True)))
            node.prepare_to_join(invite.join_token, everything(), "anna")
            await node.up()
            await eventually(lambda: sees_nodes(node, 2), "the nodes see each other")
            yield node
        finally:
            node.cut_power()
            attic.cut_power()
            command = ["podman", "rm", "--all", "--force", "--time", "0"]
            await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)


def container(script: str, **keys: Any) -> dict[str, Any]:
    return {"image": "busybox:1", "command": ["sh", "-c", f"trap 'exit 0' TERM; {script}"], **keys}


def write_app(directory: Path, **services: dict[str, Any]) -> Path:
    document = {"services": services, "x-colla": {"port": "web:80", "memory": "128M"}}
    return oci.write_directory(directory, {"compose.yaml": json.dumps(document).encode()})


async def wait_for_warning(node: RealNode, text: str) -> None:
    async def is_shown() -> bool:
        status = await node.ask(lambda client: client.get_status())
        return any(text in finding.text for finding in status.findings)

    await eventually(is_shown, f"the status says that {text}")


@pytest.mark.parametrize(
    ("name", "sidecar", "warning", "printed"),
    [
        (
            "backup",
            container("echo no key $$KEY; exit 3", environment={"KEY": "hush-hush-hush"}),
            "exited with code 3",
            "hush-hush-hush",
        ),
        ("search", container(IDLE, healthcheck=NO_CURL), "is not healthy", "curl: not found"),
    ],
)
async def test_a_failing_sidecar_is_a_warning(
    laptop: RealNode, tmp_path: Path, name: str, sidecar: dict[str, Any], warning: str, printed: str
) -> None:
    app = write_app(tmp_path / name, web=container(SERVE), **{name: sidecar})
    await laptop.run_colla("deploy", app, "--timeout=59")
    replicas = await get_replica_locations(laptop, name)
    await wait_for_warning(laptop, f"The container {name} {warning}")
    for words in (["status"], ["why", name]):
        output = (await laptop.run_colla(*words, code=None)).text
        assert f"The container {name} {warning}" in output
        assert (printed in output) == (words[0] == "why"), "only `why` reads the log"
    state = (await laptop.ask(lambda client: client.get_service(name))).state
    assert state.container_warnings and printed not in repr(state)
    assert await fetch_front_page(laptop, name) == "up\n"
    assert await get_replica_locations(laptop, name) == replicas
    await laptop.run_colla("stop", name, "--yes")


async def test_only_the_owner_learns_what_a_failed_container_printed(
    laptop: RealNode, tmp_path: Path
) -> None:
    # The words are joined only in the output, because everyone may read the command.
    migrate = container("echo no table $$((6000 + 174)); exit 4", restart="no")
    web = container(SERVE, depends_on={"migrate": {"condition": "service_completed_successfully"}})
    app = write_app(tmp_path / "shop", web=web, migrate=migrate)
    failed = await laptop.run_colla("deploy", app, "--timeout=59", code=1)
    assert 'The last log line of migrate was "no table 6174".' in failed.text
    why = await laptop.ask(lambda client: client.explain_placement("shop"))
    spread = repr((why.nodes, why.history, why.state)) + (await laptop.run_colla("events")).text
    assert "exited with code 4" in spread and "no table 6174" not in spread
    await laptop.run_colla("stop", "shop", "--yes")


async def test_why_and_exec_reach_a_pod_that_is_not_ready(laptop: RealNode, tmp_path: Path) -> None:
    web = container(SERVE, depends_on={"db": {"condition": "service_healthy"}})
    db = container(f"echo began; {IDLE}", healthcheck={"test": "test -e /well"})
    await laptop.run_colla("deploy", write_app(tmp_path / "stuck", web=web, db=db), "--no-wait")

    async def has_begun() -> bool:
        async with laptop.client() as client:
            return "db | began" in [line.text async for line in client.stream_logs("stuck")]

    await eventually(has_begun, "the database runs")
    assert (
        "db"
        in (await laptop.run_colla("exec", "stuck", "--container", "db", "--", "cat", "/etc/hosts")).stdout
    )
    await wait_for_warning(laptop, "The container db is not healthy")
    why = await laptop.run_colla("why", "stuck", code=None)
    assert "starting, version 1, the container db is not healthy" in why.text
    await laptop.run_colla("exec", "stuck", "--container", "db", "--", "touch", "/well")
    await eventually(lambda: fetch_front_page(laptop, "stuck"), "the repaired app answers")
    await laptop.run_colla("stop", "stuck", "--yes")


async def test_an_update_may_not_break_a_container_that_worked(laptop: RealNode, tmp_path: Path) -> None:
    def write_version(mailer: str) -> Path:
        web = container(SERVE, volumes=["/www"])
        backup = container("exit 3", restart="no")
        return write_app(tmp_path / "shop", web=web, mailer=container(mailer), backup=backup)

    await laptop.run_colla("deploy", write_version(IDLE))
    await wait_for_warning(laptop, "shop: The container backup exited")
    await laptop.run_colla("deploy", write_version(f"echo second; {IDLE}"))  # The backup never worked.
    output = (await laptop.run_colla("deploy", write_version("sleep 4; exit 7"), code=1)).text
    assert "The container mailer exited with code 7" in output and "restored version 2" in output
    await eventually(lambda: fetch_front_page(laptop, "shop"), "the earlier version answers")
    await laptop.run_colla("stop", "shop", "--yes")


async def test_a_slow_database_gets_its_time_and_a_dead_one_fails_the_replica(
    laptop: RealNode, tmp_path: Path
) -> None:
    """The two apps run at once, because both take minutes."""
    initialize = "[ ! -e /data/begun ] || exit 9; touch /data/begun; sleep 140"
    slow = write_app(
        tmp_path / "slow",
        web=container(f"wget -qO- http://db || exit 1; {SERVE}", depends_on=["db"]),
        db=container(f"{initialize}; {SERVE}", volumes=["/data"]),
    )
    dead = write_app(
        tmp_path / "dead",
        web=container(SERVE, depends_on={"db": {"condition": "service_healthy"}}),
        db=container(f"{SERVE}; exit 5", restart="no", healthcheck={"test": "true"}),
    )
    await laptop.run_colla("deploy", dead)
    first = await get_replica_locations(laptop, "dead")
    await laptop.run_colla(
        "exec", "dead", "--container", "db", "--", "busybox", "killall", "httpd", code=None
    )
    assert "The container web exited with code 1" in (await laptop.run_colla("deploy", slow)).text
    assert await fetch_front_page(laptop, "slow") == "up\n"

    async def is_replaced() -> bool:
        return await get_replica_locations(laptop, "dead") not in ({}, first)

    await eventually(is_replaced, "another replica serves")
    assert "The container db exited with code 5" in (await laptop.run_colla("why", "dead", code=None)).text
    await laptop.run_colla("stop", "slow", "--yes")
