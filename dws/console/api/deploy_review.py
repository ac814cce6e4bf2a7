"""Compares the files of a deploy with those that a site has now, for a dry run."""

import asyncio
from typing import Final

from dws.access.principal import Action
from dws.access.site_rules import FILE_MAX_BYTES
from dws.console.api.call import Call, Document
from dws.console.services.file_sources import Entry
from dws.deploy.losses import Version, headers_among, losses_between, planned_version
from dws.deploy.rule_files import check_passwords_kept
from dws.deploy.uploads import Selection
from dws.errors import IntegrityError, NotAllowed, NotFound, OverBound, Unavailable
from dws.protocol.namespace import FILES
from dws.protocol.releases import FRONT_PAGES, read_state, state_name

_LISTED_PATHS: Final = 100
_COMPARED_FILES_MAX: Final = 100_000


async def review(call: Call, prefix: str, selection: Selection) -> Document:
    """Describe what a deploy would take from a site. The caller must be allowed to deploy it."""
    new = await asyncio.to_thread(planned_version, prefix[:-1], selection.plan)
    try:
        old, incomplete = await _current_version(call, prefix), ""
    except (IntegrityError, NotAllowed, NotFound, OverBound, Unavailable) as error:
        # A damaged release must not prevent the deploy that replaces it.
        old, incomplete = Version((), {}), str(error)
    await asyncio.to_thread(check_passwords_kept, *(it.headers.get("/_headers") or b"" for it in (old, new)))
    losses = await asyncio.to_thread(losses_between, old, new)
    return {
        "site": prefix, "files": len(new.paths), "files_before": len(old.paths),
        "has_front_page": any(f"/{name}" in new.paths for name in FRONT_PAGES),
        "removed": _sample(losses.removed), "unprotected": _sample(losses.unprotected),
        "changes_password": losses.changes_password, "incomplete": incomplete or None,
        "hidden": [name.removeprefix(prefix) for name in selection.hidden[:_LISTED_PATHS]],
    }  # fmt: skip


async def _current_version(call: Call, prefix: str) -> Version:
    """Return the active release or else the plain files, which a first release hides."""
    [stored] = await call.client.stat([state_name(prefix[:-1])])
    if stored and (state := read_state(await call.client.get(stored.record.name))).hides_pages:
        source = await call.services.sources.open(call.caller, prefix, prefix, state.shown)
    elif call.caller.may(Action.LIST, prefix):
        source = await call.services.sources.open(call.caller, prefix)
    elif (await call.client.listing(prefix, limit=1, kinds=FILES)).records:
        raise NotAllowed(f"the access key may not list the files that are stored in {prefix}")
    else:
        return Version((), {})
    entries: dict[str, Entry] = {}
    async for entry in source.walk(prefix, is_recursive=True):
        if len(entries) == _COMPARED_FILES_MAX:
            raise OverBound(f"the site has more than {_COMPARED_FILES_MAX:,} files")
        entries[entry.name.removeprefix(prefix[:-1])] = entry
    headers = {
        path: await call.client.get(entries[path].page)
        if entries[path].size_bytes <= FILE_MAX_BYTES
        else None
        for path in headers_among(entries)
    }
    return Version(entries.keys(), headers)


def _sample(paths: list[str]) -> Document:
    return {"count": len(paths), "paths": paths[:_LISTED_PATHS]}
