"""Request and response types of the node's local HTTP API, shared by the node, the CLI and `colla.Client`.

Bodies are JSON. IDs are hexadecimal strings, timestamps are Unix time in seconds, and a field's name ends in
its unit. Nodes, members and services appear by name unless a field is described as an ID. All types are
frozen structs, so responses can be cached and compared. Later versions may add fields
that have defaults.

Annotations are not postponed here, because evaluating them from strings slows down every command.
"""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from colla.model.contribution import Contribution
from colla.model.service import SECRETS_MAX, SettingOrigins
from colla.model.service import Specification as Specification
from colla.model.service_settings import SettingChange

TRASH_RETENTION_DAYS = 30
"""The number of days for which a removed service's volume stays in the trash."""
API_VERSION = "v1"
SOCKET_NAME = "api.sock"
TOKEN_FILE_NAME = "api.token"
TOKEN_HEADER = "X-Colla-Token"
OPERATION_HEADER = "X-Colla-Operation"
"""A random ID that a client gives to a request, so that it can cancel the request."""


class ApiError(msgspec.Struct, frozen=True):
    """The body of an error response.

    Attributes:
        code: A stable identifier for programs, such as `not_found`.
        message: What failed, for people to read.
        hint: What to do about it. May be empty.
    """

    code: str
    message: str
    hint: str = ""


class EmptyResponse(msgspec.Struct, frozen=True):
    """The response to a successful request that returns no data."""


class OperationCancelResponse(msgspec.Struct, frozen=True):
    """The outcome of canceling a request.

    Attributes:
        canceled: True if the request will change nothing, and False if it has already begun its change.
    """

    canceled: bool


# -- the local node


class NodeResources(msgspec.Struct, frozen=True):
    """The total hardware resources of the local machine. Its owner may contribute a part of them."""

    cpus: int = 0
    memory_bytes: int = 0
    disk_free_bytes: int = 0


class ConnectBackInfo(msgspec.Struct, frozen=True):
    """Instructions for a joining node that could not reach any node of the group.

    Attributes:
        reason: Why no connection was made.
        code: The connect-back code: a `colla node connect` command with this node's ID and addresses. The
            inviter runs it, so that both sides dial at once (NAT hole punching).
    """

    reason: str
    code: str


class LocalVolumeInfo(msgspec.Struct, frozen=True):
    """What the local node stores of one service's volume, and what it is doing with it.

    Attributes:
        state: `running` or `stopping` if the service's program is on this node. After it has stopped,
            `sending` while its last writes are on their way to other nodes, and `unsent` if they are not.
            Otherwise `stored`.
    """

    service: str
    disk_bytes: int
    is_primary: bool
    state: Literal["running", "stopping", "sending", "unsent", "stored"]


class LocalNodeInfo(msgspec.Struct, frozen=True):
    """The identity, configuration and current load of the local node.

    Attributes:
        node: This node's ID.
        group: The group's ID.
        election: The algorithm that elects each service's master (the node that schedules its replicas):
            `hashing` or `contention`.
        member: The ID of the member (person) who owns this node. Empty until the node has joined.
        joined: Whether the group has admitted this node.
        join_error: Why joining failed, or why the node no longer belongs to the group. Empty otherwise.
        version: The version of colla that the node runs.
        port: The UDP port for connections between nodes.
        gateway: The loopback `HOST:PORT` of the HTTP gateway through which the owner opens services.
        addresses: Where other nodes can dial this one, as `HOST:PORT` or `relay:URL`.
        contribution: The resources that the owner offers to the group.
        environments: The kinds of execution environment (runtime) that are available, such as `container`.
        replicas: The number of replicas on this node.
        objects: The number of objects (stored files or directory trees) on this node, including partial ones.
        resident_bytes: The resident memory of the node's process.
        join_retrying: Whether the node is still trying to join.
        resources: The machine's total hardware resources.
        connect_back: Why this joining node cannot reach the group, and a code that lets the inviter dial it
            instead. None in all other cases.
        forwarded_bytes: How much the node has forwarded between other nodes since it started.
        replicated_bytes: How much volume data the node has sent to other nodes since it started.
    """

    node: str
    name: str
    group: str
    group_name: str
    election: str
    member: str
    member_name: str
    joined: bool
    join_error: str
    version: str
    pid: int
    port: int
    gateway: str
    addresses: tuple[str, ...]
    contribution: Contribution
    environments: tuple[str, ...]
    replicas: int
    objects: int
    object_bytes: int
    resident_bytes: int
    uptime_s: float
    join_retrying: bool = False
    resources: NodeResources = NodeResources()
    connect_back: ConnectBackInfo | None = None
    forwarded_bytes: int = 0
    replicated_bytes: int = 0
    volumes: tuple[LocalVolumeInfo, ...] = ()


class ContributeRequest(msgspec.Struct, frozen=True):
    """A request to replace this node's whole contribution (the resources that it offers to the group)."""

    contribution: Contribution


class ContributeResponse(msgspec.Struct, frozen=True):
    """The result of changing the resources that this node offers to the group.

    Attributes:
        contribution: The offer that is now in effect.
        replicas_left: The number of replicas that must still move or stop to comply with it.
    """

    contribution: Contribution
    replicas_left: int


class ConnectRequest(msgspec.Struct, frozen=True):
    """A request to dial `address` (`host:port`), where a node of the group may be listening."""

    address: str


class ConnectBackRequest(msgspec.Struct, frozen=True):
    """A request to dial a joining node that cannot reach this one, for NAT hole punching.

    Attributes:
        code: The text with that node's ID and addresses that its `colla join` printed.
    """

    code: str


class ConnectBackResponse(msgspec.Struct, frozen=True):
    """The name of the node that joined the group after it was dialed back."""

    node: str


class LeaveRequest(msgspec.Struct, frozen=True):
    """A request for this node to leave the group permanently.

    Attributes:
        skip_drain: Leave at once, without waiting for the replicas to move to other nodes.
        force: Leave even if the group loses its last administrator or the last copy of some data, and do not
            wait for the last writes of programs.
        archive_directory: After the node stops, move its group directory out of this machine's list of
            groups.
    """

    skip_drain: bool = False
    force: bool = False
    archive_directory: bool = False


class ShutdownRequest(msgspec.Struct, frozen=True):
    """A request to stop the node.

    Attributes:
        keep_replicas: Leave its replicas running.
        force: Stop within seconds, even if the last writes of its programs have not been sent by then.
    """

    keep_replicas: bool = False
    force: bool = False


class AbsenceQuery(msgspec.Struct, frozen=True):
    """A query for the effects of stopping the local node, or of pausing it if `stays_online` is true."""

    stays_online: bool = False


class NodeEventsQuery(msgspec.Struct, frozen=True):
    """A query for this node's log of notifications, such as peers going offline or a full disk.

    Attributes:
        follow: Keep the response open and stream new entries too.
        after_s: Return only entries after this Unix time.
    """

    follow: bool = True
    after_s: float = 0.0


class NodeEventInfo(msgspec.Struct, frozen=True):
    """An entry in the local node's event log.

    Attributes:
        kind: A stable identifier for programs, such as `disk_full`.
        text: The description for people.
        service: The ID of the service that the event concerns, or empty.
        node: The name or ID of the node that the event concerns, or empty.
    """

    at_s: float
    kind: str
    text: str
    service: str = ""
    node: str = ""


class DoctorCheck(msgspec.Struct, frozen=True):
    """The result of one diagnostic check of `colla doctor`.

    Attributes:
        status: `ok`, `warning` or `problem`. A check of a domain can also be `waiting`.
        subject: What was checked.
        text: What the check found.
        hint: How to fix it. May be empty.
    """

    status: str
    subject: str
    text: str
    hint: str = ""


# -- services


class ReplicaLocationInfo(msgspec.Struct, frozen=True):
    """The ID of a running replica, and the ID and name of the node that runs it."""

    replica: str
    node: str
    node_name: str


