"""A user creates a group interactively and deploys a site, on a machine that blocks bubblewrap like
Ubuntu.
"""

from __future__ import annotations

import asyncio
import os
import pty
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from computers import MARK, Computer, page
from patience import eventually

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not shutil.which("bwrap"), reason="bubblewrap is not installed"),
]

FORBIDDEN = '#!/bin/sh\necho "bwrap: setting up uid map: Permission denied" >&2\nexit 1\n'


def colla(computer: Computer, *words: str) -> str:
    """Run a command on a terminal, press Enter at every prompt, and return its standard error."""
    base = computer.home.parent
    env = {
        "PATH": f"{base}:{os.environ['PATH']}",
        "HOME": str(base),
        "FORCE_COLOR": "1",
        MARK: str(computer.home),
    }
    keys, terminal = pty.openpty()
    with os.fdopen(keys, "wb", 0) as typing, os.fdopen(terminal) as stdin:
        typing.write(b"\n\n")
        command = [sys.executable, "-m", "colla", *words, "--home", str(computer.home)]
        done = subprocess.run(command, stdin=stdin, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stderr


async def test_from_nothing_to_a_site(tmp_path: Path) -> None:
    (bwrap := tmp_path / "bwrap").write_text(FORBIDDEN)
    bwrap.chmod(0o755)
    (site := tmp_path / "site").mkdir()
    (site / "index.html").write_text("hello")
    attic = Computer(tmp_path, "attic")
    attic.folder = attic.home / "choir"

    async def runs_programs() -> bool:
        reports = await attic.ask(lambda client: client.environments())
        return any(one.isolation == "bubblewrap" for one in reports)

    try:
        said = await asyncio.to_thread(
            colla, attic, "group", "create", "choir", "--no-lan", "--gateway-port", "0"
        )
        assert (
            "What should this node contribute" in said and "sudo sh -c" in said and "apparmor_parser" in said
        )
        assert "process" not in (await attic.ask(lambda client: client.node())).contribution.environments
        bwrap.unlink()
        assert "warning" not in await asyncio.to_thread(colla, attic, "deploy", str(site))
        assert await page(attic, "site") == "hello"
        assert "warning" not in await asyncio.to_thread(colla, attic, "status")
        await eventually(runs_programs)
    finally:
        attic.unplug()
