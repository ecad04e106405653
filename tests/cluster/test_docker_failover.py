"""A Compose app with PostgreSQL moves between Docker and rootless Podman without losing a row or an owner."""

import asyncio
import itertools
import json
import subprocess
from typing import Any

import aiohttp
import pytest
from support.cluster import container_cluster
from support.cluster.container_cluster import ContainerCluster, ContainerNode
from support.cluster.real_nodes import get_replica_locations
from support.environments import docker_daemon, oci, registry
from support.waiting import eventually

from colla.model.errors import CollaError

PROBLEM = container_cluster.problem() or docker_daemon.problem()
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(PROBLEM), reason=PROBLEM or "all is there"),
]

DOCKER_USER = 7021
PODMAN_USER = 7022
THIRD_USER = 7023
COMPOSE_FILE = b"""
services:
  app:
    image: python:3-slim
    command: python3 /app.py
    user: "1000"
    ports: ["8000:8000"]
    environment:
      DATABASE_URL: postgresql://board:${SERVICE_PASSWORD_DB}@db:5432/board
    volumes: [./app.py:/app.py:ro, files:/files]
    depends_on:
      db: {condition: service_healthy}
  db:
    image: postgres:16
    environment: [POSTGRES_USER=board, "POSTGRES_PASSWORD=${SERVICE_PASSWORD_DB}"]
    volumes: [rows:/var/lib/postgresql/data, ./schema.sql:/docker-entrypoint-initdb.d/schema.sql]
    healthcheck: {test: pg_isready -U board, interval: 5s}
volumes: {rows: , files: }
"""
APP = b"""
import contextlib, http.server, json, os, psycopg2, signal
def describe(path):
    found = os.stat(path)
    attributes = {name: os.getxattr(path, name).decode() for name in os.listxattr(path)}
    return [found.st_uid, found.st_size, attributes]
class Board(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        with contextlib.closing(psycopg2.connect(os.environ["DATABASE_URL"])) as db, db, db.cursor() as rows:
            if self.command == "POST":
                rows.execute("INSERT INTO posts VALUES (%s)", [self.path[1:]])
            if self.command == "PUT":
                with open("/files" + self.path, "wb") as file:
                    file.truncate(int(self.headers["Size"]))
                os.setxattr("/files" + self.path, "user.note", self.path.encode())
            rows.execute("SELECT * FROM posts")
            paths = [os.path.join(top, name) for top, _, names in os.walk("/files") for name in names]
            state = {"rows": [text for text, in rows], "files": {path: describe(path) for path in paths}}
        self.send_response(200); self.end_headers(); self.wfile.write(json.dumps(state).encode())
    do_POST = do_PUT = do_GET
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
http.server.ThreadingHTTPServer(("", 8000), Board).serve_forever()
"""
FILES = {"compose.yaml": COMPOSE_FILE, "app.py": APP, "schema.sql": b"CREATE TABLE posts (text text);"}


async def request(
    at: ContainerNode, method: str, path: str = "", service: str = "board", size: int = 5
) -> Any:
    """Repeat a request through the gateway of `at` until it succeeds, and return the rows and files."""

    async def attempt() -> Any:
        url = f"{await at.url(service)}/{path}"
        async with (
            at.browser() as browser,
            browser.request(method, url, headers={"Size": str(size)}) as answer,
        ):
            if answer.status != 200:
                raise CollaError("not_yet", f"{answer.status} {(await answer.text())[-400:]}")
            return json.loads(await answer.text())

    return await eventually(attempt, f"{service} answers")


async def wait_until_ready_for_failover(client: ContainerNode, primary: ContainerNode) -> None:
    async def has_three_voters() -> bool:
        report = await client.ask(lambda api: api.get_volume("board"))
        current = [
            replica
            for replica in report.replicas
            if replica.role == "voter" and replica.has_data and replica.online
        ]
        return len(current) == 3 and report.primary == primary.name

    await eventually(has_three_voters, f"three nodes store the volume, and {primary.name} is its primary")


