"""`colla app`: commands that manage app catalogs and install apps from them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from colla.cli.command import WAIT_S, CommandContext, TimeoutOption, WaitOption, YesOption, parse_option
from colla.cli.deploy import (
    AllowOption,
    ConsistencyOption,
    DomainOption,
    InternetOption,
    MemoryOption,
    OidcRedirectOption,
    PublicOption,
    PublicPortOption,
    SecretsOption,
    UnsetOption,
    UserHeaderOption,
    deploy_compose,
)
from colla.cli.output import format_count, format_list, format_size, parse_pairs, parse_size
from colla.cli.secret import read_secret_values
from colla.model.errors import CollaError
from colla.model.service_settings import parse_unset

if TYPE_CHECKING:
    from colla.client.app_catalog import AppCatalogStore, CatalogApp

AppArgument = Annotated[str, typer.Argument(metavar="APP", help="The name of the app in the catalog.")]
SourceArgument = Annotated[str, typer.Argument(metavar="CATALOG", help="The URL or path of the catalog.")]
FromOption = Annotated[
    str, typer.Option("--from", metavar="CATALOG", help="Use this URL or file instead of the added catalogs.")
]


def _open_app_catalog(context: CommandContext) -> AppCatalogStore:
    from colla.client.app_catalog import AppCatalogStore

    return AppCatalogStore(context.home)


def load_apps(context: CommandContext, source: str, only: str = "") -> list[CatalogApp]:
    from colla.client.app_catalog import CATALOG_HINT, find_app, read_catalog_with_limits

    apps = (
        list(read_catalog_with_limits(source, only).apps)
        if source
        else _open_app_catalog(context).list_apps()
    )
    if not apps:
        raise CollaError(
            "not_found",
            "There are no apps. Add a catalog with `colla app catalog add CATALOG`.",
            CATALOG_HINT,
        )
    return [find_app(apps, only)] if only else apps


async def list_apps(
    context: CommandContext,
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
        item
        for item in load_apps(context, source)
        if word.lower() in " ".join((item.name, item.slogan, *item.tags)).lower()
    ]
    context.out.print_rows(
        [replace(item, compose="") for item in apps],
        ("APP", "NEEDS", "VOLUMES", "DESCRIPTION"),
        lambda item: (
            item.name,
            format_requirements(item),
            format_count(len(item.volumes), "volume") if item.volumes else "–",
            item.slogan,
        ),
    )


def format_requirements(app: CatalogApp) -> str:
    required_settings = sum(item.required for item in app.variables)
    return (
        "unsupported"
        if app.unsupported
        else format_size(app.memory_bytes)
        + (f", {format_count(required_settings, 'setting')}" if required_settings else "")
    )


async def inspect_app(context: CommandContext, app: AppArgument, source: FromOption = "") -> None:
    """Show the images, memory, volumes and settings of an app.

    Examples:
        colla app inspect ghost
    """
    (found,) = load_apps(context, source, app)
    if context.out.json:
        context.out.print_json(found)
        return
    lines = [("app", found.name), ("description", found.slogan), ("documentation", found.documentation)]
    lines += [("unsupported", item) for item in found.unsupported] or [
        ("images", format_list(found.images)),
        ("memory", f"{format_size(found.memory_bytes)} (estimated; change it with --memory)"),
        ("volumes", format_list(found.volumes, "only those that its images declare")),
        ("generated secrets", format_list(found.generated)),
        *(("required setting", item.name) for item in found.variables if item.required),
        *(("--env", f"{item.name}={item.default}") for item in found.variables if not item.required),
    ]
    context.out.print_pairs(line for line in lines if line[1])


async def install(
    context: CommandContext,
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
    allowed: AllowOption = None,
    consistency: ConsistencyOption = "",
    public: PublicOption = None,
    domain: DomainOption = None,
    user_header: UserHeaderOption = "",
    oidc_redirect: OidcRedirectOption = None,
    public_port: PublicPortOption = None,
    unset: UnsetOption = None,
    yes: YesOption = False,
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Install an app as a service.

    The command asks for required settings, generates passwords, fetches the images and deploys the app. Run
    it again to update the app; its volume, passwords and settings are kept.

    Examples:
        colla app install ghost
        colla app install ghost --name blog --from ./apps.json
    """
    from colla.client.app_catalog import unpack_app
    from colla.client.deploy_plan import DeployOptions

    (found,) = load_apps(context, source, app)
    values = read_secret_values([], None, secrets) if secrets is not None else {}
    options = DeployOptions(
        name=name or found.name,
        env=parse_option(parse_pairs, env or [], "--env") | values,
        memory_bytes=parse_option(parse_size, memory, "--memory") if memory else 0,
        internet=internet,
        runs_on=tuple(allowed or ()),
        consistency=consistency,
        public=public,
        domains=tuple(domain or ()),
        user_header=user_header,
        oidc_redirects=tuple(oidc_redirect or ()),
        public_ports=tuple(public_port or ()),
        unset=parse_unset(unset or ()),
    )
    async with context.open_client() as client:
        if any(item.name == options.name for item in await client.list_services()):
            conflict = f"A service named {options.name} already exists"
            context.confirm(
                f"{conflict}. Replace it with this app and keep its volume?",
                yes,
                f"{conflict}. Use --name to choose another name.",
            )
    with unpack_app(found, options) as (path, inputs):
        await deploy_compose(
            context, path, replace(inputs, secret_names=tuple(values)), timeout if wait else None
        )


async def add_catalog(context: CommandContext, source: SourceArgument) -> None:
    """Add an app catalog in Coolify's format.

    Examples:
        colla app catalog add https://example.org/apps.json
    """
    with context.out.show_progress(f"Reading {source}"):
        catalog = _open_app_catalog(context).add(source)
    supported = sum(not item.unsupported for item in catalog.apps)
    text = f"Added {format_count(len(catalog.apps), 'app')}, of which {supported} can run in a group."
    if catalog.left_out:
        context.out.warn(
            f"Skipped {format_count(catalog.left_out, 'app')}, because another catalog uses the same names. "
            "To use this catalog's versions, remove the other catalog and add this one again."
        )
    context.out.print_result(
        {"source": catalog.source, "apps": len(catalog.apps), "accepted": supported}, text
    )


async def update_catalogs(context: CommandContext) -> None:
    """Reload all app catalogs. Installed apps are not changed.

    Examples:
        colla app catalog update
    """
    for catalog in _open_app_catalog(context).list_catalogs():
        await add_catalog(context, catalog.source)


async def remove_catalog(context: CommandContext, source: SourceArgument) -> None:
    """Remove an app catalog. Installed apps are not changed.

    Examples:
        colla app catalog rm ./apps.json
    """
    _open_app_catalog(context).remove(source)
    context.out.print_result({"source": source}, f"Removed the catalog {source}.")
