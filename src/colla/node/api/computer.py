"""API routes for the local node: status, contribution, environments, events and shutdown."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Sequence

import msgspec
import psutil

from colla.client import types
from colla.core.presence.messages import Reconnect
from colla.environments.protocol import THREATS
from colla.model.text import clean
from colla.node.api.meeting import RELAY_COMMAND, introducer_lines, members_relays, no_way, reachable_line
from colla.node.api.routes import Call, NodeParts, Routes
from colla.node.findings import findings
from colla.version import build_version

BUILD_VERSION = build_version()
"""Computed at start-up, so that an upgrade on disk does not change what the running node reports."""

routes = Routes()


@routes.get("node")
async def node_report(call: Call[None]) -> types.NodeReport:
    """Get the status of the local node."""
    node = call.node
    core, settings = node.core, node.settings.now
    me = core.identity
    info = core.membership.node(me.node)
    member = core.membership.member(info.member) if info is not None else None
    held = node.objects.list_objects()
    return types.NodeReport(
        node=me.node.hex(),
        name=info.name if info is not None else settings.node_name,
        group=me.group.hex(),
        group_name=core.membership.group_name or settings.group_name,
        election=core.membership.election.value,
        member=info.member.hex() if info is not None else "",
        member_name=member.name if member is not None else settings.member_name,
        joined=core.joined,
        join_problem=(node.joining.problem if info is None else "") or core.admission.why_out(),
        join_again=node.joining.again,
        version=BUILD_VERSION,
        pid=os.getpid(),
        port=node.links.port,
        gateway=node.gateway.address,
        addresses=node.links.my_addresses(),
        contribution=core.contribution,
        environments=core.environments,
        replicas=node.replicas.count(),
        objects=len(held),
        object_bytes=node.objects.total_bytes(),
        resident_bytes=psutil.Process().memory_info().rss,
        uptime_s=time.time() - node.started_s,
        has=_has(node),
        no_way=no_way(node),
    )


def _has(node: NodeParts) -> types.ComputerHas:
    return types.ComputerHas(
        cpus=psutil.cpu_count() or 1,
        memory_bytes=psutil.virtual_memory().total,
        disk_free_bytes=psutil.disk_usage(str(node.folder)).free,
    )


@routes.get("doctor")
async def _doctor(call: Call[None]) -> tuple[types.DoctorLine, ...]:
    """Run the node's health and connectivity checks."""
    await call.node.router.asked()
    return tuple(_doctor_lines(call.node))


@routes.get("node/events")
async def _notices(call: Call[types.NoticesQuery]) -> AsyncIterator[types.NoticeReport]:
    """Stream this node's events after a given time, and with `follow` also new events."""
    body = call.body
    following = call.node.notices.follow() if body.follow else _as_stream(call.node.notices.kept())
    async for report in following:
        if report.at_s > body.after_s:
            yield report


async def _as_stream(reports: Sequence[types.NoticeReport]) -> AsyncIterator[types.NoticeReport]:
    for report in reports:
        yield report


@routes.post("contribute", "bad_contribution")
async def _contribute(call: Call[types.ContributeRequest]) -> types.ContributeAnswer:
    """Change the resources that this node contributes. The change takes effect immediately."""
    done = await call.node.contribute(call.body.contribution)
    return types.ContributeAnswer(done.contribution, done.replicas_left)


@routes.post("connect")
async def _connect(call: Call[types.ConnectRequest]) -> types.Done:
    """Try to connect to a node of the group at the given address."""
    await call.ask(Reconnect(call.body.address))
    return types.Done()


@routes.post("leave", "last_administrator")
async def _leave(call: Call[types.LeaveRequest]) -> types.Done:
    """Remove this node from the group permanently and stop it."""
    await call.node.leave(at_once=call.body.now, anyway=call.body.anyway)
    call.node.put_aside = call.body.put_aside
    return types.Done()


@routes.post("shutdown")
async def _shut_down(call: Call[types.ShutDownRequest]) -> types.Done:
    """Stop the node. `colla up` starts it again."""
    call.node.keep_replicas = call.body.keep_replicas
    call.node.stop_wanted.set()
    return types.Done()


@routes.get("environments")
async def _environments(call: Call[None]) -> tuple[types.EnvironmentReport, ...]:
    """List the execution environments that this node contributes or has registered."""
    programs = {program.kind: program.command for program in call.node.settings.now.programs}
    kinds = sorted({*programs, *call.core.contribution.environments})
    return tuple(_environment(call.node, kind, programs.get(kind, ())) for kind in kinds)


