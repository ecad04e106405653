"""What the API asks to be changed about services, and their secrets: each request becomes records of the catalogue.

What may be written, by whom, is the business of `catalogue` and `secrets`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_never, get_args

import msgspec

from colla.core.contract.events import Change
from colla.core.contract.hearing import hears
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.records.spreading import Writes
from colla.core.services.catalogue import KIND_ORIGIN, Catalogue, Items
from colla.core.services.keeping import rules, seating
from colla.core.services.keeping.requests import TakeOver
from colla.core.services.secrets import SecretWriting
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ServiceId
from colla.model.record import TOPIC_CATALOGUE, Key, encode_body
from colla.model.service import EPOCH_MAX, Hidden, Origin, RunsOn, Service, SignedSpecification

FIRST_EPOCH_MAX = 2**30
"""The first epoch of a service's data is drawn by lot, so that two who deploy at once do not share it."""


class CreateService(Change, frozen=True):
    """Add a service to the catalogue. Answer: `Written`. The owner and the version are set here."""

    specification: SignedSpecification
    replicas: int
    active: bool


class ModifyService(Change, frozen=True):
    """Give a service a new specification; its version grows. Answer: `Written`."""

    service: ServiceId
    specification: SignedSpecification
    after_failure: bool = False
    """The version that it replaces did not start: no rollback shall lead there."""


class SetActive(Change, frozen=True):
    """Activate or deactivate. Answer: `Written`."""

    service: ServiceId
    active: bool
    binned_ms: int = 0
    """With a deactivation: it is in the bin since then (Unix time), until it is activated or eliminated."""


class SetReplicas(Change, frozen=True):
    """Ask for another number of replicas. Answer: `Written`."""

    service: ServiceId
    replicas: int


class SetSecrets(Change, frozen=True):
    """Give these secrets of a service new values. Answer: `Written`."""

    service: ServiceId
    values: tuple[tuple[str, Hidden], ...]


class RemoveSecrets(Change, frozen=True):
    """Take these secrets of a service away. Answer: `Written`."""

    service: ServiceId
    names: tuple[str, ...]


class EliminateService(Change, frozen=True):
    """Remove a service for good; its id never returns. Answer: `Written`."""

    service: ServiceId


class AdoptService(Change, frozen=True):
    """From now on the service is that member's. Answer: `Written`."""

    service: ServiceId
    owner: MemberId


class NameDelegates(Change, frozen=True):
    """These members may change the service as its owner may. Answer: `Written`."""

    service: ServiceId
    delegates: tuple[MemberId, ...]


class EntrustService(Change, frozen=True):
    """These computers may run the service, and no others beside its owner's. Answer: `Written`."""

    service: ServiceId
    runs_on: RunsOn


class Written(msgspec.Struct, frozen=True):
    """The write is durable on `copies` nodes, this one included."""

    service: ServiceId
    copies: int


Existing = (
    ModifyService
    | SetActive
    | SetReplicas
    | SetSecrets
    | RemoveSecrets
    | EliminateService
    | AdoptService
    | NameDelegates
    | EntrustService
    | TakeOver
)


def _origin_items(service: ServiceId, origin: Origin | None) -> Items:
    return [] if origin is None else [(Key(KIND_ORIGIN, service), encode_body(origin))]


