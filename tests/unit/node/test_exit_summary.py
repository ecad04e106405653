"""The sentence about a replica's exit, which its incident quotes as the cause."""

from __future__ import annotations

from colla.environments.protocol import ReplicaExit
from colla.node.replicas.manager import _summarize_exit


def test_the_output_of_jobs_and_commands_is_not_quoted_as_the_cause() -> None:
    others = ("job.digest | [colla] The command exited with code 0 after 0.1 s.", "run | done")
    for own, expected in (((), "It was killed."), (("job.py failed",), "It was killed: job.py failed")):
        exit = ReplicaExit(reason="killed", message="It was killed.", last_lines=(*own, *others))
        assert _summarize_exit(exit) == expected
