"""`colla app upgrade` and the dashboard install newer images and recipes, and undo broken ones."""

import asyncio
import base64
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
import yaml
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from support.cluster.real_nodes import RealNode, everything, fetch_front_page
from support.dashboard.dashboard_browser import DashboardBrowser, needs_browser, open_dashboard
from support.environments import oci, registry
from support.programs.network_drive import connect_drive
from support.programs.wiki_client import connect_wiki
from support.sandboxes import needs_bubblewrap
from support.waiting import eventually

from colla.model.errors import CollaError
from colla.model.service import Specification
from colla.project.compose.context import ComposeInputs
from colla.project.compose.project import read_compose
from colla.project.deploy_pipeline import DeployDestination, deploy_project
from colla.project.starter_apps import RECIPES_DIRECTORY

pytestmark = [pytest.mark.cluster, pytest.mark.nightly, pytest.mark.timeout(1200)]

PAD = """
services:
  pad:
    image: pad:1
    environment: [SERVICE_FQDN_PAD_80, 'SAYS=%s ${TITLE:-Pad} $SERVICE_PASSWORD_PAD']
    volumes: ['pads:/www']
"""
SERVE = """trap 'exit 0' TERM; echo "%s $SAYS" >> /www/index.html; httpd -f -p 80 -h /www & wait"""
"""Each start of the image adds one line to the page in its volume."""
BROKEN = "echo destroyed > /www/index.html; sleep 2; exit 7"
EARLIER_COMMIT = "21a650bc"
"""Its file share has no versions and no WsgiDAV, and its wiki merges two ways."""
EVENT = (
    b"BEGIN:VCALENDAR\r\nVERSION:2.0\r\nPRODID:-//test//EN\r\nBEGIN:VEVENT\r\nUID:picnic\r\n"
    b"DTSTAMP:20300101T000000Z\r\nDTSTART:20300115T120000Z\r\nSUMMARY:Picnic\r\nEND:VEVENT\r\nEND:VCALENDAR\r\n"
)
WITH_RECIPES = (
    "import pathlib, sys; from colla.cli import main; from colla.project import starter_apps; "
    "starter_apps.RECIPES_DIRECTORY = pathlib.Path(sys.argv.pop(1)); main()"
)
"""Runs the command line with the recipes in a directory, as another version of colla would have them."""


async def upgrade_with_recipes(node: RealNode, recipes: Path, *options: str, code: int = 0) -> str:
    """Run `colla app upgrade` with the recipes of another catalog, and return its output."""
    return await run_with_recipes(node, recipes, "app", "upgrade", *options, code=code)


async def run_with_recipes(node: RealNode, recipes: Path, *words: str, code: int = 0) -> str:
    command = [sys.executable, "-c", WITH_RECIPES, recipes, *words, "--home", node.home]
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, stdin=subprocess.DEVNULL
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture
async def catalog(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[dict[str, str]]:
    """Stand in for Coolify's repository. The test can change the Compose files in the result."""
    apps = {"pad": PAD % "first"}

    async def respond(request: web.BaseRequest) -> web.Response:
        if request.path == "/public/svgs/pad.svg":
            return web.Response(text='<svg xmlns="http://www.w3.org/2000/svg"><circle r="30"/></svg>')
        about = {"slogan": "Write together.", "category": "CMS", "logo": "svgs/pad.svg"}
        encoded = {name: base64.b64encode(text.encode()).decode() for name, text in apps.items()}
        return web.Response(
            text=json.dumps({name: about | {"compose": compose} for name, compose in encoded.items()})
        )

    async with RawTestServer(respond) as server:
        monkeypatch.setenv("COLLA_COOLIFY_CATALOG", str(server.make_url("/templates/service-templates.json")))
        yield apps


@pytest.fixture
async def attic(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, catalog: dict[str, str]
) -> AsyncIterator[RealNode]:
    with registry.registry(tmp_path) as settings:
        for name, value in (settings | oci.podman_settings(tmp_path / "podman")).items():
            monkeypatch.setenv(name, value)
        node = RealNode(tmp_path, "attic")
        node.create_group("club", "hashing", everything(("container", "process")))
        try:
            await node.up()
            yield node
        finally:
            node.cut_power()
            registry.PUBLISHED.clear()
            if not oci.problem():
                command = ["podman", "rm", "--all", "--force", "--time", "0"]
                await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)


