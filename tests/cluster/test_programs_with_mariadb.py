"""Four third-party programs in one group survive each node's failure, with every acknowledged write."""

from __future__ import annotations

from pathlib import Path

import pytest
from program_failovers import assert_programs_come_back
from third_party_programs import Isso, JupyterLab, Verdaccio, WordPressWithMariadb

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.nightly, pytest.mark.timeout(1500)]


async def test_programs_come_back(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    report = await assert_programs_come_back(tmp_path, (WordPressWithMariadb, Verdaccio, JupyterLab, Isso))
    with capsys.disabled():
        print(f"\n{report}")
