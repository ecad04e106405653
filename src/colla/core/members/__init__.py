"""Who belongs to the group, and how one comes to belong.

facts        what is written: membership records and the signatures in them
resolution   which of them count, and so who belongs: a pure function of their set
membership   the result as all rooms read it, and who may change it
admission    who may speak: the handshake on each link; a joiner's ticket is judged here (`judge_join`)
tickets      the record and the text of an invitation; only reads and writes them
passes       with which phones and visitors use services in a member's name
founding     the first record of a group
history      the records read as a story, for `colla audit`
requests     what the API asks
"""
