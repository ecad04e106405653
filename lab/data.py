"""Experiments on stateful services: random faults aimed at primary election, and failover time.

    make chaos-volumes ARGS="--count 20000 --budget 1h"
    python -m lab failover
"""

from __future__ import annotations

import gc
import multiprocessing
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from random import Random
from typing import Annotated, get_args

import msgspec
import typer
from msgspec.structs import replace

from colla.cli.command import Here
from colla.core.contract.views import Election
from colla.model.keeping import Writes
from colla.sim import scenario_acts as acts
from colla.sim.consistency import watch
from colla.sim.environment import Behaviour
from colla.sim.scenario import FirstService, NodeGives, Outcome, Play, Scenario, play_out
from colla.sim.scenario_acts import AnyAct, Blow, Moment
from colla.sim.seats import Habit
from lab.chaos import LINES, RUN, Hunt, Seed, hunt
from lab.experiment import Options, carry_out, declare, heading, show
from lab.results import Table, quantile

SERVICE = "notes"
NODES_WEIGHTS = {2: 8, 3: 18, 4: 3, 5: 1}
BLOWS_WEIGHTS: dict[Blow, int] = {
    "power-off": 5,
    "kill": 3,
    "suspend": 3,
    "cut": 4,
    "mute": 1,
    "deaf": 1,
    "full-disk": 1,
}
SPANS_WEIGHTS = {(0.0, 0.1): 2, (0.1, 3.0): 3, (3.0, 6.0): 4, (9.5, 12.0): 1}
"""The weighted ranges of seconds between faults: at once, within the lease, during failover, and while
unreachable voters are being removed.
"""
HASTY: dict[str, float | int] = {
    "presence.silence_s": 1.5,
    "presence.refutation_s": 0.3,
    "keeping.vote_s": 2.5,
    "keeping.gather_s": 5.0,
    "keeping.trouble_s": 3.0,
}
"""Timeouts that safety must not depend on.

When nodes declare each other offline before a lease expires, primaries and voter sets change far more often.
"""
HASTY_SPANS_WEIGHTS = {(0.0, 0.1): 2, (0.1, 2.5): 4, (2.5, 5.0): 4}
SEEDS_OF_A_GROUP = 10
"""This many consecutive seeds share one initial group, so that a campaign forms it only once."""
LAST_FAULT_S = 13.0
WHOLE_EVERY = 25
"""One group in this many also runs the checks that are not about volumes."""
STARTS_IN_HALF_A_SECOND = Behaviour(prepare_s=0.05, ready_s=0.45, jitter=0.0)


def writes_of(seed: int) -> Writes:
    """Return the volume consistency mode for a seed: `consistent` for two groups in three, otherwise
    `available`.
    """
    return "available" if seed // SEEDS_OF_A_GROUP % 3 == 2 else "consistent"


def beginning(number: int) -> Scenario:
    """Return the scenario, without actions, that defines the initial group with this number and its
    service.
    """
    rng = Random(f"data/group/{number}")
    count = rng.choices([*NODES_WEIGHTS], [*NODES_WEIGHTS.values()])[0]
    service = FirstService(
        name=SERVICE,
        active=rng.random() > 0.05,
        writes=writes_of(number * SEEDS_OF_A_GROUP),
        seats=rng.choice((2, 3, 3, count)),
    )
    idle = count == 3 and rng.random() < 0.2
    return Scenario(
        seed=number,
        nodes=count,
        election=list(Election)[number % 2],
        line=rng.choice(LINES),
        config=HASTY if rng.random() < 0.6 else {},
        contributions=(NodeGives(node="n2", gives=acts.Gives(environments=())),) if idle else (),
        services=(service,),
        stays_s=1.0,
        habit=Habit(rng.choice((20_000, 20_000, 500_000)), rng.choice((0.0, 0.0, 0.05)), rng.random() < 0.3),
        write_every_s=2.0,
        data_only=number % WHOLE_EVERY != WHOLE_EVERY - 1,
    )


