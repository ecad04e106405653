"""A late-bound collaborator is set exactly once, and cannot be used before that."""

import pytest

from colla.late_binding import LateBound
from colla.model.errors import InvariantViolationError


def test_a_collaborator_cannot_be_used_before_it_is_bound() -> None:
    with pytest.raises(InvariantViolationError, match="the store"):
        LateBound[int]("the store").get()


def test_a_collaborator_cannot_be_replaced() -> None:
    reference = LateBound[int]("the store")
    reference.bind(0)
    with pytest.raises(InvariantViolationError):
        reference.bind(1)
    assert reference.get() == 0
