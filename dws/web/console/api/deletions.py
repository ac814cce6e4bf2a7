"""The API that finds deleted files, and the actions that deleted them.

The catalog is ordered by name. A request searches a limited part of it, and returns a cursor for the rest.
"""

from bisect import bisect
from collections import defaultdict
from heapq import nsmallest
from itertools import groupby, pairwise
from typing import Annotated, Final, Literal

from msgspec import Meta

from dws.access.principal import Action
from dws.bulk.claim import balancer_time
from dws.bulk.periods import Period, log_period, periods_ended
from dws.protocol.limits import LIST_MAX_ENTRIES, TIME_MAX
from dws.protocol.messages import PageVersion, Versions, View
from dws.protocol.namespace import FILES
from dws.sdk.paging import versions_of
from dws.web.console.api.buckets import folder_document
from dws.web.console.api.call import Call, Document
from dws.web.console.api.files import Folder
from dws.web.console.api.history import version_document
from dws.web.console.services.folder_pages import PAGE_ENTRIES, folded

_LISTINGS_MAX: Final = 10
#: The audit log is read in these ranges of age, so that a flood of old entries cannot hide the recent ones.
_AGES_S: Final = (-86_400, 3600, 86_400, 7 * 86_400, 30 * 86_400, TIME_MAX)
_CONCURRENT_PERIODS_MAX: Final = 16

_Time = Annotated[float, Meta(ge=0, le=TIME_MAX)]


class _Deleted(Folder):
    cursor: str = ""
    contains: str = ""
    since: _Time = 0.0
    until: _Time = TIME_MAX


class _Deletions(_Deleted):
    """`after` is the name of the last file shown, if that was deleted at `until`."""

    after: str = ""


class _Action(Folder):
    kind: Literal["rm", "mv"]
    started_at: _Time | None = None


async def list_deleted(call: Call, query: _Deleted) -> Document:
    """Return the last version of each deleted file below a folder. A page may be empty but not the last."""
    found, cursor = await _search(call, query, enough=PAGE_ENTRIES + 1)
    if len(found) > PAGE_ENTRIES:
        del found[PAGE_ENTRIES:]
        cursor = found[-1].name
    documents = list(map(version_document, found))
    return {"folder": folder_document(call, query.path), "files": documents, "cursor": cursor}


async def list_deletions(call: Call, query: _Deletions) -> Document:
    """Return the newest actions that deleted files in one part of a folder. A search lists single files."""
    found, cursor = await _search(call, query, enough=_LISTINGS_MAX * LIST_MAX_ENTRIES)
    periods = await _outermost_periods(call, query.path, [it.revision.until for it in found])
    actions: dict[tuple[float, str], list[tuple[PageVersion, Period | None]]] = defaultdict(list)
    for page in found:
        at = page.revision.until
        end = bisect(periods, at, key=lambda it: it.start)
        nearby = periods[max(0, end - _CONCURRENT_PERIODS_MAX) : end]
        period = next((it for it in nearby if it.covers(page.name, at)), None)
        key = (-at, page.name) if query.contains else (-(period.start if period else at), "")
        if key > (-query.until, query.after):
            actions[key].append((page, period))
    documents = []
    for key in nsmallest(PAGE_ENTRIES, actions):
        page, period = actions[key][0]
        at = page.revision.until
        documents.append({
            "at": -key[0], "started_at": period.start if period else at,
            "ended_at": period.end if period else at, "is_move": bool(period and period.kind == "mv"),
            "files": len(actions[key]), "first": version_document(page),
            "size_bytes": sum(it.record.size for it, _ in actions[key] if it.record),
        })  # fmt: skip
    return {"folder": folder_document(call, query.path), "deletions": documents, "cursor": cursor}


async def record_action(call: Call, body: _Action) -> Document:
    """Return the time at which an action of several requests starts. Given that time, record its end."""
    call.caller.check_folder(body.path, Action.DELETE)
    if body.started_at is None:
        return {"started_at": await balancer_time(call.client)}
    await log_period(call.client, Period(body.kind, body.path, "", body.started_at), call.caller.author)
    return {"started_at": body.started_at}


async def _search(call: Call, query: _Deleted, enough: int) -> tuple[list[PageVersion], str | None]:
    """Return the matching deleted files after the cursor, and the next cursor."""
    call.caller.check_folder(query.path)
    call.caller.check_history(query.path)
    found: list[PageVersion] = []
    request = Versions(query.path, View.ALL, LIST_MAX_ENTRIES, query.cursor, only_removed=True)
    pager, text = versions_of(call.client, request, FILES), folded(query.contains)
    for _ in range(_LISTINGS_MAX):
        listing = await pager.next()
        for name, versions in groupby(listing.versions, lambda it: it.name):
            newest = next(versions)
            is_match = query.since <= newest.revision.until <= query.until
            is_match = is_match and text in folded(name.removeprefix(query.path))
            if is_match and not newest.current and call.caller.may_see_version(name, newest.version):
                found.append(newest)
        pager.skip_to(pager.request.after)  # Only the newest version of each file is needed.
        if not pager.more or len(found) >= enough:
            break
    return found, pager.request.after if pager.more else None


async def _outermost_periods(call: Call, folder: str, times: list[float]) -> list[Period]:
    """Return the periods that may cover deletions in a folder at some times, sorted by their start."""
    if not times:
        return []
    now, oldest, found = await balancer_time(call.client), min(times), list[Period]()
    for before, after in pairwise(now - age_s for age_s in _AGES_S):
        if before > oldest:
            found += [it async for it in periods_ended(call.client, max(after, oldest), before)]
    periods: list[Period] = []
    for period in sorted(found, key=lambda it: it.start):
        is_related = folder.startswith(period.target) or period.target.startswith(folder)
        if is_related and not (periods and periods[-1].covers(period.target, period.start)):
            periods.append(period)
    return periods
