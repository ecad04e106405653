"""Proves that a change of the code changes nothing that nodes do: `make trace-diff REV=…`.

Runs the same simulations in two versions, the working tree as it is now and a commit, and compares the hashes of all that their nodes
did, step by step (`tools/recorder.py` says what counts). The first difference is shown with its step: when, on which computer, on
which event, and what the agents asked for on both sides.

Both versions are copied to a temporary folder first, so that the working tree can be edited meanwhile. What was recorded of a commit is
kept in the user's cache folder, by the commit's full id: the next comparison with it runs the working tree only.
"""

from __future__ import annotations

import argparse
import hashlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from itertools import zip_longest
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
RECORDER = Path(__file__).with_name("recorder.py")
FILES = "tests/scenarios/files"
PARTS = ("src", "lab", FILES)
"""What the simulations of a version consist of, where it has them."""
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "colla-same"

ELECTIONS = ("hashing", "contention")
KINDS = ("chaos", "file", "paper")
SEEDS = 200
SEEDS_QUICK = 24
PAPER = ("paper/usual/10", "plain/usual/10", "paper/return/10", "paper/heal/10", "product/usual/5")
"""Profile, setting and size of the runs of the paper's validation, small enough to take seconds."""
PAPER_QUICK = ("paper/usual/5",)
SHOWN_CHARS = 400
HEAD_CHARS = 180
"""Of an event or effect that is longer, so much is shown, and so much of that from its beginning."""


class Broken(Exception):
    """The comparison cannot be made; the text says why."""


# -- the two versions -----------------------------------------------------------------------------------------


class Version:
    """One of the two. Its simulations run in processes of their own, one for each thread that asks."""

    def __init__(self, label: str, folder: Path) -> None:
        self.label = label
        self._folder = folder
        self._own = threading.local()
        self._processes: list[subprocess.Popen[str]] = []

    @cached_property
    def root(self) -> Path:
        """Where its copy is."""
        self._fill(self._folder)
        return self._folder

    def _fill(self, folder: Path) -> None:
        for part in PARTS:
            if (ROOT / part).exists():
                shutil.copytree(ROOT / part, folder / part, ignore=shutil.ignore_patterns("__pycache__"))

    def files(self) -> list[str]:
        """The names of its scenario files."""
        return sorted(path.stem for path in (self.root / FILES).glob("*.toml"))

    def result(self, run: str) -> str:
        """Hash, number of steps and verdict of a run, as the recorder tells them."""
        return self.record(run)

    def record(self, run: str, steps: Path | None = None) -> str:
        """Run it, and write all its steps to a file if one is named. Raises `Broken`."""
        process: subprocess.Popen[str] | None = getattr(self._own, "process", None)
        if process is None:
            process = self._own.process = self._begin()
        assert process.stdin is not None and process.stdout is not None
        try:
            process.stdin.write(f"{run}\t{steps or ''}\n")
            process.stdin.flush()
            answer = process.stdout.readline()
        except BrokenPipeError:
            answer = ""
        if not answer:
            raise Broken(f"the recorder of {self.label} ended at {run}; see above why")
        return answer.rstrip("\n")

    def _begin(self) -> subprocess.Popen[str]:
        paths = os.pathsep.join((str(self.root / "src"), str(self.root)))
        process = subprocess.Popen(
            [sys.executable, str(RECORDER), str(self.root)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            encoding="utf-8",
            env={**os.environ, "PYTHONPATH": paths, "PYTHONHASHSEED": "0"},
        )
        self._processes.append(process)
        return process

    def end(self) -> None:
        """End its processes."""
        for process in self._processes:
            process.kill()
            process.communicate()


class Commit(Version):
    """A version that git knows. What it did is looked up, if it was recorded before."""

    def __init__(self, revision: str, folder: Path) -> None:
        commit = git("rev-parse", "--verify", f"{revision}^{{commit}}").decode().strip()
        super().__init__(commit[:10], folder)
        self._commit = commit
        # Another recorder or interpreter may hash otherwise.
        key = hashlib.sha256(RECORDER.read_bytes() + sys.version.encode()).hexdigest()[:12]
        self._kept = CACHE / f"{commit}-{key}.txt"
        self._lock = threading.Lock()
        lines = self._kept.read_text("utf-8").splitlines() if self._kept.exists() else []
        self._results = dict(line.split("\t", 1) for line in lines)

    def _fill(self, folder: Path) -> None:
        present = [part for part in PARTS if git("ls-tree", "--name-only", self._commit, part)]
        archive = git("archive", "--format=tar", self._commit, *present)
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            tar.extractall(folder, filter="data")

    def result(self, run: str) -> str:
        if run not in self._results:
            result = self._results[run] = self.record(run)
            with self._lock:
                CACHE.mkdir(parents=True, exist_ok=True)
                with self._kept.open("a", encoding="utf-8") as file:
                    file.write(f"{run}\t{result}\n")
        return self._results[run]


def git(*arguments: str) -> bytes:
    """What git answers. Raises `Broken`."""
    done = subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, check=False)
    if done.returncode:
        raise Broken(done.stderr.decode(errors="replace").strip())
    return done.stdout


# -- comparing ------------------------------------------------------------------------------------------------


def selection(kinds: list[str], seeds: int, files: list[str], quick: bool) -> list[str]:
    """The names of the runs, as the recorder takes them."""
    runs: list[str] = []
    if "chaos" in kinds:
        runs += [f"chaos/{seed}" for seed in range(seeds)]
    if "file" in kinds:
        # The quick selection takes one election for each file, by turns.
        runs += [
            f"file/{file}/{election}"
            for number, file in enumerate(files)
            for election in (ELECTIONS[number % 2 :][:1] if quick else ELECTIONS)
        ]
    if "paper" in kinds:
        for kind in PAPER_QUICK if quick else PAPER:
            profile, rest = kind.split("/", 1)
            runs += [f"paper/{profile}/{election}/{rest}" for election in ELECTIONS]
    return runs


