"""Rewrites URLs between a program's configured base URL and the origin that the client used (decision 0056).

The module does no I/O.

Invariants:
- Only these two origins are replaced by each other, and only on a full match. A cross-site request never
  looks same-origin to the program.
- The only bodies that change are HTML pages that a browser is about to display, and only their links change.
  Form values, downloads and request bodies stay as they are.
"""

from __future__ import annotations

import re

from colla.access.http1 import AnswerHead, Headers

HELD_BYTES_MAX = 256 * 1024
"""The most bytes of a streamed page that are buffered while waiting for the end of a tag."""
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
"""Matches where a link starts: in a quoted string that is not nested or a form value, in CSS `url(`, or in a
`srcset`.
"""


class Translation:
    """Rewrites the URLs in one request and its response, like nginx's `proxy_redirect` and `sub_filter`.

    Args:
        base_url: The origin (scheme, host and optional port) at which the program believes it is served.
        client_origin: The origin that the client requested.
    """

    def __init__(self, home: str, asked: str) -> None:
        self._home, self._asked = home, asked
        self._shown = False
        self._held = b""

    def request(self, headers: Headers) -> Headers:
        """Return the request headers as if the client had requested the base URL."""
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
        # On the client's machine, the base URL may belong to an unrelated site.
        return "null" if re.match(_pattern(self._home), address, re.IGNORECASE) else address

    def changes_body(self, head: AnswerHead) -> bool:
        """Return whether this response's body must be passed through `rewrite_body`."""
        as_it_is = ("content-encoding", "content-disposition", "content-range")
        return (
            self._shown
            and head.content_type == "text/html"
            and not any(name.lower() in as_it_is for name, _ in head.headers)
        )

    def answer(self, head: AnswerHead) -> Headers:
        """Return the response headers as if the program were served at the client's origin."""
        untrue = _OF_THE_BYTES if self.changes_body(head) else ()
        headers = []
        for name, value in head.headers:
            if name.lower() in _ANSWERING:
                # Skip URLs inside a query string, because the program later compares them with its base URL.
                whole = r"(?:(?<![^\s<])|(?<=[; ]url=))" + _pattern(self._home)
                value = re.sub(whole, self._asked, value, flags=re.IGNORECASE)
            elif name.lower() == "set-cookie":
                value = self._cookie(value)
            if name.lower() not in untrue:
                headers.append((name, value))
        return headers

    def _cookie(self, value: str) -> str:
        """Remove the cookie attributes that would make a browser at the client's origin reject the cookie."""
        pair, *marks = value.split(";")
        refused = r"domain=.*"
        plain = self._asked.startswith("http:") and not re.search(r"\.localhost(:\d+)?$", self._asked)
        if plain and self._home.startswith("https:"):
            refused += "|secure|samesite=none"
        return ";".join([pair, *(one for one in marks if not re.fullmatch(refused, one.strip().lower()))])

    def page(self, piece: bytes, *, last: bool) -> bytes:
        """Rewrite the links in the next chunk of an HTML page.

        An incomplete tag is buffered until the next call.
        """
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
    """Return a regex that matches `origin` with either scheme, since programs often do not know the
    client's.
    """
    return "https?://" + re.escape(origin.partition("://")[2]) + _ENDS


def links_to(home: str, page: bytes) -> bool:
    """Return whether the HTML `page` contains `base_url` as an absolute URL."""
    return re.search(_pattern(home).encode(), page.replace(b"\\/", b"/")) is not None
