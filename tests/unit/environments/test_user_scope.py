"""An environment without its own cgroup requests a systemd user scope. A script fakes `systemd-run`."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
from pathlib import Path
from colla.environments.cgroups import enter_user_scope
enter_user_scope(Path("groups"), Path("own"))
print("goes on")
"""
GRANTS = 'while [ "$1" != -- ]; do shift; done; shift; echo 0::/scope > own; exec "$@"'


@pytest.mark.parametrize(("script", "entered"), [(GRANTS, True), ("exit 1", False)])
def test_environment_continues_once_with_or_without_a_scope(
    tmp_path: Path, script: str, entered: bool
) -> None:
    (tmp_path / "groups/scope").mkdir(parents=True)
    (tmp_path / "groups/cgroup.controllers").touch()
    (tmp_path / "own").write_text("0::/of/somebody/else\n")
    (tmp_path / "systemd-run").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "systemd-run").chmod(0o755)
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    said = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=env, text=True)
    assert said == "goes on\n"
    assert (tmp_path / "groups/scope/environment/cgroup.procs").exists() == entered
