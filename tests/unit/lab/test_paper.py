"""The experiment that validates the paper: determinism, ground-truth checks and statistics."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from colla.core.contract.views import Election
from colla.sim.consistency import failing
from lab import paper as report
from lab.paper import (
    NEVER,
    Activity,
    PaperCase,
    PaperResult,
    Plan,
    Profile,
    Run,
    Setting,
    configuration,
    run_case,
)

pytestmark = pytest.mark.extended

SHORT = Activity(active_s=60.0, quiet_s=60.0, create=0.6, activate=0.6, disconnect=0.1)


def case(
    profile: Profile = Profile.PAPER,
    election: Election = Election.HASHING,
    nodes: int = 4,
    number: int = 0,
    setting: Setting = Setting.USUAL,
) -> PaperCase:
    return PaperCase(profile, election, setting, nodes, number, 7, SHORT)


def result(*failing: str, messages: float = 40.0) -> PaperResult:
    wrong = [number + 1 for number, kinds in enumerate(failing) if kinds]
    reached = NEVER if failing[-1] else max(wrong, default=0)
    return PaperResult(reached, None, failing, 16, 50, 12, messages, 4000.0, "")


def test_the_same_seed_gives_the_same_files(tmp_path: Path) -> None:
    """The output depends neither on Python's hash seed nor on the number of processes."""
    for hash_seed, processes in (("1", "1"), ("2", "2")):
        command = [sys.executable, "-m", "lab", "paper", "--out"]
        command += [str(tmp_path / processes), "--processes", processes, "--seed", "7", "--nodes", "4"]
        command += ["--runs", "2", "--setting", "usual", "--profile", "paper", "--active", "40"]
        command += ["--quiet", "40", "--create", "0.6", "--activate", "0.6"]
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        subprocess.run(command, env=environment, check=True, capture_output=True)
    one, two = tmp_path / "1", tmp_path / "2"
    names = sorted(path.name for path in one.iterdir())
    assert {"consistent.csv", "consistent.png", "consistent.svg", "paper.jsonl", "runs.csv"} < set(names)
    for name in names:
        first, second = (one / name).read_bytes(), (two / name).read_bytes()
        if name == "paper.jsonl":  # The lines are in the order in which the runs finished.
            first, second = (b"\n".join(sorted(text.splitlines())) for text in (first, second))
        assert first == second, name


@pytest.mark.parametrize("election", list(Election))
def test_a_quiet_group_is_consistent_and_the_truth_is_judged(election: Election) -> None:
    run = Run(case(election=election))
    run.begin()
    run.act()
    found = run.be_quiet()
    assert found.reached in (0, 1, 2), found
    assert found.active > 0
    group, connected = run.group, run.people.connected()
    service = next(each for each in connected[0].core.catalogue.services() if each.active)
    holder = next(one for one in connected if one.environment.of(service.id))
    holder.environment.crash(service.id)
    kinds, texts = failing(group, connected)
    assert "c" in kinds, texts


def test_who_is_isolated_is_not_connected_and_reaches_nobody() -> None:
    run = Run(case())
    run.begin()
    people, one, other = run.people, run.group[0], run.group[1]
    people._isolated.names[one.name] = None
    run.group.network.changed()
    assert one not in people.connected()
    assert other in people.connected()
    assert not run.group.network.is_open(one, other)
    people.reconnect_all()
    assert one in people.connected()
    assert run.group.network.is_open(one, other)


def test_one_activity_for_all_profiles_and_elections() -> None:
    seeds = {case(profile, election).world_seed for profile in Profile for election in Election}
    assert len(seeds) == 1
    assert case(number=1).world_seed not in seeds
    keys = {case(profile, election).key for profile in Profile for election in Election}
    assert len(keys) == len(Profile) * len(Election)


