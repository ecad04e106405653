"""A node enforces its owner's contribution at once, even when it cannot reach other nodes."""

from __future__ import annotations

import msgspec
import pytest

from colla.core.presence.messages import PRESENCE_MESSAGES
from colla.core.records.spreading import Multicast
from colla.core.services.locating import ExplainService
from colla.model.contribution import GIVES_NOTHING, AgentKind
from colla.model.location import ReplicaPhase
from colla.model.service import Limits
from colla.sim.group import GIVES
from colla.sim.network import Losing

ONE_SEED = pytest.mark.parametrize("seed", [0])


def change(computer, **changes):
    return computer.contribute(msgspec.structs.replace(computer.settings.contribution, **changes))


def test_owners_refuse(new_scenario):
    """Of six nodes, one is paused, one has no environment, one runs only own services, and one runs
    nothing.
    """
    scenario = new_scenario(6, replicas=0)
    group = scenario.group
    change(group[1], paused=True)
    change(group[2], environments=())
    change(group[3], own_only=True)
    change(group[4], agents=GIVES_NOTHING.agents)
    group.run(2.0)
    web = group.deploy("web", replicas=4, at=group[0])
    scenario.settle(30.0)
    assert group.running_on(web) == [group[0], group[5]]
    own = group.deploy("own", replicas=1, at=group[3])
    scenario.settle(30.0)
    change(group[1], paused=False)
    group.until(lambda: group.running(web) == 3, 30.0, "the one that is willing again runs it")
    assert group.running(own) == 1
    scenario.settle(30.0)


def test_an_owner_refuses_a_member_later(new_scenario):
    scenario = new_scenario(4)
    group, web = scenario.group, scenario.services["web"]
    refusing = next(computer for computer in group.running_on(web) if computer is not group[0])
    change(refusing, members=(group.owner(refusing).id.hex(),))
    group.until(lambda: refusing not in group.running_on(web), 3.0, "its replica stops at once")
    group.until(lambda: group.running(web) == 3, 15.0, "another takes its place")
    scenario.settle(30.0)


def test_a_paused_computer_stops_without_anybody(new_scenario):
    scenario = new_scenario(4)
    group, web = scenario.group, scenario.services["web"]
    alone = group.running_on(web)[0]
    group.partition([alone], [one for one in group.computers if one is not alone])
    group.run(1.0)
    asked = change(alone, paused=True)
    group.run(2.0)
    assert asked.answered and asked.refusal is None
    assert not alone.environment.replicas
    group.heal()
    scenario.settle(120.0)


@ONE_SEED
def test_what_an_owner_stops_leaves_its_start_slot_to_nothing_else_that_is_refused(new_scenario):
    """Regression (chaos seed 2265): stopping a fetching replica freed a start slot, and a queued one
    launched.
    """
    group = new_scenario(5, replicas=0).group
    for computer in group.computers:
        change(computer, environments=())
    change(group[1], agents=(AgentKind.USER, AgentKind.EXECUTOR), environments=GIVES.environments)
    group[1].objects.fetch = lambda effect, done: None  # Its transfers never end.
    group.run(2.0)
    # A master requests at most two starts at a time, so use enough services to have several masters.
    for number in range(6):
        group.deploy(f"s{number}", replicas=1, at=group[0 if number < 2 else 1])
        group.run(2.0)
    assert group[1].core.executor._running.table.next_queued() is not None
    change(group[1], paused=True)
    group.run(0.01)
    assert not group[1].environment.replicas


