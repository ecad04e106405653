"""The workload API: the calls that a service's program, or its environment, can make to the group.

The agent serves these calls as HTTP/1.1 with JSON on the Unix socket in `ReplicaSpec.workload_api`. The
replica's secret token, sent as `X-Colla-Token`, identifies the caller. An environment passes both to the
program as COLLA_GROUP_SOCKET and COLLA_GROUP_TOKEN.

Each service has a private key-value namespace that all its replicas share. A key's value is an object.
Replicas can coordinate with conditional writes (RFC 9110): `If-Match: "OBJECT"` writes only if the value is
unchanged, and `If-None-Match: *` only if the key does not exist.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from colla.environments.protocol import Call, Nothing, Wire

TOKEN_HEADER: Final = "X-Colla-Token"
CONTENT_BYTES_MAX: Final = 16 << 20
"""The maximum size of a key's value."""
TEXT_CHARS_MAX: Final = 1000


class Report(Wire, frozen=True, kw_only=True):
    """A message from a workload, which becomes a node event (`report`) or a line in the node's log
    (`log`).
    """

    text: str


class GroupSelf(Wire, frozen=True, kw_only=True):
    """The calling replica's identity: its service, replica ID, node and group."""

    service: str
    replica: str
    node: str
    group: str


class ServiceReplica(Wire, frozen=True, kw_only=True):
    """One running replica of a service, and the node that runs it."""

    replica: str
    node: str


class ServiceLocation(Wire, frozen=True, kw_only=True):
    """Where a service currently runs. Only services that list it in `uses` can connect to it."""

    service: str
    active: bool
    replicas: tuple[ServiceReplica, ...]


class OwnName(Wire, frozen=True, kw_only=True):
    """One key in the service's namespace, and the object that it points to."""

    name: str = msgspec.field(name="key")
    object: str
    size_bytes: int
    written_at: float


class OwnNames(Wire, frozen=True, kw_only=True):
    """A sorted page of keys.

    If `more` is set, request the next page with `start_after` set to the last key.
    """

    names: tuple[OwnName, ...] = msgspec.field(name="keys")
    more: bool = False


class Kept(Wire, frozen=True, kw_only=True):
    """The result of writing or deleting a key.

    `object` is the key's new value, or "" after a deletion. `durable_nodes` is the number of nodes that have
    stored the change.
    """

    name: str = msgspec.field(name="key")
    object: str
    records: int = msgspec.field(name="durable_nodes")


class Publication(Wire, frozen=True, kw_only=True):
    """An application event to publish under a topic. Subscribers receive each publisher's events in order."""

    topic: str
    data: Any


class Published(Wire, frozen=True, kw_only=True):
    """The ID of a published event, and the number of nodes that have stored it durably."""

    event: str
    copies: int = msgspec.field(name="durable_nodes")


def _group_calls() -> dict[str, Call]:
    name = "/v1/group/keys/{key}"
    calls = (
        Call(name="group_self", method="GET", path="/v1/group/self", answer=GroupSelf, summary="Get the calling replica's identity"),
        Call(name="group_report", method="POST", path="/v1/group/report", body=Report, answer=Nothing, summary="Report a message as a node event"),
        Call(name="group_log", method="POST", path="/v1/group/log", body=Report, answer=Nothing, summary="Write a line to this node's log"),
        Call(name="group_locate", method="GET", path="/v1/group/services/{name}", answer=ServiceLocation, summary="Find where a service runs"),
        Call(name="group_names", method="GET", path="/v1/group/keys", query=("prefix", "start_after"), answer=OwnNames, summary="List the service's keys with a prefix, starting after `start_after`"),
        Call(name="group_read", method="GET", path=name, answer=msgspec.Raw, summary="Read a key's value; the ETag is its object ID"),
        Call(name="group_write", method="PUT", path=name, body=msgspec.Raw, answer=Kept, summary="Write a key's value, conditionally with If-Match or If-None-Match"),
        Call(name="group_remove", method="DELETE", path=name, answer=Kept, summary="Delete a key, conditionally with If-Match"),
        Call(name="group_publish", method="POST", path="/v1/group/events", body=Publication, answer=Published, summary="Publish an application event"),
    )  # fmt: skip
    return {call.name: call for call in calls}


GROUP_CALLS: Final[dict[str, Call]] = _group_calls()
