"""The types of the local HTTP API: what the node serves and what CLI and programs read.

JSON; identifiers are hexadecimal text; times are Unix seconds; every name has its unit. Frozen structs, so that
an answer can be kept and compared. Fields with defaults may be added by later versions.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from colla.model import legacy_names
from colla.model.contribution import Contribution
from colla.model.public_json import public_names
from colla.model.service import SECRETS_MAX
from colla.model.service import Specification as Specification

BIN_DAYS = 30
"""So long a removed service keeps its data."""
API_VERSION = "v1"
SOCKET_NAME = "api.sock"
TOKEN_NAME = "api.token"
TOKEN_HEADER = "X-Colla-Token"


class ApiError(msgspec.Struct, frozen=True):
    """Why a request failed: `code` is stable, `message` is for people, `hint` says what to do."""

    code: str
    message: str
    hint: str = ""


class Done(msgspec.Struct, frozen=True):
    """It was done; there is nothing more to say."""


# -- this computer


class ComputerHas(msgspec.Struct, frozen=True):
    """What this computer has, of which its owner may give a part."""

    cpus: int = 0
    memory_bytes: int = 0
    disk_free_bytes: int = 0


class NoWay(msgspec.Struct, frozen=True):
    """Nobody of the group has answered this joiner: why, and the line to send back to who invited."""

    why: str = msgspec.field(name="reason")
    line: str = msgspec.field(name="code")


class NodeReport(msgspec.Struct, frozen=True):
    """This computer's node. `joined` is false while the group has not admitted it: `join_problem` says why, and
    `join_again` whether it goes on trying.
    """

    node: str
    name: str
    group: str
    group_name: str
    election: str
    member: str
    member_name: str
    joined: bool
    join_problem: str = msgspec.field(name="join_error")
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
    join_again: bool = msgspec.field(default=False, name="join_retrying")
    has: ComputerHas = msgspec.field(default=ComputerHas(), name="resources")
    no_way: NoWay | None = msgspec.field(default=None, name="connect_back")


class ContributeRequest(msgspec.Struct, frozen=True):
    """The whole contribution as it shall be from now on."""

    contribution: Contribution


class ContributeAnswer(msgspec.Struct, frozen=True):
    """What holds now, and how many replicas still have to move or stop."""

    contribution: Contribution
    replicas_left: int


class ConnectRequest(msgspec.Struct, frozen=True):
    """An address (`host:port`) where a node of the group may be reached."""

    address: str


class AnswerLineRequest(msgspec.Struct, frozen=True):
    """The line that `colla join` showed to who was invited."""

    line: str = msgspec.field(name="code")


class AnswerLineAnswer(msgspec.Struct, frozen=True):
    """The name of the computer that has joined."""

    computer: str = msgspec.field(name="node")


class LeaveRequest(msgspec.Struct, frozen=True):
    """Leave for good. `now`: do not wait until the replicas have moved; `anyway`: also as the only administrator; `put_aside`:
    take the folder out of the groups of this computer, too, once the node has ended.
    """

    now: bool = msgspec.field(default=False, name="skip_drain")
    anyway: bool = msgspec.field(default=False, name="force")
    put_aside: bool = msgspec.field(default=False, name="archive_directory")


class ShutDownRequest(msgspec.Struct, frozen=True):
    """Stop the node; its replicas stop too unless they are to be kept."""

    keep_replicas: bool = False


class NoticesQuery(msgspec.Struct, frozen=True):
    """Notices later than `after_s` (Unix time); with `follow` those to come as well."""

    follow: bool = True
    after_s: float = 0.0


class NoticeReport(msgspec.Struct, frozen=True):
    """Something that happened, as told on this node."""

    at_s: float
    kind: str
    text: str
    service: str = ""
    node: str = ""


class DoctorLine(msgspec.Struct, frozen=True):
    """One check: `ok`, `warning` or `problem`, what was seen, what to do."""

    verdict: str = msgspec.field(name="status")
    subject: str
    text: str
    hint: str = ""


# -- services


class ReplicaReport(msgspec.Struct, frozen=True):
    """One live replica and where it is."""

    replica: str
    node: str
    node_name: str


class ServiceReport(msgspec.Struct, frozen=True):
    """One existing service. `name` is what it resolves as (`name--member` when another holds the short name)."""

    id: str
    name: str
    owner: str
    active: bool
    replicas_wanted: int = msgspec.field(name="desired_replicas")
    version: int
    object: str
    object_bytes: int
    specification: Specification
    url: str
    master: str = ""
    locations: tuple[ReplicaReport, ...] = ()
    conflicts: tuple[str, ...] = ()
    secrets_missing: tuple[str, ...] = ()
    """Secrets that it needs and that nobody has set: no replica starts without them."""
    changeable: bool = msgspec.field(default=True, name="can_modify")
    """Whether this computer's member may change it."""
    forsaken: bool = msgspec.field(default=False, name="orphaned")
    """Its owner does not belong to the group any more: it runs on when somebody adopts it."""
    runs_on: tuple[str, ...] = ("any",)
    """Who may run it, as in `RunsOnRequest`; the owner stands by name."""
    dispatcher_missing: bool = False
    """No computer is here that may master it: nothing is started or repaired."""
    erased_at_s: float = msgspec.field(default=0.0, name="purge_at_s")
    """Until when it lies in the bin (Unix time); 0 if it does not."""


