"""The upstream client, which sends a request to a service's replicas with retries and hedging.

The module has four parts: load balancing with passive health checks, a connection pool, a single attempt, and
the retry loop for one request. All of its state is a bounded cache, and losing it costs at most one hedging
delay.

Invariants:
- A request that is not replayable goes to a second replica only if the first one received no byte of it.
- A replayable request has at most `IN_FLIGHT_MAX` concurrent attempts and `ATTEMPTS_MAX` in total. The first
  response that is complete, or that must be streamed, wins. All other attempts are aborted.
- After `UpstreamTimeouts.total_s`, no further replica is tried unless one has accepted the request. A slow
  replica then gets `UpstreamTimeouts.response_s` while its node is still online, and new replicas may
  overtake it.
- Hedging applies only to static sites. Replicas that run programs hold state in memory, so they get sticky
  sessions (`_StickyRequest`). A client stays with its replica while that replica is listed and accepts
  connections, and no request is at two replicas at once. If there is no replica, the request waits
  `UpstreamTimeouts.failover_s` for a replacement.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Hashable, Sequence
from enum import Enum, auto
from random import Random
from typing import Any, Literal

import msgspec

from colla.access.http1 import AnswerHead, BrokenAnswer, Conversation, Framing, encode_request
from colla.access.interface import (
    NOBODY,
    Asks,
    ByteStream,
    Located,
    ReplicaLocation,
    Resolver,
    TunnelError,
    Tunnels,
)
from colla.access.translation import Translation
from colla.model.ids import ReplicaId, ServiceId, digest

FAILED_MAX = 1024
PROVED_MAX = 1024
SERVICES_MAX = 512
VISITORS_MAX = 8192
PENALTY_FIRST_S = 1.0
PENALTY_MAX_S = 20.0
TRIAL_S = 0.5
"""While one request probes a penalized replica, other requests keep avoiding it for this long."""
NEAR_RATIO = 1.25
NEAR_SLACK_S = 0.002
"""Replicas whose round-trip time is within this ratio or margin of the lowest count as equally near."""

HEDGE_MIN_S = 0.3
HEDGE_MAX_S = 1.0
"""The longest hedging delay. It leaves a second replica time to respond within the 2 s request timeout."""
HEDGE_OF_P95 = 3.0
HEDGES_PER_ANSWER = 0.2
HEDGES_KEPT_MAX = 128
"""The size of the hedging budget, which responses refill.

When everything is slow, the budget soon runs out, so hedging cannot multiply the load that caused the
slowness.
"""
DURATIONS_KEPT = 128
DURATIONS_PER_UPDATE = 16


class _Failure:
    __slots__ = ("count", "until")

    def __init__(self) -> None:
        self.count = 0
        self.until = 0.0


class _Pace:
    """A service's recent response times, and the hedging delay derived from them."""

    __slots__ = ("durations", "hedge_s", "since_update")

    def __init__(self) -> None:
        self.durations: deque[float] = deque(maxlen=DURATIONS_KEPT)
        self.since_update = 0
        self.hedge_s = HEDGE_MIN_S


