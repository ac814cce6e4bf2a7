"""The entry point for `python -m dws`, which is equivalent to the `dws` command."""

from dws.cli import run_process

if __name__ == "__main__":
    run_process()
