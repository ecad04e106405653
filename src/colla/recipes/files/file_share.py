"""Runs copyparty and WsgiDAV, in which everyone whom colla has identified may read and change files."""

import itertools
import os
from contextlib import suppress
from pathlib import Path

from copyparty.__main__ import main
from copyparty.th_srv import EXTS_TH, ThumbSrv
from page_requests import route_requests
from shared_folder import TRASH
from unfinished_uploads import manage_uploads

CACHE = Path(os.environ["TMPDIR"]) / ".cache"
"""The name tells colla that these files may be lost."""
THUMBNAILS_BYTES_MAX = 256 << 20
THUMBNAILS_MAX = 20_000
"""colla stops a program with 1 GiB or 100,000 temporary files, and copyparty limits only their age."""
THUMBNAILS_PER_PRUNING = 100

thumbnail_numbers = itertools.count(1)


def prune_thumbnails():
    """Remove the oldest thumbnails that exceed the limits."""
    thumbnails = []
    for folder, _, names in os.walk(CACHE):
        for name in names:
            if name.rpartition(".")[2] in EXTS_TH:
                with suppress(FileNotFoundError):  # Another thread has moved or removed it.
                    status = Path(folder, name).stat()
                    thumbnails.append((status.st_mtime, status.st_size, folder, name))
    total_bytes = 0
    for count, (_, size_bytes, folder, name) in enumerate(sorted(thumbnails, reverse=True), 1):
        total_bytes += size_bytes
        if total_bytes > THUMBNAILS_BYTES_MAX or count > THUMBNAILS_MAX:
            Path(folder, name).unlink(missing_ok=True)


def make_thumbnail(server, *arguments, make=ThumbSrv.get):
    if next(thumbnail_numbers) % THUMBNAILS_PER_PRUNING == 0:
        prune_thumbnails()
    return make(server, *arguments)


ThumbSrv.get = make_thumbnail
TRASH.recover()
manage_uploads()
route_requests()
CACHE.mkdir(exist_ok=True)
os.environ["XDG_CONFIG_HOME"] = str(CACHE)
main(["copyparty", "-c", "copyparty.conf"])
