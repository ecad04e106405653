"""Divides the requests between copyparty and WsgiDAV, and answers those that page/page.js adds.

copyparty shows pages and receives the page's uploads. Every other change goes through shared_folder.py.

| Request | Effect |
| --- | --- |
| any deletion | Moves to the trash. If the trash cannot keep it, the status is 409 and nothing is lost. |
| a deletion with `?dry` | Changes nothing, and returns 409 or the number of `displaced` items. |
| a deletion with `?permanent` | Skips the trash. |
| `GET /?search=WORDS` | Returns the `matches` among the names in all folders, and whether it `has_more`. |
| `GET /PATH?versions` | Returns the file's `versions` in the trash, `locked_by` and `keeps_versions`. |
| `GET /?trash` | Lists the items, newest first. |
| `GET /?trash=ID` | Downloads an item that is a file. |
| `POST /?trash=ID` | Puts an item back, and returns its `path`. |
| `DELETE /?trash=ID` | Deletes an item for good, and with `&older` all items before it too. |

A refusal has a sentence for the person as its body.
"""

import itertools
import json
import stat
import threading
import time
from contextlib import suppress
from functools import wraps
from http import HTTPStatus
from pathlib import Path

import shared_folder
from copyparty import authsrv
from copyparty.httpcli import HttpCli
from copyparty.util import HTTPCODE, gen_content_disposition
from shared_folder import CHANGES, DATA, PARTIAL_NAME, TRASH, TRASH_FULL, Requester, locate
from trash import RETENTION_NS, TrashFullError, measure_bytes, parse_item
from unfinished_uploads import cancel_orphaned_uploads
from webdav import answer_with_webdav, reply_with_error, skip_body, translate_errors
from wsgidav.dav_error import DAVError

MATCHES_MAX = 200
ASSET_PREFIXES = (".cpr/", ".page/")
VIEWER_PARAMETERS = {"th", "edit", "zls", "zget"}
"""These ask copyparty for a thumbnail, its editor or an archive's content, instead of the file itself."""
REGISTRATION = threading.Lock()
NOT_IN_TRASH = "This is no longer in the trash."
READ_ONLY_STYLE = '<link rel="stylesheet" href="/.page/read-only.css">'


def guard(answer):
    """Make a handler refuse a request that names no user, and send its `DAVError` as the response."""

    @wraps(answer)
    def answer_guarded(client):
        try:
            with translate_errors():
                is_public = client.mode in ("GET", "HEAD") and client.vpath.startswith(".cpr/")
                if client.uname == "*" and not is_public:
                    raise DAVError(HTTPStatus.FORBIDDEN, "You are not signed in, so open the app again.")
                return answer(client)
        except DAVError as error:
            if client.mode not in ("GET", "HEAD"):
                client.keepalive = False  # Part of the request's body may be unread.
            reply_with_error(client, error)
            return True

    return answer_guarded


def reply_with_json(client, value):
    client.reply(json.dumps(value).encode(), mime="application/json")
    return True


