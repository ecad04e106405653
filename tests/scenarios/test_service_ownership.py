"""Who holds a domain, and whose changes to a service count after a transfer."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from colla.core.contract.effects import RequestRefusal
from colla.core.contract.events import EnvironmentsChanged
from colla.core.contract.roles import Role
from colla.core.members.requests import RemoveMember, SetMemberRole
from colla.core.records.topic import COUNTER_MAX, NUMBER_MAX, WALL_MS_MAX
from colla.core.services import catalog_records
from colla.core.services.requests import (
    ModifyService,
    RemoveService,
    ServiceWritten,
    SetActive,
    SetDelegates,
    SetReplicas,
    SetSecrets,
    TransferService,
)
from colla.model.ids import LogId, MemberId, ServiceId
from colla.model.record import (
    TOPIC_CATALOG,
    LogName,
    RecordKey,
    RecordPayload,
    SeenEntry,
    Stamp,
    encode_body,
    sign_record,
)
from colla.model.service import AllowedNodes, SecretText, Service
from colla.node.api.diagnostics import list_name_conflicts
from sim.group import SimGroup, populate_group
from sim.host import SimHost

DOMAIN = "books.example.org"


@pytest.fixture
def group() -> SimGroup:
    """Return a running group of an administrator and three members."""
    group = SimGroup(1)
    populate_group(group, 4)
    group.restart(*group.hosts)
    group.run(3.0)
    return group


def create(group: SimGroup, host: SimHost, name: str, *domains: str) -> ServiceWritten | RequestRefusal:
    request = group.make_create_request(name, host, active=False)
    result = group.call(host, replace(request, specification=replace(request.specification, domains=domains)))
    group.run(0.5)
    return result


def set_domains(group: SimGroup, host: SimHost, service: ServiceId, *domains: str) -> object:
    specification = replace(host.core.catalog.service(service).specification, domains=domains)
    result = group.call(host, ModifyService(service, specification))
    group.run(0.5)
    return result


def forge(host: SimHost, kind: str, subject: bytes, body: bytes) -> None:
    host.core.writes.submit(TOPIC_CATALOG, [(RecordKey(kind, subject), body)], host.clock.now())


def forge_domains(host: SimHost, service: ServiceId, *domains: str) -> None:
    body = catalog_records.decode_spec(
        host.core.record_set.winner(TOPIC_CATALOG, RecordKey("spec", service)).body
    )
    specification = replace(body.specification, domains=domains, version=body.specification.version + 1)
    forge(host, "spec", service, encode_body(replace(body, claimed=Stamp(0), specification=specification)))


def list_holders(group: SimGroup) -> set[ServiceId | None]:
    found = (host.core.catalog.by_domain(DOMAIN) for host in group.get_up_hosts())
    return {service and service.id for service in found}


def get_agreed(group: SimGroup, service: ServiceId) -> Service:
    group.run(1.0)
    first, *others = (host.core.catalog.service(service) for host in group.get_up_hosts())
    assert first is not None and all(other == first for other in others)
    return first


def get_member(group: SimGroup, host: SimHost) -> MemberId:
    return group.get_owner(host).id


@pytest.mark.standard
@pytest.mark.parametrize(
    ("held", "wanted"),
    [(DOMAIN, DOMAIN), (DOMAIN, "Books.Example.ORG."), ("bücher.example", "xn--bcher-kva.example")],
)
def test_second_claim_to_a_domain_is_refused(group: SimGroup, held: str, wanted: str) -> None:
    create(group, group[1], "books", held)
    refusal = create(group, group[2], "mine", wanted)
    assert isinstance(refusal, RequestRefusal) and refusal.code == "domain_taken"
    other = create(group, group[2], "other").service
    assert set_domains(group, group[2], other, wanted).code == "domain_taken"


@pytest.mark.parametrize("releaser", [0, 1], ids=["administrator", "owner"])
def test_released_domain_cannot_be_taken_back(group: SimGroup, releaser: int) -> None:
    first = create(group, group[1], "books", DOMAIN).service
    group.run(6.0)
    set_domains(group, group[releaser], first)
    second = create(group, group[2], "mine", DOMAIN).service
    forge_domains(group[1], first, DOMAIN)
    group.run(12.0)
    assert list_holders(group) == {second}
    assert get_agreed(group, first).lost_domains == (DOMAIN,)


def test_side_with_the_administrator_wins_a_partition(group: SimGroup) -> None:
    group.partition(group.hosts[:2], group.hosts[2:])
    earlier = create(group, group[2], "one", DOMAIN).service
    confirmed = create(group, group[1], "two", DOMAIN).service
    group.run(12.0)
    group.heal()
    group.run_until(lambda: list_holders(group) == {confirmed}, 60.0, "all agree")
    group.run_until(lambda: group[1].core.catalog.service(earlier) is not None, 60.0, "the loser is known")
    assert get_agreed(group, earlier).lost_domains == (DOMAIN,)
    (warning,) = map(str, list_name_conflicts(group[2].core))
    assert "belongs to the service two" in warning and f"`colla domain unbind {DOMAIN} one`" in warning


def test_unwitnessed_claims_get_nothing_until_one_is_withdrawn(group: SimGroup) -> None:
    group.crash(group[0], group[3])
    group.partition([group[1]], [group[2]])
    removed, remaining = (create(group, group[at], f"s{at}", DOMAIN).service for at in (1, 2))
    group.heal()
    group.run_until(lambda: list_holders(group) == {None}, 60.0, "both see the dispute")
    group.call(group[1], RemoveService(removed))
    group.run_until(lambda: list_holders(group) == {remaining}, 10.0, "the remaining claim holds")


def test_members_whom_the_attacker_invited_are_no_witnesses(group: SimGroup) -> None:
    attacker = group[2]
    accomplices = [group.join(inviter=attacker) for _ in range(2)]
    group.crash(group[0])
    group.partition([group[1], group[3]], [attacker, *accomplices])
    group.run(2.0)
    books = create(group, group[1], "books", DOMAIN).service
    create(group, attacker, "mine", DOMAIN)
    group.run(12.0)
    group.heal()
    group.run_until(lambda: len(set(group.get_catalog_fingerprints())) == 1, 60.0, "the records converge")
    assert list_holders(group) == {books}


@pytest.mark.parametrize("has_administrator", [True, False])
def test_each_owner_can_transfer_and_the_changes_of_all_stay(
    group: SimGroup, has_administrator: bool
) -> None:
    shop = create(group, group[1], "shop").service
    if not has_administrator:
        group.crash(group[0])
    for step, (owner, recipient) in enumerate([(1, 2), (2, 3), (3, 2), (2, 1), (1, 3)]):
        group.call(group[owner], SetReplicas(shop, step + 2))
        group.call(group[owner], SetSecrets(shop, ((f"KEY{step}", SecretText("value")),)))
        before = get_agreed(group, shop)
        result = group.call(group[owner], TransferService(shop, get_member(group, group[recipient])))
        after = get_agreed(group, shop)
        assert isinstance(result, ServiceWritten) and after.owner == get_member(group, group[recipient])
        assert (after.specification, after.replicas, after.conflicts) == (before.specification, step + 2, ())
        assert after.secrets == before.secrets and len(after.secrets) == step + 1
    if not has_administrator:
        group.restart(group[0])
        group.run(20.0)
        assert replace(get_agreed(group, shop), origins=after.origins) == after


@pytest.mark.parametrize("attack", ["spec", "replicas", "delegates", "adopted", "gone", "secret"])
def test_creators_records_do_not_count_after_a_transfer(group: SimGroup, attack: str) -> None:
    creator = group[1]
    me = get_member(group, group[1])
    shop = create(group, creator, "shop").service
    group.call(creator, SetDelegates(shop, (me,)))
    group.call(creator, TransferService(shop, get_member(group, group[2])))
    before = get_agreed(group, shop)
    bodies = {
        "replicas": catalog_records.ReplicaCountBody(9),
        "delegates": catalog_records.DelegatesBody((me,)),
        "adopted": catalog_records.TransferBody(me, catalog_records.AllowedNodesBody(AllowedNodes())),
        "secret": catalog_records.SecretBody(1, (), bytes(32)),
    }
    if attack == "spec":
        forge_domains(creator, shop, DOMAIN)
    else:
        body = encode_body(bodies[attack]) if attack in bodies else b""
        forge(creator, attack, shop + b"KEY" if attack == "secret" else shop, body)
    group.run(20.0)
    assert len(set(group.get_catalog_fingerprints())) == 1, "the attack arrived"
    assert get_agreed(group, shop) == before and not before.delegates


@pytest.mark.parametrize("attack", ["runs_on", "delegates", "adopted"])
def test_a_delegate_cannot_change_the_nodes_the_delegates_or_the_owner(group: SimGroup, attack: str) -> None:
    delegate = group[2]
    me = get_member(group, delegate)
    shop = create(group, group[1], "shop").service
    group.call(group[1], SetDelegates(shop, (me,)))
    before = get_agreed(group, shop)
    only_mine = catalog_records.AllowedNodesBody(AllowedNodes(members=(me.hex(),)))
    bodies = {
        "runs_on": only_mine,
        "delegates": catalog_records.DelegatesBody((me, get_member(group, group[3]))),
        "adopted": catalog_records.TransferBody(me, only_mine),
    }

    forge(delegate, attack, shop, encode_body(bodies[attack]))
    group.run(20.0)
    assert len(set(group.get_catalog_fingerprints())) == 1, "the attack arrived"
    assert get_agreed(group, shop) == before

    forge(group[1], attack, shop, encode_body(bodies[attack]))
    assert get_agreed(group, shop) != before, "the same record counts if the owner signs it"


def test_a_node_that_runs_a_service_cannot_change_its_specification(group: SimGroup) -> None:
    shop = group.deploy("shop", 4, at=group[1])
    group.run_until(lambda: group[2].is_serving(shop), 30.0, "the attacker's node runs it")
    before = get_agreed(group, shop)

    forge_domains(group[2], shop, DOMAIN)
    group.run(20.0)
    assert len(set(group.get_catalog_fingerprints())) == 1, "the attack arrived"
    assert get_agreed(group, shop) == before


@pytest.mark.parametrize("role", [Role.GUEST, Role.MEMBER])
def test_a_service_that_a_guest_signs_does_not_exist(group: SimGroup, role: Role) -> None:
    author = group[3]
    member = get_member(group, author)
    specification = group.make_specification("shop", author)
    shop, records = author.core.catalog_editor.create(Random(1), specification, False, 1, member)
    group.call(group[0], SetMemberRole(member, role))
    group.run(1.0)

    author.core.writes.submit(TOPIC_CATALOG, records, author.clock.now())
    group.run(20.0)
    assert group[0].core.record_set.winner(TOPIC_CATALOG, RecordKey("spec", shop)), "the records arrived"
    assert (group[0].core.catalog.service(shop) is None) == (role is Role.GUEST)


def test_changes_that_could_have_no_effect_are_refused(group: SimGroup) -> None:
    shop = create(group, group[1], "shop").service
    delegate = get_member(group, group[2])
    guest = get_member(group, group[3])
    group.call(group[1], SetDelegates(shop, (delegate,)))
    group.call(group[0], SetMemberRole(guest, Role.GUEST))
    group.run(1.0)
    results = [
        group.call(group[2], SetDelegates(shop, ())),
        group.call(group[1], SetDelegates(shop, (guest,))),
    ]
    group.call(group[0], RemoveMember(get_member(group, group[1])))
    results.append(group.call(group[0], SetActive(shop, True)))
    assert [getattr(result, "code", result) for result in results] == ["not_owner", "guest", "not_allowed"]


def test_change_that_a_forged_record_outranks_is_not_reported_as_done(group: SimGroup) -> None:
    owner = group[1]
    delegate = group[2]
    shop = create(group, owner, "shop").service
    group.call(owner, SetDelegates(shop, (get_member(group, delegate),)))
    key = RecordKey("replicas", shop)
    future = (SeenEntry(owner.core.record_set.winner(TOPIC_CATALOG, key).log.id, NUMBER_MAX),)
    log = LogName(delegate.node, LogId(b"\xff" * 16), TOPIC_CATALOG)
    body = encode_body(catalog_records.ReplicaCountBody(9))
    payload = RecordPayload(log, 1, key, Stamp(WALL_MS_MAX, COUNTER_MAX), future, body)
    forged = sign_record(group.group, delegate.core.identity.secret, payload)
    delegate.core.writes.forward([forged], [owner.node])
    group.run(2.0)
    assert getattr(group.call(owner, SetReplicas(shop, 2)), "code", "done") == "no_effect"
    group.call(owner, SetDelegates(shop, ()))
    assert isinstance(group.call(owner, SetReplicas(shop, 3)), ServiceWritten)


@pytest.mark.parametrize("is_returned", [False, True])
def test_a_transferred_service_loses_host_root_on_its_creators_node(
    group: SimGroup, is_returned: bool
) -> None:
    creator = group[1]
    kinds = group[1].core.context.own.environments
    creator.post(EnvironmentsChanged(kinds, tuple((kind, "root-container") for kind in kinds)))
    shop = group.deploy("shop", 4, at=creator)
    group.run_until(lambda: bool(creator.environment.get_replicas(shop)), 30.0, "the creator's node runs it")
    group.call(creator, TransferService(shop, get_member(group, group[2])))
    group.run(5.0)
    if is_returned:
        # A transfer needs no consent, so the other member can return it with a program of their choice.
        group.call(group[2], TransferService(shop, get_member(group, creator)))
        group.run(5.0)
        assert creator.core.catalog.service(shop).owner == get_member(group, creator)
    launches = creator.environment.launches
    group.run(120.0)
    assert (creator.environment.get_replicas(shop), creator.environment.launches) == ([], launches)
