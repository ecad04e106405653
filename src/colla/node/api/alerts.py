"""API routes for the local member's subscriptions to alerts."""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import Any, Final

from colla.api.alerts import (
    AlertAddRequest,
    AlertSenderInfo,
    AlertSubscriptionInfo,
    AlertTestAttempt,
    AlertTestRequest,
    AlertTestResponse,
    SentAlertInfo,
)
from colla.core.alerts.notification_log import TOLERANT_MS
from colla.core.alerts.notifier import SendTestAlert
from colla.core.alerts.subscriptions import (
    AddSubscription,
    AlertSubscription,
    RemoveSubscription,
    SenderStatusBody,
    SubscriptionOptions,
)
from colla.core.node import Core
from colla.model import finding_kinds as kinds
from colla.model.errors import CollaError
from colla.model.findings import Finding, Fix
from colla.model.ids import MemberId, NodeId
from colla.model.service import AllowedNodes, SecretText
from colla.model.text import escape_controls
from colla.node.api.routes import WRITE_ERRORS, ApiCall, RouteTable

CONFIRM_WAIT_S: Final = 20.0
CONFIRM_POLL_S: Final = 0.1
TEST_ATTEMPTS_MAX: Final = 3
RESOLVED_LISTED_MAX: Final = 10
URL_HINT: Final = (
    "Use a URL such as ntfys://ntfy.sh/TOPIC, mailtos://USER:PASSWORD@example.org or "
    "https://example.org/hook. https://appriseit.com/services/ lists all formats."
)

routes = RouteTable()


@routes.get("alerts", dashboard="write")
async def _list_subscriptions(call: ApiCall[None]) -> tuple[AlertSubscriptionInfo, ...]:
    """List the caller's subscriptions to alerts, with their senders and their latest alerts."""
    return tuple(
        describe_subscription(call.core, subscription)
        for subscription in call.core.alerts.subscriptions.list_own()
    )


@routes.post(
    "alerts",
    "bad_alert_url",
    "bad_name",
    "name_taken",
    "not_found",
    "too_many_subscriptions",
    *WRITE_ERRORS,
    dashboard="write",
)
async def _add_subscription(call: ApiCall[AlertAddRequest]) -> AlertSubscriptionInfo:
    """Subscribe a URL to alerts, or change the options of a URL that is subscribed already."""
    from colla.node.alerts.delivery import DeliveryJob, run_delivery

    body = call.body
    senders = _resolve_senders(call)
    url = SecretText(body.url.strip())
    severity = "heartbeat" if body.heartbeat else "info"
    checked = await run_delivery(DeliveryJob(url, severity, is_dry_run=True, is_own=True))
    if checked.error:
        raise CollaError("bad_alert_url", f"This URL cannot be used: {checked.error}.", URL_HINT)
    kind = checked.kind[:60]
    options = SubscriptionOptions(body.name, kind, body.heartbeat, senders, body.any_node, body.mine)
    default_name = "-".join(re.findall("[a-z0-9]+", kind.lower().replace("e-mail", "email"))) or "alerts"
    subscription_id: bytes = await call.submit(AddSubscription(url, options, default_name))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CONFIRM_WAIT_S):
            while any(  # noqa: ASYNC110 (the core has no event for it)
                sender.state == "unconfirmed" for sender in _describe_id(call, subscription_id).senders
            ):
                await asyncio.sleep(CONFIRM_POLL_S)
    return _describe_id(call, subscription_id)


@routes.delete("alerts/{name}", "not_found", *WRITE_ERRORS, dashboard="write")
async def _remove_subscription(call: ApiCall[None]) -> AlertSubscriptionInfo:
    """Remove one of the caller's subscriptions."""
    removed = describe_subscription(call.core, call.core.alerts.subscriptions.require_own(call.path["name"]))
    await call.submit(RemoveSubscription(removed.name))
    return removed


