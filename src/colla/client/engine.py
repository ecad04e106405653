"""Images by their name or from a Dockerfile, through the container engine of the computer that deploys.

The engine's own program is run, so that its logins, mirrors and caches count as they do for its owner. Only this computer ever
talks to a registry: the group's computers get images from each other.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from colla.client.images import unpack_image
from colla.model.errors import CollaError

Say = Callable[[str], None]
LAST_LINES_MAX: Final = 12
LINE_CHARACTERS_MAX: Final = 2000
_NAME: Final = re.compile(r"[A-Za-z0-9][\w.:/@+-]{0,511}")
_FROM: Final = re.compile(
    r"^(\s*FROM\s+(?:--\S+\s+)*)(\S+)(?=\s+AS\s+\S+\s*$|\s*$)", re.IGNORECASE | re.MULTILINE
)
_COPY_FROM: Final = re.compile(r"^(\s*COPY\s+(?:--\S+\s+)*--from=)(\S+)", re.IGNORECASE | re.MULTILINE)
_STAGE: Final = re.compile(r"^\s*FROM\s.*\sAS\s+(\S+)", re.IGNORECASE | re.MULTILINE)
_HINTS: Final = (
    ("toomanyrequests|rate limit", "The registry wants a pause: try later, or log in with `{engine} login`."),
    (
        "no image found in|no matching manifest",
        "It is not made for this kind of processor: choose another tag.",
    ),
    ("docker daemon|docker.sock", "Start Docker, and see that `docker ps` works for you."),
    ("denied|unauthorized|authentication", "Check its name; if it is private, log in with `{engine} login`."),
    ("manifest unknown|name unknown|not found", "Check its name and its tag."),
    ("no space left", "Make room on this disk: `{engine} image prune`."),
    ("", "See that this computer reaches the registry: `{engine} pull {name}`."),
)


def full_name(name: str) -> str:
    """The name with the registry that Docker means by it; Podman on Debian refuses short ones."""
    first, slash, _ = name.partition("/")
    if not slash:
        return f"docker.io/library/{name}"
    return name if first == "localhost" or "." in first or ":" in first else f"docker.io/{name}"


def pull_image(name: str, folder: Path, say: Say, platform: str = "") -> None:
    """Write that image into the new `folder`; `say` hears how it goes. Blocks. Raises `CollaError`.

    As with Compose, one that the engine has is not fetched again, unless its tag is `latest` or a platform is named.
    """
    if not _NAME.fullmatch(name):
        raise CollaError("bad_image", f"{name!r} is no name of an image.", "One is postgres:16.")
    engine, full = _engine(), full_name(name)
    asked = "{{.Id}} {{.Os}}/{{.Architecture}} {{.RepoTags}}"
    missing, said = _run([engine, "image", "inspect", "--format", asked, name])
    here = "" if missing or not _is_for(said[-1].split()[1], platform) else said[-1].split()[0]
    own = bool(here) and f"localhost/{name.removeprefix('localhost/')}" in said[-1]
    moving = name.endswith(":latest") or ":" not in name.rpartition("/")[2]
    if not here or ((moving or platform) and not own):
        say(f"Fetching {full}")
        failed, said = _run([engine, "pull", *_option("platform", platform), full], say)
        if failed and not here:
            hint = next(hint for signs, hint in _HINTS if re.search(signs, said[-1], re.IGNORECASE))
            text = f"The image {name} cannot be fetched: {said[-1].removeprefix('Error: ')}"
            raise CollaError("image_not_pulled", text, hint.format(engine=engine, name=full))
        if failed:
            say(f"No newer {name} can be fetched: the one that is here is taken.")
        else:
            here = full
    _save(engine, here, folder)


def _is_for(made_for: str, platform: str) -> bool:
    """Whether an image for `linux/arm64` does where `linux/arm64/v8`, `aarch64` or nothing is asked for."""
    parts = platform.replace("x86_64", "amd64").replace("aarch64", "arm64").split("/")
    return platform in ("", "linux") or made_for.partition("/")[2] in parts


def build_image(
    context: Path,
    folder: Path,
    say: Say,
    dockerfile: Path | None = None,
    args: Mapping[str, str] | None = None,
    target: str = "",
    platform: str = "",
) -> None:
    """Build `context` and write the image into the new `folder`; `dockerfile` counts from `context`. Blocks. Raises `CollaError`."""
    engine = _engine()
    usual = "Containerfile" if (context / "Containerfile").exists() else "Dockerfile"
    recipe = context / (dockerfile or usual)
    try:
        text = recipe.read_text(errors="surrogateescape")
    except OSError as error:
        raise CollaError(
            "image_not_built", f"{recipe} cannot be read: {error.strerror}.", "Check its path."
        ) from None
    with tempfile.TemporaryDirectory(prefix="colla-build-") as scratch:
        number = Path(scratch) / "id"
        words = [
            engine,
            "build",
            f"--iidfile={number}",
            *_option("target", target),
            *_option("platform", platform),
        ]
        words += [f"--build-arg={name}={value}" for name, value in (args or {}).items()]
        used = recipe.absolute()
        if engine == "podman":
            used = Path(scratch) / "Dockerfile"
            used.write_text(with_full_names(text, args or {}), errors="surrogateescape")
            # Its own format would drop HEALTHCHECK and SHELL.
            words.append("--format=docker")
        failed, said = _run([*words, f"--file={used}", str(context.absolute())], say)
        if failed:
            text = "\n  ".join([f"{recipe} does not build:", *said])
            raise CollaError("image_not_built", text, "Mend the step that failed, and deploy again.")
        _save(engine, number.read_text().strip(), folder)


def with_full_names(dockerfile: str, args: Mapping[str, str]) -> str:
    """The Dockerfile, naming its images as `full_name` does."""
    stages = {"scratch", *map(str.lower, _STAGE.findall(dockerfile))}
    defaults = re.findall(r"""^\s*ARG\s+(\w+)=["']?([^\s"']*)""", dockerfile, re.IGNORECASE | re.MULTILINE)
    values = dict(reversed(defaults)) | dict(args)

    def full(found: re.Match[str]) -> str:
        name = re.sub(
            r"\$(?:\{(\w+)\}|(\w+))", lambda used: values.get(used[1] or used[2], used[0]), found[2]
        )
        no_image = name.lower() in stages or name.isdigit() or "$" in name.partition(":")[0]
        return found[0] if no_image else found[1] + full_name(name)

    return _COPY_FROM.sub(full, _FROM.sub(full, dockerfile))


def remove_with_volumes(folder: Path) -> None:
    """Delete a node's folder: what containers wrote into it belongs to ids that only the engine has. Raises `OSError`."""
    try:
        shutil.rmtree(folder)
    except PermissionError:
        if not shutil.which("podman") or _run(["podman", "unshare", "rm", "-rf", "--", str(folder)])[0]:
            raise


def _engine() -> str:
    for engine in ("podman", "docker"):
        if shutil.which(engine):
            return engine
    text = "Images are fetched and built by a container engine, and there is none on this computer."
    raise CollaError("no_engine", text, "Install Podman (`sudo apt install podman`), or deploy where one is.")


def _option(name: str, value: str) -> list[str]:
    return [f"--{name}={value}"] if value else []


def _save(engine: str, image: str, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as scratch:
        archive = Path(scratch) / "image.tar"
        failed, said = _run([engine, "save", f"--output={archive}", image])
        if failed:
            text = f"{engine} does not hand over the image: {said[-1]}"
            raise CollaError("bad_image", text, f"See that there is room in {folder.parent}.")
        unpack_image(archive, folder)


def _run(words: list[str], say: Say | None = None) -> tuple[int, list[str]]:
    """Its exit code and its last lines, one at least."""
    last: deque[str] = deque(maxlen=LAST_LINES_MAX)
    with subprocess.Popen(
        words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace"
    ) as process:
        assert process.stdout is not None, "it was given a pipe"
        while line := process.stdout.readline(LINE_CHARACTERS_MAX):
            if line := line.strip():
                last.append(line)
                if say is not None:
                    say(line)
    return process.returncode, list(last) or ["it does not say why"]
