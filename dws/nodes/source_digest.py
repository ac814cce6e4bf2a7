"""A hash of the state machines' source code, to detect `--record` files written by a different version."""

from functools import cache
from pathlib import Path

from blake3 import blake3

import dws
import patterns

_DIGEST_BYTES = 8
#: The files that determine the behaviour of the balancer's and the web server's state machines.
_OF_DWS = (
    "*.py", "protocol/*.py", "primitives/*.py", "balancer/**/*.py", "webserver/*.py", "tenancy/**/*.py",
    "access/*.py", "stores/interface.py", "stores/shared_log.py", "catalog/*.py",
)  # fmt: skip
_OF_PATTERNS = ("*.py",)


def sources() -> list[Path]:
    """Return the source files of the balancer's and the web server's state machines."""
    return [
        path
        for package, globs in ((dws, _OF_DWS), (patterns, _OF_PATTERNS))
        for glob in globs
        for path in sorted(Path(next(iter(package.__path__))).glob(glob))
    ]


@cache
def source_digest() -> str:
    digest = blake3()
    for path in sources():
        digest.update(f"{path.parent.name}/{path.name}".encode() + b"\0" + path.read_bytes())
    return digest.hexdigest(length=_DIGEST_BYTES)
