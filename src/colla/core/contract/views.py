"""The read-only views through which subsystems see each other's state, and the values in those views.

Each view has exactly one writer: `core/members` for membership, `core/presence` for presence, `core/records`
for records, and `core/services/catalog.py` for the service catalog.
"""

from __future__ import annotations

import enum
from typing import Protocol

import msgspec

from colla.core.contract.roles import Permission, Role
from colla.model.contribution import AgentKind, Contribution
from colla.model.ids import GroupId, MemberId, NodeId, ServiceId
from colla.model.keys import SecretKey
from colla.model.record import Record, RecordKey
from colla.model.service import Service, SignedSpecification


class NodeIdentity(msgspec.Struct, frozen=True):
    """The identity of this node: its group and its private key, whose public half is the node id."""

    group: GroupId
    secret: SecretKey

    @property
    def node(self) -> NodeId:
        return NodeId(self.secret.public)


class ElectionKind(enum.StrEnum):
    """The algorithm by which a group elects each service's master, the node that schedules its replicas.

    With `hashing`, candidates try in the order of a rendezvous hash. With `contention`, the candidate that
    draws the shortest random delay wins. The choice is fixed when the group is created.
    """

    HASHING = "hashing"
    CONTENTION = "contention"


class MemberInfo(msgspec.Struct, frozen=True):
    """A current member of the group, according to the membership records. The member may have no nodes.

    `role` is `administrator`, `member` or `guest`. A lower `seniority` means a longer-standing member.
    """

    id: MemberId
    name: str
    role: str
    seniority: int

    def has_permission(self, permission: Permission) -> bool:
        """Return whether the member's role has the permission."""
        return Role(self.role).has_permission(permission)


class NodeInfo(msgspec.Struct, frozen=True):
    """A member's node, according to the membership records. `name` is unique in the group."""

    id: NodeId
    member: MemberId
    name: str


class RecordAuthor(msgspec.Struct, frozen=True):
    """The member who wrote a record, and the role that the member had at that point in the log."""

    member: MemberId
    role: Role


class MembershipView(Protocol):
    """A read-only view of the group's members and nodes. All lists are sorted by id."""

    @property
    def group_name(self) -> str: ...
    @property
    def election(self) -> ElectionKind: ...
    def members(self) -> tuple[MemberInfo, ...]: ...
    def nodes(self) -> tuple[NodeInfo, ...]: ...
    def member(self, member: MemberId) -> MemberInfo | None: ...
    def node(self, node: NodeId) -> NodeInfo | None: ...
    def owner_of(self, node: NodeId) -> MemberId | None: ...
    def role_of(self, node: NodeId) -> Role | None:
        """Return the role of the node's owner, or None if the node belongs to no member."""

    def heads(self) -> tuple[bytes, ...]:
        """Return the digests of the latest known membership operations (removals, role changes,
        revocations).
        """

    def charged_member(self, member: MemberId, *trusted: MemberId | None) -> MemberId:
        """Return the member who is charged for the resources that `member` uses.

        A new member's use is charged to their inviter, unless the inviter is one of `trusted`.
        """

    def author_of(self, record: Record) -> RecordAuthor | None:
        """Return the member and role behind a record of any topic, or None if the record is not authorized.

        A record is not authorized if its node never belonged to the group, or wrote it after the last record
        that the remover of that node had seen.
        """


class NodeAnnouncement(msgspec.Struct, frozen=True, array_like=True):
    """A node's description of itself, signed with its key over the group id and these bytes.

    `start` is the node's persisted start number, which grows by one at each start, and `revision` counts
    changes within that start. The pair (start, revision) orders a node's announcements.

    `addresses` are where the node can be reached, and `reachable` is true if peers can connect without NAT
    traversal. `disk_full` means that the node is read-only until its next start. `began_ms` (Unix time)
    distinguishes two runs that have the same start number. `stable` means that the node is online nearly all
    the time.
    """

    node: NodeId
    start: int
    revision: int
    contribution: Contribution
    environments: tuple[str, ...]
    addresses: tuple[str, ...]
    version: str = ""
    reachable: bool = False
    disk_full: bool = False
    began_ms: int = 0
    stable: bool = True


