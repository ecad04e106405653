"""A group's folder on this computer: made by founding the group, or by preparing to join one with a ticket, and then joining.

Invariant: a folder appears under its name as a whole or not at all, whatever is killed when.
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
"""The founder's first records: kept beside the database, so that a damaged database does not lose the group."""

CUT_OFF_PREFIX = ".new-"
CUT_OFF_AFTER_S = 3600.0
SAME_NAMES_MAX = 100
JOIN_AGAIN_S = 5.0
PASSING_HERE = ("timeout", "disk_full", "disk_failed", "unreadable", "internal")
"""What keeps this computer from joining for now, beside what the group may say."""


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
    """Found a group and return its folder. Raises `CollaError` (`bad_name`, `group_exists`); leaves nothing behind."""
    check_name("group", name)
    check_name("member", member_name)
    check_name("computer", node_name)
    check_contribution(contribution)
    if name == LEFT_FOLDER:
        raise CollaError(
            "bad_name", f"{name!r} is where a computer keeps groups that it left.", "Choose another name."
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
    """Make the folder of a node that will ask to be let in when it starts; returns it.

    Where an earlier attempt to join this group was cut off, its folder and keys are used again, with this ticket.
    Raises `CollaError`: what is wrong with the ticket, `bad_name`, `bad_contribution`, or `already_joined` when this
    computer is in that group already. An expired ticket is refused here, before anything is made.
    """
    ticket = read_ticket(ticket_text)
    if ticket.expires_s < time.time():
        raise CollaError("invite_expired", "The ticket has expired.", "Ask for a new one: `colla invite`.")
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
    """The ticket in what a person pastes, read no further than to its end. Raises `CollaError` as `read_ticket`.

    Chats break long lines, and people paste the whole invitation.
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
        raise CollaError("bad_usage", "No ticket was given.", "As in: echo colla1… | colla join")
    read_ticket(text)
    return text


def introducer_of(ticket_text: str) -> str:
    """The URL of the introducer that a ticket offers, or nothing. Raises `CollaError` as `read_ticket`."""
    return read_ticket(ticket_text).introducer


def add_founding(
    folder: Path, group: GroupId, durable: Durable, notify: Callable[[Notice], None]
) -> list[StoreRecord]:
    """Let the founding file, if this node founded the group, and the database mend each other.

    What the database lacks is added to `durable`, and returned to be written there. Raises `CollaError("damaged")` when
    neither has the founding: a group whose only computer this is would be lost in silence.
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
                f"{path} is damaged, and the database does not have what it said.",
                "Restore it from a backup. Where the group has other computers: put it and group.db away, start, and "
                "`colla node connect` to one of them.",
            )
        replace_file(path, msgspec.msgpack.encode(records))
        notify(
            Notice("founding_file_repaired", f"{path} was damaged, and was written anew from the database.")
        )
    writes = [StoreRecord(TOPIC_MEMBERSHIP, slot_of(signed), signed) for signed in records]
    lacking = [write for write in writes if (write.topic, write.slot) not in durable.records]
    durable.apply(lacking)
    return lacking


def _foundings(group: GroupId, records: list[SignedRecord]) -> list[SignedRecord]:
    """Those that are genuine, and found this group."""
    sound = []
    for signed in records:
        with contextlib.suppress(*UNDECODABLE, ValueError):
            if group_id_of(open_record(group, signed).body) == group:
                sound.append(signed)
    return sound


