"""Every warning that a node gives the dashboard has a fitting button.

The dashboard derives buttons from a warning's text. These tests therefore require an example of each sentence
in the code that writes warnings, allow no other words in an example, and run `warnings.js` on the examples.
If one fails after you changed a warning, update `tests/support/dashboard_warnings.py` and give the warning a
button in `warnings.js`.
"""

from __future__ import annotations

import ast
import functools
import json
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import playwright
from advice import SOURCE
from dashboard_warnings import EXAMPLES, PRODUCERS, SAMPLE_VALUES

from colla.api.services import FaultToleranceInfo
from colla.node.dashboard.server import STATIC_DIRECTORY
from colla.node.logs import WARNING_KINDS

NODE = Path(playwright.__file__).parent / "driver" / "node"
LIST_BUTTONS = """
const [, directory, hash, texts] = process.argv
globalThis.location = { hash }
const { Fixes } = await import(`${directory}/warnings.js`)
const { FindingFixes } = await import(`${directory}/domains.js`)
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
const domain = { name: 'a.example', gateways: [] }
const draw = text => hash === '#/settings/domains'
  ? FindingFixes({ hint: text, domain, status: describe(text) })
  : Fixes({ text, status: describe(text), dismiss() {} })
console.log(JSON.stringify(Object.fromEntries(JSON.parse(texts).map(text => [text, labels([draw(text)])]))))
"""
RETURNS_TEXT = re.compile(r"def (\w+)\([^\"]*?\) -> (?:\w+\[)?(?:str|(?:types\.)?DoctorCheck|CollaError)\b")
TEXT_CONSTANT = re.compile(r'^([A-Z_]+)(?:: Final)? = (?:DoctorCheck\(|\(?\s*f?"[^" ]+ \S+ )', re.MULTILINE)
INSERTED_VALUES = {
    *("node_name", "member_name", "display_name", "get_user_name", "short_id", "build_version", "describe"),
    *("format_node_names", "format_path", "format_platforms", "_describe_skew", "_install_repaired"),
    *("list_hosted", "list_served", "list_service_hosts", "list_valid_domains"),
    *("exclusion_reason", "find_problem", "get_local_platform", "LOW_PORTS_COMMAND"),
}
"""Functions and constants that yield a name, a number or a cause inside a warning, not a kind of warning."""
OTHER_NAMES = {
    *("close", "encode", "replace", "_start", "host_names", "with_default_port"),
    "list_warnings",
}
"""These are no text of a warning. `list_warnings` returns the events of `WARNING_KINDS`."""
OTHER_SENTENCES = (
    # The notice of an upgrade replaces this warning, and has the button "Accept and upgrade".
    "{} Run `colla upgrade --accept`",
    # That notice, or the card with the version, shows the phases in which an upgrade is not stalled.
    *(
        "No newer release",
        "The release {} has no bundle",
        "colla {} is already installed",
        "{} has published",
    ),
    *("{} This node is set to never", "The upgrade to colla {} was rolled back", "This node is downloading"),
    *("This node upgrades to", "This node is draining", " It is sending the last writes"),
    # With this error, the node does not start.
    *("{} is corrupt, and the database has no copy", "Restore the file from a backup."),
)
FINDING_VALUES = {
    **dict.fromkeys(("domain.name", "host"), "a.example"),
    **dict.fromkeys(("name", "node", "core.node_name(best.node)"), "attic"),
    **dict.fromkeys(("provider.kind", "writer.provider.kind"), "rfc2136"),
    "service": "wiki",
    "port.label": "22/tcp",
    "needed": "",
}
"""A sample for each expression that the hint of a domain's finding inserts."""
FINDING_BUTTONS = {
    "--dns rfc2136": ["Change the DNS settings"],
    "--gateway NODE": ["Choose a gateway"],
    "--remove-gateway": ["Remove the gateway"],
    "domain unpublish": ["Close the port"],
    "a.example SERVICE": ["Add an address for wiki"],
    "a.example wiki": ["Allow the name"],
    "--https": ["Allow HTTPS"],
    "--name-server": ["Be a name server"],
    "--public-ports": ["Allow public ports"],
    "--address": ["Show the command for attic"],
    "colla doctor": ["Show the command for attic"],
    "colla why": ["Find out why"],
    # Only `colla doctor` shows the first. For the second, the administrator needs a file.
    "colla domain check": ["Check again"],
    "colla upgrade FILE": ["Check again"],
}
"""The buttons of a domain's findings, by a part of the command that they suggest."""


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


