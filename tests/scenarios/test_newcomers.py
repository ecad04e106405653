"""Each member's share of a node's resources, and how new members are charged to their inviters."""

from __future__ import annotations

from msgspec.structs import replace

from colla.core.contract.bounds import Config, QuotaConfig
from colla.core.members.requests import RemoveMember
from colla.core.node import Contribute
from colla.core.objects.names import Named
from colla.core.objects.requests import NameObject, ObjectPlaced, PlaceObject
from colla.model.contribution import GIVES_NOTHING
from colla.model.ids import ObjectId, ServiceId, digest
from colla.sim.computer import Computer
from colla.sim.group import GIVES, SimGroup

SHORT = Config(quotas=QuotaConfig(newcomer_s=60.0, arrival_doubt_s=20.0))
MB = 1_000_000


def trio() -> tuple[SimGroup, Computer, Computer, Computer]:
    """Return a group in which Anna grants one replica and 10 MB per share.

    She invited Otto, who invited Twin.
    """
    group = SimGroup(0, config=SHORT)
    group.answer(
        group[0], Contribute(replace(GIVES, memory_bytes=1280 << 20, disk_bytes=100 * MB, share_percent=10))
    )
    otto = group.join(GIVES_NOTHING)
    twin = group.join(GIVES_NOTHING, otto)
    group.run(2.0)
    return group, group[0], otto, twin


def put(
    group: SimGroup, at: Computer, name: str, size: int, told: int = 0, service: ServiceId | None = None
) -> bool:
    """Upload an object, and return whether Anna's node stores it."""
    wanted = ObjectId(digest(name.encode()))
    at.put_object(wanted, size)
    placed = group.answer(at, PlaceObject(wanted, told or size, service), 60.0)
    assert isinstance(placed, ObjectPlaced)
    return group[0].node in placed.holders


def given_bytes(computer: Computer) -> int:
    return computer.core.repository._holdings.bytes_given()


def test_a_newcomer_gets_a_share_of_its_own_after_a_while_and_a_smaller_share_holds_at_once() -> None:
    group, anna, otto, twin = trio()
    services = [group.deploy(f"s{nth}", 1, at, 1000) for nth, at in enumerate((anna, anna, otto, twin))]
    group.run(20.0)
    assert sum(map(group.running, services)) == 3
    group.until(lambda: sum(map(group.running, services)) == 4, 120.0)
    group.answer(anna, Contribute(replace(anna.core.contribution, share_percent=5)))
    group.until(lambda: list(map(group.running, services)) == [1, 1, 0, 0], 10.0)


def test_the_disk_is_not_had_by_lying_nor_by_a_program_on_the_owners_computer() -> None:
    group, anna, otto, twin = trio()
    service = group.deploy("web", 1, otto, 1000, active=False)
    assert put(group, otto, "first", 6 * MB)
    assert not put(group, twin, "second", 6 * MB)
    assert not put(group, anna, "by his program", 6 * MB, service=service)
    put(group, otto, "small, he says", 6 * MB, told=1)
    group.until(lambda: given_bytes(anna) < 7 * MB, 5.0)


def test_copies_beyond_a_smaller_share_move_away() -> None:
    group, anna, otto, _ = trio()
    assert put(group, otto, "file", 2 * MB)
    group.answer(otto, NameObject(Named("file", ObjectId(digest(b"file")), 2 * MB, 1, 1, False)))
    group.grow(6)
    group.answer(anna, Contribute(replace(anna.core.contribution, share_percent=1)))
    group.until(lambda: given_bytes(anna) == 0, 120.0)


def test_who_is_said_to_have_come_long_ago_is_new_where_it_was_not_heard_of() -> None:
    group, anna, otto, _ = trio()
    group.answer(otto, Contribute(GIVES))
    group.crash(anna)
    hidden = group.owner(group.join(GIVES_NOTHING, otto)).id
    group.run(75.0)
    assert otto.core.membership.counts_to(hidden) == hidden
    for _ in range(2):
        group.restart(anna)
        group.until(lambda: anna.up and anna.core.membership.counts_to(hidden) == group.owner(otto).id, 30.0)
        group.run(1.0)
        group.crash(anna)


def test_the_invited_have_one_allowance_and_are_found_through_who_left() -> None:
    group, anna, otto, twin = trio()
    third = group.join(GIVES_NOTHING, twin)
    group.run(2.0)
    membership = anna.core.membership
    assert set(membership.nodes_beside(third.node)) == {twin.node, third.node}
    assert membership.nodes_beside(otto.node) == (otto.node,)
    ids = [group.owner(one).id for one in (anna, otto, twin, third)]
    assert membership.invited_by(ids[0], but=ids[2]) == [ids[1]]
    group.answer(anna, RemoveMember(ids[2]))
    assert membership.invited_by(ids[1], but=ids[0]) == [ids[3]]
    assert membership.nodes_beside(third.node) == (third.node,)
