"""Detects impossible reports from web servers, such as a page version that the balancer never assigned.

The balancer counts each such report, and logs each kind once per web server until that server restarts.
Detecting one never deletes data or changes the server's state.
"""

from collections import Counter
from typing import Final

from dws.balancer.members.load import LoadTracker
from dws.balancer.members.server import Server
from dws.balancer.requests.batches import Batches
from dws.catalog.catalog import Catalog
from dws.protocol.effects import Effects, Log
from dws.protocol.messages import Beat, Record
from dws.protocol.names import format_version

#: The kinds of impossible reports. They are part of counter names in the status output, so must not change.
BAD_METRICS: Final = "figures that cannot be"
NEVER_GIVEN: Final = "versions that were never given"
OTHER_BYTES: Final = "other bytes for a visible version"
WRONG_BUCKET: Final = "records in the wrong bucket"
NO_ORDER: Final = "failures of copies that nobody ordered"


class ReportValidator:
    def __init__(
        self, catalog: Catalog, batches: Batches, loads: LoadTracker, counters: Counter[str]
    ) -> None:
        self._catalog = catalog
        self._batches = batches
        self._loads = loads
        self._counters = counters
        self._logged: dict[tuple[int, str], int] = {}  # (server, kind) → its process start id when logged

    def beat(self, server: Server, beat: Beat) -> Effects | None:
        """Return None if a heartbeat's metrics are plausible, else the warnings to log ([] if logged before).
        """
        problem = self._loads.validate_beat(server.number, beat)
        return self.refuse(server, BAD_METRICS, problem) if problem else None

    def records(self, server: Server, records: list[Record]) -> Effects:
        """Warn if a web server reports an unknown page version or a wrong digest. The report is still used.
        """
        effects: Effects = []
        newest = self._batches.newest_version
        for record in records:
            if record.version > newest:
                text = f"{record.name} version {format_version(record.version)}"
                effects += self.refuse(server, NEVER_GIVEN, text)
        wrong_digests = self._catalog.inventories[server.number].wrong_digests
        while wrong_digests:
            effects += self.refuse(server, OTHER_BYTES, wrong_digests.popleft())
        return effects

    def refuse(self, server: Server, what: str, text: str) -> Effects:
        """Count a web server's implausible report. Log each kind only once until that server restarts."""
        self._counters[f"impossible: {what}"] += 1
        if self._logged.get((server.number, what)) == server.incarnation:
            return []
        self._logged[server.number, what] = server.incarnation
        return [Log("warning", f"{server.name} sent an implausible report ({what}): {text}")]
