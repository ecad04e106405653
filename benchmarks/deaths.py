"""What people lose and how long they wait when the computer of a wiki dies; what a held write and a planned move cost.

    python benchmarks/deaths.py [--deaths 100] [--only consistent|available|writes|moves] [--quick]

Method. Three real nodes, each in a network namespace, run the demo's wiki (SQLite in WAL mode). Somebody writes through each gateway
and remembers what was confirmed. After a hundred more confirmations all processes of the writer's computer are killed in the midst of
it, and its seat and live folders are deleted. At every fourth death the two others lose power at the same moment, and what their seats
had written but not synced is undone. Then all notes are read from the successor, and the dead one comes back, empty. *Silence* lasts
until the next confirmation, of the deaths in which the others stayed on. `available` gets a fifth of the deaths, without power failures.

*Writes*: the writer's home is 20 ms away from the others, there and back. One client asks three services on that computer in turns: the
wiki keeping nothing, followed, and going by cuts. *Moves*: the longest time between two confirmations while the writer is drained.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from statistics import median

from msgspec.structs import replace

sys.path.insert(0, str(Path(__file__).parent.parent / "tests" / "support"))

import power
from notes import GIVES, Town, town_of, writer_dies

from colla.model.keeping import Writes
from colla.model.service import Keeps

PARTS = ("consistent", "available", "writes", "moves")
NOTES, ROUND_TRIP_S, WRITES, MOVES = 100, 0.02, 100, 10


async def deaths(town: Town, writes: Writes, count: int) -> None:
    await town.offer(Keeps(writes=writes))
    lost_s, silent_s, undone = [], [], 0
    for number in range(1, count + 1):
        with_seats = writes == "consistent" and number % 4 == 0
        death = await writer_dies(town, NOTES, with_seats=with_seats)
        lost_s += death.lost_s
        undone += death.undone
        silent_s += [] if with_seats else [death.silent_s]
        print(f"  {number}: {len(death.lost_s)} lost, silent for {death.silent_s:.1f} s", file=sys.stderr)
    print(
        f"{writes}: {count} deaths, {len(town.confirmed) + len(lost_s)} confirmed, {len(lost_s)} lost "
        f"({max(lost_s, default=0):.2f} s of writes at most); {undone} unsynced writes to disks undone; "
        f"silence {median(silent_s):.1f} s, at most {max(silent_s):.1f} s"
    )
    if max(lost_s, default=0) > 0.5 or (lost_s and writes == "consistent"):
        raise RuntimeError("The promise was broken.")


async def held_writes(town: Town) -> None:
    writer, *others = town.computers
    await writer.ask(lambda client: client.contribute(replace(GIVES, labels=(("runs", "it"),))))
    town.network.join_slowly(ROUND_TRIP_S)
    town.network.cut([writer.name])
    kinds = {"free": (None, "WAL"), "followed": (Keeps(), "WAL"), "cuts": (Keeps(), "DELETE")}
    for name, (keeps, journal) in kinds.items():
        await town.offer(keeps, name, env={"JOURNAL": journal}, labels={"runs": "it"})
        await town.got(writer, "/", name)
        assert keeps is None or await town.writer(3, name) is writer
    for where, at in (("its own gateway", writer), ("another home's", others[0])):
        took_ms: dict[str, list[float]] = {name: [] for name in kinds}
        for number in range(WRITES):
            for name, times in took_ms.items():
                began_s = time.monotonic()
                answer = await town.ask(at, "POST", "/", name, data=f"Note {number} through {where}.")
                times.append(1000 * (time.monotonic() - began_s))
                assert answer.status == 200, answer
                await asyncio.sleep(ROUND_TRIP_S)  # The slower seat's work is not that of the next write.
        print(
            f"a write through {where}:",
            ", ".join(f"{name} {median(ms):.1f} ms" for name, ms in took_ms.items()),
        )


async def moves(town: Town) -> None:
    await town.offer(Keeps())
    silent_s = []
    for _ in range(MOVES):
        writer, before = await town.writer(3), len(town.confirmed)
        async with town.writing(town.beside(writer)[:1]):
            await town.more(5)
            await writer.ask(lambda client: client.contribute(replace(GIVES, draining=True)))
            await town.data(writer, lambda data, old=writer.name: data.holder not in ("", old))
            await town.more(5)
        silent_s.append(max(late - early for early, late in pairwise(list(town.confirmed.values())[before:])))
        await writer.ask(lambda client: client.contribute(GIVES))
    print(
        f"{MOVES} moves, {len(await town.lost(writer))} lost; silence {median(silent_s):.1f} s, at most {max(silent_s):.1f} s"
    )


async def measure(base: Path, part: str, count: int) -> None:
    async with town_of(base, 3, mains=part == "consistent") as town:
        if part == "consistent":
            await deaths(town, "consistent", count)
        elif part == "available":
            await deaths(town, "available", max(1, count // 5))
        else:
            await (held_writes if part == "writes" else moves)(town)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--deaths", type=int, default=100)
    parser.add_argument("--only", choices=PARTS, nargs="+", default=PARTS)
    parser.add_argument("--quick", action="store_true", help="five deaths")
    options = parser.parse_args()
    if power.LACKING:
        parser.error(power.LACKING)
    os.environ["COLLA_PORT_MAPPING"] = "off"
    for part in options.only:
        with tempfile.TemporaryDirectory() as folder:
            asyncio.run(measure(Path(folder), part, 5 if options.quick else options.deaths))


if __name__ == "__main__":
    main()
