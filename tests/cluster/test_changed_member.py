"""A Byzantine member gets no access to a restricted service, and cannot stop an unrestricted one."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import changed_node
import pytest
from computers import Computer, deploy, everything, located, make_group, page, sees
from msgspec.structs import replace
from patience import eventually

from colla.client import types
from colla.core.contract.codec import Message
from colla.core.services import messages
from colla.model.contribution import AgentKind
from colla.model.errors import CollaError
from colla.model.location import TERM_MAX, Ballot, Location

pytestmark = pytest.mark.cluster


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[tuple[Computer, Computer]]:
    """Yield Anna's honest node and Eve's Byzantine node, which has no dispatcher."""
    (owner,) = await make_group(tmp_path, "hashing", 1, ("static", "process"))
    liar = Computer(tmp_path, "den")
    try:
        invited = await owner.ask(lambda client: client.invite(types.InviteRequest()))
        gives = replace(everything(("static", "process")), agents=(AgentKind.USER, AgentKind.EXECUTOR))
        liar.prepare(invited.ticket, gives, member="eve")
        liar.prefix = [
            "sh",
            "-c",
            'exec "$0" "$1" "$2"',
            sys.executable,
            changed_node.__file__,
            str(liar.folder),
        ]
        await liar.up()
        for computer in (owner, liar):
            await eventually(lambda one=computer: sees(one, 2), "they see each other")
        yield owner, liar
    finally:
        owner.unplug()
        liar.unplug()


async def colla(computer: Computer, *words: str) -> str:
    command = [sys.executable, "-m", "colla", *words, "--home", str(computer.home)]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


async def lie(liar: Computer, *lies: Message) -> None:
    """Send forged messages, and wait until a later write of the attacker has reached the other node."""
    path = changed_node.tell(liar.folder, lies)

    async def heard() -> bool:
        return not path.exists() and (await liar.ask(lambda client: client.publish("lies", 1))).copies == 2

    await eventually(heard, "the lies are told")


async def told(computer: Computer, kind: str) -> list[str]:
    async with computer.client() as client:
        return [event.text for event in (await client.events()).events if event.kind == kind]


async def runs_on(computer: Computer, name: str, *computers: str) -> bool:
    return sorted(await located(computer, name)) == sorted(computers)


async def ids(owner: Computer, liar: Computer, name: str) -> tuple[bytes, bytes]:
    """Return the service's id and the attacker's node id."""
    service, node = (
        await owner.ask(lambda client: client.service(name)),
        await liar.ask(lambda client: client.node()),
    )
    return bytes.fromhex(service.id), bytes.fromhex(node.node)


def site(base: Path) -> Path:
    (base / "shop").mkdir()
    (base / "shop" / "index.html").write_text("open")
    return base / "shop"


async def test_only_whom_the_owner_names_gets_a_service(
    tmp_path: Path, pair: tuple[Computer, Computer]
) -> None:
    owner, liar = pair
    folder = site(tmp_path)
    settings = (
        'command = "python3 -m http.server -b 127.0.0.1 $PORT"\nsecrets = ["PASSWORD"]\nruns_on = ["mine"]\n'
    )
    (folder / "colla.toml").write_text(settings)
    await colla(owner, "deploy", str(folder), "--replicas", "2")
    await owner.ask(lambda client: client.set_secrets("shop", {"PASSWORD": "one"}))
    await eventually(lambda: runs_on(owner, "shop", "home1"), "it runs at its owner's")
    shop, den = await ids(owner, liar, "shop")
    entry = messages.MasteryEntry(shop, Ballot(1, 2**30, 2**64 - 1, den))
    await lie(
        liar,
        messages.Claim(shop, entry.ballot, 64),
        messages.MasterDelta((entry,), False, False),
        messages.Located(shop, den, (Location(shop, b"r" * 16, den),), True),
    )
    assert await eventually(lambda: page(owner, "shop"), "it answers") == "open"
    why = await owner.ask(lambda client: client.why("shop"))
    assert why.master == "home1" and why.term < 2**30
    assert await told(owner, "secret_keys_shared") == []

    await owner.ask(lambda client: client.delegate("shop", ["eve"]))
    with pytest.raises(CollaError) as refused:
        await liar.ask(lambda client: client.runs_on("shop", ["any"]))
    assert refused.value.code == "not_owner"
    assert "node:den" in await colla(owner, "service", "allow", "shop", "node:den")
    given = await eventually(lambda: told(liar, "secret_keys_shared"), "the group is told")
    assert given == ["shop: home1 gave den, chosen by home1, the keys of PASSWORD"]

    await owner.ask(lambda client: client.contribute(replace(everything(), agents=(AgentKind.USER,))))
    assert "is a dispatcher" in await colla(owner, "deploy", str(folder))


@pytest.mark.extended
async def test_one_lie_ends_no_service(tmp_path: Path, pair: tuple[Computer, Computer]) -> None:
    owner, liar = pair
    await deploy(owner, site(tmp_path), "shop", 1)
    await eventually(lambda: page(owner, "shop"), "it answers")
    shop, den = await ids(owner, liar, "shop")
    await lie(liar, messages.Claim(shop, Ballot(1, TERM_MAX, 2**64 - 1, den), 64))
    await owner.ask(lambda client: client.scale("shop", 2))
    await eventually(lambda: runs_on(owner, "shop", "home1", "den"), "it has a master that looks after it")
    (text,) = await eventually(lambda: told(owner, "reactivated"), "the group is told")
    assert f"den of eve claimed term {TERM_MAX}" in text
