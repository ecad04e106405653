"""The users that single sign-on presents to a service (decision 0090).

Invariants:
- A token's holder is never presented as the member who created the token, unless the token is personal.
- Only the holders of one member's tokens can have user names that end in `.MEMBER`, because the name of a
  member contains no dot.
- A new token with the same name, from the same member, is the same user, so accounts outlive a token.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from colla.model.ids import MemberId, digest

TOKEN_GROUP: Final = "token"
"""Takes the place of a member's role for the holder of a token that is not personal."""
LABEL_CHARACTERS_MAX: Final = 20


class SignedInUser(msgspec.Struct, frozen=True, array_like=True):
    """A person as a service sees them.

    Attributes:
        subject: An identifier that never passes to anyone else.
        name: The user name. It can pass to someone else after a member has been renamed or removed.
        full_name: The name to display.
        group: The member's role, or `TOKEN_GROUP`.
    """

    subject: str
    name: str
    full_name: str
    group: str


def make_token_user(member: MemberId, member_name: str, token_name: str) -> SignedInUser:
    """Return the user who holds a token that is not personal, such as `grandma.anna`."""
    lowered = token_name.lower()
    label = re.sub(r"[^a-z0-9]+", "-", lowered)[:LABEL_CHARACTERS_MAX].strip("-")
    if label != lowered.replace(" ", "-"):
        # Names that differ only in what was left out must not share an account.
        label = f"{label or 'user'}-{digest(lowered.encode())[:4].hex()}"
    return SignedInUser(f"{member.hex()}.{label}", f"{label}.{member_name}", token_name, TOKEN_GROUP)
