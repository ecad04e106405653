"""The connect-back code that a joiner sends to the inviter, and the diagnosis of an unanswered join."""

from __future__ import annotations

from typing import Any

import pytest

from colla.core.members.join_tokens import JoinContact, JoinTokenPayload
from colla.model.errors import CollaError
from colla.node.api.nat_traversal import explain_no_response, parse_connect_back_code

KEY: Any = b"\xab" * 32
INSIDE, FOUR, SIX = "10.0.0.2:7", "192.88.99.1:7", "[3ffe::1]:7"


def test_connect_back_code_survives_line_breaks_and_quoting() -> None:
    line = f"colla node connect '{KEY.hex()}@{FOUR},{SIX}'"
    assert parse_connect_back_code(f" `{line[:40]}\n{line[40:]}`\n") == (KEY, (FOUR, SIX))


@pytest.mark.parametrize(
    "where", ["", "192.88.99.1", "relay:http://10.0.0.1:80", ",".join(f"10.0.0.{n}:7" for n in range(1, 6))]
)
def test_connect_back_code_accepts_only_few_direct_addresses(where: str) -> None:
    with pytest.raises(CollaError, match="not a valid connect-back code"):
        parse_connect_back_code(f"{KEY.hex()}@{where}")


@pytest.mark.parametrize(
    ("theirs", "mine", "opened", "why", "hopeless"),
    [
        (INSIDE, FOUR, "", "in the inviter's LAN", True),
        (INSIDE, FOUR, "mine", "in the inviter's LAN", False),
        (FOUR, FOUR, "", "does not open a port", False),
        (FOUR, INSIDE, "", "does not open a port", True),
        (FOUR, INSIDE, "theirs", "are now offline", False),
        (SIX, FOUR, "", "only public addresses are IPv6", True),
        (SIX, SIX, "", "does not open a port", False),
    ],
)
def test_unanswered_join_is_diagnosed(theirs: str, mine: str, opened: str, why: str, hopeless: bool) -> None:
    join_token = JoinTokenPayload(
        KEY, "club", KEY, KEY, False, 0.0, (JoinContact(KEY, (theirs,)),), opened == "theirs"
    )
    said = explain_no_response(join_token, [mine], reachable=opened == "mine")
    assert why in said and ("will not work" in said) == hopeless
