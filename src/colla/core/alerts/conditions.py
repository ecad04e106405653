"""Evaluates the causes of alerts, as this node sees them now. It decides nothing about messages.

A condition is failing, fine, or unknown. Missing information is always unknown, which neither starts nor
resolves an alert. A node that is offline is a cause only while a service misses it, so a sleeping laptop
alerts nobody otherwise. Its alert then replaces those about the services' fault tolerance. Backups and
certificates are also watched from outside, because the node that would report their failure may be the one
that is missing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Literal

import msgspec
from msgspec.structs import replace

from colla.core.alerts.problems import NODE_CAUSES, ProblemBody, ProblemRegistry, make_alert_key
from colla.core.contract.context import Context
from colla.core.contract.dispatch import handles
from colla.core.contract.effects import SurveyServices
from colla.core.contract.events import EffectOutcome, PresenceChanged, ServiceRisk, ServicesSurveyed
from colla.core.contract.time import NEVER, Instant
from colla.core.contract.views import PresenceChange
from colla.core.domains.registry import DomainRegistry, IssuedCertificate
from colla.core.members.access_tokens import AccessTokens
from colla.core.services.discovery import UserAgent
from colla.core.services.outages import has_majority
from colla.core.services.ownership_watch import OwnershipWatch
from colla.core.volumes.mode_switch import describe_full_guarantee, is_automatic
from colla.model.availability import CLOCK_SKEW_MS
from colla.model.domains import GroupDomain
from colla.model.ids import MemberId, NodeId, ServiceId
from colla.model.risks import DismissibleRisk
from colla.model.service import Service
from colla.model.volume import VolumeStatus, unsent_writes_warning

NODES_NAMED_MAX = 4
UNATTENDED_SHARE = 0.75
"""The share of its lifetime from which a certificate is a cause if none of its gateways works.

A renewal is due at two thirds.
"""
OVERDUE_SHARE = 0.92
"""The share from which it is a cause in any case. The authority can put a renewal off until nine tenths."""
HOUR_S = 3600
DAY_S = 86400


def find_single_disk_warning(volume: VolumeStatus | None) -> str | None:
    """Return `ServiceRisk.single_disk_warning` for a service with this volume, or without one."""
    return volume.single_disk_warning if volume and volume.consistency == "consistent" else None


def _measure_age(certificate: IssuedCertificate, now_s: float) -> float:
    """Return the share of a certificate's lifetime that has passed at the Unix time `now_s`."""
    lifetime_s = certificate.expires_s - certificate.issued_s if certificate.issued_s else 90 * DAY_S
    return 1 - (certificate.expires_s - now_s) / max(lifetime_s, 1)


def _format_period(seconds: float) -> str:
    unit, size = next(
        (
            period_unit
            for period_unit in (("days", DAY_S), ("hours", HOUR_S))
            if seconds >= 2 * period_unit[1]
        ),
        ("minutes", 60),
    )
    return f"{max(int(seconds // size), 2)} {unit}"


def classify_tolerance(
    forecasts: Iterable[tuple[str, str]],
) -> Literal["tolerant", "intolerant", "unverified"]:
    """Return whether a service tolerates any one failure, from each `ServiceForecast`'s outcome and blocker.

    The result is `unverified` if the only doubt is a missing confirmation, as during a failover or a deploy.
    """
    doubts = [(outcome, blocker) for outcome, blocker in forecasts if outcome != "survives"]
    if any(
        outcome == "stops" or blocker not in ("unverified", "unprepared", "not_running")
        for outcome, blocker in doubts
    ):
        return "intolerant"
    return "unverified" if doubts else "tolerant"


class AlertCondition(msgspec.Struct, frozen=True):
    """The state of one possible cause of an alert.

    Attributes:
        label: What it concerns, for the title of a message.
        members: The members whose service or node it concerns.
        is_failing: None if that is unknown.
        hold_s: For how long it must fail before a message is sent.
        text: Sentences that explain the failure and say what to do.
        is_doubtful: Whether it may only seem to fail, because this node is cut off from the others.
        risk: What a member can dismiss to silence it, if anything.
    """

    key: bytes
    cause: str
    service: ServiceId
    label: str
    members: tuple[MemberId, ...]
    is_failing: bool | None
    hold_s: float = 0.0
    text: str = ""
    is_doubtful: bool = False
    risk: DismissibleRisk | None = None