class ServiceInfo(msgspec.Struct, frozen=True):
    """A service's specification, desired state and running replicas.

    Attributes:
        name: The name that resolves to this service. It is `name--member` if another service holds the short
            name.
        owner: The member who owns the service.
        active: Whether the service is meant to be running.
        version: The specification's version number, which increases with each update.
        object: The ID of the object (content-addressed directory tree) that holds the service's files.
        url: The service's address at this node's loopback gateway.
        master: The node that is elected to schedule the service's replicas. Empty if it is unknown or the
            service is inactive.
        locations: The running replicas.
        conflicts: The kinds of setting that were changed concurrently on different nodes. The later change
            won.
    """

    id: str
    name: str
    owner: str
    active: bool
    desired_replicas: int
    version: int
    object: str
    object_bytes: int
    specification: Specification
    url: str
    master: str = ""
    locations: tuple[ReplicaLocationInfo, ...] = ()
    conflicts: tuple[str, ...] = ()
    secrets_missing: tuple[str, ...] = ()
    """The names of required secrets that are not set. No replica starts until they are."""
    can_modify: bool = True
    """Whether this node's member is allowed to modify the service."""
    orphaned: bool = False
    """Whether the owner is no longer a member. The service is stopped until it gets a new owner."""
    runs_on: tuple[str, ...] = ("any",)
    """The members and nodes allowed to run the service, as in `RunsOnRequest`.

    The owner is listed by name.
    """
    dispatcher_missing: bool = False
    """Whether no node that may be the service's master is online. No replica is started or replaced then."""
    purge_at_s: float = 0.0
    """When the service will be purged from the trash (Unix time), or 0 if it is not in the trash."""
    origins: SettingOrigins = SettingOrigins()
    """Where its settings came from, which decides whether a later deploy keeps them."""
    lost_domains: tuple[str, ...] = ()
    """The domains that it lists but does not hold, because another service claims them too."""
    sign_in_page: str = ""
    """The URL at which a browser signs in to use it, or "" if it has no name in the group's domains."""
    https_urls: tuple[str, ...] = ()
    """Its URLs in the group's domains. They work once the gateways have certificates and DNS lists them."""
    has_guarded_release: bool = False
    """Whether the latest deploy had to pass a release command, or a trial with the volume."""
    release_notice: str = ""
    """A sentence about the latest deploy if its release phase is pending or has failed, and otherwise ""."""


class NodePlacementInfo(msgspec.Struct, frozen=True):
    """Why one node does or does not run a replica of a service.

    Attributes:
        status: A stable identifier, such as `running`, `preparing`, `unresponsive` or `ineligible`.
        reason: The explanation, as a sentence.
        score: The scheduler's rating of the node. A higher score means a better candidate.
    """

    node: str
    status: str
    reason: str
    score: float


class ReplicaFailureInfo(msgspec.Struct, frozen=True):
    """The diagnosis of a replica that failed.

    Attributes:
        node: The node on which the replica failed.
        version: The version of the service that the replica ran.
        age_s: The seconds since the failure.
        exit_summary: How the replica ended, as its node observed it.
        cause: The likely cause.
        hint: How to fix it.
        log_lines: The replica's last log lines. Empty unless the caller may read the service's logs.
        node_specific: Whether the cause lies with this node, so that the service may run on another one.
    """

    node: str
    version: int
    age_s: float
    exit_summary: str
    cause: str
    hint: str
    log_lines: tuple[str, ...] = ()
    node_specific: bool = False


class PlacementCheckRequest(msgspec.Struct, frozen=True):
    """A dry run that checks whether any node would agree to run a service, without deploying anything.

    `object_bytes` is the total size of the service's files.
    """

    specification: Specification
    object_bytes: int = 0


class WhyQuery(msgspec.Struct, frozen=True):
    """Options for explaining a service's placement.

    Attributes:
        advice: Also fetch the service's front page, and suggest a domain if it contains absolute links to
            itself.
    """

    advice: bool = False


class WhyResponse(msgspec.Struct, frozen=True):
    """An explanation of why a service's replicas run where they do, and of why any are missing.

    Attributes:
        master: The node that is elected to schedule the service's replicas.
        term: The master's election term, as in Raft.
        nodes: The placement result for each node.
        history: Recent events of the service, as sentences.
    """

    service: str
    master: str
    term: int
    desired_replicas: int
    running_replicas: int
    nodes: tuple[NodePlacementInfo, ...]
    history: tuple[str, ...]
    volume_warnings: tuple[str, ...] = ()
    """For a stateful service: why its volume is not writable, and other warnings for its owner."""
    failures: tuple[ReplicaFailureInfo, ...] = ()
    """For each node, the first and the last failure of the version that last failed there. Oldest first."""
    serving_versions: tuple[int, ...] = ()
    """The service version of each replica that is serving requests."""
    advice: tuple[str, ...] = ()
    """Suggestions for improving the service's configuration."""
    missing_links: tuple[tuple[str, str], ...] = ()
    """The pairs of online nodes that cannot reach each other, by name."""
    fault_tolerance: "FaultToleranceInfo | None" = None
    """Whether the service would survive a node's failure. Set if it is running and advice was requested."""


class FailureForecastInfo(msgspec.Struct, frozen=True):
    """A forecast of what would happen to one service if a given node failed now.

    Attributes:
        remaining_nodes: The other nodes whose replicas would keep serving.
        candidate_nodes: The nodes on which a replacement replica could start.
        blocked_by: What would be missing: `capacity`, `platform`, `files`, `secrets`, `master` (a node to
            schedule it), `data` (a copy of the volume), `quorum`, `disks` (a second disk for writes), `links`
            or `gateway`. It is `unverified` if no node has confirmed that it could take over, and empty if
            nothing is missing.
        capacity_contended: Whether the candidates have capacity for this service, but perhaps not for all
            services that would move.
    """

    service: str
    remaining_nodes: tuple[str, ...] = ()
    candidate_nodes: tuple[str, ...] = ()
    blocked_by: str = ""
    capacity_contended: bool = False
    data_loss: str = ""
    """What the service's volume would lose: `none`, `last_writes` or `replication_lag` (more than 2 s of
    writes). Empty if the service has no volume or would stop.
    """
    outcome: str = "unknown"
    """`survives` if the service would be available without a person's help, `stops`, or `unknown`."""
    reason: str = ""
    """Why the service would or might stop, or why its replica would not be replaced, as a clause."""


class FaultToleranceInfo(msgspec.Struct, frozen=True):
    """Whether a running service would survive the failure of any one online node.

    Attributes:
        outcome: The worst outcome among `forecasts`: `survives`, `unknown` or `stops`.
        summary: The same as a sentence.
        critical_nodes: The nodes without which the service would stop.
        uncertain_nodes: The nodes without which it might stop.
        forecasts: The forecast for the failure of each node that the service uses, by the node's name.
        guarantee_warning: Why its writes are waiting, or may be acknowledged from only one disk.
    """

    service: str
    outcome: str
    summary: str
    critical_nodes: tuple[str, ...] = ()
    uncertain_nodes: tuple[str, ...] = ()
    forecasts: dict[str, FailureForecastInfo] = {}
    guarantee_warning: str = ""
    volume_warning: str = ""
    """A warning that the volume is at least 80 % full or over its limit, or empty."""
    unsupported_nodes: tuple[str, ...] = ()
    """The nodes that offer the service's environment, but whose platform its files are not built for."""
    platform_warning: str = ""
    """The sentences of `summary` that name those nodes, or empty."""
    often_offline_nodes: tuple[str, ...] = ()
    """The nodes that are often offline, if the service would stop without all of them."""
    offline_warning: str = ""
    """The sentences of `summary` that say so, or empty."""


class LogsQuery(msgspec.Struct, frozen=True):
    """A query for the last `tail` log lines of all replicas. With `follow`, new lines are streamed too."""

    tail: Annotated[int, Meta(ge=0, le=1000)] = 200
    follow: bool = False


