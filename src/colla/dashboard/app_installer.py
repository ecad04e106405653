"""Installation of catalog apps and uploaded Compose files from the dashboard, like `colla app install`.

Invariants: catalogs are added only by URL, never by a local path. The dashboard receives only the passwords
that were generated for its current request.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from colla.api import types
from colla.client.app_catalog import AppCatalogStore, find_app, is_url, unpack_app
from colla.client.compose.context import ComposeInputs
from colla.client.compose.project import (
    ComposeProject,
    find_max_container_memory,
    read_compose,
    stage_project,
)
from colla.client.deploy_plan import DeployOptions, to_dns_label
from colla.client.limited_call import call_with_limits
from colla.client.redeploy import recall_compose_inputs
from colla.client.service_platforms import list_group_platforms
from colla.model.errors import CollaError
from colla.model.manifest import is_excluded
from colla.node.api.members import list_nodes
from colla.node.api.routes import ApiCall, NodeComponents
from colla.node.api.services import check_placement, deploy
from colla.node.object_service import PutOptions

CONCURRENT_INSTALLS_MAX: Final = 3
"""Each installation occupies one of the node's few threads while it downloads images."""


class AppInstallResult(msgspec.Struct, frozen=True):
    """The result of installing an app.

    Attributes:
        name: The name of the new service.
        generated: The passwords that were generated for it, by secret name.
        notes: Warnings and instructions for the user.
    """

    name: str
    generated: dict[str, str]
    notes: tuple[str, ...]


def deploy_options_from(body: types.DashboardDeployRequest) -> DeployOptions:
    """Convert the web dashboard's deploy form into the options that `colla deploy` would take as flags.

    The name is normalized to a valid DNS label, and the form's `values` become environment variables. An
    empty name and an unchecked Internet box are left unset, so that the defaults apply.
    """
    return DeployOptions(
        name=to_dns_label(body.name) or None,
        env=body.values,
        internet=body.internet or None,
        memory_bytes=body.memory_bytes,
        grants=body.grants,
    )


class AppInstaller:
    """Deploys apps from the web dashboard as services, and tracks the progress of each installation.

    An app is an uploaded Compose file or a template from an app catalog (a collection of such templates). At
    most `CONCURRENT_INSTALLS_MAX` installations run at the same time.
    """

    def __init__(self, node: NodeComponents) -> None:
        self._node = node
        self._app_catalog = AppCatalogStore(node.directory.parent)
        self._adding_catalog = asyncio.Lock()
        self._progress: dict[str, str] = {}

    async def handle_request(self, method: str, parts: list[str], raw_body: bytes) -> object:
        """Handle a web dashboard request below `/api/app-catalog/` and return a JSON-encodable result.

        An app catalog is a collection of installable Compose templates. `GET apps` lists the templates, `POST
        apps/NAME` installs one, `POST sources` adds a catalog by URL, and `GET progress` returns the latest
        progress line of each running installation.

        Args:
            parts: The URL path segments after `app-catalog/`.

        Raises:
            CollaError: `not_found` for an unknown URL path, `bad_request`, or any error of `install`.
        """
        match method, parts:
            case "GET", ["progress"]:
                return dict(self._progress)
            case "GET", ["apps"]:
                return [
                    replace(one, compose="") for one in await asyncio.to_thread(self._app_catalog.list_apps)
                ]
            case "POST", ["sources"]:
                source = msgspec.json.decode(raw_body, type=str)
                if not is_url(source):
                    raise CollaError(
                        "bad_request",
                        f"The catalog source is not a URL: {source!r}.",
                        "It must start with https://. To add a local file, use `colla app catalog add FILE`.",
                    )
                async with self._adding_catalog:
                    await asyncio.to_thread(self._app_catalog.add, source)
                return types.EmptyResponse()
            case "POST", ["apps", name]:
                body = msgspec.json.decode(raw_body, type=types.DashboardDeployRequest)
                with unpack_app(
                    find_app(await asyncio.to_thread(self._app_catalog.list_apps), name),
                    deploy_options_from(body),
                ) as (
                    path,
                    compose_context,
                ):
                    return await self.install(path, compose_context, replacing=body.replace)
            case _:
                raise CollaError(
                    "not_found",
                    "The dashboard API has no such route.",
                    "Reload the page, in case colla was upgraded.",
                )

    async def install(
        self, path: Path, compose_context: ComposeInputs, *, replacing: bool
    ) -> AppInstallResult:
        """Deploy the Compose file at `path` as a service, after checking that some node could run it.

        This downloads the container images, stores them in the group and sets the service's secrets. It
        returns without waiting for a replica to start.

        Args:
            compose_context: The deploy options, including the service's name, and other inputs for reading
                the file.
            replacing: Whether an existing service of that name may be replaced.

        Raises:
            CollaError: `busy` if this name or too many other apps are being installed, `name_taken`,
                `no_capacity`, or any error of `read_compose`.
        """
        name = compose_context.options.name or ""
        if name in self._progress or len(self._progress) >= CONCURRENT_INSTALLS_MAX:
            raise CollaError(
                "busy",
                f"Installation is already in progress for: {', '.join(self._progress)}.",
                f"At most {CONCURRENT_INSTALLS_MAX} apps can be installed at a time, each under a different "
                "name. Wait for one to finish, then try again.",
            )
        self._progress[name] = ""
        try:
            compose_context = await self._add_group_context(name, compose_context, replacing)
            project = await asyncio.to_thread(
                call_with_limits, partial(read_compose, path, compose_context), path.name
            )
            await check_placement(
                ApiCall(self._node, types.PlacementCheckRequest(project.plan.specification), {})
            )
            return await self._deploy(name, project)
        finally:
            del self._progress[name]

    async def _add_group_context(
        self, name: str, compose_context: ComposeInputs, replacing: bool
    ) -> ComposeInputs:
        node, core = self._node, self._node.core
        capacity_bytes = find_max_container_memory(await list_nodes(ApiCall(node, None, {})))
        compose_context = replace(
            compose_context,
            gateway_port=int(node.gateway.address.rpartition(":")[2]),
            max_node_memory_bytes=capacity_bytes,
        )
        existing = core.catalog.by_name(name)
        if existing is not None and not replacing:
            text = f"A service named {name} already exists."
            raise CollaError("name_taken", text, "Choose another name, or replace the existing service.")
        if existing is None or existing.owner != core.membership.owner_of(core.identity.node):
            return compose_context
        values = {key: value.text for key, value in core.keyring.decrypt_all(existing.id)}
        stored = {one.name: values.get(one.name) for one in existing.secrets}
        return recall_compose_inputs(compose_context, existing, stored)

    async def _deploy(self, name: str, project: ComposeProject) -> AppInstallResult:
        group = list_group_platforms(await list_nodes(ApiCall(self._node, None, {})), "container")
        staging = contextlib.ExitStack()
        try:
            plan = await asyncio.to_thread(
                staging.enter_context,
                stage_project(project, lambda line: self._progress.update({name: line}), group),
            )
            self._progress[name] = ""
            stored = (await self._node.files.put(PutOptions(plan.path, exclude=is_excluded))).stored
        finally:
            await asyncio.to_thread(staging.close)
        request = plan.build_request(stored.object.hex(), stored.content_bytes)
        written = await deploy(ApiCall(self._node, replace(request, secrets=project.secrets), {}))
        return AppInstallResult(
            written.name,
            {key: project.secrets[key] for key in project.generated},
            (*plan.warnings, *project.notes),
        )
