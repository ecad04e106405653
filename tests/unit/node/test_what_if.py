"""What the asking node makes of the forecasts of several masters."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from colla.core.services.messages import Forecast
from colla.model.errors import CollaError
from colla.node.api import services


@pytest.mark.parametrize(("share", "crowded"), [(0.5, False), (0.6, True)])
async def test_room_is_added_up_and_a_silent_master_spoils_only_its_own_answer(monkeypatch, share, crowded):
    there = SimpleNamespace(id="00", name="web", locations=[SimpleNamespace(node=b"attic".hex())])
    monkeypatch.setattr(services, "service_reports", AsyncMock(return_value=[there] * 3))
    said = SimpleNamespace(forecast=Forecast((), ((b"cellar", share),)))
    call = SimpleNamespace(
        core=SimpleNamespace(node_name=bytes.decode),
        computer=str.encode,
        path={"name": "attic"},
        ask=AsyncMock(side_effect=[said, said, CollaError("no_master", "Nobody.")]),
    )
    told = [(one.takers, one.crowded, one.lacks) for one in await services._what_if(call)]
    assert told == [(("cellar",), crowded, "")] * 2 + [((), False, "answer")]
