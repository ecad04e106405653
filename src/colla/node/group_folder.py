"""Creation of a group directory, for a new group or for joining one, and the join retry loop.

Invariant: a directory appears under its final name complete or not at all, even if the process is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from random import SystemRandom

import msgspec

from colla.client.home import LEFT_FOLDER, groups
from colla.core.contract.effects import Durable, Notice, StoreRecord
from colla.core.contract.events import Request
from colla.core.contract.time import Instant
from colla.core.contract.views import Election
from colla.core.members.admission import CLOCKS_DIFFER, NOBODY_ANSWERED, PASSING_CODES
from colla.core.members.facts import group_id_of
from colla.core.members.founding import found
from colla.core.members.requests import JoinGroup
from colla.core.members.tickets import RELAY_PREFIX, TicketText, read_ticket
from colla.core.records.book import slot_of
from colla.model.contribution import Contribution, check_contribution
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import GroupId, check_name
from colla.model.record import TOPIC_MEMBERSHIP, SignedRecord, open_record
from colla.node.durable_files import disk_errors, replace_file, sync_folder
from colla.node.settings import (
    DEFAULT_GATEWAY_PORT,
    MEMBER_KEY,
    NODE_KEY,
    KeptSettings,
    Peer,
    Settings,
    make_key,
    read_settings,
    write_directory_version,
    write_settings,
)

log = logging.getLogger(__name__)

FOUNDING = "founding.msgpack"
"""The group's first records.

They are also stored outside the database, so that its corruption cannot lose the group.
"""

CUT_OFF_PREFIX = ".new-"
CUT_OFF_AFTER_S = 3600.0
SAME_NAMES_MAX = 100
JOIN_AGAIN_S = 5.0
PASSING_HERE = ("timeout", "disk_full", "disk_failed", "unreadable", "internal")
"""Local error codes after which joining is retried, in addition to the group's transient codes."""


def found_group(
    home: Path,
    name: str,
    election: str,
    member_name: str,
    node_name: str,
    contribution: Contribution,
    port: int = 0,
    gateway_port: int | None = None,
    lan_discovery: bool = True,
) -> Path:
    """Create a new group with this node as its first node, and return the group directory.

    Args:
        data_dir: The directory that contains all group directories.
        election: The group's election mode, a value of `ElectionKind`.
        port: The UDP port for other nodes, or 0 to choose one at the first start.
        gateway_port: The local gateway's port, or None to pick one that no other group uses.
    Raises:
        CollaError: `bad_name`, `bad_contribution` or `group_exists`. No files are left behind.
    """
    check_name("group", name)
    check_name("member", member_name)
    check_name("computer", node_name)
    check_contribution(contribution)
    if name == LEFT_FOLDER:
        raise CollaError(
            "bad_name", f"The name {name!r} is reserved for the archive of groups that this node has left.", "Choose another name."
        )
    with _new_folder(home, name) as folder:
        member, node = make_key(folder, MEMBER_KEY), make_key(folder, NODE_KEY)
        founded = found(
            name,
            Election(election),
            member,
            node,
            member_name,
            node_name,
            SystemRandom(),
            Instant(time.monotonic(), time.time()),
        )
        signed = [record.signed for record in founded.records]
        replace_file(folder / FOUNDING, msgspec.msgpack.encode(signed))
        settings = Settings(
            group=founded.group.hex(),
            group_name=name,
            node=node.public.hex(),
            node_name=node_name,
            member_name=member_name,
            port=port,
            gateway_port=_free_gateway_port(home) if gateway_port is None else gateway_port,
            gateway_port_fixed=gateway_port is not None,
            lan_discovery=lan_discovery,
            router=lan_discovery,
            contribution=contribution,
        )
        write_settings(folder, settings)
    return home / name


