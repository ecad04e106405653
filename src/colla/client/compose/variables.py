"""Resolves the variables of a Compose file, and decides which values become secrets.

The precedence is: values given for this deployment, the `.env` file, secrets stored by earlier deployments,
generated values, and the file's defaults. The shell's environment is never read.

Invariants:
- A value that is not in the Compose file itself is stored as a secret. The specification, which every member
  can read, holds only a placeholder. The exceptions are keys that are not passed to a program
  (`reveal_secrets`), and harmless values if there are too many secrets (`minimize_secrets`).
- A deployment changes a stored password only if the user gives it explicitly, because a database reads its
  password only when it is created.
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
"""The most characters that all variables of one file may expand to. Variables can nest exponentially."""
TOKEN_LASTS_S: Final = 100 * 365 * 24 * 3600
ADDRESS: Final = re.compile(r"SERVICE_(FQDN|URL)_(\w+?)(?:_([0-9]{2,5}))?")
ADDRESS_MARK: Final = re.compile("\0(\\w+)\0")
"""Matches the placeholder that stands for a URL until the app's ports are known."""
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
"""The values of shell variables that commonly start volume paths."""


def looks_private(name: str, value: str = "") -> bool:
    """Return whether a variable seems to hold a password, a key, or a URL with credentials."""
    if value.lower() in ("true", "false", "yes", "no", "0", "1"):
        return False
    return bool(_PRIVATE.search(name) or GENERATED.fullmatch(name) or re.search(r"://[^/@]*:[^/@]+@", value))


def secret_name(name: str) -> str:
    """Return a valid secret name for a variable. An invalid name is sanitized and gets a hash as a suffix."""
    if is_secret_name(name):
        return name
    return f"_{re.sub('[^A-Za-z0-9]', '_', name)[:38]}_{hashlib.sha256(name.encode()).hexdigest()[:8]}"


class Variables:
    """The variables of one Compose project.

    Attributes:
        values: All secrets found so far. A value is None if the group stores it and this node cannot decrypt
            it.
        prompts: The variables that the user can or must set.
    """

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
        """Collect defaults, internal passwords and the dialect from all services, before any
        interpolation.
        """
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
            # In Coolify, all services share one table of variables, which holds every service's defaults and
            # environment.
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
        """Return the plaintext values of an env file. With `raw`, quotes and variables are not interpreted.

        Raises:
            ComposeValueError: The file cannot be read or has an invalid variable.
        """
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
        """Return the text with each variable replaced by its value or by its secret placeholder.

        Raises:
            ComposeValueError: A variable reference is malformed, or the expansion is too large.
        """
        return self._settled(said, self.value, 0)

    def _settled(self, said: str, value_of: Callable[[str], str | None], depth: int) -> str:
        pieces, at = [], 0
        while use := _USE.search(said, at):
            end = _closing(said, use.end()) if use[3] else use.end()
            if use[5] or (use[3] and end == len(said)):
                raise Unfit(
                    f"{said[use.start() :][:30]!r} is not a valid variable reference (write $$ for a literal dollar sign)"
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
            raise Unfit("its variables expand to too much text")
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
        # In Coolify's files, the text after `?` is a suggested value instead of an error message.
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
        """Record that the user can set the variable `name`, or must set it if `required`.

        Args:
            default: The file's default. "" means that there is none, and None that the file allows an empty
                value.
        """
        if required or name not in self.questions:
            lacking = default == ""
            self.questions[name] = Question(
                name, required, lacking, default or "", about, looks_private(name)
            )

    def value(self, name: str) -> str | None:
        """Return the value or placeholder to substitute for a variable, or None if it is unset."""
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
        """Register a variable's value as a secret, and return the text to substitute for it.

        An explicit value takes precedence over `file_value`, and so does a stored password.

        Returns:
            The secret's placeholder, the plain value if it does not become a secret, or None if there is no
            value.
        """
        key = secret_name(name)
        if key in self.values:
            return secret_mark(key)
        value = self._given.get(name, written)
        private = private or name in self._reading.circumstances.secret or looks_private(name, value or "")
        # A certificate's key must be renewed together with the certificate.
        stays = value is None or (private and not value.startswith("-----BEGIN"))
        if name not in self._given and key in self._held and stays:
            if value and self._held[key] not in (None, value):
                text = f"{key} keeps its original value, because a database may have been created with it. Use `colla secret set` to change it."
                self._reading.warnings[text] = None
            value = self._held[key]
        elif not value or "\0" in value or (self._sparing and not private):
            return value
        self.values[key] = value
        return secret_mark(key)

    def give(self, name: str, value: str | None) -> str | None:
        """Register an explicitly given value as a secret and return its placeholder.

        None reuses the stored value.
        """
        self._given = self._given | ({} if value is None else {name: value})
        return self.kept(name, None, private=True)

    def generate(self, name: str) -> str:
        """Generate a random secret for the variable `name`, and return its placeholder."""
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
        """Return the text with its secret placeholders replaced by their plaintext values.

        Raises:
            ComposeValueError: This node cannot decrypt one of the secrets.
        """

        def value(mark: re.Match[str]) -> str:
            found = self.values.get(mark[1], mark[0])
            if found is None:
                raise Unfit(f"this node cannot decrypt {mark[1]}; set it again with --env {mark[1]}=…")
            return self._spend(found)

        return SECRET_MARK.sub(value, said)

    def for_splitting(self, line: str) -> str:
        """Inline the harmless values that contain spaces, so that the command line splits into the right
        words.
        """

        def words(mark: re.Match[str]) -> str:
            value = self.values.get(mark[1]) or ""
            return value if " " in value and not looks_private(f"{mark[1]} {value}", value) else mark[0]

        return SECRET_MARK.sub(words, line)


def _closing(said: str, at: int) -> int:
    """Return the index of the brace that closes the one open at `at`, or the text's length if there
    is none.
    """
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
    # Use one character of each class, as some programs require, and none that is special in a URL or a shell.
    sorts = [
        string.ascii_lowercase,
        string.ascii_uppercase,
        string.digits,
        *(["-_."] if "SYMBOLS" in kind else []),
    ]
    return "".join(map(secrets.choice, sorts + ["".join(sorts)] * (length - len(sorts))))


def _signed_token(role: str, key: str) -> str:
    """Return a Supabase JSON Web Token (RFC 7519) for `role`, signed with HS256."""

    def part(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    now_s = int(time.time())
    claims = {"iss": "supabase", "iat": now_s, "exp": now_s + TOKEN_LASTS_S, "role": role}
    signed = b".".join(part(json.dumps(one).encode()) for one in ({"typ": "JWT", "alg": "HS256"}, claims))
    return (signed + b"." + part(hmac.digest(key.encode(), signed, "sha256"))).decode()
