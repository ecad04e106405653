"""An hour of real nodes under random faults, while silent connections crowd the gateway: `make soak`.

Three computers keep two replicas each of a site and of a program; a fourth has the gateway, through which both are asked five times a
second. One computer at a time is struck, and only while each service has a replica on another one: so no request may fail. The
gateway's node and the first of the three are never started again, and their memory has to stay flat.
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
from _cluster_group import LATE_S, Asker, Fleet
from computers import Computer, deploy, located
from patience import eventually

from colla.environments.runtime import raise_open_files

SERVICES = ("site", "program")
PROGRAM = ("sh", "-c", 'exec python3 -m http.server --bind 127.0.0.1 "$PORT"')
ASK_EVERY_S = 0.2
SILENT = 1200
SILENT_EVERY_S = 20.0
FAULT_S, CALM_S = (2.0, 25.0), (10.0, 30.0)
KILLS = {
    "node killed": "colla.node",
    "environments killed": "colla.environments",
    "program killed": "http.server",
}
"""By a word in the commands of the processes."""
NODE_LIVES_ON = ("frozen", "environments killed", "program killed")
FAULTS = (*NODE_LIVES_ON, "node killed", "power failure", "goodbye")
BACK_WITHIN_S = 180.0
WEIGH_EVERY_S = 5.0
GROWTH_MAX = 1.05
"""Of a node's memory from the second quarter of the time to the last; in the first, caches fill."""


async def crowd(gateway: str) -> None:
    """Open connections that say nothing, wave after wave."""
    host, _, port = gateway.rpartition(":")
    while True:
        writers = [(await asyncio.open_connection(host, int(port)))[1] for _ in range(SILENT)]
        await asyncio.sleep(SILENT_EVERY_S)
        for writer in writers:
            writer.close()


async def weigh(computer: Computer, weights_mb: list[float]) -> None:
    """Note the memory that is the node's own: the system drops pages of files as it likes."""
    assert computer.process is not None
    node = psutil.Process(computer.process.pid)
    while True:
        memory = node.memory_info()
        weights_mb.append((memory.rss - memory.shared) / 1e6)
        await asyncio.sleep(WEIGH_EVERY_S)


async def whole(fleet: Fleet) -> bool:
    """Whether each service runs on two computers at least."""
    return all([len(await located(fleet.door, name)) >= 2 for name in SERVICES])


async def strike(fleet: Fleet, victim: Computer, fault: str, for_s: float) -> None:
    """Let it happen, and be over after so long."""
    processes = await asyncio.to_thread(victim.marked)
    if fault == "power failure":
        await fleet.kill([victim.name])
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
    if fault not in NODE_LIVES_ON:
        await victim.up()
        fleet.on[victim.name] = victim
    await fleet.everybody_sees_everybody()


async def soak(fleet: Fleet, minutes: float, rng: Random) -> bool:
    """Whether all held."""
    await deploy(fleet.door, fleet.site("site"), "site", 2)
    await deploy(fleet.door, fleet.site("program"), "program", 2, environment="process", command=PROGRAM)
    await eventually(lambda: whole(fleet))
    weights: dict[Computer, list[float]] = {fleet.door: [], fleet.givers[0]: []}
    faults: Counter[str] = Counter()
    began_s = time.monotonic()
    site, program = (Asker(fleet.gateway, name, ASK_EVERY_S) for name in SERVICES)
    async with site, program, asyncio.TaskGroup() as beside:
        chores = [
            beside.create_task(work)
            for work in (crowd(fleet.gateway), *map(weigh, weights, weights.values()))
        ]
        while time.monotonic() - began_s < minutes * 60:
            victim = rng.choice(fleet.givers)
            fault = rng.choice(NODE_LIVES_ON if victim in weights else FAULTS)
            faults[fault] += 1
            at_s = time.monotonic() - began_s
            await asyncio.wait_for(strike(fleet, victim, fault, rng.uniform(*FAULT_S)), BACK_WITHIN_S)
            await asyncio.sleep(rng.uniform(*CALM_S))
            await eventually(lambda: whole(fleet), f"all is repaired after: {fault}")
            failed = sum(not one.good for one in site.asked + program.asked)
            memory = ", ".join(f"{found[-1]:.1f}" for found in weights.values())
            print(f"{at_s:6.0f} s  {victim.name}: {fault}; {failed} failed so far; {memory} MB", flush=True)
        for chore in chores:
            chore.cancel()
    asked = site.asked + program.asked
    bad = [one for one in asked if not one.good]
    took_s = [one.ended_s - one.sent_s for one in asked]
    print(f"{faults.total()} faults: {dict(faults)}")
    print(
        f"{len(bad)} of {len(asked)} requests failed; {sum(one > LATE_S for one in took_s)} took over {LATE_S:g} s, the longest {max(took_s):.1f} s"
    )
    for one in bad[:20]:
        print(f"  at {one.sent_s - began_s:.1f} s: {one.status} {one.error}")
    return all([is_flat(*each) for each in weights.items()]) and not bad  # noqa: C419 - each is told


def is_flat(computer: Computer, weights_mb: list[float]) -> bool:
    """Tell the medians of the four quarters of the time, and judge them."""
    count = len(weights_mb)
    quarters = [statistics.median(weights_mb[count * one // 4 : count * (one + 1) // 4]) for one in range(4)]
    log_bytes = (computer.home / "test.log").stat().st_size
    print(
        f"{computer.name}: {', '.join(f'{one:.1f}' for one in quarters)} MB by quarters; {log_bytes} bytes of log"
    )
    return quarters[3] <= quarters[1] * GROWTH_MAX


async def main() -> int:
    parser = argparse.ArgumentParser(prog="make soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1, help="of the faults")
    options = parser.parse_args()
    raise_open_files()
    fleet = Fleet(Path(tempfile.mkdtemp(prefix="colla-soak-")), "hashing", 3)
    print(f"The nodes' folders and logs stay in {fleet.base}.", flush=True)
    try:
        await fleet.begin()
        return 0 if await soak(fleet, max(1.0, options.minutes), Random(options.seed)) else 1
    finally:
        await fleet.end()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
