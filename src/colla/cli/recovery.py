"""`colla group recovery export` and `restore`.

Invariant: the group learns of a token only after its file is on disk, and a failed export revokes the token
before it deletes the file. So even after a crash, the group does not count on a file that was never written.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from colla.api.invites import InviteRequest
from colla.cli.context import CommandContext
from colla.cli.contribution import InitialOptions
from colla.cli.recovery_file import RecoveryFile, read_recovery_file
from colla.cli.up import (
    GatewayPortOption,
    JoinTimeoutOption,
    LanOption,
    NodeNameOption,
    NodeRelaysOption,
    PortOption,
    join_with_token,
    read_join_token,
)
from colla.client.client import Client
from colla.model.errors import CollaError
from colla.platforms import quote_argument
from colla.platforms.files import create_private_file, is_private_file, sync_directory, sync_file

RESTORE_TIMEOUT_S = 120.0

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The recovery file.")]


async def export_recovery_file(context: CommandContext, file: FileArgument) -> None:
    """Write a file with which you can administer the group again if this computer is lost.

    Anyone who has the file can act as you, so store it like a password, and not on this computer. It works
    until you revoke it with `colla invite revoke` or this node is removed. No file is overwritten.

    Examples:
        colla group recovery export /media/stick/club.recovery
    """
    async with context.open_client() as client:
        node = await client.get_node()
        others = len(await client.list_nodes()) - 1
        descriptor = _create_private_file(file)
        is_submitted = False
        try:
            invite = await client.create_invite(InviteRequest(recovery=True))
            content = RecoveryFile(
                group=node.group_name, member=node.member_name, id=invite.id, join_token=invite.join_token
            )
            _write_durably(descriptor, file, content.encode())
            is_private = is_private_file(file)
            if read_recovery_file(file) != content:
                raise CollaError("disk_failed", f"{file} differs from what was written.", "Use another disk.")
            is_submitted = True
            invite = await client.create_invite(InviteRequest(recovery=True, saved_token=content.join_token))
            if others and invite.durable_nodes < 2:
                raise CollaError(
                    "unreachable",
                    "No other node has confirmed the recovery file, so the group might not accept it.",
                    "Try again when another node is online.",
                )
        except BaseException:
            if is_submitted:
                await _revoke_if_recorded(client, content.id)
            file.unlink(missing_ok=True)
            raise
        finally:
            os.close(descriptor)
    context.out.print_result({"file": str(file), "id": content.id}, f"Wrote and verified {file}.")
    if not is_private:
        context.out.warn("This file system ignores permissions, so other users may be able to read the file.")
    context.out.note(
        f"Store it away from this computer. Anyone who has it can act as {node.member_name}; if it is lost "
        f"or stolen, run `colla invite revoke {content.id}`. It holds no data of services."
    )
    if not others:
        context.out.note("The file is of use only once another node has joined the group.")


async def _revoke_if_recorded(client: Client, token_id: str) -> None:
    try:
        await client.revoke_invite(token_id)
    except CollaError as error:
        if error.code != "not_found":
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
    """Add this computer to the group as a new node of the member who exported a recovery file.

    Another node of the group must be online. If the addresses in the file are outdated, ask any member for an
    invite and use --with-invite.

    Examples:
        colla group recovery restore club.recovery --node-name laptop --contribute all
        colla group recovery restore club.recovery --with-invite < invite.txt
    """
    content = read_recovery_file(file)
    invite = read_join_token(context) if with_invite else content.join_token
    try:
        await join_with_token(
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
        )
    except CollaError as error:
        if error.code.startswith("invite_"):
            raise CollaError("bad_recovery_file", f"{file} is damaged.", "Use another copy of it.") from None
        if error.code == "timeout":
            hint = (
                "Another node must be online. If its address has changed, ask any member to run `colla "
                f"invite`, and run `colla group recovery restore {quote_argument(str(file))} --with-invite`."
            )
            raise CollaError(error.code, error.message, hint) from None
        if error.code == "join_refused":
            hint = "A recovery file stops working when it is revoked or the node that wrote it is removed."
            raise CollaError(error.code, f"The group refused {file}: {error.message}", hint) from None
        raise
    context.out.note(
        "Remove the lost node with `colla node rm NAME`. That also revokes this file, so then write a new "
        "one with `colla group recovery export FILE`."
    )
