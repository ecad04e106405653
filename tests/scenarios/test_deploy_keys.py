"""Deploy keys: what a key can deploy, and that a malicious gateway gains nothing from seeing a deployment."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from sim_groups import start_sim_group

from colla.core.contract.effects import RequestRefusal
from colla.core.contract.roles import Role
from colla.core.members.requests import RemoveMember, RemoveNode, SetMemberRole
from colla.core.objects.requests import PlaceObject
from colla.core.services.deploy_keys import DEPLOYMENT_KINDS, DeployKeyBody
from colla.core.services.key_deployments import CreateDeployKey, RevokeDeployKey, SubmitDeployment
from colla.core.services.release_phase import ReportReleasePhase
from colla.core.services.requests import (
    CreateService,
    ModifyService,
    ServiceWritten,
    SetAllowedNodes,
    SetDelegates,
    TransferService,
    UpdateService,
)
from colla.model.deploy_keys import (
    PROGRAM_FIELDS,
    Deployment,
    SignedDeployment,
    parse_deployment,
    sign_deployment,
    with_program_of,
)
from colla.model.ids import ObjectId, ServiceId, digest
from colla.model.keys import SecretKey
from colla.model.record import TOPIC_CATALOG, RecordKey, encode_body
from colla.model.service import AllowedNodes, ResourceLimits, SettingOrigins, Specification, VolumeSpec
from sim.group import DEFAULT_CONTRIBUTION, OBJECT_BYTES
from sim.host import SimHost

KEY = SecretKey(b"k" * 32)
FIXED: dict[str, Any] = {
    "name": "other", "environment": "other", "uses": ("network:internet",), "secrets": ("A",),
    "limits": ResourceLimits(memory_bytes=1 << 40), "public": True, "domains": ("bank.example.org",),
    "labels": {"a": "b"}, "volume": None, "runs_on": AllowedNodes(("0" * 64,)), "raw_tcp": True,
    "used_by": (), "allowed_origins": ("https://evil.example",), "base_url": "https://evil.example",
    "user_header": "Remote-User", "oidc_redirects": ("https://evil.example/cb",), "expose": ("22",),
    "public_ports": ("22",), "oidc_email_verified": True, "audience": ("members", "0" * 64),
}  # fmt: skip


class KeyedService:
    """A group of an administrator, the owner of a service with a deploy key, a gateway and a bystander."""

    def __init__(self, *, active: bool = False, volume: VolumeSpec | None = None) -> None:
        contribution = replace(DEFAULT_CONTRIBUTION, environments=("process",))
        self.group = group = start_sim_group(4, contribution=contribution, settle_s=3.0)
        self.admin, self.owner, self.gateway, self.other = group.hosts
        program = replace(
            group.make_specification("shop", self.owner, OBJECT_BYTES), environment="process", volume=volume
        )
        self.owner.put_object(program.object, OBJECT_BYTES)
        group.call(self.owner, PlaceObject(program.object, OBJECT_BYTES))
        self.id = self.call(
            self.owner, CreateService(program, 2, active, origins=SettingOrigins("files"))
        ).service
        group.services[self.id] = "shop"
        self.first = self.get_object()
        assert isinstance(self.call(self.owner, CreateDeployKey(self.id, KEY.public, "ci")), ServiceWritten)

    def call(self, host: SimHost, request: Any) -> Any:
        result = self.group.call(host, request)
        self.group.run(0.5)
        return result.code if isinstance(result, RequestRefusal) else result

    def stop_confirmers(self) -> None:
        self.group.crash(self.admin, self.owner)
        self.group.run(5.0)

    def sign(
        self, content: str, key: SecretKey = KEY, service: ServiceId | None = None, **changes: Any
    ) -> bytes:
        """Sign a deployment of the files `content`, as a CI job does from the gateway's state."""
        self.group.run(0.01)
        service = service or self.id
        keyed = self.gateway.core.catalog.keyed_specification(service)
        target = keyed.target
        wanted = replace(target.specification, object=name_object(content), version=keyed.version + 1)
        now_ms = self.gateway.clock.now().wall_ms
        flags = changes.pop("flags", target.origins.flags)
        wanted = with_program_of(wanted, (), replace(wanted, release_command=changes.pop("release", ())))
        return sign_deployment(
            key, Deployment(service, key.public, target.mark.base, now_ms, flags, replace(wanted, **changes))
        )

    def submit(self, data: bytes) -> Any:
        wanted = parse_deployment(data).specification
        self.gateway.put_object(wanted.object, wanted.object_bytes)
        self.group.call(self.gateway, PlaceObject(wanted.object, wanted.object_bytes))
        return self.call(self.gateway, SubmitDeployment(self.id, data))

    def forge(self, data: bytes, kind: str = "deployment", subject: bytes = b"") -> None:
        """Write a record on the gateway without any of an honest node's checks."""
        items = [(RecordKey(kind, subject or self.id + b"/"), data)]
        self.gateway.core.writes.submit(TOPIC_CATALOG, items, self.gateway.clock.now())
        self.group.run(1.0)

    def get_object(self, service: ServiceId | None = None) -> ObjectId:
        """Return the service's files, after checking that all nodes have the same records and agree."""
        self.group.run_until(
            lambda: len(set(self.group.get_catalog_fingerprints())) == 1, 90.0, "records converge"
        )
        first, *others = (host.core.catalog.service(service or self.id) for host in self.group.get_up_hosts())
        assert all(other == first for other in others)
        return first.specification.object


