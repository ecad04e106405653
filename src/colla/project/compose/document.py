"""Loads a Compose file into one mapping, applying overrides, `include`, `extends`, profiles and variables.

Invariants:
- In the result, keys that have a short and a long syntax use the long one, and paths are relative to the
  first file's directory.
- Secret placeholders appear only in values that are passed to a program.
- All work is bounded, including the expansion of YAML aliases.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any, Final

from colla.model.errors import CollaError, install_hint
from colla.model.single_sign_on import OIDC_CLIENT_SECRET
from colla.project.compose import COMPOSE_NAMES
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
)
from colla.project.compose.kept_data import keep_variables
from colla.project.compose.variables import ComposeVariables
from colla.project.grants import require_grants

VALUES_MAX: Final = 200_000
DEPTH_MAX: Final = 32
FILES_MAX: Final = 64
SECTIONS: Final = ("services", "volumes", "networks", "configs", "secrets", EXTENSION_KEY)
SECRET_BEARING_KEYS: Final = ("environment", "command", "entrypoint", "test", "content")
"""The keys whose values may contain secret placeholders."""
REPLACED_LIST_KEYS: Final = ("command", "entrypoint", "test")
"""The lists that a later file replaces. All other lists are extended."""
MAPPING_KEYS: Final = ("environment", "labels", "sysctls", "depends_on", "networks")
LIST_KEYS: Final = ("env_file", "tmpfs", "volumes", "configs", "secrets")
RESET_KEYS_MARKER: Final = "x-anew"
"""A synthetic key that lists the keys of a mapping that are tagged `!reset` or `!override`."""


def bad_compose_error(path: Path, why: str) -> CollaError:
    """Return the `bad_compose` error for an invalid Compose file."""
    return CollaError("bad_compose", f"{path.name} is invalid: {why}.", "Fix the file and deploy again.")


class ComposeLoader:
    """Loads and merges the files of one Compose project."""

    def __init__(self, compose_context: ComposeContext, variables: ComposeVariables) -> None:
        self._compose_context = compose_context
        self._variables = variables
        self._values_left = VALUES_MAX
        self._parsed: dict[Path, YamlMapping] = {}

    def read(self) -> YamlMapping:
        """Return the merged Compose document, with variables interpolated and profiles applied.

        Raises:
            CollaError: `bad_compose` if a file is invalid, or `not_installed` if PyYAML is missing.
        """
        compose_context = self._compose_context
        path = self._compose_context.path
        overrides = [
            f"{path.stem}.override{suffix}" for suffix in (".yaml", ".yml") if path.name in COMPOSE_NAMES
        ]
        try:
            found = [
                compose_context.resolve_path(name)
                for name in overrides
                if (compose_context.directory / name).is_file()
            ][:1]
            compose_context.resolve_path(path.name)  # The file itself may be a link to another project.
            document = self._load_project([compose_context.directory / path.name, *found], [], 0)
            document["services"] = self._select_services(document["services"])
        except ComposeValueError as why:
            require_grants("", compose_context.requests, ())
            raise bad_compose_error(path, str(why)) from None
        if found:
            compose_context.add_note(found[0].name, "this override file is also applied, as in Compose")
        return document

    def _load_project(
        self, paths: list[Path], env_files: list[Path], depth: int, directory: Path | None = None
    ) -> YamlMapping:
        compose_context = self._compose_context
        variables = self._variables
        if depth > DEPTH_MAX or not paths:
            raise ComposeValueError("an `include` is circular or names no file")
        directory = directory or paths[0].parent
        outer = variables.dotenv
        usual = compose_context.resolve_path(".env", directory)
        for path in env_files or ([usual] if usual.is_file() else []):
            variables.dotenv = variables.dotenv | variables.read_env(path) | outer
        document: YamlMapping = {section: {} for section in SECTIONS}
        for path in paths:
            raw = self._parse(path)
            for entry in as_list(self._interpolate(raw.get("include"), ("include",))):
                entry_value = entry if isinstance(entry, dict) else {"path": entry}
                files, envs, roots = (
                    [
                        compose_context.resolve_path(file_name, directory)
                        for file_name in as_texts(entry_value.get(key))
                    ]
                    for key in ("path", "env_file", "project_directory")
                )
                included = self._load_project(files, envs, depth + 1, *roots[:1])
                document = _merge(document, {section: included[section] for section in SECTIONS})
            document = _merge(document, self._load_file(path, directory))
        if depth:
            variables.dotenv = outer
        return document

    def _load_file(self, path: Path, directory: Path) -> YamlMapping:
        raw = self._parse(path)
        raw["services"] = keep_variables(self._compose_context.inputs, raw["services"])
        names = [name for name in raw["services"] if name != RESET_KEYS_MARKER]
        self._variables.scan_services({name: as_mapping(raw["services"][name]) for name in names})
        extension = raw.get(EXTENSION_KEY)
        if self._compose_context.inputs.options.oidc_redirects or (
            isinstance(extension, dict) and extension.get("oidc_redirects")
        ):
            self._variables.generate_if_unset(OIDC_CLIENT_SECRET)
        found: YamlMapping = {"services": {RESET_KEYS_MARKER: raw["services"].get(RESET_KEYS_MARKER, [])}}
        for key, value in raw.items():
            if key in (*SECTIONS[1:], "name"):
                found[key] = (as_text if key == "name" else as_mapping)(self._interpolate(value, (key,)))
            elif key not in ("services", "include", "version") and not key.startswith("x-"):
                self._compose_context.add_error(key, UNKNOWN_KEY_MESSAGE)
        for declared in (*found.get("configs", {}).values(), *found.get("secrets", {}).values()):
            if isinstance(declared, dict) and declared.get("file"):
                declared["file"] = self._rebase_path(as_text(declared["file"]), directory)
        found["services"] |= {name: self._load_service(path, directory, name, 0) for name in names}
        return found

    def _load_service(self, path: Path, directory: Path, name: str, depth: int) -> YamlMapping:
        services = self._parse(path)["services"]
        if name not in services or depth > DEPTH_MAX:
            raise ComposeValueError(
                f"`extends` refers to {name}, which is not in {path.name} or extends itself"
            )
        service: YamlMapping = self._interpolate(as_mapping(services[name]), (name,))
        for key in list(service):
            entry_value = service.pop(key)
            with self._compose_context.collect_errors(f"{name}.{key}"):
                service[key] = self._to_long_form(key, entry_value, directory)
        if not (base := service.pop("extends", None)):
            return service
        base = base if isinstance(base, dict) else {"service": base}
        if base.get("file"):
            path = self._compose_context.resolve_path(as_text(base["file"]), directory)
            directory = path.parent
        return _merge(self._load_service(path, directory, as_text(base.get("service")), depth + 1), service)

    def _to_long_form(self, key: str, entry_value: Any, directory: Path) -> Any:
        if key in MAPPING_KEYS:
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
            return [self._normalize_volume(volume, directory) for volume in as_list(entry_value) if volume]
        return as_list(entry_value) if key in LIST_KEYS else entry_value

    def _normalize_volume(self, entry_value: Any, directory: Path) -> YamlMapping:
        if not isinstance(entry_value, dict):
            parts = re.sub(r"^[A-Za-z]:\\", "/", as_text(entry_value)).replace("\\", "/").split(":")
            if len(parts) == 1 or (len(parts) == 2 and parts[1] in ("ro", "rw")):
                parts.insert(0, "")
            options = ",".join(parts[2:]).split(",")
            entry_value = {"source": parts[0], "target": parts[1], "read_only": str("ro" in options)}
            entry_value["volume"] = {"nocopy": str("nocopy" in options)}
        source = as_text(entry_value.get("source"))
        kind = as_text(entry_value.get("type")) or (
            "bind" if source.startswith((".", "~")) or "/" in source else "volume"
        )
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
            profiles = as_texts(service.get("profiles"))
            if profiles and not set(active_profiles) & {"*", *profiles}:
                self._compose_context.add_note(
                    name, f"skipped; enable it with --env COMPOSE_PROFILES={profiles[0]}"
                )
                others.update(profiles)
            elif as_mapping(service.get("deploy")).get("replicas", service.get("scale")) == "0":
                self._compose_context.add_note(name, "skipped, because it has 0 replicas")
            else:
                chosen[name] = service
        if not chosen and others:
            raise ComposeValueError(
                f"it needs --env COMPOSE_PROFILES=… with one of {', '.join(sorted(others))}"
            )
        if not chosen:
            raise ComposeValueError("it has no `services`")
        for service in chosen.values():
            for need, how in list(service.get("depends_on", {}).items()):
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

    def _check_limits(self, depth: int) -> None:
        self._values_left -= 1
        if self._values_left < 0 or depth > DEPTH_MAX or len(self._parsed) > FILES_MAX:
            raise bad_compose_error(self._compose_context.path, "it is too large or too deeply nested")

    def _parse(self, path: Path) -> YamlMapping:
        try:
            import yaml
        except ImportError:
            raise CollaError(
                "not_installed", "Compose files need PyYAML.", install_hint("container")
            ) from None
        if path not in self._parsed:
            self._compose_context.compose_files.add(path.resolve())
            try:
                # The C loader is avoided because deep nesting crashes the process there.
                node = yaml.compose(self._compose_context.read_text(path), yaml.SafeLoader)
            except (yaml.YAMLError, RecursionError) as error:
                why = " ".join(str(error).replace('"<unicode string>", ', "").split())
                raise bad_compose_error(path, why) from None
            found = self._to_plain_data(node, 0) if node is not None else {}
            if not isinstance(found, dict) or not isinstance(found.get("services") or {}, dict):
                raise bad_compose_error(path, "it has no `services`")
            # Version 1 of the format has its services at the top level.
            if "services" not in found and all(
                isinstance(service, dict) and {"image", "build"} & set(service) for service in found.values()
            ):
                found = {"services": found}
            self._parsed[path] = found | {"services": found.get("services") or {}}
        return self._parsed[path]

    def _to_plain_data(self, node: Any, depth: int) -> Any:
        """Convert a YAML node to dicts, lists, strings and None."""
        self._check_limits(depth)
        if node.id == "sequence":
            return [self._to_plain_data(child, depth + 1) for child in node.value]
        if node.id == "scalar":
            self._values_left -= len(node.value) // 64
            if "\0" in node.value:
                raise ComposeValueError("it has a NUL character")
            if node.tag.endswith(":bool") and node.value.lower() in ("true", "false"):
                return node.value.lower()
            return None if node.tag.endswith(":null") else node.value
        found: YamlMapping = {}
        for key, value in node.value:
            if key.tag.endswith(":merge"):
                for base in as_list(self._to_plain_data(value, depth + 1)):
                    found = as_mapping(base) | found
                continue
            if value.tag in ("!reset", "!override"):
                found[RESET_KEYS_MARKER] = [*as_texts(found.get(RESET_KEYS_MARKER)), as_text(key.value)]
            if value.tag != "!reset":
                found[as_text(key.value)] = self._to_plain_data(value, depth + 1)
        return found


def _merge(base: YamlMapping, later: YamlMapping) -> YamlMapping:
    found = {key: value for key, value in base.items() if key not in as_texts(later.get(RESET_KEYS_MARKER))}
    for key, value in later.items():
        old = found.get(key)
        if isinstance(value, dict):
            found[key] = _merge(old if isinstance(old, dict) else {}, value)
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
        elif value is not None or not isinstance(old, dict):
            found[key] = value
    found.pop(RESET_KEYS_MARKER, None)
    return found
