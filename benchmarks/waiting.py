"""What a user waits for: commands, the dashboard's pages and the starter apps, at two sizes of their input.

    python benchmarks/waiting.py [--rounds 3] [--only PART ...] [--quick]

Method. One real node is filled to the *usual* size, measured, filled to ten times that, and measured again.
At the usual size, a site or a volume has 1,000 files, the group has 3 sites, 100 objects and 10 messages, and
each starter app has 100 pages, events or files. A command counts from its start to its exit. A page of the
dashboard counts as its requests to the node, without the browser. The baseline of a command is the plain tool
for the same work, and that of a starter app is the same recipe as a plain process. Times are medians.

*Growth* compares the two sizes, and is marked above 10. *Ratio* compares with the baseline at the large size.
Each part is sorted by its ratio, and then by its growth. The last line names the commands that have no row.
"""

import argparse
import asyncio
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, redirect_stdout
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parent.parent))
sys.path.insert(0, str(Path(__file__).parent.parent / "tests"))

from support.cluster.real_nodes import RealNode, deploy
from support.programs.network_drive import connect_drive
from support.programs.recipe_process import run_recipe
from support.programs.wiki_client import WikiClient, connect_wiki, make_zip

from benchmarks.redeploy import SERVER, write_files
from benchmarks.starter_calendar import LISTING, MONTH, TimedCalendar
from benchmarks.wiki_pages import TEXT
from colla.cli.command_table import COMMANDS
from colla.model.contribution import full_contribution

PARTS = ("commands", "dashboard", "wiki", "calendar", "files")
SCALES = (1, 10)
CONTRIBUTION = full_contribution(64.0, 16 << 30, 64 << 30, ("static", "process"))
LISTINGS = (
    *("version", "status", "ls", "doctor", "df", "stats", "events", "node logs", "node ls", "member ls"),
    *("group ls", "group audit", "app ls", "app upgrade --check", "object ls", "object check", "message ls"),
    *("token ls", "backup ls", "backup hosted", "alert ls", "invite ls", "domain ls", "node environment ls"),
)
COMMAND_ROWS = (
    # A command and its baseline. They run in this order, in an empty directory beside `files` and `program`.
    ("deploy ../files --name site{n}", "cp -r ../files site"),
    ("restart site{n}", ""),
    ("scale site{n} 1", ""),
    ("stop site{n}", ""),
    ("start site{n}", ""),
    ("rm site{n} --yes", "rm -r site"),
    ("deploy ../program --name app{n} --command 'python3 server.py' --volume /data", ""),
    ("volume import app{n} ../files --to /data/files", "cp -r ../files data && sync -f data"),
    ("snapshot create app{n}@first", "cp -al data snapshot"),
    ("volume export app{n} export.tar", "tar -cf plain.tar data"),
    ("restore app{n}@first --yes", "tar -xf plain.tar && sync -f data"),
    ("env set app{n} MODE=live", ""),
    ("secret set app{n} KEY --generate", ""),
    ("rollback app{n} --yes", ""),
    ("service set app{n} --prefer attic", ""),
    ("volume set app{n} --size 2G", ""),
    ("job add app{n} list @yearly 'ls -R /data'", ""),
    ("job run app{n} list", ""),
    *((f"{words} ls app{{n}}", "") for words in ("env", "secret", "job")),
    ("job rm app{n} list", ""),
    ("token create phone{n} app{n}", ""),
    ("token renew phone{n}", ""),
    ("token revoke phone{n}", ""),
    ("exec app{n} -- ls -R /data", "ls -R data"),
    ("run app{n} -- ls -R /data", "ls -R data"),
    *((f"{words} app{{n}}", "") for words in ("why", "inspect", "logs", "volume inspect", "snapshot ls")),
    ("backup enable app{n} --to backups --yes", "restic -r plain init"),
    # Enabling starts a backup in the background, so this waits for that one, and then makes another.
    ("backup run app{n} --json", "restic -r plain backup data && restic -r plain backup data"),
    ("backup run app{n}", "restic -r plain backup data"),
    ("backup restore app{n} --name old{n}", "restic -r plain restore latest --target restored"),
    ("object put ../files album{n}", "cp -r ../files put && sync -f put"),
    ("object get album{n} got", "cp -r put got-plain"),
    ("object rm album{n} --yes", ""),
    ("message send --all hello", ""),
    *((words, "") for words in LISTINGS),
    ("backup disable app{n}", ""),
    ("snapshot rm app{n}@first --yes", ""),
    ("rm old{n} --purge --yes", ""),
    ("rm app{n} --purge --yes", "rm -r data"),
)
PAGE_ROWS = {
    # The API's routes that each page of the dashboard reads, with its tabs.
    "overview": "status health fault-tolerance",
    "service": "services/shown/why services/shown/uptime",
    "service: volume": "services/shown/volume snapshots backup-schedules",
    "service: settings": "services/shown/env services/shown/secrets services/shown/jobs",
    "service: versions": "services/shown/rollback",
    "members": "members invites tokens",
    "settings": "domains alerts environments messages objects stats",
    "snapshots": "snapshots",
    "recovery": "recovery",
}


