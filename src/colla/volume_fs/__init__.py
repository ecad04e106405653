"""A volume's file system, which is served from its multi-version store, so that each node holds one copy.

The node is the store's only writer (decision 0152), and `colla.volume_format` defines the store's format.

The server reads the store, and lays the program's changes over it until the node has stored them:

- `write_batches`, `write_buffer`: those changes, and the rows that result.
- `limits`, `scopes`, `owners`: the limits, the rules for local names, and the translation of IDs.
- `inodes`, `tree`, `contents`, `sqlite_files`: the operations on files. `startup` opens a tree.
- `requests`, `device`: the kernel's requests, and when they wait. `listings`: open directories.
- `protocol`, `connections`, `sender`, `status`: what the server and the node tell each other.
- `point_states`, `points`, `flush_list`: consistency points, and when one may answer a barrier.
- `fixed_version`: the loop that serves one version to a backup instead.
- `config`, `server`, `mount`: the process, its loop, and how it is mounted and confined.
"""
