"""`colla app`: commands that manage app catalogs and install and upgrade apps."""

from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from colla.api.apps import AppCheckRequest
from colla.api.services import NARROW_GRANT, ServiceInfo
from colla.cli.command import WAIT_S, TimeoutOption, WaitOption, YesOption, parse_option
from colla.cli.context import CommandContext
from colla.cli.contribution_prompt import offer_containers, offer_egress, offer_increase
from colla.cli.deploy import (
    AudienceOption,
    ConsistencyOption,
    DomainOption,
    ExposeOption,
    InternetOption,
    MemoryOption,
    OidcEmailVerifiedOption,
    OidcRedirectOption,
    OwnLoginOption,
    PublicOption,
    PublicPortOption,
    RunsOnOption,
    SecretsOption,
    UnsetOption,
    UserHeaderOption,
    deploy_compose,
    deploy_starter_app,
)
from colla.cli.domain_setup import offer_first_host
from colla.cli.output import format_count, format_list, format_size, parse_pairs, parse_size
from colla.cli.secret import read_secret_values
from colla.model.errors import CollaError, ErrorDetail
from colla.model.service_settings import parse_unset
from colla.project.recommended_apps import (
    HOME_NETWORK_APPS,
    HOME_NETWORK_NOTE,
    RECOMMENDED_NOTE,
    VIDEO_SERVER_NOTE,
    VIDEO_SERVERS,
    AppNeeds,
)

if TYPE_CHECKING:
    from colla.api.services import ServiceInfo
    from colla.project.app_catalog import AppCatalogStore, CatalogApp
    from colla.project.app_upgrades import AppUpgrade, AppUpgradeFinder
    from colla.project.deploy_plan import DeployOptions

AppArgument = Annotated[str, typer.Argument(metavar="APP", help="The name of the app in the catalog.")]
SettingOption = Annotated[
    list[str] | None, typer.Option("--env", metavar="NAME=VALUE", help="Set an app setting. Repeatable.")
]
HideGrantOption = Annotated[
    list[str] | None,
    typer.Option(
        "--grant",
        metavar="RISK",
        help="Accept a risk that the command has named, such as `hide:PATH` or `discard`. Repeatable.",
    ),
]
FromOption = Annotated[
    str, typer.Option("--from", metavar="CATALOG", help="Use this URL or file instead of the added catalogs.")
]


def _open_app_catalog(context: CommandContext) -> AppCatalogStore:
    from colla.project.app_catalog import AppCatalogStore

    return AppCatalogStore(context.home)


def load_apps(context: CommandContext, source: str, only: str = "") -> list[CatalogApp]:
    from colla.project.app_catalog import find_app, rank_apps, read_catalog_with_limits

    apps = (
        rank_apps(read_catalog_with_limits(source, only).apps)
        if source
        else _open_app_catalog(context).list_apps()
    )
    return [find_app(apps, only)] if only else apps


async def list_apps(
    context: CommandContext,
    word: Annotated[
        str, typer.Argument(help="List only apps with this word in the name, description or tags.")
    ] = "",
    category: Annotated[str, typer.Option("--category", help="List only the apps of this category.")] = "",
    source: FromOption = "",
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="Show the images, volumes and settings of the app WORD.")
    ] = False,
) -> None:
    """List colla's starter apps, some well-known apps, and the other apps of the added catalogs.

    Examples:
        colla app ls
        colla app ls wiki
        colla app ls --category media
        colla app ls ghost --verbose
    """
    if verbose:
        if not word:
            raise typer.BadParameter("it needs the name of an app", param_hint="--verbose")
        _show_app(context, word, source)
        return
    apps = load_apps(context, source)
    if category and category.lower() not in (categories := sorted({item.category for item in apps})):
        hint = f"The categories are: {', '.join(categories)}."
        raise CollaError("not_found", f"There is no category {category}.", hint)
    found = [item for item in apps if item.matches(word) and category.lower() in ("", item.category)]
    context.out.print_rows(
        [replace(item, compose="") for item in found],
        ("APP", "CATEGORY", "NEEDS", "VOLUMES", "DESCRIPTION"),
        lambda item: (
            item.name,
            item.category,
            format_requirements(item),
            _format_volumes(item),
            f"{'Recommended' if item.tested else 'Untested'}. {item.slogan}",
        ),
    )
    if any(item.tested for item in found):
        context.out.note(RECOMMENDED_NOTE)
    if any(map(_get_needs, found)):
        context.out.note("`colla app ls APP --verbose` shows what was tested, and which sizes are estimates.")
    if not word or word in HOME_NETWORK_APPS:
        context.out.note(HOME_NETWORK_NOTE)
    if not any(item.source for item in apps):
        context.out.note("For several hundred apps in containers, run `colla app catalog coolify`.")


