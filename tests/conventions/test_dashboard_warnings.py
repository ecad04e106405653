"""Every warning that a node gives the dashboard has a fitting button.

The dashboard derives buttons from a warning's text. These tests therefore require an example of each sentence
in the code that writes warnings, and run `warnings.js` on the examples. If one fails after you added or
reworded a warning, add it to `tests/support/dashboard_warnings.py` and give it a button in `warnings.js`.
"""

from __future__ import annotations

import ast
import functools
import json
import re
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

import playwright
from advice import SOURCE
from dashboard_warnings import EXAMPLES, PRODUCERS

from colla.api import types
from colla.dashboard.server import STATIC_DIRECTORY
from colla.node.logs import WARNING_KINDS

NODE = Path(playwright.__file__).parent / "driver" / "node"
LIST_BUTTONS = """
globalThis.location = { hash: '' }
const { Fixes } = await import(process.argv[1])
const node = (name, member) => ({ name, member, me: name === 'attic', status: 'online', platform: 'linux' })
const service = (name, owner, replicas = 2) =>
  ({ name, owner, can_modify: owner === 'anna', specification: { volume: { replicas } } })
const describe = text => {
  const joined = !/^(This node (could not join|no longer belongs)|The group does not know)/.test(text)
  return {
    node: { joined, member_name: 'anna', contribution: { gateway: 'lan:8642' } },
    nodes: [node('attic', 'anna'), node('cellar', 'ben')],
    services: [service('wiki', 'anna'), service('shop', 'ben'), service('diary', 'anna', 1)],
  }
}
const labels = one => !one ? [] : Array.isArray(one) ? one.flatMap(labels) : typeof one === 'string' ? [one]
  : one.props.label ?? one.props.submit ?? labels(one.type.call ? one.type(one.props) : one.props.children)
const list = text => [text, labels([Fixes({ text, status: describe(text), dismiss() {} })])]
console.log(JSON.stringify(Object.fromEntries(JSON.parse(process.argv[2]).map(list))))
"""
RETURNS_TEXT = re.compile(r"def (\w+)\([^\"]*?\) -> (?:\w+\[)?(?:str|(?:types\.)?DoctorCheck|CollaError)\b")
TEXT_CONSTANT = re.compile(r'^([A-Z_]+)(?:: Final)? = (?:DoctorCheck\(|\(?\s*f?"[^" ]+ \S+ )', re.MULTILINE)
INSERTED_VALUES = {
    *("node_name", "member_name", "display_name", "get_user_name", "short_id", "build_version", "describe"),
    *("format_node_names", "format_path", "format_platforms", "_describe_skew", "_install_repaired"),
    *("list_hosted", "list_served", "list_service_hosts", "list_valid_domains"),
    *("exclusion_reason", "find_problem"),
}
"""Functions and constants that yield a name, a number or a cause inside a warning, not a kind of warning."""
OTHER_NAMES = {"close", "encode", "replace", "CAPTURED_REMARK", "list_warnings"}
"""These are no text of a warning. `list_warnings` returns the events of `WARNING_KINDS`."""
OTHER_SENTENCES = (
    # The notice of an upgrade replaces this warning, and has the button "Accept and upgrade".
    "{} Run `colla upgrade --accept`",
    # With this error, the node does not start.
    *("{} is corrupt, and the database has no copy", "Restore the file from a backup."),
)


@functools.cache
def read_sources() -> dict[str, str]:
    return {path.relative_to(SOURCE).as_posix(): path.read_text("utf-8") for path in SOURCE.rglob("*.py")}


def get_name(node: ast.AST) -> str:
    """Return the name that a function definition or an assignment defines, or ""."""
    match node:
        case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
            return name
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)) if name.isupper():
            return name
    return ""


def publishes_warning(node: ast.AST) -> bool:
    calls = (one for one in ast.walk(node) if isinstance(one, ast.Call) and one.args)
    return any(getattr(call.args[0], "value", None) in WARNING_KINDS for call in calls)


