"""What settings and notices mean to people: the words of the reference that no code says.

`reference.py` joins them with the program's own names, types and defaults, and refuses a name without a meaning and a
meaning without a name.
"""

from __future__ import annotations

SETTINGS = {
    "group": "The group's id: the hash of its founding record.",
    "group_name": "The group's name.",
    "node": "This computer's id. A node whose `node.key` is not the key of it does not start.",
    "node_name": "This computer's name in the group. Records carry it: changing it here does not rename a member's computer.",
    "member_name": "The member's name in the group, used when the node founds or joins.",
    "port": "UDP port for links to other nodes. 0 takes a free one at the first start and keeps it here.",
    "gateway_port": "TCP port of this computer's gateway, on loopback only.",
    "gateway_port_fixed": "Whether the node refuses to start when that port is taken; otherwise it takes another one and tells its owner.",
    "port_mapping": "Ask the home's router to open this node's ports (PCP, NAT-PMP, UPnP). `COLLA_PORT_MAPPING=off` in the environment overrules it.",
    "external_relay": "The URL of a relay outside the group through which this node can be reached; set by `--external-relay` of `invite` and `join`.",
    "lan_discovery": "Find the group's other computers on the local network by multicast DNS; as a gateway for phones, answer to `colla.local`.",
    "join_token": "The ticket while this computer has not been let in yet; empty afterwards.",
    "peers": "Whom to ask first, until the group has let this computer in.",
    "contribution": "What this computer gives: `colla node contribute` writes it.",
    "custom_environments": "Execution environments that were attached: `colla environment add` writes it.",
}

PEER = {
    "node": "The node's id.",
    "addresses": "Where it was last seen, each as `ADDRESS:PORT`.",
}

CONTRIBUTION = {
    "agents": "Which of the five agents this node carries: `user`, `repository`, `group`, `dispatcher`, `executor`.",
    "cpus": "The cores that a replica may use at most, from its next start on, where control groups can hold it to that.",
    "memory_bytes": "Memory for replicas.",
    "disk_bytes": "Disk for objects and replicas of the group; what the member stores themselves may take 4 GiB beside it.",
    "environments": "What may run: `static`, `process`.",
    "allowed_members": "Whose services may run here: ids of members; empty means everybody's. A name written here is replaced by its bearer's id when the node starts.",
    "upload_bytes_per_s": "How fast what services keep is copied to other computers, all together; 0: no limit.",
    "share_percent": "How much of the cores, memory, disk and replicas one other member may take, together with whom it invited lately.",
    "own_only": "Only the member's own services run here.",
    "unsandboxed": "Let `process` run programs without a sandbox where neither bubblewrap nor Landlock works. Dangerous.",
    "replicas_max": "At most so many replicas.",
    "labels": "Pairs such as `site=home`: replicas spread over sites, and services can ask for labels.",
    "gateway": "`ADDRESS:PORT` where everybody reaches public services, and phones in the house what their passes open; the address `lan` means those in private networks; empty means that there is no such door.",
    "address": "Where others reach this computer, as `NAME` or `NAME:PORT`, if it cannot find out itself, as behind a router with a forwarded port.",
    "relay": "The URL of the relay that this node runs for members who cannot meet, as `http://203.0.113.7:3340`; empty means none.",
    "denied_members": "Whose services never run here, whoever else may: as `allowed_members`.",
    "allowed_labels": "Pairs such as `gpu=yes`: only services that ask for one of them run here; empty means all.",
    "denied_labels": "Services that ask for one of these labels do not run here.",
    "min_isolation": "The weakest isolation for services of others than the owner and `allowed_members`: `landlock`, `bubblewrap`, `container`, `webassembly` or `nothing-executed`; empty means any.",
    "egress": "Services that ask for `network:internet` reach the Internet from here, by a proxy. Left out: no.",
    "awaits_sandbox": "`process` joins the environments as soon as bubblewrap works here",
    "exec": "A service's owner and administrators may run commands beside its replicas here. Left out: no.",
    "draining": "Takes no new replicas, and lets those here move (`colla node drain`).",
    "paused": "Runs nothing for the group (`colla node pause`).",
}