async def write_through_power_cut(client: ContainerNode, victim: ContainerNode) -> set[str]:
    """Cut the power of `victim` while two clients insert rows, and return the acknowledged rows."""
    acknowledged: set[str] = set()
    url = await client.url("board")

    async def insert_rows(number: int) -> None:
        async with client.browser() as browser:
            for text in (f"{victim.name}-{number}-{count}" for count in itertools.count()):
                try:
                    async with browser.post(f"{url}/{text}") as answer:
                        if answer.status == 200:
                            acknowledged.add(text)
                except aiohttp.ClientError as error:
                    print(text, repr(error))
                await asyncio.sleep(0.1)

    async with asyncio.TaskGroup() as group:
        writers = [group.create_task(insert_rows(number)) for number in range(2)]
        await eventually(lambda: len(acknowledged) >= 20, "rows are acknowledged")
        await asyncio.to_thread(victim.cut_power)
        enough = len(acknowledged) + 8
        await eventually(lambda: len(acknowledged) >= enough, "the next primary acknowledges rows")
        for writer in writers:
            writer.cancel()
    return acknowledged


async def assert_serves(primary: ContainerNode, client: ContainerNode, rows: set[str], files: Any) -> None:
    """Assert that `primary` serves these rows once each, and these files with their owners and attributes."""
    state = await request(client, "GET")
    assert list(await get_replica_locations(client, "board")) == [primary.name]
    assert rows <= set(state["rows"]) and len(state["rows"]) == len(set(state["rows"]))
    assert state["files"] == files
    assert primary.list_stored_owners("pg_control") == [999]
    assert primary.is_running_as(999)


async def change_volume(cluster: ContainerCluster, at: ContainerNode, name: str, size_mib: int) -> Any:
    """Resize the volume, import a directory and write a file with an attribute. Return all of the files."""
    await cluster.colla(at, "volume", "set", "board", "--size", f"{size_mib}M")
    assert (await at.ask(lambda api: api.get_volume("board"))).max_size_bytes // 10**6 in range(
        size_mib, 2 * size_mib
    )
    source = oci.write_directory(at.user_directory / f"import-{name}", {"album/photo": b"picture"})
    await cluster.colla(at, "volume", "import", "board", str(source), "--to", f"/files/{name}")
    files = (await request(at, "PUT", f"{name}/album/note"))["files"]
    assert files[f"/files/{name}/album/photo"] == [1000, 7, {}]
    assert files[f"/files/{name}/album/note"] == [1000, 5, {"user.note": f"/{name}/album/note"}]
    return files


async def boot(node: ContainerNode) -> None:
    await node.start_docker()
    await node.up()


async def test_compose_app_fails_over_from_docker_to_podman_and_back() -> None:
    for name in ("python", "postgres"):
        registry.manifest(name)
    users = (THIRD_USER, DOCKER_USER, PODMAN_USER)
    async with container_cluster.container_cluster(*users, docker_modes={DOCKER_USER: "plain"}) as cluster:
        third, docker, podman = cluster.nodes
        assert docker.docker is not None
        await cluster.colla(third, "node", "contribute", "--environments", "none")
        await cluster.colla(podman, "node", "contribute", "--environments", "none")
        await eventually(lambda: docker.ask(has_containers), "the probe container has run on Docker")
        diagnosis = await docker.ask(lambda api: api.run_diagnostics())
        assert any(check.code == "isolation" for check in diagnosis)
        project = oci.write_directory(third.user_directory / "board", FILES)
        await cluster.colla(third, "deploy", str(project), "--timeout=900")
        await cluster.colla(podman, "node", "contribute", "--environments", "container")
        await wait_until_ready_for_failover(third, docker)
        files = await change_volume(cluster, third, "first", 700)

        rows = await write_through_power_cut(third, docker)
        await assert_serves(podman, third, rows, files)
        await boot(docker)
        files = await change_volume(cluster, third, "second", 900)
        await wait_until_ready_for_failover(third, podman)

        rows |= await write_through_power_cut(third, podman)
        await assert_serves(docker, third, rows, files)
        assert "automatic recovery in progress" in await cluster.colla(
            third, "logs", "board", "--container", "db"
        )

        await cluster.colla(third, "backup", "enable", "board", "--to", str(third.user_directory / "backups"))
        await cluster.colla(third, "backup", "run", "board")
        await cluster.colla(third, "backup", "restore", "board", "--name", "restored")
        restored = await request(third, "GET", service="restored")
        assert rows <= set(restored["rows"]) and restored["files"] == files

        usage = await cluster.colla(docker, "df", with_stderr=True)
        assert "restored" in usage and "warning" not in usage, usage
        await cluster.colla(docker, "group", "leave", "--now", "--force", "--delete", "--yes")
        assert not [*docker.home.rglob("pg_control"), *docker.home.rglob("store.db*")]
        assert docker.docker.engine.call("GET", "/containers/json?all=true") == []
        assert docker.docker.engine.call("GET", "/images/json") == []
        assert docker.docker.engine.call("GET", "/volumes")["Volumes"] in ([], None)


