"""How a stateful service behaves under simulated faults. The simulator's clients check every response."""

from concurrent.futures import ProcessPoolExecutor
from itertools import permutations
from multiprocessing import get_context
from typing import Literal

import pytest
from support.sim.volume_scenarios import SimulatedWiki

from colla.core.contract.effects import SaveBranch
from colla.core.contract.roles import Role
from colla.core.members.requests import SetMemberRole
from colla.core.volumes.requests import ForceFailover, HandOverVolumes, StartFromLocalCopy
from colla.model.volume import Consistency
from lab.chaos import SeedCase
from lab.volumes import FailoverCase, generate_volume_scenario, measure_failover_s, run_seed, run_seed_forked
from sim import scenario_actions as acts
from sim.scenario import (
    OPERATOR_DELAY_S,
    InitialService,
    Scenario,
    ScenarioRun,
    format_scenario,
    parse_scenario,
    run_scenario,
)
from sim.volumes import VolumeWorkload

both_modes = pytest.mark.parametrize("writes", ["consistent", "available"])
NIGHTLY = pytest.mark.nightly
both_modes_tiered = pytest.mark.parametrize(
    "writes", ["consistent", pytest.param("available", marks=NIGHTLY)]
)
SUCCESSOR_S = 9.0
UNNOTICED_S = 1.0
VOTED_OUT_S = 15.0


# -- one fault at a time -------------------------------------------------------------------------------------


@pytest.mark.standard
@both_modes
@pytest.mark.guarantee("Acknowledged writes survive the loss of any one node")
def test_standby_takes_over_after_primary_is_destroyed(writes: Consistency, seed: int) -> None:
    assert measure_failover_s(FailoverCase(writes, seed)) <= SUCCESSOR_S


@pytest.mark.standard
@both_modes_tiered
@pytest.mark.parametrize("how", ["drain", "down", "update"])
def test_planned_move_pauses_writes_only_briefly(writes: Consistency, how: str) -> None:
    wiki = SimulatedWiki(writes)
    before = wiki.primary.volumes.programs[wiki.service]
    planned = {
        "drain": acts.ChangeContribution(
            at_s=0, node="writer", contribution=acts.ContributionOverrides(draining=True)
        ),
        "down": acts.Stop(at_s=0, node="writer"),
        "update": acts.Modify(at_s=0, service="wiki"),
    }
    wiki.apply(planned[how])
    assert wiki.longest_pause_s(6.0) <= 2.0
    assert wiki.primary.volumes.programs[wiki.service] is not before
    wiki.recover_without_loss()


@pytest.mark.standard
@both_modes_tiered
def test_dead_standby_is_replaced(writes: Consistency) -> None:
    wiki = SimulatedWiki(writes, nodes=4)
    wiki.apply(acts.PowerOff(at_s=0, node="second"))
    assert wiki.longest_pause_s(5.0) <= UNNOTICED_S
    wiki.clients.settle(VOTED_OUT_S)
    wiki.recover_without_loss()


def test_partitioned_primary_reports_it_and_majority_continues() -> None:
    wiki = SimulatedWiki("consistent")
    primary = wiki.primary
    wiki.apply(acts.Partition(at_s=0, side=("writer",)))
    assert wiki.longest_pause_s(12.0) <= SUCCESSOR_S
    assert primary not in wiki.confirming_nodes(2.0)
    assert "may still be running the service" in wiki.status(primary).trouble
    wiki.recover_without_loss()


def test_partition_side_with_fewer_writes_becomes_a_branch() -> None:
    wiki = SimulatedWiki("available")
    primary = wiki.primary
    wiki.apply(acts.Partition(at_s=0, side=("writer",)))
    wiki.group.run(SUCCESSOR_S)
    assert len(wiki.confirming_nodes(2.0)) == 2
    wiki.clients.write_interval_s = None
    for _ in range(30):
        wiki.clients.send_request(primary)
        wiki.group.run(0.05)
    busier = primary.volumes.get_state(wiki.service).notes
    wiki.recover()
    assert wiki.primary_notes[: len(busier)] == busier
    assert wiki.permanent_branches()


