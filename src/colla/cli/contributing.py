"""From what an owner says to what a computer gives.

The options of `group create`, `join` and `contribute`, what is reasonable for a computer, and the questions
for a
person who joins. Invariant: only what the owner named changes; a node always carries the user agent, its
owner's
own door.
"""

from __future__ import annotations

import importlib
import os
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

import msgspec
import typer

from colla.cli.command import understood, until
from colla.cli.output import GIB, Output, cores_text, list_text, parse_pairs, parse_size, size_text
from colla.client import bubblewrap
from colla.client.client import Client
from colla.model import legacy_names
from colla.model.contribution import (
    ALL_AGENTS,
    ISOLATIONS,
    NO_CONTRIBUTION,
    AgentKind,
    Contribution,
    full_contribution,
)
from colla.model.service import KIND_PATTERN

DISK_BYTES_REASONABLE = 10_000_000_000
BUILT_IN = ("static", "process", "wasm", "container")
ENVIRONMENTS_WAIT_S = 20.0
PANEL = "Contribution of this node"
ANY, NONE = "any", "none"
STORED_LAN_PREFIX, LAN_PREFIX = legacy_names.LAN_GATEWAY_PREFIXES


class Node(msgspec.Struct, frozen=True):
    """What this computer has, as far as it matters for what is reasonable to give."""

    cpus: int
    memory_bytes: int
    disk_free_bytes: int
    disk_bytes: int
    sandbox: bool
    """Whether programs of others can be kept in bubblewrap."""
    webassembly: bool = False


def _option(names: str, text: str, metavar: str | None = None, **limits: Any) -> Any:
    return typer.Option(names, help=text, metavar=metavar, rich_help_panel=PANEL, **limits)


@dataclass(frozen=True)
class Gives:
    """The options; None means that the owner said nothing about it."""

    give: Annotated[
        str | None,
        _option(
            "--contribute",
            "`all` (every agent, with default limits), `nothing`, or agents such as executor,repository.",
            "WHAT",
        ),
    ] = None
    agents: Annotated[str | None, _option("--agents", "Run exactly these agents, separated by commas.")] = (
        None
    )
    cpus: Annotated[float | None, _option("--cpus", "CPU cores for replicas, such as 1.5.", min=0.0)] = None
    memory: Annotated[str | None, _option("--memory", "Memory for replicas, such as 2GiB.", "SIZE")] = None
    disk: Annotated[str | None, _option("--disk", "Disk space for the group, such as 10GB.", "SIZE")] = None
    upload: Annotated[
        str | None,
        _option(
            "--upload",
            "The upload limit per second for volume replication, such as 500kB, or `none`.",
            "SIZE",
        ),
    ] = None
    share: Annotated[
        int | None,
        _option(
            "--share",
            "The share of CPU, memory and disk that one other member may use, together with the people they "
            "recently invited.",
            "PERCENT",
            min=1,
            max=100,
        ),
    ] = None
    environments: Annotated[
        str | None,
        _option(
            "--environments",
            "Allowed environments, such as static,process,wasm,container, or `none`.",
            "LIST",
        ),
    ] = None
    unsandboxed: Annotated[
        bool | None,
        _option(
            "--unsandboxed/--sandboxed",
            "Run other members' programs without a sandbox if none is available. This is dangerous.",
        ),
    ] = None
    members: Annotated[
        list[str] | None,
        _option("--allow-member", "Run only this member's services, or `any`. Repeatable."),
    ] = None
    own_only: Annotated[bool | None, _option("--own-only/--no-own-only", "Run only your own services.")] = (
        None
    )
    not_for: Annotated[
        list[str] | None,
        _option("--deny-member", "Never run this member's services, or `none`. Repeatable."),
    ] = None
    only_label: Annotated[
        list[str] | None,
        _option("--allow-label", "Run only services that require this label, such as gpu=yes, or `none`."),
    ] = None
    not_label: Annotated[
        list[str] | None, _option("--deny-label", "Never run services that require this label, or `none`.")
    ] = None
    strangers: Annotated[
        str | None,
        _option(
            "--min-isolation",
            "The weakest isolation for services of members who are not listed in --allow-member: "
            f"{', '.join(ISOLATIONS)}, or `none`.",
        ),
    ] = None
    outgoing: Annotated[
        bool | None,
        _option(
            "--egress/--no-egress",
            "Let services that request it reach the Internet. This computer and its LAN stay unreachable.",
        ),
    ] = None
    exec: Annotated[
        bool | None,
        _option("--exec/--no-exec", "Let service owners and administrators use `colla exec` on this node."),
    ] = None
    replicas_max: Annotated[
        int | None, _option("--replicas-max", "The maximum number of replicas on this node.", "COUNT", min=0)
    ] = None
    label: Annotated[
        list[str] | None,
        _option("--label", "Label this node, such as site=home. `site=` removes the label.", "KEY=VALUE"),
    ] = None
    gateway: Annotated[
        str | None,
        _option(
            "--gateway",
            "Serve public services to anyone, and other services to LAN devices with an access token. Use "
            "lan:PORT to listen on the LAN only, or `none`.",
            "ADDRESS:PORT",
        ),
    ] = None
    address: Annotated[
        str | None,
        _option(
            "--address",
            "The public address of this node if it cannot be detected, as with a forwarded port, or `none`.",
            "HOST[:PORT]",
        ),
    ] = None
    relay: Annotated[
        str | None,
        _option(
            "--relay",
            "Relay traffic between nodes that cannot connect directly. Specify this node's URL, such as "
            "http://203.0.113.7:3340, or `none`.",
            "URL",
        ),
    ] = None

    @property
    def says_something(self) -> bool:
        """Whether the owner decided anything."""
        return self != Gives()


