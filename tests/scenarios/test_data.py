"""How a stateful service behaves under simulated faults. The simulator's clients check every response."""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from itertools import permutations
from multiprocessing import get_context

import pytest
from data_scenes import Wiki

from colla.core.contract.effects import PutAside
from colla.core.contract.roles import Role
from colla.core.members.requests import GiveRole
from colla.core.services.keeping.requests import HandOverData, TakeOver
from colla.model.keeping import Writes
from colla.sim import scenario_acts as acts
from colla.sim.scenario import read_scenario, run_scenario, write_scenario
from colla.sim.seats import Habit
from lab.chaos import Seed
from lab.data import Death, failover_s, fork_seed, run_seed, scenario_of

both = pytest.mark.parametrize("writes", ["consistent", "available"])
NIGHTLY = pytest.mark.nightly
mostly = pytest.mark.parametrize("writes", ["consistent", pytest.param("available", marks=NIGHTLY)])
SUCCESSOR_S = 9.0
UNNOTICED_S = 1.0
VOTED_OUT_S = 15.0


# -- one fault at a time --------------------------------------------------------------------------------------


@both
def test_the_writers_computer_dies_with_its_disk(writes: Writes, seed: int) -> None:
    assert failover_s(Death(writes, seed)) <= SUCCESSOR_S


@mostly
@pytest.mark.parametrize("how", ["drain", "down", "update"])
def test_a_planned_move_is_one_stop_and_start(writes: Writes, how: str) -> None:
    wiki = Wiki(writes)
    before = wiki.writer.seats.programs[wiki.service]
    planned = {
        "drain": acts.Contribute(at_s=0, node="writer", gives=acts.Gives(draining=True)),
        "down": acts.Stop(at_s=0, node="writer"),
        "update": acts.Modify(at_s=0, service="wiki"),
    }
    wiki.do(planned[how])
    assert wiki.longest_pause_s(6.0) <= 2.0
    assert wiki.writer.seats.programs[wiki.service] is not before
    wiki.ends_whole()


@mostly
def test_a_seat_dies_and_another_computer_takes_its_place(writes: Writes) -> None:
    wiki = Wiki(writes, nodes=4)
    wiki.do(acts.PowerOff(at_s=0, node="second"))
    assert wiki.longest_pause_s(5.0) <= UNNOTICED_S
    wiki.clients.settle(VOTED_OUT_S)
    wiki.ends_whole()


def test_a_writer_that_is_cut_off_says_so_and_the_others_go_on() -> None:
    wiki = Wiki("consistent")
    home = wiki.writer
    wiki.do(acts.CutInTwo(at_s=0, side=("writer",)))
    assert wiki.longest_pause_s(12.0) <= SUCCESSOR_S
    assert home not in wiki.answering(2.0)
    assert "cut off" in wiki.status(home).trouble
    wiki.ends_whole()


def test_both_sides_of_a_cut_write_and_the_one_that_wrote_less_becomes_a_branch() -> None:
    wiki = Wiki("available")
    home = wiki.writer
    wiki.do(acts.CutInTwo(at_s=0, side=("writer",)))
    wiki.group.run(SUCCESSOR_S)
    assert len(wiki.answering(2.0)) == 2
    wiki.clients.every_s = None
    for _ in range(30):
        wiki.clients.ask(home)
        wiki.group.run(0.05)
    busier = home.seats.kept(wiki.service).notes
    wiki.ends()
    assert wiki.truth[: len(busier)] == busier
    assert wiki.lasting_branches()


def test_what_a_writer_confirmed_alone_just_before_it_died_waits_for_a_person() -> None:
    wiki = Wiki("available", nodes=2)
    home = wiki.writer
    wiki.clients.every_s = None
    wiki.group.run(1.0)
    wiki.do(acts.CutInTwo(at_s=0, side=("writer",)))
    wiki.group.run(5.0)
    assert wiki.clients.ask(home)
    wiki.group.run(0.1)
    home.power_off()
    assert wiki.answering(4.0)
    wiki.ends()
    assert wiki.lasting_branches()


