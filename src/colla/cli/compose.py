"""A Compose file on its way through a command: what the group holds of it, what the person is asked, what is said."""

from __future__ import annotations

import getpass
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from msgspec.structs import replace

from colla.cli.command import Here
from colla.cli.output import list_text, size_text
from colla.client.client import Client
from colla.client.compose.project import Project, project_name, read_compose, room_bytes, staged_project
from colla.client.compose.reading import Circumstances
from colla.client.deploying import DeployPlan
from colla.client.types import Question, RoomRequest
from colla.model.errors import CollaError

ASKED_MAX = 8
"""Where more variables than these may stay empty, they are options, and nobody is asked for each."""


@asynccontextmanager
async def composed(
    here: Here, client: Client, path: Path, known: Circumstances, *, waiting: bool
) -> AsyncIterator[tuple[DeployPlan, dict[str, str]]]:
    """The plan with its images, and the secrets to be set with it. Who is `waiting` for it to run hears of no room first.

    Raises `CollaError` as `read_compose` and `staged_project`."""
    if known.said.command or known.said.environment not in (None, "container"):
        text = "--command and --environment cannot be used with a Compose file, which defines both."
        raise CollaError("bad_option", text, "Remove these options.")
    known = await _with_group(client, project_name(path, known), known)
    project = read_compose(path, known)
    while here.out.can_ask and (answers := {one.name: _ask(here, one) for one in _to_ask(project, known)}):
        known = replace(known, said=replace(known.said, env=known.said.env | answers))
        project = read_compose(path, known)
    project.check_answered()
    _describe(here, project)
    if waiting:
        await client.check_room(RoomRequest(project.plan.specification))
    with ExitStack() as staging:
        with here.out.progress(f"{project.plan.specification.name}: fetching images") as progress:
            plan = staging.enter_context(staged_project(project, progress.update))
        for text in plan.warnings:
            here.out.warn(text)
        yield replace(plan, warnings=()), project.secrets


async def _with_group(client: Client, name: str, known: Circumstances) -> Circumstances:
    port = int((await client.node()).gateway.rpartition(":")[2])
    known = replace(known, gateway_port=port, room_bytes=room_bytes(await client.computers()))
    try:
        values = await client.secret_values(name)
    except CollaError as error:
        if error.code not in ("not_found", "not_owner"):
            raise
        return known
    held = {one.name: values.get(one.name) for one in await client.secrets(name) if one.is_set}
    return replace(known, held=held, before=(await client.service(name)).specification)


def _to_ask(project: Project, known: Circumstances) -> list[Question]:
    lacking = [one for one in project.questions if one.lacking and one.name not in known.said.env]
    few = known.before is None and not known.template and len(lacking) <= ASKED_MAX
    return [one for one in lacking if one.required or few]


def _ask(here: Here, question: Question) -> str:
    words = f"{question.name} ({question.about or ('required' if question.required else 'optional')})"
    while True:
        answer = (
            getpass.getpass(f"{words}: ", sys.stderr) if question.private else here.out.ask_text(words, "")
        )
        if answer or not question.required:
            return answer


def _describe(here: Here, project: Project) -> None:
    specification, out = project.plan.specification, here.out
    for note in project.notes:
        out.note(note)
    if empty := [one.name for one in project.questions if one.lacking]:
        more = f" and {len(empty) - ASKED_MAX} more" if len(empty) > ASKED_MAX else ""
        out.note(
            f"Variables without a value: {', '.join(empty[:ASKED_MAX])}{more}. Set them with --env NAME=VALUE."
        )
    if project.generated:
        out.note(
            f"Generated secrets: {list_text(project.generated)}. Read them with `colla secret show {specification.name}`."
        )
    if project.kept:
        out.note(f"Volume: {list_text(project.kept)}.")
    memory = size_text(specification.limits.memory_bytes)
    internet = "yes" if specification.outgoing else "no (allow it with --internet)"
    out.note(f"Memory limit: {memory} (change it with --memory). Internet access: {internet}.")
