"""A simulated group with a stateful service, clients that write to it, and assertions about its volume."""

from __future__ import annotations

import os
from itertools import pairwise

from colla.core.contract.views import Election
from colla.core.services.keeping.requests import DescribeData
from colla.model.keeping import Branch, DataStatus, Writes
from colla.sim import scenario_acts as acts
from colla.sim.computer import Computer
from colla.sim.scenario import FirstService, NodeGives, Play, Scenario
from colla.sim.seats import Habit, Notes

SEED = int(os.environ.get("COLLA_DATA_SEED", "0"))
FOLLOWED = Habit()


class Wiki:
    """A simulated stateful service whose volume replicas all exist once it is constructed.

    With `witness`, two nodes store the volume and the third has no environments.
    """

    def __init__(
        self,
        writes: Writes,
        nodes: int = 3,
        *,
        witness: bool = False,
        config: dict[str, float] | None = None,
        habit: Habit = FOLLOWED,
    ) -> None:
        scenario = Scenario(
            nodes=nodes,
            election=list(Election)[SEED % 2],
            contributions=(NodeGives(node="n2", gives=acts.Gives(environments=())),) if witness else (),
            services=(FirstService(name="wiki", writes=writes, seats=2 if witness else 3),),
            config=config or {},
            habit=habit,
            write_every_s=1.0,
            data_only=True,
        )
        play = Play(scenario, SEED)
        play.form()
        self.group, self.stage, self.clients = play.group, play.stage, play.stage.clients["wiki"]
        self.service = self.clients.service

    @property
    def writer(self) -> Computer:
        return (self.clients.holders() or self.clients.ranked())[0]

    @property
    def truth(self) -> Notes:
        return self.writer.seats.kept(self.service).notes

    def do(self, *these: acts.Act) -> None:
        for act in these:
            self.stage.perform(act)
            assert "nothing to do" not in self.stage.log[-1]

    def status(self, at: Computer) -> DataStatus:
        status = self.group.answer(at, DescribeData(self.service))
        assert isinstance(status, DataStatus), status
        return status

    def roles(self) -> list[str]:
        return sorted(seat.role for seat in self.status(self.writer).seats)

    def lasting_branches(self) -> list[Branch]:
        """Return the branches that do not expire and so wait for an operator."""
        disks = [one.seats.kept(self.service) for one in self.group.computers]
        return [branch for kept in disks for branch, _ in kept.branches if not branch.until_ms]

    def _write_for(self, seconds: float) -> list[tuple[float, float, Computer]]:
        began_s = self.stage.now_s
        while self.stage.now_s < began_s + seconds:
            self.clients.write()
            self.group.run(0.4)
        return [write for write in self.clients.writes if write[0] >= began_s]

    def answering(self, seconds: float) -> list[Computer]:
        """Write for `seconds`, and return the nodes that confirmed a write."""
        return list(dict.fromkeys(where for _, _, where in self._write_for(seconds)))

    def longest_pause_s(self, seconds: float) -> float:
        """Write for `seconds`, and return the longest interval without a confirmation."""
        moments = [self.stage.now_s, *(at_s for _, at_s, _ in self._write_for(seconds)), self.stage.now_s]
        return max(later - earlier for earlier, later in pairwise(moments))

    def answers_within(self, seconds: float) -> None:
        """Assert that a new write is confirmed within `seconds`."""
        began_s = self.stage.now_s
        self.group.until(lambda: self.clients.writes[-1][0] > began_s, seconds, "a write is confirmed")

    def ends(self) -> None:
        """End all faults, and assert that every confirmed note is on the primary or in a branch."""
        self.stage.peace()
        self.clients.settle()
        assert not self.clients.forgiven, "a confirmed note was on one disk only"

    def ends_whole(self) -> None:
        """End all faults, and assert that every confirmed note is on the primary."""
        self.ends()
        assert set(self.clients.confirmed) <= set(self.truth)
