"""What the commands on ordinary pages have to know of released sites.

Guarantees: none of them changes the pages that releases consist of unless it is told to, and each says so
where visitors will not see what it did.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import TYPE_CHECKING, Final

from dws.cli import output
from dws.errors import BadName, DwsError, NotFound
from dws.http.visitors import Visitor, releases_for
from dws.names import RELEASES_FOLDER, is_in_releases, name_fault, site_of
from dws.releases import Release, State, blob_name, read_manifest, read_part, read_state, state_name

if TYPE_CHECKING:
    from dws.messages import Record
    from dws.nodes.client import Client

#: Of the folders that a command touches, so many are looked at, the highest first.
_FOLDERS_MAX: Final = 1000
#: Parts of a listing in which sites are searched.
_LISTINGS_MAX: Final = 200


def check_ordinary(names: Iterable[str]) -> None:
    if name := next(filter(is_in_releases, names), None):
        raise BadName(
            f"page name {name[:80]!r}: {RELEASES_FOLDER} holds a site's releases; `dws deploy` adds one, and"
            " `dws rm -r --releases SITE` removes all"
        )


def is_folder(name: str) -> bool:
    return f"{name.rstrip('/')}/".endswith(RELEASES_FOLDER)


def is_state(name: str) -> bool:
    return name.endswith(state_name(""))


def site_text(name: str) -> str:
    """For people: a site, or the one among whose releases this page lies."""
    return f"{output.printable(site_of(name))}/"


def without_releases(records: "Iterable[Record]") -> "Iterator[Record]":
    """It says whose were left out."""
    for record in records:
        if not is_in_releases(record.name):
            yield record
        elif is_state(record.name):
            site = site_text(record.name)
            output.say(
                f"dws: the releases of {site} are left out: see `dws releases` and `dws rm --releases`"
            )


def warn_if_unseen(client: "Client", names: Iterable[str]) -> None:
    """After these pages were stored or removed, so it raises nothing."""
    try:
        for site, state in _deployed(client, _states_above(client, names)):
            output.warn(
                f"visitors do not see this change below {site_text(site)} while a deployed release is shown,"
                f" now {state.shown}; `dws deploy` changes that site"
            )
            for release in state.kept:
                if not release.manifest:
                    output.warn(f"release {release.number} is the pages put there, and changes with them")
    except DwsError as error:
        output.warn(f"it is not known whether a release hides this change from visitors: {error}")


def warn_if_nested(client: "Client", site: str, names: Iterable[str], *, is_new: bool) -> None:
    """After these files were deployed, so it raises nothing. Of a site above only a new one is told."""
    try:
        for other, _ in _deployed(client, _states_above(client, names)):
            outer, inner = sorted((site, other), key=len)
            if other != site and (is_new or outer == site):
                output.warn(
                    f"the site {site_text(inner)} hides whatever {site_text(outer)} has in that folder;"
                    f" `dws rm -r --releases {output.printable(inner + RELEASES_FOLDER)}` ends that"
                )
    except DwsError as error:
        output.warn(f"it is not known whether another site lies above or in this one: {error}")


def tell_if_unseen(client: "Client", names: Iterable[str]) -> None:
    """Before these pages are read. A state that cannot be read does not keep them from that."""
    states = _states_above(client, names)
    try:
        for site, state in _deployed(client, states):
            output.say(
                f"dws: below {site_text(site)} visitors get release {state.shown}, by HTTP;"
                " this is only about pages that were put"
            )
    except DwsError as error:
        output.warn(f"it is not known whether visitors get a release instead: {error}")


def as_shown(client: "Client", name: str, others: Sequence[str]) -> str:
    """The page that visitors get for this name. Raises NotFound if a release lacks it, and names the first of
    the `others` that it has."""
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
                grace = f"release {release.number} serves it until {until} UTC"
                output.say(f"dws: {output.printable(missing)}; {grace}")
            return stored
    other = next((each for each in others if _stored_as(client, site, state, shown, each)), None)
    raise NotFound(f"{missing}, but there is {other}" if other else missing)


def _stored_as(client: "Client", site: str, state: State, release: Release, name: str) -> str | None:
    if not release.manifest:
        [page] = client.stat([name])
        return name if page and page.record.version <= state.replaced_version else None
    path = name.removeprefix(site)
    part = read_manifest(client.get(blob_name(site, release.manifest))).part_of(path)
    file = read_part(client.get(blob_name(site, part))).get(path)
    return blob_name(site, file.digest) if file else None


def _states_above(client: "Client", names: Iterable[str]) -> list[str]:
    """The names of those that there are, the nearest first."""
    folders = set()
    for name in filterfalse(is_in_releases, names):
        while name and (name := name.rpartition("/")[0]) not in folders:
            folders.add(name)
    states = map(state_name, reversed(sorted(folders, key=len)[:_FOLDERS_MAX]))
    return [page.record.name for page in client.stat(list(filterfalse(name_fault, states))) if page]


def _deployed(client: "Client", states: Iterable[str]) -> Iterator[tuple[str, State]]:
    """The sites among these that show a deployed release."""
    for name in states:
        if (state := read_state(client.get(name))).hides_pages:
            yield site_of(name), state


def all_sites(client: "Client") -> tuple[str, ...]:
    """The prefixes of those with releases; none if there are too many pages to tell."""
    folders: list[str] = []
    after = ""
    for _ in range(_LISTINGS_MAX):
        listing = client.listing("/", after=after, delimiter=RELEASES_FOLDER[1:])
        folders += filter(is_in_releases, listing.folders)
        if not listing.more:
            return tuple(folder.removesuffix(RELEASES_FOLDER[1:]) for folder in folders)
        after = listing.last
    return ()
