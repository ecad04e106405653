"""On real nodes, a service's keys are private, and no member exceeds its share of a node."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from computers import Computer, deploy, everything, located, sees
from msgspec.structs import replace
from patience import eventually

from colla.client import types
from colla.model.contribution import GIVES_NOTHING, Contribution
from colla.model.errors import CollaError
from colla.model.service import Limits, RunsOn
from colla.node.settings import read_settings

pytestmark = [pytest.mark.extended, pytest.mark.cluster]
sandboxed = pytest.mark.skipif(shutil.which("bwrap") is None, reason="bubblewrap is not installed")

NAMES = 3
FEW_NAMES = f"""
import functools, runpy, sys
from colla.core.contract.bounds import Config, QuotaConfig
from colla.node import real_node
real_node.Config = functools.partial(Config, quotas=QuotaConfig(names={NAMES}))
sys.argv = sys.argv[:2]
runpy.run_module("colla.node", run_name="__main__")
"""
APP = """
import http.client, http.server, os, socket
class Door(http.client.HTTPConnection):
    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(os.environ["COLLA_GROUP_SOCKET"])
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        door, token = Door("group"), {"X-Colla-Token": os.environ["COLLA_GROUP_TOKEN"]}
        door.request("PUT" if content else "GET", "/v1/group/keys" + self.path, content, token)
        answer = door.getresponse()
        body = b"%d " % answer.status + answer.read()
        self.send_response(200); self.send_header("Content-Length", str(len(body))); self.end_headers()
        self.wfile.write(body)
http.server.ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""


class Group:
    """A group whose nodes are named after their members and have a quota of `NAMES` object names."""

    def __init__(self, base: Path) -> None:
        self.base = base
        self.computers: list[Computer] = []
        self.app = base / "app"
        self.app.mkdir()
        (self.app / "app.py").write_text(APP)

    async def add(
        self, name: str, gives: Contribution, inviter: Computer | None = None, **how: Any
    ) -> Computer:
        computer = Computer(self.base, name)
        if inviter is None:
            computer.found("circle", "hashing", gives, name)
        else:
            answer = await inviter.ask(lambda client: client.invite(types.InviteRequest(**how)))
            computer.prepare(answer.ticket, gives, name)
        computer.prefix = [sys.executable, "-c", FEW_NAMES, str(computer.folder)]
        self.computers.append(computer)
        await computer.up()
        await eventually(lambda: sees(computer, len(self.computers)), f"{name} sees all")
        return computer

    async def run(self, owner: Computer, **more: Any) -> str:
        """Deploy the program, and return the prefix of its object names."""
        written = await deploy(
            owner, self.app, "app", 1, environment="process", command=("python3", "app.py"), **more
        )
        return f".services/{written.service}"

    async def put(self, computer: Computer, name: str, content: bytes) -> str:
        """Store an object, and return "kept" or the error code."""
        (self.base / "file").write_bytes(content)
        try:
            await computer.ask(lambda client: client.put(self.base / "file", name=name, replace=True))
        except CollaError as error:
            return error.code
        return "kept"

    async def get(self, computer: Computer, name: str) -> str:
        """Return the content of an object, or the error code."""
        await eventually(lambda: computer.ask(lambda client: client.objects(name)), f"{name} is known")
        try:
            await computer.ask(lambda client: client.get(name, self.base / "got", replace=True))
        except CollaError as error:
            return error.code
        return (self.base / "got").read_text()


@pytest.fixture
async def group(tmp_path: Path) -> AsyncIterator[Group]:
    made = Group(tmp_path)
    yield made
    for computer in made.computers:
        computer.unplug()


async def program(computer: Computer, name: str, content: str = "") -> str:
    """Make the program write a key, or read it if `content` is empty. Return the status and the body."""
    url = f"http://{(await computer.ask(lambda client: client.node())).gateway}/{name}"

    async def told() -> str:
        async with (
            aiohttp.ClientSession() as session,
            session.post(url, data=content, headers={"Host": "app.localhost"}) as response,
        ):
            text = await response.text()
            return text if response.status == 200 and not text.startswith("503") else ""

    return await eventually(told, "the program answers")