async def read_lines(node: RealNode) -> list[str]:
    return (await eventually(lambda: fetch_front_page(node, "pad"), "the app answers")).splitlines()


@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem())
@pytest.mark.parametrize("source", ["image", "compose", "app"])
async def test_a_redeploy_keeps_the_image_until_the_owner_upgrades(
    attic: RealNode, catalog: dict[str, str], tmp_path: Path, source: str
) -> None:
    compose = tmp_path / "pad.yaml"
    catalog["pad"] = "services: {pad: {image: 'pad:latest', environment: [SERVICE_FQDN_PAD_80]}}"
    compose.write_text(catalog["pad"])
    deploy = ["deploy", "pad:latest" if source == "image" else compose, "--watch", "0", "--env", "PORT=80"]
    upgrade = [*deploy, "--upgrade"]
    if source == "app":
        await attic.run_colla("app", "catalog", "coolify")
        deploy = ["app", "install", "pad", "--yes"]
        upgrade = ["app", "upgrade", "--yes"]
    serve = SERVE.replace("/www", "/tmp")  # A redeploy would ask before it discards other files.
    registry.publish("pad", serve % "one")
    await attic.run_colla(*deploy)

    registry.publish("pad", serve % "two")
    await asyncio.to_thread(subprocess.run, ["podman", "pull", "docker.io/library/pad"], check=True)
    output = (await attic.run_colla(*deploy, "--env", "SAYS=hello")).output
    assert await read_lines(attic) == ["one hello"] and "stay at their deployed releases" in output

    await attic.run_colla(*upgrade)
    assert await read_lines(attic) == ["two hello"]
    if source == "image":
        registry.publish("pad", serve % "three")
        await attic.run_colla("deploy", "pad:3", "--watch", "0")
        assert await read_lines(attic) == ["three hello"]


@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem())
@pytest.mark.skipif(os.getuid() != 0, reason="mounting a tmpfs needs root")
async def test_an_image_is_deployed_although_tmp_is_small(attic: RealNode, tmp_path: Path) -> None:
    archive = oci.write_archive(tmp_path / "pad.tar", oci.image(["sh", "-c", SERVE % "one"], port=80))
    (small := tmp_path / "small").mkdir()
    prefix = [
        "unshare",
        "--mount",
        "sh",
        "-c",
        'mount -t tmpfs -o size=256k none "$TMPDIR" && exec "$@"',
        "sh",
    ]
    await attic.run_colla("deploy", archive, env={"TMPDIR": str(small)}, prefix=prefix)
    assert await read_lines(attic) == ["one "]


@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem())
async def test_settings_outside_every_volume_are_discarded_only_with_consent(
    attic: RealNode, tmp_path: Path
) -> None:
    harmless = "mkdir /config /empty; date | tee /tmp/a /etc/timezone /config/app.log; "
    registry.publish("pad", harmless + SERVE % "one")
    (compose := tmp_path / "pad.yaml").write_text(PAD % "first")
    assert "outside a volume" not in (await attic.run_colla("deploy", compose)).output
    await attic.run_colla("exec", "pad", "--", "sh", "-c", "echo dark > /config/settings")

    async def is_warned() -> bool:
        status = await attic.ask(lambda client: client.get_status())
        return any("written to /config are lost" in finding.text for finding in status.findings)

    await eventually(is_warned, "the owner is warned")
    assert "wrote /config/settings outside a volume" in (await attic.run_colla("why", "pad")).output

    for command in (
        "restart pad", "stop pad", "env set pad A=b", "secret set pad KEY --generate", "rollback pad",
        "rename service pad other", "volume set pad --replicas 2", "node drain --now", "down",
        f"deploy {compose} --env A=b",
    ):  # fmt: skip
        assert "wrote /config/settings" in (await attic.run_colla(*command.split(), code=1)).text
    assert "unchanged" in (await attic.run_colla("deploy", compose)).output
    assert "dark" in (await attic.run_colla("exec", "pad", "--", "cat", "/config/settings")).output
    await attic.run_colla("deploy", compose, "--env", "A=b", "--grant", "discard")
    await attic.run_colla("restart", "pad")
    await remove_pad(attic)


