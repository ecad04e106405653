"""How the serving node verifies the caller identity that a peer claims for a request."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from colla.core.contract.roles import Role
from colla.gateway.identity_proxy import RequestRejectedError
from colla.gateway.interface import ANONYMOUS_CALLER, MEMBER_CALLER, CallerClaim, ServiceCaller, TokenCaller
from colla.gateway.tunnels import TunnelHeader
from colla.model.service import AllowedNodes, Service, SignedSpecification
from colla.node.ingress.service_access import build_identity_headers

ROLES = {b"anna": Role.MEMBER, b"ben": Role.MEMBER, b"gil": Role.GUEST}
"""Each member owns one node, whose ID equals the member's."""


def service(name: str, owner: bytes, **more: Any) -> Service:
    signed = SignedSpecification(name, "process", owner=owner, version=1, object=b"", object_bytes=0, **more)
    return Service(name.encode(), signed, True, 1)


def identity_headers(peer: bytes, asks: CallerClaim, **shop: Any) -> list[str]:
    services = {
        b"shop": service("shop", b"anna", **shop),
        b"front": service("front", b"anna", uses=("shop",)),
        b"pinned": service("pinned", b"anna", uses=("shop",), runs_on=AllowedNodes(members=(b"anna".hex(),))),
        b"blog": service("blog", b"anna"),
        b"till": service("till", b"ben", uses=("shop",)),
        b"gift": replace(service("gift", b"ben", uses=("shop",)), adopted_by=b"anna"),
    }
    core: Any = SimpleNamespace(
        catalog=SimpleNamespace(service=services.get, by_name=lambda name: services.get(name.encode())),
        membership=SimpleNamespace(
            group_name="club", role_of=ROLES.get, owner_of={node: node for node in ROLES}.get
        ),
        access_tokens=SimpleNamespace(verify_gateway_proof=lambda *_: None),
        member_name=bytes.decode,
        display_name=lambda service: service.name,
    )
    return build_identity_headers(core, peer, TunnelHeader(b"shop", b"r", asks)).split("\r\nX-Colla-")[2:]


def test_member_and_service_callers_get_distinct_identity_headers() -> None:
    assert identity_headers(b"gil", MEMBER_CALLER) == ["Member: gil", f"Member-Id: {b'gil'.hex()}"]
    assert identity_headers(b"ben", ServiceCaller(b"front")) == [
        "Service: front",
        f"Service-Id: {b'front'.hex()}",
    ]
    assert identity_headers(b"anna", ServiceCaller(b"pinned"))[0] == "Service: pinned"
    with pytest.raises(RequestRejectedError):
        identity_headers(b"removed", MEMBER_CALLER, public=True)


def test_used_by_list_is_exhaustive() -> None:
    assert identity_headers(b"ben", ServiceCaller(b"till"), used_by=(b"till".hex(),))[0] == "Service: till"
    with pytest.raises(RequestRejectedError, match="used_by"):
        identity_headers(b"anna", ServiceCaller(b"front"), used_by=(b"till".hex(),))


@pytest.mark.parametrize(
    ("peer", "asks"),
    [
        (b"ben", ANONYMOUS_CALLER),
        (b"ben", TokenCaller(b"made up")),
        (b"ben", ServiceCaller(b"unknown")),
        (b"ben", ServiceCaller(b"pinned")),
        (b"ben", ServiceCaller(b"blog")),
        (b"gil", ServiceCaller(b"front")),
        (b"anna", ServiceCaller(b"till")),
        (b"ben", ServiceCaller(b"gift")),
    ],
)
def test_invalid_identity_claim_is_treated_as_anonymous(peer: bytes, asks: CallerClaim) -> None:
    assert identity_headers(peer, asks, public=True) == []
    with pytest.raises(RequestRejectedError):
        identity_headers(peer, asks)
