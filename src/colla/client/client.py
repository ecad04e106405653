"""`colla.Client`: this computer's node, asked over the Unix socket in the group's folder.

Each request has a connection of its own. The token beside the socket proves that the caller may read that folder. Errors are
`CollaError`s with the API's code, message and hint. HTTP is spoken here by hand: only our own node answers, and a library for all
that servers may do takes longer to import than most commands take.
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
"""A subscription tells the node so often, at least, up to where it is: after a crash no more come a second time."""
SOCKET_PATH_BYTES_MAX = 100
"""macOS allows 104, Linux 108."""


class Client:
    """A connection to this computer's node in one group. Use it as an asynchronous context manager."""

    def __init__(self, folder: Path) -> None:
        """`folder` is the group's folder on this computer (`colla.client.home.find_group`)."""
        self.folder = folder
        self._stack = contextlib.ExitStack()
        self._socket = self._token = ""
        self._connections: dict[asyncio.StreamWriter, None] = {}

    async def __aenter__(self) -> Client:
        """Raises `CollaError("not_running")` when no node serves this folder."""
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
        """One request and its answer, which must be of `kind`. Raises the API's `CollaError`."""
        try:
            async with asyncio.timeout(timeout_s):
                raw = b"".join([piece async for piece in self._ask(method, path, body, query)])
        except TimeoutError:
            raise CollaError(
                "timeout", "colla did not answer in time.", "Look at its log with `colla node logs`."
            ) from None
        return decode_public(raw, kind)

    async def _lines(
        self, method: str, path: str, kind: type[T], body: Any = None, *, query: dict[str, str] | None = None
    ) -> AsyncIterator[T]:
        """A stream of values, one per line, until the caller or the node ends it."""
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
        """The body of the answer, piece by piece. Raises the API's `CollaError`, and `not_running` when the node breaks off."""
        if not self._socket:
            raise CollaError(
                "closed", "The client is not open.", "Use `async with Client(folder) as client`."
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

    # -- the group: who belongs, who is here, who may come

    async def status(self) -> types.StatusReport:
        """The group at a glance."""
        return await self._call("GET", "status", types.StatusReport)

    async def members(self) -> tuple[types.MemberReport, ...]:
        """All members."""
        return await self._call("GET", "members", tuple[types.MemberReport, ...])

    async def computers(self) -> tuple[types.ComputerReport, ...]:
        """All nodes of the group."""
        return await self._call("GET", "nodes", tuple[types.ComputerReport, ...])

    async def invite(self, request: types.InviteRequest) -> types.InviteAnswer:
        """Issue a ticket."""
        return await self._call("POST", "invites", types.InviteAnswer, request)

    async def former_members(self) -> tuple[types.FormerMemberReport, ...]:
        """Who was removed or left."""
        return await self._call("GET", "members/former", tuple[types.FormerMemberReport, ...])

    async def give_pass(self, request: types.PassRequest) -> types.PassAnswer:
        """Let a phone or a visitor use services in this member's name. Raises `CollaError` (`bad_token`, `not_found`…)."""
        return await self._call("POST", "tokens", types.PassAnswer, request)

    async def passes(self) -> tuple[types.PassReport, ...]:
        """All passes that were given in the group, oldest first."""
        return await self._call("GET", "tokens", tuple[types.PassReport, ...])

    async def revoke_pass(self, which: str) -> types.PassRevokedAnswer:
        """End a pass, named by its id or, one's own, by its name. Raises `CollaError` (`not_found`, `not_allowed`…)."""
        return await self._call("DELETE", f"tokens/{_quoted(which)}", types.PassRevokedAnswer)

    async def audit(self) -> tuple[types.AuditLine, ...]:
        """Who was let in by whom, roles, removals, passes, commands beside replicas and keys given, oldest first."""
        return await self._call("GET", "audit", tuple[types.AuditLine, ...])

    async def give_role(self, member: str, role: str) -> types.ChangedAnswer:
        """Let the member be administrator, member or guest. Raises `CollaError` (`not_allowed`, `last_administrator`…)."""
        path = f"members/{_quoted(member)}/role"
        return await self._call("POST", path, types.ChangedAnswer, types.RoleRequest(role))

    async def rename_member(self, member: str, name: str) -> types.ChangedAnswer:
        """Call a member otherwise. Raises `CollaError` (`not_allowed`, `bad_name`, `name_taken`…)."""
        path = f"members/{_quoted(member)}/name"
        return await self._call("POST", path, types.ChangedAnswer, types.NameRequest(name))

    async def invited_by(self, member: str) -> tuple[types.MemberReport, ...]:
        """Whom a member invited, whom those did, and so on. Raises `CollaError` (`not_found`)."""
        return await self._call("GET", f"members/{_quoted(member)}/invited", tuple[types.MemberReport, ...])

    async def remove_member(
        self, member: str, reason: str = "", *, with_invited: bool = False
    ) -> types.ChangedAnswer:
        """Remove a member for good, perhaps with all `invited_by` it. Raises `CollaError` (`not_allowed`, `last_administrator`…)."""
        query = {"reason": reason, "with_invited": "true" if with_invited else "false"}
        return await self._call("DELETE", f"members/{_quoted(member)}", types.ChangedAnswer, query=query)

    async def rename_computer(self, computer: str, name: str) -> types.ChangedAnswer:
        """Call a computer otherwise. Raises `CollaError` (`not_allowed`, `bad_name`, `name_taken`…)."""
        path = f"nodes/{_quoted(computer)}/name"
        return await self._call("POST", path, types.ChangedAnswer, types.NameRequest(name))

    async def retire_computer(self, computer: str, reason: str = "") -> types.ChangedAnswer:
        """Take a computer out for good. Raises `CollaError` (`not_allowed`, `last_administrator`…)."""
        path = f"nodes/{_quoted(computer)}"
        return await self._call("DELETE", path, types.ChangedAnswer, query={"reason": reason})

    async def tickets(self) -> tuple[types.TicketReport, ...]:
        """All tickets that the group knows."""
        return await self._call("GET", "invites", tuple[types.TicketReport, ...])

    async def revoke_ticket(self, ticket: str) -> types.ChangedAnswer:
        """Let a ticket, named by (the beginning of) its id, admit nobody any more."""
        return await self._call("DELETE", f"invites/{_quoted(ticket)}", types.ChangedAnswer)

    async def rename_service(self, service: str, name: str) -> types.ChangedAnswer:
        """Call a service otherwise; it stays the same service, and its replicas start anew one after the other.

        Raises `CollaError` (`not_owner`, `bad_name`, `name_taken`, `no_change`…).
        """
        path = f"services/{_quoted(service)}/name"
        return await self._call("POST", path, types.ChangedAnswer, types.NameRequest(name))

    async def adopt(self, service: str, member: str = "") -> types.ChangedAnswer:
        """Take a service over, or give it to another member. Raises `CollaError` (`not_owner`, `not_found`)."""
        path = f"services/{_quoted(service)}/owner"
        return await self._call("POST", path, types.ChangedAnswer, types.OwnerRequest(member))

    async def runs_on(self, service: str, who: Sequence[str]) -> types.WrittenAnswer:
        """Let only these run the service (`types.RunsOnRequest`). Raises `CollaError` (`not_owner`, `not_found`, `bad_runs_on`)."""
        path = f"services/{_quoted(service)}/runs-on"
        return await self._call("POST", path, types.WrittenAnswer, types.RunsOnRequest(tuple(who)))

    async def delegate(self, service: str, members: Sequence[str]) -> types.ChangedAnswer:
        """Let these members change the service too. Raises `CollaError` (`not_owner`, `not_found`)."""
        path = f"services/{_quoted(service)}/delegates"
        return await self._call("POST", path, types.ChangedAnswer, types.DelegatesRequest(tuple(members)))

    # -- services

    async def services(self) -> tuple[types.ServiceReport, ...]:
        """All existing services."""
        return await self._call("GET", "services", tuple[types.ServiceReport, ...])

    async def service(self, name: str) -> types.ServiceReport:
        """One service with fresh locations. Raises `CollaError("not_found")`."""
        return await self._call("GET", f"services/{_quoted(name)}", types.ServiceReport)

    async def why(self, name: str, *, advice: bool = False) -> types.WhyReport:
        """Why the replicas of the service run where they run. For `advice` its front page is looked at."""
        query = {"advice": "true"} if advice else None
        return await self._call("GET", f"services/{_quoted(name)}/why", types.WhyReport, query=query)

    async def check_room(self, request: types.RoomRequest) -> None:
        """Raises `CollaError("no_capacity")`, with each computer's reason, if none that is here would take the service."""
        await self._call("POST", "placement-check", types.Done, request)

    async def what_if(self, computer: str) -> tuple[types.ForecastReport, ...]:
        """What would become of the services on a computer if it died now."""
        return await self._call("GET", f"nodes/{_quoted(computer)}/what-if", tuple[types.ForecastReport, ...])

    def logs(
        self, name: str, lines: int = 200, *, follow: bool = False
    ) -> AsyncIterator[types.LogLineReport]:
        """What all replicas wrote: the newest `lines` in the order of time, then with `follow` those to come."""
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
        """What a command writes that runs beside a replica, on the computer called `node` or any; leaving ends it."""
        body = types.ExecCommand(command, node, timeout_s, container)
        return self._lines("POST", f"services/{_quoted(name)}/exec", types.ExecOutputReport, body)

    async def stats(self, name: str) -> tuple[types.ReplicaStatsReport, ...]:
        """What each replica uses now."""
        return await self._call(
            "GET", f"services/{_quoted(name)}/stats", tuple[types.ReplicaStatsReport, ...]
        )

    async def deploy(self, request: types.DeployRequest) -> types.WrittenAnswer:
        """Create or modify a service; the object must have been put before."""
        return await self._call("POST", "services", types.WrittenAnswer, request)

    async def activate(self, name: str) -> types.WrittenAnswer:
        """Let the group keep replicas of the service running."""
        return await self._call("POST", f"services/{_quoted(name)}/activate", types.WrittenAnswer)

    async def deactivate(self, name: str) -> types.WrittenAnswer:
        """Stop all replicas; the service goes on existing."""
        return await self._call("POST", f"services/{_quoted(name)}/deactivate", types.WrittenAnswer)

    async def restart(self, name: str) -> types.WrittenAnswer:
        """Replace the replicas one by one without changing the service.

        Raises:
            CollaError: `not_found`, or `not_owner` if this member may not change the service.
        """
        return await self._call("POST", f"services/{_quoted(name)}/restart", types.WrittenAnswer)

    async def scale(self, name: str, replicas: int) -> types.WrittenAnswer:
        """Ask for another number of replicas."""
        return await self._call(
            "POST", f"services/{_quoted(name)}/scale", types.WrittenAnswer, types.ScaleRequest(replicas)
        )

    async def eliminate(self, name: str, *, erase: bool = False) -> types.WrittenAnswer:
        """Remove the service for good. One that keeps data lies in the bin first, unless `erase`; `activate` brings it back."""
        return await self._call(
            "DELETE", f"services/{_quoted(name)}", types.WrittenAnswer, query=_query(purge=erase)
        )

    async def entrance(self, name: str) -> types.EntranceReport:
        """An address that lets a browser in which does not run as the member. Raises `CollaError("not_found")`."""
        return await self._call("POST", f"services/{_quoted(name)}/login-link", types.EntranceReport)

    async def page_entrance(self) -> types.EntranceReport:
        """The same for the group's page."""
        return await self._call("POST", "dashboard/login-link", types.EntranceReport)

    async def code(self, text: str) -> types.CodeReport:
        """A text as a QR code. Raises `CollaError("too_long")`."""
        return await self._call("POST", "qr", types.CodeReport, types.CodeRequest(text))

    async def forward(self, name: str, port: int = 0, to: str = "") -> types.ForwardAnswer:
        """Open a local port to live replicas of the service, or `to` one of its containers' ports: `[CONTAINER:]PORT[/udp]`."""
        return await self._call("POST", "forwards", types.ForwardAnswer, types.ForwardRequest(name, port, to))

    async def close_forward(self, port: int | str) -> None:
        """Close a local port that `forward` opened; one for UDP as `8000udp`."""
        await self._call("DELETE", f"forwards/{port}", types.Done)

    async def secrets(self, service: str) -> tuple[types.SecretReport, ...]:
        """The secrets of a service that are set or needed. Raises `CollaError("not_found")`."""
        return await self._call("GET", f"services/{_quoted(service)}/secrets", tuple[types.SecretReport, ...])

    async def secret_values(self, service: str) -> dict[str, str]:
        """The secrets of an own service that this computer can read. Raises `CollaError` (`not_found`, `not_owner`)."""
        path = f"services/{_quoted(service)}/secret-values"
        return (await self._call("POST", path, types.SecretValues)).secrets

    async def set_secrets(self, service: str, secrets: Mapping[str, str]) -> types.WrittenAnswer:
        """Give secrets of a service new values; its replicas are replaced by ones that have them."""
        path = f"services/{_quoted(service)}/secrets"
        return await self._call("POST", path, types.WrittenAnswer, types.SecretsRequest(dict(secrets)))

    async def remove_secret(self, service: str, name: str) -> types.WrittenAnswer:
        """Take a secret away. Raises `CollaError("not_found")` when there is none of that name."""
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
        """Store a folder or file, with copies on repository agents; with `name` as one of the group's files.

        `sealed_for`: only these members can read it (an empty tuple: only members). `replace`: also another member's
        name. `expected`: only if the name leads to this object now ("": to nothing). `transfer`: see `transfers`.
        Interrupted, the same put goes on where it stopped. Raises `CollaError`.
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
        """Write what the name leads to (or `version`, an object's id) to the new file or folder `target`.

        Interrupted, the same get goes on where it stopped. Raises `CollaError`: `not_found`, `target_exists`,
        `not_recipient`, `fetch_failed`, …
        """
        request = types.GetRequest(name, _absolute(target), version, replace, transfer)
        return await self._call("POST", "objects/get", types.GetAnswer, request, timeout_s=TRANSFER_TIMEOUT_S)

    async def objects(
        self, prefix: str = "", *, after: str = "", limit: int = types.LISTED_MAX
    ) -> tuple[types.ObjectReport, ...]:
        """Named objects that begin with `prefix`, behind the name `after`, `limit` at most, in order."""
        query = {"prefix": prefix, "after": after, "limit": str(limit)}
        return await self._call("GET", "objects", tuple[types.ObjectReport, ...], query=query)

    async def all_objects(self, prefix: str = "") -> AsyncIterator[types.ObjectReport]:
        """All named objects that begin with `prefix`, however many."""
        after = ""
        while True:
            page = await self.objects(prefix, after=after)
            for report in page:
                yield report
            if len(page) < types.LISTED_MAX:
                return
            after = page[-1].name

    async def object_versions(self, name: str) -> tuple[types.VersionReport, ...]:
        """The current version of a name, concurrent ones that lost, earlier ones. Raises `CollaError("not_found")`."""
        return await self._call(
            "GET", "objects/versions", tuple[types.VersionReport, ...], query={"name": name}
        )

    async def remove_object(
        self, name: str, *, replace: bool = False, expected: str | None = None
    ) -> types.NamedAnswer:
        """Remove a name; `replace` and `expected` as in `put`. Raises `CollaError`."""
        query = {"name": name, "replace": "true" if replace else "false"}
        if expected is not None:
            query["expected"] = expected
        return await self._call("DELETE", "objects", types.NamedAnswer, query=query)

    async def share_object(self, name: str, members: tuple[str, ...] = ()) -> types.NamedAnswer:
        """Let these members as well (none: the whole group) read a sealed object. Raises `CollaError`."""
        return await self._call("POST", "objects/share", types.NamedAnswer, types.ShareRequest(name, members))

    async def check_objects(self, transfer: str = "") -> types.CheckAnswer:
        """Read everything that is stored on this computer now; damage is mended from other computers."""
        request = types.CheckRequest(transfer)
        return await self._call(
            "POST", "objects/check", types.CheckAnswer, request, timeout_s=TRANSFER_TIMEOUT_S
        )

    async def transfers(self) -> tuple[types.TransferReport, ...]:
        """Puts, gets and checks under way on this computer."""
        return await self._call("GET", "transfers", tuple[types.TransferReport, ...])

    async def stop_transfer(self, transfer: str) -> None:
        """Stop a transfer; asked for again, it goes on where it stopped. Raises `CollaError("not_found")`."""
        await self._call("DELETE", f"transfers/{_quoted(transfer)}", dict[str, str])

    # -- what services keep

    async def data(self, name: str) -> types.DataReport:
        """Where its data are, its history and branches. Raises `CollaError` (`not_found`, `no_volume`)."""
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
        """Let it go on from that cut or branch. Raises `CollaError` (`not_found`, `not_allowed`, `no_primary`…)."""
        path = f"services/{_quoted(name)}/volume/restore"
        body = types.RestoreRequest(state)
        return await self._call("POST", path, types.RestoredAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def import_data(self, name: str, archive: Path) -> types.RestoredAnswer:
        """Let it go on from a tar, with the secrets in it. Raises as `restore_data`, and `bad_archive`."""
        path = f"services/{_quoted(name)}/volume/import"
        body = types.ImportRequest(_absolute(archive))
        return await self._call("POST", path, types.RestoredAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def export_data(self, name: str, target: Path, state: str = "") -> types.ExportedAnswer:
        """Write its data, or that cut or branch, and its secrets to a new tar. Raises `CollaError` (`target_exists`…)."""
        path = f"services/{_quoted(name)}/volume/export"
        body = types.ExportRequest(_absolute(target), state)
        return await self._call("POST", path, types.ExportedAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def open_data(self, name: str, state: str, called: str = "") -> types.WrittenAnswer:
        """Run that cut or branch beside it, as a new service. Raises as `restore_data`."""
        path = f"services/{_quoted(name)}/volume/clone"
        body = types.OpenRequest(state, called)
        return await self._call("POST", path, types.WrittenAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def drop_data(self, name: str, state: str) -> None:
        """Delete that cut or branch for good. Raises `CollaError` (`not_found`, `not_allowed`)."""
        await self._call("DELETE", f"services/{_quoted(name)}/snapshots/{_quoted(state)}", types.Done)

    async def take_over(self, name: str, computer: str) -> types.WrittenAnswer:
        """Let it go on from what that computer has, without the seats that are away. Raises `CollaError` (`failover_not_needed`…)."""
        path = f"services/{_quoted(name)}/volume/failover"
        return await self._call("POST", path, types.WrittenAnswer, types.TakeOverRequest(computer))

    async def rollback(self, name: str, *, data: bool = False) -> types.RolledBackAnswer:
        """Bring back the version before the last update, perhaps with its data. Raises `CollaError` (`no_version`, `no_snapshot`…)."""
        path = f"services/{_quoted(name)}/rollback"
        body = types.RollbackRequest(data)
        return await self._call("POST", path, types.RolledBackAnswer, body, timeout_s=TRANSFER_TIMEOUT_S)

    async def binned(self) -> tuple[types.BinnedReport, ...]:
        """The removed services whose data are still kept."""
        return await self._call("GET", "trash", tuple[types.BinnedReport, ...])

    # -- messages, events and presence

    async def send(
        self, text: str, to: Sequence[str] = (), *, to_all: bool = False, reply_to: str = ""
    ) -> types.SendAnswer:
        """Send a text to members, by name or id: at once to those here, to the others when they return."""
        request = types.SendRequest(text, tuple(to), to_all, reply_to)
        return await self._call("POST", "messages", types.SendAnswer, request)

    async def messages(
        self, *, after: int = 0, sent: bool = False, unread: bool = False, limit: int = 64
    ) -> types.MessagesReport:
        """The messages of this member behind a place, oldest first: those that came, or those that were sent."""
        query = _query(after=after, sent=sent, unread=unread, limit=limit)
        return await self._call("GET", "messages", types.MessagesReport, query=query)

    def follow_messages(self, *, after: int = 0, unread: bool = False) -> AsyncIterator[types.MessageReport]:
        """The messages to this member behind a place, then each new one as it comes."""
        query = _query(after=after, unread=unread)
        return self._lines("GET", "messages/follow", types.MessageReport, query=query)

    async def mark_read(self, messages: Sequence[str]) -> int:
        """These messages were read; returns how many were not before. Their authors are told."""
        request = types.MarkReadRequest(tuple(messages))
        return (await self._call("POST", "messages/read", types.MarkReadAnswer, request)).count

    async def publish(self, topic: str, data: Any = None) -> types.PublishAnswer:
        """Publish an event: any value that JSON can hold, under a topic such as `shop.orders`."""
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
        """Events behind a place, or behind where a subscriber is, oldest first; of these topics, or of all."""
        query = _query(after=after, topics=",".join(topics), subscriber=subscriber, past=past, limit=limit)
        return await self._call("GET", "events", types.EventsReport, query=query)

    def follow_events(
        self, *, after: int = 0, topics: Sequence[str] = (), subscriber: str = "", past: bool = False
    ) -> AsyncIterator[types.EventReport]:
        """Events behind a place, or behind where a subscriber is, then each new one. The cursor is not moved."""
        query = _query(after=after, topics=",".join(topics), subscriber=subscriber, past=past)
        return self._lines("GET", "events/follow", types.EventReport, query=query)

    def subscribe(self, name: str, topics: Sequence[str] = (), *, past: bool = False) -> Subscription:
        """Follow events as the subscriber `name`, from where it was: `async with client.subscribe("shop") as events`.

        A new subscriber begins now, or with `past` with all that is kept.
        """
        return Subscription(self, name, topics, past)

    async def taken(self, subscriber: str, place: int) -> types.SubscriberReport:
        """The subscriber has taken all events up to that place. Raises `CollaError("not_found")`."""
        request = types.TakenRequest(place)
        return await self._call(
            "POST", f"subscribers/{_quoted(subscriber)}/ack", types.SubscriberReport, request
        )

    async def subscribers(self) -> tuple[types.SubscriberReport, ...]:
        """All subscribers on this computer."""
        return await self._call("GET", "subscribers", tuple[types.SubscriberReport, ...])

    async def forget_subscriber(self, name: str) -> types.SubscriberReport:
        """Drop a subscriber's cursor. Raises `CollaError("not_found")`."""
        return await self._call("DELETE", f"subscribers/{_quoted(name)}", types.SubscriberReport)

    async def presence(self) -> tuple[types.PresenceReport, ...]:
        """Who is here, since when and where, and who was here when; by name."""
        return await self._call("GET", "presence", tuple[types.PresenceReport, ...])

    def follow_presence(self) -> AsyncIterator[types.PresenceReport]:
        """Every member as it is now, then each one again when something about it changes."""
        return self._lines("GET", "presence/follow", types.PresenceReport)

    # -- this computer

    async def node(self) -> types.NodeReport:
        """This computer's node."""
        return await self._call("GET", "node", types.NodeReport)

    async def doctor(self) -> tuple[types.DoctorLine, ...]:
        """What the node sees of its own health and connections."""
        return await self._call("GET", "doctor", tuple[types.DoctorLine, ...])

    def notices(self) -> AsyncIterator[types.NoticeReport]:
        """What happens on this node, as it happens; the newest of the past come first."""
        return self._lines("GET", "node/events", types.NoticeReport)

    async def contribute(self, contribution: Contribution) -> types.ContributeAnswer:
        """Decide anew what this computer gives; takes effect at once."""
        return await self._call(
            "POST", "contribute", types.ContributeAnswer, types.ContributeRequest(contribution)
        )

    async def connect(self, address: str) -> None:
        """Try to reach a node of the group at this address."""
        await self._call("POST", "connect", types.Done, types.ConnectRequest(address))

    async def answer_line(self, line: str) -> types.AnswerLineAnswer:
        """Dial the joiner who sent this line back, until it has joined. Raises `CollaError` (`bad_connect_back_code`, `no_route`)."""
        return await self._call("POST", "connect-back", types.AnswerLineAnswer, types.AnswerLineRequest(line))

    async def leave(self, *, now: bool = False, anyway: bool = False) -> None:
        """Say goodbye and stop this node; its replicas stop too. Does not need any other node."""
        await self._call("POST", "leave", types.Done, types.LeaveRequest(now, anyway))

    async def shut_down(self, *, keep_replicas: bool = False) -> None:
        """Stop the node; it comes back with `colla up`. Replicas stop too unless they are to be kept."""
        await self._call("POST", "shutdown", types.Done, types.ShutDownRequest(keep_replicas))

    async def environments(self) -> tuple[types.EnvironmentReport, ...]:
        """All that this computer gives or has attached."""
        return await self._call("GET", "environments", tuple[types.EnvironmentReport, ...])

    async def attach(self, command: Sequence[str]) -> types.EnvironmentReport:
        """Attach the environment that the command starts, and give its kind from now on."""
        request = types.AttachRequest(tuple(command))
        return await self._call(
            "POST", "environments", types.EnvironmentReport, request, timeout_s=ATTACH_TIMEOUT_S
        )

    async def detach(self, kind: str) -> None:
        """Give the kind no longer, and forget its program."""
        await self._call("DELETE", f"environments/{_quoted(kind)}", types.Done)


class Subscription:
    """Events for one subscriber, each once, in each author's order. Made by `Client.subscribe`.

        async with client.subscribe("bookkeeping", ["shop.orders"]) as events:
            async for event in events:
                book(event.data)

    An event counts as taken when the loop asks for the next one, or leaves the block without an exception. After an
    exception or a crash the event that was being worked on, and at most a few before it, come again.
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
        """The subscriber exists from here on: what is published later waits for it."""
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
    """What follows the head, of a known length or in chunks. Raises `EOFError` when it ends early."""
    length = next((value for name, value in head.headers if name.lower() == "content-length"), None)
    if length is not None:
        yield await reader.readexactly(int(length))
        return
    while size := int(await reader.readuntil(b"\r\n"), 16):
        yield (await reader.readexactly(size + 2))[:-2]


def _quoted(name: str) -> str:
    """A name as one part of a path."""
    return quote(name, safe="")


def _query(**values: Any) -> dict[str, str]:
    """Only what is asked for; truth as JSON writes it."""
    return {
        name: str(value).lower() if isinstance(value, bool) else str(value)
        for name, value in values.items()
        if value not in ("", 0, False)
    }


def _absolute(path: Path) -> str:
    # The node has another working folder. A link at the end stays one: it names what is wanted.
    return str(path.absolute())


def _not_running() -> CollaError:
    return CollaError(
        "not_running", "colla does not run for this group on this computer.", "Start it with `colla up`."
    )


@contextlib.contextmanager
def _short_path(path: Path) -> Iterator[str]:
    """The path of a socket may have about 100 bytes: a longer one is reached through a link to its folder."""
    if len(os.fsencode(path)) < SOCKET_PATH_BYTES_MAX:
        yield str(path)
        return
    import tempfile

    with tempfile.TemporaryDirectory(prefix="colla-") as short:
        link = Path(short) / "f"
        link.symlink_to(path.parent.absolute(), target_is_directory=True)
        yield str(link / path.name)
