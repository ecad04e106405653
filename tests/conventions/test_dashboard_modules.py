"""The dashboard's modules parse and link, and a browser test uses each of their buttons.

The dashboard has no build step, so only a browser would notice a broken module otherwise.
"""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import playwright

from colla.dashboard.server import STATIC_DIRECTORY

NODE = Path(playwright.__file__).parent / "driver" / "node"
"""The Node.js that comes with Playwright, so that this check is never skipped."""
LINK_MODULES = """
const fs = require('fs'), path = require('path'), vm = require('vm')
async function findError(entry) {
  const modules = new Map()
  const load = file => modules.get(file) ?? modules
    .set(file, new vm.SourceTextModule(fs.readFileSync(file, 'utf8'), { identifier: file })).get(file)
  try {
    await load(entry).link((name, { identifier }) => load(path.resolve(identifier, '..', name)))
  } catch (error) {
    return `${path.basename(entry)}: ${error.message}`
  }
}
Promise.all(process.argv.slice(1).map(findError))
  .then(errors => console.log(JSON.stringify(errors.filter(Boolean))))
"""
INVENTORY = Path(__file__).with_name("dashboard_actions.txt")
ACTION = re.compile(r"<button|<\$\{(?:ActionButton|ConfirmButton|Form)\}|(?<![.\w])(?:ask|button)\(label")
"""Matches each place in a module that makes a button or a form."""
HELPERS = {"service-status.js": 1, "warnings.js": 1}
"""The number of those places that only implement the module's function `button` or `ask`."""


def find_errors(directory: Path) -> list[str]:
    """Return an error for each module that a browser could not load. No module is run."""
    modules = sorted(directory.glob("*.js"))
    assert modules
    command = [NODE, "--experimental-vm-modules", "--no-warnings", "--eval", LINK_MODULES, *modules]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def test_every_module_of_the_dashboard_loads() -> None:
    assert find_errors(STATIC_DIRECTORY) == []


def test_modules_that_cannot_load_are_found(tmp_path: Path) -> None:
    modules = {
        "good.js": "export const one = document.title",
        "syntax.js": "const open = (",
        "duplicate.js": "import { one } from './good.js'\nfunction one() {}",
        "export.js": "import { two } from './good.js'",
        "file.js": "import './absent.js'",
    }
    for name, text in modules.items():
        (tmp_path / name).write_text(text)
    assert {error.partition(":")[0] for error in find_errors(tmp_path)} == set(modules) - {"good.js"}


def test_a_browser_test_uses_every_button() -> None:
    """If this fails because you added a button, press it in a test and add it to `dashboard_actions.txt`."""
    _, *parts = re.split(r"^\[(\S+)\]$", INVENTORY.read_text("utf-8"), flags=re.MULTILINE)
    listed = {name: rows.strip().splitlines() for name, rows in zip(parts[::2], parts[1::2], strict=True)}
    found = {
        path.name: count - HELPERS.get(path.name, 0)
        for path in STATIC_DIRECTORY.glob("*.js")
        if (count := len(ACTION.findall(path.read_text("utf-8"))))
    }
    assert {name: len(rows) for name, rows in listed.items()} == found
    for label, file, function in (row.split(" | ") for rows in listed.values() for row in rows):
        code = (INVENTORY.parents[1] / "cluster" / f"test_{file}.py").read_text("utf-8")
        assert label in code.partition(f"def {function}(")[2].partition("\n\n\n")[0], (label, function)