@pytest.mark.guarantee("With fewer than three computers that stay on")
def test_write_confirmed_alone_before_crash_becomes_a_branch() -> None:
    wiki = SimulatedWiki("available", nodes=2)
    primary = wiki.primary
    wiki.clients.write_interval_s = None
    wiki.group.run(1.0)
    wiki.apply(acts.Partition(at_s=0, side=("writer",)))
    wiki.group.run(5.0)
    assert wiki.clients.send_request(primary)
    wiki.group.run(0.1)
    primary.power_off()
    assert wiki.confirming_nodes(4.0)
    wiki.recover()
    assert wiki.permanent_branches()


def test_removed_volume_replica_saves_its_branch_after_a_crash() -> None:
    wiki = SimulatedWiki("available", nodes=4)
    primary = wiki.primary
    wiki.apply(acts.Partition(at_s=0, side=("writer",)))
    assert primary in wiki.confirming_nodes(3.0)
    primary.power_off()
    assert wiki.confirming_nodes(20.0)
    wiki.group.heal()
    primary.start()
    volume_replica = primary.volumes.get_replica(wiki.service)
    perform = volume_replica.perform
    volume_replica.perform = lambda effect: None if isinstance(effect, SaveBranch) else perform(effect)
    wiki.group.run(5.0)
    primary.kill()
    wiki.recover()
    assert wiki.permanent_branches()


def test_partition_without_writes_leaves_no_branch() -> None:
    wiki = SimulatedWiki("available", habit=VolumeWorkload(writes_at_start=True))
    wiki.clients.write_interval_s = None
    wiki.group.run(1.0)
    wiki.apply(acts.Partition(at_s=0, side=("writer",)))
    wiki.group.run(SUCCESSOR_S)
    assert len(wiki.clients.get_open_hosts()) == 2
    wiki.group.heal()
    wiki.group.run_until(lambda: len(wiki.clients.get_open_hosts()) == 1, 30.0)
    wiki.recover_without_loss()
    assert not wiki.permanent_branches()


@pytest.mark.parametrize(
    "order",
    [pytest.param(order, marks=[] if order[0] == 2 else [NIGHTLY]) for order in permutations(range(3))],
    ids=str,
)
@pytest.mark.guarantee("Any two of the three nodes continue without an operator")
def test_cold_start_waits_for_quorum(order: tuple[int, ...]) -> None:
    wiki = SimulatedWiki("consistent")
    volume_replicas = wiki.clients.rank_hosts()
    volume_replicas[2].power_off()
    assert wiki.confirming_nodes(1.0)
    wiki.group.crash(*volume_replicas)
    volume_replicas[order[0]].start()
    assert not wiki.confirming_nodes(20.0)
    volume_replicas[order[1]].start()
    wiki.expect_write_within(20.0)
    wiki.recover_without_loss()


@pytest.mark.parametrize("first", [pytest.param(0, marks=NIGHTLY), pytest.param(1, marks=NIGHTLY), 2])
def test_cold_start_in_available_mode_waits_for_a_member(first: int) -> None:
    wiki = SimulatedWiki("available")
    volume_replicas = wiki.clients.rank_hosts()
    wiki.group.crash(*volume_replicas)
    volume_replicas[first].start()
    assert not wiki.confirming_nodes(90.0)
    wiki.group.call(volume_replicas[first], StartFromLocalCopy(wiki.service))
    wiki.expect_write_within(20.0)
    wiki.recover_without_loss()


@both_modes
def test_resumed_primary_serves_no_requests(writes: Consistency) -> None:
    wiki = SimulatedWiki(writes)
    sleeper = wiki.primary
    sleeper.suspend()
    wiki.group.run(45.0)
    sleeper.resume()
    assert not wiki.clients.send_request(sleeper)
    assert sleeper not in wiki.confirming_nodes(8.0)
    assert not sleeper.environment.get_replicas(wiki.service)
    wiki.recover_without_loss()