class HealthMemory:
    """A load balancer that ranks replicas by round-trip time, load and recent failures.

    A replica that failed is ranked last but never excluded. When its penalty expires, one request probes it
    while the others still avoid it, as in a half-open circuit breaker. In all methods, `now` is monotonic
    time in seconds.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._failed: OrderedDict[ReplicaId, _Failure] = OrderedDict()
        self._busy: dict[ReplicaId, int] = {}
        self._proved: OrderedDict[ReplicaId, float] = OrderedDict()
        self._paces: OrderedDict[ServiceId, _Pace] = OrderedDict()
        self._hedges_left = float(HEDGES_KEPT_MAX)
        self._stays: OrderedDict[tuple[ServiceId, Hashable], ReplicaId] = OrderedDict()

    def ordered_for(self, located: Located, visitor: Hashable, now: float) -> list[ReplicaLocation]:
        """Return the service's replicas as `rank` orders them, but with the session's pinned replica
        first.
        """
        own = self._stays.get((located.service, visitor))
        return sorted(self.ordered(located.locations, now), key=lambda one: one.replica != own)

    def stays(self, service: ServiceId, visitor: Hashable, replica: ReplicaId) -> None:
        """Pin a client session to `replica`, so that its later requests go there first."""
        self._stays[service, visitor] = replica
        self._stays.move_to_end((service, visitor))
        if len(self._stays) > VISITORS_MAX:
            self._stays.popitem(last=False)

    def ordered(self, locations: Sequence[ReplicaLocation], now: float) -> list[ReplicaLocation]:
        """Return the replicas in the order to try them: healthy before failed, then nearest, then
        least busy.
        """
        if len(locations) < 2:
            return list(locations)
        failed = self._failed
        good = [one for one in locations if one.replica not in failed or failed[one.replica].until <= now]
        if not good:
            return sorted(locations, key=lambda one: failed[one.replica].until)
        limit = max(min(one.near for one in good) * NEAR_RATIO, min(one.near for one in good) + NEAR_SLACK_S)
        busy, random = self._busy, self._rng.random
        good.sort(
            key=lambda one: (
                0.0 if one.near <= limit else one.near,
                busy.get(one.replica, 0),
                random(),
            )
        )
        if len(good) < len(locations):
            bad = [one for one in locations if one not in good]
            good += sorted(bad, key=lambda one: failed[one.replica].until)
        return good

    def asked(self, replica: ReplicaId, now: float) -> None:
        """Count a request as active on `replica`. Pair every call with a call of `record_release`."""
        self._busy[replica] = self._busy.get(replica, 0) + 1
        failure = self._failed.get(replica)
        if failure is not None and failure.until <= now:
            failure.until = now + TRIAL_S

    def released(self, replica: ReplicaId) -> None:
        """Record that one active request on `replica` has ended."""
        left = self._busy.get(replica, 0) - 1
        if left > 0:
            self._busy[replica] = left
        else:
            self._busy.pop(replica, None)

    def failed(self, replica: ReplicaId, now: float) -> None:
        """Penalize a replica that did not respond, with exponential backoff.

        Overlapping failures count once.
        """
        failure = self._failed.get(replica)
        if failure is None:
            failure = self._failed[replica] = _Failure()
            if len(self._failed) > FAILED_MAX:
                self._failed.popitem(last=False)
        elif failure.count and failure.until - now > TRIAL_S:
            return
        failure.count += 1
        failure.until = now + min(PENALTY_FIRST_S * 2 ** min(failure.count - 1, 16), PENALTY_MAX_S)
        self._failed.move_to_end(replica)

    def answered(self, service: ServiceId, replica: ReplicaId, duration_s: float, now: float) -> None:
        """Record a complete response that took `duration_s`, and update the hedging delay and budget."""
        self.proved_alive(replica, now)
        self._hedges_left = min(self._hedges_left + HEDGES_PER_ANSWER, HEDGES_KEPT_MAX)
        pace = self._paces.get(service)
        if pace is None:
            pace = self._paces[service] = _Pace()
            if len(self._paces) > SERVICES_MAX:
                self._paces.popitem(last=False)
        pace.durations.append(duration_s)
        pace.since_update += 1
        if pace.since_update >= DURATIONS_PER_UPDATE:
            pace.since_update = 0
            p95 = sorted(pace.durations)[int(len(pace.durations) * 0.95)]
            pace.hedge_s = min(max(HEDGE_MIN_S, HEDGE_OF_P95 * p95), HEDGE_MAX_S)

    def proved_alive(self, replica: ReplicaId, now: float) -> None:
        """Record that `replica` responded, which clears its penalty."""
        self._failed.pop(replica, None)
        self._proved[replica] = now
        self._proved.move_to_end(replica)
        if len(self._proved) > PROVED_MAX:
            self._proved.popitem(last=False)

    def alive_since(self, replica: ReplicaId, moment: float) -> bool:
        """Return whether `replica` responded to any request after `moment` (monotonic seconds)."""
        return self._proved.get(replica, float("-inf")) > moment

    def may_hedge(self) -> bool:
        """Return whether the hedging budget allows one more hedged attempt."""
        return self._hedges_left >= 1.0

    def hedged(self) -> None:
        """Charge one hedged attempt to the hedging budget."""
        self._hedges_left -= 1.0

    def hedge_s(self, service: ServiceId) -> float:
        """Return the seconds to wait for a replica of `service` before sending a hedged request to
        another.
        """
        pace = self._paces.get(service)
        return pace.hedge_s if pace is not None else HEDGE_MIN_S


IDLE_PER_REPLICA_MAX = 32
IDLE_MAX = 256
IDLE_S = 4.0
"""The longest idle time. It is below the 5 s after which uvicorn and Node.js close idle connections."""
IDLE_MARGIN_S = 1.0
"""An idle connection is closed this long before the replica's own `Keep-Alive: timeout` expires."""


class Connection(Conversation):
    """An open HTTP connection to one replica, bound to one caller identity."""

    __slots__ = ("asks", "idle_until", "port", "replica", "served")

    def __init__(self, stream: ByteStream, replica: ReplicaId, asks: Asks, port: int | None) -> None:
        super().__init__(stream)
        self.port = port
        self.asks = asks
        self.replica = replica
        self.served = 0
        """The number of responses completed on this connection."""
        self.idle_until = 0.0


