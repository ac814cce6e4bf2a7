"""Delays the readiness of a new host that uses --hosts until its cluster is highly available.

Users test a failover as soon as all containers are healthy. Until etcd and the standby balancers are set up,
the loss of the first host would stop the cluster.
"""

import logging
import time
from typing import Final

from dws.host.overview.observe import observe
from dws.host.overview.survival import survival
from dws.host.roster import Roster
from dws.host.roster_store import RosterStore

_log = logging.getLogger("dws.host")

_POLL_S: Final = 1.0
#: Some clusters never become highly available, such as one that keeps a single copy.
_WAIT_MAX_S: Final = 120.0


class Formation:
    """Watches a cluster that is forming. Call `step` until `is_done`."""

    def __init__(self, saved: Roster, *, is_awaited: bool) -> None:
        self._saved = saved
        self._deadline = time.monotonic() + _WAIT_MAX_S
        self.is_done = not is_awaited

    def step(self, store: RosterStore) -> float | None:
        """Check the cluster once. Return the pause before the next check, or None if the wait is over."""
        if self.is_done:
            return None
        verdict = survival(observe(store, self._saved))
        if not verdict.survives_any_host:
            if time.monotonic() < self._deadline:
                return _POLL_S
            _log.warning("the cluster is not highly available after %g s. %s", _WAIT_MAX_S, verdict.sentence)
        self.is_done = True
        return None
