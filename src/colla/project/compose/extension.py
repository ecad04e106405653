"""Reads colla's own settings from the `x-colla` sections of a Compose document."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, get_args

from colla.model.contribution import UNTRUSTED_PROCESSES_MAX
from colla.model.errors import CollaError
from colla.model.service import (
    DRAIN_TIMEOUT_S,
    ORIGIN_PATTERN,
    VolumeReads,
    check_origins,
    check_request_timeout,
)
from colla.model.text import PLAIN_BYTES_MIN
from colla.project.compose.context import (
    EXTENSION_KEY,
    UNKNOWN_KEY_MESSAGE,
    ComposeContext,
    ComposeValueError,
    YamlMapping,
    as_mapping,
    as_text,
    as_texts,
    parse_bool,
    parse_int,
    parse_seconds,
    parse_size_bytes,
)
from colla.project.volumes import CONSISTENCY_MODES


def _parse_choice(choices: tuple[str, ...], value: Any) -> str:
    if (text := as_text(value)) not in ("", *choices):
        raise ComposeValueError(f"the value must be {' or '.join(f'`{choice}`' for choice in choices)}")
    return text


def _parse_base_url(value: Any) -> str:
    url = as_text(value).rstrip("/")
    if url and not ORIGIN_PATTERN.fullmatch(url):
        raise ComposeValueError(
            "the value must be in lower case and without a path, like https://example.org"
        )
    return url


def _parse_count(value: Any, default: int = 0) -> int:
    if (count := parse_int(value, default)) < 0:
        raise ComposeValueError("the value must not be negative")
    return count


def _parse_size_bytes(value: Any) -> int:
    text = as_text(value).strip()
    size_bytes = parse_size_bytes(text)
    if 0 < size_bytes < PLAIN_BYTES_MIN and text[-1].isdigit():
        raise ComposeValueError(f"{text} has no unit; write it like {text}M or {text}G")
    return size_bytes


def _parse_seconds(value: Any, default_s: float = 0.0) -> float:
    """Unlike in Compose's own keys, zero does not mean the default."""
    return parse_seconds(value, 0.0) if as_text(value) else default_s


_PARSERS: Final[dict[str, Callable[[Any], Any]]] = {
    "allowed_origins": lambda value: check_origins(as_texts(value)),
    "audience": as_texts,
    "base_url": _parse_base_url,
    "code": as_texts,
    "domains": as_texts,
    "drain_timeout_s": partial(_parse_seconds, default_s=DRAIN_TIMEOUT_S),
    "expose": as_texts,
    "jobs": as_mapping,
    "labels": lambda value: {name: as_text(text) for name, text in as_mapping(value).items()},
    "memory": _parse_size_bytes,
    "oidc_email_verified": parse_bool,
    "oidc_redirects": as_texts,
    "port": as_text,
    "processes": partial(_parse_count, default=UNTRUSTED_PROCESSES_MAX),
    "protocol": partial(_parse_choice, ("http", "tcp")),
    "public": parse_bool,
    "public_ports": as_texts,
    "request_timeout_s": lambda value: check_request_timeout(_parse_seconds(value)),
    "runs_on": as_texts,
    "used_by": as_texts,
    "user_header": as_text,
    "uses": as_texts,
    "volume.consistency": partial(_parse_choice, CONSISTENCY_MODES),
    "volume.exclude": as_texts,
    "volume.min_replicas": _parse_count,
    "volume.only_grows": parse_bool,
    "volume.paths": as_texts,
    "volume.reads": partial(_parse_choice, get_args(VolumeReads)),
    "volume.replicas": _parse_count,
    "volume.size": _parse_size_bytes,
    "volume.spread": partial(_parse_choice, ("sites", "nodes")),
}
_CATALOG_KEYS: Final = ("port", "memory", "volume.exclude", "volume.only_grows", "protocol")


class ComposeExtension:
    """The parsed settings of the top-level section and of those in the services.

    An invalid setting becomes an error of the context, and then counts as not written.
    """

    def __init__(self, compose_context: ComposeContext, document: YamlMapping) -> None:
        self._values: YamlMapping = {}
        for key, value in _merge_sections(compose_context, document).items():
            with compose_context.collect_errors(f"{EXTENSION_KEY}.{key}"):
                if key not in _PARSERS:
                    supported = ", ".join(_PARSERS)
                    raise ComposeValueError(f"{UNKNOWN_KEY_MESSAGE}; the supported keys are {supported}")
                if compose_context.inputs.from_catalog and key not in _CATALOG_KEYS:
                    raise ComposeValueError("only the user who installs the app may set this, not a catalog")
                try:
                    self._values[key] = _PARSERS[key](value)
                except CollaError as error:
                    raise ComposeValueError(str(error)) from None

    def __contains__(self, key: str) -> bool:
        return key in self._values

    def __getitem__(self, key: str) -> Any:
        """Return the value of a key such as `volume.size`. One that is not written counts as empty."""
        return self._values[key] if key in self else _PARSERS[key](None)


def _merge_sections(compose_context: ComposeContext, document: YamlMapping) -> YamlMapping:
    sections = {"": document[EXTENSION_KEY]}
    for name, service in document["services"].items():
        with compose_context.collect_errors(f"{name}.{EXTENSION_KEY}"):
            sections[name] = as_mapping(service.get(EXTENSION_KEY))
    merged: YamlMapping = {}
    for container, section in sections.items():
        merged |= {key: value for key, value in section.items() if key not in ("volume", "jobs")}
        with compose_context.collect_errors(f"{EXTENSION_KEY}.jobs"):
            for name, job in as_mapping(section.get("jobs")).items():
                if name in merged.setdefault("jobs", {}):
                    raise ComposeValueError(f"two jobs are named {name}")
                merged["jobs"][name] = {"container": container} | as_mapping(job)
        with compose_context.collect_errors(f"{EXTENSION_KEY}.volume"):
            merged |= {f"volume.{key}": value for key, value in as_mapping(section.get("volume")).items()}
    return merged
