"""Record gossip: each node receives a message once, and writes are acknowledged on min(2, online) nodes."""

from __future__ import annotations

from collections import Counter
from types import ModuleType
from typing import Any

import pytest

from colla.core.contract.bounds import RecordConfig
from colla.core.contract.effects import Persist, Send
from colla.core.records.spreading import Carried, RecordsHeld, RecordsNews
from colla.model.errors import CollaError
from colla.model.ids import NodeId

NEWS = RecordsNews((), False)


def spread(group: Any, *, unbarriered: bool = False) -> list[Send]:
    first = group.boxes[0]
    first.multicast.spread(NEWS, [box.id for box in group.boxes], unbarriered=unbarriered)
    first.take_up()
    return [effect for effect in first.queue if isinstance(effect, Send)]


@pytest.mark.parametrize("size", [2, 3, 5, 12, 40])
@pytest.mark.parametrize("direct", [2, 3, 64])
def test_everybody_is_handed_the_message_once(lab: ModuleType, size: int, direct: int) -> None:
    group = lab.Lab(size, config=RecordConfig(multicast_direct_max=direct))
    sent = spread(group)
    assert len(sent) == min(size - 1, direct)
    group.run()
    assert [len(box.spread_to_me) for box in group.boxes] == [0] + [1] * (size - 1)
    assert group.boxes[-1].spread_to_me == [NEWS]


def test_up_to_the_bound_the_author_sends_to_each_itself(lab: ModuleType) -> None:
    group = lab.Lab(5, config=RecordConfig(multicast_direct_max=4))
    assert [send.message.recipients for send in spread(group)] == [(), (), (), ()]


def test_beyond_it_the_parts_are_even(lab: ModuleType) -> None:
    group = lab.Lab(11, config=RecordConfig(multicast_direct_max=4))
    sent = spread(group)
    assert sorted(len(send.message.recipients) for send in sent) == [1, 1, 2, 2]
    everybody = Counter(
        [send.to for send in sent] + [node for send in sent for node in send.message.recipients]
    )
    assert set(everybody.values()) == {1} and len(everybody) == 10


def test_unbarriered_stays_so_at_every_hop(lab: ModuleType) -> None:
    group = lab.Lab(7, config=RecordConfig(multicast_direct_max=2))
    assert all(send.unbarriered for send in spread(group, unbarriered=True))
    group.perform_all()
    _, receiver, _ = group.deliver()
    onward = [effect for effect in receiver.queue if isinstance(effect, Send)]
    assert onward and all(send.unbarriered and send.message.unbarriered for send in onward)


def test_a_hop_that_is_gone_costs_its_part_only(lab: ModuleType) -> None:
    group = lab.Lab(7, config=RecordConfig(multicast_direct_max=2))
    dead = spread(group)[0].to
    group.lose = lambda sender, receiver, message: receiver.id == dead
    group.run()
    assert sum(len(box.spread_to_me) for box in group.boxes) == 3


@pytest.mark.parametrize("case", ["garbage", "nested", "short_recipient", "short_origin", "too_long"])
def test_bad_messages_are_dropped_and_noticed(lab: ModuleType, case: str) -> None:
    group = lab.Lab(3)
    first, second, third = group.boxes
    payload = group.codec.encode(NEWS)
    bad = {
        "garbage": Carried(first.id, b"\xc1"),
        "nested": Carried(first.id, group.codec.encode(Carried(first.id, payload)), (third.id,)),
        "short_recipient": Carried(first.id, payload, (NodeId(b"x"),)),
        "short_origin": Carried(NodeId(b""), payload, (third.id,)),
        "too_long": Carried(first.id, b"x" * (lab.FRAME_BYTES_MAX + 1)),
    }[case]
    second.receive(first.id, bad)
    assert second.spread_to_me == []
    group.run()
    assert second.notices == ["peer_misbehaved"]
    assert third.spread_to_me == []


def test_it_never_goes_back_or_to_itself(lab: ModuleType) -> None:
    group = lab.Lab(3)
    first, second, third = group.boxes
    payload = group.codec.encode(NEWS)
    second.receive(first.id, Carried(first.id, payload, (first.id, second.id, third.id, third.id)))
    assert [effect.to for effect in second.queue if isinstance(effect, Send)] == [third.id]


