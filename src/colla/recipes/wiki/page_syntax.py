"""Extends Markdown so that lists, tables, `~~deletions~~` and `<words>` appear as people type them."""

import re
from typing import Any
from xml.etree.ElementTree import Element

from bleach.html5lib_shim import HTML_TAGS
from markdown import Extension
from markdown.blockprocessors import BlockProcessor
from markdown.extensions.tables import TableProcessor
from markdown.postprocessors import Postprocessor
from markdown.preprocessors import Preprocessor
from page_links import PAGE_LINK
from wiki.conf.settings import MARKDOWN_HTML_WHITELIST

LIST_START = re.compile(r"\n(?= {0,3}(?:[-*+]|1\.) )")
"""As in CommonMark, only the number 1 interrupts a paragraph, because a line may begin with a year."""
LIST_MARKER = re.compile(r"(?:[-*+]|\d{1,9}\.) ")
QUOTE_MARKERS = re.compile(r"(?:> ?){0,20}")
INDENT = 4
TAG_START = re.compile(r"<(/?)([a-zA-Z][^\s<>/]{0,99})(?=([^<>]{0,99}))")
ELEMENTS = {*HTML_TAGS, "big", "center", "font", "strike", "tt", "svg", "path", "math"}
HIDDEN_BAR = "\x01"


class ListAfterTextProcessor(BlockProcessor):
    """Ends a paragraph where a list begins."""

    def test(self, parent: Element, block: str) -> bool:
        return bool(LIST_START.search(block))

    def run(self, parent: Element, blocks: list[str]) -> None:
        blocks[:1] = LIST_START.split(blocks[0], maxsplit=1)


class NestedListPreprocessor(Preprocessor):
    """Indents an item that is nested by two or three spaces by the four that Markdown needs."""

    def run(self, lines: list[str]) -> list[str]:
        result = []
        items: list[int] = []  # The indentation of each open item, as it was typed.
        quote_depth = 0
        follows_blank = True
        for line in lines:
            quotes = QUOTE_MARKERS.findall(line)[0] if line.startswith(">") else ""
            text = line.removeprefix(quotes).lstrip(" ")
            indent = len(line) - len(quotes) - len(text)
            if text and quotes.count(">") != quote_depth:
                quote_depth = quotes.count(">")
                items.clear()
            if text:
                indent = place_line(text, indent, items, follows_blank)
            result.append(quotes + " " * indent + text)
            follows_blank = not text
        return result


def place_line(text: str, indent: int, items: list[int], follows_blank: bool) -> int:
    """Return the indentation that a line needs, and update the open `items`."""
    is_rule = len(text) > 3 and set(text) in ({"*", " "}, {"-", " "})
    is_code = indent >= (items[-1] + 2 * INDENT if items else INDENT)
    may_begin = follows_blank or not text[0].isdigit() or text.startswith("1.")
    if LIST_MARKER.match(text) and not is_rule and not is_code and (items or may_begin):
        while items and indent < items[-1] + 2 and indent // INDENT <= items[-1] // INDENT:
            items.pop()
        items.append(indent)
        return (len(items) - 1) * INDENT
    if indent == 0 or (follows_blank and indent < INDENT):
        items.clear()
    elif follows_blank:  # This is another paragraph of an item.
        while items and indent <= items[-1]:
            items.pop()
        if items and items[-1] < (len(items) - 1) * INDENT:
            return max(indent, len(items) * INDENT)
    return indent


class LinkTableProcessor(TableProcessor):
    """Keeps `[[Page|text]]` in one cell, also if its bar is escaped."""

    def _split(self, row: str) -> list[str]:
        row = PAGE_LINK.sub(lambda link: re.sub(r"\\?\|", HIDDEN_BAR, link[0]), row)
        return [cell.replace(HIDDEN_BAR, "|") for cell in super()._split(row)]


class TableAfterTextProcessor(BlockProcessor):
    """Ends a paragraph where a table begins."""

    def test(self, parent: Element, block: str) -> bool:
        return "|" in block

    def run(self, parent: Element, blocks: list[str]) -> bool:
        lines = blocks[0].split("\n")
        tables = self.parser.blockprocessors["table"]
        for start in range(1, len(lines) - 1):
            if "-" in lines[start + 1] and tables.test(parent, "\n".join(lines[start : start + 2])):
                blocks[:1] = ["\n".join(lines[:start]), "\n".join(lines[start:]).lstrip(" ")]
                return True
        return False


class BracketedWordPostprocessor(Postprocessor):
    """Shows `<anna>`, and a `<title>` that is never closed, as text. The sanitizer would remove them."""

    def run(self, html: str) -> str:
        closed = {name.lower() for slash, name, _ in TAG_START.findall(html) if slash}

        def escape_word(tag: re.Match[str]) -> str:
            name = tag[2].lower()
            is_markup = name in ELEMENTS and (name in closed or name == "wbr" or "=" in tag[3])
            return tag[0] if is_markup or name in MARKDOWN_HTML_WHITELIST else f"&lt;{tag[0][1:]}"

        return TAG_START.sub(escape_word, html)


class PageSyntax(Extension):
    """Lists are indented once code and HTML are set aside, and paragraphs are split just before they form."""

    def extendMarkdown(self, md: Any) -> None:
        md.registerExtensions(
            ["pymdownx.tilde"], {"pymdownx.tilde": {"subscript": False, "smart_delete": False}}
        )
        md.preprocessors.register(NestedListPreprocessor(md), "nested_list", 5)
        blocks = md.parser.blockprocessors
        blocks.register(LinkTableProcessor(md.parser, blocks["table"].config), "table", 75)
        blocks.register(TableAfterTextProcessor(md.parser), "table_after_text", 12)
        blocks.register(ListAfterTextProcessor(md.parser), "list_after_text", 11)
        md.postprocessors.register(BracketedWordPostprocessor(md), "bracketed_word", 1)
