"""Change capture: the sidecar that records what a program writes to its volume, and the sidecar's protocol.

These modules run inside the replica's sandbox, so they import only the standard library and each other.
"""
