"""Admits only those uploads from the page that fit into the volume, and removes those that will not finish.

copyparty writes an upload to `.NAME.PARTIAL`, reserves its name with an empty file, and describes it with a
"job" in its registry. Its own options do too little: `df` remembers the free space for five minutes, and
`rm-partial` keeps the hidden file if someone has deleted the empty one.

Invariant: an upload replaces nothing but its own empty file.
"""

import os
import shutil
import time
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

from copyparty.up2k import Up2k
from copyparty.util import Pebkac
from shared_folder import (
    CHANGES,
    DATA,
    PARTIAL_NAME,
    TRASH,
    Requester,
    authors,
    compute_etag,
    is_reservation,
    list_locks,
    locate,
    require_unlocked,
    stamp,
)
from trash import TRASH_NAME

IDLE_S_MAX = 3600
"""How long a sleeping phone can resume an upload. After that, it starts the file again."""
CONTESTED_IDLE_S_MAX = 120
"""The same limit if another upload would be refused."""
NAME_BYTES_MAX = 255
"""copyparty shortens a name that has no room for its additions, and its files then look finished."""
SUFFIX_BYTES_MAX = 32
"""What copyparty adds to a name that is taken."""
NAME_TAKEN = "Somebody has taken this name, so upload it again."
NO_SPACE = HTTPStatus.INSUFFICIENT_STORAGE


def list_jobs(up2k):
    """Return the unfinished uploads. The caller holds the registry's lock."""
    return [job for jobs in up2k.registry.values() for job in jobs.values() if "done" not in job]


def get_partial(job):
    return DATA / job["prel"] / job["tnam"]


def get_target(job):
    return DATA / job["prel"] / job["name"]


def remove_files(partial, reservation):
    if is_reservation(reservation):
        reservation.unlink()
    partial.unlink(missing_ok=True)


def remove_orphans(jobs, *, with_trash=True):
    """Remove the files of all uploads but `jobs`. A second attempt would otherwise get another name."""
    active = {get_partial(job) for job in jobs}
    for folder, subfolders, names in os.walk(DATA):
        if not with_trash and folder == str(DATA):
            subfolders.remove(TRASH_NAME)
        for name in filter(PARTIAL_NAME.fullmatch, names):
            partial = Path(folder, name)
            if partial not in active:
                remove_files(partial, partial.with_name(partial.stem[1:]))


def remove_abandoned(up2k, idle_s_max=IDLE_S_MAX):
    """Remove the uploads that are idle or have lost a file. The caller holds the locks of `clean_up`."""
    for job in list_jobs(up2k):
        partial = get_partial(job)
        reservation = get_target(job)
        try:
            is_idle = time.time() - partial.stat().st_mtime > idle_s_max
            is_abandoned = is_idle or not is_reservation(reservation)
        except FileNotFoundError, NotADirectoryError:
            is_abandoned = True
        # A part that is still being written would count toward a second attempt, whose file lacks it.
        if job["busy"] or not is_abandoned:
            continue
        del up2k.registry[job["ptop"]][job["wark"]]
        if partial.exists() or reservation.exists():
            remove_files(partial, reservation)
        else:  # Its folder may have moved.
            remove_orphans(list_jobs(up2k))


def count_free_bytes(up2k):
    """Return what the volume has left when the unfinished uploads are complete."""
    missing_bytes = 0
    for job in list_jobs(up2k):
        with suppress(FileNotFoundError):  # A canceled upload needs no more.
            missing_bytes += job["size"] - get_partial(job).stat().st_size
    volume = shutil.disk_usage(DATA)
    # `volume.free` would leave out the space that the nodes free on demand.
    return volume.total - volume.used - missing_bytes


