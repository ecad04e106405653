"""What an engine is asked for, and what it is not asked for where it cannot."""

from __future__ import annotations

import socket
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from colla.environments import container_engine
from colla.environments.container_engine import Engine, has_init
from colla.environments.protocol import EnvironmentFault


@pytest.fixture
def podman_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where Podman would have its programs; none is on PATH."""
    monkeypatch.setattr(container_engine, "PODMAN_FOLDERS", (tmp_path,))
    monkeypatch.setenv("PATH", "")
    return tmp_path


@pytest.mark.parametrize(
    ("about", "is_podman", "there", "wanted"),
    [
        ({"InitBinary": "docker-init"}, False, False, True),
        ({}, False, True, False),
        ({"InitBinary": ""}, True, False, False),
        ({"InitBinary": ""}, True, True, True),
    ],
)
def test_a_first_process_where_the_engine_brings_one(
    podman_folder: Path, about: dict[str, Any], is_podman: bool, there: bool, wanted: bool
) -> None:
    if there:
        (podman_folder / "catatonit").touch()
    assert has_init(about, is_podman) is wanted


@pytest.fixture
def going_away() -> Iterator[str]:
    """An engine that says its version once, and then closes every connection."""
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        path = f"{folder}/engine"
        listener.bind(path)
        listener.listen()

        def serve() -> None:
            version = b'{"ApiVersion":"1.41"}'
            head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nConnection: close\r\n\r\n" % len(version)
            answers = [head + version]
            while True:
                try:
                    connection, _ = listener.accept()
                except OSError:
                    return
                with connection:
                    connection.recv(65536)
                    connection.sendall(answers.pop() if answers else b"")

        thread = threading.Thread(target=serve)
        thread.start()
        yield f"unix://{path}"
        listener.shutdown(socket.SHUT_RDWR)
        thread.join()


def test_an_engine_that_goes_away_is_a_fault(going_away: str) -> None:
    assert Engine(going_away).call("GET", "/version") == {"ApiVersion": "1.41"}
    with pytest.raises(EnvironmentFault, match="The container engine failed") as failed:
        Engine(going_away).call("GET", "/version")
    assert failed.value.retryable
