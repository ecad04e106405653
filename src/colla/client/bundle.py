"""The bundle, one file that installs colla with its own Python: where this computer has it, and the invitations made of it.

Invariants: a computer hands on only the bundle that it was installed from or that its owner made; the line runs nothing whose
hash it does not name; the ticket is the argument of no process.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from colla.model.errors import CollaError

VARIABLE = "COLLA_BUNDLE"
"""Names the bundle that is handed on; empty: none is."""
INSTALLED = Path(sys.prefix, "bundle.sh")
IN_CHECKOUT = Path(__file__).parents[3] / "dist" / "colla.sh"
MAKE_HINT = "`make bundle` in colla's checkout makes invitations that install it too."
ADDRESS = re.compile(r"[A-Za-z0-9][A-Za-z0-9.-]{0,252}:[0-9]{1,5}")
"""What may stand in a line: nothing that means anything to a shell."""


def find_bundle() -> Path | None:
    """This computer's bundle, if it has one."""
    places = (Path(os.environ[VARIABLE]),) if VARIABLE in os.environ else (INSTALLED, IN_CHECKOUT)
    return next((place for place in places if place.is_file()), None)


def needs(bundle: Path) -> str:
    """On which computers it runs, in words."""
    with bundle.open("rb") as file:
        found = re.search(rb"^# needs: ([ -~]+)$", file.read(256), re.MULTILINE)
    return found[1].decode() if found else "computers like this one"


def invitation_line(ticket: str, addresses: Sequence[str], path: str, sha256: str, size_bytes: int) -> str:
    """The line that fetches the bundle from the first address that has it, installs and joins. Words after it go to `colla join`."""
    where = " ".join(filter(ADDRESS.fullmatch, addresses))
    return (
        f"echo {ticket} | sh -c '"
        'f=$(mktemp)||exit;trap "rm $f" 0;g="wget -qO- -t1 -T9";type wget>/dev/null 2>&1||g="curl -fs -y9 --connect-timeout 9";'
        f'for a in {where};do echo Fetching colla from $a>&2;$g http://$a/{path}|head -c{size_bytes} >"$f";'
        f'echo {sha256} "$f"|sha256sum -c --status&&{{ sh "$f" join "$@";exit;}};done;'
        "echo It did not come. Ask for a new invitation, as a file: colla invite --file>&2;exit 1' colla"
    )


def write_invitation(folder: Path, group_name: str, ticket: str, bundle: Path) -> Path:
    """Write the file that installs and joins, for its owner's eyes alone, beside any that is there. Raises `CollaError`."""
    target, number = folder / f"join-{group_name}.sh", 1
    while os.path.lexists(target):
        number += 1
        target = folder / f"join-{group_name}-{number}.sh"
    head = f"#!/bin/sh\n# An invitation. In a terminal, type: sh THIS-FILE\nunset colla_ticket\ncolla_ticket={ticket}\n"
    try:
        target.touch(0o600, exist_ok=False)
        try:
            with target.open("wb") as file, bundle.open("rb") as source:
                file.write(head.encode())
                shutil.copyfileobj(source, file)
        except BaseException:
            target.unlink()
            raise
    except OSError as error:
        hint = "Invite again in a folder of yours that has room."
        raise CollaError("not_written", f"{target} could not be written: {error.strerror}.", hint) from None
    return target
