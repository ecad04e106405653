"""The primary is destroyed five times during writes. `benchmarks/deaths.py` does it a hundred times."""

from __future__ import annotations

from pathlib import Path

import power
import pytest
from notes import town_of, writer_dies

from colla.model.service import Keeps

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.timeout(600)]


@pytest.mark.skipif(bool(power.LACKING), reason=power.LACKING)
async def test_nobody_loses_a_sentence(tmp_path: Path) -> None:
    async with town_of(tmp_path, 3) as town:
        await town.offer(Keeps(writes="consistent"))
        for number in range(5):
            assert not (await writer_dies(town, 20, with_seats=number % 2 == 1)).lost_s
