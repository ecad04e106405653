"""`colla env`, deploys of an image and of a Git URL, and deploy keys, on real nodes."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import msgspec
import oci
import pytest
from dashboard_browser import needs_browser, open_dashboard
from free_ports import pick_port
from internet import DOMAIN, GATEWAY, SmallInternet, needs_internet
from real_nodes import RealNode, deploy, everything, fetch_front_page, sees_nodes
from registry import registry
from waiting import eventually

from colla.api.deploy_keys import DEPLOY_PATH, build_authorization, parse_credential
from colla.api.invites import InviteRequest

pytestmark = [pytest.mark.cluster, pytest.mark.nightly, pytest.mark.timeout(900)]

APP = """import os, wsgiref.simple_server
def answer(environ, begin):
    begin("200 OK", [])
    return [f"CODE {os.environ.get('MODE')} {os.environ.get('DEBUG')}".encode()]
wsgiref.simple_server.make_server("", int(os.environ["PORT"]), answer).serve_forever()
"""
SHOW_MODE = (
    'mkdir -p /tmp; echo "mode $MODE" > /tmp/index.html; trap "exit 0" TERM; httpd -f -p 8080 -h /tmp & wait'
)


def write_app(directory: Path, code: str, release: str = "", settings: str = "") -> Path:
    directory.mkdir(exist_ok=True)
    (directory / "app.py").write_text(APP.replace("CODE", code))
    (directory / "Procfile").write_text("web: python3 app.py\n" + (release and f"release: {release}\n"))
    (directory / "colla.toml").write_text(f'{settings}\n[env]\nMODE = "file"\nDEBUG = "1"\n')
    return directory


async def expect_page(node: RealNode, name: str, text: str) -> None:
    async def shows_text() -> bool:
        return (await fetch_front_page(node, name) or "").strip() == text

    await eventually(shows_text, f"{name} shows {text!r} on {node.name}")


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[RealNode]]:
    """Yield two nodes that have not been started."""
    found = [RealNode(tmp_path, name) for name in ("attic", "barn")]
    yield found
    for node in found:
        node.cut_power()


@pytest.mark.skipif(bool(oci.problem()), reason=oci.problem() or "podman works")
async def test_repository_image_and_pod_are_deployed_and_their_variables_changed(
    tmp_path: Path, nodes: list[RealNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in oci.podman_settings(tmp_path / "podman").items():
        monkeypatch.setenv(name, text)
    attic = nodes[0]
    repository = tmp_path / "repository"
    attic.create_group(
        "club", "hashing", msgspec.structs.replace(everything(("process", "container")), memory_bytes=4 << 30)
    )
    await attic.up()
    repository.mkdir()
    write_app(repository / "shop", "one", settings="public = true")
    script = "git init -qb main; git add .; git -c user.name=a -c user.email=a@example.org commit -qm one"
    await asyncio.to_thread(subprocess.run, ["sh", "-ec", script], cwd=repository, check=True)
    url = f"{repository.as_uri()}#main:shop"
    assert "--grant public" in (await attic.run_colla("deploy", url, code=1)).output
    await attic.run_colla("deploy", url, "--grant", "public")
    await expect_page(attic, "shop", "one file 1")

    await attic.run_colla("env", "set", "shop", "MODE=live")
    await attic.run_colla("env", "set", "shop", "--unset", "DEBUG")
    assert await fetch_front_page(attic, "shop") == "one live None"
    assert (await attic.run_colla("env", "ls", "shop")).output == "DEBUG\t\tremoved\nMODE\tlive\tcommand\n"
    assert "shop is unchanged" in (await attic.run_colla("deploy", url)).output

    compose = tmp_path / "pod.yaml"
    web = {"image": "busybox:1", "ports": ["8080"], "command": ["sh", "-c", SHOW_MODE.replace("$", "$$")]}
    compose.write_bytes(msgspec.json.encode({"services": {"web": web}}))
    with registry(tmp_path) as variables:
        assert (
            "cannot be fetched"
            in (await attic.run_colla("deploy", "nothing:1", code=1, env=variables)).output
        )
        await attic.run_colla("deploy", "busybox:1", "--command", SHOW_MODE, "--env", "MODE=a", env=variables)
        await expect_page(attic, "busybox", "mode a")
        await attic.run_colla("deploy", compose, env=variables)
        await attic.run_colla("env", "set", "pod", "MODE=b")
        await expect_page(attic, "pod", "mode b")
        assert (await attic.run_colla("env", "ls", "pod")).output == "MODE\tb\tcommand\tweb\n"
        assert "pod is unchanged" in (await attic.run_colla("deploy", compose, env=variables)).output
        port = await open_gateway(attic)
        variables["COLLA_DEPLOY_KEY"] = await create_key(attic, "pod", port)
        compose.write_text(compose.read_text().replace("mode ", "keyed "))
        await RealNode(tmp_path, "ci").run_colla("deploy", compose, env=variables)
        await expect_page(attic, "pod", "keyed b")
    for name in ("busybox", "pod"):
        await attic.run_colla("rm", name, "--yes")
    await eventually(
        lambda: str(tmp_path) not in Path("/proc/mounts").read_text(), "the containers are removed"
    )


async def open_gateway(node: RealNode) -> int:
    """Let the node contribute a gateway on a free loopback port, and return the port."""
    port = pick_port()
    await node.run_colla("node", "contribute", "--gateway", f"127.0.0.1:{port}")
    return port


async def create_key(node: RealNode, service: str, port: int) -> str:
    created = await node.run_colla("deploy-key", "create", service, "--gateway", f"http://127.0.0.1:{port}")
    return created.stdout.splitlines()[-1]


async def upload_in_dashboard(node: RealNode, directory: Path) -> None:
    """Replace the service that is named like `directory` with its files, as the dashboard's page does."""
    port = (await node.ask(lambda client: client.get_node())).gateway.rpartition(":")[2]
    url = f"http://localhost:{port}/api/uploads/0123abcd"
    headers = {"X-Colla-Dashboard": "1"}
    async with aiohttp.ClientSession(headers=headers, raise_for_status=True) as session:
        for file in await asyncio.to_thread(
            lambda: [path for path in directory.rglob("*") if path.is_file()]
        ):
            await session.put(f"{url}/{file.relative_to(directory.parent)}", data=file.read_bytes())
        await session.post(url, json={"name": directory.name, "replace": True})


