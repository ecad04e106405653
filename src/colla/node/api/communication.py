"""API routes for messages between members, group events and member presence."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

import msgspec

from colla.client import types
from colla.core.contract.events import Request
from colla.core.contract.views import MemberInfo, NodeInfo
from colla.core.talk.happenings import (
    EventPublished,
    EventsFound,
    FindEvents,
    ForgetSubscriber,
    FoundEvent,
    PublishEvent,
    Subscriber,
    TakeEvents,
)
from colla.core.talk.letters import (
    KIND_DELIVERED,
    KIND_READ,
    FindMessages,
    FoundMessage,
    MarkedRead,
    MarkRead,
    MessageSent,
    MessagesFound,
    SendMessage,
)
from colla.model import legacy_names
from colla.model.errors import CollaError
from colla.model.ids import RANDOM_ID_BYTES, parse_hex
from colla.node.api.routes import WRITE_ERRORS, Call, NodeParts, Routes
from colla.node.runner import wall_s

WAIT_S: Final = 20.0
"""How long one long-poll request to the core waits. The core responds as soon as it has results."""
RESTING_S: Final = 1.0
"""How long a stream waits before it retries while the core restarts (full disk, internal error)."""
EMPTY_PAUSE_S: Final = 0.1
"""The delay after an empty result. It prevents a busy loop when the core has too many long polls."""
PASSING: Final = ("disk_failed", "internal", "timeout", "busy")
PRESENCE_AT_MOST_S: Final = 1.0
"""The longest delay until a change that raises no node event (a contribution, a name) is noticed."""

routes = Routes()


# -- messages -----------------------------------------------------------------------------------------------


@routes.post(
    "messages", "not_found", "bad_usage", "empty_message", "too_large", "too_many_recipients", *WRITE_ERRORS
)
async def _send(call: Call[types.SendRequest]) -> types.SendAnswer:
    """Send a message to members. Offline recipients receive it when they come back online."""
    body = call.body
    if body.to_all == bool(body.to):
        raise CollaError("bad_usage", "Specify either a list of recipients or all members, but not both.")
    to = tuple(call.member(name) for name in body.to)
    reply_to = _id(body.reply_to) if body.reply_to else b""
    sent: MessageSent = await call.ask(SendMessage(to, body.text, reply_to))
    return types.SendAnswer(sent.message.hex(), sent.computers, sent.copies)


@routes.get("messages")
async def _messages(call: Call[types.MessagesQuery]) -> types.MessagesReport:
    """List the local member's received or sent messages, starting after a cursor."""
    body = call.body
    found: MessagesFound = await call.ask(FindMessages(body.after, body.sent, body.unread, body.limit))
    reports = tuple(_reports(call, found.messages, sent=body.sent))
    return types.MessagesReport(reports, found.place, found.last)


@routes.get("messages/follow")
async def _follow_messages(call: Call[types.MessagesQuery]) -> AsyncIterator[types.MessageReport]:
    """Stream the messages after a cursor, followed by new messages as they arrive."""
    body, after = call.body, call.body.after
    while not call.node.stop_wanted.is_set():
        request = FindMessages(after, body.sent, body.unread, body.limit, WAIT_S)
        found: MessagesFound | None = await _patiently(call, request)
        if found is None:
            continue
        after = found.place
        for report in _reports(call, found.messages, sent=body.sent):
            yield report
        if not found.messages:
            await asyncio.sleep(EMPTY_PAUSE_S)


@routes.post("messages/read", *WRITE_ERRORS)
async def _mark_read(call: Call[types.MarkReadRequest]) -> types.MarkReadAnswer:
    """Mark messages as read and send read receipts to their senders."""
    marked: MarkedRead = await call.ask(MarkRead(tuple(_id(one) for one in call.body.messages)))
    return types.MarkReadAnswer(marked.count)


