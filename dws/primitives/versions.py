"""Comparison of the dws versions that nodes report."""

import re


def is_at_least(dws_version: str, wanted: tuple[int, int]) -> bool:
    """Return True if a version such as "0.5.1" is `wanted` or later. Nodes before 0.2.0 report ""."""
    found = re.match(r"(\d+)\.(\d+)", dws_version)
    return found is not None and (int(found[1]), int(found[2])) >= wanted
