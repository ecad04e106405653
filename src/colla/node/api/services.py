"""API routes for services: deployment, lifecycle, placement, logs, port forwards and secrets.

Only a service's owner can read the values of its secrets.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any, Final

import msgspec

from colla.access.doorkeeper import system_tells
from colla.client import types
from colla.client.causes import cause_of, no_room
from colla.core.services.catalogue import is_update, may_change
from colla.core.services.decision import Candidate, unfit_reason
from colla.core.services.keeping.requests import DescribeData
from colla.core.services.locating import ExplainService, LocateService
from colla.core.services.mastery import SERVING
from colla.core.services.messages import Explanation, Forecast
from colla.core.services.requests import (
    CreateService,
    EliminateService,
    EntrustService,
    ModifyService,
    RemoveSecrets,
    SetActive,
    SetReplicas,
    SetSecrets,
    Written,
)
from colla.model import legacy_names
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ObjectId, ServiceId
from colla.model.keeping import DataStatus
from colla.model.service import (
    NAMED_MAX,
    REPLICAS_MAX,
    SEATS_MAX,
    Hidden,
    Keeps,
    RunsOn,
    SealedSecret,
    Service,
    SignedSpecification,
    check_secret_names,
)
from colla.node.api.data import cut_before, forecast_with_data
from colla.node.api.routes import WRITE_ERRORS, Call, NodeParts, Routes, object_id
from colla.node.history.historian import erased_at_s
from colla.node.runner import now

NOTHING_EXECUTED: Final = "static"
"""The environment kind that only serves files and therefore cannot use secrets."""
ANY, MINE, MEMBER, COMPUTER = "any", "mine", "member:", "node:"
"""The keywords and prefixes of a `runs_on` list."""
ROOM_ASKED_MAX: Final = 32
"""The placement check is skipped in groups with more executors than this."""
MEETING_S, MEETING_LOOK_S = 3.0, 0.05
"""How long the placement check waits for an executor. A node that just started knows of no online nodes."""

routes = Routes()
_WRITING = ("not_found", "not_owner", *WRITE_ERRORS)
_SECRET_CHANGING = (*_WRITING, "guest")


async def _locate(call: Call[Any], service: Service) -> None:
    """Look up where an active service runs. If the lookup fails, the cached locations remain."""
    if service.active:
        with contextlib.suppress(CollaError):
            await call.ask(LocateService(service.id))


@routes.get("services")
async def service_reports(call: Call[None]) -> tuple[types.ServiceReport, ...]:
    """List all services, except those in the trash."""
    core = call.core
    for service in core.catalogue.services():
        # Look up the locations of services that this node does not watch yet.
        if service.active and not core.user.is_watching(service.id):
            await _locate(call, service)
    reports = [_service_report(call.node, one) for one in core.catalogue.services() if not one.binned_ms]
    return tuple(sorted(reports, key=lambda report: report.name))


def _service_report(node: NodeParts, service: Service) -> types.ServiceReport:
    """Describe a service, using the cached replica locations."""
    core = node.core
    if service.active:
        core.user.watch(service.id, now())
    specification = service.specification
    name = core.shown_name(service)
    port = node.gateway.address.rpartition(":")[2]
    master = core.user.master_of(service.id)
    me = core.membership.owner_of(core.identity.node)
    locations = tuple(
        types.ReplicaReport(item.replica.hex(), item.node.hex(), core.node_name(item.node))
        for item in core.user.locations(service.id)
    )
    return types.ServiceReport(
        id=service.id.hex(),
        name=name,
        owner=core.member_name(service.owner),
        active=service.active,
        replicas_wanted=service.replicas,
        version=specification.version,
        object=specification.object.hex(),
        object_bytes=specification.object_bytes,
        specification=specification.said,
        url=f"http://{name}.localhost:{port}/",
        master=core.node_name(master) if master and service.active else "",
        locations=locations if service.active else (),
        conflicts=service.conflicts,
        secrets_missing=service.lacking,
        changeable=me is not None and may_change(core.membership, me, service.owner, *service.delegates),
        forsaken=core.membership.former_member(service.owner) is not None,
        erased_at_s=erased_at_s(service),
        runs_on=_runs_on_words(node, service),
        dispatcher_missing=not core.setting.dispatchers_for(service.id),
    )


def _runs_on_words(node: NodeParts, service: Service) -> tuple[str, ...]:
    core, runs_on = node.core, service.specification.runs_on
    if runs_on.anybody:
        return (ANY,)
    members = dict.fromkeys((service.owner, *(MemberId(bytes.fromhex(one)) for one in runs_on.members)))
    names = [MEMBER + name if name in (ANY, MINE) else name for name in map(core.member_name, members)]
    return (*names, *(COMPUTER + core.node_name(NodeId(bytes.fromhex(one))) for one in runs_on.nodes))


def _runs_on_of(call: Call[Any], words: tuple[str, ...]) -> RunsOn:
    """Resolve `runs_on` selectors to member and node ids, because names can be reassigned.

    Raises:
        CollaError: `not_found` or `bad_runs_on`.
    """
    if words == (ANY,):
        return RunsOn()
    if ANY in words or not 1 <= len(words) <= NAMED_MAX:
        hint = f"List 1 to {NAMED_MAX} members and nodes, as in `ben node:attic`, or use `mine`. `any` must be used alone."
        raise CollaError("bad_runs_on", "The list of nodes allowed to run the service is invalid.", hint)
    members, nodes = set(), set()
    for word in words:
        if word.startswith(COMPUTER):
            nodes.add(call.computer(word.removeprefix(COMPUTER)).hex())
        else:
            member = call.core.setting.member() if word == MINE else call.member(word.removeprefix(MEMBER))
            members.add(member.hex())
    return RunsOn(tuple(sorted(members)), tuple(sorted(nodes)))


@routes.get("services/{name}", "not_found")
async def _service(call: Call[None]) -> types.ServiceReport:
    """Get a service with its current replica locations."""
    await _locate(call, call.service())
    return _service_report(call.node, call.service())


@routes.get("services/{name}/why", "not_found", "inactive", "timeout")
async def _why(call: Call[types.WhyRequest]) -> types.WhyReport:
    """Explain the placement of a service's replicas, including recent failures."""
    service = call.service()
    if not service.active:
        raise CollaError(
            "inactive", "The service is not active, so it has no replicas.", "Run `colla activate` to start it."
        )
    core = call.core
    status: DataStatus | None = await call.ask(DescribeData(service.id)) if service.seats else None
    try:
        found: Explanation = await call.ask(ExplainService(service.id))
    except CollaError as error:
        if error.code != "no_master":
            raise
        text = "The service has no master at the moment."
        raise CollaError(
            error.code, text, "Try again in a few seconds. `colla status` shows which nodes are online."
        ) from error
    lines = tuple(
        types.WhyLineReport(
            core.node_name(NodeId(line.node)),
            legacy_names.PLACEMENT_STATUSES[line.verdict],
            line.reason,
            line.score,
        )
        for line in found.lines
    )
    return types.WhyReport(
        service=core.shown_name(service),
        master=core.node_name(found.master),
        term=found.term,
        wanted=found.wanted,
        running=found.running,
        lines=lines,
        history=found.history,
        data=tuple(filter(None, (status.trouble, *status.advice))) if status else (),
        failures=await _failures(call, service, found),
        serving=tuple(one.version for one in found.replicas if one.phase in SERVING),
        advice=await _address_advice(call, service) if call.body.advice else (),
    )


