"""A power failure that takes what seats had not synced, of data and of promises: killing a process alone leaves all that it wrote.

    computer.prefix += on_mains(tmp_path)      # before it starts
    computer.unplug(); lose_unsynced(computer.home)

Contents and sizes of files are taken back; their names are not.
"""

from __future__ import annotations

import os
import shutil
import struct
import subprocess
from pathlib import Path
from random import Random

LACKING = "" if shutil.which("cc") else "losing unsynced writes needs a C compiler (cc)"
NOTE = struct.Struct("qqq")


def on_mains(folder: Path) -> list[str]:
    """What stands before a command whose writes shall be noted; it is built in `folder`."""
    library = folder / "power.so"
    if not library.exists():
        subprocess.run(
            ["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c"), "-ldl"], check=True
        )
    return ["env", f"LD_PRELOAD={library}"]


def lose_unsynced(folder: Path, chance: Random | None = None) -> int:
    """Undo them below this folder, whose writers are dead; by `chance` only some, as disks write in any order. Returns how many."""
    lost = 0
    for path in sorted(folder.rglob("*.db*.unsynced")):
        data, at, notes = path.read_bytes(), 0, []
        path.unlink()
        while at + NOTE.size <= len(data):
            size, offset, count = NOTE.unpack_from(data, at)
            if (at := at + NOTE.size + count) <= len(data):
                notes.append((size, offset, data[at - count : at]))
        if notes and path.with_suffix("").exists():
            with path.with_suffix("").open("r+b") as file:
                for _, offset, old in reversed(notes):
                    if chance is None or chance.random() < 0.2:
                        os.pwrite(file.fileno(), old, offset)
                        lost += 1
                if chance is None:
                    file.truncate(notes[0][0])
    return lost
