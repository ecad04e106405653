"""The upstream client, which sends a request to a service's replicas with retries and hedging.

The module has four parts: load balancing with passive health checks, a connection pool, a single attempt, and
the retry loop for one request. All of its state is a bounded cache, and losing it costs at most one hedging
delay.

Invariants:
- A request that is not replayable goes to a second replica only if the first one received no byte of it. It
  reuses a pooled connection only if the replica's node reports on it what it did not deliver.
- A replayable request has at most `IN_FLIGHT_MAX` concurrent attempts and `ATTEMPTS_MAX` in total. The first
  response that is complete, or that must be streamed, wins. All other attempts are aborted.
- After `UpstreamTimeouts.total_s`, no further replica is tried unless one has accepted the request. A slow
  replica then gets the service's request timeout, and new replicas may overtake it. If it is lost meanwhile,
  a replayable request gets `UpstreamTimeouts.failover_s` anew to find another, a bounded number of times.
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

from colla.gateway.http1 import (
    SAFE_METHODS,
    BadResponseError,
    BodyFraming,
    NotDeliveredError,
    ResponseReader,
    UpstreamResponseHead,
    encode_request,
)
from colla.gateway.interface import (
    ANONYMOUS_CALLER,
    ByteStream,
    CallerClaim,
    ResolvedService,
    Resolver,
    TunnelError,
    TunnelOpener,
    UpstreamLocation,
    has_delivery_reports,
)
from colla.gateway.pacing import RequestPacer
from colla.gateway.url_rewrite import UrlRewriter
from colla.model.ids import ReplicaId, ServiceId, digest
from colla.tasks import spawn, spawn_awaited

FAILED_REPLICAS_MAX = 1024
ALIVE_REPLICAS_MAX = 1024
SERVICES_MAX = 512
STICKY_SESSIONS_MAX = 8192
PENALTY_FIRST_S = 1.0
PENALTY_MAX_S = 20.0
PROBE_WINDOW_S = 0.5
"""While one request probes a penalized replica, other requests keep avoiding it for this long."""
NEAR_RATIO = 1.25
NEAR_SLACK_S = 0.002
"""Replicas whose round-trip time is within this ratio or margin of the lowest count as equally near."""

HEDGE_MIN_S = 0.3
HEDGE_MAX_S = 1.0
"""The longest hedging delay. It leaves a second replica time to respond within the 2 s request timeout."""
HEDGE_P95_FACTOR = 3.0
HEDGES_PER_RESPONSE = 0.2
HEDGE_BUDGET_MAX = 128
"""The size of the hedging budget, which responses refill.

When everything is slow, the budget soon runs out, so hedging cannot multiply the load that caused the
slowness.
"""
LATENCY_SAMPLES_MAX = 128
SAMPLES_PER_UPDATE = 16


class _ReplicaPenalty:
    __slots__ = ("count", "until")

    def __init__(self) -> None:
        self.count = 0
        self.until = 0.0


class _ServiceLatency:
    """A service's recent response times, and the hedging delay derived from them."""

    __slots__ = ("durations", "hedge_s", "since_update")

    def __init__(self) -> None:
        self.durations: deque[float] = deque(maxlen=LATENCY_SAMPLES_MAX)
        self.since_update = 0
        self.hedge_s = HEDGE_MIN_S


