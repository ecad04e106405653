"""A volume's file system, which is served from its multi-version store, so that each node holds one copy.

The node is the store's only writer, and shares the first three modules with the server (decision 0152):

- `rows`: the store's tables, what their rows hold, and the sums over them.
- `changes`: the changes of rows, which the server and peers send, and their encoding.
- `reader`: verified reads of any version.
"""