async def _address_advice(call: Call[Any], service: Service) -> tuple[str, ...]:
    said = service.specification
    if said.domains or not await call.node.gateway.links_home(call.core.shown_name(service)):
        return ()
    return (
        f"Its pages contain absolute links to {said.home}. Gateways rewrite these links for phones, but not in emails or scripts. To give everyone the same address, deploy it with `--public --domain {said.name}.example.org`.",
    )


async def _failures(call: Call[Any], service: Service, found: Explanation) -> tuple[types.FailureReport, ...]:
    """Ask the nodes on which the master saw replicas fail for the details of those failures."""
    nodes = [one.node for one, _ in found.failed if call.core.setting.may_run(one.node, service.id)]
    endings = await call.node.questions.endings(service.id, nodes) if nodes else {}
    reports = []
    for replica, age_s in found.failed:
        known = endings.get(replica.node, [])
        known = known if any(one.replica == replica.id for one in known) else []
        told = [(age_s + known[-1].at_s - one.at_s, one.text, one.lines) for one in known]
        for ago_s, text, lines in told or [(age_s, replica.detail, ())]:
            cause = await asyncio.to_thread(cause_of, text, lines, service.specification)
            reports.append(
                types.FailureReport(call.core.node_name(replica.node), replica.version, ago_s, text, *cause)
            )
    return tuple(sorted(reports, key=lambda report: -report.age_s))