PROGRAM = {
    "kind": "The kind of services that it runs.",
    "command": "The command that starts it, with whole paths.",
}

FOLDER = {
    "name": "The service's name; else the folder's. A DNS label: small letters, digits, single hyphens.",
    "environment": "`static` or `process`; else recognised.",
    "command": "What starts the program: a line (run by `/bin/sh -c` where it needs a shell) or a list of words.",
    "replicas": "How many replicas, 1 to 64. Left out: 3 for a new web site, 1 for a new program, unchanged for one that exists.",
    "secrets": "The names of secrets without which it must not start. Their values never stand here: `colla secret set`.",
    "env": "Variables for the program. Every member can read them: no place for secrets.",
    "uses": "Names of services that its program may reach, at the address in `COLLA_USES_NAME`; `network:internet` is a proxy to the Internet.",
    "protocol": "`http` for HTTP/1.1 and WebSocket, or `tcp` for any other protocol. A `tcp` service receives raw bytes and no identity headers.",
    "socket_activation": "Whether it is handed a listening socket as by systemd (`LISTEN_FDS`), instead of opening a port.",
    "used_by": "The services whose programs may use it: your own by name, others as `NAME--MEMBER`. Left out: all of your own.",
    "allowed_origins": "Sites whose pages may ask it as the member who looks at them: `https://example.org`, or `http://NAME.localhost` for a service.",
    "public": "Whether contributed gateways may show it to everybody.",
    "domains": "Domains under which contributed gateways serve it.",
    "stop_grace_s": "Seconds between SIGTERM and the end of the whole process tree.",
    "labels": 'Labels that a computer must have to run it, as `site = "home"`.',
    "runs_on": "Who may run it, and so read its secrets, beside you: members, `node:NAME`; or `mine`; or `any`. Left out: `any` for a new service, unchanged for one that exists.",
    "limits": "See `[limits]`.",
    "healthcheck": "See `[healthcheck]`.",
    "python": "See `[python]`.",
    "volume": "See `[volume]`.",
}

KEEPS = {
    "paths": "The folder, or a list of them, as the program sees it: `/data`; or inside the deployed folder: `instance`, or `.` for all of it. `COLLA_DATA` tells the first. A folder that was kept once stays kept.",
    "consistency": "`consistent` or `available`. Left out: `consistent` if three computers can vote at the first deploy; unchanged later.",
    "replicas": "How many computers keep the data, 1 to 7. Left out: 3, or as it is.",
    "exclude": "Patterns from each kept folder (`logs`, `*.log`, `*/cache`) of what is not worth keeping: lost with the computer, and never a reason to wait.",
    "size": 'The size limit of the volume, such as `"10G"` (units are powers of 1024). Default: 10 GiB, or the current limit.',
}

PYTHON = {
    "versions": "Versions of Python (`3.12`) for which the packages of `requirements.txt` are bundled. Left out: this computer's.",
    "platforms": "Platforms likewise: `linux-x86_64`, `linux-aarch64`, `darwin-aarch64`, `darwin-x86_64`.",
}

LIMITS = {
    "cpus": "Cores that one replica is expected to use, by which replicas are spread; from 1 on also the most that it may use. Never reserved: those who have work share equally.",
    "memory_bytes": "Memory that placement reserves, and the most that it may use.",
    "processes": "Processes and threads at most.",
}

HEALTH = {
    "path": "An HTTP path that answers below 400 when the program is well. Left out: it must accept connections.",
    "start_period_s": "Seconds that the program may take until it answers.",
    "tcp": "Instead of a path: connections must be taken and kept.",
    "command": "Instead of a path: a list of words, run beside the program in its sandbox (`process`); 0 is well.",
    "interval_s": "Seconds between two checks.",
    "timeout_s": "Seconds that a check may take.",
    "retries": "So many failed checks in a row make a replica unhealthy: no requests come to it until it is well.",
}