def _get_needs(app: CatalogApp) -> AppNeeds | None:
    from colla.project.app_catalog import KnownApp

    return app.needs if isinstance(app, KnownApp) else None


def format_requirements(app: CatalogApp) -> str:
    if app.unsupported:
        return "unsupported"
    parts = [format_size(app.memory_bytes)]
    needs = _get_needs(app)
    if needs and needs.internet == "required":
        parts.append("Internet")
    if needs and needs.https == "required":
        parts.append("HTTPS")
    if required_settings := sum(item.required for item in app.variables):
        parts.append(format_count(required_settings, "setting"))
    return ", ".join(parts)


def _format_volumes(app: CatalogApp) -> str:
    if needs := _get_needs(app):
        return f"{needs.volume_gib} GiB"
    return format_count(len(app.volumes), "volume") if app.volumes else "–"


def _describe_needs(app: CatalogApp) -> list[tuple[str, str]]:
    memory = format_size(app.memory_bytes)
    if (needs := _get_needs(app)) is None:
        return [("memory", f"{memory} (estimated; change it with --memory)")]
    return [
        ("memory", f"{memory} ({needs.memory_note})"),
        ("volume size", f"{needs.volume_gib} GiB ({needs.volume_note})"),
        ("Internet", f"{needs.internet}, for {needs.internet_use}"),
        ("HTTPS", needs.https),
        ("clients", needs.clients or "a browser"),
        *(("source", url) for url in needs.sources),
    ]


def _describe_test(app: CatalogApp) -> str:
    return app.tested or "Nothing. colla's developers have not run this app."


def _show_app(context: CommandContext, app: str, source: str) -> None:
    (found,) = load_apps(context, source, app)
    if context.out.json:
        context.out.print_json(found)
        return
    lines = [("app", found.name), ("description", found.slogan), ("documentation", found.documentation)]
    lines += [("unsupported", item) for item in found.unsupported] or [
        ("category", found.category),
        ("images", format_list(found.images, "none; it needs no container engine" if found.starter else "")),
        ("tested", _describe_test(found)),
        *_describe_needs(found),
        ("volumes", format_list(found.volumes, "only those that its images declare" if found.source else "")),
        ("generated secrets", format_list(found.generated)),
        *(("required setting", item.name) for item in found.variables if item.required),
        *(("--env", f"{item.name}={item.default}") for item in found.variables if not item.required),
        *(("usage", line) for line in found.list_first_steps(found.name)),
    ]
    context.out.print_pairs(line for line in lines if line[1])


