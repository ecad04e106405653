"""Groups of real nodes, their clients, and faults of a single node."""
