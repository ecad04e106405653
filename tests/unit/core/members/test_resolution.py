"""Membership resolution: concurrent removals, roles, join tokens, and regressions from simulation.

Members write records concurrently without seeing each other's, then all nodes synchronize.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from colla.core.contract.bounds import MembershipConfig
from colla.core.contract.roles import Role
from colla.core.members.admission import judge_join
from colla.core.members.facts import Admitted, Appointed, Body, Removed, Renamed, Settled, Through, consent
from colla.core.members.tickets import Contact, make_invitation, read_ticket
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, digest
from colla.model.keys import SecretKey
from colla.model.record import TOPIC_CATALOGUE, TOPIC_MEMBERSHIP, Key, Record, encode_body
from lab.membership import Case, MembershipWorld, Person

ADMINISTRATOR, MEMBER, GUEST = Role.ADMINISTRATOR, Role.MEMBER, Role.GUEST


class Club:
    """A group whose members start with the same records. Later writes stay local until `sync`."""

    def __init__(self, *roles: Role) -> None:
        """Create the founder and one member per role, in order of seniority."""
        self.world = MembershipWorld(Case(1, lawless=0.0))
        for role in roles:
            self.come(role)

    @property
    def people(self) -> list[Person]:
        return self.world.people

    def come(self, role: Role = MEMBER, inviter: int = 0, **more: Any) -> Person:
        """Add a member with a join token from `inviter`, then synchronize all nodes."""
        ticket = self.ticket(self.people[inviter], role, **more)
        joiner = self.use(ticket, self.people[inviter])
        assert joiner is not None
        self.meet()
        return joiner

    def ticket(
        self, inviter: Person, role: Role = MEMBER, uses: int = 1, member: MemberId | None = None
    ) -> Any:
        own_computer = member is not None
        inviter.core.administering.may_invite(role, own_computer, member or MemberId(b""))
        self.tick()
        world = self.world
        invitation = make_invitation(
            inviter.core.identity,
            inviter.membership,
            [Contact(inviter.id, ("192.0.2.1:1",))],
            own_computer,
            1e6,
            world.rng,
            world.now,
            role,
            uses,
            member or MemberId(b""),
        )
        inviter.write(invitation.body)
        return read_ticket(invitation.text)

    def use(self, ticket: Any, by: Person) -> Person | None:
        """Ask `by` to admit a new member. Return None if the join token is rejected."""
        self.tick()
        world = self.world
        joiner = Person(world, f"n{len(self.people)}", world.key(), world.key())
        claim = ticket.claim(joiner.id, joiner.name, joiner.member, f"m{len(self.people)}")
        claim = consent(world.group, claim, joiner.core.identity.secret)
        if judge_join(by.membership, claim, joiner.id, MembershipConfig(), world.now).code:
            return None
        by.write(
            Admitted(claim, world.now.wall_s, by.membership.heads(), by.membership.roster.namesakes(claim))
        )
        records = [record.signed for record in by.core.book.all_records("membership")]
        joiner.core.book.receive(records)
        joiner.look()
        self.people.append(joiner)
        return joiner

    def meet(self, *some: Person) -> None:
        """Synchronize the records of the given members, or of all members."""
        people = list(some) or self.people
        for _ in range(3):
            for one in people:
                for other in people:
                    self.world.meet(one, other, anyhow=True)

    def tick(self) -> None:
        self.world.now = self.world.now.later(1.0)

    def write(self, person: Person, body: Body) -> Record:
        self.tick()
        return person.write(body)

    def note(self, person: Person) -> Record:
        """Write an arbitrary record to the catalog topic."""
        return person.keep(TOPIC_CATALOGUE, Key("note", self.world.rng.randbytes(16)), b"")

    def roles(self, of: Person | None = None) -> dict[str, str]:
        """Return the first letter of each member's role by name, checking that all views agree."""
        views = [
            {info.name: info.role for info in person.membership.members()}
            for person in ([of] if of else self.people)
        ]
        assert all(view == views[0] for view in views)
        return {name: role[0] for name, role in views[0].items()}

    def remove(self, by: Person, whom: Person, reason: str = "") -> Record:
        return self.write(by, by.core.administering.remove(member_of(by, whom), reason, self.world.now))

    def appoint(self, by: Person, whom: Person, role: Role) -> Record:
        return self.write(by, by.core.administering.appoint(member_of(by, whom), role))


