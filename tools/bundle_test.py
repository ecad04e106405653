"""`make bundle-test`: two friends whose computers have no Python get in, by the line and by the file, and serve a site.

Their computers are a bare Debian or Ubuntu (`debootstrap --variant=minbase`, and wget), kept in `dist/bundle-test` for the next
run; they are ordinary users there. Anna, on this checkout, invites Ben by the line. Ben invites Carla by the file, who has no TCP
way to anybody. Each is the only one to run the site when it is asked for.

All happens in namespaces of its own (mounts, network, processes), so that nothing outlives it and no router is asked. Times are
printed, not judged. Where root, debootstrap or a mirror is missing, it says so and ends well.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).resolve().parent.parent
KEPT = ROOT / "dist" / "bundle-test"
BARE = KEPT / "root"
APART = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
BUILD_S = 600
STORY_S = 900
STEP_S = 240
NET = "10.77.0"
PAGE = "Books we love"
JOINING = f"--contribute all --no-lan --timeout {STEP_S}"
IMPORTS = "import bz2, ctypes, lzma, sqlite3, ssl, wasmtime, yaml, zeroconf, uv; uv.find_uv_bin()"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--bundle", type=Path, help="try this one instead of making one")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    chosen = parser.parse_args()
    if chosen.inside:
        story(chosen.inside, chosen.bundle)
        return
    if sys.platform != "linux" or os.geteuid() != 0:
        skip("it needs root on Linux")
    for program in ("debootstrap", "apt-get", "unshare", "ip", "chroot"):
        if not shutil.which(program):
            skip(f"`{program}` is not installed")
    needed = "ip link add type veth && ip link add type bridge && ip rule add ipproto tcp prohibit"
    probe = subprocess.run([*APART, "--net", "sh", "-c", needed], capture_output=True, text=True)
    if probe.returncode:
        skip(f"namespaces with networks do not work here: {probe.stderr.strip()}")
    make_bare_root()
    with tempfile.TemporaryDirectory(prefix="colla-") as folder:
        bundle = (chosen.bundle or Path(folder, "colla.sh")).absolute()
        if not chosen.bundle:
            subprocess.run(
                [sys.executable, ROOT / "tools" / "bundle.py", bundle], check=True, timeout=BUILD_S
            )
        # The shell stays as the first process, which has to collect nodes that have ended.
        inside = (
            "sh",
            "-c",
            '"$@"; exit $?',
            "sh",
            sys.executable,
            __file__,
            "--inside",
            folder,
            "--bundle",
            bundle,
        )
        sys.exit(subprocess.run([*APART, "--net", *inside], timeout=STORY_S).returncode)


def make_bare_root() -> None:
    """Of this computer's own release, from where apt gets that."""
    if BARE.is_dir():
        return
    release = platform.freedesktop_os_release().get("VERSION_CODENAME", "")
    asked = (
        "apt-get",
        "indextargets",
        "--no-release-info",
        "--format",
        "$(REPO_URI)",
        f"Release: {release}",
        "Component: main",
    )
    # Vendors publish under the name of a release too: each source is tried.
    sources = subprocess.run(asked, capture_output=True, text=True).stdout.split()
    mirrors = [one for one in dict.fromkeys(sources) if one.startswith(("http:", "https:", "file:"))]
    proxy = 'eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"'
    through = ("sh", "-c", f'set -a; {proxy}; exec "$@"', "sh")
    fresh, began_s, why = KEPT / "fresh", time.monotonic(), f"apt names no mirror for {release!r}"
    for mirror in mirrors:
        say(f"making a bare {release}")
        fresh.mkdir(parents=True, exist_ok=True)
        shutil.rmtree(fresh)
        words = [
            *APART,
            *through,
            "debootstrap",
            "--variant=minbase",
            "--include=wget",
            release,
            fresh,
            mirror,
        ]
        try:
            done = subprocess.run(
                words, capture_output=True, text=True, timeout=began_s + BUILD_S - time.monotonic()
            )
        except subprocess.TimeoutExpired:
            skip(f"debootstrap did not finish within {BUILD_S} s")
        if done.returncode == 0:
            fresh.rename(BARE)
            say(f"made in {time.monotonic() - began_s:.0f} s")
            return
        why = f"debootstrap got no system from apt's mirror: {(done.stdout + done.stderr)[-300:].strip()}"
    skip(why)


class Shell:
    """Somebody's shell, which `words` lead to."""

    def __init__(self, name: str, *words: str) -> None:
        self.name = name
        self._words = words

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self._words, "sh", "-e"], input=line, capture_output=True, text=True, timeout=STEP_S
        )

    def type(self, line: str) -> str:
        """What it prints; the test ends if it fails."""
        done = self.attempt(line)
        expect(done.returncode == 0, f"{self.name} typed: {line}\n{done.stdout}{done.stderr}")
        return done.stdout