class Joining:
    """Joins with the ticket in the settings; while nobody can be asked, or nobody can admit yet, asks again now and then."""

    def __init__(
        self, settings: KeptSettings, member_seed: bytes, ask: Callable[[Request], Awaitable[object]]
    ) -> None:
        """`ask` asks the agents of this node. Raises `CollaError`."""
        self._settings = settings
        self._member_seed = member_seed
        self._ask = ask
        self.problem = ""
        """Why this node is not in yet."""
        self.again = False
        """Whether that may pass, so that it goes on trying."""
        self._unanswered_since_s: float | None = None

    def unanswered_s(self) -> float:
        """For how long it has asked in vain; 0 if something else is in its way."""
        return 0.0 if self._unanswered_since_s is None else time.monotonic() - self._unanswered_since_s

    async def run(self, joined: Callable[[], bool]) -> None:
        """Until it is in, or will never be."""
        began_s = self._unanswered_since_s = time.monotonic()
        while True:
            settings = self._settings.now
            try:
                if not joined():  # A crash may have come between the admission and the note of it.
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
                # Here and there it has expired by now, whosever clock was wrong.
                over = error.code == CLOCKS_DIFFER and read_ticket(settings.ticket).expires_s < time.time()
                self.again = error.code in (*PASSING_CODES, *PASSING_HERE) and not over
                self._unanswered_since_s = began_s if error.code == NOBODY_ANSWERED else None
                if not self.again:
                    return
                if error.code == NOBODY_ANSWERED:
                    continue  # That took its time, and the inviter may dial back at any moment.
            else:
                self.problem, self.again = "", False
                return
            await asyncio.sleep(JOIN_AGAIN_S)


def _peers(ticket: TicketText, introducer: str) -> tuple[Peer, ...]:
    through = (RELAY_PREFIX + introducer,) if introducer else ()
    return tuple(Peer(contact.node.hex(), contact.addresses + through) for contact in ticket.contacts)


def _unfinished(home: Path, group: str) -> Path | None:
    """The folder of an attempt to join this group that nobody answered. Raises `CollaError("already_joined")`."""
    for folder in groups(home):
        try:
            settings = read_settings(folder)
        except CollaError:
            continue  # Another group's settings, damaged or not, are no matter of this one.
        if settings.group != group:
            continue
        if not settings.ticket:
            raise CollaError(
                "already_joined",
                f"This computer is in the group {settings.group_name} already, in {folder}.",
                "`colla up` starts its node, `colla status` asks it.",
            )
        return folder
    return None


def _free_gateway_port(home: Path, group: str = "") -> int:
    """The default port, or the next one that no other group of this computer has: each keeps its own for good."""
    taken: dict[int, None] = {}
    for folder in groups(home):
        # Another group's settings, damaged or not, are no matter of this one.
        with contextlib.suppress(CollaError):
            settings = read_settings(folder)
            if settings.group != group:
                taken[settings.gateway_port] = None
    return next(
        port for port in range(DEFAULT_GATEWAY_PORT, DEFAULT_GATEWAY_PORT + 1000) if port not in taken
    )


def _free_name(home: Path, name: str) -> str:
    """The group's name, with a number when another group here is called so."""
    for number in range(1, SAME_NAMES_MAX + 1):
        numbered = name if number == 1 else f"{name}-{number}"
        if numbered != LEFT_FOLDER and not (home / numbered).exists():
            return numbered
    raise CollaError(
        "group_exists", f"This computer has too many groups called {name!r}.", "Leave one first."
    )


@contextlib.contextmanager
def _new_folder(home: Path, name: str) -> Iterator[Path]:
    """A folder to fill, which then appears under its name as a whole, or not at all."""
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
            f"{folder} cannot be made: {error.strerror}.",
            "Choose another folder with --home.",
        ) from None
    try:
        write_directory_version(fresh)
        yield fresh
        try:
            fresh.rename(folder)
        except OSError:
            if folder.exists():
                raise _group_exists(folder) from None  # Somebody else was faster.
            raise
    except BaseException:
        shutil.rmtree(fresh, ignore_errors=True)
        raise
    with disk_errors(home):
        sync_folder(home)


def _group_exists(folder: Path) -> CollaError:
    return CollaError(
        "group_exists",
        f"This computer has a group called {folder.name!r} already, in {folder}.",
        "`colla up` starts its node. For another group, choose another name, or another folder with --home.",
    )


def _clear_cut_off(home: Path) -> None:
    """Remove what founding or joining left here when it was killed; not what another process makes right now."""
    for left in home.glob(f"{CUT_OFF_PREFIX}*"):
        if time.time() - left.stat().st_mtime > CUT_OFF_AFTER_S:
            shutil.rmtree(left, ignore_errors=True)
