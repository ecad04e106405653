"""`colla token`: commands on access tokens. A token's password is shown once and is never an argument."""

from typing import Annotated

import typer
from msgspec.structs import replace

from colla.api.tokens import AccessTokenInfo, TokenCreateRequest, TokenCreateResponse
from colla.cli.command import parse_option
from colla.cli.completion import complete_services
from colla.cli.context import CommandContext
from colla.cli.output import (
    CommandOutput,
    format_count,
    format_qr_code,
    format_time,
    parse_period,
    shorten_id,
)
from colla.cli.root_certificate import print_root
from colla.cli.token_access import ReadOption, RemoveOption, WriteOption, collect_access
from colla.client.client import Client
from colla.model.contribution import LAN_ADDRESS
from colla.model.text import ELSEWHERE

NETWORK_LABELS = {"internet": "from anywhere", "lan": "on the LAN", "vpn": "in the VPN"}

AllServicesOption = Annotated[
    bool,
    typer.Option(
        "--all",
        help="Besides the services that you name, it opens all without a restricted audience, also later "
        "ones.",
    ),
]
ExpiresOption = Annotated[
    str | None,
    typer.Option(
        "--expires",
        metavar="DURATION",
        help="How long it is valid, at most one year. Default: until it has not been used for 90 days.",
    ),
]
PersonalOption = Annotated[
    bool,
    typer.Option(
        "--personal",
        help="The token is for your own device, so single sign-on opens your own accounts in apps.",
    ),
]
LanGatewayOption = Annotated[
    bool | None,
    typer.Option(
        "--lan-gateway/--no-lan-gateway",
        help="Make this node a gateway for its LAN if it is not one yet. This is the default unless the "
        "token opens the dashboard, or its services have addresses in the group's domains.",
    ),
]
DashboardOption = Annotated[
    bool,
    typer.Option(
        "--dashboard",
        help="The token also opens the dashboard, read-only, at the group's domains. This implies "
        "--personal.",
    ),
]
UnencryptedOption = Annotated[
    bool,
    typer.Option(
        "--unencrypted",
        help="On the LAN, the token uses plain HTTP, so any Wi-Fi that the device joins can steal it. It is "
        "for a device that cannot install the root certificate or find .local names, such as a television.",
    ),
]
OperateOption = Annotated[
    str,
    typer.Option(
        "--operate",
        metavar="DOMAIN",
        help="The token may also make changes in the dashboard at this domain, which only your own nodes may "
        "ever have served. This implies --dashboard.",
    ),
]


async def create_token(
    context: CommandContext,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The person or device that the token is for.")],
    services: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SERVICE",
            help="The services that the token may access. Default: all without a restricted audience.",
            autocompletion=complete_services,
        ),
    ] = None,
    all_services: AllServicesOption = False,
    read_only: Annotated[
        bool, typer.Option("--read-only", help="It may only read, except where you pass --write.")
    ] = False,
    read: ReadOption = None,
    write: WriteOption = None,
    remove: RemoveOption = None,
    expires: ExpiresOption = None,
    personal: PersonalOption = False,
    dashboard: DashboardOption = False,
    operator_domain: OperateOption = "",
    unencrypted: UnencryptedOption = False,
    lan_gateway: LanGatewayOption = None,
) -> None:
    """Create an access token, so that a phone or a visitor can use services on your behalf.

    The token is shown once, as a QR code, a link and a password. It works from anywhere at the group's
    domains, and over HTTPS on your LAN. For the LAN, a device first installs the group's root certificate
    with a code of its own.

    Examples:
        colla token create my-phone --personal
        colla token create grandma photos calendar --expires 2w
        colla token create grandpa --all --read-only --write calendar
        colla token create television films --unencrypted
        colla token create my-phone --operate anna.example
    """
    ttl_s = None if expires is None else parse_option(parse_period, expires, "--expires")
    dashboard = dashboard or bool(operator_domain)
    request = TokenCreateRequest(
        name,
        tuple(services or ()),
        ttl_s,
        personal or dashboard,
        operator_domain,
        dashboard,
        unencrypted=unencrypted,
    )
    access = collect_access(read, write, remove)
    request = replace(request, all_services=all_services, read_only=read_only, access=access)
    async with context.open_client() as client:
        # A mistyped name must fail before the gateway opens.
        named = [await client.get_service(service) for service in (*request.services, *access)]
        if lan_gateway is None and not dashboard:
            chosen = await client.list_services() if all_services or remove or not named else named
            lan_gateway = unencrypted or not (chosen and all(service.sign_in_page for service in chosen))
        if lan_gateway:
            await offer_lan_gateway(context.out, client)
        response = await client.create_token(request)
    if dashboard and not any(link.network == "internet" for link in response.links):
        context.out.warn("A phone opens the dashboard only at a domain, and the group has none yet.")
    elif not response.links:
        context.out.warn(
            "The token has no link, because no LAN gateway can serve it. Run "
            f"`colla node contribute --gateway lan:8642`{ELSEWHERE}on a member's node that is connected to a "
            "LAN, and then create the token again."
        )
    if context.out.json:
        context.out.print_json(response)
        return
    _print_token(context.out, response)
    # The QR code would push earlier lines off the screen.
    for link in response.links:
        context.out.warn(*link.findings)
    context.out.warn(*response.findings)


