"""A Radicale storage plug-in that uses the service's named objects, so all replicas share the calendars.

The collection `everyone/calendar` stores its properties as JSON under the name `everyone/calendar/.props`,
and its items under names such as `everyone/calendar/lunch.ics`. A replica only caches immutable objects.

- Each request uses one listing of the names, taken when Radicale acquires the storage lock. An item's ETag is
  a hash of its text, and the sync token is a hash of names and object IDs, so all replicas agree on both.
- A write is a compare-and-set against that listing. If another replica wrote first, `WriteConflictError` is
  raised and the client gets 412, as for a stale ETag.
- If two replicas write before either has received the other's write, both succeed. Every node orders the two
  records by timestamp, so all replicas converge on the later one. The other is retained as a conflict.
"""

from __future__ import annotations

import json
import threading
import time
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from email.utils import formatdate
from hashlib import sha256
from typing import Any
from urllib.parse import quote, unquote

from radicale import item as radicale_item
from radicale import pathutils
from radicale.storage import BaseCollection, BaseStorage, ComponentNotFoundError
from workload_api import NOTHING, Name, WorkloadApiClient, WriteConflictError

PROPS = ".props"
"""No item can have this name, because Radicale rejects names that begin with a dot."""
CACHED_ITEMS_MAX = 20_000
"""The size of the LRU cache of parsed items."""
CACHED_PROPS_MAX = 1_000
CACHED_TOKENS_MAX = 200
"""The number of sync tokens to remember. An older token forces a full sync (RFC 6578, 3.6)."""
TOKEN = "http://radicale.org/ns/sync/"
SAFE = " !$&'()+,;=@~"
"""The characters, besides letters and digits, that are not percent-encoded in names."""


@dataclass(frozen=True)
class ParsedItem:
    """The fields of an item that Radicale reads repeatedly, cached to avoid parsing it again."""

    text: str
    etag: str
    uid: str
    name: str
    component: str
    time_range: tuple[int, int]


class RequestView:
    """The names that one request sees: the initial listing plus the request's own changes."""

    def __init__(self, names: Iterable[Name]) -> None:
        self.names = {name.name: name for name in names}

    def collection(self, path: str) -> dict[str, Name]:
        """Return the items of a collection by their encoded hrefs."""
        prefix = f"{_encoded(path)}/"
        found = {
            name.removeprefix(prefix): entry for name, entry in self.names.items() if name.startswith(prefix)
        }
        return {href: entry for href, entry in found.items() if "/" not in href and href != PROPS}

    def has(self, path: str) -> bool:
        """Return whether the collection exists. The root always exists."""
        return not path or _props(path) in self.names

    def children(self, path: str) -> list[str]:
        """Return the paths of the direct child collections."""
        prefix = f"{_encoded(path)}/" if path else ""
        inside = (name.removeprefix(prefix) for name in self.names if name.startswith(prefix))
        parts = (name.split("/") for name in inside)
        return [_decoded(prefix + part[0]) for part in parts if len(part) == 2 and part[1] == PROPS]


