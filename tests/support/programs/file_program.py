"""A program that applies file operations to its volume. A test applies the same ones to a plain directory."""

from __future__ import annotations

import ctypes
import errno
import hashlib
import json
import mmap
import os
import signal
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

AT_FDCWD = -100
PUNCH_HOLE = 3
MAPPING_BYTES = 1 << 20
SET_TIME_NS_MAX = 10**18
"""Later modification times come from a clock, so they differ between two trees."""

libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p


class DescribedEntry(NamedTuple):
    """What a program sees at a path. `content` is a file's hash or a link's target."""

    inode: int
    links: int
    mode: int
    content: str
    set_mtime_ns: int | None
    xattrs: dict[str, str]


def check_result(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), "the call failed")


def make_data(seed: int, count: int) -> bytes:
    return Random(seed).randbytes(count) if seed else bytes(count)


class FileOperations:
    """The operations on one directory. A `file` is a relative path, or a key of `descriptors`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.descriptors: dict[int, int] = {}
        self.mappings: dict[int, int] = {}

    def apply(self, name: str, *arguments: Any) -> Any:
        """Call a method, and return its result or the name of its error."""
        try:
            return getattr(self, name)(*arguments)
        except OSError as error:
            return errno.errorcode[error.errno or 0]

    @contextmanager
    def _opened(self, file: str | int, flags: int = os.O_WRONLY) -> Iterator[int]:
        if isinstance(file, int):
            yield self.descriptors[file]
            return
        descriptor = os.open(self.root / file, flags | os.O_NOFOLLOW, 0o600)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def write(self, file: str | int, offset: int, count: int, seed: int, flags: int = 0) -> int:
        with self._opened(file, os.O_WRONLY | os.O_CREAT | flags) as descriptor:
            return os.pwrite(descriptor, make_data(seed, count), offset)

    def read(self, file: str | int) -> str:
        with self._opened(file, os.O_RDONLY) as descriptor:
            data = b""
            # A read stops short before a page that fails, and only the next one reports the error.
            while more := os.pread(descriptor, os.fstat(descriptor).st_size + 1, len(data)):
                data += more
            return hashlib.sha1(data).hexdigest()

    def truncate(self, file: str | int, size: int) -> None:
        with self._opened(file) as descriptor:
            os.ftruncate(descriptor, size)

    def punch(self, file: str | int, offset: int, count: int) -> None:
        with self._opened(file) as descriptor:
            check_result(libc.fallocate(descriptor, PUNCH_HOLE, ctypes.c_long(offset), ctypes.c_long(count)))

    def set_time(self, file: str | int, time_ns: int) -> None:
        with self._opened(file, os.O_RDONLY) as descriptor:
            os.utime(descriptor, ns=(time_ns, time_ns))

    def chmod(self, file: str | int, mode: int) -> None:
        with self._opened(file, os.O_RDONLY) as descriptor:
            os.fchmod(descriptor, mode)

    def set_xattr(self, file: str | int, name: str, value: str | None) -> None:
        with self._opened(file, os.O_RDONLY) as descriptor:
            if value is None:
                os.removexattr(descriptor, name)
            else:
                os.setxattr(descriptor, name, value.encode())

    def mkdir(self, path: str) -> None:
        (self.root / path).mkdir(0o700)

    def rmdir(self, path: str) -> None:
        (self.root / path).rmdir()

    def unlink(self, path: str) -> None:
        (self.root / path).unlink()

    def symlink(self, path: str, target: str) -> None:
        (self.root / path).symlink_to(target)

    def link(self, source: str, path: str) -> None:
        os.link(self.root / source, self.root / path, follow_symlinks=False)

    def rename(self, source: str, path: str, flags: int) -> None:
        old = bytes(self.root / source)
        check_result(libc.renameat2(AT_FDCWD, old, AT_FDCWD, bytes(self.root / path), flags))

    def open(self, key: int, path: str) -> None:
        self.close(key)
        self.descriptors[key] = os.open(self.root / path, os.O_RDWR | os.O_NOFOLLOW)

    def store(self, key: int, offset: int, count: int, seed: int) -> None:
        """Write through a mapping, which unlike Python's may be longer than its file, and flush nothing."""
        if key not in self.mappings:
            os.utime(self.descriptors[key])  # File systems differ in when a mapped write sets the time.
            self.mappings[key] = libc.mmap(
                None, MAPPING_BYTES, mmap.PROT_WRITE, mmap.MAP_SHARED, self.descriptors[key], ctypes.c_long(0)
            )
        ctypes.memmove(self.mappings[key] + offset, make_data(seed, count), count)

    def close(self, *keys: int) -> None:
        for key in keys:
            if key in self.descriptors:
                os.close(self.descriptors.pop(key))
            if key in self.mappings:
                check_result(libc.munmap(ctypes.c_void_p(self.mappings.pop(key)), MAPPING_BYTES))

    def apply_on_signal(self, *operation: Any) -> None:
        """Apply an operation at SIGUSR1, and then stop the process if it has succeeded."""

        def apply_and_stop(*_: object) -> None:
            getattr(self, operation[0])(*operation[1:])
            signal.raise_signal(signal.SIGSTOP)

        signal.signal(signal.SIGUSR1, apply_and_stop)

    def describe(self, prefix: str = "") -> dict[str, DescribedEntry]:
        """Return all entries by path, each directory before its contents."""
        tree = {}
        for entry in sorted((self.root / prefix).iterdir()):
            path = prefix + entry.name
            found = entry.lstat()
            names = os.listxattr(entry, follow_symlinks=False)
            xattrs = {name: os.getxattr(entry, name).decode() for name in names if name.startswith("user.")}
            if stat.S_ISDIR(found.st_mode):
                tree[path] = DescribedEntry(found.st_ino, 1, found.st_mode, "", None, xattrs)
                tree |= self.describe(path + "/")
            else:
                content = self.read(path) if stat.S_ISREG(found.st_mode) else str(entry.readlink())
                time_ns = found.st_mtime_ns if found.st_mtime_ns < SET_TIME_NS_MAX else None
                tree[path] = DescribedEntry(
                    found.st_ino, found.st_nlink, found.st_mode, content, time_ns, xattrs
                )
        return tree


def main() -> None:
    operations = FileOperations(Path(os.environ["COLLA_DATA"]))
    run_id = os.urandom(8).hex()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            batch = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "[]")
            body = json.dumps([run_id, [operations.apply(*operation) for operation in batch]])
            self.send_response(200)
            self.end_headers()
            self.wfile.write(body.encode())

        def do_GET(self) -> None:
            self.do_POST()

    HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()


if __name__ == "__main__":
    main()
