"""API routes that restore a snapshot: in place, as a clone, or in place of a lost service (decision 0156).

Invariants:
- Unless the person has named it, another member's node supplies nothing but the data of a volume that it
  stores now. A program that it invented would get the real secrets.
- A restore in place never changes who may run and reach the service.
"""

from dataclasses import dataclass
from typing import Literal

from msgspec.structs import replace

from colla.api.snapshots import RestorePlan, SnapshotRestoreRequest
from colla.api.volumes import VolumeRestoreResponse
from colla.core.node import Core
from colla.core.objects.names import ObjectNameBody, normalize_path, service_directory
from colla.core.objects.requests import NameObject, PlaceObject
from colla.core.objects.service_keys import open_content_key
from colla.core.services.catalog import with_program
from colla.core.services.requests import SetActive, SetSecrets, UpdateService
from colla.model import finding_kinds as kinds
from colla.model.encrypted_variables import list_tags
from colla.model.errors import CollaError
from colla.model.findings import Finding, warn_about_service
from colla.model.home_directory import has_managed_home, with_managed_home
from colla.model.ids import NodeId, ServiceId, check_name
from colla.model.object_scope import SHARED
from colla.model.own_login import require_setup, warn_about_setup
from colla.model.service import AppOrigin, SecretText, Service, SignedSpecification
from colla.model.service_ports import keep_opened_ports
from colla.model.service_settings import ACCESS_SETTINGS, AUDIENCE, ServiceSettings
from colla.node.api.backups import adapt_specification, create_restored_service
from colla.node.api.key_values import make_undecryptable_error, warn_about_added_keys
from colla.node.api.routes import ApiCall, ApiContext, RouteTable
from colla.node.api.snapshots import find_restorable_service, find_row, find_storing_nodes, resolve_holder
from colla.node.api.unfinished_restores import discard_unfinished, is_name_free
from colla.node.api.unpersisted import list_unpersisted_data
from colla.node.api.unrunnable import (
    describe_current_program,
    describe_unrunnable,
    is_unrunnable,
    warn_about_unrunnable,
)
from colla.node.api.volumes import (
    RESTORE_ERRORS,
    VolumeSource,
    check_readable,
    check_restore_space,
    choose_clone_name,
    create_clone,
    isolate_clone,
    read_secrets,
    restore_from,
    wait_for_primary,
)
from colla.node.backups.backup_tree import BackupManifest
from colla.node.objects.key_values import KEY_WRITERS, format_keys
from colla.node.objects.service import PLACE_TIMEOUT_S, no_capacity_error
from colla.node.snapshots.held import may_restore
from colla.node.snapshots.timeline import NodeReport, TimelineRow
from colla.tasks import run_all
from colla.volumes.replica.snapshot_entries import ServiceDefinition

routes = RouteTable()
_ERRORS = ("choose_node", "not_owner", "name_taken", "bad_name", "too_large", "fetch_failed", *RESTORE_ERRORS)


@dataclass
class PreparedRestore:
    """A snapshot that may be restored, as the node `holder` describes it.

    Attributes:
        service: The existing service, or None if it is lost.
        secrets: The values of the snapshot's secrets that this node can decrypt.
        program_problem: Why the snapshot's program cannot be restored, as a sentence, or empty.
        stop_cause: Why the restored service stays stopped, as a sentence, or empty.
        current_program: See `RestorePlan`.
    """

    row: TimelineRow
    holder: NodeReport
    service: Service | None
    definition: ServiceDefinition
    secrets: dict[str, str]
    program_problem: str = ""
    stop_cause: str = ""
    current_program: str = ""

    @property
    def size_bytes(self) -> int:
        """The size of the snapshot's data."""
        return self.row.get_size_bytes(self.holder)