class ConditionEvaluator:
    """Follows the active services while `evaluate` is called regularly, and is idle otherwise."""

    def __init__(
        self,
        context: Context,
        user: UserAgent,
        problems: ProblemRegistry,
        domains: DomainRegistry,
        ownership: OwnershipWatch,
        tokens: AccessTokens,
    ) -> None:
        self._tokens = tokens
        self._ownership = ownership
        self._domains = domains
        self._context = context
        self._config = context.config.alerts
        self._user = user
        self._problems = problems
        self._risks: dict[ServiceId, ServiceRisk] = {}
        self._surveyed_s = self._departed_s = self._reconnected_s = NEVER
        self._is_surveying = self._is_cut_off = False
        self._first_seen_s: dict[ServiceId, float] = {}
        self._tolerant_s: dict[ServiceId, float] = {}
        """When each service was last found to tolerate a failure (boot clock)."""

    @handles(PresenceChanged)
    def on_presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        if not all(self._context.presence.is_present(change.node) for change in changes):
            self._departed_s = now.boot_s

    def may_have_been_tolerant(self, service: ServiceId, now: Instant) -> bool:
        """Return whether a node has just gone offline, possibly before the service was first assessed."""
        first_seen_s = self._first_seen_s.get(service, now.boot_s) - self._config.check_interval_s
        return self._departed_s >= max(first_seen_s, now.boot_s - self._config.slow_hold_s)

    def has_new_services(self, now: Instant) -> bool:
        """Return whether a service was first seen just now, and should be assessed before any node fails."""
        return any(now.boot_s - at_s < self._config.check_interval_s for at_s in self._first_seen_s.values())

    def evaluate(self, now: Instant) -> list[AlertCondition]:
        """Return the conditions of all active services and all nodes, and the open problems."""
        context = self._context
        config = self._config
        active = [service for service in context.catalog.services() if service.active and service.replicas]
        self._first_seen_s = {
            service.id: self._first_seen_s.get(service.id, now.boot_s) for service in active
        }
        was_cut_off = self._is_cut_off
        self._is_cut_off = self._may_be_cut_off()
        if was_cut_off and not self._is_cut_off:
            self._reconnected_s = now.boot_s
            self._surveyed_s = NEVER
        if now.boot_s - self._surveyed_s > 3 * config.survey_interval_s:
            self._risks = {}
        is_due = now.boot_s - self._surveyed_s >= config.survey_interval_s or self.has_new_services(now)
        if active and is_due and not self._is_surveying:
            self._is_surveying = True
            context.outbox.put(SurveyServices(context.outbox.new_id(self._on_surveyed)))
        conditions = [condition for service in active for condition in self._evaluate_service(service, now)]
        conditions += self._evaluate_offline_nodes(active, now)
        problems = self._problems.list_open()
        conditions += self._evaluate_backups(problems, now)
        conditions += (self._evaluate_renewal(domain, now) for domain in self._domains.list_all())
        conditions = [self._discount_if_cut_off(condition, now) for condition in conditions]
        conditions += self._evaluate_disks()
        conditions += self._evaluate_purges(now)
        conditions += self._evaluate_tokens(now)
        conditions += filter(None, map(self._evaluate_problem, problems))
        return list({condition.key: condition for condition in conditions}.values())

    def _discount_if_cut_off(self, condition: AlertCondition, now: Instant) -> AlertCondition:
        """Qualify a condition that this node infers from the silence of others."""
        if now.boot_s - self._reconnected_s < self._config.settle_s:
            # This node has yet to learn what has happened on the nodes that it was missing.
            return replace(condition, is_failing=None)
        return replace(condition, is_doubtful=True) if self._is_cut_off else condition

    def _may_be_cut_off(self) -> bool:
        """Return whether so many nodes are missing that this node has probably lost its own network."""
        context = self._context
        presence = self._context.presence
        usual = [
            node.id
            for node in context.membership.nodes()
            if (entry := presence.entry(node.id)) is None or entry.announcement.stable
            if not context.is_often_off(node.id)
        ]
        sees_half = context.me in usual and 2 * sum(map(presence.is_present, usual)) >= len(usual)
        return not (sees_half or has_majority(context))

    def _on_surveyed(self, outcome: EffectOutcome, now: Instant) -> None:
        assert isinstance(outcome, ServicesSurveyed)
        self._is_surveying = False
        self._surveyed_s = now.boot_s
        self._risks = {risk.service: risk for risk in outcome.risks}
        self._tolerant_s = {
            service: now.boot_s if risk.tolerance == "tolerant" else self._tolerant_s.get(service, NEVER)
            for service, risk in self._risks.items()
        }

    def _is_due_to_departure(self, risk: ServiceRisk) -> bool:
        """Return whether the departure of a node took the service's spare, so that its alert says it all.

        Otherwise the service lost its spare later, and an alert about that node may have been sent long ago.
        """
        before_s = self._tolerant_s.get(risk.service, NEVER) - self._config.survey_interval_s
        entries = map(self._context.presence.entry, risk.missed_nodes)
        return any((entry.since_s if entry else NEVER) >= before_s for entry in entries)

    def _label(self, service: Service) -> str:
        owner = self._context.membership.member(service.owner)
        return service.name if service.has_short_name or owner is None else f"{service.name}--{owner.name}"

    def _evaluate_service(self, service: Service, now: Instant) -> Iterator[AlertCondition]:
        config = self._config
        name = self._label(service)
        risk = self._risks.get(service.id, ServiceRisk(service.id))

        def make(cause: str, is_failing: bool | None, hold_s: float, text: str) -> AlertCondition:
            key = make_alert_key(cause, service.id)
            members = (service.owner, *service.delegates)
            dismissible = risk.missing_spare if cause in ("tolerance", "redundancy") else None
            return AlertCondition(
                key, cause, service.id, name, members, is_failing, hold_s, text, risk=dismissible
            )

        self._user.watch(service.id, now)
        state = self._user.get_state(service, now, risk.volume)
        advice = f"{self._describe_offline_nodes(service)}Run `colla why {name}` for details."
        text = " ".join(filter(None, (f"It cannot serve: {state.message}.", state.advice, advice)))
        # Whoever has just started a service sees that it fails, and gets time to correct that.
        is_new = abs(state.since_ms - service.activated_ms) < CLOCK_SKEW_MS
        hold_s = config.slow_hold_s if is_new else config.hold_s
        if risk.missed_nodes and not risk.is_serving:
            hold_s = self._find_hold_s(risk.missed_nodes, now)
            text = risk.cause or text
        # A planned change is no failure, but it is no recovery either until a replica serves.
        is_decided = state.is_serving or state.phase == "down"
        yield make("down", not state.is_serving if is_decided else None, hold_s, text)
        is_assessed = bool(risk.tolerance) and state.is_serving
        hold_s = config.slow_hold_s if risk.tolerance == "unverified" else config.hold_s
        is_covered = risk.tolerance == "intolerant" and self._is_due_to_departure(risk)
        is_covered = is_covered or risk.tolerance == "spare_asleep"
        is_intolerant = risk.tolerance != "tolerant" if is_assessed and not is_covered else None
        yield make("tolerance", is_intolerant, hold_s, risk.cause or f"{risk.summary} {advice}")
        if service.volume_replicas:
            is_full = bool(risk.volume_warning) if is_assessed else None
            yield make("volume", is_full, config.hold_s, risk.volume_warning)
        if service.volume_replicas and is_automatic(service):
            volume = risk.volume
            has_begun = volume.has_full_guarantee if volume and volume.primary else None
            terms = describe_full_guarantee(self._context, volume.voters if volume else ())
            yield make("guarantee", has_begun, config.hold_s, f"{terms}.")
        if service.volume_replicas > 1 and not (is_assessed and risk.single_disk_warning is None):
            is_single = bool(risk.single_disk_warning) if is_assessed else None
            text = f"No standby is current, so {risk.single_disk_warning}. {advice}"
            text = risk.cause if risk.missed_nodes and risk.cause else text
            yield make("redundancy", is_single, self._find_hold_s(risk.missed_nodes, now), text)

    def _evaluate_offline_nodes(self, active: Sequence[Service], now: Instant) -> Iterator[AlertCondition]:
        """Yield for each node whether it is offline while a running service has no spare without it."""
        context = self._context
        hold_s = self._config.hold_s
        risks = [(service, self._risks.get(service.id, ServiceRisk(service.id))) for service in active]
        assessed = [
            (service, risk)
            for service, risk in risks
            if risk.tolerance in ("tolerant", "intolerant", "spare_asleep") and risk.is_serving
        ]
        # Whoever was told of the failure must be told of its end.
        everyone = tuple(member.id for member in context.membership.members())
        for node in context.membership.nodes():
            key = make_alert_key("offline", node.id)
            condition = AlertCondition(key, "offline", ServiceId(b""), node.name, everyone, False, hold_s)
            if context.presence.is_present(node.id):
                yield condition
            elif affected := [(service, risk) for service, risk in assessed if node.id in risk.missed_nodes]:
                owners = (member for service, _ in affected for member in (service.owner, *service.delegates))
                yield replace(
                    condition,
                    members=(node.member, *owners),
                    is_failing=True,
                    hold_s=self._find_hold_s((node.id,), now),
                    text=affected[0][1].cause,
                )
            else:
                yield replace(condition, is_failing=False if len(assessed) == len(risks) else None)

    def _find_hold_s(self, missed: Sequence[NodeId], now: Instant) -> float:
        """Return the hold time of a failure that the absence of the nodes `missed` has caused.

        It counts from their departure, so that all its effects share one message although they are noticed
        one after another. An effect that appears much later waits for the whole time again.
        """
        presence = self._context.presence
        hold_s = self._config.hold_s
        entries = [presence.entry(node) for node in missed if not presence.is_present(node)]
        absent_s = min((now.boot_s - entry.since_s for entry in entries if entry), default=0.0)
        return 0.0 if hold_s <= absent_s < hold_s + self._config.survey_interval_s else hold_s

    def _name_nodes(self, nodes: Iterable[NodeId]) -> str:
        names = sorted(map(self._context.node_name, nodes))
        more = f" and {len(names) - NODES_NAMED_MAX} more" if len(names) > NODES_NAMED_MAX else ""
        return ", ".join(names[:NODES_NAMED_MAX]) + more

    def _name_offline_nodes(self, nodes: Iterable[NodeId]) -> str:
        return self._name_nodes(node for node in nodes if not self._context.presence.is_present(node))

    def _describe_offline_nodes(self, service: Service) -> str:
        nodes = self._context.membership.nodes()
        names = self._name_offline_nodes(
            node.id for node in nodes if service.allows_node(node.id, node.member)
        )
        return f"Offline nodes: {names}. " if names else ""

    def has_stopped_backups(self, service: Service, now: Instant) -> bool:
        """Return whether a transfer has ended the service's backups, and its new owner has not reacted."""
        return self._problems.find_stopped_backups(service, now) is not None

    def _evaluate_backups(self, problems: Sequence[ProblemBody], now: Instant) -> Iterator[AlertCondition]:
        """Yield whether each enabled backup is overdue. A deactivated service is backed up too."""
        failed = {problem.subject for problem in problems if problem.cause == "backup"}
        for service in self._context.catalog.services():
            stopped = self._problems.find_stopped_backups(service, now)
            deadline = stopped or self._problems.find_backup_deadline(service, now)
            if deadline is None or not deadline.interval_s or service.trashed_ms:
                continue
            late_s = now.wall_s - deadline.due_s
            name = self._label(service)
            text = ""
            is_overdue: bool | None = late_s >= deadline.grace_s
            if is_overdue and stopped:
                text = (
                    "Its backups stopped when it was transferred. Its new owner must run `colla backup "
                    f"enable {name} --to REPOSITORY`, or `colla backup disable {name}` to do without them."
                )
            elif is_overdue:
                nodes = self._context.membership.nodes()
                offline = self._name_offline_nodes(node.id for node in nodes if node.member == service.owner)
                text = (
                    f"It was due {_format_period(late_s)} ago, and only its owner's nodes can make it. "
                    + (f"Offline nodes of its owner: {offline}. " if offline else "")
                    + "The service's owner can see more with `colla backup ls`."
                )
                is_overdue = None if service.id in failed else True  # The failure has an alert of its own.
            key = make_alert_key("overdue", service.id)
            members = (service.owner, *service.delegates)
            yield AlertCondition(
                key, "overdue", service.id, name, members, is_overdue, self._config.hold_s, text
            )

    def _evaluate_renewal(self, domain: GroupDomain, now: Instant) -> AlertCondition:
        """Return whether a host name's newest certificate on any gateway has expired or is about to."""
        registry = self._domains
        gateways = () if domain.is_tunneled else domain.settings.gateways
        issued = [
            (_measure_age(certificate, now.wall_s), body.name, certificate.expires_s)
            for node in gateways
            for body in registry.list_certificates(node)
            for certificate in body.issued[-1:]
        ]
        hosts = (
            registry.list_certified_hosts(domain)
            if any(certificate[0] >= UNATTENDED_SHARE for certificate in issued)
            else []
        )
        newest = [
            (*min(found), host)
            for host in hosts
            if (found := [(age, expires_s) for age, name, expires_s in issued if name == host])
        ]
        age, expires_s, host = max(newest, default=(0.0, 0, ""))
        is_failing: bool | None = age >= UNATTENDED_SHARE
        text = ""
        if is_failing:
            is_attended = any(
                gateway.is_online and gateway.is_listening for gateway in registry.list_gateways(domain)
            )
            is_failing = None if is_attended and age < OVERDUE_SHARE else True
            left_s = expires_s - now.wall_s
            offline = self._name_offline_nodes(gateways)
            state = f"expires in {_format_period(left_s)}" if left_s > 0 else "has expired"
            text = (
                f"The certificate for {host} {state}. "
                + (f"Offline gateways: {offline}. " if offline else "")
                + f"Run `colla domain check {domain.name}` for details."
            )
        members = (domain.owner, *filter(None, map(self._context.membership.owner_of, gateways)))
        key = make_alert_key("renewal", b"", domain.name)
        hold_s = self._config.hold_s
        return AlertCondition(key, "renewal", ServiceId(b""), domain.name, members, is_failing, hold_s, text)

    def _evaluate_purges(self, now: Instant) -> Iterator[AlertCondition]:
        for service, loss in self._ownership.list_purges(now):
            text = (
                f"{loss.purged_by} purged it. To get it back, run `colla restore {loss.name}` within seven "
                f"days, or `colla backup restore {loss.name}`. The dashboard lists its snapshots too."
            )
            key = make_alert_key("purged", service)
            yield AlertCondition(key, "purged", service, loss.name, loss.owners, True, 0.0, text)

    def _evaluate_tokens(self, now: Instant) -> Iterator[AlertCondition]:
        # A node that has been off for long needs the hold time to learn of the latest uses.
        hold_s = self._config.hold_s
        for token, warning in self._tokens.list_warnings(now):
            key = make_alert_key("token", token.id, warning.code)
            name = token.grant.name
            yield AlertCondition(
                key,
                "token",
                ServiceId(b""),
                name,
                (token.member,),
                True,
                hold_s,
                str(warning),
                risk=token.expiry_risk,
            )

    def _evaluate_disks(self) -> Iterator[AlertCondition]:
        """Yield a condition for each node's disk. A full disk cannot hold the record that would report it."""
        text = "It is full, so the node starts no replicas. Free some disk space there."
        for node in self._context.membership.nodes():
            is_full = self._context.disk_full(node.id) if self._context.presence.is_present(node.id) else None
            key = make_alert_key("disk", node.id)
            yield AlertCondition(key, "disk", ServiceId(b""), node.name, (node.member,), is_full, 0.0, text)

    def _evaluate_unsent_writes(
        self, problem: ProblemBody, node: str, member: MemberId
    ) -> AlertCondition | None:
        service = next(
            (service for service in self._context.catalog.services() if service.id.hex() == problem.name),
            None,
        )
        if service is None:
            return None
        name = self._label(service)
        members = (service.owner, *service.delegates, member)
        # Any node can report this problem, so its own text is not passed on to the service's owner.
        text = str(unsent_writes_warning(name, node))
        return AlertCondition(
            problem.key, "unsent", service.id, f"{name} on {node}", members, True, 0.0, text
        )

    def _evaluate_problem(self, problem: ProblemBody) -> AlertCondition | None:
        key = problem.key
        cause = problem.cause
        text = problem.text
        if cause in NODE_CAUSES and (node := self._context.membership.node(NodeId(problem.subject))):
            if cause == "unsent":
                return self._evaluate_unsent_writes(problem, node.name, node.member)
            label = f"{problem.name} on {node.name}" if problem.name else node.name
            return AlertCondition(key, cause, ServiceId(b""), label, (node.member,), True, 0.0, text)
        service = self._context.catalog.service(ServiceId(problem.subject))
        if service is None or service.trashed_ms:
            return None
        if cause == "job" and not (service.active and problem.name in service.specification.jobs):
            return None
        label = self._label(service)
        members = (service.owner, *service.delegates)
        if cause == "job":
            if problem.is_missed:
                text = f"Its last run was {text}. Run `colla job ls {label}` to see what to do."
            else:
                text = f"Its last run failed: {text}. Run `colla logs {label}` to see its output."
            label = f"{problem.name} of {label}"
        return AlertCondition(key, cause, service.id, label, members, True, 0.0, text)
