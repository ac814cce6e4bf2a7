"""What a balancer that does not lead passes on for clients: their requests to the one that does, and its
answers back.

What lives here: the bounds of what is on the way, and what a client gets in the end. What must not: which
client needs that (dws/client/balancers.py), and what a request means: the balancer that leads judges and
answers it, and passes nothing on itself, so nothing goes in a circle.

Each client gets one answer: that of the leader, or an Error with an empty `leader` if none came in time.
"""

from typing import Any, Final

from msgspec import Struct

from dws import messages
from dws.errors import TryAgain
from dws.messages import Error, Relay, RelayReply, encode

#: Requests on the way at once, with what each takes beside its bytes.
RELAYED_BYTES: Final = 16 << 20
_HEAD_BYTES: Final = 500
#: How long an answer is awaited at most, whatever the client says. No request of this release waits as long.
RELAYED_S: Final = 10.0


class Passed(Struct, frozen=True):
    """A request that is on its way to the balancer that leads. leader: its clients' endpoint."""

    leader: str
    size_bytes: int
    within_s: float


class Relays:
    def __init__(self) -> None:
        self._on_the_way_bytes = 0

    def begin(self, relay: Relay, leader: str) -> Passed | Error:
        """Either it is to be passed on, and `end` to be called in the time that is told; or its client gets
        the error."""
        size_bytes = len(relay.request) + _HEAD_BYTES
        if self._on_the_way_bytes + size_bytes > RELAYED_BYTES:
            text = f"this balancer passes on too much already: over {RELAYED_BYTES >> 20} MiB"
            return Error(TryAgain.code, text, 0.1)
        self._on_the_way_bytes += size_bytes
        return Passed(leader, size_bytes, min(relay.within_s, RELAYED_S))

    def end(self, passed: Passed, body: Any) -> bytes:
        """What the client gets. body: the leader's reply; None: there came none."""
        self._on_the_way_bytes -= passed.size_bytes
        try:
            answer = None if body is None else messages.decode_server_reply(body)
        except messages.MalformedMessage:
            answer = None
        if type(answer) is RelayReply:
            return answer.reply
        # Or it is of the release before, and takes no such requests.
        text = f"{passed.leader}, which leads, gives this balancer no answer either"
        return encode(Error(TryAgain.code, text, 0.1, leader=""))
