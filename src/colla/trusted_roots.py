"""The certificate authorities that outgoing HTTPS requests trust, loaded only when a request needs them.

aiohttp parses the system's certificates twice when it is imported, which costs 2 MB. The node and its
environments therefore import this module first. In those processes, aiohttp's default context may trust
nothing, so each HTTPS request must pass the result of `load_trusted_roots`.
"""

from __future__ import annotations

import importlib
import os
import ssl

FILE_VARIABLE = "SSL_CERT_FILE"


def load_trusted_roots() -> ssl.SSLContext:
    """Return a context that trusts the system's roots and Mozilla's. This takes tens of milliseconds."""
    import certifi

    context = ssl.create_default_context()
    context.load_verify_locations(certifi.where())
    return context


def _import_aiohttp_without_roots() -> None:
    configured = os.environ.get(FILE_VARIABLE)
    os.environ[FILE_VARIABLE] = os.devnull
    try:
        importlib.import_module("aiohttp")
    finally:
        if configured is None:
            del os.environ[FILE_VARIABLE]
        else:
            os.environ[FILE_VARIABLE] = configured


_import_aiohttp_without_roots()
