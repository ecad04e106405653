"""How two homes meet for the first time, and what people are told of it: who invites, who joins, who asks the doctor.

The ways, best first: a computer of the group is reachable; the joiner sends an *answer line* back, so that both sides dial; an
*introducer*, a relay outside the group that both persons chose. An answer line is `colla node connect KEY@ADDRESS,…`. It holds no
secret and lets nobody in: it says where to dial, and the ticket decides.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Iterable

import msgspec

from colla.client import types
from colla.core.members.tickets import ADDRESS_CHARS_MAX, TicketText, read_ticket, write_ticket
from colla.model.errors import CollaError
from colla.model.ids import NodeId
from colla.node.api.routes import Call, NodeParts, Routes
from colla.node.links import RELAY_PREFIX
from colla.node.links.addresses import (
    host_names,
    is_public,
    relay_outside,
    relay_url,
    sort_targets,
    with_port,
)

RELAY_COMMAND = "`colla node contribute --relay http://ITS-ADDRESS:3340`"
INTRODUCER_COMMAND = "`colla invite --external-relay URL`"
INTRODUCER_SEES = "your addresses, when you talk and how much, never what"
LINE_ADDRESSES_MAX = 4
LINE_AFTER_S = 1.5
"""A dial that gets through has done so by then."""
DIAL_BACK_S = 20.0
"""The joiner dials at least once in such a time."""
INTRODUCER_WAIT_S = 15.0
LOOK_S = 0.2

routes = Routes()


# -- who invites ------------------------------------------------------------------------------------------------


async def before_inviting(node: NodeParts, introducer: str) -> None:
    """Wait until it is known where this node can be reached; with `introducer` (a URL, or `none`), choose that from now on.

    Raises `CollaError("bad_external_relay")`, and then the choice is as it was.
    """
    await node.router.asked()
    if introducer == "none":
        node.settings.change(introducer="")
    elif introducer:
        url = await relay_outside(introducer)
        if url is None or len(RELAY_PREFIX + url) > ADDRESS_CHARS_MAX:
            hint = "Name an iroh relay as https://NAME, and see that this computer is online."
            raise CollaError(
                "bad_external_relay", f"{introducer!r} is no URL of a place of the Internet.", hint
            )
        before = node.settings.now.introducer
        node.settings.change(introducer=relay_url(introducer))
        for _ in range(int(INTRODUCER_WAIT_S / LOOK_S)):
            if _waits_at_introducer(node):
                return
            await asyncio.sleep(LOOK_S)
        node.settings.change(introducer=before)
        if members_relays(node):
            text = "This computer waits at one relay only, and a member gives one."
            raise CollaError("bad_external_relay", text, "Invite without an introducer.")
        raise CollaError(
            "bad_external_relay", f"No relay at {url} lets this computer in.", "Try another one."
        )


def with_ways(node: NodeParts, text: str) -> str:
    """The ticket with what a joiner must know whom nobody answers."""
    reachable = node.links.reachable() or bool(_reachable_others(node))
    introducer = node.settings.now.introducer
    return write_ticket(
        msgspec.structs.replace(read_ticket(text), reachable=reachable, introducer=introducer)
    )


def outlook(node: NodeParts) -> str:
    """What who invites should know of newcomers from other homes; empty when they simply get in."""
    if _waits_at_introducer(node):
        url = node.settings.now.introducer
        return f"If they agree, you meet through {url}, which sees {INTRODUCER_SEES}."
    if node.links.reachable() or _reachable_others(node):
        return ""
    text = f"{_why_closed(node)} In your own network that does not matter. If they live elsewhere, their colla shows a line to send back to you, which you paste on this computer."
    if 4 in _versions(node.links.my_addresses()):
        return text
    six = " or they have IPv6" if 6 in _versions(node.links.my_addresses()) else ""
    return (
        f"{text} That works only if their router opens a port{six}. Else you need an introducer: {INTRODUCER_COMMAND}"
        f" lets a relay outside the group see {INTRODUCER_SEES}."
    )


@routes.post("connect-back", "bad_connect_back_code", "no_route")
async def _answer_line(call: Call[types.AnswerLineRequest]) -> types.AnswerLineAnswer:
    """Dial the joiner who sent this line back, until it has joined with its ticket."""
    joiner, addresses = read_line(call.body.line)
    until_s, linked = time.monotonic() + DIAL_BACK_S, False
    while (info := call.node.core.membership.node(joiner)) is None:
        if time.monotonic() < until_s:
            linked |= await call.node.links.dial(joiner, addresses, until_s - time.monotonic())
            await asyncio.sleep(LOOK_S)
        elif linked:
            text = "Their computer answered, but has not joined."
            raise CollaError("no_route", text, "Their `colla join` says why.")
        else:
            hint = (
                "If their `colla join` still runs, your routers keep you apart: allow UPnP or PCP in one of them,"
                f" or make a new ticket with {INTRODUCER_COMMAND}."
            )
            raise CollaError("no_route", f"Nobody answered at {', '.join(addresses)}.", hint)
    return types.AnswerLineAnswer(info.name)


def read_line(line: str) -> tuple[NodeId, tuple[str, ...]]:
    """Whom to dial, and where; chats may have broken the line. Raises `CollaError("bad_connect_back_code")`."""
    found = re.fullmatch(r"(?:collanodeconnect)?([0-9a-f]{64})@(.+)", re.sub(r"""[\s'"`‘’]""", "", line))
    addresses = tuple(found[2].split(",")) if found else ()
    targets = sort_targets(addresses)
    if not found or not len(targets.numeric) + len(targets.names) == len(addresses) <= LINE_ADDRESSES_MAX:
        hint = "Copy all of it again, and nothing else: it begins with `colla node connect`."
        raise CollaError("bad_connect_back_code", "This is not a line as `colla join` shows it.", hint)
    return NodeId(bytes.fromhex(found[1])), addresses


# -- who joins --------------------------------------------------------------------------------------------------


def no_way(node: NodeParts) -> types.NoWay | None:
    """What to tell a joiner whom nobody has answered so far."""
    text, joining = node.settings.now.ticket, node.joining
    if node.core.joined or not text or not node.router.settled or joining.unanswered_s() < LINE_AFTER_S:
        return None
    ticket = read_ticket(text)
    if any(node.links.path(contact.node) for contact in ticket.contacts):
        return None
    mine = [one for one in node.links.my_addresses() if not one.startswith(RELAY_PREFIX)]
    best = [one for one in mine if _versions([one])] or mine
    word = f"{node.core.identity.node.hex()}@{','.join(best[:LINE_ADDRESSES_MAX])}"
    why = why_unanswered(ticket, mine, reachable=node.links.reachable())
    if introducer := node.settings.now.introducer:
        why = f"Nobody has answered through {introducer} so far."
    elif ticket.introducer:
        why += " This ticket offers an introducer: `colla join --external-relay` uses it."
    # Shells take the brackets of IPv6 for a pattern.
    return types.NoWay(why, f"colla node connect '{word}'" if "[" in word else f"colla node connect {word}")


def why_unanswered(ticket: TicketText, mine: Iterable[str], *, reachable: bool) -> str:
    """The reason, as far as the ticket and this computer's addresses show it, and whether an answer line can help."""
    theirs, ours = _versions(one for each in ticket.contacts for one in each.addresses), _versions(mine)
    if ticket.reachable:
        return (
            "The group was reachable when the ticket was made: its computers are off or have other addresses now,"
            " or this network does not let this one out."
        )
    if not theirs:
        why = "The ticket names only addresses inside the inviter's home."
    elif theirs == {6} and 6 not in ours:
        why = "From outside, the inviter's home is known only by IPv6, which this computer has not."
    else:
        why = "The inviter's router opens no port."
    if reachable or theirs & ours:
        return why
    return (
        f"{why} Your router opens no port either, so between two homes the line will not do: allow UPnP or PCP in"
        f" one of the routers, or ask for a ticket made with {INTRODUCER_COMMAND}."
    )


# -- the doctor -------------------------------------------------------------------------------------------------


def reachable_line(node: NodeParts) -> types.DoctorLine:
    """Whether others can get through to this computer, or else to any that is here."""
    port, told, opening = node.links.port, node.core.contribution.address, node.router.opening
    seen = [one for one in node.links.my_addresses() if is_public(one.rpartition(":")[0].strip("[]"))]
    if node.links.reachable():
        if told:
            text = f"Others reach this computer at {told}, as its owner says."
        elif opening.address:
            text = (
                f"Your router opened UDP port {port} for this computer ({opening.way}): others reach it at"
                f" {opening.address}. It closes it when colla stops."
            )
        else:
            text = f"Others reach this computer {'at ' + ', '.join(seen) if seen else 'from the Internet'}."
        here = with_port(told, port) if told else next(iter(seen), "")
        command = RELAY_COMMAND.replace("ITS-ADDRESS", here.rpartition(":")[0] or "ITS-ADDRESS")
        hint = f"Homes whose routers keep them apart could meet here: {command}."
        return types.DoctorLine("ok", "reachable", text, "" if members_relays(node) else hint)
    if others := _reachable_others(node):
        outside = f", which others see at {', '.join(seen)}" if seen else ""
        text = f"This computer is behind a router{outside}; others get in at: {', '.join(others)}."
        return types.DoctorLine("ok", "reachable", text)
    if _waits_at_introducer(node):
        return types.DoctorLine(
            "ok", "reachable", f"{_why_closed(node)} Others get in through the introducer."
        )
    text = f"{_why_closed(node)} Newcomers from other homes need a line from them pasted here."
    hint = (
        f"To spare that: allow UPnP or PCP for this computer in your router, or forward UDP port {port} to it and say"
        f" where: `colla node contribute --address NAME:{port}`. Or let a computer with a public address join."
    )
    if opening.shared:
        hint = f"Only a member with a public computer, IPv6, or an introducer ({INTRODUCER_COMMAND}) helps for sure."
    return types.DoctorLine("warning", "reachable", text, hint)


def introducer_lines(node: NodeParts) -> list[types.DoctorLine]:
    """That somebody outside the group is spoken to, if so."""
    url = node.settings.now.introducer
    if not url:
        return []
    paths = [path for info in node.core.membership.nodes() if (path := node.links.path(info.id))]
    through = sum(path.address == node.relaying.at_introducer for path in paths)
    hint = "`colla invite --external-relay none` ends its use."
    if not through and not _waits_at_introducer(node):
        return [
            types.DoctorLine("warning", "introducer", f"This computer is not reached through {url}.", hint)
        ]
    text = f"{url} is outside the group, and sees {INTRODUCER_SEES}. Links through it: {through} of {len(paths)}."
    return [types.DoctorLine("ok", "introducer", text, hint)]


def members_relays(node: NodeParts) -> list[str]:
    """The relays that members contribute who are here."""
    presence = node.core.presence
    entries = [entry for one in presence.present() if (entry := presence.entry(one)) is not None]
    return [relay for entry in entries if (relay := entry.announcement.contribution.relay)]


def _why_closed(node: NodeParts) -> str:
    opening = node.router.opening
    if not node.router.asks:
        return "This computer was told not to ask its router for a port."
    six = " Who has IPv6 gets in all the same." if opening.address6 else ""
    if opening.shared:
        return f"A second router stands before yours, or your provider shares its address ({opening.shared}).{six}"
    return f"Your router opens no port.{six}"


def _waits_at_introducer(node: NodeParts) -> bool:
    return node.relaying.at_introducer in node.links.my_addresses()


def _reachable_others(node: NodeParts) -> list[str]:
    core = node.core
    return sorted(
        core.node_name(other)
        for other in core.presence.present()
        if other != core.identity.node
        and (entry := core.presence.entry(other))
        and entry.announcement.reachable
    )


def _versions(addresses: Iterable[str]) -> set[int]:
    """The versions of IP in which some of these are addresses of the Internet; a name counts as one of version 4."""
    targets = sort_targets(addresses)
    found = {6 if ":" in ip else 4 for ip in host_names(targets.numeric) if is_public(ip)}
    return found | {4} if targets.names else found
