"""What people, and the node around the core, ask about a service's data."""

from __future__ import annotations

from colla.core.contract.events import Change, Request
from colla.model.ids import NodeId, ServiceId


class DescribeData(Request, frozen=True):
    """How the data stand; on any computer, also of an eliminated service. Answer: `DataStatus`, as soon as all who are here
    have told, or after two seconds.
    """

    service: ServiceId


class TakeOver(Change, frozen=True):
    """A person decides that the service goes on from what `node` has, without the other seats: a signed new epoch. What
    those confirmed beyond it becomes a branch. Answered, and refused, like any other change of a service.
    """

    service: ServiceId
    node: NodeId


class HoldProgram(Request, frozen=True):
    """On the pen's holder: stop the program, keep the pen, and start none for `seconds` (0: it may start again), so that the
    state can be replaced meanwhile. Answer: None, once no program runs. Refused with `no_primary` elsewhere.
    """

    service: ServiceId
    seconds: float


class HandOverData(Request, frozen=True):
    """This computer is about to go: stop the programs that keep data, and give pens and votes to others. Answer: None, when
    that is done or nobody is here to take them. It takes none again until it has slept or started anew, or says that it
    is not `leaving` after all.
    """

    leaving: bool = True
