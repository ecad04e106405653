"""A scenario: who is there, on what lines, with which services, what happens when, and what must come true at the end.

It is a value, read from and written to TOML; with a seed it says everything that a run does. A run (`Play`) forms the group,
lets the acts happen with safety checked after every step, ends all faults, and demands liveness (a) to (d) of
`colla.sim.consistency` within the scenario's bound.

Invariants: a scenario that is read names only computers and services that exist in it; what is written is read back as the
same value; the same scenario and seed give the same outcome, trace hash included, in every process.
"""

from __future__ import annotations

import re
import tomllib
import traceback
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from colla.core.contract.bounds import Config
from colla.core.contract.views import Election
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.keeping import Writes
from colla.model.service import Keeps
from colla.sim.checkers import SafetyChecks, Violation
from colla.sim.consistency import members_of, settle
from colla.sim.group import GIVES, Failed, SimGroup, gather
from colla.sim.network import HOME, Line, Nat
from colla.sim.notes import PEACE_WITHIN_S, Clients
from colla.sim.scenario_acts import (
    PARTS,
    Act,
    Activate,
    AnyAct,
    Create,
    Gives,
    Join,
    NodeName,
    PowerOff,
    ReplicaCount,
    SeatCount,
    Seconds,
    ServiceName,
    Stage,
    Stop,
    Suspend,
    TakeOver,
)
from colla.sim.seats import Habit

NODES_MAX = 64
CONSISTENT_WITHIN_S = 180.0
"""Longer than any pause that the mechanisms take: backing off and trimming take up to a minute each."""
MEETING_S = 1.5
"""Those who joined know each other, and the first services run, after this time."""
PERSON_COMES_S = 10.0

DAYS_OF_WEEK = 7
WORKING_DAYS = 5
HOURS_OF_DAY = 24.0
SHORTEST_S = 0.05
"""An absence that is shorter than this in the simulation is none."""

IDENTIFIERS = re.compile(r"b'(?:[^'\\]|\\.)*'|\b[0-9a-f]{8,}\b|\d+(?:\.\d+)?")

Hour = Annotated[float, Meta(ge=0.0, le=HOURS_OF_DAY)]
Hours = tuple[tuple[Hour, Hour], ...]
Ending = Literal["consistent", "unsafe", "not consistent", "crashed"]


