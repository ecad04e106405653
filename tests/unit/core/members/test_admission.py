"""The admission handshake: accepting peers, rejecting peers, and joining a group.

The tests forge the messages of unknown peers. All other nodes run in the simulator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec
import pytest
from together import Ears, hear, together

from colla.core.contract.bounds import Config, MembershipConfig
from colla.core.contract.codec import Message
from colla.core.contract.effects import Answer, CloseLink, Dial, Refusal
from colla.core.contract.events import LinkClosed, LinkOpened, PeerAccepted
from colla.core.contract.roles import Role
from colla.core.members.admission import (
    ADMISSION_MESSAGES,
    Greeting,
    JoinRefusal,
    JoinRequest,
    Proof,
    ProofWanted,
    Refused,
    Versions,
    Welcome,
    watchword,
)
from colla.core.members.facts import Settled, check_record
from colla.core.members.requests import GiveRole, InvitePerson
from colla.core.members.tickets import Contact, TicketText, read_ticket, write_ticket
from colla.core.records.sessions import Sessions
from colla.core.records.spreading import Multicast
from colla.model.contribution import AgentKind
from colla.model.ids import LogId, NodeId, digest
from colla.model.keys import SecretKey
from colla.model.record import (
    TOPIC_MEMBERSHIP,
    Key,
    Log,
    Payload,
    Record,
    SignedRecord,
    Stamp,
    encode_body,
    sign_record,
)
from colla.sim.computer import PRODUCT, Computer
from colla.sim.group import GIVES, SimGroup
from colla.sim.network import Losing

MALLORY = SecretKey(bytes([9]) * 32)
OWNER = SecretKey(bytes([8]) * 32)
LIMITS = PRODUCT.membership


def friends(count: int = 2, limits: MembershipConfig = LIMITS) -> tuple[SimGroup, Ears]:
    """Return a fully connected group and a recorder of its effects."""
    group = together(count, config=Config(membership=limits), settle_s=3.0)
    return group, Ears(group)


def away(ears: Ears) -> list[tuple[NodeId, str]]:
    """Return the peer and the reason of each link that a node closed."""
    return [(effect.peer, effect.reason) for _, effect in ears.of(CloseLink)]


def refusals(ears: Ears) -> list[str]:
    """Return the codes of the `JoinRefusal` messages that were sent."""
    return [message.code for *_, message in ears.sent(JoinRefusal)]


def answers(ears: Ears) -> list[tuple[str, str]]:
    """Return the node name and error code of each join request that failed."""
    found = [(name, effect.result) for name, effect in ears.of(Answer)]
    return [(name, result.code) for name, result in found if isinstance(result, Refusal)]


def accepts(one: Computer, other: Computer) -> bool:
    return other.node in one.core.admission.peers()


def greeting(
    at: SimGroup, to: Computer | None = None, by: bytes = MALLORY.public, **changes: object
) -> Greeting:
    word = watchword(at.group, NodeId(by), (to or at[0]).node)
    return msgspec.structs.replace(Greeting(word, Versions(1, 1), 1, b"other"), **changes)


def knock(at: Computer, *messages: Message, by: SecretKey = MALLORY, address: str = "10.9.9.9:1") -> NodeId:
    """Open a link from a fake peer, deliver `messages`, and return the peer's ID."""
    peer = NodeId(by.public)
    at.post(LinkOpened(peer, (address,)))
    for message in messages:
        hear(at, peer, message)
    return peer


def signed_by_mallory(group: SimGroup, key: Key, body: bytes, number: int = 1) -> Record:
    log = Log(NodeId(MALLORY.public), LogId(bytes(16)), TOPIC_MEMBERSHIP)
    return sign_record(group.group, MALLORY, Payload(log, number, key, Stamp(1), (), body))


def held(computer: Computer) -> tuple[Record, ...]:
    return computer.core.book.all_records(TOPIC_MEMBERSHIP)


def ticket_of(computer: Computer, group: SimGroup, **changes: object) -> TicketText:
    return msgspec.structs.replace(read_ticket(group.invite(computer)), **changes)


def contact(computer: Computer) -> Contact:
    return Contact(computer.node, (computer.address,))