def test_a_payload_that_fits_no_frame_is_refused(lab: ModuleType) -> None:
    group = lab.Lab(2)
    with pytest.raises(ValueError, match="longer than a frame"):
        group.boxes[0].multicast.spread(
            RecordsHeld(b"x" * (lab.FRAME_BYTES_MAX + 1), ()), [group.boxes[1].id]
        )


NOTES = "notes"


def test_a_write_is_concluded_when_a_second_node_holds_it(lab: ModuleType) -> None:
    group = lab.Lab(2)
    first, second = group.boxes
    first.write("a", b"x", request=7)
    assert first.concluded == []
    group.run()
    assert first.concluded == [(7, 2)]
    assert lab.contents(second.book) == lab.contents(first.book)


def test_alone_one_copy_is_all_there_can_be(lab: ModuleType) -> None:
    group = lab.Lab(1)
    (only,) = group.boxes
    only.write("a", request=7)
    assert only.concluded == [], "it is not on the disk yet"
    only.perform()
    assert only.concluded == [(7, 1)]


def test_the_copy_counts_only_when_it_is_on_the_other_disk(lab: ModuleType) -> None:
    group = lab.Lab(2)
    first, second = group.boxes
    first.write("a", request=7)
    while first.queue:
        first.perform()
    group.deliver()
    assert isinstance(second.queue[0], Persist)
    second.perform()
    assert second.durable.records == first.durable.records
    second.perform()
    (held,) = [message for _, _, message in (group.deliver(),)]
    assert isinstance(held, RecordsHeld)
    assert first.concluded == [(7, 2)]


def test_nothing_leaves_before_it_is_durable_here(lab: ModuleType) -> None:
    group = lab.Lab(2)
    first = group.boxes[0]
    first.write("a", request=7)
    assert isinstance(first.queue[0], Persist)


def test_without_an_answer_the_write_is_concluded_after_a_while_and_says_so(lab: ModuleType) -> None:
    group = lab.Lab(3)
    first = group.boxes[0]
    group.lose = lambda sender, receiver, message: True
    first.write("a", request=7)
    group.run()
    assert first.concluded == []
    group.pass_time(group.config.copies_timeout_s + 0.1)
    assert first.concluded == [(7, 1)]
    group.pass_time(10)
    assert first.concluded == [(7, 1)], "once"


def test_a_late_disk_is_waited_for(lab: ModuleType) -> None:
    group = lab.Lab(1)
    (only,) = group.boxes
    only.write("a", request=7)
    persist = only.queue.pop(0)
    group.perform_all()
    group.pass_time(10)
    assert only.concluded == []
    only.stored(persist.id)
    assert only.concluded == [(7, 1)]


def test_only_some_are_asked_and_all_are_told(lab: ModuleType) -> None:
    group = lab.Lab(8)
    first = group.boxes[0]
    asked = []
    group.lose = lambda sender, receiver, message: (
        (
            asked.append(message) if isinstance(message, RecordsHeld) else None  # type: ignore[func-returns-value]
        )
        or False
    )
    first.write("a", request=7)
    group.run()
    assert len(asked) == group.config.copies_asked
    assert len(set(group.fingerprints())) == 1
    assert first.concluded == [(7, 2)]


def test_one_who_was_not_asked_is_not_counted(lab: ModuleType) -> None:
    group = lab.Lab(2)
    first, second = group.boxes
    group.lose = lambda sender, receiver, message: True
    first.write("a", request=7)
    group.run()
    (record,) = first.book.all_records(NOTES)
    stranger = lab.Lab(3).boxes[2]
    first.receive(stranger.id, RecordsHeld(record.log.id, (record.number,)))
    first.receive(second.id, RecordsHeld(record.log.id, (99,)))
    assert first.concluded == []
    first.receive(second.id, RecordsHeld(record.log.id, (record.number,)))
    assert first.concluded == [(7, 2)]