async def remove_pad(attic: RealNode) -> None:
    await attic.run_colla("rm", "pad", "--yes")
    await eventually(
        lambda: str(attic.home) not in Path("/proc/mounts").read_text(), "the volume is unmounted"
    )


async def add_coolify_with_one_click(browser: DashboardBrowser) -> None:
    cards = browser.tab.locator(".app-catalog .card b")
    await browser.button("Add Coolify’s catalog").click()
    await browser.button("CMS").click()
    await browser.tab.get_by_text("2 apps", exact=True).wait_for()
    assert await cards.all_inner_texts() == ["bookstack", "pad"]
    card = browser.tab.get_by_role("link", name="pad Write together.")
    await card.locator(".app-icon img").scroll_into_view_if_needed()
    await browser.tab.get_by_label("Search apps").fill("stream VIDEO")
    await cards.filter(has_text="files").wait_for()
    assert await cards.count() == 1 and not await browser.button("Add Coolify’s catalog").count()


@needs_browser
@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem())
async def test_an_upgrade_that_hides_data_needs_consent(attic: RealNode, catalog: dict[str, str]) -> None:
    def mount_over_data(*names: str) -> None:
        document = yaml.safe_load(PAD % "second")
        document["services"]["pad"]["tmpfs"] = [f"/www/{name}" for name in names]
        catalog["pad"] = yaml.safe_dump(document)

    registry.publish("pad", SERVE % "one", Volumes={"/cache": {}})
    await attic.run_colla("app", "catalog", "coolify")
    await attic.run_colla("app", "install", "pad")
    mount_over_data("a")
    preview = (await attic.run_colla("app", "upgrade", "--check")).output
    assert "would no longer be at /www/a" in preview and "/cache" not in preview
    for command in ("upgrade", "install"):
        refusal = await attic.run_colla("app", command, "pad", "--yes", code=1)
        assert "--grant hide:pad:/www/a" in refusal.output
    await attic.run_colla("app", "upgrade", "pad", "--yes", "--grant", "hide:pad:/www/a")
    mount_over_data("a", "b")
    async with open_dashboard(attic, "service/pad/upgrade") as browser:
        await browser.button("Check for an upgrade").click()
        await browser.wait_for_text("would no longer be at /www/b")
        await browser.button("Upgrade").click()
        await browser.button("Continue without this data").click()
        await browser.wait_for_text("The app was upgraded")

        async def replace_and_hide(target: str) -> None:
            await browser.tab.locator("form button.primary").click()
            await browser.button("Replace pad").click()
            await browser.wait_for_text(f"would no longer be at {target}")
            assert not await is_mounted(attic, target)
            await browser.button("Continue without this data").click()
            await eventually(lambda: is_mounted(attic, target), "the version is published")

        mount_over_data("a", "b", "c")
        await attic.run_colla("app", "catalog", "coolify")
        await browser.tab.evaluate("location.hash = '#/app/pad'")
        await replace_and_hide("/www/c")

        mount_over_data("a", "b", "c", "d")
        await browser.tab.evaluate("location.hash = '#/deploy'")
        upload = {"name": "pad.yaml", "mimeType": "text/yaml", "buffer": catalog["pad"].encode()}
        await browser.tab.locator("input[multiple]").set_input_files(upload)
        await replace_and_hide("/www/d")
    await remove_pad(attic)


