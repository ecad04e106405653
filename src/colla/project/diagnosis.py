"""Diagnoses a failed replica from its exit and its last log lines, and suggests a fix. It does no I/O.

Failures are recognized by their code, and by the messages of kernels, C libraries and common languages. Logs
are untrusted, so only plain names are copied from them into commands that a user may paste. An unrecognized
failure is reported by quoting its last error line.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Sequence
from itertools import groupby
from typing import Final, NamedTuple

from colla.api.services import NodePlacementInfo
from colla.model.errors import CollaError, ErrorDetail
from colla.model.failures import FailureCode
from colla.model.processes import JOB_LOG_PREFIX, get_main_worker
from colla.model.runtimes import explain_runtime_search
from colla.model.service import Specification
from colla.model.text import ELSEWHERE
from colla.project.egress_diagnosis import NO_NETWORK_PATTERN, describe_egress, find_blocked_connection
from colla.project.volumes import APP_DIRECTORY, format_data_hint, is_in_volume, suggest_volume

LINES_SHOWN: Final = 12
LINE_CHARS_MAX: Final = 300
LINES_MAX: Final = 200
"""How many of the last lines are examined. Another node decides how many it sends."""
NAME_PATTERN: Final = r"([\w@./+-]{1,100})"
VARIABLE_PATTERN: Final = r"\b((?-i:[A-Z][A-Z0-9_]{2,47}))\b"
SET_VARIABLE_HINT: Final = (
    "Set it with --env {0}=… or, if it is a secret, with `colla secret set {name} {0}`."
)
VARIABLE_IS_SET_HINT: Final = "The service already has {0}, so check whether the program accepts its value."
UNKNOWN_PATH_HINT: Final = (
    "The error names no path. Deploy it with --volume . if it writes beside its code, or else name the "
    "directory from its settings."
)
TOML_HINT: Final = "Set this at the top of colla.toml:"


class FailureDiagnosis(NamedTuple):
    """The likely cause of a replica's failure, in words for the user.

    Attributes:
        text: The cause, as a sentence.
        hint: How to fix it.
        lines: The lines of the replica's output that show it.
        node_specific: Whether the cause lies with the node, so that the service might work on another one.
    """

    text: str
    hint: str
    lines: tuple[str, ...]
    node_specific: bool = False


class FailureSignature(NamedTuple):
    """A known cause of replica failures, with a regex that recognizes it in the output of other programs.

    The texts are format strings, in which `{0}` is what the regex captured. The regex is empty if only a
    failure code identifies the cause.

    Attributes:
        text: The cause, as a sentence.
        hint: How to fix it.
        node_specific: Whether the cause lies with the node, so that the service might work on another one.
        image_hint: Replaces `hint` for a single container image, if set.
        compose_hint: Replaces `hint` for a Compose app, if set.
    """

    pattern: str
    text: str
    hint: str
    node_specific: bool = False
    image_hint: str = ""
    compose_hint: str = ""

    def select_hint(self, specification: Specification) -> str:
        """Return the advice for this failure that fits the kind of service, as an unfilled format string.

        That is `compose_hint` for a Compose app and `image_hint` for a single container, if set, and
        otherwise `hint`.
        """
        if specification.environment != "container":
            return self.hint
        return (self.compose_hint if specification.containers else self.image_hint) or self.hint


OUT_OF_MEMORY: Final = FailureSignature(
    r"out of memory|MemoryError|cannot allocate memory|bad_alloc|memory size of \d+ "
    r"bytes exhausted",
    "The service exceeded its memory limit of {mib} MiB.",
    "Deploy it with --memory {more_mib}MiB.",
    compose_hint=(
        "Deploy it with --memory {more_mib}MiB, and raise the container's `mem_limit` if it has one."
    ),
)
WRONG_ARCHITECTURE: Final = FailureSignature(
    r"exec format error|cannot execute binary|wrong ELF class|invalid ELF header|illegal instruction",
    "The program was built for another CPU architecture or operating system, or is a script without "
    "a `#!…` line.",
    "Build it for that node (run `uname -sm` there), or choose other nodes with --runs-on.",
    True,
)
UNREACHABLE_HOST: Final = FailureSignature(
    rf"{NO_NETWORK_PATTERN}|no route to host|EHOSTUNREACH|connect(?::)? (?:EACCES|permission denied)",
    "{unreachable}",
    "{internet} To reach another service, list it under `uses` in colla.toml.",
    compose_hint="{internet} Access to another service needs `x-colla: {{uses: [NAME]}}`.",
)
UNSET_VARIABLE: Final = FailureSignature(
    rf"KeyError: '{VARIABLE_PATTERN}'|{VARIABLE_PATTERN}[\"'`:]* (?:env\w* var\w* |setting |parameter "
    r")?(?:is |was )?(?:not (?:set|defined|specified)|required|missing|unset|unbound|must (?:be "
    r"set|not be empty))"
    rf"|\b(?:missing|set(?! to\b)|specify|env(?:ironment)? var\w*)\b[a-z :\"'`$]{{1,40}}?{VARIABLE_PATTERN}",
    "The variable {0} is not set.",
    SET_VARIABLE_HINT,
)
DEFINITIVE_SIGNATURES: Final[dict[FailureCode, FailureSignature]] = {
    "out_of_memory": OUT_OF_MEMORY,
    "illegal_instruction": WRONG_ARCHITECTURE,
    "scratch_full": FailureSignature(
        "",
        "The service wrote more data than is allowed without a volume.",
        "{data}",
    ),
    "wrong_packages": FailureSignature(
        "",
        "The bundled Python packages do not match that node's Python version or platform.",
        "List that node's version and platform under [python] in colla.toml.",
        True,
    ),
    "native_crash": FailureSignature(
        "",
        "The program crashed in native code.",
        "Check that it runs outside colla, and build its native code for that node.",
    ),
}
"""Failures that the environment observed. They take precedence over anything in the logs."""
LOG_SIGNATURES: Final = (
    FailureSignature(
        r"send EPERM|(?:sendto|sendmsg|write udp)\b.{0,120}operation not permitted",
        "The service tried to send UDP or a ping to another host, but only TCP can leave a node.",
        "Configure it to use TCP, and the system's resolver for DNS.",
    ),
    OUT_OF_MEMORY,
    WRONG_ARCHITECTURE,
    FailureSignature(
        rf"No module named '?{NAME_PATTERN}",
        "The Python module {0} is missing.",
        "Add its package to requirements.txt (or install it into .venv if you have no such file). If it is "
        "your own module, put it in the deployed directory.",
    ),
    FailureSignature(
        r"cannot import name '(\w+)'",
        "{0} does not exist in the module that it is imported from.",
        "Fix the import, or pin a version of the package that has it.",
    ),
    FailureSignature(
        rf"Cannot find (?:module|package) '(?![./]){NAME_PATTERN}'",
        "The package {0} is missing.",
        "Run `npm install {0}` in the project directory.",
    ),
    FailureSignature(
        r"(?:Cannot find module|can't open file|Failed opening required|Could not open input file:|cannot "
        rf"load such file --) '?{NAME_PATTERN}",
        "The file {0} is missing.",
        "Fix the file name, or add the file to the deployed directory.",
    ),
    FailureSignature(
        r"Failed to find attribute|Error loading ASGI app|Application object must be callable",
        "The server could not find the application that the start command names.",
        "Correct MODULE:NAME in the Procfile or in --command.",
    ),
    FailureSignature(
        rf"{NAME_PATTERN}: cannot open shared object|version .(GLIBC\w*_[\d.]+)' not "
        r"found|(NODE_MODULE_VERSION)",
        "That node lacks a library that the program was compiled against: {0}.",
        "Install it there, link it statically, or deploy with a Dockerfile.",
        True,
    ),
    FailureSignature(
        r"SyntaxError|IndentationError|TabError|Parse error|syntax error",
        "The code, or a file that it reads, has a syntax error.",
        "Fix the line shown. If the code runs on your machine, that node has an older version of "
        "the language.",
    ),
    UNSET_VARIABLE,
    FailureSignature(
        r"validation errors? for \w*Settings",
        "The application's settings are incomplete.",
        "Set each one shown with --env NAME=… or `colla secret set {name} NAME`.",
    ),
    FailureSignature(
        r"read-only file system|readonly database|unable to open database|SQLITE_CANTOPEN|"
        r"cannot create \S+: Directory nonexistent|mkdir\W{1,8}/\S{1,300}: no such file",
        "The service tried to write outside a volume, where its files are read-only.",
        "{keep}",
    ),
    FailureSignature(
        r"no such table|relation \S+ does not exist",
        "A table is missing from the service's database.",
        "Make the release command or the start command create it before it is used.{keep_database}",
        compose_hint="Run the migration that creates it before it is used.{keep_database}",
    ),
    FailureSignature(
        r"address already in use|EADDRINUSE",
        "The port is already in use, possibly by the service itself.",
        "Start only one server, on the port in $PORT.",
    ),
    FailureSignature(
        r"cannot assign requested address|EADDRNOTAVAIL|could not bind on any",
        "The service tried to listen on an address that is not available to it.",
        "Make it listen on $HOST and $PORT.",
    ),
    FailureSignature(
        r"listen EACCES|\b(?:bind|listen)\b.{0,300}permission denied",
        "The service is not allowed to listen on that port.",
        "Make it listen on the port in $PORT.",
    ),
    UNREACHABLE_HOST,
    FailureSignature(
        r"connection refused|ECONNREFUSED",
        "The service tried to connect to something that is not running, such as a database.",
        "Deploy both with a Compose file, or list the other service under `uses` in colla.toml.",
        compose_hint=(
            "Connect to the other container by its name, and wait for it with `depends_on` and a "
            "`healthcheck`."
        ),
    ),
    FailureSignature(
        r"authentication failed|access denied for user",
        "The service's password was rejected.",
        "Set the right one with `colla secret set {name} NAME`.",
    ),
    FailureSignature(
        r"can't start new thread|can(?:no|')t fork|pthread_create|resource temporarily "
        r"unavailable|spawn .{0,300}EAGAIN",
        "The service exceeded its limit of {processes} processes and threads.",
        f"{TOML_HINT} limits.processes = {{more_processes}}",
        compose_hint="Add to the Compose file: x-colla: {{processes: {more_processes}}}",
    ),
    FailureSignature(
        r"too many open files",
        "The service exceeded its limit of open files and connections.",
        "Make it close the files and connections that it no longer uses.",
    ),
    FailureSignature(
        r"no space left|disk is full|file too large|quota exceeded",
        "The service ran out of disk space.",
        "Free disk space on that node, or make the service write less.",
        True,
    ),
    FailureSignature(
        r"EOF when reading a line|not a (?:tty|terminal)",
        "The program asked for interactive input, but a service has no terminal.",
        "Provide the input with a command-line option or with --env.",
    ),
    FailureSignature(
        rf"(?:^exec:|sh: (?:line )?\d+:(?: exec:)?) {NAME_PATTERN}: Permission denied",
        "{0} is not executable.",
        "Run: chmod +x {0}",
    ),
    FailureSignature(
        r"\\r['\u2019]: No such file|\^M",
        "A script has Windows line endings.",
        "Convert it: dos2unix FILE",
    ),
    FailureSignature(
        r"(?:^exec:|sh: (?:line )?\d+:(?: exec:)?) ([\w.-]*/[\w./-]+): (?:No such file|not found)",
        "{0} does not exist, or the interpreter in its `#!` line does not.",
        "Check the command and the file's `#!…` line, and make sure that the file has no Windows "
        "line endings.",
    ),
    FailureSignature(
        rf"(?:^exec:|env:) \W?{NAME_PATTERN}\W?: No such file|: {NAME_PATTERN}: (?:command )?not found",
        "The program {0} is not installed on that node.",
        "Check its spelling; add its package to the project, install it there, or deploy with a Dockerfile.",
        True,
    ),
    FailureSignature(
        rf"no such file or directory\W+(?:\w+ )?'{NAME_PATTERN}'|TemplateNotFound: {NAME_PATTERN}",
        "The file {0} is missing.",
        "Put it in the deployed directory and use a relative path. A service cannot see other files on "
        "your machine.{keep_created}",
    ),
    FailureSignature(
        r"permission denied|operation not permitted",
        "The service tried something that its sandbox does not permit.",
        "Make it listen on $PORT, and write only to $TMPDIR or to a volume (--volume).",
        image_hint="Make sure that the image's USER can access the file or directory shown.",
        compose_hint=(
            "Make sure that the container's `user` can access the file or directory shown, and that "
            "`cap_drop` removes nothing that it needs."
        ),
    ),
    FailureSignature(
        r"unrecognized arguments|(?:unknown|no such|bad|invalid) option|arguments are required|^usage:",
        "The start command has invalid arguments.",
        "Correct it, in the Procfile or with --command.",
    ),
    FailureSignature(
        r"DisallowedHost|ALLOWED_HOSTS",
        "The application rejects the host name of the request.",
        'Add ".localhost" and its domains to ALLOWED_HOSTS.',
    ),
)
"""Failures recognized in the logs. The match on the latest line wins."""
NODE_CANNOT_RUN: Final = FailureSignature(
    "",
    "That node could not run the service.",
    f"Run `colla doctor`{ELSEWHERE}on that node for details, or choose other nodes with --runs-on.",
    True,
)
FALLBACK_SIGNATURES: Final[dict[FailureCode, FailureSignature]] = {
    "cluster_failed": FailureSignature(
        "",
        "The Kubernetes cluster could not run it.",
        "Show this message to the cluster's owner, or choose other nodes with --runs-on.",
        True,
    ),
    "not_http": FailureSignature(
        "",
        "The service accepts connections, but hangs or does not speak plain HTTP.",
        "Turn off its TLS. If it uses another protocol, add this line at the top of colla.toml: "
        'protocol = "tcp"',
        compose_hint=(
            "Turn off its TLS. If it uses another protocol, add this to the Compose file: x-colla: "
            "{{protocol: tcp}}"
        ),
    ),
    "not_listening": FailureSignature(
        "",
        "The service is running, but did not open a port in time.",
        (
            "Make it listen on $PORT. If it is just slow, add this at the top of colla.toml: "
            "healthcheck.start_period_s = {more_s}"
            '; if it is not a server (a bot, for example), add: protocol = "tcp" and socket_activation = true'
        ),
        compose_hint="Specify its port in the Compose file: x-colla: {{port: SERVICE:PORT}}",
    ),
    "not_ready": FailureSignature(
        "",
        "The service's health check does not pass.",
        "Fix --healthcheck or [healthcheck] in colla.toml, or raise `start_period_s` there.",
        compose_hint="Fix --healthcheck or the container's `healthcheck`, or raise its `start_period`.",
    ),
    "finished": FailureSignature(
        "",
        "The program finished or moved to the background, but a service must keep running.",
        "Use a command that runs the server in the foreground: --command '…'",
    ),
    "killed": FailureSignature(
        "",
        "The program was killed, possibly because the node ran out of memory.",
        f"Check that node's free memory. {OUT_OF_MEMORY.hint}",
        True,
        compose_hint=f"Check that node's free memory. {OUT_OF_MEMORY.compose_hint}",
    ),
    "node_failed": NODE_CANNOT_RUN,
    "environment_failed": NODE_CANNOT_RUN,
    "exec_failed": NODE_CANNOT_RUN,
}
"""What a failure code says when no message of another program is recognized."""
EXEC_ERROR: Final = re.compile(rf"{NAME_PATTERN}: (?:No such file|Permission denied|Exec format error)")
ERROR_LINE: Final = re.compile(r"(Error|Exception)\b.{0,300}:|\b(?i:fatal|panic|error)\b")
NOISE_LINE: Final = re.compile(
    r"^\s*(at .*[\d)] ?\{?|[~^]*|Node\.js v.*)$|<frozen |HaltServer|Worker (failed to "
    r"boot|\(pid)|Shutting down"
)
NULL_VALUE_ERROR: Final = re.compile(r"\bundefined\b|NoneType|\bnil\b")
ENV_VARIABLE_READ: Final = re.compile(
    rf"(?:process\.env\.|(?:process\.env\[|getenv\(|environ\.get\()[\"']){VARIABLE_PATTERN}"
)
PREDEFINED_VARIABLES: Final = ("PORT", "HOST", "HOME", "PATH", "TMPDIR")
WRITTEN_PATH: Final = re.compile(
    rf"['\"\u2018]{NAME_PATTERN}['\"\u2019]|(?<![\w/])(/[\w@./+-]{{1,100}})(?=: )"
)
"""A path in an error message, which is in quotes or is absolute and followed by the reason."""
DATABASE_PATH: Final = re.compile(
    r"(?<![\w./}])(?:sqlite:///)?(/[\w@+-][\w@./+-]{1,100}\.(?:db3?|sqlite3?))\b"
)
DENIED: Final = "[Errno 13] Permission denied"
"""How Python ends the message if the denied operation had no path, as is the case for `connect`."""
ANSI_COLORS: Final = re.compile(r"\x1b\[[0-9;]*m")
NO_OUTPUT: Final = FailureDiagnosis(
    "The program produced no output.", "Run its command yourself, or make it log why it exits.", ()
)


def _select_main_lines(lines: Sequence[str], specification: Specification) -> list[str]:
    """Return the lines of the main program without their label. Workers and jobs cannot end a replica."""
    main = f"{get_main_worker(specification)} | "
    labels = (*specification.workers, *(JOB_LOG_PREFIX + name for name in specification.jobs))
    others = tuple(f"{label} | " for label in labels if f"{label} | " != main)
    return [line.removeprefix(main) for line in lines if not line.startswith(others)]


def extract_exec_error(exit_summary: str, code: FailureCode) -> str:
    """Return the system's error for a program that could not be executed, as `exec: FILE: ERROR`, or ""."""
    found = EXEC_ERROR.search(exit_summary[: 4 * LINE_CHARS_MAX]) if code == "exec_failed" else None
    return f"exec: {found[0]}" if found else ""


