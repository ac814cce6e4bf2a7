"""The client methods that list, lock and delete individual page versions. S3 versioning is built on them."""

import time
from collections.abc import Sequence
from datetime import datetime
from typing import Final

from dws.client.upload import RevisePages
from dws.errors import OverBound
from dws.protocol.limits import BATCH_MAX_PAGES, LIST_MAX_ENTRIES
from dws.protocol.messages import (
    NULL_VERSION,
    Action,
    ObjectLock,
    PageVersion,
    Step,
    VersionList,
    Versions,
    View,
)
from dws.sdk.calls import ClientCalls, IsWanted, IsWantedGuard
from dws.sdk.inputs.arguments import check_page_name, check_version, checked_lock, checked_time
from dws.sdk.paging import versions_of

_TIMEOUT_S: Final = 30.0


class VersionCalls(ClientCalls):
    async def version_listing(
        self, prefix: str = "/", *, view: View = View.ALL, at: float | datetime = 0.0, after: str = "",
        after_version: int = 0, delimiter: str = "", limit: int = LIST_MAX_ENTRIES,
    ) -> VersionList:  # fmt: skip
        """Return up to `limit` versions of the pages that start with `prefix`, by name and newest first.

        If the result's `more` is True, call again with its `after` and `after_version`. That may be the case
        even if it is empty. `at` is the time for the views AT and CHANGED. `delimiter` works as in `listing`.
        """
        _check_version_or_null(after_version)
        request = Versions(prefix, View(view), limit, after, after_version, delimiter, checked_time("at", at))
        return await versions_of(self, request).next()

    async def has_versions(self, prefix: str, view: View = View.ALL) -> bool:
        """Return True if any page that starts with `prefix` has a version or delete marker in this view."""
        async for reply in versions_of(self, Versions(prefix, View(view), 1)):
            if reply.versions:
                return True
        return False

    async def find_version(self, name: str, version: int = 0, view: View = View.ALL) -> PageVersion | None:
        """Return one version of a page with its times and its lock, or None. 0 selects the newest one."""
        check_page_name(name)
        _check_version_or_null(version)
        reply = await versions_of(self, Versions(name, View(view), 1, exact=True, version=version)).next()
        return next(iter(reply.versions), None)

    async def revise(
        self, steps: Sequence[Step], *, bypass_governance: bool = False, timeout_s: float = _TIMEOUT_S,
        is_wanted: IsWanted = None,
    ) -> int:  # fmt: skip
        """Take up to 1,000 steps atomically, and return the version of any delete markers that they add.

        Raises:
            Conflict: A step's condition failed.
            Locked: Object Lock forbids a step. `bypass_governance` overrides governance retention.
            NotAllowed: A step or `bypass_governance` needs the admin role.
            NotFound: A version to restore or to lock does not exist.
        """
        if not 0 < len(steps) <= BATCH_MAX_PAGES:
            raise OverBound(f"a request must have 1 to {BATCH_MAX_PAGES:,} steps, got {len(steps):,}")
        for step in steps:
            check_page_name(step.name)
            _check_version_or_null(step.version)
        deadline, bypasses = time.monotonic() + timeout_s, bool(bypass_governance)
        operation = RevisePages(self._directory, deadline, self._runner.new_id, list(steps), bypasses)
        with IsWantedGuard(is_wanted) as guard:
            operation.is_wanted = guard or operation.is_wanted
            version: int = await self._runner.result(operation)
        return version

    async def set_retention(
        self, name: str, mode: str, until: float | datetime, *, version: int = 0,
        bypass_governance: bool = False,
    ) -> None:  # fmt: skip
        """Protect a version, by default the current one, until a time. The bucket must have Object Lock.

        `mode` is "governance" or "compliance". Raises Locked for anything but an extension of a retention
        that is in force. With `bypass_governance`, an admin can change one in governance mode, or end it by
        passing "" and 0.
        """
        lock = checked_lock("until", ObjectLock(mode, checked_time("until", until)))
        await self.revise(
            [Step(Action.RETAIN, name, version, lock=lock)], bypass_governance=bypass_governance
        )

    async def set_legal_hold(self, name: str, on: bool, *, version: int = 0) -> None:
        """Protect a version until further notice, or release it. Releasing needs the admin role."""
        await self.revise([Step(Action.HOLD, name, version, lock=ObjectLock(legal_hold=bool(on)))])


async def find_by_id(
    client: ClientCalls, name: str, version_id: str, view: View = View.ALL
) -> PageVersion | None:
    """Return the version of a page that has this S3 id as its own or its former id, or None."""
    check_page_name(name)
    request = Versions(name, view, 1, exact=True, version_id=version_id)
    return next(iter((await versions_of(client, request).next()).versions), None)


def _check_version_or_null(version: int) -> None:
    if version != NULL_VERSION:
        check_version(version)