class WhyLineReport(msgspec.Struct, frozen=True):
    """One computer's part in a service: a stable verdict and a sentence."""

    node: str
    verdict: str = msgspec.field(name="status")
    reason: str
    score: float


class FailureReport(msgspec.Struct, frozen=True):
    """A replica that failed `age_s` ago: its `ending` as its computer saw it, the `cause`, and what to do.

    `lines` are the last that it wrote, for who may read its logs. `local`: another computer may do better.
    """

    node: str
    version: int
    age_s: float
    ending: str = msgspec.field(name="exit_summary")
    cause: str
    hint: str
    lines: tuple[str, ...] = msgspec.field(default=(), name="log_lines")
    local: bool = msgspec.field(default=False, name="node_specific")


class RoomRequest(msgspec.Struct, frozen=True):
    """Would a computer take this service, with so many bytes of files?"""

    specification: Specification
    object_bytes: int = 0


class WhyRequest(msgspec.Struct, frozen=True):
    """With `advice` the service's front page is asked for, to see whether a domain would help."""

    advice: bool = False


class WhyReport(msgspec.Struct, frozen=True):
    """Why replicas run where they run, and what is missing."""

    service: str
    master: str
    term: int
    wanted: int = msgspec.field(name="desired_replicas")
    running: int = msgspec.field(name="running_replicas")
    lines: tuple[WhyLineReport, ...] = msgspec.field(name="nodes")
    history: tuple[str, ...]
    data: tuple[str, ...] = msgspec.field(default=(), name="volume_warnings")
    """Of a service that keeps data: why nobody can write, and what its owner should know."""
    failures: tuple[FailureReport, ...] = ()
    """On each computer the first and the last of the version that failed there last; the oldest first."""
    serving: tuple[int, ...] = msgspec.field(default=(), name="serving_versions")
    """The version of each replica that answers."""
    advice: tuple[str, ...] = ()
    """What would make it work better."""


class ForecastReport(msgspec.Struct, frozen=True):
    """What would become of one service if a computer died now. `staying` go on answering; a new replica starts on one of `takers`.

    `lacks` says why none would: `capacity`, `files`, `secrets`, `master`; or `no_response`, when its master does not say. `crowded`: the
    takers have room for this one, but perhaps not for all that would come.
    """

    service: str
    staying: tuple[str, ...] = msgspec.field(default=(), name="remaining_nodes")
    takers: tuple[str, ...] = msgspec.field(default=(), name="candidate_nodes")
    lacks: str = msgspec.field(default="", name="blocked_by")
    crowded: bool = msgspec.field(default=False, name="capacity_contended")
    data: str = msgspec.field(default="", name="data_loss")
    """What its volume would lose: `none`, `last_writes` or `replication_lag`. It may also lack `data` or `quorum`."""


class LogsRequest(msgspec.Struct, frozen=True):
    """The newest `lines` of all replicas, then, with `follow`, those to come."""

    lines: Annotated[int, Meta(ge=0, le=1000)] = msgspec.field(default=200, name="tail")
    follow: bool = False


class ExecCommand(msgspec.Struct, frozen=True):
    """Run a command beside a replica of the service, on the computer called `node` or on any that has one."""

    command: tuple[str, ...]
    node: str = ""
    timeout_s: Annotated[float, Meta(gt=0, le=3600)] = 60.0
    container: str = ""
    """In which of several; else in the one to which its name leads."""


@public_names(legacy_names.EXEC_OUTPUT_FIELDS)
class ExecOutputReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """A piece of what the command wrote. The last one has its `code` (below 0: minus the signal that ended it), or says in
    `problem` why there is none.
    """

    node: str
    text: str = ""
    code: int | None = None
    problem: str = ""


