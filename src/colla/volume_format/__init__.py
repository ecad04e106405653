"""The format of a volume's store, which the node, a mount's server and the sidecar share.

- `pages`, `limits`: the units of content and their hashes; the limits of files.
- `costs`: what names and inodes count toward a volume's size.
- `rows`: the store's tables, what their rows hold, and the sums over them.
- `changes`: the changes of rows, which the server and peers send, and their encoding.
- `reader`: verified reads of any version.

Sandboxes load this package, so it imports nothing but the standard library and blake3.
"""
