"""The ports of a service besides its main one, and which of them anyone on the Internet may use.

A pod's ports come from its Compose file. Any other service declares them in `expose` and `public_ports`, as
`NUMBER`, `NUMBER/tcp` or `NUMBER/udp`. A connection names a port by its index in `list_extra_ports`.

Invariant: the port that receives a service's HTTP requests never becomes a raw TCP port, because a client
could then forge the identity headers.
"""

from __future__ import annotations

import re
from typing import Final

from msgspec.structs import replace

from colla.model.errors import CollaError
from colla.model.service import PORTS_MAX, ContainerPort, Specification

SINGLE_CONTAINER_NAME: Final = "app"
"""The name that stands for the program or image of a service that is not a pod."""
UNPRIVILEGED_PORT_MIN: Final = 1024
_PORT: Final = re.compile(r"([1-9][0-9]{0,4})(?:/(tcp|udp))?")


def parse_port(text: str) -> tuple[int, str] | None:
    """Return the number and the protocol (`tcp` or `udp`) in `NUMBER[/PROTOCOL]`, or None if malformed."""
    found = _PORT.fullmatch(text)
    return (int(found[1]), found[2] or "tcp") if found and int(found[1]) <= 0xFFFF else None


def _parse_ports(texts: tuple[str, ...]) -> list[tuple[int, str]]:
    return list(dict.fromkeys(filter(None, map(parse_port, texts[: 2 * PORTS_MAX]))))


def matches_port(port: ContainerPort, number: int, protocol: str) -> bool:
    """Return whether `port` has this protocol, and this number inside its container or for its clients."""
    return number in (port.number, port.published) and (port.protocol == "udp") == (protocol == "udp")


def list_extra_ports(specification: Specification) -> tuple[ContainerPort, ...]:
    """Return the ports that a connection can name. Malformed declarations are left out.

    For a pod, these include the main port. A further HTTP port of a pod that is marked public becomes TCP.
    """
    if not specification.expose and not specification.public_ports:
        return specification.ports
    public = _parse_ports(specification.public_ports)
    if not specification.containers:
        declared = dict.fromkeys((*_parse_ports(specification.expose), *public))
        return tuple(
            ContainerPort(SINGLE_CONTAINER_NAME, number, "udp" if protocol == "udp" else "tcp")
            for number, protocol in declared
        )
    main = next((port for port in specification.ports if port.protocol != "udp"), None)
    return tuple(
        replace(port, protocol="tcp")
        if port.protocol == "http"
        and port != main
        and any(matches_port(port, *public_port) for public_port in public)
        else port
        for port in specification.ports
    )


def list_public_ports(specification: Specification) -> list[ContainerPort]:
    """Return those of `list_extra_ports` that the service's owner has opened to anonymous clients."""
    public = _parse_ports(specification.public_ports)
    return [
        port
        for port in list_extra_ports(specification)
        if port.protocol != "http" and any(matches_port(port, *public_port) for public_port in public)
    ]


def check_ports(specification: Specification) -> None:
    """Check the settings `expose` and `public_ports`. Raises `CollaError` (`bad_option`)."""
    for text in (*specification.expose, *specification.public_ports):
        if fault := _find_fault(specification, text):
            raise CollaError("bad_option", *fault)


def _find_fault(specification: Specification, text: str) -> tuple[str, str] | None:
    if (port := parse_port(text)) is None:
        return f"{text!r} is not a port.", "Write it like 2222 or 27015/udp."
    if len(specification.expose) + len(specification.public_ports) > PORTS_MAX:
        return f"A service can declare at most {PORTS_MAX} ports.", "List fewer."
    if specification.environment in ("static", "wasm"):
        return f"A {specification.environment} service has no ports.", "Run it as a program or container."
    if specification.environment == "process" and port[0] < UNPRIVILEGED_PORT_MIN:
        hint = f"Let it listen on {UNPRIVILEGED_PORT_MIN} or higher. A domain can publish that as {text}."
        return f"A program runs without root, so it cannot listen on port {text}.", hint
    if not specification.containers:
        return None
    if specification.expose:
        return "The ports of a Compose app come from its file.", f"Add {text} under `ports` there."
    if not any(matches_port(declared, *port) for declared in specification.ports):
        return f"The Compose file has no port {text}.", "Add it under `ports`."
    if not any(matches_port(declared, *port) for declared in list_public_ports(specification)):
        return f"Port {text} receives the app's HTTP requests.", "Publish it with --public and --domain."
    return None
