"""Translates the mounts of a Compose file: volumes, bind mounts, `tmpfs`, configs and secrets.

A service moves between nodes, so no host directory is mounted. Files next to the Compose file are either
uploaded as content that each deployment replaces, or listed as the local data of a volume.

Invariants:
- A writable directory is persistent unless it is plainly source code or `x-colla.code` lists it.
- So is a read-only directory, unless it is plainly code, configuration or a website.
- A directory that was persistent stays persistent unless `x-colla.code` lists it.
- No absolute host path is read, except for the time zone. Copying one into the volume needs a grant.
- Files that look private are uploaded as secrets or not at all.
"""

import hashlib
import os
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Any, Final

from msgspec.structs import replace

from colla.files.text_files import is_present
from colla.model.base_url import URL_PLACEHOLDER
from colla.model.service import SECRET_PLACEHOLDER, VOLUMES, ContainerMount, Specification
from colla.project.compose.bind_directories import classify_file, find_data, has_entries, is_source_code
from colla.project.compose.context import (
    ComposeContext,
    ComposeValueError,
    YamlMapping,
    as_mapping,
    as_pairs,
    as_text,
    as_texts,
    parse_bool,
    parse_file_mode,
    parse_int,
    parse_size_bytes,
)
from colla.project.compose.document import INCLUDED_VALUE_KEY
from colla.project.compose.extension import ComposeExtension
from colla.project.compose.secret_names import SecretClaim
from colla.project.compose.variables import ComposeVariables
from colla.project.grants import GrantRequest
from colla.project.volumes import LocalData

PRIVATE_FILE: Final = re.compile(r"\.env|.*\.(env|key)|.*key\.pem|id_(rsa|ed25519|ecdsa)|\.htpasswd")
_TIME_ZONE: Final = ("/etc/localtime", "/etc/timezone")
_IN_EVERY_IMAGE: Final = re.compile(
    r"/dev/(u?random|null|shm)|/etc/(ssl/certs|ca-certificates|pki|hosts|resolv\.conf|machine-id|TZ)(/.*)?|/usr/share/zoneinfo.*"
)
_ENGINE_PATH: Final = re.compile(r".*(docker|podman|containerd)\.sock|/var/lib/docker(/.*)?")
_HOST_SYSTEM_PATH: Final = re.compile(
    r"/(dev|proc|sys|run|var/run|boot|lib/modules|tmp/\.X11-unix)(/.*)?|/(etc|var|usr|usr/src|var/log|etc/passwd|etc/group)?|.*\.sock"
)
_FILE_NAME: Final = re.compile(
    r".*(\.(ya?ml|json|toml|ini|conf|cnf|cfg|xml|env|sh|sql|js|py|php|txt|pem|crt|key|html|css|png|ico|svg|log|db|sqlite3?|properties|template)"
    r"|Caddyfile|\w\.config)"
)
_DATA_FILE_NAME: Final = re.compile(r"PG_VERSION|ibdata1|WiredTiger|uploads|.*\.(db|sqlite3?|rdb|aof)")


