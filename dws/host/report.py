"""What a host's agent reports about its host."""

from msgspec import Struct


class NodeReport(Struct, frozen=True):
    """A node that the host should run. `problem` says why it is not running, and is "" if it is."""

    role: str
    name: str
    problem: str = ""
    path: str = ""


class HostReport(Struct, frozen=True, kw_only=True):
    """The state of one host.

    Attributes:
        generation: The generation of the roster that the agent has applied.
        lost_seat: The id of the host's seat in etcd, if the member has voted and its data is gone.
        waiting_for: What keeps the coordinator on this host from finishing a change, if anything.
        keys_fingerprint: Equal on hosts whose key files have the same content.
        is_up: True if the host has finished its start and its join, and its nodes are running.
    """

    host_id: str
    version: str
    generation: int
    nodes: tuple[NodeReport, ...] = ()
    lost_seat: str = ""
    waiting_for: str = ""
    keys_fingerprint: str = ""
    is_up: bool = False
