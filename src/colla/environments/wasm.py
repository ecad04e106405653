"""The wasm environment: WASI modules that answer HTTP by the CGI convention, an instance per request (RFC 3875, "WAGI").

A module can do nothing but compute, read its bundle and answer: it gets no network, no writable file and no clock of others. So it
is what code of people one does not know should be written for. This driver checks and has modules compiled, once; the replica itself is
a process of the process environment that runs `wasm_runner`, so that listener, log, limits and recovery are the same as for any program.
It needs no consent without bubblewrap: the module is contained by WebAssembly itself.

Compiling somebody's module takes time and memory that its author chooses, so it happens in a process of its own with bounds on both. The
code is kept under the hash of the module and all that it depends on (wasmtime's version, the machine), in a folder that its owner alone
can write: machine code is trusted when it is loaded.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.metadata
import os
import platform
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from colla.environments.process import ProcessDriver, ProcessReplica, check_words, runner_spec
from colla.environments.program import make_builtin_info
from colla.environments.protocol import (
    LogLine,
    PrepareProgress,
    ReplicaSpec,
)
from colla.environments.runtime import (
    Place,
    RuntimeFolder,
    check_artifact,
    count_artifact,
    fault,
    private_folder,
)
from colla.environments.wasm_runner import COMPILE_S_MAX, CONFIG_VARIABLE, PROCESSES_MAX, RunnerConfig
from colla.model.ids import digest
from colla.model.service import LimitName, Limits

PROCESS_MEMORY_BYTES: Final = 128 << 20
"""What one of its processes needs beside its instances (measured: 45 MB, and answers on their way)."""
OWN_ENFORCED: Final[tuple[LimitName, ...]] = ("memory_bytes",)
SUFFIX: Final = ".wasm"
MODULE_BYTES_MAX: Final = 64 << 20
MODULES_MAX: Final = 8
"""Modules at the top of one folder."""
KEPT_MAX: Final = 64
"""Compiled modules kept per runtime folder; those unused for longest go first."""
_MAGIC: Final = b"\0asm"
_CORE: Final = b"\1\0\0\0"


class WasmDriver:
    """Runs modules; see `Driver`."""

    def __init__(self, instance: str, folder: RuntimeFolder) -> None:
        """Raises `EnvironmentFault` where nothing can be run."""
        if sys.platform != "linux":
            raise fault("not_supported", "The wasm environment runs on Linux only so far.")
        self._processes = ProcessDriver(instance, folder, "none")
        self._cache = ModuleCache(private_folder(folder.path / "compiled"))
        inner = self._processes.info.limits_enforced
        enforced = dict.fromkeys((*OWN_ENFORCED, *(name for name in inner if name == "cpus")))
        self.info = make_builtin_info(
            kind="wasm",
            instance=instance,
            config_schema={
                "type": "object",
                "properties": {
                    "command": {
                        "type": "array",
                        "items": {"type": "string"},
                        "description": "the module, its arguments",
                    },
                    "env": {"type": "object", "additionalProperties": {"type": "string"}},
                },
            },
            isolation="webassembly",
            network_modes=("isolated",),
            limits_enforced=tuple(enforced),
            capabilities=("prepare", "recover", "logs", "stats", "secrets"),
            # It has no files, processes or network to do harm with, and its memory the runner itself counts.
            not_contained=(),
        )

    def check(self, spec: ReplicaSpec, allow_unsandboxed: bool) -> None:
        wanted = spec.specification
        read_module(find_module(check_artifact(spec.artifact), wanted.command))
        if wanted.services_used or wanted.outgoing:
            text = f"{wanted.name} wants to use other services, and a module has no sockets."
            raise fault("not_supported", text, "Deploy it without `uses`, or as a program or a container.")
        check_words(wanted.command, spec.variables)

    async def prepare(self, artifact: str) -> AsyncIterator[PrepareProgress]:
        """Compile what is at the top of the folder, once."""
        for module in modules_of(check_artifact(artifact)):
            await self._cache.compiled(module)
        async for progress in count_artifact(artifact):
            yield progress

    async def launch(self, spec: ReplicaSpec, place: Place) -> ProcessReplica:
        wanted, bounds = spec.specification, spec.specification.limits.bounds
        folder = check_artifact(spec.artifact)
        module = find_module(folder, wanted.command)
        compiled = await self._cache.compiled(module)
        processes = max(1, min(PROCESSES_MAX, os.cpu_count() or 1, round(bounds.get("cpus", PROCESSES_MAX))))
        config = RunnerConfig(
            module=str(compiled),
            name=module.name,
            folder=str(folder),
            arguments=wanted.command[1:],
            env=spec.variables | {"COLLA_SERVICE": wanted.name, "COLLA_REPLICA": spec.replica},
            memory_bytes=wanted.limits.memory_bytes,
            processes=processes,
        )
        limits = Limits(wanted.limits.cpus, wanted.limits.memory_bytes + processes * PROCESS_MEMORY_BYTES, 0)
        env = {CONFIG_VARIABLE: config.encode()}
        # No door to the group: WASI's first preview opens no sockets, and the token would only be one thing more to lose.
        inner = runner_spec(spec, "colla.environments.wasm_runner", env, limits)
        return self._as_wasm(await self._processes.launch(inner, place), spec)

    async def adopt(self, spec: ReplicaSpec, place: Place, handle: str) -> ProcessReplica | None:
        found = await self._processes.adopt(spec, place, handle)
        return None if found is None else self._as_wasm(found, spec)

    async def abandon(self, place: Place) -> None:
        await self._processes.abandon(place)

    async def close(self) -> None:
        """Nothing runs beside the replicas."""

    def logs(self, place: Place, after: int) -> list[LogLine]:
        return self._processes.logs(place, after)

    def _as_wasm(self, replica: ProcessReplica, spec: ReplicaSpec) -> ProcessReplica:
        bounds = spec.specification.limits.bounds
        replica.limits_enforced = tuple(name for name in self.info.limits_enforced if name in bounds)
        return replica


# -- modules --------------------------------------------------------------------------------------------------


def modules_of(folder: Path) -> list[Path]:
    """The modules at the top of the folder, sorted."""
    found = sorted(path for path in folder.iterdir() if path.suffix == SUFFIX and path.is_file())
    return found[:MODULES_MAX]


def find_module(folder: Path, command: tuple[str, ...]) -> Path:
    """The module that a specification means. Raises `EnvironmentFault`."""
    if not command:
        found = modules_of(folder)
        if len(found) == 1:
            return found[0]
        what = "no module" if not found else f"{len(found)} modules"
        raise fault(
            "module_missing", f"There is {what} at the top of the folder.", "Name one as the command."
        )
    path = (folder / command[0]).resolve()
    if not path.is_relative_to(folder.resolve()) or not path.is_file():
        raise fault("module_missing", f"There is no module {command[0]!r} in the folder.", "Deploy it anew.")
    return path


def read_module(path: Path) -> bytes:
    """The module's bytes, when they can be one. Raises `EnvironmentFault`."""
    if path.stat().st_size > MODULE_BYTES_MAX:
        raise fault("module_too_large", f"{path.name} is larger than {MODULE_BYTES_MAX >> 20} MiB.")
    data = path.read_bytes()
    if data[:4] != _MAGIC:
        raise fault(
            "module_malformed", f"{path.name} is no WebAssembly module.", "Compile it for wasm32-wasi."
        )
    if data[4:8] != _CORE:
        raise fault(
            "module_is_component",
            f"{path.name} is a WebAssembly component (WASI 0.2), and only modules can be run.",
            "Compile it for wasm32-wasip1 (WASI preview 1).",
        )
    return data