@functools.cache
def find_producers() -> list[tuple[str, ast.AST]]:
    """Return the definitions that write warnings, each with its file."""
    found = []
    for file, text in read_sources().items():
        names, has_event = PRODUCERS.get(file, "").split(), any(f'"{one}"' in text for one in WARNING_KINDS)
        if names or has_event:
            defined = [node for node in ast.walk(ast.parse(text)) if get_name(node)]
            assert set(names) <= set(map(get_name, defined)), file
            found += [
                (file, one)
                for one in defined
                if get_name(one) in names or (has_event and publishes_warning(one))
            ]
    assert set(PRODUCERS) <= {file for file, _ in found}
    return found


def list_sentences(definition: ast.AST) -> Iterator[str]:
    """Yield the strings of at least three words, except docstrings and logs. An inserted value is `{}`."""
    skipped: set[ast.AST] = set()
    for node in ast.walk(definition):
        text = ""
        if isinstance(node, ast.Expr) and re.match(r"""['"]|log\.""", ast.unparse(node)):
            skipped.update(ast.walk(node))
        elif node in skipped:
            continue
        elif isinstance(node, ast.JoinedStr):
            skipped.update(node.values)
            text = "".join(str(one.value) if isinstance(one, ast.Constant) else "{}" for one in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            text = node.value
        if len(re.findall(r"[A-Za-z]\w+", text)) >= 3:
            yield text.replace("SERVICE", "{}")


def list_buttons(texts: Iterable[str]) -> dict[str, list[str]]:
    """Return the labels of the buttons that the dashboard shows for each warning."""
    module = (STATIC_DIRECTORY / "warnings.js").as_uri()
    command = [NODE, "--no-warnings", "--input-type=module", "--eval", LIST_BUTTONS, module]
    output = subprocess.run([*command, json.dumps(list(texts))], stdout=subprocess.PIPE, check=True).stdout
    return json.loads(output)


def test_every_example_has_its_buttons() -> None:
    unknown = {"wiki has a new problem.": ["Open wiki", "Dismiss"], "So do we.": ["Show nodes", "Dismiss"]}
    assert list_buttons(EXAMPLES | unknown) == EXAMPLES | unknown
    assert all(labels and labels not in unknown.values() for labels in EXAMPLES.values())


def test_every_sentence_of_a_warning_has_an_example() -> None:
    examples = "\n".join(EXAMPLES).lower()
    missing = [
        f"{file}: {text}"
        for file, definition in find_producers()
        for text in list_sentences(definition)
        if not text.startswith(OTHER_SENTENCES)
        and not re.search(".*".join(map(re.escape, text.lower().strip("{}").split("{}"))), examples)
    ]
    assert missing == []


def test_every_source_of_a_warnings_text_is_listed() -> None:
    """A new function or constant whose text goes into a warning must be added to `PRODUCERS`."""
    patterns = (RETURNS_TEXT, TEXT_CONSTANT)
    texts = {name for code in read_sources().values() for one in patterns for name in one.findall(code)}
    used = set()
    for _, definition in find_producers():
        for node in ast.walk(definition):
            if isinstance(node, ast.Call):
                used.add(ast.unparse(node.func).rpartition(".")[2])
            elif isinstance(node, ast.Name) and node.id.isupper():
                used.add(node.id)
    listed = {get_name(definition) for _, definition in find_producers()}
    assert used & texts - listed == INSERTED_VALUES | OTHER_NAMES


def test_the_overview_shows_every_warning_of_the_fault_tolerance() -> None:
    fields = {name for name in types.FaultToleranceInfo.__struct_fields__ if "warning" in name}
    assert (
        set(re.findall(r"one\.(\w+_warning)", (STATIC_DIRECTORY / "overview.js").read_text("utf-8")))
        == fields
    )
