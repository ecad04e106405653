"""A volume's file system that is served from its multi-version store, so that each node holds one copy.

The node does not use this package yet (decision 0152). Each module imports only those above it:

- `rows`: the store's tables, inodes and hashes.
- `reader`: verified reads of one version, and the changes between two.
- `writer`: stores epochs, commits versions and collects garbage.
- `write_buffer`: the changes that are still in memory, and the thread that stores them.
- `tree`: names, content, local inodes and the quota.
- `client`: the protocol for consistency points, and the side that asks for them.
- `requests`: the kernel's requests.
- `server`: the process and its loop.
"""
