"""Services: what a member offers to the group, what is wanted of it, and the secrets that its program needs.

What everybody holds of a secret is its name and a sealed value (`SealedSecret`); the value in clear is `Hidden`, which no
`repr`, story or log shows.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from colla.model import legacy_names
from colla.model.errors import CollaError
from colla.model.ids import KEY, MemberId, NodeId, ObjectId, ServiceId
from colla.model.public_json import public_names

KIND_PATTERN = re.compile(r"[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?")
"""The name of a kind of execution environments."""
REPLICAS_MAX = 64
SEATS_MAX = 7
EPOCH_MAX = 2**53
SECONDS_MAX = 24 * 3600.0
CPUS_MAX = 65_536.0
BYTES_MAX = 2**60
PROCESSES_MAX = 2**22
"""Beyond these no computer can run it; small enough that a group's sums fit where they must."""
UNPACKED_BYTES_PER_S = 200_000
"""Wheels are installed and compiled, images loaded, at least so fast."""
OUTGOING_USE = "network:internet"
"""What a service names in `uses` to reach the Internet."""
SERVICES_USED_MAX = 16
USED_PATTERN = re.compile(r"[a-z0-9-]{1,200}")
"""A service's name, alone or as `name--member`."""
ORIGIN_PATTERN = re.compile(r"https?://[a-z0-9.-]{1,253}(:[0-9]{1,5})?")
SECRETS_MAX = 64
"""Secrets that one service may have, or need."""
SECRET_NAME_PATTERN = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,47}")
RESERVED_PREFIXES = ("COLLA_", "LISTEN_")
RESERVED_NAMES = ("PORT", "HOST", "PATH", "HOME", "TMPDIR", "USER")
"""What a program is told by the environment that runs it."""
WRAPPED_KEY_BYTES = 80
"""The 32 bytes of a content key, and what wrapping adds."""

_Seconds = Annotated[float, Meta(ge=0.0, le=SECONDS_MAX)]
_Bytes = Annotated[int, Meta(ge=0, le=BYTES_MAX)]
_Folder = Annotated[str, Meta(pattern=r"^(/\.?[\w@+-][\w.@+-]{0,127}){1,16}$")]
_Origin = Annotated[str, Meta(pattern=f"^{ORIGIN_PATTERN.pattern}$")]
_Id = Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]


@public_names(legacy_names.HEALTHCHECK_FIELDS)
class HealthCheck(msgspec.Struct, frozen=True):
    """How it is seen that a replica serves, at first within its start period and then at intervals, by one of three ways.

    Without any: once its endpoint accepts connections it is ready, and it is not looked at again until it ends.
    """

    path: str = ""
    """Asked for by HTTP GET; an answer below 400 is healthy."""
    interval_s: _Seconds = 2.0
    timeout_s: _Seconds = 2.0
    start_period_s: _Seconds = 10.0
    """How long the program may take until it answers."""
    tcp: bool = False
    """Its endpoint takes a connection and keeps it."""
    command: tuple[str, ...] = ()
    """Run beside the program, as isolated as that; healthy when it ends with 0."""
    failures_max: Annotated[int, Meta(ge=1, le=1000)] = 3
    """Failed checks in a row that make a replica unhealthy."""


LimitName = Literal["cpus", "memory_bytes", "processes"]


class Limits(msgspec.Struct, frozen=True):
    """What one replica may use. Its memory is reserved for it; processors never are, they are shared by those who have work."""

    cpus: Annotated[float, Meta(ge=0.0, le=CPUS_MAX)] = 0.1
    memory_bytes: _Bytes = 128 * 1024 * 1024
    processes: Annotated[int, Meta(ge=0, le=PROCESSES_MAX)] = 64

    @property
    def bounds(self) -> dict[LimitName, float]:
        """What it may use at most. Less than a processor is no bound: who is alone may use all of it."""
        found: dict[LimitName, float] = {"memory_bytes": self.memory_bytes, "processes": self.processes}
        return {name: value for name, value in found.items() if value} | (
            {"cpus": self.cpus} if self.cpus >= 1.0 else {}
        )


