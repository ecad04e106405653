"""Answers the requests of network drives with WsgiDAV, inside copyparty's HTTP server.

WsgiDAV reads and writes the XML, manages locks, and sends files. `PUT`, `COPY`, `MOVE` and `DELETE` call
shared_folder.py instead of WsgiDAV's own steps, which could fail after they have destroyed the target
(decision 0170).
"""

import errno
import io
import os
import shutil
import stat
import time
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from urllib.parse import urlsplit

import shared_folder
from copyparty.util import SAFE_MIMES, Pebkac, gen_content_disposition, guess_mime, safe_mime, unquotep
from shared_folder import CHANGES, DATA, LOCKS, Requester, compute_etag, get_address, list_locks, locate
from unfinished_uploads import cancel_orphaned_uploads
from wsgidav import util
from wsgidav.dav_error import DAVError
from wsgidav.dav_provider import DAVCollection, DAVNonCollection, DAVProvider
from wsgidav.request_server import RequestServer

XML_BYTES_MAX = 1 << 16
BLOCK_BYTES = 1 << 18
TIME_S_MAX = 1 << 33
"""A later time does not fit into 64 bits of nanoseconds."""
CLEANUP_S_MAX = 15
"""rclone waits for a second after a failed save, and then deletes the file."""

failed_saves = shared_folder.PathMemory()
"""The monotonic time in seconds of the last failed save, by path and user."""


class SharedResource:
    """What files and folders have in common. Their `status` is that of the moment when they were found."""

    def __init__(self, location, status, environ):
        super().__init__("/" + "/".join(location.relative_to(DATA).parts), environ)
        self.location = location
        self.status = status

    def get_display_name(self):
        return None  # XML cannot hold every name, and clients take it from the address.

    def get_href(self):
        address = get_address(self.location)
        return address.rstrip("/") + "/" if self.is_collection else address

    def get_ref_url(self):
        return self.get_href()

    def get_last_modified(self):
        return self.status.st_mtime_ns // shared_folder.SECOND_NS

    def set_property_value(self, name, value, *, dry_run=False):
        """Accept a client's own property without storing it. Windows gives up a save otherwise.

        Raises:
            DAVError: 403 for the properties that WebDAV defines.
        """
        if name.startswith("{DAV:}"):
            raise DAVError(HTTPStatus.FORBIDDEN)


class SharedFile(SharedResource, DAVNonCollection):
    def get_content_length(self):
        return self.status.st_size

    def get_content_type(self):
        """Return a type under which no browser runs the file."""
        mime = guess_mime(self.name)
        return mime if mime in SAFE_MIMES else safe_mime(mime)

    def get_content(self):
        return self.environ["files.content"]

    def get_etag(self):
        return compute_etag(self.status)

    def get_property_value(self, name):
        value = super().get_property_value(name)
        return f'"{value}"' if name == "{DAV:}getetag" else value

    def support_etag(self):
        return True

    def support_ranges(self):
        return True

    def finalize_headers(self, environ, response_headers):
        # copyparty's editor sends this back with its text.
        response_headers.append(("X-Lastmod3", str(int(self.status.st_mtime * 1000))))


class SharedDirectory(SharedResource, DAVCollection):
    def get_member_names(self):
        return [entry.name for entry in shared_folder.list_entries(self.location)]

    def get_member_list(self):
        members = (find_resource(self.location / name, self.environ) for name in self.get_member_names())
        return [member for member in members if member is not None]

    def get_used_bytes(self):
        return shutil.disk_usage(DATA).used

    def get_available_bytes(self):
        volume = shutil.disk_usage(DATA)
        return volume.total - volume.used

    def create_empty_resource(self, name):
        # WsgiDAV has checked the folder and its locks, and has already locked the name for this request.
        (self.location / name).touch(exist_ok=False)
        return find_resource(self.location / name, self.environ)

    def create_collection(self, name):
        (self.location / name).mkdir()


def find_resource(location, environ):
    """Return the file or folder at a path in the volume, or None."""
    try:
        status = location.stat()
    except FileNotFoundError, NotADirectoryError:
        return None
    if stat.S_ISDIR(status.st_mode):
        return SharedDirectory(location, status, environ)
    return SharedFile(location, status, environ)


