"""Makes the modules that a long-running process imports take less memory. Importing this module enables it.

The node and its environments import it before anything else. It has four effects that code can notice:

- Most docstrings are replaced with `DOCSTRING_PLACEHOLDER`. Unlike `python -OO`, this keeps assertions, on
  which aiohttp relies, and it uses the ordinary bytecode cache.
- The functions of those modules lose their annotations once the module has run. Classes keep theirs.
- zeroconf and frozenlist run as Python code, without their compiled extensions.
- aiohttp's default TLS context trusts nothing, so each HTTPS request must pass the result of
  `colla.trusted_roots.load_trusted_roots`.

Source: decision 0102, which lists what each measure saves.
"""

from __future__ import annotations

import importlib
import opcode
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ExtensionFileLoader, FileFinder, ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, FunctionType, ModuleType

DOCSTRING_PLACEHOLDER = "This docstring was not loaded, to save memory."
"""It is not None, because `dataclasses` would then generate a docstring."""
COMPACTED_PACKAGES = frozenset(
    {"aiohttp", "attr", "colla", "iroh", "msgspec", "psutil", "typing_extensions", "zeroconf"}
    | sys.stdlib_module_names
)
"""Other libraries are loaded unchanged, because some interpret their own docstrings."""
DOCUMENTED_MODULES = ("colla.api.", "colla.model.", "colla.node.api.")
"""The node builds its OpenAPI document from the docstrings and annotations of these modules."""
AIOHTTP_IMPORT_VARIABLES = {
    "SSL_CERT_FILE": os.devnull,  # aiohttp would parse the system's certificates twice.
    "FROZENLIST_NO_EXTENSIONS": "1",  # Its extension would load the C++ runtime for a few lists of callbacks.
}
NAMES_BEFORE_DOCSTRING_MAX = 8

_LOAD_CONST, _STORE_NAME = opcode.opmap["LOAD_CONST"], opcode.opmap["STORE_NAME"]
_COMMON_CONSTANTS: dict[tuple[object, ...], tuple[object, ...]] = {
    each: each for each in ((None,), (DOCSTRING_PLACEHOLDER,), (DOCSTRING_PLACEHOLDER, None))
}
"""Thousands of functions have no other constants, and can share these tuples."""


def remove_docstrings(code: CodeType) -> CodeType:
    """Return a copy of `code` in which its docstring and those of all nested code are placeholders.

    A docstring is kept if the code may use the same constant for anything else.
    """
    constants = [remove_docstrings(each) if isinstance(each, CodeType) else each for each in code.co_consts]
    index = _find_docstring(code)
    if index is not None:
        constants[index] = DOCSTRING_PLACEHOLDER
    compact = tuple(constants)
    return code.replace(co_consts=_COMMON_CONSTANTS.get(compact, compact))


def _find_docstring(code: CodeType) -> int | None:
    """Return the index of a string constant that can serve only as the docstring of `code`, or None."""
    bytecode = code.co_code
    # A function's docstring is its first constant, which no instruction loads. A module or a class loads its
    # docstring once, and assigns it to `__doc__`.
    index, loads = 0, 0
    if "__doc__" in code.co_names[:NAMES_BEFORE_DOCSTRING_MAX]:
        for offset in _find_instructions(bytecode, _STORE_NAME, code.co_names.index("__doc__"))[:1]:
            if bytecode[offset - 2] == _LOAD_CONST and bytecode[offset - 4] != opcode.EXTENDED_ARG:
                index, loads = bytecode[offset - 1], 1
    if not code.co_consts or not isinstance(code.co_consts[index], str):
        return None
    found = sum(len(_find_instructions(bytecode, operation, index)) for operation in opcode.hasconst)
    return index if found == loads else None


def _find_instructions(bytecode: bytes, operation: int, argument: int) -> list[int]:
    """Return the offsets of an instruction. Decoding all instructions with `dis` would take seconds."""
    offsets, offset = [], -1
    while (offset := bytecode.find(bytes((operation, argument)), offset + 1)) >= 0:
        if offset % 2 == 0:
            offsets.append(offset)
    return offsets


def _remove_function_annotations(module: ModuleType) -> None:
    # `isinstance` could run the code of a lazy proxy object, so this compares types.
    members = list(vars(module).values())
    members += [each for kind in members if issubclass(type(kind), type) for each in vars(kind).values()]
    for member in members:
        function = member.fget if type(member) is property else member
        if type(function) is FunctionType and function.__module__ == module.__name__:
            del function.__annotations__


class _CompactLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _remove_function_annotations(module)

    def get_code(self, fullname: str) -> CodeType | None:
        code = super().get_code(fullname)
        return code and remove_docstrings(code)


class _CompactFinder:
    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package = name.partition(".")[0]
        if package not in COMPACTED_PACKAGES or name.startswith(DOCUMENTED_MODULES):
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec and package == "zeroconf" and isinstance(spec.loader, ExtensionFileLoader):
            # zeroconf ships each module twice, and its optional compiled form is many times larger.
            sources = (FileFinder(directory, (SourceFileLoader, [".py"])) for directory in path or ())
            spec = next(filter(None, (finder.find_spec(name) for finder in sources)), spec)
        if spec and spec.origin and type(spec.loader) is SourceFileLoader:
            spec.loader = _CompactLoader(name, spec.origin)
        return spec


def _import_aiohttp() -> None:
    configured = {name: os.environ[name] for name in AIOHTTP_IMPORT_VARIABLES if name in os.environ}
    os.environ.update(AIOHTTP_IMPORT_VARIABLES)
    try:
        importlib.import_module("aiohttp")
    finally:
        for name in AIOHTTP_IMPORT_VARIABLES:
            del os.environ[name]
        os.environ.update(configured)


sys.meta_path.insert(sys.meta_path.index(PathFinder), _CompactFinder)
_import_aiohttp()
