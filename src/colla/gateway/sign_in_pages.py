"""The pages on which the holder of an access token signs in, sees their services and signs out.

Invariants:
- The pages escape all external input, load nothing from other origins and cannot be framed.
- The sign-in form, the manifest and the icon name neither the group nor a service.
- A link carries its password after `#`, which browsers send neither to servers nor in `Referer`. The form's
  script removes it from the address bar and the history.
"""

from __future__ import annotations

import functools
import hashlib
import time
from base64 import b64encode
from collections.abc import Mapping
from html import escape
from pathlib import Path

from aiohttp import web

from colla.gateway.error_pages import PAGE_HEADERS, render_page

TOKEN_PATH = "/.colla/token"
"""The path at which a browser submits a token."""
SIGN_OUT_PATH = "/.colla/logout"
DASHBOARD_PATH = "/dashboard/"
MANIFEST_PATH = "/manifest.webmanifest"
ICON_PATH = "/icon.png"
ICON_PIXELS = 512

_SCRIPT = f"""(onhashchange = () => {{
  const form = document.forms[0], password = location.hash.slice(1)
  if (!password || location.pathname !== '{TOKEN_PATH}') return
  history.replaceState(null, '', location.pathname)
  form.password.value = password
  form.confirmed.value = form.dataset.link
  form.submit()
}})()"""
_STYLE = """<style>ul{list-style:none;padding:0;margin:1.4rem 0}label{display:block;margin-top:1.4rem}
li a,input,button{display:block;width:100%;margin:.6rem 0;padding:.9rem 1.1rem;
font:inherit;color:inherit;background:none;
border:1px solid var(--soft);border-radius:.8rem;
text-decoration:none;overflow-wrap:anywhere}li a,button{font-weight:600}h1,p{overflow-wrap:anywhere}
small{display:block;font-weight:400;color:var(--soft)}a{color:inherit}
button{background:var(--ink);color:var(--page)}
button.minor{margin-top:1.4rem;border-color:var(--line);background:none;color:var(--soft)}</style>"""
_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; img-src 'self'; manifest-src 'self'; base-uri 'none'; "
    f"script-src 'sha256-{b64encode(hashlib.sha256(_SCRIPT.encode()).digest()).decode()}'"
)
LAN_PAGE_HEADERS = PAGE_HEADERS | {
    "Content-Security-Policy": f"{_POLICY}; form-action 'self'",
    # With `no-referrer`, a form's `Origin` header would be "null".
    "Referrer-Policy": "same-origin",
    "Server": "colla",
}
# `form-action` would also apply to the redirects that lead on to a service.
HTTPS_PAGE_HEADERS = LAN_PAGE_HEADERS | {
    "Content-Security-Policy": _POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
}
_APP_LINKS = (
    f'<link rel="manifest" href="{MANIFEST_PATH}"><link rel="icon" href="{ICON_PATH}">'
    f'<link rel="apple-touch-icon" href="{ICON_PATH}">'
)
SIGN_OUT_FORM = f'<form method="post" action="{SIGN_OUT_PATH}"><button class="minor">Sign out</button></form>'
DASHBOARD_LINK = (
    f'<ul><li><a href="{DASHBOARD_PATH}">Dashboard<small>The nodes and services of the group</small></a></li>'
    "</ul>"
)
TOKEN_INVALID = "That access token is not valid. It may be mistyped, expired or revoked."


def make_page(status: int, title: str, body: str, headers: Mapping[str, str], head: str = "") -> web.Response:
    """Return a page with the heading `title` above the HTML fragment `body`. `head` is HTML for its head."""
    text = render_page(title, f"<h1>{escape(title)}</h1>{body}").replace(
        "</head>", f"{_STYLE}{head}</head>", 1
    )
    return web.Response(status=status, text=text, content_type="text/html", headers=headers)


def make_token_form(
    status: int, why: str, headers: Mapping[str, str], query: str = "", *, trusts_link: bool = True
) -> web.Response:
    """Return the page that asks for a token's password, and that submits the one in a link by itself.

    Args:
        why: A sentence in HTML that says why the page appears, or "".
        query: The query string with its `?` to submit the form to, or "".
        trusts_link: Whether a password from a link counts as confirmed by the user, like a typed one.
    """
    body = f"""<p>{why} Scan the QR code that a member of the group shows you,
or enter the token's password.</p>
<form method="post" action="{TOKEN_PATH}{escape(query)}" data-link="{"yes" if trusts_link else "no"}">
<label>Access token password
<input name="password" required autocomplete="off" autocapitalize="none" spellcheck="false"></label>
<input type="hidden" name="confirmed" value="yes"><button>Sign in</button></form><script>{_SCRIPT}</script>"""
    return make_page(status, "Access token required", body, headers)


def make_confirmation(name: str, member: str, password: str, query: str) -> web.Response:
    """Return the page that asks whether to sign in with the token `name`, which `member` created."""
    body = f"""<p>{escape(member)} created this link. Continue only if it is meant for you.</p>
<form method="post" action="{TOKEN_PATH}{escape(query)}">
<input type="hidden" name="password" value="{escape(password)}">
<input type="hidden" name="confirmed" value="yes"><button>Sign in</button></form>
<p><a href="/">Cancel</a></p>"""
    return make_page(200, f"Sign in as {name}?", body, HTTPS_PAGE_HEADERS)


def render_service_list(holder_name: str, expires_s: float, urls: Mapping[str, str]) -> str:
    """Return the HTML that says whose token this is and links to `urls`, which are keyed by service name."""
    until = time.strftime("%d %B %Y", time.localtime(expires_s))
    links = "".join(
        f'<li><a href="{escape(url)}">{escape(name)}<small>{escape(url.split("/")[2])}</small></a></li>'
        for name, url in urls.items()
    )
    listed = f"<ul>{links}</ul>" if links else "<p>No services are available yet.</p>"
    return f"<p>For {escape(holder_name)}, until {until}.</p>{listed}"


def make_home_page(group: str, service_list: str) -> web.Response:
    """Return a domain's home page around the result of `render_service_list`."""
    tip = "<p>To keep this page at hand, choose <b>Add to Home Screen</b> in the browser's menu.</p>"
    return make_page(200, group, service_list + tip + SIGN_OUT_FORM, HTTPS_PAGE_HEADERS, _APP_LINKS)


def make_manifest(domain: str) -> web.Response:
    """Return the web app manifest of a domain's home page.

    Source: W3C Web Application Manifest.
    """
    icon = {"src": ICON_PATH, "sizes": f"{ICON_PIXELS}x{ICON_PIXELS}", "type": "image/png"}
    manifest = {
        "name": domain,
        "start_url": "/",
        # On iOS, a `standalone` app has cookies of its own, so it would need a second sign-in.
        "display": "minimal-ui",
        "background_color": "#f6f7f9",
        "theme_color": "#1f8a5b",
        "icons": [icon | {"purpose": purpose} for purpose in ("any", "maskable")],
    }
    return web.json_response(manifest, content_type="application/manifest+json", headers=LAN_PAGE_HEADERS)


def make_icon() -> web.Response:
    """Return the home page's icon. It is a PNG file, because iOS accepts no SVG."""
    return web.Response(body=_read_icon(), content_type="image/png", headers=LAN_PAGE_HEADERS)


@functools.cache
def _read_icon() -> bytes:
    return Path(__file__).with_name("icon.png").read_bytes()
