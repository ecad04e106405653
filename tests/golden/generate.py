"""Adds a set of golden files, written by the code in this checkout. See README.md in this directory."""

from __future__ import annotations

import argparse
import asyncio
import json
import tarfile
import tempfile
import time
from pathlib import Path

import msgspec
from computers import Computer, deploy, page, sees
from golden_files import (
    DATA_DIRECTORY_NAME,
    EXPECTED_NAME,
    GOLDEN,
    SAMPLES_NAME,
    codec_for,
    load_samples,
    reencode,
    serialized_types,
)
from golden_values import SampleBuilder
from patience import eventually

from colla.client import types
from colla.core.members.tickets import TicketText, write_ticket
from colla.environments.bridge import changes
from colla.model.contribution import ALL_AGENTS, GIVES_NOTHING, Contribution
from colla.model.service import HealthCheck, Keeps, Limits, Mount, Port, Program
from colla.node.settings import Settings, write_settings

# The program prepares its files before it listens, so a response proves that they were replicated.
PROGRAM = """
import http.server, os, pathlib, sqlite3
pathlib.Path("/data/index.html").write_text(os.environ["NOTE"])
with sqlite3.connect("/data/notes.db") as database:
    database.execute("CREATE TABLE IF NOT EXISTS notes (text)")
    database.execute("INSERT INTO notes VALUES (?)", (os.environ["NOTE"],))
os.chdir("/data")
address = ("127.0.0.1", int(os.environ["PORT"]))
http.server.HTTPServer(address, http.server.SimpleHTTPRequestHandler).serve_forever()
"""
CONTRIBUTION = Contribution(
    agents=ALL_AGENTS,
    cpus=1.5,
    memory_bytes=1 << 30,
    disk_bytes=1 << 30,
    environments=("static", "process"),
    replicas_max=9,
    labels=(("site", "attic"),),
    denied_labels=(("kind", "miner"),),
    strangers="bubblewrap",
    outgoing=True,
    exec=True,
    share_percent=70,
    upload_bytes_per_s=50_000_000,
)
TRANSIENT = ("run", "node.log", "node.pid", "api.sock", "api.token", "group.db.lock", "start.err")


def write_samples(target: Path) -> None:
    """Write samples of the types that are new, or whose encoding differs from their newest samples."""
    known, samples = load_samples(), {}
    for label, kind in sorted(serialized_types().items()):
        if label not in known or any(reencode(label, kind, one) != one for one in known[label][-1]):
            values = SampleBuilder().build_samples(kind)
            samples[label] = [codec_for(label).encode(value).hex() for value in values]
    (target / SAMPLES_NAME).write_text(json.dumps(samples, indent=1) + "\n")


def write_small_files(target: Path) -> None:
    """Write a settings file with every key, an invite, and one frame of each file change."""
    settings = SampleBuilder().build_samples(Settings)[0]
    contribution = msgspec.structs.replace(settings.contribution, agents=ALL_AGENTS, strangers="container")
    write_settings(target, msgspec.structs.replace(settings, contribution=contribution))
    (target / "invite.txt").write_text(write_ticket(SampleBuilder().build_samples(TicketText)[0]) + "\n")
    frames = (
        changes.Entry(b"data/file", changes.FILE, 0o640, 11, 12, 13, 14),
        changes.Entry(b"data/link", changes.LINK, 0o777, 11, 12, target=b"file"),
        changes.Entry(b"data/directory", changes.FOLDER, 0o750, 11, 12),
        changes.Pages(b"data/file", 2, b"content"),
        changes.Gone(b"data/old"),
        changes.Hashes(b"data/file", b"h" * changes.HASH_BYTES),
        changes.Listed(),
    )
    (target / "change-frames.txt").write_text("".join(changes.encode(one).hex() + "\n" for one in frames))


