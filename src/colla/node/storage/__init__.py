"""The node's own files: the group's directory, the record store and the settings."""
