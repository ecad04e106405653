"""API routes for volumes: status, snapshots, restore, export and forced failover (decision 0051).

Every route works on any authorized node. An operation that needs a volume replica or the primary is sent to
that node as an RPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from colla.client import types
from colla.core.services.catalogue import with_program
from colla.core.services.keeping import rules
from colla.core.services.keeping.messages import Seating
from colla.core.services.keeping.requests import DescribeData, TakeOver
from colla.core.services.requests import (
    CreateService,
    EliminateService,
    ModifyService,
    SetActive,
    SetSecrets,
    Written,
)
from colla.core.services.secrets import open_value, unwrap_own
from colla.model import legacy_names
from colla.model.errors import CollaError
from colla.model.ids import NodeId
from colla.model.keeping import Branch, DataStatus, SeatContents, SeatStatus
from colla.model.sealing import DecryptionKey
from colla.model.service import Hidden, Keeps, Service
from colla.node.api.objects import absolute
from colla.node.api.routes import WRITE_ERRORS, Call, Routes
from colla.node.history.cuts import Cut, Occasion, stored_bytes
from colla.node.history.errands import Errand, Reply, check_asker
from colla.node.history.historian import erased_at_s
from colla.node.history.trees import Tree

PEN_WAIT_S: Final = 60.0
PEN_LOOK_S: Final = 0.2
CAPTURE_WAIT_S: Final = 2.0
MOMENT_S: Final = 2.0
"""A volume replica that lags by more than this would lose more than the last few writes."""
NAME_STEM_MAX: Final = 55
"""Leaves space in a clone's name for the suffix `-old` and a number."""

routes = Routes()
_READING = ("not_found", "no_volume", "not_allowed", "unreachable", "bad_volume_data", "object_lost")
_REPLACING = (*_READING, "no_primary", *WRITE_ERRORS)


class Found(NamedTuple):
    """A snapshot, a branch or the live contents (empty `name`) of a volume, and the node that serves it."""

    node: NodeId
    name: str
    cut: Cut | None = None


def _keeps(service: Service) -> Keeps:
    if service.specification.keeps is None:
        raise CollaError("no_volume", f"{service.name} has no volume.", "Deploy it with `--volume DIRECTORY` to add one.")
    return service.specification.keeps


def _own(call: Call[Any]) -> Service:
    service = call.service()
    _keeps(service)
    check_asker(call.core, service, call.core.identity.node)
    return service


async def _status(call: Call[Any], service: Service) -> DataStatus:
    status: DataStatus = await call.ask(DescribeData(service.id))
    return status


def _having(status: DataStatus) -> dict[NodeId, SeatContents]:
    """Return the online volume replicas that hold data: the primary first, then the most recent."""
    found = [
        (one.node, one.contents) for one in status.seats if one.contents and one.contents.position.number
    ]
    return dict(sorted(found, key=lambda one: (one[0] == status.holder, one[1].position), reverse=True))


def _newest(service: Service, status: DataStatus) -> NodeId:
    for node in (status.holder, *_having(status)):
        if node:
            return node
    hint = f"`colla volume inspect {service.name}` shows which nodes have it."
    raise CollaError("unreachable", f"No online node has the volume of {service.name}.", hint)


def _branches(status: DataStatus) -> dict[str, tuple[list[NodeId], Branch]]:
    """Map each branch name to the nodes that hold the branch and its details, newest first."""
    told = [(seat.node, one) for seat in status.seats if seat.contents for one in seat.contents.branches]
    found: dict[str, tuple[list[NodeId], Branch]] = {}
    for node, branch in sorted(told, key=lambda one: -one[1].made_ms):
        found.setdefault(branch.name, ([], branch))[0].append(node)
    return found


async def _find(call: Call[Any], service: Service, state: str) -> Found:
    for cut in call.node.historian.cuts(service.id):
        if cut.name == state:
            return Found(call.core.identity.node, state, cut)
    status = await _status(call, service)
    if not state:
        return Found(_newest(service, status), "")
    if branch := _branches(status).get(state):
        return Found(branch[0][0], state)
    hint = f"Run `colla snapshot ls {service.name}` to list them. A branch is listed only while its node is online."
    raise CollaError("not_found", f"{service.name} has no snapshot or branch named {state!r}.", hint)


