"""A Compose app that ran under rootless Podman or Docker moves in with its database and its uploads."""

import asyncio
import os
import re
import secrets
import subprocess
from functools import partial
from pathlib import Path

import pytest
from support.cluster.container_cluster import ContainerCluster, ContainerNode, container_cluster, problem
from support.environments import docker_daemon, oci
from support.waiting import eventually

from colla.project.engine_volumes import DIRECTORY_LABEL

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(problem()), reason=problem() or "all is there"),
]

ANNA = 7031
BEN = 7032
POSTGRES = "docker.io/library/postgres:16"
# `check` runs before the database starts, so it sees the files as they have arrived.
COMPOSE_FILE = """
services:
  check:
    image: postgres:16
    entrypoint: [sh, -c, "sh /checksums.sh > /out/checksums"]
    volumes: [rows:/data/rows:ro, ./uploads:/data/uploads:ro, out:/out, ./checksums.sh:/checksums.sh:ro]
    restart: "no"
  db:
    image: postgres:16
    environment: {POSTGRES_PASSWORD: word}
    ports: ["5432:5432"]
    volumes: [rows:/var/lib/postgresql/data, ./uploads:/uploads, out:/out]
    healthcheck: {test: pg_isready -U postgres, interval: 2s}
    depends_on:
      check: {condition: service_completed_successfully}
volumes: {rows: , out: }
"""
CHECKSUMS = """cd /data
{ find rows uploads -printf '%p %y %U:%G %m %l\\n'; find rows uploads -type f -printf '%p %n %Ts\\n'
  find rows uploads -type f -exec sha256sum {} +; } | LC_ALL=C sort
"""
WRITE_UPLOADS = """cd /uploads; mkdir -p .git private; head -c 3000000 /dev/urandom > photo
for name in .git/HEAD private/rsa_key.pem server.key; do echo "$0" > $name; done
ln photo same; ln -s photo link; chown -R 33:33 .; chmod 700 private; chmod 600 server.key
"""
ROWS_DIGEST = "SELECT md5(string_agg(text, '' ORDER BY text)) FROM notes"