def prepare_join(
    home: Path,
    ticket_text: str,
    member_name: str,
    node_name: str,
    contribution: Contribution,
    port: int = 0,
    gateway_port: int | None = None,
    lan_discovery: bool = True,
    introducer: str = "",
) -> Path:
    """Create and return the directory of a node that will join the group when it starts.

    If an earlier attempt to join this group was interrupted, its directory and keys are reused with the new
    join token. The other arguments are as for `create_group`.

    Raises:
        CollaError: `invite_expired` or another `invite_*` code, `bad_name`, `bad_contribution`, or
            `already_joined`. The join token is checked before anything is created.
    """
    ticket = read_ticket(ticket_text)
    if ticket.expires_s < time.time():
        raise CollaError("invite_expired", "The invite has expired.", "Ask a member to create a new one with `colla invite`.")
    check_name("group", ticket.group_name)
    check_name("computer", node_name)
    if not ticket.own_computer:
        check_name("member", member_name)
    check_contribution(contribution)
    settings = Settings(
        group=ticket.group.hex(),
        group_name=ticket.group_name,
        node_name=node_name,
        member_name=member_name,
        port=port,
        gateway_port=_free_gateway_port(home, ticket.group.hex()) if gateway_port is None else gateway_port,
        gateway_port_fixed=gateway_port is not None,
        lan_discovery=lan_discovery,
        router=lan_discovery,
        ticket="".join(ticket_text.split()),
        introducer=introducer,
        peers=_peers(ticket, introducer),
        contribution=contribution,
    )
    unfinished = _unfinished(home, settings.group)
    if unfinished is not None:
        write_settings(unfinished, msgspec.structs.replace(settings, node=read_settings(unfinished).node))
        return unfinished
    name = _free_name(home, ticket.group_name)
    with _new_folder(home, name) as folder:
        make_key(folder, MEMBER_KEY)
        node = make_key(folder, NODE_KEY)
        write_settings(folder, msgspec.structs.replace(settings, node=node.public.hex()))
    return home / name


def ticket_in(lines: Iterable[str]) -> str:
    """Extract the join token from pasted text, and read no lines beyond its end.

    The token may be wrapped across lines or be part of a whole `echo ... | colla join` command.

    Raises:
        CollaError: `bad_usage` if the input is empty, or an `invite_*` code if the token is invalid.
    """
    text = ""
    for line in lines:
        words = line.partition("#")[0].partition("|")[0].split()
        text += "".join(words[1:] if words[:1] == ["echo"] else words)
        if not text:
            continue
        try:
            read_ticket(text)
        except CollaError as error:
            if error.code != "invite_truncated" or not line.strip():
                raise
        else:
            break
    if not text:
        raise CollaError("bad_usage", "No join token was given.", "Example: echo colla1… | colla join")
    read_ticket(text)
    return text


def introducer_of(ticket_text: str) -> str:
    """Return the URL of the external relay in a join token, or "" if there is none.

    Raises:
        CollaError: An `invite_*` code if the token is invalid.
    """
    return read_ticket(ticket_text).introducer


def add_founding(
    folder: Path, group: GroupId, durable: Durable, notify: Callable[[Notice], None]
) -> list[StoreRecord]:
    """Repair the founding file and the database from each other, if this node created the group.

    Returns:
        The founding records that the database lacked. They are already applied to `durable`, and the caller
        must persist them.
    Raises:
        CollaError: `damaged` if neither has the records. A single-node group would otherwise be lost
            silently.
    """
    path = folder / FOUNDING
    if not path.exists():
        return []
    try:
        records = _foundings(group, msgspec.msgpack.decode(path.read_bytes(), type=list[SignedRecord]))
    except UNDECODABLE:
        records = []
    if not records:
        held = [signed for (topic, _), signed in durable.records.items() if topic == TOPIC_MEMBERSHIP]
        records = _foundings(group, held)
        if not records:
            raise CollaError(
                "damaged",
                f"{path} is corrupt, and the database has no copy of its records.",
                "Restore the file from a backup. If the group has other nodes, you can instead move it and group.db away, start the node, and run `colla node connect` with the address of another node.",
            )
        replace_file(path, msgspec.msgpack.encode(records))
        notify(
            Notice("founding_file_repaired", f"{path} was corrupt and has been rebuilt from the database.")
        )
    writes = [StoreRecord(TOPIC_MEMBERSHIP, slot_of(signed), signed) for signed in records]
    lacking = [write for write in writes if (write.topic, write.slot) not in durable.records]
    durable.apply(lacking)
    return lacking


def _foundings(group: GroupId, records: list[SignedRecord]) -> list[SignedRecord]:
    """Return the records that have a valid signature and create this group."""
    sound = []
    for signed in records:
        with contextlib.suppress(*UNDECODABLE, ValueError):
            if group_id_of(open_record(group, signed).body) == group:
                sound.append(signed)
    return sound