async def is_mounted(node: RealNode, target: str) -> bool:
    (container,) = (await node.ask(lambda api: api.get_service("pad"))).specification.containers
    return any(mount.target == target for mount in container.mounts)


@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem())
async def test_a_slow_deploy_does_not_hide_what_another_has_added(attic: RealNode, tmp_path: Path) -> None:
    registry.publish("pad", SERVE % "one")
    compose = tmp_path / "pad.yaml"

    async def deploy(mounts: str, seen: Specification | None) -> Specification:
        """Finish a deploy that began when the service was `seen`."""
        services = {"pad": {"image": "pad:1", "volumes": mounts.split()}}
        compose.write_text(yaml.safe_dump({"services": services, "volumes": {"a": None, "b": None}}))
        project = read_compose(compose, ComposeInputs(previous=seen))
        await attic.ask(
            lambda api: deploy_project(project, DeployDestination(api, {}, seen, needs_capacity=False))
        )
        return (await attic.ask(lambda api: api.get_service("pad"))).specification

    first = await deploy("a:/www", None)
    await deploy("a:/www b:/uploads", first)
    for seen in (None, first):
        with pytest.raises(CollaError, match="changed during the deploy"):
            await deploy("a:/www", seen)
    assert await is_mounted(attic, "/uploads")
    await deploy("a:/www b:/uploads", first)
    await remove_pad(attic)


async def upgrade_in_dashboard(browser: DashboardBrowser) -> None:
    await browser.button("Check for an upgrade").click()
    await browser.wait_for_text("A newer image of pad:1")
    await browser.button("Upgrade").click()


@needs_browser
@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem())
async def test_an_app_follows_its_image_and_definition_and_survives_a_broken_image(
    attic: RealNode, catalog: dict[str, str]
) -> None:
    registry.publish("pad", SERVE % "one")
    async with open_dashboard(attic, "deploy") as browser:
        await add_coolify_with_one_click(browser)
    await attic.run_colla("app", "install", "pad", "--env", "TITLE=Notes", "--memory", "300M")
    password = (await attic.ask(lambda client: client.get_secret_values("pad")))["SERVICE_PASSWORD_PAD"]
    lines = [f"one first Notes {password}"]
    assert await read_lines(attic) == lines
    assert "pad is up to date." in (await attic.run_colla("app", "upgrade")).output

    registry.publish("pad", SERVE % "two")
    catalog["pad"] = PAD % "second"
    found = (await attic.run_colla("app", "upgrade", "--check")).output
    assert "a newer definition from its catalog and a newer image of pad:1" in found
    assert await read_lines(attic) == lines, "a check changes nothing"
    assert "Upgraded pad." in (await attic.run_colla("app", "upgrade", "--yes")).output
    lines.append(f"two second Notes {password}")
    assert await read_lines(attic) == lines, "the data, the setting and the secret stay"
    assert (
        await attic.ask(lambda client: client.get_service("pad"))
    ).specification.limits.memory_bytes == 300 << 20

    registry.publish("pad", BROKEN)
    assert (
        "with the volume as it was before"
        in (await attic.run_colla("app", "upgrade", "pad", "--yes", code=1)).output
    )
    lines.append(lines[-1])
    assert await read_lines(attic) == lines, "the previous image has started on the previous data"

    async with open_dashboard(attic, "service/pad/upgrade") as browser:
        await upgrade_in_dashboard(browser)
        await browser.wait_for_text("the previous version and its data were restored")
        await browser.check_accessibility("app-upgrade")
        lines.append(lines[-1])
        assert await read_lines(attic) == lines
        registry.publish("pad", SERVE % "three")
        await upgrade_in_dashboard(browser)
        await browser.wait_for_text("The app was upgraded")
        assert await read_lines(attic) == [*lines, f"three second Notes {password}"]
        await browser.button("Check for an upgrade").click()
        await browser.wait_for_text("The app is up to date.")

    registry.PUBLISHED.clear()
    refusal = (await attic.run_colla("app", "upgrade", "--check", code=1)).output
    assert "cannot be fetched" in refusal and "up to date" not in refusal


