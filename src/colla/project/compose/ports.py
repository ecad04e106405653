"""Determines the ports that a Compose app opens, which of them is the main port, and their URLs.

A Compose file does not say which port is meant for users. The precedence is `x-colla.port`, then ports
declared for a reverse proxy (Coolify's variables, Traefik and Caddy labels, `VIRTUAL_PORT`), then published
ports, then exposed ports. In a tie, the container that depends on the others wins.
"""

import ipaddress
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from colla.model.base_url import format_url_placeholder, substitute_base_url
from colla.model.service import ORIGIN_PATTERN, PORTS_MAX, ContainerPort
from colla.project.compose.context import (
    ComposeContext,
    ComposeValueError,
    YamlMapping,
    as_list,
    as_text,
    parse_int,
)
from colla.project.compose.extension import ComposeExtension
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
_LAUNCH_KEYS: Final = ("environment", "command", "entrypoint", "healthcheck", "content")
"""The keys whose values get the base URL at each launch. The others, such as build arguments, need it now."""
_ADDRESS_WITH_SCHEME: Final = re.compile(r"(https://|wss://)?" + ADDRESS_PLACEHOLDER.pattern)
EXPLICIT, DECLARED, PUBLISHED, EXPOSED = range(4)


class ComposePorts:
    """Finds the ports of a Compose app, and guesses its main port, to which requests for the service go.

    Attributes:
        ports: All ports, with the main port first.
        configured_url: The base URL that the file or its variables fix, if any.
        default_url: The base URL while the app has no other name.
    """

    def __init__(
        self,
        compose_context: ComposeContext,
        variables: ComposeVariables,
        services: Mapping[str, YamlMapping],
        name: str,
        extension: ComposeExtension,
    ) -> None:
        self._compose_context = compose_context
        self._variables = variables
        self._services = services
        self._name = name
        self._declared: dict[str, tuple[str, int]] = {}
        found: list[tuple[int, ContainerPort]] = []
        with compose_context.collect_errors("x-colla.port"):
            if raw := extension["port"]:
                container, _, port = raw.partition(":")
                if container not in services:
                    raise ComposeValueError("the value must be SERVICE:PORT, with a service from this file")
                found.append((EXPLICIT, ContainerPort(container, parse_int(port))))
        for container in sorted(services, key=lambda name: self.rank(name)[0]):
            with compose_context.collect_errors(f"{container}.ports"):
                found += self._find_service_ports(container, services[container])
        found += self._find_referenced_ports()
        self.ports = self._order_ports(found)
        self.configured_url = self._find_configured_url(extension)
        self.default_url = self._choose_default_url()
        self._build_url = self._choose_build_url(extension)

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

    def _list_main_variables(self) -> Iterator[tuple[str, str]]:
        """Yield the name and the normalized value of each variable that may set the app's URL."""
        if not self.ports or self._declared or None in self._variables.values.values():
            return
        for key, raw in self._services[self.ports[0].container].get("environment", {}).items():
            if isinstance(raw, str):
                yield key, self._variables.reveal_secrets(raw).lower().rstrip("/")

    def _find_local_url(self, value: str) -> str:
        """Return the main port's URL under Compose, as `http://localhost:8080`, if `value` starts with it."""
        front = self.ports[0]
        local = _LOCAL.match(value)
        return local[0] if local and int(local[1] or 80) == (front.published or front.number) else ""

    def _find_configured_url(self, extension: ComposeExtension) -> str | None:
        if url := extension["base_url"]:
            return str(url)
        for key, value in self._list_main_variables():
            is_origin = "." in value and "api." not in value and ORIGIN_PATTERN.fullmatch(value)
            if _names_own_url(key) and is_origin and not self._find_local_url(value):
                return value
        previous = self._compose_context.inputs.previous
        # The URL may be in a secret that this node cannot decrypt.
        return previous.base_url if previous and None in self._variables.values.values() else None

    def _choose_default_url(self) -> str:
        known = self._compose_context.inputs
        for _, value in self._list_main_variables():
            if local := self._find_local_url(value):
                return local
        # Keep the previous URL, because the app may have stored it in its data.
        if known.previous and known.previous.default_url and known.keeps_estimate("default_url"):
            return known.previous.default_url
        return f"http://{self._name}.localhost:{known.gateway_port}"

    def _choose_build_url(self, extension: ComposeExtension) -> str:
        """Return the base URL as far as the deploy's own settings decide it."""
        known = self._compose_context.inputs
        is_kept = "domains" in known.previous_origins.flags and "domains" not in known.options.unset
        kept = known.previous.domains if known.previous and is_kept else ()
        domains = known.options.domains or kept or extension["domains"]
        return self.configured_url or (f"https://{domains[0]}".lower() if domains else self.default_url)

    def mark_local_urls(self) -> None:
        """Let the variables follow the base URL that name the app as Compose would publish it."""
        for key, value in list(self._list_main_variables()):
            front = self.ports[0]
            local = self._find_local_url(value)
            # At the port on which the program listens, it may be calling itself.
            if local and (_names_own_url(key) or front.published):
                environment = self._services[front.container]["environment"]
                text = environment[key]
                if value == local:  # Any longer value stays in its secret.
                    text = self._variables.reveal_secrets(text)
                environment[key] = text.replace(local, format_url_placeholder("url"), 1)

    def get_url(self, port: ContainerPort) -> str:
        """Return the URL of one of the app's further HTTP ports."""
        gateway_port = self._compose_context.inputs.gateway_port
        return f"http://{port.published or port.number}.{self._name}.localhost:{gateway_port}"

    def substitute_urls(self, raw: str, key: str = "") -> str:
        """Return `raw` with each placeholder for the app's own address replaced by a URL or host name.

        Coolify's app templates refer to these addresses with `SERVICE_URL_*` and `SERVICE_FQDN_*` variables,
        which stay placeholders until the ports are known. A placeholder becomes a bare host name if it
        follows `://`, `.` or `@`, or if it is an FQDN variable in a setting that seems to expect a host. The
        main port's address becomes a placeholder for the base URL.

        Args:
            key: The name of the setting whose value `raw` is, which helps to choose between a URL and a host
                name.
        """

        def get_url(mark: re.Match[str]) -> str:
            address = ADDRESS_VARIABLE.fullmatch(mark[2])
            assert address is not None, "only addresses are marked"
            container, port = self._declared.get(address[2], ("", 0))
            meant = (container, int(address[3] or port), "http")
            matches = [
                candidate
                for candidate in self.ports
                if (candidate.container, candidate.number, candidate.protocol) == meant
            ]
            both = any(name.startswith("SERVICE_URL_") for name in self._variables.referenced)
            bare = address[1] == "FQDN" and (_BARE_HOST.search(key) or (both and "URL" not in key.upper()))
            text = format_url_placeholder("hostname" if re.search("COOKIE|ALLOWED_HOSTS", key) else "host")
            if mark[1]:
                scheme = format_url_placeholder("scheme" if mark[1] == "https://" else "websocket_scheme")
                text = f"{scheme}://{text}"
            elif not bare and not raw[: mark.start()].endswith(("://", ".", "@")):
                text = format_url_placeholder("url")
            if matches and matches[0] != self.ports[0]:
                return substitute_base_url(text, self.get_url(matches[0]))
            return text

        return _ADDRESS_WITH_SCHEME.sub(get_url, raw)

    def substitute_all_urls(self, value: Any, path: tuple[str, ...] = ()) -> Any:
        """Return a copy of a YAML value with `substitute_urls` applied to every string.

        `path` holds the mapping keys that lead from the document to `value`, with "" for a list.
        """
        if isinstance(value, dict):
            return {name: self.substitute_all_urls(child, (*path, name)) for name, child in value.items()}
        if isinstance(value, list):
            return [self.substitute_all_urls(child, (*path, "")) for child in value]
        if not value or "\0" not in value:
            return value
        text = self.substitute_urls(value, path[-1])
        is_for_launch = any(key in _LAUNCH_KEYS for key in path[2:])
        return text if is_for_launch else substitute_base_url(text, self._build_url)


def _names_own_url(key: str) -> bool:
    return _OWN_URL.search(key) is not None and "API" not in key.upper()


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
