"""Translates the mounts of a Compose file: volumes, bind mounts, `tmpfs`, configs and secrets.

A service moves between nodes, so no host directory is mounted. Files next to the Compose file are uploaded,
either as content that each deployment replaces, or as the initial data of a volume.

Invariants:
- A directory that was persistent stays persistent.
- No absolute host path is read, except for the time zone.
- Files that look private are uploaded as secrets or not at all.
"""

from __future__ import annotations

import hashlib
import itertools
import posixpath
import re
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Any, Final

from msgspec.structs import replace

from colla.client.compose.reading import (
    Reading,
    Table,
    Unfit,
    flag,
    mode,
    number,
    pairs,
    size_bytes,
    table,
    text,
    texts,
)
from colla.client.compose.variables import Variables
from colla.model.service import SECRET_MARK, Mount

LOOKED_AT_MAX: Final = 5000
"""The most directory entries that are inspected to decide whether a directory holds data."""
PRIVATE_FILE: Final = re.compile(r"\.env|.*\.(env|key)|.*key\.pem|id_(rsa|ed25519|ecdsa)|\.htpasswd")
_TIME_ZONE: Final = ("/etc/localtime", "/etc/timezone")
_IN_EVERY_IMAGE: Final = re.compile(
    r"/dev/(u?random|null|shm)|/etc/(ssl/certs|ca-certificates|pki|hosts|resolv\.conf|machine-id|TZ)(/.*)?|/usr/share/zoneinfo.*"
)
_ENGINE: Final = re.compile(r".*(docker|podman|containerd)\.sock|/var/lib/docker(/.*)?")
_OF_THE_COMPUTER: Final = re.compile(
    r"/(dev|proc|sys|run|var/run|boot|lib/modules|tmp/\.X11-unix)(/.*)?|/(etc|var|usr|usr/src|var/log|etc/passwd|etc/group)?|.*\.sock"
)
_A_FILE: Final = re.compile(
    r".*(\.(ya?ml|json|toml|ini|conf|cnf|cfg|xml|env|sh|sql|js|py|php|txt|pem|crt|key|html|css|png|ico|svg|log|db|sqlite3?|properties|template)"
    r"|Caddyfile|\w\.config)"
)
_DATA: Final = re.compile(
    r"(?i)(?<![a-z])(\w*data|db|database|uploads?|media|storage|backups?|var/lib)(?![a-z])"
)
_DATA_INSIDE: Final = re.compile(r"PG_VERSION|ibdata1|WiredTiger|uploads|.*\.(db|sqlite3?|rdb|aof)")
_CODE_INSIDE: Final = re.compile(
    r"Dockerfile|package\.json|.*\.(py|[jt]sx?|php|rb|go|rs|java|vue|html|sh|sql)"
)


