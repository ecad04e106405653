"""Simulated NAT: connectivity depends on both NAT types, on introductions and on relays."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from colla.core.contract.effects import FetchObject
from colla.core.contract.events import CoreEvent, ObjectFetched
from colla.model.ids import ObjectId
from sim.group import DEFAULT_CONTRIBUTION, SimGroup
from sim.host import SimHost
from sim.network import NAT_MAPPING_TIMEOUT_S, NatSite, NatType

KEEPING = NatType.PORT_PRESERVING
SYMMETRIC = NatType.SYMMETRIC
FORWARDING = NatType.FORWARDING
BLOB = ObjectId(b"blob" * 8)
RELAY = "http://203.0.113.7:3340"


def test_port_preserving_nat_mapping_expires() -> None:
    home = NatSite(1, KEEPING)
    assert home.add_host("a")[1] == "203.0.0.2:4001"
    assert not home.allows_inbound("a", "b", True, 100.0)
    home.record_outbound("a", "b", 100.0)
    assert home.allows_inbound("a", "b", True, 100.0 + NAT_MAPPING_TIMEOUT_S)
    assert not home.allows_inbound("a", "b", False, 100.0), "from another port than it sent to"
    assert not home.allows_inbound("a", "c", True, 100.0)
    assert not home.allows_inbound("a", "b", True, 100.1 + NAT_MAPPING_TIMEOUT_S)


def test_symmetric_nat_uses_new_address_per_peer() -> None:
    home = NatSite(1, SYMMETRIC)
    assert home.add_host("a")[1] == ""
    assert home.allocate_address() != home.allocate_address()
    home.record_outbound("a", "b", 0.0)
    assert not home.allows_inbound("a", "b", True, 0.0)


def link_between(host: SimHost, other: SimHost):
    """Return the link that both nodes agree on, or None."""
    assert host.links is not None and other.links is not None
    mine = host.links.get_link(other.node)
    theirs = other.links.get_link(host.node)
    return mine if mine is theirs else None


def make_group_behind_nats(nats: list[NatType], *, relay: bool = False) -> tuple[SimGroup, list[SimHost]]:
    """Return a connected group with a public founder and one node behind each of these NATs."""
    group = SimGroup(seed=4)
    group[0].contribute(replace(DEFAULT_CONTRIBUTION, relay=RELAY if relay else ""))
    inside = [group.join(site=group.network.create_site(nat)) for nat in nats]
    group.run(8.0)
    for host in inside:
        assert link_between(host, group[0]) is not None
    return group, inside


def dial(group: SimGroup, host: SimHost, other: SimHost) -> bool:
    """Close any existing link, redial the addresses from presence, and return whether that worked."""
    assert host.links is not None
    host.links.close_link(other.node, "test")
    group.run(0.5)
    outcome: list[bool] = []
    host.links.dial(other.node, host.core.presence.addresses(other.node), outcome.append)
    group.run(6.0)
    return outcome == [True] and link_between(host, other) is not None


@pytest.mark.parametrize(
    ("nat_type", "other", "relay", "meets"),
    [
        (KEEPING, KEEPING, False, True),
        (KEEPING, SYMMETRIC, False, False),
        (SYMMETRIC, SYMMETRIC, False, False),
        (SYMMETRIC, FORWARDING, False, True),
        (SYMMETRIC, SYMMETRIC, True, True),
        (KEEPING, SYMMETRIC, True, True),
    ],
)
def test_connectivity_by_nat_type_and_relay(
    nat_type: NatType, other: NatType, relay: bool, meets: bool
) -> None:
    group, (a, b) = make_group_behind_nats([nat_type, other], relay=relay)
    assert dial(group, a, b) is meets
    link = link_between(a, b)
    assert (link is not None) is meets
    if link is not None:
        assert (link.via is not None) is relay, "only a relay carries what cannot meet"


def test_direct_link_does_not_depend_on_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    group, (a, b) = make_group_behind_nats([KEEPING, KEEPING], relay=True)
    assert dial(group, a, b)
    link = link_between(a, b)
    assert link is not None and link.via is None
    group[0].power_off()
    group.run(40.0)
    assert link_between(a, b) is link, "what stands needs nobody else"


def test_relayed_link_fails_with_its_relay() -> None:
    group, (a, b) = make_group_behind_nats([SYMMETRIC, SYMMETRIC], relay=True)
    assert dial(group, a, b)
    group[0].kill()
    group.run(40.0)
    assert link_between(a, b) is None
    group[0].start()
    group.run_until(lambda: link_between(a, b) is not None, 90.0, "they meet again")


def test_nodes_at_one_site_connect_without_public_node() -> None:
    group = SimGroup(seed=5)
    home = group.network.create_site(SYMMETRIC)
    a = group.join(site=home)
    b = group.join(site=home)
    group.run(8.0)
    group[0].power_off()
    for host in (a, b):
        host.kill()
    a.start()
    b.start()
    group.run_until(lambda: link_between(a, b) is not None, 10.0, "found each other as on a LAN")
    assert group.network.draw_delay_s(a, b) < 0.01


def test_nodes_at_one_site_share_uplink() -> None:
    group = SimGroup(seed=6)
    home = group.network.create_site(KEEPING)
    a = group.join(site=home)
    b = group.join(site=home)
    group.run(2.0)
    group.network.enqueue_upload(a, group[0], 5_000_000)
    assert group.network.enqueue_upload(b, group[0], 1000) > 1.9
    assert group.network.enqueue_upload(b, a, 1000) < 0.001, "but not its LAN"


def test_connectivity_changes_when_node_moves() -> None:
    group, (a, b) = make_group_behind_nats([KEEPING, SYMMETRIC])
    home = b.reachability.site
    assert home is not None and not dial(group, a, b)
    b.move("198.51.100.9:4000")
    group.run(8.0)
    assert b.core.presence.addresses(b.node) == ("198.51.100.9:4000",)
    assert dial(group, a, b)
    b.move_to_site(home)
    group.run(8.0)
    assert not dial(group, a, b)


def test_objects_are_transferred_through_relay() -> None:
    group, (a, b) = make_group_behind_nats([SYMMETRIC, SYMMETRIC], relay=True)
    group[0].network_profile = replace(group[0].network_profile, upload_bytes_s=100_000.0)
    a.put_object(BLOB, 500_000)
    began_s = group.world.now_s
    fetched: list[CoreEvent] = []
    b.objects.fetch(FetchObject(1, BLOB, (a.node,)), fetched.append)
    group.run_until(lambda: fetched[-1:] == [ObjectFetched(1, BLOB, 500_000)], 30.0)
    assert group.world.now_s - began_s > 4.9, "as fast as the relay's line lets it"


def test_group_behind_nats_runs_and_repairs_service() -> None:
    group, inside = make_group_behind_nats([KEEPING, KEEPING, KEEPING])
    web = group.deploy("web", replicas=2, at=inside[0])
    group.run_until(lambda: group.count_serving(web) == 2, 15.0, "both run")
    lost = next(host for host in group.get_serving_hosts(web) if host is not group[0])
    lost.power_off()
    group.run_until(lambda: group.count_serving(web) == 2, 15.0, "the full number again")
