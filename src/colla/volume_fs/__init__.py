"""A volume's file system, which is served from its multi-version store, so that each node holds one copy.

The node is the store's only writer, and shares the first three modules with the server (decision 0152):

- `rows`: the store's tables, what their rows hold, and the sums over them.
- `changes`: the changes of rows, which the server and peers send, and their encoding.
- `reader`: verified reads of any version.

The server reads the store, and lays the program's changes over it until the node has stored them:

- `epochs`, `write_buffer`: those changes, and the rows that result.
- `quota`, `zones`, `owners`: the limits, the rules for local names, and the translation of IDs.
- `inodes`, `tree`, `contents`, `sqlite_files`: the operations on files. `startup` opens a tree.
- `requests`, `device`: the kernel's requests, and when they wait.
- `protocol`, `connections`, `sender`, `status`: what the server and the node tell each other.
- `points`, `publisher`: consistency points, and background files.
- `fixed_version`: the loop that serves one version to a backup instead.
- `config`, `server`, `mount`: the process, its loop, and how it is mounted and confined.
"""
