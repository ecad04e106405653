"""Small Compose files behave under colla as under Docker Compose, or the deploy says how they differ.

Both use the same Docker daemon. The test compares the page that a client gets, and each container's log from
its start until after its stop. Every script ends in a steady state, so the logs do not depend on timing.
"""

import asyncio
import json
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import pytest_asyncio
from support.cluster import container_cluster
from support.cluster.container_cluster import ContainerCluster
from support.environments import docker_daemon, oci
from support.waiting import eventually

from colla.model.pod_health import HEALTHY_TAG, QUOTE_TAG

COMPOSE = next(Path(sys.prefix, "compose").glob("**/docker-compose"), None)
PROBLEM = (
    container_cluster.problem()
    or docker_daemon.problem()
    or ("" if COMPOSE else "Docker Compose is not installed")
)
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(PROBLEM), reason=PROBLEM or "all is there"),
    pytest.mark.asyncio(loop_scope="module"),
]

USER = 7040
IMAGE = "compared:1"
COUNT = "echo >> /runs; n=$(wc -l < /runs); echo run $n"
IDLE = "sleep 9999 & wait"
SERVE = "hostname > /www/index.html; httpd -p 80 -h /www"
SETTLE = f"sleep 4; echo settled; {IDLE}"
"""Ends the script of `web`. A restart that should not happen has that long to show in the log."""
SHARED = ["shared:/shared"]
HEALTHY = {"condition": "service_healthy"}
COMPLETED = {"condition": "service_completed_successfully"}
Logs = dict[str, list[str]]


class ComposeCase(NamedTuple):
    """A Compose file, and what its containers log.

    Attributes:
        logs: The lines under Docker Compose. Those that begin with `stop` appear during the stop.
        colla_logs: The logs that differ under colla.
        note: What the deploy must say about that difference.
        warnings: The labels of the lines that colla itself adds to the logs.
    """

    services: dict[str, dict[str, Any]]
    logs: Logs
    colla_logs: Logs | None = None
    note: str = ""
    warnings: tuple[str, ...] = ()


class AppBehavior(NamedTuple):
    page: str
    logs: Logs
    warnings: tuple[str, ...] = ()


def container(script: str, **keys: Any) -> dict[str, Any]:
    command = ["sh", "-c", f"trap 'exit 0' TERM; {script}".replace("$", "$$")]
    return {"image": IMAGE, "command": command, **keys}


def web(script: str = "true", **keys: Any) -> dict[str, Any]:
    return container(f"{script}; {SERVE}; {SETTLE}", hostname="web", ports=["8080:80"], **keys)


def exit_until(run: int, code: int, **keys: Any) -> dict[str, Any]:
    return container(f"{COUNT}; [ $n = {run} ] || exit {code}; {IDLE}", **keys)


def runs(count: int) -> list[str]:
    return [f"run {number}" for number in range(1, count + 1)]


def check(test: str, **keys: Any) -> dict[str, Any]:
    return {"test": test, "interval": "1s", "retries": 60, **keys}


