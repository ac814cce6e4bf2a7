"""Stores, renews and removes the record with which a bulk change claims its pages.

A change that cannot store its record goes on without one, so that full disks never prevent a removal.
"""

import logging
import random
import secrets
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import Final

import msgspec
from msgspec.structs import replace

from dws.bulk.record import EXTRA_KEY, BulkChange, Busy
from dws.errors import Conflict, DwsError, NotAllowed, NotConfigured
from dws.protocol.messages import ABSENT, ALIVE, Versions, View
from dws.protocol.names import BULK_CHANGES
from dws.sdk.audited import author_of, cause_of, log_if_possible
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import versions_of
from dws.tenancy.audit import AuditEntry

_log = logging.getLogger("dws.client")

#: A change counts as interrupted this long after its owner last renewed the record.
OWNED_S: Final = 10.0
_RENEW_S: Final = 2.0
_POLL_S: Final = 0.25
_TIMEOUT_S: Final = 5.0
_ATTEMPTS: Final = 5
_KEEP_S: Final = 365 * 86_400

#: Records, each with the version of its page.
_Records = dict[BulkChange, int]


class BulkCalls(ClientCalls):
    async def bulk_changes(self) -> list[BulkChange]:
        """Return the restores, undos, moves, mirrors and removals that are running or were interrupted."""
        return sorted(await _read(self), key=lambda it: it.started_at)

    async def abandon_bulk_change(self, change_id: str, *, by: str = "") -> BulkChange:
        """Forget an unfinished change, and stop it if it runs. No page is changed. Raises NotFound."""
        for change in await self.bulk_changes():
            if change.id == change_id.strip().lower():
                await self.remove([change.page])
                entry = AuditEntry(time.time(), by, "bulk abandon", " ".join(change.prefixes), change.kind)
                await log_if_possible(self, entry, _log.warning)
                return change
        raise NotConfigured(f"no such unfinished change: {change_id}; `dws bulk ls` lists them")


async def earlier_run(client: ClientCalls, change: BulkChange) -> BulkChange | None:
    """Return the record of the unfinished change that `change` would continue."""
    return next((it for it in await _read(client) if it.id == change.shortened().id), None)


async def _read(client: ClientCalls) -> _Records:
    """Return the records, without the owners that have expired."""
    pages, records = await client.internal.records(BULK_CHANGES), {}
    now = await balancer_time(client) if pages else 0.0
    for page in pages:
        with suppress(msgspec.DecodeError):  # A stray page must not prevent all changes.
            change = msgspec.json.decode(page.extra.get(EXTRA_KEY, ""), type=BulkChange)
            # The upper bound matters after the clock was set back.
            is_owned = 0 < change.owned_until - now < 2 * OWNED_S
            if change.prefixes and change.page == page.name:
                records[change if is_owned else replace(change, owner="")] = page.version
    return records


async def balancer_time(client: ClientCalls) -> float:
    return (await versions_of(client, Versions(BULK_CHANGES, View.ALL, 1)).next()).now


