"""How the commands for snapshots list, select and delete restore points."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from colla.api.volumes import (
    RESTORE_POINT_PREFIX,
    RestorePointInfo,
    RestorePointsResponse,
    VolumeRestoreResponse,
    VolumeStatusResponse,
)
from colla.cli.context import CommandContext
from colla.cli.output import format_count, format_list, format_size, format_time
from colla.client.client import Client
from colla.model.errors import CollaError

REASONS = {
    "scheduled": "scheduled",
    "daily": "daily",
    "primary": "before a change of primary",
    "update": "before an update",
    "transfer": "before a change of owner",
    "restore": "before a restore",
    "emptied": "before it was emptied",
    "removal": "before its removal",
}
LARGER_FACTOR = 2
"""An earlier volume is mentioned if it is over this many times as large. Logs and journals cause less."""


class StateContents(NamedTuple):
    """How much a saved state of a service holds.

    Attributes:
        reference: The `SERVICE@WHEN` that restores it.
        at_s: When it was saved (Unix time).
        size_bytes: The size of its volume, or 0 without one.
        key_count: The number of keys in its key-value store.
        supplier: The node that has it, if that is another member's.
    """

    reference: str
    at_s: float
    size_bytes: int
    key_count: int = 0
    supplier: str = ""


def is_point_id(text: str) -> bool:
    """Return whether the WHEN of `SERVICE@WHEN` names a restore point."""
    return text.startswith(RESTORE_POINT_PREFIX)


def print_restore_points(context: CommandContext, listing: RestorePointsResponse) -> None:
    """Print a table of restore points, and which nodes may have more."""
    context.out.print_rows(
        listing.points,
        (
            "RESTORE POINT",
            "SERVICE",
            "CREATED",
            "REASON",
            "VERSION",
            "SIZE",
            "KEYS",
            "NODE",
            "PROTECTED UNTIL",
        ),
        lambda point: (
            point.id,
            point.service if point.can_restore else f"{point.service} (of {point.owner})",
            format_time(point.at_s),
            REASONS[point.reason],
            str(point.version),
            format_size(point.size_bytes),
            str(point.key_count),
            point.node,
            format_time(point.protected_until_s) if point.protected_until_s else "–",
        ),
    )
    if listing.silent_nodes:
        context.out.note(
            f"These nodes did not answer, and may have more: {format_list(listing.silent_nodes)}."
        )


def describe_point(point: RestorePointInfo) -> str:
    """Return a phrase that says which restore point this is, and who supplies it."""
    details = f"{format_time(point.at_s)}, version {point.version}, {format_size(point.size_bytes)}"
    return f"restore point {point.id} on {point.node} ({details})"


def describe_outcome(point: RestorePointInfo, outcome: VolumeRestoreResponse) -> str:
    """Return sentences that say what the restore of `point` has brought back, and from when."""
    parts = ["the program"]
    if outcome.secrets:
        parts.append(format_count(len(outcome.secrets), "secret"))
    if point.has_volume:
        parts.append(f"{format_size(point.size_bytes)} of data")
    keys = format_count(point.key_count, "key")
    if outcome.key_count != point.key_count:
        keys = f"{outcome.key_count} of {keys}"
    text = f"This brought back {', '.join(parts)} and {keys} of the key-value store."
    if point.written_at_s:
        changed = "The volume was" if point.has_volume else "They were"
        text += f" {changed} last changed on {format_time(point.written_at_s)}."
    return text


def measure_point(point: RestorePointInfo) -> StateContents:
    """Return what a restore point holds besides its program."""
    size_bytes = point.size_bytes if point.has_volume else 0
    supplier = "" if point.is_own else point.node
    return StateContents(f"{point.service}@{point.id}", point.at_s, size_bytes, point.key_count, supplier)


def suggest_fuller_state(restored: StateContents, states: Sequence[StateContents]) -> list[str]:
    """Return a warning about an earlier one of `states` with more keys, and one with a much larger volume."""
    earlier = [state for state in states if state.at_s <= restored.at_s]
    more_keys = {state: state.key_count for state in earlier if state.key_count > restored.key_count}
    larger = {
        state: state.size_bytes for state in earlier if state.size_bytes > LARGER_FACTOR * restored.size_bytes
    }
    differences: dict[StateContents, list[str]] = {}
    if state := _choose_fullest(more_keys):
        differences[state] = [f"{format_count(state.key_count, 'key')} instead of {restored.key_count}"]
    if state := _choose_fullest(larger):
        sizes = f"{format_size(state.size_bytes)} of data instead of {format_size(restored.size_bytes)}"
        differences.setdefault(state, []).append(sizes)
    return [
        f"An earlier state, from {format_time(state.at_s)}, has more: {' and '.join(texts)}. "
        f"To get it{f' from {state.supplier}' if state.supplier else ''}, "
        f"run `colla restore {state.reference}`."
        for state, texts in differences.items()
    ]


def _choose_fullest(amounts: dict[StateContents, int]) -> StateContents | None:
    """Return the newest state that is not far below the fullest. Other members' nodes could invent one."""
    amounts = {state: amounts[state] for state in amounts if not state.supplier} or amounts
    most = max(amounts.values(), default=0)
    full = (state for state in amounts if LARGER_FACTOR * amounts[state] > most)
    return max(full, key=lambda state: state.at_s, default=None)


