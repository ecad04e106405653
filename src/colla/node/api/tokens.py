"""API routes that create, list, renew and revoke access tokens, and their warnings and audit log entries."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

from msgspec.structs import replace

from colla.api.tokens import (
    AccessLink,
    AccessTokenInfo,
    TokenCreateRequest,
    TokenCreateResponse,
    TokenRevokeResponse,
)
from colla.core.members.access_tokens import (
    AccessToken,
    CreateAccessToken,
    RenewAccessToken,
    RevokeAccessToken,
    derive_lan_password,
    derive_token_key,
    make_password,
)
from colla.core.node import Core
from colla.gateway.sign_in_pages import TOKEN_PATH
from colla.model.domains import GroupDomain
from colla.model.errors import CollaError
from colla.model.findings import Finding
from colla.model.ids import short_id
from colla.model.record import Record
from colla.node.api.domains import require_domain
from colla.node.api.routes import WRITE_ERRORS, ApiCall, RouteTable
from colla.node.ingress.lan_gateway import build_lan_links
from colla.node.ingress.single_sign_on import describe_token_user
from colla.node.ingress.token_lookup import can_use, find_exposure
from colla.node.runner import now

ID_CHARS_MIN = 6

routes = RouteTable()


@routes.get("tokens", dashboard="write")
async def _list_tokens(call: ApiCall[None]) -> tuple[AccessTokenInfo, ...]:
    """List all access tokens of the group, oldest first."""
    return tuple(
        _describe_token(call.core, token) for token in call.core.members.access_tokens.list_all(now())
    )


@routes.post(
    "tokens", "bad_token", "bad_domain", "not_found", "not_a_member", *WRITE_ERRORS, dashboard="write"
)
async def _create_token(call: ApiCall[TokenCreateRequest]) -> TokenCreateResponse:
    """Create an access token that lets a phone or a visitor use services on behalf of this member."""
    services = tuple(call.require_service(name).id for name in call.body.services)
    for service in map(call.require_service, call.body.services):
        if not can_use(call.core, service, call.core.context.require_member()):
            text = f"You may not use {service.name}, so a token of yours cannot open it."
            raise CollaError("bad_token", text, f"Ask {call.core.member_name(service.owner)}.")
    password = make_password(secrets.token_bytes(16))
    https_key = derive_token_key(call.core.identity.group, password)
    lan_password = derive_lan_password(https_key)
    key = derive_token_key(call.core.identity.group, lan_password)
    body = call.body
    if (body.dashboard or body.operator_domain) and (body.services or not body.personal):
        text = "A token that opens the dashboard must be personal and for all services."
        raise CollaError("bad_token", text, "Make it personal, and list no services.")
    domain = _resolve_operator_domain(call)
    operated = domain.name if domain else ""
    await call.submit(
        CreateAccessToken(
            key, body.name, services, body.ttl_s, body.personal, operated, body.dashboard, https_key.public
        )
    )
    gateways = call.node.gateway
    links = [replace(link, password=password) for link in gateways.access_tokens.build_https_links(password)]
    if domain is None:
        links += await build_lan_links(call.core, gateways.access_tokens, gateways.lan_gateway, lan_password)
    else:
        # Any other gateway that saw this password could act as the member.
        link = f"https://{domain.login_host}{TOKEN_PATH}#{password}"
        links = [candidate for candidate in links if candidate.link == link]
    token = _describe_token(call.core, _find_token(call.core, key.public.hex()))
    if not links:
        return TokenCreateResponse(token, password if token.dashboard else lan_password, "", {})
    best = min(links, key=_rank_link)
    return TokenCreateResponse(token, best.password, best.link, best.addresses, tuple(links))


def _rank_link(link: AccessLink) -> tuple[bool, bool, int]:
    """Return a sort key that prefers a link that works, and then one that works from more places."""
    is_broken = link.network == "internet" and bool(link.findings)
    return not link.link, is_broken, ("internet", "vpn", "lan", "lan_address").index(link.network)


def _resolve_operator_domain(call: ApiCall[TokenCreateRequest]) -> GroupDomain | None:
    if not call.body.operator_domain:
        return None
    domain = require_domain(call.core, call.body.operator_domain)
    if exposure := find_exposure(call.core, domain, call.core.context.require_member()):
        reason = exposure.describe(call.core)
        hint = "Use a domain that only your own nodes have served, or create a read-only token."
        raise CollaError("bad_token", f"Someone else could copy this token, because {reason}.", hint)
    return domain


@routes.delete("tokens/{id}", "not_found", "bad_token", "not_a_member", *WRITE_ERRORS, dashboard="write")
async def _revoke_token(call: ApiCall[None]) -> TokenRevokeResponse:
    """Revoke an access token by id prefix, or one of the caller's own tokens by name."""
    found = _find_token(call.core, call.path["id"])
    return TokenRevokeResponse(found.grant.name, await call.submit(RevokeAccessToken(found.id)))


