"""Enables, schedules and runs the local member's backups.

Invariants:
- A node backs up only what `may_back_up` permits, and only to a repository that its member chose. Another
  member's service needs a plan that names it, so no default and no transfer starts such backups.
- Only `enable` and `enable_all` create a repository. A run on a disk that is not mounted fails.
- A run counts as a backup only after restic has stored all files that the volume can supply. It has no
  problem only if it lacks none, and a check afterward found the whole repository intact, with every backup
  that the run before had left there.
"""

import asyncio
import contextlib
import logging
import os
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from colla.api.backups import HOSTED_RETENTION_DAYS, BackupInfo, BackupRunResponse, BackupScheduleInfo
from colla.core.contract.effects import LocalEvent
from colla.core.contract.events import BackupOutcomeReported, BackupScheduled
from colla.core.node import Core
from colla.core.services.backup_access import is_backup_member, list_backup_nodes
from colla.files.durable_files import translate_disk_errors
from colla.model import finding_kinds as kinds
from colla.model.compatibility import too_new_error
from colla.model.encryption import CONTENT_KEY_BYTES
from colla.model.errors import CollaError
from colla.model.finding_kinds import FindingKind
from colla.model.findings import Finding, Fix, FixAction, warn_about_service
from colla.model.ids import MemberId, NodeId, ServiceId
from colla.model.service import Service, check_complete
from colla.node.backups import schedule
from colla.node.backups.backup_tree import (
    KEY_VALUES,
    MEMBERS,
    PROGRAM,
    BackupManifest,
    remove_directory,
)
from colla.node.backups.committed_state import CommittedStateReader
from colla.node.backups.coordination import BackupCoordinator
from colla.node.backups.host_client import HOSTED_ADDRESS, HostedRepository, choose_host
from colla.node.backups.plan_store import BackupPlanStore
from colla.node.backups.restic import (
    ResticRepository,
    ResticSnapshot,
    ResticSummary,
    check_target,
    generate_backup_key,
)
from colla.node.backups.schedule import ALL_SERVICES, BackupPlan, BackupRunStatus, BackupTarget, RunStatuses
from colla.node.backups.sources import BackupSources
from colla.node.backups.verification import RepositoryHealth, select_subset, verify_repository
from colla.node.links.peer_rpc import PeerRpc
from colla.node.objects import ObjectStore
from colla.node.objects.key_values import save_current_key_values, uses_key_values
from colla.node.objects.service import ObjectService
from colla.node.runner import CoreClient, now
from colla.tasks import BackgroundTasks
from colla.ticks import sleep_until_tick

log = logging.getLogger(__name__)

TICK_S: Final = 5.0
SETTLE_TICKS: Final = 4
"""For each node before it, a node sees a run as due this many times before it starts. After a start or a
sleep, it thereby first learns what the others have done."""
SHARING_RETRY_TICKS: Final = 12
PROBE_TICKS: Final = 12
"""How often a node asks whether a repository on another member's node is still there."""
RESTORE_PREFIX: Final = "restore-"
ENABLING_LOCK: Final = "enabling"
"""All repositories share this lock, because one repository can have several addresses."""
ENABLING_WAIT_S: Final = 300.0
KEYS_WAIT_S = 10.0
"""How long a backup of another member's service waits for the keys of its secrets."""
KEYS_POLL_S: Final = 0.1
ATTEMPTS_MAX: Final = 2
"""A backup that its check finds damaged is made again after the repair."""

LOST_BACKUPS: Final = (
    "Earlier backups were removed from the repository, and not by the retention policy. If you did not do "
    "that, its storage or one of your nodes is faulty or compromised."
)

RunOutcome = BackupRunResponse | CollaError


def _check_known(service: Service) -> None:
    """Refuse to make a backup that would lack some of the service's settings."""
    if service.is_too_new:
        raise too_new_error(f"The service {service.name}")


def _is_inside(repository: str, directory: Path) -> bool:
    return repository.startswith("/") and Path(repository).resolve().is_relative_to(directory.resolve())


