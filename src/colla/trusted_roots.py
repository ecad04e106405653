"""The certificate authorities that outgoing HTTPS requests trust, loaded only when a request needs them.

In the node and its environments, aiohttp's default context trusts nothing (see `colla.compact_imports`), so
each HTTPS request must pass the result of `load_trusted_roots`.
"""

from __future__ import annotations

import ssl


def load_trusted_roots() -> ssl.SSLContext:
    """Return a context that trusts the system's roots and Mozilla's. This takes tens of milliseconds."""
    import certifi

    context = ssl.create_default_context()
    context.load_verify_locations(certifi.where())
    return context