@routes.post("alerts/{name}/test", "not_found", "no_sender", *WRITE_ERRORS, dashboard="write")
async def _test_subscription(call: ApiCall[AlertTestRequest]) -> AlertTestResponse:
    """Send one test message, from the node that would send an alert now or from a given node."""
    core = call.core
    subscription = core.alerts.subscriptions.require_own(call.path["name"])
    nodes = core.alerts.notifier.rank_senders(subscription)[:TEST_ATTEMPTS_MAX]
    if call.body.via:
        nodes = [call.resolve_node(call.body.via)]
        if nodes[0] not in subscription.allowed or not core.presence.is_present(nodes[0]):
            nodes = []
    if not nodes:
        message = (
            f"{call.body.via} is offline or is not allowed to use this URL."
            if call.body.via
            else "No online node can use this URL."
        )
        raise CollaError("no_sender", message, "Run `colla alert ls` to see the allowed nodes.")
    attempts = []
    timeout_s = core.config.alerts.test_timeout_s + CONFIRM_WAIT_S
    for node in nodes:
        error: str = await call.node.core_client.submit(SendTestAlert(subscription.id, node), timeout_s)
        attempts.append(AlertTestAttempt(core.node_name(node), escape_controls(error)))
        if not error:
            break
    return AlertTestResponse(subscription.options.name, not attempts[-1].error, tuple(attempts))


def _resolve_senders(call: ApiCall[AlertAddRequest]) -> AllowedNodes:
    membership = call.core.membership
    members = set()
    nodes = set()
    for name in call.body.via:
        node = [listed.id.hex() for listed in membership.nodes() if name in (listed.name, listed.id.hex())]
        member = [
            listed.id.hex() for listed in membership.members() if name in (listed.name, listed.id.hex())
        ]
        if not node and not member:
            hint = "Run `colla node ls` to list the nodes and their owners."
            raise CollaError("not_found", f"There is no node or member named {name!r}.", hint)
        # If a name is ambiguous, the node is the narrower permission.
        nodes.update(node)
        members.update([] if node else member)
    return AllowedNodes(tuple(sorted(members)), tuple(sorted(nodes)))


def _describe_id(call: ApiCall[Any], subscription_id: bytes) -> AlertSubscriptionInfo:
    if (subscription := call.core.alerts.subscriptions.get(subscription_id)) is None:
        raise CollaError("not_found", "The subscription was removed meanwhile.", "Add it again.")
    return describe_subscription(call.core, subscription)


def _find_restriction(core: Core, subscription: AlertSubscription) -> str:
    """Return why the nodes of other members refuse the URL, as this node's probe has found, or ""."""
    return (
        core.alerts.notifier.get_statuses(subscription).get(core.context.me, SenderStatusBody()).restriction
    )


def _describe_sender(core: Core, subscription: AlertSubscription, node: NodeId) -> AlertSenderInfo:
    name = core.node_name(node)
    status = core.alerts.notifier.get_statuses(subscription).get(node, SenderStatusBody())
    is_foreign = core.membership.owner_of(node) != subscription.member
    restriction = _find_restriction(core, subscription)
    if is_foreign and restriction and (status.refusal or status.failure):
        return AlertSenderInfo(name, "refusing", restriction)
    if status.refusal:
        return AlertSenderInfo(name, "refusing", escape_controls(status.refusal), status.lacks_egress)
    if status.failure:
        return AlertSenderInfo(name, "failing", escape_controls(status.failure))
    if not core.presence.is_present(node):
        return AlertSenderInfo(name, "offline")
    return AlertSenderInfo(name, "unconfirmed" if status.probe_error is None else "ready")


def describe_subscription(core: Core, subscription: AlertSubscription) -> AlertSubscriptionInfo:
    """Return one of the local member's subscriptions with its senders, latest alerts and findings."""
    options = subscription.options
    senders = sorted(
        (_describe_sender(core, subscription, n) for n in subscription.allowed), key=lambda s: s.node
    )
    entries = [
        entry for entry in core.alerts.notifier.read_log(subscription).values() if entry.at_ms > TOLERANT_MS
    ]
    entries.sort(key=lambda entry: (entry.is_firing, entry.at_ms), reverse=True)
    alerts = [
        SentAlertInfo(
            entry.code,
            entry.title,
            entry.is_firing,
            core.display_name(service) if (service := core.catalog.service(entry.service)) else "",
            entry.at_ms / 1000,
            core.node_name(entry.node),
        )
        for entry in entries[: sum(logged.is_firing for logged in entries) + RESOLVED_LISTED_MAX]
    ]
    via = (
        *(core.member_name(MemberId(bytes.fromhex(member))) for member in options.senders.members),
        *(core.node_name(NodeId(bytes.fromhex(node))) for node in options.senders.nodes),
    )
    return AlertSubscriptionInfo(
        options.name,
        options.kind,
        options.is_heartbeat,
        options.is_own_only,
        options.allows_any_node,
        via,
        tuple(senders),
        tuple(alerts),
        _describe_failure(options.name, senders) or _describe_single_sender(core, subscription, senders),
    )


