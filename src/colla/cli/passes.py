"""Commands on passes, for phones and visitors: give, list, revoke. A password is shown once, and is never an argument."""

from __future__ import annotations

from typing import Annotated

import typer
from msgspec.structs import replace

from colla.cli.command import USE_PANEL, Here, command, commands, understood
from colla.cli.output import count_text, list_text, moment_text, parse_duration, qr_text, short_id
from colla.client.client import Client
from colla.client.types import PassReport, PassRequest

ALL = "all services"


async def give(
    here: Here,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Whom or what it is for.")],
    services: Annotated[
        list[str] | None,
        typer.Argument(metavar="[SERVICE]...", help="What it opens; all services if none is named."),
    ] = None,
    expires: Annotated[str, typer.Option("--expires", help="How long it counts; a year at most.")] = "90d",
    door: Annotated[
        bool,
        typer.Option("--door/--no-door", help="Make this computer a gateway for its house, if it is none."),
    ] = True,
) -> None:
    """Let a phone or a visitor in the house use services in your name: by a code to scan, or a password."""
    request = PassRequest(name, tuple(services or ()), understood(parse_duration, expires, "--expires"))
    async with here.client() as client:
        for service in request.services:
            await client.service(service)  # No door opens for a slip of the finger.
        if door:
            await _open_door(here, client)
        answer = await client.give_pass(request)
    if not answer.link:
        here.out.warn(
            "Phones do not reach this computer: it is no gateway in a home network. The password counts at every"
            " computer of the group that is one: `colla contribute --gateway home:8642`."
        )
    if here.out.json:
        here.out.answer(answer)
        return
    given = answer.given
    here.out.note(
        f"For {given.name}: {list_text(given.services, ALL)}, in your name, until {moment_text(given.expires_s)}."
        " It is shown only now; treat it like a key."
    )
    if answer.link and here.out.terminal:
        here.out.say(qr_text(answer.link))
    link = [("scan or open", answer.link)] if answer.link else []
    here.out.pairs([*link, ("password", answer.password), *answer.addresses.items()])
    here.out.note("An app, such as a calendar, takes its service's address, any user name, and the password.")


async def _open_door(here: Here, client: Client) -> None:
    node = await client.node()
    question = "Let devices in this computer's network in: to public services, and with a pass to others?"
    if not node.contribution.gateway and here.out.ask(question, default=True):
        await client.contribute(replace(node.contribution, gateway=f"home:{node.gateway.rpartition(':')[2]}"))
        here.out.note(
            "This computer is a gateway for its house now; `colla contribute --gateway none` ends that."
        )


async def list_(
    here: Here, every: Annotated[bool, typer.Option("--all", help="Also those that count no more.")] = False
) -> None:
    """List the group's passes."""
    async with here.client() as client:
        found = [one for one in await client.passes() if every or one.fate == "valid"]
    here.out.rows(found, ("PASS", "FOR", "IS", "OPENS", "UNTIL", "BY"), _row)


def _row(one: PassReport) -> tuple[str, ...]:
    opens = list_text(one.services, ALL)
    return short_id(one.id), one.name, one.fate, opens, moment_text(one.expires_s), one.member


async def revoke(
    here: Here,
    which: Annotated[str, typer.Argument(metavar="PASS", help="Its id; of your own, also its name.")],
) -> None:
    """Take a pass back: one of yours, or as an administrator anybody's."""
    async with here.client() as client:
        answer = await client.revoke_pass(which)
    known = count_text(answer.copies, "computer")
    here.out.result(answer, f"The pass for {answer.name} counts no more; that is known to {known} so far.")


def add(app: typer.Typer) -> None:
    """Declare these commands."""
    pass_app = commands("Let phones and visitors use services: give, list, revoke.")
    app.add_typer(pass_app, name="pass", rich_help_panel=USE_PANEL)
    examples = ("colla pass give my-phone", "colla pass give grandma photos calendar --expires 2w")
    command(pass_app, USE_PANEL, examples=examples)(give)
    command(pass_app, USE_PANEL, name="list", examples=("colla pass list --all",))(list_)
    command(pass_app, USE_PANEL, examples=("colla pass revoke my-phone",))(revoke)
