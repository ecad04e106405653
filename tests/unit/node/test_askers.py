"""How the serving node verifies the caller identity that a peer claims for a request."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from colla.access.interface import ITS_MEMBER, NOBODY, Asks, ForPass, ForService
from colla.access.reception import TurnedAway
from colla.access.tunnels import TunnelHeader
from colla.core.contract.roles import Role
from colla.model.service import RunsOn, Service, SignedSpecification
from colla.node.service_access import who_asks

ROLES = {b"anna": Role.MEMBER, b"ben": Role.MEMBER, b"gil": Role.GUEST}
"""Each member owns one node, whose ID equals the member's."""


def service(name: str, owner: bytes, **more: Any) -> Service:
    signed = SignedSpecification(name, "process", owner=owner, version=1, object=b"", object_bytes=0, **more)
    return Service(name.encode(), signed, True, 1)


def told(peer: bytes, asks: Asks, **shop: Any) -> list[str]:
    services = {
        b"shop": service("shop", b"anna", **shop),
        b"front": service("front", b"anna", uses=("shop",)),
        b"pinned": service("pinned", b"anna", uses=("shop",), runs_on=RunsOn(members=(b"anna".hex(),))),
        b"blog": service("blog", b"anna"),
        b"till": service("till", b"ben", uses=("shop",)),
        b"gift": replace(service("gift", b"ben", uses=("shop",)), adopted_by=b"anna"),
    }
    core: Any = SimpleNamespace(
        catalogue=SimpleNamespace(service=services.get, by_name=lambda name: services.get(name.encode())),
        membership=SimpleNamespace(
            group_name="club", role_of=ROLES.get, owner_of={one: one for one in ROLES}.get
        ),
        passes=SimpleNamespace(shown=lambda *_: None),
        member_name=bytes.decode,
        shown_name=lambda one: one.name,
    )
    return who_asks(core, peer, TunnelHeader(b"shop", b"r", asks)).split("\r\nX-Colla-")[2:]


def test_a_member_is_the_owner_of_the_linked_computer_and_a_service_is_no_member() -> None:
    assert told(b"gil", ITS_MEMBER) == ["Member: gil", f"Member-Id: {b'gil'.hex()}"]
    assert told(b"ben", ForService(b"front")) == ["Service: front", f"Service-Id: {b'front'.hex()}"]
    assert told(b"anna", ForService(b"pinned"))[0] == "Service: pinned"
    with pytest.raises(TurnedAway):
        told(b"removed", ITS_MEMBER, public=True)


def test_a_list_of_users_is_the_whole_list() -> None:
    assert told(b"ben", ForService(b"till"), used_by=(b"till".hex(),))[0] == "Service: till"
    with pytest.raises(TurnedAway, match="used_by"):
        told(b"anna", ForService(b"front"), used_by=(b"till".hex(),))


@pytest.mark.parametrize(
    ("peer", "asks"),
    [
        (b"ben", NOBODY),
        (b"ben", ForPass(b"made up")),
        (b"ben", ForService(b"unknown")),
        (b"ben", ForService(b"pinned")),
        (b"ben", ForService(b"blog")),
        (b"gil", ForService(b"front")),
        (b"anna", ForService(b"till")),
        (b"ben", ForService(b"gift")),
    ],
)
def test_a_claim_that_does_not_hold_is_nobodys(peer: bytes, asks: Asks) -> None:
    assert told(peer, asks, public=True) == []
    with pytest.raises(TurnedAway):
        told(peer, asks)
