"""The shim: the parent process of a workload, which runs inside its sandbox. See `main`."""
