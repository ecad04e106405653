"""The group's own DNS zone: its records, the child process that serves them, and the solver for DNS-01.

Each name server computes the records from the group's state, so there is no zone file and no transfer.

Invariants:
- Port 53 is open only on a gateway whose owner contributes `name_server`, and whose address is its own or was
  entered by the owner. Whoever inherits a name server's address controls the zone.
- A challenge is acknowledged to its sender only after the child process has loaded it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import secrets
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from urllib.parse import urlsplit

import msgspec

from colla.core.domains.registry import GatewayState
from colla.core.node import Core
from colla.crashes import watch_for_crash
from colla.model.contribution import Contribution
from colla.model.domains import GroupDomain
from colla.model.errors import CollaError
from colla.model.ids import NodeId
from colla.node.domains.acme_jobs import AcmeChallenge
from colla.node.domains.caddy import kill_process
from colla.node.domains.challenges import ChallengeBoard
from colla.node.domains.public_ports import LOW_PORTS_COMMAND
from colla.node.links.addresses import host_names, is_public_ip, with_default_port
from colla.node.links.port_mapping import default_routes
from colla.tasks import spawn

DNS_PORT = 53
ADDRESS_TTL_S = 5
STABLE_TTL_S = 3600
LOAD_TIMEOUT_S = 30.0
RELOAD_S = 10.0
LOOKUP_TIMEOUT_S = 10.0
SRV_NAMES = {(25565, "tcp"): "_minecraft._tcp", (64738, "tcp"): "_mumble._tcp"}
"""The programs whose clients look up SRV records, by their usual port."""

ZoneRecord = tuple[str, int, str, str]
"""A name, a TTL in seconds, a type, and the data as in a zone file."""


def name_server_host(domain: GroupDomain, node: NodeId) -> str:
    """Return a name server's host name. It comes from the node's id, so that it never changes."""
    return f"ns-{node.hex()[:6]}.{domain.name}"


def _describe_address(name: str, ttl_s: int, address: str) -> ZoneRecord:
    return name, ttl_s, "AAAA" if ":" in address else "A", address


def list_delegation(domain: GroupDomain, servers: Sequence[GatewayState]) -> list[ZoneRecord]:
    """Return the NS and address records of the name servers, which the parent zone needs too."""
    hosts = [(name_server_host(domain, server.node), server.addresses) for server in servers]
    return [
        *((domain.name, STABLE_TTL_S, "NS", f"{host}.") for host, _ in hosts),
        *(
            _describe_address(host, STABLE_TTL_S, address)
            for host, addresses in hosts
            for address in addresses
        ),
    ]


def build_zone(
    core: Core, domain: GroupDomain, addresses: Sequence[str], challenges: Sequence[AcmeChallenge]
) -> list[ZoneRecord]:
    """Return all records of a domain's zone, given the gateways' addresses and the pending challenges."""
    registry = core.domains
    name = domain.name
    gateways = registry.list_gateways(domain)
    primary = name_server_host(domain, core.identity.node)
    records = [
        (name, ADDRESS_TTL_S, "SOA", f"{primary}. hostmaster.{name}. 1 3600 600 86400 {ADDRESS_TTL_S}")
    ]
    records += list_delegation(domain, [gateway for gateway in gateways if gateway.is_name_server])
    records += [_describe_address(name, ADDRESS_TTL_S, address) for address in addresses]
    records += [(name, ADDRESS_TTL_S, "CAA", f'0 issue "{issuer}"') for issuer in _list_issuers(core, domain)]
    # A resolver that cached the set would lack the value of a gateway that orders a moment later.
    records += [
        (f"_acme-challenge.{challenge.host}", 0, "TXT", f'"{challenge.value}"') for challenge in challenges
    ]
    for port in domain.settings.ports:
        if prefix := SRV_NAMES.get((port.target or port.number, port.protocol)):
            hosts = [
                host for host, service in registry.list_hosts(domain).items() if service.id == port.service
            ]
            records += [
                (f"{prefix}.{host}", 60, "SRV", f"0 0 {port.number} {name}.") for host in hosts or [name]
            ]
    return records


def _list_issuers(core: Core, domain: GroupDomain) -> list[str]:
    """Return the CAA values (RFC 8657). They name accounts only once every gateway is known to have one."""
    host = urlsplit(domain.settings.acme_directory).hostname or ""
    if not host.endswith(".letsencrypt.org"):
        return []  # The name by which another authority recognizes itself is not known.
    prefix = f"https://{host}/acme/acct/"
    accounts = []
    for gateway in core.domains.list_gateways(domain):
        known = [
            certificate.account
            for certificate in core.domains.list_certificates(gateway.node)
            if certificate.expires_s
        ]
        numbers = [account.removeprefix(prefix) for account in known if account.startswith(prefix)]
        numbers = [number for number in numbers if number.isascii() and number.isdigit() and len(number) < 20]
        if not numbers:
            return ["letsencrypt.org"]
        accounts += numbers[:1]
    return [f"letsencrypt.org; accounturi={prefix}{number}" for number in accounts]


def _bind_sockets(contribution: Contribution, stack: contextlib.ExitStack) -> list[socket.socket]:
    # The wildcard address would collide with systemd-resolved, and could reply from the wrong address.
    ipv4, ipv6 = (route.local_ip for route in default_routes())
    entered = host_names([with_default_port(contribution.address, DNS_PORT)]) if contribution.address else ()
    if not any(map(is_public_ip, (ipv4 or ipv6, *entered))):
        message = "The node cannot be a name server, because its public address may change."
        raise CollaError("address_not_fixed", message, "A DNS provider needs no fixed address.")
    bound = []
    try:
        for address in filter(None, (ipv4, ipv6 if is_public_ip(ipv6) else "")):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            bound.append(stack.enter_context(socket.create_server((address, DNS_PORT), family=family)))
            bound.append(stack.enter_context(socket.socket(family, socket.SOCK_DGRAM)))
            bound[-1].bind((address, DNS_PORT))
    except OSError as error:
        if error.errno in (errno.EACCES, errno.EPERM):
            hint = f"Allow all users to use ports from 53 up: {LOW_PORTS_COMMAND.replace('=80', '=53')}"
            raise CollaError(
                "port_not_allowed", "The node is not allowed to listen on port 53.", hint
            ) from None
        message = f"The node cannot listen on port 53: {error.strerror}."
        raise CollaError("port_in_use", message, "Stop the other name server on that computer.") from None
    return bound


class NameServerProcess:
    """Runs `name_server.py` while there are zones to serve."""

    def __init__(self) -> None:
        self._process: asyncio.subprocess.Process | None = None
        self._loaded = b""
        self._loaded_s = 0.0
        self._routes = [""]

    async def load(self, zones: dict[str, list[ZoneRecord]], contribution: Contribution) -> None:
        """Serve exactly these zones when this returns. Calls must not overlap.

        Raises:
            CollaError: The sockets cannot be opened, or the process does not respond. It is then stopped.
        """
        line = msgspec.json.encode(zones) + b"\n"
        routes = [route.local_ip for route in default_routes()]
        if routes != self._routes or (self._process and self._process.returncode is not None):
            await self.close()
        if line == self._loaded and time.monotonic() - self._loaded_s < RELOAD_S:
            return
        try:
            process = self._process or await self._start(contribution)
            assert process.stdin is not None and process.stdout is not None
            self._process = process
            self._routes = routes
            async with asyncio.timeout(LOAD_TIMEOUT_S):
                process.stdin.write(line)
                await process.stdout.readexactly(1)
        except (OSError, EOFError):
            await self.close()
            hint = "It is started again. The node's log has its last output."
            raise CollaError("name_server_failed", "The name server has stopped responding.", hint) from None
        except asyncio.CancelledError:
            await self.close()  # Its acknowledgment would otherwise be taken for that of the next zones.
            raise
        self._loaded = line
        self._loaded_s = time.monotonic()

    async def _start(self, contribution: Contribution) -> asyncio.subprocess.Process:
        with contextlib.ExitStack() as stack:
            fds = [listener.fileno() for listener in _bind_sockets(contribution, stack)]
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "colla.node.domains.name_server", *map(str, fds)),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                pass_fds=fds,
            )
        spawn(watch_for_crash("the name server", process.stderr))
        return process

    async def close(self) -> None:
        """Stop the process, if it runs."""
        process = self._process
        self._process = None
        self._loaded = b""
        if process is not None:
            await kill_process(process)


async def look_up(name: str, kind: str) -> list[str]:
    """Return the records that this computer's resolver finds, as text. A failed lookup finds none."""
    import dns.asyncresolver
    import dns.exception

    try:
        answer = await dns.asyncresolver.Resolver().resolve(f"{name}.", kind, lifetime=LOOKUP_TIMEOUT_S)
    except dns.exception.DNSException:
        return []
    return sorted(record.to_text() for record in answer)


