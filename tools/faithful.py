"""`make test-compose`: each app of a catalogue is started with stub images and compared with its file (`tests/support/templates.py`).

Each verdict is written down at once. A later run tries only what has not been found faithful, or the apps that are named.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path

import oci
import templates
from container_bench import Bench, own_podman

from colla.client.shelf import App, read_catalogue

VERDICTS = Path(sys.prefix) / "faithful.json"
PATIENCE_S = 300.0


async def try_all(apps: list[App], verdicts: dict[str, list[str]], folder: Path) -> None:
    files = templates.files()
    image, bench = templates.stub_image(files), Bench(folder)
    for app in apps:
        began_s = time.monotonic()
        try:
            verdicts[app.name] = await templates.differences(bench, app, files[app.name], image, PATIENCE_S)
        except Exception as error:
            verdicts[app.name] = [repr(error)]
        await asyncio.to_thread(VERDICTS.write_text, json.dumps(verdicts))
        lines = [f"\n    {one[:600]}" for one in verdicts[app.name]]
        print(f"{app.name} ({time.monotonic() - began_s:.0f} s):", *lines or ["faithful"], flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("apps", nargs="*")
    parser.add_argument("--anew", action="store_true", help="forget the verdicts of earlier runs")
    asked = parser.parse_args()
    if problem := oci.problem() or ("" if templates.CATALOGUE.exists() else templates.MISSING):
        parser.error(problem)
    apps = read_catalogue(str(templates.CATALOGUE)).apps
    accepted = [one for one in apps if not one.refused]
    verdicts = json.loads(VERDICTS.read_text()) if VERDICTS.exists() and not asked.anew else {}
    left = [
        one for one in accepted if (one.name in asked.apps if asked.apps else verdicts.get(one.name) != [])
    ]
    # Podman comes back to its folder five minutes after each health check.
    with (
        tempfile.TemporaryDirectory(prefix="cf-", ignore_cleanup_errors=True) as folder,
        own_podman(Path(folder)),
    ):
        asyncio.run(try_all(left, verdicts, Path(folder)))
    faithful = sum(verdicts.get(one.name) == [] for one in accepted)
    print(f"Of {len(apps)} apps {len(accepted)} are accepted, {faithful} found faithful.")
    return any(verdicts[one.name] for one in left)


if __name__ == "__main__":
    sys.exit(main())
