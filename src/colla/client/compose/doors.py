"""Determines the ports that a Compose app opens, which of them is the main port, and their URLs.

A Compose file does not say which port is meant for users. The precedence is `x-colla.port`, then ports
declared for a reverse proxy (Coolify's variables, Traefik and Caddy labels, `VIRTUAL_PORT`), then published
ports, then exposed ports. In a tie, the container that depends on the others wins.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from colla.client.compose.reading import Reading, Table, Unfit, number, several, text
from colla.client.compose.variables import ADDRESS, ADDRESS_MARK, DATABASE_IMAGE, Variables
from colla.model.service import ORIGIN_PATTERN, PORTS_MAX, Port

NOT_HTTP: Final = frozenset((
    20, 21, 22, 23, 25, 53, 67, 68, 110, 139, 143, 389, 443, 445, 465, 514, 587, 636, 853, 993, 995, 1025, 1080, 1194, 1433, 1521, 1883, 1935,
    2022, 2181, 2222, 3306, 3389, 3478, 4190, 4222, 5044, 5222, 5269, 5432, 5671, 5672, 5900, 6379, 6432, 6667, 6697, 6881, 7687, 7777,
    8443, 8883, 9042, 9092, 9229, 9300, 9443, 10011, 11211, 22000, 25565, 26257, 27015, 27017, 30033, 33060, 50051, 51413, 64738,
))  # fmt: skip
"""The ports that usually carry another protocol than plain HTTP."""
NEVER_HTTP: Final = (22, 25, 1883, 3306, 5432, 6379, 25565, 27017)
"""The ports that are not treated as HTTP even if the file declares them for a proxy."""
USUAL_HTTP: Final = (80, 3000, 5000, 8000, 8080, 8081)
_FOR_PEOPLE: Final = re.compile(r"front|web(?!s?ocket|hook)|proxy|nginx|caddy|dashboard|ui$", re.IGNORECASE)
_BESIDE: Final = re.compile(
    r"admin|worker|sidekiq|mailhog|mailpit|exporter|minio|flower|mongo-express", re.IGNORECASE
)
_BARE_HOST: Final = re.compile(r"(_DOMAINS?|SERVER_(HOST|NAME|HOSTNAME)|_HOSTS)$", re.IGNORECASE)
_LOCAL: Final = re.compile(r"http://(?:localhost|127\.0\.0\.1)(?::([0-9]+))?(?![\w.:])")
_OWN_URL: Final = re.compile(
    r"(?i)(^|(^|_)(APP|BASE|ROOT|SITE|PUBLIC|EXTERNAL|NEXTAUTH)_?)(URL|ORIGIN)$|^(DOMAIN|WP_HOME)$"
)
SAID, DECLARED, PUBLISHED, EXPOSED = range(4)


class Doors:
    """The ports of a Compose app. `ports` has the main port first, and `base_url` is the URL of that port."""

    def __init__(
        self, reading: Reading, variables: Variables, services: Mapping[str, Table], name: str, own: Table
    ) -> None:
        self._reading, self._variables, self._services, self._name = reading, variables, services, name
        self._declared: dict[str, tuple[str, int]] = {}
        found: list[tuple[int, Port]] = []
        with reading.at("x-colla.port"):
            if said := text(own.get("port")):
                program, _, port = said.partition(":")
                if program not in services:
                    raise Unfit("the value must be SERVICE:PORT, with a service from this file")
                found.append((SAID, Port(program, number(port))))
        for program in sorted(services, key=lambda one: self.rank(one)[0]):
            with reading.at(f"{program}.ports"):
                found += self._of(program, services[program])
        found += self._referred_to()
        self.ports = self._ordered(found)
        self.home = self._home(own)

    def _of(self, program: str, service: Table) -> Iterator[tuple[int, Port]]:
        environment = service.get("environment", {})
        published = [port for entry in several(service.get("ports")) for port in _ports(program, entry)]
        exposed = [port for entry in several(service.get("expose")) for port in _ports(program, entry)]
        declared = [(one, said) for key, said in environment.items() if (one := ADDRESS.fullmatch(key))]
        for one, said in declared:
            if one[3] or not said or str(said).startswith("/") or one[2] not in self._declared:
                numbered = [int(other[3]) for other, _ in declared if other[2] == one[2] and other[3]]
                hinted = 0 if self._declared else self._reading.circumstances.port
                port = int(one[3] or (numbered or [hinted])[0])
                self._declared.setdefault(one[2], (program, port))
                if self._declared[one[2]][0] == program or self._declared[one[2]][1] != port != 0:
                    yield DECLARED, Port(program, port, "tcp" if port in NEVER_HTTP else "http")
        for key, said in (*service.get("labels", {}).items(), *environment.items()):
            for_proxy = re.fullmatch(
                r"traefik\.(http\.services\..*\.)?port|caddy.*reverse_proxy|VIRTUAL_PORT", key
            )
            if for_proxy and (digits := re.search("[0-9]{2,5}", self._variables.clear(text(said)))):
                yield DECLARED, Port(program, int(digits[0]))
        yield from ((PUBLISHED, port) for port in published)
        yield from ((EXPOSED, port) for port in exposed)

    def _referred_to(self) -> Iterator[tuple[int, Port]]:
        """Yield the ports that a Coolify template refers to without declaring them."""
        for program, service in self._services.items():
            for name in ADDRESS_MARK.findall(" ".join(map(str, service.get("environment", {}).values()))):
                one = ADDRESS.fullmatch(name)
                assert one is not None, "only addresses are marked"
                if not self._declared:
                    self._declared[one[2]] = (program, int(one[3] or self._reading.circumstances.port))
                if one[2] in self._declared:
                    owner, port = self._declared[one[2]]
                    yield DECLARED, Port(owner, int(one[3] or port))

    def _ordered(self, found: list[tuple[int, Port]]) -> tuple[Port, ...]:
        def rank(entry: tuple[int, Port]) -> tuple[object, ...]:
            how, port = entry
            beside, for_programs, needed = self.rank(port.program)
            kind = (port.protocol == "udp", how > DECLARED and port.number in NOT_HTTP, how)
            likely = port.number == hint if hint else port.published == 80
            return (
                *kind,
                beside,
                for_programs,
                not likely,
                needed,
                how > DECLARED and port.number not in USUAL_HTTP,
            )

        hint = self._reading.circumstances.port
        if hint and not found:
            found = [(PUBLISHED, Port(min(self._services, key=self.rank), hint, "tcp"))]
        ports: dict[tuple[str, int, bool], Port] = {}
        taken: set[tuple[int, bool]] = set()
        for how, port in sorted(found, key=rank):
            udp = port.protocol == "udp"
            key = (port.program, port.number, udp)
            if key in ports or (how == EXPOSED and (ports or udp or port.number in NOT_HTTP)):
                continue
            web = port.number in USUAL_HTTP if ports else port.number not in NOT_HTTP
            outer = port.published or port.number or 80
            while (outer, udp) in taken:
                outer += 1
            taken.add((outer, udp))
            ports[key] = Port(
                port.program,
                port.number,
                "http" if web and not udp else port.protocol,
                None if outer == port.number else outer,
            )
        if len(ports) > PORTS_MAX:
            self._reading.refuse("ports", f"a service can have at most {PORTS_MAX} ports, but this one has {len(ports)}")
        return tuple(ports.values())

    def rank(self, program: str) -> tuple[bool, ...]:
        """Return a sort key for a container. A lower key means that it is more likely the user-facing one."""
        image = text(self._services[program].get("image")).rpartition("/")[2].partition(":")[0]
        beside = _BESIDE.search(f"{program} {image}") or DATABASE_IMAGE.match(image)
        needed = any(program in one.get("depends_on", ()) for one in self._services.values())
        return bool(beside), not _FOR_PEOPLE.search(program), needed

    def _home(self, own: Table) -> str:
        known = self._reading.circumstances
        with self._reading.at("x-colla.base_url"):
            if said := text(own.get("base_url")).rstrip("/"):
                return said
        if domains := known.said.domains or several(own.get("domains")):
            return f"https://{domains[0]}".lower()
        # Keep the previous base URL, because the app may have stored it in its data.
        before = known.before.home if known.before else None
        return self._written_home() or before or f"http://{self._name}.localhost:{known.gateway_port}"

    def _written_home(self) -> str:
        """Return the base URL that the file sets in the main container's environment, or "" if there
        is none.
        """
        if not self.ports or self._declared:
            return ""
        front = self.ports[0]
        for key, said in self._services[front.program].get("environment", {}).items():
            if not isinstance(said, str) or None in self._variables.values.values():
                continue
            value = self._variables.clear(said).lower().rstrip("/")
            local = _LOCAL.match(value)
            if local and int(local[1] or 80) == (front.published or front.number):
                return local[0]
            own = _OWN_URL.search(key) and "API" not in key.upper() and "api." not in value
            if own and "." in value and ORIGIN_PATTERN.fullmatch(value):
                return value
        return ""

    def address(self, port: Port) -> str:
        """Return the URL of one of the app's HTTP ports."""
        if port == self.ports[0]:
            return self.home
        return f"http://{port.published or port.number}.{self._name}.localhost:{self._reading.circumstances.gateway_port}"

    def told(self, said: str, key: str = "") -> str:
        """Replace the address placeholders in a string with URLs or host names.

        In files that also use `SERVICE_URL`, `SERVICE_FQDN` means a bare host. In other files it can mean
        either, and the surrounding text decides.

        Args:
            key: The name of the variable whose value this is.
        """

        def address(mark: re.Match[str]) -> str:
            one = ADDRESS.fullmatch(mark[1])
            assert one is not None, "only addresses are marked"
            program, port = self._declared.get(one[2], ("", 0))
            meant = (program, int(one[3] or port), "http")
            doors = [door for door in self.ports if (door.program, door.number, door.protocol) == meant]
            whole = self.address(doors[0]) if doors else self.home
            both = any(name.startswith("SERVICE_URL_") for name in self._variables.named)
            bare = one[1] == "FQDN" and (_BARE_HOST.search(key) or (both and "URL" not in key.upper()))
            if not bare and not said[: mark.start()].endswith(("://", ".", "@")):
                return whole
            host = whole.partition("://")[2]
            return host.partition(":")[0] if re.search("COOKIE|ALLOWED_HOSTS", key) else host

        if self.home.startswith("http:"):
            said = re.sub("(http|ws)s://(?=\0)", r"\1://", said)
        return ADDRESS_MARK.sub(address, said)

    def told_all(self, value: Any, key: str = "") -> Any:
        """Apply `substitute_urls` to every string in a nested structure."""
        if isinstance(value, dict):
            return {name: self.told_all(each, name) for name, each in value.items()}
        if isinstance(value, list):
            return [self.told_all(each) for each in value]
        return self.told(value, key) if value and "\0" in value else value


def _ports(program: str, entry: Any) -> Iterator[Port]:
    if isinstance(entry, dict):
        inner, outer, kind = (text(entry.get(key)) for key in ("target", "published", "protocol"))
    else:
        numbers, _, kind = text(entry).strip().partition("/")
        *_, outer, inner = ["", *numbers.split(":")]
    if kind.lower() not in ("", "tcp", "udp"):
        raise Unfit(f"{kind} is neither tcp nor udp")
    outside = _range(outer)
    for at, each in enumerate(_range(inner)):
        port = Port(program, each, "udp" if kind.lower() == "udp" else "tcp")
        yield msgspec.structs.replace(port, published=outside[at]) if at < len(outside) else port


def _range(said: str) -> range:
    first, _, last = said.partition("-")
    found = range(max(number(first), 1), number(last or first) + 1)
    if len(found) > PORTS_MAX or found.stop > 65536:
        raise Unfit(f"{said} is not a valid port, or is a range of more than {PORTS_MAX} ports")
    return found
