"""The authoritative name server for the group's own zones. It runs as a child process of a gateway's node.

The arguments are the descriptors of bound UDP and TCP sockets. Each line of standard input holds all zones as
JSON, `{zone: [[name, ttl, type, data], ...]}`, and is acknowledged with an empty line.

Invariants:
- It never recurses, transfers a zone or accepts an update, and it ends with its standard input.
- A name without records of its own gets the addresses of the zone's apex, unless it has an underscore.
- Over UDP, a network gets at most `RESPONSES_PER_S` full responses a second, so forged queries gain nothing.
- Over TCP, a client gets as many. No other query is parsed, and neither is one that `dns_query` rejects.

Source: RFC 1034, section 4.3.2; RFC 2308; RFC 8482; BIND's response rate limiting.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rrset
from dns.rdatatype import RdataType

from colla.fair_pool import (
    NETWORK_CLIENTS,
    FairPool,
    find_network,
    identify_client,
    make_client_share,
    widen_address,
)
from colla.gateway.dns_query import HEADER_BYTES, find_question_end

UDP_BYTES_MAX = 1232
RESPONSES_PER_S = 50
STALE_S = 60.0
"""If the node sends nothing for this long, it has hung, and resolvers should ask another name server."""
TCP_CONNECTIONS_MAX = 256
TCP_LIFETIME_S = 10.0

ZoneRecords = dict[dns.name.Name, dict[RdataType, dns.rrset.RRset]]


class ZoneResponder:
    """Answers DNS queries from the zones that were loaded last."""

    def __init__(self) -> None:
        self._zones: dict[dns.name.Name, ZoneRecords] = {}
        self._loaded_s = self._second_s = time.monotonic()
        self._responses: Counter[str] = Counter()

    def load(self, zones: dict[str, Sequence[Sequence[Any]]]) -> None:
        """Replace all zones. Names are absolute, without the last dot.

        A record with a name that is too long is left out, and so is a zone without an SOA record. Other nodes
        choose the names, and one of them must not stop every zone.
        """
        self._zones = {}
        self._loaded_s = time.monotonic()
        for zone, records in zones.items():
            apex = dns.name.from_text(zone)
            names = ZoneRecords()
            for text, ttl_s, kind, data in records:
                try:
                    name = dns.name.from_text(text)
                    record = dns.rdata.from_text("IN", kind, data)
                except dns.exception.DNSException:
                    continue
                empty = dns.rrset.RRset(name, dns.rdataclass.IN, record.rdtype)
                names.setdefault(name, {}).setdefault(record.rdtype, empty).add(record, ttl_s)
            if RdataType.SOA in names.get(apex, ()):
                self._zones[apex] = names

    def respond(self, wire: bytes, udp_source: str = "", tcp_client: str = "") -> bytes:
        """Return the response to a query, or nothing.

        Args:
            udp_source: The sender's address, or "" for TCP.
            tcp_client: The result of `identify_client` for a TCP connection.
        """
        if len(wire) > UDP_BYTES_MAX or not (end := find_question_end(wire)):
            return b""
        # TCP is counted separately, so that forged datagrams cannot use up a resolver's queries there.
        if udp_source:
            excess = self._count_excess(find_network(widen_address(udp_source)), RESPONSES_PER_S)
        else:
            excess = self._count_excess(f"tcp {tcp_client}", RESPONSES_PER_S) or self._count_excess(
                f"tcp {find_network(tcp_client)}", NETWORK_CLIENTS * RESPONSES_PER_S
            )
        if excess:
            # Every second query is told to use TCP, so that a real resolver is still served.
            flags = int.from_bytes(wire[2:4]) & dns.flags.RD | dns.flags.QR | dns.flags.TC
            truncated = wire[:2] + flags.to_bytes(2) + wire[4:6] + bytes(6) + wire[HEADER_BYTES:end]
            return truncated if udp_source and not excess % 2 else b""
        try:
            query = dns.message.from_wire(wire)
            # The padding that a query can ask for would make even a truncated response ten times as large.
            response = dns.message.make_response(query, our_payload=UDP_BYTES_MAX, pad=0)
        except (dns.exception.DNSException, ValueError):
            return b""  # It is malformed.
        response.set_rcode(self._answer(query, response))
        bytes_max = min(UDP_BYTES_MAX, max(512, query.payload)) if udp_source else 0xFFFF
        return response.to_wire(max_size=bytes_max, prefer_truncation=True)

    def _count_excess(self, network: str, limit: int) -> int:
        if (now_s := time.monotonic()) - self._second_s >= 1:
            self._second_s = now_s
            self._responses = Counter()
        self._responses[network] += 1
        return max(0, self._responses[network] - limit)

    def _answer(self, query: dns.message.Message, response: dns.message.Message) -> dns.rcode.Rcode:
        if query.opcode() != dns.opcode.QUERY:
            return dns.rcode.NOTIMP
        if query.edns > 0:
            return dns.rcode.BADVERS
        question = query.question[0]
        name = question.name
        kind = question.rdtype
        zone = max((origin for origin in self._zones if name.is_subdomain(origin)), key=len, default=None)
        if zone is None or question.rdclass != dns.rdataclass.IN or kind in (RdataType.AXFR, RdataType.IXFR):
            return dns.rcode.REFUSED
        if time.monotonic() - self._loaded_s > STALE_S:
            return dns.rcode.SERVFAIL
        names = self._zones[zone]
        kind = RdataType.A if kind == RdataType.ANY else kind
        is_host = kind in (RdataType.A, RdataType.AAAA) and not any(b"_" in label for label in name.labels)
        response.flags |= dns.flags.AA
        if found := names.get(name, names[zone] if is_host else {}).get(kind):
            # The name is that of the question, because resolvers check its letter case.
            response.answer.append(dns.rrset.from_rdata_list(name, found.ttl, list(found)))
        else:
            response.authority.append(names[zone][RdataType.SOA])
        return dns.rcode.NOERROR


async def serve(sockets: Sequence[socket.socket]) -> None:
    """Answer on the sockets, and load zones from standard input until that ends."""
    loop = asyncio.get_running_loop()
    responder = ZoneResponder()
    pool = FairPool(TCP_CONNECTIONS_MAX)

    def on_datagram(udp: socket.socket) -> None:
        with contextlib.suppress(OSError):  # A datagram may be lost.
            wire, source = udp.recvfrom(UDP_BYTES_MAX)
            if response := responder.respond(wire, source[0]):
                udp.sendto(response, source)

    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client = identify_client(writer.transport)
        slot = pool.acquire(make_client_share(client), writer.transport.abort)
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):  # The client has gone.
            try:
                async with asyncio.timeout(TCP_LIFETIME_S):
                    while slot is not None:
                        size = int.from_bytes(await reader.readexactly(2))
                        wire = await reader.readexactly(size)
                        if not (response := responder.respond(wire, tcp_client=client)):
                            break
                        writer.write(len(response).to_bytes(2) + response)
                        await writer.drain()
                        await asyncio.sleep(0)  # Pipelined queries must not starve other clients.
            finally:
                if slot is not None:
                    slot.release()

    lines = asyncio.StreamReader(limit=1 << 24)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    unserved = list(sockets)
    while line := await lines.readline():
        responder.load(json.loads(line))
        while unserved:  # Before the first zones arrive, every query would be refused.
            listener = unserved.pop()
            listener.setblocking(False)
            if listener.type == socket.SOCK_DGRAM:
                loop.add_reader(listener, on_datagram, listener)
            else:
                await asyncio.start_server(on_connection, sock=listener)
        sys.stdout.write("\n")
        sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(serve([socket.socket(fileno=int(word)) for word in sys.argv[1:]]))
