"""Decides whether the rules need a pause between the two status samples.

The pause shows whether a fault lasts and whether an error counter still rises. It adds nothing if the first
sample has no trace of a fault.
"""

from collections.abc import Mapping
from typing import Final

from dws.doctor.rules.cluster import examine
from dws.doctor.rules.findings import Observations, ServerProbe
from dws.primitives.key_refusals import refusals_in
from dws.protocol.messages import ALIVE, ClusterStatus

#: Notices that time does not turn into other findings. Any other finding, also a new one, gets the pause.
_LASTING: Final = frozenset({"no-keys", "single-copy", "no-place", "etcd-no-spare", "starved"})
#: Every node sends a heartbeat or repeats a refused request at least once within this time.
_HEARD_WITHIN_S: Final = 1.5


def is_steady(status: ClusterStatus, probes: dict[int, ServerProbe]) -> bool:
    """Return True if there is neither a finding that may change, nor an early sign of one."""
    counters: list[Mapping[str, float]] = [status.counters, *(it.counters for it in probes.values())]
    nodes = (status.servers, status.front_ends, status.apps)
    beats = [(it.state, it.last_beat_age_s) for each in nodes for it in each]
    return not (
        status.uptime_s < _HEARD_WITHIN_S
        or any(state != ALIVE or age_s > _HEARD_WITHIN_S for state, age_s in beats)
        or any(it.failed for it in status.apps)
        or any(any(refusals_in(it)) for it in counters)
        or any(it.code not in _LASTING for it in examine(Observations(status, status, probes)))
    )
