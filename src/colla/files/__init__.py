"""Reads and writes files and archives safely. Nothing here knows about groups or services."""
