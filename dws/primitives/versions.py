"""Comparison of the dws versions that nodes report, and the refusal of a peer that is too old."""

import re

from dws import __version__
from dws.errors import ErrorReason, Refused


def _release_of(dws_version: str) -> tuple[int, int]:
    found = re.match(r"(\d{1,9})\.(\d{1,9})", dws_version)
    return (int(found[1]), int(found[2])) if found else (0, 0)


def is_at_least(dws_version: str, wanted: tuple[int, int]) -> bool:
    """Return True if a version such as "0.8.1" is `wanted` or later. An empty version is not."""
    return _release_of(dws_version) >= wanted


def is_later_release(dws_version: str) -> bool:
    """Return True if a version is later than this one, not counting the third number."""
    return _release_of(dws_version) > _release_of(__version__)


def old_peer_refusal(peer: str, dws_version: str, *, feature: str = "") -> Refused | None:
    """Return an error if this release, or a `feature` that is new in it, cannot work with a peer."""
    major, minor = (0, 9) if feature else (0, 8)
    if is_at_least(dws_version, (major, minor)):
        return None
    release = f"dws {dws_version:.40}" if dws_version else "an old release of dws"
    problem = f"cannot serve {feature}" if feature else "this release cannot work with"
    text = f"{peer} runs {release}, which {problem}; upgrade it to {major}.{minor}.0 first"
    return Refused(text, reason=ErrorReason.OLD_NODE)