class LogLineReport(msgspec.Struct, frozen=True):
    """A line that a replica wrote. `number` counts up per replica: a gap means that lines were dropped to stay within
    the bound. With the stream `note` it is not the replica's but tells why a computer's lines are missing.
    """

    node: str
    replica: str
    number: int
    at_s: float
    stream: str
    text: str


@public_names(legacy_names.REPLICA_STATS_FIELDS)
class ReplicaStatsReport(msgspec.Struct, frozen=True):
    """What a replica uses now; None where its computer cannot tell."""

    node: str
    replica: str
    cpu_s: float | None
    memory_bytes: int | None
    processes: int | None
    unkept: tuple[str, ...] = ()
    """Some of the files that it has written and that are lost with it."""


class DeployRequest(msgspec.Struct, frozen=True):
    """Create a service, or modify the one of this name that the member owns, then activate it (unless told)."""

    specification: Specification
    object: str
    """The folder with its files, as `PutAnswer` names it."""
    object_bytes: int
    replicas: int | None = None
    """Left out: three of a web site, one of anything else."""
    activate: bool = True
    runs_on: tuple[str, ...] = ()
    """As in `RunsOnRequest`. Left out: as the specification names them, or as it is; a new service is any member's to run."""
    keeps_unsaid: tuple[str, ...] = msgspec.field(default=(), name="volume_unspecified")
    """Which of `consistency`, `replicas` and `max_size_bytes` of the volume stay as they are; of a new service, `consistency` is then
    chosen by how many computers can vote. A service that keeps folders goes on keeping them, named again or not."""
    after_failure: bool = False
    """The version that it replaces did not start: a rollback goes on leading to the one before that, and to its data."""


class RunsOnRequest(msgspec.Struct, frozen=True):
    """Who may run a service beside its owner: `MEMBER` (or `member:MEMBER`) and `node:COMPUTER`, by names or ids; or `mine`; or `any`."""

    runs_on: tuple[str, ...]


class WrittenAnswer(msgspec.Struct, frozen=True):
    """The change is durable on `copies` nodes."""

    service: str
    name: str
    copies: int = msgspec.field(name="durable_nodes")
    created: bool = False
    warning: str = ""


@public_names(legacy_names.APP_VARIABLE_FIELDS)
class Question(msgspec.Struct, frozen=True):
    """A variable of a Compose file that a person may choose, or must (`required`); unless `lacking` the file has a `default` for it."""

    name: str
    required: bool
    lacking: bool
    default: str
    about: str
    private: bool


class DroppedRequest(msgspec.Struct, frozen=True):
    """Deploy what was dropped on the page under this name, or the folder's; `replace` what has it already."""

    name: str = ""
    replace: bool = False
    values: dict[str, str] = {}
    internet: bool = False
    memory_bytes: int = 0
    """These three for a Compose file: its variables, whether it may reach out, and what it may use."""


class ScaleRequest(msgspec.Struct, frozen=True):
    """Ask for another number of replicas."""

    replicas: int


class EliminateRequest(msgspec.Struct, frozen=True):
    """`erase`: with its data and their history, at once."""

    erase: bool = msgspec.field(default=False, name="purge")


class BinnedReport(msgspec.Struct, frozen=True):
    """A removed service whose data are kept until `erased_at_s`."""

    name: str
    owner: str
    erased_at_s: float = msgspec.field(name="purge_at_s")


class SeatReport(msgspec.Struct, frozen=True):
    """One computer's part in a service's data: as `voter`, `non_voter`, `witness` (no data) or `former` (fed no more).

    Of one that is not `here` nothing more is known. `newest`: of those that are.
    """

    computer: str = msgspec.field(name="node")
    role: str
    here: bool = msgspec.field(name="online")
    has_data: bool = False
    newest: bool = False
    needed: bool = msgspec.field(default=False, name="critical")
    """Without it the service would stand still."""
    behind_writes: int = msgspec.field(default=0, name="lag_writes")
    behind_s: float = msgspec.field(default=0.0, name="lag_s")
    written_at_s: float = 0.0
    disk_bytes: int = 0
    trouble: str = msgspec.field(default="", name="error")


class CutReport(msgspec.Struct, frozen=True):
    """A state in the history: made `hourly`, on request (`manual`), or before an `update`, a `restore` or an `import` (a restore that changed secrets).

    In `writes_since`, writes that were copied together count as one.
    """

    name: str
    at_s: float
    occasion: str = msgspec.field(name="trigger")
    version: int
    size_bytes: int
    writes_since: int


