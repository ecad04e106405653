"""The manager of this node's replicas: it launches, stops and lists them through the environments.

This module owns the environment clients. Each replica carries labels that identify its service, so no state
has to survive a restart of the node. An artifact (an object's files on disk) is materialized once per object
and environment kind, and is shared by replicas. It is removed when no replica uses it, but only after the
environment has reported what it runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import assert_never

import msgspec
from blake3 import blake3

from colla.access.interface import TunnelError
from colla.access.tunnels import Endpoint, TcpEndpoint, UnixEndpoint
from colla.client.home import STOPPING
from colla.core.contract.effects import LaunchReplica, StopReplica, SurveyReplicas
from colla.core.contract.events import (
    EnvironmentsChanged,
    Event,
    LaunchFailed,
    ReplicaExited,
    ReplicaLaunched,
    ReplicaReady,
    ReplicasSurveyed,
    ReplicaStopped,
    ReplicaUnhealthy,
    ReplicaWroteUnkept,
    StopFailed,
    SurveyedReplica,
    SurveyFailed,
)
from colla.environments import protocol
from colla.environments.executor_side import SHUT_DOWN_GRACE_S, EnvironmentClient
from colla.model.errors import CollaError
from colla.model.ids import RANDOM_ID_BYTES, MemberId, ObjectId, ReplicaId, ServiceId, parse_hex, short
from colla.model.service import SignedSpecification
from colla.node.data import Data
from colla.node.object_store import ObjectStore

log = logging.getLogger(__name__)

REATTACH_FIRST_S = 0.5
REATTACH_MAX_S = 30.0
"""The bounds of the exponential backoff for restarting an environment."""
REST_AFTER_S = 30.0
"""A built-in environment that is idle at two checks this far apart is stopped to free memory."""
AHEAD_S, AHEAD_BYTES_MIN, AHEAD_KINDS = 3.0, 256 << 10, ("process",)
"""The prefetch interval and criteria. Other artifacts are prepared when their replica starts."""
ANSWER_WAIT_S = 0.7
"""How long the node waits for an environment's response during shutdown."""
DAMAGED_GRACE_S = 5.0
"""The grace period for stopping a replica whose files are corrupt."""
ENDINGS_MAX, ENDING_LINES_MAX, ENDING_LINE_CHARS_MAX = 64, 100, 400
"""Limits on the failure history, which keeps the first and last failure of each service."""
PROGRESS_EVERY_S = 5.0
"""How often the progress of a slow preparation is logged."""


TOKEN_CONTEXT = "colla 2026-12 token of a replica"


class Known(msgspec.Struct, frozen=True):
    """A replica that is running or starting. All fields except `kind` are stored as its labels."""

    kind: str
    service: ServiceId
    version: int
    object: str
    keeps: bool = False

    @property
    def labels(self) -> dict[str, str]:
        """The labels that the environment stores with the replica."""
        labels = {"service": self.service.hex(), "version": str(self.version), "object": self.object}
        return labels | {"keeps": "yes"} if self.keeps else labels

    @classmethod
    def of(cls, kind: str, labels: dict[str, str]) -> Known | None:
        """Parse a replica's labels, or return None if colla did not set them."""
        try:
            service = ServiceId(parse_hex(labels["service"], RANDOM_ID_BYTES, "service id"))
            return cls(kind, service, int(labels["version"]), labels["object"], "keeps" in labels)
        except (KeyError, ValueError):
            return None


class Ending(msgspec.Struct, frozen=True):
    """A replica failure on this node, with its last output lines. `at_s` is local Unix time."""

    replica: ReplicaId
    version: int
    at_s: float
    text: str
    lines: tuple[str, ...] = ()


