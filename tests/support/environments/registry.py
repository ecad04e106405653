"""A loopback registry that stands in for docker.io, with Debian-based images under the official names.

Like the official ones, their entry points start as root, chown the data directory to a dedicated user, switch
to that user, and initialize the database from environment variables if it does not exist.
"""

import functools
import hashlib
import io
import json
import platform
import shutil
import ssl
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from support.environments import debian_layers, oci
from support.programs import gitea

AS_ITS_USER = """
if [ "$(id -u)" = 0 ]; then
  mkdir -p $OWN; find $OWN ! -user 999 -exec chown 999:999 {} +
  exec setpriv --reuid=999 --regid=999 --clear-groups "$0" "$@"
fi
"""
POSTGRES = f"""
PATH=$PATH:$(echo /usr/lib/postgresql/*/bin); OWN="$PGDATA /var/run/postgresql"
[ "$(id -u)" != 0 ] || ln -sf /usr/lib/postgresql/*/bin/* /usr/local/bin/
{AS_ITS_USER}
chmod 700 "$PGDATA"; user=${{POSTGRES_USER:-postgres}}; db=${{POSTGRES_DB:-$user}}
if [ ! -s "$PGDATA/PG_VERSION" ]; then
  initdb --username="$user" --pwfile=<(echo "${{POSTGRES_PASSWORD:?superuser password is not specified}}")
  echo "host all all all scram-sha-256" >> "$PGDATA/pg_hba.conf"
  echo "listen_addresses = '*'" >> "$PGDATA/postgresql.conf"
  pg_ctl -o "-c listen_addresses=''" -w start
  [ "$db" = postgres ] || createdb -U "$user" "$db"
  for file in /docker-entrypoint-initdb.d/*.sql; do
    [ ! -e "$file" ] || psql -v ON_ERROR_STOP=1 -U "$user" -f "$file" "$db"
  done
  pg_ctl -m fast -w stop
fi
"""
MARIADB = f"""
OWN="/var/lib/mysql /run/mysqld"
{AS_ITS_USER}
if [ ! -d /var/lib/mysql/mysql ]; then
  mariadb-install-db --datadir=/var/lib/mysql --auth-root-authentication-method=normal \
    --skip-test-db --force >/dev/null
  mariadbd --skip-networking &
  until mariadb -uroot -e 'SELECT 1' &>/dev/null; do kill -0 $!; sleep 1; done
  mariadb -uroot -e "CREATE DATABASE $MYSQL_DATABASE;
    GRANT ALL ON $MYSQL_DATABASE.* TO '$MYSQL_USER'@'%' IDENTIFIED BY '$MYSQL_PASSWORD';
    SET PASSWORD = PASSWORD('${{MYSQL_ROOT_PASSWORD:?}}')"
  kill $!; wait
fi
"""
REDIS = f"""
OWN=/data; [ "${{1#-}}" = "$1" ] || set -- redis-server "$@"
{AS_ITS_USER}
set -- "$@" --protected-mode no
"""
GITEA = f"""
OWN="/data/gitea /data/git"; export HOME=/data/git USER=gitea GITEA_WORK_DIR=/data/gitea
{AS_ITS_USER}
if [ -n "${{!GITEA__*}}" ]; then
  ini=/data/gitea/custom/conf/app.ini; mkdir -p ${{ini%/*}}
  for name in ${{!GITEA__*}}; do  # Of two values for a key, Gitea takes the later one.
    key=${{name#GITEA__}}; printf '\\n[%s]\\n%s = %s\\n' "${{key%%__*}}" "${{key#*__}}" "${{!name}}" >> $ini
  done
fi
"""
SUPYSONIC = f"""
OWN=/data
{AS_ITS_USER}
[ -e /data/supysonic.db ] || supysonic-cli folder add Music /music
mkdir -p /tmp/supysonic; rm -f /tmp/supysonic/supysonic.sock
supysonic-daemon &
until [ -S /tmp/supysonic/supysonic.sock ]; do kill -0 $!; sleep 0.2; done
"""
WORDPRESS = """
if [ ! -e index.php ]; then
  tar -ch --owner=33 --group=33 --exclude=.htaccess --exclude=ca-bundle.crt -C /usr/share/wordpress . | tar -x
fi
ln -sf /usr/lib/apache2/modules/libphp*.so /usr/lib/apache2/modules/php.so
"""
WP_CONFIG = """<?php
foreach (['NAME', 'USER', 'PASSWORD', 'HOST'] as $name) define("DB_$name", getenv("WORDPRESS_DB_$name"));
define('DB_CHARSET', 'utf8');
$table_prefix = 'wp_';
if (($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') === 'https') $_SERVER['HTTPS'] = 'on';
require_once ABSPATH . 'wp-settings.php';
"""
APACHE = (
    "".join(
        f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"
        for name in ("mpm_prefork", "authz_core", "dir", "mime")
    )
    + """LoadModule php_module /usr/lib/apache2/modules/php.so
PHPIniDir /etc/php.ini
Listen 80
User www-data
Group www-data
PidFile /tmp/apache.pid
ErrorLog /dev/stderr
TypesConfig /etc/mime.types
DocumentRoot /var/www/html
DirectoryIndex index.php
AddHandler application/x-httpd-php .php
"""
)
NGINX = """user www-data; pid /tmp/nginx.pid; error_log /dev/stderr; events {}
http { access_log /dev/stdout; include /etc/nginx/conf.d/*.conf; }
"""
HOSTS = ("docker.io", "ghcr.io", "lscr.io")
"""The public registries that this one stands in for."""
ENTRY = "usr/local/bin/docker-entrypoint.sh"
PATH = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
IMAGES: dict[str, dict[str, Any]] = {
    "postgres": {
        "script": POSTGRES, "Cmd": ["postgres"], "port": 5432,
        "Volumes": {"/var/lib/postgresql/data": {}}, "StopSignal": "SIGINT",
        "Env": [PATH, "PGDATA=/var/lib/postgresql/data", "LANG=C.UTF-8"],
    },
    "mariadb": {
        "script": MARIADB, "Cmd": ["mariadbd"], "port": 3306, "Volumes": {"/var/lib/mysql": {}},
        "files": {"etc/mysql/my.cnf": "[mariadbd]\nskip-name-resolve\n"},
    },
    "redis": {
        "script": REDIS,
        "Cmd": ["redis-server"], "port": 6379,
        "Volumes": {"/data": {}}, "WorkingDir": "/data",
    },
    "nginx": {
        "Cmd": ["nginx", "-g", "daemon off;"], "port": 80, "StopSignal": "SIGQUIT",
        "files": {"etc/nginx/nginx.conf": NGINX},
    },
    "wordpress": {
        "script": WORDPRESS, "Cmd": ["apache2", "-DFOREGROUND"], "port": 80, "Volumes": {"/var/www/html": {}},
        "WorkingDir": "/var/www/html", "StopSignal": "SIGWINCH",
        "files": {
            "etc/apache2/apache2.conf": APACHE, "usr/share/wordpress/wp-config.php": WP_CONFIG,
            "etc/php.ini": ("extension=mysqlnd\nextension=mysqli\nextension=ctype\nzend_extension=opcache\n"
                            "display_errors=0\nlog_errors=1\n"),
        },
    },
    "gitea": {
        "script": GITEA, "Cmd": ["gitea", "web"], "port": 3000, "Volumes": {"/data": {}},
        "program": gitea.PROGRAM,
    },
    "supysonic": {
        "script": SUPYSONIC, "Cmd": ["supysonic-server"], "port": 5722, "Volumes": {"/data": {}},
        "Env": [PATH, "PYTHONPYCACHEPREFIX=/tmp/bytecode"],
        "files": {"etc/supysonic": "[base]\ndatabase_uri = sqlite:////data/supysonic.db\n"},
    },
    "python": {"Cmd": ["python3"]},
}  # fmt: skip
MEDIA = "application/vnd.oci.image."
DOCKER_TYPES = {
    "index.v1+json": "distribution.manifest.list.v2+json",
    "manifest.v1+json": "distribution.manifest.v2+json",
    "config.v1+json": "container.image.v1+json",
    "layer.v1.tar": "image.rootfs.diff.tar",
}
_BLOBS: dict[str, bytes | Path] = {}
PUBLISHED: dict[str, bytes] = {}
"""The manifests of the images that tests have published, by name."""


