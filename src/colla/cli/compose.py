"""A Compose file on its way through a command: what the group holds of it, what the person is asked, what is
said.
"""

from __future__ import annotations

import getpass
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from msgspec.structs import replace

from colla.api.types import AppVariable, PlacementCheckRequest
from colla.cli.command import Here
from colla.cli.output import list_text, size_text
from colla.client.client import Client
from colla.client.compose.context import ComposeInputs
from colla.client.compose.project import (
    ComposeProject,
    find_max_container_memory,
    read_compose,
    read_project_name,
    stage_project,
)
from colla.client.deploy_plan import DeployPlan
from colla.model.errors import CollaError

ASKED_MAX = 8
"""Where more variables than these may stay empty, they are options, and nobody is asked for each."""


@asynccontextmanager
async def composed(
    here: Here, client: Client, path: Path, known: ComposeInputs, *, waiting: bool
) -> AsyncIterator[tuple[DeployPlan, dict[str, str]]]:
    """The plan with its images, and the secrets to be set with it. Who is `waiting` for it to run hears of no
    room first.

    Raises `CollaError` as `read_compose` and `stage_project`."""
    if known.options.command or known.options.environment not in (None, "container"):
        text = "--command and --environment cannot be used with a Compose file, which defines both."
        raise CollaError("bad_option", text, "Remove these options.")
    known = await _with_group(client, read_project_name(path, known), known)
    project = read_compose(path, known)
    while here.out.can_ask and (answers := {one.name: _ask(here, one) for one in _to_ask(project, known)}):
        known = replace(known, options=replace(known.options, env=known.options.env | answers))
        project = read_compose(path, known)
    project.check_required_variables()
    _describe(here, project)
    if waiting:
        await client.check_placement(PlacementCheckRequest(project.plan.specification))
    with ExitStack() as staging:
        with here.out.progress(f"{project.plan.specification.name}: fetching images") as progress:
            plan = staging.enter_context(stage_project(project, progress.update))
        for text in plan.warnings:
            here.out.warn(text)
        yield replace(plan, warnings=()), project.secrets


async def _with_group(client: Client, name: str, known: ComposeInputs) -> ComposeInputs:
    port = int((await client.get_node()).gateway.rpartition(":")[2])
    known = replace(
        known, gateway_port=port, max_node_memory_bytes=find_max_container_memory(await client.list_nodes())
    )
    try:
        values = await client.get_secret_values(name)
    except CollaError as error:
        if error.code not in ("not_found", "not_owner"):
            raise
        return known
    held = {one.name: values.get(one.name) for one in await client.list_secrets(name) if one.is_set}
    return replace(known, stored_secrets=held, previous=(await client.get_service(name)).specification)


def _to_ask(project: ComposeProject, known: ComposeInputs) -> list[AppVariable]:
    lacking = [one for one in project.variables if one.no_default and one.name not in known.options.env]
    few = known.previous is None and not known.from_catalog and len(lacking) <= ASKED_MAX
    return [one for one in lacking if one.required or few]


def _ask(here: Here, question: AppVariable) -> str:
    words = f"{question.name} ({question.description or ('required' if question.required else 'optional')})"
    while True:
        answer = (
            getpass.getpass(f"{words}: ", sys.stderr) if question.secret else here.out.ask_text(words, "")
        )
        if answer or not question.required:
            return answer


def _describe(here: Here, project: ComposeProject) -> None:
    specification, out = project.plan.specification, here.out
    for note in project.notes:
        out.note(note)
    if empty := [one.name for one in project.variables if one.no_default]:
        more = f" and {len(empty) - ASKED_MAX} more" if len(empty) > ASKED_MAX else ""
        out.note(
            f"Variables without a value: {', '.join(empty[:ASKED_MAX])}{more}. Set them with "
            "--env NAME=VALUE."
        )
    if project.generated:
        out.note(
            f"Generated secrets: {list_text(project.generated)}. Read them with `colla secret show "
            f"{specification.name}`."
        )
    if project.volumes:
        out.note(f"Volume: {list_text(project.volumes)}.")
    memory = size_text(specification.limits.memory_bytes)
    internet = "yes" if specification.needs_egress else "no (allow it with --internet)"
    out.note(f"Memory limit: {memory} (change it with --memory). Internet access: {internet}.")
