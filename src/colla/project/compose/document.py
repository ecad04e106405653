"""Loads a Compose file into one mapping, applying overrides, `include`, `extends`, profiles and variables.

Invariants:
- In the result, keys that have a short and a long syntax use the long one, and paths are relative to the
  first file's directory.
- Secret placeholders appear only in values that are passed to a program.
- All work is bounded, including the expansion of YAML aliases.
"""

import os
import re
from pathlib import Path
from typing import Any, Final

from colla.files.text_files import is_present
from colla.model.errors import CollaError
from colla.model.single_sign_on import OIDC_CLIENT_SECRET
from colla.project.compose import COMPOSE_NAMES, OVERRIDE_NAMES
from colla.project.compose.context import (
    EXTENSION_KEY,
    UNKNOWN_KEY_MESSAGE,
    ComposeContext,
    ComposeValueError,
    YamlMapping,
    as_list,
    as_mapping,
    as_pairs,
    as_text,
    as_texts,
    parse_bool,
    parse_int,
)
from colla.project.compose.kept_data import keep_variables
from colla.project.compose.secret_names import SecretClaim
from colla.project.compose.variables import ComposeVariables
from colla.project.compose.yaml_file import RESET_KEYS_MARKER, YamlFile
from colla.project.grants import require_grants

VALUES_MAX: Final = 50_000
DEPTH_MAX: Final = 32
FILES_MAX: Final = 64
SECTIONS: Final = ("services", "volumes", "networks", "configs", "secrets", EXTENSION_KEY)
SECRET_BEARING_KEYS: Final = ("environment", "command", "entrypoint", "test", "content")
"""The keys whose values may contain secret placeholders."""
REPLACED_LIST_KEYS: Final = ("command", "entrypoint", "test")
"""The lists that a later file replaces. All other lists are extended."""
MAPPING_KEYS: Final = ("environment", "labels", "sysctls", "depends_on", "networks")
LIST_KEYS: Final = ("env_file", "tmpfs", "volumes", "configs", "secrets")
NULLABLE_SECTIONS: Final = ("environment", "args", "labels")
"""The mappings in which a later file's null replaces a value. Elsewhere it changes nothing."""
SHAPES: Final = {
    "a list": (
        (list,),
        "cap_add cap_drop configs devices expose group_add links ports profiles secrets security_opt volumes"
        " volumes_from",
    ),
    "a list or a mapping": ((list, dict), "depends_on environment extra_hosts labels networks sysctls"),
    "a list or one value": ((list, str), "dns env_file tmpfs"),
    "one value": ((str,), "container_name hostname image network_mode restart user working_dir"),
    "a mapping": ((dict,), "healthcheck logging ulimits"),
}
"""What Compose requires of a service's keys: its description -> the types, and the keys."""
INCLUDED_VALUE_KEY: Final = "x-included-value"
"""A synthetic key of a secret or config, with the value that its variable has in an included project."""


def bad_compose_error(path: Path, why: str) -> CollaError:
    """Return the `bad_compose` error for an invalid Compose file."""
    return CollaError("bad_compose", f"{path.name} is invalid: {why}.", "Fix the file and deploy again.")


def read_replicas(compose_context: ComposeContext, name: str, service: YamlMapping) -> int | None:
    """Return how many replicas the Compose service `name` asks for, or None if it does not say.

    Raises:
        ComposeValueError: The value is not a number.
    """
    with compose_context.locate_errors(f"{name}.deploy"):
        deploy = as_mapping(service.get("deploy"))
    with compose_context.locate_errors(f"{name}.{'deploy.replicas' if 'replicas' in deploy else 'scale'}"):
        written = as_text(deploy.get("replicas", service.get("scale")))
        return parse_int(written) if written else None


