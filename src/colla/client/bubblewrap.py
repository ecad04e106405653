"""Whether bubblewrap works for this user, and the one line that makes it work.

Being installed is not enough: Ubuntu since 24.04 lets no program have a user namespace without an AppArmor profile that says so
(ubuntu.com/blog/ubuntu-23-10-restricted-unprivileged-user-namespaces). The line is shown, never run.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

PROBE = ("bwrap", "--unshare-all", "--unshare-user", "--ro-bind", "/", "/", "true")
PROBE_TIMEOUT_S = 10
MISSING = "bubblewrap is not installed"
FORBIDDEN = ("setting up uid map: Permission denied", "RTM_NEWADDR: Operation not permitted")
"""What bubblewrap says where AppArmor stops it."""
RESTRICTION = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
INSTALLS = ("apt-get install -y", "dnf install -y", "zypper install -y", "pacman -S --needed", "apk add")
ALLOW = (
    'echo "abi <abi/4.0>, profile bwrap /usr/bin/bwrap flags=(unconfined) { userns, }" > /etc/apparmor.d/bwrap'
    " && apparmor_parser -r /etc/apparmor.d/bwrap"
)


def problem() -> str:
    """Why it does not work, as a sentence without its end; empty where it does."""
    if shutil.which("bwrap") is None:
        return MISSING
    try:
        tried = subprocess.run(PROBE, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"bubblewrap does not work ({error})"
    return f"bubblewrap does not work ({tried.stderr.strip()[-200:]})" if tried.returncode else ""


def cure(why: str) -> str:
    """What to do about that `problem`: a line for the shell, where one is known."""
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
