"""The session cookies with which browsers use an access token at a LAN gateway (decision 0065).

The gateway needs the token's password for every request, to sign a proof for the serving node. A session is
therefore the password, encrypted with a key that only this node has, and the gateway stores nothing.

Invariants:
- A session reveals nothing about the password, and no other gateway accepts it.
- A session grants nothing by itself. The caller looks up the token for each request, so expiry and revocation
  apply.
"""

from __future__ import annotations

import os
from base64 import urlsafe_b64decode, urlsafe_b64encode

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

SESSION_PREFIX = "s1."
"""Starts every session. A password cannot contain the dot, so a session is never mistaken for one."""
NONCE_BYTES = 12


def create_session(key: bytes, password: str) -> str:
    """Return a new cookie value for the token `password`. `key` is 32 secret bytes."""
    nonce = os.urandom(NONCE_BYTES)
    encrypted = nonce + ChaCha20Poly1305(key).encrypt(nonce, password.encode(), None)
    return SESSION_PREFIX + urlsafe_b64encode(encrypted).decode().rstrip("=")


def read_session(key: bytes, session: str) -> str:
    """Return the password in a value from `create_session`, or "" if it was altered or has another key."""
    try:
        encrypted = urlsafe_b64decode(session.removeprefix(SESSION_PREFIX) + "==")
        return ChaCha20Poly1305(key).decrypt(encrypted[:NONCE_BYTES], encrypted[NONCE_BYTES:], None).decode()
    except (ValueError, InvalidTag):
        return ""
