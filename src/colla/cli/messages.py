"""`colla message`: commands that send and read end-to-end encrypted messages between members."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from typing import Annotated

import typer

from colla.api.types import MessageInfo
from colla.cli.command import Here, node_stopped
from colla.cli.output import list_text
from colla.client.client import Client
from colla.model.errors import CollaError

SHORT_MESSAGE_ID = 8
"""Digits of a message's id that are shown; as many must be given to answer it."""
INBOX_MAX = 10_000
"""The maximum number of messages that `colla message ls` reads."""


async def send(
    here: Here,
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="[MEMBER]... TEXT", help="The recipients, then the text. Use - to read stdin."
        ),
    ],
    to_all: Annotated[bool, typer.Option("--all", help="Send to all members.")] = False,
    reply: Annotated[str, typer.Option("--reply", metavar="ID", help="Reply to this message.")] = "",
) -> None:
    """Send a message to members. Members who are offline receive it when they return.

    Only the recipients' nodes can decrypt it. The limit is 28 KiB of text; use `colla object put` for files.

    Examples:
        colla message send ben "See you at eight."
        colla message send --all "The site is up."
        uptime | colla message send ben -
    """
    *members, text = words
    if not members and not to_all and not reply:
        members, text = [text], "-"
    if text == "-":
        if sys.stdin.isatty():
            here.out.note("Type the message, then press Ctrl-D on an empty line.")
        text = await asyncio.to_thread(sys.stdin.read)
    async with here.client() as client:
        reply_to = ""
        if reply:
            answered = await _find(client, reply)
            reply_to, members = answered.id, members or [answered.sender]
        answer = await client.send_message(text.rstrip("\n"), members, to_all=to_all, reply_to=reply_to)
        present = {report.member for report in await client.list_presence() if report.online}
    if here.out.json:
        here.out.answer(answer)
        return
    away = [member for member in members if member not in present]
    here.out.say(f"Sent to {'all' if to_all else list_text(members)}.")
    if away:
        here.out.note(f"These members are offline and will receive it when they return: {list_text(away)}.")


async def _find(client: Client, start: str) -> MessageInfo:
    """The message of the inbox whose id begins so."""
    found = [message async for message in _all(client) if message.id.startswith(start)]
    if len(start) < SHORT_MESSAGE_ID or len(found) != 1:
        raise CollaError(
            "not_found",
            f"You have no message with the ID {start!r}.",
            "Run `colla message ls --all` to see the IDs.",
        )
    return found[0]


async def _all(client: Client, *, sent: bool = False, unread: bool = False) -> AsyncIterator[MessageInfo]:
    """Page by page."""
    after, seen = 0, 0
    while seen < INBOX_MAX:
        page = await client.list_messages(after=after, sent=sent, unread=unread)
        for message in page.messages:
            yield message
        after, seen = page.cursor, seen + len(page.messages)
        if page.at_end:
            return


async def list_messages(
    here: Here,
    every: Annotated[bool, typer.Option("--all", help="Include messages that you have read.")] = False,
    sent: Annotated[bool, typer.Option("--sent", help="List sent messages with their receipts.")] = False,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new messages.")] = False,
    keep_unread: Annotated[bool, typer.Option("--keep-unread", help="Do not mark messages as read.")] = False,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, help="How many read or sent messages to show.")
    ] = 20,
) -> None:
    """Show your unread messages, and mark them as read on all of your nodes.

    Examples:
        colla message ls
        colla message ls --follow
        colla message ls --sent
    """
    async with here.client() as client:
        if sent:
            _show_all(here, [message async for message in _all(client, sent=True)][-limit:])
            return
        unread = [message async for message in _all(client, unread=True)]
        before = [message async for message in _all(client) if message.read] if every else []
        shown = unread + before[::-1][:limit]
        _show_all(here, shown, many=not follow)
        if not keep_unread:
            await _mark(client, unread)
        if not shown and not follow:
            here.out.note("No new messages." if not every else "No messages.")
        if follow:
            last = max((message.cursor for message in unread), default=0)
            async for message in client.follow_messages(after=last, unread=True):
                _show_all(here, [message], many=False)
                if not keep_unread:
                    await _mark(client, [message])
            raise node_stopped()


async def _mark(client: Client, messages: list[MessageInfo]) -> None:
    step = 256
    for at in range(0, len(messages), step):
        await client.mark_read([message.id for message in messages[at : at + step]])


def _show_all(here: Here, messages: list[MessageInfo], *, many: bool = True) -> None:
    if here.out.json and many:
        here.out.answer(messages)
        return
    for message in messages:
        if here.out.json:
            here.out.answer(message)
        elif here.out.terminal:
            _show(here, message)
        else:
            to = list_text(message.to, "all")
            cells = (
                timestamp_text(message.at_s),
                message.id[:SHORT_MESSAGE_ID],
                message.sender,
                to,
                _text(message),
            )
            here.out.row((*cells, *_receipts(message)))


def _show(here: Here, message: MessageInfo) -> None:
    new = "" if message.read or message.delivered_s else "new  "
    head = f"{new}{message.sender} to {list_text(message.to, 'all')}, {timestamp_text(message.at_s)}"
    here.out.say(f"{head}  [{message.id[:SHORT_MESSAGE_ID]}]", "bold")
    here.out.say(_text(message))
    for line in _receipts(message):
        here.out.say(line, "dim")
    here.out.say("")


def _receipts(message: MessageInfo) -> list[str]:
    """What became of a message that was sent."""
    came = [member for member in message.delivered_s if member not in message.read_s]
    told = (("read by", list(message.read_s)), ("delivered to", came))
    return [f"{what} {list_text(who)}" for what, who in told if who]


def _text(message: MessageInfo) -> str:
    if message.readable:
        return message.text
    return "(This message was sent before this node joined. Read it on another of your nodes.)"


def timestamp_text(at_s: float) -> str:
    """Format a Unix time as the local time of day, with the date unless it is today."""
    at = time.localtime(at_s)
    today = time.strftime("%Y-%m-%d", at) == time.strftime("%Y-%m-%d")
    return time.strftime("%H:%M:%S" if today else "%Y-%m-%d %H:%M", at)
