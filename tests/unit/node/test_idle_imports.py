"""An idle node stays small because it loads libraries compactly, and only when a feature needs them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import certifi
import pytest

from colla.api.paths import NODE_MODULE_ARGUMENTS
from colla.node.api import ROUTES
from colla.node.api.routes import build_openapi_document

REPORT = """
import json, os, sys, colla.{package}.__main__
modules = list(sys.modules)
from aiohttp import connector
loaded = connector._SSL_CONTEXT_VERIFIED.cert_store_stats()["x509"]
print(json.dumps([modules, loaded, os.environ["SSL_CERT_FILE"]]))
"""
ON_DEMAND = (
    "acme", "apprise", "certifi", "colla.client.client", "cronsim", "difflib", "dns", "importlib.metadata",
    "kr8s", "prometheus_client", "rich", "tarfile", "typer", "yaml", "zstandard",
)  # fmt: skip


@pytest.mark.parametrize("package", ["node", "environments"])
def test_start_loads_no_optional_library_and_no_certificate(package: str) -> None:
    line = [sys.executable, "-c", REPORT.format(package=package)]
    output = subprocess.check_output(line, env=os.environ | {"SSL_CERT_FILE": certifi.where()})
    modules, certificates, configured = json.loads(output)
    assert [name for name in ON_DEMAND if name in modules] == []
    assert certificates == 0
    assert configured == certifi.where()


COMPACTED = """
import colla.node.__main__, json, os, sys
from aiohttp import web
from colla.node.api import ROUTES
from colla.node.api.routes import build_openapi_document
from colla.node.daemon import NodeDaemon
try:
    web.Response(body=b"").write_eof(b"more").send(None)
except AssertionError:
    has_assertions = True
documented = (NodeDaemon, NodeDaemon.run, colla.node.daemon, web.run_app)
print(json.dumps({
    "docstrings": sorted({each.__doc__ for each in documented}),
    "annotations": [NodeDaemon.run.__annotations__, web.run_app.__annotations__],
    "extensions": [
        name for name, module in sys.modules.items()
        if name.startswith(("zeroconf", "frozenlist")) and not module.__file__.endswith(".py")
    ],
    "variables": [name for name in ("SSL_CERT_FILE", "FROZENLIST_NO_EXTENSIONS") if name in os.environ],
    "has_assertions": has_assertions,
    "openapi": build_openapi_document(ROUTES),
}))
"""


def test_compact_imports_change_nothing_but_docstrings_and_annotations() -> None:
    variables = {name: value for name, value in os.environ.items() if name != "SSL_CERT_FILE"}
    report = json.loads(subprocess.check_output([sys.executable, "-c", COMPACTED], env=variables))
    assert report.pop("openapi") == json.loads(json.dumps(build_openapi_document(ROUTES)))
    assert report == {
        "docstrings": ["This docstring was not loaded, to save memory."],
        "annotations": [{}, {}],
        "extensions": [],
        "variables": [],
        "has_assertions": True,
    }


USED_CONSTANTS = '''
from colla.compact_imports import DOCSTRING_PLACEHOLDER, remove_docstrings
source = """
"module"
also = "module"
class Named:
    "named"
    name = "named"
class Documented:
    "documented"
    name = "other"
def returns():
    "same"
    return "same"
def undocumented():
    return ["first" for _ in range(1)], (lambda: "second")()
"""
exec(remove_docstrings(compile(source, "source", "exec")), names := {})
assert names["Documented"].__doc__ == DOCSTRING_PLACEHOLDER and names["Documented"].name == "other"
assert (names["also"], names["Named"].name, names["returns"]()) == ("module", "named", "same")
assert names["undocumented"]() == (["first"], "second") and names["undocumented"].__doc__ is None
'''


def test_docstring_is_kept_if_the_code_uses_the_same_constant() -> None:
    subprocess.run([sys.executable, "-c", USED_CONSTANTS], check=True)


REPLACED_CONSTANTS = """
import dis, sys, types, colla.node.__main__
from importlib.machinery import SourceFileLoader
from colla.compact_imports import DOCSTRING_PLACEHOLDER, remove_docstrings
replaced = 0
for name, module in list(sys.modules.items()):
    if str(getattr(module, "__file__", "")).endswith(".py") and name != "__main__":
        pending = [remove_docstrings(SourceFileLoader(name, module.__file__).get_code(name))]
        for code in pending:
            pending += [each for each in code.co_consts if isinstance(each, types.CodeType)]
            if DOCSTRING_PLACEHOLDER in code.co_consts and name != "colla.compact_imports":
                replaced += 1
                instructions = list(dis.get_instructions(code))
                for one, following in zip(instructions, [*instructions[1:], instructions[0]]):
                    assert one.argval != DOCSTRING_PLACEHOLDER or following.argval == "__doc__", code
assert replaced > 1000
"""


@pytest.mark.extended
def test_no_code_of_a_node_reads_a_replaced_constant() -> None:
    subprocess.run([sys.executable, "-c", REPLACED_CONSTANTS], check=True)


def test_node_imports_nothing_from_the_working_directory(tmp_path: Path) -> None:
    (tmp_path / "argparse.py").write_text("raise SystemExit(9)")
    subprocess.run([sys.executable, *NODE_MODULE_ARGUMENTS, "--help"], cwd=tmp_path, check=True)