class Collection(BaseCollection):
    """A calendar, an address book, or a user's top-level collection."""

    def __init__(self, storage: Storage, path: str) -> None:
        self._storage = storage
        self._path = path

    @property
    def path(self) -> str:
        return self._path

    def get_all(self) -> Iterator[radicale_item.Item]:
        for href in self._storage.view.collection(self._path):
            item = self.get(unquote(href))
            if item is not None:
                yield item

    def get_multi(self, hrefs: Iterable[str]) -> Iterator[tuple[str, radicale_item.Item | None]]:
        for href in hrefs:
            yield href, self.get(href)

    def get(self, href: str) -> radicale_item.Item | None:
        """Return the item with this href, or None if it does not exist."""
        name = self._storage.view.names.get(self._name(href)) if _is_plain(href) else None
        parsed = self._storage.parsed(name, self) if name is not None else None
        if name is None or parsed is None:
            return None
        return radicale_item.Item(
            collection=self,
            href=href,
            last_modified=formatdate(name.written_at, usegmt=True),
            text=parsed.text,
            etag=parsed.etag,
            uid=parsed.uid,
            name=parsed.name,
            component_name=parsed.component,
            time_range=parsed.time_range,
        )

    def upload(
        self, href: str, item: radicale_item.Item
    ) -> tuple[radicale_item.Item, radicale_item.Item | None]:
        if not _is_plain(href):
            raise pathutils.UnsafePathError(href)
        old = self.get(href)
        self._storage.write(self._name(href), item.serialize())
        new = self.get(href)
        assert new is not None
        return new, old

    def delete(self, href: str | None = None) -> None:
        if href is not None:
            if self._name(href) not in self._storage.view.names:
                raise ComponentNotFoundError(href)
            self._storage.remove(self._name(href))
            return
        prefix = f"{_encoded(self._path)}/"
        inside = [name for name in self._storage.view.names if name.startswith(prefix)]
        # Delete the properties last, so that a partly deleted collection can be found and deleted again.
        for name in sorted(inside, key=lambda name: name == _props(self._path)):
            self._storage.remove(name)

    def get_meta(self, key: str | None = None) -> Any:
        props = self._storage.props(self._path)
        return props if key is None else props.get(key)

    def set_meta(self, props: Mapping[str, str]) -> None:
        self._storage.write(_props(self._path), json.dumps(dict(props), sort_keys=True))

    @property
    def last_modified(self) -> str:
        names = [*self._storage.view.collection(self._path).values()]
        names += [self._storage.view.names[_props(self._path)]] if self._path else []
        return formatdate(max((name.written_at for name in names), default=0.0), usegmt=True)

    def sync(self, old_token: str = "") -> tuple[str, Iterable[str]]:
        state = {href: name.object for href, name in self._storage.view.collection(self._path).items()}
        digest = sha256("\n".join(f"{href} {state[href]}" for href in sorted(state)).encode()).hexdigest()
        changed = self._storage.changes(self._path, state, digest, old_token.removeprefix(TOKEN))
        return TOKEN + digest, [unquote(href) for href in changed]

    def _name(self, href: str) -> str:
        return f"{_encoded(self._path)}/{_part(href)}"


