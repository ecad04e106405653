"""The calls of the local API about alerts. `Client.alerts` returns an `AlertClient`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import quote

from colla.api.alerts import AlertAddRequest, AlertSubscriptionInfo, AlertTestRequest, AlertTestResponse

ALERT_TIMEOUT_S = 240.0
"""A test may wait for three nodes in turn, each of which may wait for a server."""


class AlertClient:
    """Manages the local member's subscriptions to alerts. Methods raise `CollaError` like `Client`."""

    def __init__(self, call: Callable[..., Awaitable[Any]]) -> None:
        self._call = call

    async def add(self, request: AlertAddRequest) -> AlertSubscriptionInfo:
        """Subscribe a URL, or change the options of a URL that is subscribed already.

        Raises:
            CollaError: `bad_alert_url`, `bad_name`, `name_taken`, `not_found` or `too_many_subscriptions`.
        """
        added: AlertSubscriptionInfo = await self._call(
            "POST", "alerts", AlertSubscriptionInfo, request, timeout_s=ALERT_TIMEOUT_S
        )
        return added

    async def list_all(self) -> tuple[AlertSubscriptionInfo, ...]:
        """Return the subscriptions, sorted by name."""
        return tuple(await self._call("GET", "alerts", tuple[AlertSubscriptionInfo, ...]))

    async def remove(self, name: str) -> AlertSubscriptionInfo:
        """Remove a subscription and return it. Raises `not_found`."""
        path = f"alerts/{quote(name, safe='')}"
        removed: AlertSubscriptionInfo = await self._call("DELETE", path, AlertSubscriptionInfo)
        return removed

    async def test(self, name: str, via: str = "") -> AlertTestResponse:
        """Send one test message, from the node `via` if given. Raises `not_found` or `no_sender`."""
        path = f"alerts/{quote(name, safe='')}/test"
        tested: AlertTestResponse = await self._call(
            "POST", path, AlertTestResponse, AlertTestRequest(via), timeout_s=ALERT_TIMEOUT_S
        )
        return tested
