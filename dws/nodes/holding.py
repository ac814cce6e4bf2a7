"""A serving process's lease: held while it has visitors, and given back at its end.

What lives here: the clock and the messages of dws/client/lease.py, which decides everything. Each change is
confirmed in the same turn of the loop in which it is heard, since a writer waits for that.
"""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from dws.client.lease import HOLD_TIMEOUT_S, Lease
from dws.client.locations import Found
from dws.errors import Unreachable
from dws.messages import Held, Located
from dws.nodes.leader_calls import LeaderCalls

#: Goes on while the machine sleeps, as the balancer's time does.
lease_clock: Final = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Holding:
    """balancer: its clients' endpoint. changed: told which pages change; None: any may. What `find` gave
    stays visible until then, or `until`. Belongs to the loop's thread."""

    def __init__(
        self, calls: LeaderCalls, balancer: str, changed: Callable[[list[str] | None], None]
    ) -> None:
        self._calls = calls
        self._balancer = balancer
        self._changed = changed
        self._lease = calls.directory.lease = Lease(os.urandom(16))
        # Where pages may be old, no writer is to wait for this process.
        self._is_wanted = calls.directory.locations is None

    @property
    def until(self) -> float:
        return self._lease.until

    def find(self, names: Sequence[str]) -> list[Found | None] | None:
        """What a lookup would say of these pages now; None: it takes one."""
        pages = self._lease.find(names, lease_clock())
        if pages is None:
            self._poll()
        return pages

    def learn(self, names: Sequence[str], located: Located) -> None:
        self._lease.learn(names, located, lease_clock())

    def forget(self, name: str) -> None:
        """It was not to be had where it is remembered."""
        self._lease.forget((name,))
        self._changed([name])

    def release(self) -> None:
        """For good."""
        self._is_wanted = False
        self._changed(None)
        if (hold := self._lease.release()) is not None:
            # Then the balancer waits until the lease is over.
            with suppress(Unreachable):
                self._calls.call(self._balancer, hold, HOLD_TIMEOUT_S, lambda _: None)

    def _poll(self) -> None:
        if self._is_wanted and (hold := self._lease.poll(lease_clock())) is not None:
            try:
                self._calls.call(self._balancer, hold, HOLD_TIMEOUT_S, self._answered)
            except Unreachable as error:
                self._lease.answered(error, lease_clock())

    def _answered(self, answer: object) -> None:
        self._lease.answered(answer, lease_clock())
        if isinstance(answer, Held):
            self._changed(answer.names)
        self._poll()
