"""Volume bootstrap, the placement of volume replicas and votes, and the effects of changed contributions."""

from __future__ import annotations

from typing import Any, get_args

import pytest
from changed_node import ChangedNode
from msgspec.structs import replace

from colla.core.contract.bounds import Config, KeepingConfig
from colla.core.contract.effects import Refusal
from colla.core.contract.events import MessageReceived
from colla.core.contract.views import Election
from colla.core.services.keeping.keeper import PenMessage
from colla.core.services.keeping.messages import Charter, PenAsk, PenBeat, PenRefusal, Reign, Seating
from colla.core.services.keeping.requests import DescribeData, HandOverData, HoldProgram, TakeOver
from colla.core.services.requests import EntrustService, ModifyService, SetSecrets, Written
from colla.model.contribution import GIVES_NOTHING
from colla.model.keeping import NOWHERE, DataStatus, Writes
from colla.model.service import Hidden, Keeps, RunsOn
from colla.sim.checkers import SafetyChecks
from colla.sim.computer import Computer
from colla.sim.group import GIVES, SimGroup
from colla.sim.notes import Clients


def group_of(nodes: int, **keeping: Any) -> SimGroup:
    group = SimGroup(1, Election.HASHING, config=Config(keeping=KeepingConfig(**keeping)))
    SafetyChecks(group)
    group.grow(nodes)
    group.run(4.0)
    return group


class Kept:
    """A stateful service of the first node's member, with clients that write to it."""

    def __init__(self, group: SimGroup, *, later: bool = False, **keeps: Any) -> None:
        self.group = group
        self.service = group.deploy("wiki", 3, keeps=None if later else Keeps(**keeps))
        if later:
            group.until(lambda: group.running(self.service) == 3, 10.0)
            self.modify(**keeps)
        self.clients = Clients(group, self.service, consistent=self.status().writes == "consistent")
        self.writer()

    def modify(self, **keeps: Any) -> None:
        specification = replace(self.group.specification("wiki", self.group[0]), keeps=Keeps(**keeps))
        assert isinstance(
            self.group.answer(self.group[0], ModifyService(self.service, specification)), Written
        )

    def writer(self, within_s: float = 9.0) -> Computer:
        """Wait for the next confirmed write, assert that no earlier one is lost, and return the confirming
        node.
        """
        began_s, writes = self.group.world.now_s, self.clients.writes
        self.group.until(lambda: bool(writes) and writes[-1][0] > began_s, within_s, "a write is confirmed")
        assert set(self.clients.confirmed) <= set(writes[-1][2].seats.kept(self.service).notes)
        return writes[-1][2]

    def status(self) -> DataStatus:
        status = self.group.answer(self.group.first_up(), DescribeData(self.service))
        assert isinstance(status, DataStatus)
        return status

    def having(self, role: str) -> set[Computer]:
        return {self.group.of(seat.node) for seat in self.status().seats if seat.role == role}

    def disks(self) -> set[Computer]:
        return {one for one in self.group.up() if one.seats.kept(self.service).position != NOWHERE}


def test_the_kind_of_writes_is_chosen_once_and_the_other_is_proposed() -> None:
    group = group_of(2)
    wiki = Kept(group)
    assert (wiki.status().writes, wiki.status().advice) == ("available", ())
    group.join()
    wiki.modify()
    group.run(4.0)
    assert wiki.status().writes == "available"
    assert 'writes = "consistent"' in wiki.status().advice[0]
    other = group.deploy("other", keeps=Keeps())
    assert group.answer(group[0], DescribeData(other)).writes == "consistent"


def test_a_seat_that_missed_the_change_to_consistent_writes_does_not_undo_them() -> None:
    group = group_of(3)
    wiki = Kept(group, writes="available")
    group.partition(group.computers[:2], [group[2]])
    group.run(20.0)
    wiki.modify(writes="consistent")
    group.run(4.0)
    assert wiki.status().writes == "consistent"
    wiki.clients.every_s = None
    for _ in range(30):
        assert wiki.clients.ask(group[2])
        group.run(0.05)
    truth = group[0].seats.kept(wiki.service).notes
    group.heal()
    group.until(lambda: group[2].seats.kept(wiki.service).notes[: len(truth)] == truth, 60.0)
    group.run(5.0)
    assert wiki.status().writes == "consistent"
    assert group[2].seats.kept(wiki.service).branches