class ReplicaBalancer:
    """A load balancer that ranks replicas by round-trip time, load and recent failures.

    A replica that failed is ranked last but never excluded. When its penalty expires, one request probes it
    while the others still avoid it, as in a half-open circuit breaker. In all methods, `now` is monotonic
    time in seconds.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._penalties: OrderedDict[ReplicaId, _ReplicaPenalty] = OrderedDict()
        self._active_requests: dict[ReplicaId, int] = {}
        self._last_alive_at: OrderedDict[ReplicaId, float] = OrderedDict()
        self._latencies: OrderedDict[ServiceId, _ServiceLatency] = OrderedDict()
        self._hedge_budget = float(HEDGE_BUDGET_MAX)
        self._sticky_replicas: OrderedDict[tuple[ServiceId, Hashable], ReplicaId] = OrderedDict()

    def rank_for_session(
        self, located: ResolvedService, session: Hashable, now: float
    ) -> list[UpstreamLocation]:
        """Return all replicas of the service `located` in the order to try them for one client.

        The replica that `pin_session` stored for this client comes first, even if it failed recently. The
        others follow as in `rank`.

        Args:
            session: Any value that identifies the client.
            now: The monotonic time in seconds.
        """
        own = self._sticky_replicas.get((located.service, session))
        return sorted(self.rank(located.locations, now), key=lambda one: one.replica != own)

    def pin_session(self, service: ServiceId, session: Hashable, replica: ReplicaId) -> None:
        """Make `rank_for_session` put `replica` first for the client that `session` identifies.

        Beyond `STICKY_SESSIONS_MAX` clients, the one that was pinned longest ago is forgotten.
        """
        self._sticky_replicas[service, session] = replica
        self._sticky_replicas.move_to_end((service, session))
        if len(self._sticky_replicas) > STICKY_SESSIONS_MAX:
            self._sticky_replicas.popitem(last=False)

    def rank(self, locations: Sequence[UpstreamLocation], now: float) -> list[UpstreamLocation]:
        """Return the replicas in the order to try: healthy before failed, then nearest, then least busy."""
        if len(locations) < 2:
            return list(locations)
        failed = self._penalties
        good = [one for one in locations if one.replica not in failed or failed[one.replica].until <= now]
        if not good:
            return sorted(locations, key=lambda one: failed[one.replica].until)
        limit = max(
            min(one.rtt_s for one in good) * NEAR_RATIO, min(one.rtt_s for one in good) + NEAR_SLACK_S
        )
        busy, random = self._active_requests, self._rng.random
        good.sort(
            key=lambda one: (
                0.0 if one.rtt_s <= limit else one.rtt_s,
                busy.get(one.replica, 0),
                random(),
            )
        )
        if len(good) < len(locations):
            bad = [one for one in locations if one not in good]
            good += sorted(bad, key=lambda one: failed[one.replica].until)
        return good

    def record_request(self, replica: ReplicaId, now: float) -> None:
        """Count one more request as in progress on `replica`. Call `record_release` when the request ends.

        A replica that failed is avoided for a backoff period. If that period is over, this request tests the
        replica, and other requests keep avoiding it for another `PROBE_WINDOW_S` seconds.
        """
        self._active_requests[replica] = self._active_requests.get(replica, 0) + 1
        failure = self._penalties.get(replica)
        if failure is not None and failure.until <= now:
            failure.until = now + PROBE_WINDOW_S

    def record_release(self, replica: ReplicaId) -> None:
        """Count one request fewer as in progress on `replica`, whether it succeeded or failed.

        This undoes `record_request`. `rank` uses the count to prefer less busy replicas.
        """
        left = self._active_requests.get(replica, 0) - 1
        if left > 0:
            self._active_requests[replica] = left
        else:
            self._active_requests.pop(replica, None)

    def record_failure(self, replica: ReplicaId, now: float) -> None:
        """Note that `replica` did not respond, so that `rank` puts it last for a backoff period.

        The period doubles with each consecutive failure, up to `PENALTY_MAX_S`. A failure is ignored while
        more than `PROBE_WINDOW_S` of the period remains, so that concurrent requests that fail together count
        once.
        """
        failure = self._penalties.get(replica)
        if failure is None:
            failure = self._penalties[replica] = _ReplicaPenalty()
            if len(self._penalties) > FAILED_REPLICAS_MAX:
                self._penalties.popitem(last=False)
        elif failure.count and failure.until - now > PROBE_WINDOW_S:
            return
        failure.count += 1
        failure.until = now + min(PENALTY_FIRST_S * 2 ** min(failure.count - 1, 16), PENALTY_MAX_S)
        self._penalties.move_to_end(replica)

    def record_response(self, service: ServiceId, replica: ReplicaId, duration_s: float, now: float) -> None:
        """Note that `replica` sent a complete response in `duration_s` seconds, and so is healthy.

        This also tunes hedging, which sends a slow request to a second replica as well. The delay before
        hedging follows the service's 95th percentile latency, and each response adds a fraction of a request
        to the budget that limits hedging.
        """
        self.record_alive(replica, now)
        self._hedge_budget = min(self._hedge_budget + HEDGES_PER_RESPONSE, HEDGE_BUDGET_MAX)
        latency = self._latencies.get(service)
        if latency is None:
            latency = self._latencies[service] = _ServiceLatency()
            if len(self._latencies) > SERVICES_MAX:
                self._latencies.popitem(last=False)
        latency.durations.append(duration_s)
        latency.since_update += 1
        if latency.since_update >= SAMPLES_PER_UPDATE:
            latency.since_update = 0
            p95 = sorted(latency.durations)[int(len(latency.durations) * 0.95)]
            latency.hedge_s = min(max(HEDGE_MIN_S, HEDGE_P95_FACTOR * p95), HEDGE_MAX_S)

    def record_alive(self, replica: ReplicaId, now: float) -> None:
        """Note that `replica` responded at the monotonic time `now`, and forget its earlier failures."""
        self._penalties.pop(replica, None)
        self._last_alive_at[replica] = now
        self._last_alive_at.move_to_end(replica)
        if len(self._last_alive_at) > ALIVE_REPLICAS_MAX:
            self._last_alive_at.popitem(last=False)

    def was_alive_since(self, replica: ReplicaId, moment: float) -> bool:
        """Return whether `replica` responded to any request after `moment` (monotonic seconds)."""
        return self._last_alive_at.get(replica, float("-inf")) > moment

    def can_hedge(self) -> bool:
        """Return whether a slow request may also be sent to a second replica now, which is called hedging.

        Each hedge uses one unit of a budget that complete responses slowly refill, so that hedging cannot
        multiply the load when all replicas are slow. This method does not change the budget.
        """
        return self._hedge_budget >= 1.0

    def record_hedge(self) -> None:
        """Note that a slow request was also sent to a second replica, which is called hedging.

        This uses one unit of the budget that `can_hedge` checks.
        """
        self._hedge_budget -= 1.0

    def get_hedge_delay_s(self, service: ServiceId) -> float:
        """Return the seconds to wait for a replica before also sending the request to another."""
        latency = self._latencies.get(service)
        return latency.hedge_s if latency is not None else HEDGE_MIN_S


IDLE_PER_REPLICA_MAX = 128
IDLE_MAX = 256
IDLE_S = 4.0
"""The longest idle time. It is below the 5 s after which uvicorn and Node.js close idle connections."""
IDLE_MARGIN_S = 1.0
"""An idle connection is closed this long before the replica's own `Keep-Alive: timeout` expires."""
UNSAFE_IDLE_S = 0.25
"""The longest idle time after which a connection still carries a request that is not replayable.

If the replica's node has died meanwhile, such a request fails, whereas a new connection would fail over.
"""


class UpstreamConnection(ResponseReader):
    """An open HTTP connection from the gateway to one replica, which can be pooled and reused.

    The replica's node authorizes a connection once, for one `caller` (such as a member or an anonymous
    visitor), so it may be reused only for that caller. `port` is an index into the service's container ports,
    or None for its main port.
    """

    __slots__ = ("caller", "idle_since", "idle_until", "port", "replica", "responses_served")

    def __init__(self, stream: ByteStream, replica: ReplicaId, caller: CallerClaim, port: int | None) -> None:
        super().__init__(stream)
        self.port = port
        self.caller = caller
        self.replica = replica
        self.responses_served = 0
        """The number of responses completed on this connection."""
        self.idle_since = self.idle_until = 0.0


