"""`colla.Client`, the Python client of the local node's HTTP API.

The client connects to the Unix socket in the group directory, with one connection per request. It sends the
token from the file next to the socket, which proves that the caller can read that directory. API errors are
raised as `CollaError` with the API's code, message and hint.

The module implements the little HTTP that it needs. It only talks to our own node, and importing a general
HTTP library would take longer than most commands do.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from colla.client import types
from colla.http_head import HEAD_END, HttpResponseHead, encode_head, parse_response_head
from colla.model.contribution import Contribution
from colla.model.errors import CollaError
from colla.model.public_json import decode_public, encode_public

T = TypeVar("T")

REQUEST_TIMEOUT_S = 60.0
ATTACH_TIMEOUT_S = 120.0
TRANSFER_TIMEOUT_S = 24 * 3600.0
TAKEN_EVERY = 64
"""A subscription acknowledges after this many events, which limits redelivery after a crash."""
SOCKET_PATH_BYTES_MAX = 100
"""The longest Unix socket path that is used directly. macOS allows 104 bytes and Linux 108."""


class Client:
    """A client for the local node of one group. Use it as an asynchronous context manager.

    Every request can raise `CollaError`. In addition to the codes that a method lists, the code is
    `not_running` if the node cannot be reached, and `timeout` if it does not respond in time.
    """

    def __init__(self, folder: Path) -> None:
        """Create a client without connecting.

        Args:
            directory: The group's directory on this machine, as `colla.api.paths.find_group` returns it.
        """
        self.folder = folder
        self._stack = contextlib.ExitStack()
        self._socket = self._token = ""
        self._connections: dict[asyncio.StreamWriter, None] = {}

    async def __aenter__(self) -> Client:
        """Read the API token and open the client.

        Raises:
            CollaError: `not_running` if no node is running for this group directory.
        """
        token, socket = self.folder / types.TOKEN_NAME, self.folder / types.SOCKET_NAME
        if not token.exists() or not socket.exists():
            raise _not_running()
        self._token = token.read_text().strip()
        self._socket = self._stack.enter_context(_short_path(socket))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for connection in list(self._connections):
            connection.close()
        self._socket = ""
        self._stack.close()

    async def _call(
        self,
        method: str,
        path: str,
        kind: type[T],
        body: Any = None,
        *,
        query: dict[str, str] | None = None,
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> T:
        """Send one request and decode its response as `kind`. Raises the API's error as `CollaError`."""
        try:
            async with asyncio.timeout(timeout_s):
                raw = b"".join([piece async for piece in self._ask(method, path, body, query)])
        except TimeoutError:
            raise CollaError(
                "timeout", "The local node did not respond in time.", "Check its log with `colla node logs`."
            ) from None
        return decode_public(raw, kind)

    async def _lines(
        self, method: str, path: str, kind: type[T], body: Any = None, *, query: dict[str, str] | None = None
    ) -> AsyncIterator[T]:
        """Send one request and yield each JSON line of the response, until either side ends the stream."""
        rest = b""
        async with contextlib.aclosing(self._ask(method, path, body, query)) as pieces:
            async for piece in pieces:
                *lines, rest = (rest + piece).split(b"\n")
                for line in lines:
                    if line.strip():
                        yield decode_public(line, kind)

    async def _ask(
        self, method: str, path: str, body: Any, query: dict[str, str] | None
    ) -> AsyncGenerator[bytes, None]:
        """Send one request and yield the response body in chunks.

        Raises:
            CollaError: The API's error, or `not_running` if the connection fails.
        """
        if not self._socket:
            raise CollaError(
                "closed", "The client is not open.", "Use `async with Client(directory) as client`."
            )
        data = b"" if body is None else encode_public(body)
        target = f"/{types.API_VERSION}/{path}" + (f"?{urlencode(query)}" if query else "")
        headers = {"Host": "colla", "Connection": "close", types.TOKEN_HEADER: self._token}
        headers |= {"Content-Type": "application/json", "Content-Length": str(len(data))}
        head = encode_head(f"{method} {target} HTTP/1.1", headers.items(), "utf-8")
        try:
            reader, writer = await asyncio.open_unix_connection(self._socket)
            self._connections[writer] = None
            try:
                writer.write(head + data)
                answer = parse_response_head(await reader.readuntil(HEAD_END))
                pieces = _body(reader, answer)
                if answer.status >= 400:
                    error = msgspec.json.decode(b"".join([one async for one in pieces]), type=types.ApiError)
                    raise CollaError(error.code, error.message, error.hint)
                async for piece in pieces:
                    yield piece
            finally:
                del self._connections[writer]
                writer.close()
        except (OSError, EOFError):
            raise _not_running() from None

    # -- the group: members, nodes, invites and access tokens

    async def status(self) -> types.StatusReport:
        """Return an overview of the group: its nodes, its services and current warnings."""
        return await self._call("GET", "status", types.StatusReport)

    async def members(self) -> tuple[types.MemberReport, ...]:
        """Return all current members of the group."""
        return await self._call("GET", "members", tuple[types.MemberReport, ...])

    async def computers(self) -> tuple[types.ComputerReport, ...]:
        """Return all nodes of the group, whether online or not."""
        return await self._call("GET", "nodes", tuple[types.ComputerReport, ...])

    async def invite(self, request: types.InviteRequest) -> types.InviteAnswer:
        """Create an invite, and return its join token for `colla join`."""
        return await self._call("POST", "invites", types.InviteAnswer, request)

    async def former_members(self) -> tuple[types.FormerMemberReport, ...]:
        """Return the people who left the group or were removed from it."""
        return await self._call("GET", "members/former", tuple[types.FormerMemberReport, ...])

    async def give_pass(self, request: types.PassRequest) -> types.PassAnswer:
        """Create an access token, with which a device without a node uses services on this member's behalf.

        Raises:
            CollaError: `bad_token` if the request is invalid, or `not_found` if it names an unknown service.
        """
        return await self._call("POST", "tokens", types.PassAnswer, request)

    async def passes(self) -> tuple[types.PassReport, ...]:
        """Return all access tokens that members of the group have created, oldest first."""
        return await self._call("GET", "tokens", tuple[types.PassReport, ...])

    async def revoke_pass(self, which: str) -> types.PassRevokedAnswer:
        """Revoke an access token, given by its ID or, if this member created it, by its name.

        Raises:
            CollaError: `not_found` or `not_allowed`, among others.
        """
        return await self._call("DELETE", f"tokens/{_quoted(which)}", types.PassRevokedAnswer)

    async def audit(self) -> tuple[types.AuditLine, ...]:
        """Return the group's audit log, oldest entry first.

        It records joins, role changes, removals, access tokens, `exec` commands and the sharing of secret
        keys.
        """
        return await self._call("GET", "audit", tuple[types.AuditLine, ...])

    async def give_role(self, member: str, role: str) -> types.ChangedAnswer:
        """Set a member's role to `administrator`, `member` or `guest`.

        Raises:
            CollaError: `not_allowed` or `last_administrator`, among others.
        """
        path = f"members/{_quoted(member)}/role"
        return await self._call("POST", path, types.ChangedAnswer, types.RoleRequest(role))

    async def rename_member(self, member: str, name: str) -> types.ChangedAnswer:
        """Change the name of `member` to `name`.

        Raises:
            CollaError: `not_allowed`, `bad_name` or `name_taken`, among others.
        """
        path = f"members/{_quoted(member)}/name"
        return await self._call("POST", path, types.ChangedAnswer, types.NameRequest(name))

    async def invited_by(self, member: str) -> tuple[types.MemberReport, ...]:
        """Return the members whom `member` invited, directly or through a chain of invites.

        Raises:
            CollaError: `not_found` if there is no such member.
        """
        return await self._call("GET", f"members/{_quoted(member)}/invited", tuple[types.MemberReport, ...])

    async def remove_member(
        self, member: str, reason: str = "", *, with_invited: bool = False
    ) -> types.ChangedAnswer:
        """Remove a member from the group permanently.

        Args:
            reason: An explanation that all members can read, including the removed one.
            with_invited: Also remove everyone whom the member invited, directly or through a chain of
                invites.
        Raises:
            CollaError: `not_allowed` or `last_administrator`, among others.
        """
        query = {"reason": reason, "with_invited": "true" if with_invited else "false"}
        return await self._call("DELETE", f"members/{_quoted(member)}", types.ChangedAnswer, query=query)

    async def rename_computer(self, computer: str, name: str) -> types.ChangedAnswer:
        """Change the name of `node` to `name`.

        Raises:
            CollaError: `not_allowed`, `bad_name` or `name_taken`, among others.
        """
        path = f"nodes/{_quoted(computer)}/name"
        return await self._call("POST", path, types.ChangedAnswer, types.NameRequest(name))

    async def retire_computer(self, computer: str, reason: str = "") -> types.ChangedAnswer:
        """Remove a node from the group permanently. All members can read `reason`.

        Raises:
            CollaError: `not_allowed` or `last_administrator`, among others.
        """
        path = f"nodes/{_quoted(computer)}"
        return await self._call("DELETE", path, types.ChangedAnswer, query={"reason": reason})

    async def tickets(self) -> tuple[types.TicketReport, ...]:
        """Return all invites of the group, including used, expired and revoked ones."""
        return await self._call("GET", "invites", tuple[types.TicketReport, ...])

    async def revoke_ticket(self, ticket: str) -> types.ChangedAnswer:
        """Revoke an invite, so that nobody can join with it. `invite_id` may be a prefix of the ID."""
        return await self._call("DELETE", f"invites/{_quoted(ticket)}", types.ChangedAnswer)

    async def rename_service(self, service: str, name: str) -> types.ChangedAnswer:
        """Rename a service. It keeps its ID, and its replicas restart one at a time.

        Raises:
            CollaError: `not_owner`, `bad_name`, `name_taken` or `no_change`, among others.
        """
        path = f"services/{_quoted(service)}/name"
        return await self._call("POST", path, types.ChangedAnswer, types.NameRequest(name))

    async def adopt(self, service: str, member: str = "") -> types.ChangedAnswer:
        """Make `member` the owner of a service. If `member` is empty, the caller becomes the owner.

        Raises:
            CollaError: `not_owner` or `not_found`.
        """
        path = f"services/{_quoted(service)}/owner"
        return await self._call("POST", path, types.ChangedAnswer, types.OwnerRequest(member))

    async def runs_on(self, service: str, who: Sequence[str]) -> types.WrittenAnswer:
        """Restrict which nodes may run a service, in addition to its owner's nodes.

        Args:
            allowed: Entries of the form `MEMBER` or `node:NODE`, or else `mine` or `any`. See
                `types.RunsOnRequest`.
        Raises:
            CollaError: `not_owner`, `not_found` or `bad_runs_on`.
        """
        path = f"services/{_quoted(service)}/runs-on"
        return await self._call("POST", path, types.WrittenAnswer, types.RunsOnRequest(tuple(who)))

    async def delegate(self, service: str, members: Sequence[str]) -> types.ChangedAnswer:
        """Set the members who may modify a service in addition to its owner. This replaces the previous list.

        Raises:
            CollaError: `not_owner` or `not_found`.
        """
        path = f"services/{_quoted(service)}/delegates"
        return await self._call("POST", path, types.ChangedAnswer, types.DelegatesRequest(tuple(members)))

    # -- services

    async def services(self) -> tuple[types.ServiceReport, ...]:
        """Return all services of the group, whether active or not."""
        return await self._call("GET", "services", tuple[types.ServiceReport, ...])

    async def service(self, name: str) -> types.ServiceReport:
        """Return one service, with the up-to-date locations of its replicas.

        Raises:
            CollaError: `not_found` if there is no such service.
        """
        return await self._call("GET", f"services/{_quoted(name)}", types.ServiceReport)

    async def why(self, name: str, *, advice: bool = False) -> types.WhyReport:
        """Explain why the replicas of a service run where they do, and why any are missing.

        Args:
            advice: Also fetch the service's front page, to check whether the service needs a domain of its
                own.
        """
        query = {"advice": "true"} if advice else None
        return await self._call("GET", f"services/{_quoted(name)}/why", types.WhyReport, query=query)

    async def check_room(self, request: types.RoomRequest) -> None:
        """Check that at least one online node would accept the service, without deploying it.

        Raises:
            CollaError: `no_capacity` if none would. The message gives each node's reason.
        """
        await self._call("POST", "placement-check", types.Done, request)

    async def what_if(self, computer: str) -> tuple[types.ForecastReport, ...]:
        """Return what would happen to each service on `node` if that node failed now."""
        return await self._call("GET", f"nodes/{_quoted(computer)}/what-if", tuple[types.ForecastReport, ...])

    def logs(
        self, name: str, lines: int = 200, *, follow: bool = False
    ) -> AsyncIterator[types.LogLineReport]:
        """Yield the last `tail` log lines of all replicas of a service, oldest first.

        With `follow`, the stream stays open and yields new lines as they are written.
        """
        query = {"tail": str(lines), "follow": "true" if follow else "false"}
        return self._lines("GET", f"services/{_quoted(name)}/logs", types.LogLineReport, query=query)

    def exec(
        self,
        name: str,
        command: tuple[str, ...],
        *,
        node: str = "",
        timeout_s: float = 60.0,
        container: str = "",
    ) -> AsyncIterator[types.ExecOutputReport]:
        """Run a command in the environment of a running replica, like `docker exec`, and yield its output.

        The last item holds the exit code. Closing the iterator ends the command.

        Args:
            name: The service's name.
            node: The name of the node whose replica to use. If empty, any replica is used.
            container: The container to run in. Defaults to the one that serves the service's main port.
        """
        body = types.ExecCommand(command, node, timeout_s, container)
        return self._lines("POST", f"services/{_quoted(name)}/exec", types.ExecOutputReport, body)

    async def stats(self, name: str) -> tuple[types.ReplicaStatsReport, ...]:
        """Return the CPU time, memory and process count of each running replica of a service."""
        return await self._call(
            "GET", f"services/{_quoted(name)}/stats", tuple[types.ReplicaStatsReport, ...]
        )

    async def deploy(self, request: types.DeployRequest) -> types.WrittenAnswer:
        """Create or update a service. Upload its files with `put_object` first."""
        return await self._call("POST", "services", types.WrittenAnswer, request)

    async def activate(self, name: str) -> types.WrittenAnswer:
        """Activate a service, so that the group starts its replicas and keeps them running."""
        return await self._call("POST", f"services/{_quoted(name)}/activate", types.WrittenAnswer)

    async def deactivate(self, name: str) -> types.WrittenAnswer:
        """Stop all replicas of a service. The service remains, and can be activated again."""
        return await self._call("POST", f"services/{_quoted(name)}/deactivate", types.WrittenAnswer)

    async def restart(self, name: str) -> types.WrittenAnswer:
        """Replace the replicas one by one without changing the service.

        Raises:
            CollaError: `not_found`, or `not_owner` if this member may not change the service.
        """
        return await self._call("POST", f"services/{_quoted(name)}/restart", types.WrittenAnswer)

    async def scale(self, name: str, replicas: int) -> types.WrittenAnswer:
        """Set the desired number of replicas of a service."""
        return await self._call(
            "POST", f"services/{_quoted(name)}/scale", types.WrittenAnswer, types.ScaleRequest(replicas)
        )

    async def eliminate(self, name: str, *, erase: bool = False) -> types.WrittenAnswer:
        """Remove a service from the group.

        A stateful service first moves to the trash, from which `activate` restores it.

        Args:
            purge: Skip the trash, and delete the volume and its snapshots at once.
        """
        return await self._call(
            "DELETE", f"services/{_quoted(name)}", types.WrittenAnswer, query=_query(purge=erase)
        )

    async def entrance(self, name: str) -> types.EntranceReport:
        """Return a one-time URL that logs a browser in to a service.

        A browser needs it if it runs as another operating system user than the node.

        Raises:
            CollaError: `not_found` if there is no such service.
        """
        return await self._call("POST", f"services/{_quoted(name)}/login-link", types.EntranceReport)

    async def page_entrance(self) -> types.EntranceReport:
        """Return a one-time URL that logs a browser in to the group's dashboard."""
        return await self._call("POST", "dashboard/login-link", types.EntranceReport)

    async def code(self, text: str) -> types.CodeReport:
        """Encode `text` as a QR code, returned as SVG path data.

        Raises:
            CollaError: `too_long` if the text does not fit.
        """
        return await self._call("POST", "qr", types.CodeReport, types.CodeRequest(text))

    async def forward(self, name: str, port: int = 0, to: str = "") -> types.ForwardAnswer:
        """Forward a local port to the running replicas of a service, like `kubectl port-forward`.

        Args:
            port: The local port, or 0 for a free one.
            to: The container port, as `[CONTAINER:]PORT[/udp]`. Defaults to the service's main port.
        """
        return await self._call("POST", "forwards", types.ForwardAnswer, types.ForwardRequest(name, port, to))

    async def close_forward(self, port: int | str) -> None:
        """Close the port forward on a local port. Give a UDP port as a string such as `8000udp`."""
        await self._call("DELETE", f"forwards/{port}", types.Done)

    async def secrets(self, service: str) -> tuple[types.SecretReport, ...]:
        """Return the names and status of the secrets that a service has or requires, without their values.

        Raises:
            CollaError: `not_found` if there is no such service.
        """
        return await self._call("GET", f"services/{_quoted(service)}/secrets", tuple[types.SecretReport, ...])

    async def secret_values(self, service: str) -> dict[str, str]:
        """Return the secrets (name -> value) of one of this member's services that this node can decrypt.

        Raises:
            CollaError: `not_found` or `not_owner`.
        """
        path = f"services/{_quoted(service)}/secret-values"
        return (await self._call("POST", path, types.SecretValues)).secrets

    async def set_secrets(self, service: str, secrets: Mapping[str, str]) -> types.WrittenAnswer:
        """Set secrets (name -> value) of a service.

        Its replicas are replaced by ones that have the new values.
        """
        path = f"services/{_quoted(service)}/secrets"
        return await self._call("POST", path, types.WrittenAnswer, types.SecretsRequest(dict(secrets)))

    async def remove_secret(self, service: str, name: str) -> types.WrittenAnswer:
        """Delete the secret called `name` from a service.

        Raises:
            CollaError: `not_found` if there is no such secret.
        """
        path = f"services/{_quoted(service)}/secrets/{_quoted(name)}"
        return await self._call("DELETE", path, types.WrittenAnswer)

    # -- objects: the group's files

    async def put(
        self,
        path: Path,
        name: str = "",
        *,
        sealed_for: tuple[str, ...] | None = None,
        replace: bool = False,
        expected: str | None = None,
        transfer: str = "",
    ) -> types.PutAnswer:
        """Store a local file or directory in the group, with copies on several repository agents.

        Repeating an interrupted call resumes the upload.

        Args:
            name: The name under which the object is listed. If empty, the object is only stored, for use by a
                service.
            encrypted_for: The members who can decrypt the object. An empty tuple means all members, and None
                disables encryption.
            replace: Overwrite the name even if another member owns it.
            expected: Write only if the name now refers to this object ID. An empty string requires that the
                name is unused.
            transfer: An ID of the caller's choice, under which `list_transfers` reports the progress.
        """
        request = types.PutRequest(
            _absolute(path),
            name,
            sealed_for is not None,
            sealed_for or (),
            replace,
            expected,
            transfer,
        )
        return await self._call("POST", "objects", types.PutAnswer, request, timeout_s=TRANSFER_TIMEOUT_S)

    async def get(
        self, name: str, target: Path, *, version: str = "", replace: bool = False, transfer: str = ""
    ) -> types.GetAnswer:
        """Download the object called `name` to the new file or directory `target`.

        Repeating an interrupted call resumes the download.

        Args:
            version: The object ID of an earlier version. If empty, the current version is downloaded.
            replace: Overwrite `target` if it exists.
            transfer: An ID of the caller's choice, under which `list_transfers` reports the progress.
        Raises:
            CollaError: `not_found`, `target_exists`, `not_recipient` or `fetch_failed`, among others.
        """
        request = types.GetRequest(name, _absolute(target), version, replace, transfer)
        return await self._call("POST", "objects/get", types.GetAnswer, request, timeout_s=TRANSFER_TIMEOUT_S)

    async def objects(
        self, prefix: str = "", *, after: str = "", limit: int = types.LISTED_MAX
    ) -> tuple[types.ObjectReport, ...]:
        """Return up to `limit` objects whose names start with `prefix` and sort after `after`, ordered by
        name.
        """
        query = {"prefix": prefix, "after": after, "limit": str(limit)}
        return await self._call("GET", "objects", tuple[types.ObjectReport, ...], query=query)

    async def all_objects(self, prefix: str = "") -> AsyncIterator[types.ObjectReport]:
        """Yield all objects whose names start with `prefix`, fetching further pages as needed."""
        after = ""
        while True:
            page = await self.objects(prefix, after=after)
            for report in page:
                yield report
            if len(page) < types.LISTED_MAX:
                return
            after = page[-1].name

    async def object_versions(self, name: str) -> tuple[types.VersionReport, ...]:
        """Return the versions of a named object: the current one, conflicting concurrent ones, and earlier
        ones.

        Raises:
            CollaError: `not_found` if the name is unknown.
        """
        return await self._call(
            "GET", "objects/versions", tuple[types.VersionReport, ...], query={"name": name}
        )

    async def remove_object(
        self, name: str, *, replace: bool = False, expected: str | None = None
    ) -> types.NamedAnswer:
        """Remove an object's name from the group's files.

        Args:
            replace: Remove the name even if another member owns it.
            expected: Remove the name only if it now refers to this object ID.
        """
        query = {"name": name, "replace": "true" if replace else "false"}
        if expected is not None:
            query["expected"] = expected
        return await self._call("DELETE", "objects", types.NamedAnswer, query=query)

    async def share_object(self, name: str, members: tuple[str, ...] = ()) -> types.NamedAnswer:
        """Let more members decrypt an encrypted object.

        If `members` is empty, share it with the whole group.
        """
        return await self._call("POST", "objects/share", types.NamedAnswer, types.ShareRequest(name, members))

    async def check_objects(self, transfer: str = "") -> types.CheckAnswer:
        """Verify all object data stored on this node, and fetch corrupt chunks again from other nodes.

        Args:
            transfer: An ID of the caller's choice, under which `list_transfers` reports the progress.
        """
        request = types.CheckRequest(transfer)
        return await self._call(
            "POST", "objects/check", types.CheckAnswer, request, timeout_s=TRANSFER_TIMEOUT_S
        )

    async def transfers(self) -> tuple[types.TransferReport, ...]:
        """Return the progress of the object uploads, downloads and checks that are running on this node."""
        return await self._call("GET", "transfers", tuple[types.TransferReport, ...])

    async def stop_transfer(self, transfer: str) -> None:
        """Cancel the transfer with this ID. Repeating the original request resumes it.

        Raises:
            CollaError: `not_found` if no such transfer is running.
        """
        await self._call("DELETE", f"transfers/{_quoted(transfer)}", dict[str, str])

    # -- volumes and snapshots

    async def data(self, name: str) -> types.DataReport:
        """Return the status of a service's volume: its primary, volume replicas, snapshots and branches.

        Raises:
            CollaError: `not_found`, or `no_volume` if the service is stateless.
        """
        return await self._call("GET", f"services/{_quoted(name)}/volume", types.DataReport)

    async def create_snapshot(self, name: str) -> types.SnapshotCreatedResponse:
        """Create a snapshot of the service's volume. A large snapshot is completed in the background.

        Raises:
            CollaError: `not_found`, `no_volume`, `not_allowed`, `busy`, or `unreachable` if no online node
                has the volume.
        """
        path = f"services/{_quoted(name)}/snapshots"
        return await self._call("POST", path, types.SnapshotCreatedResponse)

    async def restore_data(self, name: str, state: str) -> types.RestoredAnswer:
        """Replace the content of a service's volume with the named snapshot or branch.

        Raises:
            CollaError: `not_found`, `not_allowed` or `no_primary`, among others.
        """
        path = f"services/{_quoted(name)}/volume/restore"
        body = types.RestoreRequest(state)
        return await self._call("POST", path, types.RestoredAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def import_data(self, name: str, archive: Path) -> types.RestoredAnswer:
        """Replace the content of a service's volume with a tar archive, and set the secrets that it contains.

        Raises:
            CollaError: `bad_archive`, or any error of `restore_volume`.
        """
        path = f"services/{_quoted(name)}/volume/import"
        body = types.ImportRequest(_absolute(archive))
        return await self._call("POST", path, types.RestoredAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def export_data(self, name: str, target: Path, state: str = "") -> types.ExportedAnswer:
        """Write a service's volume and secrets to the new tar archive `target`.

        Args:
            snapshot: The snapshot or branch to export. If empty, the current content is exported.
        Raises:
            CollaError: `target_exists`, among others.
        """
        path = f"services/{_quoted(name)}/volume/export"
        body = types.ExportRequest(_absolute(target), state)
        return await self._call("POST", path, types.ExportedAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def open_data(self, name: str, state: str, called: str = "") -> types.WrittenAnswer:
        """Start a copy of a service as a new service, with a volume created from a snapshot or branch.

        Args:
            new_name: The new service's name. Defaults to the original name followed by `-old`.
        Raises:
            CollaError: Any error of `restore_volume`.
        """
        path = f"services/{_quoted(name)}/volume/clone"
        body = types.OpenRequest(state, called)
        return await self._call("POST", path, types.WrittenAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def drop_data(self, name: str, state: str) -> None:
        """Permanently delete a snapshot or branch of a service's volume.

        Raises:
            CollaError: `not_found` or `not_allowed`.
        """
        await self._call("DELETE", f"services/{_quoted(name)}/snapshots/{_quoted(state)}", types.Done)

    async def take_over(self, name: str, computer: str) -> types.WrittenAnswer:
        """Force a service's volume to continue from the data on `node`, without the offline volume replicas.

        Writes that only the offline volume replicas have are missing from the resulting state.

        Raises:
            CollaError: `failover_not_needed`, among others.
        """
        path = f"services/{_quoted(name)}/volume/failover"
        return await self._call("POST", path, types.WrittenAnswer, types.TakeOverRequest(computer))

    async def rollback(self, name: str, *, data: bool = False) -> types.RolledBackAnswer:
        """Roll a service back to the version before its last update.

        Args:
            restore_volume: Also restore the volume from the snapshot that was taken before the update.
        Raises:
            CollaError: `no_version` or `no_snapshot`, among others.
        """
        path = f"services/{_quoted(name)}/rollback"
        body = types.RollbackRequest(data)
        return await self._call("POST", path, types.RolledBackAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def binned(self) -> tuple[types.BinnedReport, ...]:
        """Return the removed services whose volumes are still in the trash and can be restored."""
        return await self._call("GET", "trash", tuple[types.BinnedReport, ...])

    # -- messages, events and presence

    async def send(
        self, text: str, to: Sequence[str] = (), *, to_all: bool = False, reply_to: str = ""
    ) -> types.SendAnswer:
        """Send a text message to members. Offline members receive it when they are next online.

        Args:
            to: The recipients, by name or ID.
            to_all: Send the message to all other members.
            reply_to: The ID of the message that this one replies to.
        """
        request = types.SendRequest(text, tuple(to), to_all, reply_to)
        return await self._call("POST", "messages", types.SendAnswer, request)

    async def messages(
        self, *, after: int = 0, sent: bool = False, unread: bool = False, limit: int = 64
    ) -> types.MessagesReport:
        """Return one page of this member's received messages, oldest first.

        Args:
            after: The cursor of the previous page, or 0 to start at the beginning.
            sent: Return sent messages instead.
            unread: Return only unread messages.
        """
        query = _query(after=after, sent=sent, unread=unread, limit=limit)
        return await self._call("GET", "messages", types.MessagesReport, query=query)

    def follow_messages(self, *, after: int = 0, unread: bool = False) -> AsyncIterator[types.MessageReport]:
        """Yield this member's received messages after the cursor `after`, then each new one as it arrives."""
        query = _query(after=after, unread=unread)
        return self._lines("GET", "messages/follow", types.MessageReport, query=query)

    async def mark_read(self, messages: Sequence[str]) -> int:
        """Mark the messages with these IDs as read, and notify their senders.

        Returns:
            The number of these messages that were unread.
        """
        request = types.MarkReadRequest(tuple(messages))
        return (await self._call("POST", "messages/read", types.MarkReadAnswer, request)).count

    async def publish(self, topic: str, data: Any = None) -> types.PublishAnswer:
        """Publish an event to a topic such as `shop.orders`. `data` is any JSON value of at most 16 KiB."""
        request = types.PublishRequest(topic, data)
        return await self._call("POST", "events", types.PublishAnswer, request)

    async def events(
        self,
        *,
        after: int = 0,
        topics: Sequence[str] = (),
        subscriber: str = "",
        past: bool = False,
        limit: int = 256,
    ) -> types.EventsReport:
        """Return one page of group events, oldest first.

        Args:
            after: The cursor to start after.
            topics: The topics to include. If empty, all topics are included.
            subscriber: Start after this subscriber's stored cursor instead.
            past: Start a new subscriber at the oldest retained event, instead of at the present.
        """
        query = _query(after=after, topics=",".join(topics), subscriber=subscriber, past=past, limit=limit)
        return await self._call("GET", "events", types.EventsReport, query=query)

    def follow_events(
        self, *, after: int = 0, topics: Sequence[str] = (), subscriber: str = "", past: bool = False
    ) -> AsyncIterator[types.EventReport]:
        """Yield existing group events, then each new one as it arrives.

        The arguments are those of `list_events`. This does not advance the subscriber's stored cursor. Use
        `subscribe` for that.
        """
        query = _query(after=after, topics=",".join(topics), subscriber=subscriber, past=past)
        return self._lines("GET", "events/follow", types.EventReport, query=query)

    def subscribe(self, name: str, topics: Sequence[str] = (), *, past: bool = False) -> Subscription:
        """Return a durable subscription that resumes after the last event that subscriber `name`
        acknowledged.

        Use it as `async with client.subscribe("shop") as events`.

        Args:
            topics: The topics to include. If empty, all topics are included.
            past: Start a new subscriber at the oldest retained event, instead of at the present.
        """
        return Subscription(self, name, topics, past)

    async def taken(self, subscriber: str, place: int) -> types.SubscriberReport:
        """Record that `subscriber` has processed all events up to and including `cursor`.

        Raises:
            CollaError: `not_found` if there is no such subscriber.
        """
        request = types.TakenRequest(place)
        return await self._call(
            "POST", f"subscribers/{_quoted(subscriber)}/ack", types.SubscriberReport, request
        )

    async def subscribers(self) -> tuple[types.SubscriberReport, ...]:
        """Return all event subscribers on this node, with their cursors."""
        return await self._call("GET", "subscribers", tuple[types.SubscriberReport, ...])

    async def forget_subscriber(self, name: str) -> types.SubscriberReport:
        """Delete an event subscriber and its stored cursor.

        Raises:
            CollaError: `not_found` if there is no such subscriber.
        """
        return await self._call("DELETE", f"subscribers/{_quoted(name)}", types.SubscriberReport)

    async def presence(self) -> tuple[types.PresenceReport, ...]:
        """Return for each member whether they are online, on which nodes, and when last seen.

        Sorted by name.
        """
        return await self._call("GET", "presence", tuple[types.PresenceReport, ...])

    def follow_presence(self) -> AsyncIterator[types.PresenceReport]:
        """Yield the current presence of every member, then an update whenever a member's presence changes."""
        return self._lines("GET", "presence/follow", types.PresenceReport)

    # -- the local node

    async def node(self) -> types.NodeReport:
        """Return the identity, configuration and current load of the local node."""
        return await self._call("GET", "node", types.NodeReport)

    async def doctor(self) -> tuple[types.DoctorLine, ...]:
        """Run the node's checks of its own health and connectivity, as `colla doctor` does."""
        return await self._call("GET", "doctor", tuple[types.DoctorLine, ...])

    def notices(self) -> AsyncIterator[types.NoticeReport]:
        """Yield the local node's recent events, then each new one as it happens."""
        return self._lines("GET", "node/events", types.NoticeReport)

    async def contribute(self, contribution: Contribution) -> types.ContributeAnswer:
        """Replace the set of resources that this node offers to the group.

        The change takes effect at once.
        """
        return await self._call(
            "POST", "contribute", types.ContributeAnswer, types.ContributeRequest(contribution)
        )

    async def connect(self, address: str) -> None:
        """Make the local node dial `address` (`host:port`), where another node of the group may be
        listening.
        """
        await self._call("POST", "connect", types.Done, types.ConnectRequest(address))

    async def answer_line(self, line: str) -> types.AnswerLineAnswer:
        """Dial a joining node that cannot reach the group, and wait until it has joined.

        Args:
            code: The connect-back code that `colla join` printed on the joining node.
        Raises:
            CollaError: `bad_connect_back_code` or `no_route`.
        """
        return await self._call("POST", "connect-back", types.AnswerLineAnswer, types.AnswerLineRequest(line))

    async def leave(self, *, now: bool = False, anyway: bool = False) -> None:
        """Leave the group permanently, and stop this node and its replicas. No other node needs to be online.

        Args:
            skip_drain: Do not wait for the replicas to move to other nodes.
            force: Leave even if this member is the only administrator.
        """
        await self._call("POST", "leave", types.Done, types.LeaveRequest(now, anyway))

    async def shut_down(self, *, keep_replicas: bool = False) -> None:
        """Stop the local node until the next `colla up`.

        Its replicas stop too, unless `keep_replicas` is true.
        """
        await self._call("POST", "shutdown", types.Done, types.ShutDownRequest(keep_replicas))

    async def environments(self) -> tuple[types.EnvironmentReport, ...]:
        """Return the execution environments that this node contributes or has attached, with their status."""
        return await self._call("GET", "environments", tuple[types.EnvironmentReport, ...])

    async def attach(self, command: Sequence[str]) -> types.EnvironmentReport:
        """Add the custom execution environment that `command` starts, and offer it to the group from
        now on.
        """
        request = types.AttachRequest(tuple(command))
        return await self._call(
            "POST", "environments", types.EnvironmentReport, request, timeout_s=ATTACH_TIMEOUT_S
        )

    async def detach(self, kind: str) -> None:
        """Stop offering the execution environment `kind`, and forget the command that starts it."""
        await self._call("DELETE", f"environments/{_quoted(kind)}", types.Done)


class Subscription:
    """A durable subscription to group events, created by `Client.subscribe`.

    Events from the same publisher arrive in order. For example:

        async with client.subscribe("bookkeeping", ["shop.orders"]) as events:
            async for event in events:
                book(event.data)

    Each event is delivered once unless the consumer fails. An event counts as processed when the loop
    requests the next one, or when the block ends without an exception. After an exception or a crash, the
    current event and at most `ACK_EVERY_EVENTS` earlier ones are delivered again.
    """

    def __init__(self, client: Client, name: str, topics: Sequence[str], past: bool) -> None:
        self._client = client
        self._name = name
        self._topics = tuple(topics)
        self._past = past
        self._given = 0
        self._told = 0
        self._untold = 0

    async def __aenter__(self) -> Subscription:
        """Register the subscriber if it is new, so that it receives every event published from now on."""
        report = await self._client.events(
            subscriber=self._name, topics=self._topics, past=self._past, limit=1
        )
        if not report.events:
            await self._client.taken(self._name, report.place)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            await self._tell(self._given)

    async def __aiter__(self) -> AsyncIterator[types.EventReport]:
        lines = self._client.follow_events(subscriber=self._name, topics=self._topics, past=self._past)
        async for event in lines:
            if self._untold >= TAKEN_EVERY:
                await self._tell(self._given)
            self._given = event.place
            self._untold += 1
            yield event

    async def _tell(self, place: int) -> None:
        if place > self._told:
            await self._client.taken(self._name, place)
            self._told, self._untold = place, 0


async def _body(reader: asyncio.StreamReader, head: HttpResponseHead) -> AsyncIterator[bytes]:
    """Yield a response body that has a length or is chunked. Raises `EOFError` if it ends early."""
    length = next((value for name, value in head.headers if name.lower() == "content-length"), None)
    if length is not None:
        yield await reader.readexactly(int(length))
        return
    while size := int(await reader.readuntil(b"\r\n"), 16):
        yield (await reader.readexactly(size + 2))[:-2]


def _quoted(name: str) -> str:
    """Percent-encode `name` for use as one segment of a URL path."""
    return quote(name, safe="")


def _query(**values: Any) -> dict[str, str]:
    """Return query parameters for the values that are not empty, zero or false. True becomes `true`."""
    return {
        name: str(value).lower() if isinstance(value, bool) else str(value)
        for name, value in values.items()
        if value not in ("", 0, False)
    }


def _absolute(path: Path) -> str:
    # The node has another working directory. Symlinks are not resolved, because the caller may mean the link
    # itself.
    return str(path.absolute())


def _not_running() -> CollaError:
    return CollaError(
        "not_running", "colla is not running for this group on this machine.", "Start it with `colla up`."
    )


@contextlib.contextmanager
def _short_path(path: Path) -> Iterator[str]:
    """Yield a path to the socket that fits the length limit, using a temporary symlink if necessary."""
    if len(os.fsencode(path)) < SOCKET_PATH_BYTES_MAX:
        yield str(path)
        return
    import tempfile

    with tempfile.TemporaryDirectory(prefix="colla-") as short:
        link = Path(short) / "f"
        link.symlink_to(path.parent.absolute(), target_is_directory=True)
        yield str(link / path.name)
