"""Apps of the shelf and dropped Compose files, installed for the group's page as `colla app install` would.

Invariants: catalogues come by their address, never by a path of this computer; the page is shown the passwords that were generated for it
just now, and no others.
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
"""Each takes one of the node's few threads for as long as its images come."""


class Installed(msgspec.Struct, frozen=True):
    """What the page is told."""

    name: str
    generated: dict[str, str]
    notes: tuple[str, ...]


def said_by(body: types.DroppedRequest) -> Said:
    """What the page's form says."""
    return Said(
        name=name_like(body.name) or None,
        env=body.values,
        internet=body.internet or None,
        memory_bytes=body.memory_bytes,
    )


class Installing:
    """For one node's page."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._shelf = Shelf(node.folder.parent)
        self._doing: dict[str, str] = {}

    async def answer(self, method: str, parts: list[str], raw: bytes) -> object:
        """What is asked below `app-catalog/`. Raises `CollaError`."""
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
                        "That is no address.",
                        "It begins with https://. `colla app catalog add` takes files too.",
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
                raise CollaError("not_found", "The page cannot ask for this.")

    async def install(self, path: Path, known: Circumstances, *, replacing: bool) -> Installed:
        """Deploy a Compose file under the name that is said. Raises `CollaError`: `name_taken`, `busy`, `no_capacity`, and as the reader."""
        name = known.said.name or ""
        if name in self._doing or len(self._doing) >= AT_ONCE_MAX:
            raise CollaError(
                "busy", f"{', '.join(self._doing)} is being installed.", "Wait until that is done."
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
            text = f"There is something called {name} already."
            raise CollaError("name_taken", text, "Choose another name, or put this in its place.")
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
