"""Presence on lossy simulated links: crashes, partitions, stalls, sleep, false claims and idle traffic."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from together import Ears, hear, together

from colla.core.contract.effects import Dial
from colla.core.contract.views import PresencePhase
from colla.core.presence.messages import (
    PRESENCE_MESSAGES,
    Heartbeat,
    News,
    PresenceClaim,
    Probe,
    SignedAnnouncement,
    sign_announcement,
)
from colla.core.records.spreading import Multicast
from colla.model.contribution import AgentKind, Contribution
from colla.sim.computer import Computer
from colla.sim.group import GIVES, SimGroup
from colla.sim.network import Line, Losing
from lab.presence import Watch, watch

LOSSY = Line(delay_s=0.01, jitter_s=0.04, loss=0.025)
UDP_AND_QUIC_BYTES = 75
SUSPECTED, ABSENT = PresencePhase.SUSPECTED, PresencePhase.ABSENT


def lossy(count: int, seed: int = 1, gives: Contribution = GIVES, settle_s: float = 8.0) -> SimGroup:
    return together(count, seed, line=LOSSY, gives=gives, settle_s=settle_s)


def agree(group: SimGroup) -> bool:
    """Return whether every running node sees exactly the running nodes as online."""
    here = tuple(sorted(one.node for one in group.up()))
    return all(one.core.presence.present() == here for one in group.up())


def told(group: SimGroup, phase: PresencePhase, since_s: float = 0.0) -> dict[tuple[str, str], float]:
    """Map each (observer, subject) pair to the time when the observer first reported `phase`."""
    found: dict[tuple[str, str], float] = {}
    for computer in group.computers:
        for at_s, notice in computer.notices:
            if at_s >= since_s and notice.kind == f"node_{phase.value}":
                found.setdefault((computer.name, group.of(notice.node).name), at_s)
    return found


def known(group: SimGroup, gone: Computer, phase: PresencePhase, since_s: float) -> float:
    """Return the seconds until all running nodes reported `phase` for `gone`, and for no other node."""
    found = told(group, phase, since_s)
    assert list(dict.fromkeys(about for _, about in found)) == [gone.name]
    assert len(found) == len(group.up())
    return max(found.values()) - since_s


def test_crashes_and_goodbyes_are_soon_known_to_all() -> None:
    group = lossy(30, seed=11)
    assert agree(group)
    assert group[0].core.presence.entry(group[29].node).announcement.addresses == (group[29].address,)
    assert len(group[0].core.presence.carrying(AgentKind.GROUP)) == 30
    for number, phase, within_s in ((3, ABSENT, 6.0), (7, PresencePhase.LEFT, 2.0), (12, ABSENT, 6.0)):
        gone, since_s = group[number], group.world.now_s
        if phase is ABSENT:
            gone.power_off()
        else:
            gone.stop()
        group.run(9.0)
        assert known(group, gone, phase, since_s) <= within_s
        gone.start()
        group.until(lambda: agree(group), 8.0)


@pytest.mark.parametrize(("size", "crashed"), [(2, 1), (3, 1), (5, 3), (30, 15)])
def test_crashes_at_the_same_moment_are_all_found(size: int, crashed: int) -> None:
    group = lossy(size)
    group.crash(*group.computers[:crashed])
    group.until(lambda: agree(group), 7.0 if size <= 5 else 12.0)


def test_stalls_of_two_seconds_are_no_absence() -> None:
    seen = watch(Watch("stalls", 3))
    assert seen.node_hours > 0.9
    assert seen.false_absences == 0


def test_a_late_loop_counts_itself_out() -> None:
    group = lossy(5)
    slow, victim = group[0], group[1]
    victim.power_off()
    group.run(2.9)
    slow.stall(1.0)
    group.run(1.05)
    now_s = slow.clock.boot_s()
    assert slow.core.presence.loop_was_late(now_s)
    assert not slow.core.presence._neighbours._is_silent(victim.node, now_s)
    group.run(5.0)
    assert not slow.core.presence.loop_was_late(slow.clock.boot_s())
    assert not slow.core.presence.is_present(victim.node)


@pytest.mark.parametrize(("size", "cut_off"), [(2, 1), (20, 1), (20, 10)])
def test_partitions_mark_the_others_absent_and_heal(size: int, cut_off: int) -> None:
    group = lossy(size)
    sides = group.computers[:cut_off], group.computers[cut_off:]
    group.partition(*sides)

    def sees_only_its_side(side: Sequence[Computer]) -> bool:
        return all(one.core.presence.present() == tuple(sorted(each.node for each in side)) for one in side)

    since_s = group.world.now_s
    group.until(lambda: all(map(sees_only_its_side, sides)), 30.0)
    names = [one.name for one in sides[0]]
    assert all((who in names) != (about in names) for who, about in told(group, ABSENT, since_s))
    group.run(20.0)
    group.heal()
    healed_s = group.world.now_s
    group.until(lambda: agree(group), 120.0)
    group.run(10.0)
    # Nodes that return believing everyone absent must not cause false absence reports.
    assert agree(group) and not told(group, ABSENT, healed_s)


@pytest.mark.parametrize("both_ways", [False, True])
def test_two_that_do_not_reach_each_other_see_each_other_through_others(both_ways: bool) -> None:
    group = lossy(6)
    one, other = group.computers[:2]
    group.one_way([one], [other])
    if both_ways:
        group.one_way([other], [one])
    since_s = group.world.now_s
    group.run(120.0)
    # The other watchers still receive its heartbeats, so no node is even suspected.
    assert agree(group) and not told(group, ABSENT, since_s) and not told(group, SUSPECTED, since_s)


def test_waking_from_sleep() -> None:
    group = lossy(10)
    sleeper = group[3]
    sleeper.suspend()
    group.run(60.0)
    assert not group[0].core.presence.is_present(sleeper.node)
    woke_s = group.world.now_s
    sleeper.resume()
    group.until(lambda: agree(group), 5.0)
    group.run(20.0)
    assert agree(group) and not told(group, ABSENT, woke_s)


def test_a_restart_is_told_even_when_nobody_noticed_the_end() -> None:
    group = lossy(5)
    node, since_s = group[0], group.world.now_s
    before = group[1].core.presence.entry(node.node).announcement.start
    node.kill()
    group.run(1.0)
    node.start()
    group.run(5.0)
    present = told(group, PresencePhase.PRESENT, since_s)
    assert [who for who, about in present if about == node.name and who != node.name] == [
        "n1",
        "n2",
        "n3",
        "n4",
    ]
    assert group[1].core.presence.entry(node.node).announcement.start == before + 1
    assert agree(group) and not told(group, ABSENT, since_s)


def test_an_old_disk_with_an_old_start_number_gets_through() -> None:
    group = lossy(5)
    node = group[0]
    old, objects = node.disk.snapshot(), dict(node.objects.sizes)
    for _ in range(3):
        node.kill()
        node.start()
        group.run(3.0)
    node.restore_disk(old, objects)
    group.run(6.0)
    node.start()
    group.until(lambda: agree(group), 10.0)


def test_a_restarted_node_dials_by_the_addresses_on_its_disk() -> None:
    group = lossy(4)
    group.run(5.0)
    node = group[0]
    node.power_off()
    group.run(10.0)
    # The others cannot dial the node and its settings list no peers, so it must use its stored addresses.
    for other in group.computers[1:]:
        other.core.presence._links._addresses.pop(node.node)
    node.settings.peers = ()
    node.start()
    group.until(lambda: agree(group), 3.0)


def test_what_a_computer_gives_reaches_all_at_once_or_by_a_session() -> None:
    group = lossy(12)
    node = group[0]

    def known_to_all(agent: AgentKind) -> bool:
        return all(node.node in one.core.presence.carrying(agent) for one in group.computers)

    less = msgspec.structs.replace(GIVES, agents=(AgentKind.USER,))
    node.contribute(less)
    group.run(2.0)
    assert not any(node.node in one.core.presence.carrying(AgentKind.EXECUTOR) for one in group.computers)
    assert agree(group)
    lost = group.network.add(Losing((News, *Multicast.MESSAGES)))
    node.contribute(GIVES)
    group.run(2.0)
    assert not known_to_all(AgentKind.EXECUTOR)
    group.until(lambda: known_to_all(AgentKind.EXECUTOR), 150.0, "tables are compared")
    group.network.remove(lost)


def test_only_group_agents_watch_and_a_single_one_is_watched_too() -> None:
    group = lossy(8, gives=msgspec.structs.replace(GIVES, agents=(AgentKind.USER, AgentKind.EXECUTOR)))
    watcher = group[0]
    watcher.contribute(GIVES)
    group.run(3.0)
    for one in group.computers[1:]:
        assert one.core.presence.watchers_of(one.node) == (watcher.node,)
    assert len(watcher.core.presence.watchers_of(watcher.node)) == 4
    group[5].power_off()
    group.until(lambda: agree(group), 6.0)
    watcher.power_off()
    group.until(lambda: agree(group), 8.0)


def test_an_idle_group_of_thirty_costs_little() -> None:
    group = lossy(30, settle_s=40.0)
    ears, seconds = Ears(group), 60.0
    group.run(seconds)
    each = len(group.computers) * seconds
    messages = [message for *_, message in ears.sent(*PRESENCE_MESSAGES)]
    beats = [message for message in messages if isinstance(message, Heartbeat | Probe)]
    payload = sum(len(group[0].core.codec.encode(message)) for message in messages)
    links = sum(len(one.core.presence._links._kept) for one in group.computers) / len(group.computers)
    assert 4.0 <= len(beats) / each <= 4.8
    assert (len(messages) - len(beats)) / each <= 0.2
    assert links <= 8.5
    # iroh adds 48 bytes per second for each link that presence keeps open.
    assert ((payload + UDP_AND_QUIC_BYTES * len(messages)) / each + 48 * links) * 8 <= 8000


def test_partners_hear_and_echo_each_other_once_a_second() -> None:
    group = lossy(12, settle_s=30.0)
    master, executor = group[2], group[9]

    def pair(purpose: str, *, ended: bool = False) -> None:
        for one, other in ((master, executor), (executor, master)):
            one.core.presence.set_partners(purpose, [] if ended else [other.node], one.clock.now())

    def heard_age_s(one: Computer, other: Computer) -> float | None:
        return one.core.presence.heard_age_s(other.node, one.clock.boot_s())

    pair("a test")
    group.run(3.0)
    for _ in range(60):
        group.run(1.0)
        for one, other in ((master, executor), (executor, master)):
            assert one.core.presence.echo_age_s(other.node, one.clock.boot_s()) < 4.5
            assert heard_age_s(one, other) < 3.2
    # The pairing lasts until its last purpose ends.
    pair("another")
    pair("a test", ended=True)
    group.run(5.0)
    assert heard_age_s(master, executor) < 3.2
    # A node that can only send is still received, but it echoes no nonce.
    group.one_way(group.computers[:2] + group.computers[3:], [master])
    group.run(4.5)
    assert heard_age_s(executor, master) < 3.2
    assert executor.core.presence.echo_age_s(master.node, executor.clock.boot_s()) > 3.0
    group.heal()
    pair("another", ended=True)
    group.run(1.0)
    assert master.core.presence._neighbours.minds(executor.node) or heard_age_s(master, executor) is None


def test_the_share_of_suspects_tells_a_crash_from_being_cut_off() -> None:
    group = lossy(12)
    lonely = group[0]
    assert lonely.core.presence.suspects_share(lonely.clock.boot_s()) == 0.0
    group.partition([lonely], group.computers[1:])
    group.run(3.0)
    assert lonely.core.presence.suspects_share(lonely.clock.boot_s()) == 1.0


def test_forgeries_and_claims_about_what_nobody_announced_are_not_believed() -> None:
    group = lossy(3)
    node, victim, liar = group.computers
    before = node.core.presence.entry(victim.node)
    newer = msgspec.structs.replace(before.announcement, revision=99)
    forged = sign_announcement(liar.settings.identity, newer)
    hear(node, liar.node, News((), (forged, SignedAnnouncement(b"\x00" * 50, bytes(64)))))
    assert node.core.presence.rejected == 2
    for rank in (1, 2, 3):
        lie = News((PresenceClaim(victim.node, 2**61, 2**61, rank),), ())
        hear(node, liar.node, lie)
        hear(victim, liar.node, lie)
    group.run(10.0)
    assert node.core.presence.entry(victim.node) == before


def test_a_lie_is_refuted_before_anybody_is_taken_for_absent() -> None:
    group = lossy(8)
    node, victim, liar = group.computers[:3]
    since_s, announced = group.world.now_s, node.core.presence.entry(victim.node).announcement
    hear(node, liar.node, News((PresenceClaim(victim.node, announced.start, announced.revision, 2),), ()))
    assert node.core.presence.entry(victim.node).phase is SUSPECTED
    group.run(10.0)
    assert agree(group) and not told(group, ABSENT, since_s)
    assert node.core.presence.entry(victim.node).announcement.revision == announced.revision + 1


@pytest.mark.parametrize("told_by", ["itself", "others"])
def test_who_counts_again_from_a_life_that_it_forgot_is_believed_in_the_end(told_by: str) -> None:
    """Two announcements have the same number.

    Their author notices that, or a peer that sees both reports it.
    """
    group = lossy(3)
    node, other = group.computers[:2]
    former = node.core.presence.entry(node.node).announcement
    given = msgspec.structs.replace(GIVES, agents=(AgentKind.USER,))
    said = msgspec.structs.replace(former, contribution=given)
    signed = sign_announcement(node.settings.identity, said)
    if told_by == "itself":
        hear(node, other.node, News((), (signed,)))
    else:
        other.core.presence._table.announce(said, signed, other.clock.boot_s())
        hear(other, node.node, News((), (sign_announcement(node.settings.identity, former),)))
    group.run(5.0)
    for one in group.computers:
        now = one.core.presence.entry(node.node).announcement
        assert (now.revision, now.contribution) == (former.revision + 1, former.contribution)


def test_absent_members_are_dialled_about_once_per_ten_seconds_in_all() -> None:
    group = lossy(5)
    gone = group[0]
    gone.power_off()
    group.run(10.0)
    for seconds, least, most in ((100.0, 3, 30), (700.0, 5, 40)):
        # The whole group dials about every ten seconds at first, then backs off to once a minute.
        ears = Ears(group)
        group.run(seconds)
        assert least <= sum(dial.node == gone.node for _, dial in ears.of(Dial)) <= most


NODES = 4
FAULT = st.tuples(
    st.sampled_from(["power off", "kill", "start", "leave", "stall", "cut", "deafen", "heal", "change"]),
    st.integers(0, NODES - 1),
    st.integers(0, NODES - 1),
    st.sampled_from([0.0, 0.3, 1.0, 4.0, 9.0]),
)


@given(faults=st.lists(FAULT, max_size=10), seed=st.integers(0, 1000))
@settings(max_examples=15, deadline=None)
def test_whatever_happened_a_group_that_is_whole_again_agrees(
    faults: list[tuple[str, int, int, float]], seed: int
) -> None:
    group = lossy(NODES, seed, settle_s=5.0)
    for fault, first, second, wait_s in faults:
        node, other = group[first], group[second]
        rest = [one for one in group.computers if one not in (node, other)]
        match fault:
            case "power off":
                node.power_off()
            case "kill":
                node.kill()
            case "start":
                node.start()
            case "leave":
                node.stop()
            case "stall":
                node.stall(wait_s)
            case "cut":
                group.partition([node, other], rest)
            case "deafen":
                group.one_way(rest, [node])
            case "heal":
                group.heal()
            case _:
                node.contribute(
                    msgspec.structs.replace(GIVES, draining=not node.settings.contribution.draining)
                )
        group.run(wait_s)
    group.run(1.0)
    group.heal()
    group.restart(*group.computers)
    # After a partition heals, each side dials the other at random intervals of about 10 to 60 s.
    group.until(lambda: agree(group), 240.0)
    group.until(lambda: len({one.core.presence._table.digest() for one in group.computers}) == 1, 240.0)
    assert agree(group)
