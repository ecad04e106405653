"""The handshake that authenticates each new link, and the protocol for joining a group.

Both sides of a link first send a `HandshakeHello`. It reveals no names, and its `group_proof` shows that the
sender knows the group id. A peer that has not shown this and is not a member's node receives nothing else and
is ignored.

A known member's node is accepted at once. An unknown node must send the chain of signed records that proves
its membership, much like a certificate chain. The chain is limited to `proof_bytes_max` and is validated
before any of it is stored, so an untrusted peer cannot make this node store data. Acceptance applies to one
link and is checked again when the membership changes. From peers that are not accepted, the node drops
everything except admission messages.

A joining node has a join token and no records. Any node with a group agent can validate the token, write the
admission record, and respond with the membership chains of both nodes. The joining node trusts only chains
that lead to the bootstrap record, whose digest is the group id in its token. A rejection is final if every
node would give it; otherwise the joining node tries the next contact. The protocol is independent of the
transport.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Annotated

import msgspec
from msgspec import Meta

from colla.core.contract.bounds import MembershipConfig
from colla.core.contract.codec import Message, Timer
from colla.core.contract.effects import AcceptPeer, CloseLink, Dial
from colla.core.contract.events import (
    BookOpened,
    Conclusion,
    Joined,
    JoinRefused,
    LinkClosed,
    LinkOpened,
    MembershipChanged,
    PeerAccepted,
    PeerFound,
)
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Outbox
from colla.core.contract.roles import Right
from colla.core.contract.time import Instant
from colla.core.contract.views import Identity
from colla.core.members.facts import (
    HEADS_MAX,
    Admitted,
    Body,
    JoinClaim,
    Settled,
    Ticket,
    claim_holds,
    key_of,
    role_to_invite,
)
from colla.core.members.membership import Administering, Membership
from colla.core.members.resolution import Collector, pages, proof
from colla.core.members.tickets import CONTACTS_MAX, Contact, choose_contacts
from colla.core.records.book import RecordBook
from colla.core.records.spreading import Writes
from colla.model.ids import GroupId, NodeId, digest, short
from colla.model.record import TOPIC_MEMBERSHIP, Record, SignedRecord, encode_body

PROOF_PAGE_RECORDS_MAX = 1024
TEXT_CHARS_MAX = 1000

# Reasons for rejecting a join request. The codes are stable; the texts are for users.
TICKET_EXPIRED = "ticket_expired"
TICKET_USED = "ticket_used"
TICKET_UNKNOWN = "ticket_unknown"
TICKET_REVOKED = "ticket_revoked"
NODE_OUT = "computer_out"
BAD_SIGNATURE = "bad_signature"
GROUP_FULL = "group_full"
COMPUTERS_FULL = "too_many_computers"
NOT_ADMITTING = "not_admitting"
NOT_READY = "not_ready"
FALSE_GROUP = "false_group"
NOBODY_ANSWERED = "nobody_answered"
CLOCKS_DIFFER = "clocks_differ"
FINAL_CODES: tuple[str, ...] = (
    TICKET_USED,
    TICKET_REVOKED,
    NODE_OUT,
    BAD_SIGNATURE,
    GROUP_FULL,
    COMPUTERS_FULL,
)
"""Rejections that every other node of the group would repeat, so a retry is pointless."""
PASSING_CODES: tuple[str, ...] = (
    NOBODY_ANSWERED,
    TICKET_UNKNOWN,
    CLOCKS_DIFFER,
    NOT_ADMITTING,
    NOT_READY,
    "busy",
    "silent",
)
"""Temporary failures: a later attempt to join may succeed."""
NOBODY_ANSWERED_TEXT = "None of the computers named in the ticket answered."
CLOCKS_DIFFER_TEXT = (
    "A computer of the group says that the ticket has expired; by the clock of this one it has not. "
    "Compare the clocks of both, or ask for a new ticket."
)
"""The joining node checks expiry first, so a `ticket_expired` response means that the clocks differ.

