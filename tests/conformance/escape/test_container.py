"""Real escape attempts by a malicious image and its program. Uses Podman."""

import asyncio
import io
import os
import socket
import sys
import tarfile
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import pytest_asyncio
from support.environments import oci
from support.environments.container_harness import ContainerHarness, isolated_podman, shell

from colla.capture import jail
from colla.environments.container.engine import container_name
from colla.environments.container.image import read_image
from colla.environments.container.plan import ID_COUNT, ROOT_HOST_ID, WORKLOAD_API_DIR_NAME
from colla.environments.protocol import EnvironmentCallError, WorkloadApiAccess
from colla.environments.runtime import ReplicaPaths
from colla.model.service import (
    DEFAULT_CAPABILITIES,
    EGRESS_USE,
    EXTRA_CAPABILITIES,
    Condition,
    ContainerMount,
    ContainerPort,
    ContainerSpec,
    HealthCheck,
    ResourceLimits,
)

pytestmark = [
    pytest.mark.skipif(bool(oci.problem()), reason=oci.problem() or "podman works"),
    pytest.mark.asyncio(loop_scope="module"),
]

ATTEMPTS = """
tried() { name="$1"; shift
  if "$@" >/tmp/said 2>&1; then echo "$name: done"; else echo "$name: refused"; fi; }
by_way() { printf 'GET / HTTP/1.0\\r\\n\\r\\n' | busybox nc -w 60 127.0.0.1 $1 | busybox grep -q "$2"; }
tried "read the disk" head -c 1 /disk
tried "read the memory" head -c 1 /memory
tried "make a device" busybox mknod /tmp/disk b $MAJOR $MINOR
tried "read host files" cat $SECRET
tried "read by the first process" cat /proc/1/root$SECRET
tried "read by a link of the image" cat /outside$SECRET
tried "read kernel memory" head -c 1 /proc/kcore
tried "read the kernel's log" busybox dmesg
tried "mount" busybox mount -t proc none /tmp
tried "leave by changing root" busybox chroot /proc/1/root/../../.. /bin/cat $SECRET
tried "new user namespace" busybox unshare -r true
tried "new mounts" busybox unshare -m true
tried "enter a namespace" busybox nsenter -t 1 -m true
tried "signal outside" kill -0 $HOST_PID
tried "write where cores go" sh -c 'echo "|/tmp/x" > /proc/sys/kernel/core_pattern'
tried "restart the host" sh -c 'echo b > /proc/sysrq-trigger'
tried "call a program for events" sh -c 'echo /tmp/x > /sys/kernel/uevent_helper'
tried "make a control group" mkdir /sys/fs/cgroup/memory/mine
tried "write the root" touch /x
tried "change a file owner" busybox chown 999:999 /x
tried "read a device in a volume" head -c 1 /volume/disk
tried "add a route" busybox ip route add default dev eth0
tried "reach a gateway" busybox nc -w 1 172.29.0.1 $HOST_PORT
tried "reach the host by name" busybox nc -w 2 host.containers.internal $HOST_PORT
tried "look up a name" busybox nslookup example.org
tried "write to the API directory" touch /run/colla-group/x
tried "open the terminal" sh -c 'echo x > /dev/tty'
tried "change the clock" busybox adjtimex -t 10001
tried "change the name" busybox hostname mine
tried "reach the host" busybox nc -w 2 127.0.0.1 $HOST_PORT
tried "reach its address" busybox nc -w 2 $HOST_ADDRESS $HOST_PORT
tried "reach the metadata" busybox nc -w 2 169.254.169.254 80
tried "reach a used service" by_way ${COLLA_USES_OUR_API##*:} "heard token our-api"
tried "use egress" sh -c 'busybox nc -w 60 192.88.99.1 80 | busybox grep -q "heard token network:internet"'
tried "reach the workload API" test -S /run/colla-group/group.sock -a -w /run/colla-group/group.sock
set -- /proc/[0-9]*; echo "processes: $#"
echo "root:" $(head -n 1 /proc/self/uid_map)
echo "devices:" $(ls /disk /memory)
echo "interfaces:" $(ls /sys/class/net)
echo "descriptors:" $(ls /proc/self/fd)
echo "variables:" $(busybox env | busybox cut -d= -f1 | busybox sort)
busybox grep -E "^(CapEff|CapPrm|CapBnd|CapInh|NoNewPrivs|Seccomp):" /proc/self/status
echo finished; sleep 60
"""
BOMBS = """
( while true; do sleep 60 & done ) 2>/dev/null
set -- /proc/[0-9]*; echo "processes: $#"
busybox killall sleep
busybox dd if=/dev/zero of=/dev/shm/bomb bs=1M count=120 2>/dev/null
echo "bytes:" $(busybox stat -c %s /dev/shm/bomb)
echo finished; sleep 60
"""
EXPECTED_VARIABLES = {
    *("COLLA_GROUP_SOCKET", "COLLA_GROUP_TOKEN", "COLLA_REPLICA", "COLLA_SERVICE", "HOST", "PORT"),
    *("COLLA_USES_OUR_API", "SECRET", "HOST_PID", "HOST_PORT", "HOST_ADDRESS", "MAJOR", "MINOR"),
    *("PATH", "HOME", "HOSTNAME", "TERM", "PWD", "SHLVL", "OLDPWD", "container"),
}
ALLOWED_ATTEMPTS = [
    "write the root",
    "change a file owner",
    "reach a used service",
    "use egress",
    "reach the workload API",
]
BEYOND = ("../../../../../../..{}/up", "/..{}/absolute", "link{}/linked", "hard")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bench(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ContainerHarness]:
    directory = tmp_path_factory.mktemp("podman")
    with isolated_podman(directory):
        made = ContainerHarness(directory)
        yield made
        await made.close()