class UpstreamConnectionPool:
    """A pool of idle keep-alive connections to replicas.

    It holds at most `IDLE_PER_REPLICA_MAX` connections per replica and `IDLE_MAX` in total. A connection has
    one user at a time, and is never reused after idling for longer than `IDLE_S`.
    """

    def __init__(self, tunnels: TunnelOpener) -> None:
        self._tunnels = tunnels
        self._idle: OrderedDict[ReplicaId, list[UpstreamConnection]] = OrderedDict()
        self._idle_count = 0
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._background_tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    def acquire(
        self, replica: ReplicaId, caller: CallerClaim, port: int | None = None, replayable: bool = True
    ) -> UpstreamConnection | None:
        """Take the most recently used idle connection for this replica, caller and port out of the pool.

        The result is None if there is no such connection or it has been idle for too long. This never opens
        one.

        Args:
            caller: The identity for which the connection was opened, such as a member or an anonymous
                visitor.
            port: An index into the service's container ports, or None for its main port.
            replayable: False if the request must not be sent twice. It then needs delivery reports.
        """
        idle = self._idle.get(replica, [])
        for connection in reversed(idle):
            if connection.caller == caller and connection.port == port:
                break
        else:
            return None
        now = asyncio.get_running_loop().time()
        is_recent = now - connection.idle_since <= UNSAFE_IDLE_S
        if not replayable and not (is_recent and has_delivery_reports(connection.stream)):
            return None
        if connection is idle[-1]:
            idle.pop()
        else:
            idle.remove(connection)
        self._idle_count -= 1
        if not idle:
            del self._idle[replica]
        if connection.idle_until <= now:
            self.discard(connection)
            return None
        return connection

    async def open(
        self, location: UpstreamLocation, service: ServiceId, caller: CallerClaim, port: int | None = None
    ) -> UpstreamConnection:
        """Open a new connection to the replica at `location`. It joins the pool only when it is released.

        Args:
            caller: The identity on whose behalf requests are sent, which the replica's node authorizes.
            port: An index into the service's container ports, or None for its main port.

        Raises:
            TunnelError: The replica could not be reached or denied access.
        """
        stream = await self._tunnels.open(location.node, service, location.replica, caller, port, True)
        return UpstreamConnection(stream, location.replica, caller, port)

    def release(self, connection: UpstreamConnection) -> None:
        """Give back a connection after a request, so that a later request can reuse it.

        It is aborted instead if its response was not read completely or forbids keep-alive, if the replica
        has too many idle connections, or if the pool is closed.
        """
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
        connection.responses_served += 1
        connection.idle_since = loop.time()
        connection.idle_until = connection.idle_since + idle_s
        idle.append(connection)
        self._idle_count += 1
        if self._idle_count > IDLE_MAX:
            self._drop_oldest()
        if self._sweep_timer is None:
            self._sweep_timer = loop.call_later(IDLE_S / 2, self._sweep)

    def discard_idle(self, replica: ReplicaId) -> None:
        """Abort all idle connections to a replica, for example because it failed."""
        for connection in self._idle.pop(replica, []):
            self._idle_count -= 1
            self.discard(connection)

    def discard(self, connection: UpstreamConnection) -> None:
        """Abort a connection in the background."""
        self.run_in_background(connection.stream.abort())

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a short coroutine as a task, which `close` waits for."""
        running = spawn(work)
        self._background_tasks.add(running)
        running.add_done_callback(self._background_tasks.discard)

    async def close(self) -> None:
        """Abort all idle connections. Connections in use are aborted when they are released."""
        self._closed = True
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        for replica in list(self._idle):
            self.discard_idle(replica)
        while self._background_tasks:
            await asyncio.wait(self._background_tasks)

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
        self._sweep_timer = loop.call_later(IDLE_S / 2, self._sweep) if self._idle else None


RESPONSE_BUFFER_BYTES_MAX = 256 * 1024
"""Responses up to this size are buffered, so that the request can be retried if the replica fails midway."""
STALL_S = 0.3
"""A response of unknown length that pauses for this long is treated as a stream and is no longer buffered."""
INLINE_BYTES_MAX = 16 * 1024
"""Larger request bodies are sent concurrently with reading the response, which may arrive early."""
STREAMING_CONTENT_TYPES = frozenset(
    ("text/event-stream", "application/x-ndjson", "multipart/x-mixed-replace")
)
"""The content types that are streamed without buffering."""

BodyUploader = Callable[[Callable[[bytes], Awaitable[None]]], Awaitable[None]]
"""Streams a framed request body to the given write function.

Runs at most once. Raises `UploadFailedError`.
"""


class UploadFailedError(ConnectionError):
    """The client stopped before it had sent the whole request body."""


def _do_nothing() -> None:
    """Stand in for a callback that nobody has set."""


class UpstreamRequest:
    """An HTTP request, ready to send to replicas.

    A small body is in `body`, and `upload` streams a large one.

    Attributes:
        name: The host name used to look up the service's replicas again.
        replayable: Whether the request may be sent to more than one replica.
        upgrade: Whether the request is a WebSocket upgrade.
        caller: The identity on whose behalf the request is sent.
        rewriter: Translates between the client's URLs and those that the program expects, if they differ.
    """

    __slots__ = (
        "body",
        "caller",
        "head",
        "method",
        "name",
        "on_sent",
        "port",
        "replayable",
        "rewriter",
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
        upload: BodyUploader | None = None,
        replayable: bool = True,
        upgrade: bool = False,
        caller: CallerClaim = ANONYMOUS_CALLER,
        rewriter: UrlRewriter | None = None,
    ) -> None:
        self.caller = caller
        self.method = method
        self.on_sent: Callable[[], None] = _do_nothing
        self.port: int | None = None
        self.rewriter = rewriter
        self.head = encode_request(
            method, target, rewriter.rewrite_request_headers(headers) if rewriter else headers
        )
        self.name = name
        """The host name used to look up the service's replicas again."""
        self.body = body
        self.upload = upload
        self.replayable = replayable
        """Whether the request may be sent to several replicas: it is idempotent and fully buffered."""
        self.upgrade = upgrade

    def address_to(self, located: ResolvedService) -> None:
        """Apply the port and the retry rules of the service that is to receive the request."""
        self.port = located.port
        if located.stateful and self.method not in SAFE_METHODS:
            # This includes PUT. Replayed after a failover, it could overwrite another client's later write.
            self.replayable = False

    def copy_with(self, head: bytes, body: bytes) -> UpstreamRequest:
        """Return a request with the same caller, destination and retry rules, but another encoded message."""
        request = object.__new__(UpstreamRequest)
        request.head, request.body, request.method = head, body, self.method
        request.caller, request.name, request.port = self.caller, self.name, self.port
        request.replayable, request.upgrade, request.on_sent = self.replayable, False, _do_nothing
        request.rewriter = request.upload = None
        return request


