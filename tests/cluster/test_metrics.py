"""A real Prometheus scrapes a group, and the group's incidents and usage are the same from every node."""

import asyncio
import json
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import aiohttp
import psutil
import pytest
from support.cluster.real_nodes import (
    RealNode,
    deploy,
    everything,
    fetch_front_page,
    get_replica_locations,
    make_group,
    sees_nodes,
)
from support.dashboard.dashboard_browser import needs_browser, open_dashboard
from support.free_ports import pick_port
from support.sandboxes import needs_bubblewrap
from support.waiting import eventually

from colla.api.monitoring import IncidentInfo

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.nightly,
    needs_bubblewrap,
]

APP = """
import http.server, os, sys
if os.path.exists("broken"):
    sys.exit("the database is missing")
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_POST(self):
        os._exit(3)
    def do_GET(self):
        sum(range(200_000))
        self.send_response(500 if self.path == "/error" else 200)
        self.send_header("Content-Length", "2"); self.end_headers(); self.wfile.write(b"ok")
    def log_message(self, *arguments):
        pass
http.server.ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""


@pytest.fixture
async def group(tmp_path: Path) -> AsyncIterator[list[RealNode]]:
    nodes = await make_group(tmp_path, "hashing", 3, ("process",))
    try:
        await deploy_app(nodes[0], tmp_path, "app")
        for node in nodes:
            await eventually(lambda node=node: fetch_front_page(node, "app"), "the app responds")
        yield nodes
    finally:
        for node in nodes:
            node.cut_power()


async def deploy_app(node: RealNode, base: Path, name: str, *files: str) -> None:
    (base / name).mkdir()
    for file in ("app.py", *files):
        (base / name / file).write_text(APP)
    await deploy(node, base / name, name, 1, environment="process", command=("python3", "app.py"))


TERMINAL = {"TTY_COMPATIBLE": "1", "NO_COLOR": "1", "COLUMNS": "110"}


async def get(url: str, **headers: str) -> tuple[int, str]:
    async with aiohttp.ClientSession() as session, session.get(url, headers=headers) as response:
        return response.status, await response.text()


async def get_gateway(node: RealNode) -> str:
    return "http://" + (await node.ask(lambda client: client.get_node())).gateway


@contextmanager
def run_prometheus(directory: Path, scrape_configs: list[str]) -> Iterator[str]:
    """Run Prometheus with the configurations that `colla metrics --enable` printed, and yield its URL."""
    jobs = "".join(config.removeprefix("scrape_configs:\n") for config in scrape_configs)
    (directory / "prometheus.yml").write_text(f"global:\n  scrape_interval: 3s\nscrape_configs:\n{jobs}")
    address = f"127.0.0.1:{pick_port()}"
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]
    with (directory / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(["prometheus", *options], cwd=directory, stdout=log, stderr=log)
    try:
        yield f"http://{address}"
    finally:
        process.kill()
        process.wait()


async def expect(prometheus: str, expression: str) -> None:
    """Wait until a PromQL expression has a result."""

    async def query() -> Any:
        try:
            async with (
                aiohttp.ClientSession() as session,
                session.get(f"{prometheus}/api/v1/query", params={"query": expression}) as response,
            ):
                return response.status == 200 and (await response.json())["data"]["result"]
        except aiohttp.ClientConnectionError:
            return None  # Prometheus is still starting.

    await eventually(query, expression, 90)


@pytest.mark.skipif(shutil.which("prometheus") is None, reason="Prometheus is not installed")
async def test_prometheus_scrapes_a_group(group: list[RealNode], tmp_path: Path) -> None:
    configs = [
        (await node.run_colla("metrics", "--enable", "--listen", "127.0.0.1:0")).stdout for node in group
    ]
    endpoint = await group[1].ask(lambda client: client.get_metrics_endpoint())
    gateway = await get_gateway(group[1])
    url = f"http://{endpoint.listen}/metrics"
    assert (await get(url))[0] == 401
    assert (await get(endpoint.local_url, Origin="http://evil.example"))[0] == 403
    # One connection takes the fast path from its second request on.
    async with aiohttp.ClientSession(headers={"Host": "app.localhost"}) as session:
        for path in ["/error"] * 7 + [f"/page{number}" for number in range(30)]:
            async with session.get(gateway + path) as response:
                await response.read()
    assert (await get(gateway, Host="unknown.localhost"))[0] == 404

    with run_prometheus(tmp_path, configs) as prometheus:
        for expression in (
            "sum(up) == 3",
            "sum(colla_peer_online) == 9",
            'sum(colla_service_ready_replicas{service="app"}) == 3',
            'sum(colla_gateway_requests_total{service="app",code="5xx"}) >= 7',
            'max(colla_gateway_requests_total{service="app",code="2xx"}) == 31',
            "count(colla_gateway_requests_total) == 15",
            'count(colla_replica_memory_bytes{service="app"} > 1e6) == 1',
            'colla_replica_cpu_seconds_total{service="app"} > 0',
        ):
            await expect(prometheus, expression)
        for node in group:
            status, text = await get(f"{await get_gateway(node)}/metrics")
            command = ["promtool", "check", "metrics"]
            checked = await asyncio.to_thread(
                subprocess.run, command, input=text, capture_output=True, text=True
            )
            assert (status, checked.returncode, checked.stdout + checked.stderr) == (200, 0, "")

        group[1].cut_power()
        await expect(prometheus, 'sum(up) == 2 and sum(colla_peer_online{peer="home2"}) == 0')
        await group[1].up()
        await expect(prometheus, "sum(up) == 3")

    old = {"Authorization": f"Bearer {endpoint.token}"}
    assert (await get(url, **old))[0] == 200
    await group[1].run_colla("metrics", "--enable", "--rotate")
    assert (await get(url, **old))[0] == 401
    await group[1].run_colla("metrics", "--disable")
    with pytest.raises(aiohttp.ClientConnectionError):
        await get(url)


async def list_incidents(node: RealNode, name: str = "app") -> tuple[IncidentInfo, ...]:
    return (await node.ask(lambda client: client.get_uptime(name))).incidents


async def wait_for_incident(node: RealNode, name: str, count: int, status: str) -> IncidentInfo:
    async def find() -> IncidentInfo | None:
        found = await list_incidents(node, name)
        return found[0] if len(found) == count and found[0].status == status else None

    return await eventually(find, f"incident {count} of {name} is {status}")


async def check_usage(group: list[RealNode]) -> None:
    (runner,) = await get_replica_locations(group[0], "app")

    async def is_measured() -> bool:
        await fetch_front_page(group[2], "app")
        report = await group[0].ask(lambda client: client.get_usage("app"))
        parts = {usage.name: usage.current for usage in report.services[0].nodes}
        return bool(len(parts) == 3 and parts[runner].cpu_cores and parts["home3"].requests_per_s)

    await eventually(is_measured, "CPU and requests are measured")
    report = json.loads((await group[0].run_colla("stats", "--json")).stdout)
    assert [node["usage"]["name"] for node in report["nodes"]] == ["home1", "home2", "home3"]
    assert report["nodes"][0]["memory_bytes"] == psutil.virtual_memory().total
    usage = report["services"][0]["usage"]
    assert usage["current"]["memory_bytes"] > 1e6 and usage["current"]["disk_bytes"] >= len(APP)
    assert len(usage["history"]) == 120 and usage["history"][0]["memory_bytes"] is None
    assert "MEMORY    ···" in (await group[0].run_colla("stats", "app", env=TERMINAL)).stdout
    assert "home2" in (await group[0].run_colla("stats", env=TERMINAL)).stdout
    (other,) = (await group[1].ask(lambda client: client.get_usage("app"))).services
    assert other.is_partial and [usage.name for usage in other.nodes] == ["home2"]


async def test_incidents_and_usage_of_a_group(group: list[RealNode], tmp_path: Path) -> None:
    await check_usage(group)
    assert await list_incidents(group[1]) == ()

    await deploy_app(group[0], tmp_path, "loop", "broken")
    cause = (await wait_for_incident(group[2], "loop", 1, "ongoing")).cause
    assert "exited with code 1" in cause and "the database is missing" not in cause

    async def page_gives_the_reason() -> bool:
        _, page = await get(await get_gateway(group[1]), Host="loop.localhost")
        assert "the database is missing" not in page
        return "exited with code 1" in page

    await eventually(page_gives_the_reason, "the gateway's page gives the reason")

    async def event_gives_the_reason() -> bool:
        return "replicas are missing: it failed on" in (await group[0].run_colla("events")).stdout

    await eventually(event_gives_the_reason, "the group's events give the reason")
    await group[0].ask(lambda client: client.deactivate("loop"))
    await wait_for_incident(group[1], "loop", 1, "deactivated")

    (runner,) = await get_replica_locations(group[0], "app")
    victim = next(node for node in group if node.name == runner)
    others = [node for node in group if node is not victim]
    victim.cut_power()
    incident = await wait_for_incident(others[0], "app", 1, "resolved")
    assert incident.cause.startswith((f"{runner} went offline", f"{runner} stopped responding"))
    assert await list_incidents(others[1]) == (incident,)
    assert "down" in (await others[0].run_colla("stats", "app", "--incidents", env=TERMINAL)).stdout

    # The node that was off fetches the incident by itself, and keeps it when it is the only one left.
    await victim.up()
    await eventually(lambda: sees_nodes(victim, 3), "the node is back")
    stored = victim.directory / "monitoring" / "availability"
    await eventually(
        lambda: any(incident.cause.encode() in path.read_bytes() for path in stored.glob("[0-9a-f]" * 32)),
        "the incident is on its disk",
    )
    for node in group:
        node.cut_power()
    await victim.up()
    assert (await list_incidents(victim))[-1] == incident


@needs_browser
async def test_dashboard_shows_uptime_and_usage(tmp_path: Path) -> None:
    attic = RealNode(tmp_path, "attic")
    attic.create_group("book-club", "hashing", everything(("process",)))
    try:
        await attic.up()
        await deploy_app(attic, tmp_path, "app")
        await eventually(lambda: fetch_front_page(attic, "app"), "the app responds")
        async with open_dashboard(attic, "service/app/uptime") as browser:
            await browser.wait_for_text("There was no incident.")
            await browser.wait_for_text("Up for 100%")
            # A POST is not retried, so the app crashes only once.
            async with aiohttp.ClientSession(headers={"Host": "app.localhost"}) as session:
                assert (await session.post(f"{await get_gateway(attic)}/crash")).status == 502
            # The service's state shows the same sentence, before the incident is recorded.
            incidents = browser.tab.locator(".incidents")
            await incidents.get_by_text("It failed on attic: It exited with code 3").wait_for()
            await browser.tab.get_by_role("slider", name="Day").press("Home")
            await browser.tab.get_by_text(re.compile(r": (1 day|2\d hours) unknown")).wait_for()
            assert await browser.tab.locator(".uptime-bar .day-unknown").count() >= 88
            assert await browser.tab.locator(".uptime-bar .day-down").count() >= 1
            await browser.check_accessibility("uptime")

            await browser.tab.get_by_role("img", name="Memory: Peak").wait_for()
            memory = browser.tab.locator("figure", has_text="Memory")
            assert (await memory.locator(".value-axis small").all_inner_texts())[0].endswith("MiB")
            assert await memory.locator(".time-axis small").count() >= 4
            await browser.tab.get_by_label("Period").select_option("week")
            await browser.tab.locator('.graphs svg[viewBox="0 0 84 100"]').first.wait_for()
            await browser.open(attic, "settings/usage")
            await browser.tab.get_by_role("img", name="Disk: Peak").wait_for()
            await browser.check_accessibility("node-usage")
    finally:
        attic.cut_power()
