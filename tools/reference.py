"""Generate the parts of the reference pages that come from the code.

    PYTHONPATH=. python tools/reference.py [--check]      (or `make docs`)

This tool owns the text between `<!-- generated: NAME -->` and `<!-- end -->` in docs/reference/*.md. The rest
of those pages is written by hand. `--check` writes nothing, lists what is out of date and exits with 1;
tests/conventions runs it. The descriptions of settings and node events are in `reference_words.py`. A missing
or obsolete description is an error.
"""

from __future__ import annotations

import argparse
import ast
import functools
import importlib
import inspect
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, get_args

import diagrams
import environment_openapi
import msgspec
import reference_words as words
import typer.main

from colla.api.protocol import API_VERSION
from colla.cli.app import EXIT_CODE_MEANINGS, build_cli
from colla.cli.command import GLOBAL_OPTIONS_PANEL
from colla.cli.command_table import COMMAND_GROUPS, COMMANDS
from colla.cli.context import EXIT_CODES
from colla.cli.help_text import format_argument, format_option, format_option_help
from colla.core.contract import config
from colla.environments import protocol, workload_api
from colla.gateway.load_control import PublicGatewaySettings
from colla.model import service, service_state
from colla.model.contribution import Contribution
from colla.node.api import ROUTES
from colla.node.storage.settings import BootstrapPeer, CustomEnvironmentConfig, NodeSettings
from colla.project import deploy_plan, wheels
from colla.project.volumes import VolumeSettings
from sim.network import NetworkProfile
from sim.scenario import AnyAction, InitialContribution, InitialService, PresencePattern, Scenario, SiteSpec
from sim.scenario_actions import ContributionOverrides
from sim.volumes import VolumeWorkload

ROOT = Path(__file__).resolve().parents[1]
PAGES = ROOT / "docs" / "reference"
REGION = re.compile(r"(?P<begin><!-- generated: (?P<name>[^\n]+?) -->\n).*?(?P<end><!-- end -->)", re.DOTALL)


class IncompleteReferenceError(Exception):
    """A part cannot be generated, because the descriptions and the code do not match."""


# -- tables --------------------------------------------------------------------------------------------------


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    lines = [[column[0].upper() + column[1:] for column in columns], ["---"] * len(columns), *rows]
    return "".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |\n" for line in lines)


def code(text: str) -> str:
    return f"`{text}`" if text else "–"


def look_up_descriptions(names: Sequence[str], descriptions: dict[str, str], what: str) -> list[str]:
    """Return the description of each name.

    Raises:
        IncompleteReferenceError: A name has no description, or a description has no name.
    """
    if missing := [name for name in names if name not in descriptions]:
        raise IncompleteReferenceError(
            f"{what}: tools/reference_words.py has no description for: {', '.join(missing)}"
        )
    if gone := [name for name in descriptions if name not in names]:
        raise IncompleteReferenceError(
            f"{what}: tools/reference_words.py describes names that no longer exist: {', '.join(gone)}"
        )
    return [descriptions[name] for name in names]


BOUNDED = {
    "Bytes": "int",
    "Seconds": "float",
    "Directory": "str",
    "Id": "str",
    "Hash": "str",
    "Port": "int",
    "Origin": "str",
    "Host": "str",
    "Hosts": "tuple[str, ...]",
    "Path": "str",
}
"""The base type of each constrained type alias in the model."""


def type_text(kind: Any) -> str:
    """Return a type as it is written in the source, without module names."""
    plain = isinstance(kind, type) and not hasattr(kind, "__origin__")
    if isinstance(kind, str):
        text = kind
    elif plain:
        text = kind.__name__
    else:
        text = str(kind)
    text = re.sub(rf"\b_({'|'.join(BOUNDED)})\b", lambda found: BOUNDED[found[1]], text)
    text = re.sub(r"\bAnnotated\[(.+?), [\w.]*Meta\(.*?\)\]", r"\1", text)
    return re.sub(r"\b[\w.]+\.(?=\w)", "", text).removesuffix(" | UnsetType")


def default_text(field: msgspec.structs.FieldInfo) -> str:
    if field.default is msgspec.NODEFAULT and field.default_factory is msgspec.NODEFAULT:
        return "required"
    value = field.default if field.default is not msgspec.NODEFAULT else field.default_factory()
    if isinstance(value, msgspec.Struct):
        return "see below"
    if value is msgspec.UNSET:
        return "unset"
    return code(msgspec.json.encode(value).decode())