class ServiceExecRequest(msgspec.Struct, frozen=True):
    """A request to run a command in the environment of a running replica, like `docker exec`.

    Attributes:
        node: The name of the node whose replica to use. If empty, any replica is used.
    """

    command: tuple[str, ...]
    node: str = ""
    timeout_s: Annotated[float, Meta(gt=0, le=3600)] = 60.0
    container: str = ""
    """The container to run in, if the service has several. Defaults to the one that serves its main port."""


class ServiceExecOutput(msgspec.Struct, frozen=True, omit_defaults=True):
    """One chunk of the output of a command that runs in a replica's environment.

    The last chunk sets either `exit_code` or `error`.

    Attributes:
        exit_code: The command's exit code. A value of -N means that signal N ended the command.
        error: Why there is no exit code.
    """

    node: str
    text: str = ""
    exit_code: int | None = None
    error: str = ""


class ServiceLogLine(msgspec.Struct, frozen=True):
    """One log line of a replica.

    Attributes:
        replica: The replica's ID.
        number: A sequence number per replica, or 0 for notes and for the output of failed replicas. A gap
            means that lines were dropped to limit the log's size.
        stream: `stdout`, `stderr`, or `note` for a message from colla that explains why a node's lines are
            missing.
    """

    node: str
    replica: str
    number: int
    at_s: float
    stream: str
    text: str


class ReplicaStatsInfo(msgspec.Struct, frozen=True):
    """A replica's current resource usage. A value is None if the replica's node cannot measure it.

    Attributes:
        replica: The replica's ID.
        cpu_s: The CPU time used so far, in seconds.
    """

    node: str
    replica: str
    cpu_s: float | None
    memory_bytes: int | None
    processes: int | None
    unpersisted_files: tuple[str, ...] = ()
    """A sample of the files that the replica wrote outside a volume. They are lost when the replica stops."""


class DeployRequest(msgspec.Struct, frozen=True):
    """A request to create a service, or to update the member's service of the same name.

    The service is also activated, unless `activate` is false. A setting that an earlier deploy gave by a flag
    keeps its value, unless the specification has a value other than the default or `unset` names it.
    """

    specification: Specification
    object: str
    """The ID of the object that holds the service's files, from `ObjectPutResponse.object`."""
    object_bytes: int
    replicas: int | None = None
    """The desired number of replicas. None keeps the current number. For a new service, it means 3 for a
    static site and 1 otherwise. A service with a volume always runs one replica.
    """
    activate: bool = True
    runs_on: tuple[str, ...] = ()
    """The members and nodes allowed to run the service, as in `RunsOnRequest`.

    If empty, the specification's list or else the current setting applies. By default, any member may run a
    new service.
    """
    volume_unspecified: tuple[str, ...] = ()
    """The volume settings that keep their current values: any of `consistency`, `replicas` and
    `max_size_bytes`. For a new service, an unspecified `consistency` is chosen from the number of nodes that
    can vote, and an unspecified size from their contributions.
    Existing volume paths stay persistent even if the request omits them.
    """
    origins: SettingOrigins = SettingOrigins("api")
    """Where the request's settings came from. Those in its `flags` stay in later deploys."""
    unset: tuple[str, ...] = ()
    """The earlier flags to drop, such as `domain`, `public` or `env.MODE`."""
    secrets: Annotated[dict[str, str], Meta(max_length=SECRETS_MAX)] = {}
    """The secrets to set, as name -> value, before a new service starts. Unchanged values have no effect."""
    guarded: bool = False
    """Whether a service with a volume gets a guarded release phase even without a release command.

    The new version then gets no request until it has passed its health check. If it fails that, the earlier
    version and data are in effect again. See `ServiceChangeResponse.release`.
    """

    def __repr__(self) -> str:
        return f"DeployRequest({self.specification.name})"


class RunsOnRequest(msgspec.Struct, frozen=True):
    """A request to restrict which nodes may run a service, in addition to its owner's nodes.

    Attributes:
        runs_on: Entries of the form `MEMBER`, `member:MEMBER` or `node:NODE`, by name or ID. Alternatively
            `mine` (only the owner's nodes) or `any` (no restriction).
    """

    runs_on: tuple[str, ...]


class ServiceChangeResponse(msgspec.Struct, frozen=True):
    """The result of a change to a service.

    Attributes:
        service: The service's ID.
        durable_nodes: The number of nodes that have stored the change durably.
        created: Whether the change created the service.
        warning: A problem that did not prevent the change, such as a failed snapshot. Empty if none occurred.
        changes: For the deploy of an existing service, what it changed.
        kept: For a deploy, the settings that kept their values from earlier flags.
        release: For a deploy, the ID of the release phase that the version must pass, or 0.
    """

    service: str
    name: str
    durable_nodes: int
    created: bool = False
    warning: str = ""
    changes: tuple[SettingChange, ...] = ()
    kept: tuple[str, ...] = ()
    release: int = 0


class AppVariable(msgspec.Struct, frozen=True):
    """A variable of a Compose file that the user can set when deploying.

    Attributes:
        required: Whether the deployment fails without a value.
        no_default: Whether the file gives no default value. If false, `default` holds it.
        secret: Whether the value looks like a password or a key.
    """

    name: str
    required: bool
    no_default: bool
    default: str
    description: str
    secret: bool


class DashboardDeployRequest(msgspec.Struct, frozen=True):
    """A request to deploy files that were uploaded through the dashboard (the node's web interface).

    Attributes:
        name: The service's name. Defaults to the name of the uploaded directory.
        replace: Update an existing service of that name instead of failing with `name_taken`.
        values: For a Compose file, the values of its variables.
        internet: For a Compose file, whether the service may connect to the Internet.
    """

    name: str = ""
    replace: bool = False
    values: dict[str, str] = {}
    internet: bool = False
    memory_bytes: int = 0
    """For a Compose file, the service's memory limit, or 0 for the default."""
    grants: tuple[str, ...] = ()
    """The privileges that the user grants to the uploaded project, as `colla deploy --grant` names them."""


class ScaleRequest(msgspec.Struct, frozen=True):
    """A request to change a service's desired number of replicas.

    For a service with a volume, `replicas` is instead the number of nodes that store a copy of the volume.
    """

    replicas: int


class RemoveServiceQuery(msgspec.Struct, frozen=True):
    """Options for removing a service.

    By default, a service with a volume goes to the trash, from which it can be restored for 30 days. With
    `purge`, its volume and snapshots are deleted at once.
    """

    purge: bool = False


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
            only offline nodes may have it. It is None for a snapshot that is stored as encrypted objects.
    """

    name: str
    at_s: float
    trigger: str
    version: int
    size_bytes: int
    writes_since: int
    nodes: tuple[str, ...] | None = None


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
        advice: Warnings and suggestions for the owner.
        purge_at_s: When the volume will be purged from the trash (Unix time), or 0 if it is not in the trash.
        min_replicas: How many disks must hold a write now before a response acknowledges it.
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
    """How changes are captured: `sqlite` (from its write-ahead log) or `freeze` (by briefly pausing the
    service). Empty if the service is not running or the caller may not modify it.
    """
    capture_reason: str = ""
    error: str = ""
    advice: tuple[str, ...] = ()
    rollback_version: int = 0
    """The version that a rollback with the volume would restore, or 0. `rollback_snapshot` has its data."""
    rollback_snapshot: str = ""
    purge_at_s: float = 0.0
    min_replicas: int = 1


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
        warning: Why no snapshot could be taken beforehand, or empty.
    """

    service: str
    undo_snapshot: str
    secrets: tuple[str, ...] = ()
    warning: str = ""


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


BACKUP_CREDENTIALS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_DEFAULT_REGION")
BACKUP_INTERVAL_S_MIN, BACKUP_INTERVAL_S_MAX = 60.0, 365 * 86400.0
_Credential = Annotated[str, Meta(max_length=4096)]


