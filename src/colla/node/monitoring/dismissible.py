"""Decides which warnings report a risk that a member may accept, and sets the dismissed ones aside.

Invariant: a failure cannot be dismissed. Only the codes that are listed here can, so a new one cannot.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from colla.api.services import FaultToleranceInfo
from colla.core.members.administrators import find_irreplaceable_node
from colla.core.node import Core
from colla.model.findings import Finding, Fix
from colla.model.ids import digest
from colla.model.risks import EVENT_KINDS, DismissibleRisk, RiskExtent, RiskKind
from colla.node.monitoring.causes import RiskCode, ServiceAtRisk
from colla.node.runner import now

RISK_KINDS: Final[dict[str, RiskKind]] = {
    "guarantee_pending": "latest-writes",
    "nodes_often_offline": "often-offline",
    "site_needed": "one-site",
    "no_backup": "no-backup",
    "backup_at_same_site": "nearby-backup",
    "relayed_links": "relay",
    "relay_needed": "relay",
    "sandbox_missing": "no-sandbox",
    "podman_missing": "no-podman",
    "single_address": "one-address",
    "administrator": "one-administrator",
    "no_recovery_file": "no-recovery-file",
    "secrets_exposed": "exposed-secrets",
    "unpersisted_write": "unsaved-files",
    "concurrent_changes": "concurrent-changes",
    "token_expiring": "token-expiry",
    "own_node_added": "new-node",
    "node_recovered": "new-node",
    "service_purged": "lost-service",
    "service_taken": "lost-service",
    "database_corrupt": "repaired-files",
    "founding_file_repaired": "repaired-files",
    "disk_failing": "repaired-files",
    "gateway_moved": "new-port",
    "port_moved": "new-port",
    "base_url_proposed": "unused-name",
    "transfer_offered": "offered-service",
}
"""The kind of risk by the code of a finding."""
LASTING_CAUSES: Final[tuple[RiskCode, ...]] = (
    "single_node",
    "few_nodes",
    "few_volume_replicas",
    "single_gateway",
    "node_setting",
    "runtime_missing",
    "node_unfit",
    "no_spare",
)
"""The causes of a missing spare that are no failure. They are one risk, because the nodes that are awake
decide which of them is named."""


def identify_risk(core: Core, finding: Finding) -> DismissibleRisk | None:
    """Return the risk that a finding about at most one service reports, or None if it cannot be dismissed."""
    kind = RISK_KINDS.get(finding.code)
    if kind is None or finding.status != "warning":
        return None
    if kind in EVENT_KINDS:
        event = (finding.code, finding.service, finding.node, finding.at_s)
        return DismissibleRisk(kind, digest(msgspec.msgpack.encode(event)))
    if kind == "relay":
        return DismissibleRisk(kind, b"", _measure(core, 1 if finding.code == "relay_needed" else 0))
    if kind in ("no-sandbox", "no-podman"):
        return DismissibleRisk(kind, core.identity.node, _measure(core, len(finding.services)))
    if kind == "one-administrator":
        node = find_irreplaceable_node(core.membership, now().wall_s)
        return DismissibleRisk(kind, node.id, _measure(core), node.member) if node else None
    if kind == "token-expiry":
        warnings = core.access_tokens.list_warnings(now())
        return next(
            (token.expiry_risk for token, warning in warnings if warning.fixes == finding.fixes), None
        )
    if not finding.service:
        return DismissibleRisk(kind, b"", _measure(core))
    if (service := core.catalog.by_name(finding.service)) is None:
        return None
    if kind == "offered-service":
        offer = core.catalog.entry(service.id).records.offer
        return DismissibleRisk(kind, offer.digest) if offer else None
    if kind == "nearby-backup":
        # The subject is the destination: another member's node, or else the owner's own disks and LAN.
        hosts = (node.id for node in core.membership.nodes() if node.name == finding.node)
        return DismissibleRisk(kind, next(hosts, b""), _measure(core), service.owner)
    level = service.specification.version if kind in ("unsaved-files", "concurrent-changes") else 0
    return DismissibleRisk(kind, service.id, _measure(core, level), service.owner)


def identify_missing_spare(
    core: Core, at_risk: ServiceAtRisk, report: FaultToleranceInfo | None
) -> DismissibleRisk | None:
    """Return the risk of a service without a spare, or None if a failure or a pause has caused that."""
    service = core.catalog.by_name(at_risk.name)
    is_paused = any(fix.action == "resume_node" for fix in at_risk.cause.fixes)
    if service is None or report is None or is_paused or at_risk.cause.code not in LASTING_CAUSES:
        return None
    # The warning about the spare replaces that about the disk, so it must return in its place. The
    # status is `ok` if the other disks are only asleep.
    has_one_disk = any(
        finding.code == "single_disk" and finding.status != "ok" for finding in report.findings
    )
    # Whoever accepts having one node expects a spare as soon as there is a second.
    subject = service.id + b"alone" if at_risk.cause.code == "single_node" else service.id
    return DismissibleRisk("no-spare", subject, _measure(core, 1 if has_one_disk else 0), service.owner)


def _measure(core: Core, level: int = 0) -> RiskExtent:
    return RiskExtent(level, len(core.membership.roster.former_nodes))


class DismissalFilter:
    """Separates what the local member must see from what is dismissed.

    Attributes:
        open_risks: The risks of the warnings that have passed the filter.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self.open_risks: list[DismissibleRisk] = []

    def split_findings(self, findings: Iterable[Finding]) -> tuple[list[Finding], list[Finding]]:
        """Return the findings to show and the dismissed ones, each with the fix that changes that."""
        shown = []
        dismissed = []
        for finding in findings:
            risk = identify_risk(self._core, finding)
            if risk is None:
                shown.append(finding)
            elif self._admit(risk):
                shown.append(replace(finding, fixes=(*finding.fixes, Fix("dismiss", value=risk.kind))))
            else:
                dismissed.append(replace(finding, hint="", fixes=(Fix("undo_dismissal", value=risk.kind),)))
        return shown, dismissed

    def split_services(
        self, services: Iterable[ServiceAtRisk], reports: dict[str, FaultToleranceInfo]
    ) -> tuple[list[ServiceAtRisk], list[ServiceAtRisk]]:
        """Like `split_findings`, for the services that are down or have no spare. `reports` is by name."""
        shown = []
        dismissed = []
        for at_risk in services:
            risk = identify_missing_spare(self._core, at_risk, reports.get(at_risk.name))
            if risk is None:
                shown.append(at_risk)
            elif self._admit(risk):
                cause = replace(at_risk.cause, fixes=(*at_risk.cause.fixes, Fix("dismiss", value=risk.kind)))
                shown.append(replace(at_risk, cause=cause))
            else:
                cause = replace(at_risk.cause, hint="", fixes=(Fix("undo_dismissal", value=risk.kind),))
                dismissed.append(replace(at_risk, cause=cause))
        return shown, dismissed

    def _admit(self, risk: DismissibleRisk) -> bool:
        core = self._core
        if core.dismissals.is_dismissed(risk, core.membership.owner_of(core.identity.node)):
            return False
        self.open_risks.append(risk)
        return True
