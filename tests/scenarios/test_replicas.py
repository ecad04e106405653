"""Replica counts and versions: spares, scaling, rolling updates, explanations, and location updates."""

from __future__ import annotations

import msgspec
import pytest
from together import Ears, hear

from colla.core.services.locating import ExplainService
from colla.core.services.messages import Locate, Located, LocationFailed, Preseed, Supervision
from colla.core.services.requests import ModifyService
from colla.model.contribution import AgentKind
from colla.model.ids import ObjectId, digest
from colla.sim.environment import Behaviour
from colla.sim.group import GIVES

pytestmark = pytest.mark.parametrize("seed", [0])


def modify(group, service, at, version):
    """Store the files of a new version, and request the update."""
    specification = at.core.catalogue.service(service).specification
    site = ObjectId(digest(b"%d" % version))
    at.put_object(site, specification.object_bytes)
    return at.ask(ModifyService(service, msgspec.structs.replace(specification, object=site)))


def versions(group, service):
    """Return the versions of the replicas that are serving."""
    return [
        run.specification.version
        for one in group.computers
        for run in one.environment.of(service)
        if run.serves
    ]


def told(group, kind):
    return [one.name for one in group.computers for _, notice in one.notices if notice.kind == kind]


def idle_runner(group, service):
    """Return a node that runs a replica of the service but is not its master."""
    return next(one for one in group.running_on(service) if one not in group.masters(service))


def test_a_late_computer_gets_one_spare_that_is_trimmed_later(new_scenario):
    scenario = new_scenario(6)
    group, web = scenario.group, scenario.services["web"]
    idle_runner(group, web).stall(3.4)
    group.until(lambda: group.running(web) == 4, 4.5, "a spare runs beside the one that is late")
    group.run(20.0)
    assert group.running(web) == 4, "the surplus must be stable first"
    group.until(lambda: group.running(web) == 3, 30.0, "it is trimmed")
    assert len(told(group, "spare_started")) == 1
    scenario.settle(20.0)


def test_no_spares_when_many_are_late_together(new_scenario):
    scenario = new_scenario(6)
    group, web = scenario.group, scenario.services["web"]
    for computer in [one for one in group.computers if one not in group.masters(web)][:3]:
        computer.stall(3.1)
    group.run(3.1)
    assert not told(group, "spare_started")


def test_all_services_of_one_silent_computer_get_their_spares(new_scenario):
    """No service waits for the failure to be confirmed, even if one master has several replicas on
    that node.
    """
    scenario = new_scenario(4, replicas=0)
    group = scenario.group
    services = [group.deploy(f"s{number}", 3) for number in range(16)]
    group.until(lambda: all(group.running(one) == 3 for one in services), 20.0)
    group.run(10.0)
    victim = group[2]
    hit = [one for one in services if victim in group.running_on(one) and group.master_of(one) is not victim]
    assert len(hit) > len({group.master_of(service).name for service in hit})
    group.crash(victim)
    group.until(lambda: all(group.running(service) == 3 for service in hit), 3.6)


