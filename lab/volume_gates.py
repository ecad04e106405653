"""Measures the gates of decision 0152: today's design of volumes against the one with one copy.

    python -m lab.volume_gates SCRATCH STEP...

Run it as root on an idle computer, and delete SCRATCH afterward. The steps are the keys of `STEPS`, and
`fill` must come before `read` and `start`. The designs alternate for `$ROUNDS` rounds. Each line names the
share of the processors that was idle. *Cold* means a new mount, and none of the volume's files in the page
cache.
"""

from __future__ import annotations

import collections
import contextlib
import importlib
import itertools
import multiprocessing
import os
import random
import re
import shutil
import sqlite3
import stat
import statistics
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Final

import psutil
from blake3 import blake3

from colla.environments import sandbox
from colla.volume_fs import rows
from colla.volume_fs.reader import StoreReader
from colla.volume_fs.writer import StoreWriter
from lab.volume_designs import MeasuredVolume, StoredVolume, TrackedVolume, enter_mount_namespace

DESIGNS: Final = (TrackedVolume, StoredVolume)
ROUNDS: Final = int(os.environ.get("ROUNDS", "3"))
MIB: Final = 1 << 20
LARGE_MIB: Final = 512
BULK_MIB: Final = 256
LIBRARY_DIRECTORIES: Final = 1000
PGBENCH_MINUTES: Final = 15
PGBENCH_RATE: Final = 30
REST_S: Final = 0.1
"""The rest between two consistency points that no response waits for."""
IMPORTS: Final = "import aiohttp.web, cryptography.x509, dns.resolver, msgspec, rich.console, typer"


def report(volume: MeasuredVolume, text: str) -> None:
    """Print a result, with the processors' idle share since the last one."""
    shares = psutil.cpu_times_percent()
    load = f"idle {shares.idle + shares.iowait:.0f} %, stolen {shares.steal:.0f} %"
    print(f"{volume.name:9} {text}  [{load}]", flush=True)


@contextlib.contextmanager
def running(volume: MeasuredVolume, rest_s: float | None = None) -> Iterator[None]:
    """Mount a volume, with a keeper if it has a rest."""
    volume.start()
    try:
        if rest_s is None:
            volume.connect()
        else:
            volume.start_keeper(rest_s)
        yield
    finally:
        volume.stop()


def list_volumes(scratch: Path, step: str) -> list[MeasuredVolume]:
    """Return the volume of each design for a step."""
    return [design(scratch / f"{step}-{design.__name__}") for design in DESIGNS]