def _describe_failure(name: str, senders: list[AlertSenderInfo]) -> tuple[Finding, ...]:
    failing = [sender for sender in senders if sender.state == "failing"]
    if not failing or any(sender.state == "ready" for sender in senders):
        return ()
    text = f"Alerts to {name} do not arrive. On {failing[0].node}, {failing[0].reason}."
    return (Finding("problem", kinds.ALERTS_FAILING.code, text, fixes=(Fix("test_alert", value=name),)),)


def _describe_single_sender(
    core: Core, subscription: AlertSubscription, senders: list[AlertSenderInfo]
) -> tuple[Finding, ...]:
    options = subscription.options
    ready = [sender.node for sender in senders if sender.state == "ready"]
    has_heartbeat = any(own.options.is_heartbeat for own in core.alerts.subscriptions.list_own())
    if len(ready) > 1 or (len(core.membership.nodes()) == 1 and has_heartbeat):
        return ()
    if len(core.membership.nodes()) == 1:
        text = "Nobody reports it if this node fails."
        return (Finding("warning", kinds.SINGLE_SENDER.code, text, fixes=(Fix("add_heartbeat"),)),)
    hint = ""
    fixes = []
    if closed := [sender.node for sender in senders if sender.lacks_egress]:
        fixes.append(Fix("allow_egress", node=closed[0]))
    elif failing := [sender.node for sender in senders if sender.state == "failing"]:
        fixes.append(Fix("test_alert_sender", node=failing[0], value=options.name))
    elif restriction := _find_restriction(core, subscription):
        hint = (
            f"The nodes of other members cannot send to it, because {restriction}. Subscribe a public "
            "address instead, or add a second node of your own that can reach it: run "
            "`colla invite --my-node`."
        )
    elif not options.allows_any_node:
        entries = filter(None, map(core.presence.entry, core.presence.present()))
        member = subscription.member.hex(), core.member_name(subscription.member)
        others = [
            core.node_name(entry.node)
            for entry in entries
            if entry.node not in subscription.allowed and entry.announcement.contribution.allows_egress
            if entry.announcement.contribution.allows_member(*member)
            and not entry.announcement.contribution.paused
        ]
        arguments = "--heartbeat URL" if options.is_heartbeat else "URL"
        fixes.append(Fix("add_alert_sender", node=min(others, default="NODE"), value=arguments))
        hint = "" if others else "The owner of another node must allow egress."
    if not has_heartbeat:
        fixes.append(Fix("add_heartbeat"))
    if not ready:
        return (
            Finding(
                "problem",
                kinds.NO_SENDER.code,
                f"No node can send to {options.name} now.",
                hint,
                tuple(fixes),
            ),
        )
    effect = "it looks like the loss of the group" if options.is_heartbeat else "you get no alerts"
    text = f"Only {ready[0]} can send to {options.name} now, so if {ready[0]} fails or sleeps, {effect}."
    return (Finding("warning", kinds.SINGLE_SENDER.code, text, hint, tuple(fixes)),)


def list_alert_warnings(core: Core) -> list[Finding]:
    """Return the warnings of `colla status` about the local member's subscriptions that cannot be reached."""
    warnings: list[Finding] = []
    for subscription in core.alerts.subscriptions.list_own():
        senders = [_describe_sender(core, subscription, node) for node in subscription.allowed]
        warnings += _describe_failure(subscription.options.name, senders)
    return warnings