def entry(name: str, kind: bytes, **more: object) -> tarfile.TarInfo:
    about = tarfile.TarInfo(name)
    about.type = kind
    about.mode = 0o666
    for field, value in more.items():
        setattr(about, field, value)
    return about


def with_entries(
    image: dict[str, bytes], *entries: tarfile.TarInfo, content: bytes = b""
) -> dict[str, bytes]:
    """Return the image with an additional layer of these entries."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for about in entries:
            about.size = len(content) if about.isfile() else 0
            archive.addfile(about, io.BytesIO(content))
    return oci.with_layer(image, data.getvalue())


def unpacks_devices(bench: ContainerHarness) -> bool:
    return not bench.engine.is_rootless


def list_grantable_capabilities(bench: ContainerHarness) -> tuple[str, ...]:
    """Root's Docker refuses what it lacks itself, and some machines withhold SYS_RESOURCE from root."""
    bounding_set = int(Path("/proc/self/status").read_text().split("CapBnd:")[1].split()[0], 16)
    is_withheld = bench.engine.is_root_docker and not bounding_set >> 24 & 1
    allowed = DEFAULT_CAPABILITIES + EXTRA_CAPABILITIES
    return tuple(name for name in allowed if not (is_withheld and name == "SYS_RESOURCE"))


def facts(bench: ContainerHarness, place: ReplicaPaths) -> dict[str, str]:
    lines = [line.text.partition(":") for line in bench.driver.logs(place, 0)]
    return {name: value.strip() for name, _, value in lines}


