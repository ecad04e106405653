"""A page as a Markdown file: its front matter, and the places where its text refers to pages and files."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import groupby

import yaml

FRONT_MATTER = re.compile(r"\A--- {0,9}\n(.{0,20000}?)\n--- {0,9}(?:\n\n?|\Z)", re.DOTALL)
HEADING = re.compile(r"^# (.{1,512})$", re.MULTILINE)
FENCE = re.compile(r"`{3,99}|~{3,99}")
CODE = r"``[^\n]{1,300}?``|`[^`\n]{1,1000}`"
DESTINATION = re.compile(
    r"(?P<before>\]\( {0,9}|^ {0,3}\[[^\[\]^\n]{1,200}\]: {1,9}|\b(?:src|href)=\")"
    r"(?P<target><[^<>\n]{1,999}>|(?:[^\s()\"]|\([^\s()]{0,99}\)| (?![\"'])){1,999}+)",
    re.MULTILINE,
)
"""Where a link, an image, a reference or an HTML tag leads."""
TITLE_CHARACTERS_MAX = 512
ALIASES_MAX = 50
FILES_FOLDER = "_files"
IMAGES_FOLDER = "_images"
INDEX_NAMES = ("_index", "index", "home", "readme")
"""The names of a file that is its folder's own page, from the most preferred."""


@dataclass
class MarkdownFile:
    title: str
    text: str
    aliases: list[str] = field(default_factory=list)
    address: str = ""
    """Only an export of this wiki has it. Such a text is in the wiki's own syntax."""

    def format(self) -> str:
        fields = {"title": self.title, "aliases": self.aliases[-ALIASES_MAX:], "address": self.address}
        given = {name: value for name, value in fields.items() if value}
        return f"---\n{yaml.safe_dump(given, allow_unicode=True, sort_keys=False)}---\n\n{self.text}\n"


def parse_markdown(source: str, name: str) -> MarkdownFile:
    """Read a file. Its title is in its front matter, or is its only top heading, or is `name`."""
    text = source.replace("\r\n", "\n").replace("\r", "\n")
    fields: dict[str, object] = {}
    if (front := FRONT_MATTER.match(text)) and (fields := parse_fields(front[1])):
        text = text[front.end() :]
        if fields.keys() - {"title", "aliases", "address"}:  # The wiki has no other place for them.
            text = f"{text.rstrip()}\n\n```yaml\n{front[1]}\n```"
    address = fields.get("address")
    address = address if isinstance(address, str) and address.startswith("/") else ""
    title = fields.get("title")
    title = title.strip() if isinstance(title, str) else ""
    text = text.strip("\n")
    if not address and (heading := HEADING.match(text)):
        heading_text = heading[1].strip().removesuffix(" #").strip("* ")
        count = sum(len(HEADING.findall(part)) for is_code, part in split_fences(text) if not is_code)
        if heading_text in (title, name) or (not title and count == 1):
            title = title or heading_text
            text = text[heading.end() :].lstrip("\n")
    aliases = fields.get("aliases")
    aliases = aliases if isinstance(aliases, list) else [aliases]
    names = [alias[:TITLE_CHARACTERS_MAX] for alias in aliases if alias and isinstance(alias, str)]
    return MarkdownFile((title or name)[:TITLE_CHARACTERS_MAX], text, names[:ALIASES_MAX], address)


def parse_fields(text: str) -> dict[str, object]:
    """Return the fields with all values as text, or none if the lines between two rules are no YAML."""
    try:
        fields = yaml.load(text.replace("\xa0", " "), yaml.BaseLoader)
    except yaml.YAMLError, RecursionError:
        return {}
    return fields if isinstance(fields, dict) else {}


def split_fences(text: str) -> list[tuple[bool, str]]:
    """Return the passages of a text, each with whether it is fenced code."""
    lines = []
    fence = ""
    for line in text.splitlines(keepends=True):
        marker = FENCE.match(line.lstrip(" "))
        if fence:
            lines.append((True, line))
            if marker and marker[0].startswith(fence):
                fence = ""
        else:
            if marker and "`" not in line.lstrip(" `"):
                fence = marker[0]
            lines.append((bool(fence), line))
    passages = groupby(lines, key=lambda line: line[0])
    return [(is_code, "".join(line for _, line in passage)) for is_code, passage in passages]


def replace_outside_code(pattern: re.Pattern[str], replace: Callable[[re.Match[str]], str], text: str) -> str:
    """Replace the matches of a pattern whose groups have names, except in code."""
    either = re.compile(f"(?P<code>{CODE})|{pattern.pattern}", re.MULTILINE)
    return "".join(
        part if is_code else either.sub(lambda match: match["code"] or replace(match), part)
        for is_code, part in split_fences(text)
    )


def replace_destinations(replace: Callable[[str], str | None], text: str) -> str:
    """Return `text` with other destinations for the links for which `replace` returns one."""

    def replace_match(match: re.Match[str]) -> str:
        target = match["target"].rstrip(" ")
        found = replace(target.removeprefix("<").removesuffix(">"))
        return match[0] if found is None else match["before"] + found + match["target"][len(target) :]

    return replace_outside_code(DESTINATION, replace_match, text)
