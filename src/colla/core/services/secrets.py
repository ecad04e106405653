"""The secrets of services: sealed when they are set, opened where replicas run, their keys passed on.

As messages are (`core/talk/letters`): a value is sealed once under a content key of its own, and that key is
wrapped with HPKE for each computer that may read it, known by the node's id alone. What is passed on later are the content
keys, several in one box for the one node. Every wrap is bound to the group, the service and its purpose (the name too, or
the recipient), so that a record of another service cannot make somebody open it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Annotated, Protocol

import msgspec
from msgspec import Meta

from colla.core.contract.effects import DropCell, StoreCell
from colla.core.contract.hearing import hears
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.services.catalogue import KEYS_MAX, PAST_MAX, Catalogue, SecretBody, secret_key
from colla.core.services.messages import KeysAnswer, KeysErrand
from colla.model.errors import CollaError
from colla.model.ids import GroupId, MemberId, NodeId, ServiceId
from colla.model.record import Key, encode_body
from colla.model.sealing import (
    CONTENT_KEY_BYTES,
    EPHEMERAL_BYTES,
    ContentCipher,
    DecryptionKey,
    UnsealError,
    wrap,
)
from colla.model.service import SECRETS_MAX, Hidden, SealedSecret, Service, WrappedKey, check_secret_name

ID_BYTES = 16

_Id = Annotated[bytes, Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
_ContentKey = Annotated[bytes, Meta(min_length=CONTENT_KEY_BYTES, max_length=CONTENT_KEY_BYTES)]
_encoder = msgspec.msgpack.Encoder()
_keys: msgspec.msgpack.Decoder[dict[bytes, bytes]] = msgspec.msgpack.Decoder(
    Annotated[dict[_Id, _ContentKey], Meta(max_length=SECRETS_MAX)]
)


def seal_value(
    group: GroupId, service: ServiceId, name: str, value: Hidden, nodes: Sequence[NodeId], rng: Random
) -> tuple[tuple[WrappedKey, ...], bytes]:
    """The keys for `nodes`, and the sealed value."""
    content_key = rng.randbytes(CONTENT_KEY_BYTES)
    info = _value_info(group, service, name)
    keys = tuple(
        WrappedKey(node, wrap(node, content_key, info, rng.randbytes(EPHEMERAL_BYTES))) for node in nodes
    )
    return keys, ContentCipher(content_key).seal(0, True, value.text.encode())


def unwrap_own(
    group: GroupId, service: ServiceId, secret: SealedSecret, node: NodeId, key: DecryptionKey
) -> bytes | None:
    """The content key, when the record itself has it for this node; else None."""
    for wrapped in secret.keys:
        if wrapped.node != node:
            continue
        try:
            return key.unwrap(wrapped.wrapped, _value_info(group, service, secret.name))
        except UnsealError:
            return None
    return None


def open_value(secret: SealedSecret, content_key: bytes | None) -> Hidden | None:
    """The value; None when that is not its key."""
    if content_key is None:
        return None
    try:
        return Hidden(ContentCipher(content_key).open(0, True, secret.sealed).decode())
    except (UnsealError, ValueError):
        return None


def seal_keys(
    group: GroupId, service: ServiceId, keys: Mapping[bytes, bytes], node: NodeId, rng: Random
) -> bytes:
    """Content keys, by the ids of their secrets, readable by the one node."""
    info = _keys_info(group, service, node)
    return wrap(node, _encoder.encode(keys), info, rng.randbytes(EPHEMERAL_BYTES))


def open_keys(
    group: GroupId, service: ServiceId, sealed: bytes, node: NodeId, key: DecryptionKey
) -> dict[bytes, bytes]:
    """What `seal_keys` was given; nothing when it is not for this node, or not whole."""
    try:
        return _keys.decode(key.unwrap(sealed, _keys_info(group, service, node)))
    except (UnsealError, msgspec.DecodeError):
        return {}


def _value_info(group: GroupId, service: ServiceId, name: str) -> bytes:
    return b"colla secret 1" + group + service + name.encode()


def _keys_info(group: GroupId, service: ServiceId, node: NodeId) -> bytes:
    return b"colla secret keys 1" + group + service + node


CELL_PREFIX = "secret-keys/"
UNWRAPPED_MAX = 4096
"""Keys that were unwrapped before, or found to be for others: kept in memory, made anew when they are too many."""
TOLD_MAX = 4096
"""Of so many keys it is remembered to whom they were given: who asks again and again pushes nothing out of the group's history."""


