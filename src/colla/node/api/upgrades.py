"""API routes for releases and upgrades, and the sentences that describe versions to users.

The dashboard may call only the route that accepts one release. The policy can be changed only through the
local API, which needs the owner's account on this computer.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from colla.api.upgrades import (
    AcceptUpgradeRequest,
    PublishReleaseRequest,
    PublishReleaseResponse,
    ReleaseSummary,
    UpgradePolicyRequest,
    UpgradeStatus,
)
from colla.core.members.releases import PublishedRelease
from colla.core.node import Core
from colla.host.bundle import get_local_platform
from colla.model.errors import CollaError
from colla.model.ids import NodeId
from colla.model.record import Record
from colla.model.versions import is_newer
from colla.node.api.routes import WRITE_ERRORS, ApiCall, NodeComponents, RouteTable
from colla.node.install.upgrades.upgrader import UpgradeOffer
from colla.node.runner import now
from colla.version import build_version

routes = RouteTable()


@routes.get("upgrade")
async def _get_upgrade(call: ApiCall[None]) -> UpgradeStatus:
    """Get this node's version, its upgrade policy, and the state of its upgrade."""
    return describe_upgrade(call.node)


@routes.post("upgrade/accept", "not_found", "upgrades_disabled", "disk_full", dashboard="write")
async def _accept_upgrade(call: ApiCall[AcceptUpgradeRequest]) -> UpgradeStatus:
    """Accept the release that is offered to this node. The node then upgrades and restarts."""
    offer = call.node.upgrader.find_offer()
    if offer is None or offer.id != call.body.offer:
        hint = "Run `colla upgrade` to see what is offered now."
        raise CollaError("not_found", "That release is no longer offered to this node.", hint)
    call.node.upgrader.accept(offer)
    return describe_upgrade(call.node)


@routes.post("upgrade/policy", "disk_full")
async def _set_upgrade_policy(call: ApiCall[UpgradePolicyRequest]) -> UpgradeStatus:
    """Set the upgrade policy. With `automatic`, administrators can run any code in the owner's account."""
    call.node.upgrader.set_policy(call.body.policy)
    return describe_upgrade(call.node)


@routes.get("releases")
async def _list_releases(call: ApiCall[None]) -> tuple[ReleaseSummary, ...]:
    """List the group's valid releases, newest first."""
    return tuple(_describe_release(call.core, one) for one in call.core.releases.list_valid())


@routes.post(
    "releases",
    "not_allowed",
    "not_a_bundle",
    "bad_release",
    "release_too_old",
    "release_exists",
    *WRITE_ERRORS,
)
async def _publish_release(call: ApiCall[PublishReleaseRequest]) -> PublishReleaseResponse:
    """Publish local bundles as a release, and accept it for this node unless its policy is `never`."""
    paths = [Path(text) for text in dict.fromkeys(call.body.paths)]
    if not all(path.is_absolute() for path in paths):
        raise CollaError("bad_request", "A path is relative.", "Send absolute paths.")
    published, copies = await call.node.releases.publish(paths)
    for body in (one.body for one in published):
        if body.platform == get_local_platform() and call.node.releases.consent.current.policy != "never":
            call.node.upgrader.accept(UpgradeOffer(body.version, body))
    releases = tuple(_describe_release(call.core, one) for one in published)
    return PublishReleaseResponse(releases, copies, describe_upgrade(call.node))


def _describe_release(core: Core, release: PublishedRelease) -> ReleaseSummary:
    body = release.body
    return ReleaseSummary(
        body.version,
        body.platform,
        core.member_name(release.publisher),
        body.bundle.size_bytes,
        body.bundle.sha256,
        tuple(file.name for file in body.files),
    )


def describe_upgrade(node: NodeComponents) -> UpgradeStatus:
    """Return the state of this node's upgrade, with a description for its owner."""
    core, upgrader, policy = node.core, node.upgrader, node.releases.consent.current.policy
    phase, offer = upgrader.get_phase()
    if offer is None:
        newest = next((one.body.version for one in core.releases.list_valid()), "")
        text = "No newer release has been published in this group."
        if is_newer(newest, build_version()):
            text = f"The release {newest} has no bundle for {get_local_platform()}. Ask an administrator."
        return UpgradeStatus(build_version(), policy, phase, text)
    published = core.releases.find(get_local_platform(), offer.version) if offer.release else None
    release = _describe_release(core, published) if published else None
    offered = f"colla {offer.version} is already installed on this computer."
    if release is not None:
        offered = f"{release.publisher} has published colla {offer.version}."
        if offer.version == build_version():
            offered = f"{release.publisher} has published {', '.join(release.files)} for this version."
    others = ", ".join(map(core.node_name, core.upgrade_lock.waiting_for))
    when = f"after {others}" if others else "shortly"
    texts: dict[str, str] = {
        "offered": offered,
        "declined": f"{offered} This node is set to never upgrade.",
        "failed": f"The upgrade to colla {offer.version} was rolled back. {upgrader.state.failure}",
        "downloading": f"This node cannot install colla {offer.version} yet. {upgrader.error}"
        if upgrader.error
        else f"This node is downloading colla {offer.version}.",
        "waiting": f"This node upgrades to colla {offer.version} {when}.",
        "draining": f"This node is draining, and then restarts with colla {offer.version}.",
    }
    if core.own.leaving and any(
        one.is_sending_last_writes(now()) for one in core.volumes.controllers.values()
    ):
        sent_mib = (node.volumes.sent_bytes - upgrader.sent_before_bytes) / 2**20
        texts["draining"] += f" It is sending the last writes of its programs: {sent_mib:.1f} MiB so far."
    is_stalled = phase == "downloading" and bool(upgrader.error)
    return UpgradeStatus(
        build_version(), policy, phase, texts[phase], offer.version, offer.id, release, is_stalled
    )


def list_upgrade_warnings(core: Core, status: UpgradeStatus) -> list[str]:
    """Return the warnings of `colla status` about releases and about nodes with incompatible versions."""
    warnings = [describe_incompatibility(core, node) for node in sorted(core.admission.incompatible)]
    if status.phase == "offered" and status.offered_version != status.version:
        warnings.append(f"{status.text} Run `colla upgrade --accept` to install it on this node.")
    elif status.phase == "failed" or status.is_stalled:
        warnings.append(status.text)
    return list(filter(None, warnings))


def describe_incompatibility(core: Core, node: NodeId) -> str:
    """Return sentences that say why this node cannot work with another, or "" if it can."""
    is_newer_node = core.admission.incompatible.get(node)
    if is_newer_node is None or core.membership.node(node) is None:
        return ""
    name = core.node_name(node)
    return (
        f"{name} runs {'a newer' if is_newer_node else 'an older'} version of colla that is incompatible "
        f"with this node's, so the two cannot connect. Install the group's release by hand on "
        f"{'this node' if is_newer_node else name}."
    )


def release_audit_entries(core: Core) -> Iterator[tuple[Record, str, str]]:
    """Yield (record, kind, sentence) for the audit log, for each release that is still valid."""
    for release in core.releases.list_valid():
        body, name = release.body, core.member_name(release.publisher)
        text = f"{name} published colla {body.version} for {body.platform} (SHA-256 {body.bundle.sha256})"
        yield release.record, "release_published", text