class BackupRepository(msgspec.Struct, frozen=True):
    """A restic repository outside the group.

    Attributes:
        address: An absolute path, `sftp:USER@HOST:/PATH` or `s3:https://HOST/BUCKET`.
        recovery_key: Its password. When backups are enabled, empty means the previous key or a new one.
        credentials: For S3, the values of `AWS_ACCESS_KEY_ID` and the other `AWS_` variables, by name.
    """

    address: str
    recovery_key: _Credential = ""
    credentials: dict[str, _Credential] = {}

    def __repr__(self) -> str:
        return f"BackupRepository({self.address})"


class BackupEnableRequest(msgspec.Struct, frozen=True):
    """A request to back up a service to `repository` every `interval_s` seconds."""

    repository: BackupRepository
    interval_s: Annotated[float, Meta(ge=BACKUP_INTERVAL_S_MIN, le=BACKUP_INTERVAL_S_MAX)] = 86400.0


class BackupScheduleInfo(msgspec.Struct, frozen=True):
    """The state of a service's scheduled backups. A time of 0 means never.

    Attributes:
        interval_s: The time between backups, or 0 if they are disabled or a transfer has stopped them.
        last_backup_s: When the latest successful backup started.
        last_node: The node that made it.
        due_s: When the next backup is or was due.
        last_check_s: When a sample of the repository's data was last read back, which happens weekly.
        running_on: The node that is making a backup now, if any.
        error: What went wrong in the latest run, if anything.
        warning: What needs the owner's attention, such as two missed runs.
        last_verified_s: When a check last found all parts of the latest backup in the repository.
    """

    service: str
    repository: str
    interval_s: float = 0.0
    last_backup_s: float = 0.0
    last_node: str = ""
    due_s: float = 0.0
    last_check_s: float = 0.0
    running_on: str = ""
    error: str = ""
    warning: str = ""
    last_verified_s: float = 0.0


class BackupEnableResponse(msgspec.Struct, frozen=True):
    """The new schedule, and the key without which the repository cannot be read."""

    schedule: BackupScheduleInfo
    recovery_key: str

    def __repr__(self) -> str:
        return f"BackupEnableResponse({self.schedule})"


class BackupRunResponse(msgspec.Struct, frozen=True):
    """A completed backup.

    Attributes:
        id: The ID of restic's snapshot.
        files_read: How many of its `files` were new or changed.
        added_bytes: The size of the new data, before compression.
        warning: What the backup lacks, what damage the repository had, or why it could not be pruned.
    """

    service: str
    id: str
    files: int
    files_read: int
    added_bytes: int
    warning: str = ""


class BackupListRequest(msgspec.Struct, frozen=True):
    """A selection of backups.

    Attributes:
        service: The name of the service. With a `repository`, empty selects all services.
        repository: Where to look. Defaults to the repository of the service's schedule.
    """

    service: str = ""
    repository: BackupRepository | None = None


class BackupInfo(msgspec.Struct, frozen=True):
    """A backup in a repository.

    Attributes:
        id: The ID that restic's snapshot had when it was made.
        service: The name that the service had then.
        sequence: Its place in the order of the repository's backups, which does not depend on any clock.
        is_damaged: Whether a check found that the repository has lost a part of it.
        verified_s: When a check last found all of its parts, or 0 if this node does not know of one.
    """

    id: str
    service: str
    service_id: str
    at_s: float
    sequence: int = 0
    is_damaged: bool = False
    verified_s: float = 0.0


class BackupRestoreRequest(msgspec.Struct, frozen=True):
    """A request to create a service from a backup.

    Attributes:
        id: The start of the backup's ID. Defaults to the newest backup in `source` that is not damaged.
        name: The new service's name. Defaults to the name in the backup.
    """

    source: BackupListRequest
    id: str = ""
    name: str = ""


class BackupRestoreResponse(msgspec.Struct, frozen=True):
    """A service that was created from `backup`. `warnings` says what differs from what one may expect."""

    service: str
    backup: BackupInfo
    durable_nodes: int
    warnings: tuple[str, ...] = ()


class VolumeResizeRequest(msgspec.Struct, frozen=True):
    """A request to set the size limit of a volume."""

    size_bytes: int


class VolumeResizeResponse(msgspec.Struct, frozen=True):
    """A volume's new size limit, with warnings if it is not in force yet or the nodes cannot hold it."""

    service: str
    size_bytes: int
    warnings: tuple[str, ...] = ()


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


class RollbackRequest(msgspec.Struct, frozen=True):
    """A request to roll a service back to its previous version.

    Attributes:
        restore_volume: Also restore the volume to its state before the update.
    """

    restore_volume: bool = False


class RollbackResponse(msgspec.Struct, frozen=True):
    """The result of a rollback.

    Attributes:
        version: The earlier version that was restored. It is published under a new version number.
        branch: The name under which the volume's replaced content was saved. Empty unless the volume was
            restored too.
        warning: Why no snapshot could be taken beforehand, or empty.
        changes: The settings that the rollback changed.
    """

    service: str
    version: int
    branch: str = ""
    warning: str = ""
    changes: tuple[SettingChange, ...] = ()


class PortForwardRequest(msgspec.Struct, frozen=True):
    """A request to forward a port on this machine to a service's running replicas, like `kubectl
    port-forward`.

    `port` is the local port to listen on. With 0, a free one is chosen.
    """

    service: str
    port: int = 0
    to: str = ""
    """The container port to forward to, as `[CONTAINER:]PORT[/udp]`. Defaults to the service's main port."""
    shared: bool = False
    """Whether to reuse one forward to the service's main port, which the caller then need not close."""


class PortForwardResponse(msgspec.Struct, frozen=True):
    """An open port forward. The local `port` stays open until it is closed or the node stops."""

    service: str
    port: int
    udp: bool = False


class LoginLinkResponse(msgspec.Struct, frozen=True):
    """A one-time URL that logs a browser in and opens a service or the dashboard. It expires in 5 minutes.

    Attributes:
        service: The service that the link opens, or empty for the dashboard.
    """

    service: str
    url: str
    required: bool
    """Whether even the member's own browser needs the link, because this operating system does not report
    which user opened a connection.
    """


class QrCodeRequest(msgspec.Struct, frozen=True):
    """A request to encode `text` as a QR code."""

    text: str


class QrCodeResponse(msgspec.Struct, frozen=True):
    """A QR code as vector graphics.

    Attributes:
        size: The width and height in modules (squares), including the margin.
        path: SVG path data that draws the dark modules.
    """

    size: int
    path: str


# -- the group


class MemberSummary(msgspec.Struct, frozen=True):
    """A member (person) of the group.

    Attributes:
        role: `administrator`, `member` or `guest`.
        nodes: The names of the member's nodes.
        online: Whether any of those nodes is online.
        me: Whether this member owns the local node.
    """

    id: str
    name: str
    role: str
    nodes: tuple[str, ...]
    online: bool
    me: bool = False


class NodeSummary(msgspec.Struct, frozen=True):
    """A node of the group, as the local node sees it.

    Attributes:
        node: The node's ID.
        member: The member who owns the node.
        status: `online`, `suspected` (possibly failed), `offline`, or `left` (shut down cleanly).
        me: Whether this is the local node.
        since_s: When that status began (Unix time), or 0 if it is unknown.
        agents: The roles that the node performs: any of `user`, `repository` (stores objects), `group`
            (admits members), `dispatcher` (schedules replicas) and `executor` (runs them).
        environments: The kinds of runtime that it offers, such as `container`.
        draining: Whether it is moving its replicas to other nodes.
        paused: Whether its owner has suspended its contribution.
        cpus: The CPUs that the node contributes. `memory_bytes` and `disk_bytes` are contributed amounts too.
        path: How the local node is connected to it: `direct`, `relayed`, `forwarded`, or empty without a
            connection.
        rtt_ms: The round-trip time from the local node, or 0 without a connection.
        version: The version of colla that it runs.
        forwarder: The name of the node on which a `forwarded` path depends.
        platform: Its operating system and processor, such as `linux-aarch64`, or empty if it is unknown.
        python: The version of its Python, such as `3.11`, or empty if it is unknown.
        https: Whether its owner lets it be a gateway for the group's domains.
        incompatibility: Why its version cannot work with that of the local node, or empty.
        allows_exec: Whether its owner allows commands and terminals in its replicas.
    """

    node: str
    name: str
    member: str
    status: str
    me: bool
    since_s: float
    agents: tuple[str, ...]
    environments: tuple[str, ...]
    draining: bool
    paused: bool
    cpus: float
    memory_bytes: int
    disk_bytes: int
    labels: dict[str, str]
    path: str = ""
    rtt_ms: float = 0.0
    version: str = ""
    forwarder: str = ""
    platform: str = ""
    python: str = ""
    https: bool = False
    incompatibility: str = ""
    allows_exec: bool = False


