"""Dashboard uploads: path safety, size limits, and detection of the service type."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from colla.model.errors import CollaError
from colla.node import dropped_files
from colla.node.dropped_files import Dropped, recognise

HEAP = "0123abcd-0000"


async def pieces(*texts: bytes) -> AsyncIterator[bytes]:
    for text in texts:
        yield text


@pytest.fixture
def taking(tmp_path: Path) -> Dropped:
    node: Any = SimpleNamespace(folder=tmp_path)
    return Dropped(node)


async def test_files_are_written_below_their_own_folder_whatever_they_are_called(
    taking: Dropped, tmp_path: Path
) -> None:
    await taking.take(HEAP, ["site", "index.html"], pieces(b"<h1>", b"hello"))
    assert (tmp_path / "dropped" / HEAP / "site" / "index.html").read_bytes() == b"<h1>hello"
    for parts in (
        ["..", "x"],
        ["a", ".."],
        ["a/../../x"],
        ["/etc/x"],
        [""],
        ["."],
        ["a\0"],
        ["n" * 256],
        ["d"] * 33,
    ):
        with pytest.raises(CollaError, match="cannot be taken"):
            await taking.take(HEAP, parts, pieces(b"x"))
    for heap in ("..", "a/b", "", "x" * 65):
        with pytest.raises(CollaError, match="needs an id"):
            await taking.take(heap, ["x"], pieces(b"x"))
    assert names_below(tmp_path) == ["index.html"]


async def test_files_that_come_at_once_do_not_clear_each_other_away(
    taking: Dropped, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clearing: list[Path] = []

    async def in_thread(work: Any, *arguments: Any, **more: Any) -> Any:
        if work is shutil.rmtree:
            clearing.append(arguments[0])
            # A second thread runs only after the first file is written.
            await (asyncio.sleep(0) if len(clearing) == 1 else first)
        return work(*arguments, **more)

    monkeypatch.setattr(asyncio, "to_thread", in_thread)
    first, second = (asyncio.create_task(taking.take(HEAP, [name], pieces(b"x"))) for name in "ab")
    await asyncio.gather(first, second)
    assert sorted(names_below(tmp_path)) == ["a", "b"]


@pytest.mark.parametrize("private", [".env", "home/.ssh/config", "id_rsa"])
def test_what_looks_private_is_not_given_to_the_group_unasked(tmp_path: Path, private: str) -> None:
    assert recognise(drop(tmp_path, "site/index.html", "site/.git/HEAD", "site/.venv/id_rsa"))
    with pytest.raises(CollaError, match="everybody in the group"):
        recognise(drop(tmp_path, f"site/{private}"))


def names_below(folder: Path) -> list[str]:
    return [path.name for path in folder.rglob("*") if path.is_file()]


async def test_what_is_dropped_is_bounded(taking: Dropped, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dropped_files, "FILES_MAX", 2)
    monkeypatch.setattr(dropped_files, "BYTES_MAX", 8)
    await taking.take(HEAP, ["a"], pieces(b"1234"))
    with pytest.raises(CollaError, match="GiB"):
        await taking.take(HEAP, ["b"], pieces(b"1234", b"5"))
    with pytest.raises(CollaError, match="At most 2 files"):
        await taking.take(HEAP, ["c"], pieces())


def drop(folder: Path, *names: str) -> Path:
    for name in names:
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"content of {name}")
    return folder


@pytest.mark.parametrize(
    ("names", "called", "environment", "service"),
    [
        (("Our Site/index.html", "Our Site/a.css"), "", "static", "our-site"),
        (("Our Site/index.html",), "Books & More", "static", "books-more"),
        (("shop/app.py",), "", "process", "shop"),
        (("front/dist/index.html", "front/readme"), "", "static", "front"),
        (("words.wasm",), "", "wasm", "words"),
        (("Notes 2026.html",), "", "static", "notes-2026"),
        (("Summer/a.jpg", "Summer/b.png"), "", "static", "summer"),
        (("a.jpg", "b.pdf"), "", "static", "files"),
    ],
)
def test_it_becomes_what_people_mean(
    tmp_path: Path, names: tuple[str, ...], called: str, environment: str, service: str
) -> None:
    plan = recognise(drop(tmp_path, *names), called)
    assert (plan.specification.environment, plan.specification.name) == (environment, service)


def test_files_without_a_page_get_one_that_shows_them(tmp_path: Path) -> None:
    plan = recognise(drop(tmp_path, "Trip/day 1/<b>.jpg", "Trip/list & co.txt", "Trip/.DS_Store"))
    page = (plan.path / "index.html").read_text("utf-8")
    assert '<img src="day%201/%3Cb%3E.jpg" alt="day 1/&lt;b&gt;.jpg"' in page
    assert '<a href="list%20%26%20co.txt">list &amp; co.txt</a>' in page and "DS_Store" not in page


def test_what_has_to_be_built_first_says_so(tmp_path: Path) -> None:
    with pytest.raises(CollaError, match="built first"):
        recognise(drop(tmp_path, "shop/Dockerfile", "shop/main.c"))