@both_modes_tiered
def test_a_slow_upload_loses_nothing(writes: Consistency) -> None:
    wiki = SimulatedWiki(writes)
    writer = wiki.primary
    wiki.apply(acts.DegradeNetwork(at_s=0, node="writer", upload_bytes_s=4000.0))
    assert wiki.confirming_nodes(10.0) == [writer]
    wiki.recover_without_loss()


@both_modes
def test_program_survives_agent_crash(writes: Consistency) -> None:
    wiki = SimulatedWiki(writes)
    program = wiki.primary.volumes.programs[wiki.service]
    wiki.apply(acts.WriteNote(at_s=0), acts.Kill(at_s=0, node="writer", lasts_s=1.0))
    wiki.expect_write_within(SUCCESSOR_S)
    assert wiki.primary.volumes.programs[wiki.service] is program
    wiki.recover_without_loss()


@both_modes_tiered
@pytest.mark.parametrize(("who", "nodes"), [("writer", 3), ("second", 3), ("writer", 2)])
def test_corrupt_data_is_fetched_from_another_node(writes: Consistency, who: str, nodes: int) -> None:
    wiki = SimulatedWiki(writes, nodes)
    wiki.clients.write_interval_s = None
    wiki.group.run(0.5)
    wiki.apply(acts.CorruptVolume(at_s=0, node=who))
    wiki.group.run(1.0)
    wiki.recover_without_loss()


@both_modes_tiered
def test_hung_freeze_is_thawed_and_responses_are_held(writes: Consistency) -> None:
    wiki = SimulatedWiki(writes, habit=VolumeWorkload(pause_s=0.05))
    wiki.apply(acts.HangFreezes(at_s=0, node="writer"))
    assert not wiki.confirming_nodes(4.0)
    wiki.recover_without_loss()


@both_modes_tiered
@pytest.mark.parametrize("who", ["writer", "second"])
def test_service_continues_when_one_disk_is_full(writes: Consistency, who: str) -> None:
    wiki = SimulatedWiki(writes, nodes=4)
    wiki.apply(acts.FullDisk(at_s=0, node=who))
    wiki.expect_write_within(SUCCESSOR_S)
    wiki.clients.settle(30.0)
    wiki.recover_without_loss()


@both_modes_tiered
@pytest.mark.parametrize("blow", ["mute", "deaf"])
def test_primary_behind_one_way_partition_is_replaced(writes: Consistency, blow: acts.FaultKind) -> None:
    wiki = SimulatedWiki(writes)
    old = wiki.primary
    wiki.apply(acts.make_fault(blow, "writer", 0, None))
    wiki.group.run(VOTED_OUT_S)
    assert set(wiki.confirming_nodes(2.0)) - {old}
    wiki.recover()


@both_modes_tiered
def test_standby_cut_off_from_primary_causes_no_disruption(writes: Consistency) -> None:
    wiki = SimulatedWiki(writes)
    wiki.apply(acts.OneWayPartition(at_s=0, sources=("writer",), targets=("second",)))
    assert wiki.longest_pause_s(VOTED_OUT_S, interval_s=0.1) <= UNNOTICED_S
    wiki.recover_without_loss()


# -- two nodes


@both_modes_tiered
@pytest.mark.parametrize("dies", [0, 1], ids=["first dies", "other dies"])
@pytest.mark.parametrize("returns", [0, 1], ids=["first returns", "other returns"])
def test_two_nodes_die_and_return_in_every_order(writes: Consistency, dies: int, returns: int) -> None:
    wiki = SimulatedWiki(writes, nodes=2)
    pair = wiki.clients.rank_hosts()
    pair[dies].power_off()
    wiki.group.run(VOTED_OUT_S)
    assert bool(wiki.confirming_nodes(2.0)) == (writes == "available" or dies == 1)
    pair[1 - dies].power_off()
    pair[returns].start()
    if writes == "available" and returns == dies:
        assert not wiki.confirming_nodes(75.0), "it lacks the writes of the node that ran last"
        wiki.recover_without_loss()
    elif writes == "available":
        wiki.expect_write_within(75.0)
        wiki.recover()
    else:
        assert bool(wiki.confirming_nodes(25.0)) == (returns == 0)
        wiki.recover_without_loss()