class Progress:
    """Logs the progress of a slow artifact preparation."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._told_s = time.monotonic()

    def told(self, line: protocol.PrepareProgress) -> None:
        """Log a progress update. File and byte counts are logged at most every `PROGRESS_EVERY_S`."""
        if line.doing:
            log.info("preparing %s: %s", self._service, line.doing)
        if time.monotonic() - self._told_s > PROGRESS_EVERY_S:
            self._told_s = time.monotonic()
            log.info("preparing %s: %d files, %d bytes so far", self._service, line.files, line.size_bytes)


class Replicas:
    """Runs this node's replicas in execution environments, and supervises those environments."""

    def __init__(
        self,
        folder: Path,
        store: ObjectStore,
        post: Callable[[Event], None],
        unsandboxed: Callable[[], bool],
        program: Callable[[str], tuple[str, ...]] = lambda kind: (),
        group: Callable[[str], protocol.GroupAccess | None] = lambda token: None,
        secret: bytes = b"",
        cpus_given: Callable[[MemberId], float] = lambda member: 0.0,
        data: Data | None = None,
    ) -> None:
        """Create the manager.

        Args:
            post: Delivers an event to the core.
            unsandboxed: Returns whether the owner allows replicas to run without a sandbox.
            command_for_kind: Returns the command of a custom environment, or () for a built-in one.
            workload_access: Returns the workload API details for a replica's token.
            secret: The key from which the replicas' tokens are derived.
        """
        self.folder = folder
        self._artifacts = folder / "artifacts"
        self._store = store
        self._post = post
        self._unsandboxed = unsandboxed
        self._program = program
        self._group = group
        self._secret = secret
        self._data = data
        self._cpus_given = cpus_given
        self._problems: dict[str, str] = {}
        self._clients: dict[str, EnvironmentClient] = {}
        self._keepers: dict[str, asyncio.Task[None]] = {}
        self._known: dict[ReplicaId, Known] = {}
        self._endings: dict[ServiceId, tuple[Ending, ...]] = {}
        self._ahead = ""
        """The object being prefetched. The next survey removes its artifact."""
        self._silent: dict[str, None] = {}
        """The kinds that have not listed their replicas since this node started."""
        self._endpoints: dict[ReplicaId, Endpoint] = {}
        self._artifact_locks: dict[Path, asyncio.Lock] = {}
        self._attached = asyncio.Event()
        self._news = asyncio.Event()
        """Set whenever an environment is attached or detached."""
        self._empty = asyncio.Event()

    async def set_kinds(self, kinds: tuple[str, ...]) -> None:
        """Run exactly these environment kinds. Removing a kind stops its replicas."""
        for kind in [kind for kind in self._keepers if kind not in kinds]:
            await self._end_keeper(kind)
            client = self._clients.pop(kind, None)
            if client is not None:
                await client.shut_down()
                # The environment's replicas are gone, even if the core never asks to stop them.
                self._silent.pop(kind, None)
                for replica in [replica for replica, known in self._known.items() if known.kind == kind]:
                    await self._forget(replica)
        for kind in kinds:
            if kind not in self._keepers:
                self._silent[kind] = None
                self._keepers[kind] = asyncio.create_task(self._keep(kind), name=f"environment {kind}")
        if not kinds:
            self._attached.set()
        self.tell_kinds()

    async def attached(self, timeout_s: float) -> None:
        """Wait until all environments are attached or one fails to start, for at most `timeout_s`."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._attached.wait(), timeout_s)

    async def until_attached(self, kind: str, timeout_s: float) -> bool:
        """Wait until this environment kind is attached. Return False on timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while kind not in self._clients:
                    self._news.clear()
                    await self._news.wait()
        return kind in self._clients

    def runtime_of(self, kind: str) -> Path:
        """Return the runtime directory of an environment kind."""
        return self.folder / kind

    def info(self, kind: str) -> protocol.EnvironmentInfo | None:
        """Return an environment's self-description, or None if it is not attached."""
        client = self._clients.get(kind)
        return client.info if client is not None else None

    def problem(self, kind: str) -> str:
        """Return why an environment failed to start, or "" if no error is known."""
        return self._problems.get(kind, "")

    def kinds(self) -> tuple[str, ...]:
        """Return the environment kinds that are attached and healthy, sorted."""
        return tuple(sorted(self._clients))

    async def close(self, *, keep_replicas: bool, grace_s: float = SHUT_DOWN_GRACE_S) -> None:
        """Disconnect from all environments in parallel.

        Replicas keep running if `keep_replicas` is set. Otherwise they have `grace_s` seconds to exit.
        """
        for kind in list(self._keepers):
            await self._end_keeper(kind)
        await asyncio.gather(
            *(
                client.detach() if keep_replicas else _shut_down(kind, client, grace_s)
                for kind, client in self._clients.items()
            )
        )
        self._clients.clear()

    # -- effects --------------------------------------------------------------------------------------------

    async def launch(self, effect: LaunchReplica) -> Event:
        """Materialize the service's files and start a replica. Return `ReplicaLaunched` or `LaunchFailed`."""
        specification = effect.specification
        client = self._clients.get(specification.environment)
        if client is None:
            why = f"the environment {specification.environment!r} is not available on this node"
            return LaunchFailed(effect.id, effect.replica, why)
        if why := _lacking(effect, client.info):
            return LaunchFailed(
                effect.id, effect.replica, f"the environment {specification.environment!r} {why}"
            )
        try:
            known = Known(
                specification.environment,
                effect.service,
                specification.version,
                specification.object.hex(),
                specification.keeps is not None,
            )
            self._known[effect.replica] = known
            artifact = await self._artifact(specification)
            await self._wake(client)
            client.allow_unsandboxed = self._unsandboxed()
            if "prepare" in client.info.capabilities:
                await client.prepare(artifact, Progress(specification.name).told)
            spec = protocol.ReplicaSpec(
                replica=effect.replica.hex(),
                specification=specification.said,
                artifact=str(artifact),
                secrets={name: value.text for name, value in effect.secrets},
                group=self._group(self._token(effect.replica)),
                labels=known.labels,
                kept=str(await self._data.live_folder(effect.service)) if known.keeps and self._data else "",
                listen="fds" if specification.inherits_listener else "auto",
                cpus_given=self._cpus_given(specification.owner),
            )
            started = await client.start(spec)
        except CollaError as error:
            log.warning("replica %s of %s: %s", short(effect.replica), specification.name, error)
            self._note_ending(effect.replica, f"The replica failed to start: {error}")
            await self._forget(effect.replica)
            return LaunchFailed(effect.id, effect.replica, str(error))
        except OSError as error:
            await self._forget(effect.replica)
            return LaunchFailed(effect.id, effect.replica, f"{error.strerror or error}")
        self._follow(effect.replica, known)
        self._endpoints[effect.replica] = _endpoint(started.endpoint)
        return ReplicaLaunched(effect.id, effect.replica)

    def _follow(self, replica: ReplicaId, known: Known) -> None:
        """Materialize the replica's volume and start change capture.

        This must happen before the replica is reachable, or its responses would bypass the output gate.
        """

        async def where() -> str:
            if known.kind not in self._clients:
                raise CollaError("environment_gone", f"The environment {known.kind} is not running.")
            return await self._clients[known.kind].follow(replica)

        if known.keeps and self._data and replica in self._known:
            self._data.attach(known.service, replica, where)

    async def stop(self, effect: StopReplica) -> Event:
        """Stop a replica and delete its runtime files. Return `ReplicaStopped` or `StopFailed`."""
        known = self._known.get(effect.replica)
        clients = list(self._clients.values())
        if known is not None:
            if known.kind not in self._clients:
                # The environment is down, but the replica may still be running, so do not report it as
                # stopped.
                why = f"the environment {known.kind!r} is not available on this node"
                return StopFailed(effect.id, effect.replica, why)
            clients = [self._clients[known.kind]]
        self._gone(effect.replica)
        for client in clients:
            try:
                await client.stop(effect.replica, effect.grace_s)
                await client.delete(effect.replica)
            except protocol.EnvironmentFault as error:
                if error.code != "replica_unknown":
                    return StopFailed(effect.id, effect.replica, str(error))
        await self._forget(effect.replica)
        return ReplicaStopped(effect.id, effect.replica)

    async def survey(self, effect: SurveyReplicas) -> Event:
        """List the replicas in all environments. Return `ReplicasSurveyed` or `SurveyFailed`."""
        found: list[SurveyedReplica] = []
        for kind, client in list(self._clients.items()):
            try:
                listed = await self._learn(kind, client)
            except CollaError as error:
                return SurveyFailed(effect.id, str(error))
            for status in listed:
                if status.phase == "exited":
                    await client.delete(status.replica_id)
                    await self._forget(status.replica_id)
                    continue
                # An untracked replica is reported without a service, so that the core stops it.
                known = self._known.get(status.replica_id)
                service, version = (known.service, known.version) if known else (ServiceId(b""), 0)
                if known is not None:
                    self._follow(status.replica_id, known)
                    self._endpoints[status.replica_id] = _endpoint(status.endpoint)
                found.append(SurveyedReplica(status.replica_id, service, version, status.phase == "ready"))
            await self._tidy(kind)
        return ReplicasSurveyed(effect.id, tuple(found))

    async def _learn(self, kind: str, client: EnvironmentClient) -> tuple[protocol.ReplicaStatus, ...]:
        """List an environment's replicas. The first call adopts those from before the node's restart."""
        listed = await client.list()
        if kind in self._silent:
            del self._silent[kind]
            for status in listed:
                known = Known.of(kind, status.labels)
                if known is not None and status.phase != "exited":
                    self._known[status.replica_id] = known
                    self._follow(status.replica_id, known)
                    self._endpoints[status.replica_id] = _endpoint(status.endpoint)
        return listed

    # -- access ---------------------------------------------------------------------------------------------

    def endpoint_of(self, service: ServiceId, replica: ReplicaId) -> Endpoint:
        """Return the endpoint at which a local replica accepts connections.

        Raises:
            TunnelError: `no_such_replica` if that replica of the service does not run on this node.
        """
        known = self._known.get(replica)
        endpoint = self._endpoints.get(replica)
        if known is None or endpoint is None or known.service != service:
            raise TunnelError("no_such_replica", f"replica {short(replica)} is not running on this node")
        return endpoint

    def of_token(self, token: str) -> tuple[ReplicaId, ServiceId] | None:
        """Return the replica and service that a workload API token belongs to, or None."""
        for replica, known in self._known.items():
            if hmac.compare_digest(self._token(replica).encode(), token.encode("utf-8", "surrogateescape")):
                return replica, known.service
        return None

    def _token(self, replica: ReplicaId) -> str:
        """Derive a replica's workload API token, which stays the same across restarts of the node."""
        return blake3(self._secret + replica, derive_key_context=TOKEN_CONTEXT).hexdigest()

    def of(self, service: ServiceId) -> list[tuple[ReplicaId, EnvironmentClient]]:
        """Return the service's local replicas, each with the client of its environment."""
        return [
            (replica, self._clients[known.kind])
            for replica, known in self._known.items()
            if known.service == service and known.kind in self._clients and replica in self._endpoints
        ]

    def endings(self, service: ServiceId) -> tuple[Ending, ...]:
        """Return the first and last local failure of the service version that failed most recently."""
        return self._endings.get(service, ())

    def _note_ending(self, replica: ReplicaId, text: str, written: tuple[str, ...] = ()) -> None:
        if (known := self._known.get(replica)) is None:
            return
        first = [one for one in self._endings.pop(known.service, ())[:1] if one.version == known.version]
        lines = tuple(line[:ENDING_LINE_CHARS_MAX] for line in written[-ENDING_LINES_MAX:])
        self._endings[known.service] = (*first, Ending(replica, known.version, time.time(), text, lines))
        if len(self._endings) > ENDINGS_MAX:
            del self._endings[next(iter(self._endings))]

    async def _note_exit(self, replica: ReplicaId, exit_: protocol.Exit) -> None:
        written, client = exit_.last_lines, self._clients.get(self._known[replica].kind)
        if client is not None and len(written) >= protocol.EXIT_LINES_MAX:
            # The cause often precedes a long stack trace, so fetch the full log if it is available quickly.
            with contextlib.suppress(CollaError, TimeoutError):
                async with asyncio.timeout(ANSWER_WAIT_S):
                    written = tuple([line.text async for line in client.logs(replica)]) or written
        self._note_ending(replica, exit_.message or exit_.reason, written)

    def count(self, kind: str | None = None) -> int:
        """Return the number of running local replicas, optionally of only one environment kind."""
        if kind is None:
            return len(self._endpoints)
        return sum(one in self._known and self._known[one].kind == kind for one in self._endpoints)

    async def emptied(self, timeout_s: float) -> bool:
        """Wait until no replica runs on this node. Return False on timeout."""
        if not self._endpoints:
            return True
        self._empty.clear()
        try:
            await asyncio.wait_for(self._empty.wait(), timeout_s)
        except TimeoutError:
            return False
        return True

    def _gone(self, replica: ReplicaId) -> None:
        self._endpoints.pop(replica, None)
        if not self._endpoints:
            self._empty.set()

    # -- environments ---------------------------------------------------------------------------------------

    async def let_rest(self, on_call: Callable[[str], bool] = lambda kind: False) -> None:
        """Periodically stop idle built-in environments to free memory. Runs until canceled.

        An environment restarts with its next replica. Kinds for which `must_stay_running` is true are kept
        running.
        """

        def unneeded(kind: str) -> bool:
            return (
                not self._program(kind)
                and not on_call(kind)
                and all(known.kind != kind for known in self._known.values())
            )

        while True:
            idle = [kind for kind in self._keepers if unneeded(kind)]
            await asyncio.sleep(REST_AFTER_S)
            for kind, client in list(self._clients.items()):
                try:
                    if on_call(kind):
                        await self._wake(client)
                    elif kind in idle:
                        await client.rest(partial(unneeded, kind))
                except CollaError as error:
                    log.warning("could not suspend or resume the environment %s: %s", kind, error)

    async def prepare_ahead(self, expected: Callable[[], list[SignedSpecification]]) -> None:
        """Install the dependencies of services that may fail over to this node. Runs until canceled.

        Args:
            expected: Returns the specifications of those services.
        """
        looks: dict[ObjectId, int] = {}
        while True:
            await asyncio.sleep(AHEAD_S)
            large = (one for one in expected() if one.object_bytes >= AHEAD_BYTES_MIN)
            # A container engine never frees the space of an image, so prefetch images only for stateful
            # services.
            wanted = {one.object: one for one in large if one.environment in AHEAD_KINDS or one.keeps}
            looks = {object_id: looks.get(object_id, 0) + 1 for object_id in wanted}
            # Prefetch once, on the second sighting, to skip versions that are replaced immediately.
            for one in [wanted[object_id] for object_id, count in looks.items() if count == 2]:
                if (client := self._clients.get(one.environment)) is None or one not in expected():
                    continue
                try:
                    self._ahead = one.object.hex()
                    await self._wake(client)
                    await client.prepare(await self._artifact(one), Progress(one.name).told)
                    log.info("prefetched %s in case it has to run on this node", one.name)
                except (CollaError, OSError) as error:
                    log.warning("could not prefetch %s: %s", one.name, error)
                finally:
                    self._ahead = ""

    async def _wake(self, client: EnvironmentClient) -> None:
        """Resume an idle environment. Raises `CollaError` if its isolation changed since admission."""
        before = client.info
        await client.wake()
        if (before.isolation, before.unbounded) != (client.info.isolation, client.info.unbounded):
            self.tell_kinds()
            raise CollaError(
                "environment_gone", f"The sandbox of the environment {before.kind} has just changed."
            )

    async def _keep(self, kind: str) -> None:
        """Start an environment, process its events, and restart it with backoff when it exits."""
        pause_s = REATTACH_FIRST_S
        while True:
            try:
                client = await EnvironmentClient.launch(
                    kind,
                    self.runtime_of(kind),
                    allow_unsandboxed=self._unsandboxed(),
                    program=self._program(kind),
                )
            except CollaError as error:
                log.warning("the environment %s failed to start: %s", kind, error)
                self._problems[kind] = error.message
                self._attached.set()
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, REATTACH_MAX_S)
                continue
            pause_s = REATTACH_FIRST_S
            self._clients[kind] = client
            self._problems.pop(kind, None)
            if all(wanted in self._clients for wanted in self._keepers):
                self._attached.set()
            self.tell_kinds()
            try:
                await self._learn(kind, client)
                await self._hear(client.events())
            except CollaError as error:
                log.warning("lost the connection to the environment %s: %s", kind, error)
            finally:
                self._clients.pop(kind, None)
            self.tell_kinds()
            await client.detach()
            await asyncio.sleep(pause_s)

    async def _hear(self, events: AsyncIterator[protocol.EnvironmentEvent]) -> None:
        async for event in events:
            replica = event.replica_id
            if replica not in self._known:
                continue
            match event:
                case protocol.ReplicaStarted():
                    pass
                case protocol.ReplicaReady():
                    if self._data:
                        self._data.ready(replica)
                    self._post(ReplicaReady(replica))
                case protocol.ReplicaUnhealthy():
                    self._post(ReplicaUnhealthy(replica, event.message))
                case protocol.ReplicaWroteUnkept():
                    self._post(ReplicaWroteUnkept(replica, event.folder))
                case protocol.ReplicaExited():
                    self._gone(replica)
                    if event.exit.reason != "stopped":
                        await self._note_exit(replica, event.exit)
                    if self._data:
                        await self._data.ended(replica)
                    self._post(ReplicaExited(replica, _why(event.exit)))
                case _:
                    assert_never(event)

    async def _end_keeper(self, kind: str) -> None:
        keeper = self._keepers.pop(kind)
        client = self._clients.get(kind)
        keeper.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await keeper
        if client is not None:
            self._clients[kind] = client

    def tell_kinds(self) -> None:
        """Notify the core of the attached environments and their isolation levels."""
        self._news.set()
        isolation = tuple((kind, self._clients[kind].info.isolation) for kind in self.kinds())
        unbounded = tuple(kind for kind in self.kinds() if self._clients[kind].info.unbounded)
        self._post(EnvironmentsChanged(self.kinds(), isolation, unbounded))

    # -- files ----------------------------------------------------------------------------------------------

    async def verify(self) -> list[ObjectId]:
        """Verify the artifacts of running replicas and return the ids of the corrupt objects.

        Replicas with a corrupt artifact are stopped and reported as exited, so that they get replaced.
        """
        using: dict[Path, list[ReplicaId]] = {}
        for replica, known in self._known.items():
            if replica in self._endpoints:
                using.setdefault(self._artifacts / known.kind / known.object, []).append(replica)
        damaged = []
        for path, replicas in using.items():
            object_id = ObjectId(bytes.fromhex(path.name))
            try:
                sound = await self._store.verify_materialised(object_id, path)
                # An artifact is removed with its last replica, which can happen during verification.
                if not sound and any(replica in self._endpoints for replica in replicas):
                    damaged.append(object_id)
                    for replica in replicas:
                        await self._end_damaged(replica)
            except CollaError as error:
                log.warning("could not verify %s: %s", path, error)
        return damaged

    async def _end_damaged(self, replica: ReplicaId) -> None:
        stopped = await self.stop(StopReplica(0, replica, DAMAGED_GRACE_S))
        if isinstance(stopped, StopFailed):
            log.warning("replica %s cannot be stopped: %s", short(replica), stopped.why)
        else:
            self._post(ReplicaExited(replica, "its files on this disk were corrupt"))

    async def _artifact(self, specification: SignedSpecification) -> Path:
        path = self._artifacts / specification.environment / specification.object.hex()
        async with self._artifact_locks.setdefault(path, asyncio.Lock()):
            # Replace existing files, which a crash or an unsandboxed program may have altered. Enforce the
            # signed size, because a forged object could repeat chunks to fill the disk.
            return await self._store.materialise(
                specification.object,
                path,
                replace=True,
                bytes_max=specification.object_bytes,
                links=specification.environment == "process",
            )

    async def _forget(self, replica: ReplicaId) -> None:
        known = self._known.pop(replica, None)
        self._gone(replica)
        if self._data:
            await self._data.ended(replica)
        if known is not None:
            await self._tidy(known.kind)

    async def _tidy(self, kind: str) -> None:
        """Remove the artifacts of this environment kind that no replica uses."""
        folder = self._artifacts / kind
        if kind in self._silent or not folder.exists():
            return
        # Names that start with a dot are still being materialized.
        for path in [path for path in sorted(folder.iterdir()) if not path.name.startswith(".")]:
            async with self._artifact_locks.setdefault(path, asyncio.Lock()):
                used = any((known.kind, known.object) == (kind, path.name) for known in self._known.values())
                if not used and path.name != self._ahead:
                    await self._store.remove_materialised(path)
        self._artifact_locks = {path: held for path, held in self._artifact_locks.items() if held.locked()}