def name_object(content: str) -> ObjectId:
    return ObjectId(digest(content.encode()))


@pytest.fixture
def shop() -> KeyedService:
    return KeyedService()


def test_deployment_runs_while_the_owner_is_offline_and_is_confirmed_later() -> None:
    shop = KeyedService(active=True)
    shop.stop_confirmers()
    assert isinstance(shop.submit(shop.sign("one")), ServiceWritten)
    assert isinstance(shop.submit(shop.sign("two")), ServiceWritten)

    def list_running() -> list[ObjectId]:
        tables = (host.core.executor._lifecycle.table for host in shop.group.get_serving_hosts(shop.id))
        return [table.get(shop.id).specification.object for table in tables]

    shop.group.run_until(lambda: list_running() == [name_object("two")] * 2, 60.0, "the new version runs")
    shop.group.restart(shop.admin, shop.owner, shop.other)
    shop.group.run(10.0)
    assert shop.get_object() == name_object("two")
    catalog = shop.other.core.catalog
    # The deployment has been confirmed as an ordinary specification.
    assert catalog.keyed_specification(shop.id).target.specification.object == name_object("two")
    assert (catalog.service(shop.id).specification.version, catalog.service(shop.id).conflicts) == (3, ())
    assert catalog.rollback_settings(shop.id).specification.object == shop.first


@pytest.mark.parametrize("confirmed", [0, 1, 2, 3])
def test_failed_release_falls_back_to_the_last_deployment_that_passed(confirmed: int) -> None:
    """The owner's and the administrator's nodes go offline after `confirmed` deployments."""
    shop = KeyedService(active=True)
    for step, (command, state) in enumerate([("true", "passed"), ("false", "failed"), ("false", "failed")]):
        data = shop.sign(f"step {step}", release=(command,))
        if step == confirmed == 0:
            shop.stop_confirmers()
        assert isinstance(shop.submit(data), ServiceWritten)
        if step + 1 == confirmed:
            shop.stop_confirmers()
        catalog = shop.other.core.catalog
        shop.group.run_until(lambda c=catalog, s=state: c.service(shop.id).release.state == s, 60.0, state)
        assert shop.get_object() == name_object("step 0")
    shop.group.restart(shop.admin, shop.owner)
    shop.group.run(10.0)
    shop.call(shop.owner, RevokeDeployKey(shop.id, KEY.public))
    assert shop.get_object() == name_object("step 0")
    assert shop.other.core.catalog.keyed_specification(shop.id).version == 4


