"""The format of the file through which a host's agent changes the settings of its running balancer."""

from msgspec import Struct


class Directives(Struct, frozen=True):
    """The values of --copies and --peers, as JSON. The writer must replace the file atomically.

    Attributes:
        last_known_hosts: The names of the hosts that serve from their own catalog while no balancer answers.
        has_catalog_copies: True if some host runs no balancer, and so follows the leader's catalog.
        successor: The endpoint of the balancer that takes over from this single one, if there is one.
        is_last: True if this balancer is about to leave etcd, so that no other may lead any more.
    """

    copies: int
    peers: str = ""
    last_known_hosts: tuple[str, ...] = ()
    has_catalog_copies: bool = False
    successor: str = ""
    is_last: bool = False
