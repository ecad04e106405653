"""`make demo`: runs a group on this computer, kills its nodes, and checks that the services survive.

`short_form` is what a new user sees, and it judges only correctness. `long_form` has more nodes, faults and
load, and also limits the latency.

Each simulated computer is a tree of real processes with its own data directory (`host_process`), controlled
only through the real CLI and API. A separate process sends requests throughout (`load_generator`), and
everything that is printed was measured (`observer`, `metrics`). Nothing here imports `colla.node`.
"""
