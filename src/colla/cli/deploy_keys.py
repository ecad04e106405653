"""`colla deploy-key`, and the form of `colla deploy` that uses such a key instead of a local node."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from colla.api.deploy_keys import (
    KEY_VARIABLE,
    DeployKeyCreateRequest,
    DeployState,
    check_gateway_url,
    parse_credential,
)
from colla.cli.command import WAIT_S, ServiceArgument, print_remarks
from colla.cli.context import CommandContext, poll_until
from colla.cli.output import format_replicas, format_size, format_stored_on, format_time
from colla.model.errors import CollaError
from colla.model.service import BUSY_START_S_MAX, SignedSpecification
from colla.model.service_settings import format_setting

if TYPE_CHECKING:
    from colla.project.deploy_plan import DeployOptions
    from colla.project.key_deploy import DeployGatewayClient

ROLLOUT_POLL_S: Final = 0.5
FAILURE_GRACE_S: Final = 15.0
"""How long after a replica's failure another attempt, perhaps on another node, may still succeed."""


async def create_key(
    context: CommandContext,
    service: ServiceArgument,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A label for the key.")] = "ci",
    gateway: Annotated[
        str,
        typer.Option(
            "--gateway",
            metavar="URL",
            help="The HTTPS address through which the key deploys. Default: one of the group's domains.",
        ),
    ] = "",
) -> None:
    """Create a key with which a CI job deploys one of your services without being a member.

    The key is shown once. With it in the variable COLLA_DEPLOY_KEY, `colla deploy PATH` needs no node. The
    key replaces the service's program, which can read the service's secrets and volume. It cannot change the
    service's domains, access, limits or placement, or any other service.

    Examples:
        colla deploy-key create shop
        colla deploy-key create shop github | gh secret set COLLA_DEPLOY_KEY
    """
    async with context.open_client() as client:
        created = await client.create_deploy_key(service, DeployKeyCreateRequest(name, gateway))
    if context.out.json:
        context.out.print_json(created)
        return
    context.out.note(
        f"Created the deploy key {name} for {service}. {format_stored_on(created.durable_nodes)} Save the "
        f"following line as the secret {KEY_VARIABLE} of your CI system. It cannot be shown again."
    )
    context.out.print_verbatim(created.secret)
    if created.gateway:
        context.out.note(f"It deploys through {created.gateway}.")
    else:
        context.out.warn("The group has no domain, so each deploy must name a gateway with --gateway URL.")


async def list_keys(context: CommandContext, service: ServiceArgument) -> None:
    """List the deploy keys of a service.

    Examples:
        colla deploy-key ls shop
    """
    async with context.open_client() as client:
        keys = await client.list_deploy_keys(service)
    if context.out.json:
        context.out.print_json(keys)
        return
    context.out.print_table(
        ("NAME", "ID", "STATUS", "CREATED", "DEPLOYED THE CURRENT VERSION"),
        [
            (
                key.name,
                key.id,
                "revoked" if key.revoked else "valid",
                format_time(key.created_at_s),
                format_time(key.deployed_at_s) if key.deployed_at_s else "–",
            )
            for key in keys
        ],
    )


async def revoke_key(
    context: CommandContext,
    service: ServiceArgument,
    key: Annotated[str, typer.Argument(metavar="KEY", help="The key's name or ID.")],
) -> None:
    """Revoke a deploy key. The version that it deployed keeps running.

    If the key was stolen, also deploy a version that you trust, and replace the service's secrets.

    Examples:
        colla deploy-key revoke shop ci
    """
    async with context.open_client() as client:
        change = await client.revoke_deploy_key(service, key)
    text = f"Revoked the deploy key {key} of {change.name}. {format_stored_on(change.durable_nodes)}"
    context.out.print_result(change, text)


def check_key_options(options: DeployOptions, *, has_secrets: bool) -> None:
    """Raise `CollaError` (`bad_usage`) if `colla deploy` has an option that a deploy key cannot apply."""
    others = {"name": options.name, "inactive": not options.activate, "unset": options.unset}
    given = [format_setting(flag).partition(".")[0] for flag in options.list_flags()]
    given += [name for name, value in (others | {"secrets": has_secrets}).items() if value]
    if given:
        raise CollaError(
            "bad_usage",
            f"--{given[0]} cannot be used with a deploy key, which changes only its own service's program.",
            f"Ask the service's owner to set it, or unset {KEY_VARIABLE} to deploy as a member.",
        )