async def run_app_command(node: RealNode, recipe: Path, *words: str) -> int:
    """Run `colla app` with `recipe` as the only starter app, and return its exit code."""
    program = (
        "import pathlib; from colla.cli import main; from colla.project import starter_apps; "
        f"starter_apps.RECIPES_DIRECTORY = pathlib.Path({str(recipe.parent)!r}); main()"
    )
    command = [sys.executable, "-c", program, "app", *words, "--home", str(node.home)]
    return (await asyncio.to_thread(subprocess.run, command, stdin=subprocess.DEVNULL)).returncode


@pytest.mark.parametrize("volume", ['volume.paths = ["/data"]', ""], ids=["stateful", "stateless"])
@pytest.mark.parametrize("path", ["cli", "no-wait", "dashboard", "key", "app"])
async def test_crashing_update_is_restored_on_every_deploy_path(
    tmp_path: Path, nodes: list[RealNode], path: str, volume: str
) -> None:
    attic = nodes[0]
    attic.create_group("club", "hashing", everything(("process",)))
    await attic.up()
    (tmp_path / "recipes").mkdir()
    app = write_app(tmp_path / "recipes" / "shop", "one", settings=volume)
    about = 'slogan = ""\ndocumentation = ""\ncategory = ""\ntags = []\nrequirements = []\nusage = ""\n'
    (app / "app.toml").write_text(f"{about}revision = 1")
    if path == "app":
        assert await run_app_command(attic, app, "install", "shop") == 0
    else:
        await attic.run_colla("deploy", app)
    before = await attic.ask(lambda client: client.get_service("shop"))

    (app / "app.py").write_text("import gone")
    (app / "app.toml").write_text(f"{about}revision = 2")
    if path == "cli":
        assert "is serving on attic" in (await attic.run_colla("deploy", app, code=1)).output
    elif path == "no-wait":
        await attic.run_colla("deploy", app, "--no-wait")
    elif path == "dashboard":
        await upload_in_dashboard(attic, app)
    elif path == "key":
        key = await create_key(attic, "shop", await open_gateway(attic))
        output = (
            await RealNode(tmp_path, "ci").run_colla("deploy", app, code=1, env={"COLLA_DEPLOY_KEY": key})
        ).output
        assert "No module named 'gone'" in output or "exited with code 1" in output
    else:
        assert await run_app_command(attic, app, "upgrade", "--yes") == 1

    async def is_restored() -> bool:
        return (await attic.ask(lambda client: client.get_service("shop"))).object == before.object

    await eventually(is_restored, "the previous version is in effect")
    await expect_page(attic, "shop", "one file 1")
    assert "already in effect" in (await attic.run_colla("rollback", "shop", code=1)).output


