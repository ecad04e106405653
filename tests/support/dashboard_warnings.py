"""Every kind of warning that a node gives the dashboard: where it is written, an example, and its buttons.

The examples are shown to anna on `attic`. She owns `wiki`, which has two volume replicas, and `diary`, which
has one. ben owns `shop` and `cellar`.
"""

from __future__ import annotations

import re

PRODUCERS = {
    "capture/engine.py": "error",
    "core/objects/repository.py": "loss_error",
    "core/presence/anomalies.py": "find_skewed warnings _text CLOCK_HINT DUPLICATE_KEY_HINT",
    "core/services/executor.py": "on_write_outside_volume",
    "core/volumes/mode_switch.py": "may_begin _find_node_blocker UNDER_WAY",
    "core/volumes/status.py": (
        "_advice _describe_single_disk _explain_low_min_replicas _explain_missing_guarantee "
        "GUARANTEE_NOT_IN_FORCE"
    ),
    "model/errors.py": "disk_full_error",
    "model/volume.py": "nearly_full_warning unsent_writes_warning",
    "node/api/alerts.py": "list_alert_warnings _describe_failure",
    "node/api/audit.py": "secret_rotation_warnings",
    "node/api/fault_tolerance.py": "_describe_unstable _describe_unsupported",
    "node/api/local_node.py": "warn_about_missing_links FORWARDING_HINT",
    "node/api/members.py": "_get_group_status _list_service_warnings",
    "node/api/upgrades.py": "list_upgrade_warnings describe_incompatibility describe_upgrade",
    "node/api/volume_size.py": "describe_fullness",
    "node/api/volumes.py": "list_capture_warnings list_unsent_write_warnings fetch_capture_report",
    "node/backups/service.py": "list_schedules describe_schedule _synchronize",
    "node/api/diagnostics.py": (
        "diagnose_core check_administrators list_name_conflicts _list_unapproved_hosts DISK_FULL"
    ),
    "node/domains/own_zone.py": "_bind_sockets load",
    "node/domains/public_ports.py": "_explain_listen_error",
    "node/domains/published_ports.py": "_listen",
    "node/install/installer_server.py": "_fetch_for_invite",
    "node/install/invite_bundles.py": "describe_age",
    "node/ingress/service_access.py": "_describe_port_conflict",
    "node/ingress/token_lookup.py": "build_https_links SHARED_ORIGIN_WARNING",
    "node/volumes/snapshots/service.py": "store",
}
"""The functions and constants that contain the text of warnings, by file. Those that publish an event of
`WARNING_KINDS` are found automatically."""

COMMAND, INVITE, DISMISS = "Show the command for attic", "Invite another node", "Dismiss"
GUARANTEE = "wiki: the guarantee that no acknowledged write is lost is not yet in force: min_replicas is 1."
SWITCH = f"{GUARANTEE} Its volume becomes consistent automatically, but"
CLOCK = "Correct the wrong clock, preferably with NTP: invite expiry and the order of changes depend on it."
UNPERSISTED = "wiki: files written to /tmp are lost on every deploy or move. To persist them,"
LISTEN = "The node cannot listen on port 22/tcp:"
MOVED = "Services are now available on port 40000."
RECOVERED = "the missing data will be fetched from the group's other nodes."
CORRUPT = "The database /data/db was corrupt (bad page) and has been moved to /data/db.1."
OVER_LIMIT = (
    "wiki: The volume exceeds its limit (9 bytes with its reserve, or 9 files), so new writes are not saved, "
    "and only GET, HEAD and DELETE requests reach the service. Run `colla volume resize wiki SIZE`, delete "
    "files with `colla exec wiki -- rm FILE`, or discard the unsaved writes with `colla restart wiki`."
)
WITHDRAW = "To withdraw this claim, its owner or an administrator runs"


def give_all(texts: list[str], labels: list[str]) -> dict[str, list[str]]:
    return dict.fromkeys(texts, labels)


