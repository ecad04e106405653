"""Between the one address at which a program believes itself, its home, and the one that somebody asked for (decision 0056).

Pure. Invariants:

- Only these two addresses become each other, and only whole. What a page of another site sends never looks to the program like its own.
- Of bodies only pages are touched that a browser is about to show, and in them only links: not what a form would send back, nor a
  download. Nothing that people send is changed.
"""

from __future__ import annotations

import re

from colla.access.http1 import AnswerHead, Headers

HELD_BYTES_MAX = 256 * 1024
"""Of a page that comes in pieces, so much waits at most for the end of its tag."""
_ASKING = frozenset(("origin", "referer", "destination"))
_ANSWERING = frozenset(
    (
        "location",
        "content-location",
        "refresh",
        "link",
        "access-control-allow-origin",
        "content-security-policy",
    )
)
_OF_THE_BYTES = frozenset(("content-length", "content-md5", "content-digest", "accept-ranges"))
_ENDS = r"(?![\w.:@-])"
_LINK = r"""(?:(?<=["'])(?<!\\.)(?<!value=.)|(?<=url\()|(?<=\d[wx], ))"""
"""Where a link begins: a quoted text that is not inside another nor a field's value, a style's, or the next of a `srcset`."""


class Translation:
    """For one request. Both addresses are origins: a scheme and a host, perhaps with a port."""

    def __init__(self, home: str, asked: str) -> None:
        self._home, self._asked = home, asked
        self._shown = False
        self._held = b""

    def request(self, headers: Headers) -> Headers:
        """The headers as if the home had been asked for."""
        scheme, _, host = self._home.partition("://")
        told = {"host": host, "x-forwarded-host": host, "x-forwarded-proto": scheme}
        browses = any(name.lower() == "accept" and "text/html" in value for name, value in headers)
        self._shown = browses and self._asked != self._home
        if self._shown:
            told["accept-encoding"] = "identity"
        return [
            (name, self._homeward(value) if name.lower() in _ASKING else told.get(name.lower(), value))
            for name, value in headers
        ]

    def _homeward(self, address: str) -> str:
        if found := re.match(_pattern(self._asked), address, re.IGNORECASE):
            return self._home + address[found.end() :]
        # On the visitor's computer the home's address may be anybody's page.
        return "null" if re.match(_pattern(self._home), address, re.IGNORECASE) else address

    def changes_body(self, head: AnswerHead) -> bool:
        """Whether the body of this answer has to pass `page`."""
        as_it_is = ("content-encoding", "content-disposition", "content-range")
        return (
            self._shown
            and head.content_type == "text/html"
            and not any(name.lower() in as_it_is for name, _ in head.headers)
        )

    def answer(self, head: AnswerHead) -> Headers:
        """Its headers as if the program lived where it was asked for."""
        untrue = _OF_THE_BYTES if self.changes_body(head) else ()
        headers = []
        for name, value in head.headers:
            if name.lower() in _ANSWERING:
                # Not within a query: the program compares what comes back in it with its home.
                whole = r"(?:(?<![^\s<])|(?<=[; ]url=))" + _pattern(self._home)
                value = re.sub(whole, self._asked, value, flags=re.IGNORECASE)
            elif name.lower() == "set-cookie":
                value = self._cookie(value)
            if name.lower() not in untrue:
                headers.append((name, value))
        return headers

    def _cookie(self, value: str) -> str:
        """Without what would make a browser at the other address refuse it."""
        pair, *marks = value.split(";")
        refused = r"domain=.*"
        plain = self._asked.startswith("http:") and not re.search(r"\.localhost(:\d+)?$", self._asked)
        if plain and self._home.startswith("https:"):
            refused += "|secure|samesite=none"
        return ";".join([pair, *(one for one in marks if not re.fullmatch(refused, one.strip().lower()))])

    def page(self, piece: bytes, *, last: bool) -> bytes:
        """The next piece of a page with its links translated; a tag that is not whole waits for the piece after."""
        data = self._held + piece
        end = len(data) if last or len(self._held) > HELD_BYTES_MAX else data.rfind(b">") + 1
        data, self._held = data[:end], data[end:]
        for slash in ("/", "\\/"):
            home, asked = self._home.replace("/", slash), self._asked.replace("/", slash)
            if home.encode() in data:
                link = _LINK + re.escape(home) + _ENDS
                data = re.sub(link.encode(), asked.replace("\\", "\\\\").encode(), data)
        return data


def _pattern(origin: str) -> str:
    """By either scheme: programs and proxies often do not know which one a browser spoke."""
    return "https?://" + re.escape(origin.partition("://")[2]) + _ENDS


def links_to(home: str, page: bytes) -> bool:
    """Whether the page names its home in full."""
    return re.search(_pattern(home).encode(), page.replace(b"\\/", b"/")) is not None
