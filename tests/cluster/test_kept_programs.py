"""Unmodified third-party apps are deployed with one command, and lose their primary twice during writes."""

from __future__ import annotations

import asyncio
import itertools
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from computers import Computer
from notes import Answer, Town, power_fails, town_of
from patience import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.nightly, pytest.mark.timeout(900)]

POSTGRESQL = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
EVENT = "BEGIN:VCALENDAR\nVERSION:2.0\nBEGIN:VEVENT\nUID:{0}\nDTSTART:20270101T100000Z\nSUMMARY:{0}\nEND:VEVENT\nEND:VCALENDAR\n"
BESIDE_POSTGRESQL = """
set -e
export PATH="$PATH:{programs}" PGDATA="$COLLA_DATA/pg"
[ -d "$PGDATA" ] || initdb --username app
rm -f "$PGDATA/postmaster.pid"
pg_ctl start -o "-k /tmp"
exec python3 app.py
"""
USES_POSTGRESQL = """
import os, pg8000.native, wsgiref.simple_server
database = pg8000.native.Connection("app", host="127.0.0.1", database="postgres")
database.run("CREATE TABLE IF NOT EXISTS notes (note text)")
def app(request, respond):
    if request["REQUEST_METHOD"] == "POST":
        database.run("INSERT INTO notes VALUES (:note)", note=request["PATH_INFO"])
    respond("200 OK", [])
    return [str(database.run("SELECT * FROM notes")).encode()]
wsgiref.simple_server.make_server("127.0.0.1", int(os.environ["PORT"]), app).serve_forever()
"""


def needs(program: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(not shutil.which(program), reason=f"{program} is not installed")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "wiki").mkdir()
    return tmp_path / "wiki"


async def run(folder: Path, *command: str | Path) -> None:
    await asyncio.to_thread(subprocess.run, command, cwd=folder, check=True, stdin=subprocess.DEVNULL)


@asynccontextmanager
async def deployed(folder: Path, *words: str) -> AsyncIterator[Town]:
    async with town_of(folder.parent, 3) as town:
        await run(
            folder,
            sys.executable,
            "-m",
            "colla",
            "deploy",
            ".",
            *words,
            "--timeout",
            "600",
            "--home",
            town.living[0].home,
        )
        yield town


async def survives(
    town: Town,
    write: Callable[[Computer, str], Awaitable[Answer | None]],
    good: int,
    listed: str,
    **more: object,
) -> None:
    """Destroy the primary twice during writes, and check that the page `listed` has every confirmed note.

    `write` confirms a note with the status `good`. It returns None if it cannot tell whether the note was saved.
    """
    confirmed, numbers = [], itertools.count(1000)

    async def written(at: Computer, enough: float) -> bool:
        note = f"note{next(numbers)}"
        answer = await write(at, note)
        if answer is not None and answer.status == good:
            confirmed.append(note)
        elif answer is not None:
            assert answer.status in (502, 503, 504), answer
        return len(confirmed) >= enough

    for _ in range(2):
        writer = await town.writer(3)
        at, enough = town.beside(writer)[0], len(confirmed) + 15
        await eventually(lambda at=at, enough=enough: written(at, enough), "notes are confirmed")
        death = asyncio.create_task(power_fails(writer, burnt=writer))
        while not death.done():
            await written(at, 0)
        await death
        there = (await town.got(at, listed, **more)).text
        assert not [note for note in confirmed if note not in there]
        await writer.up()
    await eventually(lambda: written(at, len(confirmed) + 1), "writing goes on")
    print(f"{len(confirmed)} confirmed, captured by {(await town.data(at, bool)).capture}")


async def test_djangos_admin_with_sqlite(folder: Path) -> None:
    script = f"""{sys.executable} -m venv .venv; . .venv/bin/activate; pip install -q django
        django-admin startproject club .; python manage.py migrate -v 0
        DJANGO_SUPERUSER_PASSWORD=secret python manage.py createsuperuser --no-input --username anna --email a@example.org"""
    await run(folder, "sh", "-ec", script)
    async with deployed(folder, "--volume", ".") as town:
        headers = {"Cookie": f"csrftoken={'a' * 32}", "X-CSRFToken": "a" * 32}
        entered = await town.ask(
            town.living[0],
            "POST",
            "/admin/login/",
            headers=headers,
            data={"username": "anna", "password": "secret"},
        )
        headers["Cookie"] += "; " + re.findall(r"sessionid=\w+", str(entered.headers))[0]
        await survives(
            town,
            lambda at, note: town.ask(
                at, "POST", "/admin/auth/group/add/", headers=headers, data={"name": note}
            ),
            302,
            "/admin/auth/group/?all=",
            headers=headers,
        )