def test_scaling_takes_effect_at_once(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    group.scale(web, 5)
    group.until(lambda: group.running(web) == 5, 2.0)
    group.scale(web, 1)
    group.until(lambda: group.running(web) == 1, 4.0)
    scenario.settle(20.0, stays_s=30.0)


def test_what_is_missing_is_told_and_why_names_every_node(new_scenario):
    scenario = new_scenario(6, replicas=0)
    group = scenario.group
    unfit = group[5]
    unfit.contribute(msgspec.structs.replace(unfit.settings.contribution, environments=("wasm",)))
    group.run(2.0)
    web = group.deploy("web", replicas=7, at=group[0])
    group.until(lambda: group.running(web) == 5, 3.0, "all that can be had")
    group.run(5.0)
    assert told(group, "missing_replicas")
    why = group.answer(group[0], ExplainService(web))
    assert (why.wanted, why.running, why.master) == (7, 5, group.master_of(web).node)
    assert "2 of 7 replicas are missing" in " ".join(why.history)
    verdicts = {group.of(line.node).name: line.verdict for line in why.lines}
    assert verdicts == {**dict.fromkeys(("n0", "n1", "n2", "n3", "n4"), "runs"), "n5": "unfit"}


@pytest.mark.parametrize(("computers", "replicas", "least"), [(5, 3, 3), (3, 3, 2), (1, 1, 0)])
def test_an_update_replaces_one_after_the_other(new_scenario, computers, replicas, least):
    """If a node is free, the new replica serves before an old one stops."""
    scenario = new_scenario(computers, replicas)
    group, web = scenario.group, scenario.services["web"]
    modify(group, web, group[0], 2)

    def done():
        assert least <= group.running(web) <= replicas + 1
        return versions(group, web) == [2] * replicas

    group.until(done, 60.0, "all are of the new version")
    scenario.settle(20.0, stays_s=20.0)


def test_two_updates_in_a_row_end_with_the_last_and_a_broken_one_leaves_the_old_serving(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    for version in (2, 3):
        modify(group, web, group[0], version)
        group.run(1.2)
    group.until(lambda: versions(group, web) == [3, 3, 3], 60.0)
    for computer in group.computers:
        computer.environment.behaviours["web"] = Behaviour(fails_to_launch="no such command")
    modify(group, web, group[0], 4)
    for _ in range(60):
        group.run(1.0)
        assert versions(group, web) == [3, 3, 3]


def test_executors_start_two_at_a_time(new_scenario):
    scenario = new_scenario(1, replicas=0)
    group = scenario.group
    services = [group.creation(f"s{number}", group[0]) for number in range(8)]
    for creation in services:
        group[0].put_object(creation.specification.object, creation.specification.object_bytes)
        group[0].ask(creation)
    running = group[0].environment.replicas

    def all_run():
        assert sum(not replica.listening for replica in running.values()) <= 2
        return sum(replica.listening for replica in running.values()) == 8

    group.until(all_run, 30.0)


def test_the_likeliest_next_executor_gets_the_files_ahead(new_scenario):
    """Only one node has a repository, so no executor has the files by chance."""
    agents = tuple(kind for kind in GIVES.agents if kind is not AgentKind.REPOSITORY)
    scenario = new_scenario(5, replicas=0, contribution=msgspec.structs.replace(GIVES, agents=agents))
    group, ears = scenario.group, Ears(scenario.group)
    group[3].contribute(GIVES)
    group.run(2.0)
    web = group.deploy("web", replicas=4, at=group[3])
    group.run(20.0)
    site = group[0].core.catalogue.service(web).specification.object
    chosen = [to for _, to, _ in ears.sent(Preseed)]
    assert chosen and all(site in group.of(node).objects.sizes for node in chosen)


def test_who_asks_is_told_where_the_replicas_are_and_every_change(new_scenario):
    scenario = new_scenario(6)
    group, web = scenario.group, scenario.services["web"]
    master, ears = group.master_of(web), Ears(group)
    asker = next(one for one in group.computers if one is not master)
    others = [one for one in group.computers if one is not asker]
    for computer in others:
        hear(computer, asker.node, Locate(web, True))
    group.run(0.1)
    answers = {name: said for name, to, said in ears.sent(Located) if to == asker.node}
    running = sorted(one.node for one in group.running_on(web))
    secondaries = master.core.dispatcher._masteries.mine[web].secondaries
    for computer in others:
        said = answers[computer.name]
        assert said.master == master.node and said.authoritative is (computer is master)
        if computer is master or computer.node in secondaries:
            assert sorted(place.node for place in said.locations) == running
    victim = next(one for one in group.running_on(web) if one not in (master, asker))
    ears.effects.clear()
    victim.environment.crash(web)
    group.run(1.5)
    changes = [said for name, to, said in ears.sent(Located) if (name, to) == (master.name, asker.node)]
    assert victim.node not in [place.node for place in changes[0].locations]
    assert len(changes[-1].locations) == 3


def test_a_hint_makes_the_master_look_and_not_obey(new_scenario):
    scenario = new_scenario(5)
    group, web = scenario.group, scenario.services["web"]
    group.run(10.0)
    master, suspect = group.master_of(web), idle_runner(group, web)
    (replica,) = suspect.environment.of(web)
    ears = Ears(group)
    hear(master, group[0].node, LocationFailed(web, replica.replica))
    assert (master.name, suspect.node) in [(name, to) for name, to, _ in ears.sent(Supervision)]
    group.run(10.0)
    assert suspect in group.running_on(web) and group.running(web) == 3
