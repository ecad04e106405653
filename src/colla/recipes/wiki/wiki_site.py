"""A Django site with django-wiki, in which everyone whom colla has identified is an editor."""

import difflib
import os
from pathlib import Path

import django
import waitress
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.http import HttpResponse, HttpResponseForbidden
from django.urls import include, path
from django.utils import translation
from django.utils.html import format_html
from django.views.static import serve
from limited_worker import LimitedWorker

DATA = Path(os.environ["COLLA_DATA"])
DJANGO_APPS = ("auth", "contenttypes", "sessions", "messages", "staticfiles", "sites", "humanize")
# The plug-in "editsection" is missing, because it saves over a section that someone else has just changed.
PLUGINS = ("attachments", "images", "globalhistory", "help", "links", "macros", "redlinks")
ATTACHMENT_EXTENSIONS = (
    *("pdf", "txt", "md", "rtf", "epub", "doc", "docx", "odt"),
    *("csv", "xls", "xlsx", "ods", "ppt", "pptx", "odp"),
    *("gif", "heic", "jpeg", "jpg", "png", "webp"),
    *("m4a", "mp3", "ogg", "gpx", "ics", "vcf", "zip"),
)
MARKDOWN_EXTENSIONS = [
    *("footnotes", "attr_list", "def_list", "tables", "abbr", "sane_lists"),  # django-wiki's defaults
    *("nl2br", "pymdownx.tasklist", "page_syntax:PageSyntax"),
]
CONTEXT_PROCESSORS = [
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
    "django.template.context_processors.request",
    "sekizai.context_processors.sekizai",
]
EXCERPT_MARGIN_CHARACTERS = 100
UNFORMATTED_PAGE = (
    '<p class="alert alert-warning">The wiki could not format this page within its limits, so it is shown as '
    'plain text. If this persists, edit the page to simplify it.</p><pre class="unformatted">{}</pre>'
)


def is_checkbox_attribute(tag, name, value):
    return name in ("checked", "disabled") or (name, value) == ("type", "checkbox")