class PresencePattern(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When computers of people are there: most in the evening, some at office hours; weekends differ.

    The computers are on in these hours, and each absence becomes an act that lasts so long. A day takes `day_s` of the simulation; days begin on Monday at midnight.

    Nobody is punctual: each coming and going is earlier or later by up to `unpunctual_h` hours.
    """

    nodes: tuple[NodeName, ...]
    weekdays: Hours
    weekend: Hours
    day_s: Annotated[float, Meta(ge=1.0, le=86_400.0)] = 24.0
    away: Literal["suspend", "stop", "power-off"] = "suspend"
    unpunctual_h: Annotated[float, Meta(ge=0.0, le=6.0)] = 0.5

    def acts(self, rng: Random, until_s: Seconds) -> list[Act]:
        """The absences until then, as acts."""
        return [
            self._absence(node, from_s, to_s)
            for node in self.nodes
            for from_s, to_s in self._gaps(rng, until_s)
        ]

    def _gaps(self, rng: Random, until_s: float) -> Iterator[tuple[float, float]]:
        """From when to when one computer is away, in seconds."""
        away_since_s = 0.0
        for comes_s, leaves_s in (*self._presences(rng, until_s), (until_s, until_s)):
            if min(comes_s, until_s) - away_since_s > SHORTEST_S:
                yield away_since_s, min(comes_s, until_s)
            away_since_s = max(away_since_s, leaves_s)

    def _presences(self, rng: Random, until_s: float) -> Iterator[tuple[float, float]]:
        """From when to when one computer is there, in seconds."""
        hour_s = self.day_s / HOURS_OF_DAY
        for day in range(int(until_s / self.day_s) + 1):
            for start_h, end_h in self.weekdays if day % DAYS_OF_WEEK < WORKING_DAYS else self.weekend:
                comes_h, leaves_h = start_h + self._late_h(rng), end_h + self._late_h(rng)
                yield (day * HOURS_OF_DAY + comes_h) * hour_s, (day * HOURS_OF_DAY + leaves_h) * hour_s

    def _late_h(self, rng: Random) -> float:
        return rng.uniform(-self.unpunctual_h, self.unpunctual_h)

    def _absence(self, node: str, from_s: float, to_s: float) -> Act:
        at_s, lasts_s = round(from_s, 3), round(to_s - from_s, 3)
        match self.away:
            case "suspend":
                return Suspend(at_s=at_s, node=node, lasts_s=lasts_s)
            case "stop":
                return Stop(at_s=at_s, node=node, lasts_s=lasts_s)
            case "power-off":
                return PowerOff(at_s=at_s, node=node, lasts_s=lasts_s)


class NodeGives(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A computer that does not give everything from the beginning."""

    node: NodeName
    gives: Gives


class SharedHome(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Computers that live together behind one router. The other computers are reachable by everybody."""

    nodes: tuple[NodeName, ...]
    nat: Nat = Nat.KEEPING


class FirstService(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A service that runs before anything happens, deployed at its owner's computer. With `writes` it keeps data on so many
    `seats`, and clients add notes to it all the time. One that is not `active` waits for an act.
    """

    name: ServiceName
    replicas: ReplicaCount = 1
    node: NodeName = "n0"
    active: bool = True
    writes: Writes | None = None
    seats: SeatCount = 3


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Times count from when the group is formed and its first services run.

    `nodes` computers (`n0`, `n1`, …) of one member each found and join; at `ends_s` every fault ends, and within
    `consistent_within_s` after that the group must be consistent and stay so for `stays_s`. `config` changes bounds
    and intervals by their name in `core/contract/bounds`, such as `presence.silence_s`.

    Programs that keep data have that `habit`, and get a note about every `write_every_s`. Acts may then name the `writer`, and
    `second` and `third` for the others with the newest data. With `data_only` the run ends as soon as the data are at peace.
    A `seed` counts instead of that of the run.
    """

    story: str = ""
    nodes: Annotated[int, Meta(ge=1, le=NODES_MAX)] = 5
    election: Election = Election.HASHING
    line: Line = HOME
    config: dict[str, float | int] = {}
    homes: tuple[SharedHome, ...] = ()
    contributions: tuple[NodeGives, ...] = ()
    services: tuple[FirstService, ...] = ()
    presence: tuple[PresencePattern, ...] = ()
    acts: tuple[AnyAct, ...] = ()
    ends_s: Seconds = 30.0
    consistent_within_s: Seconds = CONSISTENT_WITHIN_S
    stays_s: Seconds = 5.0
    habit: Habit = Habit()
    write_every_s: Seconds = 0.5
    data_only: bool = False
    seed: int | None = None

    def all_acts(self, rng: Random) -> list[Act]:
        """The acts and what the patterns of presence come to, in order of time."""
        acts: list[Act] = [*self.acts]
        for pattern in self.presence:
            acts += pattern.acts(rng, self.ends_s)
        return sorted(acts, key=lambda act: act.at_s)

    def configuration(self) -> Config:
        """What ships, with the changes. Raises `CollaError("bad_scenario")` for names that do not exist."""
        sections: dict[str, Any] = msgspec.to_builtins(Config())
        for name, value in self.config.items():
            section, _, entry = name.rpartition(".")
            found = sections.get(section) if section else sections
            if not isinstance(found, dict) or entry not in found or isinstance(found[entry], dict):
                raise CollaError(
                    "bad_scenario",
                    f"config: there is no {name!r}.",
                    "The names are those of docs/reference/bounds.md.",
                )
            found[entry] = value
        try:
            return msgspec.convert(sections, Config)
        except msgspec.ValidationError as error:
            raise CollaError("bad_scenario", f"config: {error}.") from None


def read_scenario(text: str, source: str = "the scenario") -> Scenario:
    """Read TOML. Raises `CollaError("bad_scenario")` that names the line or the key, and what is wrong there."""
    try:
        scenario = msgspec.toml.decode(text, type=Scenario)
    except UNDECODABLE as error:
        message = str(error)
        if isinstance(error.__cause__, tomllib.TOMLDecodeError):
            message = str(error.__cause__)
        raise CollaError("bad_scenario", f"{source}: {_with_line(message, text)}.") from None
    for problem in problems_of(scenario):
        raise CollaError("bad_scenario", f"{source}: {_with_line(problem, text)}.")
    scenario.configuration()
    return scenario


def load_scenario(path: Path) -> Scenario:
    """Read a file. Raises `CollaError` (`not_found`, `bad_scenario`)."""
    try:
        text = path.read_text(encoding="utf-8")
    except OSError as error:
        raise CollaError("not_found", f"{path} cannot be read: {error.strerror}.") from None
    except UnicodeDecodeError as error:
        raise CollaError("bad_scenario", f"{path} is not text in UTF-8: {error.reason}.") from None
    return read_scenario(text, str(path))


def write_scenario(scenario: Scenario) -> str:
    """The scenario as TOML, without what is as usual."""
    return msgspec.toml.encode(_without_nothing(msgspec.to_builtins(scenario))).decode()


def _without_nothing(value: Any) -> Any:
    """TOML knows no null: what is None is not written."""
    if isinstance(value, dict):
        return {name: _without_nothing(each) for name, each in value.items() if each is not None}
    if isinstance(value, list | tuple):
        return [_without_nothing(each) for each in value]
    return value


def problems_of(scenario: Scenario) -> Iterator[str]:
    """Names that lead nowhere, each with the key it stands at."""
    nodes = {f"n{number}": None for number in range(scenario.nodes)}
    nodes |= {act.node: None for act in scenario.acts if isinstance(act, Join)}
    nodes |= dict.fromkeys(PARTS if any(service.writes for service in scenario.services) else ())
    services = {service.name: None for service in scenario.services}
    services |= {act.service: None for act in scenario.acts if isinstance(act, Create)}
    named: list[tuple[str, tuple[str, ...], tuple[str, ...]]] = [
        *((f"$.homes[{n}]", one.nodes, ()) for n, one in enumerate(scenario.homes)),
        *((f"$.contributions[{n}]", (one.node,), ()) for n, one in enumerate(scenario.contributions)),
        *((f"$.services[{n}]", (one.node,), ()) for n, one in enumerate(scenario.services)),
        *((f"$.presence[{n}]", one.nodes, ()) for n, one in enumerate(scenario.presence)),
        *((f"$.acts[{n}]", act.nodes(), act.services()) for n, act in enumerate(scenario.acts)),
    ]
    for place, of_nodes, of_services in named:
        yield from (f"there is no computer {name!r} - at `{place}`" for name in of_nodes if name not in nodes)
        yield from (
            f"there is no service {name!r} - at `{place}`" for name in of_services if name not in services
        )
    if any("n0" in home.nodes for home in scenario.homes):
        yield "the founder's computer is in no home, so that others can reach it - at `$.homes`"
    for number, act in enumerate(scenario.acts):
        if act.at_s > scenario.ends_s:
            yield f"the act comes after the end, at {scenario.ends_s:g} s - at `$.acts[{number}].at_s`"


def _with_line(message: str, text: str) -> str:
    """The message, with the line of the table that its path (`$.acts[3].at_s`) leads to."""
    found = re.search(r"`\$\.(\w+)\[(\d+)\]", message)
    if found is None:
        return message
    table = re.compile(rf"\s*\[\[\s*{found[1]}\s*\]\]")
    lines = [number for number, line in enumerate(text.splitlines(), 1) if table.match(line)]
    index = int(found[2])
    return f"{message} (line {lines[index]})" if index < len(lines) else message


# -- playing it -----------------------------------------------------------------------------------------------


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """How a run went. `why` is its failure in one line; `report` has the story. Times in virtual seconds.

    `acts`: how many of each kind found something to do. `consistent_s`: from the end of all faults until consistent.
    Of services that keep data: `notes` that were confirmed, `pens` that were granted, `branches` at the end.
    """

    seed: int
    verdict: Ending
    why: str = ""
    report: str = ""
    virtual_s: float = 0.0
    messages: int = 0
    bytes: int = 0
    steps: int = 0
    acts: dict[str, int] = {}
    consistent_s: float | None = None
    writes: int = 0
    trace: str = ""
    notes: int = 0
    pens: int = 0
    branches: int = 0

    @property
    def failed(self) -> bool:
        return self.verdict != "consistent"

    @property
    def sort(self) -> str:
        """The failure without its names and numbers: what two failures of one cause have in common."""
        return f"{self.verdict}: {IDENTIFIERS.sub('#', self.why)}"


class Play:
    """One run under way; afterwards its group can be looked at."""

    def __init__(self, scenario: Scenario, seed: int, replay: str = "") -> None:
        """`replay` is the command that runs the same again."""
        self.scenario = scenario
        self.formed = False
        seed = seed if scenario.seed is None else scenario.seed
        self.group = SimGroup(
            seed, scenario.election, scenario.configuration(), line=scenario.line, replay=replay
        )
        gather(self.group, scenario.nodes)
        self.checks = SafetyChecks(self.group, dear=not scenario.data_only)
        self.stage = Stage(self.group)
        self.stage.write_every_s = scenario.write_every_s
        self.consistent_s: float | None = None

    def run(self) -> None:
        """All of it. Raises `Violation` or `Failed`."""
        if not self.formed:
            self.form()
        self.act()
        self.stage.peace()
        peace_s = self.stage.now_s
        for name, clients in self.stage.clients.items():
            self._settle_data(name, clients)
        took_s = self.stage.now_s - peace_s
        if not self.scenario.data_only:
            within_s = self.scenario.consistent_within_s
            took_s += settle(self.group, within_s, self.checks, self.scenario.stays_s)
            self.group.until(lambda: not self.unlike(), within_s, "(e) all hold the same records, and belong")
        self.consistent_s = took_s

    def _settle_data(self, name: str, clients: Clients) -> None:
        """The owner wants the service to run. Only where a disk was lost may it wait for a person to take over."""
        stage = self.stage
        self.group.until(stage.restart_stopped, PEACE_WITHIN_S, "those that were stopping are back")
        activated = self._activate(name, clients)
        if clients.disk_lost and clients.settled(PERSON_COMES_S) is None and not clients.holders():
            heir = max(self.group.up(), key=lambda one: one.seats.kept(clients.service).position)
            stage.perform(TakeOver(at_s=0.0, service=name, to=heir.name))
        if not activated:
            # A computer that has just woken may have had the deactivation before it.
            self._activate(name, clients)
        clients.settle()

    def _activate(self, name: str, clients: Clients) -> bool:
        """Whether anybody took it for inactive."""
        held = [one.core.catalogue.service(clients.service) for one in self.group.up()]
        if all(service is None or service.active for service in held):
            return False
        clients.settled(PERSON_COMES_S)
        self.stage.perform(Activate(at_s=0.0, service=name))
        return True

    def form(self) -> None:
        """All meet, the first services are deployed; then everybody gives what they give."""
        group, stage, scenario = self.group, self.stage, self.scenario
        homes = {
            name: home
            for shared in scenario.homes
            for home in (group.network.build_home(shared.nat, scenario.line),)
            for name in shared.nodes
        }
        for computer in group.computers:
            if computer.name in homes:
                computer.live_in(homes[computer.name])
        if homes:
            self._remember_founder()
        for computer in group.computers:
            computer.seats.habit = scenario.habit
            computer.start()
        group.run(MEETING_S)
        for service in scenario.services:
            computer = group[int(service.node[1:])]
            keeps = None if service.writes is None else Keeps(writes=service.writes, seats=service.seats)
            deployed = group.deploy(
                service.name, service.replicas, computer, active=service.active, keeps=keeps
            )
            stage.created(service.name, deployed, computer, keeps)
        for one in scenario.contributions:
            computer = group[int(one.node[1:])]
            computer.contribute(one.gives.applied_to(GIVES))
        for computer in group.computers:
            stage.note(computer)
        group.run(MEETING_S)
        for service in scenario.services:
            if service.writes is not None and service.active:
                stage.clients[service.name].settle()
                group.run(MEETING_S)
        self.formed = True

    def _remember_founder(self) -> None:
        """Whoever joined knows where its ticket led. Among homes nothing else may lead out: the addresses of others
        that it begins with are those from before they moved in.
        """
        founder, *others = self.group.computers
        for computer in others:
            known = tuple(peer for peer in computer.settings.peers if peer[0] != founder.node)
            computer.settings.peers = ((founder.node, (founder.address,)), *known)

    def act(self) -> None:
        """Everything happens, each thing at its time."""
        world = self.group.world
        begun_s = world.now_s
        for act in self.scenario.all_acts(world.random("patterns")):
            world.at(begun_s + act.at_s, self.stage.perform, act)
        self.group.run(self.scenario.ends_s)

    def unlike(self) -> list[str]:
        """What differs between those who belong: (e) they hold the same records of every topic, know the same nodes, and
        everybody who has a ticket belongs, unless somebody was taken out or the ticket is void (`Stage.is_void`).
        """
        members = members_of(self.group)
        if not members:
            return ["nobody belongs"]
        first, *others = members
        held, found = first.core.book, []
        known = {info.id: None for info in first.core.membership.nodes()}
        for one in self.group.up():
            inside = one in members
            excused = self.stage.out_of_the_group or self.stage.is_void(one.name, members)
            if inside != (one.node in known) or not (inside or excused):
                found.append(f"{one.name} does not belong")
        for one in others:
            book = one.core.book
            unlike = [topic for topic in book.topics if book.contents(topic) != held.contents(topic)]
            found += [f"{one.name} holds other {topic} than {first.name}" for topic in unlike]
        return found

    def outcome(self, verdict: Ending, why: str = "", report: str = "") -> Outcome:
        """What there is to tell."""
        network, clients = self.group.network, self.stage.clients.values()
        return Outcome(
            seed=self.group.world.seed,
            verdict=verdict,
            why=why,
            report=report,
            virtual_s=self.group.world.now_s,
            messages=network.frames + network.datagrams,
            bytes=network.bytes,
            steps=self.checks.checked,
            acts=dict(sorted(self.stage.acts.items())),
            consistent_s=self.consistent_s,
            writes=len(self.checks.acknowledged),
            trace=self.group.world.trace.digest(),
            notes=sum(len(one.confirmed) for one in clients),
            pens=sum(len(one.pens) for one in clients),
            branches=sum(len(one.branches()) for one in clients),
        )

    def report(self, failure: str) -> str:
        """A failure with what happened before, and the scenario."""
        acts = "\n".join(self.stage.log)
        return f"{failure}\n--- what happened\n{acts}\n--- the scenario\n{write_scenario(self.scenario)}"


def run_scenario(scenario: Scenario, seed: int, replay: str = "") -> Outcome:
    """Run it. Never raises for what the agents do wrong: that is the outcome.

    Raises `CollaError("bad_scenario")` when its configuration cannot be.
    """
    return play_out(Play(scenario, seed, replay))


def play_out(play: Play) -> Outcome:
    """Run what was prepared, and say how it went."""
    try:
        play.run()
    except Violation as violation:
        return play.outcome("unsafe", first_line(violation), play.report(str(violation)))
    except Failed as failed:
        return play.outcome("not consistent", first_line(failed), play.report(str(failed)))
    except Exception as error:
        # Whatever the agents raise is a bug of theirs: it is told with all that led to it.
        raised = "".join(traceback.format_exception(error)).rstrip()
        story = play.group.describe(raised, play.group.computers)
        return play.outcome("crashed", f"{type(error).__name__}: {first_line(error)}", play.report(story))
    return play.outcome("consistent")


def first_line(error: BaseException) -> str:
    """What went wrong, and for a group that did not settle also the first thing that is not as it should be."""
    lines = str(error).splitlines() or [""]
    return " ".join(line.strip() for line in lines[:2]) if lines[0].startswith("not consistent") else lines[0]
