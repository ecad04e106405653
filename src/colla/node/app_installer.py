"""Installation of catalog apps and uploaded Compose files from the dashboard, like `colla app install`.

Invariants: catalogs are added only by URL, never by a local path. The dashboard receives only the passwords
that were generated for its current request.
"""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from colla.client import types
from colla.client.compose.project import Project, read_compose, room_bytes, staged_project
from colla.client.compose.reading import Circumstances
from colla.client.deploying import Said, name_like
from colla.client.shelf import Shelf, find_app, is_address, unpacked
from colla.core.services.requests import SetActive, SetSecrets
from colla.model.errors import CollaError
from colla.model.ids import ServiceId
from colla.model.service import Hidden
from colla.node.api.members import computer_reports
from colla.node.api.routes import Call, NodeParts
from colla.node.api.services import check_room, deploy
from colla.node.files import PutOrder, is_left_out

AT_ONCE_MAX: Final = 3
"""Each installation occupies one of the node's few threads while it downloads images."""


class Installed(msgspec.Struct, frozen=True):
    """The result of an installation: the service name, generated passwords and notes for the user."""

    name: str
    generated: dict[str, str]
    notes: tuple[str, ...]


def said_by(body: types.DroppedRequest) -> Said:
    """Convert the dashboard's deploy form into deploy options."""
    return Said(
        name=name_like(body.name) or None,
        env=body.values,
        internet=body.internet or None,
        memory_bytes=body.memory_bytes,
    )


class Installing:
    """Installs apps for the dashboard of one node and tracks their progress."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._shelf = Shelf(node.folder.parent)
        self._doing: dict[str, str] = {}

    async def answer(self, method: str, parts: list[str], raw: bytes) -> object:
        """Handle a dashboard request below `/api/app-catalog/` and return a JSON-encodable result.

        Args:
            parts: The path segments after `app-catalog/`.
        Raises:
            CollaError: `not_found` for an unknown path, `bad_request`, or any error of `install`.
        """
        match method, parts:
            case "GET", ["progress"]:
                return dict(self._doing)
            case "GET", ["apps"]:
                return [replace(one, compose="") for one in await asyncio.to_thread(self._shelf.apps)]
            case "POST", ["sources"]:
                source = msgspec.json.decode(raw, type=str)
                if not is_address(source):
                    raise CollaError(
                        "bad_request",
                        "The catalog source is not a URL.",
                        "It must start with https://. To add a local file, use `colla app catalog add`.",
                    )
                await asyncio.to_thread(self._shelf.add, source)
                return types.Done()
            case "POST", ["apps", name]:
                body = msgspec.json.decode(raw, type=types.DroppedRequest)
                with unpacked(find_app(await asyncio.to_thread(self._shelf.apps), name), said_by(body)) as (
                    path,
                    known,
                ):
                    return await self.install(path, known, replacing=body.replace)
            case _:
                raise CollaError("not_found", "The dashboard API has no such route.")

    async def install(self, path: Path, known: Circumstances, *, replacing: bool) -> Installed:
        """Deploy the Compose file at `path` under the name given in the deploy options.

        Args:
            replacing: Whether an existing service of that name may be replaced.
        Raises:
            CollaError: `name_taken`, `busy`, `no_capacity`, or any error of `read_compose`.
        """
        name = known.said.name or ""
        if name in self._doing or len(self._doing) >= AT_ONCE_MAX:
            raise CollaError(
                "busy", f"Installation is already in progress for: {', '.join(self._doing)}.", "Wait for it to finish, then try again."
            )
        self._doing[name] = ""
        try:
            known = await self._with_group(name, known, replacing)
            project = await asyncio.to_thread(read_compose, path, known)
            await check_room(Call(self._node, types.RoomRequest(project.plan.specification), {}))
            return await self._deploy(name, project)
        finally:
            del self._doing[name]

    async def _with_group(self, name: str, known: Circumstances, replacing: bool) -> Circumstances:
        node, core = self._node, self._node.core
        room = room_bytes(await computer_reports(Call(node, None, {})))
        known = replace(known, gateway_port=int(node.gateway.address.rpartition(":")[2]), room_bytes=room)
        existing = core.catalogue.by_name(name)
        if existing is not None and not replacing:
            text = f"A service named {name} already exists."
            raise CollaError("name_taken", text, "Choose another name, or replace the existing service.")
        if existing is None or existing.owner != core.membership.owner_of(core.identity.node):
            return known
        values = {key: value.text for key, value in core.keyring.reveal(existing.id)}
        return replace(
            known,
            before=existing.specification.said,
            held={one.name: values.get(one.name) for one in existing.secrets},
        )

    async def _deploy(self, name: str, project: Project) -> Installed:
        staging = contextlib.ExitStack()
        try:
            plan = await asyncio.to_thread(
                staging.enter_context, staged_project(project, lambda line: self._doing.update({name: line}))
            )
            self._doing[name] = ""
            stored = (await self._node.files.put(PutOrder(plan.path, exclude=is_left_out))).stored
        finally:
            await asyncio.to_thread(staging.close)
        request = plan.request_for(stored.object.hex(), stored.content_bytes)
        call = Call(self._node, replace(request, activate=not project.secrets), {})
        written = await deploy(call)
        if project.secrets:
            service = ServiceId(bytes.fromhex(written.service))
            await call.ask(
                SetSecrets(
                    service, tuple((key, Hidden(value)) for key, value in sorted(project.secrets.items()))
                )
            )
            await call.ask(SetActive(service, True))
        return Installed(
            written.name,
            {key: project.secrets[key] for key in project.generated},
            (*plan.warnings, *project.notes),
        )
