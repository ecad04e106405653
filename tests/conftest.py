"""What all tests share: markers, options, Hypothesis' profiles, and what a run must not leave out.

- `quick` tests answer within a minute whether a change broke something obvious (tests/support/quick.py says which).
- `thorough` tests are left to `make thorough` by a plain `make test` (tests/support/thorough.py says which).
- `slow` tests run with `--run-long` only.
- `partition` tests cut real processes from each other in network namespaces. They are skipped, with the reason,
  where namespaces do not work. With `COLLA_REQUIRE_PARTITION=1` (as `.ci/run` sets it where they do work) the run
  fails if one of them was skipped, or if none ran; only being slow, or a `skipif` that names what else it lacks, excuses one.
- `nat` tests are partition tests that need a router as well. Where namespaces work but routers do not (no iptables),
  they are skipped without turning the run red.
- `cluster` tests and documents start real nodes. Under pytest-xdist they run in two rows beside each other; all that take
  the usual ports or the container engine stand in the same one.
"""

from __future__ import annotations

import asyncio
import gc
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Generator
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import pytest_timeout
from hypothesis import settings
from patience import LOOK_S_MAX, Patience
from quick import Counting, has_quick, is_quick
from thorough import is_thorough

MARKERS = (
    "cluster: starts real nodes",
    "partition: cuts real processes from each other in network namespaces; is a cluster test too",
    "nat: needs a router in a network namespace; is a partition test too",
    "quick: one of those that answer within a minute; given by tests/support/quick.py",
    "thorough: left out by a plain `make test`, run by `make thorough`; given by tests/support/thorough.py",
    "slow: takes minutes; runs with --run-long",
)
APART = tuple(
    f"tests/cluster/test_{name}.py"
    for name in (
        *("partition", "nat", "homes", "deaths", "survival", "membership", "changed_member"),
        *("communication", "damage", "files", "shares", "who_asks"),
    )
)
"""Their nodes live in network namespaces, or on ports that the system chooses: they go on beside the other tests that start nodes."""
ONE_AFTER_ANOTHER = ("tests/cluster/", "tests/house/test_documentation.py", "tests/house/test_reference.py")
"""Where tests may start real nodes (they carry the marker `cluster`)."""
PROBE_TIMEOUT_S = 10
# A pair of linked interfaces in a network namespace of one's own is what every partition test is made of.
NAMESPACE_PROBE = ("unshare", "-Urn", "ip", "link", "add", "type", "veth")

# No node that a test starts asks the router of who runs the tests for a port.
os.environ["COLLA_ROUTER"] = "off"

settings.register_profile("people", deadline=None)
settings.register_profile("ci", deadline=None, derandomize=True, print_blob=True)
settings.load_profile("ci" if os.environ.get("CI") else "people")

# Invitations are the same whether or not somebody has made a bundle in this checkout.
os.environ["COLLA_BUNDLE"] = ""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--run-long", action="store_true", help="run the tests marked slow as well")
    parser.addoption(
        "--count", action="store_true", help="write down which tests take long: they are not quick"
    )


