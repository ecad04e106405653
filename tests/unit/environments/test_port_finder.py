"""The search for the port of a program that has opened another one than it was told to."""

from __future__ import annotations

import os
import selectors
import socket
import sys

import pytest

from colla.environments.shim.port_finder import PortFinder

CHOSEN = (socket.AF_INET, ("127.0.0.1", 9100))


@pytest.mark.skipif(sys.platform != "linux", reason="the search needs /proc")
def test_only_the_program_itself_can_move_to_the_assigned_port() -> None:
    config = {"listen": "auto", "socket": "/nonexistent", "raw": False, "checked": True}
    with socket.create_server(("127.0.0.1", 0)) as listener, selectors.DefaultSelector() as selector:
        assigned = listener.getsockname()
        finder = PortFinder(config, assigned[1], selector, lambda **_: None)
        finder.chosen = CHOSEN
        assert finder.find(list) == (CHOSEN, False), "no process of the program holds the listener"
        assert finder.find(lambda: [os.getpid()]) == ((socket.AF_INET, assigned), True)