async def deploy_with_key(
    context: CommandContext,
    key: str,
    gateway: str,
    path: Path,
    options: DeployOptions,
    wait_s: float | None,
    watch_s: float,
) -> None:
    """Deploy the project at `path` to the service of the deploy key `key`.

    Args:
        gateway: The gateway's URL, or "" for the one in the key.
        wait_s: How long to wait for the new replicas, or None not to wait.
        watch_s: How long they must then stay up.
    """
    import aiohttp

    from colla.project.deploy_pipeline import deploy_project
    from colla.project.key_deploy import DeployGatewayClient, KeyDestination

    credential = parse_credential(key)
    out = context.out
    if not (gateway or credential.gateway):
        text = "The deploy key names no gateway, because its group had no domain."
        raise CollaError("bad_usage", text, "Pass the HTTPS address of a gateway with --gateway URL.")
    url = check_gateway_url(gateway or credential.gateway)
    async with aiohttp.ClientSession(trust_env=url.startswith("https:")) as session:
        client = DeployGatewayClient(session, url, credential)
        state = await client.fetch_state()
        name = state.specification.name
        out.note(f"Deploying {name} through {url} with the key in {KEY_VARIABLE}.")
        destination = KeyDestination(client, state)
        with out.show_progress(f"{name}: preparing files") as progress:
            wanted, result = await deploy_project(
                destination.plan_project(path, options),
                destination,
                progress.update,
                lambda staged: print_remarks(out, staged),
            )
        out.warn(*destination.warnings, *(result.findings if result else ()))
        if result is None:
            out.note(f"{name} is unchanged, so nothing was restarted.")
        else:
            out.note(
                f"Updated {name} ({format_size(wanted.object_bytes)}). "
                f"{format_stored_on(result.durable_nodes)}"
            )
        ready = 0
        if wait_s is not None:
            extension_s_max = 0.0
            if wait_s == WAIT_S:
                extension_s_max = BUSY_START_S_MAX
                wait_s += wanted.start_timeout_s(wanted.object_bytes)
                wait_s += wanted.release_timeout_s if wanted.release_command else 0.0
            with out.show_progress(f"{name}: waiting for its replicas"):
                state = await _wait_for_rollout(client, wanted, wait_s, watch_s, extension_s_max)
            if state.blocker:
                out.warn(f"{name} does not start, because {state.blocker}.")
            ready = state.ready
    summary = {"name": name, "object": wanted.object.hex(), "changed": result is not None, "ready": ready}
    out.print_result(summary, f"{name}: {format_replicas(ready)} ready." if ready else f"{name} is deployed.")


async def _wait_for_rollout(
    client: DeployGatewayClient,
    wanted: SignedSpecification,
    wait_s: float,
    watch_s: float,
    extension_s_max: float,
) -> DeployState:
    """Wait until only replicas of `wanted` have served for `watch_s` seconds, and return the last state.

    Up to `extension_s_max` seconds in which a replica is starting do not count toward `wait_s`.

    Raises:
        CollaError: `release_failed`, `does_not_start` or `timeout`.
    """
    name = wanted.name
    started_s = time.monotonic()
    unready_s = healthy_s = polled_s = started_s
    wait_s_max = wait_s + extension_s_max
    hint = f"A member can run `colla logs {name}` for details, and its owner `colla rollback {name}`."
    while True:
        state = await client.fetch_state(rollout=True)
        now_s = time.monotonic()
        if state.starting:
            wait_s = min(wait_s + now_s - polled_s, wait_s_max)
        polled_s = now_s
        if state.release_failure:
            is_restored = state.specification != wanted
            outcome = "The previous version stays in effect." if is_restored else "It has no earlier version."
            if is_restored:
                state = await poll_until(
                    lambda: client.fetch_state(rollout=True),
                    lambda polled: bool(polled.ready or polled.blocker),
                    max(0.0, started_s + wait_s - now_s),
                    ROLLOUT_POLL_S,
                )
                outcome += " It is serving." if state.ready else " It is not serving yet."
            cause = f"{state.release_failure} {state.failure}".strip().rstrip(".")
            text = f"The new version of {name} was not released. {cause}. {outcome}"
            raise CollaError("release_failed", text, f"A member can run `colla logs {name}` for its output.")
        if state.specification.object != wanted.object:
            text = f"{name} was rolled back, or another deploy replaced this one, before it was ready."
            raise CollaError("does_not_start", text, f"A member can run `colla logs {name}` for details.")
        is_ready = state.ready > 0 and not state.outdated
        if state.blocker or (is_ready and now_s - unready_s >= watch_s + ROLLOUT_POLL_S):
            return state
        unready_s = unready_s if is_ready else now_s
        healthy_s = healthy_s if state.failure else now_s
        if not is_ready and (
            now_s - healthy_s >= FAILURE_GRACE_S or (state.failure and now_s - started_s >= wait_s)
        ):
            still = " The previous version is still running." if state.outdated else ""
            text = f"The new version of {name} failed to start: {state.failure.rstrip('.')}.{still}"
            raise CollaError("does_not_start", text, hint)
        if not is_ready and now_s - started_s >= wait_s:
            text = f"The new version of {name} has not replaced the old one after {wait_s:.0f} s."
            raise CollaError("timeout", text, f"The group keeps trying. {hint}")
        await asyncio.sleep(ROLLOUT_POLL_S)
