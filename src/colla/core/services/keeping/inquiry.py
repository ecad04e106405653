"""Collects the status of a volume from the online nodes, and explains it to users.

No queries are sent while a volume is healthy. Only a master that must place the program, a gateway that finds
no replica, and users trigger them. The results are informational and grant no right to write.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from colla.core.contract.codec import Timer
from colla.core.contract.effects import Answer
from colla.core.contract.events import Conclusion, SeatsTold
from colla.core.contract.hearing import hears
from colla.core.contract.setting import Setting
from colla.core.contract.time import NEVER, Instant
from colla.core.services.keeping import rules, seating
from colla.core.services.keeping.messages import Charter, DataAnswer, DataQuery, Lag, Standing
from colla.core.services.keeping.requests import DescribeData
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.keeping import NEARLY_FULL, NOWHERE, SENTENCE_CHARS_MAX, DataStatus, SeatStatus, nearly_full
from colla.model.service import SEATS_MAX, Service

NAMED_MAX = 3


def entitled(setting: Setting, service: ServiceId) -> list[NodeId]:
    """Return the online nodes that are allowed to store or vote on the service's volume."""
    return [node for node in setting.presence.present() if rules.counts(setting, service, node)]


def is_going(setting: Setting, node: NodeId) -> bool:
    """Return whether the node has announced that it is draining or leaving.

    Such a node may already be asleep, so others wait for it only if a quorum needs it.
    """
    entry = setting.presence.entry(node)
    return entry is not None and entry.announcement.contribution.draining


def _names(setting: Setting, nodes: Iterable[NodeId]) -> str:
    names = sorted(map(setting.name, nodes))
    return ", ".join(names[:NAMED_MAX]) + (", …" if len(names) > NAMED_MAX else "")


def _for_a_person(service: Service) -> str:
    return f"it waits for a person: `colla data take-over {service.name}`"


def cut_off_text(setting: Setting, service: Service, missing: Iterable[NodeId]) -> str:
    """Return the message for a lost quorum, naming the `missing` nodes.

    A crashed node cannot be told from a network partition, so the message covers both cases.
    """
    return (
        f"too few of the computers that keep its data are here (missing: {_names(setting, missing)}). "
        f"If this side is cut off, the others go on; if they are gone for good, {_for_a_person(service)}"
    )[:SENTENCE_CHARS_MAX]


def lacking_text(
    setting: Setting, service: Service, standings: Mapping[NodeId, Standing], *, gathers: bool = True
) -> str:
    """Return why the online nodes cannot elect a primary even if all respond, or "" if they can.

    Args:
        wait_for_newer: With `available` consistency, whether to wait for offline nodes that may have newer
            data.
    """
    here = entitled(setting, service.id)
    charter = rules.newest_charter(standings.values(), service.origin.epoch)
    if charter is None:
        first = service.origin.first
        needed = rules.unheard_before_birth(setting, service, standings) if first in here else [first]
        absent = [node for node in needed if node not in here]
        return cut_off_text(setting, service, absent) if absent else ""
    sound = rules.sound(standings)
    missing = [node for node in dict.fromkeys((*charter.voting, charter.ballot.node)) if node not in here]
    if not charter.consistent:
        seats = [one for one in standings.values() if one.contents.position != NOWHERE]
        if missing and not seats:
            return cut_off_text(setting, service, missing)
        if missing and gathers and not any(one.current for one in seats):
            wait_s = setting.config.keeping.gather_s
            return f"it waits up to {wait_s:.0f} s for {_names(setting, missing)}, where newer data may be"
        return ""
    if rules.is_made_good(charter, standings):
        return ""
    hindered = {
        "the disk is full on {}. Until there is room": [node for node in here if setting.disk_full(node)],
        "the disk of {} has lost data. Unless others come": [node for node in standings if node not in sound],
        "its data are on {}, where it may not run any more. Unless that is allowed again": [
            node for node in missing if setting.presence.is_present(node)
        ],
    }
    if rules.are_enough(
        charter, [node for node in here if not any(node in some for some in hindered.values())]
    ):
        return ""
    for text, nodes in hindered.items():
        if voting := [node for node in nodes if node in charter.voting]:
            return f"{text.format(_names(setting, voting))}, {_for_a_person(service)}"
    return cut_off_text(setting, service, missing)


