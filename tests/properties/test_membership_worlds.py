"""Small randomized simulations of concurrent membership changes across partitions.

`make chaos-membership` runs thousands of them. Its findings have regression tests in
`tests/unit/core/members/test_resolution.py`.
"""

from __future__ import annotations

from functools import cache
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from colla.core.members.facts import Fact, in_order, read_fact
from colla.core.members.resolution import Judging
from lab.membership import Case, MembershipWorld, run
from lab.membership_twin import verdicts

pytestmark = pytest.mark.extended

WORLDS = 5


@pytest.mark.parametrize("seed", range(2000, 2014))
def test_every_promise_is_kept(seed: int) -> None:
    assert run(Case(seed)).problems == ()


def test_no_knot_gives_a_ticket_twice() -> None:
    """Regression: two admissions with one join token both counted when they were part of a dependency cycle.

    The token's author admitted one node, and another node admitted a second. The second removed a member, and
    the first removed the author. Seniority accepted the founder's admission before the author's own was
    decided, and then accepted that one too.
    """
    assert run(Case(8075)).problems == ()


def test_the_worlds_are_worth_looking_at() -> None:
    """The simulations are only useful if they contain enough changes, void records and removals."""
    found = [run(Case(seed, twin=False)) for seed in range(2000, 2012)]
    assert sum(one.acts for one in found) > 50
    assert sum(one.void for one in found) > 40
    assert sum(one.ended for one in found) > 15


@cache
def history(world: int) -> tuple[Fact, ...]:
    """Return all membership facts at the end of one simulation."""
    played = MembershipWorld(Case(3000 + world))
    played.play()
    played.meet_all()
    records = played.people[0].core.book.all_records("membership")
    return in_order(fact for one in records if (fact := read_fact(played.group, one)) is not None)


@given(st.integers(0, WORLDS - 1), st.floats(0.3, 1.0), st.integers(0, 2**32))
@settings(max_examples=40, deadline=None)
def test_any_part_of_what_was_said_is_judged_as_the_twin_does_it(world: int, share: float, seed: int) -> None:
    """This includes subsets that lack a fact's predecessors, join token or admission."""
    rng = Random(seed)
    facts = [fact for fact in history(world) if rng.random() < share]
    rng.shuffle(facts)
    judging = Judging(facts)
    judging.judge_all()
    expected = verdicts(facts)
    assert [expected[fact.record.digest] for fact in facts] == judging.verdicts
