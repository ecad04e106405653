"""The types of the local API for volumes, their snapshots and the trash."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from colla.api.protocol import ApiError
from colla.model.findings import Finding

TRASH_RETENTION_DAYS = 30
"""The number of days for which a removed service's volume stays in the trash."""
PROTECTION_DAYS = 7
"""The number of days for which the nodes can undo any change to a volume, including a purge."""
RESTORE_POINT_PREFIX = "point-"

RestorePointReason = Literal[
    "scheduled", "daily", "primary", "update", "transfer", "restore", "emptied", "removal"
]
"""Why a node took a restore point: its schedule, or the event that was about to change the volume."""


class TrashEntryInfo(msgspec.Struct, frozen=True):
    """A removed service that can be restored with its volume until `purge_at_s` (Unix time)."""

    name: str
    owner: str
    purge_at_s: float


class VolumeReplicaInfo(msgspec.Struct, frozen=True):
    """The state of one node's stored copy of a service's volume.

    Attributes:
        role: `voter`, `non_voter`, `witness` (votes, but stores no data) or `former` (no longer receives
            writes).
        online: Whether the node is online. If not, the remaining fields are unknown.
        newest: Whether this is the primary or, without one, the online copy with the most recent data.
        lag_writes: The number of writes by which this volume replica is behind. Writes that were replicated
            together count as one.
        lag_s: The same lag in seconds.
        written_at_s: When it received its latest write (Unix time).
        disk_bytes: Its disk usage, including older states that it retains.
        error: What is wrong with it, or empty.
    """

    node: str
    role: str
    online: bool
    has_data: bool = False
    newest: bool = False
    lag_writes: int = 0
    lag_s: float = 0.0
    written_at_s: float = 0.0
    disk_bytes: int = 0
    error: str = ""


class SnapshotInfo(msgspec.Struct, frozen=True):
    """A point-in-time snapshot of a service's volume.

    Attributes:
        name: The snapshot's ID, by which it is restored or removed.
        trigger: Why it was taken: `hourly`, `manual`, or before an `update`, a `restore` or an `import` (a
            restore that changed secrets).
        version: The version of the service at that time.
        size_bytes: The size of the volume's content at that time.
        writes_since: The number of writes since the snapshot. Writes that were replicated together count as
            one.
        nodes: The online nodes whose volume replicas have just confirmed that they retain it. If it is empty,
            only offline nodes may have it.
    """

    name: str
    at_s: float
    trigger: str
    version: int
    size_bytes: int
    writes_since: int
    nodes: tuple[str, ...] = ()


class RestorePointInfo(msgspec.Struct, frozen=True):
    """A state of a service that one node retains by its own decision, with its program and secrets.

    The fields are what that node reports.

    Attributes:
        service: The service's name at that time.
        owner: Its owner at that time.
        at_s: When the node took it (Unix time).
        written_at_s: When the last write in it reached the node (Unix time).
        protected_until_s: The Unix time before which only that node's owner can delete it, or 0 if it stays
            only while there is space.
        version: The version of the service at that time.
        digest: A hash of the volume's contents, which is equal on nodes that have the same state.
        is_confirmed: Whether it is on one of the caller's nodes, or another member's node has the same state.
        is_own: Whether it is on one of the caller's nodes.
        is_local: Whether it is on this node, which can therefore export and delete it.
        can_restore: Whether the caller owned the service at that time, or owns it now.
        restores_in_place: Whether a restore without a name changes the existing service. Otherwise it creates
            a new one.
        has_volume: Whether the service had a volume. If not, the size is that of its program, and the digest
            and the last write are those of its definition.
        key_count: How many keys of the key-value store it has.
    """

    id: str
    service: str
    service_id: str
    owner: str
    node: str
    reason: RestorePointReason
    at_s: float
    written_at_s: float
    protected_until_s: float
    version: int
    size_bytes: int
    digest: str
    is_confirmed: bool
    is_own: bool
    is_local: bool
    can_restore: bool
    restores_in_place: bool
    has_volume: bool = True
    key_count: int = 0


class RestorePointsQuery(msgspec.Struct, frozen=True):
    """Selects the restore points of the services that have or had this name. If it is empty, all match."""

    service: str = ""


class RestorePointsResponse(msgspec.Struct, frozen=True):
    """The caller's restore points on all online nodes and all those on this node, newest first.

    `silent_nodes` are offline or did not answer, and may have more.
    """

    points: tuple[RestorePointInfo, ...]
    silent_nodes: tuple[str, ...] = ()


