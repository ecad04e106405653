"""Validation and detachment of custom environments. The cluster tests attach a real one."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from colla.model.contribution import GIVES_NOTHING, Contribution
from colla.model.errors import CollaError
from colla.node.attached_programs import AttachedPrograms
from colla.node.group_folder import found_group
from colla.node.settings import AttachedProgram, KeptSettings


class Owner:
    """A node with a custom `lisp` environment, which records the environments that it contributes."""

    def __init__(self, home: Path) -> None:
        self.settings = KeptSettings(found_group(home, "choir", "hashing", "ana", "attic", GIVES_NOTHING))
        self.settings.change(programs=(AttachedProgram("lisp", ("/opt/lisp",)),))
        self.given: list[tuple[str, ...]] = []
        replicas: Any = SimpleNamespace(runtime_of=lambda kind: home / "run" / kind)
        self.programs = AttachedPrograms(self.settings, replicas, self.contribute)

    async def contribute(self, contribution: Contribution) -> None:
        self.given.append(contribution.environments)
        self.settings.change(contribution=contribution)


def test_only_kinds_that_something_here_runs_can_be_given(tmp_path: Path) -> None:
    owner = Owner(tmp_path)
    owner.programs.check_given(Contribution(environments=("static", "lisp")))
    with pytest.raises(CollaError, match="no environment 'cobol'"):
        owner.programs.check_given(Contribution(environments=("static", "cobol")))


async def test_a_program_that_is_detached_leaves_nothing(tmp_path: Path) -> None:
    owner = Owner(tmp_path)
    await owner.contribute(Contribution(environments=("static", "lisp")))
    (tmp_path / "run" / "lisp").mkdir(parents=True)
    await owner.programs.detach("lisp")
    assert owner.given[-1] == ("static",) and owner.settings.now.programs == ()
    assert not (tmp_path / "run" / "lisp").exists()
    with pytest.raises(CollaError, match="No environment 'lisp'"):
        await owner.programs.detach("lisp")


@pytest.mark.parametrize("command", [(), ("x\0",), ("x" * 5000,), ("x",) * 65])
async def test_what_starts_no_program_is_refused(tmp_path: Path, command: tuple[str, ...]) -> None:
    with pytest.raises(CollaError, match="no command"):
        await Owner(tmp_path).programs.attach(command)
