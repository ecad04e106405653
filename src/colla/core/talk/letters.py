"""End-to-end encrypted messages between members, and each node's mailbox.

Every node stores all messages as records. Senders, recipients and times are visible to all members, but only
the recipients can read the content. The content is encrypted once with its own key. That key is wrapped for
each node of the recipients and of the sender (`model/encryption.py`). If there are many nodes, a message is
split into several envelopes that have the same ciphertext and different wrapped keys.

A wrapped key is bound to the group, the message and the author, so an attacker cannot republish another's
envelope as its own. The record's signature proves authorship.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from random import Random
from typing import Annotated, Any, ClassVar, TypeAlias

import msgspec
from msgspec import Meta

from colla.core.contract.bounds import MessagingConfig, QuotaConfig
from colla.core.contract.codec import Timer
from colla.core.contract.effects import Answer, DropCell, StoreCell
from colla.core.contract.events import Change, MembershipChanged, RecordsChanged, Request, SessionEnded
from colla.core.contract.hearing import hears
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import RecordChange
from colla.core.records.book import RecordBook
from colla.core.records.spreading import Writes
from colla.core.records.topic import Quota, Retention
from colla.core.talk.journal import HeldRequests, Journal, author_of
from colla.model.errors import CollaError
from colla.model.ids import KEY, RANDOM_ID, RANDOM_ID_BYTES, GroupId, MemberId, NodeId, digest, random_id
from colla.model.record import TOPIC_MESSAGES, TOPIC_RECEIPTS, Key, Record, encode_body
from colla.model.rendezvous import nearest
from colla.model.sealing import CONTENT_KEY_BYTES, EPHEMERAL_BYTES, ContentCipher, DecryptionKey, wrap
from colla.model.service import WrappedKey

KIND_LETTER, KIND_DELIVERED, KIND_READ = "letter", "delivered", "read"
READ_PREFIX = "messages/read/"
RECEIPTED_CELL = "messages/receipted"
PLACE_BYTES = 8


# API requests. `wait_s` is the longest time that a long poll waits for a first result.


class SendMessage(Change, frozen=True):
    """Request to send a text to the members in `to`, or to all others if it is empty.

    The response is `MessageSent`.
    """

    writes: ClassVar[str] = TOPIC_MESSAGES

    to: tuple[MemberId, ...]
    text: str
    reply_to: bytes = b""


class MessageSent(msgspec.Struct, frozen=True):
    """The id of a sent message, the number of recipient nodes that can decrypt it, and its durable
    `copies`.
    """

    message: bytes
    computers: int
    copies: int


class FindMessages(Request, frozen=True):
    """Request for this member's received or `sent` messages after position `after`.

    The response is `MessagePage`.
    """

    after: int = 0
    sent: bool = False
    unread: bool = False
    limit: int = 64
    wait_s: float = 0.0


class FoundMessage(msgspec.Struct, frozen=True):
    """One message with its journal position.

    `content` is None if this node cannot decrypt it, as when it joined later.
    """

    place: int
    id: bytes
    author: NodeId
    member: MemberId
    to: tuple[MemberId, ...]
    sent_ms: int
    content: Content | None
    read: bool


class MessagesFound(msgspec.Struct, frozen=True):
    """A page of messages in order.

    The next page starts after `position`; `last` means that none is left for now.
    """

    messages: tuple[FoundMessage, ...]
    place: int
    last: bool


class MarkRead(Change, frozen=True):
    """Request to mark messages as read on all of this member's nodes and notify the senders.

    The response is `MarkedRead`.
    """

    writes: ClassVar[str] = TOPIC_MESSAGES

    messages: tuple[bytes, ...]


class MarkedRead(msgspec.Struct, frozen=True):
    """The response to `MarkRead`: how many of the messages were unread before."""

    count: int


class FindingDue(Timer, frozen=True):
    """Timer that ends a long poll for messages. It is stale if the request was already answered."""

    request: int


class ReceiptsDue(Timer, frozen=True):
    """Timer to write the pending delivery receipts, if there are any."""


class Mailbox:
    """The inbox and the sent messages of this node's member, with their delivery and read receipts.

    A message is delivered when a node of the recipient stores it and can decrypt it. Delivery receipts are
    batched. If a member has several online nodes, the first in rendezvous order writes the receipt, and the
    others see it and skip theirs. Messages stay encrypted in memory until they are read.

    Invariants: a message enters the inbox once, in its author's order. Its read state lasts as long as the
    message is retained, even if the receipt is not.
    """

    def __init__(self, setting: Setting, book: RecordBook, writes: Writes) -> None:
        self._setting = setting
        self._config = setting.config.messaging
        self._membership = setting.membership
        self._book = book
        self._writes = writes
        self._outbox = setting.outbox
        cells = setting.durable.cells
        self.journal = Journal(
            "messages",
            (TOPIC_MESSAGES,),
            book,
            lambda record: self._author_of(record) is not None,
            setting.outbox,
            setting.durable,
        )
        bounds = setting.config.happenings
        self._held: HeldRequests[FindMessages] = HeldRequests(bounds, setting.outbox, FindingDue)
        self._found_max, self._found_bytes_max = bounds.found_max, bounds.found_bytes_max
        self._key = DecryptionKey(setting.identity.secret.seed)
        self._me: MemberId | None = None
        self._inbox: dict[int, _Entry] = {}
        self._sent: dict[int, _Entry] = {}
        self._places: dict[bytes, int] = {}
        self._read: dict[bytes, None] = {}
        self._owed: dict[bytes, None] = {}
        """The messages for which a delivery receipt still has to be written."""
        self._receipted = int.from_bytes(cells.get(RECEIPTED_CELL, b""))
        self._alarm_set = False
        for name in sorted(cells):
            if name.startswith(READ_PREFIX):
                self._read[bytes.fromhex(name.removeprefix(READ_PREFIX))] = None
        self._file_all()

    def start(self, now: Instant) -> None:
        """Update the journal, and queue the delivery receipts that a crash prevented."""
        self._take((), now)
        late = [place for place, _ in self.journal.after(0) if place > self._receipted]
        self._owe([self._inbox[place] for place in late if place in self._inbox], now)

    # Reading.

    def inbox(self, after: int, *, unread: bool = False) -> Iterable[FoundMessage]:
        """Yield this member's received messages after position `after`, in order, optionally only the unread
        ones.
        """
        for place, entry in self._inbox.items():
            if place <= after or (unread and entry.message in self._read):
                continue
            # Removing a member can invalidate messages that arrived long ago.
            if self._author_of(entry.record) is not None:
                yield self._found(place, entry)

    def sent(self, after: int) -> Iterable[FoundMessage]:
        """Iterate over this member's sent messages after position `after`, in order."""
        return (self._found(place, entry) for place, entry in self._sent.items() if place > after)

    def receipts(self) -> dict[bytes, dict[tuple[MemberId, str], int]]:
        """Return all receipts, as message id -> (recipient, "delivered" or "read") -> time.

        Times are Unix milliseconds on the recipient's clock.
        """
        found: dict[bytes, dict[tuple[MemberId, str], int]] = {}
        for record in self._book.all_records(TOPIC_RECEIPTS):
            member = self._author_of(record)
            if member is None or record.key.kind not in (KIND_DELIVERED, KIND_READ):
                continue
            for message in self._confirmed(record):
                times = found.setdefault(message, {})
                at_ms = record.stamp.wall_ms
                which = (member, record.key.kind)
                times[which] = min(at_ms, times.get(which, at_ms))
        return found

    # Requests.

    @hears(SendMessage)
    def send(self, request_id: int, request: SendMessage, now: Instant) -> None:
        """Encrypt a message for its recipients' nodes, write it, and respond when it is durable.

        Raises:
            CollaError: `empty_message`, `too_large`, `too_many_recipients`, or `not_found` for an unknown
                member.
        """
        setting, me = self._setting, self._setting.member()
        to = tuple(dict.fromkeys(request.to))
        self._check(to, request.text)
        nodes = self._computers(to, me)
        message = random_id(setting.rng)
        content = Content(request.text, request.reply_to)
        keys_max = self._config.keys_per_letter_max
        items = seal_message(
            setting.identity.group, setting.me, message, to, nodes, content, keys_max, setting.rng
        )
        mine = sum(1 for node in nodes if self._membership.owner_of(node) == me)
        computers = len(nodes) - (0 if me in to else mine)
        self._writes.answer(
            request_id, TOPIC_MESSAGES, items, lambda copies: MessageSent(message, computers, copies), now
        )

    @hears(FindMessages)
    def find(self, request_id: int, request: FindMessages, now: Instant) -> None:
        """Respond with the matching messages, waiting up to `wait_s` seconds if there is none yet."""
        found = self._find(request)
        if found.messages or not self._held.hold(request_id, request, request.wait_s, now):
            self._answer(request_id, found)

    @hears(FindingDue)
    def finding_due(self, timer: FindingDue, late_s: float, now: Instant) -> None:
        """Respond to a long poll that has timed out."""
        request = self._held.release(timer.request)
        if request is not None:
            self._answer(timer.request, self._find(request))

    @hears(MarkRead)
    def mark_read(self, request_id: int, request: MarkRead, now: Instant) -> None:
        """Mark messages as read locally, and write read receipts for the senders and this member's other
        nodes.
        """
        news = self._mark(request.messages)
        read = MarkedRead(len(news))
        step = self._config.receipt_ids_max
        items = [self._receipt(KIND_READ, tuple(news[at : at + step])) for at in range(0, len(news), step)]
        if not items:
            self._answer(request_id, read)
            return
        try:
            self._writes.answer(request_id, TOPIC_RECEIPTS, items, lambda copies: read, now)
        except CollaError:
            # The messages are still marked as read locally. Only the receipt is lost.
            self._answer(request_id, read)

    def _check(self, to: tuple[MemberId, ...], text: str) -> None:
        if not text.strip():
            raise CollaError("empty_message", "The message is empty.", "Write something into it.")
        if len(text.encode()) > self._config.text_bytes_max:
            limit = f"It may have {self._config.text_bytes_max // 1024} KiB; `colla put` shares files of any size."
            raise CollaError("too_large", "The message is too long.", limit)
        if len(to) > self._config.recipients_named_max:
            raise CollaError("too_many_recipients", "The message names too many members.", "Send it to all.")
        for member in to:
            if self._membership.member(member) is None:
                raise CollaError("not_found", "There is no such member.", "`colla members` lists them.")

    def _computers(self, to: tuple[MemberId, ...], me: MemberId) -> list[NodeId]:
        """Return the nodes of the recipients and of the sender."""
        infos = self._membership.nodes()
        nodes = [info.id for info in infos if not to or info.member in to or info.member == me]
        if len(nodes) > self._config.computers_max:
            raise CollaError(
                "too_many_recipients",
                "The recipients have too many computers.",
                "Send it to fewer at a time.",
            )
        return nodes

    def _find(self, request: FindMessages) -> MessagesFound:
        inbox = self.inbox(request.after, unread=request.unread)
        every = self.sent(request.after) if request.sent else inbox
        limit = max(1, min(request.limit, self._found_max))
        messages: list[FoundMessage] = []
        size = 0
        for message in every:
            size += len(message.content.text) if message.content is not None else 0
            if messages and (len(messages) >= limit or size > self._found_bytes_max):
                return MessagesFound(tuple(messages), messages[-1].place, last=False)
            messages.append(message)
        return MessagesFound(tuple(messages), self.journal.last, last=True)

    def _answer(self, request_id: int, result: MessagesFound | MarkedRead) -> None:
        self._outbox.put(Answer(request_id, result))

    # Incoming records.

    @hears(RecordsChanged)
    def records_changed(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """Index new messages and receipts, and wake the long polls."""
        concerned = [change for change in changes if change.topic in (TOPIC_MESSAGES, TOPIC_RECEIPTS)]
        if concerned:
            self._take(concerned, now)

    @hears(SessionEnded)
    def session_ended(self, *session: Any) -> None:
        """Update the journal, since a session may move frontiers without adding records."""
        self._take((), session[-1])

    @hears(MembershipChanged)
    def membership_changed(self, now: Instant) -> None:
        """Update the index and the journal, since more authors may be valid and this node may have an owner
        now.
        """
        self._file_all()
        self._take((), now)

    def _take(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """Index new messages after records or frontiers changed, and respond to long polls that now have
        results.
        """
        taken = self.journal.take(changes)
        self._drop(taken.gone)
        self._take_receipts(changes)
        filed = [self._file(place, record) for place, record in taken.placed]
        self._owe([entry for entry in filed if entry is not None], now)
        if taken.placed:
            for request_id, request in self._held.all():
                found = self._find(request)
                if found.messages:
                    self._held.release(request_id)
                    self._answer(request_id, found)

    def _file_all(self) -> None:
        """Rebuild the inbox and the sent list if this node's owner has changed, as after joining."""
        me = self._membership.owner_of(self._setting.me)
        if me != self._me:
            self._me = me
            self._inbox, self._sent, self._places = {}, {}, {}
            for place, record in self.journal.after(0):
                self._file(place, record)

    def _file(self, place: int, record: Record) -> _Entry | None:
        return self._book.quarantine.read(
            "the letter", record.digest, lambda: self._file_letter(place, record), None
        )

    def _file_letter(self, place: int, record: Record) -> _Entry | None:
        """Add an envelope to the inbox or the sent list.

        Return its entry only if it is new and from another member.
        """
        letter = _letter_of(record)
        if letter is None or self._me is None:
            return None
        entry = _Entry(letter.message, record, is_for(letter, self._setting.me))
        by_me = self._author_of(record) == self._me
        to_me = self._me in letter.to or (not letter.to and not by_me)
        before = self._places.get(letter.message)
        if before is not None:
            # A message may have several envelopes, of which at most one has this node's key.
            known = self._inbox.get(before) or self._sent.get(before)
            if known is None or known.ours or not entry.ours:
                return None
            self._unfile(letter.message, before)
        if to_me:
            self._inbox[place] = entry
        if by_me:
            self._sent[place] = entry
        if to_me or by_me:
            self._places[letter.message] = place
        return entry if to_me and not by_me else None

    def _unfile(self, message: bytes, place: int) -> None:
        self._places.pop(message, None)
        self._inbox.pop(place, None)
        self._sent.pop(place, None)

    def _drop(self, records: Sequence[Record]) -> None:
        """Remove the messages whose records are no longer retained."""
        for record in records:
            letter = _letter_of(record)
            place = None if letter is None else self._places.get(letter.message)
            if letter is None or place is None:
                continue
            entry = self._inbox.get(place) or self._sent.get(place)
            if entry is None or entry.record.digest != record.digest:
                continue
            self._unfile(letter.message, place)
            if letter.message in self._read:
                del self._read[letter.message]
                self._outbox.persist(DropCell(READ_PREFIX + letter.message.hex()))

    # Receipts.

    def _take_receipts(self, changes: Sequence[RecordChange]) -> None:
        """Apply the delivery and read receipts that this member's nodes wrote."""
        for change in changes:
            if change.topic != TOPIC_RECEIPTS or change.key.kind not in (KIND_READ, KIND_DELIVERED):
                continue
            for record in self._book.versions(TOPIC_RECEIPTS, change.key):
                if self._author_of(record) == self._me is not None:
                    messages = self._confirmed(record)
                    if change.key.kind == KIND_READ:
                        self._mark(messages)
                    for message in messages:
                        self._owed.pop(message, None)

    def _mark(self, messages: Iterable[bytes]) -> list[bytes]:
        """Mark messages as read, and return those that are in the inbox and were unread."""
        news = []
        for message in dict.fromkeys(messages):
            if self._places.get(message) in self._inbox and message not in self._read:
                self._read[message] = None
                news.append(message)
        if news:
            self._outbox.persist(*[StoreCell(READ_PREFIX + message.hex(), b"") for message in news])
        return news

    def _owe(self, entries: Sequence[_Entry], now: Instant) -> None:
        """Queue delivery receipts for the messages that this node can decrypt and this member has not
        confirmed.
        """
        mine = [
            entry
            for entry in entries
            if entry.ours and self._author_of(entry.record) != self._me and self._opened(entry) is not None
        ]
        said = self._said_by_me() if mine else {}
        for entry in mine:
            if entry.message not in said and len(self._owed) < self._config.receipts_pending_max:
                self._owed[entry.message] = None
        if self._owed:
            self._set_alarm(now)

    def _said_by_me(self) -> dict[bytes, None]:
        """Return the messages for which any node of this member has written a receipt."""
        return {
            message: None
            for message, times in self.receipts().items()
            if any(member == self._me for member, _ in times)
        }

    def _set_alarm(self, now: Instant) -> None:
        if not self._alarm_set:
            self._alarm_set = True
            wait_s = self._config.receipt_delay_s * (1 + 2 * self._rank())
            self._outbox.wake_in(wait_s, ReceiptsDue(), now)

    def _rank(self) -> int:
        """Return this node's rendezvous rank among its member's online nodes."""
        me, owner_of = self._setting.me, self._membership.owner_of
        owner = owner_of(me)
        if owner is None:
            return 0
        mine = [node for node in self._setting.presence.present() if owner_of(node) == owner]
        ranked = nearest(owner, mine)
        return ranked.index(me) if me in ranked else 0

    @hears(ReceiptsDue)
    def receipts_due(self, timer: ReceiptsDue, late_s: float, now: Instant) -> None:
        """Write one batch of pending delivery receipts, and schedule another if any remain."""
        self._alarm_set = False
        if not self._book.writable(TOPIC_RECEIPTS):
            self._set_alarm(now)
            return
        messages = tuple(self._owed)[: self._config.receipt_ids_max]
        for message in messages:
            del self._owed[message]
        if messages:
            try:
                self._writes.submit(TOPIC_RECEIPTS, [self._receipt(KIND_DELIVERED, messages)], now)
            except CollaError:
                # The write was rejected, usually because too many are pending. Retry shortly.
                self._owed.update(dict.fromkeys(messages))
        if self._owed:
            self._set_alarm(now)
        else:
            self._receipted = self.journal.last
            self._outbox.persist(StoreCell(RECEIPTED_CELL, self._receipted.to_bytes(PLACE_BYTES)))

    def _receipt(self, kind: str, messages: tuple[bytes, ...]) -> tuple[Key, bytes]:
        return Key(kind, random_id(self._setting.rng)), encode_body(Receipt(messages))

    # Records.

    def _author_of(self, record: Record) -> MemberId | None:
        return author_of(self._membership, record)

    def _confirmed(self, record: Record) -> tuple[bytes, ...]:
        """Return the ids of the messages that a receipt confirms."""
        return self._book.quarantine.read(
            "the receipt", record.digest, lambda: decode_receipt(record.body).messages, ()
        )

    def _found(self, place: int, entry: _Entry) -> FoundMessage:
        letter, record = decode_letter(entry.record.body), entry.record
        return FoundMessage(
            place=place,
            id=entry.message,
            author=record.log.node,
            member=self._author_of(record) or MemberId(b""),
            to=letter.to,
            sent_ms=record.stamp.wall_ms,
            content=self._opened(entry),
            read=entry.message in self._read,
        )

    def _opened(self, entry: _Entry) -> Content | None:
        if not entry.ours:
            return None
        return self._book.quarantine.read("the letter", entry.record.digest, lambda: self._open(entry), None)

    def _open(self, entry: _Entry) -> Content | None:
        letter, author = decode_letter(entry.record.body), entry.record.log.node
        return open_letter(self._setting.identity.group, author, letter, self._setting.me, self._key)


class _Entry(msgspec.Struct, frozen=True):
    """An indexed message: its envelope's record, and whether that has a key for this node."""

    message: bytes
    record: Record
    ours: bool


# Envelopes and receipts as records. Part of the storage and wire format.


MessageId: TypeAlias = Annotated[bytes, RANDOM_ID]


class Letter(msgspec.Struct, frozen=True, array_like=True):
    """The record body of an encrypted `MessageContent` with wrapped keys. Empty `to` means all members."""

    message: MessageId
    to: tuple[Annotated[MemberId, KEY], ...]
    keys: tuple[WrappedKey, ...]
    sealed: bytes


class Content(msgspec.Struct, frozen=True, array_like=True):
    """The plaintext of a message. `reply_to` is the id of the message that it answers, or empty."""

    text: str
    reply_to: Annotated[bytes, Meta(max_length=RANDOM_ID_BYTES)] = b""


class Receipt(msgspec.Struct, frozen=True, array_like=True):
    """The body of a `delivered` or `read` record: the author's member received or read these messages."""

    messages: tuple[MessageId, ...]


decode_letter = msgspec.msgpack.Decoder(Letter).decode
decode_receipt = msgspec.msgpack.Decoder(Receipt).decode
_decode_content = msgspec.msgpack.Decoder(Content).decode


def _letter_of(record: Record) -> Letter | None:
    if record.key.kind != KIND_LETTER or len(record.key.subject) != RANDOM_ID_BYTES:
        return None
    return decode_letter(record.body)


def seal_message(
    group: GroupId,
    author: NodeId,
    message: bytes,
    to: tuple[MemberId, ...],
    nodes: Sequence[NodeId],
    content: Content,
    keys_per_letter_max: int,
    rng: Random,
) -> list[tuple[Key, bytes]]:
    """Encrypt a message for `nodes`, and return the (key, body) items of its envelope records.

    Each envelope has the wrapped keys of at most `keys_per_envelope_max` nodes.
    """
    content_key = rng.randbytes(CONTENT_KEY_BYTES)
    sealed = ContentCipher(content_key).seal(0, True, encode_body(content))
    info = _info(group, message, author)
    keys = [WrappedKey(node, wrap(node, content_key, info, rng.randbytes(EPHEMERAL_BYTES))) for node in nodes]
    items = []
    for part, begin in enumerate(range(0, len(keys), keys_per_letter_max)):
        letter = Letter(message, to, tuple(keys[begin : begin + keys_per_letter_max]), sealed)
        items.append((letter_key(message, part), encode_body(letter)))
    return items


def letter_key(message: bytes, part: int) -> Key:
    """Return the record key of envelope number `part` of a message."""
    return Key(KIND_LETTER, digest(message + part.to_bytes(4))[:RANDOM_ID_BYTES])


def is_for(letter: Letter, node: NodeId) -> bool:
    """Return whether the envelope has a wrapped key for `node`."""
    return any(key.node == node for key in letter.keys)


def open_letter(
    group: GroupId, author: NodeId, letter: Letter, node: NodeId, key: DecryptionKey
) -> Content | None:
    """Decrypt a message with this node's key. Return None if it has no key for `node` or fails to decrypt."""
    for wrapped in letter.keys:
        if wrapped.node != node:
            continue
        try:
            content_key = key.unwrap(wrapped.wrapped, _info(group, letter.message, author))
            return _decode_content(ContentCipher(content_key).open(0, True, letter.sealed))
        except (ValueError, RecursionError):
            return None
    return None


def _info(group: GroupId, message: bytes, author: NodeId) -> bytes:
    return b"colla message 1" + group + message + author


def register_messages(book: RecordBook, config: MessagingConfig, quotas: QuotaConfig) -> None:
    """Register the streams of messages and receipts, with their retention limits, in the record set."""
    letters = Retention(config.letters_kept, config.letters_bytes)
    receipts = Retention(config.receipts_kept, config.receipts_bytes)
    book.register(TOPIC_MESSAGES, check_message, retention=letters)
    small = Quota(body_bytes_max=quotas.receipts_body_bytes)
    book.register(TOPIC_RECEIPTS, check_receipt, retention=receipts, quota=small)


def check_message(record: Record) -> None:
    """Raise `ValueError` if a message's envelope is malformed. Records of other kinds pass."""
    if record.key.kind == KIND_LETTER:
        decode_letter(record.body)


def check_receipt(record: Record) -> None:
    """Raise `ValueError` if a receipt is malformed. Records of other kinds pass."""
    if record.key.kind in (KIND_DELIVERED, KIND_READ):
        decode_receipt(record.body)
