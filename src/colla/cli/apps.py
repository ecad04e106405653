"""Commands on the shelf: catalogues of ready apps, what each needs and keeps, installing one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from colla.cli.command import (
    SERVICES_PANEL,
    WAIT_S,
    Here,
    TimeoutOption,
    WaitOption,
    YesOption,
    command,
    commands,
    understood,
)
from colla.cli.output import count_text, list_text, parse_pairs, parse_size, size_text
from colla.cli.secret import read_values
from colla.cli.services import (
    DomainOption,
    InternetOption,
    MemoryOption,
    PublicOption,
    RunsOnOption,
    SecretsOption,
    WritesOption,
    deploy_compose,
)
from colla.model.errors import CollaError

if TYPE_CHECKING:
    from colla.client.shelf import App, Shelf

AppArgument = Annotated[str, typer.Argument(metavar="APP", help="Its name on the shelf.")]
SourceArgument = Annotated[str, typer.Argument(metavar="CATALOGUE", help="Its address or file.")]
FromOption = Annotated[
    str, typer.Option("--from", help="A catalogue's address or file, instead of the shelf.")
]


def _shelf(here: Here) -> Shelf:
    from colla.client.shelf import Shelf

    return Shelf(here.home)


def _apps(here: Here, source: str, only: str = "") -> list[App]:
    from colla.client.shelf import HOW, find_app, read_catalogue

    apps = list(read_catalogue(source, only).apps) if source else _shelf(here).apps()
    if not apps:
        raise CollaError("not_found", "The shelf is empty: `colla apps add CATALOGUE` fills it.", HOW)
    return [find_app(apps, only)] if only else apps


async def list_(
    here: Here,
    word: Annotated[str, typer.Argument(help="Only those of which this is said.")] = "",
    source: FromOption = "",
) -> None:
    """List the apps on the shelf, with what each needs and keeps. `colla apps` alone does the same."""
    apps = [
        one
        for one in _apps(here, source)
        if word.lower() in " ".join((one.name, one.slogan, *one.tags)).lower()
    ]
    here.out.rows(
        [replace(one, compose="") for one in apps],
        ("APP", "NEEDS", "KEEPS", "ABOUT"),
        lambda one: (
            one.name,
            _needs(one),
            count_text(len(one.keeps), "volume") if one.keeps else "–",
            one.slogan,
        ),
    )


def _needs(app: App) -> str:
    answers = sum(one.required for one in app.questions)
    return (
        "refused"
        if app.refused
        else size_text(app.memory_bytes) + (f", {count_text(answers, 'answer')}" if answers else "")
    )


async def show(here: Here, app: AppArgument, source: FromOption = "") -> None:
    """Show what an app will need, what it keeps, and what can be chosen."""
    (found,) = _apps(here, source, app)
    if here.out.json:
        here.out.answer(found)
        return
    lines = [("app", found.name), ("about", found.slogan), ("its page", found.documentation)]
    lines += [("refused", one) for one in found.refused] or [
        ("images", list_text(found.images)),
        ("memory", f"{size_text(found.memory_bytes)} at a guess; --memory gives more"),
        ("keeps", list_text(found.keeps) or "only what its images declare"),
        ("generates", list_text(found.generated)),
        *(("asks for", one.name) for one in found.questions if one.required),
        *(("--env", f"{one.name}={one.default}") for one in found.questions if not one.required),
    ]
    here.out.pairs(line for line in lines if line[1])


async def install(
    here: Here,
    app: AppArgument,
    source: FromOption = "",
    name: Annotated[str | None, typer.Option("--name", help="The service's name; else the app's.")] = None,
    env: Annotated[
        list[str] | None, typer.Option("--env", help="NAME=VALUE for what can be chosen; repeat it.")
    ] = None,
    secrets: SecretsOption = None,
    memory: MemoryOption = "",
    internet: InternetOption = None,
    who: RunsOnOption = None,
    writes: WritesOption = "",
    public: PublicOption = None,
    domain: DomainOption = None,
    yes: YesOption = False,
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Install an app: ask for what must be chosen, generate its passwords, fetch its images, deploy it.

    Installing it again brings it up to date; its data, passwords and choices stay.
    """
    from colla.client.deploying import Said
    from colla.client.shelf import unpacked

    (found,) = _apps(here, source, app)
    values = read_values([], None, secrets) if secrets is not None else {}
    said = Said(
        name=name or found.name,
        env=understood(parse_pairs, env or [], "--env") | values,
        memory_bytes=understood(parse_size, memory, "--memory") if memory else 0,
        internet=internet,
        runs_on=tuple(who or ()),
        writes=writes,
        public=public,
        domains=tuple(domain or ()),
    )
    async with here.client() as client:
        if any(one.name == said.name for one in await client.services()):
            there = f"There is a service called {said.name} already"
            here.confirm(
                f"{there}. Put this in its place, with its data?",
                yes,
                f"{there}; --name chooses another name.",
            )
    with unpacked(found, said) as (path, known):
        await deploy_compose(here, path, replace(known, secret=tuple(values)), timeout if wait else None)


async def add_(here: Here, source: SourceArgument) -> None:
    """Put a catalogue in Coolify's format on this computer's shelf."""
    with here.out.progress(f"Reading {source}"):
        catalogue = _shelf(here).add(source)
    fit = sum(not one.refused for one in catalogue.apps)
    text = f"{count_text(len(catalogue.apps), 'app')} on the shelf from there; {fit} can run in a group."
    if catalogue.left_out:
        here.out.warn(
            f"{catalogue.left_out} of its names stay those of another catalogue, until that is removed and this read anew."
        )
    here.out.result({"source": catalogue.source, "apps": len(catalogue.apps), "accepted": fit}, text)


async def update(here: Here) -> None:
    """Read all catalogues anew. What is installed stays as it is."""
    for catalogue in _shelf(here).catalogues():
        await add_(here, catalogue.source)


async def remove(here: Here, source: SourceArgument) -> None:
    """Take a catalogue off the shelf. What is installed stays."""
    _shelf(here).remove(source)
    here.out.result({"source": source}, f"{source} is off the shelf.")


def add(app: typer.Typer) -> None:
    """Declare these commands."""
    apps = commands("A shelf of ready apps: list, show, install.", "list", alone=True)
    app.add_typer(apps, name="apps", rich_help_panel=SERVICES_PANEL)
    command(apps, SERVICES_PANEL, name="list", examples=("colla apps", "colla apps list wiki"))(list_)
    command(apps, SERVICES_PANEL, examples=("colla apps show ghost",))(show)
    installing = ("colla apps install ghost", "colla apps install ghost --name blog --from ./apps.json")
    command(apps, SERVICES_PANEL, examples=installing)(install)
    command(apps, SERVICES_PANEL, name="add", examples=("colla apps add https://example.org/apps.json",))(
        add_
    )
    command(apps, SERVICES_PANEL, examples=("colla apps update",))(update)
    command(apps, SERVICES_PANEL, examples=("colla apps remove ./apps.json",))(remove)
