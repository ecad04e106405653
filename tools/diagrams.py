"""Generate state diagrams from the transition tables in the core's docstrings.

A table follows a line `Transitions of …:` in a module or class docstring. Each row is one transition, with
columns separated by at least two spaces: source states, event, `->`, target states and an optional remark.
The state `-` means that the thing does not exist. A scenario test checks the running code against these
tables, and `reference.py` writes the diagrams to docs/reference/state-machines.md.

The table of a volume's roles is not in a docstring, because the core enforces it. It is imported instead.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import get_args

from colla.core.volumes import roles

ROOT = Path(__file__).resolve().parents[1]
CORE = ROOT / "src" / "colla" / "core"
TITLE = re.compile(r"^(?:.*: )?[Tt]ransitions of (?P<what>.+):$")
ROW = re.compile(
    r"^ {4}(?P<before>\S.*?) {2,}(?P<event>\S.*?) *-> (?P<after>\S.*?)(?: {2,}(?P<remark>\S.*))?$"
)
NO_STATE = "-"
VOLUME_ROLES = "one node's role for one volume"


class TransitionTableError(Exception):
    """A transition table is malformed. The message names the module and the row."""


@dataclass(frozen=True)
class Transition:
    """A transition between one pair of states."""

    before: str
    event: str
    after: str
    remark: str


@dataclass(frozen=True)
class StateMachine:
    """One transition table.

    `module` is its file, relative to `src/colla/core`. `what` names the thing that changes state, and
    `summary` is the first paragraph of the docstring. The states `substates` are drawn inside one state that
    is called `superstate`.
    """

    module: str
    what: str
    summary: str
    transitions: tuple[Transition, ...]
    superstate: str = ""
    substates: tuple[str, ...] = ()

    @property
    def merged_transitions(self) -> list[Transition]:
        """The transitions, with those that all substates share given once, for the superstate."""
        merged: list[Transition] = []
        for transition in self.transitions:
            is_shared = transition.before in self.substates and all(
                replace(transition, before=state) in self.transitions for state in self.substates
            )
            merged.append(replace(transition, before=self.superstate) if is_shared else transition)
        return list(dict.fromkeys(merged))

    @property
    def states(self) -> tuple[str, ...]:
        """All named states, in table order."""
        named = [state for transition in self.transitions for state in (transition.before, transition.after)]
        return tuple(dict.fromkeys(state for state in named if state != NO_STATE))


def find_state_machines() -> list[StateMachine]:
    """Return the docstrings' tables, sorted by module, and then the table of a volume's roles.

    Raises:
        TransitionTableError: A table is malformed.
    """
    found: list[StateMachine] = []
    for path in sorted(CORE.rglob("*.py")):
        module = path.relative_to(CORE).as_posix()
        for doc in docstrings(ast.parse(path.read_text("utf-8"))):
            found += parse_state_machines(module, doc)
    return [*found, _describe_volume_roles()]


def format_role(role: type[roles.VolumeRole]) -> str:
    """Return the name of a role as a state, such as `taking_over`."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", role.__name__).lower()


def _describe_volume_roles() -> StateMachine:
    transitions = [Transition(NO_STATE, "the node starts, or first takes part", "standby", "")]
    for row in roles.TRANSITIONS:
        remark = "; ".join(filter(None, (row.trigger.value, row.remark)))
        for before in row.before:
            transitions += [
                Transition(format_role(before), f"`{row.trigger.name}`", format_role(after), remark)
                for after in row.after
            ]
    transitions.append(Transition("retired", "its data are deleted", NO_STATE, ""))
    summary = (roles.__doc__ or "").partition("\n")[0]
    primary = tuple(map(format_role, get_args(roles.PrimaryRole)))
    return StateMachine("volumes/roles.py", VOLUME_ROLES, summary, tuple(transitions), "primary", primary)


def docstrings(tree: ast.Module) -> Iterator[str]:
    """Yield the docstrings of the module and of its top-level classes."""
    for node in (tree, *tree.body):
        if isinstance(node, ast.Module | ast.ClassDef):
            yield ast.get_docstring(node) or ""


def parse_state_machines(module: str, doc: str) -> list[StateMachine]:
    """Parse the tables of one docstring. Raise `TransitionTableError` for a malformed one."""
    found: list[StateMachine] = []
    lines = iter(doc.splitlines())
    for line in lines:
        title = TITLE.match(line)
        if title is None:
            continue
        if next(lines, "").strip():
            raise TransitionTableError(f"{module}: add a blank line after {line.strip()!r}")
        transitions: list[Transition] = []
        for row in lines:
            if not row.strip():
                break
            transitions += _transitions(module, row)
        found.append(
            StateMachine(
                module, title["what"], " ".join(doc.partition("\n\n")[0].split()), tuple(transitions)
            )
        )
    return found


def _transitions(module: str, row: str) -> list[Transition]:
    parts = ROW.match(row)
    if parts is None:
        raise TransitionTableError(f"{module}: not a transition: {row.strip()!r}")
    states = []
    for column in ("before", "after"):
        names = [name.strip() for name in parts[column].split(",")]
        if not all(re.fullmatch(r"-|[a-z]+", name) for name in names):
            raise TransitionTableError(
                f"{module}: {parts[column]!r} is not a list of states, in {row.strip()!r}"
            )
        states.append(names)
    return [
        Transition(before, parts["event"], after, parts["remark"] or "")
        for before in states[0]
        for after in states[1]
    ]


# -- Mermaid -------------------------------------------------------------------------------------------------


def render_mermaid(machine: StateMachine) -> str:
    """Return a Mermaid state diagram. Events between the same two states share one arrow."""
    arrows: dict[tuple[str, str], list[str]] = {}
    for transition in machine.merged_transitions:
        if transition.before == transition.after == NO_STATE:
            continue
        events = arrows.setdefault((transition.before, transition.after), [])
        if transition.event not in events:
            events.append(transition.event)
    lines = ["stateDiagram-v2"]
    if machine.superstate:
        lines.append(f"    state {machine.superstate} {{")
        lines += [f"        {state}" for state in machine.substates]
        lines.append("    }")
    for (before, after), events in arrows.items():
        text = "; ".join(events).replace("`", "").replace(":", " –")
        # Mermaid ends a statement at a semicolon.
        lines.append(f"    {_node(before)} --> {_node(after)}: {text.replace('; ', ' / ')}")
    return "\n".join(lines)


def _node(state: str) -> str:
    return "[*]" if state == NO_STATE else state


def render_state_machines() -> str:
    """Return the Markdown for all state machines, each with its diagram and its table."""
    parts: list[str] = []
    for machine in find_state_machines():
        parts.append(f"## {machine.what[0].upper()}{machine.what[1:]}\n")
        parts.append(f"{machine.summary} Source: `core/{machine.module}`.\n")
        parts.append(f"```mermaid\n{render_mermaid(machine)}\n```\n")
        rows = [
            f"| {transition.before} | {transition.event} | {transition.after} | {transition.remark} |"
            for transition in machine.merged_transitions
        ]
        rows = [row.replace("| - |", "| – |") for row in rows]
        parts.append("| From | Event | To | Notes |\n| --- | --- | --- | --- |\n" + "\n".join(rows) + "\n")
    return "\n".join(parts)
