"""The contention election: exactly one contender proceeds, whatever wait times they draw."""

from __future__ import annotations

from math import inf
from random import Random
from types import SimpleNamespace
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from colla.core.contract.bounds import Config
from colla.core.contract.codec import Proof
from colla.core.contract.effects import Durable, Send
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant
from colla.core.presence.echoes import Echoes
from colla.core.services.election import Candidacies
from colla.core.services.mastery import Masteries, Phase
from colla.core.services.messages import Contention
from colla.model.ids import NodeId, ServiceId

SERVICE = ServiceId(b"s" * 16)
BEFORE = Instant(0.0, 0.0)


class Contender:
    """A dispatcher that knows no master and draws `wait_s`. A `deaf` one sends but receives nothing."""

    def __init__(self, number: int, wait_s: float, deaf: bool, others: int = 0) -> None:
        self.id = NodeId(bytes([number]) * 32)
        self.deaf = deaf
        self.outbox = Outbox(1)
        self.echoes = Echoes(Config().presence, Random(number))
        setting: Any = SimpleNamespace(
            me=self.id,
            config=Config(),
            rng=Random(number),
            outbox=self.outbox,
            durable=Durable(),
            hears_me=lambda node, now: self.echoes.age_s(node, now.boot_s) <= 3.0,
            dispatchers_for=lambda service: [NodeId(bytes([one]) * 32) for one in range(others)],
            executors_for=lambda service: (),
        )
        masteries = Masteries(setting)
        masteries.begin(SERVICE, 1, BEFORE, activated=False)
        (self.mastery,) = masteries.all()
        rule: Any = SimpleNamespace(claim_at_s=lambda *arguments: 0.0, wait_s=lambda: wait_s)
        self.candidacies = Candidacies(setting, lambda: rule, masteries, lambda mastery, now: None)

    def contend(self, now: Instant) -> None:
        """Start contending after a survey to which no witness responds."""
        self.candidacies.review(self.mastery, BEFORE)
        self.outbox.drain()
        self.candidacies.review(self.mastery, now)

    def hear(self, peer: NodeId, message: Contention, proof: Proof, now: Instant) -> float:
        """Deliver a contention message and return the time until which this dispatcher holds back."""
        self.echoes.heard(peer, proof, now)
        self.candidacies.contention(peer, message, now)
        return self.mastery.hold_until_s


def negotiate(waits: list[float], deaf: set[int], seed: int) -> list[int]:
    """Let all dispatchers contend at once, with random message order. Return those that did not yield."""
    now, rng = Instant(1.0, 1.0), Random(seed)
    contenders = {
        c.id: c for c in (Contender(n, wait_s, n in deaf, len(waits)) for n, wait_s in enumerate(waits))
    }
    for contender in contenders.values():
        contender.contend(now)
    for _ in range(1000):
        waiting = [
            (sender, effect, sender.echoes.proof(effect.to, now))
            for sender in contenders.values()
            for effect in sender.outbox.drain()
            if isinstance(effect, Send)
        ]
        if not waiting:
            return [c.id[0] for c in contenders.values() if c.mastery.phase is not Phase.FOLLOWING]
        rng.shuffle(waiting)
        for sender, effect, proof in waiting:
            receiver, message = contenders[effect.to], effect.message
            if receiver.deaf:
                continue
            assert isinstance(message, Contention)
            receiver.hear(sender.id, message, proof, now)
    raise AssertionError("they talk without end")


@given(st.lists(st.sampled_from([0.1, 0.2, 0.3, 0.4]), min_size=1, max_size=6), st.integers(0, 99))
def test_the_smallest_wait_wins_and_only_it(waits: list[float], seed: int) -> None:
    winner = min(range(len(waits)), key=lambda number: (waits[number], number))
    assert negotiate(waits, set(), seed) == [winner]


@given(st.integers(0, 99))
def test_who_cannot_hear_silences_nobody(seed: int) -> None:
    assert negotiate([0.1, 0.2, 0.3], {0}, seed) == [0, 1]


def test_a_dispatcher_that_has_not_begun_holds_back_for_one_that_hears_it() -> None:
    now = Instant(5.0, 5.0)
    quiet, peer = Contender(1, 0.0, deaf=False), NodeId(b"p" * 32)
    assert quiet.hear(peer, Contention(SERVICE, 0.3), Proof(1, 0), now) == -inf
    proof = Proof(1, quiet.echoes.proof(peer, now).nonce)
    assert 5.3 < quiet.hear(peer, Contention(SERVICE, 0.3), proof, now) < 6.5
    absurd_s = quiet.hear(peer, Contention(SERVICE, 1e9), proof, now)
    assert absurd_s < 7.0, "nobody can hold others back for long"
