"""Pulls and builds container images with Podman or Docker on the deploying machine.

The engine's own CLI is used, so the user's logins, mirrors and caches apply. Only the deploying machine
contacts a registry. Nodes get images from each other.
"""

import json
import re
import shutil
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from colla.files.text_files import TextFileError, read_text_file
from colla.host import engine_images
from colla.host.bundle import get_local_platform
from colla.http.destinations import is_internal_host
from colla.model.errors import CollaError
from colla.model.kubernetes import PINNED_IMAGE
from colla.project.images import PINNED_REFERENCE_FILE, unpack_image

ProgressReporter = Callable[[str], None]
LAST_LINES_MAX: Final = 12
LINE_CHARACTERS_MAX: Final = 2000
_NAME: Final = re.compile(r"[A-Za-z0-9][\w.:/@+-]{0,511}")
_FROM: Final = re.compile(
    r"^([ \t]*FROM\s+(?:--\S+\s+)*)(\S+)(?=\s+AS\s+\S+\s*$|\s*$)", re.IGNORECASE | re.MULTILINE
)
_COPY_FROM: Final = re.compile(r"^([ \t]*COPY\s+(?:--\S+\s+)*--from=)(\S+)", re.IGNORECASE | re.MULTILINE)
_STAGE: Final = re.compile(r"^[ \t]*FROM\s.*\sAS\s+(\S+)", re.IGNORECASE | re.MULTILINE)
_PASSING_FAILURE: Final = re.compile(r"dial tcp|toomanyrequests|rate limit|timeout")
_NO_CONNECTION: Final = re.compile(rf"{_PASSING_FAILURE.pattern}|unauthorized|denied")
_PLATFORM_NOT_SAVED: Final = re.compile(r"no suitable export target|content digest \S+ not found")
_FILE_TRANSPORTS: Final = ("dir", "oci", "oci-archive", "docker-archive", "tarball", "sif", "ostree")
_OTHER_ARCHITECTURE: Final = re.compile(
    "no image found in|no match(ing manifest| for platform)|(match|provide) the specified platform",
    re.IGNORECASE,
)
_REBUILD_OPTIONS: Final = {"podman": [["--no-cache"]], "docker": [["--no-cache"], ["--no-cache", "--pull"]]}
"""Docker 20.10 replaces a base of another platform only with `--pull`, which fails for a local base."""
_HINTS: Final = (
    (
        "toomanyrequests|rate limit",
        "The registry's rate limit was reached. Try again later, or log in with `{engine} login`.",
    ),
    ("docker daemon|docker.sock", "Start Docker, and check that `docker ps` works for your user."),
    ("denied|unauthorized|authentication", "Check its name; if it is private, log in with `{engine} login`."),
    ("manifest unknown|name unknown|not found", "Check its name and its tag."),
    ("no space left", "Free disk space, for example with `{engine} image prune`."),
    ("", "Check that this machine can reach the registry: `{engine} pull {name}`."),
)


class _LocalImage(NamedTuple):
    id: str
    platform: str
    tags: str

    def is_built_as(self, name: str) -> bool:
        return f"localhost/{name.removeprefix('localhost/')}" in self.tags


class _ImageIndexEntry(msgspec.Struct):
    digest: str
    platform: dict[str, object] = {}


class _ImageIndex(msgspec.Struct):
    manifests: list[_ImageIndexEntry] | None = None


def qualify_image_name(name: str) -> str:
    """Return an image name with the registry that Docker would assume, such as `docker.io/library/nginx`.

    A name that already has a registry is unchanged. This is needed because Podman on Debian rejects short
    names.

    Raises:
        CollaError: `bad_image` for a name such as `tarball:/path`, from which Podman would read local files.
    """
    first, slash, _ = name.partition("/")
    if slash and ":" in first and first.partition(":")[0] in _FILE_TRANSPORTS:
        hint = "Name an image in a registry, or load the archive with `podman load` and use its name."
        raise CollaError("bad_image", f"The image {name!r} refers to a file on this computer.", hint)
    if not slash:
        return f"docker.io/library/{name}"
    return name if first == "localhost" or "." in first or ":" in first else f"docker.io/{name}"


