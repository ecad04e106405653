"""No acknowledged write is lost after a crash between any two effects, or with full, slow or wiped disks."""

from __future__ import annotations

import msgspec
import pytest

from colla.core.contract.effects import LaunchReplica, Persist, StopReplica
from colla.core.contract.events import MessageReceived
from colla.core.services.locating import LocateService
from colla.core.services.messages import Offer
from colla.core.talk.happenings import TraceCommand
from colla.model.contribution import AgentKind
from colla.sim.computer import Observer
from colla.sim.disk import DiskSpeed

ONE_SEED = pytest.mark.parametrize("seed", [0])
"""A sweep over crash points needs only one seed."""


def is_offer(event):
    return isinstance(event, MessageReceived) and isinstance(event.message, Offer)


def claims(effect):
    return isinstance(effect, Persist) and any(
        getattr(write, "name", "").startswith("claimed-ballot/") for write in effect.writes
    )


def without(computer, agent):
    """Remove an agent from a node's contribution, so that the crash hits a different node."""
    gives = computer.settings.contribution
    agents = tuple(kind for kind in gives.agents if kind is not agent)
    computer.contribute(msgspec.structs.replace(gives, agents=agents))


@ONE_SEED
@pytest.mark.parametrize("number", range(14))
def test_a_crash_between_any_two_effects_of_a_launch(new_scenario, number):
    """An executor crashes at its n-th effect after an offer, and restarts."""
    scenario = new_scenario(3, replicas=0)
    group = scenario.group
    without(group[0], AgentKind.EXECUTOR)
    group.run(1.0)
    crash = group.crash_at_effect(number, power=number % 2 == 0, begin=is_offer)
    web = group.deploy("web", replicas=2, at=group[0])
    group.until(lambda: crash.computer is not None, 20.0, "an executor crashed")
    group.run(1.0)
    group.restart(crash.computer)
    scenario.settle(75.0)
    assert group.running(web) == 2


@ONE_SEED
@pytest.mark.parametrize("number", range(0, 18, 2))
def test_a_crash_between_any_two_effects_of_a_claim(new_scenario, number):
    """A dispatcher crashes at its n-th effect after it starts to persist its ballot."""
    scenario = new_scenario(4, replicas=0)
    group = scenario.group
    without(group[0], AgentKind.DISPATCHER)
    group.run(1.0)
    crash = group.crash_at_effect(number, power=True, effect=claims)
    web = group.deploy("web", replicas=2, at=group[0])
    group.until(lambda: crash.computer is not None, 20.0, "the dispatcher crashed")
    group.run(1.0)
    group.restart(crash.computer)
    scenario.settle(75.0)
    assert group.running(web) == 2


@ONE_SEED
@pytest.mark.parametrize("number", [0, 2, 4])
def test_a_crash_while_stopping(new_scenario, number):
    scenario = new_scenario(4, replicas=0)
    group = scenario.group
    without(group[0], AgentKind.EXECUTOR)
    group.run(1.0)
    web = group.deploy("web", replicas=3, at=group[0])
    scenario.settle(15.0)
    crash = group.crash_at_effect(number, power=False, effect=lambda effect: isinstance(effect, StopReplica))
    group.eliminate(web, at=group[0])
    group.until(lambda: crash.computer is not None, 20.0, "an executor crashed")
    group.run(1.0)
    group.restart(crash.computer)
    scenario.settle(75.0)
    assert not group.running(web)


class CrashAfterLaunch(Observer):
    """Kills the first node that launches a replica, before its next effect."""

    def __init__(self):
        self.computer = None

    def performed(self, computer, effect):
        if self.computer is None and isinstance(effect, LaunchReplica):
            self.computer = computer
            computer.process.trap = lambda later: computer.kill() or True


def test_a_crash_in_the_launch_itself_leaves_no_stray(new_scenario):
    """The replica runs but its node never learned that. It must be adopted or stopped, never duplicated."""
    scenario = new_scenario(3, replicas=0)
    group = scenario.group
    without(group[0], AgentKind.EXECUTOR)
    group.run(1.0)
    crash = CrashAfterLaunch()
    group.observers.append(crash)
    web = group.deploy("web", replicas=2, at=group[0])
    group.until(lambda: crash.computer is not None, 20.0, "an executor crashed")
    group.run(0.2)
    assert crash.computer.environment.replicas
    group.restart(crash.computer)
    scenario.settle(75.0)
    assert all(len(computer.environment.replicas) <= 1 for computer in group.computers)
    assert group.running(web) == 2


