"""Measures traffic and propagation time for groups of 10 to 1,000 nodes.

Each size is one simulation. All hosts start at once, as after a power outage, which causes the highest
traffic that a group can have. An idle period, a period of changes and some crashes follow. The numbers come
from the simulator and from node events, not from any node's own statistics.

Beyond the largest simulated size, values are extrapolated with a power law fitted to the three largest sizes
(least squares on logarithms). Extrapolated tables are labeled as such.
"""

from __future__ import annotations

import gc
import math
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from colla.cli.command import Here
from colla.core.contract.effects import Effect, Notify, Send
from colla.core.contract.views import Election
from colla.model.ids import NodeId
from colla.sim.computer import Computer, Observer
from colla.sim.group import SimGroup, gather
from lab.experiment import Options, carry_out, declare, heading, show
from lab.results import (
    COLOURS,
    Cell,
    Table,
    figure,
    mean,
    quantile,
    write_csv,
    write_json,
    write_markdown,
)

ITERATION_S = 20.0
"""The length of one of the paper's iterations, in which every periodic mechanism runs once."""
MEET_WITHIN_S = 300.0
SETTLE_S = 60.0
"""The wait before measuring. Unused links are closed after half of this time."""
IDLE_ITERATIONS = 3
ACTIVE_ITERATIONS = 3
CHANGE_EVERY_S = 5.0
KNOWN_WITHIN_S = 60.0
SERVICES_AT_FIRST = 3
REPLICAS = 3
CRASHES = 3
LOOK_EVERY_S = 0.02
PAGE_BYTES = 4096
SIZES = (10, 20, 50, 100, 200, 500, 1000)
FITTED = 3
BEYOND = (2_000, 5_000, 10_000)


class Size(msgspec.Struct, frozen=True):
    """An experiment case: a group of `nodes` nodes, each with its own host and member."""

    nodes: int
    election: Election
    seed: int

    @property
    def key(self) -> str:
        return f"{self.election}/{self.nodes}/{self.seed}"


class Traffic(msgspec.Struct, frozen=True):
    """The mean messages and bytes that a node sends per iteration, and the messages of the busiest node."""

    messages: float
    bytes: float
    messages_max: float


class Cost(msgspec.Struct, frozen=True):
    """The measurements for one group size.

    Times are virtual seconds, except `cpu_s`, the simulator's CPU time.
    """

    nodes: int
    election: str
    meeting_s: float
    """The time from starting all hosts until every node saw every other node online."""
    meeting: Traffic
    """The traffic during discovery, in total rather than per iteration."""
    idle: Traffic
    active: Traffic
    changes_s: tuple[float, ...]
    """For each service creation, the time from the request until every node's catalog contained it."""
    first_known_s: tuple[float, ...]
    """For each crash, the time until the first node reported the crashed node offline."""
    all_known_s: tuple[float, ...]
    """For each crash, the time until the last node reported the crashed node offline."""
    false_absences: int
    """The number of reports that a node was offline while it was up."""
    virtual_s: float
    processor_s: float
    memory_bytes: int

    @property
    def node_hours(self) -> float:
        return self.nodes * self.virtual_s / 3600


class Ears(Observer):
    """An observer that counts the messages each node sends, and records its reports of offline nodes."""

    def __init__(self, group: SimGroup) -> None:
        self._group = group
        self.sent: dict[str, int] = {}
        self.absences: list[tuple[float, str, NodeId]] = []
        self.false_absences = 0
        group.observers.append(self)

    def performed(self, computer: Computer, effect: Effect) -> None:
        if isinstance(effect, Send):
            self.sent[computer.name] = self.sent.get(computer.name, 0) + 1
        elif isinstance(effect, Notify) and effect.notice.kind == "node_absent":
            self.absences.append((self._group.world.now_s, computer.name, effect.notice.node))
            self.false_absences += self._group.of(effect.notice.node).up

    def traffic(self, call: Callable[[], object], iterations: float) -> Traffic:
        """Run `call` and return the traffic sent during it, averaged per node and over `iterations`
        iterations.
        """
        network, nodes = self._group.network, len(self._group.computers)
        before = network.bytes
        self.sent.clear()
        call()
        share = 1 / (nodes * iterations)
        return Traffic(
            sum(self.sent.values()) * share,
            (network.bytes - before) * share,
            max(self.sent.values(), default=0) / iterations,
        )


