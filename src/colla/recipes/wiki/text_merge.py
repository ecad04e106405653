"""Merges and compares the texts of a page, within the worker's limits.

A result is a list of parts in the page's order. A part is either text or a `Difference`, so no text ever
contains conflict markers. Each line of a part ends with a line feed.
"""

import re
from difflib import SequenceMatcher
from typing import NamedTuple

from django.utils.html import escape, format_html
from django.utils.safestring import mark_safe
from limited_worker import worker
from merge3 import Merge3

CONFLICTS_MAX = 100
"""Each conflict adds two fields to a form, of which Django accepts 1,000."""


class Difference(NamedTuple):
    """Two versions of one passage. In a conflict, `old` is already saved, and `new` is the draft's."""

    old: str
    new: str


class LineMatcher(SequenceMatcher):
    """Aligns two texts by their other lines first, because empty lines would pair the wrong paragraphs."""

    def __init__(self, _, old, new):
        super().__init__(str.isspace, old, new)

    def get_matching_blocks(self):
        """Also match the empty lines between two changed paragraphs, so that each is a separate change."""
        blocks = []
        old_end = 0
        new_end = 0
        for old_start, new_start, size in super().get_matching_blocks():
            gap = SequenceMatcher(None, self.a[old_end:old_start], self.b[new_end:new_start])
            for old_offset, new_offset, count in gap.get_matching_blocks()[:-1]:
                blocks.append((old_end + old_offset, new_end + new_offset, count))
            blocks.append((old_start, new_start, size))
            old_end = old_start + size
            new_end = new_start + size
        return blocks


def split_lines(text):
    text = text.replace("\r", "").strip()
    return [f"{line}\n" for line in text.split("\n")] if text else []


def merge_texts(base, saved, draft):
    """Return the three-way merge of two edits of `base`, with a `Difference` for each conflict.

    If the merge exceeds a limit, the two whole texts are one conflict.
    """
    parts = worker.call(base + saved + draft, merge_lines, *map(split_lines, (base, saved, draft)))
    if parts is None or sum(isinstance(part, Difference) for part in parts) > CONFLICTS_MAX:
        return [Difference("".join(split_lines(saved)), "".join(split_lines(draft)))]
    return parts


def merge_lines(base, saved, draft):
    parts = []
    for kind, *versions in Merge3(base, saved, draft, sequence_matcher=LineMatcher).merge_groups():
        lines = merge_neighbors(*versions) if kind == "conflict" else versions[0]
        if lines is None:
            parts.append(Difference("".join(versions[1]), "".join(versions[2])))
        elif parts and isinstance(parts[-1], str):
            parts[-1] += "".join(lines)
        else:
            parts.append("".join(lines))
    return parts


def list_edits(old, new):
    """Return (start, end, lines) for each range of `old` that `new` replaces with other lines."""
    return [
        (start, end, new[new_start:new_end])
        for kind, start, end, new_start, new_end in LineMatcher(None, old, new).get_opcodes()
        if kind != "equal"
    ]


def merge_neighbors(base, saved, draft):
    """Return the lines with both edits, or None if the edits overlap or add the same line.

    diff3 reports a conflict unless an unchanged line separates two edits. In a wiki, neighboring lines are
    usually independent, like the items of a checklist or the rows of a table.
    """
    if (set(saved) & set(draft)) - {*base, "\n"}:
        return None
    merged = []
    previous = None
    position = 0
    for start, end, lines in sorted(list_edits(base, saved) + list_edits(base, draft)):
        if start < position or (start, end) == previous:
            return None
        merged += base[position:start] + lines
        previous = (start, end)
        position = end
    return merged + base[position:]


def compare_texts(old, new):
    """Return the parts of two revisions. If that exceeds a limit, the whole texts are one `Difference`."""
    parts = worker.call(old + new, compare_lines, split_lines(old), split_lines(new))
    return [Difference(old, new)] if parts is None else parts


def compare_lines(old, new):
    parts = []
    position = 0
    for start, end, lines in list_edits(old, new):
        parts += ["".join(old[position:start]), Difference("".join(old[start:end]), "".join(lines))]
        position = end
    return [*parts, "".join(old[position:])]


def highlight_parts(parts):
    """Return the parts with each `Difference` as HTML that marks the differing words, if the limits allow."""
    return worker.call(repr(parts), mark_differences, parts) or parts


def mark_differences(parts):
    return [mark_words(part) if isinstance(part, Difference) else part for part in parts]


def mark_words(difference):
    old_words, new_words = (re.findall(r"\w+|\W", text) for text in difference)
    old = []
    new = []
    for kind, start, end, new_start, new_end in SequenceMatcher(None, old_words, new_words).get_opcodes():
        for pieces, words in ((old, old_words[start:end]), (new, new_words[new_start:new_end])):
            text = "".join(words)
            is_marked = kind != "equal" and text.strip()
            pieces.append(format_html("<mark>{}</mark>", text) if is_marked else escape(text))
    return Difference(mark_safe("".join(old)), mark_safe("".join(new)))
