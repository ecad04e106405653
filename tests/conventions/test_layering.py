"""Imports respect the layers of ARCHITECTURE.md, and the core depends only on its arguments."""

from __future__ import annotations

import ast
import functools
import graphlib
import subprocess
import sys
from pathlib import Path
from typing import Any

import purity
import pytest


def test_imports_respect_layers(root: Path) -> None:
    command = [str(Path(sys.executable).with_name("lint-imports")), "--no-cache", "--no-logo"]
    linted = subprocess.run(command, cwd=root, capture_output=True, text=True)
    assert linted.returncode == 0, linted.stdout + linted.stderr


def find_imports(tree: ast.Module, modules: dict[str, ast.Module]) -> list[str]:
    """Return the project modules that a module imports, including type-only and function-level imports."""
    found: dict[str, None] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found.update(dict.fromkeys(alias.name for alias in node.names))
        elif isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                inner = f"{node.module}.{alias.name}"
                found[inner if inner in modules else node.module] = None
    return [name for name in found if name in modules]


@pytest.fixture(scope="module")
def modules(root: Path) -> dict[str, ast.Module]:
    files = [*(root / "src").rglob("*.py"), *(root / "lab").rglob("*.py")]
    names = {file: file.relative_to(root).with_suffix("").as_posix().removeprefix("src/") for file in files}
    return {
        name.replace("/", ".").removesuffix(".__init__"): ast.parse(file.read_text("utf-8"))
        for file, name in names.items()
    }


@pytest.mark.extended
def test_no_module_decodes_with_unpatched_msgspec(modules: dict[str, ast.Module]) -> None:
    """Importing `colla.model` replaces the functions that crash in threads (see `msgspec_patches.py`)."""
    patched = {"convert", "decode", "Decoder"}

    @functools.cache
    def imports_model(name: str) -> bool:
        statements = [node for node in modules[name].body if isinstance(node, ast.Import | ast.ImportFrom)]
        imported = find_imports(ast.Module(statements, []), modules)
        return name.startswith("colla.model") or any(map(imports_model, set(imported) - {name}))

    for name, tree in modules.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("msgspec"):
                assert not patched & {alias.name for alias in node.names}, f"{name}:{node.lineno}"
            elif isinstance(node, ast.Attribute) and node.attr in patched and name != "colla.msgspec_patches":
                assert not ast.unparse(node).startswith("msgspec.") or imports_model(name), name


@pytest.mark.extended
def test_there_are_no_import_cycles(modules: dict[str, ast.Module]) -> None:
    """Without cycles, a reader can study every module after its dependencies."""
    graph = {
        name: [other for other in find_imports(tree, modules) if other != name]
        for name, tree in modules.items()
    }
    assert len(graph) > 100
    graphlib.TopologicalSorter(graph).prepare()  # Raises `CycleError` with the modules of a cycle.


def test_core_uses_no_ambient_state(core_sources: list[Any]) -> None:
    assert core_sources
    found = [f"{s.path}:{line}: {what}" for s in core_sources for line, what in purity.ambient_use(s.tree)]
    assert not found, "\n".join(found)


def test_the_core_iterates_over_no_set(core_sources: list[Any]) -> None:
    attributes = purity.set_attributes(source.tree for source in core_sources)
    found = [
        f"{source.path}:{line}: {what}"
        for source in core_sources
        for line, what in purity.set_iteration(source.tree, attributes)
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    "code",
    [
        "import asyncio",
        "import os.path",
        "from time import monotonic",
        "from random import choice",
        "import random\nrandom.shuffle(x)",
        "rng = Random()",
        "from datetime import datetime\ndatetime.now()",
        "print(1)",
        "def f():\n    import socket",
    ],
)
def test_impure_code_is_flagged(code: str) -> None:
    assert list(purity.ambient_use(ast.parse(code)))


@pytest.mark.parametrize(
    "code",
    [
        "from random import Random",
        "rng.shuffle(x)",
        "Random(3)",
        "from urllib.parse import quote",
        "from colla.core.contract.time import Instant",
    ],
)
def test_pure_code_is_not_flagged(code: str) -> None:
    assert not list(purity.ambient_use(ast.parse(code)))


@pytest.mark.parametrize(
    "code",
    [
        "for x in {1, 2}: pass",
        "s = set(y)\nz = [x for x in s]",
        "def f(s: frozenset[int]):\n    return list(s)",
        "def f(s: set[bytes]):\n    for x in s: pass",
        "for x in a.keys() & b.keys(): pass",
        "z = ','.join({x for x in y})",
        "s = set(y) - {1}\nf(*s)",
        "s: set[int] = g()\ns.pop()",
        "class C:\n    live: set[int]\n    def f(self):\n        return {x: 1 for x in self.live}",
    ],
)
def test_iteration_over_a_set_is_found(code: str) -> None:
    tree = ast.parse(code)
    assert list(purity.set_iteration(tree, purity.set_attributes([tree])))


@pytest.mark.parametrize(
    "code",
    [
        "s = set(y)\nfor x in sorted(s): pass",
        "s = {1}\nz = any(x > 0 for x in s)",
        "s = {1}\nz = 1 in s",
        "for x in {'a': 1}: pass",
        "def f(d: dict[int, int]):\n    return list(d)",
        "s = {x for x in {1, 2}}",
    ],
)
def test_order_independent_set_use_is_not_flagged(code: str) -> None:
    tree = ast.parse(code)
    assert not list(purity.set_iteration(tree, purity.set_attributes([tree])))
