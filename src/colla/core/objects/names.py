"""The group's named objects: which object each path leads to, as this node knows it from records and membership.

There is one key per path: its subject is a hash over the path, which the body spells out; so a path may be long, and what is
removed needs no more than the hash. A removal is a version of the path like any other: what is written concurrently to it is
a conflict, not lost.

Invariants:
- The view is a pure function of the records held and of the membership: same sets, same names.
- Of concurrent versions of a path the later stamp wins; the others are shown as conflicts, and what they lead to is kept,
  until somebody writes the path again who has seen them.
- Every member but a guest may write every path: the file space is the group's. What another has written is replaced only
  where the writer says so (`expected`, or `replace`).
- But paths below `.services/ID/` are that service's, in a topic of their own. They count while it exists, from computers that may
  run it; from one that was taken out up to the frontier named then, until the owner has taken these over (`programs`).
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterator, Sequence
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from colla.core.contract.events import (
    CatalogueChanged,
    Conclusion,
    MembershipChanged,
    NamesChanged,
    RecordsChanged,
)
from colla.core.contract.hearing import hears
from colla.core.contract.roles import Right
from colla.core.contract.time import Instant
from colla.core.contract.views import CatalogueView, MembershipView, RecordChange, RecordsView
from colla.core.records.book import NO_QUARANTINE, Quarantine, RecordBook
from colla.core.records.topic import UNBOUNDED, Quota, log_name, undominated
from colla.core.services.catalogue import FRONTIERS_MAX, Frontiers
from colla.model.errors import CollaError
from colla.model.ids import KEY, RANDOM_ID_BYTES, MemberId, NodeId, ObjectId, ServiceId, digest
from colla.model.manifest import PATH_BYTES_MAX, BadPath, check_path
from colla.model.record import TOPIC_OBJECTS, TOPIC_PROGRAMS, Key, Record, encode_body
from colla.model.sealing import CONTENT_KEY_BYTES, TAG_BYTES
from colla.model.service import WrappedKey

KIND_NAME = "name"
KIND_KEY, KIND_CLOSED, KIND_ENDED = "key", "closed", "ended"
"""Beside the names of programs. Each subject there begins with the service's id; that of the tombstone `ended` is no more."""
SERVICES_FOLDER = ".services/"
SERVICE_PATTERN = re.compile(re.escape(SERVICES_FOLDER) + "([0-9a-f]{32})/")
HISTORY_FOLDER = ".history/"
"""Among the names of a service: the cuts of its data, which are not its program's to see."""
NEEDS_MAX = 1024
NOTE_BYTES_MAX = 512
SEALED_KEY_BYTES = CONTENT_KEY_BYTES + TAG_BYTES
SUBJECT_BYTES = 16
TOPICS = (TOPIC_OBJECTS, TOPIC_PROGRAMS)
RECIPIENTS_MAX = 300
"""Computers that one object is sealed for: their keys fit one record."""
SIZE_MAX = 2**60
NOTHING = ObjectId(b"")
"""As `expected`: the path must lead nowhere."""

Needed: TypeAlias = tuple[Annotated[ObjectId, KEY], Annotated[int, Meta(ge=0, le=SIZE_MAX)]]
Items: TypeAlias = list[tuple[Key, bytes]]


class Named(msgspec.Struct, frozen=True, array_like=True, tag="named"):
    """The path leads to this object. `size_bytes` of content and `files` as its author counted them, before sealing."""

    path: Annotated[str, Meta(min_length=1, max_length=PATH_BYTES_MAX)]
    object: Annotated[ObjectId, KEY]
    stored_bytes: Annotated[int, Meta(ge=0, le=SIZE_MAX)]
    size_bytes: Annotated[int, Meta(ge=0, le=SIZE_MAX)]
    files: Annotated[int, Meta(ge=0, le=SIZE_MAX)]
    folder: bool
    sealing: Sealing | None = None
    under: UnderKey | None = None
    needs: Annotated[tuple[Needed, ...], Meta(max_length=NEEDS_MAX)] = ()
    """Further objects without which this one is of no use: they are kept as long."""
    note: Annotated[bytes, Meta(max_length=NOTE_BYTES_MAX)] = b""
    """What can be known of it without getting it. Not sealed."""

    @property
    def objects(self) -> dict[ObjectId, int]:
        """All that the name keeps, with their sizes in bytes."""
        return {self.object: self.stored_bytes, **dict(self.needs)}