async def colla(computer: Computer, *words: str) -> str:
    command = (sys.executable, "-m", "colla", *words, "--home", str(computer.home))
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    return (await process.communicate())[0].decode()


async def fate(computer: Computer, name: str, refusal: str) -> str:
    """Wait until the service runs or is refused for this reason, and return "runs" or "refused"."""

    async def known() -> str:
        if await located(computer, name):
            return "runs"
        return "refused" if refusal in repr(await computer.ask(lambda client: client.why(name))) else ""

    return await eventually(known, f"{name} runs or is refused")


@sandboxed
async def test_guests_do_not_read_what_a_program_keeps_nor_members_overwrite_it(group: Group) -> None:
    anna = await group.add("anna", everything(("process",)))
    ben = await group.add("ben", GIVES_NOTHING, anna, role="guest")
    only_anna = RunsOn(nodes=((await anna.ask(lambda client: client.node())).node,))
    diary = f"{await group.run(anna, runs_on=only_anna)}/diary"
    assert (await program(anna, "diary", "dear diary")).startswith("200")
    as_guest = await group.get(ben, diary)
    await anna.ask(lambda client: client.give_role("ben", "member"))

    async def is_member() -> bool:
        return await group.put(ben, "mine", b"mine") == "kept"

    await eventually(is_member, "ben may write")
    tried = (as_guest, await group.get(ben, diary), await group.put(ben, diary, b"forged"))
    assert tried == ("not_recipient", "not_recipient", "not_allowed")
    assert await program(anna, "diary") == "200 dear diary"
    assert await group.get(anna, diary) == "dear diary"
    chunks = [path for path in (anna.folder / "objects").rglob("*") if path.is_file()]
    assert chunks and not any(b"dear diary" in path.read_bytes() for path in chunks)


@sandboxed
async def test_a_program_uses_up_the_quota_of_its_service_which_ends_with_it(group: Group) -> None:
    anna = await group.add("anna", everything(("process",)))
    folder = await group.run(anna)
    answers = [(await program(anna, f"spam-{number}", "spam"))[:3] for number in range(NAMES + 1)]
    assert answers == ["200"] * NAMES + ["507"]
    assert await group.put(anna, "mine", b"mine") == "kept"
    await anna.ask(lambda client: client.eliminate("app"))
    assert not await anna.ask(lambda client: client.objects(folder))


async def test_a_member_takes_one_share_and_goes_together_with_whom_it_invited(group: Group) -> None:
    anna = await group.add("anna", replace(everything(), disk_bytes=1_000_000))
    await colla(anna, "node", "contribute", "--share", "25")
    otto = await group.add("otto", GIVES_NOTHING, anna)
    twin = await group.add("twin", GIVES_NOTHING, otto)
    taken = []
    for one in (otto, twin):
        await deploy(one, group.app, one.name, 1, limits=Limits(memory_bytes=200 << 20))
        taken += [await fate(one, one.name, "share"), await group.put(one, one.name, os.urandom(200_000))]
    assert taken == ["runs", "kept", "refused", "no_capacity"]
    assert await group.put(anna, "anna", os.urandom(400_000)) == "kept"

    assert "twin" in await colla(anna, "member", "rm", "otto", "--with-invited", "--yes")
    assert [member.name for member in await anna.ask(lambda client: client.members())] == ["anna"]


async def test_who_takes_a_freed_name_gets_nothing_that_was_allowed_to_it(group: Group) -> None:
    anna = await group.add("anna", replace(everything(), members=("anna",)))
    otto = await group.add("otto", GIVES_NOTHING, anna)
    await anna.ask(lambda client: client.rename_member("anna", "anne"))
    await anna.ask(lambda client: client.rename_member("otto", "anna"))
    await deploy(otto, group.app, "site", 1)
    assert await fate(otto, "site", "this member's services") == "refused"

    assert "anna" in await colla(anna, "node", "contribute", "--allow-member", "anna")
    meant = (await otto.ask(lambda client: client.node())).member
    assert read_settings(anna.folder).contribution.members == (meant,)
    with pytest.raises(CollaError, match="no member called 'nobody'"):
        await anna.ask(lambda client: client.contribute(replace(everything(), members=("nobody",))))