class ConnectionPool:
    """A pool of idle keep-alive connections to replicas.

    It holds at most `IDLE_PER_REPLICA_MAX` connections per replica and `IDLE_MAX` in total. A connection has
    one user at a time, and is never reused after idling for longer than `IDLE_S`.
    """

    def __init__(self, tunnels: Tunnels) -> None:
        self._tunnels = tunnels
        self._idle: OrderedDict[ReplicaId, list[Connection]] = OrderedDict()
        self._idle_count = 0
        self._sweep_at: asyncio.TimerHandle | None = None
        self._aborting: set[asyncio.Task[None]] = set()
        self._closed = False

    def take(self, replica: ReplicaId, asks: Asks, port: int | None = None) -> Connection | None:
        """Remove and return the most recently used idle connection for this replica, caller and port,
        if any.
        """
        idle = self._idle.get(replica, [])
        for connection in reversed(idle):
            if connection.asks == asks and connection.port == port:
                break
        else:
            return None
        idle.remove(connection)
        self._idle_count -= 1
        if not idle:
            del self._idle[replica]
        if connection.idle_until <= asyncio.get_running_loop().time():
            self.discard(connection)
            return None
        return connection

    async def open(
        self, location: ReplicaLocation, service: ServiceId, asks: Asks, port: int | None = None
    ) -> Connection:
        """Open a new connection to a replica.

        Raises:
            TunnelError: The replica could not be reached.
        """
        stream = await self._tunnels.open(location.node, service, location.replica, asks, port)
        return Connection(stream, location.replica, asks, port)

    def give_back(self, connection: Connection) -> None:
        """Return a connection to the pool if it can be reused, and abort it otherwise."""
        head = connection.head
        if not connection.reusable or head is None or self._closed:
            self.discard(connection)
            return
        idle_s = IDLE_S if head.keep_alive_s is None else min(IDLE_S, head.keep_alive_s - IDLE_MARGIN_S)
        idle = self._idle.get(connection.replica)
        if idle_s <= 0 or (idle is not None and len(idle) >= IDLE_PER_REPLICA_MAX):
            self.discard(connection)
            return
        if idle is None:
            idle = self._idle[connection.replica] = []
        else:
            self._idle.move_to_end(connection.replica)
        loop = asyncio.get_running_loop()
        connection.served += 1
        connection.idle_until = loop.time() + idle_s
        idle.append(connection)
        self._idle_count += 1
        if self._idle_count > IDLE_MAX:
            self._drop_oldest()
        if self._sweep_at is None:
            self._sweep_at = loop.call_later(IDLE_S / 2, self._sweep)

    def forget(self, replica: ReplicaId) -> None:
        """Abort all idle connections to a replica, for example because it failed."""
        for connection in self._idle.pop(replica, []):
            self._idle_count -= 1
            self.discard(connection)

    def discard(self, connection: Connection) -> None:
        """Abort a connection in the background."""
        self.in_background(connection.stream.abort())

    def in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a short coroutine as a task, which `close` waits for."""
        running = asyncio.get_running_loop().create_task(work)
        self._aborting.add(running)
        running.add_done_callback(self._aborting.discard)

    async def close(self) -> None:
        """Abort all idle connections. Connections in use are aborted when they are released."""
        self._closed = True
        if self._sweep_at is not None:
            self._sweep_at.cancel()
        for replica in list(self._idle):
            self.forget(replica)
        while self._aborting:
            await asyncio.wait(self._aborting)

    @property
    def idle_count(self) -> int:
        """The number of idle connections in the pool."""
        return self._idle_count

    def _drop_oldest(self) -> None:
        replica, idle = next(iter(self._idle.items()))
        self.discard(idle.pop(0))
        self._idle_count -= 1
        if not idle:
            del self._idle[replica]

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        for replica, idle in list(self._idle.items()):
            while idle and idle[0].idle_until <= now:
                self.discard(idle.pop(0))
                self._idle_count -= 1
            if not idle:
                del self._idle[replica]
        self._sweep_at = loop.call_later(IDLE_S / 2, self._sweep) if self._idle else None


KEPT_BYTES_MAX = 256 * 1024
"""Responses up to this size are buffered, so that the request can be retried if the replica fails midway."""
STALL_S = 0.3
"""A response of unknown length that pauses for this long is treated as a stream and is no longer buffered."""
INLINE_BYTES_MAX = 16 * 1024
"""Larger request bodies are sent concurrently with reading the response, which may arrive early."""
LIVE_TYPES = frozenset(("text/event-stream", "application/x-ndjson", "multipart/x-mixed-replace"))
"""The content types that are streamed without buffering."""

Upload = Callable[[Callable[[bytes], Awaitable[None]]], Awaitable[None]]
"""Streams a framed request body to the given write function.

Runs at most once. Raises `UploadFailedError`.
"""


class UploadFailed(ConnectionError):
    """The client stopped before it had sent the whole request body."""


class Parcel:
    """An HTTP request, ready to send to replicas.

    A small body is in `body`, and `upload` streams a large one.
    """

    __slots__ = (
        "asks",
        "body",
        "head",
        "method",
        "name",
        "port",
        "replayable",
        "translation",
        "upgrade",
        "upload",
    )

    def __init__(
        self,
        method: str,
        target: str,
        headers: list[tuple[str, str]],
        *,
        name: str = "",
        body: bytes = b"",
        upload: Upload | None = None,
        replayable: bool = True,
        upgrade: bool = False,
        asks: Asks = NOBODY,
        translation: Translation | None = None,
    ) -> None:
        self.asks = asks
        self.method = method
        self.port: int | None = None
        self.translation = translation
        self.head = encode_request(method, target, translation.request(headers) if translation else headers)
        self.name = name
        """The host name used to look up the service's replicas again."""
        self.body = body
        self.upload = upload
        self.replayable = replayable
        """Whether the request may be sent to several replicas: it is idempotent and fully buffered."""
        self.upgrade = upgrade


