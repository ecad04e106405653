"""Writes the current pages as a zip of Markdown files, whose links other programs can follow.

The page `/a/b/` becomes `a/b.md`, with its uploads in `a/b/_files` and `a/b/_images`.
"""

import posixpath
import re
import time
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from markdown_files import (
    FILES_FOLDER,
    IMAGES_FOLDER,
    MarkdownFile,
    replace_destinations,
    replace_outside_code,
)
from page_tree import Page, PageTree
from wiki.models import Article
from wiki.plugins.attachments.models import Attachment
from wiki.plugins.images.models import ImageRevision

MACRO = re.compile(
    r"\[ {0,9}(?P<kind>(?i:image|attachment)):(?P<id>\d{1,9})"
    r"(?P<options>(?: (?:\"[^\"\n]{0,200}\"|[^\"\]\n]){0,99}+)?)\]",
)
PIECE_BYTES = 1 << 20


@dataclass
class Upload:
    kind: str
    """`image` or `attachment`, as in the macro that shows it."""
    id: int
    name: str
    file: Path
    url: str


def describe_attachment(attachment: Any, article_id: int) -> Upload:
    url = f"/{article_id}/plugin/attachments/download/{attachment.id}/"
    file = Path(attachment.current_revision.file.path)
    return Upload("attachment", attachment.id, attachment.original_filename, file, url)


def describe_image(revision: Any) -> Upload:
    file = Path(revision.image.path)
    return Upload("image", revision.plugin_id, file.name, file, revision.image.url)


def list_uploads() -> Iterator[tuple[int, Upload]]:
    """Yield the current version of each image and attachment, with the id of each article that has it."""
    attachments = Attachment.objects.filter(current_revision__deleted=False).order_by("id")
    for attachment in attachments.select_related("current_revision").prefetch_related("articles"):
        for article in attachment.articles.all():
            yield article.id, describe_attachment(attachment, article.id)
    images = ImageRevision.objects.filter(plugin_set__isnull=False, deleted=False).order_by("plugin_id")
    for revision in images.select_related("plugin"):
        if revision.image:
            yield revision.plugin.article_id, describe_image(revision)


class Export:
    """Reads the database at once, and the uploads while the zip is sent."""

    def __init__(self) -> None:
        tree = PageTree()
        home = "_index.md" if "/index/" in tree.by_address else "index.md"
        self.paths = {address: f"{address[1:-1]}.md" for address in tree.by_address} | {"/": home}
        """The file for each URL."""
        self.paths |= {f"/{page.article_id}/": self.paths[page.address] for page in tree.pages.values()}
        self.uploads: dict[str, Path] = {}
        self.macros: dict[tuple[int, str, int], str] = {}
        self.taken: set[str] = set()
        for article_id, upload in list_uploads():
            if page := tree.by_article.get(article_id):
                self.add_upload(page, upload)
        self.texts: dict[str, str] = {}
        for article_id, text in Article.objects.order_by("id").values_list("id", "current_revision__content"):
            if page := tree.by_article.get(article_id):
                aliases = tree.former_titles.get(article_id, [])
                file = MarkdownFile(page.title, self.convert_text(page, text), aliases, page.address)
                self.texts[self.paths[page.address]] = file.format()

    def add_upload(self, page: Page, upload: Upload) -> None:
        folder = page.address[1:] + (IMAGES_FOLDER if upload.kind == "image" else FILES_FOLDER)
        name = re.sub(r'^\.|[\x00-\x1f\\/:*?"<>|]', "_", upload.name)
        path = f"{folder}/{name}"
        if path.casefold() in self.taken:
            path = f"{folder}/{upload.id}/{name}"
        self.taken.add(path.casefold())
        self.uploads[path] = upload.file
        self.paths[unquote(upload.url)] = path
        if upload.kind == "attachment":
            self.paths[f"{page.address}_plugin/attachments/download/{upload.id}/"] = path
        self.macros[page.article_id, upload.kind, upload.id] = path

    def convert_text(self, page: Page, text: str) -> str:
        folder = posixpath.dirname(f"/{self.paths[page.address]}")

        def link_to(path: str) -> str:
            relative = posixpath.relpath(f"/{path}", folder)
            return re.sub(r"[ #%()\[\]'`]", lambda match: f"%{ord(match[0]):02X}", relative)

        def convert_destination(target: str) -> str | None:
            url, mark, fragment = target.partition("#")
            path = self.paths.get(unquote(url))
            return link_to(path) + mark + fragment if path else None

        def convert_macro(macro: re.Match[str]) -> str:
            """The link's title keeps the macro's options for an import."""
            kind = macro["kind"].lower()
            path = self.macros.get((page.article_id, kind, int(macro["id"])))
            if path is None:
                return macro[0]
            label = re.sub(r"[\[\]`]", "", posixpath.basename(path))
            options = macro["options"].replace("&", "&amp;").replace('"', "&quot;")
            link = f'[{label}]({link_to(path)} "{kind}{options}")'
            return f"!{link}" if kind == "image" else link

        text = replace_destinations(convert_destination, text.replace("\r", ""))
        return replace_outside_code(MACRO, convert_macro, text)

    def stream(self) -> Iterator[bytes]:
        output: Any = PieceBuffer()
        with zipfile.ZipFile(output, "w") as archive:
            for path, text in self.texts.items():
                entry = zipfile.ZipInfo(path, time.localtime()[:6])
                entry.external_attr = 0o100644 << 16
                archive.writestr(entry, text, zipfile.ZIP_DEFLATED)
                yield output.take()
            for path, file in self.uploads.items():
                entry = zipfile.ZipInfo.from_file(file, path, strict_timestamps=False)
                # Some programs cannot read a stored entry whose size follows it.
                entry.compress_type = zipfile.ZIP_DEFLATED
                entry.compress_level = 0
                with file.open("rb") as source, archive.open(entry, "w") as target:
                    while piece := source.read(PIECE_BYTES):
                        target.write(piece)
                        yield output.take()
        yield output.take()


class PieceBuffer:
    """A file that cannot seek, and that holds what was written until it is taken."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []

    def write(self, piece: bytes) -> int:
        self.pieces.append(bytes(piece))
        return len(piece)

    def flush(self) -> None:
        """Do nothing, because `take` sends the pieces."""

    def take(self) -> bytes:
        content = b"".join(self.pieces)
        self.pieces.clear()
        return content
