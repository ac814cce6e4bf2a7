"""The S3 operations on buckets and objects."""

from importlib import import_module


def __getattr__(name: str) -> object:
    """Keep the names of the released module `dws.s3.operations` importable."""
    if name not in ("OPERATIONS", "SUPPORTED", "Operation", "Operations"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("dws.web.s3.routing"), name)
