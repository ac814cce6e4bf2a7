"""The API for deploying a site, editing its files and removing a preview. All wait for its deploy lock."""

import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from dws.access.policy import Action
from dws.deploy.blobs import ReleaseFile
from dws.deploy.site import DeployResult, Site
from dws.deploy.store import MESSAGE_MAX_CHARS, check_active
from dws.deploy.uploads import Selection, select_files
from dws.doctor import site_checks
from dws.errors import BadRequest, IntegrityError, NotAllowed, NotFound, OverBound, Unavailable
from dws.protocol.names import FILES, check_path
from dws.protocol.releases import FRONT_PAGES, read_state, state_name
from dws.sdk.inputs.file_scan import PlannedFile
from dws.web.base.transfers.resources import in_thread
from dws.web.console.api.call import Call, Document
from dws.web.console.api.sites import (
    SiteChange,
    SiteRelease,
    check_no_inner_site,
    live_among,
    release_document,
)
from dws.web.console.requests.caller import owner_of
from dws.web.console.requests.seen import shown
from dws.web.console.services.spool import (
    DEPLOY_MAX_BYTES,
    SPOOL_OWNER,
    receive_edit,
    receive_file,
    receive_files,
    unpack_zip,
)
from dws.web.server.budget import Claim

_TURN_WAIT_S: Final = 300.0

_Message = Annotated[str, Meta(max_length=MESSAGE_MAX_CHARS)]

_LISTED_PATHS: Final = 100
_COMPARED_FILES_MAX: Final = 100_000


async def review(call: Call, prefix: str, selection: Selection) -> Document:
    """Describe what a deploy would take from a site. The caller must be allowed to deploy it."""
    (releases, found), _ = await call.on_site(prefix, lambda it: (it.releases(), it.review(selection.plan)))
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
        "hidden": [name.removeprefix(prefix) for name in selection.hidden.names[:_LISTED_PATHS]],
        "replaced_edits": _sample(found.replaced_edits), "needs_consent": found.needs_consent,
        "unblocked": _sample(found.unblocked), "hazards": [it.document() for it in found.hazards],
        **shown(live_among(prefix, releases)),
    }  # fmt: skip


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


class _Deploy(SiteChange):
    message: _Message = ""
    preview: bool = False
    include_hidden: bool = False
    format: Literal["files", "zip"] = "files"
    dry_run: bool = False


class _Edit(SiteChange, kw_only=True):
    based_on: Annotated[int, Meta(ge=1)]
    message: _Message = ""


class _FileEdit(_Edit):
    path: str


class _Edits(_Edit):
    include_hidden: bool = False
    dry_run: bool = False


async def deploy(call: Call, query: _Deploy) -> Document:
    warnings = list[str]()
    prefix = call.caller.checked_site(query.site, Action.DEPLOY)
    async with spool(call) as (directory, wait_for_turn):
        if query.format == "zip":
            packed = await receive_file(call.reader, directory)
            await wait_for_turn()
            files = await call.in_thread(lambda: unpack_zip(packed, prefix[:-1], warnings.append))
        else:
            files = await receive_files(call.reader, prefix[:-1], directory)
            await wait_for_turn()
        plan, hidden = selection = await call.in_thread(
            lambda: select_files(
                prefix[:-1], files, warnings.append, include_hidden=query.include_hidden or query.allow_secret
            )
        )
        warnings += await _warnings(call, prefix, plan)
        if query.dry_run:
            return await review(call, prefix, selection) | {"warnings": warnings}
        hidden.report(warnings.append)
        return await _publish(
            call, prefix, warnings,
            lambda it: it.deploy(plan, message=query.message, preview=query.preview, **query.accepted),
        )  # fmt: skip


async def edit_file(call: Call, query: _FileEdit) -> Document:
    prefix = call.caller.checked_site(query.site, Action.DEPLOY)
    check_path(prefix[:-1], query.path)
    async with spool(call) as (directory, wait_for_turn):
        local = await receive_file(call.reader, directory)
        await wait_for_turn()
        plan = [PlannedFile(prefix[:-1] + query.path, local, local.stat().st_size)]
        warnings = await _warnings(call, prefix, plan)
        # The caller has named this one file, so it is meant even if it is hidden.
        return await _edit(call, query, prefix, plan, warnings, include_hidden=True)


