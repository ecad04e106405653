"""Copies versions and chunks between nodes."""