class SnapshotCreatedResponse(msgspec.Struct, frozen=True):
    """The result of creating a snapshot. `snapshot` is its ID, or empty while it is still being stored."""

    service: str
    snapshot: str


class BranchReport(msgspec.Struct, frozen=True):
    """A state that was put aside. `answers` confirmed writes that only it has; `until_s` 0: until it is dropped."""

    name: str
    computers: tuple[str, ...] = msgspec.field(name="nodes")
    at_s: float
    why: str = msgspec.field(name="reason")
    answers: int = msgspec.field(name="acknowledged_writes")
    size_bytes: int
    until_s: float = msgspec.field(name="expires_at_s")


class DataReport(msgspec.Struct, frozen=True):
    """How the data of a service stand. `holder` has the pen; `trouble` says why nobody can write. History and branches: newest first."""

    service: str
    writes: str = msgspec.field(name="consistency")
    folders: tuple[str, ...] = msgspec.field(name="paths")
    holder: str = msgspec.field(name="primary")
    size_bytes: int
    bytes_max: int = msgspec.field(name="max_size_bytes")
    seats: tuple[SeatReport, ...] = msgspec.field(default=(), name="replicas")
    history: tuple[CutReport, ...] = msgspec.field(default=(), name="snapshots")
    history_bytes: int = msgspec.field(default=0, name="snapshots_bytes")
    branches: tuple[BranchReport, ...] = ()
    capture: str = msgspec.field(default="", name="capture_mode")
    """`sqlite` or `freeze`; told to who may change the service."""
    capture_why: str = msgspec.field(default="", name="capture_reason")
    trouble: str = msgspec.field(default="", name="error")
    advice: tuple[str, ...] = ()
    version_before: int = msgspec.field(default=0, name="rollback_version")
    """What a rollback would bring back, with the data of `cut_before`."""
    cut_before: str = msgspec.field(default="", name="rollback_snapshot")
    erased_at_s: float = msgspec.field(default=0.0, name="purge_at_s")


class RestoreRequest(msgspec.Struct, frozen=True):
    """The name of a cut or a branch."""

    state: Annotated[str, Meta(min_length=1)] = msgspec.field(name="snapshot")


class ImportRequest(msgspec.Struct, frozen=True):
    """The absolute path of a tar."""

    path: str


class RestoredAnswer(msgspec.Struct, frozen=True):
    """Restoring the state `undo` brings back what was there; `secrets` have other values now."""

    service: str
    undo: str = msgspec.field(name="undo_snapshot")
    secrets: tuple[str, ...] = ()
    warning: str = ""


class ExportRequest(msgspec.Struct, frozen=True):
    """Write a cut or a branch, or else the data as they are, to a new file at this absolute path."""

    path: str
    state: str = msgspec.field(default="", name="snapshot")


class ExportedAnswer(msgspec.Struct, frozen=True):
    """The tar; the names of the secrets in it, and of those that cannot be read on this computer."""

    path: str
    files: int
    size_bytes: int
    secrets: tuple[str, ...] = ()
    secrets_missing: tuple[str, ...] = ()


class OpenRequest(msgspec.Struct, frozen=True):
    """Run a cut or a branch, or else a copy of the data as they are, under this name, or else `SERVICE-old`."""

    state: str = msgspec.field(default="", name="snapshot")
    name: str = ""


class TakeOverRequest(msgspec.Struct, frozen=True):
    """Go on from what this computer has."""

    computer: str = msgspec.field(name="node")


class RollbackRequest(msgspec.Struct, frozen=True):
    """`data`: those of before the update come back too."""

    data: bool = msgspec.field(default=False, name="restore_volume")


class RolledBackAnswer(msgspec.Struct, frozen=True):
    """The service is as `version` was, under a new number; `branch` has the data that were put aside."""

    service: str
    version: int
    branch: str = ""
    warning: str = ""


class ForwardRequest(msgspec.Struct, frozen=True):
    """Open a local TCP port that leads to live replicas of the service. Port 0 lets the system choose."""

    service: str
    port: int = 0
    to: str = ""
    """One of the ports of its containers, as `[CONTAINER:]PORT[/udp]`; else where its name leads."""


class ForwardAnswer(msgspec.Struct, frozen=True):
    """The local port; it stays open until it is closed or the node stops."""

    service: str
    port: int
    udp: bool = False