def test_a_seat_that_is_needed_no_more_and_dies_before_it_has_put_its_state_aside_does_so_later() -> None:
    wiki = Wiki("available", nodes=4)
    home = wiki.writer
    wiki.do(acts.CutInTwo(at_s=0, side=("writer",)))
    assert home in wiki.answering(3.0)
    home.power_off()
    assert wiki.answering(20.0)
    wiki.group.heal()
    home.start()
    seat = home.seats.of(wiki.service)
    perform = seat.perform
    seat.perform = lambda effect: None if isinstance(effect, PutAside) else perform(effect)
    wiki.group.run(5.0)
    home.kill()
    wiki.ends()
    assert wiki.lasting_branches()


def test_a_cut_during_which_nobody_writes_leaves_nothing_to_look_at() -> None:
    wiki = Wiki("available", habit=Habit(writes_at_start=True))
    wiki.clients.every_s = None
    wiki.group.run(1.0)
    wiki.do(acts.CutInTwo(at_s=0, side=("writer",)))
    wiki.group.run(SUCCESSOR_S)
    assert len(wiki.clients.holders()) == 2
    wiki.group.heal()
    wiki.group.until(lambda: len(wiki.clients.holders()) == 1, 30.0)
    wiki.ends_whole()
    assert not wiki.lasting_branches()


@pytest.mark.parametrize(
    "order", [pytest.param(one, marks=[NIGHTLY] * (one[0] != 2)) for one in permutations(range(3))], ids=str
)
def test_after_all_were_off_it_starts_when_enough_are_back(order: tuple[int, ...]) -> None:
    wiki = Wiki("consistent")
    seats = wiki.clients.ranked()
    seats[2].power_off()
    assert wiki.answering(1.0)
    wiki.group.crash(*seats)
    seats[order[0]].start()
    assert not wiki.answering(20.0)
    seats[order[1]].start()
    wiki.answers_within(20.0)
    wiki.ends_whole()


@pytest.mark.parametrize("first", [pytest.param(0, marks=NIGHTLY), pytest.param(1, marks=NIGHTLY), 2])
def test_after_all_were_off_one_alone_goes_on_after_a_minute_if_writes_are_available(first: int) -> None:
    wiki = Wiki("available")
    seats = wiki.clients.ranked()
    wiki.group.crash(*seats)
    seats[first].start()
    assert not wiki.answering(55.0)
    wiki.answers_within(20.0)
    wiki.ends_whole()


@both
def test_a_writer_that_wakes_answers_nobody(writes: Writes) -> None:
    wiki = Wiki(writes)
    sleeper = wiki.writer
    sleeper.suspend()
    wiki.group.run(45.0)
    sleeper.resume()
    assert not wiki.clients.ask(sleeper)
    assert sleeper not in wiki.answering(8.0)
    assert not sleeper.environment.of(wiki.service)
    wiki.ends_whole()


@mostly
def test_a_slow_upload_loses_nothing(writes: Writes) -> None:
    wiki = Wiki(writes)
    writer = wiki.writer
    wiki.do(acts.BadLine(at_s=0, node="writer", upload_bytes_s=4000.0))
    assert wiki.answering(10.0) == [writer]
    wiki.ends_whole()


@both
def test_the_program_goes_on_when_its_agent_crashes(writes: Writes) -> None:
    wiki = Wiki(writes)
    program = wiki.writer.seats.programs[wiki.service]
    wiki.do(acts.Write(at_s=0), acts.Kill(at_s=0, node="writer", lasts_s=1.0))
    wiki.answers_within(SUCCESSOR_S)
    assert wiki.writer.seats.programs[wiki.service] is program
    wiki.ends_whole()


@mostly
@pytest.mark.parametrize(("who", "nodes"), [("writer", 3), ("second", 3), ("writer", 2)])
def test_damaged_data_are_fetched_from_another_seat(writes: Writes, who: str, nodes: int) -> None:
    wiki = Wiki(writes, nodes)
    wiki.clients.every_s = None
    wiki.group.run(0.5)
    wiki.do(acts.DamageSeat(at_s=0, node=who))
    wiki.group.run(1.0)
    wiki.ends_whole()


