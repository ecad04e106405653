"""Objects that services store: who can decrypt and write them, their quota, and their removal."""

from __future__ import annotations

import pytest

from colla.core.contract.bounds import Config, QuotaConfig
from colla.core.contract.effects import Refusal
from colla.core.contract.events import MessageReceived
from colla.core.contract.roles import Role
from colla.core.members.requests import GiveRole
from colla.core.objects.names import KIND_ENDED, KIND_KEY, Named, UnderKey, decode_given, key_of
from colla.core.objects.requests import NameObject, RemoveName
from colla.core.records.spreading import RecordsNews
from colla.core.services.requests import AdoptService, EliminateService, EntrustService
from colla.model.errors import CollaError
from colla.model.ids import LogId, ObjectId, digest
from colla.model.record import TOPIC_PROGRAMS, Key, Log, Payload, Stamp, encode_body, sign_record
from colla.model.service import Hidden, RunsOn
from colla.sim.computer import Computer
from colla.sim.group import SimGroup


class Story:
    """Three members, of whom the first owns a service. An object's content key stands in for its content."""

    def __init__(self, **quotas: int) -> None:
        self.group = SimGroup(0, config=Config(quotas=QuotaConfig(taken_over_at_once=2, **quotas)))
        self.group.grow(3)
        self.owner, self.runner, self.other = self.group.computers
        self.deploy("notes", self.owner)

    def deploy(self, name: str, at: Computer) -> None:
        self.service = self.group.deploy(name, 1, at, active=False)
        self.settle()

    def path(self, name: str) -> str:
        return f".services/{self.service.hex()}/{name}"

    def settle(self) -> None:
        self.group.run(2.0)
        self.group.until(
            lambda: len({one.core.book.fingerprint(one.core.book.topics) for one in self.group.up()}) == 1,
            90.0,
            "all hold the same",
        )

    def entrust(self, computer: Computer) -> None:
        self.group.answer(self.owner, EntrustService(self.service, RunsOn(nodes=(computer.node.hex(),))))

    def write(self, computer: Computer, name: str, text: str = "text") -> str:
        named = Named(self.path(name), ObjectId(digest(text.encode())), 1, 1, 1, False)
        answer = self.group.answer(
            computer, NameObject(named, None, True, Hidden(text.encode().ljust(32).hex()))
        )
        return answer.code if isinstance(answer, Refusal) else "kept"

    def read(self, computer: Computer, name: str) -> str | None:
        entry = computer.core.names.find(self.path(name))
        if entry is None or entry.current.named is None:
            return None
        try:
            return computer.core.programs.content_key(entry.current.named).decode().strip()
        except CollaError as error:
            return error.code

    def key_holders(self, name: str) -> set[Computer]:
        """Return the nodes for which the object's key is encrypted, regardless of access checks."""
        entry = self.owner.core.names.find(self.path(name))
        assert entry and entry.current.named and entry.current.named.under
        about = Key(KIND_KEY, self.service + entry.current.named.under.key)
        records = self.owner.core.book.versions(TOPIC_PROGRAMS, about)
        return {self.group.of(one.node) for record in records for one in decode_given(record.body).keys}

    def forge(self, liar: Computer, name: str, number: int) -> None:
        """Forge a record in the attacker's log that writes `name`, or that ends all names if `name`
        is empty.
        """
        logs = [one.log for one in liar.core.book.all_records(TOPIC_PROGRAMS) if one.log.node == liar.node]
        log = logs[0] if logs else Log(liar.node, LogId(bytes(16)), TOPIC_PROGRAMS)
        named = Named(
            self.path(name), ObjectId(bytes(32)), 1, 1, 1, False, None, UnderKey(bytes(16), bytes(48))
        )
        key, body = (key_of(named.path), encode_body(named)) if name else (Key(KIND_ENDED, self.service), b"")
        identity = liar.settings.identity
        record = sign_record(
            identity.group, identity.secret, Payload(log, number, key, Stamp(2**47), (), body)
        )
        self.owner.post(MessageReceived(liar.node, RecordsNews((record.signed,), False)))
        self.group.until(lambda: self.owner.core.book.holds(record.signed) is not None, 5.0)