def diagnose_failure(
    exit_summary: str, log_lines: Sequence[str], specification: Specification, code: FailureCode = "failed"
) -> FailureDiagnosis:
    """Return the likely cause of a replica's failure, and how to fix it.

    Args:
        exit_summary: How the replica ended, as its node reported it. Only the errors of other programs
            that it quotes are recognized.
        log_lines: The replica's last log lines, oldest first.
        code: How the replica ended.
    """
    log_lines = _select_main_lines(log_lines, specification)
    lines = [ANSI_COLORS.sub("", line[:LINE_CHARS_MAX]) for line in log_lines[-LINES_MAX:]]
    # Node.js indents an error's cause, which is all that explains "fetch failed".
    lines = [line.lstrip() if line.startswith("  [cause]: ") else line for line in lines]
    lines = [line for line, _ in groupby(lines) if not NOISE_LINE.search(line)]
    blocked = find_blocked_connection(lines)
    end = len(lines)
    exit_summary = extract_exec_error(exit_summary, code) or exit_summary[: 4 * LINE_CHARS_MAX]
    error = next((at for at in reversed(range(end)) if ERROR_LINE.search(lines[at])), None)
    # Skip quoted code (indented lines), warnings, and errors that the program survived much earlier.
    since = max(0, (end if error is None else error) - 3 * LINES_SHOWN)
    candidates = [at for at in range(since, end) if not re.search(r"^\s|(?i:\bwarn)|Warning", lines[at])]
    searches = [(_line_with_context(lines, at), at + 3) for at in reversed(candidates)]
    if definitive := DEFINITIVE_SIGNATURES.get(code):
        return _fill_in(definitive, specification, "", lines)
    for text, until in (*searches, (exit_summary, end)):
        for kind in LOG_SIGNATURES:
            if found := re.search(kind.pattern, text, re.IGNORECASE):
                # A blocked IPv6 address gives EACCES.
                if blocked and (kind is UNREACHABLE_HOST or text.endswith(DENIED)):
                    return FailureDiagnosis(*blocked, _select_excerpt(lines[:until]))
                captured = next(filter(None, found.groups()), "")
                return _fill_in(kind, specification, text, lines[:until], captured)
    # This precedes the fallback, because a program that waits for a blocked host never listens.
    if blocked:
        return FailureDiagnosis(*blocked, _select_excerpt(lines))
    if fallback := FALLBACK_SIGNATURES.get(code):
        return _fill_in(fallback, specification, exit_summary, lines)
    hint = f"Fix the error and deploy again. Run `colla logs {specification.name}` for more output."
    if not lines and code in ("node_failed", "environment_failed"):
        return FailureDiagnosis("Its node could not start it.", "Run `colla doctor` on that node.", ())
    if not lines:
        return NO_OUTPUT
    last = end - 1 if error is None else error
    shown = _select_excerpt(lines[: last + 4])
    if NULL_VALUE_ERROR.search(lines[last]):
        # In most languages an unset variable reads as null, and the error quotes the line that uses it.
        for name in ENV_VARIABLE_READ.findall(" ".join(lines[max(0, last - 1) : last])):
            if name not in (*PREDEFINED_VARIABLES, *specification.env, *specification.secrets):
                text = f"The program failed while reading the variable {name}, which is not set."
                return FailureDiagnosis(text, SET_VARIABLE_HINT.format(name, name=specification.name), shown)
    return FailureDiagnosis(f"The program reported: {lines[last].strip().rstrip('.')}.", hint, shown)