@routes.post("snapshots/{id}/restore-plan", *_ERRORS, dashboard="write")
async def _plan_restore(call: ApiCall[SnapshotRestoreRequest]) -> RestorePlan:
    """Say what the restore of a snapshot would change, and which node would supply it."""
    prepared = await _prepare(call)
    plan = _make_plan(call, prepared)
    if prepared.service is None or plan.action != "in_place":
        return plan
    found = await list_unpersisted_data(call, prepared.service)
    lost = (warn_about_service(plan.service, kinds.UNPERSISTED_WRITE, data.warning) for data in found[:1])
    return replace(plan, findings=(*plan.findings, *lost))


@routes.post("snapshots/{id}/restore", *_ERRORS, dashboard="write")
async def _restore(call: ApiCall[SnapshotRestoreRequest]) -> VolumeRestoreResponse:
    """Bring back a service's data, program, secrets and keys, in place or as a new service."""
    prepared = await _prepare(call)
    plan = _make_plan(call, prepared)
    service = prepared.service
    program = prepared.definition.specification
    with call.node.objects.pinned(program.object):
        if service is None:
            outcome = await _recreate(call, prepared, plan.service)
        elif plan.action == "clone":
            outcome = await _clone(call, prepared, service, plan.service)
        else:
            if not prepared.program_problem and service.specification.object != program.object:
                placing = PlaceObject(program.object, program.object_bytes, scope=service.id)
                await call.node.core_client.submit(placing, PLACE_TIMEOUT_S)
            outcome = await _restore_in_place(call, prepared, service)
    return replace(outcome, findings=(*plan.findings, *outcome.findings))


async def _prepare(call: ApiCall[SnapshotRestoreRequest]) -> PreparedRestore:
    """Choose the node, check the caller's rights and the node's trust, and fetch the program."""
    core = call.core
    row = await find_row(call, call.body.service_id, call.path["id"])
    storing = await find_storing_nodes(call, row)
    holder = row.choose_holder(resolve_holder(call, call.body.node), storing)
    definition, secrets = await call.node.snapshots.load_definition(holder.node, row.ref)
    specification = definition.specification
    service = find_restorable_service(
        core, row.ref.service, definition.owner, specification.volume is not None
    )
    if service is not None:
        core.catalog.check_known(service, core.context.require_member())
        definition = replace(
            definition, specification=core.services.keyring.reveal_variables(service.id, specification)
        )
    elif not may_restore(core, core.identity.node, row.ref.service, definition.owner):
        hint = f"To save its data, run `colla volume export {specification.name}@{row.short_id}`."
        raise CollaError(
            "not_owner", f"Only {core.member_name(definition.owner)} can restore this snapshot.", hint
        )
    prepared = PreparedRestore(row, holder, service, definition, secrets)
    is_trusted = holder.is_own or call.body.node
    if not is_trusted and (
        service is None or holder.node not in storing or _list_changes(core, prepared, service)
    ):
        raise row.make_choice_error()
    _check_runnable(call, prepared)
    if service is None or _build_update(core, prepared, service):
        await _fetch_program(call, prepared)
    return prepared


def _check_runnable(call: ApiCall[SnapshotRestoreRequest], prepared: PreparedRestore) -> None:
    """Note what happens if no node can run the program. The current one may be an attacker's."""
    service = prepared.service
    program = prepared.definition.specification
    if service is not None:
        program = with_program(service.specification, program)
    if not is_unrunnable(call.core, program):
        return
    cause = describe_unrunnable(f"snapshot {prepared.row.short_id}", program)
    if service is not None and not is_unrunnable(call.core, service.specification):
        prepared.current_program = (
            f"{describe_current_program(call.core, service)} "
            "Keep it only if you trust that version, because it gets the restored data and secrets."
        )
    if prepared.current_program and call.body.keep_program:
        prepared.program_problem = cause
    else:
        prepared.stop_cause = cause


