"""The module paths of all releases. They are kept in a file, so that the tests need no git history.

To add the modules of a release, run `python -P tests/released_modules.py COMMIT`.
"""

import subprocess
import sys
from pathlib import Path

LIST = Path(__file__).resolve().with_suffix(".txt")


def released_modules() -> list[str]:
    return LIST.read_text("utf-8").split()


def add_release(commit: str) -> None:
    command = ["git", "ls-tree", "-r", "--name-only", commit, "dws", "loadgen", "patterns"]
    files = subprocess.check_output(command, cwd=LIST.parents[1], encoding="utf-8").splitlines()
    paths = (it.removesuffix(".py").removesuffix("/__init__") for it in files if it.endswith(".py"))
    modules = {*released_modules(), *(path.replace("/", ".") for path in paths)}
    LIST.write_text("".join(f"{name}\n" for name in sorted(modules)), "utf-8")


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        add_release(argument)