class Phase(Enum):
    """The progress of an attempt to send a request to one replica."""

    OPENING = auto()
    ASKED = auto()
    ANSWERING = auto()
    WHOLE = auto()
    STREAMING = auto()
    FAILED = auto()


class Attempt:
    """One attempt to send a request to one replica and to buffer its response.

    The attempt owns its connection until it releases or aborts it. It calls `notify` whenever its owner may
    need to act.

    Invariants:
    - `sent` becomes true before the first byte is written, so `not sent` proves that the replica received
      nothing.
    - The phase is `COMPLETE` only if the response's framing confirms its end.
    - In the phase `STREAMING`, exactly one reader consumes `stream_body`.
    """

    __slots__ = (
        "_bell",
        "_connection",
        "_fresh",
        "_health",
        "_loop",
        "_parcel",
        "_pieces",
        "_pool",
        "_released",
        "_sending",
        "_sent_whole",
        "_size",
        "_stall_at",
        "failure",
        "head",
        "location",
        "phase",
        "progressed_at",
        "reused",
        "running",
        "sent",
        "service",
        "started_at",
    )

    def __init__(
        self,
        parcel: Parcel,
        service: ServiceId,
        location: ReplicaLocation,
        pool: ConnectionPool,
        health: HealthMemory,
        bell: Callable[[], None],
        fresh: bool,
    ) -> None:
        """Start the attempt in a background task. With `fresh`, it never reuses a pooled connection."""
        self._parcel, self._pool, self._health, self._bell, self._fresh = parcel, pool, health, bell, fresh
        self._loop = asyncio.get_running_loop()
        self._connection: Connection | None = None
        self._sending: asyncio.Task[None] | None = None
        self._stall_at: asyncio.TimerHandle | None = None
        self._pieces: list[bytes] = []
        self._size = 0
        self._sent_whole = self._released = False
        self.service, self.location = service, location
        self.phase = Phase.OPENING
        self.head: AnswerHead | None = None
        self.failure: Exception | None = None
        self.sent = False
        self.reused = False
        """Whether the attempt used a pooled connection."""
        self.started_at = self.progressed_at = self._loop.time()
        health.asked(location.replica, self.started_at)
        self.running = self._loop.create_task(self._run())

    @property
    def in_flight(self) -> bool:
        """Whether the attempt is still connecting, waiting for the response or buffering it."""
        return self.phase in (Phase.OPENING, Phase.ASKED, Phase.ANSWERING)

    @property
    def kept(self) -> bytes:
        """The buffered response body, in the phase `COMPLETE`."""
        return self._pieces[0] if len(self._pieces) == 1 else b"".join(self._pieces)

    def commit(self) -> None:
        """Stop buffering and switch to streaming.

        After this, the request cannot be retried on another replica.
        """
        if self.phase is Phase.ANSWERING:
            self.phase = Phase.STREAMING
            self._bell()

    async def pieces_from_now_on(self) -> AsyncIterator[bytes]:
        """Yield the response body from its first byte, in the phase `STREAMING`.

        Raises:
            ConnectionError: The response ended early.
        """
        connection = self._connection
        while self._pieces:
            yield self._pieces.pop(0)
        # The background task may still be in a read that began before the switch to streaming.
        await asyncio.shield(self.running)
        if self.failure is not None:
            raise ConnectionResetError(str(self.failure)) from self.failure
        assert connection is not None
        while self._pieces:
            yield self._pieces.pop(0)
        while not connection.complete:
            try:
                piece = await connection.read_body()
            except OSError as error:
                self.failure = error
                raise ConnectionResetError(str(error)) from error
            if piece:
                yield piece
        self.end()

    def take_stream(self) -> tuple[ByteStream, bytes]:
        """Hand the stream to the caller after a 101 response, together with the bytes already read
        from it.
        """
        assert self._connection is not None
        connection, self._connection = self._connection, None
        return connection.stream, connection.take_buffer()

    def end(self) -> None:
        """End the attempt. Its connection returns to the pool if it is reusable, and is aborted otherwise."""
        if self._stall_at is not None:
            self._stall_at.cancel()
        sending, connection = self._sending, self._connection
        self._sending = self._connection = None
        if sending is not None:
            sending.cancel()
        if connection is not None:
            if self.running.done() and (sending is None or self._sent_whole):
                self._pool.give_back(connection)
            else:
                self._pool.discard(connection)
        self.running.cancel()
        if not self._released:
            self._released = True
            self._health.released(self.location.replica)

    # -- the background task

    async def _run(self) -> None:
        try:
            await self._exchange()
        except Exception as error:
            # The owner re-raises any error that is not an I/O failure.
            self.failure = self.failure or error
            if self.phase is not Phase.STREAMING:
                self.phase = Phase.FAILED
        finally:
            self._bell()

    async def _exchange(self) -> None:
        connection = (
            None
            if self._fresh
            else self._pool.take(self.location.replica, self._parcel.asks, self._parcel.port)
        )
        head: AnswerHead | None = None
        if connection is not None:
            self._connection, self.reused = connection, True
            try:
                head = await self._ask(connection)
            except (OSError, BrokenAnswer) as error:
                if isinstance(error, BrokenAnswer) and error.began:
                    raise
                # The replica closed the idle connection or has failed. A new connection shows which.
                self._pool.discard(connection)
                self._connection, self.reused, self.phase = None, False, Phase.OPENING
        if head is None:
            connection = await self._pool.open(
                self.location, self.service, self._parcel.asks, self._parcel.port
            )
            self._connection = connection
            head = await self._ask(connection)
        assert connection is not None
        self.head = head
        self.phase = Phase.ANSWERING
        self.progressed_at = self._loop.time()
        await self._keep_back(connection, head)

    async def _ask(self, connection: Connection) -> AnswerHead:
        parcel = self._parcel
        self.phase = Phase.ASKED
        self.sent = True
        if parcel.upload is None and len(parcel.body) <= INLINE_BYTES_MAX:
            await connection.stream.write(parcel.head + parcel.body if parcel.body else parcel.head)
        else:
            self._sending = self._loop.create_task(self._send(connection))
        head = await connection.read_head(parcel.method)
        if head.status == 101 and not parcel.upgrade:
            raise BrokenAnswer("the replica switched protocols without an upgrade request")
        return head

    async def _send(self, connection: Connection) -> None:
        async def write(data: bytes) -> None:
            await connection.stream.write(data)
            self.progressed_at = self._loop.time()

        try:
            await write(self._parcel.head)
            if self._parcel.upload is not None:
                await self._parcel.upload(write)
            else:
                await write(self._parcel.body)
            self._sent_whole = True
        except UploadFailed as error:
            self.failure = error
            await connection.stream.abort()
        except OSError:
            # A replica that rejects a body responds and closes. Its response decides the outcome, not this
            # error.
            pass

    async def _keep_back(self, connection: Connection, head: AnswerHead) -> None:
        """Buffer the response until it is complete or must be streamed."""
        if self._must_stream(head):
            self.commit()
            return
        if head.framing in (Framing.CHUNKED, Framing.UNTIL_END):
            self._stall_at = self._loop.call_later(STALL_S, self._check_stall)
        while not connection.complete:
            piece = await connection.read_body()
            self.progressed_at = self._loop.time()
            if piece:
                self._pieces.append(piece)
                self._size += len(piece)
            if self.phase is Phase.STREAMING:
                return
            if self._size > KEPT_BYTES_MAX:
                self.commit()
                return
        if self._stall_at is not None:
            self._stall_at.cancel()
        self.phase = Phase.WHOLE

    def _must_stream(self, head: AnswerHead) -> bool:
        if head.framing is Framing.NONE:
            return head.status == 101
        if head.length is not None:
            return head.length > KEPT_BYTES_MAX
        return (
            head.content_type in LIVE_TYPES
            or head.content_type.startswith(("audio/", "video/"))
            or any(name.lower() == "x-accel-buffering" and value == "no" for name, value in head.headers)
        )

    def _check_stall(self) -> None:
        if self.phase is not Phase.ANSWERING:
            return
        since = self._loop.time() - self.progressed_at
        if since >= STALL_S:
            self.commit()
        else:
            self._stall_at = self._loop.call_later(STALL_S - since, self._check_stall)


