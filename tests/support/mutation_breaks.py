"""Deliberate bugs for mutation tests. Each function patches one mechanism for the duration of a test."""

from __future__ import annotations

from typing import Any

import msgspec
from pytest import MonkeyPatch

from colla.core.contract.effects import StoreRecord
from colla.core.contract.outbox import Outbox
from colla.core.presence.neighbours import Links
from colla.core.presence.presence import Presence
from colla.core.records import book
from colla.core.records.book import RecordBook
from colla.core.records.topic import HeldLog, Topic
from colla.core.services import catalogue, replicas, supervision
from colla.core.services.ballots import BallotFloors
from colla.core.services.catalogue import KIND_GONE
from colla.core.services.decision import Decision, Situation, decide
from colla.core.services.dispatcher import Dispatcher
from colla.core.services.election import Candidacies
from colla.core.services.executor import Obeying
from colla.core.services.mastery import Mastery, Phase
from colla.core.services.replicas import Running
from colla.core.services.supervision import Supervisor
from colla.model.ids import NodeId, ServiceId
from colla.model.location import NO_BALLOT, Ballot


def skips_the_ballot_check(patch: MonkeyPatch) -> None:
    refused_order = Obeying._refused_order

    def lenient(obeying: Obeying, *arguments: Any) -> str:
        code = refused_order(obeying, *arguments)
        return "" if code == "lower_ballot" else code

    patch.setattr(Obeying, "_refused_order", lenient)


def forgets_what_it_obeyed(patch: MonkeyPatch) -> None:
    raise_to = BallotFloors.raise_to

    def forgetful(floors: BallotFloors, service: ServiceId, ballot: Ballot) -> Any:
        if "obeyed" not in floors._prefix:
            return raise_to(floors, service, ballot)
        floors._pledged[service] = ballot
        return None

    patch.setattr(BallotFloors, "raise_to", forgetful)


def takes_the_highest_number(patch: MonkeyPatch) -> None:
    def note(held: HeldLog, number: int) -> None:
        held._complete = max(held._complete, number)

    patch.setattr(HeldLog, "note", note)


def moves_to_the_end_of_a_truncated_session(patch: MonkeyPatch) -> None:
    segments = book.RecordBook.segments

    def whole(held: Any, wanted: Any, *arguments: Any) -> Any:
        given = segments(held, wanted, *arguments)
        ends = tuple(
            msgspec.structs.replace(one, through=want.through)
            for one, want in zip(given.segments, wanted, strict=False)
        )
        return msgspec.structs.replace(given, segments=ends)

    patch.setattr(book.RecordBook, "segments", whole)


def drops_tombstones(patch: MonkeyPatch) -> None:
    restore = RecordBook._restore

    def forgetful(records: RecordBook, topic: Any, slot: bytes, signed: Any) -> bool:
        return KIND_GONE.encode() in signed.payload or restore(records, topic, slot, signed)

    patch.setattr(RecordBook, "_restore", forgetful)


def sends_before_it_is_durable(patch: MonkeyPatch) -> None:
    send = Outbox.send

    def hasty(outbox: Outbox, *arguments: Any, **named: Any) -> None:
        send(outbox, *arguments, **{**named, "unbarriered": True})

    patch.setattr(Outbox, "send", hasty)


def forgets_to_store(patch: MonkeyPatch) -> None:
    persist = Outbox.persist

    def forgetful(outbox: Outbox, *writes: Any, **named: Any) -> int:
        return persist(outbox, *(one for one in writes if not isinstance(one, StoreRecord)), **named)

    patch.setattr(Outbox, "persist", forgetful)


def ignores_refusals(patch: MonkeyPatch) -> None:
    def nothing(*arguments: Any, **named: Any) -> None:
        """Accept every request."""

    patch.setattr(replicas, "refuses_one_more", nothing)
    patch.setattr(replicas, "refuses_service", nothing)
    judge = supervision.judge

    def lenient(candidates: Any, *rest: Any) -> Any:
        willing = [
            msgspec.structs.replace(one, contribution=msgspec.structs.replace(one.contribution, paused=False))
            for one in candidates
        ]
        return judge(willing, *rest)

    patch.setattr(supervision, "judge", lenient)