def friend(root: Shell, name: str, number: int) -> Shell:
    """An ordinary user on the bare system, on a computer of their own in Anna's network."""
    user = f"{4000 + number}:{4000 + number}"
    root.type(f"""
        ip netns add {name}
        ip link add {name} type veth peer name home0 netns {name}
        ip link set {name} master home0 up
        ip -n {name} address add {NET}.{number}/24 dev home0
        ip -n {name} link set home0 up
        ip -n {name} link set lo up
        mkdir -m 700 home/{name} && chown {user} home/{name}
    """)
    there = ("ip", "netns", "exec", name, "chroot", f"--userspec={user}", str(BARE))
    home = f"/home/{name}"
    return Shell(
        name,
        *there,
        "env",
        "-i",
        "-C",
        home,
        f"HOME={home}",
        f"USER={name}",
        f"PATH={home}/.local/bin:/usr/bin:/bin",
    )


def story(folder: Path, bundle: Path) -> None:
    root = Shell("root", "env", "-C", str(BARE), f"FOLDER={folder}")
    root.type(f"""
        mount -t tmpfs tmpfs /run
        mkdir -m 755 "$FOLDER/home" && mount --bind "$FOLDER/home" home
        mount -t tmpfs tmpfs tmp
        mount -t proc proc proc
        mount --rbind /dev dev
        ip link set lo up
        ip link add home0 address 02:00:00:00:00:01 type bridge
        ip address add {NET}.1/24 dev home0
        ip link set home0 up
    """)
    ben, carla = friend(root, "ben", 2), friend(root, "carla", 3)
    root.type(f"ip -n carla rule add to {NET}.0/24 ipproto tcp prohibit")
    for program in ("python3", "sudo", "curl"):
        expect(ben.attempt(f"command -v {program}").returncode != 0, f"the bare system has {program}")
    path = f"PATH={Path(sys.executable).parent}:/usr/bin:/bin"
    anna = Shell("anna", "env", "-i", "-C", str(folder), f"HOME={folder}", path, f"COLLA_BUNDLE={bundle}")
    anna.type(f"""
        colla group create club --member anna --node-name attic --environments static --no-lan
        mkdir site && echo '{PAGE}' > site/index.html
        colla deploy site --name books --replicas 1 --timeout {STEP_S}
        colla node pause
    """)

    line = anna.type("colla invite").strip()
    expect("\n" not in line, f"the invitation is not one line: {line}")
    expect(
        "colla invite --file" in carla.attempt(line).stderr, "without TCP the line does not point to the file"
    )
    comes_in(ben, line, "the line")
    ben.type(f"~/.local/share/colla-program/*/bin/python -c '{IMPORTS}'")

    ben.type("colla invite --file; colla node pause")
    root.type("install -m 644 home/ben/join-club.sh home/carla")
    cut = carla.attempt("head -c 9000000 join-club.sh > cut.sh; sh cut.sh")
    expect(cut.returncode != 0 and "not whole" in cut.stderr, f"half a file is not refused: {cut.stderr}")
    comes_in(carla, "sh join-club.sh", "the file")
    say("passed")


def comes_in(who: Shell, line: str, way: str) -> None:
    began_s = time.monotonic()
    who.type(f"{line} --node-name of-{who.name} {JOINING}")
    member_s = time.monotonic() - began_s
    while True:
        status = who.attempt("colla status --json")
        services = json.loads(status.stdout)["services"] if status.returncode == 0 else []
        where = [location["node_name"] for service in services for location in service["locations"]]
        page = who.attempt("wget -nv -O- -t1 -T20 --header 'Host: books.localhost' http://127.0.0.1:8642/")
        taken_s = time.monotonic() - began_s
        if where == [f"of-{who.name}"] and PAGE in page.stdout:
            break
        expect(
            taken_s - member_s < STEP_S,
            f"{who.name} serves no site:\n{status.stdout}{status.stderr}{page.stderr}",
        )
        time.sleep(0.5)
    say(f"by {way}, {who.name} is a member after {member_s:.0f} s and serves the site after {taken_s:.0f} s")


def expect(holds: bool, otherwise: str) -> None:
    if not holds:
        sys.exit(f"bundle-test: FAILED: {otherwise}")


def skip(why: str) -> NoReturn:
    say(f"SKIPPED: {why}")
    sys.exit(0)


def say(what: str) -> None:
    print(f"bundle-test: {what}", flush=True)


if __name__ == "__main__":
    main()
