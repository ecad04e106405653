"""The object service: shared, cancellable and bounded transfers, and key wrapping for recipients."""

from __future__ import annotations

import asyncio

import pytest

from colla.core.contract.views import Identity, MemberInfo, NodeInfo
from colla.model.errors import CollaError
from colla.model.ids import GroupId, MemberId, NodeId, ObjectId
from colla.model.keys import SecretKey
from colla.node import files as files_module
from colla.node.files import STORING, Keys, Transfer, Transfers
from colla.node.object_store import Progress


def new(transfer_id: str = "mine") -> Transfer:
    return Transfer(transfer_id, "put", "film", STORING)


class Work:
    """A transfer body that blocks until `finish` is set."""

    def __init__(self) -> None:
        self.finish = asyncio.Event()
        self.begun = 0

    async def __call__(self, transfer: Transfer) -> str:
        self.begun += 1
        transfer.progressed(Progress(5, 10))
        await self.finish.wait()
        return "done"


async def begun(transfers: Transfers, work: Work, what: str, transfer_id: str = "mine") -> asyncio.Task[str]:
    task = asyncio.create_task(transfers.run(what, new(transfer_id), work))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    return task


async def test_whoever_asks_for_the_same_waits_for_the_one_that_runs() -> None:
    transfers, work = Transfers(), Work()
    first = await begun(transfers, work, "film", "first")
    second = await begun(transfers, work, "film", "second")
    other = await begun(transfers, work, "song", "other")
    assert work.begun == 2
    assert [transfer.id for transfer in transfers.running()] == ["first", "other"]
    assert transfers.find("second") is transfers.find("first")
    assert transfers.find("second").done_bytes == 5
    work.finish.set()
    assert await asyncio.gather(first, second, other) == ["done"] * 3
    assert transfers.running() == []


async def test_a_transfer_goes_on_when_whoever_asked_is_gone() -> None:
    transfers, work = Transfers(), Work()
    asking = await begun(transfers, work, "film")
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    again = await begun(transfers, work, "film")
    work.finish.set()
    assert await again == "done"
    assert work.begun == 1


async def test_stopping_tells_those_who_wait() -> None:
    transfers, work = Transfers(), Work()
    asking = await begun(transfers, work, "film")
    await transfers.stop("mine")
    with pytest.raises(CollaError) as caught:
        await asking
    assert caught.value.code == "stopped"
    with pytest.raises(CollaError) as caught:
        await transfers.stop("mine")
    assert caught.value.code == "not_found"


async def test_a_failure_is_everybodys_and_the_next_try_is_new() -> None:
    transfers = Transfers()

    async def fail(transfer: Transfer) -> str:
        await asyncio.sleep(0)
        raise CollaError("no_capacity", "Nobody has room.")

    outcomes = await asyncio.gather(
        *(transfers.run("film", new(), fail) for _ in range(2)), return_exceptions=True
    )
    assert [str(outcome) for outcome in outcomes] == ["Nobody has room."] * 2
    assert transfers.running() == []


async def test_too_many_at_once_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files_module, "TRANSFERS_MAX", 1)
    transfers, work = Transfers(), Work()
    first = await begun(transfers, work, "film")
    with pytest.raises(CollaError) as caught:
        await transfers.run("song", new(), work)
    assert caught.value.code == "busy"
    work.finish.set()
    await first


async def test_the_end_of_the_node_stops_everything() -> None:
    transfers, work = Transfers(), Work()
    tasks = [await begun(transfers, work, what) for what in ("film", "song")]
    await transfers.close()
    assert transfers.running() == []
    for task in tasks:
        with pytest.raises(CollaError):
            await task


GROUP, OBJECT = GroupId(b"g" * 32), ObjectId(b"o" * 32)
CONTENT_KEY = bytes(range(32))
ANA, BEN, EVE = (MemberId(name * 32) for name in (b"a", b"b", b"e"))


def identity(number: int) -> Identity:
    return Identity(GROUP, SecretKey(bytes([number]) * 32))


class Members:
    """A membership view in which Ana owns two nodes, and Ben and Eve own one each."""

    def __init__(self) -> None:
        self.owners = {identity(number).node: owner for number, owner in enumerate((ANA, ANA, BEN, EVE))}

    def members(self) -> tuple[MemberInfo, ...]:
        return tuple(
            MemberInfo(one, name, "member", 0) for one, name in ((ANA, "ana"), (BEN, "ben"), (EVE, "eve"))
        )

    def nodes(self) -> tuple[NodeInfo, ...]:
        return tuple(NodeInfo(node, owner, "") for node, owner in self.owners.items())


def opens(number: int, sealing: object, object_id: ObjectId = OBJECT) -> bool:
    return Keys(identity(number)).open(sealing, object_id) == CONTENT_KEY  # type: ignore[arg-type]


def test_recipients_and_the_one_who_seals_can_open_on_every_computer() -> None:
    members = Members()
    keys = Keys(identity(0))
    to = keys.recipients(members, ("ben",), ANA)  # type: ignore[arg-type]
    assert to == (ANA, BEN)
    sealing = keys.seal_for(members, OBJECT, CONTENT_KEY, to)  # type: ignore[arg-type]
    assert [opens(number, sealing) for number in range(4)] == [True, True, True, False]
    assert not opens(1, sealing, ObjectId(b"x" * 32)), "a key opens the object that it was made for"
    assert not sealing.to_group


def test_the_group_is_whoever_belongs_and_newcomers_are_noticed() -> None:
    members = Members()
    keys = Keys(identity(0))
    sealing = keys.seal_for(members, OBJECT, CONTENT_KEY, None)  # type: ignore[arg-type]
    assert all(opens(number, sealing) for number in range(4))
    assert keys.lacking(members, sealing) == []  # type: ignore[arg-type]
    newcomer = identity(9).node
    members.owners[newcomer] = BEN
    assert keys.lacking(members, sealing) == [newcomer]  # type: ignore[arg-type]
    for_ana = keys.seal_for(members, OBJECT, CONTENT_KEY, (ANA,))  # type: ignore[arg-type]
    assert keys.lacking(members, for_ana) == []  # type: ignore[arg-type]
    members.owners[NodeId(identity(8).node)] = ANA
    assert keys.lacking(members, for_ana) == [identity(8).node]  # type: ignore[arg-type]


def test_unknown_members_and_too_many_computers_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    members = Members()
    keys = Keys(identity(0))
    with pytest.raises(CollaError) as caught:
        keys.recipients(members, ("nobody",), ANA)  # type: ignore[arg-type]
    assert caught.value.code == "unknown_member"
    monkeypatch.setattr(files_module, "RECIPIENTS_MAX", 3)
    with pytest.raises(CollaError) as caught:
        keys.seal_for(members, OBJECT, CONTENT_KEY, None)  # type: ignore[arg-type]
    assert caught.value.code == "too_many_recipients"