async def measure_points(client: Client, name: str, service_id: str) -> list[StateContents]:
    """Return the contents of the restore points of one service that the user can restore."""
    points = (await client.list_restore_points(name)).points
    return [measure_point(point) for point in points if point.can_restore and point.service_id == service_id]


async def check_volume_state(
    client: Client, service_id: str, report: VolumeStatusResponse, at_s: float, size_bytes: int
) -> list[str]:
    """Return warnings about what a restore of only the volume, to this time and size, does not bring back."""
    name = report.service
    states = await measure_points(client, name, service_id)
    states += [
        StateContents(f"{name}@{snapshot.name}", snapshot.at_s, snapshot.size_bytes)
        for snapshot in report.snapshots
        if snapshot.nodes
    ]
    warnings = []
    if report.key_count or any(state.key_count for state in states):
        warnings.append(
            f"The key-value store of {name} has {format_count(report.key_count, 'key')}, and stays as it is. "
            f"Only the restore points in `colla snapshot ls {name}` have earlier keys."
        )
    return warnings + suggest_fuller_state(StateContents(name, at_s, size_bytes, report.key_count), states)


def find_point(points: Sequence[RestorePointInfo], point_id: str) -> RestorePointInfo | None:
    """Return the restore point with this ID, or None.

    Raises:
        CollaError: `bad_request` if several other nodes report the ID, because one of them has copied it.
    """
    found = [point for point in points if point.id == point_id]
    found = [point for point in found if point.is_local] or found
    if len(nodes := sorted({point.node for point in found})) > 1:
        text = f"The nodes {format_list(nodes)} all claim to have {point_id}, so one of them is lying."
        raise CollaError("bad_request", text, "Remove the node that you distrust with `colla node rm NODE`.")
    return found[0] if found else None


def choose_point(points: Sequence[RestorePointInfo], moment_s: float) -> RestorePointInfo | None:
    """Return the restore point with the newest data up to the Unix time `moment_s`, or None.

    A node can invent a restore point, so confirmed ones come first, and the user's own nodes are preferred.

    Raises:
        CollaError: `bad_request` if several services match, because anyone can give one to the user.
            The same if the user must choose between other members' nodes.
    """
    earlier = [point for point in points if point.written_at_s <= moment_s]
    if not earlier:
        return None
    newest = max(earlier, key=lambda point: (point.can_restore, point.is_confirmed, point.written_at_s))
    if len({point.service_id for point in earlier if point.can_restore == newest.can_restore}) > 1:
        hint = f"Choose one from a time that you trust. `colla snapshot ls {newest.service}` lists them."
        text = f"Several services that were called {newest.service} have restore points."
        raise CollaError("bad_request", text, hint)
    state = (newest.service_id, newest.digest, newest.can_restore)
    equal = [point for point in earlier if (point.service_id, point.digest, point.can_restore) == state]
    # A restore point has the program from before the change that caused it, so the next one is the right one.
    chosen = min(
        equal, key=lambda point: (not point.is_own, point.at_s < moment_s, abs(point.at_s - moment_s))
    )
    nodes = sorted({point.node for point in points})
    if chosen.is_own or len(nodes) == 1:
        return chosen
    # Any node can claim another's digest, and the program that it supplies would get the secrets.
    offers = [choose_point([point for point in points if point.node == node], moment_s) for node in nodes]
    choices = [f"{point.service}@{point.id} on {point.node}" for point in offers if point]
    text = f"Several nodes offer a restore point of {chosen.service}, and colla cannot tell which are honest."
    hint = f"Repeat the command with one on a node that you trust: {', '.join(choices)}."
    raise CollaError("bad_request", text, hint)


async def delete_local_points(
    context: CommandContext, client: Client, name: str, point_id: str, *, yes: bool
) -> None:
    """Delete one of this node's restore points of a service, or all of them if `point_id` is empty."""
    local = [point for point in (await client.list_restore_points(name)).points if point.is_local]
    points = [point for point in local if point_id in ("", point.id)]
    if not points:
        hint = "Only the owner of the node that has a restore point can delete it, at that computer."
        raise CollaError("not_found", f"This node has no such restore point of {name}.", hint)
    what = f"{format_count(len(points), 'restore point')} of {name}"
    owners = format_list(sorted({point.owner for point in points}))
    context.confirm(
        f"Delete {what} from this node? {owners} may need it to undo an attack or a mistake.", yes
    )
    for point in sorted(points, key=lambda point: point.at_s):
        await client.delete_restore_point(point.id)
    context.out.print_result({"removed": [point.id for point in points]}, f"Deleted {what} from this node.")
