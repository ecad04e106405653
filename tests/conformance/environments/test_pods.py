"""Pods: several containers that run as one replica. Uses Podman."""

import asyncio
import io
import os
import re
import subprocess
import tarfile
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import pytest_asyncio
from support.environments import oci
from support.environments.container_harness import ContainerHarness, isolated_podman, run_in, shell
from support.volumes.store_node import StoreNode
from support.waiting import eventually

from colla.environments.conformance.capture_receiver import InMemoryCaptureReceiver
from colla.environments.container.engine import container_name
from colla.environments.container.plan import get_secrets_dir
from colla.environments.protocol import WorkloadApiAccess
from colla.environments.runtime import ReplicaPaths
from colla.model.pod_health import read_quotes
from colla.model.service import (
    ContainerMount,
    ContainerPort,
    ContainerSpec,
    HealthCheck,
    ResourceLimits,
    VolumeSpec,
    secret_placeholder,
)

pytestmark = [
    pytest.mark.skipif(bool(oci.problem()), reason=oci.problem() or "podman works"),
    pytest.mark.asyncio(loop_scope="module"),
]

SERVE = (
    "hostname > /www/index.html; trap 'echo leaving >/dev/stdout; exit 0' TERM USR1; httpd -f -p 80 "
    "-h /www & wait"
)
SHARED = ContainerMount("volume", "/seeded", "shared")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bench(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ContainerHarness]:
    directory = tmp_path_factory.mktemp("podman")
    with isolated_podman(directory):
        made = ContainerHarness(directory)
        yield made
        await made.close()


def image() -> dict[str, bytes]:
    """Return an image with a directory of another user and a symlink that escapes if the runner
    follows it.
    """
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for name, kind in (
            ("seeded", tarfile.DIRTYPE),
            ("seeded/first", tarfile.REGTYPE),
            ("out", tarfile.SYMTYPE),
        ):
            about = tarfile.TarInfo(name)
            about.type = kind
            about.mode = 0o750
            about.uid = 70
            about.gid = 71
            about.linkname = "/usr/share/containers" if about.issym() else ""
            archive.addfile(about)
    return oci.with_layer(oci.image(["/bin/sh", "-c", SERVE], port=80), data.getvalue())


async def page(path: Path, first: bytes = b"") -> str:
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(first + b"GET / HTTP/1.0\r\n\r\n")
    answer = await reader.read()
    writer.close()
    return answer.decode().partition("\r\n\r\n")[2].strip()


