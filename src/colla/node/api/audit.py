"""The audit log route, and warnings about secrets to rotate after a node has left the group."""

from __future__ import annotations

from colla.client import types
from colla.core.members.history import gone_with, history
from colla.core.node import Core
from colla.core.services.catalogue import may_change
from colla.model import legacy_names
from colla.model.ids import NodeId
from colla.node.api.passes import pass_history
from colla.node.api.routes import Call, Routes

MOMENT_MS_MAX = 10**14
"""Upper bound for timestamps. Other nodes can write any value, but dates have a limited range."""

routes = Routes()


@routes.get("audit")
async def _audit(call: Call[None]) -> tuple[types.AuditLine, ...]:
    """List the audit log, oldest entry first.

    The log covers joins, role changes, removals, access tokens, exec commands and the sharing of secret keys.
    """
    roster = call.core.membership.roster

    def line(at_ms: int, author: NodeId, kind: str, text: str) -> types.AuditLine:
        computer = roster.called.get(author) or call.core.node_name(author)
        return types.AuditLine(
            min(max(at_ms, 0), MOMENT_MS_MAX) / 1000, legacy_names.EVENT_KINDS[kind], text, computer
        )

    lines = [line(fact.record.stamp.wall_ms, fact.author, *told) for fact, *told in history(roster)]
    lines += [
        line(one.at_ms, one.author, one.event.kind, one.event.text) for one in call.core.happenings.traces()
    ]
    lines += [line(record.stamp.wall_ms, record.log.node, *told) for record, *told in pass_history(call.core)]
    return tuple(sorted(lines, key=lambda one: one.at_s))


def renewals(core: Core) -> tuple[str, ...]:
    """Return a warning for each service whose secrets a former node of the group could read.

    Only services that the local member owns are included, or all services for an administrator.
    """
    roster, me = core.membership.roster, core.membership.owner_of(core.identity.node)
    if me is None or not roster.former_nodes:
        return ()
    gifts = [trace.event for trace in core.happenings.traces() if trace.event.kind == "keys_given"]
    warnings = []
    for service in core.catalogue.services():
        given = [gift.node for gift in gifts if gift.service == service.id]
        gone = {secret.name: gone_with(roster, service, secret, given) for secret in service.secrets}
        names = " ".join(name for name, nodes in gone.items() if nodes)
        if names and may_change(core.membership, me, service.owner):
            who = ", ".join(sorted({roster.called[node] for nodes in gone.values() for node in nodes}))
            shown = core.shown_name(service)
            warnings.append(
                f"Secrets of {shown} were readable on nodes that have left the group: {who}. Rotate the credentials, then run `colla secret set {shown} {names}`."
            )
    return tuple(warnings)
