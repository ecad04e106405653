"""Compose files as people write them become one household; what cannot be given is refused in one list."""

from __future__ import annotations

import base64
import json
import re
import shutil
import subprocess
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from colla.client import engine
from colla.client.compose import find_compose
from colla.client.compose.project import Project, read_compose, staged_project
from colla.client.compose.reading import Circumstances
from colla.client.deploying import Said
from colla.model.contribution import STRANGER_PROCESSES_MAX
from colla.model.errors import CollaError
from colla.model.service import VOLUMES, HealthCheck, Keeps, Port, Program, with_secrets

Read = Callable[..., Project]
BLOG = """
services:
  blog:
    image: blog:6
    depends_on: {db: {condition: service_healthy}}
    environment:
      - SERVICE_FQDN_BLOG_2368
      - URL=$SERVICE_FQDN_BLOG/home
      - SITE_DOMAIN=$SERVICE_FQDN_BLOG
      - DB=postgres://$SERVICE_USER_DB:${SERVICE_PASSWORD_DB}@db/${NAME:-blog}
      - KEY=$SERVICE_REALBASE64_KEY
  db:
    image: postgres:16
    environment: {POSTGRES_USER: $SERVICE_USER_DB, POSTGRES_PASSWORD: $SERVICE_PASSWORD_DB, POSTGRES_DB: $NAME}
    healthcheck: {test: "pg_isready -U ${POSTGRES_USER} $$X", interval: 1m30s}
    volumes: ["rows:/var/lib/postgresql/data/"]
"""


