"""Images, packages and container engines for the tests of the execution environments."""
