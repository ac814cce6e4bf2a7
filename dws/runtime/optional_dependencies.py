"""Checks for the optional HTTP dependencies (the pip extra `http`), without importing them.

The suggested install command names the packages and not dws itself, so it works however dws was installed.
"""

import importlib.util
import shlex
import sys
from typing import Final

_DISTRIBUTION: Final = "dws-cluster"
_HTTP_EXTRA_MARKER: Final = 'extra == "http"'


def is_installed() -> bool:
    return all(importlib.util.find_spec(name) is not None for name in ("uvloop", "werkzeug"))


def has_tokens() -> bool:
    """Return True if the packages for tokens and access keys are installed. Older installations lack them."""
    return all(importlib.util.find_spec(name) is not None for name in ("jwt", "nacl"))


def has_s3() -> bool:
    """Return True if the HTTP dependencies and the packages for S3 checksums and forms are installed."""
    return is_installed() and all(importlib.util.find_spec(it) is not None for it in ("awscrt", "multipart"))


def has_acme() -> bool:
    """Return True if the library for ordering certificates is installed. Older installations lack it."""
    return importlib.util.find_spec("acme") is not None


def has_proxy() -> bool:
    """Return True if the HTTP client of `dws serve proxy` is installed. Older installations lack it."""
    return importlib.util.find_spec("aiohttp") is not None


def has_backups() -> bool:
    """Return True if the packages for encrypted backups are installed. Older installations lack them."""
    return all(importlib.util.find_spec(it) is not None for it in ("botocore", "pyrage", "nacl", "zstandard"))


def how_to_install() -> str:
    packages = _packages()
    # If there is no package metadata, dws is running from a source checkout.
    wanted = shlex.join(packages) if packages else "'.[http]'"
    return f'HTTP needs the extra "http": {shlex.quote(sys.executable)} -m pip install {wanted}'


def _packages() -> list[str]:
    import importlib.metadata  # loaded on demand, to save memory in every node

    try:
        requirements = importlib.metadata.requires(_DISTRIBUTION) or []
    except importlib.metadata.PackageNotFoundError:
        return []
    parts = (requirement.partition(";") for requirement in requirements)
    return [package.strip() for package, _, marker in parts if _HTTP_EXTRA_MARKER in marker.replace("'", '"')]