ONLY_READING = frozenset(("GET", "HEAD", "OPTIONS", "PROPFIND", "REPORT"))
IN_FLIGHT_MAX = 4
ATTEMPTS_MAX = 10
PAUSE_FIRST_S = 0.1
"""The first pause before failed replicas are retried. It doubles each time."""
RECHECK_S = 0.3
"""How often a request that awaits a slow response checks that its replica is still listed."""
SUCCESSOR_LOOK_S = 0.05
"""How often a request without a replica checks whether the node has learned of one."""
LOOKS_PER_S_MAX = 300
ASK_AGAIN_S = 0.5
"""How long such a request waits before it queries the group again, or retries a replica that refused it."""
SENT_MAX = 3
"""The most times that a request is sent to programs that then fail. The request itself may crash them."""

UndeliveredKind = Literal["no_replica", "all_failed", "timed_out", "interrupted"]


class Patience(msgspec.Struct, frozen=True):
    """The timeouts for sending a request to a service, in seconds."""

    total_s: float = 2.0
    """The time within which a replica of a static site must accept the request, including all retries."""
    answer_s: float = 30.0
    """The time within which a replica that accepted the request must respond, counted from its last
    progress.
    """
    successor_s: float = 5.0
    """The time within which a replica of a program must accept the request.

    Another node may have to start one.
    """


class Undelivered(Exception):
    """No replica responded to a request.

    Attributes:
        kind: The category of the failure.
        reasons: Why each attempt failed, for the log and for the error page that members see.
    """

    def __init__(self, kind: UndeliveredKind, located: Located, reasons: list[str]) -> None:
        super().__init__(f"{located.name}: {kind}: {'; '.join(reasons)}")
        self.kind: UndeliveredKind = kind
        self.located = located
        self.reasons = reasons


class Visitor(msgspec.Struct, frozen=True):
    """The identity of a client for session affinity.

    Attributes:
        key: Distinguishes the client from others at this gateway.
        replica_tag: The tag of the replica that last served the client, from its cookie. May be empty.
    """

    known_by: Hashable = None
    mark: str = ""


