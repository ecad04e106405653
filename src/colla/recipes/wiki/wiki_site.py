"""A Django site with django-wiki, in which everyone whom colla has identified is an editor or a reader."""

import hashlib
import os
from datetime import datetime
from pathlib import Path
from typing import Any

import django
import waitress
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.http import HttpResponse, HttpResponseForbidden
from django.middleware.gzip import GZipMiddleware
from django.template import base as template_module
from django.urls import path
from django.utils import translation
from django.utils.formats import localize
from django.utils.html import format_html
from django.views.static import serve
from limited_worker import worker

DATA = Path(os.environ["COLLA_DATA"])
RECIPE = Path(__file__).parent
ASSET_SOURCES = (RECIPE / "requirements.lock", *sorted((RECIPE / "static").iterdir()))
ASSETS_VERSION = hashlib.sha256(b"".join(file.read_bytes() for file in ASSET_SOURCES)).hexdigest()[:12]
"""It is part of each asset's URL, so that a browser may keep the asset for good."""
DJANGO_APPS = ("auth", "contenttypes", "sessions", "messages", "staticfiles", "sites", "humanize")
# The plug-in "editsection" is missing, because it saves over a section that someone else has just changed.
PLUGINS = ("attachments", "images", "globalhistory", "help", "links", "macros", "redlinks")
ATTACHMENT_EXTENSIONS = (
    *("pdf", "txt", "md", "rtf", "epub", "doc", "docx", "odt"),
    *("csv", "xls", "xlsx", "ods", "ppt", "pptx", "odp"),
    *("gif", "heic", "jpeg", "jpg", "png", "svg", "webp"),
    *("m4a", "mp3", "ogg", "wav", "mov", "mp4", "webm", "gpx", "ics", "vcf", "zip"),
)
MARKDOWN_EXTENSIONS = [
    *("footnotes", "attr_list", "def_list", "tables", "abbr", "sane_lists"),  # django-wiki's defaults
    *("nl2br", "pymdownx.tasklist", "page_links:PageLinks", "page_syntax:PageSyntax"),
]
CONTEXT_PROCESSORS = [
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
    "django.template.context_processors.request",
    "sekizai.context_processors.sekizai",
]
UNFORMATTED_PAGE = (
    '<p class="alert alert-warning">The wiki could not format this page within its limits, so it is shown as '
    'plain text. If this persists, edit the page to simplify it.</p><pre class="unformatted">{}</pre>'
)


def is_checkbox_attribute(tag, name, value):
    return name in ("checked", "disabled") or (name, value) == ("type", "checkbox")


def is_editor(article, user):
    """Return whether the user may change pages, as `recognize_readers` has found."""
    return user.is_editor


settings.configure(
    SECRET_KEY=os.environ["SECRET_KEY"],
    ALLOWED_HOSTS=["*"],  # The gateway has already matched the host name to this service.
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    SECURE_CROSS_ORIGIN_OPENER_POLICY=None,  # `require_user` sends it where browsers accept it.
    ROOT_URLCONF=__name__,
    SITE_ID=1,
    TIME_ZONE="UTC",
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": DATA / "wiki.sqlite3",
            "OPTIONS": {
                "init_command": "PRAGMA journal_mode=WAL",
                "transaction_mode": "IMMEDIATE",
                "timeout": 60,
            },
        }
    },
    INSTALLED_APPS=[
        *(f"django.contrib.{name}" for name in DJANGO_APPS),
        *("django_nyt", "mptt", "sekizai", "sorl.thumbnail", "wiki"),
        *(f"wiki.plugins.{name}" for name in PLUGINS),
    ],
    MIDDLEWARE=[
        "django.middleware.security.SecurityMiddleware",
        f"{__name__}.CompressTextMiddleware",
        "whitenoise.middleware.WhiteNoiseMiddleware",
        f"{__name__}.omit_body_for_head",
        f"{__name__}.require_user",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.locale.LocaleMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.auth.middleware.RemoteUserMiddleware",
        f"{__name__}.recognize_readers",
        "page_views.RequirePostMiddleware",
        f"{__name__}.serialize_writes",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    AUTHENTICATION_BACKENDS=["django.contrib.auth.backends.RemoteUserBackend"],
    TEMPLATES=[
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "DIRS": [RECIPE / "templates"],
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": CONTEXT_PROCESSORS},
        }
    ],
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"stderr": {"class": "logging.StreamHandler"}},
        "root": {"handlers": ["stderr"], "level": "ERROR"},
    },
    STATIC_URL=f"/static/{ASSETS_VERSION}/",
    STATICFILES_DIRS=[RECIPE / "static"],
    WHITENOISE_IMMUTABLE_FILE_TEST=lambda path, url: True,
    WHITENOISE_USE_FINDERS=True,
    MEDIA_URL="/.media/",
    MEDIA_ROOT=DATA / "media",
    LOGIN_URL="/",
    LOGOUT_URL="/",
    WIKI_CACHE_TIMEOUT=0,  # A cached list of pages would lack a new page for ten minutes.
    WIKI_MARKDOWN_KWARGS={"extensions": MARKDOWN_EXTENSIONS},
    WIKI_MARKDOWN_HTML_WHITELIST={"input", "del"},
    WIKI_MARKDOWN_HTML_ATTRIBUTES={"input": is_checkbox_attribute},
    WIKI_ATTACHMENTS_EXTENSIONS=ATTACHMENT_EXTENSIONS,
    WIKI_ANONYMOUS=False,
    WIKI_ACCOUNT_HANDLING=False,
    # A member's name can pass to another person, so no page is private to a name.
    WIKI_CAN_CHANGE_PERMISSIONS=lambda article, user: False,
    WIKI_CAN_WRITE=is_editor,
    WIKI_CAN_DELETE=is_editor,
    WIKI_CAN_MODERATE=is_editor,
    WIKI_LOG_IPS_ANONYMOUS=False,  # This also turns off the spam protection, which refuses quick saves.
)
django.setup()