def write_random(path: Path, size_mib: int) -> None:
    """Write a file in which no two pages are equal, faster than either design can store it."""
    data = bytearray(random.randbytes(MIB))
    with path.open("wb", 0) as file:
        for number in range(size_mib):
            for offset, byte in enumerate(number.to_bytes(2)):
                data[offset::4096] = bytes([byte]) * (MIB // 4096)
            file.write(data)


def read_through(path: Path) -> None:
    """Read a file as `cat` does."""
    buffer = bytearray(128 << 10)
    with path.open("rb", 0) as file:
        while file.readinto(buffer):
            pass


def describe_latency(durations_s: Sequence[float]) -> str:
    """Format the median, the 99th percentile and the maximum."""
    ordered = sorted(durations_s)
    values = (ordered[len(ordered) // 2], ordered[len(ordered) * 99 // 100], ordered[-1])
    return "/".join(f"{value * 1000:.1f}" for value in values) + f" ms (n={len(ordered)})"


# --- gate 4 ---


def fill(scratch: Path) -> None:
    """Store a large file, Node.js, Python's library and some packages."""
    packages = Path(sysconfig.get_path("purelib"))
    skipped = shutil.ignore_patterns("test", "site-packages", "config-*", "idlelib", "*.opt-?.pyc")
    listing = (
        f"{IMPORTS}, sys; print(*(vars(m).get('__file__') or '' for m in sys.modules.values()), sep='\\n')"
    )
    files = map(Path, subprocess.check_output([sys.executable, "-c", listing], text=True).split())
    tops = {file.relative_to(packages).parts[0] for file in files if file.is_relative_to(packages)}
    for volume in list_volumes(scratch, "read"):
        # Today's reads do not involve the store, so it is left empty.
        with running(volume, REST_S if isinstance(volume, StoredVolume) else None):
            write_random(volume.data / "large", LARGE_MIB)
            shutil.copy(shutil.which("node") or "node", volume.data / "node")
            library = volume.data / "lib" / Path(sysconfig.get_path("stdlib")).name
            shutil.copytree(sysconfig.get_path("stdlib"), library, ignore=skipped)
            for top in sorted(tops):
                copy = shutil.copytree if (packages / top).is_dir() else shutil.copy2
                copy(packages / top, library / top)
            subprocess.run(list_programs(volume)["python"], check=True)
            if isinstance(volume, StoredVolume):
                volume.wait_for_point()


def list_programs(volume: MeasuredVolume) -> dict[str, list[str]]:
    """Return commands whose code is in the volume."""
    python = ["env", "-i", f"PYTHONHOME={volume.data}", str(sandbox.interpreter()), "-S", "-c", IMPORTS]
    serve = "const s = require('http').createServer().listen(0, '127.0.0.1', () => s.close())"
    return {"node": [str(volume.data / "node"), "-e", serve], "python": python}


def measure_read(scratch: Path) -> None:
    """Read the large file cold, with the reader and the server on the same core."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    for volume in list_volumes(scratch, "read") * ROUNDS:
        volume.evict()
        with running(volume):
            psutil.cpu_times_percent()
            cpu_s = volume.measure_cpu_s() + time.process_time()
            began_s = time.monotonic()
            read_through(volume.data / "large")
            wall_s = time.monotonic() - began_s
            cpu_s = volume.measure_cpu_s() + time.process_time() - cpu_s
            size_mb = LARGE_MIB * MIB / 1e6
            report(volume, f"cold read: {size_mb / wall_s:.0f} MB/s, {size_mb / cpu_s:.0f} MB per CPU second")
    os.sched_setaffinity(0, cores)


def measure_start(scratch: Path) -> None:
    """Start programs cold, on a new mount of cached files, and again on that mount."""
    volumes = list_volumes(scratch, "read")
    for program in list_programs(volumes[0]):
        results: dict[tuple[str, MeasuredVolume], list[tuple[float, float]]] = {}
        for volume in volumes * ROUNDS:
            volume.evict()
            for cases in ["cold"], ["new mount", "again"]:
                with running(volume):
                    for case in cases:
                        cpu_s = volume.measure_cpu_s()
                        began_s = time.monotonic()
                        subprocess.run(list_programs(volume)[program], check=True)
                        result = (time.monotonic() - began_s, volume.measure_cpu_s() - cpu_s)
                        results.setdefault((case, volume), []).append(result)
        for (case, volume), runs in sorted(results.items(), key=lambda item: item[0][0]):
            walls_s = sorted(wall_s for wall_s, _ in runs)
            spread = f"{statistics.median(walls_s):.3f} s ({walls_s[0]:.3f} to {walls_s[-1]:.3f})"
            server_s = statistics.median(cpu_s for _, cpu_s in runs)
            report(volume, f"{program}, {case}: {spread}, server {server_s:.3f} CPU s")


# --- gate 3 ---


def time_small_requests(path: Path, is_write: bool, stop: Event, results: multiprocessing.Queue[str]) -> None:
    """Read or write 4 KiB every 10 ms. Time counts from when a request was due, so no stall is hidden."""
    file = os.open(path, os.O_RDWR if is_write else os.O_RDONLY)
    durations_s = []
    due_s = time.monotonic()
    while not stop.is_set() or due_s < time.monotonic():
        time.sleep(max(0.0, due_s - time.monotonic()))
        offset = random.randrange(8 * MIB // 4096) * 4096
        if is_write:
            os.pwrite(file, random.randbytes(4096), offset)
        else:
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            os.pread(file, 4096, offset)
        durations_s.append(time.monotonic() - due_s)
        due_s += 0.01
    results.put(f"{'write' if is_write else 'read'} {describe_latency(durations_s)}")


def write_small_files(directory: Path) -> None:
    """Write 4,000 files of 20 kB."""
    directory.mkdir()
    for number in range(4000):
        (directory / str(number)).write_bytes(random.randbytes(20_000))


def measure_latency(scratch: Path) -> None:
    """Time small requests during two kinds of bulk write. The figures are p50, p99 and the maximum."""
    loads: dict[str, Callable[[Path], None]] = {
        "one file": lambda path: write_random(path, BULK_MIB),
        "small files": write_small_files,
    }
    for name, write in loads.items():
        for design in DESIGNS * ROUNDS:
            volume = design(scratch / "latency")
            with running(volume, REST_S):
                stop = multiprocessing.Event()
                results: multiprocessing.Queue[str] = multiprocessing.Queue()
                clients = []
                for is_write in False, True:
                    write_random(path := volume.data / f"small-{is_write}", 8)
                    arguments = (path, is_write, stop, results)
                    clients.append(multiprocessing.Process(target=time_small_requests, args=arguments))
                volume.wait_for_point()
                psutil.cpu_times_percent()
                for client in clients:
                    client.start()
                cpu_s = volume.measure_cpu_s()
                began_s = time.monotonic()
                write(volume.data / "bulk")
                stop.set()
                points_s = volume.wait_for_point()
                cost = f"{time.monotonic() - began_s:.1f} s, {volume.measure_cpu_s() - cpu_s:.1f} CPU s"
                latencies = ", ".join(sorted(results.get() for _ in clients))
                for client in clients:
                    client.join()
                memory = describe_peak_memory(volume)
                report(volume, f"{name}: {latencies}, points {describe_latency(points_s)}; {cost}; {memory}")
            shutil.rmtree(volume.home)


def describe_peak_memory(volume: MeasuredVolume) -> str:
    """Format the most memory that the server has had."""
    lines = Path(f"/proc/{volume.find_server().pid}/status").read_text().splitlines()
    return f"peak {next(int(line.split()[1]) for line in lines if line.startswith('VmHWM')) >> 10} MiB"


def measure_renames(scratch: Path) -> None:
    """Time renames of a directory of 5,000 files, during which the server answers no other request."""
    volume = StoredVolume(scratch / "renames", excluded=["/data/cache"])
    with running(volume, REST_S):
        (volume.data / "cache").mkdir()
        (volume.data / "first").mkdir()
        for number in range(5000):
            (volume.data / f"first/{number}").touch()
        for old, new in itertools.pairwise(["first", "second", "cache/third", "fourth"]):
            volume.wait_for_point()
            cpu_s = volume.measure_cpu_s()
            began_s = time.monotonic()
            (volume.data / old).rename(volume.data / new)
            cost = f"{time.monotonic() - began_s:.3f} s, {volume.measure_cpu_s() - cpu_s:.3f} CPU s"
            report(volume, f"{old} to {new}: {cost}")
    shutil.rmtree(volume.home)


# --- gate 7 ---


def measure_idle(scratch: Path) -> None:
    """Report the server's memory and processor time at rest, when it is new and after some work."""
    for design in DESIGNS * ROUNDS:
        volume = design(scratch / "idle")
        with running(volume, 2.0):  # A sidecar at rest polls this often.
            for case in "new", "after work":
                if case == "after work":
                    write_random(volume.data / "large", 32)
                    for number in range(500):
                        (volume.data / str(number)).write_bytes(random.randbytes(20_000))
                    volume.wait_for_point()
                    with (volume.data / "large").open("rb") as file:
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    read_through(volume.data / "large")
                    time.sleep(4)
                cpu_s = volume.measure_cpu_s()
                time.sleep(4)
                share = (volume.measure_cpu_s() - cpu_s) / 4
                memory = volume.find_server().memory_full_info()
                sizes = f"resident {memory.rss / MIB:.1f} MiB, private {memory.uss / MIB:.1f} MiB"
                report(volume, f"idle, {case}: {sizes}, {share:.3%} of a core with the keeper")
        shutil.rmtree(volume.home)


def measure_pressure(scratch: Path) -> None:
    """Report the server's peak memory under 48 parallel writers, while nobody takes a point."""
    volume = StoredVolume(scratch / "pressure")
    with running(volume):
        arguments = [(volume.data / str(number), 6) for number in range(48)]
        with multiprocessing.Pool(len(arguments)) as pool:
            pool.starmap(write_random, arguments)
        report(volume, describe_peak_memory(volume))
    shutil.rmtree(volume.home)


def count_jumps(volume: MeasuredVolume, name: str) -> str:
    """Read a file cold, and count the server's reads that lie over 1 MiB from all of the last few."""
    trace = volume.home / "trace"
    with running(volume):
        command = ["strace", "-s0", "-e", "pread64", "-o", str(trace), "-p", str(volume.find_server().pid)]
        with subprocess.Popen(command, stderr=subprocess.PIPE) as tracer:
            assert tracer.stderr is not None
            tracer.stderr.readline()
            read_through(volume.data / name)
            tracer.terminate()
    offsets = [int(offset) for offset in re.findall(r"(\d+)\)\s+= \d+", trace.read_text())]
    recent = collections.deque([0], 64)
    jumps = 0
    for offset in offsets:
        if all(abs(offset - other) > MIB for other in recent):
            jumps += 1
        recent.append(offset)
    disk_file = volume.store if isinstance(volume, StoredVolume) else volume.live / "data" / name
    extents = subprocess.check_output(["filefrag", "-s", disk_file], text=True).split()[-3]
    return f"{jumps} jumps within a file of {extents} extents"


def measure_scatter(scratch: Path) -> None:
    """Report how scattered files of 64 MiB are after deletions around them, and after overwrites."""
    for volume in list_volumes(scratch, "scatter"):
        with running(volume, REST_S):
            for number in range(600):
                (volume.data / str(number)).write_bytes(random.randbytes(random.randrange(400_000)))
            write_random(volume.data / "old", 64)
            volume.wait_for_point()
        report(volume, f"new file: {count_jumps(volume, 'old')}")
        with running(volume, REST_S):
            for number in random.sample(range(600), 300):
                (volume.data / str(number)).unlink()
            wait_until_collected(volume)
        report(volume, f"after deleting half of 600 older files: {count_jumps(volume, 'old')}")
        with running(volume, REST_S), (volume.data / "old").open("r+b", 0) as file:
            for number in range(1, 8193):
                os.pwrite(file.fileno(), random.randbytes(8192), random.randrange(8192) * 8192)
                if number % 512 == 0:
                    volume.wait_for_point()
            wait_until_collected(volume)
        report(volume, f"after 8,192 random writes of 8 KiB: {count_jumps(volume, 'old')}")
        shutil.rmtree(volume.home)


def wait_until_collected(volume: MeasuredVolume) -> int:
    """Wait until the volume's disk use has not changed for three seconds, and return it."""
    volume.wait_for_point()
    sizes = [volume.measure_disk_bytes()]
    while len(sizes) < 4 or len(set(sizes[-4:])) > 1:
        time.sleep(1)
        sizes.append(volume.measure_disk_bytes())
    return sizes[-1]


# --- gate 2 ---


def run_suites(scratch: Path) -> None:
    """Run the POSIX suites of `tests/conformance/environments/test_tracking.py`, while points are taken."""
    sys.path += ["tests/support", "tests/conformance/environments"]
    for name, script in importlib.import_module("test_tracking").SUITES.items():
        for volume in list_volumes(scratch, "suite"):
            with running(volume, REST_S), (scratch / f"{name}-{volume.name}.log").open("w") as log:
                variables = os.environ | {"TMPDIR": str(volume.data)}
                status = subprocess.call(
                    ["sh", "-c", script], cwd=volume.data, env=variables, stdout=log, stderr=log
                )
                volume.wait_for_point()
            report(volume, f"{name}: exit status {status}")
            shutil.rmtree(volume.home)


# --- gate 5 ---


def run_postgres(volume: MeasuredVolume, program: str, *arguments: str) -> str:
    """Run one of PostgreSQL's programs on a volume's database, and return its output."""
    command = [str(max(Path("/usr/lib/postgresql").glob("*/bin")) / program), *arguments]
    variables = {"PGHOST": str(volume.home), "PGDATABASE": "postgres", "PGDATA": str(volume.data / "pg")}
    return subprocess.check_output(command, user="postgres", cwd="/", env=variables, text=True)


def measure_growth(scratch: Path) -> None:
    """Run pgbench on both designs at once at a fixed rate, and then delete the databases."""
    volumes = list_volumes(scratch, "growth")
    with contextlib.ExitStack() as mounts:
        with contextlib.ExitStack() as databases, ThreadPoolExecutor() as pool:
            for volume in volumes:
                mounts.enter_context(running(volume, 0.5))
                for path in volume.home, volume.data:
                    shutil.chown(path, "postgres")
                run_postgres(volume, "initdb", "-k")
                options = f"-k {volume.home} -h '' -c shared_buffers=32MB -c checkpoint_timeout=60"
                run_postgres(volume, "pg_ctl", "-l", str(volume.home / "log"), "-o", options, "start")
                databases.callback(run_postgres, volume, "pg_ctl", "-m", "fast", "stop")
                run_postgres(volume, "pgbench", "-q", "-i", "-s", "5")
            load = ("pgbench", "-c", "2", "-R", str(PGBENCH_RATE), "-T", str(PGBENCH_MINUTES * 60))
            runs = [pool.submit(run_postgres, volume, *load) for volume in volumes]
            for minute in range(PGBENCH_MINUTES + 1):
                for volume in volumes:
                    listing = subprocess.run(["du", "-sb", volume.data], capture_output=True, check=False)
                    files = int(listing.stdout.split()[0])
                    disk = volume.measure_disk_bytes()
                    sizes = f"files {files / 1e6:.0f} MB, disk {disk / 1e6:.0f} MB, {disk / files:.2f} times"
                    report(volume, f"minute {minute}: {sizes}, {volume.measure_cpu_s():.0f} CPU s")
                wait(runs, 60)
            for volume, run in zip(volumes, runs, strict=True):
                run_postgres(volume, "pg_amcheck", "--install-missing", "--heapallindexed")
                report(volume, f"{run.result().splitlines()[-1]}, {describe_peak_memory(volume)}")
        for volume in volumes:
            shutil.rmtree(volume.data / "pg")
            report(volume, f"after deleting the files: {wait_until_collected(volume) / 1e6:.1f} MB")


# --- gate 6 ---


def build_library(volume: StoredVolume) -> None:
    """Fill a store with 1,000 directories of 1,000 files of 10 kB.

    This inserts the rows that the writer would, in less time. It continues after an interruption.
    """
    if not volume.store.exists():
        StoreWriter(str(volume.store)).close()
    connection = sqlite3.connect(volume.store, isolation_level=None)
    connection.executescript(
        "PRAGMA journal_mode = DELETE; PRAGMA synchronous = OFF; PRAGMA cache_size = -200000"
    )
    head = StoreReader(connection).read_head()
    last = head.last_inode
    digest = head.digest

    def add(parent: int, name: bytes, content: bytes = b"") -> int:
        nonlocal digest, last
        number = last = last + 1
        mode = stat.S_IFREG | 0o644 if content else stat.S_IFDIR | 0o755
        page_sum = 0
        if content:
            pages = (content[at : at + 4096].ljust(4096, b"\0") for at in range(0, len(content), 4096))
            hashes = [rows.hash_bytes(page) for page in pages]
            page_sum = sum(itertools.starmap(rows.weigh_page, enumerate(hashes))) % rows.SUM_MODULUS
            chunk = rows.hash_bytes(joined := b"".join(hashes))
            checksum = rows.compute_checksum(chunk, content)
            connection.execute("INSERT INTO contents VALUES (?, ?)", (number, content))
            connection.execute("INSERT INTO chunks VALUES (?, ?, ?, ?, 1)", (number, chunk, joined, checksum))
            connection.execute("INSERT INTO pages VALUES (?1, 0, 1, NULL, ?2, ?1)", (number, chunk))
        now_ns = time.time_ns()
        inode = rows.Inode(number, mode, 0, 0, now_ns, now_ns, now_ns, len(content), int(bool(content)))
        inode.links[rows.NameState.REPLICATED] = 1
        record = inode.encode()
        shared = (record.shared or b"") + page_sum.to_bytes(rows.HASH_BYTES)
        values = (number, record.value, shared, shared[-rows.HASH_BYTES :])
        connection.execute("INSERT INTO inodes VALUES (?, 1, NULL, ?, ?, NULL, 0, ?)", values)
        digest += rows.weigh_inode(number, shared)
        if name:
            entry = rows.DirectoryEntry(number, mode >> 12, 0)
            connection.execute("INSERT INTO names VALUES (?, ?, 1, NULL, ?, ?, ?)", (parent, name, *entry))
            digest += rows.weigh_name(parent, name, entry)
        return number

    for first in range(last // 1001, LIBRARY_DIRECTORIES, 20):
        connection.execute("BEGIN")
        if not last:
            add(add(0, b""), b"data")
        for group in range(first, first + 20):
            directory = add(rows.ROOT + 1, b"%d" % group)
            for number in range(1000):
                add(directory, b"%d" % number, make_content(group, number))
        size_bytes = (first + 20) * 10**7
        head = rows.StoreHead(1, digest % rows.SUM_MODULUS, last, size_bytes, size_bytes, last - 1)
        connection.execute("REPLACE INTO head (rowid, value) VALUES (1, ?)", (rows.encode_checked((*head,)),))
        connection.execute("COMMIT")
    connection.execute("PRAGMA journal_mode = WAL")
    connection.close()


def make_content(group: int, number: int) -> bytes:
    """Return the content of a file of the library."""
    return blake3(b"%d/%d" % (group, number)).digest(10_000)


def measure_large_start(scratch: Path) -> None:
    """Time a cold start of a store with a million files, from the launch to the first verified read."""
    volume = StoredVolume(scratch / "library")
    build_library(volume)
    for _ in range(ROUNDS):
        volume.evict()
        group = random.randrange(LIBRARY_DIRECTORIES)
        began_s = time.monotonic()
        with running(volume):
            assert (volume.data / f"{group}/{group}").read_bytes() == make_content(group, group)
            size = f"{volume.measure_disk_bytes() / 1e9:.2f} GB"
            report(volume, f"{size}: first read after {time.monotonic() - began_s:.2f} s")


def measure_large_walk(scratch: Path) -> None:
    """Report the server's peak memory while a program looks at 100,000 files of that store."""
    volume = StoredVolume(scratch / "library")
    with running(volume):
        directories = [str(volume.data / str(group)) for group in range(0, LIBRARY_DIRECTORIES, 10)]
        count = subprocess.check_output(["find", *directories, "-size", "10000c"]).count(b"\n")
        report(volume, f"{count} files: {volume.measure_cpu_s():.1f} CPU s, {describe_peak_memory(volume)}")


STEPS: Final[dict[str, Callable[[Path], None]]] = {
    "fill": fill,
    "read": measure_read,
    "start": measure_start,
    "latency": measure_latency,
    "renames": measure_renames,
    "idle": measure_idle,
    "pressure": measure_pressure,
    "scatter": measure_scatter,
    "suites": run_suites,
    "growth": measure_growth,
    "library": measure_large_start,
    "walk": measure_large_walk,
}


def main() -> None:
    """Run the steps that the command line names."""
    enter_mount_namespace()
    for step in sys.argv[2:]:
        print(f"{step}: load average {os.getloadavg()[0]:.1f}", flush=True)
        STEPS[step](Path(sys.argv[1]).resolve())


if __name__ == "__main__":
    main()
