"""How a serving node validates access tokens issued and presented elsewhere, despite Byzantine nodes."""

from __future__ import annotations

import pytest
from sim_groups import start_sim_group

from colla.core.contract.time import Instant
from colla.core.members.access_tokens import (
    KIND_ISSUED,
    KIND_REVOKED,
    AccessTokenBody,
    CreateAccessToken,
    RevokeAccessToken,
    derive_token_key,
    issuer_statement,
    make_gateway_proof,
)
from colla.core.members.requests import RemoveMember, RemoveNode
from colla.gateway.identity_proxy import RequestRejectedError
from colla.gateway.interface import TokenCaller
from colla.gateway.tunnels import TunnelHeader
from colla.model.record import (
    TOPIC_ACCESS_TOKENS,
    LogName,
    RecordKey,
    RecordPayload,
    Stamp,
    encode_body,
    sign_record,
)
from colla.node.ingress.service_access import build_identity_headers

EARLY = Instant(0.0, 0.0)


@pytest.mark.standard
def test_token_proof_is_bound_to_gateway_and_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("colla.node.ingress.service_access.now", lambda: EARLY)
    group = start_sim_group(3, settle_s=3.0)
    ada, bob, eve = group.hosts
    wiki, photos, diary = (
        group.call(ada, group.make_create_request(name, ada, 1)).service
        for name in ("wiki", "photos", "diary")
    )
    key = derive_token_key(ada.core.identity.group, "hole-abcd")
    assert key.public == derive_token_key(ada.core.identity.group, "H01e abcd").public
    group.call(bob, CreateAccessToken(key, "phone", (wiki, photos), 3600))
    group.run(2.0)
    shown = make_gateway_proof(key, eve.node, wiki)
    headers = build_identity_headers(ada.core, eve.node, TunnelHeader(wiki, b"r", TokenCaller(shown)))
    assert f"Member-Id: {group.get_owner(bob).id.hex()}\r\nX-Colla-Token-Name: phone" in headers
    for peer, service, claim in (
        (bob, wiki, shown),
        (eve, photos, shown),
        (eve, wiki, key.public),
        (eve, diary, make_gateway_proof(key, eve.node, diary)),
    ):
        with pytest.raises(RequestRejectedError):
            build_identity_headers(ada.core, peer.node, TunnelHeader(service, b"r", TokenCaller(claim)))
    (given,) = ada.core.access_tokens.list_all(EARLY)
    assert (
        ada.core.access_tokens.verify_gateway_proof(
            shown, eve.node, wiki, Instant(0.0, given.grant.expires_s)
        )
        is None
    )


def test_only_authorized_members_can_revoke_a_token() -> None:
    group = start_sim_group(3, settle_s=3.0)
    ada, bob, eve = group.hosts
    laptop = group.join_own_host(bob)
    group_id = ada.core.identity.group
    keys = {name: derive_token_key(group_id, name) for name in "abcde"}
    for name, key in keys.items():
        group.call(laptop if name == "c" else bob, CreateAccessToken(key, name, (), 3600))

    def valid() -> str:
        group.run(2.0)
        return "".join(
            sorted(
                token.grant.name for token in ada.core.access_tokens.list_all(EARLY) if token.state == "valid"
            )
        )

    def forge(number: int, kind: str, name: str, body: bytes) -> None:
        payload = RecordPayload(
            LogName(eve.node, bytes(16), TOPIC_ACCESS_TOKENS),
            number,
            RecordKey(kind, keys[name].public),
            Stamp(1),
            (),
            body,
        )
        ada.core.record_set.receive([sign_record(group_id, eve.core.identity.secret, payload).signed])

    assert valid() == "abcde"
    assert group.call(eve, RevokeAccessToken(keys["a"].public)).code == "not_allowed"
    assert group.call(eve, CreateAccessToken(keys["a"], "two\nlines", (), 60)).code == "bad_token"
    forge(1, KIND_REVOKED, "a", b"")
    forge(2, KIND_ISSUED, "b", ada.core.access_tokens.find_valid(keys["b"].public, EARLY).record.body)
    assert valid() == "abcde"
    forge(
        2,
        KIND_ISSUED,
        "e",
        encode_body(AccessTokenBody("e", (), 10**10, keys["e"].sign(issuer_statement(eve.node)))),
    )
    assert valid() == "abcd", "a gateway that saw the password cannot make the pass its own"
    for at, request, left in (
        (ada, RevokeAccessToken(keys["a"].public), "bcd"),
        (laptop, RevokeAccessToken(keys["b"].public), "cd"),
        (bob, RemoveNode(laptop.node, "stolen"), "d"),
        (ada, RemoveMember(group.get_owner(bob).id, ""), ""),
    ):
        group.call(at, request)
        assert valid() == left