settings.configure(
    SECRET_KEY=os.environ["SECRET_KEY"],
    ALLOWED_HOSTS=["*"],  # The gateway has already matched the host name to this service.
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    SECURE_CROSS_ORIGIN_OPENER_POLICY=None,  # `require_user` sends it where browsers accept it.
    ROOT_URLCONF=__name__,
    SITE_ID=1,
    TIME_ZONE=os.environ.get("TZ", "UTC"),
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
        "whitenoise.middleware.WhiteNoiseMiddleware",
        f"{__name__}.require_user",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.locale.LocaleMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.auth.middleware.RemoteUserMiddleware",
        f"{__name__}.serialize_writes",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    AUTHENTICATION_BACKENDS=["django.contrib.auth.backends.RemoteUserBackend"],
    TEMPLATES=[
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "DIRS": [Path(__file__).parent / "templates"],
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
    STATIC_URL="/static/",
    # The form for a new page derives its address from its title with a script of Django's admin site.
    STATICFILES_DIRS=[
        Path(django.__file__).parent / "contrib/admin/static",
        Path(__file__).parent / "static",
    ],
    WHITENOISE_USE_FINDERS=True,
    MEDIA_URL="/.media/",
    MEDIA_ROOT=DATA / "media",
    LOGIN_URL="/",
    LOGOUT_URL="/",
    WIKI_CACHE_TIMEOUT=0,  # A cached list of pages would lack a new page for ten minutes.
    WIKI_MARKDOWN_KWARGS={"extensions": MARKDOWN_EXTENSIONS},
    WIKI_MARKDOWN_HTML_WHITELIST={"input"},
    WIKI_MARKDOWN_HTML_ATTRIBUTES={"input": is_checkbox_attribute},
    WIKI_ATTACHMENTS_EXTENSIONS=ATTACHMENT_EXTENSIONS,
    WIKI_ANONYMOUS=False,
    WIKI_ACCOUNT_HANDLING=False,
    # A member's name can pass to another person, so no page is private to a name.
    WIKI_CAN_CHANGE_PERMISSIONS=lambda article, user: False,
    WIKI_CAN_DELETE=lambda article, user: user.is_authenticated,
    WIKI_CAN_MODERATE=lambda article, user: user.is_authenticated,
    WIKI_REVISIONS_PER_HOUR=3600,
    WIKI_REVISIONS_PER_MINUTES=120,
)
django.setup()

from wiki import forms  # noqa: E402 - models need the settings
from wiki.core.diff import simple_merge  # noqa: E402
from wiki.core.markdown import article_markdown  # noqa: E402
from wiki.models import URLPath  # noqa: E402
from wiki.models import article as article_module  # noqa: E402
from wiki.templatetags import wiki_tags  # noqa: E402
from wiki.views.article import Create, Edit  # noqa: E402

# Without the line breaks, the merge of two edits would join their last lines.
forms.simple_merge = lambda *texts: simple_merge(*(text.rstrip() + "\r\n" for text in texts))
forms.CreateForm.base_fields["slug"].label = "Address"
forms.CreateForm.base_fields["slug"].help_text = "The end of the page's link: letters, digits and hyphens."
Create.get_initial = lambda view: {"title": view.request.GET.get("title", "")}


def load_draft(view, load_text=Edit.get_initial):
    """Return the editor's initial values. A draft keeps the revision on which it is based.

    The upload of an image reloads the editor with the draft. django-wiki would give that the newest revision,
    and then save it over what someone else has written meanwhile.
    """
    initial = load_text(view)
    key = f"draft_revision_{view.article.id}"
    if "content" in initial:
        initial["current_revision"] = view.request.session.get(key)
    else:
        view.request.session[key] = view.article.current_revision.id
    return initial


Edit.get_initial = load_draft


def format_page(text, article, language, options):
    with translation.override(language):
        return article_markdown(text, article, **options)


def format_page_with_limits(text, article, **options):
    """Return a page as HTML. If it cannot be formatted, its text is shown, so that it can be repaired."""
    page = worker.call(text, format_page, text, article, translation.get_language(), options)
    return format_html(UNFORMATTED_PAGE, text) if page is None else page


def compare_lines(differ, old, new, compare=difflib.Differ.compare):
    return list(compare(differ, old, new))


def compare_lines_with_limits(differ, old, new):
    """Return the changes for the history or a merge. If they cannot be found, all lines count as replaced."""
    changes = worker.call("".join(old + new), compare_lines, differ, old, new)
    return changes or [*(f"- {line}" for line in old), *(f"+ {line}" for line in new)]


article_module.article_markdown = format_page_with_limits
difflib.Differ.compare = compare_lines_with_limits


@wiki_tags.register.filter
def quote_match(text, query):
    """Return the text around a search's first match. django-wiki would format each page that it has found."""
    start = text.lower().find(query.lower())
    if start < 0:
        return text[: 2 * EXCERPT_MARGIN_CHARACTERS]
    end = start + len(query)
    before = text[:start][-EXCERPT_MARGIN_CHARACTERS:]
    after = text[end:][:EXCERPT_MARGIN_CHARACTERS]
    return format_html("{}<strong>{}</strong>{}", before, text[start:end], after)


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


urlpatterns = [path(".media/<path:name>", serve_upload), path("", include("wiki.urls"))]

call_command("migrate", verbosity=0)
URLPath.create_root(
    title="Home",
    content="Welcome to your group's wiki. Choose **Edit** to change this page, or **New page** to add one."
    "\n\n[article_list depth:2]",
)
worker = LimitedWorker()
waitress.serve(
    get_wsgi_application(),
    listen=f"127.0.0.1:{os.environ['PORT']}",
    clear_untrusted_proxy_headers=False,
    threads=16,  # Requests that wait for the worker must leave threads for the editor and the health check.
)
