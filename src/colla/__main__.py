"""The entry point of `python -m colla`, which runs the CLI."""

from colla.cli import main

if __name__ == "__main__":
    main()
