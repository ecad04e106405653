"""API routes for named objects (the group's shared files) and their transfers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from colla.client import types
from colla.core.objects.names import NOTHING, Entry, Version, is_history, service_of
from colla.core.services.catalogue import may_change
from colla.model.errors import CollaError
from colla.model.ids import ObjectId
from colla.node.api.routes import WRITE_ERRORS, Call, Routes, object_id
from colla.node.files import GetOrder, PutOrder, Transfer, is_left_out

routes = Routes()


@routes.post("objects", "not_found", "disk_full", "name_taken", "not_allowed", *WRITE_ERRORS)
async def _put(call: Call[types.PutRequest]) -> types.PutAnswer:
    """Store a local file or directory as an object, with copies on repository agents."""
    body = call.body
    _spare_services(call, body.name)
    order = PutOrder(
        absolute(body.path),
        body.name,
        body.sealed_for if body.sealed else None,
        body.replace,
        _expected(body.expected),
        # A service's upload skips files that are not part of the service. A named object is stored in full.
        None if body.name else is_left_out,
        body.transfer,
    )
    if body.sealed and not body.name:
        raise CollaError("bad_request", "Only named objects can be encrypted, because executors must be able to read a service's files.")
    done = await call.node.files.put(order)
    return types.PutAnswer(
        done.stored.object.hex(),
        done.stored.content_bytes,
        done.placed.copies,
        done.placed.wanted,
        done.placed.reasons,
        body.name,
        done.stored.files,
        done.records,
    )


@routes.post("objects/get", "not_found", "object_lost", "disk_full")
async def _get(call: Call[types.GetRequest]) -> types.GetAnswer:
    """Download a named object to a local file or directory."""
    body = call.body
    target = absolute(body.target)
    wanted = object_id(body.object) if body.object else NOTHING
    version = await call.node.files.get(GetOrder(body.name, target, wanted, body.replace, body.transfer))
    assert version.named is not None
    return types.GetAnswer(
        body.name,
        version.object.hex(),
        str(target),
        version.named.size_bytes,
        version.named.files,
        version.named.folder,
        call.core.member_name(version.member),
        version.written_s,
    )


@routes.get("objects")
async def _list(call: Call[types.ListRequest]) -> tuple[types.ObjectReport, ...]:
    """List named objects with their owner, size, number of copies and modification time."""
    body = call.body
    entries: list[Entry] = []
    for entry in call.core.names.entries(body.prefix):
        if entry.path > body.after and not is_history(entry.path):
            entries.append(entry)
        if len(entries) >= body.limit:
            break
    shown = [(entry, version) for entry in entries if (version := _shown(entry)) is not None]
    counted = await call.node.files.count([version.object for _, version in shown])
    return tuple(_report(call, entry, version, counted) for entry, version in shown)


def _shown(entry: Entry) -> Version | None:
    """Return the version to list: the current one or, if that is a removal, a conflicting write."""
    return next((one for one in (entry.current, *entry.conflicts) if one.named is not None), None)


def _report(
    call: Call[Any], entry: Entry, version: Version, counted: dict[ObjectId, Any]
) -> types.ObjectReport:
    named = version.named
    assert named is not None
    repositories = call.core.setting.repositories_for(version.object)
    holders = counted.get(version.object, ())
    sealing = named.sealing
    return types.ObjectReport(
        name=entry.path,
        object=version.object.hex(),
        size_bytes=named.size_bytes,
        files=named.files,
        folder=named.folder,
        owner=call.core.member_name(version.member),
        written_s=version.written_s,
        copies=sum(node in repositories for node in holders),
        wanted=min(call.core.config.copies.copies, len(repositories)),
        sealed=sealing is not None or named.under is not None,
        sealed_for=tuple(call.core.member_name(one) for one in sealing.members)
        if sealing is not None
        else (),
        readable=call.node.files.readable(version),
        conflicts=len(entry.conflicts),
    )


@routes.get("objects/versions", "not_found")
async def _versions(call: Call[types.VersionsRequest]) -> tuple[types.VersionReport, ...]:
    """List all versions of a name: the current one, conflicting ones, and earlier ones from other nodes."""
    entry = call.node.files.entry(call.body.name)
    standings = [
        ("current", entry.current),
        *(("conflict", version) for version in entry.conflicts),
        *(("earlier", version) for version in entry.earlier),
    ]
    counted = await call.node.files.count([one.object for _, one in standings if one.named is not None])
    reports = []
    for standing, version in standings:
        report = types.VersionReport(
            standing=standing,
            object=version.object.hex(),
            owner=call.core.member_name(version.member),
            computer=call.core.node_name(version.node),
            written_s=version.written_s,
        )
        if (named := version.named) is not None:
            report = msgspec.structs.replace(
                report,
                size_bytes=named.size_bytes,
                files=named.files,
                folder=named.folder,
                sealed=named.sealing is not None or named.under is not None,
                readable=call.node.files.readable(version),
                copies=len(counted.get(version.object, ())),
            )
        reports.append(report)
    return tuple(reports)


@routes.delete("objects", "not_found", "name_taken", "not_allowed", *WRITE_ERRORS)
async def _remove(call: Call[types.RemoveRequest]) -> types.NamedAnswer:
    """Remove a name. The object is garbage-collected when nothing else references it."""
    body = call.body
    _spare_services(call, body.name)
    done = await call.node.files.remove(body.name, replace=body.replace, expected=_expected(body.expected))
    return types.NamedAnswer(done.path, done.copies)


@routes.post("objects/share", "not_found", *WRITE_ERRORS)
async def _share(call: Call[types.ShareRequest]) -> types.NamedAnswer:
    """Give additional members access to an encrypted object."""
    done = await call.node.files.share(call.body.name, call.body.members)
    return types.NamedAnswer(done.path, done.copies)


@routes.post("objects/check")
async def _check(call: Call[types.CheckRequest]) -> types.CheckAnswer:
    """Verify all objects and replica files on this node, and repair corruption from other nodes."""
    checked = await call.node.files.check(call.body.transfer)
    served = await call.node.damages.verify_served(call.node.replicas)
    return types.CheckAnswer(checked.chunks, checked.size, checked.damaged + served)


@routes.get("transfers")
async def _transfers(call: Call[None]) -> tuple[types.TransferReport, ...]:
    """List the uploads, downloads and checks in progress on this node."""
    running = call.node.files.transfers.running()
    return tuple(_transfer(call, one, name) for one in running for name in (one.id, *one.also))


def _transfer(call: Call[Any], transfer: Transfer, name: str) -> types.TransferReport:
    report = types.TransferReport(
        name, transfer.kind, transfer.name, transfer.phase, transfer.done_bytes, transfer.total_bytes
    )
    placing = call.core.objects.progress(transfer.object) if transfer.object else None
    if placing is None:
        return report
    return msgspec.structs.replace(
        report,
        done_bytes=placing.kept * placing.size_bytes + sum(placing.done_bytes),
        total_bytes=placing.wanted * placing.size_bytes,
        copies=placing.kept,
        wanted=placing.wanted,
    )


@routes.delete("transfers/{id}", "not_found")
async def _stop_transfer(call: Call[None]) -> dict[str, str]:
    """Cancel a transfer. Repeating the original request resumes it."""
    await call.node.files.transfers.stop(call.path["id"])
    return {}


def _spare_services(call: Call[Any], name: str) -> None:
    """Raise `not_allowed` if `name` is a service's key and the caller may not modify that service."""
    core, service = call.core, service_of(name)
    known = core.catalogue.service(service) if service is not None else None
    if known and not may_change(core.membership, core.setting.member(), known.owner, *known.delegates):
        raise CollaError("not_allowed", f"{name!r} belongs to the service {known.name}, which you may not modify.", "Ask the service's owner.")


def absolute(text: str) -> Path:
    """Convert a local path from a request into a `Path`.

    Raises:
        CollaError: `bad_request` if the path is relative or contains a NUL character.
    """
    path = Path(text)
    if not path.is_absolute() or "\0" in text:
        raise CollaError("bad_request", "The path must be absolute, because the node has a different working directory.")
    return path


def _expected(text: str | None) -> ObjectId | None:
    return None if text is None else object_id(text) if text else NOTHING
