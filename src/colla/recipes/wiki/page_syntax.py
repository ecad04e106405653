"""Extends Markdown with `[[links]]` by title, and with lists that need no blank line before them.

django-wiki's own `[[links]]` take an address, allow no punctuation, and lose single words to its macros.
"""

import re
import unicodedata
from functools import cached_property
from urllib.parse import urlencode
from xml.etree.ElementTree import Element

from django.urls import reverse
from django.utils.text import slugify
from markdown import Extension
from markdown.blockprocessors import BlockProcessor
from markdown.inlinepatterns import InlineProcessor
from markdown.util import AtomicString
from wiki.models import URLPath

# \x02 starts Markdown's placeholder for code or an escaped character. `[[1]](URL)` is an ordinary link.
PAGE_LINK = r"\[\[([^\[\]|\n\x02]{1,512})(?:\|([^\[\]\n\x02]{1,512}))?\]\](?!\()"
LIST_START = re.compile(r"\n(?= {0,3}(?:[-*+]|1\.) )")
"""As in CommonMark, only the number 1 interrupts a paragraph, because a line may begin with a year."""
SLUG_CHARACTERS_MAX = 40


def fold_letters(text):
    """Return a text without its case and its accents."""
    return re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFKD", text).casefold())


def fold_name(name):
    """Return a title or an address without its case, its accents and its choice of word separators."""
    return " ".join(re.sub("[-_]", " ", fold_letters(name)).split())


def suggest_slug(title):
    """Return an unused address for a new page, which django-wiki's form accepts."""
    stem = slugify(title.casefold())[:SLUG_CHARACTERS_MAX] or "page"
    if stem.isdigit() or stem == "admin":
        stem = f"page-{stem}"
    slug = stem
    number = 1
    while URLPath.objects.filter(slug__iexact=slug).exists():
        number += 1
        slug = f"{stem}-{number}"
    return slug


class PageLinkProcessor(InlineProcessor):
    """Links `[[Title]]` or `[[Title|text]]` to that page, or to the form that creates it."""

    @cached_property
    def page_ids(self):
        """The page for each name. Titles precede addresses, and this page's subpages precede other pages."""
        rows = URLPath.objects.filter(article__current_revision__deleted=False).values_list(
            "id", "article__current_revision__title", "slug", "parent__article"
        )
        titles = {}
        folded_titles = {}
        slugs = {}
        for page_id, title, slug, _ in sorted(rows, key=lambda row: (row[3] != self.md.article.id, row[0])):
            titles.setdefault(title.casefold(), page_id)
            folded_titles.setdefault(fold_name(title), page_id)
            slugs.setdefault(fold_name(slug or ""), page_id)
        return slugs | folded_titles | titles

    def handleMatch(self, match, data):
        title = match[1].strip()
        if not title:
            return None, None, None
        link = Element("a")
        link.text = AtomicString(match[2] or title)
        if page_id := self.page_ids.get(title.casefold()) or self.page_ids.get(fold_name(title)):
            link.set("href", reverse("wiki:get", kwargs={"path": URLPath.objects.get(id=page_id).path}))
        else:
            query = urlencode({"title": title, "slug": suggest_slug(title)})
            link.set("href", f"{reverse('wiki:create', kwargs={'path': ''})}?{query}")
            link.set("class", "wiki-broken")
        return link, match.start(), match.end()


class ListAfterTextProcessor(BlockProcessor):
    """Ends a paragraph where a list begins."""

    def test(self, parent, block):
        return bool(LIST_START.search(block))

    def run(self, parent, blocks):
        blocks[:1] = LIST_START.split(blocks[0], maxsplit=1)


class PageSyntax(Extension):
    """Registers the links after code and before other brackets, and the lists just before paragraphs."""

    def extendMarkdown(self, md):
        md.inlinePatterns.register(PageLinkProcessor(PAGE_LINK, md), "page_link", 178)
        md.parser.blockprocessors.register(ListAfterTextProcessor(md.parser), "list_after_text", 11)
