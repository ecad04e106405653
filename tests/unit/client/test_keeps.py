"""`[volume]`, `--volume` and `--consistency`."""

from __future__ import annotations

from pathlib import Path

import pytest

from colla.client.deploying import DeployPlan, Said, plan_deploy
from colla.model.errors import CollaError
from colla.model.service import Keeps


def planned(folder: Path, settings: str, said: Said) -> DeployPlan:
    (folder / "app.py").write_text("x")
    (folder / "colla.toml").write_text(settings)
    return plan_deploy(folder, said)


def test_the_caller_adds_folders_and_has_the_last_word(tmp_path: Path) -> None:
    settings = '[volume]\nconsistency = "consistent"\nreplicas = 2\nexclude = ["logs/"]'
    said = Said(keep=("./instance/", "/data/inner", ".state"), writes="available", replicas=5)
    request = planned(tmp_path, settings, said).request_for("00", 1, replicas_held=3)
    folders = ("/data", "/app/instance", "/app/.state")
    assert request.specification.keeps == Keeps(folders, "available", 5, ("logs",))
    assert (request.replicas, request.keeps_unsaid) == (1, ("max_size_bytes",))


def test_what_is_not_said_is_left_to_the_group(tmp_path: Path) -> None:
    plan = planned(tmp_path, "", Said(keep=(".", "~/.node-red")))
    assert plan.specification.keeps == Keeps(("/app", "/home/.node-red"))
    assert plan.keeps_said.unsaid == ("consistency", "replicas", "max_size_bytes")


@pytest.mark.parametrize(
    "said",
    [
        *(Said(keep=(folder,)) for folder in ("../up", "/", "/usr/share", "", "a:b", "app.py")),
        Said(writes="available"),
        Said(keep=("/data",), writes="fast"),
        Said(keep=("/data",), replicas=8),
        Said(keep=("/data",), environment="static"),
    ],
)
def test_what_cannot_be_kept_is_refused_with_advice(tmp_path: Path, said: Said) -> None:
    with pytest.raises(CollaError) as raised:
        planned(tmp_path, "", said)
    assert raised.value.code == "bad_volume" and raised.value.hint


def test_what_is_said_counts_for_the_volumes_of_an_image(tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text("FROM scratch")
    plan = plan_deploy(tmp_path, Said(writes="available", replicas=2))
    request = plan.keeping(("/db",)).request_for("00", 1)
    assert request.specification.keeps == Keeps(("/db",), "available", 2)
    assert (request.replicas, request.keeps_unsaid) == (1, ("max_size_bytes",))
    with pytest.raises(CollaError, match="--consistency is about"):
        plan.keeping(())


@pytest.mark.parametrize(("size", "expected"), [('"10G"', 10 << 30), ('"1.5 MiB"', 3 << 19), ("4096", 4096)])
def test_the_volume_size_may_have_a_unit(tmp_path: Path, size: str, expected: int) -> None:
    plan = planned(tmp_path, f"volume.size = {size}", Said())
    assert plan.specification.keeps == Keeps(bytes_max=expected)
    assert "max_size_bytes" not in plan.keeps_said.unsaid


@pytest.mark.parametrize("size", ['"large"', '"0G"', "0", "-1"])
def test_an_invalid_volume_size_is_rejected(tmp_path: Path, size: str) -> None:
    with pytest.raises(CollaError, match='size = "10G"'):
        planned(tmp_path, f"volume.size = {size}", Said())
