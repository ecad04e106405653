"""A small media library, unaware of replication: files in `files/`, and one SQLite row for each upload.

Tests and benchmarks deploy this file as it is, so it must not import colla.

- `PUT /direct/NAME` writes the body in place, `PUT /renamed/NAME` renames a temporary file of the volume into
  place, and `PUT /spooled/NAME` copies the body from an unlinked file in `/tmp`, as Django does.
- `PUT /append/NAME` appends the body to the file.
- `POST /` adds a note, and `GET /sentences` lists the notes, like the demo's wiki.
- `POST /shell` runs the body as a shell script in the volume.
- `GET /poll` and `GET /events` report the end of the next script, as a long poll and as an event stream.
  `GET /waiting` counts those requests.
- `GET /uploads` returns each row's name with its recorded SHA-256 and that of the file.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import sqlite3
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar


class MediaHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1
    lock = threading.Lock()
    database: sqlite3.Connection
    files: Path
    waiting: ClassVar[list[threading.Event]] = []

    def read_body(self) -> Iterator[bytes]:
        is_chunked = self.headers["Transfer-Encoding"] == "chunked"
        while left := int(self.rfile.readline(), 16) if is_chunked else int(self.headers["Content-Length"]):
            while left:
                if not (data := self.rfile.read(min(left, 1 << 16))):
                    raise ConnectionResetError("the body is incomplete")
                left -= len(data)
                yield data
            if not is_chunked:
                return
            self.rfile.readline()

    def do_PUT(self) -> None:
        _, how, name = self.path.split("/")
        digest = hashlib.sha256()
        path = self.files / name
        first = path.with_suffix(".part") if how == "renamed" else path
        with (
            tempfile.TemporaryFile()
            if how == "spooled"
            else first.open("ab" if how == "append" else "wb") as file
        ):
            for data in self.read_body():
                file.write(data)
                digest.update(data)
            if how == "spooled":
                file.seek(0)
                with path.open("wb") as target:
                    shutil.copyfileobj(file, target)
        if how == "renamed":
            first.rename(path)
        if how != "append":
            self.execute("INSERT INTO uploads VALUES (?, ?)", name, digest.hexdigest())
        self.respond("saved")

    def do_POST(self) -> None:
        text = b"".join(self.read_body()).decode()
        if self.path == "/shell":
            subprocess.run(["sh", "-ec", text], cwd=self.files.parent, check=True)
            while self.waiting:
                self.waiting.pop().set()
        else:
            self.execute("INSERT INTO sentences VALUES (?)", text)
        self.respond("saved")

    def do_GET(self) -> None:
        if self.path == "/sentences":
            self.respond("\n".join(row[0] for row in self.execute("SELECT text FROM sentences")))
        elif self.path == "/uploads":
            rows = self.execute("SELECT name, digest FROM uploads")
            self.respond(json.dumps({name: [digest, hash_file(self.files / name)] for name, digest in rows}))
        elif self.path == "/poll":
            self.wait_for_script()
            self.respond("stored")
        elif self.path == "/events":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
            self.wfile.flush()
            self.wait_for_script()
            self.wfile.write(b"data: stored\n\n")
            self.close_connection = True
        elif self.path == "/waiting":
            self.respond(str(len(self.waiting)))
        else:
            self.respond("library")

    def wait_for_script(self) -> None:
        self.waiting.append(done := threading.Event())
        done.wait()

    def execute(self, statement: str, *values: str) -> list[tuple[str, ...]]:
        with self.lock, self.database:
            return self.database.execute(statement, values).fetchall()

    def respond(self, text: str) -> None:
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())


def hash_file(path: Path) -> str:
    if not path.exists():
        return "missing"
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


if __name__ == "__main__":
    directory = Path(os.environ["COLLA_DATA"])
    MediaHandler.files = directory / "files"
    MediaHandler.files.mkdir(exist_ok=True)
    MediaHandler.database = sqlite3.connect(directory / "library.db", check_same_thread=False)
    MediaHandler.database.executescript(
        "PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS sentences (text);"
        "CREATE TABLE IF NOT EXISTS uploads (name, digest)"
    )
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), MediaHandler).serve_forever()
