"""A program that acknowledges its writes in other ways than by the response to a POST.

A worker fetches numbered mails from the `MailSource` at `$SOURCE`, syncs each, and deletes it there.

| Request | Effect |
| --- | --- |
| `POST /jobs/N` | Starts a job, which saves its number. |
| `GET /jobs/N` | Answers `done` or `pending`, or 404 if this process has not got the job. |
| `GET /confirm/N` | Saves the number like a job, and answers `confirmed`. |
| `GET /mail`, `GET /jobs` | Lists the saved numbers. |
| `POST /backlog/BYTES` | Writes that many random bytes. |
| `POST /calls/N`, `POST /writes/N` | Calls the source N times, without or after a write, and times that. |
"""

from __future__ import annotations

import os
import random
import socket
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import BinaryIO

DATA = Path(os.environ.get("COLLA_DATA") or os.environ.get("TMPDIR", "."))
SOURCE_PORT = 1110
BALLAST_BYTES = 1_100_000
"""Each job writes enough to make the volume lag. It is always the same, so hardly any of it is sent."""
BALLAST = random.Random(1).randbytes(BALLAST_BYTES)

jobs: dict[str, str] = {}
saving = threading.Lock()


def save(name: str, number: str) -> None:
    with saving, (DATA / name).open("a") as file:
        print(number, file=file, flush=True)
        os.fsync(file.fileno())


def list_saved(name: str) -> str:
    """Return each saved number once. A mail is saved again if its deletion was interrupted."""
    with saving:
        lines = (DATA / name).read_text().splitlines() if (DATA / name).exists() else []
    return "\n".join(dict.fromkeys(lines))


def run_job(number: str) -> None:
    with saving:
        (DATA / "ballast").write_bytes(BALLAST)
    save("jobs", number)
    jobs[number] = "done"


def connect() -> BinaryIO:
    with socket.create_connection((os.environ["SOURCE"], SOURCE_PORT), 20) as connection:
        return connection.makefile("rwb", buffering=0)


def call(source: BinaryIO, command: str) -> str:
    source.write(f"{command}\n".encode())
    if not (line := source.readline()).endswith(b"\n"):
        raise ConnectionResetError("the source has closed the connection")
    return line.decode().strip()


def fetch_mail() -> None:
    while True:
        try:
            with connect() as source:
                while True:
                    if number := call(source, "FETCH"):
                        save("mail", number)
                        call(source, f"DELETE {number}")
                    time.sleep(0.3)
        except OSError as error:
            print("cannot fetch mail:", error, file=sys.stderr)
            time.sleep(1)


def time_calls(count: int, *, writes: bool) -> Iterator[float]:
    with connect() as source:
        for number in range(count):
            if writes:
                save("calls", str(number))
            began_s = time.monotonic()
            call(source, "NOOP")
            yield time.monotonic() - began_s


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self, text: str, status: int = 200) -> None:
        self.wfile.write(f"HTTP/1.1 {status} OK\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())

    def do_GET(self) -> None:
        match self.path.split("/")[1:]:
            case ["jobs", number]:
                self.respond(jobs.get(number, "unknown"), 200 if number in jobs else 404)
            case ["confirm", number]:
                save("jobs", number)
                self.respond("confirmed")
            case ["mail" | "jobs" as name]:
                self.respond(list_saved(name))
            case _:
                self.respond("page")

    def do_POST(self) -> None:
        _, kind, number = self.path.split("/")
        if kind == "jobs":
            jobs[number] = "pending"
            # The job begins after the response, which would otherwise wait for its writes.
            threading.Timer(0.1, run_job, [number]).start()
            self.respond("accepted")
        elif kind == "backlog":
            (DATA / "backlog").write_bytes(os.urandom(int(number)))
            self.respond("written")
        else:
            self.respond(" ".join(map(str, time_calls(int(number), writes=kind == "writes"))))


if __name__ == "__main__":
    if os.environ.get("FETCH_MAIL") != "no":
        threading.Thread(target=fetch_mail, daemon=True).start()
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
