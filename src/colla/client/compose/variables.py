"""The variables of a Compose file: where their values come from, and how they stand in what is deployed.

In this order: what the person gives now; the `.env`; what the group holds from earlier deploys; what is generated; the file's default.
Nothing comes from the shell. Invariants:

- What does not stand in the file itself is kept as a secret of the service, and only its mark stands in the specification, which every
  member reads. The exceptions: places that are no words for a program (`clear`), and harmless values where there are too many (`sparing`).
- A password that the group holds is changed by no deploy unless it is given expressly: a database reads its own only when it is made.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import re
import secrets
import string
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from colla.client.compose.reading import Reading, Table, Unfit, pairs
from colla.client.dotenv import parse_dotenv
from colla.client.types import Question
from colla.model.service import SECRET_MARK, is_secret_name, secret_mark

NESTED_MAX: Final = 16
WRITTEN_CHARACTERS_MAX: Final = 8 << 20
"""By all variables of one file together: one may be made of many others."""
TOKEN_LASTS_S: Final = 100 * 365 * 24 * 3600
ADDRESS: Final = re.compile(r"SERVICE_(FQDN|URL)_(\w+?)(?:_([0-9]{2,5}))?")
ADDRESS_MARK: Final = re.compile("\0(\\w+)\0")
"""Stands for an address until the doors are known."""
GENERATED: Final = re.compile(
    r"SERVICE_(PASSWORD(?:WITHSYMBOLS)?|(?:LOWERCASE)?USER|(?:REAL)?BASE64|HEX|SUPABASEANON|SUPABASESERVICE)"
    r"(?:_(16|32|64|128))?_\w+"
)
DATABASE_IMAGE: Final = re.compile(
    r"postg|pgvec|timescale|mysql|maria|mongo|redis|valkey|keydb|memcache|rabbit"
)
_PRIVATE: Final = re.compile(
    r"(?i)PASS|PWD?$|SECRET|KEYS?(?![A-Z])|TOKEN|SALT|CREDENTIAL|PRIVATE|DSN|WEBHOOK"
)
_PASSWORD: Final = re.compile(
    r"(?i)(?!.*(MAIL|SMTP|IMAP|LDAP|PROXY|EMPTY|RANDOM)).*(PASS|PASSWORD|PASSWD|PWD?)"
)
_OWN_KEY: Final = re.compile(
    r"((APP|DJANGO|FLASK)_)?SECRET_KEY(_BASE)?|\w*(JWT|SESSION|COOKIE|NEXTAUTH)_SECRET"
)
_USE: Final = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{([A-Za-z_]\w*)(:?[-?+]|(?=\}))|(\{))", re.ASCII)
_OF_THE_SHELL: Final = {"PWD": ".", "HOME": "~"}
"""As they begin the paths of volumes."""


def looks_private(name: str, value: str = "") -> bool:
    """Whether a variable is a password or key, or an address with one inside."""
    if value.lower() in ("true", "false", "yes", "no", "0", "1"):
        return False
    return bool(_PRIVATE.search(name) or GENERATED.fullmatch(name) or re.search(r"://[^/@]*:[^/@]+@", value))


def secret_name(name: str) -> str:
    """Under which name a variable is kept."""
    if is_secret_name(name):
        return name
    return f"_{re.sub('[^A-Za-z0-9]', '_', name)[:38]}_{hashlib.sha256(name.encode()).hexdigest()[:8]}"


class Variables:
    """Of one reading. `values` has all secrets that were met, None where the group holds what this computer cannot read."""

    def __init__(self, reading: Reading, *, sparing: bool) -> None:
        self._reading = reading
        self._given, self._held = reading.circumstances.said.env, reading.circumstances.held
        self._sparing = sparing
        self._left = WRITTEN_CHARACTERS_MAX
        self._defaults: dict[str, str] = {}
        self._own_passwords: set[str] = set()
        self._open: list[str] = []
        self.coolify = reading.circumstances.template
        self.dotenv: dict[str, str] = {}
        self.values: dict[str, str | None] = {}
        self.generated: list[str] = []
        self.questions: dict[str, Question] = {}
        self.named: set[str] = set()

    def survey(self, services: Mapping[str, Table]) -> None:
        """Learn what only the whole of a file tells, before any of it is settled."""
        users: dict[str, set[str]] = {}
        defaults: dict[str, str] = {}
        assigned: dict[str, str] = {}
        for name, service in services.items():
            environment = pairs(service.get("environment"))
            assigned = {key: said for key, said in environment.items() if isinstance(said, str)} | assigned
            lines = [f"${key}" if said is None else str(said) for key, said in environment.items()]
            for line in (*lines, str(service.get("command"))):
                for use in _USE.finditer(line):
                    users.setdefault(use[2] or use[3] or "", set()).add(name)
                    if use[4] in ("-", ":-"):
                        defaults.setdefault(use[3], line[use.end() : _closing(line, use.end())])
        self.coolify |= any(ADDRESS.fullmatch(one) or GENERATED.fullmatch(one) for one in users)
        if self.coolify:
            # There all services share one table of variables, into which each writes its defaults and its environment.
            self._defaults = {
                name: said
                for name, said in (assigned | defaults).items()
                if not re.search(rf"\$\{{?{re.escape(name)}\b", said)
            }
        for name, using in users.items():
            inside = len(using) > 1 or any(
                DATABASE_IMAGE.search(str(services[one].get("image"))) for one in using
            )
            if name not in defaults and (_OWN_KEY.fullmatch(name) or (inside and _PASSWORD.fullmatch(name))):
                self._own_passwords.add(name)

    def read_env(self, path: Path, *, raw: bool = False) -> dict[str, str]:
        """The values of a file with lines `NAME=VALUE`, in clear. Raises `Unfit`."""
        self._reading.private.add(path)
        content = self._reading.text_of(path).replace("\r\n", "\n")
        if raw:
            return dict(re.findall(r"^([^#=\s]+)=(.*)", content, re.MULTILINE))
        found: dict[str, str] = {}

        def earlier(name: str) -> str | None:
            return found.get(name) if name in found and name not in self._given else self.value(name)

        for name, value, interpolate in parse_dotenv(content):
            found[name] = self.clear(self._settled(value, earlier, 0)) if interpolate else value
        return found

    def settled(self, said: str) -> str:
        """The text with values, or their marks, for its variables. Raises `Unfit`."""
        return self._settled(said, self.value, 0)

    def _settled(self, said: str, value_of: Callable[[str], str | None], depth: int) -> str:
        pieces, at = [], 0
        while use := _USE.search(said, at):
            end = _closing(said, use.end()) if use[3] else use.end()
            if use[5] or (use[3] and end == len(said)):
                raise Unfit(
                    f"{said[use.start() :][:30]!r} is no variable (a dollar sign itself is written $$)"
                )
            rest = said[use.end() : end]
            value = use[1] or self._one(use[2] or use[3], use[4] or "", rest, value_of, depth + 1)
            self._spend(value)
            pieces += [said[at : use.start()], value]
            at = end + bool(use[3])
        return "".join(pieces) + said[at:]

    def _spend(self, value: str) -> str:
        self._left -= len(value) + 64
        if self._left < 0:
            raise Unfit("its variables hold too much")
        return value

    def _one(self, name: str, how: str, rest: str, value_of: Callable[[str], str | None], depth: int) -> str:
        if depth > NESTED_MAX:
            raise Unfit("its variables are nested too deeply")
        value = value_of(name)
        if how.startswith(":"):
            value = value or None
        if how.endswith("+"):
            return "" if value is None else self._settled(rest, value_of, depth)
        if value is not None:
            return value
        # In Coolify's files what follows `?` is a proposal, not a complaint.
        if how.endswith("-") or (how and rest and self.coolify):
            default = self._settled(rest, value_of, depth)
            self.ask(
                name,
                default="(set by colla)"
                if "\0" in default or SECRET_MARK.search(default)
                else default or None,
            )
            return default
        if not how and name in self._defaults and name not in self._open:
            self._open.append(name)
            try:
                return self._settled(self._defaults[name], value_of, depth)
            finally:
                self._open.pop()
        self.ask(name, required=bool(how), about=rest)
        return ""

    def ask(self, name: str, *, required: bool = False, about: str = "", default: str | None = "") -> None:
        """Remember that a person could choose this. A `default` of None: the file itself says that it may stay empty."""
        if required or name not in self.questions:
            lacking = default == ""
            self.questions[name] = Question(
                name, required, lacking, default or "", about, looks_private(name)
            )

    def value(self, name: str) -> str | None:
        """What stands for a variable; None if it has no value."""
        self.named.add(name)
        found = self.kept(name, self.dotenv.get(name))
        if found:
            return found
        if ADDRESS.fullmatch(name):
            return f"\0{name}\0"
        if GENERATED.fullmatch(name) or (name in self._own_passwords and name not in self._defaults):
            return self.generate(name)
        return _OF_THE_SHELL.get(name) if found is None else found

    def kept(self, name: str, written: str | None, *, private: bool = False) -> str | None:
        """What stands for a value that is `written` beside the file, or given, or held under this name."""
        key = secret_name(name)
        if key in self.values:
            return secret_mark(key)
        value = self._given.get(name, written)
        private = private or name in self._reading.circumstances.secret or looks_private(name, value or "")
        # The key of a certificate is renewed with that.
        stays = value is None or (private and not value.startswith("-----BEGIN"))
        if name not in self._given and key in self._held and stays:
            if value and self._held[key] not in (None, value):
                text = f"{key} stays as it was first set, since a database may have read it: `colla secret set` changes it."
                self._reading.warnings[text] = None
            value = self._held[key]
        elif not value or "\0" in value or (self._sparing and not private):
            return value
        self.values[key] = value
        return secret_mark(key)

    def give(self, name: str, value: str | None) -> str | None:
        """What stands for a value that is given expressly; with None, for the one that was before."""
        self._given = self._given | ({} if value is None else {name: value})
        return self.kept(name, None, private=True)

    def generate(self, name: str) -> str:
        """Make up a value; returns its mark."""
        found = GENERATED.fullmatch(name)
        kind, length = (
            (found[1], int(found[2] or 32))
            if found
            else ("PASSWORD", 32 if _PASSWORD.fullmatch(name) else 64)
        )
        if kind.startswith("SUPABASE"):
            role = "anon" if kind.endswith("ANON") else "service_role"
            value = _signed_token(role, self.clear(self.settled("$SERVICE_PASSWORD_JWT")))
        else:
            value = _random(kind, length)
        self.values[secret_name(name)] = value
        self.generated.append(secret_name(name))
        return secret_mark(secret_name(name))

    def clear(self, said: str) -> str:
        """With values for the marks. Raises `Unfit`."""

        def value(mark: re.Match[str]) -> str:
            found = self.values.get(mark[1], mark[0])
            if found is None:
                raise Unfit(f"this computer cannot read {mark[1]}: give it again, with --env {mark[1]}=…")
            return self._spend(found)

        return SECRET_MARK.sub(value, said)

    def for_splitting(self, line: str) -> str:
        """A command in which a variable that stands for several words shows them."""

        def words(mark: re.Match[str]) -> str:
            value = self.values.get(mark[1]) or ""
            return value if " " in value and not looks_private(f"{mark[1]} {value}", value) else mark[0]

        return SECRET_MARK.sub(words, line)


def _closing(said: str, at: int) -> int:
    """Where the brace closes that is open at `at`; the end if nowhere."""
    depth = 1
    for place in range(at, len(said)):
        depth += {"{": 1, "}": -1}.get(said[place], 0)
        if not depth:
            return place
    return len(said)


def _random(kind: str, length: int) -> str:
    if kind == "HEX":
        return secrets.token_hex(length // 2)
    if kind == "REALBASE64":
        return base64.b64encode(secrets.token_bytes(length)).decode()
    if kind.endswith("USER"):
        return "".join(secrets.choice(string.ascii_lowercase) for _ in range(16))
    # One of each sort, as some programs demand; none that means anything in an address or to a shell.
    sorts = [
        string.ascii_lowercase,
        string.ascii_uppercase,
        string.digits,
        *(["-_."] if "SYMBOLS" in kind else []),
    ]
    return "".join(map(secrets.choice, sorts + ["".join(sorts)] * (length - len(sorts))))


def _signed_token(role: str, key: str) -> str:
    """Of RFC 7519."""

    def part(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    now_s = int(time.time())
    claims = {"iss": "supabase", "iat": now_s, "exp": now_s + TOKEN_LASTS_S, "role": role}
    signed = b".".join(part(json.dumps(one).encode()) for one in ({"typ": "JWT", "alg": "HS256"}, claims))
    return (signed + b"." + part(hmac.digest(key.encode(), signed, "sha256"))).decode()
