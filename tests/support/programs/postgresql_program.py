"""The demo's wiki on an unmodified PostgreSQL, which is unaware of replication.

Tests and benchmarks deploy this file as it is, so it must not import colla. It starts the newest installed
PostgreSQL in `$COLLA_DATA/pg`. With the argument `database`, it runs only PostgreSQL, on `$PORT`. If
`$COLLA_USES_DATABASE` is set, it runs only the wiki, on that database.

- `POST /` adds a note and adds 1 to the balance of a random account, in one transaction. The sum of all
  balances therefore equals the number of notes, if there were accounts from the start.
- `GET /sentences` lists the notes.
- `POST /sql` runs the body as SQL, and returns the first column of each row.
"""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import sys
import tempfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar
from urllib.parse import urlsplit

POSTGRESQL = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
PROTOCOL_VERSION = 3 << 16
SETTINGS = "checkpoint_timeout = 30s\nmax_wal_size = 128MB\n"
"""With the shortest interval, a database under load is nearly always in a checkpoint."""
SCHEMA = """
CREATE TABLE IF NOT EXISTS sentences (text text);
CREATE TABLE IF NOT EXISTS accounts (id serial PRIMARY KEY, balance int DEFAULT 0, filler char(84) DEFAULT '')
"""
ADD_NOTE = """
UPDATE accounts SET balance = balance + 1 WHERE id = (SELECT ceil(random() * max(id))::int FROM accounts);
INSERT INTO sentences VALUES ('{}')
"""


class PostgresqlConnection:
    """A connection that speaks PostgreSQL's simple query protocol, so that the program needs no package."""

    def __init__(self) -> None:
        if url := os.environ.get("COLLA_USES_DATABASE"):
            self._socket = socket.create_connection((urlsplit(url).hostname, urlsplit(url).port))
        else:
            self._socket = socket.socket(socket.AF_UNIX)
            self._socket.connect(f"{tempfile.gettempdir()}/.s.PGSQL.5432")
        self._reader = self._socket.makefile("rb")
        self._exchange(b"", struct.pack("!i", PROTOCOL_VERSION) + b"user\0app\0database\0postgres\0\0")

    def execute(self, statements: str) -> list[str]:
        """Run the statements as one transaction, and return the first column of each row."""
        return self._exchange(b"Q", statements.encode() + b"\0")

    def _exchange(self, kind: bytes, body: bytes) -> list[str]:
        self._socket.sendall(kind + struct.pack("!i", 4 + len(body)) + body)
        rows = []
        while kind != b"Z":  # ReadyForQuery
            kind, length = struct.unpack("!ci", self._reader.read(5))
            body = self._reader.read(length - 4)
            if kind == b"E":  # ErrorResponse
                raise RuntimeError(body.replace(b"\0", b" ").decode())
            if kind == b"D":  # DataRow
                rows.append(body[6 : 6 + struct.unpack_from("!i", body, 2)[0]].decode())
        return rows


class PostgresqlWikiHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1
    pool: ClassVar[list[PostgresqlConnection]] = []
    """The idle connections. A gateway may connect anew for a request, which must not start a backend."""

    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.respond(text if self.path == "/sql" else ADD_NOTE.format(text.replace("'", "''")))

    def do_GET(self) -> None:
        self.respond("SELECT text FROM sentences" if self.path == "/sentences" else "SELECT 'wiki'")

    def respond(self, statements: str) -> None:
        try:
            database = self.pool.pop()
        except IndexError:
            database = PostgresqlConnection()
        body = "\n".join(database.execute(statements)).encode()
        self.pool.append(database)
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def prepare_database(programs: Path) -> Path:
    """Create the database at the first start, and return its directory."""
    directory = Path(os.environ["COLLA_DATA"], "pg")
    if not directory.exists():
        # The rename keeps a failover from finding half of a database.
        new = Path(tempfile.mkdtemp(dir=directory.parent))
        subprocess.run([programs / "initdb", "--username", "app", "--data-checksums", new], check=True)
        with (new / "postgresql.conf").open("a") as file:
            file.write(SETTINGS)
        command = [programs / "postgres", "--single", "-j", "-D", new, "postgres"]
        subprocess.run(command, input=SCHEMA.encode(), check=True)
        new.rename(directory)
    # After a failover, the file names a process of another node, whose number may be in use here.
    (directory / "postmaster.pid").unlink(missing_ok=True)
    return directory


def main() -> None:
    assert POSTGRESQL is not None, "PostgreSQL is not installed"
    port = os.environ["PORT"]
    sockets = tempfile.gettempdir()
    if "COLLA_USES_DATABASE" not in os.environ:
        directory = prepare_database(POSTGRESQL.parent)
        if sys.argv[1:] == ["database"]:
            os.execv(POSTGRESQL, [POSTGRESQL, "-D", directory, "-k", sockets, "-h", "127.0.0.1", "-p", port])
        options = f"-k {sockets} -c listen_addresses="
        subprocess.run([POSTGRESQL.with_name("pg_ctl"), "start", "-D", directory, "-o", options], check=True)
    ThreadingHTTPServer.request_queue_size = 128  # The default of 5 is too small for eight clients.
    ThreadingHTTPServer(("127.0.0.1", int(port)), PostgresqlWikiHandler).serve_forever()


if __name__ == "__main__":
    main()
