"""Who is here now.

presence     decides it, and composes the others: suspected, absent, back
neighbours   who watches whom, who was heard when, the links to them
knowledge    the table of who is here, and how news of it spreads
echoes       whether a peer hears this node
last_seen    when each was last here, for people
oddities     a clock that is wrong, a key that runs twice, for people
messages     what nodes say to each other about it
"""
