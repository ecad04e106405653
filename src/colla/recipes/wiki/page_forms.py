"""The forms that create and move a page, with addresses in any script."""

import unicodedata
from typing import Any

from django import forms
from page_tree import PageTree, find_unused_slug, is_slug, make_slug
from wiki import forms as wiki_forms
from wiki.models import URLPath
from wiki.views import article as views


class AddressField(forms.CharField):
    def __init__(self, required: bool) -> None:
        help_text = "The end of the page's link: letters, digits and hyphens."
        super().__init__(
            label="Address", help_text=help_text, max_length=URLPath.SLUG_MAX_LENGTH, required=required
        )

    def to_python(self, value: str | None) -> str:
        return unicodedata.normalize("NFC", (value or "").strip().lower())

    def validate(self, value: str) -> None:
        super().validate(value)
        if not is_slug(value):
            raise forms.ValidationError(f"A page cannot have this address. Try “{make_slug(value)}”.")


class CreateForm(wiki_forms.CreateForm):
    slug = AddressField(required=False)

    def clean_slug(self) -> Any:
        if not self.cleaned_data["slug"]:
            taken = set(self.urlpath_parent.children.values_list("slug", flat=True))
            self.cleaned_data["slug"] = find_unused_slug(make_slug(self.cleaned_data.get("title", "")), taken)
        return super().clean_slug()


class CreateView(views.Create):
    def get_form(self, form_class: None = None) -> CreateForm:
        initial = {name: self.request.GET.get(name, "") for name in ("title", "slug")}
        form = CreateForm(self.request, self.urlpath, **self.get_form_kwargs() | {"initial": initial})
        form.fields["slug"].widget = wiki_forms.TextInputPrepend(prepend=f"/{self.urlpath.path}")
        return form


class MoveForm(wiki_forms.MoveForm):
    destination = forms.ChoiceField(label="Move under")
    slug = AddressField(required=True)
    redirect = forms.BooleanField(
        label="Leave a note at the old address",
        help_text="Links by title follow the page. Bookmarks and links by address need this note.",
        required=False,
    )

    def clean(self) -> Any:
        return super().clean() if "destination" in self.cleaned_data else self.cleaned_data


class MoveView(views.Move):
    """Offers the new parents in a plain list. django-wiki's menu opens only under a mouse."""

    def get_form(self, form_class: None = None) -> MoveForm:
        initial = {"destination": self.urlpath.parent_id, "slug": self.urlpath.slug}
        form = MoveForm(**self.get_form_kwargs() | {"initial": initial})
        form.fields["destination"].choices = [
            (page.id, f"{page.title} ({page.address})")
            for page in PageTree().root.walk()
            if not page.address.startswith(f"/{self.urlpath.path}")
        ]
        return form
