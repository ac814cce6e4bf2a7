"""Compares the files of a deploy or an edit with those that a site has now, for a dry run."""

from typing import Final

from dws.access.principal import Action
from dws.deploy.file_filter import Selection
from dws.deploy.release_files import ReleaseFile
from dws.deploy.site import Site
from dws.deploy.store import check_active
from dws.errors import IntegrityError, NotAllowed, NotFound, OverBound, Unavailable
from dws.protocol.namespace import FILES
from dws.protocol.releases import FRONT_PAGES, read_state, state_name
from dws.web.console.api.call import Call, Document
from dws.web.console.api.serving import new_open_folders

_LISTED_PATHS: Final = 100
_COMPARED_FILES_MAX: Final = 100_000


async def review(call: Call, prefix: str, selection: Selection) -> Document:
    """Describe what a deploy would take from a site. The caller must be allowed to deploy it."""
    found, _ = await call.on_site(prefix, lambda site: site.review(selection.plan))
    try:
        old, incomplete = await _current_paths(call, prefix), found.incomplete
    except (IntegrityError, NotAllowed, NotFound, OverBound, Unavailable) as error:
        # A damaged release must not prevent the deploy that replaces it.
        old, incomplete = set(), str(error)
    return {
        "site": prefix, "files": len(found.paths), "files_before": len(old),
        "has_front_page": any(f"/{name}" in found.paths for name in FRONT_PAGES),
        "removed": _sample(sorted(old.difference(found.paths))), "unprotected": _sample(found.unprotected),
        "changes_password": found.changes_password, "incomplete": incomplete or None,
        "hidden": [name.removeprefix(prefix) for name in selection.hidden[:_LISTED_PATHS]],
        "replaced_edits": _sample(found.replaced_edits), "needs_consent": found.needs_consent,
        "unblocked": _sample(found.unblocked), "open_folders": await new_open_folders(call, [prefix]),
    }  # fmt: skip


async def review_upload(call: Call, prefix: str, based_on: int, names: list[str]) -> Document:
    """Describe the files of a release that new files with these names would replace."""
    files, _ = await call.on_site(prefix, lambda site: _active_files(site, based_on))
    uploaded = {name.removeprefix(prefix[:-1]) for name in names}
    return {"replaced": _sample([file.path for file in files if file.path in uploaded])}


def _active_files(site: Site, number: int) -> list[ReleaseFile]:
    check_active(state := site.state(), number)
    # A deploy grant must not reveal the names of plain files.
    return site.files(number) if state.hides_pages else []


async def _current_paths(call: Call, prefix: str) -> set[str]:
    """Return the paths of the active release or else of the plain files, which a first release hides."""
    [stored] = await call.client.stat([state_name(prefix[:-1])])
    if stored and (state := read_state(await call.client.get(stored.record.name))).hides_pages:
        source = await call.services.sources.open(call.caller, prefix, prefix, state.shown)
    elif call.caller.may(Action.LIST, prefix):
        source = await call.services.sources.open(call.caller, prefix)
    elif (await call.client.listing(prefix, limit=1, kinds=FILES)).records:
        raise NotAllowed(f"the access key may not list the files that are stored in {prefix}")
    else:
        return set()
    paths: set[str] = set()
    async for entry in source.walk(prefix, is_recursive=True):
        if len(paths) == _COMPARED_FILES_MAX:
            raise OverBound(f"the site has more than {_COMPARED_FILES_MAX:,} files")
        paths.add(entry.name.removeprefix(prefix[:-1]))
    return paths


def _sample(paths: list[str]) -> Document:
    return {"count": len(paths), "paths": paths[:_LISTED_PATHS]}
