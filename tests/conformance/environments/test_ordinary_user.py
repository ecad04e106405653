"""The built-in environments when they are started by somebody without any rights, where these tests themselves run as root.

What cannot be enforced then is not claimed: the rules of the suite hold all the same.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import oci
import pytest
import street
from computers import MARK
from ordinary_user import NOBODY, Nobody, ordinary_user
from samples import container_sample, wasm_sample


@pytest.fixture(scope="module")
def nobody() -> Iterator[Nobody]:
    with ordinary_user() as made:
        yield made


def rules_hold(nobody: Nobody, *words: str, artifact: Path | None = None) -> None:
    """Those of the suite, for an environment that this user started."""
    options = [] if artifact is None else ["--artifact", str(artifact)]
    program = nobody.program("-P", "-m", "colla.environments", *words)
    done = nobody.python("-m", "colla.environments.conformance", *options, *program)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " 0 do not" in done.stdout


def test_static(nobody: Nobody) -> None:
    rules_hold(nobody, "static")


@pytest.mark.nightly  # A quarter of a minute each.
@pytest.mark.parametrize("isolation", ["auto", "none"])
def test_process(nobody: Nobody, isolation: str) -> None:
    rules_hold(nobody, "process", "--isolation", isolation)


@pytest.mark.nightly
def test_wasm(nobody: Nobody) -> None:
    pytest.importorskip("wasmtime", reason="wasmtime is not installed")
    rules_hold(nobody, "wasm", artifact=wasm_sample(nobody.folder / "wasm").folder)


@pytest.mark.nightly  # Two minutes.
@pytest.mark.timeout(400)
@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem() or "podman works")
def test_container(nobody: Nobody) -> None:
    """Podman without root: the proxy enters the container's user namespace first."""
    nobody.settings = oci.podman_settings(nobody.folder / "podman")
    subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", str(nobody.folder / "podman")], check=True)
    tried = nobody.run("podman", "info")
    if tried.returncode != 0:
        pytest.skip(f"Podman does not work without root here: {tried.stderr.strip()[-200:]}")
    try:
        rules_hold(nobody, "container", artifact=container_sample(nobody.folder / "container").folder)
    finally:
        nobody.run("podman", "system", "migrate")  # Ends the process that keeps the user namespace.


@pytest.mark.nightly
@pytest.mark.timeout(400)
@pytest.mark.skipif(bool(street.problem()), reason=street.problem() or "all is there")
def test_households_and_escapes(nobody: Nobody) -> None:
    """Those very tests, run by a user with further ids."""
    home, here = street.Home(nobody.folder, "other", 7009), Path(__file__).parent
    subprocess.run(["chown", "-R", "7009:7009", home.own], check=True)
    tests = [here / "test_households.py", here.parent / "escape/test_container.py"]
    words = nobody.program("-m", "pytest", "-q", "-pno:cacheprovider", f"--basetemp={home.own}/t")
    try:
        subprocess.run([*home.prefix, f"{MARK}={home.home}", *words, *tests], check=True)
    finally:
        home.clear()


def test_container_without_an_engine(nobody: Nobody) -> None:
    hidden = (
        f"import os; os.environ['PATH'] = '{nobody.folder}'; import colla.environments.__main__ as program; "
    )
    run = f"raise SystemExit(program.main(['container', '--runtime', '{nobody.folder}/bare']))"
    done = nobody.python("-c", hidden + run)
    assert done.returncode == 1
    assert done.stderr.strip() == "There is no container engine here. Install Podman."
