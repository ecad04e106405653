"""Holds a program's output until its writes are replicated."""
