"""`make soak`: run real nodes for an hour under random faults while idle connections flood the gateway.

Three nodes run two replicas each of a static site and of a program. A fourth node runs the gateway, through
which both services are requested five times a second. Faults hit one node at a time, and only while each
service has a replica on another node, so no request may fail. The gateway node and the first worker are never
restarted, and their memory use must stay flat.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random

import psutil
from _cluster_group import LATE_S, BenchmarkCluster, LoadGenerator
from real_nodes import RealNode, deploy, get_replica_locations
from waiting import eventually

from colla.platforms.processes import raise_open_file_limit

SERVICES = ("site", "program")
PROGRAM = ("sh", "-c", 'exec python3 -m http.server --bind 127.0.0.1 "$PORT"')
REQUEST_INTERVAL_S = 0.2
IDLE_CONNECTIONS = 1200
IDLE_WAVE_S = 20.0
FAULT_S, CALM_S = (2.0, 25.0), (10.0, 30.0)
KILLS = {
    "node killed": "colla.node",
    "environments killed": "colla.environments",
    "program killed": "http.server",
}
"""For each fault, a word in the command line of the processes to kill."""
NODE_SURVIVES = ("frozen", "environments killed", "program killed")
FAULTS = (*NODE_SURVIVES, "node killed", "power failure", "goodbye")
RECOVERY_TIMEOUT_S = 180.0
MEMORY_SAMPLE_INTERVAL_S = 5.0
GROWTH_MAX = 1.05
"""The allowed memory growth from the second quarter of the run to the last. Caches fill in the first."""


async def open_idle_connections(gateway: str) -> None:
    """Open waves of connections that never send anything."""
    host, _, port = gateway.rpartition(":")
    while True:
        writers = [(await asyncio.open_connection(host, int(port)))[1] for _ in range(IDLE_CONNECTIONS)]
        await asyncio.sleep(IDLE_WAVE_S)
        for writer in writers:
            writer.close()


async def sample_memory(node: RealNode, samples_mb: list[float]) -> None:
    """Sample the node's private memory. File-backed pages are excluded because the kernel may drop them."""
    assert node.process is not None
    process = psutil.Process(node.process.pid)
    while True:
        memory = process.memory_info()
        samples_mb.append((memory.rss - memory.shared) / 1e6)
        await asyncio.sleep(MEMORY_SAMPLE_INTERVAL_S)


async def is_replicated(cluster: BenchmarkCluster) -> bool:
    """Return whether each service runs on at least two nodes."""
    return all([len(await get_replica_locations(cluster.gateway_node, name)) >= 2 for name in SERVICES])


async def inject_fault(cluster: BenchmarkCluster, victim: RealNode, fault: str, for_s: float) -> None:
    """Inject a fault into `victim` and undo it after `for_s` seconds."""
    processes = await asyncio.to_thread(victim.find_processes)
    if fault == "power failure":
        await cluster.kill([victim.name])
    elif fault == "goodbye":
        assert await victim.stop() == 0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if fault == "frozen":
                process.suspend()
            elif KILLS.get(fault) in process.cmdline():
                process.kill()
    await asyncio.sleep(for_s)
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.resume()
    if fault not in NODE_SURVIVES:
        await victim.up()
        cluster.online[victim.name] = victim
    await cluster.wait_until_connected()


async def soak(cluster: BenchmarkCluster, minutes: float, rng: Random) -> bool:
    """Run the soak test and return whether it passed."""
    await deploy(cluster.gateway_node, cluster.create_site("site"), "site", 2)
    await deploy(
        cluster.gateway_node,
        cluster.create_site("program"),
        "program",
        2,
        environment="process",
        command=PROGRAM,
    )
    await eventually(lambda: is_replicated(cluster))
    memory_samples: dict[RealNode, list[float]] = {cluster.gateway_node: [], cluster.workers[0]: []}
    faults: Counter[str] = Counter()
    began_s = time.monotonic()
    site, program = (LoadGenerator(cluster.gateway, name, REQUEST_INTERVAL_S) for name in SERVICES)
    async with site, program, asyncio.TaskGroup() as beside:
        background_tasks = [
            beside.create_task(work)
            for work in (
                open_idle_connections(cluster.gateway),
                *map(sample_memory, memory_samples, memory_samples.values()),
            )
        ]
        while time.monotonic() - began_s < minutes * 60:
            victim = rng.choice(cluster.workers)
            fault = rng.choice(NODE_SURVIVES if victim in memory_samples else FAULTS)
            faults[fault] += 1
            at_s = time.monotonic() - began_s
            await asyncio.wait_for(
                inject_fault(cluster, victim, fault, rng.uniform(*FAULT_S)), RECOVERY_TIMEOUT_S
            )
            await asyncio.sleep(rng.uniform(*CALM_S))
            await eventually(lambda: is_replicated(cluster), f"repair after: {fault}")
            failed = sum(not one.succeeded for one in site.results + program.results)
            memory = ", ".join(f"{found[-1]:.1f}" for found in memory_samples.values())
            print(f"{at_s:6.0f} s  {victim.name}: {fault}; {failed} failed so far; {memory} MB", flush=True)
        for task in background_tasks:
            task.cancel()
    asked = site.results + program.results
    bad = [one for one in asked if not one.succeeded]
    took_s = [one.ended_s - one.sent_s for one in asked]
    print(f"{faults.total()} faults: {dict(faults)}")
    print(
        f"{len(bad)} of {len(asked)} requests failed; {sum(one > LATE_S for one in took_s)} took over "
        f"{LATE_S:g} s, the longest {max(took_s):.1f} s"
    )
    for one in bad[:20]:
        print(f"  at {one.sent_s - began_s:.1f} s: {one.status} {one.error}")
    return all([is_flat(*each) for each in memory_samples.items()]) and not bad  # noqa: C419 - each is told


def is_flat(node: RealNode, samples_mb: list[float]) -> bool:
    """Print the median memory use in each quarter of the run, and return whether it stayed flat."""
    count = len(samples_mb)
    quarters = [statistics.median(samples_mb[count * one // 4 : count * (one + 1) // 4]) for one in range(4)]
    log_bytes = (node.home / "test.log").stat().st_size
    print(
        f"{node.name}: {', '.join(f'{one:.1f}' for one in quarters)} MB by quarters; {log_bytes} bytes of log"
    )
    return quarters[3] <= quarters[1] * GROWTH_MAX


async def main() -> int:
    parser = argparse.ArgumentParser(prog="make soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1, help="the random seed of the faults")
    options = parser.parse_args()
    raise_open_file_limit()
    cluster = BenchmarkCluster(Path(tempfile.mkdtemp(prefix="colla-soak-")), "hashing", 3)
    print(f"The nodes' data directories and logs are kept in {cluster.base}.", flush=True)
    try:
        await cluster.start()
        return 0 if await soak(cluster, max(1.0, options.minutes), Random(options.seed)) else 1
    finally:
        await cluster.close()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