async def send(app: WikiClient, method: str, path: str, body: str | bytes | None = None) -> None:
    async with app.session.request(method, path, data=body, headers={"Depth": "1"}) as response:
        assert response.ok, await response.text()
        await response.read()


async def add_pages(app: WikiClient, numbers: range) -> None:
    report = await app.import_zip(make_zip({f"Page {number}.md": TEXT for number in numbers}))
    assert f"Added {len(numbers)} page" in report, report


async def add_events(app: WikiClient, numbers: range) -> None:
    await TimedCalendar(app.session, "/").import_events("", numbers, timedelta(days=3))


async def add_files(app: WikiClient, numbers: range) -> None:
    for number in numbers:
        await send(app, "PUT", f"/file{number}.txt", TEXT)


type AppAction = Callable[[WikiClient, int], Awaitable[object]]
"""It receives the number of items that the app has."""

APP_FILLERS = {"wiki": add_pages, "calendar": add_events, "files": add_files}
APP_ROWS: dict[str, dict[str, AppAction]] = {
    "wiki": {
        "home page": lambda app, count: app.fetch("/"),
        "page": lambda app, count: app.fetch("/page-1/"),
        "search": lambda app, count: app.fetch("/_search/?q=tent"),
        "save": lambda app, count: app.edit("/page-2/", "Page 2", f"{TEXT}{time.time()}"),
        "export": lambda app, count: app.fetch("/_export/"),
    },
    "calendar": {
        "month": lambda app, count: app.fetch(f"/{MONTH.replace('2030', '2025')}"),
        "all entity tags": lambda app, count: send(app, "PROPFIND", "/group/calendar/", LISTING),
        "export": lambda app, count: app.fetch("/group/calendar/"),
    },
    "files": {
        "list": lambda app, count: send(app, "PROPFIND", "/"),
        "save a small file": lambda app, count: send(app, "PUT", "/file1.txt", str(time.time())),
        "upload": lambda app, count: send(app, "PUT", "/video.bin", os.urandom(count * 20_000)),
        "download": lambda app, count: app.fetch("/video.bin"),
        "delete": lambda app, count: send(app, "DELETE", "/video.bin"),
    },
}