def test_founding_joining_and_a_further_computer_of_ones_own() -> None:
    group = SimGroup(1)
    ada = group[0]
    (member,), (node,) = ada.core.membership.members(), ada.core.membership.nodes()
    assert (member.name, member.role, member.seniority) == ("m0", "administrator", 0)
    assert (node.id, node.name, node.member) == (ada.node, "n0", member.id)
    bob, laptop = group.join(), group.join_own(ada)
    eve = group.join(inviter=laptop)
    group.run(3.0)
    assert ada.core.membership.owner_of(laptop.node) == member.id
    assert sorted(one.role for one in eve.core.membership.members()) == ["administrator", "member", "member"]
    assert len({one.core.membership.fingerprint() for one in group.computers}) == 1
    assert accepts(ada, bob) and accepts(bob, ada)
    assert sum(notice.kind == "admitted" for _, notice in ada.notices) == 2


def test_known_members_accept_each_other_by_greetings_alone() -> None:
    group, ears = friends()
    ada, bob = group.computers
    assert ada.links is not None
    ada.links.close_all("it broke")
    assert not accepts(ada, bob)
    group.until(lambda: accepts(ada, bob) and accepts(bob, ada), 5.0)
    group.run(2.0)
    # Greetings that cross in flight are each answered once more.
    said = ears.sent(*ADMISSION_MESSAGES)
    assert {type(message) for *_, message in said} == {Greeting} and len(said) <= 4


def test_a_new_member_proves_itself_to_a_node_that_had_not_heard_of_it() -> None:
    group, ears = friends(3)
    behind = group[2]
    group.network.add(Losing((*Multicast.MESSAGES, *Sessions.MESSAGES), targets=[behind.name]))
    new = group.join(inviter=group[0])
    group.until(lambda: accepts(behind, new), 20.0)
    assert behind.core.membership.node(new.node) is not None
    assert (behind.name, new.node, ProofWanted()) in ears.sent(ProofWanted)


def test_a_stranger_is_refused_and_makes_nobody_store_anything() -> None:
    group, ears = friends()
    ada, before = group[0], held(group[0])
    stranger = group.newcomer()
    stranger.settings.peers = ((ada.node, (ada.address,)),)
    stranger.start()
    group.run(5.0)
    assert (stranger.node, "stranger") in away(ears)
    assert held(ada) == before
    assert any(notice.kind == "refused_by_peer" for _, notice in stranger.notices)


def foreign_proof(group: SimGroup) -> Iterator[Message]:
    yield greeting(group)
    yield Proof(tuple(record.signed for record in held(SimGroup(2)[0])), True)


def mislabelled_proof(group: SimGroup) -> Iterator[Message]:
    yield greeting(group)
    body = encode_body(Settled(bytes(32), NodeId(MALLORY.public)))
    record = signed_by_mallory(group, Key("settled", digest(b"something else")[:16]), body)
    with pytest.raises(ValueError, match="digest"):
        check_record(record)
    yield Proof((record.signed,), False)


def endless_proof(group: SimGroup) -> Iterator[Message]:
    yield greeting(group)
    yield Proof((SignedRecord(bytes(LIMITS.proof_bytes_max), bytes(64)),), False)


@pytest.mark.parametrize(
    ("says", "code"),
    [
        (foreign_proof, "bad_proof"),
        (mislabelled_proof, "bad_proof"),
        (endless_proof, "proof_too_long"),
        (lambda group: [greeting(group, watchword=group.group)], "other_group"),
        (lambda group: [greeting(group, by=OWNER.public)], "other_group"),
        (lambda group: [greeting(group, versions=Versions(2, 3))], "other_version"),
        (lambda group: [ProofWanted()] * (LIMITS.handshake_messages_max + 1), "busy"),
        (lambda group: [], "silent"),
    ],
)
def test_who_is_sent_away(says: Callable[[SimGroup], list[Message]], code: str) -> None:
    group, ears = friends(1)
    before = held(group[0])
    peer = knock(group[0], *says(group))
    group.run(LIMITS.greeting_timeout_s + 2.0 if code == "silent" else 0.1)
    assert away(ears) == [(peer, code)]
    assert held(group[0]) == before


def test_neighbouring_versions_interoperate() -> None:
    group, _ = friends()
    ada, bob = group.computers
    bob.core.admission._versions = Versions(1, 2)
    assert ada.links is not None
    ada.links.close_all("it broke")
    group.until(lambda: accepts(ada, bob) and accepts(bob, ada), 5.0)


def test_too_many_strangers_and_too_frequent_ones_are_sent_away() -> None:
    limits = msgspec.structs.replace(LIMITS, peers_pending_max=3, strangers_per_address_max=2)
    group, ears = friends(1, limits)
    ada, keys = group[0], [SecretKey(bytes([number + 1]) * 32) for number in range(7)]
    for number, key in enumerate(keys[:4]):
        knock(ada, by=key, address=f"10.1.0.{number}:1")
    assert away(ears) == [(NodeId(keys[3].public), "busy")]
    for key in keys[:4]:
        ada.post(LinkClosed(NodeId(key.public), "gone"))
    for port, key in enumerate(keys[4:]):
        ada.post(LinkClosed(knock(ada, by=key, address=f"10.2.0.1:{port}"), "gone"))
    assert away(ears)[1:] == [(NodeId(keys[6].public), "busy")]
    group.run(61.0)
    knock(ada, by=keys[0], address="10.2.0.1:9")
    assert len(away(ears)) == 2


