"""The error for a setting that some nodes are too old to apply."""

from collections.abc import Sequence
from typing import Final

from dws.errors import ErrorReason, Refused

_NODES_SHOWN: Final = 20


def upgrade_refusal(requirement: str, old_nodes: Sequence[str]) -> Refused:
    """Return an error that names the nodes to upgrade. `requirement` has the form "X needs dws 0.6.0"."""
    text = f"{requirement} or later on every node; first upgrade {', '.join(old_nodes[:_NODES_SHOWN])}"
    return Refused(text, reason=ErrorReason.OLD_NODE)