class AttemptPhase(Enum):
    """The progress of an attempt to send an HTTP request to one replica.

    An attempt connects (`OPENING`), sends the request and awaits the response (`SENT`), and buffers the body
    (`RECEIVING`). It ends with the whole response in memory (`COMPLETE`), with a response too large or slow
    to buffer (`STREAMING`), or with an error (`FAILED`).
    """

    OPENING = auto()
    SENT = auto()
    RECEIVING = auto()
    COMPLETE = auto()
    STREAMING = auto()
    FAILED = auto()


class UpstreamAttempt:
    """One attempt to send a request to one replica and to buffer its response.

    The attempt owns its connection until it releases or aborts it. It calls `notify` whenever its owner may
    need to act.

    Invariants:
    - `sent` becomes true before the first byte is written, and only a delivery report makes it false again,
      so `not sent` proves that the replica received nothing.
    - The phase is `COMPLETE` only if the response's framing confirms its end.
    - In the phase `STREAMING`, exactly one reader consumes `stream_body`.
    """

    __slots__ = (
        "_balancer",
        "_chunks",
        "_connection",
        "_finished",
        "_fresh",
        "_loop",
        "_pool",
        "_released",
        "_request",
        "_request_complete",
        "_sending",
        "_size",
        "_stall_timer",
        "failure",
        "head",
        "location",
        "notify",
        "phase",
        "progressed_at",
        "reused",
        "sent",
        "service",
        "started_at",
        "task",
    )

    def __init__(
        self,
        request: UpstreamRequest,
        service: ServiceId,
        location: UpstreamLocation,
        pool: UpstreamConnectionPool,
        balancer: ReplicaBalancer,
        notify: Callable[[], None],
        fresh: bool,
        task: asyncio.Task[None] | None = None,
        connection: UpstreamConnection | None = None,
    ) -> None:
        """Start the attempt in a background task.

        Args:
            fresh: Never reuse a pooled connection.
            task: An existing task that is going to await `run`, in place of a new one. `close` may cancel it.
            connection: A pooled connection that the caller has already acquired.
        """
        self._request, self._pool, self._balancer = request, pool, balancer
        self.notify, self._fresh, self._connection = notify, fresh, connection
        self._loop = task.get_loop() if task else asyncio.get_running_loop()
        self._sending: asyncio.Task[None] | None = None
        self._stall_timer: asyncio.TimerHandle | None = None
        self._chunks: list[bytes] = []
        self._size = 0
        self._request_complete = self._released = self._finished = False
        self.service, self.location = service, location
        self.phase = AttemptPhase.OPENING
        self.head: UpstreamResponseHead | None = None
        self.failure: Exception | None = None
        self.sent = False
        self.reused = False
        """Whether the attempt used a pooled connection."""
        self.started_at = self.progressed_at = self._loop.time()
        balancer.record_request(location.replica, self.started_at)
        self.task = task or spawn_awaited(self.run())

    @property
    def in_flight(self) -> bool:
        """Whether the attempt is still connecting, waiting for the response or buffering it."""
        return self.phase in (AttemptPhase.OPENING, AttemptPhase.SENT, AttemptPhase.RECEIVING)

    @property
    def body(self) -> bytes:
        """The buffered response body, in the phase `COMPLETE`."""
        return self._chunks[0] if len(self._chunks) == 1 else b"".join(self._chunks)

    def commit(self) -> None:
        """Stop buffering the replica's response, so that it is streamed to the client as it arrives.

        After this, the request cannot be retried on another replica. This does nothing unless the response's
        headers have arrived and its body is still being buffered.
        """
        if self.phase is AttemptPhase.RECEIVING:
            self.phase = AttemptPhase.STREAMING
            self.notify()

    async def stream_body(self) -> AsyncIterator[bytes]:
        """Yield the response body from its first byte, in the phase `STREAMING`.

        Raises:
            ConnectionError: The response ended early.
        """
        connection = self._connection
        while self._chunks:
            yield self._chunks.pop(0)
        # The background task may still be in a read that began before the switch to streaming.
        await asyncio.shield(self.task)
        if self.failure is not None:
            raise ConnectionResetError(str(self.failure)) from self.failure
        assert connection is not None
        while self._chunks:
            yield self._chunks.pop(0)
        while not connection.complete:
            try:
                chunk = await connection.read_body()
            except OSError as error:
                self.failure = error
                raise ConnectionResetError(str(error)) from error
            if chunk:
                yield chunk
        self.close()

    def take_stream(self) -> tuple[ByteStream, bytes]:
        """Take over the connection to the replica after it has accepted a WebSocket upgrade (status 101).

        Returns:
            The stream, which the caller must now close, and any WebSocket bytes that were already read from
            it.
        """
        assert self._connection is not None
        connection, self._connection = self._connection, None
        return connection.stream, connection.take_buffer()

    def close(self) -> None:
        """End this request to a replica, cancel its unfinished work, and stop counting it as load.

        The connection returns to the pool if it is reusable, and is aborted otherwise. Repeated calls are
        harmless.
        """
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        sending, connection = self._sending, self._connection
        self._sending = self._connection = None
        if sending is not None:
            sending.cancel()
        if connection is not None:
            if self._finished and (sending is None or self._request_complete):
                self._pool.release(connection)
            else:
                self._pool.discard(connection)
        if not self._finished:
            self.task.cancel()
        if not self._released:
            self._released = True
            self._balancer.record_release(self.location.replica)

    # -- the background task

    async def run(self) -> None:
        """Send the request and buffer the response. An error is stored in `failure`, not raised."""
        try:
            await self._exchange()
        except Exception as error:
            # The owner re-raises any error that is not an I/O failure.
            self.failure = self.failure or error
            if self.phase is not AttemptPhase.STREAMING:
                self.phase = AttemptPhase.FAILED
        finally:
            self._finished = True
            self.notify()

    async def _exchange(self) -> None:
        request, connection = self._request, self._connection
        if connection is None and not self._fresh:
            connection = self._pool.acquire(
                self.location.replica, request.caller, request.port, request.replayable
            )
        head: UpstreamResponseHead | None = None
        if connection is not None:
            self._connection, self.reused = connection, True
            try:
                head = await self._send_and_read_head(connection)
            except (OSError, BadResponseError) as error:
                if isinstance(error, BadResponseError) and error.received_bytes:
                    raise
                if self.sent and not request.replayable:
                    raise
                if self._sending is not None:
                    self._sending.cancel()
                self._sending, self._request_complete = None, False
                # The replica closed the idle connection or has failed. A new connection shows which.
                self._pool.discard(connection)
                self._connection, self.reused, self.phase = None, False, AttemptPhase.OPENING
        if head is None:
            connection = await self._pool.open(
                self.location, self.service, self._request.caller, self._request.port
            )
            self._connection = connection
            head = await self._send_and_read_head(connection)
        assert connection is not None
        self.head = head
        if (body := connection.take_whole_body()) is not None:
            self._chunks.append(body)
            self.phase = AttemptPhase.COMPLETE
            return
        self.phase = AttemptPhase.RECEIVING
        self.progressed_at = self._loop.time()
        await self._buffer_response(connection, head)

    async def _send_and_read_head(self, connection: UpstreamConnection) -> UpstreamResponseHead:
        request = self._request
        self.phase = AttemptPhase.SENT
        was_sent, self.sent = self.sent, True
        request.on_sent()
        if request.upload is None and len(request.body) <= INLINE_BYTES_MAX:
            await connection.stream.write(request.head + request.body if request.body else request.head)
        else:
            self._sending = spawn_awaited(self._send(connection))
        try:
            head = await connection.read_head(request.method)
        except NotDeliveredError:
            # A streamed body cannot be sent again, even if nobody has received it.
            if has_delivery_reports(connection.stream) and request.upload is None:
                self.sent = was_sent
            raise
        if head.status == 101 and not request.upgrade:
            raise BadResponseError("the replica switched protocols without an upgrade request")
        return head

    async def _send(self, connection: UpstreamConnection) -> None:
        async def write(data: bytes) -> None:
            await connection.stream.write(data)
            self.progressed_at = self._loop.time()

        try:
            await write(self._request.head)
            if self._request.upload is not None:
                await self._request.upload(write)
            else:
                await write(self._request.body)
            self._request_complete = True
        except UploadFailedError as error:
            self.failure = error
            await connection.stream.abort()
        except OSError:
            # A replica that rejects a body responds and closes. Its response decides the outcome, not this
            # error.
            pass

    async def _buffer_response(self, connection: UpstreamConnection, head: UpstreamResponseHead) -> None:
        """Buffer the response until it is complete or must be streamed."""
        if self._must_stream(head):
            self.commit()
            return
        if head.framing in (BodyFraming.CHUNKED, BodyFraming.UNTIL_CLOSE):
            self._stall_timer = self._loop.call_later(STALL_S, self._check_stall)
        while not connection.complete:
            chunk = await connection.read_body()
            self.progressed_at = self._loop.time()
            if chunk:
                self._chunks.append(chunk)
                self._size += len(chunk)
            if self.phase is AttemptPhase.STREAMING:
                return
            if self._size > RESPONSE_BUFFER_BYTES_MAX:
                self.commit()
                return
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        self.phase = AttemptPhase.COMPLETE

    def _must_stream(self, head: UpstreamResponseHead) -> bool:
        if head.framing is BodyFraming.NONE:
            return head.status == 101
        if head.length is not None:
            return head.length > RESPONSE_BUFFER_BYTES_MAX
        return (
            head.content_type in STREAMING_CONTENT_TYPES
            or head.content_type.startswith(("audio/", "video/"))
            or any(name.lower() == "x-accel-buffering" and value == "no" for name, value in head.headers)
        )

    def _check_stall(self) -> None:
        if self.phase is not AttemptPhase.RECEIVING:
            return
        since = self._loop.time() - self.progressed_at
        if since >= STALL_S:
            self.commit()
        else:
            self._stall_timer = self._loop.call_later(STALL_S - since, self._check_stall)


