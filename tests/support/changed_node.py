"""A Byzantine node: a member's node that can forge every type of message.

It is a real core with its own key and links. It ignores placement restrictions, mutates and drops its own
messages, and fabricates messages of every type in the codec. It uses real ids, versions and digests so that
they pass basic validation. It also signs announcements, and records about other members' services.

Run as a program, it is a real node that broadcasts the messages that a test passes to `inject_messages`.
"""

from __future__ import annotations

import enum
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from random import Random
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
from msgspec.structs import replace

from colla.core.contract.codec import Message
from colla.core.contract.effects import Effect, Send
from colla.core.contract.events import Event, MessageReceived
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.node import Core
from colla.core.presence.messages import RANKED, PresenceClaim, SignedAnnouncement, sign_announcement
from colla.core.records.spreading import Carried
from colla.core.services import catalogue
from colla.core.services.messages import KeysErrand, KeysQuery, Mastership, Supervision, digest_of
from colla.model.ids import MemberId, NodeId, ReplicaId, ServiceId
from colla.model.keeping import COUNT_MAX, PenBallot
from colla.model.location import TERM_MAX, Ballot
from colla.model.record import TOPIC_CATALOGUE, Key, SignedRecord, Stamp, encode_body
from colla.model.service import Origin, RunsOn, Service

TERM_LEAST = 1000
"""The lowest forged term. Honest terms never get this high, so tests can tell the two apart."""
LIES_NAME = "lies"


class Greedy(Setting):
    """A context that treats every node as allowed to master and run every service."""

    __slots__ = ()

    def entrusted(self, service: ServiceId, node: NodeId) -> bool:
        return True

    def _entrusted_of(self, nodes: tuple[NodeId, ...], service: ServiceId) -> tuple[NodeId, ...]:
        return nodes


@cache
def fields_of(kind: Any) -> dict[str, Any]:
    hints = get_type_hints(kind, include_extras=True)
    return {name: hints[name] for name in kind.__struct_fields__}


def sending(core: Core, to: NodeId, message: Message, now: Instant) -> Send:
    """Return a `Send` effect with a liveness proof, without which the receiver ignores most messages."""
    return Send(to, message, proof=core.presence.echoes.proof(to, now))


