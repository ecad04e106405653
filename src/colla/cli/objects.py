"""`colla object`: commands that store, retrieve and share files in the group's object store."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from colla.api.types import NamedObjectInfo, ObjectPutResponse, ObjectVersionInfo, TransferInfo
from colla.cli.command import Here, YesOption
from colla.cli.completion import complete_members
from colla.cli.output import Bar, count_text, list_text, moment_text, short_id, size_text, stored_on_text
from colla.client.client import Client
from colla.model.errors import CollaError

LOOK_S = 0.2
T = TypeVar("T")

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The object name, such as photos/2026.")]
ReplaceOption = Annotated[
    bool, typer.Option("--replace", help="Proceed even if the name belongs to another member.")
]


async def put(
    here: Here,
    path: Annotated[Path, typer.Argument(help="The file or directory.")],
    name: Annotated[
        str | None,
        typer.Argument(
            help="The object name. Default: the file name. If it ends with /, the file name is appended."
        ),
    ] = None,
    seal: Annotated[
        bool, typer.Option("--encrypt", help="Encrypt the object, so that only members can read it.")
    ] = False,
    sealed_for: Annotated[
        list[str] | None,
        typer.Option(
            "--recipient",
            metavar="MEMBER",
            help="Encrypt the object for you and this member only. Repeatable.",
            autocompletion=complete_members,
        ),
    ] = None,
    replace: ReplaceOption = False,
) -> None:
    """Store a file or directory in the group, with copies on up to three nodes.

    The command returns when the copies are on disk. If it is interrupted, run it again to resume. Data that
    the
    group already has is not sent or stored again.

    Examples:
        colla object put holiday.mp4
        colla object put photos/ albums/2026
        colla object put contract.pdf --recipient ben
    """
    if not path.exists():
        raise CollaError("directory_missing", f"{path} does not exist.", "Check the path.")
    chosen = _name_for(path, name)
    to = tuple(sealed_for or ()) if seal or sealed_for else None
    transfer = secrets.token_hex(8)
    async with here.client() as client:
        work = client.put_object(path, chosen, encrypted_for=to, replace=replace, transfer=transfer)
        answer = await _followed(here, client, transfer, f"storing {chosen}", work)
    if here.out.json:
        here.out.answer(answer)
        return
    _say_put(here, answer)


def _name_for(path: Path, name: str | None) -> str:
    own = path.resolve().name
    if name is None:
        return own
    return name + own if name.endswith("/") else name


def _say_put(here: Here, answer: ObjectPutResponse) -> None:
    files = count_text(answer.files, "file")
    text = f"{answer.name}: {size_text(answer.size_bytes)} in {files}, on {count_text(answer.copies, 'node')}"
    here.out.say(text)
    if answer.copies < answer.desired_copies:
        here.out.warn(
            f"Only {answer.copies} of {answer.desired_copies} copies are stored: {list_text(answer.reasons)}"
        )
    elif answer.desired_copies < 2:
        here.out.warn(
            "No other node stores objects, so this object is unavailable while this node is offline."
        )


async def get(
    here: Here,
    name: NameArgument,
    where: Annotated[
        Path | None,
        typer.Argument(
            metavar="DESTINATION",
            help="The path to create, or an existing directory. Default: the current one.",
        ),
    ] = None,
    version: Annotated[
        str | None,
        typer.Option("--version", metavar="ID", help="Get this version. `colla object inspect` lists them."),
    ] = None,
    replace: Annotated[bool, typer.Option("--replace", help="Overwrite the destination.")] = False,
) -> None:
    """Download a file or directory from the group, and verify it.

    The data comes from several nodes in parallel. If the command is interrupted, run it again to resume.

    Examples:
        colla object get holiday.mp4
        colla object get albums/2026 ~/Pictures
    """
    own = name.rstrip("/").rpartition("/")[2]
    target = Path(own) if where is None else where / own if where.is_dir() else where
    transfer = secrets.token_hex(8)
    async with here.client() as client:
        chosen = await _whole_id(client, name, version) if version else ""
        work = client.get_object(name, target, version=chosen, replace=replace, transfer=transfer)
        answer = await _followed(here, client, transfer, f"downloading {name}", work)
    if here.out.json:
        here.out.answer(answer)
    else:
        files = count_text(answer.files, "file")
        here.out.say(f"{target}: {size_text(answer.size_bytes)} in {files}, from {answer.owner}")


async def _whole_id(client: Client, name: str, beginning: str) -> str:
    found = {
        one.object for one in await client.list_object_versions(name) if one.object.startswith(beginning)
    }
    if len(found) != 1:
        raise CollaError(
            "not_found",
            f"{name} has no version {beginning}.",
            f"Run `colla object inspect {name}` to list its versions.",
        )
    return found.pop()


async def list_objects(
    here: Here,
    prefix: Annotated[str, typer.Argument(help="List only the names that start with this prefix.")] = "",
) -> None:
    """List the objects of the group.

    Examples:
        colla object ls
        colla object ls albums/
    """
    async with here.client() as client:
        reports = [report async for report in client.iter_objects(prefix)]
    if here.out.json:
        for report in reports:
            here.out.answer(report)
        return
    if not reports:
        here.out.note(
            f"No object name starts with {prefix}."
            if prefix
            else "There are no objects. Add one with `colla object put FILE`."
        )
        return
    here.out.table(
        ("NAME", "OWNER", "SIZE", "FILES", "COPIES", "MODIFIED", "NOTES"),
        [
            (
                report.name + ("/" if report.is_directory else ""),
                report.owner,
                size_text(report.size_bytes),
                str(report.files),
                f"{report.copies} of {report.desired_copies}",
                moment_text(report.written_at_s),
                _notes(report),
            )
            for report in reports
        ],
    )


def _notes(report: NamedObjectInfo) -> str:
    notes = []
    if report.encrypted:
        notes.append("encrypted" if report.readable else "encrypted for others")
    if report.conflicts:
        notes.append(count_text(report.conflicts, "conflict"))
    if not report.copies:
        notes.append("no online node has it")
    return ", ".join(notes)


async def inspect_object(here: Here, name: NameArgument) -> None:
    """Show the current, conflicting and earlier versions of an object.

    Only the contents of the current version and of conflicting versions are kept.

    Examples:
        colla object inspect albums/2026
    """
    async with here.client() as client:
        versions = await client.list_object_versions(name)
    if here.out.json:
        for version in versions:
            here.out.answer(version)
        return
    here.out.table(
        ("VERSION", "STATUS", "MEMBER", "NODE", "SIZE", "COPIES", "MODIFIED"),
        [
            (
                short_id(version.object) or "removed",
                version.status,
                version.owner,
                version.node,
                _size(version),
                str(version.copies) if version.object else "–",
                moment_text(version.written_at_s),
            )
            for version in versions
        ],
    )
    if any(version.status == "conflict" for version in versions):
        here.out.note(
            f"To resolve the conflict, put {name} again. To look at another version first, run "
            f"`colla object get {name} --version ID`."
        )


def _size(version: ObjectVersionInfo) -> str:
    sealed = " encrypted" if version.encrypted else ""
    return size_text(version.size_bytes) + sealed if version.object else "–"


async def remove_object(
    here: Here, name: NameArgument, replace: ReplaceOption = False, yes: YesOption = False
) -> None:
    """Remove an object. Its data is deleted when nothing else refers to it.

    Examples:
        colla object rm albums/2026
    """
    async with here.client() as client:
        if not yes and not here.out.json and not here.out.ask(f"Remove {name} from the group?", default=True):
            raise typer.Abort
        answer = await client.remove_object(name, replace=replace)
    here.out.result(answer, f"Removed {answer.name}. {stored_on_text(answer.durable_nodes)}")


async def share(
    here: Here,
    name: NameArgument,
    members: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="MEMBER",
            help="The new recipients. Default: all members.",
            autocompletion=complete_members,
        ),
    ] = None,
) -> None:
    """Let more members read an encrypted object. You cannot take this access back.

    Examples:
        colla object share contract.pdf carla
    """
    async with here.client() as client:
        answer = await client.share_object(name, tuple(members or ()))
    here.out.result(answer, f"{answer.name} can be read by {list_text(members or ['the whole group'])}")


async def check(here: Here) -> None:
    """Verify all object data on this node now, and repair corrupt chunks from other nodes.

    The node also verifies all of its data in the background once a week.

    Examples:
        colla object check
    """
    transfer = secrets.token_hex(8)
    async with here.client() as client:
        answer = await _followed(here, client, transfer, "checking", client.check_objects(transfer))
    here.out.result(
        answer,
        f"{count_text(answer.chunks, 'chunk')}, {size_text(answer.size_bytes)}: "
        f"{_verdict(answer.corrupt_chunks)}",
    )


def _verdict(damaged: int) -> str:
    if not damaged:
        return "no corruption found"
    return f"{damaged} corrupt. Run `colla doctor` to see what is affected and whether it was repaired."


async def _followed(here: Here, client: Client, transfer: str, text: str, work: Awaitable[T]) -> T:
    """Do the work with a bar that shows how far it is. Interrupted, the node stops it too."""
    with here.out.bar(text) as bar:
        doing = asyncio.ensure_future(work)
        try:
            while not doing.done():
                await asyncio.wait([doing], timeout=LOOK_S)
                if not doing.done() and here.out.watched:
                    await _look(client, transfer, bar)
        except asyncio.CancelledError:
            doing.cancel()
            try:
                await client.stop_transfer(transfer)
            except CollaError as error:
                if error.code != "not_found":  # It ended at the last moment.
                    raise
            raise
        return await doing


async def _look(client: Client, transfer: str, bar: Bar) -> None:
    for report in await client.list_transfers():
        if report.id == transfer:
            bar.update(_phase(report), report.done_bytes, report.total_bytes)


def _phase(report: TransferInfo) -> str:
    if report.phase == "copying" and report.desired_copies:
        return f"{report.name}: {report.copies} of {report.desired_copies} copies"
    return f"{report.name}: {report.phase}" if report.name else report.phase
