"""Measures the failure detector on a lossy network: crash detection time and false positives.

Each group has 30 nodes with all agents. 5 % of packets are lost. Latency is 20 ms plus random jitter with a
mean of 100 ms (about one packet in seven takes over 200 ms), so packets are reordered. In the stall cases no
node ever stops, but every few seconds some process pauses for up to two seconds, so any offline report is a
false positive.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from colla.cli.command import Here
from colla.core.contract.views import Election
from colla.model.errors import CollaError
from colla.sim.group import SimGroup, gather
from colla.sim.network import Line
from lab.experiment import Options, carry_out, declare, heading, show
from lab.results import Table, mean, quantile
from lab.scale import KNOWN_WITHIN_S, SETTLE_S, Ears, crash, meet

NODES = 30
BAD = Line(delay_s=0.010, jitter_s=0.050, loss=0.025)
"""The profile of each host's connection. A packet crosses two of them."""
CRASHES_PER_WORLD = 10
RETURNED_S = 20.0
HOURS_PER_WORLD = 1.0
"""The node-hours of one stall case, which is two minutes with 30 nodes."""
STALL_EVERY_S = 3.0
STALL_S = (0.2, 2.0)


class Watch(msgspec.Struct, frozen=True):
    """An experiment case: ten crashes (`kind` "crash"), or one node-hour of process pauses (`kind`
    "stalls").
    """

    kind: str
    seed: int

    @property
    def key(self) -> str:
        return f"{self.kind}/{self.seed}"


class Seen(msgspec.Struct, frozen=True):
    """The measurements of one case.

    `detection_s` holds, per crash, the seconds until all nodes had detected it.
    """

    known_s: tuple[float, ...]
    false_absences: int
    node_hours: float


def watch(case: Watch) -> Seen:
    """Simulate one group on a lossy network, and return its crash detection times and false positives."""
    group = SimGroup(case.seed, Election.HASHING, line=BAD)
    gather(group, NODES)
    ears = Ears(group)
    meet(group)
    group.run(SETTLE_S)
    before, began_s = ears.false_absences, group.world.now_s
    known = _crashes(group, ears) if case.kind == "crash" else _stalls(group)
    hours = NODES * (group.world.now_s - began_s) / 3600
    return Seen(known, ears.false_absences - before, hours)


def _crashes(group: SimGroup, ears: Ears) -> tuple[float, ...]:
    known = []
    for number in range(CRASHES_PER_WORLD):
        known.append(crash(group, ears, number)[1])
        for computer in group.computers:
            computer.start()
        group.run(RETURNED_S)
    return tuple(known)


def _stalls(group: SimGroup) -> tuple[float, ...]:
    rng = group.world.random("stalls")
    until_s = group.world.now_s + HOURS_PER_WORLD * 3600 / NODES
    while group.world.now_s < until_s:
        group.run(rng.expovariate(1 / STALL_EVERY_S))
        rng.choice(group.computers).stall(rng.uniform(*STALL_S))
    return ()


async def presence(
    here: Here,
    options: Options,
    crashes: Annotated[int, typer.Option("--crashes", min=0, help="How many plugs to pull.")] = 200,
    hours: Annotated[
        int, typer.Option("--hours", min=0, help="How many node-hours in which nobody stops.")
    ] = 10,
    out: Annotated[Path, typer.Option("--out", file_okay=False, help="The folder for results.")] = Path(
        "colla-presence"
    ),
) -> None:
    """Measure crash detection time and false positives of the failure detector on a lossy network.

    Each group has 30 nodes, 5 % of packets are lost, and processes pause for up to two seconds. Exits with an
    error if a node that only paused was reported offline.
    """
    cases = [Watch("crash", options.seed + number) for number in range(crashes // CRASHES_PER_WORLD)]
    cases += [Watch("stalls", options.seed + number) for number in range(int(hours / HOURS_PER_WORLD))]
    kept = out / "presence.jsonl"
    outcome = await carry_out(here, options, "groups", cases, watch, Seen, heading("presence", {}), kept)
    known = [took_s for _, seen in outcome.results for took_s in seen.known_s]
    quiet = [seen for case, seen in outcome.results if case.kind == "stalls"]
    false = sum(seen.false_absences for seen in quiet)
    row = (
        len(known),
        mean(known),
        *(quantile(known, at) for at in (0.5, 0.99, 1.0)),
        sum(took_s > KNOWN_WITHIN_S for took_s in known),
        sum(seen.node_hours for seen in quiet),
        false,
    )
    columns = ("crashes", "known to all after s, mean", "p50", "p99", "longest", "too late")
    table = Table("Presence on bad lines", (*columns, "hours with stalls", "false absences"), (row,))
    show(here, {"presence": table})
    if false:
        raise CollaError("violated", f"{false} times somebody who ran was called absent.")


def add(app: typer.Typer) -> None:
    """Register the `presence` command."""
    declare(app, "presence", "presence --crashes 0 --hours 100")(presence)
