"""Delivers, upgrades and removes the colla program, and frees the disk space that a node no longer needs."""