async def test_plain_docker_runs_other_members_containers_only_after_opting_in() -> None:
    dockerfile = b'FROM scratch\nCOPY busybox index.html /\nEXPOSE 80\nCMD ["/busybox", "httpd", "-f"]\n'
    files = {"Dockerfile": dockerfile, "busybox": oci.BUSYBOX.read_bytes(), "index.html": b'"served"'}
    modes = {DOCKER_USER: "plain"}
    async with container_cluster.container_cluster(
        THIRD_USER, DOCKER_USER, docker_modes=modes, one_member=False
    ) as cluster:
        other, docker = cluster.nodes
        await cluster.colla(other, "node", "contribute", "--environments", "none")
        await eventually(lambda: docker.ask(has_containers), "the probe container has run on Docker")
        for node, name in ((docker, "mine"), (other, "theirs")):
            (oci.write_directory(node.user_directory / name, files) / "busybox").chmod(0o755)
        await cluster.colla(docker, "deploy", str(docker.user_directory / "mine"), "--timeout=900")
        assert await request(docker, "GET", service="mine") == "served"

        await cluster.colla(other, "deploy", str(other.user_directory / "theirs"), "--inactive")
        refusal = await cluster.colla(other, "start", "theirs", "--timeout=20", code=1, with_stderr=True)
        assert "only its owner's containers" in " ".join(refusal.split())
        advice = await cluster.colla(
            docker, "node", "contribute", "--environments", "+container", with_stderr=True
        )
        assert "--root-containers" in advice
        warning = await cluster.colla(docker, "node", "contribute", "--root-containers", with_stderr=True)
        assert "would control the computer" in " ".join(warning.split())
        assert await request(other, "GET", service="theirs") == "served"
        print(
            refusal,
            advice,
            warning,
            await cluster.colla(docker, "node", "environment", "ls", with_stderr=True),
        )

        await cluster.colla(docker, "node", "contribute", "--no-root-containers")

        async def runs_only_its_own() -> bool:
            return (
                sum(report.replicas for report in await docker.ask(lambda api: api.list_environments())) == 1
            )

        await eventually(runs_only_its_own, "the other member's container has stopped")
        assert await request(docker, "GET", service="mine") == "served"


async def test_node_with_docker_switches_to_a_new_podman_without_a_restart() -> None:
    script = (
        "echo >>/data/starts; busybox wc -l </data/starts >/www/index.html; exec httpd -f -p 8080 -h /www"
    )
    async with container_cluster.container_cluster(
        DOCKER_USER, docker_modes={DOCKER_USER: "plain"}
    ) as cluster:
        (node,) = cluster.nodes
        await eventually(lambda: node.ask(has_containers), "the probe container has run on Docker")
        archive = oci.write_archive(node.user_directory / "board.tar", oci.image(["/bin/sh", "-c", script]))
        await cluster.colla(node, "deploy", str(archive), "--volume", "/data", "--timeout=900")
        pid = (await node.ask(lambda api: api.get_node())).pid
        reveal_podman = ["nsenter", f"--mount=/proc/{pid}/ns/mnt", "umount", "/usr/bin/podman"]
        await asyncio.to_thread(subprocess.run, reveal_podman, check=True)

        async def has_finding(code: str, words: str) -> bool:
            findings = await node.ask(lambda api: api.run_diagnostics())
            return any(finding.code == code and words in finding.text for finding in findings)

        assert await has_finding("environment_container", "as soon as it runs no replicas")
        assert await request(node, "GET") == 1
        await cluster.colla(node, "stop", "board", "--yes")
        await eventually(lambda: has_finding("engine", "Podman"), "the node uses Podman")
        await cluster.colla(node, "start", "board", "--timeout=900")
        assert await request(node, "GET") == 2
        assert not await has_finding("isolation", "")
        # The user has no systemd instance, which could give Podman cgroups.
        assert await has_finding("limits", "runs only your services")


