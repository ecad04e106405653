"""When masters crash, hang, flap or conflict, exactly one remains and the service keeps running."""

from __future__ import annotations

import msgspec
import pytest

from colla.core.contract.views import Election
from colla.core.records.sessions import Sessions
from colla.core.records.spreading import Multicast
from colla.core.services.messages import MasterSummary
from colla.model.contribution import AgentKind
from colla.model.rendezvous import nearest
from colla.sim.network import Losing

TAKEN_OVER_S = 10.0
ONE_SEED = pytest.mark.parametrize("seed", [0])
TRIMMED_S = 75.0
"""Enough time for healing, merging, and 30 s of stable surplus."""


@pytest.fixture(params=[election.value for election in Election])
def election(request: pytest.FixtureRequest) -> Election:
    """These tests are about elections, so the standard tier runs them with both election methods."""
    return Election(request.param)


def test_a_master_dies(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    master = group.master_of(web)
    group.crash(master)
    group.until(lambda: group.masters(web), TAKEN_OVER_S, "somebody masters web")
    group.until(lambda: group.running(web) == 3, TAKEN_OVER_S, "three replicas serve")
    scenario.settle(20.0)
    group.restart(master)
    scenario.settle(30.0)


def test_a_goodbye_needs_no_silence(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    master = group.master_of(web)
    master.stop()
    group.until(lambda: group.masters(web) not in ([], [master]), 1.5, "somebody else masters web")
    scenario.settle(20.0)


def test_master_and_secondaries_die(new_scenario):
    scenario = new_scenario(6, replicas=2)
    group, web = scenario.group, scenario.services["web"]
    master = group.master_of(web)
    secondaries = master.core.dispatcher._masteries.mine[web].secondaries
    assert len(secondaries) == 2
    group.crash(master, *map(group.of, secondaries))
    group.until(lambda: group.masters(web), 15.0, "somebody masters web")
    scenario.settle(20.0)


def test_a_higher_ballot_that_one_computer_knows_outlives_its_master(new_scenario):
    """Regression: such a node could neither accept nor replace the live master until gossip connected them.

    Found in run 149 of the paper's validation with contention, where recovery took nine iterations.
    """
    scenario = new_scenario(4, replicas=2)
    group, web = scenario.group, scenario.services["web"]
    master, many = group.master_of(web), list(group.computers)
    # They have no executors, which would report the rival's ballot to the master.
    gives = msgspec.structs.replace(master.gives, agents=(AgentKind.GROUP, AgentKind.DISPATCHER))
    few = [group.join(gives), group.join(gives)]
    scenario.settle(20.0)
    group.network.add(Losing((MasterSummary,)))
    apart = group.partition(few, many)

    def master_at(computer):
        return computer.core.dispatcher.master_of(web, computer.clock.now())

    group.until(lambda: master_at(few[0]) == master_at(few[1]) in [one.node for one in few], 60.0)
    rival = group.of(master_at(few[0]))
    [follower] = [one for one in few if one is not rival]
    assert rival.core.dispatcher.ballot_of(web) > master.core.dispatcher.ballot_of(web)
    group.partition([rival], many)
    group.network.remove(apart)
    group.until(lambda: follower.core.presence.is_present(master.node), 60.0, "the follower is back")
    group.crash(rival)
    group.until(
        lambda: master_at(follower) == master.node, 2 * TAKEN_OVER_S, "it follows the master that lives"
    )
    scenario.settle(20.0)


def test_of_two_computers_one_dies(new_scenario):
    scenario = new_scenario(2, replicas=2)
    group, web = scenario.group, scenario.services["web"]
    left, dead = group.computers
    group.crash(dead)
    group.until(lambda: group.masters(web) == [left], TAKEN_OVER_S, "the other masters web")
    blog = group.deploy("blog", replicas=1, at=left)
    group.until(lambda: group.running(blog) == 1, 10.0, "a new service runs")
    scale = group.scale(blog, 2, at=left)
    eliminate = group.eliminate(web, at=left)
    group.until(lambda: scale.answered and eliminate.answered, 5.0)
    assert scale.refusal is None and eliminate.refusal is None
    scenario.settle(15.0)
    group.restart(dead)
    scenario.settle(30.0)
    assert group.running(blog) == 2


def test_the_master_hangs(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    master = group.master_of(web)
    master.stall(25.0)
    group.until(lambda: group.masters(web), 15.0, "somebody else masters web")
    group.run(25.0)
    scenario.settle(TRIMMED_S)


def test_a_hanging_nearest_dispatcher_blocks_nobody(new_scenario, election):
    scenario = new_scenario(5, replicas=0)
    group = scenario.group
    author = group[0]
    # The next service's id is unpredictable, so stall all but two nodes to make it likely that the nearest
    # hangs.
    for computer in group.computers[1:4]:
        computer.stall(30.0)
    web = group.deploy("web", replicas=2, at=author)
    group.until(lambda: group.masters(web), 15.0, "somebody masters web")
    if election is Election.HASHING:
        ranked = nearest(web, [computer.node for computer in group.computers])
        assert group.of(ranked[0]).up or group.masters(web)[0] is not group.of(ranked[0])
    group.run(30.0)
    scenario.settle(TRIMMED_S)


def test_a_partition_with_two_masters_heals(new_scenario):
    scenario = new_scenario(6)
    group, web = scenario.group, scenario.services["web"]
    left, right = group.computers[:3], group.computers[3:]
    group.partition(left, right)
    group.until(
        lambda: all(any(one in side for one in group.masters(web)) for side in (left, right)),
        15.0,
        "both sides have a master",
    )
    for side in (left, right):
        group.until(
            lambda side=side: sum(one in side for one in group.running_on(web)) == 3,
            15.0,
            "three replicas serve on each side",
        )
    group.deploy("left", replicas=1, at=left[0])
    group.deploy("right", replicas=1, at=right[0])
    group.run(20.0)
    group.heal()
    group.until(lambda: len(group.masters(web)) == 1, 60.0, "one master")
    for _ in range(20):
        assert group.running(web) >= 4, "a surplus is trimmed only after it was stable for long"
        group.run(1.0)
    scenario.settle(150.0, stays_s=10.0)
    assert group.running(web) == 3


def test_a_bridge_partition(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    group.partition(group.computers[:2], group.computers[3:])
    for _ in range(40):
        group.run(1.0)
        assert group.running(web) >= 3
    group.heal()
    scenario.settle(150.0, stays_s=10.0)


@pytest.mark.parametrize("deaf", [False, True], ids=["mute", "deaf"])
def test_a_one_way_partition(new_scenario, deaf):
    """The master can only send, or can only receive."""
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    master = group.master_of(web)
    others = [computer for computer in group.computers if computer is not master]
    if deaf:
        group.one_way(others, [master])
    else:
        group.one_way([master], others)
    group.until(
        lambda: any(one is not master for one in group.masters(web)), 30.0, "somebody else masters web"
    )
    group.run(20.0)
    group.heal()
    scenario.settle(150.0, stays_s=10.0)


def test_a_flapping_dispatcher(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    flapping = group.master_of(web)
    taken_over = 0
    for _ in range(4):
        group.crash(flapping)
        group.run(8.0)
        group.restart(flapping)
        group.run(12.0)
        taken_over += group.masters(web) != [flapping]
    scenario.settle(60.0)
    assert taken_over == 4, "who comes and goes does not rule"
    took_over = sum(
        notice.kind == "took_over" for computer in group.computers for _, notice in computer.notices
    )
    assert took_over <= 6, "handovers without end"


@ONE_SEED
def test_the_nearest_is_handed_the_service_once_it_knows_as_much(new_scenario, election):
    """This applies to hashing only. With contention, the current master keeps the service."""
    scenario = new_scenario(4)
    group, web = scenario.group, scenario.services["web"]
    nearest_one = group.master_of(web)
    group.crash(nearest_one)
    group.until(lambda: group.masters(web), TAKEN_OVER_S, "somebody masters web")
    interim = group.master_of(web)
    behind = Losing((*Sessions.MESSAGES, *Multicast.MESSAGES), targets=[nearest_one.name])
    group.network.add(behind)
    group.deploy("news", replicas=1, at=interim)
    group.restart(nearest_one)
    group.run(150.0)
    assert group.masters(web) == [interim], "its catalogue is another one"
    group.heal()
    group.run(150.0)
    assert group.masters(web) == [nearest_one if election is Election.HASHING else interim]


@ONE_SEED
def test_who_stood_still_asks_before_it_rules_again(new_scenario):
    """The stall is too short for the node to be marked offline, but longer than secondaries wait."""
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    master = group.master_of(web)
    master.stall(3.0)
    group.run(4.5)
    assert any(notice.kind == "stepped_down" for _, notice in master.notices)
    scenario.settle(TRIMMED_S)


def test_a_dispatcher_is_no_dispatcher_any_more(new_scenario):
    """Another dispatcher takes over. With none left, replicas keep running, even on an isolated node."""
    scenario = new_scenario(4)
    group, web = scenario.group, scenario.services["web"]
    master = group.master_of(web)
    gives = master.settings.contribution
    agents = tuple(agent for agent in gives.agents if agent is not AgentKind.DISPATCHER)
    no_dispatcher = msgspec.structs.replace(gives, agents=agents)
    master.contribute(no_dispatcher)
    group.until(
        lambda: any(one is not master for one in group.masters(web)), 15.0, "somebody else masters web"
    )
    scenario.settle(40.0)
    for computer in group.computers:
        computer.contribute(no_dispatcher)
    lonely = group.running_on(web)[0]
    group.partition([lonely], [one for one in group.computers if one is not lonely])
    group.run(60.0)
    assert not group.masters(web) and group.running(web) == 3