IN_FLIGHT_MAX = 4
ATTEMPTS_MAX = 10
PAUSE_FIRST_S = 0.1
"""The first pause before failed replicas are retried. It doubles each time."""
RECHECK_S = 0.3
"""How often a request that awaits a slow response checks that its replica is still listed."""
OVERDUE_RECHECK_S = 1.0
"""The same interval for a request that has waited for seconds, of which there may be thousands."""
REPLACEMENT_POLL_S = 0.05
"""How often a request without a replica checks whether the node has learned of one."""
POLLS_PER_S_MAX = 300
REFRESH_INTERVAL_S = 0.5
"""How long such a request waits before it queries the group again, or retries a replica that refused it."""
STICKY_SENDS_MAX = 3
"""The most times that a request is sent to programs that then fail. The request itself may crash them."""

UpstreamErrorKind = Literal["no_replica", "all_failed", "timed_out", "interrupted"]


class UpstreamTimeouts(msgspec.Struct, frozen=True):
    """The timeouts for sending a request to a service, in seconds.

    Attributes:
        total_s: How long a static site may take to accept the request, including all retries.
        response_s: How long a replica that accepted the request may go without progress, unless the
            service sets its own limit.
        failover_s: How long any other service may take to accept it. Another node may have to start a
            replica.
    """

    total_s: float = 2.0
    """The time within which a replica of a static site must accept the request, including all retries."""
    response_s: float = 3600.0
    """The time within which a replica that accepted the request must respond, counted from its last
    progress.
    """
    failover_s: float = 5.0
    """The time within which a replica of a program must accept the request.

    Another node may have to start one.
    """


class UpstreamError(Exception):
    """The gateway got no response to a request from any replica of the service `located`.

    Attributes:
        kind: `no_replica` if none runs, `all_failed` if none could be reached, `timed_out`, or `interrupted`
            if the request may have taken effect and so was not retried.
        reasons: Why each attempt failed, for the node's log file and for the error page that members see.
    """

    def __init__(self, kind: UpstreamErrorKind, located: ResolvedService, reasons: list[str]) -> None:
        super().__init__(f"{located.name}: {kind}: {'; '.join(reasons)}")
        self.kind: UpstreamErrorKind = kind
        self.located = located
        self.reasons = reasons


class StickySession(msgspec.Struct, frozen=True):
    """Identifies an HTTP client, so that the gateway can keep sending its requests to the same replica.

    Attributes:
        key: Distinguishes the client from others at this gateway, for example by its IP address.
        replica_tag: The hash of the replica that last served the client, from its cookie, or "" if it has
            none.
    """

    key: Hashable = None
    replica_tag: str = ""


SHARED_SESSION = StickySession()