@pytest.mark.standard
@pytest.mark.parametrize("is_confirmed", [True, False])
def test_gateway_can_neither_replay_nor_retract(shop: KeyedService, is_confirmed: bool) -> None:
    if not is_confirmed:
        shop.stop_confirmers()
    old = shop.sign("old")
    # The gateway lies about the version and holds this deployment back, to overtake the next one with it.
    withheld = shop.sign("withheld", version=500)
    shop.submit(old)
    shop.submit(shop.sign("new"))
    assert [shop.submit(deployment) for deployment in (old, withheld)] == ["deployment_outdated"] * 2
    for data in (old, withheld, b"", b"\xc1" * 99):
        for kind in DEPLOYMENT_KINDS:
            shop.forge(data, kind)
        assert shop.get_object() == name_object("new")


def test_gateway_can_neither_alter_a_deployment_nor_move_it(shop: KeyedService) -> None:
    blog = shop.group.deploy("blog", 1, shop.owner, active=False)
    blog_files = shop.get_object(blog)
    genuine = shop.sign("good")
    signature = msgspec.msgpack.decode(genuine, type=SignedDeployment).signature
    content = parse_deployment(genuine)
    for change in ({"object": name_object("evil")}, {"command": ("evil",)}, {"version": 9}):
        altered = replace(content, specification=replace(content.specification, **change))
        shop.forge(encode_body(SignedDeployment(encode_body(altered), signature)))
        assert shop.get_object() == shop.first
    # It registers a key of its own, and the real key for another service.
    thief = SecretKey(b"t" * 32)
    for service, key in ((shop.id, thief), (blog, KEY)):
        shop.forge(encode_body(DeployKeyBody("mine", None)), "deploy_key", service + key.public)
        shop.forge(shop.sign("evil", key, service), subject=service + b"/")
    shop.forge(genuine, subject=blog + b"/")
    assert (shop.get_object(), shop.get_object(blog)) == (shop.first, blog_files)
    shop.forge(b"", "deploy_key_revoked", shop.id + KEY.public)
    shop.forge(genuine)
    assert shop.get_object() == name_object("good"), "the same forgery works for the genuine deployment"


def test_key_and_gateway_together_change_no_fixed_setting() -> None:
    assert set(Specification.__struct_fields__) == {*FIXED, *PROGRAM_FIELDS, "ports"}, (
        "classify the new field"
    )
    shop = KeyedService(volume=VolumeSpec())
    flagged = replace(shop.owner.core.catalog.service(shop.id).specification, env={"MODE": "live"})
    shop.call(shop.owner, ModifyService(shop.id, flagged, SettingOrigins("files", ("env.GONE", "env.MODE"))))
    kept = shop.owner.core.catalog.service(shop.id).specification.env
    changes = [{name: value} for name, value in FIXED.items()]
    changes += [{"env": {}}, {"env": kept | {"GONE": "1"}}, {"owner": b"x" * 32}]
    changes += [{"volume": replace(flagged.volume, imports={"/data": 0})}]
    for change in changes:
        data = shop.sign("evil", **change)
        assert shop.call(shop.gateway, SubmitDeployment(shop.id, data)) == "not_allowed", change
        shop.forge(data)
        assert shop.get_object() == shop.first, change
    # A gateway that invents a flag makes the CI job sign its value, but then no node accepts the result.
    shop.forge(shop.sign("good", command=("evil",), flags=("command", "env.GONE", "env.MODE")))
    shop.forge(shop.sign("good", version=2**53))
    shop.forge(shop.sign("good", env=kept | {"BIG": "x" * 46_500}))
    assert shop.get_object() == shop.first
    shop.submit(shop.sign("good", command=("serve",), env=kept | {"NEW": "1"}))
    assert shop.get_object() == name_object("good")


