"""What a large upload costs three nodes, through an ordinary program and through the files app's WebDAV.

    python benchmarks/uploads.py [--megabytes 200] [--rounds 3] [--only APP ...] [--quick]

Method. Three real nodes on loopback hold a volume with the default settings. A client sends incompressible
data to the primary's gateway in one `PUT`. The processor time is that of all processes of the three nodes,
the program included, from the request until they are idle again. The baseline hashes, writes and syncs the
same data three times, in the same run. Figures are medians.
"""

import argparse
import asyncio
import hashlib
import io
import os
import shutil
import sys
import tempfile
import time
from contextlib import redirect_stdout, suppress
from pathlib import Path
from statistics import median

import aiohttp
import psutil

sys.path.insert(0, str(Path(__file__).parent.parent / "tests"))

from support.cluster.real_nodes import RealNode, make_group
from support.programs import media_program
from support.programs.network_drive import connect_drive
from support.waiting import eventually

PATHS = {"media": "direct/", "files": ""}
"""Where each app takes uploads."""
IDLE_CORES_MAX = 0.15


def read_cpu_s(nodes: list[RealNode]) -> float:
    total_s = 0.0
    for process in (process for node in nodes for process in node.find_processes()):
        with suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s


async def wait_until_idle(nodes: list[RealNode]) -> float:
    """Return the processor time that the nodes had used when their first idle second began."""
    after_s = read_cpu_s(nodes)
    while True:
        await asyncio.sleep(1)
        before_s = after_s
        after_s = read_cpu_s(nodes)
        if after_s - before_s < IDLE_CORES_MAX:
            return before_s


def measure_baseline_s(data: bytes, directory: Path) -> float:
    began_s = time.process_time()
    for _ in range(3):
        hashlib.sha256(data)
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(data)
            os.fsync(file.fileno())
    return time.process_time() - began_s


async def install(app: str, nodes: list[RealNode], base: Path) -> str:
    """Return the app's URL on its primary, once all three nodes have its volume."""
    if app == "files":
        await nodes[0].run_colla("app", "install", "files", "--yes")
    else:
        (project := base / app).mkdir()
        shutil.copy(media_program.__file__, project / "media.py")
        await nodes[0].run_colla("deploy", project, "--command", "python3 media.py", "--volume", "/data")

    async def find_primary() -> RealNode | None:
        service = await nodes[0].ask(lambda client: client.get_service(app))
        volume = await nodes[0].ask(lambda client: client.get_volume(app))
        names = [replica.node_name for replica in service.locations if len(volume.replicas) == len(nodes)]
        return next((node for node in nodes if node.name in names), None)

    return (await connect_drive(await eventually(find_primary, "the volume has three replicas"), app)).url


async def measure(app: str, base: Path, size_bytes: int, rounds: int) -> str:
    nodes = await make_group(base, "hashing", 3, ("process",))
    samples = []
    try:
        for node in nodes:
            await node.run_colla("node", "contribute", "--disk", "20GB")
        url = (await install(app, nodes, base)).rstrip("/")
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            for number in range(rounds):
                data = os.urandom(size_bytes)
                await wait_until_idle(nodes)
                before_s = read_cpu_s(nodes)
                began_s = time.monotonic()
                async with session.put(f"{url}/{PATHS[app]}video{number}.bin", data=io.BytesIO(data)):
                    took_s = time.monotonic() - began_s
                cpu_s = await wait_until_idle(nodes) - before_s
                samples.append((took_s, cpu_s, measure_baseline_s(data, base)))
    finally:
        for node in nodes:
            node.cut_power()
    took_s, cpu_s, plain_s = map(median, zip(*samples, strict=True))
    return (
        f"{app}: {took_s:.1f} s; {cpu_s * 1e9 / size_bytes:.1f} CPU s per GB, "
        f"or {cpu_s / plain_s:.1f} times the baseline's {plain_s * 1e9 / size_bytes:.1f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--only", nargs="+", choices=PATHS, default=PATHS, metavar="APP", help=", ".join(PATHS)
    )
    parser.add_argument("--quick", action="store_true", help="upload 20 MB once")
    options = parser.parse_args()
    os.environ.update(COLLA_PORT_MAPPING="off", COLLA_USUALLY_ON="yes", COLLA_AUTOSTART="off")
    megabytes, rounds = (20, 1) if options.quick else (options.megabytes, options.rounds)
    for app in options.only:
        with tempfile.TemporaryDirectory() as directory, redirect_stdout(sys.stderr):
            result = asyncio.run(measure(app, Path(directory), megabytes * 10**6, rounds))
        print(result, flush=True)


if __name__ == "__main__":
    main()
