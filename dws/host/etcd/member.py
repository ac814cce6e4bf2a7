"""An etcd member, as the coordinator needs to know it."""

from msgspec import Struct

from dws.host.roster import Host


class Member(Struct, frozen=True):
    """A member of an etcd cluster. `name` is empty until the member has started for the first time."""

    id: int
    name: str
    peer_url: str
    is_learner: bool
    is_healthy: bool
    is_leader: bool
    version: str = ""


def peer_url(host: Host) -> str:
    return host.etcd_peer.url("https")
