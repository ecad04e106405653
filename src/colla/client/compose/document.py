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

from colla.client.compose import COMPOSE_NAMES
from colla.client.compose.reading import (
    OWN_KEY,
    UNKNOWN,
    Reading,
    Table,
    Unfit,
    flag,
    pairs,
    several,
    table,
    text,
    texts,
)
from colla.client.compose.variables import Variables
from colla.model.errors import CollaError, install_hint

VALUES_MAX: Final = 200_000
DEPTH_MAX: Final = 32
FILES_MAX: Final = 64
SECTIONS: Final = ("services", "volumes", "networks", "configs", "secrets", OWN_KEY)
TOLD: Final = ("environment", "command", "entrypoint", "test", "content")
"""The keys whose values may contain secret placeholders."""
REPLACED: Final = ("command", "entrypoint", "test")
"""The lists that a later file replaces. All other lists are extended."""
AS_PAIRS: Final = ("environment", "labels", "sysctls", "depends_on", "networks")
AS_LISTS: Final = ("env_file", "tmpfs", "volumes", "configs", "secrets")
ANEW: Final = "x-anew"
"""A synthetic key that lists the keys of a mapping that are tagged `!reset` or `!override`."""


def bad_compose(path: Path, why: str) -> CollaError:
    """Return the `bad_compose` error for an invalid Compose file."""
    return CollaError("bad_compose", f"{path.name} is invalid: {why}.", "Fix the file and deploy again.")


