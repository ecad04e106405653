"""Programs of execution environments that the owner attaches while the node runs, beside those that are built in.

Owns their list in the settings: a program is tried in a folder of its own first, which tells what kind it is; from
then on it is started with the node like those that are built in, and its kind is a part of the contribution.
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
"""Kinds that colla's own programs run, in this version or another one: no other program may take their names."""
PROGRAMS_MAX: Final = 16
WORDS_MAX: Final = 64
WORD_CHARS_MAX: Final = 4096
ATTACHED_WAIT_S: Final = 15.0
"""How long an answer waits for an environment that was added to be ready for replicas."""


class AttachedPrograms:
    """Adds to the list and takes from it."""

    def __init__(
        self,
        settings: KeptSettings,
        replicas: Replicas,
        contribute: Callable[[Contribution], Awaitable[object]],
    ) -> None:
        """`contribute` lets the computer give something else from now on."""
        self._settings = settings
        self._replicas = replicas
        self._contribute = contribute

    async def attach(self, command: Sequence[str]) -> str:
        """Try the program, keep it, and give its kind, which is returned. Raises `CollaError`; then nothing has changed."""
        words = tuple(command)
        usable = all(len(word) <= WORD_CHARS_MAX and "\0" not in word for word in words)
        if not 0 < len(words) <= WORDS_MAX or not usable:
            raise CollaError("bad_program", "That is no command that starts a program.", "Name the program.")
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
        """Give the kind no longer and forget its program; its replicas stop here. Raises `CollaError("not_found")`."""
        attached, gives = self._settings.now.programs, self._settings.now.contribution
        programs = tuple(program for program in attached if program.kind != kind)
        if len(programs) == len(attached):
            hint = "`colla environment ls` shows them; `colla node contribute --environments` says which of them run."
            raise CollaError("not_found", f"No environment {kind!r} was attached to this computer.", hint)
        environments = tuple(each for each in gives.environments if each != kind)
        await self._contribute(msgspec.structs.replace(gives, environments=environments))
        self._settings.change(programs=programs)
        await asyncio.to_thread(shutil.rmtree, self._replicas.runtime_of(kind), ignore_errors=True)

    async def await_sandbox(self) -> None:
        """For ever: give `process` as soon as bubblewrap works, where the owner would have given it with one."""
        while True:
            await asyncio.sleep(SANDBOX_LOOK_S)
            if not self._settings.now.contribution.awaits_sandbox:
                continue
            if await asyncio.to_thread(bubblewrap.problem):
                continue
            gives = self._settings.now.contribution  # The owner may have decided anew meanwhile.
            kinds = tuple(dict.fromkeys((*gives.environments, "process")))
            try:
                if gives.awaits_sandbox:
                    await self._contribute(
                        msgspec.structs.replace(gives, environments=kinds, awaits_sandbox=msgspec.UNSET)
                    )
                    log.info("bubblewrap works now: this computer runs programs")
            except CollaError as error:
                log.warning("bubblewrap works now, but programs could not be given yet: %s", error)

    def check_given(self, contribution: Contribution) -> None:
        """Raise `CollaError("bad_contribution")` when it gives a kind that no program here runs."""
        settings = self._settings.now
        known = (
            *BUILT_IN,
            *(program.kind for program in settings.programs),
            *settings.contribution.environments,
        )
        for kind in contribution.environments:
            if kind not in known:
                hint = "Attach its program first: colla environment add PROGRAM"
                raise CollaError("bad_contribution", f"This computer has no environment {kind!r}.", hint)

    def _check_kind(self, kind: str) -> None:
        check_kind(kind)
        if kind in BUILT_IN:
            raise CollaError(
                "kind_taken", f"The kind {kind} is built in.", "Give the program's kind another name."
            )
        programs = self._settings.now.programs
        if any(program.kind == kind for program in programs):
            hint = f"Remove it first: colla environment rm {kind}"
            raise CollaError("kind_taken", f"An environment {kind} is attached already.", hint)
        if len(programs) >= PROGRAMS_MAX:
            raise CollaError(
                "too_many_environments", f"{PROGRAMS_MAX} programs are attached, no more are possible."
            )

    async def _try(self, command: tuple[str, ...]) -> str:
        """The kind that the program says it is. Raises `CollaError("bad_program")` when it is no environment."""
        with tempfile.TemporaryDirectory(prefix="trial-", dir=self._replicas.folder) as name:
            try:
                client = await EnvironmentClient.launch(
                    "on trial", self._replicas.folder / name, program=command, attempts=2
                )
            except CollaError as error:
                hint = "Check it first: colla environment check PROGRAM"
                raise CollaError(
                    "bad_program", f"{command[0]} is no environment: {error.message}", hint
                ) from None
            try:
                return client.info.kind
            finally:
                await client.shut_down(grace_s=0.0)
