"""Recognizes a blocked outgoing connection in a replica's log, and says how to allow it. It does no I/O.

A replica with egress gets a line from colla for each destination that its node has blocked. A replica without
egress has no network, so only the errors of its own program show that it tried to connect.

Invariant: logs are untrusted, so nothing is copied from them but a destination that consists of plain
characters. The codes of the reasons are those of `gateway.egress_proxy`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from colla.model.service import Specification
from colla.model.text import ELSEWHERE

NO_NETWORK_PATTERN: Final = (
    r"name resolution|name or service not known|network is unreachable|\bENOTFOUND|EAI_AGAIN|ENETUNREACH"
    r"|could not (?:resolve|translate) host|no such host|UnknownHostException|dial tcp: lookup"
    r"|getaddrinfo (?:for \S{1,253} )?failed|bad address '"
)
"""How common languages report that a name was not found or that there is no route."""
BLOCKED_LINE: Final = re.compile(r"\[colla:(\w{1,20}) ([\w.:\[\]-]{1,260})\] ", re.ASCII)
PROXY_ONLY_LINE: Final = "[colla:proxy_only]"
REQUEST_HINT: Final = "For Internet access, deploy it with --internet."
BLOCK_REASONS: Final = {
    "port_25": (
        "port 25 is closed unless the node's owner opens it",
        "Send mail through a provider on port 587 or 465. To deliver it directly, a node's owner runs "
        '`colla node contribute --port-25`, and you write labels."colla.port-25" = "yes" in colla.toml, so '
        "that the service runs only on such nodes.",
    ),
    "private": (
        "that is a private address, the node itself, or a host in the node's own networks",
        "No setting opens those. Use the host's public address, or deploy it as a service and list it under "
        "`uses`.",
    ),
    "no_egress": (
        "the node's owner does not allow Internet access",
        "The owner can run `colla node contribute --egress`.",
    ),
    "not_requested": ("the service has no Internet access", REQUEST_HINT),
}
"""The code of a reason in the log, mapped to the explanation and to the way to allow the connection."""


class BlockedConnection(NamedTuple):
    """What was blocked and why, as a sentence, and how to allow it."""

    text: str
    hint: str


def find_blocked_connection(log_lines: Sequence[str]) -> BlockedConnection | None:
    """Return the last connection that colla reports as blocked in a replica's log, or None."""
    for found in filter(None, map(BLOCKED_LINE.match, reversed(log_lines))):
        if found[1] in BLOCK_REASONS:
            reason, hint = BLOCK_REASONS[found[1]]
            return BlockedConnection(f"The connection to {found[2]} was blocked: {reason}.", hint)
    return None


def describe_egress(specification: Specification, log_lines: Sequence[str]) -> str:
    """Return the advice for a program that could not reach a host, when no block explains that."""
    if not specification.needs_egress:
        return REQUEST_HINT
    if any(line.startswith(PROXY_ONLY_LINE) for line in log_lines):
        return "That node offers only the proxy in $HTTPS_PROXY. Run `colla doctor` there to see why."
    return "It has Internet access over TCP, so check the host's name and port."


def is_network_error(log_line: str) -> bool:
    """Return whether a program reports in this line that it found no host or no route."""
    return re.search(NO_NETWORK_PATTERN, log_line[:1000], re.IGNORECASE) is not None


def format_blocked_warning(specification: Specification, log_lines: Sequence[str]) -> str:
    """Return a warning if the log of a running service shows a limit of its egress, and otherwise ""."""
    if blocked := find_blocked_connection(log_lines):
        return f"{specification.name} is running, but not all its connections work. {' '.join(blocked)}"
    if specification.needs_egress and any(line.startswith(PROXY_ONLY_LINE) for line in log_lines):
        return (
            f"{specification.name} is running, but reaches the Internet only through the proxy in "
            "$HTTPS_PROXY, which mail libraries and some other programs ignore. Run `colla doctor`"
            f"{ELSEWHERE}on its node to see why."
        )
    if not specification.needs_egress and any(map(is_network_error, log_lines)):
        return (
            f"{specification.name} is running, but its log shows that it could not reach another host. "
            f"{REQUEST_HINT}"
        )
    return ""
