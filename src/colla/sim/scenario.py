"""Scenarios: declarative simulations that can be stored as TOML.

A scenario lists the nodes, their network, the initial services, and timed faults and user actions. Together
with a seed it determines a run completely. `ScenarioRun` forms the group, performs the actions while checking
safety after every step, ends all faults, and then requires the liveness conditions (a) to (d) of
`sim.consistency` within the scenario's time limit.

Invariants:
- A parsed scenario refers only to nodes and services that it defines.
- Formatting a scenario and parsing it again gives an equal value.
- The same scenario and seed give the same result and trace hash in every process.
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
"""The default time allowed to converge.

It exceeds every internal delay: backoff and trimming take up to a minute each.
"""
MEETING_S = 1.5
"""The seconds allowed for nodes to discover each other, and again for the initial services to start."""
PERSON_COMES_S = 10.0

DAYS_OF_WEEK = 7
WORKING_DAYS = 5
HOURS_OF_DAY = 24.0
SHORTEST_S = 0.05
"""Absences shorter than this many virtual seconds are skipped."""

IDENTIFIERS = re.compile(r"b'(?:[^'\\]|\\.)*'|\b[0-9a-f]{8,}\b|\d+(?:\.\d+)?")

Hour = Annotated[float, Meta(ge=0.0, le=HOURS_OF_DAY)]
Hours = tuple[tuple[Hour, Hour], ...]
Ending = Literal["consistent", "unsafe", "not consistent", "crashed"]


class PresencePattern(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A weekly schedule of the hours during which some nodes are online.

    `weekdays` and `weekend` list (start hour, end hour) pairs. Outside those hours a node goes offline in the
    way that `away` names. A day lasts `day_s` virtual seconds, and the scenario starts on Monday at 00:00.
    Each start and end is shifted at random by up to `jitter_h` hours.
    """

    nodes: tuple[NodeName, ...]
    weekdays: Hours
    weekend: Hours
    day_s: Annotated[float, Meta(ge=1.0, le=86_400.0)] = 24.0
    away: Literal["suspend", "stop", "power-off"] = "suspend"
    unpunctual_h: Annotated[float, Meta(ge=0.0, le=6.0)] = 0.5

    def acts(self, rng: Random, until_s: Seconds) -> list[Act]:
        """Return one action for each period before `until_s` in which a node is offline."""
        return [
            self._absence(node, from_s, to_s)
            for node in self.nodes
            for from_s, to_s in self._gaps(rng, until_s)
        ]

    def _gaps(self, rng: Random, until_s: float) -> Iterator[tuple[float, float]]:
        """Yield the start and end, in seconds, of each period in which one node is offline."""
        away_since_s = 0.0
        for comes_s, leaves_s in (*self._presences(rng, until_s), (until_s, until_s)):
            if min(comes_s, until_s) - away_since_s > SHORTEST_S:
                yield away_since_s, min(comes_s, until_s)
            away_since_s = max(away_since_s, leaves_s)

    def _presences(self, rng: Random, until_s: float) -> Iterator[tuple[float, float]]:
        """Yield the start and end, in seconds, of each period in which one node is online."""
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
    """The limited contribution of a node that does not contribute everything when the scenario starts."""

    node: NodeName
    gives: Gives