def inspect_node(home: Path) -> Node:
    """This computer, with the disk where `home` is."""
    import psutil

    existing = home
    while not existing.exists():
        existing = existing.parent
    disk = shutil.disk_usage(existing)
    return Node(
        cpus=os.cpu_count() or 1,
        memory_bytes=psutil.virtual_memory().total,
        disk_free_bytes=disk.free,
        disk_bytes=disk.total,
        sandbox=not bubblewrap.find_problem(),
        webassembly=importlib.util.find_spec("wasmtime") is not None,
    )


def reasonable(node: Node) -> Contribution:
    """All agents, half the cores, a quarter of the memory, 10 GB or a tenth of the free disk, what is safe to
    run.
    """
    full = full_contribution(
        cpus=max(0.5, node.cpus / 2),
        memory_bytes=node.memory_bytes // 4,
        disk_bytes=min(DISK_BYTES_REASONABLE, node.disk_free_bytes // 10),
        environments=safe_environments(node),
    )
    return (
        full
        if node.sandbox or sys.platform != "linux"
        else msgspec.structs.replace(full, awaits_sandbox=True)
    )


def safe_environments(node: Node) -> tuple[str, ...]:
    """What may run code of people one does not know, on this computer. Containers are for the
    owner to offer.
    """
    found = {"static": True, "process": node.sandbox, "wasm": node.webassembly}
    return tuple(name for name, safe in found.items() if safe)


def decide(gives: Gives, base: Contribution, node: Node) -> Contribution:
    """What holds when `base` held before and the owner says `gives`. Raises `typer.BadParameter`."""
    _refuse_more_than_there_is(gives, node)
    result = _take_preset(gives.give, base, node)
    if gives.agents is not None:
        result = _with_agents(result, parse_agents(gives.agents), node)
    changes: dict[str, object] = {
        name: value
        for name, value in (
            ("cpus", gives.cpus),
            ("memory_bytes", _size(gives.memory, "--memory")),
            ("disk_bytes", _size(gives.disk, "--disk")),
            ("environments", _names(gives.environments)),
            ("upload_bytes_per_s", 0 if gives.upload == NONE else _size(gives.upload, "--upload")),
            ("share_percent", gives.share),
            ("unsandboxed", gives.unsandboxed),
            ("own_only", gives.own_only),
            ("replicas_max", gives.replicas_max),
            ("gateway", _endpoint(gives.gateway)),
            ("relay", _relay(gives.relay)),
            ("address", _address(gives.address)),
            ("denied_members", _list_or_none(gives.not_for)),
            ("allowed_labels", _pairs_or_none(gives.only_label, "--allow-label")),
            ("denied_labels", _pairs_or_none(gives.not_label, "--deny-label")),
            ("min_isolation", _isolation(gives.strangers)),
            ("egress", gives.outgoing),
            ("exec", gives.exec),
        )
        if value is not None
    }
    if gives.members is not None:
        changes["allowed_members"] = () if ANY in gives.members else tuple(gives.members)
    if gives.environments is not None:
        changes["awaits_sandbox"] = msgspec.UNSET
    if gives.label is not None:
        changes["labels"] = _labels(result.labels, gives.label)
    return msgspec.structs.replace(result, **changes)


def _refuse_more_than_there_is(gives: Gives, node: Node) -> None:
    """What a computer does not have would be promised to services that then starve."""
    for option, given, there_is, shown in (
        ("--cpus", gives.cpus, node.cpus, cores_text(node.cpus)),
        (
            "--memory",
            _size(gives.memory, "--memory"),
            node.memory_bytes,
            size_text(node.memory_bytes) + " of memory",
        ),
        (
            "--disk",
            _size(gives.disk, "--disk"),
            node.disk_bytes,
            size_text(node.disk_bytes) + " of disk",
        ),
    ):
        # `not <=` also refuses what is no number.
        if given is not None and not given <= there_is:
            raise typer.BadParameter(f"this computer has only {shown}", param_hint=option)


def parse_agents(text: str) -> tuple[AgentKind, ...]:
    """Agents from `executor,repository`, in the fixed order and with the user agent. Raises
    `typer.BadParameter`.
    """
    known = {str(agent): agent for agent in ALL_AGENTS}
    asked = [name.strip().lower() for name in text.split(",") if name.strip()]
    wrong = [name for name in asked if name not in known and name != "all"]
    if wrong or not asked:
        raise typer.BadParameter(
            f"{text!r} is not valid; the agents are {', '.join(known)} (or all, or nothing)"
        )
    if "all" in asked:
        return ALL_AGENTS
    return tuple(agent for agent in ALL_AGENTS if agent == AgentKind.USER or agent in asked)


def _take_preset(give: str | None, base: Contribution, node: Node) -> Contribution:
    if give is None:
        return base
    if give == "all":
        return msgspec.structs.replace(reasonable(node), labels=base.labels)
    if give == "nothing":
        return msgspec.structs.replace(NO_CONTRIBUTION, labels=base.labels)
    return _with_agents(base, parse_agents(give), node)


def _with_agents(base: Contribution, agents: tuple[AgentKind, ...], node: Node) -> Contribution:
    """With these agents; what they need and nobody decided yet is taken from what is reasonable."""
    full = reasonable(node)
    result = msgspec.structs.replace(base, agents=agents)
    if result.has_agent(AgentKind.EXECUTOR) and not base.has_agent(AgentKind.EXECUTOR):
        result = msgspec.structs.replace(
            result,
            cpus=base.cpus or full.cpus,
            memory_bytes=base.memory_bytes or full.memory_bytes,
            environments=base.environments or full.environments,
        )
    if result.has_agent(AgentKind.EXECUTOR) or result.has_agent(AgentKind.REPOSITORY):
        result = msgspec.structs.replace(result, disk_bytes=base.disk_bytes or full.disk_bytes)
    return result


def _size(text: str | None, option: str) -> int | None:
    return None if text is None else understood(parse_size, text, option)


def _names(text: str | None) -> tuple[str, ...] | None:
    if text is None:
        return None
    names = tuple(dict.fromkeys(name.strip() for name in text.split(",") if name.strip()))
    if names == (NONE,):
        return ()
    if not names or not all(KIND_PATTERN.fullmatch(name) for name in names):
        raise typer.BadParameter(
            f"{text!r} is not valid; list environments such as {list_text(BUILT_IN)}, or use none",
            param_hint="--environments",
        )
    return names


def _endpoint(text: str | None) -> str | None:
    if text is None or text == NONE:
        return None if text is None else ""
    address, _, port = text.rpartition(":")
    if not address or not port.isdigit() or not 0 < int(port) < 65536:
        raise typer.BadParameter(
            f"{text!r} must have the form ADDRESS:PORT, such as 0.0.0.0:8080", param_hint="--gateway"
        )
    return STORED_LAN_PREFIX + port if text == LAN_PREFIX + port else text


def _relay(text: str | None) -> str | None:
    if text is None or text == NONE:
        return None if text is None else ""
    url = urlsplit(text)
    try:
        right = url.scheme == "http" and bool(url.hostname) and bool(url.port)
    except ValueError:
        right = False
    if not right:
        raise typer.BadParameter(
            f"{text!r} must be an http URL with a port, such as http://203.0.113.7:3340", param_hint="--relay"
        )
    return text


def _address(text: str | None) -> str | None:
    """A name or IP address, with or without a port."""
    if text is None or text == NONE:
        return None if text is None else ""
    bare = text.count(":") > 1 and not text.startswith("[")
    name, _, port = (text, "", "") if bare else text.partition("]:" if text.startswith("[") else ":")
    name = name.strip("[]")
    wrong_port = bool(port) and not (port.isdigit() and 0 < int(port) < 65536)
    if not name or wrong_port or any(not (one.isalnum() or one in ".-:_") for one in name):
        raise typer.BadParameter(
            f"{text!r} must have the form HOST or HOST:PORT, such as example.org or 203.0.113.7:4242",
            param_hint="--address",
        )
    return text


def _labels(held: tuple[tuple[str, str], ...], changes: list[str]) -> tuple[tuple[str, str], ...]:
    merged = dict(held) | understood(parse_pairs, changes, "--label")
    return tuple(sorted((key, value) for key, value in merged.items() if value))


def _list_or_none(names: list[str] | None) -> tuple[str, ...] | None:
    return None if names is None else () if NONE in names else tuple(names)


def _pairs_or_none(texts: list[str] | None, option: str) -> tuple[tuple[str, str], ...] | None:
    if texts is None or NONE in texts:
        return None if texts is None else ()
    return tuple(sorted(understood(parse_pairs, texts, option).items()))


def _isolation(text: str | None) -> str | None:
    if text is None or text == NONE:
        return None if text is None else ""
    if text not in ISOLATIONS:
        raise typer.BadParameter(
            f"{text!r} is not valid; choose from {', '.join(ISOLATIONS)}", param_hint="--min-isolation"
        )
    return text


def describe(contribution: Contribution) -> list[tuple[str, str]]:
    """Return the settings of a contribution as pairs of a label and a value."""
    whose = "only you" if contribution.own_only else list_text(contribution.allowed_members, "any")
    gateway = contribution.gateway
    if gateway.startswith(STORED_LAN_PREFIX):
        gateway = LAN_PREFIX + gateway.removeprefix(STORED_LAN_PREFIX)
    agents = [str(agent) for agent in contribution.agents]
    upload = contribution.upload_bytes_per_s
    return [
        ("agents", list_text(agents)),
        ("cpus", f"{contribution.cpus:g}"),
        ("memory", size_text(contribution.memory_bytes)),
        ("disk", size_text(contribution.disk_bytes)),
        ("upload limit", f"{size_text(upload)}/s" if upload else "none"),
        ("share per member", f"{contribution.share_percent} %"),
        ("environments", list_text(contribution.environments)),
        ("unsandboxed", "yes (dangerous)" if contribution.unsandboxed else "no"),
        ("allowed members", whose),
        ("denied members", list_text(contribution.denied_members)),
        (
            "allowed labels",
            list_text([f"{key}={value}" for key, value in contribution.allowed_labels], "any"),
        ),
        ("denied labels", list_text([f"{key}={value}" for key, value in contribution.denied_labels])),
        ("minimum isolation", contribution.min_isolation or "none"),
        ("maximum replicas", str(contribution.replicas_max)),
        ("labels", list_text([f"{key}={value}" for key, value in contribution.labels])),
        ("gateway", gateway or "this computer only"),
        ("relay", contribution.relay or "no"),
        ("address", contribution.address or "detected automatically"),
        ("status", "paused" if contribution.paused else "draining" if contribution.draining else "active"),
    ]


async def tell_of_sandbox(out: Output, client: Client, given: Contribution) -> None:
    """Say what the sandbox lacks, and which environments will run no programs of strangers; they know it once
    they have started.
    """
    if given.awaits_sandbox and (why := bubblewrap.find_problem()):
        out.note(
            f"This node can serve websites, but cannot run programs yet, because {why}. To enable them, run:"
        )
        out.verbatim_note(f"  {bubblewrap.suggest_fix(why)}")
    if all(kind in ("static", "wasm") for kind in given.environments):
        return
    reports = await until(
        client.list_environments,
        lambda found: all(one.attached or one.error or not one.contributed for one in found),
        ENVIRONMENTS_WAIT_S,
    )
    for report in reports:
        if report.refuses_untrusted:
            out.warn(
                f"This node cannot enforce all resource limits in the {report.kind} environment (see "
                "`colla environment ls`). It therefore runs only your programs there, and those of members "
                "listed in --allow-member. Other members can use only static and wasm."
            )


def ask_contribution(out: Output, node: Node) -> Contribution:
    """Ask the person who founds or joins what to give; an empty answer takes what is proposed."""
    full = reasonable(node)
    out.note(
        "What should this node contribute to the group? You can change this later with `colla node "
        "contribute`."
    )
    out.note(
        f"  some     Up to {full.cpus:g} of its {cores_text(node.cpus)}, {size_text(full.memory_bytes)} of "
        f"memory and {size_text(full.disk_bytes)} of disk. Services cannot see your files."
    )
    out.note("  choose   Set each limit yourself.")
    out.note("  nothing  Only use the group's services.")
    while True:
        match out.ask_text("some, choose or nothing", "some").lower():
            case "nothing":
                return NO_CONTRIBUTION
            case "some" | "all":
                return full
            case "choose":
                return _ask_each(out, full, node)
            case other:
                out.note(f"{other!r} is not one of the choices.")


def _ask_each(out: Output, full: Contribution, node: Node) -> Contribution:
    while True:
        answers = Gives(
            cpus=_number(out.ask_text("cores", f"{full.cpus:g}")),
            memory=out.ask_text("memory", f"{full.memory_bytes / GIB:.1f}GiB"),
            disk=out.ask_text("disk", f"{full.disk_bytes / 1e9:.1f}GB"),
            environments=out.ask_text("environments", ",".join(full.environments)),
        )
        try:
            return decide(answers, full, node)
        except typer.BadParameter as error:
            out.note(error.message)


def _number(text: str) -> float | None:
    try:
        return max(0.0, float(text))
    except ValueError:
        return None