def test_only_computers_that_may_run_it_have_keys_and_a_say() -> None:
    story = Story()
    story.entrust(story.runner)
    story.settle()
    assert [story.write(one, "a") for one in (story.runner, story.other)] == ["kept", "not_allowed"]
    story.forge(story.other, "a", 1)
    assert story.read(story.owner, "a") == "text"
    assert story.key_holders("a") == {story.owner, story.runner}


def test_who_comes_later_gets_the_key_without_the_owner_and_a_guest_never() -> None:
    story = Story()
    group = story.group
    group.answer(story.owner, GiveRole(group.owner(story.other).id, Role.GUEST))
    story.write(story.owner, "a")
    story.settle()
    group.crash(story.owner)
    late = group.join(inviter=story.runner)
    group.until(lambda: story.read(late, "a") == "text", 30.0)
    group.restart(story.owner)
    story.settle()
    assert story.key_holders("a") == {story.owner, story.runner, late}


def test_of_who_was_taken_out_the_past_stays_whatever_it_does_and_it_reads_no_future() -> None:
    story = Story()
    story.write(story.owner, "removed")
    story.settle()
    story.group.answer(story.runner, RemoveName(story.path("removed"), replace=True))
    for name in "abcde":
        story.write(story.runner, name)
    story.settle()
    story.group.partition([story.runner], [story.owner, story.other])
    story.entrust(story.other)
    assert story.write(story.runner, "a", "too late") == story.write(story.runner, "late") == "kept"
    story.group.heal()
    story.settle()
    for name, number in (("b", 1), ("backdated", 2), ("", 100)):
        story.forge(story.runner, name, number)
        assert [story.read(story.owner, name) for name in "abcde"] == ["text"] * 5
        assert [story.read(story.owner, name) for name in ("removed", "late", "backdated")] == [None] * 3
    story.write(story.owner, "new")
    assert story.key_holders("new") == {story.owner, story.other}


def test_it_goes_with_its_service_to_a_new_owner_who_is_away() -> None:
    story = Story()
    story.entrust(story.runner)
    story.write(story.owner, "a")
    story.group.crash(story.other)
    story.group.answer(story.owner, AdoptService(story.service, story.group.owner(story.other).id))
    story.settle()
    assert story.read(story.runner, "a") == "text"
    story.group.restart(story.other)
    story.group.until(lambda: not story.runner.core.names.frontiers(story.service), 60.0)
    story.settle()
    assert story.read(story.runner, "a") == story.read(story.other, "a") == "text"


@pytest.mark.parametrize("quota", [{"names": 3}, {"programs_bytes": 2000}, {"member_bytes": 32_000}], ids=str)
def test_the_quota_is_not_the_computers_and_comes_back(quota: dict[str, int]) -> None:
    story = Story(**quota)
    group = story.group

    def fill() -> int:
        return next(nth for nth in range(99) if story.write(story.runner, f"{nth:0200}") == "quota_reached")

    assert (first := fill()) > 1
    own = Named("mine", ObjectId(bytes(32)), 1, 1, 1, False)
    assert not isinstance(group.answer(story.runner, NameObject(own)), Refusal)
    group.crash(story.runner)
    group.answer(story.owner, EliminateService(story.service))
    assert not list(story.owner.core.names.entries(".services"))
    group.restart(story.runner)
    group.until(lambda: all(len(one.core.book.all_records(TOPIC_PROGRAMS)) == 1 for one in group.up()), 60.0)
    story.deploy("next", story.owner)
    assert fill() >= first - 1


def test_more_services_are_no_more_room_and_take_none_from_other_members() -> None:
    story = Story(programs_bytes=100)
    story.write(story.runner, "a")
    story.deploy("second", story.owner)
    assert story.write(story.runner, "a") == "quota_reached"
    story.deploy("own", story.runner)
    assert story.write(story.runner, "a") == "kept"
