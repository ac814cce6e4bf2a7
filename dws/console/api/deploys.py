"""The API for deploying a site and removing a preview. Both wait for the site's deploy lock."""

import asyncio
import shutil
import tempfile
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from dws.access.principal import Action
from dws.console.api.call import Call, Document
from dws.console.api.sites import SiteName, SiteRelease, release_document
from dws.console.requests.owners import owner_of
from dws.console.services.spool import receive_files
from dws.deploy.site import DeployResult, Site
from dws.deploy.store import MESSAGE_MAX_CHARS
from dws.errors import BadRequest
from dws.gateway.sites import checks
from dws.httpd.budget import Claim
from dws.sdk.inputs.file_scan import PlannedFile, hidden_among, names_text
from dws.tenancy.records import Domain


class _Deploy(SiteName):
    message: Annotated[str, Meta(max_length=MESSAGE_MAX_CHARS)] = ""
    preview: bool = False
    include_hidden: bool = False


async def deploy(call: Call) -> Document:
    query, services = call.query(_Deploy), call.services
    prefix = call.caller.checked_site(query.site, Action.DEPLOY)

    def publish(site: Site) -> tuple[DeployResult, list[Domain], list[str]]:
        domains, warnings = site.domains(), _rule_warnings(plan, site.prefix)
        return site.deploy(plan, message=query.message, preview=query.preview), domains, warnings

    with Claim(services.sites.deploys, 1, owner_of(call.caller.principal)):
        directory = Path(tempfile.mkdtemp(prefix="dws-deploy-", dir=services.spool))
        try:
            plan = await receive_files(call.reader, prefix[:-1], directory)
            plan, left_out = (plan, []) if query.include_hidden else _without_hidden(plan, prefix)
            # The key may have been revoked during a long upload.
            (await services.authenticator.caller_of(call.request)).checked_site(prefix, Action.DEPLOY)
            (result, domains, warnings), notices = await call.on_site(prefix, publish)
        finally:
            await asyncio.to_thread(shutil.rmtree, directory)
    if result.lost_front_page:
        warnings.append("the release has no index.html, although the site had one; is this the right folder?")
    document = release_document(call, result.release, domains, may_deploy=True)
    return document | {"site": prefix, "is_new": result.is_new, "warnings": left_out + warnings + notices}


async def remove_preview(call: Call) -> Document:
    query = call.query(SiteRelease)
    prefix = call.caller.checked_site(query.site, Action.DEPLOY)
    with Claim(call.services.sites.deploys, 1, owner_of(call.caller.principal)):
        number, notices = await call.on_site(prefix, lambda site: site.remove_preview(query.release))
    return {"release": number, "warnings": notices}


def _without_hidden(plan: list[PlannedFile], prefix: str) -> tuple[list[PlannedFile], list[str]]:
    """Return the files that are not hidden, and a warning if there are others."""
    if not (hidden := hidden_among((file.name for file in plan), prefix)):
        return plan, []
    warning = f"left out hidden files: {names_text(hidden)}; to publish them, add include_hidden=true"
    if not (others := [file for file in plan if not hidden_among([file.name], prefix)]):
        raise BadRequest(f"there are no files to deploy: {warning}")
    return others, [warning]


def _rule_warnings(plan: list[PlannedFile], site: str) -> list[str]:
    """Return the problems in the deploy's `_headers` and `_redirects` files."""
    sites = checks.local_sites({"": site})
    return [f"{file.name}: {it.text}" for file in plan for it in checks.check_files([file], sites)]