async def _secrets(
    call: Call[Any], service: Service, cut: Cut | None
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Read the secrets stored with `snapshot`, or the current secrets if it is None.

    Returns:
        The values that the owner can decrypt on this node, and the names of the other secrets.
    """
    core, identity = call.core, call.core.identity
    sealed = (await call.node.historian.index(cut)).secrets if cut else service.secrets
    present, key, values = dict(core.keyring.reveal(service.id)), DecryptionKey(identity.secret.seed), {}
    for secret in sealed if core.setting.member() == service.owner else ():
        old = open_value(secret, unwrap_own(identity.group, service.id, secret, identity.node, key))
        if value := present.get(secret.name) if secret in service.secrets else old:
            values[secret.name] = value.text
    return values, tuple(one.name for one in sealed if one.name not in values)


async def _set_secrets(call: Call[Any], service: Service, values: Mapping[str, str]) -> None:
    if values:
        await call.ask(SetSecrets(service.id, tuple((name, Hidden(values[name])) for name in sorted(values))))


# -- status
# ---------------------------------------------------------------------------------------------------


@routes.get("services/{name}/volume", "not_found", "no_volume")
async def _data(call: Call[None]) -> types.DataReport:
    """Get the status of a volume: its replicas, replication lag, snapshots and branches."""
    core, service = call.core, call.service()
    keeps, status = _keeps(service), await _status(call, service)
    newest = next(iter(_having(status).values()), SeatContents())
    number = max(newest.position.number, status.confirmed.number)
    cuts, capture = call.node.historian.cuts(service.id), Reply()
    if status.holder:
        # Only the owner may query the capture mode. The rest of the status is useful without it.
        with contextlib.suppress(CollaError, TimeoutError):
            async with asyncio.timeout(CAPTURE_WAIT_S):
                capture = await call.node.historian.send(status.holder, Errand(service.id, "capture"))
    before, back = core.catalogue.before(service.id), _before_update(call, service)
    return types.DataReport(
        service=core.shown_name(service),
        writes=status.writes,
        folders=keeps.folders,
        holder=core.node_name(status.holder) if status.holder else "",
        size_bytes=newest.size_bytes,
        bytes_max=keeps.bytes_max,
        seats=tuple(_seat_report(call, status, seat) for seat in status.seats),
        history=tuple(_cut_report(cut, number) for cut in cuts),
        history_bytes=stored_bytes(cuts),
        branches=tuple(
            types.BranchReport(
                name,
                tuple(map(core.node_name, nodes)),
                one.made_ms / 1000,
                one.why,
                one.answers,
                one.size_bytes,
                one.until_ms / 1000,
            )
            for name, (nodes, one) in _branches(status).items()
        ),
        capture=legacy_names.CAPTURE_MODES[capture.name],
        capture_why=capture.text,
        trouble=status.trouble,
        advice=(*status.advice, *filter(None, [capture.trouble])),
        version_before=before.version if before else 0,
        cut_before=back.name if back else "",
        erased_at_s=erased_at_s(service),
    )


def _seat_report(call: Call[Any], status: DataStatus, seat: SeatStatus) -> types.SeatReport:
    contents = seat.contents or SeatContents()
    return types.SeatReport(
        computer=call.core.node_name(seat.node),
        role=legacy_names.VOLUME_ROLES[seat.role],
        here=seat.contents is not None,
        has_data=contents.position.number > 0,
        newest=seat.node == next(iter(_having(status)), None),
        needed=seat.contents is not None and bool(_lacks(status, seat.node)),
        behind_writes=seat.behind_segments,
        behind_s=seat.behind_s,
        written_at_s=contents.written_ms / 1000,
        disk_bytes=contents.disk_bytes,
        trouble=seat.trouble,
    )


def _heirs(status: DataStatus, dead: NodeId) -> list[SeatStatus]:
    """Return the volume replicas that could become primary if `failed_node` failed, preferring voters."""
    left = [seat for seat in status.seats if seat.node != dead and seat.node in _having(status)]
    return [seat for seat in left if seat.role == "voter"] or [seat for seat in left if seat.role == "copy"]


def _lacks(status: DataStatus, dead: NodeId) -> str:
    """Return what would block a failover if `failed_node` failed: "data", "quorum", or "" for nothing."""
    if not _heirs(status, dead):
        return "data"
    voters = tuple(seat.node for seat in status.seats if seat.role == "voter")
    witness = next((seat.node for seat in status.seats if seat.role == "witness"), None)
    left = [seat.node for seat in status.seats if seat.contents and seat.node != dead]
    enough = status.writes == "available" or rules.is_enough(
        Seating(voters=voters, witness=witness, writes=status.writes), left
    )
    return "" if enough else "quorum"


async def forecast_with_data(
    call: Call[Any], service: Service, dead: NodeId, said: types.ForecastReport | None
) -> types.ForecastReport | None:
    """Predict what happens to a stateful service if `failed_node` fails now.

    Args:
        master_forecast: The master's forecast, or None if the service does not run on that node.
    Returns:
        The forecast extended by quorum and data loss, or None if the service is not affected.
    """
    status, name = await _status(call, service), call.core.node_name
    if said is None:
        if not status.holder or all(seat.node != dead or seat.role == "former" for seat in status.seats):
            return None
        lacks = _lacks(status, dead)
        staying = () if lacks else (name(status.holder),)
        return types.ForecastReport(
            call.core.shown_name(service), staying, lacks=lacks, data="" if lacks else "none"
        )
    if lacks := _lacks(status, dead) or said.lacks:
        return types.ForecastReport(said.service, lacks=lacks)
    heirs = _heirs(status, dead)
    late = "replication_lag" if min(seat.behind_s for seat in heirs) > MOMENT_S else "last_writes"
    takers = tuple(name(seat.node) for seat in heirs if name(seat.node) in said.takers)
    return replace(said, takers=takers or said.takers, data="none" if status.writes == "consistent" else late)


def _cut_report(cut: Cut, number: int) -> types.CutReport:
    note = cut.note
    since = max(0, number - note.position.number)
    return types.CutReport(cut.name, note.at_s, note.occasion, note.version, cut.named.size_bytes, since)


@routes.get("trash")
async def _bin(call: Call[None]) -> tuple[types.BinnedReport, ...]:
    """List the removed services whose volumes are still in the trash. Activating one restores it."""
    core = call.core
    binned = sorted((one for one in core.catalogue.services() if one.binned_ms), key=core.shown_name)
    return tuple(
        types.BinnedReport(core.shown_name(one), core.member_name(one.owner), erased_at_s(one))
        for one in binned
    )


# -- restore and rollback
# -------------------------------------------------------------------------------------


async def cut_before(call: Call[Any], service: Service, occasion: Occasion) -> tuple[str, str]:
    """Try to take a snapshot of the service's volume before an update, restore or import.

    A failure yields a warning instead of an error, so that a broken service can still be repaired.

    Returns:
        `(snapshot name, "")` on success, `("", warning)` on failure, or `("", "")` if the volume is empty.
    """
    try:
        status = await _status(call, service)
        if all(seat.contents for seat in status.seats) and not (_having(status) or status.confirmed.number):
            return "", ""
        errand = Errand(service.id, "cut", occasion=occasion, version=service.specification.version)
        return (await call.node.historian.send(_newest(service, status), errand)).name, ""
    except CollaError as error:
        return "", f"Could not take a snapshot of the volume before the change. {error}"


@routes.post("services/{name}/snapshots", "busy", *_READING, *WRITE_ERRORS)
async def _create_snapshot(call: Call[None]) -> types.SnapshotCreatedResponse:
    """Create a snapshot of the volume of a service."""
    service = _own(call)
    node = _newest(service, await _status(call, service))
    request = Errand(service.id, "cut", occasion="manual", version=service.specification.version)
    response = await call.node.historian.send(node, request)
    return types.SnapshotCreatedResponse(call.core.shown_name(service), response.name)


async def _holder(call: Call[Any], service: Service) -> NodeId:
    until_s = time.monotonic() + PEN_WAIT_S
    while not (status := await _status(call, service)).holder or status.trouble:
        if time.monotonic() > until_s:
            text = f"The volume of {service.name} is not writable: {status.trouble or 'no primary has been elected'}."
            raise CollaError(
                "no_primary",
                text,
                f"Run `colla volume inspect {service.name}` or `colla why {service.name}` for details.",
            )
        await asyncio.sleep(PEN_LOOK_S)
    return status.holder


async def _replace(call: Call[Any], service: Service, source: Found | Tree) -> str:
    """Replace the volume's contents and return the name of the branch that preserves the old ones.

    The service then restarts with the specification version that this node knows.
    """
    historian, holder = call.node.historian, await _holder(call, service)
    version = (call.core.catalogue.service(service.id) or service).specification.version
    errand = Errand(service.id, "replace", version=version)
    if not isinstance(source, Found):
        reply = await historian.send(holder, errand, source)
    elif source.cut or source.node == holder:
        reply = await historian.send(holder, replace(errand, state=source.name))
    else:
        reply = await historian.send(holder, errand, historian.read(source.node, service.id, source.name))
    return reply.name


@routes.post("services/{name}/volume/restore", *_REPLACING)
async def _restore(call: Call[types.RestoreRequest]) -> types.RestoredAnswer:
    """Restore a volume from a snapshot or branch. The current contents are preserved."""
    service = _own(call)
    found = await _find(call, service, call.body.state)
    secrets: dict[str, str] = {}
    if found.cut and found.cut.note.occasion == "import":
        secrets, missing = await _secrets(call, service, found.cut)
        _check_readable(missing)
    return await _restored(call, service, found, secrets)


@routes.post("services/{name}/volume/import", "bad_archive", "too_large", *_REPLACING)
async def _import(call: Call[types.ImportRequest]) -> types.RestoredAnswer:
    """Restore a volume and its secrets from a local tar archive. The current contents are preserved."""
    from colla.node.history.archive import Archive

    service = _own(call)
    keeps, owners = _keeps(service), service.specification.environment != "process"
    archive = await asyncio.to_thread(Archive, absolute(call.body.path), keeps.folders, owners=owners)
    with contextlib.closing(archive):
        if archive.size_bytes > keeps.bytes_max:
            text = f"The archive holds {archive.size_bytes} bytes, but the volume of {service.name} is limited to {keeps.bytes_max} bytes."
            raise CollaError(
                "too_large", text, "Increase `size` under [volume] in its colla.toml and deploy again."
            )
        return await _restored(call, service, archive.tree(), archive.secrets)


def _check_readable(missing: tuple[str, ...]) -> None:
    if missing:
        text = f"This node cannot decrypt these secrets, which belong with the data: {', '.join(missing)}."
        raise CollaError("not_allowed", text, "Run the command on the owner's node where the secrets were set.")


async def _restored(
    call: Call[Any], service: Service, source: Found | Tree, secrets: Mapping[str, str]
) -> types.RestoredAnswer:
    await _holder(call, service)
    present, missing = await _secrets(call, service, None)
    other = {name: value for name, value in secrets.items() if present.get(name) != value}
    _check_readable(tuple(name for name in missing if name in other))
    cut, warning = await cut_before(call, service, "import" if other else "restore")
    if other and warning:
        raise CollaError("not_ready", f"Nothing was changed, because the restore could not have been undone. {warning}")
    await _set_secrets(call, service, other)
    try:
        former = await _replace(call, service, source)
    except CollaError:
        await _set_secrets(call, service, {name: present[name] for name in other if name in present})
        raise
    return types.RestoredAnswer(
        call.core.shown_name(service), cut if other else former, tuple(sorted(other)), warning
    )


def _before_update(call: Call[Any], service: Service) -> Cut | None:
    before = call.core.catalogue.before(service.id)
    updates = (cut for cut in call.node.historian.cuts(service.id) if cut.note.occasion == "update")
    return next((cut for cut in updates if before and cut.note.version == before.version), None)


@routes.post("services/{name}/rollback", "no_version", "no_snapshot", "not_owner", *_REPLACING)
async def _rollback(call: Call[types.RollbackRequest]) -> types.RolledBackAnswer:
    """Roll a service back to the version before its last update, optionally with its volume."""
    core, service = call.core, _own(call) if call.body.data else call.service()
    core.catalogue.changeable(service.id, core.setting.member())
    name, before = core.shown_name(service), core.catalogue.before(service.id)
    if before is None:
        raise CollaError("no_version", f"{name} has no previous version to roll back to.", "Deploy the version that you want.")
    cut = _before_update(call, service) if call.body.data else None
    if call.body.data:
        if cut is None:
            hint = f"Roll back without `--with-volume`, then choose a snapshot from `colla snapshot ls {name}`."
            raise CollaError(
                "no_snapshot", f"{name} has no snapshot from just before its last update.", hint
            )
        await call.node.historian.index(cut)
        await _holder(call, service)
    _, warning = await cut_before(call, service, "update") if service.specification.keeps else ("", "")
    # Roll back the program first. The newer version must never see the older data, which it would migrate
    # again.
    await call.ask(ModifyService(service.id, with_program(call.service().specification, before)))
    if cut is None:
        return types.RolledBackAnswer(name, before.version, warning=warning)
    try:
        former = await _replace(call, service, Found(core.identity.node, cut.name, cut))
    except CollaError as error:
        hint = f"To retry, run `colla snapshot restore {name} --at {cut.name}`."
        raise CollaError(error.code, f"The version was rolled back, but the volume was not restored. {error}", hint) from None
    return types.RolledBackAnswer(name, before.version, former, warning)


# -- export, clone, removal and failover
# ----------------------------------------------------------------------


@routes.post("services/{name}/volume/export", "target_exists", "directory_missing", "disk_full", *_READING)
async def _export(call: Call[types.ExportRequest]) -> types.ExportedAnswer:
    """Export a volume and the service's secrets to an unencrypted tar archive on this node."""
    from colla.node.history.archive import write_archive

    service, target = _own(call), absolute(call.body.path)
    found = await _find(call, service, call.body.state)
    secrets, missing = await _secrets(call, service, found.cut)
    files, size_bytes = await write_archive(
        target, call.node.historian.read(found.node, service.id, found.name), secrets, _keeps(service).folders
    )
    return types.ExportedAnswer(str(target), files, size_bytes, tuple(secrets), missing)


@routes.post("services/{name}/volume/clone", "name_taken", "bad_name", *_REPLACING)
async def _open(call: Call[types.OpenRequest]) -> types.WrittenAnswer:
    """Run a snapshot or branch as a separate, private service without outbound access."""
    core, historian, service = call.core, call.node.historian, _own(call)
    found = await _find(call, service, call.body.state)
    secrets, missing = await _secrets(call, service, found.cut)
    _check_readable(missing)
    names = (
        f"{service.name[:NAME_STEM_MAX].rstrip('-')}-old{n if n > 1 else ''}" for n in itertools.count(1)
    )
    name = call.body.name or next(one for one in names if core.catalogue.by_name(one) is None)
    program, before, keeps = service.specification, core.catalogue.before(service.id), _keeps(service)
    if found.cut and before and found.cut.note.version <= before.version:
        program = with_program(program, before)
    alone = Keeps(keeps.folders, "available", 1, keeps.ignore, keeps.bytes_max)
    # Isolate the clone. Otherwise it could resend old mail or write to the services that the original uses.
    program = replace(program, name=name, keeps=alone, public=False, domains=(), uses=(), used_by=())
    written: Written = await call.ask(CreateService(program, 1, False))
    beside = Service(written.service, program, False, 1)
    try:
        await _set_secrets(call, beside, (await _secrets(call, service, None))[0] | secrets)
        await _replace(call, beside, historian.read(found.node, service.id, found.name))
        await call.ask(SetActive(beside.id, True))
    except CollaError:
        await call.ask(EliminateService(beside.id))
        raise
    return types.WrittenAnswer(beside.id.hex(), name, written.copies, created=True)


@routes.delete("services/{name}/snapshots/{id}", *_READING, *WRITE_ERRORS)
async def _drop(call: Call[None]) -> types.Done:
    """Delete a snapshot or branch permanently."""
    service = _own(call)
    found = await _find(call, service, call.path["id"])
    if found.cut:
        await call.node.files.remove(found.cut.named.path, replace=True)
    elif branch := _branches(await _status(call, service)).get(found.name):
        for node in branch[0]:
            await call.node.historian.send(node, Errand(service.id, "drop", found.name))
    return types.Done()


@routes.post(
    "services/{name}/volume/failover",
    "not_found",
    "no_volume",
    "not_owner",
    "failover_not_needed",
    *WRITE_ERRORS,
)
async def _take_over(call: Call[types.TakeOverRequest]) -> types.WrittenAnswer:
    """Force a failover to the given node, without waiting for the offline volume replicas."""
    core, service, node = call.core, call.service(), call.computer(call.body.computer)
    _keeps(service)
    core.catalogue.changeable(service.id, core.setting.member())
    status, name = await _status(call, service), core.shown_name(service)
    if status.holder and not status.trouble:
        text = f"{name} needs no failover: its primary on {core.node_name(status.holder)} is healthy."
        raise CollaError("failover_not_needed", text, "To move the service, run `colla node drain` on that node.")
    if node not in core.setting.executors_for(service.id):
        text = f"{core.node_name(node)} is offline or is not allowed to run {name}."
        raise CollaError("not_found", text, f"Run `colla volume inspect {name}` to see which nodes have its volume.")
    written: Written = await call.ask(TakeOver(service.id, node))
    return types.WrittenAnswer(service.id.hex(), name, written.copies)