async def _fetch_program(call: ApiContext, prepared: PreparedRestore) -> None:
    """Fetch the program. If it is unusable, note that, or raise if the data alone are of no use."""
    specification = prepared.definition.specification
    snapshot_id = prepared.row.short_id
    if list_tags(specification):
        text = f"This node cannot decrypt the variables in snapshot {snapshot_id}."
        problem = CollaError("not_allowed", text, "Choose another node with --node.")
    else:
        try:
            await call.node.files.ensure_local(
                specification.object, prepared.row.ref.service, prepared.holder.node
            )
            return
        except CollaError as error:
            if error.code != "object_lost":
                raise
        hint = (
            "Choose a protected snapshot. To add the data of this one, save them with "
            f"`colla volume export {specification.name}@{snapshot_id}`, and restore that archive."
        )
        problem = CollaError(
            "object_lost", f"No online node has the program of snapshot {snapshot_id}.", hint
        )
    if prepared.service is None or specification.volume is None:
        raise problem
    prepared.program_problem = problem.message


def _make_plan(call: ApiCall[SnapshotRestoreRequest], prepared: PreparedRestore) -> RestorePlan:
    core = call.core
    service = prepared.service
    holder = prepared.holder
    name = core.display_name(service) if service else prepared.definition.specification.name
    findings = []
    if prepared.program_problem:
        text = f"{prepared.program_problem} Its data are restored under the current program."
        findings.append(warn_about_service(name, kinds.PROGRAM_KEPT, text))
    action: Literal["in_place", "clone", "recreate"]
    if service is not None and not (call.body.clone or call.body.name):
        action = "in_place"
        findings += _warn_about_kept_settings(name, service, prepared)
        findings += _warn_about_secrets(name, service, prepared)
        changes = _list_changes(core, prepared, service)
    else:
        action = "clone" if service or call.body.clone else "recreate"
        changes = ()
        if not is_name_free(core, name, prepared.row.short_id):
            name = choose_clone_name(core, service.name if service else name, prepared.row.short_id)
        name = call.body.name or name
        check_name("service", name)
    if prepared.stop_cause:
        findings.append(warn_about_unrunnable(name, prepared.stop_cause, prepared.definition.origins))
    return RestorePlan(
        name, action, holder.name, holder.is_own, changes, tuple(findings), prepared.current_program
    )


def _list_changes(core: Core, prepared: PreparedRestore, service: Service) -> tuple[str, ...]:
    """Describe everything but the volume's data that a restore would take from the snapshot."""
    definition = prepared.definition
    changes = []
    if _build_update(core, prepared, service):
        changes.append(f"the program with its settings (to version {definition.specification.version})")
    changes += [f"the secret {name}" for name in _find_changed_secrets(core, prepared, service)]
    if keys := [entry.path for entry in _list_changed_keys(core, service.id, definition)]:
        changes.append(f"the key-value store ({format_keys(keys)})")
    return tuple(changes)


def _build_update(core: Core, prepared: PreparedRestore, service: Service) -> ServiceSettings | None:
    """Return the service's settings with the snapshot's program, or None if they stay as they are."""
    if prepared.program_problem:
        return None
    definition = prepared.definition
    current = core.services.keyring.reveal_variables(service.id, service.specification)
    before = replace(ServiceSettings.from_service(service), specification=current)
    specification = keep_opened_ports(with_program(current, definition.specification), current)
    after = replace(before, specification=_with_replicated_paths(specification, definition))
    if specification.volume is None:
        after = replace(after, replicas=definition.replicas)
    if replace(after, specification=replace(after.specification, signatures=current.signatures)) == before:
        return None
    origins = with_managed_home(after.origins, has_managed_home(definition.origins))
    if origins.app and (definition.origins.app or specification.object != current.object):
        origins = replace(origins, app=_recall_app(origins.app, definition.origins.app))
    after = replace(after, origins=origins)
    if definition.specification.setup_marker != current.setup_marker:
        # That program starts on the current data, which has the marker, but may have no accounts for it.
        closed = replace(after.specification, own_login=require_setup(current.own_login))
        after = replace(after, specification=closed)
    return after


