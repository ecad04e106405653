"""Change capture on plain files, for a node that cannot mount a volume."""
