"""Decides which warnings report a risk that a member may accept, and sets the dismissed ones aside.

Invariant: a failure cannot be dismissed. Only the codes that are listed here can, so a new one cannot.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from colla.api.services import FaultToleranceInfo
from colla.core.members.administrators import find_irreplaceable_node
from colla.core.node import Core
from colla.model.findings import EVENT_DISMISSALS, Finding, Fix, Subject
from colla.model.ids import digest
from colla.model.volume import VolumeStatus
from colla.node.monitoring.causes import ONE_DISK_CAUSES
from colla.node.runner import now

DISMISSALS: Final = {
    "guarantee_pending": "latest-writes",
    "nodes_often_offline": "often-offline",
    "laptop_full": "full-laptop",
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
    "forward_not_reopened": "new-port",
    "gateway_moved": "new-port",
    "port_moved": "new-port",
    "base_url_proposed": "unused-name",
    "transfer_offered": "offered-service",
}
"""The name by which users dismiss a warning, by its code."""
NO_SPARE: Final = "no-spare"
LASTING_CAUSES: Final = (
    "single_node",
    "few_nodes",
    "few_volume_replicas",
    "single_gateway",
    "node_setting",
    "runtime_missing",
    "node_unfit",
    "no_spare",
    *ONE_DISK_CAUSES,
)
"""The causes of a missing spare that are no failure. They are one risk, because the nodes that are awake
decide which of them is named."""


def identify_risk(core: Core, finding: Finding) -> Finding | None:
    """Return a finding about at most one service with what a dismissal needs, or None if it can have none."""
    name = DISMISSALS.get(finding.code)
    if name is None or finding.status != "warning":
        return None
    if finding.code == "token_expiring":
        return finding
    if finding.code == "laptop_full":
        return replace(finding, dismissal=name)

    def identify(subject: Subject, level: int = 0) -> Finding:
        return replace(finding, subject=subject, dismissal=name, level=level)

    if name in EVENT_DISMISSALS:
        event = (finding.code, finding.service, finding.node, finding.at_s)
        return identify(Subject(digest(msgspec.msgpack.encode(event))))
    if name == "relay":
        return identify(Subject(), 1 if finding.code == "relay_needed" else 0)
    if name in ("no-sandbox", "no-podman"):
        return identify(Subject(core.identity.node), len(finding.services))
    if name == "one-administrator":
        node = find_irreplaceable_node(core.membership, now().wall_s)
        return identify(Subject(node.id, members=(node.member,))) if node else None
    if not finding.service:
        return identify(Subject())
    if (service := core.catalog.by_name(finding.service)) is None:
        return None
    if name == "offered-service":
        offer = core.catalog.entry(service.id).records.offer
        return identify(Subject(offer.digest)) if offer else None
    if name == "nearby-backup":
        # The subject is the destination: another member's node, or else the owner's own disks and LAN.
        hosts = (node.id for node in core.membership.nodes() if node.name == finding.node)
        return identify(Subject(next(hosts, b""), members=(service.owner,)))
    level = service.specification.version if name in ("unsaved-files", "concurrent-changes") else 0
    return identify(Subject(service.id, members=(service.owner,)), level)


def classify_shortages(
    core: Core, volumes: Iterable[VolumeStatus], shortages: Iterable[Finding]
) -> list[Finding]:
    """Return `shortages`, with the warning `laptop_full` for each laptop that only keeps copies.

    No app stops because such a node is full, so that is a risk and not a failure.
    """
    primaries = [volume.primary for volume in volumes]
    if not all(primaries):
        return list(shortages)  # The shortage may be why a volume has no primary.
    laptops = {
        node.name: Subject(node.id, members=(node.member,))
        for node in core.membership.nodes()
        if core.context.is_often_off(node.id) and node.id not in primaries
    }
    classified = []
    for shortage in shortages:
        if subject := laptops.get(shortage.node):
            level = 1 if shortage.code == "node_full" else 0
            classified.append(
                replace(shortage, status="warning", code="laptop_full", subject=subject, level=level)
            )
        else:
            classified.append(shortage)
    return classified


def identify_missing_spare(cause: Finding, report: FaultToleranceInfo | None) -> Finding | None:
    """Like `identify_risk`, for a result of `find_cause`. A failure or a pause cannot be dismissed."""
    is_paused = any(fix.action == "resume_node" for fix in cause.fixes)
    if report is None or is_paused or cause.code not in LASTING_CAUSES:
        return None
    # The warning about the spare replaces that about the disk, so it must return in its place. The
    # status is `ok` if the other disks are only asleep.
    has_one_disk = cause.code in ONE_DISK_CAUSES or any(
        finding.code == "single_disk" and finding.status != "ok" for finding in report.findings
    )
    # Whoever accepts having one node expects a spare as soon as there is a second.
    level = (0 if cause.code == "single_node" else 2) + has_one_disk
    return replace(cause, dismissal=NO_SPARE, level=level)


class DismissalFilter:
    """Separates what the local member must see from what is dismissed.

    Attributes:
        dismissible: The warnings that have passed the filter, and that the member can dismiss.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self.dismissible: list[Finding] = []

    def split_findings(
        self, findings: Iterable[Finding], identify: Callable[[Finding], Finding | None] | None = None
    ) -> tuple[list[Finding], list[Finding]]:
        """Return the findings to show and the dismissed ones, each with the fix that changes that.

        Args:
            identify: Takes the place of `identify_risk`.
        """
        core = self._core
        shown = []
        dismissed = []
        for finding in findings:
            risk = identify(finding) if identify else identify_risk(core, finding)
            if risk is None:
                shown.append(finding)
            elif core.dismissals.is_dismissed(risk, core.membership.owner_of(core.identity.node)):
                dismissed.append(replace(risk, hint="", fixes=(Fix("undo_dismissal", value=risk.dismissal),)))
            else:
                self.dismissible.append(risk)
                shown.append(replace(risk, fixes=(*risk.fixes, Fix("dismiss", value=risk.dismissal))))
        return shown, dismissed
