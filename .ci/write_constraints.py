"""Write constraints.txt from pip's installation report, whose path is the only argument.

Only names and versions are kept. The report's URLs belong to the package index of one machine.
"""

import json
import sys
from pathlib import Path

CONSTRAINTS = Path(__file__).resolve().parents[1] / "constraints.txt"
HEADER = (
    "# The versions that CI tests and the container image installs. `make constraints` updates this file."
)


def main() -> None:
    packages = json.loads(Path(sys.argv[1]).read_bytes())["install"]
    versions = {it["metadata"]["name"]: it["metadata"]["version"] for it in packages if not it["is_direct"]}
    pins = [f"{name}=={versions[name]}" for name in sorted(versions, key=str.lower)]
    CONSTRAINTS.write_text("\n".join([HEADER, *pins, ""]), "utf-8")


if __name__ == "__main__":
    main()