@routes.post("placement-check", "no_capacity")
async def check_room(call: Call[types.RoomRequest]) -> types.Done:
    """Check whether any online node could run a service, before its files are uploaded."""
    core, setting, me = call.core, call.core.setting, call.core.setting.member()
    said = msgspec.structs.asdict(call.body.specification)
    wanted = SignedSpecification(
        **said, owner=me, version=1, object=ObjectId(b""), object_bytes=call.body.object_bytes
    )
    existing = core.catalogue.by_name(wanted.name)
    service = existing.id if existing is not None and existing.owner == me else ServiceId(b"")

    async def reason(node: NodeId) -> str:
        here = node == setting.me
        room = core.executor.room_for(service) if here else await call.node.questions.room(service, node)
        if (entry := setting.presence.entry(node)) is None:
            return "it has just gone offline"
        gives, member = entry.announcement.contribution, core.membership.owner_of(node) or me
        holds = any(one.node == node for one in core.user.locations(service))
        # Use the contributed environments instead of the running ones, because one may still be starting.
        candidate = Candidate(node, member, gives, gives.environments, room, holds, 0.0)
        return unfit_reason(candidate, wanted, core.member_name(me))

    until_s = now().boot_s + MEETING_S
    while not (nodes := setting.executors()) and core.presence.absent() and now().boot_s < until_s:  # noqa: ASYNC110 - the core is only looked at
        await asyncio.sleep(MEETING_LOOK_S)
    if len(nodes) > ROOM_ASKED_MAX or (setting.me in nodes and not await reason(setting.me)):
        return types.Done()
    reasons = await asyncio.gather(*map(reason, nodes))
    if all(reasons):
        raise no_room(wanted, list(zip(map(core.node_name, nodes), reasons, strict=True)))
    return types.Done()


@routes.get("nodes/{name}/what-if", "not_found")
async def _what_if(call: Call[None]) -> tuple[types.ForecastReport, ...]:
    """Predict what would happen to the services on a node if that node failed now."""
    core, dead = call.core, call.computer(call.path["name"])
    said = {one.service: one for one in await _masters_say(call, dead)}
    keeping = [one for one in core.catalogue.services() if one.active and one.specification.keeps]
    found = await asyncio.gather(
        *(forecast_with_data(call, one, dead, said.get(core.shown_name(one))) for one in keeping)
    )
    return tuple((said | {one.service: one for one in found if one}).values())


async def _masters_say(call: Call[None], dead: NodeId) -> tuple[types.ForecastReport, ...]:
    core = call.core

    async def forecast(service: types.ServiceReport) -> Forecast | None:
        try:
            found: Explanation = await call.ask(ExplainService(ServiceId(bytes.fromhex(service.id)), dead))
        except CollaError as error:
            if error.code != "no_master":
                raise
            return None
        return found.forecast

    there = [one for one in await service_reports(call) if any(at.node == dead.hex() for at in one.locations)]
    forecasts = await asyncio.gather(*map(forecast, there))
    # Each master considers only its own service, so several may count on the same free capacity.
    asked: dict[NodeId, float] = {}
    for one in filter(None, forecasts):
        for node, share in one.takers:
            asked[node] = asked.get(node, 0.0) + share / len(one.takers)
    return tuple(
        types.ForecastReport(service.name, lacks="no_response")
        if one is None
        else types.ForecastReport(
            service.name,
            staying=tuple(sorted(map(core.node_name, one.staying))),
            takers=tuple(core.node_name(node) for node, _ in one.takers),
            lacks=legacy_names.FORECAST_BLOCKERS[one.lacks],
            crowded=bool(one.takers) and all(round(asked[node], 6) > 1 for node, _ in one.takers),
        )
        for service, one in zip(there, forecasts, strict=True)
    )