@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem())
async def test_data_survives_a_rename_and_a_later_import_can_be_rolled_back(
    attic: RealNode, tmp_path: Path
) -> None:
    registry.publish("pad", SERVE % "one")
    project = tmp_path / "pad"
    for name in ("data", "photos", "uploads"):
        (project / name).mkdir(parents=True)
        (project / name / "note").write_text("first")

    async def deploy(*mounts: str, script: str = "httpd -f -p 80", code: int = 0) -> str:
        pad = {"image": "pad:1", "entrypoint": ["sh", "-c", script], "ports": [80], "volumes": list(mounts)}
        pad |= {"restart": "no", "stop_grace_period": "1s"}
        (project / "compose.yaml").write_text(yaml.safe_dump({"services": {"pad": pad}}))
        return (await attic.run_colla("deploy", project, code=code)).output

    async def run(script: str) -> str:
        return (await attic.run_colla("exec", "pad", "--", "sh", "-c", script)).output.strip()

    await deploy("./data:/data")
    await run("echo current > /data/note")
    (project / "data").rename(project / "store")
    assert "./data -> ./store" in await deploy("./store:/data")
    assert await run("cat /data/note") == "current"
    assert "--grant hide:pad:/data" in await deploy("./store:/elsewhere", code=1)

    assert "has restored version" in await deploy(
        "./store:/data", "./uploads:/uploads", script="exit 1", code=1
    )
    await deploy("./store:/data", "./photos:/photos")
    assert await run("cat /photos/note; echo later > /data/note") == "first"
    await attic.run_colla("rollback", "pad", "--with-volume", "--yes")
    assert await run("test ! -e /photos && cat /data/note") == "current"
    await remove_pad(attic)


@needs_bubblewrap
async def test_a_starter_app_follows_its_recipe_and_survives_a_broken_one(
    attic: RealNode, tmp_path: Path
) -> None:
    recipes = shutil.copytree(RECIPES_DIRECTORY, tmp_path / "recipes")
    program = recipes / "wiki" / "wiki_site.py"
    about = recipes / "wiki" / "app.toml"
    await attic.run_colla("app", "install", "wiki", "--env", "TZ=Asia/Tokyo")
    secrets = await attic.ask(lambda client: client.get_secret_values("wiki"))
    assert "wiki is up to date." in await upgrade_with_recipes(attic, recipes)

    about.write_text(about.read_text().replace("revision = ", "revision = 1"))
    working = program.read_text()
    program.write_text('import os, shutil; shutil.copy(__file__, "/data/wiki.sqlite3"); os._exit(7)')
    await upgrade_with_recipes(attic, recipes, "--yes", code=1)
    assert "Welcome to" in await eventually(lambda: fetch_front_page(attic, "wiki"), "the wiki is back")

    program.write_text(working)
    template = recipes / "wiki" / "templates" / "wiki" / "base.html"
    template.write_text(template.read_text().replace(">Wiki<", ">Newer wiki<"))
    assert "Upgraded wiki." in await upgrade_with_recipes(attic, recipes, "--yes")
    assert "Newer wiki" in await eventually(lambda: fetch_front_page(attic, "wiki"), "the wiki answers")
    assert await attic.ask(lambda client: client.get_secret_values("wiki")) == secrets
    assert (await attic.ask(lambda client: client.get_service("wiki"))).specification.env[
        "TZ"
    ] == "Asia/Tokyo"
    assert (
        "newer recipe than this version" in (await attic.run_colla("app", "upgrade", "--yes", code=1)).output
    )


def extract_earlier_recipes(directory: Path, commit: str = EARLIER_COMMIT) -> None:
    checkout = Path(__file__).parents[2]
    archive = subprocess.check_output(["git", "archive", f"{commit}:src/colla/recipes"], cwd=checkout)
    directory.mkdir()
    subprocess.run(["tar", "--extract"], input=archive, cwd=directory, check=True)


