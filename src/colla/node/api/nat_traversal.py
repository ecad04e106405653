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

from colla.api.local_node import ConnectBackInfo, ConnectBackRequest, ConnectBackResponse
from colla.core.members.join_tokens import (
    ADDRESS_CHARS_MAX,
    JoinTokenPayload,
    decode_join_token,
    encode_join_token,
)
from colla.model.errors import CollaError
from colla.model.findings import Finding, Fix
from colla.model.ids import NodeId
from colla.model.text import ELSEWHERE
from colla.node.api.routes import ApiCall, NodeComponents, RouteTable
from colla.node.links import RELAY_PREFIX
from colla.node.links.addresses import (
    classify_addresses,
    host_names,
    is_public_ip,
    normalize_relay_url,
    resolve_public_relay,
    with_default_port,
)

RELAY_COMMAND = "`colla node contribute --relay http://ITS-ADDRESS:3340`"
EXTERNAL_RELAY_COMMAND = "`colla invite --external-relay URL`"
EXTERNAL_RELAY_METADATA = "your addresses and the time and volume of your traffic, but never its content"
CODE_ADDRESSES_MAX = 4
SHOW_CODE_AFTER_S = 1.5
"""A dial that can succeed has succeeded within this time."""
DIAL_BACK_S = 20.0
"""How long the inviter dials back. The joiner dials at least once in this period."""
EXTERNAL_RELAY_WAIT_S = 15.0
POLL_S = 0.2

routes = RouteTable()


# -- inviter -------------------------------------------------------------------------------------------------


async def prepare_invite(node: NodeComponents, external_relay: str) -> None:
    """Prepare for a new invite: wait for the router's port mapping, and optionally change the relay.

    Args:
        external_relay: The URL of a relay outside the group to save in the settings and use from now on,
            "none" to stop using one, or "" for no change.
    Raises:
        CollaError: `bad_external_relay` if the relay is unusable. The setting is then unchanged.
    """
    await node.port_mapper.wait_for_mapping()
    if external_relay == "none":
        node.settings.update(external_relay="")
    elif external_relay:
        url = await resolve_public_relay(external_relay)
        if url is None or len(RELAY_PREFIX + url) > ADDRESS_CHARS_MAX:
            hint = "Specify an iroh relay as https://NAME, and check that this node has Internet access."
            raise CollaError(
                "bad_external_relay", f"{external_relay!r} is not the URL of a public host.", hint
            )
        before = node.settings.current.external_relay
        node.settings.update(external_relay=normalize_relay_url(external_relay))
        for _ in range(int(EXTERNAL_RELAY_WAIT_S / POLL_S)):
            if _is_registered_at_external_relay(node):
                return
            await asyncio.sleep(POLL_S)
        node.settings.update(external_relay=before)
        if list_member_relays(node):
            text = "This node can register at only one relay, and a member already contributes one."
            raise CollaError("bad_external_relay", text, "Invite without `--external-relay`.")
        raise CollaError("bad_external_relay", f"No relay at {url} accepted this node.", "Try another relay.")


def add_reachability(node: NodeComponents, text: str) -> str:
    """Return the encoded join token `text` (an invite's credential) with connectivity details added.

    The joining node uses them to explain or work around a failed connection. They are whether any node of the
    group accepts connections from the Internet, and the URL of the relay server outside the group, if one is
    set.
    """
    reachable = node.links.is_reachable() or bool(_list_reachable_peers(node))
    external_relay = node.settings.current.external_relay
    return encode_join_token(
        msgspec.structs.replace(decode_join_token(text), reachable=reachable, external_relay=external_relay)
    )


def check_invite_connectivity(node: NodeComponents) -> tuple[Finding, ...]:
    """Return a warning for a new invite about how someone outside this LAN can connect.

    It says what a configured third-party relay server can see, or which extra steps are needed because of
    NAT. It is empty if no such relay is in use and some node accepts connections from the Internet.
    """
    if _is_registered_at_external_relay(node):
        url = node.settings.current.external_relay
        text = f"If the invitee agrees, you connect through {url}, which sees {EXTERNAL_RELAY_METADATA}."
        return (Finding("warning", "external_relay", text),)
    if node.links.is_reachable() or _list_reachable_peers(node):
        return ()
    text = _explain_unreachable(node)
    hint = "Invitees outside your LAN must send you a connect-back code."
    # If the code cannot work, `explain_no_response` tells the invitee what to do instead.
    if 4 not in (versions := _public_ip_versions(node.links.my_addresses())):
        hint += f" That works only if their router opens a port{' or they have IPv6' * (6 in versions)}."
    return (Finding("warning", "unreachable", text, hint, (Fix("enter_connect_back_code"),)),)


