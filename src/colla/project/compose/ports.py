"""Determines the ports that a Compose app opens, which of them is the main port, and their URLs.

A Compose file does not say which port is meant for users. The precedence is `x-colla.port`, then ports
declared for a reverse proxy (Coolify's variables, Traefik and Caddy labels, `VIRTUAL_PORT`), then published
ports, then exposed ports. In a tie, the container that depends on the others wins.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from colla.model.service import ORIGIN_PATTERN, PORTS_MAX, ContainerPort
from colla.project.compose.context import (
    ComposeContext,
    ComposeValueError,
    YamlMapping,
    as_list,
    as_text,
    parse_int,
)
from colla.project.compose.variables import (
    ADDRESS_PLACEHOLDER,
    ADDRESS_VARIABLE,
    DATABASE_IMAGE,
    ComposeVariables,
)

NON_HTTP_PORTS: Final = frozenset((
    20, 21, 22, 23, 25, 53, 67, 68, 110, 139, 143, 389, 443, 445, 465, 514, 587, 636, 853, 993, 995, 1025,
    1080, 1194, 1433, 1521, 1883, 1935, 2022, 2181, 2222, 3306, 3389, 3478, 4190, 4222, 5044, 5222, 5269,
    5432, 5671, 5672, 5900, 6379, 6432, 6667, 6697, 6881, 7687, 7777, 8443, 8883, 9042, 9092, 9229, 9300,
    9443, 10011, 11211, 22000, 25565, 26257, 27015, 27017, 30033, 33060, 50051, 51413, 64738,
))  # fmt: skip
"""The ports that usually carry another protocol than plain HTTP."""
NEVER_HTTP_PORTS: Final = (22, 25, 1883, 3306, 5432, 6379, 25565, 27017)
"""The ports that are not treated as HTTP even if the file declares them for a proxy."""
COMMON_HTTP_PORTS: Final = (80, 3000, 5000, 8000, 8080, 8081)
_FRONTEND_NAME: Final = re.compile(
    r"front|web(?!s?ocket|hook)|proxy|nginx|caddy|dashboard|ui$", re.IGNORECASE
)
_AUXILIARY_NAME: Final = re.compile(
    r"admin|worker|sidekiq|mailhog|mailpit|exporter|minio|flower|mongo-express", re.IGNORECASE
)
_BARE_HOST: Final = re.compile(r"(_DOMAINS?|SERVER_(HOST|NAME|HOSTNAME)|_HOSTS)$", re.IGNORECASE)
_LOCAL: Final = re.compile(r"http://(?:localhost|127\.0\.0\.1)(?::([0-9]+))?(?![\w.:])")
_OWN_URL: Final = re.compile(
    r"(?i)(^|(^|_)(APP|BASE|ROOT|SITE|PUBLIC|EXTERNAL|NEXTAUTH)_?)(URL|ORIGIN)$|^(DOMAIN|WP_HOME)$"
)
EXPLICIT, DECLARED, PUBLISHED, EXPOSED = range(4)


class ComposePorts:
    """Finds the ports of a Compose app, and guesses its main port, to which requests for the service go.

    Attributes:
        ports: All ports, with the main port first.
        base_url: The URL at which users reach the main port.
    """

    def __init__(
        self,
        compose_context: ComposeContext,
        variables: ComposeVariables,
        services: Mapping[str, YamlMapping],
        name: str,
        extension: YamlMapping,
    ) -> None:
        self._compose_context = compose_context
        self._variables = variables
        self._services = services
        self._name = name
        self._declared: dict[str, tuple[str, int]] = {}
        found: list[tuple[int, ContainerPort]] = []
        with compose_context.collect_errors("x-colla.port"):
            if raw := as_text(extension.get("port")):
                container, _, port = raw.partition(":")
                if container not in services:
                    raise ComposeValueError("the value must be SERVICE:PORT, with a service from this file")
                found.append((EXPLICIT, ContainerPort(container, parse_int(port))))
        for container in sorted(services, key=lambda name: self.rank(name)[0]):
            with compose_context.collect_errors(f"{container}.ports"):
                found += self._find_service_ports(container, services[container])
        found += self._find_referenced_ports()
        self.ports = self._order_ports(found)
        self.base_url = self._choose_base_url(extension)

    def _find_service_ports(
        self, container: str, service: YamlMapping
    ) -> Iterator[tuple[int, ContainerPort]]:
        environment = service.get("environment", {})
        published = [
            port for entry in as_list(service.get("ports")) for port in _parse_ports(container, entry)
        ]
        exposed = [
            port for entry in as_list(service.get("expose")) for port in _parse_ports(container, entry)
        ]
        declared = [
            (address, raw) for key, raw in environment.items() if (address := ADDRESS_VARIABLE.fullmatch(key))
        ]
        for address, raw in declared:
            if address[3] or not raw or str(raw).startswith("/") or address[2] not in self._declared:
                numbered = [int(other[3]) for other, _ in declared if other[2] == address[2] and other[3]]
                hinted = 0 if self._declared else self._compose_context.inputs.port
                port = int(address[3] or (numbered or [hinted])[0])
                self._declared.setdefault(address[2], (container, port))
                if self._declared[address[2]][0] == container or self._declared[address[2]][1] != port != 0:
                    yield (
                        DECLARED,
                        ContainerPort(container, port, "tcp" if port in NEVER_HTTP_PORTS else "http"),
                    )
        for key, raw in (*service.get("labels", {}).items(), *environment.items()):
            for_proxy = re.fullmatch(
                r"traefik\.(http\.services\..*\.)?port|caddy.*reverse_proxy|VIRTUAL_PORT", key
            )
            if for_proxy and (
                digits := re.search("[0-9]{2,5}", self._variables.reveal_secrets(as_text(raw)))
            ):
                yield DECLARED, ContainerPort(container, int(digits[0]))
        yield from ((PUBLISHED, port) for port in published)
        yield from ((EXPOSED, port) for port in exposed)

    def _find_referenced_ports(self) -> Iterator[tuple[int, ContainerPort]]:
        """Yield the ports that a Coolify template refers to without declaring them."""
        for container, service in self._services.items():
            for name in ADDRESS_PLACEHOLDER.findall(
                " ".join(map(str, service.get("environment", {}).values()))
            ):
                address = ADDRESS_VARIABLE.fullmatch(name)
                assert address is not None, "only addresses are marked"
                if not self._declared:
                    self._declared[address[2]] = (
                        container,
                        int(address[3] or self._compose_context.inputs.port),
                    )
                if address[2] in self._declared:
                    owner, port = self._declared[address[2]]
                    yield DECLARED, ContainerPort(owner, int(address[3] or port))

    def _order_ports(self, found: list[tuple[int, ContainerPort]]) -> tuple[ContainerPort, ...]:
        def rank(entry: tuple[int, ContainerPort]) -> tuple[object, ...]:
            origin, port = entry
            is_auxiliary, is_backend, is_dependency = self.rank(port.container)
            kind = (port.protocol == "udp", origin > DECLARED and port.number in NON_HTTP_PORTS, origin)
            likely = port.number == hint if hint else port.published == 80
            return (
                *kind,
                is_auxiliary,
                is_backend,
                not likely,
                is_dependency,
                origin > DECLARED and port.number not in COMMON_HTTP_PORTS,
            )

        hint = self._compose_context.inputs.port
        if hint and not found:
            found = [(PUBLISHED, ContainerPort(min(self._services, key=self.rank), hint, "tcp"))]
        ports: dict[tuple[str, int, bool], ContainerPort] = {}
        bindings: dict[tuple[str, int, bool], bool] = {}
        for port in (port for origin, port in found if origin == PUBLISHED):
            key = (port.container, port.number, port.protocol == "udp")
            bindings[key] = port.loopback and bindings.get(key, True)
        taken: set[tuple[int, bool]] = set()
        for origin, port in sorted(found, key=rank):
            udp = port.protocol == "udp"
            key = (port.container, port.number, udp)
            if key in ports or (origin == EXPOSED and (ports or udp or port.number in NON_HTTP_PORTS)):
                continue
            web = port.number in COMMON_HTTP_PORTS if ports else port.number not in NON_HTTP_PORTS
            outer = port.published or port.number or 80
            while (outer, udp) in taken:
                outer += 1
            taken.add((outer, udp))
            ports[key] = ContainerPort(
                port.container,
                port.number,
                "http" if web and not udp else port.protocol,
                None if outer == port.number else outer,
                loopback=bindings.get(key, False),
            )
        if len(ports) > PORTS_MAX:
            self._compose_context.add_error(
                "ports", f"a service can have at most {PORTS_MAX} ports, but this one has {len(ports)}"
            )
        return tuple(ports.values())

    def rank(self, container: str) -> tuple[bool, ...]:
        """Return a sort key for a container. A lower key means that it is more likely the user-facing one."""
        image = as_text(self._services[container].get("image")).rpartition("/")[2].partition(":")[0]
        is_auxiliary = _AUXILIARY_NAME.search(f"{container} {image}") or DATABASE_IMAGE.match(image)
        is_dependency = any(container in service.get("depends_on", ()) for service in self._services.values())
        return bool(is_auxiliary), not _FRONTEND_NAME.search(container), is_dependency

    def _choose_base_url(self, extension: YamlMapping) -> str:
        known = self._compose_context.inputs
        with self._compose_context.collect_errors("x-colla.base_url"):
            if raw := as_text(extension.get("base_url")).rstrip("/"):
                return raw
        if domains := known.options.domains or as_list(extension.get("domains")):
            return f"https://{domains[0]}".lower()
        # Keep the previous base URL, because the app may have stored it in its data.
        before = known.previous.base_url if known.previous and known.keeps_estimate("base_url") else None
        return (
            self._find_configured_base_url()
            or before
            or f"http://{self._name}.localhost:{known.gateway_port}"
        )

    def _find_configured_base_url(self) -> str:
        """Return the base URL that the file sets in the main container's environment, or else ""."""
        if not self.ports or self._declared:
            return ""
        front = self.ports[0]
        for key, raw in self._services[front.container].get("environment", {}).items():
            if not isinstance(raw, str) or None in self._variables.values.values():
                continue
            value = self._variables.reveal_secrets(raw).lower().rstrip("/")
            local = _LOCAL.match(value)
            if local and int(local[1] or 80) == (front.published or front.number):
                return local[0]
            is_base_url = _OWN_URL.search(key) and "API" not in key.upper() and "api." not in value
            if is_base_url and "." in value and ORIGIN_PATTERN.fullmatch(value):
                return value
        return ""

    def get_url(self, port: ContainerPort) -> str:
        """Return the URL of one of the app's HTTP ports."""
        if port == self.ports[0]:
            return self.base_url
        gateway_port = self._compose_context.inputs.gateway_port
        return f"http://{port.published or port.number}.{self._name}.localhost:{gateway_port}"

    def substitute_urls(self, raw: str, key: str = "") -> str:
        """Return `raw` with each placeholder for the app's own address replaced by a URL or host name.

        Coolify's app templates refer to these addresses with `SERVICE_URL_*` and `SERVICE_FQDN_*` variables,
        which stay placeholders until the ports are known. A placeholder becomes a bare host name if it
        follows `://`, `.` or `@`, or if it is an FQDN variable in a setting that seems to expect a host.

        Args:
            key: The name of the setting whose value `raw` is, which helps to choose between a URL and a host
                name.
        """

        def get_url(mark: re.Match[str]) -> str:
            address = ADDRESS_VARIABLE.fullmatch(mark[1])
            assert address is not None, "only addresses are marked"
            container, port = self._declared.get(address[2], ("", 0))
            meant = (container, int(address[3] or port), "http")
            matches = [
                candidate
                for candidate in self.ports
                if (candidate.container, candidate.number, candidate.protocol) == meant
            ]
            url = self.get_url(matches[0]) if matches else self.base_url
            both = any(name.startswith("SERVICE_URL_") for name in self._variables.referenced)
            bare = address[1] == "FQDN" and (_BARE_HOST.search(key) or (both and "URL" not in key.upper()))
            if not bare and not raw[: mark.start()].endswith(("://", ".", "@")):
                return url
            host = url.partition("://")[2]
            return host.partition(":")[0] if re.search("COOKIE|ALLOWED_HOSTS", key) else host

        if self.base_url.startswith("http:"):
            raw = re.sub("(http|ws)s://(?=\0)", r"\1://", raw)
        return ADDRESS_PLACEHOLDER.sub(get_url, raw)

    def substitute_all_urls(self, value: Any, key: str = "") -> Any:
        """Return a copy of a YAML value with the app's real URLs and host names filled into every string.

        They replace the placeholders left for `SERVICE_URL_*` and `SERVICE_FQDN_*` variables. `key` is the
        mapping key under which `value` is stored. See `substitute_urls`.
        """
        if isinstance(value, dict):
            return {name: self.substitute_all_urls(child, name) for name, child in value.items()}
        if isinstance(value, list):
            return [self.substitute_all_urls(child) for child in value]
        return self.substitute_urls(value, key) if value and "\0" in value else value