def make_replica_tag(replica: ReplicaId) -> str:
    """Return an opaque cookie value by which any gateway can route a client back to `replica`."""
    return digest(b"visited" + replica)[:8].hex()


class UpstreamClient:
    """The part of a gateway that sends HTTP requests to replicas, with load balancing and retries.

    A slow request to a static site is also sent to a second replica (hedging). Requests to programs go to one
    replica at a time, and each client stays with the same one.
    """

    def __init__(
        self,
        resolver: Resolver,
        tunnels: TunnelOpener,
        balancer: ReplicaBalancer,
        timeouts: UpstreamTimeouts | None = None,
    ) -> None:
        self.resolver = resolver
        self.pool = UpstreamConnectionPool(tunnels)
        self.balancer = balancer
        self.timeouts = timeouts or UpstreamTimeouts()
        self._polling_count = 0
        self._pacer = RequestPacer()

    async def wait_poll_interval(self) -> None:
        """Sleep until a request that has no replica should check for one again.

        The interval grows with the number of waiting requests, so that polling cannot starve the node.
        """
        self._polling_count += 1
        try:
            await asyncio.sleep(
                min(REFRESH_INTERVAL_S, max(REPLACEMENT_POLL_S, self._polling_count / POLLS_PER_S_MAX))
            )
        finally:
            self._polling_count -= 1

    async def send(
        self,
        request: UpstreamRequest,
        located: ResolvedService,
        session: StickySession = SHARED_SESSION,
        first: UpstreamAttempt | None = None,
    ) -> UpstreamAttempt:
        """Send an HTTP request to a replica of the service `located`, trying others if that one fails.

        A request that is unsafe to repeat, such as a POST or any write to a stateful service, is retried only
        if no replica received any of it.

        Args:
            session: Identifies the client, for services that keep each client on the same replica.
            first: The attempt that `start_pooled` has begun for this request, if any.

        Returns:
            The attempt that got a response, which is fully buffered or ready to stream. The caller must call
            its `close`.

        Raises:
            UpstreamError: No replica responded.
        """
        request.address_to(located)
        if first is None:
            located = await self._wait_for_turn(request, located)
        delivery = (
            _StickyRequest(self, request, located, session)
            if located.sticky
            else _HedgedRequest(self, request, located)
        )
        if first is not None:
            delivery.adopt(first)
        try:
            return await delivery.run()
        finally:
            request.on_sent()
            delivery.cancel_losers()

    async def _wait_for_turn(self, request: UpstreamRequest, located: ResolvedService) -> ResolvedService:
        """Wait until the request may connect, and return the service with its current replicas."""
        arrived_s = asyncio.get_running_loop().time()
        request.on_sent = await self._pacer.wait_for_turn((located.service, type(request.caller)))
        waited = asyncio.get_running_loop().time() - arrived_s > REPLACEMENT_POLL_S
        if waited and (current := self.resolver.locate(request.name)) and current.service == located.service:
            located = current  # The replicas may have moved while the request waited.
        if not located.locations:
            request.on_sent()
        return located

    def start_pooled(
        self,
        request: UpstreamRequest,
        located: ResolvedService,
        session: StickySession,
        task: asyncio.Task[None],
    ) -> UpstreamAttempt | None:
        """Create the attempt with which `send` would begin, or return None if it needs a new connection.

        The request must have been addressed to `located`, and `task` must await the attempt's `run`. Unless
        the attempt soon completes, the caller must pass it to `send`, which owns all retries and timeouts.
        """
        location: UpstreamLocation | None
        if len(located.locations) == 1:
            location = located.locations[0]
        elif located.sticky:
            location = _choose_sticky(self.balancer, located, session, {}, task.get_loop().time())
        else:
            location = next(iter(self.balancer.rank(located.locations, task.get_loop().time())), None)
        if location is None:
            return None
        connection = self.pool.acquire(location.replica, request.caller, request.port, request.replayable)
        if connection is None:
            return None
        return UpstreamAttempt(
            request, located.service, location, self.pool, self.balancer, _do_nothing, False, task, connection
        )

    async def close(self) -> None:
        """Abort all idle connections."""
        await self.pool.close()