def test_a_drain_moves_replicas_first(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    draining = group.running_on(web)[0]
    change(draining, draining=True)
    fewest = 3

    def moved():
        nonlocal fewest
        fewest = min(fewest, group.running(web))
        return not draining.environment.replicas

    group.until(moved, 20.0, "the draining computer is empty")
    assert fewest == 3, "another replica serves before this one stops"
    scenario.settle(20.0)


def test_draining_with_nowhere_to_go_stays(new_scenario):
    scenario = new_scenario(3)
    group, web = scenario.group, scenario.services["web"]
    draining = group.running_on(web)[0]
    change(draining, draining=True)
    group.run(30.0)
    assert draining in group.running_on(web)
    assert [replica.phase for replica in draining.core.executor.replicas()] == [ReplicaPhase.DRAINING]
    change(draining, draining=False)
    scenario.settle(30.0)


@ONE_SEED
@pytest.mark.parametrize("less", [{"cpus": 0.0}, {"replicas_max": 0}, {"strangers": "nothing-executed"}])
def test_what_the_owner_gives_no_more_stops_at_once(new_scenario, less):
    """Each reason for refusal has its own unit test. This covers one reason of each kind."""
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    unwilling = next(one for one in group.running_on(web) if one is not group[0])
    change(unwilling, **less)
    group.until(lambda: unwilling not in group.running_on(web), 0.5, "it stops")
    group.until(lambda: group.running(web) == 3, 5.0, "another takes its place")
    group.run(40.0)
    assert unwilling not in group.running_on(web)


@ONE_SEED
def test_an_owner_refuses_although_others_still_think_that_it_gives(new_scenario):
    scenario = new_scenario(5, replicas=0)
    group = scenario.group
    unwilling = group[1]
    # If it were the master, it would know its own current contribution.
    change(unwilling, agents=(AgentKind.USER, AgentKind.EXECUTOR))
    group.until(
        lambda: all(unwilling.node not in one.core.setting.dispatchers() for one in group.computers),
        5.0,
        "all know",
    )
    group.network.add(Losing((*PRESENCE_MESSAGES, *Multicast.MESSAGES), sources=[unwilling.name]))
    change(unwilling, own_only=True)
    web = group.deploy("web", replicas=5, at=group[0])
    group.until(lambda: group.running(web) == 4, 8.0, "the others run it")
    why = group.answer(group[0], ExplainService(web))
    (line,) = [one for one in why.lines if one.node == unwilling.node]
    assert line.verdict == "refused" and line.reason.startswith("own_only")


@ONE_SEED
def test_processors_are_shared_and_keep_nobody_out(new_scenario):
    group = new_scenario(1, replicas=0, contribution=msgspec.structs.replace(GIVES, cpus=0.5)).group
    services = [group.deploy(f"s{number}", 1, group[0]) for number in range(12)]
    group.until(lambda: all(map(group.running, services)), 30.0, "all run")


@ONE_SEED
def test_limits_are_reserved(new_scenario):
    """There are two nodes and three services that each need more than half of a node's memory."""
    scenario = new_scenario(2, replicas=0, contribution=msgspec.structs.replace(GIVES, memory_bytes=3 << 19))
    group = scenario.group
    services = []
    for number in range(3):
        creation = group.creation(f"s{number}", group[0])
        limits = msgspec.structs.replace(creation.specification, limits=Limits(0.6, 2**20))
        group[0].put_object(limits.object, limits.object_bytes)
        services.append(
            group.answer(group[0], msgspec.structs.replace(creation, specification=limits)).service
        )
    group.run(15.0)
    assert [len(one.environment.replicas) for one in group.computers] == [1, 1]
    (missing,) = [service for service in services if not group.running(service)]
    # Either the master computes this reason, or the executor has just reported it.
    reasons = [line.reason for line in group.answer(group[0], ExplainService(missing)).lines]
    assert len(reasons) == 2 and all("memory" in one for one in reasons), reasons


@ONE_SEED
def test_what_was_eliminated_while_the_node_was_down_stops_at_its_start(new_scenario):
    scenario = new_scenario(4)
    group, web = scenario.group, scenario.services["web"]
    down = next(one for one in group.running_on(web) if one is not group[0])
    down.kill()
    group.eliminate(web, group[0])
    group.run(10.0)
    assert group.running_on(web) == [down]
    down.start()
    group.until(lambda: not group.running(web), 3.0, "nothing runs")
    group.run(20.0)
    assert not [
        name for name in down.disk.snapshot().cells if name.startswith(("obeyed-ballot/", "replica/"))
    ]


def test_a_master_drains_and_leaves(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    master = group.master_of(web)
    change(master, draining=True)
    group.until(lambda: not master.environment.replicas, 20.0, "it is empty")
    master.stop()
    group.until(lambda: group.masters(web) not in ([], [master]), 10.0, "somebody else masters web")
    assert group.running(web) >= 2
    scenario.settle(20.0)


def test_capacity_is_kept(new_scenario):
    """Each of three nodes allows two replicas, and never runs more."""
    small = msgspec.structs.replace(GIVES, replicas_max=2)
    scenario = new_scenario(3, replicas=0, contribution=small)
    group = scenario.group
    services = [group.deploy(f"s{number}", replicas=3, at=group[number]) for number in range(2)]
    group.until(lambda: all(group.running(one) == 3 for one in services), 30.0, "all six places are taken")
    more = group.deploy("more", replicas=1, at=group[0])
    group.run(15.0)
    assert group.running(more) == 0
    assert all(len(computer.environment.replicas) <= 2 for computer in group.computers)
    group.eliminate(services[1], at=group[1])
    group.until(lambda: group.running(more) == 1, 30.0, "a place became free")
    scenario.settle(20.0)
