"""Checks whether bubblewrap works for this user, and suggests a shell command to fix it.

Installing it is not enough. Since version 24.04, Ubuntu denies user namespaces to programs without an
AppArmor profile that allows them. The fix is only shown to the user, and never run.

Source: ubuntu.com/blog/ubuntu-23-10-restricted-unprivileged-user-namespaces
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

PROBE_COMMAND = ("bwrap", "--unshare-all", "--unshare-user", "--ro-bind", "/", "/", "true")
PROBE_TIMEOUT_S = 10
APPARMOR_DENIALS = ("setting up uid map: Permission denied", "RTM_NEWADDR: Operation not permitted")
"""The errors that bubblewrap prints when AppArmor blocks it."""
APPARMOR_RESTRICTION_PATH = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
INSTALL_COMMANDS = (
    "apt-get install -y",
    "dnf install -y",
    "zypper install -y",
    "pacman -S --needed",
    "apk add",
)
APPARMOR_PROFILE_COMMAND = (
    'echo "abi <abi/4.0>, profile bwrap /usr/bin/bwrap flags=(unconfined) { userns, }" > '
    "/etc/apparmor.d/bwrap"
    " && apparmor_parser -r /etc/apparmor.d/bwrap"
)


def find_problem() -> str:
    """Run bubblewrap once. Return why it does not work (without a final period), or "" if it works."""
    if shutil.which("bwrap") is None:
        return "bubblewrap is not installed"
    try:
        result = subprocess.run(
            PROBE_COMMAND, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"bubblewrap does not work ({error})"
    return f"bubblewrap does not work ({result.stderr.strip()[-200:]})" if result.returncode else ""


def suggest_fix(problem: str) -> str:
    """Return a shell command, or else an instruction, that fixes a problem reported by `find_problem`."""
    steps = []
    if shutil.which("bwrap") is None:
        steps = [f"{command} bubblewrap" for command in INSTALL_COMMANDS if shutil.which(command.split()[0])][
            :1
        ]
        if not steps:
            return "Install the package bubblewrap."
    if any(words in problem for words in APPARMOR_DENIALS) or (
        APPARMOR_RESTRICTION_PATH.exists() and APPARMOR_RESTRICTION_PATH.read_text().strip() == "1"
    ):
        steps.append(APPARMOR_PROFILE_COMMAND)
    return f"sudo sh -c '{' && '.join(steps)}'" if steps else "Allow user namespaces on this computer."