UpgradePolicy = Literal["ask", "automatic", "never"]
UpgradePhase = Literal["current", "offered", "declined", "downloading", "waiting", "draining", "failed"]


class ReleaseSummary(msgspec.Struct, frozen=True):
    """A build of colla that an administrator has published for one platform.

    Attributes:
        publisher: The name of that administrator.
        size_bytes: The size of the bundle, which is the file that installs it.
        sha256: The hash of the bundle.
        files: The names of further programs in the release, which nodes fetch when they need them.
    """

    version: str
    platform: str
    publisher: str
    size_bytes: int
    sha256: str
    files: tuple[str, ...] = ()


class UpgradeStatus(msgspec.Struct, frozen=True):
    """The version of the local node, and the state of its upgrade.

    Attributes:
        policy: Whether the node waits for its owner's consent to a release, needs none, or never upgrades.
        phase: `current` if nothing is offered. An offer is `offered` until it is accepted, `declined` by the
            policy, or `failed` after a rollback. The other phases are the steps of an upgrade.
        text: The same as sentences for the owner.
        offer: The ID with which the offer is accepted, or empty.
        release: The offered release, or null if the offered version is already installed on this computer.
        is_stalled: Whether downloading or unpacking has failed. The node tries again later.
    """

    version: str
    policy: UpgradePolicy
    phase: UpgradePhase
    text: str
    offered_version: str = ""
    offer: str = ""
    release: ReleaseSummary | None = None
    is_stalled: bool = False


class AcceptUpgradeRequest(msgspec.Struct, frozen=True):
    """The owner's consent to the release that `UpgradeStatus.offer` identifies."""

    offer: str


class UpgradePolicyRequest(msgspec.Struct, frozen=True):
    """A request to change what the local node does with the group's releases."""

    policy: UpgradePolicy


class PublishReleaseRequest(msgspec.Struct, frozen=True):
    """A request to publish a release.

    `paths` are absolute paths of bundles of one version, and of further programs named `NAME-PLATFORM`.
    """

    paths: tuple[str, ...]


class PublishReleaseResponse(msgspec.Struct, frozen=True):
    """The published releases, the number of nodes that store their files, and the local node's upgrade."""

    releases: tuple[ReleaseSummary, ...]
    copies: int
    status: UpgradeStatus


class GroupStatusResponse(msgspec.Struct, frozen=True):
    """An overview of the group: the local node, all nodes, all services, and current warnings."""

    node: LocalNodeInfo
    nodes: tuple[NodeSummary, ...]
    services: tuple[ServiceInfo, ...]
    warnings: tuple[str, ...] = ()
    fault_tolerance: tuple[FaultToleranceInfo, ...] = ()
    """Empty in the API, because it needs queries to other nodes. `colla status --json` fills it in."""
    recovery_warning: str = ""
    """The one of `warnings` that says that the group depends on its only administrator's node, or ""."""
    upgrade: UpgradeStatus | None = None


class InviteRequest(msgspec.Struct, frozen=True):
    """A request to create an invite, either for new members or for more nodes of an existing member.

    Attributes:
        own_node: Invite another node of the calling member, instead of a new member.
        expiry_s: The invite's lifetime in seconds.
        role: The role that new members get: `administrator`, `member` or `guest`.
        uses: How many times the invite can be used.
        member: Invite a node for the member of this name, for example one who lost their only node.
        external_relay: The URL of a relay outside the group. From now on this node listens there and names it
            in its invites. The value `none` turns that off.
        recovery: Create the lasting token of a recovery file instead, and ignore the first five fields.
            The token is not valid until a second request passes it as `saved_token`.
        saved_token: With `recovery`, the token from the first request, once it has been saved in a file.
    """

    own_node: bool = False
    expiry_s: float = 7 * 24 * 3600.0
    role: str = "member"
    uses: int = 1
    member: str = ""
    external_relay: str = ""
    recovery: bool = False
    saved_token: str = ""


class InstallerInfo(msgspec.Struct, frozen=True):
    """A bundle that an invite can install.

    Attributes:
        platform: Its platform, or "" for a shell script that has no header.
        version: The version of colla in it, or "" likewise.
        requirements: The systems on which it runs, in words.
        sha256: The file's hash in hexadecimal.
        file: Its path on the node's machine, or "" if only the group stores it.
    """

    platform: str
    version: str
    requirements: str
    sha256: str
    size_bytes: int
    file: str = ""


class InstallersQuery(msgspec.Struct, frozen=True):
    """A query for the installers of an invite file.

    Attributes:
        platform: One platform, such as `linux-aarch64`. By default, all whose installer is a shell script.
    """

    platform: str = ""


class InstallersResponse(msgspec.Struct, frozen=True):
    """The installers for an invite file, each of which has a file.

    Attributes:
        warning: What the inviter should know about them, or empty.
    """

    installers: tuple[InstallerInfo, ...]
    warning: str = ""


class InstallCommandInfo(msgspec.Struct, frozen=True):
    """A shell command that installs colla and joins the group in one step.

    Attributes:
        command: The command. Empty if no node can serve the installer.
        works_outside_lan: Whether it works from anywhere. If false, it is only certain to work in this node's
            LAN.
        requirements: The systems on which the installer runs, in words.
        error: Why this node cannot serve the installer.
        warning: What the inviter should know, such as that one platform's installer could not be fetched.
        platforms: The platforms for which this node has installers, including those that need an invite file.
    """

    command: str
    works_outside_lan: bool
    requirements: str
    error: str = ""
    warning: str = ""
    platforms: tuple[str, ...] = ()


class InviteResponse(msgspec.Struct, frozen=True):
    """A new invite.

    Attributes:
        join_token: The text to pass to `colla join`.
        durable_nodes: The number of nodes that have stored the invite durably.
        install: A command that also installs colla. None if this node has no installer to serve.
    """

    join_token: str
    group_name: str
    expires_at_s: float
    durable_nodes: int
    install: InstallCommandInfo | None = None
    connectivity_warning: str = ""
    """What may prevent nodes outside this LAN from connecting. Empty if no obstacle is known."""
    id: str = ""
    """The ID with which the invite is listed and revoked."""


# -- membership: roles, removals, names, invites and service ownership


class RoleRequest(msgspec.Struct, frozen=True):
    """A request to set a member's role to `administrator`, `member` or `guest`."""

    role: str


class RenameRequest(msgspec.Struct, frozen=True):
    """A request to rename a member, a node or a service."""

    name: str


class ReasonRequest(msgspec.Struct, frozen=True):
    """The body of a removal request, which gives an optional reason as free text.

    All members can read the reason, including the one who is removed.
    """

    reason: str = ""


class RemoveMemberRequest(ReasonRequest, frozen=True):
    """A request to remove a member. `with_invited` also removes everyone they invited, transitively."""

    with_invited: bool = False


class TransferServiceRequest(msgspec.Struct, frozen=True):
    """A request to transfer a service to the member of this name, or to the caller if `member` is empty."""

    member: str = ""


class DelegatesRequest(msgspec.Struct, frozen=True):
    """A request to replace a service's delegates: the members, by name, who may modify it like its owner."""

    members: tuple[str, ...]


