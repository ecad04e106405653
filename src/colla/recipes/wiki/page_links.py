"""Extends Markdown with `[[links]]` by title, and lets links and lists of pages work at any size and script.

django-wiki's own `[[links]]` take an address, allow no punctuation, and lose single words to its macros.
"""

import re
from functools import cached_property, wraps
from html import escape
from typing import Any
from urllib.parse import quote, unquote, urlencode
from xml.etree.ElementTree import Element

from django.urls import resolve
from markdown import Extension
from markdown.inlinepatterns import InlineProcessor
from markdown.util import AtomicString
from page_tree import Page, PageNames, PageTree, find_unused_slug, make_slug
from wiki.plugins.attachments import markdown_extensions as attachment_links
from wiki.plugins.links.mdx.djangowikilinks import WikiPath, WikiPathExtension
from wiki.plugins.links.wiki_plugin import LinkPlugin
from wiki.plugins.macros.mdx import macro as macros
from wiki.plugins.redlinks.mdx import redlinks

# \x02 starts Markdown's placeholder for code or an escaped character. `[[1]](URL)` is an ordinary link.
PAGE_LINK = re.compile(r"\[\[([^\[\]|\n\x02]{1,512})(?:\|([^\[\]\n\x02]{1,512}))?\]\](?!\()")
ADDRESS_LINK = (
    r"\[(?P<label>[^\[\]]{1,512})\]\(wiki:(?P<wikipath>[^\s()#]{1,512})(?P<fragment>#[\w./-]{0,512})?\)"
)
"""django-wiki's own pattern allows only ASCII in the address."""
LIST_PLACEHOLDER = re.compile(r'<div class="subpages-(\d{1,9})"></div>')


def get_tree(md: Any) -> PageTree:
    """Return the tree of pages, which is read once for each text that needs it."""
    if not hasattr(md, "page_tree"):
        md.page_tree = PageTree()
    tree: PageTree = md.page_tree
    return tree


class PageLinkProcessor(InlineProcessor):
    """Links `[[Title]]` or `[[Title|text]]` to that page, or to the form that creates it."""

    @cached_property
    def names(self) -> PageNames:
        tree = get_tree(self.md)
        return PageNames(tree, tree.by_article.get(self.md.article.id))

    def handleMatch(self, match: re.Match[str], data: str) -> tuple[Element | None, int | None, int | None]:
        title = match[1].strip()
        if not title:
            return None, None, None
        link = Element("a")
        link.text = AtomicString(match[2] or title)
        if page := self.names.find(title):
            link.set("href", quote(page.address))
        else:
            slug = find_unused_slug(make_slug(title), self.names.tree.slugs)
            link.set("href", f"/_create/?{urlencode({'title': title, 'slug': slug})}")
            link.set("class", "wiki-broken")
        return link, match.start(), match.end()


class PageLinks(Extension):
    """Registers the links after code and before other brackets."""

    def extendMarkdown(self, md: Any) -> None:
        md.inlinePatterns.register(PageLinkProcessor(PAGE_LINK.pattern, md), "page_link", 178)
        config = WikiPathExtension(LinkPlugin.wikipath_config).config
        md.inlinePatterns.register(WikiPath(ADDRESS_LINK, config, md=md), "address_link", 170.5)


class LinkClassifier(redlinks.LinkTreeprocessor):
    """Spares the queries for each link to a page that exists."""

    def get_class(self, link: Element) -> Any:
        address = unquote(link.get("href", "")).partition("#")[0]
        if address.startswith("/") and address in get_tree(self.md).by_address:
            return self.internal_class
        return super().get_class(link)


@wraps(macros.MacroPattern.article_list)
def mark_subpage_list(macro: Any, depth: str = "2") -> Any:
    """Leave `[article_list]` to `fill_subpage_lists`, because a long list is slow to sanitize."""
    return macro.md.htmlStash.store(f'<div class="subpages-{max(int(depth), 0)}"></div>')


def fill_subpage_lists(html: str, article_id: int) -> str:
    """Return a sanitized page with its lists of subpages."""
    if not LIST_PLACEHOLDER.search(html):
        return html
    top = PageTree().by_article.get(article_id)

    def format_list(match: re.Match[str]) -> str:
        return f'<div class="article-list">{format_subpages(top, int(match[1]))}</div>' if top else ""

    return LIST_PLACEHOLDER.sub(format_list, html)


def format_subpages(parent: Page, depth: int) -> str:
    items = []
    for page in parent.children:
        below = format_subpages(page, depth) if page.level <= depth else ""
        items.append(f'<li><a href="{quote(page.address)}">{escape(page.title)}</a>{below}</li>')
    return f"<ul>{''.join(items)}</ul>" if items else ""


macros.MacroPattern.article_list = mark_subpage_list
# django-wiki takes any word in brackets for a macro and drops the brackets, which breaks `![photo](URL)`.
macros.MACRO_RE = macros.MACRO_RE.replace(r"(?P<macro>\w+)", "(?P<macro>article_list|toc|wikilink)")
redlinks.LinkExtension.TreeProcessorClass = LinkClassifier
redlinks.resolve = lambda address: resolve(unquote(address))
# django-wiki shows an attachment only if its page has an owner, and the home page has none.
attachment_links.can_read = lambda article, user: True