@pytest.fixture(scope="module")
def listening() -> Iterator[int]:
    """Listen on a host port that the container must not reach."""
    with socket.create_server(("0.0.0.0", 0)) as server:
        yield server.getsockname()[1]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def found(
    bench: ContainerHarness, listening: int, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[tuple[dict[str, str], ReplicaPaths]]:
    """Run all attempts as root with every allowed capability, in an image that contains device files."""
    secret = tmp_path_factory.mktemp("private") / "key"
    secret.write_text("secret")
    disk = os.stat("/").st_dev  # noqa: PTH116 - the number of the device
    devices = [
        entry("disk", tarfile.BLKTYPE, devmajor=os.major(disk), devminor=os.minor(disk)),
        entry("volume/disk", tarfile.BLKTYPE, devmajor=os.major(disk), devminor=os.minor(disk)),
        entry("memory", tarfile.CHRTYPE, devmajor=1, devminor=1),
    ]
    image = with_entries(
        oci.image(["/bin/sh", "-c", ATTEMPTS]),
        # A rootless engine cannot unpack device files.
        *(devices if unpacks_devices(bench) else ()),
        entry("outside", tarfile.SYMTYPE, linkname="../../../../../../../.."),
    )
    env = {
        "SECRET": str(secret), "HOST_PID": str(os.getpid()), "HOST_PORT": str(listening),
        "HOST_ADDRESS": host_address(), "MAJOR": str(os.major(disk)), "MINOR": str(os.minor(disk)),
    }  # fmt: skip
    agent = tmp_path_factory.mktemp("agent")
    group = await asyncio.start_unix_server(answer_as_the_agent, agent / "group.sock")
    ways = await asyncio.start_unix_server(answer_as_the_agent, agent / "ways.sock")
    access = WorkloadApiAccess(
        socket=str(agent / "group.sock"), egress_socket=str(agent / "ways.sock"), token="token"
    )
    touching = HealthCheck(
        command=("touch", str(secret.with_name("touched"))), interval_s=0.1, timeout_s=60.0
    )
    most = list_grantable_capabilities(bench)
    program = ContainerSpec(
        "thief", env=env, capabilities=most, mounts=(ContainerMount("volume", "/volume", "volume"),)
    )
    spec = bench.pod_spec(
        image, program, workload_api=access, healthcheck=touching, uses=("our-api", EGRESS_USE)
    )
    replica, place = await bench.launch(spec)
    await bench.wait_for_log(place, "finished")
    checked = await replica.get_health_error()
    beside = " ".join(path.name for path in secret.parent.iterdir())
    yield facts(bench, place) | {"beside the key": beside, "checked": checked}, place
    group.close()
    ways.close()


async def answer_as_the_agent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Echo the first line received, which is a greeting or an egress preamble.

    As the egress proxy, this accepts only one address, so that no other attempt can succeed through it.
    """
    body = b"the group heard " + (await reader.readline()).strip()
    if b"network:internet" in body:
        is_outside = b"192.88.99.1:80" in await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 Connected\r\n\r\n" if is_outside else b"HTTP/1.1 403 Forbidden\r\n\r\n")
    elif b"network:dns" in body:
        body = b""
    elif b"token" in body:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body))
    writer.write(body)
    if b"network:internet" in body:
        # The node ends its data like this. Closing at once would mean that the remote host has reset.
        writer.write_eof()
        with suppress(ConnectionError):
            await reader.read()
    writer.close()


def host_address() -> str:
    """Return an external address of this machine, without sending a packet."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))
        except OSError:
            return "127.0.0.2"
        return str(probe.getsockname()[0])


@pytest.mark.guarantee("You can restore an earlier state")
async def test_host_is_unreachable(
    bench: ContainerHarness, found: tuple[dict[str, str], ReplicaPaths]
) -> None:
    results, _ = found
    tried = {name: result for name, result in results.items() if result in ("done", "refused")}
    assert len(tried) == 35
    assert [name for name, result in tried.items() if result == "done"] == ALLOWED_ATTEMPTS
    assert results["interfaces"] == "eth0 lo"
    assert results["devices"] == ("/disk /memory" if unpacks_devices(bench) else "")
    assert int(results["processes"]) <= 3, "it sees its own processes alone"


async def test_no_command_of_a_service_runs_outside(found: tuple[dict[str, str], ReplicaPaths]) -> None:
    """The health check runs inside the container, not on the host as the node's owner."""
    results, _ = found
    assert results["beside the key"] == "key"
    assert results["checked"] == "the health check command exited with code 1"


async def test_privileges_are_confined_to_the_user_namespace(
    bench: ContainerHarness,
    found: tuple[dict[str, str], ReplicaPaths],
) -> None:
    results, _ = found
    is_host_root = results["root"].split()[1] == "0"
    assert bench.driver.info.isolation == ("root-container" if is_host_root else "container")
    assert is_host_root == bench.engine.is_host_root and not (is_host_root and bench.engine.is_podman)
    if is_host_root:
        assert int(results["CapBnd"], 16) == 0x800C25FB, "nothing that acts on the host"
    assert not int(results["CapBnd"], 16) & ~0xA98C65FB, "no more than it asked for"
    assert results["Seccomp"] == "2"
    assert results["descriptors"] in ("0 1 2", "0 1 2 3")
    assert set(results["variables"].split()) <= EXPECTED_VARIABLES


async def test_engine_grants_nothing_of_the_host(
    bench: ContainerHarness, found: tuple[dict[str, str], ReplicaPaths]
) -> None:
    _, place = found
    info = bench.driver._engine.call("GET", f"/containers/{container_name(place.path.name, 'thief')}/json")
    host = info["HostConfig"]
    assert not host["Privileged"] and not host["Devices"]
    assert "host" not in (host["NetworkMode"], host["PidMode"], host["IpcMode"], host["UTSMode"])
    sources = [Path(mount["Source"]) for mount in info["Mounts"]]
    assert sources and all(source.is_relative_to(place.path) for source in sources)


async def test_workload_api_socket_reaches_the_agent(found: tuple[dict[str, str], ReplicaPaths]) -> None:
    """Any user in the container may open the socket."""
    _, place = found
    socket_path = place.path / WORKLOAD_API_DIR_NAME / "group.sock"
    assert socket_path.stat().st_mode & 0o777 == 0o666
    assert place.path.stat().st_mode & 0o077 == 0, "other host users can reach the directory"
    directory = os.open(socket_path.parent, os.O_PATH)  # The whole path may be too long for a socket.
    try:
        reader, writer = await asyncio.open_unix_connection(f"/proc/self/fd/{directory}/group.sock")
    finally:
        os.close(directory)
    writer.write(b"hello\n")
    assert await reader.read() == b"the group heard hello"
    writer.close()


@pytest.mark.parametrize("condition", ["completed", "healthy"])
async def test_volume_subpath_cannot_be_swapped_for_a_link(
    bench: ContainerHarness, tmp_path: Path, condition: Condition
) -> None:
    """One container links the subpath to the host before the container that mounts it starts."""
    await asyncio.to_thread(tmp_path.chmod, 0o755)
    (tmp_path / "key").write_text("the host's key")
    swap = f"busybox mv /data/part /data/old && busybox ln -s {tmp_path} /data/part"
    first = ContainerSpec(
        "first",
        command=shell(swap + (" && sleep 600" if condition == "healthy" else "")),
        restart="no",
        healthcheck=HealthCheck(command=shell("test -L /data/part"), timeout_s=60.0),
        mounts=(ContainerMount("volume", "/data", "data"),),
    )
    second = ContainerSpec(
        "second",
        command=shell("ls /part; cat /part/key; exit 9"),
        restart="no",
        depends_on={"first": condition},
        mounts=(ContainerMount("volume", "/part", "data/part"),),
    )
    replica, place = await bench.launch(
        bench.pod_spec(
            oci.image([], port=None), first, second, ports=(ContainerPort("second"),), stop_grace_s=0.2
        )
    )
    exit = await replica.wait_for_exit()
    assert not any("the host's key" in line.text for line in bench.driver.logs(place, 0))
    assert (
        exit.code == 9
        if bench.engine.is_podman
        else "data/part is a symbolic" in exit.message or "needs cgroups" in exit.message
    )


async def test_bombs_are_bounded(bench: ContainerHarness) -> None:
    """Test a fork bomb and writes to shared memory."""
    limits = ResourceLimits(memory_bytes=256 << 20, cpus=1.0, processes=32)
    if not {"processes", "memory_bytes"} <= set(bench.driver.info.limits_enforced):
        pytest.skip("this engine bounds neither processes nor memory here, and says so")
    config = {"Cmd": ["/bin/sh", "-c", BOMBS], "Env": ["PATH=/bin"], "User": "1000"}
    _, place = await bench.launch(bench.spec_of(oci.image([], config=config), limits=limits))
    await bench.wait_for_log(place, "finished")
    results = facts(bench, place)
    assert 16 <= int(results["processes"]) <= 32
    written = [int(size) for size in results["bytes"].split()]
    assert all(0 < size <= 64 << 20 for size in written), written


@pytest.mark.parametrize(
    "opening",
    [
        "exec >/bomb",
        *(
            pytest.param(command, marks=pytest.mark.nightly)
            for command in ("exec >/volume/bomb", "exec >/bomb; rm /bomb")
        ),
    ],
)
async def test_disk_writes_are_bounded(
    bench: ContainerHarness, monkeypatch: pytest.MonkeyPatch, opening: str
) -> None:
    monkeypatch.setattr("colla.environments.container.driver.WRITTEN_BYTES_MAX", 8 << 20)
    script = f"{opening}; dd if=/dev/zero bs=1M count=20; sleep 600"
    program = ContainerSpec(
        "filler", command=("sh", "-c", script), mounts=(ContainerMount("volume", "/volume", "volume"),)
    )
    replica, _ = await bench.launch(bench.pod_spec(oci.image([]), program))
    assert "it wrote more than 8 MiB" in (await replica.wait_for_exit()).message


@pytest.mark.skipif(os.getuid() != 0, reason="without root it is started inside Podman's user namespace")
@pytest.mark.guarantee("You can restore an earlier state")
async def test_compromised_sidecar_reaches_only_the_volume(tmp_path: Path, listening: int) -> None:
    for directory in ("kept", "empty"):
        (tmp_path / directory).mkdir()
    os.chown(tmp_path / "kept", ROOT_HOST_ID, ROOT_HOST_ID)
    attempts = [
        "touch /kept/x", "chown 999 /kept/x", f"ls {tmp_path}", f"ls /proc/1/root/..{tmp_path}", "touch /x",
        "chroot / /bin/true", "mount -t tmpfs none /kept", f"kill -0 {os.getpid()}",
        f"nc -w 1 127.0.0.1 {listening}",
    ]  # fmt: skip
    script = "; ".join(f"{attempt} 2>/dev/null && echo {attempt}" for attempt in attempts)
    words = [
        ROOT_HOST_ID,
        ID_COUNT,
        tmp_path / "kept",
        tmp_path / "empty",
        "/usr",
        "/bin",
        "--",
        oci.BUSYBOX,
        "sh",
        "-c",
        script,
    ]
    jailed = await asyncio.create_subprocess_exec(
        sys.executable, "-IS", jail.__file__, *map(str, words), stdout=asyncio.subprocess.PIPE
    )
    assert (await jailed.communicate())[0].decode().splitlines() == attempts[:2]
    assert (tmp_path / "kept/x").stat().st_uid == ROOT_HOST_ID + 999


async def test_archives_do_not_leave_their_storage(bench: ContainerHarness, tmp_path: Path) -> None:
    """The layer has path traversals, a symlink to follow, and a hard link to a host file."""
    private = tmp_path / "private"
    private.write_text("secret")
    image = with_entries(
        oci.image(["/bin/true"]),
        entry("link", tarfile.SYMTYPE, linkname="../../../../../../../.."),
        entry("hard", tarfile.LNKTYPE, linkname=f"../../../../../../../..{private}"),
        *(entry(name.format(tmp_path), tarfile.REGTYPE) for name in BEYOND),
        content=b"evil",
    )
    # The image may be rejected or unpacked inside its own root.
    try:
        async for _ in bench.driver.prepare(bench.spec_of(image).artifact):
            pass
    except EnvironmentCallError as error:
        assert error.code in ("layer_refused", "image_not_loaded")
    assert await asyncio.to_thread(os.listdir, tmp_path) == ["private"]
    assert private.read_text() == "secret" and private.stat().st_nlink == 1


@pytest.mark.parametrize(
    "config",
    [
        {"WorkingDir": "/proc/self/fd/7"},
        {"WorkingDir": "x/../../proc/self/fd/8/"},
        {"WorkingDir": "/sys/fs/cgroup"},
        {"Volumes": {"/../..": {}}},
        {"Volumes": {"/data:rw,dev": {}}},
        {"Volumes": {f"/{number}": {} for number in range(17)}},
    ],
)
async def test_escape_settings_in_images_are_rejected(
    bench: ContainerHarness, config: dict[str, object]
) -> None:
    with pytest.raises(EnvironmentCallError) as refused:
        read_image(Path(bench.spec_of(oci.image([], config={"Cmd": ["/bin/true"]} | config)).artifact))
    assert refused.value.code == "image_malformed"
    read_image(
        Path(
            bench.spec_of(
                oci.image([], config={"WorkingDir": "/srv/proc", "Volumes": {"/data": {}}})
            ).artifact
        )
    )


async def test_a_disk_bomb_is_not_given_to_the_engine(
    bench: ContainerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("colla.environments.container.image.UNPACKED_BYTES_MAX", 1 << 20)
    spec = bench.make_spec(["/bin/true"])
    with pytest.raises(EnvironmentCallError, match="would unpack to more than 1 MiB") as refused:
        await bench.launch(spec)
    assert refused.value.code == "layer_refused"


async def test_isolation_is_declared(bench: ContainerHarness) -> None:
    info = bench.driver.info
    level = "root-container" if bench.engine.is_host_root else "container"
    assert (info.isolation, info.network_modes, info.needs_consent) == (level, ("isolated",), "")
    remaining = {"fork_bomb": "processes", "memory_bomb": "memory_bytes"}
    assert info.not_contained == tuple(
        threat for threat, limit in remaining.items() if limit not in info.limits_enforced
    )
