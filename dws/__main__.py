"""The entry point for `python -m dws`, which is equivalent to the `dws` command."""

from dws.cli import main

if __name__ == "__main__":
    main()
