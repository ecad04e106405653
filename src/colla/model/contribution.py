"""What a node's owner gives to the group. The owner alone decides; the executor enforces."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from colla.model import legacy_names
from colla.model.errors import CollaError
from colla.model.ids import KEY_BYTES, MemberId
from colla.model.public_json import public_names
from colla.model.service import BYTES_MAX, CPUS_MAX, SignedSpecification

STRANGER_PROCESSES_MAX = 1024
"""A service chooses its own limit of processes, and nothing is reserved for them: a stranger's could choose all there are."""
REPLICAS_GIVEN_MAX = 4096
ENCODED_BYTES_MAX = 2048
"""Every announcement carries the whole contribution."""
ISOLATIONS: Final = ("none", "landlock", "bubblewrap", "container", "webassembly", "nothing-executed")
"""How an environment keeps a service from the rest of the computer, the weakest first."""


class AgentKind(enum.StrEnum):
    """The five kinds of agents; a node carries any subset."""

    USER = "user"
    REPOSITORY = "repository"
    GROUP = "group"
    DISPATCHER = "dispatcher"
    EXECUTOR = "executor"


ALL_AGENTS: tuple[AgentKind, ...] = tuple(AgentKind)


@public_names(legacy_names.CONTRIBUTION_FIELDS, {"gateway": legacy_names.LAN_GATEWAY_PREFIXES})
class Contribution(msgspec.Struct, frozen=True):
    """What one node offers. The default gives nothing but the member's own door to the group.

    `cpus`: the cores that a replica may use at most. `memory_bytes`, `disk_bytes`: what replicas and objects together may use. `environments`
    names the kinds of execution environment that may run. `members` lists (by their ids, in hexadecimal digits) whose
    services may run here, an empty tuple meaning everybody's; `own_only` restricts to the owner's services.
    `unsandboxed` lets the process environment run without a sandbox. `relay` is the URL of the relay that this
    node runs. `address` tells where others reach this computer, as `example.org` or `203.0.113.7:4242`, where it
    cannot know by itself: behind a router with a port forwarded to it. `paused` refuses new replicas and stops
    the running ones at once; `draining` refuses new ones and lets replicas move first. `denied_members` never run here,
    whoever else may. Services that ask for one of `denied_labels` do not run here; with `only_labels` only those do that
    ask for one of them. `strangers` is the weakest isolation (of `ISOLATIONS`) for services of others than the owner and
    `members`; empty: any. `outgoing` lets services reach the Internet that ask for it; unset, as it was before there was such
    a thing, is no. `exec` lets those who may change a service run commands beside its replicas; unset is no, too.
    `share_percent` of the cores, the memory, the disk and the replicas may be taken by any one other member.
    """

    agents: tuple[AgentKind, ...] = (AgentKind.USER,)
    cpus: Annotated[float, Meta(ge=0.0, le=CPUS_MAX)] = 0.0
    memory_bytes: Annotated[int, Meta(ge=0, le=BYTES_MAX)] = 0
    disk_bytes: Annotated[int, Meta(ge=0, le=BYTES_MAX)] = 0
    environments: tuple[str, ...] = ()
    members: tuple[str, ...] = ()
    own_only: bool = False
    unsandboxed: bool = False
    replicas_max: Annotated[int, Meta(ge=0, le=REPLICAS_GIVEN_MAX)] = 64
    labels: tuple[tuple[str, str], ...] = ()
    gateway: str = ""
    relay: str = ""
    address: str = ""
    draining: bool = False
    paused: bool = False
    denied_members: tuple[str, ...] = ()
    only_labels: tuple[tuple[str, str], ...] = ()
    denied_labels: tuple[tuple[str, str], ...] = ()
    strangers: str = ""
    outgoing: bool | msgspec.UnsetType = msgspec.UNSET
    exec: bool | msgspec.UnsetType = msgspec.UNSET
    awaits_sandbox: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether `process` joins the environments as soon as bubblewrap works here."""
    share_percent: Annotated[int, Meta(ge=1, le=100)] = 100
    upload_bytes_per_s: Annotated[int, Meta(ge=0, le=BYTES_MAX)] = 0
    """How fast the data that services keep are sent to other seats, all together; 0: as fast as the line is."""

    @property
    def share(self) -> Contribution | None:
        """What of it one other member may take; None where that is all."""
        percent = self.share_percent
        if percent == 100:
            return None
        return msgspec.structs.replace(
            self,
            cpus=self.cpus * percent / 100,
            memory_bytes=self.memory_bytes * percent // 100,
            disk_bytes=self.disk_bytes * percent // 100,
            replicas_max=max(1, self.replicas_max * percent // 100),
        )

    def calling(self, called: Mapping[str, str]) -> Contribution:
        """The same with its members called otherwise: by ids to be kept, by names to be shown."""
        return msgspec.structs.replace(
            self,
            members=tuple(called.get(one, one) for one in self.members),
            denied_members=tuple(called.get(one, one) for one in self.denied_members),
        )

    @property
    def mere_names(self) -> list[str]:
        """Those of its members that are no ids: no name is as long as one."""
        return [one for one in (*self.members, *self.denied_members) if len(one) != 2 * KEY_BYTES]

    @property
    def lets_out(self) -> bool:
        """Whether services may reach the Internet from here."""
        return self.outgoing is True

    @property
    def lets_exec(self) -> bool:
        """Whether those who may change a service may run commands beside its replicas here."""
        return self.exec is True

    def carries(self, agent: AgentKind) -> bool:
        """Whether the node carries this agent."""
        return agent in self.agents

    def label(self, name: str) -> str:
        """The value of a label such as `site`, or an empty text."""
        return dict(self.labels).get(name, "")


GIVES_NOTHING = Contribution()


def gives_all(cpus: float, memory_bytes: int, disk_bytes: int, environments: tuple[str, ...]) -> Contribution:
    """A contribution that carries all five agents with the given limits."""
    return Contribution(
        agents=ALL_AGENTS,
        cpus=cpus,
        memory_bytes=memory_bytes,
        disk_bytes=disk_bytes,
        environments=environments,
    )


def check_contribution(contribution: Contribution) -> Contribution:
    """Return it when a node can give and announce that; raise `CollaError("bad_contribution")` saying what cannot be."""
    try:
        encoded = msgspec.msgpack.encode(contribution)
        msgspec.msgpack.decode(encoded, type=Contribution)
    except (msgspec.MsgspecError, OverflowError) as error:
        raise CollaError(
            "bad_contribution", f"No computer can give that: {error}.", "Give what this computer has."
        ) from None
    if len(encoded) > ENCODED_BYTES_MAX:
        raise CollaError(
            "bad_contribution",
            f"What this computer gives takes {len(encoded)} bytes to tell; {ENCODED_BYTES_MAX} are possible.",
            "Use fewer or shorter labels, members and environments.",
        )
    return contribution


def refuses(
    gives: Contribution,
    owner: MemberId | None,
    specification: SignedSpecification,
    owner_name: str,
    isolation: str | None,
) -> Refused | None:
    """Whether the `owner` of a computer does not let this service run there, by what it `gives`.

    The same for the executor that enforces it and for the dispatcher that wants to know beforehand. A stranger is any member
    whom the owner did not name in `members`, except the owner.

    `owner_name` is how people call the service's owner; a name can change hands, so it may deny, but only an id allows.
    `isolation` is that of the service's environment there, or None where it is not known.
    """
    own = specification.owner == owner
    names = (specification.owner.hex(), owner_name)
    if gives.own_only and not own:
        return Refused("own_only", "the owner runs only own services")
    named = specification.owner.hex() in gives.members
    if gives.members and not named:
        return Refused("member_not_allowed", "the owner does not run this member's services")
    if specification.limits.processes > STRANGER_PROCESSES_MAX and not (own or named):
        return Refused(
            "too_many_processes", f"others' services get {STRANGER_PROCESSES_MAX} processes at most"
        )
    if any(name in gives.denied_members for name in names):
        return Refused("member_denied", "the owner refuses this member's services")
    if gives.only_labels and not any(label in gives.only_labels for label in specification.labels.items()):
        wanted = " or ".join(map(label_text, gives.only_labels))
        return Refused("label_not_allowed", f"the owner runs only services that ask for {wanted}")
    if specification.outgoing and not gives.lets_out:
        return Refused("outgoing", "the owner lets no service reach the Internet from here")
    for label in specification.labels.items():
        if label in gives.denied_labels:
            return Refused("label_denied", f"the owner refuses services that ask for {label_text(label)}")
    if isolation is not None and not own and not named and weaker(isolation, gives.strangers):
        return Refused(
            "isolation",
            f"the owner runs strangers' services in {gives.strangers} or stronger isolation, not {isolation}",
        )
    return None


def refuses_unbounded(gives: Contribution, owner: MemberId | None, whose: MemberId) -> Refused | None:
    """As `refuses`, where a program could take all memory or processes: no stranger's may, unless it needs no sandbox at all."""
    if whose == owner or whose.hex() in gives.members or gives.unsandboxed:
        return None
    return Refused(
        "unbounded", "nothing there bounds what such a program takes, so it runs only those of its owner"
    )


class Refused(msgspec.Struct, frozen=True):
    """Why not: a stable code, and the end of a sentence for people."""

    code: str
    reason: str


def weaker(isolation: str, wanted: str) -> bool:
    """Whether an isolation is weaker than what is wanted (empty: nothing is). One that nobody knows is the weakest."""
    if wanted not in ISOLATIONS:
        return False
    return isolation not in ISOLATIONS or ISOLATIONS.index(isolation) < ISOLATIONS.index(wanted)


def label_text(label: tuple[str, str]) -> str:
    """A label as people write it."""
    return f"{label[0]}={label[1]}"