class EntranceReport(msgspec.Struct, frozen=True):
    """An address that lets one browser in, once and within five minutes, and leads it to the service, or to the group's page."""

    service: str
    url: str
    needed: bool = msgspec.field(name="required")
    """Whether the member's own browser needs it, too: this system does not tell whose process a connection comes from."""


class CodeRequest(msgspec.Struct, frozen=True):
    """A text that a telephone shall read from the screen."""

    text: str


class CodeReport(msgspec.Struct, frozen=True):
    """A QR code of `size` by `size` squares with its margin; `path` draws the dark ones, as the path of an SVG."""

    size: int
    path: str


# -- the group


class MemberReport(msgspec.Struct, frozen=True):
    """One member."""

    id: str
    name: str
    role: str
    nodes: tuple[str, ...]
    present: bool = msgspec.field(name="online")
    me: bool = False


class ComputerReport(msgspec.Struct, frozen=True):
    """One node of the group as this one sees it. `phase`: online, suspected, offline or left."""

    node: str
    name: str
    member: str
    phase: str = msgspec.field(name="status")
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


class StatusReport(msgspec.Struct, frozen=True):
    """The group at a glance."""

    node: NodeReport
    computers: tuple[ComputerReport, ...] = msgspec.field(name="nodes")
    services: tuple[ServiceReport, ...]
    warnings: tuple[str, ...] = ()


class InviteRequest(msgspec.Struct, frozen=True):
    """Issue a ticket for `uses` persons, who come with `role`; or for further computers, one's own (`my_computer`) or
    those of `member` (a name), who lost theirs. `introducer` is the URL of a relay outside the group at which this computer waits
    from now on, and which its tickets name; `none` ends that.
    """

    my_computer: bool = msgspec.field(default=False, name="own_node")
    expiry_s: float = 7 * 24 * 3600.0
    role: str = "member"
    uses: int = 1
    member: str = ""
    introducer: str = msgspec.field(default="", name="external_relay")


class InstallReport(msgspec.Struct, frozen=True):
    """The `line` that installs colla and joins, on such computers as `needs` says. It works `anywhere`, or for sure only in this
    computer's network; it is empty where nobody can hand the bundle out, and `problem` says why this computer cannot.
    """

    line: str = msgspec.field(name="command")
    anywhere: bool = msgspec.field(name="works_outside_lan")
    needs: str = msgspec.field(name="requirements")
    problem: str = msgspec.field(default="", name="error")


class InviteAnswer(msgspec.Struct, frozen=True):
    """The ticket as text; `install` where this computer has a bundle."""

    ticket: str = msgspec.field(name="join_token")
    group_name: str
    expires_s: float = msgspec.field(name="expires_at_s")
    copies: int = msgspec.field(name="durable_nodes")
    install: InstallReport | None = None
    outlook: str = msgspec.field(default="", name="connectivity_warning")
    """What stands in the way of newcomers from other homes, if anything."""


# -- who belongs: roles, removals, names, tickets, and whose a service is


class RoleRequest(msgspec.Struct, frozen=True):
    """Give a member a role: administrator, member or guest."""

    role: str


class NameRequest(msgspec.Struct, frozen=True):
    """Call a member, a computer or a service so."""

    name: str


class ReasonRequest(msgspec.Struct, frozen=True):
    """Why; everybody can read it, who is removed too."""

    reason: str = ""


class RemovalRequest(ReasonRequest, frozen=True):
    """Why; and whether all go too whom the member invited, whom those did, and so on."""

    with_invited: bool = False


class OwnerRequest(msgspec.Struct, frozen=True):
    """Give a service to a member, by name; empty: to oneself."""

    member: str = ""


class DelegatesRequest(msgspec.Struct, frozen=True):
    """The members, by name, who may change a service as its owner may; all those before are replaced."""

    members: tuple[str, ...]


class ChangedAnswer(msgspec.Struct, frozen=True):
    """The change is durable on `copies` computers. `warnings` say what should be done now."""

    copies: int = msgspec.field(name="durable_nodes")
    warnings: tuple[str, ...] = ()


class AuditLine(msgspec.Struct, frozen=True):
    """Something that was done, by the word and the clock of `computer`.

    `kind` is group_created, joined, role_changed, member_removed, left, node_removed, invite_revoked,
    token_created, token_revoked, exec or secret_keys_shared.
    """

    at_s: float
    kind: str
    text: str
    computer: str = msgspec.field(name="node")


