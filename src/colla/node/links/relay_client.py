"""Keeps this node registered at its relays, and knows whether they answer.

iroh registers at one relay of those that it is given, the *home relay*: the nearest one that answers. It
connects to any other relay when a dial names it, and stays there until a minute after the last packet. Public
relays also offer address discovery, which tells a node the public address of its UDP port, as STUN does.

Invariants:
- While public relays are in use, one of them is the home relay, because a joining node cannot use a member's
  relay. The members' relays are then kept connected by dials.
- iroh is never given a public relay that `set_public_relays` has not named.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Iterable, Sequence
from math import inf
from urllib.parse import urlsplit

import iroh

from colla.model.ids import KEY_BYTES
from colla.model.keys import SecretKey
from colla.node.links import RelayState
from colla.node.links.addresses import normalize_relay_url

DISCOVERY_PORT = 7842
"""The UDP port on which iroh's relays offer address discovery."""
ONLINE_TIMEOUT_S = 5.0
CHECK_TIMEOUT_S = 1.0
"""How long one check waits for iroh to confirm the home relay. It does so at once if that is connected."""
CONNECTING_S = 10.0
"""How long relays may stay silent before they count as not answering."""
MEMBER_RELAYS_MAX = 8
KEEP_CONNECTED_S = 30.0
"""How often a member's relay is dialed while it cannot be the home relay."""
REDISCOVERY_PAUSE_S = 10.0
"""The least time between two requests to repeat address discovery."""


def get_relay_host(url: str) -> str:
    """Return the host of a normalized relay URL, without the final dot that a DNS name may have."""
    return (urlsplit(url).hostname or "").rstrip(".")


async def dial_nobody(endpoint: iroh.Endpoint, url: str, alpn: bytes) -> None:
    """Make iroh connect to the relay at `url`, by dialing a key that nobody has. Cancel this to end it."""
    nobody = iroh.EndpointId.from_bytes(SecretKey(secrets.token_bytes(KEY_BYTES)).public)
    await endpoint.connect(iroh.EndpointAddr(nobody, url, []), alpn)


class RelayClient:
    """The relays that this node uses: those that members contribute, and the public ones.

    It shares the iroh endpoint from `attach` until `release`.

    Attributes:
        public: The normalized URLs of the public relays in use.
        home: The URL of the relay that has admitted this node and is still connected, or "".
    """

    def __init__(self, alpn: bytes, on_changed: Callable[[], None]) -> None:
        """`on_changed` is called when the result of `list_advertised` may have changed."""
        self.public: tuple[str, ...] = ()
        self.home = ""
        self._alpn = alpn
        self._on_changed = on_changed
        self._clock = asyncio.get_running_loop().time
        self._endpoint: iroh.Endpoint | None = None
        self._members: dict[str, None] = {}
        self._inserted: dict[str, None] = {}
        """The relays among which iroh chooses the home relay."""
        self._changed_s = self._clock()
        """When the home relay was last found or lost, or the public relays changed."""
        self._rediscovered_s = -inf
        self._dialed_s = -inf

    def attach(self, endpoint: iroh.Endpoint) -> None:
        """Start to use a new endpoint. It gets the relays at the next change or `check`."""
        self._endpoint = endpoint

    def release(self) -> None:
        """Drop the reference to the endpoint, so that its port can be freed."""
        self._endpoint = None
        self._inserted = {}
        self._set_home("")

    @property
    def member_relays(self) -> tuple[str, ...]:
        """The normalized URLs of the members' relays in use."""
        return tuple(self._members)

    @property
    def state(self) -> RelayState:
        """Whether a public relay answers."""
        if not self.public:
            return RelayState.UNUSED
        if self.home in self.public:
            return RelayState.CONNECTED
        return RelayState.NO_ANSWER if self.is_settled else RelayState.CONNECTING

    @property
    def is_settled(self) -> bool:
        """Whether iroh has had enough time since the last change to connect and to discover its address."""
        return self._clock() - self._changed_s >= CONNECTING_S

    def list_advertised(self) -> tuple[str, ...]:
        """Return the URLs of the relays at which other nodes can expect to find this one."""
        home = (self.home,) if self.home else ()
        return (*home, *self.member_relays[:1]) if self.public else home

    async def use_member_relay(self, url: str) -> bool:
        """Start to use a member's relay, and return whether any relay is connected within five seconds.

        If the URL is invalid or eight such relays are in use, nothing is added and the result is False.
        """
        wanted = normalize_relay_url(url)
        if wanted is None or (wanted not in self._members and len(self._members) >= MEMBER_RELAYS_MAX):
            return False
        self._members[wanted] = None
        self._dialed_s = -inf
        await self.check(ONLINE_TIMEOUT_S)
        return bool(self.home)

    async def drop_member_relay(self, url: str) -> None:
        """Stop using the member's relay at `url`."""
        self._members.pop(normalize_relay_url(url) or "", None)
        await self._update_endpoint()

    async def set_public_relays(self, urls: Sequence[str]) -> None:
        """Use the public relays at these normalized URLs, in place of the earlier ones."""
        self.public = tuple(urls)
        self._changed_s = self._clock()
        await self._update_endpoint()

    async def check(self, timeout_s: float = CHECK_TIMEOUT_S) -> None:
        """Update `home`, and keep the members' relays connected. Call this every few seconds."""
        await self._update_endpoint()
        if self._endpoint is None or not self._inserted:
            return
        was_lost = self.state is RelayState.NO_ANSWER
        try:
            async with asyncio.timeout(timeout_s):
                await self._endpoint.online()
        except TimeoutError:
            self._set_home("")
        else:
            # iroh names its home relay before that has admitted the node, and after it was removed.
            home = self._endpoint.addr().relay_url() if self._endpoint is not None else None
            self._set_home(home if home in self._inserted else "")
        if was_lost and self.home:
            await self.rediscover_address()
        if self.public and self._members and self._clock() - self._dialed_s >= KEEP_CONNECTED_S:
            self._dialed_s = self._clock()
            await asyncio.gather(*map(self._keep_connected, self._members))

    async def rediscover_address(self) -> None:
        """Ask the public relays for this node's address now. iroh alone may take a minute to see a change."""
        if self._endpoint is None or not self.public:
            return
        if self._clock() - self._rediscovered_s >= REDISCOVERY_PAUSE_S:
            self._rediscovered_s = self._clock()
            # iroh repeats all of its probes whenever its list of relays is written to.
            await self._endpoint.insert_relay(self._configure(self.public[0]))

    def _set_home(self, url: str) -> None:
        if url != self.home:
            self.home = url
            self._changed_s = self._clock()
            self._on_changed()

    def _configure(self, url: str) -> iroh.RelayConfig:
        # Members' relays offer no address discovery, and iroh would wait for it.
        return iroh.RelayConfig(url=url, quic_port=DISCOVERY_PORT if url in self.public else None)

    async def _update_endpoint(self) -> None:
        wanted: Iterable[str] = self.public or self.member_relays
        for url in wanted:
            if url not in self._inserted and self._endpoint is not None:
                self._inserted[url] = None
                await self._endpoint.insert_relay(self._configure(url))
        for url in list(self._inserted):
            if url not in wanted and self._endpoint is not None:
                del self._inserted[url]
                await self._endpoint.remove_relay(url)
        if self.home not in self._inserted:
            self._set_home("")

    async def _keep_connected(self, url: str) -> None:
        if self._endpoint is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_TIMEOUT_S):
                    await dial_nobody(self._endpoint, url, self._alpn)