class UnderKey(msgspec.Struct, frozen=True, array_like=True):
    """The content key of what a program keeps, sealed under the key of its service that has this id."""

    key: Annotated[bytes, Meta(min_length=SUBJECT_BYTES, max_length=SUBJECT_BYTES)]
    sealed: Annotated[bytes, Meta(min_length=SEALED_KEY_BYTES, max_length=SEALED_KEY_BYTES)]


class KeyGiven(msgspec.Struct, frozen=True, array_like=True):
    """The body of `key`: a key of a service, for all to whom the author ever gave it, who `made` it or was given it."""

    made: bool
    keys: Annotated[tuple[WrappedKey, ...], Meta(max_length=RECIPIENTS_MAX)]


class Closed(msgspec.Struct, frozen=True, array_like=True):
    """The body of `closed`, from the service's owner: no frontier of that log counts any more that is not beyond this."""

    number: int


class Sealing(msgspec.Struct, frozen=True, array_like=True):
    """The object's content is sealed for these members; `to_group`: for whoever is one, now and later.

    `keys` has those of their computers' that the author knew. Computers that come later get theirs from the
    owner's computers.
    """

    to_group: bool
    members: Annotated[tuple[Annotated[MemberId, KEY], ...], Meta(max_length=RECIPIENTS_MAX)]
    keys: Annotated[tuple[WrappedKey, ...], Meta(min_length=1, max_length=RECIPIENTS_MAX)]


class Unnamed(msgspec.Struct, frozen=True, array_like=True, tag="removed"):
    """The path leads nowhere any more."""


Body: TypeAlias = Named | Unnamed

_decoder: msgspec.msgpack.Decoder[Body] = msgspec.msgpack.Decoder(Body)
decode_given = msgspec.msgpack.Decoder(KeyGiven).decode
_decode_closed = msgspec.msgpack.Decoder(Closed).decode