@pytest.mark.parametrize("count", [1, 2, 3])
def test_lost_greetings_and_proofs_are_repeated(count: int) -> None:
    group, _ = friends(3)
    group.network.add(Losing((*Multicast.MESSAGES, *Sessions.MESSAGES), targets=["n2"]))
    lost = Losing(ADMISSION_MESSAGES, targets=["n2", "n3"], count=count)
    new = group.join(inviter=group[0])
    group.network.add(lost)
    assert new.links is not None
    new.links.close_all("it broke")
    group.until(lambda: accepts(group[2], new) and accepts(new, group[2]), 20.0)
    assert not lost.left


def test_a_restart_on_the_same_link_is_told() -> None:
    group, _ = friends()
    ada, bob = group.computers
    admission, now = ada.core.admission, ada.clock.now()
    start = bob.core.outbox.start_number
    assert admission.message(bob.node, greeting(group, by=bob.node, start=start), now) == []
    again = greeting(group, by=bob.node, start=start + 1)
    assert admission.message(bob.node, again, now) == [PeerAccepted(bob.node, start + 1)]


def test_refusals_of_joins() -> None:
    group, ears = friends(1)
    expired = group.answer(group[0], InvitePerson(expiry_s=60.0)).text  # type: ignore[attr-defined]
    used = group.invite()
    first = group.prepare_join(used)
    first.start()
    group.until(lambda: group.joined(first), 10.0)
    group.run(70.0)
    unknown = write_ticket(ticket_of(group[0], group, seed=bytes(32)))
    for ticket, code in ((expired, "clocks_differ"), (used, "ticket_used"), (unknown, "ticket_unknown")):
        joiner = group.prepare_join(ticket)
        joiner.start()
        group.run(LIMITS.join_timeout_s + 3.0)
        assert (joiner.name, code) in answers(ears)
        assert not group.joined(joiner) and group[0].core.membership.node(joiner.node) is None
        joiner.power_off()


def test_a_wrong_clock_keeps_nobody_out_while_another_computer_lets_in() -> None:
    group, ears = friends()
    ada, bob = group.computers
    ticket = ticket_of(ada, group, contacts=(contact(bob), contact(ada)))
    group.run(1.0)
    bob.clock.jump(30 * 86400.0)
    ada.stall(2.0)
    joiner = group.prepare_join(write_ticket(ticket))
    joiner.start()
    group.until(lambda: group.joined(joiner), 10.0)
    assert set(refusals(ears)) == {"ticket_expired"} and not answers(ears)


def test_a_claim_of_another_node_or_with_a_wrong_signature_is_refused() -> None:
    group, ears = friends(1)
    ticket = ticket_of(group[0], group)
    claim = ticket.claim(NodeId(MALLORY.public), "bob", OWNER, "bob-owner")
    of_another = ticket.claim(group[0].node, "bob", OWNER, "bob-owner")
    forged = msgspec.structs.replace(claim, node_name="better-name")
    knock(group[0], greeting(group, joining=True), JoinRequest(of_another), JoinRequest(forged))
    group.run(0.1)
    assert refusals(ears) == ["bad_signature"] * 2
    hear(group[0], NodeId(MALLORY.public), JoinRequest(claim))
    group.run(0.1)
    assert ears.sent(Welcome), "the ticket is good still"


def test_repeating_a_join_changes_nothing() -> None:
    group, _ = friends(1)
    lost = Losing((Welcome,), count=1)
    group.network.add(lost)
    group.join()
    assert not lost.left
    assert [record.key.kind for record in held(group[0])].count("admitted") == 1