Another node may still admit it.
"""

_Text = Annotated[str, Meta(max_length=TEXT_CHARS_MAX)]
_Records = Annotated[tuple[SignedRecord, ...], Meta(max_length=PROOF_PAGE_RECORDS_MAX)]


class Versions(msgspec.Struct, frozen=True, array_like=True):
    """The inclusive range of protocol versions that a node supports."""

    oldest: int
    newest: int

    def meets(self, other: Versions) -> bool:
        """Return whether the two ranges have a protocol version in common."""
        return self.oldest <= other.newest and other.oldest <= self.newest


PROTOCOL_VERSIONS = Versions(1, 1)
OUT_CODES = ("removed", "retired", "left", "ticket_raced", "ticket_revoked", "ticket_void")
"""Rejection codes for nodes that were admitted once but no longer belong to the group."""


def watchword(group: GroupId, sender: NodeId, receiver: NodeId) -> bytes:
    """Return a hash that proves to `receiver` that `sender` knows the group id.

    The hash covers both node ids, which the link authenticates, so it cannot be reflected or replayed to
    another node.
    """
    return digest(b"colla watchword 1" + group + sender + receiver)


class Greeting(Message, frozen=True, tag="greet"):
    """The first handshake message, which each side sends on a new link.

    Attributes:
        group_proof: The result of `compute_group_proof`.
        start_number: The sender's start counter, which reveals restarts.
        membership_fingerprint: A hash of the sender's membership records. Empty if the receiver is untrusted.
        joining: Whether the sender has a join token and is not a member yet.
        wants_reply: Whether the sender is still waiting for the receiver's `HandshakeHello`.
    """

    watchword: bytes
    versions: Versions
    start: int
    membership: bytes
    joining: bool = False
    answer: bool = True


class ProofWanted(Message, frozen=True, tag="proof?"):
    """Asks an unknown peer for the records that prove its membership."""


class Proof(Message, frozen=True, tag="proof!"):
    """One page of the record chain from the group's bootstrap to the sender's admission.

    `last` marks the final page.
    """

    records: _Records
    last: bool


class Refused(Message, frozen=True, tag="refused"):
    """Rejects the handshake, after which the link is closed. `code` is stable and `text` is for users."""

    code: str
    text: _Text


class Farewell(Message, frozen=True, tag="out!"):
    """One page of the records that prove the receiver's removal from the group.

    `last` marks the final page.
    """

    records: _Records
    last: bool


class JoinRequest(Message, frozen=True, tag="join?"):
    """Asks to join the group with a signed claim to a join token. The request is idempotent."""

    claim: JoinClaim


class Welcome(Message, frozen=True, tag="join!"):
    """One page of a successful join response, with the membership chains of both nodes.

    `last` marks the final page.
    """

    records: _Records
    last: bool


class JoinRefusal(Message, frozen=True, tag="join-"):
    """Rejects a join request.

    `code` is stable, `text` is for users, and `contacts` are other nodes to try.
    """

    code: str
    text: _Text
    contacts: Annotated[tuple[Contact, ...], Meta(max_length=CONTACTS_MAX)] = ()


class GreetingDue(Timer, frozen=True):
    """Timer to resend `HandshakeHello` or time out the handshake.

    It is stale if the link's serial number has changed.
    """

    peer: NodeId
    serial: int


class JoinDue(Timer, frozen=True):
    """Timer to resend the join request or give up. It is stale if the attempt number has changed."""

    attempt: int


ADMISSION_MESSAGES: tuple[type[Message], ...] = (
    Greeting,
    ProofWanted,
    Proof,
    Refused,
    Farewell,
    JoinRequest,
    Welcome,
    JoinRefusal,
)
ADMISSION_TIMERS: tuple[type[Timer], ...] = (GreetingDue, JoinDue)


class Admission:
    """Runs the link handshake and both sides of the join protocol on every node.

    Handlers return the internal events that they cause and put their effects in the outbox.
    """

    def __init__(
        self,
        identity: Identity,
        config: MembershipConfig,
        outbox: Outbox,
        membership: Membership,
        administering: Administering,
        book: RecordBook,
        writes: Writes,
        admits: Callable[[], bool],
        who_admits: Callable[[], Sequence[Contact]],
    ) -> None:
        """Create the controller.

        Args:
            can_admit: Returns whether this node currently runs a group agent, which admitting others
                requires.
            admitting_contacts: Returns other nodes that can admit joining nodes.
        """
        self._identity = identity
        self._config = config
        self._outbox = outbox
        self._membership = membership
        self._administering = administering
        self._book = book
        self._writes = writes
        self._admits = admits
        self._who_admits = who_admits
        self._links: dict[NodeId, Link] = {}
        self._guard = StrangerGuard(config)
        self._serial = 0
        self._attempt: Attempt | None = None
        self._refusal: tuple[str, str] | None = None
        """The code and text of the last rejection by a peer. Cleared when a handshake succeeds."""
        self._met_s: dict[NodeId, float] = {}

    def accepted(self, peer: NodeId) -> bool:
        """Return whether `peer` passed the handshake and may send any message. True for this node itself."""
        return peer == self._identity.node or (peer in self._links and self._links[peer].accepted)

    def peers(self) -> tuple[NodeId, ...]:
        """Return the peers that passed the handshake, sorted."""
        return tuple(sorted(peer for peer, link in self._links.items() if link.accepted))

    def why_out(self) -> str:
        """Return a sentence on why this node no longer belongs to the group, or "" if it does as far as it
        knows.

        The reason comes from the local records or, if there is no accepted peer, from the last rejection.
        """
        former = self._membership.former(self._identity.node)
        if former is not None:
            return former.text
        code, text = self._refusal or ("", "")
        return text if code in OUT_CODES and not self.peers() else ""

    # Links.

    @hears(LinkOpened)
    def link_opened(self, peer: NodeId, addresses: Sequence[str], now: Instant) -> list[Conclusion]:
        """Start the handshake on a new link, or reject an unknown peer that exceeds the rate limits."""
        self._links.pop(peer, None)
        if self._membership.node(peer) is None and self._attempt is None:
            pending = sum(
                not link.accepted and self._membership.node(other) is None
                for other, link in self._links.items()
            )
            if not self._guard.lets_in(addresses, pending, now):
                return self._refuse(peer, "busy", "Too many strangers are at the door; try again later.")
        self._serial += 1
        self._links[peer] = Link(self._serial, now.boot_s, now.boot_s)
        self._greet(peer, now, answer=True)
        self._outbox.wake_in(self._config.greeting_repeat_s, GreetingDue(peer, self._serial), now)
        return []

    @hears(LinkClosed)
    def link_closed(self, peer: NodeId, reason: str, now: Instant) -> list[Conclusion]:
        """Discard the link's handshake state. During a join, continue with the next contact."""
        self._links.pop(peer, None)
        if self._attempt is not None:
            self._attempt.greeted.pop(peer, None)
            self._ask_next(now)
        return []

    @hears(MembershipChanged, BookOpened)
    def membership_changed(self, now: Instant) -> list[Conclusion]:
        """Check all links against the new membership, and confirm new holders of this node's join tokens."""
        self._settle(now)
        concluded: list[Conclusion] = []
        for peer in list(self._links):
            link = self._links[peer]
            belongs = self._membership.node(peer) is not None
            if link.accepted and not belongs:
                concluded += self._send_away(peer)
            elif not link.accepted and belongs and link.greeting is not None:
                concluded += self._accept(peer, link)
        return concluded

    @hears(PeerFound)
    def peer_found(self, node: NodeId, addresses: tuple[str, ...], now: Instant) -> None:
        """Dial a discovered node that no local record mentions yet, subject to a rate limit.

        The handshake decides whether it belongs. This lets a node that lost its disk find its group again,
        and lets nodes on a LAN find a new member.
        """
        if not node or self._membership.node(node) is not None or node in self._links:
            return
        since_s = now.boot_s - self._config.unknown_dial_s
        self._met_s = {other: at_s for other, at_s in self._met_s.items() if at_s > since_s}
        if node not in self._met_s and len(self._met_s) < self._config.peers_pending_max:
            self._met_s[node] = now.boot_s
            self._outbox.put(Dial(self._outbox.new_id(), node, addresses))

    # Joining.

    def join(self, claim: JoinClaim, contacts: Sequence[Contact], now: Instant) -> list[Conclusion]:
        """Start joining the group: dial `contacts` and send `claim` to one after the other.

        The attempt ends later with a `JoinSucceeded` or `JoinRefused` event.
        """
        number = (self._attempt.number if self._attempt else 0) + 1
        received = Collector(self._identity.group, self._config)
        until_s = now.boot_s + self._config.join_timeout_s
        self._attempt = Attempt(number, claim, until_s, received, tuple(one.node for one in contacts))
        for contact in contacts:
            if contact.node in self._links:
                self._greet(contact.node, now, answer=True)
        self._meet(contacts)
        self._outbox.wake_in(self._config.join_repeat_s, JoinDue(number), now)
        return []

    def _meet(self, contacts: Sequence[Contact]) -> None:
        for contact in contacts:
            if contact.node not in self._links:
                self._outbox.put(Dial(self._outbox.new_id(), contact.node, contact.addresses))

    # Timers.

    @hears(*ADMISSION_TIMERS)
    def timer(self, timer: Timer, late_s: float, now: Instant) -> list[Conclusion]:
        """Retry or time out a handshake or a join attempt."""
        match timer:
            case GreetingDue(peer=peer, serial=serial):
                return self._greeting_due(peer, serial, now)
            case JoinDue(attempt=number):
                return self._join_due(number, now)
            case _:
                return []

    def _greeting_due(self, peer: NodeId, serial: int, now: Instant) -> list[Conclusion]:
        link = self._links.get(peer)
        if link is None or link.serial != serial or link.accepted:
            return []
        if self._attempt is not None and peer in self._attempt.greeted:
            # The join attempt has its own timeout, and the link stays open until then.
            self._outbox.wake_in(self._config.greeting_timeout_s, GreetingDue(peer, serial), now)
            return []
        waits_to_join = link.greeting is not None and link.greeting.joining
        patience_s = self._config.join_timeout_s if waits_to_join else self._config.greeting_timeout_s
        if now.boot_s - link.opened_s >= patience_s:
            return self._refuse(peer, "silent", "The handshake was not finished in time.")
        self._greet(peer, now, answer=link.greeting is None)
        if link.greeting is not None and not waits_to_join:
            self._ask_proof(peer, link)
        self._outbox.wake_in(self._config.greeting_repeat_s, GreetingDue(peer, serial), now)
        return []

    def _join_due(self, number: int, now: Instant) -> list[Conclusion]:
        attempt = self._attempt
        if attempt is None or attempt.number != number:
            return []
        if now.boot_s >= attempt.until_s:
            return self._give_up(*attempt.outcome)
        # Nodes that rejected the request may have received the join token's record since.
        attempt.refused.clear()
        attempt.asked = None if attempt.asked not in attempt.greeted else attempt.asked
        self._ask_next(now, anew=True)
        self._outbox.wake_in(self._config.join_repeat_s, JoinDue(number), now)
        return []

    # Messages.

    @hears(*ADMISSION_MESSAGES)
    def message(self, peer: NodeId, message: Message, now: Instant) -> list[Conclusion]:
        """Handle a handshake or join message from a peer, which need not be accepted yet."""
        link = self._links.get(peer)
        if link is None:
            return []
        link.heard += 0 if link.accepted else 1
        if link.heard > self._config.handshake_messages_max and not link.accepted:
            return self._refuse(peer, "busy", "The handshake takes too many messages.")
        if not isinstance(message, Greeting) and not self._knows_group(peer, link):
            return []
        match message:
            case Greeting():
                return self._greeted(peer, link, message, now)
            case ProofWanted():
                self._send_proof(peer)
                return []
            case Proof(records=records, last=last):
                return self._proof(peer, link, records, last, now)
            case Refused(code=code, text=text):
                return self._refused_by(peer, code, text)
            case Farewell(records=records, last=last):
                return self._farewell(link, records, last)
            case JoinRequest(claim=claim):
                return self._join_request(peer, link, claim, now)
            case Welcome(records=records, last=last):
                return self._welcomed(peer, link, records, last, now)
            case JoinRefusal(code=code, text=text, contacts=contacts):
                if self._attempt is not None:
                    self._meet(self._attempt.follow(contacts, self._config.referred_addresses_max))
                return self._join_refused(peer, code, text, now)
            case _:
                return []

    def _knows_group(self, peer: NodeId, link: Link) -> bool:
        """Return whether the peer sent a valid group proof, or is named in the records or in this node's join
        token.
        """
        in_ticket = self._attempt is not None and peer in self._attempt.named
        return link.greeting is not None or in_ticket or self._membership.node(peer) is not None

    def _greeted(self, peer: NodeId, link: Link, greeting: Greeting, now: Instant) -> list[Conclusion]:
        if greeting.watchword != watchword(self._identity.group, peer, self._identity.node):
            return self._refuse(peer, "other_group", "This node belongs to another group.")
        mine = PROTOCOL_VERSIONS
        if not greeting.versions.meets(mine):
            text = f"This node speaks versions {mine.oldest} to {mine.newest} of the protocol; update colla."
            return self._refuse(peer, "other_version", text)
        before, link.greeting = link.greeting, greeting
        if greeting.answer and (before is not None or link.greeted_s < now.boot_s):
            self._greet(peer, now, answer=False)
        if self._attempt is not None:
            self._attempt.greeted[peer] = None
            self._ask_next(now)
            return []
        if link.accepted:
            restarted = before is not None and before.start != greeting.start
            return [PeerAccepted(peer, greeting.start)] if restarted else []
        if self._membership.node(peer) is not None:
            return self._accept(peer, link)
        if not greeting.joining and link.proof is None:
            if greeting.membership == self._membership.fingerprint():
                return self._send_away(peer)
            self._ask_proof(peer, link)
        return []

    def _proof(
        self, peer: NodeId, link: Link, records: Sequence[SignedRecord], last: bool, now: Instant
    ) -> list[Conclusion]:
        if link.accepted or link.proof is None:
            return []
        wrong = link.proof.add(records)
        if wrong:
            return self._refuse(peer, wrong, "The proof of membership does not hold, or is too long.")
        if not last:
            return []
        kept, link.proof = link.proof.records, None
        if not self._keep_if_valid((peer,), kept):
            return self._send_away(peer)
        return [MembershipChanged(), *self._accept(peer, link), *self.membership_changed(now)]

    def _refused_by(self, peer: NodeId, code: str, text: str) -> list[Conclusion]:
        self._links.pop(peer, None)
        shown = text[: self._config.refusal_chars_max]
        self._outbox.notify("refused_by_peer", f"Node {short(peer)} refused: {shown}", node=peer)
        self._refusal = (code, shown)
        if self._attempt is not None:
            self._attempt.greeted.pop(peer, None)
            self._attempt.refuse(peer, code, shown)
        return []

    def _farewell(self, link: Link, records: Sequence[SignedRecord], last: bool) -> list[Conclusion]:
        """Collect a proof of this node's removal, and store the records only if they do prove it."""
        link.farewell = link.farewell or Collector(self._identity.group, self._config)
        me = self._identity.node
        if link.farewell.add(records) or not last or self._membership.node(me) is None:
            return []
        kept = link.farewell.records
        if me in self._membership.suppose(kept).nodes:
            return []
        self._book.receive([record.signed for record in kept])
        self._membership.refresh()
        return [MembershipChanged()]

    # Admitting other nodes.

    def _join_request(self, peer: NodeId, link: Link, claim: JoinClaim, now: Instant) -> list[Conclusion]:
        if link.greeting is None or self._membership.node(self._identity.node) is None:
            return []
        verdict = judge_join(self._membership, claim, peer, self._config, now)
        if not self._lets_in():
            # The contacts may have changed since the token was created. Only a valid token earns a referral.
            contacts = () if verdict.code else choose_contacts(self._who_admits())
            text = "This computer lets nobody in; ask another one."
            return self._deny(peer, NOT_ADMITTING, text, contacts)
        if verdict.code:
            return self._deny(peer, verdict.code, verdict.text)
        concluded: list[Conclusion] = []
        if not verdict.again:
            namesakes = self._membership.roster.namesakes(claim)
            admitted = Admitted(claim, now.wall_s, self._membership.heads()[:HEADS_MAX], namesakes)
            if not self._write(admitted, now):
                return self._deny(peer, NOT_READY, "This computer has just started; try again.")
            self._membership.refresh()
            concluded.append(MembershipChanged())
            self._outbox.notify("admitted", f"Node {short(peer)} joined the group.", node=peer)
        chains = self._membership.proof_of(self._identity.node, peer)
        for page, last in pages(chains, self._config):
            self._outbox.send(peer, Welcome(page, last))
        accepted = [] if link.accepted else self._accept(peer, link)
        return concluded + accepted + self.membership_changed(now)

    def _lets_in(self) -> bool:
        """Return whether this node may admit others.

        That requires a group agent and an owner who is not a guest.
        """
        owner = self._membership.owner_of(self._identity.node)
        role = self._membership.role(owner) if owner is not None else None
        return self._admits() and role is not None and role.may(Right.LET_IN)

    def _deny(
        self, peer: NodeId, code: str, text: str, contacts: tuple[Contact, ...] = ()
    ) -> list[Conclusion]:
        self._outbox.send(peer, JoinRefusal(code, text, contacts))
        return []

    def _settle(self, now: Instant) -> None:
        """Confirm the holders of this node's join tokens that other nodes admitted.

        If the group has no administrator and this node's member is next in line, also write its appointment.
        """
        for ticket, node in self._membership.unsettled(self._identity.node):
            if self._write(Settled(ticket, node), now):
                self._membership.refresh()
        inherited = self._administering.inherit()
        if inherited is not None and self._write(inherited, now):
            self._membership.refresh()
            self._outbox.notify("inherited", "No administrator was left: this computer's member is one now.")

    # The joining node's side.

    def _ask_next(self, now: Instant, anew: bool = False) -> None:
        attempt = self._attempt
        if attempt is None or (attempt.asked in attempt.greeted and not anew):
            return
        node = attempt.next_node()
        if node is not None:
            attempt.asked, attempt.asked_s = node, now.boot_s
            attempt.received = Collector(self._identity.group, self._config)
            self._outbox.send(node, JoinRequest(attempt.claim))

    def _join_refused(self, peer: NodeId, code: str, text: str, now: Instant) -> list[Conclusion]:
        attempt = self._attempt
        if attempt is None or peer not in attempt.greeted:
            return []
        if code == TICKET_EXPIRED:
            code, text = CLOCKS_DIFFER, CLOCKS_DIFFER_TEXT
        if code in FINAL_CODES:
            return self._give_up(code, text[: self._config.refusal_chars_max])
        attempt.refuse(peer, code, text[: self._config.refusal_chars_max])
        if attempt.asked == peer:
            attempt.asked = None
            self._ask_next(now)
        return []

    def _welcomed(
        self, peer: NodeId, link: Link, records: Sequence[SignedRecord], last: bool, now: Instant
    ) -> list[Conclusion]:
        attempt = self._attempt
        if attempt is None or attempt.asked != peer:
            return []
        if not attempt.received.add(records):
            if not last:
                return []
            if self._keep_if_valid((self._identity.node, peer), attempt.received.records):
                return self._joined(peer, link, now)
        text = "The node that answered could not prove that it belongs to the group; it was not believed."
        attempt.greeted.pop(peer, None)
        attempt.refuse(peer, FALSE_GROUP, text)
        attempt.asked = None
        self._ask_next(now)
        return self._refuse(peer, FALSE_GROUP, text)

    def _joined(self, peer: NodeId, link: Link, now: Instant) -> list[Conclusion]:
        self._attempt = None
        accepted = self._accept(peer, link)
        concluded = [MembershipChanged(), Joined(peer), *accepted, *self.membership_changed(now)]
        for other in [other for other, link in self._links.items() if not link.accepted]:
            # These peers still think that this node is joining, but now it can prove its membership.
            self._greet(other, now, answer=False)
        return concluded

    def _give_up(self, code: str, text: str) -> list[Conclusion]:
        self._attempt = None
        for peer in [peer for peer, link in self._links.items() if not link.accepted]:
            self._links.pop(peer)
            self._outbox.put(CloseLink(peer, "the attempt to join is over"))
        return [JoinRefused(code, text)]

    # Shared by both sides.

    def _greet(self, peer: NodeId, now: Instant, answer: bool) -> None:
        link = self._links[peer]
        link.greeted_s = now.boot_s
        greeting = Greeting(
            watchword(self._identity.group, self._identity.node, peer),
            PROTOCOL_VERSIONS,
            self._outbox.start_number,
            self._membership.fingerprint() if self._knows_group(peer, link) else b"",
            joining=self._attempt is not None,
            answer=answer and link.greeting is None,
        )
        self._outbox.send(peer, greeting)

    def _accept(self, peer: NodeId, link: Link) -> list[Conclusion]:
        link.accepted, link.proof, self._refusal = True, None, None
        start = link.greeting.start if link.greeting else 0
        self._outbox.put(AcceptPeer(peer))
        return [PeerAccepted(peer, start)]

    def _send_away(self, peer: NodeId) -> list[Conclusion]:
        """Reject a peer that is not a member. A former member also receives the proof of its removal."""
        former = self._membership.former(peer)
        if former is not None:
            for page, last in pages(self._membership.proof_against(peer), self._config):
                self._outbox.send(peer, Farewell(page, last))
            return self._refuse(peer, former.code, former.text)
        return self._refuse(peer, "stranger", "This group does not know the node; it needs a ticket to join.")

    def _refuse(self, peer: NodeId, code: str, text: str) -> list[Conclusion]:
        self._links.pop(peer, None)
        self._outbox.send(peer, Refused(code, text))
        self._outbox.put(CloseLink(peer, code))
        return []

    def _ask_proof(self, peer: NodeId, link: Link) -> None:
        link.proof = Collector(self._identity.group, self._config)
        self._outbox.send(peer, ProofWanted())

    def _send_proof(self, peer: NodeId) -> None:
        for page, last in pages(self._membership.proof_of(self._identity.node), self._config):
            self._outbox.send(peer, Proof(page, last))

    def _write(self, body: Body, now: Instant) -> bool:
        """Write and gossip a membership record. Return False if this node may not write yet."""
        if not self._book.writable(TOPIC_MEMBERSHIP):
            return False
        self._writes.submit(TOPIC_MEMBERSHIP, [(key_of(body), encode_body(body))], now)
        return True

    def _keep_if_valid(self, nodes: Sequence[NodeId], records: Sequence[Record]) -> bool:
        """If `records` prove that all `nodes` belong, store the ones needed for that proof and return
        True.
        """
        roster = self._membership.suppose(records)
        if any(node not in roster.nodes for node in nodes):
            return False
        kept = proof(roster, nodes)
        if any(node not in self._membership.suppose(kept).nodes for node in nodes):
            kept = tuple(records)
        self._book.receive([record.signed for record in kept])
        self._membership.refresh()
        return True