def _reports(
    call: Call[Any], messages: tuple[FoundMessage, ...], *, sent: bool
) -> Iterator[types.MessageReport]:
    core = call.core
    receipts = core.mailbox.receipts() if sent else {}
    for message in messages:
        times = receipts.get(message.id, {})
        delivered, read = (
            {
                core.member_name(member): at_ms / 1000
                for (member, kind), at_ms in sorted(times.items())
                if kind == wanted
            }
            for wanted in (KIND_DELIVERED, KIND_READ)
        )
        yield types.MessageReport(
            id=message.id.hex(),
            place=message.place,
            sender=core.member_name(message.member),
            computer=core.node_name(message.author),
            to=tuple(core.member_name(member) for member in message.to),
            at_s=message.sent_ms / 1000,
            text=message.content.text if message.content is not None else "",
            reply_to=message.content.reply_to.hex() if message.content is not None else "",
            read=message.read,
            readable=message.content is not None,
            # A read receipt implies delivery, even if the delivery receipt was lost.
            delivered_s=read | delivered,
            read_s=read,
        )


# -- events -------------------------------------------------------------------------------------------------


@routes.post("events", "bad_topic", "too_large", *WRITE_ERRORS)
async def _publish(call: Call[types.PublishRequest]) -> types.PublishAnswer:
    """Publish an application event to the group."""
    data = msgspec.json.encode(call.body.data)
    published: EventPublished = await call.ask(PublishEvent(call.body.topic, data))
    return types.PublishAnswer(published.event.hex(), published.copies)


@routes.get("events", "bad_subscriber", "busy")
async def _events(call: Call[types.EventsQuery]) -> types.EventsReport:
    """List group and application events after a cursor, or after a subscriber's stored cursor."""
    found: EventsFound = await call.ask(_asked(call.body, call.body.after, 0.0))
    return types.EventsReport(tuple(_event(call, event) for event in found.events), found.place, found.last)


@routes.get("events/follow", "bad_subscriber", "busy")
async def _follow_events(call: Call[types.EventsQuery]) -> AsyncIterator[types.EventReport]:
    """Stream the events after a cursor or a subscriber's stored cursor, followed by new events."""
    body, after = call.body, call.body.after
    while not call.node.stop_wanted.is_set():
        found: EventsFound | None = await _patiently(call, _asked(body, after, WAIT_S))
        if found is None:
            continue
        for event in found.events:
            yield _event(call, event)
        # Continue by explicit cursor, because the subscriber's cursor advances only when it acknowledges.
        body, after = msgspec.structs.replace(body, subscriber=""), found.place
        if not found.events:
            await asyncio.sleep(EMPTY_PAUSE_S)


def _asked(body: types.EventsQuery, after: int, wait_s: float) -> FindEvents:
    topics = tuple(topic for topic in body.topics.split(",") if topic)
    return FindEvents(after, body.subscriber, topics, body.past, body.limit, wait_s)


def _event(call: Call[Any], event: FoundEvent) -> types.EventReport:
    core = call.core
    service = core.catalogue.service(event.service) if event.service else None
    return types.EventReport(
        id=event.id.hex(),
        place=event.place,
        topic=event.topic,
        at_s=event.at_ms / 1000,
        member=core.member_name(event.member),
        computer=core.node_name(event.author),
        data=_json(event.data),
        kind=legacy_names.EVENT_KINDS[event.kind],
        text=event.text,
        service=core.shown_name(service) if service is not None else event.service.hex(),
        about_computer=core.node_name(event.about_node) if event.about_node else "",
        about_member=core.member_name(event.about_member) if event.about_member else "",
    )


@routes.post("subscribers/{name}/ack", "not_found")
async def _taken(call: Call[types.TakenRequest]) -> types.SubscriberReport:
    """Acknowledge all events up to a cursor on behalf of a subscriber."""
    subscriber: Subscriber = await call.ask(TakeEvents(call.path["name"], call.body.place))
    return types.SubscriberReport(subscriber.name, subscriber.place)