@public_names(legacy_names.VOLUME_FIELDS)
class Keeps(msgspec.Struct, frozen=True):
    """What a service keeps beyond the life of its replicas."""

    folders: Annotated[tuple[_Folder, ...], Meta(min_length=1, max_length=16)] = ("/data",)
    """Where its programs find them."""
    writes: Literal["consistent", "available"] | None = None
    """Whether an answer waits until enough computers have what it confirms, or the service goes on in both halves of a group.
    Unsaid, it is chosen at the first deploy: `consistent` where three computers can vote."""
    seats: Annotated[int, Meta(ge=1, le=SEATS_MAX)] = 3
    """Computers that keep the data."""
    ignore: Annotated[tuple[str, ...], Meta(max_length=64)] = ()
    """Paths below the folders that are not worth keeping."""
    bytes_max: _Bytes = 10 * 1024**3


NAMED_MAX = 64
"""Members, and computers, that may be named to run one service."""


class RunsOn(msgspec.Struct, frozen=True):
    """Whose computers may run a service, beside its owner's: those of these members, and these ones, by their ids in
    hexadecimal digits; neither: any member's.
    """

    members: Annotated[tuple[_Id, ...], Meta(max_length=NAMED_MAX)] = ()
    nodes: Annotated[tuple[_Id, ...], Meta(max_length=NAMED_MAX)] = ()

    @property
    def anybody(self) -> bool:
        """Whether it may be any member's computer."""
        return not (self.members or self.nodes)


PROGRAMS_MAX = 32
PORTS_MAX = 32
VOLUMES = "/volumes"
"""The one folder that a household `keeps`: each of its volumes is a folder in it."""
USUAL_CAPABILITIES = (
    "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "NET_BIND_SERVICE", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
)  # fmt: skip
"""What root may do in a container, inside its user namespace: Podman's choice."""
FURTHER_CAPABILITIES = (
    "AUDIT_WRITE",
    "IPC_LOCK",
    "MKNOD",
    "NET_RAW",
    "SYS_NICE",
    "SYS_PTRACE",
    "SYS_RESOURCE",
)
"""What may be asked for beside those: in a user namespace they reach no farther than the household."""
SECRET_MARK = re.compile(r"\{\{secret:([A-Za-z_][A-Za-z0-9_]{0,47})\}\}")

_Host = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}$(?!\n)")]
_Hosts = Annotated[tuple[_Host, ...], Meta(max_length=16)]
_Path = Annotated[str, Meta(max_length=1024)]
_Port = Annotated[int, Meta(ge=1, le=65535)]
Condition = Literal["started", "healthy", "completed"]