async def add_wiki_page(url: str, title: str, text: str) -> None:
    async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as session:
        async with session.get(f"{url}_create/") as form:
            token = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', await form.text())[0]
        fields = {"csrfmiddlewaretoken": token, "title": title, "slug": title.lower(), "content": text}
        async with session.post(f"{url}_create/", data=fields) as page:
            assert page.url.path == f"/{title.lower()}/", await page.text()


@needs_bubblewrap
async def test_the_calendar_of_the_last_release_keeps_everything(attic: RealNode, tmp_path: Path) -> None:
    await asyncio.to_thread(extract_earlier_recipes, tmp_path / "recipes", "982774a1")
    await run_with_recipes(attic, tmp_path / "recipes", "app", "install", "calendar")
    calendar = await connect_drive(attic, "calendar")
    series = b"RRULE:FREQ=WEEKLY\r\nEXDATE:20300122T120000Z\r\nEND:VEVENT"
    card = b"BEGIN:VCARD\r\nVERSION:3.0\r\nUID:jo\r\nFN:Jo Doe\r\nN:Doe;Jo;;;\r\nEND:VCARD\r\n"
    await calendar.save("group/calendar/picnic.ics", EVENT.replace(b"END:VEVENT", series))
    await calendar.save("group/club/", EVENT.replace(b"picnic", b"club"))
    await calendar.save("group/contacts/jo.vcf", card)

    async def read_all() -> list[bytes]:
        """Return the collections, and the sync token that tells a phone that nothing has changed."""
        query = b'<propfind xmlns="DAV:"><prop><sync-token/></prop></propfind>'
        async with aiohttp.request("PROPFIND", f"{calendar.url}group/calendar/", data=query) as response:
            (token,) = re.findall(rb"/sync/\w+", await response.read())
        return [token, *[await calendar.read(f"group/{name}/") for name in ("calendar", "club", "contacts")]]

    before = await read_all()
    assert "Upgraded calendar." in (await attic.run_colla("app", "upgrade", "--yes")).output
    assert await read_all() == before
    assert (await calendar.read(".web/export")).count(b"SUMMARY:Picnic") == 2


@needs_bubblewrap
async def test_the_starter_apps_keep_their_data_from_earlier_recipes(attic: RealNode, tmp_path: Path) -> None:
    await asyncio.to_thread(extract_earlier_recipes, tmp_path / "recipes")
    for app in ("calendar", "files", "wiki"):
        await run_with_recipes(attic, tmp_path / "recipes", "app", "install", app)
    calendar = await connect_drive(attic, "calendar")
    files = await connect_drive(attic, "files")
    wiki = await connect_drive(attic, "wiki")
    await calendar.save("group/calendar/picnic.ics", EVENT)
    await add_wiki_page(wiki.url, "Buffers", "Add 7 mL for the extracció.")
    for path in ("Lab/notes.txt", "Lab/.hidden", "Old/plan.txt", "list.txt"):
        await files.save(path, path.encode())
    for path in ("Old", "list.txt"):
        assert (await files.send("DELETE", path)).status == 200
    trash = await files.list_trash()

    output = (await attic.run_colla("app", "upgrade", "--yes")).output
    assert all(f"Upgraded {app}." in output for app in ("calendar", "files", "wiki"))
    assert b"SUMMARY:Picnic" in await calendar.read("group/calendar/picnic.ics")
    assert b"Add 7 mL" in await wiki.read("buffers/")
    assert b"Buffers" in await wiki.read("_search/", "q=extraccio")
    for before, after in zip(trash, await files.list_trash(), strict=True):
        assert before.items() <= after.items()
        assert (await files.send("POST", "", query=f"trash={after['id']}")).status == 200
    paths = [path for path in await files.list_paths() if not path.endswith("/")]
    assert paths == ["Lab/.hidden", "Lab/notes.txt", "Old/plan.txt", "list.txt"]
    assert [(await files.read(path)).decode() for path in paths] == paths