@functools.cache
def parse_classes(module: str) -> dict[str, ast.ClassDef]:
    """Return the syntax trees of a module's classes, by name."""
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}


def fields(struct: type[msgspec.Struct]) -> list[tuple[str, str, str]]:
    """Return the public name, the type and the default of each field."""
    annotations: dict[str, str] = {}
    for base in reversed(struct.__mro__):
        declared = vars(base).get("__annotations__", {})
        if base.__module__.startswith("colla.model."):  # Its evaluated types are cluttered with bounds.
            lines = parse_classes(base.__module__)[base.__name__].body
            declared = {
                ast.unparse(statement.target): ast.unparse(statement.annotation)
                for statement in lines
                if isinstance(statement, ast.AnnAssign)
            }
        annotations |= {name: type_text(kind) for name, kind in declared.items()}
    infos = {field.name: field for field in msgspec.structs.fields(struct)}
    return [(name, annotations[name], default_text(info)) for name, info in infos.items()]


def settings_table(struct: type[msgspec.Struct], descriptions: dict[str, str]) -> str:
    """Return a Markdown table of a struct's settings with their descriptions."""
    known = fields(struct)
    texts = look_up_descriptions([name for name, _, _ in known], descriptions, struct.__name__)
    rows = [
        (code(name), code(kind), default, text)
        for (name, kind, default), text in zip(known, texts, strict=True)
    ]
    return table(("key", "type", "default", "description"), rows)


def structs_of(module: ModuleType) -> Iterator[type[msgspec.Struct]]:
    """Yield the structs that a module defines, in source order."""
    for value in vars(module).values():
        if (
            isinstance(value, type)
            and issubclass(value, msgspec.Struct)
            and value.__module__ == module.__name__
        ):
            yield value


def collapse_whitespace(text: str | None) -> str:
    return " ".join((text or "").split())


def parse_docstring(docstring: str | None) -> tuple[str, dict[str, str]]:
    """Split a class docstring into Markdown paragraphs and the entries of its `Attributes` section."""
    prose, _, section = inspect.cleandoc(docstring or "").partition("\n\nAttributes:\n")
    paragraphs = "\n\n".join(map(collapse_whitespace, prose.split("\n\n")))
    entries = re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", section, re.MULTILINE)
    return paragraphs, {name: collapse_whitespace(text) for name, text in entries}


def struct_section(struct: type[msgspec.Struct]) -> str:
    """Return a struct's docstring and a table of its fields, with descriptions if any field has one."""
    prose, descriptions = parse_docstring(struct.__doc__)
    notes = attribute_notes(Path(inspect.getfile(struct)))
    rows = [
        (
            code(name),
            code(kind),
            default,
            descriptions.pop(attribute, "") or notes.get((struct.__name__, attribute), ""),
        )
        for attribute, (name, kind, default) in zip(struct.__struct_fields__, fields(struct), strict=True)
    ]
    if descriptions:
        raise IncompleteReferenceError(
            f"the docstring of {struct.__name__} describes unknown fields: {', '.join(descriptions)}"
        )
    columns = ("field", "type", "default", "description")[: 4 if any(row[3] for row in rows) else 3]
    body = table(columns, (row[: len(columns)] for row in rows)) if rows else "No fields.\n"
    return f"### {struct.__name__}\n\n{prose}\n\n{body}"


# -- the command line ----------------------------------------------------------------------------------------


def commands() -> Iterator[tuple[str, Any]]:
    """Yield the full name and the Typer object of each command."""
    root = typer.main.get_command(build_cli())
    for path in COMMANDS:
        found: Any = root
        for name in path.split():
            found = found.commands[name]
        yield f"colla {path}", found


def command_line() -> str:
    sections: dict[str, list[str]] = {}
    for name, command in commands():
        noun = name.split()[1]
        title = f"colla {noun}\n\n{COMMAND_GROUPS[noun]}" if noun in COMMAND_GROUPS else "Other commands"
        sections.setdefault(title, []).append(command_section(name, command))
    return "\n".join(f"## {title}\n\n" + "\n".join(parts) for title, parts in sections.items())