NOTICES = {
    "audit_entry_corrupt": "A line of this computer's audit could not be read from the disk.",
    "address_cache_corrupt": "The last address of a computer could not be read from the disk.",
    "node_joined": "A computer joined the group.",
    "agents_restarted": "The agents of this node began anew from the disk, after a fault or when the disk refused a write.",
    "object_repair_started": "An object had too few copies; more are being made.",
    "database_corrupt": "The database was damaged; what could be read of it was kept, and the group sends what is missing.",
    "disk_full": "This computer's disk is full: its node only reads until there is room.",
    "volume_branched": "Two states of a service's data had parted; the one that lost is kept as a branch.",
    "volume_corrupt": "A page of a service's data is damaged on this disk, and no other seat that is here has it.",
    "volume_nearly_full": "A service keeps 80 % of what it may.",
    "volume_capture_failed": "Something that a program writes is not saved; the text says what, and what to do.",
    "disk_space_recovered": "There is room again: the node writes, masters and starts replicas again.",
    "clock_skew": "This computer's clock, or a neighbour's, is wrong by more than two minutes.",
    "founding_file_repaired": "The founding file was damaged, and was written anew from the database.",
    "duplicate_node_key": "Two computers run with one key: a folder was copied, or a key stolen.",
    "object_lost": "No computer that is here has a whole copy of a service's files, or of a named object.",
    "chunk_corrupt": "A piece of an object rotted on this disk and was put aside.",
    "replica_files_corrupt": "Files that a replica ran from changed on this disk; it is replaced.",
    "listener_failed": "A port of the contributed gateway cannot be opened at an address in the house; it is tried on.",
    "gateway_moved": "Another program has the port of this computer's gateway, which took another one.",
    "administrator_promoted": "No administrator was left: this computer's member is one now.",
    "secret_keys_shared": "This computer gave keys of a service's secrets to one that was chosen to run it.",
    "log_forked": "An old disk came back: both branches of a log are kept.",
    "member_unknown": "The settings name a member whose id could not be put in the name's place; nothing is allowed to that name.",
    "missing_replicas": "A service has fewer replicas than wanted, and no willing computer is free.",
    "missing_secrets": "A service cannot start: secrets that it needs are not set.",
    "snapshot_failed": "A state of a service's data could not be put into its history; it is tried again in the next hour.",
    "key_write_delayed": "Keys or names of what a program keeps could not be written; it is tried again.",
    "node_offline": "A computer is gone.",
    "node_left": "A computer said goodbye.",
    "node_online": "A computer is here.",
    "node_suspected": "A computer is silent; others are being asked.",
    "peer_misbehaved": "Something that a computer sent was wrong and was dropped.",
    "quota_exceeded": "A computer wrote more than one member's may; what was too much is not kept.",
    "reactivated": "A computer claimed a term that only a lie leads to: this one activated the service anew.",
    "record_quarantined": "Colla failed to read records about one matter, and goes on without it.",
    "records_corrupt": "Records on this disk were damaged; the group sends them again.",
    "records_rejected": "Records that a computer sent were not valid.",
    "replica_refused": "This computer refused a replica, as its owner decided.",
    "refused_by_peer": "A computer of the group refused this one.",
    "repaired": "A service has all its replicas again.",
    "replica_exited": "A replica on this computer ended by itself.",
    "replica_reported": "A service's program, or its environment, told something that people should know.",
    "replica_ready": "A replica on this computer answers.",
    "replica_stopped": "A replica on this computer was stopped.",
    "spare_started": "A computer fell silent: one replica more was offered to another, to be safe.",
    "master_stepped_down": "This node masters a service no more.",
    "stop_failed": "A replica on this computer could not be stopped.",
    "unpersisted_write": "A replica writes where nothing is kept; the text says what to add to colla.toml.",
    "master_elected": "This node masters a service from now on.",
    "surplus_replica_stopped": "A replica more than wanted is stopped.",
}
