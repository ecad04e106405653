"""System sleep waits for the volume handover. Two scripts replace the programs that talk to logind."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from support.waiting import eventually

from colla.node import sleep_inhibitor

SIGNAL = "/org/freedesktop/login1: org.freedesktop.login1.Manager.PrepareForSleep ({},)\n"


async def test_inhibitor_is_held_until_handover_and_retaken_on_wake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = tmp_path / "lock"
    bus = tmp_path / "bus"
    told = []
    os.mkfifo(bus)
    for name, script in {
        "gdbus": f"exec cat {bus}",
        "systemd-inhibit": f"touch {lock}; cat; rm {lock}",
    }.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(sleep_inhibitor, "BOOTED_BY_SYSTEMD", tmp_path)

    async def hand_over(leaving: bool) -> None:
        told.append((leaving, lock.exists()))

    watching = asyncio.create_task(sleep_inhibitor.hand_over_on_sleep(lambda: True, hand_over))
    with bus.open("r+b", buffering=0) as signals:
        await eventually(lock.exists)
        signals.write(SIGNAL.format("true").encode())
        await eventually(lambda: not lock.exists())
        signals.write(SIGNAL.format("false").encode())
        await eventually(lock.exists)
    await watching
    assert told == [(True, True), (False, False)]
    assert not lock.exists()
