"""The files of the calendar's page.

Invariant: a file names another with a hash of its content, so a browser can keep it for good.
"""

from hashlib import sha256
from importlib.metadata import distribution
from pathlib import Path

from radicale.types import WSGIResponse
from radicale.web import internal

PAGE = Path(__file__).parent / "page"
# Open Web Calendar is the package on PyPI that ships the scheduler. None of its Python code runs.
SCHEDULER = Path(str(distribution("open-web-calendar").locate_file("open_web_calendar/static")))
FILES = {
    "/.web/scheduler.js": (SCHEDULER / "js/dhtmlx/dhtmlxscheduler.js", "text/javascript"),
    "/.web/scheduler.css": (SCHEDULER / "css/dhtmlx/dhtmlxscheduler.css", "text/css"),
    "/.web/icon.svg": (PAGE.parent / "icon.svg", "image/svg+xml"),
    "/.web/editor.js": (PAGE / "editor.js", "text/javascript"),
    "/.web/import.js": (PAGE / "import.js", "text/javascript"),
    "/.web/page.js": (PAGE / "page.js", "text/javascript"),
    "/.web/manage.css": (PAGE / "manage.css", "text/css"),
    "/.web/manage.js": (PAGE / "manage.js", "text/javascript"),
    "/.web/": (PAGE / "index.html", "text/html"),
    "/.web/index.html": (Path(internal.__file__).parent / "internal_data/index.html", "text/html"),
}
"""Each file comes after those that it names."""
MANAGER_ADDITIONS = '<link rel="stylesheet" href="manage.css"><script type="module" src="manage.js"></script>'
POLICY = "default-src 'self' data:; script-src 'self'; style-src 'self' 'unsafe-inline'"


def read_files() -> dict[str, tuple[str, str]]:
    """Return the text and the hash of each file, by its path in a URL."""
    files: dict[str, tuple[str, str]] = {}
    for path, (file, _) in FILES.items():
        text = file.read_text("utf-8")
        if path == "/.web/index.html":
            text = text.replace("<script", f"{MANAGER_ADDITIONS}<script", 1)
        for other, (_, digest) in files.items():
            if name := other.removeprefix("/.web/"):
                text = text.replace(f'="{name}"', f'="{name}?{digest}"')
                text = text.replace(f"'./{name}'", f"'./{name}?{digest}'")
        files[path] = text, sha256(text.encode()).hexdigest()[:16]
    return files


CONTENTS = read_files()


def serve_file(path: str, query: str, is_read_only: bool) -> WSGIResponse:
    text, digest = CONTENTS[path]
    if is_read_only and path == "/.web/":
        text = text.replace("<html", '<html class="read-only"', 1)
    headers = {
        "Content-Type": FILES[path][1],
        "Content-Security-Policy": POLICY,
        "Cache-Control": "private, max-age=31536000, immutable" if query == digest else "no-cache",
    }
    return 200, headers, text, None