def member_of(seen_by: Person, person: Person) -> MemberId:
    member = seen_by.membership.owner_of(person.id)
    assert member is not None
    return member


def codes(calls: Iterable[Any]) -> list[str]:
    found = []
    for call in calls:
        with pytest.raises(CollaError) as refused:
            call()
        found.append(refused.value.code)
    return found


def test_roles_say_who_may_do_what() -> None:
    club = Club(MEMBER, GUEST)
    ada, ben, gus = club.people
    assert club.roles() == {"m0": "a", "m1": "m", "m2": "g"}
    bens, gusts = ben.core.administering, gus.core.administering
    assert (
        codes(
            (
                lambda: bens.remove(member_of(ben, gus), "", club.world.now),
                lambda: bens.appoint(member_of(ben, gus), MEMBER),
                lambda: bens.appoint(member_of(ben, ben), ADMINISTRATOR),
                lambda: bens.retire(ada.id, "", club.world.now),
                lambda: bens.rename_member(member_of(ben, ada), "other"),
                lambda: bens.may_invite(ADMINISTRATOR, False, MemberId(b"")),
                lambda: bens.may_invite(MEMBER, True, member_of(ben, gus)),
                lambda: gusts.may_invite(GUEST, False, MemberId(b"")),
            )
        )
        == ["not_allowed"] * 8
    )
    bens.may_invite(MEMBER, False, MemberId(b""))
    gusts.may_invite(MEMBER, True, MemberId(b""))
    club.appoint(ben, ben, GUEST)
    club.meet()
    assert club.roles() == {"m0": "a", "m1": "g", "m2": "g"}


def test_what_is_written_without_the_right_to_it_is_void() -> None:
    club = Club(MEMBER, GUEST)
    ada, ben, gus = club.people
    for who in (ben, gus):
        administering = who.core.administering
        everything = tuple(Through(log, number) for log, number in sorted(who.core.book.highest_of([ada.id])))
        club.write(who, administering.appointed(member_of(who, who), ADMINISTRATOR))
        club.write(who, Removed(member_of(who, ada), "", 0.0, everything, (), who.membership.heads()))
    club.meet()
    assert club.roles() == {"m0": "a", "m1": "m", "m2": "g"}
    assert ada.membership.valid_acts() == ()


def test_guests_write_nothing_that_counts_and_what_they_wrote_as_members_stays() -> None:
    club = Club(MEMBER)
    ada, ben = club.people
    before = club.note(ben)
    club.meet()
    club.appoint(ada, ben, GUEST)
    concurrent = club.note(ben)
    club.meet()
    later = club.note(ben)
    club.appoint(ada, ben, MEMBER)
    club.meet()
    again = club.note(ben)
    club.meet()
    for person in club.people:
        writers = [person.membership.writer(record) for record in (before, concurrent, later, again)]
        assert [one.role if one else None for one in writers] == [MEMBER, GUEST, MEMBER, MEMBER]
    # A write made as a guest becomes valid if the administrator who restored the role had not seen it: no
    # node had rejected it yet.


def test_a_removal_ends_what_its_author_had_not_seen() -> None:
    club = Club(MEMBER, MEMBER)
    ada, ben, eve = club.people
    seen = club.note(ben)
    club.meet()
    club.remove(ada, ben, "moved away")
    unseen = club.note(ben)
    ticket = club.ticket(ben)
    joiner = club.use(ticket, ben)
    assert joiner is not None and joiner.belongs
    club.meet()
    assert club.roles() == {"m0": "a", "m2": "m"}
    assert eve.membership.writer(seen) is not None
    assert eve.membership.writer(unseen) is None
    assert not joiner.belongs
    former = eve.membership.former(ben.id)
    assert former is not None and former.code == "removed"
    assert former.text == "m0 removed m1 from the group: moved away."
    assert eve.membership.former(joiner.id) is not None


def test_concurrent_removals_take_the_least_that_each_had_seen() -> None:
    club = Club(ADMINISTRATOR, MEMBER)
    ada, bob, eve = club.people
    notes = [club.note(eve)]
    club.meet()
    notes.append(club.note(eve))
    club.meet(ada, eve)
    club.remove(ada, eve)
    club.remove(bob, eve)
    club.meet()
    for person in club.people:
        assert [person.membership.writer(note) is not None for note in notes] == [True, False]


