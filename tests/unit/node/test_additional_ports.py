"""Access control for the additional ports of a pod."""

from __future__ import annotations

import pytest

from colla.gateway.interface import ANONYMOUS_CALLER, MEMBER_CALLER, ServiceCaller, TokenCaller, TunnelError
from colla.gateway.tunnels import TunnelHeader
from colla.model.service import ContainerPort, Service, Specification
from colla.node.ingress.service_access import _select_port


def test_additional_ports_of_public_service_are_members_only() -> None:
    ports = (ContainerPort("web"), ContainerPort("db", 5432, "tcp"))
    shop = Service(b"s", Specification("shop", "container", public=True, ports=ports), True, 1)
    assert _select_port(shop, TunnelHeader(b"s", b"r", MEMBER_CALLER, 1)) == ports[1]
    for asks, port in (
        (ANONYMOUS_CALLER, 1),
        (TokenCaller(b"p"), 1),
        (ServiceCaller(b"o"), 1),
        (MEMBER_CALLER, 2),
        (MEMBER_CALLER, -1),
    ):
        with pytest.raises(TunnelError):
            _select_port(shop, TunnelHeader(b"s", b"r", asks, port))
