"""The bounds and intervals by which the mechanisms work together, in one place, with their units in their names.

One section a mechanism. The defaults are the product profile; the simulator builds others. Most bounds on what a peer can
make us hold stand here too. What belongs to one mechanism alone and nobody sets otherwise, such as the lengths in a message's
format, is a constant of its module.
"""

from __future__ import annotations

import msgspec


class IterationConfig(msgspec.Struct, frozen=True):
    """Iterations: every periodic mechanism once in each. The product has none: `length_s` is 0.

    `aligned`: they follow the wall clock, and each mechanism has its moment after the beginning, in this order. Else
    each mechanism of each node has a moment by lot. See `core/contract/time.py`.
    """

    length_s: float = 0.0
    aligned: bool = False
    presence_at_s: float = 2.5
    sessions_at_s: float = 7.0
    supervision_at_s: float = 11.5
    orphans_at_s: float = 15.0
    access_at_s: float = 16.5

    @property
    def exist(self) -> bool:
        return self.length_s > 0.0

    def __post_init__(self) -> None:
        """Raises `ValueError` for a moment that no iteration has."""
        early, late = (self.presence_at_s, self.sessions_at_s), (self.orphans_at_s, self.access_at_s)
        moments = (*early, self.supervision_at_s, *late)
        if self.length_s < 0.0:
            raise ValueError("an iteration cannot be shorter than nothing")
        if self.aligned and not all(0.0 <= at_s < self.length_s for at_s in moments):
            raise ValueError("every mechanism's moment must lie within the iteration")


class RecordConfig(msgspec.Struct, frozen=True):
    """Records, sessions and multicast."""

    body_bytes_max: int = 48 * 1024
    seen_entries_max: int = 64
    ahead_numbers_max: int = 4096
    delta_bytes_max: int = 96 * 1024
    delta_records_max: int = 128
    """Verifying 128 signatures takes about 15 ms, during which the loop does nothing else."""
    sessions_open_max: int = 64
    session_timeout_s: float = 5.0
    session_interval_s: float = 10.0
    sessions_per_interval: int = 1
    session_at_contact: bool = True
    """A session at once with whoever is met or comes back; else the next periodic one is with them."""
    pass_on_learned: bool = False
    """What a session brought is multicast to those who were here before, and lack it as well. Where whoever comes back
    meets everybody at once, that would only cost."""
    first_session_wait_s: float = 5.0
    multicast_direct_max: int = 64
    multicast_batch_records_max: int = 64
    copies_wanted: int = 2
    """A write is answered when so many nodes hold it; `copies_asked` others are asked."""
    copies_asked: int = 3
    copies_timeout_s: float = 2.0
    """From when it is on the author's disk, or somebody said last that it waits for a disk there."""
    slow_disk_s: float = 30.0
    """So long after it was asked for, a write waits for no other node's disk any more."""
    writes_pending_max: int = 1024
    session_messages_max: int = 20_000
    """A session of a million records needs about 8,000 questions; no peer can keep one going for ever."""
    segments_asked_max: int = 256
    inventory_entries_max: int = 2048
    summary_logs_max: int = 4096
    """Frontiers in one message; of more logs a random stretch is told, so that all get their turn."""
    logs_per_node_max: int = 16
    """Logs of one node in one topic: one, and one more for each time that an old disk came back."""
    unknown_authors_bytes_max: int = 4 * 1024 * 1024
    """Records whose author no membership record names (yet), all together."""


