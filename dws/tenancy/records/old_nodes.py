"""The version gate: a feature is refused while a node runs that would get it wrong.

The gate checks balancers, web servers, gateways and consoles. App processes read no records. The balancer
applies the gate to every write of a record, and so does the client, because an older balancer does not know
the newer features.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Self

from msgspec import Struct

from dws.errors import ErrorReason, Refused
from dws.primitives.versions import is_at_least
from dws.protocol.messages import DEAD, ClusterStatus, FrontEndStatus

_NODES_SHOWN: Final = 20


class Feature(Struct, frozen=True):
    """Something that nodes support from `release` on.

    Attributes:
        subject: The start of the refusal, with its verb, such as "alerts need".
        is_for_balancers: True if no other node takes part.
    """

    subject: str
    release: tuple[int, int]
    is_for_balancers: bool = False

    def refusal(self, old_nodes: Sequence[str]) -> Refused:
        """Return an error that names the nodes to upgrade."""
        requirement = f"{self.subject} dws {self.release[0]}.{self.release[1]}.0"
        return upgrade_refusal(requirement, old_nodes, "balancer" if self.is_for_balancers else "node")


#: Every record and every audit entry needs this feature.
CONFIGURATION: Final = Feature("buckets, access keys and domains need", (0, 2))


def control_characters_in(name: str) -> Feature:
    """Return the feature that a page or a deployed file needs if its name has a control character."""
    return Feature(f"the name {name[:80]!r} has a control character, and so needs", (0, 7))


class NodeVersions(Struct, frozen=True):
    """The names and versions of the running web servers and of all balancers, and the known front ends."""

    servers: Sequence[tuple[str, str]]
    balancers: Sequence[tuple[str, str]]
    front_ends: Sequence[FrontEndStatus]

    @classmethod
    def of(cls, status: ClusterStatus) -> Self:
        return cls(
            [(it.name, it.dws_version) for it in status.servers if it.state != DEAD and it.incarnation],
            [(it.name, it.dws_version) for it in status.balancers] or [("the balancer", status.dws_version)],
            status.front_ends,
        )

    def lacking(self, feature: Feature) -> list[str]:
        """Return the names of the nodes that are too old. An absent balancer counts, as it may lead later."""
        front_ends = ((it.name, it.dws_version) for it in self.front_ends if not it.is_down)
        nodes = self.balancers if feature.is_for_balancers else (*self.servers, *self.balancers, *front_ends)
        return list(
            dict.fromkeys(name for name, version in nodes if not is_at_least(version, feature.release))
        )

    def refusal(self, features: Iterable[Feature]) -> Refused | None:
        """Return the error for the newest of these features that a node lacks, or None."""
        for feature in sorted(features, key=lambda it: it.release, reverse=True):
            if old_nodes := self.lacking(feature):
                return feature.refusal(old_nodes)
        return None


def require_features(status: ClusterStatus, *features: Feature) -> None:
    """Raise Refused if a node of the cluster lacks one of these features."""
    if refusal := NodeVersions.of(status).refusal(features):
        raise refusal


def upgrade_refusal(requirement: str, old_nodes: Sequence[str], role: str = "node") -> Refused:
    """Return an error that names the nodes to upgrade. `requirement` has the form "X needs dws 0.6.0"."""
    text = f"{requirement} or later on every {role}; first upgrade {', '.join(old_nodes[:_NODES_SHOWN])}"
    return Refused(text, reason=ErrorReason.OLD_NODE)
