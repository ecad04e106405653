"""Checks whether bubblewrap works for this user, and suggests a shell command to fix it.

Installing it is not enough. Since version 24.04, Ubuntu denies user namespaces to programs without an
AppArmor profile that allows them. The fix is only shown to the user, and never run.

Source: ubuntu.com/blog/ubuntu-23-10-restricted-unprivileged-user-namespaces
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

PROBE = ("bwrap", "--unshare-all", "--unshare-user", "--ro-bind", "/", "/", "true")
PROBE_TIMEOUT_S = 10
MISSING = "bubblewrap is not installed"
FORBIDDEN = ("setting up uid map: Permission denied", "RTM_NEWADDR: Operation not permitted")
"""The errors that bubblewrap prints when AppArmor blocks it."""
RESTRICTION = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
INSTALLS = ("apt-get install -y", "dnf install -y", "zypper install -y", "pacman -S --needed", "apk add")
ALLOW = (
    'echo "abi <abi/4.0>, profile bwrap /usr/bin/bwrap flags=(unconfined) { userns, }" > /etc/apparmor.d/bwrap'
    " && apparmor_parser -r /etc/apparmor.d/bwrap"
)


def problem() -> str:
    """Run bubblewrap once. Return why it does not work (without a final period), or "" if it works."""
    if shutil.which("bwrap") is None:
        return MISSING
    try:
        tried = subprocess.run(PROBE, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"bubblewrap does not work ({error})"
    return f"bubblewrap does not work ({tried.stderr.strip()[-200:]})" if tried.returncode else ""


def cure(why: str) -> str:
    """Return a shell command, or else an instruction, that fixes a problem reported by `find_problem`."""
    steps = []
    if why == MISSING:
        steps = [f"{one} bubblewrap" for one in INSTALLS if shutil.which(one.split()[0])][:1]
        if not steps:
            return "Install the package bubblewrap."
    if any(words in why for words in FORBIDDEN) or (
        RESTRICTION.exists() and RESTRICTION.read_text().strip() == "1"
    ):
        steps.append(ALLOW)
    return f"sudo sh -c '{' && '.join(steps)}'" if steps else "Allow user namespaces on this computer."
