"""`colla secret`: commands on a service's secrets. Values come from a prompt, a pipe or a file."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from colla.api.types import ServiceChangeResponse, ServiceInfo
from colla.cli.command import (
    WAIT_S,
    Here,
    Lookout,
    ServiceArgument,
    TimeoutOption,
    WaitOption,
    wait_for_replicas,
)
from colla.cli.output import list_text, moment_text, stored_on_text
from colla.client.client import Client
from colla.client.dotenv import parse_literal_dotenv
from colla.model.errors import CollaError
from colla.model.service import check_secret_name

FILE_BYTES_MAX = 1 << 20


async def set_secrets(
    here: Here,
    service: ServiceArgument,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="NAME", help="The environment variable in which the program receives it."),
    ] = None,
    file: Annotated[
        Path | None, typer.Option("--file", help="Read the value of one secret from a file.")
    ] = None,
    env_file: Annotated[
        Path | None, typer.Option("--env-file", help="Read secrets from a file of NAME=VALUE lines.")
    ] = None,
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Set secrets of a service. The values come from a prompt, from stdin or from a file.

    Values are encrypted for your nodes and for the nodes that are chosen to run the service. Other members
    and
    nodes cannot read them. The replicas restart one by one with the new values.

    Examples:
        colla secret set shop DATABASE_URL
        pass show shop/mail | colla secret set shop MAIL_PASSWORD
        colla secret set shop TLS_KEY --file key.pem
        colla secret set shop --env-file secrets.env
    """
    values = read_values(names or [], file, env_file)
    async with here.client() as client:
        before = await _existing(client, service)
        written = await client.set_secrets(service, values)
        text = f"Set {list_text(sorted(values))} for {written.name}"
        await _report(here, client, before, written, text, timeout if wait else None)


async def list_secrets(here: Here, service: ServiceArgument) -> None:
    """List the secrets of a service without their values.

    Examples:
        colla secret ls shop
    """
    async with here.client() as client:
        reports = await client.list_secrets(service)
    if here.out.json:
        here.out.answer(reports)
        return
    here.out.table(
        ("SECRET", "STATUS", "UPDATED", "UPDATED BY", "READABLE ON"),
        [
            (
                each.name,
                ("required" if each.required else "set") if each.is_set else "missing",
                moment_text(each.set_at_s) if each.is_set else "–",
                each.set_by or "–",
                list_text(each.nodes) or "–",
            )
            for each in reports
        ],
    )
    if reports and here.out.terminal:
        here.out.note("The nodes that are chosen to run the service can also read them.")


async def show_secrets(
    here: Here,
    service: ServiceArgument,
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="The secret. Default: all secrets.")
    ] = None,
) -> None:
    """Show the secret values of a service that you own, such as generated passwords.

    Examples:
        colla secret show wiki
    """
    async with here.client() as client:
        values = await client.get_secret_values(service)
        elsewhere = [
            one.name for one in await client.list_secrets(service) if one.is_set and one.name not in values
        ]
    hint = f"Run `colla secret ls {service}` to see which secrets exist and which nodes can read them."
    if name is not None and name not in values:
        raise CollaError("not_found", f"This node has no value for {name}.", hint)
    if here.out.json:
        here.out.answer(values if name is None else values[name])
    else:
        here.out.verbatim(
            values[name] if name else "\n".join(f"{key}={value}" for key, value in values.items())
        )
    if elsewhere and name is None:
        here.out.warn(f"This node cannot read {list_text(elsewhere)}. {hint}")


