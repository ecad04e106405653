"""The catalog of serialized types, and access to the golden files in `tests/golden/`.

Golden files identify a type by a label or by its wire tag, never by a Python name, so that renaming a class
does not touch them. A label must never change.
"""

from __future__ import annotations

import json
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from colla.access.tunnels import TunnelHeader
from colla.client.shelf import Catalogue
from colla.core.contract.bounds import Config
from colla.core.contract.effects import Durable
from colla.core.contract.views import Announcement, Identity
from colla.core.members import facts
from colla.core.members.passes import Given
from colla.core.members.tickets import TicketText
from colla.core.node import Core
from colla.core.objects import names
from colla.core.records.book import OwnLog
from colla.core.services import catalogue
from colla.core.services.keeping.seat import PenCell
from colla.core.services.replicas import ReplicaCell
from colla.core.talk.happenings import Happened, Published, Trace
from colla.core.talk.letters import Content, Letter, Receipt
from colla.model.contribution import GIVES_NOTHING
from colla.model.ids import GroupId
from colla.model.keys import SecretKey
from colla.model.location import Ballot
from colla.model.manifest import Manifest
from colla.model.record import Payload, SignedRecord
from colla.model.service import Origin
from colla.node import replica_questions
from colla.node.data import versions, wire
from colla.node.history import cuts, errands, packs
from colla.node.links import discovery
from colla.node.object_store import materialiser, transfer

GOLDEN = Path(__file__).parents[1] / "golden"
SAMPLES_NAME = "samples.json"
DATA_DIRECTORY_NAME = "data-directory.tar.gz"
EXPECTED_NAME = "expected.json"

_TYPES: dict[str, Any] = {
    "announcement": Announcement,
    "join-token": TicketText,
    "lan-discovery": discovery._Whereabouts,
    "record/signed": SignedRecord,
    "record/payload": Payload,
    "record/access-token": Given,
    "record/specification": catalogue.Specified,
    "record/activation": catalogue.Wanted,
    "record/replica-count": catalogue.Replicas,
    "record/owner": catalogue.Adopted,
    "record/delegates": catalogue.Delegates,
    "record/allowed-nodes": catalogue.Entrusted,
    "record/origin": Origin,
    "record/secret": catalogue.SecretBody,
    "record/service-key": names.KeyGiven,
    "record/closed-log": names.Closed,
    "record/application-event": Published,
    "record/group-event": Happened,
    "record/message": Letter,
    "record/message-content": Content,
    "record/message-receipt": Receipt,
    "local-entry/own-log": OwnLog,
    "local-entry/ballot": Ballot,
    "local-entry/voter": PenCell,
    "local-entry/replica": ReplicaCell,
    "local-entry/audit-event": Trace,
    "object/encrypted-index": materialiser.Index,
    "object/materialization-marker": materialiser._Mark,
    "volume/metadata": versions.Cover,
    "snapshot/index": packs.Index,
    "snapshot/metadata": cuts.Note,
    "stream/replication-span": versions.Span,
    "stream/tunnel": TunnelHeader,
    "json/replica-request": replica_questions.Question,
    "json/replica-response": replica_questions.Line,
    "json/app-catalog": Catalogue,
}


def serialized_types() -> dict[str, Any]:
    """Return every top-level type that is stored or sent between nodes, by its label.

    The label of a member of a tagged union ends with its wire tag.
    """
    identity = Identity(GroupId(bytes(32)), SecretKey(bytes(32)))
    core = Core(identity, Config(), Random(0), Durable(), [], GIVES_NOTHING, (), "golden")
    unions = {
        "core": core.codec.types,
        "record/membership": facts.Body.__args__,
        "record/object-name": names.Body.__args__,
        "object/manifest": Manifest.__args__,
        "stream/replication": wire._WORDS.type.__args__,
        "stream/snapshot": (errands.Errand, errands.Reply, errands.Part),
        "stream/object": (transfer.Want, transfer.Found, transfer.NotHeld),
    }
    return _TYPES | {
        f"{prefix}/{member.__struct_config__.tag}": member
        for prefix, members in unions.items()
        for member in members
    }


def codec_for(label: str) -> Any:
    """Return the msgspec module that encodes the type with this label."""
    return msgspec.json if label.startswith("json/") else msgspec.msgpack


def load_samples() -> dict[str, list[list[bytes]]]:
    """Return the encoded samples by label: one list per golden set that has the label, oldest first."""
    found: dict[str, list[list[bytes]]] = {}
    for path in sorted(GOLDEN.glob(f"*/{SAMPLES_NAME}")):
        for label, samples in json.loads(path.read_bytes()).items():
            found.setdefault(label, []).append([bytes.fromhex(sample) for sample in samples])
    return found


def reencode(label: str, kind: Any, sample: bytes) -> bytes:
    """Decode a sample as `kind` and encode it again."""
    codec = codec_for(label)
    return codec.encode(codec.decode(sample, type=kind))


def preserves(new: Any, old: Any) -> bool:
    """Return whether the untyped value `new` holds all of `old`; it may have more keys and trailing items."""
    if isinstance(old, dict):
        return isinstance(new, dict) and all(key in new and preserves(new[key], old[key]) for key in old)
    if isinstance(old, list):
        return isinstance(new, list) and len(new) >= len(old) and all(map(preserves, new, old))
    return new == old