def pull_image(name: str, directory: Path, report: ProgressReporter, platform: str = "") -> str:
    """Pull a container image with Podman or Docker, and unpack it into the new `directory`. This blocks.

    An image that is already present for the platform is not pulled again, unless its tag is `latest` or
    missing. A locally built image is never pulled. If the pull fails, a local image of the right platform is
    used.

    Args:
        report: Receives progress messages.
        platform: The platform to get, such as `linux/arm64`, or "" for the engine's choice.

    Returns:
        The engine's reference to the image.

    Raises:
        CollaError: `bad_image`, `no_engine`, `image_other_architecture` or `image_not_pulled`.
    """
    _check_image_name(name)
    engine = _engine()
    full = qualify_image_name(name)
    local = _inspect_image(engine, name)
    fits = local is not None and _matches_platform(local.platform, platform)
    is_floating_tag = name.endswith(":latest") or ":" not in name.rpartition("/")[2]
    # Docker refuses to pull a second platform under one digest, so `_export_platform` gets that.
    is_fixed = local is not None and ("@" in name or local.is_built_as(name))
    is_pulled = False
    if not is_fixed and (is_floating_tag or not fits):
        report(f"Fetching {full}")
        failed, output = _pull_by_name(engine, full, platform, report)
        if not failed:
            local = _inspect_image(engine, full)
            is_pulled = True
        elif local is None or (not fits and _PASSING_FAILURE.search(output[-1])):
            raise _not_pulled_error(engine, name, output[-1])
        elif fits:
            report(f"Could not pull a newer {name}, so the local image is used.")
    if local is None:
        raise _not_pulled_error(engine, name, "it was removed at once")
    if _read_architecture(platform):
        try:
            _export_platform(engine, name, local.id, platform, directory, report)
        except CollaError as error:
            if error.code != "image_other_architecture":
                raise
            text = f"The image {name} is not available for {platform}. {error.message}"
            raise CollaError(error.code, text, "Choose another tag, or build it for that platform.") from None
    else:
        _export_image(engine, local.id, directory, report)
    reference = _find_pinned_reference(engine, name, local.id)
    if reference and ("@" in name or is_pulled or _is_in_registry(engine, reference, platform)):
        (directory / PINNED_REFERENCE_FILE).write_text(reference, "ascii")
    return local.id


def _pull_by_name(engine: str, name: str, platform: str, report: ProgressReporter) -> tuple[int, list[str]]:
    """Pull an image as `_run` would, and make sure that the engine knows its digest.

    Docker's classic store leaves the digest of an index with the platform that was pulled first. Any other
    would look like a local build, for which there is no release to keep and no further architecture.
    """
    pull = [engine, "pull", *_format_option("platform", platform), name]
    failed, output = _run(pull, report)
    found = re.search(r"(?m)^Digest: (sha256:[0-9a-f]{64})$", "\n".join(output))
    if failed or not found or found[1].removeprefix("sha256:") in list_image_digests(name):
        return failed, output
    # This removes no tag, and no image that a container uses.
    is_kept, _ = _run([engine, "image", "rm", "--no-prune", f"{find_repository(name)}@{found[1]}"])
    return (failed, output) if is_kept else _run(pull)


def _inspect_image(engine: str, name: str) -> _LocalImage | None:
    columns = "{{.Id}} {{.Os}}/{{.Architecture}} {{.RepoTags}}"
    missing, output = _run([engine, "image", "inspect", "--format", columns, name])
    return None if missing else _LocalImage(*output[-1].split(maxsplit=2))


def _has_containerd_store(engine: str) -> bool:
    """Return whether the engine is Docker with the store in which one image holds several platforms."""
    status = [engine, "info", "--format", "{{.DriverStatus}}"]
    return engine == "docker" and any("io.containerd.snapshotter" in line for line in _run(status)[1])


def _is_in_registry(engine: str, reference: str, platform: str) -> bool:
    """Return whether a local image's digest is a registry's. The containerd store gives one to any build."""
    pull = [engine, "pull", *_format_option("platform", platform), reference]
    return not _has_containerd_store(engine) or not _run(pull)[0]


def check_registry(name: str) -> None:
    """Refuse an image that a project or a catalog names, if its registry is in this computer's network.

    A registry from which the engine already has an image is exempt, because the user has chosen it before.

    Raises:
        CollaError: `bad_image`, `no_engine`, `engine_failed` or `image_not_pulled`.
    """
    _check_image_name(name)
    registry = qualify_image_name(name).partition("/")[0]
    if registry in ("docker.io", "localhost") or not is_internal_host(registry):
        return
    repositories = engine_images.run_engine(engine := _engine(), "images", "--format={{.Repository}}")
    if not any(repository.startswith(f"{registry}/") for repository in repositories.split()):
        text = f"The image {name} was not fetched, because its registry is not on the public Internet."
        hint = f"If it is your own registry, run `{engine} pull {name}` on this computer, and try again."
        raise CollaError("image_not_pulled", text, hint)


def _check_image_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise CollaError(
            "bad_image", f"{name!r} is not a valid image name.", "Use a name such as postgres:16."
        )