def answer(group, computer, request, within_s=5.0):
    asked = computer.ask(request)
    group.until(lambda: asked.answered, within_s, "it is answered")
    return asked.result


@ONE_SEED
def test_a_lone_computer_with_a_full_disk_serves_on(new_scenario):
    scenario = new_scenario(1, replicas=1)
    group, web, full = scenario.group, scenario.services["web"], scenario.group[0]
    running = list(full.environment.replicas)
    full.disk.fill()
    answer(group, full, group.creation("mine", full))
    group.run(300.0)
    assert answer(group, full, TraceCommand(full.node, web, ("env",))).code == "disk_full"
    answer(group, full, LocateService(web))
    assert [one.replica for one in full.core.user.locations(web)] == running
    full.disk.free()
    scenario.settle(30.0)
    assert list(full.environment.replicas) == running


@ONE_SEED
def test_a_full_disk_is_no_copy_even_when_it_is_asked(new_scenario):
    group = new_scenario(2, replicas=0).group
    group[1].disk.fill()
    assert answer(group, group[0], group.creation("first", group[0])).copies == 1
    group.run(10.0)
    assert answer(group, group[0], group.creation("unasked", group[0]), 1.0).copies == 1
    group[0].core.writes._disk_full = lambda node: False
    assert answer(group, group[0], group.creation("asked", group[0])).copies == 1
    assert group[1].core.catalogue.by_name("asked") is not None


@ONE_SEED
@pytest.mark.parametrize(("slow", "slow_s", "copies"), [(0, 8.0, 2), (1, 8.0, 2), (1, 3600.0, 1)])
def test_writes_wait_for_a_slow_disk_for_a_while_and_look_ups_do_not(new_scenario, slow, slow_s, copies):
    scenario = new_scenario(2, replicas=2)
    group, web = scenario.group, scenario.services["web"]
    group[slow].disk.speed = DiskSpeed(slow_share=1.0, slow_s=slow_s)
    written = group[0].ask(group.creation("more", group[0]))
    group.run(5.0)
    for computer in group.computers:
        assert answer(group, computer, LocateService(web), 0.5).fresh
        assert len(computer.core.user.locations(web)) == 2
    group.until(lambda: written.answered, 30.0, "the write is answered")
    assert written.result.copies == copies


def test_a_full_disk_on_one_node(new_scenario):
    """The node is read-only until space is freed. Other nodes are unaffected, and nothing is lost."""
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    full = group.running_on(web)[0]
    full.disk.fill()
    writers = [computer for computer in group.computers if computer is not full]
    for number in range(3):
        group.deploy(f"s{number}", replicas=1, at=writers[number])
        group.run(3.0)
    refused = full.ask(group.creation("mine", full))
    group.until(lambda: refused.answered, 45.0, "the owner of the full disk is told")
    assert refused.refusal.code == "disk_full"
    assert all(computer.core.presence.is_present(full.node) for computer in writers)
    assert full.core.catalogue.fingerprint() == writers[0].core.catalogue.fingerprint()
    answer(group, full, LocateService(web))
    assert len({one.node for one in full.core.user.locations(web)} - {full.node}) >= 3
    assert group.running(web) >= 3
    full.disk.free()
    scenario.settle(90.0)
    assert full.core.catalogue.fingerprint() == group[0].core.catalogue.fingerprint()


def test_a_slow_disk_causes_no_false_death(new_scenario):
    scenario = new_scenario(4)
    group, web = scenario.group, scenario.services["web"]
    for computer in group.computers[:2]:
        computer.disk.speed = DiskSpeed(flush_s=0.6, slow_share=0.3, slow_s=2.5)
    for number in range(4):
        group.deploy(f"s{number}", replicas=1, at=group[number])
        group.run(4.0)
        assert group.running(web) >= 3
    absences = [
        notice.text
        for computer in group.computers
        for _, notice in computer.notices
        if notice.kind == "node_absent"
    ]
    assert not absences
    scenario.settle(120.0)


def test_a_wiped_disk_comes_back_empty(new_scenario):
    """A node with a new disk rejoins using its key and receives all records."""
    scenario = new_scenario(4)
    group = scenario.group
    wiped = group[2]
    wiped.wipe()
    group.run(10.0)
    wiped.settings.peers = tuple((one.node, (one.address,)) for one in group.computers if one is not wiped)
    wiped.start()
    group.until(lambda: group.joined(wiped), 60.0, "it is known to belong")
    scenario.settle(90.0)