def _recall_app(installed: AppOrigin, saved: AppOrigin | None) -> AppOrigin:
    """Return the version of the installed app that a snapshot has. An unknown one counts as outdated.

    A snapshot never chooses another app or catalog, whose upgrade would receive the service's secrets.
    """
    is_same_app = saved is not None and (saved.name, saved.catalog) == (installed.name, installed.catalog)
    return saved if saved and is_same_app else AppOrigin(installed.name, installed.catalog)


def _find_changed_secrets(core: Core, prepared: PreparedRestore, service: Service) -> dict[str, str]:
    current, _ = read_secrets(core, service)
    replaced = [secret.name for secret in prepared.definition.secrets if secret not in service.secrets]
    return {
        name: value
        for name, value in prepared.secrets.items()
        if name in replaced and current.get(name) != value
    }


def _list_changed_keys(core: Core, service: ServiceId, definition: ServiceDefinition) -> list[ObjectNameBody]:
    directory = service_directory(service)
    current = {
        binding.path.removeprefix(directory): (binding.object, binding.service_key)
        for binding in core.objects.names.list_key_values(service)
    }
    entries = definition.key_values.entries
    return [entry for entry in entries if current.get(entry.path) != (entry.object, entry.service_key)]


def _with_replicated_paths(
    specification: SignedSpecification, definition: ServiceDefinition
) -> SignedSpecification:
    """Return `specification` with a volume that replicates and holds all that it did in `definition`."""
    volume = specification.volume
    earlier = definition.specification.volume
    if volume is None or earlier is None:
        return specification
    volume = replace(
        volume,
        paths=earlier.paths,
        exclude=earlier.exclude,
        imports=earlier.imports,
        max_size_bytes=max(volume.max_size_bytes, earlier.max_size_bytes),
    )
    return replace(specification, volume=volume)


async def _restore_in_place(
    call: ApiCall[SnapshotRestoreRequest], prepared: PreparedRestore, service: Service
) -> VolumeRestoreResponse:
    core = call.core
    name = core.display_name(service)
    secrets = _find_changed_secrets(core, prepared, service)
    planned = _build_update(core, prepared, service)
    authors = prepared.definition.specification.authors

    async def update(texts: tuple[tuple[str, SecretText], ...] = ()) -> None:
        if prepared.stop_cause:
            await call.submit(SetActive(service.id, False))
        latest = core.catalog.service(service.id) or service  # It may have been restricted meanwhile.
        if settings := _build_update(core, prepared, latest):
            await call.submit(
                UpdateService(service.id, settings, secrets=texts, release="skip", restored=authors)
            )
        elif texts:
            await call.submit(SetSecrets(service.id, texts, restored=authors))

    if service.specification.volume is None:
        await update(tuple((secret, SecretText(value)) for secret, value in secrets.items()))
        outcome = VolumeRestoreResponse(name, "", tuple(secrets))
    else:
        try:
            await wait_for_primary(call, service)
        except CollaError as error:
            reference = f"{name}@{prepared.row.short_id}"
            hint = f"To run that state as a second service, run `colla restore {reference} --clone`."
            raise CollaError(error.code, error.message, hint) from None
        source = VolumeSource(prepared.holder.node, prepared.row.ref)
        source = await check_restore_space(
            call, service, source, prepared.size_bytes, is_chosen=bool(call.body.node)
        )
        has_update = planned or prepared.stop_cause
        outcome = await restore_from(
            call, service, source, prepared.size_bytes, secrets, update if has_update else None, authors
        )
    key_count, findings = await _restore_key_values(call, prepared, service.id, name)
    if planned and planned.specification.own_login != service.specification.own_login:
        findings += (warn_about_setup(name),)
    # Only an activation ends a removal. It must not start a current program that nobody has agreed to.
    if service.trashed_ms and not (prepared.stop_cause and prepared.program_problem):
        await call.submit(SetActive(service.id, True))
        if prepared.stop_cause:
            await call.submit(SetActive(service.id, False))
    return replace(outcome, findings=(*outcome.findings, *findings), key_count=key_count)


