"""Where one cause can be known, that one is said, with what to write."""

from __future__ import annotations

from pathlib import Path

import pytest

from colla.client.causes import cause_of
from colla.client.deploying import plan_deploy
from colla.client.mistakes import LINES, examined
from colla.client.types import FailureReport
from colla.model.errors import CollaError
from colla.model.service import Program, Specification


@pytest.mark.parametrize(
    ("text", "step"),
    [
        ("copies = 1", "replicas = 2"),
        ("raw = true", "`raw` to `protocol`"),
        ("[keeps]\nseats = 2", "`keeps` to `volume`, `keeps.seats` to `volume.replicas`"),
        ("[volume]\nbytes_max = 2", "`volume.bytes_max` to `volume.size`"),
        ("healthcheck.failures_max = 2", "to `healthcheck.retries`"),
        ("healthcheck.retrys = 2", "`healthcheck.retries`"),
        ("protocol = 'udp'", 'protocol = "tcp"'),
        ("healthcheck = '/x'", "healthcheck.path ="),
        ("healthcheck.command = 'x'", 'command = ["…"]'),
        ("[limits]\nmemory = '1G'", "limits.memory_bytes ="),
        ("domain = 'a.org'", "`domains`"),
        ("cpus = 1", "`limits.cpus`"),
        ("[limits]\ncolour = 1", "cpus, memory_bytes, processes."),
        ("name = shop", "quotes"),
        ("", "Rename its first page"),
    ],
)
def test_what_to_write_is_said(tmp_path: Path, text: str, step: str) -> None:
    (tmp_path / "Home.html").write_text("x")
    (tmp_path / "colla.toml").write_text(text)
    with pytest.raises(CollaError) as raised:
        plan_deploy(tmp_path)
    assert step in raised.value.hint


@pytest.mark.parametrize("line", LINES)
def test_every_proposed_line_is_taken(tmp_path: Path, line: str) -> None:
    (tmp_path / "Procfile").write_text("web: true")
    before = plan_deploy(tmp_path)
    (tmp_path / "colla.toml").write_text(line)
    assert plan_deploy(tmp_path) != before


@pytest.mark.parametrize(
    ("head", "ending", "cause"),
    [
        (b"#!/bin/sh\r\n", "./run: No such file", "line ends"),
        (b"#!/opt/bash\n", "/app/run: No such file", "/opt/bash"),
        (b"MZ\0", "./run: Exec format error", "for Windows"),
        (b"echo", "./run: Exec format error", "what runs it"),
        (b"MZ\0", "../in/run: Exec format error", "as before"),
        (b"", "./gone: No such file", "as before"),
    ],
)
def test_the_file_says_why_it_was_not_executed(tmp_path: Path, head: bytes, ending: str, cause: str) -> None:
    (folder := tmp_path / "in").mkdir()
    (folder / "run").write_bytes(head)
    failure = FailureReport("attic", 1, 0.0, f"It could not be started: {ending}", "as before", "")
    assert cause in examined(failure, folder).cause


@pytest.mark.parametrize("env", [{}, {"URL": "x"}])
@pytest.mark.parametrize(
    "lines",
    [
        ("process.env.URL.trim()", "  ^", "", "TypeError: Cannot read properties of undefined"),
        ("    os.getenv('URL').strip()", "AttributeError: 'NoneType' object has no attribute 'strip'"),
    ],
)
def test_a_variable_is_found_in_the_quoted_line(lines: tuple[str, ...], env: dict[str, str]) -> None:
    cause = cause_of("It ended with code 1.", lines, Specification(name="a", environment="process", env=env))
    assert ("--env URL=" in cause.hint) == (not env)


@pytest.mark.parametrize(
    ("line", "of_image", "of_compose"),
    [
        ("mkdir: /srv/x: Permission denied", "USER", "`user`"),
        ("unable to open database file", "--volume /FOLDER", "`volumes`"),
        ("open '/srv/a/b': read-only file system", "--volume /srv/a ", "`volumes`"),
        ("open '/app/a/b': read-only file system", "--volume /app/a ", "`volumes`"),
        ("can't start new thread", "limits.processes", "x-colla: {processes: "),
        ("connection refused", "by a Compose file", "`depends_on`"),
        ("no such host", "--internet", "x-colla: {uses: "),
    ],
)
def test_containers_get_advice_that_they_can_follow(line: str, of_image: str, of_compose: str) -> None:
    for programs, step in (((), of_image), ((Program("web"),), of_compose)):
        specification = Specification(name="a", environment="container", programs=programs)
        assert step in cause_of("It ended with code 1.", [line], specification).hint
