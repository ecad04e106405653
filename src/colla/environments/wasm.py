"""The wasm environment: runs WASI modules as CGI programs, one instance per request (RFC 3875, "WAGI").

A module can only compute, read its own files and respond. It has no network and no writable files, so this is
the environment for untrusted code. It needs no consent without bubblewrap, because WebAssembly itself is the
sandbox. This driver validates and compiles modules. The replica is a `wasm_runner` process in the process
environment, so the listener, log, limits and recovery work as for any program.

A module's author controls how much time and memory compilation takes, so it runs in a separate process with
limits on both. Compiled code is cached under the module's hash, the wasmtime version and the CPU
architecture. Only the owner can write the cache, because machine code is trusted when it is loaded.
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

from colla.environments.process import ProcessDriver, ProcessReplica, make_runner_spec, validate_command
from colla.environments.protocol import PrepareProgress, ReplicaLogLine, ReplicaSpec
from colla.environments.runtime import (
    ReplicaPaths,
    RuntimeDirectory,
    check_artifact,
    count_artifact,
    make_error,
    make_private_directory,
)
from colla.environments.server import make_builtin_info
from colla.environments.wasm_runner import (
    COMPILE_S_MAX,
    CONFIG_VARIABLE,
    PROCESSES_MAX,
    REQUEST_S_DEFAULT,
    WasmRunnerConfig,
)
from colla.model.ids import digest
from colla.model.service import LimitName, ResourceLimits

PROCESS_MEMORY_BYTES: Final = 128 << 20
"""The memory that one runner process needs besides its instances (measured: 45 MB, plus responses)."""
RUNNER_ENFORCED_LIMITS: Final[tuple[LimitName, ...]] = ("memory_bytes",)
SUFFIX: Final = ".wasm"
MODULE_BYTES_MAX: Final = 64 << 20
MODULES_MAX: Final = 8
"""The maximum number of modules at the top level of an artifact."""
CACHED_MODULES_MAX: Final = 64
"""How many compiled modules are cached per runtime directory. The least recently used are evicted."""
_MAGIC: Final = b"\0asm"
_CORE: Final = b"\1\0\0\0"


class WasmDriver:
    """Runs services that are WebAssembly modules, on behalf of the environment server.

    It validates and compiles a module, and then starts one runner process per replica, which executes the
    module as a CGI program for each HTTP request.
    """

    def __init__(self, instance: str, directory: RuntimeDirectory) -> None:
        """Create the driver. Raises `EnvironmentCallError` on systems other than Linux."""
        if sys.platform != "linux":
            raise make_error(
                "not_supported",
                "The wasm environment is supported only on Linux.",
                "Run the service on a Linux node.",
            )
        self._processes = ProcessDriver(instance, directory, "none")
        self._cache = ModuleCache(make_private_directory(directory.path / "compiled"))
        inner = self._processes.info.limits_enforced
        enforced = dict.fromkeys((*RUNNER_ENFORCED_LIMITS, *(name for name in inner if name == "cpus")))
        self.info = make_builtin_info(
            kind="wasm",
            instance=instance,
            config_schema={
                "type": "object",
                "properties": {
                    "command": {
                        "type": "array",
                        "items": {"type": "string"},
                        "description": "the module, followed by its arguments",
                    },
                    "env": {"type": "object", "additionalProperties": {"type": "string"}},
                },
            },
            isolation="webassembly",
            network_modes=("isolated",),
            limits_enforced=tuple(enforced),
            capabilities=("prepare", "recover", "logs", "stats", "secrets"),
            # A module has no access to files, processes or the network, and the runner limits its memory.
            not_contained=(),
        )

    def check(self, spec: ReplicaSpec, allow_unsandboxed: bool) -> None:
        specification = spec.specification
        read_module(find_module(check_artifact(spec.artifact), specification.command))
        if specification.services_used or specification.needs_egress:
            text = f"{specification.name} declares `uses`, but a WebAssembly module cannot open connections."
            raise make_error(
                "not_supported", text, "Deploy it without `uses`, or as a program or a container."
            )
        validate_command(specification.command, spec.variables)

    async def prepare(self, artifact: str) -> AsyncIterator[PrepareProgress]:
        """Compile and cache the `.wasm` files at the top of the service's directory `artifact`.

        This makes later starts fast. It then yields counts of the directory's files as progress updates.
        """
        for module in list_modules(check_artifact(artifact)):
            await self._cache.get_or_compile(module)
        async for progress in count_artifact(artifact):
            yield progress

    async def launch(self, spec: ReplicaSpec, paths: ReplicaPaths) -> ProcessReplica:
        specification = spec.specification
        limit_values = spec.specification.limits.bounds
        directory = check_artifact(spec.artifact)
        module = find_module(directory, specification.command)
        compiled = await self._cache.get_or_compile(module)
        processes = max(
            1, min(PROCESSES_MAX, os.cpu_count() or 1, round(limit_values.get("cpus", PROCESSES_MAX)))
        )
        config = WasmRunnerConfig(
            module=str(compiled),
            name=module.name,
            directory=str(directory),
            arguments=specification.command[1:],
            env=spec.variables | {"COLLA_SERVICE": specification.name, "COLLA_REPLICA": spec.replica},
            memory_bytes=specification.limits.memory_bytes,
            processes=processes,
            request_s=specification.request_timeout_s or REQUEST_S_DEFAULT,
        )
        limits = ResourceLimits(
            specification.limits.cpus, specification.limits.memory_bytes + processes * PROCESS_MEMORY_BYTES, 0
        )
        env = {CONFIG_VARIABLE: config.encode()}
        # The module gets no workload API: WASI preview 1 has no sockets, so the token could only leak.
        inner = make_runner_spec(spec, "colla.environments.wasm_runner", env, limits)
        return self._as_wasm(await self._processes.launch(inner, paths), spec)

    async def adopt(self, spec: ReplicaSpec, paths: ReplicaPaths, handle: str) -> ProcessReplica | None:
        found = await self._processes.adopt(spec, paths, handle)
        return None if found is None else self._as_wasm(found, spec)

    async def abandon(self, paths: ReplicaPaths) -> None:
        await self._processes.abandon(paths)

    async def close(self) -> None:
        """Do nothing, because this driver has no helper processes."""

    def logs(self, paths: ReplicaPaths, after: int) -> list[ReplicaLogLine]:
        return self._processes.logs(paths, after)

    def _as_wasm(self, replica: ProcessReplica, spec: ReplicaSpec) -> ProcessReplica:
        replica.is_runner = True
        limit_values = spec.specification.limits.bounds
        replica.limits_enforced = tuple(name for name in self.info.limits_enforced if name in limit_values)
        return replica


# -- modules -------------------------------------------------------------------------------------------------


def list_modules(directory: Path) -> list[Path]:
    """Return up to `MODULES_MAX` `.wasm` files at the top level of a directory, sorted by name."""
    found = sorted(path for path in directory.iterdir() if path.suffix == SUFFIX and path.is_file())
    return found[:MODULES_MAX]


def find_module(directory: Path, command: tuple[str, ...]) -> Path:
    """Return the path of the WebAssembly file to run, within the service's `directory`.

    The first word of `command` names the file. If `command` is empty, the top level of the directory must
    contain exactly one `.wasm` file.

    Raises:
        EnvironmentCallError: `module_missing` if the file is missing, ambiguous or outside the directory.
    """
    if not command:
        found = list_modules(directory)
        if len(found) == 1:
            return found[0]
        what = "no module" if not found else f"{len(found)} modules"
        raise make_error(
            "module_missing",
            f"Expected one module at the top level of the directory, but found {what}.",
            "Specify the module as the command.",
        )
    path = (directory / command[0]).resolve()
    if not path.is_relative_to(directory.resolve()) or not path.is_file():
        raise make_error(
            "module_missing", f"The directory has no module {command[0]!r}.", "Deploy the service again."
        )
    return path


def read_module(path: Path) -> bytes:
    """Return the contents of a WebAssembly file after checking its size and header.

    Raises:
        EnvironmentCallError: The file is too large, is not WebAssembly, or is a WASI 0.2 component, which
            colla cannot run.
    """
    if path.stat().st_size > MODULE_BYTES_MAX:
        raise make_error(
            "module_too_large",
            f"{path.name} is larger than {MODULE_BYTES_MAX >> 20} MiB.",
            "Make it smaller, for example with a release build without debug information.",
        )
    data = path.read_bytes()
    if data[:4] != _MAGIC:
        raise make_error(
            "module_malformed", f"{path.name} is not a WebAssembly module.", "Compile it for wasm32-wasip1."
        )
    if data[4:8] != _CORE:
        raise make_error(
            "module_is_component",
            f"{path.name} is a WebAssembly component (WASI 0.2), and only modules can be run.",
            "Compile it for wasm32-wasip1 (WASI preview 1).",
        )
    return data


class ModuleCache:
    """An on-disk cache of WebAssembly modules that were compiled to machine code."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._locks: dict[Path, asyncio.Lock] = {}

    async def get_or_compile(self, module: Path) -> Path:
        """Return the path of the cached machine code for a `.wasm` file, compiling it first if needed.

        Compiling may evict the least recently used entries from the cache. Raises `EnvironmentCallError` if
        the file is invalid or too large, or if compiling fails or takes too long.
        """
        data = await asyncio.to_thread(read_module, module)
        target = self._directory / f"{digest(data).hex()[:40]}-{_tag()}.cwasm"
        lock = self._locks.setdefault(target, asyncio.Lock())
        async with lock:
            if not target.exists():
                await _compile(module, target)
                self._evict_old()
            os.utime(target)
        self._locks = {path: held for path, held in self._locks.items() if held.locked()}
        return target

    def _evict_old(self) -> None:
        cached = sorted(self._directory.glob("*.cwasm"), key=lambda path: path.stat().st_mtime)
        for path in cached[:-CACHED_MODULES_MAX]:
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
            _, stderr = await process.communicate()
    except BaseException as error:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        fresh.unlink(missing_ok=True)
        if isinstance(error, TimeoutError):
            message = f"Compiling {module.name} took more than {COMPILE_S_MAX} s."
            raise make_error("module_too_complex", message, "Make it smaller.") from None
        raise
    if process.returncode != 0:
        fresh.unlink(missing_ok=True)
        lines = stderr.decode(errors="replace").strip().splitlines()
        reason = lines[-1][:300] if lines else f"the compiler exited with code {process.returncode}"
        raise make_error(
            "module_not_compiled",
            f"{module.name} cannot be compiled: {reason}",
            "Build it as a WASI preview 1 program, and deploy it again.",
        )
    fresh.replace(target)
