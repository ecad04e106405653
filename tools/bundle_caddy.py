"""Fetches the pinned Caddy that a release delivers to HTTPS gateways: `bundle_caddy.py FILE`.

Caddy is a separate file of a release, so that only gateways download it. A security release of Caddy needs a
new pin here and a new release of colla. See docs/decisions/0086-caddy-and-shared-challenges.md.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from pathlib import Path

from bundle_linux import check_glibc
from bundle_parts import BuildUnavailableError, fetch_conda_packages

from colla.host.bundle import get_local_platform
from colla.model.bundle_header import LINUX_X86_64

PACKAGES = {
    LINUX_X86_64: (
        "linux-64/caddy-2.11.2-hfc2019e_0.conda"
        "#b8bdc235d38389f7cce76b8f75ce36d47e3f5bb7af631883328d9793be350622"
    ),
}
"""Platform -> conda-forge's package and its SHA-256. conda-forge has no Caddy for arm64."""


def write_caddy(platform: str, target: Path) -> None:
    """Write a platform's Caddy to `target`, and its licenses beside it. Raises `BuildUnavailableError`."""
    if platform not in PACKAGES:
        raise BuildUnavailableError(f"conda-forge has none. Download it from caddyserver.com as {target}")
    with (
        tempfile.TemporaryDirectory(prefix="colla-licenses-") as licenses,
        fetch_conda_packages([PACKAGES[platform]], Path(licenses), "it") as prefix,
    ):
        check_glibc([prefix / "bin" / "caddy"])
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.make_archive(str(target.with_name("licenses-of-caddy")), "gztar", licenses)
        Path(shutil.copy(prefix / "bin" / "caddy", target.with_name(".caddy"))).replace(target)


if __name__ == "__main__":
    try:
        write_caddy(get_local_platform(), Path(sys.argv[1]))
    except BuildUnavailableError as error:
        sys.exit(f"Caddy was not fetched: {error}")