def measure(case: Size) -> Cost:
    """Simulate one group size through startup, idling, changes and crashes, and return the measurements."""
    memory, began_s = _resident_bytes(), time.process_time()
    group = SimGroup(case.seed, case.election)
    gather(group, case.nodes)
    ears = Ears(group)
    on_s = group.world.now_s
    meeting = ears.traffic(lambda: meet(group), 1.0)
    meeting_s = group.world.now_s - on_s
    group.run(SETTLE_S)
    for number in range(SERVICES_AT_FIRST):
        group.deploy(f"s{number}", REPLICAS, at=group[number % case.nodes])
    group.run(SETTLE_S)
    idle = ears.traffic(lambda: group.run(IDLE_ITERATIONS * ITERATION_S), IDLE_ITERATIONS)
    changes: list[float] = []
    active = ears.traffic(lambda: _change(group, changes), ACTIVE_ITERATIONS)
    crashes = [crash(group, ears, number) for number in range(CRASHES)]
    gc.collect()
    return Cost(
        nodes=case.nodes,
        election=case.election,
        meeting_s=meeting_s,
        meeting=meeting,
        idle=idle,
        active=active,
        changes_s=tuple(changes),
        first_known_s=tuple(first for first, _ in crashes),
        all_known_s=tuple(last for _, last in crashes),
        false_absences=ears.false_absences,
        virtual_s=group.world.now_s,
        processor_s=time.process_time() - began_s,
        memory_bytes=max(0, _resident_bytes() - memory),
    )


def meet(group: SimGroup) -> None:
    """Start all hosts, and run until every node sees every other node online."""
    for computer in group.computers:
        computer.start()
    waiting = list(group.computers)

    def met() -> bool:
        while waiting and len(waiting[-1].core.presence.present()) == len(group.computers):
            waiting.pop()
        return not waiting

    group.until(met, MEET_WITHIN_S, "everybody knows of everybody")


def _change(group: SimGroup, changes: list[float]) -> None:
    """Create, scale, deactivate or remove a service every few seconds, adding creation times to `changes`."""
    rng = group.world.random("people")
    until_s = group.world.now_s + ACTIVE_ITERATIONS * ITERATION_S
    number = 0
    while group.world.now_s < until_s:
        next_s = group.world.now_s + CHANGE_EVERY_S
        computer = rng.choice(group.computers)
        services = list(group.services)
        match number % 4:
            case 0:
                changes.append(create(group, computer, f"a{number}"))
            case 1:
                group.scale(rng.choice(services), rng.randint(1, 2 * REPLICAS))
            case 2:
                group.set_active(rng.choice(services), False)
            case _:
                service = rng.choice(services)
                group.eliminate(service)
                del group.services[service]
        number += 1
        group.run(max(0.0, next_s - group.world.now_s))


def create(group: SimGroup, computer: Computer, name: str) -> float:
    """Create a service, and return the virtual seconds until every node knows it, or infinity on timeout."""
    creation = group.creation(name, computer, REPLICAS)
    computer.put_object(creation.specification.object, creation.specification.object_bytes)
    asked = computer.ask(creation)
    waiting = [one for one in group.computers if one.up]

    def known() -> bool:
        while waiting and waiting[-1].core.catalogue.by_name(name) is not None:
            waiting.pop()
        return not waiting

    took_s = group.world.run_until(known, KNOWN_WITHIN_S, LOOK_EVERY_S)
    group.until(lambda: asked.answered, KNOWN_WITHIN_S, "the change was acknowledged")
    existing = computer.core.catalogue.by_name(name)
    if took_s is None or existing is None:
        return float("inf")
    group.services[existing.id] = name
    return took_s


def crash(group: SimGroup, ears: Ears, number: int) -> tuple[float, float]:
    """Power off a random host, and return the seconds until the first and the last node reported it offline.

    A time is infinite if that report did not come in time. `number` selects the random stream.
    """
    rng = group.world.random(f"crash/{number}")
    group.run(rng.uniform(0.0, 2.0))
    victim = rng.choice([one for one in group.computers if one.up])
    began_s, before = group.world.now_s, len(ears.absences)
    victim.power_off()
    wanted = {one.name: None for one in group.computers if one.up}
    heard: dict[str, float] = {}
    seen = before

    def known() -> bool:
        nonlocal seen
        for at_s, name, node in ears.absences[seen:]:
            if node == victim.node:
                heard.setdefault(name, at_s - began_s)
        seen = len(ears.absences)
        return len(heard) >= len(wanted)

    took_s = group.world.run_until(known, KNOWN_WITHIN_S, LOOK_EVERY_S)
    last_s = float("inf") if took_s is None else max(heard.values())
    return min(heard.values(), default=float("inf")), last_s