def test_a_node_without_group_agent_tells_where_those_are_that_have_one() -> None:
    group, ears = friends()
    ada, bob = group.computers
    agents = tuple(kind for kind in GIVES.agents if kind is not AgentKind.GROUP)
    bob.contribute(msgspec.structs.replace(GIVES, agents=agents))
    ticket = ticket_of(ada, group, contacts=(contact(bob),))
    group.run(2.0)
    joiner = group.prepare_join(write_ticket(ticket))
    joiner.start()
    group.until(lambda: group.joined(joiner), 10.0)
    # A joiner without a valid token receives no contacts.
    bad = msgspec.structs.replace(ticket, seed=bytes(32)).claim(NodeId(MALLORY.public), "x", OWNER, "x")
    knock(bob, greeting(group, bob, joining=True), JoinRequest(bad))
    group.run(0.1)
    told = [message for *_, message in ears.sent(JoinRefusal)]
    assert [(one.code, [each.node for each in one.contacts]) for one in told] == [
        ("not_admitting", [ada.node]),
        ("not_admitting", []),
    ]


def test_a_guests_computer_lets_nobody_in() -> None:
    group, ears = friends()
    ada, bob = group.computers
    group.answer(ada, GiveRole(group.owner(bob).id, Role.GUEST))
    joiner = group.prepare_join(write_ticket(ticket_of(ada, group, contacts=(contact(bob),))))
    joiner.start()
    group.until(lambda: group.joined(joiner), 10.0)
    assert [(who, said.code) for who, _, said in ears.sent(JoinRefusal)] == [(bob.name, "not_admitting")]


def test_a_node_that_may_not_write_yet_lets_in_a_moment_later() -> None:
    group, ears = friends()
    ada, ticket = group[0], ticket_of(group[0], group)
    group.run(1.0)
    ada.kill()
    ada.start()
    claim = ticket.claim(NodeId(MALLORY.public), "bob", OWNER, "bob-owner")
    peer = knock(ada, greeting(group, joining=True), JoinRequest(claim))
    group.run(0.02)
    assert refusals(ears) == ["not_ready"]
    group.run(3.0)
    hear(ada, peer, JoinRequest(claim))
    group.run(0.1)
    assert ears.sent(Welcome)


def test_nobody_answers() -> None:
    group, ears = friends()
    joiner = group.prepare_join(group.invite())
    group.crash(*group.computers[:2])
    joiner.start()
    group.run(LIMITS.join_timeout_s + 3.0)
    assert answers(ears) == [(joiner.name, "nobody_answered")]


def test_a_joiner_does_not_believe_a_fake_group() -> None:
    """The genuine bootstrap record is not enough without proof that the joiner was admitted."""
    group, ears = friends(1)
    founding = held(group[0])
    nowhere = Contact(NodeId(MALLORY.public), ("10.9.9.9:1",))
    joiner = group.prepare_join(write_ticket(ticket_of(group[0], group, contacts=(nowhere,))))
    joiner.start()
    for records in (held(SimGroup(5)[0]), founding):
        signed = tuple(record.signed for record in records)
        peer = knock(joiner, greeting(group, joiner))
        group.run(LIMITS.join_repeat_s + 0.1)  # The joiner retries a rejected contact only after this delay.
        assert peer in [to for _, to, _ in ears.sent(JoinRequest)]
        ears.effects.clear()
        hear(joiner, peer, Welcome(signed, True))
        group.run(0.1)
        assert away(ears) == [(peer, "false_group")]
        assert not group.joined(joiner) and not held(joiner)


def test_who_has_not_said_the_watchword_is_neither_told_nor_believed() -> None:
    group, ears = friends(1)
    ada, elsewhere = group[0], Contact(NodeId(OWNER.public), ("10.8.8.8:1",))
    nowhere = Contact(ada.node, ("10.9.9.8:1",))
    joiner = group.prepare_join(write_ticket(ticket_of(ada, group, contacts=(nowhere,))))
    joiner.start()
    group.run(0.5)
    for at in (ada, joiner):
        peer = knock(
            at, ProofWanted(), JoinRefusal("not_admitting", "", (elsewhere,)), Refused("removed", "Go.")
        )
        group.run(0.1)
        assert not at.core.admission.why_out()
        hear(at, peer, ears.sent(Greeting)[-1][-1])
        group.run(0.1)
    assert {type(said) for *_, said in ears.sent(*ADMISSION_MESSAGES)} == {Greeting, Refused}
    assert {said.membership for *_, said in ears.sent(Greeting)} == {b""}
    assert elsewhere.node not in [dial.node for _, dial in ears.of(Dial)]


def test_a_guests_relay_is_nobodys() -> None:
    group, _ = friends()
    ada, bob = group.computers
    bob.contribute(msgspec.structs.replace(GIVES, relay="http://192.0.2.1:3340"))
    group.until(lambda: bool(ada.core.presence.entry(bob.node).announcement.contribution.relay), 5.0)
    group.answer(ada, GiveRole(group.owner(bob).id, Role.GUEST))
    assert not ada.core.presence.entry(bob.node).announcement.contribution.relay
