"""Durable ballot floors that fence old masters, and recovery from excessively high (Byzantine) ballots."""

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
    """The highest ballot per service that this node has claimed or followed, persisted before it takes
    effect.

    Transitions of one service's floor:

        -        raise_to         -> pledged  the write is requested
        pledged  Persisted        -> obeyed
        pledged  raise_to higher  -> pledged
        obeyed   raise_to higher  -> pledged
        pledged  forget           -> -        the service is removed, and its id is never reused
        obeyed   forget           -> -

    Invariant: `promised` and `durable_ballot` never decrease, even across restarts, except through
    `discard_from`. A restarted master is no longer master; its stored ballot is only a lower bound.

    `prefix` is the name prefix of the local entries for one purpose (`claimed-ballot/` or `obeyed-ballot/`).
    """

    def __init__(self, prefix: str, durable: Durable) -> None:
        """Load the floors from disk. Raises `ValueError` if a stored entry is corrupt."""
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
        """Return the highest ballot that is on disk or being written. No lower ballot may be accepted."""
        return self._pledged.get(service, NO_BALLOT)

    def obeyed(self, service: ServiceId) -> Ballot:
        """Return the highest ballot for the service that is on disk."""
        return self._obeyed.get(service, NO_BALLOT)

    def raise_to(self, service: ServiceId, ballot: Ballot) -> Write | None:
        """Raise the service's floor to `ballot`.

        Returns:
            The write to persist, after which the caller must call `mark_persisted`. None if the floor is
            already at least that high.
        """
        if ballot <= self.pledged(service):
            return None
        self._pledged[service] = ballot
        return StoreCell(self._cell(service), _encoder.encode(ballot))

    def persisted(self, service: ServiceId, ballot: Ballot) -> None:
        """Record that the write from `raise_to` is durable.

        Does nothing if the service was forgotten since.
        """
        if service in self._pledged:
            self._obeyed[service] = max(ballot, self.obeyed(service))

    def void_from(self, service: ServiceId, beyond: Ballot) -> None:
        """Discard the service's floor if it is at or above `beyond`.

        This is used when the signer of that activation, or the claimer of that ballot, has lost
        authorization. The next floor overwrites the stored entry.
        """
        if self.pledged(service) >= beyond:
            del self._pledged[service]
            self._obeyed.pop(service, None)

    def forget(self, service: ServiceId) -> Write | None:
        """Drop the floor of a removed service, and return the write to persist, if any."""
        self._obeyed.pop(service, None)
        if self._pledged.pop(service, None) is None:
            return None
        return DropCell(self._cell(service))

    def services(self) -> list[ServiceId]:
        """Return all services that have a floor, sorted."""
        return sorted(self._pledged)

    def _cell(self, service: ServiceId) -> str:
        return self._prefix + service.hex()


def is_void(setting: Setting, service: ServiceId, ballot: Ballot) -> bool:
    """Return whether the ballot is excessive and its node may not master the service, so it can be discarded.

    An ordinary ballot of an unauthorized node stays a floor, because other nodes can outbid it.
    """
    return ballot.excessive and not setting.may_master(service, ballot.node)


def tell_excessive(setting: Setting, service: ServiceId, ballot: Ballot) -> None:
    """If only a new activation can outrank the ballot, notify some nodes that may reactivate the service.

    The ballot's own node must have claimed it directly to this node.
    """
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
    """Automatically reactivates a service whose ballot terms a Byzantine node has exhausted.

    It runs on every node. It accepts reports only from nodes that could have claimed such a term themselves,
    and the resulting event names both the claimer and the reporter.
    """

    def __init__(self, setting: Setting, catalogue: Catalogue, writes: Writes) -> None:
        self._setting = setting
        self._catalogue = catalogue
        self._writes = writes
        self._tried_s: dict[ServiceId, float] = {}

    @hears(ExcessiveBallot)
    def told(self, peer: NodeId, message: ExcessiveBallot, now: Instant) -> None:
        """Reactivate the service if the report is credible.

        The reporter repeats it until the epoch changes.
        """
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
        # Otherwise an owner could use up the administrators' quotas by making them write about any number of
        # its services.
        whose = setting.membership.owner_of
        if whose(setting.me) != service.owner and service.owner in (whose(peer), whose(ballot.node)):
            return False
        entitled = all(setting.may_master(service.id, node) for node in (peer, ballot.node))
        return entitled and _may_activate(setting, service, setting.me)

    def _called(self, node: NodeId) -> str:
        owner = self._setting.membership.owner_of(node)
        member = self._setting.membership.member(owner) if owner is not None else None
        return self._setting.name(node) + (f" of {member.name}" if member is not None else "")
