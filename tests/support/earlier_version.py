"""Runs nodes of an earlier commit, which is taken from this checkout's Git history."""

from __future__ import annotations

import io
import subprocess
import sysconfig
import tarfile
import venv
from pathlib import Path

from real_nodes import RealNode

EARLIER_COMMIT = "f3622809"
"""The oldest commit whose nodes must work in a group with the current version."""
ROOT = Path(__file__).resolve().parents[2]
PREPARE_NODE = """
import sys
from pathlib import Path
from colla.model.contribution import full_contribution
from colla.node.group_directory import create_group, prepare_join

home, name, join_token = Path(sys.argv[1]), sys.argv[2], sys.stdin.read()
rest = ("anna", name, full_contribution(2.0, 2**30, 2**30, ("static", "process")), 0, 0, False)
print(prepare_join(home, join_token, *rest) if join_token else create_group(home, "circle", "hashing", *rest))
"""


def install_earlier_version(directory: Path) -> str:
    """Create a virtual environment with the earlier colla and the current dependencies.

    Returns:
        The path of its Python interpreter.

    Raises:
        AssertionError: The checkout lacks the commit, as a shallow clone does.
    """
    archive = subprocess.run(["git", "archive", f"{EARLIER_COMMIT}:src"], cwd=ROOT, capture_output=True)
    assert archive.returncode == 0, f"Run `git fetch --unshallow` to get {EARLIER_COMMIT}: {archive.stderr!r}"
    venv.create(directory, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(directory)}))
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(packages, filter="data")
    # Python does not read the .pth files of a directory that is added this way, so the current colla stays
    # out of reach.
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return str(directory / "bin" / "python")


def prepare_earlier_node(node: RealNode, python: str, join_token: str = "") -> None:
    """Let the earlier version write the node's data directory, and run that version from now on.

    Without a join token, the node creates a group.
    """
    node.python = python
    command = [python, "-c", PREPARE_NODE, str(node.home), node.name]
    node.directory = Path(subprocess.check_output(command, input=join_token, text=True).strip())
