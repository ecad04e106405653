"""Tests for the call path recorder, and for the call paths that ARCHITECTURE.md describes."""

from __future__ import annotations

import gc
import importlib
import inspect
import re
from pathlib import Path
from types import ModuleType

import pytest

from colla.node.links.endpoint import install_finalizer_thread


@pytest.fixture
def tool(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "tools"))
    return importlib.import_module("call_paths")


@pytest.mark.extended
def test_repair_call_path_is_recorded(tool: ModuleType, capsys: pytest.CaptureFixture[str]) -> None:
    files = tool.list_files("repair")
    # The path runs from the agents' entry point to the placement decision, and excludes the simulator.
    agents, placement = (
        str(Path(inspect.getfile(tool.find_definition(name))).relative_to(tool.PACKAGE))
        for name in (tool.AGENTS, "ReconcileInput")
    )
    assert files[0] == agents and placement in files and all((tool.PACKAGE / name).exists() for name in files)
    assert tool.main(["repair", "--max-files", str(len(files))]) == 0
    text = capsys.readouterr().out.splitlines()
    assert [line.partition(":")[0] for line in text[:-1]] == files
    assert tool.main(["repair", "--max-files", str(len(files) - 1)]) == 1


def test_garbage_collector_callbacks_are_not_recorded(tool: ModuleType) -> None:
    """Regression: a collection inside the HTTP server sometimes added a file to the deploy call path."""
    install_finalizer_thread()
    recorder = tool.CallRecorder()
    recorder.start()
    recorder.enabled = True
    exec(compile("collect(0)", tool.REQUEST_HANDLER, "exec"), {"collect": gc.collect})
    recorder.stop()
    assert recorder.handlers == []


ARCHITECTURE = (Path(__file__).parents[2] / "ARCHITECTURE.md").read_text("utf-8")
FILES = re.compile(r"`([a-z_/]+\.py)`")


@pytest.mark.parametrize(
    ("operation", "files_max"), [("repair", 15), pytest.param("deploy", 56, marks=pytest.mark.cluster)]
)
def test_architecture_describes_the_call_path(tool: ModuleType, operation: str, files_max: int) -> None:
    """The description has at most ten steps and names only files on the path, which has a bounded length."""
    text = (
        ARCHITECTURE.partition(f"## The path of a {operation}")[2]
        .partition("\n## ")[0]
        .partition("\n`tools")[0]
    )
    files = tool.list_files(operation)
    assert FILES.findall(text)
    assert [name for name in FILES.findall(text) if name not in files] == []
    assert sum(1 for line in text.splitlines() if re.match(r"\d+\. ", line)) <= 10
    assert len(files) <= files_max


def test_the_architecture_names_files_that_exist(tool: ModuleType) -> None:
    named = re.findall(
        r"`((?:api|capture|client|cli|core|dashboard|environments|gateway|model|node)/[a-z_/]*(?:\.py)?)`",
        ARCHITECTURE,
    )
    assert len(named) > 20
    assert [name for name in named if not (tool.PACKAGE / name).exists()] == []


def test_unknown_name_is_reported(tool: ModuleType) -> None:
    with pytest.raises(LookupError, match="NobodyIsCalledThis is defined in no module"):
        tool.find_definition("NobodyIsCalledThis")