@pytest.fixture
def read(tmp_path: Path) -> Read:
    def reading(
        text: str, files: dict[str, str] | None = None, after: Project | None = None, **known: Any
    ) -> Project:
        for name, content in {"compose.yaml": textwrap.dedent(text), **(files or {})}.items():
            (path := tmp_path / "shop" / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(content)
        if after is not None:
            known = {"before": after.plan.specification, "held": after.secrets} | known
        return read_compose(tmp_path / "shop" / "compose.yaml", Circumstances(**known))

    return reading


def one(keys: str) -> str:
    return f"services: {{web: {{image: web, {keys}}}}}\n"


def programs(project: Project) -> tuple[Program, ...]:
    return project.plan.specification.programs


def told(project: Project, at: int = 0) -> dict[str, str]:
    return {name: with_secrets(value, project.secrets) for name, value in programs(project)[at].env.items()}


def public(project: Project) -> str:
    """All that every member can read."""
    return msgspec.json.encode(project.plan.specification).decode() + repr(project.files)


def test_a_file_is_one_household_that_keeps_its_volumes(read: Read) -> None:
    project = read(BLOG)
    said, (blog, db) = project.plan.specification, programs(project)
    assert (said.name, said.keeps.folders, said.ports) == ("shop", (VOLUMES,), (Port("blog", 2368),))
    assert said.limits.processes <= STRANGER_PROCESSES_MAX, "the computers of friends take it"
    assert blog.after == {"db": "healthy"}
    assert [(m.kind, m.source, m.target) for m in db.mounts] == [
        ("volume", "rows", "/var/lib/postgresql/data")
    ]
    assert db.health.command == ("/bin/sh", "-c", "pg_isready -U {{secret:SERVICE_USER_DB}} $X")
    assert (db.health.interval_s, db.health.timeout_s) == (90, 30)


def test_passwords_are_generated_once_equal_everywhere_and_secret(read: Read) -> None:
    first = read(BLOG)
    assert told(first)["DB"] == "postgres://{POSTGRES_USER}:{POSTGRES_PASSWORD}@db/{POSTGRES_DB}".format(
        **told(first, 1)
    )
    assert len(base64.b64decode(told(first)["KEY"])) == 32
    assert not any(value in public(first) for value in first.secrets.values())
    assert sorted(first.secrets) == list(first.plan.specification.secrets)
    assert read(BLOG).secrets != first.secrets
    for held in (first.secrets, dict.fromkeys(first.secrets)):
        again = read(BLOG, after=first, held=held, gateway_port=9)
        assert (again.secrets, again.plan.specification) == ({}, first.plan.specification)


def test_the_program_is_told_its_home(read: Read) -> None:
    assert told(read(BLOG))["URL"] == "http://shop.localhost:8642/home"
    named = read(BLOG, said=Said(domains=("example.org",)))
    assert (named.plan.specification.home, told(named)["SITE_DOMAIN"]) == (
        "https://example.org",
        "example.org",
    )
    newer = told(read(one("environment: [SERVICE_URL_WEB_80, A=$SERVICE_URL_WEB, B=$SERVICE_FQDN_WEB]")))
    assert (newer["A"], newer["B"]) == ("http://shop.localhost:8642", "shop.localhost:8642")
    own = read(one("ports: ['8080:2368'], environment: {url: 'http://localhost:8080'}"))
    assert own.plan.specification.home == "http://localhost:8080"


def test_a_dotenv_is_kept_and_its_passwords_stay(read: Read, tmp_path: Path) -> None:
    text = "services: {web: {image: 'web:${TAG}', environment: [DB_PASS, ZONE, PORT]}}"
    first = read(text, {".env": "TAG=3\nDB_PASS=tulip\nZONE=Oslo\nPORT=81"})
    assert told(first) == {"DB_PASS": "tulip", "ZONE": "Oslo", "PORT": "81"} and "tulip" not in public(first)
    changed = read(text, {".env": "DB_PASS=rose\nZONE=Rome"}, after=first)
    assert changed.secrets == {"ZONE": "Rome"} and "DB_PASS stays" in changed.plan.warnings[0]
    assert changed.images["images/0"].name == "web:3"
    assert read(text, after=first, said=Said(env={"DB_PASS": "rose"})).secrets["DB_PASS"] == "rose"


def test_env_files_are_read_as_compose_does_and_kept_apart(read: Read) -> None:
    text = "services: {a: {image: a, env_file: a.env}, b: {image: b, env_file: [b.env, {path: no, required: false}]}}"
    lines = "# no\nexport A=1 # no\nB='$A #'\nC=\"$A\\n\\$\ntwo\"\nD=a#b\nE=\nF= # no\n"
    project = read(text, {"a.env": lines, "b.env": "A=2"})
    assert told(project) == {"A": "1", "B": "$A #", "C": "1\n$\ntwo", "D": "a#b", "E": "", "F": ""}
    assert told(project, 1) == {"A": "2"}
    many = read(one("env_file: .env"), {".env": "".join(f"V{n}=x\n" for n in range(99)) + "TOKEN=tulip"})
    assert many.secrets == {"TOKEN": "tulip"} and len(told(many)) == 100 and many.plan.warnings


@pytest.mark.parametrize(
    ("said", "meant"),
    [
        ("${N:-${SET:-x}}", "v"),
        ("${EMPTY-x}|${EMPTY:-x}", "|x"),
        ("${SET:+x}${N+y}", "x"),
        ("$$SET $ $1", "$SET $ $1"),
        ("${N:-{a}}", "{a}"),
        ("$PATH", ""),
    ],
)
def test_variables(read: Read, said: str, meant: str) -> None:
    assert told(read(one(f"environment: {{X: '{said}'}}"), {".env": "SET=v\nEMPTY="})) == {"X": meant}


def test_in_a_template_a_variable_that_names_itself_is_not_repeated(read: Read) -> None:
    assert told(read(one("environment: ['A=$A|b']"), template=True)) == {"A": "|b"}


def test_what_has_no_value_is_generated_or_asked_for(read: Read) -> None:
    text = """services:
      web: {image: 'web:$TAG', environment: [P=$DB_PASSWORD, SMTP_PASSWORD, 'L=${LICENCE:?from the shop}']}
      db: {image: mariadb, environment: [P=$DB_PASSWORD]}"""
    project = read(text)
    assert project.generated == ("DB_PASSWORD",) and "SMTP_PASSWORD" not in told(project)
    with pytest.raises(CollaError, match=r"- TAG.*\n- LICENCE: from the shop"):
        project.check_answered()
    answered = read(text, said=Said(env={"TAG": "1", "LICENCE": "x", "MORE": "y"}))
    assert told(answered)["MORE"] == "y" and "MORE" not in told(answered, 1)
    assert programs(read(text, after=answered)) == programs(answered)


def test_scalars_are_what_they_look_like(read: Read) -> None:
    project = read(one("restart: no, ports: [22:22], environment: {A: 3.10, B: no, C: True, D: 010}"))
    assert told(project) == {"A": "3.10", "B": "no", "C": "true", "D": "010"}
    assert programs(project)[0].restart == "no"
    assert project.plan.specification.ports == (Port("web", 22, "tcp"),) and project.plan.specification.raw


@pytest.mark.parametrize(
    ("keys", "field", "value"),
    [
        ("entrypoint: ''", "entrypoint", ()),
        ("command: sh -c 'a b'", "command", ("sh", "-c", "a b")),
        ("user: 1000", "user", "1000"),
        ("working_dir: /w", "workdir", "/w"),
        ("container_name: c, networks: {n: {aliases: [a]}}", "aliases", ("c", "a")),
        ("network_mode: none", "networks", ()),
        (
            "extra_hosts: ['a:10.0.0.1', 'b=[::1]', 'c:host-gateway']",
            "extra_hosts",
            {"a": "10.0.0.1", "b": "::1"},
        ),
        ("healthcheck: {disable: true}", "health", HealthCheck()),
        ("cap_drop: [ALL], cap_add: [chown], privileged: false", "capabilities", ("CHOWN",)),
        ("shm_size: 1gb", "shm_bytes", 1 << 30),
    ],
)
def test_keys(read: Read, keys: str, field: str, value: object) -> None:
    assert getattr(programs(read(one(keys)))[0], field) == value


def test_the_name_leads_to_what_people_open(read: Read) -> None:
    text = """services:
      db: {image: postgres, ports: ['127.0.0.1:5433:5432']}
      tool: {image: adminer, ports: ['8081:8080']}
      cache: {image: redis, expose: [6379]}
      app: {image: app, ports: ['7-8:17-18/udp', {target: 4000, published: 81}]}"""
    assert read(text).plan.specification.ports == (
        Port("app", 4000, "http", 81), Port("tool", 8080, "http", 8081), Port("db", 5432, "tcp", 5433),
        Port("app", 17, "udp", 7), Port("app", 18, "udp", 8),
    )  # fmt: skip
    assert read(text + "\nx-colla: {port: 'tool:8080'}").plan.specification.ports[0].program == "tool"


def test_overrides_includes_extends_anchors_and_profiles(read: Read) -> None:
    text = """
    include: [more/compose.yaml]
    x-all: &all {user: me, image: other}
    services:
      web: {image: web, <<: *all, extends: {file: more/base.yaml, service: base}, ports: [80], command: [a], volumes: ['a:/d']}
      debug: {image: debug, profiles: [debug]}
    """
    files = {
        "more/compose.yaml": "services: {db: {image: db, volumes: ['./data:/data']}}",
        "more/base.yaml": "services: {base: {environment: [A=1, B=1]}}",
        "compose.override.yaml": "services: {web: {ports: !override [81], command: [b], environment: {B: 2}, volumes: ['b:/d']}}",
    }
    project = read(text, files)
    db, web = programs(project)
    assert (web.user, web.command, web.env) == ("me", ("b",), {"A": "1", "B": "2"})
    assert project.images[web.folder].name == "web" and project.kept == ("./more/data", "b") and db.mounts
    assert project.plan.specification.ports == (Port("web", 81),)
    assert len(programs(read(text, said=Said(env={"COMPOSE_PROFILES": "debug"})))) == 3


def test_what_lies_beside_the_file_is_content_or_the_beginning_of_data(read: Read) -> None:
    text = one(
        "tmpfs: '/t:size=1m', volumes: ['./a.conf:/a.conf:ro', './src:/app', './data:/d', './new:/n', '/srv/x:/x', /anon]"
    )
    first = read(text, {"a.conf": "a", "src/app.py": "", "data/rows": "1"})
    kinds = {m.target: m.kind + "+seed" * bool(m.seed) for m in programs(first)[0].mounts}
    assert kinds == {
        "/a.conf": "content",
        "/app": "content",
        "/d": "volume+seed",
        "/t": "tmpfs",
    } | dict.fromkeys(("/n", "/x", "/anon"), "volume")
    assert "./new" in read(text, {"new/app.py": ""}, after=first).kept, "what was kept stays kept"
    assert "./src" in read(text, said=Said(keep=("./src",))).kept


def test_what_is_to_be_kept_is_kept_or_refused(read: Read) -> None:
    text = one("volumes: ['./state/a:/a', 'db:/var/db']")
    for folder in ("state/a", "./state", ".", "state/a/b", "db", "/var/db/", "/a/b"):
        assert read(text, said=Said(keep=(folder,))).kept
    for folder in ("./stat", "/data", "/var"):
        with pytest.raises(CollaError, match=f"keep {folder}: the file mounts no such folder"):
            read(text, said=Said(keep=(folder,)))


def test_a_folder_inside_another_is_a_part_of_it_and_never_moves(read: Read) -> None:
    both, inner = one("volumes: ['./a/b:/b', './a:/a']"), one("volumes: ['./a/b:/b']")
    part, whole = programs(read(both))[0].mounts
    assert part.source == f"{whole.source}/b"
    for first, then in ((both, inner), (inner, both)):
        assert programs(read(then, after=read(first)))[0].mounts[0] == programs(read(first))[0].mounts[0]


def test_images_are_staged_once_and_nothing_private_with_them(
    read: Read, monkeypatch: pytest.MonkeyPatch
) -> None:
    built = []

    def build(context: Path, folder: Path, say: object, *more: object) -> None:
        built.append(more[1:3])
        folder.mkdir(parents=True)
        (folder / "manifest.json").write_text('[{"Config": "c", "Layers": []}]')
        (folder / "c").write_text(
            json.dumps({"config": {"Volumes": {"/v": {}}, "ExposedPorts": {"22/tcp": {}, "90/tcp": {}}}})
        )

    monkeypatch.setattr(engine, "build_image", build)
    text = """
    services:
      worker: {image: mine}
      app: {image: mine, build: {args: [A=1], target: t}, volumes: ['.:/code'], secrets: [pw]}
    secrets: {pw: {file: pw.txt}}
    """
    project = read(text, {"Dockerfile": "", "pw.txt": "tulip", ".env": "X=tulip"})
    with staged_project(project, print) as plan:
        assert not any("tulip" in path.read_text() for path in plan.path.rglob("*") if path.is_file())
        secret = plan.specification.programs[1].mounts[1]
        assert (secret.target, secret.filled) == ("/run/secrets/pw", True)
        assert with_secrets((plan.path / secret.source).read_text(), project.secrets) == "tulip"
    assert built == [({"A": "1"}, "t")]
    assert plan.specification.keeps and plan.specification.ports == (Port("app", 90),)


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_a_repository_is_fetched_to_be_built(
    read: Read, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build(context: Path, folder: Path, say: object, recipe: Path, *more: object) -> None:
        raise CollaError("image_not_built", (context / recipe).read_text())

    monkeypatch.setattr(engine, "build_image", build)
    project = read(one(f"build: 'file://{tmp_path}/far#new:app'"), {"../far/app/Dockerfile": "FROM afar"})
    line = "git init -b new && git add . && git -c user.name=a -c user.email=a@b commit -m a"
    subprocess.run(line, shell=True, cwd=tmp_path / "far", check=True)
    with pytest.raises(CollaError, match="FROM afar"), staged_project(project, print):
        pass


def test_the_key_of_a_certificate_is_secret_and_renewed(read: Read) -> None:
    text = one("volumes: ['./tls.key:/k']")
    renewed = read(text, after=read(text, {"tls.key": "-----BEGIN a"}), files={"tls.key": "-----BEGIN b"})
    assert list(renewed.secrets.values()) == ["-----BEGIN b"] and "BEGIN" not in public(renewed)


def test_all_that_is_refused_stands_in_one_list(read: Read) -> None:
    with pytest.raises(CollaError) as raised:
        read(
            one(
                "privileged: true, devices: [/dev/dri], network_mode: host, volumes: ['/var/run/docker.sock:/s'], colour: red"
            )
        )
    assert sorted(re.findall(r"\n- web\.(\w+): ", raised.value.message)) == [
        "colour",
        "devices",
        "network_mode",
        "privileged",
        "volumes",
    ]


@pytest.mark.parametrize(
    "text",
    [
        one("env_file: ../own"), one("volumes: ['../own:/o']"), one("extends: {file: ../own, service: a}"), "include: [../own]",
        one("configs: [c]") + "configs: {c: {file: /etc/passwd}}", one("secrets: [c]") + "secrets: {c: {file: ../own}}", one("build: .."),
    ],
)  # fmt: skip
def test_a_file_of_others_reads_nothing_of_this_computer(read: Read, tmp_path: Path, text: str) -> None:
    with pytest.raises(CollaError, match="not among the files that came with it"):
        read(text, {"../own": "A=1"}, within=tmp_path / "shop")


@pytest.mark.parametrize(
    "text",
    [
        "", "[", "services: [a]", "services: {a: 1}", "include: [compose.yaml]", "services: &a {a: *a}", one("extends: web"),
        one("depends_on: [web]"), one("depends_on: [no]"), one("command: '${A'"), one("ports: ['1-9999']"), one("hostname: a b"),
    ],
)  # fmt: skip
def test_what_is_no_compose_file_is_told_so(read: Read, text: str) -> None:
    with pytest.raises(CollaError):
        read(text)


@pytest.mark.parametrize("value", ["~", "x", "[x]", "[[x]]", "{x: y}", "{x: [y]}", "[{x: y}]", "{x: {y: z}}"])
def test_no_form_of_any_key_is_a_fault_of_the_reader(read: Read, value: str) -> None:
    keys = "build command configs depends_on deploy env_file environment extends extra_hosts healthcheck labels links networks ports"
    keys += " profiles secrets sysctls tmpfs ulimits volumes volumes_from x-colla include name"
    for key in keys.split():
        for text in (one(f"{key}: {value}"), one("volumes: ['x:/x'], secrets: [x]") + f"{key}: {value}"):
            try:
                read(text)
            except CollaError as error:
                assert error.code in ("bad_compose", "compose_unsupported")


def test_a_folder_means_its_compose_file_unless_it_says_otherwise(tmp_path: Path) -> None:
    (tmp_path / "docker-compose.yml").touch()
    assert find_compose(tmp_path) == tmp_path / "docker-compose.yml"
    (tmp_path / "colla.toml").touch()
    assert find_compose(tmp_path) is None


def test_x_colla_has_the_volume_keys_of_colla_toml(read: Read) -> None:
    own = "x-colla: {protocol: tcp, volume: {consistency: available, replicas: 2, size: 2G, exclude: [rows/log]}}"
    specification = read(BLOG + own).plan.specification
    assert specification.keeps == Keeps((VOLUMES,), "available", 2, ("rows/log",), 2 << 30)
    assert specification.raw


@pytest.mark.parametrize(
    ("own", "message"),
    [
        ("seats: 2", "renamed to `volume.replicas`"),
        ("raw: true", "renamed to `protocol`"),
        ("protocol: udp", "`http` or `tcp`"),
        ("volume: {seats: 2}", "volume.seats"),
        ("volume: /data", "x-colla.volume"),
    ],
)
def test_an_old_or_invalid_x_colla_key_is_rejected(read: Read, own: str, message: str) -> None:
    with pytest.raises(CollaError, match=message):
        read(f"{BLOG}x-colla: {{{own}}}")