def command_section(name: str, command: Any) -> str:
    options = [parameter for parameter in command.params if parameter.opts[0].startswith("-")]
    places = [
        parameter
        for parameter in command.params
        if parameter not in options and not getattr(parameter, "hidden", False)
    ]
    own = [
        option
        for option in options
        if option.rich_help_panel != GLOBAL_OPTIONS_PANEL and option.name != "help"
    ]
    usage = " ".join(
        [name, *(["[OPTIONS]"] if options else []), *(format_argument(place) for place in places)]
    )
    examples = [line.removeprefix("  $ ") for line in command.epilog.splitlines()[1:]]
    text = f"### {name}\n\n{command.help}\n\n    {usage}\n\n"
    rows = [(code(format_argument(place)), place.help or "") for place in places]
    rows += [(code(format_option(option)), format_option_help(option)) for option in own]
    if rows:
        text += table(("argument or option", "meaning"), rows) + "\n"
    return text + "Examples:\n\n" + "".join(f"    $ {line}\n" for line in examples)


def exit_codes() -> str:
    rows = [
        (
            code(str(number)),
            text,
            ", ".join(code(error_code) for error_code in EXIT_CODES if EXIT_CODES[error_code] == number)
            or "–",
        )
        for number, text in EXIT_CODE_MEANINGS.items()
    ]
    return table(("code", "meaning", "error codes"), rows)


# -- the local API -------------------------------------------------------------------------------------------


def client_calls() -> dict[tuple[str, str], str]:
    """Map each (HTTP method, path) to the method of the client that calls it, by parsing."""
    found = {}
    senders = ("self._call", "self._stream_json_lines", "self._stream_response")
    tree = ast.parse((ROOT / "src/colla/client/client.py").read_text("utf-8"))
    for function in ast.walk(tree):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        named = {
            target.id: assignment.value
            for assignment in ast.walk(function)
            if isinstance(assignment, ast.Assign)
            for target in assignment.targets
            if isinstance(target, ast.Name)
        }
        for call in (node for node in ast.walk(function) if isinstance(node, ast.Call)):
            if ast.unparse(call.func) in senders and isinstance(call.args[0], ast.Constant):
                found[call.args[0].value, path_text(call.args[1], named)] = function.name
    return found


def path_text(node: ast.AST, named: dict[str, ast.AST]) -> str:
    """Return the path that an expression builds, with `{}` for each variable part."""
    match node:
        case ast.Name(id=name) if name in named:
            return path_text(named[name], named)
        case ast.JoinedStr(values=pieces):
            return "".join(path_text(piece, named) for piece in pieces)
        case ast.Constant(value=text):
            return str(text)
    return "{}"


def api_calls() -> str:
    calls = client_calls()
    rows = []
    for route in ROUTES:
        try:
            name = calls.pop((route.method, re.sub(r"\{\w+\}", "{}", route.path)))
        except KeyError:
            raise IncompleteReferenceError(
                f"colla.Client has no method for {route.method} {route.path}"
            ) from None
        request = "–" if route.request_type is None else type_text(route.request_type)
        response = type_text(route.response_type) + (", streamed" if route.is_streaming else "")
        path = code(f"/{API_VERSION}/{route.path}")
        errors = ", ".join(map(code, route.errors)) or "–"
        rows.append((code(route.method), path, code(name), request, response, route.summary, errors))
    if calls:
        raise IncompleteReferenceError(f"colla.Client calls routes that the API does not have: {list(calls)}")
    return table(("method", "path", "`colla.Client`", "request", "response", "description", "errors"), rows)


def api_types() -> str:
    names = sorted(path.stem for path in (ROOT / "src/colla/api").glob("[a-z]*.py"))
    modules = [importlib.import_module(f"colla.api.{name}") for name in names]
    modules.append(service_state)
    return "\n".join(struct_section(struct) for module in modules for struct in structs_of(module))


# -- the rest ------------------------------------------------------------------------------------------------


def environment_calls(calls: dict[str, protocol.ProtocolCall]) -> str:
    rows = []
    for call in calls.values():
        query = "".join(f"{'?&'[index > 0]}{key}=" for index, key in enumerate(call.query))
        response = body_text(call.response) + (", streamed" if call.streams else "")
        summary = call.summary + (f" (capability `{call.capability}`)" if call.capability else "")
        rows.append((code(call.method), code(call.path + query), body_text(call.body), response, summary))
    return table(("method", "path", "request", "response", "description"), rows)


def body_text(kind: Any) -> str:
    if kind is None:
        return "–"
    if kind is msgspec.Raw:
        return "bytes"
    return type_text(kind)


