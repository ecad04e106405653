"""API routes that create, list and revoke access tokens, and the tokens' audit log entries."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from dataclasses import replace

from colla.client import types
from colla.core.members.passes import GivePass, Pass, RevokePass, key_of, password_of
from colla.core.node import Core
from colla.model.errors import CollaError
from colla.model.ids import short
from colla.model.record import Record
from colla.node.api.routes import WRITE_ERRORS, Call, Routes
from colla.node.runner import now

ID_CHARS_MIN = 6

routes = Routes()


@routes.get("tokens")
async def _list(call: Call[None]) -> tuple[types.PassReport, ...]:
    """List all access tokens of the group, oldest first."""
    return tuple(_report(call.core, one) for one in call.core.passes.every(now()))


@routes.post("tokens", "bad_token", "not_found", "not_a_member", *WRITE_ERRORS)
async def _give(call: Call[types.PassRequest]) -> types.PassAnswer:
    """Create an access token that lets a phone or a visitor use services on behalf of this member."""
    services = tuple(replace(call, path={"name": name}).service().id for name in call.body.services)
    password = password_of(secrets.token_bytes(16))
    key = key_of(call.core.identity.group, password)
    await call.ask(GivePass(key, call.body.name, services, call.body.lasts_s))
    door = call.node.gateway.house
    link, addresses = await door.ways_in(password) if door is not None else ("", {})
    return types.PassAnswer(_report(call.core, _find(call.core, key.public.hex())), password, link, addresses)


@routes.delete("tokens/{id}", "not_found", "bad_token", "not_a_member", *WRITE_ERRORS)
async def _revoke(call: Call[None]) -> types.PassRevokedAnswer:
    """Revoke an access token by id prefix, or one of the caller's own tokens by name."""
    found = _find(call.core, call.path["id"])
    return types.PassRevokedAnswer(found.given.name, await call.ask(RevokePass(found.id)))


def _find(core: Core, text: str) -> Pass:
    passes, me = core.passes.every(now()), core.membership.owner_of(core.identity.node)
    # Match the caller's own token names first, because other members can influence their token ids.
    found = [one for one in passes if (one.given.name, one.member, one.fate) == (text, me, "valid")]
    found = found or [one for one in passes if len(text) >= ID_CHARS_MIN and one.id.hex().startswith(text)]
    hint = "Specify the token by id. `colla token ls` lists the ids, and `--json` shows them in full."
    if not found:
        raise CollaError("not_found", f"You have no valid access token named {text!r}, and no token has that id.", hint)
    if len({one.id for one in found}) > 1:
        raise CollaError("bad_token", f"{text!r} matches several access tokens.", hint)
    return found[0]


def _report(core: Core, one: Pass) -> types.PassReport:
    known = [(service, core.catalogue.service(service)) for service in one.given.services]
    names = tuple(core.shown_name(found) if found else short(service) for service, found in known)
    giver = core.member_name(one.member)
    return types.PassReport(one.id.hex(), one.given.name, giver, names, one.given.expires_s, one.fate)


def pass_history(core: Core) -> Iterator[tuple[Record, str, str]]:
    """Yield `(record, event kind, description)` for each creation or revocation of an access token."""
    for one in core.passes.every(now()):
        report = _report(core, one)
        which = f"the access token {short(one.id)} ({report.name})"
        yield (
            one.record,
            "token_created",
            f"{report.member} created {which} for {', '.join(report.services) or 'all services'}",
        )
        if one.revocation is not None:
            writer = core.membership.writer(one.revocation)
            yield (
                one.revocation,
                "token_revoked",
                f"{core.member_name((writer or one).member)} revoked {which}",
            )
