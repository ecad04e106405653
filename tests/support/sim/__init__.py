"""Simulated groups, probes and deliberate bugs for the tests of the core."""
