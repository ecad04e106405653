"""The chains of records that prove a membership. Nodes exchange them before they trust each other."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from colla.core.contract.config import MembershipConfig
from colla.core.members.facts import ActionSet, iter_indexes, validate_membership_record
from colla.core.members.resolution import NodeOwnership, Roster
from colla.model.ids import GroupId, NodeId
from colla.model.record import Record, SignedRecord, verify_record


def build_proof(
    roster: Roster, nodes: Sequence[NodeId], extra_actions: Sequence[int] = ()
) -> tuple[Record, ...]:
    """Return the signed records that prove to a peer that `nodes` were admitted, like a certificate chain.

    They lead from the record that created the group through each invite and admission, and include the role
    changes, removals and revocations that the authors knew. Nodes that were never admitted are skipped.

    Args:
        extra_actions: Indexes into `roster.facts` of further records to include together with the proof of
            their authors' membership, such as a removal.
    """
    roles = roster.roles
    facts = roster.facts
    indexes = {fact.record.digest: index for index, fact in enumerate(facts)}
    reached: dict[NodeOwnership, None] = {}
    admin_actions: ActionSet = 0
    to_visit = [roles.ownership_of(node) for node in nodes]

    def with_past(index: int) -> ActionSet:
        past = roles.causal_graph.past_of(index)
        return past | 1 << index if facts[index].is_admin_action else past

    waiting: ActionSet = 0
    for index in extra_actions:
        waiting |= with_past(index)
    while to_visit or waiting:
        for index in iter_indexes(waiting):
            to_visit.append(roles.ownership_of(facts[index].author))
        admin_actions |= waiting
        waiting = 0
        ownership = to_visit.pop()
        if ownership is None or ownership in reached:
            continue
        evidence = roles.evidence_by_ownership[ownership]
        reached[ownership] = None
        to_visit += evidence.parents
        if evidence.role is None:
            # This is an additional node, so another admission states its member's role.
            to_visit += roles.initial_ownership(ownership[1])
        for fact in evidence.facts:
            waiting |= with_past(indexes[fact.record.digest]) & ~admin_actions
    found: dict[bytes, Record] = {}
    for ownership in sorted(
        reached, key=lambda candidate: (roles.evidence_by_ownership[candidate].depth, candidate)
    ):
        for fact in roles.evidence_by_ownership[ownership].facts:
            found.setdefault(fact.record.digest, fact.record)
    for index in iter_indexes(admin_actions):
        found.setdefault(facts[index].record.digest, facts[index].record)
    return tuple(found.values())


def paginate_proof(
    records: Sequence[Record], config: MembershipConfig
) -> Iterator[tuple[tuple[SignedRecord, ...], bool]]:
    """Split the records that prove a node's membership into pages that each fit in one message.

    Yields (signed records, whether this is the last page). Without records, it yields one empty page.
    """
    page: list[SignedRecord] = []
    size = 0
    for record in records:
        full = len(page) >= config.proof_page_records_max
        if page and (full or size + record.size > config.proof_page_bytes_max):
            yield tuple(page), False
            page = []
            size = 0
        page.append(record.signed)
        size += record.size
    yield tuple(page), True


class ProofCollector:
    """Collects the pages of the chain of signed records by which a peer proves a membership or a removal.

    The peer is not trusted yet, so the total size is checked before any signature. The collector verifies
    each record by itself; the caller decides whether `records` prove anything.
    """

    def __init__(self, group: GroupId, config: MembershipConfig) -> None:
        self._group = group
        self._config = config
        self._bytes = 0
        self.records: list[Record] = []

    def add(self, page: Sequence[SignedRecord]) -> str:
        """Verify the signed records of one page of a membership proof, and append them to `records`.

        Returns:
            "" on success, `proof_too_long` if the page or the proof so far exceeds its limit, or `bad_proof`
            at the first record that is malformed or wrongly signed.
        """
        self._bytes += sum(len(signed.payload) + len(signed.signature) for signed in page)
        too_many = len(page) > self._config.proof_page_records_max
        if too_many or self._bytes > self._config.proof_bytes_max:
            return "proof_too_long"
        for signed in page:
            try:
                record = verify_record(self._group, signed)
                validate_membership_record(record)
            except ValueError:
                return "bad_proof"
            self.records.append(record)
        return ""
