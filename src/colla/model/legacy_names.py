"""Old names, each mapped to the name that users see now. This is the only module that lists them.

Some old names are part of stored or transmitted bytes, which must not change. They are translated where a
value reaches a user. The other old names are keys of files that users wrote for an earlier version.
"""

from __future__ import annotations

from typing import Final


class ValueNames(dict[str, str]):
    """Translates old terms that remain in stored or transmitted data into the terms that users see now.

    Looking up a term that is not in the dict returns that term unchanged.
    """

    def __missing__(self, value: str) -> str:
        return value

    def reversed(self) -> ValueNames:
        """Return the mapping from new values to old values."""
        return ValueNames({new: old for old, new in self.items()})


# Fields of structs that are stored or sent between nodes. `public_json` translates them.
EXEC_OUTPUT_FIELDS: Final = {"code": "exit_code", "problem": "error"}
REPLICA_STATS_FIELDS: Final = {"unkept": "unpersisted_files"}
APP_VARIABLE_FIELDS: Final = {"lacking": "no_default", "about": "description", "private": "secret"}
WORKLOAD_API_FIELDS: Final = {"ways": "egress_socket"}
REPLICA_SPEC_FIELDS: Final = {"cpus_given": "contributed_cpus", "kept": "volume_dir", "group": "workload_api"}
HEALTHCHECK_FIELDS: Final = {"failures_max": "retries"}
VOLUME_FIELDS: Final = {
    "folders": "paths",
    "writes": "consistency",
    "seats": "replicas",
    "ignore": "exclude",
    "bytes_max": "max_size_bytes",
}
MOUNT_FIELDS: Final = {"filled": "has_secrets"}
CONTAINER_FIELDS: Final = {"folder": "image_dir", "health": "healthcheck", "after": "depends_on"}
PORT_FIELDS: Final = {"program": "container"}
SPECIFICATION_FIELDS: Final = {
    "health": "healthcheck",
    "keeps": "volume",
    "programs": "containers",
    "raw": "raw_tcp",
    "inherits_listener": "socket_activation",
    "origins": "allowed_origins",
    "home": "base_url",
}
CONTRIBUTION_FIELDS: Final = {
    "members": "allowed_members",
    "only_labels": "allowed_labels",
    "strangers": "min_isolation",
    "outgoing": "egress",
}
APP_FIELDS: Final = {"keeps": "volumes", "questions": "variables", "refused": "unsupported"}
LAN_GATEWAY_PREFIXES: Final = ("home:", "lan:")
"""The stored and the public start of a contributed gateway address that listens on the LAN only."""

# Values that the core or another node produces. The local API translates them.
NODE_STATUSES: Final = ValueNames({"present": "online", "absent": "offline"})
PLACEMENT_STATUSES: Final = ValueNames({"runs": "running", "late": "unresponsive", "unfit": "ineligible"})
FORECAST_BLOCKERS: Final = ValueNames({"room": "capacity"})
VOLUME_ROLES: Final = ValueNames({"copy": "non_voter"})
CAPTURE_MODES: Final = ValueNames({"cuts": "freeze"})
EVENT_KINDS: Final = ValueNames(
    {
        "addresses_damaged": "address_cache_corrupt",
        "admitted": "node_joined",
        "adopted": "service_transferred",
        "branched": "volume_branched",
        "clock_wrong": "clock_skew",
        "copies_remade": "object_repair_started",
        "data_taken_over": "forced_failover",
        "eliminated": "service_removed",
        "entrusted": "runs_on_changed",
        "founded": "group_created",
        "inherited": "administrator_promoted",
        "key_runs_twice": "duplicate_node_key",
        "keys_given": "secret_keys_shared",
        "missing": "service_degraded",
        "names_delayed": "key_write_delayed",
        "node_absent": "node_offline",
        "node_present": "node_online",
        "records_damaged": "records_corrupt",
        "refused": "replica_refused",
        "removed": "member_removed",
        "retired": "node_removed",
        "revoked": "invite_revoked",
        "runs": "replica_ready",
        "stepped_down": "master_stepped_down",
        "stopped": "replica_stopped",
        "took_over": "master_elected",
        "trace_damaged": "audit_entry_corrupt",
        "trimmed": "surplus_replica_stopped",
        "unkept": "unpersisted_write",
    }
)
"""Kinds of node events, group events and audit entries."""
RPC_ERROR_CODES: Final = ValueNames(
    {
        "no_pen": "no_primary",
        "no_room": "no_capacity",
        "keeps_nothing": "no_volume",
        "data_closed": "volume_unavailable",
        "bad_data": "bad_volume_data",
        "data_damaged": "volume_corrupt",
    }
)
"""Error codes in the responses to snapshot RPCs."""

# Keys of configuration files.
SETTINGS_KEYS: Final = {
    "router": "port_mapping",
    "introducer": "external_relay",
    "ticket": "join_token",
    "programs": "custom_environments",
}
"""Top-level keys of settings.toml. They are migrated when the file is read, as are `CONTRIBUTION_FIELDS`."""
COLLA_TOML_KEYS: Final = {
    "keeps": "volume",
    "health": "healthcheck",
    "raw": "protocol",
    "inherits_listener": "socket_activation",
    "origins": "allowed_origins",
}
"""Top-level keys of colla.toml. They are rejected with an error that names the new key."""
COLLA_TOML_SECTION_KEYS: Final = {
    "volume": {
        "data": "paths",
        "writes": "consistency",
        "seats": "replicas",
        "ignore": "exclude",
        "bytes_max": "size",
    },
    "healthcheck": HEALTHCHECK_FIELDS,
}
"""Keys within the sections of colla.toml, by the new name of the section."""
COMPOSE_KEYS: Final = {
    "home": "base_url",
    "keep": "volume.paths",
    "writes": "volume.consistency",
    "seats": "volume.replicas",
    "ignore": "volume.exclude",
    "bytes_max": "volume.size",
    "raw": "protocol",
    "origins": "allowed_origins",
}
"""Keys of `x-colla` in a Compose file. They are rejected like the keys of colla.toml."""
