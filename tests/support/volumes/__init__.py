"""Stores, mounts and volume replicas without a daemon, and faults of their disks."""
