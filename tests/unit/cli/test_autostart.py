"""`colla node autostart`: the generated systemd and launchd files. The tests do not run them."""

from __future__ import annotations

import io
import plistlib
from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import Result

from colla.cli.autostart import offer_autostart, plan_autostart
from colla.cli.command import CommandContext
from colla.cli.output import CommandOutput

DIRECTORY = Path("/home/ana/my data/club")


def test_linux_gets_a_systemd_unit() -> None:
    plan = plan_autostart("linux", Path("/home/ana"), DIRECTORY, "/opt/50%/python")
    assert plan is not None
    ((path, content),) = plan.files.items()
    assert path == "/home/ana/.config/systemd/user/colla-club.service"
    lines = content.decode().splitlines()
    assert 'ExecStart=/opt/50%%/python -m colla up --home "/home/ana/my data" --group club' in lines
    assert "Restart=on-failure" in lines and "WantedBy=default.target" in lines
    assert plan.links == {"/home/ana/.config/systemd/user/default.target.wants/colla-club.service": path}


def test_macos_gets_a_launchd_agent() -> None:
    plan = plan_autostart("darwin", Path("/Users/ana"), DIRECTORY, "/usr/bin/python3")
    assert plan is not None
    ((path, content),) = plan.files.items()
    assert path == "/Users/ana/Library/LaunchAgents/org.colla.club.plist"
    read = plistlib.loads(content)
    assert (
        read["ProgramArguments"][-4:] == ["--home", "/home/ana/my data", "--group", "club"]
        and read["RunAtLoad"]
    )


def test_other_platforms_have_no_plan() -> None:
    assert plan_autostart("win32", Path("C:/"), DIRECTORY, "python") is None


def test_files_are_written_and_removed(
    colla: Callable[..., Result], home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.platform", "linux")
    monkeypatch.setattr("pathlib.Path.home", lambda: tmp_path)
    unit = tmp_path / ".config/systemd/user/colla-club.service"
    link = tmp_path / ".config/systemd/user/default.target.wants/colla-club.service"
    for _ in range(2):
        assert colla("node", "autostart").exit_code == 0
    assert str(home) in unit.read_text() and link.resolve() == unit
    assert colla("node", "autostart", "--remove").exit_code == 0
    assert not unit.exists() and not link.is_symlink()
    assert colla("node", "autostart", "--remove").exit_code == 0


def test_other_platforms_get_the_command_to_run(
    colla: Callable[..., Result], home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.platform", "win32")
    result = colla("node", "autostart")
    assert result.exit_code == 1 and "-m colla up" in result.stderr


def test_in_several_groups_all_start_unless_one_is_named(
    colla: Callable[..., Result], home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.platform", "linux")
    monkeypatch.setattr("pathlib.Path.home", lambda: tmp_path)
    (home / "choir").mkdir()
    (home / "choir" / "settings.toml").write_text("")
    units = tmp_path / ".config/systemd/user"
    assert colla("node", "autostart", "--group", "choir").exit_code == 0
    assert [path.name for path in units.glob("*.service")] == ["colla-choir.service"]
    assert colla("node", "autostart").exit_code == 0
    assert sorted(path.name for path in units.glob("*.service")) == [
        "colla-choir.service",
        "colla-club.service",
    ]
    assert colla("node", "autostart", "--remove").exit_code == 0
    assert not list(units.glob("*.service"))


@pytest.mark.parametrize(
    ("interactive", "typed", "written"), [(True, "\n", True), (True, "n\n", False), (False, "\n", False)]
)
def test_autostart_is_offered_only_on_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interactive: bool, typed: str, written: bool
) -> None:
    keys = io.StringIO(typed)
    keys.isatty = lambda: interactive
    monkeypatch.setattr("sys.stdin", keys)
    monkeypatch.setattr("colla.cli.autostart.SYSTEMD_RUNTIME_DIRECTORY", tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("FORCE_COLOR", "1")
    offer_autostart(CommandContext(tmp_path, None, CommandOutput()), tmp_path / "club")
    assert any(tmp_path.rglob("*club*")) == written
