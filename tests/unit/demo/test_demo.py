"""The demo: its computers and clients, and what it counts, measures and shows."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
from aiohttp import web

from colla.api import types
from colla.model.errors import CollaError
from demo import measured, observations, stage
from demo.asker import Asked, Plan, Target, body_digest
from demo.measured import Dark, RequestLog, Tally, quantile, tally
from demo.node import Order
from demo.nodes import Node
from demo.observations import Moment, Timeline, changes, running


def asked(at_s: float, took_s: float = 0.01, error: str = "", replica: str = "r1") -> Asked:
    return Asked(at_s, took_s, "site", 200 if not error else 502, replica, error)


@pytest.mark.parametrize(
    ("values", "share", "value"),
    [
        ([1.0], 0.99, 1.0),
        ([1.0, 2.0], 0.5, 1.0),
        (list(range(1, 101)), 0.99, 99),
        (list(range(1, 101)), 1.0, 100),
    ],
)
def test_quantiles(values: list[float], share: float, value: float) -> None:
    assert quantile(values, share) == value


def test_requests_are_counted_within_an_interval() -> None:
    requests = [
        asked(1),
        asked(2, 0.5),
        asked(2.5, 0.1, "status 502", ""),
        asked(2.9, 2.1, replica="r2"),
        asked(3),
    ]
    found = tally(requests, 2, 3)
    assert (found.sent, found.failed, found.replicas, found.longest_ms) == (3, 2, 2, 2100)
    assert found.examples == ("site: status 502", "site: answered after 2.1 s")
    assert tally(requests, 5, 6) == Tally()


def test_requests_open_in_the_dark_do_not_count() -> None:
    dark = [Dark(10, 20), Dark(30)]
    requests = [
        asked(9, 0.5),
        asked(9.9, 0.5, "cut"),
        asked(15, 0.1, "no"),
        asked(19.9, 1, "no"),
        asked(20),
        asked(31),
    ]
    found = tally(requests, 0, float("inf"), dark)
    assert (found.sent, found.failed) == (2, 0)
    assert tally(requests, 0, float("inf")).failed == 3
    assert measured.dark_seconds(dark[:1]) == 10


def test_the_log_is_read_on_as_it_grows(tmp_path: Path) -> None:
    log = RequestLog(tmp_path / "log")
    assert log.read() == 0
    lines = b"".join(msgspec.json.encode(asked(at_s)) + b"\n" for at_s in range(3))
    (tmp_path / "log").write_bytes(lines[:-20])
    assert log.read() == 2
    with (tmp_path / "log").open("ab") as stream:
        stream.write(lines[-20:])
    assert log.read() == 3 and [each.at_s for each in log.asked] == [0, 1, 2]


def test_the_first_of_several_moments() -> None:
    told: list[Moment] = []
    timeline = Timeline(told.append)
    for at_s, about, service in ((5, "a", ""), (3, "b", "site"), (4, "a", "site")):
        timeline.add(Moment(at_s, "offline", "", about=about, service=service))
    assert timeline.first("offline", 0) == 3 and timeline.first("offline", 3.5) == 4
    assert timeline.first("offline", 0, about=("a",)) == 4
    assert timeline.first("offline", 0, service="site", about=("b",)) == 3
    assert timeline.first("offline", 6) is None and timeline.first("online", 0) is None
    assert len(told) == 3


def nodes(tmp_path: Path, *on: str) -> dict[str, Node]:
    found = {name: Node(tmp_path, name, "ana") for name in ("nas", "vps", "old")}
    for name in on:
        found[name].on = True
    return found


def test_a_replica_on_an_unplugged_node_does_not_run(tmp_path: Path, samples: Any) -> None:
    here = nodes(tmp_path, "vps")
    assert running(samples.service("site", "nas", "vps"), here) == ["vps"]


def test_changes_of_the_view(tmp_path: Path, samples: Any) -> None:
    here = nodes(tmp_path, "nas", "vps", "old")
    before = types.GroupStatusResponse(samples.node, samples.nodes, (samples.service("site", "nas", "vps"),))
    gone = msgspec.structs.replace(samples.nodes[1], status="offline")
    site = samples.service("site", "nas", master="nas")
    now = types.GroupStatusResponse(samples.node, (samples.nodes[0], gone), (site,))
    moments = changes(before, now, here, 7.0)
    assert [(each.kind, each.about, each.service) for each in moments] == [
        ("offline", "vps", ""),
        (observations.RUNNING, "", "site"),
        (observations.MASTER_SEEN, "nas", "site"),
    ]
    assert "1 of 3 replicas, on nas" in moments[1].text and moments[0].at_s == 7.0
    assert changes(None, now, here, 7.0) == [] and changes(now, now, here, 7.0) == []


async def test_a_wait_in_vain_tells_what_was_seen(tmp_path: Path, samples: Any) -> None:
    here = nodes(tmp_path, "nas")
    watcher = observations.Watcher(here["nas"], here, Timeline())
    with pytest.raises(CollaError, match="full number: not within 0 s") as raised:
        await watcher.until("full number", lambda view: True, 0.01)
    assert "does not answer" in raised.value.hint
    await watcher._see(
        types.GroupStatusResponse(samples.node, samples.nodes, (samples.service("site", "nas"),))
    )
    await watcher.until("anything", lambda view: True, 1)
    with pytest.raises(CollaError) as raised:
        await watcher.until("more", lambda view: False, 0.01)
    assert "site: 1/3 by vps" in raised.value.hint and "old offline" in raised.value.hint


def test_notices_are_heard_once_and_named(tmp_path: Path, samples: Any) -> None:
    here, timeline = nodes(tmp_path, "nas"), Timeline()
    watcher = observations.Watcher(here["nas"], here, timeline)
    watcher._names = {"11" * 16: "site"}
    for at_s in (1.0, 2.0, 2.0, 1.0, 3.0):
        watcher._hear("vps", types.NodeEventInfo(at_s, "master_elected", "masters", "11" * 16))
    assert [each.at_s for each in timeline.moments] == [1.0, 2.0, 3.0]
    assert timeline.moments[0].service == "site" and timeline.moments[0].seen_by == "vps"


def test_the_table_and_missed_targets(capsys: pytest.CaptureFixture[str]) -> None:
    from colla.cli.output import CommandOutput

    acts = [
        measured.Act("one dies", 10, detected_s=3.25, full_s=7.0, target_s=6),
        measured.Act("two die", 20, full_s=0.0, target_s=6),
    ]
    log = RequestLog(Path("unused"))
    log.asked = [asked(9), asked(11), asked(12, 0.5, "no"), asked(25)]
    tallies = measured.tally_acts(acts, log, ())
    assert [each.sent for each in tallies] == [2, 1]
    measured.show(CommandOutput(), acts, tallies, tally(log.asked, 0, 99), 3.0)
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "one dies\t3.2 s\t–\t7.0 s\t≤ 6 s\t2\t1\t500 ms\t500 ms"
    assert lines[1].split("\t")[3] == "kept" and "4 requests, 1 failed" in lines[3] and "3.0 s" in lines[4]
    assert measured.missed(acts) == ["one dies: 7.0 s instead of 6 s"]


def test_the_site_and_what_is_asked_of_it(tmp_path: Path) -> None:
    stage.write_site(tmp_path / "site", pages=5, pictures=2)
    paths = stage.site_paths(tmp_path / "site")
    assert len(paths) == 9 and paths["/pages/0.html"].read_text().startswith("<!doctype html>")
    (tmp_path / "site" / "large.bin").write_bytes(bytes(stage.FILE_BYTES_MAX + 1))
    assert "/large.bin" not in stage.site_paths(tmp_path / "site")
    (tmp_path / "empty").mkdir()
    with pytest.raises(CollaError):
        stage.site_paths(tmp_path / "empty")


def test_the_program_is_recognised_as_one(tmp_path: Path) -> None:
    from colla.client.deploy_plan import plan_deploy

    stage.write_app(tmp_path / "app")
    stage.write_site(tmp_path / "site", pages=2, pictures=1)
    assert plan_deploy(tmp_path / "app").specification.command == ("python3", "app.py")
    assert plan_deploy(tmp_path / "site").specification.environment == "static"


def test_an_asked_request_is_a_line() -> None:
    assert json.loads(msgspec.json.encode(asked(1.5))) == [1.5, 0.01, "site", 200, "r1", ""]


# A daemon as an execution environment might start one: in its own session, its parent gone.
LEAVES_ORPHAN = """
import os, subprocess, sys, time
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], start_new_session=True,
    stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
