"""A deploy stages each architecture's own image, whichever one Podman or Docker has under that name."""

import asyncio
import platform
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio
from support.cluster import container_cluster
from support.cluster.container_cluster import ContainerNode
from support.environments import docker_daemon, oci
from support.environments.registry import registry, secure_registry
from support.environments.unprivileged_user import unprivileged_user
from support.error_codes import raises_code
from support.network.namespaces import enter_network

from colla.model.node_platform import IMAGE_VARIANTS
from colla.project import engine
from colla.project.image_digests import ImagePuller
from colla.project.image_variants import build_variants
from colla.project.images import read_image_architecture

PROBLEM = container_cluster.problem() or docker_daemon.problem()
pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(bool(PROBLEM), reason=PROBLEM or "all is there"),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the test's images are built for x86-64"),
]

USER = 7025
PC = "linux-x86_64"
PI = "linux-aarch64"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def daemon() -> AsyncIterator[docker_daemon.DockerDaemon]:
    with unprivileged_user() as nobody:
        host = ContainerNode(nobody.directory, "other", USER, "plain")
        assert host.docker is not None
        try:
            await host.start_docker()
            yield host.docker
        finally:
            await asyncio.to_thread(host.clear)


@pytest.fixture(params=["podman", "docker"])
def library(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Select an engine without images, and yield how the names of the test registry's images begin."""
    monkeypatch.setattr(engine, "_engine", lambda: request.param)
    if request.param == "podman":
        with registry(tmp_path) as redirected:
            for name, text in (oci.podman_settings(tmp_path / "podman") | redirected).items():
                monkeypatch.setenv(name, text)
            # Otherwise, root's Podman would add a bridge and firewall rules to this machine for a `RUN` step.
            monkeypatch.setenv("BUILDAH_ISOLATION", "chroot")
            yield ""
        return
    daemon = request.getfixturevalue("daemon")
    monkeypatch.setenv("DOCKER_HOST", daemon.engine.url)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    monkeypatch.setenv("PATH", docker_daemon.PATH)
    with enter_network([str(daemon.pid)]), secure_registry(tmp_path) as address:
        yield f"{address}/library/"
    subprocess.run(["docker", "image", "prune", "--all", "--force"], check=True, capture_output=True)


def reads_oci_indexes() -> bool:
    version = subprocess.check_output([engine._engine(), "--version"], text=True)
    return not version.startswith("Docker version 20.")


def list_architectures(directory: Path) -> list[str]:
    """Return the architecture of the first image, and of each variant, which must be in its own directory."""
    variants = sorted((directory / IMAGE_VARIANTS).glob("*"))
    assert [path.name for path in variants] == list(map(read_image_architecture, variants))
    return [read_image_architecture(directory), *(path.name for path in variants)]


@pytest.mark.parametrize("keeps_release", [False, True])
@pytest.mark.parametrize(("first", "later"), [((PI,), (PC, PI)), ((PC,), (PI,)), ((PC, PI), (PI, PC))])
def test_a_group_that_changes_its_computers_gets_their_images(
    library: str, tmp_path: Path, first: tuple[str, ...], later: tuple[str, ...], keeps_release: bool
) -> None:
    name = f"{library}multiarch:{1 if reads_oci_indexes() else 'docker'}"
    digests: dict[str, str] = {}
    for number, group in enumerate((first, later, first)):
        puller = ImagePuller(digests if keeps_release else {}, print, upgrade=False)
        assert puller.pull(name, directory := tmp_path / str(number), group) == []
        assert list_architectures(directory) == [{PC: "amd64", PI: "arm64"}[node] for node in group]
        assert puller.digests and digests in ({}, puller.digests)
        digests = puller.digests


def test_an_engine_that_cannot_read_the_index_is_blamed(library: str, tmp_path: Path) -> None:
    warnings = ImagePuller({}, print, upgrade=False).pull(f"{library}multiarch:1", tmp_path / "a", (PC, PI))
    advice = [] if reads_oci_indexes() else ["upgrade it or install Podman."]
    assert [warning.rpartition(", ")[2] for warning in warnings] == advice


def test_an_image_for_one_architecture_is_not_taken_for_another(library: str, tmp_path: Path) -> None:
    puller = ImagePuller({}, print, upgrade=False)
    (warning,) = puller.pull(f"{library}busybox:1", tmp_path / "both", (PI, PC))
    assert list_architectures(tmp_path / "both") == ["amd64"] and PI in warning
    assert "cannot be read" not in warning or not reads_oci_indexes()
    with raises_code("image_other_architecture"):
        puller.pull(f"{library}busybox:1", tmp_path / "one", (PI,))


def test_a_build_is_staged_for_each_architecture(library: str, tmp_path: Path) -> None:
    recipe = f"FROM {library}multiarch:1\nCOPY Dockerfile /\n".encode()
    context = oci.write_directory(tmp_path / "app", {"Dockerfile": recipe})

    def build(directory: Path, wanted: str) -> None:
        engine.build_image(context, directory, print, platform=wanted)

    # The test's image for arm64 has a program of this machine, which `build_variants` notices.
    (warning,) = build_variants("app", tmp_path / "built", (PC, PI), build)
    assert "would contain bin/busybox" in warning and list_architectures(tmp_path / "built") == ["amd64"]
    build(tmp_path / "foreign", "linux/arm64")
    assert list_architectures(tmp_path / "foreign") == ["arm64"]
    assert build_variants("app", tmp_path / "native", (PC,), build) == []
    assert list_architectures(tmp_path / "native") == ["amd64"]


@pytest.mark.parametrize("has_base", [False, True])
def test_a_build_without_an_emulator_is_staged_for_this_computer(
    library: str, tmp_path: Path, has_base: bool
) -> None:
    base = f"{library}multiarch:foreign"
    context = oci.write_directory(tmp_path / "app", {"Dockerfile": f"FROM {base}\nRUN echo ran\n".encode()})
    if has_base:
        engine.refresh_image(base, print)

    def build(directory: Path, wanted: str) -> None:
        engine.build_image(context, directory, print, platform=wanted)

    (warning,) = build_variants("app", tmp_path / "built", (PC, PI), build)
    assert "needs emulation" in warning and list_architectures(tmp_path / "built") == ["amd64"]
    tagged = engine._inspect_image(engine._engine(), base)
    assert tagged is None or tagged.platform == "linux/amd64"  # BuildKit does not tag a base.


def test_an_image_that_is_built_again_under_its_name_is_deployed(library: str, tmp_path: Path) -> None:
    name = f"{library}mine:1"
    digests: dict[str, str] = {}
    for text in ("first", "second"):
        context = oci.write_directory(
            tmp_path / text, {"Dockerfile": b"FROM scratch\nCOPY a /\n", "a": text.encode()}
        )
        subprocess.run([engine._engine(), "build", "--tag", name, context], check=True, capture_output=True)
        puller = ImagePuller(digests, print, upgrade=False)
        puller.pull(name, tmp_path / f"{text}-image", (PC,))
        digests = puller.digests
    first, second = ((tmp_path / f"{text}-image/manifest.json").read_text() for text in ("first", "second"))
    assert first != second
