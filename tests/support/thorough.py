"""`make thorough`: the tests for which the ten minutes of `make test` have no room. CI runs both (decision 0059).

They play once more what `make test` plays with another seed, election or environment, wait long for real clocks, or hunt.
"""

from __future__ import annotations

import pytest

THOROUGH = (
    # Waiting for real clocks, with many nodes.
    "tests/cluster/test_changed_member.py::test_one_lie_ends_no_service",
    "tests/cluster/test_communication.py::test_who_was_away",
    "tests/cluster/test_damage.py",
    "tests/cluster/test_disks.py",
    "tests/cluster/test_files.py::test_an_object_survives_any_two_holders",
    "tests/cluster/test_goodbye.py::test_down_ends_whatever_hangs",
    "tests/cluster/test_joining.py::test_a_joiner_whom_nobody_answers",
    "tests/cluster/test_joining.py::test_killed_again_and_again",
    "tests/cluster/test_membership.py::test_what_a_removed_member_wrote",
    "tests/cluster/test_nat.py::test_a_members_relay_joins_a_home",
    "tests/cluster/test_strangers.py::test_refusals_send_a_joiner",
    # Rarer cases on real nodes, and the examples.
    "tests/cluster/test_example_calendar.py",
    "tests/cluster/test_examples.py",
    "tests/cluster/test_member_door.py::test_a_browser_of_another_user",
    "tests/cluster/test_phones.py::test_a_calendar_program",
    "tests/cluster/test_restart_in_a_put.py",
    "tests/cluster/test_shares.py",
    "tests/cluster/test_survival.py::test_a_damaged_database",
    "tests/cluster/test_traces.py",
    "tests/cluster/test_without_control_groups.py",
    # Hunts, and the seeds that hunts have found.
    "tests/properties/test_membership_worlds.py",
    "tests/properties/test_records.py",
    "tests/scenarios/test_files.py::test_a_kept_scenario",
    "tests/scenarios/test_state_machines.py",
    "tests/cluster/test_local_api.py::test_the_api_does_what_its_description_says",
    "tests/unit/sim/test_scenario_acts.py::test_chaos",
    # What the sandbox's variant shows too.
    "tests/conformance/environments/test_suite.py::test_a_rule_about_ends[wasm",
    # Tests of the tests, of the lab, and of the paper's profile.
    "tests/house/test_ways.py::test_the_way_of_a_repair",
    "tests/scenarios/test_iterations.py",
    "tests/scenarios/test_mutations.py",
    "tests/unit/lab/",
)


def is_thorough(item: pytest.Item) -> bool:
    """Those named above; a scenario's second seed; the second election, but where it is about elections; processes without a sandbox."""
    given = item.callspec.params if hasattr(item, "callspec") else {}
    scenario = "new_scenario" in getattr(item, "fixturenames", ())
    if scenario and given.get("seed") == 1:
        return True
    if "contention" in given.values() and (scenario or item.nodeid.startswith("tests/cluster/")):
        return item.path.name != "test_mastership.py"
    if "process-none" in given.values():
        return True
    return item.nodeid.startswith(THOROUGH)
