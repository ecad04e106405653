"""The steps that every deploy takes: check, stage, upload and publish.

The command line, deploy keys and the dashboard differ only in their `DeployDestination`. Nothing here waits
for replicas or undoes a failed update, because the group does that (decision 0110).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple, Protocol, TypeVar

from msgspec.structs import replace

from colla.api.members import NodeSummary
from colla.api.objects import ObjectPutResponse
from colla.api.services import DeployRequest, PlacementCheckRequest, ServiceChangeResponse
from colla.model.node_platform import NodePlatform
from colla.project.compose.project import ComposeProject, stage_project
from colla.project.deploy_plan import DeployPlan, StagedDirectory, stage_plan
from colla.project.service_platforms import list_group_platforms

Result_co = TypeVar("Result_co", covariant=True)


class DeployDestination(Protocol[Result_co]):
    """The way by which a deploy reaches the group."""

    async def check(self, plan: DeployPlan, staged: StagedDirectory | None) -> None:
        """Raise `CollaError` if the plan cannot work. This is called before staging, and again after it."""

    async def list_platforms(self, environment: str) -> Sequence[NodePlatform]:
        """Return the platforms of the nodes that offer an execution environment."""

    async def publish(self, plan: DeployPlan, directory: Path, report: Callable[[str], None]) -> Result_co:
        """Upload the files in `directory`, and make the plan the service's next version."""


async def deploy_project(
    project: DeployPlan | ComposeProject,
    destination: DeployDestination[Result_co],
    report: Callable[[str], None] = lambda text: None,
    on_staged: Callable[[StagedDirectory], None] = lambda staged: None,
    *,
    in_node: bool = False,
) -> Result_co:
    """Prepare a project's files, and publish it without waiting for its replicas.

    Args:
        report: Receives progress messages.
        on_staged: Receives all notes and warnings about the project, before its files are uploaded.
        in_node: Whether a node is deploying. It then runs no build command of the project, and stages in a
            thread. A command stages on its main thread, so that Ctrl-C interrupts a build.
    Raises:
        CollaError: Any error of `stage_project`, `stage_plan` or the destination.
    """
    plan = project if isinstance(project, DeployPlan) else project.plan
    await destination.check(plan, None)
    group, staging = await destination.list_platforms(plan.specification.environment), ExitStack()

    def stage() -> tuple[DeployPlan, StagedDirectory]:
        full = (
            project
            if isinstance(project, DeployPlan)
            else staging.enter_context(stage_project(project, report, group))
        )
        files = staging.enter_context(stage_plan(full, report, may_build=not in_node, group=group))
        return full.with_staged_files(files), replace(files, warnings=(*full.warnings, *files.warnings))

    try:
        plan, staged = await asyncio.to_thread(stage) if in_node else stage()
        on_staged(staged)
        await destination.check(plan, staged)
        report("uploading files")
        return await destination.publish(plan, staged.directory, report)
    finally:
        await asyncio.to_thread(staging.close)


class DeployApi(Protocol):
    """The methods of `Client` that a deploy needs. A node implements them for its own dashboard."""

    async def list_nodes(self) -> tuple[NodeSummary, ...]: ...
    async def check_placement(self, request: PlacementCheckRequest) -> None: ...
    async def put_object(self, path: Path) -> ObjectPutResponse: ...
    async def deploy(self, request: DeployRequest) -> ServiceChangeResponse: ...


class PublishedVersion(NamedTuple):
    """What a member's deploy has changed, and how its files are stored."""

    change: ServiceChangeResponse
    stored: ObjectPutResponse


class MemberDestination:
    """Deploys through a member's node.

    Args:
        secrets: The secrets to set with the new version, as name -> value.
        needs_capacity: Whether to refuse a deploy that no online node could run.
    """

    def __init__(self, api: DeployApi, secrets: Mapping[str, str], *, needs_capacity: bool = True) -> None:
        self._api, self._secrets, self._needs_capacity = api, secrets, needs_capacity

    async def check(self, plan: DeployPlan, staged: StagedDirectory | None) -> None:
        if self._needs_capacity:
            size_bytes = await asyncio.to_thread(staged.measure_size_bytes) if staged else 0
            await self._api.check_placement(PlacementCheckRequest(plan.specification, size_bytes))

    async def list_platforms(self, environment: str) -> Sequence[NodePlatform]:
        return list_group_platforms(await self._api.list_nodes(), environment)

    async def publish(
        self, plan: DeployPlan, directory: Path, report: Callable[[str], None]
    ) -> PublishedVersion:
        stored = await self._api.put_object(directory)
        report("publishing the new version")
        request = replace(plan.build_request(stored.object, stored.size_bytes), secrets=dict(self._secrets))
        return PublishedVersion(await self._api.deploy(request), stored)