def test_administrators_who_remove_each_other_leave_the_elder() -> None:
    club = Club(ADMINISTRATOR, ADMINISTRATOR)
    _, bob, eve = club.people
    club.remove(eve, bob)
    club.remove(bob, eve)
    club.meet()
    assert club.roles() == {"m0": "a", "m1": "a"}


def test_three_who_remove_each_other_in_a_circle() -> None:
    club = Club(ADMINISTRATOR, ADMINISTRATOR, ADMINISTRATOR)
    _, one, two, three = club.people
    club.remove(one, two)
    club.remove(two, three)
    club.remove(three, one)
    club.meet()
    # The most senior removal applies and voids the second. The third would remove the author of the first.
    assert club.roles() == {"m0": "a", "m1": "a", "m3": "a"}


def test_a_removal_beats_what_stands_on_concurrent_acts() -> None:
    club = Club(ADMINISTRATOR, MEMBER, MEMBER)
    ada, bob, eve, gus = club.people
    club.remove(ada, bob)
    # Concurrently, the removed member promotes another member, who removes a third.
    club.appoint(bob, eve, ADMINISTRATOR)
    club.meet(bob, eve)
    club.remove(eve, gus)
    club.meet()
    assert club.roles() == {"m0": "a", "m2": "m", "m3": "m"}


def test_a_knot_waits_for_what_it_depends_on() -> None:
    """Two administrators remove each other. The junior also removed a third, who removed the founder.

    In seniority order alone, the founder's join token would be evaluated before the junior's removals were
    known to be void.
    """
    club = Club(ADMINISTRATOR, ADMINISTRATOR, ADMINISTRATOR)
    ada, dan, eve, cleo = club.people
    club.remove(dan, eve)
    club.remove(eve, dan)
    club.remove(eve, cleo)
    club.remove(cleo, ada)
    ticket = club.ticket(ada)
    club.meet()
    # Dan is senior, so Eve is removed and Cleo stays. That removes Ada and voids her concurrent writes.
    assert club.roles() == {"m1": "a", "m3": "a"}
    assert dan.membership.ticket(ada.id, _ticket_key(ticket)) is None


def test_there_is_always_an_administrator() -> None:
    club = Club(ADMINISTRATOR, MEMBER)
    ada, bob, eve = club.people
    # Each administrator assumes that the other one remains.
    club.write(ada, ada.core.administering.leave(club.world.now))
    club.appoint(bob, bob, GUEST)
    club.meet()
    assert club.roles(eve) == {"m1": "g", "m2": "a"}
    assert eve.membership.heir is None, "the heir's computer has said so"
    club.appoint(eve, bob, ADMINISTRATOR)
    club.meet()
    assert club.roles(eve) == {"m1": "a", "m2": "a"}


def test_the_last_administrator_cannot_go_without_naming_another() -> None:
    club = Club(MEMBER)
    ada, ben = club.people
    administering, mine = ada.core.administering, member_of(ada, ada)
    now = club.world.now
    assert (
        codes(
            (
                lambda: administering.appoint(mine, MEMBER),
                lambda: administering.remove(mine, "", now),
                lambda: administering.leave(now),
                lambda: administering.retire(ada.id, "", now),
            )
        )
        == ["last_administrator"] * 4
    )
    club.write(ada, administering.leave(now, anyway=True))
    club.meet()
    assert club.roles(ben) == {"m1": "a"}


def test_both_last_administrators_step_down_at_once() -> None:
    club = Club(ADMINISTRATOR, MEMBER)
    ada, bob, _ = club.people
    club.appoint(ada, ada, MEMBER)
    club.appoint(bob, bob, MEMBER)
    club.meet()
    assert club.roles() == {"m0": "a", "m1": "m", "m2": "m"}