@routes.post("connect-back", "bad_connect_back_code", "no_route", dashboard="write")
async def _connect_back(call: ApiCall[ConnectBackRequest]) -> ConnectBackResponse:
    """Dial the joiner named in a connect-back code until it has joined the group."""
    joiner, addresses = parse_connect_back_code(call.body.code)
    deadline_s, linked = time.monotonic() + DIAL_BACK_S, False
    while (info := call.node.core.membership.node(joiner)) is None:
        if time.monotonic() < deadline_s:
            linked |= await call.node.links.dial(joiner, addresses, deadline_s - time.monotonic())
            await asyncio.sleep(POLL_S)
        elif linked:
            text = "The invitee's node responded, but has not joined."
            raise CollaError(
                "no_route", text, f"The output of `colla join`{ELSEWHERE}on their computer shows why."
            )
        else:
            hint = (
                f"If `colla join`{ELSEWHERE}on their computer is still running, your routers block the "
                "connection. Enable UPnP or PCP on one of them, or create a new invite with "
                f"{EXTERNAL_RELAY_COMMAND}."
            )
            raise CollaError("no_route", f"No response from {', '.join(addresses)}.", hint)
    return ConnectBackResponse(info.name)


def parse_connect_back_code(code: str) -> tuple[NodeId, tuple[str, ...]]:
    """Parse the text that a joining node prints so that its inviter can dial it: `KEY@ADDRESS,...`.

    Whitespace and quotes are ignored, because chat programs may insert them.

    Returns:
        The joining node's ID and addresses.
    Raises:
        CollaError: `bad_connect_back_code` if the code is malformed.
    """
    found = re.fullmatch(r"(?:collanodeconnect)?([0-9a-f]{64})@(.+)", re.sub(r"""[\s'"`‘’]""", "", code))
    addresses = tuple(found[2].split(",")) if found else ()
    targets = classify_addresses(addresses)
    if not found or not len(targets.numeric) + len(targets.names) == len(addresses) <= CODE_ADDRESSES_MAX:
        hint = "Copy the whole code that `colla join` shows, and nothing else."
        raise CollaError("bad_connect_back_code", "This is not a valid connect-back code.", hint)
    return NodeId(bytes.fromhex(found[1])), addresses


# -- joiner --------------------------------------------------------------------------------------------------


def build_connect_back_info(node: NodeComponents) -> ConnectBackInfo | None:
    """Return why this joining node gets no response, and a code with which the inviter can dial it instead.

    Returns None if the node has joined, has reached a node of the group, or has only just started to try.
    """
    text, joining = node.settings.current.join_token, node.joiner
    if (
        node.core.joined
        or not text
        or not node.port_mapper.is_settled
        or joining.unanswered_s() < SHOW_CODE_AFTER_S
    ):
        return None
    join_token = decode_join_token(text)
    if any(node.links.path(contact.node) for contact in join_token.contacts):
        return None
    own_addresses = [one for one in node.links.my_addresses() if not one.startswith(RELAY_PREFIX)]
    best = [one for one in own_addresses if _public_ip_versions([one])] or own_addresses
    target = f"{node.core.identity.node.hex()}@{','.join(best[:CODE_ADDRESSES_MAX])}"
    reason = explain_no_response(join_token, own_addresses, reachable=node.links.is_reachable())
    if external_relay := node.settings.current.external_relay:
        reason = f"No node has responded through {external_relay} yet."
    elif join_token.external_relay:
        reason += " This invite offers an external relay. Run `colla join --external-relay` to use it."
    # Shells treat the brackets of an IPv6 address as a glob pattern.
    return ConnectBackInfo(
        reason, f"colla node connect '{target}'" if "[" in target else f"colla node connect {target}"
    )


def explain_no_response(
    join_token: JoinTokenPayload, own_addresses: Iterable[str], *, reachable: bool
) -> str:
    """Return text for a user whose attempt to join gets no response, which gives the likely cause.

    The cause is inferred from the addresses in the invite (`join_token`). If NAT on both sides rules out a
    direct connection, even one that the inviter dials, the text also says what to do instead.

    Args:
        own_addresses: The addresses of the joining node.
        reachable: Whether the joining node accepts connections from the Internet.
    """
    their_versions, our_versions = (
        _public_ip_versions(one for each in join_token.contacts for one in each.addresses),
        _public_ip_versions(own_addresses),
    )
    if join_token.reachable:
        return (
            "The group was reachable when the invite was created. Its nodes are now offline or have other "
            "addresses, or this network blocks outgoing connections."
        )
    if not their_versions:
        reason = "The invite contains only addresses in the inviter's LAN."
    elif their_versions == {6} and 6 not in our_versions:
        reason = "The inviter's only public addresses are IPv6, and this node has no IPv6."
    else:
        reason = "The inviter's router does not open a port."
    if reachable or their_versions & our_versions:
        return reason
    return (
        f"{reason} Your router does not open a port either, so the connect-back code will not work across "
        "networks. Enable UPnP or PCP on one of the routers, or ask for an invite created with "
        f"{EXTERNAL_RELAY_COMMAND}."
    )


# -- doctor checks -------------------------------------------------------------------------------------------


