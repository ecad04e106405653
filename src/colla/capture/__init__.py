"""Change capture: the sidecar that records what a program writes to its volume, and the sidecar's protocol.

- `protocol`, `connection`: the messages between a sidecar and its node, and the sidecar's end of them.
- `supervisor`, `freezer`: start and restart the sidecar, and suspend the program for it.
- `sidecar`: the entry point, which runs `mounted_sidecar`, or `fallback` for plain files.
- `server_protocol`, `server_client`: how the sidecar asks a mounted volume's server for consistency points.
- `file_tree`, `deployed_files`, `file_import`: safe access to the files, and what a sidecar writes there.
- `jail`, `landlock`, `private_mounts`: confinement.

These modules run inside the replica's sandbox, so they import only the standard library, blake3 and each
other.
"""
