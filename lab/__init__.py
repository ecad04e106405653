"""Experiments on the simulator: the paper's validation, random fault injection and scalability.

This package is a development tool and is not part of the distribution.
"""
