"""A record that makes its reader raise an exception is quarantined, and the rest of the group keeps
working.
"""

from __future__ import annotations

from typing import Any

import pytest

from colla.core.contract.views import Election
from colla.core.members import facts
from colla.core.members.requests import RenameComputer
from colla.core.services.catalogue import KIND_WANTED, Catalogue, decode_wanted
from colla.core.talk import happenings, letters
from colla.core.talk.happenings import EventsFound, FindEvents, PublishEvent
from colla.core.talk.letters import SendMessage
from colla.model.ids import ServiceId
from colla.sim.computer import Computer


@pytest.fixture
def election() -> Election:
    """Use one election method, since it does not affect these tests."""
    return Election.HASHING


@pytest.fixture
def seed() -> int:
    """Use one seed, since randomness does not affect these tests."""
    return 0


def breaks(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, bad: Any) -> None:
    """Patch a function so that it raises for the arguments that satisfy `bad`."""
    original = getattr(owner, name)

    def faulty(*arguments: Any) -> Any:
        if bad(*arguments):
            raise ZeroDivisionError("a fault")
        return original(*arguments)

    monkeypatch.setattr(owner, name, faulty)


def told(computer: Computer) -> list[str]:
    return [notice.text for _, notice in computer.notices if notice.kind == "record_quarantined"]


def is_inactive(held: Catalogue, service: ServiceId, *_: Any) -> bool:
    """Return whether the service is inactive, which identifies the poisoned one in this test."""
    return any(not decode_wanted(one.body).active for one in held._versions(KIND_WANTED, service))


def test_a_service_that_cannot_be_read_breaks_no_other(new_scenario: Any, monkeypatch: Any) -> None:
    scenario = new_scenario(3, replicas=2)
    scenario.checks.faults_expected = True
    group = scenario.group
    web = scenario.services["web"]
    with monkeypatch.context() as broken:
        breaks(broken, Catalogue, "_merge", is_inactive)
        poison = group.deploy("poison", replicas=1, active=False)
        group.run(20.0)
        for computer in group.up():
            assert computer.core.catalogue.service(poison) is None
            assert len(told(computer)) == 1 and "ZeroDivisionError: a fault" in told(computer)[0]
        assert group.running(web) == 2
        other = group.deploy("other", replicas=2)
        group.until(lambda: group.running(other) == 2, 30.0, "services can be deployed and run")
        group.crash(group[2])
        group.restart(group[2])
        group.run(20.0)
        assert group[2].core.catalogue.service(poison) is None
        assert group[2].core.catalogue.service(web) is not None
    # A version without the bug reads the record, which was retained all along.
    group.crash(*group.computers)
    group.restart(*group.computers)
    group.until(lambda: all(one.core.catalogue.service(poison) for one in group.up()), 30.0, "it is read")
    scenario.settle(60.0)


def test_an_event_and_a_letter_that_cannot_be_read(new_scenario: Any, monkeypatch: Any) -> None:
    scenario = new_scenario(3, replicas=1)
    scenario.checks.faults_expected = True
    group = scenario.group
    breaks(monkeypatch, happenings, "event_of", lambda record: b"13" in record.body)
    breaks(monkeypatch, letters, "is_for", lambda letter, node: len(letter.to) == 2)
    everybody = tuple(group.owner(one).id for one in group.computers)
    for data in (b"12", b"13", b"14"):
        group.answer(group[0], PublishEvent("shop.orders", data))
    for to in (everybody[1:2], everybody[1:3], everybody[1:2]):
        group.answer(group[0], SendMessage(to, "hello"))
    group.run(3.0)
    found = group.answer(group[1], FindEvents(topics=("shop.orders",)))
    assert isinstance(found, EventsFound)
    assert [event.data for event in found.events] == [b"12", b"14"]
    assert len(list(group[1].core.mailbox.inbox(0))) == 2
    assert len(told(group[1])) == 2
    assert isinstance(group.answer(group[1], FindEvents()), EventsFound)


def test_a_fact_about_the_membership_that_cannot_be_read(new_scenario: Any, monkeypatch: Any) -> None:
    scenario = new_scenario(3, replicas=1)
    scenario.checks.faults_expected = True
    group = scenario.group
    breaks(monkeypatch, facts, "is_name", lambda name: name == "cursed")
    node = group[0].node
    for name in ("cursed", "blessed"):
        group.answer(group[0], RenameComputer(node, name))
        group.run(2.0)
        assert len({one.core.membership.node(node).name for one in group.up()}) == 1
    assert group[1].core.membership.node(node).name == "blessed"
    assert all(len(told(one)) == 1 for one in group.up())
    newcomer = group.join()
    group.until(lambda: newcomer.core.membership.node(node).name == "blessed", 10.0, "it knows the name")
    scenario.settle(60.0)
