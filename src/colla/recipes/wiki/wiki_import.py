"""Adds the pages and files of an archive to the wiki. Repeating an import adds nothing twice."""

import hashlib
import shutil
from collections import defaultdict
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

from django.conf import settings
from django.core.files import File
from django.db import transaction
from import_plan import FOLDER_TEXT, PICTURE_SUFFIXES, Draft, Plan, Target
from markdown_files import FILES_FOLDER, IMAGES_FOLDER
from page_tree import find_unused_slug, is_slug, make_slug
from PIL import Image as Picture
from wiki.models import Article, ArticleForObject, ArticleRevision, URLPath
from wiki.plugins.attachments.models import Attachment, AttachmentRevision
from wiki.plugins.images.models import Image, ImageRevision
from wiki_export import Upload, describe_attachment, describe_image, list_uploads
from zip_reader import Archive, ArchiveError

STEM_BYTES_MAX = 180
SPARE_BYTES = 8 << 20
PICTURE_FORMATS = ("GIF", "JPEG", "PNG", "WEBP")


class Import:
    """After `run`, the lists tell what happened to each page."""

    def __init__(self, archive: Archive, user: Any, may_replace: bool) -> None:
        self.archive = archive
        self.user = user
        self.may_replace = may_replace
        self.plan = Plan(archive)
        self.notes = self.plan.notes
        self.added: list[Draft] = []
        self.replaced: list[Draft] = []
        self.unchanged: list[Draft] = []
        self.kept: list[Draft] = []
        self.written: list[Path] = []
        self.paths: dict[Draft, Any] = {}
        self.uploads: dict[PurePosixPath, Upload | None] = {}
        self.existing: dict[int, list[Upload]] = defaultdict(list)
        for article_id, upload in list_uploads():
            self.existing[article_id].append(upload)

    def run(self) -> None:
        """Import everything or nothing.

        Raises:
            ArchiveError: The volume has too little space.
        """
        if self.archive.unpacked_bytes + SPARE_BYTES > shutil.disk_usage(settings.MEDIA_ROOT.parent).free:
            raise ArchiveError(
                f"The wiki has no room for its {self.archive.unpacked_bytes / 1e6:,.0f} MB. "
                "Ask the wiki's owner to enlarge its volume."
            )
        try:
            with transaction.atomic():
                self.place_pages()
                for draft in self.plan.drafts:
                    self.save_text(draft, self.plan.convert_text(draft, partial(self.locate, draft)))
                for path in self.plan.uploads:
                    self.locate(self.plan.find_folder_page(path), path)
        except BaseException:
            for file in self.written:
                file.unlink(missing_ok=True)
            raise

    def place_pages(self) -> None:
        """Give each draft the page at its address, which is created without a text if there is none."""
        present = {}
        taken = defaultdict(set)
        for path in URLPath.objects.select_related("article__current_revision"):
            present[path.parent_id, path.slug] = path
            if path.article.current_revision.deleted:
                taken[path.parent_id].add(path.slug)
        for draft in self.plan.drafts:
            if draft.parent is None:
                self.paths[draft] = URLPath.root()
                continue
            parent = self.paths[draft.parent]
            is_usable = is_slug(draft.name) and len(draft.name) <= URLPath.SLUG_MAX_LENGTH
            slug = find_unused_slug(draft.name if is_usable else make_slug(draft.name), taken[parent.id])
            taken[parent.id].add(slug)
            draft.address = f"{draft.parent.address}{slug}/"
            self.paths[draft] = present.get((parent.id, slug)) or self.add_page(parent, slug)
        URLPath.objects.rebuild()

    def add_page(self, parent: Any, slug: str) -> Any:
        """Insert a page's rows. Saving them would renumber the tree and query the ancestors each time."""
        (article,) = Article.objects.bulk_create([Article(owner=self.user)])
        position = {"tree_id": parent.tree_id, "level": parent.level + 1, "lft": 0, "rght": 0}
        path = URLPath(site_id=parent.site_id, parent=parent, slug=slug, article=article, **position)
        URLPath.objects.bulk_create([path])
        ArticleForObject.objects.create(article=article, content_object=path, is_mptt=True)
        return path

    def save_text(self, draft: Draft, text: str) -> None:
        article = self.paths[draft].article
        saved = article.current_revision
        if saved is None:
            self.added.append(draft)
        elif draft.path is None:
            return
        elif (saved.title, saved.content.replace("\r", "").strip()) == (draft.file.title, text.strip()):
            self.unchanged.append(draft)
            return
        elif saved.content == FOLDER_TEXT or saved.user_id is None:  # Nobody has written this text.
            self.added.append(draft)
        elif self.may_replace:
            self.replaced.append(draft)
        else:
            self.kept.append(draft)
            return
        # A link finds a page by any title in its history.
        for alias in draft.file.aliases:
            if not article.articlerevision_set.filter(title=alias).exists():
                self.add_revision(article, alias, saved.content if saved else "", "Imported another title")
        self.add_revision(article, draft.file.title, text, "Imported")

    def add_revision(self, article: Any, title: str, text: str, log: str) -> None:
        revision = ArticleRevision(article=article, title=title, content=text, automatic_log=log)
        revision.user = self.user
        if article.current_revision:
            article.add_revision(revision)
            return
        revision.revision_number = 1
        revision.clean()
        ArticleRevision.objects.bulk_create([revision])
        article.current_revision = revision
        Article.objects.filter(id=article.id).update(current_revision=revision)

    def locate(self, draft: Draft, target: Target) -> tuple[str, str]:
        """Return a target's URL and macro. A file is added to the first page that asks, or to its own."""
        if isinstance(target, Draft):
            return target.address, ""
        if target not in self.uploads:
            has_owner = FILES_FOLDER in target.parts or IMAGES_FOLDER in target.parts
            owner = self.plan.find_folder_page(target) if has_owner else draft
            self.uploads[target] = self.add_upload(self.paths[owner].article, target)
        upload = self.uploads[target]
        return (upload.url, f"{upload.kind}:{upload.id}") if upload else ("", "")

    def add_upload(self, article: Any, path: PurePosixPath) -> Upload | None:
        if path.suffix[1:].lower() not in settings.WIKI_ATTACHMENTS_EXTENSIONS:
            self.notes.append(
                f"“{path}” was skipped, because the wiki takes no such files. Attach it as a zip."
            )
            return None
        kind = "image" if self.is_picture(path) else "attachment"
        name = path.stem.encode()[:STEM_BYTES_MAX].decode(errors="ignore") + path.suffix
        for upload in self.existing[article.id]:
            if (
                upload.kind == kind
                and (kind == "image" or upload.name == name)
                and self.is_same(upload, path)
            ):
                return upload
        with self.archive.open(path) as content:
            file = File(content, name)
            file.size = self.archive.files[path].file_size
            upload = self.add_image(article, file) if kind == "image" else self.add_attachment(article, file)
        self.written.append(upload.file)
        return upload

    def is_picture(self, path: PurePosixPath) -> bool:
        if path.suffix.lower() not in PICTURE_SUFFIXES or FILES_FOLDER in path.parts:
            return False
        try:
            with self.archive.open(path) as content, Picture.open(content, formats=PICTURE_FORMATS):
                return True
        except OSError, ValueError, Picture.DecompressionBombError:
            return False

    def is_same(self, upload: Upload, path: PurePosixPath) -> bool:
        if upload.file.stat().st_size != self.archive.files[path].file_size:
            return False
        content: Any
        with upload.file.open("rb") as stored, self.archive.open(path) as content:
            return len({hashlib.file_digest(file, "sha256").digest() for file in (stored, content)}) == 1

    def add_image(self, article: Any, file: Any) -> Upload:
        revision = ImageRevision(image=file, user=self.user)
        Image(article=article).add_revision(revision)
        return describe_image(revision)

    def add_attachment(self, article: Any, file: Any) -> Upload:
        attachment = Attachment.objects.create(article=article, original_filename=file.name)
        attachment.articles.add(article)
        AttachmentRevision.objects.create(attachment=attachment, file=file, user=self.user)
        return describe_attachment(attachment, article.id)