class RestorePointRestoreRequest(msgspec.Struct, frozen=True):
    """A request to bring back a service's data, program and secrets from a restore point.

    Attributes:
        node: The node that has the restore point.
        as_copy: Whether to create a new service even if the caller still owns the original.
        name: The name of a new service. The default is the original's, with `-old` if that is taken.
    """

    node: str
    service_id: str
    as_copy: bool = False
    name: str = ""


class RestorePointExportRequest(msgspec.Struct, frozen=True):
    """A request to export a restore point of `node` to the new tar archive at the absolute path `path`."""

    node: str
    service_id: str
    path: str


class RestorePointUsageInfo(msgspec.Struct, frozen=True):
    """The space that the restore points of one service take on this node.

    Attributes:
        size_bytes: The content that the volume's current state does not need, including that of snapshots.
        is_removed: Whether this node has nothing else of the volume.
        has_volume: Whether the service had a volume. If not, the size is that of its earlier programs.
    """

    service: str
    service_id: str
    size_bytes: int
    is_removed: bool
    has_volume: bool = True


class SnapshotCreatedResponse(msgspec.Struct, frozen=True):
    """The result of creating a snapshot. `snapshot` is its ID, or empty while it is still being stored."""

    service: str
    snapshot: str


class BranchInfo(msgspec.Struct, frozen=True):
    """A state of a volume that diverged from the current one and was saved instead of being discarded.

    Attributes:
        nodes: The nodes that store the branch.
        at_s: When the branch was saved (Unix time).
        reason: Why it was saved, for example before a restore.
        acknowledged_writes: The number of responses to clients that acknowledged writes which exist only in
            this branch.
        expires_at_s: When the branch is deleted (Unix time), or 0 if it is kept until it is removed by hand.
    """

    name: str
    nodes: tuple[str, ...]
    at_s: float
    reason: str
    acknowledged_writes: int
    size_bytes: int
    expires_at_s: float


class VolumeStatusResponse(msgspec.Struct, frozen=True):
    """The status of a service's volume: its primary, volume replicas, snapshots and branches.

    Attributes:
        consistency: `consistent` (writes need a quorum) or `available` (a failover needs no quorum, but may
            lose the last writes).
        paths: The persistent directories, as the service sees them.
        primary: The node that holds the primary lease, and so may write. Empty if there is none.
        replicas: The nodes that store or vote on the volume.
        snapshots: The snapshots, newest first.
        snapshots_bytes: The storage that one copy of all snapshots uses. For those that the volume replicas
            retain, it is an estimate: what one volume replica uses beyond the volume's size.
        branches: The diverged states that were saved instead of discarded, newest first.
        capture_reason: Why `capture_mode` was chosen.
        error: Why the volume is not writable. Empty if it is.
        findings: Warnings and suggestions for the owner.
        purge_at_s: When the volume will be purged from the trash (Unix time), or 0 if it is not in the trash.
        min_replicas: How many disks must hold a write now before a response acknowledges it.
        key_count: How many keys the service's key-value store has. They are not part of the volume.
    """

    service: str
    consistency: str
    paths: tuple[str, ...]
    primary: str
    size_bytes: int
    max_size_bytes: int
    replicas: tuple[VolumeReplicaInfo, ...] = ()
    snapshots: tuple[SnapshotInfo, ...] = ()
    snapshots_bytes: int = 0
    branches: tuple[BranchInfo, ...] = ()
    capture_mode: str = ""
    """How changes are captured: `tracking` (each changed page) or `freeze` (by briefly pausing the
    service). Empty if the service is not running or the caller may not modify it.
    """
    capture_reason: str = ""
    error: str = ""
    findings: tuple[Finding, ...] = ()
    rollback_version: int = 0
    """The version that a rollback with the volume would restore, or 0. `rollback_snapshot` has its data."""
    rollback_snapshot: str = ""
    purge_at_s: float = 0.0
    min_replicas: int = 1
    key_count: int = 0


class VolumeRestoreRequest(msgspec.Struct, frozen=True):
    """A request to restore a volume from the named snapshot or branch (a saved, diverged state)."""

    snapshot: Annotated[str, Meta(min_length=1)]


class VolumeImportRequest(msgspec.Struct, frozen=True):
    """A request to replace a volume's content with the files in a tar archive.

    `path` is the archive's absolute path on the machine that runs this node.
    """

    path: str


