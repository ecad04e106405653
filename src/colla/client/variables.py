"""The calls of the local API for a service's environment variables."""

from __future__ import annotations

from urllib.parse import quote

from colla.api.services import ServiceChangeResponse
from colla.api.variables import ChangeVariablesRequest, ServiceVariableInfo
from colla.client.client import Client


async def fetch_variables(client: Client, service: str) -> tuple[ServiceVariableInfo, ...]:
    """Return the variables of a service, sorted by container and name. Raises `CollaError` (`not_found`)."""
    return await client._call(
        "GET", f"services/{quote(service, safe='')}/env", tuple[ServiceVariableInfo, ...]
    )


async def change_variables(
    client: Client, service: str, request: ChangeVariablesRequest
) -> ServiceChangeResponse:
    """Set and remove variables of a service, without waiting for its replicas to restart.

    Raises:
        CollaError: `bad_variable`, `not_found`, `not_owner` or `too_large`, among others.
    """
    return await client._call(
        "POST", f"services/{quote(service, safe='')}/env", ServiceChangeResponse, request
    )
