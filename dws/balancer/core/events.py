"""The input events of the balancer's state machines."""

from typing import Any

from msgspec import Struct

from dws.protocol.messages import Beat
from dws.stores.interface import Decision


class ClientAsked(Struct):
    """A client's request. Nodes count as admins, and so does every client of a cluster without keys."""

    token: int
    message: Any
    is_from_admin: bool = True


class ServerAsked(Struct):
    token: int
    message: Any


class Beaten(Struct):
    peer: bytes
    incarnation: int
    sequence: int
    beat: Beat


class Answered(Struct):
    """A web server replied to a request from the balancer. `tag` identifies that request."""

    tag: Any
    message: Any


class Unanswered(Struct):
    tag: Any


class Persisted(Struct):
    number: int


class CatalogChecked(Struct):
    """The catalog has passed the check that the last `CheckCatalog` asked for."""


class LinkUp(Struct):
    server: int


class LinkDown(Struct):
    server: int


class Tick(Struct):
    """A timer event. `wall` is the Unix time, or 0 if it is unknown, in which case no page expires."""

    wall: float = 0.0
    may_be_deposed: bool = False  # the leader lease has expired, so clients are refused


class CopiesChanged(Struct):
    """The cluster's default number of copies has changed. Uploads in progress keep their number."""

    copies: int


class DecisionsApplied(Struct):
    """Catalog changes made by the leader balancer have been written to this standby's catalog."""

    decisions: list[Decision]


Event = (
    ClientAsked | ServerAsked | Beaten | Answered | Unanswered | Persisted | LinkUp | LinkDown | Tick
    | CopiesChanged | CatalogChecked
)  # fmt: skip