async def edit_files(call: Call, query: _Edits) -> Document:
    """Add, replace, rename and remove files of the active release, in one new release."""
    prefix = call.caller.checked_site(query.site, Action.DEPLOY)
    async with spool(call) as (directory, wait_for_turn):
        plan, remove, rename = await receive_edit(call.reader, prefix[:-1], directory)
        await wait_for_turn()
        warnings, names = await _warnings(call, prefix, plan), [file.name for file in plan]
        await check_no_inner_site(call.client, prefix, names + [prefix[:-1] + it for it in rename.values()])
        if not query.dry_run:
            return await _edit(
                call, query, prefix, plan, warnings, remove=remove, rename=rename,
                include_hidden=query.include_hidden,
            )  # fmt: skip
        if remove or rename:
            raise BadRequest("`dry_run` applies only to `files`, not to `remove` or `rename`")
        files, _ = await call.on_site(prefix, lambda site: _active_files(site, query.based_on))
        uploaded = {name.removeprefix(prefix[:-1]) for name in names}
        return {"replaced": _sample([it.path for it in files if it.path in uploaded]), "warnings": warnings}


async def _edit(
    call: Call, query: _Edit, prefix: str, plan: list[PlannedFile], warnings: list[str], **options: Any
) -> Document:
    files = {it.name.removeprefix(prefix[:-1]): it.path for it in plan}
    options |= {"message": query.message, "based_on": query.based_on, **query.accepted}
    return await _publish(call, prefix, warnings, lambda site: site.edit(files, **options))


async def remove_preview(call: Call, query: SiteRelease) -> Document:
    prefix = call.caller.checked_site(query.site, Action.DEPLOY)
    with Claim(call.services.sites.deploys, 0, owner_of(call.caller.principal)) as turn:
        await turn.wait_for(1, _TURN_WAIT_S)
        number, notices = await call.on_site(prefix, lambda site: site.remove_preview(query.release))
    return {"release": number, "warnings": notices}


@asynccontextmanager
async def spool(call: Call) -> AsyncIterator[tuple[Path, Callable[[], Awaitable[None]]]]:
    """Yield a temporary directory for the request's body, and a function that waits for the deploy's turn.

    A deploy takes its turn only after its upload, so that a slow line delays no other deploy.
    """
    sites, owner = call.services.sites, owner_of(call.caller.principal)
    length = call.request.headers.get("content-length")
    size_bytes = min(DEPLOY_MAX_BYTES, int(length.lstrip("0") or 0)) if length else DEPLOY_MAX_BYTES
    with Claim(sites.spool_space, size_bytes, owner), Claim(sites.deploys, 0, owner) as turn:
        directory = Path(tempfile.mkdtemp(prefix="dws-deploy-", dir=call.services.spool))
        try:
            yield directory, partial(turn.wait_for, 1, _TURN_WAIT_S)
        finally:
            await in_thread(SPOOL_OWNER, shutil.rmtree, directory)


async def _warnings(call: Call, prefix: str, plan: list[PlannedFile]) -> list[str]:
    """Return the warnings about received files. Raises HttpError if the key was revoked during the upload."""
    warnings = await call.in_thread(lambda: site_checks.deploy_warnings(plan, prefix[:-1]))
    (await call.services.authenticator.caller_of(call.request)).checked_site(prefix, Action.DEPLOY)
    return warnings


async def _publish(
    call: Call, prefix: str, warnings: list[str], make_release: Callable[[Site], DeployResult]
) -> Document:
    (domains, result), notices = await call.on_site(prefix, lambda it: (it.domains(), make_release(it)))
    document = release_document(call, result.release, domains, may_deploy=True)
    return document | {"site": prefix, "is_new": result.is_new, "warnings": warnings + notices}