async def test_radicale_with_its_own_storage(folder: Path) -> None:
    (folder / "requirements.txt").write_text("radicale\n")
    command = "python3 -m radicale --auth-type none --storage-filesystem-folder /data"
    async with deployed(folder, "--command", command, "--volume", "/data") as town:
        anna = {"Authorization": "Basic YW5uYTp4"}
        assert (await town.ask(town.living[0], "MKCALENDAR", "/anna/club/", headers=anna)).status == 201
        await survives(
            town,
            lambda at, note: town.ask(
                at, "PUT", f"/anna/club/{note}.ics", headers=anna, data=EVENT.format(note)
            ),
            201,
            "/anna/club/",
            headers=anna,
        )


@needs("fossil")
async def test_fossils_wiki(folder: Path) -> None:
    script = """export USER=anna FOSSIL_HOME=..; cp "$(command -v fossil)" .
        fossil init club.fossil"""
    await run(folder, "sh", "-ec", script)
    async with deployed(
        folder, "--command", "./fossil server --nojail --localauth club.fossil", "--volume", "."
    ) as town:

        def save(at: Computer, note: str) -> Awaitable[Answer]:
            page = {"page": note, "content": note, "mimetype": "text/plain", "isnew": "1"}
            return town.ask(
                at, "POST", "/wikiajax/save", headers={"Referer": "http://wiki.localhost/wikiedit"}, data=page
            )

        await survives(town, save, 200, "/wcontent")


@needs("npm")
async def test_tiddlywiki(folder: Path) -> None:
    await run(
        folder, "sh", "-ec", "npm install --silent --prefix . tiddlywiki; npx tiddlywiki pages --init server"
    )
    # TiddlyWiki responds before it writes a note to disk, so its response promises nothing. It serves the
    # directory `files` straight from disk, and this link lets the test see when a note has been written.
    (folder / "pages/tiddlers").mkdir(exist_ok=True)
    (folder / "pages/tiddlers/first.tid").write_text("title: first\n\nfirst")
    (folder / "pages/files").symlink_to("tiddlers")
    async with deployed(folder, "--command", "tiddlywiki pages --listen", "--volume", "pages") as town:

        async def save(at: Computer, note: str) -> Answer | None:
            path, headers = f"/recipes/default/tiddlers/{note}", {"X-Requested-With": "TiddlyWiki"}
            put = await town.ask(at, "PUT", path, headers=headers, json={"title": note, "text": note})
            if put.status != 204:
                return put
            # The attempts are bounded because the file never appears if the primary died before writing it.
            for _ in range(20):
                file = await town.ask(at, "GET", f"/files/{note}.tid")
                if file.status not in (200, 404) or (file.status == 200 and note in file.text):
                    return file
            return None

        await survives(town, save, 200, "/recipes/default/tiddlers.json")


@needs("npm")
async def test_node_red(folder: Path) -> None:
    await run(folder, "npm", "install", "--silent", "--prefix", ".", "node-red")
    async with deployed(folder, "--volume", "~") as town:
        await survives(
            town,
            lambda at, note: town.ask(at, "POST", "/flow", json={"label": note, "nodes": []}),
            200,
            "/flows",
        )


@pytest.mark.extended
@pytest.mark.skipif(not POSTGRESQL, reason="PostgreSQL is not installed")
async def test_postgresql_and_a_program_that_uses_it(folder: Path) -> None:
    (folder / "requirements.txt").write_text("pg8000\n")
    (folder / "start.sh").write_text(BESIDE_POSTGRESQL.format(programs=POSTGRESQL.parent))
    (folder / "app.py").write_text(USES_POSTGRESQL)
    async with deployed(folder, "--command", "sh start.sh", "--volume", "/data") as town:
        await survives(town, lambda at, note: town.ask(at, "POST", f"/{note}"), 200, "/")
