"""The messages on an agent's port, which are JSON in the frames of `patterns.request_reply`.

Anyone who knows the cluster's public key may send `Redeem`. All other requests need the node key.
The discovery port answers `GetRoster` and `Redeem`, but only with the key from the cluster secret.
"""

from typing import Final

from msgspec import Struct

from dws.host.report import HostReport
from dws.host.roster import Roster
from dws.logs.query import Query
from dws.logs.reading import Excerpt, Position

REQUEST_MAX_BYTES: Final = 64 * 1024
REPLY_MAX_BYTES: Final = 4 * 1024 * 1024


class _Message(Struct, frozen=True):
    def __repr__(self) -> str:
        # Several messages contain secrets, which must not reach a log.
        return f"<{type(self).__name__}>"


class Redeem(_Message, frozen=True, kw_only=True, tag="redeem"):
    """A request to join. With `may_rename`, the cluster chooses another name if `name` is taken."""

    invitation_secret: bytes
    join_secret: bytes
    name: str
    may_rename: bool
    address: str
    port: int


class Welcome(_Message, frozen=True, tag="welcome"):
    """The reply to `Redeem`."""

    key_file: str
    roster: Roster


class GetReport(_Message, frozen=True, tag="get-report"):
    """A request for the state of the host."""


class ReplaceKeys(_Message, frozen=True, tag="replace-keys"):
    """A request to replace the key file. Only the host with this id obeys it."""

    host_id: str
    key_file: str


class Report(_Message, frozen=True, tag="report"):
    """The reply to `GetReport` and to `ReplaceKeys`."""

    report: HostReport


class GetRoster(_Message, frozen=True, tag="get-roster"):
    """A request for the roster on the host's disk, which is available without a balancer."""


class SavedRoster(_Message, frozen=True, tag="roster"):
    """The reply to `GetRoster`."""

    roster: Roster | None


class Location(Struct, frozen=True, array_like=True):
    """Where a host is after it has moved `moves` times."""

    host_id: str
    address: str
    port: int
    moves: int


class Locations(_Message, frozen=True, tag="locations"):
    """The addresses that the sender knows. The reply has the addresses that the receiver knows."""

    roster_id: str
    sender_id: str = ""
    hosts: tuple[Location, ...] = ()


class GetLog(_Message, frozen=True, tag="get-log"):
    """A request for the host's recent log entries, or for those that came `after` an earlier read."""

    query: Query
    after: Position | None = None


class LogIs(_Message, frozen=True, tag="log"):
    """The reply to `GetLog`."""

    excerpt: Excerpt


class Failure(_Message, frozen=True, tag="failure"):
    """The reply to a request that failed. `code` is that of an exception in `dws.errors`."""

    code: str
    text: str


Request = Redeem | GetReport | ReplaceKeys | GetRoster | Locations | GetLog
Reply = Welcome | Report | SavedRoster | Locations | LogIs | Failure