def _describe_lifetime(token: AccessTokenInfo) -> str:
    return "for as long as it is used" if token.sliding else f"until {format_time(token.expires_at_s)}"


def _print_token(out: CommandOutput, response: TokenCreateResponse) -> None:
    token = response.token
    out.note(
        f"The token for {token.name} can access {token.describe_scope()}. It works on your behalf "
        f"{_describe_lifetime(token)}. It is shown only once. Keep it secret."
    )
    is_pairing = any(link.needs_root and link.link == response.link for link in response.links)
    if response.root and is_pairing:
        out.note("1. Install the group's root certificate, unless the device has it already:")
        print_root(out, response.root)
        out.note("2. Sign in:")
    if response.link and out.is_terminal:
        out.print_verbatim(format_qr_code(response.link))
    pairs = [("scan or open", response.link)] if response.link else []
    pairs += [("password", response.password), *response.addresses.items()]
    for link in response.links:
        if link.network == "lan_address":
            pairs.append(("fallback", link.link))
        elif (link.link, link.addresses) != (response.link, response.addresses):
            where = NETWORK_LABELS.get(link.network, link.network)
            pairs += [(f"or open {where}", link.link)] if link.link else []
            if link.password not in ("", response.password):
                pairs.append((f"password {where}", link.password))
            pairs += [(f"{service} {where}", url) for service, url in link.addresses.items()]
    out.print_pairs(pairs)
    if response.root and not is_pairing:
        out.note("For the LAN, a device first installs the root certificate that `colla token root` shows.")
    if response.root and is_pairing:
        out.note("If the device cannot install the root or find the .local name, use --unencrypted.")
    if token.unencrypted:
        out.note("On the LAN, this token is not encrypted. Use it only for a device that stays at home.")
    if any(link.network == "lan_address" for link in response.links):
        out.note(
            "If a phone cannot find the .local name, open the fallback, and use its IP address in apps too. "
            "It works only while that node is on and keeps its address. If the phone has been on an "
            "untrusted Wi-Fi, first close its browser's tabs and clear its data."
        )
    if token.operator_domain:
        out.note("Whoever has this link can act as you. Open it only in a browser, and never in an app.")
    else:
        out.note("In an app such as a calendar, enter the service's URL, any user name, and this password.")


async def offer_lan_gateway(out: CommandOutput, client: Client) -> None:
    """Ask whether to make the node a LAN gateway, unless it has a gateway. Without a terminal, do it.

    Raises:
        CollaError: `port_in_use`, or another error that keeps the gateway from listening.
    """
    node = await client.get_node()
    question = "Let phones on this network reach the group's apps? Private apps need a token or a login."
    if not node.contribution.gateway and out.ask_yes_no(question, default=True):
        address = f"{LAN_ADDRESS}:{node.gateway.rpartition(':')[2]}"
        await client.update_contribution(lambda current: replace(current, gateway=address))
        out.note("This node is now a LAN gateway. Turn this off with `colla node contribute --gateway none`.")


async def list_tokens(
    context: CommandContext,
    include_all: Annotated[bool, typer.Option("--all", help="Include expired and revoked tokens.")] = False,
) -> None:
    """List the access tokens of the group, and when each was last used, to within an hour.

    Examples:
        colla token ls --all
    """
    async with context.open_client() as client:
        tokens = await client.list_tokens()
    shown = ("valid", "suspended", "too_new")
    found = [item for item in tokens if include_all or item.is_adoptable or item.status in shown]
    context.out.print_rows(
        found,
        ("TOKEN", "NAME", "STATUS", "SERVICES", "LAST USED", "EXPIRES", "CREATED BY", "USER", "LAN"),
        _format_row,
    )


def _format_row(item: AccessTokenInfo) -> tuple[str, ...]:
    expiry = format_time(item.expires_at_s)
    return (
        shorten_id(item.id),
        item.name,
        "adoptable" if item.is_adoptable else item.status,
        item.describe_scope(),
        format_time(item.used_at_s) if item.used_at_s else "never",
        f"{expiry} if unused" if item.sliding and item.status == "valid" else expiry,
        f"{item.adopted_from}, adopted by {item.member}" if item.adopted_from else item.member,
        item.user,
        "unencrypted" if item.unencrypted else "https",
    )


async def renew_token(
    context: CommandContext,
    which: Annotated[str, typer.Argument(metavar="TOKEN", help="The name or ID of a token of yours.")],
) -> None:
    """Restart the lifetime of an access token. Its device needs no new code.

    This also brings back a token that has expired, or that the removal of a node has suspended. If that node
    may have been stolen, revoke the token instead, because the thief may have made or read it.

    Examples:
        colla token renew visitor
    """
    async with context.open_client() as client:
        token = await client.renew_token(which)
    context.out.print_result(
        token, f"The token for {token.name} can access {token.describe_scope()} {_describe_lifetime(token)}."
    )


async def revoke_token(
    context: CommandContext,
    which: Annotated[
        str, typer.Argument(metavar="TOKEN", help="The token's ID, or its name if it is yours.")
    ],
) -> None:
    """Revoke an access token. You can revoke your own tokens, and administrators can revoke any token.

    Examples:
        colla token revoke my-phone
    """
    async with context.open_client() as client:
        response = await client.revoke_token(which)
    where = format_count(response.durable_nodes, "node")
    context.out.print_result(response, f"Revoked the token for {response.name} on {where}.")
    if not context.out.json:
        context.out.warn(*response.findings)
