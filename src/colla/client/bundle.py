"""Finds the installer bundle and builds invites from it. The bundle is one file with colla and its own
Python.

Invariants:
- A node distributes only the bundle that it was installed from, or one that its owner built.
- The install command runs a download only if its SHA-256 matches.
- The join token never appears in the arguments of a process.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from colla.model.bundle_header import (
    HEADER_BYTES_MAX,
    BundleHeader,
    name_bundle_file,
    name_bundle_platform,
    parse_bundle_header,
)
from colla.model.errors import CollaError

BUNDLE_VARIABLE = "COLLA_BUNDLE"
"""The environment variable with the path of the bundle to distribute. An empty value disables that."""
INSTALLED_BUNDLE = Path(sys.prefix, "bundle.sh")
CHECKOUT_BUNDLES = Path(__file__).parents[3] / "dist"
"""The directory into which `make bundle` writes one bundle per platform."""
MAKE_HINT = "Run `make bundle` in colla's checkout to create invites that also install colla."
SAFE_ADDRESS = re.compile(r"[A-Za-z0-9][A-Za-z0-9.-]{0,252}:[0-9]{1,5}")
"""The addresses allowed in the install command. They contain no shell metacharacters."""


def get_local_platform() -> str:
    """Return this machine's platform as bundles name it, such as `linux-aarch64`."""
    return name_bundle_platform(sys.platform, platform.machine())


def read_bundle_header(file: Path) -> BundleHeader:
    """Return the version and platform that a bundle declares.

    Raises:
        CollaError: `not_a_bundle` if the file cannot be read or has no valid header.
    """
    try:
        with file.open("rb") as content:
            return parse_bundle_header(content.read(HEADER_BYTES_MAX))
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        hint = "Use a file that `make bundle` wrote into dist/ in colla's checkout."
        raise CollaError("not_a_bundle", f"{file} is not a bundle of colla: {why}.", hint) from None


def find_bundle() -> Path | None:
    """Return the path of this machine's installer bundle, or None if it has none.

    The bundle is a self-extracting shell script that installs colla on another machine.
    """
    places = (
        (Path(os.environ[BUNDLE_VARIABLE]),)
        if BUNDLE_VARIABLE in os.environ
        else (INSTALLED_BUNDLE, CHECKOUT_BUNDLES / name_bundle_file(get_local_platform()))
    )
    return next((place for place in places if place.is_file()), None)


def read_requirements(bundle: Path) -> str:
    """Return which computers the installer script `bundle` runs on, as a phrase to show with an invite.

    The phrase comes from the script's `# needs:` header line. Without one, it is "computers like this one".
    """
    with bundle.open("rb") as file:
        found = re.search(rb"^# needs: ([ -~]+)$", file.read(256), re.MULTILINE)
    return found[1].decode() if found else "computers like this one"


def build_install_command(
    join_token: str, addresses: Sequence[str], path: str, sha256: str, size_bytes: int
) -> str:
    """Return the shell command in an invite, which downloads colla's installer, runs it and joins the group.

    The installer runs only if its hash matches. Arguments appended to the command are passed to `colla join`.

    Args:
        join_token: The credential with which the new node joins.
        addresses: The `host:port` addresses that serve the installer, which are tried in order. Any that are
            not safe to put in a shell command are dropped.
        path: The installer's URL path on those servers.
        sha256: The installer's hash in hexadecimal.
        size_bytes: The installer's size, at which the download is cut off.
    """
    where = " ".join(filter(SAFE_ADDRESS.fullmatch, addresses))
    return (
        f"echo {join_token} | sh -c '"
        'f=$(mktemp)||exit;trap "rm $f" 0;g="wget -qO- -t1 -T9";type wget>/dev/null 2>&1||g="curl -fs -y9 '
        '--connect-timeout 9";'
        f'for a in {where};do echo Fetching colla from $a>&2;$g http://$a/{path}|head -c{size_bytes} >"$f";'
        f'echo {sha256} "$f"|sha256sum -c --status&&{{ sh "$f" join "$@";exit;}};done;'
        "echo The download failed. Ask for a new invite as a file: colla invite --file>&2;exit 1' colla"
    )


def write_invite_file(directory: Path, group_name: str, join_token: str, bundle: Path) -> Path:
    """Write a shell script into `directory` that installs colla and joins the group, and return its path.

    The script consists of `join_token` (the credential for joining) and a copy of the self-extracting
    installer `bundle`. Only the current user can read it. If its name is taken, a number is appended.

    Raises:
        CollaError: `not_written` if the file could not be written.
    """
    target, number = directory / f"join-{group_name}.sh", 1
    while os.path.lexists(target):
        number += 1
        target = directory / f"join-{group_name}-{number}.sh"
    head = (
        "#!/bin/sh\n# An invitation. In a terminal, type: sh THIS-FILE\nunset colla_join_token\n"
        f"colla_join_token={join_token}\n"
    )
    try:
        target.touch(0o600, exist_ok=False)
        try:
            with target.open("wb") as file, bundle.open("rb") as source:
                file.write(head.encode())
                shutil.copyfileobj(source, file)
        except BaseException:
            target.unlink()
            raise
    except OSError as error:
        hint = "Run the command again in a writable directory with free space."
        raise CollaError("not_written", f"{target} could not be written: {error.strerror}.", hint) from None
    return target