class Names:
    """See the module's docstring."""

    def __init__(
        self,
        records: RecordsView,
        membership: MembershipView,
        catalogue: CatalogueView,
        quarantine: Quarantine = NO_QUARANTINE,
    ) -> None:
        self._records = records
        self._quarantine = quarantine
        self._membership = membership
        self._entries: dict[Key, Entry] = {}
        self._paths: dict[str, Key] | None = None
        self._catalogue = catalogue
        self._written: dict[bytes, dict[Key, None]] = {}
        self._frontiers: dict[ServiceId, dict[bytes, int]] = {}
        self._judged_by: dict[ServiceId, object] = {}
        self._refresh(self._all())

    # Reading.

    def find(self, path: str) -> Entry | None:
        """The entry of a path that leads somewhere, or has a conflict that does."""
        return self._entries.get(key_of(path))

    def entries(self, prefix: str = "") -> Iterator[Entry]:
        """All entries whose path is `prefix` or begins with it, in the order of their paths."""
        if self._paths is None:
            self._paths = {self._entries[key].path: key for key in self._entries}
            self._paths = dict(sorted(self._paths.items()))
        for path, key in self._paths.items():
            if path.startswith(prefix):
                yield self._entries[key]

    def referenced(self) -> dict[ObjectId, int]:
        """Every object that a path leads to, losers of conflicts included, with its size in bytes."""
        found: dict[ObjectId, int] = {}
        for entry in self._entries.values():
            for version in (entry.current, *entry.conflicts):
                if version.named is not None:
                    found.update(version.named.objects)
        return found

    def members(self) -> Iterator[tuple[ObjectId, MemberId]]:
        """The same objects, each with who named it, or made the service whose program did."""
        for key, entry in self._entries.items():
            service = self._catalogue.service(ServiceId(key.subject[:-SUBJECT_BYTES]))
            for one in (entry.current, *entry.conflicts):
                for kept in one.named.objects if one.named is not None else ():
                    yield kept, one.member if service is None else service.specification.owner

    # Reading what is a service's.

    def written(self, service: ServiceId) -> Collection[Key]:
        """Its names of which a record counts, the removed ones included."""
        return self._written.get(service, {})

    def keys_used(self, service: ServiceId) -> list[bytes]:
        """The ids of the keys under which its objects are sealed, sorted."""
        entries = [self._entries[key] for key in self.written(service) if key in self._entries]
        named = [one.named for entry in entries for one in (entry.current, *entry.conflicts)]
        return sorted({one.under.key for one in named if one is not None and one.under is not None})

    def reached(self, service: ServiceId) -> Frontiers:
        """Of each log the number of the last of its names that counts."""
        records = [record for key in self.written(service) for record in self._counting(key)]
        last = {record.log: record.number for record in sorted(records, key=lambda one: one.number)}
        return tuple(sorted((log_name(log), number) for log, number in last.items()))[:FRONTIERS_MAX]

    def frontiers(self, service: ServiceId) -> dict[bytes, int]:
        """Those of its frontiers that its owner has not closed."""
        known = self._catalogue.service(service)
        if known is None:
            return {}
        if service not in self._frontiers:
            found = self._frontiers[service] = dict(sorted(known.frontiers))
            for log, number in list(found.items()):
                for record in self._records.versions(TOPIC_PROGRAMS, Key(KIND_CLOSED, service + log)):
                    writer = self._membership.writer(record)
                    by_owner = (
                        writer is not None and writer.member == known.owner and writer.role.may(Right.OFFER)
                    )
                    if by_owner and _decode_closed(record.body).number >= number:
                        found.pop(log, None)
        return self._frontiers[service]

    def left_behind(self, service: ServiceId) -> list[Record]:
        """The last words on its names that count by a frontier only."""
        last = [record for key in self.written(service) for record in undominated(self._counting(key))]
        return [record for record in last if not self._is_entrusted(record)]

    # Keeping up to date.

    @hears(RecordsChanged)
    def records_changed(self, changes: Sequence[RecordChange], now: Instant) -> list[Conclusion]:
        """Records changed: does a path lead elsewhere now?"""
        changed = dict.fromkeys(change.key for change in changes if change.topic in TOPICS)
        closing = {_service_at(key): None for key in changed if key.kind == KIND_CLOSED}
        keys = [*(key for key in changed if key.kind == KIND_NAME), *self._of_services(closing)]
        return [NamesChanged()] if self._refresh(keys) else []

    @hears(CatalogueChanged)
    def catalogue_changed(self, services: Sequence[ServiceId], now: Instant) -> list[Conclusion]:
        """Services came, ended, or may run elsewhere: do other names of them count now?"""
        other: dict[ServiceId, None] = {}
        for service in services:
            before, known = self._judged_by.pop(service, ()), self._catalogue.service(service)
            if known is not None:
                self._judged_by[service] = (known.owner, known.specification.runs_on, known.frontiers)
            if before != self._judged_by.get(service):
                other[service] = None
        return [NamesChanged()] if self._refresh(self._of_services(other)) else []

    @hears(MembershipChanged)
    def membership_changed(self, now: Instant) -> list[Conclusion]:
        """Who may write changed: does a path lead elsewhere now?"""
        return [NamesChanged()] if self._refresh(self._all()) else []

    # Operations: each returns the items to write, or raises `CollaError`.

    def name(
        self, named: Named, author: MemberId, expected: ObjectId | None = None, *, replace: bool = False
    ) -> Items:
        """Let `named.path` lead to an object. With `expected`: only if it leads there (`NOTHING`: nowhere) now.

        Raises `bad_name`, `not_allowed`, `changed_meanwhile` (not as expected), `name_taken` (another member's).
        """
        path = self.check(named.path, author, expected, replace=replace)
        return [(key_of(path), encode_body(msgspec.structs.replace(named, path=path)))]

    def remove(
        self, path: str, author: MemberId, expected: ObjectId | None = None, *, replace: bool = False
    ) -> Items:
        """Let the path lead nowhere. Raises as `name`, and `not_found`."""
        path = clean_path(path)
        if self.find(path) is None:
            raise no_such_object(path)
        self.check(path, author, expected, replace=replace)
        return [(key_of(path), encode_body(Unnamed()))]

    def check(
        self, path: str, author: MemberId, expected: ObjectId | None = None, *, replace: bool = False
    ) -> str:
        """Whether `author` may write the path now; returns it cleaned. Raises as `name`."""
        path = clean_path(path)
        if path.startswith(SERVICES_FOLDER) and service_of(path) is None:
            raise CollaError(
                "bad_name", f"{SERVICES_FOLDER} is for what programs keep.", "Choose another name."
            )
        if not self._may_write(author):
            raise CollaError(
                "not_allowed",
                "Guests may get named files but not name or remove any.",
                "Ask an administrator to be a member.",
            )
        entry = self.find(path)
        current = entry.current if entry is not None else None
        if expected is not None:
            if (current.object if current is not None else NOTHING) != expected:
                raise CollaError(
                    "changed_meanwhile",
                    f"{path!r} leads elsewhere by now.",
                    "Look at it again: `colla object show`.",
                )
        elif not replace and current is not None and current.named is not None and current.member != author:
            owner = self._membership.member(current.member)
            raise CollaError(
                "name_taken",
                f"{path!r} is {owner.name if owner is not None else 'another member'}'s.",
                "Choose another name, or say that it shall be replaced: --replace.",
            )
        return path

    # Inside.

    def _all(self) -> list[Key]:
        self._frontiers.clear()
        known = {key: None for topic in TOPICS for key in self._records.keys(topic, KIND_NAME)}
        return [*known, *(key for key in self._entries if key not in known)]

    def _may_write(self, member: MemberId) -> bool:
        info = self._membership.member(member)
        return info is not None and info.may(Right.OFFER)

    def _refresh(self, keys: Sequence[Key]) -> bool:
        changed = False
        for key in keys:
            entry = self._read(key)
            if entry == self._entries.get(key):
                continue
            changed = True
            self._paths = None
            if entry is None:
                del self._entries[key]
            else:
                self._entries[key] = entry
        return changed

    def _read(self, key: Key) -> Entry | None:
        return self._quarantine.read("the name", key.subject, lambda: self._merge(key), None)

    def _merge(self, key: Key) -> Entry | None:
        """The path as its records give it; None when neither it nor a conflict leads anywhere."""
        records = self._counting(key)
        if service := key.subject[:-SUBJECT_BYTES]:
            if records:
                self._written.setdefault(service, {})[key] = None
            elif key in self._written.get(service, ()):
                del self._written[service][key]
        free = undominated(records)
        if not free:
            return None
        versions = [self._version(record) for record in free]
        others = [version for version in versions[1:] if version.object != versions[0].object]
        path = next((one.named.path for one in versions if one.named is not None), None)
        if path is None or (not service and path.startswith(SERVICES_FOLDER)):
            return None
        earlier = [self._version(record) for record in records if record not in free]
        earlier.sort(key=lambda version: (-version.written_s, version.node))
        return Entry(path, versions[0], tuple(others), tuple(earlier))

    def _counts(self, record: Record) -> bool:
        writer = self._membership.writer(record)
        if writer is None or not writer.role.may(Right.OFFER):
            return False
        if record.log.topic == TOPIC_OBJECTS or self._is_entrusted(record):
            return True
        return record.number <= self.frontiers(_service_at(record.key)).get(log_name(record.log), 0)

    def _counting(self, key: Key) -> list[Record]:
        return [record for record in self._records.versions(topic_of(key), key) if self._counts(record)]

    def _is_entrusted(self, record: Record) -> bool:
        known, writer = self._catalogue.service(_service_at(record.key)), self._membership.writer(record)
        return known is not None and writer is not None and known.entrusted_to(record.log.node, writer.member)

    def _of_services(self, services: Collection[ServiceId]) -> list[Key]:
        """The keys of their names, which are to be judged anew."""
        for service in services:
            self._frontiers.pop(service, None)
        keys = self._records.keys(TOPIC_PROGRAMS, KIND_NAME) if services else ()
        return [key for key in keys if _service_at(key) in services]

    def _version(self, record: Record) -> Version:
        body = _decoder.decode(record.body)
        writer = self._membership.writer(record)
        member = writer.member if writer is not None else MemberId(b"")
        named = body if isinstance(body, Named) else None
        return Version(named, member, record.log.node, record.stamp.wall_ms / 1000)


