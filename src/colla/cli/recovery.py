"""`colla group recovery export`, `restore` and `dismiss`.

Invariant: the group learns of a token only after its file is on disk, and a failed export revokes the token
before it deletes the file. So even after a crash, the group does not count on a file that was never written.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from colla.api.paths import list_group_directories
from colla.api.recovery import FILE_BYTES_MAX, FILE_HINT, RecoveryFile, decode_recovery_file
from colla.cli.context import CommandContext
from colla.cli.contribution import InitialOptions
from colla.cli.up import (
    GatewayPortOption,
    JoinTimeoutOption,
    LanOption,
    NodeNameOption,
    NodeRelaysOption,
    PortOption,
    join_with_token,
    read_group_status,
    read_join_token,
)
from colla.client.client import Client
from colla.files.text_files import decode_text
from colla.model.errors import CollaError
from colla.platforms import quote_argument
from colla.platforms.files import create_private_file, is_private_file, sync_directory, sync_file

RESTORE_TIMEOUT_S = 120.0

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The recovery file.")]


def read_recovery_file(path: Path) -> RecoveryFile:
    """Read a recovery file. Raises `CollaError` as `decode_recovery_file` does."""
    try:
        with path.open("rb") as stream:
            text = decode_text(stream.read(FILE_BYTES_MAX), "replace")
    except OSError as error:
        message = f"{path} cannot be read: {error.strerror}."
        raise CollaError("bad_recovery_file", message, FILE_HINT) from None
    return decode_recovery_file(text, path)


async def export_recovery_file(context: CommandContext, file: FileArgument) -> None:
    """Save the file that brings back your membership, secrets and backups if your computers are lost.

    It also opens the secrets and backups that you set up later. Anyone who has the file can act as you, so
    store it like a password, and not on this computer. It works until you revoke it with `colla invite
    revoke` or this node is removed. No file is overwritten.

    Examples:
        colla group recovery export /media/stick/club.recovery
    """
    async with context.open_client() as client:
        descriptor = _create_private_file(file)
        is_submitted = False
        try:
            content = decode_recovery_file(text := await client.draft_recovery_file())
            _write_durably(descriptor, file, text.encode())
            is_private = is_private_file(file)
            if read_recovery_file(file) != content:
                raise CollaError("disk_failed", f"{file} differs from what was written.", "Use another disk.")
            is_submitted = True
            with context.out.show_progress("giving the file access to your secrets and backups"):
                status = await client.activate_recovery_file(text)
        except BaseException:
            if is_submitted:
                await _revoke_if_recorded(client, content.id)
            file.unlink(missing_ok=True)
            raise
        finally:
            os.close(descriptor)
    context.out.print_result({"file": str(file), "id": content.id}, f"Wrote and verified {file}.")
    context.out.warn(*status.findings)
    if not is_private:
        context.out.warn("This file system ignores permissions, so other users may be able to read the file.")
    context.out.note(
        f"Store it away from this computer. Anyone who has it can act as {content.member}, and read your "
        f"secrets and backups. If it is lost or stolen, run `colla invite revoke {content.id}`."
    )


async def _revoke_if_recorded(client: Client, token_id: str) -> None:
    try:
        await client.revoke_invite(token_id)
    except CollaError as error:
        if error.code not in ("not_found", "no_change"):
            raise


def _create_private_file(path: Path) -> int:
    """Create `path` with mode 0600 and return its descriptor. Raises `file_exists` or `not_writable`."""
    try:
        return create_private_file(path)
    except FileExistsError:
        raise CollaError("file_exists", f"{path} already exists.", "Choose another name.") from None
    except OSError as error:
        hint = "Choose a directory that exists and that you may write to."
        raise CollaError("not_writable", f"{path} cannot be created: {error.strerror}.", hint) from None


def _write_durably(descriptor: int, path: Path, data: bytes) -> None:
    """Write `data` to the open file `path`, and sync it and its directory. Raises `disk_failed`."""
    try:
        with open(descriptor, "wb", closefd=False) as stream:
            stream.write(data)
        sync_file(descriptor)
        sync_directory(path.absolute().parent)
    except OSError as error:
        message = f"{path} could not be written: {error.strerror}."
        raise CollaError("disk_failed", message, "Free some space, or use another disk.") from None


async def restore_recovery_file(
    context: CommandContext,
    file: FileArgument,
    options: InitialOptions,
    with_invite: Annotated[
        bool,
        typer.Option(
            "--with-invite",
            help="Find the group at the addresses in any member's invite, which is read from stdin.",
        ),
    ] = False,
    node_name: NodeNameOption = None,
    port: PortOption = 0,
    gateway_port: GatewayPortOption = None,
    lan: LanOption = True,
    timeout: JoinTimeoutOption = RESTORE_TIMEOUT_S,
    public_relays: NodeRelaysOption = None,
) -> None:
    """Join the group again with a recovery file, and get back your secrets and backups.

    Another node of the group must be online. If the addresses in the file are outdated, ask any member for an
    invite and use --with-invite. If no node is left, first create a group with the same name. A computer
    that is already in the group only takes the secrets and backups from the file.

    Examples:
        colla group recovery restore club.recovery --node-name laptop --contribute all
        colla group recovery restore club.recovery --with-invite < invite.txt
    """
    content = read_recovery_file(file)
    directory = await _find_joined_directory(context, content.group)
    if directory is None:
        invite = read_join_token(context) if with_invite else content.join_token
        with _explain_failed_join(file, content):
            directory = await join_with_token(
                context,
                content.join_token,
                options,
                content.member,
                node_name,
                port,
                gateway_port,
                lan,
                timeout,
                public_relays,
                contacts_from=invite,
                next_step="",
            )
    async with Client(directory) as client:
        await client.start_recovery(content.encode())
    if shutil.which("restic") is None:
        context.out.warn("Backups need restic, so install it if you have any: `sudo apt install restic`.")
    context.out.note(
        "This node now fetches the keys of your secrets and backups. Run `colla dashboard`, which leads you "
        "through the rest: restore lost apps, remove the lost nodes, and save a new recovery file."
    )


async def dismiss_recovery_use(
    context: CommandContext,
    node_id: Annotated[str, typer.Argument(metavar="ID", help="The ID that the warning gives.")],
) -> None:
    """Dismiss the warning that a node has joined with your recovery file.

    Do so if the node is yours, or after you have removed it. Each of your nodes keeps its own warning, so
    that whoever has the file cannot hide it. The node and the file stay as they are.

    Examples:
        colla group recovery dismiss 3fa85f64c2d19b07e6a1
    """
    async with context.open_client() as client:
        await client.dismiss_recovery_use(node_id)
    context.out.print_result({"dismissed": node_id}, "Dismissed the warning on this node.")


async def _find_joined_directory(context: CommandContext, group: str) -> Path | None:
    """Return the directory of this computer's running node in the group that is selected or named `group`."""
    for directory in list_group_directories(context.home):
        if directory.name == (context.group or group) and (await read_group_status(directory)).running:
            async with Client(directory) as client:
                return directory if (await client.get_node()).joined else None
    return None


@contextlib.contextmanager
def _explain_failed_join(file: Path, content: RecoveryFile) -> Iterator[None]:
    try:
        yield
    except CollaError as error:
        if error.code.startswith("invite_"):
            raise CollaError("bad_recovery_file", f"{file} is damaged.", "Use another copy of it.") from None
        if error.code == "timeout":
            hint = (
                "Another node must be online. If its address has changed, ask any member to run `colla "
                f"invite`, and run `colla group recovery restore {quote_argument(str(file))} --with-invite`. "
                f"If no node is left, run `colla group create {quote_argument(content.group)}`, and then "
                "this command again."
            )
            raise CollaError(error.code, error.message, hint) from None
        if error.code == "join_refused":
            hint = (
                "A recovery file admits no node once it is revoked or its node is removed. Ask an "
                f"administrator to run `colla invite --member {quote_argument(content.member)}`, join with "
                "that invite, and repeat this command to get your secrets and backups."
            )
            raise CollaError(error.code, f"The group refused {file}: {error.message}", hint) from None
        raise