@mostly
def test_a_program_that_hangs_in_a_freeze_is_thawed_and_its_answers_wait(writes: Writes) -> None:
    wiki = Wiki(writes, habit=Habit(pause_s=0.05))
    wiki.do(acts.HangFreezes(at_s=0, node="writer"))
    assert not wiki.answering(4.0)
    wiki.ends_whole()


@mostly
@pytest.mark.parametrize("who", ["writer", "second"])
def test_the_service_goes_on_without_a_full_disk(writes: Writes, who: str) -> None:
    wiki = Wiki(writes, nodes=4)
    wiki.do(acts.FullDisk(at_s=0, node=who))
    wiki.answers_within(SUCCESSOR_S)
    wiki.clients.settle(30.0)
    wiki.ends_whole()


@mostly
@pytest.mark.parametrize("blow", ["mute", "deaf"])
def test_a_writer_whose_line_works_one_way_is_replaced(writes: Writes, blow: acts.Blow) -> None:
    wiki = Wiki(writes)
    old = wiki.writer
    wiki.do(acts.blow(blow, "writer", 0, None))
    wiki.group.run(VOTED_OUT_S)
    assert set(wiki.answering(2.0)) - {old}
    wiki.ends()


@mostly
def test_one_seat_that_does_not_hear_the_writer_disturbs_nobody(writes: Writes) -> None:
    wiki = Wiki(writes)
    wiki.do(acts.OneWay(at_s=0, sources=("writer",), targets=("second",)))
    assert wiki.longest_pause_s(VOTED_OUT_S) <= UNNOTICED_S
    wiki.ends_whole()


# -- two nodes


@mostly
@pytest.mark.parametrize("dies", [0, 1], ids=["first dies", "other dies"])
@pytest.mark.parametrize("returns", [0, 1], ids=["first returns", "other returns"])
def test_two_computers_die_and_return_in_every_order(writes: Writes, dies: int, returns: int) -> None:
    wiki = Wiki(writes, nodes=2)
    pair = wiki.clients.ranked()
    pair[dies].power_off()
    wiki.group.run(VOTED_OUT_S)
    assert bool(wiki.answering(2.0)) == (writes == "available" or dies == 1)
    pair[1 - dies].power_off()
    pair[returns].start()
    if writes == "available":
        wiki.answers_within(75.0)
        wiki.ends()
    else:
        assert bool(wiki.answering(25.0)) == (returns == 0)
        wiki.ends_whole()


def test_the_first_of_two_leaves_politely_and_the_other_is_enough() -> None:
    wiki = Wiki("consistent", nodes=2)
    first, other = wiki.clients.ranked()
    first.stop()
    wiki.group.run(3.0)
    assert wiki.answering(2.0) == [other]
    wiki.ends_whole()


@pytest.mark.parametrize("dies", range(3), ids=["writer", "other", "witness"])
def test_with_a_witness_any_one_may_die(dies: int) -> None:
    wiki = Wiki("consistent", witness=True)
    assert wiki.roles() == ["voter", "voter", "witness"]
    wiki.clients.ranked()[dies].wipe()
    wiki.answers_within(VOTED_OUT_S)
    wiki.ends_whole()


def test_a_person_takes_over_and_what_the_old_side_confirmed_becomes_a_branch() -> None:
    wiki = Wiki("consistent", nodes=2)
    first, other = wiki.clients.ranked()
    wiki.group.answer(first, GiveRole(wiki.group.owner(other).id, Role.ADMINISTRATOR))
    wiki.do(acts.CutInTwo(at_s=0, side=("writer",)))
    assert wiki.answering(VOTED_OUT_S) == [first]
    assert "take-over" in wiki.status(other).trouble
    other.ask(TakeOver(wiki.service, other.node))
    assert other in wiki.answering(SUCCESSOR_S)
    taken = other.seats.kept(wiki.service).notes
    wiki.ends()
    assert wiki.truth[: len(taken)] == taken
    assert wiki.lasting_branches()


# -- overlapping faults


