"""When the cause of a failure is identifiable, the error names it and suggests a fix."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from colla.api.services import NodePlacementInfo, ReplicaFailureInfo
from colla.environments.protocol import ReplicaExit
from colla.model.errors import CollaError
from colla.model.service import EGRESS_USE, ContainerSpec, Specification, VolumeSpec
from colla.model.text import ELSEWHERE
from colla.node.replicas.failures import classify_exit
from colla.project.deploy_plan import plan_deploy
from colla.project.diagnosis import diagnose_failure, no_capacity_error
from colla.project.file_diagnosis import EXAMPLE_LINES, refine_exec_failure


@pytest.mark.parametrize(
    ("text", "step"),
    [
        ("copies = 1", "replicas = 2"),
        ("healthcheck.retrys = 2", "`healthcheck.retries`"),
        ("protocol = 'udp'", 'protocol = "tcp"'),
        ("healthcheck = '/x'", "healthcheck.path ="),
        ("healthcheck.command = 'x'", 'command = ["…"]'),
        ("[limits]\nmemory = '1G'", "limits.memory_bytes ="),
        ("domain = 'a.org'", "`domains`"),
        ("cpus = 1", "`limits.cpus`"),
        ("[limits]\ncolour = 1", "cpus, memory_bytes, processes."),
        ("name = shop", "quotes"),
        ("", "Rename the start page"),
    ],
)
def test_hint_shows_the_correct_setting(tmp_path: Path, text: str, step: str) -> None:
    (tmp_path / "Home.html").write_text("x")
    (tmp_path / "colla.toml").write_text(text)
    with pytest.raises(CollaError) as raised:
        plan_deploy(tmp_path)
    assert step in raised.value.hint


@pytest.mark.parametrize("line", EXAMPLE_LINES)
def test_every_suggested_line_is_accepted(tmp_path: Path, line: str) -> None:
    (tmp_path / "Procfile").write_text("web: true")
    before = plan_deploy(tmp_path)
    (tmp_path / "colla.toml").write_text(line)
    assert plan_deploy(tmp_path) != before


@pytest.mark.parametrize(
    ("head", "ending", "cause"),
    [
        (b"#!/bin/sh\r\n", "./run: No such file", "line endings"),
        (b"#!/opt/bash\n", "/app/run: No such file", "/opt/bash"),
        (b"MZ\0", "./run: Exec format error", "for Windows"),
        (b"echo", "./run: Exec format error", "names its interpreter"),
        (b"MZ\0", "../in/run: Exec format error", "as before"),
        (b"", "./gone: No such file", "as before"),
    ],
)
def test_exec_failure_is_diagnosed_from_the_file(
    tmp_path: Path, head: bytes, ending: str, cause: str
) -> None:
    (directory := tmp_path / "in").mkdir()
    (directory / "run").write_bytes(head)
    failure = ReplicaFailureInfo("attic", 1, 0.0, f"Any words {ending}", "as before", "", code="exec_failed")
    assert cause in refine_exec_failure(failure, directory).cause


@pytest.mark.parametrize("env", [{}, {"URL": "x"}])
@pytest.mark.parametrize(
    "lines",
    [
        ("process.env.URL.trim()", "  ^", "", "TypeError: Cannot read properties of undefined"),
        ("    os.getenv('URL').strip()", "AttributeError: 'NoneType' object has no attribute 'strip'"),
    ],
)
def test_a_variable_is_found_in_the_quoted_line(lines: tuple[str, ...], env: dict[str, str]) -> None:
    cause = diagnose_failure(
        "It exited with code 1.", lines, Specification(name="a", environment="process", env=env)
    )
    assert ("--env URL=" in cause.hint) == (not env)


@pytest.mark.parametrize(
    ("line", "is_unset"),
    [('The database encoding has accordingly been set to "UTF8".', False), ("Please set UTF8.", True)],
)
def test_a_value_is_not_mistaken_for_a_variable(line: str, is_unset: bool) -> None:
    cause = diagnose_failure("It exited with code 1.", [line], Specification("a", "process"))
    assert ("--env UTF8=" in cause.hint) == is_unset


@pytest.mark.parametrize(
    ("line", "of_image", "of_compose"),
    [
        ("mkdir: /srv/x: Permission denied", "USER", "`user`"),
        ("unable to open database file", "--volume /DIRECTORY", "`volumes`"),
        ("open '/srv/a/b': read-only file system", "--volume /srv/a ", "`volumes`"),
        ("open '/app/a/b': read-only file system", "--volume /app/a ", "`volumes`"),
        ("can't start new thread", "limits.processes", "x-colla: {processes: "),
        ("connection refused", "with a Compose file", "`depends_on`"),
        ("no such host", "--internet", "x-colla: {uses: "),
    ],
)
def test_containers_get_advice_that_they_can_follow(line: str, of_image: str, of_compose: str) -> None:
    for programs, step in (((), of_image), ((ContainerSpec("web"),), of_compose)):
        specification = Specification(name="a", environment="container", containers=programs)
        assert step in diagnose_failure("It exited with code 1.", [line], specification).hint


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("sqlite3.OperationalError: unable to open database file", "--volume DIRECTORY."),
        ("OSError: [Errno 30] Read-only file system: '/etc/x/a'", "/etc/x cannot be a volume"),
        ("OSError: [Errno 30] Read-only file system: '/state.db'", "write to $COLLA_DATA, which is /app"),
        ("mkdir: cannot create directory \u2018/var\u2019: Read-only file system", "--volume /var "),
        ("open /var/lib/x/a: read-only file system", "--volume /var/lib/x "),
        ("no such table: users", "create it before it is used."),
        ("no such host", "It has Internet access"),
        ("API_KEY is required", "already has API_KEY"),
    ],
)
def test_advice_does_not_repeat_what_the_service_has(line: str, expected: str) -> None:
    specification = Specification(
        "a", "process", env={"API_KEY": "1"}, uses=(EGRESS_USE,), volume=VolumeSpec(("/app",))
    )
    hint = diagnose_failure("It exited with code 1.", [line], specification).hint
    assert expected in hint
    assert not any(flag in hint for flag in ("--volume . ", "--internet", "--env API_KEY"))


@pytest.mark.parametrize(
    ("ending", "cause"),
    [
        ({"reason": "out_of_memory"}, "memory limit"),
        ({"reason": "killed", "signal": 9, "cause": "scratch_full"}, "without a volume"),
        ({"reason": "killed", "signal": 4}, "another CPU"),
        ({"reason": "killed", "signal": 9}, "was killed"),
        ({"reason": "exited", "code": 139}, "native code"),
        ({"reason": "exited", "code": 0}, "must keep running"),
        ({"reason": "exited", "code": 9}, "no output"),
        ({"reason": "never_listened"}, "health check"),
        ({"reason": "never_listened", "cause": "not_listening"}, "did not open a port"),
        ({"reason": "never_listened", "cause": "not_http"}, "plain HTTP"),
        ({"reason": "not_started", "cause": "exec_failed"}, "./run is not executable"),
        ({"reason": "not_started", "cause": "environment_failed"}, "could not run"),
    ],
)
def test_an_exit_is_diagnosed_whatever_its_summary_says(ending: dict[str, Any], cause: str) -> None:
    code = classify_exit(ReplicaExit(**ending), "process")
    summary = "other words ./run: Permission denied" if code == "exec_failed" else "other words"
    assert cause in diagnose_failure(summary, (), Specification("a", "process"), code).text


@pytest.mark.parametrize(
    ("code", "needed", "step"),
    [
        ("no_memory", "64", f"--memory +64MiB`{ELSEWHERE}on attic"),
        ("replicas_max", "3", f"--replicas-max 3`{ELSEWHERE}on attic"),
        ("label_missing", "a=b; reboot", f"--label 'a=b; reboot'`{ELSEWHERE}on attic"),
        ("paused", "", f"colla node resume`{ELSEWHERE}on attic"),
        ("own_only", "", "Ask the owner"),
    ],
)
def test_a_refusal_gets_its_advice_whatever_its_reason_says(code: str, needed: str, step: str) -> None:
    refusal = NodePlacementInfo("attic", "refused", "other words", 0.0, code, needed)
    assert step in no_capacity_error(Specification("a", "process"), [refusal]).hint


def test_only_the_refusal_of_the_local_node_is_a_detail() -> None:
    refusals = [
        NodePlacementInfo("attic", "refused", "", 0.0, "paused"),
        NodePlacementInfo("loft", "refused", "", 0.0, "no_egress"),
    ]
    (detail,) = no_capacity_error(Specification("a", "process"), refusals, "loft").details
    assert (detail.name, detail.description) == ("no_egress", "process")


def test_a_program_that_its_node_never_started_is_not_blamed() -> None:
    reason = "Its packages could not be installed."
    specification = Specification("a", "process")
    assert "colla doctor" in diagnose_failure(reason, [], specification, "environment_failed").hint
    assert "colla doctor" not in diagnose_failure("It exited with code 3.", [], specification).hint
