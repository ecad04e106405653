"""Runs X-wing, in which everyone whom colla has identified may read, write and delete."""

import os
import shutil
import threading
import time
from pathlib import Path
from urllib.parse import unquote

import uvicorn
from fastapi import APIRouter, Request
from fastapi.responses import Response, StreamingResponse
from xwing.app import STATIC_DIR, create_app
from xwing.auth import get_user
from xwing.config import Settings
from xwing.files import safe_path
from zipstream import ZipStream

MIB = 1024 * 1024
TRASH_KEPT_S = 3600

settings = Settings(
    root_dir=os.environ["COLLA_DATA"],
    require_auth=True,
    user_header="X-Remote-User",
    trusted_auth_proxies=["127.0.0.1"],
    users_config=Path(__file__).with_name("users.yaml"),
    # The gateway answers each chunk only when it is replicated, which must not take long on a slow uplink.
    max_chunk_bytes=4 * MIB,
    chunk_read_size=MIB,
)
settings.audit_db = None  # Only an administrator could read or shorten this log, and the app has none.
overrides = APIRouter()
(STYLE,) = STATIC_DIR.glob("assets/style-*.css")


@overrides.get(f"/static/assets/{STYLE.name}")
def serve_style():
    """Hide the number of parallel uploads, and a sign-out button that works only with X-wing's own login."""
    hidden = b".parallel-wrap, #logout-form { display: none !important }"
    return Response(STYLE.read_bytes() + hidden, media_type="text/css")


@overrides.post("/_bulk/zip")
def download_selection(request: Request, selection: dict):
    """Stream the archive. X-wing builds it in memory, where a few dozen photos exceed the replica's limit."""
    get_user(request, settings)
    archive = ZipStream(sized=True)
    for path in selection["paths"]:
        archive.add_path(safe_path(settings.root_dir, unquote(path)))
    headers = {"Content-Length": str(len(archive)), "Content-Disposition": 'attachment; filename="files.zip"'}
    return StreamingResponse(archive, media_type="application/zip", headers=headers)


def empty_trash():
    """Free the space of deleted files, which X-wing leaves to an administrator. Snapshots still have them."""
    while True:
        for path in settings.trash_dir.glob("[0-9]*-*"):
            try:
                if int(path.name.partition("-")[0]) < time.time() - TRASH_KEPT_S:
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
            except (OSError, ValueError) as error:
                print(f"Could not remove {path.name} from the trash: {error}", flush=True)
        time.sleep(TRASH_KEPT_S)


threading.Thread(target=empty_trash, daemon=True).start()
app = create_app(settings)
app.router.routes[:0] = overrides.routes
uvicorn.run(app, port=int(os.environ["PORT"]), proxy_headers=False, log_level="warning")