def describe_file(status):
    return {"is_folder": stat.S_ISDIR(status.st_mode), "modified_ms": status.st_mtime_ns // 10**6}


def describe_items(items):
    """Return the page's rows for items of the trash, newest first."""
    rows = []
    for item in reversed(items):
        with suppress(FileNotFoundError):  # Somebody has just put it back.
            row = describe_file(TRASH.get_content(item).lstat()) | {
                "id": item.name,
                "path": item.path,
                "user": item.user,
                "is_replaced": item.is_replaced,
                "size_bytes": item.size_bytes,
                "deleted_ms": item.deleted_ns // 10**6,
                "expires_ms": (item.deleted_ns + RETENTION_NS) // 10**6,
            }
            rows.append(row)
    return rows


def list_trash(client):
    TRASH.prune(time.time_ns())
    return reply_with_json(client, describe_items(TRASH.list_items()))


def list_versions(client):
    path = locate(client.vpath)
    versions = [item for item in TRASH.list_items() if item.path == client.vpath]
    answer = {
        "versions": describe_items(versions),
        "locked_by": sorted({lock["principal"] for lock in shared_folder.list_locks(path)}),
        "keeps_versions": TRASH.can_keep_version(path, client.uname, time.time_ns()),
    }
    return reply_with_json(client, answer)


def search(client):
    entries = list(itertools.islice(shared_folder.find_entries(client.uparam["search"]), MATCHES_MAX + 1))
    matches = []
    for entry in entries[:MATCHES_MAX]:
        with suppress(FileNotFoundError):  # Somebody has just moved it.
            status = entry.stat()
            path = Path(entry).relative_to(DATA).as_posix()
            matches.append(describe_file(status) | {"path": path, "size_bytes": status.st_size})
    return reply_with_json(client, {"matches": matches, "has_more": len(entries) > MATCHES_MAX})


def require_item(client):
    """Return the item that a request to the trash names. Raises `DAVError` (404) if there is none."""
    try:
        return TRASH.find_item(client.uparam["trash"])
    except FileNotFoundError:
        raise DAVError(HTTPStatus.NOT_FOUND, NOT_IN_TRASH) from None


def download_item(client):
    """Send a file from the trash. Raises `DAVError` if it is gone (404) or a folder (403)."""
    item = require_item(client)
    content = TRASH.get_content(item)
    if not stat.S_ISREG(content.lstat().st_mode):
        raise DAVError(HTTPStatus.FORBIDDEN, "This is not a file, so put it back to open it.")
    client.ouparam.pop("dl", None)
    client.out_headers["Content-Disposition"] = gen_content_disposition(item.path.rpartition("/")[2])
    return client.tx_file("oh_f", str(content))


def restore_item(client):
    client.keepalive = False  # Nobody reads the request's body.
    with CHANGES:
        item = require_item(client)
        origin = DATA / item.path
        shared_folder.require_unlocked(origin.parent, Requester(client.uname))
        if not origin.exists():  # It gets another name otherwise.
            shared_folder.require_unlocked(origin, Requester(client.uname))
        path = TRASH.restore(item)
    client.log(f"put back {path!r}")
    return reply_with_json(client, {"path": path})


def remove_items(client):
    """Delete items for good. Raises `DAVError` (404) if the request names none."""
    client.keepalive = False  # Nobody reads the request's body.
    named = parse_item(client.uparam["trash"])
    if named is None:
        raise DAVError(HTTPStatus.NOT_FOUND, NOT_IN_TRASH)
    for item in TRASH.list_items():
        if item == named or (item < named and "older" in client.uparam):
            client.log(f"removing {item.name} from the trash")
            TRASH.remove(item)
    return reply_with_json(client, {})


def delete(client, addresses):
    """Delete `addresses`, or else the request's own. Every deletion by `POST` leads here.

    Raises:
        DAVError: As `shared_folder.delete`.
    """
    paths = [locate(address) for address in addresses or [client.vpath]]
    requester = Requester(client.uname)
    if "dry" in client.uparam:
        sizes_bytes = [measure_bytes(path) for path in shared_folder.select_for_deletion(paths, requester)]
        try:
            displaced = TRASH.find_displaced(sizes_bytes, time.time_ns())
        except TrashFullError:
            raise DAVError(HTTPStatus.CONFLICT, TRASH_FULL) from None
        return reply_with_json(client, {"displaced": len(displaced)})
    items = shared_folder.delete(paths, requester, is_permanent="permanent" in client.uparam)
    cancel_orphaned_uploads(client)
    client.loud_reply(f"moved {len(items)} to the trash")
    return True


def move(client, source, target, _overwrite):
    shared_folder.move(locate(source), locate(target), Requester(client.uname), may_overwrite=False)
    client.loud_reply("moved", status=HTTPStatus.CREATED.value)
    return True


def make_folder(client, address, make=HttpCli._mkdir):
    with CHANGES:
        shared_folder.require_unlocked(locate(address).parent, Requester(client.uname))
        return make(client, address)


def save_text(client):
    """Save the text of copyparty's editor, in its protocol, unless the file has changed since it was read."""
    target = locate(client.vpath)
    known_ms = int(client.parser.require("lastmod", 16))
    _, _, chunks = next(client.parser.gen)

    def check():
        shared_folder.require_writable(target, Requester(client.uname))
        if target.is_dir():
            raise DAVError(HTTPStatus.CONFLICT, "A folder has this name now, so copy your text elsewhere.")
        # The editor sends -1 when the person has chosen to replace the newer text.
        if target.exists() and known_ms not in (-1, int(target.stat().st_mtime * 1000)):
            raise FileExistsError

    try:
        _, status = shared_folder.save(chunks, target, client.uname, check)
    except FileExistsError:
        answer = {"ok": False, "lastmod": int(target.stat().st_mtime * 1000), "now": int(time.time() * 1000)}
    else:
        answer = {"ok": True, "lastmod": int(status.st_mtime * 1000), "size": status.st_size}
    finally:
        skip_body(chunks)
    client.parser.drop()
    return reply_with_json(client, answer)


def refuse_other_write(*_):
    """Raise `DAVError` (405)."""
    raise DAVError(HTTPStatus.METHOD_NOT_ALLOWED, "The app does not write this way. Use PUT or COPY.")


def list_directory(_log, _scandir, _lstat, folder, _throw):
    """Yield each name in a folder with its status, for copyparty's pages and archives."""
    for entry in shared_folder.list_entries(folder):
        with suppress(FileNotFoundError):  # Somebody has just moved it.
            yield entry.name, entry.stat()


def hide_changes(client):
    """Take the controls that change files off a page. Raises `DAVError` (403) for the editor."""
    if "edit" in client.uparam:
        raise DAVError(HTTPStatus.FORBIDDEN, "You can read these files, but not edit them.")
    client.can_write = client.can_move = client.can_delete = False
    client.html_head += READ_ONLY_STYLE


@guard
def answer_get(client, answer=HttpCli.handle_get):
    if "x-colla-read-only" in client.headers:  # colla refuses every change of this visitor.
        hide_changes(client)
    if client.vpath.startswith(ASSET_PREFIXES):
        return answer(client)
    if "trash" in client.uparam:
        return download_item(client) if client.uparam["trash"] else list_trash(client)
    if "search" in client.uparam:
        return search(client)
    if "versions" in client.uparam:
        return list_versions(client)
    path = locate(client.vpath)
    if path.is_file() and VIEWER_PARAMETERS.isdisjoint(client.uparam):
        return answer_with_webdav(client)
    client.uparam["dots"] = ""
    return answer(client)


@guard
def answer_post(client, answer=HttpCli.handle_post):
    if "trash" in client.uparam:
        return restore_item(client)
    locate(client.vpath)
    return answer(client)


@guard
def answer_delete(client):
    if "trash" in client.uparam:
        return remove_items(client)
    if "dry" in client.uparam:
        return delete(client, [])
    folder, _, name = client.vpath.rpartition("/")
    if PARTIAL_NAME.fullmatch(name):  # The page cancels an upload this way.
        (locate(folder) / name).unlink()
        cancel_orphaned_uploads(client)
        return reply_with_json(client, {})
    return answer_with_webdav(client)


def register_user(*arguments, register=authsrv.AuthSrv.idp_checkin):
    """Make a person's first requests wait until copyparty knows the name, or it would refuse some."""
    with REGISTRATION:
        return register(*arguments)


def route_requests():
    """Replace copyparty's handlers before it starts."""
    HTTPCODE.update({status.value: status.phrase for status in HTTPStatus})
    authsrv.AuthSrv.idp_checkin = register_user
    authsrv.statdir = list_directory
    for method in ("options", "propfind", "proppatch", "put", "mkcol", "cpmv", "lock", "unlock"):
        setattr(HttpCli, f"handle_{method}", guard(answer_with_webdav))
    # These write in place, and the page does not use them.
    for method in ("handle_stash", "handle_plain_upload", "handle_new_md", "dump_to_file", "handle_cp"):
        setattr(HttpCli, method, refuse_other_write)
    HttpCli.handle_get = answer_get
    HttpCli.handle_post = answer_post
    HttpCli.handle_delete = answer_delete
    HttpCli.handle_rm = delete
    HttpCli.handle_text_upload = save_text
    HttpCli._mv = move
    HttpCli._mkdir = make_folder