def test_a_lost_computer_is_retired_and_its_owner_gets_another() -> None:
    club = Club(MEMBER)
    ada, ben = club.people
    bens = member_of(ada, ben)
    club.write(ada, ada.core.administering.retire(ben.id, "lost", club.world.now))
    club.meet()
    assert [info.id for info in ada.membership.nodes()] == [ada.id]
    assert club.roles() == {"m0": "a", "m1": "m"}
    again = club.come(member=bens)
    assert member_of(ada, again) == bens and club.roles() == {"m0": "a", "m1": "m"}
    # The new node has that member's rights, even at a node that holds only its membership proof.
    proof = again.membership.proof_of(again.id)
    newcomer = Person(club.world, "alone", club.world.key(), club.world.key())
    newcomer.core.book.receive([record.signed for record in proof])
    newcomer.look()
    assert newcomer.membership.owner_of(again.id) == bens
    assert newcomer.membership.role(bens) is MEMBER


@pytest.mark.parametrize("uses", [1, 3])
def test_a_ticket_raced_on_two_sides_keeps_as_many_as_it_has_uses(uses: int) -> None:
    club = Club(MEMBER, MEMBER)
    ada, ben, eve = club.people
    ticket = club.ticket(ada, uses=uses)
    club.meet()
    joiners = [club.use(ticket, by) for by in (ben, eve) for _ in range(uses)]
    assert all(joiner is not None and joiner.belongs for joiner in joiners)
    assert club.use(ticket, ben) is None, "on one side the uses are counted"
    club.meet()
    holders = {
        tuple(joiner.id for joiner in joiners if joiner and person.membership.node(joiner.id))
        for person in club.people
    }
    assert [len(one) for one in holders] == [uses]


def test_a_revoked_ticket_admits_nobody_who_was_not_known() -> None:
    club = Club(MEMBER)
    ada, ben = club.people
    ticket = club.ticket(ada, uses=9)
    early = club.use(ticket, ada)
    club.meet()
    club.write(ada, ada.core.administering.revoke(ada.id, _ticket_key(ticket)))
    late = club.use(ticket, ben)
    assert early is not None and late is not None and late.belongs
    club.meet()
    assert early.belongs and not late.belongs
    assert club.use(ticket, ben) is None
    former = ada.membership.former(late.id)
    assert former is not None and former.code == "ticket_revoked"


def test_tickets_of_a_removed_member_admit_nobody_any_more() -> None:
    club = Club(MEMBER, MEMBER)
    ada, ben, eve = club.people
    ticket = club.ticket(ben, uses=3)
    club.meet()
    before = club.use(ticket, eve)
    club.meet()
    club.remove(ada, ben)
    after = club.use(ticket, eve)
    assert before is not None and after is not None
    club.meet()
    assert before.belongs and not after.belongs
    assert club.use(ticket, eve) is None


def test_an_admission_after_expiry_does_not_count() -> None:
    club = Club(MEMBER)
    ada, ben = club.people
    ticket = club.ticket(ada)
    club.meet()
    claim = ticket.claim(NodeId(club.world.key().public), "n9", club.world.key(), "m9")
    club.write(ben, Admitted(claim, ticket.expires_s + 1.0, ben.membership.heads()))
    assert ben.membership.node(claim.node) is None
    club.write(ben, Admitted(claim, ticket.expires_s - 1.0, ben.membership.heads()))
    assert ben.membership.node(claim.node) is not None


def test_a_copied_ticket_does_not_steal_a_computer() -> None:
    """Another member republishes the same join token under their own name."""
    club = Club(MEMBER)
    ada, thief = club.people
    ticket = club.ticket(ada, member=member_of(ada, ada))
    club.meet()
    (real,) = [fact.body for fact in thief.membership.ticket(ada.id, _ticket_key(ticket)).offers]
    club.write(thief, msgspec.structs.replace(real, inviter=member_of(thief, thief)))
    laptop = club.use(ticket, ada)
    assert laptop is not None
    club.meet()
    assert {member_of(one, laptop) for one in club.people} == {member_of(ada, ada)}


def test_a_body_of_an_unknown_kind_is_ignored() -> None:
    club = Club()
    (ada,) = club.people
    before, body = ada.membership.nodes(), encode_body(Settled(bytes(32), ada.id)) + b"x"
    ada.keep(TOPIC_MEMBERSHIP, Key("removed", digest(body)[:16]), body)
    assert ada.membership.nodes() == before


