"""An invite's install command downloads exactly the inviter's bundle, and works only for the invitee.

The bundle here is a script that prints its input. `make bundle-test` tests the real one.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest
from computers import Computer, everything
from namespaces import INTERNET, Network
from patience import eventually

from colla.client import types
from colla.client.bundle import invitation_line, write_invitation
from colla.node.bundle_door import WAITING_MAX
from colla.node.group_folder import ticket_in
from colla.node.settings import KeptSettings

FETCHERS = [name for name in ("wget", "curl") if shutil.which(name)]
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not FETCHERS, reason="neither wget nor curl is installed"),
]


@pytest.fixture(autouse=True)
def bundle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    file = tmp_path / "colla.sh"
    file.write_text('#!/bin/sh\n# needs: a shell\nread -r piped; echo "$* $piped$colla_ticket"\n')
    monkeypatch.setenv("COLLA_BUNDLE", str(file))
    return file


async def paste(line: str, prefix: Sequence[str] = (), path: Path | None = None) -> str:
    env = {"PATH": str(path or os.environ["PATH"])}
    done = await asyncio.to_thread(
        subprocess.run, [*prefix, "sh"], input=line, env=env, capture_output=True, text=True
    )
    return done.stdout.strip() if done.returncode == 0 else done.stderr


async def invite(computer: Computer) -> tuple[str, types.InstallReport]:
    answer = await computer.ask(lambda client: client.invite(types.InviteRequest()))
    assert answer.install is not None
    return answer.ticket, answer.install


async def knock(port: int) -> bytes | None:
    """Return the response to a request without a valid path, or None if nothing is listening."""
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /0123456789abcdef0123 HTTP/1.0\r\n\r\n")
        told = await reader.read()
    except ConnectionError:
        return None
    writer.close()
    return told


async def test_the_line_runs_the_bundle_while_its_ticket_is_open(tmp_path: Path) -> None:
    attic = Computer(tmp_path, "attic")
    attic.found("circle", "hashing", everything(()))

    async def closed() -> bool:
        return await knock(port) is None

    async def revoke(which: int) -> None:
        async with attic.client() as client:
            await client.revoke_ticket((await client.tickets())[which].id)

    try:
        port = (await attic.up()).port
        assert await closed()
        ticket, install = await invite(attic)
        assert install.needs == "a shell" and ticket_in([install.line]) == ticket
        assert install.line.startswith(f"echo {ticket} | ") and install.line.count(ticket) == 1
        assert await knock(port) == b""
        silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(WAITING_MAX + 5)]
        for fetcher in FETCHERS:
            (only := tmp_path / fetcher).mkdir()
            for name in (fetcher, "sh", "mktemp", "rm", "head", "sha256sum"):
                (only / name).symlink_to(shutil.which(name))
            assert (
                await paste(f"{install.line} --contribute all", path=only)
                == f"join --contribute all {ticket}"
            )
        for _, writer in silent:
            writer.close()
        assert "did not come" in await paste(re.sub(r"\b[0-9a-f]{64}\b", "0" * 64, install.line))

        other, other_install = await invite(attic)
        await revoke(0)
        assert "did not come" in await paste(install.line)
        assert await paste(other_install.line) == f"join {other}"
        await revoke(1)
        await eventually(closed, "the door is closed")
    finally:
        attic.unplug()


@pytest.mark.partition
@pytest.mark.nat
async def test_a_home_whose_router_opens_serves_for_one_that_is_hidden_and_off(tmp_path: Path) -> None:
    with Network(INTERNET) as network:
        kind = network.add_home("kind")
        attic = Computer(tmp_path, "attic", [*kind.add("attic"), "env", "COLLA_PORT_MAPPING=on"])
        kind.answers(network.addresses["kind"], "PCP")
        cellar = Computer(tmp_path, "cellar", network.add_home("plain").add("cellar"))
        friend = network.add("friend")

        async def far(computer: Computer) -> tuple[str, str] | None:
            ticket, install = await invite(computer)
            return (ticket, install.line) if install.anywhere else None

        try:
            attic.found("circle", "hashing", everything(()))
            KeptSettings(attic.folder).change(router=True)
            await attic.up()
            ticket, line = await eventually(lambda: far(attic), "the router has agreed")
            assert await paste(line, friend) == f"join {ticket}"
            cellar.prepare(ticket, everything(()))
            await cellar.up()
            ticket, line = await eventually(lambda: far(cellar), "attic serves for cellar")
            cellar.unplug()
            assert await paste(line, friend) == f"join {ticket}"
            assert kind.opened() == 2
            async with attic.client() as client:
                for one in await client.tickets():
                    if one.fate == "open":
                        await client.revoke_ticket(one.id)
            await eventually(
                lambda: asyncio.to_thread(lambda: kind.opened() == 1), "only the UDP port is open"
            )
        finally:
            attic.unplug()
            cellar.unplug()


def test_no_address_says_anything_to_the_shell() -> None:
    line = invitation_line(
        "colla1abc", ["a;reboot:1", "$(reboot):1", "a:1\nreboot", "a.example:7"], "0", "0", 1
    )
    assert "for a in a.example:7;" in line


async def test_the_file_is_its_owners_alone_and_replaces_none(tmp_path: Path, bundle: Path) -> None:
    files = {ticket: write_invitation(tmp_path, "club", ticket, bundle) for ticket in ("colla1a", "colla1c")}
    for ticket, file in files.items():
        assert file.stat().st_mode & 0o077 == 0 and await paste(f"sh {file}") == ticket
