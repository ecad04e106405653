"""Liveness proofs: nonces echoed in frame headers show which peers receive this node's messages."""

from __future__ import annotations

from math import inf
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from colla.core.contract.bounds import Config
from colla.core.contract.codec import NONCE_MAX, Codec, Message, Proof
from colla.core.contract.time import Instant
from colla.core.presence.echoes import Echoes
from colla.core.presence.messages import Heartbeat
from colla.model.ids import NodeId

ME, PEER = NodeId(b"m" * 32), NodeId(b"p" * 32)
ECHO_S = Config().presence.echo_s


def at(seconds: float) -> Instant:
    return Instant(seconds, 1e9 + seconds)


def node(seed: int = 1) -> Echoes:
    return Echoes(Config().presence, Random(seed))


@given(st.integers(0, 2**32), st.floats(0.0, 1e8))
def test_whoever_answers_hears(seed: int, now_s: float) -> None:
    one, other = node(seed), node(seed + 1)
    other.heard(ME, one.proof(PEER, at(now_s)), at(now_s))
    assert other.age_s(ME, now_s) == inf, "it was told nothing that it said itself"
    one.heard(PEER, other.proof(ME, at(now_s + 1.0)), at(now_s + 1.2))
    assert one.age_s(PEER, now_s + 1.2) == 0.0


def test_who_hears_no_more_proves_it_no_more_however_much_it_says() -> None:
    one, other = node(), node(2)
    other.heard(ME, one.proof(PEER, at(10.0)), at(10.0))
    for tenth in range(100, 300):
        now = at(tenth / 10)
        one.heard(PEER, other.proof(ME, now), now)
    assert one.age_s(PEER, 29.9) == pytest.approx(19.9)


def test_old_foreign_and_guessed_echoes_do_not_count() -> None:
    one = node()
    old = one.proof(PEER, at(10.0)).nonce
    later = at(10.0 + ECHO_S + 1.0)
    newest = one.proof(PEER, later).nonce
    for wrong in (old, 0, newest % NONCE_MAX + 1, (newest + NONCE_MAX // 2) % NONCE_MAX + 1):
        one.heard(PEER, Proof(7, wrong), later)
    assert one.age_s(PEER, later.boot_s) == inf


def test_nothing_outlives_a_link() -> None:
    one = node()
    one.heard(PEER, Proof(7, one.proof(PEER, at(1.0)).nonce), at(1.0))
    assert one.proof(PEER, at(1.0)).echo == 7
    one.forget(PEER)
    assert one.age_s(PEER, 1.0) == inf and one.proof(PEER, at(1.0)).echo == 0


def test_an_envelope_costs_four_bytes() -> None:
    kinds: list[type[Message]] = [Heartbeat]
    codec = Codec(kinds, 100)
    frame = codec.frame(Heartbeat(True), Proof(NONCE_MAX, 3))
    assert len(frame) == 4 + len(codec.encode(Heartbeat(True)))
    assert codec.open(frame) == (Heartbeat(True), Proof(NONCE_MAX, 3))
    with pytest.raises(ValueError, match="no envelope"):
        codec.open(b"abc")
