"""Passes large request bodies to a program without delaying other requests."""
