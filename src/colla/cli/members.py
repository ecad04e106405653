"""Commands on the group: who belongs, who is here, how somebody joins; roles, names, removals, and whose a service is."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from colla.cli.command import (
    GROUP_PANEL,
    SERVICES_PANEL,
    Here,
    VerboseOption,
    YesOption,
    command,
    commands,
    understood,
)
from colla.cli.output import (
    agents_text,
    count_text,
    duration_text,
    list_text,
    moment_text,
    parse_duration,
    qr_text,
    short_id,
    size_text,
)
from colla.client.bundle import MAKE_HINT, find_bundle, needs, write_invitation
from colla.client.client import Client
from colla.client.types import (
    ChangedAnswer,
    ComputerReport,
    InviteAnswer,
    InviteRequest,
    MemberReport,
    ServiceReport,
    StatusReport,
    TicketReport,
)
from colla.model.contribution import ALL_AGENTS
from colla.model.errors import CollaError

INSTALL_LINE = "# Install colla from a checkout of its source: its README says how."
PRESENCE_WORDS = {"online": "here", "suspected": "silent", "offline": "away"}
EXPIRY_S_MAX = 366 * 24 * 3600.0
ASKED_MAX, ASKING_S, LATELY_S = 32, 1.0, 3600.0
"""`status` asks after so many programs, waits so long for that, and tells of failures of this age."""

MemberArgument = Annotated[str, typer.Argument(help="The member's name, as `colla members` shows it.")]
ComputerArgument = Annotated[str, typer.Argument(help="The computer's name, as `colla nodes` shows it.")]
NewNameArgument = Annotated[str, typer.Argument(help="The new name.", metavar="NEW")]
IntroducerOption = Annotated[
    str,
    typer.Option(
        "--introducer",
        metavar="URL",
        help="From now on meet through this iroh relay outside the group, as https://euc1-1.relay.n0.iroh.link of the company"
        " n0; or none. It sees your addresses, when you talk and how much, never what.",
    ),
]
ReasonOption = Annotated[str, typer.Option("--reason", help="Why; everybody can read it.")]


async def show(here: Here) -> None:
    """Show the group that this computer is in, and this computer's place in it."""
    async with here.client() as client:
        node = await client.node()
        members = await client.members()
    if here.out.json:
        here.out.answer(node)
        return
    here.out.pairs(
        (
            ("group", node.group_name),
            ("id", node.group),
            ("election", node.election),
            ("members", str(len(members))),
            ("I am", node.member_name),
            ("this computer", f"{node.name} ({short_id(node.node)})"),
            ("folder", str(here.folder())),
        )
    )