class QuotaConfig(msgspec.Struct, frozen=True):
    """What others keep of one log of a member's computer (decision 0021); it may have `logs_per_node_max` in a topic."""

    membership_records: int = 8192
    services: int = 4096
    """Services and secrets in one log of the catalogue, the eliminated ones included; also of one computer."""
    names: int = 16_384
    """Named objects in one log, the removed ones included; also of one computer, and apart from these of each service."""
    passes: int = 1024
    """Passes that one computer gives or revokes, the ended ones included."""
    service_keys: int = 1024
    """Room beside the names of a service in one log, for its keys and closed frontiers."""
    programs_bytes: int = 16 * 1024 * 1024
    """Records that one member's computers write for the programs of one member."""
    programs_pause_s: float = 0.1
    """At most so long, times the computers that are here, each waits before it passes keys of services on."""
    taken_over_at_once: int = 256
    """Names of a computer that was taken out which a service's owner says again in one step."""
    subject_records: int = 16
    """Of one service or one name: eight keys, and as much again where a disk came back."""
    member_bytes: int = 128 * 1024 * 1024
    """Of all computers of one member together, in all topics; and as much again for what programs write there."""
    newcomer_s: float = 30 * 24 * 3600.0
    """So long what a new member takes counts to who invited it."""
    arrival_doubt_s: float = 3600.0
    """Who is first heard of so much later than it is said to have come is new from then on."""
    receipts_body_bytes: int = 8 * 1024
    events_body_bytes: int = 24 * 1024
    group_events_body_bytes: int = 24 * 1024


class MembershipConfig(msgspec.Struct, frozen=True):
    """Greeting, proof and tickets."""

    proof_bytes_max: int = 256 * 1024
    proof_page_bytes_max: int = 48 * 1024
    proof_page_records_max: int = 128
    greeting_timeout_s: float = 5.0
    greeting_repeat_s: float = 1.0
    handshake_messages_max: int = 64
    peers_pending_max: int = 64
    strangers_per_address_max: int = 8
    strangers_window_s: float = 60.0
    unknown_dial_s: float = 8.0
    addresses_remembered_max: int = 1024
    refusal_chars_max: int = 300
    join_timeout_s: float = 10.0
    join_repeat_s: float = 2.0
    referred_addresses_max: int = 12
    """In one attempt a joiner dials so many addresses that are not in its ticket, on the word of those who refuse it."""
    ticket_expiry_max_s: float = 366 * 24 * 3600.0
    members_max: int = 10_000
    computers_per_member_max: int = 64
    """Of more than the eldest of these only so much is kept as of authors that nobody knows."""


class PresenceConfig(msgspec.Struct, frozen=True):
    """Heartbeats, suspicion and reconnecting.

    How long a silent computer keeps its services, counted from when it was last heard: after `spare_after_s` (supervision)
    requests go elsewhere and a spare may start; after `heard_master_s` (election) others begin to take over what it masters; after
    `silence_s` it is suspected, if its other watchers do not hear it either; `refutation_s` later it is absent, and its replicas
    are replaced.
    """

    watchers: int = 4
    """So many nodes watch each node."""
    heartbeats: bool = True
    """Without them, whom this node watches is asked once per interval, and only an unanswered question is silence."""
    heartbeat_interval_s: float = 1.0
    nonce_interval_s: float = 0.5
    """A node proves once in such a time that it hears another (`echoes`)."""
    echo_s: float = 3.0
    """Who has not proved for so long that it hears this node does not count as master, and is not obeyed."""
    late_after_s: float = 1.2
    """Who was not heard for so long is probed; nobody else is told yet."""
    probe_interval_s: float = 0.2
    silence_s: float = 3.2
    """Who was not heard for so long is silent: its watchers ask each other, and suspect it when they agree."""
    silent_watchers: int = 3
    """So many watchers must agree, or all if there are fewer."""
    refutation_s: float = 0.6
    """Who is suspected may refute it for so long; then it is absent."""
    loop_late_s: float = 0.5
    """A timer that rings later than this shows that this node was not listening: nobody's silence so far counts."""
    news_repeats: int = 3
    news_repeat_s: float = 0.3
    news_pending_max: int = 512
    news_batch_s: float = 0.1
    news_items_max: int = 64
    """Items in one message; 64 signatures take about 8 ms to verify."""
    news_spread_max: int = 64
    """Peers that are told by whoever has the news first; `forward_links_max`: by whoever passes it on."""
    forward_links_max: int = 12
    ask_interval_s: float = 0.4
    """Between questions to the other watchers of a silent node."""
    answer_wait_s: float = 1.0
    """A watcher that does not answer for so long counts as silent too."""
    vote_s: float = 2.0
    """What a watcher said of a silent node counts for so long."""
    confirm_s: float = 3.0
    """As `refutation_s`, for an absence that is only heard of."""
    lapse_s: float = 5.0
    """A suspicion that became no absence for so long is forgotten."""
    doubt_s: float = 10.0
    """A watcher that did not answer is watched for so long by whoever asked it."""
    quiet_s: float = 30.0
    """Who suspected a node wrongly, and still does not hear it, says no more of it for so long."""
    clock_interval_s: float = 600.0
    clock_wrong_s: float = 120.0
    """People are told of neighbours' clocks that differ by more; they are compared every `clock_interval_s`."""
    twin_returns: int = 6
    twin_quiet_s: float = 300.0
    """A key runs twice when its lives took turns `twin_returns` times, never so long apart."""
    table_interval_s: float = 30.0
    """Between comparisons of the whole table of who is here with anybody."""
    table_again_s: float = 2.0
    table_agains_max: int = 5
    table_index_max: int = 512
    fresh_s: float = 10.0
    """A node that started less than this ago passes on nothing from others' tables: it is news only to itself."""
    link_grace_s: float = 1.0
    """The silence of a node that is newly watched counts from so much later while there is no link to it."""
    link_retry_s: float = 3.0
    absences_kept_max: int = 16
    dial_interval_s: float = 10.0
    dial_interval_max_s: float = 60.0
    addresses_max: int = 16
    partners_max: int = 256
    departed_kept_max: int = 4096
    introduction_interval_s: float = 5.0
    introduction_asked_max: int = 2
    introductions_remembered_max: int = 256
    seen_interval_s: float = 60.0


