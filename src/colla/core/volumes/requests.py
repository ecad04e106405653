"""The requests about volumes that users and the node's runtime send to the core."""

from __future__ import annotations

from colla.core.contract.events import CoreRequest, WriteRequest
from colla.model.ids import NodeId, ServiceId


class DescribeVolume(CoreRequest, frozen=True):
    """A request for a volume's status. It works on any node, even for a removed service.

    Response: `VolumeStatus`, as soon as all online nodes have replied, or after two seconds.
    """

    service: ServiceId


class ForceFailover(WriteRequest, frozen=True):
    """A user's request to continue a volume from the data on `node`, without a quorum.

    It writes a signed record with a new epoch. Newer writes that other volume replicas confirmed become a
    branch. The response and the errors are those of any other change to a service.
    """

    service: ServiceId
    node: NodeId


class SuspendProgram(CoreRequest, frozen=True):
    """A request to the primary to stop the program for `seconds`, so that its data can be replaced.

    The node stays primary. With `seconds` = 0, the program may start again. Response: None, once no program
    is running. A node that is not the primary refuses with `no_primary`.
    """

    service: ServiceId
    seconds: float


class HandOverVolumes(CoreRequest, frozen=True):
    """A request to stop all programs with volumes and hand this node's primary roles and votes to others.

    Response: None, when the handover is done or no other node can take over. The node accepts no new roles
    until it has slept or restarted, or the request is repeated with `leaving` = False.
    """

    leaving: bool = True