def reserve_name(up2k, folder, job, now, reserve=Up2k._untaken):
    """Name an upload, after deleting trash to free space.

    Raises:
        Pebkac: It does not fit (507), or its name is too long (400).
        DAVError: Its name is not allowed, or its folder is locked.
    """
    target = locate(f"{job['prel']}/{job['name']}")
    added_bytes = SUFFIX_BYTES_MAX if target.exists() else 0
    if len(os.fsencode(f".{target.name}.PARTIAL")) + added_bytes > NAME_BYTES_MAX:
        raise Pebkac(HTTPStatus.BAD_REQUEST.value, "The name is too long, so choose another.")
    require_unlocked(target.parent, Requester(job["user"]))
    if not target.exists():  # It gets another name otherwise.
        require_unlocked(target, Requester(job["user"]))
    TRASH.free(job["size"] - count_free_bytes(up2k), time.time_ns())
    if job["size"] > count_free_bytes(up2k):
        raise Pebkac(NO_SPACE.value, "There is not enough space for this file.")
    name = reserve(up2k, folder, job, now)
    # An upload whose folder has moved during its last part would otherwise publish this one's parts.
    for other in list_jobs(up2k):
        if get_target(other) == target.with_name(name):
            del up2k.registry[other["ptop"]][other["wark"]]
    return name


def forget_finished(up2k, request):
    """Forget an earlier upload of the same content, unless the request only asks whether it has finished.

    copyparty would copy that file in place, or report success although somebody has replaced it since.
    """
    jobs = up2k.registry.get(request["ptop"], {})
    identifier = up2k._get_wark(request)
    job = jobs.get(identifier)
    if job is None or "done" not in job:
        return
    target = get_target(job)
    is_unchanged = target.is_file() and compute_etag(target.stat()) == job["etag"]
    if target != get_target(request) or not is_unchanged:
        del jobs[identifier]


def answer_handshake(up2k, request, *details, answer=Up2k._handle_json):
    """Start or resume an upload. An idle one yields if it has the space or the same content."""
    request.pop("replace", None)  # copyparty would delete the old file before the new one arrives.
    with CHANGES:
        remove_abandoned(up2k)
        forget_finished(up2k, request)
        TRASH.prune(time.time_ns())
        try:
            return answer(up2k, dict(request), *details)
        except Pebkac:
            remove_abandoned(up2k, CONTESTED_IDLE_S_MAX)
            return answer(up2k, request, *details)


def finish_upload(up2k, root, identifier, finish=Up2k._finish_upload):
    """Give a complete upload its name.

    Raises:
        Pebkac: 400 if a network drive has taken the name meanwhile. The page then starts again under another.
    """
    with CHANGES:
        job = up2k.registry[root].get(identifier)
        if job is None:
            raise Pebkac(HTTPStatus.BAD_REQUEST.value, NAME_TAKEN)
        target = get_target(job)
        if not is_reservation(target) or not get_partial(job).exists() or list_locks(target):
            get_partial(job).unlink(missing_ok=True)
            del up2k.registry[root][identifier]
            raise Pebkac(HTTPStatus.BAD_REQUEST.value, NAME_TAKEN)
        finish(up2k, root, identifier)
        stamp(target, target.stat().st_mtime)
        authors.remember(target, job["user"])
        job["etag"] = compute_etag(target.stat())


def clean_up(up2k):
    with up2k.mutex, up2k.reg_mutex, CHANGES:
        remove_abandoned(up2k)


def cancel_orphaned_uploads(client):
    """Cancel the uploads whose file or folder a request has just deleted."""
    clean_up(client.conn.hsrv.broker.hub.up2k)


def clean_up_regularly(up2k):
    clean_up(up2k)
    TRASH.prune(time.time_ns())


def manage_uploads():
    """Remove what the previous replica was still receiving, and extend copyparty before it starts."""
    remove_orphans([], with_trash=False)  # Thousands of versions would delay a failover.
    Up2k._untaken = reserve_name
    Up2k._handle_json = answer_handshake
    Up2k._finish_upload = finish_upload
    # This runs every five minutes. No later replica could read the snapshot.
    Up2k.do_snapshot = clean_up_regularly