class Composer:
    """Generates one short random scenario for a stateful service.

    Faults mostly target the primary and the most recent standby, often in the middle of a failover. At most
    one disk is lost.
    """

    def __init__(self, seed: int) -> None:
        self._rng = Random(f"data/{seed}")
        self._beginning = beginning(seed // SEEDS_OF_A_GROUP)
        self._nodes = [f"n{number}" for number in range(self._beginning.nodes)]
        self._spans = HASTY_SPANS_WEIGHTS if self._beginning.config else SPANS_WEIGHTS
        self._disk_lost = False

    def compose(self) -> Scenario:
        """Return the scenario for this generator's seed. Call it only once per generator."""
        rng = self._rng
        rare = (self._wires, self._slowness, self._politeness, self._person, self._lost_disk, self._program)
        draws: list[Callable[[float], list[AnyAct]]] = [self._blow, self._ambush]
        draws += rng.sample((*rare, self._blackout, self._lag), 3)
        active = self._beginning.services[0].active
        drawn: list[AnyAct] = [] if active else [acts.Activate(at_s=0.0, service=SERVICE)]
        at_s = round(rng.uniform(0.03, 1.0), 3)
        for _ in range(rng.randint(3, 9)):
            if at_s <= LAST_FAULT_S:
                drawn.append(acts.Write(at_s=round(at_s - rng.uniform(0.0, 0.03), 3)))
                drawn += rng.choice(draws)(at_s)
                at_s = round(at_s + self._span_s(), 3)
        drawn.sort(key=lambda act: act.at_s)
        return replace(self._beginning, acts=tuple(drawn), ends_s=max(at_s, drawn[-1].at_s))

    def _span_s(self) -> float:
        return round(self._rng.uniform(*self._rng.choices([*self._spans], [*self._spans.values()])[0]), 3)

    def _lasts_s(self) -> float | None:
        return None if self._rng.random() < 0.2 else round(self._span_s() + self._span_s(), 3)

    def _who(self) -> str:
        return self._rng.choice(("writer", "writer", "second", self._rng.choice(self._nodes)))

    def _kind(self) -> Blow:
        return self._rng.choices([*BLOWS_WEIGHTS], [*BLOWS_WEIGHTS.values()])[0]

    def _blow(self, at_s: float) -> list[AnyAct]:
        return [acts.blow(self._kind(), self._who(), at_s, self._lasts_s())]

    def _ambush(self, at_s: float) -> list[AnyAct]:
        """Draw one fault, and a second one that is triggered during the failover that the first may cause."""
        rng = self._rng
        moment = rng.choice((*get_args(Moment), "vote", "vote", "vote"))
        ambush = acts.Ambush(
            at_s=at_s,
            moment=moment,
            blow=self._kind(),
            number=rng.randrange(8 if moment == "vote" else 2),
            after_s=rng.choice((0.0, round(rng.uniform(0.0, 0.06), 3))),
            lasts_s=self._lasts_s(),
        )
        return [ambush, *rng.choice((self._blow, self._blow, self._politeness))(at_s)]

    def _blackout(self, at_s: float) -> list[AnyAct]:
        return [acts.PowerOff(at_s=at_s, node=node, lasts_s=self._span_s()) for node in self._nodes]

    def _lag(self, at_s: float) -> list[AnyAct]:
        """Let a volume replica fall behind, and then fail the primary."""
        later_s = round(at_s + self._rng.uniform(0.2, 3.0), 3)
        return [
            acts.LoseSegments(
                at_s=at_s, node=self._rng.choice(acts.PARTS), lasts_s=later_s - at_s + self._span_s()
            ),
            acts.Write(at_s=at_s),
            acts.blow(self._kind(), "writer", later_s, self._lasts_s()),
        ]

    def _one_of(self, *choices: AnyAct) -> list[AnyAct]:
        return [self._rng.choice(choices)]

    def _wires(self, at_s: float) -> list[AnyAct]:
        rng, lasts_s = self._rng, self._lasts_s()
        one, other = rng.sample(acts.PARTS[: len(self._nodes)], 2)
        return self._one_of(
            acts.Bridge(at_s=at_s, one=(one,), other=(other,), lasts_s=lasts_s),
            acts.OneWay(at_s=at_s, sources=(one,), targets=(other,), lasts_s=lasts_s),
            acts.CutInTwo(
                at_s=at_s, side=tuple(rng.sample(self._nodes, len(self._nodes) // 2)), lasts_s=lasts_s
            ),
            acts.Disturb(at_s=at_s, repeated=0.2, late=0.3, late_s=self._span_s(), in_order=False),
            acts.BreakLinks(at_s=at_s, node=one),
        )

    def _slowness(self, at_s: float) -> list[AnyAct]:
        rng, node, lasts_s = self._rng, self._who(), self._lasts_s()
        return self._one_of(
            acts.Stall(at_s=at_s, node=node, seconds=self._span_s()),
            acts.SlowDisk(at_s=at_s, node=node, flush_s=round(rng.uniform(0.02, 1.0), 2), lasts_s=lasts_s),
            acts.BadLine(at_s=at_s, node=node, loss=0.2, delay_s=round(rng.random(), 2), lasts_s=lasts_s),
            acts.Jump(at_s=at_s, node=node, seconds=rng.choice((-1, 1)) * 10.0 ** rng.randrange(7)),
            acts.Drift(at_s=at_s, node=node, ppm=rng.choice((-10_000.0, 10_000.0))),
        )

    def _politeness(self, at_s: float) -> list[AnyAct]:
        node, lasts_s = self._who(), self._lasts_s()
        return self._one_of(
            acts.Stop(at_s=at_s, node=node, lasts_s=lasts_s, keep_replicas=self._rng.random() < 0.3),
            acts.Contribute(at_s=at_s, node=node, gives=acts.Gives(draining=True), lasts_s=lasts_s),
            acts.Contribute(at_s=at_s, node=node, gives=acts.Gives(paused=True), lasts_s=lasts_s),
        )

    def _person(self, at_s: float) -> list[AnyAct]:
        rng = self._rng
        return self._one_of(
            acts.Modify(at_s=at_s, service=SERVICE),
            acts.Keep(at_s=at_s, service=SERVICE, seats=rng.randint(1, len(self._nodes))),
            acts.Keep(at_s=at_s, service=SERVICE, writes=rng.choice(get_args(Writes))),
            acts.TakeOver(at_s=at_s, service=SERVICE, to=self._who()),
        )

    def _program(self, at_s: float) -> list[AnyAct]:
        node = self._who()
        if self._rng.random() < 0.15:
            again_s = round(at_s + self._span_s(), 3)
            return [acts.Deactivate(at_s=at_s, service=SERVICE), acts.Activate(at_s=again_s, service=SERVICE)]
        return self._one_of(
            acts.CrashReplicas(at_s=at_s, service=SERVICE),
            acts.HoldProgram(at_s=at_s, service=SERVICE, node=node, seconds=self._span_s()),
            acts.HangFreezes(at_s=at_s, node=node, lasts_s=self._lasts_s()),
            acts.BadEnvironment(at_s=at_s, node=node, stop_s=self._span_s(), prepare_s=self._span_s()),
            acts.DetachEnvironments(at_s=at_s, node=node, seconds=self._span_s()),
        )

    def _lost_disk(self, at_s: float) -> list[AnyAct]:
        if self._disk_lost:
            return self._blow(at_s)
        self._disk_lost, node = True, self._who()
        return self._one_of(
            acts.Wipe(at_s=at_s, node=node, lasts_s=self._span_s()),
            acts.OldDisk(at_s=at_s, node=node, returns_s=self._span_s()),
            acts.DamageSeat(at_s=at_s, node=node),
        )


def scenario_of(seed: int) -> Scenario:
    """Return the random scenario for a seed, in which clients write to a stateful service during faults."""
    return Composer(seed).compose()


def run_seed(case: Seed) -> Outcome:
    """Generate and run the volume scenario for the case's seed, and return its result."""
    return _play(Play(scenario_of(case.seed), case.seed), case)


def _play(play: Play, case: Seed) -> Outcome:
    play.scenario, play.group.replay = scenario_of(case.seed), f"{RUN} {case.seed}.toml"
    return replace(play_out(play), seed=case.seed)


@lru_cache(maxsize=1)
def _formed(number: int) -> Play:
    play = Play(beginning(number), number)
    play.form()
    return play


def fork_seed(case: Seed) -> Outcome:
    """Run the case like `run_seed`, but in a forked process that reuses an already formed group.

    This is safe only in a process without other threads.
    """
    try:
        play = _formed(case.seed // SEEDS_OF_A_GROUP)
    except AssertionError:
        return run_seed(case)  # The failure repeats there and is reported.
    context = multiprocessing.get_context("fork")
    answer, telling = context.Pipe(duplex=False)

    def run() -> None:
        gc.disable()
        telling.send(_play(play, case))

    copy = context.Process(target=run)
    copy.start()
    telling.close()
    with answer:
        outcome: Outcome = answer.recv()
    copy.join()
    return outcome


def summary(outcomes: Sequence[Outcome]) -> Table:
    """Return run totals, failure counts and recovery times (virtual seconds), per initial consistency
    mode.
    """
    rows = []
    for name in (*get_args(Writes), "both"):
        some = [one for one in outcomes if name in ("both", writes_of(one.seed))]
        took_s = sorted(one.consistent_s for one in some if one.consistent_s is not None)
        counts = (
            sum(getattr(one, what) for one in some)
            for what in ("steps", "notes", "pens", "branches", "failed")
        )
        peace_s = (quantile(took_s, at) if took_s else None for at in (0.5, 0.99, 1.0))
        rows.append((name, len(some), sum(one.virtual_s for one in some) / 3600.0, *counts, *peace_s))
    columns = ("writes", "seeds", "virtual hours", "steps", "notes", "pens", "branches", "alarms")
    return Table("Data", (*columns, "peace after s, p50", "p99", "max"), tuple(rows))


# -- failover time
# --------------------------------------------------------------------------------------------


class Death(msgspec.Struct, frozen=True):
    """An experiment case in which the primary, one of three to five nodes, loses its power and its disk."""

    writes: Writes
    seed: int

    @property
    def key(self) -> str:
        return f"{self.writes}/{self.seed}"


def failover_s(case: Death) -> float:
    """Destroy the primary, and return the virtual seconds until the service is available again.

    The service is available when a new write is confirmed and every surviving node knows the new primary's
    location.

    Raises:
        SimulationFailedError: Failover took over 60 seconds, or a confirmed write was lost.
    """
    scenario = Scenario(
        nodes=3 + case.seed % 3,
        election=list(Election)[case.seed % 2],
        services=(FirstService(name=SERVICE, writes=case.writes),),
        data_only=True,
    )
    play = Play(scenario, case.seed)
    play.form()
    group, clients = play.group, play.stage.clients[SERVICE]
    for computer in group.computers:
        computer.environment.behaviour = STARTS_IN_HALF_A_SECOND
    watch(group, anew=True)
    group.run(group.world.random("death").uniform(2.0, 6.0))
    clients.ranked()[0].wipe()
    before = len(clients.writes)

    def answers() -> bool:
        if len(clients.writes) == before:
            clients.write()
            return False
        there = clients.writes[-1][2].node
        return all(
            any(at.node == there for at in one.core.user.locations(clients.service)) for one in group.up()
        )

    took_s = group.until(answers, 60.0, "the service answers again")
    if clients.forgiven:
        group.fail("a confirmed note was on the writer's disk only")
    return took_s


# -- commands -------------------------------------------------------------------------------------------------

Out = Annotated[Path, typer.Option("--out", file_okay=False, help="The folder for results and failures.")]
Count = Annotated[int, typer.Option("--count", min=1, help="How many seeds, beginning with --seed.")]


async def data(here: Here, options: Options, count: Count = 200, out: Out = Path("colla-chaos/data")) -> None:
    """Run random scenarios in which clients write to a stateful service while its nodes fail.

    Each seed generates up to half a minute of faults for two to five nodes. No confirmed write may be lost.
    Within a minute after the faults end, there must be one primary and the volume replicas must be in sync.
    Running the command again resumes where it stopped.
    """
    await hunt(here, options, count, out, Hunt("data", scenario_of, fork_seed, summary))


async def failover(
    here: Here, options: Options, count: Count = 200, out: Out = Path("colla-chaos/data")
) -> None:
    """Measure the virtual seconds from the loss of a primary until clients can write again.

    The simulated program takes half a second to start. Each seed runs in both consistency modes.
    """
    seeds = range(options.seed, options.seed + count)
    cases = [Death(writes, seed) for writes in get_args(Writes) for seed in seeds]
    path = out / "failover.jsonl"
    outcome = await carry_out(
        here, options, "deaths", cases, failover_s, float, heading("failover", {}), path
    )
    rows = tuple(
        (writes, len(took_s), *(quantile(took_s, at) for at in (0.5, 0.99, 1.0)))
        for writes in get_args(Writes)
        if (took_s := sorted(result for case, result in outcome.results if case.writes == writes))
    )
    show(here, {"failover": Table("Failover", ("writes", "deaths", "seconds, p50", "p99", "max"), rows)})


def add(app: typer.Typer) -> None:
    """Register the `volumes` and `failover` commands."""
    declare(app, "data", "data --count 20000 --budget 1h")(data)
    declare(app, "failover", "failover --count 1000")(failover)
