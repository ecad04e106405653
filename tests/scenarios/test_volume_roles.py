"""Simulated nodes go through the roles that the docstring of `colla.core.volumes.roles` describes."""

from __future__ import annotations

from collections import defaultdict

import pytest
from volume_scenarios import SimulatedWiki

from colla.core.contract.effects import Effect
from colla.core.contract.events import CoreEvent
from colla.core.volumes.requests import HandOverVolumes, SuspendProgram
from colla.core.volumes.roles import (
    TRANSITIONS,
    Candidate,
    Deposed,
    Elected,
    HandingOver,
    Retired,
    RoleTrigger,
    Serving,
    Standby,
    Suspended,
    TakingOver,
    VolumeRole,
)
from colla.model.errors import InvariantViolationError
from colla.model.volume import Consistency
from sim import scenario_actions as acts
from sim.host import HostObserver, SimHost

PROMOTION = [Standby, Candidate, Elected, TakingOver, Serving]


class RoleRecorder(HostObserver):
    """Records the roles that each node has for the volume of `wiki`, from now on."""

    def __init__(self, consistency: Consistency) -> None:
        self.wiki = SimulatedWiki(consistency)
        self.roles: dict[SimHost, list[type[VolumeRole]]] = defaultdict(list)
        for host in self.wiki.group.hosts:
            self._record(host)
        self.wiki.group.observers.append(self)

    def after_step(self, host: SimHost, event: CoreEvent, effects: list[Effect]) -> None:
        self._record(host)

    def _record(self, host: SimHost) -> None:
        role = type(host.core.volumes.controllers[self.wiki.service].role)
        if self.roles[host][-1:] != [role]:
            self.roles[host].append(role)


@pytest.mark.standard
def test_failover() -> None:
    recorder = RoleRecorder("consistent")
    wiki = recorder.wiki
    old = wiki.primary
    wiki.apply(acts.Partition(at_s=0, side=(old.name,)))
    wiki.group.run(15.0)
    assert recorder.roles[wiki.primary] == PROMOTION
    assert recorder.roles[old][:2] == [Serving, Standby]


def test_primary_of_an_available_volume_is_deposed_after_a_partition() -> None:
    recorder = RoleRecorder("available")
    wiki = recorder.wiki
    wiki.apply(acts.Partition(at_s=0, side=(wiki.primary.name,)))
    wiki.group.run(15.0)
    wiki.recover()
    assert any(Deposed in roles and roles[-1] is Standby for roles in recorder.roles.values())


def test_planned_move() -> None:
    recorder = RoleRecorder("consistent")
    wiki = recorder.wiki
    old = wiki.primary
    draining = acts.ContributionOverrides(draining=True)
    wiki.apply(acts.ChangeContribution(at_s=0, node=old.name, contribution=draining))
    wiki.group.run(15.0)
    assert recorder.roles[old] == [Serving, HandingOver, Standby]
    assert recorder.roles[wiki.primary] == PROMOTION


def test_restore() -> None:
    recorder = RoleRecorder("consistent")
    wiki = recorder.wiki
    primary = wiki.primary
    wiki.group.call(primary, SuspendProgram(wiki.service, 60.0))
    wiki.group.run(10.0)
    wiki.group.call(primary, SuspendProgram(wiki.service, 0.0))
    wiki.expect_write_within(10.0)
    assert recorder.roles.pop(primary) == [Serving, Suspended, TakingOver, Serving]
    assert list(recorder.roles.values()) == [[Standby], [Standby]]


def test_suspension_survives_a_canceled_shutdown() -> None:
    recorder = RoleRecorder("consistent")
    wiki = recorder.wiki
    primary = wiki.primary
    wiki.group.call(primary, SuspendProgram(wiki.service, 60.0))
    primary.submit(HandOverVolumes(can_wait=True))
    wiki.group.run_until(lambda: HandingOver in recorder.roles[primary], 1.0, "the handover begins")
    wiki.group.call(primary, HandOverVolumes(leaving=False))
    wiki.group.run(10.0)
    assert recorder.roles[primary] == [Serving, Suspended, HandingOver, Suspended]
    assert not primary.volumes.programs


def test_transition_that_the_table_lacks_is_refused() -> None:
    wiki = SimulatedWiki("consistent")
    controller = wiki.primary.core.volumes.controllers[wiki.service]
    with pytest.raises(InvariantViolationError, match=r"VOLUME_WITHDRAWN .* from Serving to Retired"):
        controller._change_role(RoleTrigger.VOLUME_WITHDRAWN, Retired())
    with pytest.raises(InvariantViolationError, match=r"HANDOVER_FINISHED .* from Serving to Standby"):
        controller._change_role(RoleTrigger.HANDOVER_FINISHED, Standby())
    assert isinstance(controller.role, Serving)


def test_every_trigger_is_in_the_table() -> None:
    assert {row.trigger for row in TRANSITIONS} == set(RoleTrigger)
