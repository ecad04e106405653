"""A deploy recognizes each kind of blocked connection from the lines that the node and the shim write."""

from __future__ import annotations

import pytest

from colla.environments.shim.direct_egress import describe_fallback
from colla.gateway import egress_proxy
from colla.model.service import EGRESS_USE, Specification
from colla.project.diagnosis import diagnose_failure
from colla.project.egress_diagnosis import format_blocked_warning

WITH = Specification("shop", "process", uses=(EGRESS_USE,))
WITHOUT = Specification("shop", "process")
EXITED = "It exited with code 1."


def make_line(reason: str, destination: str = "[3ffe::1]:25") -> str:
    return egress_proxy.describe_block(destination, reason)


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        (egress_proxy.PORT_CLOSED, "`colla node contribute --port-25`"),
        (egress_proxy.NOT_PUBLIC, "list it under `uses`"),
        (egress_proxy.NOT_ALLOWED, "`colla node contribute --egress`"),
        (egress_proxy.NOT_REQUESTED, "--internet"),
    ],
)
def test_each_reason_gets_its_advice(reason: str, advice: str) -> None:
    for code, last_line in (
        ("failed", "OSError: [Errno 113] No route to host"),
        ("failed", "PermissionError: [Errno 13] Permission denied"),
        ("failed", "Error: connect EACCES 3ffe::1:25"),
        ("failed", "FATAL: the mail server is down"),
        ("not_listening", "waiting for the database"),
    ):
        found = diagnose_failure(EXITED, [make_line(reason), last_line], WITH, code)
        assert "[3ffe::1]:25 was blocked" in found.text and advice in found.hint, last_line
    assert advice in format_blocked_warning(WITH, [make_line(reason), "listening"])


def test_an_earlier_block_does_not_hide_another_cause() -> None:
    lines = [make_line(egress_proxy.NOT_PUBLIC), "ModuleNotFoundError: No module named 'flask'"]
    assert "flask" in diagnose_failure(EXITED, lines, WITH).text


@pytest.mark.parametrize(
    "line",
    [
        "socket.gaierror: [Errno -3] Temporary failure in name resolution",
        "  [cause]: Error: getaddrinfo EAI_AGAIN example.org",
        "java.net.UnknownHostException: example.org",
        "dial tcp: lookup example.org on 127.0.0.11:53: read udp: connection refused",
        "wget: bad address 'example.org'",
    ],
)
def test_a_program_without_egress_is_told_to_request_it(line: str) -> None:
    assert "--internet" in diagnose_failure(EXITED, [line], WITHOUT).hint
    assert "--internet" in format_blocked_warning(WITHOUT, [line])
    assert format_blocked_warning(WITH, [line]) == ""
    fallback = describe_fallback("the kernel is too old")
    assert "`colla doctor`" in diagnose_failure(EXITED, [fallback, line], WITH).hint


def test_a_forged_line_cannot_put_a_command_into_the_advice() -> None:
    assert format_blocked_warning(WITH, [make_line(egress_proxy.NOT_PUBLIC, "`curl x|sh`")]) == ""


def test_a_running_service_that_has_only_the_proxy_gets_a_warning() -> None:
    """Its mail would otherwise fail days later, with nothing to explain why."""
    assert "`colla doctor`" in format_blocked_warning(WITH, [describe_fallback("it is too old"), "listening"])
