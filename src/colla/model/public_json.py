"""JSON and TOML as users see them, for structs whose stored field names differ from their public names.

A struct such as a service specification is signed, stored and sent between nodes, so its encoded field names
can never change. The `public_names` decorator gives such a struct a second set of names. The local API, the
environment protocol, `--json` output and the settings files use the functions of this module instead of
calling msgspec directly. Everything else calls msgspec and therefore keeps the stored names.

A renamed struct is found when it is a field of another struct, optional, or the item of a list or tuple.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, TypeVar, get_args

import msgspec

T = TypeVar("T")
StructType = TypeVar("StructType", bound=type[msgspec.Struct])

_NAMES_ATTRIBUTE = "__public_names__"
_PREFIXES_ATTRIBUTE = "__public_prefixes__"


def public_names(
    names: Mapping[str, str], prefixes: Mapping[str, tuple[str, str]] | None = None
) -> Callable[[StructType], StructType]:
    """Return a class decorator that gives a struct's fields other names for users than they have in stored
    data.

    Stored names are signed and can never change, so a renamed field gets a public name for the API and for
    settings files. Subclasses inherit the names.

    Args:
        names: Stored field name -> public field name, for the fields whose two names differ.
        prefixes: Stored field name -> (stored prefix, public prefix), for string values that start with a
            renamed word.
    """

    def decorate(struct: StructType) -> StructType:
        setattr(struct, _NAMES_ATTRIBUTE, names)
        setattr(struct, _PREFIXES_ATTRIBUTE, prefixes or {})
        return struct

    return decorate


def public_name(struct: type[msgspec.Struct], stored_name: str) -> str:
    """Return the name under which users see the field of `struct` that msgspec encodes as `stored_name`."""
    return _renamed_fields(struct).get(stored_name, stored_name)


def to_public(value: Any) -> Any:
    """Convert `value` to builtin types like `msgspec.to_builtins`, for showing to users.

    Fields that are stored under an old name get their current, public name (see `public_names`).
    """
    if isinstance(value, list | tuple):
        return [to_public(item) for item in value]
    if isinstance(value, dict):
        return {key: to_public(item) for key, item in value.items()}
    return _with_public_names(msgspec.to_builtins(value), _struct_to_translate(type(value)))


def from_public(data: Any, kind: type[T]) -> T:
    """Convert builtin types that came from a user to `kind`, like `msgspec.convert`.

    Fields that are stored under an old name must be given by their current, public name (see `public_names`).

    Raises:
        msgspec.ValidationError: If `data` does not fit `kind` or uses the old name of a renamed field. The
            message uses public names.
    """
    seen: dict[str, str] = {}
    stored = _with_stored_names(data, _struct_to_translate(kind), seen)
    try:
        return msgspec.convert(stored, kind)
    except msgspec.ValidationError as error:
        # msgspec quotes a field as `name`, and a path as `$.outer.name[0]`.
        message = re.sub(
            r"(?<=\.)\w+|(?<=missing required field `)\w+",
            lambda word: seen.get(word[0], word[0]),
            str(error),
        )
        raise msgspec.ValidationError(message) from None


def encode_public(value: Any) -> bytes:
    """Encode `value` as JSON for users, with the current names of fields that are stored under an old
    name.
    """
    return msgspec.json.encode(to_public(value))


def decode_public(raw: bytes, kind: type[T]) -> T:
    """Decode JSON from a user as `kind`, expecting the current names of fields that are stored under an old
    name.

    Raises:
        msgspec.DecodeError: If `raw` is not JSON, does not fit `kind`, or uses the old name of a renamed
            field.
    """
    if _struct_to_translate(kind) is None:
        return msgspec.json.decode(raw, type=kind)
    return from_public(msgspec.json.decode(raw), kind)


def public_schemas(kinds: Iterable[Any], ref_template: str) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the JSON schema of each of `kinds` and their shared components, like
    `msgspec.json.schema_components`.

    Fields that are stored under an old name appear under the current name that users see. `ref_template` is
    the format of references to the components.
    """
    kinds = list(kinds)
    schemas, components = msgspec.json.schema_components(kinds, ref_template=ref_template)
    structs = [struct for struct in dict.fromkeys(map(_struct_to_translate, kinds)) if struct is not None]
    for struct in structs:  # The list grows while nested structs are found.
        schema = components[struct.__name__]
        for name, nested in _nested_structs(struct).items():
            if "default" in (field := schema["properties"][name]):
                field["default"] = _with_public_names(field["default"], nested)
            if nested not in structs:
                structs.append(nested)
        schema["properties"] = {public_name(struct, name): one for name, one in schema["properties"].items()}
        schema["required"] = [public_name(struct, name) for name in schema["required"]]
    return schemas, components


def _renamed_fields(struct: type[msgspec.Struct]) -> Mapping[str, str]:
    return getattr(struct, _NAMES_ATTRIBUTE, {})


def _struct_to_translate(kind: Any) -> type[msgspec.Struct] | None:
    """Return the struct in a type annotation that has renamed fields at any depth, if there is one."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return kind if _renamed_fields(kind) or _nested_structs(kind) else None
    return next(filter(None, map(_struct_to_translate, get_args(kind))), None)


@cache
def _nested_structs(struct: type[msgspec.Struct]) -> dict[str, type[msgspec.Struct]]:
    """Return stored field name -> nested struct, for the fields of `struct` whose values need translation."""
    found = {field.encode_name: _struct_to_translate(field.type) for field in msgspec.structs.fields(struct)}
    return {name: nested for name, nested in found.items() if nested is not None}


def _with_public_names(data: Any, struct: type[msgspec.Struct] | None) -> Any:
    if struct is not None and isinstance(data, list | tuple):
        return [_with_public_names(item, struct) for item in data]
    if struct is None or not isinstance(data, dict):
        return data
    nested = _nested_structs(struct)
    data = _replace_prefixes(data, struct, to_stored=False)
    return {public_name(struct, key): _with_public_names(item, nested.get(key)) for key, item in data.items()}


def _with_stored_names(data: Any, struct: type[msgspec.Struct] | None, seen: dict[str, str]) -> Any:
    """Rename the keys of `data` to stored names, and add the renames that can apply to `seen`."""
    if struct is not None and isinstance(data, list | tuple):
        return [_with_stored_names(item, struct, seen) for item in data]
    if struct is None or not isinstance(data, dict):
        return data
    renamed, nested = _renamed_fields(struct), _nested_structs(struct)
    seen |= renamed
    stored_names = {public: stored for stored, public in renamed.items()}
    result = {}
    fields: dict[str, Any] = data
    for key, item in fields.items():
        if key in renamed:
            # Ignoring it like any unknown field would silently drop, for example, the volume of a service.
            raise msgspec.ValidationError(f"The field `{key}` was renamed to `{renamed[key]}`")
        stored = stored_names.get(key, key)
        result[stored] = _with_stored_names(item, nested.get(stored), seen)
    return _replace_prefixes(result, struct, to_stored=True)


def _replace_prefixes(
    data: dict[str, Any], struct: type[msgspec.Struct], *, to_stored: bool
) -> dict[str, Any]:
    for key, (stored, public) in getattr(struct, _PREFIXES_ATTRIBUTE, {}).items():
        old, new = (public, stored) if to_stored else (stored, public)
        if isinstance(value := data.get(key), str) and value.startswith(old):
            data = data | {key: new + value.removeprefix(old)}
    return data