class GroupChangeResponse(msgspec.Struct, frozen=True):
    """The result of a change to the group.

    Attributes:
        durable_nodes: The number of nodes that have stored the change durably.
        warnings: After a removal, which secrets the removed nodes could read and how to rotate them.
    """

    durable_nodes: int
    warnings: tuple[str, ...] = ()


class AuditEntry(msgspec.Struct, frozen=True):
    """An entry in the group's audit log of security-relevant actions.

    Attributes:
        at_s: When it happened (Unix time), by the clock of `node`.
        kind: `group_created`, `joined`, `role_changed`, `member_removed`, `left`, `node_removed`,
            `invite_revoked`, `token_created`, `token_revoked`, `exec` or `secret_keys_shared`.
        text: The description for people.
        node: The node that recorded the entry. Other nodes cannot verify that what it reports is true.
    """

    at_s: float
    kind: str
    text: str
    node: str


class TokenCreateRequest(msgspec.Struct, frozen=True):
    """A request to create an access token, which lets a device without a node use services.

    Attributes:
        name: A label for the token's holder.
        services: The services that the token may access. If empty, it may access all, including future ones.
        ttl_s: The token's lifetime in seconds.
        personal: Whether single sign-on treats the holder as the member, and not as a user of its own.
        operator_domain: A domain at which the token may also make changes in the dashboard. The caller must
            own it, and only the caller's nodes may ever have been its gateways. It implies `dashboard`.
        dashboard: Whether the token also opens the dashboard, read-only, at the group's domains. Such a token
            must be personal and for all services.
    """

    name: str
    services: tuple[str, ...] = ()
    ttl_s: float = 90 * 24 * 3600.0
    personal: bool = False
    operator_domain: str = ""
    dashboard: bool = False


class DomainGatewayInfo(msgspec.Struct, frozen=True):
    """A node that may terminate TLS for a domain.

    Attributes:
        status: `serving`, or the first thing that it lacks: `offline`, `no-consent`, `not-listening`,
            `no-address` or `no-certificate`. This is what the node reports; `colla domain check` tests it.
        addresses: Its public IP addresses, or its last ones if it is offline.
    """

    node_name: str
    status: str
    addresses: tuple[str, ...]


class DomainInfo(msgspec.Struct, frozen=True):
    """A domain that the group serves over HTTPS.

    Attributes:
        owner: The member who decides on its gateways and host names.
        dns: Who maintains its address records: `manual`, `provider` or `zone`.
        acme_directory: The URL of its certificate authority.
        hosts: The service that each host name leads to.
        ports: The service that each published port, such as `2222/tcp`, leads to.
    """

    name: str
    owner: str
    dns: str
    acme_directory: str
    gateways: tuple[DomainGatewayInfo, ...]
    hosts: dict[str, str]
    ports: dict[str, str] = {}


class DomainAddRequest(msgspec.Struct, frozen=True):
    """A request to add a domain or to change it. Empty fields leave an existing domain as it is.

    Attributes:
        gateways: The nodes to add to its gateways.
        removed_gateways: The nodes to remove from them. Their certificates are revoked.
        owner: The member who owns the domain. The default is the caller.
        acme_directory: The URL of the certificate authority. The default is Let's Encrypt.
        dns: Who maintains the address records: `manual`, `zone`, or a provider by `dyndns2` or `rfc2136`.
        dns_server: The provider's URL or name server. This and the next two default to the present values.
        dns_user: The user name at the provider, or the name of the TSIG key.
        dns_name: The name whose addresses the gateways set. The default is `gateways.NAME`.
        dns_secret: The password or TSIG key. It is stored encrypted, and is never returned.
    """

    name: str
    gateways: tuple[str, ...] = ()
    removed_gateways: tuple[str, ...] = ()
    owner: str = ""
    acme_directory: str = ""
    dns: str = ""
    dns_server: str = ""
    dns_user: str = ""
    dns_name: str = ""
    dns_secret: str = ""


class HostBindRequest(msgspec.Struct, frozen=True):
    """A request to make the name `host`, in one of the group's domains, lead to `service`."""

    host: str
    service: str


class PortPublishRequest(msgspec.Struct, frozen=True):
    """A request to forward a port of a domain's gateways to a service.

    Attributes:
        port: The port that visitors connect to, as `NUMBER` or `NUMBER/udp`.
        target: The number of the service's public port. With 0, that is the only one with this protocol,
            or else the one with the same number.
    """

    port: str
    service: str
    target: int = 0


class DomainChangeResponse(msgspec.Struct, frozen=True):
    """A domain after a change or before its removal, and the number of nodes that store the change."""

    domain: DomainInfo
    durable_nodes: int


class AccessTokenInfo(msgspec.Struct, frozen=True):
    """An access token (a credential for a device without a node, such as a phone), without its password.

    Attributes:
        name: A label for the token's holder.
        member: The member who created the token.
        services: The services that the token may access. Empty means all.
        status: `valid`, `expired`, `revoked` or `void`. A token is void if the node that created it is no
            longer in the group, or if two nodes claim to have created it.
        user: The user name with which single sign-on presents the holder to services.
        operator_domain: The domain at which the token may make changes in the dashboard, or empty.
        dashboard: Whether the token opens the dashboard.
    """

    id: str
    name: str
    member: str
    services: tuple[str, ...]
    expires_at_s: float
    status: str
    user: str = ""
    operator_domain: str = ""
    dashboard: bool = False

    def describe_scope(self) -> str:
        """Return what the token opens, as a phrase such as `all services and the read-only dashboard`."""
        if self.operator_domain:
            return f"all services and the dashboard with changes at {self.operator_domain}"
        if self.dashboard:
            return "all services and the read-only dashboard"
        return ", ".join(self.services) or "all services"


class AccessLink(msgspec.Struct, frozen=True):
    """One way in which a device reaches services with a new access token.

    Attributes:
        network: From where it works: `internet`, `lan` or `vpn`.
        link: A URL that signs a browser in with the token, or "" if the password must be typed.
        addresses: The URL of each accessible service, by service name.
        warning: Why it does not work yet, or "".
    """

    network: str
    link: str
    addresses: dict[str, str]
    warning: str = ""


class TokenCreateResponse(msgspec.Struct, frozen=True):
    """A newly created access token. This is the only response that contains its password.

    `link` and `addresses` are those of the best entry of `links`, or empty if there is none.

    Attributes:
        link: A URL that logs a browser in with the token.
        addresses: The URL of each accessible service, by service name.
        links: The ways to use the token: at the group's domains, and at this node's LAN and VPN addresses.
    """

    token: AccessTokenInfo
    password: str
    link: str
    addresses: dict[str, str]
    links: tuple[AccessLink, ...] = ()


class TokenRevokeResponse(msgspec.Struct, frozen=True):
    """The name of a revoked access token, and the number of nodes that have stored the revocation durably."""

    name: str
    durable_nodes: int


class InviteInfo(msgspec.Struct, frozen=True):
    """An invite and its usage, without its join token.

    Attributes:
        inviter: The member who created the invite.
        uses: How many times the invite can be used in total.
        used_by: The nodes that joined with it.
        status: `open`, `used`, `expired`, `revoked`, or `void` if its creator is not allowed to invite (any
            longer).
        mine: Whether the inviter owns the local node.
    """

    id: str
    inviter: str
    node: str
    """The node on which the invite was created."""
    role: str
    """The role that new members get. Empty if the invite is for nodes of an existing member."""
    member: str
    """The existing member whose nodes the invite admits. Empty if the invite is for new members."""
    uses: int
    used_by: tuple[str, ...]
    expires_at_s: float
    status: str
    mine: bool
    recovery: bool = False
    """Whether the join token is kept in a recovery file."""


class FormerMemberInfo(msgspec.Struct, frozen=True):
    """A person who is no longer a member of the group.

    Attributes:
        status: `removed` or `left`.
        text: A sentence that describes the departure.
        at_s: When it happened (Unix time).
    """

    id: str
    name: str
    status: str
    text: str
    at_s: float


