"""The risks that members have accepted. They are records, so that each node and sender of alerts knows them.

A dismissal is like a silence in Prometheus Alertmanager, but it is limited by the risk's extent, not by time.

Invariants:
- A member's dismissal counts for that member. It counts for all if the member owns what is at risk.
- The dismissal of a past event counts only on the node that wrote it.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec
from msgspec import Meta

from colla.core.alerts.problems import make_alert_key
from colla.core.alerts.subscriptions import decode_bodies
from colla.core.contract.context import Context
from colla.core.contract.dispatch import handles
from colla.core.contract.events import WriteRequest
from colla.core.contract.time import Instant
from colla.core.records.gossip import RecordWriter
from colla.core.records.topic import undominated
from colla.model.errors import CollaError
from colla.model.ids import MemberId
from colla.model.record import TOPIC_ALERTS, Record, RecordKey, encode_body
from colla.model.risks import EVENT_KINDS, DismissibleRisk, RiskExtent, RiskKind

KIND_DISMISSAL = "dismissal"
ACCEPTED_MAX = 256
"""The most subjects of one kind and member. The earliest dismissals end first."""


class DismissalBody(msgspec.Struct, frozen=True):
    """The body of a `dismissal` record: the accepted subjects and extents of one kind, oldest first."""

    accepted: Annotated[tuple[tuple[bytes, RiskExtent], ...], Meta(max_length=ACCEPTED_MAX)]


class DismissRisks(WriteRequest, frozen=True):
    """Request to accept `risks`, which are of one `kind`. The response is the number of stored copies."""

    record_topic: ClassVar[str] = TOPIC_ALERTS
    kind: RiskKind
    risks: tuple[DismissibleRisk, ...]


class UndoDismissals(WriteRequest, frozen=True):
    """Request to end the local member's dismissals of one kind. The response is as for `DismissRisks`."""

    record_topic: ClassVar[str] = TOPIC_ALERTS
    kind: RiskKind


class DismissalRegistry:
    """Writes the local member's dismissals, and evaluates those of all members."""

    def __init__(self, context: Context, writes: RecordWriter) -> None:
        self._context = context
        self._writes = writes

    def is_dismissed(self, risk: DismissibleRisk, member: MemberId | None) -> bool:
        """Return whether `member` or the risk's owner has accepted the risk at its present extent."""
        extents = (self._read(risk.kind, by).get(risk.subject) for by in (member, risk.owner) if by)
        return any(accepted is not None and not risk.extent.is_worse_than(accepted) for accepted in extents)

    @handles(DismissRisks)
    def dismiss(self, request_id: int, request: DismissRisks, now: Instant) -> None:
        """Add to the member's dismissals, and respond once they are durable."""
        accepted = self._read(request.kind, self._context.require_member())
        for risk in request.risks:
            accepted.pop(risk.subject, None)
            accepted[risk.subject] = risk.extent
        self._write(request_id, request.kind, DismissalBody(tuple(accepted.items())[-ACCEPTED_MAX:]), now)

    @handles(UndoDismissals)
    def undo(self, request_id: int, request: UndoDismissals, now: Instant) -> None:
        """End the member's dismissals of one kind. Raises `CollaError` (`not_found`) if there are none."""
        if not self._read(request.kind, self._context.require_member()):
            text = f"You have not dismissed the warning {request.kind}."
            raise CollaError("not_found", text, "If another member has, ask that member to undo it.")
        self._write(request_id, request.kind, DismissalBody(()), now)

    def _make_key(self, kind: RiskKind, member: MemberId) -> RecordKey:
        holder = self._context.me if kind in EVENT_KINDS else member
        return RecordKey(KIND_DISMISSAL, make_alert_key(KIND_DISMISSAL, holder, kind))

    def _is_authorized(self, record: Record, kind: RiskKind, member: MemberId) -> bool:
        if kind in EVENT_KINDS:
            return record.log.node == self._context.me
        # What a stolen node has dismissed must come back when that node is removed.
        node = self._context.membership.node(record.log.node)
        return node is not None and node.member == member

    def _read(self, kind: RiskKind, member: MemberId) -> dict[bytes, RiskExtent]:
        records = self._context.records.versions(TOPIC_ALERTS, self._make_key(kind, member))
        valid = [record for record in records if self._is_authorized(record, kind, member)]
        bodies = decode_bodies(undominated(valid), DismissalBody)
        return dict(bodies[0].accepted) if bodies else {}

    def _write(self, request_id: int, kind: RiskKind, body: DismissalBody, now: Instant) -> None:
        item = self._make_key(kind, self._context.require_member()), encode_body(body)
        self._writes.submit_for_request(request_id, TOPIC_ALERTS, [item], int, now)