@dataclass(slots=True)
class Link:
    """The handshake state of one open link, from `LinkOpened` to `LinkClosed`."""

    serial: int
    opened_s: float
    greeted_s: float
    """When this node last sent `HandshakeHello`, in seconds of the boot clock."""
    greeting: Greeting | None = None
    accepted: bool = False
    heard: int = 0
    """The number of messages received before acceptance, which is limited."""
    proof: Collector | None = None
    """The pages received so far of the requested membership proof."""
    farewell: Collector | None = None
    """The pages received so far of a proof that this node was removed."""


@dataclass(slots=True)
class Attempt:
    """The state of this node's attempt to join a group."""

    number: int
    claim: JoinClaim
    until_s: float
    received: Collector
    named: tuple[NodeId, ...]
    """The nodes that the join token lists as contacts."""
    referred: dict[tuple[NodeId, str], None] = field(default_factory=dict)
    """The (node, address) pairs that were dialed because a rejecting node referred to them."""
    asked: NodeId | None = None
    asked_s: float = 0.0
    greeted: dict[NodeId, None] = field(default_factory=dict)
    """Nodes of the right group with an open link, in the order in which their `HandshakeHello` arrived."""
    refused: dict[NodeId, None] = field(default_factory=dict)
    outcome: tuple[str, str] = (NOBODY_ANSWERED, NOBODY_ANSWERED_TEXT)
    """The error code and text to report if the attempt times out."""

    def follow(self, contacts: Sequence[Contact], addresses_max: int) -> list[Contact]:
        """Choose which of the contacts in a rejection to dial, preferring each contact's first addresses.

        At most `addresses_max` distinct addresses are chosen over the whole attempt.
        """
        ranked = [
            (rank, contact.node, address)
            for contact in choose_contacts(contacts)
            for rank, address in enumerate(contact.addresses)
        ]
        followed: dict[NodeId, tuple[str, ...]] = {}
        for _, node, address in sorted(ranked, key=lambda one: one[0]):
            if (node, address) in self.referred or len(self.referred) < addresses_max:
                self.referred[node, address] = None
                followed[node] = (*followed.get(node, ()), address)
        return [Contact(node, addresses) for node, addresses in followed.items()]

    def next_node(self) -> NodeId | None:
        """Return the next candidate that has not rejected the join, preferring one that was not just
        tried.
        """
        willing = [node for node in self.greeted if node not in self.refused]
        others = [node for node in willing if node != self.asked]
        return next(iter(others or willing), None)

    def refuse(self, node: NodeId, code: str, text: str) -> None:
        """Record that `node` rejected the join. The last reason is reported if the attempt times out."""
        self.refused[node] = None
        self.outcome = (code, text)


