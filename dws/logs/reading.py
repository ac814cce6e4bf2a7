"""A request for the log of the whole cluster, and the merging of its hosts' replies."""

from collections.abc import Mapping
from itertools import chain

from msgspec import Struct

from dws.logs.buffer import Excerpt, Position
from dws.logs.entries import Counts, Entry
from dws.logs.query import Query, newest

_BEGINNING = Position("", Counts())


class LogRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """A query. A reader that follows the log sends the `positions` of the last page as `after`."""

    query: Query
    after: dict[str, Position] | None = None

    def position_of(self, host: str) -> Position | None:
        return None if self.after is None else self.after.get(host, _BEGINNING)


class LogPage(Struct, frozen=True):
    """The matching entries of all hosts, oldest first.

    Attributes:
        positions: How far each host's log has been read, by the host's name.
        missed: The number of entries since the last page that cannot be shown, and may have matched.
        restarted: The hosts that have restarted since the last page, and may have lost unread entries.
        problems: Why a host's entries are missing, by the host's name.
    """

    entries: list[Entry]
    positions: dict[str, Position]
    missed: int
    restarted: list[str]
    problems: dict[str, str]


def merged(request: LogRequest, excerpts: Mapping[str, Excerpt], problems: Mapping[str, str]) -> LogPage:
    """Combine the excerpts of the hosts that have answered. The others keep their earlier positions."""
    earlier = request.after or {}
    positions = {host: earlier[host] for host in problems if host in earlier}
    positions |= {host: excerpt.position for host, excerpt in excerpts.items()}
    restarted = [it for it, now in positions.items() if earlier.get(it, now).buffer_id != now.buffer_id]
    found = list(chain.from_iterable(excerpt.entries for excerpt in excerpts.values()))
    entries = newest(found, request.query.limit)
    cut = 0 if request.after is None else len(found) - len(entries)
    missed = cut + sum(excerpt.missed for excerpt in excerpts.values())
    return LogPage(entries, positions, missed, restarted, dict(problems))
