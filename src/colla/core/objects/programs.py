"""Objects that services store: encryption with service keys, quotas, and cleanup (decision 0033).

`names` decides which name records are valid. This module prepares them, and writes these follow-up records:
- If an allowed node lacks a service key, any node that has the key wraps it for that node.
- If a node is no longer allowed, the owner's nodes reissue its records up to its frontier, and then close the
  frontier.
- If the service is removed, each node that wrote for it deletes those records with one tombstone.

Invariants: a node encrypts only with a key that it created itself and that, as far as it knows, only
currently allowed nodes have received. Keys are wrapped only for nodes that may run the service.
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
    """Timer to write pending key grants, reissued records and tombstones for services' objects."""


class Programs:
    """Manages the encryption keys, quotas and cleanup of the objects that services store."""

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
        """Check that this node may write `path` in the service's namespace.

        Raises:
            CollaError: `not_found`, `not_allowed` or `quota_reached`.
        """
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
        """Return whether the services of this service's creator have used up their quota on this member's
        nodes.
        """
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
        """Encrypt an object's content key with a service key, creating that key if needed. Call `check_write`
        first.

        Returns:
            The record items to write before the name, and `binding` with the encrypted content key.
        """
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
        """Return the key that decrypts a service's object.

        Raises:
            CollaError: `not_recipient` if this node may not or cannot decrypt it, or `not_ready` until the
                service key arrives.
        """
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

    # Follow-up records.

    @hears(CatalogueChanged)
    def catalogue_changed(self, services: Sequence[ServiceId], now: Instant) -> None:
        """Reissue records at once, because a disallowed node's next write would replace its last
        valid one.
        """
        for service in services:
            if self._names.written(service):
                self._attempt(self._take_over, service, now)
        self.look_soon(now)

    @hears(MembershipChanged, RoundBegan, BookOpened)
    def look_soon(self, now: Instant) -> None:
        """Schedule maintenance after a random delay, so that usually only one node shares each key."""
        if not self._waking and self._book.summary((TOPIC_PROGRAMS,)):
            self._waking = True
            pause_s = self._config.programs_pause_s * len(self._setting.presence.present())
            self._setting.outbox.wake_in(self._setting.rng.random() * pause_s, ProgramsDue(), now)

    @hears(ProgramsDue)
    def due(self, timer: ProgramsDue, late_s: float, now: Instant) -> None:
        """Write tombstones for removed services. For the others, reissue records and share missing keys."""
        self._waking = False
        for service in map(ServiceId, self._book.unended(TOPIC_PROGRAMS)):
            if self._setting.catalogue.eliminated(service):
                self._attempt(self._end, service, now)
        for known in self._setting.catalogue.services():
            if self._names.written(known.id):
                self._attempt(self._take_over, known.id, now)
                self._attempt(self._pass_keys, known.id, now)

    def _attempt(self, write: Callable[[ServiceId, Instant], None], service: ServiceId, now: Instant) -> None:
        """Call `write`. A failure is reported once per service and retried in the next round."""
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
        """On the owner's nodes, reissue the records of disallowed nodes and close their frontiers.

        A frontier is only a stopgap, because a disallowed node can replace its records or sign new ones with
        old numbers.
        """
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
        """Return the nodes that may run the service: this node first, then those of the service's owner."""
        found = [one for one in self._setting.membership.nodes() if self._may_run(service, one.id)]
        found.sort(key=lambda one: (one.id != self._setting.me, one.member != service.owner))
        return [one.id for one in found]

    def _given(self, service: Service, about: Key) -> tuple[KeyGiven, dict[NodeId, None]]:
        """Return this node's grant of a key, and the nodes that have the key according to this and allowed
        nodes.
        """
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
        """Unwrap a service key from any grant for this node, and verify it against its id.

        Return None on failure.
        """
        for record in self._book.versions(TOPIC_PROGRAMS, about):
            mine = [one for one in decode_given(record.body).keys if one.node == self._setting.me]
            try:
                key = self._own_key.unwrap(mine[0].wrapped, self._info(service)) if mine else None
            except UnsealError:
                continue  # The grant is forged; another may be valid.
            if key is not None and service + _id_of(key) == about.subject:
                return key
        return None

    def _wrap(self, service: ServiceId, key: bytes, nodes: Sequence[NodeId]) -> tuple[WrappedKey, ...]:
        found = []
        for node in nodes:
            try:
                wrapped = wrap(node, key, self._info(service), self._setting.rng.randbytes(EPHEMERAL_BYTES))
            except ValueError:
                # A malicious member admitted a node whose id is not a key. List it with a dummy value to stop
                # retries.
                wrapped = bytes(WRAPPED_KEY_BYTES)
            found.append(WrappedKey(node, wrapped))
        return tuple(found)

    def _info(self, service: ServiceId) -> bytes:
        return b"colla service key 1" + self._setting.identity.group + service


def _id_of(key: bytes) -> bytes:
    return digest(b"colla service key id 1" + key)[:SUBJECT_BYTES]


def _cipher(key: bytes, object_id: ObjectId) -> ContentCipher:
    """Return a cipher that is used only for the content key of this object."""
    return ContentCipher(digest(b"colla service content 1" + key + object_id))
