"""How visitors get a file: from which release, and at which URL."""

import logging
from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import quote

from dws.access.basic_auth import states_above
from dws.access.visibility import published_at, visibility
from dws.errors import IntegrityError, NotFound, Refused
from dws.protocol.names import folders_above, name_error, reservation_name, site_of
from dws.protocol.releases import read_state, state_name
from dws.protocol.urls import is_rules_file
from dws.sdk.async_client import AsyncClient
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import ROOT
from dws.web.console.api.call import Call
from dws.web.console.api.sites import site_url
from dws.web.console.requests.seen import Fact, release_fact
from dws.web.console.services.file_sources import FileSource, ReleaseFiles

_log = logging.getLogger("dws.console")


class ActiveRelease(NamedTuple):
    site: str
    number: int
    fact: Fact

    def is_read_by(self, source: FileSource) -> bool:
        return isinstance(source, ReleaseFiles) and (source.site, source.release.number) == self[:2]


async def active_release(client: AsyncClient, name: str) -> ActiveRelease | None:
    """Return the innermost release that hides a stored file or folder from visitors."""
    states = [it.record.name for it in await client.stat(states_above(name)) if it and it.live_copies]
    for page in sorted(states, key=len, reverse=True):
        try:
            if (state := read_state(await client.get(page))).hides_pages and (live := state.current):
                fact = release_fact(live.number, live.made_at, is_preview=False)
                return ActiveRelease(f"{site_of(page)}/", live.number, fact)
        except (IntegrityError, NotFound, Refused) as error:
            # A damaged site must not keep anyone from their files.
            _log.warning("cannot read %a: %s", page, error)
    return None


def is_deployed(config: ClusterConfig, name: str, active: ActiveRelease) -> bool:
    """Return True if a name below an active release is a part of that site.

    A site at `/` covers every bucket, but a bucket that has no visitors is still only storage.
    """
    is_storage = not (visibility(config, name).is_open or published_at(config, name))
    return not (active.site == ROOT and name.count("/") > 1 and is_storage)


async def why_unseen(call: Call, name: str) -> str:
    """Return why the console shows a release in place of a stored file or folder, or "".

    Unlike in the review of a change, this includes a site that has no visitors yet.
    """
    active = await active_release(call.client, name)
    if not (active and is_deployed(call.caller.config, name, active)):
        return ""
    return (
        f"visitors do not see what is stored as {name}, because {active.site} is a deployed site;"
        f" to publish files there, open {active.site} in the console and upload them"
    )


async def check_no_inner_site(client: AsyncClient, site: str, names: Iterable[str]) -> None:
    """Raise Refused if the release of a site within `site` would hide any of these names."""
    states = {state for name in names for state in states_above(name) if site_of(state).startswith(site)}
    for stored in filter(None, await client.stat(states)):
        inner = f"{site_of(stored.record.name)}/"
        if (active := await active_release(client, inner)) and active.site == inner:
            raise Refused(f"{inner} is a separate site, which would hide these files; upload them there")


async def has_releases(client: AsyncClient, folder: str) -> bool:
    """Return True if a folder is a site with any release, even if that is only a preview."""
    state = state_name(folder[:-1])
    return not name_error(state) and any(await client.stat([state]))


async def public_url(call: Call, name: str) -> str | None:
    """Return the URL at which a name is served without a key, on its innermost domain if it has one."""
    config = call.caller.config
    named = (config.domains[host] for host in published_at(config, name) if not host.startswith("*."))
    domains = sorted((it for it in named if name.startswith(it.prefix)), key=lambda it: -len(it.prefix))
    if is_rules_file(name) or not (domains or visibility(config, name).is_open):
        return None
    app_markers = (it for it in map(reservation_name, folders_above(name)) if not name_error(it))
    return None if any(await call.client.stat(app_markers)) else site_url(call, domains, quote(name))
