"""The API requests that change services and their secrets. Each request is turned into catalog records.

`catalog` and `secrets` decide who may write what.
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
"""A volume's first epoch is a random number up to this, so that two concurrent deploys do not choose the same
one.
"""


class CreateService(Change, frozen=True):
    """A request to add a service to the catalog.

    The core sets its owner and version. Response: `ServiceWritten`.
    """

    specification: SignedSpecification
    replicas: int
    active: bool


class ModifyService(Change, frozen=True):
    """A request to replace a service's specification, which raises its version.

    Response: `ServiceWritten`.
    """

    service: ServiceId
    specification: SignedSpecification
    after_failure: bool = False
    """Whether the version being replaced failed to start, so that it must not become the rollback target."""


class SetActive(Change, frozen=True):
    """A request to activate or deactivate a service. Response: `ServiceWritten`."""

    service: ServiceId
    active: bool
    binned_ms: int = 0
    """With a deactivation, when the service was moved to the trash (Unix time in milliseconds), or 0. It
    stays there until it is activated or removed.
    """


class SetReplicas(Change, frozen=True):
    """A request to set a service's desired number of replicas. Response: `ServiceWritten`."""

    service: ServiceId
    replicas: int


class SetSecrets(Change, frozen=True):
    """A request to set secrets of a service, given as (name, value) pairs. Response: `ServiceWritten`."""

    service: ServiceId
    values: tuple[tuple[str, Hidden], ...]


class RemoveSecrets(Change, frozen=True):
    """A request to remove the named secrets from a service. Response: `ServiceWritten`."""

    service: ServiceId
    names: tuple[str, ...]


class EliminateService(Change, frozen=True):
    """A request to remove a service permanently. Its id is never reused. Response: `ServiceWritten`."""

    service: ServiceId


class AdoptService(Change, frozen=True):
    """A request to transfer a service to the member `owner`. Response: `ServiceWritten`."""

    service: ServiceId
    owner: MemberId


class NameDelegates(Change, frozen=True):
    """A request to set the members who may change a service like its owner. Response: `ServiceWritten`."""

    service: ServiceId
    delegates: tuple[MemberId, ...]


class EntrustService(Change, frozen=True):
    """A request to set the nodes that may run a service, besides its owner's. Response: `ServiceWritten`."""

    service: ServiceId
    runs_on: RunsOn


class Written(msgspec.Struct, frozen=True):
    """The response to a service change: its records are durable on `copies` nodes, including this one."""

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
    """Handles the requests that change services.

    Each handler raises the `CollaError` of the catalog or secrets operation that it calls.
    """

    def __init__(self, setting: Setting, catalogue: Catalogue, writes: Writes) -> None:
        self._setting = setting
        self._catalogue = catalogue
        self._secrets = SecretWriting(setting, catalogue)
        self._writes = writes

    @hears(CreateService)
    def create(self, request_id: int, request: CreateService, now: Instant) -> None:
        """Write the records for a new service that is owned by this node's member."""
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
        """Write the records that apply the requested change to an existing service."""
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
        """Fill in a volume's consistency mode if it is unset, and choose a bootstrap node for a new
        volume.
        """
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
        # Derive the epoch from the clock, so that the later of two concurrent forced failovers wins.
        epoch = min(max(service.origin.epoch + 1, now.wall_ms), EPOCH_MAX)
        return _origin_items(service.id, self._origin(epoch, node))

    def _origin(self, epoch: int, first: NodeId) -> Origin:
        entry = self._setting.presence.entry(first)
        return Origin(epoch, first, entry.announcement.began_ms if entry else 0)

    def _write(
        self, request_id: int, service: ServiceId, items: Sequence[tuple[Key, bytes]], now: Instant
    ) -> None:
        self._writes.answer(request_id, TOPIC_CATALOGUE, items, lambda copies: Written(service, copies), now)
