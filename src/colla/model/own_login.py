"""The rules for apps that authenticate their users themselves (decision 0167).

Many apps make their first visitor the administrator, so `ready` is the owner's statement about the app's
data, and not about one version.

Invariant: only the owner's explicit command makes an app `ready`, or ends the setting. A deploy, a rollback
or a restore keeps it, or returns to `setup`.
"""

from __future__ import annotations

from typing import Final

from colla.model.errors import CollaError
from colla.model.mount_changes import find_hidden_paths
from colla.model.service import OwnLogin, Specification

OWN_LOGIN: Final = "own_login"


def admits_own_clients(specification: Specification) -> bool:
    """Return whether clients without a token may reach the app through the gateways of its audience."""
    return specification.own_login == "ready" and find_own_login_obstacle(specification) is None


def find_own_login_obstacle(specification: Specification) -> CollaError | None:
    """Return the `bad_option` error that says why an app cannot have its own login, or None if it can."""
    name = specification.name
    if specification.user_header:
        message = (
            f"{name} cannot have both its own login and a user header, which all starter apps have. Any "
            "device could try to smuggle that header past the gateway, and would then be any user."
        )
    elif specification.raw_tcp:
        message = f"{name} accepts raw TCP, but --own-login is only for HTTP."
    else:
        return None
    hint = f"Leave out --own-login. If it is already set, run `colla service set {name} --own-login no`."
    return CollaError("bad_option", message, hint)


def require_setup(own_login: OwnLogin) -> OwnLogin:
    """Return the setting for data that may not be set up: `setup`, unless the app has no own login."""
    return "no" if own_login == "no" else "setup"


def carry_own_login(current: Specification, following: Specification) -> OwnLogin:
    """Return the setting of the version that follows `current`. It stays `ready` only with the same data."""
    if current.own_login != "ready":
        return current.own_login
    may_lose_accounts = any(hidden.is_writable for hidden in find_hidden_paths(current, following))
    return "setup" if may_lose_accounts or current.environment != following.environment else "ready"