class ModuleCache:
    """The compiled modules of one environment program."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._locks: dict[Path, asyncio.Lock] = {}

    async def compiled(self, module: Path) -> Path:
        """The file with the module's machine code, made now if it is not there. Raises `EnvironmentFault`."""
        data = await asyncio.to_thread(read_module, module)
        target = self._folder / f"{digest(data).hex()[:40]}-{_tag()}.cwasm"
        lock = self._locks.setdefault(target, asyncio.Lock())
        async with lock:
            if not target.exists():
                await _compile(module, target)
                self._drop_old()
            os.utime(target)
        self._locks = {path: held for path, held in self._locks.items() if held.locked()}
        return target

    def _drop_old(self) -> None:
        kept = sorted(self._folder.glob("*.cwasm"), key=lambda path: path.stat().st_mtime)
        for path in kept[:-KEPT_MAX]:
            path.unlink(missing_ok=True)


def _tag() -> str:
    return f"{importlib.metadata.version('wasmtime')}-{platform.machine()}"


async def _compile(module: Path, target: Path) -> None:
    fresh = target.with_suffix(".new")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "colla.environments.wasm_runner", str(module), str(fresh)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(COMPILE_S_MAX):
            _, said = await process.communicate()
    except BaseException as error:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        fresh.unlink(missing_ok=True)
        if isinstance(error, TimeoutError):
            message = f"Compiling {module.name} took more than {COMPILE_S_MAX} s."
            raise fault("module_too_complex", message, "Make it smaller.") from None
        raise
    if process.returncode != 0:
        fresh.unlink(missing_ok=True)
        lines = said.decode(errors="replace").strip().splitlines()
        reason = lines[-1][:300] if lines else f"it ended with {process.returncode}"
        raise fault("module_not_compiled", f"{module.name} cannot be compiled: {reason}")
    fresh.replace(target)
