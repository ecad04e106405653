"""The types of API calls that mainly the dashboard uses."""

from __future__ import annotations

import msgspec

from colla.model.service_settings import SettingChange


class RollbackPreview(msgspec.Struct, frozen=True):
    """What a rollback of a service would do now.

    Attributes:
        version: The version that it would restore, or 0 if there is none.
        changes: The settings that it would change.
    """

    version: int
    changes: tuple[SettingChange, ...] = ()


class DashboardSession(msgspec.Struct, frozen=True):
    """Who uses a dashboard, and how.

    Attributes:
        member: The name of the member whose access token opened it over HTTPS, or "" on the node's computer.
        read_only: Whether the node refuses every change.
    """

    member: str = ""
    read_only: bool = False


class DashboardFileRequest(msgspec.Struct, frozen=True):
    """A request to store an upload of one file or directory as the group's file `name`.

    With `encrypted`, only the group's members can read it.
    """

    name: str
    encrypted: bool = True
