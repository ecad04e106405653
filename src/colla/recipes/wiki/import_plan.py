"""Finds the pages in an archive, their tree, and the files to which their links lead."""

import html
import posixpath
import re
import unicodedata
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import PurePosixPath
from urllib.parse import unquote

from markdown.extensions.toc import slugify
from markdown_files import (
    FILES_FOLDER,
    INDEX_NAMES,
    MarkdownFile,
    parse_markdown,
    replace_destinations,
    replace_outside_code,
)
from page_tree import fold_name
from zip_reader import Archive, ArchiveError

PAGE_SUFFIXES = (".md", ".markdown", ".mdown", ".mkd")
PICTURE_SUFFIXES = (".gif", ".jpeg", ".jpg", ".png", ".webp")
PAGES_MAX = 5000
PAGE_BYTES_MAX = 3 << 20
TEXT_BYTES_MAX = 64 << 20
FOLDER_TEXT = "[article_list depth:30]"
TOP = PurePosixPath()
NOTION_ID = re.compile(r" [0-9a-f]{32}$")
SCHEME = re.compile(r"[a-zA-Z][a-zA-Z0-9+.-]{0,30}:|//")
WIKI_LINK = re.compile(
    r"(?P<embed>!?)\[\[(?P<name>[^\[\]|\n]{1,512})(?:\|(?P<label>[^\[\]\n]{1,512}))?\]\](?!\()"
)
EXPORTED_MACRO = re.compile(
    r"!?\[[^\[\]\n]{0,300}\]\((?P<target>[^\s()]{1,999}) "
    r'"(?P<kind>image|attachment)(?P<options>[^"\n]{0,999})"\)'
)


@dataclass(eq=False)
class Draft:
    """A page of the archive. `path` is None for a folder that has no file of its own."""

    name: str
    path: PurePosixPath | None
    file: MarkdownFile
    parent: Draft | None = None
    address: str = "/"


type Target = Draft | PurePosixPath


