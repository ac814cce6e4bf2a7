"""Helpers for commands such as `dws put`, `get` and `rm` when they touch a site made by `dws deploy`.

These commands never modify the pages that store releases unless explicitly requested.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import Final

import click

from dws.cli import output
from dws.cli.history_text import command_text
from dws.cli.session import Session
from dws.errors import DwsError, NotFound
from dws.protocol.names import RELEASES, RELEASES_FOLDER, kind_of, name_error, site_of
from dws.protocol.releases import (
    Release,
    SiteState,
    blob_name,
    read_manifest,
    read_part,
    read_state,
    state_name,
)
from dws.sdk.client import Client

#: Maximum number of parent folders that a command checks for releases. The shortest paths are preferred.
_FOLDERS_MAX: Final = 1000


def site_text(name: str) -> str:
    """Return a site's prefix for display. `name` is the site, or a page in its releases folder."""
    return f"{output.printable(site_of(name))}/"


def note_skipped(folder: str) -> None:
    """Print a note if an internal folder that a listing leaves out stores a site's releases."""
    if kind_of(folder) in RELEASES:
        output.say(f"dws: skipping the releases of {site_text(folder)}; {_listing_advice(site_of(folder))}")


def _listing_advice(site: str) -> str:
    session = click.get_current_context().ensure_object(Session)
    return output.printable(f"`{command_text(session, 'releases', f'{site}/', '--files')}` lists its files")


def deployed_site_of(client: Client, name: str) -> str:
    """Return the nearest deployed site that covers a page or folder, or "" if there is none."""
    sites = _deployed(client, _states_above(client, [name.rstrip("/") + "/"]))
    return next((f"{site}/" for site, _ in sites), "")


def note_deployed_file(client: Client, name: str) -> None:
    """Say so if `name` is below a deployed site, whose files have no history under their own names."""
    for site, _ in _deployed(client, _states_above(client, [name])):
        output.say(
            f"dws: {site_text(site)} serves deployed releases, whose files have no history of their own and"
            " may still be served; `dws releases` lists them, and the history guide explains how to purge one"
        )


def warn_if_nested(
    client: Client, site: str, names: Iterable[str], *, is_new: bool, program: str = "dws"
) -> None:
    """After a deploy, warn if an inner site, such as /a/b/, hides the files of an outer site, such as /a/.

    If `site` is the inner one, warn only on its first deploy (`is_new`). Also warn if the check fails.
    `program` is the start of a command for this cluster.
    """
    try:
        for other, _ in _deployed(client, _states_above(client, names)):
            outer, inner = sorted((site, other), key=len)
            if other != site and (is_new or outer == site):
                folder = output.printable(inner + RELEASES_FOLDER)
                output.warn(
                    f"the site {site_text(inner)} hides any files that {site_text(outer)} has in that folder;"
                    f" to remove it, run `{program} rm -r --releases {folder}`"
                )
    except DwsError as error:
        output.warn(f"could not check whether this site is nested with another site: {error}")


def note_active_release(client: Client, names: Iterable[str]) -> None:
    """Print a note if HTTP visitors get a deployed release instead of these pages. Errors become warnings."""
    states = _states_above(client, names)
    try:
        for site, state in _deployed(client, states):
            output.say(
                f"dws: HTTP visitors of {site_text(site)} get release {state.shown};"
                f" this command only reads files stored with `dws put`, and {_listing_advice(site)}"
            )
    except DwsError as error:
        output.warn(f"could not check whether visitors get a release instead of these files: {error}")


def resolve_served_page(client: Client, name: str, others: Sequence[str]) -> str:
    """Return the name of the stored page that visitors get when they request `name`.

    Raise NotFound if `name` is in a deployed site that lacks it. `others` are candidates for "did you mean".
    """
    from dws.web.base.content.release_affinity import Visitor, releases_for

    nearest = next(_deployed(client, _states_above(client, [name, *others])), None)
    if nearest is None:
        return name
    site, state = nearest
    shown = state.kept_release(state.shown)
    missing = f"release {shown.number} of {site}/ has no {name}"
    for release in releases_for(Visitor(None, ()), name, site, state, time.time()):
        if stored := _stored_as(client, site, state, release, name):
            if release is not shown:
                until = output.time_text(release.grace_until)
                grace = f"release {release.number} serves it until {until}"
                output.say(f"dws: {output.printable(missing)}; {grace}")
            return stored
    other = next((each for each in others if _stored_as(client, site, state, shown, each)), None)
    raise NotFound(f"{missing}; did you mean {other}?" if other else missing)


def _stored_as(client: Client, site: str, state: SiteState, release: Release, name: str) -> str | None:
    from dws.access.visibility import was_served  # `dws ls` and `dws get` start without it

    if not release.manifest:
        page, state_page = client.stat([name, state_name(site)])
        if page is None or state_page is None:
            return None
        state = state.stored_as(state_page.record.version)
        return (
            name if was_served(client.internal.config(), state, release, name, page.record.version) else None
        )
    path = name.removeprefix(site)
    part = read_manifest(client.get(blob_name(site, release.manifest))).part_of(path)
    file = read_part(client.get(blob_name(site, part))).get(path)
    return blob_name(site, file.digest) if file else None


def _states_above(client: Client, names: Iterable[str]) -> list[str]:
    """Look in the parent folders of `names` for deployed sites. Return the names of the internal pages that
    hold those sites' release lists, deepest folder first."""
    folders: set[str] = set()
    for name in (it for it in names if kind_of(it) not in RELEASES):
        while name and (name := name.rpartition("/")[0]) not in folders:
            folders.add(name)
        if len(folders) > 10 * _FOLDERS_MAX:
            folders = set(sorted(folders, key=len)[:_FOLDERS_MAX])
    states = map(state_name, reversed(sorted(folders, key=len)[:_FOLDERS_MAX]))
    return [page.record.name for page in client.stat(list(filterfalse(name_error, states))) if page]


def _deployed(client: Client, states: Iterable[str]) -> Iterator[tuple[str, SiteState]]:
    """Read the named pages, each of which holds one site's list of releases. Yield (site prefix, list) for
    the sites whose visitors currently get a release made by `dws deploy`."""
    for name in states:
        if (state := read_state(client.get(name))).hides_pages:
            yield site_of(name), state


def all_sites(client: Client) -> tuple[str, ...]:
    """Return the prefixes of all sites that have releases."""
    from dws.deploy.site import search_sites  # imported late, because most commands need none of it

    return tuple(f"{site}/" for sites, _ in search_sites(client) for site in sites)
