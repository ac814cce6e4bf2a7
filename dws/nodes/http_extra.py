"""The packages that HTTP needs: whether they are installed, and how they would be.

What lives here: a command that works wherever dws itself was installed from, since it names the packages
of the extra `http` and not dws. What must not: importing any of them.
"""

import importlib.metadata
import importlib.util
import shlex
import sys
from typing import Final

_DISTRIBUTION: Final = "dws-cluster"
_OF_THE_EXTRA: Final = 'extra == "http"'


def is_installed() -> bool:
    return all(importlib.util.find_spec(name) is not None for name in ("uvloop", "werkzeug"))


def has_tokens() -> bool:
    """Whether tokens can be checked: an extra of an earlier release came without that."""
    return importlib.util.find_spec("jwt") is not None


def has_s3() -> bool:
    """The same for the checksums of S3."""
    return is_installed() and importlib.util.find_spec("awscrt") is not None


def how_to_install() -> str:
    packages = _packages()
    # Without a distribution this is a bare checkout.
    wanted = shlex.join(packages) if packages else "'.[http]'"
    return f'HTTP needs the extra "http": {shlex.quote(sys.executable)} -m pip install {wanted}'


def _packages() -> list[str]:
    try:
        requirements = importlib.metadata.requires(_DISTRIBUTION) or []
    except importlib.metadata.PackageNotFoundError:
        return []
    parts = (requirement.partition(";") for requirement in requirements)
    return [package.strip() for package, _, marker in parts if _OF_THE_EXTRA in marker.replace("'", '"')]