async def _shut_down(kind: str, client: EnvironmentClient, grace_s: float) -> None:
    try:
        await asyncio.wait_for(client.shut_down(grace_s), grace_s + ANSWER_WAIT_S)
    except TimeoutError:
        killed = await client.kill_if_hung(ANSWER_WAIT_S)
        fate = "did not respond and was killed" if killed else "is still stopping and will exit on its own"
        log.warning("%sthe environment %s %s", STOPPING, kind, fate)


def _lacking(effect: LaunchReplica, info: protocol.EnvironmentInfo) -> str:
    """Return a phrase that names a capability the service needs but the environment lacks, or ""."""
    if effect.secrets and "secrets" not in info.capabilities:
        return "does not support secrets"
    if effect.specification.health.command and "check_command" not in info.capabilities:
        return "does not support health check commands"
    return ""


def _endpoint(endpoint: protocol.Endpoint) -> Endpoint:
    match endpoint:
        case protocol.UnixEndpoint(path=path):
            return UnixEndpoint(path)
        case protocol.TcpEndpoint(host=address, port=port):
            return TcpEndpoint(address, port)
        case _:
            assert_never(endpoint)


def _why(exit_: protocol.Exit) -> str:
    text = exit_.message or exit_.reason
    return f"{text.rstrip('.')}: {exit_.last_lines[-1]}" if exit_.last_lines else text
