"""Comparison of the dws versions that nodes report, and the refusal of a peer that is too old."""

import re

from dws.errors import ErrorReason, Refused


def is_at_least(dws_version: str, wanted: tuple[int, int]) -> bool:
    """Return True if a version such as "0.7.1" is `wanted` or later. An empty version is not."""
    found = re.match(r"(\d+)\.(\d+)", dws_version)
    return found is not None and (int(found[1]), int(found[2])) >= wanted


def old_peer_refusal(peer: str, dws_version: str, reason: str = ErrorReason.OLD_NODE) -> Refused | None:
    """Return an error if this release cannot work with a peer. Pass "" for an old peer of unknown version."""
    if is_at_least(dws_version, (0, 7)):
        return None
    release = f"dws {dws_version:.40}" if dws_version else "an old release of dws"
    text = f"{peer} runs {release}, which this release cannot work with; upgrade it to 0.7.0 first"
    return Refused(text, reason=reason)