def _fill_in(
    kind: FailureSignature, specification: Specification, line: str, lines: list[str], captured: str = ""
) -> FailureDiagnosis:
    """Return the diagnosis for a cause that was recognized in `line`, at the end of the log `lines`."""
    facts = _template_values(specification, line, lines)
    hint = kind.select_hint(specification)
    if kind is UNSET_VARIABLE and specification.env.get(captured):
        hint = VARIABLE_IS_SET_HINT
    text, hint = (part.format(captured, **facts) for part in (kind.text, hint))
    return FailureDiagnosis(text, hint, _select_excerpt(lines), kind.node_specific)


def _select_excerpt(lines: list[str]) -> tuple[str, ...]:
    """Return the last few lines, preceded by the last traceback frame in the app's code if that is
    not among them.
    """
    own = max((at for at, line in enumerate(lines) if 'File "/app/' in line), default=len(lines))
    hidden = [*lines[own : own + 2], "  …"] if own + 2 < len(lines) - LINES_SHOWN else []
    return (*hidden, *lines[-LINES_SHOWN:])


def _line_with_context(lines: list[str], at: int) -> str:
    """Return the line at index `at`, after the name of a socket call that Python's traceback shows for it."""
    call = re.search(r"\.(bind|sendto)\(", lines[at - 1]) if at else None
    return f"{call[1]} {lines[at]}" if call else lines[at]