def pytest_configure(config: pytest.Config) -> None:
    for marker in MARKERS:
        config.addinivalue_line("markers", marker)
    if os.environ.get("COLLA_REQUIRE_PARTITION") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(PartitionWatch(config.getoption("lf", False)), "partition-watch")
    if config.getoption("--count"):
        config.pluginmanager.register(Counting(), "counting")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Reading all tests takes as long as running the quick ones."""
    path = collection_path.relative_to(config.rootpath).as_posix()
    return True if config.getoption("markexpr") == "quick" and not has_quick(path) else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if is_quick(item.nodeid):
            item.add_marker(pytest.mark.quick)
        if is_thorough(item):
            item.add_marker(pytest.mark.thorough)
        if item.get_closest_marker("slow") and not config.getoption("--run-long"):
            item.add_marker(pytest.mark.skip(reason="slow: run it with --run-long"))
        partition = item.get_closest_marker("partition")
        if partition and (why := why_no_namespaces()):
            item.add_marker(pytest.mark.skip(reason=f"no network namespaces here: {why}"))
        elif item.get_closest_marker("nat") and (why := why_no_routers()):
            item.add_marker(pytest.mark.skip(reason=f"no routers in network namespaces here: {why}"))


def pytest_collection_finish() -> None:
    """Thousands of tests and all that they import stay to the end: the collector need not look through them again and again."""
    gc.collect()
    gc.freeze()


def pytest_timeout_set_timer(item: pytest.Item, settings: pytest_timeout.Settings) -> bool:
    """A test's limit is there for what hangs: it has patience with a busy computer, and tells where all tasks wait."""
    patience = Patience(settings.timeout)

    def look(signum: int, frame: FrameType | None) -> None:
        if (left_s := patience.left_s()) > 0:
            signal.setitimer(signal.ITIMER_REAL, min(left_s, LOOK_S_MAX))
            return
        if asyncio._get_running_loop() is not None:
            for task in asyncio.all_tasks():
                task.print_stack(file=sys.stderr)
        pytest_timeout.timeout_sigalrm(item, settings)

    def cancel() -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)

    item.cancel_timeout = cancel  # type: ignore[attr-defined]
    signal.signal(signal.SIGALRM, look)
    signal.setitimer(signal.ITIMER_REAL, LOOK_S_MAX)
    return True


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Two processes for all tests that start nodes, and one process per file for the others.

    xdist's own groups do not work with pytest 9.2, whose items no longer take the name that xdist gives them.
    """
    from xdist.scheduler import LoadScopeScheduling

    class Scheduling(LoadScopeScheduling):  # type: ignore[misc]
        def _split_scope(self, nodeid: str) -> str:
            if nodeid.startswith(APART):
                return "apart"
            return "nodes" if nodeid.startswith(ONE_AFTER_ANOTHER) else nodeid.partition("::")[0]

        def _assign_work_unit(self, node: Any) -> None:
            for longest in ("apart", "nodes"):
                if longest in self.workqueue:
                    self.workqueue.move_to_end(longest, last=False)
            super()._assign_work_unit(node)

    return Scheduling(config, log)


@cache
def why_no_namespaces() -> str:
    """Why partition tests cannot run here, or "" if they can."""
    for program in ("unshare", "ip"):
        if shutil.which(program) is None:
            return f"`{program}` is not installed (apt install util-linux iproute2)"
    probe = subprocess.run(NAMESPACE_PROBE, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S)
    if probe.returncode == 0:
        return ""
    return f"`{' '.join(NAMESPACE_PROBE)}` failed: {(probe.stderr or probe.stdout).strip()}"


@cache
def why_no_routers() -> str:
    """Why `nat` tests cannot run where namespaces work, or "" if they can."""
    from namespaces import IPTABLES, nat_program

    if nat_program():
        return ""
    return f"neither of {', '.join(IPTABLES)} can translate addresses (apt install iptables)"


class PartitionWatch:
    """Turns a run red whose partition tests were left out. Lives where the reports arrive, in the first process."""

    def __init__(self, second_try: bool) -> None:
        self.second_try = second_try
        """Only what failed is run: there need be no partition test among it."""
        self.ran = 0
        self.skipped: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if "partition" not in report.keywords:
            return
        if report.when == "call" and not report.skipped:
            self.ran += 1
        elif report.skipped and not ("nat" in report.keywords and why_no_routers()):
            reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
            lacks_a_program = report.when == "setup" and "skipif" in report.keywords
            if not lacks_a_program and not reason.endswith("slow: run it with --run-long"):
                self.skipped.append(f"{report.nodeid}: {reason}")

    @property
    def complaint(self) -> str:
        """What is wrong with this run, or ""."""
        if self.skipped:
            return "network namespaces work here, but partition tests were skipped:\n  " + "\n  ".join(
                self.skipped
            )
        return (
            "" if self.ran or self.second_try else "network namespaces work here, but no partition test ran"
        )

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.complaint and session.exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # So it stands below the list of skips, where people look.
    def pytest_terminal_summary(
        self, terminalreporter: pytest.TerminalReporter
    ) -> Generator[None, None, None]:
        outcome = yield
        if self.complaint:
            terminalreporter.section("partition tests left out", red=True)
            terminalreporter.line(self.complaint)
        return outcome