def merges_by_arrival(patch: MonkeyPatch) -> None:
    patch.setattr(Topic, "versions", lambda topic, key: list(topic._by_key.get(key, ())))
    for module in (book, catalogue):
        patch.setattr(module, "undominated", lambda records: list(reversed(records)))


def accepts_any_signature(patch: MonkeyPatch) -> None:
    patch.setattr(book, "verify", lambda *arguments: True)


def any_message_silences(patch: MonkeyPatch) -> None:
    def silenced(candidacies: Candidacies, peer: NodeId, message: Any, mastery: Mastery, now: Any) -> bool:
        return mastery.phase is not Phase.CLAIMING

    patch.setattr(Candidacies, "_is_silenced", silenced)


def forgets_the_absent(patch: MonkeyPatch) -> None:
    patch.setattr(Links, "seek", lambda *arguments: None)


def asks_no_witness(patch: MonkeyPatch) -> None:
    patch.setattr(Candidacies, "_witnesses", lambda candidacies, mastery: ())
    patch.setattr(Candidacies, "_heard_by_witness", lambda candidacies, survey, now: None)


def takes_no_inventory(patch: MonkeyPatch) -> None:
    def at_once(supervisor_: Supervisor, mastery: Mastery, now: Any) -> bool:
        mastery.phase, mastery.survey = Phase.ACTING, None
        return True

    patch.setattr(Supervisor, "_inventory_done", at_once)


def adopts_nothing(patch: MonkeyPatch) -> None:
    patch.setattr(Supervisor, "_adopt", lambda *arguments: None)


def _decides(patch: MonkeyPatch, **changed: Any) -> None:
    def otherwise(situation: Situation) -> Decision:
        return msgspec.structs.replace(decide(situation), **changed)

    patch.setattr(supervision, "decide", otherwise)


def never_trims(patch: MonkeyPatch) -> None:
    _decides(patch, trims=())


def refutes_nothing(patch: MonkeyPatch) -> None:
    patch.setattr(Presence, "_refute", lambda *arguments: None)


def spares_without_bounds(patch: MonkeyPatch) -> None:
    patch.setattr(Supervisor, "_spares_left", lambda supervisor_, now: 99)
    patch.setattr(Supervisor, "_may_spare", lambda supervisor_, now: True)
    real = supervision.decide

    def generous(situation: Situation) -> Decision:
        doubtful = sum(1 for item in situation.replicas if item.doubtful)
        return msgspec.structs.replace(real(situation), spares=doubtful)

    patch.setattr(supervision, "decide", generous)


def leaves_strays(patch: MonkeyPatch) -> None:
    judge = Running._judge

    def blind(here: Running, item: Any, now: Any) -> None:
        if here.table.by_id(item.replica) is not None or item.replica in here.table.remembered:
            judge(here, item, now)

    patch.setattr(Running, "_judge", blind)


def keeps_masterships_over_restarts(patch: MonkeyPatch) -> None:
    begin = Dispatcher._begin

    def remembering(dispatcher: Dispatcher, now: Any) -> None:
        begin(dispatcher, now)
        for mastery in dispatcher._masteries.all():
            claimed = dispatcher._candidacies._floors.obeyed(mastery.service)
            if claimed != NO_BALLOT:
                mastery.ballot = claimed
                dispatcher._won(mastery, now)

    patch.setattr(Dispatcher, "_begin", remembering)


def waits_for_orders_to_stop(patch: MonkeyPatch) -> None:
    patch.setattr(Running, "enforce", lambda here, now: here._fill_slots(now))


def tells_nobody_of_moves(patch: MonkeyPatch) -> None:
    patch.setattr("colla.core.services.locating.Answering.flush", lambda answering, now: None)
