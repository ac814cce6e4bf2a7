"""The module paths of all releases, with their public functions and classes since 0.5.0.

They are kept in a file, one module per line, so that the tests need no git history. To add a release, run
`python -P tests/support/released_modules.py COMMIT`.
"""

import ast
import io
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

LIST = Path(__file__).resolve().with_suffix(".txt")
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


def released_modules() -> dict[str, set[str]]:
    return {path: set(names) for path, *names in map(str.split, LIST.read_text("utf-8").splitlines())}


def add_release(commit: str) -> None:
    command = ["git", "archive", "--format=zip", commit, "dws", "loadgen", "patterns"]
    modules = released_modules()
    with ZipFile(io.BytesIO(subprocess.check_output(command, cwd=LIST.parents[2]))) as archive:
        for file in (it for it in archive.namelist() if it.endswith(".py")):
            path = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            # Importing a __main__ module would run its program.
            body = [] if path.endswith(".__main__") else ast.parse(archive.read(file)).body
            names = (it.name for it in body if isinstance(it, DEFINITIONS))
            modules.setdefault(path, set()).update(it for it in names if not it.startswith("_"))
    lines = (" ".join([path, *sorted(modules[path])]) for path in sorted(modules))
    LIST.write_text("".join(f"{line}\n" for line in lines), "utf-8")


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        add_release(argument)