async def _clone(
    call: ApiCall[SnapshotRestoreRequest], prepared: PreparedRestore, service: Service, name: str
) -> VolumeRestoreResponse:
    current, _ = read_secrets(call.core, service)
    if settings := _build_update(call.core, prepared, service):
        specification = settings.specification
    else:
        specification = call.core.services.keyring.require_variables(service.id, service.specification)
    earlier = prepared.definition.secrets
    unchanged = [secret.name for secret in earlier if secret in service.secrets]
    check_readable(
        tuple(
            secret.name
            for secret in earlier
            if secret.name not in prepared.secrets
            and not (secret.name in unchanged and secret.name in current)
        )
    )
    if not prepared.program_problem:
        # An attacker may have added the others.
        current = {
            key: value for key, value in current.items() if key in (*unchanged, *specification.secrets)
        }
    secrets = current | prepared.secrets
    tree = call.node.snapshots.read(prepared.holder.node, prepared.row.ref)
    # The clone can have the program and the secrets of either version.
    earlier_authors = prepared.definition.specification.authors
    authors = [author for author in earlier_authors if settings or author.role == "secret"]
    for author in service.specification.authors:
        if current.keys() - prepared.secrets.keys() if author.role == "secret" else not settings:
            authors.append(author)
    specification = replace(specification, name=name, authors=tuple(authors))
    source = prepared.row.short_id
    origins = (settings or service).origins
    written = await create_clone(
        call, service.id, specification, origins, source, secrets, tree, prepared.size_bytes
    )
    clone = written.service
    key_count, findings = await _restore_key_values(call, prepared, clone, name)
    await call.submit(SetActive(clone, not prepared.stop_cause, ends_restore=True))
    return VolumeRestoreResponse(name, "", tuple(sorted(secrets)), tuple(findings), key_count)


async def _recreate(
    call: ApiCall[SnapshotRestoreRequest], prepared: PreparedRestore, name: str
) -> VolumeRestoreResponse:
    definition = prepared.definition
    secrets = prepared.secrets
    ref = prepared.row.ref
    missing = tuple(secret.name for secret in definition.secrets if secret.name not in secrets)
    manifest = BackupManifest(
        ref.service.hex(), definition.specification, definition.origins, secrets, missing
    )
    specification, findings = adapt_specification(call, manifest, name, prepared.size_bytes)
    if call.body.clone:
        specification = isolate_clone(specification)
    await discard_unfinished(call, name)  # It may hold the domains.
    if taken := [domain for domain in specification.domains if call.core.catalog.by_domain(domain)]:
        domains = tuple(domain for domain in specification.domains if domain not in taken)
        specification = replace(specification, domains=domains)
        text = f"Other services now hold these domains, so it is restored without them: {', '.join(taken)}."
        findings.append(warn_about_service(name, kinds.DOMAIN_TAKEN, text))
    tree = call.node.snapshots.read(prepared.holder.node, ref)
    service = await create_restored_service(
        call, specification, prepared.row.short_id, manifest, tree, prepared.size_bytes, definition.replicas
    )
    key_count, key_findings = await _restore_key_values(call, prepared, service, name)
    await call.submit(SetActive(service, not prepared.stop_cause, ends_restore=True))
    return VolumeRestoreResponse(name, "", tuple(sorted(secrets)), (*findings, *key_findings), key_count)