def test_standby_continues_alone_after_graceful_shutdown() -> None:
    wiki = SimulatedWiki("consistent", nodes=2)
    first, other = wiki.clients.rank_hosts()
    first.stop()
    wiki.group.run(3.0)
    assert wiki.confirming_nodes(2.0) == [other]
    wiki.recover_without_loss()


@pytest.mark.parametrize("dies", range(3), ids=["writer", "other", "witness"])
def test_witness_tolerates_loss_of_any_one_node(dies: int) -> None:
    wiki = SimulatedWiki("consistent", witness=True)
    assert wiki.roles() == ["voter", "voter", "witness"]
    wiki.clients.rank_hosts()[dies].wipe()
    wiki.expect_write_within(VOTED_OUT_S)
    wiki.recover_without_loss()


@pytest.mark.guarantee("You can undo a restore")
def test_forced_failover_keeps_old_primarys_writes_as_a_branch() -> None:
    wiki = SimulatedWiki("consistent", nodes=2)
    first, other = wiki.clients.rank_hosts()
    wiki.group.call(first, SetMemberRole(wiki.group.get_owner(other).id, Role.ADMINISTRATOR))
    wiki.apply(acts.Partition(at_s=0, side=("writer",)))
    assert wiki.confirming_nodes(VOTED_OUT_S) == [first]
    assert "colla failover" in wiki.status(other).trouble
    other.submit(ForceFailover(wiki.service, other.node))
    assert other in wiki.confirming_nodes(SUCCESSOR_S)
    taken = other.volumes.get_state(wiki.service).notes
    wiki.recover()
    assert wiki.primary_notes[: len(taken)] == taken
    assert wiki.permanent_branches()


# -- overlapping faults


PLANNED_MOVES: dict[str, acts.Action] = {
    "drain": acts.ChangeContribution(
        at_s=0, node="writer", contribution=acts.ContributionOverrides(draining=True)
    ),
    "pause": acts.ChangeContribution(
        at_s=0, node="writer", contribution=acts.ContributionOverrides(paused=True)
    ),
    "shutdown": acts.Stop(at_s=0, node="writer"),
    "less disk": acts.ChangeContribution(
        at_s=0, node="writer", contribution=acts.ContributionOverrides(disk_bytes=1000)
    ),
}


@both_modes_tiered
@pytest.mark.parametrize("move", PLANNED_MOVES)
def test_a_new_primary_moves_right_after_its_predecessor_lost_its_disk(
    writes: Consistency, move: str
) -> None:
    wiki = SimulatedWiki(writes, min_replicas=1)
    wiki.primary.wipe()
    wiki.expect_write_within(SUCCESSOR_S)
    (remaining,) = (host for host in wiki.group.get_up_hosts() if host is not wiki.primary)
    wiki.apply(PLANNED_MOVES[move])
    wiki.group.run(VOTED_OUT_S)
    assert wiki.confirming_nodes(2.0) == [remaining]
    wiki.recover_without_loss()


@pytest.mark.parametrize("move", PLANNED_MOVES)
@pytest.mark.parametrize(("dead", "min_replicas"), [(1, 1), (2, 1), (1, 2)])
def test_primary_moves_before_standby_failure_is_detected(
    move: str, dead: int, min_replicas: Literal[1, 2]
) -> None:
    wiki = SimulatedWiki("consistent", min_replicas=min_replicas)
    nodes = wiki.clients.rank_hosts()
    nodes[dead].power_off()
    wiki.apply(PLANNED_MOVES[move])
    wiki.group.run(VOTED_OUT_S)
    continues = min_replicas == 1 or move == "drain"  # A drained node is still a second disk.
    assert wiki.confirming_nodes(2.0) == ([nodes[3 - dead]] if continues else [])
    wiki.recover_without_loss()


