"""If a service writes outside any volume, its owner is shown the setting to add."""

from __future__ import annotations

import shutil

import pytest
from computers import deploy, eventually
from notes import town_of


@pytest.mark.nightly
@pytest.mark.skipif(not shutil.which("bwrap"), reason="bubblewrap is not installed")
async def test_the_owner_is_told_the_line_to_add_until_the_next_deploy(tmp_path):
    (folder := tmp_path / "diary").mkdir()
    async with town_of(tmp_path, 1) as town:
        (computer,) = town.living

        async def offer(first: str) -> None:
            (folder / "run").write_text(f"{first}; exec python3 -m http.server $PORT")
            await deploy(computer, folder, "diary", 1, environment="process", command=("sh", "run"))

        async def warned(wanted: bool) -> bool:
            status = await computer.ask(lambda client: client.status())
            return any('data = "~/.diary"' in warning for warning in status.warnings) == wanted

        await offer("mkdir ~/.diary; date > ~/.diary/today")
        await eventually(lambda: warned(True), "the owner is warned")
        await offer("true")
        await eventually(lambda: warned(False), "the warning is gone")