async def test_the_dashboard_moves_data_in_and_a_key_leaves_it_alone(
    tmp_path: Path, nodes: list[RealNode]
) -> None:
    attic = nodes[0]
    attic.create_group("club", "hashing", everything(("process",)))
    await attic.up()
    code = "{open('notes/a').read()}"
    settings = 'volume.paths = ["notes"]'
    app = write_app(tmp_path / "shop", code, settings=settings)
    (app / "notes").mkdir()
    (app / "notes/a").write_text("moved")
    await upload_in_dashboard(attic, app)
    await expect_page(attic, "shop", "moved file 1")

    key = await create_key(attic, "shop", await open_gateway(attic))
    (app / "notes/a").write_text("stale")
    await RealNode(tmp_path, "ci").run_colla(
        "deploy", write_app(app, f"{code} two", "", settings), env={"COLLA_DEPLOY_KEY": key}
    )
    await expect_page(attic, "shop", "moved two file 1")
    (app / "more").mkdir()
    (app / "more/a").write_text("new")
    write_app(app, code, settings='volume.paths = ["notes", "more"]')
    assert (
        "cannot give"
        in (
            await RealNode(tmp_path, "ci").run_colla("deploy", app, code=1, env={"COLLA_DEPLOY_KEY": key})
        ).output
    )


@needs_internet
@pytest.mark.partition
@pytest.mark.nat
async def test_ci_job_deploys_over_https_while_the_owner_is_offline(tmp_path: Path) -> None:
    app = write_app(tmp_path / "shop", "one")
    with SmallInternet(tmp_path) as internet:
        contribution = msgspec.structs.replace(GATEWAY, environments=("process",))
        laptop, vps = (await internet.start_group(["laptop", "vps"], contribution=contribution)).values()
        internet.set_records(f"*.{DOMAIN}. A {internet.addresses['vps']}")
        for words in (
            ("domain", "add", DOMAIN, "--gateway", "vps", "--acme-directory", internet.acme_url),
            ("deploy", str(app), "--public", "--domain", f"shop.{DOMAIN}", "--replicas", "2"),
            ("env", "set", "shop", "MODE=live"),
            ("deploy-key", "create", "shop"),
        ):
            done = await laptop.run_colla(*words, code=None)
            assert done.returncode == 0, done.stdout + done.stderr
        key = done.stdout.strip()

        async def run_job(code: int = 0) -> str:
            runner = RealNode(tmp_path, "no-node", internet.prefixes["visitor"])
            runner.command_timeout_s = vps.command_timeout_s
            done = await runner.run_colla("deploy", app, code=code, env={"COLLA_DEPLOY_KEY": key})
            assert key not in done.stderr + done.stdout, vps.log_tail()
            return done.stderr

        async def shows(text: str) -> bool:
            return (await internet.fetch(f"https://shop.{DOMAIN}/")).stdout == text

        await eventually(lambda: shows("one live 1"), "the first version has its certificate")
        await laptop.stop()
        write_app(app, "two", release="true")
        (app / "large").write_bytes(os.urandom(5 << 20))
        await run_job()
        assert await shows("two live 1")
        assert "shop is unchanged" in await run_job()
        write_app(app, "three", release="false")
        assert "The previous version stays in effect. It is serving." in await run_job(1)
        write_app(app, "four", settings='uses = ["network:internet"]')
        assert "access to network:internet" in await run_job(1)
        assert await shows("two live 1")

        await laptop.up()
        await eventually(lambda: sees_nodes(laptop, 2), "the owner's node is back")
        await eventually(lambda: _has_replicas(laptop, 2), "it has caught up")
        await laptop.run_colla("deploy-key", "revoke", "shop", "ci")
        write_app(app, "five")
        assert "it was revoked" in await run_job(1)
        assert await shows("two live 1")