async def install(
    context: CommandContext,
    app: AppArgument,
    source: FromOption = "",
    name: Annotated[
        str | None, typer.Option("--name", help="The service name. Default: the app's name.")
    ] = None,
    env: SettingOption = None,
    secrets: SecretsOption = None,
    memory: MemoryOption = "",
    internet: InternetOption = None,
    audience: AudienceOption = None,
    allowed: RunsOnOption = None,
    consistency: ConsistencyOption = "",
    public: PublicOption = None,
    domain: DomainOption = None,
    own_login: OwnLoginOption = False,
    user_header: UserHeaderOption = "",
    oidc_redirect: OidcRedirectOption = None,
    oidc_email_verified: OidcEmailVerifiedOption = False,
    expose: ExposeOption = None,
    public_port: PublicPortOption = None,
    unset: UnsetOption = None,
    grant: HideGrantOption = None,
    yes: YesOption = False,
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Install an app as a service.

    The command says what the app needs and which nodes can run it, and asks about Internet access and
    required settings. It then fetches the app's images or Python packages, generates passwords and deploys
    it. Run it again to change its settings; its volume, passwords and other settings are kept.

    Examples:
        colla app install wiki
        colla app install wiki --name diary --audience mine
        colla app install ghost --env MAIL_OPTIONS_PORT=587 --public --domain blog.example.org
    """
    from colla.project.deploy_plan import DeployOptions

    (found,) = load_apps(context, source, app)
    values = read_secret_values([], None, secrets) if secrets is not None else {}
    options = DeployOptions(
        name=name or found.name,
        env=parse_option(parse_pairs, env or [], "--env"),
        memory_bytes=parse_option(parse_size, memory, "--memory") if memory else 0,
        internet=internet,
        audience=tuple(audience or ()),
        runs_on=tuple(allowed or ()),
        consistency=consistency,
        public=public,
        domains=tuple(domain or ()),
        own_login="setup" if own_login else "no",
        user_header=user_header,
        oidc_redirects=tuple(oidc_redirect or ()),
        oidc_email_verified=oidc_email_verified,
        expose=tuple(expose or ()),
        public_ports=tuple(public_port or ()),
        unset=parse_unset(unset or ()),
        grants=(*_parse_grants(grant), *([NARROW_GRANT] if yes else [])),
    )
    await _install_app(context, found, options, values, timeout if wait else None, yes=yes)


async def _install_app(
    context: CommandContext,
    app: CatalogApp,
    options: DeployOptions,
    secrets: dict[str, str],
    wait_s: float | None,
    *,
    yes: bool,
) -> None:
    name = options.name or app.name
    replaced = await _confirm_replacement(context, name, yes)
    is_update = replaced is not None
    _warn_if_unsuited(context, app)
    if not (is_update or app.unsupported):
        context.out.note(f"Tested: {_describe_test(app)}")
    if not (is_update or app.starter or app.unsupported):
        options = await _check_needs(context, app, options, may_ask=not yes, must_fit=wait_s is not None)
    if not options.user_header and _needs_setup(app, replaced):
        options = replace(options, own_login="setup")  # It opens nothing until the owner says so.
    await _deploy_app(context, app, options, secrets, wait_s, is_update=is_update)
    for line in app.list_first_steps(name):
        context.out.note(line)
    if not (is_update or context.out.json):
        async with context.open_client() as client:
            await offer_first_host(context, client, await client.get_service(name), may_ask=not yes)


def _parse_grants(names: list[str] | None) -> tuple[str, ...]:
    """Return the values of `--grant`. A catalog's app gets no access to this computer."""
    from colla.project.grants import is_confirmation

    if not all(map(is_confirmation, names or ())):
        raise typer.BadParameter(
            "an app can only be granted hide:PATH, database:NAME, discard, narrow, one-copy or old-nodes",
            param_hint="--grant",
        )
    return tuple(names or ())


def _warn_if_unsuited(context: CommandContext, app: CatalogApp) -> None:
    if app.unsupported and app.name in HOME_NETWORK_APPS:
        context.out.warn(HOME_NETWORK_NOTE)
    if app.name in VIDEO_SERVERS:
        context.out.warn(VIDEO_SERVER_NOTE)


def _needs_setup(app: CatalogApp, replaced: ServiceInfo | None) -> bool:
    """Return whether the app has its own login, and does not continue with its own data."""
    installed = replaced.origins.app if replaced else None
    needs = _get_needs(app)
    return needs is not None and needs.own_login and (installed is None or installed.name != app.name)


async def _confirm_replacement(context: CommandContext, name: str, yes: bool) -> ServiceInfo | None:
    """Return the service if it exists. Raises `CollaError` (`not_confirmed`) unless it may be replaced."""
    async with context.open_client() as client:
        existing = next((item for item in await client.list_services() if item.name == name), None)
    if existing is None:
        return None
    conflict = f"A service named {name} already exists"
    context.confirm(
        f"{conflict}. Replace it with this app and keep its volume?",
        yes,
        f"{conflict}. Use --name to choose another name.",
    )
    return existing


async def _check_needs(
    context: CommandContext, app: CatalogApp, options: DeployOptions, *, may_ask: bool, must_fit: bool
) -> DeployOptions:
    """Print what an app needs and which nodes can run it, and return `options` with its Internet access.

    Raises:
        CollaError: `no_capacity` if a well-known app must fit, and no node can run it. Another app's memory
            is only a guess, which the deploy may still lower.
    """
    out = context.out
    needs = _get_needs(app)
    memory_bytes = options.memory_bytes or app.memory_bytes
    request = AppCheckRequest(memory_bytes, runs_on=options.runs_on, audience=options.audience)
    if needs:
        request = replace(
            request,
            volume_bytes=needs.volume_gib << 30,
            platforms=needs.platforms,
            only_grows=needs.only_grows,
        )
    async with context.open_client() as client:
        if may_ask:
            await offer_containers(out, client, app.name)
        check = await client.check_app(request)
        lacks_domain = (
            needs and needs.https == "required" and not (options.domains or await client.list_domains())
        )
    out.note(f"{app.name} needs a node that runs containers, and:")
    for label, text in _describe_needs(app):
        out.note(f"  {label}: {text}")
    if may_ask and check.increases:
        async with context.open_client() as client:
            for increase in check.increases:
                if await offer_increase(out, client, app.name, increase):
                    check = await client.check_app(request)
                elif increase.is_required:
                    break
    for node in check.nodes:
        out.note(node.text)
    out.warn(*check.warnings)
    if lacks_domain:
        out.warn(
            f"{app.name} needs HTTPS. At home, each device installs the group's root certificate. For use "
            "from anywhere, run `colla domain add DOMAIN`, which offers a name for it. Once you accept that "
            "name, the app uses it in its links, so do this before you invite anyone."
        )
    able = [node for node in check.nodes if node.can_run]
    if options.internet is None and able and may_ask and out.can_ask:
        use = f", for {needs.internet_use}" if needs else ""
        if out.ask_yes_no(f"Allow {app.name} to reach the Internet{use}?", default=False):
            options = replace(options, internet=True)
    if options.internet and able and may_ask:
        async with context.open_client() as client:
            if await offer_egress(out, client, app.name):
                able = [node for node in (await client.check_app(request)).nodes if node.can_run]
    if options.internet:
        able = [node for node in able if node.allows_internet]
    if needs and must_fit and not able:
        how = " with Internet access" if options.internet else ""
        raise CollaError(
            "no_capacity",
            f"No online node can run {app.name}{how}, so nothing was downloaded.",
            "Add what a node lacks, and install it again.",
            [ErrorDetail(node.node, node.text) for node in check.nodes],
        )
    if needs and needs.internet == "required" and not options.internet:
        out.warn(f"{app.name} needs the Internet for {needs.internet_use}. Install it with --internet.")
    return options


async def _deploy_app(
    context: CommandContext,
    app: CatalogApp,
    options: DeployOptions,
    secrets: dict[str, str],
    wait_s: float | None,
    *,
    is_update: bool = True,
) -> None:
    from colla.project.app_catalog import unpack_app
    from colla.project.staging import stage_in

    if app.needs_fetch(is_update=is_update):
        context.out.note(f"Adding Coolify's catalog, which has the Compose file of {app.name}.")
        app = _open_app_catalog(context).fetch_known_app(app.name)
    with stage_in(context.home):
        if app.starter:
            await deploy_starter_app(
                context, app.name, replace(options, app=app.describe_origin()), secrets, wait_s
            )
            return
        with unpack_app(app, replace(options, env=options.env | secrets)) as (path, inputs):
            await deploy_compose(context, path, replace(inputs, secret_names=tuple(secrets)), wait_s)


async def upgrade_apps(
    context: CommandContext,
    services: Annotated[
        list[str] | None, typer.Argument(metavar="SERVICE...", help="Default: all your active apps.")
    ] = None,
    check: Annotated[bool, typer.Option("--check", help="Only list the upgrades.")] = False,
    source: FromOption = "",
    env: SettingOption = None,
    grant: HideGrantOption = None,
    yes: YesOption = False,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Upgrade installed apps to newer images, catalog definitions or starter recipes.

    The command reloads each app's catalog and pulls its images. An upgrade keeps the app's data, settings
    and secrets, and the major version of its database. colla takes a snapshot first, and lets no request
    reach the new version until it is healthy. If it does not become healthy, the previous version and the
    snapshot are restored together.

    Examples:
        colla app upgrade --check
        colla app upgrade blog
        colla app upgrade --yes
    """
    from colla.project.app_upgrades import AppUpgradeFinder
    from colla.project.deploy_plan import DeployOptions

    values = parse_option(parse_pairs, env or [], "--env")
    grants = _parse_grants(grant)
    if (values or grants) and len(services or ()) != 1:
        option = "--env" if values else "--grant"
        raise CollaError("bad_option", f"{option} applies to a single app.", "Name one service.")
    finder = AppUpgradeFinder(_open_app_catalog(context), source)
    out = context.out
    selected = await _select_services(context, services or [])
    found: list[AppUpgrade] = []
    failures: dict[str, CollaError] = {}
    for service in selected:
        try:
            app, upgrade = await _find_upgrade(context, finder, service, grants)
            found.append(upgrade)
            if upgrade.changes and not check:
                context.confirm(f"Upgrade {service.name}?", yes, "It was not upgraded.")
                await _deploy_app(
                    context,
                    app,
                    DeployOptions(service.name, env=values, grants=grants, upgrade=True),
                    {},
                    timeout,
                )
                out.note(f"Upgraded {service.name}.")
        except CollaError as error:
            if len(selected) == 1:
                raise
            # One app's problem must not keep the others on old versions.
            out.warn(f"{service.name}: {error.message} {error.hint}")
            failures[service.name] = error
    if out.json and check:
        out.print_json(found)
    elif not selected:
        out.note("You have no active service that was installed as an app.")
    if failures:
        text = f"These apps were not {'checked' if check else 'upgraded'}: {', '.join(failures)}."
        raise CollaError(next(iter(failures.values())).code, text, "The reasons are printed above.")


async def _select_services(context: CommandContext, names: list[str]) -> list[ServiceInfo]:
    async with context.open_client() as client:
        if names:
            return [await client.get_service(name) for name in dict.fromkeys(names)]
        member = (await client.get_node()).member_name
        return [
            service
            for service in await client.list_services()
            if service.origins.app and service.active and service.owner == member
        ]


async def _find_upgrade(
    context: CommandContext, finder: AppUpgradeFinder, service: ServiceInfo, grants: tuple[str, ...]
) -> tuple[CatalogApp, AppUpgrade]:
    """Compare a service with the current definition of its app, print the result, and return both."""
    from colla.project.app_upgrades import compare_app, require_upgradable
    from colla.project.service_platforms import list_group_platforms

    async with context.open_client() as client:
        origin = require_upgradable(service, (await client.get_node()).member_name)
        values = await client.get_secret_values(service.name)
        secrets = {
            secret.name: values.get(secret.name)
            for secret in await client.list_secrets(service.name)
            if secret.is_set
        }
        group = list_group_platforms(await client.list_nodes(), service.specification.environment)
    with context.out.show_progress(f"{service.name}: looking for a newer version") as progress:
        app = finder.fetch_app(origin)
        upgrade = compare_app(app, service, secrets, group, progress.update, grants)
    if not context.out.json:
        state = f"can be upgraded to {' and '.join(upgrade.changes)}" if upgrade.changes else "is up to date"
        context.out.print_text(f"{service.name} {state}.")
    for text in upgrade.warnings:
        context.out.warn(text)
    return app, upgrade


async def manage_catalogs(
    context: CommandContext,
    source: Annotated[
        str, typer.Argument(metavar="CATALOG", help="Its URL or path, or `coolify`. Default: reload all.")
    ] = "",
    remove: Annotated[bool, typer.Option("--remove", help="Remove the catalog.")] = False,
) -> None:
    """Add or reload Coolify's public app catalog, or another one in its format. Installed apps do not change.

    Examples:
        colla app catalog coolify
        colla app catalog https://example.org/apps.json
        colla app catalog ./apps.json --remove
    """
    store = _open_app_catalog(context)
    if remove and not source:
        raise typer.BadParameter("it needs the catalog to remove", param_hint="--remove")
    if remove:
        store.remove(source)
        context.out.print_result({"source": source}, f"Removed the catalog {source}.")
        return
    if not (sources := [source] if source else [catalog.source for catalog in store.list_catalogs()]):
        context.out.note("You have added no catalog. Add one with `colla app catalog coolify`.")
    for catalog_source in sources:
        _add_catalog(context, catalog_source)


def _add_catalog(context: CommandContext, source: str) -> None:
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