def list_strings(definition: ast.AST, insert: Callable[[str], str] = lambda _: "{}") -> Iterator[str]:
    """Yield the strings, except docstrings and logs. `insert` gives the text for an inserted expression."""
    skipped: set[ast.AST] = set()
    for node in ast.walk(definition):
        if isinstance(node, ast.Expr) and re.match(r"""['"]|log\.""", ast.unparse(node)):
            skipped.update(ast.walk(node))
        elif node in skipped:
            continue
        elif isinstance(node, ast.JoinedStr):
            skipped.update(node.values)
            yield "".join(
                str(one.value) if isinstance(one, ast.Constant) else insert(ast.unparse(one.value))
                for one in node.values
            )
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def list_sentences(definition: ast.AST) -> list[str]:
    """Return the strings of at least three words. An inserted value is `{}`."""
    sentences = (text for text in list_strings(definition) if len(re.findall(r"[A-Za-z]\w+", text)) >= 3)
    return [text.replace("SERVICE", "{}") for text in sentences]


def find_other_words(example: str, templates: Iterable[str]) -> list[str]:
    """Return the words of `example` that belong to no template that occurs in it as a whole."""
    covered: set[int] = set()
    for parts in (template.strip("{}").split("{}") for template in templates):
        if all(part in example for part in parts):
            for match in re.finditer(".*?".join(f"({re.escape(part)})" for part in parts), example):
                covered.update(at for start, end in match.regs[1:] for at in range(start, end))
    words = re.finditer(r"[A-Za-z]+", example)
    return [word[0] for word in words if not covered.issuperset(range(*word.span()))]


def list_buttons(texts: Iterable[str], place: str = "") -> dict[str, list[str]]:
    """Return the labels of the buttons that the dashboard shows for each warning at the route `place`."""
    command = [NODE, "--no-warnings", "--input-type=module", "--eval", LIST_BUTTONS]
    command += [STATIC_DIRECTORY.as_uri(), f"#/{place}", json.dumps(list(texts))]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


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


def test_every_word_of_an_example_is_in_the_code() -> None:
    """Otherwise, a warning could lose the command or phrase for its button while its example keeps it."""
    templates = set(SAMPLE_VALUES)
    for file, definition in find_producers():
        for text in list_strings(definition):
            templates.add(text.replace("SERVICE", "{}"))
            if file == "core/volumes/status.py":  # The dashboard capitalizes a volume's advice.
                templates.add(text[:1].upper() + text[1:])
    assert {one: words for one in EXAMPLES if (words := find_other_words(one, templates))} == {}


def test_words_that_the_code_has_lost_are_found() -> None:
    example = "wiki is full. Run `colla why wiki`."
    assert find_other_words(example, ["wiki", "{} is full. Run `colla why {}`."]) == []
    assert find_other_words(example, ["wiki", "{} is full.", "Run `colla why {}` now."]) == [
        *("Run", "colla", "why")
    ]


def test_every_command_in_the_findings_of_a_domain_has_its_button() -> None:
    """The hints are taken from the code, so they need no examples."""
    hints = {
        text.replace("bind a.example attic", "bind a.example wiki")  # There, `name` is a service.
        for file, code in read_sources().items()
        if file.startswith("node/domains/") and "`colla " in code
        for text in list_strings(ast.parse(code), lambda value: FINDING_VALUES.get(value, "?"))
        if "`colla " in text
    }
    expected = {hint: next((one for one in FINDING_BUTTONS if one in hint), "") for hint in hints}
    assert set(expected.values()) == set(FINDING_BUTTONS), expected
    assert list_buttons(hints, "settings/domains") == {
        hint: FINDING_BUTTONS[part] for hint, part in expected.items()
    }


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
    fields = {name for name in FaultToleranceInfo.__struct_fields__ if "warning" in name}
    assert (
        set(re.findall(r"one\.(\w+_warning)", (STATIC_DIRECTORY / "overview.js").read_text("utf-8")))
        == fields
    )
