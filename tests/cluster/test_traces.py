"""Actions in a group appear in the audit log, and join tokens stay out of the process list."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest
from computers import MARK, Computer, deploy, everything, located
from msgspec.structs import replace
from patience import eventually

from colla.client import types

pytestmark = [pytest.mark.extended, pytest.mark.cluster]


@pytest.fixture
async def two(tmp_path: Path) -> AsyncIterator[tuple[Computer, Computer]]:
    attic, cellar = Computer(tmp_path, "attic"), Computer(tmp_path, "cellar")
    attic.found("circle", "hashing", everything(()))
    await attic.up()
    yield attic, cellar
    attic.unplug()
    cellar.unplug()


async def shell(computer: Computer, line: str) -> str:
    """Run a shell command line for this node, and return its output."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"PATH": path, "COLLA_HOME": str(computer.home), MARK: str(computer.home)}
    done = await asyncio.to_thread(subprocess.run, "sh", input=line, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


async def test_the_line_of_an_invitation_shows_its_ticket_to_no_other_user(
    two: tuple[Computer, Computer],
) -> None:
    attic, cellar = two
    (line,) = [line for line in (await shell(attic, "colla invite")).splitlines() if "colla1" in line]
    joining = asyncio.create_task(
        shell(cellar, f"{line} --member ben --no-lan --gateway-port 0 --timeout 600")
    )
    seen: set[str] = set()
    while not joining.done():
        seen |= {" ".join(one.info["cmdline"] or ()) for one in psutil.process_iter(["cmdline"])}
        await asyncio.wait([joining], timeout=0.3)
    assert "in the group circle (member: ben)" in joining.result()
    assert any("colla join" in words for words in seen)
    assert not [words for words in seen if max(line.split(), key=len) in words]


async def test_who_came_what_they_got_and_what_was_run(
    tmp_path: Path, two: tuple[Computer, Computer]
) -> None:
    attic, cellar = two
    invited = await attic.ask(lambda client: client.invite(types.InviteRequest()))
    cellar.prepare(invited.ticket, replace(everything(("process",)), exec=True))
    await cellar.up()
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "run").write_text("exec python3 -m http.server --bind 127.0.0.1 $PORT")
    more = {"environment": "process", "command": ("sh", "run"), "secrets": ("PASSWORD",)}
    await deploy(attic, tmp_path / "app", "shop", 1, **more)
    await attic.ask(lambda client: client.set_secrets("shop", {"PASSWORD": "first"}))
    await eventually(lambda: located(attic, "shop"), "it runs")
    async with attic.client() as anna, cellar.client() as ben:
        assert [line async for line in anna.exec("shop", ("echo", "private"))][-1].code == 0
        assert "exec" in [event.kind for event in (await ben.events()).events]
        assert any("echo private" in line.text for line in await ben.audit())

        async def heard() -> bool:
            return any(line.kind == "exec" for line in await anna.audit())

        await eventually(heard, "the others hear of it")
        await anna.give_role("ben", "guest")
        assert "colla secret set shop PASSWORD" in await shell(attic, "colla member rm ben --yes")
        assert any("colla secret set shop" in text for text in (await anna.status()).warnings)
        await anna.set_secrets("shop", {"PASSWORD": "second"})
        assert not any("colla secret set" in text for text in (await anna.status()).warnings)

    audit = await shell(attic, "colla group audit")
    told = (
        "let ben in",
        "invited by anna",
        "secret_keys_shared",
        "on cellar: echo",
        "made ben guest",
        "removed ben",
    )
    assert [words for words in told if words not in audit] == [] and "private" not in audit, audit