def _not_pulled_error(engine: str, name: str, last_line: str) -> CollaError:
    text = f"The image {name} cannot be fetched: {last_line.removeprefix('Error: ')}"
    if _OTHER_ARCHITECTURE.search(last_line):
        hint = "The image is not available for this CPU architecture. Choose another tag."
        return CollaError("image_other_architecture", text, hint)
    hint = next(hint for signs, hint in _HINTS if re.search(signs, last_line, re.IGNORECASE))
    return CollaError("image_not_pulled", text, hint.format(engine=engine, name=qualify_image_name(name)))


def refresh_image(name: str, report: ProgressReporter, platform: str = "") -> None:
    """Pull the image to which a tag now points, whatever the engine already has. This blocks.

    An image below `localhost/` has no registry and stays as it is, like one that is present by its digest.

    Raises:
        CollaError: `bad_image`, `no_engine`, `image_other_architecture` or `image_not_pulled`.
    """
    _check_image_name(name)
    engine = _engine()
    full = qualify_image_name(name)
    if not full.startswith("localhost/") and not ("@" in name and _inspect_image(engine, full)):
        report(f"Checking {full}")
        failed, output = _pull_by_name(engine, full, platform, report)
        if failed:
            raise _not_pulled_error(engine, name, output[-1])


def list_image_digests(name: str) -> list[str]:
    """Return the hexadecimal ID and registry digests of the engine's image `name`, or none if it lacks it.

    Two images are the same release if they share any of these. The ID alone would not tell, because it
    differs between engines and between processor architectures.

    Raises:
        CollaError: `bad_image` for an invalid name, or `no_engine`.
    """
    _check_image_name(name)
    inspect = [_engine(), "image", "inspect", "--format", "{{.Id}} {{.RepoDigests}}"]
    for reference in (qualify_image_name(name), name):
        missing, output = _run([*inspect, reference])
        if not missing:
            return list(dict.fromkeys(re.findall(r"\b[0-9a-f]{64}\b", output[-1])))
    return []


def list_image_volumes(name: str) -> list[str]:
    """Return the `VOLUME` paths of the engine's image `name`. Raises `CollaError` (`image_not_pulled`)."""
    _check_image_name(name)
    engine = _engine()
    for reference in (qualify_image_name(name), name):
        # A template that names `Volumes` would fail if the engine omits the empty key.
        command = [engine, "image", "inspect", "--format", "{{json .Config}}", reference]
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False
        )
        if not done.returncode:
            return sorted((json.loads(done.stdout) or {}).get("Volumes") or ())
    raise _not_pulled_error(engine, name, done.stderr.strip())


def _list_repository_digests(engine: str, name: str, image: str) -> list[str]:
    """Return the references by digest that a local image has in the repository of `name`."""
    listing = [engine, "image", "inspect", "--format", "{{range .RepoDigests}}{{println .}}{{end}}", image]
    # Another repository with the same image could list anything for the other architectures.
    return [
        reference
        for reference in _run(listing)[1]
        if "@sha256:" in reference and find_repository(reference) == find_repository(name)
    ]


def _find_pinned_reference(engine: str, name: str, image: str) -> str:
    """Return how a cluster can pull the same image, preferably for any architecture, or "" if it cannot."""
    if "@" in name:
        found = [f"{find_repository(name)}@{name.partition('@')[2]}"]
    else:
        found = list(map(qualify_image_name, _list_repository_digests(engine, name, image)))
    references = [
        reference
        for reference in found
        if PINNED_IMAGE.fullmatch(reference) and not reference.startswith("localhost/")
    ]
    # Podman lists the digests of both the index and the image. Only an index has `manifests`.
    for reference in references if len(references) > 1 else ():
        shown = subprocess.run([engine, "manifest", "inspect", reference], capture_output=True, text=True)
        if '"manifests"' in shown.stdout:
            return reference
    return references[0] if references else ""


def pull_same_release(
    name: str, image: str, architecture: str, directory: Path, report: ProgressReporter
) -> None:
    """Pull another architecture of an image that was pulled before, and unpack it into the new `directory`.

    The image is found by digest in the index that `image` came from. Its tag may have moved since, and a
    pull by tag would also replace the image that the user has under that name.

    Args:
        name: The image's name.
        image: The result of `pull_image` for it.
        architecture: The processor as images name it, such as `arm64`.
    Raises:
        CollaError: `image_other_architecture` if there is no such image, or `image_not_pulled`.
    """
    _export_platform(_engine(), name, image, f"linux/{architecture}", directory, report)


