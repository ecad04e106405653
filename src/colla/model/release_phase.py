"""The state of a deploy's release phase, in which a new version must prove itself before it serves.

The phase consists of the release command and, for a service with a volume, the first passed health check
(decision 0095). The name is Heroku's.

Invariant: a version with a release phase requires a label that only nodes which implement it announce. An
older node would start the version without running the command.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from colla.model.ids import NodeId

RELEASE_PHASE_LABEL, RELEASE_PHASE_VALUE = "colla.release-phase", "yes"
RELEASE_ID_MAX: Final = 2**53

ReleaseState = Literal["pending", "passed", "failed"]
ReleaseAction = Literal["keep", "run", "skip"]
"""Whether an update continues the service's latest release phase, begins a new one, or has none."""


class ReleasePhase(msgspec.Struct, frozen=True):
    """The release phase of a service's latest deploy.

    Attributes:
        id: A random number that identifies it, or 0 if the deploy had none.
        version: The version that it concerns.
        node: The node that runs or ran it. Empty until one has been chosen.
        attempt: How many times a node has been chosen.
        reason: Why it failed, or why `node` has declined it, as a sentence. All members can read it.
        reverted: Whether the service has returned to the version before, because the phase failed.
        applied_id: The ID of the phase that belongs to the version in effect. It differs from `id` only if
            `reverted` is set.
        settled: Whether a member who may change the service has recorded the outcome.
    """

    id: int = 0
    state: ReleaseState = "passed"
    version: int = 0
    node: NodeId = NodeId(b"")
    attempt: int = 0
    reason: str = ""
    reverted: bool = False
    applied_id: int = 0
    settled: bool = True

    @property
    def is_unresolved(self) -> bool:
        """Whether the version in effect has not passed, because its phase is pending or has failed."""
        return self.state != "passed" and not self.reverted

    @property
    def notice(self) -> str:
        """What to tell users about a phase that is pending or has failed, or "" if it has passed."""
        if self.state == "failed":
            return f"Version {self.version} was not released. {self.reason}"
        return f"The release of version {self.version} has not finished." if self.state == "pending" else ""
