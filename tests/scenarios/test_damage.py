"""Clock skew, duplicate keys and lost objects are reported, without false positives."""

from __future__ import annotations

import pytest

from colla.core.contract.events import MessageReceived
from colla.core.contract.views import Election
from colla.core.presence.oddities import ClockAnswer

pytestmark = pytest.mark.parametrize(("election", "seed"), [(Election.HASHING, 0)])


def told(computer, kind):
    return [notice.text for _, notice in computer.notices if notice.kind == kind]


def wrong(computer):
    return list(computer.core.clocks.wrong(computer.clock.now()))


def test_who_differs_from_most_has_the_wrong_clock_until_it_is_set(new_scenario):
    group = new_scenario(3, replicas=0).group
    group[2].clock.jump(7 * 86400.0)
    group.run(40.0)
    assert all(wrong(computer) == [group[2].node] for computer in group.computers)
    (text,) = told(group[2], "clock_wrong")
    assert "This computer's clock is 7 days ahead" in text
    group[2].clock.jump(-7 * 86400.0)
    group.until(lambda: not any(map(wrong, group.computers)), 15.0, "all agree")
    late = ClockAnswer(int(group[0].clock.boot_s() * 1000) - 30_000, 0)
    group[0].post(MessageReceived(group[1].node, late))
    assert not wrong(group[0])


def test_restarts_from_an_old_disk_are_no_second_computer(new_scenario):
    group = new_scenario(3, replicas=0).group
    old = group[2].disk.snapshot()
    for _ in range(10):
        group[2].restore_disk(old, {})
        group[2].start()
        group.run(5.0)
    assert not any(told(computer, "key_runs_twice") for computer in group.computers)


def test_an_object_is_lost_only_while_nobody_here_has_it(new_scenario):
    scenario = new_scenario(2, replicas=2)
    group, (here, other) = scenario.group, scenario.group.computers
    files = here.core.catalogue.service(scenario.services["web"]).specification.object

    def rot():
        here.objects.damage(files)
        here.objects.read(files)

    rot()
    group.until(lambda: files in here.objects.sizes, 30.0, "it is healed")
    group.crash(other)
    group.run(15.0)
    assert not told(here, "object_lost")
    rot()
    group.run(200.0)
    (text,) = told(here, "object_lost")
    assert "the service web" in text and other.name in text
    group.restart(other)
    group.until(lambda: not here.core.repository.lost(), 30.0, "it is back")
