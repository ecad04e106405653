"""The command tree of `colla`. A command's module is imported only when that command is needed."""

from __future__ import annotations

import importlib
import sys
from typing import Annotated

import typer

from colla.cli.command import CommandGroup, create_command_group, register_command

HELP = """\
colla keeps a group's services running on the computers that its members own.

There is no central server. Any node can go offline at any time, and each member decides what their own \
nodes contribute.
"""
EXIT_CODE_MEANINGS = {
    0: "Success.",
    1: "The operation failed or was refused.",
    2: "The command line is invalid.",
    3: "This node is not running.",
    4: "The named item does not exist.",
    5: "The operation timed out.",
    130: "The command was interrupted.",
}
EPILOG = "\n".join(
    [
        "Exit codes:",
        *(f"  {code:<4} {meaning}" for code, meaning in EXIT_CODE_MEANINGS.items()),
        "",
        "In a pipe, tables are printed as tab-separated lines without headings. Use --json for JSON output. "
        "Errors go to stderr.",
    ]
)

COMMAND_GROUPS = {
    "service": "Choose who owns a service and where it runs. The common commands need no `service`.",
    "volume": "Manage the replicated volumes of stateful services.",
    "snapshot": "Manage the snapshots of a volume.",
    "backup": "Back up services to a friend's node or other storage, and restore them.",
    "alert": "Get a message when something is wrong.",
    "env": "Manage the environment variables of a service.",
    "deploy-key": "Manage the keys with which CI jobs deploy a service.",
    "secret": "Manage the secrets of a service.",
    "job": "Manage the scheduled jobs of a service.",
    "app": "Browse, install and upgrade apps.",
    "group": "Create, leave and list groups.",
    "group recovery": "Write and restore the file with which an administrator survives a lost computer.",
    "member": "Manage the members of the group.",
    "invite": "Manage invites. `colla invite` is short for `colla invite create`.",
    "domain": "Serve the group's services on the Internet, with HTTPS.",
    "token": "Manage access tokens for phones and visitors.",
    "node": "Manage this node and the other nodes of the group.",
    "node environment": "Manage the execution environments of this node.",
    "object": "Store and retrieve files in the group's object store.",
    "message": "Exchange messages with other members.",
}
DEFAULT_SUBCOMMANDS = {"invite": "create"}
SERVICE_COMMANDS = {
    "deploy": "deploy.deploy",
    "ls": "services.list_services",
    "open": "service_access.open_service",
    "why": "services.explain_service",
    "logs": "services.show_logs",
    "inspect": "services.inspect_service",
    "stats": "monitoring.show_stats",
    "start": "services.activate",
    "stop": "services.deactivate",
    "restart": "services.restart",
    "rm": "services.remove_service",
    "restore": "snapshots.restore",
    "rollback": "snapshots.rollback",
    "scale": "services.scale",
    "exec": "service_access.execute",
    "run": "jobs.run_once",
    "port-forward": "service_access.port_forward",
    "drill": "switchover.drill",
    "failover": "volumes.force_failover",
}
COMMANDS = {
    **SERVICE_COMMANDS,
    "service set": "services.configure_service",
    "service allow": "services.allow",
    "service move": "switchover.move_service",
    "volume inspect": "volumes.inspect_volume",
    "volume set": "volumes.configure_volume",
    "volume import": "volume_import.import_directory",
    "volume export": "volumes.export_volume",
    "snapshot ls": "snapshots.list_snapshots",
    "snapshot create": "snapshots.create_snapshot",
    "snapshot rm": "snapshots.remove_snapshot",
    "backup enable": "backup.enable_backups",
    "backup disable": "backup.disable_backups",
    "backup run": "backup.run_backup",
    "backup ls": "backup.list_backups",
    "backup restore": "backup.restore_backup",
    "backup hosted": "backup.manage_hosted_repositories",
    "alert add": "alerts.add_subscription",
    "alert ls": "alerts.list_subscriptions",
    "alert rm": "alerts.remove_subscription",
    "alert test": "alerts.send_test",
    "env set": "env.set_variables",
    "env ls": "env.list_variables",
    "deploy-key create": "deploy_keys.create_key",
    "deploy-key ls": "deploy_keys.list_keys",
    "deploy-key revoke": "deploy_keys.revoke_key",
    "secret set": "secret.set_secrets",
    "secret ls": "secret.list_secrets",
    "secret rm": "secret.remove_secret",
    "job ls": "jobs.list_jobs",
    "job add": "jobs.add_job",
    "job rm": "jobs.remove_job",
    "job run": "jobs.run_job",
    "app ls": "apps.list_apps",
    "app install": "apps.install",
    "app upgrade": "apps.upgrade_apps",
    "app catalog": "apps.manage_catalogs",
    "group create": "up.create",
    "group leave": "removal.leave",
    "group ls": "groups.list_groups",
    "group audit": "groups.show_audit_log",
    "group recovery export": "recovery.export_recovery_file",
    "group recovery restore": "recovery.restore_recovery_file",
    "member ls": "members.list_members",
    "member role": "members.set_role",
    "member rm": "members.remove_member",
    "invite create": "invites.create_invite",
    "invite ls": "invites.list_invites",
    "invite revoke": "invites.revoke_invite",
    "invite confirm": "nodes.confirm_node",
    "domain add": "domains.add_domain",
    "domain check": "domains.check_domain",
    "domain ls": "domains.list_domains",
    "domain rm": "domains.remove_domain",
    "domain bind": "domains.bind_host",
    "domain unbind": "domains.unbind_host",
    "token create": "tokens.create_token",
    "token ls": "tokens.list_tokens",
    "token revoke": "tokens.revoke_token",
    "node ls": "nodes.list_nodes",
    "node rm": "nodes.remove_node",
    "node contribute": "local_node.contribute",
    "node drain": "local_node.drain",
    "node resume": "local_node.resume",
    "node connect": "local_node.connect",
    "node autostart": "up.autostart",
    "node logs": "local_node.show_node_logs",
    "node environment add": "environment.add_environment",
    "node environment ls": "environment.list_environments",
    "node environment rm": "environment.remove_environment",
    "object put": "objects.put",
    "object get": "objects.get",
    "object ls": "objects.list_objects",
    "object rm": "objects.remove_object",
    "object share": "objects.share",
    "object check": "objects.check",
    "message send": "messages.send",
    "message ls": "messages.list_messages",
    "status": "group_status.status",
    "join": "up.join",
    "dashboard": "service_access.open_dashboard",
    "doctor": "doctor.doctor",
    "df": "disk_usage.show_disk_usage",
    "events": "event_streams.show_group_events",
    "metrics": "monitoring.manage_metrics_endpoint",
    "rename": "services.rename",
    "up": "up.up",
    "down": "local_node.down",
    "uninstall": "removal.uninstall",
    "upgrade": "upgrade.upgrade",
    "version": "doctor.show_version",
}
"""Maps each command to the module in `colla.cli` and the function that implement it, in help order."""