def _find_written_path(specification: Specification, line: str, log_lines: Sequence[str]) -> str:
    """Return the path that the error in `line` is about, or "" if it is unknown.

    SQLite's errors name no path, so it is taken from the code that a traceback quotes, from the command or
    from a variable.
    """
    if named := WRITTEN_PATH.findall(line):
        return posixpath.normpath("".join(named[-1]))
    texts = (*reversed(log_lines[-3 * LINES_SHOWN :]), *specification.command, *specification.env.values())
    return next((found[1] for text in texts if (found := DATABASE_PATH.search(text))), "")


def _volume_hint(specification: Specification, path: str) -> str:
    """Return the hint for a service that could not write `path`, which is "" if it is unknown."""
    if specification.containers:
        return "List the directory that it writes to under its `volumes`, without `:ro`."
    if specification.environment != "container":
        if not path and not is_in_volume(specification, APP_DIRECTORY):
            return UNKNOWN_PATH_HINT
        path = path.removeprefix("/app/")
    elif not path.startswith("/"):
        return "Find the directory that it writes to, and deploy it with --volume /DIRECTORY."
    directory = posixpath.dirname(path) or "."
    # A volume is a directory, so it cannot take the place of a file such as /state.db.
    return suggest_volume(specification, path if directory == "/" and "." not in path else directory)


