"""Diagnoses a failed replica from its exit and its last log lines, and suggests a fix. It does no I/O.

Failures are recognized by the messages of kernels, C libraries and common languages. Logs are untrusted, so
only plain names are copied from them into commands that a user may paste. An unrecognized failure is reported
by quoting its last error line.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from itertools import groupby
from typing import Final, NamedTuple

from colla.client.keeps import how_to_keep
from colla.model.errors import CollaError
from colla.model.service import Specification

LINES_SHOWN: Final = 12
LINE_CHARS_MAX: Final = 300
NAME: Final = r"([\w@./+-]{1,100})"
VARIABLE: Final = r"\b((?-i:[A-Z][A-Z0-9_]{2,47}))\b"
SET: Final = "Set it with --env {0}=… or, if it is a secret, with: colla secret set {name} {0}"
TOML: Final = "Add this line at the top of colla.toml:"


class Cause(NamedTuple):
    """The likely cause of a replica's failure.

    Attributes:
        text: The cause, as a sentence.
        hint: How to fix it.
        lines: The log lines that show it.
        node_specific: Whether the service may run on another node.
    """

    text: str
    hint: str
    lines: tuple[str, ...]
    local: bool = False


class Kind(NamedTuple):
    """A known kind of failure, recognized by a regex.

    `{0}` in its texts is the text that the regex captured.
    """

    sign: str
    text: str
    hint: str
    local: bool = False
    of_image: str = ""
    of_compose: str = ""
    """The hint for a Compose app, if `hint` does not apply.

    `image_hint` is the same for a single container.
    """

    def hint_for(self, specification: Specification) -> str:
        """Return the hint template that fits how the service is deployed."""
        if specification.environment != "container":
            return self.hint
        return (self.of_compose if specification.programs else self.of_image) or self.hint


OUT_OF_MEMORY: Final = Kind(
    r"more memory than|out of memory|MemoryError|cannot allocate memory|bad_alloc|memory size of \d+ bytes exhausted",
    "The service exceeded its memory limit of {mib} MiB.",
    "Deploy it with --memory {more_mib}MiB, or raise limits.memory_bytes in colla.toml.",
    of_compose="Deploy it with --memory {more_mib}MiB, and raise the container's `mem_limit` if it has one.",
)
OTHER_PROCESSOR: Final = Kind(
    r"exec format error|cannot execute binary|wrong ELF class|invalid ELF header|SIGILL|illegal instruction",
    "The program was built for another CPU architecture or operating system, or is a script without a `#!…` line.",
    "Build it for that node (run `uname -sm` there), or choose other nodes with --allow.",
    True,
)
CERTAIN: Final[tuple[Kind, ...]] = (
    OUT_OF_MEMORY,
    OTHER_PROCESSOR,
    Kind(
        r"into its scratch directory|SIGXFSZ",
        "The service wrote more data than is allowed without a volume.",
        f"Make it write to $COLLA_DATA. {how_to_keep('/data')}",
    ),
    Kind(
        r"Python packages are for",
        "The bundled Python packages do not match that node's Python version or platform.",
        "List that node's version and platform under [python] in colla.toml.",
        True,
    ),
    Kind(
        r"SIGSEGV|SIGBUS|code 139\b",
        "The program crashed in native code.",
        "Check that it runs outside colla, and build its native code for that node.",
    ),
)
"""Failures that the environment observed. They take precedence over anything in the logs."""
WRITTEN: Final = (
    OUT_OF_MEMORY,
    OTHER_PROCESSOR,
    Kind(
        rf"No module named '?{NAME}",
        "The Python module {0} is missing.",
        "Add its package to requirements.txt (or install it into .venv if you have no such file). If it is your own module, put it in the deployed directory.",
    ),
    Kind(
        r"cannot import name '(\w+)'",
        "{0} does not exist in the module that it is imported from.",
        "Fix the import, or pin a version of the package that has it.",
    ),
    Kind(
        rf"Cannot find (?:module|package) '(?![./]){NAME}'",
        "The package {0} is missing.",
        "Run `npm install {0}` in the project directory.",
    ),
    Kind(
        rf"(?:Cannot find module|can't open file|Failed opening required|Could not open input file:|cannot load such file --) '?{NAME}",
        "The file {0} is missing.",
        "Fix the file name, or add the file to the deployed directory.",
    ),
    Kind(
        r"Failed to find attribute|Error loading ASGI app|Application object must be callable",
        "The server could not find the application that the start command names.",
        "Correct MODULE:NAME in the Procfile or in --command.",
    ),
    Kind(
        rf"{NAME}: cannot open shared object|version .(GLIBC\w*_[\d.]+)' not found|(NODE_MODULE_VERSION)",
        "That node lacks a library that the program was compiled against: {0}.",
        "Install it there, link it statically, or deploy with a Dockerfile.",
        True,
    ),
    Kind(
        r"SyntaxError|IndentationError|TabError|Parse error|syntax error",
        "The code, or a file that it reads, has a syntax error.",
        "Fix the line shown. If the code runs on your machine, that node has an older version of the language.",
    ),
    Kind(
        rf"KeyError: '{VARIABLE}'|{VARIABLE}[\"'`:]* (?:env\w* var\w* |setting |parameter )?(?:is |was )?(?:not (?:set|defined|specified)|required|missing|unset|unbound|must (?:be set|not be empty))"
        rf"|\b(?:missing|set|specify|env(?:ironment)? var\w*)\b[a-z :\"'`$]{{1,40}}?{VARIABLE}",
        "The variable {0} is not set.",
        SET,
    ),
    Kind(
        r"validation errors? for \w*Settings",
        "The application's settings are incomplete.",
        "Set each one shown with --env NAME=… or `colla secret set {name} NAME`.",
    ),
    Kind(
        r"read-only file system|readonly database|unable to open database|SQLITE_CANTOPEN",
        "The service tried to write outside a volume, where its files are read-only.",
        "{keep}",
    ),
    Kind(
        r"no such table|relation \S+ does not exist",
        "The service's database has no tables yet.",
        "Make the start command create them, and put the database in a volume. {keep}",
    ),
    Kind(
        r"address already in use|EADDRINUSE",
        "The port is already in use, possibly by the service itself.",
        "Start only one server, on the port in $PORT.",
    ),
    Kind(
        r"cannot assign requested address|EADDRNOTAVAIL|could not bind on any",
        "The service tried to listen on an address that is not available to it.",
        "Make it listen on $HOST and $PORT.",
    ),
    Kind(
        r"listen EACCES|\b(?:bind|listen)\b.*permission denied",
        "The service is not allowed to listen on that port.",
        "Make it listen on the port in $PORT.",
    ),
    Kind(
        r"name resolution|name or service not known|network is unreachable|\bENOTFOUND|EAI_AGAIN|ENETUNREACH|could not (?:resolve|translate) host|no such host",
        "The service tried to reach another host, but outgoing connections are blocked unless they are declared.",
        "Deploy it with --internet (it must then use the proxy in $HTTPS_PROXY), or list the other service under `uses` in colla.toml.",
        of_compose="Check the host name. Internet access needs --internet, and access to another service needs `x-colla: {{uses: [NAME]}}`.",
    ),
    Kind(
        r"connection refused|ECONNREFUSED",
        "The service tried to connect to something that is not running, such as a database.",
        "Deploy both with a Compose file, or list the other service under `uses` in colla.toml.",
        of_compose="Connect to the other container by its name, and wait for it with `depends_on` and a `healthcheck`.",
    ),
    Kind(
        r"authentication failed|access denied for user",
        "The service's password was rejected.",
        "Set the right one: colla secret set {name} NAME",
    ),
    Kind(
        r"can't start new thread|can(?:no|')t fork|pthread_create|resource temporarily unavailable|spawn .*EAGAIN",
        "The service exceeded its limit of {processes} processes and threads.",
        f"{TOML} limits.processes = {{more_processes}}",
        of_compose="Add to the Compose file: x-colla: {{processes: {more_processes}}}",
    ),
    Kind(
        r"too many open files",
        "The service exceeded its limit of open files and connections.",
        "Make it close the files and connections that it no longer uses.",
    ),
    Kind(
        r"no space left|disk is full|file too large|quota exceeded",
        "The service ran out of disk space.",
        "Free disk space on that node, or make the service write less.",
        True,
    ),
    Kind(
        r"EOF when reading a line|not a (?:tty|terminal)",
        "The program asked for interactive input, but a service has no terminal.",
        "Provide the input with a command-line option or with --env.",
    ),
    Kind(
        rf"(?:started:|sh: (?:line )?\d+:(?: exec:)?) {NAME}: Permission denied",
        "{0} is not executable.",
        "Run: chmod +x {0}",
    ),
    Kind(
        r"\\r['\u2019]: No such file|\^M",
        "A script has Windows line endings.",
        "Convert it: dos2unix FILE",
    ),
    Kind(
        r"(?:started:|sh: (?:line )?\d+:(?: exec:)?) ([\w.-]*/[\w./-]+): (?:No such file|not found)",
        "{0} does not exist, or the interpreter in its `#!` line does not.",
        "Check the command and the file's `#!…` line, and make sure that the file has no Windows line endings.",
    ),
    Kind(
        rf"(?:started:|env:) \W?{NAME}\W?: No such file|: {NAME}: (?:command )?not found",
        "The program {0} is not installed on that node.",
        "Check its spelling; add its package to the project, install it there, or deploy with a Dockerfile.",
        True,
    ),
    Kind(
        rf"no such file or directory\W+(?:\w+ )?'{NAME}'|TemplateNotFound: {NAME}",
        "The file {0} is missing.",
        "Put it in the deployed directory and use a relative path. A service cannot see other files on your machine.",
    ),
    Kind(
        r"permission denied|operation not permitted",
        "The service tried something that its sandbox does not permit.",
        "Make it listen on $PORT, and write only to $TMPDIR or to a volume (--volume).",
        of_image="Make sure that the image's USER can access the file or directory shown.",
        of_compose="Make sure that the container's `user` can access the file or directory shown, and that `cap_drop` removes nothing that it needs.",
    ),
    Kind(
        r"unrecognized arguments|(?:unknown|no such|bad|invalid) option|arguments are required|^usage:",
        "The start command has invalid arguments.",
        "Correct it, in the Procfile or with --command.",
    ),
    Kind(
        r"DisallowedHost|ALLOWED_HOSTS",
        "The application rejects the host name of the request.",
        'Add ".localhost" and its domains to ALLOWED_HOSTS.',
    ),
)
"""Failures recognized in the logs. The match on the latest line wins."""
ENDINGS: Final = (
    Kind(
        r"does not answer in HTTP|not answered in HTTP",
        "The service accepts connections, but hangs or does not speak plain HTTP.",
        'Turn off its TLS. If it uses another protocol, add this line at the top of colla.toml: protocol = "tcp"',
        of_compose="Turn off its TLS. If it uses another protocol, add this to the Compose file: x-colla: {{protocol: tcp}}",
    ),
    Kind(
        r"nothing listens",
        "The service is running, but did not open a port in time.",
        ("Make it listen on $PORT. If it is just slow, add this at the top of colla.toml: healthcheck.start_period_s = {more_s}" '; if it is not a server (a bot, for example), add: protocol = "tcp" and socket_activation = true'),
        of_compose="Specify its port in the Compose file: x-colla: {{port: SERVICE:PORT}}",
    ),
    Kind(
        r"not ready within",
        "The service's health check does not pass.",
        "Fix --healthcheck or [healthcheck] in colla.toml, or raise `start_period_s` there.",
        of_compose="Fix --healthcheck or the container's `healthcheck`, or raise its `start_period`.",
    ),
    Kind(
        r"with code 0\b",
        "The program finished or moved to the background, but a service must keep running.",
        "Use a command that runs the server in the foreground: --command '…'",
    ),
    Kind(
        r"SIGKILL|code 137\b|killed from outside",
        "The program was killed, possibly because the node ran out of memory.",
        f"Check that node's free memory. {OUT_OF_MEMORY.hint}",
        True,
        of_compose=f"Check that node's free memory. {OUT_OF_MEMORY.of_compose}",
    ),
    Kind(
        r"could not be (?:started|fetched|made)|were corrupt|^(?-i:[a-z])",
        "That node could not run the service.",
        "Run `colla doctor` on that node for details, or choose other nodes with --allow.",
        True,
    ),
)
"""Failures recognized in the exit summary when no log line matches."""
ERROR: Final = re.compile(r"(Error|Exception)\b.*:|\b(?i:fatal|panic|error)\b")
NOISE: Final = re.compile(
    r"^\s*(at .*[\d)] ?\{?|[~^]*|Node\.js v.*)$|<frozen |HaltServer|Worker (failed to boot|\(pid)|Shutting down"
)
OF_NOTHING: Final = re.compile(r"\bundefined\b|NoneType|\bnil\b")
READS: Final = re.compile(rf"(?:process\.env\.|(?:process\.env\[|getenv\(|environ\.get\()[\"']){VARIABLE}")
GIVEN: Final = ("PORT", "HOST", "HOME", "PATH", "TMPDIR")
COLOURS: Final = re.compile(r"\x1b\[[0-9;]*m")


def cause_of(ending: str, written: Sequence[str], specification: Specification) -> Cause:
    """Return the likely cause of a replica's failure, and how to fix it.

    Args:
        exit_summary: How the replica ended, as its node reported it.
        log_lines: The replica's last log lines, oldest first.
    """
    lines = [COLOURS.sub("", line[:LINE_CHARS_MAX]) for line in written]
    lines = [line for line, _ in groupby(lines) if not NOISE.search(line)]
    end, ending = len(lines), ending[: 4 * LINE_CHARS_MAX]
    error = next((at for at in reversed(range(end)) if ERROR.search(lines[at])), None)
    # Skip quoted code (indented lines), warnings, and errors that the program survived much earlier.
    since = max(0, (end if error is None else error) - 3 * LINES_SHOWN)
    telling = [at for at in range(since, end) if not re.search(r"^\s|(?i:\bwarn)|Warning", lines[at])]
    looks = [(CERTAIN, ending, end)]
    looks += [(WRITTEN, _with_call(lines, at), at + 3) for at in reversed(telling)]
    for kinds, text, until in (*looks, (WRITTEN, ending, end), (ENDINGS, ending, end)):
        for kind in kinds:
            if found := re.search(kind.sign, text, re.IGNORECASE):
                caught, facts = next(filter(None, found.groups()), ""), _facts(specification, text)
                said = (part.format(caught, **facts) for part in (kind.text, kind.hint_for(specification)))
                return Cause(next(said), next(said), _last(lines[:until]), kind.local)
    hint = f"Fix the error and deploy again. Run `colla logs {specification.name}` for more output."
    if not lines:
        return Cause("The program produced no output.", "Run its command yourself, or make it log why it exits.", ())
    last = end - 1 if error is None else error
    shown = _last(lines[: last + 4])
    if OF_NOTHING.search(lines[last]):
        # In most languages an unset variable reads as null, and the error quotes the line that uses it.
        for name in READS.findall(" ".join(lines[max(0, last - 1) : last])):
            if name not in (*GIVEN, *specification.env, *specification.secrets):
                text = f"The program failed while reading the variable {name}, which is not set."
                return Cause(text, SET.format(name, name=specification.name), shown)
    return Cause(f"The program reported: {lines[last].strip().rstrip('.')}.", hint, shown)


def _last(lines: list[str]) -> tuple[str, ...]:
    """Return the last few lines, preceded by the last traceback frame in the app's code if that is
    cut off.
    """
    own = max((at for at, line in enumerate(lines) if 'File "/app/' in line), default=len(lines))
    hidden = [*lines[own : own + 2], "  …"] if own + 2 < len(lines) - LINES_SHOWN else []
    return (*hidden, *lines[-LINES_SHOWN:])


def _with_call(lines: list[str], at: int) -> str:
    """Return the line at index `at`, prefixed with "bind" if Python's traceback shows that call before it."""
    return f"bind {lines[at]}" if at and ".bind(" in lines[at - 1] else lines[at]