ANYBODY = Visitor()


def mark_of(replica: ReplicaId) -> str:
    """Return an opaque cookie value by which any gateway can route a client back to `replica`."""
    return digest(b"visited" + replica)[:8].hex()


class Courier:
    """Sends HTTP requests to replicas, with load balancing, retries and hedging.

    A gateway has one instance.
    """

    def __init__(
        self, resolver: Resolver, tunnels: Tunnels, health: HealthMemory, patience: Patience | None = None
    ) -> None:
        self.resolver = resolver
        self.pool = ConnectionPool(tunnels)
        self.health = health
        self.patience = patience or Patience()
        self._pausing = 0

    async def pause(self) -> None:
        """Sleep until a request that has no replica should check for one again.

        The interval grows with the number of waiting requests, so that polling cannot starve the node.
        """
        self._pausing += 1
        try:
            await asyncio.sleep(min(ASK_AGAIN_S, max(SUCCESSOR_LOOK_S, self._pausing / LOOKS_PER_S_MAX)))
        finally:
            self._pausing -= 1

    async def carry(self, parcel: Parcel, located: Located, visitor: Visitor = ANYBODY) -> Attempt:
        """Send a request to the service's replicas and return the attempt that got a response.

        Returns:
            An attempt in the phase `COMPLETE` or `STREAMING`. The caller must call its `close`.
        Raises:
            UpstreamError: No replica responded.
        """
        parcel.port = located.port
        if located.keeps and parcel.method not in ONLY_READING:
            # This includes PUT. Replayed after a failover, it could overwrite another client's later write.
            parcel.replayable = False
        trip = _Stay(self, parcel, located, visitor) if located.remembers else _Trip(self, parcel, located)
        try:
            return await trip.run()
        finally:
            trip.abandon_losers()

    async def close(self) -> None:
        """Abort all idle connections."""
        await self.pool.close()


