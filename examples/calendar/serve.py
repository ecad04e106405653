"""Runs Radicale on $HOST and $PORT, with its data in the service's named objects."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from group_auth import EVERYONE
from radicale import config, httputils, log
from radicale.app import Application
from workload_api import WriteConflictError

CALENDAR = f"{EVERYONE}/calendar"
PROPS = {"tag": "VCALENDAR", "D:displayname": "Our calendar"}


class Calendars(Application):  # type: ignore[misc]
    """Radicale's application. A write that loses a race with another replica gets 412, like a stale ETag."""

    def create_default_calendar(self) -> None:
        """Create the shared calendar when the first replica starts. A deleted calendar stays deleted."""
        with self._storage.acquire_lock("w"):
            if not self._storage.view.has(EVERYONE):
                self._storage.ensure_collection(CALENDAR, PROPS)
                self._storage.ensure_collection(EVERYONE, {})


def _or_412(method: Callable[..., Any]) -> Callable[..., Any]:
    def handle(self: Calendars, *arguments: Any) -> Any:
        try:
            return method(self, *arguments)
        except WriteConflictError:
            return httputils.PRECONDITION_FAILED

    return handle


for _verb in ("PUT", "DELETE", "MOVE", "PROPPATCH", "MKCOL", "MKCALENDAR"):
    setattr(Calendars, f"do_{_verb}", _or_412(getattr(Application, f"do_{_verb}")))


class ThreadingServer(ThreadingMixIn, WSGIServer):
    """A server with one thread per request. It finishes the requests in progress after SIGTERM."""

    request_queue_size = 128


class QuietHandler(WSGIRequestHandler):
    """A request handler that logs nothing, because Radicale logs requests itself."""

    def address_string(self) -> str:
        return str(self.client_address[0])

    def log_message(self, format: str, *args: object) -> None:
        pass


def build_configuration() -> config.Configuration:
    """Return a Radicale configuration that uses this example's storage and authentication plug-ins."""
    settings = {
        "auth": {"type": "group_auth", "delay": "0"},
        "rights": {"type": "authenticated"},
        "storage": {"type": "group_storage"},
        "web": {"type": "none"},
        "logging": {"level": os.environ.get("LOG_LEVEL", "warning")},
    }
    configuration = config.load()
    configuration.update(settings, "serve.py", privileged=True)
    return configuration


def main() -> None:
    """Serve until SIGTERM."""
    log.setup()
    configuration = build_configuration()
    log.set_level(configuration.get("logging", "level"), False)
    calendars = Calendars(configuration)
    calendars.create_default_calendar()
    address = os.environ["HOST"], int(os.environ["PORT"])
    with make_server(*address, calendars, server_class=ThreadingServer, handler_class=QuietHandler) as server:
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        server.serve_forever()


if __name__ == "__main__":
    main()
