"""Whose a connection is: the kernel's answer for one and its table of all agree."""

import os
import socket

import pytest

from colla.access import doorkeeper

pytestmark = pytest.mark.skipif(not doorkeeper.system_tells(), reason="this system does not tell")


@pytest.mark.parametrize("ask", [doorkeeper.user_of, doorkeeper._user_by_table])
@pytest.mark.parametrize(
    ("bound", "dialled"), [("127.0.0.1",) * 2, ("::1",) * 2, ("127.0.0.1", "::ffff:127.0.0.1")]
)
def test_only_an_open_connection_is_somebodys(ask, bound, dialled):
    try:
        listener = socket.create_server(
            (bound, 0), family=socket.AF_INET6 if ":" in bound else socket.AF_INET
        )
        client = socket.create_connection((dialled, listener.getsockname()[1]))
    except OSError as error:
        pytest.skip(f"no {dialled} here: {error}")
    with listener, client, listener.accept()[0] as accepted:
        user = os.geteuid() or 4711
        os.fchown(client.fileno(), user, -1)
        end, door = accepted.getpeername()[:2], accepted.getsockname()[:2]
        assert ask(end, door) == user
        assert ask(door, (bound, 1)) is None, "who listens there is not connected"
        client.close()
        assert ask(end, door) is None