class PassRequest(msgspec.Struct, frozen=True):
    """A pass for whom `name` says, which opens these services; all, also later ones, when none is named."""

    name: str
    services: tuple[str, ...] = ()
    lasts_s: float = msgspec.field(default=90 * 24 * 3600.0, name="ttl_s")


class PassReport(msgspec.Struct, frozen=True):
    """A pass that `member` gave. `fate` is valid, expired, revoked, or void: the computer that gave it belongs no more, or two claim it."""

    id: str
    name: str
    member: str
    services: tuple[str, ...]
    expires_s: float = msgspec.field(name="expires_at_s")
    fate: str = msgspec.field(name="status")


class PassAnswer(msgspec.Struct, frozen=True):
    """A new pass; its password is told only here. `link` for browsers and `addresses` of services are empty unless this computer is a gateway in a home network."""

    given: PassReport = msgspec.field(name="token")
    password: str
    link: str
    addresses: dict[str, str]


class PassRevokedAnswer(msgspec.Struct, frozen=True):
    """Whose pass was revoked, and on how many computers that is kept already."""

    name: str
    copies: int = msgspec.field(name="durable_nodes")


class TicketReport(msgspec.Struct, frozen=True):
    """One ticket. `fate` is open, used, expired, revoked, or void when its inviter may not invite (any more)."""

    id: str
    inviter: str
    computer: str = msgspec.field(name="node")
    """Where it was made."""
    role: str
    """What who joins with it becomes; empty for further computers."""
    member: str
    """Whose further computers it admits; empty when it is for persons."""
    uses: int
    used_by: tuple[str, ...]
    expires_s: float = msgspec.field(name="expires_at_s")
    fate: str = msgspec.field(name="status")
    mine: bool


class FormerMemberReport(msgspec.Struct, frozen=True):
    """Somebody who does not belong any more. `what` is removed or left."""

    id: str
    name: str
    what: str = msgspec.field(name="status")
    text: str
    at_s: float


# -- messages, events and presence


class SendRequest(msgspec.Struct, frozen=True):
    """A text for the members named, or with `to_all` for all the others. `reply_to` is the id of a message, or empty."""

    text: str
    to: tuple[str, ...] = ()
    to_all: bool = False
    reply_to: str = ""


class SendAnswer(msgspec.Struct, frozen=True):
    """The message is durable on `copies` nodes; `computers` of its recipients can read it."""

    message: str
    computers: int = msgspec.field(name="recipient_nodes")
    copies: int = msgspec.field(name="durable_nodes")


class MessageReport(msgspec.Struct, frozen=True):
    """One message. `to` is empty for one to all members. A message that is not `readable` was sent before this computer
    belonged to its member. `delivered_s` and `read_s`: when it came to each recipient (of a message that was sent here).
    """

    id: str
    place: int = msgspec.field(name="cursor")
    sender: str
    computer: str = msgspec.field(name="node")
    to: tuple[str, ...]
    at_s: float
    text: str
    reply_to: str = ""
    read: bool = False
    readable: bool = True
    delivered_s: dict[str, float] = {}
    read_s: dict[str, float] = {}


class MessagesQuery(msgspec.Struct, frozen=True):
    """Messages behind the place `after`: those that came, or with `sent` those that were sent."""

    after: int = 0
    sent: bool = False
    unread: bool = False
    limit: int = 64


class MessagesReport(msgspec.Struct, frozen=True):
    """Messages in order. `place` is where to go on; `last` tells that there are no more now."""

    messages: tuple[MessageReport, ...]
    place: int = msgspec.field(name="cursor")
    last: bool = msgspec.field(name="at_end")


class MarkReadRequest(msgspec.Struct, frozen=True):
    """The ids of messages that were read."""

    messages: tuple[str, ...]


class MarkReadAnswer(msgspec.Struct, frozen=True):
    """So many of them were not read before."""

    count: int


class PublishRequest(msgspec.Struct, frozen=True):
    """An application's event: the name of its topic, and any JSON value of at most 16 KiB."""

    topic: str
    data: Any = None


class PublishAnswer(msgspec.Struct, frozen=True):
    """The event is durable on `copies` nodes."""

    event: str
    copies: int = msgspec.field(name="durable_nodes")


class EventReport(msgspec.Struct, frozen=True):
    """One event. An application's has `data`; the group's (topic `group`) has `kind`, `text` and whom it concerns."""

    id: str
    place: int = msgspec.field(name="cursor")
    topic: str
    at_s: float
    member: str
    computer: str = msgspec.field(name="node")
    data: Any = None
    kind: str = ""
    text: str = ""
    service: str = ""
    about_computer: str = msgspec.field(default="", name="about_node")
    about_member: str = ""