@pytest.mark.parametrize("end", ["owner", "administrator", "transfer", "there and back", "removal", "guest"])
def test_key_loses_its_power_and_its_last_version_stays(shop: KeyedService, end: str) -> None:
    owner, other = (shop.group.get_owner(host).id for host in (shop.owner, shop.other))
    shop.submit(shop.sign("good"))
    withheld = shop.sign("withheld")
    requests = {
        "owner": [(shop.owner, RevokeDeployKey(shop.id, KEY.public))],
        "administrator": [(shop.admin, RevokeDeployKey(shop.id, KEY.public))],
        "transfer": [(shop.owner, TransferService(shop.id, other))],
        "there and back": [
            (shop.owner, TransferService(shop.id, other)),
            (shop.other, TransferService(shop.id, owner)),
        ],
        "removal": [(shop.admin, RemoveMember(owner))],
        "guest": [(shop.admin, SetMemberRole(owner, Role.GUEST))],
    }
    for host, request in requests[end]:
        assert not isinstance(shop.call(host, request), str)
    if end == "removal":
        shop.group.crash(shop.owner)
    assert shop.submit(shop.sign("late")) == "bad_deploy_key"
    for data in (withheld, shop.sign("late")):
        shop.forge(data)
        assert shop.get_object() == name_object("good")


def test_revocation_beats_a_later_confirmation_across_a_partition(shop: KeyedService) -> None:
    shop.group.partition([shop.owner], [shop.admin, shop.gateway, shop.other])
    shop.call(shop.owner, RevokeDeployKey(shop.id, KEY.public))
    shop.submit(shop.sign("stolen"))
    assert shop.admin.core.catalog.keyed_specification(shop.id).target.specification.object == name_object(
        "stolen"
    )
    shop.group.heal()
    assert shop.get_object() == shop.first


def test_concurrent_confirmations_keep_the_later_deployment(shop: KeyedService) -> None:
    for late, early in ((shop.admin, shop.owner), (shop.owner, shop.admin)):
        shop.group.partition([late], [early, shop.gateway, shop.other])
        shop.submit(shop.sign("early"))
        shop.group.crash(early)
        shop.group.heal()
        shop.submit(shop.sign(late.name))
        shop.group.restart(early)
        shop.group.run(10.0)
        assert shop.get_object() == name_object(late.name)
        assert shop.other.core.catalog.keyed_specification(shop.id).pending is None


def test_only_the_owner_creates_keys_and_delegates_revoke_none(shop: KeyedService) -> None:
    shop.call(shop.owner, SetDelegates(shop.id, (shop.group.get_owner(shop.other).id,)))
    create = CreateDeployKey(shop.id, b"n" * 32, "new")
    revoke = RevokeDeployKey(shop.id, KEY.public)
    attempts = [(shop.admin, create), (shop.other, create), (shop.gateway, create), (shop.other, revoke)]
    assert [shop.call(*attempt) for attempt in attempts] == ["not_owner"] * 4
    assert shop.call(shop.owner, replace(create, name="ci")) == "name_taken"


def test_another_encoding_of_a_deployment_does_not_repeat_its_release(shop: KeyedService) -> None:
    shop.stop_confirmers()
    data = shop.sign("good", release=("migrate",))
    catalog = shop.other.core.catalog
    shop.submit(data)
    shop.call(shop.other, ReportReleasePhase(shop.id, catalog.service(shop.id).release.id, "passed"))
    before = catalog.service(shop.id)
    fields = msgspec.msgpack.decode(data)
    for variant in (msgspec.msgpack.encode([*fields, 0]), b"\xdc\x00\x02" + data[1:]):
        assert msgspec.msgpack.decode(variant)[:2] == fields
        shop.forge(variant)
        assert catalog.service(shop.id) == before


def test_version_grows_although_the_gateway_lies_about_it(shop: KeyedService) -> None:
    """Replicas are replaced only if the version changes, and a volume refuses a lower one."""
    shop.stop_confirmers()
    seen = []
    for content, version in (("one", 2), ("two", 2), ("three", 500), ("four", 3)):
        shop.forge(shop.sign(content, version=version))
        assert shop.get_object() == name_object(content)
        seen.append(shop.other.core.catalog.service(shop.id).specification.version)
    shop.group.restart(shop.owner)
    shop.group.run(10.0)
    assert shop.other.core.catalog.keyed_specification(shop.id).pending is None
    seen.append(shop.other.core.catalog.service(shop.id).specification.version)
    assert seen == [2, 3, 500, 501, 501]


