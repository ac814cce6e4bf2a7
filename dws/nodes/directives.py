"""The format of the file through which a host's agent changes the settings of its running balancer."""

from msgspec import Struct


class Directives(Struct, frozen=True):
    """The values of --copies and --peers, as JSON. The writer must replace the file atomically."""

    copies: int
    peers: str = ""
