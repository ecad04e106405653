"""What a ballot is measured by: none counts that is below one that counted before; and what ends one that is a lie."""

from __future__ import annotations

import msgspec

from colla.core.contract.effects import DropCell, Durable, StoreCell, Write
from colla.core.contract.hearing import hears
from colla.core.contract.setting import Setting
from colla.core.contract.time import NEVER, Instant
from colla.core.records.spreading import Writes
from colla.core.services.catalogue import Catalogue, may_change
from colla.core.services.messages import ExcessiveBallot
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.location import NO_BALLOT, Ballot
from colla.model.record import TOPIC_CATALOGUE
from colla.model.service import Service

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Ballot)


class BallotFloors:
    """The highest ballot per service that this node claimed, or obeyed: kept on disk before it has any effect.

    Transitions of one service's floor:

        -        raise_to         -> pledged  persist asked
        pledged  Persisted        -> obeyed
        pledged  raise_to higher  -> pledged
        obeyed   raise_to higher  -> pledged
        pledged  forget           -> -        the service is eliminated: its id is never used again
        obeyed   forget           -> -

    Invariant: `pledged` and `obeyed` never decrease, also over restarts (but see `void_from`). A restarted master holds no mastership; what
    it finds here is only a floor.

    `prefix` names the cells of one purpose (`claimed-ballot/…`, `obeyed-ballot/…`).
    """

    def __init__(self, prefix: str, durable: Durable) -> None:
        """Raises `ValueError` when a cell is corrupt."""
        self._prefix = prefix
        self._pledged: dict[ServiceId, Ballot] = {}
        self._obeyed: dict[ServiceId, Ballot] = {}
        for name in sorted(durable.cells):
            if name.startswith(prefix):
                service = ServiceId(bytes.fromhex(name.removeprefix(prefix)))
                try:
                    ballot = _decoder.decode(durable.cells[name])
                except msgspec.DecodeError as error:
                    raise ValueError(f"the cell {name} is corrupt: {error}") from None
                self._pledged[service] = self._obeyed[service] = ballot

    def pledged(self, service: ServiceId) -> Ballot:
        """The highest ballot that is on disk or on its way there: nothing lower may be accepted."""
        return self._pledged.get(service, NO_BALLOT)

    def obeyed(self, service: ServiceId) -> Ballot:
        """The highest ballot that is on disk."""
        return self._obeyed.get(service, NO_BALLOT)

    def raise_to(self, service: ServiceId, ballot: Ballot) -> Write | None:
        """Pledge to a ballot that is not lower than the pledge.

        Returns what to persist; call `persisted` when it is. None: it is on disk already, or on its way.
        """
        if ballot <= self.pledged(service):
            return None
        self._pledged[service] = ballot
        return StoreCell(self._cell(service), _encoder.encode(ballot))

    def persisted(self, service: ServiceId, ballot: Ballot) -> None:
        """The write of `raise_to` is durable. Nothing, when the service was forgotten meanwhile."""
        if service in self._pledged:
            self._obeyed[service] = max(ballot, self.obeyed(service))

    def void_from(self, service: ServiceId, beyond: Ballot) -> None:
        """Nothing counts as high: who had signed that activation, or claimed that ballot, has no say any more. Its floor is overwritten by the next."""
        if self.pledged(service) >= beyond:
            del self._pledged[service]
            self._obeyed.pop(service, None)

    def forget(self, service: ServiceId) -> Write | None:
        """The service is eliminated. Returns what to persist, if anything."""
        self._obeyed.pop(service, None)
        if self._pledged.pop(service, None) is None:
            return None
        return DropCell(self._cell(service))

    def services(self) -> list[ServiceId]:
        """All services with a floor, sorted."""
        return sorted(self._pledged)

    def _cell(self, service: ServiceId) -> str:
        return self._prefix + service.hex()


def is_void(setting: Setting, service: ServiceId, ballot: Ballot) -> bool:
    """Whether it is no floor any more. Whose node may not master the service rules by no ballot; but ordinary ones can be outbid."""
    return ballot.excessive and not setting.may_master(service, ballot.node)


def tell_excessive(setting: Setting, service: ServiceId, ballot: Ballot) -> None:
    """Its own node claimed this ballot here: if only a new activation can outrank it, tell some who may sign one."""
    known = setting.catalogue.service(service) if ballot.excessive else None
    if known is None or not known.active or known.epoch != ballot.epoch or is_void(setting, service, ballot):
        return
    able = [node for node in setting.presence.present() if _may_activate(setting, known, node)]
    count = min(len(able), setting.config.election.activators_told_max)
    for node in [setting.me] if setting.me in able else setting.rng.sample(able, count):
        setting.outbox.send(node, ExcessiveBallot(service, ballot))


def _may_activate(setting: Setting, service: Service, node: NodeId) -> bool:
    member = setting.membership.owner_of(node)
    return member is not None and may_change(setting.membership, member, service.owner, *service.delegates)


class Reactivation:
    """Activates a service anew, unasked, when its terms are used up, and tells the group by whom.

    A part of every node. It believes only computers that could have claimed such a term themselves, and names them too.
    """

    def __init__(self, setting: Setting, catalogue: Catalogue, writes: Writes) -> None:
        self._setting = setting
        self._catalogue = catalogue
        self._writes = writes
        self._tried_s: dict[ServiceId, float] = {}

    @hears(ExcessiveBallot)
    def told(self, peer: NodeId, message: ExcessiveBallot, now: Instant) -> None:
        """It is told again until the service has another epoch."""
        setting, ballot = self._setting, message.ballot
        service = self._catalogue.service(message.service)
        since_s = now.boot_s - setting.config.election.reactivate_interval_s
        if (
            service is None
            or self._tried_s.get(service.id, NEVER) > since_s
            or not self._counts(peer, service, ballot)
        ):
            return
        self._tried_s = {one: at_s for one, at_s in self._tried_s.items() if at_s > since_s}
        self._tried_s[service.id] = now.boot_s
        text = f"{self._called(ballot.node)} claimed term {ballot.term}, says {self._called(peer)}"
        try:
            self._writes.submit(TOPIC_CATALOGUE, self._catalogue.activate(service.id, setting.member()), now)
        except CollaError as error:
            text += f"; it could not be activated anew yet: {error}"
            setting.outbox.notify("peer_misbehaved", text, service=service.id, node=ballot.node)
        else:
            text += "; it is activated anew. `colla runs-on` keeps a changed node out"
            setting.outbox.notify("reactivated", text, service=service.id, node=ballot.node)

    def _counts(self, peer: NodeId, service: Service, ballot: Ballot) -> bool:
        setting = self._setting
        if not (service.active and ballot.excessive and ballot.epoch == service.epoch):
            return False
        # An owner could else make administrators write about any number of its services, at the cost of their quotas.
        whose = setting.membership.owner_of
        if whose(setting.me) != service.owner and service.owner in (whose(peer), whose(ballot.node)):
            return False
        entitled = all(setting.may_master(service.id, node) for node in (peer, ballot.node))
        return entitled and _may_activate(setting, service, setting.me)

    def _called(self, node: NodeId) -> str:
        owner = self._setting.membership.owner_of(node)
        member = self._setting.membership.member(owner) if owner is not None else None
        return self._setting.name(node) + (f" of {member.name}" if member is not None else "")