class ElectionConfig(msgspec.Struct, frozen=True):
    """Ballots, hashing and contention."""

    secondaries: int = 2
    """Dispatchers that know what a master knows, and follow it first."""
    rank_wait_s: float = 1.0
    """Each candidate lets the one before it have so long to claim."""
    witness_s: float = 0.3
    """Whoever wants to claim waits so long for others to say that they hear the master."""
    heard_master_s: float = 2.0
    """A master that was not heard for so long is silent: others begin to take its place."""
    echo_silence_s: float = 3.0
    """A master that has echoed nothing for so long counts as silent; no less than presence's `echo_s`, after which nothing it says counts."""
    start_wait_s: float = 2.0
    """A node that just started first listens: it knows neither who is here nor who masters what."""
    settled_s: float = 60.0
    """Who has been here for so long is preferred as master; each absence within `absences_within_s` doubles it."""
    settled_max_s: float = 3600.0
    absences_within_s: float = 3600.0
    handover_interval_s: float = 5.0
    """Between attempts to hand a service to the dispatcher that should master it."""
    reclaim_interval_s: float = 5.0
    """Of two masters the better one claims anew, but only once in such a time."""
    contention_wait_max_s: float = 0.6
    contention_hold_s: float = 0.6
    """Who gave way to another candidate waits so much longer than that one for its claim."""
    contention_orphan_wait_s: float = 4.0
    """Who is no secondary tries only after so long."""
    mastership_interval_s: float = 2.0
    """Masters tell executors and secondaries of their services so often."""
    claim_stale_s: float = 6.0
    """A node that is heard but has not claimed a service for so long does not master it any more."""
    hearsay_s: float = 6.0
    """A master of whom only others speak is believed in for so long, then asked for."""
    gossip_interval_s: float = 5.0
    """Between comparisons of who masters what with random dispatchers."""
    on_events: bool = True
    """Absences are acted upon at once; else when the mastership interval is over, with everything else."""
    reactivate_interval_s: float = 30.0
    """A computer activates a service anew because of an excessive term no more often than this."""
    activators_told_max: int = 3
    """Of the computers that may activate a service, so many are told of an excessive term at a time."""
    witnesses_max: int = 16
    entries_per_message_max: int = 512


