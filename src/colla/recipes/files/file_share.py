"""Runs copyparty, in which everyone whom colla has identified may read, write, move and delete."""

import os
from pathlib import Path

from copyparty.__main__ import main


def remove_unfinished_uploads(root: Path) -> None:
    """Remove what the previous replica was still receiving, which the browser then sends again.

    copyparty writes an upload to `.NAME.PARTIAL`, and reserves its name with an empty file. A new replica
    cannot resume it, so the empty file would stay, and the second attempt would get another name.
    """
    for partial in list(root.rglob(".?*.PARTIAL")):
        if not partial.is_file():
            continue
        reservation = partial.parent / partial.stem[1:]
        if reservation.is_file() and reservation.stat().st_size == 0:
            reservation.unlink()
        partial.unlink()


remove_unfinished_uploads(Path(os.environ["COLLA_DATA"]))
os.environ["XDG_CONFIG_HOME"] = os.environ["TMPDIR"]
main(["copyparty", "-c", "copyparty.conf"])
