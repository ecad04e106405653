"""An output gate that is closed during a primary election delays callers instead of rejecting them."""

from __future__ import annotations

from random import Random
from unittest.mock import AsyncMock, Mock

from colla.access.forwards import Forwards
from colla.access.interface import ForService
from colla.model.service import Service, Specification
from colla.node import service_access


async def test_a_program_that_uses_a_service_waits_until_its_door_opens(monkeypatch):
    monkeypatch.setattr(service_access, "connect_replica", connect := AsyncMock())
    core, data = Mock(), Mock(closed=Mock(side_effect=["it asks for the pen", ""]))
    core.catalogue.service.return_value = Service(b"s", Specification("notes", "process"), True, 1)
    located = Mock(locations=[Mock(node=core.identity.node, near=0.0)])
    resolver = Mock(locate=lambda _: located, locate_fresh=AsyncMock(return_value=located))
    forwards = Forwards(resolver, service_access.NodeTunnels(lambda: core, None, None, data), Random(1))
    await (await forwards.reach("notes", ForService(b"other"))).abort()
    assert (data.closed.call_count, connect.await_count) == (2, 1)
