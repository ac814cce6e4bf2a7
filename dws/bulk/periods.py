"""Records in the audit log when a deletion or a move ran, so that the history can show it as one action.

The catalog knows only batches. A period says which of them belong together, and where moved files came from.
Its times are the balancer's, like those of versions.
"""

import logging
import re
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from dws.bulk.claim import balancer_time
from dws.errors import DwsError
from dws.protocol.names import AUDIT_PREFIX
from dws.sdk.audited import put_audited
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of
from dws.tenancy.audit import AuditEntry, entry_of, first_page_at

_log = logging.getLogger("dws.client")

_END: Final = " end"
_DETAIL: Final = re.compile(r"took (\d+\.\d+) s(?:, to (.*))?", re.DOTALL)
_TIMEOUT_S: Final = 5.0
_LISTINGS_MAX: Final = 3


class Period(NamedTuple):
    """The time in which one command changed the page or folder `target`, or moved it to `destination`."""

    kind: str
    target: str
    destination: str = ""
    start: float = 0.0
    end: float = 0.0

    def covers(self, name: str, at: float) -> bool:
        is_within = name == self.target or name.startswith(self.target.removesuffix("/") + "/")
        return is_within and self.start <= at <= self.end

    def origin_of(self, name: str, at: float) -> str:
        """Return the earlier name of a page that was stored at a time, if this move stored it, or ""."""
        is_moved = self.destination and self._replace(target=self.destination).covers(name, at)
        return self.target + name.removeprefix(self.destination) if is_moved else ""


async def log_period(client: ClientCalls, period: Period, by: str) -> None:
    """Record a period that ends now. The change itself is done, so a failure is only logged."""
    client = ClientCalls(client.internal.runner, timeout_s=_TIMEOUT_S)
    try:
        end = await balancer_time(client)
        detail = f"took {max(0.0, end - period.start):.6f} s"
        if period.destination:
            detail += f", to {period.destination}"
        await put_audited(client, {}, AuditEntry(end, by, period.kind + _END, period.target, detail))
    except DwsError as error:
        _log.info("the history will show this %s in parts: %s", period.kind, error)


async def periods_ended(client: ClientCalls, after: float, before: float) -> AsyncIterator[Period]:
    """Yield the periods that ended between two times, among the first 3,000 audit entries."""
    pager = pages_of(client, AUDIT_PREFIX, after=first_page_at(after))
    for _ in range(_LISTINGS_MAX):
        for entry in map(entry_of, await pager.next_records()):
            if entry.at >= before:
                return
            if entry.action.endswith(_END) and (detail := _DETAIL.fullmatch(entry.detail)):
                kind, start = entry.action.removesuffix(_END), entry.at - float(detail[1])
                yield Period(kind, entry.target, detail[2] or "", start, entry.at)
        if not pager.more:
            return
