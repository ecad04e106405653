"""The request and response types of the node's local HTTP API, with one module per area.

The node, the CLI and `colla.Client` share these types, and the layout of the data directory in `paths`.

Bodies are JSON. IDs are hexadecimal strings, timestamps are Unix time in seconds, and a field's name ends in
its unit. Nodes, members and services appear by name unless a field is described as an ID. All types are
frozen structs, so responses can be cached and compared. Later versions may add fields that have defaults.
"""