def compare(runs: list[str], before: Version, after: Version, processes: int) -> tuple[str | None, int]:
    """The first run that differs, if any, and the number of steps compared until then."""
    steps = 0
    pool = ThreadPoolExecutor(processes)
    try:
        results = pool.map(lambda run: (before.result(run), after.result(run)), runs)
        for number, (run, (was, now)) in enumerate(zip(runs, results, strict=True), 1):
            if was != now:
                return run, steps
            steps += int(now.split("\t")[1])
            if sys.stderr.isatty():
                print(f"\r{number}/{len(runs)} ", end="", file=sys.stderr, flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
        if sys.stderr.isatty():
            print("\r" + " " * 20 + "\r", end="", file=sys.stderr)
    return None, steps


# -- showing a difference -------------------------------------------------------------------------------------


def explain(run: str, before: Version, after: Version, folder: Path) -> Iterator[str]:
    """The first step that differs, line by line."""
    sides = (before, after)
    paths = [folder / f"{number}.jsonl" for number in range(2)]
    ends = [side.record(run, path).split("\t") for side, path in zip(sides, paths, strict=True)]
    yield f"differs: {run}"
    with paths[0].open(encoding="utf-8") as old, paths[1].open(encoding="utf-8") as new:
        for number, lines in enumerate(zip_longest(old, new), 1):
            steps = [json.loads(line) if line else None for line in lines]
            if marks(steps[0]) != marks(steps[1]):
                yield f"first at step {number} of {ends[0][1]} ({before.label}) and {ends[1][1]} ({after.label})"
                yield from show(steps, [side.label for side in sides])
                return
    yield f"all steps are alike, but {before.label} ended as {ends[0][2]!r} and {after.label} as {ends[1][2]!r}"


def marks(step: dict[str, Any] | None) -> Any:
    """What counts of a step."""
    return step and (step["heading"], [mark for mark, _ in step["effects"]])


def show(steps: list[dict[str, Any] | None], labels: list[str]) -> Iterator[str]:
    """Both sides of a step: once what is alike, and the first effect that is not."""
    old, new = steps
    if old is None or new is None or old["heading"] != new["heading"]:
        for step, label in zip(steps, labels, strict=True):
            yield f"{label}: {heading(step)}"
            yield from (f"    {text[:SHOWN_CHARS]}" for _, text in (step["effects"] if step else ()))
        return
    yield heading(new)
    pairs = list(zip_longest(old["effects"], new["effects"]))
    first = next(number for number, (was, now) in enumerate(pairs) if (was and was[0]) != (now and now[0]))
    yield f"effects: {len(old['effects'])} and {len(new['effects'])}, the first {first} alike, then"
    texts = [effect[1] if effect else "(none)" for effect in pairs[first]]
    for text, label in zip(texts, labels, strict=True):
        yield f"{label}: {shortened(text, parting(*texts))}"


def parting(one: str, other: str) -> int:
    """Where two texts begin to differ."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((place for place, (left, right) in pairs if left != right), min(len(one), len(other)))


def shortened(text: str, place: int) -> str:
    """The beginning, which says what it is, and what stands around the place."""
    begin = max(HEAD_CHARS, place - SHOWN_CHARS // 4)
    if len(text) <= SHOWN_CHARS or begin == HEAD_CHARS:
        return text[:SHOWN_CHARS]
    return f"{text[:HEAD_CHARS]} … {text[begin : begin + SHOWN_CHARS - HEAD_CHARS]}"


def heading(step: dict[str, Any] | None) -> str:
    """When, where and what."""
    if step is None:
        return "nothing more happens"
    at = step["clock"] if step["at_s"] is None else f"{step['at_s']:.6f} s"
    return f"at {at} on {step['node']}: {step['event'][:SHOWN_CHARS]}"


def main() -> int:
    """0: the same. 1: a difference. 2: it could not be compared."""
    parser = argparse.ArgumentParser(prog="make trace-diff", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("revision", nargs="?", default="HEAD", help="the commit to compare with")
    parser.add_argument("--quick", action="store_true", help="a selection of about a minute")
    parser.add_argument("--seeds", type=int, help=f"of chaos; usually {SEEDS}, or {SEEDS_QUICK} with --quick")
    parser.add_argument("-j", "--processes", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--only", action="append", choices=KINDS, help="may be given several times")
    parser.add_argument("--run", action="append", help="one run by its name, such as chaos/17")
    options = parser.parse_args()
    seeds = options.seeds if options.seeds is not None else SEEDS_QUICK if options.quick else SEEDS
    with tempfile.TemporaryDirectory(prefix="colla-same-") as folder:
        after = Version("here", Path(folder, "here"))
        sides: list[Version] = [after]
        try:
            before = Commit(options.revision, Path(folder, "commit"))
            sides.append(before)
            known = [name for name in after.files() if name in before.files()]
            runs = options.run or selection(options.only or list(KINDS), seeds, known, options.quick)
            different, steps = compare(runs, before, after, options.processes)
            if different is None:
                print(f"same: {len(runs)} runs, {steps:,} steps")
                return 0
            print("\n".join(explain(different, before, after, Path(folder))))
            return 1
        except Broken as broken:
            print(f"same: {broken}", file=sys.stderr)
            return 2
        finally:
            for side in sides:
                side.end()


if __name__ == "__main__":
    sys.exit(main())
