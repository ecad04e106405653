"""Helpers for tests and benchmarks. Any test may need the modules here; each package serves one area."""
