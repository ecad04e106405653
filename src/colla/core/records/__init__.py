"""The group's replicated metadata: signed records that eventually converge on all nodes.

record_set    all records that this node stores, and the only place where they change
topic         one topic: its logs, its live records, and its retention and quotas
gossip        pushes new records to the other nodes at once
anti_entropy  sessions in which two nodes exchange the records that either one lacks
"""
