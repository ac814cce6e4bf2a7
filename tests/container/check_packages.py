"""A program that checks the image's Python packages from inside. Its arguments are the pinned versions."""

import hashlib
import re
import sys
import sysconfig
from base64 import urlsafe_b64decode
from importlib import metadata
from importlib.util import source_from_cache, source_hash
from pathlib import Path


def normalized(pin: str) -> str:
    return re.sub(r"[-_.]+", "-", pin).lower()


packages = list(metadata.distributions())
unpinned = {normalized(f"{it.name}=={it.version}") for it in packages if it.name != "dws-cluster"}
unpinned -= set(map(normalized, sys.argv[1:]))
assert not unpinned, f"these versions are not in constraints.txt: {unpinned}"

listed = {file.locate(): file.hash for package in packages for file in package.files}
unlisted = set(filter(Path.is_file, Path(sysconfig.get_path("purelib")).rglob("*"))) - set(listed)
assert not unlisted, f"no package's metadata lists these files: {unlisted}"

for path, recorded in listed.items():
    content = path.read_bytes()
    if recorded:
        assert hashlib.sha256(content).digest() == urlsafe_b64decode(f"{recorded.value}="), path
    if path.suffix == ".pyc":
        # The files are read-only, so every process would compile a stale module again.
        assert content[8:16] == source_hash(Path(source_from_cache(path)).read_bytes()), f"{path} is stale"