def environment_types(module: ModuleType) -> str:
    shown = [
        struct
        for struct in structs_of(module)
        if issubclass(struct, protocol.ProtocolStruct) and struct is not protocol.ProtocolStruct
    ]
    return "\n".join(struct_section(struct) for struct in shown)


def specification_types() -> str:
    """Return the tables of the types that the API and the environments share, with their field docstrings."""
    structs = (
        service.Specification,
        service.ResourceLimits,
        service.HealthCheck,
        service.VolumeSpec,
        service.AllowedNodes,
        service.ContainerSpec,
    )
    return "\n".join(map(struct_section, structs))


def limits_tables() -> str:
    notes = attribute_notes(ROOT / "src/colla/core/contract/config.py")
    parts = []
    for struct in structs_of(config):
        rows = [
            (code(name), default, notes.get((struct.__name__, name), ""))
            for name, _, default in fields(struct)
            if default != "see below"
        ]
        parts.append(
            f"## {struct.__name__}\n\n{parse_docstring(struct.__doc__)[0]}\n\n"
            + table(("name", "value", "description"), rows)
        )
    return "\n".join(parts)


@cache
def attribute_notes(path: Path) -> dict[tuple[str, str], str]:
    """Return the attribute docstrings of a source file, by class and attribute name."""
    found = {}
    for owner in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(owner, ast.ClassDef):
            for before, after in zip(owner.body, owner.body[1:], strict=False):
                if isinstance(before, ast.AnnAssign) and isinstance(after, ast.Expr):
                    found[owner.name, ast.unparse(before.target)] = collapse_whitespace(
                        ast.literal_eval(after.value)
                    )
    return found


@cache
def node_event_kinds() -> list[str]:
    """Return the public kinds of all node events, found in the calls in the source that emit them."""
    kinds: dict[str, None] = {}
    for path in sorted((ROOT / "src/colla").rglob("*.py")):
        if path.relative_to(ROOT / "src/colla").parts[0] == "gateway":
            continue  # The gateway's error pages are not node events.
        for call in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(call, ast.Call) and call.args:
                name = ast.unparse(call.func).rpartition(".")[2]
                first = call.args[1] if name == "NodeEventInfo" and len(call.args) > 1 else call.args[0]
                if name in ("notify", "_notify", "LocalEvent", "NodeEventInfo"):
                    kinds |= dict.fromkeys(texts_of(first))
    return sorted(kinds)


def texts_of(node: ast.expr) -> list[str]:
    match node:
        case ast.Constant(value=str(text)):
            return [text]
        case ast.IfExp(body=body, orelse=orelse):
            return [*texts_of(body), *texts_of(orelse)]
        case ast.JoinedStr(values=[ast.Constant(value="node_"), *_]):
            return [f"node_{phase}" for phase in ("online", "suspected", "offline", "left")]
        case _:
            return []


def node_events_table() -> str:
    kinds = node_event_kinds()
    texts = look_up_descriptions(kinds, words.NODE_EVENTS, "node events")
    return table(
        ("kind", "description"), [(code(kind), text) for kind, text in zip(kinds, texts, strict=True)]
    )


def scenario_keys() -> str:
    """Return the tables of the keys of a scenario file."""
    return "\n".join(
        map(
            struct_section,
            (
                Scenario,
                InitialService,
                InitialContribution,
                ContributionOverrides,
                PresencePattern,
                NetworkProfile,
                SiteSpec,
                VolumeWorkload,
            ),
        )
    )


def scenario_actions() -> str:
    """Return the table of the actions that a scenario can contain."""
    rows = []
    for kind in get_args(AnyAction):
        keys = ", ".join(
            f"{code(name)} ({type_name.removesuffix(' | None')})"
            + ("" if default in ("required", "`null`") else f" = {default}")
            for name, type_name, default in fields(kind)
            if name != "at_s"
        )
        text = re.sub(r"^An action (that|in which) ", "", collapse_whitespace(kind.__doc__))
        rows.append((code(kind.__struct_config__.tag), text[0].upper() + text[1:], keys))
    return table(("action", "description", "keys besides `at_s`"), rows)


def benchmark(name: str) -> str:
    """Return a benchmark's docstring, which describes its method."""
    doc = ast.get_docstring(ast.parse((ROOT / "benchmarks" / f"{name}.py").read_text("utf-8"))) or ""
    return f"{doc}\n"