async def deploy_services(node: Computer, base: Path) -> None:
    """Deploy a static site, a service with a volume and a snapshot, and an inactive pod."""
    for name, file, text in (("site", "index.html", "golden site"), ("notes", "app.py", PROGRAM)):
        (base / name).mkdir()
        (base / name / file).write_text(text)
    await deploy(node, base / "site", "site", 1, public=True, domains=("site.example.org",))
    await eventually(lambda: page(node, "site"), "the site responds")
    for note in ("in the snapshot", "in the volume"):
        await deploy(
            node, base / "notes", "notes", 1, environment="process", command=("python3", "app.py"),
            env={"NOTE": note}, uses=("site",), limits=Limits(0.5, 200 << 20, 33), stop_grace_s=1.5,
            health=HealthCheck("/", 3.0, 4.0, 60.0, failures_max=5), labels={"site": "attic"},
            keeps=Keeps(("/data",), "consistent", 1, ("*.tmp",), 5 << 20), used_by=("site",),
            origins=("https://example.org",), home="http://localhost:3000",
        )  # fmt: skip

        async def serves_note(note: str = note) -> bool:
            return await page(node, "notes") == note

        await eventually(serves_note, f"notes responds with {note!r}")
    web = Program(
        "web", "web", ("serve",), {"KEY": "{{secret:API_KEY}}"}, Limits(1.0, 64 << 20, 7),
        HealthCheck(command=("true",)), ("/init",), "www", ("staff",), "/srv",
        (Mount("volume", "/srv", "files", read_only=True, no_copy=True), Mount("tmpfs", "/tmp", size_bytes=4096)),
        "front", ("www",), ("inner",), extra_hosts={"db": "10.0.0.9"}, restart="always", read_only=True,
        init=True, tty=True, stdin_open=True, stop_signal="SIGINT", shm_bytes=1 << 20, capabilities=("CHOWN",),
        no_new_privileges=True, ulimits={"nofile": (64, 128)}, sysctls={"net.core.somaxconn": "9"},
    )  # fmt: skip
    pod = types.Specification(
        "pod",
        "container",
        secrets=("API_KEY",),
        programs=(web,),
        ports=(Port("web", 80, "tcp", 8080),),
        raw=True,
    )
    async with node.client() as client:
        put = await client.put(base / "site")
        await client.deploy(types.DeployRequest(pod, put.object, put.size_bytes, 2, activate=False))
        await client.set_secrets("pod", {"API_KEY": "golden secret"})
        await client.delegate("pod", ["ben"])
        await client.runs_on("pod", ["ben"])
        # An inactive service lets the tests read the volume on machines that have no sandbox.
        await client.deactivate("notes")

    async def is_stopped() -> bool:
        return not (await node.ask(lambda client: client.service("notes"))).locations

    await eventually(is_stopped, "notes stops")


async def fill_group(node: Computer, guest: Computer, base: Path, target: Path) -> dict[str, object]:
    """Create records of many kinds, and return the values that differ from one run to the next."""
    node.found("golden", "hashing", CONTRIBUTION)
    await node.up()
    invite = await node.ask(lambda client: client.invite(types.InviteRequest()))
    guest.prepare(invite.ticket, GIVES_NOTHING, "ben")
    await guest.up()
    await eventually(lambda: sees(guest, 2))
    await guest.ask(lambda client: client.send("golden message", ["anna"]))
    await deploy_services(node, base)
    (base / "file").write_text("golden object")
    async with node.client() as client:
        await client.invite(types.InviteRequest(role="guest", uses=3))
        await client.give_pass(types.PassRequest("phone", ("site",)))
        await client.give_role("ben", "administrator")
        await client.rename_computer("laptop", "tablet")
        await client.put(base / "file", "plain.txt")
        await client.put(base / "file", "encrypted.txt", sealed_for=())
        await client.publish("golden", {"number": 7})
        await client.export_data("notes", target / "export.tar")
        snapshot = next(one.name for one in (await client.data("notes")).history if one.occasion == "update")
    await guest.stop()
    await node.stop()
    return {"written_at_s": time.time(), "snapshot": snapshot}


async def write_data_directory(target: Path) -> None:
    """Run two real nodes, and archive the data directory of the first one. This needs bubblewrap."""
    with tempfile.TemporaryDirectory(prefix="golden-") as scratch:
        base = Path(scratch)
        node, guest = Computer(base, "attic"), Computer(base, "laptop")
        try:
            expected = await fill_group(node, guest, base, target)
        except BaseException:
            print(node.log_tail())
            raise
        finally:
            node.unplug()
            guest.unplug()
        with tarfile.open(target / DATA_DIRECTORY_NAME, "w:gz") as archive:
            for path in sorted(node.folder.iterdir()):
                if path.name not in TRANSIENT:
                    archive.add(path, path.name)
    (target / EXPECTED_NAME).write_text(json.dumps(expected, indent=1) + "\n")


def main() -> None:
    """Write a new set. An existing set is never overwritten."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="the directory of the new set, such as 0003-lease-expiry")
    parser.add_argument(
        "--files", action="store_true", help="also write a data directory and the other files"
    )
    arguments = parser.parse_args()
    target = GOLDEN / arguments.name
    if target.exists():
        parser.error(f"{target} exists, and golden files are never regenerated. Choose the next number.")
    target.mkdir()
    write_samples(target)
    if arguments.files:
        write_small_files(target)
        asyncio.run(write_data_directory(target))


if __name__ == "__main__":
    main()