class SupervisionConfig(msgspec.Struct, frozen=True):
    """Inventory, placement, spares, trimming and running."""

    inventory_s: float = 2.0
    """A new master waits so long for executors to say what they run, before it starts anything."""
    check_interval_s: float = 2.0
    check_soonest_s: float = 0.05
    offer_timeout_s: float = 1.0
    capacity_refresh_s: float = 3.0
    """While replicas are missing, executors are asked for their free places so often."""
    no_answer_retry_s: float = 3.0
    """An executor that did not answer an offer gets none for so long."""
    order_retry_s: float = 2.0
    """A stop order without effect is repeated after this and the draining."""
    launch_timeout_s: float = 60.0
    """A replica that starts for longer is replaced; `preparing_timeout_s`: while its files are fetched."""
    preparing_timeout_s: float = 900.0
    unhealthy_patience_s: float = 10.0
    spare_after_s: float = 2.0
    """A replica whose node was not heard for so long gets no new requests, and a spare may start in its stead."""
    spares_share: float = 0.1
    """Spares at once, as a share of the replicas that a node masters; all of one silent node are allowed."""
    suspects_share_max: float = 0.34
    """No spares while a larger share of the neighbours is late: then the fault is likely here."""
    trim_after_s: float = 30.0
    """Replicas beyond the wanted number are stopped when there were too many for so long."""
    drain_s: float = 1.0
    """A replica that is to stop gets no new requests for so long before."""
    starts_at_once: int = 2
    start_slot_s: float = 15.0
    """A replica that is started but not ready yet keeps others from starting no longer than this."""
    best_choices: int = 3
    """A replica goes to one of so many best executors, by lot, lest all masters choose the same."""
    held_offer_s: float = 0.5
    """An executor keeps an offer for so long whose version its catalogue does not know yet."""
    held_offers_max: int = 64
    backoff_first_s: float = 1.0
    backoff_max_s: float = 60.0
    backoff_reset_s: float = 60.0
    backoffs_max: int = 1024
    stop_grace_max_s: float = 60.0
    stop_retries_max: int = 5
    stop_retry_s: float = 2.0
    survey_interval_s: float = 60.0
    """Between comparisons of what runs here with what the environments say."""
    survey_retry_s: float = 2.0
    orphans_interval_s: float = 3.0
    orphan_after_s: float = 6.0
    """A replica that no master has claimed for so long is told to all dispatchers."""
    services_max: int = 2048
    """Also keeps the longest list of mastered services below a frame."""
    services_per_inventory_max: int = 64
    holders_max: int = 8
    """Nodes named to an executor from which it can fetch the object."""
    history_max: int = 20
    why_lines_max: int = 64
    detail_chars_max: int = 200
    preseed_interval_s: float = 10.0
    """While all is well, the likeliest next executor gets the object ahead, one in such a time."""


class CopiesConfig(msgspec.Struct, frozen=True):
    """Copies of objects on repository agents."""

    copies: int = 3
    check_interval_s: float = 60.0
    remake_after_s: float = 3600.0
    """A copy that is missing for so long is remade; at once where fewer than `urgent_copies` are left."""
    query_timeout_s: float = 2.0
    put_timeout_s: float = 30.0
    """A node that was asked to hold a copy and says nothing for so long is given up."""
    progress_interval_s: float = 2.0
    ask_again_s: float = 5.0
    """Who says nothing for so long is asked again: more than `progress_interval_s`, in which whoever is about it says so."""
    fetches_at_once: int = 2
    objects_per_query_max: int = 256
    objects_counted_max: int = 4096
    """Objects counted at a time; of more, the next ones at the next check."""
    check_soon_s: float = 1.0
    extra_asked: int = 2
    urgent_copies: int = 2
    unreferenced_kept_s: float = 3600.0
    place_patience_s: float = 5.0
    remakes_at_once: int = 8
    remake_bytes_s: float = 2_000_000.0
    """What a node lets others fetch for copies that are not urgent, on average."""
    remake_burst_bytes: float = 64_000_000.0
    surplus_kept_s: float = 3600.0
    """A copy on a node that need not hold one goes when the others have been enough for so long."""
    healers_asked_max: int = 16
    lost_after_start_s: float = 10.0
    """No object is called lost sooner after a start while computers are away: they may not have been met yet."""
    counts_open_max: int = 64
    counted_per_request_max: int = 4096