def _parse_ports(container: str, entry: Any) -> Iterator[ContainerPort]:
    if isinstance(entry, dict):
        inner, outer, kind = (as_text(entry.get(key)) for key in ("target", "published", "protocol"))
        address = as_text(entry.get("host_ip"))
    else:
        numbers, _, kind = as_text(entry).strip().partition("/")
        address, outer, inner = ["", "", *numbers.rsplit(":", 2)][-3:]
    if kind.lower() not in ("", "tcp", "udp"):
        raise ComposeValueError(f"{kind} is neither tcp nor udp")
    outside = _parse_range(outer)
    for at, number in enumerate(_parse_range(inner)):
        port = ContainerPort(
            container, number, "udp" if kind.lower() == "udp" else "tcp", loopback=_is_loopback(address)
        )
        yield msgspec.structs.replace(port, published=outside[at]) if at < len(outside) else port


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address.strip("[]").removeprefix("::ffff:")).is_loopback
    except ValueError:
        return address.lower() == "localhost"


def _parse_range(raw: str) -> range:
    first, _, last = raw.partition("-")
    found = range(max(parse_int(first), 1), parse_int(last or first) + 1)
    if len(found) > PORTS_MAX or found.stop > 65536:
        raise ComposeValueError(f"{raw} is not a valid port, or is a range of more than {PORTS_MAX} ports")
    return found