def test_a_service_that_runs_three_times_begins_to_keep_data() -> None:
    wiki = Kept(group_of(3), later=True)
    assert wiki.group.running(wiki.service) == 1
    assert len(wiki.having("voter")) == 3


def test_data_near_their_limit_are_told_of() -> None:
    wiki = Kept(group_of(2), bytes_max=25_000)
    wiki.group.run(2.0)
    assert "% of what it may" in wiki.status().advice[-1]


def test_who_deploys_may_give_nothing_and_is_the_witness() -> None:
    group = group_of(3)
    group[0].contribute(GIVES_NOTHING)
    group.run(1.0)
    wiki = Kept(group, writes="consistent")
    assert wiki.having("witness") == {group[0]}
    assert wiki.disks() == {group[1], group[2]}
    wiki.writer().wipe()
    wiki.writer(12.0)
    assert "on one disk only" in wiki.status().advice[0]


def test_data_are_born_before_any_computer_can_keep_them() -> None:
    group = group_of(1)
    group[0].contribute(replace(GIVES, environments=(), disk_bytes=0))
    service = group.deploy("wiki", keeps=Keeps(writes="consistent"))
    group.run(5.0)
    other = group.join()
    group.until(lambda: other.serves(service), 15.0)


def test_both_laptops_close_unannounced_and_writing_goes_on() -> None:
    group = group_of(3, forgiven_s=10.0)
    always, *laptops = group.computers
    laptops[0].suspend()
    laptops[1].stop()
    group.run(130.0)
    laptops[0].resume()
    laptops[1].start()
    group.run(15.0)
    wiki = Kept(group, writes="consistent")
    assert (wiki.having("voter"), wiki.having("copy")) == ({always}, set(laptops))
    assert len(wiki.disks()) == 3
    for laptop in laptops:
        laptop.suspend()
    for _ in range(20):
        assert wiki.writer(3.5) is always


@pytest.mark.parametrize("writes", ["consistent", "available"])
@pytest.mark.parametrize("how", ["pause", "lid"])
def test_the_first_of_two_hands_over_and_comes_back(how: str, writes: Writes) -> None:
    group = group_of(2)
    wiki = Kept(group, writes=writes)
    first = wiki.writer()
    if how == "pause":
        first.contribute(replace(GIVES, paused=True))
    else:
        group.answer(first, HandOverData(), 1.0)
        first.suspend()
    assert wiki.writer(2.0) is not first
    first.resume()
    first.ask(HandOverData(leaving=False))
    first.contribute(GIVES)
    group.run(8.0)
    assert len(wiki.having("voter")) == 2


def test_the_only_seat_moves_when_its_computer_is_drained() -> None:
    wiki = Kept(group_of(2), seats=1, writes="consistent")
    first = wiki.writer()
    first.contribute(replace(GIVES, draining=True))
    wiki.group.run(2.0)
    first.wipe()
    assert wiki.writer(2.0) is not first


def test_a_successor_has_the_secrets_though_the_owners_computer_died_with_the_program() -> None:
    group = group_of(3)
    wiki = Kept(group)
    group.answer(group[0], SetSecrets(wiki.service, (("KEY", Hidden("value")),)))
    group.run(3.0)
    assert wiki.writer() is group[0]
    group[0].wipe()
    wiki.writer()


