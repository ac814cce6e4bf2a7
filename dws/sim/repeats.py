"""To ask again for what is on its way wastes a slow line.

What lives here: the judge of that. What must not: all other invariants (oracle.py).

A holder that has brought something all the time since it was asked gives no reason to ask it again: the
answer is behind that. One that was silent for a while may be asked, and two operations of one client may
read the same page; so may a copy that the balancer had begin anew, by naming another source in between.
Judged where lines are slow.
"""

from typing import Final

import msgspec

from dws.messages import Fetch, Read, decode_page_request
from dws.sim.rules import require
from dws.sim.world import World
from patterns.sim.network import Way

_ASKED_MAX: Final = 10_000


class Repeats:
    def __init__(self, world: World) -> None:
        self._world = world
        self._asked: dict[tuple[str, object, str, bytes], tuple[int, float]] = {}
        """(Node, operation, endpoint, what is asked) → the last request, and when."""
        self._answers: dict[int, tuple[Way, int]] = {}
        """Request → by which way its answer comes, and the how manieth of it that is."""

    def request(self, node: str, endpoint: str, request_id: int, body: bytes, asker: object) -> None:
        """Raises BrokenInvariant."""
        if not isinstance(_decoded(body), Read | Fetch):
            return
        key = node, asker, endpoint, body
        before, asked_at = self._asked.get(key, (0, 0.0))
        if before in self._answers:
            way, number = self._answers[before]
            is_late = way.delivered < number and way.is_steady(asked_at)
            later_s = self._world.now - asked_at
            text = f"{node} asks {endpoint} again, {later_s:.3f} s later, for what is on its way"
            require(not is_late, "asked-again", text)
        self._asked[key] = request_id, self._world.now
        if len(self._asked) > _ASKED_MAX:
            oldest, _ = self._asked.pop(next(iter(self._asked)))
            self._answers.pop(oldest, None)

    def reply(self, endpoint: str, peer: int, request_id: int) -> None:
        """Is about to be sent."""
        way = self._world.network.bound[endpoint].way_to(peer)
        if way is not None and not way.is_full:
            self._answers[request_id] = way, way.delivered + way.unread + 1


def _decoded(body: bytes) -> object:
    try:
        return decode_page_request(body)
    except msgspec.MsgspecError:
        return None  # it is for a balancer
