"""Authenticates members of the group by the `X-Colla-Member` header, without passwords.

A replica is reachable only through its node, which removes that header from incoming requests and sets it to
the authenticated member. All members share one Radicale user, so that every client discovers the same
calendars.
"""

from __future__ import annotations

from typing import Any

from radicale.auth import BaseAuth

EVERYONE = "everyone"


class Auth(BaseAuth):
    """Radicale's authentication plug-in, which maps every member to the user `EVERYONE`."""

    def get_external_login(self, environ: dict[str, Any]) -> tuple[str, str]:
        return (EVERYONE if environ.get("HTTP_X_COLLA_MEMBER") else "", "")

    def _login(self, login: str, password: str) -> str:
        return login if login == EVERYONE else ""
