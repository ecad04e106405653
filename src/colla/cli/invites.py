"""`colla invite`: commands that create, list and revoke join tokens."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from colla.api.types import InviteInfo, InviteRequest, InviteResponse
from colla.cli.command import Here, report_group_change, understood
from colla.cli.completion import complete_members
from colla.cli.output import count_text, list_text, moment_text, parse_duration, qr_text
from colla.client.bundle import MAKE_HINT, find_bundle, read_requirements, write_invite_file
from colla.model.errors import CollaError
from colla.model.public_json import to_public

INSTALL_LINE = "# Install colla from its source code first; see its README."
EXPIRY_S_MAX = 366 * 24 * 3600.0
ExternalRelayOption = Annotated[
    str,
    typer.Option(
        "--external-relay",
        metavar="URL",
        help="From now on, connect through this iroh relay outside the group, such as "
        "https://euc1-1.relay.n0.iroh.link (run by the company n0), or `none`. The relay sees your addresses "
        "and the timing and size of your traffic, but not its content.",
    ),
]


async def create_invite(
    here: Here,
    my_node: Annotated[
        bool, typer.Option("--my-node", help="Invite another node of your own instead of a person.")
    ] = False,
    expires: Annotated[
        str, typer.Option("--expires", metavar="DURATION", help="How long it is valid, such as 12h or 2w.")
    ] = "7d",
    role: Annotated[
        str, typer.Option("--role", help="The new member's role: administrator, member or guest.")
    ] = "member",
    uses: Annotated[
        int, typer.Option("--uses", metavar="COUNT", min=1, help="How many nodes can join with it.")
    ] = 1,
    member: Annotated[
        str,
        typer.Option(
            "--member",
            help="Invite a new node for an existing member who has lost theirs.",
            autocompletion=complete_members,
        ),
    ] = "",
    file: Annotated[
        bool, typer.Option("--file", help="Write a single file that installs colla and joins the group.")
    ] = False,
    qr: Annotated[bool, typer.Option("--qr", help="Also show the join token as a QR code.")] = False,
    external_relay: ExternalRelayOption = "",
) -> None:
    """Create an invite and print a command that you can send to the invited person.

    The invite contains a join token. Keep it secret: anyone who has it can join until it expires, is used up
    or is revoked.

    If colla was installed from an invite, or you have run `make bundle`, the command also installs colla.

    Examples:
        colla invite
        colla invite --file
        colla invite --expires 12h --qr
        colla invite --role guest --uses 20
        colla invite --my-node
        colla invite --member ben
    """
    expiry_s = understood(parse_duration, expires, "--expires")
    if not 0 < expiry_s <= EXPIRY_S_MAX:
        raise typer.BadParameter("the duration must be positive and at most one year", param_hint="--expires")
    bundle = find_bundle() if file else None
    if file and bundle is None:
        raise CollaError(
            "no_bundle", "--file needs an installer bundle, and this computer has none.", MAKE_HINT
        )
    request = InviteRequest(my_node, expiry_s, role, uses, member, external_relay)
    async with here.client() as client:
        answer = await client.create_invite(request)
    written = write_invite_file(Path(), answer.group_name, answer.join_token, bundle) if bundle else None
    if here.out.json:
        here.out.answer({**to_public(answer), "file": str(written)} if written else answer)
        return
    _print_invite(here, request, answer, bundle, written)
    if qr:
        here.out.verbatim(qr_text(answer.join_token))
    if answer.connectivity_warning:
        here.out.note(answer.connectivity_warning, "yellow")


def _print_invite(
    here: Here, request: InviteRequest, answer: InviteResponse, bundle: Path | None, written: Path | None
) -> None:
    uses, member, role = request.uses, request.member, request.role
    whom = "one person" if uses == 1 else f"{uses} people"
    if request.own_node or member:
        whom = f"{count_text(uses, 'more node')} of {member or 'yours'}"
    elif role != "member":
        whom = f"{whom} as {role}"
    until = moment_text(answer.expires_at_s)
    what = "this file" if written else "only the long line below"
    here.out.note(f"This invite is for {whom} and is valid until {until}. Send {what}, and keep it secret.")
    if bundle and written:
        here.out.verbatim(str(written))
        here.out.note(
            f"The recipient saves the file and runs `sh {written}` to install colla and join. "
            f"This requires {read_requirements(bundle)}."
        )
    else:
        _say_line(here, answer)


def _say_line(here: Here, answer: InviteResponse) -> None:
    out, install = here.out, answer.install
    as_file = "`colla invite --file` writes an installer file that you can send instead."
    if install is None or not install.command:
        out.verbatim(INSTALL_LINE)
        # `echo` is a part of the shell: the ticket is the argument of no process.
        out.verbatim(f"echo {answer.join_token} | colla join")
        out.note(f"{install.error} {as_file}" if install else MAKE_HINT)
        return
    out.note("")
    out.verbatim(install.command)
    out.note("")
    out.note(
        "Pasted into a terminal, this line installs colla and joins the group. It requires "
        f"{install.requirements}. "
        "If colla is already installed, run `colla join` and paste the line there."
    )
    out.note(
        as_file
        if install.works_outside_lan
        else f"The line may not work from outside this computer's network. {as_file}"
    )


async def list_invites(
    here: Here,
    every: Annotated[bool, typer.Option("--all", help="Include used, expired and revoked invites.")] = False,
) -> None:
    """List the invites that can still be used.

    Examples:
        colla invite ls
        colla invite ls --all
    """
    async with here.client() as client:
        found = [each for each in await client.list_invites() if every or each.status == "open"]
    columns = ("INVITE", "STATUS", "FOR", "USED BY", "EXPIRES", "CREATED BY", "NODE")
    here.out.rows(found, columns, _join_token_row)


def _join_token_row(join_token: InviteInfo) -> tuple[str, ...]:
    whom = f"nodes of {join_token.member}" if join_token.member else join_token.role
    return (
        join_token.id[:10],
        join_token.status,
        whom,
        f"{len(join_token.used_by)}/{join_token.uses} {list_text(join_token.used_by) if join_token.used_by else ''}".strip(),
        moment_text(join_token.expires_at_s),
        f"{join_token.inviter} (you)" if join_token.mine else join_token.inviter or "–",
        join_token.node or "–",
    )


async def revoke_invite(
    here: Here,
    invite: Annotated[str, typer.Argument(help="The ID from `colla invite ls`, or a prefix of it.")],
) -> None:
    """Revoke an invite. Members who have already joined with it stay in the group.

    Examples:
        colla invite revoke 3fa85f64
    """
    async with here.client() as client:
        answer = await client.revoke_invite(invite)
    report_group_change(here, answer, "Revoked the invite.")
