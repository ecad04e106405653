"""The node's side of a mounted volume."""
