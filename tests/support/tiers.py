"""The three test tiers.

- `standard` tests have no tier marker. `make test` runs them in under ten minutes.
- `extended` tests repeat a scenario with another seed, election method or environment, wait for real clocks,
  or search randomly. `make test-extended` runs them. CI runs both tiers for every change.
- `nightly` tests take minutes or need large third-party programs. `make test-nightly` runs them.
"""

from __future__ import annotations

import pytest

TIERS = ("standard", "extended", "nightly")


def tier_of(item: pytest.Item) -> str:
    """Return the one tier that a test belongs to.

    A marker on the test or its parameters overrides a marker on the module. If both markers are on the same
    level, `nightly` wins.
    """
    for node in reversed(item.listchain()):
        names = {marker.name for marker in node.own_markers}
        for tier in ("nightly", "extended"):
            if tier in names:
                return tier
    return "standard"
