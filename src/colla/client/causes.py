"""From how a program ended, and the last that it wrote, to the cause and the next step. Pure.

Kinds of failure are known by the words that kernels, C libraries and the usual languages have for them. What a program wrote is
anybody's text: only plain names are taken from it into a command that people may paste. Whatever is of no known kind is told by
its last error, as it stands.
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
SET: Final = "Give it: --env {0}=… or, if it is secret: colla secret set {name} {0}"
TOML: Final = "Begin colla.toml with:"


class Cause(NamedTuple):
    """Why, what to do, and the lines that show it. `local`: it may run on another computer."""

    text: str
    hint: str
    lines: tuple[str, ...]
    local: bool = False


class Kind(NamedTuple):
    """`{0}` in its texts is what its sign has caught."""

    sign: str
    text: str
    hint: str
    local: bool = False
    of_image: str = ""
    of_compose: str = ""
    """Hints for one container and for a Compose file, where `hint` cannot be followed there."""

    def hint_for(self, specification: Specification) -> str:
        if specification.environment != "container":
            return self.hint
        return (self.of_compose if specification.programs else self.of_image) or self.hint


OUT_OF_MEMORY: Final = Kind(
    r"more memory than|out of memory|MemoryError|cannot allocate memory|bad_alloc|memory size of \d+ bytes exhausted",
    "It needs more than its {mib} MiB of memory.",
    "Deploy it with --memory {more_mib}MiB, or raise limits.memory_bytes in colla.toml.",
    of_compose="Deploy it with --memory {more_mib}MiB, and raise the container's `mem_limit` if it has one.",
)
OTHER_PROCESSOR: Final = Kind(
    r"exec format error|cannot execute binary|wrong ELF class|invalid ELF header|SIGILL|illegal instruction",
    "It is made for another kind of processor or system, or is a script without a first line `#!…`.",
    "Build it for that computer (`uname -sm` there), or name others with --allow.",
    True,
)
CERTAIN: Final[tuple[Kind, ...]] = (
    OUT_OF_MEMORY,
    OTHER_PROCESSOR,
    Kind(
        r"into its scratch folder|SIGXFSZ",
        "It writes more than a program may that keeps nothing.",
        f"Let it write into $COLLA_DATA. {how_to_keep('/data')}",
    ),
    Kind(
        r"Python packages are for",
        "Its packages do not fit that computer.",
        "Name its version and platform under [python] in colla.toml.",
        True,
    ),
    Kind(
        r"SIGSEGV|SIGBUS|code 139\b",
        "Its compiled code crashed.",
        "See whether it runs by itself; build its compiled parts for that computer.",
    ),
)
"""What the environment saw: it counts whatever the program wrote."""
WRITTEN: Final = (
    OUT_OF_MEMORY,
    OTHER_PROCESSOR,
    Kind(
        rf"No module named '?{NAME}",
        "The Python module {0} is missing.",
        "Add its package to requirements.txt (or, without one, install it into .venv); if it is your own, put it into the folder.",
    ),
    Kind(
        r"cannot import name '(\w+)'",
        "{0} is not where it is imported from.",
        "Correct the import, or name the version of its package that has it.",
    ),
    Kind(
        rf"Cannot find (?:module|package) '(?![./]){NAME}'",
        "The package {0} is missing.",
        "Run `npm install {0}` in the folder.",
    ),
    Kind(
        rf"(?:Cannot find module|can't open file|Failed opening required|Could not open input file:|cannot load such file --) '?{NAME}",
        "The file {0} is missing.",
        "Correct its name, or build or put it into the folder.",
    ),
    Kind(
        r"Failed to find attribute|Error loading ASGI app|Application object must be callable",
        "Its application is not where the command says.",
        "Correct MODULE:NAME in the Procfile or in --command.",
    ),
    Kind(
        rf"{NAME}: cannot open shared object|version .(GLIBC\w*_[\d.]+)' not found|(NODE_MODULE_VERSION)",
        "That computer lacks what it was compiled against: {0}.",
        "Install it there, link it statically, or deploy with a Dockerfile.",
        True,
    ),
    Kind(
        r"SyntaxError|IndentationError|TabError|Parse error|syntax error",
        "Its code, or a file that it reads, has a mistake of syntax.",
        "Correct the line shown. If it runs for you, that computer has an older version of the language.",
    ),
    Kind(
        rf"KeyError: '{VARIABLE}'|{VARIABLE}[\"'`:]* (?:env\w* var\w* |setting |parameter )?(?:is |was )?(?:not (?:set|defined|specified)|required|missing|unset|unbound|must (?:be set|not be empty))"
        rf"|\b(?:missing|set|specify|env(?:ironment)? var\w*)\b[a-z :\"'`$]{{1,40}}?{VARIABLE}",
        "The variable {0} is not set.",
        SET,
    ),
    Kind(
        r"validation errors? for \w*Settings",
        "Its settings are not complete.",
        "Give each one shown with --env NAME=… or `colla secret set {name} NAME`.",
    ),
    Kind(
        r"read-only file system|readonly database|unable to open database|SQLITE_CANTOPEN",
        "It writes where nothing is kept: its own files are read-only.",
        "{keep}",
    ),
    Kind(
        r"no such table|relation \S+ does not exist",
        "Its database has no tables yet.",
        "Let its command make them first, and keep the database. {keep}",
    ),
    Kind(
        r"address already in use|EADDRINUSE",
        "Its port is taken, perhaps by itself.",
        "Start one server only, on the port in $PORT.",
    ),
    Kind(
        r"cannot assign requested address|EADDRNOTAVAIL|could not bind on any",
        "It listens on an address that it does not have here.",
        "Let it listen on $HOST and $PORT.",
    ),
    Kind(
        r"listen EACCES|\b(?:bind|listen)\b.*permission denied",
        "It may not open that port.",
        "Let it listen on the port in $PORT.",
    ),
    Kind(
        r"name resolution|name or service not known|network is unreachable|\bENOTFOUND|EAI_AGAIN|ENETUNREACH|could not (?:resolve|translate) host|no such host",
        "It calls another computer, and reaches only what it names.",
        "Deploy it with --internet (which it finds by $HTTPS_PROXY), or name that service under `uses` in colla.toml.",
        of_compose="Check the name. The Internet needs --internet, another service of the group `x-colla: {{uses: [NAME]}}`.",
    ),
    Kind(
        r"connection refused|ECONNREFUSED",
        "It calls something that does not run beside it, a database perhaps.",
        "Deploy both by a Compose file, or name that service under `uses` in colla.toml.",
        of_compose="Let it call the other container by its name, and wait for that with `depends_on` and a `healthcheck`.",
    ),
    Kind(
        r"authentication failed|access denied for user",
        "Its password is refused.",
        "Set the right one: colla secret set {name} NAME",
    ),
    Kind(
        r"can't start new thread|can(?:no|')t fork|pthread_create|resource temporarily unavailable|spawn .*EAGAIN",
        "It needs more than its {processes} processes and threads.",
        f"{TOML} limits.processes = {{more_processes}}",
        of_compose="Add to the Compose file: x-colla: {{processes: {more_processes}}}",
    ),
    Kind(
        r"too many open files",
        "It opens more files and connections than it may.",
        "Let it close those that it is done with.",
    ),
    Kind(
        r"no space left|disk is full|file too large|quota exceeded",
        "It has no room to write.",
        "Free some space on that computer, or let it write less.",
        True,
    ),
    Kind(
        r"EOF when reading a line|not a (?:tty|terminal)",
        "It asks a question, and nobody sits at its keyboard.",
        "Give it the answer by an option or with --env.",
    ),
    Kind(
        rf"(?:started:|sh: (?:line )?\d+:(?: exec:)?) {NAME}: Permission denied",
        "{0} is not executable.",
        "Run: chmod +x {0}",
    ),
    Kind(
        r"\\r['\u2019]: No such file|\^M",
        "A script has the line ends of Windows.",
        "Convert it: dos2unix FILE",
    ),
    Kind(
        r"(?:started:|sh: (?:line )?\d+:(?: exec:)?) ([\w.-]*/[\w./-]+): (?:No such file|not found)",
        "{0} is not there, or the interpreter that it names is not.",
        "Check the command, the file's first line `#!…`, and that it has no line ends of Windows.",
    ),
    Kind(
        rf"(?:started:|env:) \W?{NAME}\W?: No such file|: {NAME}: (?:command )?not found",
        "That computer has no program {0}.",
        "Check its spelling; add its package to the project, install it there, or deploy with a Dockerfile.",
        True,
    ),
    Kind(
        rf"no such file or directory\W+(?:\w+ )?'{NAME}'|TemplateNotFound: {NAME}",
        "The file {0} is missing.",
        "Put it into the folder and name it relative to that: a program sees nothing else of your computer.",
    ),
    Kind(
        r"permission denied|operation not permitted",
        "It does what its sandbox forbids.",
        "Let it listen on $PORT, and write only into $TMPDIR or a folder that is kept (--volume).",
        of_image="See that the image's USER may use the file or folder shown.",
        of_compose="See that the container's `user` may use the file or folder shown, and that `cap_drop` takes nothing that it needs.",
    ),
    Kind(
        r"unrecognized arguments|(?:unknown|no such|bad|invalid) option|arguments are required|^usage:",
        "Its command is not right.",
        "Correct it, in the Procfile or with --command.",
    ),
    Kind(
        r"DisallowedHost|ALLOWED_HOSTS",
        "It does not know the name by which it is asked.",
        'Add ".localhost" and its domains to ALLOWED_HOSTS.',
    ),
)
"""Of these the one on the latest line counts."""
ENDINGS: Final = (
    Kind(
        r"does not answer in HTTP|not answered in HTTP",
        "It takes connections, but hangs or speaks no plain HTTP.",
        'Switch its own TLS off. For another protocol, begin colla.toml with: protocol = "tcp"',
        of_compose="Switch its own TLS off. For another protocol, add to the Compose file: x-colla: {{protocol: tcp}}",
    ),
    Kind(
        r"nothing listens",
        "It runs, but opened no port in time.",
        "Let it listen on $PORT. If it is only slow, begin colla.toml with: healthcheck.start_period_s = {more_s}"
        '; if it serves nothing, as a bot, with the two lines: protocol = "tcp" and socket_activation = true',
        of_compose="Say in the Compose file where it listens: x-colla: {{port: SERVICE:PORT}}",
    ),
    Kind(
        r"not ready within",
        "Its health check does not pass.",
        "Correct --healthcheck, or [healthcheck] in colla.toml; `start_period_s` there gives it longer.",
        of_compose="Correct --healthcheck, or its `healthcheck`; `start_period` there gives it longer.",
    ),
    Kind(
        r"with code 0\b",
        "It was done, or went into the background: a service has to go on serving.",
        "Give the command that starts its server in the foreground: --command '…'",
    ),
    Kind(
        r"SIGKILL|code 137\b|killed from outside",
        "Something killed it, perhaps for want of memory.",
        f"Look at that computer's memory. {OUT_OF_MEMORY.hint}",
        True,
        of_compose=f"Look at that computer's memory. {OUT_OF_MEMORY.of_compose}",
    ),
    Kind(
        r"could not be (?:started|fetched|made)|were damaged|^(?-i:[a-z])",
        "That computer could not run it.",
        "`colla doctor` there says more; --allow names others.",
        True,
    ),
)
"""What is left to say where nothing that it wrote is of a known kind."""
ERROR: Final = re.compile(r"(Error|Exception)\b.*:|\b(?i:fatal|panic|error)\b")
NOISE: Final = re.compile(
    r"^\s*(at .*[\d)] ?\{?|[~^]*|Node\.js v.*)$|<frozen |HaltServer|Worker (failed to boot|\(pid)|Shutting down"
)
OF_NOTHING: Final = re.compile(r"\bundefined\b|NoneType|\bnil\b")
READS: Final = re.compile(rf"(?:process\.env\.|(?:process\.env\[|getenv\(|environ\.get\()[\"']){VARIABLE}")
GIVEN: Final = ("PORT", "HOST", "HOME", "PATH", "TMPDIR")
COLOURS: Final = re.compile(r"\x1b\[[0-9;]*m")


def cause_of(ending: str, written: Sequence[str], specification: Specification) -> Cause:
    """`ending` is what the computer says of it, `written` the program's last lines."""
    lines = [COLOURS.sub("", line[:LINE_CHARS_MAX]) for line in written]
    lines = [line for line, _ in groupby(lines) if not NOISE.search(line)]
    end, ending = len(lines), ending[: 4 * LINE_CHARS_MAX]
    error = next((at for at in reversed(range(end)) if ERROR.search(lines[at])), None)
    # Indented lines quote code; a warning, or what it outlived long ago, is not what it ended of.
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
    hint = f"Mend that and deploy again; `colla logs {specification.name}` has more of what it wrote."
    if not lines:
        return Cause("It wrote nothing.", "Run its command by yourself, or let it say why it ends.", ())
    last = end - 1 if error is None else error
    shown = _last(lines[: last + 4])
    if OF_NOTHING.search(lines[last]):
        # Most languages give nothing for a variable that is not set, and fail where that is used: they quote that line.
        for name in READS.findall(" ".join(lines[max(0, last - 1) : last])):
            if name not in (*GIVEN, *specification.env, *specification.secrets):
                text = f"It fails where it reads the variable {name}, which it was not deployed with."
                return Cause(text, SET.format(name, name=specification.name), shown)
    return Cause(f"It says: {lines[last].strip().rstrip('.')}.", hint, shown)


