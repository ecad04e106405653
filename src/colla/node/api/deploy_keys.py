"""API routes for deploy keys (`colla deploy-key`). `node/api/deploy_endpoint.py` serves the keys' holders."""

from __future__ import annotations

import functools
import os
from typing import Any, Final

from aiohttp import web

from colla.api.deploy_keys import (
    DeployCredential,
    DeployKeyCreateRequest,
    DeployKeyCreateResponse,
    DeployKeyInfo,
    check_gateway_url,
    format_credential,
    format_service_kind,
)
from colla.api.services import ServiceChangeResponse
from colla.core.services.key_deployments import CreateDeployKey, RevokeDeployKey
from colla.core.services.requests import ServiceWritten
from colla.gateway.stages.authorize import DashboardHandler
from colla.model.errors import CollaError
from colla.model.ids import KEY_BYTES
from colla.model.keys import SecretKey
from colla.node.api.routes import WRITE_ERRORS, ApiCall, NodeComponents, RouteTable

ID_BYTES: Final = 6

routes = RouteTable()


def create_deploy_handler(node: NodeComponents) -> DashboardHandler:
    """Return the gateways' handler for the holders of deploy keys, which loads its code on first use."""

    @functools.cache
    def load() -> DashboardHandler:
        from colla.node.api.deploy_endpoint import DeployEndpoint

        return DeployEndpoint(node).handle_request

    async def handle(request: web.BaseRequest, target: str) -> web.StreamResponse:
        return await load()(request, target)

    return handle


def _describe_keys(call: ApiCall[Any]) -> dict[bytes, DeployKeyInfo]:
    catalog = call.core.catalog
    service = call.resolve_service().id
    keyed = catalog.keyed_specification(service)
    assert keyed is not None
    target = keyed.target
    mark = keyed.mark
    return {
        deploy_key.key: DeployKeyInfo(
            deploy_key.key[:ID_BYTES].hex(),
            deploy_key.name,
            deploy_key.created_ms / 1000,
            deploy_key.is_revoked,
            mark.signed_ms / 1000 if mark.key == deploy_key.key else 0.0,
        )
        for deploy_key in catalog.deploy_keys.list_keys(target)
    }


@routes.get("services/{name}/deploy-keys", "not_found", dashboard="write")
async def _list_deploy_keys(call: ApiCall[None]) -> tuple[DeployKeyInfo, ...]:
    """List the deploy keys that the current owner of a service has created, oldest first."""
    return tuple(_describe_keys(call).values())


@routes.post(
    "services/{name}/deploy-keys",
    *("not_found", "not_owner", "guest", "bad_name", "bad_gateway", "name_taken", "too_many_keys"),
    *WRITE_ERRORS,
    dashboard="write",
)
async def _create_deploy_key(call: ApiCall[DeployKeyCreateRequest]) -> DeployKeyCreateResponse:
    """Create a key with which a CI job deploys this service, and no other, without being a member."""
    service = call.resolve_service()
    domains = call.core.domains
    # A domain's sign-in page always has a certificate, even if the service itself has no name there.
    own = [domains.find(host) for host in domains.list_hosts_of(service)]
    chosen = call.body.gateway or next(
        (domain.login_host for domain in (*own, *domains.list_all()) if domain), ""
    )
    gateway = check_gateway_url(chosen) if chosen else ""
    secret = SecretKey(os.urandom(KEY_BYTES))
    written: ServiceWritten = await call.submit(CreateDeployKey(service.id, secret.public, call.body.name))
    if (info := _describe_keys(call).get(secret.public)) is None:
        text = f"{service.name} was transferred while its deploy key was created."
        raise CollaError("not_owner", text, "Ask its new owner for a key.")
    kind = format_service_kind(service.specification)
    text = format_credential(DeployCredential(service.id, secret.seed, gateway, kind))
    return DeployKeyCreateResponse(info, text, gateway, written.copies)


@routes.delete(
    "services/{name}/deploy-keys/{id}", "not_found", "not_owner", "guest", *WRITE_ERRORS, dashboard="write"
)
async def _revoke_deploy_key(call: ApiCall[None]) -> ServiceChangeResponse:
    """Revoke a deploy key, given by its ID or name. The version that it deployed keeps running."""
    service = call.resolve_service()
    wanted = call.path["id"]
    name = call.core.display_name(service)
    # Two of the owner's nodes can create keys of one name at the same time. All of them are revoked.
    keys = [
        key
        for key, info in _describe_keys(call).items()
        if wanted in (info.id, info.name) and not info.revoked
    ]
    if not keys:
        hint = f"Run `colla deploy-key ls {name}` to list its keys."
        raise CollaError("not_found", f"{name} has no valid deploy key {wanted!r}.", hint)
    written: list[ServiceWritten] = [await call.submit(RevokeDeployKey(service.id, key)) for key in keys]
    return ServiceChangeResponse(service.id.hex(), name, min(write.copies for write in written))
