"""A Radicale plug-in that signs everyone whom colla has identified in to one account.

Calendar clients discover only the calendars of their own account, so sharing them needs a shared account.
"""

import threading

from radicale.auth import none
from radicale.rights import owner_only

_request = threading.local()
"""Radicale handles a request in one thread, and does not show it to the plug-in for rights."""


def is_read_only(environ):
    """Return whether colla lets the visitor only read."""
    return "HTTP_X_COLLA_READ_ONLY" in environ


class Auth(none.Auth):
    def get_external_login(self, environ):
        _request.is_read_only = is_read_only(environ)
        # The result is never empty, because Radicale would then accept any name that the client sends.
        return "group" if environ.get("HTTP_X_REMOTE_USER") else "", ""


class Rights(owner_only.Rights):
    """Tells the calendar client of a visitor who may only read not to offer changes. colla refuses those."""

    def authorization(self, user, user_groups, path):
        permissions = super().authorization(user, user_groups, path)
        # The account keeps its "W", with which the first request creates the group's calendar.
        return permissions.replace("w", "") if _request.is_read_only else permissions
