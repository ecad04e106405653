"""Resolves the variables of a Compose file, and decides which values become secrets.

The precedence is: values given by a flag or a command, the `.env` file, secrets stored by earlier
deployments, generated values, and the file's defaults. The shell's environment is never read.

Invariants:
- A value that is not in the Compose file itself is stored as a secret. The specification, which more nodes
  can read, holds only a placeholder. The exceptions are keys that are not passed to a program
  (`reveal_secrets`), and harmless values if there are too many secrets (`minimize_secrets`).
- A deployment changes a stored password only if the user gives it explicitly, because a database reads its
  password only when it is created.
"""

import base64
import hmac
import json
import os
import re
import secrets
import string
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from colla.api.dashboard import AppVariable
from colla.model.errors import CollaError
from colla.model.service import SECRET_PLACEHOLDER, secret_placeholder
from colla.model.service_settings import ENV_PREFIX
from colla.project.compose.context import ComposeContext, ComposeValueError, YamlMapping, as_pairs
from colla.project.compose.secret_names import SecretClaim, SecretNames, to_secret_name
from colla.project.dotenv import DotenvEntry, parse_dotenv

NESTED_MAX: Final = 16
BRACES_MAX: Final = 32
"""How deeply braces may nest in a variable. Each level scans the text inside it again."""
EXPANDED_CHARACTERS_MAX: Final = 8 << 20
"""The most characters that all variables of one file may expand to. Variables can nest exponentially."""
TOKEN_TTL_S: Final = 100 * 365 * 24 * 3600
ADDRESS_VARIABLE: Final = re.compile(r"SERVICE_(FQDN|URL)_(\w+?)(?:_([0-9]{2,5}))?")
ADDRESS_PLACEHOLDER: Final = re.compile("\0(\\w+)\0")
"""Matches the placeholder that stands for a URL until the app's ports are known."""
GENERATED_VARIABLE: Final = re.compile(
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
_APP_SECRET_KEY: Final = re.compile(
    r"((APP|DJANGO|FLASK)_)?SECRET_KEY(_BASE)?|\w*(JWT|SESSION|COOKIE|NEXTAUTH)_SECRET"
)
_REFERENCE: Final = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{([A-Za-z_]\w*)(:?[-?+]|(?=\}))|(\{))", re.ASCII)
_SHELL_DEFAULTS: Final = {"PWD": ".", "HOME": "~"}
"""The values of shell variables that commonly start volume paths."""
_NO_CLAIM: Final = SecretClaim("", None)


def looks_private(name: str, value: str = "") -> bool:
    """Return whether a variable seems to hold a password, a key, or a URL with credentials."""
    if value.lower() in ("true", "false", "yes", "no", "0", "1"):
        return False
    return bool(
        _PRIVATE.search(name) or GENERATED_VARIABLE.fullmatch(name) or re.search(r"://[^/@:]*:[^/@]+@", value)
    )


class ComposeVariables:
    """Resolves the `$NAME` variables of one Compose project, and decides which values become secrets.

    Every node that may run a service can read its variables, so a value from outside the file is normally
    stored as an encrypted secret, and the specification gets only a placeholder for it.

    Attributes:
        values: The secrets found so far, by name. A value is None if the group stores it and this node cannot
            decrypt it.
        prompts: The variables that the user can or must set.
        dotenv: The values from the `.env` files of the project that is being loaded, which may be included.
        built_in: The values that Compose or a shell would provide.
    """

    def __init__(
        self, compose_context: ComposeContext, owners: Mapping[str, SecretClaim], *, minimize_secrets: bool
    ) -> None:
        self._compose_context = compose_context
        self._explicit = compose_context.inputs.options.env
        self._stored = compose_context.inputs.stored_secrets
        self._minimize_secrets = minimize_secrets
        self._characters_left = EXPANDED_CHARACTERS_MAX
        self._defaults: dict[str, str] = {}
        self._first_defaults: dict[str, str] = {}
        self._internal_passwords: set[str] = set()
        self._expanding: list[str] = []
        self.coolify = compose_context.inputs.from_catalog
        self._private: set[str] = set()
        self._parts: dict[str, list[str]] = {}
        self.names = SecretNames(self._stored, owners)
        self.dotenv: dict[str, SecretClaim] = {}
        self.built_in = dict(_SHELL_DEFAULTS)
        self.values: dict[str, str | None] = {}
        self.generated: list[str] = []
        self.prompts: dict[str, AppVariable] = {}
        self.referenced: set[str] = set()

    def scan_services(self, services: Mapping[str, YamlMapping]) -> None:
        """Look at all services of a Compose file before interpolation, to decide how to fill unset variables.

        This notes which variables are passwords that only the app itself uses, so that `resolve` can generate
        them. It also detects Coolify's template dialect, in which a variable's first default applies to all
        services.

        Raises:
            ComposeValueError: An `environment` is malformed, or its variables are nested too deeply.
        """
        users: dict[str, set[str]] = {}
        defaults: dict[str, str] = {}
        assigned: dict[str, str] = {}
        for name, service in services.items():
            with self._compose_context.locate_errors(f"{name}.environment"):
                environment = as_pairs(service.get("environment"))
            assigned = {
                key: raw_text for key, raw_text in environment.items() if isinstance(raw_text, str)
            } | assigned
            lines = [
                f"${key}" if raw_text is None else str(raw_text) for key, raw_text in environment.items()
            ]
            command = str(service.get("command"))
            for line in (*lines, command):
                for use in _REFERENCE.finditer(line):
                    users.setdefault(use[2] or use[3] or "", set()).add(name)
                    if use[4] in ("-", ":-"):
                        default = line[use.end() : _find_closing_brace(line, use.end())]
                        defaults.setdefault(use[3], default)
                        if line != command:  # Coolify stores only the defaults under `environment`.
                            self._first_defaults.setdefault(use[3], default)
        self.coolify |= any(
            ADDRESS_VARIABLE.fullmatch(variable) or GENERATED_VARIABLE.fullmatch(variable)
            for variable in users
        )
        if self.coolify:
            # In Coolify, all services share one table of variables, which holds every service's defaults and
            # environment.
            self._defaults = {
                name: raw_text
                for name, raw_text in (assigned | defaults).items()
                if not re.search(rf"\$\{{?{re.escape(name)}\b", raw_text)
            }
        for name, using in users.items():
            inside = len(using) > 1 or any(
                DATABASE_IMAGE.search(str(services[container].get("image"))) for container in using
            )
            if name not in defaults and (
                _APP_SECRET_KEY.fullmatch(name) or (inside and _PASSWORD.fullmatch(name))
            ):
                self._internal_passwords.add(name)

    def generate_if_unset(self, name: str) -> None:
        """Make `resolve` generate a password for the variable `name` if it has no value."""
        self._internal_passwords.add(name)

    def read_env(
        self, path: Path, own: Mapping[str, str], earlier: Mapping[str, str | None], *, raw: bool = False
    ) -> dict[str, SecretClaim]:
        """Return the plaintext values of an env file. With `raw`, quotes and variables are not interpreted.

        As in Compose, a variable in a value is that of the project, else of the container's `own`
        environment, else of an earlier line, else of the `earlier` files.

        Raises:
            ComposeValueError: The file cannot be read or has an invalid variable.
            CollaError: `bad_compose` if a line is malformed.
        """
        self._compose_context.secret_files.add(path)
        content = self._compose_context.read_text(path)
        shown = Path(os.path.relpath(path, self._compose_context.root)).as_posix()
        found: dict[str, SecretClaim] = {}

        def look_up(name: str) -> str | None:
            inherited = self.dotenv.get(name)
            if self._is_given(name):
                return self.resolve(name)
            if inherited:
                return inherited.value if inherited.origin == f"{shown}:{name}" else self.resolve(name)
            if name in own:
                return own[name]
            if name in found:
                return found[name].value
            if name in earlier:
                return earlier[name]
            # What an earlier deploy has stored for a later line must not flow back into the file.
            return None if name in assigned else self.resolve(name)

        try:
            entries = _parse_raw_env(content) if raw else parse_dotenv(content, shown)
        except CollaError as error:
            raise CollaError("bad_compose", error.message, error.hint) from None
        assigned = {entry.name for entry in entries if entry.value is not None}
        for name, text, interpolate, line in entries:
            try:
                if text is None:
                    text = look_up(name)
                elif interpolate:
                    text = self._interpolate(text, look_up, 0)
                if text is not None:
                    found[name] = SecretClaim(f"{shown}:{name}", self.reveal_secrets(text))
            except ComposeValueError as why:
                raise ComposeValueError(f"line {line} of {shown}: {why}") from None
        return found

    def read_setting(self, name: str) -> str:
        """Return one of Compose's own variables from a flag or `.env`, and never from an earlier `.env`.

        Raises:
            ComposeValueError: This node cannot decrypt the value of an earlier flag.
        """
        if self._is_given(name):
            return self.reveal_secrets(self.resolve(name) or "")
        return self.dotenv.get(name, _NO_CLAIM).value or ""

    def _is_given(self, name: str) -> bool:
        return (
            name in self._explicit or ENV_PREFIX + name in self._compose_context.inputs.previous_origins.flags
        )

    def interpolate(self, raw_text: str) -> str:
        """Expand `$NAME`, `${NAME:-default}` and similar references in a text from a Compose file.

        A variable whose value is stored as a secret expands to a placeholder instead of its value. Unset
        variables are added to `prompts`, and unset passwords may be generated.

        Raises:
            ComposeValueError: A variable reference is malformed, or the expansion is too large.
        """
        return self._interpolate(raw_text, self.resolve, 0)

    def _interpolate(self, raw_text: str, value_of: Callable[[str], str | None], depth: int) -> str:
        chunks = []
        at = 0
        while use := _REFERENCE.search(raw_text, at):
            end = _find_closing_brace(raw_text, use.end()) if use[3] else use.end()
            if use[5] or (use[3] and end == len(raw_text)):
                raise ComposeValueError(
                    "it has a `${` that starts no valid variable reference (write $$ for a dollar sign)"
                )
            rest = raw_text[use.end() : end]
            value = use[1] or self._expand_variable(use[2] or use[3], use[4] or "", rest, value_of, depth + 1)
            self._spend(value)
            chunks += [raw_text[at : use.start()], value]
            at = end + bool(use[3])
        return "".join(chunks) + raw_text[at:]

    def _spend(self, value: str) -> str:
        self._characters_left -= len(value) + 64
        if self._characters_left < 0:
            raise ComposeValueError("its variables expand to too much text")
        return value

    def _expand_variable(
        self, name: str, operator: str, rest: str, value_of: Callable[[str], str | None], depth: int
    ) -> str:
        if depth > NESTED_MAX:
            raise ComposeValueError("its variables are nested too deeply")
        value = value_of(name)
        if operator.startswith(":"):
            value = value or None
        if operator.endswith("+"):
            return "" if value is None else self._interpolate(rest, value_of, depth)
        if value is not None:
            return value
        # In Coolify's files, the text after `?` is a suggested value instead of an error message.
        if operator.endswith("-") or (operator and rest and self.coolify):
            if self.coolify and self._first_defaults.get(name) and name not in self._expanding:
                default = self._expand_default(name, self._first_defaults[name], value_of, depth)
            else:
                default = self._interpolate(rest, value_of, depth)
            self.add_prompt(
                name,
                default="(set by colla)"
                if "\0" in default or SECRET_PLACEHOLDER.search(default)
                else default or None,
            )
            return default
        if not operator and name in self._defaults and name not in self._expanding:
            return self._expand_default(name, self._defaults[name], value_of, depth)
        self.add_prompt(name, required=bool(operator), description=rest)
        return ""

    def _expand_default(
        self, name: str, raw_text: str, value_of: Callable[[str], str | None], depth: int
    ) -> str:
        """Expand the default that all services share for `name`, which may refer to `name` again."""
        self._expanding.append(name)
        try:
            return self._interpolate(raw_text, value_of, depth)
        finally:
            self._expanding.pop()

    def add_prompt(
        self, name: str, *, required: bool = False, description: str = "", default: str | None = ""
    ) -> None:
        """Add the Compose variable `name` to the list of variables that the user is shown and can set.

        An existing entry is replaced only if `required` is true.

        Args:
            required: Whether the deployment must fail if the variable has no value.
            default: The file's default. "" means that there is none, and None that the file allows an empty
                value.
        """
        if required or name not in self.prompts:
            no_default = default == ""
            self.prompts[name] = AppVariable(
                name, required, no_default, default or "", description, looks_private(name)
            )

    def resolve(self, name: str) -> str | None:
        """Return the value or placeholder to substitute for a variable, or None if it is unset.

        A placeholder stands for a secret or for one of the app's addresses, and is replaced later.
        Resolving an unset password variable may generate a random secret for it.
        """
        self.referenced.add(name)
        stored_name = self._assign_name(name)
        found = self._store_secret(
            stored_name,
            self.dotenv.get(name, _NO_CLAIM).value,
            private=looks_private(name) and stored_name != name,
        )
        if found:
            return found
        if ADDRESS_VARIABLE.fullmatch(name):
            return f"\0{name}\0"
        if self._is_generated(name):
            return self.generate(name)
        return self.built_in.get(name) if found is None else found

    def _is_generated(self, name: str) -> bool:
        is_internal = name in self._internal_passwords and name not in self._defaults
        return is_internal or GENERATED_VARIABLE.fullmatch(name) is not None

    def _assign_name(self, name: str) -> str:
        """Return the name under which the current project's variable is stored. A flag sets it for all."""
        if self._is_given(name):
            return name
        claim = self.dotenv.get(name, _NO_CLAIM)
        if self._is_generated(name):
            self.names.generated.add((name, claim.origin))
        return self._claim_name(name, claim, "")

    def _claim_name(self, name: str, claim: SecretClaim, container: str) -> str:
        assigned = self.names.assign(name, claim, container)
        shared = to_secret_name(name)
        own = to_secret_name(assigned)
        if claim.value and own not in self._stored and shared in self._stored and looks_private(name):
            text = (
                f"{claim.origin} is stored as {own}, apart from {shared}. If a database was created with the "
                f"value of {shared}, give that with `colla secret set SERVICE {own}`."
            )
            self._compose_context.warnings[text] = None
        return assigned

    def store_file_value(
        self, name: str, claim: SecretClaim, container: str = "", *, private: bool = False
    ) -> str:
        """Store a value from an `env_file` or a secret file, and return a placeholder or the plain value.

        Args:
            name: The secret's name, unless another value has it.
            container: The container that reads the value.
            private: Treat the value as a password even if its name does not look like one.
        """
        assigned = self._claim_name(name, claim, container)
        private = private or (assigned != name and looks_private(name))
        return self._store_secret(assigned, claim.value, private=private) or ""

    def _store_secret(self, name: str, file_value: str | None, *, private: bool = False) -> str | None:
        """Choose the value of the variable `name`, and add it to the service's secrets if it should be one.

        A value that the user passed for this deployment wins. Next comes a password stored by an earlier
        deployment, because a database may have been created with it, and then `file_value`.

        Args:
            file_value: The value from a file such as `.env`, or None if it has none.
            private: Treat the value as a password even if its name does not look like one.

        Returns:
            A placeholder that stands for the secret, the plain value if it does not become a secret (for
            example because it is empty), or None if there is no value.
        """
        key = to_secret_name(name)
        if key in self.values:
            return secret_placeholder(key)
        value = self._explicit.get(name, file_value)
        private = (
            private or name in self._compose_context.inputs.secret_names or looks_private(name, value or "")
        )
        # A certificate's key must be renewed together with the certificate.
        keep_stored = value is None or (private and not value.startswith("-----BEGIN"))
        origins = self._compose_context.inputs.previous_origins
        if name not in self._explicit and (ENV_PREFIX + name in origins.flags or key in origins.secrets):
            if key not in self._stored:
                return ""  # An empty value is not stored as a secret.
            if value and self._stored[key] not in (None, value):
                text = f"{name} keeps the value that you set. To use the file's, pass --unset env.{name}."
                self._compose_context.warnings[text] = None
            value = self._stored[key]
        elif name not in self._explicit and key in self._stored and keep_stored:
            if value and self._stored[key] not in (None, value):
                text = (
                    f"{key} keeps its original value, because a database may have been created with it. Use "
                    "`colla secret set SERVICE {key}` to change it."
                )
                self._compose_context.warnings[text] = None
            value = self._stored[key]
        elif (
            not value
            or "\0" in value
            or (self._minimize_secrets and not private and name not in self._explicit)
        ):
            return value
        self.values[key] = value
        if private:
            self._private.add(key)
        return secret_placeholder(key)

    def store_explicit(self, name: str, value: str | None) -> str | None:
        """Add a value that the user passed with `--env` to the service's secrets, under `name`.

        If `value` is None, the secret from an earlier deployment is reused.

        Returns:
            A placeholder that stands for the secret, "" for an empty value, or None if there is no value.
        """
        self._explicit = self._explicit | ({} if value is None else {name: value})
        return self._store_secret(name, None, private=True)

    def generate(self, name: str) -> str:
        """Generate a random password or key for the variable `name`, and add it to the service's secrets.

        The name determines the format, as in `SERVICE_HEX_64_APP`. The result is a placeholder that stands
        for the secret in the service's specification, not the value itself.
        """
        found = GENERATED_VARIABLE.fullmatch(name)
        kind, length = (
            (found[1], int(found[2] or 32))
            if found
            else ("PASSWORD", 32 if _PASSWORD.fullmatch(name) else 64)
        )
        if kind.startswith("SUPABASE"):
            role = "anon" if kind.endswith("ANON") else "service_role"
            value = _sign_jwt(role, self.reveal_secrets(self.interpolate("$SERVICE_PASSWORD_JWT")))
        else:
            value = _generate_random(kind, length)
        key = to_secret_name(self._assign_name(name))
        self.values[key] = value
        self.generated.append(key)
        return secret_placeholder(key)

    def reveal_secrets(self, raw_text: str) -> str:
        """Return the text with its secret placeholders replaced by their plaintext values.

        Raises:
            ComposeValueError: This node cannot decrypt one of the secrets.
        """

        def resolve(mark: re.Match[str]) -> str:
            found = self.values.get(mark[1], mark[0])
            if found is None:
                raise ComposeValueError(
                    f"this node cannot decrypt {mark[1]}; set it again with --env {mark[1]}=…"
                )
            return self._spend(found)

        return SECRET_PLACEHOLDER.sub(resolve, raw_text)

    def reveal_for_splitting(self, key: str, deployed: str) -> str:
        """Return the text that a secret adds to a command line: its value, or a placeholder to keep it whole.

        Args:
            deployed: The container's current command. A password that is whole there stays whole.
        Raises:
            ComposeValueError: This node cannot decrypt a secret that an earlier deploy has split.
        """
        placeholder = secret_placeholder(key)
        value = self.values.get(key)
        if value is None and to_secret_name(f"{key}_PART_1") not in self._stored:
            return placeholder
        if value and placeholder in deployed and looks_private(key) and not value.startswith("-"):
            return placeholder
        return self.reveal_secrets(placeholder)

    def conceal_part(self, key: str, part: str) -> str:
        """Return what stands for a part of a secret in a command. A part of a private one is a secret too."""
        value = self.values.get(key)
        if value is None or part in (value, secret_placeholder(key)):
            return secret_placeholder(key)
        if key not in self._private and not looks_private(f"{key} {value}", value):
            return part
        parts = self._parts.setdefault(key, [])
        if part not in parts:
            parts.append(part)
        part_key = to_secret_name(f"{key}_PART_{parts.index(part) + 1}")
        self.values[part_key] = part
        return secret_placeholder(part_key)


def _parse_raw_env(content: str) -> list[DotenvEntry]:
    """Return the entries of an `env_file` with `format: raw`."""
    entries = []
    for line, text in enumerate(re.split(r"\r\n?|\n", content), 1):
        name, equals, value = text.lstrip().partition("=")
        if (name or equals) and not name.startswith("#"):
            if not re.fullmatch(r"\S+", name):
                raise ComposeValueError(f"line {line} of a raw file is not in the form NAME=VALUE")
            entries.append(DotenvEntry(name, value if equals else None, False, line))
    return entries


def _find_closing_brace(raw_text: str, at: int) -> int:
    """Return the index of the brace that closes the one open at `at`, or the text's length if none does."""
    depth = 1
    for place in range(at, len(raw_text)):
        depth += {"{": 1, "}": -1}.get(raw_text[place], 0)
        if not depth:
            return place
        if depth > BRACES_MAX:
            raise ComposeValueError("its variables are nested too deeply")
    return len(raw_text)


def _generate_random(kind: str, length: int) -> str:
    if kind == "HEX":
        return secrets.token_hex(length // 2)
    if kind == "REALBASE64":
        return base64.b64encode(secrets.token_bytes(length)).decode()
    if kind.endswith("USER"):
        return "".join(secrets.choice(string.ascii_lowercase) for _ in range(16))
    # Use one character of each class, as some programs require, and none that is special in a URL or a shell.
    alphabets = [
        string.ascii_lowercase,
        string.ascii_uppercase,
        string.digits,
        *(["-_."] if "SYMBOLS" in kind else []),
    ]
    return "".join(map(secrets.choice, alphabets + ["".join(alphabets)] * (length - len(alphabets))))


def _sign_jwt(role: str, key: str) -> str:
    """Return a Supabase JSON Web Token (RFC 7519) for `role`, signed with HS256."""

    def part(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    now_s = int(time.time())
    claims = {"iss": "supabase", "iat": now_s, "exp": now_s + TOKEN_TTL_S, "role": role}
    signed = b".".join(
        part(json.dumps(section).encode()) for section in ({"typ": "JWT", "alg": "HS256"}, claims)
    )
    return (signed + b"." + part(hmac.digest(key.encode(), signed, "sha256"))).decode()
