"""Commands on secrets of services: set, list, show, take away. Values come from a terminal, a pipe or a file, never as arguments."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from colla.cli.command import (
    SERVICES_PANEL,
    WAIT_S,
    Here,
    Lookout,
    TimeoutOption,
    command,
    commands,
    wait_for_replicas,
)
from colla.cli.output import count_text, list_text, moment_text
from colla.client.client import Client
from colla.client.dotenv import parse_literal_dotenv
from colla.client.types import ServiceReport, WrittenAnswer
from colla.model.errors import CollaError
from colla.model.service import check_secret_name

FILE_BYTES_MAX = 1 << 20

ServiceArgument = Annotated[str, typer.Argument(metavar="SERVICE", help="The service.")]
WaitOption = Annotated[
    bool, typer.Option("--wait/--no-wait", help="Wait until copies with it answer (the default) or not.")
]


async def set_(
    here: Here,
    service: ServiceArgument,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="NAME", help="As its program finds it in its environment."),
    ] = None,
    file: Annotated[
        Path | None, typer.Option("--file", help="Take the value of the one NAME from a file.")
    ] = None,
    env_file: Annotated[
        Path | None,
        typer.Option("--env-file", help="Take names and values from a file with lines NAME=VALUE."),
    ] = None,
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Set secrets of a service: asked for on a terminal, else read from stdin, or from a file.

    Values are encrypted for your computers and for those that the group chooses to run the service; other members and
    computers cannot read them. Copies are replaced one after the other by ones with the new values.
    """
    values = read_values(names or [], file, env_file)
    async with here.client() as client:
        before = await _existing(client, service)
        written = await client.set_secrets(service, values)
        text = f"{list_text(sorted(values))} of {written.name} {'is' if len(values) == 1 else 'are'} set"
        await _report(here, client, before, written, text, timeout if wait else None)


async def list_(here: Here, service: ServiceArgument) -> None:
    """List the secrets of a service: their names, when and by whom they were set. Not their values."""
    async with here.client() as client:
        reports = await client.secrets(service)
    if here.out.json:
        here.out.answer(reports)
        return
    here.out.table(
        ("SECRET", "IS", "SET", "BY", "READABLE ON"),
        [
            (
                each.name,
                ("needed" if each.needed else "set") if each.is_set else "missing",
                moment_text(each.set_at_s) if each.is_set else "–",
                each.set_by or "–",
                list_text(each.computers) or "–",
            )
            for each in reports
        ],
    )
    if reports and here.out.terminal:
        here.out.note("The computers that the group chose to run it can read them as well.")


async def show(
    here: Here,
    service: ServiceArgument,
    name: Annotated[str | None, typer.Argument(metavar="NAME", help="The secret; else all.")] = None,
) -> None:
    """Show secrets of a service of yours, such as the passwords that were generated for it."""
    async with here.client() as client:
        values = await client.secret_values(service)
        elsewhere = [
            one.name for one in await client.secrets(service) if one.is_set and one.name not in values
        ]
    hint = f"`colla secret list {service}` shows which there are, and where they can be read."
    if name is not None and name not in values:
        raise CollaError("not_found", f"This computer knows no value of {name}.", hint)
    if name is not None:
        here.out.result(values[name], values[name])
        return
    here.out.result(values, "\n".join(f"{each}={value}" for each, value in values.items()))
    if elsewhere:
        here.out.warn(f"This computer cannot read {list_text(elsewhere)}. {hint}")


