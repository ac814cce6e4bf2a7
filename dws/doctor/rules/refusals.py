"""The rule of `dws doctor` for access keys whose requests keep being refused.

A key's id is public, for example in a presigned URL, so anyone can cause refusals that name the key. The
finding must therefore stay a notice that is never sent as an alert.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

from dws.doctor.rules.findings import Finding, notice
from dws.logs.entries import Entry, RequestEntry
from dws.logs.query import LIMIT_MAX, Query
from dws.primitives.printable import shell_word

#: A working application also gets other errors, such as 404, 409 and 412.
_STATUSES: Final = ((401, 401), (403, 403))
_HOUR_S: Final = 3600.0
_REFUSALS_MIN: Final = 5
#: After this long without a refusal, the mistake counts as corrected.
_QUIET_S: Final = 900.0


def refusals_query(now: float) -> Query:
    return Query(statuses=_STATUSES, since=now - _HOUR_S, limit=LIMIT_MAX)


def refused_key_findings(entries: Iterable[Entry], now: float) -> Iterator[Finding]:
    """Yield a notice for each key that was refused several times in the last hour, and also recently."""
    refusals: dict[str, list[RequestEntry]] = defaultdict(list)
    for entry in filter(refusals_query(now).matches, entries):
        if isinstance(entry, RequestEntry) and entry.key:
            refusals[entry.key].append(entry)
    for key, found in sorted(refusals.items()):
        latest = max(found, key=attrgetter("at"))
        if len(found) >= _REFUSALS_MIN and latest.at >= now - _QUIET_S:
            # The log keeps only a part of a flood, so the count is a lower bound.
            text = f"at least {len(found):,} requests with this access key were refused in the last hour"
            reason = f"the latest reason: {latest.reason or f'status {latest.status}'}"
            remedy = f"see who sent them with `dws logs --key {shell_word(key)}`"
            yield notice("access-key-refused", key, f"{text}; {reason}", remedy)