class InquiryDue(Timer, frozen=True):
    """A timer that ends a round of status queries without waiting for the remaining responses."""

    nonce: int


class Round(msgspec.Struct):
    """One round of status queries to all eligible nodes.

    `request` is the id of the waiting API request, if any.
    """

    service: ServiceId
    asked: list[NodeId]
    request: int | None
    answers: dict[NodeId, DataAnswer] = {}


class Inquiry:
    """Queries volume replicas for their status and caches the results.

    Implements `supervision.VolumeView`.
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._config = setting.config.keeping
        self._rounds: dict[int, Round] = {}
        self._told: dict[ServiceId, tuple[float, dict[NodeId, DataAnswer]]] = {}

    # Queries for masters and gateways. Each refreshes a stale cache, which later emits
    # `VolumeStatusReceived`.

    def warmest(self, service: Service, now: Instant) -> list[NodeId] | None:
        """Return the nodes on which the program could start without copying its volume, best first.

        Returns None until the volume replicas have reported their status.
        """
        answers = self._answers(service.id, now)
        if answers is None:
            return None
        charter = rules.newest_charter((one.standing for one in answers.values()), service.origin.epoch)
        if charter is None:
            return [service.origin.first]
        return sorted(
            (node for node in charter.keeping if node in answers),
            key=lambda node: (
                node in charter.seating.voters,
                answers[node].confirmed is not None,
                answers[node].standing.contents.position,
            ),
            reverse=True,
        )

    def trouble(self, service: Service, now: Instant, *, ask: bool) -> str:
        """Return why the volume is not writable, or "" if it is writable or its status is unknown.

        If `ask` is true, a stale status is refreshed in the background.
        """
        answers = self._answers(service.id, now, ask=ask)
        return "" if answers is None else self._status(service.id, answers).trouble

    def _answers(
        self, service: ServiceId, now: Instant, *, ask: bool = True
    ) -> dict[NodeId, DataAnswer] | None:
        at_s, answers = self._told.get(service, (NEVER, {}))
        under_way = any(one.service == service and one.request is None for one in self._rounds.values())
        if ask and now.boot_s - at_s >= self._config.beat_s and not under_way:
            self._ask(service, None, self._config.inquiry_s, now)
        if now.boot_s - at_s >= self._config.lease_s:
            return None
        return {node: one for node, one in answers.items() if self._setting.presence.is_present(node)}

    # Querying.

    @hears(DescribeData)
    def describe(self, request_id: int, request: DescribeData, now: Instant) -> None:
        """Query all eligible nodes, and respond with the volume's status when the round ends.

        Raises:
            CollaError: `not_a_member` or `not_found`.
        """
        self._setting.member()
        catalogue = self._setting.catalogue
        if catalogue.service(request.service) is None and not catalogue.eliminated(request.service):
            raise CollaError("not_found", "There is no such service.", "`colla services` lists them.")
        self._ask(request.service, request_id, self._config.describe_s, now)

    def _ask(self, service: ServiceId, request: int | None, wait_s: float, now: Instant) -> None:
        outbox, asked = self._setting.outbox, entitled(self._setting, service)
        nonce, holders = outbox.new_id(), _holders(self._told.get(service, (NEVER, {}))[1])
        self._rounds[nonce] = Round(service, asked, request)
        for node in asked:
            query = DataQuery(service, nonce, tuple(holders[:SEATS_MAX]) if len(holders) > 1 else ())
            outbox.send(node, query, unbarriered=True)
        outbox.wake_in(wait_s, InquiryDue(nonce), now)

    @hears(DataAnswer)
    def answered(self, peer: NodeId, answer: DataAnswer, now: Instant) -> list[Conclusion]:
        one = self._rounds.get(answer.nonce)
        if one is None or one.service != answer.service or peer not in one.asked:
            return []
        one.answers[peer] = answer
        silent = (node for node in one.asked if node not in one.answers)
        hurries = one.request is None and answer.standing.charter is not None
        return (
            self._end(answer.nonce, now)
            if all(hurries and is_going(self._setting, node) for node in silent)
            else []
        )

    @hears(InquiryDue)
    def due(self, timer: InquiryDue, late_s: float, now: Instant) -> list[Conclusion]:
        return self._end(timer.nonce, now) if timer.nonce in self._rounds else []

    def _end(self, nonce: int, now: Instant) -> list[Conclusion]:
        ended, since_s = self._rounds.pop(nonce), now.boot_s - self._config.lease_s
        self._told = {service: told for service, told in self._told.items() if told[0] > since_s}
        self._told[ended.service] = (now.boot_s, ended.answers)
        if ended.request is not None:
            status = self._status(ended.service, ended.answers)
            self._setting.outbox.put(Answer(ended.request, status, unbarriered=True))
        return [SeatsTold()]

    # Status for users.

    def _status(self, service_id: ServiceId, answers: dict[NodeId, DataAnswer]) -> DataStatus:
        service = self._setting.catalogue.service(service_id)
        standings = {node: one.standing for node, one in answers.items()}
        charter, holder = rules.newest_charter(standings.values()), next(iter(_holders(answers)), NodeId(b""))
        held = answers.get(holder, DataAnswer(service_id, 0))
        lags = {lag.node: lag for lag in held.lags}
        having = sorted(
            node
            for node, one in standings.items()
            if one.contents.position != NOWHERE or one.contents.branches
        )
        seats = []
        for node in dict.fromkeys((*(charter.listed if charter else ()), *having)):
            answer, lag = answers.get(node), lags.get(node, Lag(node, 0, 0))
            contents, trouble = (answer.standing.contents, answer.trouble) if answer else (None, "")
            seats.append(
                SeatStatus(node, _role(charter, node), contents, lag.segments, lag.ms / 1000, trouble)
            )
        writes = charter.seating.writes if charter else service.writes if service else "consistent"
        status = DataStatus(service_id, writes, holder, held.confirmed or NOWHERE, tuple(seats))
        if service is None or service.specification.keeps is None:
            deleted_ms = max((one.deleted_ms for one in answers.values()), default=0)
            return msgspec.structs.replace(status, deleted_ms=deleted_ms)
        trouble = held.closed if holder else lacking_text(self._setting, service, standings)
        advice = self._advice(service, charter, having) if charter and not trouble else []
        share = held.standing.contents.size_bytes / max(1, service.specification.keeps.bytes_max)
        advice += [nearly_full(share)] if share >= NEARLY_FULL else []
        return msgspec.structs.replace(status, trouble=trouble, advice=tuple(advice))

    def _advice(self, service: Service, charter: Charter, having: list[NodeId]) -> list[str]:
        found, voting = [], charter.seating.voting
        disks = [node for node in charter.keeping if node in having]
        if len(disks) == 1:
            found.append(f"what is written now is on one disk only, that of {self._setting.name(disks[0])}")
        if charter.seating.writes != service.writes:
            found.append(
                f"writes become {service.writes} when most of the computers that keep its data are here"
            )
        elif not charter.consistent and len(voting) >= seating.CONSISTENT_FROM:
            found.append(
                f'{len(voting)} computers vote now: with writes = "consistent" under [keeps] '
                "nothing that was confirmed is lost when one dies"
            )
        if charter.consistent and len(voting) < seating.CONSISTENT_FROM and len(disks) > 1:
            found.append(
                f"if {self._setting.name(voting[0])} dies without a word, {service.name} waits for a person: with three "
                'computers that are mostly on, or writes = "available" under [keeps], it would go on by itself'
            )
        return found


def _holders(answers: Mapping[NodeId, DataAnswer]) -> list[NodeId]:
    """Return the nodes that claim to be primary, highest ballot first."""
    held = [(one.confirmed, node) for node, one in answers.items() if one.confirmed is not None]
    return [node for _, node in sorted(held, reverse=True)]


def _role(charter: Charter | None, node: NodeId) -> Literal["voter", "copy", "witness", "former"]:
    if charter is None or node not in charter.listed:
        return "former"
    if node in charter.seating.voters:
        return "voter"
    return "copy" if node in charter.keeping else "witness"
