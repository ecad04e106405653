"""Commands that connect to a service or the dashboard: `open`, `port-forward`, `exec` and `dashboard`."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from typing import Annotated
from urllib.parse import urlsplit

import msgspec
import typer

from colla.api.types import ServiceInfo
from colla.cli.command import Here, ServiceArgument, node_stopped
from colla.cli.completion import complete_nodes
from colla.client.client import Client
from colla.model.errors import CollaError

PrintOption = Annotated[bool, typer.Option("--print", help="Print the URL without opening a browser.")]
LoginOption = Annotated[
    bool,
    typer.Option("--login", help="Print a one-time login link, for a browser that runs as another user."),
]


class PageOpened(msgspec.Struct, frozen=True):
    """What `dashboard --json` answers."""

    url: str


async def dashboard(here: Here, show_only: PrintOption = False, enter: LoginOption = False) -> None:
    """Open the dashboard in your browser.

    Examples:
        colla dashboard
        colla dashboard --login
    """
    async with here.client() as client:
        if enter:
            entrance = await client.create_dashboard_login_link()
            here.out.answer(entrance) if here.out.json else here.out.say(entrance.url)
            return
        url = page_url((await client.get_node()).gateway)
        here.out.result(PageOpened(url), url)
        if not show_only:
            await show_page(here, client, url)


def page_url(gateway: str) -> str:
    """Where the group's page is, behind this gateway."""
    return f"http://localhost:{gateway.rpartition(':')[2]}/"


async def show_page(here: Here, client: Client, url: str) -> None:
    """Open the group's page, if somebody sits before a screen that can show it."""
    if not here.out.terminal or not _has_screen():
        return
    import webbrowser

    entrance = await client.create_dashboard_login_link()
    # Where it is not needed it stays out of the browser's command line, which others can read.
    webbrowser.open(entrance.url if entrance.required else url)


def _has_screen() -> bool:
    if os.environ.get("CI") or os.environ.get("SSH_CONNECTION"):
        return False
    named = any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))
    return named or sys.platform in ("darwin", "win32")


class Opened(msgspec.Struct, frozen=True):
    """What `open --json` answers; `loopback_url` is empty where the first URL does for every program."""

    service: str
    url: str
    loopback_url: str


def check_active(report: ServiceInfo) -> None:
    """Raise `CollaError("inactive")` unless the service is active."""
    if not report.active:
        hint = f"Its owner can start it with `colla start {report.name}`."
        raise CollaError("inactive", f"{report.name} is not active.", hint)


async def open_service(
    here: Here, name: ServiceArgument, show_only: PrintOption = False, enter: LoginOption = False
) -> None:
    """Open a service in your browser and print its URL.

    Examples:
        colla open blog
        curl "$(colla open blog --print)"
    """
    async with here.client() as client:
        report = await client.get_service(name)
        check_active(report)
        opening = here.out.terminal and not show_only
        entrance = await client.create_login_link(report.name) if enter or opening else None
        if enter and entrance is not None:
            here.out.answer(entrance) if here.out.json else here.out.say(entrance.url)
            return
        loopback = "" if _resolves(report.url) else await _loopback_url(client, report.name)
    if here.out.json:
        here.out.answer(Opened(report.name, report.url, loopback))
    else:
        here.out.say(report.url)
        if loopback:
            here.out.note(f"Programs that cannot resolve this host name can use {loopback}")
    if entrance is not None:
        import webbrowser

        # Where it is not needed it stays out of the browser's command line, which others can read.
        webbrowser.open(entrance.url if entrance.required else report.url)


def _resolves(url: str) -> bool:
    # Browsers know that *.localhost is this computer; glibc and Python may not.
    try:
        return bool(socket.getaddrinfo(urlsplit(url).hostname, None))
    except OSError:
        return False


async def _loopback_url(client: Client, name: str) -> str:
    answer = await client.open_port_forward(name)
    return f"http://127.0.0.1:{answer.port}/"


async def port_forward(
    here: Here,
    name: ServiceArgument,
    port: Annotated[
        int, typer.Argument(min=0, max=65535, help="The local port. Default: any free port.")
    ] = 0,
    to: Annotated[
        str,
        typer.Option("--to", metavar="PORT", help="A container port, such as 2222, db:5432 or 19132/udp."),
    ] = "",
) -> None:
    """Forward a local port to a replica of a service until you press Ctrl-C.

    The port carries HTTP, or any TCP protocol if colla.toml sets `protocol = "tcp"`.

    Examples:
        colla port-forward shop 8000
        colla port-forward shop 5432 --to db:5432
    """
    async with here.client() as client:
        answer = await client.open_port_forward(name, port, to)
        try:
            if here.out.json:
                here.out.answer(answer)
            else:
                here.out.say(f"127.0.0.1:{answer.port}")
                here.out.note(f"Forwarding to {answer.service}. Press Ctrl-C to stop.")
            # The stream of notices ends when the node does; nothing else ends a forward.
            async for _ in client.follow_node_events():
                pass
        except asyncio.CancelledError:
            await client.close_port_forward(f"{answer.port}udp" if answer.udp else answer.port)
            raise
    raise node_stopped("Port forwarding ended because the node stopped.")


async def execute(
    here: Here,
    name: ServiceArgument,
    words: Annotated[
        list[str], typer.Argument(metavar="COMMAND", help="The command and its arguments, after `--`.")
    ],
    on: Annotated[
        str,
        typer.Option(
            "--node",
            help="Use the replica on this node. Default: any replica.",
            autocompletion=complete_nodes,
        ),
    ] = "",
    timeout: Annotated[
        float, typer.Option("--timeout", metavar="SECONDS", min=0.1, max=3600, help="The time limit.")
    ] = 60.0,
    container: Annotated[str, typer.Option("--container", "-c", help="Run in this container.")] = "",
) -> None:
    """Run a command in the sandbox of a replica.

    The node's owner must allow this with `colla node contribute --exec`. The command sees the program's files
    and environment variables, and gets no input. Ctrl-C stops it. colla exits with the command's exit code.

    Examples:
        colla exec shop -- ls -l
        colla exec shop --node attic -- ps
    """
    code: int | None = None
    async with here.client() as client:
        async for output in client.exec(name, tuple(words), node=on, timeout_s=timeout, container=container):
            if here.out.json:
                here.out.answer(output)
            else:
                here.out.write(output.text)
            if output.error:
                raise CollaError("not_run", f"{output.node}: {output.error}")
            code = output.exit_code
    if code is None:
        raise CollaError("unreachable", "The connection was lost before the command finished.", "Try again.")
    if code:
        raise typer.Exit(code if code > 0 else 128 - code)
