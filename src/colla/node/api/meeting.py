"""NAT traversal for a node's first contact with a group, and the diagnostics that explain it.

The methods, in order of preference:

1. A node of the group is publicly reachable.
2. The joiner sends a *connect-back code* to the inviter, so that both sides dial (UDP hole punching).
3. Both users agree to use an *external relay*, which is outside the group.

A connect-back code has the form `colla node connect KEY@ADDRESS,...`. It contains no secret and grants no
access: it only says where to dial, and the join token decides on admission.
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
INTRODUCER_SEES = "your addresses and the time and volume of your traffic, but never its content"
LINE_ADDRESSES_MAX = 4
LINE_AFTER_S = 1.5
"""A dial that can succeed has succeeded within this time."""
DIAL_BACK_S = 20.0
"""How long the inviter dials back. The joiner dials at least once in this period."""
INTRODUCER_WAIT_S = 15.0
LOOK_S = 0.2

routes = Routes()


# -- inviter
# ----------------------------------------------------------------------------------------------------


async def before_inviting(node: NodeParts, introducer: str) -> None:
    """Wait until port mapping has finished, and optionally change the external relay.

    Args:
        external_relay: A relay URL to use from now on, "none" to stop using one, or "" for no change.
    Raises:
        CollaError: `bad_external_relay` if the relay is unusable. The setting is then unchanged.
    """
    await node.router.asked()
    if introducer == "none":
        node.settings.change(introducer="")
    elif introducer:
        url = await relay_outside(introducer)
        if url is None or len(RELAY_PREFIX + url) > ADDRESS_CHARS_MAX:
            hint = "Specify an iroh relay as https://NAME, and check that this node has Internet access."
            raise CollaError(
                "bad_external_relay", f"{introducer!r} is not the URL of a public host.", hint
            )
        before = node.settings.now.introducer
        node.settings.change(introducer=relay_url(introducer))
        for _ in range(int(INTRODUCER_WAIT_S / LOOK_S)):
            if _waits_at_introducer(node):
                return
            await asyncio.sleep(LOOK_S)
        node.settings.change(introducer=before)
        if members_relays(node):
            text = "This node can register at only one relay, and a member already contributes one."
            raise CollaError("bad_external_relay", text, "Invite without `--external-relay`.")
        raise CollaError(
            "bad_external_relay", f"No relay at {url} accepted this node.", "Try another relay."
        )


def with_ways(node: NodeParts, text: str) -> str:
    """Return the join token `text` with the group's reachability and external relay added.

    A joiner uses these to explain why it gets no response.
    """
    reachable = node.links.reachable() or bool(_reachable_others(node))
    introducer = node.settings.now.introducer
    return write_ticket(
        msgspec.structs.replace(read_ticket(text), reachable=reachable, introducer=introducer)
    )


def outlook(node: NodeParts) -> str:
    """Return advice for the inviter about joins from outside the LAN, or "" if none is needed."""
    if _waits_at_introducer(node):
        url = node.settings.now.introducer
        return f"If the invitee agrees, you connect through {url}, which sees {INTRODUCER_SEES}."
    if node.links.reachable() or _reachable_others(node):
        return ""
    text = f"{_why_closed(node)} This does not matter within your LAN. An invitee in another network is shown a connect-back code to send to you. Paste it on this node."
    if 4 in _versions(node.links.my_addresses()):
        return text
    six = " or they have IPv6" if 6 in _versions(node.links.my_addresses()) else ""
    return (
        f"{text} That works only if their router opens a port{six}. Otherwise you need an external relay: {INTRODUCER_COMMAND}. That relay sees {INTRODUCER_SEES}."
    )


@routes.post("connect-back", "bad_connect_back_code", "no_route")
async def _answer_line(call: Call[types.AnswerLineRequest]) -> types.AnswerLineAnswer:
    """Dial the joiner named in a connect-back code until it has joined the group."""
    joiner, addresses = read_line(call.body.line)
    until_s, linked = time.monotonic() + DIAL_BACK_S, False
    while (info := call.node.core.membership.node(joiner)) is None:
        if time.monotonic() < until_s:
            linked |= await call.node.links.dial(joiner, addresses, until_s - time.monotonic())
            await asyncio.sleep(LOOK_S)
        elif linked:
            text = "The invitee's node responded, but has not joined."
            raise CollaError("no_route", text, "The output of their `colla join` shows why.")
        else:
            hint = (
                f"If their `colla join` is still running, your routers block the connection. Enable UPnP or PCP on one of them, or create a new invite with {INTRODUCER_COMMAND}."
            )
            raise CollaError("no_route", f"No response from {', '.join(addresses)}.", hint)
    return types.AnswerLineAnswer(info.name)


def read_line(line: str) -> tuple[NodeId, tuple[str, ...]]:
    """Parse a connect-back code into the joiner's node id and addresses.

    Whitespace and quotes are ignored, because chat programs may insert them.

    Raises:
        CollaError: `bad_connect_back_code` if the code is malformed.
    """
    found = re.fullmatch(r"(?:collanodeconnect)?([0-9a-f]{64})@(.+)", re.sub(r"""[\s'"`‘’]""", "", line))
    addresses = tuple(found[2].split(",")) if found else ()
    targets = sort_targets(addresses)
    if not found or not len(targets.numeric) + len(targets.names) == len(addresses) <= LINE_ADDRESSES_MAX:
        hint = "Copy the whole code that `colla join` shows, and nothing else."
        raise CollaError("bad_connect_back_code", "This is not a valid connect-back code.", hint)
    return NodeId(bytes.fromhex(found[1])), addresses


# -- joiner
# -----------------------------------------------------------------------------------------------------


def no_way(node: NodeParts) -> types.NoWay | None:
    """Return a connect-back code and its reason if this node is joining and gets no response.

    Returns None if the node has joined, has reached a contact, or has only just started to try.
    """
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
        why = f"No node has responded through {introducer} yet."
    elif ticket.introducer:
        why += " This invite offers an external relay. Run `colla join --external-relay` to use it."
    # Shells treat the brackets of an IPv6 address as a glob pattern.
    return types.NoWay(why, f"colla node connect '{word}'" if "[" in word else f"colla node connect {word}")


def why_unanswered(ticket: TicketText, mine: Iterable[str], *, reachable: bool) -> str:
    """Explain why no node responds to a join, and whether a connect-back code can help.

    Args:
        own_addresses: The addresses of the joining node.
        reachable: Whether the joining node accepts connections from the Internet.
    """
    theirs, ours = _versions(one for each in ticket.contacts for one in each.addresses), _versions(mine)
    if ticket.reachable:
        return (
            "The group was reachable when the invite was created. Its nodes are now offline or have other addresses, or this network blocks outgoing connections."
        )
    if not theirs:
        why = "The invite contains only addresses in the inviter's LAN."
    elif theirs == {6} and 6 not in ours:
        why = "The inviter's only public addresses are IPv6, and this node has no IPv6."
    else:
        why = "The inviter's router does not open a port."
    if reachable or theirs & ours:
        return why
    return (
        f"{why} Your router does not open a port either, so the connect-back code will not work across networks. Enable UPnP or PCP on one of the routers, or ask for an invite created with {INTRODUCER_COMMAND}."
    )


# -- doctor checks
# ----------------------------------------------------------------------------------------------


def reachable_line(node: NodeParts) -> types.DoctorLine:
    """Check whether this node, or another online node, accepts connections from the Internet."""
    port, told, opening = node.links.port, node.core.contribution.address, node.router.opening
    seen = [one for one in node.links.my_addresses() if is_public(one.rpartition(":")[0].strip("[]"))]
    if node.links.reachable():
        if told:
            text = f"This node is reachable at the configured address {told}."
        elif opening.address:
            text = (
                f"Your router opened UDP port {port} ({opening.way}), so this node is reachable at {opening.address}. The port closes when colla stops."
            )
        else:
            text = f"This node is reachable {'at ' + ', '.join(seen) if seen else 'from the Internet'}."
        here = with_port(told, port) if told else next(iter(seen), "")
        command = RELAY_COMMAND.replace("ITS-ADDRESS", here.rpartition(":")[0] or "ITS-ADDRESS")
        hint = f"This node could relay traffic between nodes behind NAT: {command}."
        return types.DoctorLine("ok", "reachable", text, "" if members_relays(node) else hint)
    if others := _reachable_others(node):
        outside = f" with the public address {', '.join(seen)}" if seen else ""
        text = f"This node is behind a router{outside}. New nodes can join through: {', '.join(others)}."
        return types.DoctorLine("ok", "reachable", text)
    if _waits_at_introducer(node):
        return types.DoctorLine(
            "ok", "reachable", f"{_why_closed(node)} Other nodes connect through the external relay."
        )
    text = f"{_why_closed(node)} Invitees in other networks must send you a connect-back code."
    hint = (
        f"To avoid that, enable UPnP or PCP for this node on your router, or forward UDP port {port} to it and run `colla node contribute --address NAME:{port}`. Or add a node with a public address to the group."
    )
    if opening.shared:
        hint = f"The only reliable fixes are a node with a public address, IPv6, or an external relay ({INTRODUCER_COMMAND})."
    return types.DoctorLine("warning", "reachable", text, hint)


def introducer_lines(node: NodeParts) -> list[types.DoctorLine]:
    """Return a doctor check on the use of the external relay, or an empty list if none is set."""
    url = node.settings.now.introducer
    if not url:
        return []
    paths = [path for info in node.core.membership.nodes() if (path := node.links.path(info.id))]
    through = sum(path.address == node.relaying.at_introducer for path in paths)
    hint = "Run `colla invite --external-relay none` to stop using it."
    if not through and not _waits_at_introducer(node):
        return [
            types.DoctorLine("warning", "introducer", f"This node is not reachable through {url}.", hint)
        ]
    text = f"{url} is outside the group and sees {INTRODUCER_SEES}. Connections through it: {through} of {len(paths)}."
    return [types.DoctorLine("ok", "introducer", text, hint)]


def members_relays(node: NodeParts) -> list[str]:
    """Return the URLs of the relays that online nodes of the group contribute."""
    presence = node.core.presence
    entries = [entry for one in presence.present() if (entry := presence.entry(one)) is not None]
    return [relay for entry in entries if (relay := entry.announcement.contribution.relay)]


def _why_closed(node: NodeParts) -> str:
    opening = node.router.opening
    if not node.router.asks:
        return "Port mapping is disabled on this node."
    six = " Nodes with IPv6 can still connect." if opening.address6 else ""
    if opening.shared:
        return f"Your router is behind a second router or carrier-grade NAT ({opening.shared}).{six}"
    return f"Your router does not open a port.{six}"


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
    """Return the IP versions (4, 6) of the public addresses among these. A host name counts as IPv4."""
    targets = sort_targets(addresses)
    found = {6 if ":" in ip else 4 for ip in host_names(targets.numeric) if is_public(ip)}
    return found | {4} if targets.names else found
