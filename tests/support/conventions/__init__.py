"""Reads the project's own source and documentation for the tests of conventions."""
