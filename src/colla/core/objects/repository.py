"""The repository agent, which stores copies of the group's objects and maintains their number.

Every node that stores all or part of a referenced object counts its copies periodically, and soon after nodes
go online or offline. `CopyRepair` acts on the result. A corrupted object is fetched again at once, and a
partial one at every count until it is complete. If that fails and no node reports a copy, the user is
notified that the object is lost.

Nodes count even if they contribute no disk space. An object that no repository agent stores, because it was
uploaded before any was known or all lost it, is thus offered to them by any node that still has it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial
from typing import Any

from colla.core.contract.effects import ForgetObject
from colla.core.contract.events import (
    CatalogueChanged,
    ContributionChanged,
    FetchFailed,
    NamesChanged,
    ObjectDamaged,
    ObjectFetched,
    PresenceChanged,
    Resumed,
    RoundBegan,
)
from colla.core.contract.hearing import hears
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import CatalogueView, MembershipView, RecordsView
from colla.core.objects.copies import (
    CopiesHeld,
    CopyAnswer,
    CopyCheckDue,
    CopyCounting,
    CopyKeeping,
    CopyPlacing,
    CopyQuery,
    CopyRepair,
    Counted,
    Holders,
    Holdings,
    KeepCopy,
    Upkeep,
)
from colla.core.objects.names import Names, is_history, service_of
from colla.core.services.catalogue import KIND_SPEC, authorised, decode_spec
from colla.model.contribution import AgentKind
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ObjectId, ServiceId, short
from colla.model.record import TOPIC_CATALOGUE, TOPIC_MEMBERSHIP, Key
from colla.model.service import SignedSpecification

NAMED_MAX = 3
"""The most nodes, services or files that one message lists."""


class RepositoryAgent:
    """Stores, counts and repairs object copies.

    It runs on every node, even one that contributes no disk space.
    """

    def __init__(
        self,
        setting: Setting,
        references: References,
        holdings: Holdings,
        placing: CopyPlacing,
        counting: CopyCounting,
        upkeep: Upkeep,
        shares: DiskShares,
    ) -> None:
        self._shares = shares
        self._setting = setting
        self._config = setting.config.copies
        self._references = references
        self._holdings = holdings
        self._placing = placing
        self._counting = counting
        self._upkeep = upkeep
        self.keeping = CopyKeeping(self._config, setting.outbox, holdings, self._given_bytes)
        self._repair = CopyRepair(
            setting.me, self._config, setting.outbox, holdings, placing, self._excess_bytes
        )
        self._epoch = 0
        self._counts = 0
        self._lost: dict[ObjectId, None] = {}

    def lost(self) -> list[ObjectId]:
        """Return the referenced objects of which the last search found no copy."""
        return [one for one in self._lost if not self._holdings.holds(one) and self._references.names_of(one)]

    def loss(self, object_id: ObjectId) -> CollaError:
        """Return the `object_lost` error for an object, with a hint on how to recover it."""
        setting = self._setting
        away = [info.name for info in setting.membership.nodes() if not setting.presence.is_present(info.id)]
        named = ", ".join(away[:NAMED_MAX])
        first = f"Switch on computers that may have it ({named}), or bring" if away else "Bring"
        command = "colla deploy" if object_id in self._references.of_services() else "colla put"
        text = f"No computer that is here has a whole copy of {self.called(object_id)}."
        return CollaError("object_lost", text, f"{first} it again from the original: `{command}`.")

    def called(self, object_id: ObjectId) -> str:
        """Return a description of the object for messages: the services and paths that use it, or its short
        id.
        """
        return ", ".join(self._references.names_of(object_id)[:NAMED_MAX]) or f"the object {short(object_id)}"

    @hears(RoundBegan)
    def look_after(self, now: Instant) -> None:
        """Delete local objects that are neither referenced in the group nor part of a transfer in
        progress.
        """
        at_work = (*self._placing.objects(), *self.keeping.wanted())
        self._shares.tidy(self.keeping.wanted())
        self._upkeep.look((*self._references.objects(), *at_work), now)

    @hears(Resumed, PresenceChanged, CatalogueChanged, ContributionChanged, NamesChanged)
    def look_soon(self, *news: Any) -> None:
        """Schedule a count soon, because objects may now have too few or too many copies."""
        self._check_in(self._config.check_soon_s, news[-1])

    @hears(KeepCopy)
    def keep(self, peer: NodeId, ask: KeepCopy, now: Instant) -> None:
        """Accept a request to store a copy if the owner's contribution and the member's share allow it."""
        self._upkeep.touch(ask.object, now)
        carries = self._setting.own.contribution.carries(AgentKind.REPOSITORY)
        if not (carries or self._holdings.holds(ask.object)):
            why = "this computer's owner keeps no objects for others"
        elif not self._shares.grant(peer, ask.object, ask.size_bytes, ask.service):
            why = "it is beyond one member's share of this computer's disk"
        else:
            self.keeping.asked(peer, ask, now)
            self._shares.tidy(self.keeping.wanted())
            return
        self._setting.outbox.send(peer, CopyAnswer(ask.object, ask.nonce, False, why))

    @hears(CopyQuery)
    def count_here(self, peer: NodeId, query: CopyQuery, now: Instant) -> None:
        """Respond with those of the queried objects that this node stores."""
        asked = query.objects[: self._config.objects_per_query_max]
        for object_id in asked:
            self._upkeep.touch(object_id, now)
        held = tuple(one for one in asked if self._holdings.holds(one))
        self._setting.outbox.send(peer, CopiesHeld(held, query.nonce), unbarriered=True)

    @hears(CopyCheckDue)
    def check_due(self, timer: CopyCheckDue, late_s: float, now: Instant) -> None:
        """Start a count of copies, unless the timer is stale."""
        if timer.epoch == self._epoch:
            self._check(now)

    @hears(ObjectDamaged)
    def damaged(self, object_id: ObjectId, why: str, now: Instant) -> None:
        """Fetch a corrupted object again if it is still referenced."""
        size_bytes = self._references.objects().get(object_id)
        if size_bytes is not None:
            self._heal(object_id, size_bytes, now)

    @hears(FetchFailed)
    def not_fetched(self, request: int, object_id: ObjectId, why: str, now: Instant) -> None:
        """Count the object's copies to find out whether it is lost."""
        self._counting.begin((object_id,), self._sought, now)

    # Helpers.

    def _sought(self, holders: Holders, now: Instant) -> None:
        """Report referenced objects without copies as lost, except while nodes are still offline after a
        start.
        """
        setting = self._setting
        own = setting.presence.entry(setting.me)
        early = own is None or now.boot_s - own.since_s < self._config.lost_after_start_s
        if early and len(setting.presence.present()) < len(setting.membership.nodes()):
            return
        for object_id, nodes in holders.items():
            if not nodes and object_id not in self._lost and self._references.names_of(object_id):
                self._lost[object_id] = None
                setting.outbox.notify("object_lost", str(self.loss(object_id)))

    def _excess_bytes(self) -> int:
        return self._holdings.bytes_given() - self._given_bytes()

    def _given_bytes(self) -> int:
        gives = self._setting.own.contribution
        return gives.disk_bytes if gives.carries(AgentKind.REPOSITORY) else 0

    def _check_in(self, seconds: float, now: Instant) -> None:
        self._epoch += 1
        self._setting.outbox.wake_in(seconds, CopyCheckDue(self._epoch), now)

    def _check(self, now: Instant) -> None:
        """Schedule the next check, and count the copies of the next batch of local objects."""
        jitter = 0.5 + self._setting.rng.random()
        self._check_in(self._config.check_interval_s * jitter, now)
        self._placing.remind()
        mine = self._repair.window(tuple(self._references.objects()))
        if not mine:
            return
        self._counts += 1
        self._counting.begin(mine, partial(self._counted, self._counts), now)

    def _counted(self, count: int, holders: Holders, now: Instant) -> None:
        """Repair copies according to a finished count, unless a newer count has started."""
        if count != self._counts:
            return
        self._lost = {one: None for one in self.lost() if not holders.get(one)}
        services = self._references.of_services()
        sizes = self._references.objects()
        beyond = self._shares.beyond()
        judged = [
            Counted(one, sizes[one], tuple(self._counting.ranked(one)), nodes, one in services, one in beyond)
            for one, nodes in holders.items()
            if one in sizes
        ]
        for object_id in self._repair.judge(judged, now):
            self._heal(object_id, sizes[object_id], now)

    def _heal(self, object_id: ObjectId, size_bytes: int, now: Instant) -> None:
        """Fetch the missing parts of a partial object from other nodes, whose copies may be partial too."""
        if self._setting.own.contribution.carries(AgentKind.REPOSITORY):
            others = tuple(node for node in self._counting.ranked(object_id) if node != self._setting.me)
            holders = others[: self._config.healers_asked_max]
            nonce = self._setting.outbox.new_id()
            self.keeping.asked(self._setting.me, KeepCopy(object_id, size_bytes, holders, nonce), now)
        if object_id not in self.keeping.wanted():
            self._counting.begin((object_id,), self._sought, now)


