"""How a serving node validates access tokens issued and presented elsewhere, despite Byzantine nodes."""

from __future__ import annotations

import pytest
from together import together

from colla.access.interface import ForPass
from colla.access.reception import TurnedAway
from colla.access.tunnels import TunnelHeader
from colla.core.contract.time import Instant
from colla.core.members.passes import (
    KIND_GIVEN,
    KIND_REVOKED,
    Given,
    GivePass,
    RevokePass,
    consent,
    key_of,
    showing,
)
from colla.core.members.requests import RemoveMember, RetireComputer
from colla.model.record import TOPIC_PASSES, Key, Log, Payload, Stamp, encode_body, sign_record
from colla.node.service_access import who_asks

EARLY = Instant(0.0, 0.0)


def test_what_a_serving_node_is_shown_is_good_for_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("colla.node.service_access.now", lambda: EARLY)
    group = together(3, settle_s=3.0)
    ada, bob, eve = group.computers
    wiki, photos, diary = (
        group.answer(ada, group.creation(name, ada, 1)).service for name in ("wiki", "photos", "diary")
    )
    key = key_of(ada.core.identity.group, "hole-abcd")
    assert key.public == key_of(ada.core.identity.group, "H01e abcd").public
    group.answer(bob, GivePass(key, "phone", (wiki, photos), 3600))
    group.run(2.0)
    shown = showing(key, eve.node, wiki)
    told = who_asks(ada.core, eve.node, TunnelHeader(wiki, b"r", ForPass(shown)))
    assert f"Member-Id: {group.owner(bob).id.hex()}\r\nX-Colla-Pass: phone" in told
    for peer, service, claim in (
        (bob, wiki, shown),
        (eve, photos, shown),
        (eve, wiki, key.public),
        (eve, diary, showing(key, eve.node, diary)),
    ):
        with pytest.raises(TurnedAway):
            who_asks(ada.core, peer.node, TunnelHeader(service, b"r", ForPass(claim)))
    (given,) = ada.core.passes.every(EARLY)
    assert ada.core.passes.shown(shown, eve.node, wiki, Instant(0.0, given.given.expires_s)) is None


def test_who_can_end_a_pass() -> None:
    group = together(3, settle_s=3.0)
    ada, bob, eve = group.computers
    laptop, group_id = group.join_own(bob), ada.core.identity.group
    keys = {name: key_of(group_id, name) for name in "abcde"}
    for name, key in keys.items():
        group.answer(laptop if name == "c" else bob, GivePass(key, name, (), 3600))

    def valid() -> str:
        group.run(2.0)
        return "".join(sorted(one.given.name for one in ada.core.passes.every(EARLY) if one.fate == "valid"))

    def forge(number: int, kind: str, name: str, body: bytes) -> None:
        payload = Payload(
            Log(eve.node, bytes(16), TOPIC_PASSES), number, Key(kind, keys[name].public), Stamp(1), (), body
        )
        ada.core.book.receive([sign_record(group_id, eve.core.identity.secret, payload).signed])

    assert valid() == "abcde"
    assert group.answer(eve, RevokePass(keys["a"].public)).code == "not_allowed"
    assert group.answer(eve, GivePass(keys["a"], "two\nlines", (), 60)).code == "bad_token"
    forge(1, KIND_REVOKED, "a", b"")
    forge(2, KIND_GIVEN, "b", ada.core.passes.valid(keys["b"].public, EARLY).record.body)
    assert valid() == "abcde"
    forge(2, KIND_GIVEN, "e", encode_body(Given("e", (), 10**10, keys["e"].sign(consent(eve.node)))))
    assert valid() == "abcd", "a gateway that saw the password cannot make the pass its own"
    for at, request, left in (
        (ada, RevokePass(keys["a"].public), "bcd"),
        (laptop, RevokePass(keys["b"].public), "cd"),
        (bob, RetireComputer(laptop.node, "stolen"), "d"),
        (ada, RemoveMember(group.owner(bob).id, ""), ""),
    ):
        group.answer(at, request)
        assert valid() == left
