"""What is at an endpoint, if it is not the server that a client wants.

What lives here: the question that opens each connection, and what follows from a peer's bytes. What must
not: sockets and times.

A peer is judged by what it says, never by its silence: the right server may be slow, or paused.
"""

from enum import StrEnum
from typing import Final


class WrongServer(ConnectionError):
    """Another kind of server is at the endpoint, or its key is not the client's. Nothing was asked of it."""


class Kind(StrEnum):
    SERVICE = "Service"
    FILES = "FileServer"
    QUEUE = "JobQueue"
    PUBLISHER = "Publisher"
    LOCKS = "LockServer"
    PRESENCE = "PresenceServer"


#: Servers that are older than this question answer it, too, and change nothing. To a publisher it asks for
#: the topics of part 0 after the highest character.
QUESTION: Final = "?\0\U0010ffff".encode()
#: Their answers differ in length, or else in their one byte.
_EARLIER: Final[dict[bytes | int, tuple[Kind, ...]]] = {
    7: (Kind.SERVICE, Kind.FILES),
    b"y": (Kind.QUEUE,),
    b"\1": (Kind.PUBLISHER, Kind.PRESENCE),
    b"": (Kind.LOCKS,),
}
#: Handshakes in a row that a living peer broke off, until that is taken for a refusal. One may be a restart.
HANG_UPS_MAX: Final = 3
_QUOTED_BYTES: Final = 40


def introduction(kind: Kind) -> bytes:
    """A server's answer to QUESTION."""
    return f"patterns.easy.{kind}".encode()


def judge_answer(answer: bytes, wanted: Kind) -> str | None:
    """What answers QUESTION so; None if it is what is wanted."""
    named = tuple(kind for kind in Kind if answer == introduction(kind))
    kinds = named or _EARLIER.get(answer) or _EARLIER.get(len(answer), ())
    # A FileServer is a Service, and can be given further methods.
    if wanted in kinds or (wanted is Kind.SERVICE and Kind.FILES in kinds):
        return None
    if kinds:
        return " or ".join(f"a {kind}" for kind in kinds)
    if b"bad-request" in answer:
        return "a node of a dws cluster"
    return f"a ZeroMQ server that answers {answer[:_QUOTED_BYTES]!r}"


def judge_greeting(said: bytes, mechanism: str, hang_ups: int, *, has_key: bool) -> str | None:
    """What begins a connection so, and does not finish a handshake; None if it may be what is wanted.

    mechanism: the one that it named, if any. has_key: the client has.
    """
    if said.startswith(b"HTTP/"):
        return "an HTTP server"
    if said.startswith(b"\x15\x03"):
        return "a TLS server"
    if said and not said.startswith(b"\xff"):
        return f"a server that says {said[:_QUOTED_BYTES]!r}"
    if not mechanism:
        return None
    if mechanism not in ("NULL", "CURVE"):
        return f"a ZeroMQ server that wants the mechanism {mechanism!r}"
    if mechanism == "CURVE" and not has_key:
        return "a server that wants a key, and none was given"
    if mechanism == "NULL" and has_key:
        return "a server without a key, and one was given"
    if hang_ups < HANG_UPS_MAX:
        return None
    return "a server with another key" if has_key else "a ZeroMQ socket that takes no requests"