async def invite(
    here: Here,
    my_computer: Annotated[
        bool, typer.Option("--my-computer", help="For a further computer of mine, not for another person.")
    ] = False,
    expires: Annotated[str, typer.Option("--expires", help="How long it can be used: 12h, 7d, 2w.")] = "7d",
    role: Annotated[
        str, typer.Option("--role", help="What they become: administrator, member or guest.")
    ] = "member",
    uses: Annotated[int, typer.Option("--uses", min=1, help="How many may come with it.")] = 1,
    member: Annotated[
        str, typer.Option("--for", help="For a computer of this member, who lost theirs.", metavar="MEMBER")
    ] = "",
    file: Annotated[
        bool, typer.Option("--file", help="Write one file that installs colla and joins.")
    ] = False,
    qr: Annotated[bool, typer.Option("--qr", help="Show a QR code as well.")] = False,
    introducer: IntroducerOption = "",
) -> None:
    """Invite a person, or a further computer of yours: prints a line to paste into a chat.

    The ticket lets one computer in, or as many as --uses says. Treat it like a key: whoever has it can join until it expires,
    is used, or is revoked (`colla tickets`). Guests use services, they offer none.

    Where colla came by an invitation, and after `make bundle`, the line installs colla too.
    """
    expiry_s = understood(parse_duration, expires, "--expires")
    if not 0 < expiry_s <= EXPIRY_S_MAX:
        raise typer.BadParameter("a ticket can be used for a year at most", param_hint="--expires")
    bundle = find_bundle() if file else None
    if file and bundle is None:
        raise CollaError("no_bundle", "This computer has no bundle of colla to put into a file.", MAKE_HINT)
    async with here.client() as client:
        answer = await client.invite(InviteRequest(my_computer, expiry_s, role, uses, member, introducer))
    written = write_invitation(Path(), answer.group_name, answer.ticket, bundle) if bundle else None
    if here.out.json:
        here.out.answer({**msgspec.structs.asdict(answer), "file": str(written)} if written else answer)
        return
    computers = "another computer" if uses == 1 else f"{uses} more computers"
    whom = "one person" if uses == 1 else f"{uses} persons"
    if my_computer or member:
        whom = f"{computers} of {member or 'yours'}"
    elif role != "member":
        whom = f"{whom} as {role}"
    until = moment_text(answer.expires_s)
    what = "this file" if written else "only the one long line below"
    here.out.note(f"For {whom}, until {until}. Send {what}; treat it like a key.")
    if bundle and written:
        here.out.say(str(written))
        here.out.note(
            f"They save this file and type `sh {written}`: it installs colla and joins, on {needs(bundle)}."
        )
    else:
        _say_line(here, answer)
    if qr:
        here.out.say(qr_text(answer.ticket))
    if answer.outlook:
        here.out.note(answer.outlook, "yellow")


def _say_line(here: Here, answer: InviteAnswer) -> None:
    out, install = here.out, answer.install
    as_file = "`colla invite --file` writes a file that brings colla anywhere."
    if install is None or not install.line:
        out.say(INSTALL_LINE)
        # `echo` is a part of the shell: the ticket is the argument of no process.
        out.say(f"echo {answer.ticket} | colla join")
        out.note(f"{install.problem} {as_file}" if install else MAKE_HINT)
        return
    out.note("")
    out.say(install.line)
    out.note("")
    out.note(
        f"In a terminal it installs colla and joins, on {install.needs}. Who has colla already types `colla join` and pastes it there."
    )
    out.note(
        as_file
        if install.anywhere
        else f"From outside this computer's network the line may not get through. {as_file}"
    )


async def members(
    here: Here,
    former: Annotated[
        bool, typer.Option("--former", help="Who was removed or left instead, and why.")
    ] = False,
) -> None:
    """List the members of the group: their roles, whether they are here, and their computers."""
    async with here.client() as client:
        found = await client.members()
        gone = await client.former_members() if former else ()
    if here.out.json:
        here.out.answer(gone if former else found)
    elif former:
        rows = [(each.name, each.what, moment_text(each.at_s), each.text) for each in gone]
        here.out.table(("MEMBER", "WAS", "AT", "WHY"), rows)
    else:
        here.out.table(("MEMBER", "ROLE", "HERE", "COMPUTERS"), [_member_row(member) for member in found])


def _member_row(member: MemberReport) -> tuple[str, ...]:
    name = f"{member.name} (you)" if member.me else member.name
    return name, member.role, "yes" if member.present else "no", list_text(member.nodes)


async def nodes(here: Here, verbose: VerboseOption = False) -> None:
    """List the computers of the group: who is here, and what each gives."""
    async with here.client() as client:
        found = await client.computers()
    plain = here.out.plain(verbose)
    does = "DOES" if plain else "AGENTS"
    columns = ("COMPUTER", "MEMBER", "IS", "SINCE", does, "RUNS", "CPUS", "MEMORY", "DISK", "PATH")
    here.out.rows(found, columns, lambda each: _computer_row(each, plain))