class ChangedNode:
    """Patches a core to attack `service`. `forged_counts` counts the decodable forged messages by type."""

    def __init__(self, core: Core, rng: Random, service: Service, habits: Sequence[type] = ()) -> None:
        self._core, self._rng, self._service = core, rng, service
        self._me = core.identity.node
        self._others = core.setting.others()
        self.told: Counter[type] = Counter()
        # Some attacks only work when repeated without interference, so each node favors a few message types.
        self._habits = habits or rng.sample(core.codec.types, 4)
        self._bends, self._withholds = rng.choice((0.0, 0.1, 0.5)), rng.choice((0.0, 0.0, 0.3))
        self._unsaid: list[type] = []
        self._overheard: dict[type, Message] = {}
        self._known: dict[Any, Callable[[], Any]] = {
            NodeId: lambda: rng.choice((self._me, self._me, *self._others, rng.randbytes(32))),
            MemberId: lambda: rng.choice(core.membership.members()).id,
            ServiceId: lambda: service.id if rng.random() < 0.9 else rng.randbytes(16),
            ReplicaId: lambda: rng.choice(
                [b"r" * 16, *(at.replica for at in core.user.locations(service.id))]
            ),
            SignedRecord: lambda: rng.choice(core.book.all_records(TOPIC_CATALOGUE)).signed,
            Ballot: self._ballot,
            PenBallot: lambda: PenBallot(
                service.origin.epoch, rng.choice((1, TERM_LEAST, COUNT_MAX)), self._me
            ),
            PresenceClaim: self._presence_claim,
            SignedAnnouncement: self._announcement,
            bool: lambda: rng.random() < 0.6,
            int: lambda: rng.choice((0, 0, 1, 1, 2, 2, 64, -1, 2**31, 2**62)),
            float: lambda: rng.choice((0.0, 0.0, 1.0, -1.0, 1e308, float("inf"), float("nan"))),
            str: lambda: rng.choice(
                ("", "echo", "lower_ballot", "removed", TOPIC_CATALOGUE, "10.0.0.1:4000")
            ),
            bytes: lambda: rng.randbytes(rng.choice((0, 0, 8, 16, 32))),
            msgspec.UnsetType: lambda: msgspec.UNSET,
            NoneType: lambda: None,
        }
        object.__setattr__(core.setting, "__class__", Greedy)
        self._honest_step = core.step
        core.step = self._step  # type: ignore[method-assign]

    def lies(self, now: Instant) -> list[Send]:
        """Return one round of unsolicited messages: two favorite types, and two of all types in rotation."""
        kinds = self._core.codec.types
        if len(self._unsaid) < 2:
            self._unsaid = self._rng.sample(kinds, len(kinds)) + self._unsaid
        sends = []
        for kind in (*self._rng.sample(self._habits, 2), self._unsaid.pop(), self._unsaid.pop()):
            lie = self._message(kind, self._overheard.get(kind) if self._rng.random() < 0.3 else None)
            sends += [sending(self._core, to, lie, now) for to in self._others if self._rng.random() < 0.8]
        return sends

    def forge(self, now: Instant) -> None:
        """Sign a record about the service as if this node owned it, or backdate a claim to its name."""
        service, member = self._service, self._core.setting.member()
        rival, nonce = catalogue.new_service_id(self._rng, member)
        mine, anybody = replace(service.specification, owner=member), catalogue.Entrusted(RunsOn())
        kind, subject, body = self._rng.choice(
            (
                (catalogue.KIND_RUNS_ON, service.id, anybody),
                (catalogue.KIND_ADOPTED, service.id, catalogue.Adopted(member, anybody)),
                (catalogue.KIND_DELEGATES, service.id, catalogue.Delegates((member,))),
                (catalogue.KIND_WANTED, service.id, catalogue.Wanted(False, service.epoch + 1)),
                (catalogue.KIND_ORIGIN, service.id, Origin(service.origin.epoch + 1, self._me)),
                (catalogue.KIND_GONE, service.id, None),
                (catalogue.KIND_SPEC, rival, catalogue.Specified(nonce, Stamp(1, 0), mine)),
            )
        )
        items = [(Key(kind, subject), encode_body(body) if body else b"")]
        if subject == rival and self._rng.random() < 0.5:
            # Transferring the rival service gives it the real owner's qualified name too.
            items.append(
                (Key(catalogue.KIND_ADOPTED, rival), encode_body(catalogue.Adopted(service.owner, anybody)))
            )
        self._core.writes.submit(TOPIC_CATALOGUE, items, now)

    def _step(self, event: Event, now: Instant) -> list[Effect]:
        if isinstance(event, MessageReceived):
            self._overheard[type(event.message)] = event.message
        effects: list[Effect] = []
        for effect in self._honest_step(event, now):
            lot = self._rng.random()
            if not isinstance(effect, Send) or lot >= self._bends + self._withholds:
                effects.append(effect)
            elif lot < self._bends:
                effects.append(replace(effect, message=self._message(type(effect.message), effect.message)))
        return effects

    def _message(self, kind: type, true: Message | None = None) -> Message:
        """Return a decodable message: entirely fabricated, or a real one with one fabricated field."""
        codec, fields = self._core.codec, fields_of(kind)
        refusal = None
        for _ in range(200):
            if true is not None and fields:
                name = self._rng.choice(list(fields))
                lie = replace(true, **{name: self._value(fields[name])})
            else:
                lie = self._plausible(self._value(kind))
            try:
                lie = codec.decode(codec.encode(lie))
            except ValueError as error:
                refusal = error
            else:
                self.told[kind] += 1
                return lie
        raise AssertionError(f"teach the changed node to make up {kind.__name__}: {refusal}")

    def _plausible(self, lie: Any) -> Any:
        """Correct the digests, ids and payloads that a receiver checks before it processes the message."""
        if isinstance(lie, Mastership | Supervision):
            return replace(lie, digest=digest_of(lie.entries))
        if isinstance(lie, KeysQuery | KeysErrand):
            return replace(lie, secrets=tuple(secret.id for secret in self._service.secrets))
        if isinstance(lie, Carried):
            codec = self._core.multicast._codec
            return replace(lie, payload=codec.encode(self._message(self._rng.choice(codec.types))))
        return lie

    def _value(self, kind: Any) -> Any:
        rng, origin, inner = self._rng, get_origin(kind), get_args(kind)
        if origin is Annotated:
            value, least = self._value(inner[0]), inner[1].min_length
            if inner[0] is int and inner[1].ge is not None:
                return max(value, inner[1].ge)
            return (
                rng.randbytes(least) if least and isinstance(value, bytes) and len(value) != least else value
            )
        if origin in (Union, UnionType):
            return self._value(rng.choice(inner))
        if origin is tuple:
            items = inner[:1] * rng.choice((0, 1, 1, 1, 3)) if inner[-1] is Ellipsis else inner
            return tuple(map(self._value, items))
        if origin is dict:
            return {self._value(inner[0]): self._value(inner[1])}
        if kind in self._known:
            return self._known[kind]()
        if hasattr(kind, "__supertype__"):
            return self._value(kind.__supertype__)
        if origin is Literal:
            return rng.choice(inner)
        if issubclass(kind, enum.Enum):
            return rng.choice(list(kind))
        return kind(**{name: self._value(field) for name, field in fields_of(kind).items()})

    def _ballot(self) -> Ballot:
        epoch = self._service.epoch + (self._rng.random() < 0.1)
        term = self._rng.choice((TERM_LEAST, 2**40, TERM_MAX - 1, TERM_MAX))
        return Ballot(epoch, term, 2**64 - 1, self._value(NodeId))

    def _presence_claim(self) -> PresenceClaim:
        said = self._core.presence.entry(self._rng.choice(self._others)).announcement
        return PresenceClaim(said.node, said.start, said.revision, self._rng.randrange(len(RANKED)))

    def _announcement(self) -> SignedAnnouncement:
        said = self._core.presence.entry(self._rng.choice((self._me, *self._others))).announcement
        name, kind = self._rng.choice(list(fields_of(type(said)).items())[3:])
        said = replace(said, revision=said.revision + 1, **{name: self._value(kind)})
        return sign_announcement(self._core.identity, said)


def tell(folder: Path, lies: Sequence[Message]) -> Path:
    """Make the Byzantine node in this directory broadcast the messages once.

    Returns:
        The path of a file that the node deletes after sending them.
    """
    draft = folder / f"{LIES_NAME}.new"
    draft.write_bytes(msgspec.msgpack.encode([msgspec.msgpack.encode(lie) for lie in lies]))
    return draft.rename(folder / LIES_NAME)


def main() -> int:
    """Run as `byzantine_node.py DIRECTORY`, in place of `python -m colla.node DIRECTORY`."""
    from colla.node.__main__ import main as run

    path, honest_step = Path(sys.argv[1]) / LIES_NAME, Core.step

    def step(core: Core, event: Event, now: Instant) -> list[Effect]:
        effects, others = honest_step(core, event, now), core.setting.others()
        if path.exists() and all(core.setting.hears_me(node, now) for node in others):
            for frame in msgspec.msgpack.decode(path.read_bytes()):
                effects += [sending(core, to, core.codec.decode(frame), now) for to in others]
            path.unlink()
        return effects

    Core.step = step  # type: ignore[method-assign]
    return run()


if __name__ == "__main__":
    sys.exit(main())