class VolumeRestoreResponse(msgspec.Struct, frozen=True):
    """The result of restoring or importing a volume.

    Attributes:
        undo_snapshot: The snapshot or branch that holds the previous content. Restore it to undo the change.
            Empty if the volume had never been written.
        secrets: The names of the secrets whose values changed.
        findings: Why no snapshot could be taken beforehand.
        key_count: How many keys of a restore point were written to the key-value store.
        archive_bytes: The size of the files in an imported archive.
        archive_written_at_s: When the newest entry of that archive was changed (Unix time), or 0.
    """

    service: str
    undo_snapshot: str
    secrets: tuple[str, ...] = ()
    findings: tuple[Finding, ...] = ()
    key_count: int = 0
    archive_bytes: int = 0
    archive_written_at_s: float = 0.0


class VolumeExportRequest(msgspec.Struct, frozen=True):
    """A request to export a volume as a tar archive.

    Attributes:
        path: The absolute path of the new file on this machine.
        snapshot: The snapshot or branch to export. If empty, the current content is exported.
    """

    path: str
    snapshot: str = ""


class VolumeExportResponse(msgspec.Struct, frozen=True):
    """The tar archive that a volume export wrote.

    Attributes:
        secrets: The names of the secrets included in the archive.
        secrets_missing: The names of the secrets that were omitted because this node cannot decrypt them.
    """

    path: str
    files: int
    size_bytes: int
    secrets: tuple[str, ...] = ()
    secrets_missing: tuple[str, ...] = ()


class VolumeResizeRequest(msgspec.Struct, frozen=True):
    """A request to set the size limit of a volume."""

    size_bytes: int


class VolumeResizeResponse(msgspec.Struct, frozen=True):
    """A volume's new size limit, with findings if it is not in force yet or the nodes cannot hold it."""

    service: str
    size_bytes: int
    findings: tuple[Finding, ...] = ()


class DirectoryImportRequest(msgspec.Struct, frozen=True):
    """A request to add the files of a local directory to the volume of a running service.

    Attributes:
        path: The absolute path of the directory on this node.
        target: The directory in the volume, named like the volume's `paths`.
        overwrite: Whether files that differ in size or modification time are replaced.
    """

    path: str
    target: str
    overwrite: bool = False


class InitialImportSource(msgspec.Struct, frozen=True):
    """The local data with which one of a volume's `imports` starts.

    Attributes:
        target: The path in the volume.
        path: The absolute path on this node of a directory or a SQLite database, or "" to start empty.
        is_archive: Whether `path` is instead a tar archive of a directory's contents.
        owner: The user ID and group ID that all files get, or None to keep theirs.
    """

    target: str
    path: str = ""
    is_archive: bool = False
    owner: tuple[int, int] | None = None


class InitialImportRequest(msgspec.Struct, frozen=True):
    """A request to copy the data for which a service waits into its volume."""

    sources: tuple[InitialImportSource, ...]


class OmittedFiles(msgspec.Struct, frozen=True):
    """The entries that an import left out for one reason, with the relative path of the first.

    Attributes:
        reason: `different` (needs `overwrite`), `blocked` (a directory on only one side, or inaccessible),
            `unreadable` (or changed while it was read), `excluded`, `special` (a socket, pipe or device), or
            `attributes` (the entry is copied without its extended attributes, hard links or setuid bits).
    """

    reason: str
    count: int
    example: str


class DirectoryImportProgress(msgspec.Struct, frozen=True):
    """One line of the progress of a directory import.

    Attributes:
        phase: `comparing`, `estimate`, `copying`, `replicating`, and then `done` if a quorum has the files,
            or `failed` with an `error`.
        total_files: The files and links to copy, which are `total_bytes` in size.
        same_files: The files and links that the volume already has.
    """

    phase: str
    total_files: int = 0
    total_bytes: int = 0
    copied_files: int = 0
    sent_bytes: int = 0
    same_files: int = 0
    omitted: tuple[OmittedFiles, ...] = ()
    error: ApiError | None = None


class VolumeCloneRequest(msgspec.Struct, frozen=True):
    """A request to run a copy of a stateful service as a new, private service without outbound access.

    Attributes:
        snapshot: The snapshot or branch to start from. If empty, the volume's current content is copied.
        name: The new service's name. Defaults to `SERVICE-old`.
    """

    snapshot: str = ""
    name: str = ""


class VolumeFailoverRequest(msgspec.Struct, frozen=True):
    """A request to make `node` the primary of a volume without waiting for the offline copies.

    The volume continues from the data that `node` has, so it lacks any writes that did not reach that node.
    """

    node: str
