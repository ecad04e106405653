"""The shim: the parent process of a workload, which runs inside its sandbox. See `main`."""

HEALTH_CHECK_VARIABLE = "COLLA_HEALTH_CHECK"
"""Marks the processes of a health check, whose work does not extend the program's start period."""