class Plan:
    def __init__(self, archive: Archive) -> None:
        """Read all pages.

        Raises:
            ArchiveError: There are none, or too many.
        """
        self.notes = list(archive.notes)
        paths = [path for path in archive.files if is_page(path)]
        if not paths:
            raise ArchiveError("It has no Markdown files, whose names end in .md. Export pages as Markdown.")
        folders = {folder for path in paths for folder in path.parents}
        text_bytes = sum(archive.files[path].file_size for path in paths)
        if len(folders | {path.with_suffix("") for path in paths}) > PAGES_MAX or text_bytes > TEXT_BYTES_MAX:
            raise ArchiveError(f"It has over {PAGES_MAX:,} pages or 64 MB of text. Import them in parts.")
        self.uploads = [path for path in archive.files if not is_page(path)]
        files = {path: draft for path in paths if (draft := self.read_draft(archive, path))}
        self.stems = {strip_name(path.with_suffix("")): draft for path, draft in reversed(files.items())}
        self.stems |= {path.with_suffix(""): draft for path, draft in files.items()}
        self.indexes = {(path.parent, path.stem.lower()): draft for path, draft in files.items()}
        self.folders: dict[PurePosixPath, Draft] = {}
        self.drafts: dict[Draft, None] = {}
        """Parents precede their subpages."""
        for path, draft in files.items():
            parent = self.add_folder(path.parent)
            if draft not in self.drafts:
                draft.parent = parent
                self.drafts[draft] = None
        self.targets: dict[PurePosixPath, Target] = {**self.folders, **self.stems, **files}
        self.targets |= {path: path for path in self.uploads}
        self.endings: dict[str, Target] = {}
        """Obsidian and GitHub name a file by the end of its path, in any case."""
        for path, target in sorted(self.targets.items(), key=lambda item: len(item[0].parts)):
            for start in range(len(path.parts)):
                self.endings.setdefault(fold_name("/".join(path.parts[start:])), target)

    def read_draft(self, archive: Archive, path: PurePosixPath) -> Draft | None:
        if archive.files[path].file_size > PAGE_BYTES_MAX:
            self.notes.append(f"“{path}” was skipped, because it is larger than 3 MB. Split it.")
            return None
        with archive.open(path) as file:
            content = file.read()
        try:
            source = content.decode("utf-16" if content[:2] in (BOM_UTF16_LE, BOM_UTF16_BE) else "utf-8-sig")
        except UnicodeDecodeError:
            source = "\0"
        if "\0" in source:
            self.notes.append(f"“{path}” was skipped, because it is not UTF-8 text. Save it as UTF-8.")
            return None
        name = strip_name(path.with_suffix("")).name
        return Draft(name, path, parse_markdown(source, name))

    def add_folder(self, folder: PurePosixPath) -> Draft:
        """Return a folder's page: the file with its name beside it, or an index in it, or a list."""
        if folder in self.folders:
            return self.folders[folder]
        name = strip_name(folder).name
        draft = self.stems.get(folder)
        for index in (*INDEX_NAMES, folder.name.lower()):
            if draft is None and (draft := self.indexes.get((folder, index))):
                if draft.file.title == draft.name:
                    draft.file.title = name or "Home"
                draft.name = name
        draft = draft or Draft(name, None, MarkdownFile(name, FOLDER_TEXT))
        if folder != TOP:
            draft.parent = self.add_folder(folder.parent)
        self.drafts[draft] = None
        self.folders[folder] = draft
        return draft

    def find_folder_page(self, path: PurePosixPath) -> Draft:
        """Return the page of the nearest folder around a file."""
        pages = (self.folders.get(folder) or self.stems.get(folder) for folder in path.parents)
        return next(filter(None, pages))

    def find_target(self, draft: Draft, name: str) -> Target | None:
        name = unicodedata.normalize("NFC", name).replace("\\", "/")
        folder = draft.path.parent if draft.path else TOP
        relative = self.targets.get(PurePosixPath(posixpath.normpath(folder / name)))
        if draft.file.address:  # Any other link of an export is a URL, which still works.
            return relative if PurePosixPath(name).suffix else None
        if relative or name.startswith("../"):
            return relative
        name = name.removeprefix("./").strip("/")
        return self.targets.get(PurePosixPath(name)) or self.endings.get(fold_name(name))

    def convert_text(self, draft: Draft, locate: Callable[[Target], tuple[str, str]]) -> str:
        """Return a text with the wiki's links. `locate` gives a target's URL, and an upload's macro."""

        def convert_macro(link: re.Match[str]) -> str:
            target = self.find_target(draft, unquote(link["target"]))
            macro = locate(target)[1] if target else ""
            return f"[{macro}{html.unescape(link['options'])}]" if macro.startswith(link["kind"]) else link[0]

        def convert_destination(destination: str) -> str | None:
            name, _, fragment = destination.partition("#")
            if SCHEME.match(name):
                return None
            if not name:
                return format_fragment(draft, fragment) or None
            target = self.find_target(draft, unquote(name)) or self.find_target(draft, name)
            url = locate(target)[0] if target else ""
            return url + format_fragment(draft, fragment) if url else None

        def convert_wiki_link(link: re.Match[str]) -> str:
            written = link["name"].removesuffix("\\").strip()
            name, _, fragment = written.partition("#")
            label = link["label"] or written
            target = self.find_target(draft, name) if name else draft
            if target is None and (target := self.find_target(draft, label)):
                label = written  # GitHub's wikis put the text first.
            url = locate(target)[0] if target else ""
            if not url:
                return link[0]
            if isinstance(target, PurePosixPath):
                is_picture = link["embed"] and target.suffix.lower() in (*PICTURE_SUFFIXES, ".svg")
                return f"![{target.stem}]({url})" if is_picture else f"[{label}]({url})"
            if target and self.titles.get(fold_name(written)) == [target]:
                return link[0].removeprefix("!")
            return f"[{label}]({url}{format_fragment(draft, fragment)})"

        if draft.file.address:
            text = replace_outside_code(EXPORTED_MACRO, convert_macro, draft.file.text)
            return replace_destinations(convert_destination, text)
        text = replace_destinations(convert_destination, draft.file.text)
        return replace_outside_code(WIKI_LINK, convert_wiki_link, text)

    @cached_property
    def titles(self) -> dict[str, list[Draft]]:
        titles: dict[str, list[Draft]] = {}
        for draft in self.drafts:
            titles.setdefault(fold_name(draft.file.title), []).append(draft)
        return titles


def is_page(path: PurePosixPath) -> bool:
    return path.suffix.lower() in PAGE_SUFFIXES and FILES_FOLDER not in path.parts


def strip_name(path: PurePosixPath) -> PurePosixPath:
    """Return a path without the identifier that Notion appends to its name."""
    return path.parent / (NOTION_ID.sub("", path.name).strip(". ") or path.name)


def format_fragment(draft: Draft, fragment: str) -> str:
    """Return the end of a link to a heading, which has a prefix in this wiki."""
    if not fragment:
        return ""
    if draft.file.address or f'"{fragment}"' in draft.file.text:
        return f"#{fragment}"
    return f"#wiki-toc-{slugify(unquote(fragment), '-')}"