class References:
    """Computes which objects are referenced, and so must be replicated and never garbage-collected.

    A service references its current and earlier versions, including those written by other nodes, since a
    rollback needs them. A path references its object and those of its conflicting versions. The caller adds
    local work such as uploads and pending copies.
    """

    def __init__(
        self, records: RecordsView, membership: MembershipView, catalogue: CatalogueView, names: Names
    ) -> None:
        self._records = records
        self._membership = membership
        self._catalogue = catalogue
        self._names = names
        self._contents = (b"", b"")
        self._of_services: dict[ObjectId, int] = {}

    def of_services(self) -> dict[ObjectId, int]:
        """Return the objects of all existing services, including earlier versions, with their sizes
        in bytes.
        """
        # The result depends only on the records of two topics, which rarely change.
        contents = (self._records.contents(TOPIC_CATALOGUE), self._records.contents(TOPIC_MEMBERSHIP))
        if contents != self._contents:
            self._contents, self._of_services = contents, self._look()
        return self._of_services

    def names_of(self, object_id: ObjectId) -> list[str]:
        """Return phrases for messages, such as "the service wiki", for the services and paths that use the
        object.
        """
        services = [one for one in self._catalogue.services() if one.specification.object == object_id]
        named = (entry.current.named for entry in self._names.entries())
        paths = [one.path for one in named if one is not None and object_id in one.objects]
        return [f"the service {one.name}" for one in services] + list(dict.fromkeys(map(self._called, paths)))

    def _called(self, path: str) -> str:
        service = service_of(path) if is_history(path) else None
        known = self._catalogue.service(service) if service else None
        return f"a part of the history of {known.name}" if known else repr(path)

    def _look(self) -> dict[ObjectId, int]:
        return {one.object: one.object_bytes for one in self._specifications()}

    def _specifications(self) -> Iterator[SignedSpecification]:
        for service in self._catalogue.services():
            versions = self._records.versions(TOPIC_CATALOGUE, Key(KIND_SPEC, service.id))
            changing = (service.specification.owner, service.owner, *service.delegates)
            for record in authorised(self._membership, versions, *changing):
                yield decode_spec(record.body).specification
            if (before := self._catalogue.before(service.id)) is not None:
                yield before
            yield service.specification

    def members(self) -> Iterator[tuple[ObjectId, MemberId]]:
        """Yield (object, member) for each referenced object and each member that it is stored for."""
        yield from ((one.object, one.owner) for one in self._specifications())
        yield from self._names.members()

    def objects(self) -> dict[ObjectId, int]:
        """Return all referenced objects, with their sizes in bytes."""
        return self._names.referenced() | self.of_services()


