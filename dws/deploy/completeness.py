"""Find the blobs (files stored under their digest) that a site's releases need but the cluster lacks.

A blob counts as present if a page has its name and its digest. Whether that page has a live copy is not
checked here: `dws doctor` reports pages without copies separately.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from dws.errors import IntegrityError, NotFound
from dws.primitives.grouping import grouped
from dws.protocol.releases import SiteState, blob_name, missing_blobs, read_state, state_name
from dws.sdk.client import Client

#: Manifest parts that are fetched with one request. Each has up to 1 MiB.
_PARTS_AT_ONCE: Final = 32


class IncompleteSite(NamedTuple):
    """A site with a release whose files are missing or damaged. `site` has no trailing slash."""

    site: str
    reason: str

    def text(self, where: str) -> str:
        return f"site {self.site}/ is incomplete in {where}: {self.reason}"


def incomplete_site(site: str, state: SiteState, missing: dict[int, set[bytes]]) -> IncompleteSite | None:
    if not missing:
        return None
    numbers = ", ".join(f"{number} (shown)" if number == state.shown else str(number) for number in missing)
    count = len(set().union(*missing.values()))
    blobs = "1 stored file is" if count == 1 else f"{count:,} stored files are"
    return IncompleteSite(site, f"{blobs} missing from release{'s' * (len(missing) > 1)} {numbers}")


def missing_in_cluster(client: Client, site: str, state: SiteState) -> dict[int, set[bytes]]:
    """Return the digests of a site's release files that the cluster lacks, by release number."""
    records = client.list(blob_name(site, b""))
    present = {record.digest for record in records if record.name == blob_name(site, record.digest)}
    return missing_blobs(state, present, partial(_read_from_cluster, client, site))


def check_site(client: Client, site: str) -> IncompleteSite | None:
    """Return what is wrong with a site in the cluster, or None if it is complete or has no releases."""
    try:
        before = _current_state(client, site)
        missing = missing_in_cluster(client, site, before)
        after = _current_state(client, site)
    except IntegrityError as error:
        return IncompleteSite(site, str(error))
    # A deploy may have dropped a release during the check, and removed its blobs.
    return incomplete_site(
        site, after, {number: missing[number] for number in missing if after.release(number)}
    )


def _current_state(client: Client, site: str) -> SiteState:
    try:
        return read_state(client.get(state_name(site)))
    except NotFound:
        return SiteState()


def _read_from_cluster(client: Client, site: str, digests: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
    for group in grouped(digests, _PARTS_AT_ONCE):
        names = {blob_name(site, digest): digest for digest in group}
        try:
            pages = client.get_many(list(names))
        except NotFound:
            pages = {}
            for name in names:
                with suppress(NotFound):  # the caller reports an omitted blob as missing
                    pages[name] = client.get(name)
        yield from ((names[name], data) for name, data in pages.items())
