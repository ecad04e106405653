"""Commands about who belongs: what they ask of the node, what they say, how they end."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from typer.testing import Result

from colla.api import types

Colla = Callable[..., Result]
CHANGED = types.GroupChangeResponse(2)


@pytest.mark.parametrize(
    ("words", "route", "body", "said"),
    [
        (
            ("member", "role", "ben", "guest"),
            "POST members/ben/role",
            {"role": "guest"},
            "ben now has the role guest",
        ),
        (("member", "rename", "ben", "bo"), "POST members/ben/name", {"name": "bo"}, "ben to bo"),
        (("node", "rename", "nas", "attic"), "POST nodes/nas/name", {"name": "attic"}, "nas to attic"),
        (("node", "rm", "nas", "-y"), "DELETE nodes/nas", None, "Removed the node nas"),
        (("member", "rm", "ben", "-y"), "DELETE members/ben", None, "Removed ben"),
        (("invite", "revoke", "3fa85f64"), "DELETE invites/3fa85f64", None, "Revoked the invite"),
        (
            ("service", "rename", "blog", "diary"),
            "POST services/blog/name",
            {"name": "diary"},
            "blog to diary",
        ),
        (("service", "transfer", "blog"), "POST services/blog/owner", {"member": ""}, "belongs to you"),
        (
            ("service", "transfer", "blog", "--to", "cleo"),
            "POST services/blog/owner",
            {"member": "cleo"},
            "belongs to cleo",
        ),
        (
            ("service", "delegate", "blog", "cleo"),
            "POST services/blog/delegates",
            {"members": ["cleo"]},
            "cleo may now change",
        ),
        (("service", "delegate", "blog"), "POST services/blog/delegates", {"members": []}, "no delegates"),
    ],
)
def test_changes_ask_once_and_say_what_is_so_now(
    colla: Colla, node: Any, words: tuple[str, ...], route: str, body: Any, said: str
) -> None:
    node.answer(route, CHANGED)
    result = colla(*words)
    assert result.exit_code == 0 and said in result.stdout and "2 nodes" in result.stdout
    assert node.bodies(route) == [body]


@pytest.mark.parametrize("words", [("member", "rm", "ben"), ("node", "rm", "nas")])
def test_what_is_for_good_is_confirmed(colla: Colla, node: Any, words: tuple[str, ...]) -> None:
    before = len(node.asked)
    assert colla(*words).exit_code == 1
    assert len(node.asked) == before


def test_a_refusal_says_what_to_do(colla: Colla, node: Any) -> None:
    node.answer("DELETE members/ben", types.ApiError("not_allowed", "Only administrators can.", "Ask anna."))
    result = colla("member", "rm", "ben", "--yes")
    assert result.exit_code == 1 and "Ask anna." in result.stderr


def test_join_tokens_show_who_can_still_join(colla: Colla, node: Any) -> None:
    def join_token(start: str, fate: str, **more: Any) -> types.InviteInfo:
        told = {"role": "guest", "member": "", "uses": 3, "used_by": ("phone",), "mine": True} | more
        return types.InviteInfo(start * 4, "anna", "attic", expires_at_s=2e9, status=fate, **told)

    further = join_token("cdef", "open", role="", member="ben", uses=1, used_by=(), mine=False)
    node.answer("GET invites", (join_token("abcd", "open"), join_token("ef01", "revoked"), further))
    rows = [line.split("\t") for line in colla("invite", "ls").stdout.splitlines()]
    assert [(row[0], row[1], row[2], row[3]) for row in rows] == [
        ("abcdabcdab", "open", "guest", "1/3 phone"),
        ("cdefcdefcd", "open", "nodes of ben", "0/1"),
    ]
    assert [row[5] for row in rows] == ["anna (you)", "anna"]
    assert len(colla("invite", "ls", "--all").stdout.splitlines()) == 3


def test_former_members_are_told_with_the_reason(colla: Colla, node: Any) -> None:
    gone = types.FormerMemberInfo("1", "ben", "removed", "anna removed ben from the group: moved away.", 1e9)
    node.answer("GET members", ())
    node.answer("GET members/former", (gone,))
    (row,) = colla("member", "ls", "--former").stdout.splitlines()
    assert row.startswith("ben\tremoved\t2001-09-") and row.endswith("moved away.")
