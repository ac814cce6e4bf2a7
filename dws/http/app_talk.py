"""An HTTP process's talk with one process of an app.

What lives here: that all which comes up in a round of the loop goes out as one message, and that one is
always there to be answered while something is awaited. What must not: what is said (apps.py).

Each message has one answer, with all that the other side has to tell at that moment. So the more there is to
do, the fewer messages a request takes.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from dws import messages
from dws.errors import Unreachable
from dws.limits import MIB
from dws.messages import AppTalk, AppTold
from dws.nodes.loop_calls import LoopCalls

#: Of a body, on the way to an app that has not taken it yet.
UNTAKEN_BYTES: Final = MIB
#: An answer comes within a fraction of this, unless a process hangs or a message was lost.
_ANSWER_S: Final = 3.0
#: With so much a message goes out at once: so many requests stay below the bound of a frame, headers and all.
_FULL_BYTES: Final = 2 * MIB
_FULL_ITEMS: Final = 64


class AppTalker:
    """told: called with each answer. silent: called when one did not come: what was said may be lost."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        calls: LoopCalls,
        endpoint: str,
        told: Callable[[AppTold], None],
        silent: Callable[[str], None],
    ) -> None:
        self.endpoint = endpoint
        self.awaited = 0
        """Requests and WebSockets that the process has."""
        self._loop = loop
        self._calls = calls
        self._told = told
        self._silent = silent
        self._items: list[Any] = []
        self._bytes = 0
        self._is_scheduled = False
        self._is_wanted = False
        self._on_the_way = 0
        self._is_closed = False

    def say(self, item: Any) -> None:
        """Send it with all else that comes up in this round of the loop."""
        self._items.append(item)
        if len(self._items) < _FULL_ITEMS:
            self._schedule()
        else:
            self._send()

    def say_much(self, item: Any) -> None:
        """One with bytes."""
        self._bytes += len(item.data)
        self.say(item)
        if self._bytes >= _FULL_BYTES:
            self._send()

    def listen(self) -> None:
        """Have it answer, if with nothing."""
        if not self._on_the_way:
            self._is_wanted = True
            self._schedule()

    def close(self) -> None:
        """Answers that come are passed over."""
        self._is_closed = True
        self._calls.drop(self.endpoint)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_scheduled = False
        if self._items or ((self.awaited or self._is_wanted) and not self._on_the_way):
            self._send()

    def _send(self) -> None:
        if self._is_closed:
            return
        items, self._items, self._bytes = self._items, [], 0
        self._is_wanted = False
        try:
            self._calls.send(self.endpoint, AppTalk(items), _ANSWER_S, self._replied)
            self._on_the_way += 1
        except Unreachable as error:
            self._loop.call_soon(self._silent, str(error))

    def _replied(self, body: "memoryview | None", _: Any) -> None:
        self._on_the_way -= 1
        if self._is_closed:
            return
        if body is None:
            self._silent("it left a message unanswered")
            return
        try:
            told = messages.decode_app_reply(body)
        except messages.MalformedMessage as error:
            self._silent(f"it gave no answer that can be read: {error}")
            return
        if not isinstance(told, AppTold):
            self._silent(told.text)
            return
        self._told(told)
        if self.awaited:
            self._schedule()
