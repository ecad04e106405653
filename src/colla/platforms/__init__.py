"""The differences between Linux, macOS and Windows. No other package asks which system it runs on.

- `files`: descriptors, durable writes, locks, permissions and file names.
- `local_sockets`: connections between the processes of one user.
- `processes`: background processes, signals and resource limits.
- `clock`: a monotonic clock that counts sleep.
- `windows`: the calls into the Windows API that the other modules need.

The package imports nothing else from colla. Programs run only on Linux, so the sandbox, the container engines
and change capture use Linux directly; `tests/conventions/test_platforms.py` lists those modules and keeps
POSIX calls out of all others. See docs/decisions/0084-windows-and-macos.md.
"""

from __future__ import annotations

import os
import sys
from typing import Final

IS_LINUX: Final[bool] = sys.platform == "linux"
IS_MACOS: Final[bool] = sys.platform == "darwin"
IS_WINDOWS: Final[bool] = sys.platform == "win32"
SYSTEM_NAME: Final = "Windows" if IS_WINDOWS else "macOS" if IS_MACOS else "Linux"
VOTES_BY_DEFAULT: Final = not IS_MACOS
"""Whether a node stores volumes and votes unless its owner decides. Nobody has tested that on macOS."""
LINUX_HINT: Final = (
    "On Windows, install colla in WSL 2 for that." if IS_WINDOWS else "Use a Linux computer or VM for that."
)
"""What to do about a feature that works only on Linux."""
OWN_WINDOWS_USER, OTHER_WINDOWS_USER = 0, -1
"""Windows has no numeric user IDs, so these stand for this process's user and for all others."""


def get_user_id() -> int:
    """Return the effective user ID of this process, which is `OWN_WINDOWS_USER` on Windows."""
    if sys.platform == "win32":
        return OWN_WINDOWS_USER
    return os.geteuid()


def get_user_name(user_id: int) -> str:
    """Return the login name of a user, or the ID as text if the name is unknown."""
    if sys.platform != "win32":
        import pwd

        try:
            return pwd.getpwuid(user_id).pw_name
        except KeyError:
            pass
    return str(user_id)
