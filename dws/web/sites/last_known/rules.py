"""When a gateway turns to its last known state, and which parts of that state it trusts. There is no I/O."""

from collections.abc import Collection
from typing import Final

from dws.access.guard_files import controls_access, is_access_setting
from dws.protocol.messages import Record

#: The interval between probes of the balancer. They begin when a visitor has waited this long.
PROBE_EVERY_S: Final = 0.2
#: Probes are counted instead of seconds, so that a stalled gateway does not blame the balancer.
_UNANSWERED_MAX: Final = 3
#: A catalog that was not confirmed for this long while the balancer answered has stopped following it.
_LAG_MAX_S: Final = 10.0


class OutageDetector:
    """Decides from the replies to probes whether the gateway is without a balancer."""

    def __init__(self) -> None:
        self.is_outage = False
        self._unanswered = 0

    def tick(self, is_visitor_waiting: bool) -> bool:
        """Return True if a probe is due. Call this every PROBE_EVERY_S."""
        if not (is_visitor_waiting or self._unanswered):
            return False
        self.is_outage = self._unanswered >= _UNANSWERED_MAX
        self._unanswered += 1
        return True

    def answered(self) -> None:
        self.is_outage, self._unanswered = False, 0


def why_unusable(age_s: float, max_age_s: float, lag_s: float, missed: Collection[str]) -> str:
    """Return why nothing may be served from a catalog, or "".

    Args:
        age_s: The time since the catalog was confirmed. It is negative if the clock was set back.
        lag_s: For how long after that confirmation the gateway still heard from the balancer.
        missed: The pages that have changed, as far as the gateway has heard, without the catalog knowing.
    """
    if abs(age_s) >= max_age_s:
        return f"this host's catalog is older than the setting last_known_s allows ({max_age_s:g} s)"
    if missed and lag_s > _LAG_MAX_S:
        return "this host's catalog had stopped following the balancer"
    if any(map(is_access_setting, missed)):
        return "this host's catalog lacks the latest change of a bucket, domain or password"
    return ""


def has_expired(record: Record, now: float) -> bool:
    """Return True if the balancer would have removed a page by now. It alone may end a protection."""
    return 0 < record.expires <= now and not controls_access(record.name)