class WaitingBenchmark:
    """Fills a node and times it. `unit` is the usual number of objects, and of an app's items."""

    def __init__(self, node: RealNode, base: Path, unit: int, rounds: int) -> None:
        self._node = node
        self._base = base
        self._unit = unit
        self._rounds = rounds
        self._scale = 0
        self._times_s: dict[tuple[str, str], dict[tuple[int, bool], list[float]]] = defaultdict(dict)
        """For each part and row, the samples by scale and by whether they are those of the baseline."""

    async def _time(self, part: str, row: str, work: Awaitable[object], is_baseline: bool = False) -> None:
        began_s = time.perf_counter()
        await work
        samples = self._times_s[part, row].setdefault((self._scale, is_baseline), [])
        samples.append(time.perf_counter() - began_s)

    async def grow(self, scale: int, parts: list[str], plain_urls: dict[str, str]) -> None:
        """Fill the node up to `scale`, and time the `parts`."""
        added = range(self._scale * self._unit, scale * self._unit)
        self._scale = scale
        if "commands" in parts or "dashboard" in parts:
            await self._fill_group(added)
        for name, plain_url in plain_urls.items():
            await self._time_app(name, plain_url, added)
        for number in range(self._rounds):
            if "commands" in parts:
                await self._time_commands(f"{scale}-{number}")
            if "dashboard" in parts:
                for page, routes in PAGE_ROWS.items():
                    await self._time("dashboard", page, self._read_routes(routes.split()))

    async def _fill_group(self, added: range) -> None:
        write_files(self._base / "files", 10 * added.stop)
        if not added.start:
            (program := self._base / "program").mkdir()
            (program / "server.py").write_text(SERVER)
            options = ("--name", "shown", "--command", "python3 server.py", "--volume", "/data")
            await self._node.run_colla("deploy", program, *options)
        async with self._node.client() as client:
            for number in added:
                write_files(self._base / "page", 1)
                await client.put_object(self._base / "page", f"pages/{number}")
                if not number % 10:
                    await client.send_message(f"Message {number}", to_all=True)
                if not number % 34:
                    await deploy(self._node, self._base / "page", f"page{number}", 1)

    async def _time_commands(self, tag: str) -> None:
        (directory := self._base / f"round{tag}").mkdir()
        variables = os.environ | {"RESTIC_PASSWORD": "plain", "RESTIC_CACHE_DIR": str(directory / "cache")}
        run_plain = partial(subprocess.run, shell=True, check=True, cwd=directory, env=variables)
        for command, baseline in COMMAND_ROWS:
            row = command.replace("{n}", "").replace("../", "")
            words = shlex.split(command.format(n=tag))
            # `doctor` fails for what it finds on this computer.
            running = self._node.run_colla(*words, cwd=directory, code=None if row == "doctor" else 0)
            await self._time("commands", row, running)
            if baseline:
                await self._time(
                    "commands", row, asyncio.to_thread(run_plain, f"({baseline}) >/dev/null"), True
                )

    async def _read_routes(self, routes: list[str]) -> None:
        async with self._node.client() as client:
            await asyncio.gather(*(client._call("GET", route, object) for route in routes))

    async def _time_app(self, name: str, plain_url: str, added: range) -> None:
        if not added.start:
            await self._node.run_colla("app", "install", name, "--yes")
        url = (await connect_drive(self._node, name)).url
        tenth = max(1, added.stop // 10)
        async with connect_wiki(url) as hosted, connect_wiki(plain_url) as plain:
            for app in (hosted, plain):
                await APP_FILLERS[name](app, added[:-tenth])
                await self._time(
                    name, "add the last tenth", APP_FILLERS[name](app, added[-tenth:]), app is plain
                )
            for _ in range(self._rounds):
                for row, action in APP_ROWS[name].items():
                    for app in (hosted, plain):
                        await self._time(name, row, action(app, added.stop), app is plain)

    def report(self) -> None:
        lines = []
        for (part, row), samples in self._times_s.items():
            usual_ms, large_ms = (1000 * median(samples[scale, False]) for scale in SCALES)
            plain_ms = 1000 * median(samples.get((SCALES[1], True), [0.0]))
            ratio = large_ms / plain_ms if plain_ms else 0.0
            growth = large_ms / usual_ms
            text = f"{part:10}{row[:40]:41}{usual_ms:9.0f}{large_ms:9.0f}{growth:7.1f}"
            text += "!" if growth > SCALES[1] else " "
            text += f"{plain_ms:9.0f}{ratio:8.1f}" if plain_ms else ""
            lines.append((PARTS.index(part), -ratio, -growth, text))
        print(f"{'':51}{'usual ms':>9}{'x10 ms':>9}{'growth':>7}{'plain ms':>10}{'ratio':>8}")
        print(*(line[-1] for line in sorted(lines)), sep="\n")
        timed = [f"{row} " for part, row in self._times_s if part == "commands"]
        untimed = [name for name in COMMANDS if not any(row.startswith(f"{name} ") for row in timed)]
        print("Not timed:", ", ".join(untimed) if timed else "the commands")


async def measure(base: Path, parts: list[str], plain_urls: dict[str, str], unit: int, rounds: int) -> None:
    node = RealNode(base, "attic")
    node.home_in_environment = True
    node.create_group("club", "hashing", CONTRIBUTION, public_relays=False)
    benchmark = WaitingBenchmark(node, base, unit, rounds)
    try:
        with redirect_stdout(sys.stderr):
            await node.up()
            for scale in SCALES:
                await benchmark.grow(scale, parts, plain_urls)
    finally:
        node.cut_power()
    benchmark.report()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--only", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help=", ".join(PARTS)
    )
    parser.add_argument("--quick", action="store_true", help="run one round with a twentieth of the sizes")
    options = parser.parse_args()
    os.environ.update(COLLA_PORT_MAPPING="off", COLLA_USUALLY_ON="yes", COLLA_AUTOSTART="off")
    unit, rounds = (5, 1) if options.quick else (100, options.rounds)
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        plain_urls = {}
        for name in filter(APP_ROWS.__contains__, options.only):
            (home := Path(directory, f"plain-{name}")).mkdir()
            plain_urls[name] = stack.enter_context(run_recipe(name, home)).url
        asyncio.run(measure(Path(directory), options.only, plain_urls, unit, rounds))


if __name__ == "__main__":
    main()