def _export_platform(
    engine: str, name: str, image: str, platform: str, directory: Path, report: ProgressReporter
) -> None:
    if _export_if_present(engine, image, platform, directory, report):
        return
    architecture = _read_architecture(platform)
    why = "It was built on this computer."
    for reference in _list_repository_digests(engine, name, image):
        if reference.startswith("localhost/"):
            break
        if _can_save_platform(engine):  # That store adds a platform to an image, also through a mirror.
            report(f"Fetching {name} for {architecture}")
            failed = _run([engine, "pull", f"--platform={platform}", reference], report)[0]
            if not failed and _export_if_present(engine, image, platform, directory, report):
                return
        done = subprocess.run([engine, "manifest", "inspect", reference], capture_output=True, text=True)
        # Podman also fails for an image that has no index, and therefore only one architecture.
        if done.returncode and "single images" not in done.stderr:
            why = f"Its list of architectures cannot be read: {done.stderr.strip().removesuffix('.')}."
            if _NO_CONNECTION.search(done.stderr):
                break
            if engine == "docker":
                why += " If Docker is older than version 23, upgrade it or install Podman."
            continue
        why = "Its registry has none."
        if digest := _find_in_index(done.stdout, architecture):
            report(f"Fetching {name} for {architecture}")
            wanted = f"{reference.partition('@')[0]}@{digest}"
            failed, output = _run([engine, "pull", f"--platform=linux/{architecture}", wanted], report)
            if failed:
                text = f"The image {name} for {architecture} cannot be fetched: {output[-1]}"
                raise CollaError("image_not_pulled", text, "Deploy again.")
            _export_image(engine, wanted, directory, report)
            return
    raise CollaError("image_other_architecture", why)


def _export_if_present(
    engine: str, image: str, platform: str, directory: Path, report: ProgressReporter
) -> bool:
    """Unpack a local image if the engine has it for `platform` and can save that. Return whether it did."""
    local = _inspect_image(engine, image)
    if not (_can_save_platform(engine) or (local and _matches_platform(local.platform, platform))):
        return False
    try:
        _export_image(engine, image, directory, report, platform)
    except CollaError as error:
        if not _PLATFORM_NOT_SAVED.search(error.message):
            raise
        return False
    return True


def _can_save_platform(engine: str) -> bool:
    """Return whether `save` needs `--platform` and has it. Docker added it in version 28."""
    return _has_containerd_store(engine) and any(
        "--platform" in line for line in _run([engine, "save", "--help"])[1]
    )


def find_repository(name: str) -> str:
    """Return an image's name with its registry, but without its tag or digest."""
    return re.sub(r":[^/:]*$", "", qualify_image_name(name.partition("@")[0]))


def _find_in_index(text: str, architecture: str) -> str:
    """Return the digest of the Linux image for an architecture in an image index, or "" if there is none."""
    try:
        entries = msgspec.json.decode(text, type=_ImageIndex).manifests or []
    except msgspec.DecodeError:
        return ""  # The engine prints nothing for a reference that names a single image.
    wanted = ("linux", architecture)
    return next(
        (
            entry.digest
            for entry in entries
            if (entry.platform.get("os"), entry.platform.get("architecture")) == wanted
        ),
        "",
    )


def _matches_platform(image_platform: str, platform: str) -> bool:
    """Return whether an image fits a platform, as `linux/arm64` fits `linux/arm64/v8`, `aarch64` or none."""
    return _read_architecture(platform) in ("", image_platform.partition("/")[2])


def _read_architecture(platform: str) -> str:
    """Return the processor in a platform such as `linux/arm64/v8` or `aarch64`, or "" if it names none."""
    parts = platform.replace("x86_64", "amd64").replace("aarch64", "arm64").split("/")
    return next((part for part in parts if part != "linux"), "")