def test_a_write_of_several_records_needs_all_of_them_elsewhere(lab: ModuleType) -> None:
    config = RecordConfig(multicast_batch_records_max=2)
    group = lab.Lab(2, config=config)
    first, _ = group.boxes
    items = [(lab.key(name), name.encode()) for name in "abc"]
    first.write_all(items, request=7)
    assert [change.key for change in first.book.take_changes()] == [key for key, _ in items]
    group.perform_all()
    assert len(group.wire) == 2, "three records in batches of two"
    group.deliver(1)
    group.perform_all()
    group.deliver(1)
    assert first.concluded == [], "only one of two batches is held"
    group.run()
    assert first.concluded == [(7, 2)]


def test_batches_fit_into_frames(lab: ModuleType) -> None:
    group = lab.Lab(2)
    first, second = group.boxes
    items = [(lab.key(str(number)), b"x" * 40_000) for number in range(8)]
    first.write_all(items, request=7)
    group.run()
    assert first.concluded == [(7, 2)]
    assert len(second.book.all_records(NOTES)) == 8


def test_no_items_are_written_at_once(lab: ModuleType) -> None:
    (only,) = lab.Lab(1).boxes
    only.write_all([], request=7)
    assert only.concluded == [(7, 1)]
    assert only.queue == []


def test_too_many_writes_on_their_way_are_refused(lab: ModuleType) -> None:
    (only,) = lab.Lab(1, config=RecordConfig(writes_pending_max=2)).boxes
    only.write("a", request=1)
    only.write("b", request=2)
    with pytest.raises(CollaError) as caught:
        only.write("c", request=3)
    assert caught.value.code == "busy"
    assert len(only.book.all_records(NOTES)) == 2
    only.lab.run()
    only.write("c", request=3)


def test_news_with_too_many_records_are_dropped(lab: ModuleType) -> None:
    group = lab.Lab(2, config=RecordConfig(multicast_batch_records_max=2))
    first, second = group.boxes
    signed = tuple(lab.forge(5, number, lab.key(str(number))).signed for number in (1, 2, 3))
    news = RecordsNews(signed, True)
    second.receive(first.id, Carried(first.id, group.codec.encode(news)))
    assert lab.contents(second.book) == []
    group.run()
    assert second.notices == ["peer_misbehaved"]


def test_rejected_news_are_not_acknowledged(lab: ModuleType) -> None:
    group = lab.Lab(2)
    first, second = group.boxes
    bad = lab.tamper(lab.forge(0, 1, lab.key("a")), body=b"forged")
    good = lab.forge(0, 2, lab.key("b"))
    second.receive(first.id, Carried(first.id, group.codec.encode(RecordsNews((bad, good.signed), True))))
    sent = [effect.message for effect in second.queue if hasattr(effect, "message")]
    assert sent == [RecordsHeld(good.log.id, (2,))]


def test_news_that_were_known_are_acknowledged_again(lab: ModuleType) -> None:
    group = lab.Lab(2)
    first, second = group.boxes
    good = lab.forge(0, 1, lab.key("b"))
    for _ in range(2):
        second.receive(first.id, Carried(first.id, group.codec.encode(RecordsNews((good.signed,), True))))
    sent = [effect.message for effect in second.queue if hasattr(effect, "message")]
    assert sent == [RecordsHeld(good.log.id, (1,))] * 2


@pytest.mark.parametrize("cut", range(12))
def test_a_crash_between_any_two_effects_loses_nothing_acknowledged(lab: ModuleType, cut: int) -> None:
    """The author crashes after `cut` effects. Acknowledged writes survive, and no number is reused."""
    group = lab.Lab(2)
    first, second = group.boxes
    for number in range(4):
        first.write("abca"[number], b"%d" % number, request=number)
    for _ in range(min(cut, len(first.queue))):
        first.perform()
        while group.wire:
            group.deliver()
            while second.queue:
                second.perform()
    answered = [request for request, _ in first.concluded]
    first = group.restart(first)
    held = {record.body for record in group.ever.values()}
    assert all(b"%d" % request in held for request in answered)
    first.write("d", b"after", request=9)
    group.run()
    group.meet_all()
    assert len(set(group.fingerprints())) == 1
    assert first.notices == [] and second.notices == []
    by_number = [record.number for record in group.ever.values()]
    assert len(by_number) == len(set(by_number))