class Storage(BaseStorage):
    """One replica's storage. Its threads share the caches, and each request has its own `RequestView`."""

    _is_collision_free = True
    _supports_unicode = True
    _supports_trailing_whitespace = True
    _supports_problematic_chars = True

    def __init__(self, configuration: Any, client: WorkloadApiClient | None = None) -> None:
        super().__init__(configuration)
        self._client = client or WorkloadApiClient.from_environment()
        self._write_lock = threading.Lock()
        self._thread = threading.local()
        self._cache_lock = threading.Lock()
        self._cached_items: OrderedDict[str, ParsedItem] = OrderedDict()
        self._cached_props: OrderedDict[str, dict[str, str]] = OrderedDict()
        self._tokens: OrderedDict[tuple[str, str], dict[str, str]] = OrderedDict()

    @property
    def view(self) -> RequestView:
        """The names that the current request sees."""
        view: RequestView = self._thread.view
        return view

    @contextmanager
    def acquire_lock(self, mode: str, user: str = "", *args: object, **kwargs: object) -> Iterator[None]:
        """Serialize this replica's writes. Compare-and-set protects against writes on other replicas."""
        if mode == "w":
            self._write_lock.acquire()
        try:
            self._thread.view = RequestView(self._client.names())
            yield
        finally:
            if mode == "w":
                self._write_lock.release()

    def discover(
        self, path: str, depth: str = "0", child_context_manager: Any = None, user_groups: Any = ()
    ) -> Iterator[Collection | radicale_item.Item]:
        path = pathutils.strip_path(path)
        if not self.view.has(path):
            parent, _, href = path.rpartition("/")
            item = Collection(self, parent).get(href) if parent and self.view.has(parent) else None
            if item is not None:
                yield item
            return
        collection = Collection(self, path)
        yield collection
        if depth == "0":
            return
        yield from collection.get_all()
        for child in self.view.children(path):
            yield Collection(self, child)

    def create_collection(
        self,
        href: str,
        items: Iterable[radicale_item.Item] | None = None,
        props: Mapping[str, str] | None = None,
    ) -> tuple[Collection, dict[str, radicale_item.Item], list[str]]:
        path = pathutils.strip_path(href)
        collection = Collection(self, path)
        if not props:
            self.ensure_collection(path, {})
            return collection, {}, []
        before = {unquote(href) for href in self.view.collection(path)}
        replaced = {}
        created = []
        collection.set_meta(props)
        suffix = {"VCALENDAR": ".ics", "VADDRESSBOOK": ".vcf"}.get(props.get("tag", ""))
        for item in (items or ()) if suffix else ():
            name = item.uid if item.uid.lower().endswith(str(suffix)) else f"{item.uid}{suffix}"
            if not _is_plain(name):
                name = radicale_item.get_etag(item.uid).strip('"') + str(suffix)
            _, old = collection.upload(name, item)
            if old is None:
                created.append(name)
            else:
                replaced[name] = old
        for gone in sorted(before - {*replaced, *created}):
            collection.delete(gone)
        return collection, replaced, created

    def ensure_collection(self, path: str, props: Mapping[str, str]) -> None:
        """Create a collection unless it exists. Several replicas may do so concurrently."""
        if not self.view.has(path):
            try:
                Collection(self, path).set_meta(props)
            except WriteConflictError:
                self._thread.view = RequestView(self._client.names())

    def move(self, item: radicale_item.Item, to_collection: BaseCollection, to_href: str) -> None:
        assert item.collection is not None and item.href is not None
        # Upload first, so that a failure in between duplicates the item instead of losing it.
        to_collection.upload(to_href, item)
        if (item.collection.path, item.href) != (to_collection.path, to_href):
            item.collection.delete(item.href)

    def verify(self) -> bool:
        """Return whether every object can be read."""
        with self.acquire_lock("r"):
            return all(self._client.read(name)[0] for name in self.view.names)

    # -- methods for collections
    # --------------------------------------------------------------------------------

    def parsed(self, name: Name, collection: Collection) -> ParsedItem | None:
        """Return the parsed item for a name, or None if it was deleted since the request began."""
        with self._cache_lock:
            if name.object in self._cached_items:
                self._cached_items.move_to_end(name.object)
                return self._cached_items[name.object]
        try:
            object_id, content = self._client.read(name.name)
        except KeyError:
            return None
        # The name may have changed since the listing. A later write must compare with what was read.
        self.view.names[name.name] = replace(name, object=object_id)
        item = radicale_item.Item(collection=collection, text=content.decode())
        parsed = ParsedItem(
            item.serialize(), item.etag, item.uid, item.name, item.component_name, item.time_range
        )
        with self._cache_lock:
            self._cached_items[object_id] = parsed
            if len(self._cached_items) > CACHED_ITEMS_MAX:
                self._cached_items.popitem(last=False)
        return parsed

    def props(self, path: str) -> dict[str, str]:
        """Return a collection's properties, which are empty if it does not exist."""
        name = self.view.names.get(_props(path))
        if name is None:
            return {}
        with self._cache_lock:
            if name.object in self._cached_props:
                return self._cached_props[name.object]
        try:
            object_id, content = self._client.read(name.name)
        except KeyError:
            return {}
        self.view.names[name.name] = replace(name, object=object_id)
        props: dict[str, str] = radicale_item.check_and_sanitize_props(json.loads(content))
        with self._cache_lock:
            self._cached_props[object_id] = props
            if len(self._cached_props) > CACHED_PROPS_MAX:
                self._cached_props.popitem(last=False)
        return props

    def changes(self, path: str, state: dict[str, str], token: str, old_token: str) -> list[str]:
        """Return the hrefs that changed between `old_token` and `token`, whose state is `state`.

        Raises:
            ValueError: This replica does not know `old_token`.
        """
        with self._cache_lock:
            old = self._tokens.get((path, old_token)) if old_token else {}
            self._tokens[path, token] = state
            if len(self._tokens) > CACHED_TOKENS_MAX:
                self._tokens.popitem(last=False)
        if old is None:
            raise ValueError("this replica does not know that sync token")
        return [href for href in sorted({**old, **state}) if old.get(href) != state.get(href)]

    def write(self, name: str, text: str) -> None:
        """Store the text if the name is unchanged since the listing. Raises `WriteConflictError` if not."""
        seen = self.view.names.get(name)
        object_id = self._client.write(name, text.encode(), seen.object if seen is not None else NOTHING)
        self.view.names[name] = Name(name, object_id, time.time())

    def remove(self, name: str) -> None:
        """Delete the name if it is unchanged since the listing. Raises `WriteConflictError` if not."""
        self._client.remove(name, self.view.names[name].object)
        del self.view.names[name]


def _is_plain(href: str) -> bool:
    return bool(pathutils.is_safe_filesystem_path_component(href))


def _part(text: str) -> str:
    return quote(text, safe=SAFE)


def _encoded(path: str) -> str:
    return "/".join(_part(part) for part in path.split("/"))


def _decoded(path: str) -> str:
    return "/".join(unquote(part) for part in path.split("/"))


def _props(path: str) -> str:
    return f"{_encoded(path)}/{PROPS}"