class _HedgedRequest:
    """The retry and hedging loop for one request."""

    def __init__(self, client: UpstreamClient, request: UpstreamRequest, located: ResolvedService) -> None:
        self._client, self._request, self._located = client, request, located
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._deadline = self._started_at + client.timeouts.total_s
        self._response_s = located.request_timeout_s or client.timeouts.response_s
        self._extensions = 0
        self._was_waiting = False
        self._hedge_s = client.balancer.get_hedge_delay_s(located.service)
        self._attempts: list[UpstreamAttempt] = []
        self._failed: set[UpstreamAttempt] = set()
        self._winner: UpstreamAttempt | None = None
        self._candidates = deque(client.balancer.rank(located.locations, self._started_at))
        self._attempt_counts: dict[ReplicaId, int] = {}
        self._refresh: asyncio.Task[None] | None = None
        self._queried_group = False
        self._pause_s = PAUSE_FIRST_S
        self._wakeup: asyncio.Future[None] | None = None
        self._needs_new_connection = request.upgrade or request.upload is not None

    def adopt(self, attempt: UpstreamAttempt) -> None:
        """Make an attempt from `UpstreamClient.start_pooled` the first one. Call this before `run`."""
        self._deadline -= self._started_at - attempt.started_at
        self._attempts.append(attempt)
        self._attempt_counts[attempt.location.replica] = 1
        self._candidates = deque(one for one in self._candidates if one.replica != attempt.location.replica)
        attempt.notify = self._wake

    # -- the loop

    async def run(self) -> UpstreamAttempt:
        if not self._attempts:
            self._launch()
        while True:
            in_flight = self._collect_attempts()
            if self._winner is not None:
                return self._winner
            now = self._loop.time()
            if now >= self._deadline:
                self._after_deadline(in_flight, now)
                if self._winner is not None or now < self._deadline:
                    continue
            elif not in_flight:
                if self._launch():
                    continue
                self._start_refresh(now)
            await self._wait(self._next_wakeup(in_flight, now))
            self._hedge()

    def _collect_attempts(self) -> list[UpstreamAttempt]:
        """Pick the winner, handle new failures, and return the attempts that are still in flight."""
        if self._refresh is not None and self._refresh.done():
            self._refresh.result()
            self._refresh = None
        in_flight = []
        for attempt in self._attempts:
            if attempt.in_flight:
                in_flight.append(attempt)
            elif attempt.phase is AttemptPhase.FAILED:
                if attempt not in self._failed:
                    self._handle_failure(attempt)
            elif self._winner is None:
                self._winner = attempt
        return in_flight

    def _handle_failure(self, attempt: UpstreamAttempt) -> None:
        self._failed.add(attempt)
        attempt.close()
        failure = attempt.failure
        if failure is not None and not isinstance(failure, OSError):
            raise failure
        if isinstance(failure, UploadFailedError):
            raise failure
        self._penalize(attempt)
        if attempt.sent and not self._request.replayable:
            raise self._make_error("interrupted")

    def _after_deadline(self, in_flight: list[UpstreamAttempt], now: float) -> None:
        """Handle the timeout: stream a response that has begun, wait for a replica that has the request, or
        fail.
        """
        client = self._client
        for attempt in in_flight:
            if attempt.phase is AttemptPhase.RECEIVING:
                attempt.commit()
                self._winner = attempt
                return
        located = client.resolver.locate(self._request.name) or self._located
        present = {location.replica for location in located.locations}
        listed = [
            one for one in in_flight if one.phase is AttemptPhase.SENT and one.location.replica in present
        ]
        was_waiting = self._was_waiting
        self._was_waiting = any(now - one.progressed_at < self._response_s for one in listed)
        if not self._was_waiting:
            if was_waiting and not listed and self._request.replayable and self._extend_deadline():
                return
            for attempt in in_flight:
                self._penalize_if_silent(attempt)
            raise self._make_error("timed_out" if in_flight else "all_failed")
        if self._request.replayable:
            new = [one for one in located.locations if one.replica not in self._attempt_counts]
            self._candidates = deque(client.balancer.rank(new, now))

    def _extend_deadline(self) -> bool:
        """Allow time to find a successor for a lost replica. Return False if that happened too often."""
        self._extensions += 1
        if self._extensions >= STICKY_SENDS_MAX:
            return False
        self._deadline = max(self._deadline, self._loop.time() + self._client.timeouts.failover_s)
        self._pause_s, self._queried_group = PAUSE_FIRST_S, False
        return True

    def _next_wakeup(self, in_flight: list[UpstreamAttempt], now: float) -> float:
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
        if any(not one.in_flight and one.phase is not AttemptPhase.FAILED for one in self._attempts):
            return
        if not self._request.replayable:
            # Only one replica may receive this request, so cancel an attempt that is still connecting before
            # trying the next.
            for attempt in in_flight:
                if not attempt.sent and self._candidates:
                    self._failed.add(attempt)
                    attempt.close()
                    self._penalize_if_silent(attempt)
                    self._attempts.remove(attempt)
            return
        balancer = self._client.balancer
        if len(in_flight) >= IN_FLIGHT_MAX:
            return
        known = {location.replica for location in self._located.locations}
        lost = not any(attempt.location.replica in known for attempt in in_flight)
        if not lost and not balancer.can_hedge():
            # Querying the group puts no load on replicas, and may show that the ones in flight are gone.
            self._start_refresh(now)
        elif self._launch() or self._retry_on_new_connection(in_flight):
            if not lost:
                balancer.record_hedge()
        else:
            self._start_refresh(now)

    # -- attempts

    def _launch(self) -> bool:
        """Start an attempt with the next candidate. Return False if there is none."""
        if not self._candidates or sum(self._attempt_counts.values()) >= ATTEMPTS_MAX:
            return False
        self._start(self._candidates.popleft(), fresh=self._needs_new_connection)
        return True

    def _retry_on_new_connection(self, in_flight: list[UpstreamAttempt]) -> bool:
        """Retry a silent replica on a new connection if its attempt used a pooled one.

        Return whether it did.
        """
        for attempt in in_flight:
            if attempt.reused and self._attempt_counts.get(attempt.location.replica) == 1:
                self._start(attempt.location, fresh=True)
                return True
        return False

    def _start(self, location: UpstreamLocation, fresh: bool) -> None:
        self._attempt_counts[location.replica] = self._attempt_counts.get(location.replica, 0) + 1
        client = self._client
        attempt = UpstreamAttempt(
            self._request, self._located.service, location, client.pool, client.balancer, self._wake, fresh
        )
        self._attempts.append(attempt)

    def cancel_losers(self) -> None:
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
                self._penalize_if_silent(attempt)
            attempt.close()
        if winner is not None:
            self._record_success(winner)

    def _record_success(self, winner: UpstreamAttempt) -> None:
        balancer, replica, now = self._client.balancer, winner.location.replica, self._loop.time()
        if winner.phase is AttemptPhase.COMPLETE:
            balancer.record_response(self._located.service, replica, now - winner.started_at, now)
        else:
            balancer.record_alive(replica, now)

    def _penalize_if_silent(self, attempt: UpstreamAttempt) -> None:
        """Penalize a replica that sent nothing, unless it has responded to other requests in the meantime."""
        if not self._client.balancer.was_alive_since(attempt.location.replica, attempt.started_at):
            self._penalize(attempt)

    def _penalize(self, attempt: UpstreamAttempt) -> None:
        if self._request.port is not None:
            return  # The replica's main port may still be healthy.
        client, replica = self._client, attempt.location.replica
        client.balancer.record_failure(replica, self._loop.time())
        client.pool.discard_idle(replica)
        client.resolver.report_failed(self._located.service, replica)

    # -- refreshing the replica locations

    def _start_refresh(self, now: float) -> None:
        if (
            self._refresh is None
            and now < self._deadline
            and sum(self._attempt_counts.values()) < ATTEMPTS_MAX
        ):
            self._refresh = spawn_awaited(self._refresh_candidates())
            self._refresh.add_done_callback(lambda _: self._wake())

    async def _refresh_candidates(self) -> None:
        """Look up the service again and refill the candidates. The first lookup queries the group."""
        resolver, name = self._client.resolver, self._request.name
        if self._queried_group:
            await asyncio.sleep(self._pause_s)
            self._pause_s *= 2
            located = resolver.locate(name)
        else:
            self._queried_group = True
            located = await resolver.locate_fresh(name, self._deadline - self._loop.time())
        if located is not None and located.service == self._located.service:
            self._located = located
            busy = {one.location.replica for one in self._attempts if one.in_flight}
            untried = [one for one in located.locations if one.replica not in self._attempt_counts]
            again = untried or [one for one in located.locations if one.replica not in busy]
            self._candidates = deque(self._client.balancer.rank(again, self._loop.time()))

    # -- waiting

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    async def _wait(self, until: float) -> None:
        """Wait until `_wake` is called, or until the event loop time `until`."""
        self._wakeup = self._loop.create_future()
        timer = self._loop.call_at(until, self._wake)
        try:
            await self._wakeup
        finally:
            timer.cancel()
            self._wakeup = None

    def _make_error(self, kind: UpstreamErrorKind) -> UpstreamError:
        if not self._attempt_counts and not self._located.locations:
            kind = "no_replica"
        elif self._located.stateful:
            if not self._request.replayable and any(one.sent for one in self._attempts):
                kind = "interrupted"
            elif not any(one.phase is AttemptPhase.SENT for one in self._attempts):
                # The only replica is down or is not primary. The service's notice says which.
                kind = "no_replica"
        return UpstreamError(kind, self._located, list(dict.fromkeys(map(_describe_failure, self._attempts))))