def _template_values(specification: Specification, line: str, log_lines: Sequence[str]) -> dict[str, object]:
    limits = specification.limits
    path = _find_written_path(specification, line, log_lines)
    keep = _volume_hint(specification, path)
    is_outside = path.startswith("/") and not path.startswith("/app/")
    return {
        "name": specification.name,
        "mib": limits.memory_bytes >> 20,
        "more_mib": max(limits.memory_bytes >> 19, 512),
        "processes": limits.processes,
        "more_processes": 4 * limits.processes,
        "more_s": round(max(60, 2 * specification.healthcheck.start_period_s)),
        "keep": keep,
        "keep_database": "" if specification.volume else f" Put the database in a volume. {keep}",
        "keep_created": f" If the program creates this file, it needs a volume. {keep}" if is_outside else "",
        "data": format_data_hint(specification),
        "unreachable": "The service tried to reach another host, but "
        + (
            "could not."
            if specification.needs_egress
            else "outgoing connections are blocked unless they are declared."
        ),
        "internet": describe_egress(specification, log_lines),
    }


def no_capacity_error(
    specification: Specification, nodes: Sequence[NodePlacementInfo], local_node: str = ""
) -> CollaError:
    """Return the `no_capacity` error for a service that no node accepts, with a hint for the likely fix.

    Args:
        nodes: Each node's reason for refusing.
        local_node: The name of the user's node, whose fix is preferred. The error's only detail is the code
            of that node's refusal, with the service's environment as its description.
    """
    fixes = (
        _suggest_node_change(
            specification, node, "" if node.node == local_node else f"{ELSEWHERE}on {node.node}"
        )
        for node in sorted(nodes, key=lambda node: node.node != local_node)
    )
    hint = next(filter(None, fixes), "") or (
        f"Ask the owner of one of these nodes to change that setting. `colla node contribute`{ELSEWHERE}on "
        "their node shows it."
        if nodes
        else "Run `colla node contribute --agents all` to let this node run services."
    )
    lines = "".join(f"\n  {node.node}: {node.reason}" for node in nodes)
    text = f"No online node has capacity for {specification.name}.{lines}"
    own = [ErrorDetail(node.code, specification.environment) for node in nodes if node.node == local_node]
    return CollaError("no_capacity", text, hint, own)


