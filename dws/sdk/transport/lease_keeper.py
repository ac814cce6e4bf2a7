"""Keeps a gateway's or web server's cache of page locations current, by renewing a lease at the balancer.

The lease is held only while the process has visitors. Invalidations are confirmed at once, as writers wait.
"""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from dws.client.lease import HOLD_TIMEOUT_S, Lease
from dws.client.locations import PageLocation
from dws.errors import Unreachable
from dws.messages import Held, Located
from dws.sdk.transport.leader_rpc import LeaderCalls

#: A clock that keeps running while the host is suspended, as the balancer's time does.
lease_clock: Final = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class LeaseKeeper:
    """Renews the lease under which the balancer reports page changes. Use it only in the loop's thread.

    `changed` is called with the names of invalidated pages, or with None if any page may have changed. A
    result of `find` stays valid until that call, or until the lease expires (`until`).
    """

    def __init__(
        self, calls: LeaderCalls, balancer: str, changed: Callable[[list[str] | None], None]
    ) -> None:
        self._calls = calls
        self._balancer = balancer
        self._changed = changed
        self._lease = calls.directory.lease = Lease(os.urandom(16))
        # A process that allows stale reads takes no lease, so writers never wait for it.
        self._is_wanted = calls.directory.locations is None

    @property
    def until(self) -> float:
        return self._lease.until

    def find(self, names: Sequence[str]) -> list[PageLocation | None] | None:
        """Return the current location of each page (None if missing), or None if a lookup is needed."""
        pages = self._lease.find(names, lease_clock())
        if pages is None:
            self._poll()
        return pages

    def learn(self, names: Sequence[str], located: Located) -> None:
        self._lease.learn(names, located, lease_clock())

    def forget(self, name: str) -> None:
        """Invalidate a page because its cached location turned out to be wrong."""
        self._lease.forget((name,))
        self._changed([name])

    def release(self) -> None:
        """Give up the lease on cached page locations, and never request it again."""
        self._is_wanted = False
        self._changed(None)
        if (hold := self._lease.release()) is not None:
            # If this cannot be sent, the balancer waits until the lease expires.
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
