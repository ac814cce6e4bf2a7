"""A sample of the routing decisions that a gateway makes itself, for the dashboard.

Under a lease the balancer sees few of a gateway's requests, so its own sample would not show the traffic.
"""

from collections import deque
from typing import Final

from msgspec.structs import replace

from dws.client.operation import Directory
from dws.protocol.limits import CHOICES_MAX
from dws.protocol.messages import ClusterStatus, RecentChoice

FROM_CACHE: Final = "served from this gateway's cache"
BY_LOAD: Final = "redirected by the balancer's load estimates"
ROTATED: Final = "redirected: this gateway rotates among the nearest copies"
BY_BALANCER: Final = "redirected to the balancer's choice"

_SAMPLE_S: Final = 0.25


class ChoiceSampler:
    def __init__(self, directory: Directory) -> None:
        self.due = 0.0
        """The earliest time at which another decision is sampled."""
        self._directory = directory
        self._samples: deque[tuple[float, RecentChoice]] = deque(maxlen=CHOICES_MAX)

    def note(self, name: str, version: int, holders: list[int], reason: str, now: float) -> None:
        """Record that a request for a page counted for the first of these web servers."""
        self.due = now + _SAMPLE_S
        candidates = [(self._directory.name(holder), 0.0) for holder in holders]
        self._samples.append((now, RecentChoice(0.0, name, version, candidates[0][0], candidates, reason)))

    def recent(self, status: ClusterStatus, now: float) -> list[RecentChoice]:
        """Return the sampled decisions, with the servers' current loads from `status`."""
        live = [server for server in status.servers if server.download_load_s >= 0]
        loads = {server.name: server.download_load_s + server.http_lag_s for server in live}
        return [
            replace(it, age_s=now - at, candidates=[(web, loads.get(web, -1.0)) for web, _ in it.candidates])
            for at, it in self._samples
        ]