class SharedFolderProvider(DAVProvider):
    def __init__(self):
        super().__init__()
        self.set_share_path("/")
        self.set_lock_manager(LOCKS)

    def get_resource_inst(self, path, environ):
        if path is None:  # The parent of the top folder.
            return None
        if "files.content" in environ:  # A save must not come between the headers and the content.
            return SharedFile(locate(path), os.fstat(environ["files.content"].fileno()), environ)
        return find_resource(locate(path), environ)

    def ref_url_to_path(self, ref_url):
        return unquotep(ref_url)


PROVIDER = SharedFolderProvider()


class SingleShare:
    """Stands in for `WsgiDAVApp`, which WsgiDAV asks about the shares that are mounted inside another."""

    def resolve_provider(self, path):
        return "/", PROVIDER

    def has_share_below(self, provider, path, *, ignore_assets=False):
        return False

    def is_in_nested_share(self, provider, path):
        return False


def locate_url(url):
    return locate(unquotep(urlsplit(url, allow_fragments=False).path))


def identify(environ):
    util.parse_if_header_dict(environ)
    return Requester(environ["wsgidav.user_name"], tuple(environ["wsgidav.ifLockTokenList"]))


def meets_conditions(location, conditions, environ):
    """Return whether a path meets one list of the `If` header, as WsgiDAV has parsed it."""
    resource = find_resource(location, environ)
    states = {("locktoken", lock["token"]) for lock in list_locks(location)}
    if resource is not None:
        states.add(("entity", resource.get_etag()))
    return all(((kind, value) in states) == is_required for is_required, kind, value in conditions)


def check_preconditions(resource, environ):
    """Raise `DAVError` (304 or 412) unless the request's resource, which may be None, meets its headers.

    WsgiDAV's own check skips a missing resource, and the lists of `If` that name a whole URL.

    Source: RFC 9110, section 13.2, and RFC 4918, section 10.4.
    """
    util.parse_if_header_dict(environ)
    changed = DAVError(HTTPStatus.PRECONDITION_FAILED, "The file or its lock has changed, so open it again.")
    has_no_tag = resource is not None and resource.is_collection
    if has_no_tag and environ.get("HTTP_IF_MATCH", "*") != "*":
        raise changed
    if resource is not None:
        util.evaluate_http_conditionals(resource, resource.get_last_modified(), resource.get_etag(), environ)
    elif "HTTP_IF_MATCH" in environ:
        raise changed
    if environ["wsgidav.conditions.if"] is None:
        return
    for url, lists in environ["wsgidav.conditions.if"].items():
        location = locate(environ["PATH_INFO"]) if url == "*" else locate_url(url)
        if any(meets_conditions(location, conditions, environ) for conditions in lists):
            return
    raise changed


def read_time_s(environ):
    """Return the time that rclone and other clients of Nextcloud state for a file, or None.

    Raises:
        DAVError: 400 if the header is not a time.
    """
    if "HTTP_X_OC_MTIME" not in environ:
        return None
    with suppress(ValueError):
        modified_s = float(environ["HTTP_X_OC_MTIME"])
        if abs(modified_s) < TIME_S_MAX:
            return modified_s
    raise DAVError(HTTPStatus.BAD_REQUEST, "X-OC-Mtime must be a Unix time in seconds.")


def read_complete_body(environ):
    """Yield the body of a `PUT`. A client that leaves makes copyparty's reader raise."""
    size_bytes = 0
    for chunk in environ["files.body"]:
        size_bytes += len(chunk)
        yield chunk
    # The Finder sends chunks, and may end them in good order when its copy fails.
    if environ.get("HTTP_X_EXPECTED_ENTITY_LENGTH", str(size_bytes)) != str(size_bytes):
        raise DAVError(HTTPStatus.BAD_REQUEST, "The file did not arrive whole, so save it again.")


def refuse_cleanup(path, environ):
    """Keep rclone from deleting a file because its save has failed. It assumes that a stump is left.

    Raises:
        DAVError: 409 for that deletion.
    """
    if not environ["files.client"].is_rclone:
        return
    failed_s = failed_saves.pop((path, environ["wsgidav.user_name"]), None)
    if failed_s is not None and time.monotonic() - failed_s < CLEANUP_S_MAX:
        raise DAVError(
            HTTPStatus.CONFLICT, "The failed save has left this file whole, so it was not deleted."
        )


