"""An idle node stays small because it loads a library only when a feature needs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import certifi
import pytest

REPORT = """
import json, os, sys, colla.{package}.__main__
modules = list(sys.modules)
from aiohttp import connector
loaded = connector._SSL_CONTEXT_VERIFIED.cert_store_stats()["x509"]
print(json.dumps([modules, loaded, os.environ["SSL_CERT_FILE"]]))
"""
ON_DEMAND = (
    "acme", "apprise", "certifi", "colla.client.client", "cronsim", "difflib", "dns", "importlib.metadata",
    "kr8s", "prometheus_client", "rich", "tarfile", "typer", "yaml",
)  # fmt: skip


@pytest.mark.parametrize("package", ["node", "environments"])
def test_start_loads_no_optional_library_and_no_certificate(package: str) -> None:
    line = [sys.executable, "-c", REPORT.format(package=package)]
    output = subprocess.check_output(line, env=os.environ | {"SSL_CERT_FILE": certifi.where()})
    modules, certificates, configured = json.loads(output)
    assert [name for name in ON_DEMAND if name in modules] == []
    assert certificates == 0
    assert configured == certifi.where()
