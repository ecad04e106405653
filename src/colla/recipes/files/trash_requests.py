"""Sends copyparty's deletions to the trash, and answers the requests of the trash's page.

| Request | Effect |
| --- | --- |
| any deletion | Moves to the trash. If the trash cannot keep it, the status is 409 and nothing is lost. |
| a deletion with `?dry` | Changes nothing, and returns 409 or the number of `displaced` items. |
| a deletion with `?permanent` | Skips the trash. |
| `GET /?trash` | Lists the items, newest first. |
| `POST /?trash=ID` | Puts an item back, and returns its `path`. |
| `DELETE /?trash=ID` | Deletes an item for good, and with `&older` all items before it too. |

copyparty's own hook, `xbd`, runs for each file of a folder, and can only allow or forbid its deletion.
"""

import json
import os
import time
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

from copyparty.httpcli import HttpCli
from copyparty.util import Pebkac
from trash import RETENTION_NS, TRASH_NAME, TrashFullError, measure_bytes, parse_item
from unfinished_uploads import DATA, TRASH, clean_up, list_upload_files

TRASH_FULL = (
    "The trash has no room for this, so it was not deleted. To delete it for good, use the app's page, "
    "or add ?permanent to the request."
)
NOT_IN_TRASH = "This is no longer in the trash."


def reply_with_json(client, value):
    client.reply(json.dumps(value).encode(), mime="application/json")
    return True


def locate(client, address):
    """Return the paths to delete for an address, after checking that the user may delete them.

    Raises:
        Pebkac: The user may not delete it, it is gone (404), or it is behind a link that leads outside (403).
    """
    volume, relative = client.asrv.vfs.get(address, client.uname, True, False, False, True)
    if not relative:
        return [path for path in Path(volume.realpath).iterdir() if path.name != TRASH_NAME]
    path = Path(volume.realpath, relative)
    if not os.path.lexists(path):
        raise Pebkac(HTTPStatus.NOT_FOUND.value, "This has already been moved or deleted.")
    path = path.parent.resolve() / path.name
    if not path.is_relative_to(DATA) or path.is_relative_to(DATA / TRASH_NAME):
        raise Pebkac(HTTPStatus.FORBIDDEN.value, "This is behind a link that leaves the shared folder.")
    return [path]


def delete(client, addresses, delete_for_good=HttpCli.handle_rm):
    """Delete `addresses`, or else the request's own. Every way of deleting leads here.

    Raises:
        Pebkac: As `locate`, or 409 if the trash has no room for the files.
    """
    if "unpost" in client.uparam:  # This can only cancel an upload, because the app keeps no index.
        return delete_for_good(client, addresses)
    located = {path for address in addresses or [client.vpath] for path in locate(client, address)}
    paths = sorted(path for path in located if located.isdisjoint(path.parents))
    up2k = client.conn.hsrv.broker.hub.up2k
    upload_files = list_upload_files(up2k)
    skipped = [path for path in paths if "permanent" in client.uparam or path in upload_files]
    kept = [path for path in paths if path not in skipped]
    try:
        if "dry" in client.uparam:
            displaced = TRASH.find_displaced([measure_bytes(path) for path in kept], time.time_ns())
            return reply_with_json(client, {"displaced": len(displaced)})
        TRASH.add(kept, client.uname, time.time_ns())
    except TrashFullError:
        raise Pebkac(HTTPStatus.CONFLICT.value, TRASH_FULL) from None
    if skipped:
        return delete_for_good(client, [path.relative_to(DATA).as_posix() for path in skipped])
    clean_up(up2k)  # This cancels the uploads into a deleted folder.
    client.loud_reply(f"moved {len(kept)} to the trash")
    return True


def list_trash(client):
    now_ns = time.time_ns()
    TRASH.prune(now_ns)
    rows = []
    for item in reversed(TRASH.list_items()):
        with suppress(FileNotFoundError):  # Somebody has just put it back.
            row = TRASH.describe(item) | {
                "id": item.name,
                "size_bytes": item.size_bytes,
                "deleted_ms": item.deleted_ns // 10**6,
                "expires_ms": (item.deleted_ns + RETENTION_NS) // 10**6,
            }
            if "/." not in f"/{row['path']}":  # No listing has shown a hidden file.
                rows.append(row)
    return reply_with_json(client, rows)


def require_item(client):
    """Return the item that a request to change the trash names.

    Raises:
        Pebkac: The user may not change the trash, or the request names no item (404).
    """
    client.keepalive = False  # Nobody reads the request's body.
    client.asrv.vfs.get("", client.uname, True, True, True, True)
    item = parse_item(client.uparam["trash"])
    if item is None:
        raise Pebkac(HTTPStatus.NOT_FOUND.value, NOT_IN_TRASH)
    return item


def answer_get(client, answer=HttpCli.handle_get):
    if "trash" not in client.uparam:
        return answer(client)
    client.asrv.vfs.get("", client.uname, True, False)
    return list_trash(client)


def answer_post(client, answer=HttpCli.handle_post):
    """Put back the item that a request to the trash names. Raises `Pebkac` (404) if it is gone."""
    if "trash" not in client.uparam:
        return answer(client)
    try:
        path = TRASH.restore(require_item(client))
    except FileNotFoundError:
        raise Pebkac(HTTPStatus.NOT_FOUND.value, NOT_IN_TRASH) from None
    client.log(f"put back {path!r}")
    return reply_with_json(client, {"path": path})


def answer_delete(client, answer=HttpCli.handle_delete):
    if "trash" not in client.uparam:
        return answer(client)
    named = require_item(client)
    for item in TRASH.list_items():
        if item == named or (item < named and "older" in client.uparam):
            client.log(f"removing {item.name} from the trash")
            TRASH.remove(item)
    return reply_with_json(client, {})


def answer_put(client, answer=HttpCli.handle_put):
    TRASH.prune(time.time_ns())  # The previous upload may have taken the free space.
    return answer(client)


def manage_trash():
    """Remove what the previous replica left half done, and extend copyparty before it starts."""
    TRASH.recover()
    HttpCli.handle_rm = delete
    HttpCli.handle_get = answer_get
    HttpCli.handle_post = answer_post
    HttpCli.handle_delete = answer_delete
    HttpCli.handle_put = answer_put
