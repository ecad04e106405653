"""Access control for the additional ports of a pod."""

from __future__ import annotations

import pytest

from colla.access.interface import ITS_MEMBER, NOBODY, ForPass, ForService, TunnelError
from colla.access.tunnels import TunnelHeader
from colla.model.service import Port, Service, Specification
from colla.node.service_access import _port_for


def test_the_database_of_a_public_service_is_for_members() -> None:
    ports = (Port("web"), Port("db", 5432, "tcp"))
    shop = Service(b"s", Specification("shop", "container", public=True, ports=ports), True, 1)
    assert _port_for(shop, TunnelHeader(b"s", b"r", ITS_MEMBER, 1)) == ports[1]
    for asks, port in (
        (NOBODY, 1),
        (ForPass(b"p"), 1),
        (ForService(b"o"), 1),
        (ITS_MEMBER, 2),
        (ITS_MEMBER, -1),
    ):
        with pytest.raises(TunnelError):
            _port_for(shop, TunnelHeader(b"s", b"r", asks, port))