def _computer_row(computer: ComputerReport, plain: bool) -> tuple[str, ...]:
    name = f"{computer.name} (this one)" if computer.me else computer.name
    agents = agents_text(computer.agents) if plain else list_text(computer.agents)
    if len(computer.agents) == len(ALL_AGENTS):
        agents = "all" if plain else "all five"
    way = computer.path
    if computer.rtt_ms:
        way = f"{way} {computer.rtt_ms:.0f} ms".strip()
    return (
        name,
        computer.member,
        presence_text(computer, plain),
        duration_text(max(0.0, time.time() - computer.since_s)) if computer.since_s else "–",
        agents,
        list_text(computer.environments),
        f"{computer.cpus:g}",
        size_text(computer.memory_bytes),
        size_text(computer.disk_bytes),
        way or "–",
    )


def presence_text(computer: ComputerReport, plain: bool) -> str:
    """In a word: present, suspected, absent or left; for one that is here also paused or draining."""
    word = PRESENCE_WORDS.get(computer.phase, computer.phase) if plain else computer.phase
    if computer.phase != "online":
        return word
    return "paused" if computer.paused else "draining" if computer.draining else word


async def status(here: Here, verbose: VerboseOption = False) -> None:
    """Show the group at a glance: computers, services, and what is missing. Exits with 1 if a service is down."""
    async with here.client() as client:
        report = await client.status()
        report = msgspec.structs.replace(
            report, warnings=(*report.warnings, *await _failed_lately(client, report))
        )
    down = [each.name for each in report.services if each.active and not each.locations]
    if here.out.json:
        here.out.answer(report)
    else:
        _show_status(here, report, here.out.plain(verbose))
    if not report.node.joined:
        raise CollaError(
            "not_joined", report.node.join_problem or "The group has not admitted this computer yet."
        )
    if down:
        hint = f"`colla why {down[0]}` says why."
        raise CollaError("service_down", f"No copy of {list_text(down)} answers.", hint)


async def _failed_lately(client: Client, report: StatusReport) -> list[str]:
    """A program that is started again after each crash looks well: its owner is told, if the group answers at once."""

    async def ask(service: ServiceReport) -> str:
        try:
            why = await asyncio.wait_for(client.why(service.name), ASKING_S)
        except (TimeoutError, CollaError):
            return ""  # The glance is most needed while computers do not answer, and it shows those.
        for one in reversed(why.failures):
            if one.version == service.version and one.age_s < LATELY_S and not one.local:
                return f"{service.name} runs, but failed on {one.node} {duration_text(one.age_s)} ago. {one.cause} {one.hint}"
        return ""

    own = [
        each
        for each in report.services
        if each.owner == report.node.member_name
        and each.locations
        and each.specification.environment != "static"
    ]
    return list(filter(None, await asyncio.gather(*map(ask, own[:ASKED_MAX]))))


def _show_status(here: Here, report: StatusReport, plain: bool) -> None:
    node = report.node
    present = sum(each.phase == "online" for each in report.computers)
    computers = count_text(sum(each.phase != "left" for each in report.computers), "computer")
    here.out.say(
        f"{node.group_name}: {present} of {computers} here; this one is {node.name} of {node.member_name}"
    )
    here.out.table(
        ("COMPUTER", "MEMBER", "IS"),
        [(each.name, each.member, presence_text(each, plain)) for each in report.computers],
    )
    if report.services:
        if here.out.terminal:
            here.out.say("")
        here.out.table(
            ("SERVICE", "IS", "COPIES", "URL"),
            [
                (
                    each.name,
                    "active" if each.active else "inactive",
                    f"{len(each.locations)}/{each.replicas_wanted}" if each.active else "–",
                    each.url,
                )
                for each in report.services
            ],
        )
    for text in report.warnings:
        here.out.warn(text)


def _done(here: Here, answer: ChangedAnswer, text: str) -> None:
    here.out.result(answer, f"{text} Known on {count_text(answer.copies, 'computer')}.")
    for warning in () if here.out.json else answer.warnings:
        here.out.warn(warning)


async def role(
    here: Here,
    name: MemberArgument,
    role: Annotated[str, typer.Argument(help="administrator, member or guest.")],
) -> None:
    """Give a member a role. Administrators do it; everybody may step down.

    An administrator may do everything about the group and its services; a member offers services and invites; a guest uses
    services. There is always an administrator.
    """
    async with here.client() as client:
        answer = await client.give_role(name, role)
    _done(here, answer, f"{name} is {role} now.")


