"""`make trace-diff` tells two versions apart by what their nodes do, and by nothing else."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec
import pytest

TOOLS = Path(__file__).parents[2] / "tools"


class Due(msgspec.Struct, frozen=True, tag=True):
    epoch: int


class OtherDue(msgspec.Struct, frozen=True, tag=True):
    serial: int
    round: int = 0


class Wake(msgspec.Struct, frozen=True, tag=True):
    at_s: float
    timer: Any


class Rouse(msgspec.Struct, frozen=True, tag=True):
    due_s: float
    timer: Any


class Offer(msgspec.Struct, frozen=True, tag=True, array_like=True):
    service: bytes


class Proposal(msgspec.Struct, frozen=True, tag="Offer", array_like=True):
    service: bytes


@pytest.fixture
def digest(monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """The hash of a run in which a node asked for these effects."""
    monkeypatch.syspath_prepend(str(TOOLS))
    recorder: ModuleType = importlib.import_module("recorder")

    def of(*effects: Any) -> str:
        recording = recorder.Recording(None)
        recording.add(object(), None, 1.0, list(effects))
        return str(recording.digest)

    return of


def test_names_do_not_count_and_what_a_timer_carries_neither(digest: Callable[..., str]) -> None:
    assert digest(Wake(1.0, Due(3)), Offer(b"a")) == digest(Rouse(1.0, OtherDue(4)), Proposal(b"a"))


def test_values_their_order_and_the_tags_of_messages_count(digest: Callable[..., str]) -> None:
    runs = [
        digest(Wake(1.0, Due(3)), Offer(b"a")),
        digest(Wake(1.1, Due(3)), Offer(b"a")),
        digest(Offer(b"a"), Wake(1.0, Due(3))),
        digest(Wake(1.0, Due(3)), Offer(b"b")),
        digest(
            Wake(1.0, Due(3)), msgspec.defstruct("Bid", [("service", bytes)], tag=True, array_like=True)(b"a")
        ),
        digest(Wake(1.0, Due(3)), Rouse(1.0, Due(3))),
        digest(Wake(1.0, Due(3)), Wake(1.0, Due(3))),
    ]
    assert len(set(runs)) == len(runs)


def test_the_recorder_finds_its_way_here_and_a_run_is_the_same_in_every_process(root: Path) -> None:
    answers = [
        subprocess.run(
            [sys.executable, str(TOOLS / "recorder.py"), str(root)],
            input="chaos/5\n",
            capture_output=True,
            text=True,
            check=True,
            env={**os.environ, "PYTHONPATH": f"{root}/src{os.pathsep}{root}", "PYTHONHASHSEED": seed},
        ).stdout
        for seed in ("1", "2")
    ]
    assert answers[0] == answers[1]
    assert answers[0].endswith("\tconsistent\n")
