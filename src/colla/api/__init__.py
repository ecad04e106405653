"""What the node and its clients share: the types of the local API, and the paths in the data directory."""
