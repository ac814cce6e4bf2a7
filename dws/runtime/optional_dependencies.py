"""Checks for the packages that only some commands need, without importing them, and how to install them.

A plain installation on Linux has them all. The suggested command never names dws, which is on no index.
"""

import importlib.util
import os
import sys

from patterns.zeromq.installation import install_command


def is_installed() -> bool:
    return all(importlib.util.find_spec(name) is not None for name in ("uvloop", "werkzeug"))


def has_tokens() -> bool:
    """Return True if the packages for tokens and access keys are installed."""
    return all(importlib.util.find_spec(name) is not None for name in ("jwt", "nacl"))


def has_s3() -> bool:
    """Return True if the HTTP dependencies and the packages for S3 checksums and forms are installed."""
    return is_installed() and all(importlib.util.find_spec(it) is not None for it in ("awscrt", "multipart"))


def has_acme() -> bool:
    """Return True if the library for ordering certificates is installed."""
    return importlib.util.find_spec("acme") is not None


def has_backups() -> bool:
    """Return True if the packages for encrypted backups are installed."""
    return all(importlib.util.find_spec(it) is not None for it in ("botocore", "pyrage", "nacl", "zstandard"))


def how_to_install() -> str:
    """Return an error message that ends with the command that installs the missing packages."""
    return f"some Python packages that dws needs are missing; run: {install_command(requirements())}"


def requirements() -> list[str]:
    """Return the arguments with which `pip install` completes this installation."""
    root = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
    if os.path.exists(os.path.join(root, "pyproject.toml")):
        return ["-e", root if sys.platform == "linux" else f"{root}[http]"]
    import importlib.metadata  # loaded on demand, to save memory in every node

    markers = {"", f'sys_platform == "{sys.platform}"'}
    if sys.platform != "linux":
        markers.add('sys_platform != "linux" and extra == "http"')
    parts = (it.partition(";") for it in importlib.metadata.requires("dws-cluster") or ())
    return [package for package, _, marker in parts if marker.strip() in markers]
