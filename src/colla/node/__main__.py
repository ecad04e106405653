"""Entry point of the node daemon: `colla up` executes `python -m colla.node DIRECTORY`.

This module must not import the CLI, whose libraries would stay in memory while the node runs (measured: 15
MB).
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
from pathlib import Path

import msgspec

from colla.client.types import ApiError
from colla.model.errors import CollaError
from colla.node.durable_files import disk_errors
from colla.node.logs import log_to
from colla.node.real_node import run_node

log = logging.getLogger("colla.node")

FAILED = 1
FAULT_CHARACTERS_MAX = 300


def main() -> int:
    """Run the node of the group directory given on the command line and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m colla.node", description="Run the node daemon for a group directory."
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--quiet", action="store_true", help="log only to the log file in the group directory")
    parser.add_argument("--verbose", action="store_true", help="include debug messages in the log")
    parser.add_argument("--json", action="store_true", help="print errors as JSON")
    options = parser.parse_args()
    # The path must be absolute because environments and replicas have their own working directories.
    folder = options.folder.absolute()
    try:
        log_to(folder, quiet=options.quiet, level=logging.DEBUG if options.verbose else logging.INFO)
        return asyncio.run(run_node(folder))
    except CollaError as error:
        ended = error
    except OSError as error:
        ended = _said_of(error, folder)
    except Exception as error:
        log.exception("an internal error stopped the node")
        ended = CollaError("fault", _fault_text(error), "Run `colla node logs` to see the traceback.")
    if options.json:
        said = msgspec.json.encode(ApiError(ended.code, ended.message, ended.hint)).decode()
    else:
        said = f"colla: {ended}"
    if options.quiet:
        log.error("the node failed: %s", ended)
    print(said, file=sys.stderr)
    return FAILED


def _fault_text(error: Exception) -> str:
    # Some libraries include whole backtraces in their messages.
    first = str(error).partition("\n")[0][:FAULT_CHARACTERS_MAX]
    return f"Internal error in colla: {type(error).__name__}: {first}"


def _said_of(error: OSError, folder: Path) -> CollaError:
    try:
        with disk_errors(folder):
            raise error
    except CollaError as told:
        return told


if __name__ == "__main__":
    sys.exit(main())
