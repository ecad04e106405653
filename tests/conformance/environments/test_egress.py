"""Egress ports on a program's loopback lead to the agent's sockets and nowhere else."""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import tempfile
import textwrap
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from colla.capture.landlock import ABI_MIN, get_landlock_abi
from colla.environments import sandbox
from colla.environments.process import ProcessDriver
from colla.environments.protocol import ReplicaSpec, WorkloadApiAccess
from colla.environments.runtime import ReplicaRecord, RuntimeDirectory, make_private_directory
from colla.model.service import EGRESS_USE, Specification

pytestmark = pytest.mark.asyncio(loop_scope="module")

PROGRAM = """
    import json, os, urllib.request
    told = {}
    for name in ("COLLA_USES_OUR_API", "COLLA_USES_BACK__ANA", "COLLA_GROUP_URL"):
        if name in os.environ:
            told[name] = urllib.request.urlopen(os.environ[name] + "/x").read().decode()
    told["proxy"] = urllib.request.urlopen("http://192.88.99.1/y").read().decode()
    print(json.dumps(told))
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def workload_api() -> AsyncIterator[WorkloadApiAccess]:
    """Serve fake agent sockets that echo the shim's preamble, if any, and the request line."""
    # Socket paths are limited to about 100 bytes, and pytest's directories are deep.
    base = Path(tempfile.mkdtemp(prefix="colla-test-", dir="/tmp"))
    directory = make_private_directory(base / "group")

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        lines = [
            line.strip()
            for line in head.splitlines()[:2]
            if ":" not in line or "://" in line or line.startswith("tok ")
        ]
        if "\nCONNECT " in head:
            writer.write(b"HTTP/1.1 200 Connected\r\n\r\n")
            lines = [*head.splitlines()[:2], (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()[0]]
        body = " | ".join(lines).encode()
        writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        writer.close()

    ways = await asyncio.start_unix_server(answer, directory / "ways.sock")
    group = await asyncio.start_unix_server(answer, directory / "group.sock")
    async with ways, group:
        yield WorkloadApiAccess(
            socket=str(directory / "group.sock"), token="tok", egress_socket=str(directory / "ways.sock")
        )
    shutil.rmtree(base)


@pytest.mark.parametrize(
    "kind",
    ["process-bubblewrap", "process-landlock", pytest.param("process-none", marks=pytest.mark.extended)],
)
async def test_each_egress_port_reaches_its_target(
    tmp_path, kind, workload_api, launcher_of_module, bench_of_module
):
    if kind == "process-bubblewrap" and not shutil.which("bwrap"):
        pytest.skip("bubblewrap is not installed")
    if kind == "process-landlock" and get_landlock_abi() < ABI_MIN:
        pytest.skip("the kernel's Landlock is too old")
    benches = bench_of_module(await launcher_of_module(kind, tmp_path / "runtime"), kind, tmp_path)
    async for bench in benches:
        spec = bench.make_spec(
            bench.artifact(app_py=PROGRAM),
            listen="port",
            workload_api=workload_api,
            uses=("our-api", "back--ana", EGRESS_USE),
        )
        await bench.client.start(spec)
        exit = (await bench.exited(spec)).exit
        assert exit.code == 0, exit
        told = json.loads(exit.last_lines[-1])
        # Only a program with a network of its own has direct egress. The others are told to use the proxy.
        direct = "CONNECT 192.88.99.1:80 HTTP/1.1 | GET /y HTTP/1.1"
        request = direct if kind == "process-bubblewrap" else "GET http://192.88.99.1/y HTTP/1.1"
        assert told.pop("proxy") == f"tok network:internet | {request}"
        assert told.pop("COLLA_USES_OUR_API") == "tok our-api | GET /x HTTP/1.1"
        assert told.pop("COLLA_USES_BACK__ANA") == "tok back--ana | GET /x HTTP/1.1"
        # Landlock forbids Unix sockets, so the workload API gets a port too.
        assert told == ({"COLLA_GROUP_URL": "GET /x HTTP/1.1"} if kind == "process-landlock" else {})


@pytest.mark.extended
async def test_program_gets_the_proxy_if_its_network_cannot_be_set_up(tmp_path, workload_api, monkeypatch):
    if not shutil.which("bwrap"):
        pytest.skip("bubblewrap is not installed")
    monkeypatch.setattr(sandbox, "set_up_direct_egress", lambda channel: channel.close())
    directory = RuntimeDirectory(tmp_path / "runtime")
    driver = ProcessDriver("test", directory, "bubblewrap")
    (app := tmp_path / "app").mkdir()
    (app / "app.py").write_text(textwrap.dedent(PROGRAM))
    specification = Specification("app", "process", command=("python3", "app.py"), uses=(EGRESS_USE,))
    spec = ReplicaSpec(
        replica=secrets.token_hex(16),
        specification=specification,
        artifact=str(app),
        workload_api=workload_api,
    )
    paths = directory.replica_paths(spec.replica_id)
    paths.create(ReplicaRecord(spec=spec, started_at=0.0))
    await (await driver.launch(spec, paths)).wait_for_exit()
    note, output = (line.text for line in driver.logs(paths, 0))
    assert "only through the proxy in $HTTPS_PROXY" in note
    assert json.loads(output)["proxy"] == "tok network:internet | GET http://192.88.99.1/y HTTP/1.1"
