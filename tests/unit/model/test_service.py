"""The service specification: validation, and lossless transport from the API to an environment."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from colla.client.types import DeployRequest
from colla.environments.protocol import ReplicaSpec
from colla.model.contribution import Contribution, refuses
from colla.model.ids import MemberId, NodeId, ObjectId, ServiceId
from colla.model.service import (
    HealthCheck,
    Keeps,
    Limits,
    Program,
    RunsOn,
    Service,
    SignedSpecification,
    Specification,
)

WIKI = Specification(
    name="wiki",
    environment="container",
    env={"LANG": "de"},
    secrets=("KEY",),
    health=HealthCheck(tcp=True),
    keeps=Keeps(folders=("/var/lib/wiki", "/uploads"), writes="available", seats=2, ignore=("cache",)),
    runs_on=RunsOn(members=("0a" * 32,), nodes=("0b" * 32,)),
    programs=(Program("db", "db", command=("postgres",), limits=Limits(cpus=2.0)),),
)


def test_all_of_it_goes_from_the_api_to_the_environment() -> None:
    asked = msgspec.json.decode(msgspec.json.encode(DeployRequest(WIKI, "0c" * 32, 10)), type=DeployRequest)
    about = {"owner": MemberId(b"m" * 32), "version": 3, "object": ObjectId(b"o" * 32), "object_bytes": 10}
    signed: Any = SignedSpecification(**msgspec.structs.asdict(asked.specification), **about)
    held = msgspec.msgpack.decode(msgspec.msgpack.encode(signed), type=SignedSpecification)
    spec = ReplicaSpec(replica="ab" * 16, specification=held.said, artifact="/a")
    assert msgspec.json.decode(msgspec.json.encode(spec), type=ReplicaSpec).specification == WIKI


@pytest.mark.parametrize(
    "wrong",
    [
        {"keeps": {"folders": []}},
        {"keeps": {"folders": ["data"]}},
        {"keeps": {"folders": ["/data/../etc"]}},
        {"keeps": {"folders": ["/"]}},
        {"keeps": {"writes": "sometimes"}},
        {"keeps": {"seats": 0}},
        {"runs_on": {"members": ["ana"]}},
        {"programs": [{"name": "No Label"}]},
        {"limits": {"processes": -1}},
        {"health": {"failures_max": 0}},
    ],
)
def test_what_cannot_be_is_refused(wrong: dict[str, Any]) -> None:
    said = {"name": "wiki", "environment": "container"}
    assert msgspec.convert(said | {"keeps": {}}, Specification).keeps == Keeps()
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(said | wrong, Specification)


def test_a_share_of_a_processor_is_no_bound() -> None:
    assert Limits(0.5, 100, 3).bounds == {"memory_bytes": 100, "processes": 3}
    assert Limits(1.5, 100, 3).bounds == {"memory_bytes": 100, "processes": 3, "cpus": 1.5}
    assert Limits(0, 0, 0).bounds == {}


def test_who_may_run_a_service_is_who_its_owner_says_and_the_owner() -> None:
    ana, ben, cleo = (MemberId(name * 32) for name in (b"a", b"b", b"c"))
    laptop, attic = NodeId(b"l" * 32), NodeId(b"t" * 32)

    def wiki(runs_on: RunsOn, adopted_by: bytes = b"") -> Service:
        said: Any = msgspec.structs.asdict(msgspec.structs.replace(WIKI, runs_on=runs_on))
        about = {"owner": ana, "version": 1, "object": ObjectId(b"o" * 32), "object_bytes": 10}
        return Service(
            ServiceId(b"s" * 16),
            SignedSpecification(**said, **about),
            True,
            1,
            adopted_by=MemberId(adopted_by),
        )

    anybodys, named = wiki(RunsOn()), wiki(RunsOn((ben.hex(),), (attic.hex(),)))
    for member in (ana, ben, cleo, None):
        assert anybodys.entrusted_to(laptop, member)
        assert named.entrusted_to(laptop, member) == (member in (ana, ben))
        # A node that was removed from the group has no owner.
        assert named.entrusted_to(attic, member) == (member is not None)
    assert not wiki(named.specification.runs_on, adopted_by=cleo).entrusted_to(laptop, ana)
    assert wiki(named.specification.runs_on, adopted_by=cleo).entrusted_to(laptop, cleo)


def test_a_stranger_cannot_choose_a_limit_of_processes_that_is_none() -> None:
    greedy = SignedSpecification(
        "forks",
        "process",
        owner=b"ben",
        version=1,
        object=b"",
        object_bytes=0,
        limits=Limits(processes=2**22),
    )
    refused = refuses(Contribution(), b"anna", greedy, "ben", "bubblewrap")
    assert refused is not None and refused.code == "too_many_processes"
    assert refuses(Contribution(), b"ben", greedy, "ben", "bubblewrap") is None
    assert refuses(Contribution(members=(b"ben".hex(),)), b"anna", greedy, "ben", "bubblewrap") is None