class SecretsHere(Protocol):
    """What running replicas needs to know of secrets."""

    def lacking(self, service: ServiceId) -> tuple[SealedSecret, ...]:
        """The secrets of the service that this node cannot open."""

    def reveal(self, service: ServiceId) -> tuple[tuple[str, Hidden], ...]:
        """All that it can open, by name."""

    def tidy(self, running: Sequence[ServiceId], now: Instant) -> None:
        """Replicas of these services are here; what nobody here needs any more is forgotten."""

    def take(self, service: ServiceId, sealed: bytes) -> bool:
        """Somebody gave keys; returns whether any of them was lacking."""


class Keyring:
    """The content keys of secrets that this node may use: those wrapped for it when they were set, and those given to it.

    What was given is kept sealed for this node's own key in a cell per service, so that a replica starts again after a
    failure, a restart or a power cut although nobody else is there.

    Invariants: only keys that open a present secret of the service are kept; values in clear are made when asked for and kept
    nowhere. Keys that were given are forgotten `kept_s` after the last replica of the service here was seen, at once when the
    service does not exist any more.
    """

    def __init__(self, setting: Setting) -> None:
        self._identity = identity = setting.identity
        self._config = setting.config.secrets
        self._rng = setting.rng
        self._outbox = setting.outbox
        self._catalogue = setting.catalogue
        self._key = DecryptionKey(identity.secret.seed)
        self._given: dict[ServiceId, dict[bytes, bytes]] = {}
        self._idle_s: dict[ServiceId, float] = {}
        self._unwrapped: dict[bytes, bytes | None] = {}
        cells = setting.durable.cells
        for name in sorted(cells):
            if name.startswith(CELL_PREFIX):
                service = ServiceId(bytes.fromhex(name.removeprefix(CELL_PREFIX)))
                # A cell that cannot be opened is as good as none: the keys are asked for again.
                self._given[service] = self._open(service, cells[name])

    def lacking(self, service: ServiceId) -> tuple[SealedSecret, ...]:
        return tuple(secret for secret in self._secrets(service) if self._key_of(service, secret) is None)

    def reveal(self, service: ServiceId) -> tuple[tuple[str, Hidden], ...]:
        opened = [(one.name, open_value(one, self._key_of(service, one))) for one in self._secrets(service)]
        return tuple((name, value) for name, value in opened if value is not None)

    def take(self, service: ServiceId, sealed: bytes) -> bool:
        lacked = {secret.id: secret for secret in self.lacking(service)}
        keys = {
            which: content_key
            for which, content_key in self._open(service, sealed).items()
            if which in lacked and open_value(lacked[which], content_key) is not None
        }
        if keys:
            present = {secret.id for secret in self._secrets(service)}
            kept = {which: key for which, key in self._given.get(service, {}).items() if which in present}
            self._given[service] = kept | keys
            own = seal_keys(
                self._identity.group, service, self._given[service], self._identity.node, self._rng
            )
            self._outbox.persist(StoreCell(_cell(service), own))
        return bool(keys)

    def give(self, service: Service, wanted: Sequence[bytes], node: NodeId) -> bytes | None:
        """Those of the wanted keys that this node has, sealed for another; None when it has none of them."""
        keys: dict[bytes, bytes] = {}
        for secret in service.secrets:
            content_key = self._key_of(service.id, secret) if secret.id in wanted else None
            if content_key is not None:
                keys[secret.id] = content_key
        return seal_keys(self._identity.group, service.id, keys, node, self._rng) if keys else None

    def tidy(self, running: Sequence[ServiceId], now: Instant) -> None:
        for service in list(self._given):
            if service in running:
                self._idle_s.pop(service, None)
                continue
            since_s = self._idle_s.setdefault(service, now.boot_s)
            gone = self._catalogue.eliminated(service)
            if gone or now.boot_s - since_s >= self._config.kept_s:
                del self._given[service], self._idle_s[service]
                self._outbox.persist(DropCell(_cell(service)))

    # -- inside ------------------------------------------------------------------------------------------------

    def _secrets(self, service: ServiceId) -> tuple[SealedSecret, ...]:
        existing = self._catalogue.service(service)
        return existing.secrets if existing is not None else ()

    def _key_of(self, service: ServiceId, secret: SealedSecret) -> bytes | None:
        given = self._given.get(service, {}).get(secret.id)
        if given is not None:
            return given
        if secret.id not in self._unwrapped:
            if len(self._unwrapped) >= UNWRAPPED_MAX:
                self._unwrapped.clear()
            identity = self._identity
            found = unwrap_own(identity.group, service, secret, identity.node, self._key)
            self._unwrapped[secret.id] = found
        return self._unwrapped[secret.id]

    def _open(self, service: ServiceId, sealed: bytes) -> dict[bytes, bytes]:
        return open_keys(self._identity.group, service, sealed, self._identity.node, self._key)


