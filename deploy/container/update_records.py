"""Make each installed package's RECORD list the files that the Containerfile has left, with their hashes.

Scanners attribute files to packages by these lists, and pip uses them to replace a package.
"""

import csv
import hashlib
import sysconfig
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from pathlib import Path

PACKAGES = Path(sysconfig.get_path("purelib"))


def current_rows(record: str) -> Iterator[tuple[str, str, str]]:
    for listed, old_hash, _ in csv.reader(record.splitlines()):
        name = listed if (PACKAGES / listed).exists() else f"{listed}.gz"
        if (PACKAGES / name).exists():
            content = (PACKAGES / name).read_bytes()
            digest = urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
            # Bytecode and the RECORD itself are listed without a hash.
            yield (name, f"sha256={digest}", str(len(content))) if old_hash else (name, "", "")


if __name__ == "__main__":
    for path in PACKAGES.glob("*.dist-info/RECORD"):
        rows = list(current_rows(path.read_text("utf-8")))
        with path.open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows(rows)
