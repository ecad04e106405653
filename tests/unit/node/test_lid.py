"""System sleep waits for the volume handover. Two scripts replace the programs that talk to logind."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from patience import eventually

from colla.node import lid

SIGNAL = "/org/freedesktop/login1: org.freedesktop.login1.Manager.PrepareForSleep ({},)\n"


async def test_the_lock_is_held_until_data_are_handed_over_and_taken_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock, bus, told = tmp_path / "lock", tmp_path / "bus", []
    os.mkfifo(bus)
    for name, script in {
        "gdbus": f"exec cat {bus}",
        "systemd-inhibit": f"touch {lock}; cat; rm {lock}",
    }.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(lid, "BOOTED_BY_SYSTEMD", tmp_path)

    async def hand_over(leaving: bool) -> None:
        told.append((leaving, lock.exists()))

    watching = asyncio.create_task(lid.watch_lid(lambda: True, hand_over))
    with bus.open("r+b", buffering=0) as signals:
        await eventually(lock.exists)
        signals.write(SIGNAL.format("true").encode())
        await eventually(lambda: not lock.exists())
        signals.write(SIGNAL.format("false").encode())
        await eventually(lock.exists)
    await watching
    assert told == [(True, True), (False, False)]
    assert not lock.exists()