def check_reachability(node: NodeComponents) -> Finding:
    """Return the `colla doctor` result on whether new nodes can connect to the group from the Internet.

    It is `ok` if this node or another online node accepts such connections, or if this node uses a relay
    server outside the group. Otherwise it is a warning with advice. Only known state is used, and nothing is
    probed.
    """
    port, configured_address, opening = (
        node.links.port,
        node.core.contribution.address,
        node.port_mapper.mapping,
    )
    public_addresses = [
        one for one in node.links.my_addresses() if is_public_ip(one.rpartition(":")[0].strip("[]"))
    ]
    if node.links.is_reachable():
        if configured_address:
            text = f"This node is reachable at the configured address {configured_address}."
        elif opening.address:
            text = (
                f"Your router opened UDP port {port} ({opening.method}), so this node is reachable at "
                f"{opening.address}. The port closes when colla stops."
            )
        else:
            text = (
                "This node is reachable "
                f"{'at ' + ', '.join(public_addresses) if public_addresses else 'from the Internet'}."
            )
        own_address = (
            with_default_port(configured_address, port)
            if configured_address
            else next(iter(public_addresses), "")
        )
        command = RELAY_COMMAND.replace("ITS-ADDRESS", own_address.rpartition(":")[0] or "ITS-ADDRESS")
        hint = f"This node could relay traffic between nodes behind NAT: {command}."
        return Finding("ok", "reachable", text, "" if list_member_relays(node) else hint)
    if others := _list_reachable_peers(node):
        outside = f" with the public address {', '.join(public_addresses)}" if public_addresses else ""
        text = f"This node is behind a router{outside}. New nodes can join through: {', '.join(others)}."
        return Finding("ok", "reachable", text)
    if _is_registered_at_external_relay(node):
        return Finding(
            "ok", "reachable", f"{_explain_unreachable(node)} Other nodes connect through the external relay."
        )
    text = f"{_explain_unreachable(node)} Invitees in other networks must send you a connect-back code."
    hint = (
        f"To avoid that, enable UPnP or PCP for this node on your router, or forward UDP port {port} to it "
        f"and run `colla node contribute --address NAME:{port}`. Or add a node with a public address "
        "to the group."
    )
    if opening.double_nat_ip:
        hint = (
            "The only reliable fixes are a node with a public address, IPv6, or an external relay "
            f"({EXTERNAL_RELAY_COMMAND})."
        )
    return Finding("warning", "reachable", text, hint)


def check_external_relay(node: NodeComponents) -> list[Finding]:
    """Return the `colla doctor` result for the third-party relay server that forwards this node's packets.

    The list is empty if no such relay is configured. Otherwise its one item is a warning if the relay does
    not work, or else says how many connections use it and what it can see.
    """
    url = node.settings.current.external_relay
    if not url:
        return []
    paths = [path for info in node.core.membership.nodes() if (path := node.links.path(info.id))]
    relayed_count = sum(path.address == node.relaying.external_relay_address for path in paths)
    hint = "Run `colla invite --external-relay none` to stop using it."
    if not relayed_count and not _is_registered_at_external_relay(node):
        return [Finding("warning", "external_relay", f"This node is not reachable through {url}.", hint)]
    text = (
        f"{url} is outside the group and sees {EXTERNAL_RELAY_METADATA}. Connections through it: "
        f"{relayed_count} of {len(paths)}."
    )
    return [Finding("ok", "external_relay", text, hint)]


def list_member_relays(node: NodeComponents) -> list[str]:
    """Return the URLs of the relays that online nodes of the group contribute."""
    presence = node.core.presence
    entries = [entry for one in presence.present() if (entry := presence.entry(one)) is not None]
    return [relay for entry in entries if (relay := entry.announcement.contribution.relay)]


def _explain_unreachable(node: NodeComponents) -> str:
    opening = node.port_mapper.mapping
    if not node.port_mapper.enabled:
        return "Port mapping is disabled on this node."
    ipv6_note = " Nodes with IPv6 can still connect." if opening.address6 else ""
    if opening.double_nat_ip:
        return (
            "Your router is behind a second router or carrier-grade NAT "
            f"({opening.double_nat_ip}).{ipv6_note}"
        )
    return f"Your router does not open a port.{ipv6_note}"


def _is_registered_at_external_relay(node: NodeComponents) -> bool:
    return node.relaying.external_relay_address in node.links.my_addresses()


def _list_reachable_peers(node: NodeComponents) -> list[str]:
    core = node.core
    return sorted(
        core.node_name(other)
        for other in core.presence.present()
        if other != core.identity.node
        and (entry := core.presence.entry(other))
        and entry.announcement.reachable
    )


def _public_ip_versions(addresses: Iterable[str]) -> set[int]:
    """Return the IP versions (4, 6) of the public addresses among these. A host name counts as IPv4."""
    targets = classify_addresses(addresses)
    found = {6 if ":" in ip else 4 for ip in host_names(targets.numeric) if is_public_ip(ip)}
    return found | {4} if targets.names else found