# -- messages, events and presence


class SendMessageRequest(msgspec.Struct, frozen=True):
    """A request to send a text message to members.

    Attributes:
        to: The recipients, by name or ID.
        to_all: Send the message to all other members.
        reply_to: The ID of the message that this one replies to, or empty.
    """

    text: str
    to: tuple[str, ...] = ()
    to_all: bool = False
    reply_to: str = ""


class SendMessageResponse(msgspec.Struct, frozen=True):
    """The result of sending a message.

    Attributes:
        message: The new message's ID.
        recipient_nodes: The number of the recipients' nodes that can decrypt the message.
        durable_nodes: The number of nodes that have stored the message durably.
    """

    message: str
    recipient_nodes: int
    durable_nodes: int


class MessageInfo(msgspec.Struct, frozen=True):
    """A text message between members.

    Attributes:
        cursor: The message's position in the local mailbox. Pass it as `after` to get later messages.
        sender: The member who wrote the message.
        node: The node from which it was sent.
        to: The recipients. Empty for a message to all members.
        reply_to: The ID of the message that this one replies to, or empty.
        read: Whether the message is marked as read.
        readable: False if this node cannot decrypt the message, because it was added later. `text` is then
            empty.
        delivered_s: For a sent message, when it reached each recipient (Unix time).
        read_s: For a sent message, when each recipient read it (Unix time).
    """

    id: str
    cursor: int
    sender: str
    node: str
    to: tuple[str, ...]
    at_s: float
    text: str
    reply_to: str = ""
    read: bool = False
    readable: bool = True
    delivered_s: dict[str, float] = {}
    read_s: dict[str, float] = {}


class MessagesQuery(msgspec.Struct, frozen=True):
    """A query for the local member's messages.

    Attributes:
        after: The `cursor` of an earlier response, or 0 to start at the oldest message.
        sent: List sent messages instead of received ones.
        unread: List only unread messages.
        limit: The maximum number of messages in a page.
    """

    after: int = 0
    sent: bool = False
    unread: bool = False
    limit: int = 64


class MessagesResponse(msgspec.Struct, frozen=True):
    """One page of messages, oldest first.

    Attributes:
        cursor: The value to pass as `after` to get the next page.
        at_end: Whether there are no further messages at present.
    """

    messages: tuple[MessageInfo, ...]
    cursor: int
    at_end: bool


class MarkReadRequest(msgspec.Struct, frozen=True):
    """A request to mark the messages with these IDs as read."""

    messages: tuple[str, ...]


class MarkReadResponse(msgspec.Struct, frozen=True):
    """The number of the specified messages that changed from unread to read."""

    count: int


class PublishEventRequest(msgspec.Struct, frozen=True):
    """A request to publish an application event to `topic`. `data` is any JSON value of at most 16 KiB."""

    topic: str
    data: Any = None


class PublishEventResponse(msgspec.Struct, frozen=True):
    """The ID of a published event, and the number of nodes that have stored it durably."""

    event: str
    durable_nodes: int


class GroupEventInfo(msgspec.Struct, frozen=True):
    """An event in the group's publish-subscribe log.

    An application's event carries `data`. An event of colla itself has the topic `group`, and carries `kind`,
    `text` and its subject (`service`, `about_node` or `about_member`).

    Attributes:
        cursor: The event's position in the local log. Pass it as `after` to get later events.
        member: The member who owns `node`.
        node: The node that published the event.
    """

    id: str
    cursor: int
    topic: str
    at_s: float
    member: str
    node: str
    data: Any = None
    kind: str = ""
    text: str = ""
    service: str = ""
    about_node: str = ""
    about_member: str = ""


class EventsQuery(msgspec.Struct, frozen=True):
    """A query for the events in the group's publish-subscribe log.

    Attributes:
        after: The `cursor` of an earlier response, or 0 to start at the oldest event.
        subscriber: The name of a durable subscriber on this node. If set, start after its last acknowledged
            event instead.
        topics: Topics separated by commas. If empty, all topics match.
        past: Start a new subscriber at the oldest retained event. By default it receives only future events.
    """

    after: int = 0
    subscriber: str = ""
    topics: str = ""
    past: bool = False
    limit: int = 256


class EventsResponse(msgspec.Struct, frozen=True):
    """One page of group events, oldest first.

    Attributes:
        cursor: The value to pass as `after` to get the next page.
        at_end: Whether there are no further events at present.
    """

    events: tuple[GroupEventInfo, ...]
    cursor: int
    at_end: bool


class SubscriberAckRequest(msgspec.Struct, frozen=True):
    """An acknowledgment that an event subscriber has processed all events up to and including `cursor`.

    `cursor` comes from a listed event or page. The subscriber's next listing starts after it.
    """

    cursor: int


class SubscriberInfo(msgspec.Struct, frozen=True):
    """A named, durable reader of the group's events on this node.

    `cursor` is the position of the last event that it has acknowledged. Its next listing starts after that.
    """

    name: str
    cursor: int


class MemberPresenceInfo(msgspec.Struct, frozen=True):
    """Whether a member is online, on which nodes, and with which resources.

    Attributes:
        me: Whether this member owns the local node.
        since_s: Since when the longest-running of the member's online nodes has been online (Unix time), or 0
            if the member is offline.
        last_seen_s: When the local node last saw one of the member's nodes online (Unix time), or 0 if it
            never did.
        cpus: The CPUs that the member's online, unpaused nodes contribute together. `memory_bytes` and
            `disk_bytes` are totals too.
        environments: The kinds of runtime that the online nodes offer, such as `container`.
    """

    member: str
    role: str
    online: bool
    me: bool
    since_s: float
    last_seen_s: float
    online_nodes: tuple[str, ...]
    offline_nodes: tuple[str, ...]
    cpus: float
    memory_bytes: int
    disk_bytes: int
    environments: tuple[str, ...]


# -- execution environments


class EnvironmentSummary(msgspec.Struct, frozen=True):
    """The status of an execution environment (a runtime for replicas) on this node.

    Attributes:
        kind: Its name, such as `process` or `container`.
        command: The command that starts a custom environment. Empty for a built-in one.
        contributed: Whether the node's contribution offers this environment to the group.
        attached: Whether the node is connected to it. If not, the fields from `version` on are empty.
        error: Why it is not attached.
        replicas: The number of replicas that run in it.
        isolation: From weakest to strongest: `none`, `root-container`, `landlock`, `bubblewrap`,
            `container`, `webassembly` or `nothing-executed`.
        limits_enforced: Which of `cpus`, `memory_bytes` and `processes` it can limit.
        capabilities: The optional operations that it supports, such as `logs` and `exec`.
        needs_consent: Why the node's owner must consent before anything runs in it. Empty if it sandboxes
            programs.
        not_contained: The gaps in its isolation, as sentence fragments that say what a replica can still do.
        secrets_on_disk: A sentence that says what writes services' secrets to this machine's disk. Empty if
            nothing does.
        refuses_untrusted: Whether it refuses untrusted services because it cannot limit their memory or
            processes.
    """

    kind: str
    command: tuple[str, ...]
    contributed: bool
    attached: bool
    error: str
    replicas: int
    version: str
    isolation: str
    limits_enforced: tuple[str, ...]
    capabilities: tuple[str, ...]
    needs_consent: str
    not_contained: tuple[str, ...] = ()
    secrets_on_disk: str = ""
    refuses_untrusted: bool = False


class AddEnvironmentRequest(msgspec.Struct, frozen=True):
    """A request to add a custom execution environment (a plug-in runtime for replicas) to this node.

    `command` starts the plug-in's process, and its first element must be an absolute path.
    """

    command: tuple[str, ...]


# -- objects: named files and directories that the group stores

OBJECTS_PER_PAGE_MAX = 1000
"""The most objects in one response. Use `after` to request the next page."""