def benchmark_parts() -> list[str]:
    return [f"benchmark {path.stem}" for path in sorted((ROOT / "benchmarks").glob("[a-z]*.py"))]


def add_new_benchmarks() -> None:
    """Append a section for each benchmark that has none yet. Its results are added by hand."""
    page = ROOT / "docs/reference/benchmarks.md"
    text = page.read_text("utf-8")
    for name in benchmark_parts():
        begin = f"<!-- generated: {name} -->"
        if begin not in text:
            text += f"\n## {name.partition(' ')[2]}\n\n{begin}\n<!-- end -->\n"
    page.write_text(text, "utf-8")


PARTS: dict[str, Callable[[], str]] = {
    "commands": command_line,
    "exit codes": exit_codes,
    "settings": lambda: settings_table(NodeSettings, words.SETTINGS),
    "settings peers": lambda: settings_table(BootstrapPeer, words.PEER),
    "settings public_gateway": lambda: settings_table(PublicGatewaySettings, words.PUBLIC_GATEWAY),
    "settings custom_environments": lambda: settings_table(CustomEnvironmentConfig, words.CUSTOM_ENVIRONMENT),
    "settings contribution": lambda: settings_table(Contribution, words.CONTRIBUTION),
    "colla.toml": lambda: settings_table(deploy_plan.CollaTomlSettings, words.PROJECT),
    "colla.toml limits": lambda: settings_table(deploy_plan.LimitsSettings, words.LIMITS),
    "colla.toml volume": lambda: settings_table(VolumeSettings, words.VOLUME),
    "colla.toml healthcheck": lambda: settings_table(deploy_plan.HealthSettings, words.HEALTHCHECK),
    "colla.toml jobs": lambda: settings_table(deploy_plan.JobSettings, words.JOB),
    "colla.toml python": lambda: settings_table(wheels.PythonSettings, words.PYTHON),
    "API calls": api_calls,
    "API types": api_types,
    "environment calls": lambda: environment_calls(protocol.CALLS),
    "environment types": lambda: environment_types(protocol),
    "specification types": specification_types,
    "workload API calls": lambda: environment_calls(workload_api.WORKLOAD_API_CALLS),
    "workload API types": lambda: environment_types(workload_api),
    "limits": limits_tables,
    "scenario keys": scenario_keys,
    "scenario actions": scenario_actions,
    "node events": node_events_table,
    "state machines": diagrams.render_state_machines,
}


def pages() -> list[Path]:
    return sorted(PAGES.glob("*.md"))


def render_part(name: str) -> str:
    """Return the text of one generated part. Raise `IncompleteReferenceError` if it cannot be generated."""
    if name.startswith("benchmark "):
        return benchmark(name.removeprefix("benchmark "))
    if name not in PARTS:
        raise IncompleteReferenceError(f"unknown generated part {name!r}")
    return PARTS[name]()


def regenerate(text: str) -> str:
    """Return the page with its generated parts brought up to date."""
    return REGION.sub(
        lambda region: f"{region['begin']}\n{render_part(region['name']).strip()}\n\n{region['end']}", text
    )


def main() -> int:
    parser = argparse.ArgumentParser(description="Write the generated parts of the reference pages.")
    parser.add_argument("--check", action="store_true", help="write nothing, and list what is out of date")
    options = parser.parse_args()
    if not options.check:
        add_new_benchmarks()
    used = [region["name"] for page in pages() for region in REGION.finditer(page.read_text("utf-8"))]
    problems = [
        f"no page has the part {name!r}: run `make docs`"
        for name in (*PARTS, *benchmark_parts())
        if name not in used
    ]
    for page in pages():
        text = page.read_text("utf-8")
        try:
            new = regenerate(text)
        except (IncompleteReferenceError, OSError) as error:
            problems.append(f"{page.relative_to(ROOT)}: {error}")
            continue
        if new != text and options.check:
            problems.append(f"{page.relative_to(ROOT)} is out of date: run `make docs`")
        elif new != text:
            page.write_text(new, "utf-8")
    if environment_openapi.OUTPUT_PATH.read_text("utf-8") != (document := environment_openapi.text()):
        if options.check:
            problems.append(
                f"{environment_openapi.OUTPUT_PATH.relative_to(ROOT)} is out of date: run `make docs`"
            )
        else:
            environment_openapi.OUTPUT_PATH.write_text(document, "utf-8")
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
