"""Immutable values that all layers share."""

from colla.msgspec_patches import make_msgspec_thread_safe

# Every module that decodes anything imports this package, which `tests/conventions/test_layering.py` checks.
make_msgspec_thread_safe()
