"""`make demo`: runs six nodes, kills them in different patterns, and checks that services stay available.

Each simulated computer is a tree of real processes with its own data directory (`host_process`), controlled
only through the real CLI and API. A separate process sends requests throughout (`load_generator`), and
everything that is printed was measured (`observer`, `metrics`). Nothing here imports `colla.node`.
"""
