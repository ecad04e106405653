"""The pages that import and export a zip of Markdown files."""

from contextlib import ExitStack
from typing import Any

from django.http import StreamingHttpResponse
from django.shortcuts import render
from django.utils import timezone
from wiki_export import Export
from wiki_import import Import
from zip_reader import ArchiveError, open_archive


def export_pages(request: Any) -> Any:
    response = StreamingHttpResponse(Export().stream(), content_type="application/zip")
    response["Content-Disposition"] = f'attachment; filename="wiki-{timezone.now():%Y-%m-%d}.zip"'
    return response


def import_pages(request: Any) -> Any:
    if not request.user.is_editor:
        return render(request, "wiki/permission_denied.html", status=403)
    if request.method != "POST":
        return render(request, "wiki/import.html")
    if "file" not in request.FILES:
        return render(request, "wiki/import.html", {"refusal": "Choose a zip file."}, status=400)
    try:
        with ExitStack() as stack:
            archive = open_archive(request.FILES["file"].file, stack)
            result = Import(archive, request.user, "replace" in request.POST)
            result.run()
    except ArchiveError as error:
        return render(request, "wiki/import.html", {"refusal": error}, status=400)
    return render(request, "wiki/import.html", {"result": result})
