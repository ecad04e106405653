"""Routes about passes: give, list, revoke; and what the audit says of them."""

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
    """All passes that were given in the group, oldest first."""
    return tuple(_report(call.core, one) for one in call.core.passes.every(now()))


@routes.post("tokens", "bad_token", "not_found", "not_a_member", *WRITE_ERRORS)
async def _give(call: Call[types.PassRequest]) -> types.PassAnswer:
    """Give a pass, with which a phone or a visitor uses services in this member's name."""
    services = tuple(replace(call, path={"name": name}).service().id for name in call.body.services)
    password = password_of(secrets.token_bytes(16))
    key = key_of(call.core.identity.group, password)
    await call.ask(GivePass(key, call.body.name, services, call.body.lasts_s))
    door = call.node.gateway.house
    link, addresses = await door.ways_in(password) if door is not None else ("", {})
    return types.PassAnswer(_report(call.core, _find(call.core, key.public.hex())), password, link, addresses)


@routes.delete("tokens/{id}", "not_found", "bad_token", "not_a_member", *WRITE_ERRORS)
async def _revoke(call: Call[None]) -> types.PassRevokedAnswer:
    """Revoke a pass: by the beginning of its id, or one of this member's by its name."""
    found = _find(call.core, call.path["id"])
    return types.PassRevokedAnswer(found.given.name, await call.ask(RevokePass(found.id)))


def _find(core: Core, text: str) -> Pass:
    passes, me = core.passes.every(now()), core.membership.owner_of(core.identity.node)
    # One's own names first: others choose their ids.
    found = [one for one in passes if (one.given.name, one.member, one.fate) == (text, me, "valid")]
    found = found or [one for one in passes if len(text) >= ID_CHARS_MIN and one.id.hex().startswith(text)]
    hint = "Name it by its id: `colla token ls` shows them, with --json in full."
    if not found:
        raise CollaError("not_found", f"You have no valid pass called {text!r}, and none has that id.", hint)
    if len({one.id for one in found}) > 1:
        raise CollaError("bad_token", f"{text!r} fits several passes.", hint)
    return found[0]


def _report(core: Core, one: Pass) -> types.PassReport:
    known = [(service, core.catalogue.service(service)) for service in one.given.services]
    names = tuple(core.shown_name(found) if found else short(service) for service, found in known)
    giver = core.member_name(one.member)
    return types.PassReport(one.id.hex(), one.given.name, giver, names, one.given.expires_s, one.fate)


def pass_history(core: Core) -> Iterator[tuple[Record, str, str]]:
    """Each record that gave or revoked a pass, with a kind and a sentence."""
    for one in core.passes.every(now()):
        report = _report(core, one)
        which = f"the pass {short(one.id)} ({report.name})"
        yield (
            one.record,
            "token_created",
            f"{report.member} gave {which} for {', '.join(report.services) or 'all services'}",
        )
        if one.revocation is not None:
            writer = core.membership.writer(one.revocation)
            yield (
                one.revocation,
                "token_revoked",
                f"{core.member_name((writer or one).member)} revoked {which}",
            )
