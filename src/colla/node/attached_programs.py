"""Custom execution environments, which the owner registers while the node runs.

This module owns their list in the settings. A new environment first runs in a temporary directory to report
its kind. After that it starts with the node like a built-in environment, and its kind is part of the
contribution.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from colla.client import bubblewrap
from colla.environments.executor_side import EnvironmentClient
from colla.model.contribution import Contribution
from colla.model.errors import CollaError
from colla.model.service import check_kind
from colla.node.replicas import Replicas
from colla.node.settings import AttachedProgram, KeptSettings

log = logging.getLogger(__name__)

SANDBOX_LOOK_S: Final = 10.0
BUILT_IN: Final = ("static", "process", "wasm", "container")
"""Kinds reserved for colla's own environments, in this or another version."""
PROGRAMS_MAX: Final = 16
WORDS_MAX: Final = 64
WORD_CHARS_MAX: Final = 4096
ATTACHED_WAIT_S: Final = 15.0
"""How long `add` waits for a new environment to become ready."""


class AttachedPrograms:
    """Registers and removes the custom execution environments of a node."""

    def __init__(
        self,
        settings: KeptSettings,
        replicas: Replicas,
        contribute: Callable[[Contribution], Awaitable[object]],
    ) -> None:
        """Create the registry. `contribute` applies a changed contribution to the node."""
        self._settings = settings
        self._replicas = replicas
        self._contribute = contribute

    async def attach(self, command: Sequence[str]) -> str:
        """Probe the environment that `command` starts, register and contribute it, and return its kind.

        Raises:
            CollaError: `bad_program`, `kind_taken` or `too_many_environments`. Nothing has changed then.
        """
        words = tuple(command)
        usable = all(len(word) <= WORD_CHARS_MAX and "\0" not in word for word in words)
        if not 0 < len(words) <= WORDS_MAX or not usable:
            raise CollaError("bad_program", "The command is empty, too long or contains a NUL character.", "Specify the command that starts the environment.")
        kind = await self._try(words)
        self._check_kind(kind)
        before, gives = self._settings.now.programs, self._settings.now.contribution
        self._settings.change(programs=(*before, AttachedProgram(kind, words)))
        try:
            if kind not in gives.environments:
                await self._contribute(
                    msgspec.structs.replace(gives, environments=(*gives.environments, kind))
                )
            await self._replicas.until_attached(kind, ATTACHED_WAIT_S)
        except BaseException:
            self._settings.change(programs=before)
            raise
        return kind

    async def detach(self, kind: str) -> None:
        """Stop contributing a custom environment and unregister it. Its replicas on this node stop.

        Raises:
            CollaError: `not_found` if no custom environment has this kind.
        """
        attached, gives = self._settings.now.programs, self._settings.now.contribution
        programs = tuple(program for program in attached if program.kind != kind)
        if len(programs) == len(attached):
            hint = "`colla environment ls` lists the environments. To disable a built-in one, use `colla node contribute --environments`."
            raise CollaError("not_found", f"This node has no custom environment {kind!r}.", hint)
        environments = tuple(each for each in gives.environments if each != kind)
        await self._contribute(msgspec.structs.replace(gives, environments=environments))
        self._settings.change(programs=programs)
        await asyncio.to_thread(shutil.rmtree, self._replicas.runtime_of(kind), ignore_errors=True)

    async def await_sandbox(self) -> None:
        """Poll for bubblewrap, and contribute the `process` environment as soon as bubblewrap works.

        This applies only while the contribution has `awaits_sandbox` set. Runs until canceled.
        """
        while True:
            await asyncio.sleep(SANDBOX_LOOK_S)
            if not self._settings.now.contribution.awaits_sandbox:
                continue
            if await asyncio.to_thread(bubblewrap.problem):
                continue
            gives = self._settings.now.contribution  # The owner may have changed it meanwhile.
            kinds = tuple(dict.fromkeys((*gives.environments, "process")))
            try:
                if gives.awaits_sandbox:
                    await self._contribute(
                        msgspec.structs.replace(gives, environments=kinds, awaits_sandbox=msgspec.UNSET)
                    )
                    log.info("bubblewrap now works, so this node contributes the process environment")
            except CollaError as error:
                log.warning("bubblewrap now works, but the process environment could not be contributed yet: %s", error)

    def check_given(self, contribution: Contribution) -> None:
        """Raise `CollaError("bad_contribution")` if `contribution` lists an unknown environment kind."""
        settings = self._settings.now
        known = (
            *BUILT_IN,
            *(program.kind for program in settings.programs),
            *settings.contribution.environments,
        )
        for kind in contribution.environments:
            if kind not in known:
                hint = "Register it first with `colla environment add PROGRAM`."
                raise CollaError("bad_contribution", f"This node has no environment {kind!r}.", hint)

    def _check_kind(self, kind: str) -> None:
        check_kind(kind)
        if kind in BUILT_IN:
            raise CollaError(
                "kind_taken", f"The environment kind {kind} is reserved for a built-in environment.", "Change the kind that the program reports."
            )
        programs = self._settings.now.programs
        if any(program.kind == kind for program in programs):
            hint = f"Remove it first with `colla environment rm {kind}`."
            raise CollaError("kind_taken", f"An environment of kind {kind} is already registered.", hint)
        if len(programs) >= PROGRAMS_MAX:
            raise CollaError(
                "too_many_environments", f"The limit of {PROGRAMS_MAX} custom environments is reached."
            )

    async def _try(self, command: tuple[str, ...]) -> str:
        """Start the program once and return the kind it reports. Raises `bad_program` if it fails."""
        with tempfile.TemporaryDirectory(prefix="trial-", dir=self._replicas.folder) as name:
            try:
                client = await EnvironmentClient.launch(
                    "(probe)", self._replicas.folder / name, program=command, attempts=2
                )
            except CollaError as error:
                hint = "Test it with `colla environment check PROGRAM`."
                raise CollaError(
                    "bad_program", f"{command[0]} is not a working execution environment: {error.message}", hint
                ) from None
            try:
                return client.info.kind
            finally:
                await client.shut_down(grace_s=0.0)