class EventsQuery(msgspec.Struct, frozen=True):
    """Events behind the place `after`, or behind where `subscriber` is. `topics` are separated by commas; none: all.

    A new subscriber begins with what comes from now on, or with `past` with all that is kept.
    """

    after: int = 0
    subscriber: str = ""
    topics: str = ""
    past: bool = False
    limit: int = 256


class EventsReport(msgspec.Struct, frozen=True):
    """Events in order. `place` is where to go on; `last` tells that there are no more now."""

    events: tuple[EventReport, ...]
    place: int = msgspec.field(name="cursor")
    last: bool = msgspec.field(name="at_end")


class TakenRequest(msgspec.Struct, frozen=True):
    """The subscriber has taken all events up to this place."""

    place: int = msgspec.field(name="cursor")


class SubscriberReport(msgspec.Struct, frozen=True):
    """A subscriber of this computer, and up to which place it has taken the events."""

    name: str
    place: int = msgspec.field(name="cursor")


class PresenceReport(msgspec.Struct, frozen=True):
    """One member, for people: here or not, since when, on which computers, and what those that are here give together.

    `seen_s` is when this computer last knew one of the member's computers here; 0.0 when it never did.
    """

    member: str
    role: str
    here: bool = msgspec.field(name="online")
    me: bool
    since_s: float
    seen_s: float = msgspec.field(name="last_seen_s")
    computers: tuple[str, ...] = msgspec.field(name="online_nodes")
    computers_away: tuple[str, ...] = msgspec.field(name="offline_nodes")
    cpus: float
    memory_bytes: int
    disk_bytes: int
    environments: tuple[str, ...]


# -- execution environments


class EnvironmentReport(msgspec.Struct, frozen=True):
    """An execution environment of this computer. `command` is empty when it is built in; `given` tells whether the
    contribution names it, `attached` whether its program works now, and `problem` why not. `not_contained` says what it does
    not keep a program from, as ends of sentences; `secrets_kept` who else writes services' secrets to this computer's disk, if
    anybody does. It `refuses_strangers` where nothing bounds the memory or the processes of their programs.
    """

    kind: str
    command: tuple[str, ...]
    given: bool = msgspec.field(name="contributed")
    attached: bool
    problem: str = msgspec.field(name="error")
    replicas: int
    version: str
    isolation: str
    limits_enforced: tuple[str, ...]
    capabilities: tuple[str, ...]
    needs_consent: str
    not_contained: tuple[str, ...] = ()
    secrets_kept: str = msgspec.field(default="", name="secrets_on_disk")
    refuses_strangers: bool = msgspec.field(default=False, name="refuses_untrusted")


class AttachRequest(msgspec.Struct, frozen=True):
    """Attach the environment that this command starts; the first word is the program, with its whole path."""

    command: tuple[str, ...]


# -- objects: files and folders that the group keeps, under names

LISTED_MAX = 1000
"""Objects in one answer; `after` asks for the next ones."""


class PutRequest(msgspec.Struct, frozen=True):
    """Store the folder or file at this path of this computer as an object.

    With `name` it becomes one of the group's files; without one it is only stored, for a service. `sealed`: only the
    members of `sealed_for` (none: all of the group) can read it. `replace`: also if the name is another member's.
    `expected`: only if the name leads to this object now (empty text: to nothing). `transfer` is a text of the
    caller's choice under which `transfers` shows how far it is.
    """

    path: str
    name: str = ""
    sealed: bool = msgspec.field(default=False, name="encrypted")
    sealed_for: tuple[str, ...] = msgspec.field(default=(), name="encrypted_for")
    replace: bool = False
    expected: str | None = None
    transfer: str = ""


class PutAnswer(msgspec.Struct, frozen=True):
    """An object was stored; `copies` repository agents hold it durably, of `wanted`. `records`: computers that know its
    name durably.
    """

    object: str
    size_bytes: int
    copies: int
    wanted: int = msgspec.field(name="desired_copies")
    reasons: tuple[str, ...] = ()
    name: str = ""
    files: int = 0
    records: int = msgspec.field(default=0, name="durable_nodes")


class GetRequest(msgspec.Struct, frozen=True):
    """Write what the name leads to (or, with `object`, led to) to the new file or folder `target` of this computer."""

    name: str
    target: str
    object: str = ""
    replace: bool = False
    transfer: str = ""