EXAMPLES: dict[str, list[str]] = {
    # Membership. These are shown on a node without peers.
    "This node could not join the group: Nobody responded. It keeps retrying.": ["Archive this node"],
    "This node no longer belongs to the group. It was removed. Run `colla group leave --force` to archive "
    "its directory. With a new invite, it can join again as a new node.": ["Archive this node"],
    "The group does not know this node: its key has changed or its files are missing. Restore its directory "
    "from a backup, or join again with an invite (run `colla invite --my-node` on another node of yours).": [
        "Archive this node"
    ],
    "If attic is lost, nobody can manage the group's members again, because it is the only node of the only "
    "administrator, anna. Run `colla group recovery export FILE` or `colla member role NAME "
    "administrator`.": ["Choose another administrator", "Invite a second node of mine"],
    "If cellar is lost, nobody can manage the group's members again, because it is the only node of the only "
    "administrator, ben. Ask ben to run `colla group recovery export FILE` or `colla member role NAME "
    "administrator`.": ["Ask ben"],
    # Nodes
    "This node's disk is full. The node is read-only: it can locate services, but cannot change or start "
    "anything. Free some disk space. The node then recovers automatically.": ["Show disk usage"],
    "This node's disk is full. Free some space and try again. Run `colla node logs` for details.": [COMMAND],
    "The disk of cellar is full, so that node starts no replicas. Ask its owner to free some disk space.": [
        "Ask ben"
    ],
    "The key of cellar is in use on two nodes at once, or was in the last few minutes. Stop one of them with "
    "`colla down` and join it as a new node (`colla invite --my-node`). If nobody copied its data directory, "
    "the key was stolen: run `colla node rm NODE`.": ["Invite a second node of mine", "Show nodes"],
    f"This node's clock is 9 minutes behind the other nodes' clocks. {CLOCK}": [COMMAND],
    f"The clock of cellar is 9 minutes ahead of this node's clock. {CLOCK}": ["Ask ben"],
    "There is no link between cellar and shed (and 2 more pairs). A node that reaches both can forward the "
    "traffic: run `colla node contribute --forwarding` on that node.": ["Allow forwarding"],
    "cellar runs an older version of colla that is incompatible with this node's, so the two cannot connect. "
    "Install the group's release by hand on cellar.": ["Ask ben"],
    "cellar runs a newer version of colla that is incompatible with this node's, so the two cannot connect. "
    "Install the group's release by hand on this node.": [COMMAND],
    "This node cannot install colla 9.1 yet. No online node has it.": [COMMAND],
    "Alerts to mail do not arrive. On attic, the server refused. Run `colla alert test mail` to try again.": [
        "Open alerts"
    ],
    # Past events
    f"{CORRUPT} 7 of its entries were recovered; {RECOVERED}": [COMMAND, DISMISS],
    f"{CORRUPT} None of its entries could be recovered; {RECOVERED}": [COMMAND, DISMISS],
    "/data/founding was corrupt and has been rebuilt from the database.": [COMMAND, DISMISS],
    f"Cannot open port 8642. {MOVED}": [COMMAND, DISMISS],
    "A program of another OS user, eve, is listening on port 8642, which your services used before. Do not "
    f"use the old URLs, because they no longer lead to your group. {MOVED}": [COMMAND, DISMISS],
    "The LAN gateway cannot accept connections. Cannot open port 8642.": ["Change the port", DISMISS],
    "The node cannot be a name server, because its public address may change. If its public address is "
    "fixed, run `colla node contribute --address ADDRESS` with that. Otherwise use a DNS provider.": [
        COMMAND,
        DISMISS,
    ],
    **give_all(
        [
            "This node cannot serve HTTPS. Caddy failed.",
            f"{LISTEN} the gateway needs it for HTTPS. Publish the service on another port.",
            f"{LISTEN} that needs root. Publish the service on port 1024 or higher.",
            f"{LISTEN} another program is using it. Stop that program, or publish the service on another "
            "port.",
            "The node is not allowed to listen on port 53. Allow all users to use ports from 53 up: sysctl",
            "The node cannot listen on port 53: Address in use. Stop the other name server on that computer.",
            "The name server has stopped responding. It is started again. The node's log has its last "
            "output.",
            "This node cannot serve HTTPS. The node is not allowed to listen on port 80. Allow all users of "
            "that computer to use ports from 80 up: sysctl",
            "This node cannot serve HTTPS. The node cannot listen on port 80: another program is using it. "
            "Stop that program. Behind a router, the owner can also choose other ports with --https-ports.",
        ],
        ["Open domains", DISMISS],
    ),
    # Services
    "shop has stopped: ben left. Run `colla service transfer shop` to keep it running.": ["Take ownership"],
    "wiki is waiting for secrets. Run `colla secret set wiki KEY`.": ["Set secrets"],
    "shop is waiting for secrets. Run `colla secret set shop KEY`.": ["Ask ben"],
    "Secrets of wiki were readable on nodes that have left the group: shed. Rotate the credentials, then run "
    "`colla secret set wiki KEY`.": ["Set secrets"],
    "wiki: 0 of 1 replica is ready (run `colla why wiki` for details).": ["Find out why"],
    "shop: 1 of 2 replicas are ready (run `colla why shop` for details).": ["Find out why"],
    "wiki: concurrent changes to replicas; the later change won.": ["Review versions"],
    "wiki depends on nodes that are often offline (shed): without them, it has no quorum. Run `colla invite` "
    "to add a node that stays on.": [INVITE],
    **give_all(
        [
            f"{UNPERSISTED} deploy it with --volume '~'.",
            f"{UNPERSISTED} make it write to $COLLA_DATA and deploy it with --volume /data.",
            "wiki cannot run on shed (arm64), because its files are built for x86-64. Each deploy includes "
            "the wheels and images that exist for the nodes that the group has at that time.",
            "No online node has a complete copy of wiki. Start a node that may have it (shed), or upload it "
            "again from the original with `colla deploy`.",
            "wiki: The files that the service writes continuously cannot be copied within a freeze (the "
            "largest is log), so new writes are not saved. List them in `exclude` in [volume] if they are "
            "not needed, or run the service on a faster node.",
        ],
        ["Deploy it again"],
    ),
    "No online node has a complete copy of notes. Upload it again from the original with `colla object "
    "put`.": ["Upload it again"],
    # Names
    "wiki cannot be reached as blog: several services claim it, and no witness shows which was first. "
    f"{WITHDRAW} `colla service rename wiki NEW_NAME`.": ["Rename"],
    "wiki cannot be reached as a.example: it belongs to the service shop of ben. "
    f"{WITHDRAW} `colla service release wiki a.example`.": ["Give up the name"],
    "wiki cannot be reached as login.example: it is the sign-in page. To withdraw this claim, run `colla "
    "service release wiki login.example`.": ["Give up the name"],
    "shop cannot be reached as a.example: it leads to the service wiki. To withdraw this claim, run `colla "
    "service release shop a.example`.": ["Ask ben"],
    "shop cannot be reached as a.example: the domain belongs to anna, who can allow it with `colla domain "
    "bind a.example shop`.": ["Allow the name"],
    "wiki cannot be reached as a.example: the domain belongs to ben, who can allow it with `colla domain "
    "bind a.example wiki`.": ["Ask ben"],
    # Backups
    "wiki: Its backups have stopped, because you no longer own it. Run `colla backup disable wiki`.": [
        "Turn off its backups"
    ],
    "wiki: Its backups have stopped, because it was transferred to you. Run `colla backup enable wiki --to "
    "REPOSITORY`, or `colla backup disable wiki` to do without them.": [
        "Open backups",
        "Turn off its backups",
    ],
    **give_all(
        [
            "wiki: 2 scheduled backups were missed. Run `colla backup run wiki`.",
            "wiki: 2 scheduled backups were missed. One is running on attic.",
            "wiki: Its backup has a problem. On cellar: The repository is locked.",
            "wiki: Your nodes cannot share the backup settings. The disk is full.",
        ],
        ["Open backups"],
    ),
    # Volumes
    "wiki: the volume is 100% full and refuses uploads: delete some data, or run `colla volume resize wiki "
    "SIZE`.": ["Double its size"],
    "The last writes of wiki were not sent, and are only on cellar. If the service continues without them, "
    "they are kept there as a branch that does not expire. Run `colla volume inspect wiki` while that node "
    "is online.": ["Open wiki"],
    OVER_LIMIT: ["Double its size", "Discard unsaved writes"],
    OVER_LIMIT.replace("wiki", "shop"): ["Ask ben"],
    "wiki: The latest snapshot of wiki could not be stored. The disk is full.": ["Take a snapshot"],
    "wiki: new writes are stored on only one disk, on attic": [INVITE],
    f"{GUARANTEE} It rises to 2 once 3 nodes have stored the volume": [INVITE],
    f"{GUARANTEE} It rises to 2 once a second node has caught up": ["Show nodes"],
    "it has two voters and needs both for each write, so it stops if either fails. Add a volume replica, or "
    "set min_replicas = 1 under [volume]": [INVITE],
    "diary: new writes are stored on only one disk, on attic": ["Use 2 volume replicas"],
    "Automatic failover needs three nodes that accept the service and are usually online, or consistency = "
    '"available" under [volume]': [INVITE],
    "The consistency mode changes to available once a quorum of its volume replicas is online": [
        "Show nodes"
    ],
    f"{SWITCH} it needs 3 volume replicas. Run `colla volume scale wiki 3`.": ["Use 3 volume replicas"],
    f"{SWITCH} it needs 3 online nodes that may store it and are rarely switched off, and has 2.": [INVITE],
    f"{SWITCH} every node that has stored it must acknowledge the change (offline: shed). Start each of "
    "them, or remove a lost one with `colla node rm NODE`.": ["Show nodes"],
    f"{SWITCH} a majority of its volume replicas must be online and up to date.": ["Show nodes"],
    f"{SWITCH} it has no primary.": ["Find out why"],
    # Invites and access tokens
    "The installer for macos-arm64 could not be fetched: No online node has it.": [INVITE],
    "The invite installs colla 1.0, which is older than this node's 1.1. Run `make bundle` in colla's "
    "checkout to build the current version.": [COMMAND],
    "No gateway serves login.example yet. Run `colla domain check example` to see why.": ["Open domains"],
    "A service at an address outside the group's domains can read the password that a browser enters there. "
    "For such a service, create a token that opens nothing else.": ["Choose one service"],
    # These end by themselves.
    f"{SWITCH} the switch is under way.": [DISMISS],
    f"{SWITCH} its data are not yet up to date on cellar.": [DISMISS],
    f"{SWITCH} it waits for an acknowledgment from cellar.": [DISMISS],
    "The line works on macos-arm64 once this node has fetched that installer.": [DISMISS],
}
"""The labels of the buttons, by the text of the warning."""

SAMPLE_VALUES = (
    *("anna", "ben", "eve", "attic", "cellar", "shed", "wiki", "shop", "diary", "blog", "notes", "mail"),
    *("a.example", "login.example", "check example", "/data/db", "/data/founding", "/tmp", "22/tcp", "KEY"),
    *(
        "arm64",
        "x86-64",
        "macos-arm64",
        "log",
        "replicas",
        "9 minutes behind",
        "9 minutes ahead of",
        "sysctl",
    ),
    *("Nobody responded", "It was removed", "ben left", "No online node has it", "the server refused"),
    *("bad page", "Cannot open port", "Caddy failed", "Address in use", "it has no quorum"),
    *("The repository is locked", "The disk is full"),
)
"""The names, numbers and causes that the examples insert into the code's text."""


def find_example(part: str, **names: str) -> str:
    """Return the first example that contains `part`. Each word that is a key of `names` is replaced."""
    example = next(text for text in EXAMPLES if part in text)
    return re.sub(r"\w+", lambda word: names.get(word[0], word[0]), example)