class _Trip:
    """The retry and hedging loop for one request."""

    def __init__(self, courier: Courier, parcel: Parcel, located: Located) -> None:
        self._courier, self._parcel, self._located = courier, parcel, located
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._deadline = self._started_at + courier.patience.total_s
        self._hedge_s = courier.health.hedge_s(located.service)
        self._attempts: list[Attempt] = []
        self._failed: set[Attempt] = set()
        self._winner: Attempt | None = None
        self._candidates = deque(courier.health.ordered(located.locations, self._started_at))
        self._asked: dict[ReplicaId, int] = {}
        self._refresh: asyncio.Task[None] | None = None
        self._asked_group = False
        self._pause_s = PAUSE_FIRST_S
        self._bell: asyncio.Future[None] | None = None

    # -- the loop

    async def run(self) -> Attempt:
        self._launch()
        while True:
            in_flight = self._sort_out()
            if self._winner is not None:
                return self._winner
            now = self._loop.time()
            if now >= self._deadline:
                self._after_deadline(in_flight, now)
                if self._winner is not None:
                    continue
            elif not in_flight:
                if self._launch():
                    continue
                self._start_refresh(now)
            await self._wait(self._next_look(in_flight, now))
            self._hedge()

    def _sort_out(self) -> list[Attempt]:
        """Pick the winner, handle new failures, and return the attempts that are still in flight."""
        if self._refresh is not None and self._refresh.done():
            self._refresh.result()
            self._refresh = None
        in_flight = []
        for attempt in self._attempts:
            if attempt.in_flight:
                in_flight.append(attempt)
            elif attempt.phase is Phase.FAILED:
                if attempt not in self._failed:
                    self._book_failure(attempt)
            elif self._winner is None:
                self._winner = attempt
        return in_flight

    def _book_failure(self, attempt: Attempt) -> None:
        self._failed.add(attempt)
        attempt.end()
        failure = attempt.failure
        if failure is not None and not isinstance(failure, OSError):
            raise failure
        if isinstance(failure, UploadFailed):
            raise failure
        self._blame(attempt)
        if attempt.sent and not self._parcel.replayable:
            raise self._undelivered("interrupted")

    def _after_deadline(self, in_flight: list[Attempt], now: float) -> None:
        """Handle the timeout: stream a response that has begun, wait for a replica that has the request, or
        fail.
        """
        courier = self._courier
        for attempt in in_flight:
            if attempt.phase is Phase.ANSWERING:
                attempt.commit()
                self._winner = attempt
                return
        located = courier.resolver.locate(self._parcel.name) or self._located
        present = {location.replica for location in located.locations}
        patient = [
            attempt
            for attempt in in_flight
            if attempt.phase is Phase.ASKED
            and attempt.location.replica in present
            and now - attempt.progressed_at < courier.patience.answer_s
        ]
        if not patient:
            for attempt in in_flight:
                self._blame_silent(attempt)
            raise self._undelivered("timed_out" if in_flight else "all_failed")
        if self._parcel.replayable:
            new = [one for one in located.locations if one.replica not in self._asked]
            self._candidates = deque(courier.health.ordered(new, now))

    def _next_look(self, in_flight: list[Attempt], now: float) -> float:
        """Return the event loop time at which to act even if no attempt makes progress."""
        if now >= self._deadline:
            return now + RECHECK_S
        hedge_at = max((one.progressed_at for one in in_flight), default=now) + self._hedge_s
        return min(self._deadline, hedge_at if hedge_at > now else now + RECHECK_S)

    def _hedge(self) -> None:
        """Start another attempt if all attempts in flight have been silent for the hedging delay."""
        now = self._loop.time()
        in_flight = [one for one in self._attempts if one.in_flight]
        if not in_flight or now < max(one.progressed_at for one in in_flight) + self._hedge_s:
            return
        if any(not one.in_flight and one.phase is not Phase.FAILED for one in self._attempts):
            return
        if not self._parcel.replayable:
            # Only one replica may receive this request, so cancel an attempt that is still connecting before
            # trying the next.
            for attempt in in_flight:
                if not attempt.sent and self._candidates:
                    self._failed.add(attempt)
                    attempt.end()
                    self._blame_silent(attempt)
                    self._attempts.remove(attempt)
            return
        health = self._courier.health
        if len(in_flight) >= IN_FLIGHT_MAX:
            return
        known = {location.replica for location in self._located.locations}
        lost = not any(attempt.location.replica in known for attempt in in_flight)
        if not lost and not health.may_hedge():
            # Querying the group puts no load on replicas, and may show that the ones in flight are gone.
            self._start_refresh(now)
        elif self._launch() or self._launch_afresh(in_flight):
            if not lost:
                health.hedged()
        else:
            self._start_refresh(now)

    # -- attempts

    def _launch(self) -> bool:
        """Start an attempt with the next candidate. Return False if there is none."""
        if not self._candidates or sum(self._asked.values()) >= ATTEMPTS_MAX:
            return False
        self._start(self._candidates.popleft(), fresh=not self._parcel.replayable or self._parcel.upgrade)
        return True

    def _launch_afresh(self, in_flight: list[Attempt]) -> bool:
        """Retry a silent replica on a new connection if its attempt used a pooled one.

        Return whether it did.
        """
        for attempt in in_flight:
            if attempt.reused and self._asked.get(attempt.location.replica) == 1:
                self._start(attempt.location, fresh=True)
                return True
        return False

    def _start(self, location: ReplicaLocation, fresh: bool) -> None:
        self._asked[location.replica] = self._asked.get(location.replica, 0) + 1
        courier = self._courier
        attempt = Attempt(
            self._parcel, self._located.service, location, courier.pool, courier.health, self._ring, fresh
        )
        self._attempts.append(attempt)

    def abandon_losers(self) -> None:
        """Abort all attempts except the winner, and penalize replicas that stayed silent while it responded
        quickly.

        If the winner was slow too, the local node may be the cause, so no replica is penalized.
        """
        if self._refresh is not None:
            self._refresh.cancel()
        winner = self._winner
        quick = winner is not None and self._loop.time() - winner.started_at < self._hedge_s
        for attempt in self._attempts:
            if attempt is winner or attempt in self._failed:
                continue
            earlier = winner is not None and attempt.started_at + self._hedge_s <= winner.started_at
            if attempt.head is None and earlier and quick:
                self._blame_silent(attempt)
            attempt.end()
        if winner is not None:
            self._praise(winner)

    def _praise(self, winner: Attempt) -> None:
        health, replica, now = self._courier.health, winner.location.replica, self._loop.time()
        if winner.phase is Phase.WHOLE:
            health.answered(self._located.service, replica, now - winner.started_at, now)
        else:
            health.proved_alive(replica, now)

    def _blame_silent(self, attempt: Attempt) -> None:
        """Penalize a replica that sent nothing, unless it has responded to other requests in the meantime."""
        if not self._courier.health.alive_since(attempt.location.replica, attempt.started_at):
            self._blame(attempt)

    def _blame(self, attempt: Attempt) -> None:
        if self._parcel.port is not None:
            return  # The replica's main port may still be healthy.
        courier, replica = self._courier, attempt.location.replica
        courier.health.failed(replica, self._loop.time())
        courier.pool.forget(replica)
        courier.resolver.report_failed(self._located.service, replica)

    # -- refreshing the replica locations

    def _start_refresh(self, now: float) -> None:
        if self._refresh is None and now < self._deadline and sum(self._asked.values()) < ATTEMPTS_MAX:
            self._refresh = self._loop.create_task(self._find_more())
            self._refresh.add_done_callback(lambda _: self._ring())

    async def _find_more(self) -> None:
        """Look up the service again and refill the candidates. The first lookup queries the group."""
        resolver, name = self._courier.resolver, self._parcel.name
        if self._asked_group:
            await asyncio.sleep(self._pause_s)
            self._pause_s *= 2
            located = resolver.locate(name)
        else:
            self._asked_group = True
            located = await resolver.locate_fresh(name, self._deadline - self._loop.time())
        if located is not None and located.service == self._located.service:
            self._located = located
            busy = {one.location.replica for one in self._attempts if one.in_flight}
            unasked = [one for one in located.locations if one.replica not in self._asked]
            again = unasked or [one for one in located.locations if one.replica not in busy]
            self._candidates = deque(self._courier.health.ordered(again, self._loop.time()))

    # -- waiting

    def _ring(self) -> None:
        if self._bell is not None and not self._bell.done():
            self._bell.set_result(None)

    async def _wait(self, until: float) -> None:
        """Wait until `_wake` is called, or until the event loop time `until`."""
        self._bell = self._loop.create_future()
        alarm = self._loop.call_at(until, self._ring)
        try:
            await self._bell
        finally:
            alarm.cancel()
            self._bell = None

    def _undelivered(self, kind: UndeliveredKind) -> Undelivered:
        if not self._asked and not self._located.locations:
            kind = "no_replica"
        elif self._located.keeps:
            if not self._parcel.replayable and any(one.sent for one in self._attempts):
                kind = "interrupted"
            elif not any(one.phase is Phase.ASKED for one in self._attempts):
                # The only replica is down or is not primary. The service's notice says which.
                kind = "no_replica"
        return Undelivered(kind, self._located, list(dict.fromkeys(map(_reason, self._attempts))))


