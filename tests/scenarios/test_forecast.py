"""A master's forecast for the failure of a node matches what happens when that node fails."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from colla.core.services.discovery import ExplainService
from colla.model.contribution import AgentKind
from sim.group import DEFAULT_CONTRIBUTION


def forecast(group, service, victim):
    return group.call(group[0], ExplainService(service, victim.node)).forecast


@pytest.mark.parametrize(("members", "replicas"), [(3, 1), (3, 2), (2, 2)])
def test_forecast_failover_happens_within_five_seconds(new_scenario, members, replicas):
    scenario = new_scenario(members, replicas)
    group, web = scenario.group, scenario.services["web"]
    victim = group.get_serving_hosts(web)[0]
    idle = group.join_own_host(victim)
    group.run(5.0)
    assert not forecast(group, web, idle).takers
    predicted = forecast(group, web, victim)
    assert len(predicted.staying) == replicas - 1 and not predicted.lacks
    group.crash(victim)
    group.run_until(lambda: group.count_serving(web) == replicas, 5.0)
    (new,) = {one.node for one in group.get_serving_hosts(web)} - set(predicted.staying)
    assert new in dict(predicted.takers)


@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize(
    ("lacks", "agents"),
    [
        ("room", (AgentKind.REPOSITORY, AgentKind.DISPATCHER)),
        ("master", (AgentKind.REPOSITORY, AgentKind.EXECUTOR)),
        ("files", (AgentKind.DISPATCHER,)),
    ],
)
def test_forecast_outage_happens(new_scenario, lacks, agents):
    scenario = new_scenario(1, 1)
    group, web = scenario.group, scenario.services["web"]
    group.join(replace(DEFAULT_CONTRIBUTION, agents=(AgentKind.USER, *agents)))
    group.run(10.0)
    predicted = forecast(group, web, group[0])
    assert (predicted.staying, predicted.takers, predicted.lacks) == ((), (), lacks)
    group.crash(group[0])
    group.run(20.0)
    assert group.count_serving(web) == 0
