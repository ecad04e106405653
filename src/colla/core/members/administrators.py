"""Whether the group could still be administered if one node were lost.

Any node of an administrator can act in that role, so two such nodes are enough, whoever owns them. Otherwise
the group needs a recovery file, which holds a join token for a new node of the administrator. It holds no key
of a node, because a token can be revoked, and the new node cannot fork the lost one's log.
"""

from __future__ import annotations

from colla.core.contract.roles import Role
from colla.core.contract.views import NodeInfo
from colla.core.members.facts import JoinTokenBody
from colla.core.members.join_tokens import join_token_state
from colla.core.members.membership import Membership
from colla.core.members.resolution import JoinTokenStatus


def is_recovery_token(status: JoinTokenStatus) -> bool:
    """Return whether the join token was created for a recovery file."""
    return any(isinstance(fact.body, JoinTokenBody) and fact.body.recovery for fact in status.token_facts)


def find_irreplaceable_node(membership: Membership, wall_s: float) -> NodeInfo | None:
    """Return the node whose loss would leave the other nodes without an administrator for good, or None.

    The only node of a group is never returned, because no group would remain.

    Args:
        wall_s: The current Unix time.
    """
    nodes = [node for node in membership.nodes() if membership.role(node.member) is Role.ADMINISTRATOR]
    if len(nodes) != 1 or len(membership.nodes()) == 1:
        return None
    is_recoverable = any(
        author == nodes[0].id
        and is_recovery_token(status)
        and join_token_state(membership, author, status, wall_s) == "open"
        for author, _, status in membership.join_tokens()
    )
    return None if is_recoverable else nodes[0]