class MessagingConfig(msgspec.Struct, frozen=True):
    """Messages between members and their receipts."""

    text_bytes_max: int = 28 * 1024
    """With all wrapped keys and recipients it fits one record."""
    recipients_named_max: int = 64
    keys_per_letter_max: int = 128
    computers_max: int = 512
    """Computers of all recipients together; wrapping a key takes about 0.1 ms each."""
    letters_kept: int = 256
    letters_bytes: int = 1024 * 1024
    receipts_kept: int = 128
    receipts_bytes: int = 128 * 1024
    receipt_delay_s: float = 0.3
    receipt_ids_max: int = 256
    receipts_pending_max: int = 4096


class HappeningsConfig(msgspec.Struct, frozen=True):
    """Events of the group and of applications."""

    group_told: bool = True
    """Whether what happens to members and services becomes an event of the group."""
    data_bytes_max: int = 16 * 1024
    topic_chars_max: int = 64
    text_chars_max: int = 300
    events_kept: int = 256
    events_bytes: int = 256 * 1024
    group_kept: int = 128
    group_bytes: int = 64 * 1024
    told_at_once_max: int = 4
    told_again_s: float = 60.0
    """Of one kind about one service so many at once, then one in such a time: what flaps fills nobody's history."""
    told_about_max: int = 1024
    told_pending_max: int = 64
    traces_kept: int = 1000
    """A computer keeps so many of the commands that ran on it, and as many of the keys that it gave, beyond the group's events."""
    trace_chars_max: int = 1000
    subscribers_max: int = 256
    found_max: int = 256
    found_bytes_max: int = 1024 * 1024
    wait_s_max: float = 25.0
    waiting_max: int = 128


class AccessConfig(msgspec.Struct, frozen=True):
    """Locations that a user agent keeps."""

    location_ttl_s: float = 10.0
    """A master tells a user agent of changes for so long after it asked."""
    refresh_interval_s: float = 3.0
    locate_timeout_s: float = 1.0
    full_disks_asked_max: int = 8
    """Where no master knows a replica, so many computers with full disks are asked whether one runs on there."""
    subscribers_max: int = 1024
    interest_s: float = 120.0
    """Locations are kept fresh for so long after somebody wanted them."""
    services_watched_max: int = 1024
    failed_refresh_s: float = 0.3
    ask_again_s: float = 0.15
    tell_changes: bool = True
    """Masters tell subscribed user agents at once what changed; else these find out when they ask again."""


class SecretsConfig(msgspec.Struct, frozen=True):
    """Secrets of services."""

    value_bytes_max: int = 32 * 1024
    """With its wrapped keys it fits one record."""
    service_bytes_max: int = 56 * 1024
    """All of one service: with command and configuration they fit what environments take."""
    ask_again_s: float = 1.0
    wait_s: float = 20.0
    """A replica waits for the keys of its secrets for so long; then another executor, or a later attempt, has its turn."""
    holders_asked_max: int = 3
    """Holders that a master sends for each question, others each time."""
    kept_s: float = 600.0
    """Keys that were given are kept on for so long without a replica: it may come back."""


