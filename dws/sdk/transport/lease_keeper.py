"""Renews an HTTP process's read lease at the balancer, which tells the process about every page change.

The lease is held only while the process has visitors. Invalidations are confirmed at once, as writers wait.
The load estimates that arrive with a renewal are passed on to the process's directory of web servers.
"""

import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from dws.client.lease import HOLD_TIMEOUT_S, Lease
from dws.client.lookup import Lookup
from dws.errors import Unreachable
from dws.protocol.messages import Held
from dws.sdk.transport.leader_rpc import LeaderCalls

# This clock keeps running while the host is suspended, as the balancer's time does.
if sys.platform == "win32":
    lease_clock: Final = time.monotonic
else:
    lease_clock: Final = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class LeaseKeeper:
    """The I/O layer of a `Lease`. Use it only on the event loop's thread."""

    def __init__(self, calls: LeaderCalls, balancer: str, *, only_config: bool = False) -> None:
        self._calls = calls
        self._balancer = balancer
        self.state = Lease(os.urandom(16), only_config)
        self.changed_after = self.state.changed_after
        self.heard_at = 0.0
        """The Unix time of the last renewal."""
        # A process that allows stale reads takes no lease on pages, so writers never wait for it.
        self._is_wanted = only_config or calls.directory.locations is None

    def covers(self, lookups: Sequence[Lookup]) -> bool:
        """Return True if these earlier lookups are still current. Request the lease if it has lapsed."""
        if self.state.covers(lookups, lease_clock()):
            return True
        self.poll()
        return False

    def request(self) -> None:
        """Take or keep the lease, so that the lookups that follow can be reused."""
        self.covers(())

    def release(self) -> None:
        """Give up the lease, and never request it again."""
        self._is_wanted = False
        if (hold := self.state.release()) is not None:
            # If this cannot be sent, the balancer waits until the lease expires.
            with suppress(Unreachable):
                self._calls.call(self._balancer, hold, HOLD_TIMEOUT_S, lambda _: None)

    def poll(self) -> None:
        """Send a request for the lease if one is due."""
        if self._is_wanted and (hold := self.state.poll(lease_clock())) is not None:
            try:
                self._calls.call(self._balancer, hold, HOLD_TIMEOUT_S, self._answered)
            except Unreachable as error:
                self.state.answered(error, lease_clock())

    def _answered(self, answer: object) -> None:
        self.state.answered(answer, lease_clock())
        self.poll()
        if isinstance(answer, Held):
            self.heard_at = time.time()
            if answer.loads is not None:
                self._calls.directory.weights.learn(answer.loads, time.monotonic())
