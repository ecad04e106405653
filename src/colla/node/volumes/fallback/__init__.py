"""The node's side of a volume on plain files, for a computer that cannot mount."""