class ZoneSolver:
    """Solves DNS-01 in the group's own zone. A wildcard keeps the names of services out of public logs."""

    kind = "dns-01"

    def __init__(self, core: Callable[[], Core], board: ChallengeBoard) -> None:
        self._core = core
        self._board = board

    def list_names(self, domain: GroupDomain, hosts: Sequence[str]) -> list[str]:
        return list(
            dict.fromkeys(host if host == domain.name else "*." + host.partition(".")[2] for host in hosts)
        )

    async def find_obstacle(self, domain: GroupDomain, name: str) -> str:
        trial = AcmeChallenge("dns-01", name.removeprefix("*."), secrets.token_hex(16), secrets.token_hex(16))
        async with self.present(domain, trial):
            found = await look_up(f"_acme-challenge.{trial.host}", "TXT")
        return (
            "" if f'"{trial.value}"' in found else f"DNS does not lead to the name servers of {domain.name}"
        )

    @contextlib.asynccontextmanager
    async def present(self, domain: GroupDomain, challenge: AcmeChallenge) -> AsyncIterator[None]:
        gateways = self._core().domains.list_gateways(domain)
        servers = [gateway.node for gateway in gateways if gateway.is_name_server and gateway.is_online]
        async with self._board.share(challenge, servers) as reached:
            # The authority may ask any of them.
            if not servers or reached != servers:
                raise CollaError("not_ready", "The name servers cannot answer the challenge yet.")
            yield