async def remove_secret(
    here: Here,
    service: ServiceArgument,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The secret.")],
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Remove a secret. The replicas restart one by one without it.

    Examples:
        colla secret rm shop MAIL_PASSWORD
    """
    async with here.client() as client:
        before = await _existing(client, service)
        written = await client.remove_secret(service, name)
        text = f"Removed {name} from {written.name}"
        await _report(here, client, before, written, text, timeout if wait else None)


def read_values(names: list[str], file: Path | None, env_file: Path | None) -> dict[str, str]:
    """The values of the names, from wherever they come. Raises `CollaError`: `bad_usage`, `unreadable`,
    `bad_secret_name`.
    """
    for name in names:
        check_secret_name(name)
    if env_file is not None:
        if names or file is not None:
            raise _usage("--env-file cannot be combined with NAME or --file.")
        return _parse_env(_read(env_file), env_file)
    if not names:
        raise _usage("The name of the secret is missing.")
    if file is not None:
        if len(names) > 1:
            raise _usage("--file sets exactly one secret, but several names were given.")
        return {names[0]: _trimmed(_read(file))}
    if sys.stdin.isatty():
        import getpass

        return {name: getpass.getpass(f"{name}: ", stream=sys.stderr) for name in names}
    if len(names) > 1:
        raise _usage("stdin can provide only one secret, but several names were given.")
    return {names[0]: _trimmed(_decoded(sys.stdin.buffer.read(FILE_BYTES_MAX), "stdin"))}


def _usage(message: str) -> CollaError:
    return CollaError("bad_usage", message, "For example: colla secret set shop DATABASE_URL")


def _read(path: Path) -> str:
    try:
        with path.open("rb") as opened:
            return _decoded(opened.read(FILE_BYTES_MAX), str(path))
    except OSError as error:
        raise CollaError("unreadable", f"{path} cannot be read: {error.strerror}.") from None


def _decoded(data: bytes, where: str) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise CollaError(
            "unreadable", f"{where} is not UTF-8 text.", "Encode it first, for example with base64."
        ) from None


def _trimmed(text: str) -> str:
    """Without the one newline with which editors and `echo` end a text."""
    return text.removesuffix("\n").removesuffix("\r")


def _parse_env(text: str, path: Path) -> dict[str, str]:
    found = {check_secret_name(name): value for name, value in parse_literal_dotenv(text, str(path)).items()}
    if not found:
        raise CollaError("unreadable", f"{path} has no line NAME=VALUE.")
    return found


async def _existing(client: Client, name: str) -> ServiceInfo:
    try:
        return await client.get_service(name)
    except CollaError as error:
        if error.code != "not_found":
            raise
        hint = (
            "Deploy the service first. `colla deploy --secrets FILE` sets secrets before the first "
            "start. You can "
            'also list them in colla.toml (`secrets = ["NAME"]`), or deploy with --inactive.'
        )
        raise CollaError(error.code, error.message, hint) from None


async def _report(
    here: Here,
    client: Client,
    before: ServiceInfo,
    written: ServiceChangeResponse,
    text: str,
    wait_s: float | None,
) -> None:
    """Say what was done, what is missing still, and wait for the replicas that have it."""
    report = await client.get_service(written.name)
    waits = report.active and not report.secrets_missing and wait_s is not None
    if waits and wait_s is not None:
        old = {each.replica for each in before.locations} if report.version != before.version else set()
        with here.out.progress(f"{text}; restarting the replicas") as progress:
            report = await wait_for_replicas(
                client,
                written.name,
                report.desired_replicas,
                wait_s,
                lambda running: progress.update(
                    f"{text}; {running} of {report.desired_replicas} replicas restarted"
                ),
                old,
                Lookout(client, report),
            )
        if old.intersection(each.replica for each in report.locations) or not report.locations:
            here.out.warn(
                "Not all replicas have restarted yet. The group keeps trying. Run `colla why "
                f"{written.name}` for details."
            )
    if here.out.json:
        here.out.answer(report)
        return
    here.out.say(f"{text}. {stored_on_text(written.durable_nodes)}")
    if report.secrets_missing:
        missing = " ".join(report.secrets_missing)
        here.out.warn(
            f"The service starts once its secrets are set: `colla secret set {written.name} {missing}`"
        )