def test_names_are_given_and_neither_bears_the_one_that_two_claim_at_once() -> None:
    club = Club(MEMBER, MEMBER)
    ada, ben, eve = club.people
    club.write(ben, ben.core.administering.rename_member(member_of(ben, ben), "zoe"))
    club.write(eve, eve.core.administering.rename_member(member_of(eve, eve), "zoe"))
    for one in (ben, eve):
        club.write(one, one.core.administering.rename_computer(one.id, "tower"))
    club.meet()
    names = club.roles()
    assert [name[:4] for name in names] == ["m0", "zoe-", "zoe-"]
    computers = {info.id: info.name for info in ada.membership.nodes()}
    assert computers == {ada.id: "n0"} | {one.id: f"tower-{one.id.hex()[:4]}" for one in (ben, eve)}
    assert codes([lambda: ben.core.administering.rename_member(member_of(ben, ben), "m0")]) == ["name_taken"]


def test_nobody_takes_the_name_that_another_bears_nor_keeps_it_after_leaving() -> None:
    """A Byzantine senior member claims a junior member's names and is then removed."""
    club = Club(MEMBER, MEMBER)
    ada, ben, eve = club.people
    for subject, is_member, name in ((member_of(ben, ben), True, "m2"), (ben.id, False, "n2")):
        club.write(ben, Renamed(subject, is_member, name, 1, ben.membership.heads()))
    club.meet()
    members = {info.id: info.name for info in ada.membership.members()}
    assert members[member_of(eve, eve)] == "m2", "eve came with that name before ben wanted it"
    assert members[member_of(ben, ben)] == f"m2-{member_of(ben, ben).hex()[:4]}"
    assert {info.id: info.name for info in ada.membership.nodes()}[eve.id] == "n2"
    gone = member_of(ada, ben)
    club.remove(ada, ben)
    club.meet()
    former = eve.membership.former_member(gone)
    assert former is not None and former.name == members[gone]
    assert former.text == f"m0 removed {members[gone]} from the group."
    computer = eve.membership.former(ben.id)
    assert computer is not None and computer.name == f"n2-{ben.id.hex()[:4]}"


@pytest.mark.parametrize("victim", [0, 1, 2], ids=["founder", "let in by the founder", "let in by a member"])
def test_a_backdated_claim_takes_nobodys_name(victim: int) -> None:
    """Names matter for security: services receive them, and owners use them to restrict placement."""
    club = Club(MEMBER)
    club.come(inviter=1)
    gil, ada, bearer = club.come(Role.GUEST), club.people[0], club.people[victim]
    today, club.world.now = club.world.now, club.world.now.later(-100.0)
    for subject, is_member, name in (
        (member_of(gil, gil), True, f"m{victim}"),
        (gil.id, False, f"n{victim}"),
    ):
        club.write(gil, Renamed(subject, is_member, name, 1, gil.membership.heads()))
    club.world.now = today
    club.meet()
    bears = {info.name: info.id for info in (*ada.membership.members(), *ada.membership.nodes())}
    expected = [member_of(ada, bearer), bearer.id] if victim < 2 else [None, None]
    assert [bears.get(f"m{victim}"), bears.get(f"n{victim}")] == expected


def test_who_comes_with_a_name_that_is_claimed_gets_another_whoever_lets_them_in() -> None:
    club = Club(MEMBER)
    ada, ben = club.people
    club.write(ben, ben.core.administering.rename_member(member_of(ben, ben), "m2"))
    club.write(ben, ben.core.administering.rename_computer(ben.id, "n2"))
    club.meet()
    eve = club.come()
    assert list(club.roles()) == ["m0", "m2", f"m2-{member_of(ada, eve).hex()[:4]}"]
    assert [ada.membership.roster.called[one.id] for one in (ben, eve)] == ["n2", f"n2-{eve.id.hex()[:4]}"]


def test_an_act_that_names_less_than_its_past_shows_ends_no_log_before_that_past() -> None:
    """Regression (seed 118): a departure claimed to have seen nothing, despite earlier actions in its log."""
    club = Club(ADMINISTRATOR)
    ada, bob = club.people
    act = club.write(bob, bob.core.administering.appointed(member_of(bob, ada), ADMINISTRATOR))
    club.write(bob, Removed(member_of(bob, bob), "", 0.0, (), (), bob.membership.heads()))
    club.meet()
    assert act.digest in ada.membership.valid_acts()
    assert ada.membership.writer(act) is not None