def _last(lines: list[str]) -> tuple[str, ...]:
    """The last few; before them the place in its own code, where a trace through others' would hide that."""
    own = max((at for at, line in enumerate(lines) if 'File "/app/' in line), default=len(lines))
    hidden = [*lines[own : own + 2], "  …"] if own + 2 < len(lines) - LINES_SHOWN else []
    return (*hidden, *lines[-LINES_SHOWN:])


def _with_call(lines: list[str], at: int) -> str:
    """Python names the call that was refused only on the line before."""
    return f"bind {lines[at]}" if at and ".bind(" in lines[at - 1] else lines[at]


def _keep_hint(specification: Specification, line: str) -> str:
    if specification.programs:
        return "Name the folder that it writes into under its `volumes`, without `:ro`."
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
    """That no computer takes the service; `reasons` has the name of each, and why not."""
    mib, kind = specification.limits.memory_bytes >> 20, specification.environment
    steps = {
        "memory": f"It asks for {mib} MiB: ask for less with --memory, deactivate another service, or give more: colla node contribute --memory SIZE",
        "disk": "Make it smaller, or give more: colla node contribute --disk SIZE",
        "environment": f"On one of them, add {kind} to what it runs: colla node contribute --environments {','.join(dict.fromkeys(('static', kind)))}",
        "label": "Take it out of [labels] in colla.toml, or label one: colla node contribute --label KEY=VALUE",
        "Internet": "On one of them: colla node contribute --egress",
        "other computers": "Name others with --allow.",
    }
    said = " ".join(reason for _, reason in reasons)
    hint = next(
        (step for word, step in steps.items() if word in said),
        "Let one give more: colla node contribute --contribute all",
    )
    lines = "".join(f"\n  {name}: {reason}" for name, reason in reasons)
    return CollaError(
        "no_capacity", f"No computer that is here has room for {specification.name}.{lines}", hint
    )


def unkept_text(name: str, files: Sequence[str]) -> str:
    """That a program has written these files, which end with it, and how to keep such."""
    at_home = any(file.startswith("~") for file in files)
    how = how_to_keep("~") if at_home else f"Let it write into $COLLA_DATA. {how_to_keep('/data')}"
    return f"{name} has written {', '.join(files)}: that is lost when it moves or is updated. {how}"