class Document:
    """Loads and merges the files of one Compose project."""

    def __init__(self, reading: Reading, variables: Variables) -> None:
        self._reading, self._variables = reading, variables
        self._values_left = VALUES_MAX
        self._parsed: dict[Path, Table] = {}

    def read(self) -> Table:
        """Return the merged Compose document, with variables interpolated and profiles applied.

        Raises:
            CollaError: `bad_compose` if a file is invalid, or `not_installed` if PyYAML is missing.
        """
        reading, path = self._reading, self._reading.path
        overrides = [
            f"{path.stem}.override{suffix}" for suffix in (".yaml", ".yml") if path.name in COMPOSE_NAMES
        ]
        try:
            found = [reading.beside(name) for name in overrides if (reading.folder / name).is_file()][:1]
            whole = self._project([reading.folder / path.name, *found], [], 0)
            whole["services"] = self._chosen(whole["services"])
        except Unfit as why:
            raise bad_compose(path, str(why)) from None
        if found:
            reading.note(found[0].name, "this override file is also applied, as in Compose")
        return whole

    def _project(
        self, paths: list[Path], env_files: list[Path], depth: int, folder: Path | None = None
    ) -> Table:
        reading, variables = self._reading, self._variables
        if depth > DEPTH_MAX or not paths:
            raise Unfit("an `include` is circular or names no file")
        folder, outer = folder or paths[0].parent, variables.dotenv
        usual = reading.beside(".env", folder)
        for path in env_files or ([usual] if usual.is_file() else []):
            variables.dotenv = variables.dotenv | variables.read_env(path) | outer
        whole: Table = {section: {} for section in SECTIONS}
        for path in paths:
            raw = self._parse(path)
            for entry in several(self._settled(raw.get("include"), ("include",))):
                said = entry if isinstance(entry, dict) else {"path": entry}
                files, envs, roots = (
                    [reading.beside(one, folder) for one in texts(said.get(key))]
                    for key in ("path", "env_file", "project_directory")
                )
                included = self._project(files, envs, depth + 1, *roots[:1])
                whole = _merged(whole, {section: included[section] for section in SECTIONS})
            whole = _merged(whole, self._file(path, folder))
        if depth:
            variables.dotenv = outer
        return whole

    def _file(self, path: Path, folder: Path) -> Table:
        raw = self._parse(path)
        names = [name for name in raw["services"] if name != ANEW]
        self._variables.survey({name: table(raw["services"][name]) for name in names})
        found: Table = {"services": {ANEW: raw["services"].get(ANEW, [])}}
        for key, value in raw.items():
            if key in (*SECTIONS[1:], "name"):
                found[key] = (text if key == "name" else table)(self._settled(value, (key,)))
            elif key not in ("services", "include", "version") and not key.startswith("x-"):
                self._reading.refuse(key, UNKNOWN)
        for declared in (*found.get("configs", {}).values(), *found.get("secrets", {}).values()):
            if isinstance(declared, dict) and declared.get("file"):
                declared["file"] = self._from_top(text(declared["file"]), folder)
        found["services"] |= {name: self._service(path, folder, name, 0) for name in names}
        return found

    def _service(self, path: Path, folder: Path, name: str, depth: int) -> Table:
        services = self._parse(path)["services"]
        if name not in services or depth > DEPTH_MAX:
            raise Unfit(f"`extends` refers to {name}, which is not in {path.name} or extends itself")
        service: Table = self._settled(table(services[name]), (name,))
        for key in list(service):
            said = service.pop(key)
            with self._reading.at(f"{name}.{key}"):
                service[key] = self._long_form(key, said, folder)
        if not (base := service.pop("extends", None)):
            return service
        base = base if isinstance(base, dict) else {"service": base}
        if base.get("file"):
            path = self._reading.beside(text(base["file"]), folder)
            folder = path.parent
        return _merged(self._service(path, folder, text(base.get("service")), depth + 1), service)

    def _long_form(self, key: str, said: Any, folder: Path) -> Any:
        if key in AS_PAIRS:
            return {self._variables.clear(name): one for name, one in pairs(said).items()}
        if key == "build" and said:
            build = said if isinstance(said, dict) else {"context": said}
            if "context" in build or folder != self._reading.folder:
                build["context"] = self._from_top(text(build.get("context")) or ".", folder)
            return build | {"args": pairs(build.get("args"))}
        if key == "env_file":
            files = [one if isinstance(one, dict) else {"path": one} for one in several(said)]
            return [one | {"path": self._from_top(text(one.get("path")), folder)} for one in files]
        if key == "volumes":
            return [self._volume(one, folder) for one in several(said) if one]
        return several(said) if key in AS_LISTS else said

    def _volume(self, said: Any, folder: Path) -> Table:
        if not isinstance(said, dict):
            parts = re.sub(r"^[A-Za-z]:\\", "/", text(said)).replace("\\", "/").split(":")
            if len(parts) == 1 or (len(parts) == 2 and parts[1] in ("ro", "rw")):
                parts.insert(0, "")
            options = ",".join(parts[2:]).split(",")
            said = {"source": parts[0], "target": parts[1], "read_only": str("ro" in options)}
            said["volume"] = {"nocopy": str("nocopy" in options)}
        source = text(said.get("source"))
        kind = text(said.get("type")) or (
            "bind" if source.startswith((".", "~")) or "/" in source else "volume"
        )
        return {**said, "type": kind, "source": self._from_top(source, folder) if kind == "bind" else source}

    def _from_top(self, named: str, folder: Path) -> str:
        if not named or named.startswith(("/", "~", "git@")) or "://" in named:
            return named
        return os.path.relpath(folder / named, self._reading.folder)

    def _chosen(self, services: Table) -> Table:
        """Return the services without those in inactive profiles and those with zero replicas."""
        asked = (
            self._variables.clear(self._variables.value("COMPOSE_PROFILES") or "").replace(" ", "").split(",")
        )
        chosen, others = {}, set[str]()
        for name, service in services.items():
            profiles = texts(service.get("profiles"))
            if profiles and not set(asked) & {"*", *profiles}:
                self._reading.note(name, f"skipped; enable it with --env COMPOSE_PROFILES={profiles[0]}")
                others.update(profiles)
            elif table(service.get("deploy")).get("replicas", service.get("scale")) == "0":
                self._reading.note(name, "skipped, because it has 0 replicas")
            else:
                chosen[name] = service
        if not chosen and others:
            raise Unfit(f"it needs --env COMPOSE_PROFILES=… with one of {', '.join(sorted(others))}")
        if not chosen:
            raise Unfit("it has no `services`")
        for service in chosen.values():
            for need, how in list(service.get("depends_on", {}).items()):
                if need not in chosen and (need in services or not flag(table(how).get("required"), True)):
                    del service["depends_on"][need]
        return chosen

    def _settled(self, value: Any, place: tuple[str, ...]) -> Any:
        """Return a copy with variables interpolated, except in keys and in Coolify's inline files under
        `volumes`.
        """
        self._count(len(place))
        if isinstance(value, list):
            return [self._settled(each, place) for each in value]
        if isinstance(value, dict):
            inline = place[1:] == ("volumes",)
            return {
                key: each if inline and key == "content" else self._settled(each, (*place, key))
                for key, each in value.items()
                if key in (OWN_KEY, ANEW) or not key.startswith("x-") or len(place) > 1
            }
        with self._reading.at(".".join(place)):
            if value is None or "$" not in value:
                return value
            settled = self._variables.settled(value)
            if place[1:] == ("image",) and re.search(r"^$|^[/:]|[/:]$|:-|//", settled):
                for name in re.findall(r"\$\{?(\w+)", value):
                    if not self._variables.value(name):
                        self._variables.ask(name, required=True, about=f"for the image {value}")
                return value
            return settled if set(place[1:]) & set(TOLD) else self._variables.clear(settled)
        return None

    def _count(self, depth: int) -> None:
        self._values_left -= 1
        if self._values_left < 0 or depth > DEPTH_MAX or len(self._parsed) > FILES_MAX:
            raise bad_compose(self._reading.path, "it is too large or too deeply nested")

    def _parse(self, path: Path) -> Table:
        try:
            import yaml
        except ImportError:
            raise CollaError(
                "not_installed", "Compose files need PyYAML.", install_hint("container")
            ) from None
        if path not in self._parsed:
            try:
                # The C loader is avoided because deep nesting crashes the process there.
                node = yaml.compose(self._reading.text_of(path), yaml.SafeLoader)
            except (yaml.YAMLError, RecursionError) as error:
                why = " ".join(str(error).replace('"<unicode string>", ', "").split())
                raise bad_compose(path, why) from None
            found = self._plain(node, 0) if node is not None else {}
            if not isinstance(found, dict) or not isinstance(found.get("services") or {}, dict):
                raise bad_compose(path, "it has no `services`")
            # Version 1 of the format has its services at the top level.
            if "services" not in found and all(
                isinstance(one, dict) and {"image", "build"} & set(one) for one in found.values()
            ):
                found = {"services": found}
            self._parsed[path] = found | {"services": found.get("services") or {}}
        return self._parsed[path]

    def _plain(self, node: Any, depth: int) -> Any:
        """Convert a YAML node to dicts, lists, strings and None."""
        self._count(depth)
        if node.id == "sequence":
            return [self._plain(each, depth + 1) for each in node.value]
        if node.id == "scalar":
            self._values_left -= len(node.value) // 64
            if "\0" in node.value:
                raise Unfit("it has a NUL character")
            if node.tag.endswith(":bool") and node.value.lower() in ("true", "false"):
                return node.value.lower()
            return None if node.tag.endswith(":null") else node.value
        found: Table = {}
        for key, value in node.value:
            if key.tag.endswith(":merge"):
                for base in several(self._plain(value, depth + 1)):
                    found = table(base) | found
                continue
            if value.tag in ("!reset", "!override"):
                found[ANEW] = [*texts(found.get(ANEW)), text(key.value)]
            if value.tag != "!reset":
                found[text(key.value)] = self._plain(value, depth + 1)
        return found


def _merged(base: Table, later: Table) -> Table:
    found = {key: value for key, value in base.items() if key not in texts(later.get(ANEW))}
    for key, value in later.items():
        old = found.get(key)
        if isinstance(value, dict):
            found[key] = _merged(old if isinstance(old, dict) else {}, value)
        elif isinstance(value, list) and isinstance(old, list) and key not in REPLACED:
            taken = [
                one["target"]
                for one in value
                if key == "volumes" and isinstance(one, dict) and "target" in one
            ]
            staying = [one for one in old if not (isinstance(one, dict) and one.get("target") in taken)]
            found[key] = staying + [one for one in value if one not in staying]
        elif value is not None or not isinstance(old, dict):
            found[key] = value
    found.pop(ANEW, None)
    return found
