"""Shared pytest configuration: markers, tiers, Hypothesis profiles, timeouts and scheduling.

Every test belongs to one tier (see tests/support/tiers.py).

- `cluster` tests start real nodes. Under pytest-xdist they use two workers. All tests that need the default
  ports or the container engine run one after another on the same worker.
- `partition` tests separate real processes with network namespaces, and are skipped where namespaces do not
  work. With `COLLA_REQUIRE_PARTITION=1` the run fails if none of them ran, or if one was skipped for any
  reason other than its tier or a `skipif` for a missing program.
- `nat` tests are partition tests that also need iptables. Skipping them does not fail such a run.
"""

import asyncio
import gc
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import pytest_timeout
from hypothesis import settings
from hypothesis.internal.conjecture import providers
from support.loop_exceptions import fail_on_loop_exceptions
from support.nightly import PARTS, PERMITTED_SKIPS, part_of
from support.tiers import TIERS, may_have_standard_tests, tier_of
from support.waiting import POLL_S_MAX, LoadAwareDeadline

MARKERS = (
    "cluster: starts real nodes",
    "partition: separates real processes with network namespaces; implies cluster",
    "nat: needs a NAT router in a network namespace; implies partition",
    "standard: runs in `make test`, although the other tests in its directory do not",
    "extended: runs in `make test-extended` and .ci/run, but not in `make test`",
    "nightly: runs in `make test-nightly` and .ci/nightly only",
    "guarantee(quote): checks this statement of the guarantees or of the threat model in docs/",
)
PARALLEL_CLUSTER_FILES = tuple(
    f"tests/cluster/test_{name}.py"
    for name in (
        *("partition", "nat", "port_mapping", "survival", "membership", "byzantine_member"),
        *("messaging", "corruption", "objects", "resource_shares", "caller_identity", "https"),
    )
)
"""These files use network namespaces or ephemeral ports, so they can run beside other cluster tests."""
SERIAL_PATHS = (
    "tests/cluster/",
    "tests/conventions/test_documentation.py",
    "tests/conventions/test_reference.py",
)
"""The paths whose tests may start real nodes. Those tests carry the `cluster` marker."""
NIGHTLY_SKIP_REASON = "nightly test: run it with --tier nightly or --tier all"
PROBE_TIMEOUT_S = 10
# Every partition test needs to create a veth pair in a private network namespace.
NAMESPACE_PROBE = ("unshare", "-Urn", "ip", "link", "add", "type", "veth")

# Nodes started by tests must not request port mappings from the developer's router.
os.environ["COLLA_PORT_MAPPING"] = "off"
# Nor may they contact the real public relays, even if a test turns port mapping on.
os.environ["COLLA_DEFAULT_RELAYS"] = ""
# Nor may they become services that start with the developer's computer.
os.environ["COLLA_AUTOSTART"] = "off"
# They behave the same whether or not that computer has a battery.
os.environ["COLLA_USUALLY_ON"] = "yes"

# A shell starts a background job with SIGINT ignored, which the commands that tests interrupt would inherit.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

settings.register_profile("local", deadline=None)
settings.register_profile("ci", deadline=None, derandomize=True, print_blob=True)
settings.load_profile("ci" if os.environ.get("CI") else "local")
# Hypothesis mixes the literals of all imported modules into its examples, and has no setting against that.
# The examples of a seeded test would then change with any edit, and with the tests that ran before it.
providers._get_local_constants = lambda: providers._local_constants

# Invites must not depend on whether `make bundle` has been run in this checkout.
os.environ["COLLA_BUNDLE"] = ""
# Commands print other links in an SSH session, in which a developer may well run the tests.
os.environ.pop("SSH_CONNECTION", None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=(*TIERS, "all"),
        help="run only the tests of this tier (default: run standard and extended tests, skip nightly tests)",
    )
    parser.addoption(
        "--part", choices=PARTS, help="run only this part of the nightly tier, and fail on unexpected skips"
    )
    parser.addoption("--fail-on-skip", action="store_true", help="fail on unexpected skips, as --part does")


def pytest_configure(config: pytest.Config) -> None:
    for marker in MARKERS:
        config.addinivalue_line("markers", marker)
    fail_on_loop_exceptions(config)
    # The requirement is for this run as a whole, not for its workers or for a pytest that a test starts.
    if os.environ.pop("COLLA_REQUIRE_PARTITION", ""):
        config.pluginmanager.register(PartitionSkipCheck(), "partition-skips")
    fails_on_skip = config.getoption("--part") or config.getoption("--fail-on-skip")
    if fails_on_skip and not hasattr(config, "workerinput"):
        config.pluginmanager.register(UnexpectedSkipCheck(), "unexpected-skips")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files that have no test of the chosen part or tier, because every worker imports them."""
    if collection_path.suffix != ".py":
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    if part := config.getoption("--part"):
        return part_of(path) != part or None
    if config.getoption("--tier") == "standard":
        return not may_have_standard_tests(config.rootpath, path) or None
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tier = "nightly" if config.getoption("--part") else config.getoption("--tier")
    if tier in TIERS:
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != tier])
        items[:] = [item for item in items if tier_of(item) == tier]
    for item in items:
        if tier is None and tier_of(item) == "nightly":
            item.add_marker(pytest.mark.skip(reason=NIGHTLY_SKIP_REASON))
        partition = item.get_closest_marker("partition")
        if partition and (why := why_no_namespaces()):
            item.add_marker(pytest.mark.skip(reason=f"no network namespaces here: {why}"))
        elif item.get_closest_marker("nat") and (why := why_no_routers()):
            item.add_marker(pytest.mark.skip(reason=f"no routers in network namespaces here: {why}"))


def pytest_collection_finish() -> None:
    """Collect garbage rarely, and never among the tests and their imports, which live until the end."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)  # The simulator sets the same, so test order makes no difference.


