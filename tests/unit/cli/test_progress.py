"""Without a terminal, a long step prints a line on stderr now and then."""

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from typer.testing import Result

from colla.api.objects import ObjectPutResponse, TransferInfo
from colla.api.protocol import ApiError
from colla.api.services import NodePlacementInfo, ReplicaFailureInfo, ServiceChangeResponse, WhyResponse
from colla.cli import command, deploy, output
from colla.cli.output import CommandOutput
from colla.client.client import Client
from colla.model.errors import CollaError
from colla.model.service import VolumeSpec
from colla.model.service_state import ServiceState

WAIT_S = 60.0


class NotedLines:
    """Lets a slow step end once a certain line has been printed."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.changed = threading.Condition()

    def wait_for(self, start: str) -> None:
        with self.changed:
            assert self.changed.wait_for(lambda: any(line.startswith(start) for line in self.lines), WAIT_S)


@pytest.fixture
def noted(monkeypatch: pytest.MonkeyPatch) -> NotedLines:
    noted = NotedLines()
    note = CommandOutput.note

    def note_and_notify(self: CommandOutput, text: str, style: str = "") -> None:
        note(self, text, style)
        with noted.changed:
            noted.lines.append(text)
            noted.changed.notify_all()

    monkeypatch.setattr(CommandOutput, "note", note_and_notify)
    monkeypatch.setattr(output, "PROGRESS_LINE_INTERVAL_S", 0.01, raising=False)
    monkeypatch.setattr(deploy, "UPLOAD_POLL_INTERVAL_S", 0.01, raising=False)
    return noted


@pytest.mark.parametrize("json", [False, True])
def test_a_step_that_blocks_its_thread_is_repeated_on_stderr(
    noted: NotedLines, capsys: pytest.CaptureFixture[str], json: bool
) -> None:
    out = CommandOutput(json=json)
    with out.show_progress("wiki: backing up") as line:
        noted.wait_for("wiki: backing up (after ")
        line.update("wiki: pruning")
        noted.wait_for("wiki: pruning (after ")
    with out.show_progress_bar("wiki: comparing") as bar:
        bar.update_transfer("wiki: copying", 1 << 20, 3 << 20)
        noted.wait_for("wiki: copying, 1 MiB of 3 MiB (after ")
    assert "colla-progress" not in [thread.name for thread in threading.enumerate()]
    printed = capsys.readouterr()
    assert printed.out == ""
    assert printed.err.splitlines() == ([] if json else noted.lines)


def test_a_deploy_shows_how_far_its_upload_is(
    colla: Callable[..., Result],
    node: Any,
    samples: Any,
    noted: NotedLines,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    expected = "blog: storing files, 1 MiB of 5 MiB (after "

    async def put_slowly(self: Client, path: Path, transfer: str = "") -> ObjectPutResponse:
        node.respond("GET transfers", [TransferInfo(transfer, "put", "", "storing", 1 << 20, 5 << 20)])
        await asyncio.to_thread(noted.wait_for, expected)
        return ObjectPutResponse("22" * 32, 5, 3, 3)

    monkeypatch.setattr(Client, "put_object", put_slowly)
    node.respond("GET services/blog", ApiError("not_found", "No blog.", ""), samples.service("blog", "aa"))
    node.respond("POST services", ServiceChangeResponse("11" * 16, "blog", 1))
    (tmp_path / "index.html").write_text("Hello")
    result = colla("deploy", tmp_path, "--name", "blog", "--no-wait")
    assert result.exit_code == 0, result.stderr
    assert expected in result.stderr
    assert result.stdout == "http://blog.localhost:8642/\n"


async def test_what_a_replica_waited_for_is_replaced_once_it_starts(
    samples: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "FAILURE_CHECK_INTERVAL_S", 0.0)
    client = AsyncMock(Client)
    status = output.StatusLine("")
    monitor = command.RolloutMonitor(client, samples.service(), on_preparing=status.update, on_warning=None)
    for phase, detail in (("preparing", "its volume replicas are being placed"), ("starting", "version 1")):
        line = NodePlacementInfo("nas", phase, f"{phase}, {detail}", 0, phase)
        client.explain_placement.return_value = WhyResponse("blog", "nas", 1, 1, 0, (line,), ())
        await monitor.check()
        assert status.text == f"nas is {phase}, {detail}"


async def test_a_node_that_lacked_the_files_before_a_deploy_may_try_again(
    samples: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(command, "time", clock)
    client = AsyncMock(Client)
    report = samples.service()
    monitor = command.RolloutMonitor(client, report, on_preparing=None, on_warning=None)

    async def check(now_s: float, **failed_s: float) -> None:
        line = NodePlacementInfo("nas", "refused", "it is backing off", 0, "backing_off")
        failures = tuple(
            ReplicaFailureInfo("nas", report.version, now_s - at_s, "", cause, "", code="node_failed")
            for cause, at_s in failed_s.items()
        )
        why = WhyResponse("blog", "nas", 1, 1, 0, (line,), (), failures=failures)
        client.explain_placement.return_value = why
        clock.monotonic = lambda: now_s
        await monitor.check()

    await check(10.0, files=-5.0)
    with pytest.raises(CollaError, match="failed to start: keys"):
        await check(20.0, files=-5.0, keys=15.0)


@pytest.mark.parametrize(
    ("code", "volume", "state", "gained_s"),
    [
        ("starting", None, ServiceState(), 500.0),
        ("preparing", None, ServiceState(), 500.0),
        ("preparing", VolumeSpec(), ServiceState("starting"), 500.0),
        ("preparing", VolumeSpec(), ServiceState("down", is_progressing=True), 500.0),
        ("preparing", VolumeSpec(), ServiceState("down"), 0.0),
        ("ready", None, ServiceState(), 0.0),
    ],
)
async def test_the_default_timeout_does_not_run_while_a_replica_advances(
    samples: Any,
    monkeypatch: pytest.MonkeyPatch,
    code: str,
    volume: VolumeSpec | None,
    state: ServiceState,
    gained_s: float,
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(command, "time", clock)
    report = samples.service()
    report = replace(report, specification=replace(report.specification, volume=volume))
    client = AsyncMock(Client)
    line = NodePlacementInfo("nas", code, code, 0, code)
    client.explain_placement.return_value = WhyResponse("blog", "nas", 1, 1, 0, (line,), (), state=state)
    monitor = command.RolloutMonitor(client, report, on_preparing=None, on_warning=None)
    before_s = monitor.extend_timeout(command.WAIT_S)
    clock.monotonic = lambda: 500.0
    await monitor.check()
    assert monitor.extend_timeout(command.WAIT_S) - before_s == pytest.approx(gained_s)
    assert monitor.extend_timeout(5.0) == 5.0
