"""`colla app`: catalogues come and go, and each app says what it needs before anything is fetched."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import pytest

from colla.cli.output import Output
from colla.client import engine
from colla.model.errors import CollaError

APPS = {
    "Pad": "image: 'pad:${TAG:?}', volumes: ['pads:/p'], environment: [P=$SERVICE_PASSWORD_PAD]",
    "greedy": "image: a, privileged: true, network_mode: host",
    "thief": "image: a, env_file: /etc/passwd, x-colla: {public: true}",
}


def write(path: Path, apps: dict[str, str]) -> Path:
    encoded = {
        name: base64.b64encode(f"services: {{app: {{{keys}}}}}".encode()).decode()
        for name, keys in apps.items()
    }
    path.write_text(
        json.dumps({name: {"compose": text, "slogan": "Nice."} for name, text in encoded.items()})
    )
    return path


@pytest.fixture
def catalog(tmp_path: Path) -> Path:
    return write(tmp_path / "apps.json", APPS)


def test_a_catalog_is_added_read_anew_and_removed(colla: Any, catalog: Path) -> None:
    assert "colla app catalog add" in colla("app", "ls").stderr
    assert "Added 3 apps, of which 1 can run" in colla("app", "catalog", "add", catalog).stdout
    assert colla("app", "ls", "pad").stdout == "pad\t512 MiB, 1 setting\t1 volume\tNice.\n"
    assert (
        "volumes\tpads\ngenerated secrets\tSERVICE_PASSWORD_PAD\nrequired setting\tTAG"
        in colla("app", "inspect", "pad").stdout
    )
    assert colla("app", "inspect", "thief").stdout.count("unsupported\t") == 2
    assert "Did you mean greedy?" in colla("app", "inspect", "gredy").stderr
    rival = write(catalog.with_name("a.json"), {"pad": "image: rival"})
    assert "0 apps" in colla("app", "catalog", "add", rival).stdout
    write(catalog, APPS | {"new": "image: new"})
    assert "4 apps" in colla("app", "catalog", "update").stdout
    assert colla("app", "catalog", "rm", catalog).exit_code == 0 and colla("app", "ls").exit_code == 4
    assert "is no catalogue" in colla("app", "catalog", "add", __file__).stderr


def test_refusals_are_one_readable_list(colla: Any, node: Any, catalog: Path) -> None:
    node.answer("GET services", ())
    result = colla("app", "install", "greedy", "--from", catalog)
    lines = [line.strip().partition(":")[0] for line in result.stderr.splitlines()]
    assert result.exit_code == 1 and lines[1:3] == ["- app.network_mode", "- app.privileged"]


def test_what_must_be_chosen_is_asked_for(
    colla: Any, node: Any, catalog: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pull(name: str, *more: object) -> None:
        raise CollaError("image_not_pulled", f"No {name} here.")

    node.answer("GET services", ())
    node.answer("POST placement-check", {})
    monkeypatch.setattr(engine, "pull_image", pull)
    assert "--env TAG=" in colla("app", "install", "pad", "--from", catalog).stderr
    monkeypatch.setattr(Output, "can_ask", True)
    assert "No pad:7 here." in colla("app", "install", "pad", "--from", catalog, input="\n7\n").stderr