class Mounts:
    """The mounts of one Compose project.

    Attributes:
        files: The local paths or bytes to upload, by their path in the stored object.
        volumes: A description of each persistent volume for users, by the volume's name.
    """

    def __init__(self, reading: Reading, variables: Variables, whole: Table, own: Table) -> None:
        self._reading, self._variables, self._whole = reading, variables, whole
        self.files: dict[str, Path | bytes] = {}
        self.kept: dict[str, str] = {}
        self._services: Mapping[str, Table] = whole["services"]
        known = reading.circumstances
        binds = [
            one
            for service in self._services.values()
            for one in service.get("volumes", ())
            if one["type"] == "bind"
        ]
        self._inline = {one["source"]: one["content"] for one in binds if isinstance(one.get("content"), str)}
        self._written_at: dict[str, list[str]] = {_plain(one["source"]): [] for one in binds if one["source"]}
        for one in binds:
            if one["source"] and not flag(one.get("read_only")):
                self._written_at[_plain(one["source"])].append(text(one.get("target")))
        programs = known.before.programs if known.before else ()
        self._kept_before = {one.source.partition("/")[0] for program in programs for one in program.mounts}
        self._said_kept = (*known.said.keep, *texts(own.get("volume.paths")))
        self._to_keep = self._kept_before | {_volume_for(_plain(one)) for one in self._said_kept}
        self._kept_at: set[str] = set()

    def check_kept(self) -> None:
        """Report an error for each path that the user asked to persist but that is not in a volume.

        Call this after all mounts are read. Without the check, the user would wrongly rely on the path for
        data.
        """
        kept = [PurePosixPath(_plain(one)) for one in (*self.kept.values(), *sorted(self._kept_at))]
        for asked in self._said_kept:
            path = PurePosixPath(_plain(asked))
            around = not path.is_absolute() and any(one.is_relative_to(path) for one in kept)
            if not around and not any(map(path.is_relative_to, kept)):
                how = "use a directory as it appears left of the colon under `volumes`, or add it there"
                self._reading.refuse(f"volume {asked}", f"the file mounts no such directory: {how}")

    def of(self, name: str, borrowers: tuple[str, ...] = ()) -> tuple[Mount, ...]:
        """Return the mounts of the Compose service `name`. If two have the same target, the later one wins.

        Args:
            borrowers: The services that led here through `volumes_from`, used to detect cycles.
        """
        service, found = self._services[name], list[Mount]()
        with self._reading.at(f"{name}.volumes_from"):
            for entry in texts(service.get("volumes_from")):
                lender, _, how = entry.partition(":")
                if lender not in self._services or lender in borrowers or len(borrowers) > 2:
                    raise Unfit(f"{entry} is not a service in this file with its own volumes")
                lent = self.of(lender, (*borrowers, name))
                found += [
                    replace(one, read_only=one.read_only or how == "ro")
                    for one in lent
                    if one.kind != "tmpfs"
                ]
        readers = {"volumes": self._volume, "tmpfs": self._tmpfs}
        if not borrowers:
            readers |= {"configs": self._config, "secrets": self._secret}
        for key, read in readers.items():
            for entry in service.get(key, ()):
                with self._reading.at(f"{name}.{key}"):
                    found += read(name, entry)
        mounts = tuple({one.target: one for one in found}.values())
        self._kept_at.update(one.target for one in mounts if one.kind == "volume")
        return mounts

    def _volume(self, name: str, entry: Any) -> Iterator[Mount]:
        kind, source, options = entry["type"], entry["source"], table(entry.get("volume"))
        mount = Mount("volume", _target(entry.get("target")), read_only=flag(entry.get("read_only")))
        declared = table(self._whole["volumes"].get(source)) if kind == "volume" else {}
        driver = table(declared.get("driver_opts"))
        if kind == "tmpfs":
            said = table(entry.get("tmpfs"))
            yield Mount(
                "tmpfs", mount.target, mode=mode(said.get("mode")), size_bytes=size_bytes(said.get("size"))
            )
        elif kind == "bind" and source:
            yield from self._bind(source, mount, entry)
        elif kind not in ("volume", "bind"):
            raise Unfit(f"the mount type {kind} is not supported; use volume, bind or tmpfs")
        elif driver.get("type") not in (None, "", "none", "tmpfs", "bind", "local") or declared.get(
            "driver"
        ) not in (None, "local"):
            raise Unfit(
                f"{source} is remote or needs a volume driver; remove `driver` and `driver_opts` to let colla store it"
            )
        else:
            if declared.get("external") not in (None, "false") or driver:
                self._reading.note(source, "replaced by a colla volume, which starts empty")
            whole = _safe(source or f"{name}{mount.target}".replace("/", "-"))
            self.kept.setdefault(whole, source or f"{mount.target} of {name}")
            part = _safe(posixpath.normpath(posixpath.join(whole, text(options.get("subpath")).lstrip("/"))))
            yield replace(mount, source=part, no_copy=flag(options.get("nocopy")))

    def _bind(self, source: str, mount: Mount, entry: Table) -> Iterator[Mount]:
        reading, content = self._reading, entry.get("content", self._inline.get(source))
        source = _plain(source)
        a_folder = flag(entry.get("is_directory", entry.get("isDirectory")))
        a_file = not a_folder and _A_FILE.fullmatch(source) and _A_FILE.fullmatch(mount.target)
        if content is not None and not a_folder:
            runs = text(content).startswith("#!") or source.endswith(".sh")
            yield self._written(
                replace(mount, mode=mode(entry.get("mode")) or (0o755 if runs else 0o644)), content
            )
        elif source in _TIME_ZONE and Path(source).is_file():
            yield self._content(mount, Path(source).read_bytes())
        elif source in _TIME_ZONE or _IN_EVERY_IMAGE.fullmatch(source):
            reading.note(source, "not mounted, because the container has its own")
        elif _ENGINE.fullmatch(source):
            raise Unfit(f"{source} would expose the container engine, and so give full control of another member's machine")
        elif _OF_THE_COMPUTER.fullmatch(source):
            raise Unfit(f"{source} is a host system path, which services cannot access")
        elif source.startswith(("/", "~")):
            if a_file:
                raise Unfit(
                    f"the host file {source} cannot be mounted; copy it next to the Compose file and use ./{posixpath.basename(source)}"
                )
            reading.note(source, "replaced by a colla volume, which starts empty")
            yield self._kept(mount, source)
        elif (path := reading.beside(source)).is_file():
            yield self._file(mount, path)
        elif path.is_dir() and any(path.iterdir()):
            yield self._folder(mount, source, path)
        elif a_file and not path.is_dir():
            raise reading.missing(path)
        else:
            yield self._kept(mount, source)

    def _kept(self, mount: Mount, source: str) -> Mount:
        """Return a volume mount.

        A directory inside a persistent one shares its volume, unless it had its own before.
        """
        path = PurePosixPath(source)
        around = [str(one) for one in (path, *path.parents)]
        before = [one for one in around if _volume_for(one) in self._kept_before]
        outer = [one for one in around[1:] if one in self._written_at and self._holds_data(one)]
        whole = (before or outer[-1:] or around)[0]
        self.kept.setdefault(_volume_for(whole), whole if whole[0] in "/~." else f"./{whole}")
        return replace(mount, source=str(_volume_for(whole) / path.relative_to(whole)))

    def _holds_data(self, source: str) -> bool:
        """Guess whether a bind-mounted directory holds data or code. A Compose file does not say which."""
        path = PurePosixPath(source)
        if source[0] in "/~" or any(_volume_for(str(one)) in self._to_keep for one in (path, *path.parents)):
            return True
        entries = itertools.islice(self._reading.beside(source).rglob("*"), LOOKED_AT_MAX)
        inside, written = (
            [one.name for one in entries if "node_modules" not in one.parts],
            self._written_at[source],
        )
        if not inside or not written:
            return not inside
        if any(map(_DATA_INSIDE.fullmatch, inside)):
            return True
        if all(re.match(r"/etc/|/docker-entrypoint", one) for one in written):
            return False
        return any(map(_DATA.search, (path.name, *written))) or not any(map(_CODE_INSIDE.fullmatch, inside))

    def _folder(self, mount: Mount, source: str, path: Path) -> Mount:
        content = self._content(mount, path)
        if self._holds_data(source):
            how = "becomes a volume that starts with the current files (which every member can read); later deployments do not overwrite it"
            self._reading.note(source, how)
            return replace(self._kept(mount, source), seed=content.source)
        if self._written_at[source]:
            how = "replaced by each deployment; the program's writes there are lost unless you pass it to --volume"
            self._reading.note(source, how)
        return content

    def _file(self, mount: Mount, path: Path) -> Mount:
        shown = self._reading.shown(path)
        if _DATA_INSIDE.fullmatch(path.name) and not mount.read_only:
            raise Unfit(
                f"{shown} is a file, but only directories can be persistent; mount a directory and store the file in it"
            )
        if not mount.read_only:
            self._reading.note(shown, "replaced by each deployment; the program's writes to it are lost")
        if PRIVATE_FILE.fullmatch(path.name) or path in self._reading.private:
            return self._written(
                mount,
                self._variables.kept(_capitals(f"file {shown}"), self._reading.text_of(path), private=True)
                or "",
            )
        return self._content(mount, path)

    def _written(self, mount: Mount, content: str) -> Mount:
        return replace(self._content(mount, content.encode()), filled=bool(SECRET_MARK.search(content)))

    def _content(self, mount: Mount, what: Path | bytes) -> Mount:
        named = (
            self._reading.shown(what).encode()
            if isinstance(what, Path)
            else b"\0%r\0%b" % ((mount.mode, mount.owner), what)
        )
        place = f"content/{hashlib.sha256(named).hexdigest()[:16]}"
        self.files[place] = what
        return replace(mount, kind="content", source=place)

    def _tmpfs(self, name: str, entry: Any) -> Iterator[Mount]:
        target, _, said = text(entry).partition(":")
        options = pairs(said.split(","))
        owner = (number(options.get("uid")), number(options.get("gid")))
        yield Mount(
            "tmpfs",
            _target(target),
            mode=mode(options.get("mode")),
            size_bytes=size_bytes(options.get("size")),
            owner=owner,
        )

    def _declared(self, section: str, entry: Any, folder: str) -> tuple[str, Table, Mount]:
        use = entry if isinstance(entry, dict) else {"source": entry}
        source = text(use.get("source"))
        if source not in self._whole[section]:
            raise Unfit(f"{source!r} is not defined in the top-level `{section}` section")
        target = _target(posixpath.join(folder, text(use.get("target")) or source))
        owner = (number(use.get("uid")), number(use.get("gid")))
        mount = Mount("content", target, read_only=True, mode=mode(use.get("mode")) or 0o444, owner=owner)
        return source, table(self._whole[section][source]), mount

    def _config(self, name: str, entry: Any) -> Iterator[Mount]:
        source, declared, mount = self._declared("configs", entry, "/")
        if declared.get("file"):
            path = self._reading.beside(declared["file"])
            if not path.exists():
                raise self._reading.missing(path)
            yield self._file(mount, path)
        else:
            yield self._written(
                mount, text(declared["content"]) if "content" in declared else self._asked(source, declared)
            )

    def _secret(self, name: str, entry: Any) -> Iterator[Mount]:
        source, declared, mount = self._declared("secrets", entry, "/run/secrets")
        path = self._reading.beside(declared["file"]) if declared.get("file") else None
        if path is not None and path.is_file():
            self._reading.private.add(path)
            yield self._written(
                mount,
                self._variables.kept(_capitals(source), self._reading.text_of(path), private=True) or "",
            )
        else:
            yield self._written(mount, self._asked(source, declared))

    def _asked(self, source: str, declared: Table) -> str:
        variable = text(declared.get("environment")) or _capitals(source)
        if value := self._variables.value(variable):
            return value
        if re.fullmatch(r"(DB|DATABASE|POSTGRES|MYSQL|MARIADB|MONGO|REDIS)\w*PASS(WORD)?", variable):
            return self._variables.generate(variable)
        self._variables.ask(variable, required=True, about=f"the content of {declared.get('file') or source}")
        return ""


def _capitals(name: str) -> str:
    return re.sub("[^A-Z0-9]+", "_", name.upper())


def _plain(source: str) -> str:
    return re.sub("^/+", "/", posixpath.normpath(source))


def _volume_for(source: str) -> str:
    words = re.sub("[^A-Za-z0-9]+", "-", source)[-80:].strip("-") or "folder"
    return f"{words}-{hashlib.sha256(source.encode()).hexdigest()[:8]}"


def _safe(path: str) -> str:
    return re.sub(r"[^A-Za-z0-9_./-]|(?<![^/])[.-]", lambda odd: f"_{ord(odd[0]):x}", path)


def _target(said: Any) -> str:
    path = posixpath.normpath("/" + text(said).strip().lstrip("/"))
    if path == "/":
        raise Unfit(f"{text(said)!r} is not a valid mount target")
    return path
