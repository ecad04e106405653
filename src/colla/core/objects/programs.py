"""What programs keep: sealed under keys of their service, within its quota, for as long as it exists (decision 0033).

Which of their names count is for `names` to say. This room writes them, and what has to be written about them later:

    a computer that may run the service lacks a key   whoever has the key wraps it for that computer
    a computer was taken out                          the owner's computers say again what it wrote up to its frontier, and close that
    the service was eliminated                        each computer that wrote for it ends all of that with one record

Invariants: a computer seals under a key that it made itself and that, as far as it knows, went to nobody who may not run the
service now. Keys are wrapped for computers that may run the service, and for no others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from colla.core.contract.codec import Timer
from colla.core.contract.events import BookOpened, CatalogueChanged, MembershipChanged, RoundBegan
from colla.core.contract.hearing import hears
from colla.core.contract.roles import Right
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.objects.names import (
    KIND_CLOSED,
    KIND_ENDED,
    KIND_KEY,
    RECIPIENTS_MAX,
    SUBJECT_BYTES,
    Closed,
    Items,
    KeyGiven,
    Named,
    Names,
    UnderKey,
    decode_given,
    key_of,
    service_of,
)
from colla.core.records.book import RecordBook
from colla.core.records.spreading import Writes
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ObjectId, ServiceId, digest
from colla.model.record import TOPIC_PROGRAMS, Key, encode_body
from colla.model.sealing import (
    CONTENT_KEY_BYTES,
    EPHEMERAL_BYTES,
    ContentCipher,
    DecryptionKey,
    UnsealError,
    wrap,
)
from colla.model.service import WRAPPED_KEY_BYTES, Service, WrappedKey


class ProgramsDue(Timer, frozen=True):
    """Look what has to be written about the names of programs."""


class Programs:
    """See the module."""

    def __init__(self, setting: Setting, book: RecordBook, names: Names, writes: Writes) -> None:
        self._setting = setting
        self._config = setting.config.quotas
        self._book = book
        self._names = names
        self._writes = writes
        self._own_key = DecryptionKey(setting.identity.secret.seed)
        self._said_again: dict[ServiceId, dict[bytes, None]] = {}
        self._complained: dict[ServiceId, None] = {}
        self._waking = False

    # Writing and reading.

    def check(self, service: ServiceId, path: str) -> None:
        """Whether this computer may write that name of the service. Raises `not_found`, `not_allowed`, `quota_reached`."""
        setting = self._setting
        known = setting.catalogue.service(service)
        if known is None:
            raise CollaError("not_found", f"{path!r} is of no service that exists.", "Choose another name.")
        if not self._may_run(known, setting.me):
            text = f"Only computers that may run {known.name} write its names."
            raise CollaError("not_allowed", text, "Do it on a computer of its owner.")
        written = self._names.written(service)
        if key_of(path) not in written and len(written) >= self._config.names:
            text = f"{known.name} has {self._config.names} names, the removed ones included: as many as a service may."
            raise CollaError("quota_reached", text, "Use names again, or keep more under each.")
        versions = self._book.versions(TOPIC_PROGRAMS, key_of(path))
        if all(one.log.node != setting.me for one in versions) and self._is_full(known):
            text = f"The services of who made {known.name} have written as many names from here as they may."
            raise CollaError("quota_reached", text, "Eliminate one that is not needed: `colla eliminate`.")

    def _is_full(self, service: Service) -> bool:
        """Whether the services of its maker fill their part of what this member's computers may write for programs."""
        setting = self._setting
        sharer, member = setting.sharer(service.specification.owner), setting.member()
        theirs = [
            one.id
            for one in setting.catalogue.services()
            if setting.sharer(one.specification.owner) == sharer
        ]
        mine = [one.id for one in setting.membership.nodes() if one.member == member]
        filled = self._book.families(TOPIC_PROGRAMS, mine)
        return sum(filled.get(one, 0) for one in theirs) >= self._config.programs_bytes

    def seal(self, service: ServiceId, named: Named, content_key: bytes) -> tuple[Items, Named]:
        """What must be written before the name, which passed `check`; and the name with its content key sealed."""
        known = self._setting.catalogue.service(service)
        assert known is not None
        items: Items = []
        key = self._sound_key(known)
        if key is None:
            key = self._setting.rng.randbytes(CONTENT_KEY_BYTES)
            given = KeyGiven(True, self._wrap(service, key, self._readers(known)[:RECIPIENTS_MAX]))
            items.append((Key(KIND_KEY, service + _id_of(key)), encode_body(given)))
        under = UnderKey(_id_of(key), _cipher(key, named.object).seal(0, True, content_key))
        return items, replace(named, sealing=None, under=under)

    def content_key(self, named: Named) -> bytes:
        """What opens the object of a service's name. Raises `not_recipient`, and `not_ready` while the key has not come."""
        service = service_of(named.path)
        known = self._setting.catalogue.service(service) if service is not None else None
        if known is None or named.under is None or not self._may_run(known, self._setting.me):
            text = f"{named.path!r} is sealed for the computers that may run its service."
            raise CollaError("not_recipient", text, "Ask the service's owner for it.")
        key = self._open(known.id, Key(KIND_KEY, known.id + named.under.key))
        if key is None:
            hint = f"Try again when a computer is here that could run {known.name} before."
            raise CollaError("not_ready", f"The key of {named.path!r} has not come yet.", hint)
        try:
            return _cipher(key, named.object).open(0, True, named.under.sealed)
        except UnsealError:
            raise CollaError(
                "not_recipient", f"{named.path!r} was sealed wrongly.", "Write it anew."
            ) from None

    # What has to be written later.

    @hears(CatalogueChanged)
    def catalogue_changed(self, services: Sequence[ServiceId], now: Instant) -> None:
        """Take over at once: the next write of who was taken out would replace the last one that counts."""
        for service in services:
            if self._names.written(service):
                self._attempt(self._take_over, service, now)
        self.look_soon(now)

    @hears(MembershipChanged, RoundBegan, BookOpened)
    def look_soon(self, now: Instant) -> None:
        """Each after a pause of its own, so that mostly one passes a key on and the others see that it is done."""
        if not self._waking and self._book.summary((TOPIC_PROGRAMS,)):
            self._waking = True
            pause_s = self._config.programs_pause_s * len(self._setting.presence.present())
            self._setting.outbox.wake_in(self._setting.rng.random() * pause_s, ProgramsDue(), now)

    @hears(ProgramsDue)
    def due(self, timer: ProgramsDue, late_s: float, now: Instant) -> None:
        """See the table of the module."""
        self._waking = False
        for service in map(ServiceId, self._book.unended(TOPIC_PROGRAMS)):
            if self._setting.catalogue.eliminated(service):
                self._attempt(self._end, service, now)
        for known in self._setting.catalogue.services():
            if self._names.written(known.id):
                self._attempt(self._take_over, known.id, now)
                self._attempt(self._pass_keys, known.id, now)

    def _attempt(self, write: Callable[[ServiceId, Instant], None], service: ServiceId, now: Instant) -> None:
        """What cannot be written now is tried again in the next round; people are told once."""
        if not self._book.writable(TOPIC_PROGRAMS):
            return
        try:
            write(service, now)
        except CollaError as error:
            if service not in self._complained:
                self._complained[service] = None
                text = f"Records about what a program keeps cannot be written now. {error.message}"
                self._setting.outbox.notify("names_delayed", text, service=service)

    def _end(self, service: ServiceId, now: Instant) -> None:
        self._writes.submit(TOPIC_PROGRAMS, [(Key(KIND_ENDED, service), b"")], now)
        self._said_again.pop(service, None)
        self._complained.pop(service, None)

    def _take_over(self, service: ServiceId, now: Instant) -> None:
        """Who was taken out can replace its records, and sign others under old numbers: so its frontier is only a bridge."""
        setting = self._setting
        known = setting.catalogue.service(service)
        frontiers = self._names.frontiers(service)
        if known is None or not frontiers or known.owner != setting.membership.owner_of(setting.me):
            return
        self._pass_keys(service, now)
        said = self._said_again.setdefault(service, {})
        left = [one for one in self._names.left_behind(service) if one.digest not in said]
        again = sorted(left, key=lambda one: one.stamp)[-self._config.taken_over_at_once :]
        items = [(one.key, one.body) for one in again]
        held = {one.log: one.number for one in self._book.summary((TOPIC_PROGRAMS,))}
        whole = [
            log for log, number in frontiers.items() if held.get(log, 0) >= number and len(again) == len(left)
        ]
        items += [(Key(KIND_CLOSED, service + log), encode_body(Closed(frontiers[log]))) for log in whole]
        self._writes.submit(TOPIC_PROGRAMS, items, now, again=again)
        said.update((one.digest, None) for one in again)
        if len(whole) == len(frontiers):
            del self._said_again[service]
        elif again:
            self.look_soon(now)

    def _pass_keys(self, service: ServiceId, now: Instant) -> None:
        known = self._setting.catalogue.service(service)
        assert known is not None
        readers, items = self._readers(known), []
        for key_id in self._names.keys_used(service):
            about = Key(KIND_KEY, service + key_id)
            mine, having = self._given(known, about)
            lacking = [node for node in readers if node not in having][: RECIPIENTS_MAX - len(mine.keys)]
            if lacking and (key := self._open(service, about)) is not None:
                more = replace(mine, keys=mine.keys + self._wrap(service, key, lacking))
                items.append((about, encode_body(more)))
        self._writes.submit(TOPIC_PROGRAMS, items, now)

    # Keys.

    def _may_run(self, service: Service, node: NodeId) -> bool:
        membership = self._setting.membership
        role = membership.role_of(node)
        return (
            role is not None
            and role.may(Right.OFFER)
            and service.entrusted_to(node, membership.owner_of(node))
        )

    def _readers(self, service: Service) -> list[NodeId]:
        """The computers that may run it: this one first, then its owner's."""
        found = [one for one in self._setting.membership.nodes() if self._may_run(service, one.id)]
        found.sort(key=lambda one: (one.id != self._setting.me, one.member != service.owner))
        return [one.id for one in found]

    def _given(self, service: Service, about: Key) -> tuple[KeyGiven, dict[NodeId, None]]:
        """What this computer has said of a key; and who has it, by its word and that of those that may run the service."""
        mine = KeyGiven(False, ())
        having: dict[NodeId, None] = {}
        for record in self._book.versions(TOPIC_PROGRAMS, about):
            own = record.log.node == self._setting.me
            if own or self._may_run(service, record.log.node):
                given = decode_given(record.body)
                having.update((one.node, None) for one in given.keys)
                mine = given if own and len(given.keys) > len(mine.keys) else mine
        return mine, having

    def _sound_key(self, service: Service) -> bytes | None:
        for about in self._book.keys(TOPIC_PROGRAMS, KIND_KEY):
            if about.subject.startswith(service.id):
                mine, having = self._given(service, about)
                if mine.made and all(self._may_run(service, node) for node in having):
                    return self._open(service.id, about)
        return None

    def _open(self, service: ServiceId, about: Key) -> bytes | None:
        """The key, whoever wrapped it for this computer: its id shows whether it is the right one."""
        for record in self._book.versions(TOPIC_PROGRAMS, about):
            mine = [one for one in decode_given(record.body).keys if one.node == self._setting.me]
            try:
                key = self._own_key.unwrap(mine[0].wrapped, self._info(service)) if mine else None
            except UnsealError:
                continue  # A liar's: another record may have the key.
            if key is not None and service + _id_of(key) == about.subject:
                return key
        return None

    def _wrap(self, service: ServiceId, key: bytes, nodes: Sequence[NodeId]) -> tuple[WrappedKey, ...]:
        found = []
        for node in nodes:
            try:
                wrapped = wrap(node, key, self._info(service), self._setting.rng.randbytes(EPHEMERAL_BYTES))
            except ValueError:
                # A liar let in a computer whose id is no key: it is named, lest it be tried for ever, and gets nothing.
                wrapped = bytes(WRAPPED_KEY_BYTES)
            found.append(WrappedKey(node, wrapped))
        return tuple(found)

    def _info(self, service: ServiceId) -> bytes:
        return b"colla service key 1" + self._setting.identity.group + service


def _id_of(key: bytes) -> bytes:
    return digest(b"colla service key id 1" + key)[:SUBJECT_BYTES]


def _cipher(key: bytes, object_id: ObjectId) -> ContentCipher:
    """What seals the content key of one object, and nothing else."""
    return ContentCipher(digest(b"colla service content 1" + key + object_id))