@needs_bubblewrap
async def test_the_wiki_of_the_last_release_keeps_everything(attic: RealNode, tmp_path: Path) -> None:
    await asyncio.to_thread(extract_earlier_recipes, tmp_path / "recipes", "982774a1")
    await run_with_recipes(attic, tmp_path / "recipes", "app", "install", "wiki")
    text = "## Plan\n- a\n    - b\n\n[[Club]] <b>now</b> [attachment:1]\n\nx | y\n--|--\n1 | 2"
    async with connect_wiki((await connect_drive(attic, "wiki")).url.rstrip("/")) as wiki:
        await wiki.create("/club/", "Club", "Welcome")
        await wiki.create("/club/trip_1/", "Trip", "Draft")
        await wiki.submit("/club/trip_1/_plugin/attachments/", file=("costs.txt", b"12"))
        await wiki.edit("/club/trip_1/", "Summer trip", text)

        async def read_all() -> list[object]:
            history = re.findall(r"\(#\d\)", await wiki.read("/club/trip_1/_history/"))
            attachment = await wiki.fetch("/3/plugin/attachments/download/1/")
            links = re.findall(r'href="([^"]*)"', await wiki.read_article("/"))
            return [history, attachment, links, await wiki.read_article("/club/trip_1/")]

        before = await read_all()
        assert before[:3] == [["(#2)", "(#1)"], b"12", ["/club/", "/club/trip_1/"]]
        assert "Upgraded wiki." in (await attic.run_colla("app", "upgrade", "--yes")).output
        assert await read_all() == before
        assert await wiki.read_source("/club/trip_1/") == ("Summer trip", text)
        assert b"club/trip_1/_files/costs.txt" in await wiki.fetch("/_export/")


@needs_bubblewrap
async def test_the_file_share_of_the_last_release_keeps_everything(attic: RealNode, tmp_path: Path) -> None:
    await asyncio.to_thread(extract_earlier_recipes, tmp_path / "recipes", "982774a1")
    await run_with_recipes(attic, tmp_path / "recipes", "app", "install", "files")
    files = await connect_drive(attic, "files")
    for folder in ("Empty", "Trip"):
        await files.send("MKCOL", folder)
    for path in ("予算.odt", ".hidden", "Trip/plan.txt", "list.txt"):
        await files.save(path, path.encode(), X_OC_Mtime="1000000000")
    await files.save("予算.odt", b"second")
    for path in ("Trip/plan.txt", "Trip", "list.txt"):
        assert (await files.send("DELETE", path)).status == 200

    async def read_all() -> list[object]:
        paths = await files.list_paths()
        replies = [await files.send("GET", path) for path in paths if not path.endswith("/")]
        contents = [(reply.body, reply.headers["ETag"], reply.headers["Last-Modified"]) for reply in replies]
        return [paths, contents, json.loads(await files.read("予算.odt", "versions"))]

    before = await read_all()
    unfinished = {"name": "half.jpg", "size": 1000, "lmod": 1, "hash": ["a" * 44]}
    assert (await files.send("POST", "", json.dumps(unfinished))).status == 200
    await attic.run_colla("snapshot", "create", "files@before")
    assert "Upgraded files." in (await attic.run_colla("app", "upgrade", "--yes")).output
    assert await read_all() == before
    await attic.run_colla("restore", "files@before", "--yes")  # This brings the old program back.
    assert "Upgraded files." in (await attic.run_colla("app", "upgrade", "--yes")).output
    assert "files is up to date" in (await attic.run_colla("app", "upgrade", "--check")).output
    assert await read_all() == before
    for row in await files.list_trash():
        assert (await files.send("POST", "", query=f"trash={row['id']}")).status == 200
    restored = [await files.read(path) for path in ("予算 (restored).odt", "Trip/plan.txt", "list.txt")]
    assert [content.decode() for content in restored] == ["予算.odt", "Trip/plan.txt", "list.txt"]
    assert await files.list_trash() == []
