"""The owner of a local connection is the same by a direct kernel query and by the socket table."""

import os
import socket

import pytest

from colla.gateway import local_auth

pytestmark = pytest.mark.skipif(not local_auth.can_identify_peers(), reason="this system does not tell")


@pytest.mark.parametrize("ask", [local_auth.find_connection_uid, local_auth._search_proc_tables])
@pytest.mark.parametrize(
    ("bound", "dialed"), [("127.0.0.1",) * 2, ("::1",) * 2, ("127.0.0.1", "::ffff:127.0.0.1")]
)
def test_only_open_connections_have_an_owner(ask, bound, dialed):
    try:
        listener = socket.create_server(
            (bound, 0), family=socket.AF_INET6 if ":" in bound else socket.AF_INET
        )
        client = socket.create_connection((dialed, listener.getsockname()[1]))
    except OSError as error:
        pytest.skip(f"no {dialed} here: {error}")
    with listener, client, listener.accept()[0] as accepted:
        user = os.geteuid() or 4711
        os.fchown(client.fileno(), user, -1)
        end = accepted.getpeername()[:2]
        server_address = accepted.getsockname()[:2]
        assert ask(end, server_address) == user
        assert ask(server_address, (bound, 1)) is None, "who listens there is not connected"
        client.close()
        assert ask(end, server_address) is None
