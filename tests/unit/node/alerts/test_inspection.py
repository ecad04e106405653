"""When a node reports its own problems to the core."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from colla.model.volume import unsent_writes_warning
from colla.node.alerts.service import AlertService


@pytest.mark.parametrize("is_handing_over", [False, True])
async def test_writes_that_a_handover_is_still_sending_are_not_reported(
    monkeypatch: pytest.MonkeyPatch, is_handing_over: bool
) -> None:
    node = MagicMock()
    node.core.own.must_hurry = is_handing_over
    service = AlertService(node)
    problems = (unsent_writes_warning("wiki", "attic"),)
    monkeypatch.setattr(service, "inspect", AsyncMock(side_effect=[problems, asyncio.CancelledError]))
    monkeypatch.setattr("colla.node.alerts.service.INSPECTION_INTERVAL_S", 0.0)
    with pytest.raises(asyncio.CancelledError):
        await service.inspect_periodically()
    assert node.runner.post.called != is_handing_over
