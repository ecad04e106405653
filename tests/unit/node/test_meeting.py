"""The connect-back code that a joiner sends to the inviter, and the diagnosis of an unanswered join."""

from __future__ import annotations

from typing import Any

import pytest

from colla.core.members.tickets import Contact, TicketText
from colla.model.errors import CollaError
from colla.node.api.meeting import read_line, why_unanswered

KEY: Any = b"\xab" * 32
INSIDE, FOUR, SIX = "10.0.0.2:7", "192.88.99.1:7", "[3ffe::1]:7"


def test_a_line_survives_a_chat() -> None:
    line = f"colla node connect '{KEY.hex()}@{FOUR},{SIX}'"
    assert read_line(f" `{line[:40]}\n{line[40:]}`\n") == (KEY, (FOUR, SIX))


@pytest.mark.parametrize(
    "where", ["", "192.88.99.1", "relay:http://10.0.0.1:80", ",".join(f"10.0.0.{n}:7" for n in range(1, 6))]
)
def test_a_line_names_a_few_addresses_and_nothing_else(where: str) -> None:
    with pytest.raises(CollaError, match="not a line"):
        read_line(f"{KEY.hex()}@{where}")


@pytest.mark.parametrize(
    ("theirs", "mine", "opened", "why", "hopeless"),
    [
        (INSIDE, FOUR, "", "inside the inviter's home", True),
        (INSIDE, FOUR, "mine", "inside the inviter's home", False),
        (FOUR, FOUR, "", "opens no port", False),
        (FOUR, INSIDE, "", "opens no port", True),
        (FOUR, INSIDE, "theirs", "are off", False),
        (SIX, FOUR, "", "only by IPv6", True),
        (SIX, SIX, "", "opens no port", False),
    ],
)
def test_the_reason(theirs: str, mine: str, opened: str, why: str, hopeless: bool) -> None:
    ticket = TicketText(KEY, "club", KEY, KEY, False, 0.0, (Contact(KEY, (theirs,)),), opened == "theirs")
    said = why_unanswered(ticket, [mine], reachable=opened == "mine")
    assert why in said and ("will not do" in said) == hopeless