class ServiceRequests:
    """Each raises `CollaError` as the operation of the catalogue, or of secrets, that it stands for."""

    def __init__(self, setting: Setting, catalogue: Catalogue, writes: Writes) -> None:
        self._setting = setting
        self._catalogue = catalogue
        self._secrets = SecretWriting(setting, catalogue)
        self._writes = writes

    @hears(CreateService)
    def create(self, request_id: int, request: CreateService, now: Instant) -> None:
        """The service is this node's member's."""
        me = self._setting.member()
        specification = msgspec.structs.replace(request.specification, owner=me, version=1)
        rng = self._setting.rng
        origin = None
        if specification.keeps is not None:
            specification, origin = self._with_data(specification, None)
        service, items = self._catalogue.create(rng, specification, request.active, request.replicas, me)
        self._write(request_id, service, _origin_items(service, origin) + items, now)

    @hears(*get_args(Existing))
    def change(self, request_id: int, request: Existing, now: Instant) -> None:
        """Change what exists."""
        self._write(request_id, request.service, self._items(request, now), now)

    def _items(self, request: Existing, now: Instant) -> Sequence[tuple[Key, bytes]]:
        me, service = self._setting.member(), request.service
        match request:
            case ModifyService(specification=specification, after_failure=failed):
                specification, origin = self._with_data(
                    specification, self._catalogue.changeable(service, me)
                )
                items = self._catalogue.modify(service, specification, me, remember=not failed)
                return _origin_items(service, origin) + items
            case TakeOver(node=node):
                return self._take_over(self._catalogue.changeable(service, me), node, now)
            case SetActive(active=active, binned_ms=binned_ms):
                if active:
                    return self._catalogue.activate(service, me)
                return self._catalogue.deactivate(service, me, binned_ms)
            case SetReplicas(replicas=replicas):
                return self._catalogue.scale(service, replicas, me)
            case SetSecrets(values=values):
                return self._secrets.set(service, values, me)
            case RemoveSecrets(names=names):
                return self._secrets.remove(service, names, me)
            case EliminateService():
                return self._catalogue.eliminate(service, me)
            case AdoptService(owner=owner):
                return self._catalogue.adopt(service, owner, me)
            case NameDelegates(delegates=delegates):
                return self._catalogue.delegate(service, delegates, me)
            case EntrustService(runs_on=runs_on):
                return self._catalogue.entrust(service, runs_on, me)
            case _:
                assert_never(request)

    def _with_data(
        self, specification: SignedSpecification, before: Service | None
    ) -> tuple[SignedSpecification, Origin | None]:
        """What is decided once for a service that keeps data: its kind of writes unless that is said, and its first seat."""
        keeps, replace = specification.keeps, msgspec.structs.replace
        if keeps is None:
            return specification, None
        after = Service(ServiceId(b""), specification, True, 1)
        if before is not None:
            runs_on = (before.specification if specification.runs_on.anybody else specification).runs_on
            after = replace(
                before,
                specification=replace(specification, owner=before.specification.owner, runs_on=runs_on),
            )
        here = seating.prospects(self._setting, after)
        unsaid = before.writes if before and before.seats else seating.fitting_writes(here, keeps.seats)
        specification = replace(specification, keeps=replace(keeps, writes=keeps.writes or unsaid))
        if after.origin.epoch:
            return specification, None
        epoch = self._setting.rng.randint(1, FIRST_EPOCH_MAX)
        return specification, self._origin(epoch, seating.first_seat(here, self._setting.me))

    def _take_over(self, service: Service, node: NodeId, now: Instant) -> Items:
        if not service.seats:
            raise CollaError("not_found", f"{service.name} keeps no data.", "There is nothing to take over.")
        if not rules.counts(self._setting, service.id, node):
            message = f"{self._setting.name(node)} may not run {service.name}."
            raise CollaError("not_found", message, f"`colla data {service.name}` shows who has its data.")
        # By the clock, so that of two people who do not hear of each other the later one has the last word.
        epoch = min(max(service.origin.epoch + 1, now.wall_ms), EPOCH_MAX)
        return _origin_items(service.id, self._origin(epoch, node))

    def _origin(self, epoch: int, first: NodeId) -> Origin:
        entry = self._setting.presence.entry(first)
        return Origin(epoch, first, entry.announcement.began_ms if entry else 0)

    def _write(
        self, request_id: int, service: ServiceId, items: Sequence[tuple[Key, bytes]], now: Instant
    ) -> None:
        self._writes.answer(request_id, TOPIC_CATALOGUE, items, lambda copies: Written(service, copies), now)