PLANNED_MOVES: dict[str, acts.Act] = {
    "drain": acts.Contribute(at_s=0, node="writer", gives=acts.Gives(draining=True)),
    "pause": acts.Contribute(at_s=0, node="writer", gives=acts.Gives(paused=True)),
    "shutdown": acts.Stop(at_s=0, node="writer"),
    "less disk": acts.Contribute(at_s=0, node="writer", gives=acts.Gives(disk_bytes=1000)),
}


@mostly
@pytest.mark.parametrize("move", PLANNED_MOVES)
def test_a_new_primary_moves_right_after_its_predecessor_lost_its_disk(writes: Writes, move: str) -> None:
    wiki = Wiki(writes)
    wiki.writer.wipe()
    wiki.answers_within(SUCCESSOR_S)
    (remaining,) = (one for one in wiki.group.up() if one is not wiki.writer)
    wiki.do(PLANNED_MOVES[move])
    wiki.group.run(VOTED_OUT_S)
    assert wiki.answering(2.0) == [remaining]
    wiki.ends_whole()


@pytest.mark.parametrize("move", PLANNED_MOVES)
@pytest.mark.parametrize("dead", [1, 2])
def test_the_primary_moves_before_anybody_notices_that_a_standby_died(move: str, dead: int) -> None:
    wiki = Wiki("consistent")
    nodes = wiki.clients.ranked()
    nodes[dead].power_off()
    wiki.do(PLANNED_MOVES[move])
    wiki.group.run(VOTED_OUT_S)
    assert wiki.answering(2.0) == [nodes[3 - dead]]
    wiki.ends_whole()


@pytest.mark.parametrize(("nodes", "dead"), [(2, 1), (3, 1), (3, 2)])
def test_a_draining_primary_without_a_successor_survives_the_death_of_a_standby(
    nodes: int, dead: int
) -> None:
    wiki = Wiki("consistent", nodes)
    primary, *standbys = wiki.clients.ranked()
    for standby in standbys:
        wiki.do(acts.Contribute(at_s=0, node=standby.name, gives=acts.Gives(environments=())))
    wiki.do(PLANNED_MOVES["drain"])
    wiki.group.run(2.0)
    standbys[dead - 1].power_off()
    wiki.group.run(VOTED_OUT_S)
    assert wiki.answering(2.0) == [primary]
    wiki.ends_whole()


def test_the_target_of_a_drain_dies_and_the_third_node_takes_over() -> None:
    wiki = Wiki("consistent")
    primary = wiki.writer
    wiki.do(PLANNED_MOVES["drain"], acts.Ambush(at_s=0, moment="hold", blow="power-off"))
    wiki.group.run(VOTED_OUT_S)
    assert primary.up and len(wiki.group.up()) == 2
    assert wiki.answering(2.0) == [one for one in wiki.group.up() if one is not primary]
    wiki.ends_whole()


def test_a_drained_node_that_shuts_down_after_stepping_down_still_votes_for_its_successor() -> None:
    wiki = Wiki("consistent", nodes=2)
    primary, standby = wiki.clients.ranked()
    wiki.do(PLANNED_MOVES["drain"])
    assert wiki.group.world.run_until(lambda: not wiki.clients.holders(), 5.0, 0.001) is not None
    wiki.group.answer(primary, HandOverData())
    primary.power_off()
    wiki.group.run(VOTED_OUT_S)
    assert wiki.answering(2.0) == [standby]
    wiki.ends_whole()


def test_three_seats_become_two_and_one_and_three_again() -> None:
    wiki = Wiki("consistent")
    for who in ("writer", "second"):
        wiki.do(acts.PowerOff(at_s=0, node=who))
        wiki.group.run(20.0)
        assert wiki.answering(2.0)
    assert len(wiki.group.up()) == 1
    wiki.group.restart(*wiki.group.computers)
    wiki.clients.settle()
    wiki.group.run(3.0)
    wiki.writer.wipe()
    wiki.answers_within(SUCCESSOR_S)
    wiki.ends_whole()


