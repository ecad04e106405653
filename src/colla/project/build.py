"""Runs a project's build and collects its files on the deploying machine, before they are uploaded.

A build runs in the project's directory with the user's privileges. Only `colla deploy` starts one, and a node
never does.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from colla.files import htaccess
from colla.files.source_files import copy_tree, resolve_inside, special_file_error, walk
from colla.model.errors import CollaError
from colla.model.manifest import EXCLUDED_NAMES, LINKS_NAME
from colla.platforms import IS_WINDOWS, quote_argument
from colla.platforms.files import get_change_time_ns
from colla.project.frameworks import BuildSteps

LINES_SHOWN: Final = 15


def run_build(directory: Path, build: BuildSteps, name: str, report: Callable[[str], None]) -> Path:
    """Run a project's build commands in `directory` on this machine, and return the directory to deploy.

    For a static site, that is the directory in which the build wrote index.html. For a program, it is
    `directory`.

    Args:
        name: The service's name, for error messages.
        report: Receives progress messages.

    Raises:
        CollaError: `tool_missing` or `build_failed`.
    """
    venv_bins = [str(path.parent.resolve() / "bin") for path in sorted(directory.glob("*/pyvenv.cfg"))]
    search_path = os.pathsep.join([*venv_bins, os.environ.get("PATH", os.defpath)])
    lines = " && ".join(map(shlex.join, build.commands))
    deploy_command = f"colla deploy {quote_argument(str(directory / build.output))} --name {name}"
    before = _find_index_pages(directory)
    for command in build.commands:
        if shutil.which(command[0], path=search_path) is None:
            hint = f"Install it, or run `{lines}` on a machine that has it, then: {deploy_command}"
            raise CollaError(
                "tool_missing", f"{name} must be built, but {command[0]} is not installed.", hint
            )
        _run(command, directory, search_path, report)
    if not build.output:
        return directory
    pages = _find_index_pages(directory)
    usual = directory / build.output
    written = [path for path, at in pages.items() if before.get(path) != at]
    if usual in written or (usual in pages and not written):
        return usual
    if not written:
        hint = (
            "Deploy the build's output directory. If the build produces a program, pass its start command: "
            "--command '…'"
        )
        raise CollaError("build_failed", f"`{lines}` produced no index.html.", hint)
    return written[0]


def _find_index_pages(directory: Path) -> dict[Path, int]:
    """Return the subdirectories that have an index.html, shallowest first, with that file's ctime in ns."""
    tops = [path for path in sorted(directory.iterdir()) if path.is_dir() and path.name != "node_modules"]
    pages = (page for depth in range(3) for top in tops for page in top.glob("*/" * depth + "index.html"))
    return {page.parent: get_change_time_ns(page.lstat()) for page in pages}


def _run(command: tuple[str, ...], directory: Path, search_path: str, report: Callable[[str], None]) -> None:
    line = shlex.join(command)
    last = deque[str](maxlen=LINES_SHOWN)
    report(f"running `{line}`")
    with subprocess.Popen(
        # Windows would look only for an .exe, and npm is a batch file there.
        (shutil.which(command[0], path=search_path) or command[0], *command[1:]) if IS_WINDOWS else command,
        cwd=directory,
        env=os.environ | {"PATH": search_path, "NO_COLOR": "1"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as process:
        output = (text.rstrip()[:300] for text in process.stdout or ())
        last.extend(f"\n  | {text}" for text in output if text and not text.lstrip().startswith("at "))
    if process.returncode:
        message = f"`{line}` exited with code {process.returncode}.{''.join(last)}"
        raise CollaError(
            "build_failed", message, f"Make that command work in {directory.resolve()}, and deploy again."
        )


def is_left_out(path: Path, *, is_program: bool) -> bool:
    """Return whether a deployment leaves out this entry of a project, such as a virtual environment."""
    is_replaced = is_program and (path.name == LINKS_NAME or os.path.lexists(path / "pyvenv.cfg"))
    return is_replaced or path.name in EXCLUDED_NAMES


def copy_project_files(
    project_directory: Path, destination: Path, *, is_program: bool = True, data: Sequence[Path] = ()
) -> None:
    """Copy or hard-link a project's files into the empty directory `destination`, to prepare their upload.

    For a program, symlinks are listed in a file, from which the node that runs the service recreates them.
    Otherwise symlinks stay symlinks.

    Args:
        data: The resolved directories and SQLite databases to leave out, because they belong in the volume.

    Raises:
        CollaError: `link_refused` if a symlink points outside the project, `not_a_file` or `unreadable`.
    """
    root = project_directory.resolve()
    links = {}
    skipped = {
        destination.parent,
        *(Path(f"{path}{end}") for path in data for end in ("", "-wal", "-shm", "-journal")),
    }

    def exclude(path: str) -> bool:
        return root / path in skipped or is_left_out(root / path, is_program=is_program)

    def link_or_copy(source: Path, target: Path) -> None:
        try:
            os.link(source, target, follow_symlinks=False)
        except OSError:  # Hard links do not work across file systems.
            shutil.copy2(source, target, follow_symlinks=False)

    for path, _, kind in copy_tree(root, destination, exclude, link_or_copy):
        if kind == "special":
            raise special_file_error(path)
        links[path] = resolve_inside(root, path).relative_to(root).as_posix()
    if is_program and links:
        (destination / LINKS_NAME).write_bytes(msgspec.json.encode(links, order="sorted"))
    for link, target in () if is_program else links.items():
        (destination / link).symlink_to(destination / target)


def blank_denied_files(directory: Path, denied: frozenset[str]) -> None:
    """Replace the files of a copied site that `.htaccess` protects with empty files.

    A static site never reads them, and without their content no node can reveal them.

    Args:
        denied: The protected paths, as in `HtaccessReport`.

    Raises:
        CollaError: `unreadable` if a directory cannot be listed.
    """
    for path, location, kind in walk(directory):
        if kind != "directory" and location.name != htaccess.FILE_NAME and htaccess.is_denied(denied, path):
            location.unlink()  # The copy may be a hard link to the user's file.
            location.touch()