@routes.post("environments", "bad_program", "kind_taken", "too_many_environments")
async def _attach(call: Call[types.AttachRequest]) -> types.EnvironmentReport:
    """Register the custom execution environment that a command starts, and contribute it."""
    command = tuple(call.body.command)
    return _environment(call.node, await call.node.programs.attach(command), command)


@routes.delete("environments/{kind}", "not_found")
async def _detach(call: Call[None]) -> types.Done:
    """Remove a custom execution environment and stop its replicas on this node."""
    await call.node.programs.detach(call.path["kind"])
    return types.Done()


# -- reports --------------------------------------------------------------------------------------------------


def _environment(node: NodeParts, kind: str, command: tuple[str, ...]) -> types.EnvironmentReport:
    report = types.EnvironmentReport(
        kind=kind,
        command=command,
        given=kind in node.core.contribution.environments,
        attached=False,
        problem=node.replicas.problem(kind),
        replicas=node.replicas.count(kind),
        version="",
        isolation="",
        limits_enforced=(),
        capabilities=(),
        needs_consent="",
    )
    info = node.replicas.info(kind)
    if info is None:
        return report
    return msgspec.structs.replace(
        report,
        attached=True,
        problem="",
        version=info.version,
        isolation=info.isolation,
        limits_enforced=info.limits_enforced,
        capabilities=info.capabilities,
        needs_consent=info.needs_consent,
        not_contained=tuple(THREATS.get(threat, clean(threat)) for threat in info.not_contained or ()),
        secrets_kept=clean(info.secrets_kept),
        refuses_strangers=info.unbounded and not node.core.contribution.unsandboxed,
    )


def _doctor_lines(node: NodeParts) -> list[types.DoctorLine]:
    """Return the results of all health and connectivity checks of this node."""
    core = node.core
    lines = _connections(node) + _reachability(node) + findings(core) + node.damages.lines(core, node.objects)
    for kind in core.contribution.environments:
        if kind in node.replicas.kinds():
            lines.append(types.DoctorLine("ok", f"environment {kind}", "The environment is running."))
        else:
            lines.append(
                types.DoctorLine(
                    "problem", f"environment {kind}", "The environment failed to start.", "Run `colla node logs` to see why."
                )
            )
    if (trouble := node.runner.trouble) is not None and not core.own.disk_full:
        lines.append(types.DoctorLine("problem", "agents", trouble.message, trouble.hint))
    drops = node.links.counters().drops
    if drops:
        shown = ", ".join(f"{why} {count}" for why, count in sorted(drops.items()))
        lines.append(
            types.DoctorLine("ok", "dropped", f"Connections and messages refused or dropped since the node started: {shown}.")
        )
    return lines


def _connections(node: NodeParts) -> list[types.DoctorLine]:
    """Check which nodes are online and how this node is connected to them."""
    core, links = node.core, node.links
    others = [info for info in core.membership.nodes() if info.id != core.identity.node]
    present = [info for info in others if core.presence.is_present(info.id)]
    lines = []
    text = f"{len(present)} of {len(others)} other nodes are online."
    if present or not others:
        lines.append(types.DoctorLine("ok", "group", text))
    else:
        hint = "Check this node's network connection, or try another address with `colla node connect ADDRESS`."
        lines.append(types.DoctorLine("warning", "group", text, hint))
    relayed = [info.name for info in present if (path := links.path(info.id)) is not None and not path.direct]
    if relayed:
        text = f"Connected through a relay instead of directly: {', '.join(sorted(relayed))}."
        lines.append(types.DoctorLine("ok", "links", text))
    unreached = dict.fromkeys(links.unreached())
    apart = sorted(info.name for info in present if info.id in unreached)
    if apart:
        text = f"These nodes are online, but this node cannot connect to them: {', '.join(apart)}."
        lines.append(types.DoctorLine("warning", "links", text, _relay_hint(node)))
    if not relayed and not apart:
        lines.append(types.DoctorLine("ok", "links", "All open connections are direct."))
    return lines


def _reachability(node: NodeParts) -> list[types.DoctorLine]:
    """Check whether other nodes can connect to this node."""
    lines = [reachable_line(node), *introducer_lines(node)]
    for url in node.relaying.refused:
        text = f"The relay {url} is not used because its address is not public or belongs to one of this node's networks."
        lines.append(
            types.DoctorLine("warning", "relay", text, f"Ask its owner to set a public address with {RELAY_COMMAND}.")
        )
    if node.relaying.problem:
        lines.append(
            types.DoctorLine("problem", "relay", node.relaying.problem, "The node retries automatically.")
        )
    return lines


def _relay_hint(node: NodeParts) -> str:
    if members_relays(node):
        return "They cannot reach the group's relays either, or have only just started to use them."
    return f"A node with a public address can relay the traffic. Run {RELAY_COMMAND} on that node."
