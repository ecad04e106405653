"""The error of a deploy whose release command has failed."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
from api_samples import Samples

from colla.api.release_phase import ReleasePhaseInfo
from colla.model.errors import CollaError
from colla.project.release_phase import wait_for_release


async def test_hint_names_the_cause_that_its_advice_refers_to() -> None:
    samples = Samples()
    client = AsyncMock()
    line = samples.line("vps", "[release] sqlite3.OperationalError: no such table: orders")
    client.get_service.return_value = samples.service("shop")
    client.get_release_phase.return_value = ReleasePhaseInfo(7, "failed", 2, "vps", lines=(line,))
    with pytest.raises(CollaError) as failure:
        await wait_for_release(client, AsyncMock(release=7))
    assert failure.value.hint.startswith("A table is missing from the service's database. Make the release")