@routes.get("subscribers")
async def _subscribers(call: Call[None]) -> tuple[types.SubscriberReport, ...]:
    """List this node's event subscribers and the cursor that each has acknowledged."""
    every = call.core.happenings.subscribers.all()
    return tuple(types.SubscriberReport(name, place) for name, place in sorted(every.items()))


@routes.delete("subscribers/{name}", "not_found")
async def _forget(call: Call[None]) -> types.SubscriberReport:
    """Remove a subscriber and its stored cursor."""
    subscriber: Subscriber = await call.ask(ForgetSubscriber(call.path["name"]))
    return types.SubscriberReport(subscriber.name, subscriber.place)


# -- presence -----------------------------------------------------------------------------------------------


def _presence_reports(node: NodeParts) -> tuple[types.PresenceReport, ...]:
    """Return the presence of all members, sorted by name."""
    nodes = node.core.membership.nodes()
    reports = [
        _presence_of(node, member, [info for info in nodes if info.member == member.id])
        for member in node.core.membership.members()
    ]
    return tuple(sorted(reports, key=lambda report: report.member))


def _presence_of(node: NodeParts, member: MemberInfo, computers: list[NodeInfo]) -> types.PresenceReport:
    core, me = node.core, node.core.identity.node
    here = [info for info in computers if info.id == me or core.presence.is_present(info.id)]
    entries = [entry for info in here if (entry := core.presence.entry(info.id)) is not None]
    gives = [entry.announcement.contribution for entry in entries]
    kinds = [kind for entry in entries for kind in entry.announcement.environments]
    seen_s = max((core.group.seen.at_s(info.id) for info in computers), default=0.0)
    since_s = min((wall_s(entry.since_s) for entry in entries), default=0.0)
    return types.PresenceReport(
        member=member.name,
        role=member.role,
        here=bool(here),
        me=any(info.id == me for info in computers),
        since_s=since_s,
        seen_s=time.time() if here else seen_s,
        computers=tuple(sorted(info.name for info in here)),
        computers_away=tuple(sorted(info.name for info in computers if info not in here)),
        cpus=sum(each.cpus for each in gives if not each.paused),
        memory_bytes=sum(each.memory_bytes for each in gives if not each.paused),
        disk_bytes=sum(each.disk_bytes for each in gives if not each.paused),
        environments=tuple(sorted(dict.fromkeys(kinds))),
    )


@routes.get("presence")
async def _presence(call: Call[None]) -> tuple[types.PresenceReport, ...]:
    """List each member's online status, nodes and the time when the member was last seen."""
    return _presence_reports(call.node)


@routes.get("presence/follow")
async def _follow_presence(call: Call[None]) -> AsyncIterator[types.PresenceReport]:
    """Stream the presence of every member, followed by an update whenever it changes."""
    told: dict[str, types.PresenceReport] = {}
    while not call.node.stop_wanted.is_set():
        for report in _presence_reports(call.node):
            # A change of the timestamps alone is not worth an update.
            news = msgspec.structs.replace(report, seen_s=0.0, since_s=0.0)
            if told.get(report.member) != news:
                told[report.member] = news
                yield report
        await call.node.notices.news(PRESENCE_AT_MOST_S)


# -- helpers ------------------------------------------------------------------------------------------------


async def _patiently(call: Call[Any], request: Request) -> Any:
    """Submit a request to the core. After a transient error, pause and return None."""
    try:
        return await call.ask(request)
    except CollaError as error:
        if error.code not in PASSING or call.node.stop_wanted.is_set():
            raise
        await asyncio.sleep(RESTING_S)
        return None


def _id(text: str) -> bytes:
    try:
        return parse_hex(text, RANDOM_ID_BYTES, "message id")
    except ValueError as error:
        raise CollaError("bad_request", str(error)) from None


def _json(data: bytes) -> Any:
    """Decode an event's JSON payload. Return None if it is not JSON, as another version may write."""
    try:
        return msgspec.json.decode(data) if data else None
    except msgspec.DecodeError:
        return None
