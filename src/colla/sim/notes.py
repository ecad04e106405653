"""Simulated clients that append numbered notes to a stateful service and check the responses.

A note is *confirmed* once any response, even to a read, has contained it. The invariants are:
1. With `consistent` writes, a confirmed note is in every later response and in the final data.
2. There is one confirmed history: of any two responses, one is a prefix of the other. Equal log positions
   have equal contents.
3. In both modes and after a forced failover, a confirmed note is always on some disk, and ends up in the
   primary's data or in a branch.
4. No response leaves without an acknowledged primary lease: two output gates are never open at once, and an
   older ballot's gate never opens after a newer one's.
5. After all faults end there is one primary, it confirms writes, and as many volume replicas as possible are
   in sync.
6. No program is frozen for more than a second.

Clients send requests to every host that runs the program, including a deposed primary. They inspect disks and
output gates, never a core's state.

Guarantees that no protocol could give are not checked. A note whose last copy was on a lost disk is excused.
Each epoch started by a forced failover has its own history. Invariants 1, 2 and 4 are dropped once writes
have been `available`, or after `allow_divergence` because a disk forgot its vote.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import NoReturn

from colla.core.contract.effects import Effect, SetDoor
from colla.model.contribution import AgentKind
from colla.model.ids import ServiceId
from colla.model.keeping import NO_PEN, PenBallot, Position
from colla.sim.checkers import Violation
from colla.sim.computer import Computer, Observer
from colla.sim.consistency import members_of, willing
from colla.sim.group import SimGroup
from colla.sim.seats import Kept, Notes

PEACE_WITHIN_S = 60.0
FROZEN_S_MAX = 1.0
LOOK_EVERY_S = 0.25


@dataclass(slots=True)
class History:
    """The longest response seen in one epoch, and the highest ballot under which an output gate was open."""

    notes: Notes = ()
    ballot: PenBallot = NO_PEN


class Clients(Observer):
    """The simulated clients of one stateful service, which also check the volume's safety invariants.

    They read about four times a second. They write about every `write_interval_s` seconds, and once to each
    new primary.
    """

    def __init__(
        self, group: SimGroup, service: ServiceId, *, consistent: bool, every_s: float = 0.5
    ) -> None:
        self.group = group
        self.service = service
        self.strict = consistent
        """Whether invariants 1, 2 and 4 (a single confirmed history) are checked."""
        self.every_s: float | None = every_s
        """The mean seconds between writes, or None to only read."""
        self.confirmed: dict[int, None] = {}
        self.forgiven: dict[int, None] = {}
        self._damaged = False
        self.writes: list[tuple[float, float, Computer]] = []
        """The request time, response time and host of each acknowledged write."""
        self.writer: Computer | None = None
        """The host whose output gate most recently opened under a new ballot."""
        self.pens: dict[PenBallot, None] = {}
        """The ballots under which an output gate was open."""
        self._rng = group.world.random(f"clients/{group.services[service]}")
        self._histories: dict[int, History] = {}
        self._contents: dict[Position, Notes] = {}
        self._written_under: dict[PenBallot, None] = {}
        self._last: Notes = ()
        self._number = 0
        group.observers.append(self)
        for computer in group.computers:
            self._door_set(computer)
        self._look()

    @property
    def disk_lost(self) -> bool:
        """Whether any disk has lost data that it had synced."""
        return self._damaged or any(one.wiped for one in self.group.computers)

    def relax(self) -> None:
        """Stop requiring a single history. Diverged writes must still be preserved in a branch."""
        self.strict = False

    def _violated(self, why: str, *computers: Computer) -> NoReturn:
        raise Violation(self.group.describe(f"safety violated: {why}\n{self.disks()}", computers))

    def disks(self) -> str:
        """Return one line per host with its log position, last notes, branch count and output gate state."""
        lines = []
        for one in self.group.computers:
            kept, door = one.seats.kept(self.service), one.seats.of(self.service).door
            ballot = kept.position.ballot
            lines.append(
                f"    {one.name} at {ballot.epoch}.{ballot.term}:{kept.position.number}, ends with {kept.notes[-4:]}, "
                f"{len(kept.branches)} branches; {door.why_closed(one.clock.boot_s()) or 'open'}"
            )
        return "\n".join(lines)

    # -- requests -------------------------------------------------------------------------------------------

    def _look(self) -> None:
        world = self.group.world
        world.after(LOOK_EVERY_S * (0.5 + self._rng.random()), self._look)
        for computer in self.group.computers:
            program = computer.seats.programs.get(self.service)
            if program is None:
                continue
            if program.frozen_s is not None and world.now_s - program.frozen_s > FROZEN_S_MAX:
                self._violated(
                    f"(6) the program on {computer.name} is frozen for more than a second", computer
                )
            new = computer.seats.of(self.service).door.ballot not in self._written_under
            writes = self.every_s is not None and (new or self._rng.random() * self.every_s < LOOK_EVERY_S)
            self.ask(computer, writes=writes)

    def ask(self, computer: Computer, *, writes: bool = True) -> bool:
        """Send a write, or a read if `is_write` is False, to the host, and return whether a program received
        it.
        """
        seat = computer.seats.of(self.service)
        ballot, note = seat.door.ballot, self._number + 1 if writes else None
        known = self._history(ballot).notes
        reached = seat.ask(note, partial(self._answered, computer, self.group.world.now_s, writes, known))
        if reached and writes:
            self._number += 1
            self._written_under[ballot] = None
        return reached

    def write(self) -> None:
        """Send a write to every host that runs the program."""
        for computer in self.group.computers:
            self.ask(computer)

    def _history(self, ballot: PenBallot) -> History:
        return self._histories.setdefault(ballot.epoch, History())

    def _answered(self, computer: Computer, asked_s: float, wrote: bool, known: Notes, notes: Notes) -> None:
        history = self._history(computer.seats.of(self.service).door.ballot)
        if wrote:
            self.writes.append((asked_s, self.group.world.now_s, computer))
        if self.strict and notes[: len(known)] != known:
            self._violated(f"(1) {computer.name} answers without a note that was confirmed before", computer)
        if self.strict and notes[: len(history.notes)] != history.notes[: len(notes)]:
            self._violated(f"(2) {computer.name} confirms a second history", computer)
        history.notes = max(history.notes, notes, key=len)
        if notes is not self._last:
            self._last = notes
            # Negative notes are written by the program at startup, not by a client.
            new = [note for note in notes if note > 0 and note not in self.confirmed]
            self.confirmed |= dict.fromkeys(new)
            if self._on_no_disk(new):
                self._violated(f"(3) {computer.name} confirms a note that is on no disk", computer)

    # -- HostObserver ---------------------------------------------------------------------------------------

    def performed(self, computer: Computer, effect: Effect) -> None:
        if type(effect) is SetDoor and effect.service == self.service:
            self.group.world.after(0.0, self._door_set, computer)

    def _door_set(self, computer: Computer) -> None:
        seat = computer.seats.of(self.service)
        if not seat.open:
            return
        ballot, history = seat.door.ballot, self._history(seat.door.ballot)
        if ballot not in self.pens:
            self.pens[ballot], self.writer = None, computer
        if not self.strict or ballot == history.ballot:
            return
        if ballot < history.ballot:
            self._violated(f"(4) the door of {computer.name} opens after that of a later pen", computer)
        history.ballot = ballot
        for other in self.group.computers:
            theirs = other.seats.of(self.service)
            if other is not computer and theirs.open and theirs.door.ballot.epoch == ballot.epoch:
                self._violated(f"(4) the doors of {computer.name} and {other.name} are open", computer, other)

    def seat_changed(self, computer: Computer, service: ServiceId, before: Kept, *, by_fault: bool) -> None:
        if service != self.service:
            return
        kept = computer.seats.kept(service)
        self._damaged |= by_fault
        if self._contents.setdefault(kept.position, kept.notes) != kept.notes:
            self._violated(f"(2) {computer.name} has other contents than were at that position", computer)
        if kept.notes[: len(before.notes)] == before.notes and len(kept.branches) >= len(before.branches):
            return
        gone = self._on_no_disk(list(self.confirmed))
        if gone and not by_fault:
            self._violated(f"(3) {computer.name} throws away the last copy of note {gone[0]}", computer)
        if gone:
            self.forgiven |= dict.fromkeys(gone)
            self.relax()

    def _on_no_disk(self, notes: list[int]) -> list[int]:
        disks = [one.seats.kept(self.service) for one in self.group.computers]
        return [
            note for note in notes if note not in self.forgiven and not any(one.has(note) for one in disks)
        ]

    # -- recovery -------------------------------------------------------------------------------------------

    def holders(self) -> list[Computer]:
        """Return the hosts that are up and whose output gate is open."""
        return [one for one in self.group.up() if one.seats.of(self.service).open]

    def ranked(self) -> list[Computer]:
        """Return all hosts: the latest primary first, then the others from newest to oldest data."""
        return sorted(
            self.group.computers,
            key=lambda one: (one is self.writer, one.seats.kept(self.service).position),
            reverse=True,
        )

    def equal_seats(self, writer: Computer) -> list[Computer]:
        """Return the hosts that are up and at the same log position as `primary`, including that host."""
        position = writer.seats.kept(self.service).position
        return [one for one in self.group.up() if one.seats.kept(self.service).position == position]

    def branches(self) -> list[Notes]:
        """Return the notes of every branch on every disk."""
        return [notes for one in self.group.computers for _, notes in one.seats.kept(self.service).branches]

    def problem(self, since_s: float) -> str:
        """Return why the volume has not recovered yet, or "" if it has.

        Recovery requires a single primary, a write sent since `since_s` that it confirmed, enough volume
        replicas in sync, and no lost note. This sends such a write if there is none.
        """
        members, holders = members_of(self.group), self.holders()
        service = members[0].core.catalogue.service(self.service) if members else None
        if service is None or service.specification.keeps is None:
            return "(5) the service is not known"
        running = [one for one in self.group.up() if one.environment.of(self.service)]
        if len(holders) != 1 or running != holders:
            return f"(5) {len(holders)} open doors and {len(running)} programs"
        writer = holders[0]
        if not self.writes or self.writes[-1][0] < since_s or self.writes[-1][2] is not writer:
            self.ask(writer)
            return "(5) no write is confirmed"
        able = [
            one for one in willing(self.group, members, service) if one.gives.carries(AgentKind.REPOSITORY)
        ]
        equal, wanted = len(self.equal_seats(writer)), min(service.specification.keeps.seats, len(able))
        if equal < wanted:
            return f"(5) {equal} equal seats, {wanted} wanted"
        truth = writer.seats.kept(self.service).notes
        kept = dict.fromkeys(note for notes in (truth, *self.branches()) for note in notes) | self.forgiven
        missing = [note for note in self.confirmed if note not in kept]
        if missing and len(members) == len(self.group.computers):
            return f"(3) note {missing[0]} is neither in the truth nor in a branch"
        return ""

    def settled(self, within_s: float) -> float | None:
        """Run until the volume has recovered, and return the virtual seconds that took, or None on
        timeout.
        """
        world = self.group.world
        since_s, every_s, self.every_s = world.now_s, self.every_s, None
        took_s = world.run_until(lambda: not self.problem(since_s), within_s, LOOK_EVERY_S)
        self.every_s = every_s
        return took_s

    def settle(self, within_s: float = PEACE_WITHIN_S) -> float:
        """Run until the volume has recovered, and return the virtual seconds that took.

        Raises:
            SimulationFailedError: The volume did not recover within `within_s` seconds.
        """
        since_s = self.group.world.now_s
        took_s = self.settled(within_s)
        if took_s is None:
            self.group.fail(
                f"not consistent within {within_s:g} s:\n  {self.problem(since_s)}\n{self.disks()}"
            )
        return took_s
