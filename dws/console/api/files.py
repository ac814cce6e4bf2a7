"""The API for files and folders."""

import logging
import time
from math import ceil
from typing import Annotated, Final

from msgspec import Meta

from dws.access.basic_auth import states_above
from dws.access.exposure import guarded_prefix
from dws.access.principal import Action
from dws.console.api.buckets import folder_document
from dws.console.api.call import Call, Document
from dws.console.requests.parameters import Parameters, version_in
from dws.errors import IntegrityError, NotFound, Refused
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import Record
from dws.protocol.names import format_version, site_of
from dws.protocol.namespace import OBJECTS, Kind
from dws.protocol.releases import read_state
from dws.sdk.async_client import AsyncClient

_log = logging.getLogger("dws.console")

FILES: Final = "/api/files"
LINK_MAX_S: Final = 7 * 86_400
_PAGE_ENTRIES: Final = 100
_COUNTED_FILES_MAX: Final = 100_000


class Folder(Parameters):
    path: str


class _Listing(Folder):
    search: str = ""
    cursor: str = ""


class _NewLink(Parameters):
    name: str
    valid_s: Annotated[int, Meta(ge=1, le=LINK_MAX_S)]
    version: str = ""


async def list_folder(call: Call) -> Document:
    """Return one page of a folder. The cost does not depend on the folder's size."""
    query = call.query(_Listing)
    call.caller.check_folder(query.path)
    listing = await call.client.listing(
        query.path + query.search, after=query.cursor, delimiter="/", limit=_PAGE_ENTRIES, kinds={Kind.FILE}
    )
    return folder_document(call, query.path) | {
        "deployed_site": await _deployed_site(call.client, query.path),
        "folders": listing.folders,
        "files": [file_document(record) for record in listing.records],
        "cursor": listing.last if listing.more else None,
    }


async def folder_size(call: Call) -> Document:
    """Count the files that `remove_folder` would remove, up to a limit."""
    path = call.query(Folder).path
    call.caller.check_folder(path)
    files, size_bytes, has_more = 0, 0, False
    async for record in call.client.list(path, kinds=OBJECTS):
        if has_more := files == _COUNTED_FILES_MAX:
            break
        files, size_bytes = files + 1, size_bytes + record.size
    return folder_document(call, path) | {"files": files, "size_bytes": size_bytes, "has_more": has_more}


async def remove_folder(call: Call) -> Document:
    """Remove the files below a folder, but not the releases of its sites."""
    path = call.query(Folder).path
    call.caller.check_folder(path, Action.WRITE)
    # `_headers` files go in a second pass, so that a file never outlives its password.
    removed = await _remove_all(call, path, with_headers=False)
    return {"removed": removed + await _remove_all(call, path, with_headers=True)}


async def describe_file(call: Call) -> Document:
    name = _file_name(call, Action.READ)
    [stat] = await call.client.stat([name])
    if stat is None:
        raise NotFound(f"no such file: {name}")
    return file_document(stat.record) | {"metadata": stat.record.extra}


async def write_file(call: Call) -> None:
    """Store or remove a file, exactly as a PUT or DELETE at a gateway does."""
    await call.services.uploads.handle(call.request, _file_name(call, Action.WRITE))


async def create_link(call: Call) -> Document:
    new = await call.body(_NewLink)
    call.caller.check_file(new.name)
    key, version = call.caller.principal.key, version_in(new.version)
    call.caller.check_version(new.name, version)
    async with await call.client.open(new.name, version=version):
        expires = ceil(min(time.time() + new.valid_s, call.caller.principal.expires_at))
        return {"url": call.services.links.url_for(key, new.name, version, expires), "expires_at": expires}


def file_document(record: Record) -> Document:
    return {
        "name": record.name, "version": format_version(record.version), "size_bytes": record.size,
        "content_type": record.content_type, "modified_at": record.modified,
        "expires_at": record.expires or None,
    }  # fmt: skip


def _file_name(call: Call, action: Action) -> str:
    call.query(Parameters)
    name = call.request.path.removeprefix(FILES)
    call.caller.check_file(name, action)
    return name


async def _deployed_site(client: AsyncClient, path: str) -> str | None:
    """Return the innermost site whose active release hides a folder's files from visitors."""
    states = [it.record.name for it in await client.stat(states_above(path)) if it and it.live_copies]
    for name in sorted(states, key=len, reverse=True):
        try:
            if read_state(await client.get(name)).hides_pages:
                return f"{site_of(name)}/"
        except (IntegrityError, NotFound, Refused) as error:
            # A damaged site must not keep anyone from their files.
            _log.warning("cannot read %a: %s", name, error)
    return None


async def _remove_all(call: Call, path: str, *, with_headers: bool) -> int:
    removed = 0
    batch: list[str] = []
    async for record in call.client.list(path, kinds=OBJECTS):
        if with_headers or not guarded_prefix(record.name):
            call.caller.check(Action.WRITE, record.name)
            batch.append(record.name)
        if len(batch) == BATCH_MAX_PAGES:
            removed += (await call.client.remove(batch, is_wanted=call.request.is_awaited)).removed
            batch = []
    return removed + (await call.client.remove(batch, is_wanted=call.request.is_awaited)).removed