@routes.get("services/{name}/logs", "not_found")
async def _logs(call: Call[types.LogsRequest]) -> AsyncIterator[types.LogLineReport]:
    """Stream the logs of all replicas of a service in chronological order."""
    service = call.service()
    await _locate(call, service)
    unready, failed = [], [call.core.identity.node]
    if service.active and call.core.user.master_of(service.id):
        with contextlib.suppress(CollaError):  # Without a master, query only the known replicas.
            found: Explanation = await call.ask(ExplainService(service.id))
            executors = call.core.setting.executors_for(service.id)
            unready = [one.node for one in found.replicas if one.node in executors]
            failed += [one.node for one, _ in found.failed if one.node in executors]
    lines, follow = call.body.lines, call.body.follow
    async for line in call.node.questions.logs(
        service.id, lines, follow=follow, unready=unready, failed=failed
    ):
        yield line


@routes.post("services/{name}/exec", "not_found", "not_running", "bad_command")
async def _exec(call: Call[types.ExecCommand]) -> AsyncIterator[types.ExecOutputReport]:
    """Run a command in a replica of a service and stream its output."""
    service, body = call.service(), call.body
    await _locate(call, service)
    async for output in call.node.questions.run(
        service.id, body.command, body.timeout_s, body.node, body.container
    ):
        yield output


@routes.get("services/{name}/stats", "not_found")
async def _stats(call: Call[None]) -> tuple[types.ReplicaStatsReport, ...]:
    """Get the current resource usage of each replica of a service."""
    service = call.service()
    await _locate(call, service)
    return await call.node.questions.stats(service.id)


@routes.post(
    "services", "bad_replicas", "bad_secret_name", "too_many_secrets", "bad_runs_on", "in_trash", *_WRITING
)
async def deploy(call: Call[types.DeployRequest]) -> types.WrittenAnswer:
    """Create a service, or update the caller's service of the same name."""
    body = call.body
    usual = 3 if body.specification.environment == NOTHING_EXECUTED else 1
    if body.replicas is not None and not 1 <= body.replicas <= REPLICAS_MAX:
        raise CollaError("bad_replicas", f"The number of replicas must be between 1 and {REPLICAS_MAX}.")
    core = call.core
    specification = _specification(body)
    if specification.used_by:
        users = tuple(_user(call, name) for name in specification.used_by)
        specification = msgspec.structs.replace(specification, used_by=users)
    if body.runs_on:
        specification = msgspec.structs.replace(specification, runs_on=_runs_on_of(call, body.runs_on))
    existing = core.catalogue.by_name(specification.name)
    if existing is not None and existing.owner != core.membership.owner_of(core.identity.node):
        existing = None
    specification = msgspec.structs.replace(specification, keeps=_keeps(call, specification, existing))
    replicas = 1 if specification.keeps else body.replicas or usual
    if existing is None:
        written = await call.ask(CreateService(specification, replicas, body.activate))
        return _written(call, written, created=True)
    if existing.binned_ms:
        name = existing.name
        hint = f"Restore it first with `colla trash restore {name}`, or delete it permanently with `colla rm {name} --purge`."
        raise CollaError("in_trash", f"{name} and its volume are in the trash.", hint)
    warning = ""
    if (
        existing.specification.keeps
        and not body.after_failure
        and is_update(existing.specification, specification)
    ):
        _, warning = await cut_before(call, existing, "update")
    written = await call.ask(ModifyService(existing.id, specification, body.after_failure))
    if body.runs_on == (ANY,) and not existing.specification.runs_on.anybody:
        written = await call.ask(EntrustService(existing.id, RunsOn()))
    if existing.replicas != replicas:
        written = await call.ask(SetReplicas(existing.id, replicas))
    if body.activate and not existing.active:
        written = await call.ask(SetActive(existing.id, True))
    return msgspec.structs.replace(_written(call, written), warning=warning)