class Claim:
    """One run's hold on the record of a change."""

    def __init__(self, client: ClientCalls, change: BulkChange, warn: Callable[[str], None]) -> None:
        self._client = ClientCalls(client.internal.runner, timeout_s=client.timeout_s)
        self._change = replace(change.shortened(), owner=secrets.token_hex(8))
        self._warn = warn
        self._is_held = self._is_lost = False

    @asynccontextmanager
    async def held(self, *, is_large: bool, undone_to: float) -> AsyncIterator[None]:
        """Keep a record during the block, and after its failure. Raises Busy if another change runs.

        A small change needs no record, unless it continues a large one. See `BulkChange.settles`.
        """
        records = await _read(self._client)
        is_new = all(it.id != self._change.id for it in records)
        if is_large or not is_new:
            await self._take()
        renewal = self._client.internal.runner.spawn(self._renew()) if self._is_held else None
        try:
            yield
        except BaseException as error:
            if renewal:
                await self._release(inf if is_new and isinstance(error, NotAllowed) else None)
            raise
        else:
            if is_large or records:
                await self._release(undone_to)
        finally:
            self._is_lost = True  # This stops a thread that still waits for quota.
            if renewal:
                renewal.cancel()

    def check(self) -> None:
        if self._is_lost:
            raise Conflict("this change was abandoned, or another one has taken its place; see `dws bulk ls`")

    async def _take(self) -> None:
        self._change = replace(self._change, by=await author_of(self._client, self._change.by))
        for _ in range(_ATTEMPTS):
            records = await self._without_rivals()
            earlier = next((it for it in records if it.id == self._change.id), None)
            self._change = replace(self._change, started_at=earlier.started_at if earlier else 0.0)
            try:
                version = await self._store(OWNED_S, records[earlier] if earlier else ABSENT)
            except NotAllowed:
                raise
            except Conflict:
                continue
            except DwsError as error:
                return self._warn(f"an interruption of this change would not be reported: {cause_of(error)}")
            self._is_held = not self._rivals(await _read(self._client))
            if self._is_held:
                return None
            # Two changes began at the same moment. Both withdraw, and try again at different times.
            page = self._change.page
            await (self._store(0.0, version) if earlier else self._client.remove([page]))
            await self._client.internal.runner.sleep(random.uniform(0, 2 * _POLL_S))
        raise Busy("other changes to the same files keep starting; try again later")

    def _rivals(self, records: _Records) -> _Records:
        return {it: version for it, version in records.items() if it.excludes(self._change)}

    async def _without_rivals(self) -> _Records:
        """Wait until the owners of overlapping changes have expired. Raise Busy if one is alive."""
        records = await _read(self._client)
        if self._rivals(records):
            self._warn(f"waiting up to {OWNED_S:g} s to see if an earlier change of these files still runs")
        while rivals := self._rivals(records):
            await self._client.internal.runner.sleep(_POLL_S)
            records = await _read(self._client)
            for rival in (it for it in rivals if rivals[it] not in records.values()):
                # Customers see this text, so it names neither the other change's pages nor its author.
                raise Busy(
                    f"another change ({rival.kind}) is at work on {self._change.prefixes[0]}, so this one did"
                    f" not start; try again when it is done, or stop it with `dws bulk abandon {rival.id}`"
                )
        return records

    async def _store(self, owned_s: float, condition: int) -> int:
        page, status = self._change.page, await self._client.status()
        now = await balancer_time(self._client)
        self._change = replace(self._change, started_at=self._change.started_at or now)
        text = msgspec.json.encode(replace(self._change, owned_until=owned_s and now + owned_s)).decode()
        usable = sum(it.state == ALIVE and not it.draining for it in status.servers)
        stored = await self._client.put(
            {page: b""}, conditions={page: condition}, extras={page: {EXTRA_KEY: text}}, keep_s=_KEEP_S,
            copies=usable if 0 < usable < status.copies else None, timeout_s=_TIMEOUT_S,
        )  # fmt: skip
        return stored.version

    def _own_version(self, records: _Records) -> int:
        """Return the version of this change's record, unless it is gone or another run owns it."""
        own = (it for it in records if it.id == self._change.id and not it.excludes(self._change))
        return next(map(records.__getitem__, own), ABSENT)

    def _needs_renewal(self) -> bool:
        return self._is_held and not self._is_lost

    async def _renew(self) -> None:
        await self._client.internal.runner.sleep(_RENEW_S)
        while self._needs_renewal():
            try:
                records = await _read(self._client)
                # After a long pause of this run, another change may have begun.
                is_owner = any(it.owner == self._change.owner for it in records) or not self._rivals(records)
                self._is_lost = not (is_owner and self._own_version(records))
                if self._needs_renewal():
                    await self._store(OWNED_S, self._own_version(records))
            except DwsError as error:
                _log.debug("cannot renew the record of a bulk change: %s", error)
            await self._client.internal.runner.sleep(_RENEW_S)

    async def _release(self, undone_to: float | None) -> None:
        """Remove the records that this change has settled. With None, mark its own as interrupted."""
        self._is_held, self._client.timeout_s = False, _TIMEOUT_S
        for _ in range(_ATTEMPTS):
            try:
                records = await _read(self._client)
                if undone_to is not None:
                    idle = records.keys() - self._rivals(records)
                    pages = {it.page: records[it] for it in idle if self._change.settles(it, undone_to)}
                    await self._client.remove(list(pages), conditions=pages)
                elif version := self._own_version(records):
                    await self._store(0.0, version)
            except Conflict:
                continue  # A last renewal was under way.
            except DwsError as error:
                self._warn(f"`dws status` may report this change as unfinished: {cause_of(error)}")
            return