class ComposeMounts:
    """Translates the volumes, bind mounts, tmpfs mounts, configs and secrets of a Compose file.

    A service moves between nodes, so no host directory is mounted: local files are uploaded, and directories
    that hold data become replicated volumes. `read_mounts` fills in the attributes.

    Attributes:
        files: The local paths or bytes to upload, by their relative path in the upload.
        volumes: A description of each persistent volume for users, by the volume's name.
        data: Where Compose would keep each volume on this computer, by the volume's name.
    """

    def __init__(
        self,
        compose_context: ComposeContext,
        variables: ComposeVariables,
        document: YamlMapping,
        extension: ComposeExtension,
    ) -> None:
        self._compose_context = compose_context
        self._variables = variables
        self._document = document
        self.files: dict[str, Path | bytes] = {}
        self.volumes: dict[str, str] = {}
        self.data: dict[str, LocalData] = {}
        self._services: Mapping[str, YamlMapping] = document["services"]
        inputs = compose_context.inputs
        binds = [
            mount
            for service in self._services.values()
            for mount in service.get("volumes", ())
            if mount["type"] == "bind"
        ]
        self._inline = {
            bind["source"]: bind["content"] for bind in binds if isinstance(bind.get("content"), str)
        }
        self._writable_targets: dict[str, list[str]] = {
            _normalize_source(bind["source"]): [] for bind in binds if bind["source"]
        }
        self._read_only_targets: dict[str, list[str]] = {source: [] for source in self._writable_targets}
        for bind in binds:
            targets = self._read_only_targets if parse_bool(bind.get("read_only")) else self._writable_targets
            if bind["source"]:
                targets[_normalize_source(bind["source"])].append(as_text(bind.get("target")))
        self._found_data: dict[str, Path | None] = {}
        """The result of `find_data` for each read-only directory that was inspected."""
        self._inner_mounts: dict[str, list[ContainerMount]] = {}
        """The data directories in each uploaded directory, with relative targets."""
        self._previous_volumes = set[str]()
        renamed = self._recall_volumes(inputs.previous, binds) if inputs.previous else []
        self._code_paths = [_normalize_source(path) for path in extension["code"]]
        self._requested_paths = (*inputs.options.volume_paths, *extension["volume.paths"])
        self._required_volumes = self._previous_volumes | {
            _make_volume_name(_normalize_source(path)) for path in (*self._requested_paths, *renamed)
        }
        self._volume_targets: set[str] = set()

    def _recall_volumes(self, previous: Specification, binds: list[YamlMapping]) -> list[str]:
        """Fill in `_previous_volumes`, and return the sources that rename or bring back a data directory."""
        names = previous.volume.names if previous.volume else {}
        vacated = set()
        uploaded = set()
        for mount in (mount for container in previous.containers for mount in container.mounts):
            if mount.kind == "content":
                uploaded.add(mount.target)
            directory = mount.source.partition("/")[0]
            if names.get(directory, "").startswith((".", "/", "~")):
                source = _normalize_source(names[directory])
                directory = _make_volume_name(source)
                if source not in self._writable_targets:
                    vacated.add(mount.target)
            self._previous_volumes.add(directory)
        stored = {_normalize_source(name) for name in names.values() if name.startswith(".")}
        sources = []
        for bind in (bind for bind in binds if bind["source"]):
            target = posixpath.normpath(as_text(bind.get("target")))
            is_mounted_again = _normalize_source(bind["source"]) in stored and target not in uploaded
            if target in vacated or is_mounted_again:
                sources.append(bind["source"])
        return sources

    def check_requested_volumes(self) -> None:
        """Record an error for each directory that the user asked to persist but that no volume mount covers.

        The user asks with `--volume` or `x-colla.volume.paths`, and would otherwise wrongly assume that data
        there is safe. Call this after `read_mounts` has run for every Compose service.
        """
        for source in self._code_paths:
            if source not in self._writable_targets:
                self._compose_context.add_error(f"x-colla.code {source}", "the file mounts no such directory")
        volumes = [
            PurePosixPath(_normalize_source(volume))
            for volume in (*self.volumes.values(), *sorted(self._volume_targets))
        ]
        for requested in self._requested_paths:
            path = PurePosixPath(_normalize_source(requested))
            around = not path.is_absolute() and any(volume.is_relative_to(path) for volume in volumes)
            if not around and not any(map(path.is_relative_to, volumes)):
                how = "use a directory as it appears left of the colon under `volumes`, or add it there"
                is_option = requested in self._compose_context.inputs.options.volume_paths
                self._compose_context.add_error(
                    f"{'volume' if is_option else 'x-colla.volume.paths'} {requested}",
                    f"the file mounts no such directory: {how}",
                )

    def read_mounts(self, name: str, borrowers: tuple[str, ...] = ()) -> tuple[ContainerMount, ...]:
        """Return the mounts of the Compose service `name`, and add what they need to `files` and `volumes`.

        If two mounts have the same target, the later one wins. Errors are recorded in the `ComposeContext`.

        Args:
            borrowers: In recursive calls, the services that include this one through `volumes_from`. It
                detects cycles.
        """
        service = self._services[name]
        found = list[ContainerMount]()
        with self._compose_context.collect_errors(f"{name}.volumes_from"):
            for entry in as_texts(service.get("volumes_from")):
                lender, _, how = entry.partition(":")
                if lender not in self._services or lender in borrowers or len(borrowers) > 2:
                    raise ComposeValueError(f"{entry} is not a service in this file with its own volumes")
                lent = self.read_mounts(lender, (*borrowers, name))
                found += [
                    replace(mount, read_only=mount.read_only or how == "ro")
                    for mount in lent
                    if mount.kind != "tmpfs"
                ]
        readers = {"volumes": self._read_volume, "tmpfs": self._read_tmpfs}
        if not borrowers:
            readers |= {"configs": self._read_config, "secrets": self._read_secret}
        for key, read in readers.items():
            for entry in service.get(key, ()):
                with self._compose_context.collect_errors(f"{name}.{key}"):
                    found += read(name, entry)
        by_target = {mount.target: mount for mount in found}
        for outer in list(by_target.values()):
            for inner in self._inner_mounts.get(outer.source, ()):
                target = f"{outer.target}/{inner.target}"
                by_target.setdefault(target, replace(inner, target=target, read_only=outer.read_only))
        mounts = tuple(by_target.values())
        self._volume_targets.update(mount.target for mount in mounts if mount.kind == "volume")
        for whole in (
            mount.source.partition("/")[0]
            for mount in mounts
            if mount.kind == "volume" and not mount.read_only
        ):
            if whole in self.data and not self.data[whole].container:
                self.data[whole] = replace(self.data[whole], container=name)
        return mounts

    def _read_volume(self, name: str, entry: Any) -> Iterator[ContainerMount]:
        kind = entry["type"]
        source = entry["source"]
        options = as_mapping(entry.get("volume"))
        mount = ContainerMount(
            "volume", _target(entry.get("target")), read_only=parse_bool(entry.get("read_only"))
        )
        declared = as_mapping(self._document["volumes"].get(source)) if kind == "volume" else {}
        driver = as_mapping(declared.get("driver_opts"))
        if kind == "tmpfs":
            tmpfs = as_mapping(entry.get("tmpfs"))
            yield ContainerMount(
                "tmpfs",
                mount.target,
                mode=parse_file_mode(tmpfs.get("mode")),
                size_bytes=parse_size_bytes(tmpfs.get("size")),
            )
        elif kind == "bind" and source:
            yield from self._read_bind(source, mount, entry)
        elif kind not in ("volume", "bind"):
            raise ComposeValueError(f"the mount type {kind} is not supported; use volume, bind or tmpfs")
        elif driver.get("type") not in (None, "", "none", "tmpfs", "bind", "local") or declared.get(
            "driver"
        ) not in (None, "local"):
            raise ComposeValueError(
                f"{source} is remote or needs a volume driver; remove `driver` and `driver_opts` to let "
                "colla store it"
            )
        else:
            whole = _escape_path(source or f"{name}{mount.target}".replace("/", "-"))
            self.volumes.setdefault(whole, source or f"{name}:{mount.target}")
            if driver.get("type") in ("none", "bind") and driver.get("device"):
                self._add_directory(whole, source, as_text(driver["device"]))
            elif source and not self._compose_context.inputs.confined_to:
                local = LocalData(source, f"{VOLUMES}/{whole}", None, self._name_in_engine(source), "", True)
                self.data.setdefault(whole, local)
            part = _escape_path(
                posixpath.normpath(posixpath.join(whole, as_text(options.get("subpath")).lstrip("/")))
            )
            yield replace(mount, source=part, no_copy=parse_bool(options.get("nocopy")))

    def _name_in_engine(self, source: str) -> str:
        """Return the name that Docker Compose gives to the named volume `source`."""
        declared = as_mapping(self._document["volumes"].get(source))
        external = declared.get("external") or "false"
        if name := as_text((external if isinstance(external, dict) else declared).get("name")):
            return self._variables.reveal_secrets(name)
        project = self._variables.reveal_secrets(self._variables.resolve("COMPOSE_PROJECT_NAME") or "")
        project = project or self._variables.built_in["COMPOSE_PROJECT_NAME"]
        project = re.sub("[^a-z0-9_-]", "", project.lower()).lstrip("_-")
        return f"{project}_{source}" if external == "false" else source

    def _add_directory(self, volume: str, name: str, source: str) -> None:
        """List the directory `source` as a volume's data. An untrusted file gets none from outside."""
        compose_context = self._compose_context
        is_outside = source.startswith(("/", "~"))
        if not (is_outside and compose_context.inputs.confined_to):
            outside = Path.home() / source[2:] if source.partition("/")[0] == "~" else Path("/", source)
            path = Path(os.path.realpath(outside)) if is_outside else compose_context.resolve_path(source)
            self.data.setdefault(volume, LocalData(name, f"{VOLUMES}/{volume}", path, needs_grant=is_outside))

    def _read_bind(self, source: str, mount: ContainerMount, entry: YamlMapping) -> Iterator[ContainerMount]:
        compose_context = self._compose_context
        content = entry.get("content", self._inline.get(source))
        source = _normalize_source(source)
        is_directory = parse_bool(entry.get("is_directory", entry.get("isDirectory")))
        is_file = not is_directory and _FILE_NAME.fullmatch(source) and _FILE_NAME.fullmatch(mount.target)
        if content is not None and not is_directory:
            is_executable = as_text(content).startswith("#!") or source.endswith(".sh")
            yield self._mount_text(
                replace(
                    mount, mode=parse_file_mode(entry.get("mode")) or (0o755 if is_executable else 0o644)
                ),
                content,
            )
        elif source in _TIME_ZONE and Path(source).is_file():
            yield self._mount_content(mount, Path(source).read_bytes())
        elif source in _TIME_ZONE or _IN_EVERY_IMAGE.fullmatch(source):
            compose_context.add_note(source, "not mounted, because the container has its own")
        elif _ENGINE_PATH.fullmatch(source):
            raise ComposeValueError(
                f"{source} would expose the container engine, and so give full control of another "
                "member's machine"
            )
        elif _HOST_SYSTEM_PATH.fullmatch(source):
            raise ComposeValueError(f"{source} is a host system path, which services cannot access")
        elif source.startswith(("/", "~")):
            if is_file:
                raise ComposeValueError(
                    f"the host file {source} cannot be mounted; copy it next to the Compose file and use "
                    f"./{posixpath.basename(source)}"
                )
            compose_context.add_note(source, "replaced by a colla volume")
            yield self._make_volume_mount(mount, source)
        elif (path := compose_context.resolve_path(source)).is_file():
            if mount.read_only:
                compose_context.add_note(source, "read-only code, which each deployment replaces")
            self._request_upload(source, path, mount)
            if self._is_inside_data(PurePosixPath(source).parents[:-1]) and not PRIVATE_FILE.fullmatch(
                path.name
            ):
                text = (
                    f"{source} is in a data directory, but is also mounted as a file. That mount is a fixed "
                    "copy in the deployed files. To prevent that, mount its directory instead."
                )
                compose_context.warnings[text] = None
            yield self._mount_file(mount, path)
        elif has_entries(path):
            yield self._mount_directory(mount, source, path)
        elif is_file and not path.is_dir():
            raise compose_context.missing_file_error(path)
        else:
            compose_context.add_note(source, "empty or missing here, so it is a volume")
            yield self._make_volume_mount(mount, source)

    def _make_volume_mount(self, mount: ContainerMount, source: str) -> ContainerMount:
        """Return a volume mount.

        A directory inside a persistent one shares its volume, unless it had its own before.
        """
        path = PurePosixPath(source)
        around = [str(ancestor) for ancestor in (path, *_list_parents(source))]
        before = [ancestor for ancestor in around if _make_volume_name(ancestor) in self._previous_volumes]
        outer = [
            ancestor
            for ancestor in around[1:]
            if ancestor in self._writable_targets and self._holds_data(ancestor)
        ]
        whole = (before or outer[-1:] or around)[0]
        shown = whole if whole[0] in "/~." else f"./{whole}"
        self._add_directory(
            _make_volume_name(whole), self.volumes.setdefault(_make_volume_name(whole), shown), whole
        )
        return replace(mount, source=str(_make_volume_name(whole) / path.relative_to(whole)))

    def _holds_data(self, source: str) -> bool:
        """Decide whether a bind-mounted directory holds data or code. A Compose file does not say which."""
        path = PurePosixPath(source)
        if source[0] in "/~":
            return True
        if source in self._code_paths:
            return False
        if any(
            _make_volume_name(str(ancestor)) in self._required_volumes for ancestor in (path, *path.parents)
        ):
            return True
        if self._is_inside_data(_list_parents(source)):
            return True
        directory = self._compose_context.resolve_path(source)
        written = self._writable_targets[source]
        if not has_entries(directory):
            return True
        if written:
            return not is_source_code(directory, (source, *written))
        if source not in self._found_data:
            mounted_as = (source, *self._read_only_targets[source])
            self._found_data[source] = find_data(directory, mounted_as, self._list_inner_sources(source))
        return self._found_data[source] is not None

    def _list_inner_sources(self, source: str) -> dict[str, str]:
        """Return the bind-mounted paths below the directory `source`, by their relative paths."""
        return {
            str(PurePosixPath(inner).relative_to(source)): inner
            for inner in self._writable_targets
            if PurePosixPath(source) in _list_parents(inner)
        }

    def _request_upload(self, source: str, path: Path, mount: ContainerMount) -> None:
        """Require a grant for a single file that looks like data, because only directories can be volumes."""
        is_refused = _DATA_FILE_NAME.fullmatch(path.name) and not mount.read_only
        if is_refused or source in self._code_paths or PRIVATE_FILE.fullmatch(path.name):
            return
        if classify_file(path) == "data":
            text = (
                f"upload {source}, so that every member whose nodes may run the service can read it (to keep "
                "it in the volume, put it into a directory and mount that)"
            )
            self._compose_context.require_grants([GrantRequest(f"read:./{source}", text)])

    def _is_inside_data(self, parents: Iterable[PurePosixPath]) -> bool:
        return any(
            str(parent) in self._writable_targets and self._holds_data(str(parent)) for parent in parents
        )

    def _mount_directory(self, mount: ContainerMount, source: str, path: Path) -> ContainerMount:
        if self._holds_data(source):
            how = "a volume, which later deployments do not overwrite"
            if found := self._found_data.get(source):
                what = "it" if found == path else found.relative_to(path).as_posix()
                how += f", because {what} looks like data (if it is code, list it in `x-colla.code`)"
            self._compose_context.add_note(source, how)
            return self._make_volume_mount(mount, source)
        how = "read-only code, which each deployment replaces (if it is data, pass it to --volume)"
        if self._writable_targets[source]:
            how = (
                "code, which each deployment replaces; the program's writes there are lost unless you pass "
                "it to --volume"
            )
        self._compose_context.add_note(source, how)
        content = self._mount_content(mount, path)
        # The upload leaves these out, but under Compose the container would see them.
        self._inner_mounts[content.source] = [
            self._make_volume_mount(ContainerMount("volume", relative, no_copy=True), inner)
            for relative, inner in self._list_inner_sources(source).items()
            if (path / relative).is_dir()
            and self._holds_data(inner)
            and not self._is_inside_data(_list_parents(inner))
        ]
        return content

    def _mount_file(self, mount: ContainerMount, path: Path) -> ContainerMount:
        shown = self._compose_context.display_path(path)
        if _DATA_FILE_NAME.fullmatch(path.name) and not mount.read_only:
            raise ComposeValueError(
                f"{shown} is a file, but only directories can be persistent; mount a directory and store "
                "the file in it"
            )
        if not mount.read_only:
            self._compose_context.add_note(
                shown, "replaced by each deployment; the program's writes to it are lost"
            )
        if PRIVATE_FILE.fullmatch(path.name) or path in self._compose_context.secret_files:
            return self._mount_text(mount, self._store_file(f"file {shown}", path))
        return self._mount_content(mount, path)

    def _store_file(self, name: str, path: Path) -> str:
        origin = Path(self._compose_context.display_path(path)).as_posix()
        claim = SecretClaim(origin, self._compose_context.read_text(path))
        return self._variables.store_file_value(_to_variable_name(name), claim, private=True)

    def _mount_text(self, mount: ContainerMount, content: str) -> ContainerMount:
        return replace(
            self._mount_content(mount, content.encode()),
            has_secrets=bool(SECRET_PLACEHOLDER.search(content)),
            has_base_url=bool(URL_PLACEHOLDER.search(content)),
        )

    def _mount_content(self, mount: ContainerMount, what: Path | bytes) -> ContainerMount:
        named = (
            self._compose_context.display_path(what).encode()
            if isinstance(what, Path)
            else b"\0%r\0%b" % ((mount.mode, mount.owner), what)
        )
        place = f"content/{hashlib.sha256(named).hexdigest()[:16]}"
        self.files[place] = what
        return replace(mount, kind="content", source=place)

    def _read_tmpfs(self, name: str, entry: Any) -> Iterator[ContainerMount]:
        target, _, options_text = as_text(entry).partition(":")
        options = as_pairs(options_text.split(","))
        owner = (parse_int(options.get("uid")), parse_int(options.get("gid")))
        yield ContainerMount(
            "tmpfs",
            _target(target),
            mode=parse_file_mode(options.get("mode")),
            size_bytes=parse_size_bytes(options.get("size")),
            owner=owner,
        )

    def _find_declaration(
        self, section: str, entry: Any, directory: str
    ) -> tuple[str, YamlMapping, ContainerMount]:
        use = entry if isinstance(entry, dict) else {"source": entry}
        source = as_text(use.get("source"))
        if source not in self._document[section]:
            raise ComposeValueError(f"{source!r} is not defined in the top-level `{section}` section")
        target = _target(posixpath.join(directory, as_text(use.get("target")) or source))
        owner = (parse_int(use.get("uid")), parse_int(use.get("gid")))
        mount = ContainerMount(
            "content", target, read_only=True, mode=parse_file_mode(use.get("mode")) or 0o444, owner=owner
        )
        return source, as_mapping(self._document[section][source]), mount

    def _read_config(self, name: str, entry: Any) -> Iterator[ContainerMount]:
        source, declared, mount = self._find_declaration("configs", entry, "/")
        if declared.get("file"):
            path = self._compose_context.resolve_path(declared["file"])
            if not path.exists():
                raise self._compose_context.missing_file_error(path)
            yield self._mount_file(mount, path)
        else:
            yield self._mount_text(
                mount,
                as_text(declared["content"])
                if "content" in declared
                else self._resolve_content(source, declared),
            )

    def _read_secret(self, name: str, entry: Any) -> Iterator[ContainerMount]:
        source, declared, mount = self._find_declaration("secrets", entry, "/run/secrets")
        path = self._compose_context.resolve_path(declared["file"]) if declared.get("file") else None
        if path is not None and is_present(path):
            self._compose_context.secret_files.add(path)
            yield self._mount_text(mount, self._store_file(source, path))
        else:
            yield self._mount_text(mount, self._resolve_content(source, declared))

    def _resolve_content(self, source: str, declared: YamlMapping) -> str:
        variable = as_text(declared.get("environment")) or _to_variable_name(source)
        if value := declared.get(INCLUDED_VALUE_KEY) or self._variables.resolve(variable):
            return value
        if re.fullmatch(r"(DB|DATABASE|POSTGRES|MYSQL|MARIADB|MONGO|REDIS)\w*PASS(WORD)?", variable):
            return self._variables.generate(variable)
        self._variables.add_prompt(
            variable, required=True, description=f"the content of {declared.get('file') or source}"
        )
        return ""


def _to_variable_name(name: str) -> str:
    return re.sub("[^A-Z0-9]+", "_", name.upper())


def _normalize_source(source: str) -> str:
    return re.sub("^/+", "/", posixpath.normpath(source))


def _list_parents(source: str) -> list[PurePosixPath]:
    """Return the directories that contain a bind mount's source. `.` contains neither `../a` nor `~/a`."""
    path = PurePosixPath(source)
    return [parent for parent in path.parents if path.relative_to(parent).parts[0] not in ("..", "~")]


def _make_volume_name(source: str) -> str:
    words = re.sub("[^A-Za-z0-9]+", "-", source)[-80:].strip("-") or "folder"
    return f"{words}-{hashlib.sha256(source.encode()).hexdigest()[:8]}"


def _escape_path(path: str) -> str:
    return re.sub(r"[^A-Za-z0-9_./-]|(?<![^/])[.-]", lambda odd: f"_{ord(odd[0]):x}", path)


def _target(options_text: Any) -> str:
    path = posixpath.normpath("/" + as_text(options_text).strip().lstrip("/"))
    if path == "/":
        raise ComposeValueError(f"{as_text(options_text)!r} is not a valid mount target")
    return path
