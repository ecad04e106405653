"""Tests for parsing state transition tables and rendering them as diagrams."""

from __future__ import annotations

import importlib
import re
from pathlib import Path
from types import ModuleType

import pytest

TABLE = """What it does.

Transitions of one thing:

    -          it begins, with care   -> early, late  by chance
    early      `Tick`                 -> late
    early      `Tock`: twice          -> late
    late       over                   -> -

Invariants: none.
"""


@pytest.fixture
def tool(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "tools"))
    return importlib.import_module("diagrams")


def test_transition_table_is_parsed(tool: ModuleType) -> None:
    (machine,) = tool.parse_state_machines("part/thing", TABLE)
    assert machine.what == "one thing" and machine.states == ("early", "late")
    assert [
        (transition.before, transition.after, transition.remark) for transition in machine.transitions
    ] == [
        ("-", "early", "by chance"),
        ("-", "late", "by chance"),
        ("early", "late", ""),
        ("early", "late", ""),
        ("late", "-", ""),
    ]
    assert tool.render_mermaid(machine).splitlines() == [
        "stateDiagram-v2",
        "    [*] --> early: it begins, with care",
        "    [*] --> late: it begins, with care",
        "    early --> late: Tick / Tock – twice",
        "    late --> [*]: over",
    ]


@pytest.mark.parametrize(
    "line", ["    early  Tick", "    Early bird  Tick  -> late", "    early  Tick  -> the other one"]
)
def test_malformed_transition_is_reported(tool: ModuleType, line: str) -> None:
    with pytest.raises(tool.TransitionTableError, match="part/thing"):
        tool.parse_state_machines("part/thing", f"It.\n\nTransitions of one thing:\n\n{line}\n")


def test_every_table_has_a_diagram(tool: ModuleType) -> None:
    texts = [path.read_text("utf-8") for path in sorted(tool.CORE.rglob("*.py"))]
    titles = [what for text in texts for what in re.findall(r"ransitions of (.+):$", text, re.MULTILINE)]
    assert [machine.what for machine in tool.find_state_machines()] == [*titles, tool.VOLUME_ROLES]
    assert "one replica" in titles and "one session with one peer" in titles
