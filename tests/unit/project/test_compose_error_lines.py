"""Whichever value of a Compose file is wrong, the error names the file and a line."""

import copy
import re
from functools import reduce
from operator import getitem

import pytest
import yaml
from support.environments.compose_projects import write_files

from colla.model.errors import CollaError
from colla.project.compose.context import ComposeInputs
from colla.project.compose.project import read_compose
from colla.project.deploy_plan import DeployOptions

DOCUMENT = yaml.safe_load("""
name: shop
services:
  web:
    image: web
    command: [run]
    entrypoint: [sh]
    user: me
    working_dir: /a
    hostname: h
    container_name: c
    restart: always
    init: true
    read_only: true
    stop_signal: SIGINT
    stop_grace_period: 5s
    shm_size: 64m
    cpus: 1
    mem_limit: 64m
    pids_limit: 50
    platform: linux/amd64
    pull_policy: always
    cap_drop: [ALL]
    links: [db]
    expose: [81]
    tmpfs: [/t]
    extra_hosts: ['a:127.0.0.1']
    ulimits: {nofile: {soft: 1, hard: 2}}
    labels: {a: b}
    environment: {A: b}
    env_file: [{path: a.env, required: true}]
    networks: {n: {aliases: [w]}}
    ports: [{target: 80, published: 80, protocol: tcp, host_ip: 0.0.0.0}]
    depends_on: {db: {condition: service_started, required: true}}
    healthcheck: {test: [CMD, a], interval: 1s, timeout: 1s, retries: 1, start_period: 1s, disable: false}
    deploy:
      replicas: 1
      restart_policy: {condition: any}
      resources: {limits: {memory: 64m, cpus: 1, pids: 50}, reservations: {memory: 64m}}
    volumes:
      - {type: bind, source: ./conf, target: /c, read_only: true}
      - {type: volume, source: v, target: /v, volume: {subpath: a, nocopy: true}}
      - {type: tmpfs, target: /m, tmpfs: {size: 1m}}
    secrets: [{source: s, target: s, mode: '0400'}]
    configs: [{source: c, target: /cc}]
  db: {scale: 1, build: {context: ., dockerfile: Dockerfile, args: {A: b}, target: t}, profiles: []}
volumes: {v: {external: false, driver: local}}
networks: {n: {external: false}}
secrets: {s: {file: a.env}}
configs: {c: {content: a}}
x-colla:
  port: "web:80"
  protocol: http
  memory: 512M
  processes: 100
  uses: [wiki]
  used_by: [wiki]
  allowed_origins: ['https://a.example']
  public: false
  domains: []
  user_header: X-User
  oidc_redirects: []
  oidc_email_verified: false
  expose: []
  audience: [mine]
  public_ports: []
  labels: {a: b}
  runs_on: []
  code: []
  request_timeout_s: 5
  drain_timeout_s: 5
  base_url: 'https://a.example'
  jobs: {j: {schedule: '@daily', command: a, container: web}}
  volume:
    paths: []
    consistency: consistent
    replicas: 3
    exclude: []
    size: 1G
    reads: strict
    min_replicas: 2
    spread: sites
    only_grows: false
""")
WRONG_VALUES = ("ju nk!", "-1", [["a"]], {"a": {"b": "c"}})
INPUTS = ComposeInputs(DeployOptions(grants=("uses:wiki", "used-by:wiki", "origin:https://a.example")))


def list_places(value, place=()):
    if not isinstance(value, dict | list):
        return
    for key in value if isinstance(value, dict) else range(len(value)):
        yield (*place, key)
        yield from list_places(value[key], (*place, key))


@pytest.mark.parametrize("wrong", WRONG_VALUES, ids=str)
def test_every_error_names_a_line(tmp_path, wrong) -> None:
    write_files(tmp_path, {"a.env": "X=1", "Dockerfile": "FROM a", "conf/a": "a"})

    def read(document) -> None:
        (tmp_path / "compose.yaml").write_text(yaml.dump(document, Dumper=yaml.CSafeDumper, sort_keys=False))
        read_compose(tmp_path / "compose.yaml", INPUTS)

    read(DOCUMENT)
    errors = {}
    for place in list_places(DOCUMENT):
        document = copy.deepcopy(DOCUMENT)
        reduce(getitem, place[:-1], document)[place[-1]] = wrong
        try:
            read(document)
        except CollaError as error:
            if error.code != "grant_required":
                errors[place] = error.message
    assert len(errors) > 50
    assert {
        place: text for place, text in errors.items() if not re.search(r"compose.yaml.*line \d", text)
    } == {}
