"""`colla events` and `colla node events`: commands that show, follow and publish events."""

from __future__ import annotations

import time
from collections import deque
from typing import Annotated, Any

import msgspec
import typer

from colla.api.types import GroupEventInfo, NodeEventInfo
from colla.cli.command import Here, node_stopped
from colla.cli.completion import complete_services
from colla.cli.messages import timestamp_text
from colla.cli.output import count_text
from colla.client.client import Client
from colla.model.errors import CollaError


async def group_events(
    here: Here,
    topic: Annotated[
        list[str] | None,
        typer.Option("--topic", "-t", help="Show only this topic. colla's own topic is `group`. Repeatable."),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new events.")] = False,
    publish: Annotated[
        str | None, typer.Option("--publish", metavar="DATA", help="Publish JSON or text to the topic.")
    ] = None,
    subscriber: Annotated[
        str,
        typer.Option(
            "--subscriber", metavar="NAME", help="Show the events that this subscriber has not received yet."
        ),
    ] = "",
    limit: Annotated[int, typer.Option("--limit", "-n", min=0, help="How many past events to show.")] = 20,
) -> None:
    """Show, follow or publish the events of the group and its applications.

    Events reach every node, including nodes that were offline. The events of each author arrive in order.

    Examples:
        colla events --topic group
        colla events --topic shop.orders --publish '{"number": 7}'
        colla events --topic shop.orders --subscriber bookkeeping --follow --json
    """
    topics = topic or []
    async with here.client() as client:
        if publish is not None:
            await _publish(here, client, topics, publish)
        elif subscriber:
            await _subscribe(here, client, subscriber, topics, follow)
        else:
            await _show_events(here, client, topics, follow, limit)


async def _publish(here: Here, client: Client, topics: list[str], text: str) -> None:
    if len(topics) != 1:
        raise CollaError(
            "bad_usage", "--publish needs exactly one topic.", "For example, add --topic shop.orders."
        )
    try:
        data: Any = msgspec.json.decode(text)
    except msgspec.DecodeError:
        data = text
    answer = await client.publish(topics[0], data)
    if here.out.json:
        here.out.answer(answer)
    else:
        here.out.note(f"Published the event. It is stored on {count_text(answer.durable_nodes, 'node')}.")


async def _subscribe(here: Here, client: Client, name: str, topics: list[str], follow: bool) -> None:
    if follow:
        async with client.subscribe(name, topics, past=True) as following:
            async for event in following:
                _show_event(here, event)
        raise node_stopped()
    while True:
        page = await client.list_events(subscriber=name, topics=topics, past=True)
        for event in page.events:
            _show_event(here, event)
        await client.ack_events(name, page.cursor)
        if page.at_end:
            return


async def _show_events(here: Here, client: Client, topics: list[str], follow: bool, limit: int) -> None:
    newest: deque[GroupEventInfo] = deque(maxlen=limit)
    after = 0
    while True:
        page = await client.list_events(after=after, topics=topics)
        newest.extend(page.events)
        after = page.cursor
        if page.at_end:
            break
    for event in newest:
        _show_event(here, event)
    if follow:
        async for event in client.follow_events(after=after, topics=topics):
            _show_event(here, event)
        raise node_stopped()


def _show_event(here: Here, event: GroupEventInfo) -> None:
    if here.out.json:
        here.out.answer(event)
        return
    text = event.text or msgspec.json.encode(event.data).decode()
    cells = (timestamp_text(event.at_s), event.kind or event.topic, event.member, text)
    if here.out.terminal:
        who = "" if event.kind else f"  ({event.member})"
        here.out.say(f"{cells[0]}  {cells[1]:<14} {text}{who}")
    else:
        here.out.row(cells)


async def node_events(
    here: Here,
    kind: Annotated[list[str] | None, typer.Option("--kind", help="Show only this kind. Repeatable.")] = None,
    service: Annotated[
        str | None,
        typer.Option("--service", help="Show only events of this service.", autocompletion=complete_services),
    ] = None,
    new: Annotated[bool, typer.Option("--new", help="Skip past events.")] = False,
) -> None:
    """Show the recent events of this node, and follow new ones until you press Ctrl-C.

    Examples:
        colla node events
        colla node events --service blog
        colla node events --json --kind master_elected
    """
    began_s = time.time()
    async with here.client() as client:
        wanted = (await client.get_service(service)).id if service is not None else ""
        async for notice in client.follow_node_events():
            if (
                (new and notice.at_s < began_s)
                or (kind and notice.kind not in kind)
                or (wanted and notice.service != wanted)
            ):
                continue
            _show_notice(here, notice)
    raise node_stopped()


def _show_notice(here: Here, notice: NodeEventInfo) -> None:
    at = time.strftime("%H:%M:%S", time.localtime(notice.at_s))
    if here.out.json:
        here.out.answer(notice)
    elif here.out.terminal:
        here.out.say(f"{at}  {notice.text}")
    else:
        here.out.row((at, notice.kind, notice.text))