def _resident_bytes() -> int:
    """Return this process's resident memory in bytes, or 0 where `/proc` is not available."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * PAGE_BYTES
    except OSError:
        return 0


# -- result tables and figure
# ---------------------------------------------------------------------------------


Value = Callable[[Cost], float]

GROWING: tuple[tuple[str, Value], ...] = (
    ("messages idle", lambda cost: cost.idle.messages),
    ("KiB idle", lambda cost: cost.idle.bytes / 1024),
    ("messages active", lambda cost: cost.active.messages),
    ("KiB active", lambda cost: cost.active.bytes / 1024),
    ("busiest node, active", lambda cost: cost.active.messages_max),
)
"""The traffic metrics, per node and iteration, with their column names."""


def cost_table(costs: Sequence[Cost]) -> Table:
    """Return the messages and bytes sent per node and iteration, for each election and group size."""
    rows: list[tuple[Cell, ...]] = []
    for cost in costs:
        growing = [value(cost) for _, value in GROWING]
        rows.append((cost.election, cost.nodes, *growing, cost.meeting.messages, cost.meeting.bytes / 1024))
    columns = (
        "election",
        "nodes",
        *(name for name, _ in GROWING),
        "messages to meet",
        "KiB to meet",
    )
    title = f"Cost: sent per node, in one iteration of {ITERATION_S:g} s; to meet: all that it takes after a power cut"
    return Table(title, columns, tuple(rows))


def speed_table(costs: Sequence[Cost]) -> Table:
    """Return the propagation and crash detection times, and the simulator's own CPU and memory use."""
    rows: list[tuple[Cell, ...]] = []
    for cost in costs:
        rows.append(
            (
                cost.election,
                cost.nodes,
                cost.meeting_s,
                quantile(cost.changes_s, 0.5),
                quantile(cost.changes_s, 1.0),
                mean(cost.first_known_s),
                quantile(cost.all_known_s, 1.0),
                cost.false_absences,
                cost.node_hours,
                cost.memory_bytes / 2**20,
                cost.processor_s,
                cost.virtual_s / cost.processor_s if cost.processor_s else math.nan,
            )
        )
    columns = (
        "election",
        "nodes",
        "all met, s",
        "change at all, median s",
        "change at all, longest s",
        "crash noticed, mean s",
        "crash known to all, longest s",
        "false absences",
        "node-hours",
        "simulation, MiB",
        "processor, s",
        "× real time",
    )
    return Table("Speed: how soon news is everywhere, and what the simulation took", columns, tuple(rows))


def growth_table(costs: Sequence[Cost]) -> Table:
    """Return the exponent with which each traffic metric grows with group size, and extrapolations to larger
    groups.
    """
    rows: list[tuple[Cell, ...]] = []
    for election in dict.fromkeys(cost.election for cost in costs):
        of = sorted((cost for cost in costs if cost.election == election), key=lambda cost: cost.nodes)
        for name, value in (*GROWING, ("messages to meet", lambda cost: cost.meeting.messages)):
            power, at = fit([(cost.nodes, value(cost)) for cost in of[-FITTED:]])
            rows.append((election, name, power, *(at(nodes) for nodes in BEYOND)))
    columns = ("election", "per node and iteration", "grows as nodes to the power", *map(str, BEYOND))
    return Table(
        f"Beyond {max((c.nodes for c in costs), default=0)} nodes: extrapolated", columns, tuple(rows)
    )


def fit(points: Sequence[tuple[float, float]]) -> tuple[float, Callable[[float], float]]:
    """Fit a power law to (x, y) points, and return its exponent and a function that predicts y from x.

    Both give NaN unless there are at least two positive, finite points with different x.
    """
    known = [(math.log(x), math.log(y)) for x, y in points if x > 0 and y > 0 and math.isfinite(y)]
    if len(known) < 2:
        return math.nan, lambda x: math.nan
    middle_x, middle_y = mean([x for x, _ in known]), mean([y for _, y in known])
    width = sum((x - middle_x) ** 2 for x, _ in known)
    if not width:
        return math.nan, lambda x: math.nan
    power = sum((x - middle_x) * (y - middle_y) for x, y in known) / width
    return power, lambda x: math.exp(middle_y + power * (math.log(x) - middle_x))


