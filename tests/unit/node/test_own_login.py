"""Whom the replica's node admits to an app with its own login, and which changes keep it `ready`."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from sim_groups import start_sim_group

from colla.api.services import DeployRequest
from colla.core.services.release_phase import ReportReleasePhase
from colla.core.services.requests import ModifyService, SetAudience, SetDelegates, SetOwnLogin, UpdateService
from colla.gateway.identity_proxy import RequestRejectedError
from colla.gateway.interface import ANONYMOUS_CALLER, OWN_LOGIN_CALLER
from colla.gateway.tunnel_pool import AccessLevel
from colla.gateway.tunnels import TunnelHeader
from colla.model.service import AppOrigin, ContainerMount, ContainerSpec, SettingOrigins, SignedSpecification
from colla.model.service_ports import list_extra_ports
from colla.model.service_settings import ServiceSettings, keep_restrictions
from colla.node.api.deploy_settings import merge_request
from colla.node.ingress.service_access import authorize_tunnel


class Vault:
    """An app of `owner` in a simulated group with one `friend`."""

    def __init__(self) -> None:
        self.group = start_sim_group(2, settle_s=3.0)
        self.owner, self.friend = self.group.hosts
        self.id = self.group.deploy("vault", 1, at=self.owner)

    @property
    def service(self) -> Any:
        return self.owner.core.catalog.service(self.id)

    def call(self, request: Any, *arguments: Any, **options: Any) -> Any:
        return self.group.call(self.owner, request(self.id, *arguments, **options))

    def modify(self, **changes: Any) -> Any:
        return self.call(ModifyService, replace(self.service.specification, **changes))

    def admits(self, caller: Any, port: Any = None) -> bool:
        """Return whether the caller gets in through the friend's node, and assert that it has no identity."""
        header = TunnelHeader(self.id, b"r", caller)
        try:
            level = authorize_tunnel(self.owner.core, self.friend.node, header, port)
        except RequestRejectedError:
            return False
        assert level == AccessLevel.ANONYMOUS
        return True


def test_only_the_audiences_gateways_pass_clients_and_only_after_the_setup() -> None:
    vault = Vault()
    vault.modify(environment="process", expose=("5432",))
    for state in ("no", "setup", "ready"):
        vault.call(SetOwnLogin, state)
        assert vault.admits(OWN_LOGIN_CALLER) == (state == "ready")
        assert not vault.admits(ANONYMOUS_CALLER)
    assert not vault.admits(OWN_LOGIN_CALLER, *list_extra_ports(vault.service.specification))
    vault.call(SetAudience, ("mine",))
    assert not vault.admits(OWN_LOGIN_CALLER)


def test_nothing_is_public_before_the_setup() -> None:
    vault = Vault()
    vault.modify(environment="process", public=True, public_ports=("2222",), own_login="setup")
    (port,) = list_extra_ports(vault.service.specification)
    assert vault.call(SetOwnLogin, "no").code == "bad_option"
    assert not vault.admits(ANONYMOUS_CALLER) and not vault.admits(ANONYMOUS_CALLER, port)
    vault.call(SetOwnLogin, "ready")
    assert vault.admits(ANONYMOUS_CALLER) and vault.admits(ANONYMOUS_CALLER, port)


def test_a_user_header_is_refused_in_either_order() -> None:
    vault = Vault()
    vault.modify(user_header="Remote-User")
    assert vault.call(SetOwnLogin, "ready").code == "bad_option"
    vault.modify(user_header="", own_login="setup")
    assert vault.modify(user_header="Remote-User").code == "bad_option"


@pytest.mark.parametrize(("before", "after"), [("ready", "setup"), ("no", "setup"), ("setup", "ready")])
def test_a_rollback_and_a_failed_release_keep_the_latest_word(before: str, after: str) -> None:
    vault = Vault()
    vault.call(SetOwnLogin, before)
    settings = ServiceSettings.from_service(vault.service)
    specification = replace(settings.specification, release_command=("migrate",))
    vault.call(UpdateService, replace(settings, specification=specification), release="run")
    vault.call(SetOwnLogin, after)
    assert vault.owner.core.catalog.rollback_settings(vault.id).specification.own_login == after
    vault.call(ReportReleasePhase, vault.service.release.id, "failed", "")
    assert vault.service.release.reverted and vault.service.specification.own_login == after


@pytest.mark.parametrize(("by_owner", "by_delegate"), [("ready", "setup"), ("no", "ready")])
def test_removing_a_delegate_leaves_the_app_closed(by_owner: str, by_delegate: str) -> None:
    vault = Vault()
    vault.call(SetOwnLogin, by_owner)
    vault.call(SetDelegates, (vault.group.get_owner(vault.friend).id,))
    vault.group.run(2.0)
    vault.group.call(vault.friend, SetOwnLogin(vault.id, by_delegate))
    vault.group.run(2.0)
    vault.call(SetDelegates, ())
    assert vault.service.specification.own_login == "setup"


def test_a_deploy_keeps_ready_only_for_the_same_app_and_data() -> None:
    def build(own_login: str, volume: str = "data", app: str = "vault") -> ServiceSettings:
        web = ContainerSpec("web", "image", mounts=(ContainerMount("volume", "/data", volume),))
        signed = {"owner": b"", "version": 1, "object": b"", "object_bytes": 0}
        wanted = SignedSpecification("a", "container", containers=(web,), own_login=own_login, **signed)
        return ServiceSettings(wanted, 1, SettingOrigins("files", app=AppOrigin(app)))

    def deploy(current: ServiceSettings | None, wanted: ServiceSettings) -> str:
        body = DeployRequest(wanted.specification, "", 0, origins=wanted.origins)
        return merge_request(body, wanted.specification, current)[0].specification.own_login

    ready = build("ready")
    assert [deploy(current, ready) for current in (None, build("no"), build("setup"))] == ["setup"] * 3
    assert deploy(build("setup"), build("no")) == "setup"
    assert deploy(ready, build("no")) == deploy(ready, build("setup")) == "ready"
    assert deploy(ready, build("ready", app="another")) == "setup"
    emptied = build("ready", volume="empty")
    assert deploy(ready, emptied) == "setup"
    assert keep_restrictions(emptied.specification, ready.specification).own_login == "setup"