def _open_blob(blob: bytes | Path) -> Any:
    return blob.open("rb") if isinstance(blob, Path) else io.BytesIO(blob)


def _describe_blob(blob: bytes | Path, kind: str) -> dict[str, Any]:
    with _open_blob(blob) as file:
        digest = f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"
        _BLOBS[digest] = blob
        return {"mediaType": MEDIA + kind, "digest": digest, "size": file.seek(0, 2)}


def _parts(name: str) -> tuple[list[bytes | Path], dict[str, Any]]:
    if name == "busybox":
        return [oci.layer({})], {"Cmd": ["sh"], "Env": [PATH]}
    if name == "foreign":
        zeroed = oci.layer({}).replace(b"\x7fELF", bytes(4))
        return [zeroed], {"Cmd": ["sh"], "Env": [PATH]}
    settings = {"Env": [PATH], "Entrypoint": [f"/{ENTRY}"]} | IMAGES[name]
    users = {"root": 0, "www-data": 33, name: 999}.items()
    files = settings.pop("files", {}) | {
        ENTRY: f'#!/bin/bash\nset -e\n{settings.pop("script", "")}\nexec "$@"\n',
        "etc/passwd": "".join(f"{user}:x:{number}:{number}::/:/bin/sh\n" for user, number in users),
        "etc/group": "".join(f"{user}:x:{number}:\n" for user, number in users),
    }
    if "port" in settings:
        settings["ExposedPorts"] = {f"{settings.pop('port')}/tcp": {}}
    top = io.BytesIO()
    with tarfile.open(fileobj=top, mode="w") as archive:
        if program := settings.pop("program", None):
            archive.add(program, f"usr/local/bin/{name}")
        for path, text in files.items():
            about = tarfile.TarInfo(path)
            about.size = len(text)
            about.mode = 0o755
            archive.addfile(about, io.BytesIO(text.encode()))
    return [debian_layers.layer("base"), debian_layers.layer(name), top.getvalue()], settings