class ObjectPutRequest(msgspec.Struct, frozen=True):
    """A request to store a local file or directory as an object, with copies on other nodes of the group.

    Attributes:
        path: The absolute path on this machine.
        name: The name under which the object is listed. If empty, the object is only stored, for use by a
            service.
        encrypted: Whether to encrypt the object.
        encrypted_for: If `encrypted` is set, the members who can decrypt it besides the caller. If empty, all
            members can.
        replace: Overwrite the name even if another member owns it.
        expected: Compare-and-swap: write only if the name now refers to this object ID. An empty string
            requires that the name is unused, and None skips the check.
        transfer: An ID of the caller's choice, under which the list of transfers reports the progress.
    """

    path: str
    name: str = ""
    encrypted: bool = False
    encrypted_for: tuple[str, ...] = ()
    replace: bool = False
    expected: str | None = None
    transfer: str = ""


class ObjectPutResponse(msgspec.Struct, frozen=True):
    """The result of storing a file or directory in the group as a content-addressed object.

    Attributes:
        object: The object's ID.
        copies: The number of storage nodes that have stored the content durably.
        desired_copies: The number of copies that the group aims for.
        reasons: Why nodes did not store a copy.
        durable_nodes: The number of nodes that have stored the object's name durably, or 0 if it has no name.
    """

    object: str
    size_bytes: int
    copies: int
    desired_copies: int
    reasons: tuple[str, ...] = ()
    name: str = ""
    files: int = 0
    durable_nodes: int = 0


class ObjectGetRequest(msgspec.Struct, frozen=True):
    """A request to download a named object to this machine.

    Attributes:
        target: The absolute path of the file or directory to create.
        object: The object ID of an earlier version of the name. If empty, the current version is downloaded.
        replace: Overwrite `target` if it exists.
        transfer: An ID of the caller's choice, under which the list of transfers reports the progress.
    """

    name: str
    target: str
    object: str = ""
    replace: bool = False
    transfer: str = ""


class ObjectGetResponse(msgspec.Struct, frozen=True):
    """A description of the stored file or directory (object) that was downloaded to the path `target`.

    Attributes:
        object: The object's ID.
        owner: The member who wrote this version.
    """

    name: str
    object: str
    target: str
    size_bytes: int
    files: int
    is_directory: bool
    owner: str
    written_at_s: float


class ObjectListQuery(msgspec.Struct, frozen=True):
    """A query for a page of the files and directories that the group stores under names, ordered by name.

    Attributes:
        prefix: List only names that start with this text.
        after: The last name of the previous page, or empty for the first page.
        limit: The maximum number of entries in the page.
    """

    prefix: str = ""
    after: str = ""
    limit: Annotated[int, Meta(ge=1, le=OBJECTS_PER_PAGE_MAX)] = OBJECTS_PER_PAGE_MAX


class NamedObjectInfo(msgspec.Struct, frozen=True):
    """A file or directory that the group stores under a name, and its replication status.

    Attributes:
        object: The ID of the object that the name refers to.
        owner: The member who wrote this version.
        copies: The number of online storage nodes that have the object.
        desired_copies: The number of copies that the group aims for, limited by the nodes that could store
            one.
        encrypted_for: The members who can decrypt it. Empty if it is unencrypted, is encrypted for the whole
            group, or belongs to a service.
        readable: Whether this node can decrypt it.
        conflicts: The number of concurrently written versions that lost to this one and are retained.
    """

    name: str
    object: str
    size_bytes: int
    files: int
    is_directory: bool
    owner: str
    written_at_s: float
    copies: int
    desired_copies: int
    encrypted: bool = False
    encrypted_for: tuple[str, ...] = ()
    readable: bool = True
    conflicts: int = 0


class ObjectVersionsQuery(msgspec.Struct, frozen=True):
    """A query for all known versions of the file or directory that the group stores under `name`."""

    name: str


class ObjectVersionInfo(msgspec.Struct, frozen=True):
    """One version of a file or directory that the group stores under a name.

    Attributes:
        status: `current`, `conflict` (written concurrently, and lost) or `earlier`.
        object: The object's ID. Empty if this version removed the name.
        owner: The member who wrote this version.
        node: The node on which it was written.
        readable: Whether this node can decrypt it.
        copies: The number of online nodes that store it.
    """

    status: str
    object: str
    owner: str
    node: str
    written_at_s: float
    size_bytes: int = 0
    files: int = 0
    is_directory: bool = False
    encrypted: bool = False
    readable: bool = True
    copies: int = 0


class ObjectRemoveQuery(msgspec.Struct, frozen=True):
    """A request to remove the name of a stored file or directory.

    Attributes:
        replace: Remove the name even if another member owns it.
        expected: Compare-and-swap: remove the name only if it now refers to this object ID. None skips the
            check.
    """

    name: str
    replace: bool = False
    expected: str | None = None


class ObjectChangeResponse(msgspec.Struct, frozen=True):
    """The result of changing or removing a named file or directory in the group's object store.

    `durable_nodes` is the number of nodes that have stored the change to `name` durably.
    """

    name: str
    durable_nodes: int


class ObjectShareRequest(msgspec.Struct, frozen=True):
    """A request to let more members decrypt the encrypted file or directory that the group stores under
    `name`.

    `members` are the members to add. If it is empty, the whole group gets access.
    """

    name: str
    members: tuple[str, ...] = ()


class ObjectCheckRequest(msgspec.Struct, frozen=True):
    """A request to check all stored files on this node against their hashes, to find corruption.

    `transfer` is an ID of the caller's choice, under which the list of transfers reports the progress.
    """

    transfer: str = ""


class ObjectCheckResponse(msgspec.Struct, frozen=True):
    """The result of checking this node's stored files against their hashes.

    Attributes:
        chunks: The number of chunks (pieces of at most 1 MiB) that were checked.
        size_bytes: Their total size.
        corrupt_chunks: How many of them were corrupt. These are fetched again from other nodes.
    """

    chunks: int
    size_bytes: int
    corrupt_chunks: int


class TransferInfo(msgspec.Struct, frozen=True):
    """The progress of a running upload, download or integrity check of objects.

    A transfer that several callers requested is listed once for each of their IDs.

    Attributes:
        kind: `put` (upload), `get` (download) or `check`.
        name: The object's name. Empty for a check.
        phase: `storing` (locally) and `copying` (to other nodes) for an upload, `fetching` and `writing` for
            a download, or `checking`.
        done_bytes: The progress within the current phase, out of `total_bytes`.
        copies: In the phase `copying`, the number of durable copies so far, out of `desired_copies`.
    """

    id: str
    kind: str
    name: str
    phase: str
    done_bytes: int
    total_bytes: int
    copies: int = 0
    desired_copies: int = 0


# -- secrets of services. Only `SecretValuesResponse` returns their values


class SetSecretsRequest(msgspec.Struct, frozen=True):
    """A request to set a service's secrets (name -> value). Its replicas are then replaced one at a time."""

    secrets: Annotated[dict[str, str], Meta(min_length=1, max_length=SECRETS_MAX)]

    def __repr__(self) -> str:
        return f"SetSecretsRequest({', '.join(sorted(self.secrets))})"


class SecretValuesResponse(msgspec.Struct, frozen=True):
    """The decrypted secrets of a service (name -> value)."""

    secrets: dict[str, str]

    def __repr__(self) -> str:
        return f"SecretValuesResponse({', '.join(sorted(self.secrets))})"


class SecretInfo(msgspec.Struct, frozen=True):
    """A secret of a service that is set, or that is required and not yet set. It never includes the value.

    Attributes:
        required: Whether replicas cannot start without the secret.
        set_at_s: When it was set (Unix time), or 0 if it is not set.
        set_by: The member who set it.
        nodes: The nodes for which it was originally encrypted: those of the owner and of the member who set
            it.
    """

    name: str
    is_set: bool
    required: bool
    set_at_s: float = 0.0
    set_by: str = ""
    nodes: tuple[str, ...] = ()
