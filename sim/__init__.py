"""The deterministic simulator, which runs the unchanged core in virtual time. It is not in the wheel."""