async def _restore_key_values(
    call: ApiCall[SnapshotRestoreRequest], prepared: PreparedRestore, service: ServiceId, name: str
) -> tuple[int, list[Finding]]:
    """Write a snapshot's keys to `service`. Return how many it got, and what still differs."""
    definition = prepared.definition
    node = prepared.holder.node
    state = definition.key_values
    changed = _list_changed_keys(call.core, service, definition)
    directory = service_directory(service)
    keys = await call.node.snapshots.collect_keys(node, prepared.row.ref, definition) if changed else {}
    remaining = iter(changed)
    errors: dict[str, CollaError] = {}

    async def write_remaining() -> None:
        for entry in remaining:
            try:
                binding = replace(entry, path=normalize_path(directory + entry.path))
                await _restore_value(call, service, node, binding, keys)
            except CollaError as error:
                errors[entry.path] = error

    await run_all(*(write_remaining() for _ in range(KEY_WRITERS)))
    findings = []
    if failed := sorted(errors):
        text = f"These keys were not restored: {format_keys(failed)}. {errors[failed[0]].message}"
        hint = "Try again, or try a protected snapshot or that of another node."
        findings.append(warn_about_service(name, kinds.KEYS_MISSING, text, hint=hint))
    if state.omitted_count:
        text = f"The snapshot had no room for {state.omitted_count} of the keys, which were not restored."
        findings.append(warn_about_service(name, kinds.KEYS_OMITTED, text))
    restored = [entry.path for entry in state.entries]
    findings += warn_about_added_keys(call, service, name, restored, "the snapshot")
    return len(state.entries) - len(errors), findings


async def _restore_value(
    call: ApiCall[SnapshotRestoreRequest],
    service: ServiceId,
    node: NodeId,
    binding: ObjectNameBody,
    service_keys: dict[bytes, bytes],
) -> None:
    content_key = open_content_key(binding, service_keys)
    if content_key is None:
        raise make_undecryptable_error()
    with call.node.objects.pinned(binding.object):
        await call.node.files.ensure_local(binding.object, SHARED, node)
        placed = await call.node.core_client.submit(
            PlaceObject(binding.object, binding.stored_bytes, service, SHARED), PLACE_TIMEOUT_S
        )
        if not placed.copies:
            raise no_capacity_error(placed)
        await call.submit(NameObject(binding, replace=True, content_key=SecretText(content_key.hex())))


def _warn_about_kept_settings(name: str, service: Service, prepared: PreparedRestore) -> list[Finding]:
    """Return warnings about what an attacker may have changed, and a restore in place leaves as it is."""
    definition = prepared.definition
    current = service.specification
    earlier = definition.specification
    settings = (AUDIENCE, *ACCESS_SETTINGS, "runs_on", "domains")
    changed = [setting for setting in settings if getattr(current, setting) != getattr(earlier, setting)]
    if service.delegates != definition.delegates:
        changed.append("delegates")
    if earlier.volume and earlier.volume.replicas != service.volume_replicas:
        changed.append("volume.replicas")
    findings = []
    if changed:
        text = f"These settings were changed after the snapshot, and stay so: {', '.join(changed)}."
        hint = f"Check them with `colla inspect {name}`."
        findings.append(warn_about_service(name, kinds.SETTINGS_KEPT, text, hint=hint))
    if not (service.active or service.trashed_ms or prepared.stop_cause):
        hint = f"Run `colla start {name}`."
        findings.append(warn_about_service(name, kinds.STILL_STOPPED, f"{name} is still stopped.", hint=hint))
    return findings


def _warn_about_secrets(name: str, service: Service, prepared: PreparedRestore) -> list[Finding]:
    earlier = prepared.definition.secrets
    findings = []
    changed = [secret.name for secret in earlier if secret not in service.secrets]
    if missing := [secret for secret in changed if secret not in prepared.secrets]:
        text = f"These secrets cannot be decrypted here, so they are not restored: {', '.join(missing)}."
        hint = "The owner can try another node with --node."
        findings.append(warn_about_service(name, kinds.SECRETS_MISSING, text, hint=hint))
    names = [secret.name for secret in earlier]
    if added := [secret.name for secret in service.secrets if secret.name not in names]:
        text = f"These secrets were added after the snapshot, and are still set: {', '.join(added)}."
        hint = f"Remove one that you do not know with `colla secret rm {name} NAME`."
        findings.append(warn_about_service(name, kinds.SECRETS_ADDED, text, hint=hint))
    return findings