def test_withheld_deployment_loses_although_the_owner_confirms_it_first(shop: KeyedService) -> None:
    shop.stop_confirmers()
    withheld = shop.sign("withheld", version=500)
    new = shop.sign("new")
    shop.group.partition([shop.other], [shop.admin, shop.owner, shop.gateway])
    shop.call(shop.other, SubmitDeployment(shop.id, new))
    assert shop.other.core.catalog.service(shop.id).specification.object == name_object("new")
    shop.forge(withheld)
    shop.group.restart(shop.owner)
    catalog = shop.gateway.core.catalog
    shop.group.run_until(lambda: not catalog.keyed_specification(shop.id).pending, 60.0, "it is confirmed")
    shop.group.heal()
    assert shop.get_object() == name_object("new")


def test_key_ends_with_the_node_that_created_it(shop: KeyedService) -> None:
    """Otherwise the thief of a laptop could create a key, and keep deploying after the laptop's removal."""
    shop.submit(shop.sign("good"))
    desktop = shop.group.join_own_host(shop.owner)
    assert not isinstance(shop.call(shop.admin, RemoveNode(shop.owner.node, keep=(desktop.node,))), str)
    shop.group.crash(shop.owner)
    assert shop.submit(shop.sign("evil")) == "bad_deploy_key"
    shop.forge(shop.sign("evil"))
    assert shop.get_object() == name_object("good")


def test_node_that_may_not_run_the_service_cannot_revive_a_failed_release(shop: KeyedService) -> None:
    shop.call(shop.owner, SetAllowedNodes(shop.id, AllowedNodes(nodes=(shop.other.node.hex(),))))
    shop.stop_confirmers()
    sent = []
    for content, state in (("good", "passed"), ("broken", "failed"), ("also broken", "failed")):
        shop.submit(data := shop.sign(content, release=("migrate",)))
        phase = shop.other.core.catalog.service(shop.id).release
        shop.call(shop.other, ReportReleasePhase(shop.id, phase.id, state))
        sent.append(data)
    shop.forge(sent[1], "deployment_passed")
    assert shop.get_object() == name_object("good")


def test_failed_release_does_not_restore_access_that_the_owner_has_withdrawn(shop: KeyedService) -> None:
    core = shop.owner.core
    owner = shop.group.get_owner(shop.owner).id
    current = core.catalog.service(shop.id).specification
    shop.call(shop.owner, ModifyService(shop.id, replace(current, uses=("network:internet",))))
    closed = with_program_of(current, (), replace(current, release_command=("migrate",)))
    items = core.catalog_editor.modify(shop.id, closed, owner, release_id=7)
    core.writes.submit(TOPIC_CATALOG, items, shop.owner.clock.now())
    shop.group.run(1.0)
    shop.submit(shop.sign("evil", release=("false",)))
    phase = core.catalog.service(shop.id).release
    assert phase.id != 7
    shop.call(shop.other, ReportReleasePhase(shop.id, phase.id, "failed"))
    assert core.catalog.service(shop.id).specification.uses == ()


def test_gateway_cannot_undo_a_rollback_even_after_all_nodes_restart(shop: KeyedService) -> None:
    shop.submit(data := shop.sign("bad"))
    withheld = shop.sign("withheld")
    shop.call(shop.owner, UpdateService(shop.id, shop.owner.core.catalog.rollback_settings(shop.id)))
    shop.group.crash(*shop.group.hosts)
    shop.group.restart(shop.gateway, shop.other)
    shop.group.run(30.0)
    for deployment in (data, withheld):
        assert shop.submit(deployment) == "deployment_outdated"
        for kind in DEPLOYMENT_KINDS:
            shop.forge(deployment, kind)
        assert shop.get_object() == shop.first


def test_service_with_unrecorded_options_gets_no_key(shop: KeyedService) -> None:
    """It is unknown which variables came from options, so a key would drop them."""
    blog = shop.group.deploy("blog", 1, shop.owner, active=False)
    assert shop.owner.core.catalog.service(blog).origins.source == ""
    assert shop.call(shop.owner, CreateDeployKey(blog, KEY.public, "ci")) == "not_allowed"
