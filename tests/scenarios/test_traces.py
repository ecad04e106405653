"""Audit events outlast group events and restarts. Secret rotation is suggested regardless of clock skew."""

from __future__ import annotations

from together import together

from colla.core.contract.bounds import Config, HappeningsConfig
from colla.core.members.history import history
from colla.core.members.requests import InvitePerson, RemoveMember, RetireComputer
from colla.core.services.requests import EntrustService, SetSecrets
from colla.core.talk.happenings import TraceCommand
from colla.model.service import Hidden, RunsOn
from colla.node.api.audit import renewals


def test_a_computer_keeps_its_traces_longer_than_the_group() -> None:
    group = together(2, config=Config(happenings=HappeningsConfig(group_kept=2, traces_kept=8)), settle_s=3.0)
    ada, bob = group.computers
    for number in range(10):
        group.answer(bob, TraceCommand(ada.node, bytes(16), ("echo", str(number))))
    group.run(2.0)
    bob.power_off()
    bob.start()
    own, others = (
        [trace.event.text.partition(": ")[2] for trace in one.core.happenings.traces()] for one in (bob, ada)
    )
    assert own == [f"echo {number}" for number in range(2, 10)]
    assert set(others) == {"echo"} and len(others) < len(own)


def test_renewal_is_proposed_for_what_may_have_left_until_it_is_done() -> None:
    group = together(3, settle_s=3.0)
    ada, bob, eve = group.computers
    laptop, guest = (
        group.join_own(ada),
        group.prepare_join(group.answer(ada, InvitePerson(role="guest")).text),
    )
    guest.start()
    group.until(lambda: group.joined(guest), 10.0)
    group.run(2.0)
    anywhere, pinned = (
        group.answer(ada, group.creation(name, ada, 1)).service for name in ("open", "pinned")
    )
    group.answer(ada, EntrustService(pinned, RunsOn(nodes=(ada.node.hex(),))))

    def after(request: object) -> list[str]:
        group.answer(ada, request)
        return sorted(text.split()[2] for text in renewals(ada.core))

    for service in (anywhere, pinned):
        assert after(SetSecrets(service, (("KEY", Hidden("one")),))) == []
    assert after(RemoveMember(group.owner(guest).id, "")) == []
    ada.clock.jump(-86400.0)
    assert after(RemoveMember(group.owner(bob).id, "")) == ["open"]
    assert not renewals(eve.core), "she could not change it"
    assert after(SetSecrets(anywhere, (("KEY", Hidden("two")),))) == []
    assert after(RetireComputer(laptop.node, "stolen")) == ["open", "pinned"]
    kinds = [kind for _, kind, _ in history(ada.core.membership.roster)]
    assert sorted(kinds) == ["founded", *["joined"] * 4, "removed", "removed", "retired"]