@pytest.mark.parametrize("after_s", [0.0, 0.015, 0.04])
def test_the_writer_dies_while_the_seats_change(after_s: float) -> None:
    wiki = Wiki("consistent", nodes=4)
    writer = wiki.writer
    wiki.do(
        acts.PowerOff(at_s=0, node="second"),
        acts.Ambush(at_s=0, moment="vote", blow="power-off", after_s=after_s),
    )
    wiki.group.until(lambda: not writer.up, VOTED_OUT_S)
    wiki.group.restart(*(one for one in wiki.group.computers if one is not writer))
    wiki.group.run(SUCCESSOR_S)
    wiki.ends_whole()


@pytest.mark.parametrize("moment", ["vote", "fence", "hold", "follow", "launch"])
def test_a_lid_closes_while_the_pen_is_granted(moment: acts.Moment) -> None:
    wiki = Wiki("consistent")
    ambush = acts.Ambush(at_s=0, moment=moment, blow="suspend")
    wiki.do(acts.PowerOff(at_s=0, node="writer", lasts_s=7.0), ambush)
    wiki.group.until(lambda: any(one.asleep for one in wiki.group.computers), 7.0)
    wiki.answers_within(30.0)
    wiki.ends_whole()


@mostly
@pytest.mark.parametrize("who", ["writer", "second"])
def test_an_old_disk_comes_back(writes: Writes, who: str) -> None:
    wiki = Wiki(writes)
    wiki.do(acts.OldDisk(at_s=0, node=who, returns_s=4.0, noticed=True))
    wiki.group.run(5.0)
    wiki.ends_whole()


def test_a_confirmed_note_that_an_old_disk_forgot_is_kept_although_it_looks_unconfirmed() -> None:
    wiki = Wiki("consistent", nodes=2)
    wiki.clients.every_s = None
    wiki.group.run(1.0)
    wiki.do(acts.OldDisk(at_s=0, node="writer", returns_s=0.2), acts.Write(at_s=0))
    wiki.group.run(0.15)
    wiki.do(acts.PowerOff(at_s=0, node="second"))
    assert wiki.answering(VOTED_OUT_S)
    wiki.ends()


def test_a_first_seat_without_its_disk_waits_for_slow_promises() -> None:
    wiki = Wiki("consistent")
    first, *others = wiki.clients.ranked()
    for other in others:
        wiki.do(acts.SlowDisk(at_s=0, node=other.name, flush_s=1.2))
        wiki.do(acts.Contribute(at_s=0, node=other.name, gives=acts.Gives(environments=())))
    wiki.do(acts.Wipe(at_s=0, node=first.name, lasts_s=0.5))
    wiki.group.run(VOTED_OUT_S)
    wiki.ends_whole()


def test_an_old_disk_that_went_on_alone_does_not_beat_what_was_confirmed() -> None:
    wiki = Wiki("consistent", nodes=2)
    first, other = wiki.clients.ranked()
    wiki.do(acts.OldDisk(at_s=0, node="writer", returns_s=7.0))
    assert wiki.answering(6.5)
    wiki.clients.every_s = None
    other.power_off()
    wiki.group.run(VOTED_OUT_S)
    assert wiki.clients.holders() == [first]
    other.start()
    wiki.group.run(SUCCESSOR_S)
    wiki.ends_whole()


@pytest.mark.parametrize("number", range(0, 40, 10))
def test_random_faults(number: int) -> None:
    outcome = run_seed(Seed(number))
    assert not outcome.failed, outcome.report
    assert outcome.notes


@pytest.mark.parametrize(
    "number",
    [
        pytest.param(18603, id="an answer outlives its program, and another computer writes meanwhile"),
        pytest.param(14118, id="an answer outlives its program, and its seat is damaged meanwhile"),
        pytest.param(21334, id="the owner pauses in the moment in which the pen lets a program start"),
    ],
)
def test_what_the_hunt_found(number: int) -> None:
    outcome = run_seed(Seed(number))
    assert not outcome.failed, outcome.report


def test_a_seed_of_the_hunt_goes_the_same_way_again_from_its_file() -> None:
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        _, hunted = pool.map(fork_seed, (Seed(6), Seed(7)))
    assert hunted.trace == run_scenario(read_scenario(write_scenario(scenario_of(7))), 1).trace