async def rename(here: Here, name: MemberArgument, new: NewNameArgument) -> None:
    """Call a member otherwise: yourself, or as an administrator somebody else."""
    async with here.client() as client:
        answer = await client.rename_member(name, new)
    _done(here, answer, f"{name} is called {new} now.")


async def remove(
    here: Here,
    name: MemberArgument,
    reason: ReasonOption = "",
    with_invited: Annotated[
        bool, typer.Option("--with-invited", help="Also all whom it invited, whom those did, and so on.")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Remove a member with all its computers, for good. Only administrators can.

    Its computers are cut off at once wherever that is known. What it wrote before stays; what it writes from now on counts
    nowhere. Its services stop unless somebody adopts them. Who was removed by mistake can be invited again, as a new member.
    """
    along = ""
    if with_invited:
        async with here.client() as client:
            along = ", ".join(one.name for one in await client.invited_by(name))
    here.confirm(f"Remove {name}{along and f' and {along}'} from the group, for good?", yes)
    async with here.client() as client:
        answer = await client.remove_member(name, reason, with_invited=with_invited)
    _done(here, answer, f"{name} does not belong to the group any more{along and f', nor {along}'}.")


async def rename_node(here: Here, name: ComputerArgument, new: NewNameArgument) -> None:
    """Call a computer otherwise: one of yours, or as an administrator any."""
    async with here.client() as client:
        answer = await client.rename_computer(name, new)
    _done(here, answer, f"{name} is called {new} now.")


async def retire_node(
    here: Here, name: ComputerArgument, reason: ReasonOption = "", yes: YesOption = False
) -> None:
    """Take a lost or sold computer out of the group, for good: one of yours, or as an administrator any.

    It is cut off at once, and its keys are worth nothing any more. Its owner stays a member; `colla invite --my-computer`, or
    `colla invite --for MEMBER` of an administrator, lets the next computer in.
    """
    here.confirm(f"Retire {name}, for good?", yes)
    async with here.client() as client:
        answer = await client.retire_computer(name, reason)
    _done(here, answer, f"{name} does not belong to the group any more.")


async def audit(here: Here) -> None:
    """List who was let in by whom, roles, removals, passes, commands run beside copies, and keys of secrets that were given.

    Who came and went is kept for good. Of commands and keys each computer keeps the last thousand of its own, with the
    commands' arguments; those of others are shown for as long as the group keeps their events.
    """
    async with here.client() as client:
        found = await client.audit()
    columns = ("AT", "KIND", "TOLD BY", "WHAT")
    here.out.rows(found, columns, lambda line: (moment_text(line.at_s), line.kind, line.computer, line.text))


async def tickets(
    here: Here,
    every: Annotated[bool, typer.Option("--all", help="Also those used, expired or revoked.")] = False,
) -> None:
    """List the tickets with which somebody can still join."""
    async with here.client() as client:
        found = [each for each in await client.tickets() if every or each.fate == "open"]
    columns = ("TICKET", "IS", "FOR", "USED BY", "UNTIL", "BY", "MADE ON")
    here.out.rows(found, columns, _ticket_row)


def _ticket_row(ticket: TicketReport) -> tuple[str, ...]:
    whom = f"computers of {ticket.member}" if ticket.member else ticket.role
    return (
        ticket.id[:10],
        ticket.fate,
        whom,
        f"{len(ticket.used_by)}/{ticket.uses} {list_text(ticket.used_by) if ticket.used_by else ''}".strip(),
        moment_text(ticket.expires_s),
        f"{ticket.inviter} (you)" if ticket.mine else ticket.inviter or "–",
        ticket.computer or "–",
    )


async def revoke(
    here: Here, ticket: Annotated[str, typer.Argument(help="Its id, or the beginning: `colla tickets`.")]
) -> None:
    """Revoke a ticket: nobody can join with it any more. Who has joined stays."""
    async with here.client() as client:
        answer = await client.revoke_ticket(ticket)
    _done(here, answer, "Nobody can join with it any more.")


async def rename_service(
    here: Here,
    service: Annotated[str, typer.Argument(help="The service's name.")],
    new: NewNameArgument,
) -> None:
    """Call a service otherwise: its address changes, and it stays the same service.

    Its copies start anew one after the other, as with a new version, since programs are told their service's name. Deploy it
    under its new name from now on: `colla deploy FOLDER --name NEW`.
    """
    async with here.client() as client:
        answer = await client.rename_service(service, new)
    _done(here, answer, f"{service} is called {new} now.")


async def adopt(
    here: Here,
    service: Annotated[str, typer.Argument(help="The service's name.")],
    member: Annotated[str, typer.Option("--for", help="Give it to this member.", metavar="MEMBER")] = "",
) -> None:
    """Take a service over, or give it to somebody: as its owner or as an administrator.

    The services of a member who left or was removed stop; who adopts one lets it run on.
    """
    async with here.client() as client:
        answer = await client.adopt(service, member)
    _done(here, answer, f"{service} is {member + chr(39) + 's' if member else 'yours'} now.")


async def delegate(
    here: Here,
    service: Annotated[str, typer.Argument(help="The service's name.")],
    members: Annotated[
        list[str] | None, typer.Argument(help="Who may change it too. None: nobody else.", metavar="MEMBER")
    ] = None,
) -> None:
    """Let other members change a service as its owner may. Who was named before is replaced."""
    async with here.client() as client:
        answer = await client.delegate(service, members or [])
    whom = list_text(tuple(members)) if members else "Nobody else"
    _done(here, answer, f"{whom} may change {service} too." if members else f"{whom} may change {service}.")


def add(app: typer.Typer, group: typer.Typer) -> None:
    """Declare these commands."""
    command(group, GROUP_PANEL, examples=("colla group show",))(show)
    command(
        app,
        GROUP_PANEL,
        examples=(
            "colla invite",
            "colla invite --file",
            "colla invite --expires 12h --qr",
            "colla invite --role guest --uses 20",
            "colla invite --my-computer",
            "colla invite --for ben",
        ),
    )(invite)
    command(app, GROUP_PANEL, examples=("colla members", "colla members --former"))(members)
    command(app, GROUP_PANEL, examples=("colla nodes", "colla nodes --json | jq '.[].name'"))(nodes)
    command(app, GROUP_PANEL, examples=("colla status", "colla status --json"))(status)
    member_app = commands("Give a member a role or a name, or remove it.")
    node_app = commands("Give a computer of the group another name, or retire it.")
    app.add_typer(member_app, name="member", rich_help_panel=GROUP_PANEL)
    app.add_typer(node_app, name="node", rich_help_panel=GROUP_PANEL)
    command(member_app, GROUP_PANEL, examples=("colla member role ben administrator",))(role)
    command(member_app, GROUP_PANEL, examples=("colla member rename ben benjamin",))(rename)
    command(
        member_app,
        GROUP_PANEL,
        examples=("colla member remove ben --reason 'moved away'", "colla member remove otto --with-invited"),
    )(remove)
    command(node_app, GROUP_PANEL, name="rename", examples=("colla node rename laptop attic",))(rename_node)
    command(
        node_app,
        GROUP_PANEL,
        name="retire",
        examples=("colla node retire laptop --reason 'lost in the train'",),
    )(retire_node)
    command(app, GROUP_PANEL, examples=("colla audit", "colla audit | grep exec"))(audit)
    command(app, GROUP_PANEL, examples=("colla tickets", "colla tickets --all"))(tickets)
    command(app, GROUP_PANEL, examples=("colla revoke 3fa85f64",))(revoke)
    command(app, SERVICES_PANEL, name="rename", examples=("colla rename blog journal",))(rename_service)
    command(app, SERVICES_PANEL, examples=("colla adopt calendar", "colla adopt calendar --for ben"))(adopt)
    command(app, SERVICES_PANEL, examples=("colla delegate calendar ben cleo",))(delegate)
