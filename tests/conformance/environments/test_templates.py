"""Coolify's catalogue, where it is there: how much of it is accepted, and a sample of what `make test-compose` does with all of it."""

from __future__ import annotations

import copy
from pathlib import Path

import oci
import pytest
import templates
from container_bench import Bench, own_podman

from colla.client.shelf import find_app, read_catalogue

pytestmark = pytest.mark.skipif(not templates.CATALOGUE.exists(), reason=templates.MISSING)


def test_most_are_accepted_and_the_docs_name_the_rest() -> None:
    apps = read_catalogue(str(templates.CATALOGUE)).apps
    refused = [one.name for one in apps if one.refused]
    assert len(refused) <= 0.15 * len(apps)
    page = (Path(__file__).parents[3] / "docs/how-to/install-apps.md").read_text("utf-8")
    assert [name for name in refused if f" {name}," not in page and f" {name} |" not in page] == []


@pytest.mark.nightly
@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem() or "podman works")
async def test_the_containers_are_what_the_file_says_and_a_difference_is_seen(tmp_path: Path) -> None:
    files = templates.files()
    app, image = (
        find_app(read_catalogue(str(templates.CATALOGUE), "ghost").apps, "ghost"),
        templates.stub_image(files),
    )
    other = copy.deepcopy(files["ghost"])
    other["mysql"] |= {
        "user": "7",
        "command": "x",
        "colour": "red",
        "volumes": ["ghost-content-data:/var/lib/mysql"],
    }
    other["mysql"]["environment"].append("MYSQL_PASSWORD=$SERVICE_PASSWORD_MYSQLROOT")
    other["mysql"]["healthcheck"]["test"][-1] = "elsewhere"
    assert templates.Meaning(other, {}).dials("ghost") == {"mysql:80": "mysql"}
    with own_podman(tmp_path):
        bench = Bench(tmp_path)
        assert await templates.differences(bench, app, files["ghost"], image) == []
        found = await templates.differences(bench, app, other, image)
    keys = {one.partition(":")[0].removeprefix("mysql.") for one in found}
    assert keys == {
        "user",
        "command",
        "mysql",
        "environment.MYSQL_PASSWORD",
        "healthcheck.test",
        "shares /var/lib/mysql",
    }
