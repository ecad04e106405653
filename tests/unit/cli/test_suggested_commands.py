"""Suggested commands get the invocation's `--group` and `--home`."""

from __future__ import annotations

from pathlib import Path

import pytest

from colla.cli.advice import add_global_options


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Run `colla why a`.", "Run `colla why a --group club --home '/my data'`."),
        ("Run `colla exec a -- ls`.", "Run `colla exec a --group club --home '/my data' -- ls`."),
        ("Run `colla doctor` on attic.", "Run `colla doctor --group club` on attic."),
        ("Ask Ben to run `colla ls` on his node.", "Ask Ben to run `colla ls --group club` on his node."),
        ("Ask Ben. Run `colla join`.", "Ask Ben. Run `colla join --home '/my data'`."),
        ("colla runs `make`.", "colla runs `make`."),
    ],
)
def test_global_options_are_added_once(text: str, expected: str) -> None:
    assert add_global_options(text, None, None) == text
    assert add_global_options(text, "club", Path("/my data")) == expected
    assert add_global_options(expected, "club", Path("/my data")) == expected
