"""The routes for apps with their own login: the setting, and the addresses for their clients."""

from __future__ import annotations

import secrets
from typing import Final

from colla.api.services import OwnLoginInfo, OwnLoginRequest
from colla.core.node import Core
from colla.core.services.requests import SetOwnLogin
from colla.model import finding_kinds as kinds
from colla.model.contribution import LAN_ADDRESS
from colla.model.findings import Finding, Fix, warn_about_service
from colla.model.lan import derive_app_lan_url
from colla.model.own_login import check_may_say_ready, check_may_skip_setup, find_own_login_obstacle
from colla.model.service import SETUP_MARKER_BYTES, Service
from colla.model.text import ELSEWHERE
from colla.node.api.routes import WRITE_ERRORS, ApiCall, ApiContext, RouteTable
from colla.node.api.volumes import check_served_copy, fetch_volume_status
from colla.node.ingress.lan_offers import LanOfferState
from colla.node.ingress.token_lookup import list_service_hosts
from colla.node.runner import now
from colla.node.volumes.snapshots.rpc import SnapshotRequest
from colla.node.volumes.snapshots.service import make_unmarked_error
from colla.project.recommended_apps import read_known_apps

OBSTACLES: Final[dict[LanOfferState, str]] = {
    "not_ready": "has not received the setting yet",
    "outside_audience": "belongs to someone who may not use the app",
    "often_off": "is not usually on",
    "no_lan": "does not listen on a home network",
    "port_taken": "cannot open the app's port",
    "no_name": "cannot answer for the name, because multicast DNS is off or blocked",
    "no_answer": "did not respond",
    "unknown": "gives a reason that this version of colla does not know",
}

routes = RouteTable()


@routes.get("services/{name}/own-login", "not_found", dashboard="write")
async def _get_own_login(call: ApiCall[None]) -> OwnLoginInfo:
    """Get the addresses for the clients of an app with its own login, and what they still lack."""
    return await _describe_own_login(call, call.resolve_service())


@routes.post(
    "services/{name}/own-login",
    *("bad_option", "not_found", "not_owner", "no_effect", "not_ready", "unreachable", *WRITE_ERRORS),
    dashboard="write",
)
async def _set_own_login(call: ApiCall[OwnLoginRequest]) -> OwnLoginInfo:
    """Say whether an app has its own login, and whether its set-up is done."""
    service = call.resolve_service()
    own_login = call.body.own_login
    marker = b""
    if own_login == "ready" and service.specification.volume:
        marker = await _mark_served_copy(call, service)
    elif own_login == "no" and await check_served_copy(call, service):
        check_may_skip_setup(service.specification)
    await call.submit(SetOwnLogin(service.id, own_login, marker))
    return await _describe_own_login(call, call.resolve_service())


async def _mark_served_copy(call: ApiCall[OwnLoginRequest], service: Service) -> bytes:
    """Store a set-up marker in the data of the running app, and return it. Raises `CollaError`."""
    specification = service.specification
    check_may_say_ready(service, call.core.context.require_member())
    if obstacle := find_own_login_obstacle(specification):
        raise obstacle
    marker = specification.setup_marker
    if specification.own_login != "ready" or not marker:
        marker = secrets.token_bytes(SETUP_MARKER_BYTES)
    # This waits for no failover, because the owner has not seen the next primary's copy.
    if not (primary := (await fetch_volume_status(call, service)).primary):
        raise make_unmarked_error(service.name, "it is not running")
    call.operation.commit()
    request = SnapshotRequest(service.id, "mark", version=specification.version, setup_marker=marker)
    await call.node.snapshot_service.call(primary, request)
    if call.resolve_service().specification != specification:
        raise make_unmarked_error(service.name, "its settings have changed meanwhile")
    return marker


async def _describe_own_login(call: ApiContext, service: Service) -> OwnLoginInfo:
    core = call.core
    specification = service.specification
    name = core.display_name(service)
    if specification.own_login == "no":
        return OwnLoginInfo(name, "no")
    text = (
        f"At its address in the home network, passwords for {name} travel unencrypted. A device on any "
        "Wi-Fi that a client joins can answer for that address, and ask the client for its password."
    )
    findings = [warn_about_service(name, kinds.PASSWORD_UNENCRYPTED, text)]
    gateways: tuple[str, ...] = ()
    own_login = specification.own_login
    if closed := await check_served_copy(call, service):
        own_login = "setup"
        findings += closed
    if own_login == "ready":
        offers = await call.node.lan_offers.fetch(service.id)
        states = [(core.node_name(node), state) for node, state in offers.items()]
        gateways = tuple(node for node, state in states if state == "offered")
        if not gateways:
            findings.append(_warn_about_gateways(name, states))
    if not (specification.volume or specification.uses):
        text = f"{name} has no volume. If a restart erases its accounts, a stranger can set it up again."
        findings.append(warn_about_service(name, kinds.ACCOUNTS_NOT_STORED, text))
    urls, obstacles = _check_domains(core, service)
    findings += obstacles
    needs = read_known_apps().get(service.origins.app.name) if service.origins.app else None
    if needs and needs.https == "required":
        text = f"The clients of {name} need HTTPS, so they do not work with its address in the home network."
        also = "" if specification.public else ", and install it again with --public"
        hint = "" if urls or obstacles else f"Give it a name in a domain{also}."
        findings.append(warn_about_service(name, kinds.CLIENTS_NEED_HTTPS, text, hint=hint))
    return OwnLoginInfo(
        name,
        own_login,
        lan_url=derive_app_lan_url(service.id),
        lan_gateways=gateways,
        https_urls=tuple(urls),
        clients=needs.clients if needs else "",
        findings=tuple(findings),
    )


def _check_domains(core: Core, service: Service) -> tuple[list[str], list[Finding]]:
    """Return the app's URLs in the group's domains that need no token, and a warning for each other one."""
    name = core.display_name(service)
    urls = []
    findings = []
    for host in list_service_hosts(core, service):
        if (domain := core.domains.find(host)) is None:
            continue
        serving = core.domains.list_serving(domain, now())
        if not service.specification.public:
            text = f"At {host}, clients still need an access token, because {name} is not public."
            hint = "To let them in from anywhere, install or deploy it again with --public."
            findings.append(warn_about_service(name, kinds.DOMAIN_NEEDS_TOKEN, text, hint=hint))
        elif any(domain.is_tunneled or gateway.has_certificate(host, now().wall_s) for gateway in serving):
            urls.append(f"https://{host}")
        else:
            text = f"No gateway has confirmed yet that it serves https://{host}."
            fix = Fix("check_domain", domain=domain.name)
            findings.append(warn_about_service(name, kinds.DOMAIN_NOT_SERVED, text, fix))
    return urls, findings


def _warn_about_gateways(name: str, states: list[tuple[str, LanOfferState]]) -> Finding:
    reasons = "; ".join(f"{node} {OBSTACLES[state]}" for node, state in states)
    text = f"No computer offers {name} in a home network: {reasons or 'none that is online is a gateway'}."
    hint = (
        f"To add a gateway, run `colla node contribute --gateway {LAN_ADDRESS}:8642`{ELSEWHERE}on a computer "
        "that is usually on, and whose owner may use the app."
    )
    return warn_about_service(name, kinds.NO_LAN_GATEWAY, text, hint=hint)