@functools.cache
def manifest(name: str, architecture: str = "") -> bytes:
    """Return the manifest of the named image for any tag, building the image on first use."""
    return _build_manifest(*_parts(name), architecture)


def publish(name: str, script: str, **settings: Any) -> None:
    """Make every tag of the image `name` point to a new busybox image that runs a shell script."""
    publish_layers(name, [oci.layer({})], {"Cmd": ["sh", "-c", script], "Env": [PATH]} | settings)


def publish_layers(name: str, layers: list[bytes | Path], settings: dict[str, Any]) -> None:
    """Make every tag of the image `name`, of any owner, point to these layers and this OCI configuration."""
    PUBLISHED[name] = _build_manifest(layers, settings)
    _describe_blob(PUBLISHED[name], "manifest.v1+json")


def _build_manifest(parts: list[bytes | Path], settings: dict[str, Any], architecture: str = "") -> bytes:
    layers = [_describe_blob(part, "layer.v1.tar") for part in parts]
    about = {
        "architecture": architecture or oci.ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]},
        "history": [{"created": "2024-01-01T00:00:00Z"}] * len(layers),
    }
    config = _describe_blob(json.dumps(about).encode(), "config.v1+json")
    head = {"schemaVersion": 2, "mediaType": f"{MEDIA}manifest.v1+json"}
    return json.dumps(head | {"config": config, "layers": layers}).encode()


