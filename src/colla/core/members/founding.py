"""Creates the first record of a new group, before any of its nodes runs."""

from __future__ import annotations

from random import Random

import msgspec

from colla.core.contract.effects import StoreRecord, Write
from colla.core.contract.time import Instant
from colla.core.contract.views import Election
from colla.core.members.facts import Founding, group_id_of, key_of, sign_founding
from colla.core.records.book import OwnLog, slot_of
from colla.model.ids import GroupId, LogId, MemberId, NodeId, check_name, random_id
from colla.model.keys import SIGNATURE_BYTES, SecretKey
from colla.model.record import TOPIC_MEMBERSHIP, Log, Payload, Record, Stamp, encode_body, sign_record


class Founded(msgspec.Struct, frozen=True):
    """A new group's id, and the records to store before the founder's node first starts."""

    group: GroupId
    records: tuple[Record, ...]
    writes: tuple[Write, ...]
    """The writes to apply to the founder's empty `Durable`, so that its record set continues this log."""


def found(
    group_name: str,
    election: Election,
    member: SecretKey,
    node: SecretKey,
    member_name: str,
    node_name: str,
    rng: Random,
    now: Instant,
) -> Founded:
    """Create a new group by signing its bootstrap record with the founder's member and node keys.

    Raises:
        CollaError: `bad_name` if a name is not a valid DNS label.
    """
    body = Founding(
        group_name=check_name("group", group_name),
        election=election,
        member=MemberId(member.public),
        member_name=check_name("member", member_name),
        node=NodeId(node.public),
        node_name=check_name("computer", node_name),
        random=rng.randbytes(16),
        certificate=bytes(SIGNATURE_BYTES),
    )
    signed = sign_founding(body, member)
    encoded = encode_body(signed)
    group = group_id_of(encoded)
    log = Log(NodeId(node.public), LogId(random_id(rng)), TOPIC_MEMBERSHIP)
    payload = Payload(log, 1, key_of(signed), Stamp(now.wall_ms), (), encoded)
    record = sign_record(group, node, payload)
    return Founded(
        group,
        (record,),
        (
            StoreRecord(TOPIC_MEMBERSHIP, slot_of(record.signed), record.signed),
            OwnLog(log.id, number=1).cell(TOPIC_MEMBERSHIP),
        ),
    )
