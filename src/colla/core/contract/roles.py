"""What each role may do: the one table, which every room asks.

guest           uses the services that members offer, and adds computers of its own, which carry nothing for others
member          also offers services, names objects, invites, and its computers let joiners in, and carry what their owner gives
administrator   also decides who belongs with which role, and changes what others offer
"""

from __future__ import annotations

import enum

from msgspec.structs import replace

from colla.model.contribution import ALL_AGENTS, AgentKind, Contribution


class Right(enum.Enum):
    """Something that not everybody in a group may do."""

    OFFER = "offer services and name objects"
    LET_IN = "invite others, and let them in through its own computers"
    ADMINISTER = "decide who belongs, and change what others offer"


class Role(enum.StrEnum):
    """What a member is in its group."""

    ADMINISTRATOR = "administrator"
    MEMBER = "member"
    GUEST = "guest"

    @property
    def rank(self) -> int:
        """Greater for roles that may do more; at least 1."""
        return len(RIGHTS[self]) + 1

    def may(self, right: Right) -> bool:
        return right in RIGHTS[self]

    def lets_carry(self, agent: AgentKind) -> bool:
        """Whether computers of such a member may carry that agent."""
        return agent in CARRIED[self]

    def lets_give(self, contribution: Contribution) -> Contribution:
        """What is left of a contribution of such a member's computer."""
        agents = tuple(agent for agent in contribution.agents if self.lets_carry(agent))
        if contribution.relay and not self.lets_carry(AgentKind.GROUP):
            contribution = replace(contribution, relay="")
        return contribution if agents == contribution.agents else replace(contribution, agents=agents)


RIGHTS: dict[Role, tuple[Right, ...]] = {
    Role.GUEST: (),
    Role.MEMBER: (Right.OFFER, Right.LET_IN),
    Role.ADMINISTRATOR: (Right.OFFER, Right.LET_IN, Right.ADMINISTER),
}

CARRIED: dict[Role, tuple[AgentKind, ...]] = {
    Role.GUEST: (AgentKind.USER,),
    Role.MEMBER: ALL_AGENTS,
    Role.ADMINISTRATOR: ALL_AGENTS,
}
