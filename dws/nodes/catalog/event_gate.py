"""Delays the messages that would hold up a balancer's heartbeats and lease, or overfill its overlay.

To the state machine, such a delay looks like one in the network.
"""

import time
from collections.abc import Iterator
from concurrent.futures import Future
from math import inf
from typing import Final, NamedTuple

from dws.balancer.core.events import Answered, ClientAsked, ServerAsked
from dws.balancer.event_footprints import footprint_of
from dws.catalog.catalog import Catalog
from dws.catalog.footprint import Footprint, Use
from dws.catalog.tables import OVERLAY_BYTES
from dws.errors import TryAgain
from dws.nodes.catalog.read_ahead import SAMPLE_STRIDE, ReadAhead, is_finished
from dws.protocol.effects import Answer
from dws.protocol.messages import Error, Locate

Message = ClientAsked | ServerAsked | Answered

#: A message with up to this many pages is small. Each delayed message also counts this many in addition.
_SMALL_PAGES: Final = SAMPLE_STRIDE // 2
#: A round that has taken this long begins no further large message.
_ROUND_S: Final = 0.1
#: Requests are refused while the delayed messages name this many pages. The balancer's own requests already
#: limit the number of replies.
_DELAYED_PAGES_MAX: Final = 50_000
_POLL_S: Final = 0.002


class _Delayed(NamedTuple):
    event: Message
    footprint: Footprint
    reads: list[Future[None]]


class EventGate:
    def __init__(self, catalog: Catalog, read_ahead: ReadAhead) -> None:
        self.is_open = False
        """If True, nothing is delayed."""
        self._catalog = catalog
        self._read_ahead = read_ahead
        self._budget = read_ahead.budget
        self._delayed: list[_Delayed] = []
        self._delayed_pages = 0

    def may_delay(self, request: Locate) -> bool:
        """Return False if a lookup can be answered at once, without becoming an event."""
        return not self.is_open and (len(request.names) > _SMALL_PAGES or self._budget.is_spent())

    def admit(self, event: Message) -> Message | Answer | None:
        """Return the event if it can be handled now, a refusal, or None if `released` will yield it later."""
        if self.is_open or (footprint := footprint_of(event.message, self._catalog)) is None:
            return event
        if not (is_cold := self._read_ahead.is_cold(footprint)) and not self._must_wait(footprint):
            return event
        if self._delayed_pages >= _DELAYED_PAGES_MAX and not isinstance(event, Answered):
            text = f"the balancer is busy: requests for {self._delayed_pages:,} files are waiting"
            return Answer(event.token, Error(TryAgain.code, text, _ROUND_S))
        self._delayed_pages += _SMALL_PAGES + len(footprint.pages)
        self._delayed.append(_Delayed(event, footprint, self._read_ahead.read(footprint) if is_cold else []))
        return None

    def released(self) -> Iterator[Message]:
        """Yield the events that are ready. Handle each one before taking the next."""
        waiting, self._delayed = self._delayed, []
        for each in waiting:
            if (
                not all(map(is_finished, each.reads))
                or self._must_wait(each.footprint)
                or self._budget.is_spent()
            ):
                self._delayed.append(each)
            else:
                self._delayed_pages -= _SMALL_PAGES + len(each.footprint.pages)
                yield each.event

    def drop_replies(self) -> None:
        """Forget the replies to a state machine that has been replaced."""
        self._delayed = [each for each in self._delayed if not isinstance(each.event, Answered)]
        self._delayed_pages = sum(_SMALL_PAGES + len(each.footprint.pages) for each in self._delayed)

    def wake_at(self) -> float:
        return time.monotonic() + _POLL_S if self._delayed else inf

    def _must_wait(self, footprint: Footprint) -> bool:
        # A decision waits for a slow checkpoint by itself, but a web server's report does not.
        if footprint.use is Use.LOCATION and self._catalog.tables.size_bytes > OVERLAY_BYTES:
            return True
        return len(footprint.pages) > _SMALL_PAGES and self._budget.elapsed_s() > _ROUND_S
