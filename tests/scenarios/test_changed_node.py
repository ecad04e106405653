"""A member's Byzantine node attacks a service that is restricted to other nodes.

It receives no secrets and no requests. The service is undisturbed, and recovers when one of its nodes dies.
`make chaos-byzantine` runs a thousand seeds.
"""

from __future__ import annotations

import os

import pytest
from changed_node import TERM_LEAST, ChangedNode
from msgspec.structs import replace

from colla.core.contract.effects import Effect, Send
from colla.core.contract.views import Election
from colla.core.objects.requests import PlaceObject
from colla.core.services.messages import KeysAnswer, Offer
from colla.core.services.requests import SetSecrets
from colla.model.ids import ServiceId
from colla.model.service import Hidden, RunsOn
from colla.sim.computer import Computer, Observer
from colla.sim.group import OBJECT_BYTES, SimGroup, gather

SEEDS = int(os.environ.get("COLLA_BYZANTINE_SEEDS", "6"))
TURN_S = 0.25
REPAIRED_S = 30.0


class Siege(Observer):
    """A group of the owner's node, two other allowed nodes, a client node, and the attacker."""

    def __init__(self, seed: int) -> None:
        replay = f"make chaos-byzantine ARGS='-k seed{seed:04}'"
        self.group = group = SimGroup(seed, list(Election)[seed % 2], replay=replay)
        gather(group, 5)
        group.restart(*group.computers)
        group.run(3.0)
        *self.honest, self.liar = group.computers
        self.named = self.honest[:3]
        self.shop = self._deploy()
        for computer in group.computers:
            computer.core.user.watch(self.shop, computer.clock.now())
        group.until(self.is_whole, REPAIRED_S, "it runs where it may")
        self.rng = group.world.random("liar")
        self.changed = ChangedNode(self.liar.core, self.rng, self.liar.core.catalogue.service(self.shop))
        group.observers.append(self)

    def _deploy(self) -> ServiceId:
        group, owner = self.group, self.named[0]
        creation = group.creation("shop", owner, replicas=2)
        runs_on = RunsOn((group.owner(self.named[1]).id.hex(),), (self.named[2].node.hex(),))
        specification = replace(creation.specification, secrets=("PASSWORD",), runs_on=runs_on)
        owner.put_object(specification.object, OBJECT_BYTES)
        group.answer(owner, PlaceObject(specification.object, OBJECT_BYTES))
        shop = group.answer(owner, replace(creation, specification=specification)).service
        group.services[shop] = "shop"
        group.answer(owner, SetSecrets(shop, (("PASSWORD", Hidden("one")),)))
        return shop

    def performed(self, computer: Computer, effect: Effect) -> None:
        if isinstance(effect, Send) and isinstance(effect.message, KeysAnswer | Offer):
            among = computer is self.liar or effect.to in [one.node for one in self.named]
            self.holds(among, f"keys and replicas go to named computers only: {effect}")

    def holds(self, condition: bool, what: str) -> None:
        if not condition:
            self.group.fail(f"does not hold: {what}", self.honest)

    def found_by(self, computer: Computer) -> set[bytes]:
        return {item.node for item in computer.core.user.locations(self.shop)}

    def is_whole(self) -> bool:
        """Return whether two replicas serve and every honest node knows exactly their locations."""
        serving = {one.node for one in self.named if one.serves(self.shop)}
        return len(serving) == 2 and all(self.found_by(one) == serving for one in self.honest if one.up)

    def turn(self) -> None:
        """Send one round of forged messages, advance time, and check the safety invariants."""
        if self.rng.random() < 0.05:
            self.changed.forge(self.liar.clock.now())
        for send in self.changed.lies(self.liar.clock.now()):
            self.liar.perform(send)
        self.group.run(TURN_S)
        self.holds(not self.liar.core.keyring.reveal(self.shop), "the liar reads no secret")
        for one in (one for one in self.honest if one.up):
            called, ballot = one.core.catalogue.by_name("shop"), one.core.dispatcher.ballot_of(self.shop)
            self.holds(called is None or called.id == self.shop, "its name leads to no other")
            full = one.core.catalogue.by_name("shop--m0")
            self.holds(
                (full.id, full.epoch) == (self.shop, 1), "its full name leads to it, as it was activated"
            )
            self.holds(self.liar.node not in self.found_by(one), "no request goes to the liar")
            self.holds(ballot is None or ballot.term < TERM_LEAST, "no term of the liar's counts")


@pytest.mark.parametrize("number", range(SEEDS), ids="seed{:04}".format)
def test_a_changed_node_gets_nothing_and_ends_nothing(number: int) -> None:
    siege = Siege(number)
    group = siege.group
    while len(siege.changed.told) < len(siege.liar.core.codec.types):
        siege.turn()
        siege.holds(siege.is_whole(), "the service is undisturbed")
    group.crash(siege.rng.choice([one for one in siege.named if one.serves(siege.shop)]))
    until_s = group.world.now_s + REPAIRED_S
    while not siege.is_whole():
        siege.turn()
        siege.holds(group.world.now_s < until_s, "the service is repaired in time")
