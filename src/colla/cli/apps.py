"""`colla app`: commands that manage app catalogs and install apps from them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from colla.cli.command import WAIT_S, Here, TimeoutOption, WaitOption, YesOption, understood
from colla.cli.deploy import (
    ConsistencyOption,
    DomainOption,
    InternetOption,
    MemoryOption,
    PublicOption,
    RunsOnOption,
    SecretsOption,
    deploy_compose,
)
from colla.cli.output import count_text, list_text, parse_pairs, parse_size, size_text
from colla.cli.secret import read_values
from colla.model.errors import CollaError

if TYPE_CHECKING:
    from colla.client.app_catalog import AppCatalogStore, CatalogApp

AppArgument = Annotated[str, typer.Argument(metavar="APP", help="The name of the app in the catalog.")]
SourceArgument = Annotated[str, typer.Argument(metavar="CATALOG", help="The URL or path of the catalog.")]
FromOption = Annotated[
    str, typer.Option("--from", metavar="CATALOG", help="Use this URL or file instead of the added catalogs.")
]


def _app_catalog(here: Here) -> AppCatalogStore:
    from colla.client.app_catalog import AppCatalogStore

    return AppCatalogStore(here.home)


def _apps(here: Here, source: str, only: str = "") -> list[CatalogApp]:
    from colla.client.app_catalog import CATALOG_HINT, find_app, read_catalog

    apps = list(read_catalog(source, only).apps) if source else _app_catalog(here).list_apps()
    if not apps:
        raise CollaError(
            "not_found",
            "There are no apps. Add a catalog with `colla app catalog add CATALOG`.",
            CATALOG_HINT,
        )
    return [find_app(apps, only)] if only else apps


async def list_apps(
    here: Here,
    word: Annotated[
        str, typer.Argument(help="List only apps with this word in the name, description or tags.")
    ] = "",
    source: FromOption = "",
) -> None:
    """List the apps in the app catalogs.

    Examples:
        colla app ls
        colla app ls wiki
    """
    apps = [
        one
        for one in _apps(here, source)
        if word.lower() in " ".join((one.name, one.slogan, *one.tags)).lower()
    ]
    here.out.rows(
        [replace(one, compose="") for one in apps],
        ("APP", "NEEDS", "VOLUMES", "DESCRIPTION"),
        lambda one: (
            one.name,
            _needs(one),
            count_text(len(one.volumes), "volume") if one.volumes else "–",
            one.slogan,
        ),
    )


def _needs(app: CatalogApp) -> str:
    answers = sum(one.required for one in app.variables)
    return (
        "unsupported"
        if app.unsupported
        else size_text(app.memory_bytes) + (f", {count_text(answers, 'setting')}" if answers else "")
    )


async def inspect_app(here: Here, app: AppArgument, source: FromOption = "") -> None:
    """Show the images, memory, volumes and settings of an app.

    Examples:
        colla app inspect ghost
    """
    (found,) = _apps(here, source, app)
    if here.out.json:
        here.out.answer(found)
        return
    lines = [("app", found.name), ("description", found.slogan), ("documentation", found.documentation)]
    lines += [("unsupported", one) for one in found.unsupported] or [
        ("images", list_text(found.images)),
        ("memory", f"{size_text(found.memory_bytes)} (estimated; change it with --memory)"),
        ("volumes", list_text(found.volumes, "only those that its images declare")),
        ("generated secrets", list_text(found.generated)),
        *(("required setting", one.name) for one in found.variables if one.required),
        *(("--env", f"{one.name}={one.default}") for one in found.variables if not one.required),
    ]
    here.out.pairs(line for line in lines if line[1])


async def install(
    here: Here,
    app: AppArgument,
    source: FromOption = "",
    name: Annotated[
        str | None, typer.Option("--name", help="The service name. Default: the app's name.")
    ] = None,
    env: Annotated[
        list[str] | None, typer.Option("--env", metavar="NAME=VALUE", help="Set an app setting. Repeatable.")
    ] = None,
    secrets: SecretsOption = None,
    memory: MemoryOption = "",
    internet: InternetOption = None,
    who: RunsOnOption = None,
    writes: ConsistencyOption = "",
    public: PublicOption = None,
    domain: DomainOption = None,
    yes: YesOption = False,
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Install an app as a service.

    The command asks for required settings, generates passwords, fetches the images and deploys the app. Run
    it
    again to update the app; its volume, passwords and settings are kept.

    Examples:
        colla app install ghost
        colla app install ghost --name blog --from ./apps.json
    """
    from colla.client.app_catalog import unpack_app
    from colla.client.deploy_plan import DeployOptions

    (found,) = _apps(here, source, app)
    values = read_values([], None, secrets) if secrets is not None else {}
    said = DeployOptions(
        name=name or found.name,
        env=understood(parse_pairs, env or [], "--env") | values,
        memory_bytes=understood(parse_size, memory, "--memory") if memory else 0,
        internet=internet,
        runs_on=tuple(who or ()),
        consistency=writes,
        public=public,
        domains=tuple(domain or ()),
    )
    async with here.client() as client:
        if any(one.name == said.name for one in await client.list_services()):
            there = f"A service named {said.name} already exists"
            here.confirm(
                f"{there}. Replace it with this app and keep its volume?",
                yes,
                f"{there}. Use --name to choose another name.",
            )
    with unpack_app(found, said) as (path, known):
        await deploy_compose(
            here, path, replace(known, secret_names=tuple(values)), timeout if wait else None
        )


async def add_catalog(here: Here, source: SourceArgument) -> None:
    """Add an app catalog in Coolify's format.

    Examples:
        colla app catalog add https://example.org/apps.json
    """
    with here.out.progress(f"Reading {source}"):
        catalog = _app_catalog(here).add(source)
    fit = sum(not one.unsupported for one in catalog.apps)
    text = f"Added {count_text(len(catalog.apps), 'app')}, of which {fit} can run in a group."
    if catalog.left_out:
        here.out.warn(
            f"Skipped {count_text(catalog.left_out, 'app')}, because another catalog uses the same names. "
            "To use this catalog's versions, remove the other catalog and add this one again."
        )
    here.out.result({"source": catalog.source, "apps": len(catalog.apps), "accepted": fit}, text)


async def update_catalogs(here: Here) -> None:
    """Reload all app catalogs. Installed apps are not changed.

    Examples:
        colla app catalog update
    """
    for catalog in _app_catalog(here).list_catalogs():
        await add_catalog(here, catalog.source)


async def remove_catalog(here: Here, source: SourceArgument) -> None:
    """Remove an app catalog. Installed apps are not changed.

    Examples:
        colla app catalog rm ./apps.json
    """
    _app_catalog(here).remove(source)
    here.out.result({"source": source}, f"Removed the catalog {source}.")
