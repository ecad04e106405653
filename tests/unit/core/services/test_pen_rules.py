"""Pure volume rules: quorums, choosing between branches, replica placement and node stability."""

from __future__ import annotations

from itertools import combinations, product

import pytest

from colla.core.contract.bounds import Config
from colla.core.contract.effects import Durable
from colla.core.contract.time import Instant
from colla.core.presence.last_seen import Hours
from colla.core.services.keeping import branches, rules
from colla.core.services.keeping.messages import REIGNS_MAX, Charter, Reign, Seating
from colla.core.services.keeping.seating import Prospect, plan
from colla.model.ids import MemberId, NodeId
from colla.model.keeping import PenBallot

NODES = A, B, C, D, E = tuple(NodeId(bytes([number]) * 32) for number in range(5))
ONE, TWO = (PenBallot(1, term, A) for term in (1, 2))
SEATINGS = [
    *(Seating(NODES[:count], "consistent") for count in range(1, 6)),
    Seating((A, B), "consistent", C),
]


@pytest.mark.parametrize("seating", SEATINGS, ids=range(len(SEATINGS)))
def test_whoever_is_enough_meets_every_other_and_all_that_was_stored(seating: Seating) -> None:
    sets = [set(some) for count in range(6) for some in combinations(seating.voting, count)]
    for some in sets:
        assert rules.is_enough(seating, some) != rules.is_enough(seating, set(seating.voting) - some)
    for granting, keeping in product(sets, sets):
        if rules.is_enough(seating, granting) and rules.is_stored(seating, keeping):
            assert granting & keeping & set(seating.voters)


def test_while_the_seats_change_the_slower_side_counts() -> None:
    charter = Charter(ONE, 1, Seating((A, D, E), "consistent"), Seating((A, B, C), "consistent"))
    assert (
        rules.stored_number(charter, {A: 9, B: 8, D: 5})
        == rules.stored_number(charter, {A: 9, B: 5, D: 8})
        == 5
    )
    assert rules.stored_number(charter, {A: 9, B: 9, C: 9}) == -1
    assert rules.lease_from_s(charter, {A: 9.0, B: 8.0, E: 2.0}) == 2.0


def test_an_ancestor_loses_nothing_even_under_a_higher_ballot() -> None:
    idle, busy = (Reign(ONE, 5, 5, 5), Reign(TWO, 5)), (Reign(ONE, 6, 5, 5),)
    assert branches.outweighs(busy, idle) and not branches.outweighs(idle, busy)
    assert branches.loss(idle, busy) is None


def test_answers_that_a_seat_had_not_heard_of_do_not_count_as_given_apart() -> None:
    dead, successor = (Reign(ONE, 101, 100, 100),), (Reign(ONE, 100, 50, 50), Reign(TWO, 102, 2, 102))
    assert branches.outweighs(successor, dead)
    loss = branches.loss(dead, successor)
    assert loss is not None and not loss.matters


@pytest.mark.parametrize("with_first", [True, False])
def test_a_tie_goes_to_the_first_seat(with_first: bool) -> None:
    stayed, parted = (Reign(ONE, 7, 7, 7),), (Reign(ONE, 5, 5, 5), Reign(TWO, 7, 2, 7, with_first=with_first))
    assert (branches.outweighs(parted, stayed), branches.outweighs(stayed, parted)) == (
        with_first,
        not with_first,
    )


def test_a_state_older_than_all_named_ancestors_loses_and_is_kept() -> None:
    old = (Reign(ONE, 900, 900, 900),)
    new = tuple(Reign(PenBallot(1, 9 + term, A), 901 + term) for term in range(REIGNS_MAX))
    assert branches.outweighs(new, old) and not branches.outweighs(old, new)
    assert branches.loss(old, new) is not None


def test_seats_go_to_other_members_and_sites_and_to_who_can_run_it() -> None:
    here = [
        Prospect(A, MemberId(A), "home", warm=True),
        Prospect(B, MemberId(B), able=False),
        Prospect(C, MemberId(A)),
        Prospect(D, MemberId(D), "home"),
        Prospect(E, MemberId(E), "office"),
    ]
    planned = plan(Charter(ONE, 0, SEATINGS[0]), here, 4, "consistent", 0)
    assert (planned.seating.voters, planned.copies) == ((A,), (E, D, C))


def test_a_day_off_costs_the_vote_until_it_is_nearly_a_week_ago() -> None:
    durable, now = Durable({}, {}), Instant(0.0, 1e9)
    hours = Hours(Config(), durable)
    assert hours.begin(now)
    durable.apply([hours.write(now)])
    assert Hours(Config(), durable).begin(Instant(0.0, 1e9 + 600))
    hours, now, days = Hours(Config(), durable), Instant(0.0, 1e9 + 86400), []
    assert not hours.begin(now)
    for _ in range(7):
        for _ in range(864):
            now = now.later(100.0)
            hours.advance(now)
        days.append(hours.is_steady)
    assert days == [False] * 6 + [True]
