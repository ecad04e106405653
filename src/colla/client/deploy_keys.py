"""The calls of the local API with which a service's owner manages its deploy keys."""

from __future__ import annotations

from urllib.parse import quote

from colla.api.deploy_keys import DeployKeyCreateRequest, DeployKeyCreateResponse, DeployKeyInfo
from colla.api.services import ServiceChangeResponse
from colla.client.client import Client


def _build_path(service: str) -> str:
    return f"services/{quote(service, safe='')}/deploy-keys"


async def create_deploy_key(
    client: Client, service: str, request: DeployKeyCreateRequest
) -> DeployKeyCreateResponse:
    """Create a deploy key. Raises `CollaError`: `not_owner`, `name_taken` or `bad_gateway`, among others."""
    return await client._call("POST", _build_path(service), DeployKeyCreateResponse, request)


async def fetch_deploy_keys(client: Client, service: str) -> tuple[DeployKeyInfo, ...]:
    """Return the deploy keys of a service, oldest first. Raises `CollaError` (`not_found`)."""
    return await client._call("GET", _build_path(service), tuple[DeployKeyInfo, ...])


async def revoke_deploy_key(client: Client, service: str, key: str) -> ServiceChangeResponse:
    """Revoke the deploy key with this ID or name. Raises `CollaError` (`not_found` or `not_owner`)."""
    return await client._call(
        "DELETE", f"{_build_path(service)}/{quote(key, safe='')}", ServiceChangeResponse
    )