@public_names(legacy_names.MOUNT_FIELDS)
class Mount(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a container finds at the absolute path `target`, instead of what its image has there."""

    kind: Literal["volume", "content", "tmpfs"]
    """A volume is shared by all who name it, and kept if the service `keeps`; while empty it is filled from the image, as Docker does.
    Content is a file or folder of the service's object; what is written to it dies with the replica. A tmpfs is memory."""
    target: _Path
    source: _Path = ""
    """A volume's name, or `NAME/FOLDER` for a part of it; of content its path in the object."""
    read_only: bool = False
    seed: _Path = ""
    """A folder of the object with which an empty volume begins, instead of what the image has."""
    no_copy: bool = False
    """An empty volume stays empty."""
    filled: bool = False
    """Content is one file with marks of secrets in it."""
    mode: Annotated[int, Meta(ge=0, le=0o1777)] | None = None
    """Of a tmpfs, or of content that is one file."""
    owner: tuple[Annotated[int, Meta(ge=0, le=65535)], Annotated[int, Meta(ge=0, le=65535)]] = (0, 0)
    """User and group of content."""
    size_bytes: _Bytes = 0
    """Of a tmpfs; 0: as much as the container's memory allows."""


@public_names(legacy_names.CONTAINER_FIELDS)
class Program(msgspec.Struct, frozen=True, omit_defaults=True):
    """One container of a household. What is left out is as its image says.

    `{{secret:NAME}}` in `command`, `entrypoint`, `env` and the command of `health` stands for that secret; it gets no others.
    """

    name: _Host
    """By which the others find it."""
    folder: _Path = ""
    """Which folder of the service's object has its image."""
    command: tuple[str, ...] = ()
    env: dict[str, str] = {}
    limits: Limits = Limits(0.0, 0, 0)
    """Its own bounds; where one is 0, only that of the whole service holds."""
    health: HealthCheck | None = None
    """Only a `command` counts, as with Docker; one without switches off the image's check."""
    entrypoint: tuple[str, ...] | None = None
    """Where it is said, even empty, the image's command does not count either."""
    user: _Path = ""
    groups: _Hosts = ()
    """Further groups of its user."""
    workdir: _Path = ""
    mounts: Annotated[tuple[Mount, ...], Meta(max_length=64)] = ()
    """A `VOLUME` of the image that is no target here becomes a volume by itself."""
    hostname: _Host | None = None
    """What it calls itself, else `name`; the others find it by this too."""
    aliases: _Hosts = ()
    networks: _Hosts = ("default",)
    """It knows and reaches those with which it has one in common."""
    network_of: _Host | None = None
    """The program whose address and loopback it shares."""
    extra_hosts: Annotated[dict[_Host, str], Meta(max_length=64)] = {}
    """Further names, with their addresses."""
    after: Annotated[dict[_Host, Condition], Meta(max_length=PROGRAMS_MAX)] = {}
    """The programs that it waits for; `completed` is an end with 0."""
    restart: Literal["always", "on-failure", "no"] = "on-failure"
    """When it is started again by itself. One that fails and is not, or fails again and again, ends the replica."""
    essential: bool = True
    """Whether its health and its failing count for the replica."""
    read_only: bool = False
    init: bool = False
    tty: bool = False
    stdin_open: bool = False
    stop_signal: Annotated[str, Meta(pattern=r"^[A-Z0-9+]{0,16}$")] = ""
    shm_bytes: _Bytes = 0
    capabilities: Annotated[tuple[str, ...], Meta(max_length=32)] = USUAL_CAPABILITIES
    """Of `USUAL_CAPABILITIES` and `FURTHER_CAPABILITIES`."""
    no_new_privileges: bool = False
    ulimits: Annotated[dict[_Host, tuple[int, int]], Meta(max_length=16)] = {}
    """Soft and hard, -1 for none; never more than the computer's owner has."""
    sysctls: Annotated[dict[_Host, _Path], Meta(max_length=16)] = {}
    """Only those of its own network: `net.…`."""


@public_names(legacy_names.PORT_FIELDS)
class Port(msgspec.Struct, frozen=True, omit_defaults=True):
    """A way into a household."""

    program: _Host
    number: Annotated[int, Meta(ge=0, le=65535)] = 0
    """Where the program listens; 0: where its variable `PORT` or its image says, else where it is found to."""
    protocol: Literal["http", "tcp", "udp"] = "http"
    published: _Port | None = None
    """The number by which people ask for it, where that is another."""


def secret_mark(name: str) -> str:
    """What stands for the secret in the words and files of a `Program`."""
    return f"{{{{secret:{name}}}}}"


def with_secrets(text: str, secrets: Mapping[str, str]) -> str:
    """The text with these secrets in the place of their marks."""
    return SECRET_MARK.sub(lambda mark: secrets.get(mark[1], mark[0]), text)


@public_names(legacy_names.SPECIFICATION_FIELDS)
class Specification(msgspec.Struct, frozen=True):
    """What a service is, as people say it: the same in the API, in the group's records and for its environment."""

    name: str
    environment: str
    """The kind of environment that runs it."""
    command: tuple[str, ...] = ()
    """The program and its arguments, looked up where it runs; empty where nothing is executed, or the files say it."""
    env: dict[str, str] = {}
    uses: tuple[str, ...] = ()
    """What its program may reach: services by their names, and the Internet as `network:internet`."""
    secrets: Annotated[tuple[str, ...], Meta(max_length=SECRETS_MAX)] = ()
    """The names of the secrets without which it must not start."""
    limits: Limits = Limits()
    health: HealthCheck = HealthCheck()
    stop_grace_s: _Seconds = 5.0
    public: bool = False
    domains: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    """What a computer that runs it must be labelled with."""
    keeps: Keeps | None = None
    runs_on: RunsOn = RunsOn()
    programs: Annotated[tuple[Program, ...], Meta(max_length=PROGRAMS_MAX)] = ()
    """All containers of a household: one replica runs them together, within `limits`. `command` and `env` do not count then."""
    raw: bool = False
    """Whether it takes any bytes, not only HTTP. Then nobody tells it who asks, and it must believe no header that says so."""
    inherits_listener: bool = False
    """Whether its program is handed a listening socket, as by systemd (`LISTEN_FDS`), instead of opening a port."""
    used_by: Annotated[tuple[str, ...], Meta(max_length=64)] | None = None
    """The services whose programs may use it; None: those of its owner. Names become ids, in hexadecimal digits, when it is deployed."""
    origins: Annotated[tuple[_Origin, ...], Meta(max_length=16)] = ()
    """Other sites whose pages may ask it through a member's browser, as that member."""
    ports: Annotated[tuple[Port, ...], Meta(max_length=PORTS_MAX)] = ()
    """The ways into its `programs`. The first that is not UDP is where the service's name leads, and what `health` looks at."""
    home: _Origin | None = None
    """The one address at which its program believes itself: gateways translate between it and the one that was asked for."""

    def start_s(self, object_bytes: int) -> float:
        """How long a small computer may take to unpack so much and to start it."""
        return self.health.start_period_s + object_bytes / UNPACKED_BYTES_PER_S

    @property
    def services_used(self) -> tuple[str, ...]:
        """The names of the services that its program may reach."""
        return tuple(use for use in self.uses if USED_PATTERN.fullmatch(use))[:SERVICES_USED_MAX]

    @property
    def outgoing(self) -> bool:
        """Whether its program wants to reach the Internet."""
        return OUTGOING_USE in self.uses


class SignedSpecification(Specification, frozen=True, kw_only=True):
    """One version of a service, as its owner's node signed it: with `object`, the folder of its files.

    `version` grows with every modification.
    """

    owner: MemberId
    version: int
    object: ObjectId
    object_bytes: _Bytes

    @property
    def said(self) -> Specification:
        """What people said of it."""
        return msgspec.convert(self, Specification, from_attributes=True)


class Origin(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A person's word on where a service's data begin: at its first deploy, and with a higher `epoch` at every take-over.
    `began_ms` names the life that `first` was in then, as its announcement does.
    """

    epoch: Annotated[int, Meta(ge=0, le=EPOCH_MAX)] = 0
    first: Annotated[NodeId, Meta(max_length=32)] = NodeId(b"")
    began_ms: int = 0


class Service(msgspec.Struct, frozen=True):
    """One existing service as the catalogue gives it: the merged content of its records.

    `epoch` grows with every activation. `short` tells whether it holds its short name; otherwise it resolves as `name--member`. `conflicts` names
    the record kinds of which a concurrent change lost and is kept. `adopted_by` is empty while the service belongs to
    who created it; `delegates` may change it beside its owner. `secrets` are sorted by name; the version that
    `specification` shows grows with each change of them, too.
    """

    id: ServiceId
    specification: SignedSpecification
    active: bool
    replicas: int
    epoch: int = 1
    short: bool = True
    conflicts: tuple[str, ...] = ()
    adopted_by: MemberId = MemberId(b"")
    delegates: tuple[MemberId, ...] = ()
    secrets: tuple[SealedSecret, ...] = ()
    frontiers: tuple[tuple[bytes, int], ...] = ()
    """Logs by their names, and up to which number its program's names count there even if their computer may run it no more."""
    origin: Origin = Origin()
    binned_ms: int = 0
    """When it was put into the bin (Unix time), where it is inactive and keeps all that it has; else 0."""

    @property
    def seats(self) -> int:
        """How many computers shall keep its data. If any, `replicas` is 1."""
        return self.specification.keeps.seats if self.specification.keeps else 0

    @property
    def writes(self) -> Literal["consistent", "available"]:
        keeps = self.specification.keeps
        return keeps.writes if keeps is not None and keeps.writes is not None else "consistent"

    @property
    def lacking(self) -> tuple[str, ...]:
        """The secrets that it needs and that nobody has set: without them it does not start."""
        have = {secret.name for secret in self.secrets}
        return tuple(name for name in self.specification.secrets if name not in have)

    @property
    def name(self) -> str:
        return self.specification.name

    @property
    def owner(self) -> MemberId:
        return self.adopted_by or self.specification.owner

    def lets_use(self, user: Service) -> bool:
        """Whether the programs of that service may ask this one, under their own name."""
        used_by = self.specification.used_by
        if used_by is not None:
            return user.id.hex() in used_by
        # Anybody can give a member a service, and as its maker go on changing it.
        return user.owner == self.owner and user.specification.owner in (self.owner, self.specification.owner)

    def entrusted_to(self, node: NodeId, member: MemberId | None) -> bool:
        """Whether this computer, which is that member's, may master the service, run it, get its keys, and say where it is.

        All who have to know ask this. A role may forbid more (`core/contract/roles.py`).
        """
        runs_on = self.specification.runs_on
        if runs_on.anybody:
            return True
        named = node.hex() in runs_on.nodes or (member is not None and member.hex() in runs_on.members)
        return member is not None and (member == self.owner or named)


def is_disputed(rivals: Sequence[Service]) -> bool:
    """Whether the first of these, which all claim one name or domain, would get what is meant for another's named computers."""
    others = (one for one in rivals if one.specification.owner != rivals[0].specification.owner)
    return any(not one.specification.runs_on.anybody for one in others)


def lacking_text(service: Service) -> str:
    """Why a service that lacks secrets does not start, and what to do."""
    one = len(service.lacking) == 1
    names = ", ".join(service.lacking)
    return f"its secret{'' if one else 's'} {names} {'is' if one else 'are'} not set: `colla secret set`"


def check_kind(kind: str) -> str:
    """Return `kind` when it can name execution environments; raise `CollaError("bad_kind")`."""
    if KIND_PATTERN.fullmatch(kind) is None:
        raise CollaError(
            "bad_kind",
            f"{kind!r} cannot name a kind of environments.",
            "Use 1 to 32 lower-case letters, digits and hyphens, as in 'static'.",
        )
    return kind


def check_origins(origins: tuple[str, ...]) -> tuple[str, ...]:
    """Return `origins` when browsers call sites so; raise `CollaError("bad_origin")`."""
    for origin in origins:
        if ORIGIN_PATTERN.fullmatch(origin) is None:
            raise CollaError(
                "bad_origin",
                f"{origin!r} is no origin.",
                "Name each site in small letters and without a path: https://example.org, or http://NAME.localhost for a service.",
            )
    return origins


class Hidden(msgspec.Struct, frozen=True):
    """A text that must not be shown. Its `repr` tells nothing of it, not even how long it is."""

    text: str

    def __repr__(self) -> str:
        return "Hidden(…)"


class WrappedKey(msgspec.Struct, frozen=True, array_like=True):
    """A content key, readable by the one node (`model/sealing.py`)."""

    node: Annotated[NodeId, KEY]
    wrapped: Annotated[bytes, Meta(min_length=WRAPPED_KEY_BYTES, max_length=WRAPPED_KEY_BYTES)]


class SealedSecret(msgspec.Struct, frozen=True):
    """One secret as the catalogue gives it. `id` (the digest of its record) changes with every new value.

    `keys` are for the nodes that could read it from the start; `set_ms` is when it was set (Unix time), `author` on
    which node, `past` the newest acts of the membership that were known there.
    """

    name: str
    id: bytes
    keys: tuple[WrappedKey, ...]
    sealed: bytes
    set_ms: int
    author: NodeId
    past: tuple[bytes, ...] = ()


def is_secret_name(name: str) -> bool:
    """Whether a secret can have that name."""
    reserved = name.startswith(RESERVED_PREFIXES) or name in RESERVED_NAMES
    return SECRET_NAME_PATTERN.fullmatch(name) is not None and not reserved


def check_secret_name(name: str) -> str:
    """Return `name` when a secret can have it; raise `CollaError("bad_secret_name")` saying what is one."""
    if SECRET_NAME_PATTERN.fullmatch(name) is None:
        raise CollaError(
            "bad_secret_name",
            f"{name!r} cannot be the name of a secret.",
            "Use up to 48 letters, digits and underscores, as in DATABASE_URL.",
        )
    if not is_secret_name(name):
        raise CollaError(
            "bad_secret_name",
            f"{name} is what a program is told by the computer that runs it.",
            "Choose another name.",
        )
    return name


def check_secret_names(names: Iterable[str]) -> tuple[str, ...]:
    """The names, sorted, each once. Raises `CollaError`: `bad_secret_name`, `too_many_secrets`."""
    found = tuple(sorted({check_secret_name(name) for name in names}))
    if len(found) > SECRETS_MAX:
        raise CollaError("too_many_secrets", f"A service has {SECRETS_MAX} secrets at most.")
    return found
