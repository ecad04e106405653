"""Dashboard uploads: files are staged until the upload is complete, then deployed like `colla deploy`.

A browser sends only file names and contents, which are written to one directory per upload.

Invariants: no file name can cause a write outside that directory. An upload is limited in files and bytes,
leaves free disk space, and is deleted once it is deployed or rejected. An abandoned upload is deleted when a
new one starts more than `UPLOAD_TTL_S` later.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import time
from collections.abc import AsyncIterator
from html import escape
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec

from colla.client import types
from colla.client.compose import COMPOSE_NAMES, find_compose
from colla.client.compose.reading import Circumstances
from colla.client.deploying import (
    BUILT_FOLDERS,
    MODULE_SUFFIX,
    PRIVATE_NAMES,
    DeployPlan,
    Said,
    name_like,
    plan_deploy,
    prepared,
)
from colla.client.images import SUFFIXES as IMAGE_SUFFIXES
from colla.model.errors import CollaError
from colla.node.api.routes import Call, NodeParts
from colla.node.api.services import deploy
from colla.node.app_installer import Installed, Installing, said_by
from colla.node.durable_files import disk_errors
from colla.node.files import PutOrder, is_left_out

FOLDER: Final = "dropped"
FILES_MAX: Final = 20_000
BYTES_MAX: Final = 8 * 1024**3
ROOM_BYTES_MIN: Final = 1024**3
"""Uploads must leave this much disk space free."""
DEPTH_MAX: Final = 32
NAME_BYTES_MAX: Final = 255
KEPT_S: Final = 3600.0
"""How long an idle upload is kept. A closed browser does not report that it has given up."""
ID_PATTERN: Final = re.compile(r"[0-9a-f-]{8,64}")
SEVERAL: Final = "files"
"""The service name for loose files that are not in a directory."""
PICTURES: Final = (".jpg", ".jpeg", ".png", ".gif", ".webp", ".avif", ".svg")
HOW: Final = "Use `colla deploy` for larger uploads."
STYLE: Final = (
    ":root{color-scheme:light dark}body{font:16px/1.6 system-ui,sans-serif;max-width:68rem;margin:2rem auto;padding:0 1rem}"
    "div{display:grid;grid-template-columns:repeat(auto-fill,minmax(13rem,1fr));gap:.6rem}"
    "img{width:100%;aspect-ratio:4/3;object-fit:cover;border-radius:.5rem;display:block}"
)


class Heap(msgspec.Struct):
    """The files of one upload that have been received so far."""

    folder: Path
    touched_s: float
    files: int = 0
    size_bytes: int = 0


class Dropped:
    """Stages and deploys the uploads of one node's dashboard."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._folder = node.folder / FOLDER
        self._heaps: dict[str, Heap] = {}
        self._clearing = asyncio.Lock()
        self._cleared = False
        self.installing = Installing(node)

    async def take(self, heap_id: str, parts: list[str], pieces: AsyncIterator[bytes]) -> types.Done:
        """Store one file of an upload.

        Args:
            parts: The segments of the file's relative path.
        Raises:
            CollaError: `bad_request`, `too_large` or `disk_full`.
        """
        # Browsers send files in parallel. None may be written while another request is still cleaning up.
        async with self._clearing:
            heap = await self._heap(heap_id)
        wrong = [part for part in parts if part in ("", ".", "..") or "/" in part or "\0" in part]
        if (
            wrong
            or not 1 <= len(parts) <= DEPTH_MAX
            or max(len(part.encode()) for part in parts) > NAME_BYTES_MAX
        ):
            raise CollaError("bad_request", "The file name is invalid, too long or too deeply nested.")
        heap.files += 1
        if heap.files > FILES_MAX:
            raise CollaError("too_large", f"An upload can have at most {FILES_MAX} files.", HOW)
        path = heap.folder.joinpath(*parts)
        with disk_errors(path.parent):
            await asyncio.to_thread(path.parent.mkdir, parents=True, exist_ok=True)
            with path.open("wb") as file:
                async for piece in pieces:
                    self._count(heap, len(piece))
                    await asyncio.to_thread(file.write, piece)
        return types.Done()

    async def deploy(self, heap_id: str, body: types.DroppedRequest) -> types.WrittenAnswer | Installed:
        """Deploy the files of an upload as a service, then delete them.

        Raises:
            CollaError: `not_found` for an unknown upload, or any error of `plan_deploy` or the deploy route.
        """
        heap = self._heaps.pop(heap_id, None)
        if heap is None:
            raise CollaError("not_found", "The upload was not found.", "Upload the files again.")
        try:
            if file := await asyncio.to_thread(_compose_in, heap.folder):
                said = said_by(msgspec.structs.replace(body, name=name_like(body.name) or SEVERAL))
                return await self.installing.install(
                    file, Circumstances(said, within=heap.folder), replacing=body.replace
                )
            return await self._deploy(heap.folder, body)
        finally:
            await asyncio.to_thread(shutil.rmtree, heap.folder, ignore_errors=True)

    async def _heap(self, heap_id: str) -> Heap:
        if not ID_PATTERN.fullmatch(heap_id):
            raise CollaError("bad_request", "The upload id is invalid.")
        now = time.monotonic()
        if heap_id not in self._heaps:
            old = [one for one, heap in self._heaps.items() if heap.touched_s < now - KEPT_S]
            gone = [self._heaps.pop(one).folder for one in old]
            # Files that exist before the first upload were left by a crash. Later, they may belong to a
            # running deployment.
            gone += [] if self._cleared else [self._folder]
            for folder in gone:
                await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
            self._heaps[heap_id], self._cleared = Heap(self._folder / heap_id, now), True
        heap = self._heaps[heap_id]
        heap.touched_s = now
        return heap

    def _count(self, heap: Heap, size_bytes: int) -> None:
        heap.size_bytes += size_bytes
        if heap.size_bytes > BYTES_MAX:
            raise CollaError("too_large", f"An upload can be at most {BYTES_MAX >> 30} GiB.", HOW)
        if shutil.disk_usage(self._node.folder).free < ROOM_BYTES_MIN:
            raise CollaError("disk_full", "This node's disk is almost full.", "Free some disk space.")

    async def _deploy(self, folder: Path, body: types.DroppedRequest) -> types.WrittenAnswer:
        plan = await asyncio.to_thread(recognise, folder, body.name)
        core = self._node.core
        existing = core.catalogue.by_name(plan.specification.name)
        if existing is not None and not body.replace:
            text = f"A service named {plan.specification.name} already exists."
            raise CollaError("name_taken", text, "Choose another name, or replace the existing service.")
        # Downloading packages and unpacking images is slow, so it runs in a thread.
        staging = contextlib.ExitStack()
        try:
            ready = await asyncio.to_thread(staging.enter_context, prepared(plan, may_build=False))
            done = await self._node.files.put(PutOrder(ready.folder, exclude=is_left_out))
        finally:
            await asyncio.to_thread(staging.close)
        held = existing.replicas if existing is not None else None
        request = plan.keeping(ready.volumes).request_for(
            done.stored.object.hex(), done.stored.content_bytes, held
        )
        return await deploy(Call(self._node, request, {}))