def respond(start_response, status, headers=()):
    start_response(f"{status.value} {status.phrase}", [("Content-Length", "0"), *headers])
    return []


def get_success(is_new):
    return HTTPStatus.CREATED if is_new else HTTPStatus.NO_CONTENT


class SharedFolderServer(RequestServer):
    """Answers one request. WsgiDAV chooses a method by its name."""

    def _evaluate_if_headers(self, resource, environ):
        check_preconditions(resource, environ)

    def _check_write_permission(self, resource, depth, environ):
        shared_folder.require_unlocked(resource.location, identify(environ))

    def _write_transaction(self, resource, environ, **options):
        if resource is not None:  # WsgiDAV's own refusal would not say who has the lock.
            self._check_write_permission(resource, "0", environ)
        return super()._write_transaction(resource, environ, **options)

    def do_GET(self, environ, start_response):
        is_head = environ["REQUEST_METHOD"] == "HEAD"
        with locate(environ["PATH_INFO"]).open("rb") as content:
            environ["files.content"] = content
            yield from self._send_resource(environ, start_response, is_head_method=is_head)

    do_HEAD = do_GET

    def do_PUT(self, environ, start_response):
        if "HTTP_CONTENT_RANGE" in environ or "HTTP_CONTENT_ENCODING" in environ:
            raise DAVError(HTTPStatus.BAD_REQUEST, "Send the whole file, without an encoding.")
        target = locate(environ["PATH_INFO"])
        requester = identify(environ)

        def check():
            if target.is_dir():
                raise DAVError(HTTPStatus.METHOD_NOT_ALLOWED, "A folder has this name, so choose another.")
            check_preconditions(find_resource(target, environ), environ)
            shared_folder.require_writable(target, requester)

        modified_s = read_time_s(environ)
        try:
            is_new, status = shared_folder.save(
                read_complete_body(environ), target, requester.user, check, modified_s
            )
        except Exception:
            with suppress(Pebkac):  # The client has left.
                skip_body(environ["files.body"])
            with CHANGES:
                failed_saves.remember((target, requester.user), time.monotonic())
            raise
        headers = [("ETag", f'"{compute_etag(status)}"')]
        if modified_s is not None:
            headers.append(("X-OC-Mtime", "accepted"))
        return respond(start_response, get_success(is_new), headers)

    def do_COPY(self, environ, start_response):
        source, target, may_overwrite = self._read_transfer(environ)

        def check():
            shared_folder.require_existing(source)
            check_preconditions(find_resource(source, environ), environ)

        is_new = shared_folder.copy(
            source,
            target,
            identify(environ),
            check,
            may_overwrite=may_overwrite,
            with_children=source.is_file() or environ.get("HTTP_DEPTH") != "0",
        )
        return respond(start_response, get_success(is_new))

    def do_MOVE(self, environ, start_response):
        source, target, may_overwrite = self._read_transfer(environ)
        with CHANGES:
            shared_folder.require_existing(source)
            check_preconditions(find_resource(source, environ), environ)
            is_new = shared_folder.move(source, target, identify(environ), may_overwrite=may_overwrite)
        return respond(start_response, get_success(is_new))

    def do_DELETE(self, environ, start_response):
        path = locate(environ["PATH_INFO"])
        is_permanent = "permanent" in environ["files.client"].uparam
        with CHANGES:
            shared_folder.require_existing(path)
            check_preconditions(find_resource(path, environ), environ)
            refuse_cleanup(path, environ)
            if path.is_file() and not is_permanent:
                shared_folder.delete_drive_file(path, identify(environ))
            else:
                shared_folder.delete([path], identify(environ), is_permanent=is_permanent)
        cancel_orphaned_uploads(environ["files.client"])
        return respond(start_response, HTTPStatus.OK)

    def do_MKCOL(self, environ, start_response):
        with CHANGES:
            return super().do_MKCOL(environ, start_response)

    def do_LOCK(self, environ, start_response):
        with CHANGES:
            return super().do_LOCK(environ, start_response)

    def _read_transfer(self, environ):
        """Return the source and the target of a `COPY` or `MOVE`, and whether it may overwrite."""
        overwrite = environ.get("HTTP_OVERWRITE", "T")
        if "HTTP_DESTINATION" not in environ or overwrite not in ("T", "F"):
            raise DAVError(HTTPStatus.BAD_REQUEST, "Send a Destination, and T or F as Overwrite.")
        return locate(environ["PATH_INFO"]), locate_url(environ["HTTP_DESTINATION"]), overwrite == "T"