def lines(bench: ContainerHarness, place: ReplicaPaths) -> list[str]:
    return [line.text for line in bench.driver.logs(place, 0)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def home(bench: ContainerHarness) -> tuple[Any, ReplicaPaths]:
    """Start a pod: two containers on the same port, a one-off job between them, and one on another
    network.
    """
    password = secret_placeholder("PASSWORD")
    mounts = (
        ContainerMount("volume", "/shared", "shared", read_only=True),
        ContainerMount("volume", "/out", "linked"),
        ContainerMount("volume", "/begun", "beside/data"),
        ContainerMount(
            "content", "/etc/app.conf", "files/app.conf", has_secrets=True, mode=0o400, owner=(5, 6)
        ),
        ContainerMount("tmpfs", "/cache", size_bytes=1 << 20),
    )
    check = HealthCheck(command=("wget", "-qO-", "http://localhost"), timeout_s=60.0)
    migrate = "{ wget -qO- http://database; id -u; pwd; grep CapEff /proc/self/status; } > /seeded/migrated"
    programs = (
        ContainerSpec(
            "web",
            depends_on={"migrate": "completed"},
            mounts=mounts,
            env={"URL": f"db://{password}@db"},
            networks=("default", "front"),
        ),
        ContainerSpec(
            "migrate",
            entrypoint=shell(migrate),
            user="70",
            workdir="/new",
            mounts=(SHARED,),
            depends_on={"db": "healthy"},
            restart="no",
        ),
        ContainerSpec(
            "db", aliases=("database",), healthcheck=check, mounts=(SHARED,), stop_signal="SIGUSR1"
        ),
        ContainerSpec("proxy", networks=("front",), tty=True),
    )
    ports = (ContainerPort("web"), ContainerPort("db", 80, "tcp"), ContainerPort("web", 80, "tcp"))
    files = {"files/app.conf": f"password={password}".encode()}
    return await bench.start_until_ready(
        bench.pod_spec(image() | files, *programs, ports=ports, secrets={"PASSWORD": "hush-hush"})
    )


async def test_containers_resolve_names_within_their_networks(home: tuple[Any, ReplicaPaths]) -> None:
    replica, place = home
    assert await page(place.endpoint) == "web"
    asking = b'{"container":"%s","number":80,"protocol":"tcp"}\n'
    reached = [await page(place.ports, asking % name) for name in (b"db", b"proxy", b"web")]
    assert reached == ["db", "", ""], "neither what is no way in, nor past who says who asks"
    said = await run_in(replica, "web", "wget -qO- http://db http://proxy; nslookup -type=a DB | grep 172.29")
    assert said.split()[:2] == ["db", "proxy"]
    trying = f"for to in web db {said.split()[-1]}; do wget -qO- http://$to 2>/dev/null || echo no; done"
    assert (await run_in(replica, "proxy", trying)).split() == ["web", "no", "no"]


async def test_start_order_mounts_and_secrets(home: tuple[Any, ReplicaPaths]) -> None:
    replica, place = home
    script = """
      echo $(cat /shared/migrated); stat -c '%u:%g %a' /shared /shared/first /etc/app.conf
      touch /shared/x 2>/dev/null || echo read-only; echo $(cat /etc/app.conf) $URL; echo "$PASSWORD"
      echo out $(ls /out/) begun $(ls /begun)
      head -c 2000000 /dev/zero 2>/dev/null >/cache/x; stat -c %s /cache/x
    """
    assert (await run_in(replica, "web", script)).splitlines() == [
        "db 70 /new CapEff: 0000000000000000", "70:71 750", "70:71 750", "5:6 400", "read-only",
        "password=hush-hush db://hush-hush@db", "", "out begun", str(1 << 20),
    ]  # fmt: skip
    assert not [
        path for path in place.path.rglob("*") if path.is_file() and b"hush-hush" in path.read_bytes()
    ]


async def test_containers_stop_in_reverse_order_and_are_removed(
    bench: ContainerHarness, home: tuple[Any, ReplicaPaths]
) -> None:
    replica, place = home
    await replica.stop("SIGTERM", 60.0)
    assert (await replica.wait_for_exit()).reason == "stopped"
    said = lines(bench, place)
    assert said.index("web | leaving") < said.index("db | leaving") and "proxy | leaving" in said
    assert bench.driver._engine.list_containers(place.path.name) == []
    assert not get_secrets_dir(place.path.name).exists()


@pytest.mark.nightly
async def test_no_raw_port_leads_to_the_http_port_of_a_shared_network(bench: ContainerHarness) -> None:
    """Such a connection could forge identity headers. Port 81 shows that other raw ports work."""
    serve = "mkdir /raw; echo raw > /raw/index.html; httpd -f -p 81 -h /raw"
    programs = (
        ContainerSpec("vpn", command=shell(serve)),
        ContainerSpec("web", network_of="vpn"),
        ContainerSpec("side", command=("sleep", "600"), network_of="vpn"),
    )
    raw = [ContainerPort(name, number, "tcp") for number in (81, 80) for name in ("vpn", "side")]
    replica, place = await bench.start_until_ready(
        bench.pod_spec(image(), *programs, ports=(ContainerPort("web", 80), *raw), stop_grace_s=1.0)
    )
    requests = [msgspec.json.encode(port) + b"\n" for port in raw]
    await eventually(lambda: page(place.ports, requests[0]), "port 81 listens")
    served = await page(place.endpoint)
    assert served and (await run_in(replica, "side", "wget -qO- http://localhost")).strip() == served
    assert [await page(place.ports, request) for request in requests] == ["raw", "raw", "", ""]
    await replica.stop("SIGTERM", 1.0)


@pytest.mark.nightly
async def test_failing_container_is_restarted_as_often_as_its_policy_says(bench: ContainerHarness) -> None:
    """It keeps its root file system and its address. A third container shares the first one's loopback."""
    flaky = (
        f"test -e /again || {{ touch /again; exit 3; }}; test -e /broken && echo no table && exit 4; "
        f"{SERVE}; exit 5"
    )
    programs = (
        ContainerSpec("web"),
        ContainerSpec("api", command=shell(flaky), restarts_max=3),
        ContainerSpec("side", command=("sleep", "600"), network_of="web"),
    )
    replica, place = await bench.start_until_ready(
        bench.pod_spec(image(), *programs, ports=(ContainerPort("api"),), stop_grace_s=1.0)
    )
    assert (await run_in(replica, "side", "wget -qO- http://api http://localhost")).split() == ["api", "web"]
    await run_in(replica, "api", "touch /broken; killall httpd")
    exit = await replica.wait_for_exit()
    assert (exit.code, exit.message) == (4, "The container api exited with code 4.")
    assert read_quotes(lines(bench, place))["api"] == 'The last log line of api was "no table".'
    assert "The container api exited with code 3. Restarting it." in lines(bench, place)


@pytest.mark.nightly
async def test_container_whose_prepared_process_is_discarded_ends_the_pod(bench: ContainerHarness) -> None:
    """Podman's cleanup makes the next start create another process, which colla would not supervise."""
    if not bench.engine.is_podman:
        pytest.skip("only Podman prepares a process before the start")
    check = HealthCheck(command=shell("test -e /well"), timeout_s=60.0)
    programs = (ContainerSpec("db", healthcheck=check), ContainerSpec("web", depends_on={"db": "healthy"}))
    spec = bench.pod_spec(image(), *programs, ports=(ContainerPort("web"),), stop_grace_s=1.0)
    replica, _ = await bench.launch(spec)
    await eventually(lambda: "db is not healthy" in replica.explain_not_listening().text)
    cleanup = ["podman", "container", "cleanup", container_name(spec.replica, "web")]
    await asyncio.to_thread(subprocess.run, cleanup, check=True)
    await run_in(replica, "db", "touch /well")
    assert "the engine replaced its process" in (await replica.wait_for_exit()).message


@pytest.mark.nightly
async def test_pod_reports_why_it_is_not_ready(bench: ContainerHarness) -> None:
    check = HealthCheck(command=shell("test -e /well || { echo no socket; exit 1; }"), timeout_s=60.0)
    programs = (ContainerSpec("db", healthcheck=check), ContainerSpec("web", depends_on={"db": "healthy"}))
    replica, place = await bench.launch(
        bench.pod_spec(image(), *programs, ports=(ContainerPort("web", 3000),))
    )
    sick = "the container db is not healthy: the health check command exited with code 1"
    await eventually(lambda: replica.explain_not_listening().text == sick)
    await eventually(
        lambda: read_quotes(lines(bench, place)) == {"db": 'The health check of db printed "no socket".'}
    )
    await run_in(replica, "db", "touch /well")
    await eventually(
        lambda: (
            replica.explain_not_listening().text
            == "nothing in the container web listens on port 3000, only on 172.29.0.3:80"
        )
    )
    replica, _ = await bench.launch(bench.pod_spec(image(), ContainerSpec("web", entrypoint=("nothing",))))
    exit = await replica.wait_for_exit()
    assert exit.reason == "not_started" and "web: " in exit.message and '"nothing"' in exit.message


@pytest.mark.nightly
async def test_limits_apply_to_the_whole_pod(bench: ContainerHarness) -> None:
    if "memory_bytes" not in bench.driver.info.limits_enforced:
        pytest.skip("this engine does not bound memory here, and says so")
    taking = shell("head -c 40000000 /dev/zero > /dev/shm/x; sleep 600")
    programs = (ContainerSpec(name, command=taking) for name in ("one", "two"))
    replica, _ = await bench.launch(
        bench.pod_spec(image(), *programs, limits=ResourceLimits(0, 64 << 20, 64))
    )
    ending = await replica.wait_for_exit()
    assert ending.reason == "out_of_memory" and "containers together" in ending.message


@pytest.mark.skipif(not os.access("/dev/fuse", os.W_OK), reason="this user cannot open /dev/fuse")
async def test_tracked_volume_is_captured_with_its_whole_seed_and_its_owners(bench: ContainerHarness) -> None:
    await bench.driver.probe()
    assert not bench.driver.info.tracking_problem
    live = bench.directory / "volume/live"
    node = StoreNode(live.parent)
    seen = []
    mounts = (SHARED, ContainerMount("volume", "/many", "many"))
    program = ContainerSpec("db", command=("sleep", "infinity"), user="70:71", mounts=mounts)
    seeded = oci.with_layer(image(), oci.layer({f"many/{number}": b"" for number in range(500)}))
    spec = bench.pod_spec(
        seeded, program, volume=VolumeSpec(), volume_dir=str(live), volume_store=node.begin_mount()
    )
    replica, place = await bench.launch(spec)
    node.on_consistency_point = lambda: seen.append(sum(b"/many/" in path for path in node.entries))
    await asyncio.to_thread(node.connect, str(place.capture_socket))
    assert await asyncio.to_thread(node.flush) == ""
    await replica.wait_until_listening()
    assert await run_in(replica, "db", "echo row > /seeded/rows") == ""
    assert await asyncio.to_thread(node.flush) == ""
    assert node.status.mode == "tracking" and set(seen) == {500}
    written = node.entries[b"volumes/shared/rows"]
    assert (written.uid, written.gid, node.contents[written.path]) == (70, 71, b"row\n")
    await replica.stop("SIGTERM", 0)
    node.shut_down()
    place.clear_scratch()
    assert str(place.mount) not in await asyncio.to_thread(Path("/proc/mounts").read_text)


async def write_until_killed(bench: ContainerHarness, script: str, *, is_mounted: bool) -> str:
    """Run a script in a pod with a volume of 32 MiB, and return why the pod has ended."""
    if is_mounted and not os.access("/dev/fuse", os.W_OK):
        pytest.skip("this user cannot open /dev/fuse")
    await bench.driver.probe()
    live = Path(tempfile.mkdtemp(dir=bench.directory), "live")
    node = StoreNode(live.parent) if is_mounted else InMemoryCaptureReceiver()
    spec = bench.pod_spec(
        image(),
        ContainerSpec("php", command=shell(f"{script}; sleep 600"), mounts=(SHARED,)),
        volume=VolumeSpec(max_size_bytes=32 << 20),
        volume_dir=str(live),
        volume_store=node.begin_mount() if is_mounted else "",
    )
    replica, place = await bench.launch(spec)
    await asyncio.to_thread(node.connect, str(place.capture_socket))
    assert await asyncio.to_thread(node.flush) == ""
    message = (await replica.wait_for_exit()).message
    if is_mounted:
        node.shut_down()
    else:
        node.close()
    place.clear_scratch()
    return message


@pytest.mark.parametrize("is_mounted", [True, pytest.param(False, marks=pytest.mark.nightly)])
async def test_temporary_files_may_grow_to_the_free_size_of_the_volume(
    bench: ContainerHarness, monkeypatch: pytest.MonkeyPatch, is_mounted: bool
) -> None:
    monkeypatch.setattr("colla.environments.container.driver.WRITTEN_BYTES_MAX", 8 << 20)
    script = "for n in $(seq 80); do dd if=/dev/zero of=/upload$n bs=1M count=1; done"
    message = await write_until_killed(bench, script, is_mounted=is_mounted)
    (limit_mib,) = re.findall(r"more than (\d+) MiB outside its volumes", message)
    assert 30 < int(limit_mib) <= (32 if is_mounted else 64)  # Plain files count with the volume's reserve.


@pytest.mark.nightly
async def test_temporary_files_beyond_the_base_limit_do_not_fill_the_disk(
    bench: ContainerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("colla.environments.container.driver.WRITTEN_BYTES_MAX", 8 << 20)
    monkeypatch.setattr("colla.environments.container.driver.DISK_FREE_BYTES_MIN", 1 << 60)
    message = await write_until_killed(bench, "dd if=/dev/zero of=/upload bs=1M count=20", is_mounted=True)
    assert "disk is nearly full" in message


@pytest.mark.nightly
async def test_kill_for_disk_use_drops_the_excluded_ones_of_plain_files(
    bench: ContainerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await bench.driver.probe()
    monkeypatch.setattr("colla.environments.container.driver.WRITTEN_BYTES_MAX", 8 << 20)
    live = bench.directory / "overfull/live"
    live.parent.mkdir()
    node = InMemoryCaptureReceiver()
    program = ContainerSpec("db", command=("sleep", "infinity"), mounts=(SHARED,))
    volume = VolumeSpec(max_size_bytes=1 << 20, exclude=("*.tmp",))

    async def start() -> Any:
        spec = bench.pod_spec(image(), program, volume=volume, volume_dir=str(live))
        replica, place = await bench.launch(spec)
        await asyncio.to_thread(node.connect, str(place.capture_socket))
        await replica.wait_until_listening()
        return replica, place

    replica, place = await start()
    await run_in(replica, "db", "echo kept > /seeded/rows")
    assert await asyncio.to_thread(node.flush) == ""
    # The kill could come before the program's answer, so the test writes in its place.
    await bench.tamper("busybox dd if=/dev/zero of=volumes/shared/cache.tmp bs=1M count=20", live)
    assert "its volumes exceed" in (await replica.wait_for_exit()).message
    node.close()
    place.clear_scratch()
    replica, place = await start()
    listing = await run_in(replica, "db", "ls /seeded/rows /seeded/*.tmp 2>/dev/null")
    assert listing.split() == ["/seeded/rows"]
    await replica.stop("SIGTERM", 0)
    node.close()
    place.clear_scratch()


@pytest.mark.nightly
async def test_full_volume_fails_a_write_also_of_excluded_files(bench: ContainerHarness) -> None:
    await bench.driver.probe()
    live = bench.directory / "full/live"
    node = StoreNode(live.parent)
    program = ContainerSpec("db", command=("sleep", "infinity"), mounts=(SHARED,))
    volume = VolumeSpec(max_size_bytes=1 << 20, exclude=("*.tmp",))

    spec = bench.pod_spec(
        image(), program, volume=volume, volume_dir=str(live), volume_store=node.begin_mount()
    )
    replica, place = await bench.launch(spec)
    await asyncio.to_thread(node.connect, str(place.capture_socket))
    await replica.wait_until_listening()
    for name in "rows", "cache.tmp":
        assert "No space left" in await run_in(replica, "db", f"dd if=/dev/zero of=/seeded/{name} bs=64k")
    assert await asyncio.to_thread(node.flush) == "" and node.status.code == "no_room"
    await replica.stop("SIGTERM", 0)
    node.shut_down()
    place.clear_scratch()


@pytest.mark.skipif(not os.access("/dev/fuse", os.W_OK), reason="this user cannot open /dev/fuse")
async def test_seed_that_does_not_fit_never_becomes_a_version(bench: ContainerHarness) -> None:
    await bench.driver.probe()
    live = bench.directory / "small/live"
    node = StoreNode(live.parent)
    program = ContainerSpec("db", command=("true",), mounts=(SHARED, ContainerMount("volume", "/big", "big")))
    seeded = oci.with_layer(image(), oci.layer({"big/file": b"a" * (1 << 20)}))
    volume = VolumeSpec(max_size_bytes=100_000)
    spec = bench.pod_spec(
        seeded, program, volume=volume, volume_dir=str(live), volume_store=node.begin_mount()
    )
    replica, place = await bench.launch(spec)
    await asyncio.to_thread(node.connect, str(place.capture_socket))
    assert "No space left" in (await replica.wait_for_exit()).message
    assert not node.entries
    node.shut_down()
    place.clear_scratch()


async def test_the_services_own_url_leads_to_the_node(bench: ContainerHarness) -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    with tempfile.TemporaryDirectory(prefix="colla-test-", dir="/tmp") as base:
        access = WorkloadApiAccess(socket=f"{base}/a.sock", token="tok", egress_socket=f"{base}/a.sock")
        async with await asyncio.start_unix_server(echo, access.egress_socket):
            client = ContainerSpec(
                "web", command=shell(f"busybox wget -qO- http://garden.localhost:8642/; {SERVE}")
            )
            own = {"own_hosts": ("garden.localhost",), "own_ports": (8642,), "workload_api": access}
            _, place = await bench.start_until_ready(bench.pod_spec(image(), client, **own))
            await bench.wait_for_log(place, "tok colla:self")


@pytest.mark.nightly
async def test_helpers_that_cannot_run_are_only_warnings(bench: ContainerHarness) -> None:
    part = ContainerMount("volume", "/part", "shared/part")
    programs = (
        ContainerSpec("web"),
        ContainerSpec("typo", entrypoint=("nothing",)),
        ContainerSpec("after", depends_on={"typo": "started"}),
        ContainerSpec("part", command=shell("echo ran; exit 3"), mounts=(part,)),
    )
    replica, place = await bench.launch(bench.pod_spec(image(), *programs, ports=(ContainerPort("web"),)))
    await eventually(lambda: len(replica.read_pod_health().warnings) == 3)
    await replica.wait_until_listening()
    after, stranded, typo = sorted(replica.read_pod_health().warnings)
    assert "after depends on typo" in after and "could not start the container typo" in typo
    assert "part exited with code 3" in stranded and "only with the whole service" in stranded
    assert await page(place.endpoint) == "web" and lines(bench, place).count("part | ran") == 1
    work = replica.measure_work()
    # The kernel shows the I/O counters of a root daemon's containers only to root.
    assert work.cpu_s > 0 if bench.engine.is_root_docker else work.io_bytes > 0
