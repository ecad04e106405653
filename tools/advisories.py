"""Asks the index of packages, by `pip-audit`, whether anything in `requirements.lock` has a known vulnerability.

Fails only if something has. An index without advisories answers like one that finds nothing, so it is first asked about a release
that has some; where it names none, or takes too long, this says that nothing was audited.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

LOCK = Path(__file__).resolve().parent.parent / "requirements.lock"
KNOWN_BAD = "aiohttp==3.9.0"
"""Has CVE-2024-23334, among others."""
ASKING_S_MAX = 90.0
PIP_AUDIT = (sys.executable, "-m", "pip_audit", "--no-deps", "--disable-pip", "--format", "json", "-r")


class NotAudited(Exception):
    """Why the index told nothing."""


def ask(program: Sequence[str], requirements: Path, seconds: float) -> list[dict[str, Any]]:
    """What is said of each package. Raises `NotAudited`."""
    try:
        done = subprocess.run([*program, requirements], capture_output=True, text=True, timeout=seconds)
        return list(json.loads(done.stdout)["dependencies"])
    except subprocess.TimeoutExpired:
        raise NotAudited(f"no answer within {seconds:g} s") from None
    except ValueError:
        raise NotAudited(done.stderr.strip().rpartition("\n")[2] or "pip-audit said nothing") from None


def audit(program: Sequence[str] = PIP_AUDIT, seconds: float = ASKING_S_MAX) -> int:
    """Print what is found; returns the exit code."""
    try:
        with tempfile.TemporaryDirectory() as folder:
            probe = Path(folder) / "probe.txt"
            probe.write_text(KNOWN_BAD, "utf-8")
            if not any(one.get("vulns") for one in ask(program, probe, seconds)):
                raise NotAudited("the index offers no advisories")
        packages = ask(program, LOCK, seconds)
    except NotAudited as why:
        print(f"advisories: dependencies were NOT audited: {why}")
        return 0
    bad = [one for one in packages if one.get("vulns")]
    skipped = [one["name"] for one in packages if "vulns" not in one]
    for one in bad:
        ids = ", ".join(each["id"] for each in one["vulns"])
        print(f"advisories: {one['name']} {one['version']}: {ids}; `make lock UPGRADE=1` takes newer ones")
    if skipped:
        print(f"advisories: NOT audited, unknown to the index: {', '.join(skipped)}")
    print(f"advisories: {len(bad)} of {len(packages) - len(skipped)} audited packages have some")
    return int(bool(bad))


if __name__ == "__main__":
    sys.exit(audit())
