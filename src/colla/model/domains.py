"""The canonical form of a domain name, which is the form in which a gateway sees it in a Host header."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from colla.model.errors import CollaError

DOMAINS_MAX: Final = 128
"""The most domains that one service may have."""
DOMAIN_CHARACTERS_MAX: Final = 253
_LABEL: Final = re.compile(r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?")
_IDNA_DEVIATIONS: Final = re.compile("[ßẞς\u200c\u200d]")
"""The characters that Python's IDNA 2003 encodes differently from browsers (UTS 46, section 4)."""


def canonicalize_domain(text: str) -> str | None:
    """Return a domain in lowercase ASCII (IDNA) without a trailing dot, or None if it is not valid."""
    if len(text) > DOMAIN_CHARACTERS_MAX + 1 or _IDNA_DEVIATIONS.search(text):
        return None
    try:
        domain = text.encode("idna").decode().lower().removesuffix(".")
    except UnicodeError:
        return None
    labels = domain.split(".")
    is_valid = len(labels) > 1 and len(domain) <= DOMAIN_CHARACTERS_MAX and all(map(_LABEL.fullmatch, labels))
    return domain if is_valid else None


def list_valid_domains(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Return the distinct canonical forms of a stored specification's domains, skipping invalid ones."""
    return tuple(dict.fromkeys(filter(None, map(canonicalize_domain, texts[:DOMAINS_MAX]))))


def check_domains(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the distinct canonical forms of the domains that a user gave.

    Raises:
        CollaError: `bad_domain`.
    """
    found: dict[str, None] = {}
    for text in texts:
        if (domain := canonicalize_domain(text)) is None:
            hint = "Write it like blog.example.org, without a scheme, port or wildcard, or in its xn-- form."
            raise CollaError("bad_domain", f"{text!r} is not a valid domain.", hint)
        found[domain] = None
    if len(found) > DOMAINS_MAX:
        raise CollaError("bad_domain", f"A service can have at most {DOMAINS_MAX} domains.", "List fewer.")
    return tuple(found)