class KeepingConfig(msgspec.Struct, frozen=True):
    """The pen and the seats of services that keep data."""

    beat_s: float = 1.0
    """Between the holder's beats; `idle_beat_s` while no program runs."""
    idle_beat_s: float = 2.0
    lease_s: float = 3.0
    """The holder answers for so long after it sent a beat that enough seats echoed."""
    bound_s: float = 3.2
    """A seat promises nobody else for so long after it heard a beat, and for `start_bound_s` after its own start."""
    start_bound_s: float = 3.5
    ask_s: float = 0.25
    """Between questions for the pen; for so long, too, answers are awaited that are not needed."""
    courtesy_s: float = 1.0
    """A seat tells others to wait for so long after it was asked for its promise."""
    give_up_s: float = 10.0
    """Who has had no lease for so long stops its program; who has asked in vain for so long lets another try."""
    gather_s: float = 60.0
    """With `available` writes, seats that have just started wait so long for one that may have newer data."""
    vote_s: float = 10.0
    """A seat that is silent for so long loses its vote."""
    quick_copy_bytes: int = 64 * 2**20
    """What a home's line uploads in a minute. With more data a seat that is away is replaced only after `replace_s`."""
    replace_s: float = 600.0
    warm_s: float = 2.0
    """A seat that lags by more gets no vote yet, and is not waited for unless it is needed."""
    linger_s: float = 0.05
    """The door stays open for so long after the last cut was confirmed, for the answers that waited for it."""
    hand_over_s: float = 4.0
    """A node that stops waits so long for its pens and votes to be taken; its programs get half of it to end."""
    trouble_s: float = 20.0
    """A seat whose disk failed is left alone for so long."""
    note_s: float = 5.0
    """What beats tell of other seats and of answers is written down at most so often."""
    look_s: float = 3.0
    inquiry_s: float = 0.5
    """A master waits so long for the seats to say how far they are; a person, `describe_s`."""
    describe_s: float = 2.0
    aside_s: float = 7 * 86400.0
    """A state that lost, and of whose writes nobody was told, is kept for so long."""
    dismissed_s: float = 86400.0
    """A copy in whose stead others keep the data stays for so long."""
    bin_s: float = 30 * 86400.0
    """Data stay for so long that their service keeps no more, or that this computer may keep no more."""
    steady_share: float = 0.9
    """A computer votes if it was on for this share of the last `steady_over_s`, or of the time since it joined."""
    steady_over_s: float = 7 * 86400.0
    forgiven_s: float = 900.0
    """So much absence costs no vote: else one restart would, on a computer's first day."""


class Config(msgspec.Struct, frozen=True):
    """All sections, and what belongs to no mechanism."""

    iterations: IterationConfig = IterationConfig()
    records: RecordConfig = RecordConfig()
    quotas: QuotaConfig = QuotaConfig()
    membership: MembershipConfig = MembershipConfig()
    presence: PresenceConfig = PresenceConfig()
    election: ElectionConfig = ElectionConfig()
    supervision: SupervisionConfig = SupervisionConfig()
    copies: CopiesConfig = CopiesConfig()
    access: AccessConfig = AccessConfig()
    messaging: MessagingConfig = MessagingConfig()
    happenings: HappeningsConfig = HappeningsConfig()
    secrets: SecretsConfig = SecretsConfig()
    keeping: KeepingConfig = KeepingConfig()
    frame_bytes_max: int = 256 * 1024
    story_entries_max: int = 256
    requests_pending_max: int = 256
    request_timeout_s: float = 30.0
    goodbye_s: float = 0.5

    def __post_init__(self) -> None:
        """Raises `ValueError` for a period that is none, or that contradicts another."""
        periods = {
            "session_interval_s": self.records.session_interval_s,
            "heartbeat_interval_s": self.presence.heartbeat_interval_s,
            "probe_interval_s": self.presence.probe_interval_s,
            "mastership_interval_s": self.election.mastership_interval_s,
            "check_interval_s": self.supervision.check_interval_s,
            "refresh_interval_s": self.access.refresh_interval_s,
        }
        for name, seconds in periods.items():
            if not seconds > 0.0:
                raise ValueError(f"{name} must be more than nothing")
        if max(self.presence.refutation_s, self.presence.confirm_s) >= self.presence.lapse_s:
            raise ValueError("no suspicion would become an absence: refutation_s, confirm_s, lapse_s")
        if self.keeping.lease_s > min(self.keeping.bound_s, self.keeping.start_bound_s):
            raise ValueError("two could answer at once: lease_s, bound_s, start_bound_s")
        if self.presence.silence_s > self.presence.doubt_s:
            raise ValueError("who is doubted would be let go before it is silent: silence_s, doubt_s")
        if self.election.echo_silence_s < self.presence.echo_s:
            raise ValueError("a master would be silent while what it says counts: echo_silence_s, echo_s")
        if self.election.claim_stale_s < self.election.mastership_interval_s:
            raise ValueError(
                "a claim would be stale before it is repeated: claim_stale_s, mastership_interval_s"
            )