def _cell(service: ServiceId) -> str:
    return CELL_PREFIX + service.hex()


Values = Sequence[tuple[str, Hidden]]
Items = list[tuple[Key, bytes]]


class SecretWriting:
    """What to write to set secrets or to take them away.

    Who may change a service may change its secrets. A value is sealed for the present computers of the service's owner and of
    the member who sets it; everybody else gets its key when chosen.
    """

    def __init__(self, setting: Setting, catalogue: Catalogue) -> None:
        self._identity = setting.identity
        self._config = setting.config.secrets
        self._rng = setting.rng
        self._catalogue = catalogue
        self._membership = setting.membership

    def set(self, service: ServiceId, values: Values, author: MemberId) -> Items:
        """New values, each by its name. Raises `not_found`, `not_owner`, `guest`, `bad_secret_name`, `bad_secret`,
        `too_many_secrets`, `secrets_too_large`.
        """
        existing = self._catalogue.changeable(service, author)
        self._check(existing, values)
        nodes = self._readers(existing.owner, author)
        past = self._membership.heads()[:PAST_MAX]
        items = []
        for name, value in values:
            keys, sealed = seal_value(self._identity.group, service, name, value, nodes, self._rng)
            body = SecretBody(self._catalogue.next_secret_revision(service, name), keys, sealed, past)
            items.append((secret_key(service, name), encode_body(body)))
        return items

    def remove(self, service: ServiceId, names: Sequence[str], author: MemberId) -> Items:
        """Take secrets away. Raises `not_found` (also for a secret), `not_owner`, `guest`."""
        existing = self._catalogue.changeable(service, author)
        have = {secret.name for secret in existing.secrets}
        items = []
        for name in dict.fromkeys(names):
            if name not in have:
                hint = "`colla secret list` shows those that are set."
                raise CollaError("not_found", f"{existing.name} has no secret {name}.", hint)
            revision = self._catalogue.next_secret_revision(service, name)
            items.append((secret_key(service, name), encode_body(SecretBody(revision))))
        return items

    def _check(self, service: Service, values: Values) -> None:
        sizes = {secret.name: len(secret.sealed) for secret in service.secrets}
        for name, value in values:
            check_secret_name(name)
            size = len(value.text.encode())
            if not value.text or "\0" in value.text:
                raise CollaError("bad_secret", f"The value of {name} is empty or has a NUL character.")
            if size > self._config.value_bytes_max:
                text = f"The value of {name} is longer than {self._config.value_bytes_max} bytes."
                raise CollaError("secrets_too_large", text, "Let the program fetch large data elsewhere.")
            sizes[name] = size
        if len(sizes) > SECRETS_MAX:
            raise CollaError("too_many_secrets", f"A service has {SECRETS_MAX} secrets at most.")
        if sum(sizes.values()) > self._config.service_bytes_max:
            text = (
                f"All secrets of {service.name} together would exceed {self._config.service_bytes_max} bytes."
            )
            raise CollaError("secrets_too_large", text, "Remove those that it does not need any more.")

    def _readers(self, *members: MemberId) -> list[NodeId]:
        """This node, then the computers of these members."""
        nodes = [node.id for member in members for node in self._membership.nodes() if node.member == member]
        return list(dict.fromkeys((self._identity.node, *nodes)))[:KEYS_MAX]