@pytest.mark.parametrize(("nodes", "dead"), [(2, 1), (3, 1), (3, 2)])
def test_a_draining_primary_without_a_successor_survives_the_death_of_a_standby(
    nodes: int, dead: int
) -> None:
    wiki = SimulatedWiki("consistent", nodes)
    primary, *standbys = wiki.clients.rank_hosts()
    for standby in standbys:
        wiki.apply(
            acts.ChangeContribution(
                at_s=0, node=standby.name, contribution=acts.ContributionOverrides(environments=())
            )
        )
    wiki.apply(PLANNED_MOVES["drain"])
    wiki.group.run(2.0)
    standbys[dead - 1].power_off()
    wiki.group.run(VOTED_OUT_S)
    assert wiki.confirming_nodes(2.0) == [primary]
    wiki.recover_without_loss()


def test_the_target_of_a_drain_dies_and_the_third_node_takes_over() -> None:
    wiki = SimulatedWiki("consistent")
    primary = wiki.primary
    wiki.apply(PLANNED_MOVES["drain"], acts.TriggeredFault(at_s=0, step="hold", fault="power-off"))
    wiki.group.run(VOTED_OUT_S)
    assert primary.is_up and len(wiki.group.get_up_hosts()) == 2
    assert wiki.confirming_nodes(2.0) == [host for host in wiki.group.get_up_hosts() if host is not primary]
    wiki.recover_without_loss()


def test_drained_node_votes_for_successor_before_shutdown() -> None:
    wiki = SimulatedWiki("consistent", nodes=2)
    primary, standby = wiki.clients.rank_hosts()
    wiki.apply(PLANNED_MOVES["drain"])
    assert wiki.group.world.run_until(lambda: not wiki.clients.get_open_hosts(), 5.0, 0.001) is not None
    wiki.group.call(primary, HandOverVolumes())
    primary.power_off()
    wiki.group.run(VOTED_OUT_S)
    assert wiki.confirming_nodes(2.0) == [standby]
    wiki.recover_without_loss()


@pytest.mark.guarantee("The service continues on one node if the others go offline one after another")
def test_voter_set_shrinks_to_one_and_grows_back_if_the_owner_allows_it() -> None:
    wiki = SimulatedWiki("consistent", min_replicas=1)
    for who in ("writer", "second"):
        wiki.apply(acts.PowerOff(at_s=0, node=who))
        wiki.group.run(20.0)
        assert wiki.confirming_nodes(2.0)
    assert len(wiki.group.get_up_hosts()) == 1
    wiki.group.restart(*wiki.group.hosts)
    wiki.clients.settle()
    wiki.group.run(3.0)
    wiki.primary.wipe()
    wiki.expect_write_within(SUCCESSOR_S)
    wiki.recover_without_loss()


@pytest.mark.parametrize("after_s", [0.0, 0.015, 0.04])
def test_primary_dies_during_reconfiguration(after_s: float) -> None:
    wiki = SimulatedWiki("consistent", nodes=4)
    writer = wiki.primary
    wiki.apply(
        acts.PowerOff(at_s=0, node="second"),
        acts.TriggeredFault(at_s=0, step="vote", fault="power-off", after_s=after_s),
    )
    wiki.group.run_until(lambda: not writer.is_up, VOTED_OUT_S)
    wiki.group.restart(*(host for host in wiki.group.hosts if host is not writer))
    wiki.group.run(SUCCESSOR_S)
    wiki.recover_without_loss()


@pytest.mark.parametrize("moment", ["vote", "fence", "hold", "follow", "launch"])
def test_node_suspends_during_primary_election(moment: acts.FailoverStep) -> None:
    wiki = SimulatedWiki("consistent")
    ambush = acts.TriggeredFault(at_s=0, step=moment, fault="suspend")
    wiki.apply(acts.PowerOff(at_s=0, node="writer", lasts_s=7.0), ambush)
    wiki.group.run_until(lambda: any(host.asleep for host in wiki.group.hosts), 7.0)
    wiki.expect_write_within(30.0)
    wiki.recover_without_loss()


