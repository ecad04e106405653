"""The types of the local API for access tokens."""

from __future__ import annotations

import msgspec

from colla.model.findings import Finding


class TokenCreateRequest(msgspec.Struct, frozen=True):
    """A request to create an access token, which lets a device without a node use services.

    Attributes:
        name: A label for the token's holder.
        services: The services that the token may access. If empty, it may access all, including future ones,
            except while their audience is restricted. With `dashboard`, there is no exception.
        ttl_s: The token's lifetime in seconds. Without one, it lasts until it has not been used for 90 days.
        personal: Whether single sign-on treats the holder as the member, and not as a user of its own.
        operator_domain: A domain at which the token may also make changes in the dashboard. The caller must
            own it, and only the caller's nodes may ever have been its gateways. It implies `dashboard`.
        dashboard: Whether the token also opens the dashboard, read-only, at the group's domains. Such a token
            must be personal and for all services.
    """

    name: str
    services: tuple[str, ...] = ()
    ttl_s: float | None = None
    personal: bool = False
    operator_domain: str = ""
    dashboard: bool = False


class AccessTokenInfo(msgspec.Struct, frozen=True):
    """An access token (a credential for a device without a node, such as a phone), without its password.

    Attributes:
        name: A label for the token's holder.
        member: The member who created the token.
        services: The services that the token may access. Empty means what it does in `TokenCreateRequest`.
        status: `valid`, `expired`, `revoked`, `suspended`, `void` or `too_new`. A token is suspended if the
            node that created or last renewed it was removed. It is void if its member was, or if two nodes
            claim to have created it. One that is too new works only on nodes with a newer colla.
        user: The user name with which single sign-on presents the holder to services.
        operator_domain: The domain at which the token may make changes in the dashboard, or empty.
        dashboard: Whether the token opens the dashboard.
        sliding: Whether each use puts `expires_at_s` off.
        used_at_s: When a gateway last reported its use, or 0. The true time can be up to an hour later.
    """

    id: str
    name: str
    member: str
    services: tuple[str, ...]
    expires_at_s: float
    status: str
    user: str = ""
    operator_domain: str = ""
    dashboard: bool = False
    sliding: bool = False
    used_at_s: float = 0.0

    def describe_scope(self) -> str:
        """Return what the token opens, as a phrase such as `all services and the read-only dashboard`."""
        if self.operator_domain:
            return f"all services and the dashboard with changes at {self.operator_domain}"
        if self.dashboard:
            return "all services and the read-only dashboard"
        return ", ".join(self.services) or "all services without a restricted audience"


class AccessLink(msgspec.Struct, frozen=True):
    """One way in which a device reaches services with a new access token.

    Attributes:
        network: From where it works: `internet`, `lan` or `vpn`. `lan_address` is the fallback for a device
            that cannot resolve the `.local` name in the `lan` link.
        link: A URL that signs a browser in with the token, or "" if the password must be typed.
        addresses: The URL of each accessible service, by service name.
        findings: Why it does not work yet, or would not survive a failure.
        password: The token's password for these addresses. The one for a LAN or VPN works nowhere else.
    """

    network: str
    link: str
    addresses: dict[str, str]
    findings: tuple[Finding, ...] = ()
    password: str = ""


class TokenCreateResponse(msgspec.Struct, frozen=True):
    """A newly created access token. This is the only response that contains its password.

    `password`, `link` and `addresses` are those of the best entry of `links`. If there is none, there is only
    the password for LAN gateways, or for a token that opens the dashboard the one for HTTPS.

    Attributes:
        link: A URL that logs a browser in with the token.
        addresses: The URL of each accessible service, by service name.
        links: The ways to use the token: at the group's domains, and on this node's LAN and VPNs.
    """

    token: AccessTokenInfo
    password: str
    link: str
    addresses: dict[str, str]
    links: tuple[AccessLink, ...] = ()


class TokenRevokeResponse(msgspec.Struct, frozen=True):
    """The name of a revoked access token, and the number of nodes that have stored the revocation durably."""

    name: str
    durable_nodes: int