def _choose_sticky(
    balancer: ReplicaBalancer,
    located: ResolvedService,
    session: StickySession,
    refused_at: dict[ReplicaId, float],
    now: float,
) -> UpstreamLocation | None:
    """Return the replica for a client's next attempt and pin the client to it, or None if it must wait.

    Args:
        refused_at: When each replica last refused a connection for this request.
    """
    if located.desired_replicas <= 1:
        # Such a service has two replicas only briefly, and all clients should then use the same one.
        session = SHARED_SESSION
    found = balancer.rank_for_session(located, session.key, now)
    if session.replica_tag:
        found.sort(key=lambda one: make_replica_tag(one.replica) != session.replica_tag)
    chosen = min(found, key=lambda one: refused_at.get(one.replica, float("-inf")), default=None)
    if chosen is None or now < refused_at.get(chosen.replica, float("-inf")) + REFRESH_INTERVAL_S:
        return None
    if not session.replica_tag or make_replica_tag(chosen.replica) != session.replica_tag:
        # Pin the session before the response arrives, because a browser sends many requests at once.
        balancer.pin_session(located.service, session.key, chosen.replica)
    return chosen


class _StickyRequest(_HedgedRequest):
    """The retry loop for a request to a program: one replica at a time, preferring the session's replica."""

    def __init__(
        self,
        client: UpstreamClient,
        request: UpstreamRequest,
        located: ResolvedService,
        session: StickySession,
    ) -> None:
        super().__init__(client, request, located)
        self._session = session
        self._deadline = self._started_at + client.timeouts.failover_s
        self._queried_group_at = float("-inf")
        self._refused_at: dict[ReplicaId, float] = {}
        """When each replica last refused a connection."""

    async def run(self) -> UpstreamAttempt:
        adopted = list(self._attempts)
        while True:
            if (attempt := adopted.pop() if adopted else self._start_chosen()) is not None:
                location = attempt.location
                if await self._await_response(attempt):
                    self._winner = attempt
                    return attempt
                self._handle_failure(attempt)
                self._refresh_locations()
                if attempt.sent or all(one.replica != location.replica for one in self._located.locations):
                    self._extend_deadline()
                if attempt.failure is None or isinstance(attempt.failure, TunnelError):
                    self._refused_at[location.replica] = self._loop.time()
            if (
                self._loop.time() >= self._deadline
                or sum(one.sent for one in self._attempts) >= STICKY_SENDS_MAX
            ):
                raise self._make_error("all_failed")
            await self._client.wait_poll_interval()
            self._refresh_locations()

    def _start_chosen(self) -> UpstreamAttempt | None:
        now = self._loop.time()
        chosen = _choose_sticky(self._client.balancer, self._located, self._session, self._refused_at, now)
        if chosen is None:
            return None
        self._start(chosen, fresh=self._needs_new_connection)
        return self._attempts[-1]

    async def _await_response(self, attempt: UpstreamAttempt) -> bool:
        """Wait for the attempt's response. Return False if the attempt failed or its replica is considered
        down.

        Raises:
            UpstreamError: The replica accepted the request but did not respond in time.
        """
        timeouts = self._client.timeouts
        while True:
            now = self._loop.time()
            pause_s = OVERDUE_RECHECK_S if now >= self._deadline else RECHECK_S / 3
            if attempt.in_flight:
                await self._wait(now + pause_s)
            now = self._loop.time()
            if now >= self._deadline:
                attempt.commit()
            if not attempt.in_flight:
                return attempt.phase is not AttemptPhase.FAILED
            if now - attempt.started_at < self._hedge_s:
                continue
            self._refresh_locations()
            replicas = [one.replica for one in self._located.locations]
            is_listed = attempt.location.replica in replicas
            if attempt.phase is AttemptPhase.OPENING:
                connect_timed_out = len(replicas) > 1 and now - attempt.started_at >= timeouts.total_s
                if not is_listed or connect_timed_out or now >= self._deadline:
                    return False
            elif replicas and not is_listed and self._request.replayable:
                return False
            elif now - attempt.progressed_at >= self._response_s:
                # A replica that is merely unlisted may still finish. If its node fails, so does the tunnel.
                raise self._make_error("timed_out")

    def _refresh_locations(self) -> None:
        """Reload the cached replica locations, and query the group periodically in case the master failed
        too.
        """
        resolver, now = self._client.resolver, self._loop.time()
        located = resolver.locate(self._request.name)
        if located is not None and located.service == self._located.service:
            self._located = located
        if self._refresh is not None and self._refresh.done():
            self._refresh.result()
            self._refresh = None
        if self._refresh is None and self._queried_group_at + REFRESH_INTERVAL_S <= now < self._deadline:
            self._queried_group_at, self._queried_group = now, False
            self._refresh = spawn_awaited(self._refresh_candidates())


def _describe_failure(attempt: UpstreamAttempt) -> str:
    where = attempt.location.node_name
    match attempt.failure:
        case None:
            return f"{where}: timed out"
        case TunnelError() | BadResponseError() as error:
            return f"{where}: {error}"
        case error:
            return f"{where}: the connection failed ({type(error).__name__})"
