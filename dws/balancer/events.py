"""What can happen to a balancer (and to the rebuild that runs before it).

What lives here: events as plain values. What must not: handling them.
"""

from typing import Any

from msgspec import Struct

from dws.messages import Beat
from dws.stores.interface import Decision


class ClientAsked(Struct):
    token: int
    message: Any


class ServerAsked(Struct):
    token: int
    message: Any


class Beaten(Struct):
    peer: bytes
    incarnation: int
    sequence: int
    beat: Beat


class Answered(Struct):
    """An Ask's answer came; `tag` is the Ask's."""

    tag: Any
    message: Any


class Unanswered(Struct):
    tag: Any


class Persisted(Struct):
    number: int


class LinkUp(Struct):
    server: int


class LinkDown(Struct):
    server: int


class Tick(Struct):
    """wall: seconds since 1970; 0: not told, and no page expires."""

    wall: float = 0.0


class Decided(Struct):
    """Another balancer's decisions are in the own catalog."""

    decisions: list[Decision]


Event = ClientAsked | ServerAsked | Beaten | Answered | Unanswered | Persisted | LinkUp | LinkDown | Tick