def _compose_in(folder: Path) -> Path | None:
    inside = list(folder.iterdir())
    return find_compose(inside[0] if len(inside) == 1 else folder)


def recognise(folder: Path, name: str = "") -> DeployPlan:
    """Detect what kind of service the uploaded files are and return a deploy plan.

    A single subdirectory, WebAssembly module or image archive is deployed directly. Files with neither a
    program nor an index page become a static site with a generated index page.

    Raises:
        CollaError: `looks_private`, `not_recognized`, or any error of `plan_deploy`.
    """
    private = (
        path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.name in PRIVATE_NAMES
    )
    if found := next((path for path in private if not is_left_out(path)), None):
        text = f"{found} looks like a private file, and every member of the group could read it."
        raise CollaError("looks_private", text, "Remove it from the upload. To include it on purpose, use `colla deploy`.")
    inside = sorted(folder.iterdir())
    root = inside[0] if len(inside) == 1 else folder
    said = Said(name=name_like(name) or None)
    if root.is_file():
        if root.name.lower().endswith((MODULE_SUFFIX, *IMAGE_SUFFIXES)):
            return plan_deploy(root, said)
        said, root = Said(name=said.name or name_like(root.stem)), folder
    if root is folder:
        said = Said(name=said.name or SEVERAL)
    try:
        plan = plan_deploy(root, said)
        done = root / plan.build.output if plan.build and plan.build.output else None
        if done is not None and (done / "index.html").is_file():
            return plan_deploy(done, Said(name=plan.specification.name))
        if not plan.from_recipe:
            return plan
    except CollaError as error:
        if error.code != "not_recognized":
            raise
    here = {path.name for path in root.iterdir()}
    if here & {"Dockerfile", "Containerfile", *COMPOSE_NAMES}:
        text = "This project must be built first, which the dashboard cannot do."
        raise CollaError("not_recognized", text, "Use `colla deploy` with a Compose file or the built image.")
    built = next((root / each for each in BUILT_FOLDERS if (root / each / "index.html").is_file()), None)
    if built is not None:
        return plan_deploy(built, Said(name=said.name or name_like(root.name)))
    pages = [path for path in sorted(root.glob("*.htm*")) if path.is_file()]
    if len(pages) == 1:
        pages[0].rename(root / "index.html")
    else:
        (root / "index.html").write_text(listing(root, said.name or root.name), "utf-8")
    return plan_deploy(root, said)


def listing(folder: Path, title: str) -> str:
    """Return an HTML page that shows the images in `directory` and links to its other files."""
    shown, named = [], []
    for path in sorted(folder.rglob("*")):
        if not path.is_file() or is_left_out(path.relative_to(folder).as_posix()):
            continue
        text = path.relative_to(folder).as_posix()
        link, caption = escape(quote(text)), escape(text)
        if path.suffix.lower() in PICTURES:
            shown.append(f'<a href="{link}"><img src="{link}" alt="{caption}" loading="lazy"></a>')
        else:
            named.append(f'<li><a href="{link}">{caption}</a></li>')
    head = f'<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width"><title>{escape(title)}</title>'
    body = f"<h1>{escape(title)}</h1><div>{''.join(shown)}</div><ul>{''.join(named)}</ul>"
    return f"{head}<style>{STYLE}</style>{body}</html>\n"
