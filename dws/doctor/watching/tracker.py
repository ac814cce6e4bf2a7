"""Decides which of doctor's findings are alerts, and when they begin and end. It performs no I/O.

A finding is *pending* until it has appeared in every check for a minute. It is then an alert, until it has
been absent for a minute. Restarts and brief relapses therefore send nothing.
"""

from collections import Counter
from collections.abc import Iterable, Sequence, Set
from typing import Final

from msgspec import Struct

from dws.doctor.alerts.messages import Alert, AlertKey
from dws.doctor.rules.findings import Finding, is_unchecked

LASTING_S: Final = 60.0
#: The code of the finding that stands for a run of doctor without any result.
CHECK_FAILED: Final = "doctor-failed"
#: Further findings with the same code share one alert.
PER_CODE_MAX: Final = 10

_OTHERS: Final = "others"
_TEXT_MAX_CHARS: Final = 1_000
#: How long an alert must be absent while some checks are skipped, one of which may have raised it.
_UNCHECKED_S: Final = 600.0
#: The notices that announce an outage, each with the problem that replaces it if nobody acts.
_WARNINGS: Final = {
    "disk-low": "disk-full",
    "disk-filling": "disk-full",
    "inodes-low": "disk-full",
    "certificate-ends": "certificate",
    "host-certificate-expiring": "host-certificate-expired",
}
#: The problems that mean that a host or a node is not running, or is only just back.
_OUTAGES: Final = frozenset({"host-down", "dead", "suspect", "not-synced", "balancer-away"})
#: What an outage implies. A rolling restart would otherwise keep these alive from one host to the next.
_CONSEQUENCES: Final = frozenset(
    {"too-few-copies", "etcd-member-down", "etcd-no-spare", "no-standby", "not-highly-available"}
)


class _Sighting(Struct):
    alert: Alert
    first_at: float
    is_pending: bool = True
    absent_since: float | None = None


class Tracker:
    """Turns a series of checks into alerts. `inherited` are the alerts that an earlier sender announced."""

    def __init__(self, inherited: Iterable[Alert] = (), lasting_s: float = LASTING_S) -> None:
        self._lasting_s = lasting_s
        self._sightings = {it.key: _Sighting(it, 0.0, is_pending=False) for it in inherited}

    @property
    def alerts(self) -> list[Alert]:
        """The current alerts, with outages first and warnings last."""
        alerts = (it.alert for it in self._sightings.values() if not it.is_pending)
        return sorted(alerts, key=lambda it: (it.code not in _OUTAGES, it.code in _WARNINGS))

    def observe(self, findings: Sequence[Finding], offline: Set[str], now: float, unix_now: float) -> None:
        """Take the result of one check. `offline` names the web servers that are not running."""
        found = [it for it in findings if it.level == "problem" or it.code in _WARNINGS]
        down = {it.where for it in found if it.code in _OUTAGES}
        present = self._note([it for it in found if not (down and it.code in _CONSEQUENCES)], now, unix_now)
        has_failed = any(it.code == CHECK_FAILED for it in found)
        is_partial = any(map(is_unchecked, findings))
        for key, sighting in list(self._sightings.items()):
            code, where = key
            is_masked = bool(down) and (code in _CONSEQUENCES or where in down or where in offline)
            if key not in present and sighting.is_pending:
                del self._sightings[key]
            elif key in present or has_failed or is_masked or (_WARNINGS.get(code), where) in present:
                sighting.absent_since = None
            elif sighting.absent_since is None:
                sighting.absent_since = now
            elif now - sighting.absent_since >= (_UNCHECKED_S if is_partial else LASTING_S):
                del self._sightings[key]
        self._promote(now)

    def _note(self, findings: Iterable[Finding], now: float, unix_now: float) -> set[AlertKey]:
        """Record the findings with their latest texts, and return their keys."""
        counts = Counter(code for code, _ in self._sightings)
        present: set[AlertKey] = set()
        for it in findings:
            key, text, remedy = (it.code, it.where), it.text[:_TEXT_MAX_CHARS], it.next[:_TEXT_MAX_CHARS]
            if key not in self._sightings and counts[it.code] >= PER_CODE_MAX:
                key, text, remedy = (it.code, _OTHERS), "have the same problem", "list them with `dws doctor`"
            if (known := self._sightings.get(key)) is None:
                counts[it.code] += 1
                self._sightings[key] = _Sighting(Alert(*key, text, remedy, unix_now), now)
            elif key not in present:
                known.alert = Alert(*key, text, remedy, known.alert.since)
            present.add(key)
        return present

    def _promote(self, now: float) -> None:
        """Raise the alerts that are due. Slightly younger ones join them, as they often share a cause."""
        pending = [it for it in self._sightings.values() if it.is_pending]
        if any(now - it.first_at >= self._lasting_s for it in pending):
            for it in pending:
                it.is_pending = now - it.first_at < self._lasting_s / 2