print(child.pid, flush=True)
"""


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="only Linux lets a process adopt orphans")
@pytest.mark.parametrize("way", ["order", "input ends"])
def test_a_node_is_unplugged_with_its_orphans(tmp_path: Path, way: str) -> None:
    code = f"""
import subprocess, sys
from colla.cli.demo import computer
computer.run = lambda home, order: computer.say(computer.Done(order.id, 0, subprocess.run(
    [sys.executable, "-c", {LEAVES_ORPHAN!r}], capture_output=True, text=True).stdout, ""))
computer.main(sys.argv[1])
"""
    process = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdin is not None and process.stdout is not None
    process.stdin.write(msgspec.json.encode(Order("run", 1, ("anything",))) + b"\n")
    process.stdin.flush()
    orphan = psutil.Process(int(msgspec.json.decode(process.stdout.readline())["output"]))
    assert orphan.is_running() and orphan.ppid() == process.pid
    if way == "order":
        process.stdin.write(msgspec.json.encode(Order("unplug")) + b"\n")
        process.stdin.flush()
    process.stdin.close()
    assert process.wait() == 0
    assert not orphan.is_running()
    process.stdout.close()


async def test_commands_run_on_a_node(tmp_path: Path) -> None:
    node = Node(tmp_path, "nas", "ana")
    await node.switch_on()
    try:
        await node.colla("group", "create", "choir", "--no-up", "--member", "ana", "--node-name", "nas")
        assert node.directory == tmp_path / "nas" / "choir"
        with pytest.raises(CollaError, match=r"`colla status` on nas failed \(3\)") as raised:
            await node.colla("status")
        assert "colla up" in raised.value.message
    finally:
        await node.unplug()
    assert not node.on and await node.unplug() > 0


async def test_a_command_cut_off_by_unplugging_ends(tmp_path: Path) -> None:
    node = Node(tmp_path, "nas", "ana")
    await node.switch_on()
    await node.colla("group", "create", "choir", "--no-up", "--member", "ana", "--node-name", "nas")
    (node.directory / "node.log").write_text("here\n")
    following = asyncio.create_task(node.colla("node", "logs", "-f"))
    await asyncio.sleep(0)  # Lets the command be ordered before the plug is pulled.
    await node.unplug()
    # Either the command was killed before its computer was, or nobody was left to tell.
    with pytest.raises(CollaError, match=r"unplugged|failed \(-9\)"):
        await following


def test_a_node_without_a_group_has_no_directory(tmp_path: Path) -> None:
    with pytest.raises(CollaError, match="no group yet"):
        _ = Node(tmp_path, "nas", "ana").directory


@pytest.fixture
async def door() -> AsyncIterator[tuple[str, list[str]]]:
    """A gateway that answers `good` rightly, `bad` wrongly, `none` not at all."""
    hosts: list[str] = []

    async def answer(request: web.Request) -> web.Response:
        hosts.append(request.headers["Host"])
        if request.path == "/none":
            return web.Response(status=503, headers={"X-Colla-Error": "no_replica"})
        return web.Response(
            text="right" if request.path == "/good" else "wrong", headers={"X-Colla-Replica": "r1"}
        )

    application = web.Application()
    application.router.add_get("/{path:.*}", answer)
    runner = web.AppRunner(application)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    yield f"127.0.0.1:{runner.addresses[0][1]}", hosts
    await runner.cleanup()


async def test_the_client_asks_and_writes_what_came(tmp_path: Path, door: tuple[str, list[str]]) -> None:
    gateway, hosts = door
    digest = body_digest(b"right")
    paths = tuple((path, digest) for path in ("/good", "/bad", "/none"))
    plan = Plan(
        gateway, (Target("site", paths), Target("app", (("/bad", ""),))), str(tmp_path / "log"), 0.005
    )
    (tmp_path / "plan").write_bytes(msgspec.json.encode(plan))
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "demo.asker", str(tmp_path / "plan"), stdin=asyncio.subprocess.PIPE
    )
    assert process.stdin is not None
    while len(hosts) < 60:
        assert process.returncode is None
        await asyncio.sleep(0.02)
    process.stdin.close()
    assert await process.wait() == 0
    lines = [msgspec.json.decode(line, type=Asked) for line in (tmp_path / "log").read_bytes().splitlines()]
    assert len(lines) == len(hosts), "every request that was sent is written, the open ones too"
    site = [each for each in lines if each.service == "site"]
    assert {each.error for each in site} == {"", "wrong body of /bad", "no_replica"}
    assert {each.error for each in lines if each.service == "app"} == {""}
    assert set(hosts) == {"site.localhost", "app.localhost"}
    assert all(each.replica in ("r1", "") for each in lines)


async def test_the_client_tells_of_a_door_that_is_shut(tmp_path: Path, unused_tcp_port: int) -> None:
    from demo.asker import ask_always

    plan = Plan(f"127.0.0.1:{unused_tcp_port}", (Target("site", (("/", ""),)),), "", 0.001)
    ending = asyncio.Event()
    with (tmp_path / "log").open("wb") as log:
        asking = asyncio.create_task(ask_always(plan, log, ending))
        await asyncio.sleep(0.05)
        ending.set()
        await asking
    lines = (tmp_path / "log").read_bytes().splitlines()
    assert lines and all(msgspec.json.decode(line, type=Asked).error for line in lines)


async def test_a_directory_that_is_no_site_is_told_before_anything_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from colla.cli.output import CommandOutput
    from demo import play

    monkeypatch.setattr(play, "Stage", lambda *words, **options: pytest.fail("started"))
    (tmp_path / "app.py").write_text("")
    with pytest.raises(CollaError, match="not a web site"):
        await play.play(CommandOutput(), "hashing", tmp_path, keep=False)
    with pytest.raises(CollaError, match="There is no folder"):
        await play.play(CommandOutput(), "hashing", tmp_path / "nowhere", keep=False)