class Joining:
    """Joins the group with the join token in the settings, and retries after transient errors."""

    def __init__(
        self, settings: KeptSettings, member_seed: bytes, ask: Callable[[Request], Awaitable[object]]
    ) -> None:
        """Create the joiner. `submit` sends a request to the core and may raise `CollaError`."""
        self._settings = settings
        self._member_seed = member_seed
        self._ask = ask
        self.problem = ""
        """Why the last attempt to join failed, or ""."""
        self.again = False
        """Whether the last error was transient, so that joining is retried."""
        self._unanswered_since_s: float | None = None

    def unanswered_s(self) -> float:
        """Return for how many seconds no node has responded, or 0 if joining failed for another reason."""
        return 0.0 if self._unanswered_since_s is None else time.monotonic() - self._unanswered_since_s

    async def run(self, joined: Callable[[], bool]) -> None:
        """Try to join until it succeeds or fails permanently."""
        began_s = self._unanswered_since_s = time.monotonic()
        while True:
            settings = self._settings.now
            try:
                if not joined():  # The node may have crashed after joining but before it cleared the token.
                    await self._ask(
                        JoinGroup(
                            settings.ticket, self._member_seed, settings.member_name, settings.node_name
                        )
                    )
                self._settings.change(ticket="")
            except CollaError as error:
                if str(error) != self.problem:
                    log.error("joining failed: %s", error)
                self.problem = str(error)
                # The token has now expired on both nodes, whichever clock was wrong.
                over = error.code == CLOCKS_DIFFER and read_ticket(settings.ticket).expires_s < time.time()
                self.again = error.code in (*PASSING_CODES, *PASSING_HERE) and not over
                self._unanswered_since_s = began_s if error.code == NOBODY_ANSWERED else None
                if not self.again:
                    return
                if error.code == NOBODY_ANSWERED:
                    continue  # The attempt already waited, and the inviter may dial back at any moment.
            else:
                self.problem, self.again = "", False
                return
            await asyncio.sleep(JOIN_AGAIN_S)


def _peers(ticket: TicketText, introducer: str) -> tuple[Peer, ...]:
    through = (RELAY_PREFIX + introducer,) if introducer else ()
    return tuple(Peer(contact.node.hex(), contact.addresses + through) for contact in ticket.contacts)


def _unfinished(home: Path, group: str) -> Path | None:
    """Return the directory of an unfinished attempt to join this group. Raises `already_joined`."""
    for folder in groups(home):
        try:
            settings = read_settings(folder)
        except CollaError:
            continue  # Another group's corrupt settings must not block this one.
        if settings.group != group:
            continue
        if not settings.ticket:
            raise CollaError(
                "already_joined",
                f"This node already belongs to the group {settings.group_name} (directory {folder}).",
                "Run `colla up` to start the node, or `colla status` to inspect it.",
            )
        return folder
    return None


def _free_gateway_port(home: Path, group: str = "") -> int:
    """Return the first port, starting at the default, that no other local group has reserved."""
    taken: dict[int, None] = {}
    for folder in groups(home):
        # Another group's corrupt settings must not block this one.
        with contextlib.suppress(CollaError):
            settings = read_settings(folder)
            if settings.group != group:
                taken[settings.gateway_port] = None
    return next(
        port for port in range(DEFAULT_GATEWAY_PORT, DEFAULT_GATEWAY_PORT + 1000) if port not in taken
    )


def _free_name(home: Path, name: str) -> str:
    """Return the group's name, with a numeric suffix if a local group already uses that name."""
    for number in range(1, SAME_NAMES_MAX + 1):
        numbered = name if number == 1 else f"{name}-{number}"
        if numbered != LEFT_FOLDER and not (home / numbered).exists():
            return numbered
    raise CollaError(
        "group_exists", f"This machine has too many groups named {name!r}.", "Leave one of them first."
    )


@contextlib.contextmanager
def _new_folder(home: Path, name: str) -> Iterator[Path]:
    """Yield a temporary directory to fill, and rename it to `name` if the block succeeds."""
    folder = home / name
    if folder.exists():
        raise _group_exists(folder)
    try:
        home.mkdir(parents=True, exist_ok=True)
        _clear_cut_off(home)
        fresh = Path(tempfile.mkdtemp(prefix=CUT_OFF_PREFIX, dir=home))
    except OSError as error:
        raise CollaError(
            "bad_data_directory",
            f"Cannot create {folder}: {error.strerror}.",
            "Choose another data directory with `--home`.",
        ) from None
    try:
        write_directory_version(fresh)
        yield fresh
        try:
            fresh.rename(folder)
        except OSError:
            if folder.exists():
                raise _group_exists(folder) from None  # Another process created it first.
            raise
    except BaseException:
        shutil.rmtree(fresh, ignore_errors=True)
        raise
    with disk_errors(home):
        sync_folder(home)


def _group_exists(folder: Path) -> CollaError:
    return CollaError(
        "group_exists",
        f"A group named {folder.name!r} already exists in {folder}.",
        "Run `colla up` to start its node. To create another group, choose another name, or another data directory with `--home`.",
    )


def _clear_cut_off(home: Path) -> None:
    """Remove temporary directories left by killed processes. Recent ones may still be in use."""
    for left in home.glob(f"{CUT_OFF_PREFIX}*"):
        if time.time() - left.stat().st_mtime > CUT_OFF_AFTER_S:
            shutil.rmtree(left, ignore_errors=True)