@both_modes_tiered
@pytest.mark.parametrize("who", ["writer", "second"])
def test_restored_disk_loses_no_confirmed_write(writes: Consistency, who: str) -> None:
    wiki = SimulatedWiki(writes)
    wiki.apply(acts.RestoreOldDisk(at_s=0, node=who, restore_after_s=4.0, detected=True))
    wiki.group.run(5.0)
    wiki.recover_without_loss()


def test_confirmed_write_missing_from_restored_disk_is_retained() -> None:
    wiki = SimulatedWiki("consistent", nodes=2)
    wiki.clients.write_interval_s = None
    wiki.group.run(1.0)
    wiki.apply(acts.RestoreOldDisk(at_s=0, node="writer", restore_after_s=0.2), acts.WriteNote(at_s=0))
    wiki.group.run(0.15)
    wiki.apply(acts.PowerOff(at_s=0, node="second"))
    assert wiki.confirming_nodes(VOTED_OUT_S)
    wiki.recover()


def test_wiped_tie_breaker_waits_for_slow_promises() -> None:
    wiki = SimulatedWiki("consistent")
    first, *others = wiki.clients.rank_hosts()
    for other in others:
        wiki.apply(acts.SlowDisk(at_s=0, node=other.name, flush_s=1.2))
        wiki.apply(
            acts.ChangeContribution(
                at_s=0, node=other.name, contribution=acts.ContributionOverrides(environments=())
            )
        )
    wiki.apply(acts.Wipe(at_s=0, node=first.name, lasts_s=0.5))
    wiki.group.run(VOTED_OUT_S)
    wiki.recover_without_loss()


def test_restored_disk_running_alone_does_not_override_confirmed_writes() -> None:
    wiki = SimulatedWiki("consistent", nodes=2)
    first, other = wiki.clients.rank_hosts()
    wiki.apply(acts.RestoreOldDisk(at_s=0, node="writer", restore_after_s=7.0))
    assert wiki.confirming_nodes(6.5)
    wiki.clients.write_interval_s = None
    other.power_off()
    wiki.group.run(VOTED_OUT_S)
    assert wiki.clients.get_open_hosts() == [first]
    other.start()
    wiki.group.run(SUCCESSOR_S)
    wiki.recover_without_loss()


def test_simulated_operator_waits_for_an_owner_that_rejoins_late() -> None:
    """Regression (volume seed 12783543): it gave up on a forced failover that it could not request yet."""
    notes = InitialService(name="notes", consistency="consistent", min_replicas=1)
    wipe = acts.Wipe(at_s=0.0, node="n0", lasts_s=0.5)
    run = ScenarioRun(Scenario(nodes=2, services=(notes,), actions=(wipe,), ends_s=1.0), seed=1)
    run.form_group()
    run.context.perform(acts.Partition(at_s=0.0, side=("n0",), lasts_s=2 * OPERATOR_DELAY_S))
    run.run_actions()
    clients = run.context.clients["notes"]
    assert run.group[0].core.catalog.service(clients.service) is None
    run._settle_volume("notes", clients)
    assert run.context.action_counts["failover"] == 1


@pytest.mark.parametrize("number", range(0, 40, 10))
@pytest.mark.guarantee("Acknowledged writes survive the loss of any one node")
@pytest.mark.guarantee("You are told when writes have left an app")
def test_random_faults(number: int) -> None:
    outcome = run_seed(SeedCase(number))
    assert not outcome.failed, outcome.report
    assert outcome.notes


def test_random_seed_replays_identically_from_scenario_file() -> None:
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        _, original = pool.map(run_seed_forked, (SeedCase(6), SeedCase(7)))
    assert (
        original.trace == run_scenario(parse_scenario(format_scenario(generate_volume_scenario(7))), 1).trace
    )
