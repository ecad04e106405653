"""`colla token`: commands on access tokens. A token's password is shown once and is never an argument."""

from __future__ import annotations

from typing import Annotated

import typer
from msgspec.structs import replace

from colla.api.types import AccessTokenInfo, TokenCreateRequest
from colla.cli.command import Here, understood
from colla.cli.completion import complete_services
from colla.cli.output import list_text, moment_text, parse_duration, qr_text, short_id, stored_on_text
from colla.client.client import Client

ALL = "all services"


async def create_token(
    here: Here,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The person or device that the token is for.")],
    services: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SERVICE",
            help="The services that the token may access. Default: all services.",
            autocompletion=complete_services,
        ),
    ] = None,
    expires: Annotated[
        str, typer.Option("--expires", metavar="DURATION", help="How long it is valid, at most one year.")
    ] = "90d",
    door: Annotated[
        bool,
        typer.Option(
            "--lan-gateway/--no-lan-gateway",
            help="Make this node a gateway for its LAN if it is not one yet (the default).",
        ),
    ] = True,
) -> None:
    """Create an access token, so that a phone or a visitor on your LAN can use services on your behalf.

    The token is shown once, as a QR code and as a password.

    Examples:
        colla token create my-phone
        colla token create grandma photos calendar --expires 2w
    """
    request = TokenCreateRequest(
        name, tuple(services or ()), understood(parse_duration, expires, "--expires")
    )
    async with here.client() as client:
        for service in request.services:
            await client.get_service(service)  # A mistyped name must fail before the gateway opens.
        if door:
            await _open_door(here, client)
        answer = await client.create_token(request)
    if not answer.link:
        here.out.warn(
            "Phones cannot reach this node, because it is not a LAN gateway. The password works "
            "on every node "
            "that is one. To make this node one, run `colla node contribute --gateway lan:8642`."
        )
    if here.out.json:
        here.out.answer(answer)
        return
    given = answer.token
    here.out.note(
        f"The token for {given.name} can access {list_text(given.services, ALL)} on your behalf until "
        f"{moment_text(given.expires_at_s)}. It is shown only once. Keep it secret."
    )
    if answer.link and here.out.terminal:
        here.out.verbatim(qr_text(answer.link))
    link = [("scan or open", answer.link)] if answer.link else []
    here.out.pairs([*link, ("password", answer.password), *answer.addresses.items()])
    here.out.note("In an app such as a calendar, enter the service's URL, any user name, and this password.")


async def _open_door(here: Here, client: Client) -> None:
    node = await client.get_node()
    question = "Let devices on this LAN reach public services, and other services with an access token?"
    if not node.contribution.gateway and here.out.ask(question, default=True):
        await client.contribute(replace(node.contribution, gateway=f"home:{node.gateway.rpartition(':')[2]}"))
        here.out.note(
            "This node is now a LAN gateway. Turn this off with `colla node contribute --gateway none`."
        )


async def list_tokens(
    here: Here,
    every: Annotated[bool, typer.Option("--all", help="Include expired and revoked tokens.")] = False,
) -> None:
    """List the access tokens of the group.

    Examples:
        colla token ls --all
    """
    async with here.client() as client:
        found = [one for one in await client.list_tokens() if every or one.status == "valid"]
    here.out.rows(found, ("TOKEN", "NAME", "STATUS", "SERVICES", "EXPIRES", "CREATED BY"), _row)


def _row(one: AccessTokenInfo) -> tuple[str, ...]:
    opens = list_text(one.services, ALL)
    return short_id(one.id), one.name, one.status, opens, moment_text(one.expires_at_s), one.member


async def revoke_token(
    here: Here,
    which: Annotated[
        str, typer.Argument(metavar="TOKEN", help="The token's ID, or its name if it is yours.")
    ],
) -> None:
    """Revoke an access token. You can revoke your own tokens, and administrators can revoke any token.

    Examples:
        colla token revoke my-phone
    """
    async with here.client() as client:
        answer = await client.revoke_token(which)
    here.out.result(answer, f"Revoked the token for {answer.name}. {stored_on_text(answer.durable_nodes)}")
