"""The error for a setting that some nodes are too old to apply."""

from collections.abc import Sequence
from typing import Final

from dws.errors import ErrorReason, Refused
from dws.primitives.versions import is_at_least
from dws.protocol.messages import DEAD, ClusterStatus

_NODES_SHOWN: Final = 20


def upgrade_refusal(requirement: str, old_nodes: Sequence[str]) -> Refused:
    """Return an error that names the nodes to upgrade. `requirement` has the form "X needs dws 0.6.0"."""
    text = f"{requirement} or later on every node; first upgrade {', '.join(old_nodes[:_NODES_SHOWN])}"
    return Refused(text, reason=ErrorReason.OLD_NODE)


def nodes_before(status: ClusterStatus, release: tuple[int, int]) -> list[str]:
    """Return the names of the balancers, running web servers and gateways that are older than a release."""
    nodes = [(it.name, it.dws_version) for it in status.balancers] or [("the balancer", status.dws_version)]
    nodes += [(it.name, it.dws_version) for it in status.servers if it.state != DEAD and it.incarnation]
    nodes += [(it.name, it.dws_version) for it in status.front_ends if not it.is_down]
    return [name for name, version in dict.fromkeys(nodes) if not is_at_least(version, release)]
