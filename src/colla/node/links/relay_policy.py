"""Decides which public relays this node may use: the relays outside the group at which nodes meet.

Invariants:
- If the owner has refused, the result is empty, whatever the group's list says.
- iroh's own relays are never named on a node that was set up with `--no-lan` or that runs with
  `COLLA_PORT_MAPPING=off`. Every test is one of the two, or names its relays in `COLLA_DEFAULT_RELAYS`.
- Nothing here sends a packet or resolves a name.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Iterable

import iroh
import msgspec

from colla.api.public_relays import PublicRelayState
from colla.core.members.public_relays import DEFAULT_RELAYS, PUBLIC_RELAYS_MAX
from colla.core.node import Core
from colla.node.links.addresses import normalize_relay_url
from colla.node.links.port_mapping import SWITCH_VARIABLE
from colla.node.storage.settings import NodeSettings

DEFAULT_RELAYS_VARIABLE = "COLLA_DEFAULT_RELAYS"
"""Comma-separated URLs that replace iroh's own relays. An empty value leaves none."""


class PublicRelays(msgspec.Struct, frozen=True):
    """The public relays that this node may use now.

    Attributes:
        urls: Their normalized URLs. They are empty unless `state` is `on`. Other people chose them, so each
            must pass `resolve_public_relay` before it is dialed.
    """

    state: PublicRelayState
    urls: tuple[str, ...] = ()


def find_public_relays(core: Core, settings: NodeSettings) -> PublicRelays:
    """Return the public relays that this node may use now, also while it is still joining."""
    if not settings.public_relays:
        return PublicRelays("refused")
    relays = find_group_relays(core, settings)
    if relays == DEFAULT_RELAYS:
        urls = _normalize_urls(_list_default_relays(settings))
        return PublicRelays("on", urls) if urls else PublicRelays("default_off")
    urls = _normalize_urls(relays)
    return PublicRelays("on", urls) if urls else PublicRelays("group_off")


def find_group_relays(core: Core, settings: NodeSettings) -> tuple[str, ...]:
    """Return the group's list: its signed record, or until that arrives, the invite's or founder's answer."""
    signed = core.public_relays.find_relays()
    return settings.initial_relays if signed is None else signed


def list_known_public_relays(core: Core, settings: NodeSettings) -> tuple[str, ...]:
    """Return every URL that is known to be a public relay, so that a node that refuses them can avoid it."""
    named = os.environ.get(DEFAULT_RELAYS_VARIABLE, "").split(",")
    lists = (find_group_relays(core, settings), named, _read_iroh_relays())
    return tuple(dict.fromkeys(url for texts in lists for url in _normalize_urls(texts)))


def _list_default_relays(settings: NodeSettings) -> Iterable[str]:
    if (named := os.environ.get(DEFAULT_RELAYS_VARIABLE)) is not None:
        return named.split(",")
    has_no_lan = not settings.lan_discovery and not settings.port_mapping
    if has_no_lan or os.environ.get(SWITCH_VARIABLE) == "off":
        return ()
    return _read_iroh_relays()


@functools.cache
def _read_iroh_relays() -> tuple[str, ...]:
    """Return the URLs that are compiled into iroh. No endpoint is involved, so nothing is contacted."""
    return tuple(sorted(iroh.RelayMode.default_mode().relay_map().urls()))


def _normalize_urls(texts: Iterable[str]) -> tuple[str, ...]:
    urls = (normalize_relay_url(text) for text in texts)
    return tuple(dict.fromkeys(url for url in urls if url is not None))[:PUBLIC_RELAYS_MAX]