def pytest_timeout_set_timer(item: pytest.Item, settings: pytest_timeout.Settings) -> bool:
    """Replace pytest-timeout's timer with one that discounts CPU and disk contention.

    The timeout only exists to end a hung test. When it expires, the stacks of all asyncio tasks are printed.
    """
    deadline = LoadAwareDeadline(settings.timeout)

    def check_deadline(signum: int, frame: FrameType | None) -> None:
        if (left_s := deadline.left_s()) > 0:
            signal.setitimer(signal.ITIMER_REAL, min(left_s, POLL_S_MAX))
            return
        if asyncio._get_running_loop() is not None:
            for task in asyncio.all_tasks():
                task.print_stack(file=sys.stderr)
        pytest_timeout.timeout_sigalrm(item, settings)

    def cancel() -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)

    item.cancel_timeout = cancel  # type: ignore[attr-defined]
    signal.signal(signal.SIGALRM, check_deadline)
    signal.setitimer(signal.ITIMER_REAL, POLL_S_MAX)
    return True


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Run cluster tests on two workers, and convention tests on one, which parses the sources once.

    All other tests are distributed by file. `xdist_group` does not work with pytest 9.2, which ignores the
    node ids that xdist assigns.
    """
    from xdist.scheduler import LoadScopeScheduling

    class Scheduling(LoadScopeScheduling):  # type: ignore[misc]
        def _split_scope(self, nodeid: str) -> str:
            if nodeid.startswith(PARALLEL_CLUSTER_FILES):
                return "parallel"
            if nodeid.startswith(SERIAL_PATHS):
                return "serial"
            return "conventions" if nodeid.startswith("tests/conventions/") else nodeid.partition("::")[0]

        def _assign_work_unit(self, node: Any) -> None:
            for longest in ("conventions", "parallel", "serial"):
                if longest in self.workqueue:
                    self.workqueue.move_to_end(longest, last=False)
            super()._assign_work_unit(node)

    return Scheduling(config, log)


@cache
def why_no_namespaces() -> str:
    """Return the reason why partition tests cannot run on this machine, or "" if they can."""
    for program in ("unshare", "ip"):
        if shutil.which(program) is None:
            return f"`{program}` is not installed (apt install util-linux iproute2)"
    probe = subprocess.run(NAMESPACE_PROBE, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S)
    if probe.returncode == 0:
        return ""
    return f"`{' '.join(NAMESPACE_PROBE)}` failed: {(probe.stderr or probe.stdout).strip()}"


@cache
def why_no_routers() -> str:
    """Return the reason why `nat` tests cannot run although namespaces work, or "" if they can."""
    from support.network.namespaces import IPTABLES, nat_program

    if nat_program():
        return ""
    return f"neither of {', '.join(IPTABLES)} can translate addresses (apt install iptables)"


class PartitionSkipCheck:
    """A plugin that fails the run if partition tests were skipped. It runs in the xdist controller."""

    def __init__(self) -> None:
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
            if not lacks_a_program and not reason.endswith(NIGHTLY_SKIP_REASON):
                self.skipped.append(f"{report.nodeid}: {reason}")

    @property
    def failure_reason(self) -> str:
        """The reason why this run must fail, or "" if there is none."""
        if self.skipped:
            return "network namespaces work here, but partition tests were skipped:\n  " + "\n  ".join(
                self.skipped
            )
        return "" if self.ran else "network namespaces work here, but no partition test ran"

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.failure_reason and session.exitstatus in (
            pytest.ExitCode.OK,
            pytest.ExitCode.NO_TESTS_COLLECTED,
        ):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # Prints after the long list of skips.
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> Generator[None]:
        outcome = yield
        if self.failure_reason:
            terminalreporter.section("partition tests left out", red=True)
            terminalreporter.line(self.failure_reason)
        return outcome


class UnexpectedSkipCheck:
    """A plugin that fails the run if a test or module is skipped for a reason that is not permitted."""

    def __init__(self) -> None:
        self.unexpected: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if not report.skipped:
            return
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        if not any(text in reason for text in PERMITTED_SKIPS):
            self.unexpected.append(f"{report.nodeid}: {reason}")

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self.pytest_runtest_logreport(report)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.unexpected and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # Prints after pytest's own list of skips.
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> Generator[None]:
        outcome = yield
        if self.unexpected:
            terminalreporter.section("skips that tests/support/nightly.py does not permit", red=True)
            terminalreporter.line("\n".join(self.unexpected))
        return outcome


@pytest.fixture
def without_collector() -> Iterator[None]:
    """Turn the garbage collector off, so that whatever is in a reference cycle stays."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def in_node_image(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this process look as if it ran in the node's container image."""
    directory = tmp_path / "image/opt/colla"
    directory.mkdir(parents=True)
    (directory / "entrypoint.sh").touch()
    monkeypatch.setattr("colla.host.prerequisites.SYSTEM_ROOT", tmp_path / "image")
