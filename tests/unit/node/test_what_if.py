"""How a node combines the masters' forecasts of what would happen if a node failed."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from colla.client.types import ForecastReport
from colla.core.services.messages import Forecast
from colla.model.errors import CollaError
from colla.model.keeping import DataStatus, Position, SeatContents, SeatStatus
from colla.node.api import data, services


@pytest.mark.parametrize(("share", "crowded"), [(0.5, False), (0.6, True)])
async def test_room_is_added_up_and_a_silent_master_spoils_only_its_own_answer(monkeypatch, share, crowded):
    there = SimpleNamespace(id="00", name="web", locations=[SimpleNamespace(node=b"attic".hex())])
    monkeypatch.setattr(services, "service_reports", AsyncMock(return_value=[there] * 3))
    said = SimpleNamespace(forecast=Forecast((), ((b"cellar", share),)))
    call = SimpleNamespace(
        core=SimpleNamespace(node_name=bytes.decode),
        ask=AsyncMock(side_effect=[said, said, CollaError("no_master", "Nobody.")]),
    )
    told = [(one.takers, one.crowded, one.lacks) for one in await services._masters_say(call, b"attic")]
    assert told == [(("cellar",), crowded, "")] * 2 + [((), False, "no_response")]


@pytest.mark.parametrize(
    ("writes", "seats", "dead", "fate"),
    [
        ("consistent", "a:voter b:voter c:voter", "a", ("bc", "", "none")),
        ("consistent", "a:voter b:voter c:witness", "a", ("b", "", "none")),
        ("consistent", "a:voter b:voter c:copy", "a", ("", "quorum", "")),
        ("consistent", "a:voter b:voter", "b", ("a", "", "none")),
        ("consistent", "b:voter a:voter", "b", ("", "quorum", "")),
        ("consistent", "a:voter b:voter away:voter", "b", ("", "quorum", "")),
        ("available", "a:voter b:copy", "a", ("b", "", "last_writes")),
        ("available", "a:voter b:former", "a", ("", "data", "")),
        ("available", "a:voter b:voter", "c", None),
    ],
)
async def test_seats_have_a_say_about_a_program_that_runs_on_a(writes, seats, dead, fate):
    has = SeatContents(Position(number=5))
    pairs = [seat.split(":") for seat in seats.split()]
    told = tuple(SeatStatus(node, role, None if node == "away" else has) for node, role in pairs)
    ask = AsyncMock(return_value=DataStatus(b"", writes, "a", has.position, told))
    call = SimpleNamespace(core=SimpleNamespace(node_name=str, shown_name=str), ask=ask)
    said = ForecastReport("wiki", takers=("b", "c", "d")) if dead == "a" else None
    found = await data.forecast_with_data(call, SimpleNamespace(id=b""), dead, said)
    assert (found and ("".join(found.staying + found.takers), found.lacks, found.data)) == fate