from archive_views import export_pages, import_pages  # noqa: E402 - models need the settings
from page_links import fill_subpage_lists  # noqa: E402
from page_views import GroupWikiSite  # noqa: E402
from wiki.core.markdown import article_markdown  # noqa: E402
from wiki.models import URLPath  # noqa: E402
from wiki.models import article as article_module  # noqa: E402


def format_page(text, article, language, options):
    with translation.override(language):
        return fill_subpage_lists(article_markdown(text, article, **options), article.id)


def format_page_with_limits(text, article, **options):
    """Return a page as HTML. If it cannot be formatted, its text is shown, so that it can be repaired."""
    page = worker.call(text, format_page, text, article, translation.get_language(), options)
    return format_html(UNFORMATTED_PAGE, text) if page is None else page


def format_value(value, use_l10n=None):
    """Format a value in any template. `static/page.js` converts each time to the reader's zone."""
    if not isinstance(value, datetime):
        return localize(value, use_l10n)
    return format_html(
        '<time datetime="{}">{} UTC</time>', value.isoformat(timespec="seconds"), localize(value)
    )


article_module.article_markdown = format_page_with_limits
template_module.localize = format_value


class CompressTextMiddleware(GZipMiddleware):
    """Compresses assets, and pages that repeat neither a query nor a form.

    The size of such a page would reveal whether a guess matches its text. Django masks each form's token.
    """

    def process_response(self, request: Any, response: Any) -> Any:
        is_text = response.get("Content-Type", "").startswith(("text/html", "text/css", "text/javascript"))
        if is_text and request.method == "GET" and not request.GET and response.status_code == 200:
            return super().process_response(request, response)
        return response


def omit_body_for_head(get_response):
    """Django and Waitress each leave this to the other, and a client takes the body for its next response."""

    def middleware(request):
        response = get_response(request)
        if request.method == "HEAD":
            if response.streaming:
                response.streaming_content = []
            else:
                response.content = b""
        return response

    return middleware


def require_user(get_response):
    def middleware(request):
        if request.path == "/.health":
            worker.check_health()
            return HttpResponse(URLPath.root().article.current_revision.revision_number)
        if not request.headers.get("X-Remote-User"):
            return HttpResponseForbidden("Only members of the group and their devices can use this wiki.")
        request.META["REMOTE_USER"] = request.headers["X-Remote-User"]
        response = get_response(request)
        # A browser rejects this header with an error on a LAN address without HTTPS.
        if request.is_secure() or request.get_host().partition(":")[0].endswith("localhost"):
            response["Cross-Origin-Opener-Policy"] = "same-origin"
        return response

    return middleware


def recognize_readers(get_response):
    """Hide the controls that change something from a visitor whose changes colla would refuse."""

    def middleware(request):
        request.user.is_editor = "X-Colla-Read-Only" not in request.headers
        return get_response(request)

    return middleware


def serialize_writes(get_response):
    """Run each submitted form in one transaction, which SQLite lets only one request have at a time.

    django-wiki checks that a page is unchanged and then saves it. Two saves could otherwise both pass.
    """

    def middleware(request):
        # A preview saves nothing, and waits for the worker, which may have to record a thumbnail.
        if request.method != "POST" or request.path.endswith(("/_preview/", "/preview/")):
            return get_response(request)
        with transaction.atomic():
            response = get_response(request)
            if response.status_code >= 500:
                transaction.set_rollback(True)
            return response

    return middleware


def serve_upload(request, name):
    response = serve(request, name, settings.MEDIA_ROOT)
    response["Content-Security-Policy"] = "sandbox"  # An uploaded page must not act as its reader.
    return response


urlpatterns = [
    path(".media/<path:name>", serve_upload),
    path("_import/", import_pages, name="import"),
    path("_export/", export_pages, name="export"),
    path("", GroupWikiSite().urls),
]

call_command("migrate", verbosity=0)
URLPath.create_root(
    title="Home",
    content="Welcome to your group's wiki. Choose **Edit** to change this page, or **New page** to add one."
    "\n\n[article_list depth:2]",
)
worker.start()
waitress.serve(
    get_wsgi_application(),
    listen=f"127.0.0.1:{os.environ['PORT']}",
    clear_untrusted_proxy_headers=False,
    threads=16,  # Requests that wait for the worker must leave threads for the editor and the health check.
)