MasterOf = Callable[[ServiceId, Instant], NodeId]
"""Whom some part of this node takes for the service's master, or b""."""


class Confidant:
    """Gives the keys of secrets that this node holds to executors that the service's master chose.

    A part of every node, whatever agents it carries: the computers of a service's owner hold the keys of its secrets, and so
    do those that run it. Whoever asks is believed only as far as this node can tell itself: the errand must come from the
    node that it takes for the master, the service must be active, and the executor's node must belong to a member, be one to which
    the service's owner entrusts it, and be here. The group is told of each key that a computer is given.
    """

    def __init__(
        self, setting: Setting, keyring: Keyring, masters: Sequence[MasterOf], look_for: MasterOf
    ) -> None:
        """`masters`: what those know who may have to do with the master; if none has, it is looked for."""
        self._setting = setting
        self._keyring = keyring
        self._masters = masters
        self._look_for = look_for
        self._told: dict[tuple[bytes, NodeId], None] = {}

    @hears(KeysErrand)
    def errand(self, peer: NodeId, errand: KeysErrand, now: Instant) -> None:
        """A master wants another computer to be given keys. None is given without a trace on the disk."""
        if self._setting.outbox.disk_full:
            return
        service = self._setting.catalogue.service(errand.service)
        if service is None or not service.active or not self._is_master(errand.service, peer, now):
            return
        self._give(service, errand, peer)

    def give_seat(self, service_id: ServiceId, seat: NodeId) -> None:
        """This computer holds the pen, and may be the only one here with the keys: who is to succeed it needs them before."""
        service = self._setting.catalogue.service(service_id)
        if service is not None and service.active:
            self._give(
                service,
                KeysErrand(service_id, tuple(one.id for one in service.secrets), seat),
                self._setting.me,
            )

    def _give(self, service: Service, errand: KeysErrand, chooser: NodeId) -> None:
        belongs = self._setting.membership.owner_of(errand.node) is not None
        if not belongs or errand.node not in self._setting.executors_for(errand.service):
            return
        sealed = self._keyring.give(service, errand.secrets, errand.node)
        if sealed is not None:
            self._tell(service, errand, chooser)
            self._setting.outbox.send(errand.node, KeysAnswer(errand.service, sealed))

    def _tell(self, service: Service, errand: KeysErrand, master: NodeId) -> None:
        lacking, name = self._keyring.lacking(service.id), self._setting.name
        given = [one for one in service.secrets if one.id in errand.secrets and one not in lacking]
        new = [one for one in given if (one.id, errand.node) not in self._told]
        if not new:
            return
        if len(self._told) >= TOLD_MAX:
            self._told.clear()
        self._told.update(((one.id, errand.node), None) for one in new)
        names = ", ".join(one.name for one in new)
        text = f"{name(self._setting.me)} gave {name(errand.node)}, chosen by {name(master)}, the keys of {names}"
        self._setting.outbox.notify("keys_given", text, service=service.id, node=errand.node)

    def _is_master(self, service: ServiceId, node: NodeId, now: Instant) -> bool:
        known = [master_of(service, now) for master_of in self._masters]
        if not any(known):
            known.append(self._look_for(service, now))
        return node in known and node in self._setting.dispatchers_for(service)
