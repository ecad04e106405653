"""A client for the service's named objects, which colla offers to each replica through the workload API.

All replicas of a service see the same names, and other services cannot see them. A name points to an
immutable object, whose ID is its ETag. With `expected`, a change succeeds only if the name still points to
that object (compare-and-set). See the `/v1/group/…` calls in colla's environment protocol.
"""

from __future__ import annotations

import http.client
import json
import os
import socket
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urlencode

TIMEOUT_S = 30
NOTHING = ""
"""The value of `expected` that requires the name not to exist."""


class WriteConflictError(Exception):
    """A compare-and-set failed because another request changed the name first."""


class WorkloadApiError(Exception):
    """The workload API is unreachable or returned an error."""


@dataclass(frozen=True)
class Name:
    """A name, the ID of the object that it points to, and the time of the write (Unix time)."""

    name: str
    object: str
    written_at: float


class WorkloadApiClient:
    """A blocking, thread-safe client for the workload API."""

    def __init__(self, path: str, token: str) -> None:
        self._path = path
        self._token = token

    @classmethod
    def from_environment(cls) -> WorkloadApiClient:
        """Create a client from the variables that colla sets for each replica."""
        return cls(os.environ["COLLA_GROUP_SOCKET"], os.environ["COLLA_GROUP_TOKEN"])

    def names(self) -> list[Name]:
        """Return all names in sorted order."""
        found: list[Name] = []
        while True:
            query = urlencode({"start_after": found[-1].name if found else ""})
            payload = json.loads(self._request("GET", f"keys?{query}")[1])
            page = [Name(entry["key"], entry["object"], entry["written_at"]) for entry in payload["keys"]]
            found += page
            if not page or not payload.get("more"):
                return found

    def read(self, name: str) -> tuple[str, bytes]:
        """Return the object ID and the content for a name. Raises `KeyError` if the name does not exist."""
        response, content = self._request("GET", f"keys/{quote(name)}")
        return response.headers["ETag"].strip('"'), content

    def write(self, name: str, content: bytes, expected: str | None = None) -> str:
        """Store the content under a name, and return its object ID. Raises `WriteConflictError`."""
        _, payload = self._request("PUT", f"keys/{quote(name)}", content, _condition(expected))
        return str(json.loads(payload)["object"])

    def remove(self, name: str, expected: str | None = None) -> None:
        """Delete a name. Raises `WriteConflictError`, or `KeyError` if the name does not exist."""
        self._request("DELETE", f"keys/{quote(name)}", b"", _condition(expected))

    def _request(
        self, method: str, path: str, body: bytes = b"", condition: dict[str, str] | None = None
    ) -> tuple[http.client.HTTPResponse, bytes]:
        connection = _Connection(self._path)
        headers = {"X-Colla-Token": self._token} | (condition or {})
        try:
            connection.request(method, f"/v1/group/{path}", body, headers)
            response = connection.getresponse()
            payload = response.read()
        except OSError as error:
            raise WorkloadApiError(f"cannot reach the workload API: {error}") from error
        finally:
            connection.close()
        if response.status == 412:
            raise WriteConflictError(path)
        if response.status == 404:
            raise KeyError(path)
        if response.status != 200:
            raise WorkloadApiError(f"{method} {path}: {response.status} {payload.decode(errors='replace')}")
        return response, payload


def _condition(expected: str | None) -> dict[str, str]:
    if expected is None:
        return {}
    return {"If-None-Match": "*"} if expected == NOTHING else {"If-Match": f'"{expected}"'}


class _Connection(http.client.HTTPConnection):
    """An HTTP connection over a Unix socket."""

    def __init__(self, path: str) -> None:
        super().__init__("group", timeout=TIMEOUT_S)
        self._path = path

    def connect(self) -> None:
        sock: Any = socket.socket(socket.AF_UNIX)
        self.sock = sock
        sock.settimeout(TIMEOUT_S)
        sock.connect(self._path)