async def run_as(node: ContainerNode, cluster: ContainerCluster, *command: str) -> str:
    """Run a command as the node's user, and return its output."""
    variables = os.environ | cluster.variables
    done = await asyncio.to_thread(
        subprocess.run, [*node.prefix, *command], env=variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def find_files_with(marker: str, *directories: Path) -> list[str]:
    command = ["grep", "--recursive", "--files-with-matches", "--devices=skip", marker, *directories]
    return subprocess.run(command, capture_output=True, text=True).stdout.split()


async def start_database(cluster: ContainerCluster, project: Path) -> None:
    """Run PostgreSQL with the mounts and the volume name that Compose would give it."""
    podman = partial(run_as, cluster.nodes[0], cluster, "podman")

    async def is_ready() -> bool:
        return await podman("exec", "db", "sh", "-c", "pg_isready -qh 127.0.0.1; echo $?") == "0\n"

    mounts = ("-v", "board_rows:/var/lib/postgresql/data", "-v", f"{project}/uploads:/uploads")
    await podman("run", "-d", "--name=db", "--network=none", "-ePOSTGRES_PASSWORD=word", *mounts, POSTGRES)
    await eventually(is_ready, "PostgreSQL starts", 300)


async def check_moving_back(cluster: ContainerCluster, project: Path, rows: str) -> None:
    """Follow the steps of the guide, and check that the engine has the data again."""
    anna = cluster.nodes[0]
    podman = partial(run_as, anna, cluster, "podman")
    uploads = await cluster.colla(
        anna, "exec", "board", "--container", "db", "--", "sha256sum", "/uploads/photo", "/uploads/server.key"
    )
    await cluster.colla(anna, "stop", "board")
    await cluster.colla(anna, "volume", "export", "board", str(archive := project / "board.tar"))
    names = (await run_as(anna, cluster, "tar", "-tf", str(archive))).split()
    (inner,) = [name for name in names if re.fullmatch(r"volumes/uploads-\w+/", name)]
    await podman("rm", "db")
    await podman("volume", "rm", "board_rows")
    await run_as(anna, cluster, "sh", "-ec", 'cd "$0"; mv uploads uploads.old; mkdir uploads', str(project))
    unpack = f"podman run --rm -i --network=none -v board_rows:/volumes/rows -v {project}/uploads:/{inner}"
    unpack += f" --entrypoint=tar {POSTGRES} -x --numeric-owner -C / volumes < {archive}"
    await run_as(anna, cluster, "sh", "-c", unpack)
    await start_database(cluster, project)
    assert await podman("exec", "db", "psql", "-tAU", "postgres", "-c", ROWS_DIGEST) == rows
    assert await podman("exec", "db", "sha256sum", "/uploads/photo", "/uploads/server.key") == uploads
    assert await podman("exec", "db", "stat", "-c", "%u %a", "/uploads/private") == "33 700\n"
    await podman("rm", "-ft0", "db")


async def test_a_stopped_compose_app_moves_in_with_one_command() -> None:
    marker = secrets.token_hex(16)
    async with container_cluster(ANNA, BEN, one_member=False) as cluster:
        anna, ben = cluster.nodes
        (project := anna.user_directory / "board").mkdir()
        (project / "compose.yaml").write_text(COMPOSE_FILE)
        (project / "checksums.sh").write_text(CHECKSUMS)
        (project / "uploads").mkdir()
        for directory in (project, project / "uploads"):
            os.chown(directory, ANNA, ANNA)

        podman = partial(run_as, anna, cluster, "podman")

        async def read_originals() -> str:
            mounts = ("-v", "board_rows:/data/rows:ro", "-v", f"{project}/uploads:/data/uploads:ro")
            return await podman(
                "run", "--rm", "--network=none", *mounts, "--entrypoint=sh", POSTGRES, "-c", CHECKSUMS
            )

        await start_database(cluster, project)
        fill = f"CREATE TABLE notes AS SELECT '{marker}' || generate_series(1, 50000) AS text"
        rows = await podman("exec", "db", "psql", "-qtAU", "postgres", "-c", fill, "-c", ROWS_DIGEST)
        await podman("exec", "db", "sh", "-ec", WRITE_UPLOADS, marker)

        async def deploy(*words: str, code: int = 0) -> str:
            words = ("deploy", str(project), "--runs-on", "mine", "--timeout", "900", *words)
            print(output := await cluster.colla(anna, *words, code=code, with_stderr=True))
            return output

        assert "podman stop db" in await deploy(code=1)
        await podman("stop", "--time=120", "db")
        originals = await read_originals()
        assert "uploads/private d 33:33 700" in originals and "rows/PG_VERSION f 999:999 600" in originals
        assert "--grant copy:board_rows" in await deploy(code=1)
        assert "not copied" not in await deploy("--grant", "copy:board_rows")

        execute = partial(cluster.colla, anna, "exec", "board", "--container", "db", "--")
        assert await execute("cat", "/out/checksums") == originals
        assert await execute("psql", "-tAU", "postgres", "-c", ROWS_DIGEST) == rows

        await execute("sh", "-c", "echo new > /uploads/server.key")
        (project / "checksums.sh").write_text(CHECKSUMS + "\n")
        await deploy()
        assert await execute("cat", "/uploads/server.key") == "new\n"
        assert await read_originals() == originals
        assert find_files_with(marker, anna.home) and not find_files_with(
            marker, ben.home, ben.user_directory
        )
        assert find_files_with("LC_ALL=C sort", anna.home) and not find_files_with("LC_ALL=C sort", ben.home)

        await check_moving_back(cluster, project, rows)


@pytest.mark.skipif(bool(docker_daemon.problem()), reason=docker_daemon.problem() or "all is there")
@pytest.mark.parametrize("mode", ["plain", "rootless"])
async def test_docker_exports_what_the_user_cannot_read(mode: str) -> None:
    write = "for at in /d/rows /d/files; do cd $at; echo $at > a; busybox ln a b; "
    write += "chown -R 70:71 .; chmod 700 .; done"
    describe = "cd /d; busybox stat -c '%n %u:%g %a %h' */a */b; busybox stat -c '%n %u:%g %a' *; cat */a"
    async with container_cluster(ANNA, docker_modes={ANNA: mode}) as cluster:
        (anna,) = cluster.nodes
        if mode == "rootless":
            cluster.variables["DOCKER_HOST"] = f"unix://{anna.user_directory}/docker.sock"
        (project := anna.user_directory / "shop").mkdir()
        (project / "layer.tar").write_bytes(oci.layer({}))
        (project / "compose.yaml").write_text(
            "services: {web: {image: 'localhost/box:1', command: httpd -f -p 80, ports: [80], "
            "volumes: ['rows:/d/rows', './a,b:/d/files', /anonymous]}}\nvolumes: {rows: }"
        )
        (project / "a,b").mkdir()
        os.chown(project / "a,b", ANNA, ANNA)

        async def docker(*words: str) -> str:
            return await run_as(anna, cluster, "docker", *words)

        await docker("import", str(project / "layer.tar"), "localhost/box:1")
        mounts = ("--network=none", "-v", "shop_rows:/d/rows", "-v", f"{project}/a,b:/d/files")
        labeled = ("--name=web", f"--label={DIRECTORY_LABEL}={project}", "-v", "/anonymous")
        await docker("run", "-d", *labeled, *mounts, "localhost/box:1", "sleep", "900")
        await docker("exec", "web", "sh", "-ec", write)
        originals = await docker("exec", "web", "sh", "-ec", describe)
        words = ("deploy", str(project), "--grant", "copy:shop_rows", "--timeout", "600")
        assert "docker stop web" in await cluster.colla(anna, *words, code=1, with_stderr=True)
        await docker("kill", "web")
        await docker("wait", "web")
        print(output := await cluster.colla(anna, *words, with_stderr=True))
        assert "at /anonymous of the container web is not copied" in output
        assert await cluster.colla(anna, "exec", "shop", "--", "sh", "-ec", describe) == originals
        assert not await docker("images", "--quiet", "--filter=dangling=true"), "the empty image is gone"
