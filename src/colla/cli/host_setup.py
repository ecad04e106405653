"""Tells a node's owner what the computer cannot run yet, and offers the one command that fixes it.

Invariant: the command runs only after a yes on a terminal, and exactly as it was shown. colla itself never
runs as root, because the program may have come from an inviter.
"""

from __future__ import annotations

import asyncio
import shlex
import subprocess
import sys
from typing import Final

import msgspec

from colla.cli.context import poll_until
from colla.cli.output import CommandOutput
from colla.client.client import Client
from colla.host.installation import build_colla_command
from colla.host.prerequisites import MissingPrerequisite, build_setup_command, find_missing_prerequisites
from colla.model.contribution import HOST_ROOT_ISOLATION, Contribution
from colla.model.findings import Finding
from colla.model.kubernetes import KUBERNETES
from colla.platforms import IS_LINUX, LINUX_HINT

ENVIRONMENTS_WAIT_S: Final = 20.0
CONTRIBUTE_CONTAINERS: Final = ("node", "contribute", "--environments", "+container")


class SetupPlan(msgspec.Struct, frozen=True):
    """What this computer lacks, and how to add it.

    Attributes:
        command: One shell line, or "" if only the owner can add what is missing.
        remark: A sentence about containers that follows the command, or "".
    """

    missing: tuple[MissingPrerequisite, ...] = ()
    command: str = ""
    remark: str = ""

    def list_checks(self, action: str) -> list[Finding]:
        """Return the results for `colla doctor`, with `action` as the hint for what the command fixes."""
        if not IS_LINUX:
            return [
                Finding("ok", "sandbox", "This node serves websites. Programs run only on Linux.", LINUX_HINT)
            ]
        warnings = [Finding("warning", item.code, item.text, item.hint or action) for item in self.missing]
        return warnings or [Finding("ok", "tools", "The tools that this node uses are installed.")]


async def plan_setup(out: CommandOutput, client: Client | None) -> SetupPlan:
    """Find what this computer lacks.

    Args:
        client: The client of the node, or None if the node is not running.
    Raises:
        CollaError: The node does not respond.
    """
    missing = tuple(find_missing_prerequisites()) if IS_LINUX else ()
    podman = next((item for item in missing if item.code == "podman"), None)
    if podman is None or client is None:
        return SetupPlan(missing, build_setup_command(missing))
    contribution = (await client.get_node()).contribution
    if await _has_sufficient_engine(client, contribution):
        missing = tuple(item for item in missing if item is not podman)
        return SetupPlan(missing, build_setup_command(missing))
    command = build_setup_command(missing)
    if podman.hint:
        return SetupPlan(missing, command)
    if "container" in contribution.environments:
        remark = "Containers that run here must stop once to move to Podman. `colla doctor` then shows how."
        return SetupPlan(missing, command, remark)
    runs_programs = contribution.awaits_sandbox or "process" in contribution.environments
    # The command must not name the group, because that name may come from an invite.
    if not runs_programs or out.group is not None:
        remark = "To run containers afterward, run `colla node contribute --environments +container`."
        return SetupPlan(missing, command, remark)
    home = ("--home", str(out.home)) if out.home else ()
    contribute = shlex.join((*build_colla_command(), *CONTRIBUTE_CONTAINERS, *home))
    return SetupPlan(
        missing, f"{command} && {contribute}", "Its last part lets the group run containers here."
    )


async def _has_sufficient_engine(client: Client, contribution: Contribution) -> bool:
    """Return whether the node runs other members' containers already, as with rootless Docker."""
    if "container" not in contribution.environments:
        return KUBERNETES in contribution.environments
    return any(
        report.isolation != HOST_ROOT_ISOLATION or contribution.root_containers is True
        for report in await client.list_environments()
        if report.kind == "container" and report.attached and not report.refuses_untrusted
    )


async def report_setup(out: CommandOutput, client: Client | None, *, may_ask: bool) -> None:
    """Say what this computer lacks, and offer the command. See `plan_setup` and `offer_setup`."""
    plan = await plan_setup(out, client)
    for item in plan.missing:
        out.note(f"{item.text} {item.hint}".strip())
    await offer_setup(out, plan, may_ask=may_ask)


async def offer_setup(out: CommandOutput, plan: SetupPlan, *, may_ask: bool) -> None:
    """Show the plan's command, if it has one, and run it if the user agrees. A failure is only a warning.

    Args:
        may_ask: Whether to ask at all. Without a terminal, nothing is asked or run in any case.
    """
    if not plan.command:
        return
    out.note("To set up what is missing, run this command. The node needs no restart.")
    out.note_verbatim(f"  {plan.command}")
    if plan.remark:
        out.note(plan.remark)
    if not (may_ask and out.can_ask and out.ask_yes_no("Run the setup command now?", default=False)):
        return
    # After a piped invite, the terminal is `sys.stdin` but not descriptor 0.
    if code := await asyncio.to_thread(subprocess.call, ("/bin/sh", "-c", plan.command), stdin=sys.stdin):
        out.warn(f"The setup command failed with code {code}. `colla doctor` shows what is still missing.")
        return
    remaining = [
        item for item in find_missing_prerequisites() if item.code in (old.code for old in plan.missing)
    ]
    for item in remaining:
        out.warn(f"{item.text} {item.hint}".strip())
    if not remaining:
        out.note("The tools are installed. `colla node environment ls` shows what the node can run.")


async def warn_about_environments(out: CommandOutput, client: Client, contribution: Contribution) -> None:
    """Warn about each environment in `contribution` that has failed, or that refuses other members' services.

    Environments report this only once they have started, so this waits while they are starting.
    """
    if all(kind == "static" for kind in contribution.environments):
        return
    reports = await poll_until(
        client.list_environments,
        lambda found: not any(item.is_starting for item in found),
        ENVIRONMENTS_WAIT_S,
        pid=(await client.get_node()).pid,
    )
    for report in reports:
        if report.contributed and report.error:
            out.warn(report.error)
        if report.isolation == HOST_ROOT_ISOLATION and contribution.root_containers is not True:
            out.warn(
                "With this Docker, root in a container is root of this computer, so the node runs only your "
                "containers. To run other members' too, install rootless Podman beside it, or accept the "
                "risk with `colla node contribute --root-containers`."
            )
        if report.refuses_untrusted:
            out.warn(
                f"This node cannot enforce all resource limits in the {report.kind} environment (see "
                "`colla node environment ls`). It therefore runs only your programs there, and those of "
                "members listed in --allow-member. Other members can host only static sites."
            )
