"""Admits only uploads that fit into the volume, and removes those that will not finish.

copyparty writes an upload to `.NAME.PARTIAL`, reserves its name with an empty file, and describes it with a
"job" in its registry. Its own options do too little: `df` remembers the free space for five minutes, and
`rm-partial` keeps the hidden file if someone has deleted the empty one.
"""

import os
import shutil
import time
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

from copyparty.up2k import Up2k
from copyparty.util import HTTPCODE, Pebkac
from trash import Trash

DATA = Path(os.environ["COLLA_DATA"]).resolve()
TRASH = Trash(DATA)
IDLE_S_MAX = 3600
"""How long a sleeping phone can resume an upload. After that, it starts the file again."""
CONTESTED_IDLE_S_MAX = 120
"""The same limit if another upload would be refused."""
NO_SPACE = HTTPStatus.INSUFFICIENT_STORAGE


def list_jobs(up2k):
    """Return the unfinished uploads. The caller holds the registry's lock."""
    return [job for jobs in up2k.registry.values() for job in jobs.values() if "done" not in job]


def get_partial(job):
    return DATA / job["prel"] / job["tnam"]


def is_reservation(path):
    """Return whether an upload's name still has its empty file. A WebDAV client may have overwritten it."""
    return path.is_file() and path.stat().st_size == 0


def list_upload_files(up2k):
    """Return both files of each unfinished upload."""
    with up2k.reg_mutex:
        jobs = list_jobs(up2k)
    names = (DATA / job["prel"] / job["name"] for job in jobs)
    return {*map(get_partial, jobs), *filter(is_reservation, names)}


def remove_files(partial, reservation):
    if is_reservation(reservation):
        reservation.unlink()
    partial.unlink(missing_ok=True)


def remove_orphans(jobs):
    """Remove the files of all uploads but `jobs`. A second attempt would otherwise get another name."""
    for partial in set(DATA.rglob(".?*.PARTIAL")) - {get_partial(job) for job in jobs}:
        if partial.is_file():
            remove_files(partial, partial.parent / partial.stem[1:])


def remove_abandoned(up2k, idle_s_max=IDLE_S_MAX):
    """Remove the uploads that are idle or have lost a file. The caller holds the registry's lock."""
    for job in list_jobs(up2k):
        partial = get_partial(job)
        reservation = partial.with_name(job["name"])
        try:
            is_abandoned = time.time() - partial.stat().st_mtime > idle_s_max or not reservation.exists()
        except (FileNotFoundError, NotADirectoryError):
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
    """Name an upload, after freeing trash to make room. Raises `Pebkac` if it does not fit."""
    TRASH.free(job["size"] - count_free_bytes(up2k))
    if job["size"] > count_free_bytes(up2k):
        raise Pebkac(NO_SPACE.value, "There is not enough space for this file.")
    return reserve(up2k, folder, job, now)


def answer_handshake(up2k, request, *details, answer=Up2k._handle_json):
    """Start or resume an upload. An idle one yields if it has the space or the same content."""
    remove_abandoned(up2k)
    TRASH.prune(time.time_ns())
    try:
        return answer(up2k, dict(request), *details)
    except Pebkac:
        remove_abandoned(up2k, CONTESTED_IDLE_S_MAX)
        return answer(up2k, request, *details)


def clean_up(up2k):
    with up2k.mutex, up2k.reg_mutex:
        remove_abandoned(up2k)


def clean_up_regularly(up2k):
    clean_up(up2k)
    TRASH.prune(time.time_ns())


def forget_file(up2k, root, path, *details, forget=Up2k._forget_file):
    """Leave an unfinished upload to `remove_abandoned`. copyparty would keep its other file forever."""
    for job in list_jobs(up2k):
        if DATA / path in (get_partial(job), DATA / job["prel"] / job["name"]):
            return False
    return forget(up2k, root, path, *details)


def delete_files(up2k, *arguments, delete=Up2k.handle_rm):
    """Delete files. Deleting either file of an upload cancels it."""
    outcome = delete(up2k, *arguments)
    clean_up(up2k)
    return outcome


def manage_uploads():
    """Remove what the previous replica was still receiving, and extend copyparty before it starts."""
    remove_orphans([])
    HTTPCODE[NO_SPACE.value] = NO_SPACE.phrase
    Up2k._untaken = reserve_name
    Up2k._handle_json = answer_handshake
    Up2k._forget_file = forget_file
    Up2k.handle_rm = delete_files
    # This runs every five minutes. No later replica could read the snapshot.
    Up2k.do_snapshot = clean_up_regularly
