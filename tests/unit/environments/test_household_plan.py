"""What a stranger's household may not ask for."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import oci
import pytest

from colla.environments.conformance.subject import replica_spec
from colla.environments.household.mounts import Files, _ids, resolved
from colla.environments.household.plan import ALONE, programs_of, volume_name
from colla.environments.protocol import EnvironmentFault
from colla.model.service import Keeps, Mount, Program

pytestmark = pytest.mark.skipif(not oci.BUSYBOX.exists(), reason="busybox-static is not installed")


@pytest.fixture(scope="module")
def artifact(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = oci.write_folder(tmp_path_factory.mktemp("object"), oci.image([]))
    (folder / "link").symlink_to("/etc")
    return folder


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"capabilities": ("SYS_ADMIN",)}, "SYS_ADMIN"),
        ({"sysctls": {"kernel.core_pattern": "|x"}}, "core_pattern"),
        ({"workdir": "//proc/self/fd/7"}, "to work in"),
        ({"folder": ".."}, "not among"),
        ({"mounts": (Mount("content", "/x", "/etc/passwd"),)}, "not among"),
        ({"mounts": (Mount("content", "/x", "link/passwd"),)}, "not among"),
        ({"mounts": (Mount("volume", "/x", "data", seed="link"),)}, "not among"),
        ({"mounts": (Mount("volume", "/x", "data/../.."),)}, "a volume called"),
        ({"mounts": (Mount("volume", "/x/../proc", "data"),)}, "a mount at /proc"),
        ({"mounts": (Mount("volume", "/x", "data/part"),), "network_of": "db"}, "a part of a volume"),
        ({"after": {"web": "started"}}, "wait for each other"),
        ({"after": {"cache": "started"}}, "none of that name"),
        ({"stop_signal": "SIGNOTHING"}, "no signal"),
    ],
)
def test_it_is_refused(artifact: Path, wrong: dict[str, Any], said: str) -> None:
    with pytest.raises(EnvironmentFault, match=said):
        programs_of(replica_spec(artifact, programs=(Program("db"), Program("web", **wrong))))


def test_no_link_leads_out(artifact: Path, tmp_path: Path) -> None:
    """Neither one that a container left in a volume for the next start, nor one of an image."""
    (tmp_path / "volumes/data").mkdir(parents=True)
    (tmp_path / "volumes/data/part").symlink_to("/")
    files = Files(replica_spec(artifact), tmp_path, tmp_path, os.getuid())
    with pytest.raises(OSError, match="is a link"):
        files.mounts(Program("web", mounts=(Mount("volume", "/x", "data/part/etc"),)), {})
    assert resolved(tmp_path, "/volumes/data/part/../../etc") == tmp_path / "etc"


def test_no_kept_folder_is_a_part_of_a_volume_in_disguise(artifact: Path, tmp_path: Path) -> None:
    """It would be mounted again at each restart of its container, while another can make a link of it."""
    inner = "/volumes/data/part"
    web = Program("web", mounts=(Mount("volume", "/x", volume_name(ALONE, inner)),))
    spec = replica_spec(artifact, programs=(Program("db"), web), keeps=Keeps(folders=(inner,)))
    (mount,) = Files(spec, tmp_path, tmp_path, os.getuid()).mounts(web, {})
    assert Path(mount["source"]).parent == tmp_path / "volumes"


def test_new_volumes_belong_to_the_user_and_group_that_the_image_means(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").write_text("app:x:100:101::/:/bin/sh\n")
    (tmp_path / "etc/group").write_text("www:x:33:\n")
    meant = {"app": (100, 101), "app:www": (100, 33), "7:www": (7, 33), "100:8": (100, 8), "": (0, 0)}
    assert {user: _ids(tmp_path, user) for user in meant} == meant
