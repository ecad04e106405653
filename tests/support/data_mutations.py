"""Mutations that each disable one rule of the volume protocol, with a scenario that must expose each one.

Run as a program, it prints how many random simulation seeds it takes to catch each mutation: `PYTHONPATH=.
python tests/support/volume_mutations.py 80`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from data_scenes import Wiki
from pytest import MonkeyPatch

from colla.core.services.keeping import branches, rules
from colla.core.services.keeping.keeper import Keeper
from colla.core.services.keeping.messages import PenAsk, PenBeat, PenPromise
from colla.sim import scenario_acts as acts
from colla.sim import seats
from colla.sim.network import Losing
from colla.sim.scenario import FirstService, Play, Scenario
from lab.chaos import Seed
from lab.data import HASTY, SEEDS_OF_A_GROUP, run_seed


def instead(owner: object, name: str, value: object) -> Callable[[MonkeyPatch], None]:
    return lambda patch: patch.setattr(owner, name, value)


def own_state(patch: MonkeyPatch) -> None:
    patch.setattr(rules, "newest_state", lambda _, me: me)
    patch.setattr(branches, "was_passed_over", lambda *_: False)


def then_peace(wiki: Wiki, seconds: float, *these: acts.Act) -> None:
    """Perform each action at its time while clients write for `seconds`, then end all faults and settle."""
    for act in these:
        wiki.stage.after(act.at_s, wiki.do, act)
    wiki.group.run(seconds)
    wiki.stage.peace()
    wiki.clients.settle()


def nobody_hears_of_the_first_list(seed: int) -> None:
    service = FirstService(name="wiki", writes="consistent", active=False)
    play = Play(Scenario(nodes=2, services=(service,), ends_s=5.0, data_only=True), seed)
    play.group.network.add(Losing((PenAsk, PenPromise, PenBeat)))
    play.run()


def the_first_seat_loses_its_disk_and_hears_no_other(seed: int) -> None:
    wiki = Wiki("consistent")
    wiki.group.network.add(Losing((PenPromise, PenBeat), targets=(wiki.writer.name,)))
    then_peace(wiki, 10.0, acts.Wipe(at_s=0, node="writer", lasts_s=0.5))


def two_computers_are_cut_apart(seed: int) -> None:
    then_peace(Wiki("consistent", nodes=2), 8.0, acts.CutInTwo(at_s=0, side=("writer",)))


def the_writer_is_cut_off_while_it_votes_a_seat_out(seed: int) -> None:
    bridge = acts.Bridge(at_s=0, one=("writer",), other=("third",))
    then_peace(Wiki("consistent"), 17.0, bridge, acts.CutInTwo(at_s=8.9, side=("writer",)))


def a_writer_stands_still_and_goes_on(seed: int) -> None:
    wiki = Wiki("consistent")
    wiki.clients.every_s = None
    wiki.group.network.add(Losing((PenBeat,), targets=(wiki.writer.name,)))
    then_peace(wiki, 10.0, acts.Stall(at_s=0, node="writer", seconds=7.0))


def only_a_seat_that_lags_can_run_the_program(seed: int) -> None:
    wiki = Wiki("consistent")
    lag = acts.LoseSegments(at_s=0, node="third", lasts_s=2.0)
    unable = acts.Contribute(at_s=1.0, node="second", gives=acts.Gives(environments=()))
    then_peace(wiki, 9.0, lag, acts.Write(at_s=0.1), unable, acts.PowerOff(at_s=1.0, node="writer"))


def a_writer_is_cut_off_and_given_up_at_once(seed: int) -> None:
    wiki = Wiki(
        "consistent",
        config=HASTY
        | {
            "keeping.lease_s": 5.0,
            "keeping.bound_s": 5.2,
            "keeping.start_bound_s": 5.5,
            "keeping.vote_s": 10.0,
        },
    )
    then_peace(wiki, 8.0, acts.CutInTwo(at_s=0, side=("writer",)))


def an_old_disk_and_a_seat_that_lags_are_left(seed: int) -> None:
    old = acts.OldDisk(at_s=0, node="second", returns_s=3.0, noticed=True)
    lag = acts.LoseSegments(at_s=0, node="third", lasts_s=3.0)
    then_peace(
        Wiki("consistent"), 12.0, old, lag, acts.Write(at_s=0.1), acts.PowerOff(at_s=2.9, node="writer")
    )


def an_old_writer_wakes_beside_its_successors_empty_disk(seed: int) -> None:
    wiki = Wiki("consistent")
    old = wiki.writer
    wiki.group.network.add(Losing((PenBeat, PenAsk), targets=(old.name,)))
    wiki.do(acts.Suspend(at_s=0, node="writer", lasts_s=7.0))
    wiki.group.until(lambda: wiki.clients.writer is not old, 6.5)
    next(one for one in wiki.group.computers if one not in (old, wiki.writer)).power_off()
    then_peace(wiki, 8.0, acts.Wipe(at_s=0, node="writer", lasts_s=0.5))


def the_writer_dies_with_what_only_it_has(seed: int) -> None:
    lag = acts.LoseSegments(at_s=0, node="second", lasts_s=4.0)
    wiki = Wiki("consistent", witness=True)
    then_peace(wiki, 12.0, lag, acts.Write(at_s=0.1), acts.PowerOff(at_s=3.9, node="writer"))


def the_first_of_two_hands_over_to_a_seat_that_lags(seed: int) -> None:
    lag = acts.LoseSegments(at_s=0, node="second", lasts_s=4.5)
    # A standby that could run the service would fetch the missing data before the primary dies.
    unable = acts.Contribute(at_s=3.0, node="second", gives=acts.Gives(environments=()), lasts_s=1.5)
    less_disk = acts.Contribute(at_s=3.5, node="writer", gives=acts.Gives(disk_bytes=1000))
    wiki = Wiki("consistent", nodes=2)
    then_peace(
        wiki, 12.0, lag, acts.Write(at_s=0.1), unable, less_disk, acts.PowerOff(at_s=4.4, node="writer")
    )


def both_sides_of_a_cut_write(seed: int) -> None:
    then_peace(Wiki("available", nodes=2), 8.0, acts.CutInTwo(at_s=0, side=("writer",)), acts.Write(at_s=1.0))


def the_writer_runs_nothing_any_more(seed: int) -> None:
    wiki = Wiki("consistent", nodes=2)
    wiki.do(acts.Contribute(at_s=0, node="writer", gives=acts.Gives(environments=())))
    wiki.group.run(1.0)
    wiki.clients.settle(10.0)


def a_cut_hangs(seed: int) -> None:
    wiki = Wiki("consistent", nodes=2, habit=seats.Habit(pause_s=0.05))
    then_peace(wiki, 3.0, acts.HangFreezes(at_s=0, node="writer"), acts.Write(at_s=0.1))


FIRST_SEED = 2000
LOST = ("data (1): an answer lacks a note that was confirmed", r"\([12]\) n\d")
DOORS = ("data (4): two doors are open, or an older one after a newer", r"\(4\) the door")
LEFT_OUT = (
    (
        "anybody makes the first list of seats",
        *DOORS,
        instead(rules, "may_found", lambda *_: True),
        nobody_hears_of_the_first_list,
    ),
    (
        "a first seat that lost its disk begins again",
        "data (1), (4): a second, empty history is served",
        r"\([14]\) ",
        instead(rules, "unheard_before_birth", lambda *_: []),
        the_first_seat_loses_its_disk_and_hears_no_other,
    ),
    (
        "either half of the seats is enough",
        *DOORS,
        instead(rules, "breaks_tie", lambda *_: True),
        two_computers_are_cut_apart,
    ),
    (
        "seats change without enough of the old ones",
        *DOORS,
        instead(rules, "binding", lambda charter: [charter.seating] * charter.consistent),
        the_writer_is_cut_off_while_it_votes_a_seat_out,
    ),
    (
        "seats change before the new ones have the data",
        *LOST,
        instead(rules, "may_stand_alone", lambda *_: True),
        the_first_of_two_hands_over_to_a_seat_that_lags,
    ),
    (
        "a seat follows a ballot below its promise",
        *DOORS,
        instead(rules, "is_fenced_off", lambda *_: False),
        a_writer_stands_still_and_goes_on,
    ),
    ("a new holder goes on from its own state", *LOST, own_state, only_a_seat_that_lags_can_run_the_program),
    (
        "the holder answers without echoes",
        *DOORS,
        instead(rules, "lease_from_s", lambda _, echoed_s: max(echoed_s.values())),
        a_writer_is_cut_off_and_given_up_at_once,
    ),
    (
        "a seat promises while a lease runs",
        *DOORS,
        instead(rules, "is_bound", lambda *_: False),
        a_writer_is_cut_off_and_given_up_at_once,
    ),
    (
        "an old disk votes",
        *LOST,
        instead(rules, "has_old_disk", lambda *_: False),
        an_old_disk_and_a_seat_that_lags_are_left,
    ),
    (
        "a witness counts for writes",
        *LOST,
        instead(rules, "is_stored", lambda seating, have: rules.is_enough(seating, [*have, seating.witness])),
        the_writer_dies_with_what_only_it_has,
    ),
    (
        "a seat that has lost its disk follows whoever beats",
        "data (4): an older door opens after a newer one",
        r"\(4\) ",
        instead(rules, "may_rejoin", lambda *_, leased: True),
        an_old_writer_wakes_beside_its_successors_empty_disk,
    ),
    (
        "answers are not held",
        *LOST,
        instead(seats.Seat, "_may_leave", lambda *_: True),
        the_writer_dies_with_what_only_it_has,
    ),
    (
        "a state that loses is not put aside",
        "data (3): the last copy of a confirmed note is overwritten",
        r"\(3\) n\d throws away",
        instead(branches, "loss", lambda *_: None),
        both_sides_of_a_cut_write,
    ),
    (
        "a holder never gives way to a program",
        "data (5): nobody can write after peace",
        r"\(5\) ",
        instead(Keeper, "_would_give_way", lambda *_: False),
        the_writer_runs_nothing_any_more,
    ),
    (
        "no watchdog thaws",
        "data (6): a program is frozen for more than a second",
        r"\(6\) ",
        instead(seats, "THAW_S", 60.0),
        a_cut_hangs,
    ),
)


def seeds_until_missed(breaks: Callable[[MonkeyPatch], None], seeds_max: int) -> int | None:
    """Return how many seeds ran until one failed, or None. One seed of each seed group is tried."""
    with MonkeyPatch.context() as patch:
        breaks(patch)
        return next(
            (n + 1 for n in range(seeds_max) if run_seed(Seed(FIRST_SEED + n * SEEDS_OF_A_GROUP)).failed),
            None,
        )


if __name__ == "__main__":
    for name, _, _, left_out, _ in LEFT_OUT:
        print(name, seeds_until_missed(left_out, int(sys.argv[1])), sep="\t", flush=True)