async def _has_replicas(node: RealNode, count: int) -> bool:
    service = await node.ask(lambda client: client.get_service("shop"))
    return bool(service.specification.release_command) and len(service.locations) == count


@needs_browser
async def test_key_from_the_dashboard_updates_another_node_and_uploads_are_checked(
    tmp_path: Path, nodes: list[RealNode]
) -> None:
    attic, barn = nodes
    attic.create_group("club", "hashing", everything())
    await attic.up()
    invite = await attic.ask(lambda client: client.create_invite(InviteRequest()))
    barn.prepare_to_join(invite.join_token, everything(), "anna")
    await barn.up()
    await eventually(lambda: sees_nodes(attic, 2), "barn has joined")
    (site := tmp_path / "site").mkdir()
    (site / "index.html").write_text("one")
    await deploy(attic, site, "blog", 2)
    url = f"http://127.0.0.1:{await open_gateway(attic)}"

    async def send(method: str, path: str, key: str, size_bytes: int = 0) -> str:
        headers = (
            {"Authorization": build_authorization(parse_credential(key), int(time.time() * 1000))}
            if key
            else {}
        )
        async with (
            aiohttp.ClientSession() as session,
            session.request(
                method, url + DEPLOY_PATH + path, data=bytes(size_bytes), headers=headers
            ) as response,
        ):
            return (await response.json())["code"]

    async with open_dashboard(attic, "service/blog/deploy-keys") as browser:
        await browser.fill({"Name of the new key": "github"})
        await browser.button("Create key").click()
        key = await browser.tab.locator(".copyable code").inner_text()
        (site / "index.html").write_text("two")
        await RealNode(tmp_path, "ci").run_colla(
            "deploy", site, "--gateway", url, env={"COLLA_DEPLOY_KEY": key}
        )
        await browser.wait_for_text("deployed the current version")
        await browser.check_accessibility("deploy-keys")
        refusals = [("PUT", "chunk", "", 9), ("PUT", "chunk", key, 9), ("POST", "deployment", key, 50_000)]
        assert [await send(*refusal) for refusal in refusals] == [
            "bad_deploy_key",
            "unexpected_chunk",
            "too_large",
        ]
        await browser.confirm("Revoke github")
        await browser.wait_for_text("revoked")
    assert await send("GET", "state", key) == "bad_deploy_key"
    await eventually(lambda: _runs_on(attic, "barn"), "barn runs the new version")
    await attic.stop()
    await expect_page(barn, "blog", "two")


async def _runs_on(node: RealNode, name: str) -> bool:
    why = await node.ask(lambda client: client.explain_placement("blog"))
    return why.serving_versions == (2, 2) and any(placement.node == name for placement in why.nodes)


async def test_uploads_stay_within_the_disk_space_that_the_gateway_contributes(
    tmp_path: Path, nodes: list[RealNode]
) -> None:
    attic = nodes[0]
    attic.create_group("club", "hashing", msgspec.structs.replace(everything(), disk_bytes=8 << 20))
    await attic.up()
    (site := tmp_path / "site").mkdir()
    (site / "index.html").write_text("one")
    await deploy(attic, site, "blog", 1)
    key = await create_key(attic, "blog", await open_gateway(attic))
    for size_bytes, code in ((5 << 20, 0), (5 << 20, 1), (9 << 20, 1)):
        (site / "large").write_bytes(os.urandom(size_bytes))
        output = (
            await RealNode(tmp_path, "ci").run_colla(
                "deploy", site, "--no-wait", code=code, env={"COLLA_DEPLOY_KEY": key}
            )
        ).output
        assert ("contributes" in output) == bool(code)
    stored = [path for path in attic.home.rglob("objects/chunks/*/*") if path.is_file()]
    assert 5 << 20 < sum(path.stat().st_size for path in stored) < 8 << 20
