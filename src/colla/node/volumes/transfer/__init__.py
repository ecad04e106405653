"""Moves files into and out of volumes."""