class Entry(msgspec.Struct, frozen=True):
    """One path. `conflicts`: concurrent versions that lost; `earlier`: what other nodes wrote before, newest first."""

    path: str
    current: Version
    conflicts: tuple[Version, ...] = ()
    earlier: tuple[Version, ...] = ()


class Version(msgspec.Struct, frozen=True):
    """What one record says of a path: where it leads (`named`; None: removed), who says so, and when (Unix time)."""

    named: Named | None
    member: MemberId
    node: NodeId
    written_s: float

    @property
    def object(self) -> ObjectId:
        """Empty when the path was removed."""
        return self.named.object if self.named is not None else NOTHING


def key_of(path: str) -> Key:
    """The key of the records about `path`, which `clean_path` returned."""
    return Key(KIND_NAME, (service_of(path) or b"") + digest(path.encode())[:SUBJECT_BYTES])


def topic_of(key: Key) -> str:
    """Where the records of a name stand."""
    return TOPIC_OBJECTS if len(key.subject) == SUBJECT_BYTES else TOPIC_PROGRAMS


def service_of(path: str) -> ServiceId | None:
    """The service whose name this is; None for one of the members'."""
    found = SERVICE_PATTERN.match(path)
    return ServiceId(bytes.fromhex(found[1])) if found else None