def test_the_profiles_differ_in_what_they_say() -> None:
    plain, paper = configuration(Profile.PLAIN, 20.0), configuration(Profile.PAPER, 20.0)
    for config in (plain, paper):
        assert config.iterations.length_s == 20.0
        assert not config.presence.heartbeats
        assert not config.election.on_events
        assert not config.records.session_at_contact
    assert paper.iterations.aligned
    assert not plain.iterations.aligned
    assert not plain.access.tell_changes
    product = configuration(Profile.PRODUCT, 20.0)
    assert not product.iterations.exist
    assert product.presence.heartbeats


def test_what_is_planned() -> None:
    cases = Plan().cases(seed=1)
    assert len({one.key for one in cases}) == len(cases)
    main = [one for one in cases if (one.profile, one.nodes) == (Profile.PAPER, 20)]
    assert sum(one.setting is Setting.USUAL for one in main) == 2 * 1300
    assert sum(one.nodes == 100 for one in cases) == 2 * 2 * 200
    assert {one.setting for one in cases if one.profile is Profile.PLAIN} == {Setting.USUAL}
    few = Plan(runs=3, nodes=[5], plain=True, setting=[Setting.USUAL]).cases(seed=1)
    assert [one.number for one in few] == [0, 0, 1, 1, 2, 2]


def test_shares_leave_out_who_was_consistent_at_the_start() -> None:
    results = [result("", "", "")] * 4 + [result("c", "", "")] * 3 + [result("bcd", "d", "")]
    results += [result("a", "", "b")]
    runs = [(case(number=number), each) for number, each in enumerate(results)]
    tables = report.tables(runs)
    row = dict(zip(tables["consistent"].columns, tables["consistent"].rows[0], strict=True))
    assert (row["runs"], row["at the start"], row["counted"], row["never"]) == (9, 4, 5, 1)
    assert str(row["after 1"]).startswith("60.0 %")
    assert str(row["after 2"]).startswith("80.0 %")
    last = dict(zip(tables["last"].columns, tables["last"].rows[0], strict=True))
    assert last["(c) replicas"] == "60.0 %"
    assert last["(d) locations"] == "20.0 %"
    assert last["(b) masters"] == "20.0 %"


def test_a_relapse_counts_from_its_end() -> None:
    assert result("c", "", "b", "").reached == 3
    assert result("c", "", "b", "").last == "b"


def test_targets_need_the_budget_of_the_published_mechanisms() -> None:
    runs = [(case(number=number), result("c", "", "", messages=60.0)) for number in range(800)]
    runs += [(case(Profile.PLAIN, number=number), result("c", "c", "", messages=40.0)) for number in range(9)]
    rows = {row[2]: row[3:] for row in report.tables(runs)["targets"].rows}
    assert rows["lower bound after 1"] == ("99.53 %", "95.0 %", "yes")
    assert rows["lower bound after 2"] == ("99.53 %", "99.50 %", "yes")
    assert rows["messages, times plain"] == (1.5, 2.0, "yes")


@pytest.mark.parametrize(
    ("runs", "late", "said"), [(735, 0, "no: too few runs"), (736, 0, "yes"), (1000, 4, "no")]
)
def test_a_target_that_so_few_runs_cannot_meet_says_so(runs: int, late: int, said: str) -> None:
    results = [result("c", "c", "c" if number < late else "", "") for number in range(runs)]
    found = report.tables([(case(number=number), each) for number, each in enumerate(results)])
    rows = {row[2]: row[3:] for row in found["targets"].rows}
    assert rows["lower bound after 2"][2] == said


def test_results_survive_the_file() -> None:
    found = result("abcd", "c", "")
    assert msgspec.json.decode(msgspec.json.encode(found), type=PaperResult) == found
    assert found.last == "c"


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("election", "number"),
    [
        *((Election.HASHING, number) for number in (6, 8, 15, 51)),
        *((Election.CONTENTION, number) for number in (1, 15, 34, 40, 49, 100, 128, 149)),
    ],
)
def test_runs_that_took_longer_once(election: Election, number: int) -> None:
    """Regression (decision 0012): these seeds took two to nine iterations or never converged."""
    found = run_case(PaperCase(Profile.PAPER, election, Setting.USUAL, 20, number, 1))
    assert found.reached in (0, 1), found