def test_a_computer_that_may_not_run_it_has_no_seat_and_no_say() -> None:
    group = group_of(3)
    wiki, outsider = Kept(group), group[2]
    group.answer(group[0], EntrustService(wiki.service, RunsOn(nodes=(group[1].node.hex(),))))
    group.run(3.0)
    assert outsider.node not in [seat.node for seat in wiki.status().seats]
    had, held = outsider.seats.kept(wiki.service).notes, wiki.status().confirmed.ballot
    ballot = replace(held, term=held.term + 9, node=outsider.node)
    charter = Charter(ballot, 0, Seating((outsider.node,), "consistent"))
    for message in (
        PenAsk(wiki.service, 1, ballot, True),
        PenBeat(wiki.service, Reign(ballot, 999), 0, 0, 0, (), charter),
        PenRefusal(wiki.service, held, True),
    ):
        for seat in group.computers[:2]:
            seat.post(MessageReceived(outsider.node, message))
    assert isinstance(group.answer(outsider, TakeOver(wiki.service, group[1].node)), Refusal)
    assert isinstance(group.answer(group[0], TakeOver(wiki.service, outsider.node)), Refusal)
    wiki.writer(2.0)
    assert wiki.status().confirmed.ballot == held
    assert outsider.seats.kept(wiki.service).notes == had


def test_a_seat_that_lies_breaks_no_node_and_the_owner_gets_the_service_back(seed: int) -> None:
    group = SimGroup(seed, Election.HASHING)
    group.grow(3)
    group.run(4.0)
    owner, friend, liar = group.computers
    service = group.deploy("wiki", keeps=Keeps(writes="available" if seed % 2 else "consistent"))
    group.run(3.0)
    known = liar.core.catalogue.service(service)
    changed = ChangedNode(liar.core, group.world.random("liar"), known, get_args(PenMessage))
    for _ in range(40):
        for send in changed.lies(liar.clock.now()):
            liar.perform(send)
        owner.ask(DescribeData(service))
        group.run(0.3)
    liar.power_off()
    group.answer(owner, EntrustService(service, RunsOn(nodes=(friend.node.hex(),))))
    group.answer(owner, TakeOver(service, owner.node))
    group.run(1.0)
    group.until(lambda: owner.serves(service) or friend.serves(service), 30.0)


def test_program_and_data_leave_a_computer_whose_owner_gives_too_little_disk() -> None:
    group = group_of(4, dismissed_s=3.0)
    wiki = Kept(group)
    cramped = wiki.writer()
    cramped.contribute(replace(GIVES, disk_bytes=1000))
    group.run(10.0)
    assert wiki.writer() is not cramped
    assert wiki.having("voter") == wiki.disks() == set(group.computers) - {cramped}


def test_a_seat_with_much_to_copy_is_waited_for_before_it_is_replaced() -> None:
    wiki = Kept(group_of(4, quick_copy_bytes=100, replace_s=20.0))
    min(wiki.having("voter") - {wiki.writer()}, key=lambda one: one.name).power_off()
    wiki.group.run(15.0)
    assert len(wiki.having("voter")) == len(wiki.disks()) == 2
    wiki.group.run(8.0)
    assert len(wiki.having("voter")) == 3


def test_seats_are_replaced_while_it_is_inactive_and_deleted_with_it() -> None:
    group = group_of(4)
    wiki = Kept(group)
    holder = wiki.writer()
    group.set_active(wiki.service, False)
    group.run(2.0)
    holder.power_off()
    group.run(32.0)
    assert wiki.having("voter") == wiki.disks() == set(group.up())
    holder.start()
    group.set_active(wiki.service, True, group[0])
    wiki.writer(15.0)
    wiki.clients.every_s = None
    group.observers.remove(wiki.clients)
    group.eliminate(wiki.service, group[0])
    group.run(3.0)
    assert not wiki.disks()
    assert not any(one.core.keeping.keepers for one in group.computers)


def test_no_program_starts_while_the_data_are_being_replaced() -> None:
    group = group_of(3)
    wiki = Kept(group)
    holder, ballot = wiki.writer(), wiki.status().confirmed.ballot
    assert isinstance(group.answer(group[2], HoldProgram(wiki.service, 60.0)), Refusal)
    assert group.answer(holder, HoldProgram(wiki.service, 60.0)) is None
    group.run(12.0)
    assert not group.running(wiki.service)
    group.answer(holder, HoldProgram(wiki.service, 0.0))
    assert wiki.writer(2.0) is holder
    assert wiki.status().confirmed.ballot == ballot