class SharedHome(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A set of nodes behind one NAT router. Nodes outside all sites are publicly reachable."""

    nodes: tuple[NodeName, ...]
    nat: Nat = Nat.KEEPING


class FirstService(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A service that is deployed from `node` before the scenario's actions start.

    If `consistency` is set, the service has a volume with `volume_replicas` copies, and simulated clients
    write to it continuously. A service that is not `active` waits for an action to activate it.
    """

    name: ServiceName
    replicas: ReplicaCount = 1
    node: NodeName = "n0"
    active: bool = True
    writes: Writes | None = None
    seats: SeatCount = 3


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A simulation defined as data: the group, its services, timed actions, and the deadline to converge.

    Times are virtual seconds after the group has formed and its initial services run. The group has `nodes`
    nodes (`n0`, `n1`, ...), each with its own member. All faults end at `ends_s`. The group must then become
    consistent within `consistent_within_s` and remain so for `stable_for_s`. `config` overrides values of
    `core/contract/config.py` by dotted name, such as `presence.silence_s`. If `seed` is set, it replaces the
    run's seed.

    Stateful services behave as `workload` says and receive a write about every `write_interval_s`. Actions
    may then name a node by role: `writer` is the latest primary, and `second` and `third` are the others with
    the newest data. With `volume_only`, the run ends as soon as the volumes have recovered.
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
        """Return the explicit actions and those generated by the presence patterns, sorted by time."""
        acts: list[Act] = [*self.acts]
        for pattern in self.presence:
            acts += pattern.acts(rng, self.ends_s)
        return sorted(acts, key=lambda act: act.at_s)

    def configuration(self) -> Config:
        """Return the default node configuration with the scenario's overrides applied.

        Raises:
            CollaError: `bad_scenario` if an override has an unknown name or an invalid value.
        """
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
    """Parse and validate a scenario from TOML text. `source` names the text in error messages.

    Raises:
        CollaError: `bad_scenario`, with the line or key that is wrong.
    """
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
    """Read and validate a scenario from a TOML file.

    Raises:
        CollaError: `not_found` if the file cannot be read, or `bad_scenario` if it is invalid.
    """
    try:
        text = path.read_text(encoding="utf-8")
    except OSError as error:
        raise CollaError("not_found", f"{path} cannot be read: {error.strerror}.") from None
    except UnicodeDecodeError as error:
        raise CollaError("bad_scenario", f"{path} is not text in UTF-8: {error.reason}.") from None
    return read_scenario(text, str(path))


def write_scenario(scenario: Scenario) -> str:
    """Return the scenario as TOML text, omitting default values."""
    return msgspec.toml.encode(_without_nothing(msgspec.to_builtins(scenario))).decode()


def _without_nothing(value: Any) -> Any:
    """Remove None values from nested dictionaries, because TOML has no null."""
    if isinstance(value, dict):
        return {name: _without_nothing(each) for name, each in value.items() if each is not None}
    if isinstance(value, list | tuple):
        return [_without_nothing(each) for each in value]
    return value


def problems_of(scenario: Scenario) -> Iterator[str]:
    """Yield a message, with the key's path, for each unknown node or service name and each invalid placement.

    The founder must not be behind NAT, and no action may come after `ends_s`.
    """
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
    """Append the line number of the TOML table that the message's path, such as `$.actions[3].at_s`, refers
    to.
    """
    found = re.search(r"`\$\.(\w+)\[(\d+)\]", message)
    if found is None:
        return message
    table = re.compile(rf"\s*\[\[\s*{found[1]}\s*\]\]")
    lines = [number for number, line in enumerate(text.splitlines(), 1) if table.match(line)]
    index = int(found[2])
    return f"{message} (line {lines[index]})" if index < len(lines) else message


# -- running a scenario
# ---------------------------------------------------------------------------------------


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The verdict and statistics of one scenario run. Times are virtual seconds.

    `reason` summarizes a failure in one line, and `report` gives its full history. `actions` counts the
    actions of each kind that had an effect. `consistent_s` is the time from the end of all faults to
    convergence. For stateful services, `notes` counts confirmed writes, `primary_ballots` the ballots under
    which a primary served, and `branches` the branches at the end.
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
        """The verdict and reason with IDs and numbers masked, so that failures with one cause compare
        equal.
        """
        return f"{self.verdict}: {IDENTIFIERS.sub('#', self.why)}"


class Play:
    """One execution of a scenario. Its group can be inspected afterward."""

    def __init__(self, scenario: Scenario, seed: int, replay: str = "") -> None:
        """Create the hosts without starting them.

        `replay_command` reproduces the run and is shown on failure.
        """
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
        """Form the group, perform all actions, end all faults, and wait for convergence.

        Raises:
            SafetyViolationError: A safety invariant was violated.
            SimulationFailedError: The group did not converge in time.
        """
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
        """Activate the service and wait for its volume to recover.

        A forced failover is used only if a disk was lost.
        """
        stage = self.stage
        self.group.until(stage.restart_stopped, PEACE_WITHIN_S, "those that were stopping are back")
        activated = self._activate(name, clients)
        if clients.disk_lost and clients.settled(PERSON_COMES_S) is None and not clients.holders():
            heir = max(self.group.up(), key=lambda one: one.seats.kept(clients.service).position)
            stage.perform(TakeOver(at_s=0.0, service=name, to=heir.name))
        if not activated:
            # A host that has only just resumed may since have applied a pending deactivation.
            self._activate(name, clients)
        clients.settle()

    def _activate(self, name: str, clients: Clients) -> bool:
        """Activate the service if any node considers it inactive, and return whether one did."""
        held = [one.core.catalogue.service(clients.service) for one in self.group.up()]
        if all(service is None or service.active for service in held):
            return False
        clients.settled(PERSON_COMES_S)
        self.stage.perform(Activate(at_s=0.0, service=name))
        return True

    def form(self) -> None:
        """Start all hosts, deploy the initial services, and apply the initial contributions."""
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
        """Give every host the founder's address, as its join token would have.

        The other addresses that a host starts with predate the move behind NAT and may all be unreachable.
        """
        founder, *others = self.group.computers
        for computer in others:
            known = tuple(peer for peer in computer.settings.peers if peer[0] != founder.node)
            computer.settings.peers = ((founder.node, (founder.address,)), *known)

    def act(self) -> None:
        """Schedule every action at its time, and advance virtual time to the scenario's `ends_s`."""
        world = self.group.world
        begun_s = world.now_s
        for act in self.scenario.all_acts(world.random("patterns")):
            world.at(begun_s + act.at_s, self.stage.perform, act)
        self.group.run(self.scenario.ends_s)

    def unlike(self) -> list[str]:
        """Return how the members differ in their records or membership, or an empty list if they agree.

        This is liveness condition (e): all members hold the same records of every topic and know the same
        nodes. Every invited host must also have joined, unless a removal was requested or its join token
        became unusable.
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
        """Return the run's statistics so far, with the given verdict."""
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
        """Return `failure` followed by the log of actions and the scenario as TOML."""
        acts = "\n".join(self.stage.log)
        return f"{failure}\n--- what happened\n{acts}\n--- the scenario\n{write_scenario(self.scenario)}"


def run_scenario(scenario: Scenario, seed: int, replay: str = "") -> Outcome:
    """Run a scenario with a seed and return its result.

    Invariant violations and exceptions in the agents are reported in the result, not raised.

    Raises:
        CollaError: `bad_scenario` if the scenario's `config` is invalid.
    """
    return play_out(Play(scenario, seed, replay))


def play_out(play: Play) -> Outcome:
    """Execute a prepared run and return its result, converting any exception into a failure verdict."""
    try:
        play.run()
    except Violation as violation:
        return play.outcome("unsafe", first_line(violation), play.report(str(violation)))
    except Failed as failed:
        return play.outcome("not consistent", first_line(failed), play.report(str(failed)))
    except Exception as error:
        # Any exception from the agents is a bug, so it is reported with the history that led to it.
        raised = "".join(traceback.format_exception(error)).rstrip()
        story = play.group.describe(raised, play.group.computers)
        return play.outcome("crashed", f"{type(error).__name__}: {first_line(error)}", play.report(story))
    return play.outcome("consistent")


def first_line(error: BaseException) -> str:
    """Return the error's first line, followed by the first inconsistency if the group did not converge."""
    lines = str(error).splitlines() or [""]
    return " ".join(line.strip() for line in lines[:2]) if lines[0].startswith("not consistent") else lines[0]