CASES = {
    "restart-always": ComposeCase({"side": exit_until(3, 0, restart="always")}, {"side": runs(3)}),
    "restart-unless-stopped": ComposeCase(
        {"side": exit_until(5, 1, restart="unless-stopped")}, {"side": runs(5)}
    ),
    "restart-on-failure": ComposeCase(
        {"side": container(f"{COUNT}; [ $n = 2 ]", restart="on-failure")}, {"side": runs(2)}
    ),
    "restart-limit": ComposeCase({"side": exit_until(9, 1, restart="on-failure:2")}, {"side": runs(3)}),
    "restart-max-attempts": ComposeCase(
        {"side": exit_until(9, 1, deploy={"restart_policy": {"condition": "on-failure", "max_attempts": 1}})},
        {"side": runs(2)},
    ),
    "restart-no": ComposeCase({"side": exit_until(2, 1, restart="no")}, {"side": runs(1)}),
    "restart-default": ComposeCase(
        {"side": exit_until(2, 1)},
        {"side": runs(1)},
        {"side": runs(2)},
        "side.restart: not set, so colla restarts",
    ),
    "restart-main": ComposeCase(
        {"web": web(f"{COUNT}; [ $n = 5 ] || exit 1", restart="always"), "side": exit_until(1, 0)},
        {"web": runs(5), "side": runs(1)},
    ),
    "restart-shared-network": ComposeCase(
        {
            "vpn": container(
                f"{COUNT}; until [ -e /shared/joined ]; do sleep 0.2; done; [ $n = 2 ] || exit 1; {IDLE}",
                restart="always",
                volumes=SHARED,
            ),
            "side": container(f"touch /shared/joined; {IDLE}", network_mode="service:vpn", volumes=SHARED),
        },
        {"vpn": runs(2)},
        {"vpn": runs(1)},
        "vpn.restart: a container whose network another one shares restarts only with the whole app",
    ),
    "health-without-curl": ComposeCase(
        {"side": exit_until(1, 0, healthcheck=check("curl localhost", retries=1), restart="always")},
        {"side": runs(1)},
    ),
    "health-disabled": ComposeCase({"web": web(healthcheck={"disable": True})}, {}),
    "depends-healthy": ComposeCase(
        {
            "web": web("wget -qO- http://db", depends_on={"db": HEALTHY}),
            "db": container(
                f"sleep 3; {SERVE}; {IDLE}",
                hostname="db",
                healthcheck=check("wget -qO- http://127.0.0.1", retries=1, start_period="60s"),
            ),
        },
        {"web": ["db"]},
    ),
    "depends-started": ComposeCase(
        {"web": web(depends_on=["db"]), "db": exit_until(1, 0, healthcheck=check("false"))}, {"db": runs(1)}
    ),
    "one-shot-chain": ComposeCase(
        {
            "web": web("cat /shared/steps", volumes=SHARED, depends_on={"seed": COMPLETED}),
            "seed": container(
                "echo seeded >> /shared/steps", volumes=SHARED, depends_on={"migrate": COMPLETED}
            ),
            "migrate": container("sleep 1; echo migrated >> /shared/steps", volumes=SHARED),
        },
        {"web": ["migrated", "seeded"]},
    ),
    "one-shot-after-main": ComposeCase(
        {
            "web": web(healthcheck=check("wget -qO- http://127.0.0.1")),
            "setup": container("wget -qO- http://web", depends_on={"web": HEALTHY}),
        },
        {"setup": ["web"]},
    ),
    "one-shot-fails": ComposeCase(
        {
            "job": container("sleep 2; echo failed; exit 1", restart="no", depends_on=["web"]),
            "side": exit_until(1, 0, depends_on={"job": COMPLETED}),
        },
        {"job": ["failed"]},
    ),
    "stop-signal": ComposeCase(
        {"web": web("trap 'echo stop USR1; exit' USR1", stop_signal="SIGUSR1")}, {"web": ["stop USR1"]}
    ),
    "stop-order": ComposeCase(
        {
            "web": web("trap 'sleep 1; echo stop $(wget -qO- http://db); exit' TERM", depends_on=["db"]),
            "db": container(f"{SERVE}; echo listens; {IDLE}", hostname="db"),
        },
        {"web": ["stop db"], "db": ["listens"]},
    ),
    "stop-kill": ComposeCase(
        {"web": web("trap 'echo stop; sleep 9; echo stop late' TERM", stop_grace_period="2s")},
        {"web": ["stop"]},
        warnings=("[colla:stop_timeout]",),
    ),
    "stop-own-period": ComposeCase(
        {"side": container(f"trap 'sleep 5; echo stop late' TERM; {COUNT}; {IDLE}", stop_grace_period="1s")},
        {"side": runs(1)},
        {"side": [*runs(1), "stop late"]},
        "side.stop_grace_period: all containers share one period of 10 s",
    ),
    "limit-memory": ComposeCase(
        {
            "side": container(
                f"{COUNT}; [ $n = 2 ] || exec dd if=/dev/zero of=/dev/null bs=200M count=1; {IDLE}",
                mem_limit="16m",
                restart="on-failure",
            )
        },
        {"side": runs(2)},
    ),
    "limit-processes-and-files": ComposeCase(
        {
            "web": web(
                "ulimit -n; cat /sys/fs/cgroup/pids.max /sys/fs/cgroup/pids/pids.max 2>/dev/null; "
                "head -c 3000000 /dev/zero 2>/dev/null >/dev/shm/x; wc -c < /dev/shm/x",
                ulimits={"nofile": 123},
                pids_limit=40,
                shm_size="1m",
            )
        },
        {"web": ["123", "40", str(1 << 20)]},
    ),
}


async def run(*command: object, must_succeed: bool = True) -> str:
    done = await asyncio.to_thread(subprocess.run, list(map(str, command)), capture_output=True, text=True)
    assert done.returncode == 0 or not must_succeed, done.stderr
    print(done.stderr, end="")
    return done.stdout


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[ContainerCluster]:
    async with container_cluster.container_cluster(USER, docker_modes={USER: "plain"}) as made:
        (node,) = made.nodes
        layer = node.user_directory / "layer.tar"
        layer.write_bytes(oci.layer({}))
        await run(*node.prefix, "docker", "import", layer, IMAGE)
        yield made