def _print_version(requested: bool) -> None:
    if requested:
        from colla.version import build_version

        sys.stdout.write(f"colla {build_version()}\n")
        raise typer.Exit


def main(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    """Declare the options that precede the command."""


def build_cli(*arguments: str) -> typer.Typer:
    """Build the Typer application that implements the `colla` command line.

    Args:
        arguments: The first words of the command line. If they name a command or a command group, only that
            is loaded, which keeps start-up fast. Otherwise all commands are loaded, for help, completion and
            suggestions.
    """
    app = typer.Typer(
        cls=CommandGroup,
        help=HELP,
        epilog=EPILOG,
        no_args_is_help=True,
        rich_markup_mode="rich",
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["--help", "-h"]},
    )
    app.callback()(main)
    groups = {"": app}
    for path in _select_commands(arguments):
        parent, _, name = path.rpartition(" ")
        module, _, function = COMMANDS[path].partition(".")
        handler = getattr(importlib.import_module(f"colla.cli.{module}"), function)
        section = "Commands for services" if path in SERVICE_COMMANDS else "Commands"
        register_command(_ensure_command_group(groups, parent), section, name=name)(handler)
    return app


def _select_commands(arguments: tuple[str, ...]) -> list[str]:
    paths = list(COMMANDS)
    return (
        [path for path in paths if tuple(path.split()) == arguments[: len(path.split())]]
        or [path for path in paths if path.split()[:1] == list(arguments[:1])]
        or paths
    )


def _ensure_command_group(groups: dict[str, typer.Typer], path: str) -> typer.Typer:
    if path not in groups:
        parent, _, name = path.rpartition(" ")
        groups[path] = create_command_group(COMMAND_GROUPS[path], DEFAULT_SUBCOMMANDS.get(path, ""))
        _ensure_command_group(groups, parent).add_typer(
            groups[path], name=name, rich_help_panel="Command groups"
        )
    return groups[path]
