"""The share of a certificate authority's rate limits that previews may use.

Let's Encrypt issues 50 new certificates per registered domain in a week, and accepts 300 orders per account
in three hours. Previews stay well below both, so the rest is always left for the cluster's domains.
"""

from collections.abc import Collection
from typing import Final, Self

from msgspec import Struct
from msgspec.structs import replace

from dws.primitives.stored_times import credible

NAMES_PER_WEEK: Final = 30
#: Certificates count towards the limit on the cluster's configuration records.
HOSTS_MAX: Final = 500
WEEK_S: Final = 7 * 86_400.0
#: Attempts can come in a burst, and then one per period. That is at most 120 in three hours.
_ATTEMPTS_BURST: Final = 60
_ATTEMPT_REFILL_S: Final = 180.0


class PreviewBudget(Struct, frozen=True):
    """The stored record of what previews have used. Times are Unix timestamps.

    Attributes:
        hosts: The host names of the previews that may have a certificate.
        counted: When each name was admitted, or its first certificate was last attempted. A name counts for
            a week from then on, even if its preview is removed.
        attempts_until: When all earlier attempts will have been forgotten.
    """

    hosts: frozenset[str] = frozenset()
    counted: dict[str, float] = {}
    attempts_until: float = 0.0

    def admitting(self, host: str, now: float) -> Self | None:
        """Return this budget with `host` among its hosts, or None if there is no room for it."""
        if host in self.hosts:
            return self
        if len(self.hosts) >= HOSTS_MAX:
            return None
        return replace(self, hosts=self.hosts | {host})._counting(host, now)

    def attempting(self, host: str, now: float, *, is_renewal: bool) -> Self | None:
        """Return this budget charged with one attempt to order a certificate, or None if that must wait."""
        burst_s = _ATTEMPTS_BURST * _ATTEMPT_REFILL_S
        until = max(credible(self.attempts_until, now, burst_s), now) + _ATTEMPT_REFILL_S
        if host not in self.hosts or until > now + burst_s:
            return None
        charged = replace(self, attempts_until=until)
        # The authority does not count a renewal as a new certificate.
        return charged if is_renewal else charged._counting(host, now)

    def without(self, hosts: Collection[str]) -> Self:
        return replace(self, hosts=self.hosts.difference(hosts))

    def _counting(self, host: str, now: float) -> Self | None:
        counted = {name: at for name, at in self.counted.items() if now < credible(at, now) + WEEK_S}
        counted[host] = now
        return replace(self, counted=counted) if len(counted) <= NAMES_PER_WEEK else None