def judge_join(
    membership: Membership,
    claim: JoinClaim,
    peer: NodeId,
    config: MembershipConfig,
    now: Instant,
) -> Verdict:
    """Check a join request's signatures, its token's expiry and remaining uses, and the group's size limits.

    The admitting node makes this decision once, for the whole group.

    Args:
        peer: The authenticated sender, which must be the node that `claim` names.
    """
    standing = membership.ticket(claim.author, claim.ticket)
    if standing is None:
        return Verdict(TICKET_UNKNOWN, "This node has not heard of the ticket; ask the inviter's computer.")
    if claim.node != peer or not claim_holds(membership.group, claim):
        return Verdict(BAD_SIGNATURE, "The signatures of the request do not hold; ask for a new ticket.")
    offers = [fact.body for fact in standing.offers if isinstance(fact.body, Ticket)]
    offers = [offer for offer in offers if offer.own_computer == claim.own_computer]
    if not offers:
        return Verdict(BAD_SIGNATURE, "The ticket is for another purpose than the request.")
    if claim.node in standing.admitted and membership.node(claim.node) is not None:
        return Verdict(again=True)
    if standing.revoked or membership.node(claim.author) is None or not _may_invite(membership, offers[0]):
        return Verdict(TICKET_REVOKED, "The ticket does not count any more; ask for a new one.")
    named = claim.node in standing.holders
    if not named and max(len(standing.admitted), len(standing.holders)) >= standing.uses:
        who = "Somebody has" if standing.uses == 1 else "All that it was for have"
        return Verdict(TICKET_USED, f"{who} joined with this ticket already; ask for a new one.")
    former = membership.former(claim.node)
    if former is not None and not named:
        return Verdict(NODE_OUT, f"This computer cannot come back as it was. {former.text}")
    if all(offer.expires_s < now.wall_s for offer in offers):
        return Verdict(TICKET_EXPIRED, "The ticket has expired; ask for a new one.")
    if len(membership.nodes()) >= config.members_max:
        return Verdict(GROUP_FULL, f"The group has {config.members_max} computers and takes no more.")
    owner = offers[0].member or offers[0].inviter
    computers_max = config.computers_per_member_max
    if claim.own_computer and len(membership.nodes_of(owner)) >= computers_max:
        return Verdict(COMPUTERS_FULL, f"The member has had {computers_max} computers and can have no more.")
    return Verdict()


