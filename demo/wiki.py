"""The demo's wiki: one page of sentences, stored in SQLite. It is an ordinary program, unaware of
replication.

The demo deploys this file as it is, so it must not import colla. `POST /` adds the request body as a
sentence, and `GET /sentences` returns one sentence per line.
"""

from __future__ import annotations

import html
import os
import sqlite3
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PAGE = """<!doctype html><html lang="en"><meta charset="utf-8"><title>Our wiki</title>
<style>body {font: 18px/1.5 sans-serif; max-width: 36em; margin: 2em auto; padding: 0 1em}
input {font: inherit; width: 100%%}</style>
<h1>Our wiki</h1>
<form onsubmit="fetch('/', {method: 'POST', body: this[0].value})
    .then(a => a.ok ? location.reload() : a.text().then(alert)); return false">
<input aria-label="New sentence" placeholder="Type a sentence and press Enter" autofocus required>
</form><p>%s"""


class WikiHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1
    lock = threading.Lock()
    database: sqlite3.Connection

    def do_POST(self) -> None:
        sentence = self.rfile.read(int(self.headers["Content-Length"])).decode()
        with self.lock, self.database:
            self.database.execute("INSERT INTO sentences VALUES (?)", (sentence,))
        self.respond("saved", "plain")

    def do_GET(self) -> None:
        with self.lock:
            text = "\n".join(row[0] for row in self.database.execute("SELECT text FROM sentences"))
        if self.path == "/sentences":
            self.respond(text, "plain")
        else:
            self.respond(PAGE % html.escape(text), "html")

    def respond(self, text: str, kind: str) -> None:
        self.send_response_only(200)
        self.send_header("Content-Type", f"text/{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())


if __name__ == "__main__":
    directory = Path(os.environ.get("COLLA_DATA") or os.environ["TMPDIR"])
    WikiHandler.database = sqlite3.connect(directory / "wiki.db", check_same_thread=False)
    WikiHandler.database.execute(f"PRAGMA journal_mode = {os.environ.get('JOURNAL', 'WAL')}")
    WikiHandler.database.execute("CREATE TABLE IF NOT EXISTS sentences (text)")
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), WikiHandler).serve_forever()