def _suggest_node_change(specification: Specification, refusal: NodePlacementInfo, where: str) -> str:
    """Return the advice that removes a node's reason for refusing a service, or "" if there is none.

    Every command only adds to the node's contribution. `where` is the text that follows the command.
    """
    mib = specification.limits.memory_bytes >> 20
    kind = specification.environment
    needed = shlex.quote(refusal.needed)  # It may come from another member's node.
    if refusal.code == "replicas_max" and not refusal.needed:
        return ""
    steps = {
        "no_memory": (
            f"The service requests {mib} MiB. Request less with --memory, deactivate another service, or run "
            f"`colla node contribute --memory +{needed if refusal.needed else mib}MiB`{where}."
        ),
        "replicas_max": f"Run `colla node contribute --replicas-max {needed}`{where}.",
        "label_missing": (
            "Remove the label from [labels] in colla.toml, or run "
            f"`colla node contribute --label {needed}`{where}."
        ),
        "platform": "Build the program or image for the platform of one of these nodes. If the "
        'files do run there, write platforms = ["any"] in colla.toml.',
        "runtime": f"Install what is missing{where}. {explain_runtime_search(specification.runtimes or {})} "
        "If the service runs without it, write runtimes = {} at the top of colla.toml.",
        "no_disk": f"Make the service smaller, or run `colla node contribute --disk +SIZE`{where}.",
        "environment_not_given": f"Run `colla node contribute --environments +{kind}`{where}.",
        "environment_missing": f"Run `colla doctor`{where} to see why {kind} does not work.",
        "no_egress": f"Run `colla node contribute --egress`{where}.",
        "port_25": f"Run `colla node contribute --egress --port-25`{where}.",
        "paused": f"Run `colla node resume`{where}.",
        "draining": f"Run `colla node resume`{where}.",
        "no_cpu": f"Run `colla node contribute --cpus 1`{where}.",
        "node_not_allowed": (
            f"Run `colla service runs-on {specification.name} --add {shlex.quote(f'node:{refusal.node}')}`, "
            "which also lets that node read the service's secrets."
        ),
    }
    return steps.get(refusal.code, "")


def format_unpersisted_warning(specification: Specification, files: Sequence[str]) -> str:
    """Return a warning that a service wrote `files` outside a volume, where they will be lost.

    The text also says how to keep them.
    """
    in_home_directory = any(file.startswith("~") for file in files)
    how = suggest_volume(specification, "~") if in_home_directory else format_data_hint(specification)
    return (
        f"{specification.name} wrote {', '.join(files)} outside a volume. This data is lost when the service "
        f"moves or is updated. {how}"
    )