class PresencePhase(enum.StrEnum):
    """The liveness state of a node. A `SUSPECTED` node still counts as online.

    `ABSENT` means that the node stopped responding, and `LEFT` that it announced a clean shutdown.
    """

    PRESENT = "present"
    SUSPECTED = "suspected"
    ABSENT = "absent"
    LEFT = "left"


class PresenceEntry(msgspec.Struct, frozen=True):
    """The presence table's entry for one node.

    `since_s` (boot clock) is when the node came online if it is present or suspected, and otherwise when
    `phase` began.

    `announcement` is the node's latest description of itself, and `absences` holds the boot clock times of
    its recent outages.
    """

    node: NodeId
    phase: PresencePhase
    since_s: float
    announcement: NodeAnnouncement
    absences: tuple[float, ...] = ()


class PresenceChange(msgspec.Struct, frozen=True):
    """A change in a node's presence. `phase` is the new state; `appeared` is true if it just came online."""

    node: NodeId
    phase: PresencePhase
    appeared: bool = False


class PresenceView(Protocol):
    """A read-only view of which nodes are online. Lists are sorted by id, and this node is always online."""

    def present(self) -> tuple[NodeId, ...]: ...
    def nodes_with_agent(self, agent: AgentKind) -> tuple[NodeId, ...]: ...
    def entry(self, node: NodeId) -> PresenceEntry | None: ...
    def is_present(self, node: NodeId) -> bool: ...
    def is_neighbor(self, node: NodeId) -> bool:
        """Return whether the node monitors this node or is monitored by it."""

    def last_contact_age_s(self, node: NodeId, now_s: float) -> float | None:
        """Return the seconds since the last message from a monitored node or heartbeat partner, else None."""

    def echo_age_s(self, node: NodeId, now_s: float) -> float:
        """Return the seconds since the node last proved that it receives this node's messages, or
        infinity.
        """

    def suspects_share(self, now_s: float) -> float:
        """Return the fraction (0 to 1) of monitored nodes and heartbeat partners that are late or
        suspected.
        """

    def loop_was_late(self, now_s: float) -> bool:
        """Return whether this node's event loop stalled within the last silence period.

        Source: local health awareness in Lifeguard.
        """


class RecordChange(msgspec.Struct, frozen=True):
    """A key in a topic whose live records changed. Read the records through `RecordsView`."""

    topic: str
    key: RecordKey


class RecordsView(Protocol):
    """A read-only view of the replicated records.

    Among concurrent records of a key, `winner` returns the one with the latest stamp, then the highest log
    id.
    """

    def winner(self, topic: str, key: RecordKey) -> Record | None: ...
    def concurrent(self, topic: str, key: RecordKey) -> tuple[Record, ...]:
        """Return the key's records that no other record supersedes, with the winner first."""

    def versions(self, topic: str, key: RecordKey) -> tuple[Record, ...]:
        """Return all stored records of the key, including superseded ones, sorted by (log, number).

        This is for views that check authorization before they choose a winner (see `core/records/topic.py`).
        """

    def keys(self, topic: str, kind: str) -> tuple[RecordKey, ...]:
        """Return all keys of the given kind that have a live record, sorted."""

    def all_records(self, topic: str) -> tuple[Record, ...]:
        """Return all stored records of the topic, sorted by (log, number)."""

    def content_hash(self, topic: str) -> bytes:
        """Return a hash of all stored records of the topic, which is cached until one of them changes."""


class CatalogView(Protocol):
    """A read-only view of the services that this node knows."""

    def services(self) -> tuple[Service, ...]: ...
    def service(self, service: ServiceId) -> Service | None: ...
    def by_name(self, name: str) -> Service | None:
        """Return the service called `name` or `name--member`, or None if there is none."""

    def is_removed(self, service: ServiceId) -> bool: ...
    def previous_specification(self, service: ServiceId) -> SignedSpecification | None: ...
    def fingerprint(self) -> bytes:
        """Return a hash of the catalog's live records, which is equal on nodes with equal catalogs."""