class _Stay(_Trip):
    """The retry loop for a request to a program: one replica at a time, preferring the session's replica."""

    def __init__(self, courier: Courier, parcel: Parcel, located: Located, visitor: Visitor) -> None:
        super().__init__(courier, parcel, located)
        # A service with one desired replica has two only briefly, and all clients should then use the same
        # one.
        self._visitor = visitor if located.wanted > 1 else ANYBODY
        self._deadline = self._started_at + courier.patience.successor_s
        self._asked_group_at = float("-inf")
        self._closed_at: dict[ReplicaId, float] = {}
        """When each replica last refused a connection."""

    async def run(self) -> Attempt:
        while True:
            if (location := self._choose()) is not None:
                self._start(location, fresh=not self._parcel.replayable or self._parcel.upgrade)
                attempt = self._attempts[-1]
                if await self._follow(attempt):
                    self._winner = attempt
                    return attempt
                self._book_failure(attempt)
                if attempt.failure is None or isinstance(attempt.failure, TunnelError):
                    self._closed_at[location.replica] = self._loop.time()
            if self._loop.time() >= self._deadline or sum(one.sent for one in self._attempts) >= SENT_MAX:
                raise self._undelivered("all_failed")
            await self._courier.pause()
            self._look_again()

    def _choose(self) -> ReplicaLocation | None:
        health, visitor, now = self._courier.health, self._visitor, self._loop.time()
        found = health.ordered_for(self._located, visitor.known_by, now)
        if visitor.mark:
            found.sort(key=lambda one: mark_of(one.replica) != visitor.mark)
        chosen = min(found, key=lambda one: self._closed_at.get(one.replica, float("-inf")), default=None)
        if chosen is None or now < self._closed_at.get(chosen.replica, float("-inf")) + ASK_AGAIN_S:
            return None
        if not visitor.mark or mark_of(chosen.replica) != visitor.mark:
            # Pin the session before the response arrives, because a browser sends many requests at once.
            health.stays(self._located.service, visitor.known_by, chosen.replica)
        return chosen

    async def _follow(self, attempt: Attempt) -> bool:
        """Wait for the attempt's response. Return False if the attempt failed or its replica is considered
        down.

        Raises:
            UpstreamError: The replica accepted the request but did not respond in time.
        """
        patience, located_at = self._courier.patience, attempt.started_at
        while True:
            await self._wait(self._loop.time() + RECHECK_S / 3)
            now = self._loop.time()
            if now >= self._deadline:
                attempt.commit()
            if not attempt.in_flight:
                return attempt.phase is not Phase.FAILED
            if now - attempt.started_at < self._hedge_s:
                continue
            self._look_again()
            replicas = [one.replica for one in self._located.locations]
            lives = attempt.location.replica in replicas
            located_at = now if lives else located_at
            if attempt.phase is Phase.OPENING:
                in_vain = len(replicas) > 1 and now - attempt.started_at >= patience.total_s
                if not lives or in_vain or now >= self._deadline:
                    return False
            elif replicas and not lives and self._parcel.replayable:
                self._deadline = max(self._deadline, now + patience.total_s)
                return False
            elif now - attempt.progressed_at >= patience.answer_s or (
                now - max(located_at, attempt.progressed_at) >= patience.successor_s
            ):
                raise self._undelivered("timed_out")

    def _look_again(self) -> None:
        """Reload the cached replica locations, and query the group periodically in case the master failed
        too.
        """
        resolver, now = self._courier.resolver, self._loop.time()
        located = resolver.locate(self._parcel.name)
        if located is not None and located.service == self._located.service:
            self._located = located
        if self._refresh is not None and self._refresh.done():
            self._refresh.result()
            self._refresh = None
        if self._refresh is None and self._asked_group_at + ASK_AGAIN_S <= now < self._deadline:
            self._asked_group_at, self._asked_group = now, False
            self._refresh = self._loop.create_task(self._find_more())


def _reason(attempt: Attempt) -> str:
    where = attempt.location.node_name
    match attempt.failure:
        case None:
            return f"{where}: timed out"
        case TunnelError() | BrokenAnswer() as error:
            return f"{where}: {error}"
        case error:
            return f"{where}: the connection failed ({type(error).__name__})"