class GetAnswer(msgspec.Struct, frozen=True):
    """What was written to `target`."""

    name: str
    object: str
    target: str
    size_bytes: int
    files: int
    folder: bool = msgspec.field(name="is_directory")
    owner: str
    written_s: float = msgspec.field(name="written_at_s")


class ListRequest(msgspec.Struct, frozen=True):
    """The named objects that begin with `prefix` and stand behind `after`, in the order of their names."""

    prefix: str = ""
    after: str = ""
    limit: Annotated[int, Meta(ge=1, le=LISTED_MAX)] = LISTED_MAX


class ObjectReport(msgspec.Struct, frozen=True):
    """One named object. `copies` present repository agents hold it, of `wanted` that could. `conflicts`: concurrent
    versions that lost and are kept. `sealed_for`: members who can read it, `readable`: this computer can.
    """

    name: str
    object: str
    size_bytes: int
    files: int
    folder: bool = msgspec.field(name="is_directory")
    owner: str
    written_s: float = msgspec.field(name="written_at_s")
    copies: int
    wanted: int = msgspec.field(name="desired_copies")
    sealed: bool = msgspec.field(default=False, name="encrypted")
    sealed_for: tuple[str, ...] = msgspec.field(default=(), name="encrypted_for")
    readable: bool = True
    conflicts: int = 0


class VersionsRequest(msgspec.Struct, frozen=True):
    """All that is known of one name."""

    name: str


class VersionReport(msgspec.Struct, frozen=True):
    """One version of a name. `standing`: current, conflict or earlier. An empty `object` means that it was removed."""

    standing: str = msgspec.field(name="status")
    object: str
    owner: str
    computer: str = msgspec.field(name="node")
    written_s: float = msgspec.field(name="written_at_s")
    size_bytes: int = 0
    files: int = 0
    folder: bool = msgspec.field(default=False, name="is_directory")
    sealed: bool = msgspec.field(default=False, name="encrypted")
    readable: bool = True
    copies: int = 0


class RemoveRequest(msgspec.Struct, frozen=True):
    """Let the name lead to nothing. As for `PutRequest`: `replace` another member's, only what is `expected`."""

    name: str
    replace: bool = False
    expected: str | None = None


class NamedAnswer(msgspec.Struct, frozen=True):
    """What the name leads to is durable on `records` computers."""

    name: str
    records: int = msgspec.field(name="durable_nodes")


class ShareRequest(msgspec.Struct, frozen=True):
    """Let these members as well (none named: the whole group) read a sealed object."""

    name: str
    members: tuple[str, ...] = ()


class CheckRequest(msgspec.Struct, frozen=True):
    """Read everything that is stored on this computer now."""

    transfer: str = ""


class CheckAnswer(msgspec.Struct, frozen=True):
    """What was read, and how many pieces were damaged: those are fetched again from other computers."""

    chunks: int
    size_bytes: int
    damaged: int = msgspec.field(name="corrupt_chunks")


class TransferReport(msgspec.Struct, frozen=True):
    """A put, get or check under way. `phase`: storing, copying, fetching, writing or checking; the bytes are those of the
    phase. While copying, `copies` of `wanted` are durable. One that several ask for is told once for each of their ids.
    """

    id: str
    kind: str
    name: str
    phase: str
    done_bytes: int
    total_bytes: int
    copies: int = 0
    wanted: int = msgspec.field(default=0, name="desired_copies")


# -- secrets of services. No answer ever has a value


class SecretsRequest(msgspec.Struct, frozen=True):
    """Give these secrets new values, by their names. What runs is replaced, one replica after the other."""

    secrets: Annotated[dict[str, str], Meta(min_length=1, max_length=SECRETS_MAX)]

    def __repr__(self) -> str:
        return f"SecretsRequest({', '.join(sorted(self.secrets))})"


class SecretValues(msgspec.Struct, frozen=True):
    """Secrets in clear, by their names."""

    secrets: dict[str, str]

    def __repr__(self) -> str:
        return f"SecretValues({', '.join(sorted(self.secrets))})"


class SecretReport(msgspec.Struct, frozen=True):
    """One secret: set, or needed and not set. `computers` could read it from the start: those of the owner and of who set it.

    `needed`: without it no replica starts. `set_at_s` is 0 while it is not set.
    """

    name: str
    is_set: bool
    needed: bool = msgspec.field(name="required")
    set_at_s: float = 0.0
    set_by: str = ""
    computers: tuple[str, ...] = msgspec.field(default=(), name="nodes")