async def rm(
    here: Here,
    service: ServiceArgument,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The secret.")],
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Take a secret away: copies are replaced one after the other by ones without it."""
    async with here.client() as client:
        before = await _existing(client, service)
        written = await client.remove_secret(service, name)
        text = f"{written.name} has no secret {name} any more"
        await _report(here, client, before, written, text, timeout if wait else None)


def read_values(names: list[str], file: Path | None, env_file: Path | None) -> dict[str, str]:
    """The values of the names, from wherever they come. Raises `CollaError`: `bad_usage`, `unreadable`, `bad_secret_name`."""
    for name in names:
        check_secret_name(name)
    if env_file is not None:
        if names or file is not None:
            raise _usage("With --env-file, names and values are those of the file.")
        return _parse_env(_read(env_file), env_file)
    if not names:
        raise _usage("Name the secret.")
    if file is not None:
        if len(names) > 1:
            raise _usage("A file has the value of one secret.")
        return {names[0]: _trimmed(_read(file))}
    if sys.stdin.isatty():
        import getpass

        return {name: getpass.getpass(f"{name}: ", stream=sys.stderr) for name in names}
    if len(names) > 1:
        raise _usage("From a pipe comes the value of one secret.")
    return {names[0]: _trimmed(_decoded(sys.stdin.buffer.read(FILE_BYTES_MAX), "stdin"))}


def _usage(message: str) -> CollaError:
    return CollaError("bad_usage", message, "As in: colla secret set shop DATABASE_URL")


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
        raise CollaError("unreadable", f"{where} is no text.", "Encode it, as with base64.") from None


def _trimmed(text: str) -> str:
    """Without the one newline with which editors and `echo` end a text."""
    return text.removesuffix("\n").removesuffix("\r")


def _parse_env(text: str, path: Path) -> dict[str, str]:
    found = {check_secret_name(name): value for name, value in parse_literal_dotenv(text, str(path)).items()}
    if not found:
        raise CollaError("unreadable", f"{path} has no line NAME=VALUE.")
    return found


async def _existing(client: Client, name: str) -> ServiceReport:
    try:
        return await client.service(name)
    except CollaError as error:
        if error.code != "not_found":
            raise
        hint = (
            'Deploy it first: with `secrets = ["NAME"]` in its colla.toml it starts only when they are set,'
            " or give --inactive, then activate it. `colla deploy --secrets FILE` does both."
        )
        raise CollaError(error.code, error.message, hint) from None


async def _report(
    here: Here, client: Client, before: ServiceReport, written: WrittenAnswer, text: str, wait_s: float | None
) -> None:
    """Say what was done, what is missing still, and wait for the replicas that have it."""
    report = await client.service(written.name)
    waits = report.active and not report.secrets_missing and wait_s is not None
    if waits and wait_s is not None:
        old = {each.replica for each in before.locations} if report.version != before.version else set()
        with here.out.progress(f"{text}; waiting for copies that have it") as progress:
            report = await wait_for_replicas(
                client,
                written.name,
                report.replicas_wanted,
                wait_s,
                lambda running: progress.update(
                    f"{text}; {running} of {report.replicas_wanted} copies have it"
                ),
                old,
                Lookout(client, report),
            )
        if old.intersection(each.replica for each in report.locations) or not report.locations:
            here.out.warn(
                f"Not all copies are replaced yet: `colla why {written.name}`. The group goes on trying."
            )
    if here.out.json:
        here.out.answer(report)
        return
    here.out.say(f"{text}, known to {count_text(written.copies, 'computer')}.")
    if report.secrets_missing:
        missing = " ".join(report.secrets_missing)
        here.out.warn(f"It does not start without: colla secret set {written.name} {missing}")


def add(app: typer.Typer) -> None:
    """Declare these commands."""
    secret_app = commands("What a service must know and nobody else: set, list, show, take away.")
    app.add_typer(secret_app, name="secret", rich_help_panel=SERVICES_PANEL)
    examples = (
        "colla secret set shop DATABASE_URL",
        "pass show shop/mail | colla secret set shop MAIL_PASSWORD",
        "colla secret set shop TLS_KEY --file key.pem",
        "colla secret set shop --env-file secrets.env",
    )
    command(secret_app, SERVICES_PANEL, name="set", examples=examples)(set_)
    command(secret_app, SERVICES_PANEL, name="list", examples=("colla secret list shop",))(list_)
    command(secret_app, SERVICES_PANEL, name="show", examples=("colla secret show wiki",))(show)
    command(secret_app, SERVICES_PANEL, name="rm", examples=("colla secret rm shop MAIL_PASSWORD",))(rm)
