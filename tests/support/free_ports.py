"""Chooses TCP ports for listeners that a test opens later, or has another process open.

A port from `bind` with port 0 is unfit for that, because the kernel may give it to another test's socket
once it is released.
"""

from __future__ import annotations

import itertools
import secrets

from colla.environments.shim.port_finder import ASSIGNABLE_PORTS, choose_free_port

# Each pytest worker starts elsewhere in the range.
_SEEDS = itertools.count(secrets.randbelow(len(ASSIGNABLE_PORTS)))


def pick_port() -> int:
    """Return a free TCP port that is not ephemeral and that differs from those of recent calls."""
    return choose_free_port(next(_SEEDS))
