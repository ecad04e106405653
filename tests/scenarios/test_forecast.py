"""A master's forecast for the failure of a node matches what happens when that node fails."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from colla.core.services.locating import ExplainService
from colla.model.contribution import AgentKind
from colla.sim.group import GIVES


def forecast(group, service, victim):
    return group.answer(group[0], ExplainService(service, victim.node)).forecast


@pytest.mark.parametrize(("members", "replicas"), [(3, 1), (3, 2), (2, 2)])
def test_what_was_said_happens_within_five_seconds(new_scenario, members, replicas):
    scenario = new_scenario(members, replicas)
    group, web = scenario.group, scenario.services["web"]
    victim = group.running_on(web)[0]
    idle = group.join_own(victim)
    group.run(5.0)
    assert not forecast(group, web, idle).takers
    said = forecast(group, web, victim)
    assert len(said.staying) == replicas - 1 and not said.lacks
    group.crash(victim)
    group.until(lambda: group.running(web) == replicas, 5.0)
    (new,) = {one.node for one in group.running_on(web)} - set(said.staying)
    assert new in dict(said.takers)


@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize(
    ("lacks", "agents"),
    [
        ("room", (AgentKind.REPOSITORY, AgentKind.DISPATCHER)),
        ("master", (AgentKind.REPOSITORY, AgentKind.EXECUTOR)),
        ("files", (AgentKind.DISPATCHER,)),
    ],
)
def test_what_was_said_to_stay_away_stays_away(new_scenario, lacks, agents):
    scenario = new_scenario(1, 1)
    group, web = scenario.group, scenario.services["web"]
    group.join(replace(GIVES, agents=(AgentKind.USER, *agents)))
    group.run(10.0)
    said = forecast(group, web, group[0])
    assert (said.staying, said.takers, said.lacks) == ((), (), lacks)
    group.crash(group[0])
    group.run(20.0)
    assert group.running(web) == 0