def is_history(path: str) -> bool:
    """Whether it names a cut of a service's data."""
    found = SERVICE_PATTERN.match(path)
    return found is not None and path.startswith(HISTORY_FOLDER, found.end())


def _service_at(key: Key) -> ServiceId:
    return ServiceId(key.subject[:RANDOM_ID_BYTES])


def clean_path(path: str) -> str:
    """The path as it names an object: relative, `/` between its parts, in Unicode's normal form C.

    Raises `CollaError("bad_name")`.
    """
    cleaned = unicodedata.normalize("NFC", path)
    try:
        check_path(cleaned)
    except BadPath as error:
        raise CollaError(
            "bad_name",
            f"{path!r} cannot name an object: it {error.reason}.",
            "Name it like 'photos/2026/lake.jpg'.",
        ) from None
    return cleaned


def no_such_object(path: str) -> CollaError:
    """Nothing is called so (`not_found`)."""
    return CollaError("not_found", f"There is no object called {path!r}.", "`colla ls` lists them.")


def wrap_info(group: bytes, object_id: ObjectId) -> bytes:
    """What a wrapped content key is bound to: it opens this object and no other."""
    return b"colla object 1" + group + object_id


def register_names(book: RecordBook, quota: Quota = UNBOUNDED, of_service: Quota = UNBOUNDED) -> None:
    """Let the book hold the records that name objects: the members', and those of each service."""
    book.register(TOPIC_OBJECTS, check_name_record, quota=quota)
    of_service = msgspec.structs.replace(of_service, family_bytes=RANDOM_ID_BYTES)
    book.register(TOPIC_PROGRAMS, _check_program_record, tombstone=KIND_ENDED, quota=of_service)


def _check_program_record(record: Record) -> None:
    kind = record.key.kind
    if len(record.key.subject) != RANDOM_ID_BYTES + (0 if kind == KIND_ENDED else SUBJECT_BYTES):
        raise ValueError("the subject is not of a service")
    if kind == KIND_NAME:
        _check_name(record)
    elif kind == KIND_KEY:
        decode_given(record.body)
    elif kind == KIND_CLOSED:
        _decode_closed(record.body)
    elif kind == KIND_ENDED and record.body:
        raise ValueError("a tombstone has no body")


def check_name_record(record: Record) -> None:
    """Raise `ValueError` unless the body keeps the rules and stands under the key of its path. Other kinds pass."""
    if record.key.kind != KIND_NAME:
        return
    if len(record.key.subject) != SUBJECT_BYTES:
        raise ValueError("the subject of a name is the beginning of a hash")
    _check_name(record)


def _check_name(record: Record) -> None:
    body = _decoder.decode(record.body)
    if isinstance(body, Named):
        try:
            check_path(body.path)
        except BadPath as error:
            raise ValueError(error.message) from None
        # Whether a path is in normal form depends on the version of Unicode: it is judged where a path is written only.
        if record.key != key_of(body.path):
            raise ValueError("the key of a name is not that of its path")
        if (body.under is None) != (record.log.topic == TOPIC_OBJECTS) or (body.under and body.sealing):
            raise ValueError("what a program keeps, and nothing else, is sealed under a key of its service")
