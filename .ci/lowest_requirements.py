"""Print a pip requirements file that pins each runtime dependency to its lower bound in pyproject.toml."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
#: The extras that users install. The others hold tools for tests and checks.
RUNTIME_EXTRAS = ("http", "reload", "fsspec")


def pinned(requirement: str) -> str:
    """Return "name==1.2; marker" for "name>=1.2,<2; marker"."""
    match = re.fullmatch(r"([\w.\[\],-]+)>=([\w.]+)(?:,[^;]+)?(;.+)?", requirement)
    if match is None:
        raise SystemExit(f"{requirement!r} needs a lower bound, written as NAME>=VERSION")
    return f"{match[1]}=={match[2]}{match[3] or ''}"


def main() -> None:
    cluster, patterns = (
        tomllib.loads((directory / "pyproject.toml").read_text("utf-8"))["project"]
        for directory in (ROOT, ROOT / "patterns")
    )
    # If the two files give one library different bounds, pip refuses the conflicting pins.
    requirements = [*cluster["dependencies"], *patterns["dependencies"]]
    for extra in RUNTIME_EXTRAS:
        requirements += cluster["optional-dependencies"][extra]
    # The test needs boto3. Without a pin, pip tries hundreds of releases to find the one for this botocore.
    requirements += [it.replace("botocore", "boto3") for it in requirements if it.startswith("botocore")]
    print(*sorted({pinned(requirement) for requirement in requirements}), sep="\n")


if __name__ == "__main__":
    main()