async def test_a_transferred_service_loses_host_root_on_its_creators_node() -> None:
    image = oci.image(["/bin/sh", "-c", "echo '\"served\"' > /www/index.html; exec httpd -f -p 8080 -h /www"])
    async with container_cluster.container_cluster(
        DOCKER_USER, THIRD_USER, docker_modes={DOCKER_USER: "plain"}, one_member=False
    ) as cluster:
        creator, other = cluster.nodes

        def list_programs() -> list[str]:
            """Return the host accounts under which Docker runs the service's program."""
            assert creator.docker is not None
            engine = creator.docker.engine
            tables = (
                engine.call("GET", f"/containers/{container['Id']}/top")
                for container in engine.call("GET", "/containers/json")
            )
            return [row[0] for table in tables for row in table["Processes"] if row[-1].startswith("httpd")]

        async def is_refused() -> bool:
            return "it now belongs to ben" in " ".join((await cluster.colla(other, "why", "board")).split())

        await cluster.colla(other, "node", "contribute", "--environments", "none")
        await eventually(lambda: creator.ask(has_containers), "the probe container has run on Docker")
        archive = oci.write_archive(creator.user_directory / "board.tar", image)
        await cluster.colla(creator, "deploy", str(archive), "--timeout=900")
        assert await request(other, "GET") == "served" and set(list_programs()) == {"root"}

        await cluster.colla(creator, "service", "set", "board", "--owner", "ben")
        await other.accept_transfer("board")
        await eventually(is_refused, "the creator's node declines a new replica")
        assert creator.docker is not None
        await eventually(lambda: not creator.docker.engine.call("GET", "/containers/json"), "it has stopped")

        await cluster.colla(creator, "node", "contribute", "--root-containers")
        assert await request(other, "GET") == "served" and set(list_programs()) == {"root"}


async def test_owners_survive_a_move_between_remapped_and_rootless_docker() -> None:
    script = (
        "cd /data; test -e own || { touch own; chown 70:71 own; chmod 640 own; }; echo >> own; "
        "echo \\\"$(busybox stat -c '%u:%g %a %s' own)\\\" > /www/index.html; httpd -f -p 8080 -h /www"
    )
    modes = {DOCKER_USER: "remap", THIRD_USER: "rootless"}
    async with container_cluster.container_cluster(*modes, docker_modes=modes) as cluster:
        remapped, rootless = cluster.nodes
        archive = oci.write_archive(
            remapped.user_directory / "board.tar", oci.image(["/bin/sh", "-c", script])
        )
        await cluster.colla(rootless, "node", "contribute", "--environments", "none")
        await eventually(lambda: remapped.ask(has_containers), "the probe container has run on Docker")
        await cluster.colla(remapped, "deploy", str(archive), "--volume", "/data", "--timeout=900")
        assert await request(remapped, "GET") == "70:71 640 1"
        for starts, (source, target) in enumerate(((remapped, rootless), (rootless, remapped)), 2):
            await cluster.colla(target, "node", "contribute", "--environments", "container")
            await eventually(
                lambda target=target: target.ask(has_containers), f"{target.name} offers containers"
            )
            await cluster.colla(source, "node", "contribute", "--environments", "none")
            assert await request(target, "GET") == f"70:71 640 {starts}"
            assert target.list_stored_owners("own") == [70]


async def has_containers(api: Any) -> bool:
    return "container" in (await api.get_node()).environments