def test_a_founder_whose_clock_was_set_back_is_still_the_founder() -> None:
    """Regression: a join token stamped before the group's creation must still be evaluated after it."""
    club = Club()
    club.world.now = club.world.now.later(-1e6)
    club.come(MEMBER)
    assert club.roles() == {"m0": "a", "m1": "m"}


def test_who_lost_a_ticket_does_not_keep_it_by_removing_its_author() -> None:
    """Regression: the loser's admission and its removal of the inviter formed a cycle.

    Both were evaluated before the record that settles the race, on which both depend.
    """
    club = Club(MEMBER, MEMBER)
    ada, ben, eve = club.people
    ticket = club.ticket(ada)
    club.meet()
    loser, winner = club.use(ticket, ben), club.use(ticket, eve)
    assert loser is not None and winner is not None
    seen = tuple(sorted(Through(log, number) for log, number in loser.core.book.highest_of([ada.id])))
    club.write(loser, Removed(member_of(loser, ada), "", 0.0, seen, (), loser.membership.heads()))
    club.meet(ada, eve)
    club.meet()
    for person in club.people:
        assert person.membership.node(winner.id) is not None
        assert person.membership.node(loser.id) is None


def test_what_made_an_act_void_is_part_of_the_proof() -> None:
    """Regression: a joiner's proof held a demotion but not the concurrent admission that voided it."""
    club = Club()
    (ada,) = club.people
    other = club.come(member=member_of(ada, ada))
    ticket = club.ticket(ada, ADMINISTRATOR, uses=2)
    club.meet()
    club.use(ticket, ada)
    dan = club.use(ticket, other)
    assert dan is not None
    club.appoint(dan, ada, GUEST)
    club.meet()
    assert club.roles(ada) == {"m0": "a", "m2": "a", "m3": "a"}
    newcomer = club.use(club.ticket(other), other)
    assert newcomer is not None
    alone = Person(club.world, "alone", club.world.key(), club.world.key())
    alone.core.book.receive([one.signed for one in other.membership.proof_of(other.id, newcomer.id)])
    alone.look()
    assert alone.membership.node(newcomer.id) is not None


def test_nobody_takes_a_computer_that_is_anothers() -> None:
    """This holds for a more senior member too, and for a claim concurrent with the claimant's removal."""
    club = Club(MEMBER, ADMINISTRATOR)
    _, thief, _ = club.people
    victim = club.come(ADMINISTRATOR, inviter=2)
    owner = member_of(victim, victim)
    club.world.steal(thief, victim)
    club.remove(victim, thief)
    club.meet()
    assert {person.membership.owner_of(victim.id) for person in club.people} == {owner}
    assert club.roles() == {"m0": "a", "m2": "a", "m3": "a"}


def test_who_names_a_past_without_administrators_inherits_nothing() -> None:
    """A member cites only those earlier actions after which the group would have no administrator."""
    club = Club(ADMINISTRATOR, MEMBER)
    ada, bob, eve = club.people
    gone = club.write(ada, ada.core.administering.leave(club.world.now))
    club.meet()
    club.write(eve, Appointed(member_of(eve, eve), ADMINISTRATOR, (), (), (gone.digest,)))
    club.write(eve, Appointed(member_of(eve, eve), ADMINISTRATOR, (), (), ()))
    club.meet()
    assert club.roles(bob) == {"m1": "a", "m2": "m"}


def _ticket_key(ticket: Any) -> bytes:
    return SecretKey(ticket.seed).public


def test_a_member_has_only_so_many_computers_whose_records_are_kept() -> None:
    club = Club()
    ada, own = club.people[0], member_of(club.people[0], club.people[0])
    all_of_her = [ada, *(club.come(member=own) for _ in range(3))]
    assert [ada.membership.has_room(one.id, 3) for one in all_of_her] == [True, True, True, False]
    claim = club.ticket(ada, member=own).claim(NodeId(bytes(32)), "n9", club.world.key(), "m9")
    bounds = [MembershipConfig(computers_per_member_max=most) for most in (4, 5)]
    judged = (judge_join(ada.membership, claim, claim.node, bound, club.world.now) for bound in bounds)
    assert [one.code for one in judged] == ["too_many_computers", ""]
