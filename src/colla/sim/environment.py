"""Simulated execution environments: the ground truth about which replicas run on a host.

A `ReplicaBehavior` decides how long replicas take to start and whether they fail to launch, crash, hang, flap
or never listen. Replicas survive the death of the node process or of an environment program and are found
again by a survey. They end when the host loses power. Checkers ask this module, not the agents, whether a
service is available.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

import msgspec

from colla.core.contract.effects import LaunchReplica, StopReplica, SurveyReplicas
from colla.core.contract.events import (
    Event,
    LaunchFailed,
    ReplicaExited,
    ReplicaLaunched,
    ReplicaReady,
    ReplicasSurveyed,
    ReplicaStopped,
    ReplicaUnhealthy,
    StopFailed,
    SurveyedReplica,
)
from colla.model.ids import ReplicaId, ServiceId
from colla.model.service import SignedSpecification
from colla.sim.world import World

HEALTH_FAILURES_MAX = 3
"""The number of failed health checks after which a replica is unhealthy."""


class Behaviour(msgspec.Struct, frozen=True):
    """The timing and the faults of simulated replicas.

    All times are in seconds. `crash_after_s`, `hang_after_s` and `flap_s` count from the moment a replica
    becomes ready, and apply again after every launch.
    """

    prepare_s: float = 0.05
    ready_s: float = 0.25
    stop_s: float = 0.05
    jitter: float = 0.5
    """Preparation, startup and stop times are extended by a random fraction of at most this value."""
    fails_to_launch: str = ""
    """The error message with which launches fail, or "" if they succeed."""
    fails_share: float = 1.0
    """The probability that a launch fails, if `launch_error` is set."""
    never_listens: bool = False
    ignores_stop: bool = False
    """Whether the replica ignores the stop signal and is killed at the end of the grace period."""
    crash_after_s: float | None = None
    hang_after_s: float | None = None
    flap_s: tuple[float, float] | None = None
    """The seconds of serving and the seconds of hanging, repeated for as long as the replica runs."""


WELL_BEHAVED = Behaviour()
SLOW_TO_START = Behaviour(prepare_s=4.0, ready_s=15.0)
CRASHES = Behaviour(crash_after_s=3.0)
"""A crash loop: the replica exits shortly after every start."""
HANGS = Behaviour(hang_after_s=5.0)
FLAPS = Behaviour(flap_s=(20.0, 40.0))
"""The replica repeatedly hangs for long enough to fail its health checks, and then recovers."""
STUBBORN = Behaviour(ignores_stop=True)


@dataclass(slots=True, eq=False)
class Running:
    """A simulated replica. It serves requests while it is `listening` and not `hanging`."""

    replica: ReplicaId
    service: ServiceId
    specification: SignedSpecification
    secrets: dict[str, str]
    """The secrets as the program would read them from its environment variables."""
    launched: bool = False
    listening: bool = False
    hanging: bool = False
    hangs: int = 0
    """How many times the replica has started to hang."""
    told_unhealthy: bool = False
    stopping: bool = False

    @property
    def serves(self) -> bool:
        return self.listening and not self.hanging


class Environment:
    """All execution environments of one simulated host.

    `post_event` delivers events to the node process, if one is running.
    """

    def __init__(self, world: World, rng: Random, tell: Callable[[Event], None]) -> None:
        self.behaviour = WELL_BEHAVED
        self.behaviours: dict[str, Behaviour] = {}
        """Overrides of `behavior`, by service name."""
        self.replicas: dict[ReplicaId, Running] = {}
        self.launches = 0
        self.attached = True
        """Whether the environment programs are attached.

        While they are not, effects fail and no events are posted.
        """
        self._world = world
        self._rng = rng
        self._tell = tell

    # -- effects --------------------------------------------------------------------------------------------

    def launch(self, effect: LaunchReplica, has_object: bool, done: Callable[[Event], None]) -> None:
        """Start a replica and call `done` with the outcome. Launching the same replica ID again is
        idempotent.

        The launch of a new replica fails unless `has_object` says that the service's object is on this host.
        """
        if not self.attached:
            done(LaunchFailed(effect.id, effect.replica, "the environment is not available here"))
            return
        existing = self.replicas.get(effect.replica)
        if existing is not None:
            if existing.launched:
                done(ReplicaLaunched(effect.id, effect.replica))
                return
        elif not has_object:
            done(LaunchFailed(effect.id, effect.replica, "the object is not on this computer"))
            return
        else:
            secrets = {name: value.text for name, value in effect.secrets}
            existing = Running(effect.replica, effect.service, effect.specification, secrets)
            self.replicas[effect.replica] = existing
            self.launches += 1
        behaviour = self._behaviour(existing)
        self._world.after(self._time(behaviour.prepare_s), self._launched, effect, existing, done)

    def _launched(self, effect: LaunchReplica, running: Running, done: Callable[[Event], None]) -> None:
        if self.replicas.get(effect.replica) is not running or running.stopping:
            done(LaunchFailed(effect.id, effect.replica, "it was stopped while it started"))
            return
        behaviour = self._behaviour(running)
        if behaviour.fails_to_launch and self._rng.random() < behaviour.fails_share:
            del self.replicas[effect.replica]
            done(LaunchFailed(effect.id, effect.replica, behaviour.fails_to_launch))
            return
        if not running.launched:
            running.launched = True
            if behaviour.never_listens:
                start_period_s = running.specification.health.start_period_s
                self._world.after(start_period_s, self._give_up, running)
            else:
                self._world.after(self._time(behaviour.ready_s), self._listen, running)
        done(ReplicaLaunched(effect.id, effect.replica))

    def stop(self, effect: StopReplica, done: Callable[[Event], None]) -> None:
        """Stop a replica and call `done` with the outcome. An unknown replica counts as already stopped."""
        if not self.attached:
            done(StopFailed(effect.id, effect.replica, "the environment is not available here"))
            return
        running = self.replicas.get(effect.replica)
        if running is None:
            done(ReplicaStopped(effect.id, effect.replica))
            return
        running.stopping = True
        behaviour = self._behaviour(running)
        stubborn = behaviour.ignores_stop or running.hanging
        seconds = effect.grace_s if stubborn else min(effect.grace_s, self._time(behaviour.stop_s))
        self._world.after(seconds, self._stopped, effect, running, done)

    def _stopped(self, effect: StopReplica, running: Running, done: Callable[[Event], None]) -> None:
        if self.replicas.get(effect.replica) is running:
            del self.replicas[effect.replica]
        done(ReplicaStopped(effect.id, effect.replica))

    def survey(self, effect: SurveyReplicas, done: Callable[[Event], None]) -> None:
        """Call `done` with the list of replicas on this host, which is empty while the environments are
        detached.
        """
        found = tuple(
            SurveyedReplica(
                running.replica, running.service, running.specification.version, running.listening
            )
            for running in self.replicas.values()
            if self.attached
        )
        self._world.after(0.01, done, ReplicasSurveyed(effect.id, found))

    # -- replica lifecycle ----------------------------------------------------------------------------------

    def _behaviour(self, running: Running) -> Behaviour:
        return self.behaviours.get(running.specification.name, self.behaviour)

    def _time(self, seconds: float) -> float:
        return seconds * (1.0 + self._rng.random() * self.behaviour.jitter)

    def _runs(self, running: Running) -> bool:
        return self.replicas.get(running.replica) is running and not running.stopping

    def _listen(self, running: Running) -> None:
        if not self._runs(running):
            return
        running.listening = True
        self._say(ReplicaReady(running.replica))
        behaviour = self._behaviour(running)
        if behaviour.crash_after_s is not None:
            self._world.after(behaviour.crash_after_s, self._exit, running, "exit status 1")
        if behaviour.hang_after_s is not None:
            self._world.after(behaviour.hang_after_s, self._hang, running)
        if behaviour.flap_s is not None:
            self._world.after(behaviour.flap_s[0], self._flap, running, behaviour.flap_s)

    def _flap(self, running: Running, flap_s: tuple[float, float]) -> None:
        """Alternate between serving and hanging for as long as the replica runs."""
        if not self._runs(running):
            return
        if running.hanging:
            self._recover(running)
        else:
            self._hang(running)
        self._world.after(flap_s[running.hanging], self._flap, running, flap_s)

    def _say(self, event: Event) -> None:
        if self.attached:
            self._tell(event)

    def _give_up(self, running: Running) -> None:
        if not running.listening:
            self._exit(running, "it was not ready in time")

    def _exit(self, running: Running, why: str) -> None:
        if self._runs(running):
            del self.replicas[running.replica]
            self._say(ReplicaExited(running.replica, why))

    # -- queries and faults ---------------------------------------------------------------------------------

    def of(self, service: ServiceId) -> list[Running]:
        """Return the service's replicas on this host, excluding those that are being stopped."""
        return [
            running
            for running in self.replicas.values()
            if running.service == service and not running.stopping
        ]

    def crash(self, service: ServiceId) -> None:
        """Make the service's replicas on this host exit with an error."""
        for running in self.of(service):
            self._exit(running, "exit status 1")

    def hang(self, service: ServiceId) -> None:
        """Make the service's replicas on this host stop responding without exiting."""
        for running in self.of(service):
            self._hang(running)

    def recover(self, service: ServiceId) -> None:
        """Make the service's hanging replicas on this host respond again."""
        for running in self.of(service):
            self._recover(running)

    def _hang(self, running: Running) -> None:
        if not self._runs(running) or running.hanging:
            return
        running.hanging = True
        running.hangs += 1
        health = running.specification.health
        seconds = HEALTH_FAILURES_MAX * (health.interval_s + health.timeout_s)
        self._world.after(seconds, self._unhealthy, running, running.hangs)

    def _recover(self, running: Running) -> None:
        running.hanging = False
        if running.told_unhealthy:
            running.told_unhealthy = False
            self._say(ReplicaReady(running.replica))

    def _unhealthy(self, running: Running, hangs: int) -> None:
        if self._runs(running) and running.hanging and running.hangs == hangs:
            running.told_unhealthy = True
            self._say(ReplicaUnhealthy(running.replica, "no answer to GET / in time"))

    def power_off(self) -> None:
        """Drop all replicas without posting any event, as a power loss would."""
        self.replicas.clear()
