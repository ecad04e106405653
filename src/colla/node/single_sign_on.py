"""Single sign-on at the node that runs a replica: the trusted header and OpenID Connect (decision 0090)."""

from __future__ import annotations

from colla.core.members.access_tokens import AccessToken
from colla.core.node import Core
from colla.model.ids import MemberId
from colla.model.single_sign_on import SignedInUser, make_token_user


def describe_member_user(core: Core, member: MemberId) -> SignedInUser:
    """Return the user as whom single sign-on presents a member."""
    name, info = core.member_name(member), core.membership.member(member)
    return SignedInUser(member.hex(), name, name, str(info.role) if info else "")


def describe_token_user(core: Core, token: AccessToken) -> SignedInUser:
    """Return the user as whom single sign-on presents the holder of an access token."""
    if token.grant.personal:
        return describe_member_user(core, token.member)
    return make_token_user(token.member, core.member_name(token.member), token.grant.name)