def _keeps(
    call: Call[types.DeployRequest], specification: SignedSpecification, existing: Service | None
) -> Keeps | None:
    """Merge the requested volume settings with the existing ones.

    Paths are only ever added, so that a forgotten `--volume` cannot lose data.
    """
    said, before = specification.keeps, existing.specification.keeps if existing else None
    if said is None:
        return before
    unsaid = call.body.keeps_unsaid
    if before is not None:
        added = [
            one for one in said.folders if not any(f"{one}/".startswith(f"{old}/") for old in before.folders)
        ]
        return Keeps(
            folders=(*before.folders, *added),
            writes=before.writes if "consistency" in unsaid else said.writes,
            seats=before.seats if "replicas" in unsaid else said.seats,
            ignore=said.ignore,
            bytes_max=before.bytes_max if "max_size_bytes" in unsaid else said.bytes_max,
        )
    return msgspec.structs.replace(said, writes=None) if "consistency" in unsaid else said


@routes.post("services/{name}/activate", *_WRITING)
async def _activate(call: Call[None]) -> types.WrittenAnswer:
    """Activate a service, so that the group keeps its replicas running."""
    return _written(call, await call.ask(SetActive(call.service().id, True)))


@routes.post("services/{name}/deactivate", *_WRITING)
async def _deactivate(call: Call[None]) -> types.WrittenAnswer:
    """Deactivate a service. Its replicas stop, but the service is not removed."""
    return _written(call, await call.ask(SetActive(call.service().id, False)))


@routes.post("services/{name}/restart", *_WRITING)
async def _restart(call: Call[None]) -> types.WrittenAnswer:
    """Replace the replicas one by one, by publishing the same specification as a new version."""
    service = call.service()
    return _written(call, await call.ask(ModifyService(service.id, service.specification)))


@routes.post("services/{name}/scale", *_WRITING)
async def _scale(call: Call[types.ScaleRequest]) -> types.WrittenAnswer:
    """Set the number of replicas, or the number of volume replicas of a stateful service."""
    service = call.service()
    if keeps := service.specification.keeps:
        if not 1 <= call.body.replicas <= SEATS_MAX:
            text = f"{service.name} is stateful: it runs one replica and can have 1 to {SEATS_MAX} volume replicas."
            raise CollaError("bad_replicas", text, "Choose a number in this range.")
        keeps = msgspec.structs.replace(keeps, seats=call.body.replicas)
        specification = msgspec.structs.replace(service.specification, keeps=keeps)
        return _written(call, await call.ask(ModifyService(service.id, specification)))
    return _written(call, await call.ask(SetReplicas(call.service().id, call.body.replicas)))


@routes.post("services/{name}/runs-on", "bad_runs_on", *_WRITING)
async def _runs_on(call: Call[types.RunsOnRequest]) -> types.WrittenAnswer:
    """Set which nodes may run a service, act as its master and receive its secrets."""
    runs_on = _runs_on_of(call, call.body.runs_on)
    return _written(call, await call.ask(EntrustService(call.service().id, runs_on)))


@routes.delete("services/{name}", *_WRITING)
async def _eliminate(call: Call[types.EliminateRequest]) -> types.WrittenAnswer:
    """Remove a service. A stateful service moves to the trash unless `purge` is set."""
    service = call.service()
    if service.specification.keeps and not call.body.erase:
        return _written(call, await call.ask(SetActive(service.id, False, now().wall_ms)))
    name = call.core.shown_name(service)
    written: Written = await call.ask(EliminateService(service.id))
    return types.WrittenAnswer(service.id.hex(), name, written.copies)


@routes.post("services/{name}/login-link", "not_found")
async def _entrance(call: Call[None]) -> types.EntranceReport:
    """Create a one-time login link to a service for a browser that runs as another OS user."""
    name = call.core.shown_name(call.service())
    return types.EntranceReport(name, call.node.gateway.entrance(name), not system_tells())


@routes.post("forwards", "service_unknown", "port_unknown", "port_in_use", "too_many_forwards")
async def _forward(call: Call[types.ForwardRequest]) -> types.ForwardAnswer:
    """Forward a local port to the running replicas of a service."""
    forward = await call.node.forwards.open(call.body.service, call.body.port or None, to=call.body.to)
    return types.ForwardAnswer(call.body.service, forward.port, forward.udp)


@routes.delete("forwards/{port}", "not_found")
async def _close_forward(call: Call[None]) -> types.Done:
    """Close a port forward, identified by its local port: `8000` or `8000udp`."""
    text = call.path["port"]
    for forward in call.node.forwards.all:
        if str(forward.port) + ("udp" if forward.udp else "") == text:
            await forward.close()
            return types.Done()
    raise CollaError("not_found", f"There is no port forward on port {text}.")