class BackupService:
    """Makes the local member's backups with restic. Methods raise `CollaError`."""

    def __init__(
        self,
        directory: Path,
        core: Callable[[], Core],
        reader: CommittedStateReader,
        rpc: PeerRpc,
        objects: ObjectStore,
        files: ObjectService,
        requests: CoreClient,
        notify: Callable[[LocalEvent], None],
        report: Callable[[BackupOutcomeReported | BackupScheduled], None],
    ) -> None:
        """`directory` holds restic's cache, and the plan and the files of each service."""
        self.reader = reader
        self._directory = directory.absolute()
        self._sources = BackupSources(self._directory, reader)
        self._core = core
        self._objects = objects
        self._files = files
        self._notify = notify
        self._report = report
        self._rpc = rpc
        self.store = BackupPlanStore(self._directory, core, files, requests)
        self._coordinator = BackupCoordinator(self.store, core, rpc)
        self._background = BackgroundTasks()
        self._running: dict[ServiceId, tuple[BackupPlan, asyncio.Task[RunOutcome]]] = {}
        self.repository_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._ticks: Counter[ServiceId] = Counter()
        self._due_ticks: Counter[ServiceId] = Counter()
        self._undecided_ticks: Counter[ServiceId] = Counter()
        self._sharing_errors: dict[ServiceId, CollaError] = {}
        self._abandoned = [*self._directory.glob(f"{RESTORE_PREFIX}*"), *self._directory.glob("cache/*/")]

    async def close(self) -> None:
        """Stop the running backups. They are due again after the next start."""
        await self._background.cancel_and_wait()

    def open_repository(self, target: BackupTarget) -> ResticRepository:
        """Return the repository that `target` describes, without contacting it."""
        return ResticRepository(check_target(target), self._directory / "cache", self._find_hosted(target))

    async def unlock_repository(self, target: BackupTarget) -> ResticRepository:
        """Open an existing repository. Without a key in `target`, try those that this node has had.

        Raises:
            CollaError: `wrong_key` if no key opens it, or another error of `ResticRepository`.
        """
        target = replace(
            target, credentials=target.credentials or self.store.find_credentials(target.repository)
        )
        keys = [target.backup_key] if target.backup_key else self.store.list_keys(target.repository)
        if not target.backup_key:
            # The repository may be a copy of one that this node knows under another address.
            keys += [known.backup_key for known in self.store.list_targets() if known.backup_key]
        return await self._try_keys(target, keys)

    async def _try_keys(self, target: BackupTarget, keys: Sequence[str]) -> ResticRepository:
        hint = "Run `colla join RECOVERY_FILE` first, or pass the backup key with `--key-file FILE`."
        failure = CollaError("wrong_key", "This node has no key for that repository.", hint)
        for key in dict.fromkeys(keys):
            repository = self.open_repository(replace(target, backup_key=key))
            try:
                await repository.open()
            except CollaError as error:
                if error.code != "wrong_key":
                    raise
                failure = error
            else:
                return repository
        raise failure

    def _find_hosted(self, target: BackupTarget) -> HostedRepository | None:
        found = HOSTED_ADDRESS.fullmatch(target.repository)
        return HostedRepository(NodeId(bytes.fromhex(found[1])), self._core, self._rpc) if found else None

    def format_address(self, repository: str) -> str:
        """Return the address of a repository as users write it."""
        return hosted.address if (hosted := self._find_hosted(BackupTarget(repository, ""))) else repository

    async def find_host(self, member: MemberId, *, create: bool) -> NodeId:
        """Return the node of `member` that is in use for backups, even if offline, or see `choose_host`."""
        is_removed = self._core().catalog.is_removed
        plans = [plan for service, plan in self.store.plans.items() if not is_removed(service)]
        plans.sort(key=lambda plan: -plan.changed_ms)
        for hosted in (self._find_hosted(plan.target) for plan in plans if plan.interval_s):
            if hosted and self._core().membership.owner_of(hosted.node) == member:
                return hosted.node
        return await choose_host(member, self._core, self._rpc, create=create)

    @contextlib.asynccontextmanager
    async def make_restore_directory(self) -> AsyncIterator[Path]:
        """Provide an empty, private directory for the files of a restore."""
        with translate_disk_errors(self._directory):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            directory = Path(tempfile.mkdtemp(prefix=RESTORE_PREFIX, dir=self._directory))
        try:
            yield directory
        finally:
            await asyncio.to_thread(remove_directory, directory)

    # -- plans ----------------------------------------------------------------------------------------------

    async def load_plan(self, service: Service) -> BackupPlan:
        """Return the local member's newest plan for the service that this node can get, even if disabled.

        Raises:
            CollaError: `no_backup` if this node can get no plan, or `format_too_new`.
        """
        await self._synchronize(service.id)
        self.store.check_known(service.id)
        if plan := self.store.plans.get(service.id):
            return plan
        unshared = self._describe_sharing_error(service)
        text = str(unshared[0]) if unshared else f"You have not enabled backups of {service.name}."
        raise CollaError("no_backup", text, f"Run `colla backup enable {service.name} --to REPOSITORY`.")

    def find_purged_plan(self, name: str) -> tuple[ServiceId, BackupPlan] | None:
        """Return the ID and the plan of the purged service with this name whose plan was set last."""
        found = [
            (service, plan)
            for service, plan in self.store.plans.items()
            if plan.service_name == name and self._core().catalog.is_removed(service)
        ]
        return max(found, key=lambda pair: pair[1].changed_ms, default=None)

    def list_lineage(self, service_id: str) -> list[str]:
        """Return a hexadecimal service ID, and those of the services whose backups that service continues."""
        origins = {service.hex(): plan.restored_from for service, plan in self.store.plans.items()}
        lineage = [service_id]
        while origin := origins.pop(lineage[-1], ""):
            lineage.append(origin)
        return lineage

    async def adopt_plan(self, service: ServiceId, plan: BackupPlan) -> None:
        """Continue the plan of a lost node, unless this node has or can fetch a plan for the service."""
        if self.has_plan(service):
            return
        await self._synchronize(service)
        if not self.has_plan(service) and not self.store.is_too_new(service):
            # Only a newer plan replaces the published one, which this node cannot read.
            changed_ms = max(int(time.time() * 1000), plan.changed_ms + 1)
            await self._set_plan(
                service, replace(plan, changed_ms=changed_ms, node=self._core().identity.node)
            )

    async def _open_or_create(
        self, target: BackupTarget, previous_key: str, *, trusts_file: bool
    ) -> tuple[BackupTarget, bool]:
        """Return `target` with the key that a plan should have, and whether the repository was created."""
        address = target.repository
        needs_consent = not (trusts_file or target.backup_key)
        if needs_consent and self.store.is_repository_from_file(address):
            raise self._untrusted_file_error(address)
        wanted_key = target.backup_key or self.store.find_planned_key(address)
        new_key = generate_backup_key()
        keys = [target.backup_key] if target.backup_key else self.store.list_keys(address)
        keys += self.store.list_initial_keys(address)
        keys += await self._coordinator.fetch_initial_keys(address)
        if previous_key and not target.backup_key:
            keys.append(previous_key)  # The repository may have been moved.
        try:
            repository = await self._try_keys(target, keys or [new_key])
        except CollaError as error:
            if error.code not in ("no_repository", "repository_lost"):
                raise
        else:
            key = repository.target.backup_key
            if needs_consent and key != wanted_key and self.store.is_key_from_file(key):
                raise self._untrusted_file_error(address)
            return await self._choose_key(repository, target, wanted_key), False
        # The key is stored first, so that no failure leaves a repository that nobody can open.
        await self._coordinator.share_initial_key(address, new_key)
        repository = self.open_repository(replace(target, backup_key=new_key))
        await repository.create()
        log.info("created the backup repository %s", self.format_address(address))
        if wanted_key := wanted_key or previous_key:
            await repository.add_key(wanted_key)
        return replace(target, backup_key=wanted_key or new_key), True

    def _untrusted_file_error(self, address: str) -> CollaError:
        text = (
            f"This node has the repository {self.format_address(address)} or its key only from a recovery "
            "file. Whoever supplied that file could read new backups there, with their secrets."
        )
        hint = "Agree to that only if you saved the file yourself. Otherwise, choose another place."
        return CollaError("recovery_file_untrusted", text, hint)

    async def _choose_key(
        self, repository: ResticRepository, target: BackupTarget, wanted_key: str
    ) -> BackupTarget:
        """Return `target` with the key that a plan should have for an existing, open `repository`."""
        if wanted_key not in ("", repository.target.backup_key):
            if not await repository.list_snapshots():
                await repository.add_key(wanted_key)  # Its creation was interrupted before this step.
            repository = await self.unlock_repository(target)
        is_from_file = self.store.is_key_from_file(repository.target.backup_key)
        if is_from_file or any(key.current and key.recovery_file for key in await repository.list_keys()):
            # A plan needs a key of its own. That of a recovery file is removed when the file ends, and its
            # supplier could open each repository to which the plan moves.
            target = replace(target, backup_key=generate_backup_key())
            await repository.add_key(target.backup_key)
            return target
        return repository.target

    async def enable(
        self,
        service: Service,
        target: BackupTarget,
        interval_s: float,
        restored_from: str = "",
        *,
        trusts_file: bool = False,
    ) -> BackupPlan:
        """Open or create the repository, and schedule backups to it.

        Args:
            target: If its backup key is empty, the key that another plan has for the repository is used, or
                else a recovered one, the service's previous key or a new one. If it has no credentials and
                the repository is unchanged, the previous ones are used.
            restored_from: As in `BackupPlan`.
            trusts_file: Whether the user has agreed to a repository or a key from a recovery file.

        Raises:
            CollaError: An error of `require_permission`, `bad_option` for a repository inside the node's data
                directory, `recovery_file_untrusted`, or an error of `ResticRepository`, such as `wrong_key`.
        """
        self.require_permission(service)
        if trusts_file and not target.credentials:
            target = replace(target, credentials=self.store.find_credentials(target.repository))
        return await self._enable(service.id, target, interval_s, restored_from, trusts_file=trusts_file)

    async def _enable(
        self,
        service: ServiceId,
        target: BackupTarget,
        interval_s: float,
        restored_from: str = "",
        *,
        trusts_file: bool,
        included: Sequence[Service] = (),
    ) -> BackupPlan:
        if _is_inside(target.repository, self._directory.parent):
            text = f"{target.repository} is inside this node's data directory, and would be lost with it."
            raise CollaError("bad_option", text, "Choose a directory on another disk.")
        async with self._coordinator.hold_lock(ENABLING_LOCK, ENABLING_WAIT_S):
            # Another node may have just set a plan that has the repository's key.
            for planned in self._list_plan_ids():
                if planned == service or planned not in self._sharing_errors:
                    await self._synchronize(planned)
            for changed in (*(other.id for other in included), service):
                self.store.check_known(changed)
            before = self.store.plans.get(service)
            if before and before.target.repository == target.repository and not target.credentials:
                target = replace(target, credentials=before.target.credentials)
            previous_key = before.target.backup_key if before else ""
            target, is_new = await self._open_or_create(target, previous_key, trusts_file=trusts_file)
            # The default plan changes last, so that repeating an interrupted call finds the other services.
            for changed in (*(other.id for other in included), service):
                plan = self._make_plan(changed, target, interval_s)
                if not is_new and self._can_keep_runs(changed, target.repository):
                    plan = replace(plan, status_key=self.store.plans[changed].status_key)
                plan = replace(plan, restored_from=restored_from or plan.restored_from)
                await self._set_plan(changed, plan)
        return plan

    async def enable_all(
        self, target: BackupTarget, interval_s: float, *, trusts_file: bool = False
    ) -> BackupPlan:
        """Like `enable`, for the member's present and later services. Return the default plan.

        A service that is backed up to a place of its own keeps that, unless it was a node that has left. One
        whose backups were disabled stays without them only if the default plan is enabled already.

        Raises:
            CollaError: As `enable`, except those of `require_permission`.
        """
        for planned in self._list_plan_ids():
            await self._synchronize(planned)

        def is_included(service: Service) -> bool:
            plan = self.store.plans.get(service.id)
            if plan and plan.interval_s:
                is_there = plan.target.repository == target.repository
                return is_there or self.follows_default(service) or bool(self.find_former_host(plan))
            if plan is None and self.store.has_plan(service.id):
                return False  # This node cannot read where its backups go.
            return self.get_default_plan() is None or self._is_undecided(service)

        included = list(filter(is_included, self.list_own_services()))
        if not target.credentials:
            target = replace(target, credentials=self.store.find_credentials(target.repository))
        return await self._enable(
            ALL_SERVICES, target, interval_s, trusts_file=trusts_file, included=included
        )

    async def disable_all(self) -> list[Service]:
        """Disable the default plan and the backups of the services that follow it. Return those services.

        Raises:
            CollaError: `no_backup` if the default plan is not enabled.
        """
        for planned in self._list_plan_ids():
            await self._synchronize(planned)
        if (default := self.get_default_plan()) is None:
            hint = "To stop those of one service, run `colla backup disable SERVICE`."
            raise CollaError("no_backup", "You have not enabled backups of all your services.", hint)
        included = list(filter(self.follows_default, self.list_own_services()))
        for service in included:
            await self.disable(service)
        target = replace(default.target, credentials={})
        await self._set_plan(ALL_SERVICES, self._make_plan(ALL_SERVICES, target, 0.0))
        return included

    def list_own_services(self) -> list[Service]:
        """Return the local member's services that have a volume or keys, including those in the trash."""
        services = self._core().catalog.services()
        return [service for service in services if self._is_owned(service) and self._has_data(service)]

    def _has_data(self, service: Service) -> bool:
        return service.specification.volume is not None or uses_key_values(self._core(), service.id)

    def get_default_plan(self) -> BackupPlan | None:
        """Return the plan that the member's new services get, or None if they get none."""
        plan = self.store.plans.get(ALL_SERVICES)
        return plan if plan and plan.interval_s else None

    def follows_default(self, service: Service) -> bool:
        """Return whether the service is backed up to the repository of the default plan."""
        plan = self.store.plans.get(service.id)
        default = self.get_default_plan() if self._is_owned(service) else None
        return bool(
            plan and default and plan.interval_s and plan.target.repository == default.target.repository
        )

    def awaits_default(self, service: Service) -> bool:
        """Return whether one of the member's services is about to get the default plan."""
        is_current = self.get_default_plan() is not None and ALL_SERVICES not in self._sharing_errors
        # A service that is being restored is inactive, and must not get a backup of half its volume.
        return is_current and service.active and self._is_undecided(service)

    def _is_undecided(self, service: Service) -> bool:
        is_known = self._core().findings.problems.find_backup_deadline(service, now()) is not None
        return not is_known and not self.store.has_plan(service.id)

    async def _inherit_default(self, service: Service) -> None:
        """Give the service the default plan, once this node has had time to hear of another choice."""
        default = self.get_default_plan()
        if default is None or not self.awaits_default(service):
            self._undecided_ticks.pop(service.id, None)
            return
        self._undecided_ticks[service.id] += 1
        me = self._core().identity.node
        # The node that set the default goes first, because only it is known to reach the repository.
        if self._undecided_ticks[service.id] > SETTLE_TICKS * (1 if default.node == me else 2):
            plan = replace(default, node=me, service_name=service.name, inherited_ms=int(time.time() * 1000))
            await self._set_plan(service.id, plan)

    def find_former_host(self, plan: BackupPlan) -> HostedRepository | None:
        """Return the plan's repository if the node that stored it has left the group."""
        hosted = self._find_hosted(plan.target)
        return hosted if hosted and hosted.has_left else None

    def find_sleeping_host(self, repository: str) -> NodeId | None:
        """Return the node that stores a repository, if it is offline and not usually on."""
        hosted = self._find_hosted(BackupTarget(repository, ""))
        core = self._core()
        if (
            hosted is None
            or core.membership.node(hosted.node) is None
            or core.presence.is_present(hosted.node)
        ):
            return None
        return hosted.node if core.context.is_often_off(hosted.node) else None

    def _can_keep_runs(self, service: ServiceId, repository: str) -> bool:
        """Return whether the backups of earlier runs are in `repository`, and no pause has followed them."""
        before = self.store.plans.get(service)
        if before is None or not before.interval_s or before.target.repository != repository:
            return False
        runs = self.store.list_runs(service)
        return not (schedule.is_repository_lost(runs) or schedule.has_recent_loss(runs, time.time()))

    async def disable(self, service: Service) -> None:
        """Stop the service's backups, and forget the credentials. The repository and the key are kept.

        For an owner without a plan, this ends the warning that the service has no backups.

        Raises:
            CollaError: `no_volume`, or `no_backup` if this node can get no plan that it could disable.
        """
        await self._synchronize(service.id)
        plan = self.store.plans.get(service.id)
        if self._is_owned(service) and plan is None and service.id not in self._sharing_errors:
            self.require_permission(service)
            self._report(BackupScheduled(service.id, 0, 0, 0, 0))
            return
        target = replace((await self.load_plan(service)).target, credentials={})
        await self._set_plan(service.id, self._make_plan(service.id, target, 0.0))
        self._report(BackupOutcomeReported(service.id))

    def _needs_new_plan(self, service: Service) -> bool:
        """Return whether the local member has received a service that its former owner backed up."""
        plan = self.store.plans.get(service.id)
        if not self._is_owned(service) or plan is not None:
            return False
        return self._core().findings.problems.find_stopped_backups(service, now()) is not None

    def _make_plan(self, service: ServiceId, target: BackupTarget, interval_s: float) -> BackupPlan:
        before = self.store.plans.get(service)
        status_key = os.urandom(CONTENT_KEY_BYTES)
        changed_ms = max(int(time.time() * 1000), before.changed_ms + 1 if before else 0)
        known = self._core().catalog.service(service)
        name = known.name if known else ""
        me = self._core().identity.node
        origin = before.restored_from if before else ""
        plan = BackupPlan(
            target, interval_s, changed_ms, me, status_key, service_name=name, restored_from=origin
        )
        if not interval_s:
            # The other members must learn that it has ended, even if the service has another owner by now.
            return replace(plan, is_for_others=before is not None and before.is_for_others)
        return replace(plan, is_for_others=known is not None and not self._is_owned(known))

    async def _set_plan(self, service: ServiceId, plan: BackupPlan) -> None:
        await self.store.save(service, plan)
        await self._stop_outdated_run(service)
        await self._synchronize(service)

    async def _synchronize(self, service: ServiceId) -> None:
        """Exchange the plan and the status with the group. After a failure, this node's plan still holds."""
        try:
            await self.store.synchronize(service)
            await self.store.publish_own_run(service)
        except CollaError as error:
            self._sharing_errors[service] = error
        else:
            self._sharing_errors.pop(service, None)
        self._report_schedule(service)

    def _report_schedule(self, service: ServiceId) -> None:
        """Tell the core when the next backup is due, so that other nodes notice if it is not made."""
        core = self._core()
        plan = self.store.plans.get(service)
        known = core.catalog.service(service)
        if plan is None or known is None or not (plan.is_for_others or self._is_owned(known)):
            return
        entries = filter(None, map(core.presence.entry, self.store.list_own_nodes()))
        grace_s = schedule.find_grace_s(
            plan, has_stable_node=any(entry.announcement.stable for entry in entries)
        )
        runs = self.store.list_runs(service)
        due_s = schedule.find_due_s(plan, runs, time.time())
        last_s = schedule.find_last_success(runs, time.time())[0]
        times_s = (int(due_s), int(plan.interval_s), int(grace_s), int(last_s))
        self._report(BackupScheduled(service, plan.changed_ms, *times_s))

    def _is_owned(self, service: Service) -> bool:
        return service.owner == self._core().membership.owner_of(self._core().identity.node)

    def _list_runners(self, service: Service, plan: BackupPlan) -> list[NodeId]:
        """Return the local member's nodes that may follow `plan`."""
        if self._is_owned(service):
            return self.store.list_own_nodes()
        context = self._core().context
        nodes = list_backup_nodes(context, service, context.require_member(), now())
        return nodes if plan.is_for_others else []

    def _is_runner(self, service: Service, plan: BackupPlan) -> bool:
        return self._is_owned(service) or self._core().identity.node in self._list_runners(service, plan)

    def _is_worth_saving(self, service: Service) -> bool:
        """Return whether a service has data, or a program of which the local member may have no copy."""
        plan = self.store.plans.get(service.id)
        return self._has_data(service) or not self._is_owned(service) or bool(plan and plan.is_for_others)

    def require_permission(self, service: Service) -> None:
        """Check that this node can back up the service.

        Raises:
            CollaError: `not_owner` if its member may not, `not_allowed` if it may not store the service, or
                `no_volume` for a service of its member without data.
        """
        core = self._core()
        if self._is_owned(service):
            if not self._is_worth_saving(service):
                hint = "Deploy it with `--volume DIRECTORY` to add one."
                raise CollaError("no_volume", f"{service.name} has no volume, and has stored no keys.", hint)
            return
        me = core.context.require_member()
        owner = core.member_name(service.owner)
        if not is_backup_member(core.context, service, me, now()):
            text = f"Only the owner of {service.name}, its delegates and the administrators can back it up."
            raise CollaError("not_owner", text, f"Ask {owner} to do it.")
        if core.identity.node not in (nodes := list_backup_nodes(core.context, service, me, now())):
            text = f"This node is not allowed to store {service.name}, so it cannot back it up."
            hint = f"Run the command on {core.node_name(nodes[0])}." if nodes else f"Ask {owner} to do it."
            raise CollaError("not_allowed", text, hint)

    # -- the schedule ---------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Keep the plans current and start the backups that are due. Runs until canceled."""
        while self._abandoned:
            await asyncio.to_thread(remove_directory, self._abandoned.pop())
        while True:
            await sleep_until_tick(TICK_S)
            core = self._core()
            planned = self._list_plan_ids()
            for service in dict.fromkeys([*planned, *self.store.plans]) if core.joined else ():
                try:
                    await self._tend(service, time.time())
                except CollaError as error:
                    log.warning("cannot maintain the backups of %s: %s", service.hex(), error)

    def _list_plan_ids(self) -> list[ServiceId]:
        core = self._core()
        has_default = core.membership.owner_of(core.identity.node) and self.store.has_plan(ALL_SERVICES)
        planned = [service.id for service in self._list_planned_services()]
        return [ALL_SERVICES, *planned] if has_default else planned

    def _list_planned_services(self) -> list[Service]:
        core = self._core()
        if core.membership.owner_of(core.identity.node) is None:
            return []
        planned = [service for service in core.catalog.services() if self.store.has_plan(service.id)]
        return list(filter(self._is_worth_saving, planned))

    async def _tend(self, service_id: ServiceId, now_s: float) -> None:
        core = self._core()
        if core.catalog.is_removed(service_id):
            await self._stop_outdated_run(service_id)
            await self.store.unpublish(service_id)
            await self._sources.remove(service_id)
            return
        if not self._ticks[service_id] and service_id not in self._running:
            await self._sources.recover(service_id)
        self._ticks[service_id] += 1
        if service_id not in self._sharing_errors or not self._ticks[service_id] % SHARING_RETRY_TICKS:
            await self._synchronize(service_id)
        await self._stop_outdated_run(service_id)
        if service_id == ALL_SERVICES:
            for own in self.list_own_services():
                await self._inherit_default(own)
        service = core.catalog.service(service_id)
        plan = self.store.plans.get(service_id)
        if service is None or plan is None or service_id in self._running:
            return
        if not plan.interval_s or not self._is_runner(service, plan):
            await self._sources.remove(service_id)
            return
        me = core.identity.node
        runs = self.store.list_runs(service_id)
        nodes = self._list_runners(service, plan)
        rank = schedule.rank_nodes(plan, runs, nodes, now_s).index(me)
        online = [node for node in nodes if node != me and core.presence.is_present(node)]
        is_due = not service.trashed_ms and schedule.is_run_due(plan, runs, me, rank, online, now_s)
        if service.pending_imports or service.restore_source:
            is_due = False  # The run starts when its data has arrived.
        if self.find_sleeping_host(plan.target.repository):
            is_due = False  # The run starts when that node wakes, and only a long wait is reported.
        self._due_ticks[service_id] = self._due_ticks[service_id] + 1 if is_due else 0
        if self._due_ticks[service_id] > rank * SETTLE_TICKS:
            self._start_run(service, plan)
        elif not self._ticks[service_id] % PROBE_TICKS and not service.trashed_ms:
            self._background.spawn(self._probe(service, plan))

    async def _probe(self, service: Service, plan: BackupPlan) -> None:
        """Start a run if the repository's node no longer has it, so that the owner is alerted at once."""
        hosted = self._find_hosted(plan.target)
        core = self._core()
        if hosted is None or schedule.is_repository_lost(self.store.list_runs(service.id)):
            return
        if core.membership.node(hosted.node) and not core.presence.is_present(hosted.node):
            return
        try:
            is_lost = not await hosted.exists()
        except CollaError as error:
            log.info("cannot ask for the backups of %s: %s", service.name, error)  # The next run reports it.
            return
        if is_lost and service.id not in self._running and self.store.plans.get(service.id) == plan:
            self._start_run(service, plan)

    async def _stop_outdated_run(self, service_id: ServiceId) -> None:
        if service_id in self._running:
            (started_under, task) = self._running[service_id]
            plan = self.store.plans[service_id]
            service = self._core().catalog.service(service_id)
            if (
                not (service and self._is_runner(service, plan))
                or plan.status_key != started_under.status_key
            ):
                task.cancel()
                await asyncio.wait([task])

    # -- runs -----------------------------------------------------------------------------------------------

    async def back_up_now(self, service: Service) -> BackupRunResponse:
        """Make a backup that holds every write acknowledged so far, after any run that is under way.

        Raises:
            CollaError: An error of `require_permission`, `no_backup` unless backups are enabled, `stopped` if
                the run is canceled, or the error with which the run failed.
        """
        self.require_permission(service)
        await self.load_plan(service)
        if service.id in self._running:
            await asyncio.wait([self._running[service.id][1]])
        plan = self.store.plans[service.id]
        if not plan.interval_s or not self._is_runner(service, plan):
            hint = f"Run `colla backup enable {service.name} --to REPOSITORY`."
            raise CollaError("no_backup", f"Backups of {service.name} are disabled.", hint)
        task = self._running[service.id][1] if service.id in self._running else self._start_run(service, plan)
        await asyncio.wait([task])
        if task.cancelled():
            text = "The backup was stopped, because its settings changed or the node is stopping."
            raise CollaError("stopped", text, "Run `colla backup ls` to see the settings.")
        if isinstance(outcome := task.result(), CollaError):
            raise outcome
        return outcome

    def _start_run(self, service: Service, plan: BackupPlan) -> asyncio.Task[RunOutcome]:
        task = self._background.spawn(self._run_and_record(service, plan))
        self._running[service.id] = (plan, task)
        self._due_ticks[service.id] = 0
        task.add_done_callback(lambda _: self._running.pop(service.id))
        return task

    async def _run_and_record(self, service: Service, plan: BackupPlan) -> RunOutcome:
        record = partial(self.store.set_own_run, service.id, plan)
        runs = self.store.list_runs(service.id)
        me = self._core().identity.node
        outcome = None
        record(replace(runs.get(me, BackupRunStatus()), is_running=True))
        status = schedule.make_next_status(runs, me)
        status = replace(status, failed_s=time.time(), problem="The run was interrupted.")
        try:
            await self._synchronize(service.id)
            # A newer plan may name another repository, or keep backups that this run would remove.
            self.store.check_known(service.id)
            _check_known(service)
            check_complete(service)
            repository = self.open_repository(plan.target)
            # Retention and checks lock the whole repository, which several services and nodes may share.
            address = plan.target.repository
            async with self.repository_locks[address], self._coordinator.hold_lock(address):
                # A node that cannot use it must not copy the volume in vain.
                snapshots = await repository.open_and_list()
                # This comes first, because whoever removes backups can also make every later step fail.
                status = self._detect_loss(service.id, plan, snapshots, status)
                summary, health, status = await self._back_up_and_verify(
                    service, plan, repository, snapshots, status
                )
                record(replace(status, is_running=True))
                await self._synchronize(service.id)  # The next run must know which backups expire now.
                self._flag_other_services(plan.target.repository, health)
                status = await self._prune(service.id, plan, repository, health, status)
        except CollaError as error:
            status = replace(status, failed_s=time.time(), problem=str(error))
            outcome = error
            status = replace(status, is_lost=status.is_lost or error.code == "repository_lost")
        finally:
            record(status)
        if status.problem:
            text = (
                f"The backup of {service.name} {'failed' if outcome else 'has a problem'}. {status.problem}"
            )
            self._notify(LocalEvent("backup_failed", text, service.id))
        # The problem itself may name the repository, which only the plan's member may know.
        maker = "The service's owner"
        if not self._is_owned(service):
            maker = self._core().member_name(self._core().context.require_member())
        hint = f"{maker} can see why with `colla backup ls`."
        name = self._core().display_name(service)
        findings = self._list_loss_warnings(name, plan, {me: status})
        findings += (
            (warn_about_service(name, kinds.BACKUP_PROBLEM, status.problem),) if status.problem else ()
        )
        self._report(BackupOutcomeReported(service.id, hint if findings else ""))
        await self._synchronize(service.id)
        return outcome or BackupRunResponse(
            name,
            summary.snapshot_id,
            summary.files_new + summary.files_changed + summary.files_unmodified,
            summary.files_new + summary.files_changed,
            summary.data_added,
            findings,
        )

    def _detect_loss(
        self, service: ServiceId, plan: BackupPlan, snapshots: list[ResticSnapshot], status: BackupRunStatus
    ) -> BackupRunStatus:
        """Return `status`, with the time of the loss if `snapshots` lack a backup that the last run left."""
        own = [snapshot.backup for snapshot in snapshots if snapshot.backup.service_id == service.hex()]
        has_loss = schedule.has_lost_backups(own, self.store.list_runs(service), plan.interval_s)
        return replace(status, loss_found_s=time.time()) if has_loss else status

    def _list_loss_warnings(self, name: str, plan: BackupPlan, runs: RunStatuses) -> tuple[Finding, ...]:
        if not schedule.has_recent_loss(runs, time.time()):
            return ()
        address = self.format_address(plan.target.repository)
        core = self._core()
        hint = f"To end this warning, repeat `colla backup enable {name} --to {address}`."
        if self._find_hosted(plan.target):
            hint = (
                f"For {HOSTED_RETENTION_DAYS} days after the removal, the owner of {address} can undo it "
                f"with `colla backup hosted {core.member_name(core.context.require_member())} --rollback "
                f"TIME`. {hint}"
            )
        return (warn_about_service(name, kinds.BACKUPS_REMOVED, f"{name}: {LOST_BACKUPS}", hint=hint),)

    async def _back_up_and_verify(
        self,
        service: Service,
        plan: BackupPlan,
        repository: ResticRepository,
        snapshots: list[ResticSnapshot],
        status: BackupRunStatus,
    ) -> tuple[ResticSummary, RepositoryHealth, BackupRunStatus]:
        """Make a backup between two checks. Return restic's summary, the last check, and the new status."""
        runs = self.store.list_runs(service.id)
        started_s = time.time()
        is_sample_due = started_s - schedule.find_last_check_s(runs, started_s) >= schedule.CHECK_INTERVAL_S
        checks = max((run.checks for run in runs.values()), default=0)
        # restic does not store what its index lists, so the index must be true before the backup.
        health = await verify_repository(repository, snapshots=snapshots)
        for _ in range(ATTEMPTS_MAX):
            own = health.list_backups(service.id)
            is_damaged = bool(own) and own[0].is_damaged
            if is_damaged and health.corrupt_packs:
                break  # A new backup would refer to the same packs.
            try:
                summary, problem = await self._back_up(service, repository, health.snapshots)
            except CollaError as error:
                # Otherwise only a successful run prunes, so a full repository would stay full.
                if error.code == "no_capacity" and not health.has_errors:
                    await repository.prune(repack=False)
                raise
            subset = select_subset(checks, summary.total_bytes_processed) if is_sample_due else ""
            after = await verify_repository(repository, subset)
            health = replace(after, had_errors=health.had_errors or after.had_errors)
            own = health.list_backups(service.id)
            status = self._detect_loss(service.id, plan, health.snapshots, status)
            for backup in own:
                if backup.id.startswith(summary.snapshot_id) and not backup.is_damaged:
                    status = replace(status, succeeded_s=started_s, failed_s=0.0, is_lost=False)
                    status = replace(status, verified_s=time.time(), verified_sequence=backup.sequence)
                    status = replace(status, kept_digest=schedule.digest_backups(own, plan.interval_s))
                    if is_sample_due:
                        status = replace(status, checked_s=started_s, checks=checks + 1)
                    problems = filter(None, (health.describe(), problem))
                    return summary, health, replace(status, problem=" ".join(problems))
        hint = health.describe() or "The repository did not keep the new backup. Check its storage."
        raise CollaError("backup_failed", "No backup that can be restored was made.", hint)

    async def _back_up(
        self, service: Service, repository: ResticRepository, snapshots: list[ResticSnapshot]
    ) -> tuple[ResticSummary, str]:
        """Store the service's files. Return restic's summary, and what the backup lacks."""
        holder = self._core().identity.node
        await self._wait_for_secret_keys(service)
        if volume := service.specification.volume:
            status = await self.reader.wait_for_primary(service)
            holder = status.primary
            opening = self._sources.open(status, volume.max_size_bytes)
        else:
            opening = self._sources.open_without_volume(service.id)
        async with opening as source:
            tree, lock, mount, omissions = source
            keys = await tree.update_key_values(
                lambda file: save_current_key_values(file, self._core(), self._files, service.id)
            )
            # The program is read after the data, because an older program may not understand newer data.
            core = self._core()
            service = core.catalog.service(service.id) or service
            _check_known(service)
            self.require_permission(service)
            values = {name: value.text for name, value in core.services.keyring.decrypt_all(service.id)}
            missing = tuple(secret.name for secret in service.secrets if secret.name not in values)
            specification = core.services.keyring.require_variables(service.id, service.specification)
            manifest = BackupManifest(service.id.hex(), specification, service.origins, values, missing)
            await tree.update_manifest(replace(manifest, has_key_values=not keys.is_empty))
            with self._objects.pinned(program := service.specification.object):
                await self._files.ensure_local(program, service.id, holder)
                await self._objects.export(program, tree.files / PROGRAM, replace=True)
            members = MEMBERS if keys.is_empty else (*MEMBERS, KEY_VALUES)
            summary = await repository.back_up(
                service.id,
                service.name,
                tree.files,
                members,
                lock,
                service.origin.epoch,
                mount,
                omissions,
                snapshots=snapshots,
            )
        problems = [f"It is incomplete. {error}" for error in omissions]
        if keys.missing:
            problems.append(keys.describe_missing())
        if missing and not self._is_owned(service):
            problems.append(
                f"It lacks the secrets {', '.join(missing)}, because no node has sent their keys. A node "
                "that runs the service or belongs to its owner must be online, with colla 0.3 or newer."
            )
        elif missing:
            problems.append(
                f"It lacks the secrets {', '.join(missing)}, which were set before this node joined. Set "
                f"them again with `colla secret set {service.name} {' '.join(missing)}`."
            )
        return summary, " ".join(problems)

    async def _wait_for_secret_keys(self, service: Service) -> None:
        """Give the core time to fetch the keys of another member's secrets, which it does for a new plan."""
        for _ in range(0 if self._is_owned(service) else round(KEYS_WAIT_S / KEYS_POLL_S)):
            if not self._core().services.keyring.missing_secrets(service.id):
                return
            await asyncio.sleep(KEYS_POLL_S)

    def _flag_other_services(self, repository: str, health: RepositoryHealth) -> None:
        """Record a problem for each idle service in the same repository whose newest backup is damaged."""
        newest = {snapshot.backup.service_id: snapshot.backup for snapshot in reversed(health.snapshots)}
        for service, plan in self.store.plans.items():
            backup = newest.get(service.hex()) if plan.target.repository == repository else None
            is_idle = service not in self._running and not self._core().catalog.is_removed(service)
            if backup and backup.is_damaged and is_idle:
                status = schedule.make_next_status(self.store.list_runs(service), self._core().identity.node)
                problem = "The repository has lost data of its newest backup. Make another one now."
                self.store.set_own_run(service, plan, replace(status, failed_s=0.0, problem=problem))

    async def _prune(
        self,
        service: ServiceId,
        plan: BackupPlan,
        repository: ResticRepository,
        health: RepositoryHealth,
        status: BackupRunStatus,
    ) -> BackupRunStatus:
        """Apply the retention policy, and free space after the weekly check. Return the new status."""
        own = {
            snapshot.backup: snapshot
            for snapshot in health.snapshots
            if snapshot.backup.service_id == service.hex()
        }
        expired = schedule.select_expired_backups(list(own), plan.interval_s)
        has_read_sample = status.checked_s == status.succeeded_s
        try:
            await repository.forget([own[backup] for backup in expired])
            if has_read_sample and not health.has_errors:
                await repository.prune()
        except CollaError as error:
            # A lock or a host's sleep matters only if the run before this one has left its expired backups.
            overdue = schedule.select_expired_backups(list(own)[1:], plan.interval_s)
            may_wait = error.code == "repository_locked" or self.find_sleeping_host(plan.target.repository)
            if overdue or not may_wait:
                return replace(status, problem=f"{status.problem} Pruning failed. {error}".strip())
            log.info("pruning is left to a later backup: %s", error)
        return status

    # -- status ---------------------------------------------------------------------------------------------

    def list_schedules(self) -> list[BackupScheduleInfo]:
        """Describe the member's backups that are enabled or that a transfer stopped, except in the trash."""
        found = [
            self.describe_schedule(service)
            for service in self._list_planned_services()
            if not service.trashed_ms
        ]
        for service in self._core().catalog.services():
            if not service.trashed_ms and self._needs_new_plan(service):
                name = self._core().display_name(service)
                text = f"{name}: Its backups have stopped, because it was transferred to you."
                fixes = (Fix("back_up_all", value="REPOSITORY"), Fix("disable_backups"))
                warning = warn_about_service(name, kinds.BACKUPS_STOPPED, text, *fixes)
                found.append(BackupScheduleInfo(name, "", findings=(warning,)))
        return sorted(
            (summary for summary in found if summary.interval_s or summary.findings),
            key=lambda summary: summary.service,
        )

    def has_plan(self, service: ServiceId) -> bool:
        """Return whether this node knows that the member has enabled or disabled a service's backups."""
        return service in self.store.plans

    def find_nearest_node(self, service: ServiceId) -> NodeId | None:
        """Return the node at whose site the scheduled backups of a service are stored.

        That is the node that stores them for a friend, or the one that writes them to a directory or to a
        server on its LAN. The result is None for a server on the Internet, and without a working plan.
        """
        plan = self.store.plans.get(service)
        if plan is None or not plan.interval_s or self.find_former_host(plan):
            return None
        if hosted := self._find_hosted(plan.target):
            return hosted.node
        if not schedule.is_on_own_network(plan.target.repository):
            return None
        succeeded_s, writer = schedule.find_last_success(self.store.list_runs(service), time.time())
        return writer if succeeded_s else plan.node

    def _describe_sharing_error(self, service: Service) -> tuple[Finding, ...]:
        if (error := self._sharing_errors.get(service.id)) is None:
            return ()
        name = self._core().display_name(service)
        if error.code == "not_recipient":
            text = (
                f"{name}: Only your older nodes can read its backup settings, so this node makes no backups."
            )
            fixes = (Fix("use_recovery_file"), Fix("enable_backups"))
            return (
                warn_about_service(name, kinds.BACKUP_PLAN_UNSHARED, text, *fixes, hint="Start one of them."),
            )
        text = f"{name}: Your nodes cannot share the backup settings. {error}"
        return (warn_about_service(name, kinds.BACKUP_PLAN_UNSHARED, text, Fix("show_backups")),)

    def describe_schedule(self, service: Service) -> BackupScheduleInfo:
        """Describe the backups of a service for which the local member has set a plan."""
        core = self._core()
        now_s = time.time()
        plan = self.store.plans.get(service.id)
        name = core.display_name(service)

        def warn(kind: FindingKind, text: str, action: FixAction = "show_backups") -> tuple[Finding, ...]:
            return (warn_about_service(name, kind, f"{name}: {text}", Fix(action)),)

        findings = self._describe_sharing_error(service)
        if plan is None or not plan.interval_s:
            return BackupScheduleInfo(
                name, self.format_address(plan.target.repository) if plan else "", findings=findings
            )
        is_in_effect = self._is_owned(service) or bool(self._list_runners(service, plan))
        if is_in_effect and (hosted := self.find_former_host(plan)):
            loss = hosted.explain_absence()
            fix = Fix("back_up_all" if self._is_owned(service) else "start_backups", value="DIRECTORY")
            hint = "Its owner may still have a copy."
            warning = warn_about_service(
                name, kinds.BACKUP_PROBLEM, f"{name}: {loss.message}", fix, hint=hint
            )
            return BackupScheduleInfo(
                name, hosted.address, plan.interval_s, error=loss.message, findings=(warning,), is_lost=True
            )
        runs = self.store.list_runs(service.id)
        succeeded_s, node = schedule.find_last_success(runs, now_s)
        running = [
            node for node, status in runs.items() if status.is_running and core.presence.is_present(node)
        ]
        missed = schedule.count_missed_runs(plan, runs, now_s)
        problem = schedule.find_problem(runs)
        error = f"On {core.node_name(problem[0])}: {problem[1].problem}" if problem else ""
        if not is_in_effect:
            reason = "your nodes may no longer make them" if plan.is_for_others else "you no longer own it"
            findings = warn(
                kinds.BACKUPS_STOPPED, f"Its backups have stopped, because {reason}.", "disable_backups"
            )
        elif missed >= schedule.MISSED_RUNS_WARNED:
            cause = f"One is running on {core.node_name(running[0])}." if running else error
            if host := self.find_sleeping_host(plan.target.repository):
                cause = f"{core.node_name(host)} stores them and is offline. Switch it on."
            text = f"{missed} scheduled backups were missed. {cause}".strip()
            findings = warn(kinds.BACKUPS_MISSED, text, "show_backups" if cause else "run_backup")
        elif problem and (problem[1].is_lost or not (succeeded_s and problem[1].failed_s)):
            # A single failure can wait for the retry, unless there is no backup at all.
            text = f"Its backup {'failed' if problem[1].failed_s else 'has a problem'}. {error}"
            findings = warn(kinds.BACKUP_PROBLEM, text)
        losses = self._list_loss_warnings(name, plan, runs)
        return BackupScheduleInfo(
            name,
            self.format_address(plan.target.repository),
            plan.interval_s if is_in_effect else 0.0,
            succeeded_s,
            core.node_name(node) if succeeded_s else "",
            schedule.find_due_s(plan, runs, now_s) if is_in_effect else 0.0,
            schedule.find_last_check_s(runs, now_s),
            core.node_name(running[0]) if running else "",
            error or (LOST_BACKUPS if losses else ""),
            (*losses, *findings),
            schedule.find_last_verification(runs)[1],
        )

    def add_verification(self, service: ServiceId, backup: BackupInfo) -> BackupInfo:
        """Return a backup in the service's repository with the time at which a run last verified it."""
        sequence, at_s = schedule.find_last_verification(self.store.list_runs(service))
        return backup if backup.is_damaged or backup.sequence > sequence else replace(backup, verified_s=at_s)