class ComposeLoader:
    """Loads and merges the files of one Compose project."""

    def __init__(self, compose_context: ComposeContext, variables: ComposeVariables) -> None:
        self._compose_context = compose_context
        self._variables = variables
        self._values_left = VALUES_MAX
        self._parsed: dict[Path, YamlMapping] = {}
        self._files: dict[Path, YamlFile] = {}
        self._is_version_1 = False

    def read(self) -> YamlMapping:
        """Return the merged Compose document, with variables interpolated and profiles applied.

        Raises:
            CollaError: `bad_compose` if a file is invalid, or `not_installed` if PyYAML is missing.
        """
        compose_context = self._compose_context
        try:
            self._add_dotenv(compose_context.root, [])
            paths = self._choose_files()
            self._set_project_name(paths)
            document = self._load_project(paths, compose_context.directory, 0)
            document["services"] = self._select_services(document["services"])
            self._check_volumes_declared(document)
        except ComposeValueError as why:
            require_grants("", compose_context.requests, ())
            raise bad_compose_error(compose_context.path, str(why)) from None
        for path in paths[1:]:
            compose_context.add_note(path.name, "this override file is also applied, as in Compose")
        return document

    def _choose_files(self) -> list[Path]:
        """Return the files that Compose would merge. The first becomes the context's `path`."""
        compose_context = self._compose_context
        path = compose_context.path
        is_named = compose_context.inputs.is_file_named or path.name not in COMPOSE_NAMES
        if not is_named and (listed := self._variables.read_setting("COMPOSE_FILE")):
            names = listed.split(self._variables.read_setting("COMPOSE_PATH_SEPARATOR") or os.pathsep)
            paths = [compose_context.resolve_path(name) for name in names]
            for name, listed_path in zip(names, paths, strict=True):
                if not listed_path.is_file():
                    text = f"COMPOSE_FILE names {name!r}, which is not a file."
                    raise CollaError("bad_compose", text, "Correct it in .env, or create the file.")
            first = compose_context.root / names[0]
            compose_context.path = first
            compose_context.directory = compose_context.resolve_path(str(first.parent))
            if compose_context.directory != compose_context.root:
                self._add_dotenv(compose_context.directory, [])
            return paths
        compose_context.resolve_path(path.name)  # The file itself may be a link to another project.
        overrides = [
            name
            for name in (OVERRIDE_NAMES if path.name in COMPOSE_NAMES else ())
            if is_present(compose_context.root / name) and (name.startswith(path.stem) or not is_named)
        ]
        return [compose_context.root / path.name, *map(compose_context.resolve_path, overrides[:1])]

    def _set_project_name(self, paths: list[Path]) -> None:
        """Provide `COMPOSE_PROJECT_NAME`, which Compose takes from `name` or from the directory."""
        compose_context = self._compose_context
        inputs = compose_context.inputs
        name = (inputs.confined_to and inputs.options.name) or compose_context.directory.name
        for path in paths:
            written = self._interpolate(self._parse(path).get("name"), ("name",))
            with compose_context.locate_errors("name"):
                name = as_text(written) or name
        name = re.sub("[^a-z0-9_-]", "", name.lower()).lstrip("_-")
        self._variables.built_in["COMPOSE_PROJECT_NAME"] = name

    def _add_dotenv(self, directory: Path, env_files: list[Path]) -> None:
        """Add the variables of `env_files`, or else of the directory's `.env`, that are not set yet."""
        found: dict[str, SecretClaim] = {}
        if not env_files and is_present(directory / ".env"):
            env_files = [self._compose_context.resolve_path(".env", directory)]
        for path in env_files:
            found |= self._variables.read_env(path, {}, {name: claim.value for name, claim in found.items()})
        self._variables.dotenv = found | self._variables.dotenv

    def _load_project(self, paths: list[Path], directory: Path, depth: int) -> YamlMapping:
        document: YamlMapping = {section: {} for section in SECTIONS}
        for path in paths:
            for entry in as_list(self._interpolate(self._parse(path).get("include"), ("include",))):
                with self._compose_context.locate_errors("include"):
                    included = self._include(
                        entry if isinstance(entry, dict) else {"path": entry}, directory, depth
                    )
                document = _merge(document, {section: included[section] for section in SECTIONS})
            document = _merge(document, self._load_file(path, directory, document["services"]))
        return document

    def _include(self, entry: YamlMapping, directory: Path, depth: int) -> YamlMapping:
        """Load an included project, whose own `.env` provides the variables that the outer ones lack."""
        variables = self._variables
        files, env_files, roots = (
            [self._compose_context.resolve_path(name, directory) for name in as_texts(entry.get(key))]
            for key in ("path", "env_file", "project_directory")
        )
        if depth >= DEPTH_MAX or not files:
            raise ComposeValueError("an `include` is circular or names no file")
        root = roots[0] if roots else files[0].parent
        outer = variables.dotenv
        self._add_dotenv(root, env_files)
        document = self._load_project(files, root, depth + 1)
        for service in document["services"].values():
            for name, value in service.get("environment", {}).items():
                if value is None and name in variables.dotenv:
                    service["environment"][name] = variables.resolve(name)
        for declared in (*document["configs"].values(), *document["secrets"].values()):
            if (name := as_text(as_mapping(declared).get("environment"))) in variables.dotenv:
                declared[INCLUDED_VALUE_KEY] = variables.resolve(name)
        variables.dotenv = outer
        return document

    def _load_file(self, path: Path, directory: Path, merged: YamlMapping) -> YamlMapping:
        raw = self._parse(path)
        raw["services"] = keep_variables(self._compose_context.inputs, raw["services"])
        names = [name for name in raw["services"] if name != RESET_KEYS_MARKER]
        services = {}
        for name in names:
            with self._compose_context.locate_errors(name):
                services[name] = as_mapping(raw["services"][name])
        self._variables.scan_services(services)
        extension = raw.get(EXTENSION_KEY)
        if self._compose_context.inputs.options.oidc_redirects or (
            isinstance(extension, dict) and extension.get("oidc_redirects")
        ):
            self._variables.generate_if_unset(OIDC_CLIENT_SECRET)
        found: YamlMapping = {"services": {RESET_KEYS_MARKER: raw["services"].get(RESET_KEYS_MARKER, [])}}
        for key, value in raw.items():
            if key in (*SECTIONS[1:], "name"):
                with self._compose_context.locate_errors(key):
                    found[key] = self._load_section(key, value, directory)
            elif key not in ("services", "include", "version") and not key.startswith("x-"):
                self._compose_context.add_error(key, UNKNOWN_KEY_MESSAGE)
        for name in names:
            with self._compose_context.locate_errors(f"{name}.extends"):
                found["services"][name] = self._load_service(
                    path, directory, (name,), as_mapping(merged.get(name))
                )
        return found

    def _load_section(self, key: str, value: Any, directory: Path) -> Any:
        """Return a top-level value other than `services`."""
        value = self._interpolate(value, (key,))
        if key == "name":
            return as_text(value)
        section = as_mapping(value)
        for name in section:
            if key == EXTENSION_KEY or name == RESET_KEYS_MARKER:
                continue
            with self._compose_context.locate_errors(f"{key}.{name}"):
                declared = as_mapping(section[name])
                if key in ("configs", "secrets") and declared.get("file"):
                    declared["file"] = self._rebase_path(as_text(declared["file"]), directory)
        return section

    def _check_volumes_declared(self, document: YamlMapping) -> None:
        """Record an error for each named volume without a declaration, if the dialect needs one."""
        if self._variables.coolify or self._is_version_1:
            return
        for name, service in document["services"].items():
            for mount in service.get("volumes", ()):
                source = mount["source"]
                if mount["type"] == "volume" and source and source not in document["volumes"]:
                    how = f"list it under the top-level `volumes`, or write ./{source} for a directory"
                    self._compose_context.add_error(f"{name}.volumes", f"{source} is not declared: {how}")

    def _check_shapes(self, path: Path, name: str, earlier: YamlMapping) -> None:
        """Refuse a key of a wrong type. As in Compose, one that adds to an `earlier` value may be looser."""
        service = as_mapping(self._parse(path)["services"][name])
        for shape, (types, keys) in SHAPES.items():
            for key in keys.split():
                value = service.get(key)
                is_merged = key in earlier and (
                    value is None or (isinstance(value, str) and types == (list, dict))
                )
                if key in service and not isinstance(value, types) and not is_merged:
                    line = self._files[path].find_line(service, key)
                    raise bad_compose_error(path, f"`{key}` of {name} in line {line} must be {shape}")

    def _load_service(
        self, path: Path, directory: Path, chain: tuple[str, ...], earlier: YamlMapping
    ) -> YamlMapping:
        """Return the last service of `chain`, in which each one extends the next."""
        services = self._parse(path)["services"]
        name = chain[-1]
        if name not in services or len(chain) > DEPTH_MAX:
            raise ComposeValueError(
                f"`extends` refers to {name}, which is not in {path.name} or extends itself"
            )
        service: YamlMapping = self._interpolate(as_mapping(services[name]), (name,))
        lines = self._files[path].list_lines
        self._compose_context.add_lines(path, lines(services[name], f"{chain[0]}."))
        own_extension = as_mapping(services[name]).get(EXTENSION_KEY)
        self._compose_context.add_lines(path, lines(own_extension, f"{EXTENSION_KEY}."))
        for key in list(service):
            entry_value = service.pop(key)
            with self._compose_context.collect_errors(f"{name}.{key}"):
                service[key] = self._to_long_form(key, entry_value, directory)
        base: YamlMapping = {}
        if extends := service.pop("extends", None):
            extends = extends if isinstance(extends, dict) else {"service": extends}
            file = as_text(extends.get("file"))
            base_path = self._compose_context.resolve_path(file, directory) if file else path
            base_directory = base_path.parent if file else directory
            chain = (*chain, as_text(extends.get("service")))
            base = self._load_service(base_path, base_directory, chain, earlier)
        if not self._variables.coolify:
            self._check_shapes(path, name, earlier | base)
        return _merge(base, service) if extends else service

    def _to_long_form(self, key: str, entry_value: Any, directory: Path) -> Any:
        if key == "extra_hosts" and isinstance(entry_value, dict):
            return [f"{name}={address}" for name in entry_value for address in as_texts(entry_value[name])]
        if key == "depends_on" and isinstance(entry_value, list):
            return {name: {"condition": "service_started"} for name in as_texts(entry_value)}
        if key in MAPPING_KEYS:
            if isinstance(entry_value, list):  # A variable may hold a whole NAME=VALUE.
                entry_value = [
                    pair if "=" in pair else self._variables.reveal_secrets(pair)
                    for pair in as_texts(entry_value)
                ]
            return {
                self._variables.reveal_secrets(name): value for name, value in as_pairs(entry_value).items()
            }
        if key == "build" and entry_value:
            build = entry_value if isinstance(entry_value, dict) else {"context": entry_value}
            if "context" in build or directory != self._compose_context.directory:
                build["context"] = self._rebase_path(as_text(build.get("context")) or ".", directory)
            return build | {"args": as_pairs(build.get("args"))}
        if key == "env_file":
            files = [file if isinstance(file, dict) else {"path": file} for file in as_list(entry_value)]
            return [
                file | {"path": self._rebase_path(as_text(file.get("path")), directory)} for file in files
            ]
        if key == "volumes":
            volumes = [volume for volume in as_list(entry_value) if volume or not self._variables.coolify]
            return [self._normalize_volume(volume, directory) for volume in volumes]
        return as_list(entry_value) if key in LIST_KEYS else entry_value

    def _normalize_volume(self, entry_value: Any, directory: Path) -> YamlMapping:
        is_strict = not self._variables.coolify
        if isinstance(entry_value, dict):
            if is_strict and entry_value.get("type") == "bind" and "source" not in entry_value:
                raise ComposeValueError("a mount of the type bind needs a `source`")
        else:
            parts = re.sub(r"^[A-Za-z]:\\", "/", as_text(entry_value)).replace("\\", "/").split(":")
            if is_strict and "" in parts:
                raise ComposeValueError(
                    f"the mount {as_text(entry_value)!r} has an empty part; is a variable unset?"
                )
            if len(parts) == 1 or (len(parts) == 2 and parts[1] in ("ro", "rw")):
                parts.insert(0, "")
            options = ",".join(parts[2:]).split(",")
            entry_value = {"source": parts[0], "target": parts[1], "read_only": str("ro" in options)}
            entry_value["volume"] = {"nocopy": str("nocopy" in options)}
        # Here, unlike in the merged document, an error can still name the line.
        as_text(entry_value.get("target"))
        parse_bool(entry_value.get("read_only"))
        source = as_text(entry_value.get("source"))
        is_path = source.startswith((".", "~", "/")) or ("/" in source and not is_strict)
        kind = as_text(entry_value.get("type")) or ("bind" if is_path else "volume")
        return {
            **entry_value,
            "type": kind,
            "source": self._rebase_path(source, directory) if kind == "bind" else source,
        }

    def _rebase_path(self, named: str, directory: Path) -> str:
        if not named or named.startswith(("/", "~", "git@")) or "://" in named:
            return named
        return os.path.relpath(directory / named, self._compose_context.directory)

    def _select_services(self, services: YamlMapping) -> YamlMapping:
        """Return the services without those in inactive profiles and those with zero replicas."""
        active_profiles = (
            self._variables.reveal_secrets(self._variables.resolve("COMPOSE_PROFILES") or "")
            .replace(" ", "")
            .split(",")
        )
        chosen = {}
        others = set[str]()
        for name, service in services.items():
            with self._compose_context.locate_errors(f"{name}.profiles"):
                profiles = as_texts(service.get("profiles"))
            if profiles and not set(active_profiles) & {"*", *profiles}:
                self._compose_context.add_note(
                    name, f"skipped; enable it with --env COMPOSE_PROFILES={profiles[0]}"
                )
                others.update(profiles)
            elif read_replicas(self._compose_context, name, service) == 0:
                self._compose_context.add_note(name, "skipped, because it has 0 replicas")
            else:
                chosen[name] = service
        if not chosen and others:
            raise ComposeValueError(
                f"it needs --env COMPOSE_PROFILES=… with one of {', '.join(sorted(others))}"
            )
        if not chosen:
            raise ComposeValueError("it has no `services`")
        for name, service in chosen.items():
            for need, how in list(service.get("depends_on", {}).items()):
                with self._compose_context.locate_errors(f"{name}.depends_on.{need}"):
                    if need not in chosen and (
                        need in services or not parse_bool(as_mapping(how).get("required"), True)
                    ):
                        del service["depends_on"][need]
        return chosen

    def _interpolate(self, value: Any, key_path: tuple[str, ...]) -> Any:
        """Return a copy with variables interpolated, except in keys and Coolify's inline `volumes` files."""
        self._check_limits(len(key_path))
        if isinstance(value, list):
            return [self._interpolate(child, key_path) for child in value]
        if isinstance(value, dict):
            inline = key_path[1:] == ("volumes",)
            return {
                key: child if inline and key == "content" else self._interpolate(child, (*key_path, key))
                for key, child in value.items()
                if key in (EXTENSION_KEY, RESET_KEYS_MARKER) or not key.startswith("x-") or len(key_path) > 1
            }
        with self._compose_context.collect_errors(".".join(key_path)):
            if value is None or "$" not in value:
                return value
            interpolated = self._variables.interpolate(value)
            if key_path[1:] == ("image",) and re.search(r"^$|^[/:]|[/:]$|:-|//", interpolated):
                for name in re.findall(r"\$\{?(\w+)", value):
                    if not self._variables.resolve(name):
                        self._variables.add_prompt(name, required=True, description=f"for the image {value}")
                return value
            return (
                interpolated
                if set(key_path[1:]) & set(SECRET_BEARING_KEYS)
                else self._variables.reveal_secrets(interpolated)
            )
        return None

    def _check_limits(self, depth: int, size: int = 1) -> None:
        self._values_left -= size
        if self._values_left < 0 or depth > DEPTH_MAX or len(self._parsed) > FILES_MAX:
            raise bad_compose_error(self._compose_context.path, "it is too large or too deeply nested")

    def _parse(self, path: Path) -> YamlMapping:
        if path not in self._parsed:
            self._compose_context.compose_files.add(path.resolve())
            text = self._compose_context.read_text(path)
            try:
                self._files[path] = YamlFile(text, self._check_limits)
            except ComposeValueError as why:
                raise bad_compose_error(path, str(why)) from None
            found = self._files[path].content or {}
            if not isinstance(found, dict):
                raise bad_compose_error(path, "it has no `services`")
            if not isinstance(found.get("services") or {}, dict):
                line = self._files[path].find_line(found, "services")
                raise bad_compose_error(path, f"`services` in line {line} must be a mapping")
            lines = self._files[path].list_lines
            self._compose_context.add_lines(path, lines(found.get("services")))
            self._compose_context.add_lines(path, lines(found))
            # Version 1 of the format has its services at the top level.
            if "services" not in found and all(
                isinstance(service, dict) and {"image", "build"} & set(service) for service in found.values()
            ):
                self._is_version_1 |= bool(found)
                found = {"services": found}
            self._parsed[path] = found | {"services": found.get("services") or {}}
        return self._parsed[path]


def _merge(base: YamlMapping, later: YamlMapping, section: str = "") -> YamlMapping:
    found = {key: value for key, value in base.items() if key not in as_texts(later.get(RESET_KEYS_MARKER))}
    for key, value in later.items():
        old = found.get(key)
        if isinstance(value, dict):
            found[key] = _merge(old if isinstance(old, dict) else {}, value, key)
        elif isinstance(value, list) and isinstance(old, list) and key not in REPLACED_LIST_KEYS:
            taken = [
                volume["target"]
                for volume in value
                if key == "volumes" and isinstance(volume, dict) and "target" in volume
            ]
            retained = [
                element
                for element in old
                if not (isinstance(element, dict) and element.get("target") in taken)
            ]
            found[key] = retained + [element for element in value if element not in retained]
        elif value is not None or old is None or key in REPLACED_LIST_KEYS or section in NULLABLE_SECTIONS:
            found[key] = value
    found.pop(RESET_KEYS_MARKER, None)
    return found
