"""Opens a QUIC connection to a peer by trying all of its addresses and relays together.

iroh remembers every address and relay that a dial has named for a peer, until a minute after their last
connection, and sends the first packets of each later dial to all of them.

Invariants:
- Public relays are tried only after the peer's own addresses have had a moment to answer, so that nodes that
  can reach each other tell no outsider about it.
- Of several connections that succeed, one is returned and the others are closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

import iroh
import msgspec

from colla.model.ids import NodeId
from colla.node.links import LinkError
from colla.node.links.addresses import ADDRESSES_MAX, resolve, resolve_public_relay
from colla.node.links.endpoint import describe_error
from colla.tasks import spawn_awaited

SLOW_DIAL_S = 0.3
"""A dial that takes longer than this may be blocked by a NAT."""
ABANDONED = 3
"""The close code of a connection that is not needed. `link.py` and `iroh_links.py` have the others."""


class DialPlan(msgspec.Struct, frozen=True):
    """Where one dial looks for a peer.

    Attributes:
        numeric: Addresses as `ip:port`.
        names: DNS names with their ports.
        relays: The URLs of relays inside the group that this node uses.
        other_relays: URLs that the peer has named. They are tried only if they are on the public Internet.
        public_relays: The URLs of the public relays, any of which may be the peer's home relay.
    """

    numeric: tuple[str, ...]
    names: tuple[tuple[str, int], ...]
    relays: tuple[str, ...]
    other_relays: tuple[str, ...]
    public_relays: tuple[str, ...]


async def connect_any(endpoint: iroh.Endpoint, peer: NodeId, plan: DialPlan, alpn: bytes) -> iroh.Connection:
    """Dial `peer` in all ways of `plan` concurrently and return the first connection that succeeds.

    iroh tries all numeric addresses and one relay together. DNS names and further relays are tried in
    parallel, so that a slow resolver or a dead relay causes no delay. The caller must set a timeout, because
    iroh tries a dead address for 30 s.

    Raises:
        LinkError: Every attempt failed.
    """
    attempts: list[Coroutine[Any, Any, iroh.Connection]] = []
    if plan.numeric or plan.relays:
        attempts.append(_connect(endpoint, peer, plan.numeric, plan.relays[0] if plan.relays else None, alpn))
    attempts += [_connect(endpoint, peer, (), relay, alpn) for relay in plan.relays[1:]]
    attempts += [_connect_by_other_relay(endpoint, peer, relay, alpn) for relay in plan.other_relays]
    if plan.names:
        attempts.append(_connect_by_name(endpoint, peer, plan.names, alpn))
    if plan.public_relays:
        attempts.append(_connect_by_public_relays(endpoint, peer, plan.public_relays, alpn))
    if not attempts:
        raise LinkError("no address is known for the peer")
    return await _first_success(attempts)


async def connect_known(
    endpoint: iroh.Endpoint,
    peer: NodeId,
    make_plan: Callable[[], DialPlan],
    address_added: asyncio.Event,
    alpn: bytes,
) -> iroh.Connection:
    """Connect to `peer` at all of its known addresses at once, and start over when a new one is learned.

    A wrong first guess would cost seconds. The caller must set a timeout.

    Args:
        make_plan: Returns where the peer may be found now.
        address_added: Set by the caller when there is a new address.

    Raises:
        LinkError: Every address failed.
    """
    while True:
        address_added.clear()
        attempt = spawn_awaited(connect_any(endpoint, peer, make_plan(), alpn))
        more = spawn_awaited(address_added.wait())
        try:
            await asyncio.wait((attempt, more), return_when=asyncio.FIRST_COMPLETED)
            if attempt.done():
                return attempt.result()
        except asyncio.CancelledError:
            attempt.add_done_callback(_abandon)
            raise
        finally:
            more.cancel()
            attempt.cancel()
        attempt.add_done_callback(_abandon)


async def _connect(
    endpoint: iroh.Endpoint, peer: NodeId, numeric: Iterable[str], relay: str | None, alpn: bytes
) -> iroh.Connection:
    target = iroh.EndpointAddr(iroh.EndpointId.from_bytes(peer), relay, list(numeric))
    return await endpoint.connect(target, alpn)


async def _connect_by_other_relay(
    endpoint: iroh.Endpoint, peer: NodeId, relay: str, alpn: bytes
) -> iroh.Connection:
    url = await resolve_public_relay(relay)
    if url is None:
        raise LinkError(f"the relay {relay} is not on the public Internet")
    return await _connect(endpoint, peer, (), url, alpn)


async def _connect_by_public_relays(
    endpoint: iroh.Endpoint, peer: NodeId, relays: Sequence[str], alpn: bytes
) -> iroh.Connection:
    await asyncio.sleep(SLOW_DIAL_S)
    # A dial names only one relay. These are dropped at once, and only make iroh remember the others, because
    # one full attempt per relay would repeat its packets to every relay.
    for relay in relays[1:]:
        await endpoint.connect_pending(iroh.EndpointAddr(iroh.EndpointId.from_bytes(peer), relay, []), alpn)
    return await _connect(endpoint, peer, (), relays[0], alpn)


async def _connect_by_name(
    endpoint: iroh.Endpoint, peer: NodeId, names: Iterable[tuple[str, int]], alpn: bytes
) -> iroh.Connection:
    found = await asyncio.gather(*(resolve(host, port) for host, port in names))
    numeric = tuple(address for addresses in found for address in addresses)[:ADDRESSES_MAX]
    if not numeric:
        raise LinkError("none of the peer's DNS names could be resolved")
    return await _connect(endpoint, peer, numeric, None, alpn)


async def _first_success(attempts: Iterable[Coroutine[Any, Any, iroh.Connection]]) -> iroh.Connection:
    waiting = {spawn_awaited(attempt): None for attempt in attempts}
    tasks = list(waiting)
    failures: list[str] = []
    chosen: iroh.Connection | None = None
    try:
        while waiting and chosen is None:
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task in done and waiting.pop(task, 0) is None:
                    chosen = _collect_attempt(task, chosen, failures)
    finally:
        for task in waiting:
            task.cancel()
            task.add_done_callback(_abandon)
    if chosen is None:
        raise LinkError("; ".join(dict.fromkeys(failures)))
    return chosen


def _collect_attempt(
    task: asyncio.Future[iroh.Connection], chosen: iroh.Connection | None, failures: list[str]
) -> iroh.Connection | None:
    error = task.exception()
    if isinstance(error, (iroh.IrohError, LinkError)):
        failures.append(describe_error(error))
        return chosen
    if chosen is None:
        return task.result()
    _abandon(task)
    return chosen


def _abandon(task: asyncio.Future[iroh.Connection]) -> None:
    if not task.cancelled() and task.exception() is None:
        task.result().close(ABANDONED, b"another path was faster")
