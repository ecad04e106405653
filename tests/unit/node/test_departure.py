"""Which copies of a volume allow a node to leave."""

from __future__ import annotations

from typing import Any

import pytest

from colla.model.ids import NodeId, ServiceId
from colla.model.volume import VolumeBallot, VolumeContents, VolumePosition, VolumeReplicaStatus, VolumeStatus
from colla.node.departure import has_other_copy

ME, OTHER = NodeId(b"me"), NodeId(b"other")


def at(term: int, number: int) -> VolumeContents:
    return VolumeContents(VolumePosition(VolumeBallot(term=term), number))


@pytest.mark.parametrize(
    ("role", "contents", "staying", "as_voter", "expected"),
    [
        ("voter", at(2, 7), [OTHER], True, True),
        ("voter", at(3, 9), [OTHER], True, True),
        ("copy", at(2, 7), [OTHER], False, True),
        ("copy", at(2, 7), [OTHER], True, False),
        ("voter", at(2, 6), [OTHER], False, False),
        ("voter", at(1, 9), [OTHER], False, False),
        ("voter", at(3, 0), [OTHER], False, False),
        ("voter", None, [OTHER], False, False),
        ("former", at(2, 7), [OTHER], False, False),
        ("voter", at(2, 7), [], False, False),
    ],
)
def test_only_a_current_copy_on_a_staying_node_counts(
    role: Any, contents: VolumeContents | None, staying: list[NodeId], as_voter: bool, expected: bool
) -> None:
    own = at(2, 7)
    replicas = (VolumeReplicaStatus(ME, "voter", own), VolumeReplicaStatus(OTHER, role, contents))
    status = VolumeStatus(ServiceId(b""), "consistent", ME, own.position, replicas)
    assert has_other_copy(status, own.position, staying, as_voter=as_voter) == expected
