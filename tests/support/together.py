"""Ready-made simulated groups and an effect recorder, for testing one mechanism among complete nodes."""

from __future__ import annotations

from typing import TypeVar

from colla.core.contract.bounds import Config
from colla.core.contract.codec import Message
from colla.core.contract.effects import Effect, Send
from colla.core.contract.events import MessageReceived
from colla.core.contract.views import Election
from colla.model.contribution import Contribution
from colla.model.ids import NodeId
from colla.sim.computer import PRODUCT, Computer, Observer
from colla.sim.group import GIVES, SimGroup, gather
from colla.sim.network import HOME, Line

E = TypeVar("E", bound=Effect)
M = TypeVar("M", bound=Message)


def together(
    count: int,
    seed: int = 1,
    election: Election = Election.HASHING,
    line: Line = HOME,
    gives: Contribution = GIVES,
    config: Config = PRODUCT,
    settle_s: float = 5.0,
) -> SimGroup:
    """Return a simulated group whose nodes all started at once and have run for `settle_s` seconds."""
    group = SimGroup(seed, election, config, gives, line)
    gather(group, count)
    group.restart(*group.computers)
    group.run(settle_s)
    return group


def hear(computer: Computer, peer: NodeId, message: Message) -> None:
    """Deliver a message to a node as if `peer` had sent it."""
    computer.post(MessageReceived(peer, message))


class Ears(Observer):
    """Records all further effects of all nodes, each with the node's name."""

    def __init__(self, group: SimGroup) -> None:
        self.effects: list[tuple[str, Effect]] = []
        group.observers.append(self)

    def performed(self, computer: Computer, effect: Effect) -> None:
        self.effects.append((computer.name, effect))

    def of(self, kind: type[E]) -> list[tuple[str, E]]:
        """Return the recorded effects of one type, as (node name, effect)."""
        return [(name, effect) for name, effect in self.effects if isinstance(effect, kind)]

    def sent(self, *kinds: type[M]) -> list[tuple[str, NodeId, M]]:
        """Return the sent messages of these types, as (sender name, receiver, message)."""
        return [(name, one.to, one.message) for name, one in self.of(Send) if isinstance(one.message, kinds)]
