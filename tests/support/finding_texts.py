"""Shows findings as the CLI does, for tests that check what a user reads."""

from __future__ import annotations

from collections.abc import Iterable

from colla.model.findings import Finding


def join_findings(findings: Iterable[Finding], code: str = "") -> str:
    """Return the texts, hints and commands of all findings, or of those with this `code`."""
    return " ".join(str(finding) for finding in findings if code in ("", finding.code))
