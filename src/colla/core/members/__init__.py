"""Group membership: which members and nodes belong to the group, and how new ones join.

facts          the membership records and the signatures inside them
resolution     a pure function that decides which records are valid, and so who belongs
proofs         the chains of records with which a node proves that it belongs
membership     the resolved view that all subsystems read, and permission checks for changes
removal        which nodes and members are removed together with a member or a node
new_nodes      notices about a member's own new nodes, and about recovered ones
recovery_uses  warnings about nodes that joined with a recovery file, and the files that a removal revokes
admission      the handshake on each link, and the validation of join requests
join_tokens    creating, encoding and parsing join tokens
access_tokens  credentials with which phones and visitors use services on a member's behalf
token_adoption how another member continues the tokens of one who has gone
bootstrap      the first record of a group
audit          the membership history, for `colla group audit`
requests       handlers for requests from the local API
"""