class DiskShares:
    """Enforces each member's share of the disk space that this node contributes.

    An object is charged to every member that references it, and may stay while one of them is within its
    share. An unreferenced object is charged to the requester. Stored objects count with their real size, not
    the declared one.
    """

    def __init__(self, setting: Setting, references: References, holdings: Holdings) -> None:
        self._setting = setting
        self._references = references
        self._holdings = holdings
        self._granted: dict[ObjectId, tuple[MemberId, int]] = {}
        """The charged member and the declared size in bytes of each requested object that is stored or
        pending.
        """

    def holds(self, wanted: ObjectId) -> bool:
        """Return whether the complete object is on this node's disk."""
        return self._holdings.holds(wanted)

    def bytes_given(self) -> int:
        """Return how many bytes of the contributed disk space are in use."""
        return self._holdings.bytes_given()

    def fits(self, wanted: ObjectId, size_bytes: int, member: MemberId) -> bool:
        """Return whether the object fits in the share of a member that references it, or of `member` if none
        does.
        """
        share = self._setting.own.contribution.share
        if share is None:
            return True
        sharers = self._sharers()
        sizes = {one: size for one, (_, size) in self._granted.items()} | self._holdings.given()
        sizes.pop(wanted, None)
        room = share.disk_bytes - size_bytes
        return any(
            sharer is None
            or sum(size for one, size in sizes.items() if sharer in sharers.get(one, ())) <= room
            for sharer in sharers.get(wanted, [self._setting.sharer(member)])
        )

    def grant(self, asker: NodeId, wanted: ObjectId, size_bytes: int, service: ServiceId | None) -> bool:
        """Reserve share space for a requested copy, and return whether it fits.

        The copy is charged to the creator of `service` if `requester` may run that service, and otherwise to
        the requester's member.
        """
        if self._setting.own.contribution.share is None:
            return True
        known = self._setting.catalogue.service(service) if service is not None else None
        member = self._setting.membership.owner_of(asker)
        if known is not None and known.entrusted_to(asker, member):
            member = known.specification.owner
        if member is None or size_bytes < 0 or not self.fits(wanted, size_bytes, member):
            return False
        self._granted.setdefault(wanted, (member, size_bytes))
        return True

    @hears(ObjectFetched)
    def fetched(self, request: int, object_id: ObjectId, size_bytes: int, now: Instant) -> None:
        """Delete a fetched object that is larger than declared and exceeds the member's share."""
        if object_id in self._granted:
            member, told_bytes = self._granted[object_id]
            if size_bytes > told_bytes and not self.fits(object_id, size_bytes, member):
                self._setting.outbox.put(ForgetObject(self._setting.outbox.new_id(), object_id))

    def tidy(self, coming: Collection[ObjectId]) -> None:
        """Release the reservations of objects that are neither stored nor in `incoming`."""
        self._granted = {one: to for one, to in self._granted.items() if self.holds(one) or one in coming}

    def beyond(self) -> dict[ObjectId, None]:
        """Return the local objects that should move to other nodes because they exceed their members'
        shares.
        """
        share = self._setting.own.contribution.share
        if share is None:
            return {}
        sharers = self._sharers()
        taken: dict[MemberId | None, int] = {}
        found: dict[ObjectId, None] = {}
        for held, size in self._holdings.given().items():
            after = {one: taken.get(one, 0) + size for one in sharers.get(held, [None])}
            if None in after or min(after.values()) <= share.disk_bytes:
                taken |= after
            else:
                found[held] = None
        return found

    def _sharers(self) -> dict[ObjectId, list[MemberId | None]]:
        found: dict[ObjectId, list[MemberId | None]] = {}
        for object_id, member in self._references.members():
            found.setdefault(object_id, []).append(self._setting.sharer(member))
        return {one: [self._setting.sharer(member)] for one, (member, _) in self._granted.items()} | found
