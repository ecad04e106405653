"""`make thorough`: the tests for which the ten minutes of `make test` have no room. CI runs both (decision 0059).

They play once more what `make test` plays with another seed, election or environment, or they wait long for real clocks.
"""

from __future__ import annotations

import pytest

THOROUGH = (
    # Waiting for real clocks, with many nodes.
    "tests/cluster/test_changed_member.py::test_one_lie_ends_no_service",
    "tests/cluster/test_communication.py::test_who_was_away",
    "tests/cluster/test_damage.py::test_a_wrong_clock",
    "tests/cluster/test_disks.py::test_a_full_disk",
    "tests/cluster/test_example_calendar.py",
    "tests/cluster/test_files.py::test_an_object_survives_any_two_holders",
    "tests/cluster/test_goodbye.py::test_down_ends_whatever_hangs",
    "tests/cluster/test_joining.py::test_a_joiner_whom_nobody_answers",
    "tests/cluster/test_joining.py::test_killed_again_and_again",
    "tests/cluster/test_membership.py::test_what_a_removed_member_wrote",
    "tests/cluster/test_nat.py::test_a_members_relay_joins_a_home",
    "tests/cluster/test_strangers.py::test_refusals_send_a_joiner",
    # Hunts.
    "tests/cluster/test_local_api.py::test_the_api_does_what_its_description_says",
    "tests/unit/sim/test_scenario_acts.py::test_chaos",
    # What the sandbox's variant shows too.
    "tests/conformance/environments/test_suite.py::test_a_rule[process-none",
    "tests/conformance/environments/test_suite.py::test_a_rule_about_ends[process-none",
    "tests/conformance/environments/test_suite.py::test_a_rule_about_ends[wasm",
    # Tests of the tests, and of the lab.
    "tests/scenarios/test_mutations.py",
    "tests/unit/lab/",
)


def is_thorough(item: pytest.Item) -> bool:
    """Those named above; a scenario's second seed; the second election on real nodes."""
    given = item.callspec.params if hasattr(item, "callspec") else {}
    if "new_scenario" in getattr(item, "fixturenames", ()) and given.get("seed") == 1:
        return True
    if item.nodeid.startswith("tests/cluster/") and "contention" in given.values():
        return True
    return item.nodeid.startswith(THOROUGH)