def _keep_hint(specification: Specification, line: str) -> str:
    if specification.programs:
        return "List the directory that it writes to under its `volumes`, without `:ro`."
    named = re.search(rf"'{NAME}'", line)
    path = posixpath.normpath(named[1] if named else ".")
    if specification.environment != "container":
        path = path.removeprefix("/app/")
    elif not path.startswith("/"):
        path = "/FOLDER"
    folder = posixpath.dirname(path) or "."
    return how_to_keep(path if folder == "/" else folder)


def _facts(specification: Specification, line: str) -> dict[str, object]:
    limits = specification.limits
    return {
        "name": specification.name,
        "mib": limits.memory_bytes >> 20,
        "more_mib": max(limits.memory_bytes >> 19, 512),
        "processes": limits.processes,
        "more_processes": 4 * limits.processes,
        "more_s": round(max(60, 2 * specification.health.start_period_s)),
        "keep": _keep_hint(specification, line),
    }


def no_room(specification: Specification, reasons: Sequence[tuple[str, str]]) -> CollaError:
    """Return the `no_capacity` error for a service that no node accepts, with a hint for the likely fix.

    Args:
        reasons: Pairs of a node's name and its reason for refusing.
    """
    mib, kind = specification.limits.memory_bytes >> 20, specification.environment
    steps = {
        "memory": f"The service requests {mib} MiB. Request less with --memory, deactivate another service, or contribute more: colla node contribute --memory SIZE",
        "disk": "Make the service smaller, or contribute more disk space: colla node contribute --disk SIZE",
        "environment": f"Enable the {kind} environment on one of the nodes: colla node contribute --environments {','.join(dict.fromkeys(('static', kind)))}",
        "label": "Remove the label from [labels] in colla.toml, or add it to a node: colla node contribute --label KEY=VALUE",
        "Internet": "Allow Internet access on one of the nodes: colla node contribute --egress",
        "other computers": "Allow other nodes with --allow.",
    }
    said = " ".join(reason for _, reason in reasons)
    hint = next(
        (step for word, step in steps.items() if word in said),
        "Contribute more resources on one of the nodes: colla node contribute --contribute all",
    )
    lines = "".join(f"\n  {name}: {reason}" for name, reason in reasons)
    return CollaError(
        "no_capacity", f"No online node has capacity for {specification.name}.{lines}", hint
    )


def unkept_text(name: str, files: Sequence[str]) -> str:
    """Return the warning that service `name` wrote `files` outside a volume, with a hint on
    persisting them.
    """
    at_home = any(file.startswith("~") for file in files)
    how = how_to_keep("~") if at_home else f"Make it write to $COLLA_DATA. {how_to_keep('/data')}"
    return f"{name} wrote {', '.join(files)} outside a volume. This data is lost when the service moves or is updated. {how}"