def build_image(
    context: Path,
    directory: Path,
    report: ProgressReporter,
    dockerfile: Path | None = None,
    args: Mapping[str, str] | None = None,
    target: str = "",
    platform: str = "",
) -> None:
    """Build an image from the directory `context` and unpack it into the new `directory`. This blocks.

    Args:
        report: Receives the build's output, line by line.
        dockerfile: The Dockerfile's path, relative to `context`.
        args: The build arguments.
        target: The build stage to produce.
    Raises:
        CollaError: `no_engine`, `image_not_built` or `bad_image`.
    """
    engine = _engine()
    usual = "Containerfile" if (context / "Containerfile").exists() else "Dockerfile"
    recipe = context / (dockerfile or usual)
    try:
        text = read_text_file(recipe, "surrogateescape")
    except TextFileError as error:
        raise CollaError("image_not_built", error.message, error.hint) from None
    # The tag marks the image as colla's, which lets a node prune it later.
    repository = engine_images.get_build_repository(
        repr((recipe.resolve(), context.resolve(), target, platform))
    )
    image = f"{repository}:{int(time.time())}"
    with tempfile.TemporaryDirectory(prefix="colla-build-") as scratch:
        command = [
            engine,
            "build",
            f"--tag={image}",
            *_format_option("target", target),
            *_format_option("platform", platform),
        ]
        command += [f"--build-arg={name}={value}" for name, value in (args or {}).items()]
        used = recipe.absolute()
        if engine == "podman":
            used = Path(scratch) / "Dockerfile"
            used.write_text(qualify_dockerfile_images(text, args or {}), "utf-8", "surrogateescape")
            # Podman's default OCI format would drop HEALTHCHECK and SHELL.
            command.append("--format=docker")
        command += [f"--file={used}", str(context.absolute())]
        failed, output = _run(command, report)
        # An engine may take a cached step or a base image of another architecture, from an earlier deploy.
        native = f"linux/{_read_architecture(get_local_platform().partition('-')[2])}"
        wanted = platform or native
        for options in () if "--platform=linux/" in text else _REBUILD_OPTIONS[engine]:
            if failed:
                is_foreign = _matches_platform(native, wanted) and "exec format error" in " ".join(output)
            else:
                built = _inspect_image(engine, image)
                is_foreign = built is not None and not _matches_platform(built.platform, wanted)
            if not is_foreign:
                break
            afresh = [*options, *_format_option("platform", "" if platform else wanted)]
            failed, output = _run([*command[:2], *afresh, *command[2:]], report)
        if failed:
            text = "\n  ".join([f"The build of {recipe} failed:", *output])
            raise CollaError("image_not_built", text, "Fix the step that failed, and deploy again.")
        _export_image(engine, image, directory, report, platform)


def qualify_dockerfile_images(dockerfile: str, args: Mapping[str, str]) -> str:
    """Return a Dockerfile's text with `docker.io` added to short image names in `FROM` and `COPY --from`.

    Podman may reject short names. References to build stages are left alone.

    Args:
        args: The build arguments, which are substituted into image names.
    """
    stages = {"scratch", *map(str.lower, _STAGE.findall(dockerfile))}
    defaults = re.findall(r"""^[ \t]*ARG\s+(\w+)=["']?([^\s"']*)""", dockerfile, re.IGNORECASE | re.MULTILINE)
    values = dict(reversed(defaults)) | dict(args)

    def full(found: re.Match[str]) -> str:
        name = re.sub(
            r"\$(?:\{(\w+)\}|(\w+))", lambda used: values.get(used[1] or used[2], used[0]), found[2]
        )
        no_image = name.lower() in stages or name.isdigit() or "$" in name.partition(":")[0]
        return found[0] if no_image else found[1] + qualify_image_name(name)

    return _COPY_FROM.sub(full, _FROM.sub(full, dockerfile))


def _engine() -> str:
    for engine in ("podman", "docker"):
        if shutil.which(engine):
            return engine
    text = "Pulling and building images requires a container engine, and none is installed on this machine."
    raise CollaError(
        "no_engine",
        text,
        "Install Podman (`sudo apt install podman`), or deploy from a machine that has Podman or Docker.",
    )


def _format_option(name: str, value: str) -> list[str]:
    return [f"--{name}={value}"] if value else []


def _export_image(
    engine: str, image: str, directory: Path, report: ProgressReporter, platform: str = ""
) -> None:
    option = [f"--platform={platform}"] if _read_architecture(platform) and _can_save_platform(engine) else []
    report("Packing the image")  # Otherwise the last line of the engine, a bare ID, would stay on display.
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        archive = Path(scratch) / "image.tar"
        failed, output = _run([engine, "save", *option, f"--output={archive}", image])
        if failed:
            text = f"{engine} could not export the image: {output[-1]}"
            raise CollaError("bad_image", text, f"Check that there is free space in {directory.parent}.")
        unpack_image(archive, directory)


def _run(command: list[str], report: ProgressReporter | None = None) -> tuple[int, list[str]]:
    """Run a command, and return its exit code and its last output lines (at least one)."""
    last: deque[str] = deque(maxlen=LAST_LINES_MAX)
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace"
    ) as process:
        assert process.stdout is not None, "it was given a pipe"
        while line := process.stdout.readline(LINE_CHARACTERS_MAX):
            if line := line.strip():
                last.append(line)
                if report is not None:
                    report(line)
    return process.returncode, list(last) or ["no error message was printed"]
