"""What the commands on ordinary pages have to know of released sites.

Guarantees: none of them changes the pages that releases consist of unless it is told to, and each says so
where visitors will not see what it did.
"""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from dws.cli import output
from dws.errors import BadName, DwsError
from dws.names import name_fault
from dws.releases import FOLDER, is_hidden, read_state, state_name

if TYPE_CHECKING:
    from dws.messages import Record
    from dws.nodes.client import Client

#: Of the folders that a command touches, so many are looked at, the highest first.
_FOLDERS_MAX: Final = 1000
#: Parts of a listing in which sites are searched.
_LISTINGS_MAX: Final = 200


def check_ordinary(names: Iterable[str]) -> None:
    if name := next(filter(is_hidden, names), None):
        raise BadName(
            f"page name {name[:80]!r}: {FOLDER} holds a site's releases; `dws deploy` adds one, and"
            " `dws rm -r --releases SITE` removes all"
        )


def is_folder(name: str) -> bool:
    return f"{name.rstrip('/')}/".endswith(FOLDER)


def is_state(name: str) -> bool:
    return name.endswith(state_name(""))


def site_text(name: str) -> str:
    """For people, the site of a page in the folder of its releases."""
    return f"{output.printable(name.partition(FOLDER)[0])}/"


def without_releases(records: "Iterable[Record]") -> "Iterator[Record]":
    """It says whose were left out."""
    for record in records:
        if not is_hidden(record.name):
            yield record
        elif is_state(record.name):
            site = site_text(record.name)
            output.say(
                f"dws: the releases of {site} are left out: see `dws releases` and `dws rm --releases`"
            )


def warn_if_unseen(client: "Client", names: Iterable[str]) -> None:
    """After these pages were stored or removed, so it raises nothing."""
    folders = set()
    for name in names:
        while name and (name := name.rpartition("/")[0]) not in folders:
            folders.add(name)
    states = [
        each for each in map(state_name, sorted(folders, key=len)[:_FOLDERS_MAX]) if not name_fault(each)
    ]
    try:
        for name in [page.record.name for page in client.stat(states) if page]:
            if (state := read_state(client.get(name))).hides_pages:
                output.warn(
                    f"visitors do not see this change below {output.printable(name.partition(FOLDER)[0])}/"
                    f" while a deployed release is shown, now {state.shown}; `dws deploy` changes that site"
                )
                for release in state.kept:
                    if not release.manifest:
                        output.warn(f"release {release.number} is the pages put there, and changes with them")
    except DwsError as error:
        output.warn(f"it is not known whether a release hides this change from visitors: {error}")


def all_sites(client: "Client") -> tuple[str, ...]:
    """The prefixes of those with releases; none if there are too many pages to tell."""
    folders: list[str] = []
    after = ""
    for _ in range(_LISTINGS_MAX):
        listing = client.listing("/", after=after, delimiter=FOLDER[1:])
        folders += filter(is_hidden, listing.folders)
        if not listing.more:
            return tuple(folder.removesuffix(FOLDER[1:]) for folder in folders)
        after = listing.last
    return ()