class Verdict(msgspec.Struct, frozen=True):
    """The result of validating a join request.

    An empty `code` means that the request is granted. `already_admitted` means that it repeats an earlier,
    successful one.
    """

    code: str = ""
    text: str = ""
    again: bool = False


def _may_invite(membership: Membership, offer: Ticket) -> bool:
    """Return whether the inviter still has the role that the token requires, and its target member still
    belongs.
    """
    role = membership.role(offer.inviter)
    gone = bool(offer.member) and membership.role(offer.member) is None
    return role is not None and role.rank >= role_to_invite(offer).rank and not gone


class StrangerGuard:
    """Limits handshakes from unknown peers, both in total and per source address over a sliding window.

    The limits exist because verifying a membership proof takes up to tens of milliseconds.
    """

    def __init__(self, config: MembershipConfig) -> None:
        self._config = config
        self._knocks: dict[str, list[float]] = {}

    def lets_in(self, addresses: Sequence[str], pending: int, now: Instant) -> bool:
        """Count a handshake attempt from `addresses`, and return whether the limits allow it.

        Args:
            pending: The number of unknown peers whose handshake is in progress.
        """
        if pending >= self._config.peers_pending_max:
            return False
        since_s = now.boot_s - self._config.strangers_window_s
        for place in dict.fromkeys(_place_of(address) for address in addresses):
            knocks = [at_s for at_s in self._knocks.pop(place, []) if at_s > since_s]
            refused = len(knocks) >= self._config.strangers_per_address_max
            if not refused:
                knocks.append(now.boot_s)
            # Reinsert the host at the end, so that the least recently seen one is evicted first.
            self._knocks[place] = knocks
            if refused:
                return False
        while len(self._knocks) > self._config.addresses_remembered_max:
            self._knocks.pop(next(iter(self._knocks)))
        return True


def _place_of(address: str) -> str:
    """Return the address without its port."""
    place, separator, port = address.rpartition(":")
    return place if separator and port.isdigit() else address