def tables(costs: Sequence[Cost]) -> dict[str, Table]:
    """Return all result tables, keyed by their file names without extension."""
    return {"cost": cost_table(costs), "speed": speed_table(costs), "growth": growth_table(costs)}


def draw(path: Path, costs: Sequence[Cost]) -> None:
    """Plot messages, bytes, propagation time and simulator cost by group size, and write `path` as PNG and
    SVG.
    """
    panels: tuple[tuple[str, tuple[tuple[str, Value], ...]], ...] = (
        (
            "messages per node and iteration",
            (("idle", lambda c: c.idle.messages), ("active", lambda c: c.active.messages)),
        ),
        (
            "KiB per node and iteration",
            (("idle", lambda c: c.idle.bytes / 1024), ("active", lambda c: c.active.bytes / 1024)),
        ),
        (
            "seconds until all know",
            (
                ("of a change", lambda c: quantile(c.changes_s, 0.5)),
                ("of a crash", lambda c: quantile(c.all_known_s, 1.0)),
            ),
        ),
        (
            "the simulation itself",
            (
                ("MiB of memory", lambda c: c.memory_bytes / 2**20),
                ("seconds of a processor", lambda c: c.processor_s),
            ),
        ),
    )
    elections = tuple(dict.fromkeys(cost.election for cost in costs))
    with figure(path, 2, 2, width_in=8.0, height_in=6.0) as (_, axes):
        for place, (title, lines) in zip(axes.flat, panels, strict=True):
            for number, (label, value) in enumerate(lines):
                for election, style in zip(elections, ("-", "--"), strict=False):
                    of = [cost for cost in costs if cost.election == election]
                    place.plot(
                        [cost.nodes for cost in of],
                        [value(cost) for cost in of],
                        style,
                        marker="o",
                        markersize=3,
                        color=COLOURS[number],
                        label=f"{label}, {election}",
                    )
            place.set(xscale="log", yscale="log" if place is axes.flat[-1] else "linear", title=title)
            if place is not axes.flat[-1]:
                place.set_ylim(bottom=0)
            sizes = sorted(dict.fromkeys(cost.nodes for cost in costs))
            place.set_xticks(sizes, [str(size) for size in sizes], minor=False)
            place.set_xticks([], minor=True)
            place.legend(fontsize=7)


async def scale(
    here: Here,
    options: Options,
    nodes: Annotated[
        list[int] | None,
        typer.Option("--nodes", "-n", min=2, help="A size; may be given several times. Default: 10 to 1000."),
    ] = None,
    election: Annotated[list[Election] | None, typer.Option("--election", help="Only this election.")] = None,
    out: Annotated[
        Path, typer.Option("--out", file_okay=False, help="The folder for results, tables and the figure.")
    ] = Path("colla-scale"),
) -> None:
    """Measure traffic, propagation time and simulator cost for groups of increasing size.

    For each size, all nodes start at once. An idle period, a period of changes and three crashes follow. A
    thousand nodes need several GiB of memory and half an hour of CPU time, so use --processes 1 for that
    size.
    """
    sizes = sorted(dict.fromkeys(nodes or SIZES))
    cases = [Size(count, one, options.seed) for count in sizes for one in election or Election]
    kept = out / "scale.jsonl"
    outcome = await carry_out(here, options, "sizes", cases, measure, Cost, heading("scale", {}), kept)
    costs = [cost for _, cost in outcome.results]
    made = tables(costs)
    for name, table in made.items():
        write_csv(out / f"{name}.csv", table)
    write_json(out / "scale.json", costs)
    write_markdown(out / "scale.md", made.values())
    draw(out / "scale", costs)
    show(here, made)
    here.out.note(
        f"Written to {out}: tables as CSV and Markdown, everything as JSON, the figure as PNG and SVG."
    )


def add(app: typer.Typer) -> None:
    """Register the `scale` command."""
    declare(app, "scale --nodes 10 --nodes 50", "scale --election hashing --processes 1")(scale)