def _use_docker_types(content: bytes) -> bytes:
    for kind, docker_kind in DOCKER_TYPES.items():
        content = content.replace(f"{MEDIA}{kind}".encode(), f"application/vnd.docker.{docker_kind}".encode())
    return content


@functools.cache
def image_index(tag: str) -> bytes:
    """Return the index of the image `multiarch`, which is busybox under the labels of both architectures.

    The tag `docker` has Docker's own media types, the only ones that its command reads before version 23.
    Under the tag `foreign`, no computer can run the program for arm64, as if it had no emulator.
    """
    names = {"amd64": "busybox", "arm64": "foreign" if tag == "foreign" else "busybox"}
    convert = _use_docker_types if tag == "docker" else bytes
    entries = [
        _describe_blob(convert(manifest(names[architecture], architecture)), "manifest.v1+json")
        | {"platform": {"os": "linux", "architecture": architecture}}
        for architecture in oci.ARCHITECTURES.values()
    ]
    content = json.dumps({"schemaVersion": 2, "mediaType": f"{MEDIA}index.v1+json", "manifests": entries})
    _describe_blob(index := convert(content.encode()), "index.v1+json")
    return index


class _RegistryHandler(BaseHTTPRequestHandler):
    """The subset of the OCI distribution specification that pulling an image needs."""

    def handle(self) -> None:
        if self.rfile.peek(1)[:1] in (b"G", b"H"):  # Engines try TLS first.
            super().handle()

    def do_GET(self) -> None:
        status = 200
        blob = b"{}"
        match self.path.split("/")[2:]:
            case [_, name, "manifests", reference] if name in PUBLISHED:
                blob = _BLOBS.get(reference) or PUBLISHED[name]
            case ["library", name, "manifests", _] if name in (*IMAGES, "busybox"):
                blob = manifest(name)
            case ["library", "multiarch", "manifests", reference]:
                blob = _BLOBS.get(reference) or image_index(reference)
            case [_, _, "blobs", digest]:
                blob = _BLOBS[digest]
            case [_, _, *_]:
                status = 404
                blob = b'{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}'
        self.send_response(status)
        is_manifest = status == 200 and "/manifests/" in self.path
        self.send_header("Content-Type", json.loads(blob)["mediaType"] if is_manifest else "application/json")
        self.send_header("Docker-Distribution-API-Version", "registry/2.0")
        with _open_blob(blob) as file:
            self.send_header("Content-Length", str(file.seek(0, io.SEEK_END)))
            self.end_headers()
            file.seek(0)
            if self.command == "GET":
                shutil.copyfileobj(file, self.wfile)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""


@contextmanager
def registry(directory: Path) -> Iterator[dict[str, str]]:
    """Run the registry, and yield the environment variables that make Podman use it for `HOSTS`."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _RegistryHandler) as server:
        path = directory / "registries.conf"
        redirect = f'location = "127.0.0.1:{server.server_port}"\ninsecure = true\n'
        path.write_text("".join(f'[[registry]]\nprefix = "{host}"\n{redirect}' for host in HOSTS))
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield {"CONTAINERS_REGISTRIES_CONF": str(path)}
        finally:
            server.shutdown()


@contextmanager
def secure_registry(directory: Path) -> Iterator[str]:
    """Run the registry with TLS, which `docker manifest` needs, and yield its address.

    Docker accepts any certificate from a loopback address.
    """
    path = directory / "registry.pem"
    options = ["-newkey=ec", "-pkeyopt=ec_paramgen_curve:P-256", "-nodes", "-subj=/CN=registry"]
    subprocess.run(
        ["openssl", "req", "-x509", *options, "-keyout", path, "-out", path], check=True, capture_output=True
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    with ThreadingHTTPServer(("127.0.0.1", 0), _RegistryHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
