"""Comparison of the dws versions that nodes report, and the refusal of a peer that is too old."""

import re

from dws.errors import ErrorReason, Refused


def is_at_least(dws_version: str, wanted: tuple[int, int]) -> bool:
    """Return True if a version such as "0.7.1" is `wanted` or later. An empty version is not."""
    found = re.match(r"(\d+)\.(\d+)", dws_version)
    return found is not None and (int(found[1]), int(found[2])) >= wanted


def old_peer_refusal(
    peer: str, dws_version: str, reason: str = ErrorReason.OLD_NODE, *, feature: str = ""
) -> Refused | None:
    """Return an error if this release, or a `feature` that is new in it, cannot work with a peer.

    Pass "" for an old peer of unknown version.
    """
    major, minor = (0, 9) if feature else (0, 8)
    if is_at_least(dws_version, (major, minor)):
        return None
    release = f"dws {dws_version:.40}" if dws_version else "an old release of dws"
    problem = f"cannot serve {feature}" if feature else "this release cannot work with"
    text = f"{peer} runs {release}, which {problem}; upgrade it to {major}.{minor}.0 first"
    return Refused(text, reason=reason)
