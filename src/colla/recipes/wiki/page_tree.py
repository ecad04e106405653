"""The names and addresses of all pages, from one query. django-wiki makes several for each page."""

import re
import unicodedata
from collections import defaultdict
from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from functools import cached_property

from wiki.models import ArticleRevision, URLPath

SLUG_CHARACTERS_MAX = 40
RESERVED_SLUGS = ("admin", "create-root", "missing-root")


def fold_letters(text: str) -> str:
    """Return a text without its case and its accents."""
    return re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFKD", text).casefold())


def fold_name(name: str) -> str:
    """Return a title or an address without its case, its accents and its choice of word separators."""
    return " ".join(re.sub("[-_]", " ", fold_letters(name)).split())


def is_slug_character(character: str) -> bool:
    """Return whether an address may contain it. Unlike `\\w`, this includes the vowel signs of Hindi."""
    return character in "-_" or unicodedata.category(character)[0] in "LMN"


def is_slug(text: str) -> bool:
    """Return whether a page may have this address. The wiki's own routes begin with `_` or a number."""
    is_reserved = text.isdigit() or text.startswith("_") or text in RESERVED_SLUGS
    return not is_reserved and text == text.lower() and all(map(is_slug_character, text))


def make_slug(title: str) -> str:
    """Return the address for a title. Only Latin letters lose their accents."""
    letters = re.sub("(?<=[a-z])[\u0300-\u036f]+|\ufe0f", "", unicodedata.normalize("NFKD", title).casefold())
    words = unicodedata.normalize("NFC", letters).replace("-", " ").split()
    words = ["".join(filter(is_slug_character, word)) for word in words]
    slug = "-".join(filter(None, words))[:SLUG_CHARACTERS_MAX].strip("-_") or "page"
    return slug if is_slug(slug) else f"page-{slug.lower()}"


def find_unused_slug(stem: str, taken: Container[str]) -> str:
    slug = stem
    number = 1
    while slug in taken:
        number += 1
        slug = f"{stem[:SLUG_CHARACTERS_MAX]}-{number}"
    return slug


@dataclass
class Page:
    id: int
    parent_id: int | None
    article_id: int
    slug: str
    title: str
    level: int
    address: str = "/"
    children: list[Page] = field(default_factory=list)
    """Sorted by title."""

    def walk(self) -> Iterator[Page]:
        yield self
        for child in self.children:
            yield from child.walk()


class PageTree:
    """The pages that are not deleted, or below a deleted one."""

    def __init__(self) -> None:
        title = "article__current_revision__title"
        rows = URLPath.objects.order_by("level", title).values_list(
            "id", "parent", "article", "slug", title, "level", "article__current_revision__deleted"
        )
        self.pages: dict[int, Page] = {}
        self.slugs: set[str] = set()
        """Includes those of deleted pages."""
        for *values, is_deleted in rows:
            page = Page(*values)
            self.slugs.add(page.slug)
            if page.parent_id is None:
                self.root = page
            elif is_deleted or page.parent_id not in self.pages:
                continue
            else:
                parent = self.pages[page.parent_id]
                page.address = f"{parent.address}{page.slug}/"
                parent.children.append(page)
            self.pages[page.id] = page

    @cached_property
    def by_address(self) -> dict[str, Page]:
        return {page.address: page for page in self.pages.values()}

    @cached_property
    def by_article(self) -> dict[int, Page]:
        return {page.article_id: page for page in self.pages.values()}

    @cached_property
    def former_titles(self) -> dict[int, list[str]]:
        """The other titles that each article has had, from the oldest."""
        titles = defaultdict(list)
        for article_id, title in dict.fromkeys(
            ArticleRevision.objects.order_by("id").values_list("article", "title")
        ):
            if article_id in self.by_article and title != self.by_article[article_id].title:
                titles[article_id].append(title)
        return titles


class PageNames:
    """Finds a page by its title, or else its address, or else a title that it had before.

    Among equals, a subpage of the page that asks comes first, and then the oldest page.
    """

    def __init__(self, tree: PageTree, asking: Page | None) -> None:
        self.tree = tree
        parent_id = asking.id if asking else 0
        self.pages = sorted(tree.pages.values(), key=lambda page: (page.parent_id != parent_id, page.id))
        self.pages.reverse()  # The last entry for a key wins.
        self.titles = {page.title.casefold(): page for page in self.pages}

    @cached_property
    def folded_names(self) -> dict[str, Page]:
        former = self.tree.former_titles
        names = {fold_name(title): page for page in self.pages for title in former.get(page.article_id, ())}
        names |= {fold_name(page.slug): page for page in self.pages if page.slug}
        return names | {fold_name(page.title): page for page in self.pages}

    def find(self, name: str) -> Page | None:
        return self.titles.get(name.casefold()) or self.folded_names.get(fold_name(name))