@routes.post(
    "tokens/{id}/renewal",
    "not_found",
    "not_allowed",
    "bad_token",
    "not_a_member",
    *WRITE_ERRORS,
    dashboard="write",
)
async def _renew_token(call: ApiCall[None]) -> AccessTokenInfo:
    """Restart the lifetime of one of the caller's access tokens, even if it is expired or suspended."""
    found = _find_token(call.core, call.path["id"])
    await call.submit(RenewAccessToken(found.id))
    return _describe_token(call.core, _find_token(call.core, found.id.hex()))


def list_token_warnings(core: Core) -> list[Finding]:
    """Return a warning for each access token of the local member that expires soon or is suspended."""
    me = core.membership.owner_of(core.identity.node)
    return [
        warning for token, warning in core.members.access_tokens.list_warnings(now()) if token.member == me
    ]


def _find_token(core: Core, text: str) -> AccessToken:
    tokens = core.members.access_tokens.list_all(now())
    me = core.membership.owner_of(core.identity.node)
    # Match the caller's own token names first, because other members can influence their token ids.
    named = [token for token in tokens if (token.grant.name, token.member) == (text, me)]
    found = [token for token in named if token.state == "valid"]
    found = found or [token for token in named if token.state in ("suspended", "expired")]
    found = found or [
        token for token in tokens if len(text) >= ID_CHARS_MIN and token.id.hex().startswith(text)
    ]
    hint = "Specify the token by id. `colla token ls` lists the ids, and `--json` shows them in full."
    if not found:
        raise CollaError(
            "not_found", f"You have no valid access token named {text!r}, and no token has that id.", hint
        )
    if len({token.id for token in found}) > 1:
        raise CollaError("bad_token", f"{text!r} matches several access tokens.", hint)
    return found[0]


def _describe_token(core: Core, token: AccessToken) -> AccessTokenInfo:
    known = [(service, core.catalog.service(service)) for service in token.grant.services]
    names = tuple(core.display_name(found) if found else short_id(service) for service, found in known)
    issuer = core.member_name(token.member)
    user = describe_token_user(core, token).name
    return AccessTokenInfo(
        token.id.hex(),
        token.grant.name,
        issuer,
        names,
        token.expires_s,
        token.state,
        user,
        token.grant.operator_domain,
        token.opens_dashboard,
        sliding=token.grant.sliding,
        used_at_s=token.used_s,
    )


def token_audit_entries(core: Core) -> Iterator[tuple[Record, str, str]]:
    """Yield an audit log entry for the creation, the last renewal and the revocation of each access token.

    Each entry is the signed record of the change, which gives its time and author, the kind (`token_created`,
    `token_renewed` or `token_revoked`), and a description for display.
    """
    for token in core.members.access_tokens.list_all(now()):
        token_info = _describe_token(core, token)
        description = f"the access token {short_id(token.id)} ({token_info.name})"
        yield (
            token.record,
            "token_created",
            f"{token_info.member} created {description} for {token_info.describe_scope()}",
        )
        if token.renewal is not None:
            yield token.renewal, "token_renewed", f"{token_info.member} renewed {description}"
        if token.revocation is not None:
            writer = core.membership.author_of(token.revocation)
            yield (
                token.revocation,
                "token_revoked",
                f"{core.member_name((writer or token).member)} revoked {description}",
            )