def group_lines(lines: Iterable[str]) -> Logs:
    """Return the lines of each container, without those that colla or Compose have added."""
    logs: Logs = {}
    for line in lines:
        if found := re.fullmatch(r"([a-z]+)(?:-1)? +\| (.*)", line):
            logs.setdefault(found[1], []).append(found[2])
    return logs


async def wait_until_settled(read: Callable[[], Awaitable[Logs]], expected: Logs) -> None:
    async def has_settled() -> bool:
        logs = await read()
        awaited = [
            (name, line) for name in expected for line in expected[name] if not line.startswith("stop")
        ]
        return all(line in logs.get(name, ()) for name, line in [*awaited, ("web", "settled")])

    try:
        await eventually(has_settled, f"the logs have {expected}")
    finally:
        print(await read())


async def observe_compose(cluster: ContainerCluster, directory: Path, expected: Logs) -> AppBehavior:
    daemon = cluster.nodes[0].docker
    assert daemon is not None
    compose = ("env", f"DOCKER_HOST={daemon.engine.url}", COMPOSE, "--project-directory", directory)

    async def read_logs() -> Logs:
        await asyncio.sleep(1.0)  # Compose is too expensive to poll more often.
        return group_lines((await run(*compose, "logs", "--no-color")).splitlines())

    try:
        await run(*compose, "up", "-d", must_succeed=False)  # A failed dependency leaves the others running.
        await wait_until_settled(read_logs, expected)
        page = await run(
            *daemon.network_prefix, oci.BUSYBOX, "wget", "-Y", "off", "-qO-", "http://127.0.0.1:8080"
        )
        await run(*compose, "stop")
        return AppBehavior(page, await read_logs())
    finally:
        await run(*compose, "down", "--volumes", "--timeout=0")


async def observe_colla(cluster: ContainerCluster, directory: Path, expected: Logs, note: str) -> AppBehavior:
    (node,) = cluster.nodes
    name = directory.name
    lines: list[str] = []
    warnings: list[str] = []

    async def follow() -> None:
        async with node.client() as client:
            is_alone = len((await client.get_service(name)).specification.containers) == 1
            async for line in client.stream_logs(name, follow=True):
                if line.text.startswith((QUOTE_TAG, HEALTHY_TAG)):
                    continue  # These quote a failure for `colla why`, and withdraw the quote.
                if line.text.startswith("[colla:"):
                    warnings.append(line.text.split()[0])
                else:
                    lines.append(f"web | {line.text}" if is_alone else line.text)

    async def read_logs() -> Logs:
        return group_lines(lines)

    def has_stopped() -> bool:
        return f"{name}: a replica stopped" in node.log_tail(100)

    output = await cluster.colla(node, "deploy", str(directory), with_stderr=True)
    assert note in " ".join(output.split())
    async with asyncio.TaskGroup() as tasks, node.browser() as browser:
        following = tasks.create_task(follow())
        await wait_until_settled(read_logs, expected)
        async with browser.get(await node.url(name), raise_for_status=True) as response:
            page = await response.text()
        await node.ask(lambda client: client.deactivate(name))
        await eventually(has_stopped, "the replica has stopped")
        following.cancel()
    return AppBehavior(page, await read_logs(), tuple(warnings))


def drop_marker(behavior: AppBehavior) -> AppBehavior:
    behavior.logs["web"].remove("settled")
    return behavior._replace(logs={name: lines for name, lines in behavior.logs.items() if lines})


@pytest.mark.parametrize("name", CASES)
async def test_colla_behaves_like_compose(cluster: ContainerCluster, name: str) -> None:
    case = CASES[name]
    assert bool(case.colla_logs) == bool(case.note), "the deploy must report each difference"
    document = {"services": {"web": web()} | case.services, "volumes": {"shared": {}}}
    directory = oci.write_directory(
        cluster.nodes[0].user_directory / name, {"compose.yaml": json.dumps(document).encode()}
    )
    compose = drop_marker(await observe_compose(cluster, directory, case.logs))
    assert compose == AppBehavior("web\n", case.logs)
    expected = compose.logs | (case.colla_logs or {})
    colla = drop_marker(await observe_colla(cluster, directory, expected, case.note))
    assert colla == AppBehavior(compose.page, expected, case.warnings)