def _user(call: Call[Any], name: str) -> str:
    """Resolve an entry of `used_by` to a service id.

    A name without `--MEMBER` matches only the caller's own services, because another member could take the
    name before the next deployment.
    """
    core = call.core
    me = core.membership.owner_of(core.identity.node)
    # Prefer services that their owner created, because anyone can transfer a service to a member.
    for service in sorted(core.catalogue.services(), key=lambda one: one.owner != one.specification.owner):
        names = (service.id.hex(), f"{service.name}--{core.member_name(service.owner)}")
        if name in names or (name == service.name and service.owner == me):
            return service.id.hex()
    raise CollaError(
        "not_found",
        f"`used_by` lists {name!r}, but there is no such service{'' if '--' in name else ' among your services'}.",
        "Deploy that service first. Refer to another member's service as NAME--MEMBER.",
    )


def _written(call: Call[Any], written: Written, *, created: bool = False) -> types.WrittenAnswer:
    core = call.core
    service = core.catalogue.service(written.service)
    name = core.shown_name(service) if service is not None else ""
    return types.WrittenAnswer(written.service.hex(), name, written.copies, created)


def _specification(body: types.DeployRequest) -> SignedSpecification:
    """Build the specification from a request. The user agent sets the owner and version later."""
    said = msgspec.structs.asdict(body.specification)
    said["secrets"] = check_secret_names(body.specification.secrets)
    said["domains"] = tuple(domain.lower() for domain in body.specification.domains)
    return SignedSpecification(
        **said, owner=MemberId(b""), version=1, object=object_id(body.object), object_bytes=body.object_bytes
    )


@routes.get("services/{name}/secrets", "not_found")
async def _secrets(call: Call[None]) -> tuple[types.SecretReport, ...]:
    """List the names of the secrets that a service has or requires."""
    service = call.service()
    needed = service.specification.secrets
    reports = [_secret_report(call, secret, needed) for secret in service.secrets]
    reports += [types.SecretReport(name, is_set=False, needed=True) for name in service.lacking]
    return tuple(sorted(reports, key=lambda report: report.name))


@routes.post("services/{name}/secret-values", "not_found", "not_owner")
async def _secret_values(call: Call[None]) -> types.SecretValues:
    """Get the secret values that this node can decrypt. Only the service's owner may do this."""
    core, service = call.core, call.service()
    if service.owner != core.membership.owner_of(core.identity.node):
        text = f"Only the owner of {service.name} can read its secrets."
        raise CollaError("not_owner", text, f"Ask {core.member_name(service.owner)}.")
    return types.SecretValues({name: value.text for name, value in core.keyring.reveal(service.id)})


@routes.post(
    "services/{name}/secrets",
    *_SECRET_CHANGING,
    "bad_secret_name",
    "bad_secret",
    "too_many_secrets",
    "secrets_too_large",
    "not_supported",
)
async def _set_secrets(call: Call[types.SecretsRequest]) -> types.WrittenAnswer:
    """Set secrets of a service. Its replicas restart with the new values."""
    service = call.service()
    if service.specification.environment == NOTHING_EXECUTED:
        raise CollaError(
            "not_supported", f"{service.name} is a static site, so it cannot use secrets."
        )
    values = tuple((name, Hidden(value)) for name, value in sorted(call.body.secrets.items()))
    return _written(call, await call.ask(SetSecrets(service.id, values)))


@routes.delete("services/{name}/secrets/{secret}", *_SECRET_CHANGING)
async def _remove_secret(call: Call[None]) -> types.WrittenAnswer:
    """Remove a secret of a service. Its replicas restart without it."""
    service = call.service()
    return _written(call, await call.ask(RemoveSecrets(service.id, (call.path["secret"],))))


def _secret_report(call: Call[Any], secret: SealedSecret, needed: tuple[str, ...]) -> types.SecretReport:
    core = call.core
    owner = core.membership.owner_of(secret.author)
    return types.SecretReport(
        name=secret.name,
        is_set=True,
        needed=secret.name in needed,
        set_at_s=secret.set_ms / 1000,
        set_by=core.member_name(owner) if owner is not None else "",
        computers=tuple(sorted(core.node_name(NodeId(key.node)) for key in secret.keys)),
    )