def open_body(client):
    """Return an iterator over the chunks of a request's body."""
    if client.headers.get("expect", "").lower() == "100-continue":
        client.s.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
    if "content-length" not in client.headers and "transfer-encoding" not in client.headers:
        return iter(())
    chunks, _ = client.get_body_reader()
    return chunks


def skip_body(chunks):
    """Read the rest of a refused body, because a sender that is cut off would not read the reason."""
    for _ in chunks:
        pass


def read_xml(chunks):
    """Return a whole body. Raises `DAVError` (413) if it is too long."""
    body = b""
    for chunk in chunks:
        body += chunk
        if len(body) > XML_BYTES_MAX:
            raise DAVError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "The request's body is too long.")
    return body


def build_environ(client, chunks):
    """Return the WSGI environment for copyparty's request. Only a `PUT` leaves its body in `chunks`."""
    body = b"" if client.mode == "PUT" else read_xml(chunks)
    environ = {f"HTTP_{name.upper().replace('-', '_')}": value for name, value in client.headers.items()}
    # A file can be replaced by one with an earlier time, so only its entity tag shows that it is unchanged.
    environ.pop("HTTP_IF_MODIFIED_SINCE", None)
    if "HTTP_IF_MATCH" in environ:
        environ.pop("HTTP_IF_UNMODIFIED_SINCE", None)
    return environ | {
        "REQUEST_METHOD": client.mode,
        "PATH_INFO": f"/{client.vpath}",
        "CONTENT_LENGTH": str(len(body)),
        "wsgi.input": io.BytesIO(body),
        "wsgidav.app": SingleShare(),
        "wsgidav.auth.user_name": client.uname,
        "wsgidav.config": {"block_size": BLOCK_BYTES, "add_header_MS_Author_Via": True},
        "wsgidav.provider": PROVIDER,
        "wsgidav.verbose": 1,
        "files.body": chunks,
        "files.client": client,
    }


@contextmanager
def translate_errors():
    """Explain the failures of the volume that a person can do something about.

    Raises:
        DAVError: 404, 507 or 400, in place of an `OSError`.
    """
    try:
        yield
    except FileNotFoundError, NotADirectoryError:
        raise DAVError(HTTPStatus.NOT_FOUND, "This has already been moved or deleted.") from None
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DAVError(HTTPStatus.INSUFFICIENT_STORAGE, shared_folder.NO_SPACE) from None
        if error.errno == errno.ENAMETOOLONG:
            raise DAVError(HTTPStatus.BAD_REQUEST, "The name is too long, so choose another.") from None
        raise


def reply_with_error(client, error):
    """Answer with the XML that WebDAV defines for a `DAVError`, or else with its sentence."""
    if error.err_condition is not None:
        mime, body = error.get_response_page()
    elif error.value == HTTPStatus.NOT_MODIFIED:
        mime = None
        body = b""
    else:
        mime = "text/plain; charset=utf-8"
        body = (error.context_info or HTTPStatus(error.value).phrase).encode(errors="replace")
    client.reply(body, error.value, mime)


def answer_with_webdav(client):
    """Answer copyparty's request with WsgiDAV, and return whether its connection can serve another."""

    def start_response(status, headers, exc_info=None):
        fields = dict(headers)
        fields.pop("Date", None)
        length = fields.pop("Content-Length")
        client.permit_caching()
        if "dl" in client.uparam:
            fields["Content-Disposition"] = gen_content_disposition(client.vpath.rpartition("/")[2])
        # copyparty adds the headers that keep a browser from running an uploaded page.
        client.send_headers("oh_f", length, int(status.split()[0]), headers=fields)

    chunks = open_body(client)
    try:
        with translate_errors():
            response = SharedFolderServer(PROVIDER)(build_environ(client, chunks), start_response)
            with closing(response):
                for block in response:
                    client.s.sendall(block)
    except DAVError as error:
        skip_body(chunks)
        reply_with_error(client, error)
    except ConnectionError, TimeoutError:  # The client has left, as a player does to seek.
        return False
    return True
